//! Logs and counts each request. A streamed reply can still fail after its status was sent, so the entry is written
//! only after the last byte.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use metrics::{counter, gauge, histogram};

use crate::headers::{REQUEST_ID, TRACE_PARENT};
use crate::memory::Reservation;
use crate::meters;
use crate::report::Report;

/// nginx's status for a client that has left.
const CANCELLED: u16 = 499;
const MAX_ID_BYTES: usize = 200;
/// A piece of a reply from this size on keeps its memory reserved until a slow client has taken it.
const LARGE_PIECE_BYTES: usize = 64 << 10;

pub struct AccessLogEntry {
    pub id: HeaderValue,
    pub report: Arc<Report>,
    pub memory: Option<Arc<Reservation>>,
    method: Method,
    route: &'static str,
    began: Instant,
    first_byte: Option<Duration>,
    status: Option<StatusCode>,
}

impl AccessLogEntry {
    /// `headers` are those for the engine. They get an id, unless the client has sent a usable one.
    pub fn begin(method: &Method, route: &'static str, mut headers: HeaderMap) -> Self {
        let is_usable = |id: &HeaderValue| (1..=MAX_ID_BYTES).contains(&id.len()) && id.to_str().is_ok();
        let id = headers.remove(REQUEST_ID).filter(is_usable).unwrap_or_else(|| rand::random::<u64>().into());
        headers.insert(REQUEST_ID, id.clone());
        gauge!(meters::RUNNING).increment(1);
        let report = Arc::new(Report { headers, ..Report::default() });
        let method = method.clone();
        Self { id, report, memory: None, method, route, began: Instant::now(), first_byte: None, status: None }
    }

    pub fn follow(mut self, response: Response) -> Response {
        self.status = Some(response.status());
        if self.method == Method::HEAD || !response.status().is_success() || response.body().is_end_stream() {
            self.report.outcome.lock().is_answered = true;
        }
        response.map(|body| Body::new(FollowedBody { body, entry: self }))
    }

    fn trace_id(&self) -> Option<&str> {
        let id = self.report.headers.get(TRACE_PARENT)?.to_str().ok()?.split('-').nth(1)?;
        (id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(id)
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        let outcome = *self.report.outcome.lock();
        let route = self.route;
        let duration = self.began.elapsed();
        let (failure, error) = outcome.error.unzip();
        let status = failure.or(self.status.filter(|_| outcome.is_answered)).map_or(CANCELLED, u16::from);
        gauge!(meters::RUNNING).decrement(1);
        counter!(meters::REQUESTS, "route" => route, "status" => status.to_string()).increment(1);
        histogram!(meters::DURATION, "route" => route).record(duration);
        if let Some(time) = self.first_byte {
            histogram!(meters::FIRST_BYTE, "route" => route).record(time);
        }
        if let Some(code) = error {
            counter!(meters::ERRORS, "code" => code).increment(1);
        }
        let [cached_tokens, computed_tokens, generated_tokens] = outcome.tokens.map_or([None; 3], |all| all.map(Some));
        tracing::info!(
            target: "requests",
            id = self.id.to_str().ok(),
            trace = self.trace_id(),
            tenant = self.report.tenant.get(),
            method = format_args!("{:.16}", self.method.as_str()),
            route,
            status,
            error,
            first_byte_ms = self.first_byte.map(|time| time.as_millis()),
            duration_ms = duration.as_millis(),
            cached_tokens,
            computed_tokens,
            generated_tokens,
        );
    }
}

struct FollowedBody {
    /// Dropped first, which reports its tokens.
    body: Body,
    entry: AccessLogEntry,
}

impl HttpBody for FollowedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, entry } = self.get_mut();
        let frame = ready!(Pin::new(&mut *body).poll_frame(context));
        entry.first_byte.get_or_insert_with(|| entry.began.elapsed());
        if let Some(Err(_)) = frame {
            entry.report.outcome.lock().error.get_or_insert((StatusCode::BAD_GATEWAY, "incomplete_reply"));
        } else if frame.is_none() || body.is_end_stream() {
            entry.report.outcome.lock().is_answered = true;
        }
        // Two more can wait in the buffers of the engine's connection.
        let waiting_pieces = if body.is_end_stream() { 1 } else { 3 };
        let reserved = |bytes: Bytes| match bytes.len() {
            ..LARGE_PIECE_BYTES => bytes,
            length => {
                entry.memory.iter().for_each(|memory| memory.cover(waiting_pieces * length as u64));
                Bytes::from_owner(ReservedBytes { bytes, _memory: entry.memory.clone() })
            }
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(reserved))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _memory: Option<Arc<Reservation>>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
