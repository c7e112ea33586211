//! Passes DRAM on to a tenant or slot size that has no free slot, by emptying a file or some extents of the arena.
//!
//! Their parts move to other slots of their tenant, for which its least valuable blocks are evicted if necessary. Leases therefore
//! keep no file, and no more is lost than the emptied memory held. A part cannot move while a client reads or writes it in place, so
//! memory with such a part is passed over before anything is evicted for it.
//!
//! Leased parts have nowhere to go if their file is the last one of their tenant. If all the memory that a quota lacks is in such files,
//! the quota prevails, and the file with the fewest leased parts is evicted. It also prevails over the reservations of stalled writers.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_core::directory::{Level, Located, VictimChoice};
use kvkeep_core::{PartId, SlotRef, TenantId};
use kvkeep_tiers::dram::{ReclaimCandidate, Reclaimer, Reserved, UNIT_BYTES};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::dram_victims::DramVictims;
use super::quotas::QuotaAccounts;
use super::types::VICTIMS_PER_SLICE;

/// A slot that is in use for longer belongs to a client or a disk that has stalled.
const STALLED_AFTER: Duration = Duration::from_millis(200);
/// The same for memory that is being emptied already. Giving up on it would waste what was evicted for it.
const GIVE_UP_AFTER: Duration = Duration::from_secs(2);
/// One search checks at most this many candidates of a tenant whose parts have nowhere to go.
const MAX_CROWDED: u32 = 4;
/// A search that found everything blocked is repeated only after this multiple of its duration.
const SEARCH_PAUSE: u32 = 4;
/// Bytes that are moved before other tasks can run.
const SLICE_BYTES: u64 = 4 << 20;
/// Most evictions for one part that must move. Puts of its tenant may take the free slots first.
const MAX_EVICTIONS: u32 = 8;

/// A slot that the arena has refused.
#[derive(Clone, Copy)]
pub(super) struct SlotNeed {
    pub(super) tenant: TenantId,
    pub(super) len: u32,
    /// After this time, a call does only one slice of the work.
    pub(super) deadline: Instant,
    /// [`DramReclaimer::reclaims`] before the refusal.
    pub(super) seen_reclaims: u64,
    /// The call has waited for this slot before.
    pub(super) has_waited: bool,
}

/// Result of an attempt to empty memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reclaimed {
    /// Something has changed: reserve again.
    Progress,
    /// Another task of this tenant, or a running read or write, must end first.
    NotYet,
    /// Memory is being emptied for another tenant, which can take as long as moving a whole file.
    OthersTurn,
    /// There is memory that the tenant could get, but parts that must stay keep all of it.
    Blocked,
    /// The others have no memory to spare.
    NoCandidate,
}

/// A part in the memory to be emptied.
struct LeavingPart {
    found: Located,
    must_stay: bool,
    /// Only a lease makes it stay.
    is_kept_by_lease: bool,
}

/// The memory to be emptied.
struct ChosenMemory {
    candidate: ReclaimCandidate,
    /// Leased parts that cannot move are evicted.
    breaks_leases: bool,
}

/// Empties memory of the arena. See the module.
pub(super) struct DramReclaimer {
    victims: DramVictims,
    quotas: Arc<QuotaAccounts>,
    /// Lets one task at a time empty memory. Otherwise each of a tenant's waiting puts could choose another file.
    turn: Semaphore,
    /// The tenant that has taken the turn last.
    turn_of: Mutex<Option<TenantId>>,
    reclaims: AtomicU64,
    /// The tenant whose search has last found everything blocked, and when it may search again.
    blocked: Mutex<Option<(TenantId, Instant)>>,
}

impl DramReclaimer {
    pub(super) fn new(victims: DramVictims, quotas: &Arc<QuotaAccounts>) -> Self {
        Self {
            victims,
            quotas: Arc::clone(quotas),
            turn: Semaphore::new(1),
            turn_of: Mutex::default(),
            reclaims: AtomicU64::new(0),
            blocked: Mutex::default(),
        }
    }

    fn arena(&self) -> Reclaimer<'_> {
        Reclaimer(&self.victims.storage.arena)
    }

    /// Number of attempts that have emptied something. Read it before a slot is reserved.
    pub(super) fn reclaims(&self) -> u64 {
        self.reclaims.load(Ordering::Acquire)
    }

    /// Empties the cheapest memory that can become such a slot.
    pub(super) async fn reclaim(&self, need: &SlotNeed) -> Reclaimed {
        let _turn = {
            let mut turn_of = self.turn_of.lock();
            let Ok(turn) = self.turn.try_acquire() else {
                return if *turn_of == Some(need.tenant) { Reclaimed::NotYet } else { Reclaimed::OthersTurn };
            };
            *turn_of = Some(need.tenant);
            turn
        };
        if self.reclaims() != need.seen_reclaims {
            return Reclaimed::Progress;
        }
        let began = Instant::now();
        if self.blocked.lock().is_some_and(|(tenant, until)| tenant == need.tenant && began < until) {
            return Reclaimed::Blocked;
        }
        let reclaimed = match self.choose(need) {
            Ok(chosen) => self.empty(&chosen, need).await,
            Err(reclaimed) => reclaimed,
        };
        match reclaimed {
            Reclaimed::Progress => _ = self.reclaims.fetch_add(1, Ordering::Release),
            Reclaimed::Blocked => *self.blocked.lock() = Some((need.tenant, began + began.elapsed() * SEARCH_PAUSE)),
            Reclaimed::NotYet | Reclaimed::OthersTurn | Reclaimed::NoCandidate => {}
        }
        reclaimed
    }

    /// The best candidate that can be emptied completely.
    fn choose(&self, need: &SlotNeed) -> Result<ChosenMemory, Reclaimed> {
        let rights = self.quotas.dram_rights(need.tenant, need.len);
        let candidates = self.arena().candidates(need.tenant, need.len, &rights);
        let mut refusal = if candidates.is_empty() { Reclaimed::NoCandidate } else { Reclaimed::Blocked };
        let mut awaited = None;
        let mut crowded = HashMap::<TenantId, u32>::new();
        let mut leased = Vec::new();
        let mut stalled = HashSet::new();
        for candidate in candidates {
            // A short wait for one tenant's reads must not cost another tenant its memory.
            if awaited.is_some_and(|owner| owner != candidate.owner)
                || crowded.get(&candidate.owner) >= Some(&MAX_CROWDED)
            {
                continue;
            }
            match (self.arena().busy_for(&candidate), candidate.is_fresh) {
                (Some(busy), true) if busy < STALLED_AFTER => {
                    awaited = Some(candidate.owner);
                    refusal = Reclaimed::NotYet;
                }
                (Some(busy), is_fresh) if is_fresh || busy >= GIVE_UP_AFTER => _ = stalled.insert(candidate.owner),
                _ => {
                    let mut staying = self.parts(&candidate);
                    staying.retain(|part| part.must_stay);
                    if self.has_room_beside(&candidate, &staying) {
                        return Ok(ChosenMemory { candidate, breaks_leases: false });
                    }
                    *crowded.entry(candidate.owner).or_insert(0) += 1;
                    if candidate.owner != need.tenant && staying.iter().all(|part| part.is_kept_by_lease) {
                        leased.push((staying.len(), candidate));
                    }
                }
            }
        }
        stalled.remove(&need.tenant);
        if rights.is_guaranteed
            && refusal == Reclaimed::Blocked
            && self.quotas.end_stalled_reservations(&stalled, self.victims.clock.monotonic())
        {
            return Err(Reclaimed::Progress);
        }
        if crowded.is_empty() || refusal == Reclaimed::NotYet {
            return Err(refusal);
        }
        self.victims.write_queue.hurry();
        if self.quotas.revoke_excess_leases(need.tenant, Level::Upper) {
            return Err(Reclaimed::Progress);
        }
        let least_leased = leased.into_iter().filter(|_| rights.is_guaranteed).min_by_key(|(count, _)| *count);
        least_leased.map(|(_, candidate)| ChosenMemory { candidate, breaks_leases: true }).ok_or(refusal)
    }

    /// The parts of a candidate, those that must stay first. Parts that the directory lacks are being stored or removed.
    fn parts(&self, candidate: &ReclaimCandidate) -> Vec<LeavingPart> {
        let parts = self.arena().parts(candidate).into_iter().filter_map(|(slot, id)| self.inspect(slot, &id));
        let mut parts = Vec::from_iter(parts);
        parts.sort_by_key(|part| (!part.must_stay, !part.found.leased));
        parts
    }

    fn inspect(&self, slot: SlotRef, id: &PartId) -> Option<LeavingPart> {
        let directory = self.victims.storage.directory.read();
        let found = directory.locate(&id.digest, id.group, id.rank).filter(|found| found.slot == Some(slot))?;
        let is_pinned = directory.promises().is_pinned(&id.digest, Level::Upper);
        drop(directory);
        let must_stay = is_pinned || !self.victims.may_drop(&found, false);
        let is_kept_by_lease =
            must_stay && !is_pinned && self.victims.may_drop(&Located { leased: false, ..found }, false);
        Some(LeavingPart { found, must_stay, is_kept_by_lease })
    }

    /// The parts among these that can be dropped, and whose slots are then free.
    fn droppable(&self, parts: Vec<(SlotRef, PartId)>) -> impl Iterator<Item = Located> {
        let unread = parts.into_iter().filter(|(slot, _)| !self.victims.storage.arena.is_pinned(*slot));
        unread.filter_map(|(slot, id)| self.inspect(slot, &id)).filter(|part| !part.must_stay).map(|part| part.found)
    }

    /// Whether the owner has enough other slots, free or evictable, for the parts of a candidate that must stay.
    fn has_room_beside(&self, candidate: &ReclaimCandidate, staying: &[LeavingPart]) -> bool {
        let mut by_size = BTreeMap::new();
        for part in staying {
            *by_size.entry(padded_len(part.found.len)).or_insert(0u64) += 1;
        }
        by_size.into_iter().all(|(len, count)| {
            let room = self.arena().room_beside(candidate.owner, len, Some(candidate));
            let lacking = count.saturating_sub(room.free);
            // The sample needs only its share of them.
            let wanted = (lacking * room.sampled).div_ceil(room.used.max(1)) as usize;
            lacking <= room.used && self.droppable(room.parts).take(wanted).count() == wanted
        })
    }

    async fn empty(&self, chosen: &ChosenMemory, need: &SlotNeed) -> Reclaimed {
        let ChosenMemory { candidate, breaks_leases } = chosen;
        let mut reclaimed = Reclaimed::NotYet;
        let had_parts = !self.arena().parts(candidate).is_empty();
        if !self.arena().begin(candidate, need.tenant, need.len) || candidate.is_fresh && !had_parts {
            reclaimed = Reclaimed::Progress;
        }
        let mut exhausted = HashSet::new();
        let mut bytes = 0;
        for (n, part) in (1..).zip(self.parts(candidate)) {
            if self.remove(candidate.owner, &part, &mut exhausted)
                || *breaks_leases && part.is_kept_by_lease && self.victims.drop_despite_lease(&part.found)
            {
                reclaimed = Reclaimed::Progress;
                bytes += u64::from(part.found.len);
            }
            if bytes >= SLICE_BYTES || n % VICTIMS_PER_SLICE == 0 {
                if reclaimed == Reclaimed::Progress && Instant::now() >= need.deadline {
                    break;
                }
                bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        self.victims.storage.slot_freed.notify_waiters();
        reclaimed
    }

    /// Moves or drops a part. `false`: it is still there. `exhausted` has the slot sizes for which the policy has offered no victim.
    fn remove(&self, owner: TenantId, part: &LeavingPart, exhausted: &mut HashSet<u32>) -> bool {
        let LeavingPart { found, must_stay, .. } = part;
        let arena = &self.victims.storage.arena;
        let Some(slot) = found.slot else { return true };
        for _ in 0..MAX_EVICTIONS {
            // The last victim may have been this part itself.
            let Some(is_hidden) = arena.pin(slot).map(|pinned| pinned.is_hidden()) else { return true };
            if found.leased && arena.is_pinned(slot) {
                return false;
            }
            if is_hidden {
                break;
            }
            if let Some(target) = self.arena().reserve_beside(owner, found.len) {
                return self.move_to(found, slot, target);
            }
            let size = padded_len(found.len);
            if !exhausted.contains(&size) && self.evict_coldest_of(owner, size) {
                continue;
            }
            exhausted.insert(size);
            if !(*must_stay && self.drop_any_of(owner, size)) {
                break;
            }
        }
        if *must_stay {
            self.victims.write_queue.hurry();
            return false;
        }
        self.victims.drop_unread(found)
    }

    /// Copies a part to another slot, and frees the old one. `false`: it was removed meanwhile, or a client reads it in place.
    fn move_to(&self, part: &Located, from: SlotRef, mut target: Reserved) -> bool {
        let storage = &self.victims.storage;
        let Some(source) = storage.arena.pin(from) else { return false };
        let Ok(meta) = source.meta() else {
            storage.drop_bad_copy(&part.id, from);
            return true;
        };
        let copied = target.bytes_mut().map(|bytes| bytes.copy_from_slice(&source));
        drop(source);
        let Ok(to) = copied.and_then(|()| target.publish(&meta)) else { return false };
        if part.place.is_none() {
            self.victims.write_queue.note_move(&part.id);
        }
        // A reader that finds the old slot freed searches again, and gets this lock only when the directory has the new one.
        let mut directory = storage.directory.lock();
        let current =
            directory.locate(&part.id.digest, part.id.group, part.id.rank).filter(|found| found.slot == Some(from));
        let free =
            |found: Located| if found.leased { self.arena().free_unread(from) } else { storage.arena.free(from) };
        let has_moved = current.is_some_and(free) && directory.eviction_mut().move_slot(&part.id, from, to);
        drop(directory);
        if !has_moved {
            storage.arena.free(to);
        }
        has_moved
    }

    /// Evicts a part of this tenant that has a slot for `len` bytes. `false`: all of them must stay.
    pub(super) fn free_slot_of(&self, tenant: TenantId, len: u32) -> bool {
        self.evict_coldest_of(tenant, padded_len(len)) || self.drop_any_of(tenant, len)
    }

    fn evict_coldest_of(&self, tenant: TenantId, max_len: u32) -> bool {
        let min_len = max_len - UNIT_BYTES as u32 + 1;
        self.victims.evict_dram(1, VictimChoice::Only { tenant, min_len, max_len }) > 0
    }

    /// Drops a part regardless of its value and its place in its prefix.
    fn drop_any_of(&self, tenant: TenantId, len: u32) -> bool {
        self.droppable(self.arena().room_beside(tenant, len, None).parts).any(|part| self.victims.drop_unread(&part))
    }
}

/// The size of the slot for a part.
fn padded_len(len: u32) -> u32 {
    len.next_multiple_of(UNIT_BYTES as u32)
}
