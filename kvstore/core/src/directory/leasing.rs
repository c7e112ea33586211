//! Leases over blocks. The lease table has the owners and end times, the entries have the number of leases.

use std::ops::Deref;
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, InstanceId, Instant, LeaseId, RequestId};
use crate::types::RequestInfo;

use super::entry::{EntryId, Level};
use super::lease_table::{LeaseInfo, LeaseRequest};
use super::{Directory, DirectoryLeases};

impl DirectoryLeases<&mut Directory> {
    /// Leases the blocks of `digests` that have at least one stored part. They are added to the lease that `ask` identifies,
    /// and each new block in it counts as accessed. `now` is on the clock of leases, `accessed` on the clock of the policy.
    /// Returns the lease (`None`: no block is stored, and there was no such lease) and, per digest, whether it is leased
    /// now. If the quotas of other tenants leave too little space, only the first blocks are leased.
    ///
    /// # Errors
    /// `Throttled` or `TooLarge` with the limit, and no block is leased; `Expired` for a lease at the end of its longest
    /// life.
    pub fn lease(
        &mut self,
        ask: &LeaseRequest,
        digests: &[Digest],
        info: &RequestInfo,
        now: Instant,
        accessed: Instant,
    ) -> Result<(Option<LeaseId>, Vec<bool>)> {
        let (lease, new) = self.open_lease(ask, now)?;
        let here = digests.iter().map(|d| self.0.slab.open(d).filter(|id| !self.0.slab[*id].parts.is_empty()));
        let here: Vec<Option<EntryId>> = here.collect();
        let mut fresh = Vec::new();
        let stored = || here.iter().flatten().copied();
        let leasable = self.leasable(stored());
        if let Err(e) = self.hold(lease, stored().take(leasable), &mut fresh) {
            self.unhold(lease, fresh);
            self.end_if_empty(lease, new);
            return Err(e);
        }
        // Access the last blocks of a prefix first, so that a parent is never older than its child.
        for id in fresh.into_iter().rev() {
            if !ask.counted.is_some_and(|other| self.0.leases.covers(other, id)) {
                self.0.eviction_mut().access_entry(id, info, accessed);
            }
        }
        if leasable < usize::MAX {
            let is_held = |id: &Option<EntryId>| id.is_some_and(|id| self.0.leases.covers(lease, id));
            return Ok((Some(lease), here.iter().map(is_held).collect()));
        }
        let empty = self.end_if_empty(lease, new);
        Ok(((!empty).then_some(lease), here.iter().map(Option::is_some).collect()))
    }

    /// Moves the end of a lease to `ttl` from now, within its longest life, and returns the end.
    ///
    /// # Errors
    /// `Expired` if the lease has ended.
    pub fn renew_lease(&mut self, id: LeaseId, ttl: Duration, now: Instant) -> Result<Instant> {
        self.0.leases.renew(id, ttl, now)
    }

    /// Ends a lease. `false`: it had ended before. The blocks of a large lease are released in slices, by
    /// [`DirectoryLeases::drain_released_leases`].
    pub fn release(&mut self, id: LeaseId) -> bool {
        let Some(blocks) = self.0.leases.end(id) else { return false };
        if blocks.len() <= super::prefix_lookup::SLICE {
            blocks.into_iter().for_each(|block| self.uncount(block));
        } else {
            self.0.released.push_back(blocks.into_iter());
        }
        true
    }

    /// Releases at most `max` blocks of leases that have ended. `true`: there are more.
    pub fn drain_released_leases(&mut self, max: usize) -> bool {
        for _ in 0..max {
            let Some(lease) = self.0.released.front_mut() else { return false };
            match lease.next() {
                Some(block) => self.uncount(block),
                None => drop(self.0.released.pop_front()),
            }
        }
        !self.0.released.is_empty()
    }

    /// Ends at most `max` leases of an instance. `true`: there may be more.
    pub fn end_instance(&mut self, instance: InstanceId, max: usize) -> bool {
        for _ in 0..max {
            let Some(theirs) = self.0.leases.holdings.get(&instance) else { return false };
            let Some(id) = theirs.leases.first().copied() else { return false };
            self.release(id);
        }
        true
    }

    /// Ends at most `max` expired leases. Returns how many.
    pub fn expire_leases(&mut self, now: Instant, max: usize) -> usize {
        let mut ended = 0;
        while ended < max
            && let Some((_, id)) = self.0.leases.ends.first().copied().filter(|(ends, _)| *ends <= now)
        {
            self.release(id);
            ended += 1;
        }
        ended
    }

    pub(super) fn open_lease(&mut self, ask: &LeaseRequest, now: Instant) -> Result<(LeaseId, bool)> {
        // An expired lease counts as ended, even if `expire_leases` has not removed it yet.
        if let Some(old) = self.lease_of_request(ask.instance, &ask.request)
            && self.lease_info(old).is_some_and(|lease| lease.ends <= now)
        {
            self.release(old);
        }
        self.0.leases.open(ask, now)
    }

    /// Adds blocks to a lease. The blocks that are new in it are added to `fresh`, even if a limit stops the call with an
    /// error.
    pub(super) fn hold(
        &mut self,
        lease: LeaseId,
        blocks: impl Iterator<Item = EntryId>,
        fresh: &mut Vec<EntryId>,
    ) -> Result<()> {
        let before = fresh.len();
        let done = self.0.leases.add(lease, blocks, fresh);
        for id in &fresh[before..] {
            let e = &mut self.0.slab[*id];
            e.leases += 1;
            if e.leases == 1 {
                self.0.leased += 1;
                self.charge(*id);
                self.0.eviction_mut().refresh_spare(*id);
            }
        }
        done
    }

    /// Removes blocks from a lease, if it still exists and has them.
    pub(super) fn unhold(&mut self, lease: LeaseId, blocks: impl IntoIterator<Item = EntryId>) {
        for id in blocks {
            if self.0.leases.drop_block(lease, id) {
                self.uncount(id);
            }
        }
    }

    /// Ends a new lease to which no block was added.
    pub(super) fn end_if_empty(&mut self, lease: LeaseId, new: bool) -> bool {
        new && self.lease_info(lease).is_some_and(|l| l.blocks == 0) && self.release(lease)
    }

    fn uncount(&mut self, id: EntryId) {
        let e = &mut self.0.slab[id];
        e.leases -= 1;
        if e.leases > 0 {
            return;
        }
        self.0.leased -= 1;
        self.0.lease_budget.refund(id);
        if self.0.slab[id].parts.is_empty() {
            self.0.release_entry(id);
            return;
        }
        self.0.eviction_mut().refresh_spare(id);
        for level in Level::BOTH {
            if self.0.slab[id].resident(level) {
                self.0.policy.on_unblocked(&mut self.0.slab, id, level);
            }
        }
    }

    /// Leases blocks while another node copies them. This does not count as an access, because nobody uses them.
    ///
    /// # Errors
    /// As [`DirectoryLeases::lease`], and `Throttled` if not all of them can be leased.
    pub fn lease_for_copy(&mut self, ask: &LeaseRequest, digests: &[Digest], now: Instant) -> Result<LeaseId> {
        let (lease, new) = self.open_lease(ask, now)?;
        let stored: Vec<EntryId> = digests.iter().filter_map(|digest| self.0.slab.open(digest)).collect();
        if self.leasable(stored.iter().copied()) < stored.len() {
            self.end_if_empty(lease, new);
            return Err(Error::new(
                ErrorKind::Throttled,
                "leases fill the space that the quotas of other tenants leave",
            ));
        }
        let mut fresh = Vec::new();
        if let Err(e) = self.hold(lease, stored.into_iter(), &mut fresh) {
            self.unhold(lease, fresh);
            self.end_if_empty(lease, new);
            return Err(e);
        }
        Ok(lease)
    }
}

impl<D: Deref<Target = Directory>> DirectoryLeases<D> {
    /// Whether [`DirectoryLeases::drain_released_leases`] has something to do.
    pub fn has_released_leases(&self) -> bool {
        !self.0.released.is_empty()
    }

    /// The lease of a request, if it has one.
    pub fn lease_of_request(&self, instance: InstanceId, request: &RequestId) -> Option<LeaseId> {
        self.0.leases.by_name.get(&(instance, request.clone())).copied()
    }

    /// The lease, if it has not ended.
    pub fn lease_info(&self, id: LeaseId) -> Option<&LeaseInfo> {
        self.0.leases.by_id.get(&id).map(|lease| &lease.info)
    }

    /// Whether a lease covers a block. A get under it is then not another access.
    pub fn lease_holds(&self, id: LeaseId, digest: &Digest) -> bool {
        self.0.slab.find(digest).is_some_and(|block| self.0.leases.covers(id, block))
    }

    /// At most `most` leases, ordered by their end.
    pub fn list(&self, most: usize) -> Vec<LeaseInfo> {
        self.0.leases.ends.iter().take(most).filter_map(|(_, id)| self.lease_info(*id).cloned()).collect()
    }

    /// Number of leases.
    pub fn lease_count(&self) -> usize {
        self.0.leases.by_id.len()
    }

    /// Blocks with at least one lease.
    pub fn leased_blocks(&self) -> u32 {
        self.0.leased
    }
}
