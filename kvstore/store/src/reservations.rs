//! Slots for writers that have not committed yet.
//!
//! ```text
//! reserve --> Idle <--take/give back--> Writing (a write call has its bytes)
//!               |                          |
//!               +--commit: removed         +--deadline, release, end of instance: removed when given back
//! ```
//! A part has at most one reservation. A second writer gets the answer `in_progress`. If the same request reserves a part
//! again, it has not received the first answer. It then gets a new reservation, unless bytes were written to the first one.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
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

/// A tenant with at most one of this many equal shares of the limit has reserved little.
const SMALL_SHARE: u64 = 16;

/// An id that clients cannot guess.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReservationId(pub u64);

/// The data for the commit. `S` is the memory, which tests replace.
#[derive(Debug)]
pub struct Reservation<S = Reserved> {
    /// The instance that reserved it.
    pub instance: InstanceId,
    /// The inference request; empty: unknown.
    pub request: RequestId,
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
    instance: InstanceId,
    tenant: TenantId,
    part: PartId,
    len: u32,
    ends: Instant,
}

/// Why a part was not reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotReserved {
    /// Another reservation of it exists until this time.
    InProgress(Instant),
    /// The limit of reserved bytes, or the share of this instance, is reached.
    TooManyBytes,
}

/// All reservations of a node.
#[derive(Debug)]
pub struct Reservations<S = Reserved> {
    entries: HashMap<ReservationId, ReservationEntry<S>>,
    by_part: HashMap<PartId, ReservationId>,
    by_end: BTreeSet<(Instant, ReservationId)>,
    by_instance: BTreeSet<(InstanceId, ReservationId)>,
    /// Reserved bytes per instance.
    of_instance: HashMap<InstanceId, u64>,
    /// Reserved bytes per tenant.
    of_tenant: HashMap<TenantId, u64>,
    bytes: u64,
    max_bytes: u64,
}

impl<S> Reservations<S> {
    /// `max_bytes`: limit of the reserved bytes of all clients together.
    pub fn new(max_bytes: u64) -> Self {
        Self {
            entries: HashMap::new(),
            by_part: HashMap::new(),
            by_end: BTreeSet::new(),
            by_instance: BTreeSet::new(),
            of_instance: HashMap::new(),
            of_tenant: HashMap::new(),
            bytes: 0,
            max_bytes,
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

    /// Reserved bytes of a tenant.
    pub fn of_tenant(&self, tenant: TenantId) -> u64 {
        self.of_tenant.get(&tenant).copied().unwrap_or(0)
    }

    /// Whether an instance may reserve `len` more bytes. It may have at most as many as remain for the others, and all
    /// instances of a tenant together at most [`TenantId::max_share`], or a single reservation. The last part of the limit is only for
    /// tenants that have reserved little. So clients that reserve and never write do not block the others.
    pub fn has_room(&self, instance: InstanceId, tenant: TenantId, len: u64) -> bool {
        let Some(left) = self.max_bytes.checked_sub(self.bytes.saturating_add(len)) else { return false };
        let own = self.of_instance.get(&instance).copied().unwrap_or(0);
        let (of_tenant, max_share) = (self.of_tenant(tenant), TenantId::max_share(self.max_bytes));
        let max = if self.bytes + len > max_share { self.max_bytes / SMALL_SHARE } else { max_share };
        (own == 0 || own + len <= left) && (of_tenant == 0 || of_tenant + len <= max)
    }

    /// The most bytes that [`Self::has_room`] allows an instance in several reservations, even if nobody else has any.
    pub fn max_of_instance(&self) -> u64 {
        self.max_bytes / 2
    }

    /// The end of the part's reservation, if it has one.
    pub fn in_progress(&self, part: &PartId) -> Option<Instant> {
        self.by_part.get(part).and_then(|id| self.entries.get(id)).map(|e| e.ends)
    }

    /// The same for a caller that is about to reserve the part. An earlier reservation of the same request is abandoned here if
    /// nothing was written to it.
    pub fn in_progress_elsewhere(
        &mut self,
        part: &PartId,
        instance: InstanceId,
        request: &RequestId,
    ) -> Option<Instant> {
        let id = *self.by_part.get(part)?;
        let unheard_of =
            |r: &Reservation<S>| r.written == 0 && r.lent.is_none() && r.instance == instance && r.request == *request;
        if matches!(&self.entries.get(&id)?.state, ReservationState::Idle(reservation) if unheard_of(reservation)) {
            self.forget(id);
        }
        self.in_progress(part)
    }

    /// Adds a reservation.
    ///
    /// # Errors
    /// The reason why the part was not reserved.
    pub fn add(
        &mut self,
        id: ReservationId,
        reservation: Reservation<S>,
        ends: Instant,
    ) -> std::result::Result<(), NotReserved> {
        let len = if reservation.slot.is_some() { reservation.meta.len } else { 0 };
        let part = reservation.meta.id;
        // The part is reserved, or the id is in use. In the second case, the caller retries with another id.
        if let Some(other) = self.entries.get(self.by_part.get(&part).unwrap_or(&id)) {
            return Err(NotReserved::InProgress(other.ends));
        }
        let (instance, tenant) = (reservation.instance, reservation.meta.tenant);
        if !self.has_room(instance, tenant, u64::from(len)) {
            return Err(NotReserved::TooManyBytes);
        }
        if len > 0 {
            *self.of_instance.entry(instance).or_default() += u64::from(len);
            *self.of_tenant.entry(tenant).or_default() += u64::from(len);
        }
        self.by_part.insert(part, id);
        self.by_end.insert((ends, id));
        self.by_instance.insert((instance, id));
        self.bytes += u64::from(len);
        self.entries.insert(
            id,
            ReservationEntry {
                state: ReservationState::Idle(Box::new(reservation)),
                instance,
                tenant,
                part,
                len,
                ends,
            },
        );
        Ok(())
    }

    fn forget(&mut self, id: ReservationId) -> Option<ReservationEntry<S>> {
        let entry = self.entries.remove(&id)?;
        self.by_part.remove(&entry.part);
        self.by_end.remove(&(entry.ends, id));
        self.by_instance.remove(&(entry.instance, id));
        self.bytes -= u64::from(entry.len);
        release(&mut self.of_instance, entry.instance, entry.len);
        release(&mut self.of_tenant, entry.tenant, entry.len);
        Some(entry)
    }

    fn find(&mut self, id: ReservationId, tenant: TenantId) -> Result<&mut ReservationEntry<S>> {
        self.entries.get_mut(&id).filter(|e| e.tenant == tenant).ok_or_else(|| {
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
            Some(_) => drop(self.forget(id)),
            None => {}
        }
    }

    /// Ends a reservation after [`Reservations::take`], without returning it.
    pub fn finish(&mut self, id: ReservationId) {
        self.forget(id);
    }

    fn end(&mut self, id: ReservationId) {
        match self.entries.get_mut(&id) {
            Some(ReservationEntry { state: state @ ReservationState::Writing, .. }) => *state = ReservationState::Ended,
            Some(ReservationEntry { state: ReservationState::Ended, .. }) | None => {}
            Some(ReservationEntry { state: ReservationState::Idle(_), .. }) => drop(self.forget(id)),
        }
    }

    /// Abandons a reservation of this tenant. `false`: there is none.
    pub fn abandon(&mut self, id: ReservationId, tenant: TenantId) -> bool {
        let ours = self.find(id, tenant).is_ok();
        if ours {
            self.end(id);
        }
        ours
    }

    /// Abandons at most `max` reservations of an instance. Returns how many; 0: there are no more.
    pub fn end_instance(&mut self, instance: InstanceId, max: usize) -> usize {
        let theirs = self.by_instance.range((instance, ReservationId(0))..).take_while(|(of, _)| *of == instance);
        let theirs: Vec<_> = theirs.take(max).copied().collect();
        for of_instance in &theirs {
            // Remove the reservation from this index even if a write call has its bytes, so that it is found only once.
            self.by_instance.remove(of_instance);
            self.end(of_instance.1);
        }
        theirs.len()
    }

    /// Abandons at most `max` expired reservations. Returns how many.
    pub fn expire(&mut self, now: Instant, max: usize) -> usize {
        let mut n = 0;
        while n < max
            && let Some((_, id)) = self.by_end.first().copied().filter(|(ends, _)| *ends <= now)
        {
            // If a write call has the bytes, the reservation is removed from the queue now, and its memory is freed when the
            // call returns it.
            self.by_end.pop_first();
            self.end(id);
            n += 1;
        }
        n
    }
}

fn release<K: Eq + Hash>(reserved: &mut HashMap<K, u64>, of: K, len: u32) {
    if let Entry::Occupied(mut entry) = reserved.entry(of) {
        *entry.get_mut() -= u64::from(len);
        if *entry.get() == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests;
