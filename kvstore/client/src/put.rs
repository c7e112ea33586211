//! `put` stores blocks in three steps: reserve, write and commit. The server answers the reserve before any bytes are
//! sent. The bytes then go straight from the buffers of the caller to the socket, and their checksums are computed on
//! the way. A short put is a single call: to send bytes that the server already has costs less than a round trip.

mod data;
mod write;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_core::ids::{GroupId, RankId, Version};
use kvkeep_core::{ChunkSums, Durability, ErrorKind as CoreKind, Tier};
use kvkeep_memory::cold_sums::cold_sums;
use kvkeep_memory::values;
use kvkeep_proto::v1;
use kvkeep_proto::v1::part_answer::Answer;
use kvkeep_wire::frame::MAX_SUM_BYTES;

pub use self::data::PutData;
pub(crate) use self::data::ReservedPart;
use self::write::{PartWriter, frame};
use crate::block_protocol::conn::Conn;
use crate::block_protocol::pool::PooledConnection;
use crate::call::Call;
use crate::connection::Greeting;
use crate::convert::{self, Retention};
use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::region::MemorySlice;
use crate::transport::{BlockRequest as _, Safety, Tries, bounded};
use crate::value_layouts::ValueLayouts;

/// Time limit for giving reservations back after a failed put. The server also frees them by itself later.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// Blocks to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put<D = Bytes> {
    /// Key of the block before the first one. `None` if the prefix starts here.
    pub parent: Option<Bytes>,
    /// Index of the first block in its prefix.
    pub first_block: u32,
    /// The blocks in the order of the prefix, unless `unordered` is set.
    pub blocks: Vec<PutBlock<D>>,
    /// Durability at which the put is acknowledged. `None` is `cached`.
    pub durability: Option<Durability>,
    /// Behaviour if a tier is full.
    pub retention: Retention,
    /// The blocks are no prefix. The eviction policy handles each one separately.
    pub unordered: bool,
    /// Time to live, or `None` for no limit.
    pub ttl: Option<Duration>,
    /// Priority for the eviction policy. Blocks with higher values stay longer.
    pub priority: i32,
}

impl<D> Default for Put<D> {
    fn default() -> Self {
        Self {
            parent: None,
            first_block: 0,
            blocks: Vec::new(),
            durability: None,
            retention: Retention::default(),
            unordered: false,
            ttl: None,
            priority: 0,
        }
    }
}

impl<D> Put<D> {
    /// Returns the parts of all blocks in their order.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &PutPart<D>> {
        self.blocks.iter().flat_map(|block| &block.parts)
    }

    /// Returns the key of the block before the one with this index in the list.
    pub(crate) fn parent_of(&self, index: usize) -> Option<Bytes> {
        match index {
            0 => self.parent.clone(),
            _ if self.unordered => None,
            index => Some(self.blocks[index - 1].key.clone()),
        }
    }
}

impl Put<MemorySlice> {
    /// Returns a put of some of the blocks, whose parts were copied to `places`.
    pub(crate) fn staged(&self, blocks: Range<usize>, places: Vec<MemorySlice>) -> Self {
        let mut places = places.into_iter();
        let moved = |(part, place): (&PutPart<MemorySlice>, MemorySlice)| PutPart {
            data: place.with_values(part.data.values.clone()),
            ..*part
        };
        let staged = |block: &PutBlock<MemorySlice>| PutBlock {
            key: block.key.clone(),
            parts: block.parts.iter().zip(&mut places).map(moved).collect(),
            token_ids: block.token_ids.clone(),
        };
        Self {
            parent: self.parent_of(blocks.start),
            first_block: self.first_block.saturating_add(blocks.start as u32),
            blocks: self.blocks[blocks].iter().map(staged).collect(),
            ..*self
        }
    }
}

/// One block with the parts that this caller has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutBlock<D = Bytes> {
    /// Key of the block.
    pub key: Bytes,
    /// Parts of the block.
    pub parts: Vec<PutPart<D>>,
    /// Token ids of the block, for watchers of events. Can be empty.
    pub token_ids: Vec<u32>,
}

/// One part and its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutPart<D = Bytes> {
    /// Number of the KV-cache group in the layout.
    pub group: GroupId,
    /// Rank in the group, for example a tensor-parallel rank.
    pub rank: RankId,
    /// The bytes. They are sent without a copy.
    pub data: D,
}

impl<D> Default for PutBlock<D> {
    fn default() -> Self {
        Self { key: Bytes::new(), parts: Vec::new(), token_ids: Vec::new() }
    }
}

impl<D: PutData> PutBlock<D> {
    /// Returns a block with one part, for group 0 and rank 0.
    pub fn of(key: Bytes, data: D) -> Self {
        Self { key, parts: vec![PutPart { group: GroupId(0), rank: RankId(0), data }], token_ids: Vec::new() }
    }

    /// Returns the bytes of all parts.
    pub(crate) fn byte_count(&self) -> u64 {
        self.parts.iter().map(|part| part.data.byte_count()).sum()
    }

    fn to_proto<'a>(&'a self, layouts: &mut ValueLayouts<'a>) -> v1::PutBlock {
        v1::PutBlock {
            key: self.key.clone(),
            parts: self
                .parts
                .iter()
                .map(|p| v1::PutPart {
                    group: u32::from(p.group.0),
                    rank: u32::from(p.rank.0),
                    length: p.data.byte_count(),
                    value_layout: layouts.add(p.data.value_layout()),
                })
                .collect(),
            token_ids: self.token_ids.clone(),
        }
    }
}

/// Result of one part of a put.
#[derive(Clone, Debug)]
pub enum PartOutcome {
    /// The bytes are stored and acknowledged.
    Stored {
        /// Version of the stored bytes.
        version: Version,
        /// Durability that the part has now.
        durability: Durability,
    },
    /// The part was stored before. Its old bytes are kept.
    AlreadyPresent {
        /// Tier of the part, if it is known.
        tier: Option<Tier>,
        /// Durability of the part.
        durability: Durability,
        /// Version of the part.
        version: Option<Version>,
    },
    /// Another client is writing the part.
    InProgressElsewhere {
        /// Time after which to check again.
        retry_after: Duration,
    },
    /// The part is not stored.
    Refused(Error),
}

impl PartOutcome {
    /// Whether the store has the part at the requested durability.
    pub fn is_kept(&self) -> bool {
        matches!(self, Self::Stored { .. } | Self::AlreadyPresent { .. })
    }

    /// Whether the part was refused because it contains NaN or infinity, see [`MemorySlice::with_values`].
    pub fn is_not_finite(&self) -> bool {
        matches!(self, Self::Refused(error) if error.context().any(|(name, _)| name == values::NOT_FINITE_FIELD))
    }
}

/// A put in progress.
struct PutCall<'a, D> {
    put: &'a Put<D>,
    call: &'a Call,
    tries: Tries<'a>,
    /// Leases on the parts that were already present, until the put ends.
    leases: Vec<u64>,
}

impl Namespace {
    /// Stores blocks. Returns one result per part, in the order of blocks and their parts.
    ///
    /// An error means that this call stored nothing. If it stored some parts, the others are [`PartOutcome::Refused`].
    /// If the server is unreachable, all parts are refused, or the call fails if [`crate::OnUnreachable::Errors`] is
    /// configured.
    pub async fn put(&self, put: &Put, call: &Call) -> Result<Vec<PartOutcome>> {
        self.store_bytes(put, call).await
    }

    /// Stores blocks from regions. On the Unix socket, the server copies the bytes in a single call. On other
    /// transports, the client sends them as in [`Self::put`]. If the memory is on a GPU, all
    /// slices must be on the same one, and [`Call::order`] says when the GPU copies the blocks.
    ///
    /// # Errors
    /// See [`Self::put`].
    pub async fn put_from(&self, put: &Put<MemorySlice>, call: &Call) -> Result<Vec<PartOutcome>> {
        if put.parts().any(|part| part.data.is_on_device()) {
            self.put_from_device(put, call).await
        } else if put.parts().all(|part| part.data.is_shared()) {
            self.store_shared(put, call).await
        } else {
            self.put_from_unshared(put, call).await
        }
    }

    fn store_bytes<'a>(&'a self, put: &'a Put, call: &'a Call) -> BoxFuture<'a, Result<Vec<PartOutcome>>> {
        Box::pin(self.store(put, call))
    }

    fn store_shared<'a>(
        &'a self,
        put: &'a Put<MemorySlice>,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<PartOutcome>>> {
        Box::pin(self.store(put, call))
    }

    pub(crate) async fn store<D: PutData + Clone + 'static>(
        &self,
        put: &Put<D>,
        call: &Call,
    ) -> Result<Vec<PartOutcome>> {
        let shared = &self.client.shared;
        let parts = put.parts().count();
        let mut outcomes = Vec::with_capacity(parts);
        let mut state = PutCall { put, call, tries: shared.begin(call), leases: Vec::new() };
        let mut done = 0;
        while done < put.blocks.len() {
            let asked = done..done + blocks_of_call(&put.blocks[done..], &shared.hello());
            match self.store_prefix(&mut state, asked).await {
                Ok((blocks, some)) => {
                    done += blocks;
                    outcomes.extend(some);
                }
                // The step can be repeated: the parts that a failed attempt stored are present then.
                Err(e) => {
                    if let Err(e) = state.tries.retry(e, Safety::Repeatable).await {
                        if done == 0 {
                            shared.miss(e.clone())?;
                        }
                        outcomes.resize(parts, PartOutcome::Refused(e));
                        break;
                    }
                }
            }
        }
        if !state.leases.is_empty() {
            self.client.post(v1::ReleaseRequest { lease_ids: state.leases, ..Default::default() }, call).await;
        }
        Ok(outcomes)
    }

    /// Stores as many of the blocks in `asked` as the server grants. Returns their number and results.
    async fn store_prefix<D: PutData + Clone + 'static>(
        &self,
        state: &mut PutCall<'_, D>,
        asked: Range<usize>,
    ) -> Result<(usize, Vec<PartOutcome>)> {
        let shared = &self.client.shared;
        let blocks = &state.put.blocks[asked.clone()];
        let buffers: Option<Vec<_>> = blocks.iter().flat_map(|p| &p.parts).map(|p| p.data.shared_slice()).collect();
        if let Some(buffers) = buffers.filter(|buffers| !buffers.is_empty()) {
            let borrowed = shared.connection().await?;
            if borrowed.may_register() {
                match self.store_from_regions(state, asked.clone(), borrowed, &buffers).await {
                    Err(e) if e.is_region_refused => {}
                    stored => return stored,
                }
            } else {
                borrowed.give_back_unused();
            }
        }
        if let Some(stored) = self.store_whole(state, asked.clone()).await? {
            return Ok(stored);
        }
        let reserve = |ctx| self.reserve_request(state.put, &asked, ctx);
        let reply = shared.call_once(&state.tries, state.call, reserve).await?;
        self.decide_next_put(&reply);
        state.leases.extend((reply.lease_id != 0).then_some(reply.lease_id));
        let (granted, mut outcomes, slots) = read_reserve(blocks, reply)?;
        if !slots.is_empty()
            && let Err(e) = self.write_and_commit(state, &slots, &mut outcomes).await
        {
            // Release the reservations now, so that the next attempt does not find them.
            let reservations = slots.iter().map(|s| s.reservation_id).collect();
            let brief = state.call.clone().within(RELEASE_TIMEOUT);
            let _ = shared.release(Vec::new(), reservations, Vec::new(), &brief).await;
            return Err(e);
        }
        Ok((granted, outcomes))
    }

    /// Stores blocks in a single call, if the server can copy the bytes itself.
    async fn store_from_regions<D: PutData>(
        &self,
        state: &mut PutCall<'_, D>,
        asked: Range<usize>,
        borrowed: PooledConnection<'_>,
        buffers: &[&MemorySlice],
    ) -> Result<(usize, Vec<PartOutcome>)> {
        let left = state.tries.left(v1::PutFromRequest::METHOD)?;
        let reserve = Some(self.reserve_request(state.put, &asked, state.call.to_proto(left)));
        let request = |from, cancel_flag| v1::PutFromRequest { reserve, from, sums: Vec::new(), cancel_flag };
        let (reply, _) = self.client.call_with_memory(borrowed, buffers.iter().copied(), left, request).await?;
        let reserved = reply.reserve.ok_or_else(|| Error::protocol("the answer to put_from has no reserve"))?;
        self.decide_next_put(&reserved);
        state.leases.extend((reserved.lease_id != 0).then_some(reserved.lease_id));
        let (granted, mut outcomes, slots) = read_reserve(&state.put.blocks[asked], reserved)?;
        read_commit(&slots, reply.commit.unwrap_or_default(), &mut outcomes)?;
        Ok((granted, outcomes))
    }

    /// Whether these blocks are sent in one frame. Durable puts wait for the disk, so one more round trip hardly matters.
    fn is_short<D: PutData>(&self, put: &Put<D>, blocks: &[PutBlock<D>]) -> bool {
        let shared = &self.client.shared;
        let hello = shared.hello();
        let parts = || blocks.iter().flat_map(|block| &block.parts).map(|part| part.data.byte_count());
        let bytes: u64 = parts().sum();
        let sums: usize = parts().map(|bytes| ChunkSums::bytes_for(bytes as usize)).sum();
        hello.whole_put
            && put.durability.unwrap_or(Durability::Cached) == Durability::Cached
            && (1..=hello.limits.max_chunk_bytes as u64).contains(&bytes)
            && sums <= MAX_SUM_BYTES
            && !shared.reserve_first.load(Ordering::Relaxed)
    }

    /// Remembers whether the server needed all parts of a put.
    fn decide_next_put(&self, reply: &v1::ReserveReply) {
        let needed = |part: &v1::PartAnswer| matches!(part.answer, Some(Answer::Slot(_)));
        self.client.shared.reserve_first.store(!reply.answers.iter().all(needed), Ordering::Relaxed);
    }

    /// Stores blocks in a single call, with their bytes in its frame. `None`: they do not fit into a frame, or the server has stored
    /// nothing, for example because it had no free memory.
    async fn store_whole<D: PutData>(
        &self,
        state: &mut PutCall<'_, D>,
        asked: Range<usize>,
    ) -> Result<Option<(usize, Vec<PartOutcome>)>> {
        const METHOD: &str = "put";
        let shared = &self.client.shared;
        let blocks = &state.put.blocks[asked.clone()];
        let mut borrowed = shared.connection().await?;
        // A new connection can be to a restarted server with other limits.
        if !self.is_short(state.put, blocks) {
            borrowed.give_back_unused();
            return Ok(None);
        }
        let left = state.tries.left(METHOD)?;
        let parts: Vec<_> = blocks.iter().flat_map(|block| &block.parts).map(|part| part.data.bytes()).collect();
        let reserve = Some(self.reserve_request(state.put, &asked, state.call.to_proto(left)));
        let request = v1::PutFromRequest { reserve, ..Default::default() };
        let bytes = blocks.iter().map(PutBlock::byte_count).sum();
        let may_travel_plain = self.may_travel_plain;
        let sending = borrowed.transfer(bytes, move |conn| {
            Box::pin(bounded(METHOD, left, send_whole(conn, request, parts, may_travel_plain)))
        });
        let answer = sending.await;
        let reply = shared.block_answered(borrowed, answer)?;
        let reserved = reply.reserve.ok_or_else(|| Error::protocol("the answer to a put has no reserve"))?;
        self.decide_next_put(&reserved);
        state.leases.extend((reserved.lease_id != 0).then_some(reserved.lease_id));
        let (granted, mut outcomes, slots) = read_reserve(blocks, reserved)?;
        if slots.is_empty() && outcomes.iter().any(|outcome| matches!(outcome, PartOutcome::Refused(_))) {
            return Ok(None);
        }
        read_commit(&slots, reply.commit.unwrap_or_default(), &mut outcomes)?;
        Ok(Some((granted, outcomes)))
    }

    /// Returns the reserve request for some blocks of a put.
    pub(crate) fn reserve_request<D: PutData>(
        &self,
        put: &Put<D>,
        asked: &Range<usize>,
        ctx: v1::CallContext,
    ) -> v1::ReserveRequest {
        let shared = &self.client.shared;
        let mut layouts = ValueLayouts::default();
        let blocks = put.blocks[asked.clone()].iter().map(|block| block.to_proto(&mut layouts)).collect();
        if layouts.runs() > 0
            && !shared.hello().has(values::FEATURE)
            && !shared.warned_of_unchecked_values.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "this server also stores blocks that contain NaN or infinity: upgrade it to have them refused"
            );
        }
        v1::ReserveRequest {
            ctx: Some(ctx),
            handle: self.wire_handle(),
            parent_key: put.parent_of(asked.start).unwrap_or_default(),
            first_block: put.first_block.saturating_add(asked.start as u32),
            blocks,
            value_layouts: layouts.to_proto(),
            unordered: put.unordered,
            durability: convert::durability_to_proto(put.durability.unwrap_or(Durability::Cached)),
            retention: convert::retention_to_proto(put.retention),
            max_bytes: 0,
            ttl_ms: put.ttl.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
            priority: put.priority,
        }
    }

    /// Writes and commits the parts. The bytes go from the buffers of the caller to the socket.
    async fn write_and_commit<D: PutData + Clone + 'static>(
        &self,
        state: &PutCall<'_, D>,
        slots: &[ReservedPart<'_, D>],
        outcomes: &mut [PartOutcome],
    ) -> Result<()> {
        let writer = PartWriter { namespace: self, tries: &state.tries, call: state.call, slots };
        let written = writer.write_and_commit().await?;
        read_commit(slots, written.commit, outcomes)?;
        // The error of the write is more specific than that of the commit.
        refuse_unwritten(slots, written.write, outcomes);
        Ok(())
    }
}

/// Makes a put whose parts and checksums are the payload of its request.
async fn send_whole(
    conn: &mut Conn,
    request: v1::PutFromRequest,
    parts: Vec<Bytes>,
    may_travel_plain: bool,
) -> Result<v1::PutFromReply> {
    const METHOD: &str = "put";
    let call = conn.next_call();
    let bytes = parts.iter().map(|part| part.len() + ChunkSums::bytes_for(part.len())).sum();
    conn.begin_frame(&frame(call, true, request.pack()), bytes, may_travel_plain);
    for part in &parts {
        conn.send_payload(METHOD, part).await?;
    }
    // The server receives the bytes meanwhile.
    let sums: Vec<u8> = parts.iter().flat_map(|part| cold_sums(part).finish().to_le_bytes()).collect();
    conn.send_payload(METHOD, &sums).await?;
    v1::PutFromRequest::unpack(conn.answer(METHOD, call).await?)
}

/// Returns how many of these blocks fit into one call, at least one. The server counts parts and runs, not blocks.
pub(crate) fn blocks_of_call<D: PutData>(blocks: &[PutBlock<D>], hello: &Greeting) -> usize {
    /// Upper bound for a part or a run in a request, and for a block without its key.
    const ENTRY_BYTES: usize = 48;
    /// Upper bound for a token id.
    const TOKEN_BYTES: usize = 5;
    let (mut parts, mut runs, mut bytes) = (0, 0, 0);
    let mut layouts = ValueLayouts::default();
    let fit = blocks.iter().take_while(|&block| {
        for part in &block.parts {
            layouts.add(part.data.value_layout());
        }
        let own_runs: u64 = block.parts.iter().filter_map(|p| p.data.shared_slice()).map(MemorySlice::run_count).sum();
        parts += block.parts.len().max(1);
        runs += own_runs;
        bytes += block.key.len() + TOKEN_BYTES * block.token_ids.len();
        bytes += ENTRY_BYTES * (1 + block.parts.len() + own_runs as usize);
        parts <= hello.limits.max_batch_keys
            && runs <= u64::from(hello.limits.max_runs)
            && bytes + ENTRY_BYTES * layouts.runs() <= hello.list_bytes()
    });
    fit.count().max(1)
}

/// Reads the results of a commit.
pub(crate) fn read_commit<D>(
    slots: &[ReservedPart<'_, D>],
    reply: v1::CommitReply,
    outcomes: &mut [PartOutcome],
) -> Result<()> {
    if reply.results.len() != slots.len()
        || reply.results.iter().zip(slots).any(|(r, s)| r.reservation_id != s.reservation_id)
    {
        return Err(Error::protocol("the answer to a commit has other reservations than the request"));
    }
    for (result, slot) in reply.results.into_iter().zip(slots) {
        outcomes[slot.outcome] = read_result(result)?;
    }
    Ok(())
}

/// Reads the results of a write. Parts that were not written completely are refused.
fn refuse_unwritten<D: PutData>(slots: &[ReservedPart<'_, D>], reply: v1::WriteReply, outcomes: &mut [PartOutcome]) {
    let mut results: HashMap<u64, v1::WriteResult> = reply.results.into_iter().map(|r| (r.reservation_id, r)).collect();
    for slot in slots {
        let Some(sent) = slot.data.map(PutData::byte_count) else { continue };
        let refused = match results.remove(&slot.reservation_id) {
            None => Error::protocol("the answer to a write lacks a reservation"),
            Some(v1::WriteResult { error: Some(detail), .. }) => Error::from_detail(detail),
            Some(r) if r.bytes == sent => continue,
            Some(r) => Error::protocol("the server did not receive all bytes of a part")
                .with("sent", sent)
                .with("received", r.bytes),
        };
        outcomes[slot.outcome] = PartOutcome::Refused(refused);
    }
}

/// Reads the answer to a reserve. Returns the number of granted blocks, one result per part, and the parts that must be
/// committed.
pub(crate) fn read_reserve<D>(
    asked: &[PutBlock<D>],
    reply: v1::ReserveReply,
) -> Result<(usize, Vec<PartOutcome>, Vec<ReservedPart<'_, D>>)> {
    let granted = reply.granted_blocks as usize;
    if granted == 0 {
        let nothing = kvkeep_core::Error::new(CoreKind::Throttled, "the server granted no block of the put");
        return Err(nothing.with("blocks", asked.len()).into());
    }
    let blocks = asked
        .get(..granted)
        .ok_or_else(|| Error::protocol("the server granted more blocks than requested").with("granted", granted))?;
    let parts: Vec<_> = blocks.iter().flat_map(|p| &p.parts).collect();
    if reply.answers.len() != parts.len() {
        return Err(Error::protocol("the answer to a reserve has another number of parts than granted")
            .with("parts", parts.len())
            .with("answers", reply.answers.len()));
    }
    let mut outcomes = Vec::with_capacity(parts.len());
    let mut slots = Vec::new();
    for (part, answer) in parts.into_iter().zip(reply.answers) {
        // The commit replaces this result.
        let mut slot = |reservation_id, data| {
            slots.push(ReservedPart { outcome: outcomes.len(), reservation_id, data });
            match reservation_id {
                0 => Err(Error::protocol("a slot has no reservation")),
                _ => Ok(PartOutcome::Refused(Error::protocol("the part was not committed"))),
            }
        };
        let outcome = match answer.answer {
            Some(Answer::Present(p)) => PartOutcome::AlreadyPresent {
                tier: convert::tier_opt_from_proto(p.tier),
                durability: convert::durability_from_proto(p.durability)?,
                version: convert::version_from_proto(p.version),
            },
            Some(Answer::InProgress(p)) => {
                PartOutcome::InProgressElsewhere { retry_after: Duration::from_millis(p.retry_after_ms.into()) }
            }
            Some(Answer::Refused(detail)) => PartOutcome::Refused(Error::from_detail(detail)),
            Some(Answer::Slot(s)) => slot(s.reservation_id, Some(&part.data))?,
            Some(Answer::Upgrade(s)) => slot(s.reservation_id, None)?,
            None => return Err(Error::protocol("the answer to a reserve lacks a part")),
        };
        outcomes.push(outcome);
    }
    Ok((granted, outcomes, slots))
}

fn read_result(result: v1::CommitResult) -> Result<PartOutcome> {
    if let Some(detail) = result.error {
        return Ok(PartOutcome::Refused(Error::from_detail(detail)));
    }
    let durability = convert::durability_from_proto(result.durability)?;
    let version = convert::version_from_proto(result.version);
    Ok(match (result.superseded, version) {
        (true, version) => PartOutcome::AlreadyPresent { tier: None, durability, version },
        (false, Some(version)) => PartOutcome::Stored { version, durability },
        (false, None) => return Err(Error::protocol("a committed part has no version")),
    })
}
