//! With RDMA, a node answers a get with the addresses of its slots, and does not notice when the other node reads them. A loan
//! keeps those slots from being reused in the meantime.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_proto::v1;
use kvkeep_store::loans::SlotLoan;
use kvkeep_store::{BlockStore, Caller};
use kvkeep_tiers::dram::Pinned;
use tokio_util::sync::CancellationToken;

use super::cards::LocalCards;

/// Longest time for which a reader that hangs can keep the slots after the last reply.
const MAX_LOAN: Duration = Duration::from_secs(10);

/// The slots that one get has lent to another node.
pub(crate) struct RdmaLoan {
    cards: Arc<LocalCards>,
    /// The cards to which the reader has links.
    linked: Vec<u32>,
    slots: SlotLoan,
    is_used: bool,
}

impl RdmaLoan {
    /// `None`: none of the `wanted` cards exists.
    pub(crate) fn new(
        cards: &Arc<LocalCards>,
        blocks: &Arc<BlockStore>,
        caller: Caller,
        wanted: &[u32],
    ) -> Option<Self> {
        let linked = Vec::from_iter((0..cards.count()).filter(|index| wanted.contains(index)));
        (!linked.is_empty()).then(|| Self {
            cards: Arc::clone(cards),
            linked,
            slots: SlotLoan::new(blocks, caller, &[]),
            is_used: false,
        })
    }

    /// Lends a part. `None`: its bytes must be sent. Waiting for room instead could deadlock, as loans end only with their calls.
    pub(crate) fn lend(&mut self, part: &Pinned) -> Option<v1::RdmaLocation> {
        let (file, _) = part.file_and_offset();
        let locate = |&index: &u32| {
            let at = self.cards.registration(index, file)?.locate(part.as_ptr(), part.len())?;
            Some(v1::rdma_location::Card { index, key: at.key, address: at.address })
        };
        let cards = Vec::from_iter(self.linked.iter().filter_map(locate));
        let is_lent = !cards.is_empty() && self.slots.keep_part(part);
        self.is_used |= is_lent;
        is_lent.then_some(v1::RdmaLocation { cards })
    }

    /// Keeps the slots until the reader has finished.
    pub(crate) async fn keep_until(self, finished: &CancellationToken) {
        if self.is_used {
            let _ = tokio::time::timeout(MAX_LOAN, finished.cancelled()).await;
        }
    }
}
