//! Reads parts from another node.
//!
//! ```text
//! gets of clients ── parts that this node does not have ──> queue of (node, tenant) ──> up to 4 connections
//!                                                            all that wait go into one get ──> slots in DRAM, or the client's memory
//! ```
//! While a connection is busy, further parts gather in the queue and then share a get. So single parts have a short way, and many
//! parts need few messages.
//!
//! Lower bound for a part of 1 MiB: the copy of the kernel from the socket into that memory, and one pass for the checksums while the
//! bytes are in the cache.

mod session_copies;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use kvkeep_cluster::{Patience, PrefixHash, SILENT_AFTER};
use kvkeep_codec::{FRAME_BYTES, Frames, Isa};
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::{
    ChunkSums, Digest, Durability, Handle, Key, LeaseId, Lifetime, MemberId, MissReason, PartId, PartMeta, PartStatus,
    Result, RetainedBy, TenantId, Tier,
};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::get::{Fetched, PartRead};
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_store::transfer::{TransferReason, pass_on};
use kvkeep_store::{BlockStore, Caller};
use kvkeep_tiers::dram::Reserved;
use kvkeep_wire::calls::{CallConnection, CallError};
use kvkeep_wire::convert;
use kvkeep_wire::reader::FrameReader;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::RemoteNode;
use super::landing::ClientMemory;
use super::remote::RemoteBlocks;
use crate::telemetry::traces::CallSpan;

/// Maximum number of connections that read parts for one tenant from one node. Each can keep a processor busy.
fn max_connections() -> usize {
    (crate::config::machine::cores() / 8).clamp(4, 16)
}
/// Maximum number of parts in one get.
pub(super) const MAX_PARTS: usize = 32;
/// A get takes waiting parts of this size before it leaves some to other connections, because each call costs processor time.
const MIN_CALL_BYTES: u64 = 4 << 20;
/// Maximum number of nodes that a get asks for one part.
const MAX_SOURCES: usize = 4;

/// Number of attempts to read a part for a session. A lost packet can make a node stall for a moment.
const REPLICA_ATTEMPTS: usize = 4;
/// Time to live of a copy of a block that only sessions keep. When they end, the copy is useless.
const SESSION_COPY_MS: u64 = 3_600_000;

/// What becomes of a part.
enum PartUse {
    Store(TransferReason),
    /// It only passes through to a client that has asked for this key: straight into its memory, or else through a slot.
    Relay(Option<Key>, Option<ClientMemory>),
}

/// The end of a transfer.
enum Arrival {
    /// The part is stored, or has not arrived.
    Read(ReadOutcome),
    /// The verified bytes are in this slot, or else in the client's memory.
    Relayed(Box<PartMeta>, Option<Reserved>),
}

impl Arrival {
    fn miss(reason: MissReason) -> Self {
        Self::Read(ReadOutcome::No(PartStatus::Miss, reason))
    }

    fn stored(self) -> ReadOutcome {
        if let Self::Read(outcome) = self { outcome } else { ReadOutcome::Again }
    }
}

/// Where the parts of a client's get are.
#[derive(Clone)]
pub(crate) struct RemoteGet {
    pub remote: Arc<RemoteBlocks>,
    /// The nodes to ask after those that advertise a block.
    pub likely: Arc<[MemberId]>,
    pub tenant: TenantId,
    pub handle: Handle,
    pub span: Option<CallSpan>,
}

/// A part that a get needs.
struct WantedPart {
    handle: Handle,
    id: PartId,
    /// The span of the get.
    span: Option<CallSpan>,
    why: PartUse,
    done: oneshot::Sender<Arrival>,
}

/// The parts that wait for one tenant, and the number of connections that read them.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<WantedPart>,
    connections: usize,
}

/// The transfers from one node.
#[derive(Default)]
pub(super) struct Transfers(Mutex<HashMap<TenantId, Queue>>);

impl Transfers {
    /// Adds a part. Returns whether the caller must start another connection.
    fn add(&self, tenant: TenantId, part: WantedPart) -> bool {
        let mut queues = self.0.lock();
        let queue = queues.entry(tenant).or_default();
        queue.waiting.push_back(part);
        let more = queue.connections < max_connections();
        queue.connections += usize::from(more);
        more
    }

    /// Takes the next parts, all of one handle. `None`: there are none, and the connection is not counted any more.
    fn take(&self, tenant: TenantId, blocks: &BlockStore) -> Option<Vec<WantedPart>> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(&tenant)?;
        let Some(first) = queue.waiting.pop_front() else {
            queue.connections -= 1;
            if queue.connections == 0 {
                queues.remove(&tenant);
            }
            return None;
        };
        // The other connections get their share.
        let group = usize::from(first.id.group.0);
        let size =
            blocks.views.any(first.handle.namespace).and_then(|known| Some(known.layout.groups.get(group)?.size.max()));
        let least = size.and_then(|size| MIN_CALL_BYTES.checked_div(size)).unwrap_or(1) as usize;
        let share = (queue.waiting.len() / queue.connections.max(1) + 1).max(least).min(MAX_PARTS);
        let handle = first.handle;
        let mut parts = vec![first];
        while parts.len() < share
            && let Some(next) = queue.waiting.pop_front_if(|part| part.handle == handle)
        {
            parts.push(next);
        }
        Some(parts)
    }

    /// Adds a part again for a connection that is counted already.
    fn add_again(&self, tenant: TenantId, part: WantedPart) {
        self.0.lock().entry(tenant).or_default().waiting.push_front(part);
    }
}

impl RemoteBlocks {
    /// Reads a part from another node.
    async fn transfer(
        self: Arc<Self>,
        node: Arc<RemoteNode>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
        span: Option<CallSpan>,
        why: PartUse,
    ) -> Arrival {
        let (done, outcome) = oneshot::channel();
        if node.transfers.add(tenant, WantedPart { handle, id, span, why, done }) {
            crate::tasks::spawn(self.read_queue(node, tenant));
        }
        // The sender is dropped if the connection fails.
        outcome.await.unwrap_or(Arrival::miss(MissReason::Unreachable))
    }

    /// Reads all bytes of a part from another node, unless this is being done already.
    async fn read_whole(
        self: &Arc<Self>,
        node: Arc<RemoteNode>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
    ) -> Fetched {
        let transfer = || {
            Arc::clone(self)
                .transfer(node, tenant, handle, id, None, PartUse::Store(TransferReason::Get))
                .map(Arrival::stored)
        };
        self.blocks.fetch_from_peer(&whole(id), transfer).await
    }

    /// As [`Self::read_whole`], but it repeats a late read while the node answers.
    async fn read_patiently(
        self: &Arc<Self>,
        source: MemberId,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
    ) -> Fetched {
        for _ in 0..REPLICA_ATTEMPTS {
            let Some(node) = self.cluster.node(source) else { break };
            if node.wait_until_prompt(&self.cluster).await.is_err() {
                break;
            }
            match self.read_whole(node, tenant, handle, id).await {
                Fetched::No(_, MissReason::Unreachable | MissReason::Late) if self.cluster.answers(source) => {}
                fetched => return fetched,
            }
        }
        Fetched::No(PartStatus::Miss, MissReason::Unreachable)
    }

    /// The nodes that probably have the `missing` blocks of a get: those of its lease, or those that advertise some of them.
    pub(crate) fn holders_of(&self, caller: Caller, lease: Option<LeaseId>, missing: &[Digest]) -> Vec<MemberId> {
        let mut holders = Vec::new();
        let mut add = |member| {
            if !holders.contains(&member) {
                holders.push(member);
            }
        };
        match lease.and_then(|id| self.lease(caller, id)) {
            Some(lease) => lease.holders.into_iter().for_each(|(member, _)| add(member)),
            None => {
                let (usable, index) = (self.cluster.usable(), &self.cluster.index);
                missing
                    .iter()
                    .rev()
                    .filter_map(|digest| index.holders(digest.into(), &usable).first().copied())
                    .for_each(add);
            }
        }
        holders
    }

    /// All nodes that send heartbeats. Those that advertise a block and those that answer come first.
    fn candidates(&self, digest: &Digest) -> Vec<MemberId> {
        let (holders, now) = (self.cluster.holders(PrefixHash::from(digest)), self.cluster.now());
        let mut nodes: Vec<_> = self.cluster.nodes.read().values().map(|node| (node.id, *node.health.lock())).collect();
        nodes.retain(|(_, health)| health.silent_for(now).is_some_and(|silent| silent < SILENT_AFTER));
        nodes.sort_by_key(|(member, health)| (!holders.contains(member), health.usable(now).is_none()));
        nodes.into_iter().map(|(member, _)| member).collect()
    }

    async fn read_queue(self: Arc<Self>, node: Arc<RemoteNode>, tenant: TenantId) {
        // The other parts of the get join the queue meanwhile.
        tokio::task::yield_now().await;
        let (cluster, mut connection) = (&self.cluster, node.calls.take(tenant));
        while let Some(mut parts) = node.transfers.take(tenant, &self.blocks) {
            // After one timeout, all parts that wait are misses at once.
            if node.health.lock().stalls() {
                continue;
            }
            let was_idle = connection.is_some();
            let mut open = match connection.take() {
                Some(open) => open,
                None => match node.connect(cluster, tenant, Patience::Brief).await {
                    Ok(open) => open,
                    Err(error) => {
                        tracing::debug!(node = %node.id, %error, "cannot read parts from another node");
                        node.failed(cluster);
                        continue;
                    }
                },
            };
            open.timeout = node.silence_limit(cluster, Patience::Brief);
            let Err(error) = read_parts(&self.blocks, &mut open, tenant, &mut parts, None).await else {
                connection = Some(open);
                continue;
            };
            // An idle connection may have been closed in the meantime.
            if !node.stalls_after(&error) && was_idle && matches!(error, CallError::Lost(_)) {
                parts.into_iter().rev().for_each(|part| node.transfers.add_again(tenant, part));
            } else {
                tracing::debug!(node = %node.id, ?error, "a get from another node has failed");
                node.failed(cluster);
            }
        }
        if let Some(connection) = connection {
            node.calls.give_back(tenant, connection);
        }
    }
}

impl RemoteGet {
    /// Asks one node after the other for a part, as long as `why` returns a use for it.
    async fn transfer(&self, id: PartId, mut why: impl FnMut() -> Option<PartUse>) -> Arrival {
        let Self { remote, likely, tenant, handle, span } = self;
        let mut sources = remote.cluster.holders(PrefixHash::from(&id.digest));
        sources.sort_by_key(|member| !likely.contains(member));
        let others = Vec::from_iter(likely.iter().filter(|member| !sources.contains(member)).copied());
        let mut arrival = Arrival::miss(MissReason::Unreachable);
        for member in sources.into_iter().chain(others).take(MAX_SOURCES) {
            let (Some(node), Some(why)) = (remote.cluster.node(member), why()) else { continue };
            arrival = Arc::clone(remote).transfer(node, *tenant, *handle, id, *span, why).await;
            if !matches!(arrival, Arrival::Read(ReadOutcome::No(PartStatus::Miss, _))) {
                break;
            }
        }
        arrival
    }

    /// Reads a part and keeps it in DRAM, unless this is being done already.
    pub(crate) async fn borrow(&self, read: &PartRead) -> Fetched {
        let (get, id) = (self.clone(), read.id);
        let transfer =
            || async move { get.transfer(id, || Some(PartUse::Store(TransferReason::Borrow))).await.stored() };
        self.remote.blocks.fetch_from_peer(read, transfer).await
    }

    /// Reads a whole part into a slot that only the result keeps.
    pub(crate) async fn relay(&self, read: &PartRead) -> Fetched {
        let blocks = &self.remote.blocks;
        let fetched = match self.transfer(read.id, || Some(PartUse::Relay(read.key.clone(), None))).await {
            Arrival::Relayed(meta, slot) => slot.and_then(|slot| pass_on(blocks, slot, *meta)),
            Arrival::Read(ReadOutcome::No(status, reason)) => Some(Fetched::No(status, reason)),
            Arrival::Read(_) => None,
        };
        let fetched = fetched.unwrap_or(Fetched::No(PartStatus::Miss, MissReason::Io));
        blocks.count(&fetched);
        fetched
    }

    /// Reads a whole part into the memory of a client, from the likeliest node. `None`: it must be read in another way.
    pub(crate) async fn relay_into(&self, read: &PartRead, memory: ClientMemory) -> Option<Box<PartMeta>> {
        let mut once = Some(PartUse::Relay(read.key.clone(), Some(memory)));
        let Arrival::Relayed(meta, _) = self.transfer(read.id, || once.take()).await else { return None };
        self.remote.blocks.served(Tier::Remote, meta.len.into());
        Some(meta)
    }
}

/// The properties of a part that another node needs to store it.
pub(crate) fn stored_part(blocks: &BlockStore, meta: &PartMeta) -> v1::StoredPart {
    let promised = blocks.inventory.promised(&meta.id);
    let expires_in_ms = match promised.map_or(0, |known| known.promise.lifetime.ends_ms) {
        Lifetime::NEVER => 0,
        // Only sessions keep the block.
        0 => SESSION_COPY_MS,
        ends_ms => ends_ms.saturating_sub(blocks.clock.steady_unix_ms()).max(1),
    };
    v1::StoredPart {
        key: Bytes::copy_from_slice(meta.key.as_bytes()),
        index: meta.index,
        parent_digest: meta.parent.map_or_else(Bytes::new, |parent| Bytes::copy_from_slice(parent.as_bytes())),
        expires_in_ms,
        history: blocks.sharing.history(&meta.id.digest),
    }
}

/// Reads all bytes of a part, whatever its version.
pub(crate) fn whole(id: PartId) -> PartRead {
    PartRead { id, key: None, offset: 0, length: 0, version: None }
}

/// A prefix that another node has offered.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfferedPrefix {
    /// The lease of the other node.
    pub(super) lease: LeaseId,
    pub(super) why: TransferReason,
}

/// Copies parts of an offered prefix. Returns whether this node has all of them now.
pub(super) async fn copy_parts(
    blocks: &Arc<BlockStore>,
    connection: &mut CallConnection,
    tenant: TenantId,
    handle: Handle,
    ids: &[PartId],
    offer: OfferedPrefix,
) -> Result<bool, CallError> {
    let wanted = ids.iter().map(|id| {
        let (done, outcome) = oneshot::channel();
        (WantedPart { handle, id: *id, span: None, why: PartUse::Store(offer.why), done }, outcome)
    });
    let (mut parts, outcomes): (Vec<_>, Vec<_>) = wanted.unzip();
    read_parts(blocks, connection, tenant, &mut parts, Some(offer)).await?;
    Ok(outcomes.into_iter().all(|mut outcome| matches!(outcome.try_recv(), Ok(Arrival::Read(ReadOutcome::Ready(..))))))
}

/// Gets parts. Removes those with an outcome from `parts`.
async fn read_parts(
    blocks: &Arc<BlockStore>,
    connection: &mut CallConnection,
    tenant: TenantId,
    parts: &mut Vec<WantedPart>,
    offer: Option<OfferedPrefix>,
) -> Result<(), CallError> {
    let mut damaged = get_parts(blocks, connection, tenant, parts, offer, true).await?;
    if !damaged.is_empty() {
        // The other node has not verified these parts. Now it does: it removes damaged copies, and reads others if it has them.
        get_parts(blocks, connection, tenant, &mut damaged, offer, false).await?;
    }
    Ok(())
}

/// Gets parts in one call, and removes them from `parts`. With `client_verifies`, this returns the parts that have arrived damaged, and
/// their callers still wait. Without it, a damaged part is a miss.
async fn get_parts(
    blocks: &Arc<BlockStore>,
    connection: &mut CallConnection,
    tenant: TenantId,
    parts: &mut Vec<WantedPart>,
    offer: Option<OfferedPrefix>,
    client_verifies: bool,
) -> Result<Vec<WantedPart>, CallError> {
    let item = |part: &WantedPart| v1::GetItem {
        digest: Bytes::copy_from_slice(part.id.digest.as_bytes()),
        group: u32::from(part.id.group.0),
        rank: u32::from(part.id.rank.0),
        ..Default::default()
    };
    // The parts can belong to several gets. The other node continues the trace of the first one that has a trace.
    let traceparent = parts.iter().find_map(|part| part.span).map(CallSpan::traceparent).unwrap_or_default();
    let request = v1::GetRequest {
        ctx: Some(v1::CallContext { traceparent, ..Default::default() }),
        handle: parts.first().map(|part| convert::handle_to_proto(part.handle)),
        items: parts.iter().map(item).collect(),
        lease_id: offer.map_or(0, |offer| offer.lease.0),
        client_verifies,
        accepts_frames: true,
        ..Default::default()
    };
    let mut damaged = Vec::new();
    let call = connection.begin(Message::Get(request), None, connection.timeout).await?;
    // A get is answered only with its last part, and waking its task for each one would cost as much as the copies.
    let mut in_client = Vec::new();
    let announce = |(done, outcome): (oneshot::Sender<Arrival>, Arrival)| drop(done.send(outcome));
    let result = loop {
        let Some(part) = parts.first_mut() else { break Ok(damaged) };
        if !matches!(part.why, PartUse::Relay(_, Some(_))) {
            // This part may wait for a slot, which must not delay the gets that are complete.
            in_client.drain(..).for_each(announce);
        }
        let outcome = match read_part(blocks, connection, call, tenant, part).await {
            Ok(outcome) => outcome,
            Err(error) => break Err(error),
        };
        let part = parts.remove(0);
        match outcome {
            Arrival::Read(ReadOutcome::No(_, MissReason::Quarantined)) if client_verifies => damaged.push(part),
            Arrival::Relayed(_, None) => in_client.push((part.done, outcome)),
            // If nobody waits any more, the part is stored all the same.
            _ => drop(part.done.send(outcome)),
        }
    };
    in_client.into_iter().for_each(announce);
    result
}

/// The memory that receives a part.
enum PartMemory<'a> {
    Slot(Reserved),
    Client(&'a mut ClientMemory),
    /// The bytes are skipped, and this is the result.
    None(PartStatus, MissReason),
}

/// A part of which some replies have arrived.
struct ArrivingPart<'a> {
    meta: PartMeta,
    memory: PartMemory<'a>,
    at: usize,
    sums: RunningSums,
}

impl ArrivingPart<'_> {
    /// Adds the bytes of a reply: its payload, and then its compressed frames.
    async fn add(&mut self, from: &mut FrameReader, payload: usize, frames: &[u8]) -> Result<(), CallError> {
        let (len, start, damaged) = (self.meta.len as usize, self.at, |_| violation("a compressed frame is damaged"));
        self.at += payload;
        if self.at > len {
            return Err(violation("a part is longer than announced"));
        }
        match &mut self.memory {
            PartMemory::None(..) => from.skip(payload).await?,
            PartMemory::Slot(slot) => {
                let memory = slot.bytes_mut().map_err(|_| violation("a slot is in use"))?;
                from.payload(&mut memory[start..self.at], |_| {}).await?;
                for frame in Frames(frames) {
                    self.at += frame
                        .and_then(|frame| frame.decode(Isa::best(), &mut memory[self.at..]))
                        .map_err(damaged)?
                        .len();
                }
                self.sums.add(&memory[start..self.at]);
            }
            PartMemory::Client(memory) => {
                let mut is_open = memory.receive(from, start, payload, &mut self.sums).await?;
                for frame in Frames(frames) {
                    // The decoder must not work in memory that the client can change.
                    let mut buffer = vec![0; FRAME_BYTES.min(len - self.at)];
                    let bytes = frame.and_then(|frame| frame.decode(Isa::best(), &mut buffer)).map_err(damaged)?;
                    self.sums.add(bytes);
                    is_open &= memory.write(self.at, bytes);
                    self.at += bytes.len();
                }
                if !is_open {
                    self.memory = PartMemory::None(PartStatus::Miss, MissReason::Cancelled);
                }
            }
        }
        Ok(())
    }
}

/// The next reply of a get with the length of its payload, or the reason of a miss.
async fn next_reply(
    connection: &mut CallConnection,
    call: u64,
) -> Result<Result<(v1::GetReply, usize), MissReason>, CallError> {
    let (envelope, payload) = connection.next(call).await?;
    let reply = match envelope {
        v1::Envelope { error: Some(detail), .. } => return Err(CallError::Refused(Box::new(detail))),
        v1::Envelope { message: Some(Message::GetReply(reply)), .. } => reply,
        _ => return Err(violation("the answer to a get has the wrong type")),
    };
    if matches!(convert::status_from_proto(reply.status), Ok(PartStatus::Hit)) {
        return Ok(Ok((reply, payload)));
    }
    connection.frames.skip(payload).await?;
    Ok(Err(convert::reason_opt_from_proto(reply.reason).unwrap_or(MissReason::Evicted)))
}

/// Reads one part. The first reply has its properties, each reply the next bytes.
async fn read_part(
    blocks: &Arc<BlockStore>,
    connection: &mut CallConnection,
    call: u64,
    tenant: TenantId,
    part: &mut WantedPart,
) -> Result<Arrival, CallError> {
    let (mut reply, mut payload) = match next_reply(connection, call).await? {
        Ok(first) => first,
        Err(reason) => return Ok(Arrival::miss(reason)),
    };
    let meta =
        meta(blocks, part, tenant, &reply).ok_or_else(|| violation("the first reply for a part is incomplete"))?;
    let memory = match &mut part.why {
        PartUse::Relay(key, _) if key.as_ref() != Some(&meta.key) => {
            PartMemory::None(PartStatus::Miss, MissReason::Quarantined)
        }
        PartUse::Relay(_, Some(memory)) if memory.buffer.len() < meta.len as usize => {
            PartMemory::None(PartStatus::Miss, MissReason::Layout)
        }
        PartUse::Relay(_, Some(memory)) => PartMemory::Client(memory),
        // This waits for memory of this node only. The other node releases its memory after half a second.
        _ => match blocks.slot_for_transfer(tenant, meta.len).await {
            Some(slot) => PartMemory::Slot(slot),
            None => PartMemory::None(PartStatus::Throttled, MissReason::Late),
        },
    };
    let history = reply.stored.as_ref().map_or(0, |stored| stored.history);
    let mut arriving = ArrivingPart { meta, memory, at: 0, sums: RunningSums::default() };
    loop {
        arriving.add(&mut connection.frames, payload, &reply.frames).await?;
        if reply.last {
            break;
        }
        (reply, payload) = match next_reply(connection, call).await? {
            Ok(next) => next,
            Err(reason) => return Ok(Arrival::miss(reason)),
        };
    }
    let ArrivingPart { meta, memory, at, sums } = arriving;
    let slot = match memory {
        PartMemory::None(status, reason) => return Ok(Arrival::Read(ReadOutcome::No(status, reason))),
        PartMemory::Slot(slot) => Some(slot),
        PartMemory::Client(_) => None,
    };
    if at != meta.len as usize || sums.finish() != meta.sums {
        tracing::error!(part = ?meta.id, "a part of another node has arrived damaged");
        return Ok(Arrival::miss(MissReason::Quarantined));
    }
    match (slot, &mut part.why) {
        (Some(slot), PartUse::Store(why)) => {
            let outcome = blocks.receive(slot, meta, Tier::Remote, *why).await;
            blocks.sharing.adopt_history(&part.id.digest, history);
            Ok(Arrival::Read(outcome))
        }
        (slot, _) => Ok(Arrival::Relayed(Box::new(meta), slot)),
    }
}

fn violation(what: &'static str) -> CallError {
    std::io::Error::new(std::io::ErrorKind::InvalidData, what).into()
}

fn meta(blocks: &BlockStore, part: &WantedPart, tenant: TenantId, reply: &v1::GetReply) -> Option<PartMeta> {
    let stored = reply.stored.as_ref()?;
    let lifetime = match stored.expires_in_ms {
        0 => Lifetime::FOREVER,
        left => Lifetime::until(blocks.clock.steady_unix_ms() + left),
    };
    Some(PartMeta {
        id: part.id,
        tenant,
        handle: part.handle,
        key: Key::new(&stored.key).ok()?,
        version: convert::version_from_proto(reply.version)?,
        durability: Durability::Cached,
        retained_by: RetainedBy::Caller,
        lifetime,
        index: stored.index,
        parent: Digest::from_slice(&stored.parent_digest).ok(),
        len: u32::try_from(reply.part_bytes).ok()?,
        sums: ChunkSums::from_slice(&reply.crc32),
    })
}

#[cfg(test)]
mod tests;
