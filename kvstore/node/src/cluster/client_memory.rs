//! Receives a part from another node straight into a client's registered memory, which saves a copy if this node does
//! not keep the part.
//!
//! The cancel flag is held only while bytes that have arrived are copied, so a client gets its memory back at once even if the
//! other node hangs in the middle of a part.

use std::io;
use std::pin::pin;
use std::task::Poll;

use kvkeep_core::cancel_flag::{begin_copy, end_copy};
use kvkeep_core::checksum::RunningSums;
use kvkeep_tiers::client_memory::CancelFlag;
use kvkeep_tiers::io::IoBuf;
use kvkeep_wire::reader::FrameReader;

/// The place of one part.
pub(crate) struct ClientMemory {
    pub buffer: IoBuf,
    pub cancel_flag: Option<CancelFlag>,
}

/// Runs `write`, unless the client has taken its memory back. `None`: it has, before or meanwhile.
fn guarded<T>(flag: Option<&CancelFlag>, write: impl FnOnce() -> T) -> Option<T> {
    flag.is_none_or(begin_copy).then(write).filter(|_| flag.is_none_or(end_copy))
}

impl ClientMemory {
    /// Reads `len` bytes of payload to the offset `at`. `false`: the client has taken its memory back, and the rest was skipped.
    pub(super) async fn receive(
        &mut self,
        frames: &mut FrameReader,
        at: usize,
        len: usize,
        sums: &mut RunningSums,
    ) -> io::Result<bool> {
        let flag = self.cancel_flag.as_ref();
        let mut left = len;
        let result = {
            let mut reading = pin!(frames.payload(&mut self.buffer.as_mut_slice()[at..at + len], |piece| {
                sums.add(piece);
                left -= piece.len();
            }));
            std::future::poll_fn(|cx| {
                guarded(flag, || reading.as_mut().poll(cx).map(Some)).unwrap_or(Poll::Ready(None))
            })
            .await
        };
        match result {
            Some(result) => result.map(|()| true),
            None => frames.skip(left).await.map(|()| false),
        }
    }

    /// Copies bytes to the offset `at`. `false`: the client has taken its memory back.
    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) -> bool {
        let to = &mut self.buffer.as_mut_slice()[at..at + bytes.len()];
        guarded(self.cancel_flag.as_ref(), || to.copy_from_slice(bytes)).is_some()
    }
}
