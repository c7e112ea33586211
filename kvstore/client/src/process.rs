//! Detection of forks, values that each process has for itself, and sockets that forked children close.
//!
//! A forked child begins with a copy of its parent's memory. It contains locks that other threads held and that nobody
//! will release, threads that do not run, and sockets that parent and child share. Code that can run in a child must
//! therefore detect the fork first, without a lock. [`in_child`] counts the forks. It does not see processes that were
//! created by a plain `clone` system call.
//!
//! A server considers a connection open as long as any process has it. It would not notice the end of a parent whose
//! child lives. The child therefore closes its copies of sockets at once. A socket that is being connected during the
//! fork is missed, and closes when the child ends. Other inherited descriptors (epoll, eventfd, pidfd, the memory of
//! cancel flags) stay open, because no other program waits for their end.

use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rand::TryRng as _;
use rustix::fs::FileType;

/// Maximum number of tracked sockets: 64 gRPC connections, 64 block connections, and the same number of connections
/// that are being replaced.
const MAX_SOCKETS: usize = 256;

/// Number of forks between the first process and this one, plus 1.
static PROCESS: AtomicU64 = AtomicU64::new(1);
/// Whether forks call [`in_child`].
static WATCHED: AtomicBool = AtomicBool::new(false);
/// Result of [`identify`] for each socket of this process. Entries of closed sockets stay until their slot is needed.
static SOCKETS: [AtomicU64; MAX_SOCKETS] = [const { AtomicU64::new(0) }; MAX_SOCKETS];

/// Returns a number that no ancestor of this process has. It is never 0.
pub(crate) fn current() -> u64 {
    if !WATCHED.load(Ordering::Acquire) {
        // Several threads may register the handler at once. Forks then count more than once, which is harmless. A
        // failure means that memory is short, and the next call tries again.
        // SAFETY: `in_child` does only what is allowed in the child of a process with threads.
        let watched = unsafe { libc::pthread_atfork(None, None, Some(in_child)) } == 0;
        WATCHED.store(watched, Ordering::Release);
    }
    PROCESS.load(Ordering::Relaxed)
}

/// Makes forked children of this process close their copies of a socket.
pub(crate) fn close_in_children(socket: impl AsFd) {
    current();
    let socket = identify(socket.as_fd().as_raw_fd());
    let is_taken = |slot: &AtomicU64| {
        let known = slot.load(Ordering::Relaxed);
        let is_free = known == 0 || identify(number_of(known)) != known;
        is_free && slot.compare_exchange(known, socket, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    };
    // If all slots are in use, the socket is not tracked. It closes with the last process that has it.
    let _ = SOCKETS.iter().any(is_taken);
}

/// Runs first in a forked child. It must not take locks or allocate memory.
extern "C" fn in_child() {
    PROCESS.fetch_add(1, Ordering::Relaxed);
    // The descriptor number stays in use, because its owner in this process may still close it.
    // SAFETY: a system call with a path that ends in 0.
    let nothing = unsafe { libc::open(c"/dev/null".as_ptr(), libc::O_RDWR | libc::O_CLOEXEC) };
    for slot in &SOCKETS {
        let known = slot.swap(0, Ordering::Relaxed);
        if known != 0 && nothing >= 0 && identify(number_of(known)) == known {
            // SAFETY: the number belongs to the socket, and to an open file before and after the call.
            unsafe { libc::dup3(nothing, number_of(known), libc::O_CLOEXEC) };
        }
    }
    if nothing >= 0 {
        // SAFETY: opened above, and not shared with anybody.
        unsafe { libc::close(nothing) };
    }
}

/// Returns an id of the socket with this descriptor, made of its number and its inode. Another file may get the same
/// number later. Returns 0 if the descriptor is not a socket.
fn identify(number: RawFd) -> u64 {
    // SAFETY: borrowed for one call. If the descriptor is closed, the call fails with EBADF.
    match rustix::fs::fstat(unsafe { BorrowedFd::borrow_raw(number) }) {
        Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::Socket => {
            u64::from(number.unsigned_abs()) << 32 | u64::from(stat.st_ino as u32)
        }
        _ => 0,
    }
}

fn number_of(socket: u64) -> RawFd {
    (socket >> 32) as RawFd
}

/// Returns an instance id that no other process has. It always comes from the operating system, because a random
/// generator in this process would return the same numbers in all forked children.
pub(crate) fn fresh_instance() -> kvkeep_core::InstanceId {
    let mut id = [0; 16];
    if rand::rngs::SysRng.try_fill_bytes(&mut id).is_err() {
        id[..4].copy_from_slice(&std::process::id().to_le_bytes());
        id[8..].copy_from_slice(&rand::random::<u64>().to_le_bytes());
    }
    kvkeep_core::InstanceId(id)
}

/// Locks a mutex whose value stays valid if a thread panics.
pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A value that each process creates for itself. A child neither drops nor changes the value of its parent, which may
/// be locked for ever.
#[derive(Debug)]
pub(crate) struct PerProcess<T> {
    at: AtomicPtr<Made<T>>,
}

#[derive(Debug)]
struct Made<T> {
    process: u64,
    value: T,
}

impl<T> PerProcess<T> {
    /// Returns a container without a value.
    pub(crate) const fn empty() -> Self {
        Self { at: AtomicPtr::new(std::ptr::null_mut()) }
    }

    /// Returns a container with the value of this process.
    pub(crate) fn of(value: T) -> Self {
        Self { at: AtomicPtr::new(Box::into_raw(Box::new(Made { process: current(), value }))) }
    }

    fn made(&self) -> Option<&Made<T>> {
        // SAFETY: null, or a `Box` that `into_raw` returned. A process frees only its own value, and only in `Drop`,
        // which has exclusive access. A replaced value belongs to another process and is never freed. The value
        // therefore lives as long as `self`.
        unsafe { self.at.load(Ordering::Acquire).as_ref() }
    }

    /// Returns the value of this process, if there is one.
    pub(crate) fn get(&self) -> Option<&T> {
        self.made().filter(|made| made.process == current()).map(|made| &made.value)
    }

    /// Returns the value of an ancestor while this process has none. The caller must not use anything in it that needs
    /// a lock.
    pub(crate) fn inherited(&self) -> Option<&T> {
        self.made().filter(|made| made.process != current()).map(|made| &made.value)
    }

    /// Returns the value of this process, and creates it if there is none. `make` gets the inherited value. If two
    /// threads create a value at once, one of the two is dropped.
    pub(crate) fn get_or_try<E>(&self, make: impl FnOnce(Option<&T>) -> Result<T, E>) -> Result<&T, E> {
        if let Some(value) = self.get() {
            return Ok(value);
        }
        let before = self.at.load(Ordering::Acquire);
        let made = Made { process: current(), value: make(self.inherited())? };
        let made = Box::into_raw(Box::new(made));
        match self.at.compare_exchange(before, made, Ordering::AcqRel, Ordering::Acquire) {
            // SAFETY: stored just now, see `made`.
            Ok(_) => Ok(unsafe { &(*made).value }),
            Err(theirs) => {
                // SAFETY: it comes from `into_raw` above and was not shared.
                drop(unsafe { Box::from_raw(made) });
                // SAFETY: another thread of this process stored it after `before` was read, because nothing else is
                // ever stored. See `made`.
                Ok(unsafe { &(*theirs).value })
            }
        }
    }
}

impl<T: Default> PerProcess<T> {
    /// Returns the value of this process, and creates it if there is none.
    pub(crate) fn get_or_default(&self) -> &T {
        match self.get_or_try(|_| Ok::<_, std::convert::Infallible>(T::default())) {
            Ok(value) => value,
            Err(never) => match never {},
        }
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        let made = *self.at.get_mut();
        if self.get().is_some() {
            // SAFETY: this process created it with `into_raw`, and nobody borrows `self` any more. Values of other
            // processes stay.
            drop(unsafe { Box::from_raw(made) });
        }
    }
}

/// Returns the number of processors that this process may use.
pub(crate) fn processors() -> usize {
    // Not a lock, which a fork could leave locked.
    static KNOWN: AtomicU64 = AtomicU64::new(0);
    if KNOWN.load(Ordering::Relaxed) == 0 {
        KNOWN.store(std::thread::available_parallelism().map_or(1, usize::from) as u64, Ordering::Relaxed);
    }
    KNOWN.load(Ordering::Relaxed) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_itself_in_all_its_threads() {
        let threads: Vec<_> = (0..8).map(|_| std::thread::spawn(current)).collect();
        assert!(threads.into_iter().all(|t| t.join().unwrap() == current()));
        assert_ne!(current(), 0);
    }

    /// The child closes the tracked sockets only. The test checks it from the other end of each socket.
    #[test]
    fn children_close_their_copies_of_sockets_and_nothing_else() {
        use std::io::Read as _;
        use std::os::unix::net::UnixStream;
        let ((ours, mut other), (mut kept, _kept_other)) = (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        close_in_children(&ours);
        close_in_children(&kept);
        // SAFETY: the child makes only system calls and ends at once.
        let child = unsafe { libc::fork() };
        if child == 0 {
            let is_socket = |stream: &UnixStream| identify(stream.as_raw_fd()) != 0;
            let right = !is_socket(&ours) && !is_socket(&kept) && is_socket(&other) && current() > 1;
            // SAFETY: as above.
            unsafe { libc::_exit(i32::from(!right)) };
        }
        let mut status = 0;
        // SAFETY: a child of this process, and a variable of this thread.
        assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
        assert_eq!((status, current()), (0, 1), "the parent is the process that it was");
        drop(ours);
        assert_eq!(other.read(&mut [0; 1]).unwrap(), 0, "the other end sees it closed");
        kept.set_nonblocking(true).unwrap();
        assert_eq!(
            kept.read(&mut [0; 1]).unwrap_err().kind(),
            std::io::ErrorKind::WouldBlock,
            "the parent has it still"
        );
    }

    #[test]
    fn places_of_closed_sockets_are_used_again() {
        for _ in 0..2 * MAX_SOCKETS {
            let (socket, _other) = std::os::unix::net::UnixStream::pair().unwrap();
            close_in_children(&socket);
            let known = identify(socket.as_raw_fd());
            assert!(SOCKETS.iter().any(|slot| slot.load(Ordering::Relaxed) == known));
        }
    }

    #[test]
    fn a_value_is_made_once_and_what_was_inherited_is_left_alone() {
        let value = PerProcess::of(7);
        assert_eq!(value.get(), Some(&7));
        assert_eq!(value.inherited(), None);
        // A fork leaves the value with the number of another process.
        let inherited = PerProcess { at: AtomicPtr::new(Box::into_raw(Box::new(Made { process: 0, value: 7 }))) };
        assert_eq!((inherited.get(), inherited.inherited()), (None, Some(&7)));
        let made = inherited.get_or_try(|before| Ok::<_, ()>(before.unwrap() + 1));
        assert_eq!(made, Ok(&8));
        assert_eq!((inherited.get(), inherited.inherited()), (Some(&8), None));
        let none = PerProcess::<u8>::empty();
        assert_eq!(none.get_or_try(|_| Err("no")), Err("no"));
        assert_eq!(none.get_or_default(), &0);
    }

    #[test]
    fn threads_that_make_a_value_at_once_share_one() {
        let value = PerProcess::<u64>::empty();
        let at = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..8).map(|_| scope.spawn(|| std::ptr::from_ref(value.get_or_default()) as usize)).collect();
            threads.into_iter().map(|t| t.join().unwrap()).collect::<Vec<_>>()
        });
        assert!(at.iter().all(|a| *a == at[0]));
    }
}
