//! The codec with AVX2: one vector has a byte of half of the values of a group.

use std::arch::x86_64::*;

use super::escapes::{BATCH, EscapeList};
use super::group::{GROUP_BYTES, RawGroup, VALUES, escape_mask, packed_bytes, planes, set_planes};

/// Bytes of a vector.
const HALF: usize = VALUES / 2;
/// A disk has written the input, and the output belongs to an engine, so neither is in the cache.
const PREFETCH_BYTES: usize = 2048;

#[target_feature(enable = "avx2")]
fn load(bytes: &[u8]) -> __m256i {
    // SAFETY: the slice has the 32 bytes that are read. The instruction needs no alignment.
    unsafe { _mm256_loadu_si256(bytes[..HALF].as_ptr().cast()) }
}

#[target_feature(enable = "avx2")]
fn store(bytes: &mut [u8], vector: __m256i) {
    // SAFETY: the slice has the 32 bytes that are written. The instruction needs no alignment.
    unsafe { _mm256_storeu_si256(bytes[..HALF].as_mut_ptr().cast(), vector) }
}

#[target_feature(enable = "avx2,bmi1,popcnt")]
pub(super) fn encode<const K: usize>(
    base: u8,
    groups: &[RawGroup],
    packed: &mut [u8],
    escapes: &mut [u8],
) -> Option<usize> {
    let (base, escape) = (_mm256_set1_epi8(base.cast_signed()), _mm256_set1_epi8((1 << K) - 1));
    let byte = _mm256_set1_epi16(0xff);
    // The instruction that packs words works in halves of a vector, so their order is restored afterwards.
    let pack = |a, b| _mm256_packus_epi16(_mm256_and_si256(a, byte), _mm256_and_si256(b, byte));
    let bytes = |a, b| _mm256_permute4x64_epi64::<0b11_01_10_00>(pack(a, b));
    let low = |values| _mm256_or_si256(_mm256_add_epi16(values, values), _mm256_srli_epi16::<15>(values));
    let (mut list, mut count) = (EscapeList::new(), 0);
    for (batch, packed) in groups.chunks(BATCH).zip(packed.chunks_mut(BATCH * packed_bytes(K))) {
        for (number, (group, packed)) in batch.iter().zip(packed.chunks_exact_mut(packed_bytes(K))).enumerate() {
            let mut planes = [0; K];
            for half in 0..2 {
                let (a, b) = (load(&group[half * VALUES..]), load(&group[half * VALUES + HALF..]));
                store(&mut packed[half * HALF..], bytes(low(a), low(b)));
                let exponents = bytes(_mm256_srli_epi16::<7>(a), _mm256_srli_epi16::<7>(b));
                let codes = _mm256_min_epu8(_mm256_sub_epi8(exponents, base), escape);
                for (bit, plane) in planes.iter_mut().enumerate() {
                    let top = _mm256_sll_epi16(codes, _mm_cvtsi32_si128(7 - bit as i32));
                    *plane |= u64::from(_mm256_movemask_epi8(top).cast_unsigned()) << (half * HALF);
                }
            }
            set_planes(packed, planes);
            list.add(number, escape_mask(planes));
        }
        count += list.save(batch, &mut escapes[count..])?;
    }
    Some(count)
}

#[target_feature(enable = "avx2,bmi1,popcnt")]
pub(super) fn decode<const K: usize>(
    base: u8,
    packed: &[u8],
    escapes: &[u8],
    groups: &mut [RawGroup],
) -> Option<usize> {
    let base = _mm256_set1_epi8(base.cast_signed());
    // Byte `n` of a vector gets the byte of a plane that has bit `n`, and then tests this bit.
    let byte_of = load(&std::array::from_fn::<_, HALF, _>(|n| (n / 8) as u8));
    let bit_of = load(&std::array::from_fn::<_, HALF, _>(|n| 1 << (n % 8)));
    let rotate = |values| _mm256_or_si256(_mm256_srli_epi16::<1>(values), _mm256_slli_epi16::<15>(values));
    let (mut list, mut count) = (EscapeList::new(), 0);
    for (batch, packed) in groups.chunks_mut(BATCH).zip(packed.chunks(BATCH * packed_bytes(K))) {
        for (number, (group, packed)) in batch.iter_mut().zip(packed.chunks_exact(packed_bytes(K))).enumerate() {
            let planes = planes::<K>(packed);
            for lines in [group.as_ptr(), packed.as_ptr()] {
                _mm_prefetch::<_MM_HINT_T0>(lines.wrapping_add(PREFETCH_BYTES).cast());
                _mm_prefetch::<_MM_HINT_T0>(lines.wrapping_add(PREFETCH_BYTES + 64).cast());
            }
            for half in 0..2 {
                let mut codes = _mm256_setzero_si256();
                for plane in planes.into_iter().rev() {
                    let bytes = _mm256_shuffle_epi8(_mm256_set1_epi32((plane >> (half * HALF)) as i32), byte_of);
                    let minus_one = _mm256_cmpeq_epi8(_mm256_and_si256(bytes, bit_of), bit_of);
                    codes = _mm256_sub_epi8(_mm256_add_epi8(codes, codes), minus_one);
                }
                let (low, exponents) = (load(&packed[half * HALF..]), _mm256_add_epi8(codes, base));
                let (a, b) = (_mm256_unpacklo_epi8(low, exponents), _mm256_unpackhi_epi8(low, exponents));
                let out = &mut group[half * GROUP_BYTES / 2..];
                store(out, rotate(_mm256_permute2x128_si256::<0x20>(a, b)));
                store(&mut out[HALF..], rotate(_mm256_permute2x128_si256::<0x31>(a, b)));
            }
            list.add(number, escape_mask(planes));
        }
        count += list.restore(&escapes[count..], batch)?;
    }
    Some(count)
}
