//! Writers of one part, while its reservation expires or is abandoned and its instance ends. The real [`Reservations`] run
//! under a lock, in threads and interleavings of `shuttle`. The slots are a model that records when they are freed.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kvkeep_core::ids::{Digest, GroupId, Handle, Key, NamespaceId, RankId, WeightsVersion};
use kvkeep_core::{ChunkSums, Durability, Version};
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use shuttle::sync::{Arc, Mutex};
use shuttle::{Config, Runner, thread};

use super::*;
use crate::writer::Rivalry;

const ITERATIONS: usize = 4000;
const SEED: u64 = 0x4b56_4b65_6570;
const LEN: u32 = 100;
const ONE: InstanceId = InstanceId([1; 16]);
const TENANT: TenantId = TenantId(1);
const ENDS: Instant = Instant(10_000);
const STALL: Duration = Duration::from_secs(1);

/// The state of the memory of one part's slots.
#[derive(Default)]
struct Memory {
    slots: AtomicUsize,
    /// A thread is writing the part.
    written: AtomicBool,
}

struct Slot {
    memory: Arc<Memory>,
    written: bool,
}

impl Slot {
    fn new(memory: &Arc<Memory>) -> Self {
        memory.slots.fetch_add(1, Ordering::SeqCst);
        Self { memory: Arc::clone(memory), written: false }
    }

    /// A write that other threads can interrupt.
    fn write(&mut self) {
        self.written = true;
        assert!(!self.memory.written.swap(true, Ordering::SeqCst), "two writers of one block");
        thread::yield_now();
        self.memory.written.store(false, Ordering::SeqCst);
        self.written = false;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert!(!self.written, "a slot is freed under its writer");
            self.memory.slots.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// The fault of a broken variant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// The end of a reservation frees it even if a write call has its bytes.
    EndsUnderWriter,
    /// A writer does not return the bytes after its call.
    KeepsBytes,
}

/// How a reservation ends without a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Expiry,
    Instance,
    Abandoned,
}

struct Node {
    reservations: Mutex<Reservations<Slot>>,
    memory: Arc<Memory>,
    fault: Fault,
}

fn part() -> PartId {
    PartId { digest: Digest::from_slice(&[7; 16]).unwrap(), group: GroupId(0), rank: RankId(0) }
}

fn reservation<S>(instance: InstanceId, tenant: TenantId, id: PartId, slot: S) -> Reservation<S> {
    let meta = PartMeta {
        id,
        tenant,
        handle: Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) },
        key: Key::new(b"k").unwrap(),
        version: Version(1),
        durability: Durability::Cached,
        retained_by: kvkeep_core::types::RetainedBy::Caller,
        lifetime: kvkeep_core::Lifetime::FOREVER,
        index: 0,
        parent: None,
        len: LEN,
        sums: ChunkSums::default(),
    };
    Reservation {
        writer: Writer::new(Caller { instance, tenant }, RequestId::default(), Rivalry::default(), None).into(),
        meta,
        keep: false,
        ttl: None,
        priority: None,
        parent_key: None,
        token_ids: std::sync::Arc::from([]),
        slot: Some(slot),
        written: 0,
        lent: None,
        values: None,
        sums: RunningSums::default(),
    }
}

impl Node {
    fn new(fault: Fault) -> Arc<Self> {
        let reservations = Mutex::new(Reservations::new(u64::from(LEN), 0, STALL));
        Arc::new(Self { reservations, memory: Arc::default(), fault })
    }

    /// Reserves the part. `None`: another caller is writing it.
    fn reserve(&self, id: u64) -> Option<ReservationId> {
        let reservation = reservation(ONE, TENANT, part(), Slot::new(&self.memory));
        let id = ReservationId(id);
        self.reservations.lock().unwrap().add(id, reservation, LEN.into(), Instant(0)..ENDS).is_ok().then_some(id)
    }

    /// One write call.
    fn write(&self, id: ReservationId) {
        let taken = self.reservations.lock().unwrap().take(id, TENANT);
        let Ok(mut reservation) = taken else { return };
        reservation.slot.as_mut().unwrap().write();
        reservation.written = LEN;
        if self.fault != Fault::KeepsBytes {
            self.reservations.lock().unwrap().give_back(id, reservation);
        }
    }

    /// Returns whether it published the slot. In the real store the directory then owns the slot; here it is freed.
    fn commit(&self, id: ReservationId) -> bool {
        let taken = self.reservations.lock().unwrap().take(id, TENANT);
        let Ok(mut reservation) = taken else { return false };
        if reservation.written != LEN {
            self.reservations.lock().unwrap().give_back(id, reservation);
            return false;
        }
        let mut published = reservation.slot.take().unwrap();
        // No other thread may write the slot now, because a published slot can be read.
        published.write();
        self.reservations.lock().unwrap().finish(id);
        true
    }

    fn end(&self, id: ReservationId, how: End) {
        let mut reservations = self.reservations.lock().unwrap();
        if self.fault == Fault::EndsUnderWriter {
            return reservations.finish(id);
        }
        match how {
            End::Expiry => _ = reservations.expire(ENDS, 9),
            End::Instance => _ = reservations.end_instance(ONE, None, 9),
            End::Abandoned => _ = reservations.abandon(id, TENANT),
        }
    }
}

/// Two calls write and commit one reservation, which also ends in one of the possible ways, and another caller wants to
/// write the part.
fn scenario(fault: Fault, how: End) {
    let node = Node::new(fault);
    let id = node.reserve(1).expect("nobody else is there");
    let spawn = |f: fn(&Node, ReservationId, End)| {
        let node = Arc::clone(&node);
        thread::spawn(move || f(&node, id, how))
    };
    let threads = [
        spawn(|node, id, _| {
            node.write(id);
            node.commit(id);
        }),
        spawn(|node, id, _| {
            node.write(id);
        }),
        spawn(|node, id, how| node.end(id, how)),
    ];
    // Reserve the part again as soon as possible. No other thread may then be writing it.
    if let Some(again) = node.reserve(2) {
        node.write(again);
        // The other ways may have ended this reservation too.
        assert!(node.commit(again) || how != End::Abandoned, "a reservation that nobody ended is gone");
    }
    threads.into_iter().for_each(|thread| thread.join().unwrap());
    let mut reservations = node.reservations.lock().unwrap();
    reservations.expire(ENDS, 9);
    let left = (reservations.count(), reservations.bytes(), reservations.in_progress(&part()).is_some());
    assert_eq!(left, (0, 0, false), "a reservation has leaked");
    assert_eq!(node.memory.slots.load(Ordering::SeqCst), 0, "a slot has leaked");
}

fn explore(scenario: fn()) {
    let seed = crate::seeds::seed_or(SEED);
    // A failure prints its schedule, which `shuttle::replay(scenario, ..)` runs again.
    Runner::new(RandomScheduler::new_from_seed(seed, ITERATIONS / 2), Config::default()).run(scenario);
    Runner::new(PctScheduler::new_from_seed(seed, 3, ITERATIONS / 2), Config::default()).run(scenario);
}

fn catches(because: &str, scenario: fn()) {
    let panic = catch_unwind(AssertUnwindSafe(|| explore(scenario))).expect_err("a broken variant was not caught");
    let said = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    assert!(said.is_some_and(|said| said.contains(because)), "caught for another reason: {said:?}");
}

#[test]
fn a_reservation_that_ends_under_its_writer_frees_its_slot_once_and_behind_it() {
    explore(|| scenario(Fault::None, End::Expiry));
    explore(|| scenario(Fault::None, End::Instance));
    explore(|| scenario(Fault::None, End::Abandoned));
}

#[test]
fn broken_reservations_are_caught() {
    catches("two writers of one block", || scenario(Fault::EndsUnderWriter, End::Expiry));
    catches("has leaked", || scenario(Fault::KeepsBytes, End::Expiry));
}

#[test]
fn instances_that_only_reserve_leave_memory_to_other_tenants() {
    let mut reservations = Reservations::new(64 * u64::from(LEN), 0, STALL);
    let mut reserve = |instance, tenant, n: u8| {
        let part = PartId { digest: Digest::from_slice(&[n; 16]).unwrap(), ..part() };
        let reservation = reservation(InstanceId([instance; 16]), TenantId(tenant), part, ());
        reservations.add(ReservationId(n.into()), reservation, LEN.into(), Instant(0)..ENDS).is_ok()
    };
    let parts = 0..64;
    let reserved = parts.filter(|n| (0..8).any(|instance| reserve(instance, 1, *n))).count();
    assert_eq!(reserved, 48);
    // The second tenant does not get all that is left.
    assert_eq!((100..200).filter(|n| (8..16).any(|instance| reserve(instance, 2, *n))).count(), 4);
    assert!((200..204).all(|n| reserve(100, 3, n)));
}

/// Reserves a part for a new writer of this instance, which makes its last progress at once.
fn reserve_and_stall(reservations: &mut Reservations<()>, instance: u8, n: u8, now: Instant) -> bool {
    let part = PartId { digest: Digest::from_slice(&[n; 16]).unwrap(), ..part() };
    let reservation = reservation(InstanceId([instance; 16]), TENANT, part, ());
    reservation.writer.note_progress(now);
    reservations.add(ReservationId(n.into()), reservation, LEN.into(), now..ENDS).is_ok()
}

#[test]
fn stalled_writers_leave_the_limit_to_others_and_end_only_if_their_memory_is_needed() {
    let mut reservations = Reservations::new(8 * u64::from(LEN), 8 * u64::from(LEN), STALL);
    let fill = |reservations: &mut _, first: u8, now| {
        (first..first + 8).filter(|n| reserve_and_stall(reservations, *n, *n, Instant(now))).count()
    };
    assert_eq!(fill(&mut reservations, 0, 0), 6);
    assert_eq!(reservations.expire(Instant(999), 99), 0);
    assert_eq!(fill(&mut reservations, 10, 999), 0);
    assert_eq!(reservations.expire(Instant(1000), 99), 0);
    assert_eq!(reservations.stalled_bytes(), 6 * u64::from(LEN));
    assert_eq!(fill(&mut reservations, 20, 1000), 6);
    assert_eq!(reservations.expire(Instant(3000), 99), 0, "nobody needs their memory");
    assert_eq!(reservations.stalled_bytes(), 6 * u64::from(LEN));
    reservations.note_shortage(Instant(3000));
    assert_eq!(reservations.expire(Instant(3200), 99), 6);
    assert_eq!(reservations.expire(ENDS, 99), 6);
    assert_eq!((reservations.bytes(), reservations.stalled_bytes(), reservations.of_tenant(TENANT)), (0, 0, 0));
}

#[test]
fn a_short_pause_is_enough_to_make_room_for_a_put_that_lacks_memory() {
    let mut reservations = Reservations::new(LEN.into(), LEN.into(), STALL);
    assert!(reserve_and_stall(&mut reservations, 1, 1, Instant(0)));
    reservations.expire(Instant(50), 9);
    assert!(!reserve_and_stall(&mut reservations, 2, 2, Instant(50)));
    reservations.note_shortage(Instant(50));
    assert_eq!(reservations.expire(Instant(100), 9), 0);
    assert!(reserve_and_stall(&mut reservations, 2, 2, Instant(100)));
    assert_eq!(reservations.expire(Instant(999), 9), 0, "only a stall ends a reservation");
}

#[test]
fn a_writer_that_makes_progress_or_waits_for_the_server_has_not_stalled() {
    let mut reservations = Reservations::new(1 << 20, 1 << 20, STALL);
    let reservation = reservation(ONE, TENANT, part(), ());
    let writer = reservation.writer.clone();
    reservations.add(ReservationId(1), reservation, LEN.into(), Instant(0)..ENDS).unwrap();
    let mut has_stalled = |now| {
        reservations.expire(Instant(now), 9);
        reservations.in_progress(&part()).is_none()
    };
    assert!(!has_stalled(5000));
    writer.note_progress(Instant(5500));
    assert!(!has_stalled(6499));
    assert!(has_stalled(6500));
}

#[test]
fn upgrades_and_token_ids_count_for_the_limit() {
    let reservations = Reservations::<()>::new(64 << 30, 0, STALL);
    assert_eq!(reservations.weight(2 << 20, 256), 2 << 20);
    assert_eq!(reservations.weight(0, 0), HEAP_BYTES << 10);
    assert!(reservations.weight(1, 4 << 20) > 16 << 30);
}
