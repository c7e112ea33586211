//! Charges an envelope to the budget of memory before it is read, and what it grows into before it is decoded.
//!
//! Nothing here waits for memory, since that would block the other calls of the connection. Small envelopes are never refused, because
//! they also cancel calls and release leases.

use std::io;
use std::time::Duration;

use kvkeep_core::Result;
use kvkeep_wire::reader::FrameReader;

use super::peer::Peer;
use crate::clients::memory::{CallMemory, Payer};
use crate::net::decoded_size::{DecodedSize, MessageType};

/// An envelope of at most this size is covered by what every running call pays.
const SMALL_ENVELOPE_BYTES: usize = 1 << 10;

/// Returns the memory for the call of the next envelope, which is still to be read or skipped.
///
/// # Errors
/// Errors of the stream.
pub async fn charge(peer: &Peer, frames: &mut FrameReader, len: usize) -> io::Result<Result<CallMemory>> {
    // The calls of another node were charged there, and a hello is small.
    let Some(hello) = peer.connection.hello().filter(|hello| !hello.is_node) else {
        return Ok(Ok(CallMemory::default()));
    };
    let payer = Payer::Tenant(hello.tenant);
    let memory = CallMemory::new(&peer.api.clients.memory, &peer.connection.pace, payer, Duration::ZERO);
    let Some(mut size) = (len > SMALL_ENVELOPE_BYTES).then(MessageType::envelope).flatten().map(DecodedSize::new)
    else {
        return Ok(Ok(memory));
    };
    if let Err(error) = memory.take(len as u64) {
        return Ok(Err(error));
    }
    let _wait = memory.wait_for_client();
    size.add(frames.peek_envelope(len).await?);
    Ok(memory.take(size.call_bytes()).map(|()| memory))
}
