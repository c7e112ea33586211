//! Computes a CRC with carry-less multiplication during a copy: the inner loop of [`crate::summed_copy`] on x86-64.
//!
//! A CRC is the remainder of a polynomial. Multiplying 128 bytes by a power of x moves them onto the next 128 without changing that
//! remainder, so a whole range folds into 128 bytes with the same CRC.

use std::arch::x86_64::{
    __m128i, __m256i, _MM_HINT_T1, _mm_and_si128, _mm_clmulepi64_si128, _mm_max_epu8, _mm_prefetch, _mm_sfence,
    _mm_stream_si128, _mm_xor_si128, _mm256_and_si256, _mm256_clmulepi64_epi128, _mm256_max_epu8, _mm256_stream_si256,
    _mm256_xor_si256,
};
use std::mem::transmute;

use kvkeep_core::SUM_CHUNK_BYTES;
use kvkeep_core::checksum::BytePeaks;

use crate::copy::prefetch_step;
use crate::peaks::{MAGNITUDE, add_lanes};

pub(crate) const STEP_BYTES: usize = 128;
/// The hardware prefetcher stops at the end of each page of 4 KiB. Several ranges side by side hide that pause by themselves.
const PREFETCH_BYTES: usize = 4096;
/// The factors for the first and the second half of 16 bytes.
const FACTORS: [i64; 2] = [power_of_x(8 * STEP_BYTES + 32), power_of_x(8 * STEP_BYTES - 32)];

/// x^n modulo the polynomial of CRC-32, in the reversed order of bits that the multiplication needs.
pub(crate) const fn power_of_x(n: usize) -> i64 {
    let mut power = 1_u32 << 31;
    let mut done = 0;
    while done < n {
        power = (power >> 1) ^ if power & 1 == 1 { 0xedb8_8320 } else { 0 };
        done += 1;
    }
    (power as i64) << 1
}

/// Returns the CRC of the range that was folded into these bytes.
pub(crate) fn crc_of(folded: &[u8]) -> u32 {
    // The hasher inverts this value, and so begins with nothing.
    let mut hasher = crc32fast::Hasher::new_with_initial(u32::MAX);
    hasher.update(folded);
    hasher.finalize()
}

macro_rules! folding_copy {
    ($name:ident, $features:literal, $vector:ty, $stream:ident, $multiply:ident, $xor:ident; $and:ident, $max:ident) => {
        /// Copies the first `len` bytes of `N` consecutive chunks side by side, and continues the CRC of each. `STREAMS`: with
        /// non-temporal stores. `PEAKS`: also collects those.
        ///
        /// # Safety
        /// As [`crate::copy::copy_cold_raw`] for each range. `to` is aligned to 32 bytes, and `len` is a positive multiple of
        /// [`STEP_BYTES`].
        #[target_feature(enable = $features)]
        pub(crate) unsafe fn $name<const N: usize, const STREAMS: bool, const PEAKS: bool>(
            to: *mut u8,
            from: *const u8,
            len: usize,
            crcs: [u32; N],
            peaks: &mut Option<BytePeaks>,
        ) -> [u32; N] {
            type Lanes = [u8; size_of::<$vector>()];
            type Step = [$vector; STEP_BYTES / size_of::<$vector>()];
            // SAFETY: any bits are valid vectors and bytes. The caller guarantees the rest.
            unsafe {
                let factors = transmute::<[[i64; 2]; size_of::<$vector>() / 16], $vector>([FACTORS; _]);
                // What the earlier bytes contribute to the next 128.
                let mut carried = crcs.map(|crc| {
                    transmute::<[u32; STEP_BYTES / 4], Step>(std::array::from_fn(|n| if n == 0 { !crc } else { 0 }))
                });
                let magnitude = transmute::<Lanes, $vector>([MAGNITUDE; _]);
                let mut largest = transmute::<Lanes, $vector>([0; _]);
                let mut copy = |at: usize, n: usize| {
                    let bytes = from.add(at).cast::<$vector>().add(n).read_unaligned();
                    let to = to.add(at).cast::<$vector>().add(n);
                    if STREAMS {
                        $stream(to, bytes)
                    } else {
                        // Otherwise the compiler may turn the copy into a second read of the source.
                        to.write_volatile(bytes)
                    }
                    if PEAKS {
                        largest = $max(largest, $and(bytes, magnitude));
                    }
                    bytes
                };
                let last = len - STEP_BYTES;
                for at in (0..last).step_by(STEP_BYTES) {
                    if !STREAMS {
                        prefetch_step(to.add(at), from.add(at));
                    } else if N == 1 {
                        _mm_prefetch::<_MM_HINT_T1>(from.wrapping_add(at + PREFETCH_BYTES).cast());
                        _mm_prefetch::<_MM_HINT_T1>(from.wrapping_add(at + PREFETCH_BYTES + 64).cast());
                    }
                    for (chunk, step) in carried.iter_mut().enumerate() {
                        for (n, carried) in step.iter_mut().enumerate() {
                            let folded = $xor(copy(chunk * SUM_CHUNK_BYTES + at, n), *carried);
                            *carried = $xor($multiply::<0x00>(folded, factors), $multiply::<0x11>(folded, factors));
                        }
                    }
                }
                for (chunk, step) in carried.iter_mut().enumerate() {
                    for (n, carried) in step.iter_mut().enumerate() {
                        *carried = $xor(copy(chunk * SUM_CHUNK_BYTES + last, n), *carried);
                    }
                }
                _mm_sfence();
                if PEAKS && let Some(peaks) = peaks {
                    add_lanes(peaks, to.addr(), &transmute::<$vector, Lanes>(largest), N * len);
                }
                carried.map(|folded| crc_of(&transmute::<Step, [u8; STEP_BYTES]>(folded)))
            }
        }
    };
}

folding_copy!(copy_wide, "avx2,vpclmulqdq", __m256i, _mm256_stream_si256, _mm256_clmulepi64_epi128, _mm256_xor_si256;
    _mm256_and_si256, _mm256_max_epu8);
folding_copy!(copy_narrow, "pclmulqdq", __m128i, _mm_stream_si128, _mm_clmulepi64_si128, _mm_xor_si128;
    _mm_and_si128, _mm_max_epu8);
