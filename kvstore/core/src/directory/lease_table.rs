//! All leases: which instance may read which blocks, and until when.
//!
//! A lease is identified by (instance, request id). A second lease with the same identity extends the first one to the union
//! of both. The table refers to blocks by their index in the directory, which counts the leases of each block. Use the table
//! only through [`Directory`](crate::directory::Directory).

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use hashbrown::HashSet;

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Handle, InstanceId, Instant, LeaseId, RequestId};

use super::entry::EntryId;

/// Limits of leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLimits {
    /// Most leases of one engine instance.
    pub leases_per_instance: u32,
    /// Most leased blocks of one engine instance. A block in two leases counts twice.
    pub blocks_per_instance: u32,
    /// Most engine instances with leases.
    pub instances: u32,
    /// Longest time for which a lease is granted or renewed.
    pub max_ttl: Duration,
    /// Longest life of a lease, however often it is renewed.
    pub max_life: Duration,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self {
            leases_per_instance: 10_000,
            blocks_per_instance: 1024 * 1024,
            instances: 4096,
            max_ttl: Duration::from_secs(60),
            max_life: Duration::from_secs(3600),
        }
    }
}

/// When to retry after a limit of an instance was reached. Leases usually last as long as a request.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A request for a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseRequest {
    /// The instance that asks for the lease.
    pub instance: InstanceId,
    /// The inference request; empty: always a new lease.
    pub request: RequestId,
    /// The id for a new lease, drawn at random by the caller.
    pub fresh: LeaseId,
    /// Namespace and weights version of the blocks.
    pub handle: Handle,
    /// Duration from now on, limited to [`LeaseLimits::max_ttl`].
    pub ttl: Duration,
    /// Another lease of the inference request. Its blocks were counted as accessed when it was taken.
    pub counted: Option<LeaseId>,
}

/// A lease as an administrator sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Its id.
    pub id: LeaseId,
    /// The instance that has the lease.
    pub instance: InstanceId,
    /// The inference request.
    pub request: RequestId,
    /// Namespace and weights version of the first blocks.
    pub handle: Handle,
    /// Number of leased blocks.
    pub blocks: u32,
    /// The start of the lease.
    pub begun: Instant,
    /// The end, unless the lease is renewed.
    pub ends: Instant,
}

/// Blocks of a lease that has ended. They must still be subtracted from the counts.
pub(crate) type ReleasedLease = hashbrown::hash_set::IntoIter<EntryId>;

/// One lease.
pub(crate) struct LeaseState {
    pub info: LeaseInfo,
    pub blocks: HashSet<EntryId>,
}

/// The leases of one instance.
#[derive(Default)]
pub(crate) struct InstanceLeases {
    pub leases: BTreeSet<LeaseId>,
    blocks: u32,
}

/// All leases.
pub(crate) struct LeaseTable {
    limits: LeaseLimits,
    /// The server draws these ids, so a fast hash is safe.
    pub by_id: hashbrown::HashMap<LeaseId, LeaseState>,
    pub by_name: HashMap<(InstanceId, RequestId), LeaseId>,
    pub ends: BTreeSet<(Instant, LeaseId)>,
    pub holdings: HashMap<InstanceId, InstanceLeases>,
}

impl LeaseTable {
    pub(crate) fn new(limits: LeaseLimits) -> Self {
        Self {
            limits,
            by_id: hashbrown::HashMap::new(),
            by_name: HashMap::new(),
            ends: BTreeSet::new(),
            holdings: HashMap::new(),
        }
    }

    /// Whether a lease has a block.
    pub(crate) fn covers(&self, id: LeaseId, block: EntryId) -> bool {
        self.by_id.get(&id).is_some_and(|lease| lease.blocks.contains(&block))
    }

    /// The extended lease of this instance and request, or a new one, and whether it is new.
    pub(crate) fn open(&mut self, ask: &LeaseRequest, now: Instant) -> Result<(LeaseId, bool)> {
        let name = (ask.instance, ask.request.clone());
        let named = !ask.request.as_bytes().is_empty();
        if named && let Some(id) = self.by_name.get(&name).copied() {
            self.renew(id, ask.ttl, now)?;
            return Ok((id, false));
        }
        if let Some(LeaseState { info, .. }) = self.by_id.get(&ask.fresh) {
            if (info.instance, &info.request) != (ask.instance, &ask.request) {
                return Err(Error::new(ErrorKind::Conflict, "the lease id is in use already; draw another one"));
            }
            // A lease without a request id has only this id. More blocks are added to it.
            self.renew(ask.fresh, ask.ttl, now)?;
            return Ok((ask.fresh, false));
        }
        let throttled = |what: &'static str| Error::new(ErrorKind::Throttled, what).retry_after(RETRY_AFTER);
        match self.holdings.get(&ask.instance) {
            Some(h) if h.leases.len() >= self.limits.leases_per_instance as usize => {
                return Err(throttled("the instance has the maximum number of leases; release some")
                    .with("leases_per_instance", self.limits.leases_per_instance));
            }
            None if self.holdings.len() >= self.limits.instances as usize => {
                return Err(throttled("the maximum number of instances have leases")
                    .with("lease_instances", self.limits.instances));
            }
            Some(_) | None => {}
        }
        let id = ask.fresh;
        let ends = now.after(ask.ttl.min(self.limits.max_ttl).min(self.limits.max_life));
        let (instance, request, handle) = (ask.instance, ask.request.clone(), ask.handle);
        let info = LeaseInfo { id, instance, request, handle, blocks: 0, begun: now, ends };
        self.by_id.insert(id, LeaseState { info, blocks: HashSet::new() });
        if named {
            self.by_name.insert(name, id);
        }
        self.ends.insert((ends, id));
        self.holdings.entry(ask.instance).or_default().leases.insert(id);
        Ok((id, true))
    }

    /// Adds blocks in order, and those that are new in the lease also to `added`. At a limit it stops, and the blocks that
    /// were added stay.
    pub(crate) fn add(
        &mut self,
        id: LeaseId,
        blocks: impl Iterator<Item = EntryId>,
        added: &mut Vec<EntryId>,
    ) -> Result<()> {
        let lease = self.by_id.get_mut(&id).ok_or_else(ended)?;
        let holding = self.holdings.get_mut(&lease.info.instance).expect("an instance with a lease has an entry");
        let limit = self.limits.blocks_per_instance;
        lease.blocks.reserve(blocks.size_hint().0);
        for block in blocks {
            if lease.blocks.contains(&block) {
                continue;
            }
            if holding.blocks >= limit {
                // If this lease alone reaches the limit, waiting for others does not help.
                let e = if lease.info.blocks >= limit {
                    Error::new(ErrorKind::TooLarge, "the lease has more blocks than one instance can lease")
                } else {
                    Error::new(ErrorKind::Throttled, "the instance has the maximum number of leased blocks")
                        .retry_after(RETRY_AFTER)
                };
                return Err(e.with("leased_blocks_per_instance", limit));
            }
            holding.blocks += 1;
            lease.info.blocks += 1;
            lease.blocks.insert(block);
            added.push(block);
        }
        Ok(())
    }

    /// Removes one block from a lease. `false`: the lease has ended or does not have the block.
    pub(crate) fn drop_block(&mut self, id: LeaseId, block: EntryId) -> bool {
        let Some(lease) = self.by_id.get_mut(&id) else { return false };
        if !lease.blocks.remove(&block) {
            return false;
        }
        lease.info.blocks -= 1;
        self.holdings.get_mut(&lease.info.instance).expect("an instance with a lease has an entry").blocks -= 1;
        true
    }

    /// Moves the end of a lease to `ttl` from now, but never to an earlier time, and never beyond its longest life. Returns
    /// the new end.
    pub(crate) fn renew(&mut self, id: LeaseId, ttl: Duration, now: Instant) -> Result<Instant> {
        let limits = self.limits;
        let lease = self.by_id.get_mut(&id).map(|lease| &mut lease.info);
        let lease = lease.filter(|lease| lease.ends > now).ok_or_else(ended)?;
        let asked = now.after(ttl.min(limits.max_ttl)).min(lease.begun.after(limits.max_life));
        if asked > lease.ends {
            self.ends.remove(&(lease.ends, id));
            lease.ends = asked;
            self.ends.insert((asked, id));
        }
        Ok(lease.ends)
    }

    /// Ends a lease and returns its blocks.
    pub(crate) fn end(&mut self, id: LeaseId) -> Option<HashSet<EntryId>> {
        let LeaseState { info: lease, blocks } = self.by_id.remove(&id)?;
        self.ends.remove(&(lease.ends, id));
        let name = (lease.instance, lease.request);
        if self.by_name.get(&name) == Some(&id) {
            self.by_name.remove(&name);
        }
        if let Some(holding) = self.holdings.get_mut(&lease.instance) {
            holding.leases.remove(&id);
            holding.blocks -= lease.blocks;
            if holding.leases.is_empty() {
                self.holdings.remove(&lease.instance);
            }
        }
        Some(blocks)
    }
}

/// The error for every use of a lease that has ended.
pub(crate) fn ended() -> Error {
    Error::new(ErrorKind::Expired, "the lease has ended; look the prefix up again")
}
