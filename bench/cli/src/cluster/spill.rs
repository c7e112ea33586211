//! `cluster --only spill`: one host is busy, and the nodes of two others have free space. The engine of the busy host uses more
//! conversations than its node can store. For comparison, the same requests go to three nodes that do not share their space, and to
//! one node with the space of all three.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use kvkeep_client::{Call, Client, GetItem, LookupQuery, Namespace, Put};
use kvkeep_core::Durability;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, setpriority_process};
use serde::Serialize;

use super::{ClusterCommand, NODES, connect, start};
use crate::blocks::{block, key, keys, wrong_bytes};
use crate::compare::write_json;
use crate::node::Node;
use crate::progress::Progress;
use crate::replay::report::row;

/// Size of the NVMe tier of each of the three nodes, in MiB.
const NVME_MIB: usize = 192;
/// Size of the DRAM tier of each node, in MiB.
const DRAM_MIB: usize = 64;
/// Blocks of a conversation: 1,024 tokens, 2 MiB.
const BLOCKS: u64 = 64;
const BLOCK_BYTES: u64 = 32 << 10;
/// Number of requests. The first half fills the nodes and is not counted.
const REQUESTS: u64 = 2200;
/// One of this many requests begins a new conversation.
const NEW_EVERY: u32 = 5;
/// Time in which the engine computes a prompt that was not found.
const COMPUTE: Duration = Duration::from_millis(20);
/// Nice value of the idle nodes.
const LOWEST_PRIORITY: i32 = 19;
/// Lower bound for the hits, compared with one large node.
const MIN_HITS: f64 = 0.9;

/// The result of one run.
#[derive(Clone, Debug, Default, Serialize)]
struct Run {
    /// Blocks that lookups have found and gets have read, as a share of all blocks.
    hit_ratio: f64,
    /// Shares of the blocks that were read from another node.
    remote_ratio: f64,
    put_p50_ms: f64,
    put_p99_ms: f64,
    bytes_wrong: u64,
    /// Counters of the busy node for puts and spill.
    counters: BTreeMap<String, u64>,
}

/// Runs the workload. Returns whether the three nodes had enough hits, and no byte was wrong.
pub(super) async fn command(command: &ClusterCommand) -> anyhow::Result<bool> {
    let mut runs = Vec::new();
    for round in 0..command.rounds {
        eprintln!("round {}: three nodes, then the same without spill, then one node with the space of all", round + 1);
        runs.push([
            run(command, round, NODES, NVME_MIB, "").await?,
            run(command, round, NODES, NVME_MIB, "spill_bytes_per_s = 0").await?,
            run(command, round, 1, NODES * NVME_MIB, "").await?,
        ]);
    }
    let median = |value: &dyn Fn(&[Run; 3]) -> f64| {
        let mut values: Vec<f64> = runs.iter().map(value).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    let hits = median(&|[together, _, large]| together.hit_ratio / large.hit_ratio);
    let percent = |run: usize| format!("{:.1} %", 100.0 * median(&|runs| runs[run].hit_ratio));
    let put = |run: usize| {
        let [p50, p99] = [median(&|runs| runs[run].put_p50_ms), median(&|runs| runs[run].put_p99_ms)];
        format!("{p50:.1} ms, {p99:.1} ms")
    };
    let bytes_wrong: u64 = runs.iter().flatten().map(|run| run.bytes_wrong).sum();
    let table = "\n".to_owned()
        + &row("hits: one busy node, two idle ones", percent(0))
        + &row("  without spill", percent(1))
        + &row("  one node with the space of all", percent(2))
        + &row("  compared with this node", format!("{hits:.2} (at least {MIN_HITS})"))
        + &row("put p50, p99", put(0))
        + &row("  without spill", put(1))
        + &row("bytes wrong", bytes_wrong);
    eprintln!("{table}");
    let report = serde_json::json!({ "schema": "kvkeep.bench.spill", "version": 1, "settings": command, "runs": runs });
    write_json(&report, command.json.as_deref())?;
    Ok(hits >= MIN_HITS && bytes_wrong == 0)
}

/// Runs the requests of one round against the first one of some nodes.
async fn run(command: &ClusterCommand, seed: u64, count: usize, nvme_mib: usize, cluster: &str) -> anyhow::Result<Run> {
    let settings =
        format!("{cluster}\n[dram]\nbytes = \"{DRAM_MIB}MiB\"\n[nvme]\nbytes = \"{nvme_mib}MiB\"\ncodec = \"raw\"\n");
    let (nodes, _secret) = start(&command.node, &vec![&*settings; count], &[]).await?;
    nodes[1..].iter().try_for_each(run_in_background)?;
    let namespaces = connect(&nodes, BLOCK_BYTES).await?;
    let (engine, mut random) = (&namespaces[0], StdRng::seed_from_u64(seed));
    let (mut conversations, mut puts) = (Vec::new(), Vec::new());
    let (mut found, mut remote, mut run) = (0, 0, Run::default());
    let mut progress = Progress::new("requests", Some(REQUESTS));
    for request in 0..REQUESTS {
        // A conversation returns soon, or much later.
        let back = (conversations.len() as f64).powf(random.random::<f64>()) as usize;
        let conversation = match conversations.len().checked_sub(back.max(1)) {
            Some(at) if !random.random_ratio(1, NEW_EVERY) => conversations.remove(at),
            _ => request,
        };
        conversations.push(conversation);
        let (hits, from_others) = use_conversation(engine, conversation, &mut run, &mut puts).await?;
        if request >= REQUESTS / 2 {
            (found, remote) = (found + hits, remote + from_others);
        }
        progress.show(request, String::new);
    }
    let total = (REQUESTS - REQUESTS / 2) * BLOCKS;
    (run.hit_ratio, run.remote_ratio) = (found as f64 / total as f64, remote as f64 / total as f64);
    puts.sort();
    ensure!(!puts.is_empty(), "no prompt was computed");
    let at = |share: f64| puts[((puts.len() - 1) as f64 * share) as usize].as_secs_f64() * 1000.0;
    (run.put_p50_ms, run.put_p99_ms) = (at(0.5), at(0.99));
    let counters = Client::connect(nodes[0].client_config()).await?.stats(&Call::default()).await?.counters;
    let is_wanted =
        |name: &str| ["kvkeep_spill", "kvkeep_put", "kvkeep_write"].iter().any(|part| name.starts_with(part));
    run.counters = counters.into_iter().filter(|(name, _)| is_wanted(name)).collect();
    Ok(run)
}

/// Gives all threads of a node the lowest priority. The idle nodes stand for other hosts, so they must not take the processors of the
/// busy one.
fn run_in_background(node: &Node) -> anyhow::Result<()> {
    for thread in std::fs::read_dir(format!("/proc/{}/task", node.pid)).context("the threads of a node")? {
        let id = thread?.file_name().to_str().and_then(|id| id.parse().ok()).and_then(Pid::from_raw);
        // A thread can have ended meanwhile.
        let _ = setpriority_process(id, LOWEST_PRIORITY);
    }
    Ok(())
}

/// Reads a conversation as far as it is cached, and stores the rest. Returns the number of blocks that were found, and of those that
/// came from another node.
async fn use_conversation(
    engine: &Namespace,
    conversation: u64,
    run: &mut Run,
    puts: &mut Vec<Duration>,
) -> anyhow::Result<(u64, u64)> {
    let (ids, call) = (conversation * BLOCKS..(conversation + 1) * BLOCKS, Call::default());
    let query = LookupQuery::of(keys(ids.clone())).leased(Duration::from_secs(10));
    let prefix = engine.lookup(&query, &call).await?;
    let items: Vec<GetItem> = ids.clone().take(prefix.prefix_blocks as usize).map(|id| GetItem::of(key(id))).collect();
    let parts = engine.get(&items, prefix.lease_id(), &call).await?;
    engine.release(prefix.lease_id().as_slice(), &[], &call).await?;
    let mut hits = 0;
    for (id, part) in ids.clone().zip(&parts).take_while(|(_, part)| part.is_hit()) {
        run.bytes_wrong += wrong_bytes(id, BLOCK_BYTES, &part.data);
        hits += 1;
    }
    if hits < BLOCKS {
        tokio::time::sleep(COMPUTE).await;
        let began = Instant::now();
        // As engines do it: a block that cannot be written to NVMe in time is not kept.
        let blocks = ids.map(|id| block(id, BLOCK_BYTES)).collect();
        engine.put(&Put { blocks, durability: Some(Durability::Cached), ..Put::default() }, &call).await?;
        puts.push(began.elapsed());
    }
    Ok((hits, prefix.estimate.remote_bytes / BLOCK_BYTES))
}
