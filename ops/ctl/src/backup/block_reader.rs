//! Reads the blocks of a session through one node, a window at a time, wherever the cluster stores them.

use std::collections::{HashSet, VecDeque};

use bytes::Bytes;
use kvkeep_client::sessions::{ManifestBlock, Restore};
use kvkeep_client::{GetItem, Sessions};
use kvkeep_core::{GroupId, KvLayout, RankId, Rule};

use crate::failure::Outcome;
use crate::server::Server;
use crate::sessions::file::export::read;
use crate::sessions::file::windows;

/// No window has more blocks.
const MAX_WINDOW_BLOCKS: usize = 1024;

/// A block, with those of its parts that could be read.
pub struct FetchedBlock {
    pub listed: ManifestBlock,
    pub parts: Vec<(GroupId, RankId, Bytes)>,
    /// It has its key, and the parts of all groups that need every block.
    pub is_usable: bool,
    /// It also has the windows and states that the end of the session needs.
    is_complete: bool,
}

pub struct BlockReader<'a> {
    server: &'a Server,
    sessions: &'a Sessions,
    id: &'a str,
    layout: &'a KvLayout,
    next: u32,
    end: u32,
    needed_at_end: HashSet<(u64, GroupId, RankId)>,
    window: VecDeque<FetchedBlock>,
}

impl<'a> BlockReader<'a> {
    /// `blocks` must reach to the end of the session.
    pub fn new(
        server: &'a Server,
        sessions: &'a Sessions,
        id: &'a str,
        layout: &'a KvLayout,
        blocks: std::ops::Range<u32>,
    ) -> Self {
        let needed_at_end = layout.parts_at_end(blocks.end.into()).collect();
        Self {
            server,
            sessions,
            id,
            layout,
            next: blocks.start,
            end: blocks.end,
            needed_at_end,
            window: VecDeque::new(),
        }
    }

    /// Returns the next block. `None`: the session has become shorter.
    pub async fn next_block(&mut self) -> Outcome<Option<FetchedBlock>> {
        if self.window.is_empty() {
            self.window = self.fetch(self.window_blocks()).await?;
        }
        let mut block = self.window.pop_front();
        if block.as_ref().is_some_and(|block| !block.is_complete) {
            // The node may have evicted it for the rest of the window, or have found its own copy damaged.
            block = self.fetch(1).await?.pop_front();
        }
        // Only a restore reads the archive, or the other nodes of an older cluster.
        let restore_helps = self.server.has("archive") || !self.server.has("backup");
        if restore_helps && block.as_ref().is_some_and(|block| !block.is_usable) {
            self.sessions.restore(self.id, &Restore::default(), &self.server.long_call()).await?.finish().await?;
            self.window.clear();
            block = self.fetch(1).await?.pop_front();
        }
        self.next += 1;
        Ok(block)
    }

    fn max_bytes(&self, group: GroupId) -> u64 {
        self.layout.groups[usize::from(group.0)].size.max()
    }

    fn window_blocks(&self) -> u32 {
        let indexes: Vec<_> = (self.next..self.end).take(MAX_WINDOW_BLOCKS).collect();
        let bytes = |index: &u32| self.layout.parts_at(*index).map(|(group, _)| self.max_bytes(group)).sum();
        windows(&indexes, bytes).next().map_or(1, |window| window.len() as u32)
    }

    async fn fetch(&self, count: u32) -> Outcome<VecDeque<FetchedBlock>> {
        let call = &self.server.call;
        let listed = self.sessions.fetch_manifest(self.id, self.next.into(), count, call).await?.blocks;
        let mut wanted = Vec::new();
        for (at, key) in listed.iter().enumerate().filter_map(|(at, block)| Some((at, block.key.as_ref()?))) {
            wanted.extend(self.layout.parts_at(self.next + at as u32).map(|(group, rank)| (at, key, group, rank)));
        }
        let mut parts = vec![Vec::new(); listed.len()];
        for window in windows(&wanted, |(_, _, group, _)| self.max_bytes(*group)) {
            let items: Vec<_> =
                window.iter().map(|&(_, key, group, rank)| GetItem::part(key.clone(), group, rank)).collect();
            let results = read(self.sessions.namespace(), &items, call).await?;
            for (&(at, _, group, rank), hit) in window.iter().zip(results).filter(|(_, result)| result.is_hit()) {
                parts[at].push((group, rank, hit.data));
            }
        }
        let blocks = (self.next..).zip(listed).zip(parts);
        Ok(blocks.map(|((index, listed), parts)| self.judge(index, listed, parts)).collect())
    }

    fn judge(&self, index: u32, listed: ManifestBlock, parts: Vec<(GroupId, RankId, Bytes)>) -> FetchedBlock {
        let is_absent = |id: &(GroupId, RankId)| parts.iter().all(|(group, rank, _)| (*group, *rank) != *id);
        let absent: Vec<_> = self.layout.parts_at(index).filter(is_absent).collect();
        let is_usable = listed.key.is_some()
            && (absent.is_empty() || !parts.is_empty())
            && absent.iter().all(|(group, _)| self.layout.groups[usize::from(group.0)].rule != Rule::All);
        let is_needed = |&(group, rank): &(GroupId, RankId)| self.needed_at_end.contains(&(index.into(), group, rank));
        FetchedBlock { is_usable, is_complete: is_usable && !absent.iter().any(is_needed), listed, parts }
    }
}
