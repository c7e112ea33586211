//! Writes the promises for parts into the NVMe index, where they survive a restart.
//!
//! The directory decides. The index is written under the claim of the part, with the current state of the directory, so the
//! last writer leaves it correct. A durable promise is acknowledged only when the index has it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_core::directory::Promised;
use kvkeep_core::{Digest, Durability, Handle, Lifetime, MissReason, PartId, Promise, Result, RetainedBy, Version};
use kvkeep_tiers::nvme::PartCopy;
use parking_lot::Mutex;

use super::BlockStore;
use super::put::PartAnswer;

/// Most parts of one call whose promises are written at the same time, so that they share flushes and syncs.
const MAX_SAVES: usize = 32;

/// Durable parts whose promise is stronger or longer than the index says. A client can disconnect between its promise and
/// the write. The next client that is promised the part then waits for the write too. Promises are numbered, so that a write
/// that began before a promise does not count for it. All parts share the numbers, because a part may be removed and put
/// again meanwhile.
#[derive(Default)]
pub(super) struct Unsaved(Mutex<Promises>);

#[derive(Default)]
struct Promises {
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

    /// The number of the last promise that may be missing in the index.
    fn last(&self, id: &PartId) -> Option<u64> {
        self.0.lock().by_part.get(id).copied()
    }

    /// Records that the index has all promises up to this one.
    fn settle(&self, id: &PartId, last: Option<u64>) {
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

impl BlockStore {
    /// The promise of a put, from now on.
    pub(super) fn promise_now(
        &self,
        durability: Durability,
        retained_by: RetainedBy,
        ttl: Option<Duration>,
    ) -> Promise {
        let ends_ms = |ttl: Duration| {
            let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            self.clock.steady_unix_ms().saturating_add(ttl_ms)
        };
        match retained_by {
            RetainedBy::Sessions => Promise::SESSION,
            RetainedBy::Caller => {
                Promise::new(durability, retained_by, Lifetime::until(ttl.map_or(Lifetime::NEVER, ends_ms)))
            }
        }
    }

    /// Promises a part as it is to one more client. `None`: it was removed or has a lower durability now. Otherwise returns
    /// whether the index must be written before the client gets the answer.
    pub(super) fn renew_promise(&self, id: &PartId, version: Version, promise: Promise) -> Option<bool> {
        let mut directory = self.directory.lock();
        let renewed = directory.renew(id, version, promise)?;
        if renewed && promise.durability == Durability::Durable {
            self.unsaved.note(id);
        }
        Some(renewed || self.unsaved.last(id).is_some())
    }

    /// Writes the current promise for a part to the index. If the part is not durable, a failure is ignored.
    pub(super) async fn save_promise(&self, handle: Handle, id: PartId) -> Result<()> {
        let (_claim, _) = self.claim(id).await;
        self.save_claimed(handle, id).await
    }

    /// The same for a caller that has the claim of the part.
    pub(super) async fn save_claimed(&self, handle: Handle, id: PartId) -> Result<()> {
        let (promised, last) = {
            let directory = self.directory.lock();
            (directory.promised(&id), self.unsaved.last(&id))
        };
        // A part without a copy on NVMe is written later, together with its promise.
        if let (Some(nvme), Some(Promised { place: Some(place), promise })) = (&self.nvme, promised)
            && let Err(error) = nvme.set_promise(&[PartCopy { handle, id, place }], promise).await
        {
            if promise.durability == Durability::Durable {
                return Err(error);
            }
            tracing::debug!(part = ?id, %error, "the promise for a part was not written to the index");
        }
        self.unsaved.settle(&id, last);
        Ok(())
    }

    /// Ends the promise to sessions for a block to which no manifest refers, unless the garbage collection has to spare it
    /// now. Parts without any other promise are removed. If the durability of a part is raised again later, that call waits
    /// for the index.
    pub async fn unkeep(self: &Arc<Self>, digest: &Digest) -> bool {
        let located = self.located(digest);
        let Some(handle) = located.first().map(|part| part.handle) else { return false };
        let ids: Vec<PartId> = located.iter().map(|part| part.id).collect();
        let mut claims = Vec::with_capacity(ids.len());
        for id in &ids {
            claims.push(self.claim(*id).await.0);
        }
        let removed = {
            let mut directory = self.directory.lock();
            if directory.view(digest).is_none() || directory.is_spared(digest) {
                return false;
            }
            // The block can be evicted from here on, so the next part will find room.
            self.nvme_refused.set(0);
            directory.unkeep(digest).map(|removed| self.taken_out(removed, MissReason::Removed).collect())
        };
        if let Some(removed) = removed {
            self.free_copies(removed).await;
            return true;
        }
        for id in ids {
            if let Err(error) = self.save_claimed(handle, id).await {
                tracing::warn!(part = ?id, %error, "the end of a promise to sessions was not written to the index");
            }
        }
        true
    }

    /// Writes the promises that a reserve has renewed for `present` parts. If the write fails, the part is refused.
    pub(super) async fn save_renewed(self: &Arc<Self>, handle: Handle, present: &[Digest], answers: &mut [PartAnswer]) {
        let renewed = |answer: &PartAnswer| matches!(answer, PartAnswer::Present { renewed: true, .. });
        if !answers.iter().any(renewed) {
            return;
        }
        let parts: Vec<_> = present.iter().flat_map(|digest| self.located(digest)).map(|part| part.id).collect();
        let saves = stream::iter(parts).map(|id| {
            let store = Arc::clone(self);
            async move { store.save_promise(handle, id).await }
        });
        let saved: Vec<Result<()>> = saves.buffer_unordered(MAX_SAVES).collect().await;
        if let Some(error) = saved.into_iter().find_map(Result::err) {
            for answer in answers.iter_mut().filter(|answer| renewed(answer)) {
                *answer = PartAnswer::Refused(error.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{DigestKey, GroupId, KeyDomain, NamespaceId, RankId, WeightsVersion};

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
