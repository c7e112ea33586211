//! Finds NaN and infinity in a part, so that a passing fault of an engine is not stored.
//!
//! A pass of its own would double the cost of a put from a GPU. The pass for the checksums therefore notes the largest
//! bytes ([`BytePeaks`]) while it waits for memory, which rules out such values in nearly every part. Only the
//! remaining ranges are read again.

use std::sync::Arc;

use kvkeep_core::checksum::BytePeaks;
use kvkeep_core::{Error, ErrorKind, Result};

/// The feature of a server that checks values.
pub const FEATURE: &str = "finite_values";
/// The field of the error for a value that is not finite. It names the type.
pub const NOT_FINITE_FIELD: &str = "not_finite";
const MAX_RUNS: usize = 4096;

/// A little-endian floating-point type. A value is not finite if its bits under `mask` equal `pattern`.
#[derive(Debug, PartialEq, Eq)]
struct ValueType {
    name: &'static str,
    size: usize,
    mask: u64,
    pattern: u64,
}

static TYPES: [ValueType; 8] = [
    ValueType { name: "float64", size: 8, mask: 0x7ff << 52, pattern: 0x7ff << 52 },
    ValueType { name: "float32", size: 4, mask: 0xff << 23, pattern: 0xff << 23 },
    ValueType { name: "float16", size: 2, mask: 0x7c00, pattern: 0x7c00 },
    ValueType { name: "bfloat16", size: 2, mask: 0x7f80, pattern: 0x7f80 },
    ValueType { name: "float8_e4m3fn", size: 1, mask: 0x7f, pattern: 0x7f },
    ValueType { name: "float8_e5m2", size: 1, mask: 0x7c, pattern: 0x7c },
    // Their NaN takes the place of the negative zero, so peaks never clear them.
    ValueType { name: "float8_e4m3fnuz", size: 1, mask: 0xff, pattern: 0x80 },
    ValueType { name: "float8_e5m2fnuz", size: 1, mask: 0xff, pattern: 0x80 },
];

impl ValueType {
    /// Whether the peaks prove that the values from `address` on are finite. The last byte of a value leads its exponent.
    fn is_cleared_by(&self, peaks: &BytePeaks, address: usize) -> bool {
        let limit = self.pattern.to_le_bytes()[self.size - 1] & crate::peaks::MAGNITUDE;
        (self.size - 1..8).step_by(self.size).all(|last| peaks.largest[(address + last) % 8] < limit)
    }

    /// Examines eight bytes at a time: a value that matches becomes zero, and subtracting one then sets its highest bit.
    fn are_finite(&self, values: &[u8]) -> bool {
        let bits = 8 * self.size;
        let ones = u64::MAX / (u64::MAX >> (64 - bits));
        let mask = self.mask * ones;
        let pattern = self.pattern * ones;
        let matches = |word: &[u8; 8]| {
            let difference = (u64::from_le_bytes(*word) & mask) ^ pattern;
            difference.wrapping_sub(ones) & !difference
        };
        let (words, rest) = values.as_chunks();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        let found = words.iter().fold(matches(&last), |found, word| found | matches(word));
        found & (ones << (bits - 1)) == 0
    }
}

#[derive(Debug, PartialEq, Eq)]
struct ValueRun {
    start: u32,
    end: u32,
    of: &'static ValueType,
}

/// Where a part has floating-point values. Other bytes, such as padding and quantized values, are not checked. Clones are cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValueLayout(Arc<Vec<ValueRun>>);

impl ValueLayout {
    /// Takes the offset, the length in bytes and the type of each run. Types have their names in PyTorch, such as `bfloat16`.
    ///
    /// # Errors
    /// `invalid_argument` for an unknown type, or unless the runs ascend and consist of whole values; `too_large` above 4,096 runs.
    pub fn new<'a>(runs: impl IntoIterator<Item = (u32, u32, &'a str)>) -> Result<Self> {
        let mut joined = Vec::<ValueRun>::new();
        for (start, length, dtype) in runs {
            let invalid =
                |what| Error::new(ErrorKind::InvalidArgument, what).with("offset", start).with("length", length);
            let Some(of) = TYPES.iter().find(|known| known.name == dtype) else {
                let known = TYPES.each_ref().map(|known| known.name).join(" ");
                return Err(invalid("a run of values has an unknown type").with("known", known));
            };
            let end = start.checked_add(length).filter(|_| (length as usize).is_multiple_of(of.size));
            let end = end.ok_or_else(|| invalid("a run must consist of whole values, and end below 4GiB"))?;
            match joined.last_mut() {
                Some(last) if start < last.end => return Err(invalid("runs of values must ascend without overlap")),
                Some(last) if start == last.end && of == last.of => last.end = end,
                _ => joined.push(ValueRun { start, end, of }),
            }
            if joined.len() > MAX_RUNS {
                return Err(
                    Error::new(ErrorKind::TooLarge, "a part has too many runs of values").with("limit", MAX_RUNS)
                );
            }
        }
        Ok(Self(Arc::new(joined)))
    }

    /// The runs as [`Self::new`] takes them. Neighbours of one type are joined.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = (u32, u32, &'static str)> {
        self.0.iter().map(|run| (run.start, run.end - run.start, run.of.name))
    }

    /// Whether these peaks rule out NaN and infinity among their bytes, which belong to a part at `address`.
    pub fn is_cleared_by(&self, peaks: &BytePeaks, address: usize) -> bool {
        self.0.iter().all(|run| run.of.is_cleared_by(peaks, address + run.start as usize))
    }

    /// Checks that the runs lie within a part of this size.
    ///
    /// # Errors
    /// `invalid_argument` if they do not.
    pub fn check_size(&self, part_bytes: usize) -> Result<()> {
        let Some(last) = self.0.last().filter(|last| last.end as usize > part_bytes) else { return Ok(()) };
        let error = Error::new(ErrorKind::InvalidArgument, "a run of values ends after its part");
        Err(error.with("end", last.end).with("part_bytes", part_bytes))
    }

    /// Checks the values of a part. `peaks` were collected at its present address, and count only if they cover all of it.
    ///
    /// # Errors
    /// `invalid_argument`, with the field `not_finite` if a value is NaN or infinite.
    pub fn check(&self, part: &[u8], peaks: Option<BytePeaks>) -> Result<()> {
        self.check_size(part.len())?;
        let peaks = peaks.filter(|peaks| peaks.bytes == part.len());
        for run in self.0.iter() {
            let values = &part[run.start as usize..run.end as usize];
            let is_cleared = peaks.is_some_and(|peaks| run.of.is_cleared_by(&peaks, values.as_ptr().addr()));
            if !is_cleared && !run.of.are_finite(values) {
                let error =
                    Error::new(ErrorKind::InvalidArgument, "the part contains NaN or infinity, so it is not stored");
                return Err(error.with(NOT_FINITE_FIELD, run.of.name));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peaks::expected;

    fn is_accepted(dtype: &str, value: &[u8], shift: usize) -> bool {
        let mut part = [0; 48];
        part[shift + shift % 5 * value.len()..][..value.len()].copy_from_slice(value);
        let layout = ValueLayout::new([(shift as u32, 5 * value.len() as u32, dtype)]).unwrap();
        let exact = layout.check(&part, None);
        assert_eq!(layout.check(&part, expected(&part)), exact);
        exact.is_ok()
    }

    #[test]
    fn peaks_and_the_exact_check_agree_with_the_processor_at_any_alignment() {
        for bits in 0..=u16::MAX {
            let shift = usize::from(bits % 9);
            let single = f32::from_bits(u32::from(bits) << 16);
            let double = f64::from_bits(u64::from(bits) << 48);
            assert_eq!(is_accepted("bfloat16", &bits.to_le_bytes(), shift), single.is_finite());
            assert_eq!(is_accepted("float32", &single.to_le_bytes(), shift), single.is_finite());
            assert_eq!(is_accepted("float64", &double.to_le_bytes(), shift), double.is_finite());
            assert_eq!(is_accepted("float16", &bits.to_le_bytes(), shift), (bits >> 10) % 32 != 31);
        }
    }

    #[test]
    fn peaks_of_only_some_bytes_clear_nothing() {
        let part = [0, 0, 0xff, 0xff];
        let layout = ValueLayout::new([(0, 4, "float16")]).unwrap();
        assert!(layout.check(&part, expected(&part[..2])).is_err());
    }
}
