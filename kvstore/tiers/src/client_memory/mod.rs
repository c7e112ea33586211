//! Memory of clients that the server reads and writes. A client registers it by sending a file descriptor.
//!
//! The file is mapped, so bytes are copied without a system call, or transferred by the disk's DMA. Unless it is sealed against
//! shrinking, the client may truncate it at any time, which fails the running copies (`kvkeep_memory::truncation`). From then on
//! the region is accessed with `pread` and `pwrite`, as is an unsealed file that cannot be mapped.
//!
//! The client may change the bytes of a region at any time, so two reads can return different bytes. This module therefore
//! copies the bytes first, and computes the checksums of the copy.
//!
//! Regions are not registered with io_uring. To pin the memory for a read costs 5 us per MiB if it has huge pages, as the regions of
//! the SDK. For a registration, the kernel compares each huge page with all pages that are registered already. While it does this,
//! the disk does nothing: for 139 ms, if a region of 64 MiB is registered after an arena of 4 GiB (Linux 6.18).

mod memory;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use kvkeep_core::cancel_flag::CANCEL_FLAG_BYTES;
use kvkeep_core::checksum::{RunningSums, SUM_CHUNK_BYTES};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_memory::cold_sums::add_cold;
use kvkeep_memory::mapping::{HUGETLBFS_MAGIC, TMPFS_MAGIC};
use rustix::fs::{FileType, OFlags, SealFlags};

pub use memory::CancelFlag;
use memory::RegionMapping;

use crate::io::buf::{IO_ALIGN, IoBuf};

/// Several ranges of a region with the same length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryRuns {
    /// Offset of the first range in the region, in bytes.
    pub offset: u64,
    /// Length of one range, in bytes.
    pub bytes: u64,
    /// Distance from the start of one range to the start of the next, in bytes.
    pub stride: u64,
    /// Number of ranges, at least 1.
    pub count: u32,
}

impl MemoryRuns {
    /// Returns the offset and the length of each range.
    pub fn each(self) -> impl Iterator<Item = (u64, u64)> {
        (0..u64::from(self.count)).map(move |n| (self.offset + n * self.stride, self.bytes))
    }
}

/// A registered region. It is unmapped and closed when the last reference is dropped.
#[derive(Debug)]
pub struct ClientRegion {
    file: File,
    /// Offset of the region in the file, in bytes.
    start: u64,
    len: u64,
    mapping: Option<Arc<RegionMapping>>,
}

impl ClientRegion {
    /// Registers `length` bytes of a file from `offset` on. Set `trusted` if the client runs as the same user: it could harm
    /// this process anyway, so it may use huge pages.
    ///
    /// # Errors
    /// `InvalidArgument` if the descriptor is not shared memory, is not open for reading and writing, is sealed against
    /// writing, is shorter than the region, or if its pages are not allocated; `Full` if the memory cannot be mapped.
    pub fn new(descriptor: OwnedFd, offset: u64, length: u64, trusted: bool) -> Result<Self> {
        let bad = |what: &'static str| Error::new(ErrorKind::InvalidArgument, what);
        let end = offset.checked_add(length).filter(|_| length > 0);
        let end = end.ok_or_else(|| bad("a region must have at least one byte").with("length", length))?;
        let stat = rustix::fs::fstat(&descriptor)
            .map_err(|e| bad("cannot read the type of the descriptor's file").with("cause", e))?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind != FileType::RegularFile {
            return Err(bad("a region must be a memfd or a file on tmpfs, not this kind of file")
                .with("kind", format!("{kind:?}")));
        }
        let flags = rustix::fs::fcntl_getfl(&descriptor)
            .map_err(|e| bad("cannot read the descriptor's flags").with("cause", e))?;
        if flags & OFlags::RWMODE != OFlags::RDWR || flags.intersects(OFlags::APPEND | OFlags::PATH) {
            return Err(bad("the descriptor must be open for reading and writing, without O_APPEND"));
        }
        let bytes = u64::try_from(stat.st_size).unwrap_or(0);
        if end > bytes {
            return Err(bad("the file is shorter than the region").with("file_bytes", bytes).with("region_end", end));
        }
        let seals = rustix::fs::fcntl_get_seals(&descriptor).unwrap_or(SealFlags::empty());
        if seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE) {
            return Err(bad("the descriptor is sealed against writing"));
        }
        let kind = rustix::fs::fstatfs(&descriptor).map_or(0, |s| s.f_type);
        let huge = kind == HUGETLBFS_MAGIC;
        // On any other file system, an access may never return: a client can implement a file system itself.
        if !huge && kind != TMPFS_MAGIC {
            return Err(bad("a region must be a memfd or a file on tmpfs"));
        }
        // The pool of huge pages may be empty. An access then raises SIGBUS, even if the file is sealed.
        if huge && !trusted {
            return Err(bad("only the user of the server may register huge pages: use a plain memfd"));
        }
        let file = File::from(descriptor);
        // Missing pages would be allocated with the mapping, and would count as memory of the server.
        let is_allocated = huge || u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512) >= length;
        let mapping = if seals.contains(SealFlags::SHRINK) {
            if !is_allocated {
                return Err(bad(
                    "the region's memory is not allocated: call fallocate, or write to it, before you register it",
                ));
            }
            if !offset.is_multiple_of(IO_ALIGN as u64) {
                return Err(bad("a mapped region must start at a page of 4 KiB").with("offset", offset));
            }
            let map = RegionMapping::new(&file, offset, length, true).map_err(|e| {
                Error::new(ErrorKind::Full, "the region's memory cannot be mapped")
                    .with("bytes", length)
                    .with("cause", e)
            })?;
            Some(map)
        } else {
            is_allocated.then(|| RegionMapping::new(&file, offset, length, false).ok()).flatten()
        };
        Ok(Self { file, start: offset, len: length, mapping: mapping.map(Arc::new) })
    }

    fn intact_mapping(&self) -> Option<&Arc<RegionMapping>> {
        self.mapping.as_ref().filter(|mapping| mapping.is_intact())
    }

    /// Whether the region is mapped. If not, it is accessed with system calls. A truncation of the file ends the mapping, so
    /// the bytes in an [`IoBuf`] have reached the client only if this is still true afterwards.
    pub fn is_mapped(&self) -> bool {
        self.intact_mapping().is_some()
    }

    /// Length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Always `false`: a region has at least one byte.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Checks the ranges. Returns their total length in bytes.
    ///
    /// # Errors
    /// `InvalidArgument` if the ranges are empty, overlap, or are outside of the region.
    pub fn check(&self, runs: MemoryRuns) -> Result<u64> {
        let total = runs.bytes.checked_mul(u64::from(runs.count)).filter(|n| *n > 0);
        let last = (runs.stride).checked_mul(u64::from(runs.count.saturating_sub(1)));
        let end = last.and_then(|l| runs.offset.checked_add(l)).and_then(|l| l.checked_add(runs.bytes));
        let apart = runs.count == 1 || runs.stride >= runs.bytes;
        match (total, end) {
            (Some(total), Some(end)) if end <= self.len && apart => Ok(total),
            _ => Err(Error::new(ErrorKind::InvalidArgument, "runs overlap, are empty, or are outside of the region")
                .with("runs", format!("{runs:?}"))
                .with("region_bytes", self.len)),
        }
    }

    fn inside(&self, offset: u64, len: usize) -> Result<()> {
        match offset.checked_add(len as u64) {
            Some(end) if end <= self.len => Ok(()),
            _ => Err(Error::new(ErrorKind::InvalidArgument, "the range is outside of the region")
                .with("offset", offset)
                .with("bytes", len)),
        }
    }

    /// Copies bytes into the region, and adds them to `sums`.
    ///
    /// # Errors
    /// `InvalidArgument` if the range is outside of the region; `Io` if the file was truncated or its device fails.
    pub fn write(&self, offset: u64, from: &[u8], sums: Option<&mut RunningSums>) -> Result<()> {
        self.inside(offset, from.len())?;
        match self.intact_mapping() {
            Some(mapping) => {
                mapping.write(offset as usize, from, sums);
                check_intact(mapping)?;
            }
            None => {
                sums.into_iter().for_each(|sums| sums.add(from));
                // If the client has truncated the file, `pwrite` would extend it again.
                self.still_whole()?;
                self.file.write_all_at(from, self.start + offset).map_err(|e| gone(&e))?;
            }
        }
        Ok(())
    }

    /// Copies bytes out of the region, and computes the checksums of the copy. Later changes by the client have no effect on
    /// them.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn read(&self, offset: u64, to: &mut [u8], sums: &mut RunningSums) -> Result<()> {
        self.inside(offset, to.len())?;
        match self.intact_mapping() {
            Some(mapping) => {
                mapping.read(offset as usize, to, sums);
                check_intact(mapping)?;
            }
            None => {
                // Read in chunks that are still in the CPU cache when their checksums are computed.
                let mut at = self.start + offset;
                for to in to.chunks_mut(SUM_CHUNK_BYTES) {
                    self.file.read_exact_at(to, at).map_err(|e| gone(&e))?;
                    add_cold(sums, to);
                    at += to.len() as u64;
                }
            }
        }
        Ok(())
    }

    fn still_whole(&self) -> Result<()> {
        let bytes = rustix::fs::fstat(self.file.as_fd()).map(|s| u64::try_from(s.st_size).unwrap_or(0)).unwrap_or(0);
        if bytes < self.start + self.len {
            return Err(gone(&io::Error::from(io::ErrorKind::UnexpectedEof)).with("file_bytes", bytes));
        }
        Ok(())
    }

    /// Returns the cancel flag at this offset.
    ///
    /// # Errors
    /// `InvalidArgument` if it is outside of the region or not aligned, or if the region is not sealed.
    pub fn word(&self, offset: u64) -> Result<CancelFlag> {
        self.inside(offset, CANCEL_FLAG_BYTES)?;
        let mapping =
            self.mapping.as_ref().filter(|m| m.is_sealed() && offset.is_multiple_of(CANCEL_FLAG_BYTES as u64));
        mapping.map(|m| CancelFlag::new(m, offset as usize)).ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidArgument,
                "a cancel flag must be 4-byte aligned in a mapped region that is sealed against shrinking",
            )
            .with("offset", offset)
        })
    }

    /// Returns a range as the destination of a device read. `None` if the region is not mapped, or if the range is not whole
    /// pages.
    pub fn io_buf(&self, offset: u64, len: usize) -> Option<IoBuf> {
        self.inside(offset, len).ok()?;
        let whole = offset.is_multiple_of(IO_ALIGN as u64) && len.is_multiple_of(IO_ALIGN) && len > 0;
        self.intact_mapping().filter(|_| whole).map(|m| RegionMapping::io_buf(m, offset as usize, len))
    }
}

fn check_intact(mapping: &RegionMapping) -> Result<()> {
    if mapping.is_intact() { Ok(()) } else { Err(gone(&io::ErrorKind::UnexpectedEof.into())) }
}

fn gone(error: &io::Error) -> Error {
    Error::new(ErrorKind::Io, "the region's file was truncated, or its device fails").with("cause", error)
}

#[cfg(test)]
mod tests;
