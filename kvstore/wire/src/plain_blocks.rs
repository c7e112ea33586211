//! Encrypting blocks costs more processor time than sending them. On a trusted network, the sender can therefore let the payload
//! of a frame bypass TLS, while the rest of the connection stays encrypted.
//!
//! ```text
//! | TLS records: lengths and envelope | zeroes | 1 | payload | TLS records: the next frame ...
//! ```
//! Both sides agree on this in the handshake (ALPN), so older peers and proxies that terminate TLS get ordinary TLS. The top bit of
//! the payload's length announces a plain payload. Since that length and all envelopes are inside TLS, nobody on the path can
//! read or forge a call. The zeroes keep the payload aligned.

use std::io::{self, IoSlice, Write as _};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::ConnectionCommon;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::frame::{HEAD_BYTES, Head, LINE_BYTES};
use crate::tls_records::{Incoming, PADDING, PAYLOAD_FOLLOWS, RecordSocket};

/// The name of the protocol in the handshake.
pub(crate) const PROTOCOL: &[u8] = b"kvkeep-plain-blocks/1";
/// Set in the length of a plain payload.
pub(crate) const PLAIN_BIT: u32 = 1 << 31;

/// Returns an acceptor that agrees to plain blocks if a client asks for them.
pub fn allow(acceptor: &TlsAcceptor) -> TlsAcceptor {
    let mut config = acceptor.config().as_ref().clone();
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Arc::new(config).into()
}

/// Returns a connector that asks for plain blocks.
pub fn request(connector: &TlsConnector) -> TlsConnector {
    let mut config = connector.config().as_ref().clone();
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Arc::new(config).into()
}

/// Any stream of bytes.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + Sync + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + Sync + 'static> Socket for S {}

/// TLS over TCP.
pub type Tls = TlsStream<RecordSocket<Box<dyn Socket>>>;

/// The half for reading.
pub struct MixedReader(Arc<Mutex<Tls>>);

/// The half for writing.
pub struct MixedWriter {
    tls: Arc<Mutex<Tls>>,
    /// Bytes of the current frame that still go straight to the socket.
    direct_left: usize,
}

pub(crate) fn split(tls: Tls) -> (MixedReader, MixedWriter) {
    let tls = Arc::new(Mutex::new(tls));
    (MixedReader(Arc::clone(&tls)), MixedWriter { tls, direct_left: 0 })
}

fn lock(tls: &Mutex<Tls>) -> MutexGuard<'_, Tls> {
    tls.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn misplaced_payload() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a payload that was announced as plain has arrived encrypted")
}

impl MixedReader {
    /// Takes the next `len` bytes, at least one, from the socket instead of from TLS.
    pub(crate) fn expect_plain(&mut self, len: usize) {
        lock(&self.0).get_mut().0.incoming = Incoming::Announced(len);
    }

    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let tls = &mut *lock(&self.0);
        let incoming = tls.get_ref().0.incoming;
        // Unlike `poll_read`, `poll_fill_buf` stops after the first record with data.
        if !matches!(incoming, Incoming::Plain(_))
            && let Poll::Ready(decrypted) = Pin::new(&mut *tls).poll_fill_buf(cx)?
        {
            if incoming != Incoming::Records && !decrypted.is_empty() {
                return Poll::Ready(Err(misplaced_payload()));
            }
            let len = decrypted.len().min(buf.remaining());
            buf.put_slice(&decrypted[..len]);
            Pin::new(tls).consume(len);
            return Poll::Ready(Ok(()));
        }
        let (records, _) = tls.get_mut();
        let Incoming::Plain(left) = records.incoming else { return Poll::Pending };
        let mut payload = tokio::io::AsyncReadExt::take(&mut records.socket, left as u64);
        ready!(Pin::new(&mut payload).poll_read(cx, buf))?;
        records.incoming = match payload.limit() {
            0 => Incoming::Records,
            left => Incoming::Plain(left as usize),
        };
        Poll::Ready(Ok(()))
    }
}

impl MixedWriter {
    /// Fails if a plain payload was abandoned, because the next envelope would take its place outside TLS.
    pub(crate) fn check_between_frames(&self) -> io::Result<()> {
        match self.direct_left {
            0 => Ok(()),
            _ => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the last frame was not sent completely")),
        }
    }

    /// Encrypts the lengths and the envelope of a frame. The result and the payload must be written next, and bypass TLS.
    pub(crate) fn begin_plain_frame(&mut self, head: &[u8]) -> io::Result<Vec<u8>> {
        self.check_between_frames()?;
        let payload = Head::parse(*head.first_chunk().ok_or(io::ErrorKind::InvalidInput)?).payload;
        let mut head = head.to_vec();
        if payload == 0 {
            return Ok(head);
        }
        head[HEAD_BYTES / 2..HEAD_BYTES].copy_from_slice(&(payload | PLAIN_BIT).to_le_bytes());
        let mut records = match &mut *lock(&self.tls) {
            TlsStream::Client(tls) => encrypt(tls.get_mut().1, &head),
            TlsStream::Server(tls) => encrypt(tls.get_mut().1, &head),
        }?;
        records.resize((records.len() + 1).next_multiple_of(LINE_BYTES) - 1, PADDING);
        records.push(PAYLOAD_FOLLOWS);
        self.direct_left = records.len() + payload as usize;
        Ok(records)
    }
}

fn encrypt<Side>(tls: &mut ConnectionCommon<Side>, mut bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut records = Vec::with_capacity(bytes.len() + LINE_BYTES);
    while !bytes.is_empty() {
        bytes = &bytes[tls.writer().write(bytes)?..];
        if !tls.wants_write() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        while tls.wants_write() {
            tls.write_tls(&mut records)?;
        }
    }
    Ok(records)
}

impl AsyncWrite for MixedWriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let tls = &mut *lock(&this.tls);
        if this.direct_left == 0 {
            return Pin::new(tls).poll_write_vectored(cx, slices);
        }
        if slices.iter().map(|slice| slice.len()).sum::<usize>() > this.direct_left {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidInput, "a payload is longer than announced")));
        }
        let sent = ready!(Pin::new(tls.get_mut().0).poll_write_vectored(cx, slices))?;
        this.direct_left -= sent;
        Poll::Ready(Ok(sent))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.direct_left {
            0 => Pin::new(&mut *lock(&self.tls)).poll_flush(cx),
            // No record may interrupt a payload.
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_between_frames()?;
        Pin::new(&mut *lock(&self.tls)).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
