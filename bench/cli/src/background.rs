//! `background`: the effect of background work on gets from DRAM.
//!
//! One client gets single parts from DRAM, one after the other. Meanwhile, the node does nothing else (`idle`), verifies both
//! tiers at full speed (`scrub`), stores the puts of another client (`write-behind`), or does both. Puts use processors
//! themselves. The same puts to a node without NVMe (`puts`) show this share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, RequestId, Tier};
use serde::Serialize;

use crate::blocks::{key, keys, namespace, put_prefix, try_put};
use crate::compare::{Case, Clients, Report, RoundArgs, calls};
use crate::measure::Sample;
use crate::node::{Node, NodeArgs};

/// Parts that are read.
const PARTS: u64 = 64;
/// Blocks of one background put.
const PUT_BLOCKS: u64 = 8;
/// First id of the background blocks.
const BACKGROUND_IDS: u64 = 1 << 32;
/// Time limit of a scrub.
const SCRUB_WAIT: Duration = Duration::from_secs(60);
/// The lease lasts this much longer than a measurement, so that the parts stay in DRAM.
const LEASE_MORE: Duration = Duration::from_secs(20);

/// Flags of `kvkeep-bench background`.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("rounds", |a| a.default_value("5")), mut_arg("window_ms", |a| a.default_value("3000")))]
pub struct BackgroundCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Size of a part
    #[arg(long, default_value = "1MiB", value_name = "SIZE")]
    part_bytes: ByteSize,
    /// Speed of the other client's puts
    #[arg(long, default_value = "384MiB/s", value_name = "RATE", value_parser = crate::flags::bandwidth)]
    put_bytes_per_s: ByteSize,
    /// Memory for blocks
    #[arg(long, default_value = "512MiB", value_name = "SIZE", help_heading = "Nodes")]
    dram_bytes: ByteSize,
    /// Disk space for blocks
    #[arg(long, default_value = "1GiB", value_name = "SIZE", help_heading = "Nodes")]
    nvme_bytes: ByteSize,
}

/// The work of the node during the gets.
struct Work {
    scrubs: bool,
    puts: bool,
    /// Whether the puts are also written to NVMe.
    nvme: bool,
}

/// A node, and a namespace for each of its two clients.
struct Host {
    node: Node,
    foreground: Namespace,
    background: Namespace,
}

/// Runs `kvkeep-bench background`.
pub async fn command(command: BackgroundCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    ensure!(
        command.part_bytes.0 > 0 && command.put_bytes_per_s.0 > 0,
        "--part-bytes and --put-bytes-per-s must be at least 1"
    );
    let mut report = Report::new("background", &command)?;
    let with_nvme = Host::start(&command, "nvme", &format!("bytes = \"{}\"", command.nvme_bytes)).await?;
    let memory_only = Host::start(&command, "memory", "off = true").await?;
    let work = |name, scrubs, puts, nvme| Case::new(name, Work { scrubs, puts, nvme });
    let mut cases = [
        work("idle", false, false, true),
        work("scrub", true, false, true),
        work("puts", false, true, false),
        work("write-behind", false, true, true),
        work("scrub and write-behind", true, true, true),
    ];
    let next = Arc::new(AtomicU64::new(BACKGROUND_IDS));
    let measure = async |work: &mut Work, window| {
        let host = if work.nvme { &with_nvme } else { &memory_only };
        host.measure(&command, work, window, &next).await
    };
    report.measure(&command.rounds, &mut cases, measure).await;
    for case in &cases[1..] {
        report.ratio(&case.name, "idle", "p50_us");
        report.ratio(&case.name, "idle", "p99_us");
    }
    report.finish(command.rounds.json.as_deref())?;
    with_nvme.node.stop().await?;
    memory_only.node.stop().await?;
    Ok(true)
}

impl Host {
    /// Starts a node and stores the parts that are read.
    async fn start(command: &BackgroundCommand, name: &str, nvme: &str) -> anyhow::Result<Self> {
        let arena = format!("[dram]\nbytes = \"{}\"\nscrub_bytes_per_s = 0\n", command.dram_bytes);
        let settings = format!("{arena}\n[nvme]\n{nvme}\nscrub_bytes_per_s = 0\n");
        let node = command.node.start(name, &settings).await?;
        let open = || namespace(node.client_config(), "background", command.part_bytes.0);
        let (foreground, background) = (open().await?, open().await?);
        put_prefix(&foreground, 0..PARTS, command.part_bytes.0, Durability::Cached).await?;
        Ok(Self { node, foreground, background })
    }

    /// Gets parts one after the other during some work.
    async fn measure(
        &self,
        command: &BackgroundCommand,
        work: &Work,
        window: Duration,
        next: &Arc<AtomicU64>,
    ) -> anyhow::Result<Sample> {
        let call = Call::of(RequestId::new(&rand::random::<[u8; 8]>()).context("a request id")?);
        let query = LookupQuery::of(keys(0..PARTS)).leased(window + LEASE_MORE);
        let found = self.foreground.lookup(&query, &call).await?;
        let lease = found.lease_id();
        ensure!(u64::from(found.prefix_blocks) == PARTS, "the foreground's parts were evicted");
        let items: Arc<Vec<_>> = Arc::new((0..PARTS).map(|n| GetItem::of(key(n))).collect());
        // Loads parts that were demoted to NVMe into DRAM again.
        self.foreground.get(&items, lease, &call).await.context("get")?;

        let (mut scrubs, mut puts) = (Clients::default(), Clients::default());
        let began = Instant::now();
        if work.scrubs {
            for tier in [Tier::Dram, Tier::Nvme] {
                let client = self.background.client().clone();
                scrubs.start(Duration::ZERO, move || {
                    let client = client.clone();
                    async move {
                        let scrubbed =
                            client.admin().scrub(tier, SCRUB_WAIT, &Call::default()).await.context("scrub")?;
                        ensure!(scrubbed.bad_parts == 0, "a scrub found {} bad blocks", scrubbed.bad_parts);
                        Ok(scrubbed.checked_bytes)
                    }
                });
            }
        }
        if work.puts {
            let (background, next, bytes) = (self.background.clone(), Arc::clone(next), command.part_bytes.0);
            let every = (PUT_BLOCKS * bytes) as f64 / command.put_bytes_per_s.0 as f64;
            puts.start(Duration::from_secs_f64(every), move || {
                let (background, first) = (background.clone(), next.fetch_add(PUT_BLOCKS, Ordering::Relaxed));
                async move { try_put(&background, first..first + PUT_BLOCKS, bytes, Durability::Cached).await }
            });
        }
        let (not_from_dram, number) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicUsize::new(0)));
        let (foreground, asked, elsewhere) = (self.foreground.clone(), call.clone(), Arc::clone(&not_from_dram));
        let get = move |_| {
            let (foreground, call, elsewhere) = (foreground.clone(), asked.clone(), Arc::clone(&elsewhere));
            let item = items[number.fetch_add(1, Ordering::Relaxed) % items.len()].clone();
            async move {
                let got = foreground.get(&[item], lease, &call).await.context("get")?;
                let part = got.first().context("a get without an answer")?;
                ensure!(!part.is_hit() || part.sums_ok, "a part with other bytes than were put");
                let from_dram = part.is_hit() && part.tier == Some(Tier::Dram);
                elsewhere.fetch_add(u64::from(!from_dram), Ordering::Relaxed);
                Ok(part.data.len() as u64)
            }
        };
        let mut sample = calls(window, 1, &[self.node.pid], get).await?;
        sample.insert("not_from_dram", not_from_dram.load(Ordering::Relaxed) as f64);
        sample.insert("put_mb_per_s", puts.stop().await?.1 as f64 / 1e6 / began.elapsed().as_secs_f64());
        sample.insert("scrubbed_mb_per_s", scrubs.stop().await?.1 as f64 / 1e6 / began.elapsed().as_secs_f64());
        self.foreground.release(&[], std::slice::from_ref(&call.request_id), &call).await?;
        Ok(sample)
    }
}
