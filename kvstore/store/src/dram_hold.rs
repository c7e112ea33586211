//! Keeps the blocks of a restore in DRAM while it runs. In a full tier, the policy may otherwise evict the blocks that were
//! just loaded to make room for the next ones.

use kvkeep_core::directory::Level;
use kvkeep_core::{Digest, TenantId};
use tokio::sync::SemaphorePermit;

use super::{BlockStore, SLICE_KEYS};

/// Blocks that are pinned in DRAM until this value is dropped.
pub struct DramHold<'a> {
    store: &'a BlockStore,
    pinned: &'a [Digest],
    _turn: SemaphorePermit<'a>,
}

impl<'a> DramHold<'a> {
    /// Pins as many of the first blocks as the share of their tenant allows. Waits until no other hold exists, because several
    /// could fill the tier and wait for each other.
    pub async fn take(store: &'a BlockStore, tenant: TenantId, digests: &'a [Digest]) -> Self {
        let turn = store.hold_turn.acquire().await.expect("nobody closes the semaphore");
        let mut hold = Self { store, pinned: &[], _turn: turn };
        let mut left = store.directory().share(tenant, Level::Upper, store.config.dram.bytes.0);
        for slice in digests.chunks(SLICE_KEYS) {
            {
                let mut directory = store.directory();
                for digest in slice {
                    let bytes: u64 = directory.parts(digest).map(|part| u64::from(part.len)).sum();
                    let Some(rest) = left.checked_sub(bytes) else { return hold };
                    directory.pin(digest, Level::Upper);
                    (left, hold.pinned) = (rest, &digests[..=hold.pinned.len()]);
                }
            }
            tokio::task::yield_now().await;
        }
        hold
    }
}

impl Drop for DramHold<'_> {
    fn drop(&mut self) {
        for slice in self.pinned.chunks(SLICE_KEYS) {
            let mut directory = self.store.directory();
            slice.iter().for_each(|digest| directory.unpin(digest, Level::Upper));
        }
        self.store.dram_evictor.unblock();
    }
}
