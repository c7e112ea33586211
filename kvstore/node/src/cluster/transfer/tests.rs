use bytes::BytesMut;
use kvkeep_core::size::ByteSize;
use kvkeep_core::{ChunkSums, GroupId, Key, NamespaceId, RankId, WeightsVersion};
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tiers::io::IoBuf;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::{frame, stream};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use super::*;
use crate::clients::connection::Instances;
use crate::config::Config;
use crate::node::Node;

async fn open_node(folder: &tempfile::TempDir) -> Arc<Node> {
    let mut config = Config { data_dir: folder.path().join("data"), ..Config::default() };
    config.dram.dir = folder.path().join("arena");
    config.dram.bytes = ByteSize::mib(64);
    config.nvme.bytes = ByteSize::mib(128);
    config.nvme.keep_free_bytes = ByteSize::mib(1);
    let instances = Instances::new(config.listen.max_connections, config.instance_grace());
    let opening = tokio::task::spawn_blocking(move || Node::open(config.resolve().unwrap(), instances));
    opening.await.unwrap().unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn the_miss_of_one_node_is_not_taken_for_the_answer_of_another() {
    let folder = tempfile::tempdir().unwrap();
    let node = open_node(&folder).await;
    let read = whole(PartId { digest: Digest::from_bytes([1; 16]), group: GroupId(0), rank: RankId(0) });
    let (answer, answered) = oneshot::channel();
    let from_empty_node = node.blocks.fetch_from_peer(&read, || answered.map(Result::unwrap));
    let from_dead_node =
        node.blocks.fetch_from_peer(&read, || async { ReadOutcome::No(PartStatus::Miss, MissReason::Unreachable) });
    let mut both = Box::pin(futures_util::future::join(from_empty_node, from_dead_node));
    assert!((&mut both).now_or_never().is_none());

    answer.send(ReadOutcome::No(PartStatus::Miss, MissReason::NeverStored)).unwrap();
    let (empty, dead) = both.await;
    assert!(matches!(empty, Fetched::No(_, MissReason::NeverStored)));
    assert!(matches!(dead, Fetched::No(_, MissReason::Unreachable)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_in_a_clients_memory_does_not_wait_for_one_that_needs_a_slot() {
    let folder = tempfile::tempdir().unwrap();
    let node = open_node(&folder).await;

    // The other node sends only the first part.
    let (own, mut other) = UnixStream::pair().unwrap();
    let key = b"key";
    let bytes = [7; 4096];
    let reply = v1::GetReply {
        status: v1::PartStatus::Hit.into(),
        last: true,
        part_bytes: bytes.len() as u64,
        version: 1,
        crc32: ChunkSums::of(&bytes).as_slice().to_vec(),
        stored: Some(v1::StoredPart { key: Bytes::from_static(key), ..Default::default() }),
        ..Default::default()
    };
    let envelope = v1::Envelope { call: 1, message: Some(Message::GetReply(reply)), ..Default::default() };
    let mut head = BytesMut::new();
    frame::encode(&envelope, bytes.len(), &mut head);
    other.write_all(&[&head[..], &bytes].concat()).await.unwrap();

    let handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };
    let id = PartId { digest: Digest::from_bytes([1; 16]), group: GroupId(0), rank: RankId(0) };
    let memory = ClientMemory { buffer: IoBuf::alloc(bytes.len()), cancel_flag: None };
    let (done, arrival) = oneshot::channel();
    let (later, _waiting) = oneshot::channel();
    let mut parts = vec![
        WantedPart { handle, id, span: None, why: PartUse::Relay(Key::new(key).ok(), Some(memory)), done },
        WantedPart { handle, id, span: None, why: PartUse::Store(TransferReason::Get), done: later },
    ];
    let (read, write) = stream::unix(own);
    let mut connection = CallConnection::new(FrameReader::new(read), write, kvkeep_waiting::patience());
    tokio::select! {
        biased;
        _ = read_parts(&node.blocks, &[], &mut connection, TenantId(1), &mut parts, None) => panic!("the call has ended first"),
        arrival = arrival => assert!(matches!(arrival, Ok(Arrival::Relayed(_, None)))),
    }
}
