//! Tracks changes of retention that a crash would still undo.
//!
//! A part's *promise* says how durably and how long it is kept. It changes in the directory first and in the NVMe index
//! later, and must not be acknowledged in between.

use std::collections::HashMap;

use kvkeep_core::PartId;
use parking_lot::Mutex;

/// Durable parts whose promise is stronger or longer than the index says. A client can disconnect between its promise and
/// the write. The next client that is promised the part then waits for the write too. Promises are numbered, so that a write
/// that began before a promise does not count for it. All parts share the numbers, because a part may be removed and put
/// again meanwhile.
#[derive(Default)]
pub(super) struct Unsaved(Mutex<Numbers>);

#[derive(Default)]
struct Numbers {
    last: u64,
    by_part: HashMap<PartId, u64>,
}

impl Unsaved {
    /// Records a new promise for a part. The caller holds the lock of the directory.
    pub(super) fn note(&self, id: &PartId) {
        let mut promises = self.0.lock();
        promises.last += 1;
        let last = promises.last;
        promises.by_part.insert(*id, last);
    }

    /// Whether the index has all promises.
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().by_part.is_empty()
    }

    /// The number of the last promise that may be missing in the index.
    pub(super) fn last(&self, id: &PartId) -> Option<u64> {
        self.0.lock().by_part.get(id).copied()
    }

    /// Records that the index has all promises up to this one.
    pub(super) fn settle(&self, id: &PartId, last: Option<u64>) {
        let mut promises = self.0.lock();
        if promises.by_part.get(id).copied() == last {
            promises.by_part.remove(id);
        }
    }

    /// Removes the record of a part that was removed.
    pub(super) fn forget(&self, id: &PartId) {
        self.0.lock().by_part.remove(id);
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{DigestKey, GroupId, Handle, KeyDomain, NamespaceId, RankId, WeightsVersion};

    use super::*;

    #[test]
    fn a_save_that_began_before_the_block_was_removed_settles_no_promise_of_the_next_one() {
        let handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };
        let digest = DigestKey::from_bytes([1; 16]).digest(KeyDomain(0), handle, b"key");
        let id = PartId { digest, group: GroupId(0), rank: RankId(0) };
        let unsaved = Unsaved::default();
        unsaved.note(&id);
        let before = unsaved.last(&id);
        unsaved.forget(&id);
        unsaved.note(&id);
        unsaved.settle(&id, before);
        assert!(unsaved.last(&id).is_some());
        unsaved.settle(&id, unsaved.last(&id));
        assert_eq!(unsaved.last(&id), None);
    }
}
