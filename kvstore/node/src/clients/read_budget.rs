//! Limits for the memory of the arena that gets hold until their clients have received it: one budget for the gets of an
//! instance, and one that all tenants share.
//!
//! A part counts for both budgets from before it is read until it is sent or released. A get charges its parts one after
//! the other, in the order in which it sends them. So a get that holds memory also holds the part that it sends next. It
//! releases that part when it is sent, or when the client is slow (see [`crate::api::get`]). So no get waits forever.
//!
//! Without these limits, a few clients that do not read could fill the arena. One that takes no data for 500 ms has its parts
//! read again later, because ending the call would punish a short network failure. Likewise, a region must be on tmpfs or huge
//! pages, because a file system that the client serves itself could block a thread forever.

use std::collections::HashMap;
use std::sync::Arc;

use kvkeep_core::{InstanceId, RankId, TenantId};
use kvkeep_turns::{FairQueue, Turn};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// All gets together can hold this share of the arena: 1/8.
const ARENA_SHARE: u64 = 8;
/// Most bytes that one rank of an instance reads at the same time from each drive straight into its memory. They are not in the arena, but other
/// instances need the device too.
const DIRECT_READ_BYTES: u64 = 32 << 20;
/// Most ranks of an instance with a budget of their own, which is as many GPUs as a host has.
const MAX_RANKS: u16 = 16;
/// Number of bytes in one permit.
const PERMIT_BYTES: u64 = 4096;

/// A number of bytes that can be taken and returned.
#[derive(Clone, Debug)]
struct ByteBudget {
    permits: Arc<Semaphore>,
    total: u32,
}

impl ByteBudget {
    fn new(bytes: u64) -> Self {
        let total = u32::try_from(bytes / PERMIT_BYTES).unwrap_or(u32::MAX).max(1);
        Self { permits: Arc::new(Semaphore::new(total as usize)), total }
    }

    /// Waits until these bytes are free, and takes them. A part that is larger than the budget takes all of it.
    async fn take(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX).clamp(1, self.total);
        Arc::clone(&self.permits).acquire_many_owned(permits).await.ok() // it is never closed
    }

    fn bytes(&self) -> u64 {
        u64::from(self.total) * PERMIT_BYTES
    }
}

/// The budgets of one instance.
#[derive(Clone, Debug)]
pub struct ReadBudget {
    own: ByteBudget,
    tenant: TenantId,
    all: Arc<FairQueue>,
    direct: ByteBudget,
}

/// Bytes that are charged until this value is dropped.
#[derive(Debug)]
pub struct Charge {
    _own: Option<OwnedSemaphorePermit>,
    _shared: Option<Turn>,
}

impl ReadBudget {
    /// Waits until a part of this size can be held, and charges it.
    pub async fn charge(&self, bytes: u64) -> Charge {
        // The smaller budget comes first, so that one instance cannot take all of its tenant's share.
        let own = self.own.take(bytes).await;
        let shared = self.all.take(self.tenant, bytes.next_multiple_of(PERMIT_BYTES).min(self.own.bytes())).await;
        Charge { _own: own, _shared: Some(shared) }
    }

    /// Waits until a part of this size can be read straight into memory of the client, and charges it.
    pub async fn charge_direct(&self, bytes: u64) -> Charge {
        Charge { _own: self.direct.take(bytes).await, _shared: None }
    }
}

/// The budget of an instance in the arena, and those of its ranks for direct reads.
type InstanceBudgets = (ByteBudget, HashMap<RankId, ByteBudget>);

/// The budgets of all instances.
#[derive(Debug)]
pub struct ReadBudgets {
    all: Arc<FairQueue>,
    bytes_per_instance: u64,
    direct_bytes: u64,
    instances: Mutex<HashMap<InstanceId, InstanceBudgets>>,
}

impl ReadBudgets {
    /// Makes the budgets for an arena of `dram_bytes`.
    pub fn new(dram_bytes: u64, bytes_per_instance: u64, drives: u32) -> Self {
        // Parts from other nodes count here too, and a large host needs more of them under way than its drives do.
        let direct_bytes = (DIRECT_READ_BYTES * u64::from(drives)).max(bytes_per_instance);
        let all = FairQueue::keeping_room(dram_bytes / ARENA_SHARE);
        Self { all, bytes_per_instance, direct_bytes, instances: Mutex::default() }
    }

    /// Returns the budgets for a get of an instance whose first part has this rank.
    pub fn of(&self, instance: InstanceId, rank: RankId, tenant: TenantId) -> ReadBudget {
        let (own, direct) = {
            let mut instances = self.instances.lock();
            let new = || (ByteBudget::new(self.bytes_per_instance), HashMap::new());
            let (own, ranks) = instances.entry(instance).or_insert_with(new);
            let direct = ranks.entry(RankId(rank.0 % MAX_RANKS)).or_insert_with(|| ByteBudget::new(self.direct_bytes));
            (own.clone(), direct.clone())
        };
        ReadBudget { own, tenant, all: Arc::clone(&self.all), direct }
    }

    /// Whether gets wait for memory that this tenant holds. Those of a tenant that holds more than it do not count.
    pub fn are_short_for(&self, tenant: TenantId) -> bool {
        self.all.is_wanted_from(tenant)
    }

    /// Removes the budget of an instance that has ended.
    pub fn end_instance(&self, instance: InstanceId) {
        self.instances.lock().remove(&instance);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const MIB: u64 = 1 << 20;
    const TENANT: TenantId = TenantId(1);

    #[test]
    fn all_gets_of_an_instance_share_a_budget_and_leave_some_to_the_others() {
        let budgets = ReadBudgets::new(64 * MIB, 2 * MIB, 1);
        let (one, other) = (InstanceId([1; 16]), InstanceId([2; 16]));
        let charge = |instance, bytes| budgets.of(instance, RankId(0), TENANT).charge(bytes).now_or_never();
        let held: Vec<_> = std::iter::from_fn(|| charge(one, MIB)).collect();
        assert_eq!(held.len(), 2);
        let whole = charge(other, 100 * MIB);
        assert!(whole.is_some(), "a part larger than the budget is held alone");
        assert!(charge(other, 1).is_none());
        drop(held);
        assert!(charge(one, MIB).is_some());
    }

    #[test]
    fn direct_reads_use_no_memory_of_the_arena_and_each_instance_has_its_own_limit() {
        let budgets = ReadBudgets::new(64 * MIB, 2 * MIB, 1);
        let (one, other) = (InstanceId([1; 16]), InstanceId([2; 16]));
        let direct = |instance| budgets.of(instance, RankId(0), TENANT).charge_direct(MIB).now_or_never();
        let reading: Vec<_> = std::iter::from_fn(|| direct(one)).collect();
        assert_eq!(reading.len() as u64 * MIB, DIRECT_READ_BYTES);
        assert!(direct(other).is_some() && budgets.of(one, RankId(0), TENANT).charge(2 * MIB).now_or_never().is_some());
        assert!(budgets.of(one, RankId(1), TENANT).charge_direct(MIB).now_or_never().is_some());
        drop(reading);
        assert!(direct(one).is_some());
    }

    #[test]
    fn parts_that_go_straight_to_a_client_are_read_as_far_ahead_as_others() {
        let budget = ReadBudgets::new(64 << 30, 256 * MIB, 1).of(InstanceId([1; 16]), RankId(0), TENANT);
        let reading: Vec<_> = std::iter::from_fn(|| budget.charge_direct(32 * MIB).now_or_never()).collect();
        assert_eq!(reading.len(), 8);
    }

    #[test]
    fn the_gets_of_a_tenant_leave_memory_to_other_tenants_and_all_hold_a_share_of_the_arena() {
        let budgets = ReadBudgets::new(64 * MIB, 2 * MIB, 1);
        let hold = |tenant: u8| {
            let charge = |n: u8| {
                let budget = budgets.of(InstanceId([n; 16]), RankId(0), TenantId(tenant.into()));
                budget.charge(2 * MIB).now_or_never()
            };
            (tenant * 16..).map_while(charge).collect::<Vec<_>>()
        };
        let one = hold(1);
        assert_eq!(one.len(), 3);
        let other = hold(2);
        assert_eq!((one.len() + other.len()) as u64 * 2 * MIB, 64 * MIB / ARENA_SHARE);
    }

    #[test]
    fn two_tenants_that_wait_for_the_disk_leave_memory_to_a_third() {
        let budgets = ReadBudgets::new(64 * MIB, 8 * MIB, 1);
        let [first, second, third] = [1, 2, 3].map(|n| budgets.of(InstanceId([n; 16]), RankId(0), TenantId(n.into())));
        let hold = |budget: &ReadBudget| Vec::from_iter(std::iter::from_fn(|| budget.charge(64 << 10).now_or_never()));
        let held = [hold(&first), hold(&second)];
        let mut waiting = Box::pin(first.charge(MIB));
        assert!((&mut waiting).now_or_never().is_none());
        assert!(third.charge(64 << 10).now_or_never().is_some());
        assert!(budgets.are_short_for(first.tenant) && !budgets.are_short_for(third.tenant));
        drop(held);
        assert!(waiting.now_or_never().is_some());
        assert!(!budgets.are_short_for(first.tenant));
    }
}
