//! Checks whether the server is reachable and has the namespace.
//!
//! ```text
//! Unknown      the first call starts a check. Calls wait for it, at most for the liveness timeout
//! Ready        a check starts if the circuit breaker opens, the server restarts, or the namespace is unknown
//! Unreachable  the check repeats until the server answers. Calls return misses at once
//! Refused      (other layout, other weights, wrong credentials) like Unreachable, but with longer pauses
//! ```
//!
//! After a failure, one call waits for the server, and the others return misses at once. A background task looks for
//! the server. It ends when the server is found.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvkeep_core::{ErrorKind as CoreKind, MissReason};
use kvkeep_proto::v1;
use tokio::sync::watch;

use super::config::EngineConfig;
use crate::block_protocol::breaker::BreakerState;
use crate::call::Call;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::Namespace;
use crate::process::lock;
use crate::rpc::bounded;

/// First pause between two checks. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
/// Longest pause between two checks. Together with that of the circuit breaker (500 ms), it limits the time until a
/// server is found again.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// Pause between checks after the server rejected this engine, because only a person can fix that.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// Time limit of a registration.
const MAX_REGISTER: Duration = Duration::from_secs(2);

/// Status of the server for this engine.
#[derive(Clone)]
pub(super) enum ServerStatus {
    /// No call was made yet.
    Unknown,
    /// The namespace is registered. The number is the epoch of the server.
    Ready(Box<Namespace>, u64),
    /// The server does not answer.
    Unreachable(Error),
    /// The server rejected this engine.
    Refused(Error),
}

pub(super) struct ServerHealth {
    client: Client,
    config: Arc<EngineConfig>,
    status: watch::Sender<ServerStatus>,
    is_checking: AtomicBool,
    /// Whether the caller or the log knows why the server rejects this engine.
    is_refusal_known: AtomicBool,
    /// Start of the current check.
    check_started: Mutex<Instant>,
    /// Weights id after [`Self::update_weights`]. `None` if the one of the configuration is valid.
    weights_id: Mutex<Option<String>>,
    /// The handle of the last registration, with the epoch of its server.
    registered: Mutex<Option<(v1::Handle, u64)>>,
}

impl ServerHealth {
    pub(super) fn new(client: Client, config: Arc<EngineConfig>) -> Self {
        Self {
            client,
            config,
            status: watch::Sender::new(ServerStatus::Unknown),
            is_checking: AtomicBool::new(false),
            is_refusal_known: AtomicBool::new(false),
            check_started: Mutex::new(Instant::now()),
            weights_id: Mutex::default(),
            registered: Mutex::default(),
        }
    }

    pub(super) fn status(&self) -> ServerStatus {
        self.status.borrow().clone()
    }

    /// Returns the namespace and the epoch of the server. Waits for a running registration until `until`, and at most
    /// for the liveness timeout from its start.
    pub(super) async fn ready(self: &Arc<Self>, until: Instant) -> Result<(Namespace, u64), MissReason> {
        match self.ready_namespace() {
            Some(ready) => return Ok(ready),
            None if self.is_unreachable() => {
                self.start_check();
                return Err(self.miss());
            }
            None => self.start_check(),
        }
        let liveness_ends = *lock(&self.check_started) + self.config.client.liveness_timeout;
        let mut status = self.status.subscribe();
        while tokio::time::timeout_at(until.min(liveness_ends).into(), status.changed()).await.is_ok() {
            if let Some(ready) = self.ready_namespace() {
                return Ok(ready);
            }
            if self.is_unreachable() {
                return Err(self.miss());
            }
        }
        Err(if until < liveness_ends { MissReason::Late } else { MissReason::Unreachable })
    }

    /// A rejection misses like an outage, but does not end by itself, so it must not go unnoticed.
    fn miss(&self) -> MissReason {
        if let ServerStatus::Refused(error) = &*self.status.borrow()
            && !self.is_refusal_known.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(%error, "the server rejects this engine, so all its calls miss");
        }
        MissReason::Unreachable
    }

    /// Returns the handle of the namespace even while the server does not answer, unless it is known to have restarted.
    pub(super) fn last_handle(&self) -> Option<v1::Handle> {
        let (handle, epoch) = (*lock(&self.registered))?;
        (epoch == self.client.server_epoch()).then_some(handle)
    }

    /// Returns the namespace if the server is ready.
    fn ready_namespace(&self) -> Option<(Namespace, u64)> {
        match &*self.status.borrow() {
            ServerStatus::Ready(namespace, epoch)
                if *epoch == self.client.server_epoch() && self.client.breaker() == BreakerState::Closed =>
            {
                Some(((**namespace).clone(), *epoch))
            }
            _ => None,
        }
    }

    fn is_unreachable(&self) -> bool {
        match &*self.status.borrow() {
            ServerStatus::Unknown => false,
            ServerStatus::Ready(..) => self.client.breaker() != BreakerState::Closed,
            ServerStatus::Unreachable(_) | ServerStatus::Refused(_) => true,
        }
    }

    /// Registers the namespace again, because the server does not have it (any more).
    pub(super) fn forget(self: &Arc<Self>) {
        self.status.send_if_modified(|s| {
            let known = matches!(s, ServerStatus::Ready(..));
            if known {
                *s = ServerStatus::Unknown;
            }
            known
        });
        self.start_check();
    }

    /// Starts a check after a call was late or failed. Other calls continue in the meantime.
    pub(super) fn start_check(self: &Arc<Self>) {
        if self.is_checking.swap(true, Ordering::AcqRel) {
            return;
        }
        *lock(&self.check_started) = Instant::now();
        tokio::spawn(HealthCheck(Arc::clone(self)).run());
    }

    /// Switches the namespace to other weights.
    pub(super) async fn update_weights(
        self: &Arc<Self>,
        weights_id: &str,
        call: &Call,
        until: Instant,
    ) -> Result<bool> {
        let (client, config) = (&self.client, &self.config);
        let advancing = async {
            let held = client.register_namespace(&config.namespace, &config.layout, weights_id).await?;
            if held.weights_current { Ok(held) } else { held.update_weights(weights_id, call).await }
        };
        let namespace =
            tokio::time::timeout_at(until.into(), advancing).await.unwrap_or_else(|_| Err(Error::late("advance")))?;
        *lock(&self.weights_id) = Some(weights_id.to_owned());
        self.status.send_replace(ServerStatus::Ready(Box::new(namespace), client.server_epoch()));
        self.start_check();
        Ok(true)
    }

    /// Waits until the namespace is registered, and returns it. Returns `None` if the time is over.
    pub(super) async fn wait_until_ready(self: &Arc<Self>, within: Duration) -> Result<Option<Namespace>> {
        let until = tokio::time::Instant::now() + within;
        let mut status = self.status.subscribe();
        loop {
            if let Some((namespace, _)) = self.ready_namespace() {
                return Ok(Some(namespace));
            }
            self.start_check();
            if let ServerStatus::Refused(e) = &*status.borrow_and_update() {
                self.is_refusal_known.store(true, Ordering::Relaxed);
                return Err(e.clone());
            }
            if tokio::time::timeout_at(until, status.changed()).await.is_err() {
                return Ok(None);
            }
        }
    }
}

/// The background task that checks the server. There is at most one.
struct HealthCheck(Arc<ServerHealth>);

impl Drop for HealthCheck {
    fn drop(&mut self) {
        self.0.is_checking.store(false, Ordering::Release);
    }
}

impl HealthCheck {
    async fn run(self) {
        let mut pause = FIRST_PAUSE;
        loop {
            let (status, wait) = match self.ask().await {
                Ok((namespace, epoch)) => {
                    *lock(&self.0.registered) = namespace.wire_handle().map(|handle| (handle, epoch));
                    (ServerStatus::Ready(Box::new(namespace), epoch), None)
                }
                Err(e) if e.is_unreachable() || e.is_retryable() => (ServerStatus::Unreachable(e), Some(pause)),
                Err(e) => (ServerStatus::Refused(e), Some(REFUSED_PAUSE)),
            };
            if wait.is_none() {
                self.0.is_refusal_known.store(false, Ordering::Relaxed);
                // Reset this before the status changes: a call that fails after that needs a new check.
                self.0.is_checking.store(false, Ordering::Release);
            }
            self.0.status.send_if_modified(|known| {
                // Keep the original error. A rejection by the circuit breaker has less information.
                let is_news =
                    !matches!((&*known, &status), (ServerStatus::Unreachable(_), ServerStatus::Unreachable(e)) if e.is_breaker_open());
                if is_news {
                    *known = status;
                }
                is_news
            });
            let Some(wait) = wait else { return };
            tokio::time::sleep(wait).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Makes one call on a block connection, which updates the route and the circuit breaker. Then registers the
    /// namespace unless this start of the server has it already.
    async fn ask(&self) -> Result<(Namespace, u64)> {
        let ServerHealth { client, config, .. } = &*self.0;
        let shared = &client.shared;
        let brief = Call::default().within(shared.answer_timeout().await);
        shared.call(&brief, |ctx| v1::ReleaseRequest { ctx: Some(ctx), ..Default::default() }).await?;
        let epoch = client.server_epoch();
        if let ServerStatus::Ready(namespace, known) = self.0.status()
            && known == epoch
        {
            return Ok((*namespace, epoch));
        }
        let weights_id = lock(&self.0.weights_id).clone().unwrap_or_else(|| config.weights_id.clone());
        let registering = client.register_namespace(&config.namespace, &config.layout, &weights_id);
        let namespace = bounded("register_namespace", MAX_REGISTER, registering).await?;
        if client.server_epoch() != epoch {
            return Err(Error::new(ErrorKind::Unreachable, "the server restarted during the registration"));
        }
        if !namespace.weights_current {
            let holds = &namespace.weights_id;
            let what = "the namespace has KV cache of other weights: call update_weights, or use another namespace";
            let stale = Error::new(ErrorKind::Refused(CoreKind::StaleWeights), what);
            return Err(stale.with("ours", weights_id).with("theirs", holds));
        }
        Ok((namespace, epoch))
    }
}
