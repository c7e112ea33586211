//! `bf16x3` and `bf16x4`: lossless codecs at the speed of memory.
//!
//! Sign and mantissa of a value in a KV cache are random, but almost all exponents lie in a narrow *window*. So an exponent is
//! stored as its distance from the *base* of the window, in K bits. If all K bits are set, the exponent is an *escape*: it is in a
//! list at the end.
//!
//! ```text
//! payload = base 1 | group | group | ... | escapes, 1 byte each | the last bytes of the frame, fewer than 128
//! group   = 64 bytes: mantissa << 1 | sign of 64 values | K x 8 bytes: bit 0, bit 1 ... of their 64 codes
//! ```
//! Lower bound: one pass over input and output, as for a copy. The decoder stops before it would use an escape that the list does
//! not have, and fails unless it has used all of them.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod escapes;
mod group;
#[cfg(target_arch = "aarch64")]
mod neon;
mod scalar;

use self::group::{GROUP_BYTES, RawGroup, packed_bytes};
use crate::isa::{Instructions, Isa};
use crate::types::{Codec, FrameError};

/// The base of a frame is chosen with about this many of its values.
const SAMPLES: usize = 512;

/// The exponents that have a code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    bits: usize,
    base: u8,
    /// Shares of the sampled exponents that are outside, and that are 0.
    escapes: f32,
    zeros: f32,
}

impl Window {
    /// The windows for 3 and for 4 bits that have the most exponents of a sample of `raw`.
    pub(crate) fn best(raw: &[u8]) -> [Self; 2] {
        let values = raw.as_chunks::<2>().0;
        // An odd step visits all channels. Runs of 8 values share a cache line.
        let step = (values.len() / SAMPLES) | 1;
        let mut counts = [0u32; 256];
        for value in values.chunks(8).step_by(step).flatten() {
            counts[usize::from((u16::from_le_bytes(*value) >> 7) as u8)] += 1;
        }
        let mut below = [0; 257];
        (0..256).for_each(|n| below[n + 1] = below[n] + counts[n]);
        let share = |count: u32| count as f32 / below[256].max(1) as f32;
        [3, 4].map(|bits| {
            let width = (1 << bits) - 1;
            let inside = |base: &usize| below[base + width] - below[*base];
            let base = (0..=256 - width).max_by_key(inside).unwrap_or(0);
            Self { bits, base: base as u8, escapes: 1.0 - share(inside(&base)), zeros: share(counts[0]) }
        })
    }

    pub(crate) fn codec(self) -> Codec {
        if self.bits == 3 { Codec::Bf16x3 } else { Codec::Bf16x4 }
    }

    /// The expected size of the payload, as a share of the frame.
    pub(crate) fn share(self) -> f32 {
        (8.0 + self.bits as f32 + 8.0 * self.escapes) / 16.0
    }

    pub(crate) fn is_mostly_zero(self) -> bool {
        self.zeros > 0.25
    }
}

/// Encodes a frame, and returns the length of the payload. `None`: it does not fit into `out`.
pub(crate) fn encode(isa: Isa, window: Window, raw: &[u8], out: &mut [u8]) -> Option<usize> {
    let (groups, rest) = raw.as_chunks::<GROUP_BYTES>();
    let (base, body) = out.split_first_mut()?;
    *base = window.base;
    let len = match window.bits {
        3 => encode_groups::<3>(isa, window.base, groups, body),
        _ => encode_groups::<4>(isa, window.base, groups, body),
    }?;
    body.get_mut(len..len + rest.len())?.copy_from_slice(rest);
    Some(1 + len + rest.len())
}

fn encode_groups<const K: usize>(isa: Isa, base: u8, groups: &[RawGroup], out: &mut [u8]) -> Option<usize> {
    let (packed, escapes) = out.split_at_mut_checked(groups.len() * packed_bytes(K))?;
    let count = match isa.0 {
        // SAFETY: an `Isa` exists only for instructions that the processor has.
        #[cfg(target_arch = "x86_64")]
        Instructions::Avx512 => unsafe { avx512::encode::<K>(base, groups, packed, escapes) },
        // SAFETY: as above.
        #[cfg(target_arch = "x86_64")]
        Instructions::Avx2 => unsafe { avx2::encode::<K>(base, groups, packed, escapes) },
        // SAFETY: as above.
        #[cfg(target_arch = "aarch64")]
        Instructions::Neon => unsafe { neon::encode::<K>(base, groups, packed, escapes) },
        Instructions::Scalar => scalar::encode::<K>(base, groups, packed, escapes),
    }?;
    Some(packed.len() + count)
}

/// Decodes a payload, which must fill `out`.
pub(crate) fn decode<const K: usize>(isa: Isa, payload: &[u8], out: &mut [u8]) -> Result<(), FrameError> {
    const SHORT: FrameError = FrameError("it has too few values");
    let (groups, rest) = out.as_chunks_mut::<GROUP_BYTES>();
    let (&base, body) = payload.split_first().ok_or(SHORT)?;
    let (packed, body) = body.split_at_checked(groups.len() * packed_bytes(K)).ok_or(SHORT)?;
    let (escapes, last) = body.split_at(body.len().checked_sub(rest.len()).ok_or(SHORT)?);
    rest.copy_from_slice(last);
    let used = match isa.0 {
        // SAFETY: an `Isa` exists only for instructions that the processor has.
        #[cfg(target_arch = "x86_64")]
        Instructions::Avx512 => unsafe { avx512::decode::<K>(base, packed, escapes, groups) },
        // SAFETY: as above.
        #[cfg(target_arch = "x86_64")]
        Instructions::Avx2 => unsafe { avx2::decode::<K>(base, packed, escapes, groups) },
        // SAFETY: as above.
        #[cfg(target_arch = "aarch64")]
        Instructions::Neon => unsafe { neon::decode::<K>(base, packed, escapes, groups) },
        Instructions::Scalar => scalar::decode::<K>(base, packed, escapes, groups),
    };
    if used == Some(escapes.len()) { Ok(()) } else { Err(FrameError("it has a wrong number of escapes")) }
}
