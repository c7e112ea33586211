//! Charges the messages of a gRPC call to the budget of memory: their bytes before tonic buffers them, and what they grow into before
//! it decodes them. The messages of a stream follow each other, so only the largest one counts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;

use super::headers::CallHeaders;
use super::rights::refusal;
use super::windows::{OpenWindow, StreamWindows};
use crate::api::Api;
use crate::clients::connection::Connection;
use crate::clients::memory::{CallMemory, Payer};
use crate::config::limits::LimitsSection;
use crate::net::decoded_size::{DecodedSize, MessageType};
use crate::net::listener::MAX_UNAUTHENTICATED_BYTES;

/// Largest message without the data of a chunk, in bytes: keys, checksums and results of one batch.
const MESSAGE_OVERHEAD_BYTES: usize = 16 << 20;
/// The memory of any call: its task, its headers, and tonic's first buffer.
const CALL_BYTES: u64 = 16 << 10;
/// A call waits for memory at most this long, and at most for half of its time.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// A message begins with a flag for compression, and four bytes for its length.
pub(super) const HEAD_BYTES: usize = 5;
pub(super) const GET: &str = "/kvkeep.v1.Blocks/Get";
/// The methods that leave messages unread while they wait for the store.
const UPLOADS: [&str; 2] = ["/kvkeep.v1.Blocks/Put", "/kvkeep.v1.Blocks/Write"];

pub fn max_message_bytes(limits: &LimitsSection) -> usize {
    limits.max_chunk_bytes as usize + MESSAGE_OVERHEAD_BYTES
}

/// Begins to charge a call, and adds its [`CallMemory`] to its extensions. Returns the body to read instead.
pub fn charge(api: &Api, head: &mut Parts, body: Body, payer: Payer) -> Result<Body, Status> {
    let connection: Arc<Connection> = super::extension(&head.extensions)?;
    let max_wait = CallHeaders(&head.headers).timeout().map_or(MAX_WAIT, |timeout| MAX_WAIT.min(timeout / 2));
    let memory = CallMemory::new(&api.clients.memory, &connection.pace, payer, max_wait);
    memory.take(CALL_BYTES).map_err(refusal)?;
    let window = if UPLOADS.contains(&head.uri.path()) {
        Some(super::extension::<StreamWindows>(&head.extensions)?.open(&memory).map_err(refusal)?)
    } else {
        None
    };
    head.extensions.insert(memory.clone());
    let max_bytes =
        if payer == Payer::Unknown { MAX_UNAUTHENTICATED_BYTES } else { max_message_bytes(&api.config.limits) };
    let requests = ChargedRequests {
        body,
        unread: Bytes::new(),
        message_type: MessageType::of_method(head.uri.path()),
        message: ArrivingMessage::default(),
        max_bytes,
        memory,
        charged_bytes: 0,
        charged_growth: 0,
        is_get: head.uri.path() == GET,
        _window: window,
    };
    let pieces = stream::try_unfold(requests, |mut requests| async move {
        Ok::<_, Status>(requests.next_piece().await?.map(|piece| (Frame::data(piece), requests)))
    });
    Ok(Body::new(StreamBody::new(futures_util::StreamExt::fuse(pieces))))
}

struct ChargedRequests {
    body: Body,
    /// The rest of the last frame.
    unread: Bytes,
    message_type: Option<MessageType>,
    message: ArrivingMessage,
    /// Whoever reads the messages refuses longer ones.
    max_bytes: usize,
    memory: CallMemory,
    charged_bytes: u64,
    charged_growth: u64,
    is_get: bool,
    _window: Option<OpenWindow>,
}

#[derive(Default)]
struct ArrivingMessage {
    head: [u8; HEAD_BYTES],
    head_len: usize,
    /// The bytes after the head that have not arrived.
    left: usize,
    size: Option<DecodedSize>,
}

impl ChargedRequests {
    /// Returns the next bytes, which belong to one message, so that tonic's buffer does not grow beyond it.
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Status> {
        while self.unread.is_empty() {
            let _wait = self.memory.wait_for_client();
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            self.unread = frame?.into_data().unwrap_or_default();
        }
        let head_len = self.read_head().map_err(refusal)?;
        let message = &mut self.message;
        let len = message.left.min(self.unread.len() - head_len);
        let piece = self.unread.split_to(head_len + len);
        message.left -= len;
        if let Some(size) = &mut message.size {
            size.add(&piece[head_len..]);
        }
        if message.head_len == HEAD_BYTES && message.left == 0 {
            let growth = std::mem::take(message).size.map_or(0, |size| size.call_bytes());
            let more = raise(&mut self.charged_growth, growth);
            // A get waits for the memory of its chunks later, and must then hold nothing of that pool.
            let charged = if self.is_get { self.memory.take(more) } else { self.memory.wait_for(more).await };
            charged.map_err(refusal)?;
        }
        Ok(Some(piece))
    }

    /// Returns how many of the unread bytes belong to the head of a message, and charges the message once its length is known.
    fn read_head(&mut self) -> kvkeep_core::Result<usize> {
        let message = &mut self.message;
        let len = (HEAD_BYTES - message.head_len).min(self.unread.len());
        message.head[message.head_len..][..len].copy_from_slice(&self.unread[..len]);
        message.head_len += len;
        if len > 0 && message.head_len == HEAD_BYTES {
            let [_, length @ ..] = message.head;
            message.left = u32::from_be_bytes(length) as usize;
            message.size = self.message_type.map(DecodedSize::new);
            self.memory.take(raise(&mut self.charged_bytes, message.left.min(self.max_bytes) as u64))?;
        }
        Ok(len)
    }
}

/// Raises `charged` to at least `needed`, and returns the difference.
fn raise(charged: &mut u64, needed: u64) -> u64 {
    let more = needed.saturating_sub(*charged);
    *charged += more;
    more
}
