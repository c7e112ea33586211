//! Finds out which parts of a put are already stored. Locking the directory for each part would be slow, so one search
//! covers many.

use std::collections::VecDeque;

use kvkeep_core::PartId;
use kvkeep_core::directory::{Located, warm_for_search};

use super::storage::Storage;

/// Parts of one search. If another client stores one of them before its turn, it is transferred twice, and the first commit wins.
const PARTS_AHEAD: usize = 64;

pub(super) struct PutSearch<'a> {
    storage: &'a Storage,
    /// The next parts in order, and whether each was absent.
    ahead: VecDeque<(PartId, bool)>,
}

impl<'a> PutSearch<'a> {
    pub(super) fn new(storage: &'a Storage) -> Self {
        Self { storage, ahead: VecDeque::new() }
    }

    /// Searches for the first of the remaining parts, unless the last search has results left.
    pub(super) fn look_ahead(&mut self, remaining: impl Iterator<Item = PartId>) {
        if self.ahead.is_empty() {
            self.ahead.extend(remaining.take(PARTS_AHEAD).map(|id| (id, false)));
            let directory = self.storage.directory.read();
            warm_for_search(&directory, self.ahead.iter().map(|(id, _)| &id.digest));
            for (id, is_absent) in &mut self.ahead {
                *is_absent = directory.locate(&id.digest, id.group, id.rank).is_none();
            }
        }
    }

    /// Locates the next part. A stored one is searched again, because the slots of earlier parts may have evicted it.
    pub(super) fn take(&mut self, id: &PartId) -> Option<Located> {
        if self.ahead.pop_front() == Some((*id, true)) { None } else { self.storage.locate(id) }
    }

    /// Drops the results, because the put has waited.
    pub(super) fn forget(&mut self) {
        self.ahead.clear();
    }
}
