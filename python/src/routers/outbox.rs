//! Encodes `BlockStored` and `BlockRemoved` with vLLM's fields in vLLM's order, and collects them into batches.

use std::ops::Range;
use std::sync::mpsc::SyncSender;

use super::packer::Packer;
use super::segment::{Segment, Spacing};

/// Routers refuse large batches, and vLLM keeps the last 10,000 of them for replays.
const BATCH_TOKENS: usize = 8192;
const MEDIUM: &str = "STORAGE";

/// What the thread passes to Python.
pub(super) enum Output {
    /// A MessagePack array of events.
    Batch(Vec<u8>),
    Warning(String),
}

impl Output {
    pub(super) fn send(self, python: &SyncSender<Self>) {
        let _ = python.send(self); // fails if the feed was dropped, which ends the thread
    }
}

/// What all events of an engine have in common.
pub(super) struct EventFields {
    /// vLLM's number of the KV cache group.
    pub(super) group: u32,
    /// A hash is published as the integer in its last eight bytes.
    pub(super) int_hashes: bool,
    pub(super) locality: Option<String>,
    pub(super) ownership: Option<String>,
}

impl EventFields {
    fn hash<'a>(&self, to: &'a mut Packer, hash: &[u8]) -> &'a mut Packer {
        if !self.int_hashes {
            return to.binary(hash);
        }
        let last = &hash[hash.len().saturating_sub(size_of::<u64>())..];
        to.unsigned(last.iter().fold(0, |value, byte| (value << 8) | u64::from(*byte)))
    }

    /// vLLM omits these fields unless they are set.
    fn residence(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = [("locality", &self.locality), ("ownership", &self.ownership)];
        fields.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)))
    }
}

/// The encoded hashes of one stored block, with which it can be withdrawn.
pub(super) struct PublishedHashes(Box<[u8]>);

pub(super) struct Outbox {
    spacing: Spacing,
    fields: EventFields,
    python: SyncSender<Output>,
    batch: Packer,
    events: usize,
    tokens: usize,
}

impl Outbox {
    pub(super) fn new(spacing: Spacing, fields: EventFields, python: SyncSender<Output>) -> Self {
        Self { spacing, fields, python, batch: Packer::default(), events: 0, tokens: 0 }
    }

    pub(super) fn stored(&mut self, segment: &Segment, blocks: Range<usize>) -> Vec<PublishedHashes> {
        let hashes: Vec<_> = blocks.clone().map(|block| self.hashes_of(segment, block)).collect();
        self.begin_event("BlockStored", &hashes, 6);
        let to = &mut self.batch;
        let fields = &self.fields;
        to.text("parent_block_hash").optional(segment.hash_before(blocks.start), |to, hash| fields.hash(to, hash));
        to.text("token_ids").list(segment.token_ids_of(blocks), Packer::signed);
        to.text("block_size").unsigned(self.spacing.event_tokens as u64);
        to.text("lora_id").optional(segment.adapter_id, Packer::signed);
        to.text("medium").text(MEDIUM);
        to.text("lora_name").optional(segment.adapter_name.as_deref(), Packer::text);
        self.end_event();
        hashes
    }

    pub(super) fn removed(&mut self, blocks: &[PublishedHashes]) {
        for blocks in blocks.chunks((BATCH_TOKENS / self.spacing.block_tokens()).max(1)) {
            self.begin_event("BlockRemoved", blocks, 1);
            self.batch.text("medium").text(MEDIUM);
            self.end_event();
        }
    }

    /// Waits while Python is behind.
    pub(super) fn flush(&mut self) {
        if self.events > 0 {
            Output::Batch(Packer::default().array(self.events).raw(&self.batch.take()).take()).send(&self.python);
            self.events = 0;
            self.tokens = 0;
        }
    }

    pub(super) fn warn(&self, warning: String) {
        Output::Warning(warning).send(&self.python);
    }

    fn hashes_of(&self, segment: &Segment, block: usize) -> PublishedHashes {
        let mut hashes = Packer::default();
        for hash in segment.hashes_of(block..block + 1) {
            self.fields.hash(&mut hashes, hash);
        }
        PublishedHashes(hashes.take().into())
    }

    /// The caller writes `own_fields` fields before it ends the event.
    fn begin_event(&mut self, kind: &str, blocks: &[PublishedHashes], own_fields: usize) {
        self.batch.map(own_fields + 3 + self.fields.residence().count()).text("type").text(kind);
        self.batch.text("block_hashes").array(blocks.len() * self.spacing.hashes_per_block);
        for hashes in blocks {
            self.batch.raw(&hashes.0);
        }
        self.events += 1;
        self.tokens += blocks.len() * self.spacing.block_tokens();
    }

    fn end_event(&mut self) {
        self.batch.text("group_idx").unsigned(self.fields.group.into());
        for (name, value) in self.fields.residence() {
            self.batch.text(name).text(value);
        }
        if self.tokens >= BATCH_TOKENS {
            self.flush();
        }
    }
}
