//! The codec with NEON: one vector has a byte of a quarter of the values of a group.

use std::arch::aarch64::*;
use std::array::from_fn;

use super::escapes::{BATCH, EscapeList};
use super::group::{RawGroup, VALUES, escape_mask, packed_bytes, planes, set_planes};

/// Bytes of a vector.
const QUARTER: usize = VALUES / 4;
/// The bit of each value in its byte of a plane.
const BIT_OF: [u8; QUARTER] = [1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128];

#[target_feature(enable = "neon")]
fn load(bytes: &[u8]) -> uint8x16_t {
    // SAFETY: the slice has the 16 bytes that are read. The instruction needs no alignment.
    unsafe { vld1q_u8(bytes[..QUARTER].as_ptr()) }
}

#[target_feature(enable = "neon")]
fn store(bytes: &mut [u8], vector: uint8x16_t) {
    // SAFETY: the slice has the 16 bytes that are written. The instruction needs no alignment.
    unsafe { vst1q_u8(bytes[..QUARTER].as_mut_ptr(), vector) }
}

#[target_feature(enable = "neon")]
pub(super) fn encode<const K: usize>(
    base: u8,
    groups: &[RawGroup],
    packed: &mut [u8],
    escapes: &mut [u8],
) -> Option<usize> {
    let base = vdupq_n_u8(base);
    let escape = vdupq_n_u8((1 << K) - 1);
    let bit_of = load(&BIT_OF);
    let rotate = |byte, other| vsriq_n_u8::<7>(vshlq_n_u8::<1>(byte), other);
    let mut list = EscapeList::new();
    let mut count = 0;
    for (batch, packed) in groups.chunks(BATCH).zip(packed.chunks_mut(BATCH * packed_bytes(K))) {
        for (number, (group, packed)) in batch.iter().zip(packed.chunks_exact_mut(packed_bytes(K))).enumerate() {
            let mut codes = [escape; 4];
            for (quarter, values) in group.chunks_exact(2 * QUARTER).enumerate() {
                let a = load(values);
                let b = load(&values[QUARTER..]);
                let low = vuzp1q_u8(a, b);
                let high = vuzp2q_u8(a, b);
                store(&mut packed[quarter * QUARTER..], rotate(low, high));
                codes[quarter] = vminq_u8(vsubq_u8(rotate(high, low), base), escape);
            }
            let mut planes = [0; K];
            for (bit, plane) in planes.iter_mut().enumerate() {
                // Three rounds of adding neighbours collect the bits of 8 values in one byte.
                let bits = |quarter: usize| vandq_u8(vtstq_u8(codes[quarter], vdupq_n_u8(1 << bit)), bit_of);
                let nibbles = vpaddq_u8(vpaddq_u8(bits(0), bits(1)), vpaddq_u8(bits(2), bits(3)));
                *plane = vgetq_lane_u64::<0>(vreinterpretq_u64_u8(vpaddq_u8(nibbles, nibbles)));
            }
            set_planes(packed, planes);
            list.add(number, escape_mask(planes));
        }
        count += list.save(batch, &mut escapes[count..])?;
    }
    Some(count)
}

#[target_feature(enable = "neon")]
pub(super) fn decode<const K: usize>(
    base: u8,
    packed: &[u8],
    escapes: &[u8],
    groups: &mut [RawGroup],
) -> Option<usize> {
    let base = vdupq_n_u8(base);
    let bit_of = load(&BIT_OF);
    // Value `n` gets the byte of a plane that has bit `n`, and then tests this bit.
    let byte_of: [u8; VALUES] = from_fn(|n| (n / 8) as u8);
    let rotate = |byte, other| vsliq_n_u8::<7>(vshrq_n_u8::<1>(byte), other);
    let mut list = EscapeList::new();
    let mut count = 0;
    for (batch, packed) in groups.chunks_mut(BATCH).zip(packed.chunks(BATCH * packed_bytes(K))) {
        for (number, (group, packed)) in batch.iter_mut().zip(packed.chunks_exact(packed_bytes(K))).enumerate() {
            let planes = planes::<K>(packed);
            for (quarter, values) in group.chunks_exact_mut(2 * QUARTER).enumerate() {
                let mut codes = vdupq_n_u8(0);
                let byte_of = load(&byte_of[quarter * QUARTER..]);
                for plane in planes.into_iter().rev() {
                    let minus_one = vtstq_u8(vqtbl1q_u8(vreinterpretq_u8_u64(vdupq_n_u64(plane)), byte_of), bit_of);
                    codes = vsubq_u8(vaddq_u8(codes, codes), minus_one);
                }
                let rest = load(&packed[quarter * QUARTER..]);
                let exponents = vaddq_u8(codes, base);
                let low = rotate(rest, exponents);
                let high = rotate(exponents, rest);
                store(values, vzip1q_u8(low, high));
                store(&mut values[QUARTER..], vzip2q_u8(low, high));
            }
            list.add(number, escape_mask(planes));
        }
        count += list.restore(&escapes[count..], batch)?;
    }
    Some(count)
}
