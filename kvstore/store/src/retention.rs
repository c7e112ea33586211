//! Lets sessions keep their blocks in a store that knows nothing of sessions. [`BlockRetention`] offers pins, hints,
//! and the steps of a garbage collection.

use std::sync::Arc;

use kvkeep_core::directory::{Level, Marks, SessionSlice};
use kvkeep_core::{Digest, Instant, RequestInfo};

use super::SLICE_KEYS;
use super::storage::Storage;

/// Pins and protects blocks on behalf of sessions, by the rules of
/// [`DirectoryPromises`](kvkeep_core::directory::DirectoryPromises).
pub struct BlockRetention {
    pub(super) storage: Arc<Storage>,
}

impl BlockRetention {
    /// Pins the first of these blocks, as long as `fits` accepts the number and the bytes of their stored parts. It is called
    /// under the lock of the directory.
    pub async fn pin_while(&self, digests: &[Digest], level: Level, mut fits: impl FnMut(usize, u64) -> bool) {
        for slice in digests.chunks(SLICE_KEYS) {
            {
                let mut directory = self.storage.directory.lock();
                for digest in slice {
                    let sizes = directory.parts(digest).map(|part| u64::from(part.len));
                    let (parts, bytes) = sizes.fold((0, 0), |(parts, bytes), len| (parts + 1, bytes + len));
                    if !fits(parts, bytes) {
                        return;
                    }
                    directory.promises_mut().pin(digest, level);
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Removes one pin from each block.
    pub fn unpin(&self, digests: &[Digest], level: Level) {
        self.storage.directory.each(digests, |directory, digest| directory.promises_mut().unpin(digest, level));
    }

    /// Passes a hint to the eviction policy, and returns how many of the blocks are stored.
    pub async fn hint(&self, digests: &[Digest], info: &RequestInfo, now: Instant) -> u64 {
        let mut stored = 0;
        for slice in digests.chunks(SLICE_KEYS) {
            self.storage
                .directory
                .each(slice, |d, digest| stored += u64::from(d.eviction_mut().hint(digest, info, now)));
            tokio::task::yield_now().await;
        }
        stored
    }

    /// Begins a collection.
    pub fn begin_gc(&self) {
        self.storage.directory.lock().promises_mut().begin_gc();
    }

    /// Ends it.
    pub fn end_gc(&self) {
        // The binding outlives the lock, so the memory is freed outside of it.
        let _protected = self.storage.directory.lock().promises_mut().end_gc();
    }

    /// Protects blocks from the running collection.
    pub fn protect(&self, digests: &[Digest]) {
        digests.chunks(SLICE_KEYS).for_each(|slice| self.storage.directory.lock().promises_mut().protect(slice));
    }

    /// Marks blocks that sessions have, and returns how many of them are not stored.
    pub fn mark(&self, marks: &mut Marks, digests: &[Digest]) -> usize {
        digests.chunks(SLICE_KEYS).map(|slice| self.storage.directory.lock().promises().mark(marks, slice)).sum()
    }

    /// Searches about `count` blocks from `cursor` on for garbage.
    pub fn unnamed(&self, marks: &Marks, cursor: u32, count: u32) -> SessionSlice {
        self.storage.directory.lock().promises().unnamed(marks, cursor, count)
    }
}
