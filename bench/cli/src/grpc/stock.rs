//! A standard gRPC client: the generated tonic client, without the SDK.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use kvkeep_client::convert::layout_to_proto;
use kvkeep_client::proto;
use kvkeep_client::proto::blocks_client::BlocksClient;
use kvkeep_client::proto::part_answer::Answer;
use kvkeep_core::KvLayout;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::{CHUNK_BYTES, CONNECTION_WINDOW_BYTES, FRAME_BYTES, MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};

/// Maximum number of reserves for one put, while the server frees memory.
const MAX_RESERVES: u32 = 200;

/// A connection to one of the two services.
#[derive(Clone)]
pub struct Stock {
    client: BlocksClient<Channel>,
    handle: Option<proto::Handle>,
}

impl Stock {
    /// Connects.
    pub async fn connect(endpoint: &str) -> anyhow::Result<Self> {
        let channel = Endpoint::from_shared(endpoint.to_owned())?
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .connect()
            .await
            .with_context(|| format!("connect to {endpoint}"))?;
        let client = BlocksClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Ok(Self { client, handle: None })
    }

    /// Sends `Hello` and registers a namespace, which KVKeep requires.
    pub async fn greet(&mut self, name: &str, layout: &KvLayout) -> anyhow::Result<()> {
        let hello = proto::HelloRequest {
            major: 1,
            instance_id: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
            client: "stock tonic".into(),
            ..proto::HelloRequest::default()
        };
        self.client.hello(hello).await.context("hello")?;
        let register = proto::RegisterNamespaceRequest {
            ctx: Some(proto::CallContext::default()),
            name: name.into(),
            layout: Some(layout_to_proto(layout)),
            weights_id: "generated".into(),
            ..Default::default()
        };
        let reply = self.client.register_namespace(register).await.context("register_namespace")?;
        self.handle = reply.into_inner().handle;
        Ok(())
    }

    /// Starts a get of whole parts. The caller reads the reply.
    pub async fn ask(&mut self, keys: &[Bytes]) -> anyhow::Result<Streaming<proto::GetReply>> {
        let items = keys.iter().map(|key| proto::GetItem { key: key.clone(), ..proto::GetItem::default() });
        let request = proto::GetRequest {
            ctx: Some(proto::CallContext::default()),
            handle: self.handle,
            items: items.collect(),
            chunk_bytes: CHUNK_BYTES as u32,
            ..proto::GetRequest::default()
        };
        Ok(self.client.get(request).await.context("get")?.into_inner())
    }

    /// Gets whole parts. Returns the number of payload bytes. It is an error if a part is missing.
    pub async fn get(&mut self, keys: &[Bytes], part_bytes: usize) -> anyhow::Result<u64> {
        let mut stream = self.ask(keys).await?;
        let (mut bytes, mut items) = (0, 0);
        while let Some(reply) = stream.message().await.context("get")? {
            ensure!(reply.status() == proto::PartStatus::Hit, "item {}: {:?}", reply.item, reply.status());
            bytes += reply.data.len() as u64;
            items += usize::from(reply.last);
        }
        ensure!(items == keys.len() && bytes == (keys.len() * part_bytes) as u64, "a get came back short");
        Ok(bytes)
    }

    /// Writes bytes to the minimal service.
    pub async fn write(&mut self, blocks: &[(u64, Bytes)]) -> anyhow::Result<u64> {
        let chunks: Vec<_> = blocks.iter().flat_map(|(id, data)| chunks(*id, data)).collect();
        let reply = self.client.write(tokio_stream::iter(chunks)).await.context("write")?.into_inner();
        let landed: u64 = reply.results.iter().map(|r| r.bytes).sum();
        if let Some(error) = reply.results.iter().find_map(|r| r.error.as_ref()) {
            bail!("write: {}: {}", error.kind, error.message);
        }
        let sent = blocks.iter().map(|(_, d)| d.len() as u64).sum::<u64>();
        ensure!(landed == sent, "{landed} of {sent} bytes landed");
        Ok(sent)
    }

    /// Puts parts: reserve, write and commit. Parts that are stored already are not sent.
    pub async fn put(&mut self, blocks: &[(Bytes, Bytes)]) -> anyhow::Result<u64> {
        let mut done = 0;
        for _ in 0..MAX_RESERVES {
            done += self.put_prefix(&blocks[done..]).await?;
            if done == blocks.len() {
                return Ok(blocks.iter().map(|(_, d)| d.len() as u64).sum());
            }
        }
        bail!("the server granted {done} of {} blocks", blocks.len())
    }

    async fn put_prefix(&mut self, parts: &[(Bytes, Bytes)]) -> anyhow::Result<usize> {
        let block = |(key, data): &(Bytes, Bytes)| proto::PutBlock {
            key: key.clone(),
            parts: vec![proto::PutPart { group: 0, rank: 0, length: data.len() as u64, value_layout: 0 }],
            token_ids: Vec::new(),
        };
        let reserve = proto::ReserveRequest {
            ctx: Some(proto::CallContext::default()),
            handle: self.handle,
            blocks: parts.iter().map(block).collect(),
            unordered: true,
            durability: proto::Durability::Cached as i32,
            ..proto::ReserveRequest::default()
        };
        let reply = self.client.reserve(reserve).await.context("reserve")?.into_inner();
        let mut writes = Vec::with_capacity(parts.len());
        let mut taken = 0;
        for (answer, (_, data)) in reply.answers.iter().zip(parts) {
            match &answer.answer {
                Some(Answer::Present(_)) => {}
                Some(Answer::Slot(slot)) => writes.push((slot.reservation_id, data.clone())),
                Some(Answer::Refused(e)) if e.retryable => {
                    let pause = Duration::from_millis(e.retry_after_ms.clamp(1, 100).into());
                    tokio::time::sleep(pause).await;
                    break;
                }
                Some(Answer::Refused(e)) => bail!("reserve: {}: {}", e.kind, e.message),
                other => bail!("reserve: unexpected answer {other:?}"),
            }
            taken += 1;
        }
        if !writes.is_empty() {
            self.write(&writes).await?;
            let parts = writes.iter().map(|(id, _)| proto::CommitPart { reservation_id: *id, crc32: Vec::new() });
            let commit = proto::CommitRequest { ctx: Some(proto::CallContext::default()), parts: parts.collect() };
            let reply = self.client.commit(commit).await.context("commit")?.into_inner();
            if let Some(error) = reply.results.iter().find_map(|r| r.error.as_ref()) {
                bail!("commit: {}: {}", error.kind, error.message);
            }
        }
        Ok(taken)
    }
}

fn chunks(reservation_id: u64, data: &Bytes) -> impl Iterator<Item = proto::WriteRequest> + use<> {
    let data = data.clone();
    (0..data.len()).step_by(CHUNK_BYTES).map(move |from| proto::WriteRequest {
        reservation_id,
        offset: from as u64,
        data: data.slice(from..data.len().min(from + CHUNK_BYTES)),
    })
}
