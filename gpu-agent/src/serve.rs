//! `kvkeep-agent serve`: the tier `gpu`, on one thread.
//!
//! ```text
//! engines ──> socket of the GPU ──> tier <── removed blocks ── server
//!                                    └───── statistics ──────> server
//! ```
//! The agent allocates the memory, and never reads or writes it. It only decides which part is where.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use kvkeep_client::region::gpu_tier::agent_socket;
use kvkeep_client::{Call, Client, ClientConfig, OnUnreachable, Transport, Watch, convert};
use kvkeep_core::ids::{GroupId, Key, RankId};
use kvkeep_core::size::ByteSize;
use kvkeep_core::types::{PolicyKind, Tier};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_input::printable;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::gpu_slot::State;
use kvkeep_proto::{PROTOCOL_MAJOR, PROTOCOL_MINOR, v1};
use kvkeep_wire::frame;
use kvkeep_wire::peer_process::has_ended;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream::{self, WriteHalf};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};

use crate::cuda::{self, Gpu};
use crate::tier::slots::EXTENT_BYTES;
use crate::tier::{ClientId, GpuTier, SlotAnswer, StoredPart, WantedPart};

/// Memory of a GPU that the contexts of its processes need.
const CONTEXT_BYTES: u64 = 1 << 30;
/// Size of an allocation.
const ALLOCATION_BYTES: u64 = 8 * EXTENT_BYTES;
/// A GPU can still run copies of a process that has ended, for less than this time.
const GRACE: Duration = Duration::from_secs(1);
/// Pause between two checks whether an engine without a connection has ended.
const END_CHECK: Duration = Duration::from_millis(100);
/// The engines of an agent that has ended free its memory within this time.
const MAX_ALLOCATION_WAIT: Duration = Duration::from_secs(10);
/// Longest wait of an engine for the events of the server. It is shorter than the wait of the engine for the agent.
const MAX_EVENT_WAIT: Duration = Duration::from_millis(5);
/// Pause before the next attempt to reach the server.
const RETRY: Duration = Duration::from_secs(1);
/// Shortest time between two reports to the server. If nothing changes, a report follows after [`IDLE_REPORT`].
const REPORT: Duration = Duration::from_secs(1);
const IDLE_REPORT: Duration = Duration::from_secs(60);
/// Maximum size of a request.
const MAX_ENVELOPE_BYTES: u32 = 16 << 20;

/// The flags of `kvkeep-agent serve`.
#[derive(Clone, Debug, clap::Args)]
pub struct ServeArgs {
    /// Memory to use on each GPU, for example 8GiB. It is rounded down to a multiple of 64 MiB
    #[arg(long, value_name = "SIZE")]
    pub gpu_bytes: ByteSize,
    /// Numbers of the GPUs, for example 0,1. Without this, all GPUs of the host are used
    #[arg(long, value_delimiter = ',', value_name = "NUMBERS")]
    pub gpu: Vec<u32>,
    /// Address of the server on this host. Engines must use the same server over its Unix socket
    #[arg(long, env = "KVKEEP_ENDPOINT", default_value = kvkeep_client::config::DEFAULT_ENDPOINT)]
    pub endpoint: String,
    /// Eviction policy: sage or lru
    #[arg(long, default_value = "sage")]
    pub policy: PolicyKind,
}

/// The tier of one GPU.
struct GpuAgent {
    gpu: Gpu,
    /// The agent receives the events of this tenant only, so only its engines can use the tier.
    tenant: String,
    tier: Mutex<GpuTier>,
    allocations: Vec<Allocation>,
    started: Instant,
    /// The events of the server that the tier has applied since the last gap. A lower number may be from a restarted server.
    applied_events: watch::Sender<RangeInclusive<u64>>,
    /// The tier has changed since the last report.
    changed: Notify,
    last_client: AtomicU64,
}

/// Memory that engines map.
struct Allocation {
    memory: OwnedFd,
    bytes: u64,
}

/// Serves the memory of GPUs until the process gets a signal to end.
///
/// # Errors
/// `Config` if the size is too small, a GPU does not exist, or the server has no Unix socket. `Io` if a GPU has not enough memory.
pub fn serve(args: &ServeArgs) -> Result<()> {
    let failed = |e: io::Error| Error::new(ErrorKind::Io, "the agent cannot start").with("cause", e);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(run(args))
}

async fn run(args: &ServeArgs) -> Result<()> {
    let bytes = args.gpu_bytes.0 / EXTENT_BYTES * EXTENT_BYTES;
    if bytes == 0 {
        let message = "the memory for the tier is too small: set --gpu-bytes to at least 64MiB";
        return Err(Error::new(ErrorKind::Config, message).with("gpu_bytes", args.gpu_bytes));
    }
    let mut gpus = cuda::gpus()?;
    if let Some(missing) = args.gpu.iter().find(|number| !gpus.iter().any(|gpu| gpu.number == **number)) {
        let message = "this host has no such GPU: `kvkeep agent probe` lists them";
        return Err(Error::new(ErrorKind::Config, message).with("gpu", missing));
    }
    gpus.retain(|gpu| args.gpu.is_empty() || args.gpu.contains(&gpu.number));
    let mut end = EndSignals::new()?;
    let (client, server) = tokio::select! {
        connected = connect(&args.endpoint) => connected?,
        () = end.wait() => return Ok(()),
    };
    let mut sockets = Vec::new();
    for gpu in gpus {
        let allocations = tokio::select! {
            allocations = allocate(&gpu, bytes) => allocations?,
            () = end.wait() => return Ok(()),
        };
        let path = agent_socket(&server, &gpu.uuid);
        let (listener, socket) = bind(&path)?;
        // vLLM needs this share of the memory to be free when it starts.
        let share = 100 * gpu.memory_bytes.saturating_sub(bytes + CONTEXT_BYTES) / gpu.memory_bytes.max(1);
        println!(
            "GPU {} ({}): {} for the tier gpu, socket {}. vLLM can use at most --gpu-memory-utilization 0.{share:02}",
            gpu.number,
            printable(&gpu.name),
            ByteSize(bytes),
            printable(&path.to_string_lossy())
        );
        let agent = Arc::new(GpuAgent {
            gpu,
            tenant: client.hello().tenant.clone(),
            tier: Mutex::new(GpuTier::new(bytes, args.policy)),
            allocations,
            started: Instant::now(),
            applied_events: watch::Sender::new(0..=0),
            changed: Notify::new(),
            last_client: AtomicU64::new(0),
        });
        sockets.push(socket);
        tokio::spawn(Arc::clone(&agent).accept(listener));
        tokio::spawn(Arc::clone(&agent).follow(client.clone()));
        tokio::spawn(agent.report(client.clone()));
    }
    println!("kvkeep-agent is ready");
    end.wait().await;
    Ok(())
}

/// Connects to the server, and returns the path of its Unix socket.
async fn connect(endpoint: &str) -> Result<(Client, PathBuf)> {
    let name = concat!("kvkeep-agent/", env!("CARGO_PKG_VERSION")).to_owned();
    let config = ClientConfig {
        endpoint: endpoint.to_owned(),
        name,
        on_unreachable: OnUnreachable::Errors,
        ..ClientConfig::from_env()
    };
    let mut was_reported = false;
    loop {
        match Client::connect(config.clone()).await {
            Ok(client) => {
                let route = client.route().filter(|route| route.transport == Transport::Socket);
                let message = "the agent needs the Unix socket of a server on this host";
                let route = route.ok_or_else(|| Error::new(ErrorKind::Config, message).with("endpoint", endpoint))?;
                return Ok((client, route.to.into()));
            }
            Err(error) if error.is_unreachable() => {
                if !std::mem::replace(&mut was_reported, true) {
                    println!("waiting for the server at {}", printable(&format!("{endpoint}: {error}")));
                }
                tokio::time::sleep(RETRY).await;
            }
            Err(error) => {
                return Err(Error::new(ErrorKind::Config, "the server refuses the agent").with("cause", error));
            }
        }
    }
}

/// Allocates memory on a GPU. Waits for the memory of an agent that has just ended.
async fn allocate(gpu: &Gpu, bytes: u64) -> Result<Vec<Allocation>> {
    let (began, mut allocations, mut left, mut was_reported) = (Instant::now(), Vec::new(), bytes, false);
    while left > 0 {
        let bytes = left.min(ALLOCATION_BYTES);
        match cuda::allocate_shared(gpu.number, bytes as usize) {
            Ok(memory) => {
                allocations.push(Allocation { memory, bytes });
                left -= bytes;
            }
            Err(_) if began.elapsed() < MAX_ALLOCATION_WAIT => {
                if !std::mem::replace(&mut was_reported, true) {
                    println!("waiting for free memory on GPU {}", gpu.number);
                }
                tokio::time::sleep(RETRY).await;
            }
            Err(error) => {
                let message = "the GPU has not enough free memory: set a smaller --gpu-bytes, or start the agent before the engines";
                return Err(Error::new(ErrorKind::Io, message).with("gpu", gpu.number).with("cause", error));
            }
        }
    }
    Ok(allocations)
}

/// Removes the file of a socket at the end.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next agent replaces a file that stays.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Listens on a socket that only this user can connect to. Replaces the file of an agent that has ended.
fn bind(path: &Path) -> Result<(UnixListener, SocketFile)> {
    let failed = |message: &'static str| Error::new(ErrorKind::Config, message).with("path", path.display());
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(failed("another agent serves this GPU: stop it first"));
    }
    let bind = || {
        if path.exists() {
            std::fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    let listener = bind().map_err(|e: io::Error| {
        failed("the agent cannot create its socket: start it as the user of the server").with("cause", e)
    })?;
    Ok((listener, SocketFile(path.to_owned())))
}

struct EndSignals([tokio::signal::unix::Signal; 2]);

impl EndSignals {
    fn new() -> Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        let failed = |e| Error::new(ErrorKind::Io, "the agent cannot receive signals").with("cause", e);
        Ok(Self([signal(SignalKind::interrupt()).map_err(failed)?, signal(SignalKind::terminate()).map_err(failed)?]))
    }

    async fn wait(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

impl GpuAgent {
    fn now(&self) -> kvkeep_core::Instant {
        kvkeep_core::Instant(self.started.elapsed().as_millis() as u64)
    }

    async fn accept(self: Arc<Self>, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(Arc::clone(&self).serve(stream))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Serves an engine. After its end, its slots stay in use until the GPU cannot write to them any more.
    async fn serve(self: Arc<Self>, stream: UnixStream) {
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(Pid::from_raw);
        let Some(pid) = pid else {
            tracing::warn!(
                "refused an engine in another pid namespace: start the agent with the pids of the host (hostPID)"
            );
            return;
        };
        let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else { return };
        let client = ClientId(self.last_client.fetch_add(1, Ordering::Relaxed));
        let (read, write) = stream::unix(stream);
        if let Err(error) = self.answer_all(client, FrameReader::new(read), write).await {
            tracing::debug!(%error, "the connection of an engine has ended");
        }
        if !self.tier.lock().has_reservations(client) {
            return;
        }
        while !has_ended(&process) {
            tokio::time::sleep(END_CHECK).await;
        }
        tokio::time::sleep(GRACE).await;
        self.tier.lock().client_crashed(client, self.now());
        self.changed.notify_one();
    }

    async fn answer_all(&self, client: ClientId, mut frames: FrameReader, mut write: WriteHalf) -> io::Result<()> {
        let violation = |message: &'static str| io::Error::new(io::ErrorKind::InvalidData, message);
        while let Some(head) = frames.head().await? {
            if head.envelope > MAX_ENVELOPE_BYTES || head.payload > 0 {
                return Err(violation("a request is too large"));
            }
            let v1::Envelope { call, message, .. } = frames.envelope(head.envelope as usize).await?;
            let mut file = None;
            let answer = match message {
                Some(Message::Hello(_)) => Message::HelloReply(self.hello()),
                Some(Message::Heartbeat(beat)) => Message::Heartbeat(beat),
                Some(Message::OpenFile(request)) => {
                    let opened = usize::try_from(request.file).ok().and_then(|number| self.allocations.get(number));
                    let opened = opened.ok_or_else(|| violation("there is no such file"))?;
                    file = Some(opened.memory.as_fd());
                    Message::OpenFileReply(v1::OpenFileReply { file: request.file, length: opened.bytes })
                }
                Some(Message::GpuReserve(request)) => {
                    let nothing = self.nothing(request.parts.len());
                    let is_current = self.wait_for(request.after_sequence).await;
                    let reserved = is_current.then(|| self.reserve(client, request).ok()).flatten();
                    Message::GpuReserveReply(reserved.unwrap_or(nothing))
                }
                Some(Message::GpuRelease(request)) => {
                    self.release(client, &request);
                    continue;
                }
                _ => return Err(violation("an agent does not serve this request")),
            };
            let (mut frame, envelope) =
                (BytesMut::new(), v1::Envelope { call, end: true, message: Some(answer), ..Default::default() });
            frame::encode(&envelope, 0, &mut frame);
            write.write_frame(&frame, &[], file, None, || false).await?;
        }
        Ok(())
    }

    fn hello(&self) -> v1::HelloReply {
        v1::HelloReply {
            major: PROTOCOL_MAJOR,
            minor: PROTOCOL_MINOR,
            server: concat!("kvkeep-agent/", env!("CARGO_PKG_VERSION")).to_owned(),
            tenant: self.tenant.clone(),
            ..Default::default()
        }
    }

    /// Waits until the tier has applied this event of the server, unless it is 0. `false`: this takes too long.
    async fn wait_for(&self, sequence: u64) -> bool {
        let mut events = self.applied_events.subscribe();
        let applied = events.wait_for(|applied| sequence == 0 || applied.contains(&sequence));
        tokio::time::timeout(MAX_EVENT_WAIT, applied).await.is_ok()
    }

    /// The reply without any slot.
    fn nothing(&self, parts: usize) -> v1::GpuReserveReply {
        let slots = vec![v1::GpuSlot::default(); parts];
        v1::GpuReserveReply { reservation_id: 0, slots, files: self.allocations.len() as u32 }
    }

    fn reserve(&self, client: ClientId, request: v1::GpuReserveRequest) -> Result<v1::GpuReserveReply> {
        // Engines connect with a request without parts.
        if request.parts.is_empty() {
            return Ok(self.nothing(request.parts.len()));
        }
        let handle = convert::handle_from_proto(request.handle)?;
        let info = convert::context_from_proto(request.ctx)?.info;
        let number =
            |n: u32| u16::try_from(n).map_err(|_| Error::new(ErrorKind::InvalidArgument, "a number is too large"));
        let part = |part: &v1::GpuPart| -> Result<WantedPart> {
            let group_rank = (GroupId(number(part.group)?), RankId(number(part.rank)?));
            Ok(WantedPart { key: Key::new(&part.key)?, group_rank, bytes: part.length })
        };
        let parts = request.parts.iter().map(part).collect::<Result<Vec<_>>>()?;
        let (reservation_id, answers) = self.tier.lock().reserve(client, handle, &parts, &info, self.now());
        let at = |slot: u64| v1::GpuSlot {
            file: (slot / ALLOCATION_BYTES) as u32,
            offset: slot % ALLOCATION_BYTES,
            ..Default::default()
        };
        let slot = |(answer, part): (SlotAnswer, &WantedPart)| match answer {
            SlotAnswer::None => v1::GpuSlot::default(),
            SlotAnswer::Reserved { slot } => {
                v1::GpuSlot { state: State::Reserved.into(), length: part.bytes, ..at(slot) }
            }
            SlotAnswer::Stored { slot, bytes, version } => {
                v1::GpuSlot { state: State::Stored.into(), length: bytes, version: version.0, ..at(slot) }
            }
        };
        let slots = answers.into_iter().zip(&parts).map(slot).collect();
        Ok(v1::GpuReserveReply { reservation_id, slots, files: self.allocations.len() as u32 })
    }

    fn release(&self, client: ClientId, request: &v1::GpuReleaseRequest) {
        let stored = request.stored.iter().filter_map(|part| {
            let version = convert::version_from_proto(part.version)?;
            Some(StoredPart { part: part.part as usize, bytes: part.length, version })
        });
        self.tier.lock().release(client, request.reservation_id, &stored.collect::<Vec<_>>(), self.now());
        self.changed.notify_one();
    }

    /// Removes the blocks that the server removes.
    async fn follow(self: Arc<Self>, client: Client) {
        // No server begins with this event. So it first reports a gap, and not all of its old events.
        let mut after_sequence = 1;
        loop {
            let watch = Watch { after_sequence, want_empty_batches: true, ..Watch::default() };
            match client.watch_events(&watch, &Call::default()).await {
                Ok(mut events) => {
                    while let Some(Ok(batch)) = events.next_batch().await {
                        self.apply(&batch);
                        after_sequence = batch.sequence;
                        let first = if batch.gap { batch.sequence } else { *self.applied_events.borrow().start() };
                        self.applied_events.send_replace(first..=batch.sequence);
                    }
                    tracing::warn!("the server has ended its events: the tier gpu is not used until they continue");
                }
                Err(error) => tracing::debug!(%error, "the server sends no events"),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    fn apply(&self, batch: &v1::EventBatch) {
        let mut tier = self.tier.lock();
        if batch.gap {
            tier.clear();
            self.changed.notify_one();
        }
        for event in &batch.events {
            let Ok(handle) = convert::handle_from_proto(event.handle) else { continue };
            tier.see_weights(handle);
            if let (v1::event::What::Removed, Ok(key)) = (event.what(), Key::new(&event.key)) {
                tier.remove(handle, &key);
                self.changed.notify_one();
            }
        }
    }

    /// Reports the state of the tier to the server, and lets the eviction policy learn.
    async fn report(self: Arc<Self>, client: Client) {
        loop {
            let request = self.state();
            // The next report replaces one that was lost.
            let _ = client.admin().report_gpu(request, &Call::default()).await;
            let fit = self.tier.lock().begin_fit();
            if let Some(fit) = fit
                && let Ok(fitted) = tokio::task::spawn_blocking(|| fit.run()).await
            {
                self.tier.lock().end_fit(fitted);
            }
            tokio::time::sleep(REPORT).await;
            let _ = tokio::time::timeout(IDLE_REPORT - REPORT, self.changed.notified()).await;
        }
    }

    fn state(&self) -> v1::ReportGpuRequest {
        let tier = self.tier.lock();
        let ((capacity_bytes, used_bytes, parts), counters) = (tier.usage(), tier.counters());
        let gpu = self.gpu.uuid.clone();
        let tier = v1::TierStats {
            tier: convert::tier_to_proto(Tier::Gpu),
            capacity_bytes,
            used_bytes,
            free_bytes: capacity_bytes - used_bytes,
            parts,
            state: "ok".into(),
            gpu: gpu.clone(),
            ..Default::default()
        };
        v1::ReportGpuRequest {
            gpu,
            tier: Some(tier),
            hit_parts: counters.hit_parts,
            hit_bytes: counters.hit_bytes,
            stored_parts: counters.stored_parts,
            evicted_parts: counters.evicted_parts,
        }
    }
}
