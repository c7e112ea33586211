//! Put: reserve, [write](super::upload), [commit](super::commit).
//!
//! Lower bound for a part of 1 MiB over gRPC, in addition to the gRPC library: one copy (message to slot), one pass for the
//! checksums, no system call, and no fsync for durability `cached`. Durability `durable` adds one O_DIRECT write of header
//! and part, a share of a device flush, one index insert and a share of a WAL sync.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::directory::Level;
use kvkeep_core::size::ByteSize;
use kvkeep_core::{
    ChunkSums, Digest, Durability, Error, ErrorKind, GroupId, Handle, Instant, Key, LeaseId, Lifetime, PartId,
    PartMeta, RankId, RequestId, RequestInfo, Result, RetainedBy, Tier, Version,
};
use kvkeep_memory::values::ValueLayout;

use super::put_search::PutSearch;
use super::reservations::{NotReserved, Reservation, ReservationId};
use super::writer::{Rivalry, Writer, WriterId};
use super::{BlockStore, Caller, NO_ROOM_RETRY};

/// One part of a put.
#[derive(Clone, Debug)]
pub struct NewPart {
    /// Group in the layout.
    pub group: GroupId,
    /// Rank in the group.
    pub rank: RankId,
    /// Size in bytes.
    pub len: u32,
    /// The values that must be finite.
    pub values: Option<ValueLayout>,
}

/// One block of a put.
#[derive(Clone, Debug)]
pub struct NewBlock {
    /// The engine's key.
    pub key: Key,
    /// The parts that this client has.
    pub parts: Vec<NewPart>,
    /// Token ids, for watchers.
    pub token_ids: Arc<[u32]>,
}

/// A put, before its bytes are sent.
#[derive(Clone, Debug)]
pub struct PutRequest {
    /// Namespace and weights version.
    pub handle: Handle,
    /// The inference request.
    pub request: RequestId,
    /// Facts about that request.
    pub info: RequestInfo,
    /// Key of the block before the first one.
    pub parent: Option<Key>,
    /// Index of the first block.
    pub first_block: u32,
    /// The blocks, in prefix order unless `unordered`.
    pub blocks: Vec<NewBlock>,
    /// The keys do not form a prefix.
    pub unordered: bool,
    /// The durability to reach before the put is acknowledged.
    pub durability: Durability,
    /// The owner that requires the blocks to be kept, if they are durable.
    pub retained_by: RetainedBy,
    /// Wait for free memory or for NVMe instead of dropping parts.
    pub keep: bool,
    /// How it treats other puts of the same parts.
    pub rivalry: Rivalry,
    /// Most bytes of slots to return. 0: the limit of the server.
    pub max_bytes: u64,
    /// Time to live, from the commit on.
    pub ttl: Option<Duration>,
}

/// Result of a reserve for one part.
#[derive(Clone, Debug)]
pub enum PartAnswer {
    /// The part is stored already with this durability.
    Present {
        /// Fastest tier that has it.
        tier: Tier,
        /// Its durability.
        durability: Durability,
        /// Its version.
        version: Version,
        /// This put extended its promised lifetime.
        renewed: bool,
    },
    /// The bytes are stored already. Commit without writing to raise the durability.
    Upgrade(ReservationId),
    /// Another put is writing the part, and makes progress.
    InProgress {
        /// When to retry.
        retry_after: Duration,
    },
    /// Write the bytes to this reservation.
    Slot(ReservationId),
    /// The part was refused.
    Refused(Error),
}

/// Result of a reserve.
#[derive(Debug, Default)]
pub struct ReserveAnswer {
    /// One answer per part, in the order of the request.
    pub answers: Vec<PartAnswer>,
    /// Number of blocks with an answer: the first ones of the request.
    pub granted_blocks: u32,
    /// A lease over the blocks that are present or need an upgrade.
    pub lease: Option<LeaseId>,
    /// Time in which renewed promises of present blocks were written to NVMe.
    pub disk_wait: Duration,
    /// Names all its reservations, if there are any.
    pub writer: Option<WriterId>,
}

/// When to retry for a part that another client is writing.
const IN_PROGRESS_RETRY: Duration = Duration::from_millis(20);
/// Longest wait for free memory, unless the put must keep everything.
const MAX_ROOM_WAIT: Duration = Duration::from_secs(2);

impl BlockStore {
    /// First step of a put: returns which parts are needed, and slots for them. If there is no free memory, it waits at most
    /// until `deadline`, and then grants only the first blocks.
    pub async fn reserve(
        &self,
        caller: Caller,
        put: PutRequest,
        deadline: tokio::time::Instant,
    ) -> Result<ReserveAnswer> {
        let namespace = match put.retained_by {
            RetainedBy::Caller => self.views.of_client(caller.tenant, put.handle.namespace)?,
            RetainedBy::Sessions => self.views.get(caller.tenant, put.handle.namespace)?,
        };
        if namespace.weights_version != put.handle.weights_version {
            return Err(Error::new(
                ErrorKind::StaleWeights,
                "the weights of this namespace have changed; register again",
            )
            .with("weights_version", put.handle.weights_version)
            .with("current", namespace.weights_version));
        }
        if put.durability == Durability::Durable && self.storage.nvme.is_none() {
            return Err(Error::new(
                ErrorKind::InvalidArgument,
                "this node has no NVMe tier, so nothing can be durable: use durability cached",
            ));
        }
        let keys = put.blocks.iter().map(|p| p.key.as_bytes());
        let digests = self.digests(caller, put.handle, keys);
        let first_parent = put.parent.as_ref().map(|k| self.digests(caller, put.handle, [k.as_bytes()])[0]);
        let max_bytes = match put.max_bytes {
            0 => self.config.limits.max_reserve_bytes.0,
            n => n.min(self.config.limits.max_reserve_bytes.0),
        };
        let quota = self.quotas.quota(caller.tenant, Level::Upper).map(|(_, quota)| quota);
        let writer = Arc::new(Writer::new(caller, put.request.clone(), put.rivalry, quota));
        let mut draft = Draft { store: self, caller, reserves: ReserveAnswer::default() };
        let out = &mut draft.reserves;
        let mut present = Vec::new();
        let mut granted_bytes = 0u64;
        // The directory stores the version only once for cold blocks that share it. A reserve never has a part twice.
        let version = self.new_version();
        let mut search = PutSearch::new(&self.storage);
        for (i, block) in put.blocks.iter().enumerate() {
            let bytes: u64 = block.parts.iter().map(|p| u64::from(p.len)).sum();
            if granted_bytes > 0 && granted_bytes + bytes > max_bytes {
                break;
            }
            let (parent, parent_key, index) = match i {
                // The first block at which every group has a part.
                _ if put.unordered => {
                    (None, None, u32::try_from(namespace.layout.boundary_blocks() - 1).unwrap_or(u32::MAX - 1))
                }
                0 => (first_parent, put.parent.as_ref(), put.first_block),
                _ => (Some(digests[i - 1]), Some(&put.blocks[i - 1].key), put.first_block.saturating_add(i as u32)),
            };
            let parent_key = parent_key.map(|key| key.as_bytes().into());
            search.look_ahead(put.blocks[i..].iter().zip(&digests[i..]).flat_map(|(block, digest)| {
                block.parts.iter().map(|part| PartId { digest: *digest, group: part.group, rank: part.rank })
            }));
            let site =
                BlockContext { namespace: &namespace, block, digest: digests[i], parent, parent_key, index, version };
            let before = out.answers.len();
            let mut no_room = None;
            // If some blocks are granted, do not wait for the rest: the caller asks again for them.
            let until = match (granted_bytes, put.keep) {
                (0, true) => deadline,
                (0, false) => deadline.min(tokio::time::Instant::now() + MAX_ROOM_WAIT),
                _ => tokio::time::Instant::now(),
            };
            for part in &block.parts {
                match self.reserve_part(&writer, &put, part, &site, &mut search, until).await {
                    Ok(answer) => {
                        if let PartAnswer::Slot(_) = answer {
                            granted_bytes += u64::from(part.len);
                        }
                        out.answers.push(answer);
                    }
                    Err(e) => {
                        let is_partly_granted = i == 0 && granted_bytes > 0;
                        let never_fits = is_partly_granted
                            && granted_bytes + u64::from(part.len) > self.reservations.lock().max_of_instance();
                        no_room = Some(if never_fits {
                            block_too_large(bytes, self.config.limits.max_reserved_bytes)
                        } else {
                            e
                        });
                        break;
                    }
                }
            }
            if let Some(e) = no_room {
                // A block is granted completely or not at all. If the first block does not fit, it is refused with an error.
                self.abandon_answers(caller, &mut out.answers, before);
                if i == 0 {
                    if e.kind() == ErrorKind::Full {
                        self.dram_refused.set(bytes);
                    }
                    out.answers.extend(block.parts.iter().map(|_| PartAnswer::Refused(e.clone())));
                    out.granted_blocks = 1;
                }
                break;
            }
            if out.answers[before..].iter().any(|a| matches!(a, PartAnswer::Present { .. } | PartAnswer::Upgrade(_))) {
                present.push(digests[i]);
            }
            out.granted_blocks += 1;
        }
        if granted_bytes > 0 {
            self.dram_refused.set(0);
        }
        let present_parts = out.answers.iter().filter(|a| matches!(a, PartAnswer::Present { .. })).count();
        self.counters.put_present_parts.add(present_parts as u64);
        let refused_parts = out.answers.iter().filter(|a| matches!(a, PartAnswer::Refused(_))).count();
        self.counters.put_refused_parts.add(refused_parts as u64);
        out.lease = self.lease_present(caller, &put, &present);
        let began = tokio::time::Instant::now();
        let renewed = |answer: &PartAnswer| matches!(answer, PartAnswer::Present { renewed: true, .. });
        // A part whose renewed promise cannot be written is refused.
        if out.answers.iter().any(renewed)
            && let Err(error) = self.promises.save_blocks(put.handle, &present).await
        {
            for answer in out.answers.iter_mut().filter(|answer| renewed(answer)) {
                *answer = PartAnswer::Refused(error.clone());
            }
        }
        out.disk_wait = began.elapsed();
        let has_reserved = out.answers.iter().any(|a| matches!(a, PartAnswer::Slot(_) | PartAnswer::Upgrade(_)));
        out.writer = has_reserved.then_some(writer.id);
        writer.note_progress(self.clock.monotonic());
        Ok(draft.finish())
    }

    async fn reserve_part(
        &self,
        writer: &Arc<Writer>,
        put: &PutRequest,
        part: &NewPart,
        site: &BlockContext<'_>,
        search: &mut PutSearch<'_>,
        until: tokio::time::Instant,
    ) -> Result<PartAnswer> {
        let caller = writer.caller;
        let id = PartId { digest: site.digest, group: part.group, rank: part.rank };
        let mut found = search.take(&id);
        if let Err(e) = site.namespace.layout.check_part(site.index, part.group, part.rank, u64::from(part.len)) {
            return Ok(PartAnswer::Refused(e));
        }
        if u64::from(part.len) > self.config.limits.max_part_bytes.0 {
            let message = "the part is larger than the limit of this server, which is at most 1/8 of dram.bytes";
            return Ok(PartAnswer::Refused(
                Error::new(ErrorKind::TooLarge, message)
                    .with("bytes", part.len)
                    .with("limits.max_part_bytes", self.config.limits.max_part_bytes),
            ));
        }
        // The parts of a block share its token ids.
        let token_ids = site.block.token_ids.len().div_ceil(site.block.parts.len());
        let mut slot = None;
        loop {
            // If the part is kept only for sessions, a put for a client raises it like any other. The answer `present` is a
            // promise, as a commit is.
            let promise = self.promises.promise_now(put.durability, put.retained_by, put.ttl);
            if let Some(found) = found.filter(|found| found.reaches(put.durability, put.retained_by))
                && let Some(renewed) = self.promises.renew_promise(&id, found.version, promise)
            {
                let tier = if found.slot.is_some() { Tier::Dram } else { Tier::Nvme };
                return Ok(PartAnswer::Present { tier, durability: found.durability, version: found.version, renewed });
            }
            let has_room = {
                let mut reservations = self.reservations.lock();
                let weight = reservations.weight(if found.is_some() { 0 } else { part.len }, token_ids);
                if let Some(ends) = reservations.in_progress_elsewhere(&id, writer, weight) {
                    return Ok(self.in_progress_until(ends));
                }
                reservations.has_room(caller, weight)
            };
            if found.is_some() {
                slot = None;
                break;
            }
            if slot.is_some() {
                break;
            }
            if !has_room {
                return Err(self.too_much_reserved());
            }
            // Other clients may store the part while this put waits. The put then checks again, which saves the transfer.
            let mut room =
                std::pin::pin!(self.dram_evictor.slot_for_put(caller.tenant, put.handle.namespace, part.len, until));
            let at_once = room.as_mut().now_or_never();
            if !matches!(at_once, Some(Ok(_))) {
                self.reservations.lock().note_shortage(self.clock.monotonic());
            }
            if let Some(at_once) = at_once {
                slot = Some(at_once?);
                break;
            }
            slot = Some(room.await?);
            search.forget();
            found = self.storage.locate(&id);
        }
        let upgrade = slot.is_none();
        let reservation = Reservation {
            writer: Arc::clone(writer),
            meta: PartMeta {
                id,
                tenant: caller.tenant,
                handle: put.handle,
                key: site.block.key.clone(),
                version: site.version,
                durability: put.durability,
                retained_by: put.retained_by,
                // The lifetime starts at the commit.
                lifetime: Lifetime::NONE,
                index: site.index,
                parent: site.parent,
                len: part.len,
                sums: ChunkSums::default(),
            },
            keep: put.keep,
            ttl: put.ttl,
            priority: put.info.priority,
            parent_key: site.parent_key.clone(),
            token_ids: Arc::clone(&site.block.token_ids),
            slot,
            written: 0,
            lent: None,
            sums: RunningSums::with_peaks(part.values.is_some()),
            values: part.values.clone(),
        };
        let now = self.clock.monotonic();
        let lifetime = now..now.after(self.config.limits.reservation_term());
        let reservation_id = ReservationId(rand::random());
        let added = {
            let mut reservations = self.reservations.lock();
            let weight = reservations.weight(if upgrade { 0 } else { part.len }, token_ids);
            reservations.add(reservation_id, reservation, weight, lifetime)
        };
        match added {
            Ok(()) if upgrade => Ok(PartAnswer::Upgrade(reservation_id)),
            Ok(()) => Ok(PartAnswer::Slot(reservation_id)),
            // Another client reserved the part between the two locks.
            Err(NotReserved::InProgress(ends)) => Ok(self.in_progress_until(ends)),
            // Other clients reserved memory while this one waited for its slot.
            Err(NotReserved::TooManyBytes) => Err(self.too_much_reserved()),
        }
    }

    fn too_much_reserved(&self) -> Error {
        self.reservations.lock().note_shortage(self.clock.monotonic());
        let message = "too many bytes are reserved and not committed (limits.max_reserved_bytes): repeat the put, or run fewer at a time";
        Error::new(ErrorKind::Throttled, message)
            .with("limits.max_reserved_bytes", self.config.limits.max_reserved_bytes)
            .retry_after(NO_ROOM_RETRY)
    }

    fn in_progress_until(&self, ends: Instant) -> PartAnswer {
        PartAnswer::InProgress { retry_after: IN_PROGRESS_RETRY.min(ends.since(self.clock.monotonic())) }
    }

    /// Abandons reservations and returns how many there were.
    pub fn abandon(&self, caller: Caller, ids: impl Iterator<Item = ReservationId>) -> u32 {
        let mut reservations = self.reservations.lock();
        let n = ids.filter(|id| reservations.abandon(*id, caller.tenant)).count();
        drop(reservations);
        self.counters.reservations_abandoned.add(n as u64);
        self.storage.slot_freed.notify_waiters();
        n as u32
    }

    /// Abandons the reservations of these answers.
    fn abandon_answers(&self, caller: Caller, answers: &mut Vec<PartAnswer>, from: usize) {
        let reserved = answers.drain(from..).filter_map(|answer| match answer {
            PartAnswer::Slot(id) | PartAnswer::Upgrade(id) => Some(id),
            _ => None,
        });
        let reserved: Vec<_> = reserved.collect();
        if !reserved.is_empty() {
            self.abandon(caller, reserved.into_iter());
        }
    }
}

/// Unlike `throttled`, this refusal tells a client that waiting for other writers cannot help.
fn block_too_large(bytes: u64, max_reserved_bytes: ByteSize) -> Error {
    let message = "the parts of a block together exceed half of limits.max_reserved_bytes: put them separately, or raise that \
                   limit or dram.bytes";
    Error::new(ErrorKind::TooLarge, message).with("bytes", bytes).with("limits.max_reserved_bytes", max_reserved_bytes)
}

/// A reserve that has not finished. If the call is cancelled, dropping this value ends its reservations and its lease.
struct Draft<'a> {
    store: &'a BlockStore,
    caller: Caller,
    reserves: ReserveAnswer,
}

impl Draft<'_> {
    fn finish(mut self) -> ReserveAnswer {
        std::mem::take(&mut self.reserves)
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        self.store.abandon_answers(self.caller, &mut self.reserves.answers, 0);
        if let Some(lease) = self.reserves.lease {
            self.store.leases.release(self.caller, &[lease], &[]);
        }
    }
}

struct BlockContext<'a> {
    namespace: &'a NamespaceRecord,
    block: &'a NewBlock,
    digest: Digest,
    parent: Option<Digest>,
    parent_key: Option<Arc<[u8]>>,
    index: u32,
    version: Version,
}
