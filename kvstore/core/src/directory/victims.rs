//! Chooses the blocks that a full tier evicts next, its *victims*, and evicts them in batches.

use std::ops::{Deref, RangeInclusive};

use crate::ids::{Digest, Instant, PartId, TenantId};
use crate::part::SlotRef;
use crate::types::MissReason;

use super::cache_warming::warm_prefix_end;
use super::entry::{DirectoryEntry, EntryId, Level};
use super::namespace_layout::Need;
use super::parts::{TrackedPart, TrackedParts};
use super::policy::{Leased, obstacle};
use super::{Directory, DirectoryEviction, Located, Placed, PooledDirectory, SLICE};

/// Most victims of one batch. Each of them can unfold a run, and start a search for spare parts.
const MAX_VICTIMS: usize = 64;
/// Most entries that one search for a particular kind of victim looks at.
const MAX_LOOKS: u32 = 1024;

/// The next block to evict from a level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The block.
    pub digest: Digest,
    /// There is a lease over it. This occurs only on the upper level, as a last resort, and only if the lower level has all
    /// parts.
    pub leased: bool,
    /// Only the spare parts of the block are dropped; its other parts stay.
    pub spare: bool,
    /// The block is evicted from the upper level, and the lower one or another node has the block after it. That one is of no use
    /// without this one, so the lower level should keep it.
    pub continues_below: bool,
    /// The parts to drop. All of them have a copy on the requested level.
    pub parts: Vec<Located>,
}

/// The blocks from which victims are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VictimChoice {
    /// The blocks of all tenants that exceed their share.
    Any,
    /// Like [`Self::Any`], for a caller that can wait: there is no victim while the next block in order is leased. The
    /// block after it is more valuable.
    InTurn,
    /// The blocks that make room for a tenant: its own, or those of all tenants without a quota if it has none.
    For(TenantId),
    /// The blocks of one tenant that free a slot of a certain size. There is no victim if many other blocks come before them.
    Only {
        /// The owner of the blocks.
        tenant: TenantId,
        /// The shortest part that has such a slot.
        min_len: u32,
        /// The longest one.
        max_len: u32,
    },
}

/// Copies that were evicted from a level in one call. Its memory is allocated before the directory is locked.
#[derive(Debug)]
pub struct EvictionBatch {
    /// The parts as they were before, each with the [value](DirectoryEviction::index_value) of its block.
    pub parts: Vec<(Located, Option<f32>)>,
    /// Their size.
    pub bytes: u64,
    /// The next victim of the upper level, if it is leased or the lower level lacks one of its parts. The caller decides about it.
    pub undecided: Option<Victim>,
    level: Level,
    wanted_bytes: u64,
}

impl EvictionBatch {
    /// An empty batch. It ends with the block that reaches this size, [`SLICE`] parts or 64 blocks.
    pub fn new(level: Level, wanted_bytes: u64) -> Self {
        Self { parts: Vec::with_capacity(SLICE), bytes: 0, undecided: None, level, wanted_bytes }
    }

    fn has_room(&self) -> bool {
        self.bytes < self.wanted_bytes && self.parts.len() < SLICE
    }

    /// The number of blocks with these parts that fill it.
    fn blocks_left(&self, parts: &TrackedParts) -> usize {
        let bytes: u64 = parts.iter().map(|part| u64::from(part.len())).sum();
        let by_size = (self.wanted_bytes - self.bytes).div_ceil(bytes.max(1));
        by_size.min((SLICE - self.parts.len()).div_ceil(parts.positions().max(1)) as u64) as usize
    }
}

/// A victim, and why it is one.
#[derive(Clone, Copy)]
struct Chosen {
    id: EntryId,
    reason: Reason,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    Surplus,
    SpareParts,
    Policy,
}

impl Chosen {
    /// The groups whose parts are dropped, one bit each.
    fn groups(self, directory: &Directory) -> u64 {
        if self.reason != Reason::SpareParts {
            return u64::MAX;
        }
        let groups = &directory.layouts.get(directory.slab[self.id].layout).rules.groups;
        groups.iter().enumerate().map(|(n, group)| u64::from(group.need != Need::All) << n).sum()
    }

    /// Its parts that lose their copy on `level`.
    fn parts(self, directory: &Directory, level: Level) -> impl Iterator<Item = Located> {
        let e = &directory.slab[self.id];
        let groups = self.groups(directory);
        let parts = e.parts.iter().filter(move |part| part.on(level) && is_among(part, groups));
        parts.map(|part| directory.located(e, part))
    }

    fn victim(self, directory: &Directory, level: Level) -> Victim {
        let e = &directory.slab[self.id];
        let is_elsewhere = || directory.pool.as_ref().is_some_and(|pool| pool.continues_below(&e.digest));
        let is_continued = || e.resident_children[Level::Lower as usize] > 0 || is_elsewhere();
        Victim {
            digest: e.digest,
            leased: e.leases > 0,
            spare: self.reason == Reason::SpareParts,
            continues_below: level == Level::Upper && self.reason == Reason::Policy && is_continued(),
            parts: self.parts(directory, level).collect(),
        }
    }
}

fn is_among(part: &TrackedPart, groups: u64) -> bool {
    groups >> part.group().0 & 1 == 1
}

impl DirectoryEviction<&mut Directory> {
    /// The next block to evict from `level`; `None`: nothing can be evicted. Until the caller drops its copies or defers it,
    /// the result stays the same.
    ///
    /// Prefixes that another node has taken over are evicted first, then spare parts, then the leaves that the policy chooses. A durable block is never evicted from the
    /// lower level, and is evicted from the upper level only after it is on the lower one. A leased block is never evicted
    /// from the lower level. It is evicted from the upper one only if nothing else is left and the lower level has all its
    /// parts.
    pub fn victim(&mut self, level: Level, now: Instant) -> Option<Victim> {
        Some(self.choose(VictimChoice::Any, level, now)?.victim(self.0, level))
    }

    /// Evicts victims until the batch is full, or the next one is [undecided](EvictionBatch::undecided), or there is none.
    pub fn evict(&mut self, batch: &mut EvictionBatch, choice: VictimChoice, now: Instant) {
        let level = batch.level;
        let mut warmed = 0;
        for _ in 0..MAX_VICTIMS {
            let Some(chosen) = batch.has_room().then(|| self.choose(choice, level, now)).flatten() else { return };
            let e = &self.0.slab[chosen.id];
            if warmed == 0 {
                warmed = warm_prefix_end(&self.0.slab, chosen.id, level, batch.blocks_left(&e.parts));
            }
            warmed -= 1;
            if !self.add_to(batch, chosen, now) {
                return;
            }
        }
    }

    /// Evicts one victim. `false`: it is [undecided](EvictionBatch::undecided).
    fn add_to(&mut self, batch: &mut EvictionBatch, chosen: Chosen, now: Instant) -> bool {
        let level = batch.level;
        let before = batch.parts.len();
        let value = self.0.policy.value(&self.0.slab[chosen.id], now);
        batch.parts.extend(chosen.parts(self.0, level).map(|part| (part, value)));
        let parts = batch.parts[before..].iter().map(|(part, _)| part);
        if parts.clone().any(|part| part.leased || part.place.is_none()) {
            batch.parts.truncate(before);
            batch.undecided = Some(chosen.victim(self.0, level));
            return false;
        }
        batch.bytes += parts.map(|part| u64::from(part.len)).sum::<u64>();
        let groups = chosen.groups(self.0);
        self.0.take_copies(chosen.id, level, |part| is_among(part, groups));
        self.0.after_change(chosen.id, Some(MissReason::Evicted));
        true
    }

    /// Prefixes are evicted from their end, so a single block that must stay keeps all those before it. This evicts its parent, after
    /// which the others follow in their turn, but only from orders that exceed their share of the lower level.
    ///
    /// It searches a slice of the entries from `cursor` on (0 at first), and returns where the next one begins. `None`: this was the last.
    pub fn cut_kept_prefixes(&mut self, batch: &mut EvictionBatch, cursor: u32, now: Instant) -> Option<u32> {
        let level = batch.level;
        let orders = self.0.quotas.orders(level);
        let stays = |e: &DirectoryEntry| {
            e.leases > 0 || e.has(DirectoryEntry::DURABLE | DirectoryEntry::PINNED[level as usize])
        };
        let is_beyond_share = |e: &DirectoryEntry| e.resident(level) && orders.contains(&e.order(level));
        let end = cursor.saturating_add(MAX_LOOKS).min(self.0.slab.end());
        for at in cursor..end {
            if !batch.has_room() {
                return Some(at);
            }
            let slab = &mut self.0.slab;
            let parent =
                slab.live(at).filter(|e| is_beyond_share(e) && stays(e)).and_then(|e| slab.parent_digest(&e.digest));
            let parent = parent.filter(|digest| slab.peek(digest).is_some_and(|e| e.resident(level) && !stays(&e)));
            if let Some(id) = parent.and_then(|digest| slab.open(&digest)) {
                self.add_to(batch, Chosen { id, reason: Reason::Policy }, now);
            }
        }
        (end < self.0.slab.end()).then_some(end)
    }

    /// Records that a part has moved within the upper level, which does not change its place in the order of eviction. `false`: it is
    /// not in the slot `from`.
    pub fn move_slot(&mut self, id: &PartId, from: SlotRef, to: SlotRef) -> bool {
        let Some(entry) = self.0.slab.open(&id.digest) else { return false };
        let part = self.0.slab[entry].parts.find_mut(id.group, id.rank);
        let Some(part) = part.filter(|part| part.is_at(Placed::Upper(from))) else { return false };
        part.drop_copy(Level::Upper);
        part.add_copy(Placed::Upper(to))
    }

    /// The first evictable block of a tenant that has a part of such a length.
    fn first_of(&mut self, tenant: TenantId, lens: RangeInclusive<u32>, level: Level, now: Instant) -> Option<Chosen> {
        let Directory { policy, slab, layouts, quotas, .. } = &mut *self.0;
        let order = quotas.of(tenant).order(level);
        // This parks the blocks at the front that cannot be evicted.
        policy.victim(slab, order, level, now, Leased::PassOver)?;
        let mut found = None;
        let mut looks = 0;
        policy.coldest(slab, order, level, &mut |id| {
            let e = &slab[id];
            let fits = layouts.get(e.layout).tenant == tenant
                && obstacle(slab, id, level).is_none()
                && e.parts.iter().any(|part| part.on(level) && lens.contains(&part.len()));
            found = fits.then_some(Chosen { id, reason: Reason::Policy });
            looks += 1;
            !fits && looks < MAX_LOOKS
        });
        found
    }

    fn choose(&mut self, choice: VictimChoice, level: Level, now: Instant) -> Option<Chosen> {
        let quotas = &self.0.quotas;
        let leased = if choice == VictimChoice::InTurn { Leased::WaitFor } else { Leased::PassOver };
        let orders = match choice {
            VictimChoice::Any | VictimChoice::InTurn => quotas.orders(level),
            VictimChoice::For(tenant) => vec![quotas.of(tenant).order(level)].into(),
            VictimChoice::Only { tenant, min_len, max_len } => {
                return self.first_of(tenant, min_len..=max_len, level, now);
            }
        };
        if let Some(id) = self.surplus_victim(&orders, level) {
            return Some(Chosen { id, reason: Reason::Surplus });
        }
        for order in &*orders {
            if let Some(id) = self.spare_victim(*order, level) {
                return Some(Chosen { id, reason: Reason::SpareParts });
            }
            if let Some(id) = PooledDirectory(self.0).victim(*order, level, now, leased) {
                return Some(Chosen { id, reason: Reason::Policy });
            }
            if leased == Leased::WaitFor && self.0.policy.first(*order, level).is_some() {
                return None;
            }
        }
        if level == Level::Lower || leased == Leased::WaitFor {
            return None;
        }
        let id = orders.iter().find_map(|order| self.0.policy.leased(*order).victim(&mut self.0.slab))?;
        Some(Chosen { id, reason: Reason::Policy })
    }

    /// Skips this victim for now, because it is pinned or being written to the lower level. Other blocks are evicted first.
    pub fn defer(&mut self, digest: &Digest, level: Level) {
        self.defer_surplus(digest, level);
        let Some(id) = self.0.slab.find(digest) else { return };
        // Its spare parts are then evicted with the whole block, or after the next change of the block.
        if self.0.slab[id].has(DirectoryEntry::SPARE_LISTED[level as usize]) {
            self.leave_spare(id, level);
        } else if self.0.slab[id].resident(level) {
            self.0.policy.defer(&mut self.0.slab, id, level);
        }
    }
}

impl<D: Deref<Target = Directory>> DirectoryEviction<D> {
    /// A block that can be dropped from the upper level before its memory is needed: its session has ended, its client's
    /// hints were never wrong, and the lower level has the block. It stays until the caller drops its copies. Leased and
    /// pinned blocks are not returned.
    pub fn finished_victim(&self) -> Option<Victim> {
        let id = self.0.policy.finished(&self.0.slab, Level::Upper, &|id| self.0.slab[id].saved())?;
        Some(Chosen { id, reason: Reason::Policy }.victim(&self.0, Level::Upper))
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{audit, digest, directory, layout, put, put_prefix};
    use super::*;
    use crate::layout::Rule;

    fn evict(dir: &mut Directory, level: Level, bytes: u64) -> EvictionBatch {
        let mut batch = EvictionBatch::new(level, bytes);
        dir.eviction_mut().evict(&mut batch, VictimChoice::Any, Instant(2));
        audit(dir);
        batch
    }

    #[test]
    fn a_batch_ends_with_the_block_that_fills_it_or_before_one_that_would_be_lost() {
        let mut dir = directory();
        let layout = layout(&[(Rule::All, 1, 3)]);
        put_prefix(&mut dir, &layout, 1, false);
        (1..100).for_each(|n| put(&mut dir, &layout, n, Some(n - 1), n, true));
        let by_size = evict(&mut dir, Level::Upper, 301);
        let blocks = Vec::from_iter(by_size.parts.iter().map(|(part, _)| part.id.digest));
        assert_eq!((blocks, by_size.bytes), ([99, 99, 99, 98, 98, 98].map(digest).to_vec(), 600));
        assert_eq!(evict(&mut dir, Level::Upper, u64::MAX).parts.len(), 3 * MAX_VICTIMS);
        let rest = evict(&mut dir, Level::Upper, u64::MAX);
        assert_eq!((rest.parts.len(), rest.undecided.map(|victim| victim.digest)), (99, Some(digest(0))));
        dir.fold(0, u32::MAX, Instant(2));
        assert!(dir.cold_blocks() > 0);
        let lower = [u64::MAX; 3].map(|bytes| evict(&mut dir, Level::Lower, bytes).parts.len());
        assert_eq!((lower, dir.totals().parts), ([192, 105, 0], 3));
    }

    #[test]
    fn a_batch_ends_with_the_block_that_fills_a_slice() {
        let mut dir = directory();
        put_prefix(&mut dir, &layout(&[(Rule::All, 1, 7)]), 40, true);
        assert_eq!(evict(&mut dir, Level::Upper, u64::MAX).parts.len(), SLICE.next_multiple_of(7));
    }
}
