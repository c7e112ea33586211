use std::pin::pin;

use futures_util::poll;
use kvkeep_core::TenantId;

use super::stalls::STALLED_AFTER;
use super::*;

const MIB: u64 = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(10);

struct TestClient {
    budget: Arc<MemoryBudget>,
    pace: Arc<ClientPace>,
    payer: Payer,
}

impl TestClient {
    fn of(budget: &Arc<MemoryBudget>, payer: Payer) -> Self {
        Self { budget: Arc::clone(budget), pace: Arc::default(), payer }
    }

    fn call(&self) -> CallMemory {
        CallMemory::new(&self.budget, &self.pace, self.payer, PATIENCE)
    }

    fn take(&self, bytes: u64) -> Option<CallMemory> {
        let call = self.call();
        call.take(bytes).ok().map(|()| call)
    }

    fn take_all(&self, bytes: u64) -> Vec<CallMemory> {
        std::iter::from_fn(|| self.take(bytes)).collect()
    }
}

fn tenant(number: u32) -> Payer {
    Payer::Tenant(TenantId(number))
}

#[tokio::test]
async fn a_greedy_client_leaves_memory_to_its_tenant_and_a_greedy_tenant_to_the_others() {
    let budget = MemoryBudget::new(320 * MIB);
    let greedy = || TestClient::of(&budget, tenant(1)).take_all(MIB);
    let held: Vec<_> = (0..20).map(|_| greedy()).collect();
    assert_eq!((held[0].len(), held[1].len(), held[19].len()), (107, 27, 0));
    assert!(TestClient::of(&budget, tenant(2)).take(17 * MIB).is_some());
    drop(held);
    assert_eq!(budget.used_bytes(), 0);
}

#[tokio::test]
async fn small_calls_and_administrators_get_through_when_all_pools_are_full() {
    let budget = MemoryBudget::new(32 * MIB);
    let held: Vec<_> = (0..40).map(|number| TestClient::of(&budget, tenant(number)).take_all(SMALL_BYTES)).collect();
    assert!(budget.used_bytes() < 32 * MIB);
    for payer in [tenant(0), tenant(100), Payer::Unknown] {
        let client = TestClient::of(&budget, payer);
        assert!(client.take(SMALL_BYTES).is_some() && client.take(MIB).is_none(), "{payer:?}");
    }
    assert!(TestClient::of(&budget, Payer::Administrator(TenantId(0))).take(8 * MIB).is_some());
    drop(held);
}

#[tokio::test]
async fn unknown_callers_cannot_take_the_memory_of_tenants() {
    let budget = MemoryBudget::new(320 * MIB);
    let _held: Vec<_> = (0..20).map(|_| TestClient::of(&budget, Payer::Unknown).take_all(MIB / 4)).collect();
    assert!(budget.used_bytes() <= 12 * MIB);
}

#[tokio::test]
async fn a_call_waits_for_memory_without_delaying_other_clients_and_is_throttled_in_the_end() {
    let budget = MemoryBudget::new(320 * MIB);
    let client = TestClient::of(&budget, tenant(1));
    let first = client.call();
    let second = client.call();
    first.wait_for(40 * MIB).await.unwrap();
    let mut waiting = pin!(second.wait_for(40 * MIB));
    assert!(poll!(&mut waiting).is_pending());
    let other = TestClient::of(&budget, tenant(1)).call();
    assert!(poll!(pin!(other.wait_for(20 * MIB))).is_ready());
    drop(other);
    drop(first);
    waiting.await.unwrap();
    let third = CallMemory::new(&budget, &client.pace, client.payer, Duration::from_millis(1));
    assert_eq!(third.wait_for(40 * MIB).await.unwrap_err().kind(), ErrorKind::Throttled);
    assert_eq!(third.wait_for(100 * MIB).await.unwrap_err().kind(), ErrorKind::TooLarge);
    assert_eq!(budget.used_bytes(), 40 * MIB);
}

#[tokio::test]
async fn only_stalled_clients_that_hold_much_are_closed_and_only_when_memory_is_short() {
    let budget = MemoryBudget::new(320 * MIB);
    let clients = [(); 4].map(|()| TestClient::of(&budget, tenant(1)));
    let [large, small, moving, working] = &clients;
    let calls =
        [(large, 30), (small, 5), (moving, 30), (working, 30)].map(|(client, mib)| client.take(mib * MIB).unwrap());
    let _waits: Vec<_> = calls[..3].iter().map(CallMemory::wait_for_client).collect();
    let closed = || clients.each_ref().map(|client| client.pace.is_in_the_way.is_cancelled());
    tokio::time::sleep(STALLED_AFTER).await;
    assert!(moving.take(MIB).is_some());
    assert_eq!(closed(), [false; 4]);
    assert!(moving.take(60 * MIB).is_none());
    assert_eq!(closed(), [true, false, false, false]);
}

#[tokio::test]
async fn a_call_with_many_unsent_replies_counts_once_until_the_last_is_sent() {
    let budget = MemoryBudget::new(320 * MIB);
    let clients = [(); 2].map(|()| TestClient::of(&budget, tenant(1)));
    let calls = [clients[0].take(5 * MIB).unwrap(), clients[1].take(30 * MIB).unwrap()];
    let mut waits: Vec<_> = calls.iter().cycle().take(20).map(CallMemory::wait_for_client).collect();
    waits.truncate(18);
    tokio::time::sleep(STALLED_AFTER).await;
    assert!(TestClient::of(&budget, tenant(1)).take(70 * MIB).is_none());
    assert_eq!(clients.each_ref().map(|client| client.pace.is_in_the_way.is_cancelled()), [false, true]);
}

#[tokio::test]
async fn no_connection_is_closed_for_a_stalled_client_or_an_unknown_caller() {
    let budget = MemoryBudget::new(320 * MIB);
    let clients = [(); 2].map(|()| TestClient::of(&budget, tenant(1)));
    let calls = clients.each_ref().map(|client| client.take(30 * MIB).unwrap());
    let _waits = calls.each_ref().map(CallMemory::wait_for_client);
    tokio::time::sleep(STALLED_AFTER).await;
    assert_eq!(calls[0].take(60 * MIB).unwrap_err().kind(), ErrorKind::Throttled);
    assert!(!TestClient::of(&budget, Payer::Unknown).take_all(MIB).is_empty());
    assert!(clients.iter().all(|client| !client.pace.is_in_the_way.is_cancelled()));
}
