//! Writes parts that arrive over a socket into regions.

use bytes::Bytes;

use super::assembly::{PartSink, ReadBuffer};
use crate::region::MemorySlice;

/// Writes parts that arrive over a socket into the slices of a region.
pub(crate) struct RegionSink<'a>(pub(crate) &'a [MemorySlice]);

impl PartSink for RegionSink<'_> {
    fn fits(&mut self, item: usize, total: u64) -> bool {
        self.0[item].len() >= total
    }

    fn slices(&self) -> Option<&[MemorySlice]> {
        Some(self.0)
    }

    fn buffer(&mut self, item: usize, at: u64, _total: u64, len: usize) -> Option<ReadBuffer<'_>> {
        let mut pieces = self.0[item].pieces(at, len as u64);
        match (pieces.next(), pieces.next()) {
            (Some((region, offset, bytes)), None) if bytes == len => {
                // SAFETY: the creator of the slice promised that only this call uses its bytes until the answer, and
                // this call fills one piece at a time.
                Some(ReadBuffer::Slice(unsafe { region.memory().slice_mut(offset, len) }))
            }
            _ => None,
        }
    }

    fn write(&mut self, item: usize, at: u64, chunk: Bytes) {
        let mut rest = &chunk[..];
        for (region, offset, len) in self.0[item].pieces(at, chunk.len() as u64) {
            let (head, tail) = rest.split_at(len);
            region.memory().copy_in(offset, head);
            rest = tail;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::Region;

    #[test]
    fn a_block_in_pieces_lands_where_its_runs_are() {
        let region = Region::new(1 << 16).unwrap();
        // SAFETY: nobody else uses the region.
        let buffer = unsafe { region.strided(100, 10, 50, 3).and(region.slice(1000, 7)) };
        assert_eq!((buffer.len(), buffer.run_count()), (37, 4));
        let block: Vec<u8> = (1..=37).collect();
        let buffers = [buffer];
        let mut sink = RegionSink(&buffers);
        sink.write(0, 0, Bytes::copy_from_slice(&block[..15]));
        sink.write(0, 15, Bytes::copy_from_slice(&block[15..]));
        assert!(buffers[0].copy_out()[..] == block[..]);
        let mut at = [0; 10];
        region.read(150, &mut at);
        assert_eq!(at[..], block[10..20]);
        assert!(sink.buffer(0, 5, 37, 10).is_none(), "it crosses two runs");
        assert!(matches!(sink.buffer(0, 10, 37, 10), Some(ReadBuffer::Slice(s)) if s.len() == 10));
    }
}
