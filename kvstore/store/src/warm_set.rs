//! The warm set: the blocks that were in DRAM at a clean stop. They are loaded again after the start, hottest first, with a
//! limited bandwidth.
//!
//! ```text
//! | at | size | field                                                   |
//! |----|------|---------------------------------------------------------|
//! |  0 |  4   | magic `KVW1`                                            |
//! |  4 |  4   | crc32 of the rest, little-endian                        |
//! |  8 | 24 n | per block, hottest first: digest 16, namespace u32,     |
//! |    |      | weights version u32, little-endian                      |
//! ```
//! The file is only an optimization: if it is damaged or missing, the node starts with an empty DRAM tier.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use kvkeep_core::{Digest, Handle, NamespaceId, WeightsVersion};
use kvkeep_rate::RateBudget;

use super::config::StoreConfig;
use super::namespaces::Views;
use super::promotion::Promoter;
use super::storage::Storage;
use super::tasks::Tasks;
use super::{Caller, files};

const MAGIC: &[u8; 4] = b"KVW1";
const ENTRY_BYTES: usize = 24;
/// Most blocks in the list.
const MAX_BLOCKS: usize = 1 << 22;

/// Name of the file in the data folder.
const FILE: &str = "warm-set";

/// Reads and removes the list of the last run. `None`: there is none, or it cannot be read. Blocks.
fn take(data_dir: &Path) -> Option<Vec<(Digest, Handle)>> {
    let path = data_dir.join(FILE);
    let read = files::read(&path, 8 + (MAX_BLOCKS * ENTRY_BYTES) as u64)?;
    let _ = fs::remove_file(&path);
    let list = read.ok().and_then(|bytes| decode(&bytes));
    if list.is_none() {
        tracing::warn!(path = %path.display(), "the warm set is damaged: starting with an empty DRAM tier");
    }
    list
}

/// Encodes a list.
fn encode(list: &[(Digest, Handle)]) -> Vec<u8> {
    let mut body = Vec::with_capacity(list.len() * ENTRY_BYTES);
    for (digest, handle) in list {
        body.extend_from_slice(digest.as_bytes());
        body.extend_from_slice(&handle.namespace.0.to_le_bytes());
        body.extend_from_slice(&handle.weights_version.0.to_le_bytes());
    }
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    out.extend_from_slice(&body);
    out
}

/// Decodes a list. `None`: it is damaged.
fn decode(bytes: &[u8]) -> Option<Vec<(Digest, Handle)>> {
    let (head, body) = bytes.split_first_chunk::<8>()?;
    let (entries, []) = body.as_chunks::<ENTRY_BYTES>() else { return None };
    if head[..4] != *MAGIC || head[4..] != crc32fast::hash(body).to_le_bytes() {
        return None;
    }
    let entry = |[digest @ .., n0, n1, n2, n3, w0, w1, w2, w3]: &[u8; ENTRY_BYTES]| {
        let namespace = NamespaceId(u32::from_le_bytes([*n0, *n1, *n2, *n3]));
        let weights_version = WeightsVersion(u32::from_le_bytes([*w0, *w1, *w2, *w3]));
        Some((Digest::from_slice(digest).ok()?, Handle { namespace, weights_version }))
    };
    entries.iter().map(entry).collect()
}

/// Saves the warm set at a stop, and loads it after a start.
pub(super) struct WarmSet {
    storage: Arc<Storage>,
    views: Arc<Views>,
    promoter: Arc<Promoter>,
    data_dir: PathBuf,
    bytes_per_s: u64,
    high_watermark_percent: u8,
}

impl WarmSet {
    pub(super) fn new(
        storage: &Arc<Storage>,
        views: &Arc<Views>,
        promoter: &Arc<Promoter>,
        config: &StoreConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            views: Arc::clone(views),
            promoter: Arc::clone(promoter),
            data_dir: config.data_dir.clone(),
            bytes_per_s: config.nvme.warm_bytes_per_s.0,
            high_watermark_percent: config.dram.high_watermark_percent,
        })
    }

    /// Starts to load the list of the last run.
    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn(Arc::clone(self).load(tasks.clone()));
    }

    /// Writes the list at a clean stop. Blocks.
    pub(super) fn save(&self) {
        let list: Vec<_> = {
            let directory = self.storage.directory.lock();
            let hottest = directory.eviction().hottest(kvkeep_core::directory::Level::Upper, MAX_BLOCKS);
            hottest.into_iter().filter_map(|d| Some((d, directory.view(&d)?.handle))).collect()
        };
        let path = self.data_dir.join(FILE);
        if let Err(error) = files::replace(&path, &encode(&list)) {
            tracing::warn!(path = %path.display(), %error, "the warm set was not written: the next start begins with an empty DRAM tier");
        }
    }

    /// Loads the blocks of the list in the background, until the arena reaches its watermark.
    async fn load(self: Arc<Self>, tasks: Tasks) {
        let data_dir = self.data_dir.clone();
        let Ok(Some(list)) = tokio::task::spawn_blocking(move || take(&data_dir)).await else { return };
        if self.bytes_per_s == 0 {
            return;
        }
        let budget = RateBudget::new(self.bytes_per_s);
        let (start, mut moved, mut parts_back) = (Instant::now(), 0u64, 0u64);
        for (digest, handle) in list {
            let usage = self.storage.arena.space();
            let reserve = usage.capacity_bytes / 100 * u64::from(self.high_watermark_percent);
            if tasks.stopping().is_cancelled() || usage.free_bytes <= reserve {
                break;
            }
            let Some(namespace) = self.views.any(handle.namespace) else { continue };
            let caller = Caller::node(namespace.tenant);
            for found in self.storage.located(&digest).into_iter().filter(|part| part.slot.is_none()) {
                moved += u64::from(found.len);
                parts_back += 1;
                self.promoter.read_up(caller, &found, None).await;
                tasks.pace(&budget, u64::from(found.len)).await;
            }
        }
        tracing::info!(
            parts = parts_back,
            bytes = moved,
            seconds = start.elapsed().as_secs_f64(),
            "the warm set was loaded"
        );
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{DigestKey, KeyDomain};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_list_comes_back_as_it_was_and_a_changed_byte_is_noticed() {
        let handle = Handle { namespace: NamespaceId(3), weights_version: WeightsVersion(7) };
        let list: Vec<_> =
            (0..5u8).map(|i| (DigestKey::from_bytes([1; 16]).digest(KeyDomain(0), handle, &[i]), handle)).collect();
        let good = encode(&list);
        assert_eq!(decode(&good).unwrap(), list);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None, "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode(&bytes);
        }
    }
}
