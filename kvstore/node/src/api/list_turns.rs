//! Limits the memory of the pages of blocks, sessions and token ids that are being put together. A full page needs about 4 MiB, and
//! holds them while it waits for the disk or another node.

use std::sync::Arc;

use kvkeep_core::TenantId;
use kvkeep_turns::{FairQueue, Turn};

/// Maximum number of full pages at the same time.
const MAX_FULL_PAGES: u64 = 8;
/// A full page counts as this many of the shortest.
const FULL_PAGE: u64 = 16;

/// The turns for making a page.
#[derive(Clone)]
pub(crate) struct ListTurns(Arc<FairQueue>);

impl Default for ListTurns {
    fn default() -> Self {
        // No full page fits into the last half, which thus remains for short ones.
        Self(FairQueue::keeping_room(MAX_FULL_PAGES * FULL_PAGE + FULL_PAGE / 2))
    }
}

impl ListTurns {
    /// Waits for the turn of a page with this many entries, where a full one has `max_entries`.
    pub async fn take(&self, tenant: TenantId, entries: usize, max_entries: u32) -> Turn {
        self.0.take(tenant, (entries as u64 * FULL_PAGE).div_ceil(max_entries.into())).await
    }
}
