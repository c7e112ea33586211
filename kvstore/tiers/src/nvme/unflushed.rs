//! A power cut can leave an index entry whose place holds other bytes, and only a read finds that out. Since such an entry
//! outlives later clean stops, the index records which puts were unflushed when a run ended without one. Wrong bytes of any
//! other put are damage, which must be reported.

use kvkeep_core::error::Result;

use super::device_entries::DeviceRecord;
use super::index::{IndexChange, IndexFamily, PartIndex};
use super::place::Sequence;

const KEY: &[u8] = b"u";

/// Beyond this number, the two oldest ranges are joined, so that the clean runs between them count as unflushed too.
const MAX_RANGES: usize = 1024;

/// The puts of consecutive runs that ended without a clean stop.
#[derive(Clone, Copy, Debug)]
struct PutRange {
    after: Sequence,
    last: Sequence,
}

/// Disjoint ranges in ascending order. The value in the index is both fields of each range, as 8 little-endian bytes each.
#[derive(Debug, Default)]
pub(crate) struct UnflushedPuts(Vec<PutRange>);

impl UnflushedPuts {
    /// The stored ranges, together with the run that has left `record`.
    pub fn at_open(index: &PartIndex, record: DeviceRecord) -> Result<Self> {
        let all = Self(vec![PutRange { after: Sequence(0), last: record.mark }]);
        let mut puts = index.get(KEY)?.map(|value| Self::decode(&value).unwrap_or(all)).unwrap_or_default();
        if record.mark > record.flushed {
            puts.push(PutRange { after: record.flushed, last: record.mark });
        }
        Ok(puts)
    }

    pub fn contains(&self, sequence: Sequence) -> bool {
        let at = self.0.partition_point(|range| range.last < sequence);
        self.0.get(at).is_some_and(|range| range.after < sequence)
    }

    /// `None`: every run has stopped cleanly.
    pub fn to_change(&self) -> Option<IndexChange> {
        let value = self.0.iter().flat_map(|range| [range.after.0, range.last.0]).flat_map(u64::to_le_bytes);
        (!self.0.is_empty()).then(|| IndexChange::Put(IndexFamily, KEY.to_vec(), value.collect()))
    }

    fn push(&mut self, mut range: PutRange) {
        while let Some(adjacent) = self.0.pop_if(|newest| newest.last >= range.after) {
            range = PutRange { after: range.after.min(adjacent.after), last: range.last.max(adjacent.last) };
        }
        self.0.push(range);
        if self.0.len() > MAX_RANGES {
            let oldest = self.0.remove(0);
            self.0[0].after = oldest.after;
        }
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (numbers, []) = value.as_chunks::<8>() else { return None };
        let (pairs, []) = numbers.as_chunks::<2>() else { return None };
        let mut puts = Self::default();
        for pair in pairs {
            let [after, last] = pair.map(|bytes| Sequence(u64::from_le_bytes(bytes)));
            puts.push(PutRange { after, last });
        }
        Some(puts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_limit_only_the_oldest_clean_run_is_forgotten() {
        let last = 2 * MAX_RANGES as u64 + 1;
        let mut puts = UnflushedPuts::default();
        for odd in (1..=last).step_by(2) {
            puts.push(PutRange { after: Sequence(odd - 1), last: Sequence(odd) });
        }
        let Some(IndexChange::Put(_, _, value)) = puts.to_change() else { panic!("a put was expected") };
        assert_eq!(value.len(), 16 * MAX_RANGES);
        let puts = UnflushedPuts::decode(&value).unwrap();
        for n in 0..=last + 1 {
            assert_eq!(puts.contains(Sequence(n)), n % 2 == 1 || n == 2, "put {n}");
        }
    }
}
