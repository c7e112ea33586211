//! A shared mapping of a file, at an address where the kernel can use huge pages. memmap2 cannot choose the address.

use std::io;
use std::os::fd::BorrowedFd;
use std::ptr::{NonNull, null_mut};

use rustix::fs::FallocateFlags;
use rustix::io::retry_on_intr;
use rustix::mm::{self, Advice, MapFlags, ProtFlags};
use rustix::param::page_size;

/// A mapping can begin at each multiple of this in its file, even if the pages of the kernel are larger.
pub const OFFSET_UNIT_BYTES: usize = 4096;
/// `f_type` of tmpfs, where memfds and shared memory lie.
pub const TMPFS_MAGIC: i64 = 0x0102_1994;
/// `f_type` of hugetlbfs.
pub const HUGETLBFS_MAGIC: i64 = 0x9584_58f6;

/// The kernel holds the lock of the address space while it populates a step, and other threads wait that allocate.
const POPULATE_STEP_BYTES: usize = 512 << 10;
/// Each request for huge pages interrupts all processors, so it covers several pages.
const COLLAPSE_STEP_BYTES: usize = 8 << 20;

/// Size of a transparent huge page, which replaces a page of 8-byte entries: 2 MiB with pages of 4 KiB, and 512 MiB with 64 KiB.
pub fn huge_page_bytes() -> usize {
    page_size() / 8 * page_size()
}

/// A mapping that ends when this value is dropped. It only hands out its address.
#[derive(Debug)]
pub struct SharedMapping {
    /// `base`, `len` and `offset` describe the mapping from the start of its first page.
    pub(crate) base: NonNull<u8>,
    pub(crate) len: usize,
    offset: u64,
    /// The bytes of that page before those that the caller asked for.
    skipped: usize,
    is_writable: bool,
}

// SAFETY: the type owns a range of addresses, and never accesses the memory.
unsafe impl Send for SharedMapping {}
// SAFETY: shared references only hand out the address, and never access the memory.
unsafe impl Sync for SharedMapping {}

impl SharedMapping {
    /// Maps `len` bytes of a file from `offset` on, which must be a multiple of [`OFFSET_UNIT_BYTES`].
    ///
    /// # Errors
    /// Those of `mmap`.
    pub fn new(file: BorrowedFd<'_>, offset: u64, len: usize, is_writable: bool) -> io::Result<Self> {
        let skipped = offset as usize % page_size() / OFFSET_UNIT_BYTES * OFFSET_UNIT_BYTES;
        let offset = offset - skipped as u64;
        let len = len.saturating_add(skipped);
        let access = if is_writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        // Without MAP_FIXED, the address is a wish. The kernel chooses another one if a thread has taken it meanwhile.
        let wish = aligned_address(offset, len).unwrap_or(null_mut());
        // SAFETY: without MAP_FIXED, no existing mapping is replaced.
        let base = unsafe { mm::mmap(wish, len, access, MapFlags::SHARED, file, offset)? };
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap returned address 0"))?;
        Ok(Self { base, len, offset, skipped, is_writable })
    }

    /// The address of the first byte.
    pub fn as_ptr(&self) -> *mut u8 {
        self.base.as_ptr().wrapping_add(self.skipped)
    }

    /// The size in bytes.
    pub fn len(&self) -> usize {
        self.len - self.skipped
    }

    /// Always `false`, because the kernel maps no empty range.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Allocates all pages and enters them into the page table, because a page fault costs more than the copy of a page.
    ///
    /// # Errors
    /// Memory is short, or the kernel is older than 5.14 (`InvalidInput`). The process gets no signal.
    pub fn populate(&self) -> io::Result<()> {
        let advice = if self.is_writable { Advice::LinuxPopulateWrite } else { Advice::LinuxPopulateRead };
        for at in (0..self.len).step_by(POPULATE_STEP_BYTES) {
            let start = self.base.as_ptr().wrapping_add(at);
            let len = POPULATE_STEP_BYTES.min(self.len - at);
            // SAFETY: the range is inside of the mapping, and the advice does not change its content.
            retry_on_intr(|| unsafe { mm::madvise(start.cast(), len, advice) })?;
        }
        Ok(())
    }

    /// Allocates the mapped part of an empty file on tmpfs in huge pages. They are allocated and mapped faster than small ones, and
    /// a disk request needs one entry for each of them instead of 512.
    ///
    /// `MADV_COLLAPSE` (Linux 6.1) ignores the setting for huge pages in shared memory, which is usually off. `pause` is called
    /// before each few pages.
    ///
    /// # Errors
    /// The kernel has refused. The remaining bytes stay empty, as do those after the last whole huge page.
    pub fn allocate_huge_pages(&self, file: BorrowedFd<'_>, pause: &dyn Fn()) -> io::Result<()> {
        // SAFETY: the advice covers the mapping, and does not change its content. Older kernels can still follow it.
        let _ = unsafe { mm::madvise(self.base.as_ptr().cast(), self.len, Advice::LinuxHugepage) };
        let huge = huge_page_bytes();
        let whole = self.len / huge * huge;
        let step = COLLAPSE_STEP_BYTES.max(huge);
        for at in (0..whole).step_by(step) {
            pause();
            let len = step.min(whole - at);
            // The kernel makes no huge page for a range without any page.
            for page in (at..at + len).step_by(huge) {
                retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), self.offset + page as u64, 1))?;
            }
            // SAFETY: the range lies inside the mapping, and the advice does not change its content.
            if unsafe { libc::madvise(self.base.as_ptr().wrapping_add(at).cast(), len, libc::MADV_COLLAPSE) } != 0 {
                let error = io::Error::last_os_error();
                // A page was busy, and stays small.
                if error.kind() != io::ErrorKind::WouldBlock {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Leaves the mapping out of forked children, which then must not drop this value.
    ///
    /// # Errors
    /// Those of `madvise`.
    pub fn exclude_from_children(&self) -> io::Result<()> {
        // SAFETY: the advice covers the mapping, and changes nothing in this process.
        unsafe { mm::madvise(self.base.as_ptr().cast(), self.len, Advice::LinuxDontFork) }.map_err(io::Error::from)
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: this value owns the range, and users of its address keep it alive.
        let _ = unsafe { mm::munmap(self.base.as_ptr().cast(), self.len) };
    }
}

/// Finds `len` free addresses whose start has the same position in a huge page as `offset`.
fn aligned_address(offset: u64, len: usize) -> Option<*mut std::ffi::c_void> {
    let room = len.checked_add(huge_page_bytes()).filter(|_| len >= huge_page_bytes())?;
    // SAFETY: the kernel chooses the address, and the range is unmapped again without any access.
    let free = unsafe {
        let free = mm::mmap_anonymous(null_mut(), room, ProtFlags::empty(), MapFlags::PRIVATE).ok()?;
        mm::munmap(free, room).ok()?;
        free
    };
    // Other threads get the highest free addresses, so the lowest ones are the most likely to stay free.
    Some(free.map_addr(|at| at + (offset as usize).wrapping_sub(at) % huge_page_bytes()))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::fd::{AsFd as _, OwnedFd};

    use super::*;

    pub(crate) fn memfd(bytes: usize) -> OwnedFd {
        let file = rustix::fs::memfd_create("test", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        rustix::fs::ftruncate(&file, bytes as u64).unwrap();
        file
    }

    #[test]
    fn a_populated_mapping_has_all_its_pages_and_shows_the_file_from_its_offset() {
        let bytes = (4 << 20) + 8192;
        let file = memfd(bytes);
        let whole = SharedMapping::new(file.as_fd(), 0, bytes, true).unwrap();
        let _ = whole.allocate_huge_pages(file.as_fd(), &|| {});
        whole.populate().unwrap();
        assert!(rustix::fs::fstat(&file).unwrap().st_blocks as usize * 512 >= bytes);
        let rest = SharedMapping::new(file.as_fd(), 4096, bytes - 4096, false).unwrap();
        // SAFETY: both bytes are mapped.
        let seen = unsafe {
            whole.as_ptr().add(4097).write_volatile(7);
            rest.as_ptr().add(1).read_volatile()
        };
        assert_eq!((seen, rest.len()), (7, bytes - 4096));
        rest.populate().unwrap();
        assert!(SharedMapping::new(file.as_fd(), 512, 4096, false).is_err());
    }

    #[test]
    fn huge_pages_have_the_size_that_the_kernel_reports() {
        // A kernel without transparent huge pages lacks the file.
        if let Ok(size) = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size") {
            assert_eq!(size.trim(), huge_page_bytes().to_string());
        }
    }
}
