//! Computes the sizes of a node whose tiers have a given number of blocks.
//!
//! DRAM is larger than these blocks, because a request needs memory for its own ones. The watermarks are one percent apart, and
//! the upper one corresponds to the given number. NVMe is full at the given number.

use anyhow::{Context, ensure};

use crate::blocks::disk_bytes;

/// Smallest DRAM tier of a node, in bytes.
const MIN_ARENA_BYTES: u64 = 64 << 20;
const MIN_NVME_BYTES: u64 = 64 << 20;
/// Size of a page.
const UNIT_BYTES: u64 = 4096;
/// Size of a slot's entry in the table of its extent.
const SLOT_ENTRY_BYTES: u64 = 256;
/// Space in arena files in addition to tables and slots.
const FILE_BYTES: u64 = 64 << 10;
/// Largest share that the watermarks can keep free, in percent.
const MAX_FREE_PERCENT: u64 = 74;

/// Settings of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// `dram.bytes`.
    pub dram_bytes: u64,
    /// `dram.low_watermark_percent`.
    pub low_watermark_percent: u64,
    /// `dram.high_watermark_percent`.
    pub high_watermark_percent: u64,
    /// `nvme.bytes`.
    pub nvme_bytes: u64,
}

impl Sizes {
    /// Returns the settings for this number of blocks in DRAM and on NVMe. A request has at most `request` blocks.
    ///
    /// # Errors
    /// A tier would be smaller than a node allows.
    pub fn of(dram: usize, nvme: usize, part_bytes: u64, request: usize) -> anyhow::Result<Self> {
        let slot = part_bytes.next_multiple_of(UNIT_BYTES);
        let kept = dram as u64 * slot + FILE_BYTES;
        // All slots of an extent have entries in its table.
        let tables = SLOT_ENTRY_BYTES as f64 / (slot + SLOT_ENTRY_BYTES) as f64;
        let arena = |free: u64| (kept as f64 / (1.0 - free as f64 / 100.0 - tables)) as u64;
        // The blocks of the next request arrive before others are evicted. Reads and reservations need some more memory.
        let passing = request as u64 * slot * 5 / 4;
        let low = (1..MAX_FREE_PERCENT).find(|free| {
            let arena = arena(*free);
            arena >= MIN_ARENA_BYTES && arena / 100 * free >= passing.min(kept)
        });
        let low = low.context("the DRAM tier would be too small: choose larger blocks (--part-bytes)")?;
        let nvme_bytes = nvme as u64 * disk_bytes(part_bytes as f64) as u64;
        ensure!(
            nvme_bytes >= MIN_NVME_BYTES,
            "{} blocks are too few for the smallest NVMe tier: choose larger blocks (--part-bytes)",
            nvme
        );
        Ok(Self {
            dram_bytes: arena(low).next_multiple_of(UNIT_BYTES),
            low_watermark_percent: low,
            high_watermark_percent: low + 1,
            nvme_bytes: nvme_bytes.next_multiple_of(UNIT_BYTES),
        })
    }

    /// Returns the configuration file.
    pub fn toml(&self) -> String {
        format!(
            "[dram]\nbytes = {}\nlow_watermark_percent = {}\nhigh_watermark_percent = {}\n\n[nvme]\nbytes = {}\ncodec = \"raw\"\n",
            self.dram_bytes, self.low_watermark_percent, self.high_watermark_percent, self.nvme_bytes
        )
    }

    /// Returns the free memory at which the node stops to evict in advance.
    pub fn free_bytes(&self) -> u64 {
        self.dram_bytes / 100 * self.low_watermark_percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = 16 << 10;

    #[test]
    fn the_wanted_blocks_fill_the_arena_up_to_the_watermark() {
        for (dram, request) in [(1839, 244), (1831, 1747), (100_000, 300)] {
            let sizes = Sizes::of(dram, 100_000, BLOCK, request).unwrap();
            let tables = sizes.dram_bytes / (BLOCK + SLOT_ENTRY_BYTES) * SLOT_ENTRY_BYTES;
            let blocks = (sizes.dram_bytes - sizes.free_bytes() - tables - FILE_BYTES) / BLOCK;
            assert!(blocks.abs_diff(dram as u64) <= dram as u64 / 200 + 1, "{blocks} for {dram}: {sizes:?}");
            assert!(sizes.dram_bytes >= MIN_ARENA_BYTES && sizes.high_watermark_percent <= 75);
            assert!(sizes.free_bytes() >= (request as u64 * BLOCK).min(dram as u64 * BLOCK));
        }
    }

    #[test]
    fn tiers_below_a_nodes_smallest_are_refused() {
        assert!(Sizes::of(10, 100_000, BLOCK, 10).is_err());
        assert!(Sizes::of(2000, 10, BLOCK, 10).is_err());
    }
}
