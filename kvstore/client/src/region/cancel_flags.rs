//! Cancel flags. Each call that names memory has one, in a small region of its own.
//!
//! A flag is used again only if its call was answered, because the server is then done with it. A revoked flag stays
//! revoked for ever: a server that was stopped before its copy checks the flag when it continues, and a later call must
//! not allow that copy. An abandoned call therefore uses up its flag. When all flags of a region are used up, a new
//! region replaces it. The server keeps the old one at least as long as a call uses one of its flags.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvkeep_core::cancel_flag::{CANCEL_FLAG_BYTES, is_settled, revoke};
use kvkeep_wire::peer_process::has_ended;
use parking_lot::Mutex;

use super::Region;
use crate::error::Result;

/// Size of the first region, in bytes. It has far more flags than calls can be in flight.
const BYTES: usize = 64 << 10;
/// Maximum size of a region, in bytes. Each new region is twice as large as the previous one, because the server limits
/// the number of regions per client and keeps the old ones while the client is connected.
const MAX_BYTES: usize = 4 << 20;
/// Time during which the disk may still write to memory after the process of the server ended.
const DEVICE_GRACE: Duration = Duration::from_secs(1);

/// All cancel flags of a client.
#[derive(Default)]
pub(crate) struct CancelFlags(Mutex<FlagSlots>);

#[derive(Default)]
struct FlagSlots {
    region: Option<Region>,
    /// Offsets of the free flags in the region.
    free: Vec<usize>,
    /// Number of revoked flags in the region.
    revoked: usize,
    in_doubt: Vec<MemoryInDoubt>,
}

/// Memory that a server may still write to.
struct MemoryInDoubt {
    region: Region,
    offset: usize,
    server: Option<Arc<OwnedFd>>,
    ended: Option<Instant>,
}

/// The cancel flag of one call. If it is dropped without [`CallCancelFlag::answered`], the call is revoked.
pub(crate) struct CallCancelFlag {
    flags: Arc<CancelFlags>,
    pub(crate) region: Region,
    pub(crate) offset: usize,
    server: Option<Arc<OwnedFd>>,
    open: bool,
}

impl CancelFlags {
    /// Returns a flag for a call to this server. `None` if all are in use.
    pub(crate) fn take(self: &Arc<Self>, server: Option<Arc<OwnedFd>>) -> Result<Option<CallCancelFlag>> {
        let mut state = self.0.lock();
        // If no flag is free and none is revoked, all are in use and will become free.
        if state.region.is_none() || (state.free.is_empty() && state.revoked > 0) {
            let bytes = state.region.as_ref().map_or(BYTES, |before| (before.len() * 2).min(MAX_BYTES));
            state.region = Some(Region::new(bytes)?);
            state.free = (0..bytes / CANCEL_FLAG_BYTES).map(|n| n * CANCEL_FLAG_BYTES).collect();
            state.revoked = 0;
        }
        let (Some(region), Some(offset)) = (state.region.clone(), state.free.pop()) else { return Ok(None) };
        region.memory().word(offset).store(0, Ordering::SeqCst);
        Ok(Some(CallCancelFlag { flags: Arc::clone(self), region, offset, server, open: true }))
    }

    /// Checks the memory that is in doubt. Returns how many calls still have some.
    pub(crate) fn settle(&self) -> usize {
        let mut state = self.0.lock();
        state.in_doubt.retain_mut(|d| {
            let over = is_settled(d.region.memory().word(d.offset));
            if !over && d.ended.is_none() && d.server.as_deref().is_some_and(has_ended) {
                d.ended = Some(Instant::now());
            }
            !over && d.ended.is_none_or(|since| since.elapsed() < DEVICE_GRACE)
        });
        state.in_doubt.len()
    }
}

impl CallCancelFlag {
    /// Frees the flag after the call was answered.
    pub(crate) fn answered(mut self) {
        self.open = false;
        let mut state = self.flags.0.lock();
        if state.region.as_ref().is_some_and(|now| now.is(&self.region)) {
            state.free.push(self.offset);
        }
    }

    /// Revokes the call. Returns `false` if a copy is running, so that the memory is in doubt.
    pub(crate) fn revoke(mut self) -> bool {
        self.close()
    }

    fn close(&mut self) -> bool {
        self.open = false;
        let settled = revoke(self.region.memory().word(self.offset));
        let mut state = self.flags.0.lock();
        if state.region.as_ref().is_some_and(|now| now.is(&self.region)) {
            state.revoked += 1;
        }
        if !settled {
            let (region, server) = (self.region.clone(), self.server.take());
            state.in_doubt.push(MemoryInDoubt { region, offset: self.offset, server, ended: None });
        }
        settled
    }
}

impl Drop for CallCancelFlag {
    fn drop(&mut self) {
        if self.open {
            self.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvkeep_core::cancel_flag::{begin_copy, end_copy};

    #[test]
    fn a_call_given_up_in_the_middle_of_a_copy_leaves_its_memory_in_doubt_until_the_copy_ends() {
        let flags = Arc::new(CancelFlags::default());
        let flag = flags.take(None).unwrap().unwrap();
        let (region, offset) = (flag.region.clone(), flag.offset);
        let servers = region.memory().word(offset);
        assert!(begin_copy(servers));
        assert!(!flag.revoke());
        assert_eq!(flags.settle(), 1);
        assert!(!begin_copy(servers), "no copy begins any more");
        assert!(!end_copy(servers));
        assert_eq!(flags.settle(), 0);
        drop(flags.take(None).unwrap().unwrap());
        assert_eq!(flags.settle(), 0, "a call that was dropped before the server began leaves no doubt");
    }

    #[test]
    fn a_server_that_wakes_up_late_finds_the_word_of_a_call_given_up_revoked_whatever_was_called_since() {
        let flags = Arc::new(CancelFlags::default());
        // This call ends before the server checks its flag.
        let given_up = flags.take(None).unwrap().unwrap();
        let (region, offset) = (given_up.region.clone(), given_up.offset);
        assert!(given_up.revoke());
        // More calls than the region has flags.
        let calls = BYTES / CANCEL_FLAG_BYTES + 10;
        let later: Vec<CallCancelFlag> = (0..calls).map_while(|_| flags.take(None).unwrap()).collect();
        assert_eq!(later.len(), calls, "a region that is used up is replaced");
        assert!(later.iter().all(|flag| !flag.region.is(&region) || flag.offset != offset));
        assert!(!begin_copy(region.memory().word(offset)), "the memory of that call is its caller's, for good");
        // Answered flags of the current region are used again. Those of the old region are not.
        later.into_iter().for_each(CallCancelFlag::answered);
        let state = flags.0.lock();
        assert_eq!((state.free.len(), state.revoked), (2 * BYTES / CANCEL_FLAG_BYTES, 0));
    }
}
