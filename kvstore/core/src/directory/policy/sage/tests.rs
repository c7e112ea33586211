//! Compares the order with a simple one, the counts with recounts, and the learned state with the real accesses.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::ages::BUCKETS;
use super::classes::{CLASSES, ClassId, ClassKind, HISTORY};
use super::*;
use crate::directory::entry::DirectoryEntry;
use crate::directory::parts::TrackedParts;
use crate::directory::policy::Leased;
use crate::directory::testing::{HANDLE, digest, plain};
use crate::ids::TenantId;
use crate::types::{Priority, RequestInfo, RequestKind};

/// Number of different blocks. Their prefixes have four blocks.
const BLOCKS: u32 = 40;
const PREFIX: u32 = 4;

/// A policy with entries that only the test manages.
struct World {
    sage: Sage,
    slab: Slab,
    now: u64,
    /// Evicted blocks: last access, class, uses.
    ghosts: BTreeMap<u32, (u64, u8, u8)>,
    used: BTreeMap<(u8, usize), f64>,
}

impl World {
    fn new() -> Self {
        Self { sage: Sage::new(1 << 16), slab: Slab::new(0), now: 1000, ghosts: BTreeMap::new(), used: BTreeMap::new() }
    }

    fn find(&self, n: u32) -> Option<EntryId> {
        self.slab.find(&digest(n))
    }

    /// Uses a block and those before it in its prefix, last block first. Missing blocks are stored.
    fn request(&mut self, n: u32, info: &RequestInfo) {
        let first = n / PREFIX * PREFIX;
        let known: Vec<u32> = (first..=n).take_while(|n| self.find(*n).is_some()).collect();
        for n in known.iter().rev() {
            let id = self.find(*n).expect("known");
            let last = self.slab[id].last_access;
            self.note(self.slab[id].eviction_class, last.0);
            self.slab[id].last_access = Instant(self.now);
            self.tell(id, info, Some(last));
        }
        for n in first + known.len() as u32..=n {
            let parent = n.checked_sub(1).filter(|_| n > first).and_then(|p| self.find(p));
            let mut entry = entry(n, n - first, self.now);
            entry.parent = ParentLink::to_entry(parent.unwrap_or(EntryId::NONE));
            entry.set_resident(Level::Upper, true);
            let id = self.slab.insert(entry);
            if let Some(parent) = parent {
                self.slab[parent].resident_children[0] += 1;
                self.slab[parent].children += 1;
            }
            if let Some((last, class, _)) = self.ghosts.remove(&n) {
                self.note(class, last);
            }
            self.sage.on_insert(&mut self.slab, id, Level::Upper);
            self.tell(id, info, None);
        }
    }

    fn note(&mut self, class: u8, last: u64) {
        let gap = self.sage.ages.bucket(Duration::from_millis(self.now - last));
        *self.used.entry((class, gap)).or_default() += 1.0;
    }

    fn tell(&mut self, id: EntryId, info: &RequestInfo, last: Option<Instant>) {
        let weight = info.priority.map(|priority| Weight::new(None, priority));
        let access = Access { info, now: Instant(self.now), last, tail: false, weight };
        self.sage.access(&mut self.slab, id, &access);
    }

    fn leaves(&self) -> Vec<(u32, EntryId)> {
        (0..BLOCKS)
            .filter_map(|n| self.find(n).map(|id| (n, id)))
            .filter(|(_, id)| self.slab[*id].resident_children[0] == 0)
            .collect()
    }

    /// The index for the class and the age of a leaf.
    fn index(&self, id: EntryId) -> (f32, usize) {
        let e = &self.slab[id];
        let bucket = usize::from(e.seat[0]) - 1;
        let index = self.sage.ranks.value_of(ClassId(e.eviction_class), bucket);
        (index * e.weight().factor(), BUCKETS - bucket)
    }

    /// Evicts the next victim and checks that no leaf has a lower value.
    fn evict(&mut self) -> Option<u32> {
        let id = self.sage.victim(&mut self.slab, 0, Level::Upper, Instant(self.now), Leased::PassOver);
        let leaves = self.leaves();
        let Some(id) = id else {
            assert!(leaves.is_empty(), "there is a leaf, but no victim");
            return None;
        };
        assert_eq!(self.slab[id].resident_children[0], 0, "the victim is not a leaf");
        for (n, leaf) in &leaves {
            let e = &self.slab[*leaf];
            let listed = usize::from(e.seat[0]) - 1;
            // The cell must fit the age, except for the time between two checks, and for blocks that were added after a
            // younger one.
            let age = self.now - e.last_access.0;
            let late = self.sage.ages.width_ms(listed) * 5 / 4 + 1;
            assert!(age >= self.sage.ages.start_ms(listed), "{n} is younger than its cell");
            assert!(self.sage.ages.end_ms(listed).is_none_or(|end| age < end + late), "{n} is too old for its cell");
            let (victim, other) = (self.index(id), self.index(*leaf));
            // For equal values and weights, the older block is evicted first.
            let smaller = if self.slab[id].weight() == e.weight() { victim <= other } else { victim.0 <= other.0 };
            assert!(smaller, "{n} has a lower value than the victim");
        }
        let n = (0..BLOCKS).find(|n| self.find(*n) == Some(id)).expect("it is one of the test's blocks");
        self.drop_it(n, true);
        Some(n)
    }

    fn drop_it(&mut self, n: u32, evicted: bool) {
        let id = self.find(n).expect("here");
        self.slab[id].set_resident(Level::Upper, false);
        self.sage.unlink(&mut self.slab, id, Level::Upper);
        if evicted {
            let e = &self.slab[id];
            self.ghosts.insert(n, (e.last_access.0, e.eviction_class, e.uses));
        }
        self.sage.on_evict(&mut self.slab, id, evicted);
        let parent = self.slab[id].parent.entry();
        self.slab.remove(id);
        if let Some(parent) = parent {
            self.slab[parent].children -= 1;
            self.slab[parent].resident_children[0] -= 1;
            if self.slab[parent].resident_children[0] == 0 {
                self.sage.on_unblocked(&mut self.slab, parent, Level::Upper);
            }
        }
    }

    /// Checks that all redundant data is consistent.
    fn check(&self) {
        let seats = self.leaves().len();
        assert_eq!(self.sage.orders[0].cells[0].len(), seats, "exactly the leaves are in the cells");
        let mut open = [0u32; CLASSES];
        let here = (0..BLOCKS).filter_map(|n| self.find(n));
        here.for_each(|id| open[usize::from(self.slab[id].eviction_class)] += 1);
        self.ghosts.values().for_each(|(_, class, _)| open[usize::from(*class)] += 1);
        for (class, open) in open.iter().enumerate() {
            let mut counted = 0;
            self.sage.calendar.visit(ClassId(class as u8), |_, count| counted += count);
            assert_eq!(counted, *open, "open blocks of class {class}");
        }
        assert!(self.sage.ghosts.len() >= self.ghosts.len());
    }
}

fn entry(n: u32, index: u32, now: u64) -> DirectoryEntry {
    // Any layout id works, because the policy does not use it.
    let mut layouts = crate::directory::namespace_layout::NamespaceLayouts::default();
    let layout = layouts.intern(HANDLE, TenantId(0), &plain());
    let mut entry = DirectoryEntry::new(digest(n), layout, index, Instant(now));
    entry.parts = TrackedParts::None;
    entry
}

fn info(kind: u8, input: u32, output: u32) -> RequestInfo {
    let kind = RequestKind::from_code(kind % 6).expect("six kinds");
    RequestInfo { kind, input_tokens: input, output_tokens: output, ..RequestInfo::default() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Requests, pauses, priorities and victims in any order: the victim is a leaf with the lowest index times weight, the
    /// counts are right, and every real gap was observed.
    #[test]
    fn the_victim_is_a_leaf_that_no_other_is_worth_less_than(
        steps in prop::collection::vec((0u8..8, 0..BLOCKS, 0u32..24, any::<u16>()), 1..120),
    ) {
        let mut world = World::new();
        for (op, n, pause, sizes) in steps {
            world.now += 1 << pause.min(22);
            match op {
                0..=3 => {
                    let priority = Priority::from_code((sizes % 4) as u8);
                    let info = info(op, u32::from(sizes) * 2, u32::from(sizes) % 400);
                    world.request(n, &RequestInfo { priority, ..info });
                }
                4 if world.find(n).is_some_and(|id| world.slab[id].resident_children[0] == 0) => {
                    world.drop_it(n, false);
                    world.ghosts.remove(&n);
                }
                _ => assert!(world.evict().is_none_or(|n| n < BLOCKS)),
            }
            world.check();
        }
        // Compare before the observations fade.
        world.sage.hazards.used.iter().flatten().for_each(|seen| assert!(seen.is_finite() && *seen >= 0.0));
        let (mut hottest, now) = (Vec::new(), Instant(world.now));
        world.sage.hottest(&world.slab, Level::Upper, &mut |id| {
            // Of two blocks in one cell, either may come first, because they have the same value.
            hottest.push(world.index(id).0);
            true
        });
        prop_assert!(hottest.is_sorted_by(|a, b| a >= b), "the hottest come first: {hottest:?} at {now:?}");
        prop_assert_eq!(hottest.len(), world.leaves().len());
        while world.evict().is_some() {}
        prop_assert_eq!(world.slab.len(), 0);
    }

    /// Without a fit in between, nothing fades, and the observations are exactly the real gaps.
    #[test]
    fn every_gap_is_observed_once(steps in prop::collection::vec((any::<bool>(), 0..BLOCKS, 0u64..400), 1..60)) {
        let mut world = World::new();
        for (evict, n, pause) in steps {
            // Sixty pauses of 0.3 s are shorter than the time until the first fit.
            world.now += pause.min(300);
            if evict {
                world.evict();
            } else {
                world.request(n, &info(1, 100, 100));
            }
        }
        for class in 0..CLASSES {
            for bucket in 0..BUCKETS {
                let seen = world.sage.hazards.used[class][bucket];
                let happened = world.used.get(&(class as u8, bucket)).copied().unwrap_or(0.0);
                prop_assert_eq!(seen, happened, "class {} bucket {}", class, bucket);
            }
        }
    }
}

/// There are two kinds of blocks: one is used again after a minute, the other one never. The learned order keeps the first
/// kind, although the second was used more recently.
#[test]
fn what_comes_back_is_kept_and_what_does_not_goes_first() {
    let mut world = World::new();
    let (living, dead) = (info(1, 1000, 100), info(1, 100_000, 100));
    let step = 60_000;
    for round in 0..400u32 {
        world.now += step;
        // Block 0 is used every minute. Another block is used once and evicted later.
        world.request(0, &living);
        world.now += 1000;
        let once = PREFIX + (round % 8) * PREFIX;
        world.request(once, &dead);
        if world.leaves().len() > 2 {
            let gone = world.evict();
            if round > 20 {
                assert_ne!(
                    gone,
                    Some(0),
                    "round {round}: the block that is used every minute was evicted instead of one that is not"
                );
            }
        }
        // The unused blocks are new ones each time, so their ghosts never return.
        world.ghosts.clear();
        if round % 8 == 7 {
            for n in PREFIX..BLOCKS {
                let _ = world.sage.ghosts.take(&digest(n));
            }
        }
    }
}

#[test]
fn with_nothing_learned_the_longest_unused_goes_first() {
    let mut world = World::new();
    for n in 0..BLOCKS / PREFIX {
        world.now += 1500;
        world.request(n * PREFIX, &info((n % 6) as u8, n * 9000, n * 50));
    }
    world.now += 200;
    for n in 0..BLOCKS / PREFIX {
        assert_eq!(world.evict(), Some(n * PREFIX));
    }
}

#[test]
fn every_class_is_what_it_was_made_of() {
    let mut seen = std::collections::BTreeSet::new();
    for class in 0..CLASSES {
        match ClassId(class as u8).sort() {
            ClassKind::History { coarse } => assert!(class < HISTORY && coarse < classes::COARSE),
            ClassKind::Ended { trust } => {
                let uses = [1, 2, 3, 5, 9, 17];
                assert!(uses.iter().any(|uses| ClassId::ended(trust, *uses).index() == class));
            }
            ClassKind::Due { noise, due } => assert_eq!(ClassId::due(noise, due).index(), class),
        }
        seen.insert(format!("{:?}", ClassId(class as u8)));
    }
    assert_eq!(seen.len(), CLASSES);
    drop(Sage::new(16));
}

fn said(session: u64, hint: Option<Hint>) -> RequestInfo {
    RequestInfo { session, hint, client: 1, ..info(1, 1000, 100) }
}

/// The result of a run of steps: which block was evicted when, in order.
fn run(steps: &[(bool, u32, u32)], info: impl Fn(u32) -> RequestInfo) -> Vec<Option<u32>> {
    let mut world = World::new();
    steps
        .iter()
        .map(|(evict, n, pause)| {
            world.now += 1 << pause.min(&20);
            if *evict {
                return world.evict();
            }
            world.request(*n, &info(n / PREFIX));
            None
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Session and client ids without a hint change nothing.
    #[test]
    fn without_hints_the_order_is_that_of_history(
        steps in prop::collection::vec((any::<bool>(), 0..BLOCKS, 0u32..21), 1..100),
    ) {
        let free = run(&steps, |_| info(1, 1000, 100));
        let named = run(&steps, |prefix| said(u64::from(prefix) + 1, None));
        prop_assert_eq!(free, named);
    }

    /// After the saved state was loaded, the order is the same.
    #[test]
    fn a_later_life_begins_with_what_was_learned(
        steps in prop::collection::vec((any::<bool>(), 0..BLOCKS, 0u32..21), 1..100),
    ) {
        let mut world = World::new();
        for (evict, n, pause) in steps {
            world.now += 1 << pause.min(20);
            if evict {
                world.evict();
            } else {
                world.request(n, &info(1, 1000, 100));
            }
        }
        world.sage.fit();
        let bytes = world.sage.save();
        let mut next = Sage::new(16);
        let fresh = next.save();
        prop_assert!(!next.load(&bytes[..bytes.len() - 1]));
        prop_assert_eq!(&next.save(), &fresh, "invalid bytes change nothing");
        prop_assert!(next.load(&bytes));
        for class in 0..CLASSES {
            for bucket in 0..BUCKETS {
                let [a, b] = [&world.sage, &next].map(|sage| sage.ranks.value_of(ClassId(class as u8), bucket));
                prop_assert!((a - b).abs() <= a.abs() * 1e-4, "class {class} bucket {bucket}: {a} became {b}");
            }
        }
    }
}

#[test]
fn what_ended_goes_before_what_may_come_back_and_what_is_due_soon_goes_last() {
    let mut world = World::new();
    world.request(0, &said(1, Some(Hint::DueIn(60_000))));
    world.now += 500;
    world.request(PREFIX, &said(2, None));
    world.now += 500;
    world.request(2 * PREFIX, &said(3, Some(Hint::Ends)));
    world.now += 45_000;
    assert_eq!((world.evict(), world.evict(), world.evict()), (Some(2 * PREFIX), Some(PREFIX), Some(0)));
}

#[test]
fn what_several_sessions_use_does_not_end_with_one() {
    let mut world = World::new();
    world.request(0, &said(1, None));
    world.now += 1000;
    world.request(0, &said(2, Some(Hint::Ends)));
    let id = world.find(0).unwrap();
    assert!(matches!(ClassId(world.slab[id].eviction_class).sort(), ClassKind::History { .. }));
    // The same after the block was evicted and stored again.
    world.evict();
    world.request(0, &said(2, Some(Hint::Ends)));
    let id = world.find(0).unwrap();
    assert!(matches!(ClassId(world.slab[id].eviction_class).sort(), ClassKind::History { .. }));
}

/// An engine that sends no session ids: a prefix is one session until another one branches off. From there on, there are
/// two.
#[test]
fn a_chain_is_a_session_where_none_is_named_and_a_branch_begins_another() {
    let ended = |world: &World, n: u32| {
        matches!(ClassId(world.slab[world.find(n).expect("here")].eviction_class).sort(), ClassKind::Ended { .. })
    };
    let mut world = World::new();
    world.request(2, &said(0, Some(Hint::Ends)));
    assert!((0..3).all(|n| ended(&world, n)));

    // The first named session replaces the inferred one.
    for (session, shared) in [(7, false), (7, false), (8, true)] {
        let id = world.find(2).unwrap();
        world.sage.hint(&mut world.slab, id, &said(session, None), None, Instant(world.now));
        assert_eq!(world.slab[id].has(DirectoryEntry::SHARED), shared);
    }

    // The prefix 4, 5, 6, and another block after 5: the common blocks are shared.
    world.request(6, &said(0, None));
    let parent = world.find(5).unwrap();
    let mut other = entry(9, 2, world.now);
    other.parent = ParentLink::to_entry(parent);
    other.set_resident(Level::Upper, true);
    let id = world.slab.insert(other);
    world.slab[parent].children += 1;
    world.slab[parent].resident_children[0] += 1;
    world.sage.on_insert(&mut world.slab, id, Level::Upper);
    world.tell(id, &said(0, Some(Hint::Ends)), None);
    world.now += 1000;
    world.request(6, &said(0, Some(Hint::Ends)));
    assert!(ended(&world, 6) && ended(&world, 9) && !ended(&world, 4) && !ended(&world, 5));
    assert_ne!(world.slab[id].session, world.slab[parent].session);
}

/// If a prompt ends in a block without filling it, this is not a branch: the next prompt of the session fills the block.
#[test]
fn a_prompt_that_ends_within_a_block_does_not_share_what_lies_before() {
    let mut world = World::new();
    world.request(1, &said(0, None));
    let parent = world.find(0).unwrap();
    let mut tail = entry(9, 1, world.now);
    tail.parent = ParentLink::to_entry(parent);
    world.slab[parent].children += 1;
    let id = world.slab.insert(tail);
    owners::note(&mut world.slab, id, &said(0, None), true);
    assert!(!world.slab[parent].has(DirectoryEntry::SHARED));
    assert_eq!(world.slab[id].session, world.slab[parent].session);
}

/// Blocks with the same use are evicted by priority. A shared block keeps the highest priority.
#[test]
fn of_blocks_that_are_used_alike_the_lower_priority_goes_first() {
    let mut world = World::new();
    let with = |session, priority| RequestInfo { priority, ..said(session, None) };
    world.request(0, &with(1, Some(Priority::High)));
    world.request(PREFIX, &with(2, None));
    world.request(2 * PREFIX, &with(3, Some(Priority::Low)));
    world.request(3 * PREFIX, &with(4, Some(Priority::High)));
    world.request(3 * PREFIX, &with(5, Some(Priority::Low)));
    assert_eq!((world.evict(), world.evict()), (Some(2 * PREFIX), Some(PREFIX)));
    // A priority that is set between two requests.
    let id = world.find(0).unwrap();
    let value = |world: &World| world.sage.value(&world.slab[id], Instant(world.now)).unwrap();
    let high = value(&world);
    let weight = Some(Weight::new(None, Priority::Normal));
    world.sage.hint(&mut world.slab, id, &with(1, Some(Priority::Normal)), weight, Instant(world.now));
    assert_eq!(value(&world), high / 4.0);
    world.check();
    assert_eq!((world.evict(), world.evict()), (Some(0), Some(3 * PREFIX)));
}

/// Blocks of ended sessions are offered before memory is needed, if the client was never wrong and nothing prevents their
/// eviction.
#[test]
fn ended_sessions_are_offered_early_and_living_ones_are_not() {
    let mut world = World::new();
    world.request(1, &said(1, Some(Hint::Ends)));
    world.request(PREFIX, &said(2, None));
    let offered = |world: &World| world.sage.finished(&world.slab, Level::Upper, &|_| true);
    assert_eq!(offered(&world), world.find(1), "the leaf comes first");
    assert_eq!(world.sage.finished(&world.slab, Level::Upper, &|_| false), None);
    assert_eq!(world.sage.finished(&world.slab, Level::Lower, &|_| true), None);
    let leaf = world.find(1).unwrap();
    world.slab[leaf].leases = 1;
    assert_eq!(offered(&world), None, "leased");
    world.slab[leaf].leases = 0;
    world.drop_it(1, false);
    world.drop_it(0, false);
    assert_eq!(offered(&world), None);
}

/// A hint between two requests changes the order at once, and does not count as an access.
#[test]
fn a_hint_may_come_between_two_requests() {
    let mut world = World::new();
    for n in [0, 1, 2] {
        world.request(n * PREFIX, &said(u64::from(n) + 1, None));
        world.now += 1000;
    }
    let id = world.find(2 * PREFIX).unwrap();
    let (uses, last) = (world.slab[id].uses, world.slab[id].last_access);
    let hint = said(3, Some(Hint::Ends));
    world.sage.hint(&mut world.slab, id, &hint, None, Instant(world.now));
    assert_eq!((world.slab[id].uses, world.slab[id].last_access), (uses, last));
    world.check();
    assert_eq!(world.evict(), Some(2 * PREFIX));
    // The announced time is longer than any observed gap, and counts from the last access.
    let id = world.find(0).unwrap();
    world.sage.hint(&mut world.slab, id, &said(1, Some(Hint::DueIn(30_000))), None, Instant(world.now));
    let due = ClassId(world.slab[id].eviction_class).sort();
    let waited = world.now - world.slab[id].last_access.0;
    assert_eq!(due, ClassKind::Due { noise: 0, due: world.sage.ages.bucket(Duration::from_millis(waited + 30_000)) });
    world.check();
}
