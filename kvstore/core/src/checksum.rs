//! Checksums of a part: one crc32 (IEEE) per 64 KiB, computed at commit and stored with the part.
//!
//! The receiver verifies them (`client_verifies`), and those of a put follow its bytes. A pass before sending would miss the
//! CPU cache, and take about a sixth of the CPU time of a TCP transfer. In return, a damaged copy in DRAM costs a second get,
//! in which the server verifies and quarantines it.

/// Bytes covered by one checksum.
pub const SUM_CHUNK_BYTES: usize = 64 * 1024;

/// The checksums of one part, in order. The last one covers the remaining bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkSums(Box<[u32]>);

impl ChunkSums {
    /// Computes the checksums of `bytes` in one pass.
    pub fn of(bytes: &[u8]) -> Self {
        Self(bytes.chunks(SUM_CHUNK_BYTES).map(crc32fast::hash).collect())
    }

    /// Takes checksums that were stored or sent.
    pub fn from_slice(sums: &[u32]) -> Self {
        Self(sums.into())
    }

    /// Number of checksums of a part of `len` bytes.
    pub const fn count_for(len: usize) -> usize {
        len.div_ceil(SUM_CHUNK_BYTES)
    }

    /// Size of the checksums of a part of `len` bytes.
    pub const fn bytes_for(len: usize) -> usize {
        Self::count_for(len) * size_of::<u32>()
    }

    /// Copies the checksums, each as 4 bytes in little-endian order.
    pub fn to_le_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|sum| sum.to_le_bytes()).collect()
    }

    /// The checksums.
    pub fn as_slice(&self) -> &[u32] {
        &self.0
    }

    /// The first chunk of `bytes` with a wrong checksum, if any. `bytes` starts at chunk `first` of the part and ends at a
    /// chunk boundary or at the end of the part. A missing checksum counts as wrong.
    pub fn first_mismatch(&self, first: usize, bytes: &[u8]) -> Option<usize> {
        bytes
            .chunks(SUM_CHUNK_BYTES)
            .enumerate()
            .find(|(i, chunk)| self.0.get(first + i) != Some(&crc32fast::hash(chunk)))
            .map(|(i, _)| first + i)
    }

    /// Whether `bytes`, a whole part, has these checksums.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        self.0.len() == Self::count_for(bytes.len()) && self.first_mismatch(0, bytes).is_none()
    }
}

/// The largest bytes of some memory, without their sign bits. They show whether it can contain a floating-point value that is not
/// finite, whatever its type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BytePeaks {
    /// For each address modulo 8.
    pub largest: [u8; 8],
    /// The number of bytes that were examined.
    pub bytes: usize,
}

/// Computes the checksums of a part that arrives in pieces.
#[derive(Clone, Debug, Default)]
pub struct RunningSums {
    whole: Vec<u32>,
    open: u32,
    /// Bytes in `open`.
    open_bytes: usize,
    /// If set, the functions of `kvkeep_memory` also collect these in the same pass. [`Self::add`] does not.
    pub peaks: Option<BytePeaks>,
}

impl RunningSums {
    /// Begins a part, with or without [`Self::peaks`].
    pub fn with_peaks(is_wanted: bool) -> Self {
        Self { peaks: is_wanted.then(BytePeaks::default), ..Self::default() }
    }

    /// Adds the next bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        self.add_with(bytes.len(), |range, crc| {
            let mut hasher = crc32fast::Hasher::new_with_initial(crc);
            hasher.update(&bytes[range]);
            hasher.finalize()
        });
    }

    /// Adds the next `len` bytes through `continued`, which gets a range of them within one chunk and the CRC-32 of that chunk so
    /// far, and returns the CRC-32 that includes the range.
    pub fn add_with(&mut self, len: usize, mut continued: impl FnMut(std::ops::Range<usize>, u32) -> u32) {
        let mut at = 0;
        while at < len {
            let end = len.min(at + SUM_CHUNK_BYTES - self.open_bytes);
            self.open = continued(at..end, self.open);
            self.open_bytes += end - at;
            at = end;
            if self.open_bytes == SUM_CHUNK_BYTES {
                self.close();
            }
        }
    }

    fn close(&mut self) {
        self.whole.push(std::mem::take(&mut self.open));
        self.open_bytes = 0;
    }

    /// The checksums of all bytes that were added.
    pub fn finish(mut self) -> ChunkSums {
        if self.open_bytes > 0 {
            self.close();
        }
        ChunkSums(self.whole.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_in_pieces_have_the_sums_of_the_whole() {
        let bytes: Vec<u8> = (0..3 * SUM_CHUNK_BYTES + 77).map(|i| (i * 31 % 251) as u8).collect();
        for piece in [1000, SUM_CHUNK_BYTES - 1, SUM_CHUNK_BYTES, 2 * SUM_CHUNK_BYTES + 1, bytes.len()] {
            let mut sums = RunningSums::default();
            bytes.chunks(piece).for_each(|some| sums.add(some));
            assert_eq!(sums.finish(), ChunkSums::of(&bytes), "{piece}");
        }
        assert_eq!(RunningSums::default().finish(), ChunkSums::of(&[]));
    }

    #[test]
    fn a_flipped_bit_is_found_in_its_chunk() {
        let mut bytes = vec![3u8; 2 * SUM_CHUNK_BYTES + 5];
        let sums = ChunkSums::of(&bytes);
        assert_eq!(sums.as_slice().len(), 3);
        assert!(sums.matches(&bytes));
        bytes[SUM_CHUNK_BYTES + 9] ^= 1;
        assert_eq!(sums.first_mismatch(0, &bytes), Some(1));
        assert_eq!(sums.first_mismatch(2, &bytes[2 * SUM_CHUNK_BYTES..]), None);
        assert!(!sums.matches(&bytes[..SUM_CHUNK_BYTES]));
    }
}
