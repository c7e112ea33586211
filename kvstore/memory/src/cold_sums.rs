//! Checksums of bytes that are not in the cache. Their cost is the wait for memory, and a processor fetches several distant ranges
//! faster than a single one, so this reads four chunks side by side.

use kvkeep_core::SUM_CHUNK_BYTES;
use kvkeep_core::checksum::RunningSums;

/// The bytes that are read side by side. Shorter pieces are read in order.
pub const GROUP_BYTES: usize = CHUNKS * SUM_CHUNK_BYTES;
const CHUNKS: usize = 4;

/// Returns the checksums of a part.
pub fn cold_sums(part: &[u8]) -> RunningSums {
    let mut sums = RunningSums::default();
    add_cold(&mut sums, part);
    sums
}

/// Adds the next bytes of a part to its checksums.
pub fn add_cold(sums: &mut RunningSums, bytes: &[u8]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq") {
        let mut ahead = None::<std::array::IntoIter<u32, CHUNKS>>;
        sums.add_with(bytes.len(), |range, crc| {
            if range.len() == SUM_CHUNK_BYTES && ahead.as_ref().is_none_or(|ahead| ahead.len() == 0) {
                // SAFETY: the processor has the features.
                ahead = bytes[range.start..].first_chunk().map(|group| unsafe { interleaved::sums(group) }.into_iter());
            }
            ahead.as_mut().and_then(Iterator::next).unwrap_or_else(|| {
                let mut hasher = crc32fast::Hasher::new_with_initial(crc);
                hasher.update(&bytes[range]);
                hasher.finalize()
            })
        });
        return;
    }
    sums.add(bytes);
}

/// Folds each chunk as `summed_copy` does.
#[cfg(target_arch = "x86_64")]
mod interleaved {
    use std::arch::x86_64::{
        __m256i, _MM_HINT_T0, _mm_prefetch, _mm256_clmulepi64_epi128, _mm256_set_epi64x, _mm256_xor_si256,
    };
    use std::mem::transmute;

    use kvkeep_core::SUM_CHUNK_BYTES;

    use super::CHUNKS;
    use crate::folding::{crc_of, power_of_x};

    const STEP_BYTES: usize = 64;
    const STEPS: usize = SUM_CHUNK_BYTES / STEP_BYTES;
    const PREFETCH_STEPS: usize = 8;
    const FACTORS: [i64; 2] = [power_of_x(8 * STEP_BYTES + 32), power_of_x(8 * STEP_BYTES - 32)];

    #[target_feature(enable = "avx2,vpclmulqdq")]
    pub(super) fn sums(group: &[u8; CHUNKS * SUM_CHUNK_BYTES]) -> [u32; CHUNKS] {
        let (factors, steps) = (_mm256_set_epi64x(FACTORS[1], FACTORS[0], FACTORS[1], FACTORS[0]), group.as_chunks().0);
        // SAFETY: any bits are a valid vector.
        let read = |step: usize| unsafe { transmute::<[u8; STEP_BYTES], [__m256i; 2]>(steps[step]) };
        let fold = |earlier, next| {
            let low = _mm256_xor_si256(_mm256_clmulepi64_epi128::<0x00>(earlier, factors), next);
            _mm256_xor_si256(low, _mm256_clmulepi64_epi128::<0x11>(earlier, factors))
        };
        let mut folded: [_; CHUNKS] = std::array::from_fn(|chunk| read(chunk * STEPS));
        for [first, _] in &mut folded {
            *first = _mm256_xor_si256(*first, _mm256_set_epi64x(0, 0, 0, u32::MAX.into()));
        }
        for step in 1..STEPS {
            for (chunk, folded) in folded.iter_mut().enumerate() {
                let at = chunk * STEPS + step;
                _mm_prefetch::<_MM_HINT_T0>(steps.as_ptr().wrapping_add(at + PREFETCH_STEPS).cast());
                let next = read(at);
                *folded = [fold(folded[0], next[0]), fold(folded[1], next[1])];
            }
        }
        // SAFETY: any bits are valid bytes.
        folded.map(|folded| crc_of(&unsafe { transmute::<[__m256i; 2], [u8; STEP_BYTES]>(folded) }))
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{ChunkSums, SUM_CHUNK_BYTES};

    use super::*;

    #[test]
    fn the_checksums_are_right_for_any_length_and_alignment() {
        let bytes =
            Vec::from_iter((0..10 * SUM_CHUNK_BYTES as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8));
        for (shift, chunks, more) in [(0, 0, 1), (0, 3, 65_535), (0, 4, 0), (1, 4, 1), (31, 9, 777)] {
            let part = &bytes[shift..][..chunks * SUM_CHUNK_BYTES + more];
            assert_eq!(cold_sums(part).finish(), ChunkSums::of(part), "{shift} {chunks} {more}");
        }
    }

    #[test]
    fn pieces_of_any_size_give_the_checksums_of_the_whole() {
        let part = Vec::from_iter((0..1_000_003_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8));
        for piece in [4097, GROUP_BYTES - 1, GROUP_BYTES, GROUP_BYTES + 1, 400_003] {
            let mut sums = RunningSums::default();
            part.chunks(piece).for_each(|bytes| add_cold(&mut sums, bytes));
            assert_eq!(sums.finish(), ChunkSums::of(&part), "{piece}");
        }
    }
}
