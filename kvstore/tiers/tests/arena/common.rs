//! Shared code for the tests of the arena.

use std::path::{Path, PathBuf};

use kvkeep_core::ids::{
    DigestKey, GroupId, Handle, Key, KeyDomain, NamespaceId, PartId, RankId, TenantId, WeightsVersion,
};
use kvkeep_core::{ChunkSums, Durability, PartMeta, SlotRef, Version};
use kvkeep_tiers::dram::{Arena, ArenaConfig, NoRoom, NoRoomReason, Purpose, QuotaRights, Reclaimer, Reserved};
use kvkeep_waiting::patience;
use tempfile::TempDir;

pub const KIB: u64 = 1024;
pub const MIB: u64 = 1024 * 1024;

/// A folder on tmpfs, if there is one.
pub fn folder() -> TempDir {
    let shm = Path::new("/dev/shm");
    let base = if shm.is_dir() { shm.to_path_buf() } else { std::env::temp_dir() };
    tempfile::Builder::new().prefix("kvkeep-arena-test").tempdir_in(base).unwrap()
}

/// An arena with a few small files: 2 MiB each for a capacity of 8 MiB.
pub fn config(dir: &Path) -> ArenaConfig {
    ArenaConfig::new(dir.join("arena"), 8 * MIB, 512 * KIB)
}

pub fn open(config: &ArenaConfig) -> Arena {
    Arena::open(config.clone(), &mut |_, _| true).unwrap()
}

pub fn open_empty(config: &ArenaConfig) -> Arena {
    let arena = Arena::open(config.clone(), &mut |_, _| panic!("nothing was left here")).unwrap();
    assert!(arena.wait_settled(patience()));
    arena
}

/// Begins to empty the best memory for a slot, and returns its parts.
pub fn reclaim(arena: &Arena, tenant: TenantId, len: u32) -> Vec<(SlotRef, PartId)> {
    let reclaimer = Reclaimer(arena);
    let best = reclaimer.candidates(tenant, len, &QuotaRights::default()).into_iter().next();
    best.filter(|best| reclaimer.begin(best, tenant, len)).map(|best| reclaimer.parts(&best)).unwrap_or_default()
}

/// The bytes of part number `n`. They differ for each number.
pub fn payload(n: u64, len: usize) -> Vec<u8> {
    let word = |i: u64| ((n + 1) << 32 | i).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
    let mut bytes = vec![0; len.next_multiple_of(8)];
    for (i, chunk) in (0..).zip(bytes.as_chunks_mut().0) {
        *chunk = word(i).to_le_bytes();
    }
    bytes.truncate(len);
    bytes
}

/// The metadata of part number `n`.
pub fn meta(n: u64, tenant: TenantId, bytes: &[u8]) -> PartMeta {
    let key = Key::new(&[n.to_le_bytes(), (n * 3).to_le_bytes()].concat()[..1 + (n as usize % 16)]).unwrap();
    let handle = Handle { namespace: NamespaceId(7 + n as u32 % 5), weights_version: WeightsVersion(1) };
    let secret = DigestKey::from_bytes([5; 16]);
    let digest = |n: u64| secret.digest(KeyDomain(1), handle, &n.to_le_bytes());
    PartMeta {
        id: PartId { digest: digest(n), group: GroupId(n as u16 % 3), rank: RankId(n as u16 % 8) },
        tenant,
        handle,
        key,
        version: Version(n + 1),
        durability: if n.is_multiple_of(2) { Durability::Cached } else { Durability::Durable },
        retained_by: kvkeep_core::types::RetainedBy::Caller,
        lifetime: kvkeep_core::Lifetime::FOREVER,
        index: n as u32,
        parent: (!n.is_multiple_of(4)).then(|| digest(n - 1)),
        len: bytes.len() as u32,
        sums: ChunkSums::of(bytes),
    }
}

/// Reserves a slot, and waits while files are being created.
pub fn reserve(arena: &Arena, tenant: TenantId, len: usize, purpose: Purpose) -> Result<Reserved, NoRoom> {
    for _ in 0..100 {
        match arena.reserve(tenant, len as u32, purpose) {
            Err(NoRoom { reason: NoRoomReason::Growing, .. }) => assert!(arena.wait_settled(patience())),
            answer => return answer,
        }
    }
    panic!("the arena reports that it is growing, but it is not");
}

/// Stores part number `n`.
pub fn put(arena: &Arena, tenant: TenantId, n: u64, len: usize) -> Result<SlotRef, NoRoom> {
    let mut reserved = reserve(arena, tenant, len, Purpose::Put)?;
    let bytes = payload(n, len);
    reserved.bytes_mut().unwrap().copy_from_slice(&bytes);
    Ok(reserved.publish(&meta(n, tenant, &bytes)).unwrap())
}

/// Checks that a slot has all bytes and the metadata of part number `n`.
pub fn assert_holds(arena: &Arena, slot: SlotRef, tenant: TenantId, n: u64, len: usize) {
    let pinned = arena.pin(slot).expect("it was never freed");
    let bytes = payload(n, len);
    let facts = meta(n, tenant, &bytes);
    assert!(*pinned == *bytes, "bytes of block {n}");
    assert_eq!(pinned.meta().unwrap(), facts);
    let mapped = |key: &[u8]| arena.pin_mapped([(slot, &facts.id, key)].into_iter()).remove(0).is_some();
    assert!(mapped(facts.key.as_bytes()) && !mapped(b"another key, longer than any here"));
    assert_eq!(arena.verify(slot, || {}), Some(true));
    let io = pinned.io_buf();
    assert_eq!(io.len(), len.next_multiple_of(4096));
    assert!(io.as_slice()[len..].iter().all(|b| *b == 0), "the padding is zero");
}

/// Checks the sums that are right at any moment.
pub fn assert_adds_up(arena: &Arena) {
    let u = arena.usage();
    assert_eq!(
        u.file_bytes,
        u.building_bytes + u.metadata_bytes + u.used_bytes + u.quarantined_bytes + u.free_slot_bytes + u.hole_bytes,
        "{u:?}"
    );
    assert_eq!(u.capacity_bytes, u.metadata_bytes + u.used_bytes + u.quarantined_bytes + u.free_bytes, "{u:?}");
    assert!(u.file_bytes <= u.capacity_bytes, "{u:?}");
    assert_eq!(u.used_bytes, u.tenants.iter().map(|t| t.used_bytes).sum::<u64>(), "{u:?}");
    assert_eq!(u.parts, u.tenants.iter().map(|t| t.parts).sum::<u64>(), "{u:?}");
}

/// The arena files in the folder.
pub fn files(config: &ArenaConfig) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(&config.dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.extension().is_some_and(|e| e == "slots"))
        .collect();
    files.sort();
    files
}
