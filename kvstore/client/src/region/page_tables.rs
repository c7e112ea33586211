//! The memory of a GPU that pinned host memory needs for its page tables.

/// The page tables take 8 bytes for each 4 KiB that are pinned.
const PINNED_PER_TABLE_BYTE: u64 = 512;
/// They get at most this fraction of the memory that would otherwise be free, because an engine needs most of it at its peaks.
const TABLE_SHARE: u64 = 4;
/// They never leave less of the GPU's memory than this.
const MIN_FREE_BYTES: u64 = 256 << 20;
/// What an engine takes before it measures the free memory, and thus beyond its utilization: its context and NCCL's buffers.
const UNCOUNTED_BYTES: u64 = 1 << 30;
/// Direct copies are never worth more than half of a GPU.
const MIN_UTILIZATION_PERCENT: u64 = 50;

/// The page tables for this many bytes of pinned memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageTables(pub(crate) u64);

impl PageTables {
    /// Returns their size.
    pub(crate) fn bytes(self) -> u64 {
        self.0 / PINNED_PER_TABLE_BYTE
    }

    /// Returns how much of the GPU's memory must be free before the first byte is pinned.
    pub fn needed_bytes(self) -> u64 {
        self.bytes() + (self.bytes() * (TABLE_SHARE - 1)).max(MIN_FREE_BYTES)
    }

    /// Returns the highest `--gpu-memory-utilization` with which vLLM leaves that much of a GPU with this memory, in steps of 0.01.
    /// `None`: no sensible value does.
    pub fn utilization(self, gpu_bytes: u64) -> Option<f64> {
        let left = gpu_bytes.checked_sub(self.needed_bytes() + UNCOUNTED_BYTES)?;
        let percent = (u128::from(left) * 100 / u128::from(gpu_bytes)) as u64;
        (percent >= MIN_UTILIZATION_PERCENT).then(|| percent as f64 / 100.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_arena_or_a_smaller_gpu_needs_a_lower_utilization() {
        assert_eq!([1, 32, 640].map(|gib| PageTables(gib << 30).needed_bytes() >> 20), [258, 320, 5120]);
        let utilization = |arena_gib: u64, gpu_gib: u64| PageTables(arena_gib << 30).utilization(gpu_gib << 30);
        assert_eq!([utilization(128, 80), utilization(640, 80), utilization(640, 24)], [0.97, 0.92, 0.75].map(Some));
        assert_eq!([utilization(640, 8), utilization(1, 1), utilization(0, 0)], [None; 3]);
    }
}
