//! The minimal service that `grpc` compares with: a tonic service with the same messages. It copies and checksums the same
//! bytes, and does nothing else.
//!
//! Lower bound of a put: a copy from HTTP/2 frames within the library, a copy into the slot, and one pass for the checksums. Of
//! a get: one pass for the checksums, and a copy into HTTP/2 frames within the library.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use kvkeep_client::proto;
use kvkeep_client::proto::blocks_server::{Blocks, BlocksServer};
use kvkeep_core::{ChunkSums, SUM_CHUNK_BYTES};
use parking_lot::Mutex;
use tokio_stream::Stream;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::{CHUNK_BYTES, CONNECTION_WINDOW_BYTES, FRAME_BYTES, MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};
use crate::part_bytes::{self, Seed};

/// Bytes that gets read. They exceed the last-level cache.
const SERVED_BYTES: usize = 256 << 20;
/// Bytes that puts write to.
const LANDING_BYTES: usize = 256 << 20;

/// Flags of `kvkeep-bench bare-server`.
#[derive(Args, Debug)]
pub struct BareCommand {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Size of a part, in bytes
    #[arg(long, default_value_t = 1 << 20)]
    part_bytes: usize,
}

struct Bare {
    served: Bytes,
    part_bytes: usize,
    slots: Vec<Mutex<Vec<u8>>>,
}

/// Runs `kvkeep-bench bare-server` until it is killed.
pub async fn command(command: BareCommand) -> anyhow::Result<bool> {
    let incoming = TcpIncoming::bind(command.listen).with_context(|| format!("listen on {}", command.listen))?;
    let slots = (LANDING_BYTES / command.part_bytes.max(1)).max(1);
    let bare = Bare {
        served: part_bytes::block(Seed::nth(0), SERVED_BYTES.max(command.part_bytes)),
        part_bytes: command.part_bytes,
        // All pages are touched here, so that no put has to wait for the kernel.
        slots: (0..slots).map(|_| Mutex::new(vec![1; command.part_bytes])).collect(),
    };
    println!("bare ready listen={}", incoming.local_addr()?);
    tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .add_service(BlocksServer::from_arc(Arc::new(bare)).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .serve_with_incoming(incoming.with_nodelay(Some(true)))
        .await?;
    Ok(true)
}

impl Bare {
    /// Returns the chunks of one item. The first one has its checksums.
    fn chunks(&self, number: u32, item: &proto::GetItem) -> impl Iterator<Item = proto::GetReply> + use<> {
        let places = self.served.len() / self.part_bytes;
        let place = item.key.iter().fold(0usize, |h, b| h.wrapping_mul(31).wrapping_add(usize::from(*b))) % places;
        let part = self.served.slice(place * self.part_bytes..(place + 1) * self.part_bytes);
        let mut sums = part.chunks(SUM_CHUNK_BYTES).map(crc32fast::hash).collect::<Vec<_>>();
        let chunks = part.len().div_ceil(CHUNK_BYTES);
        (0..chunks).map(move |i| {
            let (from, to) = (i * CHUNK_BYTES, part.len().min((i + 1) * CHUNK_BYTES));
            proto::GetReply {
                item: number,
                status: proto::PartStatus::Hit as i32,
                offset: from as u64,
                data: part.slice(from..to),
                last: i + 1 == chunks,
                part_bytes: part.len() as u64,
                version: 1,
                crc32: std::mem::take(&mut sums),
                tier: proto::Tier::Dram as i32,
                ..proto::GetReply::default()
            }
        })
    }

    /// Stores one chunk. Returns how many bytes of the part are stored.
    fn land(&self, chunk: &proto::WriteRequest) -> Result<u64, Status> {
        let mut slot = self.slots[chunk.reservation_id as usize % self.slots.len()].lock();
        let from = usize::try_from(chunk.offset).unwrap_or(usize::MAX);
        let to = from.saturating_add(chunk.data.len());
        let place = slot.get_mut(from..to).ok_or_else(|| Status::out_of_range("beyond the block"))?;
        place.copy_from_slice(&chunk.data);
        if to == self.part_bytes {
            std::hint::black_box(ChunkSums::of(&slot));
        }
        Ok(to as u64)
    }
}

/// Implements the methods that the comparison uses, and returns an error from all others.
macro_rules! service {
    ($($absent:ident($request:ident) -> $reply:ident),+ $(,)?) => {
        #[tonic::async_trait]
        impl Blocks for Bare {
            type GetStream = Pin<Box<dyn Stream<Item = Result<proto::GetReply, Status>> + Send>>;
            type WatchEventsStream = Pin<Box<dyn Stream<Item = Result<proto::EventBatch, Status>> + Send>>;

            async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<Self::GetStream>, Status> {
                let request = request.into_inner();
                let items: Vec<_> =
                    request.items.iter().enumerate().map(|(i, item)| self.chunks(i as u32, item)).collect();
                Ok(Response::new(Box::pin(tokio_stream::iter(items.into_iter().flatten().map(Ok)))))
            }

            async fn write(
                &self,
                request: Request<Streaming<proto::WriteRequest>>,
            ) -> Result<Response<proto::WriteReply>, Status> {
                let mut chunks = request.into_inner();
                let mut reply = proto::WriteReply::default();
                while let Some(chunk) = chunks.message().await? {
                    let bytes = self.land(&chunk)?;
                    match reply.results.last_mut() {
                        Some(last) if last.reservation_id == chunk.reservation_id => last.bytes = bytes,
                        _ => reply.results.push(proto::WriteResult {
                            reservation_id: chunk.reservation_id,
                            bytes,
                            error: None,
                        }),
                    }
                }
                Ok(Response::new(reply))
            }

            async fn put(&self, _: Request<Streaming<proto::PutRequest>>) -> Result<Response<proto::PutReply>, Status> {
                Err(Status::unimplemented("this service has only get and write"))
            }

            async fn watch_events(
                &self,
                _: Request<proto::WatchEventsRequest>,
            ) -> Result<Response<Self::WatchEventsStream>, Status> {
                Err(Status::unimplemented("this service has only get and write"))
            }

            $(async fn $absent(&self, _: Request<proto::$request>) -> Result<Response<proto::$reply>, Status> {
                Err(Status::unimplemented("this service has only get and write"))
            })+
        }
    };
}

service!(
    hello(HelloRequest) -> HelloReply,
    register_namespace(RegisterNamespaceRequest) -> RegisterNamespaceReply,
    update_weights(UpdateWeightsRequest) -> UpdateWeightsReply,
    remove_namespace(RemoveNamespaceRequest) -> RemoveNamespaceReply,
    lookup(LookupRequest) -> LookupReply,
    lease(LeaseRequest) -> LeaseReply,
    reserve(ReserveRequest) -> ReserveReply,
    commit(CommitRequest) -> CommitReply,
    touch(TouchRequest) -> TouchReply,
    prefetch(PrefetchRequest) -> PrefetchReply,
    release(ReleaseRequest) -> ReleaseReply,
    remove(RemoveRequest) -> RemoveReply,
    list(ListRequest) -> ListReply,
    stats(StatsRequest) -> StatsReply,
    explain(ExplainRequest) -> ExplainReply,
);
