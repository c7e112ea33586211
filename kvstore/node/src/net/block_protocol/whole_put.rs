//! A put in one frame: the bytes follow the request. This saves the round trip of the reserve.
//!
//! Lower bound for a part of 1 MiB: one round trip, the copy of the kernel into the slot, and one pass for the checksums while
//! the bytes are in the cache.
//!
//! The server reads no other request of the connection meanwhile, and never waits for memory, or a client that cannot send
//! would consider it unreachable. It refuses the put, which the client repeats in three steps. After that, or if the server had
//! a part already, the next put reserves first, so at most one put's bytes are wasted.
//!
//! Payloads are aligned to 64 bytes, because the kernel needs 1.5 times the CPU time to copy between differently aligned
//! buffers. After a connection's first payload, reading an envelope therefore stops before its payload, which also saves a
//! second copy of up to 4 KiB. Steps of 256 KiB cost more CPU time than steps of 1 MiB, because both sides sleep more often.
//! TLS reads 64 KiB at a time, into a buffer on each side.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{ChunkSums, Error, ErrorKind, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::part_answer::Answer;
use kvkeep_store::failpoint;
use kvkeep_store::reservations::ReservationId;
use kvkeep_wire::reader::FrameReader;
use tokio::time::Instant;

use super::payload::land;
use crate::api::put::PutKind;
use crate::api::{Api, ApiCall};

/// Longest time in which the bytes of a put stay unread. After it, they are read into a buffer: a client that cannot send for
/// longer could treat the server as unreachable.
const MAX_UNREAD: Duration = Duration::from_millis(10);

/// A put whose bytes are in their slots.
pub struct WholePut {
    api: Arc<Api>,
    call: ApiCall,
    reserve: v1::ReserveReply,
    commit: v1::CommitRequest,
}

impl WholePut {
    /// Reserves memory and reads the payload into it. Skips the bytes that are not needed.
    ///
    /// # Errors
    /// Errors of the stream. It cannot be read any further then.
    pub async fn write(
        api: &Arc<Api>,
        call: ApiCall,
        request: v1::PutFromRequest,
        frames: &mut FrameReader,
        payload: usize,
    ) -> io::Result<Result<Self>> {
        let request = request.reserve.unwrap_or_default();
        let lengths: Vec<_> = request.blocks.iter().flat_map(|block| &block.parts).map(|part| part.length).collect();
        let with_sums = |length: &u64| length.checked_add(ChunkSums::bytes_for(*length as usize) as u64);
        let bytes = lengths.iter().map(with_sums).try_fold(0, |sum: u64, bytes| sum.checked_add(bytes?));
        if bytes != Some(payload as u64) {
            frames.skip(payload).await?;
            let message = "a put in one frame must have the bytes and the checksums of all parts";
            return Ok(Err(Error::new(ErrorKind::InvalidArgument, message).with("payload", payload)));
        }
        // A put that needs memory which is not free would block the connection. The client then puts in three steps.
        let at_once = ApiCall { deadline: Instant::now(), ..call.clone() };
        let mut reserving = pin!(api.reserve(&at_once, request, PutKind::InOneCall));
        let reserved = match tokio::time::timeout(MAX_UNREAD, &mut reserving).await {
            Ok(reserved) => reserved,
            Err(_) if call.memory.take(payload as u64).is_err() => reserving.await,
            Err(_) => {
                // The reserve goes on during the read: it can hold a part for which other clients wait.
                let (reserved, read) = tokio::join!(reserving, frames.read_ahead(payload));
                read?;
                reserved
            }
        };
        let reserve = match reserved {
            Ok(reserve) => reserve,
            Err(error) => return frames.skip(payload).await.map(|()| Err(error)),
        };
        let reading = Self::read(api, &call, &reserve, &lengths, frames);
        let commit = api.clients.admission.receiving(call.caller.tenant, reading).await?;
        Ok(Ok(Self { api: api.clone(), call, reserve, commit }))
    }

    /// Reads the parts into their slots, and then the checksums. Returns the request for the commit.
    async fn read(
        api: &Arc<Api>,
        call: &ApiCall,
        reserve: &v1::ReserveReply,
        lengths: &[u64],
        frames: &mut FrameReader,
    ) -> io::Result<v1::CommitRequest> {
        let mut upload = api.blocks.writer(call.caller);
        let mut reserved = Vec::with_capacity(lengths.len());
        for (n, length) in lengths.iter().enumerate() {
            let length = *length as usize; // at most the length of the payload
            // The last blocks have no answer if they were not granted.
            let reservation = reserve.answers.get(n).and_then(reservation);
            match reservation {
                // If it fails, the commit of this part fails, too.
                Some((id, true)) => drop(land(&mut upload, frames, id, 0, length).await?),
                _ => frames.skip(length).await?,
            }
            reserved.push((reservation, ChunkSums::bytes_for(length)));
        }
        let mut sums = vec![0; reserved.iter().map(|(_, bytes)| bytes).sum()];
        frames.payload(&mut sums, |_| {}).await?;
        let (mut sums, mut parts) = (&sums[..], Vec::with_capacity(reserved.len()));
        for (reservation, bytes) in reserved {
            let (own, others) = sums.split_at(bytes);
            sums = others;
            if let Some((id, _)) = reservation {
                let crc32 = own.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect();
                parts.push(v1::CommitPart { reservation_id: id.0, crc32 });
            }
        }
        failpoint::at("write.ended");
        Ok(v1::CommitRequest { ctx: None, parts })
    }

    /// Commits the parts and returns the reply.
    pub async fn commit(self) -> Result<Message> {
        let Self { api, call, reserve, commit } = self;
        let commit = if commit.parts.is_empty() { None } else { Some(api.commit(&call, commit).await?) };
        call.grants.end_reservations();
        Ok(Message::PutFromReply(v1::PutFromReply { reserve: Some(reserve), commit }))
    }
}

/// The reservation of an answer, and whether it needs bytes.
fn reservation(answer: &v1::PartAnswer) -> Option<(ReservationId, bool)> {
    match &answer.answer {
        Some(Answer::Slot(slot)) => Some((ReservationId(slot.reservation_id), true)),
        Some(Answer::Upgrade(slot)) => Some((ReservationId(slot.reservation_id), false)),
        _ => None,
    }
}
