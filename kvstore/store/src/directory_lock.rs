//! The lock of the directory.
//!
//! Searches share it, and so do [second copies and the further parts of blocks](UncountedCopy). All other changes exclude everybody else. Most of their
//! time goes to cache misses, which a batch shares or overlaps.

mod profile;

use std::ops::{Deref, DerefMut};

use kvkeep_core::directory::{Directory, Placed, UncountedCopy};
use kvkeep_core::{PartId, Version};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::SLICE_KEYS;
pub use profile::{Holder, LockProfile};
use profile::{Profiler, Stopwatch};

pub(super) struct DirectoryLock {
    directory: RwLock<Directory>,
    /// Filled under the shared lock, and emptied under the exclusive one. Whoever fills a slice takes that.
    uncounted: Mutex<Vec<UncountedCopy>>,
    profiler: Profiler,
}

impl DirectoryLock {
    pub(super) fn new(directory: Directory) -> Self {
        Self { directory: RwLock::new(directory), uncounted: Mutex::default(), profiler: Profiler::default() }
    }

    /// Locks the directory for a search for parts or leases. Its usage and its order of eviction can lack the latest copies.
    #[track_caller]
    pub(super) fn read(&self) -> SharedDirectory<'_> {
        let locked = self.directory.read();
        SharedDirectory { _stopwatch: self.profiler.stopwatch(true), locked }
    }

    /// Locks the directory for anything else.
    #[track_caller]
    pub(super) fn lock(&self) -> DirectoryGuard<'_> {
        let mut locked = self.directory.write();
        self.count_copies(&mut locked);
        DirectoryGuard { _stopwatch: self.profiler.stopwatch(false), locked, profiler: &self.profiler }
    }

    /// The profile lists this apart from the holder, which may be a timer.
    fn count_copies(&self, directory: &mut Directory) {
        let mut copies = self.uncounted.lock();
        if !copies.is_empty() {
            let _stopwatch = self.profiler.stopwatch(false);
            UncountedCopy::count(directory, &mut copies);
        }
    }

    /// Lets `add` add at most a slice of copies under the shared lock. It returns them beside its result.
    #[track_caller]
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
    #[track_caller]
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

/// The directory, from which nothing is removed until this value is dropped.
#[must_use]
pub(super) struct SharedDirectory<'a> {
    _stopwatch: Option<Stopwatch<'a>>,
    locked: RwLockReadGuard<'a, Directory>,
}

impl Deref for SharedDirectory<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        &self.locked
    }
}

/// The directory, which is locked until this value is dropped.
#[must_use]
pub struct DirectoryGuard<'a> {
    // These two are dropped in this order.
    _stopwatch: Option<Stopwatch<'a>>,
    locked: RwLockWriteGuard<'a, Directory>,
    profiler: &'a Profiler,
}

impl DirectoryGuard<'_> {
    /// Times all later holders of the lock.
    pub fn start_profile(self) {
        self.profiler.start();
    }

    /// Stops timing them.
    pub fn take_profile(self) -> LockProfile {
        self.profiler.take()
    }
}

impl Deref for DirectoryGuard<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        &self.locked
    }
}

impl DerefMut for DirectoryGuard<'_> {
    fn deref_mut(&mut self) -> &mut Directory {
        &mut self.locked
    }
}
