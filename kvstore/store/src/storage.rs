//! The directory and the two tiers that it describes, which all components of a store share.

use std::sync::Arc;

use kvkeep_core::directory::{Directory, Located};
use kvkeep_core::{Digest, Handle, Key, MissReason, NvmePlace, PartId, PartMeta, PartStatus, SlotRef, Tier, Version};
use kvkeep_tiers::dram::{Arena, LendingLimit, Pinned};
use kvkeep_tiers::io::IoBuf;
use kvkeep_tiers::nvme::source::{Corruption, ExpectedPart, ReadResult};
use kvkeep_tiers::nvme::{IndexEntry, NvmeStore, PartCopy, padded};
use tokio::sync::Notify;

use super::counters::StoreCounters;
use super::directory_lock::DirectoryLock;
use super::journal::BlockJournal;
use super::read_coalescing::ReadOutcome;

/// The copies of all parts, where they are, and the record of their changes. It has no policy and runs no task.
pub(super) struct Storage {
    pub(super) directory: DirectoryLock,
    pub(super) arena: Arena,
    pub(super) lending: LendingLimit,
    pub(super) nvme: Option<NvmeStore>,
    /// Wakes puts and reads that wait for a slot: memory was freed, or may have been.
    pub(super) slot_freed: Notify,
    pub(super) journal: Arc<BlockJournal>,
    /// Dropped after both tiers, so its end tells a test that their files are closed.
    pub(super) counters: Arc<StoreCounters>,
}

/// The part that must be at the place of `found`.
pub(super) fn expected(found: &Located, key: Option<Key>) -> ExpectedPart {
    let Located { id, handle, version, len, .. } = *found;
    ExpectedPart { id, handle, key, version, len }
}

impl Storage {
    pub(super) fn new(directory: Directory, arena: Arena, nvme: Option<NvmeStore>, journal: BlockJournal) -> Arc<Self> {
        Arc::new(Self {
            directory: DirectoryLock::new(directory),
            arena,
            lending: LendingLimit::default(),
            nvme,
            slot_freed: Notify::new(),
            journal: Arc::new(journal),
            counters: Arc::default(),
        })
    }

    /// The location of a part.
    pub(super) fn locate(&self, id: &PartId) -> Option<Located> {
        self.directory.read().locate(&id.digest, id.group, id.rank)
    }

    /// Pins the DRAM copy of a part that was in `slot`, and may have moved since. `None`: it was dropped.
    pub(super) fn pin_copy(&self, id: &PartId, version: Version, slot: SlotRef) -> Option<Pinned> {
        self.arena.pin(slot).or_else(|| {
            // Nothing moves while the directory is locked.
            let directory = self.directory.read();
            let found = directory.locate(&id.digest, id.group, id.rank).filter(|found| found.version == version)?;
            self.arena.pin(found.slot?)
        })
    }

    /// Whether a client may read or write a pinned or reserved slot in place, where nobody can take it back.
    pub(super) fn may_lend(&self, slot: SlotRef) -> bool {
        self.lending.allows(&self.arena, slot)
    }

    /// The parts of a block, with their locations.
    pub(super) fn located(&self, digest: &Digest) -> Vec<Located> {
        self.directory.lock().parts(digest).collect()
    }

    /// Frees copies on NVMe that the directory no longer refers to. After a failure, the device takes no more writes and
    /// reports this. The copies then stay until the device is opened again.
    ///
    /// Even without copies, this syncs earlier evictions, because a block that is being removed may be among them.
    pub(super) async fn free_places(&self, copies: &[PartCopy]) {
        if let Some(nvme) = &self.nvme
            && let Err(error) = nvme.free(copies).await
        {
            tracing::warn!(copies = copies.len(), %error, "copies could not be freed");
        }
    }

    /// The entries of these parts in the NVMe index, in the same order. RocksDB may read from disk, so this does not run on
    /// a runtime thread.
    pub(super) async fn index_entries(&self, parts: Vec<(Handle, PartId)>) -> Vec<Option<IndexEntry>> {
        let (Some(nvme), false) = (self.nvme.clone(), parts.is_empty()) else { return Vec::new() };
        let read = move || parts.into_iter().map(|(handle, id)| nvme.entry(handle, id).ok().flatten()).collect();
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }

    /// Frees copies that the directory never had.
    pub(super) async fn drop_copies(&self, meta: &PartMeta, slot: SlotRef, place: Option<NvmePlace>) {
        self.arena.free(slot);
        if let Some(place) = place {
            self.free_places(&[PartCopy { handle: meta.handle, id: meta.id, place }]).await;
        }
    }

    /// Removes a damaged DRAM copy, which is not used again. Only the first caller that finds it counts it.
    pub(super) fn drop_bad_copy(&self, id: &PartId, slot: SlotRef) {
        if self.arena.quarantine(slot) {
            tracing::error!(part = ?id, "a DRAM copy is damaged and was quarantined");
            self.counters.corrupt_copies.one();
            self.journal.quarantined(&id.digest, Tier::Dram);
        }
        self.directory.lock().drop_slot(id, slot, MissReason::Quarantined);
    }

    /// Removes a damaged copy on NVMe from the directory. The NVMe store has quarantined it.
    pub(super) fn drop_bad_place(&self, id: &PartId, place: NvmePlace, why: Corruption) {
        tracing::error!(part = ?id, %why, "an NVMe copy is damaged and was quarantined");
        self.counters.corrupt_copies.one();
        self.directory.lock().drop_place(id, place, MissReason::Quarantined);
        self.journal.quarantined(&id.digest, Tier::Nvme);
    }

    /// Reads the copy on NVMe if a power cut may have taken it. `false`: it was unreadable, or lost and has been removed.
    pub(super) async fn survived_power_cuts(&self, found: &Located) -> bool {
        let (Some(nvme), Some(place)) = (&self.nvme, found.place) else { return true };
        let entries = self.index_entries(vec![(found.handle, found.id)]).await;
        let may_be_lost = entries.iter().flatten().any(|entry| nvme.copy_at(place).may_be_lost(entry));
        !may_be_lost || self.read_nvme(found, None, IoBuf::alloc(padded(found.len))).await.is_ok()
    }

    /// Reads a copy on NVMe into `buf`. If it was not there or is damaged, the directory is updated.
    pub(super) async fn read_nvme(
        &self,
        found: &Located,
        key: Option<Key>,
        buf: IoBuf,
    ) -> Result<(Box<PartMeta>, IoBuf), ReadOutcome> {
        let (Some(nvme), Some(place)) = (self.nvme.as_ref(), found.place) else { return Err(ReadOutcome::Again) };
        let id = found.id;
        match nvme.copy_at(place).read(&expected(found, key), buf).await {
            ReadResult::Ok { meta, payload } => {
                self.counters.nvme_read_bytes.add(u64::from(found.len));
                return Ok((meta, payload));
            }
            ReadResult::Stale => {
                self.directory.lock().drop_place(&id, place, MissReason::Evicted);
            }
            ReadResult::Corrupt(why) => self.drop_bad_place(&id, place, why),
            ReadResult::Io(error) => {
                tracing::error!(part = ?id, %error, "an NVMe read failed");
                return Err(ReadOutcome::No(PartStatus::Miss, MissReason::Io));
            }
        }
        Err(ReadOutcome::Again)
    }
}
