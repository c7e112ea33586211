//! Files of a previous run: intact slots are used again, and nothing else.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use kvkeep_core::ids::{PartId, TenantId};
use kvkeep_core::{ErrorKind, PartMeta, SlotRef};
use kvkeep_tiers::dram::{Arena, ArenaConfig, MappedSite, Purpose};
use kvkeep_waiting::eventually_blocking;
use proptest::prelude::*;

use crate::common::{
    KIB, MIB, assert_adds_up, assert_holds, config, files, folder, meta, open, open_empty, payload, put, reserve,
};

/// Parts by id: number, tenant, length.
type Blocks = HashMap<PartId, (u64, TenantId, usize)>;

const SIZES: [usize; 4] = [900, 70_000, 131_072, 4096];

fn fill(arena: &Arena, count: u64) -> (Blocks, Vec<SlotRef>) {
    let mut parts = Blocks::new();
    let mut slots = Vec::new();
    for n in 0..count {
        let (tenant, len) = (TenantId(n as u32 % 2), SIZES[n as usize % SIZES.len()]);
        slots.push(put(arena, tenant, n, len).unwrap());
        parts.insert(meta(n, tenant, &payload(n, len)).id, (n, tenant, len));
    }
    (parts, slots)
}

fn adopt_all(config: &ArenaConfig) -> (Arena, Vec<(PartMeta, SlotRef)>) {
    let mut offered = Vec::new();
    let arena = eventually_blocking("the arena is unlocked", || {
        let opened = Arena::open(config.clone(), &mut |meta, slot| {
            offered.push((meta.clone(), slot));
            true
        });
        match opened {
            Ok(arena) => Some(arena),
            // If another test starts a child at this moment, the child has the descriptor of the lock until it executes its
            // program.
            Err(e) if e.kind() == ErrorKind::Conflict => None,
            Err(e) => panic!("{e}"),
        }
    });
    (arena, offered)
}

/// Checks that every offered part was put, and has all its bytes and metadata.
fn assert_right(arena: &Arena, offered: &[(PartMeta, SlotRef)], parts: &Blocks) {
    for (facts, slot) in offered {
        let (n, tenant, len) = parts[&facts.id];
        assert_eq!(*facts, meta(n, tenant, &payload(n, len)));
        assert_holds(arena, *slot, tenant, n, len);
    }
}

#[test]
fn a_killed_server_finds_all_its_published_blocks() {
    let dir = folder();
    let config = config(dir.path());
    let arena = open_empty(&config);
    let (mut parts, slots) = fill(&arena, 40);
    for (i, slot) in slots.iter().enumerate().step_by(3) {
        let tenant = TenantId(i as u32 % 2);
        assert!(arena.free(*slot));
        parts.remove(&meta(i as u64, tenant, &[]).id);
    }
    let mut unpublished = reserve(&arena, TenantId(0), 900, Purpose::Put).unwrap();
    unpublished.bytes_mut().unwrap().copy_from_slice(&payload(99, 900));
    // After a kill, the files have all previous stores. Dropping the arena writes nothing either.
    drop((unpublished, arena));

    let (arena, offered) = adopt_all(&config);
    assert_eq!(offered.len(), parts.len());
    assert_right(&arena, &offered, &parts);
    assert_adds_up(&arena);
    let report = arena.adoption();
    assert_eq!((report.adopted, report.refused, report.torn, report.damaged), (parts.len() as u64, 0, 0, 0));
    assert_eq!(arena.usage().parts, parts.len() as u64);
    // A reference from the previous run is not valid in this one, even for the same slot.
    let (_, old) = offered[0];
    assert!(arena.free(old));
    for n in 200..210 {
        let len = SIZES[n as usize % SIZES.len()];
        assert_ne!(put(&arena, TenantId(0), n, len).unwrap(), old);
    }
    assert!(arena.pin(old).is_none());
}

fn site(arena: &Arena, slot: SlotRef) -> MappedSite {
    let meta = arena.pin(slot).unwrap().meta().unwrap();
    arena.pin_mapped([(slot, &meta.id, meta.key.as_bytes())].into_iter()).remove(0).unwrap().1
}

/// A process that has mapped the file compares the generation that it received, however often the server was restarted
/// since.
#[test]
fn a_generation_that_was_told_is_not_given_to_another_block_after_a_restart() {
    let dir = folder();
    let config = config(dir.path());
    let arena = open_empty(&config);
    put(&arena, TenantId(0), 0, 4096).unwrap();
    let slot = put(&arena, TenantId(0), 1, 4096).unwrap();
    let told = site(&arena, slot);
    assert!(arena.free(slot));
    drop(arena);

    let (arena, offered) = adopt_all(&config);
    assert_eq!(offered.len(), 1);
    let mut again = false;
    for n in 2..10 {
        let site = site(&arena, put(&arena, TenantId(0), n, 4096).unwrap());
        assert_ne!(site.generation, told.generation, "{site:?} after {told:?}");
        again |= (site.file, site.offset, site.entry) == (told.file, told.offset, told.entry);
    }
    assert!(again, "the slot was used again");
}

#[test]
fn a_refused_block_is_freed_and_not_offered_again() {
    let dir = folder();
    let config = config(dir.path());
    let (parts, _) = fill(&open_empty(&config), 20);
    let arena = Arena::open(config.clone(), &mut |meta, _| meta.index % 2 == 0).unwrap();
    assert_eq!((arena.adoption().adopted, arena.adoption().refused), (10, 10));
    assert_adds_up(&arena);
    drop(arena);
    let (arena, offered) = adopt_all(&config);
    assert_eq!(offered.len(), 10);
    assert_right(&arena, &offered, &parts);
}

#[test]
fn files_nobody_wants_are_removed_before_memory_is_asked_for() {
    let dir = folder();
    let config = config(dir.path());
    fill(&open_empty(&config), 20);
    assert!(!files(&config).is_empty());
    let arena = Arena::open(config.clone(), &mut |_, _| false).unwrap();
    let report = arena.adoption();
    assert_eq!((report.files_adopted, report.files_removed), (0, report.files_found));
    assert_eq!(arena.usage().used_bytes, 0);
    assert_adds_up(&arena);
}

#[test]
fn a_smaller_capacity_keeps_only_the_files_that_fit() {
    let dir = folder();
    let large = ArenaConfig::new(dir.path().join("arena"), 16 * MIB, 512 * KIB);
    let (parts, _) = fill(&open_empty(&large), 120);
    let small = ArenaConfig { capacity_bytes: 9 * MIB, ..large.clone() };
    let (arena, offered) = adopt_all(&small);
    assert!(!offered.is_empty() && offered.len() < parts.len());
    assert_right(&arena, &offered, &parts);
    let usage = arena.usage();
    assert!(usage.file_bytes <= small.capacity_bytes, "{usage:?}");
    drop(arena);
    let (arena, again) = adopt_all(&large);
    assert_eq!(again.len(), offered.len());
    assert_right(&arena, &again, &parts);
}

#[test]
fn a_truncated_a_grown_and_a_foreign_file_are_removed() {
    let dir = folder();
    let config = config(dir.path());
    fill(&open_empty(&config), 20);
    let all = files(&config);
    let owned: Vec<_> = all.iter().filter(|p| std::fs::read(p).unwrap().starts_with(b"KVKARENA")).collect();
    assert!(owned.len() >= 2, "at least one file per tenant");
    for (n, path) in owned.into_iter().enumerate() {
        let len = path.metadata().unwrap().len();
        edit(path).set_len(if n % 2 == 0 { len - 4096 } else { len + 4096 }).unwrap();
    }
    std::fs::write(config.dir.join("arena-0900.slots"), b"what is this").unwrap();
    let (arena, offered) = adopt_all(&config);
    assert_eq!((offered.len(), arena.adoption().files_adopted), (0, 0));
    assert!(!config.dir.join("arena-0900.slots").exists());
}

#[test]
fn a_file_with_a_damaged_layout_version_is_removed() {
    let dir = folder();
    let config = config(dir.path());
    fill(&open_empty(&config), 4);
    for path in files(&config) {
        edit(&path).write_all_at(&[9], 8).unwrap();
    }
    let (arena, offered) = adopt_all(&config);
    assert_eq!((offered.len(), arena.adoption().files_adopted), (0, 0));
}

fn edit(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    /// Whatever a crash or a bad memory cell changes in the files, only intact parts are offered.
    #[test]
    fn damage_loses_blocks_and_never_changes_one(
        damage in prop::collection::vec((any::<prop::sample::Index>(), 0.0..1.0f64, 1u8.., 1..40usize, any::<bool>()), 1..60)
    ) {
        let dir = folder();
        let config = config(dir.path());
        let (parts, _) = fill(&open_empty(&config), 30);
        let all = files(&config);
        for (which, place, mask, run, near_start) in damage {
            let path = which.get(&all);
            let file = edit(path);
            let len = file.metadata().unwrap().len();
            // Headers and tables are small and near the start. Half of the changes are made there.
            let reach = if near_start { 16_384.0 } else { len as f64 - 64.0 };
            let at = (place * reach) as u64;
            let mut bytes = vec![0; run];
            file.read_exact_at(&mut bytes, at).unwrap();
            bytes.iter_mut().for_each(|b| *b ^= mask);
            file.write_all_at(&bytes, at).unwrap();
        }
        let (arena, offered) = adopt_all(&config);
        assert_right(&arena, &offered, &parts);
        assert_adds_up(&arena);
        prop_assert_eq!(arena.usage().parts, offered.len() as u64);
    }
}

#[test]
fn one_flipped_payload_bit_loses_that_block_alone() {
    let dir = folder();
    let config = config(dir.path());
    let arena = open_empty(&config);
    let (mut parts, slots) = fill(&arena, 12);
    let pinned = arena.pin(slots[6]).unwrap();
    let bad = pinned.meta().unwrap().id;
    let needle = pinned[..64].to_vec();
    drop((pinned, arena));
    parts.remove(&bad);
    let mut hits = 0;
    for path in files(&config) {
        let all = std::fs::read(&path).unwrap();
        for at in (0..all.len()).step_by(4096).filter(|at| all[*at..].starts_with(&needle)) {
            edit(&path).write_all_at(&[all[at + 700] ^ 4], at as u64 + 700).unwrap();
            hits += 1;
        }
    }
    assert_eq!(hits, 1);
    let (arena, offered) = adopt_all(&config);
    assert_eq!((offered.len(), arena.adoption().damaged), (parts.len(), 1));
    assert_right(&arena, &offered, &parts);
}

#[test]
fn memory_that_turned_bad_is_found_and_never_used_again() {
    let dir = folder();
    let config = config(dir.path());
    let arena = open_empty(&config);
    let slot = put(&arena, TenantId(0), 1, 70_000).unwrap();
    let needle = payload(1, 64);
    for path in files(&config) {
        let all = std::fs::read(&path).unwrap();
        if let Some(at) = (0..all.len()).step_by(4096).find(|at| all[*at..].starts_with(&needle)) {
            edit(&path).write_all_at(&[all[at + 69_999] ^ 1], at as u64 + 69_999).unwrap();
        }
    }
    assert_eq!(arena.verify(slot, || {}), Some(false));
    let held = arena.pin(slot).unwrap();
    let place = held.as_ptr();
    assert!(arena.quarantine(slot));
    assert!(arena.pin(slot).is_none());
    assert_eq!(arena.usage().quarantined_bytes, 0, "it is still being read");
    drop(held);
    assert_eq!(arena.usage().quarantined_bytes, 73_728);
    let others: Vec<_> = (0..).map_while(|n| put(&arena, TenantId(0), n, 70_000).ok()).collect();
    assert!(!others.is_empty());
    for slot in &others {
        assert_ne!(arena.pin(*slot).unwrap().as_ptr(), place);
        arena.free(*slot);
    }
    assert_adds_up(&arena);
}

#[test]
fn one_folder_has_one_arena_until_its_last_mapping_is_gone() {
    let dir = folder();
    let config = config(dir.path());
    let arena = open(&config);
    let slot = put(&arena, TenantId(0), 1, 5000).unwrap();
    let refused = Arena::open(config.clone(), &mut |_, _| true).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict);
    let pinned = arena.pin(slot).unwrap();
    drop(arena);
    assert!(
        Arena::open(config.clone(), &mut |_, _| true).is_err(),
        "a new arena could overwrite memory that is still read here"
    );
    assert!(*pinned == *payload(1, 5000));
    assert_eq!(pinned.meta().unwrap_err().kind(), ErrorKind::Unavailable);
    drop(pinned);
    assert_holds(&open(&config), slot, TenantId(0), 1, 5000);
}

#[test]
fn folder_and_files_are_private() {
    let dir = folder();
    let config = config(dir.path());
    std::fs::create_dir(&config.dir).unwrap();
    std::fs::set_permissions(&config.dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    let arena = open_empty(&config);
    let mode = |p: &Path| p.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&config.dir), 0o700);
    assert!(!files(&config).is_empty());
    files(&config).iter().for_each(|p| assert_eq!(mode(p), 0o600, "{}", p.display()));
    drop(arena);
}

#[test]
fn a_close_that_removes_leaves_nothing_to_adopt() {
    let dir = folder();
    let config = config(dir.path());
    let arena = open_empty(&config);
    let slot = put(&arena, TenantId(0), 1, 5000).unwrap();
    let pinned = arena.pin(slot).unwrap();
    arena.close(true);
    assert!(arena.reserve(TenantId(0), 1, Purpose::Put).is_err());
    assert!(*pinned == *payload(1, 5000), "pinned slots stay readable");
    assert!(!config.dir.exists(), "the lock and the folder are removed too");
    drop((pinned, arena));
    open_empty(&config);
}

#[test]
fn an_arena_can_have_16_tib_and_finds_the_parts_of_its_last_file() {
    let dir = folder();
    let (small, arena) = (config(dir.path()), open_empty(&config(dir.path())));
    put(&arena, TenantId(1), 5, 70_000).unwrap();
    drop(arena);
    for (n, file) in files(&small).into_iter().enumerate() {
        std::fs::rename(&file, file.with_file_name(format!("arena-{}.slots", 16_383 - n))).unwrap();
    }
    let (arena, parts) = adopt_all(&small);
    assert_holds(&arena, parts[0].1, TenantId(1), 5, 70_000);
    let of = |capacity_bytes| ArenaConfig { capacity_bytes, ..small.clone() }.validate().is_ok();
    assert!(of(2 << 40) && of(16 << 40) && !of(17 << 40));
}
