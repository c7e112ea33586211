//! Get and write, with the bytes on the connection.
//!
//! Lower bound of a get for 1 MiB: one pass for the checksums, and one `writev` of the slot itself, or more if the buffer of
//! the socket is smaller. The checksum of a longer part is computed frame by frame, while the client receives the frame
//! before it. Lower bound of a write: the copy of the kernel into the slot, and one pass for the checksums while the bytes
//! are in the cache.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use kvkeep_core::confidential::may_travel_plain;
use kvkeep_core::{Error, RequestId, Result};
use kvkeep_memory::cold_sums::{GROUP_BYTES, add_cold};
use kvkeep_proto::v1;
use kvkeep_proto::v1::Envelope;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::failpoint;
use kvkeep_store::reservations::ReservationId;
use kvkeep_store::upload::{Upload, UploadBuffer};
use kvkeep_tiers::dram::Pinned;
use kvkeep_wire::reader::FrameReader;

use super::peer::{Peer, RunningCall};
use crate::api::get::{Closed, Get, GetReplySink, serve};
use crate::api::put::write_reply;
use crate::clients::connection::ClientHello;
use crate::rdma::RdmaLoan;

/// Serves a get.
pub async fn get(peer: Arc<Peer>, running: RunningCall, get: Get) {
    if get.reads.is_empty() {
        let _ = peer.send(&Envelope { call: running.call, end: true, ..Default::default() }, &[], None).await;
        return;
    }
    let blocks = &peer.api.blocks;
    let cards = peer.api.cluster.as_ref().map(|cluster| &cluster.remote.links.cards);
    let loan = cards.and_then(|cards| RdmaLoan::new(cards, blocks, get.call.caller, &get.rdma_cards));
    let may_travel_plain = may_travel_plain(&get.namespace.name, &get.namespace.layout);
    let mut replies = PayloadFrames { peer: &peer, call: running.call, loan, may_travel_plain };
    // An error means that the connection is lost, and `gone` is cancelled then.
    let _ = serve(&peer.api, get, &running.stop, &mut replies).await;
    if let Some(loan) = replies.loan {
        // A node that stops reads no more frames, and would miss the end of the loan.
        blocks.stopping().run_until_cancelled(loan.keep_until(&running.stop)).await;
    }
}

/// The replies of a get as frames of its connection.
struct PayloadFrames<'a> {
    peer: &'a Peer,
    call: u64,
    loan: Option<RdmaLoan>,
    may_travel_plain: bool,
}

impl GetReplySink for PayloadFrames<'_> {
    async fn ready(&mut self) -> Result<(), Closed> {
        self.peer.idle().await;
        Ok(())
    }

    async fn send(
        &mut self,
        reply: v1::GetReply,
        data: Option<(&Pinned, Range<usize>)>,
        last: bool,
    ) -> Result<(), Closed> {
        let message = Some(Message::GetReply(reply));
        let envelope = Envelope { call: self.call, end: last, message, ..Default::default() };
        let payload = data.map_or(&[][..], |(part, range)| &part[range]);
        if self.may_travel_plain {
            return self.peer.send_plain(&envelope, payload).await.map_err(|_| Closed);
        }
        self.peer.send(&envelope, payload, None).await.map_err(|_| Closed)
    }

    fn lend(&mut self, part: &Pinned) -> Option<v1::RdmaLocation> {
        self.loan.as_mut()?.lend(part)
    }

    async fn fail(&mut self, error: Error) {
        self.peer.answer(self.call, Err(error)).await;
    }
}

/// Reads `len` bytes of payload into their slot. Skips them if the reservation cannot take them.
pub async fn land(
    upload: &mut Upload,
    frames: &mut FrameReader,
    id: ReservationId,
    offset: u64,
    len: usize,
) -> io::Result<Result<()>> {
    match upload.buffer(id, offset, len) {
        Ok(Some(UploadBuffer { bytes, sums })) => {
            failpoint::at("write.landing");
            for piece in bytes.chunks_mut(GROUP_BYTES) {
                frames.payload(piece, |_| {}).await?;
                add_cold(sums, piece);
            }
            upload.landed(id, len);
            Ok(Ok(()))
        }
        Ok(None) => frames.skip(len).await.map(Ok),
        Err(error) => frames.skip(len).await.map(|()| Err(error)),
    }
}

/// The write calls of a connection. The payload of their frames goes from the socket straight into the slots.
#[derive(Default)]
pub struct OpenWrites(HashMap<u64, OpenWrite>);

struct OpenWrite {
    upload: Upload,
    deadline: tokio::time::Instant,
    _running: RunningCall,
}

impl OpenWrites {
    /// Waits until a write has passed its deadline, and returns the number of its call.
    pub async fn overdue(&self) -> u64 {
        let Some((call, write)) = self.0.iter().min_by_key(|(_, write)| write.deadline) else {
            return std::future::pending().await;
        };
        tokio::time::sleep_until(write.deadline).await;
        *call
    }

    /// Ends a write. Other calls can use its reservations again.
    pub fn end(&mut self, call: u64) {
        self.0.remove(&call);
    }

    /// Reads the payload of one frame into its slot. Returns the reply after the last frame of the call, or after an error.
    ///
    /// # Errors
    /// Errors of the stream. It cannot be read any further then.
    #[expect(clippy::too_many_arguments, reason = "a frame, and the connection that it comes from")]
    pub async fn frame(
        &mut self,
        peer: &Arc<Peer>,
        frames: &mut FrameReader,
        hello: &ClientHello,
        call: u64,
        end: bool,
        write: v1::WriteRequest,
        payload: usize,
    ) -> io::Result<Option<Result<Message>>> {
        let upload = match self.open(peer, hello, call) {
            Ok(upload) => upload,
            Err(error) => {
                frames.skip(payload).await?;
                return Ok(end.then_some(Err(error)));
            }
        };
        let id = ReservationId(write.reservation_id);
        if payload > 0
            && let Err(error) = peer
                .api
                .clients
                .admission
                .receiving(hello.tenant, land(upload, frames, id, write.offset, payload))
                .await?
        {
            self.end(call);
            return Ok(Some(Err(error)));
        }
        if !end {
            return Ok(None);
        }
        failpoint::at("write.ended");
        Ok(self.0.remove(&call).map(|write| Ok(Message::WriteReply(write_reply(write.upload.finish())))))
    }

    /// The upload of a call. The first frame of a call begins it.
    fn open(&mut self, peer: &Arc<Peer>, hello: &ClientHello, call: u64) -> Result<&mut Upload> {
        Ok(match self.0.entry(call) {
            Entry::Occupied(entry) => &mut entry.into_mut().upload,
            Entry::Vacant(entry) => {
                let _running = peer.start(call, RequestId::default())?;
                let context = peer.api.call(hello, None)?;
                let upload = peer.api.blocks.writer(context.caller);
                &mut entry.insert(OpenWrite { upload, deadline: context.deadline, _running }).upload
            }
        })
    }
}
