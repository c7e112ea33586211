//! Calls whose reply comes too late, or never. What they have taken must end although their client lives on.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use kvkeep_client::sessions::{Append, OpenSession, Restore};
use kvkeep_client::{Call, LookupQuery, Namespace, Transport, TransportPreference, convert};
use kvkeep_core::{Durability, InstanceId, RequestId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::raw_block::RawBlock;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::eventually;

const BYTES: usize = 64 << 10;
const TTL: Duration = Duration::from_secs(600);
const BRIEF: Duration = Duration::from_millis(100);

/// A server on which nothing expires during a test, with four stored blocks.
struct Setup {
    node: Node,
    observer: Namespace,
    keys: Vec<Bytes>,
}

impl Setup {
    async fn new() -> Self {
        Self::with_limits("reservation_ms = 600000\nmax_lease_ttl_ms = 600000\ninstance_grace_ms = 600000\n").await
    }

    async fn with_limits(limits: &str) -> Self {
        let node = Node::start(Options { limits: limits.into(), ..Options::default() });
        let observer = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
        let keys = payload::prefix(1, 4);
        super::store(&observer, &keys, BYTES, Durability::Cached).await;
        Self { node, observer, keys }
    }

    /// Returns how many requests of this kind the server has served.
    async fn served(&self, request: &str) -> u64 {
        let status = self.observer.client().admin().status(&Call::default()).await.unwrap();
        status.durations.iter().filter(|kind| kind.request == request).flat_map(|kind| &kind.counts).sum()
    }

    async fn wait_until_served(&self, request: &str, count: u64) {
        let is_served = async || Some(self.served(request).await).filter(|served| *served >= count).ok_or(request);
        eventually("the server has served the call", is_served).await;
    }

    async fn leases(&self) -> u32 {
        self.observer.client().stats(&Call::default()).await.unwrap().leases
    }

    async fn nothing_is_held(&self, what: &str) {
        leaks::wait_for_stats(self.observer.client(), what, |stats| {
            (stats.leases, stats.reservations, stats.counters["kvkeep_mapped_bytes"]) == (0, 0, 0)
        })
        .await;
    }

    fn lookup(&self, request_id: &'static str) -> v1::LookupRequest {
        let query = v1::LookupQuery {
            request_id: request_id.into(),
            handle: Some(convert::handle_to_proto(self.observer.handle)),
            keys: self.keys.clone(),
            lease: Some(v1::LeaseOptions { ttl_ms: convert::millis_to_proto(TTL) }),
            ..Default::default()
        };
        v1::LookupRequest { ctx: None, queries: vec![query] }
    }

    /// Returns a connection of one instance, and its id. Its next call has the number 2.
    async fn connection(&self) -> (RawBlock, u64) {
        let mut block = RawBlock::tcp(&self.node).await;
        let reply = block.call(Message::Hello(raw::hello(InstanceId([7; 16])))).await.unwrap();
        let Some(Message::HelloReply(hello)) = reply.message else { panic!("{reply:?}") };
        (block, hello.connection_id)
    }

    async fn report(&self, connection_id: u64, call: u64) {
        let abandoned_calls = vec![v1::AbandonedCall { connection_id, call }];
        let release = Message::Release(v1::ReleaseRequest { abandoned_calls, ..Default::default() });
        assert_eq!(self.connection().await.0.call(release).await.unwrap().error, None);
    }
}

/// Begins one of the calls that take something. Returns the name of its first request.
fn taking_call<'a>(
    kind: u64,
    ns: &'a Namespace,
    stored: &'a [Bytes],
    call: &'a Call,
) -> (&'static str, LocalBoxFuture<'a, ()>) {
    let request_id = RequestId::new(if kind == 0 { b"" } else { b"a request" }).unwrap();
    let query = LookupQuery { request_id, ..LookupQuery::of(stored.to_vec()).leased(TTL) };
    // The first put fits into a single frame. Both lease the blocks that are present.
    let keys = [stored, &payload::prefix(rand::random(), if kind == 4 { 2 } else { 32 })].concat();
    let put = super::put_of(&keys, BYTES, Durability::Cached);
    match kind {
        0 | 1 => ("lookup", async move { drop(ns.lookup(&query, call).await) }.boxed_local()),
        2 => ("lookup", async move { drop(ns.lookup_mapped(&query, call).await) }.boxed_local()),
        3 => ("lease", ns.lease(stored, Some(TTL), call).map(drop).boxed_local()),
        _ => ("reserve", async move { drop(ns.put(&put, call).await) }.boxed_local()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_late_or_cancelled_while_the_server_pauses_leave_nothing_behind() {
    let setup = Setup::new().await;
    for transport in [Transport::Socket, Transport::Port] {
        for (kind, is_cancelled) in (0..6).flat_map(|kind| [(kind, false), (kind, true)]) {
            let client = setup.node.client_with(|config| config.transport = TransportPreference::Only(transport)).await;
            let ns = client.attach(setup.observer.handle);
            let call = Call::default().within(if is_cancelled { TTL } else { BRIEF });
            let (request, calling) = taking_call(kind, &ns, &setup.keys, &call);
            // The block protocol does not count its requests for leases, so a round trip has to do.
            let request = if request == "lease" { None } else { Some((request, setup.served(request).await)) };
            setup.node.pause();
            let _ = tokio::time::timeout(if is_cancelled { BRIEF } else { TTL }, calling).await;
            setup.node.resume();
            match request {
                Some((request, before)) => setup.wait_until_served(request, before + 1).await,
                None => drop(client.ping().await),
            }
            setup.nothing_is_held(&format!("call {kind} over {transport:?}, cancelled: {is_cancelled}")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_is_repeated_after_the_server_was_unreachable() {
    let setup = Setup::new().await;
    let client = setup.node.client_with(|config| config.liveness_timeout = Duration::from_secs(1)).await;
    let ns = client.attach(setup.observer.handle);
    let query = LookupQuery::of(setup.keys.clone()).leased(TTL);
    let leased = async || ns.lookup_mapped(&query, &Call::default()).await.unwrap().found.lease_id().ok_or("a miss");
    let lease = eventually("a lease", leased).await;
    let other = eventually("another lease", leased).await;
    setup.node.pause();
    client.ping().await.unwrap_err();
    client.post_release(lease, &Call::default()).await;
    let releasing = LookupQuery { release: Some(other), ..LookupQuery::default() };
    ns.lookup(&releasing, &Call::default()).await.unwrap_err();
    setup.node.resume();
    setup.nothing_is_held("the leases and their pins end").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_release_does_not_end_the_next_lease_of_its_request() {
    let setup = Setup::new().await;
    let client = setup.node.client_with(|config| config.liveness_timeout = Duration::from_secs(1)).await;
    let ns = client.attach(setup.observer.handle);
    let request_id = RequestId::new(b"a request").unwrap();
    let query = LookupQuery { request_id: request_id.clone(), ..LookupQuery::of(setup.keys.clone()).leased(TTL) };
    let lease = async || ns.lookup_mapped(&query, &Call::default()).await.unwrap().found.lease_id().ok_or("a miss");
    let first = eventually("the first lease", lease).await;
    // With no time, the release is not sent, and is left to the background.
    client.release(&[], &[request_id], &Call::default().within(Duration::ZERO)).await.unwrap_err();
    let second = eventually("the second lease", lease).await;
    assert_ne!(first, second);
    assert_eq!(setup.leases().await, 1);
}

#[tokio::test]
async fn a_reported_call_loses_its_lease_whether_the_report_follows_or_overtakes_it() {
    let setup = Setup::new().await;
    let (mut cut_off, id) = setup.connection().await;
    cut_off.call(Message::Lookup(setup.lookup(""))).await.unwrap();
    drop(cut_off);
    setup.report(id, 3).await;
    assert_eq!(setup.leases().await, 1, "the client has used the reply to call 2");
    setup.report(id, 2).await;
    assert_eq!(setup.leases().await, 0);

    let (mut slow, id) = setup.connection().await;
    setup.report(id, 2).await;
    slow.send(Message::Lookup(setup.lookup("")), &[], None).await.unwrap();
    let next = slow.call(Message::Heartbeat(v1::Heartbeat {})).await.unwrap();
    assert_eq!((next.call, setup.served("lookup").await, setup.leases().await), (3, 2, 0));
}

#[tokio::test]
async fn the_lease_of_a_request_ends_only_if_all_its_calls_are_reported() {
    let setup = Setup::new().await;
    let (mut first, first_id) = setup.connection().await;
    let (mut second, second_id) = setup.connection().await;
    first.call(Message::Lookup(setup.lookup("a"))).await.unwrap();
    second.call(Message::Lookup(setup.lookup("a"))).await.unwrap();
    setup.report(first_id, 2).await;
    assert_eq!(setup.leases().await, 1);
    setup.report(second_id, 2).await;
    assert_eq!(setup.leases().await, 0);

    first.call(Message::Lookup(setup.lookup("b"))).await.unwrap();
    // This request proves that the first reply has arrived.
    first.call(Message::Lookup(setup.lookup("b"))).await.unwrap();
    setup.report(first_id, 4).await;
    assert_eq!(setup.leases().await, 1);

    // The reply that has not been confirmed names a lease that has ended.
    first.call(Message::Lookup(setup.lookup("c"))).await.unwrap();
    let request_ids = vec!["b".into(), "c".into()];
    second.call(Message::Release(v1::ReleaseRequest { request_ids, ..Default::default() })).await.unwrap();
    second.call(Message::Lookup(setup.lookup("c"))).await.unwrap();
    assert_eq!(setup.leases().await, 1);
    setup.report(second_id, 4).await;
    assert_eq!(setup.leases().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_lookup_that_is_cancelled_while_the_server_pauses_keeps_no_lease() {
    let setup = Setup::new().await;
    let mut grpc = Raw::without_hello(&setup.node).await;
    grpc.blocks.stats(v1::StatsRequest::default()).await.unwrap();
    setup.node.pause();
    tokio::time::timeout(BRIEF, grpc.blocks.lookup(setup.lookup(""))).await.unwrap_err();
    // The client's library resets the stream in the background, and does not say when.
    tokio::time::sleep(kvkeep_waiting::stretched(Duration::from_secs(1))).await;
    setup.node.resume();
    let kept = grpc.blocks.lookup(setup.lookup("")).await.unwrap().into_inner().results[0].lease.unwrap();
    let release = v1::ReleaseRequest { lease_ids: vec![kept.lease_id], ..Default::default() };
    assert_eq!(grpc.blocks.release(release).await.unwrap().get_ref().released, 1);
    setup.nothing_is_held("the lease of the cancelled lookup ends").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_whose_result_nobody_reads_keeps_no_lease() {
    let setup = Setup::new().await;
    let sessions = setup.observer.sessions();
    let call = Call::default();
    sessions.open("a", &OpenSession::default(), &call).await.unwrap();
    let append = Append { token_ids: vec![7; 64], keys: setup.keys.clone(), ..Append::default() };
    sessions.append("a", &append, &call).await.unwrap();
    let restore = Restore { lease: Some(TTL), ..Restore::default() };
    let unread = sessions.restore("a", &restore, &call).await.unwrap();
    let has_ended = |stats: &v1::StatsReply| stats.counters["kvkeep_session_restores_total"] == 1;
    leaks::wait_for_stats(setup.observer.client(), "the restore has ended", has_ended).await;
    assert_eq!(setup.leases().await, 1);
    drop(unread);
    setup.nothing_is_held("the lease of the restore ends").await;
}

#[tokio::test]
async fn the_put_of_a_dead_process_ends_although_its_instance_lives_on() {
    let limits = "reservation_ms = 600000\nmax_lease_ttl_ms = 600000\ninstance_grace_ms = 300\n";
    let setup = Setup::with_limits(limits).await;
    let _other_rank = setup.connection().await;
    let (mut dying, _) = setup.connection().await;
    let parts = vec![v1::PutPart { length: BYTES as u64, ..Default::default() }];
    let block = |key: Bytes| v1::PutBlock { key, parts: parts.clone(), token_ids: Vec::new() };
    let handle = Some(convert::handle_to_proto(setup.observer.handle));
    let blocks = payload::prefix(1, 6).into_iter().map(block).collect();
    dying.call(Message::Reserve(v1::ReserveRequest { handle, blocks, ..Default::default() })).await.unwrap();
    let stats = setup.observer.client().stats(&Call::default()).await.unwrap();
    assert_eq!((stats.leases, stats.reservations), (1, 2));
    drop(dying);
    setup.nothing_is_held("the put ends").await;
}
