//! Measures how long it takes to open a device with many parts: `cargo run --release -p kvkeep-store --example index_open --
//! [entries] [folder]`.
//!
//! The program creates an index with this many parts (default: 10 million; 32-byte keys, 16 KiB each, in random order, as a
//! store would write it). The segments are sparse files. It then starts three times as a node does after a kill, from
//! the index, and each time again as after a clean stop, from the snapshot. The blocks form prefixes of 64, of which each was put in
//! two calls. If a folder is given, the index is kept and reused.
//!
//! Lower bound: about 140 bytes per entry of the index, read, verified and decoded once. No segment is read.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant as Clock};

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::checksum::ChunkSums;
use kvkeep_core::directory::{Directory, DirectoryLimits};
use kvkeep_core::error::Result;
use kvkeep_core::ids::{
    DigestKey, GroupId, Handle, Key, KeyDomain, NamespaceId, PartId, RankId, TenantId, Version, WeightsVersion,
};
use kvkeep_core::part::PartMeta;
use kvkeep_core::types::{Durability, PolicyKind};
use kvkeep_core::{Group, KvLayout, Rule, SizeRule, Topology};
use kvkeep_store::index_loader::Loader;
use kvkeep_store::snapshot;
use kvkeep_tiers::io::sim::Dice;
use kvkeep_tiers::io::{DiskOptions, DriveSet, PreadDisk};
use kvkeep_tiers::nvme::config::{MAX_SEGMENT_BYTES, segment_name};
use kvkeep_tiers::nvme::header::PartShape;
use kvkeep_tiers::nvme::{
    DeviceId, EntryDecision, Extent, Form, IndexChange, IndexEntry, IndexFamily, NvmeConfig, NvmeStore, PartIndex,
    SegmentNo, Sequence, UNIT_BYTES, index_dir, open_index, segments_dir,
};

/// The allocator of the server.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const LEN: u32 = 16 * 1024;
const BATCH: u64 = 1000;
/// Blocks of one prefix.
const PREFIX: u64 = 64;

fn namespace() -> NamespaceRecord {
    let layout = KvLayout {
        model: "model".into(),
        dtype: "bf16".into(),
        memory_layout: "example".into(),
        hash_algorithm: "random".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
            rule: Rule::All,
            tokens_per_part: 16,
            ranks: 1,
            replicated: false,
            size: SizeRule::Exact(u64::from(LEN)),
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    };
    NamespaceRecord {
        id: NamespaceId(1),
        tenant: TenantId(0),
        tenant_name: "default".into(),
        name: "example".into(),
        fingerprint: layout.fingerprint(),
        layout,
        weights_version: WeightsVersion(1),
        weights_id: "weights".into(),
        short_digests: false,
        digests_of_0_1: false,
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let entries: u64 = args.next().map_or(Ok(10_000_000), |n| n.parse())?;
    let temporary = tempfile::tempdir()?;
    let dir = args.next().map_or(temporary.path().to_owned(), Into::into);

    let per_segment = MAX_SEGMENT_BYTES / UNIT_BYTES / u64::from(PartShape::of(LEN).units);
    let segments = entries.div_ceil(per_segment);
    if !index_dir(&dir).exists() {
        let start = Clock::now();
        fs::create_dir_all(segments_dir(&dir))?;
        let device = make_device(&dir)?;
        for no in 1..=segments {
            let path = segments_dir(&dir).join(segment_name(device, SegmentNo(u16::try_from(no)?)));
            fs::File::create(path)?.set_len(MAX_SEGMENT_BYTES)?;
        }
        fill(&dir, entries, per_segment)?;
        println!("made an index of {entries} entries in {:.1} s", start.elapsed().as_secs_f64());
    }

    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    for _ in 0..6 {
        let start = Clock::now();
        let index = open_index(&index_dir(&dir))?;
        let opened = start.elapsed();
        let config = NvmeConfig {
            segment_bytes: MAX_SEGMENT_BYTES,
            ..NvmeConfig::new(Some(dir.clone()), segments * MAX_SEGMENT_BYTES)
        };
        let disk = PreadDisk::open(&segments_dir(&dir), DiskOptions::default())?;
        let limits = DirectoryLimits { max_cold_blocks: entries as u32, ..DirectoryLimits::default() };
        let (directory, namespace) = (|| Directory::new(limits, PolicyKind::Sage), Arc::new(namespace()));
        let saved = snapshot::load(&dir, directory(), LEN.into(), &|_| Some(Arc::clone(&namespace)));
        let (mut loader, disk) = (Loader::new(directory(), dir.clone()), Arc::new(DriveSet::of(Arc::new(disk))));
        let space = saved.as_ref().map(|(_, space)| space);
        let (store, report) = NvmeStore::open_drives(config, disk, Arc::new(index), space, &mut |entry| {
            loader.add(entry, &namespace);
            EntryDecision::Yes
        })?;
        let (directory, refused) = match saved.filter(|_| report.is_restored) {
            Some((directory, _)) => (directory, Vec::new()),
            None => loader.finish()?,
        };
        snapshot::remove(&dir);
        assert!(refused.is_empty(), "{} parts were refused", refused.len());
        assert_eq!(directory.totals().blocks, entries);
        assert_eq!(report.entries, entries, "{report:?}");
        println!(
            "{}: opened {} entries ({} GiB in {} segments) in {:.2} s: RocksDB {:.2} s, scan and free lists {:.2} s; {:.2} million a second",
            if report.is_restored { "after a clean stop" } else { "after a kill" },
            report.entries,
            directory.totals().lower_bytes >> 30,
            report.segments,
            start.elapsed().as_secs_f64(),
            opened.as_secs_f64(),
            report.took.as_secs_f64(),
            entries as f64 / start.elapsed().as_secs_f64() / 1e6,
        );
        if !report.is_restored {
            runtime.block_on(store.close())?;
            let start = Clock::now();
            snapshot::save(&dir, &store, &directory, start + Duration::from_secs(3600))?;
            println!("wrote the snapshot in {:.2} s", start.elapsed().as_secs_f64());
        }
    }
    Ok(())
}

/// Opens an empty device once, which writes its record into the index. Returns the id from that record (`docs/reference/formats.md`).
fn make_device(dir: &Path) -> std::result::Result<DeviceId, Box<dyn std::error::Error>> {
    let index = PartIndex(Arc::new(open_index(&index_dir(dir))?));
    let disk = PreadDisk::open(&segments_dir(dir), DiskOptions::default())?;
    let config = NvmeConfig::new(Some(dir.to_owned()), MAX_SEGMENT_BYTES);
    NvmeStore::open(config, Arc::new(disk), Arc::clone(&index.0), &mut |_| EntryDecision::Yes)?;
    let record = index.get(b"d")?.ok_or("an open writes the record")?;
    Ok(DeviceId(u16::from_le_bytes([record[2], record[3]])))
}

fn fill(dir: &Path, entries: u64, per_segment: u64) -> Result<()> {
    let index = PartIndex(Arc::new(open_index(&index_dir(dir))?));
    let handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };
    let secret = DigestKey::from_bytes([5; 16]);
    let mut dice = Dice::new(1);
    let mut batch = Vec::new();
    let mut before = None;
    for n in 0..entries {
        let key: Vec<u8> = (0..4).flat_map(|_| dice.next_u64().to_le_bytes()).collect();
        let meta = PartMeta {
            id: PartId { digest: secret.digest(KeyDomain(0), handle, &key), group: GroupId(0), rank: RankId(0) },
            tenant: TenantId(0),
            handle,
            key: Key::new(&key)?,
            version: Version((1 + n / (PREFIX / 2)).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            durability: Durability::Cached,
            retained_by: kvkeep_core::types::RetainedBy::Caller,
            lifetime: kvkeep_core::Lifetime::FOREVER,
            index: (n % PREFIX) as u32,
            parent: before.filter(|_| n % PREFIX != 0),
            len: LEN,
            sums: ChunkSums::default(),
        };
        before = Some(meta.id.digest);
        let units = PartShape::of(LEN).units;
        let extent =
            Extent { segment: SegmentNo(1 + (n / per_segment) as u16), unit: (n % per_segment) as u32 * units, units };
        let entry = IndexEntry::new(&meta, extent, Form::PAGES, Sequence(n + 1));
        batch.push(IndexChange::Put(IndexFamily, entry.index_key().to_vec(), entry.encode()));
        if batch.len() as u64 == BATCH || n + 1 == entries {
            index.write(&std::mem::take(&mut batch))?;
        }
    }
    index.sync()
}
