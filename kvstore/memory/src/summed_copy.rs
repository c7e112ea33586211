//! Copies memory and computes its checksums in the same pass. Each byte is read once, so the checksums are those of the copy even if
//! another process changes the source meanwhile.
//!
//! With VPCLMULQDQ, the checksum is computed from the registers that carry the copy, while the processor waits for memory anyway.
//! Without it, the bytes pass through a buffer in the cache.

use kvkeep_core::checksum::RunningSums;

use crate::copy::copy_cold_raw;

const BUFFER_BYTES: usize = 4096;

#[repr(align(64))]
struct AlignedBuffer([u8; BUFFER_BYTES]);

/// Copies `len` bytes past the cache, and adds them to `sums`.
///
/// # Safety
/// As [`copy_cold_raw`].
pub unsafe fn copy_summed(to: *mut u8, from: *const u8, len: usize, sums: &mut RunningSums) {
    sums.add_with(len, |range, crc| {
        // SAFETY: the range is within `len`, and the caller promises the rest.
        unsafe { copy_chunk(to.add(range.start), from.add(range.start), range.len(), crc) }
    });
}

/// Copies bytes, and returns the CRC-32 that continues `crc` with them.
///
/// # Safety
/// As [`copy_cold_raw`].
unsafe fn copy_chunk(to: *mut u8, from: *const u8, len: usize, crc: u32) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if len >= BUFFER_BYTES && is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq") {
        let head = to.align_offset(64);
        let end = len - (len - head) % folding::STEP_BYTES;
        // SAFETY: the three ranges add up to `len`. The middle one is aligned and has whole steps, and the processor has the features.
        return unsafe {
            let crc = through_buffer(to, from, head, crc);
            let crc = folding::copy(to.add(head), from.add(head), end - head, crc);
            through_buffer(to.add(end), from.add(end), len - end, crc)
        };
    }
    // SAFETY: the caller's promise.
    unsafe { through_buffer(to, from, len, crc) }
}

/// # Safety
/// As [`copy_cold_raw`].
unsafe fn through_buffer(to: *mut u8, from: *const u8, len: usize, crc: u32) -> u32 {
    if len == 0 {
        return crc;
    }
    let (mut buffer, mut hasher) = (AlignedBuffer([0; BUFFER_BYTES]), crc32fast::Hasher::new_with_initial(crc));
    for at in (0..len).step_by(BUFFER_BYTES) {
        let piece = &mut buffer.0[..BUFFER_BYTES.min(len - at)];
        // SAFETY: the piece is within `len`, and the buffer overlaps nothing.
        unsafe {
            std::ptr::copy_nonoverlapping(from.add(at), piece.as_mut_ptr(), piece.len());
            copy_cold_raw(to.add(at), piece.as_ptr(), piece.len());
        }
        hasher.update(piece);
    }
    hasher.finalize()
}

/// A CRC is the remainder of a polynomial. Multiplying 128 bytes by a power of x moves them onto the next 128 without changing that
/// remainder, so a whole range folds into 128 bytes with the same CRC.
#[cfg(target_arch = "x86_64")]
pub(crate) mod folding {
    use std::arch::x86_64::{
        __m256i, _MM_HINT_T0, _mm_prefetch, _mm_sfence, _mm256_clmulepi64_epi128, _mm256_loadu_si256,
        _mm256_set_epi64x, _mm256_setzero_si256, _mm256_stream_si256, _mm256_xor_si256,
    };

    pub(super) const STEP_BYTES: usize = 128;
    /// The hardware prefetcher stops at the end of each page of 4 KiB.
    const PREFETCH_BYTES: usize = 2048;
    const STEP_BITS: usize = 8 * STEP_BYTES;
    /// The factors for the first and the second half of 16 bytes.
    const FACTORS: [i64; 2] = [power_of_x(STEP_BITS + 32), power_of_x(STEP_BITS - 32)];

    /// x^n modulo the polynomial of CRC-32, in the reversed order of bits that the multiplication needs.
    pub(crate) const fn power_of_x(n: usize) -> i64 {
        let (mut power, mut done) = (1_u32 << 31, 0);
        while done < n {
            power = (power >> 1) ^ if power & 1 == 1 { 0xedb8_8320 } else { 0 };
            done += 1;
        }
        (power as i64) << 1
    }

    /// # Safety
    /// As [`crate::copy::copy_cold_raw`]. `to` is aligned to 32 bytes, and `len` is a positive multiple of [`STEP_BYTES`].
    #[target_feature(enable = "avx2,vpclmulqdq")]
    pub(super) unsafe fn copy(to: *mut u8, from: *const u8, len: usize, crc: u32) -> u32 {
        let factors = _mm256_set_epi64x(FACTORS[1], FACTORS[0], FACTORS[1], FACTORS[0]);
        // What the earlier bytes contribute to the next 128.
        let mut carried = [_mm256_setzero_si256(); 4];
        carried[0] = _mm256_set_epi64x(0, 0, 0, i64::from(!crc));
        let mut folded = carried;
        for at in (0..len).step_by(STEP_BYTES) {
            _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(at + PREFETCH_BYTES).cast());
            _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(at + PREFETCH_BYTES + 64).cast());
            for n in 0..4 {
                // SAFETY: the caller's promise.
                let bytes = unsafe { _mm256_loadu_si256(from.add(at).cast::<__m256i>().add(n)) };
                // SAFETY: the caller's promise.
                unsafe { _mm256_stream_si256(to.add(at).cast::<__m256i>().add(n), bytes) };
                folded[n] = _mm256_xor_si256(bytes, carried[n]);
                carried[n] = _mm256_xor_si256(
                    _mm256_clmulepi64_epi128::<0x00>(folded[n], factors),
                    _mm256_clmulepi64_epi128::<0x11>(folded[n], factors),
                );
            }
        }
        _mm_sfence();
        // SAFETY: any bits are valid bytes.
        let folded: [u8; STEP_BYTES] = unsafe { std::mem::transmute(folded) };
        // The hasher inverts this value, and so begins with nothing.
        let mut hasher = crc32fast::Hasher::new_with_initial(u32::MAX);
        hasher.update(&folded);
        hasher.finalize()
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{ChunkSums, SUM_CHUNK_BYTES};

    use super::*;

    fn bytes(len: usize) -> Vec<u8> {
        (0..len as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
    }

    #[test]
    fn copy_and_checksums_are_right_for_any_alignment_and_any_pieces() {
        let from = bytes(3 * SUM_CHUNK_BYTES + 777);
        for (shift, piece) in [(0, from.len()), (1, 4096), (31, 100_001), (17, 12), (63, 4097), (32, SUM_CHUNK_BYTES)] {
            let (mut to, mut sums) = (vec![0; from.len() + 64], RunningSums::default());
            for (to, from) in to[shift..][..from.len()].chunks_mut(piece).zip(from.chunks(piece)) {
                // SAFETY: both slices have the same length.
                unsafe { copy_summed(to.as_mut_ptr(), from.as_ptr(), from.len(), &mut sums) };
            }
            assert!(to[shift..][..from.len()] == from, "{shift} {piece}");
            assert!(to[..shift].iter().chain(&to[shift + from.len()..]).all(|byte| *byte == 0));
            assert_eq!(sums.finish(), ChunkSums::of(&from), "{shift} {piece}");
        }
    }

    #[test]
    fn processors_without_folding_get_the_same_result() {
        let (from, mut to) = (bytes(10_000), vec![0; 9000]);
        // SAFETY: both have 9,000 bytes.
        let crc =
            unsafe { through_buffer(to.as_mut_ptr(), from[1000..].as_ptr(), 9000, crc32fast::hash(&from[..1000])) };
        assert!(to == from[1000..] && crc == crc32fast::hash(&from));
    }
}
