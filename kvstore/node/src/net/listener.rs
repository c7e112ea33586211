//! Connections for the gRPC server: streams that have their [`Connection`] with them.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::clients::connection::Connection;

/// Maximum number of bytes that are read from a client until it has authenticated. Later, the server has buffers for whole messages.
pub const MAX_UNAUTHENTICATED_BYTES: usize = 256 << 10;
/// After a revocation, a connection stays open for this time, so that its running calls receive the reason for their end.
const LAST_REPLIES: Duration = Duration::from_millis(50);

/// A stream and its connection.
pub struct Accepted<S> {
    stream: S,
    /// Received bytes, counted until a caller has authenticated.
    received: usize,
    connection: Arc<Connection>,
    /// [`Connection::expired`].
    expired: Pin<Box<dyn Future<Output = &'static str> + Send>>,
}

impl<S> Accepted<S> {
    /// Wraps a stream that was just accepted.
    pub fn new(stream: S, connection: Arc<Connection>) -> Self {
        let watched = Arc::clone(&connection);
        let expired = Box::pin(async move {
            let reason = watched.expired().await;
            if watched.callers.has_accepted() {
                tokio::time::sleep(LAST_REPLIES).await;
            }
            reason
        });
        Self { stream, received: 0, connection, expired }
    }

    pub fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Fails if the client has not authenticated in time, or its token is no longer valid. The gRPC server then closes the
    /// connection. Reads and writes both check this, because a connection may only read or only write.
    fn check_valid(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Poll::Ready(reason) = self.expired.as_mut().poll(cx) else { return Ok(()) };
        // The next read or write must fail, too.
        self.expired = Box::pin(std::future::ready(reason));
        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Accepted<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_valid(cx)?;
        if self.connection.callers.has_accepted() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        // The first call can be a large one whose token is still being checked. `expired` wakes this task, whatever the result.
        if self.received >= MAX_UNAUTHENTICATED_BYTES {
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.received += buf.filled().len() - before;
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Accepted<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_valid(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_valid(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
