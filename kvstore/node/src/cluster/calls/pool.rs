//! The idle connections to one node. Each costs both nodes a socket and its buffers, so those that a burst leaves behind are closed.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use kvkeep_core::TenantId;
use parking_lot::Mutex;

/// Maximum number of idle connections to one node, which is half of this node's share of that node's budget.
const MAX_IDLE: usize = 128;
/// A connection is closed after this time without a call.
const CLOSE_AFTER: Duration = Duration::from_secs(10);
/// A tenant's last connection may stay idle for this long, because the other node ends the tenant's leases when it
/// closes.
const CLOSE_LAST_AFTER: Duration = Duration::from_secs(120);

struct IdleCall<C> {
    tenant: TenantId,
    since: Instant,
    connection: C,
}

/// Idle connections, the oldest one first. Calls take the newest, so that surplus ones grow old.
pub(crate) struct IdlePool<C>(Mutex<VecDeque<IdleCall<C>>>);

impl<C> Default for IdlePool<C> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<C> IdlePool<C> {
    pub(crate) fn take(&self, tenant: TenantId) -> Option<C> {
        let mut idle = self.0.lock();
        let at = idle.iter().rposition(|call| call.tenant == tenant)?;
        idle.remove(at).map(|call| call.connection)
    }

    pub(crate) fn give_back(&self, tenant: TenantId, connection: C) {
        let mut idle = self.0.lock();
        if idle.len() >= MAX_IDLE {
            idle.pop_front();
        }
        idle.push_back(IdleCall { tenant, since: Instant::now(), connection });
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn count(&self, tenant: TenantId) -> usize {
        self.0.lock().iter().filter(|call| call.tenant == tenant).count()
    }

    /// Closes the connections that were idle for too long, except for as many of each tenant as `ready` returns.
    pub(super) fn close_unused(&self, now: Instant, ready: impl Fn(TenantId) -> usize) {
        let mut idle = self.0.lock();
        for at in (0..idle.len()).rev() {
            let IdleCall { tenant, since, .. } = idle[at];
            let newer = idle.range(at + 1..).filter(|call| call.tenant == tenant).count();
            let limit = if newer == 0 { CLOSE_LAST_AFTER } else { CLOSE_AFTER };
            if newer >= ready(tenant) && now >= since + limit {
                idle.remove(at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_connections_are_closed_except_the_ready_ones_and_a_tenants_last_one_outlasts_its_leases() {
        let pool = IdlePool::default();
        let began = Instant::now();
        (0..10).for_each(|n| pool.give_back(TenantId(n % 2), n));
        let left_at = |now| {
            pool.close_unused(now, |tenant| if tenant == TenantId(0) { 2 } else { 0 });
            Vec::from_iter(pool.0.lock().iter().map(|call| call.connection))
        };
        assert_eq!(left_at(began + CLOSE_AFTER / 2).len(), 10);
        assert_eq!(left_at(Instant::now() + CLOSE_AFTER), [6, 8, 9]);
        assert_eq!(left_at(Instant::now() + CLOSE_LAST_AFTER), [6, 8]);
    }
}
