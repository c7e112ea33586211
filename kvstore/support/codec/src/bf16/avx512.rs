//! The codec with AVX-512: one vector has a byte of each value of a group.

use std::arch::x86_64::*;

use super::group::{RawGroup, VALUES, escape_mask, packed_bytes, planes, set_planes};

#[target_feature(enable = "avx512bw")]
fn load(bytes: &[u8]) -> __m512i {
    // SAFETY: the slice has the 64 bytes that are read. The instruction needs no alignment.
    unsafe { _mm512_loadu_si512(bytes[..VALUES].as_ptr().cast()) }
}

#[target_feature(enable = "avx512bw")]
fn store(bytes: &mut [u8], vector: __m512i) {
    // SAFETY: the slice has the 64 bytes that are written. The instruction needs no alignment.
    unsafe { _mm512_storeu_si512(bytes[..VALUES].as_mut_ptr().cast(), vector) }
}

/// A vector whose byte `n` is `index(n)`.
#[target_feature(enable = "avx512bw")]
fn indexes(index: impl Fn(usize) -> usize) -> __m512i {
    load(&std::array::from_fn::<_, VALUES, _>(|n| index(n) as u8))
}

#[target_feature(enable = "avx512bw,avx512vbmi,avx512vbmi2,popcnt")]
pub(super) fn encode<const K: usize>(
    base: u8,
    groups: &[RawGroup],
    packed: &mut [u8],
    escapes: &mut [u8],
) -> Option<usize> {
    let (even, odd) = (indexes(|n| 2 * n), indexes(|n| 2 * n + 1));
    let (base, escape) = (_mm512_set1_epi8(base.cast_signed()), _mm512_set1_epi8((1 << K) - 1));
    let mut count = 0;
    for (group, packed) in groups.iter().zip(packed.chunks_exact_mut(packed_bytes(K))) {
        let (a, b) = (load(group), load(&group[VALUES..]));
        // After a rotation by one bit, the high byte of a value is its exponent.
        let (a, b) = (_mm512_shldi_epi16::<1>(a, a), _mm512_shldi_epi16::<1>(b, b));
        store(packed, _mm512_permutex2var_epi8(a, even, b));
        let exponents = _mm512_permutex2var_epi8(a, odd, b);
        let codes = _mm512_min_epu8(_mm512_sub_epi8(exponents, base), escape);
        let mut planes = [0; K];
        for (bit, plane) in planes.iter_mut().enumerate() {
            *plane = _mm512_test_epi8_mask(codes, _mm512_set1_epi8(1 << bit));
        }
        set_planes(packed, planes);
        let mask = escape_mask(planes);
        // The instruction that compresses straight into memory is very slow on Zen 4.
        store(escapes.get_mut(count..count + VALUES)?, _mm512_maskz_compress_epi8(mask, exponents));
        count += mask.count_ones() as usize;
    }
    Some(count)
}

#[target_feature(enable = "avx512bw,avx512vbmi,avx512vbmi2,popcnt")]
pub(super) fn decode<const K: usize>(
    base: u8,
    packed: &[u8],
    escapes: &[u8],
    groups: &mut [RawGroup],
) -> Option<usize> {
    let interleave = |first: usize| indexes(move |n| first + n / 2 + n % 2 * VALUES);
    let (first_half, second_half) = (interleave(0), interleave(VALUES / 2));
    let base = _mm512_set1_epi8(base.cast_signed());
    let mut count = 0;
    for (group, packed) in groups.iter_mut().zip(packed.chunks_exact(packed_bytes(K))) {
        let planes = planes::<K>(packed);
        let mut exponents = base;
        for (bit, plane) in planes.into_iter().enumerate() {
            exponents = _mm512_mask_add_epi8(exponents, plane, exponents, _mm512_set1_epi8(1 << bit));
        }
        let (mask, rest) = (escape_mask(planes), escapes.get(count..)?);
        let next = if rest.len() >= VALUES {
            load(rest)
        } else {
            let mut padded = [0; VALUES];
            padded[..rest.len()].copy_from_slice(rest);
            load(&padded)
        };
        let (low, exponents) = (load(packed), _mm512_mask_expand_epi8(exponents, mask, next));
        count += mask.count_ones() as usize;
        let a = _mm512_permutex2var_epi8(low, first_half, exponents);
        let b = _mm512_permutex2var_epi8(low, second_half, exponents);
        store(group, _mm512_shrdi_epi16::<1>(a, a));
        store(&mut group[VALUES..], _mm512_shrdi_epi16::<1>(b, b));
    }
    Some(count)
}
