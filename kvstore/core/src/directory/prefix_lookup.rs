//! A lookup of the longest cached prefix, with an optional lease.
//!
//! ```text
//! let mut lookup = PrefixLookup::new(&layout, keys, want_statuses, lease);
//! for slice in digests.chunks(SLICE) { lookup.feed(&mut lock(directory), slice, now)?; }   // the lock is free in between
//! while lookup.settle(&mut lock(directory), &info, now) {}                                 // only with a lease
//! let outcome = lookup.finish(|block| history.why_absent(&digests[block]));
//! ```
//! [`boundary`](super::boundary) computes from the stored parts of each key where the prefix ends.
//!
//! With a lease, the hits of each slice are leased under the same lock, so that they cannot be evicted before the lookup
//! ends. `settle` releases the blocks that the boundary does not need. Without a lease, a lookup does not count as an access
//! and promises nothing. A lease that reaches [its budget](super::lease_budget) covers only the first hits, and may be empty.

use crate::error::Result;
use crate::ids::{Digest, Instant, LeaseId};
use crate::layout::KvLayout;
use crate::types::{MissReason, PartStatus, RequestInfo};

use super::Directory;
use super::boundary::{Boundary, Gap};
use super::cache_warming::{BURST, warm_entries};
use super::entry::{DirectoryEntry, EntryId, Level};
use super::lease_table::LeaseRequest;
use super::parts::{TrackedPart, TrackedParts};

/// Most blocks per locking of the directory.
pub const SLICE: usize = 256;

/// Result of a lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LookupOutcome {
    /// Length of the longest usable prefix, in blocks.
    pub prefix_blocks: u32,
    /// A [`PartStatus`] code per key, if requested. A block before the boundary is a hit if all parts that the boundary
    /// needs are stored. Any other block is a hit if all its parts are stored. Everything else is a miss.
    pub statuses: Vec<u8>,
    /// Per key, the slowest level from which a part of the block must be read, if requested. `None`: no part is stored.
    pub levels: Vec<Option<Level>>,
    /// Bytes that the boundary needs and that the upper level has.
    pub upper_bytes: u64,
    /// Bytes that the boundary needs and that only the lower level has.
    pub lower_bytes: u64,
    /// Why the prefix is not longer; `None`: nothing is missing.
    pub reason: Option<MissReason>,
    /// The lease over the blocks that the boundary needs, and over those that it covered before. `None`: not requested, or
    /// there is no block to lease.
    pub lease: Option<LeaseId>,
    /// Number of blocks that this lookup added to the lease.
    pub leased_blocks: u32,
    /// The lease lacks some hits, because their space belongs to the quotas of other tenants.
    pub is_lease_limited: bool,
}

/// The state of the lease during the lookup.
struct LeaseProgress {
    ask: LeaseRequest,
    /// The lease, and whether this lookup created it. Set at the first hit.
    lease: Option<(LeaseId, bool)>,
    /// Blocks that this lookup has added and not settled yet: index in the prefix, and entry.
    fresh: Vec<(u32, EntryId)>,
    kept: u32,
    is_limited: bool,
}

/// A lookup of one prefix. See the module.
pub struct PrefixLookup {
    boundary: Boundary,
    /// Status and level of each key, if requested.
    detail: Option<(Vec<u8>, Vec<Option<Level>>)>,
    leasing: Option<LeaseProgress>,
}

impl PrefixLookup {
    /// Begins a lookup of a prefix of `keys` blocks.
    pub fn new(layout: &KvLayout, keys: usize, want_statuses: bool, lease: Option<LeaseRequest>) -> Self {
        Self {
            boundary: Boundary::new(layout),
            detail: want_statuses.then(|| (Vec::with_capacity(keys), Vec::with_capacity(keys))),
            leasing: lease.map(|ask| LeaseProgress { ask, lease: None, fresh: Vec::new(), kept: 0, is_limited: false }),
        }
    }

    /// Whether the rest of the prefix can still change the result.
    pub fn wants_more(&self) -> bool {
        !self.boundary.is_final || self.detail.is_some()
    }

    /// Adds the next digests of the prefix, at most [`SLICE`] per locking of the directory.
    ///
    /// # Errors
    /// With a lease: `Throttled` or `TooLarge` with the limit, or `Expired` if the lease has ended meanwhile. Blocks that
    /// this lookup had leased are then released.
    pub fn feed(&mut self, dir: &mut Directory, digests: &[Digest], now: Instant) -> Result<()> {
        let none = TrackedParts::None;
        for digests in digests.chunks(BURST) {
            // All searches come first: they are independent, so their cache misses overlap.
            let mut found = [None; BURST];
            for (found, digest) in found.iter_mut().zip(digests) {
                *found = dir.slab.open(digest);
            }
            warm_entries(&dir.slab, found.into_iter().flatten());
            let mut hits = [(0, EntryId::NONE); BURST];
            let mut hit_count = 0;
            for id in &found[..digests.len()] {
                let index = self.boundary.seen;
                let entry = id.map(|id| &dir.slab[id]);
                let parts = entry.map_or(&none, |e| &e.parts);
                let whole = self.boundary.add(parts, entry.and_then(DirectoryEntry::gone_for));
                if let Some((statuses, levels)) = &mut self.detail {
                    statuses.push(if whole { PartStatus::Hit } else { PartStatus::Miss }.code());
                    levels.push(parts.iter().map(TrackedPart::fastest_level).max());
                }
                if let Some(id) = id.filter(|_| !parts.is_empty())
                    && self.leasing.is_some()
                    && !self.boundary.is_final
                {
                    hits[hit_count] = (index, id);
                    hit_count += 1;
                }
            }
            if let Some(leasing) = &mut self.leasing
                && let Err(e) = leasing.take(dir, &hits[..hit_count], now)
            {
                leasing.abandon(dir);
                return Err(e);
            }
        }
        Ok(())
    }

    /// With a lease, call this after the last slice. It counts an access for each block that the boundary needs, last block
    /// first, and releases the others, at most [`SLICE`] blocks per call. `now` is on the clock of the policy;
    /// [`PrefixLookup::feed`] uses the clock of leases. `true`: call again.
    pub fn settle(&mut self, dir: &mut Directory, info: &RequestInfo, now: Instant) -> bool {
        let Some(leasing) = &mut self.leasing else { return false };
        let Some((lease, new)) = leasing.lease else { return false };
        if dir.leases().lease_info(lease).is_none() {
            // The lease was released or has expired meanwhile, with all its blocks. Their entries may have been reused.
            leasing.fresh.clear();
        }
        for _ in 0..SLICE {
            let Some((index, id)) = leasing.fresh.pop() else { break };
            if dir.lease_budget.has_revoked && !dir.leases.covers(lease, id) {
                leasing.is_limited = true;
            } else if self.boundary.needs(index) {
                dir.eviction_mut().access_entry(id, info, now);
                leasing.kept += 1;
            } else {
                dir.leases_mut().unhold(lease, [id]);
            }
        }
        if leasing.fresh.is_empty() {
            // Clients take hits without a lease for misses.
            let may_end = new && !(leasing.is_limited && self.boundary.blocks > 0);
            if dir.leases().lease_info(lease).is_none() || dir.leases_mut().end_if_empty(lease, may_end) {
                leasing.lease = None;
            }
            return false;
        }
        true
    }

    /// The result. `why` returns why the block at an index is missing, for blocks of which the directory has no record.
    pub fn finish(self, why: impl Fn(usize) -> Option<MissReason>) -> LookupOutcome {
        let (mut statuses, levels) = self.detail.unwrap_or_default();
        let below = statuses.len().min(self.boundary.blocks as usize);
        statuses[..below].fill(PartStatus::Hit.code());
        let why = |gap: Gap| gap.reason.or_else(|| why(gap.index as usize)).unwrap_or(MissReason::NeverStored);
        let [upper_bytes, lower_bytes] = self.boundary.needed;
        LookupOutcome {
            prefix_blocks: self.boundary.blocks,
            statuses,
            levels,
            upper_bytes,
            lower_bytes,
            reason: self.boundary.gap.map(why),
            lease: self.leasing.as_ref().and_then(|t| t.lease).map(|(id, _)| id),
            leased_blocks: self.leasing.as_ref().map_or(0, |t| t.kept),
            is_lease_limited: self.leasing.as_ref().is_some_and(|t| t.is_limited),
        }
    }
}

impl LeaseProgress {
    fn take(&mut self, dir: &mut Directory, hits: &[(u32, EntryId)], now: Instant) -> Result<()> {
        if hits.is_empty() || self.is_limited {
            return Ok(());
        }
        let lease = match self.lease {
            Some((lease, _)) => lease,
            None => self.lease.insert(dir.leases_mut().open_lease(&self.ask, now)?).0,
        };
        let mut fresh = Vec::with_capacity(hits.len());
        let ids = || hits.iter().map(|(_, id)| *id);
        let leasable = dir.leases().leasable(ids());
        self.is_limited = leasable < hits.len();
        let done = dir.leases_mut().hold(lease, ids().take(leasable), &mut fresh);
        // New blocks are in the order of the hits.
        let mut fresh = fresh.into_iter().peekable();
        self.fresh.extend(hits.iter().filter(|(_, id)| fresh.next_if_eq(id).is_some()));
        done
    }

    fn abandon(&mut self, dir: &mut Directory) {
        let Some((lease, new)) = self.lease.take() else { return };
        dir.leases_mut().unhold(lease, self.fresh.drain(..).map(|(_, id)| id));
        dir.leases_mut().end_if_empty(lease, new);
    }
}
