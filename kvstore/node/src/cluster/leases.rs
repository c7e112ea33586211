//! Leases on other nodes. A lookup that finds a prefix on another node takes a lease there, so that the blocks are still there when
//! the client gets them. It belongs to the lease that the client has from this node, and ends with it.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use kvkeep_core::{InstanceId, LeaseId, MemberId, RequestId, TenantId};
use parking_lot::Mutex;

/// Maximum number of leases on other nodes. Beyond it, lookups return only blocks of this node.
const MAX_LEASES: usize = 65_536;

/// Maximum number of leases on other nodes for one lease of a client. Further ones end by themselves.
const MAX_HOLDERS: usize = 64;

/// The leases on other nodes that belong to one lease of a client.
#[derive(Clone, Debug)]
pub(crate) struct RemoteLease {
    /// The client.
    pub(crate) instance: InstanceId,
    /// Its inference request.
    pub(crate) request: RequestId,
    /// The tenant of the client.
    pub(crate) tenant: TenantId,
    /// The other nodes, each with its lease.
    pub(crate) holders: Vec<(MemberId, LeaseId)>,
    /// The other nodes end the leases at about this time.
    pub(crate) ends: Instant,
    /// Gets pass the blocks on without keeping a copy.
    pub(crate) relays: bool,
}

/// The leases on other nodes, by the lease that the client has.
#[derive(Default)]
pub(super) struct RemoteLeases(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_id: HashMap<LeaseId, RemoteLease>,
    /// Requests with an id have one lease each.
    by_request: HashMap<(InstanceId, RequestId), LeaseId>,
}

impl Table {
    fn remove(&mut self, id: LeaseId) -> Option<RemoteLease> {
        let lease = self.by_id.remove(&id)?;
        self.by_request.remove(&(lease.instance, lease.request.clone()));
        Some(lease)
    }
}

impl RemoteLeases {
    /// Adds leases to the client's lease `id`. `Err`: there are too many.
    pub(super) fn add(&self, id: LeaseId, mut lease: RemoteLease) -> Result<(), RemoteLease> {
        let mut table = self.0.lock();
        lease.holders.extend(table.remove(id).into_iter().flat_map(|known| known.holders));
        if table.by_id.len() >= MAX_LEASES {
            return Err(lease);
        }
        // A second lookup of a request extends the same lease.
        let mut seen = HashSet::new();
        lease.holders.retain(|holder| seen.len() < MAX_HOLDERS && seen.insert(*holder));
        if !lease.request.as_bytes().is_empty() {
            table.by_request.insert((lease.instance, lease.request.clone()), id);
        }
        table.by_id.insert(id, lease);
        Ok(())
    }

    /// The lease of a client that belongs to a request.
    pub(super) fn of_request(&self, instance: InstanceId, request: &RequestId) -> Option<LeaseId> {
        self.0.lock().by_request.get(&(instance, request.clone())).copied()
    }

    /// The lease that belongs to the client's lease `id`.
    pub(super) fn get(&self, instance: InstanceId, id: LeaseId) -> Option<RemoteLease> {
        self.0.lock().by_id.get(&id).filter(|lease| lease.instance == instance).cloned()
    }

    /// Sets a later end after a renewal.
    pub(super) fn renewed(&self, id: LeaseId, ends: Instant) {
        if let Some(lease) = self.0.lock().by_id.get_mut(&id) {
            lease.ends = lease.ends.max(ends);
        }
    }

    /// Removes the leases of a client by their ids and requests.
    pub(super) fn take(&self, instance: InstanceId, ids: &[LeaseId], requests: &[RequestId]) -> Vec<RemoteLease> {
        let mut table = self.0.lock();
        let of_requests = requests.iter().filter_map(|r| table.by_request.get(&(instance, r.clone())).copied());
        let ids: Vec<LeaseId> = ids.iter().copied().chain(of_requests).collect();
        let own = ids.into_iter().filter_map(|id| {
            let is_own = table.by_id.get(&id).is_some_and(|lease| lease.instance == instance);
            is_own.then(|| table.remove(id)).flatten()
        });
        own.collect()
    }

    /// Removes the leases of a client that has ended.
    pub(super) fn end_instance(&self, instance: InstanceId) -> Vec<RemoteLease> {
        self.take_all(|lease| lease.instance == instance)
    }

    /// Removes leases that have ended a while ago.
    pub(super) fn expire(&self, now: Instant) {
        drop(self.take_all(|lease| lease.ends + Duration::from_secs(1) < now));
    }

    fn take_all(&self, filter: impl Fn(&RemoteLease) -> bool) -> Vec<RemoteLease> {
        let mut table = self.0.lock();
        let ids: Vec<LeaseId> = table.by_id.iter().filter(|(_, lease)| filter(lease)).map(|(id, _)| *id).collect();
        ids.into_iter().filter_map(|id| table.remove(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(instance: u8, request: &[u8]) -> RemoteLease {
        RemoteLease {
            instance: InstanceId([instance; 16]),
            request: RequestId::new(request).unwrap(),
            tenant: TenantId(0),
            holders: vec![(MemberId(2), LeaseId(9))],
            ends: Instant::now(),
            relays: false,
        }
    }

    #[test]
    fn a_lease_ends_with_the_lease_the_request_or_the_client() {
        let leases = RemoteLeases::default();
        let own = InstanceId([1; 16]);
        for (id, request) in [(1, &b"a"[..]), (2, b"b"), (3, b"")] {
            leases.add(LeaseId(id), lease(1, request)).unwrap();
        }
        leases.add(LeaseId(4), lease(2, b"a")).unwrap();
        let holders = vec![(MemberId(3), LeaseId(8)), (MemberId(2), LeaseId(9))];
        leases.add(LeaseId(1), RemoteLease { holders: holders.clone(), ..lease(1, b"a") }).unwrap();
        assert_eq!(leases.get(own, LeaseId(1)).unwrap().holders, holders);
        assert!(leases.get(InstanceId([2; 16]), LeaseId(1)).is_none(), "it belongs to another client");
        assert_eq!(leases.of_request(own, &RequestId::new(b"a").unwrap()), Some(LeaseId(1)));
        assert_eq!(leases.take(own, &[LeaseId(4)], &[RequestId::new(b"a").unwrap()]).len(), 1);
        assert_eq!(leases.of_request(own, &RequestId::new(b"a").unwrap()), None);
        assert_eq!(leases.take(own, &[LeaseId(2)], &[]).len(), 1);
        assert_eq!(leases.end_instance(own).len(), 1);
        leases.expire(Instant::now() + Duration::from_secs(2));
        assert!(leases.get(InstanceId([2; 16]), LeaseId(4)).is_none());
    }
}
