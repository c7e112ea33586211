//! Memory regions of clients. A region belongs to an instance. All connections of the instance can use it, and it ends with the
//! instance.
//!
//! An instance can come back after its end, and still remember the ids of its regions. The ids therefore come from one counter of
//! the node, which starts at a random number.

use std::collections::HashMap;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, InstanceId, Result};
use kvkeep_proto::v1;
use kvkeep_store::failpoint;
use kvkeep_tiers::client_memory::ClientRegion;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::clients::connection::Via;
use crate::config::Config;
use crate::config::limits::LimitsSection;

/// Longest time that an unregistration waits for the calls that use the region.
const UNREGISTER_WAIT: Duration = Duration::from_secs(10);

/// All regions of a node.
pub struct Regions {
    by_instance: Mutex<HashMap<InstanceId, InstanceRegions>>,
    next_id: AtomicU32,
}

impl Default for Regions {
    fn default() -> Self {
        Self { by_instance: Mutex::default(), next_id: AtomicU32::new(rand::random()) }
    }
}

/// A region. It exists while it is registered or a call uses it.
pub struct UsedRegion {
    region: ClientRegion,
    /// Cancels [`RegionEntry::unused`]. This field must come after the region, which is dropped and unmapped first.
    _unused: DropGuard,
}

impl Deref for UsedRegion {
    type Target = ClientRegion;

    fn deref(&self) -> &ClientRegion {
        &self.region
    }
}

/// One region in the table of its instance.
struct RegionEntry {
    /// `None` after its unregistration. Further calls cannot use it then.
    region: Option<Arc<UsedRegion>>,
    bytes: u64,
    /// Cancelled when the region is unregistered and no call uses it any more.
    unused: CancellationToken,
}

impl Regions {
    /// Registers a file descriptor as a region of this instance. Blocks, because each page is entered into the page table.
    ///
    /// # Errors
    /// As [`ClientRegion::new`]; `TooLarge` or `Throttled` with the limit.
    pub fn register(
        self: &Arc<Self>,
        config: &Config,
        instance: InstanceId,
        via: Via,
        request: v1::RegisterRegionRequest,
        descriptor: Option<OwnedFd>,
    ) -> Result<PendingRegistration> {
        if !matches!(via, Via::Unix { .. }) {
            return Err(Error::new(ErrorKind::Denied, "memory can only be registered over the Unix socket"));
        }
        let descriptor = descriptor.ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidArgument,
                "the file descriptor of the region is missing: send it beside the message",
            )
        })?;
        let v1::RegisterRegionRequest { offset, length } = request;
        // The limits are checked before the memory is mapped, and again after that.
        self.by_instance.lock().entry(instance).or_default().may_add(&config.limits, length)?;
        let region = ClientRegion::new(descriptor, offset, length, via.may_map(&config.auth))?;
        let mapped = region.is_mapped();
        failpoint::at("register_region.mapped");
        let mut all = self.by_instance.lock();
        let registered = all.entry(instance).or_default();
        registered.may_add(&config.limits, length)?;
        let reply = v1::RegisterRegionReply { region_id: registered.add(region, &self.next_id), mapped };
        Ok(PendingRegistration { regions: Arc::clone(self), instance, reply, confirmed: false })
    }

    /// Returns a region of this instance.
    ///
    /// # Errors
    /// `Expired` if it does not exist.
    pub fn get(&self, instance: InstanceId, id: u32) -> Result<Arc<UsedRegion>> {
        let region = || self.by_instance.lock().get(&instance)?.regions.get(&id)?.region.clone();
        region().ok_or_else(|| {
            Error::new(ErrorKind::Expired, "this instance has no such region: register it again").with("region_id", id)
        })
    }

    /// Unregisters a region, and returns when no call uses it any more.
    ///
    /// # Errors
    /// `Expired` if it does not exist; `Unavailable` if calls still use it after [`UNREGISTER_WAIT`]. It can be called again
    /// then.
    pub async fn unregister(&self, instance: InstanceId, id: u32) -> Result<()> {
        let unused = self
            .close(instance, id)
            .ok_or_else(|| Error::new(ErrorKind::Expired, "this instance has no such region").with("region_id", id))?;
        tokio::time::timeout(UNREGISTER_WAIT, unused.cancelled()).await.map_err(|_| {
            Error::new(ErrorKind::Unavailable, "calls still use the region: unregister it again").with("region_id", id)
        })?;
        if let Some(registered) = self.by_instance.lock().get_mut(&instance) {
            registered.forget_unused();
        }
        Ok(())
    }

    /// Removes the regions of an instance that has ended.
    pub fn end_instance(&self, instance: InstanceId) {
        let gone = self.by_instance.lock().remove(&instance);
        // This is outside of the lock, because unmapping is slow.
        drop(gone);
    }

    /// Returns the number of regions and their bytes.
    pub fn usage(&self) -> (u64, u64) {
        let mut all = self.by_instance.lock();
        all.values_mut().for_each(InstanceRegions::forget_unused);
        (all.values().map(|r| r.regions.len() as u64).sum(), all.values().map(InstanceRegions::bytes).sum())
    }

    /// Prevents further calls from using a region. The returned token is cancelled when the last call that uses it has
    /// ended. Until then the region counts for the limits of its instance.
    fn close(&self, instance: InstanceId, id: u32) -> Option<CancellationToken> {
        let (region, unused) = {
            let mut all = self.by_instance.lock();
            let entry = all.get_mut(&instance)?.regions.get_mut(&id)?;
            (entry.region.take(), entry.unused.clone())
        };
        // This is outside of the lock, because unmapping is slow.
        drop(region);
        Some(unused)
    }
}

/// A registration whose reply is not sent yet. Dropping it unregisters the region, because a client without a reply
/// registers the same memory again.
pub struct PendingRegistration {
    regions: Arc<Regions>,
    instance: InstanceId,
    reply: v1::RegisterRegionReply,
    confirmed: bool,
}

impl PendingRegistration {
    /// Returns the reply.
    pub fn reply(&self) -> v1::RegisterRegionReply {
        self.reply
    }

    /// Must be called when the reply is sent.
    pub fn confirm(mut self) {
        self.confirmed = true;
    }
}

impl Drop for PendingRegistration {
    fn drop(&mut self) {
        if !self.confirmed {
            self.regions.close(self.instance, self.reply.region_id);
        }
    }
}

#[derive(Default)]
struct InstanceRegions {
    regions: HashMap<u32, RegionEntry>,
}

impl InstanceRegions {
    /// Removes the regions that are unregistered and that no call uses any more.
    fn forget_unused(&mut self) {
        self.regions.retain(|_, entry| !entry.unused.is_cancelled());
    }

    fn bytes(&self) -> u64 {
        self.regions.values().map(|entry| entry.bytes).sum()
    }

    /// Checks the limits for one more region of this length.
    fn may_add(&mut self, limits: &LimitsSection, length: u64) -> Result<()> {
        self.forget_unused();
        let (count, bytes) = (self.regions.len(), self.bytes());
        if count >= limits.max_regions as usize {
            return Err(Error::new(ErrorKind::Throttled, "this instance has too many regions; unregister some")
                .with("limits.max_regions", limits.max_regions));
        }
        if bytes.saturating_add(length) > limits.max_region_bytes.0 {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "this instance would have too much registered memory; raise the limit, or unregister some",
            )
            .with("limits.max_region_bytes", limits.max_region_bytes)
            .with("registered_bytes", bytes)
            .with("length", length));
        }
        Ok(())
    }

    /// Adds a region, and returns its id.
    fn add(&mut self, region: ClientRegion, next_id: &AtomicU32) -> u32 {
        let (bytes, unused) = (region.len(), CancellationToken::new());
        let region = Some(Arc::new(UsedRegion { region, _unused: unused.clone().drop_guard() }));
        loop {
            // The counter wraps around, and 0 stands for a call without a cancel flag.
            let id = next_id.fetch_add(1, Ordering::Relaxed);
            if id != 0 && !self.regions.contains_key(&id) {
                self.regions.insert(id, RegionEntry { region, bytes, unused });
                return id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;
    use rustix::fs::{FallocateFlags, MemfdFlags};

    use super::*;

    const ONE: InstanceId = InstanceId([1; 16]);

    fn add(regions: &Regions) -> u32 {
        let memory = rustix::fs::memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
        rustix::fs::fallocate(&memory, FallocateFlags::empty(), 0, 4096).unwrap();
        let region = ClientRegion::new(memory, 0, 4096, true).unwrap();
        regions.by_instance.lock().entry(ONE).or_default().add(region, &regions.next_id)
    }

    #[test]
    fn ids_that_wrap_around_skip_zero_and_those_in_use() {
        let regions = Regions::default();
        regions.next_id.store(1, Ordering::Relaxed);
        assert_eq!(add(&regions), 1);
        regions.next_id.store(u32::MAX, Ordering::Relaxed);
        assert_eq!([add(&regions), add(&regions)], [u32::MAX, 2]);
    }

    #[tokio::test]
    async fn a_region_is_unregistered_when_the_last_call_that_uses_it_has_ended() {
        let regions = Regions::default();
        let id = add(&regions);
        let call = regions.get(ONE, id).unwrap();
        {
            let mut given_up = std::pin::pin!(regions.unregister(ONE, id));
            assert!(poll!(&mut given_up).is_pending(), "a call uses it");
        }
        assert!(regions.get(ONE, id).is_err(), "no further call does");
        let mut again = std::pin::pin!(regions.unregister(ONE, id));
        assert!(poll!(&mut again).is_pending(), "who asks again is not told that it is gone");
        drop(call);
        again.await.unwrap();
        assert_eq!(regions.unregister(ONE, id).await.unwrap_err().kind(), ErrorKind::Expired);
        assert_eq!(regions.by_instance.lock()[&ONE].bytes(), 0);
    }
}
