//! Lookups and gets of blocks that only the archive has, and prefixes without a session.

use std::time::Duration;

use kvkeep_client::proto::load_estimate::Verdict;
use kvkeep_client::sessions::Append;
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, PutBlock, PutPart};
use kvkeep_core::forecast::{Forecast, PLAN_SCHEMA};
use kvkeep_core::{KvLayout, Rule, Tier};
use kvkeep_tests::blocks::{found, namespace};
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;
use serde_json::json;

use crate::support::*;

async fn prefix_blocks(ns: &Namespace, prefix: u64, blocks: u64) -> u32 {
    ns.lookup(&LookupQuery::of(keys(prefix, 0..blocks)), &Call::default()).await.unwrap().prefix_blocks
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_reports_the_archive_with_a_verdict_and_a_get_loads_from_it() {
    // Computing a block takes 16 us, or 16 s.
    for (prefill_us_per_token, verdict) in [(1, Verdict::Recompute), (1_000_000, Verdict::Load)] {
        let (vault, call) = (Vault::new(), Call::default());
        let layout = KvLayout { prefill_us_per_token, ..layouts::plain(BLOCK_BYTES as u64) };
        let old = Node::start(vault.options());
        let ns = namespace(&old.client().await, &layout).await;
        session(&ns, "a", 1, 20).await;
        session(&ns, "measured", 2, 40).await;
        archived(&old).await;
        drop(old);

        let new = Node::start(vault.options());
        let ns = namespace(&new.client().await, &layout).await;
        eventually("the blocks are found", async || prefix_blocks(&ns, 1, 30).await == 20).await;
        eventually("the other blocks are found", async || prefix_blocks(&ns, 2, 40).await == 40).await;
        let query = LookupQuery { statuses: true, ..LookupQuery::of(keys(1, 0..30)).leased(Duration::ZERO) };
        let unmeasured = ns.lookup(&query, &call).await.unwrap().estimate;
        assert_eq!((unmeasured.load_us, unmeasured.verdict()), (0, Verdict::Unspecified));
        assert_eq!(found(&ns, &keys(2, 0..40), BLOCK_BYTES).await, 40);
        let is_measured = async || ns.lookup(&query, &call).await.unwrap().estimate.load_us > 0;
        eventually("the read is measured", is_measured).await;
        let prefix = ns.lookup(&query, &call).await.unwrap();
        assert_eq!((prefix.tiers[19], prefix.tiers[20]), (Some(Tier::Archive), None));
        assert_eq!((prefix.estimate.archive_bytes, prefix.estimate.verdict()), (20 * BLOCK_BYTES as u64, verdict));
        assert!(prefix.estimate.load_us > 0);

        put(&ns, 1, 0..5).await.unwrap();
        let expected = if verdict == Verdict::Load { 20 } else { 5 };
        assert_eq!(prefix_blocks(&ns, 1, 30).await, expected, "slow blocks do not spoil the verdict for the fast ones");
        let items: Vec<_> = keys(1, 0..20).into_iter().map(GetItem::of).collect();
        let parts = ns.get(&items, prefix.lease_id(), &call).await.unwrap();
        assert_eq!(
            (parts[4].tier, parts[5].tier, parts[19].tier),
            (Some(Tier::Dram), Some(Tier::Archive), Some(Tier::Archive))
        );
        assert_eq!(found(&ns, &keys(1, 0..20), BLOCK_BYTES).await, 20);
        assert_eq!(ns.lookup(&query, &call).await.unwrap().tiers[19], Some(Tier::Dram));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_from_the_archive_count_neither_for_dram_nor_for_other_nodes() {
    let vault = Vault::new();
    let old = Node::start(vault.options());
    session(&engine(&old).await, "a", 1, 5).await;
    archived(&old).await;
    drop(old);

    let new = Node::start(vault.options());
    let (ns, client, call) = (engine(&new).await, new.client().await, Call::default());
    eventually("the blocks are found", async || prefix_blocks(&ns, 1, 5).await == 5).await;
    let items: Vec<_> = keys(1, 0..5).into_iter().map(GetItem::of).collect();
    for (tier, dram_parts) in [(Tier::Archive, 0), (Tier::Dram, 5)] {
        assert!(ns.get(&items, None, &call).await.unwrap().iter().all(|part| part.tier == Some(tier)));
        let counters = client.stats(&call).await.unwrap().counters;
        let names = ["get_dram_parts", "get_nvme_parts", "get_remote_parts", "received_parts", "received_bytes"];
        assert_eq!(names.map(|name| counters[&format!("kvkeep_{name}_total")]), [dram_parts, 0, 0, 0, 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_from_the_archive_count_as_loaded_and_as_missed_by_the_plan() {
    let vault = Vault::new();
    let old = Node::start(vault.options());
    session(&engine(&old).await, "a", 1, 5).await;
    archived(&old).await;
    drop(old);

    let (plan, mut options) = (vault.path("plan.json"), vault.options());
    std::fs::write(&plan, json!({ "schema": PLAN_SCHEMA, "node": Forecast::default() }).to_string()).unwrap();
    options.arguments.extend(["--plan".to_owned(), plan.display().to_string()]);
    let new = Node::start(options);
    let (ns, query, call) = (engine(&new).await, LookupQuery::of(keys(1, 0..5)), Call::default().uncounted());
    eventually("the blocks are found", async || ns.lookup(&query, &call).await.unwrap().prefix_blocks == 5).await;
    for _ in ["from the archive", "from DRAM"] {
        assert_eq!(found(&ns, &query.keys, BLOCK_BYTES).await, 5);
    }
    let is_counted = async || ask(&new, "status")["benefit"]["loaded"] == json!({ "archive": 80, "dram": 80 });
    eventually("both loads are counted", is_counted).await;
    let status = ask(&new, "status");
    let missed = status["plan"]["quantities"].as_array().unwrap().iter().find(|q| q["name"] == "missed_percent");
    assert_eq!(missed.unwrap()["measured"].as_f64().unwrap().round(), 50.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_tenant_finds_nothing_of_an_archived_session() {
    let vault = Vault::new();
    let node = Node::start(vault.options());
    session(&engine(&node).await, "a", 1, 5).await;
    archived(&node).await;
    let other = other_tenant(&node).await;
    assert!(other.sessions().open("a", &durable(), &Call::default()).await.unwrap().1);
    other.sessions().delete("a", &Call::default()).await.unwrap();
    archived(&node).await;
    assert_eq!((prefix_blocks(&other, 1, 5).await, found(&other, &keys(1, 0..5), BLOCK_BYTES).await), (0, 0));
    assert_eq!(ask(&node, "archive list")["archived_sessions"][0]["blocks"], 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hybrid_model_is_found_in_the_archive_only_where_its_window_and_state_are() {
    let (vault, call, layout) = (Vault::new(), Call::default(), layouts::hybrid(4096));
    let old = Node::start(vault.options());
    let ns = namespace(&old.client().await, &layout).await;
    let block = |(index, key): (u32, bytes::Bytes)| {
        let is_stored = |(group, _): &(kvkeep_core::GroupId, _)| {
            index >= 8 || layout.groups[usize::from(group.0)].rule == Rule::All
        };
        let part = |(group, rank)| PutPart { group, rank, data: payload::part(&key, group, rank, 0, 4096) };
        PutBlock { parts: layout.parts_at(index).filter(is_stored).map(part).collect(), key, token_ids: Vec::new() }
    };
    let blocks: Vec<_> = (0..).zip(keys(1, 0..12)).map(block).collect();
    ns.put(&Put { blocks: blocks.clone(), ..Put::default() }, &call).await.unwrap();
    ns.sessions().open("a", &durable(), &call).await.unwrap();
    ns.sessions().append("a", &Append { keys: keys(1, 0..12), ..Append::default() }, &call).await.unwrap();
    archived(&old).await;
    drop(old);

    let new = Node::start(vault.options());
    let ns = namespace(&new.client().await, &layout).await;
    eventually("the blocks are found", async || prefix_blocks(&ns, 1, 12).await == 12).await;
    assert_eq!(prefix_blocks(&ns, 1, 8).await, 0);
    let parts = || blocks.iter().flat_map(|block| block.parts.iter().map(move |part| (block, part)));
    let items: Vec<_> = parts()
        .map(|(block, part)| GetItem { group: part.group, rank: part.rank, ..GetItem::of(block.key.clone()) })
        .collect();
    let got = ns.get(&items, None, &call).await.unwrap();
    assert!(got.iter().map(|part| &part.data).eq(parts().map(|(_, part)| &part.data)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_is_archived_before_its_eviction_until_a_client_removes_it_or_its_space_is_needed() {
    let vault = Vault::new();
    // Nothing is used again in this test, so `sage` would learn that no prefix is valuable.
    let options = Options {
        dram_bytes: 64 << 20,
        nvme: "off = true".into(),
        arguments: vec!["--policy".into(), "lru".into()],
        ..vault.options()
    };
    let (mut node, mut prefixes) = (Node::start(options.clone()), 0);
    let ns = engine(&node).await;
    let fill = async || {
        put(&ns, prefixes, 0..64).await.unwrap();
        prefixes += 1;
        // The eviction can overtake an upload, which then has only the beginning of its prefix.
        let sizes = vault.files("prefixes").into_iter().filter_map(|path| Some(path.metadata().ok()?.len()));
        sizes.filter(|bytes| *bytes >= 64 * BLOCK_BYTES as u64).count() >= 3
    };
    eventually("prefixes are archived", fill).await;
    node.kill();

    let mut node = Node::start(options);
    let (ns, mut kept) = (engine(&node).await, Vec::new());
    let find = async || {
        kept.clear();
        for prefix in 0..prefixes {
            kept.extend((prefix_blocks(&ns, prefix, 64).await == 64).then_some(prefix));
        }
        kept.len() >= 2
    };
    eventually("a new node finds them", find).await;
    assert_eq!(found(&ns, &keys(kept[0], 0..64), BLOCK_BYTES).await, 64);
    let objects = vault.files("prefixes").len();
    ns.remove(&keys(kept[1], 0..1), &Call::default()).await.unwrap();
    eventually("the removed prefix is deleted", async || {
        vault.files("prefixes").len() < objects && prefix_blocks(&ns, kept[1], 64).await == 0
    })
    .await;
    node.kill();
    node.options_mut().sections += "prefix_bytes = 1";
    node.restart();
    eventually("surplus prefixes are deleted", async || {
        ask(&node, "archive status")["is_read_completely"] == true && ask(&node, "archive status")["objects"] == 0
    })
    .await;
}
