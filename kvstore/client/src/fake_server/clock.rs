//! A simulated monotonic clock for one thread, which both `std::time::Instant` and the timers of tokio read.
//!
//! The paused clock of tokio would miss the deadlines of the SDK, which are instants of the standard library, and it would jump
//! ahead while an answer waits in a socket. The test program therefore defines `clock_gettime` itself.

use std::cell::Cell;
use std::time::{Duration, Instant};

thread_local! {
    /// `None`: the thread has the real time.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Stops the time of this thread until it is dropped.
pub struct Clock(());

impl Clock {
    pub fn stop() -> Self {
        NOW.set(Some(Duration::ZERO));
        let clock = Self(());
        let start = Instant::now();
        let day = Duration::from_secs(86_400);
        clock.advance(day);
        assert_eq!(start.elapsed(), day, "the standard library does not read the simulated clock");
        clock
    }

    pub fn advance(&self, time: Duration) {
        NOW.set(NOW.get().map(|now| now + time));
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        NOW.set(None);
    }
}

/// # Safety
/// `time` must be writable.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let Some(now) = NOW.get().filter(|_| clock == libc::CLOCK_MONOTONIC) else {
        // SAFETY: the system call takes the same arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    };
    // SAFETY: the caller guarantees that it is writable.
    unsafe { time.write(libc::timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() }) };
    0
}
