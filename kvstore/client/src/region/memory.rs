//! Shared memory of this process. It has nearly all `unsafe` code of regions.
//!
//! The code is sound for these reasons:
//!
//! - A mapping lives as long as its [`Memory`].
//! - Its file cannot shrink. Files of this crate are sealed. For other files, the caller promises it.
//! - Foreign memory lives as long as its owner object, which the caller promises too.
//! - Ranges are checked before a pointer is created.
//! - No references to the bytes are returned, except by [`Memory::slice`] and [`Memory::slice_mut`], whose callers promise
//!   that nobody else changes them.

use std::any::Any;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU32;

use kvkeep_core::checksum::RunningSums;
use kvkeep_memory::copy::copy_cold_raw;
use kvkeep_memory::mapping::{OFFSET_UNIT_BYTES, SharedMapping};
use kvkeep_memory::summed_copy::copy_summed;
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use rustix::mm::{MapFlags, ProtFlags};

use crate::process;

/// An object that keeps foreign memory alive. The last thread that needs the memory drops it.
pub type MemoryOwner = Box<dyn Any + Send + Sync>;

/// Memory that blocks are read into and written from.
#[derive(Debug)]
pub(crate) struct Memory {
    base: NonNull<u8>,
    len: usize,
    backing: Backing,
    /// The process that has the mapping, if its children do not have it.
    only_in: Option<u64>,
}

/// Origin of the memory.
#[derive(Debug)]
enum Backing {
    /// A mapping of a file, with the descriptor and the offset if another process may get them.
    File { mapping: ManuallyDrop<SharedMapping>, shared_as: Option<(OwnedFd, u64)> },
    /// Memory of the caller.
    Borrowed { _owner: MemoryOwner },
}

// SAFETY: the memory is shared and accessed only by the rules in the text of this module.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    /// Allocates memory that can be shared with another process: a memfd of fixed size with all pages allocated.
    pub(crate) fn new(bytes: usize) -> io::Result<Self> {
        let host = rustix::system::sysinfo();
        if bytes as u128 > u128::from(host.totalram) * u128::from(host.mem_unit) {
            // Without this check, the kernel would allocate all memory first.
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let fd = rustix::fs::memfd_create("kvkeep-region", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&fd, bytes as u64)?;
        rustix::fs::fcntl_add_seals(&fd, SealFlags::SHRINK | SealFlags::GROW)?;
        let mapping = map_file(fd.as_fd(), 0, bytes, true)?;
        // Without huge pages, the memory has small pages.
        let _ = mapping.allocate_huge_pages(fd.as_fd(), &|| {});
        rustix::fs::fallocate(&fd, FallocateFlags::empty(), 0, bytes as u64)?;
        Ok(Self::of(mapping, Some((fd, 0))).populated())
    }

    /// Maps a part of a file for reading and writing. The file must not be truncated later: an access to missing bytes ends the
    /// process with SIGBUS.
    pub(crate) fn map(descriptor: OwnedFd, start: u64, bytes: usize) -> io::Result<Self> {
        let mapping = map_file(descriptor.as_fd(), start, bytes, true)?;
        Ok(Self::of(mapping, Some((descriptor, start))).populated())
    }

    /// Maps a file of the server's arena. Child processes do not get the mapping, because they could read it without a
    /// lease.
    pub(crate) fn map_arena(descriptor: BorrowedFd<'_>, bytes: usize, is_writable: bool) -> io::Result<Self> {
        let mapping = map_file(descriptor, 0, bytes, is_writable)?;
        mapping.exclude_from_children()?;
        let mut memory = Self::of(mapping, None);
        memory.only_in = Some(process::current());
        Ok(memory)
    }

    fn of(mapping: SharedMapping, shared_as: Option<(OwnedFd, u64)>) -> Self {
        let base = NonNull::new(mapping.as_ptr()).expect("a mapping has an address");
        let len = mapping.len();
        Self { base, len, backing: Backing::File { mapping: ManuallyDrop::new(mapping), shared_as }, only_in: None }
    }

    /// Enters all pages into the page table. If this fails (old kernel, full file system), each is entered at its first access.
    pub(crate) fn populated(self) -> Self {
        if let Backing::File { mapping, .. } = &self.backing {
            let _ = mapping.populate();
        }
        self
    }

    /// Uses memory of the caller. A forked child has its own copy of it.
    ///
    /// # Safety
    /// The memory is readable and writable as long as `owner` lives. References to it follow the rules of
    /// [`crate::region`].
    pub(crate) unsafe fn from_raw_parts(base: NonNull<u8>, len: usize, owner: MemoryOwner) -> Self {
        Self { base, len, backing: Backing::Borrowed { _owner: owner }, only_in: None }
    }

    /// Whether this process has the mapping. A forked child may not have it, see [`Self::map_arena`].
    pub(crate) fn is_mapped(&self) -> bool {
        self.only_in.is_none_or(|owner| owner == process::current())
    }

    /// Maps zeroes in a forked child where its parent had this mapping. Pointers of the parent then read zeroes instead
    /// of ending the process. Does nothing in other processes, or if it is repeated.
    pub(crate) fn map_zeroes(&self) {
        if self.is_mapped() {
            return;
        }
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED_NOREPLACE;
        // SAFETY: the kernel maps these pages only where nothing is mapped. Before version 4.17, it chooses another
        // address. No existing memory changes.
        let _ = unsafe { rustix::mm::mmap_anonymous(self.base.as_ptr().cast(), self.len, ProtFlags::READ, flags) };
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn as_ptr(&self) -> *mut u8 {
        self.base.as_ptr()
    }

    /// Returns the descriptor for another process and the offset of this memory in it. `None` if the memory cannot be
    /// shared.
    pub(crate) fn file(&self) -> Option<(BorrowedFd<'_>, u64)> {
        match &self.backing {
            Backing::File { shared_as, .. } => shared_as.as_ref().map(|(file, start)| (file.as_fd(), *start)),
            Backing::Borrowed { .. } => None,
        }
    }

    /// # Panics
    /// If the range is outside of the memory.
    fn at(&self, offset: usize, len: usize) -> *mut u8 {
        assert!(
            offset.checked_add(len).is_some_and(|end| end <= self.len),
            "the range {offset}+{len} is outside of the {} bytes of memory",
            self.len
        );
        // SAFETY: the assertion above checks that it is within the mapping.
        unsafe { self.base.as_ptr().add(offset) }
    }

    /// # Panics
    /// If the range is outside of the memory.
    pub(crate) fn copy_out(&self, offset: usize, to: &mut [u8]) {
        // SAFETY: `at` checks the range. `to` is borrowed mutably and does not overlap with the mapping. Another
        // process may write the source at the same time, so the caller checks the copied bytes.
        unsafe { std::ptr::copy_nonoverlapping(self.at(offset, to.len()), to.as_mut_ptr(), to.len()) }
    }

    /// # Panics
    /// If the range is outside of the memory.
    pub(crate) fn copy_in(&self, offset: usize, from: &[u8]) {
        // SAFETY: as in `copy_out`, in the other direction.
        unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), self.at(offset, from.len()), from.len()) }
    }

    /// Copies `len` bytes from other memory, and adds them to `sums`.
    ///
    /// # Panics
    /// If a range is outside of its memory.
    pub(crate) fn copy_from(
        &self,
        offset: usize,
        (other, at): (&Self, usize),
        len: usize,
        sums: Option<&mut RunningSums>,
    ) {
        let (to, from) = (self.at(offset, len), other.at(at, len));
        // SAFETY: `at` checks both ranges. One of them is a mapping of the SDK that callers never get, so they do not overlap.
        unsafe {
            match sums {
                Some(sums) => copy_summed(to, from, len, sums),
                None => copy_cold_raw(to, from, len),
            }
        }
    }

    /// Returns the 32-bit word at `offset`.
    ///
    /// # Panics
    /// If it is outside of the memory or not aligned.
    pub(crate) fn word(&self, offset: usize) -> &AtomicU32 {
        assert!(offset.is_multiple_of(4), "the word at {offset} is not aligned");
        // SAFETY: `at` checks the range. The word is aligned, because mappings are page-aligned. It is mapped as long
        // as `self` is borrowed. Only atomic operations access it, because words do not overlap with other data.
        unsafe { AtomicU32::from_ptr(self.at(offset, 4).cast()) }
    }

    /// Returns a range as a slice.
    ///
    /// # Safety
    /// Nobody writes to the range as long as the slice lives.
    ///
    /// # Panics
    /// If the range is outside of the memory.
    pub(crate) unsafe fn slice(&self, offset: usize, len: usize) -> &[u8] {
        // SAFETY: `at` checks the range. It is mapped as long as `self` is borrowed. The caller promises the rest.
        unsafe { std::slice::from_raw_parts(self.at(offset, len), len) }
    }

    /// Returns a range as a mutable slice.
    ///
    /// # Safety
    /// Nobody else, in this process or another, accesses the range as long as the slice lives.
    ///
    /// # Panics
    /// If the range is outside of the memory.
    #[expect(clippy::mut_from_ref, reason = "the caller promises to be alone with the range")]
    pub(crate) unsafe fn slice_mut(&self, offset: usize, len: usize) -> &mut [u8] {
        // SAFETY: `at` checks the range. It is mapped as long as `self` is borrowed. The caller promises exclusive
        // access.
        unsafe { std::slice::from_raw_parts_mut(self.at(offset, len), len) }
    }
}

fn map_file(descriptor: BorrowedFd<'_>, start: u64, bytes: usize, writable: bool) -> io::Result<SharedMapping> {
    let size = rustix::fs::fstat(descriptor)?.st_size;
    let end = start.checked_add(bytes as u64).filter(|_| bytes > 0);
    if end.is_none_or(|end| i128::from(size) < i128::from(end)) {
        let message = "the file is shorter than the region, or the region is empty";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    if !start.is_multiple_of(OFFSET_UNIT_BYTES as u64) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the offset is not a multiple of the page size of 4 KiB",
        ));
    }
    SharedMapping::new(descriptor, start, bytes, writable)
}

impl Drop for Memory {
    fn drop(&mut self) {
        // In a forked child, other memory may be at these addresses.
        if self.is_mapped()
            && let Backing::File { mapping, .. } = &mut self.backing
        {
            // SAFETY: it is dropped only here, and all pointers into it borrow `self`.
            unsafe { ManuallyDrop::drop(mapping) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel may refuse huge pages, and the last bytes never fill one.
    #[test]
    fn memory_of_every_size_is_allocated_and_zeroed() {
        for bytes in [1, (2 << 20) - 4096, 2 << 20, (4 << 20) + 5000] {
            let memory = Memory::new(bytes).unwrap();
            let (file, start) = memory.file().unwrap();
            let stat = rustix::fs::fstat(file).unwrap();
            assert_eq!((start, stat.st_size as usize), (0, bytes));
            assert!(stat.st_blocks as usize * 512 >= bytes, "{bytes} bytes have {} blocks", stat.st_blocks);
            let mut seen = vec![1; bytes];
            memory.copy_out(0, &mut seen);
            assert!(seen.iter().all(|byte| *byte == 0));
        }
    }

    #[test]
    fn a_forked_child_does_not_unmap_what_only_its_parent_has() {
        let is_mapped = |at: *const u8| {
            let start = format!("{:x}-", at.addr());
            std::fs::read_to_string("/proc/self/maps").unwrap().lines().any(|line| line.starts_with(&start))
        };
        let mut memory = Memory::map_arena(Memory::new(4096).unwrap().file().unwrap().0, 4096, false).unwrap();
        assert!(memory.is_mapped());
        // In a child, something else can be at this address.
        memory.only_in = Some(process::current() + 1);
        assert!(!memory.is_mapped());
        let at = memory.as_ptr().cast_const();
        drop(memory);
        assert!(is_mapped(at));
    }
}
