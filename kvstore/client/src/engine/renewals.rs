//! Renews leases in the background. Only tasks of the I/O thread use this module.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvkeep_core::ids::LeaseId;
use tokio::task::AbortHandle;

use super::server_health::ServerHealth;
use crate::call::Call;
use crate::namespace::Lease;
use crate::process::lock;

/// A lease is renewed this often within its time to live, so that it outlasts a failed attempt.
const RENEWALS_PER_TTL: u32 = 3;
const MIN_PAUSE: Duration = Duration::from_millis(10);

/// One task for each lease. The server limits the number of leases and their life.
#[derive(Default)]
pub(super) struct LeaseRenewals(Arc<Mutex<HashMap<LeaseId, AbortHandle>>>);

impl LeaseRenewals {
    /// Renews a lease until it is stopped or has ended.
    pub(super) fn start(&self, lease: Lease, health: &Arc<ServerHealth>) {
        let tasks = Arc::clone(&self.0);
        let health = Arc::clone(health);
        let renewing = async move {
            let pause = (lease.ttl / RENEWALS_PER_TTL).max(MIN_PAUSE);
            let mut ends = Instant::now() + lease.ttl;
            while Instant::now() + pause < ends {
                tokio::time::sleep(pause).await;
                let Ok((namespace, _)) = health.ready(ends).await else { continue };
                match namespace.renew(lease.id, Some(lease.ttl), &Call::default().within(pause)).await {
                    Ok(Some(renewed)) => ends = Instant::now() + renewed.ttl,
                    Ok(None) => {}
                    Err(_) => break,
                }
            }
            lock(&tasks).remove(&lease.id);
        };
        self.stop(lease.id);
        let task = tokio::spawn(renewing);
        lock(&self.0).insert(lease.id, task.abort_handle());
    }

    pub(super) fn stop(&self, lease: LeaseId) {
        lock(&self.0).remove(&lease).inspect(AbortHandle::abort);
    }
}
