//! Tests of `kvkeepctl status` and `explain` with a real server.

use std::process::{Command, Output};

use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, PutBlock};
use kvkeep_core::{Durability, KvLayout, RequestId};
use kvkeep_tests::node::{Node, Options};
use kvkeep_tests::{blocks, layouts, leaks, payload};
use kvkeep_waiting::eventually;
use serde_json::{Value, json};

const BLOCK_BYTES: usize = 4096;

fn ctl(node: &Node, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeepctl"));
    for name in ["KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA"] {
        command.env_remove(name);
    }
    command.args(["--endpoint", &node.endpoint()]).args(args).output().expect("the program starts")
}

fn json(node: &Node, args: &[&str]) -> Value {
    let output = ctl(node, &[&["--json"], args].concat());
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("one JSON object")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_begins_with_the_benefit_and_explain_completes_short_keys_and_ids() {
    let node = Node::start(Options::default());
    let next = json(&node, &["status"])["next_step"].clone();
    assert!(next.as_str().is_some_and(|next| next.contains("no engine")), "{next}");

    let client = node.client().await;
    let layout = layouts::plain(BLOCK_BYTES as u64);
    let ns = client.register_namespace("chat", &layout, "weights-1").await.expect("a namespace");
    let keys = payload::prefix(1, 4);
    let block = |key: &bytes::Bytes| PutBlock::of(key.clone(), payload::block(key, BLOCK_BYTES));
    let put = Put { blocks: keys[..3].iter().map(block).collect(), ..Put::default() };
    ns.put(&put, &Call::default()).await.expect("a put");
    let call = Call::of(RequestId::new(b"cmpl-7f3a-0-1c9e44d2").expect("a short id"));
    ns.lookup(&LookupQuery { keys: keys.clone(), ..LookupQuery::default() }, &call).await.expect("a lookup");

    let status = json(&node, &["status"]);
    let benefit = &status["benefit"];
    assert_eq!((&benefit["lookup_tokens"], &benefit["found_tokens"]), (&64.into(), &48.into()));
    assert_eq!((&benefit["hit_percent"], &benefit["saved_ms"]), (&75.0.into(), &Value::Null));
    assert_eq!((&benefit["missed"], &status["next_step"]), (&json!({ "never_stored": 16 }), &Value::Null));
    let text = String::from_utf8(ctl(&node, &["status"]).stdout).expect("text");
    assert!(text.starts_with("looked up "), "{text}");

    let (key, other) = (hex::encode(&keys[0]), hex::encode(&keys[3]));
    assert_eq!(json(&node, &["explain", &key[..key.len() - 2]])["key"], key.as_str());
    let unknown = json(&node, &["explain", &other]);
    assert!(unknown["summary"].as_str().is_some_and(|summary| summary.contains("unknown")), "{unknown}");

    let calls = json(&node, &["explain", "--request", "cmpl-7f3a"])["calls"].clone();
    assert_eq!(
        (&calls[0]["hits"], &calls[0]["keys"], &calls[0]["reason"]),
        (&3.into(), &4.into(), &"never_stored".into())
    );
    let output = ctl(&node, &["explain", "--request", "cmpl-ffff"]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1));
    assert!(error.contains("no record of the request cmpl-ffff") && error.contains("possible reasons"), "{error}");
}

/// Looks up and loads four blocks of 16 tokens, and returns the benefit as soon as the server has counted `total` loaded tokens.
async fn load(node: &Node, ns: &Namespace, call: &Call, total: u64) -> Value {
    let keys = payload::prefix(1, 4);
    assert_eq!(ns.lookup(&LookupQuery::of(keys.clone()), call).await.expect("a lookup").prefix_blocks, 4);
    let items: Vec<_> = keys.into_iter().map(GetItem::of).collect();
    assert!(ns.get(&items, None, call).await.expect("a get").iter().all(|part| part.is_hit()));
    leaks::wait_for_stats(ns.client(), "the load is counted", |stats| {
        ["dram", "nvme"].map(|tier| stats.counters[&format!("kvkeep_loaded_{tier}_tokens_total")]).iter().sum::<u64>()
            >= total
    })
    .await;
    json(node, &["status"])["benefit"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_benefit_is_tokens_until_an_engine_reports_its_time_which_survives_kills_and_stops() {
    let mut node = Node::start(Options::default());
    let layout = KvLayout { memory_layout: "lmcache-0-1f".into(), ..layouts::plain(BLOCK_BYTES as u64) };
    let ns = blocks::namespace(&node.client().await, &layout).await;
    blocks::store(&ns, &payload::prefix(1, 4), BLOCK_BYTES, Durability::Durable).await;
    load(&node, &ns, &Call::default().uncounted(), 0).await;
    let benefit = load(&node, &ns, &Call::default(), 64).await;
    assert_eq!((&benefit["saved_ms"], &benefit["top_sessions"]), (&Value::Null, &json!([])));
    let expected = "\
looked up   64 tokens in 1 lookup
found       64 tokens (100 %): 64 in dram
missed      0 tokens
loaded      64 tokens
time saved  that of computing 64 tokens; the time per token is not known yet
too late    no lookup, as far as the engines reported
next step   to see the time of later loads, set prefill_us_per_token in LMCache's adapter_params
";
    let text = String::from_utf8(ctl(&node, &["status"]).stdout).expect("text");
    assert!(text.starts_with(expected), "{text}");

    let measured = |compute_us_per_token| Call { compute_us_per_token, ..Call::default() };
    let put = blocks::put_of(&payload::prefix(2, 1), BLOCK_BYTES, Durability::Cached);
    ns.put(&put, &measured(1000)).await.expect("a put");
    eventually("the time is written", async || node.data_dir().join("compute-times").exists()).await;
    node.kill();
    node.restart();
    let ns = blocks::namespace(&node.client().await, &layout).await;
    let benefit = load(&node, &ns, &Call::default(), 64).await;
    assert_eq!((&benefit["avoided_compute_ms"], &benefit["timing_advice"]), (&64.into(), &Value::Null));

    // The second report arrives while the server pauses between two writes.
    for us in [2000, 3000] {
        ns.touch(&payload::prefix(1, 1), &measured(us)).await.expect("a touch");
    }
    node.terminate().await;
    node.restart();
    let ns = blocks::namespace(&node.client().await, &layout).await;
    assert_eq!(load(&node, &ns, &Call::default(), 64).await["avoided_compute_ms"], 192);
}

#[tokio::test(flavor = "multi_thread")]
async fn codec_stats_and_probe_show_what_compression_gains() {
    let node = Node::start(Options::default());
    let bytes = kvkeep_codec::synthetic::kv_cache(256 << 10, 1);
    let layout = layouts::plain(bytes.len() as u64);
    let ns = node.client().await.register_namespace("chat", &layout, "weights-1").await.expect("a namespace");
    let blocks = vec![PutBlock::of(bytes::Bytes::from("key"), bytes::Bytes::from(bytes.clone()))];
    let put = Put { blocks, durability: Some(kvkeep_core::Durability::Durable), ..Put::default() };
    ns.put(&put, &Call::default()).await.expect("a put");
    let stats = json(&node, &["codec", "stats"]);
    assert_eq!((&stats["codecs"][0]["codec"], &stats["uncompressed_bytes"]), (&"bf16x3".into(), &bytes.len().into()));
    assert!(stats["ratio"].as_f64() > Some(1.35), "{stats}");

    let file = node.beside("kv.bin");
    std::fs::write(&file, [&b"#"[..], &bytes].concat()).expect("a file with a header of odd length");
    for input in ["text:key", &file.display().to_string()] {
        let probe = json(&node, &["codec", "probe", input, "--near-row-values", "1024"]);
        let (first, last) = (&probe["codecs"][0], &probe["codecs"][5]);
        assert!(first["ratio"].as_f64() > Some(1.39) && first["error_percent"] == 0.0, "{probe}");
        assert!(last["ratio"].as_f64() > Some(1.7) && last["error_percent"].as_f64() > Some(0.1), "{probe}");
    }
    for missing in ["text:other", "/no/such/file"] {
        assert_eq!(ctl(&node, &["codec", "probe", missing]).status.code(), Some(1));
    }
}
