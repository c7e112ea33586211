//! A client of the block protocol without the SDK, for frames that the SDK would not send, and for broken connections.

use std::io;
use std::os::fd::BorrowedFd;

use bytes::BytesMut;
use kvkeep_core::InstanceId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::Envelope;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_waiting::patience;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::{frame, stream};
use tokio::net::{TcpStream, UnixStream};

use crate::{Node, raw};

/// A connection.
pub struct RawBlock {
    frames: FrameReader,
    write: stream::WriteHalf,
    last_call: u64,
}

impl RawBlock {
    /// Connects to the Unix socket without calling `Hello`.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn unix(node: &Node) -> Self {
        let socket = node.data_dir().join("kvkeepd.sock");
        Self::over(stream::unix(UnixStream::connect(socket).await.expect("the server listens on its socket")))
    }

    /// Connects to the TCP port of the block protocol without calling `Hello`.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn tcp(node: &Node) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", node.block_port().await)).await;
        Self::over(stream::tcp(stream.expect("the server listens on its block port")))
    }

    fn over((read, write): (stream::ReadHalf, stream::WriteHalf)) -> Self {
        let mut frames = FrameReader::new(read);
        frames.timeout = Some(patience());
        Self { frames, write, last_call: 0 }
    }

    /// Calls `Hello`.
    ///
    /// # Panics
    /// If the server refuses.
    pub async fn greeted(mut self, instance: InstanceId) -> Self {
        let reply = self.call(Message::Hello(raw::hello(instance))).await.expect("the server replies to Hello");
        assert!(matches!(reply.message, Some(Message::HelloReply(_))), "{reply:?}");
        self
    }

    /// Sends these bytes.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write.write_frame(bytes, &[], None, Some(patience()), || false).await
    }

    /// Sends a frame and returns the number of its call.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn send(
        &mut self,
        message: Message,
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<u64> {
        self.last_call += 1;
        let envelope = Envelope { call: self.last_call, end: true, message: Some(message), ..Default::default() };
        let mut head = BytesMut::new();
        frame::encode(&envelope, payload.len(), &mut head);
        self.write.write_frame(&head, payload, descriptor, Some(patience()), || false).await?;
        Ok(self.last_call)
    }

    /// Returns the next frame that is no heartbeat.
    ///
    /// # Errors
    /// `UnexpectedEof` if the server has closed the connection.
    pub async fn next(&mut self) -> io::Result<Envelope> {
        loop {
            let head = self.frames.head().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            let envelope = self.frames.envelope(head.envelope as usize).await?;
            self.frames.skip(head.payload as usize).await?;
            if envelope.call != 0 || envelope.error.is_some() {
                return Ok(envelope);
            }
        }
    }

    /// Sends a frame and waits for the reply.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn call(&mut self, message: Message) -> io::Result<Envelope> {
        self.send(message, &[], None).await?;
        self.next().await
    }

    /// Returns true if the server closes the connection. Frames before that are ignored.
    pub async fn is_closed(&mut self) -> bool {
        loop {
            match self.next().await {
                Ok(_) => {}
                Err(e) => return e.kind() != io::ErrorKind::TimedOut,
            }
        }
    }
}

/// Registers the memory of a file descriptor. Returns the number of the region, or the kind and message of the error.
///
/// # Errors
/// As the server replies.
///
/// # Panics
/// If the connection ends.
pub async fn register(
    block: &mut RawBlock,
    descriptor: Option<BorrowedFd<'_>>,
    offset: u64,
    length: u64,
) -> Result<v1::RegisterRegionReply, (String, String)> {
    let wish = Message::RegisterRegion(v1::RegisterRegionRequest { offset, length });
    block.send(wish, &[], descriptor).await.expect("the connection is open");
    match block.next().await.expect("the server replies to a registration") {
        Envelope { error: Some(e), .. } => Err((e.kind, e.message)),
        Envelope { message: Some(Message::RegisterRegionReply(reply)), .. } => Ok(reply),
        other => panic!("{other:?}"),
    }
}
