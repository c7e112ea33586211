//! The codec without vector instructions. It defines the bytes that the other implementations must produce.

use super::group::{RawGroup, VALUES, escape_mask, packed_bytes, planes, set_planes};

/// The lowest bit of each byte.
const LOW_BITS: u64 = 0x0101_0101_0101_0101;

/// Collects the lowest bits of 8 bytes in one byte.
fn gather(bytes: u64) -> u64 {
    (bytes & LOW_BITS).wrapping_mul(0x0102_0408_1020_4080) >> 56
}

/// The reverse of [`gather`].
fn spread(bits: u8) -> u64 {
    ((((u64::from(bits) * LOW_BITS) & 0x8040_2010_0804_0201) + 0x7f * LOW_BITS) >> 7) & LOW_BITS
}

/// The numbers of the bits that are set.
fn ones(mask: u64) -> impl Iterator<Item = usize> {
    let masks = std::iter::successors(Some(mask), |mask| Some(mask & mask.wrapping_sub(1)));
    masks.take_while(|mask| *mask != 0).map(|mask| mask.trailing_zeros() as usize)
}

pub(super) fn encode<const K: usize>(
    base: u8,
    groups: &[RawGroup],
    packed: &mut [u8],
    escapes: &mut [u8],
) -> Option<usize> {
    let mut count = 0;
    for (group, packed) in groups.iter().zip(packed.chunks_exact_mut(packed_bytes(K))) {
        let mut exponents = [0; VALUES];
        for ((value, low), exponent) in group.as_chunks::<2>().0.iter().zip(&mut *packed).zip(&mut exponents) {
            let value = u16::from_le_bytes(*value);
            (*low, *exponent) = (value.rotate_left(1) as u8, (value >> 7) as u8);
        }
        let codes = exponents.map(|exponent| exponent.wrapping_sub(base).min((1 << K) - 1));
        let words = codes.as_chunks::<8>().0;
        let plane = |bit| (0..8).fold(0, |all, n| all | gather(u64::from_le_bytes(words[n]) >> bit) << (8 * n));
        let planes: [u64; K] = std::array::from_fn(plane);
        set_planes(packed, planes);
        for at in ones(escape_mask(planes)) {
            *escapes.get_mut(count)? = exponents[at];
            count += 1;
        }
    }
    Some(count)
}

pub(super) fn decode<const K: usize>(
    base: u8,
    packed: &[u8],
    escapes: &[u8],
    groups: &mut [RawGroup],
) -> Option<usize> {
    let mut count = 0;
    for (group, packed) in groups.iter_mut().zip(packed.chunks_exact(packed_bytes(K))) {
        let planes = planes::<K>(packed);
        let mut codes = [0; VALUES];
        for (n, word) in codes.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            *word = (0..K).fold(0, |all, bit| all | spread((planes[bit] >> (8 * n)) as u8) << bit).to_le_bytes();
        }
        let mut exponents = codes.map(|code| code.wrapping_add(base));
        for at in ones(escape_mask(planes)) {
            exponents[at] = *escapes.get(count)?;
            count += 1;
        }
        for ((value, low), exponent) in group.as_chunks_mut::<2>().0.iter_mut().zip(packed).zip(exponents) {
            *value = u16::from_le_bytes([*low, exponent]).rotate_right(1).to_le_bytes();
        }
    }
    Some(count)
}
