//! Keeps the blocks of a restore in DRAM while it runs. In a full tier, the policy may otherwise evict the blocks that were
//! just loaded to make room for the next ones.

use kvkeep_core::directory::Level;
use kvkeep_core::{Digest, TenantId};
use kvkeep_turns::Turn;

use super::BlockStore;

/// Blocks that are pinned in DRAM until this value is dropped.
pub struct DramHold<'a> {
    store: &'a BlockStore,
    pinned: &'a [Digest],
    _turn: Turn,
}

impl<'a> DramHold<'a> {
    /// Pins as many of the first blocks as the share of their tenant allows. Waits until no other hold exists, because several
    /// could fill the tier and wait for each other.
    pub async fn take(store: &'a BlockStore, tenant: TenantId, digests: &'a [Digest]) -> Self {
        let turn = store.hold_turn.take(tenant, 1).await;
        let mut hold = Self { store, pinned: &[], _turn: turn };
        let mut left = store.quotas.share(tenant, Level::Upper, store.config.dram.bytes.0);
        let fits = |_, bytes| {
            let Some(rest) = left.checked_sub(bytes) else { return false };
            left = rest;
            hold.pinned = &digests[..=hold.pinned.len()];
            true
        };
        store.retention.pin_while(digests, Level::Upper, fits).await;
        hold
    }
}

impl Drop for DramHold<'_> {
    fn drop(&mut self) {
        self.store.retention.unpin(self.pinned, Level::Upper);
        self.store.dram_evictor.unblock();
    }
}
