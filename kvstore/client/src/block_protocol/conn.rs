//! One connection of the block protocol, after its hello. One call at a time uses it.
//!
//! If nothing arrives during a call for `ClientConfig::liveness_timeout` and the server's process does not run (see
//! `kvkeep_wire::peer_process`), the connection is closed.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvkeep_core::InstanceId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::Envelope;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_wire::calls::{CallConnection, CallError};
use kvkeep_wire::peer_process::PeerProcess;
use kvkeep_wire::plain_blocks;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream::{self, ReadHalf, Socket, WriteHalf};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::net::TcpStream;
use tokio_rustls::rustls;

use super::movable::MovableSocket;
use super::pending_release::{PendingRelease, ReleaseQueue};
use super::tcp_options::TcpOptions;
use crate::config::ClientConfig;
use crate::connection::{self, Greeting};
use crate::error::{Error, ErrorKind, Result};
use crate::{endpoint, unix_socket};

/// Minimum liveness timeout of a registration, because the server first adds all pages of the region to its page table.
const MIN_REGISTRATION_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes that a connection moves before the others on its thread get their turn, and a cancellation takes effect.
const TURN_BYTES: usize = 1 << 20;

/// Address of the block protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// Path of the Unix socket.
    Unix(PathBuf),
    /// The TCP port.
    Tcp {
        /// Host name or IP address.
        host: String,
        /// Port number.
        port: u16,
        /// Whether to use TLS.
        tls: bool,
        /// What the client wants of the connection.
        options: TcpOptions,
    },
}

/// A connection after its hello.
pub(crate) struct Conn {
    calls: CallConnection,
    /// Instance id of the client.
    pub(crate) instance: InstanceId,
    /// Ends with the client whose pool has the connection.
    pub(crate) client: Weak<()>,
    /// Answer to the hello.
    pub(crate) hello: Arc<Greeting>,
    /// The server's process, if it is on this host.
    pub(crate) server: Option<Arc<OwnedFd>>,
    /// Set if the connection can move to another thread.
    pub(super) socket: Option<MovableSocket>,
    /// Bytes of payload in its current turn.
    turn_bytes: usize,
    /// Set if the connection belongs to a pool.
    pub(super) leftovers: Option<Arc<dyn ReleaseQueue>>,
    /// Reports the call that can get leases or reservations, if the connection is closed before it is given back.
    pub(super) abandonment: Option<PendingRelease>,
    /// The releases that were sent since the last answer. The server stops reading once it cannot reply.
    posted: Vec<PendingRelease>,
}

/// Whether the reply to a request can have leases or reservations.
fn may_grant(request: &Message) -> bool {
    match request {
        Message::Lookup(lookup) => lookup.queries.iter().any(|query| query.lease.is_some()),
        Message::Lease(lease) => lease.lease_id == 0,
        request => matches!(request, Message::Reserve(_) | Message::ReserveOnLoan(_) | Message::PutFrom(_)),
    }
}

/// Converts an I/O error of a call that the server may have received.
pub(crate) fn lost(method: &'static str, error: io::Error) -> Error {
    let lost = match error.kind() {
        io::ErrorKind::TimedOut => Error::no_answer(),
        io::ErrorKind::InvalidData => Error::protocol("the server violated the block protocol"),
        _ => Error::broken(),
    };
    lost.maybe_executed().with("method", method).caused_by(error)
}

impl Conn {
    /// Connects and sends the hello. `config.liveness_timeout` limits each step.
    pub(crate) async fn dial(address: &Address, config: &ClientConfig) -> Result<Self> {
        let liveness_timeout = config.liveness_timeout;
        let mut socket = None;
        let (read, write, server, peer) = match address {
            Address::Unix(path) => {
                let stream = unix_socket::dial(path, liveness_timeout.min(config.connect_timeout)).await?;
                let pid = stream.peer_cred().ok().and_then(|c| c.pid()).and_then(Pid::from_raw);
                let server = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()).map(Arc::new);
                let peer = PeerProcess::of(&stream);
                let (read, write) = stream::unix(stream);
                (read, write, server, peer)
            }
            Address::Tcp { host, port, tls, options } => {
                let tcp = dial_port(host, *port, config).await?;
                let (read, write) = if options.threads > 1 {
                    let tcp = socket.insert(MovableSocket::new(tcp)).clone();
                    if *tls { start_tls(tcp, host, options, config).await? } else { stream::split(Box::new(tcp)) }
                } else if *tls {
                    start_tls(tcp, host, options, config).await?
                } else {
                    stream::tcp(tcp)
                };
                (read, write, None, None)
            }
        };
        let mut frames = FrameReader::new(read);
        frames.peer = peer;
        let calls = CallConnection::new(frames, write, liveness_timeout);
        let hello = Arc::new(Greeting::unknown());
        let mut conn = Self {
            calls,
            instance: config.instance,
            client: Weak::new(),
            hello,
            server,
            socket,
            turn_bytes: 0,
            leftovers: None,
            abandonment: None,
            posted: Vec::new(),
        };
        let request = connection::hello_request(config);
        match conn.call("hello", Message::Hello(request)).await.map_err(Error::in_hello)? {
            Message::HelloReply(reply) => conn.hello = Arc::new(Greeting::from_proto(reply)?),
            _ => return Err(Error::protocol("the answer to the hello has the wrong type")),
        }
        Ok(conn)
    }

    /// Whether the server counts the regions of an instance from 1 again when the instance comes back after its end.
    pub(crate) fn reuses_region_ids(&self) -> bool {
        !self.hello.has("unique_region_ids")
    }

    /// Sends a frame of a call.
    pub(crate) async fn send(&mut self, method: &'static str, envelope: &Envelope, payload: &[u8]) -> Result<()> {
        self.calls.send(envelope, payload, None).await.map_err(|e| failed(method, e))
    }

    /// Begins a frame with a payload of `len` bytes. [`Self::send_payload`] sends it in pieces.
    pub(crate) fn begin_frame(&mut self, envelope: &Envelope, len: usize, may_travel_plain: bool) {
        if may_travel_plain {
            self.calls.begin_plain_frame(envelope, len);
        } else {
            self.calls.begin_frame(envelope, len);
        }
    }

    /// Counts payload, and yields if the connection has had its turn on a thread for TCP.
    pub(crate) async fn take_turns(&mut self, bytes: usize) {
        if self.socket.is_none() {
            return;
        }
        self.turn_bytes += bytes;
        if self.turn_bytes >= TURN_BYTES {
            self.turn_bytes = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Sends the next piece of a payload.
    pub(crate) async fn send_payload(&mut self, method: &'static str, piece: &[u8]) -> Result<()> {
        self.calls.send_payload(piece).await.map_err(|e| failed(method, e))
    }

    /// Lets calls wait for ever for an answer.
    pub(crate) fn wait_without_limit(&mut self) {
        self.calls.timeout = Duration::MAX;
    }

    /// Returns the number for a new call.
    pub(crate) fn next_call(&mut self) -> u64 {
        self.calls.next_call()
    }

    /// The same for a call whose reply can have leases or reservations.
    pub(crate) fn next_granting_call(&mut self) -> u64 {
        let call = self.next_call();
        let connection_id = self.hello.connection_id;
        let request = v1::ReleaseRequest {
            abandoned_calls: vec![v1::AbandonedCall { connection_id, call }],
            ..Default::default()
        };
        let queue = self.leftovers.clone().filter(|_| connection_id != 0);
        if let Some(earlier) = self.abandonment.replace(PendingRelease { queue, request }) {
            earlier.settle();
        }
        call
    }

    /// Sends a release without waiting for its answer, which the next call skips.
    pub(crate) async fn post(&mut self, request: v1::ReleaseRequest, pending: PendingRelease) -> Result<()> {
        self.posted.push(pending);
        self.begin("release", Message::Release(request), None).await.map(drop)
    }

    /// The server has answered a call, so it has served the earlier ones.
    fn answered<T>(&mut self, method: &'static str, answer: std::result::Result<T, CallError>) -> Result<T> {
        if answer.is_ok() {
            self.posted.drain(..).for_each(PendingRelease::settle);
        }
        answer.map_err(|e| failed(method, e))
    }

    /// Returns the next frame of a call and the length of its payload. The caller must read the payload before anything
    /// else.
    pub(crate) async fn next(&mut self, method: &'static str, call: u64) -> Result<(Envelope, usize)> {
        let frame = self.calls.next(call).await;
        self.answered(method, frame)
    }

    /// Sends a call of one frame. Returns its number. Only registrations have a descriptor.
    pub(crate) async fn begin(
        &mut self,
        method: &'static str,
        message: Message,
        descriptor: Option<BorrowedFd<'_>>,
    ) -> Result<u64> {
        let timeout = match descriptor {
            Some(_) => self.calls.timeout.max(MIN_REGISTRATION_TIMEOUT),
            None => self.calls.timeout,
        };
        self.calls.begin(message, descriptor, timeout).await.map_err(|e| failed(method, e))
    }

    /// Makes a call with one answer.
    pub(crate) async fn call(&mut self, method: &'static str, message: Message) -> Result<Message> {
        if matches!(message, Message::Lookup(_) | Message::Lease(_))
            && may_grant(&message)
            && let Some(flushing) = self.leftovers.clone().and_then(ReleaseQueue::flush)
        {
            flushing.await?;
        }
        let call = if may_grant(&message) { self.next_granting_call() } else { self.next_call() };
        self.send(method, &Envelope { call, end: true, message: Some(message), ..Default::default() }, &[]).await?;
        self.answer(method, call).await
    }

    /// Reads the only answer of a call.
    pub(crate) async fn answer(&mut self, method: &'static str, call: u64) -> Result<Message> {
        let answer = self.calls.answer(call).await;
        self.answered(method, answer)
    }

    /// Returns the reader of payloads.
    pub(crate) fn frames(&mut self) -> &mut FrameReader {
        &mut self.calls.frames
    }
}

fn failed(method: &'static str, error: CallError) -> Error {
    match error {
        CallError::Lost(error) => lost(method, error),
        CallError::Refused(detail) => Error::from_detail(*detail).with("method", method),
    }
}

fn late(what: &'static str) -> Error {
    Error::new(ErrorKind::Unreachable, what).caused_by(io::Error::from(io::ErrorKind::TimedOut))
}

/// Connects to the TCP port.
async fn dial_port(host: &str, port: u16, config: &ClientConfig) -> Result<TcpStream> {
    let within = config.liveness_timeout.min(config.connect_timeout);
    let tcp = tokio::time::timeout(within, endpoint::dial_tcp(host, port)).await;
    tcp.map_err(|_| late("the block port does not answer"))?
}

async fn start_tls(
    tcp: impl Socket,
    host: &str,
    options: &TcpOptions,
    config: &ClientConfig,
) -> Result<(ReadHalf, WriteHalf)> {
    let name = rustls::pki_types::ServerName::try_from(host.to_owned())
        .map_err(|_| Error::config("TLS needs a host name or address").with("host", host))?;
    let what = "the block port's TLS handshake failed";
    // A busy server needs long for a handshake, so the limit is the connect timeout.
    let connector = connection::authorities(config)?.connector();
    let connector = if options.plain_blocks { plain_blocks::request(&connector) } else { connector };
    let handshake = stream::connect_tls(&connector, name, tcp);
    let tls = tokio::time::timeout(config.connect_timeout, handshake).await.map_err(|_| late(what))?;
    tls.map_err(|e| Error::new(ErrorKind::Unreachable, what).caused_by(e))
}
