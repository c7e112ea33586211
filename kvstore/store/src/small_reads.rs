//! Reads small parts from NVMe in batches, past DRAM. One by one, their bookkeeping would cost more than their bytes.

use kvkeep_core::{Handle, PartMeta, TenantId};
use kvkeep_tiers::nvme::{MAX_SMALL_PART_BYTES, RecordBatch};

use super::BlockStore;
use super::get::PartRead;
use super::storage::expected;

/// Most parts, and most bytes, of a batch. Its pages fit into the cache of a core.
const MAX_BATCH_PARTS: usize = 128;
const MAX_BATCH_BYTES: u32 = 1 << 20;

/// The number of parts in each batch of a get with these sizes. `None`: the get should not use batches.
pub fn batch_len(sizes: &[u32]) -> Option<usize> {
    let largest =
        sizes.iter().max().filter(|largest| sizes.len() > 1 && (1..=MAX_SMALL_PART_BYTES).contains(largest))?;
    Some(((MAX_BATCH_BYTES / largest) as usize).min(MAX_BATCH_PARTS))
}

/// Reads those parts that are not to be loaded into DRAM. `deliver` gets the index and the verified bytes of each, and returns whether
/// it has used them. [`BlockStore::fetch`] must read the others.
pub async fn read_batch(
    store: &BlockStore,
    tenant: TenantId,
    handle: Handle,
    reads: &[PartRead],
    mut deliver: impl FnMut(usize, &PartMeta, &[u8]) -> bool,
) {
    let Some(nvme) = &store.storage.nvme else { return };
    let (found, places): (Vec<_>, Vec<_>) = {
        let directory = store.storage.directory.read();
        let find = |(index, read): (usize, &PartRead)| {
            let found = directory.locate(&read.id.digest, read.id.group, read.id.rank)?;
            let fits = found.len <= MAX_SMALL_PART_BYTES
                && read.bypasses_dram(handle, &found, store.config.nvme.promote_at_use);
            fits.then_some(((index, found), (found.place?, found.len)))
        };
        reads.iter().enumerate().filter_map(find).unzip()
    };
    if found.is_empty() {
        return;
    }
    let wanted_bytes = places.iter().map(|(_, len)| u64::from(*len)).sum();
    let _turn = store.promoter.turns.for_batch(tenant, found.len(), wanted_bytes).await;
    let mut parts = 0;
    let mut bytes = 0;
    let expect = |n: usize| expected(&found[n].1, reads[found[n].0].key.clone());
    RecordBatch::read(nvme, &places).await.decode(expect, |n, meta, part| {
        if deliver(found[n].0, meta, part) {
            parts += 1;
            bytes += part.len() as u64;
        }
    });
    if parts > 0 {
        store.counters.nvme_direct_reads.add(parts);
        store.counters.get_nvme_parts.add(parts);
        store.counters.nvme_read_bytes.add(bytes);
        store.counters.get_bytes.add(bytes);
        store.first_hit();
    }
}
