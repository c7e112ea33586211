//! The tokens that lookups find and miss, for each model, and the log of slow calls.

use std::collections::BTreeMap;
use std::time::Duration;

use kvkeep_client::convert::{self, Retention};
use kvkeep_client::{Call, LookupQuery, Namespace, PartOutcome, Put};
use kvkeep_core::{Durability, KvLayout, RequestId};
use kvkeep_proto::v1;
use kvkeep_tests::raw::Raw;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, patience};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const MIB: usize = 1 << 20;
const BLOCK_TOKENS: u64 = layouts::TOKENS_PER_KEY as u64;

/// The tokens of one model: found ones by tier, and missed ones by reason.
type Tokens = BTreeMap<&'static str, u64>;

fn tokens(traffic: &v1::ModelTraffic) -> Tokens {
    let tier = |found: &v1::TierTokens| Some((convert::tier_opt_from_proto(found.tier)?.word(), found.tokens));
    let reason =
        |missed: &v1::MissedTokens| Some((convert::reason_opt_from_proto(missed.reason)?.word(), missed.tokens));
    traffic.found.iter().filter_map(tier).chain(traffic.missed.iter().filter_map(reason)).collect()
}

/// Returns the metrics whose names begin with `kvkeep_tokens_`, with their labels.
async fn scrape(address: &str) -> BTreeMap<String, u64> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: test\r\n\r\n").await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let values =
        text.lines().filter(|line| line.starts_with("kvkeep_tokens_")).filter_map(|line| line.rsplit_once(' '));
    values.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

/// Stores blocks of 1 MiB, and waits for memory if it has to.
async fn store(ns: &Namespace, prefix: u64, durability: Durability, ttl: Option<Duration>) {
    let put = super::put_of(&payload::prefix(prefix, 8), MIB, durability);
    let put = Put { retention: Retention::Keep, ttl, ..put };
    let outcomes = ns.put(&put, &Call::default().within(patience())).await.unwrap();
    assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_token_that_is_looked_up_is_found_in_a_tier_or_missed_for_a_reason() {
    let metrics = kvkeep_tests::address_to_keep();
    let mut node = Node::new(Options {
        dram_bytes: 64 << 20,
        nvme_bytes: 64 << 20,
        arguments: vec!["--metrics-listen".into(), metrics.clone()],
        environment: vec![("KVKEEP_FAILPOINT".into(), "release.asked:1:stop".into())],
        ..Options::default()
    });
    node.restart();
    let layout = layouts::plain(MIB as u64);
    let ns = super::namespace(&node.client().await, &layout).await;
    store(&ns, 0, Durability::Durable, None).await;
    node.kill();
    super::restart::forget_memory(&node);
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layout).await;
    // More than both tiers can have. The time to live of the last blocks ends.
    for prefix in 1..20 {
        store(&ns, prefix, Durability::Cached, None).await;
    }
    store(&ns, 20, Durability::Cached, Some(Duration::from_millis(1))).await;
    eventually("the time to live ends", async || super::found(&ns, &payload::prefix(20, 8), MIB).await == 0).await;

    // The prefixes 0 to 20, with 2 new blocks each.
    let mut found = 0;
    for prefix in 0..=20 {
        let call = Call::of(RequestId::new(&[prefix]).unwrap());
        let query = LookupQuery::of(payload::prefix(u64::from(prefix), 10));
        found += ns.lookup(&query, &call).await.unwrap().prefix_tokens;
        // The engine asks again for the same request.
        ns.lookup(&query, &call).await.unwrap();
    }
    // The server stops in a lookup, until the deadline has passed.
    let mut grpc = Raw::connect(&node).await;
    let query = v1::LookupQuery {
        handle: Some(convert::handle_to_proto(ns.handle)),
        keys: payload::prefix(0, 8),
        release_lease_id: 1,
        ..Default::default()
    };
    let ctx = v1::CallContext { deadline_ms: 100, ..Default::default() };
    let looking = tokio::spawn(async move {
        grpc.blocks.lookup(v1::LookupRequest { ctx: Some(ctx), queries: vec![query] }).await.unwrap().into_inner()
    });
    node.wait_for_stop();
    std::thread::sleep(Duration::from_millis(150));
    node.resume();
    assert_eq!(looking.await.unwrap().results[0].prefix_blocks, 8);

    let status = client.admin().status(&Call::default()).await.unwrap();
    let [traffic] = &status.traffic[..] else { panic!("one model was used: {:?}", status.traffic) };
    let counted = tokens(traffic);
    println!("{counted:?}");
    assert_eq!((traffic.tenant.as_str(), traffic.model.as_str(), traffic.lookups), ("default", "test-model", 22));
    assert_eq!(traffic.lookup_tokens, (21 * 10 + 8) * BLOCK_TOKENS);
    assert_eq!(counted.values().sum::<u64>(), traffic.lookup_tokens);
    assert_eq!(counted["dram"] + counted["nvme"], found);
    assert!(counted["dram"] > 0 && counted["nvme"] >= 8 * BLOCK_TOKENS && counted["evicted"] > 0, "{counted:?}");
    assert_eq!((counted["expired"], counted["late"]), (8 * BLOCK_TOKENS, 8 * BLOCK_TOKENS));
    assert!(counted["never_stored"] >= 21 * 2 * BLOCK_TOKENS, "{counted:?}");

    // The metrics have the same numbers. They are updated once a second.
    let name = |word: &str| match word {
        "dram" | "nvme" => {
            format!("kvkeep_tokens_found_total{{tenant=\"default\",model=\"test-model\",tier=\"{word}\"}}")
        }
        _ => format!("kvkeep_tokens_missed_total{{tenant=\"default\",model=\"test-model\",reason=\"{word}\"}}"),
    };
    let expected: BTreeMap<_, _> = counted.iter().map(|(word, tokens)| (name(word), *tokens)).collect();
    eventually(&format!("the metrics are {expected:?}"), async || {
        let mut scraped = scrape(&metrics).await;
        scraped.retain(|_, tokens| *tokens > 0);
        if scraped == expected { Ok(()) } else { Err(scraped) }
    })
    .await;
}

#[tokio::test]
async fn models_beyond_the_limit_share_their_counters() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    for n in 0..140 {
        let layout = KvLayout { model: format!("m{n}"), ..layouts::plain(4096) };
        let ns = client.register_namespace(&format!("n{n}"), &layout, "weights-1").await.unwrap();
        ns.lookup(&LookupQuery::of(payload::prefix(1, 1)), &Call::default()).await.unwrap();
    }
    let traffic = client.admin().status(&Call::default()).await.unwrap().traffic;
    // One tenant has counters for 96 models, so that others have some, too.
    assert_eq!(traffic.len(), 97);
    let others = traffic.last().unwrap();
    assert_eq!(
        (others.tenant.as_str(), others.model.as_str(), others.lookup_tokens),
        ("other", "other", 44 * BLOCK_TOKENS)
    );
}

#[tokio::test]
async fn a_slow_call_is_logged_with_its_request_and_the_time_that_it_waited_for_the_client() {
    let node = Node::start(Options { log: "slow_call_ms = 100\n".into(), ..Options::default() });
    let ns = super::namespace(&node.client().await, &layouts::plain(4 * MIB as u64)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, 4 * MIB, Durability::Cached).await;
    let mut grpc = Raw::connect(&node).await;
    let request = v1::GetRequest {
        ctx: Some(v1::CallContext { request_id: "cmpl-7f3a".into(), ..Default::default() }),
        handle: Some(convert::handle_to_proto(ns.handle)),
        items: keys.iter().map(|key| v1::GetItem { key: key.clone(), ..Default::default() }).collect(),
        ..Default::default()
    };
    let mut replies = grpc.blocks.get(request).await.unwrap().into_inner();
    // This client is slow.
    tokio::time::sleep(Duration::from_millis(300)).await;
    while replies.message().await.unwrap().is_some() {}

    let line = eventually("the log has a slow get", async || {
        let log = node.log();
        log.lines().find(|line| line.contains("slow call") && line.contains("method=\"get\"")).map(str::to_owned)
    })
    .await;
    let field =
        |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default();
    assert_eq!((field("request"), field("tenant"), field("keys")), ("cmpl-7f3a", "\"default\"", "4"), "{line}");
    assert_eq!(field("bytes"), (16 * MIB).to_string(), "{line}");
    assert!(field("client").starts_with("127.0.0.1:"), "{line}");
    let [all, client, disk] = ["ms", "client_ms", "disk_ms"].map(|name| field(name).parse::<u64>().unwrap());
    assert!(client >= 100 && client <= all && disk == 0, "{line}");
}
