//! Calls that are not on an engine's hot path. The I/O thread runs them with the async SDK.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::io::Io;
use super::server_health::ServerStatus;
use super::{Engine, MAX_WAIT};
use crate::call::Call;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::Namespace;
use crate::process::lock;
use crate::region::Region;

/// Additional time after the deadline before a call is dropped. Its own result at the deadline says more than `late`.
const GRACE: Duration = Duration::from_millis(100);

impl Engine {
    /// Runs calls of the async SDK on the namespace of this engine, for example on sessions. The closure gets a
    /// [`Call`] with the remaining time.
    ///
    /// # Errors
    /// The error of the call. If the server is unreachable, it fails with `unreachable` or `late`, in contrast to gets
    /// and lookups.
    ///
    /// ```no_run
    /// # fn f(engine: kvkeep_client::Engine, call: kvkeep_client::Call) -> kvkeep_client::Result<()> {
    /// let info = engine.with_namespace(&call, |ns, call| async move { ns.sessions().get("conversation-7", &call).await })?;
    /// # Ok(()) }
    /// ```
    pub fn with_namespace<T, F>(
        &self,
        call: &Call,
        methods: impl FnOnce(Namespace, Call) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (state, until, call) = (self.state()?, self.until(call), call.clone());
        let liveness_timeout = self.within(&call) + GRACE * 2;
        let answer =
            state.ask(liveness_timeout, move |io| async move { io.with_namespace(call, until, methods).await });
        answer.unwrap_or_else(|| {
            lock(&state.io.counts).lost += 1;
            Err(Error::late("engine"))
        })
    }

    /// Registers a region before its first use, so that the first call is faster. Waits at most `within`. Returns
    /// `false` if the server is unreachable or refuses it, or if the transport does not support regions. The region can be used in any
    /// case.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn register(&self, region: &Region, within: Duration) -> Result<bool> {
        let state = self.state()?;
        state.remember_regions(std::iter::once(region));
        let (within, region) = (within.min(MAX_WAIT), region.clone());
        let registering = move |io: Arc<Io>| async move {
            let registered = async {
                io.health.wait_until_ready(within).await?;
                io.client.register(&region).await
            };
            tokio::time::timeout(within, registered).await
        };
        Ok(matches!(state.ask(within + GRACE, registering), Some(Ok(Ok(true)))))
    }
}

impl Io {
    pub(super) async fn with_namespace<T, F>(
        self: Arc<Self>,
        call: Call,
        until: Instant,
        methods: impl FnOnce(Namespace, Call) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let left = || until.saturating_duration_since(Instant::now());
        // These callers can wait for a server that is starting.
        let Some(namespace) = self.health.wait_until_ready(left()).await? else {
            return Err(match self.health.status() {
                ServerStatus::Unreachable(e) | ServerStatus::Refused(e) => e,
                _ => Error::new(ErrorKind::Unreachable, "the server did not answer in time"),
            });
        };
        let methods = methods(namespace, call.within(left()));
        tokio::time::timeout_at((until + GRACE).into(), methods).await.unwrap_or_else(|_| Err(Error::late("engine")))
    }
}
