//! The memory that the paths of `peers` copy from and to.

use std::sync::Arc;

use bytes::Bytes;
use kvkeep_core::ChunkSums;
use memmap2::MmapMut;
use parking_lot::Mutex;

use super::{BLOCK_BYTES, BLOCKS};
use crate::part_bytes::{Seed, fill};

/// Returns memory that begins at a page and has been touched. If the buffers of a socket and of the program are 16 bytes apart, the
/// copies of the kernel take 1.5 times the CPU time (measured on Zen 4).
pub fn pages(len: usize) -> MmapMut {
    let mut pages = MmapMut::map_anon(len).expect("there is memory for the buffers");
    pages.fill(1);
    pages
}

/// The blocks that are put, and as much memory for gets.
pub struct Memory {
    source: Bytes,
    /// Checksums of each block.
    pub sums: Vec<ChunkSums>,
    /// Memory for each block that a get returns.
    pub landing: Vec<Mutex<MmapMut>>,
}

impl Memory {
    /// Fills the memory. It has the same contents in every process.
    pub fn new() -> Arc<Self> {
        let mut source = pages(BLOCKS * BLOCK_BYTES);
        source.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().zip(0..).for_each(|(block, n)| fill(Seed::nth(n), block));
        let sums = source.chunks(BLOCK_BYTES).map(ChunkSums::of).collect();
        let landing = (0..BLOCKS).map(|_| Mutex::new(pages(BLOCK_BYTES))).collect();
        Arc::new(Self { source: Bytes::from_owner(source), sums, landing })
    }

    /// Returns block `n`.
    pub fn block(&self, n: usize) -> Bytes {
        self.source.slice(n * BLOCK_BYTES..(n + 1) * BLOCK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_begin_where_pages_do() {
        let mut pages = pages(5000);
        assert_eq!((pages.len(), pages.as_ptr().addr() % 4096), (5000, 0));
        pages[4999] = 7;
        assert_eq!(pages.last(), Some(&7));
    }
}
