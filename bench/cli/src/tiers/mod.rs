//! `tiers`: the share of a trace that DRAM and NVMe serve, in a simulation and with a real node.
//!
//! The simulation uses the directory and the policy of a node with two tiers. [`sizes`] computes the sizes of a node whose
//! tiers have the same number of blocks. The trace is then replayed through this node, one request after the other, and all
//! bytes are compared. After each request, the benchmark waits for the background work of the node: writes to NVMe, the end of
//! leases, and eviction. In reality, this happens between two requests. The shares are those of all input tokens, with empty
//! tiers at the start. The policy uses the time of the trace.

pub mod sizes;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use kvkeep_client::{Call, Client, convert};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{PolicyKind, Tier};
use serde::Serialize;

use self::sizes::Sizes;
use crate::compare::Report;
use crate::measure::{Sample, share};
use crate::node::NodeArgs;
use crate::policy::TraceArgs;
use crate::progress::Progress;
use crate::replay::open;
use crate::replay::options::{PolicyClockArg, ReplayArgs, RetentionArg};
use kvkeep_planner::policy::cache::Capacity;
use kvkeep_planner::policy::simulate::simulate;
use kvkeep_planner::trace::prepared::Prepared;

/// Blocks per get and put. A put must fit into the reservations of a small DRAM tier.
const BATCH: u64 = 512;
/// Shortest and longest time between two checks of the node.
const LOOK: Duration = Duration::from_micros(200);
const MAX_LOOK: Duration = Duration::from_millis(5);
/// Time limit for the background work after a request. If it is exceeded, the request is counted.
const MAX_SETTLE: Duration = Duration::from_secs(5);

/// Flags of `kvkeep-bench tiers`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct TiersCommand {
    #[command(flatten)]
    trace: TraceArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Capacity of DRAM, in percent of the different blocks in the trace
    #[arg(long)]
    dram_pct: f64,
    /// Capacity of NVMe, in percent of the different blocks in the trace
    #[arg(long)]
    nvme_pct: f64,
    /// Eviction policies, separated by commas. Each has its own node
    #[arg(long, value_delimiter = ',', default_value = "sage,lru")]
    policies: Vec<PolicyKind>,
    /// Size of a block, in bytes
    #[arg(long, default_value = "16KiB")]
    part_bytes: ByteSize,
    /// Only simulate, without a node
    #[arg(long)]
    simulate_only: bool,
}

/// Runs `kvkeep-bench tiers`. Returns whether all bytes were correct.
pub async fn command(command: TiersCommand) -> anyhow::Result<bool> {
    let report = measure(&command).await?;
    let wrong = report.cases.iter().filter_map(|case| case.medians.get("bytes_wrong")).any(|wrong| *wrong > 0.0);
    report.finish(command.trace.json.as_deref())?;
    Ok(!wrong)
}

/// Makes the measurement.
///
/// # Errors
/// The trace cannot be read, a flag is wrong, or a node failed.
pub async fn measure(command: &TiersCommand) -> anyhow::Result<Report> {
    for percent in [command.dram_pct, command.nvme_pct] {
        ensure!(
            (0.0..=100.0).contains(&percent) && percent > 0.0,
            "--dram-pct and --nvme-pct must be more than 0 and at most 100"
        );
    }
    let mut report = Report::new("tiers", command)?;
    let trace = command.trace.prepare(&mut report)?;
    let (dram, nvme) = (trace.blocks(command.dram_pct), trace.blocks(command.nvme_pct));
    report.figures.extend([("blocks in DRAM".to_owned(), dram as f64), ("blocks on NVMe".to_owned(), nvme as f64)]);
    let largest = trace.requests.iter().map(|request| request.blocks.len()).max().unwrap_or(0);
    for kind in &command.policies {
        eprintln!("{kind}: simulated");
        let capacity = Capacity { dram, nvme: Some(nvme) };
        let found = tokio::task::block_in_place(|| simulate(&trace, *kind, false, capacity, &mut || {}))?;
        let simulated = shares(&trace, found.dram_tokens, found.nvme_tokens);
        if !command.simulate_only {
            let sizes = Sizes::of(dram, nvme, command.part_bytes.0, largest)?;
            let mut live = run_node(command, &trace, *kind, &sizes).await.with_context(|| format!("{kind}, live"))?;
            let less = |number| live[number] - simulated[number];
            let less = [("total_less_simulated", less("total_pct")), ("dram_less_simulated", less("dram_pct"))];
            live.extend(less);
            report.add(format!("{kind}, live"), live);
        }
        report.add(format!("{kind}, simulated"), simulated);
    }
    for how in ["simulated", "live"] {
        for number in ["dram_pct", "total_pct"] {
            report.ratio(&format!("sage, {how}"), &format!("lru, {how}"), number);
        }
    }
    Ok(report)
}

/// Returns the shares of the input tokens.
fn shares(trace: &Prepared, dram: u64, nvme: u64) -> Sample {
    let percent = |tokens| share(tokens, trace.input_tokens) * 100.0;
    Sample::from([("total_pct", percent(dram + nvme)), ("dram_pct", percent(dram)), ("nvme_pct", percent(nvme))])
}

/// Starts a node with these sizes, replays the trace and stops the node.
async fn run_node(command: &TiersCommand, trace: &Prepared, kind: PolicyKind, sizes: &Sizes) -> anyhow::Result<Sample> {
    let settings = format!("policy = \"{kind}\"\npolicy_clock = \"request\"\n\n{}", sizes.toml());
    let node = command.node.start(kind.word(), &settings).await?;
    let batch = ByteSize(BATCH * command.part_bytes.0);
    let args = ReplayArgs {
        part_bytes: command.part_bytes,
        get_batch_bytes: batch,
        put_batch_bytes: batch,
        policy_clock: PolicyClockArg::Trace,
        // No blocks are dropped because of a full queue, which would depend on the speed of the replay.
        retention: RetentionArg::Keep,
        ..ReplayArgs::default()
    };
    let replay = open(args.options(trace.tokens_per_part)?, node.client_config()).await?;
    let client = replay.namespace.client();
    let (bound, began) = (client.hello().limits.max_batch_keys, Instant::now());
    let mut progress = Progress::new("requests", Some(trace.requests.len() as u64));
    let (mut unsettled, mut looks) = (0.0, Vec::new());
    for request in &trace.requests {
        let (number, blocks) = (request.number, request.blocks.len());
        ensure!(blocks <= bound, "request {number} has {blocks} blocks; a lookup can have {bound}");
        replay.serve(request).await.with_context(|| format!("request {number}"))?;
        let look = settle(client, sizes).await?;
        unsettled += f64::from(u8::from(!look.settled));
        progress.show(number + 1, || format!("{kind}: {} blocks in DRAM, {} on NVMe", look.dram, look.nvme));
        looks.push(look);
    }
    let tally = replay.tally().clone();
    let mut sample = shares(trace, tally.tier_tokens[0], tally.tier_tokens[1]);
    // In the second half, the tiers are full.
    let full = &looks[looks.len() / 2..];
    let mean = |blocks: fn(&Look) -> u64| share(full.iter().map(blocks).sum(), full.len() as u64);
    let most = |blocks: fn(&Look) -> u64| looks.iter().map(blocks).max().unwrap_or(0) as f64;
    sample.extend([
        ("resident_dram_mean", mean(|look| look.dram)),
        ("resident_dram_max", most(|look| look.dram)),
        ("resident_nvme_mean", mean(|look| look.nvme)),
        ("resident_nvme_max", most(|look| look.nvme)),
        ("unsettled", unsettled),
        ("bytes_verified", tally.bytes_verified as f64),
        ("bytes_wrong", tally.bytes_wrong as f64),
        ("parts_lost", tally.parts_lost.values().sum::<u64>() as f64),
        ("parts_present", tally.parts_present as f64),
        ("failed_calls", tally.errors.values().sum::<u64>() as f64),
        ("lookup_p99_us", tally.lookup_latency.summary()["p99"]),
        ("get_p99_us", tally.get_latency.summary()["p99"]),
        ("put_p99_us", tally.put_latency.summary()["p99"]),
        ("seconds", began.elapsed().as_secs_f64()),
    ]);
    let counters = client.stats(&Call::default()).await.context("stats")?.counters;
    for (name, counter) in [
        ("promoted", "kvkeep_promoted_parts_total"),
        ("demoted", "kvkeep_demoted_parts_total"),
        ("evicted", "kvkeep_evicted_parts_total"),
        ("not_written", "kvkeep_write_behind_dropped_total"),
    ] {
        sample.insert(name, counters.get(counter).copied().unwrap_or(0) as f64);
    }
    node.stop().await?;
    Ok(sample)
}

/// Numbers of blocks in the tiers.
struct Look {
    dram: u64,
    nvme: u64,
    settled: bool,
}

/// Waits until the node has written all blocks, ended the leases, and evicted down to its watermark.
async fn settle(client: &Client, sizes: &Sizes) -> anyhow::Result<Look> {
    let (began, mut pause) = (Instant::now(), LOOK);
    loop {
        let stats = client.stats(&Call::default()).await.context("stats")?;
        let tier = |wanted| {
            let tier = stats.tiers.iter().find(|t| convert::tier_opt_from_proto(t.tier) == Some(wanted));
            tier.with_context(|| format!("the node has no tier {wanted}"))
        };
        let (dram, nvme) = (tier(Tier::Dram)?, tier(Tier::Nvme)?);
        let dirty = stats.counters.get("kvkeep_dirty_bytes").copied().unwrap_or(0);
        let settled = dirty == 0 && stats.leased_blocks == 0 && dram.free_bytes >= sizes.free_bytes();
        if settled || began.elapsed() >= MAX_SETTLE {
            return Ok(Look { dram: dram.parts, nvme: nvme.parts, settled });
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_LOOK);
    }
}
