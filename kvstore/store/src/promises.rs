//! Writes the promises for parts into the NVMe index, where they survive a restart.
//!
//! The directory decides. The index is written under the claim of the part, with the current state of the directory, so the
//! last writer leaves it correct. A durable promise is acknowledged only when the index has it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_core::directory::Promised;
use kvkeep_core::{Digest, Durability, Handle, Lifetime, MissReason, PartId, Promise, Result, RetainedBy, Version};
use kvkeep_tiers::nvme::PartCopy;

use super::claims::Claims;
use super::clock::Clock;
use super::removal::Remover;
use super::storage::Storage;
use super::unsaved_promises::Unsaved;
use super::usage::RefusedBytes;

/// Most parts of one call whose promises are written at the same time, so that they share flushes and syncs.
const MAX_SAVES: usize = 32;

/// Renews and ends promises, and keeps the NVMe index in step with them.
pub struct Promises {
    storage: Arc<Storage>,
    clock: Arc<Clock>,
    unsaved: Arc<Unsaved>,
    claims: Arc<Claims>,
    remover: Arc<Remover>,
    nvme_refused: Arc<RefusedBytes>,
}

impl Promises {
    pub(super) fn new(
        storage: &Arc<Storage>,
        clock: &Arc<Clock>,
        unsaved: &Arc<Unsaved>,
        claims: &Arc<Claims>,
        remover: &Arc<Remover>,
        nvme_refused: &Arc<RefusedBytes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            clock: Arc::clone(clock),
            unsaved: Arc::clone(unsaved),
            claims: Arc::clone(claims),
            remover: Arc::clone(remover),
            nvme_refused: Arc::clone(nvme_refused),
        })
    }

    /// The promise of a put, from now on.
    pub(super) fn promise_now(
        &self,
        durability: Durability,
        retained_by: RetainedBy,
        ttl: Option<Duration>,
    ) -> Promise {
        let ends_ms = |ttl: Duration| {
            let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            self.clock.block_unix_ms().saturating_add(ttl_ms)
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
        let mut directory = self.storage.directory.lock();
        let renewed = directory.promises_mut().renew(id, version, promise)?;
        if renewed && promise.durability == Durability::Durable {
            self.unsaved.note(id);
        }
        Some(renewed || self.unsaved.last(id).is_some())
    }

    /// Writes the current promise for a part to the index. If the part is not durable, a failure is ignored.
    pub(super) async fn save_promise(&self, handle: Handle, id: PartId) -> Result<()> {
        let (_claim, _) = self.claims.claim(id).await;
        self.save_claimed(handle, id).await
    }

    /// The same for a caller that has the claim of the part.
    async fn save_claimed(&self, handle: Handle, id: PartId) -> Result<()> {
        let (promised, last) = {
            let directory = self.storage.directory.lock();
            (directory.promises().promised(&id), self.unsaved.last(&id))
        };
        // A part without a copy on NVMe is written later, together with its promise.
        if let (Some(nvme), Some(Promised { place: Some(place), promise })) = (&self.storage.nvme, promised)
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
    pub async fn unkeep(&self, digest: &Digest) -> bool {
        let located = self.storage.located(digest);
        let Some(handle) = located.first().map(|part| part.handle) else { return false };
        let ids: Vec<PartId> = located.iter().map(|part| part.id).collect();
        let mut claims = Vec::with_capacity(ids.len());
        for id in &ids {
            claims.push(self.claims.claim(*id).await.0);
        }
        let removed = {
            let mut directory = self.storage.directory.lock();
            if directory.view(digest).is_none() || directory.promises().is_spared(digest) {
                return false;
            }
            // The block can be evicted from here on, so the next part will find room.
            self.nvme_refused.set(0);
            directory
                .promises_mut()
                .unkeep(digest)
                .map(|removed| self.remover.taken_out(removed, MissReason::Removed).collect())
        };
        if let Some(removed) = removed {
            self.remover.free_copies(removed).await;
            return true;
        }
        for id in ids {
            if let Err(error) = self.save_claimed(handle, id).await {
                tracing::warn!(part = ?id, %error, "the end of a promise to sessions was not written to the index");
            }
        }
        true
    }

    /// Writes the current promises for all parts of these blocks.
    pub(super) async fn save_blocks(self: &Arc<Self>, handle: Handle, digests: &[Digest]) -> Result<()> {
        let parts: Vec<_> =
            digests.iter().flat_map(|digest| self.storage.located(digest)).map(|part| part.id).collect();
        let saves = stream::iter(parts).map(|id| {
            let promises = Arc::clone(self);
            async move { promises.save_promise(handle, id).await }
        });
        let saved: Vec<Result<()>> = saves.buffer_unordered(MAX_SAVES).collect().await;
        saved.into_iter().collect()
    }
}
