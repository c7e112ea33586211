//! Finished requests whose blocks are not all stored yet. Some never will be, such as those of an answer that vLLM does
//! not offload, so an older request keeps only the segments that are still to come.

use std::collections::VecDeque;

use super::interruption::Interruption;
use super::ledger::Ledger;
use super::segment::Segment;
use super::segment_store::SegmentStore;

const MAX_REQUESTS: usize = 1024;
/// About 11 million tokens in blocks of 16.
const MAX_BYTES: usize = 64 << 20;
/// The newest requests stay whole within this size, so that they can announce blocks that are evicted and stored again.
const WHOLE_BYTES: usize = 4 << 20;

/// At either limit, the oldest request is dropped.
#[derive(Default)]
pub(super) struct Backlog {
    requests: VecDeque<Finished>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn add(&mut self, request: Segment) {
        self.push(Finished { rest: request, described: 0 });
    }

    pub(super) fn append(&mut self, newer: Self) {
        newer.requests.into_iter().for_each(|request| self.push(request));
    }

    /// Stores the token ids of the blocks that the server has reported since the last call, and announces them.
    pub(super) fn describe(&mut self, ledger: &mut Ledger, store: &SegmentStore) -> Result<(), Interruption> {
        let outcome = self.requests.iter_mut().try_for_each(|request| request.describe(ledger, store));
        self.requests.retain(|request| request.described < request.rest.blocks());
        self.bytes = 0;
        for request in self.requests.iter_mut().rev() {
            if self.bytes + request.rest.byte_count() > WHOLE_BYTES {
                request.drop_described();
            }
            self.bytes += request.rest.byte_count();
        }
        outcome
    }

    fn push(&mut self, request: Finished) {
        self.bytes += request.rest.byte_count();
        while (self.bytes > MAX_BYTES || self.requests.len() >= MAX_REQUESTS)
            && let Some(oldest) = self.requests.pop_front()
        {
            self.bytes -= oldest.rest.byte_count();
        }
        self.requests.push_back(request);
    }
}

struct Finished {
    /// Begins where a stored segment does.
    rest: Segment,
    /// The blocks of `rest` that the server has reported.
    described: usize,
}

impl Finished {
    fn describe(&mut self, ledger: &mut Ledger, store: &SegmentStore) -> Result<(), Interruption> {
        let rest = &self.rest;
        let blocks = self.rest.blocks();
        let size = self.rest.spacing.segment_blocks;
        let end = (self.described..blocks).find(|block| !ledger.is_stored(&rest.key(*block))).unwrap_or(blocks);
        if end == self.described {
            return Ok(());
        }
        let ranges: Vec<_> = (0..end).step_by(size).map(|start| start..end.min(start + size)).collect();
        let first_new = (0..end).find(|block| !ledger.is_announced(&rest.key(*block)));
        let (known, new) = ranges.split_at(first_new.map_or(ranges.len(), |block| block / size));
        let has_known = store.touch(known.iter().map(|range| rest.key(range.end - 1)).collect())?;
        let unwritten = if has_known { new } else { &ranges };
        let segments: Vec<_> = unwritten.iter().map(|range| rest.slice(range.clone())).collect();
        store.write(&segments)?;
        segments.iter().for_each(|segment| ledger.announce(segment));
        self.described = end;
        Ok(())
    }

    fn drop_described(&mut self) {
        let first = self.described - self.described % self.rest.spacing.segment_blocks;
        if first > 0 {
            self.rest = self.rest.slice(first..self.rest.blocks());
            self.described -= first;
        }
    }
}
