//! Files that a tenant claims before it needs them.

use kvkeep_core::ids::TenantId;
use kvkeep_tiers::dram::{Arena, ArenaConfig, ArenaShare, Purpose};
use kvkeep_waiting::patience;
use tempfile::TempDir;

use crate::common::{KIB, MIB, assert_adds_up, config, folder, open_empty, reserve};

const CLAIMER: TenantId = TenantId(1);
const OTHER: TenantId = TenantId(2);
const PART: usize = 512 * KIB as usize;

/// Returns an arena of 16 files, of which so many are prepared, and the size of a file.
fn arena(dir: &TempDir, ready_files: u64) -> (Arena, u64) {
    let file_bytes = 64 * MIB;
    let config =
        ArenaConfig { capacity_bytes: 16 * file_bytes, ready_bytes: ready_files * file_bytes, ..config(dir.path()) };
    assert_eq!(config.file_bytes(), file_bytes);
    (open_empty(&config), file_bytes)
}

/// Claims as often as a GPU does while the arena prepares further files, and returns the size of the tenant's files.
fn claim(arena: &Arena, bytes: u64, owners: &[TenantId]) -> u64 {
    for _ in 0..8 {
        ArenaShare { tenant: CLAIMER, bytes, owners: owners.to_vec() }.claim_spares(arena);
        assert!(arena.wait_settled(patience()));
    }
    assert_adds_up(arena);
    arena.file_bytes_of(CLAIMER)
}

#[test]
fn claims_take_the_prepared_memory_and_then_follow_its_use() {
    let dir = folder();
    let (arena, file) = arena(&dir, 3);
    assert_eq!(claim(&arena, 16 * file, &[]), 3 * file);
    assert_eq!(arena.usage().file_bytes, 5 * file, "only the two spare files for other tenants are added");
    let _used = reserve(&arena, CLAIMER, PART, Purpose::Put).unwrap();
    assert_eq!(arena.file_bytes_of(CLAIMER), 3 * file);
    assert_eq!(claim(&arena, 16 * file, &[]), 4 * file);
}

#[test]
fn claims_end_at_the_quota_or_at_an_equal_part_of_what_quotas_leave() {
    let dir = folder();
    let (arena, file) = arena(&dir, 6);
    let _held = reserve(&arena, OTHER, PART, Purpose::Put).unwrap();
    assert_eq!(claim(&arena, file - 1, &[CLAIMER]), 0);
    assert_eq!(claim(&arena, file + file / 2, &[CLAIMER]), file);
    assert_eq!(claim(&arena, 4 * file, &[]), 2 * file, "shared with the other tenant");
    assert_eq!(claim(&arena, 4 * file, &[OTHER]), 4 * file, "the other tenant has a quota of its own");
}

#[test]
fn another_tenant_gets_claimed_memory_without_an_eviction_and_in_new_files() {
    let fill = |is_claimed: bool| {
        let dir = folder();
        let arena = open_empty(&ArenaConfig { ready_bytes: 8 * MIB, ..config(dir.path()) });
        assert!(!is_claimed || claim(&arena, 8 * MIB, &[]) == 8 * MIB);
        let claimed = arena.files_of(CLAIMER);
        let held = Vec::from_iter(std::iter::from_fn(|| reserve(&arena, OTHER, 64 << 10, Purpose::Put).ok()));
        assert!(arena.files_of(OTHER).iter().all(|nonce| !claimed.contains(nonce)));
        assert_eq!(claim(&arena, 8 * MIB, &[]), 0);
        held.len()
    };
    let after_claims = fill(true);
    let alone = fill(false);
    assert!(after_claims >= alone * 9 / 10, "{after_claims} of {alone} slots");
}
