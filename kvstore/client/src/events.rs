//! Events about stored and removed blocks.

use kvkeep_core::Handle;
use kvkeep_proto::v1;

use crate::call::Call;
use crate::client::Client;
use crate::connection::blocks;
use crate::convert;
use crate::error::{Error, Result};
use crate::rpc::Safety;

/// Options of an event stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    /// Namespace to watch. `None` watches all of the tenant.
    pub handle: Option<Handle>,
    /// Starts with one event for each block that is already cached.
    pub snapshot: bool,
    /// Continues after this event. Cannot be combined with a snapshot.
    pub after_sequence: u64,
    /// Also sends batches without events: they have the number of the last event on the server.
    pub want_empty_batches: bool,
}

/// A stream of event batches. If a batch has `gap` set, events were lost: open a new stream with a snapshot.
pub struct EventStream(tonic::Streaming<v1::EventBatch>);

impl Client {
    /// Opens a stream of events. The deadline of the call applies to the opening only. A broken connection ends the
    /// stream within seconds.
    pub async fn watch_events(&self, watch: &Watch, call: &Call) -> Result<EventStream> {
        let open = |channel, left| {
            // Do not set a grpc-timeout, because it would end the stream.
            let ctx = v1::CallContext { deadline_ms: 0, ..call.to_proto(left) };
            let request = v1::WatchEventsRequest {
                ctx: Some(ctx),
                handle: watch.handle.map(convert::handle_to_proto),
                snapshot: watch.snapshot,
                after_sequence: watch.after_sequence,
                want_empty_batches: watch.want_empty_batches,
            };
            async move { blocks(channel).watch_events(request).await }
        };
        self.shared.grpc("watch_events", Safety::Repeatable, call, open).await.map(EventStream)
    }
}

impl EventStream {
    /// Returns the next batch, or `None` if the server ended the stream.
    pub async fn next_batch(&mut self) -> Option<Result<v1::EventBatch>> {
        self.0.message().await.map_err(|s| Error::from_status("watch_events", s)).transpose()
    }
}
