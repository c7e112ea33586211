//! Settings of a store, and the names of its files.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::error::{Error, ErrorKind, Result};

use super::encryption::PartKeys;
use super::place::{DeviceId, MAX_SEGMENT_UNITS, MAX_SEGMENTS, PAGE_BYTES, SegmentNo, UNIT_BYTES};

/// Size of a segment file in bytes, on a device that is large enough for eight of them.
pub const SEGMENT_BYTES_DEFAULT: u64 = 1 << 30;
/// Smallest segment file, in bytes.
pub const MIN_SEGMENT_BYTES: u64 = 64 * 1024;
/// Largest segment file, in bytes.
pub const MAX_SEGMENT_BYTES: u64 = MAX_SEGMENT_UNITS as u64 * UNIT_BYTES;
/// Size of a segment on a small device, in bytes. The largest part fits.
const SEGMENT_BYTES_SMALL: u64 = 256 << 20;
/// Default for the disk space to leave free, in bytes.
pub const KEEP_FREE_BYTES_DEFAULT: u64 = 10 << 30;

/// Returns the time since an arbitrary start. It never goes back. Tests pass their own clock.
pub type StoreClock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The machine's monotonic clock.
pub fn system_clock() -> StoreClock {
    let start = Instant::now();
    Arc::new(move || start.elapsed())
}

/// Settings of an [`NvmeStore`](super::NvmeStore).
#[derive(Clone)]
pub struct NvmeConfig {
    /// The folder of the device, locked while the store exists. `None` for simulated disks.
    pub dir: Option<PathBuf>,
    /// Most bytes of all segment files together.
    pub capacity_bytes: u64,
    /// Disk space to leave free, in bytes. No segment is added that would need it.
    pub keep_free_bytes: u64,
    /// Size of a new segment file in bytes: whole pages of 4 KiB, from [`MIN_SEGMENT_BYTES`] to [`MAX_SEGMENT_BYTES`]. A
    /// part larger than a segment cannot be stored.
    pub segment_bytes: u64,
    /// Most bytes per day that are written for parts that are not durable. Durable ones count but are never refused. `None`:
    /// no limit.
    pub write_budget_bytes_per_day: Option<u64>,
    /// If a segment is missing or too short, delete the index entries of its parts. Otherwise such a device is refused.
    pub forget_lost_blocks: bool,
    /// How long a small part that is not durable waits for others with which it can share pages.
    pub pack_delay: Duration,
    /// The keys that encrypt new parts. `None`: they are not encrypted.
    pub keys: Option<PartKeys>,
    /// The clock of the write budget.
    pub clock: StoreClock,
    /// A sync to leave out, to show that a test detects this. Only for tests.
    #[doc(hidden)]
    pub skipped_sync: Option<SyncReason>,
}

impl NvmeConfig {
    /// Default settings for a device of this capacity, in bytes.
    pub fn new(dir: Option<PathBuf>, capacity_bytes: u64) -> Self {
        let segment_bytes = (capacity_bytes / 8)
            .clamp(SEGMENT_BYTES_SMALL, SEGMENT_BYTES_DEFAULT)
            .min(capacity_bytes)
            .next_multiple_of(PAGE_BYTES as u64);
        Self {
            dir,
            capacity_bytes,
            keep_free_bytes: KEEP_FREE_BYTES_DEFAULT,
            segment_bytes,
            write_budget_bytes_per_day: None,
            forget_lost_blocks: false,
            pack_delay: Duration::from_millis(2),
            keys: None,
            clock: system_clock(),
            skipped_sync: None,
        }
    }

    /// Checks all values and how they fit together.
    ///
    /// # Errors
    /// `Config` with the wrong fields.
    pub fn check(&self) -> Result<()> {
        let refuse = |why| Err(Error::new(ErrorKind::Config, why).with("segment_bytes", self.segment_bytes));
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&self.segment_bytes) {
            return refuse("the size of an nvme segment must be 64 KiB to 16 GiB");
        }
        if !self.segment_bytes.is_multiple_of(PAGE_BYTES as u64) {
            return refuse("the size of an nvme segment must be a multiple of 4096 bytes");
        }
        let capacity = |e: Error| e.with("capacity_bytes", self.capacity_bytes);
        if self.segment_bytes > self.capacity_bytes {
            return refuse("an nvme segment is larger than the capacity").map_err(capacity);
        }
        if self.capacity_bytes.div_ceil(self.segment_bytes) > u64::from(MAX_SEGMENTS) {
            return refuse("an nvme device can have at most 65535 segments; choose larger ones").map_err(capacity);
        }
        if self.write_budget_bytes_per_day == Some(0) {
            return refuse("with a write budget of 0 bytes per day, nothing is stored; leave it out for no limit");
        }
        Ok(())
    }
}

/// The folder of the segments, in the folder of a device.
pub fn segments_dir(dir: &Path) -> PathBuf {
    dir.join("segments")
}

/// The folder of the index, in the folder of a device.
pub fn index_dir(dir: &Path) -> PathBuf {
    dir.join("index")
}

/// Creates the folders of a device if they are missing, and flushes their names. Otherwise a power cut could remove a
/// folder, and with it flushed segments or the index.
///
/// # Errors
/// `Io` if they cannot be created.
pub fn make_dirs(dir: &Path) -> Result<()> {
    for folder in [dir.to_owned(), segments_dir(dir), index_dir(dir)] {
        make_dir(&folder).map_err(|e| {
            Error::new(ErrorKind::Io, "cannot create an nvme folder").with("folder", folder.display()).with("cause", e)
        })?;
    }
    Ok(())
}

/// Creates a folder and its parents, and flushes its name, even if it existed already.
///
/// # Errors
/// Those of the file system.
pub fn make_dir(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let parent = match folder.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) => Path::new("."),
        None => return Ok(()),
    };
    match File::open(parent) {
        Ok(parent) => parent.sync_all(),
        // The parent belongs to another user, and an operator has created the folder in it. This program cannot flush it.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(e) => Err(e),
    }
}

/// The lock file of a device.
pub(crate) fn lock_path(dir: &Path) -> PathBuf {
    dir.join("lock")
}

const SEGMENT_PREFIX: &str = "segment-";

/// The file name of a segment: `segment-c0de-00001`.
pub fn segment_name(device: DeviceId, no: SegmentNo) -> String {
    format!("{SEGMENT_PREFIX}{device}-{:05}", no.0)
}

/// Parses a name. `None` for any name that [`segment_name`] does not create.
pub fn parse_segment_name(name: &str) -> Option<(DeviceId, SegmentNo)> {
    let (device, no) = name.strip_prefix(SEGMENT_PREFIX)?.split_once('-')?;
    let device = DeviceId(u16::from_str_radix(device, 16).ok()?);
    let no = SegmentNo(no.parse().ok().filter(|&n| n > 0)?);
    (segment_name(device, no) == name).then_some((device, no))
}

/// A point at which the store waits for a flush or a sync.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncReason {
    /// Device flush before the index entry of a durable put is written.
    PutFlush,
    /// Log sync before a durable put is acknowledged.
    PutSync,
    /// Device flush before a part becomes durable.
    DurableFlush,
    /// Log sync before a raised durability is acknowledged.
    PromiseSync,
    /// Log sync before freed extents are reused and the free is acknowledged.
    FreeSync,
    /// Log sync of earlier evictions before a free is acknowledged.
    EvictionSync,
    /// Log sync before the extent of a replaced part is reused.
    SupersedeSync,
    /// Log sync of the entries that an open has dropped, before the first put.
    OpenSync,
    /// Log sync of the sequence mark before a sequence above the old mark is used.
    MarkSync,
    /// Device flush of `flush_all` and `close`.
    AllFlush,
    /// Log sync of `flush_all` and `close`.
    AllSync,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_pass_their_own_check() {
        for capacity in [300 << 20, 1 << 30, 100 << 30, 60 << 40] {
            NvmeConfig::new(None, capacity).check().unwrap();
        }
    }

    #[test]
    fn sizes_that_disagree_are_refused() {
        let ok = NvmeConfig::new(None, 1 << 30);
        for segment_bytes in [0, 4096, MIN_SEGMENT_BYTES + 1, MAX_SEGMENT_BYTES + 4096, 2 << 30] {
            let e = NvmeConfig { segment_bytes, ..ok.clone() }.check().unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Config, "{segment_bytes}");
        }
        assert!(NvmeConfig { capacity_bytes: 1 << 50, ..ok }.check().is_err());
    }

    #[test]
    fn only_our_own_names_are_segments() {
        let last = (DeviceId(0xc0de), SegmentNo(65535));
        assert_eq!(segment_name(last.0, last.1), "segment-c0de-65535");
        assert_eq!(parse_segment_name("segment-c0de-65535"), Some(last));
        for no in ["0", "00000", "1", "65536", "+0001", "00001.bak", ""] {
            assert_eq!(parse_segment_name(&format!("segment-c0de-{no}")), None, "{no}");
        }
        for name in ["segment-00001", "segment-C0DE-00001", "segment-+c0d-00001", "segment-0c0de-00001", ""] {
            assert_eq!(parse_segment_name(name), None, "{name}");
        }
    }
}
