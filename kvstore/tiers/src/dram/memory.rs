//! The arena's memory, and all `unsafe` code for it.
//!
//! ```text
//! ArenaMapping ── one file, mapped as long as the Arc has a reference
//!    └─ Taken ── exclusive access to a run of 4 KiB units (a bitmap ensures that no unit is taken twice)
//!          └─ HeldUnits ── a Taken, and a value that is dropped after it
//!                ├─ WritableUnits ── one owner, which may write; no access to the bytes while an IoBuf of them exists
//!                └─ ReadableUnits ── any number of owners, which only read
//! ```
//! Safe code outside of this module cannot get two owners for one unit, even if the allocator has a bug: `take` returns `None`.

use std::any::Any;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use kvkeep_core::{ChunkSums, slot_seqlock};
use kvkeep_memory::byte_locks;
use kvkeep_memory::mapping::{SharedMapping, TMPFS_MAGIC, huge_page_bytes};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};

use crate::io::buf::{BufferRegion, FixedBuf, IO_ALIGN, IoBuf};
use crate::io::disk::{MAX_REGISTERED_BUFFERS, Registrar};

/// Size of a unit in bytes. Slots have whole units, because O_DIRECT requires whole pages.
pub const UNIT_BYTES: usize = IO_ALIGN;

/// Number of bytes that one system call allocates.
const ALLOCATE_STEP_BYTES: usize = 64 << 20;

/// A mapped arena file. It is unmapped when the last reference is dropped.
pub(super) struct ArenaMapping {
    memory: SharedMapping,
    /// One bit per unit. It is set as long as a [`Taken`] has the unit.
    taken: Box<[AtomicU64]>,
    /// Index of the file, and of its buffer in the I/O engine's table.
    pub(super) index: u16,
    /// Whether the engine has registered this mapping.
    registered: AtomicBool,
    may_have_huge_pages: bool,
    /// A value that must exist longer than the memory: the lock of the folder.
    _keep: Arc<dyn Any + Send + Sync>,
}

impl ArenaMapping {
    /// Registers the mapping with an engine. If this succeeds, new I/O buffers have the index of the registration.
    ///
    /// Huge pages are cheap to pin for each request, whereas their registration compares each of them with all registered memory.
    pub(super) fn register(self: &Arc<Self>, registrar: &dyn Registrar) {
        if self.may_have_huge_pages || self.index >= MAX_REGISTERED_BUFFERS {
            return;
        }
        self.registered.store(registrar.register(self.index, self.region()), Ordering::Release);
    }

    /// All memory of the file.
    pub(super) fn region(self: &Arc<Self>) -> BufferRegion {
        let owner: Arc<dyn Any + Send + Sync> = Arc::<Self>::clone(self);
        // SAFETY: the memory is mapped as long as `owner` exists, because `owner` is this mapping.
        unsafe { BufferRegion::new(self.as_ptr(), self.len(), owner) }
    }

    pub(super) fn is_registered(&self) -> bool {
        self.registered.load(Ordering::Acquire)
    }

    /// Maps `file`, which has `len` bytes. The kernel allocates all pages now, because a missing page would raise SIGBUS during
    /// a copy. With `huge`, an empty file gets huge pages if the kernel has any.
    pub(super) fn new(
        file: &File,
        len: usize,
        index: u16,
        huge: bool,
        keep: Arc<dyn Any + Send + Sync>,
        pause: &dyn Fn(),
    ) -> io::Result<Arc<Self>> {
        let memory = SharedMapping::new(file.as_fd(), 0, len, true)?;
        // The lock lasts as long as the mapping. Without it, clients keep the file until the next server does not list it.
        let _ = byte_locks::lock(file, byte_locks::IN_USE);
        let words = (len / UNIT_BYTES).div_ceil(64);
        let mut mapping = Self {
            memory,
            taken: (0..words).map(|_| AtomicU64::new(0)).collect(),
            index,
            registered: AtomicBool::new(false),
            may_have_huge_pages: huge && len >= huge_page_bytes(),
            _keep: keep,
        };
        if huge && rustix::fs::fstat(file)?.st_blocks == 0 {
            // If the kernel refuses, the pages are small. Module `pages` reports the actual size.
            let is_tmpfs = rustix::fs::fstatfs(file)?.f_type == TMPFS_MAGIC;
            let is_unsupported = |e: io::Error| e.kind() == io::ErrorKind::InvalidInput;
            if is_tmpfs && mapping.memory.allocate_huge_pages(file.as_fd(), pause).is_err_and(is_unsupported) {
                mapping.may_have_huge_pages = false;
            }
        }
        // Allocate the pages with fallocate, which does not lock the address space. If the file system does not support it,
        // `populate` allocates them.
        match allocate(file, len) {
            Err(Errno::OPNOTSUPP) => {}
            done => done?,
        }
        match mapping.memory.populate() {
            // Kernels before 5.14 do not support the advice. Then fallocate allocates the pages, but creates no page-table
            // entries.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => allocate(file, len)?,
            // A full tmpfs causes EFAULT here.
            Err(e) if e.raw_os_error() == Some(Errno::FAULT.raw_os_error()) => {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the file system has no memory left"));
            }
            done => done?,
        }
        Ok(Arc::new(mapping))
    }

    pub(super) fn len(&self) -> usize {
        self.memory.len()
    }

    pub(super) fn as_ptr(&self) -> *mut u8 {
        self.memory.as_ptr()
    }

    /// Takes the units `from..from + units`. `None` if one of them is taken already, or is outside of the file.
    pub(super) fn take(self: &Arc<Self>, from: u32, units: u32) -> Option<Taken> {
        let range = from as usize..from as usize + units as usize;
        if range.end > self.len() / UNIT_BYTES {
            return None;
        }
        for (word, mask) in words(range.clone()) {
            let before = self.taken[word].fetch_or(mask, Ordering::Acquire);
            if before & mask != 0 {
                self.taken[word].fetch_and(!(mask & !before), Ordering::Release);
                for (back, mask) in words(range).take_while(|(w, _)| *w < word) {
                    self.taken[back].fetch_and(!mask, Ordering::Release);
                }
                return None;
            }
        }
        // Processes that have mapped the file may still be reading the old contents.
        slot_seqlock::reused();
        Some(Taken { mapping: Arc::clone(self), from, units, hidden: None })
    }
}

/// The words of the bitmap that have bits for these units, with a mask of these bits.
fn words(units: Range<usize>) -> impl Iterator<Item = (usize, u64)> {
    (units.start / 64..units.end.div_ceil(64)).map(move |word| {
        let low = units.start.max(word * 64) - word * 64;
        let high = units.end.min(word * 64 + 64) - word * 64;
        (word, (u64::MAX >> (64 - (high - low))) << low)
    })
}

/// Exclusive access to a run of units, until this value is dropped.
pub(super) struct Taken {
    mapping: Arc<ArenaMapping>,
    from: u32,
    units: u32,
    hidden: Option<Box<HiddenMemory>>,
}

/// Memory outside of the file that replaces a run of units. It has their length, and only their [`Taken`] can reach it.
struct HiddenMemory {
    bytes: BufferRegion,
    sums: OnceLock<ChunkSums>,
}

impl Taken {
    fn as_ptr(&self) -> *mut u8 {
        if let Some(hidden) = &self.hidden {
            return hidden.bytes.as_ptr();
        }
        // SAFETY: `take` has checked that the run is inside of the mapping.
        unsafe { self.mapping.as_ptr().add(self.from as usize * UNIT_BYTES) }
    }

    pub(super) fn len(&self) -> usize {
        self.units as usize * UNIT_BYTES
    }

    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: the memory is mapped and allocated as long as `mapping` exists. The bitmap ensures that no other `Taken` has
        // these units, and `&self` excludes `bytes_mut`. The folder has mode 0700 and is locked, and clients write to a lent slot
        // only while an `IoBuf` of it exists.
        unsafe { std::slice::from_raw_parts(self.as_ptr(), self.len()) }
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `bytes`. `&mut self` makes this the only access.
        unsafe { std::slice::from_raw_parts_mut(self.as_ptr(), self.len()) }
    }

    /// Stores `word` at byte `at`, after everything that was written before. This makes a record valid.
    ///
    /// # Panics
    /// If `at` is not a multiple of 4, or is outside of the run.
    pub(super) fn store_last(&mut self, at: usize, word: u32) {
        assert!(at.is_multiple_of(4) && at + 4 <= self.len(), "word {at} of {} bytes", self.len());
        // SAFETY: the word is inside of the run, and aligned, because units are page-aligned. `&mut self` makes this the only
        // access of this process. The order matters for the next process, which reads this memory after a restart.
        let word_at = unsafe { AtomicU32::from_ptr(self.as_ptr().add(at).cast()) };
        fence(Ordering::SeqCst);
        word_at.store(word.to_le(), Ordering::Release);
    }

    fn fixed(&self) -> Option<FixedBuf> {
        (self.hidden.is_none() && self.mapping.is_registered()).then_some(FixedBuf { index: self.mapping.index })
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        for (word, mask) in words(self.from as usize..(self.from + self.units) as usize) {
            self.mapping.taken[word].fetch_and(!mask, Ordering::Release);
        }
    }
}

/// A run of units, and a value that is dropped after them.
pub(super) struct HeldUnits<E> {
    // The order of these fields matters: the units must be free before the drop of `end` returns the slot to the allocator.
    taken: Taken,
    pub(super) end: E,
}

/// Units that are not published yet. They have one owner, which may write.
pub(super) struct WritableUnits<E>(Arc<HeldUnits<E>>);

impl<E: Send + Sync + 'static> WritableUnits<E> {
    pub(super) fn new(taken: Taken, end: E) -> Self {
        Self(Arc::new(HeldUnits { taken, end }))
    }

    pub(super) fn end(&self) -> &E {
        &self.0.end
    }

    pub(super) fn is_hidden(&self) -> bool {
        self.0.taken.hidden.is_some()
    }

    /// Replaces the units with memory outside of the file, which keeps `guard`. `None` while an `IoBuf` exists.
    pub(super) fn hide(&mut self, guard: impl Any + Send + Sync) -> Option<()> {
        let taken = &mut Arc::get_mut(&mut self.0)?.taken;
        let bytes = BufferRegion::of(&IoBuf::alloc_with(taken.len(), guard));
        taken.hidden = Some(Box::new(HiddenMemory { bytes, sums: OnceLock::new() }));
        Some(())
    }

    /// Whether no [`IoBuf`] of these units exists. None can be created while the result is borrowed, because `io_buf` needs
    /// `&mut`.
    fn sole(&self) -> bool {
        let sole = Arc::strong_count(&self.0) == 1;
        // Makes visible what an engine wrote before it dropped its buffer.
        fence(Ordering::Acquire);
        sole
    }

    /// The bytes. `None` while an `IoBuf` exists, because the kernel may be writing them.
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        self.sole().then(|| self.0.taken.bytes())
    }

    /// The bytes, for writing. `None` while an `IoBuf` exists.
    pub(super) fn bytes_mut(&mut self) -> Option<&mut [u8]> {
        Arc::get_mut(&mut self.0).map(|loan| loan.taken.bytes_mut())
    }

    /// Returns all bytes as the source or destination of an operation. The units stay taken until the engine drops the buffer.
    pub(super) fn io_buf(&mut self) -> IoBuf {
        let owner: Arc<dyn Any + Send + Sync> = self.0.clone();
        let taken = &self.0.taken;
        // SAFETY: the memory is valid as long as `owner` exists, because it has the `Taken`. During this time, `sole` returns
        // `false`, so `bytes`, `bytes_mut` and `finish` of this value give no access.
        unsafe { IoBuf::new(taken.as_ptr(), taken.len(), taken.fixed(), owner) }
    }

    /// Ends the writing. Returns the value unchanged if an `IoBuf` still exists.
    pub(super) fn finish(self) -> Result<ReadableUnits<E>, Self> {
        if self.sole() { Ok(ReadableUnits(self.0)) } else { Err(self) }
    }
}

/// Published units. They can have several owners, and are never written.
pub(super) struct ReadableUnits<E>(Arc<HeldUnits<E>>);

impl<E> Clone for ReadableUnits<E> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<E: Send + Sync + 'static> ReadableUnits<E> {
    /// Creates the owner of units that a previous run has published.
    pub(super) fn new(taken: Taken, end: E) -> Self {
        Self(Arc::new(HeldUnits { taken, end }))
    }

    pub(super) fn end(&self) -> &E {
        &self.0.end
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.0.taken.bytes()
    }

    /// The place for the checksums, if the units are hidden.
    pub(super) fn hidden_sums(&self) -> Option<&OnceLock<ChunkSums>> {
        self.0.taken.hidden.as_ref().map(|hidden| &hidden.sums)
    }

    /// Returns all bytes, including the padding, as the source of a write.
    pub(super) fn io_buf(&self) -> IoBuf {
        let owner: Arc<dyn Any + Send + Sync> = self.0.clone();
        let taken = &self.0.taken;
        // SAFETY: the memory is valid as long as `owner` exists. Nothing writes it: there is no `WritableUnits` of these units,
        // and none can be created before the last `ReadableUnits` and `IoBuf` were dropped. The caller must not use this buffer
        // as a destination, as `IoBuf` requires.
        unsafe { IoBuf::new(taken.as_ptr(), taken.len(), taken.fixed(), owner) }
    }
}

/// Allocates the file in steps. After a signal, the kernel repeats only the current step.
fn allocate(file: &File, len: usize) -> Result<(), Errno> {
    for at in (0..len).step_by(ALLOCATE_STEP_BYTES) {
        let step = ALLOCATE_STEP_BYTES.min(len - at);
        retry_on_intr(|| fallocate(file, FallocateFlags::empty(), at as u64, step as u64))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapping(units: usize) -> Arc<ArenaMapping> {
        let file = tempfile::tempfile().unwrap();
        file.set_len((units * UNIT_BYTES) as u64).unwrap();
        ArenaMapping::new(&file, units * UNIT_BYTES, 3, false, Arc::new(()), &|| {}).unwrap()
    }

    #[test]
    fn a_unit_is_held_once_at_a_time() {
        let m = mapping(300);
        let a = m.take(60, 130).unwrap();
        assert!(m.take(0, 61).is_none());
        assert!(m.take(189, 5).is_none());
        assert!(m.take(299, 2).is_none());
        let b = m.take(0, 60).unwrap();
        let c = m.take(190, 110).unwrap();
        drop(a);
        assert_eq!(m.take(60, 130).unwrap().len(), 130 * UNIT_BYTES);
        drop((b, c));
        assert!(m.take(0, 300).is_some());
    }

    #[test]
    fn bytes_lent_to_an_engine_are_out_of_reach() {
        let m = mapping(4);
        let mut w = WritableUnits::new(m.take(1, 2).unwrap(), ());
        w.bytes_mut().unwrap().fill(7);
        let mut lent = w.io_buf();
        assert!(w.bytes().is_none() && w.bytes_mut().is_none());
        lent.as_mut_slice()[0] = 9;
        let w = w.finish().err().unwrap();
        drop(lent);
        let r = w.finish().ok().unwrap();
        assert_eq!(r.bytes()[..2], [9, 7]);
        let lent = r.io_buf();
        drop(r);
        assert!(m.take(1, 1).is_none(), "an engine still reads it");
        drop(lent);
        assert!(m.take(1, 1).is_some());
    }
}
