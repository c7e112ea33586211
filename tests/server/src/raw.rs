//! A gRPC client without the SDK, for requests that the SDK would not send, and for broken connections.

use bytes::Bytes;
use kvkeep_client::convert;
use kvkeep_core::{ChunkSums, Durability, Handle, InstanceId, KvLayout};
use kvkeep_proto::v1::blocks_client::BlocksClient;
use kvkeep_proto::v1::part_answer::Answer;
use kvkeep_proto::v1::sessions_client::SessionsClient;
use kvkeep_proto::{PROTOCOL_MAJOR, PROTOCOL_MINOR, v1};
use tonic::transport::{Channel, Endpoint};

use crate::Node;

/// Payload of one message, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// A connection.
#[derive(Clone, Debug)]
pub struct Raw {
    /// Client for calls on blocks.
    pub blocks: BlocksClient<Channel>,
    /// Client for calls on sessions, on the same connection.
    pub sessions: SessionsClient<Channel>,
    /// Instance id of the connection.
    pub instance: InstanceId,
}

/// Opens a connection without calling `Hello`.
///
/// # Panics
/// If it cannot connect.
pub async fn channel(node: &Node) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.endpoint())).expect("an address is a good endpoint");
    endpoint.connect().await.expect("the server accepts connections")
}

/// Returns a `Hello` request with the current protocol version.
pub fn hello(instance: InstanceId) -> v1::HelloRequest {
    v1::HelloRequest {
        major: PROTOCOL_MAJOR,
        minor: PROTOCOL_MINOR,
        instance_id: Bytes::copy_from_slice(&instance.0),
        ..Default::default()
    }
}

/// Returns the error detail of a failed call.
///
/// # Panics
/// If it has none.
pub fn detail(status: &tonic::Status) -> v1::ErrorDetail {
    convert::detail_from_status(status).unwrap_or_else(|| panic!("the error has no detail: {status:?}"))
}

impl Raw {
    /// Opens a connection and calls `Hello`.
    ///
    /// # Panics
    /// If the server refuses.
    pub async fn connect(node: &Node) -> Self {
        Self::connect_as(node, InstanceId(rand::random())).await
    }

    /// Opens a connection and calls `Hello` with this instance id.
    ///
    /// # Panics
    /// If the server refuses.
    pub async fn connect_as(node: &Node, instance: InstanceId) -> Self {
        let channel = channel(node).await;
        let mut blocks = BlocksClient::new(channel.clone()).max_decoding_message_size(64 << 20);
        blocks.hello(hello(instance)).await.expect("the server accepts a hello");
        Self { blocks, sessions: SessionsClient::new(channel), instance }
    }

    /// Opens a connection without calling `Hello`.
    pub async fn without_hello(node: &Node) -> Self {
        let channel = channel(node).await;
        Self {
            blocks: BlocksClient::new(channel.clone()),
            sessions: SessionsClient::new(channel),
            instance: InstanceId([0; 16]),
        }
    }

    /// Registers a namespace.
    ///
    /// # Panics
    /// If the server refuses.
    pub async fn namespace(&mut self, name: &str, layout: &KvLayout) -> Handle {
        let request = v1::RegisterNamespaceRequest {
            name: name.into(),
            layout: Some(convert::layout_to_proto(layout)),
            weights_id: "weights-1".into(),
            ..Default::default()
        };
        let reply = self.blocks.register_namespace(request).await.expect("the namespace is registered").into_inner();
        convert::handle_from_proto(reply.handle).expect("the server returns a handle")
    }

    /// Reserves one part of this size per key, for group 0 and rank 0.
    ///
    /// # Errors
    /// As the server replies.
    pub async fn reserve(
        &mut self,
        handle: Handle,
        keys: &[Bytes],
        bytes: u64,
    ) -> Result<v1::ReserveReply, tonic::Status> {
        self.reserve_as(handle, keys, bytes, Durability::Cached).await
    }

    async fn reserve_as(
        &mut self,
        handle: Handle,
        keys: &[Bytes],
        bytes: u64,
        durability: Durability,
    ) -> Result<v1::ReserveReply, tonic::Status> {
        let part = v1::PutPart { group: 0, rank: 0, length: bytes, value_layout: 0 };
        let blocks = keys.iter().map(|key| v1::PutBlock { key: key.clone(), parts: vec![part], token_ids: Vec::new() });
        let request = v1::ReserveRequest {
            handle: Some(convert::handle_to_proto(handle)),
            blocks: blocks.collect(),
            durability: convert::durability_to_proto(durability),
            ..Default::default()
        };
        Ok(self.blocks.reserve(request).await?.into_inner())
    }

    /// Reserves one part, and returns its reservation.
    ///
    /// # Panics
    /// If the server grants no slot.
    pub async fn slot(&mut self, handle: Handle, key: &Bytes, bytes: u64) -> u64 {
        let reply = self.reserve(handle, std::slice::from_ref(key), bytes).await.expect("a reserve succeeds");
        match slots(&reply)[..] {
            [id] => id,
            _ => panic!("the server granted no slot: {reply:?}"),
        }
    }

    /// Writes chunks `(reservation, offset, data)`.
    ///
    /// # Errors
    /// As the server replies.
    pub async fn write(&mut self, chunks: Vec<(u64, u64, Bytes)>) -> Result<v1::WriteReply, tonic::Status> {
        let chunks: Vec<_> = chunks
            .into_iter()
            .map(|(reservation_id, offset, data)| v1::WriteRequest { reservation_id, offset, data })
            .collect();
        Ok(self.blocks.write(tokio_stream::iter(chunks)).await?.into_inner())
    }

    /// Commits reservations, each with checksums or without.
    ///
    /// # Errors
    /// As the server replies.
    pub async fn commit(&mut self, parts: Vec<(u64, Vec<u32>)>) -> Result<v1::CommitReply, tonic::Status> {
        let parts = parts.into_iter().map(|(reservation_id, crc32)| v1::CommitPart { reservation_id, crc32 }).collect();
        Ok(self.blocks.commit(v1::CommitRequest { ctx: None, parts }).await?.into_inner())
    }

    /// Stores a part of group 0 and rank 0. Returns the reply to its commit. `None`: it was stored already.
    ///
    /// # Errors
    /// As the server replies.
    pub async fn put(
        &mut self,
        handle: Handle,
        key: &Bytes,
        data: &Bytes,
        durability: Durability,
    ) -> Result<Option<v1::CommitResult>, tonic::Status> {
        let reply = self.reserve_as(handle, std::slice::from_ref(key), data.len() as u64, durability).await?;
        if reply.lease_id != 0 {
            // The server has taken a lease on a block that was stored already.
            let release = v1::ReleaseRequest { lease_ids: vec![reply.lease_id], ..Default::default() };
            self.blocks.release(release).await?;
        }
        let [reservation_id] = slots(&reply)[..] else { return Ok(None) };
        if matches!(reply.answers[0].answer, Some(Answer::Slot(_))) {
            let chunks = (0..data.len()).step_by(CHUNK_BYTES);
            let chunk = |at: usize| data.slice(at..data.len().min(at + CHUNK_BYTES));
            self.write(chunks.map(|at| (reservation_id, at as u64, chunk(at))).collect()).await?;
        }
        let sums = ChunkSums::of(data).as_slice().to_vec();
        Ok(self.commit(vec![(reservation_id, sums)]).await?.results.pop())
    }

    /// Reads whole parts of group 0 and rank 0. `None`: the part is missing.
    ///
    /// # Errors
    /// As the server replies.
    pub async fn get(&mut self, handle: Handle, keys: &[Bytes]) -> Result<Vec<Option<Vec<u8>>>, tonic::Status> {
        let request = v1::GetRequest {
            handle: Some(convert::handle_to_proto(handle)),
            items: keys.iter().map(|key| v1::GetItem { key: key.clone(), ..Default::default() }).collect(),
            ..Default::default()
        };
        let mut replies = self.blocks.get(request).await?.into_inner();
        let mut blocks = vec![None; keys.len()];
        while let Some(reply) = replies.message().await? {
            if reply.status == v1::PartStatus::Hit as i32 {
                blocks[reply.item as usize].get_or_insert_with(Vec::new).extend_from_slice(&reply.data);
            }
        }
        Ok(blocks)
    }
}

/// Returns the reservations that a reserve has granted.
pub fn slots(reply: &v1::ReserveReply) -> Vec<u64> {
    reply
        .answers
        .iter()
        .filter_map(|a| match &a.answer {
            Some(Answer::Slot(slot) | Answer::Upgrade(slot)) => Some(slot.reservation_id),
            _ => None,
        })
        .collect()
}
