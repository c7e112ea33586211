//! Server-sent events from the engine, and bodies that are sent while they are made.

use std::io;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::engine::too_large;
use crate::error::Result;

/// The data of the last event of a chat completion.
pub const DONE: &[u8] = b"[DONE]";
/// Pieces that can wait for a slow client before the engine's reply is no longer read.
const WAITING_PIECES: usize = 1;

/// Splits the chunks of a reply into lines.
pub struct Lines {
    partial: Vec<u8>,
    max_bytes: usize,
}

impl Lines {
    pub fn new(max_bytes: u64) -> Self {
        Self { partial: Vec::new(), max_bytes: usize::try_from(max_bytes).unwrap_or(usize::MAX) }
    }

    /// Returns the lines that this chunk completes.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut lines = Vec::new();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.partial.len() + piece.len() > self.max_bytes {
                self.partial.clear();
                return Err(too_large(self.max_bytes));
            }
            self.partial.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                lines.push(std::mem::take(&mut self.partial));
            }
        }
        Ok(lines)
    }
}

/// Returns the data of an event's line. The engines write each event on one line.
pub fn data(line: &[u8]) -> Option<&[u8]> {
    line.strip_prefix(b"data:").map(<[u8]>::trim_ascii)
}

/// The writing end of a body.
#[derive(Clone)]
pub struct BodyWriter(mpsc::Sender<io::Result<Bytes>>);

impl BodyWriter {
    pub async fn write(&self, bytes: impl Into<Bytes>) {
        let _ = self.0.send(Ok(bytes.into())).await;
    }

    /// Breaks the connection, so that the client does not take the body for complete.
    pub async fn abort(&self) {
        let _ = self.0.send(Err(io::ErrorKind::UnexpectedEof.into())).await;
    }
}

/// Returns the body that `write` produces. Its future is dropped when the client disconnects.
pub fn body<Writing>(write: impl FnOnce(BodyWriter) -> Writing) -> Body
where
    Writing: Future<Output = ()> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(WAITING_PIECES);
    let writing = write(BodyWriter(sender.clone()));
    tokio::spawn(async move {
        tokio::select! {
            () = writing => {}
            () = sender.closed() => {}
        }
    });
    Body::from_stream(ReceiverStream::new(receiver))
}

/// As [`body`], for server-sent events.
pub fn events<Writing>(write: impl FnOnce(BodyWriter) -> Writing) -> Response
where
    Writing: Future<Output = ()> + Send + 'static,
{
    // The last header keeps nginx from holding events back.
    let unbuffered = HeaderName::from_static("x-accel-buffering");
    ([(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-cache"), (unbuffered, "no")], body(write))
        .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_do_not_depend_on_where_the_chunks_end() {
        let text = "data: {\"a\": \"é\"}\r\n\r\n: ping\ndata:[DONE]\n".as_bytes();
        for size in 1..text.len() {
            let mut lines = Lines::new(32);
            let found: Vec<_> = text.chunks(size).flat_map(|chunk| lines.push(chunk).unwrap()).collect();
            let found: Vec<_> = found.iter().filter_map(|line| data(line)).collect();
            assert_eq!(found, ["{\"a\": \"é\"}".as_bytes(), DONE]);
        }
        assert!(Lines::new(8).push(text).is_err());
    }
}
