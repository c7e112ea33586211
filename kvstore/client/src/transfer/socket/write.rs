//! Sends the bytes of reserved parts, and commits them. The server does not commit parts that were not written completely.
//!
//! On one connection, the commit follows the bytes immediately. If they move in several stripes, a single commit follows the last of
//! them, so that the blocks of a prefix still appear in their order.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use kvkeep_core::checksum::RunningSums;
use kvkeep_memory::cold_sums::add_cold;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use crate::block_protocol::conn::Conn;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::put::{PutData, ReservedPart};
use crate::rpc::{BlockRequest as _, Tries, bounded};
use crate::stripes::Stripes;

/// Size of a chunk, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

const METHOD: &str = "write";

/// The answers to a write and its commit.
#[derive(Default)]
pub(super) struct WrittenParts {
    pub(super) write: v1::WriteReply,
    pub(super) commit: v1::CommitReply,
    uncommitted: Vec<v1::CommitPart>,
}

/// Writes the parts of one attempt of a put.
pub(super) struct PartWriter<'a, D> {
    pub(super) namespace: &'a Namespace,
    pub(super) tries: &'a Tries<'a>,
    pub(super) call: &'a Call,
    pub(super) slots: &'a [ReservedPart<'a, D>],
}

impl<D: PutData + Clone + 'static> PartWriter<'_, D> {
    pub(super) async fn write_and_commit(&self) -> Result<WrittenParts> {
        let shared = &self.namespace.client.shared;
        let Some(stripes) = Stripes::of(shared, self.slots.iter().map(byte_count)) else {
            return self.write(0..self.slots.len()).await;
        };
        let until = Instant::now() + self.tries.left(METHOD)?;
        let mut all = WrittenParts::default();
        for stripe in stripes.run(until, &|range| self.write(range)).await {
            let stripe = stripe?;
            all.write.results.extend(stripe.write.results);
            all.commit = stripe.commit;
            all.uncommitted.extend(stripe.uncommitted);
        }
        let parts = std::mem::take(&mut all.uncommitted);
        if !parts.is_empty() {
            let commit = |ctx| v1::CommitRequest { ctx: Some(ctx), parts: parts.clone() };
            all.commit = shared.call_once(self.tries, self.call, commit).await?;
        }
        Ok(all)
    }

    /// Writes some of the parts on one connection, and commits them if there are no others.
    fn write(&self, range: Range<usize>) -> BoxFuture<'_, Result<WrittenParts>> {
        Box::pin(async move {
            let shared = &self.namespace.client.shared;
            let slots = &self.slots[range];
            let mut borrowed = self.tries.connection(METHOD).await?;
            let left = self.tries.left(METHOD)?;
            let job = WriteJob {
                parts: slots.iter().map(|slot| (slot.reservation_id, slot.data.cloned())).collect(),
                chunk_bytes: CHUNK_BYTES.min(shared.hello().limits.max_chunk_bytes),
                may_travel_plain: self.namespace.may_travel_plain,
                commit: (slots.len() == self.slots.len()).then(|| self.call.to_proto(left)),
            };
            let bytes = slots.iter().map(byte_count).sum();
            let answer = borrowed.transfer(bytes, move |conn| bounded(METHOD, left, job.run(conn)).boxed()).await;
            shared.block_answered(borrowed, answer)
        })
    }
}

pub(super) fn frame(call: u64, end: bool, message: Message) -> v1::Envelope {
    v1::Envelope { call, end, message: Some(message), ..Default::default() }
}

fn byte_count<D: PutData>(slot: &ReservedPart<'_, D>) -> u64 {
    slot.data.map_or(0, PutData::byte_count)
}

/// The work of one connection, which any thread can do.
struct WriteJob<D> {
    /// The reservations, with their bytes if they need any.
    parts: Vec<(u64, Option<D>)>,
    chunk_bytes: usize,
    may_travel_plain: bool,
    commit: Option<v1::CallContext>,
}

impl<D: PutData> WriteJob<D> {
    async fn run(self, conn: &mut Conn) -> Result<WrittenParts> {
        let write = conn.next_call();
        let commit = conn.next_call();
        let mut written = WrittenParts::default();
        for (reservation_id, data) in &self.parts {
            let data = data.as_ref().map(PutData::bytes).unwrap_or_default();
            written.uncommitted.push(self.send_part(conn, write, *reservation_id, &data).await?);
        }
        let writes = self.parts.iter().any(|(_, data)| data.is_some());
        if writes {
            conn.send(METHOD, &frame(write, true, Message::Write(v1::WriteRequest::default())), &[]).await?;
        }
        let commits = self.commit.is_some();
        if commits {
            let request = v1::CommitRequest { ctx: self.commit, parts: std::mem::take(&mut written.uncommitted) };
            conn.send("commit", &frame(commit, true, request.pack()), &[]).await?;
        }
        if writes {
            written.write = match conn.answer(METHOD, write).await? {
                Message::WriteReply(reply) => reply,
                _ => return Err(Error::protocol("the answer to a write has the wrong type")),
            };
        }
        if commits {
            written.commit = v1::CommitRequest::unpack(conn.answer("commit", commit).await?)?;
        }
        Ok(written)
    }

    async fn send_part(&self, conn: &mut Conn, call: u64, reservation_id: u64, data: &[u8]) -> Result<v1::CommitPart> {
        let mut sums = RunningSums::default();
        let mut offset = 0;
        for chunk in data.chunks(self.chunk_bytes) {
            let request = v1::WriteRequest { reservation_id, offset, data: Bytes::new() };
            conn.begin_frame(&frame(call, false, Message::Write(request)), chunk.len(), self.may_travel_plain);
            conn.send_payload(METHOD, chunk).await?;
            // The server receives the bytes meanwhile.
            add_cold(&mut sums, chunk);
            offset += chunk.len() as u64;
            conn.take_turns(chunk.len()).await;
        }
        Ok(v1::CommitPart { reservation_id, crc32: sums.finish().as_slice().to_vec() })
    }
}
