//! Tells the rest of the node what is stored. Unlike lookups, the queries of [`Inventory`] do not count as accesses, so
//! they leave the order of eviction alone.

use std::sync::Arc;

use kvkeep_core::directory::{BlockView, LeaseInfo, Located, PartDurability, Promised, Usage};
use kvkeep_core::{Digest, Handle, Instant, Key, PartId};

use super::SLICE_KEYS;
use super::storage::Storage;

/// Read-only queries about the stored blocks.
pub struct Inventory {
    pub(super) storage: Arc<Storage>,
}

impl Inventory {
    /// The location of a part.
    pub fn locate(&self, id: &PartId) -> Option<Located> {
        self.storage.locate(id)
    }

    /// Whether a block has all parts that a manifest needs.
    pub fn is_whole(&self, digest: &Digest) -> bool {
        self.storage.directory.lock().promises().durability(digest).is_some()
    }

    /// For each block, whether it has all parts that a manifest needs.
    pub fn are_whole(&self, digests: &[Digest]) -> Vec<bool> {
        self.storage.directory.each(digests, |directory, digest| directory.promises().durability(digest).is_some())
    }

    /// Whether a block is whole with only the parts that `counts` selects.
    pub fn is_whole_with(&self, digest: &Digest, counts: impl Fn(&PartDurability) -> bool) -> bool {
        self.durability(digest).is_some_and(|parts| PartDurability::suffice(parts, counts))
    }

    /// The parts of a block, if it is whole.
    pub fn durability(&self, digest: &Digest) -> Option<std::vec::IntoIter<PartDurability>> {
        self.storage.directory.lock().promises().durability(digest)
    }

    /// The parts of each block, or `None` if it is not whole.
    pub fn durabilities(&self, digests: &[Digest]) -> Vec<Option<std::vec::IntoIter<PartDurability>>> {
        self.storage.directory.each(digests, |directory, digest| directory.promises().durability(digest))
    }

    /// The promise for a stored part.
    pub fn promised(&self, id: &PartId) -> Option<Promised> {
        self.storage.directory.lock().promises().promised(id)
    }

    /// All that is known about a block.
    pub fn view(&self, digest: &Digest) -> Option<BlockView> {
        self.storage.directory.lock().view(digest)
    }

    /// The value that the eviction policy gives a block.
    pub fn index_value(&self, digest: &Digest, now: Instant) -> Option<f32> {
        self.storage.directory.lock().eviction().index_value(digest, now)
    }

    /// What the blocks of a handle use.
    pub fn usage(&self, handle: Handle) -> Usage {
        self.storage.directory.lock().usage(handle)
    }

    /// At most `most` leases, ordered by their end, and the number of all.
    pub fn leases(&self, most: usize) -> (Vec<LeaseInfo>, usize) {
        let directory = self.storage.directory.lock();
        (directory.leases().list(most), directory.leases().lease_count())
    }

    /// Whether this node has a part.
    pub fn has_part(&self, id: &PartId) -> bool {
        self.storage.locate(id).is_some()
    }

    /// The parts of a block, with their locations.
    pub fn located(&self, digest: &Digest) -> Vec<Located> {
        self.storage.located(digest)
    }

    /// The readable blocks among the next `count` (at most [`SLICE_KEYS`]) of all namespaces, and where the next slice begins.
    pub fn scan(&self, cursor: u64, count: usize) -> (Vec<BlockView>, Option<u64>) {
        self.storage.directory.lock().scan(cursor, count.min(SLICE_KEYS) as u32)
    }

    /// Returns how many blocks of the missing end of a prefix are stored, or were stored before. Prefixes are stored from their
    /// start and evicted from their end, so a binary search finds the last one, unless the prefix has several gaps.
    pub fn known_blocks(&self, missing: &[Digest]) -> usize {
        let directory = self.storage.directory.lock();
        let is_known = |digest: &Digest| {
            directory.parts(digest).next().is_some() || self.storage.journal.why_absent(digest).is_some()
        };
        missing.partition_point(is_known)
    }

    /// The keys of these blocks, from any of their parts. `None` for a block that was removed.
    pub async fn keys_of(&self, blocks: &[(Digest, Handle)]) -> Vec<Option<Key>> {
        let mut keys: Vec<Option<Key>> = Vec::with_capacity(blocks.len());
        let mut on_nvme = Vec::new();
        for (i, (digest, handle)) in blocks.iter().enumerate() {
            let parts = self.located(digest);
            let slot = parts.iter().find_map(|found| self.storage.arena.pin(found.slot?)?.meta().ok());
            if slot.is_none()
                && let Some(part) = parts.first()
            {
                on_nvme.push((i, (*handle, part.id)));
            }
            keys.push(slot.map(|meta| meta.key));
        }
        let entries = self.storage.index_entries(on_nvme.iter().map(|(_, part)| *part).collect()).await;
        for ((i, _), entry) in on_nvme.into_iter().zip(entries) {
            keys[i] = entry.map(|e| e.meta.key);
        }
        keys
    }
}
