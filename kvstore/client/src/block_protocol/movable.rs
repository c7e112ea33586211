//! A TCP socket that can move between the runtimes of several threads, so that each of them waits for its own sockets.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::process::lock;

/// Clones share the socket, so one of them can detach it while TLS owns another.
#[derive(Clone)]
pub(crate) struct MovableSocket(Arc<Mutex<SocketState>>);

/// At most one of the fields is set, and none after a failed move.
struct SocketState {
    attached: Option<TcpStream>,
    detached: Option<std::net::TcpStream>,
}

impl MovableSocket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self(Arc::new(Mutex::new(SocketState { attached: Some(stream), detached: None })))
    }

    /// Takes the socket out of its runtime. It joins that of the next thread that uses it.
    pub(crate) fn detach(&self) {
        let mut state = lock(&self.0);
        if let Some(stream) = state.attached.take() {
            state.detached = stream.into_std().ok();
        }
    }

    fn attached<T>(&self, step: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let mut state = lock(&self.0);
        if let Some(stream) = state.detached.take() {
            state.attached = Some(TcpStream::from_std(stream)?);
        }
        step(Pin::new(state.attached.as_mut().ok_or(io::ErrorKind::NotConnected)?))
    }
}

impl AsyncRead for MovableSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.attached(|stream| stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for MovableSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.attached(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.attached(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.attached(|stream| stream.poll_shutdown(cx))
    }
}
