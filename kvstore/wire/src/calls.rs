//! The side of a connection that makes calls. One call at a time uses the connection: it sends its frames and reads until its
//! last answer. The other side sends heartbeats in between.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use bytes::BytesMut;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::{Envelope, ErrorDetail};

use crate::frame;
use crate::reader::FrameReader;
use crate::stream::WriteHalf;

/// Maximum size of an envelope, in bytes. Answers to the largest batches are smaller.
const MAX_ENVELOPE_BYTES: usize = 32 << 20;
/// Maximum number of frames of abandoned calls that a new call skips.
const MAX_STRAY_FRAMES: u32 = 4096;

/// Why a call has no answer.
#[derive(Debug)]
pub enum CallError {
    /// The connection has failed and cannot be used again. The other side may have executed the call. The kind is `TimedOut` if
    /// nothing has arrived for the timeout, and `InvalidData` if the other side has violated the protocol.
    Lost(io::Error),
    /// The other side has refused the call.
    Refused(Box<ErrorDetail>),
}

impl From<io::Error> for CallError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

fn violation(what: &'static str) -> CallError {
    CallError::Lost(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// A connection for calls. After [`CallError::Lost`], or if a call is dropped, it must be closed: later frames cannot be
/// assigned to a call.
pub struct CallConnection {
    /// Reads the payload of answers.
    pub frames: FrameReader,
    write: WriteHalf,
    head: BytesMut,
    /// The payload after `head` may bypass TLS.
    is_plain: bool,
    last_call: u64,
    /// Longest time in which nothing arrives during a call.
    pub timeout: Duration,
}

impl CallConnection {
    /// Makes calls over a stream. The first one must be a hello.
    pub fn new(frames: FrameReader, write: WriteHalf, timeout: Duration) -> Self {
        Self { frames, write, head: BytesMut::new(), is_plain: false, last_call: 0, timeout }
    }

    /// Returns the number for a new call.
    pub fn next_call(&mut self) -> u64 {
        self.last_call += 1;
        self.frames.timeout = Some(self.timeout);
        self.last_call
    }

    /// Sends a frame of a call.
    ///
    /// # Errors
    /// `Lost`.
    pub async fn send(
        &mut self,
        envelope: &Envelope,
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> Result<(), CallError> {
        self.begin_frame(envelope, payload.len());
        self.write(payload, descriptor).await
    }

    /// Begins a frame with a payload of `len` bytes. [`Self::send_payload`] sends it in pieces.
    pub fn begin_frame(&mut self, envelope: &Envelope, len: usize) {
        self.head.clear();
        frame::encode(envelope, len, &mut self.head);
        self.is_plain = false;
    }

    /// As [`Self::begin_frame`], for a payload that bypasses TLS if the connection has [plain blocks](crate::plain_blocks).
    pub fn begin_plain_frame(&mut self, envelope: &Envelope, len: usize) {
        self.begin_frame(envelope, len);
        self.is_plain = true;
    }

    /// Sends the next piece of a payload. The first one must not be empty, because the envelope is sent with it.
    ///
    /// # Errors
    /// `Lost`.
    pub async fn send_payload(&mut self, piece: &[u8]) -> Result<(), CallError> {
        self.write(piece, None).await
    }

    async fn write(&mut self, payload: &[u8], descriptor: Option<BorrowedFd<'_>>) -> Result<(), CallError> {
        if std::mem::take(&mut self.is_plain) {
            self.write.write_plain_frame(&self.head, payload, self.frames.timeout, || false).await?;
        } else {
            self.write.write_frame(&self.head, payload, descriptor, self.frames.timeout, || false).await?;
        }
        self.head.clear();
        Ok(())
    }

    /// Sends a call of one frame. Returns its number. `timeout` replaces [`Self::timeout`] for this call.
    ///
    /// # Errors
    /// `Lost`.
    pub async fn begin(
        &mut self,
        message: Message,
        descriptor: Option<BorrowedFd<'_>>,
        timeout: Duration,
    ) -> Result<u64, CallError> {
        let call = self.next_call();
        self.frames.timeout = Some(timeout);
        let frame = Envelope { call, end: true, message: Some(message), ..Default::default() };
        self.send(&frame, &[], descriptor).await.map(|()| call)
    }

    /// Returns the next frame of a call and the length of its payload. The caller must read the payload before anything else.
    ///
    /// # Errors
    /// `Lost`; `Refused` if the other side closes the connection because of an error.
    pub async fn next(&mut self, call: u64) -> Result<(Envelope, usize), CallError> {
        let mut stray = 0;
        loop {
            let (envelope, payload) = self.any_frame().await?;
            if envelope.call == call && !matches!(envelope.message, Some(Message::Heartbeat(_)) if call == 0) {
                return Ok((envelope, payload));
            }
            // An error without a call number is the last message on this connection.
            if let (0, Some(error)) = (envelope.call, envelope.error) {
                return Err(CallError::Refused(Box::new(error)));
            }
            // A heartbeat, or an answer to an abandoned call.
            self.frames.skip(payload).await?;
            if envelope.call != 0 {
                stray += 1;
                if stray > MAX_STRAY_FRAMES {
                    return Err(violation("there are too many answers to other calls"));
                }
            }
        }
    }

    async fn any_frame(&mut self) -> Result<(Envelope, usize), CallError> {
        let head = self.frames.head().await?.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let len = head.envelope as usize;
        if len > MAX_ENVELOPE_BYTES {
            return Err(violation("an envelope is larger than 32 MiB"));
        }
        Ok((self.frames.envelope(len).await?, head.payload as usize))
    }

    /// Reads the only answer of a call.
    ///
    /// # Errors
    /// As [`Self::next`]; `Refused` if the answer is an error.
    pub async fn answer(&mut self, call: u64) -> Result<Message, CallError> {
        let (envelope, payload) = self.next(call).await?;
        match envelope {
            Envelope { error: Some(detail), .. } => Err(CallError::Refused(Box::new(detail))),
            Envelope { end: true, message: Some(message), .. } if payload == 0 => Ok(message),
            _ => Err(violation("an answer has no end or unexpected payload")),
        }
    }

    /// Makes a call with one answer.
    ///
    /// # Errors
    /// As [`Self::answer`].
    pub async fn call(&mut self, message: Message) -> Result<Message, CallError> {
        let call = self.begin(message, None, self.timeout).await?;
        self.answer(call).await
    }
}
