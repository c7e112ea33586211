//! The common steps of all calls: connection, hello, deadline and retries. `blocks` has the calls of the block
//! protocol, `control` the calls over gRPC.
//!
//! The body of an `async fn` is compiled again in every crate that awaits it, at that crate's level of optimization. The SDK's large
//! steps therefore return boxed futures, which are compiled once, here.

mod blocks;
mod control;
mod safety;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvkeep_proto::v1;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;

use crate::block_protocol::pool::{Pool, PooledConnection};
use crate::block_protocol::tcp_options::TcpOptions;
use crate::budget::Bucket;
use crate::call::Call;
use crate::config::{ClientConfig, OnUnreachable, Route};
use crate::connection::{Greeting, GrpcChannel, GrpcConnection, server_epoch};
use crate::error::{Error, ErrorKind, Result};
use crate::region::cancel_flags::CancelFlags;
use crate::region::heap::HeapRoute;
use crate::region::mapped::Files;
use crate::servers::{ServerChoice, Servers, left_server};

pub(crate) use blocks::{BlockRequest, bounded};
pub(crate) use control::ControlRequest;
pub(crate) use safety::Safety;

/// Maximum number of additional hellos in one call.
const MAX_HELLOS_PER_CALL: u32 = 3;
/// Maximum number of regions that one call registers again. By default, a server accepts 64 of an instance.
const MAX_RENEWALS_PER_CALL: u32 = 256;
/// Time between two rounds of pings, if the endpoint lists several servers.
const PING_EVERY: Duration = Duration::from_millis(200);
/// Time beyond the liveness timeout in which a client finds another server of its endpoint.
const FAILOVER_TIME: Duration = Duration::from_secs(1);
/// Pause between the attempts of a put during that time.
const FAILOVER_POLL: Duration = Duration::from_millis(10);

/// Counters of a client since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// Calls of the program.
    pub calls: u64,
    /// Attempts after the first one.
    pub retries: u64,
    /// Retries that were not made because the budget was used up.
    pub retries_denied: u64,
    /// Hellos that were sent, including the first ones.
    pub hellos: u64,
    /// Detected restarts of the server.
    pub restarts: u64,
    /// Parts that became misses because of a wrong checksum.
    pub bad_sums: u64,
    /// Answers that violated the protocol.
    pub violations: u64,
    /// Parts that became misses because the deadline passed.
    pub late_parts: u64,
    /// Calls that failed because the server was unreachable, whether they returned misses or errors.
    pub lost_calls: u64,
    /// Times that the circuit breaker opened.
    pub breaker_opened: u64,
    /// Calls that the circuit breaker rejected.
    pub breaker_refused: u64,
    /// Parts whose memory the server may still write to, see [`crate::region`].
    pub doubtful_parts: u64,
}

pub(crate) struct ClientInner {
    pub(crate) config: ClientConfig,
    pub(crate) servers: Servers,
    pub(crate) pool: Pool,
    /// The transport for blocks, once it is known.
    pub(crate) route: RwLock<Option<Route>>,
    /// Held by the call that looks for a route. Other calls wait for it.
    route_lookup: tokio::sync::Mutex<()>,
    pub(crate) cancel_flags: Arc<CancelFlags>,
    pub(crate) files: Arc<Files>,
    pub(crate) heap: HeapRoute,
    next: AtomicUsize,
    /// The server had parts of the last put already, or no memory for them. The next put then asks before it sends bytes.
    pub(crate) reserve_first: AtomicBool,
    pub(crate) warned_of_long_prompt: AtomicBool,
    pub(crate) warned_of_refused_region: AtomicBool,
    pub(crate) warned_of_unchecked_values: AtomicBool,
    pub(crate) hello: RwLock<Arc<Greeting>>,
    bucket: Bucket,
    pub(crate) counts: Mutex<Counters>,
}

/// The attempts of one call.
pub(crate) struct Tries<'a> {
    pub(crate) shared: &'a ClientInner,
    /// The time for all attempts together.
    pub(crate) time_limit: Duration,
    deadline: Instant,
    /// The server for which the current attempt was meant.
    choice: ServerChoice,
    /// When the call began to wait for a failover.
    lost_at: Option<Instant>,
    made: u32,
    hellos: u32,
    renewals: u32,
    /// Whether a closed connection has been replaced already.
    reconnected: bool,
    /// The first error that showed that the server is unreachable.
    lost: Option<Error>,
    /// Time that is left for pauses while the server is unreachable. `None`: the call cannot end as a miss.
    patience: Option<Duration>,
}

impl ClientInner {
    /// Prepares a client without connecting.
    pub(crate) fn new(config: ClientConfig, options: TcpOptions) -> Result<Self> {
        config.check()?;
        Ok(Self {
            servers: Servers::new(&config)?,
            pool: Pool::new(options),
            route: RwLock::new(None),
            route_lookup: tokio::sync::Mutex::new(()),
            cancel_flags: Arc::default(),
            files: Arc::default(),
            heap: HeapRoute::default(),
            bucket: Bucket::new(config.retry),
            config,
            next: AtomicUsize::new(0),
            reserve_first: AtomicBool::new(false),
            warned_of_long_prompt: AtomicBool::new(false),
            warned_of_refused_region: AtomicBool::new(false),
            warned_of_unchecked_values: AtomicBool::new(false),
            hello: RwLock::new(Arc::new(Greeting::unknown())),
            counts: Mutex::default(),
        })
    }

    fn forget_route(&self) {
        self.pool.set_address(None);
        *self.route.write() = None;
    }

    /// Starts to choose among the servers of the endpoint, until the client is dropped.
    pub(crate) fn watch_servers(self: &Arc<Self>) {
        let (Some(ping_requests), client) = (self.servers.ping_requests(), Arc::downgrade(self)) else { return };
        tokio::spawn(self.servers.clusters.keep_surveying(self.config.clone()));
        tokio::spawn(async move {
            let mut answers_since = Vec::new();
            while let Some(client) = client.upgrade() {
                client.follow(client.servers.ping_all(&client.config, &mut answers_since).await).await;
                drop(client);
                let _ = tokio::time::timeout(PING_EVERY, ping_requests.notified()).await;
            }
        });
    }

    /// If the choice is another server, this ends the use of the last one. For the caller, that is like a restart of the server.
    async fn follow(&self, choice: ServerChoice) {
        if choice.index == self.servers.choice().index {
            return self.servers.choose(choice);
        }
        let _lookup = self.route_lookup.lock().await;
        self.servers.choose(choice);
        self.servers.current().connections.iter().for_each(GrpcConnection::doubt);
        self.forget_route();
        self.pool.breaker.answered();
    }

    pub(crate) fn hello(&self) -> Arc<Greeting> {
        Arc::clone(&self.hello.read())
    }

    /// Returns the time limit of a call with its retries.
    pub(crate) fn within(&self, call: &Call) -> Duration {
        call.deadline.unwrap_or(self.config.deadline).min(self.hello().limits.max_deadline)
    }

    /// Starts a call: adds to the retry budget and sets the deadline.
    pub(crate) fn begin(&self, call: &Call) -> Tries<'_> {
        self.counts.lock().calls += 1;
        self.bucket.earn();
        let time_limit = self.within(call);
        Tries {
            shared: self,
            time_limit,
            deadline: Instant::now() + time_limit,
            choice: self.servers.choice(),
            lost_at: None,
            made: 1,
            hellos: 0,
            renewals: 0,
            reconnected: false,
            lost: None,
            patience: (self.config.on_unreachable == OnUnreachable::Misses).then_some(self.config.liveness_timeout),
        }
    }

    /// Stores the answer to a hello, if there was one.
    pub(crate) fn store_hello(&self, hello: Option<Arc<Greeting>>) {
        let Some(hello) = hello else { return };
        self.counts.lock().hellos += 1;
        self.servers.greeted_by(&hello);
        let mut known = self.hello.write();
        if known.server_epoch != 0 && known.server_epoch != hello.server_epoch {
            self.counts.lock().restarts += 1;
            self.files.unmap_unused(Duration::ZERO);
        }
        *known = hello;
    }

    /// Makes a gRPC call with one answer.
    pub(crate) async fn unary<Req: ControlRequest>(
        &self,
        call: &Call,
        make: impl Fn(v1::CallContext) -> Req,
    ) -> Result<Req::Reply> {
        self.unary_as(Req::SAFETY, call, make).await
    }

    /// As [`Self::unary`], for a request whose fields decide whether it can be repeated.
    pub(crate) async fn unary_as<Req: ControlRequest>(
        &self,
        safety: Safety,
        call: &Call,
        make: impl Fn(v1::CallContext) -> Req,
    ) -> Result<Req::Reply> {
        let send = |channel, left| {
            let mut request = tonic::Request::new(make(call.to_proto(left)));
            request.set_timeout(left);
            Req::send(channel, request)
        };
        self.grpc(Req::METHOD, safety, call, send).await
    }

    /// Makes a gRPC call and retries it if that can help. `send` gets a channel and the remaining time. If the answer
    /// is a stream, the deadline applies to its opening only.
    pub(crate) async fn grpc<Reply, Sent>(
        &self,
        method: &'static str,
        safety: Safety,
        call: &Call,
        send: impl Fn(GrpcChannel, Duration) -> Sent,
    ) -> Result<Reply>
    where
        Sent: Future<Output = Result<tonic::Response<Reply>, tonic::Status>>,
    {
        let mut tries = Tries { patience: None, ..self.begin(call) };
        loop {
            let (choice, connections) = (self.servers.choice(), &self.servers.current().connections);
            let attempt = async {
                // Calls use the connections in turn.
                let connection = &connections[self.next.fetch_add(1, Ordering::Relaxed) % connections.len()];
                let (hello_number, hello) = connection.greet(&self.config, tries.left(method)?).await?;
                self.store_hello(hello);
                let left = tries.left(method)?;
                let answer = tokio::time::timeout(left, send(connection.channel(), left)).await;
                let answer = answer.map_err(|_| Error::late(method))?;
                let epoch =
                    server_epoch(answer.as_ref().map_or_else(tonic::Status::metadata, tonic::Response::metadata));
                if epoch.is_some_and(|epoch| !connection.has_greeted(epoch)) {
                    connection.forget(hello_number);
                    // The call has its answer, so it must not fail with this hello, which the next call would repeat.
                    let greeted = connection.greet(&self.config, tries.left(method).unwrap_or_default()).await;
                    self.store_hello(greeted.ok().and_then(|(_, hello)| hello));
                }
                answer.map_err(|status| {
                    let error = Error::from_status(method, status);
                    if error.kind() == ErrorKind::HelloRequired {
                        connection.forget(hello_number);
                    }
                    error
                })
            };
            let answer = tokio::select! {
                biased;
                answer = attempt => answer,
                () = self.servers.failed_over(choice) => Err(left_server(method)),
            };
            let error = match answer {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(error) => error,
            };
            let may_repeat =
                error.kind() == ErrorKind::Unreachable && (safety == Safety::Repeatable || !error.may_have_run());
            let other = tokio::time::timeout_at(tries.deadline.into(), self.servers.find_other(choice));
            if !(may_repeat && other.await == Ok(true)) {
                tries.retry(error, safety).await?;
            }
        }
    }
}

impl<'a> Tries<'a> {
    /// Returns a block connection for the next attempt. Waiting for a free one, or making a new one, ends at the deadline.
    pub(crate) async fn connection(&self, method: &'static str) -> Result<PooledConnection<'a>> {
        let left = self.left(method)?;
        let connecting = tokio::time::timeout(left, self.shared.connection());
        connecting.await.unwrap_or_else(|_| Err(Error::late(method).in_hello()))
    }

    /// Returns the options for a step that makes attempts of its own, with the time that is left.
    pub(crate) fn rest(&self, call: &Call) -> Call {
        call.clone().within(self.deadline.saturating_duration_since(Instant::now()))
    }

    /// Returns the remaining time, or `late` if the deadline has passed.
    pub(crate) fn left(&self, method: &'static str) -> Result<Duration> {
        match self.deadline.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(Error::late(method)),
            left => Ok(left),
        }
    }

    /// Returns whether the client has turned to another server since the call began, or since it last asked.
    pub(crate) fn has_moved(&mut self) -> bool {
        let before = std::mem::replace(&mut self.choice, self.shared.servers.choice());
        before.index != self.choice.index
    }

    /// Pauses and returns `true` if an attempt has failed for want of a server, and the client may be about to choose another one. If
    /// none has answered for a while, calls fail at once again.
    pub(crate) async fn awaits_failover(&mut self, error: &Error) -> bool {
        let is_lost = error.kind() == ErrorKind::Unreachable
            && !error.is_timeout()
            && (error.is_retryable() || error.is_breaker_open());
        if !is_lost || self.shared.servers.ping_requests().is_none() {
            return false;
        }
        let now = Instant::now();
        let waited = self.shared.pool.breaker.open_for(now).max(now - *self.lost_at.get_or_insert(now));
        if waited > FAILOVER_TIME + self.shared.config.liveness_timeout || now + FAILOVER_POLL >= self.deadline {
            return false;
        }
        tokio::time::sleep(FAILOVER_POLL).await;
        true
    }

    /// Waits until the next attempt may start, or returns the error if there is none.
    pub(crate) async fn retry(&mut self, error: Error, safety: Safety) -> Result<()> {
        // An error with memory in doubt is not retryable: another attempt could use the same memory.
        if error.is_retryable() && error.is_stale() && !std::mem::replace(&mut self.reconnected, true) {
            return Ok(());
        }
        if error.kind() == ErrorKind::HelloRequired {
            // The server only asked for a hello. This costs no retry, but has its own limit.
            self.hellos += 1;
            return if self.hellos <= MAX_HELLOS_PER_CALL { Ok(()) } else { Err(error) };
        }
        if error.is_region_forgotten {
            self.renewals += 1;
            return if self.renewals <= MAX_RENEWALS_PER_CALL { Ok(()) } else { Err(error) };
        }
        let budget = self.shared.bucket.budget();
        let error = match self.lost.take() {
            // The earlier error says more than a rejection by the circuit breaker.
            Some(lost) if error.is_breaker_open() => lost.not_retryable(),
            _ => error,
        };
        if error.is_unreachable() {
            self.lost = Some(error.clone());
        }
        if error.is_timeout() && self.shared.config.on_unreachable == OnUnreachable::Misses {
            // An engine must not wait several times for an unreachable server in one call.
            return Err(error);
        }
        let is_unsafe = match safety {
            Safety::Repeatable => false,
            Safety::Once => error.may_have_run(),
            Safety::OnceIfAvailable => {
                error.may_have_run() || error.kind() == ErrorKind::Refused(kvkeep_core::ErrorKind::Unavailable)
            }
        };
        if !error.is_retryable() || is_unsafe || self.made >= budget.max_attempts {
            return Err(error);
        }
        let pause = budget.pause(self.made).max(error.retry_after().unwrap_or_default());
        if let Some(patience) = self.patience.as_mut().filter(|_| error.kind() == ErrorKind::Unreachable) {
            let Some(left) = patience.checked_sub(pause) else { return Err(error) };
            *patience = left;
        }
        if Instant::now() + pause >= self.deadline {
            return Err(error);
        }
        if !self.shared.bucket.spend() {
            self.shared.counts.lock().retries_denied += 1;
            return Err(error.with("retry_budget", "spent"));
        }
        self.made += 1;
        self.shared.counts.lock().retries += 1;
        tokio::time::sleep(pause).await;
        Ok(())
    }
}
