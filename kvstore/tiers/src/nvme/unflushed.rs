//! A power cut can leave an index entry whose place holds other bytes, and only a read finds that out. Since such an entry
//! outlives later clean stops, the index records which puts were unflushed when a run ended without one.

use kvkeep_core::error::Result;

use super::device_entries::DeviceRecord;
use super::index::{IndexChange, IndexFamily, PartIndex};
use super::place::Sequence;

const KEY: &[u8] = b"u";

/// One range that covers the puts of all such runs. Its value in the index is both fields, as 8 little-endian bytes each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnflushedPuts {
    after: Sequence,
    last: Sequence,
}

impl UnflushedPuts {
    /// The stored range, extended by the run that has left `record`. `None`: every run has stopped cleanly.
    pub fn at_open(index: &PartIndex, record: DeviceRecord) -> Result<Option<Self>> {
        let all = Self { after: Sequence(0), last: record.mark };
        let stored = index.get(KEY)?.map(|value| Self::decode(&value).unwrap_or(all));
        if record.mark <= record.flushed {
            return Ok(stored);
        }
        Ok(Some(Self { after: stored.map_or(record.flushed, |stored| stored.after), last: record.mark }))
    }

    pub fn contains(self, sequence: Sequence) -> bool {
        self.after < sequence && sequence <= self.last
    }

    pub fn to_change(self) -> IndexChange {
        IndexChange::Put(IndexFamily, KEY.to_vec(), [self.after.0.to_le_bytes(), self.last.0.to_le_bytes()].concat())
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (after, last) = value.split_first_chunk()?;
        let last = last.try_into().ok()?;
        Some(Self { after: Sequence(u64::from_le_bytes(*after)), last: Sequence(u64::from_le_bytes(last)) })
    }
}
