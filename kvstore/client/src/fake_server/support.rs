//! A server in this process that stores blocks in a map, counts calls, and fails on request.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;

use crate::{Client, ClientConfig, Namespace, convert};
use bytes::{Bytes, BytesMut};
use kvkeep_core::{Error, ErrorKind, Group, KvLayout, Rule, SizeRule, Topology};
use kvkeep_proto::v1;
use kvkeep_proto::v1::blocks_server::{Blocks, BlocksServer};
use kvkeep_proto::v1::sessions_server::SessionsServer;
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use super::fake_sessions::FakeSession;

/// Maximum number of keys per call.
pub const BATCH_KEYS: u32 = 4;
/// Size of a chunk, in bytes.
pub const CHUNK_BYTES: u32 = 128 * 1024;
/// Bytes that one reserve grants.
pub const RESERVE_BYTES: u64 = 1 << 20;
/// Stands for every client of the Unix socket.
const UNIX_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A simulated failure of one call.
#[derive(Clone)]
pub enum Fault {
    /// The call fails without an effect.
    Refuse(Status),
    /// The call is executed, but its answer is lost.
    LoseAnswer(Status),
    /// The call never gets an answer.
    Stall,
}

/// One step of the fake server's answer on a block connection.
#[expect(clippy::large_enum_variant, reason = "a script has only a few steps")]
pub enum Step {
    Answer(Box<v1::envelope::Message>),
    Reply(v1::GetReply),
    Fail(Status),
    Stall,
}

/// Key, group, rank.
pub type PartId = (Bytes, u32, u32);

pub type Bend = Box<dyn FnMut(Vec<v1::GetReply>) -> Vec<Step> + Send>;

#[derive(Default)]
pub struct State {
    pub epoch: u64,
    pub block_port: u16,
    pub greeted: HashSet<SocketAddr>,
    pub blocks: HashMap<PartId, Bytes>,
    pub sessions: HashMap<String, FakeSession>,
    pub reservations: HashMap<u64, (PartId, u64, BytesMut)>,
    pub next_reservation: u64,
    /// Number of calls by name, including failed ones.
    pub calls: HashMap<&'static str, u32>,
    /// Failures of the next calls, by name.
    pub faults: HashMap<&'static str, VecDeque<Fault>>,
    /// Changes the answers of gets.
    pub bend: Option<Bend>,
    /// All reserves in order.
    pub reserves: Vec<v1::ReserveRequest>,
    /// Largest number of items or queries in one call.
    pub largest_batch: usize,
    pub tokens: HashSet<String>,
    pub deadlines: Vec<u32>,
    /// Every call waits this long, as behind a slow link.
    pub delay: std::time::Duration,
    /// A restore falls silent before its result.
    pub stalls_restores: bool,
}

#[derive(Clone, Default)]
pub struct Fake {
    pub state: Arc<Mutex<State>>,
}

impl Fake {
    /// Starts the server on a free port.
    pub async fn start() -> (Self, String) {
        let fake = Self::default();
        fake.state.lock().epoch = 1;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let blocks = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        fake.state.lock().block_port = blocks.local_addr().unwrap().port();
        tokio::spawn(super::fake_blocks::serve(fake.clone(), blocks));
        let service = BlocksServer::new(fake.clone());
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(SessionsServer::new(fake.clone()))
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        (fake, addr.to_string())
    }

    /// Serves gRPC and the block protocol on one socket.
    pub async fn serve_unix(self, listener: UnixListener) {
        let (grpc, incoming) = tokio::sync::mpsc::channel(1);
        let server = tonic::transport::Server::builder()
            .add_service(BlocksServer::new(self.clone()))
            .add_service(SessionsServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(ReceiverStream::new(incoming)));
        while let Ok((stream, _)) = listener.accept().await {
            let (fake, grpc) = (self.clone(), grpc.clone());
            tokio::spawn(async move {
                if is_grpc(&stream).await {
                    grpc.send(std::io::Result::Ok(stream)).await.ok()
                } else {
                    super::fake_blocks::connection(&fake, UNIX_PEER, kvkeep_wire::stream::unix(stream)).await
                }
            });
        }
    }

    /// Returns a client and its namespace.
    pub async fn client(addr: &str, change: impl FnOnce(&mut ClientConfig)) -> (Client, Namespace) {
        let mut config = ClientConfig::to(addr);
        config.on_unreachable = crate::OnUnreachable::Errors;
        // Calls without an answer must end by their deadline and not by this timeout.
        config.liveness_timeout = std::time::Duration::from_secs(10);
        change(&mut config);
        let client = Client::connect(config).await.unwrap();
        let ns = client.register_namespace("n", &layout(), "r1").await.unwrap();
        (client, ns)
    }

    pub fn fault(&self, method: &'static str, fault: Fault) {
        self.state.lock().faults.entry(method).or_default().push_back(fault);
    }

    pub fn bend(&self, bend: impl FnMut(Vec<v1::GetReply>) -> Vec<Step> + Send + 'static) {
        self.state.lock().bend = Some(Box::new(bend));
    }

    pub fn calls(&self, method: &'static str) -> u32 {
        self.state.lock().calls.get(method).copied().unwrap_or(0)
    }

    /// Makes the server require new hellos, as after a restart.
    pub fn forget_everyone(&self) {
        let mut state = self.state.lock();
        state.epoch += 1;
        state.greeted.clear();
        state.reservations.clear();
    }

    /// Answers a gRPC call.
    pub async fn answer<Req, Rep>(
        &self,
        method: &'static str,
        request: Request<Req>,
        act: impl FnOnce(&mut State, Req) -> Result<Rep, Status>,
    ) -> Result<Response<Rep>, Status> {
        if let Some(token) = request.metadata().get("authorization") {
            self.state.lock().tokens.insert(str::from_utf8(token.as_encoded_bytes()).unwrap().to_owned());
        }
        let peer = request.remote_addr().unwrap_or(UNIX_PEER);
        self.call(method, peer, request.into_inner(), act).await.map(Response::new)
    }

    /// Answers a call from this address.
    pub async fn call<Req, Rep>(
        &self,
        method: &'static str,
        peer: SocketAddr,
        request: Req,
        act: impl FnOnce(&mut State, Req) -> Result<Rep, Status>,
    ) -> Result<Rep, Status> {
        let delay = self.state.lock().delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let fault = {
            let mut state = self.state.lock();
            *state.calls.entry(method).or_default() += 1;
            if method == "hello" {
                state.greeted.insert(peer);
            } else if !state.greeted.contains(&peer) {
                return Err(convert::status_from_detail(&convert::hello_required()));
            }
            state.faults.get_mut(method).and_then(VecDeque::pop_front)
        };
        match fault {
            Some(Fault::Refuse(status)) => Err(status),
            Some(Fault::Stall) => std::future::pending().await,
            Some(Fault::LoseAnswer(status)) => {
                act(&mut self.state.lock(), request)?;
                Err(status)
            }
            None => act(&mut self.state.lock(), request),
        }
    }
}

async fn is_grpc(stream: &UnixStream) -> bool {
    let mut first = [0u8; 4];
    let peek = || {
        // SAFETY: the buffer has this length.
        let read = unsafe { libc::recv(stream.as_raw_fd(), first.as_mut_ptr().cast(), first.len(), libc::MSG_PEEK) };
        usize::try_from(read).map_err(|_| std::io::Error::last_os_error())
    };
    stream.async_io(tokio::io::Interest::READABLE, peek).await.is_ok() && first == *b"PRI "
}

pub fn refusal(kind: ErrorKind) -> Status {
    convert::status_from_error(&Error::new(kind, "as the test asked"))
}

pub fn layout() -> KvLayout {
    KvLayout {
        model: "m".into(),
        dtype: "bf16".into(),
        memory_layout: "l".into(),
        hash_algorithm: "h".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
            rule: Rule::All,
            tokens_per_part: 16,
            ranks: 2,
            replicated: false,
            size: SizeRule::UpTo(8 << 20),
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

pub fn key(i: usize) -> Bytes {
    Bytes::from(format!("key-{i}"))
}

/// Returns the bytes of part `i`.
pub fn content(i: usize, len: usize) -> Bytes {
    (0..len).map(|b| (b.wrapping_mul(31) ^ (b >> 9) ^ i.wrapping_mul(97)) as u8).collect()
}

pub fn hello(state: &State) -> v1::HelloReply {
    v1::HelloReply {
        major: 1,
        server: "fake/0".into(),
        server_epoch: state.epoch,
        block_port: state.block_port.into(),
        limits: Some(v1::Limits {
            max_batch_keys: BATCH_KEYS,
            max_lookup_queries: 2,
            max_part_bytes: 8 << 20,
            max_chunk_bytes: CHUNK_BYTES,
            max_reserve_bytes: RESERVE_BYTES,
            max_deadline_ms: 60_000,
            ..Default::default()
        }),
        ..Default::default()
    }
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Blocks for Fake {
    async fn hello(&self, r: Request<v1::HelloRequest>) -> Result<Response<v1::HelloReply>, Status> {
        self.answer("hello", r, |state, _| Ok(hello(state))).await
    }

    async fn register_namespace(
        &self,
        r: Request<v1::RegisterNamespaceRequest>,
    ) -> Result<Response<v1::RegisterNamespaceReply>, Status> {
        self.answer("register_namespace", r, |_, request| {
            let layout = convert::layout_from_proto(request.layout).map_err(|e| convert::status_from_error(&e))?;
            Ok(v1::RegisterNamespaceReply {
                handle: Some(v1::Handle { namespace_id: 1, weights_version: 1 }),
                created: true,
                fingerprint: Bytes::copy_from_slice(&layout.fingerprint().0),
                weights_id: request.weights_id,
                weights_current: true,
            })
        })
        .await
    }

    async fn update_weights(
        &self,
        r: Request<v1::UpdateWeightsRequest>,
    ) -> Result<Response<v1::UpdateWeightsReply>, Status> {
        self.answer("update_weights", r, |_, request| {
            let from = request.from.unwrap();
            Ok(v1::UpdateWeightsReply {
                handle: Some(v1::Handle { weights_version: from.weights_version + 1, ..from }),
            })
        })
        .await
    }

    async fn remove_namespace(
        &self,
        r: Request<v1::RemoveNamespaceRequest>,
    ) -> Result<Response<v1::RemoveNamespaceReply>, Status> {
        self.answer("remove_namespace", r, |_, _| Ok(v1::RemoveNamespaceReply {})).await
    }

    async fn list(&self, r: Request<v1::ListRequest>) -> Result<Response<v1::ListReply>, Status> {
        // Each page has two blocks. The token is the index.
        self.answer("list", r, |state, request| {
            let mut keys: Vec<_> = state.blocks.keys().map(|k| k.0.clone()).collect();
            keys.sort();
            keys.dedup();
            let from = request.page_token.first().map_or(0, |b| usize::from(*b));
            let page = keys.iter().skip(from).take(2.min(request.page_size as usize));
            let blocks: Vec<_> = page.map(|k| v1::BlockInfo { key: k.clone(), ..Default::default() }).collect();
            let next = from + blocks.len();
            let next_page_token = if next < keys.len() { Bytes::from(vec![next as u8]) } else { Bytes::new() };
            Ok(v1::ListReply { blocks, next_page_token })
        })
        .await
    }

    type WatchEventsStream = Replies<v1::EventBatch>;
    async fn watch_events(
        &self,
        r: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        self.answer("watch_events", r, |_, _| Ok(())).await?;
        let batch = v1::EventBatch { sequence: 5, snapshot_end: true, ..Default::default() };
        Ok(Response::new(Box::pin(tokio_stream::iter([Ok(batch), Err(Status::unavailable("gone"))]))))
    }

    async fn prefetch(&self, r: Request<v1::PrefetchRequest>) -> Result<Response<v1::PrefetchReply>, Status> {
        self.answer("prefetch", r, |_, _| Ok(v1::PrefetchReply::default())).await
    }
    async fn remove(&self, r: Request<v1::RemoveRequest>) -> Result<Response<v1::RemoveReply>, Status> {
        self.answer("remove", r, |_, _| Ok(v1::RemoveReply::default())).await
    }
    async fn stats(&self, _: Request<v1::StatsRequest>) -> Result<Response<v1::StatsReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn explain(&self, _: Request<v1::ExplainRequest>) -> Result<Response<v1::ExplainReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    // The SDK gets blocks over block connections, see `fake_blocks`.
    type GetStream = Replies<v1::GetReply>;
    async fn lookup(&self, _: Request<v1::LookupRequest>) -> Result<Response<v1::LookupReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn lease(&self, _: Request<v1::LeaseRequest>) -> Result<Response<v1::LeaseReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn touch(&self, _: Request<v1::TouchRequest>) -> Result<Response<v1::TouchReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn reserve(&self, _: Request<v1::ReserveRequest>) -> Result<Response<v1::ReserveReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn commit(&self, _: Request<v1::CommitRequest>) -> Result<Response<v1::CommitReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn release(&self, _: Request<v1::ReleaseRequest>) -> Result<Response<v1::ReleaseReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn get(&self, _: Request<v1::GetRequest>) -> Result<Response<Self::GetStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn put(&self, _: Request<Streaming<v1::PutRequest>>) -> Result<Response<v1::PutReply>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn write(&self, _: Request<Streaming<v1::WriteRequest>>) -> Result<Response<v1::WriteReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
}
