//! `idle`: shows that a node depends on its active sessions, and not on those in the archive.
//!
//! Clients create small durable sessions, and all but the newest ones leave. At each size, the node is restarted and measured while nobody
//! calls it. Then a random sample of the sessions is brought back and compared.
//!
//! With `S3_DATA=/dev/shm`, MinIO needs 3.2 million inodes for the default sizes, which can exceed `nr_inodes`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_client::proto::ArchiveStatusReply;
use kvkeep_client::sessions::{Append, OpenSession, Restore};
use kvkeep_client::{Call, GetItem, Namespace};
use kvkeep_core::Durability;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;

use crate::blocks::{key, keys, namespace, put_prefix, wrong_bytes};
use crate::compare::write_json;
use crate::measure::{Latencies, median, private_bytes};
use crate::node::{Node, NodeArgs};
use crate::progress::Progress;

const BLOCKS: u64 = 2;
const BLOCK_BYTES: u64 = 512;
const TOKENS: u64 = 16 * BLOCKS;
/// The quota on NVMe for 10,000 active sessions. Blocks that have left stay cached, so the cache must be full at every size.
const CACHE_BYTES: u64 = 100 << 20;
/// Number of clients that create sessions at the same time.
const CLIENTS: usize = 64;
/// Sessions that are created between two looks at the node.
const BATCH: u64 = 2000;
/// Number of starts whose median counts.
const STARTS: usize = 5;
/// Number of listing intervals over which the requests of an idle node are counted.
const IDLE_ROUNDS: u64 = 3;
/// Time between two looks at the state of a node.
const POLL: Duration = Duration::from_millis(1000);

/// Flags of `kvkeep-bench idle`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct IdleCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Name of an S3 bucket. Endpoint and credentials come from the environment. The objects of the run stay in it
    #[arg(long)]
    bucket: String,
    /// Measure when this many sessions exist
    #[arg(long, value_delimiter = ',', default_value = "100000,1050000", value_name = "COUNTS")]
    sessions: Vec<u64>,
    /// Number of sessions that stay in the cluster
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    active: u64,
    /// Number of random sessions that are brought back at each size
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    sample: u64,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The results at one size.
#[derive(Default, Serialize)]
struct SizeResult {
    sessions: u64,
    active_sessions: u64,
    created_per_s: f64,
    requests_per_session: f64,
    start_ms: f64,
    /// Until the node has compared its sessions with their copies.
    start_requests: u64,
    /// Without the DRAM tier.
    memory_mib: f64,
    idle_requests_per_round: f64,
    record_p50_ms: f64,
    record_p99_ms: f64,
    record_requests: f64,
    compared_sessions: u64,
}

/// Runs `kvkeep-bench idle`.
pub async fn command(command: IdleCommand) -> anyhow::Result<bool> {
    ensure!(
        command.sessions.is_sorted() && command.sessions[0] > command.active,
        "--sessions must ascend, and exceed --active"
    );
    let url = format!("s3://{}/kvkeep-bench-{:08x}", command.bucket, rand::random::<u32>());
    let settings = format!(
        "[dram]\nbytes = \"256MiB\"\n[nvme]\nbytes = \"4GiB\"\n[sessions]\ngc_interval_ms = 60000\n[archive]\nurl = {url:?}\ndelay_ms = 500\n\
         list_interval_ms = 30000\nrequests_per_s = 100000\nmax_writes = 32\nmax_active_sessions = {}\n",
        command.active
    );
    let mut node = command.node.start("idle", &settings).await?;
    let mut results = Vec::new();
    let mut created = 0;
    let quota = Some(CACHE_BYTES.max(command.active * CACHE_BYTES / 10_000));
    IdleNode::of(&node).await?.namespace.client().admin().set_quota("default", None, quota, &Call::default()).await?;
    for &sessions in &command.sessions {
        let mut result = SizeResult { sessions, ..SizeResult::default() };
        IdleNode::of(&node).await?.create(created..sessions, command.active, &mut result).await?;
        created = sessions;
        let mut starts = Vec::new();
        for _ in 0..STARTS {
            node = node.restart().await?;
            starts.push(node.start_took.as_secs_f64() * 1e3);
        }
        result.start_ms = median(&starts);
        let idle = IdleNode::of(&node).await?;
        idle.measure_at_rest(&mut result).await?;
        idle.bring_back(sessions - command.active, command.sample, &mut result).await?;
        for (name, value) in serde_json::to_value(&result)?.as_object().into_iter().flatten() {
            println!("{name:<26}{:>12.1}", value.as_f64().unwrap_or_default());
        }
        println!();
        results.push(result);
    }
    write_json(&serde_json::json!({ "flags": command, "sizes": results }), command.json.as_deref())?;
    node.kill().await.map(|()| true)
}

fn token_ids(session: u64) -> Vec<u32> {
    (0..TOKENS).map(|n| (session * TOKENS + n) as u32).collect()
}

struct IdleNode {
    pid: u32,
    namespace: Namespace,
}

impl IdleNode {
    async fn of(node: &Node) -> anyhow::Result<Self> {
        Ok(Self { pid: node.pid, namespace: namespace(node.client_config(), "idle", BLOCK_BYTES).await? })
    }

    async fn status(&self) -> anyhow::Result<ArchiveStatusReply> {
        Ok(self.namespace.client().admin().archive(&Call::default()).await?)
    }

    async fn wait_until(&self, is_reached: impl Fn(&ArchiveStatusReply) -> bool) -> anyhow::Result<ArchiveStatusReply> {
        let mut progress = Progress::new("active sessions", None);
        loop {
            let status = self.status().await?;
            if is_reached(&status) {
                return Ok(status);
            }
            progress.show(status.active_sessions, || status.problems.join("; "));
            tokio::time::sleep(POLL).await;
        }
    }

    async fn create(&self, numbers: std::ops::Range<u64>, active: u64, result: &mut SizeResult) -> anyhow::Result<()> {
        let create = |number: u64| {
            let namespace = self.namespace.clone();
            async move {
                let id = number.to_string();
                let blocks = number * BLOCKS..(number + 1) * BLOCKS;
                let call = Call::default();
                let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
                ensure!(namespace.sessions().open(&id, &open, &call).await?.1, "session {id} existed");
                put_prefix(&namespace, blocks.clone(), BLOCK_BYTES, Durability::Cached).await?;
                let append = Append { keys: keys(blocks), token_ids: token_ids(number), ..Append::default() };
                Ok(namespace.sessions().append(&id, &append, &call).await.map(drop)?)
            }
        };
        let mut progress = Progress::new("sessions", Some(numbers.end));
        let began = Instant::now();
        let before = self.status().await?;
        for first in numbers.clone().step_by(BATCH as usize) {
            stream::iter(first..numbers.end.min(first + BATCH))
                .map(create)
                .buffer_unordered(CLIENTS)
                .try_collect::<()>()
                .await?;
            let status = self.wait_until(|status| status.active_sessions < active + 3 * BATCH).await?;
            progress.show(first, || format!("{} active", status.active_sessions));
        }
        let after = self.wait_until(|status| status.active_sessions <= active && status.pending_sessions == 0).await?;
        let count = (numbers.end - numbers.start) as f64;
        result.created_per_s = count / began.elapsed().as_secs_f64();
        result.requests_per_session = (after.requests - before.requests) as f64 / count;
        for _ in 0..2 {
            self.namespace.client().admin().fsck(true, &Call::default()).await?;
        }
        Ok(())
    }

    /// Waits until the scan has recorded its next page.
    async fn next_round(&self) -> anyhow::Result<ArchiveStatusReply> {
        let before = self.status().await?.scanned_objects;
        self.wait_until(|status| status.scanned_objects != before).await
    }

    async fn measure_at_rest(&self, result: &mut SizeResult) -> anyhow::Result<()> {
        ensure!(
            self.wait_until(|status| status.listed).await?.scanned,
            "the archive is too small to be scanned: raise --sessions"
        );
        let mut first = self.next_round().await?;
        // The comparison after the start has ended when a round has no more requests than the scan makes.
        loop {
            let next = self.next_round().await?;
            let has_ended = next.requests - first.requests < 2 * next.scanned_objects.abs_diff(first.scanned_objects);
            result.start_requests = first.requests;
            first = next;
            if has_ended {
                break;
            }
        }
        let mut last = first.clone();
        let mut memory = Vec::new();
        for _ in 0..IDLE_ROUNDS {
            last = self.next_round().await?;
            memory.push(private_bytes(self.pid).context("the node has ended")? as f64 / f64::from(1 << 20));
        }
        result.idle_requests_per_round = (last.requests - first.requests) as f64 / IDLE_ROUNDS as f64;
        result.memory_mib = median(&memory);
        result.active_sessions = last.active_sessions;
        Ok(())
    }

    /// Brings back random ones of the first sessions, one at a time: the record first, and then the blocks.
    async fn bring_back(&self, idle: u64, sample: u64, result: &mut SizeResult) -> anyhow::Result<()> {
        let sessions = self.namespace.sessions();
        let call = Call::default();
        let mut dice = StdRng::seed_from_u64(idle);
        let mut times = Latencies::default();
        let mut requests = Vec::new();
        for count in 0..sample {
            let number = dice.random_range(0..idle);
            let id = number.to_string();
            let blocks = number * BLOCKS..(number + 1) * BLOCKS;
            // The status looks at all active sessions, so only some requests are counted.
            let before = if count.is_multiple_of(10) { Some(self.status().await?.requests) } else { None };
            let began = Instant::now();
            sessions.get(&id, &call).await?;
            times.note(began.elapsed());
            if let Some(before) = before {
                requests.push((self.status().await?.requests - before) as f64);
            }
            ensure!(
                sessions.tokens_all(&id, &call).await?.ids == token_ids(number),
                "session {id} has wrong token ids"
            );
            let restored = sessions.restore(&id, &Restore::default(), &call).await?.finish().await?;
            let items: Vec<_> = blocks.clone().map(|block| GetItem::of(key(block))).collect();
            let parts = self.namespace.get(&items, None, &call).await?;
            let wrong: u64 = blocks.zip(parts).map(|(block, part)| wrong_bytes(block, BLOCK_BYTES, &part.data)).sum();
            ensure!((restored.usable_blocks, wrong) == (BLOCKS, 0), "session {id} has wrong or missing blocks");
            result.compared_sessions += 1;
        }
        let times = times.summary();
        result.record_p50_ms = times["p50"] / 1e3;
        result.record_p99_ms = times["p99"] / 1e3;
        result.record_requests = median(&requests);
        Ok(())
    }
}
