//! A mapping of a file that another process may truncate.
//!
//! An access beyond the end of a mapped file raises SIGBUS. The handler of this module then replaces the whole mapping with private
//! memory and marks it as broken, so that the access completes and its caller finds the mark afterwards. Any other SIGBUS goes to the
//! handler that was installed before.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{AcqRel, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize, compiler_fence, fence};

use crate::mapping::SharedMapping;

/// Most guarded mappings of a process. A signal handler cannot take locks, so the table has a fixed size.
pub const MAX_GUARDED: usize = 4096;

/// The addresses of a guarded mapping.
struct GuardedRange {
    is_taken: AtomicBool,
    /// It is 0 while `len` changes.
    start: AtomicUsize,
    len: AtomicUsize,
    is_broken: AtomicBool,
}

static RANGES: [GuardedRange; MAX_GUARDED] = [const {
    GuardedRange {
        is_taken: AtomicBool::new(false),
        start: AtomicUsize::new(0),
        len: AtomicUsize::new(0),
        is_broken: AtomicBool::new(false),
    }
}; MAX_GUARDED];

/// The action for SIGBUS before that of this module. `None`: the kernel has refused the handler.
static PREVIOUS: OnceLock<Option<libc::sigaction>> = OnceLock::new();

/// Keeps accesses to a mapping from ending the process.
#[derive(Debug)]
pub struct TruncationGuard(usize);

impl TruncationGuard {
    /// Guards a writable mapping. `None`: the table is full, or the handler cannot be installed.
    ///
    /// # Safety
    /// The guard is dropped before the mapping, whose content may turn into zeros at any time.
    pub unsafe fn new(mapping: &SharedMapping) -> Option<Self> {
        PREVIOUS.get_or_init(install).as_ref()?;
        let index = RANGES.iter().position(|range| !range.is_taken.swap(true, SeqCst))?;
        let range = &RANGES[index];
        range.is_broken.store(false, SeqCst);
        range.len.store(mapping.len, SeqCst);
        range.start.store(mapping.base.as_ptr().expose_provenance(), SeqCst);
        Some(Self(index))
    }

    /// Whether all accesses so far have reached the file.
    pub fn is_intact(&self) -> bool {
        // The handler runs during an access, which must therefore not move behind this check.
        compiler_fence(SeqCst);
        // Nor may an Arm processor move it, because the handler can also run on another thread. On x86 this is no instruction.
        fence(AcqRel);
        !RANGES[self.0].is_broken.load(SeqCst)
    }
}

impl Drop for TruncationGuard {
    fn drop(&mut self) {
        RANGES[self.0].start.store(0, SeqCst);
        RANGES[self.0].is_taken.store(false, SeqCst);
    }
}

fn install() -> Option<libc::sigaction> {
    // SAFETY: all zeros are a valid `sigaction`, and `on_bus_error` has the signature that SA_SIGINFO requires.
    unsafe {
        let (mut action, mut previous): (libc::sigaction, libc::sigaction) = std::mem::zeroed();
        action.sa_sigaction = on_bus_error as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        (libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous) == 0).then_some(previous)
    }
}

extern "C" fn on_bus_error(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`.
    let address = unsafe { (*info).si_addr().addr() };
    for range in &RANGES {
        let start = range.start.load(SeqCst);
        let len = range.len.load(SeqCst);
        if start == 0 || address.wrapping_sub(start) >= len || range.start.load(SeqCst) != start {
            continue;
        }
        range.is_broken.store(true, SeqCst);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE;
        let start = std::ptr::with_exposed_provenance_mut(start);
        // SAFETY: the interrupted access keeps the mapping alive, and its owner accepts that it turns into zeros.
        if unsafe { libc::mmap(start, len, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) } != libc::MAP_FAILED {
            return;
        }
    }
    // The access is repeated after the return, and then raises the signal for the previous action.
    // SAFETY: the kernel has returned that action.
    unsafe {
        match PREVIOUS.get() {
            Some(Some(previous)) => _ = libc::sigaction(libc::SIGBUS, previous, std::ptr::null_mut()),
            _ => _ = libc::signal(libc::SIGBUS, libc::SIG_DFL),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;
    use crate::mapping::tests::memfd;

    #[test]
    fn an_access_to_a_truncated_file_breaks_only_its_mapping() {
        let files = [memfd(12288), memfd(12288)];
        let mappings = files.each_ref().map(|file| SharedMapping::new(file.as_fd(), 4096, 8192, true).unwrap());
        // SAFETY: the guards are dropped first.
        let guards = mappings.each_ref().map(|mapping| unsafe { TruncationGuard::new(mapping) }.unwrap());
        rustix::fs::ftruncate(&files[1], 0).unwrap();
        // SAFETY: the byte is mapped and guarded.
        mappings.iter().for_each(|mapping| unsafe { mapping.as_ptr().add(5000).write_volatile(1) });
        assert_eq!(guards.each_ref().map(TruncationGuard::is_intact), [true, false]);
    }

    #[test]
    fn an_access_without_a_guard_still_ends_the_process() {
        const IS_CHILD: &str = "KVKEEP_TEST_BUS_ERROR";
        if std::env::var_os(IS_CHILD).is_none() {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let output = child.arg("an_access_without_a_guard").env(IS_CHILD, "1").output().unwrap();
            return assert_eq!(output.status.signal(), Some(libc::SIGBUS));
        }
        let file = memfd(0);
        let [guarded, other] = [(); 2].map(|()| SharedMapping::new(file.as_fd(), 0, 4096, true).unwrap());
        // SAFETY: this process is meant to end here, without a core file.
        unsafe {
            libc::prctl(libc::PR_SET_DUMPABLE, 0);
            let _guard = TruncationGuard::new(&guarded).unwrap();
            other.as_ptr().write_volatile(1);
        }
    }
}
