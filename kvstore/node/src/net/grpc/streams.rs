//! The streams of `get` and of a session restore. The replies of a get are made only when the transport needs them, so that no
//! memory of the arena waits in a queue.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use kvkeep_core::{Error, ErrorKind};
use kvkeep_proto::v1;
use kvkeep_tiers::dram::Pinned;
use kvkeep_wire::convert;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::api::call_meter::CallMeter;
use crate::api::get::{Closed, Get, GetReplySink, serve};
use crate::api::{Api, ApiCall};

/// Replies of one get.
pub type GetReplies = Pin<Box<dyn Stream<Item = Reply> + Send>>;

type Reply = Result<v1::GetReply, Status>;
/// The transport requests the next replies through this channel.
type BatchRequests = mpsc::Sender<oneshot::Sender<ReplyBatch>>;

/// Maximum number of replies without data in one batch.
const MAX_BATCH: usize = 64;
/// Maximum number of progress reports of a restore that wait for a slow client.
const PROGRESS_AHEAD: usize = 4;
/// Longest wait for a client that does not read its last replies.
const LAST_WORD_WAIT: Duration = Duration::from_secs(10);

/// Some replies. `end`: the stream ends after them.
struct ReplyBatch {
    replies: Vec<Reply>,
    end: bool,
}

/// The progress of a session restore, and at last its result.
pub type RestoreReplies = Pin<Box<dyn Stream<Item = Result<v1::RestoreProgress, Status>> + Send>>;

/// Restores a session. The restore stops if the client disconnects.
pub fn restore(api: Arc<Api>, call: ApiCall, request: v1::RestoreSessionRequest) -> RestoreReplies {
    let (replies, receiver) = mpsc::channel(PROGRESS_AHEAD);
    let mut grants = Some(Arc::clone(&call.grants));
    let reported = (request.report_id != 0).then(|| api.last_replies.open(request.report_id));
    crate::tasks::spawn(async move {
        let _meter = CallMeter::start(&api.telemetry, &call, "restore_session");
        tokio::select! {
            result = api.session_api.restore_session(&call, request, &replies) => drop(replies.send(result).await),
            () = replies.closed() => {}
        }
    });
    let confirm = move |reply: &Result<v1::RestoreProgress, Error>| {
        let Some(grants) = grants.take_if(|_| reply.as_ref().is_ok_and(|progress| progress.done)) else { return };
        match &reported {
            Some(last) if !grants.is_empty() => _ = last.remember(0, grants),
            _ => grants.confirm(),
        }
    };
    ReceiverStream::new(receiver)
        .inspect(confirm)
        .map(|reply| reply.map_err(|e| convert::status_from_error(&e)))
        .boxed()
}

/// Serves a get. It ends early if the client disconnects.
pub fn start(get: Get, api: Arc<Api>) -> GetReplies {
    if get.reads.is_empty() {
        return stream::empty().boxed();
    }
    let (wanted, requests) = mpsc::channel(1);
    crate::tasks::spawn(async move {
        let mut replies = StreamReplies { requests, request: None, batch: Vec::new() };
        // An error only means that the client has disconnected.
        let _ = serve(&api, get, &CancellationToken::new(), &mut replies).await;
    });
    stream::unfold(Some(wanted), next).flat_map(stream::iter).boxed()
}

/// Requests the next replies. If the get has stopped early, the stream must end with an error. Otherwise the client would
/// take it for complete.
async fn next(requests: Option<BatchRequests>) -> Option<(Vec<Reply>, Option<BatchRequests>)> {
    let requests = requests?;
    let (request, batch) = oneshot::channel();
    // If the get has ended, the request is dropped, and the next step fails.
    let _ = requests.send(request).await;
    match batch.await {
        Ok(ReplyBatch { replies, end }) => Some((replies, (!end).then_some(requests))),
        Err(_) => {
            let late = Error::new(ErrorKind::Late, "the client did not read the reply before the deadline");
            Some((vec![Err(convert::status_from_error(&late))], None))
        }
    }
}

/// Sends replies when the transport requests them.
struct StreamReplies {
    requests: mpsc::Receiver<oneshot::Sender<ReplyBatch>>,
    /// The request of the transport, if it waits for replies now.
    request: Option<oneshot::Sender<ReplyBatch>>,
    batch: Vec<Reply>,
}

impl StreamReplies {
    async fn flush(&mut self, end: bool) -> Result<(), Closed> {
        tokio::time::timeout(LAST_WORD_WAIT, self.ready()).await.map_err(|_| Closed)??;
        let request = self.request.take().ok_or(Closed)?;
        request.send(ReplyBatch { replies: std::mem::take(&mut self.batch), end }).map_err(|_| Closed)
    }
}

impl GetReplySink for StreamReplies {
    async fn ready(&mut self) -> Result<(), Closed> {
        if self.request.is_none() {
            self.request = Some(self.requests.recv().await.ok_or(Closed)?);
        }
        Ok(())
    }

    async fn send(
        &mut self,
        mut reply: v1::GetReply,
        data: Option<(&Pinned, Range<usize>)>,
        last: bool,
    ) -> Result<(), Closed> {
        let has_data = data.is_some();
        reply.data = data.and_then(|(part, range)| part.range(range)).unwrap_or_default();
        self.batch.push(Ok(reply));
        if has_data || last || self.batch.len() == MAX_BATCH { self.flush(last).await } else { Ok(()) }
    }

    async fn fail(&mut self, error: Error) {
        self.batch.push(Err(convert::status_from_error(&error)));
        let _ = self.flush(true).await; // it fails only if the client has disconnected
    }
}
