//! The stream of `watch_events`: a snapshot of all cached blocks, then the changes. If a watcher was too slow and events are
//! lost, it receives a notice (`gap`) and must take a new snapshot.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use kvkeep_core::directory::BlockView;
use kvkeep_core::events::{EventsRead, Numbered};
use kvkeep_core::types::EventKind;
use kvkeep_core::{Error, ErrorKind, NamespaceId, Result, Tier};
use kvkeep_proto::v1;
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS};
use kvkeep_wire::convert;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::rights::refusal;
use crate::api::{Api, ApiCall};
use crate::clients::memory::CallMemory;

/// The batches for one watcher.
pub type EventBatches = Pin<Box<dyn Stream<Item = Result<v1::EventBatch, Status>> + Send>>;

/// Maximum number of events in one batch.
const BATCH_EVENTS: usize = 256;
/// Maximum number of batches that wait for a slow watcher.
const BATCHES_AHEAD: usize = 4;
/// If a watcher accepts no batch for this long, its stream ends, so that another watcher can connect.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// On a server with tokens, administrators can have this many watchers beyond the limit.
const ADMIN_WATCHERS: u64 = 4;
/// Time after which a refused watcher can try again.
const WATCH_AGAIN: Duration = Duration::from_secs(5);

/// Starts a watcher.
///
/// # Errors
/// `Throttled` if there are `limits.max_watchers` already.
pub fn watch(api: &Api, call: &ApiCall, request: &v1::WatchEventsRequest, is_sdk: bool) -> Result<EventBatches> {
    let namespace = call.namespace_filter(&api.blocks, request.handle)?;
    let max = api.config.limits.max_watchers;
    let is_admin = call.role == kvkeep_core::Role::Admin && api.config.auth.tokens_file.is_some();
    let beyond = if is_admin { ADMIN_WATCHERS } else { 0 };
    let slot = api.clients.watchers.take(call.caller.tenant, 1, u64::from(max) + beyond).ok_or_else(|| {
        Error::new(ErrorKind::Throttled, "too many event watchers")
            .with("limits.max_watchers", max)
            .retry_after(WATCH_AGAIN)
    })?;
    let (batches, receiver) = mpsc::channel(BATCHES_AHEAD);
    let wants_empty = request.want_empty_batches;
    let memory = call.memory.clone();
    let watcher =
        Watcher { blocks: Arc::clone(&api.blocks), caller: call.caller, namespace, wants_empty, batches, memory };
    let (snapshot, after) = (request.snapshot, request.after_sequence);
    crate::tasks::spawn(async move {
        watcher.run(snapshot, after).await;
        drop(slot);
    });
    // The events have no end, so a stock client must not take that of the stream for a success. Programs that use the SDK
    // expect no error.
    let message = "the server is stopping, or the watcher has read nothing for too long: watch again with a snapshot";
    let end = (!is_sdk).then(|| Err(convert::status_from_error(&Error::new(ErrorKind::Unavailable, message))));
    Ok(ReceiverStream::new(receiver).chain(futures_util::stream::iter(end)).boxed())
}

struct Watcher {
    blocks: Arc<BlockStore>,
    caller: Caller,
    namespace: Option<NamespaceId>,
    /// It also gets batches without events.
    wants_empty: bool,
    batches: mpsc::Sender<Result<v1::EventBatch, Status>>,
    memory: CallMemory,
}

impl Watcher {
    /// Sends events until the watcher disconnects or the node stops; `None` then.
    async fn run(&self, snapshot: bool, after: u64) -> Option<()> {
        let journal = &self.blocks.journal;
        let mut latest = journal.latest();
        // Changes during the snapshot are sent after it. The watcher can see a change twice, but misses none.
        let mut at = if snapshot { *latest.borrow_and_update() } else { after };
        if snapshot {
            self.snapshot(at).await?;
        }
        loop {
            let newest = *latest.borrow_and_update();
            let batch = match journal.events_after(at, BATCH_EVENTS) {
                EventsRead::Gap { newest } => v1::EventBatch { sequence: newest, gap: true, ..Default::default() },
                // These numbers have no events. The watcher learns that it has missed nothing.
                EventsRead::Events(events) if events.is_empty() && newest > at => {
                    v1::EventBatch { sequence: newest, ..Default::default() }
                }
                EventsRead::Events(events) => {
                    let Some(last) = events.last() else {
                        tokio::select! {
                            changed = latest.changed() => changed.ok()?,
                            () = self.batches.closed() => return None,
                            () = self.blocks.stopping().cancelled() => return None,
                        }
                        continue;
                    };
                    let sequence = last.sequence;
                    let events = events.iter().filter(|e| self.wants(e)).map(to_proto).collect();
                    v1::EventBatch { events, sequence, ..Default::default() }
                }
            };
            at = batch.sequence;
            if batch.gap || !batch.events.is_empty() || self.wants_empty {
                self.send(batch).await?;
            }
        }
    }

    fn wants(&self, e: &Numbered) -> bool {
        let namespace = e.event.handle.namespace;
        // The namespace may be removed already, because its blocks are removed after it. So its tenant is in the event.
        self.namespace.is_none_or(|n| n == namespace)
            && self.caller.tenant == e.event.tenant
            && !self.blocks.views.is_system(namespace)
    }

    /// Sends all cached blocks, in one walk for all namespaces. `None`: the watcher has disconnected.
    async fn snapshot(&self, sequence: u64) -> Option<()> {
        let views = &self.blocks.views;
        let asked = |n: NamespaceId| self.namespace.is_none_or(|id| id == n);
        let ours = views.all().into_iter().filter(|n| asked(n.id) && views.of_client(self.caller.tenant, n.id).is_ok());
        let ours: HashSet<_> = ours.map(|n| n.handle()).collect();
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            let (mut views, next) = self.blocks.inventory.scan(at, SLICE_KEYS);
            cursor = next;
            views.retain(|view| ours.contains(&view.handle));
            let events = self.snapshot_events(&views).await;
            if !events.is_empty() {
                self.send(v1::EventBatch { events, sequence, ..Default::default() }).await?;
            }
            // If no event is sent, nothing else in this loop waits.
            tokio::task::yield_now().await;
        }
        self.send(v1::EventBatch { sequence, snapshot_end: true, ..Default::default() }).await
    }

    /// Sends a batch. `None`: the watcher has disconnected, accepts nothing for [`SEND_TIMEOUT`], or lacks memory.
    async fn send(&self, batch: v1::EventBatch) -> Option<()> {
        let bytes: usize =
            batch.events.iter().map(|event| size_of_val(event) + size_of_val(&event.token_ids[..])).sum();
        let waiting = 1 + self.batches.max_capacity() - self.batches.capacity();
        if let Err(error) = self.memory.cover((bytes * waiting) as u64) {
            self.batches.send_timeout(Err(refusal(error)), SEND_TIMEOUT).await.ok()?;
            return None;
        }
        self.batches.send_timeout(Ok(batch), SEND_TIMEOUT).await.ok()
    }

    async fn snapshot_events(&self, views: &[BlockView]) -> Vec<v1::Event> {
        let own = views.iter().map(|v| (v.digest, v.handle));
        let parents = views.iter().filter_map(|v| Some((v.parent?, v.handle)));
        let blocks: Vec<_> = own.chain(parents).collect();
        let keys = self.blocks.inventory.keys_of(&blocks).await;
        let (own_keys, parent_keys) = keys.split_at(views.len());
        let mut parent_keys = parent_keys.iter();
        let mut events = Vec::with_capacity(views.len());
        for (view, key) in views.iter().zip(own_keys) {
            let parent_key = view.parent.and_then(|_| parent_keys.next()?.as_ref());
            let Some(key) = key else { continue };
            let mut groups: Vec<_> = view.parts.iter().map(|p| u32::from(p.id.group.0)).collect();
            groups.dedup();
            let tier = if view.parts.iter().all(|p| p.slot.is_some()) { Tier::Dram } else { Tier::Nvme };
            events.push(v1::Event {
                sequence: 0,
                what: v1::event::What::Stored as i32,
                handle: Some(convert::handle_to_proto(view.handle)),
                key: Bytes::copy_from_slice(key.as_bytes()),
                parent_key: parent_key.map_or_else(Bytes::new, |k| Bytes::copy_from_slice(k.as_bytes())),
                index: view.index,
                token_ids: Vec::new(),
                bytes: view.parts.iter().map(|p| u64::from(p.len)).sum(),
                tier: convert::tier_to_proto(tier),
                groups,
            });
        }
        events
    }
}

fn to_proto(e: &Numbered) -> v1::Event {
    let event = &e.event;
    let what = match event.what {
        EventKind::Stored => v1::event::What::Stored,
        EventKind::Promoted => v1::event::What::Promoted,
        EventKind::Demoted => v1::event::What::Demoted,
        EventKind::Removed => v1::event::What::Removed,
    };
    v1::Event {
        sequence: e.sequence,
        what: what as i32,
        handle: Some(convert::handle_to_proto(event.handle)),
        key: Bytes::copy_from_slice(&event.key),
        parent_key: Bytes::copy_from_slice(&event.parent_key),
        index: event.index,
        token_ids: event.token_ids.to_vec(),
        bytes: event.bytes,
        tier: convert::tier_to_proto(event.tier),
        groups: (0..64).filter(|g| event.groups >> g & 1 == 1).collect(),
    }
}
