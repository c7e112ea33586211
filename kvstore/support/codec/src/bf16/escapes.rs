//! Saves and restores *escapes*, the rare exponents that the codec must store in full. This is for AVX2 and NEON, which
//! cannot compress or expand a vector.
//!
//! A loop over the few escapes of each group would mispredict its end. So the positions of the escapes of many groups are collected
//! without branches, and one loop then handles all of them.

use super::group::{RawGroup, VALUES};

/// Groups whose escapes are handled together.
pub(super) const BATCH: usize = 32;
/// Most groups have fewer escapes than this.
const USUAL_ESCAPES: usize = 5;

/// The numbers of the values of a batch that are escapes.
pub(super) struct EscapeList {
    numbers: [u16; BATCH * VALUES + USUAL_ESCAPES],
    len: usize,
}

impl EscapeList {
    pub(super) fn new() -> Self {
        Self { numbers: [0; _], len: 0 }
    }

    /// Adds the escapes of the group with this number.
    #[inline(always)]
    pub(super) fn add(&mut self, group: usize, mut mask: u64) {
        let mut at = self.len;
        let end = self.len + mask.count_ones() as usize;
        loop {
            // The entries beyond `end` have no meaning.
            for number in &mut self.numbers[at..at + USUAL_ESCAPES] {
                *number = (group * VALUES) as u16 + mask.trailing_zeros() as u16;
                mask &= mask.wrapping_sub(1);
            }
            at += USUAL_ESCAPES;
            if mask == 0 {
                break;
            }
        }
        self.len = end;
    }

    /// Writes the listed exponents of a batch, empties the list, and returns their number. `None`: `escapes` is too short.
    #[inline(always)]
    pub(super) fn save(&mut self, batch: &[RawGroup], escapes: &mut [u8]) -> Option<usize> {
        let values = batch.as_flattened().as_chunks::<2>().0;
        let numbers = self.take();
        for (escape, number) in escapes.get_mut(..numbers.len())?.iter_mut().zip(numbers) {
            *escape = (u16::from_le_bytes(values[usize::from(*number)]) >> 7) as u8;
        }
        Some(numbers.len())
    }

    /// The reverse of [`Self::save`].
    #[inline(always)]
    pub(super) fn restore(&mut self, escapes: &[u8], batch: &mut [RawGroup]) -> Option<usize> {
        let values = batch.as_flattened_mut().as_chunks_mut::<2>().0;
        let numbers = self.take();
        for (escape, number) in escapes.get(..numbers.len())?.iter().zip(numbers) {
            let value = &mut values[usize::from(*number)];
            *value = (u16::from_le_bytes(*value) & 0x807f | u16::from(*escape) << 7).to_le_bytes();
        }
        Some(numbers.len())
    }

    fn take(&mut self) -> &[u16] {
        &self.numbers[..std::mem::take(&mut self.len)]
    }
}
