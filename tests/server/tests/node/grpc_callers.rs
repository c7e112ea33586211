//! Each gRPC call has the rights of its own caller, whoever else uses its connection.

use std::time::Duration;

use kvkeep_client::{Call, convert};
use kvkeep_core::Durability;
use kvkeep_core::access::TokenHash;
use kvkeep_proto::v1::admin_client::AdminClient;
use kvkeep_proto::v1::blocks_client::BlocksClient;
use kvkeep_proto::{INSTANCE_KEY, TENANT_KEY, v1};
use kvkeep_tests::node::address_to_keep;
use kvkeep_tests::{Node, Options, layouts, payload, raw};
use kvkeep_waiting::{eventually, in_time};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use super::access::{READER, ROOT, SCRAPER, WRITER, hello, options, token};

type Metadata<'a> = &'a [(&'static str, &'a str)];

fn request<T>(token: &str, metadata: Metadata<'_>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("bEaReR {token}").parse().unwrap());
    }
    for (key, value) in metadata {
        request.metadata_mut().append(*key, value.parse().unwrap());
    }
    request
}

/// Makes a call that only administrators may make.
async fn status(channel: &Channel, token: &str, metadata: Metadata<'_>) -> Code {
    let reply = AdminClient::new(channel.clone()).status(request(token, metadata, v1::StatusRequest::default())).await;
    reply.map_or_else(|status| status.code(), |_| Code::Ok)
}

async fn greeted(channel: Channel, token: &str) -> Channel {
    BlocksClient::new(channel.clone()).hello(hello(token)).await.unwrap();
    channel
}

fn strict() -> Options {
    Options { arguments: vec!["--require-call-tokens".into()], ..options() }
}

/// Stores a block of the tenant `acme`, and returns the request for a lease on it.
async fn stored(node: &Node) -> v1::LeaseRequest {
    let ns = super::namespace(&node.client_with(|c| c.token = Some(WRITER.into())).await, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 1);
    super::store(&ns, &keys, 4096, Durability::Durable).await;
    v1::LeaseRequest { handle: Some(convert::handle_to_proto(ns.handle)), keys, ttl_ms: 60_000, ..Default::default() }
}

#[tokio::test]
async fn a_call_runs_under_its_own_token_with_or_without_a_hello() {
    let node = Node::start(options());
    for says_hello in [false, true] {
        let channel = raw::channel(&node).await;
        let channel = &if says_hello { greeted(channel, ROOT).await } else { channel };
        assert_eq!(status(channel, ROOT, &[]).await, Code::Ok);
        assert_eq!(status(channel, WRITER, &[]).await, Code::PermissionDenied);
        assert_eq!(status(channel, SCRAPER, &[]).await, Code::PermissionDenied);
        assert_eq!(status(channel, "wrong", &[]).await, Code::Unauthenticated);
        assert_eq!(status(channel, ROOT, &[("authorization", "Bearer second")]).await, Code::Unauthenticated);
        assert_eq!(status(channel, "", &[("authorization", ROOT)]).await, Code::Unauthenticated);
        assert_eq!(status(channel, ROOT, &[(INSTANCE_KEY, "short")]).await, Code::InvalidArgument);
        assert_eq!(status(channel, ROOT, &[]).await, Code::Ok);
    }
}

#[tokio::test]
async fn a_call_without_a_token_inherits_only_until_another_caller_or_a_proxy_shows() {
    let node = Node::start(options());
    let before = BlocksClient::new(raw::channel(&node).await).stats(v1::StatsRequest::default()).await.unwrap_err();
    assert_eq!((before.code(), &*raw::detail(&before).kind), (Code::FailedPrecondition, convert::HELLO_REQUIRED));
    let signs: [(&str, Metadata<'_>); 5] = [
        (READER, &[]),
        ("wrong", &[]),
        ("", &[("authorization", "Basic abc")]),
        ("", &[("x-forwarded-for", "::1")]),
        (ROOT, &[("via", "2 proxy")]),
    ];
    for (token, metadata) in signs {
        let channel = greeted(raw::channel(&node).await, ROOT).await;
        assert_eq!(status(&channel, ROOT, &[]).await, Code::Ok);
        assert_eq!(status(&channel, "", &[]).await, Code::Ok);
        assert_eq!(status(&channel, token, metadata).await == Code::Ok, token == ROOT);
        assert_eq!(status(&channel, "", &[]).await, Code::Unauthenticated, "after {token} {metadata:?}");
    }
    let channel = greeted(raw::channel(&node).await, ROOT).await;
    BlocksClient::new(channel.clone()).hello(hello(READER)).await.unwrap_err();
    assert_eq!(status(&channel, "", &[]).await, Code::Unauthenticated, "after another client's hello");
}

#[tokio::test]
async fn the_setting_forbids_inheriting_and_the_sdk_keeps_its_tenant_across_a_restart() {
    let mut node = Node::start(Options { listen: address_to_keep(), ..strict() });
    let channel = greeted(raw::channel(&node).await, ROOT).await;
    assert_eq!(status(&channel, "", &[]).await, Code::Unauthenticated);
    let handle = convert::handle_from_proto(stored(&node).await.handle).unwrap();
    let admin = node.client_with(|c| (c.token, c.tenant) = (Some(ROOT.into()), Some("acme".into()))).await;
    node.kill();
    node.restart();
    admin.attach(handle).note("of-acme", None, &Call::default()).await.unwrap();
    assert_eq!(admin.counters().restarts, 1);
}

#[tokio::test]
async fn a_client_that_has_shown_a_token_never_becomes_the_user_of_the_socket() {
    for (options, without_hello) in [(options(), Code::FailedPrecondition), (strict(), Code::Ok)] {
        let node = Node::start(options);
        let socket =
            Endpoint::from_shared(format!("unix://{}", node.data_dir().join("kvkeepd.sock").display())).unwrap();
        let connect = async || socket.connect().await.unwrap();
        assert_eq!(status(&connect().await, "", &[]).await, without_hello);
        assert_eq!(status(&greeted(connect().await, "").await, "", &[]).await, Code::Ok);
        assert_eq!(status(&greeted(connect().await, "").await, "", &[("via", "2 proxy")]).await, Code::Unauthenticated);
        let channel = greeted(connect().await, READER).await;
        assert_ne!(status(&channel, "", &[]).await, Code::Ok);
        assert_eq!(status(&channel, WRITER, &[]).await, Code::PermissionDenied);
        assert_eq!(status(&channel, "", &[]).await, Code::Unauthenticated);
    }
}

#[tokio::test]
async fn a_released_sdk_is_asked_for_the_hello_that_names_its_tenant() {
    let node = Node::start(strict());
    let lease = v1::LeaseRequest { ctx: Some(convert::context_to_proto(&Default::default())), ..stored(&node).await };
    let endpoint = Endpoint::from_shared(format!("http://{}", node.endpoint())).unwrap();
    let mut sdk = BlocksClient::new(endpoint.user_agent("kvkeepctl/0.4.0").unwrap().connect().await.unwrap());
    let refused = sdk.lease(request(ROOT, &[], lease.clone())).await.unwrap_err();
    assert_eq!(raw::detail(&refused).kind, convert::HELLO_REQUIRED);
    sdk.hello(request(ROOT, &[], v1::HelloRequest { tenant: "acme".into(), ..hello(ROOT) })).await.unwrap();
    assert_eq!(sdk.lease(request(ROOT, &[], lease)).await.unwrap().into_inner().lease.unwrap().blocks, 1);
}

#[tokio::test]
async fn a_lease_belongs_to_its_tenant_or_instance_and_outlives_its_connection() {
    let node = Node::start(Options { limits: "instance_grace_ms = 1\n".into(), ..options() });
    let take = stored(&node).await;
    let lease = async |token: &str, metadata: Metadata<'_>, lease_id| {
        let message = request(token, metadata, v1::LeaseRequest { lease_id, ..take.clone() });
        let reply = BlocksClient::new(raw::channel(&node).await).lease(message).await;
        reply.map(|reply| reply.into_inner().lease.unwrap().lease_id).map_err(|status| status.code())
    };
    let engine = [(INSTANCE_KEY, "000102030405060708090a0b0c0d0e0F")];
    let of_tenant = lease(WRITER, &[], 0).await.unwrap();
    let of_engine = lease(WRITER, &engine, 0).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(lease(READER, &[], of_tenant).await, Ok(of_tenant));
    assert_eq!(lease(WRITER, &engine, of_engine).await, Ok(of_engine));
    assert_eq!(lease(WRITER, &[], of_engine).await, Err(Code::FailedPrecondition));
    assert_eq!(lease(ROOT, &[], of_tenant).await, Err(Code::FailedPrecondition));
    assert_eq!(lease(ROOT, &engine, of_engine).await, Err(Code::Aborted));
    assert_eq!(lease(ROOT, &[(TENANT_KEY, "ac%6De")], of_tenant).await, Ok(of_tenant));
    assert_eq!(lease(WRITER, &[(TENANT_KEY, "ops")], 0).await, Err(Code::PermissionDenied));
}

#[tokio::test]
async fn the_hello_of_a_released_client_takes_no_lease_from_a_neighbour_with_its_token() {
    let node = Node::start(options());
    let take = stored(&node).await;
    let mut blocks = BlocksClient::new(raw::channel(&node).await);
    let lease = blocks.lease(request(WRITER, &[], take)).await.unwrap().into_inner().lease.unwrap();
    blocks.hello(hello(WRITER)).await.unwrap();
    let release = v1::ReleaseRequest { lease_ids: vec![lease.lease_id], ..Default::default() };
    assert_eq!(blocks.release(request(WRITER, &[], release)).await.unwrap().into_inner().released, 1);
}

#[tokio::test]
async fn a_revocation_ends_the_streams_of_its_token_and_no_others_on_their_connection() {
    let node = Node::start(options());
    let new = v1::WatchEventsRequest::default();
    let mut blocks = BlocksClient::new(raw::channel(&node).await);
    let mut kept = blocks.watch_events(request(WRITER, &[], new.clone())).await.unwrap().into_inner();
    let mut revoked = blocks.watch_events(request(READER, &[], new)).await.unwrap().into_inner();
    let upload = blocks.put(request(ROOT, &[], futures_util::stream::pending()));
    let revoke = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        token(&node, &["hash"]);
        for secret in [READER, ROOT] {
            token(&node, &["remove", &TokenHash::of(secret.as_bytes()).id()]);
        }
        in_time("the stream of a revoked token ends", revoked.message()).await
    };
    let (upload, watch) = tokio::join!(upload, revoke);
    assert_eq!([upload.unwrap_err().code(), watch.unwrap_err().code()], [Code::Unauthenticated; 2]);
    let key = stored(&node).await.keys.remove(0);
    assert_eq!(kept.message().await.unwrap().unwrap().events[0].key, key);
}

#[tokio::test]
async fn a_stream_learns_of_a_revocation_that_also_closes_its_connection() {
    let node = Node::start(options());
    let mut blocks = BlocksClient::new(raw::channel(&node).await);
    blocks.hello(request("", &[], hello(READER))).await.unwrap();
    let mut events = blocks.watch_events(request(READER, &[], Default::default())).await.unwrap().into_inner();
    token(&node, &["hash"]);
    token(&node, &["remove", &TokenHash::of(READER.as_bytes()).id()]);
    let end = in_time("the stream of a revoked token ends", events.message()).await;
    assert_eq!(end.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn a_watch_ends_as_unavailable_when_its_server_stops() {
    let mut node = Node::start(options());
    let mut blocks = BlocksClient::new(raw::channel(&node).await);
    blocks.hello(request(READER, &[], hello(""))).await.unwrap();
    let mut events = blocks.watch_events(request(READER, &[], Default::default())).await.unwrap().into_inner();
    node.terminate().await;
    assert_eq!(events.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn refused_calls_and_revoked_tokens_keep_no_connection_open() {
    let node = Node::start(options());
    let open = async || {
        let stats =
            BlocksClient::new(raw::channel(&node).await).stats(request(ROOT, &[], v1::StatsRequest::default())).await;
        stats.unwrap().into_inner().counters["kvkeep_connections"]
    };
    let mut channels = Vec::new();
    for token in ["", "wrong", SCRAPER, READER] {
        let channel = raw::channel(&node).await;
        assert_ne!(status(&channel, token, &[]).await, Code::Ok);
        channels.push(channel);
    }
    assert!(open().await > 1);
    token(&node, &["hash"]);
    token(&node, &["remove", &TokenHash::of(READER.as_bytes()).id()]);
    eventually("only the administrator's connection is open", async || open().await == 1).await;
}
