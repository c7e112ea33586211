//! Tracks which blocks the server stores and which of them were announced to routers, so that events report only the
//! differences.

use std::collections::HashMap;

use bytes::Bytes;
use kvkeep_client::proto::{self, event::What};

use super::outbox::{Outbox, PublishedHashes};
use super::segment::Segment;

/// Further blocks are not announced.
const MAX_BLOCKS: usize = 1 << 22;

struct KnownBlock {
    /// Blocks are withdrawn in the order in which the server reported them.
    order: u64,
    /// `None` until it is announced.
    hashes: Option<PublishedHashes>,
}

pub(super) struct Ledger {
    /// The announced group in KVKeep's layout.
    group: u32,
    /// The keys are copies, because a `Bytes` would keep a whole message of the server alive.
    stored: HashMap<Box<[u8]>, KnownBlock>,
    /// Blocks that were announced before the current snapshot, and not again since.
    former: HashMap<Box<[u8]>, KnownBlock>,
    reported: u64,
    pub(super) outbox: Outbox,
}

impl Ledger {
    pub(super) fn new(group: u32, outbox: Outbox) -> Self {
        Self { group, stored: HashMap::new(), former: HashMap::new(), reported: 0, outbox }
    }

    pub(super) fn is_stored(&self, key: &[u8]) -> bool {
        self.stored.contains_key(key)
    }

    pub(super) fn is_announced(&self, key: &[u8]) -> bool {
        self.stored.get(key).is_some_and(|block| block.hashes.is_some())
    }

    /// Whether the server may store blocks that are missing here.
    pub(super) fn is_full(&self) -> bool {
        self.stored.len() >= MAX_BLOCKS
    }

    /// Follows the server's events. Returns the keys of the blocks that were withdrawn.
    pub(super) fn apply(&mut self, events: Vec<proto::Event>) -> Vec<Bytes> {
        let group = self.group;
        let mut keys = Vec::new();
        let mut withdrawn = Vec::new();
        let mut has_overflowed = false;
        for event in events.into_iter().filter(|event| event.groups.contains(&group)) {
            match event.what() {
                What::Stored if self.is_full() => has_overflowed = true,
                What::Stored => {
                    self.reported += 1;
                    let block = KnownBlock { order: self.reported, hashes: None };
                    self.stored.entry(event.key[..].into()).or_insert(block);
                }
                What::Removed => {
                    if let Some(hashes) = self.stored.remove(&event.key[..]).and_then(|block| block.hashes) {
                        withdrawn.push(hashes);
                        keys.push(event.key);
                    }
                }
                _ => {}
            }
        }
        if has_overflowed {
            self.outbox.warn(format!("routers learn of only {MAX_BLOCKS} of the stored blocks"));
        }
        self.outbox.removed(&withdrawn);
        keys
    }

    /// Announces the blocks that routers lack, up to the first one that is not stored.
    pub(super) fn announce(&mut self, segment: &Segment) {
        // Routers drop a block whose parent they do not know.
        if segment.parent_key().is_some_and(|parent| !self.is_announced(&parent)) {
            return;
        }
        let keys = (0..segment.blocks()).map(|block| (block, segment.key(block)));
        let stored = keys.take_while(|(_, key)| self.is_stored(key));
        let new: Vec<_> = stored.filter(|(_, key)| !self.is_announced(key)).collect();
        for run in new.chunk_by(|(before, _), (block, _)| before + 1 == *block) {
            // Dynamo counts the announcements of a block, and forgets it only after as many removals.
            let repeated: Vec<_> = run.iter().filter_map(|(_, key)| self.former.remove(&key[..])?.hashes).collect();
            self.outbox.removed(&repeated);
            let (first, _) = run[0];
            for ((_, key), hashes) in run.iter().zip(self.outbox.stored(segment, first..first + run.len())) {
                if let Some(block) = self.stored.get_mut(&key[..]) {
                    block.hashes = Some(hashes);
                }
            }
        }
    }

    /// Prepares for a new snapshot. Routers keep what they know until [`Self::withdraw_former`].
    pub(super) fn forget(&mut self) {
        self.former.extend(std::mem::take(&mut self.stored).into_iter().filter(|(_, block)| block.hashes.is_some()));
    }

    pub(super) fn withdraw_former(&mut self) {
        let mut former: Vec<_> = std::mem::take(&mut self.former).into_values().collect();
        former.sort_unstable_by_key(|block| block.order);
        self.outbox.removed(&former.into_iter().filter_map(|block| block.hashes).collect::<Vec<_>>());
        self.outbox.flush();
    }
}
