//! [`TurnSocket`]: makes a connection work in turns, each of which is one poll of its task.
//!
//! h2 flushes after every frame of data, so an ordinary buffer would gather nothing. This socket ignores flushes, and writes what has
//! gathered at the end of the turn. Large frames are not copied, and an idle connection has no buffer.
//!
//! h2 also reads for as long as bytes arrive, and only then starts the calls. A turn therefore reads a limited amount, which bounds the
//! bytes and the cancelled calls that no budget has seen yet.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that wait for one system call.
const MAX_GATHERED_BYTES: usize = 128 << 10;
/// Larger writes are not copied.
const MAX_COPIED_BYTES: usize = 32 << 10;
/// A turn stops reading after this many bytes.
const TURN_BYTES: usize = 1 << 20;

/// A socket whose clones share one stream.
pub struct TurnSocket<S>(Arc<Mutex<TurnState<S>>>);

struct TurnState<S> {
    stream: S,
    gathered: Vec<u8>,
    /// Bytes read since the last turn in which the client accepted its replies.
    read: usize,
    /// The client has accepted bytes in this turn.
    has_written: bool,
    /// The last write had to wait.
    is_blocked: bool,
}

impl<S> Clone for TurnSocket<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> TurnSocket<S> {
    pub fn new(stream: S) -> Self {
        let state = TurnState { stream, gathered: Vec::new(), read: 0, has_written: false, is_blocked: false };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Must be called after each poll of the connection. The task is woken if work remains.
    pub fn end_turn(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut state = self.0.lock();
        let is_flushed = state.poll_flush(cx)?.is_ready() && !state.is_blocked;
        // h2 queues its answers to frames without a limit, so a client that reads nothing must not go on sending.
        if std::mem::take(&mut state.has_written) || is_flushed {
            let was_stopped = std::mem::take(&mut state.read) >= TURN_BYTES;
            if was_stopped {
                cx.waker().wake_by_ref();
            }
        }
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> TurnState<S> {
    /// Writes the gathered bytes and then `more` with one call. Returns how many bytes of `more` were written.
    fn poll_send(&mut self, cx: &mut Context<'_>, more: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        // h2 passes the head of a frame and its data.
        let mut slices = [IoSlice::new(&self.gathered), IoSlice::new(&[]), IoSlice::new(&[])];
        for (place, slice) in slices[1..].iter_mut().zip(more.iter().filter(|slice| !slice.is_empty())) {
            *place = *slice;
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, &slices)?;
        self.is_blocked = written.is_pending();
        let written = ready!(written);
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.has_written = true;
        let gathered = written.min(self.gathered.len());
        self.gathered.drain(..gathered);
        Poll::Ready(Ok(written - gathered))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.gathered.is_empty() {
            ready!(self.poll_send(cx, &[]))?;
        }
        self.gathered = Vec::new();
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TurnSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.read >= TURN_BYTES {
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut state.stream).poll_read(cx, buf);
        state.read += buf.filled().len() - before;
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TurnSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        while len > MAX_COPIED_BYTES || state.gathered.len() + len > MAX_GATHERED_BYTES {
            if let written @ 1.. = ready!(state.poll_send(cx, slices))? {
                return Poll::Ready(Ok(written));
            }
        }
        // A long reply would otherwise be copied again each time that the buffer grows.
        if state.gathered.len() + len > MAX_COPIED_BYTES / 2 {
            let rest = MAX_GATHERED_BYTES - state.gathered.len();
            state.gathered.reserve_exact(rest);
        }
        for slice in slices {
            state.gathered.extend_from_slice(slice);
        }
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_flush(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}
