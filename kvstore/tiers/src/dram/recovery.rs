//! Takes over the files of the previous run: keeps intact slots, and removes everything else before new memory is allocated.
//!
//! Files that have a wrong size, lack a header (as spare files do) or exceed the capacity are removed. In the others, each
//! published entry is verified with its whole payload. The store reuses a valid slot if its namespace still has these weights,
//! but a durable one only with its index entry, and writes to NVMe what is missing there.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use kvkeep_core::slot_seqlock::STATE_PUBLISHED;
use kvkeep_core::{PartMeta, Result, SlotRef};
use kvkeep_memory::cold_sums::cold_sums;

use super::MAX_FILE_BYTES;
use super::file::{ArenaFile, SlotState};
use super::folder::{index_of, io_error, path_of};
use super::layout::{
    ArenaFileHeader, ExtentShape, HEADER_BYTES, LAYOUT_VERSIONS, MAX_EXTENTS, RECORD_BYTES, decode_entry, entry_state,
    slot_units,
};
use super::memory::{ArenaMapping, ReadableUnits, Taken, UNIT_BYTES};
use super::rdma_exposure::erase_unused;
use super::release_0_1;
use super::shared::ArenaShared;
use super::slot::SlotEnd;
use super::slot_ref::{MAX_FILES, MAX_GENERATION, Purpose, SlotAt};

/// Threads that verify payloads at the start.
const MAX_VERIFY_THREADS: usize = 8;
/// Longest wait for clients that still write to slots which the previous run has lent to them.
const WRITERS_WAIT: Duration = Duration::from_secs(2);

/// The result of the recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdoptionReport {
    /// Arena files in the folder.
    pub files_found: u64,
    /// Arena files that were kept.
    pub files_adopted: u64,
    /// Arena files that were removed: with a wrong size, beyond the capacity, spare, or without a
    /// useful part.
    pub files_removed: u64,
    /// Intact parts that were offered to the caller.
    pub offered: u64,
    /// Parts that the caller accepted.
    pub adopted: u64,
    /// Parts that the caller refused.
    pub refused: u64,
    /// Published entries that were damaged.
    pub torn: u64,
    /// Parts with a wrong checksum.
    pub damaged: u64,
    /// Bytes of the accepted parts.
    pub bytes: u64,
    /// Duration, including verification.
    pub took: Duration,
}

/// A published slot.
struct FoundSlot {
    start: u32,
    slot: u32,
    at: SlotAt,
    meta: PartMeta,
    memory: Taken,
}

struct Examined {
    file: Box<ArenaFile>,
    found: Vec<FoundSlot>,
    torn: u64,
    damaged: u64,
}

/// Takes over the files of the folder. Calls `offer` for each intact part, on the thread of the caller.
pub(super) fn adopt(
    shared: &Arc<ArenaShared>,
    offer: &mut dyn FnMut(&PartMeta, SlotRef) -> bool,
) -> Result<AdoptionReport> {
    let began = Instant::now();
    let mut report = AdoptionReport::default();
    let kept = keep_what_belongs(shared, &mut report)?;
    for examined in examine_all(shared, &kept) {
        let examined = match examined {
            Ok(examined) => examined,
            Err((path, error)) => {
                tracing::warn!(path = %path.display(), %error, "an arena file cannot be used again");
                remove(&path, &mut report)?;
                continue;
            }
        };
        install(shared, examined, offer, &mut report)?;
    }
    report.took = began.elapsed();
    Ok(report)
}

fn remove(path: &PathBuf, report: &mut AdoptionReport) -> Result<()> {
    fs::remove_file(path).map_err(|e| io_error("cannot remove an arena file", path, &e))?;
    report.files_removed += 1;
    Ok(())
}

/// Removes the files that cannot be used, and returns the headers of the others, lowest index first.
fn keep_what_belongs(shared: &ArenaShared, report: &mut AdoptionReport) -> Result<Vec<(u16, ArenaFileHeader)>> {
    let dir = &shared.config.dir;
    let names = fs::read_dir(dir).map_err(|e| io_error("cannot list the arena's folder", dir, &e))?;
    let mut indices: Vec<u16> =
        names.filter_map(|n| n.ok()).filter_map(|n| index_of(n.file_name().to_str()?)).collect();
    indices.sort_unstable();
    let mut headers = Vec::new();
    for index in indices {
        let path = path_of(dir, index);
        let header = header_of(&path);
        if let Some((version, _)) = header {
            LAYOUT_VERSIONS.check(version).map_err(|e| e.with("path", path.display()))?;
        }
        headers.push((index, path, header));
    }
    let (mut kept, mut bytes) = (Vec::new(), 0);
    for (index, path, header) in headers {
        report.files_found += 1;
        match header {
            Some((version, header))
                if usize::from(index) < MAX_FILES && bytes + header.bytes <= shared.config.capacity_bytes =>
            {
                bytes += header.bytes;
                kept.push((index, version, header));
            }
            _ => remove(&path, report)?,
        }
    }
    for (index, _, header) in kept.iter().filter(|(_, version, _)| *version == release_0_1::LAYOUT_VERSION) {
        release_0_1::convert(shared, &path_of(dir, *index), header)?;
    }
    Ok(kept.into_iter().map(|(index, _, header)| (index, header)).collect())
}

/// The layout version and the header, if it is valid and the file has the size in it.
fn header_of(path: &PathBuf) -> Option<(u32, ArenaFileHeader)> {
    let file = File::open(path).ok()?;
    let facts = file.metadata().ok().filter(fs::Metadata::is_file)?;
    let mut unit = [0; HEADER_BYTES];
    file.read_exact_at(&mut unit, 0).ok()?;
    let (version, header) = ArenaFileHeader::decode(&unit)?;
    let whole = header.bytes.is_multiple_of(UNIT_BYTES as u64) && header.bytes <= MAX_FILE_BYTES;
    (whole && facts.len() == header.bytes).then_some((version, header))
}

type ExaminedFile = Result<Examined, (PathBuf, io::Error)>;

/// Maps and verifies the files, several at a time.
fn examine_all(shared: &ArenaShared, kept: &[(u16, ArenaFileHeader)]) -> Vec<ExaminedFile> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_VERIFY_THREADS);
    let until = Instant::now() + WRITERS_WAIT;
    let one = |(index, header): &(u16, ArenaFileHeader)| {
        examine(shared, *index, header, until).map_err(|e| (path_of(&shared.config.dir, *index), e))
    };
    std::thread::scope(|scope| {
        let shares = kept.chunks(kept.len().div_ceil(threads).max(1));
        let running: Vec<_> = shares.map(|share| scope.spawn(|| share.iter().map(one).collect::<Vec<_>>())).collect();
        let examined = running.into_iter().map(|thread| thread.join());
        examined.flat_map(|files| files.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// Waits until no client has locked the file. Its GPU could otherwise overwrite a slot that this run has given to another part.
fn wait_for_writers(file: &File, until: Instant) -> io::Result<()> {
    loop {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::WouldBlock) if Instant::now() < until => std::thread::sleep(Duration::from_millis(10)),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("the GPU of an engine may still write to it"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

fn examine(shared: &ArenaShared, index: u16, header: &ArenaFileHeader, until: Instant) -> io::Result<Examined> {
    let path = path_of(&shared.config.dir, index);
    let file = OpenOptions::new().read(true).write(true).open(&path)?;
    wait_for_writers(&file, until)?;
    let len = usize::try_from(header.bytes).map_err(io::Error::other)?;
    let mapping = ArenaMapping::new(&file, len, index, shared.config.huge_pages, shared.lock.clone(), &|| {})?;
    let mut file = ArenaFile::new(Arc::clone(&mapping), path, header.nonce)
        .ok_or_else(|| io::Error::other("the file is too short"))?;
    file.tenant = Some(header.tenant);
    let (mut found, mut torn, mut damaged) = (Vec::new(), 0, 0);
    for record in 0..MAX_EXTENTS {
        let at = HEADER_BYTES + record * RECORD_BYTES;
        let shape =
            ExtentShape::decode(&file.header_bytes()[at..at + RECORD_BYTES], header.nonce, record, file.units());
        let Some(start) = shape.and_then(|shape| file.adopt_extent(shape, record)) else { continue };
        let extent = file.extents.get_mut(&start).expect("this extent was added just before");
        for slot in 0..extent.shape.slots {
            let unit = extent.shape.slot_unit(slot);
            let right = decode_entry(extent.entry(slot), header.nonce, unit, extent.shape.slot_bytes())
                .filter(|(generation, meta)| (1..=MAX_GENERATION).contains(generation) && meta.tenant == header.tenant);
            if entry_state(extent.entry(slot)) != STATE_PUBLISHED {
                continue;
            }
            let memory = right.as_ref().and_then(|(_, meta)| mapping.take(unit, slot_units(u64::from(meta.len))));
            let (Some((generation, meta)), Some(mut memory)) = (right, memory) else {
                torn += 1;
                extent.clear_entry(slot);
                continue;
            };
            if cold_sums(&memory.bytes()[..meta.len as usize]).finish() != meta.sums {
                damaged += 1;
                extent.clear_entry(slot);
                continue;
            }
            // No checksum covers the padding, and it is written to disk with the payload.
            memory.bytes_mut()[meta.len as usize..].fill(0);
            found.push(FoundSlot { start, slot, at: SlotAt { file: index, unit, generation }, meta, memory });
        }
    }
    Ok(Examined { file: Box::new(file), found, torn, damaged })
}

/// Offers the parts of a file, and adds the file with the accepted parts to the state.
fn install(
    shared: &Arc<ArenaShared>,
    examined: Examined,
    offer: &mut dyn FnMut(&PartMeta, SlotRef) -> bool,
    report: &mut AdoptionReport,
) -> Result<()> {
    let Examined { mut file, found, torn, damaged } = examined;
    report.torn += torn;
    report.damaged += damaged;
    let (mut used, mut payload, mut parts) = (0, 0, 0);
    for FoundSlot { start, slot, at, meta, memory } in found {
        report.offered += 1;
        let extent = file.extents.get_mut(&start).expect("its slots were found there");
        if !offer(&meta, at.pack()) {
            report.refused += 1;
            extent.clear_entry(slot);
            continue;
        }
        let slot_bytes = extent.shape.slot_bytes();
        let end = SlotEnd {
            shared: Arc::downgrade(shared),
            pinned_bytes: Arc::clone(&file.pinned_bytes),
            at,
            tenant: meta.tenant,
            purpose: Purpose::Put,
            len: meta.len,
            slot_bytes,
            nonce: file.nonce,
            pins: AtomicU32::new(0),
        };
        extent.cells[slot as usize] = SlotState::Published(ReadableUnits::new(memory, end));
        extent.live += 1;
        used += slot_bytes;
        payload += u64::from(meta.len);
        parts += 1;
    }
    report.adopted += parts;
    report.bytes += payload;
    let empty: Vec<u32> = file.extents.iter().filter(|(_, e)| e.is_empty()).map(|(start, _)| *start).collect();
    for start in empty {
        file.dissolve(start);
    }
    let (Some(tenant), false) = (file.tenant, file.extents.is_empty()) else {
        let path = file.path.clone();
        drop(file);
        return remove(&path, report);
    };
    if shared.config.is_exposed {
        erase_unused(&mut file);
    }
    report.files_adopted += 1;
    let index = file.mapping.index;
    let mut state = shared.state.lock();
    let window = state.window;
    state.file_bytes += file.bytes();
    let mut extents = Vec::new();
    for (start, extent) in &mut file.extents {
        let cells = &extent.cells;
        extent.free = (0..extent.shape.slots).rev().filter(|s| matches!(cells[*s as usize], SlotState::Free)).collect();
        extent.touched = window;
        extents.push((*start, extent.shape.slot_units, extent.free.len() as u64, extent.table_bytes()));
    }
    state.install(file);
    for (start, units, free, table) in extents {
        state.metadata_bytes += table;
        state.count_extent(tenant, units, free, (index, start));
    }
    state.used_bytes += used;
    state.payload_bytes += payload;
    let domain = state.domains.entry(tenant).or_default();
    domain.used_bytes += used;
    domain.parts += parts;
    Ok(())
}
