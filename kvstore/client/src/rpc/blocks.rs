//! Calls of the block protocol, and the choice between Unix socket and TCP port. A client chooses when the server
//! answers first, and again after it was unreachable.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_core::MissReason;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_wire::peer_process::{BUSY_FACTOR, PeerProcess};

use super::{ClientInner, Safety, Tries};
use crate::block_protocol::conn::Address;
use crate::block_protocol::pool::PooledConnection;
use crate::call::Call;
use crate::config::{OnUnreachable, Route, Transport, TransportPreference};
use crate::connection::{GrpcConnection, Hello};
use crate::endpoint::Target;
use crate::error::{Error, ErrorKind, Result};
use crate::process::lock;

/// A request of the block protocol.
pub(crate) trait BlockRequest: Sized {
    /// Type of the answer.
    type Reply;
    /// Name of the call in errors.
    const METHOD: &'static str;
    /// Converts the request into a message.
    fn pack(self) -> Message;
    /// Reads the answer from a message.
    ///
    /// # Errors
    /// `protocol` if the message answers another request.
    fn unpack(message: Message) -> Result<Self::Reply>;
}

macro_rules! methods {
    ($($name:literal: $message:ident($request:ident) -> $reply:ident;)+) => {
        $(impl BlockRequest for v1::$request {
            type Reply = v1::$reply;
            const METHOD: &'static str = $name;

            fn pack(self) -> Message {
                Message::$message(self)
            }

            fn unpack(message: Message) -> Result<v1::$reply> {
                match message {
                    Message::$reply(reply) => Ok(reply),
                    _ => Err(Error::protocol("the answer has the wrong type").with("method", $name)),
                }
            }
        })+
    };
}

methods! {
    "lookup": Lookup(LookupRequest) -> LookupReply;
    "lease": Lease(LeaseRequest) -> LeaseReply;
    "release": Release(ReleaseRequest) -> ReleaseReply;
    "touch": Touch(TouchRequest) -> TouchReply;
    "latest_event": LatestEvent(LatestEventRequest) -> LatestEventReply;
    "reserve": Reserve(ReserveRequest) -> ReserveReply;
    "commit": Commit(CommitRequest) -> CommitReply;
    "get_into": GetInto(GetIntoRequest) -> GetIntoReply;
    "locate": Locate(LocateRequest) -> LocateReply;
    "list_files": ListFiles(ListFilesRequest) -> ListFilesReply;
    "reserve": ReserveOnLoan(ReserveOnLoanRequest) -> ReserveOnLoanReply;
    "put_from": PutFrom(PutFromRequest) -> PutFromReply;
    "unregister_region": UnregisterRegion(UnregisterRegionRequest) -> UnregisterRegionReply;
}

/// Whether a host name means this host.
fn is_loopback(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

impl ClientInner {
    /// Chooses the fastest transport to the server that answered last. If the Unix socket does not answer in time,
    /// `settle` continues with the TCP port. Without it, the server counts as unreachable.
    pub(crate) fn find_route(&self, settle: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let hello = self.hello();
            let transports: &[_] = match &self.config.transport {
                TransportPreference::Fastest => &[Transport::Socket, Transport::Port],
                TransportPreference::Only(transport) => std::slice::from_ref(transport),
            };
            let (mut reasons, mut is_silent) = (Vec::new(), false);
            for transport in transports {
                let error = match self.try_route(*transport, &hello).await {
                    Ok(route) => {
                        *self.route.write() = Some(Route { why: reasons.join("; "), ..route });
                        return Ok(());
                    }
                    Err(e) => e,
                };
                is_silent = error.is_timeout();
                if is_silent && *transport == Transport::Socket && !settle {
                    self.forget_route();
                    return Err(error);
                }
                reasons.push(format!("no {}: {}", transport.word(), error.message()));
            }
            self.forget_route();
            let what = "the server answers, but no transport for blocks works: check its settings listen.block and listen.unix";
            let error = Error::new(ErrorKind::Unreachable, what).with("why", reasons.join("; "));
            // Keep the timeout as the cause: the caller may try again after one.
            Err(if is_silent { error.caused_by(io::Error::from(io::ErrorKind::TimedOut)) } else { error })
        })
    }

    /// Returns the address for a transport, or the reason why there is none.
    fn address(&self, transport: Transport, hello: &Hello) -> std::result::Result<Address, &'static str> {
        let target = &self.servers.current().target;
        let host = match target {
            Target::Tcp(uri) => host_of(uri),
            Target::Unix(_) | Target::Local(_) => Some(("127.0.0.1".into(), false)),
        };
        match (transport, target) {
            (Transport::Socket, Target::Unix(path)) => Ok(Address::Unix(path.clone())),
            (Transport::Socket, Target::Local(local)) => Ok(Address::Unix(local.socket())),
            (Transport::Socket, _) if host.as_ref().is_some_and(|(host, _)| !is_loopback(host)) => {
                Err("the server is on another host")
            }
            (Transport::Socket, _) if hello.unix_socket.is_empty() => Err("the server has no Unix socket"),
            (Transport::Socket, _) => Ok(Address::Unix(hello.unix_socket.clone().into())),
            (Transport::Port, _) if hello.block_port == 0 => Err("the server has no block port"),
            (Transport::Port, _) => {
                let (host, tls) = host.ok_or("the endpoint has no host")?;
                Ok(Address::Tcp { host, port: hello.block_port, tls, options: self.pool.options })
            }
        }
    }

    /// Returns the path of the Unix socket that blocks use. `None`: they use another transport, or none is known yet.
    pub(crate) fn socket(&self) -> Option<PathBuf> {
        let route = self.route.read();
        route.as_ref().filter(|route| route.transport == Transport::Socket).map(|route| PathBuf::from(&route.to))
    }

    /// Returns how long to wait for the first answer of a server. It is longer than the liveness timeout if the server
    /// is on this host and its process runs.
    pub(crate) async fn answer_timeout(&self) -> Duration {
        let liveness_timeout = self.config.liveness_timeout;
        let Ok(Address::Unix(path)) = self.address(Transport::Socket, &self.hello()) else { return liveness_timeout };
        match crate::unix_socket::dial(&path, liveness_timeout).await {
            Ok(stream) if PeerProcess::of(&stream).is_some_and(PeerProcess::runs) => liveness_timeout * BUSY_FACTOR,
            _ => liveness_timeout,
        }
    }

    async fn try_route(&self, transport: Transport, known: &Hello) -> Result<Route> {
        let address = self.address(transport, known).map_err(|reason| Error::new(ErrorKind::Unreachable, reason))?;
        self.pool.set_address(Some(address.clone()));
        let (borrowed, hello) = self.pool.borrow(&self.config).await?;
        let hello = hello.ok_or_else(|| Error::new(ErrorKind::Unreachable, "the server did not answer the hello"))?;
        // Another server may use the path or port now, for example after a restart or through a tunnel.
        if hello.server_epoch != known.server_epoch {
            return Err(Error::new(ErrorKind::Unreachable, "another server answers at this address"));
        }
        borrowed.give_back();
        let to = match address {
            Address::Unix(path) => path.display().to_string(),
            Address::Tcp { host, port, .. } => format!("{host}:{port}"),
        };
        let route = Route { transport, regions: hello.may_register, mapped: hello.may_map, to, why: String::new() };
        self.store_hello(Some(hello));
        Ok(route)
    }

    /// Returns a connection for one attempt of a call. Looks for a route if none is known.
    pub(crate) fn connection(&self) -> BoxFuture<'_, Result<PooledConnection<'_>>> {
        Box::pin(async move {
            self.pool.check_breaker()?;
            let fault = *lock(&self.pool.fault);
            fault.apply(self.config.liveness_timeout).await.inspect_err(|e| self.failed(e))?;
            if self.route.read().is_none() {
                let opened = self.pool.breaker.counts().0;
                let _lock = self.route_lookup.lock().await;
                self.pool.check_breaker_since(opened)?;
                if self.route.read().is_none() {
                    let lookup = async {
                        let server = self.servers.current();
                        let Some(connection) = server.connections.first() else { return Ok(()) };
                        if let Target::Local(local) = &server.target {
                            crate::embedded::ensure(local).await?;
                        }
                        let hello = connection.greet(&self.config, self.answer_timeout().await).await;
                        // No deadline of a call passed here: the server was silent for the whole liveness timeout.
                        let (_, hello) =
                            hello.map_err(|e| if e.kind() == ErrorKind::Late { Error::no_answer() } else { e })?;
                        self.store_hello(hello);
                        self.find_route(false).await
                    };
                    lookup.await.inspect_err(|e| self.failed(e))?;
                }
            }
            let (borrowed, hello) = self.pool.borrow(&self.config).await.inspect_err(|e| self.failed(e))?;
            self.store_hello(hello);
            Ok(borrowed)
        })
    }

    /// Handles the error of a failed call. If the server is unreachable, the circuit breaker opens, and the next call
    /// looks for a new route.
    pub(crate) fn failed(&self, error: &Error) {
        if error.kind() == ErrorKind::Unreachable {
            self.pool.breaker.lost(Instant::now());
            self.pool.drop_idle();
            self.files.unmap_unused(Duration::ZERO);
            self.servers.current().connections.iter().for_each(GrpcConnection::doubt);
            self.servers.request_pings();
            self.forget_route();
        }
    }

    /// Returns the reason of the misses that replace the answer of an unreachable server.
    ///
    /// # Errors
    /// The same error, if the server is reachable or the client is configured to return errors.
    pub(crate) fn miss(&self, error: Error) -> Result<MissReason> {
        if !error.is_unreachable() {
            return Err(error);
        }
        self.counts.lock().lost_calls += 1;
        match (self.config.on_unreachable, error.kind()) {
            (OnUnreachable::Errors, _) => Err(error),
            (OnUnreachable::Misses, ErrorKind::Late) => Ok(MissReason::Late),
            (OnUnreachable::Misses, _) => Ok(MissReason::Unreachable),
        }
    }

    /// Makes a call with one answer, and retries it if that can help. All these calls can be repeated.
    pub(crate) async fn call<Req: BlockRequest>(
        &self,
        call: &Call,
        make: impl Fn(v1::CallContext) -> Req,
    ) -> Result<Req::Reply> {
        let mut tries = self.begin(call);
        loop {
            match self.call_once(&tries, call, &make).await {
                Ok(reply) => return Ok(reply),
                Err(e) => tries.retry(e, Safety::Repeatable).await?,
            }
        }
    }

    /// Makes one attempt of a call with one answer.
    pub(crate) async fn call_once<Req: BlockRequest>(
        &self,
        tries: &Tries<'_>,
        call: &Call,
        make: impl Fn(v1::CallContext) -> Req,
    ) -> Result<Req::Reply> {
        let mut borrowed = tries.connection(Req::METHOD).await?;
        let left = tries.left(Req::METHOD)?;
        let request = make(call.to_proto(left)).pack();
        let answer = bounded(Req::METHOD, left, borrowed.conn().call(Req::METHOD, request)).await;
        Req::unpack(self.block_answered(borrowed, answer)?)
    }

    /// Gives the connection back after an answer, and closes it after a failure. Also updates the circuit breaker.
    pub(crate) fn block_answered<T>(&self, borrowed: PooledConnection<'_>, answer: Result<T>) -> Result<T> {
        match answer {
            // A connection that was closed since its last use, for example by a restart, does not mean that the server
            // is unreachable. `Tries::retry` uses a new one.
            Err(e) if e.is_stale() => {
                self.pool.drop_idle();
                Err(e)
            }
            Err(e) if e.is_unreachable() => {
                self.failed(&e);
                Err(e)
            }
            answer => {
                self.pool.breaker.answered();
                borrowed.give_back();
                answer
            }
        }
    }

    pub(crate) async fn release(
        &self,
        lease_ids: Vec<u64>,
        reservation_ids: Vec<u64>,
        request_ids: Vec<Bytes>,
        call: &Call,
    ) -> Result<u32> {
        let request = v1::ReleaseRequest { lease_ids, reservation_ids, request_ids, ..Default::default() };
        let pending = self.pool.pending(&request);
        match self.call(call, |ctx| v1::ReleaseRequest { ctx: Some(ctx), ..request.clone() }).await {
            Ok(reply) => {
                pending.settle();
                Ok(reply.released)
            }
            Err(e) => self.miss(e).map(|_| 0),
        }
    }
}

/// Runs a step of a call with a time limit.
pub(crate) async fn bounded<T>(
    method: &'static str,
    left: Duration,
    step: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::time::timeout(left, step).await.unwrap_or_else(|_| Err(Error::late(method)))
}

/// Returns the host of a URI, and whether it is https.
fn host_of(uri: &str) -> Option<(String, bool)> {
    let parsed: tonic::transport::Uri = uri.parse().ok()?;
    let host = parsed.host()?.trim_start_matches('[').trim_end_matches(']').to_owned();
    Some((host, parsed.scheme_str() == Some("https")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_is_told_from_others() {
        for host in ["localhost", "127.0.0.1", "127.8.8.8", "::1", "[::1]"] {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["example.org", "10.0.0.1", "::2", ""] {
            assert!(!is_loopback(host), "{host}");
        }
        assert_eq!(host_of("https://kv.example:7070"), Some(("kv.example".into(), true)));
        assert_eq!(host_of("http://[::1]:7070"), Some(("::1".into(), false)));
    }
}
