//! Small records that wait for each other. They are written together as a *pack*, so that they share pages and one write.

use std::sync::Arc;

use kvkeep_codec::Codec;
use kvkeep_core::error::Result;
use kvkeep_crypto::DataKey;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::encryption::SEAL_HEADER_BYTES;
use super::entry::IndexEntry;
use super::place::UNIT_BYTES;
use super::record::RecordHeader;
use crate::io::IoBuf;

/// A pack is written at once when it has this many bytes. Half a page at its end is then less than 1 % of it.
pub const PACK_BYTES: usize = 256 * 1024;

/// A record that has no place yet.
pub(crate) struct NewRecord {
    /// Its header, without a sequence.
    pub header: RecordHeader,
    pub codec: Codec,
    /// The key that will encrypt it.
    pub key: Option<Arc<DataKey>>,
    /// Space for the headers, and then the payload.
    pub bytes: IoBuf,
}

impl NewRecord {
    /// The offset of the header in `bytes`.
    pub fn start(&self) -> usize {
        if self.key.is_some() { SEAL_HEADER_BYTES } else { 0 }
    }

    /// Its size on the device.
    pub fn stored_bytes(&self) -> usize {
        self.start() + self.header.record_bytes()
    }

    pub fn units(&self) -> u32 {
        self.stored_bytes().div_ceil(UNIT_BYTES as usize) as u32
    }
}

/// A record, and the put that waits for its write.
pub(crate) type QueuedRecord = (NewRecord, oneshot::Sender<Result<IndexEntry>>);

/// The records of the next pack.
#[derive(Default)]
pub(crate) struct PackQueue {
    next: Mutex<NextPack>,
    /// Held while a pack is written that does not wait for a timer. Meanwhile, the records of the next one gather.
    pub turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct NextPack {
    number: u64,
    records: Vec<QueuedRecord>,
    bytes: usize,
}

/// The state of the next pack after a record was added.
pub(crate) enum Queued {
    /// It is complete, and the caller writes it.
    Full(Vec<QueuedRecord>),
    /// It has space for more. `is_first`: it has no other record.
    Open { number: u64, is_first: bool },
}

impl PackQueue {
    pub fn add(&self, record: QueuedRecord) -> Queued {
        let mut next = self.next.lock();
        next.bytes += record.0.stored_bytes();
        next.records.push(record);
        if next.bytes >= PACK_BYTES {
            return Queued::Full(next.take());
        }
        Queued::Open { number: next.number, is_first: next.records.len() == 1 }
    }

    /// Takes the records of this pack. The list is empty if another put has taken them.
    pub fn take(&self, number: u64) -> Vec<QueuedRecord> {
        let mut next = self.next.lock();
        if next.number == number { next.take() } else { Vec::new() }
    }
}

impl NextPack {
    fn take(&mut self) -> Vec<QueuedRecord> {
        std::mem::replace(self, Self { number: self.number + 1, ..Self::default() }).records
    }
}
