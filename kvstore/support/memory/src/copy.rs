//! Copies memory that is not read again soon. A plain store first waits for the line that it overwrites, so non-temporal stores, which
//! bypass the cache, can be 1.7 times as fast.

/// Shorter copies are left to the C library.
pub const MIN_STREAM_COPY_BYTES: usize = 4 * 1024;

/// The number of ranges of [`Access::SideBySide`].
pub(crate) const RANGES: usize = 4;

/// The ways to move memory that is not in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Non-temporal stores, in order.
    Streamed,
    /// Non-temporal stores into several distant ranges, which a core of a recent Xeon fetches 1.5 times as fast as a single one.
    SideBySide,
    /// Plain stores into prefetched lines. A core of a Xeon before Ice Lake copies with checksums 1.2 times as fast this way.
    #[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
    Prefetched,
}

impl Access {
    #[cfg(test)]
    pub(crate) const ALL: [Self; 3] = [Self::Streamed, Self::SideBySide, Self::Prefetched];

    /// The fastest one on this processor. Only those of Intel were compared.
    pub(crate) fn best() -> Self {
        #[cfg(target_arch = "x86_64")]
        {
            use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
            // The instruction is slow in a virtual machine, and a lock could be held during a fork.
            static MAKER: AtomicU32 = AtomicU32::new(0);
            if MAKER.load(Relaxed) == 0 {
                MAKER.store(std::arch::x86_64::__cpuid(0).ebx, Relaxed);
            }
            if MAKER.load(Relaxed).to_le_bytes() == *b"Genu" {
                // Ice Lake introduced this feature.
                return if is_x86_feature_detected!("vpclmulqdq") { Self::SideBySide } else { Self::Prefetched };
            }
        }
        Self::Streamed
    }
}

/// For [`Access::Prefetched`]: requests the lines that a copy of 128 bytes per step needs eight steps after this one.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse")]
#[inline]
pub(crate) fn prefetch_step(to: *mut u8, from: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    for line in [from, to].into_iter().flat_map(|at| [at.wrapping_add(1024), at.wrapping_add(1024 + 64)]) {
        _mm_prefetch::<_MM_HINT_T0>(line.cast());
    }
}

/// `copy_from_slice` for a destination that is not in the cache.
///
/// # Panics
/// If the lengths differ.
pub fn copy_cold(to: &mut [u8], from: &[u8]) {
    assert_eq!(to.len(), from.len(), "source and destination must have the same length");
    // SAFETY: both slices have the same length. One of them is borrowed mutably, so they do not overlap.
    unsafe { copy_cold_raw(to.as_mut_ptr(), from.as_ptr(), from.len()) }
}

/// [`copy_cold`] for memory that another process may be writing at the same time. The copied bytes are then undefined, but
/// the copy is safe.
///
/// # Safety
/// `to` is valid for writes of `len` bytes and `from` for reads, they do not overlap, and nothing in this process has a
/// reference to the memory at `to`.
pub unsafe fn copy_cold_raw(to: *mut u8, from: *const u8, len: usize) {
    #[cfg(target_arch = "x86_64")]
    if len >= MIN_STREAM_COPY_BYTES && std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the caller's promise, and the CPU has AVX2.
        unsafe { copy_avx2(Access::best(), to, from, len) };
        return;
    }
    // SAFETY: the caller's promise.
    unsafe { std::ptr::copy_nonoverlapping(from, to, len) };
}

/// # Safety
/// As [`copy_cold_raw`].
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
unsafe fn copy_avx2(access: Access, to: *mut u8, from: *const u8, len: usize) {
    use std::arch::x86_64::{__m256i, _MM_HINT_T0, _mm_prefetch, _mm_sfence, _mm256_loadu_si256, _mm256_stream_si256};
    const LINE: usize = 64;
    /// Distance in bytes at which the source is prefetched: 107 us per MiB instead of 122 us on the measured machine.
    const AHEAD: usize = 8 * 1024;
    const LINES: usize = 4 * 32;
    // Both kinds of store need 32-byte alignment. Slots have it, but ranges within them may not.
    let head = to.align_offset(32).min(len);
    let whole = (len - head) / LINES * LINES;
    // SAFETY: head, whole and the rest add up to `len`. After `head`, the destination is 32-byte aligned, and LINES is a
    // multiple of 32. The caller promises the rest.
    unsafe {
        std::ptr::copy_nonoverlapping(from, to, head);
        let (to, from) = (to.add(head), from.add(head));
        let copy_lines = |at: usize| {
            let (to, from) = (to.add(at).cast::<__m256i>(), from.add(at).cast::<__m256i>());
            let lines = [0, 1, 2, 3].map(|i| _mm256_loadu_si256(from.add(i)));
            for (i, line) in lines.into_iter().enumerate() {
                if access == Access::Prefetched { to.add(i).write(line) } else { _mm256_stream_si256(to.add(i), line) }
            }
        };
        let range = if access == Access::SideBySide { whole / RANGES / AHEAD * AHEAD } else { 0 };
        for at in (0..range).step_by(LINES) {
            for n in 0..RANGES {
                copy_lines(n * range + at);
            }
        }
        let mut at = RANGES * range;
        while at < whole {
            if access == Access::Prefetched {
                prefetch_step(to.add(at), from.add(at));
            } else if at.is_multiple_of(AHEAD) {
                // The hardware prefetcher stops at the end of each page of 4 KiB.
                for ahead in (at + AHEAD..whole.min(at + 2 * AHEAD)).step_by(LINE) {
                    _mm_prefetch::<_MM_HINT_T0>(from.add(ahead).cast());
                }
            }
            copy_lines(at);
            at += LINES;
        }
        std::ptr::copy_nonoverlapping(from.add(whole), to.add(whole), len - head - whole);
    }
    // Streaming stores are not ordered with the store that publishes the data. The fence orders them.
    _mm_sfence();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streamed_copy_is_a_copy_at_any_alignment() {
        let from: Vec<u8> = (0..48 * MIN_STREAM_COPY_BYTES).map(|i| (i * 7 + i / 256) as u8).collect();
        for (shift, len) in [(0, from.len() - 64), (1, MIN_STREAM_COPY_BYTES), (31, 100_001), (17, 12), (5, 4097)] {
            let check = |copy: &dyn Fn(&mut [u8], &[u8])| {
                let mut to = vec![0u8; len + 64];
                copy(&mut to[shift..shift + len], &from[shift + 1..=shift + len]);
                assert_eq!(to[shift..shift + len], from[shift + 1..=shift + len]);
                assert!(to[..shift].iter().chain(&to[shift + len..]).all(|b| *b == 0));
            };
            check(&copy_cold);
            #[cfg(target_arch = "x86_64")]
            for access in Access::ALL.into_iter().filter(|_| is_x86_feature_detected!("avx2")) {
                // SAFETY: both slices have this length.
                check(&|to, from| unsafe { copy_avx2(access, to.as_mut_ptr(), from.as_ptr(), len) });
            }
        }
    }
}
