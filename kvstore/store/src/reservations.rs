//! Slots for writers that have not committed yet.
//!
//! ```text
//! reserve --> Idle <--take/give back--> Writing (a write call has its bytes)
//!               |                          |
//!               +--commit: removed         +--deadline, release, end of instance: removed when given back
//! ```
//! A part can have several reservations, and the first commit wins. While the newest one's writer makes progress, puts that may drop the
//! part get the answer `in_progress`, which saves their transfer.
//!
//! A writer without progress for `limits.stall_ms` has stalled. Its reservations stay valid, but move to an account of their own, so
//! that the other clients can reserve as much as before. If that account has no room for them, they end once another put lacks memory.
//! Moving costs the writer nothing, so while a put lacks memory, a much shorter pause is enough for that.
//! A single slot keeps its whole file of the arena, so stalled reservations also end if a quota needs the files of their tenant.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::checksum::RunningSums;
use kvkeep_core::ids::PartId;
use kvkeep_core::{
    Durability, Error, ErrorKind, InstanceId, Instant, PartMeta, Priority, RequestId, Result, SUM_CHUNK_BYTES, TenantId,
};
use kvkeep_memory::cold_sums::add_cold;
use kvkeep_memory::values::ValueLayout;
use kvkeep_tiers::dram::Reserved;
use kvkeep_tiers::io::IoBuf;
use parking_lot::Mutex;

use super::Caller;
use super::client_shares::{ClientShares, subtract};
use super::writer::{GivesWay, Writer, WriterId};

/// A writer has paused after one of this many equal shares of the time after which it has stalled.
const PAUSES_PER_STALL: u32 = 32;
/// The memory that a reservation takes outside of its slot, without token ids.
const HEAP_BYTES: u64 = 640;
/// Reservations that use up `limits.max_reserved_bytes` take at most this much memory outside of their slots.
const MAX_HEAP_BYTES: u64 = 64 << 20;

/// An id that clients cannot guess.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReservationId(pub u64);

/// The data for the commit. `S` is the memory, which tests replace.
#[derive(Debug)]
pub struct Reservation<S = Reserved> {
    pub(super) writer: Arc<Writer>,
    /// Metadata of the part. Version and checksums are set at the commit.
    pub meta: PartMeta,
    /// Wait for free memory or for NVMe instead of dropping the part.
    pub keep: bool,
    /// Time to live, from the commit on.
    pub ttl: Option<Duration>,
    /// Priority of the block for the eviction policy; `None`: not set by the client.
    pub priority: Option<Priority>,
    /// The engine's key of the previous block, for watchers.
    pub parent_key: Option<Arc<[u8]>>,
    /// Token ids of the block, for watchers.
    pub token_ids: Arc<[u32]>,
    /// The memory. `None` for an upgrade, which takes no bytes.
    pub slot: Option<S>,
    /// Number of bytes written, from offset 0 on.
    pub written: u32,
    /// Their checksums.
    pub sums: RunningSums,
    /// The values that the commit must check.
    pub values: Option<ValueLayout>,
    /// Set if the client fills the slot itself.
    pub lent: Option<LentMemory>,
}

/// Keeps the memory of a slot until its commit, or until both its reservation and its loan have ended.
pub type LentMemory = Arc<Mutex<Option<IoBuf>>>;

impl Reservation {
    /// Takes a lent slot back from the client that has filled it, and computes its checksums. A client that may write to the arena is
    /// trusted with those of a `cached` part, which saves a pass over the memory: if they are wrong, the part is a miss. It has
    /// then also checked the values.
    pub(super) fn accept_lent(&mut self, client_sums: &[u32]) {
        let Some(lent) = self.lent.take() else { return };
        if let Some(memory) = lent.lock().take() {
            let len = self.meta.len as usize;
            if self.meta.durability == Durability::Cached && client_sums.len() == len.div_ceil(SUM_CHUNK_BYTES) {
                self.values = None;
                self.sums = RunningSums::default();
                self.sums.add_with(len, |chunk, _| client_sums[chunk.start / SUM_CHUNK_BYTES]);
            } else {
                self.sums = RunningSums::with_peaks(self.values.is_some());
                add_cold(&mut self.sums, &memory.as_slice()[..len]);
            }
            self.written = self.meta.len;
        }
    }
}

#[derive(Debug)]
enum ReservationState<S> {
    Idle(Box<Reservation<S>>),
    Writing,
    /// The reservation ended while a write call had its bytes.
    Ended,
}

#[derive(Debug)]
struct ReservationEntry<S> {
    state: ReservationState<S>,
    writer: Arc<Writer>,
    part: PartId,
    len: u32,
    /// What it counts in its account.
    weight: u64,
    /// It is in the account for stalled writers.
    is_set_aside: bool,
    /// When [`Reservations::expire`] looks at it next.
    due: Instant,
    ends: Instant,
}

/// Why a part was not reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotReserved {
    /// Another reservation of it exists until this time.
    InProgress(Instant),
    /// The limit of reserved bytes, or the share of this instance, is reached.
    TooManyBytes,
}

/// All reservations of a node.
#[derive(Debug)]
pub struct Reservations<S = Reserved> {
    entries: HashMap<ReservationId, ReservationEntry<S>>,
    /// The newest reservation of each part, unless its writer has stalled.
    newest: HashMap<PartId, ReservationId>,
    /// The reservations that a repeated reserve replaces.
    replaceable: HashMap<(PartId, InstanceId, RequestId), ReservationId>,
    by_due: BTreeSet<(Instant, ReservationId)>,
    by_writer: BTreeSet<(InstanceId, WriterId, ReservationId)>,
    running: ClientShares,
    stalled: ClientShares,
    /// The bytes of all slots, and of those that are set aside.
    bytes: u64,
    stalled_bytes: u64,
    of_tenant: HashMap<TenantId, u64>,
    stall_after: Duration,
    /// When a put last lacked memory.
    shortage: Option<Instant>,
}

impl<S> Reservations<S> {
    /// `max_bytes` limits the writers that make progress, and `max_stalled_bytes` those that have made none for `stall_after`.
    pub fn new(max_bytes: u64, max_stalled_bytes: u64, stall_after: Duration) -> Self {
        Self {
            entries: HashMap::new(),
            newest: HashMap::new(),
            replaceable: HashMap::new(),
            by_due: BTreeSet::new(),
            by_writer: BTreeSet::new(),
            running: ClientShares::new(max_bytes),
            stalled: ClientShares::new(max_stalled_bytes),
            bytes: 0,
            stalled_bytes: 0,
            of_tenant: HashMap::new(),
            stall_after,
            shortage: None,
        }
    }

    /// Number of reservations.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Those of them that are set aside for stalled writers.
    pub fn stalled_bytes(&self) -> u64 {
        self.stalled_bytes
    }

    /// Reserved bytes of a tenant.
    pub fn of_tenant(&self, tenant: TenantId) -> u64 {
        self.of_tenant.get(&tenant).copied().unwrap_or(0)
    }

    /// What a reservation counts for the limits: the size of its slot, but no less than its share of [`MAX_HEAP_BYTES`]. This bounds
    /// the number of tiny parts and of upgrades, and the token ids that they keep.
    pub(super) fn weight(&self, slot_bytes: u32, token_ids: usize) -> u64 {
        let heap_bytes = (HEAP_BYTES + 4 * token_ids as u64).min(MAX_HEAP_BYTES);
        let share = (u128::from(heap_bytes) * u128::from(self.running.max())).div_ceil(MAX_HEAP_BYTES.into());
        u64::from(slot_bytes).max(share as u64)
    }

    /// Whether a client may add a reservation of this weight.
    pub(super) fn has_room(&self, caller: Caller, weight: u64) -> bool {
        self.running.has_room(caller, weight)
    }

    /// Notes that a put was refused, or has to wait for memory.
    pub(super) fn note_shortage(&mut self, now: Instant) {
        self.shortage = Some(now);
    }

    /// The most bytes that an instance can have in several reservations, even if nobody else has any.
    pub fn max_of_instance(&self) -> u64 {
        self.running.max() / 2
    }

    /// The end of the part's reservation, if a writer that makes progress has one.
    pub fn in_progress(&self, part: &PartId) -> Option<Instant> {
        self.newest.get(part).and_then(|id| self.entries.get(id)).map(|e| e.ends)
    }

    /// The same for a writer that is about to reserve the part, and `None` if it need not give way.
    ///
    /// If its request has an unused reservation that is replaceable, the client may have missed that answer. That reservation ends here,
    /// unless there is no request id, since it could then belong to any other put of the instance.
    pub(super) fn in_progress_elsewhere(&mut self, part: &PartId, writer: &Writer, weight: u64) -> Option<Instant> {
        let is_unused = |id: &ReservationId| match self.entries.get(id).map(|entry| &entry.state) {
            Some(ReservationState::Idle(reservation)) => reservation.written == 0 && reservation.lent.is_none(),
            _ => false,
        };
        let earlier = match self.replaceable.is_empty() {
            true => None,
            false => self.replaceable.get(&(*part, writer.caller.instance, writer.request.clone())).copied(),
        };
        if let Some(id) = earlier.filter(is_unused).filter(|id| self.entries[id].writer.id != writer.id) {
            if writer.request.as_bytes().is_empty() {
                return None;
            }
            self.forget(id);
        }
        let newest = self.entries.get(self.newest.get(part)?)?;
        let gives_way = match writer.rivalry.gives_way {
            GivesWay::Always => true,
            GivesWay::WithoutRoom => !self.has_room(writer.caller, weight),
            GivesWay::Never => false,
        };
        // A reserve that names a part twice gets it once.
        (gives_way || newest.writer.id == writer.id).then_some(newest.ends)
    }

    /// Adds a reservation.
    ///
    /// # Errors
    /// The reason why the part was not reserved.
    pub(super) fn add(
        &mut self,
        id: ReservationId,
        reservation: Reservation<S>,
        weight: u64,
        lifetime: std::ops::Range<Instant>,
    ) -> std::result::Result<(), NotReserved> {
        let len = if reservation.slot.is_some() { reservation.meta.len } else { 0 };
        let part = reservation.meta.id;
        let writer = Arc::clone(&reservation.writer);
        // If the id is in use, the caller retries with another one.
        let same_id = self.entries.get(&id).map(|other| other.ends);
        if let Some(ends) = same_id.or_else(|| self.in_progress_elsewhere(&part, &writer, weight)) {
            return Err(NotReserved::InProgress(ends));
        }
        let caller = writer.caller;
        if !self.has_room(caller, weight) {
            return Err(NotReserved::TooManyBytes);
        }
        self.running.take(caller, weight);
        if len > 0 {
            self.bytes += u64::from(len);
            *self.of_tenant.entry(caller.tenant).or_default() += u64::from(len);
        }
        self.newest.insert(part, id);
        if writer.rivalry.is_replaceable {
            self.replaceable.insert((part, caller.instance, writer.request.clone()), id);
        }
        let ends = lifetime.end;
        let due = ends.min(lifetime.start.after(self.stall_after / PAUSES_PER_STALL));
        self.by_due.insert((due, id));
        self.by_writer.insert((caller.instance, writer.id, id));
        let state = ReservationState::Idle(Box::new(reservation));
        self.entries.insert(id, ReservationEntry { state, writer, part, len, weight, is_set_aside: false, due, ends });
        Ok(())
    }

    fn forget(&mut self, id: ReservationId) {
        let Some(ReservationEntry { writer, part, len, weight, is_set_aside, due, .. }) = self.entries.remove(&id)
        else {
            return;
        };
        let caller = writer.caller;
        self.let_others_write(&part, id);
        if writer.rivalry.is_replaceable {
            let key = (part, caller.instance, writer.request.clone());
            if self.replaceable.get(&key) == Some(&id) {
                self.replaceable.remove(&key);
            }
        }
        self.by_due.remove(&(due, id));
        self.by_writer.remove(&(caller.instance, writer.id, id));
        self.bytes -= u64::from(len);
        subtract(&mut self.of_tenant, caller.tenant, len.into());
        if is_set_aside {
            self.stalled_bytes -= u64::from(len);
            self.stalled.give_back(caller, weight);
        } else {
            self.running.give_back(caller, weight);
        }
    }

    fn let_others_write(&mut self, part: &PartId, id: ReservationId) {
        if self.newest.get(part) == Some(&id) {
            self.newest.remove(part);
        }
    }

    /// The writers of these reservations. Neighbours with the same one name it once.
    pub(super) fn writers(&self, ids: impl Iterator<Item = ReservationId>, tenant: TenantId) -> Vec<Arc<Writer>> {
        let writers = ids.filter_map(|id| self.entries.get(&id)).map(|entry| &entry.writer);
        let mut writers = Vec::from_iter(writers.filter(|writer| writer.caller.tenant == tenant));
        writers.dedup_by_key(|writer| writer.id);
        writers.into_iter().cloned().collect()
    }

    /// `None`: it has no reservations left.
    pub(super) fn writer(&self, instance: InstanceId, id: WriterId) -> Option<Arc<Writer>> {
        let mut own = self.by_writer.range((instance, id, ReservationId(0))..=(instance, id, ReservationId(u64::MAX)));
        own.find_map(|(_, _, first)| self.entries.get(first)).map(|entry| Arc::clone(&entry.writer))
    }

    fn find(&mut self, id: ReservationId, tenant: TenantId) -> Result<&mut ReservationEntry<S>> {
        self.entries.get_mut(&id).filter(|e| e.writer.caller.tenant == tenant).ok_or_else(|| {
            Error::new(
                ErrorKind::Expired,
                "no such reservation: committed, abandoned or past its deadline; reserve again",
            )
            .with("reservation_id", id.0)
        })
    }

    /// Takes the bytes, so that one call can write them. [`Reservations::give_back`] returns them.
    pub fn take(&mut self, id: ReservationId, tenant: TenantId) -> Result<Box<Reservation<S>>> {
        let entry = self.find(id, tenant)?;
        match std::mem::replace(&mut entry.state, ReservationState::Writing) {
            ReservationState::Idle(reservation) => Ok(reservation),
            other => {
                entry.state = other;
                Err(Error::new(ErrorKind::Conflict, "the reservation is being written by another call")
                    .with("reservation_id", id.0))
            }
        }
    }

    /// Returns what [`Reservations::take`] gave. If the reservation has ended meanwhile, its slot is freed instead.
    pub fn give_back(&mut self, id: ReservationId, reservation: Box<Reservation<S>>) {
        match self.entries.get_mut(&id) {
            Some(entry) if matches!(entry.state, ReservationState::Writing) => {
                entry.state = ReservationState::Idle(reservation)
            }
            Some(_) => self.forget(id),
            None => {}
        }
    }

    /// Ends a reservation after [`Reservations::take`], without returning it.
    pub fn finish(&mut self, id: ReservationId) {
        self.forget(id);
    }

    /// If a write call has the bytes, their memory is freed when it returns them.
    fn end(&mut self, id: ReservationId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if matches!(entry.state, ReservationState::Idle(_)) {
            return self.forget(id);
        }
        entry.state = ReservationState::Ended;
        let part = entry.part;
        // It must not be found again.
        self.by_due.remove(&(entry.due, id));
        self.by_writer.remove(&(entry.writer.caller.instance, entry.writer.id, id));
        self.let_others_write(&part, id);
    }

    /// Abandons a reservation of this tenant. `false`: there is none.
    pub fn abandon(&mut self, id: ReservationId, tenant: TenantId) -> bool {
        let ours = self.find(id, tenant).is_ok();
        if ours {
            self.end(id);
        }
        ours
    }

    /// Abandons at most `max` reservations of an instance, or of one of its writers. Returns how many; 0: there are no more.
    pub fn end_instance(&mut self, instance: InstanceId, only: Option<WriterId>, max: usize) -> usize {
        let first = (instance, only.unwrap_or(WriterId(0)), ReservationId(0));
        let last = (instance, only.unwrap_or(WriterId(u64::MAX)), ReservationId(u64::MAX));
        let theirs = Vec::from_iter(self.by_writer.range(first..=last).take(max).map(|(_, _, id)| *id));
        theirs.iter().for_each(|id| self.end(*id));
        theirs.len()
    }

    /// Abandons at most `max` reservations of the stalled writers of these tenants, and returns how many. Those whose slot is lent, or
    /// held by a write call, stay, because their end would not free it.
    pub(super) fn end_stalled(&mut self, tenants: &HashSet<TenantId>, now: Instant, max: usize) -> usize {
        let can_end = |entry: &ReservationEntry<S>| {
            now.since(entry.writer.last_progress(now)) >= self.stall_after
                && tenants.contains(&entry.writer.caller.tenant)
                && matches!(&entry.state, ReservationState::Idle(idle) if idle.slot.is_some() && idle.lent.is_none())
        };
        let ids = Vec::from_iter(self.entries.iter().filter(|(_, entry)| can_end(entry)).take(max).map(|(id, _)| *id));
        ids.iter().for_each(|id| self.forget(*id));
        ids.len()
    }

    /// Looks at no more than `max` reservations that may have expired or stalled. Returns how many it has abandoned.
    pub fn expire(&mut self, now: Instant, max: usize) -> usize {
        let mut ended = 0;
        for _ in 0..max {
            let Some((_, id)) = self.by_due.first().copied().filter(|(due, _)| *due <= now) else { break };
            self.by_due.pop_first();
            match self.review(id, now).zip(self.entries.get_mut(&id)) {
                Some((due, entry)) => {
                    entry.due = due.min(entry.ends);
                    self.by_due.insert((entry.due, id));
                }
                None => {
                    self.end(id);
                    ended += 1;
                }
            }
        }
        ended
    }

    /// Sets a reservation aside if its writer makes no progress. Returns when to look again, or `None` if it must end.
    fn review(&mut self, id: ReservationId, now: Instant) -> Option<Instant> {
        let entry = self.entries.get_mut(&id).filter(|entry| entry.ends > now)?;
        let ReservationEntry { part, weight, ends, .. } = *entry;
        let Writer { caller, quota, .. } = *entry.writer;
        let last_progress = entry.writer.last_progress(now);
        let pause = self.stall_after / PAUSES_PER_STALL;
        let stalls = last_progress.after(self.stall_after);
        let is_needed = self.shortage.is_some_and(|at| now.since(at) <= 2 * self.stall_after);
        // These bytes still count for the quota, half of which remains for the tenant's other clients.
        let fits = || {
            quota.is_none_or(|quota| self.stalled.of_tenant(caller.tenant) + weight <= quota / 2)
                && self.stalled.has_room(caller, weight)
        };
        if !entry.is_set_aside && (stalls <= now || is_needed && now.since(last_progress) >= pause) && fits() {
            entry.is_set_aside = true;
            self.stalled_bytes += u64::from(entry.len);
            self.running.give_back(caller, weight);
            self.stalled.take(caller, weight);
        }
        let next = if entry.is_set_aside { ends } else { now.after(pause.max(Duration::from_millis(1))) };
        if stalls > now {
            return Some(next.min(stalls));
        }
        let must_end = is_needed && !entry.is_set_aside;
        self.let_others_write(&part, id);
        (!must_end).then_some(next)
    }
}

#[cfg(test)]
mod tests;
