//! The namespace with the token ids of stored blocks. A segment has the key of its last block, and is removed with it.

use std::ptr::NonNull;
use std::sync::Weak;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::engine::NextEvents;
use kvkeep_client::{Call, Engine, GetItem, MemorySlice, Put, PutBlock, Region};

use super::interruption::Interruption;
use super::outbox::Output;
use super::segment::{Segment, Spacing};

const DEADLINE: Duration = Duration::from_secs(10);
/// A server that is unreachable for this long counts as lost.
const MAX_ABSENCE: Duration = Duration::from_secs(2);

/// A lasting refusal only causes a warning, because new blocks can be announced without stored segments.
pub(super) struct SegmentStore {
    engine: Weak<Engine>,
    spacing: Spacing,
    python: SyncSender<Output>,
}

impl SegmentStore {
    pub(super) fn new(engine: Weak<Engine>, spacing: Spacing, python: SyncSender<Output>) -> Self {
        Self { engine, spacing, python }
    }

    /// Returns the keys of all segments, those of parents before those of their children.
    pub(super) fn keys(&self) -> Result<Vec<Bytes>, Interruption> {
        self.call(|engine, call| {
            let events = engine.watch_events(false, true, 0, call)?;
            let mut found = Vec::new();
            while let NextEvents::Batch(batch) = events.next_batch(DEADLINE)? {
                found.extend(batch.events.iter().map(|event| (event.index, Bytes::copy_from_slice(&event.key))));
                if batch.snapshot_end {
                    found.sort_unstable();
                    return Ok(found.into_iter().map(|(_, key)| key).collect());
                }
            }
            Err(Interruption::Lost)
        })
    }

    /// Leaves out segments that are missing or malformed.
    pub(super) fn read(&self, keys: Vec<Bytes>) -> Result<Vec<Segment>, Interruption> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let items: Vec<_> = keys.into_iter().map(GetItem::of).collect();
        self.call(|engine, call| {
            let parts = engine.with_namespace(call, async move |ns, call| ns.get(&items, None, &call).await)?;
            Ok(parts.iter().filter_map(|part| Segment::decode(&part.data, self.spacing)).collect())
        })
    }

    /// Stores consecutive segments, if the server has space and time for them.
    pub(super) fn write(&self, segments: &[Segment]) -> Result<(), Interruption> {
        let Some(first) = segments.first() else { return Ok(()) };
        let block = |segment: &Segment| PutBlock::of(segment.key(segment.blocks() - 1), memory_of(segment.encode()));
        let put = Put {
            parent: first.parent_key(),
            first_block: (first.first_block / self.spacing.segment_blocks) as u32,
            blocks: segments.iter().map(block).collect(),
            priority: 1,
            ..Put::default()
        };
        // Unlike a put of the async SDK, this one registers the namespace again if an operator has removed it.
        self.call(|engine, call| Ok(engine.put(put, call)?)).map(drop)
    }

    /// Lets segments stay as long as their blocks. Returns whether all of them are stored.
    pub(super) fn touch(&self, keys: Vec<Bytes>) -> Result<bool, Interruption> {
        let count = keys.len();
        Ok(count == 0 || self.call(|engine, call| Ok(engine.touch(keys, call)?))? as usize == count)
    }

    pub(super) fn remove(&self, keys: Vec<Bytes>) -> Result<(), Interruption> {
        if keys.is_empty() {
            return Ok(());
        }
        self.call(|engine, call| {
            engine.with_namespace(call, async move |ns, call| ns.remove(&keys, &call).await)?;
            Ok(())
        })
    }

    fn call<T: Default>(
        &self,
        method: impl FnOnce(&Engine, &Call) -> Result<T, Interruption>,
    ) -> Result<T, Interruption> {
        let engine = self.engine.upgrade().ok_or(Interruption::Lost)?;
        let answer = match engine.ready(MAX_ABSENCE) {
            Ok(true) => method(&engine, &Call::default().within(DEADLINE).uncounted()),
            Ok(false) => Err(Interruption::Lost),
            Err(error) => Err(error.into()),
        };
        match answer {
            Err(Interruption::Refused(error)) if !error.is_retryable() => {
                let warning = format!("routers may not learn of stored blocks after a restart: {}", error.message());
                Output::Warning(warning).send(&self.python);
                Ok(T::default())
            }
            answer => answer,
        }
    }
}

fn memory_of(bytes: Vec<u8>) -> MemorySlice {
    let base = NonNull::from(&bytes[..]).cast();
    let len = bytes.len();
    // SAFETY: the region owns the bytes, which nothing changes: the slice is only used for a put.
    unsafe { Region::from_raw_parts(base, len, Box::new(bytes)).slice(0, len) }
}
