//! Reads frames from a stream. The kernel writes a payload straight to its destination.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, BytesMut};
use kvkeep_proto::v1::Envelope;
use prost::Message as _;
use tokio::io::AsyncReadExt as _;

use crate::frame::{HEAD_BYTES, Head, LINE_BYTES};
use crate::peer_process::{PeerProcess, runs, with_timeout};
use crate::plain_blocks::{PLAIN_BIT, misplaced_payload};
use crate::stream::ReadHalf;

/// Most bytes of a payload per read. They are still in the CPU cache when their checksum is computed.
const READ_BYTES: usize = 256 << 10;
/// Bytes per read before the first payload of a connection, so that a whole request arrives with one read.
const REQUEST_BYTES: usize = 4096;
/// Buffer size for payload that is skipped.
const SKIP_BYTES: usize = 64 << 10;
/// A larger buffer is freed after its frame.
pub const MAX_KEPT_BYTES: usize = 64 << 10;
/// The first byte of an envelope that begins with the number of its call.
const CALL_TAG: u8 = 1 << 3;
/// That byte and the longest number.
const CALL_FIELD_BYTES: usize = 11;

/// Reads frames.
pub struct FrameReader {
    half: ReadHalf,
    /// Bytes that were read but not used yet.
    buffer: BytesMut,
    /// The buffer is larger than [`MAX_KEPT_BYTES`].
    has_grown: bool,
    /// Some frames of this connection have a payload.
    has_payloads: bool,
    /// Bytes that bypass TLS after the next envelope.
    plain_payload: usize,
    /// Longest time for one read; `None`: unlimited.
    pub timeout: Option<Duration>,
    /// The process at the other end, if it is visible. While it runs, one read may take
    /// [`BUSY_FACTOR`](crate::peer_process::BUSY_FACTOR) times as long.
    pub peer: Option<PeerProcess>,
}

impl FrameReader {
    /// Reads from this stream.
    pub fn new(half: ReadHalf) -> Self {
        Self {
            half,
            buffer: BytesMut::new(),
            has_grown: false,
            has_payloads: false,
            plain_payload: 0,
            timeout: None,
            peer: None,
        }
    }

    /// Reads at most `len` more bytes from the kernel. `false`: the stream has ended. Nothing is lost if the future is dropped
    /// early.
    async fn fill(&mut self, len: usize) -> io::Result<bool> {
        self.buffer.reserve(len);
        let mut room = (&mut self.buffer).limit(len);
        Ok(with_timeout(self.timeout, runs(self.peer), self.half.read_buf(&mut room)).await? > 0)
    }

    /// Waits for the next frame and reads its lengths. `None`: the stream has ended between two frames. The future can be
    /// dropped and the function called again.
    ///
    /// # Errors
    /// `UnexpectedEof` if the stream ends within the lengths, `TimedOut` after the timeout.
    pub async fn head(&mut self) -> io::Result<Option<Head>> {
        self.shrink();
        loop {
            if let Some(bytes) = self.buffer.first_chunk::<HEAD_BYTES>() {
                let mut head = Head::parse(*bytes);
                if head.payload & PLAIN_BIT != 0 && matches!(self.half, ReadHalf::Mixed(_)) {
                    head.payload &= !PLAIN_BIT;
                    self.plain_payload = head.payload as usize;
                }
                self.buffer.advance(HEAD_BYTES);
                self.has_payloads |= head.payload > 0;
                return Ok(Some(head));
            }
            // At least this many bytes are before a payload. If a part of the payload came with them, that part would be copied
            // once more, and the rest would be copied between buffers of different alignment.
            let len = if self.has_payloads { LINE_BYTES } else { REQUEST_BYTES };
            if !self.fill(len - self.buffer.len()).await? {
                return if self.buffer.is_empty() { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
            }
        }
    }

    fn shrink(&mut self) {
        if std::mem::take(&mut self.has_grown) {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    /// Whether a frame has begun to arrive.
    pub fn has_begun(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Reads the envelope of `len` bytes after the lengths.
    ///
    /// # Errors
    /// `InvalidData` if it is not an envelope.
    pub async fn envelope(&mut self, len: usize) -> io::Result<Envelope> {
        self.read_ahead(len).await?;
        // Frozen bytes let keys and other fields of the message share this memory instead of copying it.
        let bytes = self.buffer.split_to(len).freeze();
        self.expect_payload()?;
        Envelope::decode(bytes)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the received bytes are not an envelope"))
    }

    /// Reads the envelope of `len` bytes, and leaves it for [`Self::envelope`] or [`Self::skip_envelope`].
    ///
    /// # Errors
    /// As [`Self::payload`].
    pub async fn peek_envelope(&mut self, len: usize) -> io::Result<&[u8]> {
        self.read_ahead(len).await?;
        Ok(&self.buffer[..len])
    }

    /// Discards the envelope of `len` bytes without buffering it. Returns the number of its call, if that is its first field.
    ///
    /// # Errors
    /// As [`Self::payload`].
    pub async fn skip_envelope(&mut self, len: usize) -> io::Result<Option<u64>> {
        let call = match self.peek_envelope(len.min(CALL_FIELD_BYTES)).await?.split_first() {
            Some((&CALL_TAG, mut number)) => prost::encoding::decode_varint(&mut number).ok(),
            _ => None,
        };
        self.skip(len).await?;
        self.shrink();
        self.expect_payload()?;
        Ok(call)
    }

    /// Prepares for the payload after an envelope, if it bypasses TLS.
    fn expect_payload(&mut self) -> io::Result<()> {
        if let (ReadHalf::Mixed(half), len @ 1..) = (&mut self.half, std::mem::take(&mut self.plain_payload)) {
            if !self.buffer.is_empty() {
                return Err(misplaced_payload());
            }
            half.expect_plain(len);
        }
        Ok(())
    }

    /// Reads the next `len` bytes into the buffer of this reader. [`Self::payload`] copies them from there when their destination
    /// is known.
    ///
    /// # Errors
    /// As [`Self::payload`].
    pub async fn read_ahead(&mut self, len: usize) -> io::Result<()> {
        self.has_grown |= len > MAX_KEPT_BYTES;
        self.buffer.reserve(len.saturating_sub(self.buffer.len()));
        while self.buffer.len() < len {
            if !self.fill(len - self.buffer.len()).await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Reads payload until `to` is full. `seen` is called with each piece when it has arrived.
    ///
    /// # Errors
    /// `UnexpectedEof`, `TimedOut`, and errors of the socket.
    pub async fn payload(&mut self, to: &mut [u8], mut seen: impl FnMut(&[u8])) -> io::Result<()> {
        let buffered = self.buffer.len().min(to.len());
        let (head, mut rest) = to.split_at_mut(buffered);
        self.buffer.copy_to_slice(head);
        seen(head);
        while !rest.is_empty() {
            let piece = rest.len().min(READ_BYTES);
            match with_timeout(self.timeout, runs(self.peer), self.half.read(&mut rest[..piece])).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => {
                    seen(&rest[..n]);
                    rest = &mut rest[n..];
                }
            }
        }
        Ok(())
    }

    /// Appends payload to `to`. Otherwise the same as [`Self::payload`].
    ///
    /// # Errors
    /// As [`Self::payload`].
    pub async fn payload_tail(&mut self, to: &mut BytesMut, len: usize, mut seen: impl FnMut(&[u8])) -> io::Result<()> {
        to.reserve(len);
        let buffered = self.buffer.len().min(len);
        to.extend_from_slice(&self.buffer[..buffered]);
        seen(&self.buffer[..buffered]);
        self.buffer.advance(buffered);
        let mut left = len - buffered;
        while left > 0 {
            let at = to.len();
            let mut room = (&mut *to).limit(left.min(READ_BYTES));
            match with_timeout(self.timeout, runs(self.peer), self.half.read_buf(&mut room)).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => {
                    seen(&to[at..]);
                    left -= n;
                }
            }
        }
        Ok(())
    }

    /// Reads and discards payload.
    ///
    /// # Errors
    /// As [`Self::payload`].
    pub async fn skip(&mut self, len: usize) -> io::Result<()> {
        let mut scratch = vec![0; len.min(SKIP_BYTES)];
        let mut left = len;
        while left > 0 {
            let some = left.min(SKIP_BYTES);
            self.payload(&mut scratch[..some], |_| {}).await?;
            left -= some;
        }
        Ok(())
    }

    /// Takes the oldest file descriptor that was received.
    pub fn take_descriptor(&mut self) -> Option<OwnedFd> {
        self.half.take_descriptor()
    }

    /// Whether there are received file descriptors.
    pub fn has_descriptors(&self) -> bool {
        self.half.has_descriptors()
    }
}
