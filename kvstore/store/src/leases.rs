//! Grants and ends leases, which keep the blocks that a lookup has found from being evicted before the client reads
//! them. `kvkeep_core::directory` stores the leases.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Digest, Error, ErrorKind, Handle, LeaseId, LeaseRequest, RequestId, RequestInfo, Result};
use tokio::sync::Notify;

use super::clock::Clock;
use super::dram_eviction::DramEvictor;
use super::mapped_slots::Mapped;
use super::storage::Storage;
use super::tasks::Tasks;
use super::{Caller, SLICE_KEYS};

/// The request for a new lease, with an id that clients cannot guess.
pub(super) fn ask(caller: Caller, request: RequestId, handle: Handle, ttl: Duration) -> LeaseRequest {
    let fresh = LeaseId(rand::random::<u64>().max(1));
    LeaseRequest { instance: caller.instance, request, fresh, handle, ttl, counted: None }
}

/// Leases blocks, and gives them back to eviction when their leases end.
pub struct Leases {
    storage: Arc<Storage>,
    clock: Arc<Clock>,
    mapped: Arc<Mapped>,
    evictor: Arc<DramEvictor>,
    /// Wakes the task that drains large leases after their release.
    released: Notify,
}

impl Leases {
    pub(super) fn new(
        storage: &Arc<Storage>,
        clock: &Arc<Clock>,
        mapped: &Arc<Mapped>,
        evictor: &Arc<DramEvictor>,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            clock: Arc::clone(clock),
            mapped: Arc::clone(mapped),
            evictor: Arc::clone(evictor),
            released: Notify::new(),
        })
    }

    /// Starts to drain released leases.
    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn(Arc::clone(self).drain_on_release(tasks.clone()));
    }

    /// The remaining time of a lease.
    pub(super) fn left_of(&self, id: LeaseId) -> Option<Duration> {
        let ends = self.storage.directory.read().leases().lease_info(id)?.ends;
        Some(ends.since(self.clock.monotonic()))
    }

    /// Leases the stored blocks among these. Returns the lease, and for each block whether it is leased.
    pub(super) fn lease_slices(
        &self,
        ask: &LeaseRequest,
        digests: &[Digest],
        info: &RequestInfo,
    ) -> Result<(Option<LeaseId>, Vec<bool>)> {
        let mut granted = None;
        let mut held = Vec::with_capacity(digests.len());
        for slice in digests.chunks(SLICE_KEYS) {
            let mut directory = self.storage.directory.lock();
            let (lease, now) =
                directory.leases_mut().lease(ask, slice, info, self.clock.monotonic(), self.clock.policy())?;
            granted = lease.or(granted);
            held.extend(now);
        }
        Ok((granted, held))
    }

    /// Ends leases and returns how many there were.
    pub fn release(&self, caller: Caller, leases: &[LeaseId], requests: &[RequestId]) -> u32 {
        let mut released = 0;
        for id in leases {
            let mut directory = self.storage.directory.lock();
            let ours = directory.leases().lease_info(*id).is_some_and(|l| l.instance == caller.instance);
            released += u32::from(ours && directory.leases_mut().release(*id));
            drop(directory);
            // This releases only pins of the calling instance, never those of another one. It also covers leases that have
            // expired.
            self.mapped.release(caller.instance, *id);
        }
        for request in requests {
            let lease = self.storage.directory.read().leases().lease_of_request(caller.instance, request);
            if let Some(id) = lease {
                released += u32::from(self.storage.directory.lock().leases_mut().release(id));
                self.mapped.release(caller.instance, id);
            }
        }
        if self.storage.directory.read().leases().has_released_leases() {
            self.released.notify_one();
        }
        self.evictor.unblock();
        released
    }

    /// Releases the blocks of ended leases, one slice each time that the directory is locked.
    pub(super) async fn drain_released_leases(&self) {
        while self.storage.directory.lock().leases_mut().drain_released_leases(SLICE_KEYS) {
            tokio::task::yield_now().await;
        }
        self.evictor.unblock();
    }

    /// Releases the blocks of a large lease as soon as it has ended, instead of at the next tick.
    async fn drain_on_release(self: Arc<Self>, tasks: Tasks) {
        loop {
            tokio::select! {
                () = tasks.stopping().cancelled() => return,
                () = self.released.notified() => self.drain_released_leases().await,
            }
        }
    }

    /// Renews a lease of this instance. Returns its remaining time.
    pub fn renew(&self, caller: Caller, id: LeaseId, ttl: Duration) -> Result<Duration> {
        self.check_lease(caller, id)?;
        let now = self.clock.monotonic();
        Ok(self.storage.directory.lock().leases_mut().renew_lease(id, ttl, now)?.since(now))
    }

    /// Whether a request of this instance has a lease.
    pub fn exists(&self, caller: Caller, request: &RequestId) -> bool {
        self.storage.directory.read().leases().lease_of_request(caller.instance, request).is_some()
    }

    /// Returns an error if the lease has ended or belongs to another instance.
    pub fn check_lease(&self, caller: Caller, id: LeaseId) -> Result<()> {
        if self.storage.directory.read().leases().lease_info(id).is_some_and(|l| l.instance == caller.instance) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Expired, "the lease has ended: look the prefix up again")
            .with("lease_id", format!("{:016x}", id.0)))
    }
}
