//! Copies memory and computes its checksums in the same pass. Each byte is read once, so the checksums are those of the copy even if
//! another process changes the source meanwhile.
//!
//! With carry-less multiplication, the checksum is computed from the registers that carry the copy, while the processor waits for
//! memory anyway. Without it, the bytes pass through a buffer in the cache.

use kvkeep_core::SUM_CHUNK_BYTES;
use kvkeep_core::checksum::{BytePeaks, RunningSums};

use crate::copy::{Access, RANGES, copy_cold_raw};
#[cfg(target_arch = "x86_64")]
use crate::folding;
use crate::peaks::add_cached;

const BUFFER_BYTES: usize = 4096;

#[repr(align(64))]
struct AlignedBuffer([u8; BUFFER_BYTES]);

/// Copies `len` bytes that are not read again soon, and adds them to `sums`.
///
/// # Safety
/// As [`copy_cold_raw`].
pub unsafe fn copy_summed(to: *mut u8, from: *const u8, len: usize, sums: &mut RunningSums) {
    let fastest = SummingLoop::available().next().unwrap_or(SummingLoop::Buffered);
    // SAFETY: the caller upholds this function's safety contract.
    unsafe { fastest.copy(Access::best(), to, from, len, sums) }
}

/// The instructions of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SummingLoop {
    #[cfg(target_arch = "x86_64")]
    Wide,
    #[cfg(target_arch = "x86_64")]
    Narrow,
    Buffered,
}

impl SummingLoop {
    /// The instruction sets that this processor supports, fastest first.
    fn available() -> impl Iterator<Item = Self> {
        let loops = [
            #[cfg(target_arch = "x86_64")]
            (is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq")).then_some(Self::Wide),
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("pclmulqdq").then_some(Self::Narrow),
            Some(Self::Buffered),
        ];
        loops.into_iter().flatten()
    }

    /// # Safety
    /// As [`copy_cold_raw`], and the loop is available.
    unsafe fn copy(self, access: Access, to: *mut u8, from: *const u8, len: usize, sums: &mut RunningSums) {
        // The checksums of the chunks that were copied ahead.
        let mut ahead = [0; RANGES];
        let mut next = RANGES;
        let mut peaks = sums.peaks;
        sums.add_with(len, |range, crc| {
            let to = to.wrapping_add(range.start);
            let from = from.wrapping_add(range.start);
            if next == RANGES {
                let is_short = range.len() < SUM_CHUNK_BYTES || len - range.start < RANGES * SUM_CHUNK_BYTES;
                if is_short || access != Access::SideBySide {
                    // SAFETY: the range is within `len`, and the caller guarantees the rest.
                    return unsafe { self.chunks(access, to, from, range.len(), [crc], &mut peaks) }[0];
                }
                // SAFETY: the same for all these chunks.
                ahead = unsafe { self.chunks(access, to, from, SUM_CHUNK_BYTES, [0; RANGES], &mut peaks) };
                next = 0;
            }
            next += 1;
            ahead[next - 1]
        });
        sums.peaks = peaks;
    }

    /// Copies the first `len` bytes of `N` consecutive chunks, and continues the CRC-32 of each.
    ///
    /// # Safety
    /// As [`Self::copy`] for each range.
    #[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
    unsafe fn chunks<const N: usize>(
        self,
        access: Access,
        to: *mut u8,
        from: *const u8,
        len: usize,
        crcs: [u32; N],
        peaks: &mut Option<BytePeaks>,
    ) -> [u32; N] {
        let buffered = |start: usize, end: usize, crcs: [u32; N], peaks: &mut Option<BytePeaks>| {
            std::array::from_fn(|chunk| {
                let at = chunk * SUM_CHUNK_BYTES + start;
                // SAFETY: `start` and `end` are within `len`.
                unsafe { through_buffer(to.add(at), from.add(at), end - start, crcs[chunk], peaks) }
            })
        };
        #[cfg(target_arch = "x86_64")]
        if len >= BUFFER_BYTES && self != Self::Buffered {
            let head = to.align_offset(64);
            let end = len - (len - head) % folding::STEP_BYTES;
            let copy = match (self, access, peaks.is_some()) {
                (_, Access::Prefetched, false) => folding::copy_narrow::<N, false, false>,
                (_, Access::Prefetched, true) => folding::copy_narrow::<N, false, true>,
                (Self::Wide, _, false) => folding::copy_wide::<N, true, false>,
                (Self::Wide, _, true) => folding::copy_wide::<N, true, true>,
                (_, _, false) => folding::copy_narrow::<N, true, false>,
                (_, _, true) => folding::copy_narrow::<N, true, true>,
            };
            let crcs = buffered(0, head, crcs, peaks);
            // SAFETY: the range is aligned and has whole steps, and the caller guarantees the rest.
            let crcs = unsafe { copy(to.add(head), from.add(head), end - head, crcs, peaks) };
            return buffered(end, len, crcs, peaks);
        }
        buffered(0, len, crcs, peaks)
    }
}

/// # Safety
/// As [`copy_cold_raw`].
unsafe fn through_buffer(to: *mut u8, from: *const u8, len: usize, crc: u32, peaks: &mut Option<BytePeaks>) -> u32 {
    if len == 0 {
        return crc;
    }
    let mut buffer = AlignedBuffer([0; BUFFER_BYTES]);
    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    for at in (0..len).step_by(BUFFER_BYTES) {
        let piece = &mut buffer.0[..BUFFER_BYTES.min(len - at)];
        // SAFETY: the piece is within `len`, and the buffer overlaps nothing.
        unsafe {
            std::ptr::copy_nonoverlapping(from.add(at), piece.as_mut_ptr(), piece.len());
            copy_cold_raw(to.add(at), piece.as_ptr(), piece.len());
        }
        hasher.update(piece);
        add_cached(peaks, to.addr() + at, piece);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use kvkeep_core::ChunkSums;

    use super::*;
    use crate::peaks::{expected, parts_with_one_peak};

    #[test]
    fn every_loop_finds_a_peak_anywhere() {
        for (kind, access) in SummingLoop::available().flat_map(|kind| Access::ALL.map(|access| (kind, access))) {
            for (shift, from) in parts_with_one_peak().enumerate() {
                let to = &mut vec![0_u8; shift + from.len()][shift..];
                let mut sums = RunningSums::with_peaks(true);
                // SAFETY: both slices have the same length.
                unsafe { kind.copy(access, to.as_mut_ptr(), from.as_ptr(), from.len(), &mut sums) };
                assert!(*to == *from);
                assert_eq!(sums.peaks, expected(to), "{kind:?} {access:?} {shift}");
                assert_eq!(sums.finish(), ChunkSums::of(&from));
            }
        }
    }

    #[test]
    fn copy_and_checksums_are_right_for_any_loop_any_alignment_and_any_pieces() {
        let from =
            Vec::from_iter((0..14 * SUM_CHUNK_BYTES as u32 + 777).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8));
        let group = RANGES * SUM_CHUNK_BYTES;
        let pieces = [from.len(), 120, 4096, 4097, SUM_CHUNK_BYTES, 100_001, group - 1, group, 400_003];
        for (kind, access) in SummingLoop::available().flat_map(|kind| Access::ALL.map(|access| (kind, access))) {
            for (shift, piece) in [0, 1, 16, 32, 63].into_iter().flat_map(|shift| pieces.map(|piece| (shift, piece))) {
                let mut to = vec![0_u8; from.len() + 192];
                let mut sums = RunningSums::default();
                let start = to.as_ptr().align_offset(64) + shift;
                for (to, from) in to[start..][..from.len()].chunks_mut(piece).zip(from.chunks(piece)) {
                    // SAFETY: both slices have the same length.
                    unsafe { kind.copy(access, to.as_mut_ptr(), from.as_ptr(), from.len(), &mut sums) };
                }
                assert!(to[start..][..from.len()] == from, "{kind:?} {access:?} {shift} {piece}");
                assert!(to[..start].iter().chain(&to[start + from.len()..]).all(|byte| *byte == 0));
                assert_eq!(sums.finish(), ChunkSums::of(&from), "{kind:?} {access:?} {shift} {piece}");
            }
        }
    }
}
