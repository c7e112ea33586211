//! Lets the nodes of a cluster evict as one cache. The cluster's code cannot lock the directory, so it reads and
//! influences the order of eviction through [`SharedEviction`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::directory::{ColdEnd, IsContinued, Level, PeerObservations, PooledDirectory, PrefixSlice};
use kvkeep_core::{Digest, Instant, LeaseRequest, Result};

use super::SLICE_KEYS;
use super::clock::Clock;
use super::storage::Storage;

/// The cluster's access to this store's eviction. [`DirectoryEviction`](kvkeep_core::directory::DirectoryEviction) and
/// [`PooledDirectory`] describe the calls.
pub struct SharedEviction {
    pub(super) storage: Arc<Storage>,
    pub(super) clock: Arc<Clock>,
}

#[expect(missing_docs, reason = "the directory describes the calls of the same names")]
impl SharedEviction {
    pub fn coldest(&self, level: Level, most: usize) -> Vec<ColdEnd> {
        self.storage.directory.lock().eviction().coldest(level, self.clock.policy(), most)
    }

    pub fn replaced_within(&self, level: Level) -> Duration {
        self.storage.directory.lock().eviction().replaced_within(level, self.clock.policy())
    }

    pub fn prefix_slice(&self, last: &Digest, most: usize) -> PrefixSlice {
        self.storage.directory.lock().eviction_mut().prefix_slice(last, most)
    }

    /// Returns the last blocks of a prefix, and leases them while another node copies them.
    pub fn lease_slice(&self, last: &Digest, request: &LeaseRequest) -> Result<PrefixSlice> {
        let mut directory = self.storage.directory.lock();
        let slice = directory.eviction_mut().prefix_slice(last, SLICE_KEYS);
        let digests: Vec<Digest> = slice.blocks.iter().map(|block| block.digest).collect();
        directory.leases_mut().lease_for_copy(request, &digests, self.clock.monotonic()).map(|_| slice)
    }

    pub fn evict_first(&self, end: Digest, since: Instant) {
        self.storage.directory.lock().eviction_mut().evict_first(end, since);
    }

    pub fn reused(&self) -> u64 {
        self.storage.directory.lock().eviction().reused()
    }

    pub fn history(&self, digest: &Digest) -> u32 {
        self.storage.directory.lock().eviction().history(digest)
    }

    pub fn adopt_history(&self, digest: &Digest, history: u32) {
        self.storage.directory.lock().eviction_mut().adopt_history(digest, history);
    }

    pub fn stored_elsewhere(&self, hashes: &[u64]) -> Vec<(u64, u32)> {
        self.storage.directory.lock().eviction_mut().stored_elsewhere(hashes, self.clock.policy())
    }

    pub fn learned(&self) -> Vec<u8> {
        self.storage.directory.lock().eviction().learned()
    }

    pub fn learn_from(&self, peers: PeerObservations) {
        PooledDirectory(&mut self.storage.directory.lock()).learn_from(peers);
    }

    pub fn join(&self, level: Level, is_continued: IsContinued) {
        PooledDirectory(&mut self.storage.directory.lock()).join(level, is_continued);
    }

    pub fn end_waits(&self) {
        PooledDirectory(&mut self.storage.directory.lock()).end_waits();
    }

    pub fn changed_gaps(&self) -> BTreeSet<Digest> {
        PooledDirectory(&mut self.storage.directory.lock()).changed_gaps()
    }

    pub fn is_gap(&self, digest: &Digest) -> bool {
        PooledDirectory(&mut self.storage.directory.lock()).is_gap(digest)
    }

    pub fn eviction_cost(&self, bytes: u64) -> f32 {
        PooledDirectory(&mut self.storage.directory.lock()).eviction_cost(bytes, self.clock.policy())
    }

    pub fn recall(&self, histories: &[(u64, u32)]) {
        self.storage.directory.each(histories, |d, (hash, history)| PooledDirectory(d).recall(*hash, *history));
    }
}
