//! Clients of KVKeep 0.1 are asked to upgrade. The tests send what its programs send, in today's messages with the same numbers.

use kvkeep_client::convert;
use kvkeep_core::InstanceId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::blocks_client::BlocksClient;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::{Node, Options, layouts};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::Endpoint;

fn assert_upgrade<T: std::fmt::Debug>(reply: Result<T, tonic::Status>) {
    let status = reply.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    assert!(status.message().contains("upgrade the kvkeep package"), "{status}");
}

#[tokio::test]
async fn old_programs_are_refused_by_their_name_and_others_with_this_version_are_served() {
    let node = Node::start(Options::default());
    let mut blocks = BlocksClient::new(raw::channel(&node).await);
    let hello = |client: &str| v1::HelloRequest { client: client.into(), ..raw::hello(InstanceId([1; 16])) };
    for name in ["kvkeepctl/0.1.0", "kvkeep-python/0.1.0", "kvkeep-client/0.1.0", "kvkeep-bench/0.1.0"] {
        assert_upgrade(blocks.hello(hello(name)).await);
    }
    blocks.hello(hello("my-router/0.1.0")).await.unwrap();
}

#[tokio::test]
async fn old_requests_of_stock_grpc_are_refused_and_reserve_nothing() {
    let node = Node::start(Options::default());
    let mut grpc = Raw::connect(&node).await;
    let handle = Some(convert::handle_to_proto(grpc.namespace("test", &layouts::any_size(4096)).await));
    let parts = vec![v1::PutPart { length: 4096, ..Default::default() }];
    let blocks = vec![v1::PutBlock { key: "key".into(), parts, ..Default::default() }];
    let reserve = v1::ReserveRequest { handle, blocks, ..Default::default() };
    // CLASS_DURABLE, and then CLASS_CACHE with FIDELITY_EXACT and RETENTION_KEEP.
    assert_upgrade(grpc.blocks.reserve(v1::ReserveRequest { durability: 3, ..reserve.clone() }).await);
    let cached = v1::ReserveRequest { durability: 1, retention: 1, max_bytes: 2, ..reserve.clone() };
    assert_upgrade(grpc.blocks.reserve(cached).await);
    assert_upgrade(grpc.blocks.get(v1::GetRequest { handle, chunk_bytes: 1, ..Default::default() }).await);
    assert_upgrade(grpc.sessions.open(v1::OpenSessionRequest { durability: 3, ..Default::default() }).await);
    assert_upgrade(grpc.sessions.list(v1::ListSessionsRequest { durability: 3, ..Default::default() }).await);
    let mut any = tonic::client::Grpc::new(raw::channel(&node).await);
    for method in ["Match", "RegisterFormat", "AdvanceRevision"] {
        any.ready().await.unwrap();
        let path = format!("/kvkeep.v1.Blocks/{method}").parse().unwrap();
        assert_upgrade(any.unary::<(), (), _>(tonic::Request::new(()), path, tonic_prost::ProstCodec::default()).await);
    }
    assert_eq!(raw::slots(grpc.blocks.reserve(reserve).await.unwrap().get_ref()).len(), 1);
}

/// The one member of the envelope of 0.1 that matters here.
#[derive(Clone, PartialEq, prost::Message)]
struct OldEnvelope {
    #[prost(message, optional, tag = "38")]
    unregister_region: Option<v1::UnregisterRegionRequest>,
}

#[tokio::test]
async fn an_old_connector_cannot_use_the_block_protocol_and_is_refused_on_grpc() {
    let node = Node::start(Options::default());
    let hello = v1::HelloRequest { client: "vllm tier".into(), ..raw::hello(InstanceId([1; 16])) };
    let endpoint = Endpoint::from_shared(format!("http://{}", node.endpoint())).unwrap();
    let mut grpc = BlocksClient::new(endpoint.user_agent("vllm tier").unwrap().connect().await.unwrap());
    let port = grpc.hello(hello.clone()).await.unwrap().into_inner().block_port;

    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port as u16)).await.unwrap();
    let envelope = v1::Envelope { call: 1, end: true, message: Some(Message::Hello(hello)), ..Default::default() };
    stream.write_u64_le(envelope.encoded_len() as u64).await.unwrap();
    stream.write_all(&envelope.encode_to_vec()).await.unwrap();
    let mut reply = vec![0; stream.read_u64_le().await.unwrap() as usize];
    stream.read_exact(&mut reply).await.unwrap();
    assert!(matches!(v1::Envelope::decode(&reply[..]).unwrap().message, Some(Message::HelloReply(_))));
    OldEnvelope::decode(&reply[..]).unwrap_err();

    let ctx = v1::CallContext { deadline_ms: 100, info: Some(Default::default()), ..Default::default() };
    let release = v1::ReleaseRequest { ctx: Some(ctx), ..Default::default() };
    assert_upgrade(grpc.release(release.clone()).await);
    Raw::connect(&node).await.blocks.release(release).await.expect("a stock client may release nothing");
}
