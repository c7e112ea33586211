//! Blocks with old weights, views for people, totals.

use crate::ids::{Digest, Handle, Instant};
use crate::types::{Durability, MissReason};

use super::cold::ColdRun;
use super::entry::{DirectoryEntry, EntryId};
use super::namespace_layout::Usage;
use super::run::MAX_RUN_BLOCKS;
use super::{Directory, Located};

/// A block, as `list` and `explain` show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockView {
    /// The block.
    pub digest: Digest,
    /// Its namespace and weights version.
    pub handle: Handle,
    /// The block before it, if known.
    pub parent: Option<Digest>,
    /// Its index in its prefix.
    pub index: u32,
    /// The strongest durability of its parts.
    pub durability: Durability,
    /// Number of leases over it.
    pub leases: u32,
    /// Accesses since it was first stored.
    pub accesses: u32,
    /// The last access.
    pub last_access: Instant,
    /// Its parts in (group, rank) order. Empty: no part can be read.
    pub parts: Vec<Located>,
    /// Why the last part was removed, if there are no parts and the reason is known.
    pub gone: Option<MissReason>,
}

/// One slice of a search for blocks with old weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleSlice {
    /// Blocks with old weights. The caller removes them.
    pub stale: Vec<Digest>,
    /// Where the next slice begins; `None`: the search is complete.
    pub next: Option<u32>,
}

impl Directory {
    /// Checks `count` entries below `cursor` (`u32::MAX` at first) and returns the blocks of old weights, so that their memory
    /// can be freed in slices. The search starts at the end, because children are mostly there: a parent that is removed
    /// first leaves an entry for its children, and a long prefix of such entries would be removed in one call, with its last
    /// child.
    pub fn sweep_stale(&self, is_old: impl Fn(Handle) -> bool, cursor: u32, count: u32) -> StaleSlice {
        let end = cursor.min(self.slab.end());
        let begin = end.saturating_sub(count);
        // Neighbours mostly have the same handle.
        let mut known: Option<(Handle, bool)> = None;
        let mut stale = Vec::new();
        for id in (begin..end).rev() {
            let Some(e) = self.slab.live(id).filter(|e| !e.parts.is_empty()) else { continue };
            if stale.len() >= count as usize {
                return StaleSlice { stale, next: Some(id + 1) };
            }
            let handle = self.layouts.get(e.layout).handle;
            let old = match known {
                Some((h, old)) if h == handle => old,
                _ => is_old(handle),
            };
            known = Some((handle, old));
            if old && e.parent.run().is_none() {
                stale.push(e.digest);
            } else if old && e.children == 0 {
                stale.extend(self.folded_stretch(EntryId(id)).take(count as usize));
            }
        }
        StaleSlice { stale, next: (begin > 0).then_some(begin) }
    }

    /// A block and the runs before it, from the end on. A run in the middle of a prefix waits for its end to be removed. Otherwise all
    /// its blocks would get entries for their children.
    fn folded_stretch(&self, end: EntryId) -> impl Iterator<Item = Digest> + '_ {
        let before = |id: &EntryId| self.slab.ancestor(*id).filter(|id| self.slab[*id].children == 1);
        let entries = std::iter::successors(Some(end), before).map(|id| &self.slab[id]);
        let runs = entries.map_while(|e| Some((e.digest, self.slab.run_before(e)?)));
        runs.flat_map(|(digest, run)| std::iter::once(digest).chain(run.blocks.digests().rev()))
    }

    /// Usage of one handle.
    pub fn usage(&self, handle: Handle) -> Usage {
        self.layouts.find(handle).map_or_else(Usage::default, |h| h.usage)
    }

    /// Usage of all blocks.
    pub fn totals(&self) -> Usage {
        self.quotas.total()
    }

    /// Entries in use: blocks that are not folded, and entries that exist only for their children or leases.
    pub fn entries(&self) -> u32 {
        self.slab.len()
    }

    /// No block is added if there are this many entries.
    pub fn max_entries(&self) -> u32 {
        self.limits.max_blocks
    }

    /// All data about a block; `None`: there is none.
    pub fn view(&self, digest: &Digest) -> Option<BlockView> {
        self.slab.peek(digest).map(|e| self.view_of(&e, self.slab.parent_digest(digest)))
    }

    /// Readable blocks among at most `count` blocks from `cursor` on (0 at first), and where the next slice begins (`None`: that was the
    /// last one). A block that is stored, removed or used between two calls may be missing. A block that is folded or unfolded may be
    /// listed twice.
    pub fn scan(&self, cursor: u64, count: u32) -> (Vec<BlockView>, Option<u64>) {
        // A scan has three passes: all runs, the entries, and the runs that were made since it began. So a block that moves always
        // moves to a later pass. A cursor has the folds at the beginning (30 bits), the pass (2) and a position in it (32).
        let folds = self.slab.cold().folds();
        let first_fold = if cursor == 0 { folds } else { (cursor >> 34) as u32 };
        let age = |fold: u32| folds.wrapping_sub(fold) % (1 << 30);
        let (mut pass, mut at, mut views, mut left) = (cursor >> 32 & 3, cursor as u32, Vec::new(), count as usize);
        while left > 0 {
            let listed = views.len();
            let next = match pass {
                0 => self.scan_run(at, left, |_| true, &mut views),
                1 => self.scan_entry(at, &mut views),
                2 if age(first_fold) > 0 => self.scan_run(at, left, |run| age(run.fold) < age(first_fold), &mut views),
                _ => return (views, None),
            };
            left -= (views.len() - listed).max(usize::from(next.is_some()));
            (pass, at) = next.map_or((pass + 1, 0), |next| (pass, next));
        }
        let is_complete = pass == 1 && at >= self.slab.end() && age(first_fold) == 0;
        (views, (!is_complete).then_some(u64::from(first_fold) << 34 | pass << 32 | u64::from(at)))
    }

    /// Adds at most `most` blocks of one run, and returns the next position. A position is the number of a run and of a block in it.
    /// `None`: there are no more runs.
    fn scan_run(
        &self,
        at: u32,
        most: usize,
        wanted: impl Fn(&ColdRun) -> bool,
        views: &mut Vec<BlockView>,
    ) -> Option<u32> {
        const RUN: u32 = MAX_RUN_BLOCKS as u32;
        let listed = views.len();
        if let Some(run) = self.slab.cold().live(at / RUN).filter(|run| wanted(run)) {
            let mut parent = run.parent.some().map(|id| self.slab[id].digest);
            let blocks = self.slab.blocks_of(run).map(|e| (parent.replace(e.digest), e));
            views.extend(blocks.skip((at % RUN) as usize).take(most).map(|(parent, e)| self.view_of(&e, parent)));
        }
        let is_cut = views.len() - listed == most;
        (at / RUN < self.slab.cold().end()).then(|| if is_cut { at + most as u32 } else { (at / RUN + 1) * RUN })
    }

    /// Adds the block of an entry, and returns the next id. `None`: there are no more entries.
    fn scan_entry(&self, id: u32, views: &mut Vec<BlockView>) -> Option<u32> {
        let readable = self.slab.live(id).filter(|e| !e.parts.is_empty());
        views.extend(readable.map(|e| self.view_of(e, self.slab.parent_digest(&e.digest))));
        (id < self.slab.end()).then(|| id + 1)
    }

    fn view_of(&self, e: &DirectoryEntry, parent: Option<Digest>) -> BlockView {
        BlockView {
            digest: e.digest,
            handle: self.layouts.get(e.layout).handle,
            parent,
            index: e.index,
            durability: e.durability(),
            leases: e.leases,
            accesses: e.accesses,
            last_access: e.last_access,
            parts: e.parts.iter().map(|p| self.located(e, p)).collect(),
            gone: e.gone_for(),
        }
    }
}
