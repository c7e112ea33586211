//! The `dram` tier (L2): the arena. It is host memory in shared files. The server gets it from the kernel once, and finds it
//! again after a restart.
//!
//! Read in this order: [`ArenaConfig`] and [`NoRoom`] (here) -> `layout` (format of a file) -> `memory` (the mapping, and
//! all `unsafe` code) -> `slot_ref` (references to slots) -> `file` (holes and extents of one file) -> `state` (the
//! allocator) -> `file_orders` (a tenant's next file) -> [`slot`](Reserved) (a slot while it is written or read) -> `shared` -> `folder`, `provision`
//! (creation and removal of files) -> `recovery` (files of an earlier run) -> `reclaim` (which memory to empty for a slot) ->
//! [`arena`](Arena), [`reclaimer`](Reclaimer), [`lending`](LendingLimit), [`early_claims`](ArenaShare) (the public interface) -> `usage`, `pages` (metrics) -> `rdma_exposure` (RDMA).
//!
//! ```text
//! reserve ─> Reserved ── write_at | io_buf ─> publish ─> SlotRef ── pin ─> Pinned (Deref, Bytes, io_buf)
//!    │           └ drop: free again                         └ free | quarantine: no new pins from now on;
//!    └ NoRoom: what would help                                the memory is reused when the last pin is dropped
//! ```
//! **Order of stores.** A killed server leaves at worst an entry that fails its check. The state of the entry is empty
//! before a slot is reserved. Then come the payload, the entry, a fence, and the state `published`. To free a slot, its
//! state is set to empty first.
//!
//! **Growth.** Threads create the files on demand, up to the capacity. They keep two spare files ready, and one for each thread
//! once reservations have had to wait. These are populated, and registered with the engine if their pages are small. So an idle server uses little memory, a reservation never waits
//! until the kernel has cleared memory, and no copy meets a missing page. If reservations are faster than these threads, they
//! fail with [`NoRoomReason::Growing`]: retry after some milliseconds. Small tenants get smaller files, which are created when they are needed.

mod abandoned;
mod arena;
mod early_claims;
mod file;
mod file_orders;
mod folder;
mod layout;
mod lending;
mod memory;
mod pages;
mod provision;
mod rdma_exposure;
mod reclaim;
mod reclaimer;
mod recovery;
mod release_0_1;
mod shared;
mod slot;
mod slot_ref;
mod state;
mod usage;

use std::fmt;
use std::path::PathBuf;

use kvkeep_core::{Error, ErrorKind, Result};

pub use abandoned::{ABANDONED_AFTER, Abandoned};
pub use arena::{Arena, Slots};
pub use early_claims::ArenaShare;
pub use lending::LendingLimit;
pub use memory::UNIT_BYTES;
pub use rdma_exposure::FileWatcher;
pub use reclaim::{QuotaRights, ReclaimCandidate};
pub use reclaimer::{Reclaimer, SlotSample};
pub use recovery::AdoptionReport;
pub use slot::{MappedSite, Pinned, Reserved};
pub use slot_ref::Purpose;
pub use usage::{ArenaSpace, ArenaUsage, Stranded, TenantUsage};

/// Smallest size of a full file in bytes, if the arena is large enough for four such files.
pub const MIN_FILE_BYTES: u64 = 64 << 20;
/// Largest file size in bytes. An io_uring buffer cannot be larger.
pub const MAX_FILE_BYTES: u64 = 1 << 30;
/// A smaller arena also has room for this many full files, if its largest slot permits it.
pub const MIN_FILES: u64 = 4;
/// In a large arena, a full file has at least 1/64 of the capacity.
pub const FILES_TARGET: u64 = 64;

/// Memory that only one purpose may use, in bytes. Each reserve is compared with the free bytes of the whole arena. Slots
/// that are being filled for a purpose count towards its reserve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryReserves {
    /// For replicas from other nodes.
    pub replicas: u64,
    /// For parts that are read from NVMe.
    pub l3_reads: u64,
}

impl MemoryReserves {
    fn of(&self, purpose: Purpose) -> u64 {
        match purpose {
            Purpose::Put => 0,
            Purpose::Promote => self.l3_reads,
            Purpose::Replica => self.replicas,
        }
    }

    /// The sum of all reserves, in bytes.
    pub fn total(&self) -> u64 {
        self.replicas.saturating_add(self.l3_reads)
    }

    /// Bytes that `purpose` must leave free for the others.
    fn kept_from(&self, purpose: Purpose, in_flight: &[u64; Purpose::COUNT]) -> u64 {
        [Purpose::Promote, Purpose::Replica]
            .into_iter()
            .filter(|p| *p != purpose)
            .map(|p| self.of(p).saturating_sub(in_flight[p.index()]))
            .sum()
    }
}

/// That of a kernel with pages of 4 KiB. The huge pages of other kernels are too large to round files to them.
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Settings of an arena.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArenaConfig {
    /// A separate folder on tmpfs. If it is missing, it is created with mode 0700.
    pub dir: PathBuf,
    /// Most bytes of all its files together, including tables.
    pub capacity_bytes: u64,
    /// Memory that is reserved for one purpose each.
    pub reserves: MemoryReserves,
    /// Ask the kernel for huge pages before memory is populated. [`Arena::page_bytes`] returns the actual page size.
    pub huge_pages: bool,
    /// Largest part, in bytes.
    pub max_slot_bytes: u64,
    /// Empty memory that is populated ahead of demand, in bytes. At least two files.
    pub ready_bytes: u64,
    /// The arena does not grow beyond its first file if that would leave fewer bytes free on the file system.
    pub keep_free_bytes: u64,
    /// All parts are also stored elsewhere, or may be lost. If the server was killed and does not start again, another
    /// server may remove the files ([`Abandoned`]).
    pub expendable: bool,
    /// Other hosts will be able to read the files, so those of an earlier run keep only the parts that are adopted.
    pub is_exposed: bool,
    /// The size of each file is a multiple of this. [`Arena::open`] raises it to the page size of a folder on hugetlbfs.
    pub file_unit_bytes: u64,
}

impl ArenaConfig {
    /// An arena without reserves and huge pages, for parts of up to `max_slot_bytes`.
    pub fn new(dir: impl Into<PathBuf>, capacity_bytes: u64, max_slot_bytes: u64) -> Self {
        Self {
            dir: dir.into(),
            capacity_bytes,
            reserves: MemoryReserves::default(),
            huge_pages: false,
            max_slot_bytes,
            ready_bytes: 0,
            keep_free_bytes: 0,
            expendable: false,
            is_exposed: false,
            file_unit_bytes: UNIT_BYTES as u64,
        }
    }

    /// Size of a full file in bytes: the largest of 64 MiB, 1/64 of the arena and one slot, but at most 1 GiB. In a small
    /// arena, at most a quarter of it, so that there can be [`MIN_FILES`] of them, but always at least one slot.
    pub fn file_bytes(&self) -> u64 {
        let one = file::file_bytes_for_one(self.max_slot_bytes);
        let rule = MIN_FILE_BYTES.max(self.capacity_bytes / FILES_TARGET).min(MAX_FILE_BYTES);
        let bytes = rule.min(self.capacity_bytes / MIN_FILES);
        // Use whole huge pages, unless the arena is tiny.
        let step = if bytes >= 8 * HUGE_PAGE_BYTES { HUGE_PAGE_BYTES } else { UNIT_BYTES as u64 };
        let step = step.max(self.file_unit_bytes);
        // Each extent has its own table. Without room for these, a file for 128 MiB would hold only three parts of 32 MiB.
        let tables = if one >= 8 * HUGE_PAGE_BYTES { file::EXTENTS_PER_FILE * UNIT_BYTES as u64 } else { 0 };
        let with_tables = (one + tables).next_multiple_of(self.file_unit_bytes);
        let one = if with_tables <= self.capacity_bytes.min(MAX_FILE_BYTES) { with_tables } else { one };
        (bytes / step * step).max(one.next_multiple_of(self.file_unit_bytes))
    }

    /// Checks how the settings fit together. The error names the wrong ones.
    pub fn validate(&self) -> Result<()> {
        let bad = |message| Err(Error::new(ErrorKind::Config, message).with("capacity_bytes", self.capacity_bytes));
        let one = file::file_bytes_for_one(self.max_slot_bytes);
        if self.max_slot_bytes == 0 || self.max_slot_bytes > u64::from(u32::MAX) || one > MAX_FILE_BYTES {
            return bad("the largest slot and its table must fit into a file of 1 GiB")
                .map_err(|e| e.with("max_slot_bytes", self.max_slot_bytes));
        }
        if one.next_multiple_of(self.file_unit_bytes) > self.capacity_bytes {
            return bad("the arena is smaller than its largest slot; make it larger or allow only smaller parts")
                .map_err(|e| e.with("max_slot_bytes", self.max_slot_bytes));
        }
        if self.reserves.total() > self.capacity_bytes / 2 {
            return bad("the reserves exceed half of the arena")
                .map_err(|e| e.with("reserves_bytes", self.reserves.total()));
        }
        if self.capacity_bytes / self.file_bytes() > slot_ref::MAX_FILES as u64 {
            return bad("dram.bytes must be at most 16TiB");
        }
        Ok(())
    }
}

/// Why a reservation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRoomReason {
    /// The length is 0 or exceeds `max_slot_bytes`.
    TooLarge,
    /// The arena was closed.
    Closed,
    /// A file is being created. Retry after some milliseconds.
    Growing,
    /// There are not enough free bytes, without the reserves of other purposes.
    Full,
    /// There are enough free bytes, but no slot of this size for this tenant.
    NoSlot,
}

/// The next step for the caller of a failed reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimHint {
    /// Free any parts with `short_bytes` in total.
    AnyBytes,
    /// Free a part of this tenant in a slot of this size, or make room for more such slots with
    /// a [`Reclaimer`].
    SameSize,
    /// Evictions for this tenant have freed slots that neither it nor anybody else uses. A [`Reclaimer`] can turn them into a file.
    UnusedSlots,
    /// The tenant has no slot of this size. Only a [`Reclaimer`] helps.
    OtherSizes,
}

/// A reservation that failed. This is an ordinary result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom {
    /// The reason.
    pub reason: NoRoomReason,
    /// Minimum number of bytes to free. With [`NoRoomReason::NoSlot`], the size of the file that the tenant would get next.
    pub short_bytes: u64,
    /// The next step for the caller. `None`: only waiting, or nothing.
    pub hint: Option<ReclaimHint>,
}

impl NoRoom {
    fn never(reason: NoRoomReason) -> Self {
        Self { reason, short_bytes: 0, hint: None }
    }
}

impl fmt::Display for NoRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.reason {
            NoRoomReason::TooLarge => "the requested slot is too large",
            NoRoomReason::Closed => "the arena has been closed",
            NoRoomReason::Growing => "a file is being created",
            NoRoomReason::Full => "the arena is full",
            NoRoomReason::NoSlot => "no slot of this size is free",
        };
        write!(f, "{why}; {} bytes short", self.short_bytes)
    }
}
