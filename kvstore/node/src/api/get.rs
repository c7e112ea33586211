//! Get: the check of a request, and one loop that streams its parts over gRPC or the block protocol. [`crate::read`] chooses their tiers.
//!
//! The server reads parts before the transport needs them, as far as the budget of the instance allows. A client that does not
//! read cannot keep memory of the arena: after `MAX_HELD` the server releases the parts, and reads them again when the client
//! continues.

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use kvkeep_codec::Encoding;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{
    Digest, Error, GroupId, Handle, Key, LeaseId, MissReason, PartId, PartMeta, PartStatus, RankId, Result,
    SUM_CHUNK_BYTES, Tier,
};
use kvkeep_proto::v1;
use kvkeep_store::get::{Compare, Fetched, PartRead};
use kvkeep_store::{BlockStore, Caller, failpoint};
use kvkeep_tiers::dram::Pinned;
use kvkeep_wire::convert;
use tokio_util::sync::CancellationToken;

use super::load_meter::LoadMeter;
use super::{Api, ApiCall, narrow};
use crate::clients::admission::RunningTransfer;
use crate::clients::read_budget::{Charge, ReadBudget};
use crate::cluster::stored_part;
use crate::read::{ReadPath, ReadPlan, WantedParts};
use crate::telemetry::Telemetry;

/// Maximum number of parts that a get reads from each drive at the same time.
const MAX_PARTS_AHEAD: usize = 64;
/// How long a get holds memory of the arena while its client reads nothing.
const MAX_HELD: Duration = Duration::from_millis(500);

/// A client that reads less per second, as long as the server waits for it, does not keep others from being admitted.
const SLOW_CLIENT_BYTES_PER_S: f64 = (32 << 20) as f64;

/// A get that was checked.
pub struct Get {
    /// Its call.
    pub call: ApiCall,
    /// Namespace and weights version.
    pub handle: Handle,
    /// The namespace of the handle.
    pub namespace: Arc<NamespaceRecord>,
    /// Whether the handle has the current weights version of its namespace. If not, every part is a miss.
    pub current: bool,
    /// The lease on the blocks, if the client has one.
    pub lease: Option<LeaseId>,
    /// The parts, in the order of the request.
    pub reads: Arc<[PartRead]>,
    /// Maximum data of one reply, in bytes.
    pub chunk_bytes: usize,
    /// Whether the client compares the bytes with their checksums.
    pub client_verifies: bool,
    /// How the data is compressed. Only other nodes get compressed data.
    pub encoding: Encoding,
    /// The cards through which another node may read the parts itself.
    pub rdma_cards: Vec<u32>,
    /// Makes spill, placement and repair give way.
    _running: Option<kvkeep_rate::RunningGet>,
}

impl Api {
    /// Maximum number of parts that a get reads at the same time.
    pub fn parts_ahead(&self) -> usize {
        MAX_PARTS_AHEAD * self.config.nvme.drives() as usize
    }

    /// Checks a get.
    pub fn get(&self, call: ApiCall, request: v1::GetRequest) -> Result<Get> {
        self.config.limits.keys_within(request.items.len())?;
        let handle = convert::handle_from_proto(request.handle)?;
        let (namespace, current) = match call.is_node {
            // Another node can also read the token ids of sessions.
            true => {
                let namespace = self.blocks.views.get(call.caller.tenant, handle.namespace)?;
                let current = namespace.weights_version == handle.weights_version;
                (namespace, current)
            }
            false => self.blocks.namespace_of(call.caller, handle)?,
        };
        let lease = convert::lease_from_proto(request.lease_id);
        if let Some(id) = lease
            && self.cluster.as_ref().and_then(|cluster| cluster.remote.lease(call.caller, id)).is_none()
        {
            // Other nodes copy blocks under a lease of this node.
            let holder = if call.is_node { Caller::node(call.caller.tenant) } else { call.caller };
            self.blocks.leases.check_lease(holder, id)?;
        }
        let digests = match call.is_node {
            true => request.items.iter().map(|item| Digest::from_slice(&item.digest)).collect::<Result<_>>()?,
            false => self.blocks.digests(call.caller, handle, request.items.iter().map(|i| &i.key[..])),
        };
        let read = |(item, digest): (&v1::GetItem, &Digest)| {
            let (group, rank) = (GroupId(narrow("group", item.group)?), RankId(narrow("rank", item.rank)?));
            Ok(PartRead {
                id: PartId { digest: *digest, group, rank },
                key: (!call.is_node).then(|| Key::new(&item.key)).transpose()?,
                offset: item.offset,
                length: item.length,
                version: convert::version_from_proto(item.version),
            })
        };
        let reads = request.items.iter().zip(&digests).map(read).collect::<Result<_>>()?;
        let max_chunk = self.config.limits.max_chunk_bytes;
        let chunk = if request.chunk_bytes == 0 { max_chunk } else { request.chunk_bytes.clamp(4096, max_chunk) };
        let (chunk_bytes, client_verifies) = (chunk as usize, request.client_verifies);
        let accepts_frames = call.is_node && request.accepts_frames;
        let encoding = if accepts_frames { Encoding::Exact(self.config.cluster.codec) } else { Encoding::RAW };
        // Frames are a part of the envelope, which is limited.
        let chunk_bytes =
            if encoding == Encoding::RAW { chunk_bytes } else { chunk_bytes.min(kvkeep_codec::FRAME_BYTES) };
        let may_lend = call.is_node && client_verifies && !self.blocks.views.is_confidential(handle.namespace);
        let rdma_cards = if may_lend { request.rdma_cards } else { Vec::new() };
        // Another node names a lease only when it copies a spilled prefix.
        let _running = (!call.is_node || lease.is_none()).then(|| self.blocks.gets.begin());
        Ok(Get {
            call,
            handle,
            namespace,
            current,
            lease,
            reads,
            chunk_bytes,
            client_verifies,
            encoding,
            rdma_cards,
            _running,
        })
    }
}

impl Get {
    /// Begins to measure this get.
    pub fn meter(&self, telemetry: &Arc<Telemetry>) -> LoadMeter {
        LoadMeter::start(telemetry, &self.call, self.handle, &self.namespace, &self.reads)
    }

    /// How much of a part the server verifies. A client cannot verify chunks of which it gets only a piece.
    fn compare(&self, read: &PartRead) -> Compare {
        let has_whole_chunks = (read.offset | read.length).is_multiple_of(SUM_CHUNK_BYTES as u64);
        if self.client_verifies && has_whole_chunks { Compare::None } else { Compare::First(self.chunk_bytes) }
    }

    /// Decides which tiers the parts are read from.
    pub fn plan(&self, reads: &ReadPath) -> ReadPlan {
        let wanted = WantedParts { handle: self.handle, lease: self.lease, reads: &self.reads };
        reads.plan(self.call.read(), wanted, &self.namespace.layout)
    }

    /// The budgets for the parts of this get.
    pub fn budget(&self, api: &Api) -> ReadBudget {
        let rank = self.reads.first().map_or(RankId(0), |read| read.id.rank);
        api.clients.read_budgets.of(self.call.caller.instance, rank, self.call.caller.tenant)
    }

    /// Counts an access to each block. That of another node was counted at its lookup.
    pub fn count(&self, store: &BlockStore) {
        if self.call.is_node {
            return;
        }
        // The parts of one block are neighbours in the list.
        let blocks = self.reads.chunk_by(|a, b| a.id.digest == b.id.digest).map(|parts| &parts[0].id.digest);
        let ApiCall { caller, context, .. } = &self.call;
        store.touch(*caller, &context.request_id, self.lease, &context.info, blocks);
    }
}

/// The client accepts no more replies: it has disconnected, or the call has failed.
#[derive(Debug)]
pub struct Closed;

/// Sends the replies of one get.
pub trait GetReplySink: Send {
    /// Waits until the transport accepts a reply. The future can be dropped and the function called again.
    fn ready(&mut self) -> impl Future<Output = Result<(), Closed>> + Send;

    /// Sends a reply, with a range of a part if it has data. `last`: it is the last reply of the call.
    fn send(
        &mut self,
        reply: v1::GetReply,
        data: Option<(&Pinned, Range<usize>)>,
        last: bool,
    ) -> impl Future<Output = Result<(), Closed>> + Send;

    /// Lends a part to a node that reads it with RDMA. `None`: its bytes must be sent.
    fn lend(&mut self, _part: &Pinned) -> Option<v1::RdmaLocation> {
        None
    }

    /// Ends the call with an error.
    fn fail(&mut self, error: Error) -> impl Future<Output = ()> + Send;
}

/// Serves a get of at least one part. It sends the parts in the order of the request, each in chunks. At the deadline, the
/// parts that were sent are valid, and each of the others gets a miss.
///
/// # Errors
/// `Closed` if the client did not accept all replies.
pub async fn serve(
    api: &Arc<Api>,
    get: Get,
    stop: &CancellationToken,
    replies: &mut impl GetReplySink,
) -> Result<(), Closed> {
    let replies = &mut Measured { meter: get.meter(&api.telemetry), sink: replies };
    let mut late = std::pin::pin!(tokio::time::sleep_until(get.call.deadline));
    let mut parts = PartSender::start(api, get);
    while parts.next < parts.total() {
        let part = tokio::select! {
            biased;
            () = stop.cancelled() => Err(MissReason::Cancelled),
            () = &mut late => Err(MissReason::Late),
            part = parts.next(replies) => Ok(part?),
        };
        match part {
            Ok(part) => parts.send(part, replies).await?,
            Err(reason) => return parts.miss_rest(reason, replies).await,
        }
    }
    Ok(())
}

/// Measures the replies of a get, and passes them on.
struct Measured<'a, S> {
    meter: LoadMeter,
    sink: &'a mut S,
}

impl<S: GetReplySink> GetReplySink for Measured<'_, S> {
    async fn ready(&mut self) -> Result<(), Closed> {
        let _wait = self.meter.wait_for_client();
        self.sink.ready().await
    }

    async fn send(
        &mut self,
        reply: v1::GetReply,
        data: Option<(&Pinned, Range<usize>)>,
        last: bool,
    ) -> Result<(), Closed> {
        self.meter.reply(&reply);
        let _wait = self.meter.wait_for_client();
        self.sink.send(reply, data, last).await
    }

    fn lend(&mut self, part: &Pinned) -> Option<v1::RdmaLocation> {
        self.sink.lend(part)
    }

    async fn fail(&mut self, error: Error) {
        self.sink.fail(error).await;
    }
}

/// A part that was read. Its bytes count for the budget until it is dropped.
struct FetchedPart {
    fetched: Fetched,
    _charge: Charge,
}

/// The data that all reads of one get share.
struct Source {
    api: Arc<Api>,
    budget: ReadBudget,
    get: Get,
    plan: ReadPlan,
}

impl Source {
    /// Reads a part, or the rest of it.
    async fn fetch(&self, item: usize, rest: Option<PartRead>, charge: Charge) -> FetchedPart {
        let read = rest.unwrap_or_else(|| self.get.reads[item].clone());
        let fetched = if self.get.current {
            // If the server verifies the part, this verifies the first chunk. Each further one is verified before it is sent.
            let compare = self.get.compare(&read);
            self.api.reads.fetch(&self.plan, read, compare).await
        } else {
            self.api.blocks.counters.missed(MissReason::Weights);
            Fetched::No(PartStatus::Miss, MissReason::Weights)
        };
        FetchedPart { fetched, _charge: charge }
    }
}

/// Reads the parts of a get in the order of the request, before the transport needs them.
struct PartSender {
    source: Arc<Source>,
    /// The item that is sent next.
    next: usize,
    /// The rest of this item, if a part of it was sent.
    rest: Option<PartRead>,
    /// `None`: the client is slow, so this get does not keep others from being admitted.
    transfer: Option<RunningTransfer>,
    /// The parts from `next` on. `None`: no part is held.
    ahead: Option<Pin<Box<dyn Stream<Item = FetchedPart> + Send>>>,
    /// How long the get has waited for its client.
    client_wait: Duration,
    /// Sent bytes.
    moved: u64,
}

impl PartSender {
    /// Begins a get, and counts its accesses.
    fn start(api: &Arc<Api>, get: Get) -> Self {
        if get.current {
            get.count(&api.blocks);
        }
        let plan = get.plan(&api.reads);
        let budget = get.budget(api);
        let transfer = Some(api.clients.admission.begin_get(get.call.caller.tenant, plan.all_in_dram));
        let source = Arc::new(Source { api: Arc::clone(api), budget, get, plan });
        Self { source, next: 0, rest: None, transfer, ahead: None, client_wait: Duration::ZERO, moved: 0 }
    }

    fn total(&self) -> usize {
        self.source.get.reads.len()
    }

    /// Reads the parts from the next item on. Their bytes are charged to the budget one after the other, so that the next
    /// part to send never waits for a later one.
    fn read_ahead(&self) -> Pin<Box<dyn Stream<Item = FetchedPart> + Send>> {
        let (charging, fetching, mut rest) = (Arc::clone(&self.source), Arc::clone(&self.source), self.rest.clone());
        let charge = move |item| {
            let source = Arc::clone(&charging);
            async move { (item, source.budget.charge(u64::from(source.plan.sizes[item])).await) }
        };
        let fetch = move |(item, charge)| {
            let (source, rest) = (Arc::clone(&fetching), rest.take());
            async move { source.fetch(item, rest, charge).await }
        };
        stream::iter(self.next..self.total()).then(charge).map(fetch).buffered(self.source.api.parts_ahead()).boxed()
    }

    /// Returns the next part when the transport accepts it. The future can be dropped and the function called again.
    async fn next(&mut self, replies: &mut impl GetReplySink) -> Result<FetchedPart, Closed> {
        self.hold_during(replies.ready()).await?;
        let ahead = self.ahead.take().unwrap_or_else(|| self.read_ahead());
        self.ahead.insert(ahead).next().await.ok_or(Closed)
    }

    /// Waits for a step of the transport. If it takes long, the parts that were read for later are released.
    async fn hold_during<T>(&mut self, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        let began = std::time::Instant::now();
        if let Ok(done) = tokio::time::timeout(MAX_HELD, &mut step).await {
            self.client_wait += began.elapsed();
            let moved = self.moved as f64;
            if self.client_wait >= MAX_HELD && moved < self.client_wait.as_secs_f64() * SLOW_CLIENT_BYTES_PER_S {
                self.transfer = None;
            }
            return done;
        }
        (self.ahead, self.transfer) = (None, None);
        step.await
    }

    /// Sends a part, a hit in chunks. If the client stops to read in the middle of it, the rest is read and sent later.
    async fn send(&mut self, part: FetchedPart, replies: &mut impl GetReplySink) -> Result<(), Closed> {
        let FetchedPart { fetched, _charge } = part;
        let (item, is_last) = (self.next, self.next + 1 == self.total());
        self.next = item + 1;
        let first = self.rest.take().is_none();
        let (part, meta, range, tier, mut compared) = match fetched {
            Fetched::Hit { part, meta, range, tier, compared } => (part, meta, range, tier, compared),
            Fetched::No(status, reason) => {
                return self.hold_during(replies.send(no_hit(item, status, reason), None, is_last)).await;
            }
            Fetched::Bad(error) => {
                replies.fail(error).await;
                return Err(Closed);
            }
        };
        failpoint::at("get.fetched");
        let source = Arc::clone(&self.source);
        let (start, end) = (range.start, range.end);
        let mut head = first.then(|| v1::GetReply {
            stored: source.get.call.is_node.then(|| stored_part(&source.api.blocks, &meta)),
            ..hit_reply(item, &meta, tier, start)
        });
        if range.len() == part.len()
            && let Some(location) = replies.lend(&part)
            && let Some(head) = head.take()
        {
            self.moved += part.len() as u64;
            let reply = v1::GetReply { rdma: Some(location), last: true, ..head };
            return self.hold_during(replies.send(reply, None, is_last)).await;
        }
        for chunk in chunks(range, source.get.chunk_bytes) {
            if chunk.start > start {
                let Ok(ready) = tokio::time::timeout(MAX_HELD, replies.ready()).await else {
                    let (offset, length) = (chunk.start as u64, (end - chunk.start) as u64);
                    let read = source.get.reads[item].clone();
                    self.rest = Some(PartRead { offset, length, version: Some(meta.version), ..read });
                    (self.next, self.ahead, self.transfer) = (item, None, None);
                    return Ok(());
                };
                ready?;
            }
            if !source.api.blocks.compare_to(&part, &meta, &mut compared, chunk.end) {
                // The client drops the chunks that it has received. The next get can use the copy on NVMe.
                source.api.blocks.drop_bad_copy(&meta.id, part.slot());
                source.api.blocks.counters.missed(MissReason::Quarantined);
                return replies.send(miss(item, MissReason::Quarantined), None, is_last).await;
            }
            let mut reply = head.take().unwrap_or_else(|| v1::GetReply {
                item: item as u32,
                status: v1::PartStatus::Hit as i32,
                ..Default::default()
            });
            (reply.offset, reply.last) = (chunk.start as u64, chunk.end == end);
            self.moved += chunk.len() as u64;
            reply.frames = compressed(source.get.encoding, &part[chunk.clone()]).into();
            let (last, data) = (is_last && reply.last, reply.frames.is_empty().then_some((&part, chunk)));
            self.hold_during(replies.send(reply, data, last)).await?;
            failpoint::at("get.chunk_sent");
        }
        Ok(())
    }

    /// Ends the call with a miss for each item that was not sent.
    async fn miss_rest(mut self, reason: MissReason, replies: &mut impl GetReplySink) -> Result<(), Closed> {
        self.ahead = None;
        for item in self.next..self.total() {
            self.source.api.blocks.counters.missed(reason);
            replies.send(miss(item, reason), None, item + 1 == self.total()).await?;
        }
        Ok(())
    }
}

/// The frames of a chunk. Empty if it is sent as it is.
fn compressed(encoding: Encoding, chunk: &[u8]) -> Vec<u8> {
    if !kvkeep_codec::shrinks(encoding, chunk) {
        return Vec::new();
    }
    let mut frames = vec![0; kvkeep_codec::max_encoded_len(chunk.len())];
    let len = kvkeep_codec::encode(encoding, chunk, &mut frames);
    frames.truncate(len);
    frames
}

/// The reply for a miss.
pub fn miss(item: usize, reason: MissReason) -> v1::GetReply {
    no_hit(item, PartStatus::Miss, reason)
}

/// The reply for an item that is not a hit.
pub fn no_hit(item: usize, status: PartStatus, reason: MissReason) -> v1::GetReply {
    v1::GetReply {
        item: item as u32,
        status: convert::status_to_proto(status),
        reason: convert::reason_opt_to_proto(Some(reason)),
        last: true,
        ..Default::default()
    }
}

/// The reply with the first chunk of a hit, without the data.
pub fn hit_reply(item: usize, meta: &PartMeta, tier: Tier, offset: usize) -> v1::GetReply {
    v1::GetReply {
        item: item as u32,
        status: convert::status_to_proto(PartStatus::Hit),
        offset: offset as u64,
        part_bytes: u64::from(meta.len),
        version: meta.version.0,
        crc32: meta.sums.as_slice().to_vec(),
        tier: convert::tier_to_proto(tier),
        ..Default::default()
    }
}

/// Cuts a range into chunks.
fn chunks(range: Range<usize>, chunk_bytes: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(chunk_bytes.max(1)).map(move |at| at..(at + chunk_bytes).min(end))
}
