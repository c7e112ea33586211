//! `tenants`: the effect of a tenant that writes too much on another one.
//!
//! A steady tenant requests prompts. Popular ones come more often. Each request looks up the prompt, gets the cached blocks and
//! stores the others. Its quota on NVMe is smaller than all its prompts, so it has some misses even alone. Meanwhile, another
//! tenant writes several times its quota. For comparison, it does the same without quotas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_client::{Call, Client, ClientConfig, GetItem, LookupQuery, Namespace};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, RequestId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;

use crate::blocks::{key, keys, namespace, put_prefix, try_put};
use crate::compare::{Case, Clients, Report, RoundArgs};
use crate::measure::{Latencies, Sample};
use crate::node::{Node, NodeArgs, secret_file};

/// Blocks of one prompt.
const PROMPT_BLOCKS: u64 = 16;
/// Blocks of one put of the other tenant.
const PUT_BLOCKS: u64 = 8;
/// First id of the other tenant's blocks.
const FLOOD_IDS: u64 = 1 << 32;
/// Time between the starts of two requests.
const REQUEST_EVERY: Duration = Duration::from_millis(10);
/// Requests are made at least this often, so that the percentile is meaningful.
const MIN_REQUESTS: u64 = 100;
/// Names and tokens of the tenants.
const TENANTS: [(&str, &str); 3] =
    [("steady", "steady-0123456789"), ("flood", "flood-0123456789"), ("ops", "operator-0123456789")];

/// Flags of `kvkeep-bench tenants`.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("rounds", |a| a.default_value("5")), mut_arg("window_ms", |a| a.default_value("10000")))]
pub struct TenantsCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Size of a block, in bytes
    #[arg(long, default_value = "256KiB")]
    part_bytes: ByteSize,
    /// Number of prompts of the steady tenant, with 16 blocks each
    #[arg(long, default_value_t = 40)]
    prompts: u64,
    /// Bytes that the other tenant writes during a measurement, as a multiple of its quota on NVMe
    #[arg(long, default_value_t = 10)]
    times: u64,
    /// Memory for blocks. The quotas are 3/8 and 1/8 of it
    #[arg(long, default_value = "256MiB")]
    dram_bytes: ByteSize,
    /// Disk space for blocks. The quotas are 3/8 and 1/8 of it
    #[arg(long, default_value = "384MiB")]
    nvme_bytes: ByteSize,
}

/// The traffic of the other tenant during a measurement.
struct Neighbour {
    writes: bool,
    has_quotas: bool,
}

/// A node with its clients.
struct Host {
    node: Node,
    operator: Client,
    steady: Namespace,
    flood: Namespace,
    next: Arc<AtomicU64>,
}

/// Runs `kvkeep-bench tenants`.
pub async fn command(command: TenantsCommand) -> anyhow::Result<bool> {
    command.rounds.check(1)?;
    ensure!(command.part_bytes.0 > 0 && command.prompts > 0, "--part-bytes and --prompts must be at least 1");
    let mut report = Report::new("tenants", &command)?;
    let host = Host::start(&command).await?;
    let case = |name, writes, has_quotas| Case::new(name, Neighbour { writes, has_quotas });
    let mut cases = [
        case("alone", false, true),
        case("beside a flood", true, true),
        case("beside a flood, without quotas", true, false),
    ];
    let measure = async |neighbour: &mut Neighbour, window| host.measure(&command, neighbour, window).await;
    report.measure(&command.rounds, &mut cases, measure).await;
    for case in &cases[1..] {
        report.ratio(&case.name, "alone", "p99_us");
        if let (Some(hits), Some(alone)) = (report.median(&case.name, "hit_pct"), report.median("alone", "hit_pct")) {
            report.figures.insert(format!("hit rate {}, compared with alone, in points", case.name), hits - alone);
        }
    }
    report.finish(command.rounds.json.as_deref())?;
    host.node.stop().await?;
    Ok(true)
}

impl Host {
    async fn start(command: &TenantsCommand) -> anyhow::Result<Self> {
        let lines = TENANTS.map(|(name, token)| format!("{name} {token}{}", if name == "ops" { " admin" } else { "" }));
        let tokens = secret_file(&lines.join("\n"))?;
        let settings = format!(
            "[auth]\ntokens_file = {:?}\n[dram]\nbytes = \"{}\"\n[nvme]\nbytes = \"{}\"\n",
            tokens.path(),
            command.dram_bytes,
            command.nvme_bytes
        );
        let node = command.node.start("tenants", &settings).await?;
        let config = |n: usize| ClientConfig { token: Some(TENANTS[n].1.to_owned()), ..node.client_config() };
        let operator = Client::connect(config(2)).await.context("connect")?;
        let steady = namespace(config(0), "prompts", command.part_bytes.0).await?;
        let flood = namespace(config(1), "flood", command.part_bytes.0).await?;
        Ok(Self { node, operator, steady, flood, next: Arc::new(AtomicU64::new(FLOOD_IDS)) })
    }

    /// Sets or removes the quotas, and returns that of the other tenant on NVMe.
    async fn set_quotas(&self, command: &TenantsCommand, are_set: bool) -> anyhow::Result<u64> {
        let part = |bytes: ByteSize, eighths: u64| if are_set { bytes.0 / 8 * eighths } else { 0 };
        for (tenant, eighths) in [("steady", 3), ("flood", 1)] {
            let quotas = [command.dram_bytes, command.nvme_bytes].map(|bytes| Some(part(bytes, eighths)));
            self.operator
                .admin()
                .set_quota(tenant, quotas[0], quotas[1], &Call::default())
                .await
                .context("set a quota")?;
        }
        Ok(command.nvme_bytes.0 / 8)
    }

    async fn measure(&self, command: &TenantsCommand, other: &Neighbour, window: Duration) -> anyhow::Result<Sample> {
        let quota = self.set_quotas(command, other.has_quotas).await?;
        // The last measurement may have evicted prompts. The most popular ones are stored last.
        for prompt in (0..command.prompts).rev() {
            self.request(command, prompt).await?;
        }
        let mut flood = Clients::default();
        if other.writes {
            let put_bytes = PUT_BLOCKS * command.part_bytes.0;
            let every = window.mul_f64(put_bytes as f64 / (quota * command.times) as f64);
            let (namespace, next, part_bytes) = (self.flood.clone(), Arc::clone(&self.next), command.part_bytes.0);
            flood.start(every, move || {
                let (namespace, first) = (namespace.clone(), next.fetch_add(PUT_BLOCKS, Ordering::Relaxed));
                async move { try_put(&namespace, first..first + PUT_BLOCKS, part_bytes, Durability::Cached).await }
            });
        }
        let mut rng = StdRng::seed_from_u64(1);
        let (began, mut latencies, mut hits) = (Instant::now(), Latencies::default(), 0);
        while began.elapsed() < window || latencies.count() < MIN_REQUESTS {
            let due = Instant::now() + REQUEST_EVERY;
            // The square makes the first prompts more popular.
            let prompt = (rng.random::<f64>().powi(2) * command.prompts as f64) as u64;
            let (took, found) = self.request(command, prompt).await?;
            latencies.note(took);
            hits += found;
            tokio::time::sleep_until(due.into()).await;
        }
        let seconds = began.elapsed().as_secs_f64();
        let written = if other.writes { flood.stop().await?.1 } else { 0 };
        let summary = latencies.summary();
        Ok(Sample::from([
            ("requests", summary["count"]),
            ("hit_pct", hits as f64 * 100.0 / (latencies.count() * PROMPT_BLOCKS) as f64),
            ("p50_us", summary["p50"]),
            ("p99_us", summary["p99"]),
            ("flood_quotas", written as f64 / quota as f64),
            ("flood_mb_per_s", written as f64 / 1e6 / seconds),
        ]))
    }

    /// Looks up a prompt and gets its cached blocks. Returns the time for this and the number of blocks, and stores the others.
    async fn request(&self, command: &TenantsCommand, prompt: u64) -> anyhow::Result<(Duration, u64)> {
        let ids = prompt * PROMPT_BLOCKS..(prompt + 1) * PROMPT_BLOCKS;
        let call = Call::of(RequestId::new(&rand::random::<[u8; 8]>()).context("a request id")?);
        let began = Instant::now();
        let query = LookupQuery::of(keys(ids.clone())).leased(Duration::from_secs(10));
        let found = self.steady.lookup(&query, &call).await.context("lookup")?;
        let cached = u64::from(found.prefix_blocks);
        let items: Vec<_> = (ids.start..ids.start + cached).map(|id| GetItem::of(key(id))).collect();
        let mut hits = 0;
        if !items.is_empty() {
            let parts = self.steady.get(&items, found.lease_id(), &call).await.context("get")?;
            hits = parts.iter().filter(|part| part.is_hit()).count() as u64;
        }
        let took = began.elapsed();
        if let Some(lease) = found.lease_id() {
            self.steady.release(&[lease], &[], &call).await.context("release")?;
        }
        if cached < PROMPT_BLOCKS {
            // The blocks before are present, so only the others are sent.
            put_prefix(&self.steady, ids, command.part_bytes.0, Durability::Cached).await?;
        }
        Ok((took, hits))
    }
}
