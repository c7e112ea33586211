//! Many tenants in one arena: small ones take little memory, large ones get the rest, and no file has bytes of two.

use std::collections::{BTreeMap, HashSet};
use std::io::Read as _;

use kvkeep_core::SlotRef;
use kvkeep_core::ids::TenantId;
use kvkeep_tiers::dram::{Arena, ArenaConfig, Purpose, ReclaimHint, Reserved, UNIT_BYTES};
use kvkeep_waiting::patience;
use rand::{RngExt as _, SeedableRng as _};

use crate::common::{KIB, MIB, assert_adds_up, files, folder, meta, open_empty, reclaim, reserve};

const PART: usize = 64 << 10;
const LARGE: TenantId = TenantId(0);

/// An arena with the proportions that the server gives to one of up to 1 GiB.
fn config(dir: &std::path::Path, capacity_bytes: u64) -> ArenaConfig {
    let config = ArenaConfig::new(dir.join("arena"), capacity_bytes, capacity_bytes / 8);
    ArenaConfig { ready_bytes: capacity_bytes / 2, ..config }
}

fn slots(arena: &Arena, tenant: TenantId, len: usize) -> impl Iterator<Item = Reserved> {
    std::iter::from_fn(move || reserve(arena, tenant, len, Purpose::Put).ok())
}

#[test]
fn a_thousand_small_tenants_fit_into_one_gib_and_leave_the_rest_to_a_large_one() {
    let dir = folder();
    let arena = open_empty(&config(dir.path(), 1024 * MIB));
    let mut held = Vec::from_iter((0..1000).flat_map(|tenant| slots(&arena, TenantId(tenant), PART).take(4)));
    assert_eq!(held.len(), 4000);
    assert!(arena.usage().tenants.iter().all(|tenant| tenant.files == 1));
    held.extend(slots(&arena, LARGE, MIB as usize));
    let used = arena.usage().used_bytes;
    assert!(used >= 940 * MIB, "{used}");
    assert_adds_up(&arena);
}

#[test]
fn tenants_that_grow_take_no_more_memory_than_a_full_file_each() {
    for len in [4096, PART, 300_000, MIB as usize] {
        let dir = folder();
        let config = config(dir.path(), 65 * MIB);
        let arena = open_empty(&config);
        let count = config.file_bytes() as usize / 8 * 7 / len;
        let held = Vec::from_iter((0..4).flat_map(|tenant| slots(&arena, TenantId(tenant), len).take(count)));
        assert_eq!(held.len(), 4 * count, "{len}");
        assert!(arena.usage().tenants.iter().all(|tenant| tenant.files <= 12), "{:?}", arena.usage());
    }
}

#[test]
fn spare_files_give_way_to_small_tenants() {
    let dir = folder();
    let arena = open_empty(&ArenaConfig { ready_bytes: 16 * MIB, ..config(dir.path(), 16 * MIB) });
    assert_eq!(arena.usage().file_bytes, 16 * MIB);
    let held = Vec::from_iter((0..160).filter_map(|tenant| slots(&arena, TenantId(tenant), PART).next()));
    assert_eq!(held.len(), 160);
    assert_adds_up(&arena);
}

/// The parts that an arena must have, oldest first. Each page of a part names its tenant and its number.
#[derive(Default)]
struct Model {
    parts: BTreeMap<u64, (TenantId, usize, SlotRef)>,
    next: u64,
}

const MARK: &[u8] = b"a page of ";

fn marked(tenant: TenantId, n: u64, len: usize) -> Vec<u8> {
    let mut page = [MARK, &tenant.0.to_le_bytes(), &n.to_le_bytes()].concat();
    page.extend(vec![n as u8; UNIT_BYTES - page.len()]);
    let mut bytes = page.repeat(len.div_ceil(UNIT_BYTES));
    bytes.truncate(len);
    bytes
}

impl Model {
    /// Stores a part, and evicts as the arena advises. This must always succeed.
    fn put(&mut self, arena: &Arena, tenant: TenantId, len: usize) {
        let mut reserved = loop {
            let no_room = match reserve(arena, tenant, len, Purpose::Put) {
                Ok(reserved) => break reserved,
                Err(no_room) => no_room,
            };
            let victims = match no_room.hint {
                Some(ReclaimHint::OtherSizes) => reclaim(arena, tenant, len as u32),
                _ => Vec::new(),
            };
            if victims.is_empty() {
                assert!(arena.free(self.parts.pop_first().expect("an empty arena has room").1.2));
            }
            for (victim, _) in victims {
                let n = arena.pin(victim).unwrap().meta().unwrap().index;
                assert!(arena.free(self.parts.remove(&n.into()).unwrap().2));
            }
        };
        let bytes = marked(tenant, self.next, len);
        reserved.bytes_mut().unwrap().copy_from_slice(&bytes);
        self.parts.insert(self.next, (tenant, len, reserved.publish(&meta(self.next, tenant, &bytes)).unwrap()));
        self.next += 1;
    }

    fn count(&self, is_counted: impl Fn(TenantId) -> bool) -> usize {
        self.parts.values().filter(|(tenant, ..)| is_counted(*tenant)).count()
    }

    fn check(&self, arena: &Arena) {
        assert!(arena.wait_settled(patience()));
        assert_adds_up(arena);
        let usage = arena.usage();
        assert_eq!(usage.parts, self.parts.len() as u64);
        let allocated: u64 = files(arena.config()).iter().map(|path| path.metadata().unwrap().len()).sum();
        assert!(allocated <= usage.capacity_bytes);
        for (n, (tenant, len, slot)) in &self.parts {
            assert!(*arena.pin(*slot).unwrap() == *marked(*tenant, *n, *len), "part {n}");
        }
        let mut seen = HashSet::new();
        for tenant in usage.tenants.iter().map(|usage| usage.tenant) {
            for nonce in arena.files_of(tenant) {
                assert!(seen.insert(nonce));
                assert!(arena.open_file(TenantId(tenant.0 + 1), nonce, false).is_err());
                let mut bytes = Vec::new();
                arena.open_file(tenant, nonce, false).unwrap().0.read_to_end(&mut bytes).unwrap();
                let mut owners = bytes.chunks(UNIT_BYTES).filter_map(|page| page.strip_prefix(MARK));
                assert!(
                    owners.all(|owner| owner[..4] == tenant.0.to_le_bytes()),
                    "{tenant} can read bytes of another tenant"
                );
            }
        }
    }
}

#[test]
fn newcomers_to_a_full_arena_share_the_memory_of_one_file() {
    let dir = folder();
    let arena = open_empty(&config(dir.path(), 32 * MIB));
    let mut model = Model::default();
    (0..600).for_each(|_| model.put(&arena, LARGE, PART));
    let before = model.parts.len();
    (1..=100).for_each(|tenant| model.put(&arena, TenantId(tenant), PART));
    assert_eq!(model.count(|tenant| tenant != LARGE), 100);
    assert!(model.count(|tenant| tenant == LARGE) >= before * 3 / 4 - 2);
    model.check(&arena);
}

#[test]
fn the_memory_of_small_tenants_returns_to_one_with_the_largest_parts() {
    let dir = folder();
    let arena = open_empty(&config(dir.path(), 16 * MIB));
    let mut model = Model::default();
    (1..300).for_each(|tenant| model.put(&arena, TenantId(tenant), PART));
    (0..12).for_each(|_| model.put(&arena, LARGE, 2 * MIB as usize));
    assert!(model.count(|tenant| tenant == LARGE) >= 4, "as many as it has alone: {:?}", arena.usage());
    model.check(&arena);
}

#[test]
fn small_and_growing_tenants_keep_their_parts_apart_through_evictions_and_crashes() {
    for seed in crate::seeds::seeds(0..4) {
        println!("KVKEEP_SEED={seed}");
        let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
        let dir = folder();
        let config = ArenaConfig {
            ready_bytes: 0,
            file_unit_bytes: [4 * KIB, 64 * KIB][seed as usize % 2],
            ..config(dir.path(), rng.random_range(12..20) * MIB)
        };
        let mut arena = open_empty(&config);
        let mut model = Model::default();
        for _ in 0..6 {
            let growing = rng.random_range(0..60);
            for _ in 0..200 {
                let tenant = TenantId(if rng.random() { growing } else { rng.random_range(0..60) });
                match rng.random_range(0..100) {
                    0..4 => model.parts.retain(|_, (owner, _, slot)| *owner != tenant || !arena.free(*slot)),
                    4..7 => model.put(&arena, tenant, rng.random_range(100..=config.max_slot_bytes as usize)),
                    n => model.put(&arena, tenant, [900, PART, PART, 150_000][n % 4]),
                }
            }
            model.check(&arena);
            if rng.random() {
                // Dropping an arena writes nothing, so its files are as after a kill.
                drop(arena);
                arena =
                    Arena::open(config.clone(), &mut |meta, slot| model.parts[&meta.index.into()].2 == slot).unwrap();
                model.check(&arena);
            }
        }
    }
}
