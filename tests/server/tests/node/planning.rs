//! A node records a trace, the planner reads it, and the node compares its traffic with the plan.

use std::collections::HashSet;
use std::fs::File;
use std::process::Command;

use kvkeep_client::{Call, LookupQuery, Namespace};
use kvkeep_core::{Durability, RequestId};
use kvkeep_tests::node::binary;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;
use serde_json::Value;

const PART_BYTES: usize = 4096;
const BLOCK_TOKENS: f64 = layouts::TOKENS_PER_KEY as f64;

async fn start(node: &mut Node, flag: &str, name: &str) -> Namespace {
    node.options_mut().arguments = vec![flag.into(), node.beside(name).display().to_string()];
    node.restart();
    super::namespace(&node.client().await, &layouts::plain(PART_BYTES as u64)).await
}

async fn wait_until_recorded(ns: &Namespace, lines: u64) {
    eventually("the trace is written", async || {
        ns.client().stats(&Call::default()).await.unwrap().counters["kvkeep_recorded_prompts_total"] >= lines
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_trace_survives_a_kill_and_its_plan_is_compared_with_the_traffic() {
    let mut node = Node::new(Options::default());
    let (keys, call) = (payload::prefix(1, 10), |id| Call::of(RequestId::new(&[id]).unwrap()));
    let ns = start(&mut node, "--record-dir", "trace").await;
    // The engine looks up the start of a prompt twice, and then uses all of it.
    for _ in 0..2 {
        ns.lookup(&LookupQuery::of(keys[..2].to_vec()), &call(1)).await.unwrap();
    }
    ns.touch(&keys[..6], &call(1)).await.unwrap();
    wait_until_recorded(&ns, 3).await;
    node.kill();
    let ns = start(&mut node, "--record-dir", "trace").await;
    // The next turn has 10 blocks, and the engine lacks the last 6.
    ns.lookup(&LookupQuery::of(keys[4..].to_vec()), &call(2)).await.unwrap();
    wait_until_recorded(&ns, 1).await;
    node.terminate().await;

    let output = Command::new(binary("kvkeep-bench"))
        .args("plan --model llama-3.1-8b --set engine.cache=0 --set dram=128M --set nvme=1G".split(' '))
        .args(
            [("--trace", "trace"), ("--json", "plan.json")]
                .map(|(flag, name)| [flag.into(), node.beside(name)])
                .concat(),
        )
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let plan: Value = serde_json::from_slice(&std::fs::read(node.beside("plan.json")).unwrap()).unwrap();
    let numbers = ["requests", "input_tokens", "tokens.dram"].map(|name| plan["search"][0][name].as_f64().unwrap());
    assert_eq!(numbers, [2.0, 16.0 * BLOCK_TOKENS, 6.0 * BLOCK_TOKENS]);

    let ns = start(&mut node, "--plan", "plan.json").await;
    super::store(&ns, &keys[..2], PART_BYTES, Durability::Cached).await;
    ns.lookup(&LookupQuery::of(keys[..8].to_vec()), &call(3)).await.unwrap();
    assert_eq!(super::found(&ns, &keys[..2], PART_BYTES).await, 2);
    // A get is counted after its last reply.
    let (from_dram, warnings) = eventually("the get is counted", async || {
        let status = ns.client().admin().status(&Call::default()).await.unwrap();
        let from_dram = status.plan.unwrap().quantities.into_iter().find(|q| q.name == "from_dram_percent").unwrap();
        if (from_dram.measured - 25.0).abs() < 1e-6 { Ok((from_dram, status.warnings)) } else { Err(from_dram) }
    })
    .await;
    assert!((from_dram.predicted - 37.5).abs() < 1e-6 && !from_dram.differs, "{from_dram:?}");
    let warnings = Vec::from_iter(warnings.iter().filter(|warning| warning.starts_with("plan:")));
    assert!(
        matches!(warnings[..], [only] if only.contains("nvme has 256.0 MiB, and the plan is for 1.0 GiB")),
        "{warnings:?}"
    );
}

/// The ids were once taken from the bytes that a short digest lacks, so there were only 32 of them.
#[tokio::test(flavor = "multi_thread")]
async fn different_blocks_and_requests_have_different_ids_in_a_trace() {
    let mut node = Node::new(Options::default());
    let ns = start(&mut node, "--record-dir", "trace").await;
    for number in 0..100 {
        let call = Call::of(RequestId::new(&[number]).unwrap());
        ns.lookup(&LookupQuery::of(payload::prefix(number.into(), 10)), &call).await.unwrap();
    }
    wait_until_recorded(&ns, 100).await;
    node.terminate().await;

    let file = std::fs::read_dir(node.beside("trace")).unwrap().next().unwrap().unwrap();
    let text = zstd::decode_all(File::open(file.path()).unwrap()).unwrap();
    let lines: Vec<Value> = serde_json::Deserializer::from_slice(&text).into_iter().map(Result::unwrap).collect();
    let blocks = lines.iter().flat_map(|line| line["hash_ids"].as_array().unwrap());
    let ids: HashSet<_> =
        blocks.chain(lines.iter().map(|line| &line["request"])).map(|id| id.as_u64().unwrap()).collect();
    assert_eq!(ids.len(), 100 * 10 + 100);
    assert_eq!(ids.iter().max().map(|id| id.ilog2() + 1), Some(53));
}

#[test]
fn a_plan_or_a_folder_that_cannot_be_used_stops_the_start() {
    let mut node = Node::new(Options::default());
    std::fs::write(node.beside("file"), "{}").unwrap();
    for (flag, expected) in [("--plan", "cannot read the plan"), ("--record-dir", "cannot write the trace")] {
        node.options_mut().arguments = vec![flag.into(), node.beside("file").display().to_string()];
        let error = node.try_restart().unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
