//! What `kvkeepctl status` and `explain --request` show: tokens that were looked up and loaded, and a full disk.

use kvkeep_client::{Call, GetItem, LookupQuery, PartOutcome};
use kvkeep_core::{Durability, RequestId};
use kvkeep_proto::v1;
use kvkeep_tests::node::{Node, Options};
use kvkeep_tests::{layouts, payload};
use kvkeep_waiting::eventually;

const BLOCK_BYTES: usize = 4096;
const BLOCK_TOKENS: u64 = layouts::TOKENS_PER_KEY as u64;

#[tokio::test]
async fn a_node_counts_tokens_that_were_looked_up_and_loaded_and_the_time_that_this_saved() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BLOCK_BYTES as u64)).await;
    let keys = payload::prefix(1, 10);
    super::store(&ns, &keys[..8], BLOCK_BYTES, Durability::Cached).await;

    // The engine adds a suffix to the id that it returned to the user.
    let request = Call {
        label: "conversation".into(),
        compute_us_per_token: 1_000_000,
        late_lookups: 2,
        ..Call::of(RequestId::new(b"chatcmpl-7f3a-1c9e44d2").unwrap())
    };
    let query = LookupQuery { keys: keys.clone(), ..LookupQuery::default() };
    assert_eq!(ns.lookup(&query, &request).await.unwrap().prefix_blocks, 8);
    let items: Vec<_> = keys[..8].iter().map(|key| GetItem::of(key.clone())).collect();
    let request = Call { late_lookups: 0, ..request };
    assert!(ns.get(&items, None, &request).await.unwrap().iter().all(|part| part.is_hit()));

    // The server counts a load after its last reply.
    let status = eventually("the load is counted", async || {
        let status = client.admin().status(&Call::default()).await.unwrap();
        (!status.top_labels.is_empty()).then_some(status)
    })
    .await;
    let counters = status.stats.unwrap().counters;
    let count = |name: &str| counters[&format!("kvkeep_{name}_total")];
    let [traffic] = &status.traffic[..] else { panic!("one model was used: {:?}", status.traffic) };
    assert_eq!((traffic.lookups, traffic.lookup_tokens), (1, 10 * BLOCK_TOKENS));
    assert_eq!(traffic.saved_us, count("avoided_compute_us") - count("load_us"));
    assert_eq!((count("loaded_dram_tokens"), count("loaded_nvme_tokens")), (8 * BLOCK_TOKENS, 0));
    assert_eq!((count("timed_tokens"), count("avoided_compute_us")), (8 * BLOCK_TOKENS, 8 * BLOCK_TOKENS * 1_000_000));
    assert!((1..60_000_000).contains(&count("load_us")));
    assert_eq!(count("late_lookups"), 2);
    let top: Vec<_> = status.top_labels.iter().map(|l| (l.label.as_str(), l.tokens, l.bytes)).collect();
    assert_eq!(top, [("conversation", 8 * BLOCK_TOKENS, 8 * BLOCK_BYTES as u64)]);

    // This node serves no metrics. A get is timed until just after its tokens are counted.
    let expected = [("lookup", 1), ("get", 1), ("reserve", 1), ("commit", 1)].map(|(name, n)| (name.to_owned(), n));
    eventually("each request is timed", async || {
        let durations = client.admin().status(&Call::default()).await.unwrap().durations;
        let timed: Vec<(_, u64)> = durations.into_iter().map(|d| (d.request, d.counts.iter().sum())).collect();
        if timed == expected { Ok(()) } else { Err(timed) }
    })
    .await;

    let of =
        async |id: &[u8]| client.explain_request(&RequestId::new(id).unwrap(), &Call::default()).await.unwrap().calls;
    let calls = of(b"chatcmpl-7f3a").await;
    let calls: Vec<_> = calls.iter().map(|c| (c.method.as_str(), c.hits, c.keys, c.reason())).collect();
    let expected = [("lookup", 8, 10, v1::MissReason::NeverStored), ("get", 8, 8, v1::MissReason::Unspecified)];
    assert_eq!(calls, expected);
    assert!(of(b"chatcmpl-7f").await.is_empty(), "it is another request");
}

#[tokio::test]
async fn a_full_disk_is_reported_and_refused_parts_are_counted() {
    let mut node = Node::start(Options::default());
    node.terminate().await;
    // The file system has less free space than the node must leave to others.
    node.options_mut().nvme = "keep_free_bytes = \"1000TiB\"\n".into();
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BLOCK_BYTES as u64)).await;
    let put = super::put_of(&payload::prefix(1, 3), BLOCK_BYTES, Durability::Durable);
    let outcomes = ns.put(&put, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|outcome| matches!(outcome, PartOutcome::Refused(_))), "{outcomes:?}");

    let status = client.admin().status(&Call::default()).await.unwrap();
    let stats = status.stats.unwrap();
    let nvme = stats.tiers.iter().find(|tier| tier.tier() == v1::Tier::Nvme).unwrap();
    assert_eq!((nvme.state.as_str(), nvme.free_bytes, nvme.used_bytes), ("full", 0, 0));
    assert!(stats.counters["kvkeep_put_refused_parts_total"] >= 3);
    assert!(status.warnings.iter().any(|warning| warning.contains("nvme.keep_free_bytes")), "{:?}", status.warnings);
}
