//! A get on one connection: requests the parts in batches, and reads them from the socket into their destination.

use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::BoxFuture;
use kvkeep_core::MissReason;
use kvkeep_core::ids::LeaseId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::assembly::{Admitted, Assembly, Bounds, OneItem, PartSink, ReadBuffer};
use super::sink::RegionSink;
use crate::block_protocol::conn::{Conn, lost};
use crate::block_protocol::pool::PooledConnection;
use crate::call::Call;
use crate::convert;
use crate::error::{Error, ErrorKind, Result};
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::region::MemorySlice;
use crate::rpc::{Safety, Tries, bounded};

/// Requested size of a chunk, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

const METHOD: &str = "get";

impl Namespace {
    pub(crate) fn get_through_socket<'a>(
        &'a self,
        items: &'a [GetItem],
        lease: Option<LeaseId>,
        call: &'a Call,
        sink: &'a mut dyn PartSink,
    ) -> BoxFuture<'a, Result<Vec<GetResult>>> {
        Box::pin(async move {
            let mut tries = self.client.shared.begin(call);
            let (mut parts, damaged) = self.get_parts(&mut tries, items, lease, call, sink, true).await?;
            for item in damaged {
                // The server has not verified this part. Now it does: it removes a damaged copy, and reads another one if it has one.
                let mut sink = OneItem { sink, item };
                if let Ok((part, _)) =
                    self.get_parts(&mut tries, &items[item..=item], lease, call, &mut sink, false).await
                {
                    parts.splice(item..=item, part);
                }
            }
            Ok(parts)
        })
    }

    /// Returns one result per item, and the items that arrived damaged.
    async fn get_parts(
        &self,
        tries: &mut Tries<'_>,
        items: &[GetItem],
        lease: Option<LeaseId>,
        call: &Call,
        sink: &mut dyn PartSink,
        client_verifies: bool,
    ) -> Result<(Vec<GetResult>, Vec<usize>)> {
        let shared = &self.client.shared;
        let limits = shared.hello().limits;
        let bounds = Bounds { chunk_bytes: CHUNK_BYTES.min(limits.max_chunk_bytes), part_bytes: limits.max_part_bytes };
        let mut assembly = Assembly::new(items, bounds);
        let mut missing_reason = MissReason::Io;
        while !assembly.is_complete() {
            let fetched = self.get_batch(tries, &mut assembly, lease, call, sink, client_verifies).await;
            let Err(e) = fetched else { continue };
            assembly.interrupt(sink);
            if e.kind() == ErrorKind::Protocol {
                // Another attempt would probably return invalid data again.
                shared.counts.lock().violations += 1;
                assembly.quarantine(sink);
                break;
            }
            if let Err(e) = tries.retry(e, Safety::Repeatable).await {
                match e.kind() {
                    ErrorKind::Late => missing_reason = MissReason::Late,
                    // The call is invalid, for example because of a range outside of its part or an outdated handle.
                    ErrorKind::Refused(_) if !e.is_retryable() => return Err(e),
                    _ if assembly.settled() == 0 => missing_reason = shared.miss(e)?,
                    // Some parts arrived, so the failure is a reason and not an error, whatever is configured.
                    _ if e.is_unreachable() => missing_reason = MissReason::Unreachable,
                    _ => {}
                }
                break;
            }
        }
        let damaged = std::mem::take(&mut assembly.damaged);
        shared.counts.lock().bad_sums += damaged.len() as u64;
        let parts = assembly.finish(missing_reason, sink);
        let late = parts.iter().filter(|part| part.reason == Some(MissReason::Late)).count();
        shared.counts.lock().late_parts += late as u64;
        Ok((parts, damaged))
    }

    /// Requests the next items, up to the limit of one call, and reads the answer.
    async fn get_batch(
        &self,
        tries: &Tries<'_>,
        assembly: &mut Assembly<'_>,
        lease: Option<LeaseId>,
        call: &Call,
        sink: &mut dyn PartSink,
        client_verifies: bool,
    ) -> Result<()> {
        let shared = &self.client.shared;
        let mut borrowed = tries.connection(METHOD).await?;
        let left = tries.left(METHOD)?;
        let request = v1::GetRequest {
            accepts_frames: false,
            rdma_cards: Default::default(),
            ctx: Some(call.to_proto(left)),
            handle: self.wire_handle(),
            items: assembly.rest().iter().take(self.batch()).map(GetItem::to_proto).collect(),
            lease_id: convert::lease_to_proto(lease),
            chunk_bytes: assembly.bounds.chunk_bytes as u32,
            client_verifies,
        };
        let answer = match sink.slices().filter(|_| borrowed.is_movable()) {
            Some(slices) => read_on_any_thread(&mut borrowed, request, assembly, slices, left).await,
            None => bounded(METHOD, left, read_answer(borrowed.conn(), request, assembly, sink)).await,
        };
        shared.block_answered(borrowed, answer)
    }
}

/// [`read_answer`] with copies of its arguments, which a thread for TCP can own.
async fn read_on_any_thread(
    borrowed: &mut PooledConnection<'_>,
    request: v1::GetRequest,
    assembly: &mut Assembly<'_>,
    slices: &[MemorySlice],
    left: Duration,
) -> Result<()> {
    let items = assembly.rest()[..request.items.len()].to_vec();
    let slices = slices[assembly.settled()..][..items.len()].to_vec();
    let bounds = assembly.bounds;
    let bytes = slices.iter().map(MemorySlice::len).sum();
    let reading = borrowed.transfer(bytes, move |conn| {
        Box::pin(async move {
            let mut batch = Assembly::new(&items, bounds);
            let answer = bounded(METHOD, left, read_answer(conn, request, &mut batch, &mut RegionSink(&slices))).await;
            (batch.into_settled(), answer)
        })
    });
    let (settled, answer) = reading.await;
    assembly.extend(settled);
    answer
}

/// Sends the request and reads the payload from the socket straight into its destination.
async fn read_answer(
    conn: &mut Conn,
    request: v1::GetRequest,
    assembly: &mut Assembly<'_>,
    sink: &mut dyn PartSink,
) -> Result<()> {
    let first = assembly.settled();
    let asked = request.items.len();
    let call = conn.begin(METHOD, Message::Get(request), None).await?;
    loop {
        let (envelope, payload) = conn.next(METHOD, call).await?;
        if let Some(detail) = envelope.error {
            return Err(Error::from_detail(detail).with("method", METHOD));
        }
        let Some(Message::GetReply(reply)) = envelope.message else {
            return Err(Error::protocol("the answer to a get has the wrong type"));
        };
        match assembly.admit(first, &reply, payload, sink)? {
            Admitted::Settled => {}
            Admitted::Unwanted => {
                conn.frames().skip(payload).await.map_err(|e| lost(METHOD, e))?;
                assembly.pass(payload, sink);
            }
            Admitted::Wanted { item, at, total } => {
                let frames = conn.frames();
                let mut right = true;
                let seen = |piece: &[u8]| right &= assembly.compare(piece);
                let read = match sink.buffer(item, at, total, payload) {
                    Some(ReadBuffer::Slice(to)) => frames.payload(to, seen).await,
                    Some(ReadBuffer::Tail(to)) => frames.payload_tail(to, payload, seen).await,
                    None => {
                        let mut bytes = BytesMut::new();
                        let read = frames.payload_tail(&mut bytes, payload, seen).await;
                        sink.write(item, at, bytes.freeze());
                        read
                    }
                };
                read.map_err(|e| lost(METHOD, e))?;
                if !right {
                    sink.discard(item);
                }
                assembly.pass(0, sink);
            }
        }
        if envelope.end {
            return match assembly.settled() == first + asked {
                true => Ok(()),
                false => Err(Error::protocol("the answer to a get has too few items")),
            };
        }
        conn.take_turns(payload).await;
    }
}
