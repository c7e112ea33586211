//! `validate`: replays a trace through real nodes, and shows the prediction of the planner beside the measurement.
//!
//! The run is a small and fast copy of the plan: blocks have `--part-bytes`, the tiers have as many of them as in the plan, and time runs
//! `--speed` times as fast. Lookups, gets and puts are real, and all bytes are compared. The engines are a compute model: a request sleeps
//! for its prefill before it stores, and the planner's engine turns the measured hits and loads into times to first token. They have
//! no cache of their own, so that the nodes receive all tokens.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_client::{Call, Client, ClientConfig, OnUnreachable, convert};
use kvkeep_core::Tier;
use kvkeep_core::size::ByteSize;
use kvkeep_planner::plan::disk_rule::EngineState;
use kvkeep_planner::plan::hits::{RequestHits, TokenSource, TraceHits};
use kvkeep_planner::plan::journal::Journal;
use kvkeep_planner::plan::settings::{Setting, Setup};
use kvkeep_planner::plan::simulator::Simulator;
use kvkeep_planner::plan::timing::{self, SimulationResult, WorkQueue};
use kvkeep_planner::plan::units::Unit;
use kvkeep_planner::plan::{SetupArgs, engine};
use kvkeep_planner::trace::prepared::Prepared;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::compare::write_json;
use crate::node::{Node, NodeArgs};
use crate::progress::Progress;
use crate::replay::engine::Replay;
use crate::replay::options::{PolicyClockArg, ReplayArgs};
use crate::replay::tally::TIERS;
use crate::trace::Request;
use crate::trace::merge::{TraceNotes, WorkloadArgs};
use crate::{cluster, parallel, replay};

/// Maximum number of requests that run at the same time. If there are more, the nodes are too slow for the speed.
const MAX_RUNNING: usize = 4096;
/// Smallest tier of a node, in bytes.
const MIN_TIER_BYTES: f64 = (64 << 20) as f64;
/// Largest difference of a hit rate that agrees with the plan, in percentage points.
const MAX_POINTS: f64 = 2.0;
/// Largest difference of a time that agrees with the plan, as a share of the measured time.
const MAX_TIME_SHARE: f64 = 0.15;

/// Flags of `kvkeep-bench validate`.
#[derive(Args, Clone, Debug)]
pub struct ValidateCommand {
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    setup: SetupArgs,
    /// Use these running nodes, with their sizes. They must have no other clients, because the replay evicts their blocks. For a
    /// speed other than 1, start them with --policy-clock request [default: start nodes with the sizes dram and nvme]
    #[arg(long, num_args = 1..)]
    endpoint: Vec<String>,
    /// Use this access token for the endpoints. It needs the role admin
    #[arg(long, env = "KVKEEP_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Trust this authority (PEM) for https endpoints
    #[arg(long, env = "KVKEEP_CA")]
    ca: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
    /// Store each block of the trace with this size instead of its real one
    #[arg(long, default_value = "64KiB")]
    part_bytes: ByteSize,
    /// Run this many times as fast as the trace. Times are shown as in the trace
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    speed: u32,
    /// Write the comparison to this file as JSON. `-` is standard output
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// One predicted and measured number.
#[derive(Debug, Serialize)]
pub struct Compared {
    /// Its name.
    pub name: &'static str,
    /// Its unit.
    pub unit: Unit,
    /// The result of the planner.
    pub predicted: f64,
    /// The result of the nodes.
    pub measured: f64,
}

impl Compared {
    /// Returns the difference as a text, and whether it is small enough.
    fn difference(&self) -> (String, bool) {
        if self.unit == Unit::Share {
            let points = (self.predicted - self.measured) * 100.0;
            return (format!("{points:+.1} points"), points.abs() <= MAX_POINTS);
        }
        let share = self.predicted / self.measured.max(f64::MIN_POSITIVE) - 1.0;
        (format!("{:+.0} %", share * 100.0), share.abs() <= MAX_TIME_SHARE)
    }
}

/// The result of a validation.
#[derive(Debug, Serialize)]
pub struct Validation {
    schema: &'static str,
    /// The compared numbers.
    pub numbers: Vec<Compared>,
    /// Settings that describe the nodes as they were measured, as arguments of `--set`.
    pub measured_settings: Vec<String>,
    /// Bytes that were compared.
    pub bytes_verified: u64,
    /// Wrong bytes.
    pub bytes_wrong: u64,
    /// Calls that were refused or failed, and were repeated or left out.
    pub failed_calls: u64,
    #[serde(flatten)]
    notes: TraceNotes,
}

/// Runs `kvkeep-bench validate`. Returns whether all bytes were correct.
pub async fn command(command: ValidateCommand) -> anyhow::Result<bool> {
    let validation = measure(&command).await?;
    let line = |cells: [&str; 4], remark: &str| {
        eprintln!("{:<28}{:>11}{:>11}{:>14}{remark}", cells[0], cells[1], cells[2], cells[3])
    };
    line(["", "predicted", "measured", "difference"], "");
    for number in &validation.numbers {
        let ((difference, agrees), unit) = (number.difference(), number.unit);
        line(
            [number.name, &unit.show(number.predicted), &unit.show(number.measured), &difference],
            if agrees { "" } else { "  differs" },
        );
    }
    eprintln!("\n{} compared, {} bytes wrong", ByteSize(validation.bytes_verified).rounded(), validation.bytes_wrong);
    if validation.failed_calls > 0 {
        eprintln!("{} calls were refused or failed. If the hit rates differ, lower --speed", validation.failed_calls);
    }
    if !validation.measured_settings.is_empty() {
        eprintln!(
            "For the next validation, these speeds fit blocks of this size: --set {}",
            validation.measured_settings.join(" --set ")
        );
    }
    write_json(&validation, command.json.as_deref())?;
    Ok(validation.bytes_wrong == 0)
}

/// Predicts and measures.
///
/// # Errors
/// A flag is wrong, or a node failed.
pub async fn measure(command: &ValidateCommand) -> anyhow::Result<Validation> {
    use Setting::*;
    let mut given = command.setup.setup()?;
    ensure!(
        !command.endpoint.is_empty() || given.has(Dram) && given.has(Nvme),
        "name the sizes of the plan, as in --set dram=256G --set nvme=4T, or running nodes with --endpoint"
    );
    if !command.endpoint.is_empty() {
        given.set(Nodes, command.endpoint.len() as f64, "--endpoint");
    }
    let different = BTreeSet::from_iter(&command.endpoint).len();
    ensure!(different == command.endpoint.len(), "--endpoint names a node twice");
    given.set(EngineCache, 0.0, "validate");
    given.set(GpuTier, 0.0, "validate");
    given.set(EngineClients, 0.0, "validate");
    let (workload, SetupArgs { policy, hints, .. }) = (command.workload.clone(), command.setup.clone());
    let (simulator, planned, notes) = parallel::detached(move || {
        let (trace, notes) = workload.load()?.announced();
        let simulator = Simulator::new(trace, policy, hints, Journal::default());
        simulator.complete(&given).map(|planned| (simulator, planned, notes))
    })
    .await?;
    let trace = simulator.trace(&planned)?;
    let token_bytes = command.part_bytes.0 as f64 / f64::from(trace.tokens_per_part);
    let mut started = Vec::new();
    if command.endpoint.is_empty() {
        started = start_nodes(command, &planned, token_bytes / planned.cached_bytes()).await?;
    }
    let own = |endpoint: &String| ClientConfig {
        token: command.token.clone(),
        ca_file: command.ca.clone(),
        on_unreachable: OnUnreachable::Errors,
        liveness_timeout: Duration::from_secs(2),
        ..ClientConfig::to(endpoint.clone())
    };
    let configs = Vec::from_iter(command.endpoint.iter().map(own).chain(started.iter().map(Node::client_config)));
    // Each run has its own namespace, so that it finds no blocks of an earlier one.
    let namespace = format!("validate-{:08x}", rand::random::<u32>());
    let args = ReplayArgs {
        part_bytes: command.part_bytes,
        policy_clock: PolicyClockArg::Trace,
        namespace: Some(namespace),
        ..Default::default()
    };
    let mut replays = Vec::new();
    for config in configs {
        replays.push(
            replay::open(args.options(trace.tokens_per_part)?, ClientConfig { block_connections: 64, ..config })
                .await?,
        );
    }

    let speed = f64::from(command.speed);
    let setup = as_replayed(&planned, &replays, token_bytes, &trace, speed).await?;
    let copy = setup.clone();
    let (predicted, hits) = parallel::detached(move || Ok((simulator.run(&copy)?, simulator.hits(&copy)?))).await?;
    eprintln!(
        "replaying {} requests in {}",
        trace.requests.len(),
        Unit::Seconds.show(trace.span_ms() as f64 / 1000.0 / speed)
    );
    let engines = (0..setup[Engines] as usize).map(|_| Mutex::default()).collect();
    let fleet = Arc::new(ModelledEngines { trace, setup, speed, replays, engines, began: Instant::now() });
    let validation = fleet.run(&hits).await.map(|served| fleet.compare(&predicted, &served, notes));
    let namespace = &fleet.replays[0].namespace;
    if let Err(error) = namespace.client().remove_namespace(namespace.handle.namespace, true, &Call::default()).await {
        eprintln!("cannot remove the namespace {} of this run: {error}", args.namespace.unwrap_or_default());
    }
    for node in started {
        node.kill().await?;
    }
    validation
}

/// Starts the nodes of a plan, with tiers that are `scale` times as large.
async fn start_nodes(command: &ValidateCommand, planned: &Setup, scale: f64) -> anyhow::Result<Vec<Node>> {
    let [dram, nvme] = [Setting::Dram, Setting::Nvme].map(|tier| planned[tier] * scale);
    ensure!(
        dram >= MIN_TIER_BYTES && (nvme == 0.0 || nvme >= MIN_TIER_BYTES),
        "with blocks of {}, a node has {} of DRAM and {} of NVMe, and a tier needs 64 MiB: raise --part-bytes",
        command.part_bytes,
        Unit::Bytes.show(dram),
        Unit::Bytes.show(nvme)
    );
    let whole = |bytes: f64| (bytes as u64).next_multiple_of(4096);
    let nvme = if nvme == 0.0 { "off = true".to_owned() } else { format!("bytes = {}", whole(nvme)) };
    let tiers = format!("[dram]\nbytes = {}\n[nvme]\n{nvme}\ncodec = \"raw\"\n", whole(dram));
    let flags = ["--policy", command.setup.policy.word(), "--policy-clock", "request"];
    if planned[Setting::Nodes] == 1.0 {
        return Ok(vec![command.node.start_with("node", &tiers, &flags).await?]);
    }
    Ok(cluster::start(&command.node, &vec![&*tiers; planned[Setting::Nodes] as usize], &flags).await?.0)
}

/// Returns the setup that the replay really has, in the time of the trace.
async fn as_replayed(
    planned: &Setup,
    replays: &[Arc<Replay>],
    token_bytes: f64,
    trace: &Prepared,
    speed: f64,
) -> anyhow::Result<Setup> {
    use Setting::*;
    let mut sizes = Vec::new();
    for replay in replays {
        sizes.push(tier_sizes(replay.namespace.client()).await?);
    }
    ensure!(
        sizes.iter().all(|own| *own == sizes[0]),
        "all nodes of a plan must have the same sizes, and these have {sizes:?} bytes"
    );
    let [dram, nvme] = sizes[0].map(|bytes| bytes as f64);
    // The client has no GPU and no registered memory, so each get from NVMe goes through DRAM.
    let replaced =
        [(Dram, dram), (Nvme, nvme), (TokenBytes, token_bytes), (EngineBlock, f64::from(trace.tokens_per_part))];
    let replaced = replaced.into_iter().chain([(PromoteAtUse, 1.0), (CodecRatio, 1.0), (GpuLink, f64::INFINITY)]);
    let bandwidth = planned[GpuBandwidth] * token_bytes / planned[TokenBytes];
    let replaced = replaced.chain([(StoredRatio, 1.0), (CheckpointBytes, 0.0), (GpuBandwidth, bandwidth)]);
    let slower = [DramRead, NvmeRead, NvmeWrite, LinkRate].map(|rate| (rate, planned[rate] / speed));
    let longer = [DramLatency, NvmeLatency, LinkLatency].map(|latency| (latency, planned[latency] * speed));
    let mut setup = planned.clone();
    replaced.chain(slower).chain(longer).for_each(|(setting, value)| setup.set(setting, value, "validate"));
    Ok(setup)
}

/// Returns the sizes of DRAM and NVMe of a node.
async fn tier_sizes(client: &Client) -> anyhow::Result<[u64; 2]> {
    let stats = client.stats(&Call::default()).await.context("cannot read the sizes of a node")?;
    let size = |tier| {
        stats.tiers.iter().find(|t| convert::tier_opt_from_proto(t.tier) == Some(tier)).map_or(0, |t| t.capacity_bytes)
    };
    Ok([Tier::Dram, Tier::Nvme].map(size))
}

/// The measurement of one request. Times are those of the trace, in seconds.
struct ServedRequest {
    number: usize,
    engine: usize,
    /// Tokens from DRAM, NVMe and other nodes.
    tokens: [u64; TIERS.len()],
    load: f64,
}

/// The load generator.
struct ModelledEngines {
    trace: Arc<Prepared>,
    setup: Setup,
    speed: f64,
    /// The client of each node.
    replays: Vec<Arc<Replay>>,
    engines: Vec<Mutex<WorkQueue>>,
    began: Instant,
}

impl ModelledEngines {
    /// Returns the time of the trace, in seconds.
    fn now(&self) -> f64 {
        self.began.elapsed().as_secs_f64() * self.speed
    }

    async fn sleep_until(&self, seconds: f64) {
        tokio::time::sleep_until(self.began + Duration::from_secs_f64(seconds / self.speed)).await;
    }

    /// Starts each request at its time, on the engine that it has in the prediction. Returns the requests after the warm-up.
    async fn run(self: &Arc<Self>, hits: &TraceHits) -> anyhow::Result<Vec<ServedRequest>> {
        let (mut running, mut served) = (JoinSet::new(), Vec::new());
        let mut progress = Progress::new("requests", Some(self.trace.requests.len() as u64));
        let first = engine::first_counted(&self.trace, &self.setup);
        for (number, request) in self.trace.requests.iter().enumerate() {
            self.sleep_until(request.at_ms as f64 / 1000.0).await;
            while let Some(done) = running.try_join_next() {
                served.extend(done??);
            }
            ensure!(running.len() < MAX_RUNNING, "{MAX_RUNNING} requests are waiting: lower --speed, or raise engines");
            let (fleet, engine) = (Arc::clone(self), hits.requests[number].engine);
            running.spawn(async move {
                let served = fleet.serve(&fleet.trace.requests[number], engine).await;
                served.map(|served| (number >= first).then_some(served)).with_context(|| format!("request {number}"))
            });
            progress.show(number as u64, || format!("{} running", running.len()));
        }
        while let Some(done) = running.join_next().await {
            served.extend(done??);
        }
        Ok(served)
    }

    async fn serve(&self, request: &Request, engine: usize) -> anyhow::Result<ServedRequest> {
        let (replay, arrived) = (&self.replays[engine % self.replays.len()], self.now());
        let loaded = replay.load(request).await?;
        let tokens = TIERS.map(|tier| {
            loaded.read.iter().filter(|(_, own)| *own == Some(tier)).map(|(tokens, _)| tokens).sum::<u64>()
        });
        let prefill =
            engine::prefill_seconds(&self.setup, request.info.input_tokens, tokens.iter().sum::<u64>() as u32);
        let ready = self.now();
        let first_token = ready + self.engines[engine].lock().add(ready, prefill);
        replay.release(&loaded).await;
        // New blocks exist only after their prefill.
        self.sleep_until(first_token).await;
        replay.store(request, &loaded).await?;
        Ok(ServedRequest { number: request.number as usize, engine, tokens, load: ready - arrived })
    }

    fn compare(&self, predicted: &SimulationResult, served: &[ServedRequest], notes: TraceNotes) -> Validation {
        let input: f64 =
            served.iter().map(|request| f64::from(self.trace.requests[request.number].info.input_tokens)).sum();
        let tokens = |tier: usize| served.iter().map(|request| request.tokens[tier] as f64).sum::<f64>();
        let hits = |name, predicted_tokens: f64, measured_tokens: f64| Compared {
            name,
            unit: Unit::Share,
            predicted: predicted_tokens / predicted.input_tokens,
            measured: measured_tokens / input,
        };
        let of = |source: TokenSource| predicted.tokens[source as usize];
        let count = self.trace.requests.len();
        let (mut found, mut loads) = (vec![RequestHits::default(); count], vec![0.0; count]);
        for &ServedRequest { number, engine, tokens, load } in served {
            (found[number].engine, loads[number]) = (engine, load);
            found[number].tokens[TokenSource::Dram as usize..].copy_from_slice(&tokens.map(|tokens| tokens as u32));
        }
        let mut measured = MeasuredLoads { found: &found, seconds: loads };
        let ttft = timing::percentiles(engine::serve(&self.trace, &found, &self.setup, &mut measured).ttft);
        let load = timing::percentiles(served.iter().map(|request| request.load).collect());
        let time = |name, predicted, measured| Compared { name, unit: Unit::Seconds, predicted, measured };
        let numbers = vec![
            hits("tokens from DRAM", of(TokenSource::Dram), tokens(0)),
            hits("tokens from NVMe", of(TokenSource::Nvme), tokens(1)),
            hits("tokens from other nodes", of(TokenSource::Remote), tokens(2)),
            hits("tokens from any tier", predicted.tokens.iter().sum(), (0..TIERS.len()).map(tokens).sum()),
            time("time to first token, p50", predicted.ttft[50], ttft[50]),
            time("time to first token, p95", predicted.ttft[95], ttft[95]),
            time("lookup and loading, p50", predicted.load[50], load[50]),
            time("lookup and loading, p95", predicted.load[95], load[95]),
        ];
        let tallies = Vec::from_iter(self.replays.iter().map(|replay| replay.tally().clone()));
        Validation {
            notes,
            schema: "kvkeep-bench/validate/1",
            numbers,
            measured_settings: self.measured_settings(served),
            bytes_verified: tallies.iter().map(|tally| tally.bytes_verified).sum(),
            bytes_wrong: tallies.iter().map(|tally| tally.bytes_wrong).sum(),
            failed_calls: tallies.iter().flat_map(|tally| tally.errors.values()).sum(),
        }
    }

    /// Estimates the latency from the tenth of the requests that loaded fastest, and the bandwidth of each tier from the median of the
    /// requests that loaded most of their tokens from it.
    fn measured_settings(&self, served: &[ServedRequest]) -> Vec<String> {
        let latency = timing::percentiles(served.iter().map(|request| request.load).collect())[10];
        let mut settings = vec![format!("{}={:.0}us", Setting::DramLatency.name(), latency / self.speed * 1e6)];
        for (tier, setting) in [Setting::DramRead, Setting::NvmeRead, Setting::LinkRate].into_iter().enumerate() {
            let is_long = |request: &&ServedRequest| request.tokens[tier] >= 8 * u64::from(self.trace.tokens_per_part);
            let mostly = served
                .iter()
                .filter(is_long)
                .filter(|request| request.tokens[tier] * 5 > request.tokens.iter().sum::<u64>() * 4);
            let rate = |request: &ServedRequest| {
                request.tokens[tier] as f64 * self.setup[Setting::TokenBytes] / (request.load - latency).max(1e-9)
            };
            let median = timing::percentiles(mostly.map(rate).collect())[50] * self.speed;
            settings.extend((median > 0.0).then(|| format!("{}={:.0}MB/s", setting.name(), median / 1e6)));
        }
        settings
    }
}

/// Gives the planner's engines the loads of a replay, by the number of their request.
struct MeasuredLoads<'a> {
    found: &'a [RequestHits],
    seconds: Vec<f64>,
}

impl engine::Store for MeasuredLoads<'_> {
    fn prepare(&mut self, number: usize, now: f64, _: EngineState) -> (RequestHits, f64) {
        (self.found[number], now)
    }

    fn load(&mut self, number: usize, now: f64, _: f64) -> f64 {
        now + self.seconds[number]
    }
}
