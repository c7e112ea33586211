//! Writes parts from DRAM to NVMe, for write-behind and for durable puts, and flushes stored parts or makes them durable.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use kvkeep_codec::Encoding;
use kvkeep_core::directory::Placed;
use kvkeep_core::size::ByteSize;
use kvkeep_core::{
    Digest, Durability, Error, ErrorKind, Handle, MissReason, NvmePlace, PartId, PartMeta, Promise, Result, SlotRef,
};
use kvkeep_tiers::nvme::{Admission, PartCopy};

use super::SLICE_KEYS;
use super::claims::{Claim, Claims};
use super::compression::Compression;
use super::durable_space::{DurableGrant, DurableSpace};
use super::namespaces::Views;
use super::nvme_eviction::{MadeRoom, NvmeEvictor};
use super::quotas::QuotaAccounts;
use super::storage::Storage;
use super::usage::RefusedBytes;

/// How often to evict and retry before NVMe counts as full. Other writers may take the free space first.
const MAX_NVME_TRIES: usize = 8;
/// The same for token ids and for parts within a quota. They must lose neither against a stream of other writes, nor because
/// evicting small parts leaves only small gaps.
const MAX_GUARANTEED_TRIES: usize = 256;
/// Most parts of one flush that are written at the same time.
const MAX_FLUSH_WRITES: usize = 64;

/// How important it is that a part is written to NVMe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteGoal {
    /// Only within the write budget.
    BestEffort,
    /// The client asked to keep everything.
    Kept,
    /// Flushed and synced before it is acknowledged.
    Durable,
}

/// Writes parts to NVMe, and evicts others if there is no space for them.
pub struct NvmeWriter {
    storage: Arc<Storage>,
    views: Arc<Views>,
    claims: Arc<Claims>,
    pub(super) durable_space: DurableSpace,
    evictor: Arc<NvmeEvictor>,
    compression: Arc<Compression>,
    /// Size of the NVMe tier.
    nvme_bytes: ByteSize,
    pub(super) refused: Arc<RefusedBytes>,
}

impl NvmeWriter {
    pub(super) fn new(
        storage: &Arc<Storage>,
        views: &Arc<Views>,
        claims: &Arc<Claims>,
        quotas: &Arc<QuotaAccounts>,
        evictor: &Arc<NvmeEvictor>,
        compression: &Arc<Compression>,
        nvme_bytes: ByteSize,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            views: Arc::clone(views),
            claims: Arc::clone(claims),
            durable_space: DurableSpace::new(storage, quotas),
            evictor: Arc::clone(evictor),
            compression: Arc::clone(compression),
            nvme_bytes,
            refused: Arc::default(),
        })
    }

    /// Writes a published slot to NVMe and updates the directory.
    pub(super) async fn write_down(
        &self,
        claim: &Claim<'_>,
        meta: &PartMeta,
        slot: SlotRef,
        wanted: WriteGoal,
    ) -> Result<()> {
        // The part may have been promised to others since its slot was published.
        let promise = claim.promise.map_or(meta.promise(), |known| known.join(meta.promise()));
        let meta = &meta.clone().promised(promise);
        let (place, _grant) = self.put_nvme(claim, meta, slot, wanted).await?;
        let PartMeta { id, version, .. } = *meta;
        let is_placed = if wanted != WriteGoal::Durable && claim.promise == Some(promise) {
            self.storage.directory.add_copy(&id, version, Placed::Lower(place), || ()).is_some()
        } else {
            // Set copy and durability under one lock. Otherwise the copy could be evicted in between.
            let mut directory = self.storage.directory.lock();
            directory.set_place(&id, version, place)
                && directory.promises_mut().raise_durability(&id, version, promise).is_some()
        };
        if is_placed {
            return Ok(());
        }
        self.storage.free_places(&[PartCopy { handle: meta.handle, id: meta.id, place }]).await;
        Err(Error::new(ErrorKind::Expired, "the part was removed while it was written"))
    }

    /// Writes a published slot to NVMe. With the goal `Durable`, the part is on the device and in the synced index when this
    /// returns. The directory is not updated yet: the caller keeps the claim and the grant until it is.
    pub(super) async fn put_nvme(
        &self,
        claim: &Claim<'_>,
        meta: &PartMeta,
        slot: SlotRef,
        wanted: WriteGoal,
    ) -> Result<(NvmePlace, Option<DurableGrant<'_>>)> {
        debug_assert_eq!(claim.id, meta.id, "the claim is for another part");
        let durable = wanted == WriteGoal::Durable;
        let nvme = self.storage.nvme.clone().ok_or_else(no_tier)?;
        let is_token_ids = durable && self.views.is_system(meta.handle.namespace);
        let grant =
            if durable { Some(self.durable_space.grant(meta.tenant, meta.len, is_token_ids).await?) } else { None };
        self.evictor.keep_nvme_quota(meta.tenant, meta.len).await?;
        let encoding = self.compression.encoding_of(meta);
        let least_bytes = if encoding == Encoding::RAW { meta.len } else { meta.len / 2 };
        let mut tries = 0;
        let mut failed_drives = 0;
        let max_tries =
            if is_token_ids || self.evictor.has_quota(meta.tenant) { MAX_GUARANTEED_TRIES } else { MAX_NVME_TRIES };
        while tries < max_tries {
            let made = self.evictor.made();
            match nvme.admit(least_bytes, if durable { Durability::Durable } else { meta.durability }) {
                Admission::OverBudget if wanted == WriteGoal::BestEffort => {
                    return Err(Error::new(
                        ErrorKind::Throttled,
                        "over the write budget (nvme.write_budget_bytes_per_day)",
                    ));
                }
                Admission::Poisoned => {
                    return Err(Error::new(
                        ErrorKind::Io,
                        "the device failed a flush and takes no more writes; restart the node",
                    ));
                }
                Admission::Full => {}
                Admission::Yes | Admission::OverBudget => {
                    let Some(part) = self.storage.pin_copy(&meta.id, meta.version, slot) else {
                        return Err(Error::new(
                            ErrorKind::Expired,
                            "the part was dropped from DRAM before it was written",
                        ));
                    };
                    match nvme.put(meta, part.io_buf(), encoding, durable).await {
                        Ok(place) => {
                            self.refused.set(0);
                            self.storage.counters.nvme_written_parts.one();
                            self.storage.counters.nvme_written_bytes.add(u64::from(meta.len));
                            return Ok((place, grant));
                        }
                        Err(e) if e.kind() == ErrorKind::Full => {}
                        // The drive has failed, and the next attempt goes to another one.
                        Err(e) if e.kind() == ErrorKind::Io && failed_drives + 1 < nvme.drives() => {
                            failed_drives += 1;
                            continue;
                        }
                        Err(e) => return Err(e),
                    }
                }
            }
            match self.evictor.make_nvme_room(meta.tenant, meta.len, made).await {
                MadeRoom::Here => tries += 1,
                MadeRoom::Elsewhere => {}
                MadeRoom::None => break,
            }
        }
        self.refused.set(u64::from(meta.len));
        Err(Error::new(
            ErrorKind::Full,
            "no room on NVMe: nvme.bytes is full of blocks that may not be evicted (durable, leased), or the file system has \
             no more than nvme.keep_free_bytes left",
        )
            .with("bytes", meta.len)
            .retry_after(super::NO_ROOM_RETRY))
    }

    /// Lets the parts of these blocks survive a power cut, as far as NVMe has room for them. They stay evictable.
    ///
    /// # Errors
    /// `Io` if the device or the index failed.
    pub async fn flush_blocks(&self, digests: &[Digest]) -> Result<()> {
        let Some(nvme) = &self.storage.nvme else { return Ok(()) };
        let mut copies = Vec::new();
        let mut unwritten = Vec::new();
        for slice in digests.chunks(SLICE_KEYS) {
            tokio::task::yield_now().await;
            let directory = self.storage.directory.lock();
            for part in slice.iter().flat_map(|digest| directory.parts(digest)) {
                match part.place {
                    Some(place) => copies.push(PartCopy { handle: part.handle, id: part.id, place }),
                    None => unwritten.push(part.id),
                }
            }
        }
        let writes = stream::iter(unwritten).map(|id| self.write_now(id)).buffer_unordered(MAX_FLUSH_WRITES);
        for written in writes.collect::<Vec<_>>().await {
            match written {
                Err(error) if error.kind() == ErrorKind::Io => return Err(error),
                written => copies.extend(written.ok().flatten()),
            }
        }
        if copies.is_empty() { Ok(()) } else { nvme.flush(&copies).await }
    }

    /// Writes a part ahead of its turn in the queue, and returns its copy. `None`: it was evicted.
    async fn write_now(&self, id: PartId) -> Result<Option<PartCopy>> {
        let (claim, found) = self.claims.claim(id).await;
        if let Some(found) = found.filter(|found| found.place.is_none())
            && let Some(slot) = found.slot
            && let Some(pinned) = self.storage.pin_copy(&id, found.version, slot)
        {
            self.write_down(&claim, &pinned.meta()?, slot, WriteGoal::Kept).await?;
        }
        Ok(self.storage.locate(&id).and_then(|part| Some(PartCopy { handle: part.handle, id, place: part.place? })))
    }

    /// Makes a stored part durable: from its NVMe copy if it has one, otherwise from DRAM.
    ///
    /// # Errors
    /// `Full` if NVMe has no room for the part, which then stays in DRAM, or if it was evicted for lack of room. `Expired` if it
    /// was removed.
    pub async fn make_durable(&self, handle: Handle, id: PartId, promise: Promise) -> Result<()> {
        if let Some(found) = self.storage.locate(&id).filter(|found| found.durability != Durability::Durable)
            && !self.storage.survived_power_cuts(&found).await
            && self.storage.locate(&id).is_none_or(|now| now.place == found.place)
        {
            return Err(Error::new(ErrorKind::Expired, "the stored part is lost or unreadable; put it again"));
        }
        let is_gone = |result: &Result<()>| result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Expired);
        let mut result = self.make_copy_durable(handle, id, promise).await;
        // Writes of other parts can evict the copy on NVMe in the meantime, while DRAM still has the part.
        if is_gone(&result) && self.storage.locate(&id).is_some() {
            result = self.make_copy_durable(handle, id, promise).await;
        }
        if is_gone(&result)
            && (self.storage.locate(&id).is_some()
                || self.storage.journal.why_absent(&id.digest) == Some(MissReason::Evicted))
        {
            let message = "the tiers are full, and the part was evicted before it became durable: put it again, after deleting \
                           sessions or raising nvme.bytes if durable blocks fill NVMe";
            return Err(Error::new(ErrorKind::Full, message).with("nvme.bytes", self.nvme_bytes));
        }
        result
    }

    async fn make_copy_durable(&self, handle: Handle, id: PartId, promise: Promise) -> Result<()> {
        let nvme = self.storage.nvme.clone().ok_or_else(no_tier)?;
        let gone =
            || Error::new(ErrorKind::Expired, "the part was removed before its durability was raised; put it again");
        let (claim, found) = self.claims.claim(id).await;
        let found = found.ok_or_else(gone)?;
        if let Some(place) = found.place {
            let _grant = if found.durability == Durability::Durable {
                None
            } else {
                let tenant = self.views.any(handle.namespace).map(|namespace| namespace.tenant).ok_or_else(gone)?;
                Some(self.durable_space.grant(tenant, found.len, self.views.is_system(handle.namespace)).await?)
            };
            let copy = PartCopy { handle, id, place };
            let promise =
                self.storage.directory.lock().promises().promised(&id).ok_or_else(gone)?.promise.join(promise);
            nvme.set_promise(&[copy], promise).await?;
            let entries = self.storage.index_entries(vec![(handle, id)]).await;
            let durable =
                entries.iter().flatten().any(|e| e.place == place && e.meta.durability == Durability::Durable);
            // The call is acknowledged only when the device has the part. A copy that was evicted meanwhile does not count.
            let mut directory = self.storage.directory.lock();
            let now = directory.locate(&id.digest, id.group, id.rank);
            let stayed = durable && now.is_some_and(|now| now.place == Some(place));
            return if stayed && directory.promises_mut().raise_durability(&id, found.version, promise).is_some() {
                Ok(())
            } else {
                Err(gone())
            };
        }
        let slot = found.slot.ok_or_else(gone)?;
        // The only copy of a part is not evicted while it is pinned.
        let pinned = self.storage.pin_copy(&id, found.version, slot).ok_or_else(gone)?;
        self.write_down(&claim, &pinned.meta()?.promised(promise), slot, WriteGoal::Durable).await
    }
}

fn no_tier() -> Error {
    Error::new(ErrorKind::Unavailable, "this node has no NVMe tier")
}
