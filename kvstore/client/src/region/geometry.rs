//! The memory layout of an engine's blocks: converts block ids into memory slices.

use super::{MemorySlice, Runs};
use crate::error::{Error, Result};

/// Maximum number of blocks of one geometry. Block ids of engines have 31 bits.
pub const MAX_BLOCKS: u32 = 1 << 31;

/// The memory of an engine's KV blocks: the position of block 0 in each area, and the distance between two blocks.
///
/// An area is an allocation, or part of one, that has a piece of every block, such as the keys of one layer or the
/// values of all layers. Its base is the [`MemorySlice`] of block 0 in it: one run, or one run per layer
/// ([`Region::strided`](super::Region::strided)).
///
/// ```
/// # use kvkeep_client::{Geometry, Region};
/// # fn main() -> kvkeep_client::Result<()> {
/// // 32 layers with 1,000 blocks of 4 KiB each. The keys are in the first half of the region, the values in the second.
/// let (run, layers, blocks) = (4096, 32, 1000);
/// let half = layers * blocks * run;
/// let region = Region::new(2 * half)?;
/// // SAFETY: a block is given to one call at a time.
/// let geometry = unsafe {
///     let keys = region.strided(0, run, blocks * run, layers as u32);
///     let values = region.strided(half, run, blocks * run, layers as u32);
///     Geometry::new([(keys, run as u64), (values, run as u64)], blocks as u32)?
/// };
/// assert_eq!(geometry.part_bytes(), 2 * 32 * 4096);
/// let slices = geometry.slices(&[7, 999])?;
/// # assert_eq!(slices.len(), 2);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Geometry {
    /// The slice of block 0 in each area, and the distance between two blocks, in bytes.
    areas: Vec<(MemorySlice, u64)>,
    blocks: u32,
    part_bytes: u64,
}

impl Geometry {
    /// Creates a geometry. Each area has the slice of block 0 and the distance to the next block, in bytes. The areas
    /// are in the order in which their pieces form a block. The block ids are 0 to `blocks - 1`.
    ///
    /// # Errors
    /// `invalid_argument` if there is no area or no block, if blocks overlap, or if the last block is outside of its
    /// region.
    ///
    /// # Safety
    /// The rules of [`Region::slice`](super::Region::slice) apply to every slice that this geometry returns. Until each
    /// call with the slice has been answered and is not in doubt, nobody else may read the bytes that a get fills, or
    /// write the bytes that a get fills or a put reads.
    pub unsafe fn new(areas: impl IntoIterator<Item = (MemorySlice, u64)>, blocks: u32) -> Result<Self> {
        let areas: Vec<_> = areas.into_iter().collect();
        if areas.is_empty() || blocks == 0 || blocks > MAX_BLOCKS {
            return Err(Error::invalid("a geometry needs an area and 1 to 2^31 blocks").with("blocks", blocks));
        }
        for (n, (base, stride)) in areas.iter().enumerate() {
            for (region, runs) in &base.runs {
                let fits = last_end(runs, *stride, blocks).is_some_and(|end| end <= region.len() as u64);
                if !fits || !are_apart(runs, *stride, blocks) {
                    return Err(Error::invalid("the blocks of an area overlap, or are outside of its region")
                        .with("area", n)
                        .with("run_bytes", runs.bytes)
                        .with("runs", runs.count)
                        .with("block_stride", stride)
                        .with("blocks", blocks)
                        .with("region_bytes", region.len()));
                }
            }
        }
        let part_bytes = areas.iter().map(|(base, _)| base.bytes).sum();
        Ok(Self { areas, blocks, part_bytes })
    }

    /// Returns the number of blocks.
    pub fn blocks(&self) -> u32 {
        self.blocks
    }

    /// Returns the size of one block in all areas, in bytes.
    pub fn part_bytes(&self) -> u64 {
        self.part_bytes
    }

    /// Returns the memory of a block.
    ///
    /// # Errors
    /// `invalid_argument` if there is no such block.
    pub fn slice(&self, block: u32) -> Result<MemorySlice> {
        if block >= self.blocks {
            return Err(Error::invalid("there is no such block").with("block", block).with("blocks", self.blocks));
        }
        let runs = self.areas.iter().flat_map(|(base, stride)| {
            let ahead = u64::from(block) * stride;
            base.runs.iter().map(move |(region, r)| (region.clone(), Runs { offset: r.offset + ahead, ..*r }))
        });
        Ok(MemorySlice { runs: runs.collect(), bytes: self.part_bytes, values: None })
    }

    /// Returns the memory of several blocks in their order.
    ///
    /// # Errors
    /// See [`Self::slice`].
    pub fn slices(&self, blocks: &[u32]) -> Result<Vec<MemorySlice>> {
        blocks.iter().map(|block| self.slice(*block)).collect()
    }
}

/// Returns the end of the last run of the last block. `None` if it overflows.
fn last_end(runs: &Runs, stride: u64, blocks: u32) -> Option<u64> {
    let before = stride.checked_mul(u64::from(blocks - 1))?.checked_add(runs.offset)?;
    before.checked_add(span(runs)?)
}

/// Returns the distance from the start of a block's first run to the end of its last one.
fn span(runs: &Runs) -> Option<u64> {
    runs.stride.checked_mul(u64::from(runs.count.saturating_sub(1)))?.checked_add(runs.bytes)
}

/// Whether no two blocks overlap. Either all blocks of a layer come before the next layer, or all layers of a block
/// come before the next block.
fn are_apart(runs: &Runs, stride: u64, blocks: u32) -> bool {
    let by_layer = || {
        let one_layer = stride.checked_mul(u64::from(blocks - 1)).and_then(|all| all.checked_add(runs.bytes));
        stride >= runs.bytes && (runs.count == 1 || one_layer.is_some_and(|bytes| runs.stride >= bytes))
    };
    let by_part = || span(runs).is_some_and(|bytes| stride >= bytes);
    blocks == 1 || by_layer() || by_part()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::Region;

    /// Writes the number of each block through its slice and compares the region with the expected bytes.
    #[test]
    fn blocks_lie_where_layers_and_strides_say_and_never_on_each_other() {
        const RUN: usize = 64;
        const LAYERS: usize = 3;
        const BLOCKS: usize = 5;
        let region = Region::new(4 * LAYERS * BLOCKS * RUN).unwrap();
        let values = LAYERS * BLOCKS * RUN;
        // SAFETY: nobody else uses the region.
        let geometry = unsafe {
            let by_layer = region.strided(0, RUN, BLOCKS * RUN, LAYERS as u32);
            let by_part = region.strided(values, RUN, RUN, LAYERS as u32);
            Geometry::new([(by_layer, RUN as u64), (by_part, (LAYERS * RUN) as u64)], BLOCKS as u32).unwrap()
        };
        assert_eq!((geometry.part_bytes(), geometry.blocks()), (2 * 3 * 64, 5));
        let mut expected = vec![0; region.len()];
        for (block, buffer) in geometry.slices(&[0, 1, 2, 3, 4]).unwrap().iter().enumerate() {
            for (region, at, len) in buffer.pieces(0, buffer.len()) {
                let mut there = vec![0; len];
                region.read(at, &mut there);
                assert!(there.iter().all(|b| *b == 0), "another block lies there");
                region.write(at, &vec![block as u8 + 1; len]);
            }
            for layer in 0..LAYERS {
                expected[(layer * BLOCKS + block) * RUN..][..RUN].fill(block as u8 + 1);
                expected[values + (block * LAYERS + layer) * RUN..][..RUN].fill(block as u8 + 1);
            }
        }
        let mut bytes = vec![0; region.len()];
        region.read(0, &mut bytes);
        assert!(bytes == expected);
    }

    #[test]
    fn what_does_not_fit_or_overlaps_is_refused() {
        let region = Region::new(4096).unwrap();
        // SAFETY: the slices are not used.
        let of = |bytes, layer, layers, stride, blocks| unsafe {
            Geometry::new([(region.strided(0, bytes, layer, layers), stride)], blocks)
        };
        assert!(of(1024, 1024, 1, 1024, 4).is_ok());
        assert!(of(1024, 1024, 1, 1024, 5).is_err(), "the last block lies outside");
        assert!(of(1024, 1024, 1, 512, 2).is_err(), "blocks overlap");
        assert!(of(512, 1024, 2, 512, 2).is_ok());
        assert!(of(512, 1024, 2, 512, 3).is_err(), "a block lies on the next layer of another");
        assert!(of(512, 512, 2, 1024, 4).is_ok());
        assert!(of(512, 512, 2, u64::MAX, 4).is_err());
        assert!(of(512, 512, 1, 512, 0).is_err());
        let geometry = of(1024, 1024, 1, 1024, 4).unwrap();
        assert!(geometry.slice(4).unwrap_err().to_string().contains("no such block"));
        // SAFETY: as above.
        assert!(unsafe { Geometry::new([], 1) }.is_err());
    }
}
