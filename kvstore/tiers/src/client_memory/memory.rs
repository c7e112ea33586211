//! The mapping of a client's memory, and all `unsafe` code for it.
//!
//! This is safe for two reasons. No access inside of the mapping ends the process, because the file is sealed against shrinking or
//! the mapping has a [`TruncationGuard`]. And this module never creates a reference to the bytes. It uses only copies through
//! raw pointers, atomic integers, and [`IoBuf`]s that the kernel fills. If the client writes at the same time, this changes
//! only which bytes are copied.

use std::any::Any;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use kvkeep_core::cancel_flag::SharedWord;
use kvkeep_core::checksum::RunningSums;
use kvkeep_memory::copy::copy_cold_raw;
use kvkeep_memory::mapping::SharedMapping;
use kvkeep_memory::summed_copy::copy_summed;
use kvkeep_memory::truncation::TruncationGuard;

use crate::io::buf::IoBuf;

/// A mapped region. It is unmapped when the last reference is dropped.
#[derive(Debug)]
pub(super) struct RegionMapping {
    /// `None`: the file is sealed. This field is dropped before the memory.
    guard: Option<TruncationGuard>,
    memory: SharedMapping,
}

impl RegionMapping {
    /// Maps `length` bytes of `file` from `offset` on, with all their page-table entries.
    pub(super) fn new(file: &File, offset: u64, length: u64, is_sealed: bool) -> io::Result<Self> {
        let len = usize::try_from(length).map_err(io::Error::other)?;
        let memory = SharedMapping::new(file.as_fd(), offset, len, true)?;
        match memory.populate() {
            // Kernels before 5.14 do not support the advice. The page faults then happen during the copies.
            Err(e) if e.kind() != io::ErrorKind::InvalidInput => return Err(e),
            _ => {}
        }
        // SAFETY: the guard is dropped first, and users of the bytes ask `is_intact` afterwards.
        let guard =
            || unsafe { TruncationGuard::new(&memory) }.ok_or_else(|| io::Error::other("too many mapped files"));
        Ok(Self { guard: (!is_sealed).then(guard).transpose()?, memory })
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.guard.is_none()
    }

    /// Whether all accesses so far have reached the file.
    pub(super) fn is_intact(&self) -> bool {
        self.guard.as_ref().is_none_or(TruncationGuard::is_intact)
    }

    fn at(&self, offset: usize, len: usize) -> *mut u8 {
        assert!(
            offset.checked_add(len).is_some_and(|end| end <= self.memory.len()),
            "{offset}+{len} is outside of {}",
            self.memory.len()
        );
        // SAFETY: the assertion above has checked that the range is inside of the mapping.
        unsafe { self.memory.as_ptr().add(offset) }
    }

    /// Copies `from` into the region, and adds it to `sums`.
    ///
    /// # Panics
    /// If the range is outside of the region.
    pub(super) fn write(&self, offset: usize, from: &[u8], sums: Option<&mut RunningSums>) {
        let to = self.at(offset, from.len());
        // SAFETY: `at` checks the range. `from` is memory of this process and does not overlap the mapping. There is no
        // reference into the mapping.
        unsafe {
            match sums {
                Some(sums) => copy_summed(to, from.as_ptr(), from.len(), sums),
                None => copy_cold_raw(to, from.as_ptr(), from.len()),
            }
        }
    }

    /// Copies bytes out of the region, and adds the copied bytes to `sums`.
    ///
    /// # Panics
    /// If the range is outside of the region.
    pub(super) fn read(&self, offset: usize, to: &mut [u8], sums: &mut RunningSums) {
        // SAFETY: as in `write`, in the other direction.
        unsafe { copy_summed(to.as_mut_ptr(), self.at(offset, to.len()), to.len(), sums) }
    }

    /// Returns a range of the region as an I/O buffer.
    ///
    /// # Panics
    /// If the range is outside of the region.
    pub(super) fn io_buf(this: &Arc<Self>, offset: usize, len: usize) -> IoBuf {
        let owner: Arc<dyn Any + Send + Sync> = Arc::<Self>::clone(this);
        // SAFETY: the memory is mapped as long as `owner` exists. The client can change the bytes at any time, even during a
        // read. So the checksums of the bytes are verified after the read. A difference is a miss for this client and affects
        // nobody else.
        unsafe { IoBuf::new(this.at(offset, len), len, None, owner) }
    }
}

/// A 32-bit integer in a region, shared with the client. See `kvkeep_core::cancel_flag`.
#[derive(Clone, Debug)]
pub struct CancelFlag {
    mapping: Arc<RegionMapping>,
    offset: usize,
}

impl CancelFlag {
    pub(super) fn new(mapping: &Arc<RegionMapping>, offset: usize) -> Self {
        Self { mapping: Arc::clone(mapping), offset }
    }

    fn atomic(&self) -> &AtomicU32 {
        // SAFETY: `at` asserts that the integer is inside of the mapping. It is 4-byte aligned, because `ClientRegion::word`
        // has checked its offset and mappings are page-aligned. It is mapped as long as `self` exists. This process accesses
        // these bytes only with atomic operations, and these may race with any access of the client.
        unsafe { AtomicU32::from_ptr(self.mapping.at(self.offset, 4).cast()) }
    }
}

impl SharedWord for CancelFlag {
    fn add(&self, n: u32) -> u32 {
        self.atomic().add(n)
    }

    fn set(&self, bits: u32) -> u32 {
        self.atomic().set(bits)
    }

    fn get(&self) -> u32 {
        self.atomic().get()
    }
}
