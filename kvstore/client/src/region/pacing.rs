//! Spaces the driver's calls that pin and unpin memory. Each holds a lock for which the CUDA calls of all processes on the host can
//! wait, about 0.1 s for each GB.
//!
//! Pauses in each rank would not be enough, because the calls of eight ranks would fill them. The GPUs that share a server therefore
//! take turns, and a turn includes its pause. They find each other by locks on the folder of the server's socket, which containers
//! share, and which the kernel releases when a process ends.

use std::ffi::{c_int, c_short};
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::{FairMutex, Mutex};

/// The most that one call pins, which takes the driver about 0.8 ms.
pub(crate) const PIECE_BYTES: usize = 8 << 20;
/// A pause is this many times as long as its call, so that even a step that launches kernels for 100 ms meets at most five calls.
const PAUSE_FACTOR: u32 = 24;
/// A call that would need a longer pause has mostly waited itself.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// A process can be suspended during its turn.
const MAX_TURN_WAIT: Duration = Duration::from_secs(5);
const MAX_TURN_POLL: Duration = Duration::from_millis(2);

/// A byte of the folder. Its locks are shared ones, because an exclusive lock needs a descriptor for writing.
#[derive(Clone, Copy)]
enum Sign {
    Turn = 0,
    Serving = 1,
}

/// Decides when one GPU may call the driver.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// `None`: it cannot be read, so this GPU only makes its own pauses.
    folder: Option<File>,
    /// The locks of one descriptor do not exclude each other.
    own_turn: FairMutex<()>,
    is_serving: AtomicBool,
    hurries_until: Mutex<Instant>,
}

impl Pacer {
    pub(crate) fn new(folder: &Path) -> Self {
        Self {
            folder: File::open(folder).ok(),
            own_turn: FairMutex::new(()),
            is_serving: AtomicBool::new(false),
            hurries_until: Mutex::new(Instant::now()),
        }
    }

    /// From now on, no GPU of this server leaves out its pauses.
    pub(crate) fn begin_serving(&self) {
        if !self.is_serving.swap(true, Ordering::Relaxed) {
            self.control(libc::F_OFD_SETLK, libc::F_RDLCK, Sign::Serving);
        }
    }

    /// Leaves out the pauses for this time, as long as no GPU serves.
    pub(crate) fn hurry_for(&self, time: Duration) {
        *self.hurries_until.lock() = Instant::now() + time;
    }

    pub(crate) fn is_hurrying(&self) -> bool {
        Instant::now() < *self.hurries_until.lock()
            && !self.is_serving.load(Ordering::Relaxed)
            && !self.is_held_by_another(Sign::Serving)
    }

    /// Makes a call of the driver, and blocks this thread before and after it.
    pub(crate) fn in_turn<T>(&self, call: impl FnOnce() -> T) -> T {
        if self.is_hurrying() {
            return call();
        }
        let _own = self.own_turn.lock();
        self.take_turn();
        let began = Instant::now();
        let result = call();
        sleep((began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE));
        self.control(libc::F_OFD_SETLK, libc::F_UNLCK, Sign::Turn);
        result
    }

    fn take_turn(&self) {
        let until = Instant::now() + MAX_TURN_WAIT;
        loop {
            // This comes first, or the GPU that had the last turn would get every one.
            sleep(MAX_TURN_POLL.mul_f32(rand::random()));
            self.control(libc::F_OFD_SETLK, libc::F_RDLCK, Sign::Turn);
            if !self.is_held_by_another(Sign::Turn) || Instant::now() >= until {
                return;
            }
            self.control(libc::F_OFD_SETLK, libc::F_UNLCK, Sign::Turn);
        }
    }

    fn is_held_by_another(&self, sign: Sign) -> bool {
        self.control(libc::F_OFD_GETLK, libc::F_WRLCK, sign).is_some_and(|kind| kind != libc::F_UNLCK)
    }

    /// Returns the kind of lock in the kernel's answer. `None`: the folder has no locks.
    fn control(&self, command: c_int, kind: c_int, sign: Sign) -> Option<c_int> {
        let mut lock = libc::flock {
            l_type: kind as c_short,
            l_whence: libc::SEEK_SET as c_short,
            l_start: sign as libc::off_t,
            l_len: 1,
            l_pid: 0,
        };
        // SAFETY: both commands take a pointer to this structure, and do not keep it.
        let code = unsafe { libc::fcntl(self.folder.as_ref()?.as_raw_fd(), command, &raw mut lock) };
        (code == 0).then_some(lock.l_type.into())
    }
}
