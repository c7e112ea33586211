//! Builds vLLM's KV events for routers, on a thread that never takes the GIL. `connectors/vllm/announcer.py` feeds it
//! with finished requests and publishes its batches.
//!
//! 1. `follower`: the thread, which follows the server's events
//! 2. `backlog`: finished requests whose blocks are not all stored yet
//! 3. `ledger`: which blocks are stored, and which of them routers know
//! 4. `outbox`: events in vLLM's encoding
//! 5. `segment_store`, `segment`: the token ids of stored blocks
//! 6. `interruption`, `packer`

mod backlog;
mod follower;
mod interruption;
mod ledger;
mod outbox;
mod packer;
mod segment;
mod segment_store;

use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;

use crate::args::seconds;
use crate::error::invalid;
use crate::locks::lock;
use crate::namespace::Namespace;
use follower::{Follower, Inbox};
use ledger::Ledger;
use outbox::{EventFields, Outbox, Output};
use segment::{Segment, Spacing};
use segment_store::SegmentStore;

/// Batches that wait for Python. The thread pauses at this limit, and one `take` returns no more.
const MAX_BATCHES: usize = 16;

/// Batches and warnings.
type Taken = (Vec<Vec<u8>>, Vec<String>);

/// Python's end of the thread. It keeps neither namespace open.
#[pyclass(frozen, module = "kvkeep", name = "_RouterFeed")]
pub(crate) struct RouterFeed {
    spacing: Spacing,
    inbox: Arc<Inbox>,
    outputs: Mutex<Receiver<Output>>,
}

#[pymethods]
impl RouterFeed {
    #[new]
    #[pyo3(signature = (
        blocks, segments, *, stored_group, event_tokens, hashes_per_block, segment_blocks, event_group, int_hashes,
        locality, ownership,
    ))]
    fn new(
        blocks: &Namespace,
        segments: &Namespace,
        stored_group: u32,
        event_tokens: NonZeroUsize,
        hashes_per_block: NonZeroUsize,
        segment_blocks: NonZeroUsize,
        event_group: u32,
        int_hashes: bool,
        locality: Option<String>,
        ownership: Option<String>,
    ) -> PyResult<Self> {
        let spacing = Spacing {
            event_tokens: event_tokens.get(),
            hashes_per_block: hashes_per_block.get(),
            segment_blocks: segment_blocks.get(),
        };
        let (sender, outputs) = mpsc::sync_channel(MAX_BATCHES);
        let fields = EventFields { group: event_group, int_hashes, locality, ownership };
        let ledger = Ledger::new(stored_group, Outbox::new(spacing, fields, sender.clone()));
        let store = SegmentStore::new(Arc::downgrade(&segments.engine()?), spacing, sender);
        let inbox = Arc::<Inbox>::default();
        let follower = Follower::new(Arc::downgrade(&blocks.engine()?), store, ledger, Arc::clone(&inbox));
        std::thread::Builder::new().name("kvkeep-routers".into()).spawn(|| follower.run())?;
        Ok(Self { spacing, inbox, outputs: Mutex::new(outputs) })
    }

    fn add(
        &self,
        hashes: &[u8],
        token_ids: &[u8],
        tail: &[u8],
        adapter_id: Option<i64>,
        adapter_name: Option<String>,
    ) -> PyResult<()> {
        let request = Segment {
            spacing: self.spacing,
            first_block: 0,
            parent_hash: None,
            hashes: hashes.to_vec(),
            token_ids: token_ids.to_vec(),
            tail: tail.to_vec(),
            adapter_id,
            adapter_name,
        };
        if !request.has_whole_blocks() {
            return Err(invalid("hashes and token ids must describe the same whole blocks, and at least one"));
        }
        lock(&self.inbox.arrived).add(request);
        Ok(())
    }

    fn set_can_load(&self, can_load: bool) {
        self.inbox.can_load.store(can_load, Ordering::Relaxed);
    }

    fn repeat(&self) {
        self.inbox.must_repeat.store(true, Ordering::Relaxed);
    }

    fn take(&self, py: Python<'_>, timeout: f64) -> PyResult<Option<Taken>> {
        let timeout = seconds(timeout)?;
        let first = match py.detach(|| lock(&self.outputs).recv_timeout(timeout)) {
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            first => first.ok(),
        };
        // More can have arrived during the wait for the GIL.
        let (mut batches, mut warnings) = Taken::default();
        for output in first.into_iter().chain(lock(&self.outputs).try_iter()).take(MAX_BATCHES) {
            match output {
                Output::Batch(batch) => batches.push(batch),
                Output::Warning(warning) => warnings.push(warning),
            }
        }
        Ok(Some((batches, warnings)))
    }

    fn close(&self) {
        self.inbox.is_closed.store(true, Ordering::Relaxed);
    }
}

impl Drop for RouterFeed {
    fn drop(&mut self) {
        self.close();
    }
}
