//! A group of 64 values, which all implementations encode in one step.
//!
//! Each implementation has the same two functions. `encode` fills `packed`, and returns the number of escapes, or `None` if their
//! buffer is too short. `decode` returns the number of escapes that it has used, or `None` if there are too few.

/// Values of a group.
pub(super) const VALUES: usize = 64;
/// Bytes of a group before the encoding.
pub(super) const GROUP_BYTES: usize = 2 * VALUES;

/// A group before the encoding.
pub(super) type RawGroup = [u8; GROUP_BYTES];

/// Bytes of an encoded group whose codes have this many bits.
pub(super) const fn packed_bytes(bits: usize) -> usize {
    VALUES + 8 * bits
}

/// The planes of an encoded group: bit 0 of all codes, bit 1 of all codes, and so on.
#[inline(always)]
pub(super) fn planes<const K: usize>(packed: &[u8]) -> [u64; K] {
    let words = packed[VALUES..].as_chunks::<8>().0;
    std::array::from_fn(|bit| u64::from_le_bytes(words[bit]))
}

#[inline(always)]
pub(super) fn set_planes<const K: usize>(packed: &mut [u8], planes: [u64; K]) {
    let words = packed[VALUES..].as_chunks_mut::<8>().0;
    (0..K).for_each(|bit| words[bit] = planes[bit].to_le_bytes());
}

/// One bit for each value that is an escape.
#[inline(always)]
pub(super) fn escape_mask<const K: usize>(planes: [u64; K]) -> u64 {
    planes.into_iter().fold(u64::MAX, |all, plane| all & plane)
}
