//! Keeps DRAM slots from being reused while clients read them in place.
//!
//! A client that maps the arena reads without the server's help, so the store tracks both the pinned slots and the
//! processes that can still read them.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use kvkeep_core::read_pins::{ReadPin, ReadPins, ReadPinsUsage, ReaderProcess};
use kvkeep_core::{Error, ErrorKind, InstanceId, LeaseId, Result, SlotRef};
use kvkeep_tiers::dram::Pinned;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};

use super::NO_ROOM_RETRY;

/// Most processes of one instance that can have files of the arena.
const MAX_READERS: usize = 256;

/// All slots that are pinned for clients. Its lock is taken after that of the directory.
#[derive(Default)]
pub(super) struct Mapped(pub(super) Mutex<ReadPins<MappedSlot, Mapper>>);

/// A pinned slot.
pub(super) struct MappedSlot(pub(super) Pinned);

impl ReadPin for MappedSlot {
    type Slot = SlotRef;

    fn slot(&self) -> SlotRef {
        self.0.slot()
    }

    fn bytes(&self) -> u64 {
        self.0.padded_len() as u64
    }
}

/// A process that received a file of the arena, and a descriptor that shows when it has ended.
pub(super) struct Mapper {
    pid: u32,
    process: OwnedFd,
}

impl ReaderProcess for Mapper {
    fn has_ended(&self) -> bool {
        let mut poll = [PollFd::new(&self.process, PollFlags::IN)];
        // If the descriptor cannot be polled, the process counts as alive.
        rustix::event::poll(&mut poll, Some(&rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 })).is_ok_and(|n| n > 0)
    }
}

impl Mapped {
    /// Releases the pins of a lease of this instance. The lease must have ended in the directory before.
    pub(super) fn release(&self, instance: InstanceId, lease: LeaseId) {
        let released = self.0.lock().release(instance, lease);
        // Drop outside of the lock: dropping the last pin of a slot takes the lock of the arena.
        drop(released);
    }

    /// Registers a process of this instance before it receives a file. From then on, its end is detected.
    ///
    /// # Errors
    /// `Throttled` if the instance has `MAX_READERS` processes, `Denied` if the end of the process cannot be detected.
    pub(super) fn admit(&self, instance: InstanceId, pid: u32) -> Result<()> {
        let mut holds = self.0.lock();
        let processes = holds.processes(instance);
        if processes.iter().any(|known| known.pid == pid) {
            return Ok(());
        }
        if processes.len() == MAX_READERS {
            return Err(Error::new(ErrorKind::Throttled, "too many processes of this instance map the arena")
                .with("max_processes", MAX_READERS)
                .retry_after(NO_ROOM_RETRY));
        }
        let process = i32::try_from(pid)
            .ok()
            .and_then(rustix::process::Pid::from_raw)
            .and_then(|pid| rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).ok())
            .ok_or_else(|| {
                Error::new(
                    ErrorKind::Denied,
                    "the end of this process cannot be detected (another pid namespace?): it must use registered memory instead of mapped memory",
                )
                .with("pid", pid)
            })?;
        processes.push(Arc::new(Mapper { pid, process }));
        Ok(())
    }

    /// Ends the instance, after its leases have ended in the directory. Its slots are released when all its processes have
    /// ended.
    pub(super) fn end_instance(&self, instance: InstanceId) {
        self.0.lock().end_instance(instance);
        self.release_ended();
    }

    /// Releases the slots that no process can read any more.
    pub(super) fn release_ended(&self) {
        let gone = self.0.lock().take_ended();
        // As in `release`.
        drop(gone);
    }

    /// Current usage.
    pub(super) fn usage(&self) -> ReadPinsUsage {
        self.0.lock().usage()
    }
}
