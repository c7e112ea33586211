//! Admission control: while the node moves as many blocks as it can, it refuses new work. So the work that it has admitted stays
//! fast.
//!
//! ```text
//! lookup ── admitted ──> get: a transfer, which is never refused
//!        └─ refused: the engine computes the prompt at once, and looks up later prompts after `retry_after`
//! put ───── as a lookup, unless it is durable or must be kept
//! ```
//! All other calls pass.
//!
//! A tenant is refused if its own transfers reach the limit. If only those of all tenants together do, it is refused once it has an equal
//! share of the limit. A get that waits for a slower tier needs no processor meanwhile, so it counts only for its own tenant.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use parking_lot::Mutex;

/// If the limit is reached, this is a burst for this time, and an overload after it.
const MAX_BURST: Duration = Duration::from_millis(100);
/// A frame that has not arrived within this time is no longer a transfer. That is less than a burst, so stalled clients cause no overload.
const MAX_FRAME_WAIT: Duration = Duration::from_millis(50);
/// An overload ends when no call was refused for this time. Until then, the node serves no burst.
const CALM: Duration = Duration::from_secs(1);
/// Shortest time after which a refused client can return.
const MIN_RETRY: Duration = Duration::from_millis(50);
/// Longest time after which a refused client can return.
const MAX_RETRY: Duration = Duration::from_secs(10);
/// Time between the returns of two refused clients of a tenant. So at most 200 return per second, until they would have to wait for `MAX_RETRY`.
const RETURN_EVERY: Duration = Duration::from_millis(5);

/// Decides whether new work is admitted.
#[derive(Debug)]
pub struct Admission {
    /// The setting `limits.max_transfers`.
    max_transfers: u32,
    load: Mutex<TransferLoad>,
}

/// The transfers of one tenant, or of all together.
#[derive(Debug, Default)]
struct TransferCount {
    transfers: u32,
    /// Since when the limit is reached.
    full_since: Option<Instant>,
    /// When a call was last refused because of them.
    refused_at: Option<Instant>,
    /// When the tenant's client that was refused last can return.
    last_return: Option<Instant>,
}

impl TransferCount {
    fn set(&mut self, transfers: u32, max: u32, now: Instant) {
        self.transfers = transfers;
        self.full_since = (transfers >= max).then(|| self.full_since.unwrap_or(now));
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        let was_refused = self.refused_at.is_some_and(|at| now.duration_since(at) < CALM);
        self.full_since.is_some_and(|since| was_refused || now.duration_since(since) >= MAX_BURST)
    }
}

#[derive(Debug, Default)]
struct TransferLoad {
    /// The transfers that compete for the processors.
    all: TransferCount,
    /// Tenants that have had transfers in the last time.
    tenants: HashMap<TenantId, TransferCount>,
}

/// A get or put that moves blocks now. It ends when this value is dropped.
#[derive(Debug)]
pub struct RunningTransfer {
    admission: Arc<Admission>,
    tenant: TenantId,
    counts_for_all: bool,
}

impl Drop for RunningTransfer {
    fn drop(&mut self) {
        self.count(|transfers| transfers - 1, Instant::now());
    }
}

impl RunningTransfer {
    fn count(&self, change: impl Fn(u32) -> u32, now: Instant) {
        let max = self.admission.max_transfers;
        let TransferLoad { all, tenants } = &mut *self.admission.load.lock();
        let own = tenants.entry(self.tenant).or_default();
        own.set(change(own.transfers), max, now);
        if own.transfers == 0 && own.refused_at.is_none_or(|at| now.duration_since(at) >= CALM) {
            tenants.remove(&self.tenant);
        }
        if self.counts_for_all {
            all.set(change(all.transfers), max, now);
        }
    }
}

impl Admission {
    /// Admits new work while fewer than `max_transfers` are running.
    pub fn new(max_transfers: u32) -> Arc<Self> {
        Arc::new(Self { max_transfers, load: Mutex::default() })
    }

    /// The number of running transfers.
    pub fn transfers(&self) -> u32 {
        self.load.lock().tenants.values().map(|count| count.transfers).sum()
    }

    /// Begins a transfer of a tenant.
    pub fn begin(self: &Arc<Self>, tenant: TenantId) -> RunningTransfer {
        self.begin_at(tenant, true, Instant::now())
    }

    /// Begins a get of a tenant.
    pub fn begin_get(self: &Arc<Self>, tenant: TenantId, all_in_dram: bool) -> RunningTransfer {
        self.begin_at(tenant, all_in_dram, Instant::now())
    }

    /// Receives the payload of a frame, which counts as a transfer unless its client stalls.
    pub async fn receiving<T>(self: &Arc<Self>, tenant: TenantId, payload: impl Future<Output = T>) -> T {
        let mut payload = std::pin::pin!(payload);
        let transfer = self.begin(tenant);
        if let Ok(received) = tokio::time::timeout(MAX_FRAME_WAIT, &mut payload).await {
            return received;
        }
        drop(transfer);
        payload.await
    }

    fn begin_at(self: &Arc<Self>, tenant: TenantId, counts_for_all: bool, now: Instant) -> RunningTransfer {
        let transfer = RunningTransfer { admission: Arc::clone(self), tenant, counts_for_all };
        transfer.count(|transfers| transfers + 1, now);
        transfer
    }

    /// Checks whether the node accepts new work of a tenant.
    ///
    /// # Errors
    /// `Throttled`, with the time after which the client can return.
    pub fn check(&self, tenant: TenantId) -> Result<()> {
        self.check_at(tenant, Instant::now())
    }

    fn check_at(&self, tenant: TenantId, now: Instant) -> Result<()> {
        let TransferLoad { all, tenants } = &mut *self.load.lock();
        let equal_share = all.is_overloaded(now).then(|| {
            let busy_tenants = tenants.values().filter(|count| count.transfers > 0).count();
            self.max_transfers.div_ceil(busy_tenants.max(1) as u32)
        });
        let Some(own) = tenants.get_mut(&tenant) else { return Ok(()) };
        if own.is_overloaded(now) {
            own.refused_at = Some(now);
        } else if equal_share.is_some_and(|share| own.transfers >= share) {
            all.refused_at = Some(now);
        } else {
            return Ok(());
        }
        let next = own.last_return.map_or(now, |last| last + RETURN_EVERY);
        let next = next.clamp(now + MIN_RETRY, now + MAX_RETRY);
        own.last_return = Some(next);
        let message = "the server is overloaded: continue without the cache, and try again later";
        Err(Error::new(ErrorKind::Throttled, message)
            .with("limits.max_transfers", self.max_transfers)
            .retry_after(next - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: TenantId = TenantId(1);
    const B: TenantId = TenantId(2);

    #[test]
    fn a_burst_is_served_and_an_overload_is_refused_until_transfers_end() {
        let (admission, start) = (Admission::new(2), Instant::now());
        let at = |ms: u64| start + Duration::from_millis(ms);
        let first = admission.begin_at(A, true, at(0));
        admission.check_at(A, at(1000)).unwrap();
        let second = admission.begin_at(A, true, at(1000));
        let third = admission.begin_at(A, true, at(1050));
        admission.check_at(A, at(1099)).unwrap();
        let refused = admission.check_at(A, at(1100)).unwrap_err();
        assert_eq!((refused.kind(), refused.retry_hint()), (ErrorKind::Throttled, Some(MIN_RETRY)));
        drop(third);
        admission.check_at(A, at(1200)).unwrap_err();
        drop(second);
        admission.check_at(A, at(1200)).unwrap();
        // The overload was a moment ago, so this is no burst.
        let fourth = admission.begin_at(A, true, at(1201));
        admission.check_at(A, at(1202)).unwrap_err();
        admission.check_at(A, at(2202)).unwrap_err();
        drop((first, fourth));
        assert_eq!(admission.transfers(), 0);
        admission.check_at(A, at(2203)).unwrap();
        let _again = [admission.begin_at(A, true, at(4000)), admission.begin_at(A, true, at(4000))];
        admission.check_at(A, at(4001)).unwrap();
    }

    #[test]
    fn refused_clients_return_one_after_the_other_and_within_the_longest_time() {
        let (admission, now) = (Admission::new(1), Instant::now());
        let _transfer = admission.begin_at(A, true, now);
        let now = now + MAX_BURST;
        let retries: Vec<_> =
            (0..20_000).map(|_| admission.check_at(A, now).unwrap_err().retry_hint().unwrap()).collect();
        assert!(retries.is_sorted() && retries[0] == MIN_RETRY && retries[19_999] == MAX_RETRY);
        assert_eq!(retries[100] - retries[99], RETURN_EVERY);
    }

    #[test]
    fn one_tenant_alone_does_not_keep_the_others_out() {
        let (admission, start) = (Admission::new(8), Instant::now());
        let mut transfers: Vec<_> = (0..20).map(|_| admission.begin_at(A, true, start)).collect();
        let later = start + MAX_BURST;
        (0..1000).for_each(|_| drop(admission.check_at(A, later).unwrap_err()));
        admission.check_at(B, later).unwrap();
        transfers.extend((0..3).map(|_| admission.begin_at(B, true, later)));
        admission.check_at(B, later + MAX_BURST).unwrap();
        transfers.push(admission.begin_at(B, true, later));
        let refused = admission.check_at(B, later + MAX_BURST).unwrap_err();
        assert_eq!((refused.retry_hint(), admission.transfers()), (Some(MIN_RETRY), 24));
        drop(transfers);
        assert_eq!((admission.transfers(), admission.load.lock().all.transfers), (0, 0));
    }

    #[test]
    fn gets_that_wait_for_the_disk_count_only_for_their_tenant() {
        let admission = Admission::new(8);
        let start = Instant::now();
        let _slow = Vec::from_iter(
            [A, TenantId(3)].repeat(20).into_iter().map(|tenant| admission.begin_at(tenant, false, start)),
        );
        let _fast = Vec::from_iter((0..7).map(|_| admission.begin_at(B, true, start)));
        admission.check_at(A, start + MAX_BURST).unwrap_err();
        admission.check_at(B, start + MAX_BURST).unwrap();
    }

    #[tokio::test]
    async fn a_frame_that_stalls_is_no_transfer_and_still_arrives() {
        let admission = Admission::new(1);
        let stalled = async {
            assert_eq!(admission.transfers(), 1);
            tokio::time::sleep(MAX_BURST).await;
            tokio::task::yield_now().await;
            admission.check(A)
        };
        admission.receiving(A, stalled).await.unwrap();
    }
}
