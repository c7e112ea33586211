//! A put whose bytes travel on a connection: in a single frame if it is short, and otherwise as reserve, write and commit.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvkeep_core::{ChunkSums, Durability};
use kvkeep_memory::cold_sums::cold_sums;
use kvkeep_proto::v1;
use kvkeep_wire::frame::MAX_SUM_BYTES;

use super::write::{PartWriter, frame};
use crate::block_protocol::conn::Conn;
use crate::error::{Error, Result};
use crate::put::{PartOutcome, PutBlock, PutData, ReservedPart};
use crate::rpc::{BlockRequest as _, bounded};
use crate::transfer::progress::PutCall;
use crate::transfer::reserve::{give_back, read_commit, read_reserve};

impl<D: PutData + Clone + 'static> PutCall<'_, D> {
    /// Sends as many of the blocks in `asked` as the server grants. Returns their number and results.
    pub(in crate::transfer) async fn put_step_through_socket(
        &mut self,
        asked: Range<usize>,
    ) -> Result<(usize, Vec<PartOutcome>)> {
        let shared = &self.namespace.client.shared;
        let blocks = &self.put.blocks[asked.clone()];
        if let Some(stored) = self.put_in_one_frame(asked.clone()).await? {
            return Ok(stored);
        }
        let reserve = |ctx| self.namespace.reserve_request(self.put, &asked, ctx);
        let reply = shared.call_once(&self.tries, self.call, reserve).await?;
        self.namespace.decide_next_put(&reply);
        self.held.1.lease_ids.extend((reply.lease_id != 0).then_some(reply.lease_id));
        let (granted, mut outcomes, slots) = read_reserve(blocks, reply)?;
        if slots.is_empty() {
            return Ok((granted, outcomes));
        }
        self.held.1.reservation_ids = slots.iter().map(|slot| slot.reservation_id).collect();
        let written = self.write_and_commit(&slots, &mut outcomes).await;
        let reservations = std::mem::take(&mut self.held.1.reservation_ids);
        if slots.iter().any(|slot| !outcomes[slot.outcome].is_kept()) {
            give_back(&self.tries, self.call, reservations).await;
        }
        written?;
        Ok((granted, outcomes))
    }

    /// Whether these blocks are sent in one frame. Durable puts wait for the disk, so one more round trip hardly matters.
    fn is_short(&self, blocks: &[PutBlock<D>]) -> bool {
        let shared = &self.namespace.client.shared;
        let hello = shared.hello();
        let parts = || blocks.iter().flat_map(|block| &block.parts).map(|part| part.data.byte_count());
        let bytes: u64 = parts().sum();
        let sums: usize = parts().map(|bytes| ChunkSums::bytes_for(bytes as usize)).sum();
        hello.whole_put
            && self.put.durability.unwrap_or(Durability::Cached) == Durability::Cached
            && (1..=hello.limits.max_chunk_bytes as u64).contains(&bytes)
            && sums <= MAX_SUM_BYTES
            && !shared.reserve_first.load(Ordering::Relaxed)
    }

    /// Stores blocks in a single call, with their bytes in its frame. `None`: they do not fit into a frame, or the server has stored
    /// nothing, for example because it had no free memory.
    async fn put_in_one_frame(&mut self, asked: Range<usize>) -> Result<Option<(usize, Vec<PartOutcome>)>> {
        const METHOD: &str = "put";
        let shared = &self.namespace.client.shared;
        let blocks = &self.put.blocks[asked.clone()];
        let mut borrowed = self.tries.connection(METHOD).await?;
        // A new connection can be to a restarted server with other limits.
        if !self.is_short(blocks) {
            borrowed.give_back_unused();
            return Ok(None);
        }
        let left = self.tries.left(METHOD)?;
        let parts: Vec<_> = blocks.iter().flat_map(|block| &block.parts).map(|part| part.data.bytes()).collect();
        let reserve = Some(self.namespace.reserve_request(self.put, &asked, self.call.to_proto(left)));
        let request = v1::PutFromRequest { reserve, ..Default::default() };
        let bytes = blocks.iter().map(PutBlock::byte_count).sum();
        let may_travel_plain = self.namespace.may_travel_plain;
        let sending = borrowed.transfer(bytes, move |conn| {
            Box::pin(bounded(METHOD, left, send_whole(conn, request, parts, may_travel_plain)))
        });
        let answer = sending.await;
        let reply = shared.block_answered(borrowed, answer)?;
        let reserved = reply.reserve.ok_or_else(|| Error::protocol("the answer to a put has no reserve"))?;
        self.namespace.decide_next_put(&reserved);
        self.held.1.lease_ids.extend((reserved.lease_id != 0).then_some(reserved.lease_id));
        let (granted, mut outcomes, slots) = read_reserve(blocks, reserved)?;
        if slots.is_empty() && outcomes.iter().any(|outcome| matches!(outcome, PartOutcome::Refused(_))) {
            return Ok(None);
        }
        read_commit(&slots, reply.commit.unwrap_or_default(), &mut outcomes)?;
        Ok(Some((granted, outcomes)))
    }

    /// Writes and commits the parts. The bytes go from the buffers of the caller to the socket.
    async fn write_and_commit(&self, slots: &[ReservedPart<'_, D>], outcomes: &mut [PartOutcome]) -> Result<()> {
        let writer = PartWriter { namespace: self.namespace, tries: &self.tries, call: self.call, slots };
        let written = writer.write_and_commit().await?;
        read_commit(slots, written.commit, outcomes)?;
        // The error of the write is more specific than that of the commit.
        refuse_unwritten(slots, written.write, outcomes);
        Ok(())
    }
}

/// Makes a put whose parts and checksums are the payload of its request.
async fn send_whole(
    conn: &mut Conn,
    request: v1::PutFromRequest,
    parts: Vec<Bytes>,
    may_travel_plain: bool,
) -> Result<v1::PutFromReply> {
    const METHOD: &str = "put";
    let call = conn.next_granting_call();
    let bytes = parts.iter().map(|part| part.len() + ChunkSums::bytes_for(part.len())).sum();
    conn.begin_frame(&frame(call, true, request.pack()), bytes, may_travel_plain);
    for part in &parts {
        conn.send_payload(METHOD, part).await?;
    }
    // The server receives the bytes meanwhile.
    let sums: Vec<u8> = parts.iter().flat_map(|part| cold_sums(part).finish().to_le_bytes()).collect();
    conn.send_payload(METHOD, &sums).await?;
    v1::PutFromRequest::unpack(conn.answer(METHOD, call).await?)
}

/// Reads the results of a write. Parts that were not written completely are refused.
fn refuse_unwritten<D: PutData>(slots: &[ReservedPart<'_, D>], reply: v1::WriteReply, outcomes: &mut [PartOutcome]) {
    let mut results: HashMap<u64, v1::WriteResult> = reply.results.into_iter().map(|r| (r.reservation_id, r)).collect();
    for slot in slots {
        let Some(sent) = slot.data.map(PutData::byte_count) else { continue };
        let refused = match results.remove(&slot.reservation_id) {
            None => Error::protocol("the answer to a write lacks a reservation"),
            Some(v1::WriteResult { error: Some(detail), .. }) => Error::from_detail(detail),
            Some(r) if r.bytes == sent => continue,
            Some(r) => Error::protocol("the server did not receive all bytes of a part")
                .with("sent", sent)
                .with("received", r.bytes),
        };
        outcomes[slot.outcome] = PartOutcome::Refused(refused);
    }
}
