use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const HANDLE: Handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };

fn part(key: u64, bytes: u64) -> WantedPart {
    WantedPart { key: Key::new(&key.to_le_bytes()).unwrap(), group_rank: (GroupId(0), RankId(0)), bytes }
}

fn reserve(tier: &mut GpuTier, client: u64, parts: &[WantedPart], now: u64) -> (u64, Vec<SlotAnswer>) {
    tier.reserve(ClientId(client), HANDLE, parts, &RequestInfo::NONE, Instant(now))
}

fn stored(part: usize, bytes: u64) -> StoredPart {
    StoredPart { part, bytes, version: Version(7) }
}

/// Stores parts of this size, as an engine does.
fn fill(tier: &mut GpuTier, keys: std::ops::Range<u64>, bytes: u64, now: u64) {
    for key in keys {
        let (id, answers) = reserve(tier, 1, &[part(key, bytes)], now);
        assert!(matches!(answers[0], SlotAnswer::Reserved { .. }), "{key}: {answers:?}");
        tier.release(ClientId(1), id, &[stored(0, bytes)], Instant(now));
    }
}

fn is_stored(tier: &mut GpuTier, key: u64, now: u64) -> bool {
    let (id, answers) = reserve(tier, 2, &[part(key, 0)], now);
    tier.release(ClientId(2), id, &[], Instant(now));
    matches!(answers[0], SlotAnswer::Stored { .. })
}

#[test]
fn a_part_is_available_after_the_release_that_names_it() {
    let mut tier = GpuTier::new(EXTENT_BYTES, PolicyKind::Sage);
    let (id, answers) = reserve(&mut tier, 1, &[part(1, 4096), part(2, 4096)], 0);
    assert!(answers.iter().all(|answer| matches!(answer, SlotAnswer::Reserved { .. })));
    assert_eq!(reserve(&mut tier, 2, &[part(1, 4096)], 1).1, [SlotAnswer::None], "another engine writes it");
    tier.release(ClientId(2), id, &[stored(1, 4096)], Instant(1));
    assert!(!is_stored(&mut tier, 2, 1), "the reservation belongs to another client");
    tier.release(ClientId(1), id, &[stored(1, 4000)], Instant(1));
    assert!(!is_stored(&mut tier, 1, 2));
    let SlotAnswer::Reserved { slot } = answers[1] else { unreachable!() };
    let expected = SlotAnswer::Stored { slot, bytes: 4000, version: Version(7) };
    assert_eq!(reserve(&mut tier, 3, &[part(2, 4096)], 3).1, [expected]);
}

#[test]
fn a_block_that_the_server_removes_during_its_copy_does_not_come_back() {
    let mut tier = GpuTier::new(EXTENT_BYTES, PolicyKind::Sage);
    let (id, _) = reserve(&mut tier, 1, &[part(1, 4096)], 0);
    tier.remove(HANDLE, &part(1, 0).key);
    tier.release(ClientId(1), id, &[stored(0, 4096)], Instant(1));
    assert!(!is_stored(&mut tier, 1, 2));
    assert_eq!(tier.usage(), (EXTENT_BYTES, 0, 0));
}

#[test]
fn an_engine_with_old_weights_finds_nothing() {
    let mut tier = GpuTier::new(EXTENT_BYTES, PolicyKind::Sage);
    fill(&mut tier, 1..2, 4096, 0);
    // Another engine has stored a block with new weights on the server.
    assert!(tier.see_weights(Handle { weights_version: WeightsVersion(2), ..HANDLE }));
    assert!(!is_stored(&mut tier, 1, 1));
}

#[test]
fn parts_in_use_are_not_evicted() {
    let size = EXTENT_BYTES / 8;
    let mut tier = GpuTier::new(EXTENT_BYTES, PolicyKind::Lru);
    fill(&mut tier, 0..8, size, 0);
    let (id, used) = reserve(&mut tier, 2, &[part(0, 0), part(1, 0)], 1);
    assert!(used.iter().all(|answer| matches!(answer, SlotAnswer::Stored { .. })));
    fill(&mut tier, 10..20, size, 2);
    assert!(is_stored(&mut tier, 0, 3) && is_stored(&mut tier, 1, 3));
    // Parts of another size need the whole extent.
    assert_eq!(reserve(&mut tier, 1, &[part(30, 4096)], 4).1, [SlotAnswer::None]);
    tier.release(ClientId(2), id, &[], Instant(5));
    fill(&mut tier, 30..31, 4096, 6);
    assert_eq!(tier.usage(), (EXTENT_BYTES, 4096, 1));
}

#[test]
fn one_engine_gets_at_most_half_of_the_memory() {
    let mut tier = GpuTier::new(EXTENT_BYTES, PolicyKind::Sage);
    let parts: Vec<_> = (0..64).map(|key| part(key, EXTENT_BYTES / 64)).collect();
    let reserved = |answers: Vec<SlotAnswer>| answers.iter().filter(|answer| **answer != SlotAnswer::None).count();
    let (id, answers) = reserve(&mut tier, 1, &parts, 0);
    assert_eq!(reserved(answers), 32);
    assert_eq!(reserved(reserve(&mut tier, 2, &parts, 0).1), 32);
    tier.client_crashed(ClientId(2), Instant(1));
    tier.release(ClientId(1), id, &[], Instant(1));
    assert_eq!(tier.usage(), (EXTENT_BYTES, 0, 0), "all slots are free again");
}

/// An engine, and what it writes to its slots.
struct Engine {
    client: u64,
    reservation: u64,
    keys: Vec<u64>,
    answers: Vec<SlotAnswer>,
}

/// Engines store and read parts, and crash at random. Copies of a crashed engine can still write wrong bytes to its slots, until the test
/// calls `client_crashed`.
fn run(seed: u64) {
    let random = &mut StdRng::seed_from_u64(seed);
    let policy = if random.random() { PolicyKind::Sage } else { PolicyKind::Lru };
    let sizes = [EXTENT_BYTES / 4, EXTENT_BYTES / 6, EXTENT_BYTES / 16];
    let mut tier = GpuTier::new(3 * EXTENT_BYTES, policy);
    // The key of the bytes in each slot.
    let mut memory: HashMap<u64, u64> = HashMap::new();
    let (mut engines, mut dead, mut clients) = (Vec::<Engine>::new(), Vec::<Engine>::new(), 0);
    for now in 0..400 {
        match random.random_range(0..10) {
            0..5 => {
                clients += 1;
                let first = random.random_range(0..60_u64);
                let keys: Vec<_> = (first..first + random.random_range(1..6)).collect();
                let wanted: Vec<_> = keys.iter().map(|key| part(*key, sizes[*key as usize / 20 % 3])).collect();
                let (reservation, answers) = reserve(&mut tier, clients, &wanted, now);
                for (key, answer) in keys.iter().zip(&answers) {
                    match answer {
                        SlotAnswer::Stored { slot, .. } => {
                            assert_eq!(memory.get(slot), Some(key), "seed {seed}: wrong bytes")
                        }
                        SlotAnswer::Reserved { slot } => drop(memory.insert(*slot, *key)),
                        SlotAnswer::None => {}
                    }
                }
                engines.push(Engine { client: clients, reservation, keys, answers });
            }
            5..8 if !engines.is_empty() => {
                let engine = engines.swap_remove(random.random_range(0..engines.len()));
                let answers = engine.keys.iter().zip(&engine.answers).enumerate();
                let mut written = Vec::new();
                for (n, (key, answer)) in answers {
                    let (SlotAnswer::Stored { slot, .. } | SlotAnswer::Reserved { slot }) = answer else { continue };
                    assert_eq!(memory.get(slot), Some(key), "seed {seed}: another engine has written to the slot");
                    if matches!(answer, SlotAnswer::Reserved { .. }) && random.random_ratio(4, 5) {
                        written.push(stored(n, 1));
                    }
                }
                tier.release(ClientId(engine.client), engine.reservation, &written, Instant(now));
            }
            8 if !engines.is_empty() => dead.push(engines.swap_remove(random.random_range(0..engines.len()))),
            9 if !dead.is_empty() => {
                let engine = dead.swap_remove(random.random_range(0..dead.len()));
                for answer in engine.answers {
                    if let SlotAnswer::Reserved { slot } = answer {
                        memory.insert(slot, u64::MAX);
                    }
                }
                tier.client_crashed(ClientId(engine.client), Instant(now));
            }
            _ if random.random_ratio(1, 20) => tier.clear(),
            _ => tier.remove(HANDLE, &part(random.random_range(0..60), 0).key),
        }
    }
    for engine in engines.iter().chain(&dead) {
        assert!(tier.has_reservations(ClientId(engine.client)));
        tier.client_crashed(ClientId(engine.client), Instant(500));
    }
    tier.clear();
    assert_eq!(tier.usage(), (3 * EXTENT_BYTES, 0, 0), "seed {seed}: slots were lost");
    assert!(tier.used.is_empty() && tier.held.is_empty() && tier.writing.is_empty() && tier.reservations.is_empty());
}

#[test]
fn engines_never_read_the_bytes_of_another_part() {
    // To replay a failure, run only its seed.
    crate::seeds::seeds(0..100).for_each(run);
}
