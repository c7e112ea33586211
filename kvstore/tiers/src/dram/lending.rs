//! Limits the files in which tenants without a quota lend slots to clients.
//!
//! Nobody can take a slot back from a paused client that reads or writes it in place, and one such slot keeps its whole file from
//! changing hands. These slots are therefore confined to as many files as the quotas leave. Parts in the other files are copied.

use std::sync::atomic::{AtomicBool, Ordering};

use kvkeep_core::SlotRef;
use kvkeep_core::ids::TenantId;
use parking_lot::Mutex;

use super::arena::Arena;
use super::file::ArenaFile;
use super::slot_ref::SlotAt;

/// What the quotas leave to the tenants without one.
#[derive(Debug, Default)]
struct BorrowersShare {
    bytes: u64,
    /// The tenants with a quota, who borrow nothing.
    owners: Vec<TenantId>,
}

/// Decides which slots may be lent. See the module.
#[derive(Debug, Default)]
pub struct LendingLimit {
    is_set: AtomicBool,
    /// Locked before the arena.
    share: Mutex<BorrowersShare>,
}

impl LendingLimit {
    /// Lets all tenants except `owners` lend slots in files of `bytes` in total, but at least in one. Without owners, there is no limit.
    pub fn set(&self, arena: &Arena, owners: Vec<TenantId>, bytes: u64) {
        let mut share = self.share.lock();
        self.is_set.store(!owners.is_empty(), Ordering::Relaxed);
        *share = BorrowersShare { bytes, owners };
        // The files that were admitted so far may exceed the new share.
        let mut state = arena.shared().state.lock();
        for index in Vec::from_iter(state.all_files().map(|file| file.mapping.index)) {
            if let Some(file) = state.file_mut(index) {
                file.is_lent = false;
            }
        }
    }

    /// Whether a slot may be lent. The caller must have pinned or reserved it.
    pub fn allows(&self, arena: &Arena, slot: SlotRef) -> bool {
        if !self.is_set.load(Ordering::Relaxed) {
            return true;
        }
        let share = self.share.lock();
        let mut state = arena.shared().state.lock();
        let index = SlotAt::unpack(slot).file;
        let Some(file) = state.file(index).filter(|file| file.leaving_for.is_none()) else { return false };
        if file.is_lent || file.tenant.is_some_and(|tenant| share.owners.contains(&tenant)) {
            return true;
        }
        let (idle, busy): (Vec<_>, Vec<_>) =
            state.all_files().filter(|file| file.is_lent).partition(|file| file.is_idle());
        if !busy.is_empty() && busy.into_iter().chain([file]).map(ArenaFile::bytes).sum::<u64>() > share.bytes {
            return false;
        }
        for changed in Vec::from_iter(idle.iter().map(|file| file.mapping.index).chain([index])) {
            if let Some(file) = state.file_mut(changed) {
                file.is_lent = changed == index;
            }
        }
        true
    }
}
