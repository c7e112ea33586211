//! A TLS library reads ahead, and would mistake an unencrypted payload for a damaged record. On connections that carry such
//! payloads, this socket ends each of the library's reads at the end of a record.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};

/// Bytes per read from the socket. Without a buffer, rustls reads 4 KiB at a time.
const READ_BYTES: usize = 64 << 10;
/// A record begins with its type, two bytes for the version, and two for its length.
const HEADER_BYTES: usize = 5;
/// Aligns a plain payload. Neither this byte nor the next is the type of a record.
pub(crate) const PADDING: u8 = 0;
/// The last byte before a plain payload. It is needed because TLS can send a key update at any time.
pub(crate) const PAYLOAD_FOLLOWS: u8 = 1;

/// What arrives next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incoming {
    /// Nothing but records, for ever, so their ends do not matter.
    OnlyRecords,
    Records,
    /// A plain payload of this length has been announced, and has not begun.
    Announced(usize),
    /// This many bytes of a plain payload.
    Plain(usize),
}

/// A socket that carries TLS records.
pub struct RecordSocket<S> {
    pub(crate) socket: BufReader<S>,
    pub(crate) incoming: Incoming,
    header: [u8; HEADER_BYTES],
    /// Bytes of the next header that have been read.
    header_len: usize,
    /// Bytes of the current record that have not been read.
    body_left: usize,
}

impl<S: AsyncRead> RecordSocket<S> {
    pub(crate) fn new(socket: S) -> Self {
        let socket = BufReader::with_capacity(READ_BYTES, socket);
        Self { socket, incoming: Incoming::Records, header: [0; HEADER_BYTES], header_len: 0, body_left: 0 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RecordSocket<S> {
    /// At a plain payload, this is pending without a wake-up. Whoever has announced the payload must then read it.
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let mut socket = Pin::new(&mut this.socket);
        loop {
            match this.incoming {
                Incoming::OnlyRecords => return socket.poll_read(cx, buf),
                Incoming::Plain(_) => return Poll::Pending,
                Incoming::Announced(len) if this.header_len == 0 && this.body_left == 0 => {
                    match ready!(socket.as_mut().poll_fill_buf(cx))?.first() {
                        Some(&PADDING) => {}
                        Some(&PAYLOAD_FOLLOWS) => this.incoming = Incoming::Plain(len),
                        _ => break,
                    }
                    socket.as_mut().consume(1);
                }
                _ => break,
            }
        }
        let arrived = ready!(socket.as_mut().poll_fill_buf(cx))?;
        let mut len = arrived.len().min(buf.remaining());
        if this.body_left > 0 {
            len = len.min(this.body_left);
            this.body_left -= len;
        } else {
            len = len.min(HEADER_BYTES - this.header_len);
            this.header[this.header_len..][..len].copy_from_slice(&arrived[..len]);
            this.header_len += len;
            if this.header_len == HEADER_BYTES {
                this.body_left = u16::from_be_bytes([this.header[3], this.header[4]]).into();
                this.header_len = 0;
            }
        }
        buf.put_slice(&arrived[..len]);
        socket.consume(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for RecordSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
