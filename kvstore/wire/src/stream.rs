//! Both halves of a connection of the block protocol: TCP, TLS over TCP, or the Unix socket, on which file descriptors
//! travel beside the bytes. Client and server both use them.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sockopt,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp, unix};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::peer_process::with_timeout;
use crate::plain_blocks::{self, MixedReader, MixedWriter};
pub use crate::plain_blocks::{Socket, Tls};
use crate::tls_records::{Incoming, RecordSocket};

/// Most file descriptors of a connection that were received but not taken yet. If a peer sends more, its connection is
/// closed.
pub const MAX_DESCRIPTORS_WAITING: usize = 4;
/// Most file descriptors in one message. The kernel closes those that do not fit into the buffer.
const DESCRIPTORS_PER_MESSAGE: usize = 4;

/// A TCP connection is closed when the other host has acknowledged neither data nor probes for this long.
const MAX_TCP_SILENCE: Duration = Duration::from_secs(30);

/// The half for reading.
pub enum ReadHalf {
    /// Plain TCP.
    Tcp(tcp::OwnedReadHalf),
    /// A stream that both halves share, such as TLS over TCP.
    Shared(tokio::io::ReadHalf<Box<dyn Socket>>),
    /// TLS with plain blocks.
    Mixed(MixedReader),
    /// The Unix socket, and the received file descriptors that were not taken yet.
    Unix(unix::OwnedReadHalf, VecDeque<OwnedFd>),
}

/// The half for writing.
pub enum WriteHalf {
    /// Plain TCP.
    Tcp(tcp::OwnedWriteHalf),
    /// A stream that both halves share, such as TLS over TCP.
    Shared(tokio::io::WriteHalf<Box<dyn Socket>>),
    /// TLS with plain blocks.
    Mixed(MixedWriter),
    /// The Unix socket.
    Unix(unix::OwnedWriteHalf),
}

/// Sets the options of every TCP connection. Without `TCP_NODELAY`, each small reply can take 40 ms longer. Without the others, an
/// idle connection to a host that was lost stays open for ever.
///
/// # Errors
/// Errors of the socket.
pub fn configure_tcp(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, MAX_TCP_SILENCE / 2)?;
    sockopt::set_tcp_keepintvl(stream, MAX_TCP_SILENCE / 6)?;
    Ok(sockopt::set_tcp_user_timeout(stream, MAX_TCP_SILENCE.as_millis() as u32)?)
}

/// Both halves of a TCP stream.
pub fn tcp(stream: TcpStream) -> (ReadHalf, WriteHalf) {
    let (read, write) = stream.into_split();
    (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
}

/// Makes a TLS connection as the server.
///
/// # Errors
/// Errors of the handshake.
pub async fn accept_tls(acceptor: &TlsAcceptor, stream: impl Socket) -> io::Result<Tls> {
    Ok(after_handshake(acceptor.accept(records_of(stream)).await?.into()))
}

/// Makes a TLS connection as the client. `name` must be in the certificate of the server. Returns both halves.
///
/// # Errors
/// Errors of the handshake.
pub async fn connect_tls(
    connector: &TlsConnector,
    name: ServerName<'static>,
    stream: impl Socket,
) -> io::Result<(ReadHalf, WriteHalf)> {
    let stream = connector.connect(name, records_of(stream)).await?;
    Ok(split_tls(after_handshake(stream.into())))
}

fn records_of(stream: impl Socket) -> RecordSocket<Box<dyn Socket>> {
    RecordSocket::new(Box::new(stream))
}

fn after_handshake(mut stream: Tls) -> Tls {
    let (records, tls) = stream.get_mut();
    if tls.alpn_protocol() != Some(plain_blocks::PROTOCOL) {
        records.incoming = Incoming::OnlyRecords;
    }
    stream
}

/// Both halves of a TLS connection.
pub fn split_tls(stream: Tls) -> (ReadHalf, WriteHalf) {
    if stream.get_ref().0.incoming == Incoming::OnlyRecords {
        return split(Box::new(stream));
    }
    let (read, write) = plain_blocks::split(stream);
    (ReadHalf::Mixed(read), WriteHalf::Mixed(write))
}

/// Both halves of any stream.
pub fn split(stream: Box<dyn Socket>) -> (ReadHalf, WriteHalf) {
    let (read, write) = tokio::io::split(stream);
    (ReadHalf::Shared(read), WriteHalf::Shared(write))
}

/// Both halves of a Unix stream.
pub fn unix(stream: UnixStream) -> (ReadHalf, WriteHalf) {
    let (read, write) = stream.into_split();
    (ReadHalf::Unix(read, VecDeque::new()), WriteHalf::Unix(write))
}

impl ReadHalf {
    /// Takes the oldest file descriptor that was received.
    pub fn take_descriptor(&mut self) -> Option<OwnedFd> {
        match self {
            Self::Unix(_, waiting) => waiting.pop_front(),
            Self::Tcp(_) | Self::Shared(_) | Self::Mixed(_) => None,
        }
    }

    /// Whether there are received file descriptors.
    pub fn has_descriptors(&self) -> bool {
        matches!(self, Self::Unix(_, waiting) if !waiting.is_empty())
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_read(cx, buf),
            Self::Shared(half) => Pin::new(half).poll_read(cx, buf),
            Self::Mixed(half) => half.poll_read(cx, buf),
            Self::Unix(half, waiting) => {
                let stream: &UnixStream = half.as_ref();
                loop {
                    ready!(stream.poll_read_ready(cx))?;
                    match stream.try_io(Interest::READABLE, || receive(stream, buf, waiting)) {
                        Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                        Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                        result => return Poll::Ready(result),
                    }
                }
            }
        }
    }
}

/// One `recvmsg`. The bytes go into `buf`, the file descriptors into `waiting`.
fn receive(stream: &UnixStream, buf: &mut ReadBuf<'_>, waiting: &mut VecDeque<OwnedFd>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_PER_MESSAGE))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [IoSliceMut::new(buf.initialize_unfilled())];
    let received = rustix::net::recvmsg(stream, &mut bytes, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            waiting.extend(descriptors);
        }
    }
    if waiting.len() > MAX_DESCRIPTORS_WAITING {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer has sent too many file descriptors"));
    }
    buf.advance(received.bytes);
    Ok(())
}

impl WriteHalf {
    fn stream(&mut self) -> &mut (dyn AsyncWrite + Unpin + Send) {
        match self {
            Self::Tcp(half) => half,
            Self::Shared(half) => half,
            Self::Mixed(half) => half,
            Self::Unix(half) => half,
        }
    }

    /// Writes a frame: its lengths and envelope, then its payload. Returns `Ok` when the kernel has all bytes. A file
    /// descriptor is sent with the first byte, which needs the Unix socket. `timeout`: how long the peer may accept no byte,
    /// and up to [`BUSY_FACTOR`](crate::peer_process::BUSY_FACTOR) times as long while `may_wait` returns true.
    ///
    /// # Errors
    /// Errors of the socket; `TimedOut` after the timeout, `Unsupported` for a file descriptor on TCP.
    pub async fn write_frame(
        &mut self,
        mut head: &[u8],
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
        timeout: Option<Duration>,
        may_wait: impl Fn() -> bool,
    ) -> io::Result<()> {
        if let Some(descriptor) = descriptor {
            let sent = with_timeout(timeout, &may_wait, self.send_with(head, descriptor)).await?;
            head = &head[sent..];
        }
        if let Self::Mixed(half) = self
            && !head.is_empty()
        {
            half.check_between_frames()?;
        }
        self.write_all(head, payload, timeout, may_wait).await
    }

    /// Whether both sides have agreed on [plain blocks](crate::plain_blocks).
    pub fn has_plain_blocks(&self) -> bool {
        matches!(self, Self::Mixed(_))
    }

    /// As [`Self::write_frame`], but with [plain blocks](crate::plain_blocks) the payload bypasses TLS, and so does any rest of it
    /// that follows without a `head`.
    ///
    /// # Errors
    /// As [`Self::write_frame`].
    pub async fn write_plain_frame(
        &mut self,
        head: &[u8],
        payload: &[u8],
        timeout: Option<Duration>,
        may_wait: impl Fn() -> bool,
    ) -> io::Result<()> {
        let records = match self {
            Self::Mixed(half) => Some(half.begin_plain_frame(head)?),
            _ => None,
        };
        self.write_all(records.as_deref().unwrap_or(head), payload, timeout, may_wait).await
    }

    async fn write_all(
        &mut self,
        mut head: &[u8],
        mut payload: &[u8],
        timeout: Option<Duration>,
        may_wait: impl Fn() -> bool,
    ) -> io::Result<()> {
        let stream = self.stream();
        while !head.is_empty() || !payload.is_empty() {
            let both = [IoSlice::new(head), IoSlice::new(payload)];
            // One buffer is faster than a list with an empty one.
            let sent = match head {
                [] => with_timeout(timeout, &may_wait, stream.write(payload)).await?,
                _ => with_timeout(timeout, &may_wait, stream.write_vectored(&both)).await?,
            };
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            let of_head = sent.min(head.len());
            (head, payload) = (&head[of_head..], &payload[sent - of_head..]);
        }
        with_timeout(timeout, &may_wait, stream.flush()).await
    }

    async fn send_with(&mut self, bytes: &[u8], descriptor: BorrowedFd<'_>) -> io::Result<usize> {
        let Self::Unix(half) = self else {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "file descriptors need the Unix socket"));
        };
        let stream: &UnixStream = half.as_ref();
        loop {
            stream.writable().await?;
            let sent = stream.try_io(Interest::WRITABLE, || {
                let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
                let mut control = SendAncillaryBuffer::new(&mut space);
                let descriptors = [descriptor];
                control.push(SendAncillaryMessage::ScmRights(&descriptors));
                Ok(rustix::net::sendmsg(stream.as_fd(), &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
            });
            match sent {
                Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                sent => return sent,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_idle_connection_is_probed_before_it_is_given_up() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        configure_tcp(&stream).unwrap();
        let given_up = Duration::from_millis(sockopt::tcp_user_timeout(&stream).unwrap().into());
        let second_probe = sockopt::tcp_keepidle(&stream).unwrap() + sockopt::tcp_keepintvl(&stream).unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap() && second_probe < given_up);
    }
}
