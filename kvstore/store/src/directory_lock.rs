//! The lock of the directory.
//!
//! Searches share it, and so do [second copies and the further parts of blocks](UncountedCopy). All other changes exclude everybody else. Most of their
//! time goes to cache misses, which a batch shares or overlaps.

use kvkeep_core::directory::{Directory, Placed, UncountedCopy};
use kvkeep_core::{PartId, Version};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::SLICE_KEYS;

/// The directory, which is locked until this value is dropped.
pub(super) type DirectoryGuard<'a> = RwLockWriteGuard<'a, Directory>;

pub(super) struct DirectoryLock {
    directory: RwLock<Directory>,
    /// Filled under the shared lock, and emptied under the exclusive one. Whoever fills a slice takes that.
    uncounted: Mutex<Vec<UncountedCopy>>,
}

impl DirectoryLock {
    pub(super) fn new(directory: Directory) -> Self {
        Self { directory: RwLock::new(directory), uncounted: Mutex::default() }
    }

    /// Locks the directory for a search for parts or leases. Its usage and its order of eviction can lack the latest copies.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read()
    }

    /// Locks the directory for anything else.
    pub(super) fn lock(&self) -> DirectoryGuard<'_> {
        let mut locked = self.directory.write();
        self.count_copies(&mut locked);
        locked
    }

    fn count_copies(&self, directory: &mut Directory) {
        let mut copies = self.uncounted.lock();
        if !copies.is_empty() {
            UncountedCopy::count(directory, &mut copies);
        }
    }

    /// Lets `add` add at most a slice of copies under the shared lock. It returns them beside its result.
    pub(super) fn share<C, T>(&self, add: impl FnOnce(&Directory) -> (C, T)) -> T
    where
        C: IntoIterator<Item = UncountedCopy>,
    {
        let shared = self.read();
        let (added, result) = add(&shared);
        let mut copies = self.uncounted.lock();
        copies.extend(added);
        let is_full = copies.len() >= SLICE_KEYS;
        drop((copies, shared));
        if is_full {
            drop(self.lock());
        }
        result
    }

    /// Adds the second copy of a part, and calls `then` before anybody can drop it. `None`: the part was removed, has another
    /// version, or has a copy on this level already.
    pub(super) fn add_copy<T>(&self, id: &PartId, version: Version, at: Placed, then: impl Fn() -> T) -> Option<T> {
        let added = self.share(|directory| UncountedCopy::add(directory, id, version, at).map(|c| (c, then())).unzip());
        if added.is_some() {
            return added;
        }
        // The block may be folded.
        let mut directory = self.lock();
        directory.set_copy(id, version, at).then(then)
    }

    /// Makes a call for each item, and releases the lock after each slice.
    pub(super) fn each<I, T>(&self, items: &[I], mut call: impl FnMut(&mut Directory, &I) -> T) -> Vec<T> {
        let mut results = Vec::with_capacity(items.len());
        for slice in items.chunks(SLICE_KEYS) {
            let mut directory = self.lock();
            results.extend(slice.iter().map(|item| call(&mut directory, item)));
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{
        ChunkSums, Digest, DirectoryLimits, Durability, Group, GroupId, Handle, Instant, Key, KvLayout, Lifetime,
        NamespaceId, NvmePlace, PartMeta, PolicyKind, RankId, RequestInfo, RetainedBy, Rule, SizeRule, SlotRef,
        TenantId, Topology, WeightsVersion,
    };

    use super::*;

    /// A directory with this many blocks of one byte in DRAM.
    fn filled(blocks: usize) -> (DirectoryLock, Vec<PartId>) {
        let group =
            Group { rule: Rule::All, tokens_per_part: 1, ranks: 1, replicated: false, size: SizeRule::Exact(1) };
        let layout = KvLayout {
            model: "model".into(),
            dtype: "bf16".into(),
            memory_layout: "test".into(),
            hash_algorithm: "test".into(),
            hash_seed: String::new(),
            tokens_per_block: 1,
            topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
            groups: vec![group],
            prefill_us_per_token: 0,
            prefill_doubles_at_tokens: 0,
            near_row_values: 0,
        };
        let digests = (0..blocks as u128).map(|n| Digest::from_slice(&n.to_le_bytes()).unwrap());
        let ids = Vec::from_iter(digests.map(|digest| PartId { digest, group: GroupId(0), rank: RankId(0) }));
        let mut directory = Directory::new(DirectoryLimits::default(), PolicyKind::Lru);
        for id in &ids {
            let meta = PartMeta {
                id: *id,
                tenant: TenantId(0),
                handle: Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) },
                key: Key::new(b"k").unwrap(),
                version: Version(1),
                durability: Durability::Cached,
                retained_by: RetainedBy::Caller,
                lifetime: Lifetime::FOREVER,
                index: 0,
                parent: None,
                len: 1,
                sums: ChunkSums::default(),
            };
            let at = Placed::Upper(SlotRef::from_raw(1).unwrap());
            directory.insert(&meta, &layout, at, &RequestInfo::NONE, Instant(0)).unwrap();
        }
        (DirectoryLock::new(directory), ids)
    }

    #[test]
    fn searches_run_side_by_side() {
        let (lock, _) = filled(0);
        let _first = lock.read();
        assert!(lock.directory.try_read().is_some() && lock.directory.try_write().is_none());
    }

    #[test]
    fn a_copy_is_found_at_once_and_counted_with_a_full_slice_or_by_the_next_exclusive_holder() {
        let (lock, ids) = filled(SLICE_KEYS + 2);
        let place = NvmePlace::from_raw(1).unwrap();
        let add = |id| lock.add_copy(id, Version(1), Placed::Lower(place), || ()).is_some();
        for (n, id) in (1..).zip(&ids) {
            assert!(add(id));
            let directory = lock.read();
            assert_eq!(directory.locate(&id.digest, id.group, id.rank).unwrap().place, Some(place));
            assert_eq!(directory.totals().lower_bytes as usize, n / SLICE_KEYS * SLICE_KEYS);
        }
        assert_eq!(lock.lock().totals().lower_bytes as usize, ids.len());
        assert!(!add(&ids[0]), "it has a copy there");
    }
}
