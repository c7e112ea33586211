//! The async client: connecting, counters, and calls without a namespace.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_core::RequestId;
use kvkeep_core::ids::LeaseId;
use kvkeep_proto::v1;

use crate::block_protocol::breaker::BreakerState;
use crate::block_protocol::faults::Fault;
use crate::block_protocol::tcp_options::TcpOptions;
use crate::call::Call;
use crate::config::{ClientConfig, Route};
use crate::connection::Hello;
use crate::endpoint::Target;
use crate::error::Result;
use crate::process::lock;
use crate::rpc::{ClientInner, Counters};

/// Time for a hello after the search for a server has used up the deadline. A refusal arrives within it, and says more than `late`.
const LAST_HELLO: Duration = Duration::from_millis(50);

/// A client of one KVKeep server. Clones are cheap and share connections and the retry budget.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<ClientInner>,
}

impl Client {
    /// Connects like [`Self::connect_control`] and chooses the fastest transport for blocks. Fails if no transport
    /// works.
    pub async fn connect(config: ClientConfig) -> Result<Self> {
        let client = Self::connect_control(config).await?;
        let until = Instant::now() + client.shared.config.connect_timeout;
        loop {
            match client.shared.find_route(true).await {
                // The server answered a moment ago, so it may only be busy.
                Err(e) if e.is_timeout() && Instant::now() < until => {}
                found => return found.map(|()| client),
            }
        }
    }

    /// Connects and sends a hello on every connection. The transport for blocks is chosen by the first call that needs
    /// it. A tool can therefore read the status of a server even if blocks cannot be exchanged with it.
    ///
    /// Fails after the connect timeout or the deadline if the server does not answer. An endpoint `local:` starts its
    /// server first, which takes at most [`crate::embedded::MAX_START`].
    pub async fn connect_control(config: ClientConfig) -> Result<Self> {
        let client = Self::lazy(config)?;
        let shared = &client.shared;
        let within = shared.config.deadline.min(shared.config.connect_timeout + Duration::from_secs(3));
        let began = Instant::now();
        // If no server of a list answers, the hello below reports that.
        let _ = tokio::time::timeout(within, shared.servers.find_other(shared.servers.choice())).await;
        let server = shared.servers.current();
        for connection in &server.connections {
            let is_starting = matches!(server.target, Target::Local(_));
            let within =
                if is_starting { within } else { within.saturating_sub(began.elapsed()).max(LAST_HELLO.min(within)) };
            let (_, hello) = connection
                .introduce(&shared.config, &server.target, within)
                .await
                .map_err(|e| e.with("endpoint", shared.config.public_endpoint()))?;
            shared.store_hello(hello);
        }
        Ok(client)
    }

    /// Creates a client that connects with its first call. Fails only if the configuration is invalid. While the server
    /// is unreachable, calls on blocks return misses, or errors if [`ClientConfig::on_unreachable`] says so.
    pub fn lazy(config: ClientConfig) -> Result<Self> {
        let options = TcpOptions::of_client(&config)?;
        Self::with_options(config, options)
    }

    pub(crate) fn with_options(config: ClientConfig, options: TcpOptions) -> Result<Self> {
        let shared = Arc::new(ClientInner::new(config, options)?);
        shared.watch_servers();
        Ok(Self { shared })
    }

    /// Returns the transport for blocks, or `None` before the server answered.
    pub fn route(&self) -> Option<Route> {
        self.shared.route.read().clone()
    }

    /// Returns the state of the circuit breaker.
    pub fn breaker(&self) -> BreakerState {
        self.shared.pool.breaker.state()
    }

    /// Simulates an unreachable server, for tests of programs that use this client.
    pub fn inject(&self, fault: Fault) {
        *lock(&self.shared.pool.fault) = fault;
    }

    /// Returns the limits, version and tenant from the last hello of the server.
    pub fn hello(&self) -> Arc<Hello> {
        Arc::clone(&self.shared.hello().public)
    }

    /// Returns a number that changes when the server restarts. Leases and reservations end with a restart.
    pub fn server_epoch(&self) -> u64 {
        self.hello().server_epoch
    }

    /// Returns the id of the server's cluster from its last hello, or `None` if it has none. A recovered cluster keeps its id.
    pub fn cluster_id(&self) -> Option<u64> {
        Some(self.shared.hello().cluster_id).filter(|id| *id != 0)
    }

    /// Returns the configuration of this client.
    pub fn config(&self) -> &ClientConfig {
        &self.shared.config
    }

    /// Returns the counters since the client was created.
    pub fn counters(&self) -> Counters {
        let (breaker_opened, breaker_refused) = self.shared.pool.breaker.counts();
        Counters { breaker_opened, breaker_refused, ..*self.shared.counts.lock() }
    }

    /// Ends leases, by id or by the request that took them, and abandons reservations. Can be repeated safely. Returns
    /// how many ended.
    pub async fn release(&self, leases: &[LeaseId], requests: &[RequestId], call: &Call) -> Result<u32> {
        let request_ids: Vec<_> = requests.iter().map(|r| Bytes::copy_from_slice(r.as_bytes())).collect();
        self.shared.release(leases.iter().map(|l| l.0).collect(), Vec::new(), request_ids, call).await
    }

    /// Returns statistics of the server. If the tenant has a share, they are those of the share.
    pub async fn stats(&self, call: &Call) -> Result<v1::StatsReply> {
        self.shared.unary(call, |ctx| v1::StatsRequest { ctx: Some(ctx) }).await
    }

    /// Returns the misses of a recent request with their reasons, newest last.
    pub async fn explain_request(&self, request: &RequestId, call: &Call) -> Result<v1::ExplainReply> {
        let request = |ctx| v1::ExplainRequest {
            ctx: Some(ctx),
            request_id: Bytes::copy_from_slice(request.as_bytes()),
            ..v1::ExplainRequest::default()
        };
        self.shared.unary(call, request).await
    }
}
