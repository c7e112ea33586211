//! A store with small tiers and a large directory.

use std::path::Path;
use std::sync::Arc;

use kvkeep_core::catalogue::{NamespaceRecord, WeightsAge};
use kvkeep_core::directory::Placed;
use kvkeep_core::size::ByteSize;
use kvkeep_core::{
    ChunkSums, Digest, DigestKey, DirectoryLimits, Durability, GroupId, Instant, Key, KeyDomain, Lifetime, MemberId,
    MissReason, NvmePlace, PartId, PartMeta, PolicyKind, RankId, RequestInfo, Result, RetainedBy, SlotRef, Version,
};
use kvkeep_store::clock::Clock;
use kvkeep_store::config::{DramSection, NvmeSection, StoreConfig, StoreLimits};
use kvkeep_store::recovery::KnownNamespaces;
use kvkeep_store::{BlockStore, SLICE_KEYS};

pub const PART_BYTES: u32 = 256 << 10;
/// Blocks of a prefix of the ballast.
pub const LOOKUP_KEYS: u32 = 256;
/// Parts of the ballast for each namespace and tier: 256 GiB.
const BALLAST_PARTS: u32 = 1 << 20;

/// Opens and starts a store. Each tier has a folder and room for a number of parts.
pub fn open(dram: (&Path, u64), nvme: (&Path, u64)) -> Result<Arc<BlockStore>> {
    let bytes = |parts: u64| ByteSize(parts * u64::from(PART_BYTES));
    let quarter = bytes(dram.1 / 4);
    let config = StoreConfig {
        data_dir: nvme.0.into(),
        policy: PolicyKind::Sage,
        dram: DramSection {
            dir: dram.0.into(),
            bytes: bytes(dram.1),
            max_dirty_bytes: quarter,
            nvme_read_reserve_bytes: bytes(dram.1 / 64),
            scrub_bytes_per_s: ByteSize(0),
            ..DramSection::default()
        },
        nvme: NvmeSection {
            bytes: bytes(nvme.1),
            segment_bytes: bytes(nvme.1 / 4),
            codec: kvkeep_codec::Lossless::Raw,
            keep_free_bytes: ByteSize(0),
            scrub_bytes_per_s: ByteSize(0),
            ..NvmeSection::default()
        },
        has_rdma: false,
        limits: StoreLimits {
            max_part_bytes: bytes(1),
            max_reserve_bytes: quarter,
            max_reserved_bytes: quarter,
            max_mapped_bytes: quarter,
            reservation_ms: 60_000,
            stall_ms: 60_000,
            // A node's rings are full, and these fill before the first round.
            max_events: 8192,
            max_history: 8192,
            max_prefetch_queue: 4096,
            directory: DirectoryLimits {
                max_cold_blocks: 4 * BALLAST_PARTS,
                max_ghosts: 2 * BALLAST_PARTS,
                ..DirectoryLimits::default()
            },
        },
    };
    let known = KnownNamespaces {
        views: Arc::default(),
        quotas: Vec::new(),
        secret: DigestKey::from_bytes([1; 16]),
        keys: None,
        weights_age: &|_| WeightsAge::Current,
        update: None,
    };
    let (store, background) = BlockStore::open(config, MemberId::FIRST, Arc::new(Clock::new(false)), known)?;
    store.start(background);
    Ok(store)
}

/// The digests of a prefix of the ballast. Those with the lowest numbers are in DRAM.
pub fn ballast_prefix(namespace: &NamespaceRecord, number: u32) -> Vec<Digest> {
    let hasher = DigestKey::from_bytes([2; 16]).hasher(KeyDomain(0), namespace.handle());
    (0..LOOKUP_KEYS).map(|index| hasher.digest(&(number * LOOKUP_KEYS + index).to_le_bytes())).collect()
}

/// Fills the directory with folded blocks, ghosts and blocks in DRAM. They have no bytes, and are durable so that no eviction reaches
/// them. Returns a number below which all entries are theirs.
pub fn add_ballast(store: &BlockStore, namespaces: &[&NamespaceRecord]) -> Result<u32> {
    let slot = SlotRef::from_raw(1).expect("not 0");
    let place = NvmePlace::from_raw(1).expect("not 0");
    let prefixes =
        |namespace: &NamespaceRecord| BALLAST_PARTS / LOOKUP_KEYS / u32::from(namespace.layout.groups[0].ranks);
    for namespace in namespaces {
        for number in prefixes(namespace)..2 * prefixes(namespace) {
            add_prefix(store, namespace, number, Placed::Lower(place))?;
        }
    }
    fold(store, 0);
    for number in 2 * prefixes(namespaces[0])..3 * prefixes(namespaces[0]) {
        for part in add_prefix(store, namespaces[0], number, Placed::Upper(slot))?.iter().rev() {
            store.directory().drop_slot(part, slot, MissReason::Evicted);
        }
    }
    for namespace in namespaces {
        for number in 0..prefixes(namespace) {
            add_prefix(store, namespace, number, Placed::Upper(slot))?;
        }
    }
    let directory = store.directory();
    Ok(directory.totals().blocks as u32 - directory.cold_blocks())
}

fn add_prefix(store: &BlockStore, namespace: &NamespaceRecord, number: u32, at: Placed) -> Result<Vec<PartId>> {
    let digests = ballast_prefix(namespace, number);
    let mut directory = store.directory();
    let mut parts = Vec::new();
    let mut meta = PartMeta {
        id: PartId { digest: digests[0], group: GroupId(0), rank: RankId(0) },
        tenant: namespace.tenant,
        handle: namespace.handle(),
        key: Key::new(b"ballast")?,
        version: Version(1),
        durability: Durability::Durable,
        retained_by: RetainedBy::Caller,
        lifetime: Lifetime::FOREVER,
        index: 0,
        parent: None,
        len: PART_BYTES,
        sums: ChunkSums::default(),
    };
    for digest in digests {
        for rank in 0..namespace.layout.groups[0].ranks {
            meta.id = PartId { digest, rank: RankId(rank), ..meta.id };
            directory.insert(&meta, &namespace.layout, at, &RequestInfo::NONE, Instant(0))?;
            parts.push(meta.id);
        }
        meta.parent = Some(digest);
        meta.index += 1;
    }
    Ok(parts)
}

/// Folds the blocks that are only on NVMe. In a large tier they would stay long enough for the store to do so.
pub fn fold(store: &BlockStore, first_entry: u32) {
    let mut cursor = Some(first_entry);
    let now = store.clock.policy();
    while let Some(at) = cursor {
        cursor = store.directory().fold(at, SLICE_KEYS as u32, now);
    }
}
