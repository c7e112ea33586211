use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;

use super::*;
use crate::directory::DirectoryLimits;
use crate::directory::testing::{ask, digest, plain, put};
use crate::types::{PolicyKind, RequestInfo};

const NOW: Instant = Instant(15_000);

fn joined(kind: PolicyKind, is_continued: impl Fn(&Digest) -> bool + Send + Sync + 'static) -> Directory {
    let mut dir = Directory::new(DirectoryLimits::default(), kind);
    PooledDirectory(&mut dir).join(Level::Upper, Box::new(is_continued));
    dir
}

fn evict(dir: &mut Directory) -> Digest {
    let victim = dir.eviction_mut().victim(Level::Upper, NOW).unwrap();
    dir.drop_slot(&victim.parts[0].id, victim.parts[0].slot.unwrap(), MissReason::Evicted);
    victim.digest
}

#[test]
fn a_block_that_another_node_continues_goes_last_until_its_successor_is_gone() {
    for kind in [PolicyKind::Lru, PolicyKind::Sage] {
        let flag = Arc::new(AtomicBool::new(true));
        let has_successor = Arc::clone(&flag);
        let mut dir =
            joined(kind, move |block| *block == digest(0) || *block == digest(1) && flag.load(Ordering::Relaxed));
        (0..4).for_each(|n| put(&mut dir, &plain(), n, None, 0, false));
        assert_eq!(
            [200, 201].map(|bytes| PooledDirectory(&mut dir).eviction_cost(bytes, NOW).is_finite()),
            [true, false]
        );
        assert_eq!(evict(&mut dir), digest(2), "{kind:?}");
        has_successor.store(false, Ordering::Relaxed);
        PooledDirectory(&mut dir).end_waits();
        assert_eq!([(); 3].map(|()| evict(&mut dir)), [1, 3, 0].map(digest), "{kind:?}");
    }
}

#[test]
fn a_block_that_another_node_continues_is_written_before_it_leaves_the_upper_level() {
    let mut dir = Directory::new(DirectoryLimits::default(), PolicyKind::Lru);
    PooledDirectory(&mut dir).join(Level::Lower, Box::new(|block| *block == digest(1)));
    (0..2).for_each(|n| put(&mut dir, &plain(), n, None, 0, false));
    let victims = [(); 2].map(|()| {
        let is_written = dir.eviction_mut().victim(Level::Upper, NOW).unwrap().continues_below;
        (evict(&mut dir), is_written)
    });
    assert_eq!(victims, [(digest(0), false), (digest(1), true)]);
}

#[test]
fn a_block_leaves_for_another_node_without_a_ghost_unless_it_is_leased_or_written() {
    let mut dir = joined(PolicyKind::Sage, |_| false);
    (0..3).for_each(|n| put(&mut dir, &plain(), n, None, 0, n == 2));
    dir.leases_mut().lease_for_copy(&ask(1, b"", 7), &[digest(1)], NOW).unwrap();
    let left = [0, 1, 2].map(|n| PooledDirectory(&mut dir).hand_over(&digest(n)).map(|parts| parts.len()));
    assert_eq!((left, dir.eviction().ghosts()), ([Some(1), None, None], 0));
}

#[test]
fn a_block_that_returns_on_another_node_has_the_history_that_it_would_have_on_one() {
    let [mut alone, mut former, mut next] = [(); 3].map(|()| joined(PolicyKind::Sage, |_| false));
    for dir in [&mut alone, &mut former] {
        put(dir, &plain(), 5, None, 0, false);
        evict(dir);
    }
    [&mut alone, &mut next].into_iter().for_each(|dir| put(dir, &plain(), 5, None, 0, false));
    assert_ne!(next.eviction().history(&digest(5)), alone.eviction().history(&digest(5)));
    for (hash, history) in former.eviction_mut().stored_elsewhere(&[digest(5).as_table_hash()], Instant(1)) {
        PooledDirectory(&mut next).recall(hash, history);
    }
    assert_eq!(next.eviction().history(&digest(5)), alone.eviction().history(&digest(5)));
}

#[test]
fn a_node_learns_from_the_uses_on_others() {
    let mut busy = joined(PolicyKind::Sage, |_| false);
    (0..500).for_each(|n| put(&mut busy, &plain(), n, None, 0, false));
    (0..500).for_each(|n| assert!(busy.eviction_mut().access(&digest(n), &RequestInfo::NONE, Instant(18_000))));
    let value = |learned: &[u8]| {
        let mut dir = joined(PolicyKind::Sage, |_| false);
        (0..2).for_each(|n| put(&mut dir, &plain(), n, None, 0, false));
        PooledDirectory(&mut dir).learn_from(PeerObservations::sum([learned, b"another format"]));
        // The policy learns at this access.
        dir.eviction_mut().access(&digest(1), &RequestInfo::NONE, Instant(600_000));
        dir.eviction().index_value(&digest(0), NOW).unwrap()
    };
    assert!(value(&busy.eviction().learned()) > 2.0 * value(b""));
}

proptest! {
    #[test]
    fn the_cost_is_that_of_the_youngest_block_which_lru_really_evicts(
        parents in prop::collection::vec(any::<prop::sample::Index>(), 1..60),
        victims in any::<prop::sample::Index>(),
    ) {
        let mut dir = joined(PolicyKind::Lru, |_| false);
        let mut used = HashMap::new();
        for (n, parent) in (0..).zip(&parents) {
            put(&mut dir, &plain(), n, (parent.index(n as usize + 1) as u32).checked_sub(1), n, false);
        }
        for n in (0..parents.len() as u32).rev() {
            let at = Instant(10_000 - 100 * u64::from(n));
            dir.eviction_mut().access(&digest(n), &RequestInfo::NONE, at);
            used.insert(digest(n), at);
        }
        let victims = victims.index(parents.len()) as u64 + 1;
        let cost = PooledDirectory(&mut dir).eviction_cost(100 * victims, NOW);
        let youngest = (0..victims).map(|_| used[&evict(&mut dir)]).max().unwrap();
        prop_assert!((cost.recip() - NOW.since(youngest).as_secs_f32()).abs() < 0.01);
    }

    #[test]
    fn every_gap_that_opens_or_closes_is_reported(steps in prop::collection::vec(0..12u32, 1..80)) {
        let mut dir = joined(PolicyKind::Lru, |_| false);
        let mut stored = BTreeSet::new();
        let mut gaps = BTreeSet::new();
        let parent = |n: u32| n.checked_sub(1).map(|n| n / 2);
        for n in steps {
            if stored.remove(&n) {
                dir.remove(&digest(n), MissReason::Removed);
            } else {
                put(&mut dir, &plain(), n, parent(n), (n + 1).ilog2(), n % 3 == 0);
                stored.insert(n);
            }
            let mut pooled = PooledDirectory(&mut dir);
            for block in pooled.changed_gaps() {
                gaps.remove(&block);
                gaps.extend(Some(block).filter(|block| pooled.is_gap(block)));
            }
            let missing = stored.iter().filter_map(|n| parent(*n)).filter(|parent| !stored.contains(parent));
            prop_assert_eq!(&gaps, &missing.map(digest).collect::<BTreeSet<_>>());
        }
    }
}
