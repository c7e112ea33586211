//! Shared locks on ranges of a file, with which the processes of a host signal to each other, also between containers.
//!
//! A lock belongs to an open file description. The kernel removes it with the last descriptor or mapping of that, however the process
//! ends. These locks are independent of `flock`, and work on folders too.

use std::ffi::{c_int, c_short};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd as _};

/// The server locks this range of each arena file for as long as it has the file mapped.
pub const IN_USE: Range<u64> = 0..1;

/// Locks a range, which must not be empty and may lie beyond the end of the file.
///
/// # Errors
/// The file system has no locks, or another process has an exclusive one.
pub fn lock(file: impl AsFd, range: Range<u64>) -> io::Result<()> {
    control(file, libc::F_OFD_SETLK, libc::F_RDLCK, range).map(drop)
}

/// Removes the locks of this description from a range that is not empty.
///
/// # Errors
/// The file system has no locks.
pub fn unlock(file: impl AsFd, range: Range<u64>) -> io::Result<()> {
    control(file, libc::F_OFD_SETLK, libc::F_UNLCK, range).map(drop)
}

/// Whether another description has locked a byte of a range that is not empty.
///
/// # Errors
/// The file system has no locks.
pub fn is_locked(file: impl AsFd, range: Range<u64>) -> io::Result<bool> {
    control(file, libc::F_OFD_GETLK, libc::F_WRLCK, range).map(|kind| kind != libc::F_UNLCK)
}

/// Returns the kind of lock in the kernel's answer.
fn control(file: impl AsFd, command: c_int, kind: c_int, range: Range<u64>) -> io::Result<c_int> {
    let mut lock = libc::flock {
        l_type: kind as c_short,
        l_whence: libc::SEEK_SET as c_short,
        l_start: range.start as libc::off_t,
        l_len: (range.end - range.start) as libc::off_t,
        l_pid: 0,
    };
    // SAFETY: both commands take a pointer to this structure, and do not keep it.
    match unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) } {
        0 => Ok(lock.l_type.into()),
        _ => Err(io::Error::last_os_error()),
    }
}
