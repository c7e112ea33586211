//! Ends what failed calls have left on a server: the grants of replies that nobody has read, and releases that may not have arrived.
//! The reports of prompts travel with those, and the server counts each once.
//!
//! Leases and reservations would expire by themselves, but memory that is pinned for reading in place would not. The task has a connection
//! of its own and keeps trying, since such calls mostly fail while the server is slow, and the circuit breaker stops all other calls then.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::conn::{Address, Conn};
use super::pending_release::ReleaseQueue;
use crate::config::ClientConfig;
use crate::error::Result;
use crate::process::lock;

/// Most leases, reservations, requests, calls and reports that wait. Further ones end by themselves.
const MAX_WAITING: usize = 65_536;
/// The first pause between two attempts, which then doubles.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// A server that is unreachable for longer has ended the client's instance, or its leases have expired.
const MAX_OUTAGE: Duration = Duration::from_secs(120);

/// What a client has yet to end on one start of a server.
pub(crate) struct Leftovers {
    pub(super) address: Address,
    pub(super) server_epoch: u64,
    config: ClientConfig,
    /// Ends with the client.
    client: Weak<()>,
    runtime: Handle,
    /// Set while the task runs.
    waiting: Mutex<Option<v1::ReleaseRequest>>,
    /// Held while they are sent.
    turn: tokio::sync::Mutex<()>,
}

fn count(request: &v1::ReleaseRequest) -> usize {
    let grants = request.lease_ids.len() + request.reservation_ids.len() + request.request_ids.len();
    grants + request.abandoned_calls.len() + request.prompts.len()
}

/// Returns the first entries of each list, which together fit into one call.
fn first(all: &v1::ReleaseRequest, max_keys: usize) -> v1::ReleaseRequest {
    let each = (max_keys / 4).max(1);
    v1::ReleaseRequest {
        lease_ids: all.lease_ids.iter().take(each).copied().collect(),
        reservation_ids: all.reservation_ids.iter().take(each).copied().collect(),
        request_ids: all.request_ids.iter().take(each).cloned().collect(),
        abandoned_calls: all.abandoned_calls.iter().take(each).copied().collect(),
        prompts: all.prompts.iter().take(each).cloned().collect(),
        ..Default::default()
    }
}

impl Leftovers {
    pub(super) fn new(address: Address, server_epoch: u64, config: &ClientConfig, client: Weak<()>) -> Arc<Self> {
        let config = config.clone();
        Arc::new(Self {
            address,
            server_epoch,
            config,
            client,
            runtime: Handle::current(),
            waiting: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    async fn keep_trying(self: Arc<Self>) {
        let until = Instant::now() + MAX_OUTAGE;
        let mut pause = MIN_PAUSE;
        while self.client.strong_count() > 0 && Instant::now() < until {
            if self.release_all().await.is_ok() {
                return;
            }
            tokio::time::sleep(pause).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
        *lock(&self.waiting) = None;
    }

    async fn release_all(&self) -> Result<()> {
        let _turn = self.turn.lock().await;
        if lock(&self.waiting).is_none() {
            return Ok(());
        }
        let mut conn = Conn::dial(&self.address, &self.config).await?;
        loop {
            let request = {
                let mut waiting = lock(&self.waiting);
                // A restart has ended everything.
                waiting.take_if(|all| count(all) == 0 || conn.hello.server_epoch != self.server_epoch);
                let Some(all) = &*waiting else { return Ok(()) };
                first(all, conn.hello.limits.max_batch_keys)
            };
            match conn.call("release", Message::Release(request.clone())).await {
                Err(error) if error.is_unreachable() || error.is_throttled() => return Err(error),
                // Any other refusal would be repeated.
                _ => {}
            }
            if let Some(all) = &mut *lock(&self.waiting) {
                all.lease_ids.drain(..request.lease_ids.len());
                all.reservation_ids.drain(..request.reservation_ids.len());
                all.request_ids.drain(..request.request_ids.len());
                all.abandoned_calls.drain(..request.abandoned_calls.len());
                all.prompts.drain(..request.prompts.len());
            }
        }
    }
}

impl ReleaseQueue for Leftovers {
    fn flush(self: Arc<Self>) -> Option<BoxFuture<'static, Result<()>>> {
        let has_leases =
            lock(&self.waiting).as_ref().is_some_and(|all| all.lease_ids.len() + all.request_ids.len() > 0);
        has_leases.then(|| -> BoxFuture<'static, _> { Box::pin(async move { self.release_all().await }) })
    }

    fn add(self: Arc<Self>, more: v1::ReleaseRequest) {
        if count(&more) == 0 {
            return;
        }
        let mut waiting = lock(&self.waiting);
        let Some(known) = &mut *waiting else {
            *waiting = Some(more);
            drop(waiting);
            self.runtime.spawn(Arc::clone(&self).keep_trying());
            return;
        };
        if count(known) < MAX_WAITING {
            known.lease_ids.extend(more.lease_ids);
            known.reservation_ids.extend(more.reservation_ids);
            known.request_ids.extend(more.request_ids);
            known.abandoned_calls.extend(more.abandoned_calls);
            known.prompts.extend(more.prompts);
        }
    }
}
