//! Checksums of bytes that are not in the cache. Their cost is the wait for memory, and a processor fetches several distant ranges
//! faster than a single one, so this reads four chunks side by side.

use kvkeep_core::SUM_CHUNK_BYTES;
use kvkeep_core::checksum::RunningSums;

use crate::peaks::add_cached;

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
    let mut peaks = sums.peaks;
    #[cfg(target_arch = "x86_64")]
    let sums_of = if peaks.is_some() {
        interleaved::available::<true>().next()
    } else {
        interleaved::available::<false>().next()
    };
    let mut ahead = None::<std::array::IntoIter<u32, CHUNKS>>;
    sums.add_with(bytes.len(), |range, crc| {
        #[cfg(target_arch = "x86_64")]
        if let Some(sums_of) = sums_of
            && range.len() == SUM_CHUNK_BYTES
            && ahead.as_ref().is_none_or(|ahead| ahead.len() == 0)
        {
            // SAFETY: the processor has the features.
            ahead = bytes[range.start..].first_chunk().map(|group| unsafe { sums_of(group, &mut peaks) }.into_iter());
        }
        ahead.as_mut().and_then(Iterator::next).unwrap_or_else(|| {
            let piece = &bytes[range];
            let mut hasher = crc32fast::Hasher::new_with_initial(crc);
            hasher.update(piece);
            add_cached(&mut peaks, piece.as_ptr().addr(), piece);
            hasher.finalize()
        })
    });
    sums.peaks = peaks;
}

/// Folds each chunk as `summed_copy` does.
#[cfg(target_arch = "x86_64")]
mod interleaved {
    use std::arch::x86_64::{
        __m128i, __m256i, _MM_HINT_T0, _mm_and_si128, _mm_clmulepi64_si128, _mm_max_epu8, _mm_prefetch, _mm_xor_si128,
        _mm256_and_si256, _mm256_clmulepi64_epi128, _mm256_max_epu8, _mm256_xor_si256,
    };
    use std::mem::transmute;

    use kvkeep_core::SUM_CHUNK_BYTES;
    use kvkeep_core::checksum::BytePeaks;

    use super::{CHUNKS, GROUP_BYTES};
    use crate::folding::{crc_of, power_of_x};
    use crate::peaks::{MAGNITUDE, add_lanes};

    const STEP_BYTES: usize = 64;
    const STEPS: usize = SUM_CHUNK_BYTES / STEP_BYTES;
    const PREFETCH_STEPS: usize = 8;
    const FACTORS: [i64; 2] = [power_of_x(8 * STEP_BYTES + 32), power_of_x(8 * STEP_BYTES - 32)];

    type GroupSums = unsafe fn(&[u8; GROUP_BYTES], &mut Option<BytePeaks>) -> [u32; CHUNKS];

    /// The functions that this processor can run, from the fastest on.
    pub(super) fn available<const PEAKS: bool>() -> impl Iterator<Item = GroupSums> {
        let has_avx2 = is_x86_feature_detected!("avx2");
        let has_narrow = is_x86_feature_detected!("pclmulqdq");
        let all: [(GroupSums, bool); 3] = [
            (wide::<PEAKS>, has_avx2 && is_x86_feature_detected!("vpclmulqdq")),
            (mixed::<PEAKS>, has_avx2 && has_narrow),
            (narrow::<PEAKS>, has_narrow),
        ];
        all.into_iter().filter_map(|(sums, is_available)| is_available.then_some(sums))
    }

    macro_rules! group_sums {
        ($name:ident, $features:literal, $vector:ty, $multiply:ident, $xor:ident; $lanes:ty, $and:ident, $max:ident) => {
            #[target_feature(enable = $features)]
            fn $name<const PEAKS: bool>(group: &[u8; GROUP_BYTES], peaks: &mut Option<BytePeaks>) -> [u32; CHUNKS] {
                const LANES: usize = size_of::<$lanes>();
                type Step = [$vector; STEP_BYTES / size_of::<$vector>()];
                let steps = group.as_chunks::<STEP_BYTES>().0;
                // SAFETY: any bits are valid vectors and bytes.
                unsafe {
                    let factors = transmute::<[[i64; 2]; size_of::<$vector>() / 16], $vector>([FACTORS; _]);
                    let magnitude = transmute::<[u8; LANES], $lanes>([MAGNITUDE; _]);
                    let mut largest = transmute::<[u8; LANES], $lanes>([0; _]);
                    let mut watch = |at: usize| {
                        if PEAKS {
                            for bytes in transmute::<[u8; STEP_BYTES], [$lanes; STEP_BYTES / LANES]>(steps[at]) {
                                largest = $max(largest, $and(bytes, magnitude));
                            }
                        }
                    };
                    (0..CHUNKS).for_each(|chunk| watch(chunk * STEPS));
                    let mut folded: [Step; CHUNKS] = std::array::from_fn(|chunk| {
                        let mut first = steps[chunk * STEPS];
                        first[..4].iter_mut().for_each(|byte| *byte = !*byte);
                        transmute::<[u8; STEP_BYTES], Step>(first)
                    });
                    for step in 1..STEPS {
                        for (chunk, folded) in folded.iter_mut().enumerate() {
                            let at = chunk * STEPS + step;
                            _mm_prefetch::<_MM_HINT_T0>(steps.as_ptr().wrapping_add(at + PREFETCH_STEPS).cast());
                            watch(at);
                            for (folded, next) in folded.iter_mut().zip(transmute::<[u8; STEP_BYTES], Step>(steps[at]))
                            {
                                let low = $xor($multiply::<0x00>(*folded, factors), next);
                                *folded = $xor(low, $multiply::<0x11>(*folded, factors));
                            }
                        }
                    }
                    if PEAKS && let Some(peaks) = peaks {
                        let lanes = transmute::<$lanes, [u8; LANES]>(largest);
                        add_lanes(peaks, group.as_ptr().addr(), &lanes, GROUP_BYTES);
                    }
                    folded.map(|folded| crc_of(&transmute::<Step, [u8; STEP_BYTES]>(folded)))
                }
            }
        };
    }

    group_sums!(wide, "avx2,vpclmulqdq", __m256i, _mm256_clmulepi64_epi128, _mm256_xor_si256;
        __m256i, _mm256_and_si256, _mm256_max_epu8);
    group_sums!(mixed, "avx2,pclmulqdq", __m128i, _mm_clmulepi64_si128, _mm_xor_si128;
        __m256i, _mm256_and_si256, _mm256_max_epu8);
    group_sums!(narrow, "pclmulqdq", __m128i, _mm_clmulepi64_si128, _mm_xor_si128; __m128i, _mm_and_si128, _mm_max_epu8);
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{ChunkSums, SUM_CHUNK_BYTES};

    use super::*;
    use crate::peaks::{expected, parts_with_one_peak};

    #[test]
    fn every_loop_finds_a_peak_anywhere() {
        for (n, part) in parts_with_one_peak().enumerate() {
            let part = &part[n % 4..];
            let mut sums = RunningSums::with_peaks(true);
            add_cold(&mut sums, part);
            assert_eq!(sums.peaks, expected(part), "{n}");
            #[cfg(target_arch = "x86_64")]
            for sums_of in interleaved::available::<true>() {
                let mut peaks = expected(&[]);
                // SAFETY: the processor has the features.
                unsafe { sums_of(part.first_chunk().unwrap(), &mut peaks) };
                assert_eq!(peaks, expected(&part[..GROUP_BYTES]), "{n}");
            }
        }
    }

    #[test]
    fn the_checksums_are_right_for_any_length_and_alignment() {
        let bytes =
            Vec::from_iter((0..10 * SUM_CHUNK_BYTES as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8));
        for (shift, chunks, more) in [(0, 0, 1), (0, 3, 65_535), (0, 4, 0), (1, 4, 1), (31, 9, 777)] {
            let part = &bytes[shift..][..chunks * SUM_CHUNK_BYTES + more];
            assert_eq!(cold_sums(part).finish(), ChunkSums::of(part), "{shift} {chunks} {more}");
        }
        #[cfg(target_arch = "x86_64")]
        for sums_of in interleaved::available::<false>().chain(interleaved::available::<true>()) {
            let group = bytes[1..].first_chunk().unwrap();
            // SAFETY: the processor has the features.
            assert_eq!(unsafe { sums_of(group, &mut None) }, ChunkSums::of(group).as_slice());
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
