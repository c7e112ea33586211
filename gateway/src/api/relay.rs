//! Passes the engine's replies on, at most with corrected counts and without internal addresses.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_LENGTH, LOCATION};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::body::Frame;
use memchr::memmem::Finder;
use serde_json::{Map, Value};

use super::dialect::error_in;
use super::streams::{self, DONE};
use super::{Caller, Gateway};
use crate::cache::RunningTurn;
use crate::engine::failure;
use crate::error::{ApiError, Result, without_addresses};
use crate::headers;
use crate::memory::{Reservation, working_bytes};
use crate::report::Report;
use crate::turn::{Ending, Turn};

/// A line without any of these is an ordinary token, which is neither copied nor parsed.
static SIGNS: LazyLock<[Finder<'static>; 6]> =
    LazyLock::new(|| ["_tokens\"", "\"cache", "[DONE]", "\"message_stop\"", "\"error\"", "\"tool_"].map(Finder::new));

pub async fn relay(gateway: &Gateway, caller: &Caller, reply: reqwest::Response) -> Result<Response> {
    let reply = if caller.route.is_anthropic() { accepted(gateway, reply).await? } else { reply };
    let status = reply.status();
    let mut headers = headers::for_client(reply.headers(), caller.has_tenants());
    let own_path = headers.get(LOCATION).and_then(|url| url.to_str().ok()?.strip_prefix(gateway.engine.address()));
    if let Some(path) =
        own_path.and_then(|path| HeaderValue::try_from(format!("/{}", path.trim_start_matches('/'))).ok())
    {
        headers.insert(LOCATION, path);
    }
    if !status.is_server_error() {
        return Ok((status, headers, Body::new(reqwest::Body::from(reply))).into_response());
    }
    headers.remove(CONTENT_LENGTH);
    let body = match String::from_utf8(gateway.engine.bytes(reply).await?) {
        Ok(text) => Body::from(without_addresses(&text)),
        Err(binary) => binary.into_bytes().into(),
    };
    Ok((status, headers, body).into_response())
}

/// Turns a refusal into an error with the engine's own status.
pub async fn accepted(gateway: &Gateway, reply: reqwest::Response) -> Result<reqwest::Response> {
    let status = reply.status();
    gateway.engine.accepted(reply).await.map_err(|error| ApiError { status, ..error })
}

/// Sends a request that generates. `hides_usage`: the client has not asked for the event with the counts.
pub async fn relay_turn(
    gateway: &Gateway,
    caller: &Caller,
    turn: &Turn,
    mut body: Map<String, Value>,
    hides_usage: bool,
) -> Result<Response> {
    let mut running = gateway.cache.begin(turn, &caller.route.path, &mut body).await;
    let reply = gateway.engine.post_with(&caller.target(), body, caller.engine_headers(gateway)).await?;
    if !reply.status().is_success() {
        return relay(gateway, caller, reply).await;
    }
    caller.access.memory.shrink();
    let status = reply.status();
    let mut headers = headers::for_client(reply.headers(), caller.has_tenants());
    headers.remove(CONTENT_LENGTH);
    let watched = WatchedReply {
        body: Some(reply.into()),
        corrects_counts: running.corrects_counts(),
        hides_usage,
        running: Some(running),
        ending: Ending::Answer,
        partial: Some(Vec::new()),
        memory: Arc::clone(&caller.access.memory),
        report: Arc::clone(&caller.report),
    };
    Ok((status, headers, Body::new(watched)).into_response())
}

/// Notices the counts of a reply and how it ends, whether it is a stream or one JSON object.
struct WatchedReply {
    body: Option<reqwest::Body>,
    running: Option<RunningTurn>,
    ending: Ending,
    corrects_counts: bool,
    hides_usage: bool,
    /// The line that has begun. `None`: there is no memory for it, so it passes unread.
    partial: Option<Vec<u8>>,
    memory: Arc<Reservation>,
    report: Arc<Report>,
}

impl HttpBody for WatchedReply {
    type Data = Bytes;
    type Error = ApiError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let next = match ready!(Pin::new(body).poll_frame(context)) {
            Some(Ok(frame)) => self.read(frame.into_data().unwrap_or_default()),
            Some(Err(error)) => Err(failure(error)),
            None => {
                let rest = self.finish_line();
                self.body = None;
                self.end();
                rest.map(Bytes::from)
            }
        };
        if let Err(error) = &next {
            tracing::warn!(code = error.code, "a reply was cut off: {error}");
            self.report.fail(error);
        }
        Poll::Ready(Some(next.map(Frame::data)))
    }
}

impl WatchedReply {
    /// Returns what the client gets for this chunk.
    fn read(&mut self, chunk: Bytes) -> Result<Bytes> {
        if self.partial.as_ref().is_some_and(Vec::is_empty) && chunk.ends_with(b"\n") && !self.matters(&chunk) {
            return Ok(chunk);
        }
        let mut passed = Vec::new();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.partial.is_some() && !self.has_room(2 * piece.len() as u64)? {
                passed.extend(self.partial.take().unwrap_or_default());
            }
            self.partial.as_mut().unwrap_or(&mut passed).extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                passed.extend(self.finish_line()?);
            }
        }
        Ok(passed.into())
    }

    fn matters(&self, text: &[u8]) -> bool {
        let signs = &SIGNS[..SIGNS.len() - usize::from(self.ending == Ending::ToolCall)];
        signs.iter().any(|sign| sign.find(text).is_some())
    }

    /// Metrics and hints are not worth an error, but wrong counts would be.
    fn has_room(&self, bytes: u64) -> Result<bool> {
        let grown = self.memory.grow_for_answer(bytes);
        if self.corrects_counts { grown.map(|()| true) } else { Ok(grown.is_ok()) }
    }

    fn finish_line(&mut self) -> Result<Vec<u8>> {
        let line = self.partial.replace(Vec::new()).unwrap_or_default();
        self.memory.reuse();
        let is_read = self.matters(&line) && self.has_room(working_bytes(&line))?;
        self.memory.reuse();
        Ok(is_read.then(|| self.inspect(&line)).flatten().map_or(line, String::into_bytes))
    }

    /// Returns a replacement for the line, if it needs one.
    fn inspect(&mut self, line: &[u8]) -> Option<String> {
        let data = streams::data(line);
        let mut reply: Value = serde_json::from_slice(data.unwrap_or(line)).unwrap_or_default();
        // Clients disconnect at these events, without waiting for the end of the body.
        if data == Some(DONE) || reply["type"] == "message_stop" {
            self.end();
        }
        if let Some(error) = error_in(&reply) {
            self.report.fail(&error);
            return Some(without_addresses(&String::from_utf8_lossy(line)));
        }
        self.running.as_mut().filter(|_| reply.is_object() || reply.is_array())?.observe(&mut reply);
        if ["delta", "message"].iter().any(|field| reply["choices"][0][field]["tool_calls"][0].is_object())
            || [&reply, &reply["delta"]].iter().any(|part| part["stop_reason"] == "tool_use")
        {
            self.ending = Ending::ToolCall;
        }
        if self.hides_usage && reply["usage"].is_object() && reply["choices"][0].is_null() {
            return Some(String::new());
        }
        self.corrects_counts.then(|| if data.is_some() { format!("data: {reply}\n") } else { reply.to_string() })
    }

    fn end(&mut self) {
        if let Some(running) = self.running.take() {
            running.end(self.ending);
        }
    }
}
