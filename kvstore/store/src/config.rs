//! Settings of a store. The configuration file of a node has the sections `dram` and `nvme` with the same fields.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvkeep_codec::Lossless;
use kvkeep_core::size::ByteSize;
use kvkeep_core::{DirectoryLimits, PolicyKind};
use kvkeep_tiers::nvme::segments_dir;
use serde::{Deserialize, Serialize};

/// Settings of a store. Sizes for which 0 means a default have their final value here.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Folder for everything that must survive a restart of the machine.
    pub data_dir: PathBuf,
    /// The eviction policy.
    pub policy: PolicyKind,
    /// The DRAM tier.
    pub dram: DramSection,
    /// The NVMe tier.
    pub nvme: NvmeSection,
    /// Limits of requests and clients.
    pub limits: StoreLimits,
    /// Other hosts can read the arena, so token ids must stay out of it.
    pub has_rdma: bool,
}

/// Limits of a store. Errors call them `limits.*`, as in the configuration of a node.
#[derive(Clone, Debug)]
pub struct StoreLimits {
    /// Largest part of a block.
    pub max_part_bytes: ByteSize,
    /// Maximum memory that one reserve gets.
    pub max_reserve_bytes: ByteSize,
    /// Maximum memory that all callers together have reserved and not committed yet.
    pub max_reserved_bytes: ByteSize,
    /// Maximum memory that one engine instance can read in place.
    pub max_mapped_bytes: ByteSize,
    /// Time to write and commit a reserved part, in milliseconds.
    pub reservation_ms: u32,
    /// Time without progress after which a writer has stalled, in milliseconds.
    pub stall_ms: u32,
    /// Maximum number of events that are kept for watchers.
    pub max_events: u32,
    /// Maximum number of events that are kept for `explain`.
    pub max_history: u32,
    /// Maximum number of parts that are being prefetched or wait for it.
    pub max_prefetch_queue: u32,
    /// Limits of blocks, ghosts and leases.
    pub directory: DirectoryLimits,
}

impl StoreLimits {
    pub(super) fn reservation_term(&self) -> Duration {
        Duration::from_millis(u64::from(self.reservation_ms))
    }
}

/// The DRAM tier.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DramSection {
    /// Memory for blocks, 64MiB to 16TiB. When it is full, blocks are evicted. 0: 25 % of the memory that is available within
    /// the limits of the cgroup, but at most half of what is free in `dir`, where it leaves at least 320MiB to engines. Page cache and
    /// the tier's own files count as free. The start raises this default to 8 times the largest durable part.
    pub bytes: ByteSize,
    /// Space in `dir` into which the tier does not grow. This is no setting: it comes with the default of `bytes`.
    #[serde(skip)]
    pub keep_free_bytes: ByteSize,
    /// Folder on tmpfs or hugetlbfs for the memory of the DRAM tier. Blocks in it survive a restart of the server, but not
    /// of the machine.
    pub dir: PathBuf,
    /// Use huge pages as far as the kernel has any, which needs Linux 6.1 or huge pages on the tmpfs. `kvkeep status` shows the page size that is in use.
    pub huge_pages: bool,
    /// Free memory that is prepared in advance, so that puts do not wait for the kernel to clear pages. At least two arena
    /// files are always prepared (0: only these), and the rest is replaced once no put has needed a new file for a second. With the value of
    /// `bytes`, all memory is prepared at the start. Not set: half of `bytes`, at most 4GiB, or 1/8 and at most 1GiB if `bytes` is 0.
    pub ready_bytes: Option<ByteSize>,
    /// Free share of the DRAM tier below which the background eviction starts, in percent.
    pub low_watermark_percent: u8,
    /// Free share of the DRAM tier at which the background eviction stops, in percent, at most 75.
    pub high_watermark_percent: u8,
    /// Maximum number of bytes in DRAM that wait to be written to NVMe. At the limit, puts with `RETENTION_KEEP` wait, and
    /// the parts of other puts are written later, unless DRAM evicts them first. 0: 1/4 of `bytes`.
    pub max_dirty_bytes: ByteSize,
    /// Memory that puts leave free for blocks that are read from NVMe, at most 1/4 of `bytes`. 0: 1/64 of `bytes`.
    pub nvme_read_reserve_bytes: ByteSize,
    /// Speed at which a background task verifies the checksums of parts in DRAM, in bytes per second. 0: no verification.
    pub scrub_bytes_per_s: ByteSize,
    /// How much of a part is verified when it is copied from DRAM into registered memory of a client: `never`, `sampled` or
    /// `always`. Parts that are sent through a socket are always verified completely, by the client or by the server.
    pub verify_dram: VerifyDram,
}

/// How much of a part is verified when it is copied from DRAM into registered memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VerifyDram {
    /// Verify nothing. Only the background task verifies parts in DRAM.
    Never,
    /// Verify 64 KiB of each part, at another place each time.
    Sampled,
    /// Verify the whole part.
    #[default]
    Always,
}

/// The NVMe tier.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NvmeSection {
    /// Use no NVMe tier. Blocks are then only in memory: they survive a restart of the server, but not of the machine.
    /// Durable puts are refused, and so is a data folder that has durable blocks or token ids.
    pub off: bool,
    /// Folders for the blocks, one on each drive, at most 64. They must exist. The index and the keys stay in `data_dir`, whose
    /// existing segments remain in use. Empty: the blocks are in `data_dir`. See docs/operation/sizing.md.
    pub dirs: Vec<PathBuf>,
    /// Disk space for blocks on all drives together, at least 64MiB. When it is full, blocks are evicted. 0: half of the free disk space beyond
    /// `keep_free_bytes`, at most 64GiB, but never less than the tier has already. With a lower size than before, the start
    /// gives disk space back, or is refused if the durable blocks do not fit.
    pub bytes: ByteSize,
    /// Disk space to leave free on each file system. At the limit, the NVMe tier does not grow further. The default is lowered to
    /// 1/4 of a smaller file system.
    pub keep_free_bytes: ByteSize,
    /// Size of one segment file, at least 16MiB and at most about 1/4 of a drive's share of `bytes`. Blocks are stored in these files. It is raised if
    /// the tier would need more than 65,535 of them.
    pub segment_bytes: ByteSize,
    /// Compression of parts on NVMe: `auto`, `raw`, `bf16x3`, `bf16x4`, `lz4` or `zstd-huf`. All of them return every bit. `auto` chooses
    /// by the bytes of each part, and compresses nothing if the processors would decode more slowly than the device reads.
    pub codec: Lossless,
    /// Maximum number of bytes a day that are written for parts that are neither durable nor put with `RETENTION_KEEP`. It
    /// protects the life of the device. At the limit, such parts stay in DRAM only. 0: no limit.
    pub write_budget_bytes_per_day: ByteSize,
    /// Maximum number of concurrent reads and writes on each drive, 1 to 4096. Others wait.
    pub max_queue_depth: u32,
    /// Use `pread` and `pwrite` even if io_uring is available.
    pub no_io_uring: bool,
    /// Start although blocks on NVMe cannot be read any more, and delete their index entries for good. This is only a flag
    /// and not a setting of the file, because it is meant for one start.
    #[serde(skip)]
    pub forget_lost_blocks: bool,
    /// Parts that are written to each drive in the background at the same time, at least 1. Small parts count as one for each 256KiB,
    /// and a large part as one for each 4MiB, up to 8.
    pub write_behind_depth: u32,
    /// Speed at which the blocks that were in DRAM before a stop are loaded again after the start, in bytes per second.
    /// 0: they are loaded when they are used.
    pub warm_bytes_per_s: ByteSize,
    /// Speed at which a background task verifies the checksums of parts on NVMe, in bytes per second and drive. 0: no verification.
    pub scrub_bytes_per_s: ByteSize,
    /// Load a part into DRAM at this use, counted since it was stored or the server was started. Earlier gets read it from
    /// NVMe straight into registered memory, if the client has any. 0: never load it into DRAM.
    pub promote_at_use: u32,
}

impl NvmeSection {
    /// The number of drives that get new segments.
    pub fn drives(&self) -> u32 {
        self.dirs.len().max(1) as u32
    }

    /// The folders in which new segments are created.
    pub fn growing_folders(&self, data_dir: &Path) -> Vec<PathBuf> {
        match &self.dirs[..] {
            [] => vec![segments_dir(&data_dir.join("nvme"))],
            dirs => dirs.iter().map(|dir| dir.join("kvkeep-segments")).collect(),
        }
    }
}

impl Default for DramSection {
    fn default() -> Self {
        Self {
            bytes: ByteSize(0),
            keep_free_bytes: ByteSize(0),
            dir: PathBuf::from("/dev/shm"),
            huge_pages: true,
            ready_bytes: None,
            low_watermark_percent: 8,
            high_watermark_percent: 12,
            max_dirty_bytes: ByteSize(0),
            nvme_read_reserve_bytes: ByteSize(0),
            scrub_bytes_per_s: ByteSize::mib(16),
            verify_dram: VerifyDram::Always,
        }
    }
}

impl Default for NvmeSection {
    fn default() -> Self {
        Self {
            off: false,
            dirs: Vec::new(),
            bytes: ByteSize(0),
            keep_free_bytes: ByteSize::gib(4),
            segment_bytes: ByteSize::gib(1),
            codec: Lossless::Auto,
            write_budget_bytes_per_day: ByteSize(0),
            max_queue_depth: 64,
            no_io_uring: false,
            forget_lost_blocks: false,
            write_behind_depth: 16,
            warm_bytes_per_s: ByteSize::mib(512),
            scrub_bytes_per_s: ByteSize::mib(8),
            promote_at_use: 3,
        }
    }
}
