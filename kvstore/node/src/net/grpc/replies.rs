//! Keeps a gRPC call's memory charged until its replies are written to the socket. h2 queues a reply for as long as the client does not
//! read, and hyper drops the body before that, so the charge travels with the bytes themselves.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use super::rights::refusal;
use crate::clients::memory::{CallMemory, MemoryBudget, WaitingMemory};

/// hyper takes the next reply of a stream while fewer bytes than this are queued.
pub const SEND_BUFFER_BYTES: usize = 256 << 10;

/// The memory that a get needs for chunks of this size. It pays in advance, so that it is not refused halfway.
pub fn get_bytes(chunk_bytes: u32) -> u64 {
    2 * u64::from(chunk_bytes) + SEND_BUFFER_BYTES as u64
}

/// The replies of one call.
pub struct ChargedReplies {
    /// `None`: a reply was refused.
    body: Option<Body>,
    call: Arc<RepliesOfCall>,
}

struct RepliesOfCall {
    memory: CallMemory,
    /// `None`: the call is a get.
    budget: Option<Arc<MemoryBudget>>,
    unsent_bytes: AtomicU64,
}

impl ChargedReplies {
    /// Without a `budget`, the replies are blocks, which `memory` covers already.
    pub fn new(body: Body, memory: CallMemory, budget: Option<Arc<MemoryBudget>>) -> Self {
        Self { body: Some(body), call: Arc::new(RepliesOfCall { memory, budget, unsent_bytes: AtomicU64::new(0) }) }
    }

    fn charge(&self, data: Bytes) -> kvkeep_core::Result<Bytes> {
        let call = Arc::clone(&self.call);
        if let Some(budget) = &call.budget {
            let len = data.len() as u64;
            call.memory.cover(call.unsent_bytes.load(Ordering::Relaxed) + len)?;
            call.unsent_bytes.fetch_add(len, Ordering::Relaxed);
            budget.unsent_reply_bytes.fetch_add(len, Ordering::Relaxed);
        }
        Ok(Bytes::from_owner(UnsentReply { data, _wait: call.memory.wait_for_client(), call }))
    }
}

impl hyper::body::Body for ChargedReplies {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let Some(frame) = ready!(Pin::new(body).poll_frame(cx)?) else { return Poll::Ready(None) };
        Poll::Ready(Some(match frame.into_data().map(|data| self.charge(data)) {
            Err(trailers) => Ok(trailers),
            Ok(Ok(data)) => Ok(Frame::data(data)),
            Ok(Err(error)) => {
                self.body = None;
                let mut trailers = HeaderMap::new();
                refusal(error).add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(hyper::body::Body::is_end_stream)
    }
}

struct UnsentReply {
    data: Bytes,
    call: Arc<RepliesOfCall>,
    _wait: Option<WaitingMemory>,
}

impl AsRef<[u8]> for UnsentReply {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnsentReply {
    fn drop(&mut self) {
        if let Some(budget) = &self.call.budget {
            let len = self.data.len() as u64;
            self.call.unsent_bytes.fetch_sub(len, Ordering::Relaxed);
            budget.unsent_reply_bytes.fetch_sub(len, Ordering::Relaxed);
        }
    }
}
