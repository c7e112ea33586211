//! Appends per second over gRPC. Many sessions have one append of one block at a time, and the blocks are stored before.
//!
//! Three kinds are measured: sessions with durability `cached`, durable sessions with durable blocks, and durable sessions
//! whose appends make the blocks durable. Each runs alone, and during durable puts of other clients.
//!
//! Lower bound: one call and a share of a log sync. If the append makes the block durable, also one write of its payload and a
//! share of a flush.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use kvkeep_client::sessions::Append;
use kvkeep_client::{Call, ClientConfig, Namespace, OpenSession};
use kvkeep_core::Durability;
use tokio::task::JoinSet;

use super::SessionsCommand;
use crate::blocks::{key, keys, namespace, put_prefixes, try_put};
use crate::cluster;
use crate::compare::{Case, Clients, Report};
use crate::measure::{Latencies, Sample, Stopwatch};

/// Memory for blocks.
const ARENA_BYTES: u64 = 1 << 30;
/// Disk space in addition to the blocks of the sessions.
const ROOM_BYTES: u64 = 4 << 30;
/// Connections of the client that appends.
const CONNECTIONS: usize = 8;
/// Blocks in one put of the other clients.
const WRITE_BLOCKS: u64 = 8;
/// Size of each of these blocks, in bytes.
const WRITE_BYTES: u64 = 1 << 20;
/// Blocks that each of these clients keeps. It removes older ones.
const WRITES_KEPT: u64 = 16 * WRITE_BLOCKS;
/// Pause after a refused put.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// Time between the start of these puts and the measurement.
const WRITE_LEAD: Duration = Duration::from_secs(1);
/// First id of these blocks.
const WRITE_IDS: u64 = 1 << 48;

/// One kind of append.
struct Kind {
    durability: Durability,
    /// Whether the append makes the block durable.
    raises: bool,
    beside_puts: bool,
}

/// The clients and their state.
struct Bench<'a> {
    command: &'a SessionsCommand,
    namespace: Namespace,
    writers: Vec<(Namespace, Arc<AtomicU64>)>,
    /// The next ids for prefixes that are put for one measurement.
    fresh: u64,
    measured: u32,
}

/// Measures all kinds.
pub(super) async fn measure(command: &SessionsCommand, report: &mut Report) -> anyhow::Result<()> {
    let per_round = u64::from(command.sessions) * u64::from(command.appends);
    let raised = per_round * command.part_bytes.0 * (2 * u64::from(command.rounds.rounds) + 3);
    let nvme_bytes = ROOM_BYTES + 2 * raised;
    let tiers = format!("[dram]\nbytes = {ARENA_BYTES}\n[nvme]\nbytes = {nvme_bytes}\n");
    let nodes = match command.nodes {
        1 => vec![command.start("appends", ARENA_BYTES, 0, nvme_bytes, "").await?],
        count => cluster::start(&command.node, &vec![&*tiers; count], &[]).await?.0,
    };
    let node = &nodes[0];
    let open = async |connections| {
        namespace(ClientConfig { connections, ..node.client_config() }, "sessions", WRITE_BYTES).await
    };
    let mut writers = Vec::new();
    for n in 1..=u64::from(command.writers) {
        writers.push((open(1).await?, Arc::new(AtomicU64::new(n * WRITE_IDS))));
    }
    let mut bench = Bench { command, namespace: open(CONNECTIONS).await?, writers, fresh: per_round, measured: 0 };
    bench.put_prefixes(0, Durability::Durable).await?;
    let mut cases = Vec::new();
    for (name, durability, raises) in [
        ("append, cached", Durability::Cached, false),
        ("append, durable", Durability::Durable, false),
        ("append, makes its block durable", Durability::Durable, true),
    ] {
        cases.push(Case::new(name, Kind { durability, raises, beside_puts: false }));
        cases.push(Case::new(format!("{name}, beside durable puts"), Kind { durability, raises, beside_puts: true }));
    }
    report.measure(&command.rounds, &mut cases, async |kind, _| bench.measure(kind).await).await;
    drop(bench);
    for node in nodes {
        node.stop().await?;
    }
    Ok(())
}

impl Bench<'_> {
    /// Stores one prefix for each session.
    async fn put_prefixes(&self, base: u64, durability: Durability) -> anyhow::Result<()> {
        let each = u64::from(self.command.appends);
        let firsts = (base..).step_by(each as usize).take(self.command.sessions as usize);
        let prefixes = firsts.map(|first| (self.namespace.clone(), first..first + each));
        put_prefixes(prefixes, self.command.part_bytes.0, durability).await
    }

    /// Makes all appends of one kind: one after the other within a session, and all sessions at the same time.
    async fn measure(&mut self, kind: &Kind) -> anyhow::Result<Sample> {
        let each = u64::from(self.command.appends);
        let mut base = 0;
        if kind.raises {
            base = self.fresh;
            self.fresh += u64::from(self.command.sessions) * each;
            self.put_prefixes(base, Durability::Cached).await?;
        }
        self.measured += 1;
        let ids: Vec<String> = (0..self.command.sessions).map(|n| format!("{}/{n}", self.measured)).collect();
        let open = OpenSession { durability: Some(kind.durability), ..OpenSession::default() };
        for id in &ids {
            self.namespace.sessions().open(id, &open, &Call::default()).await.context("open")?;
        }
        let (mut puts, put_since) = (Clients::default(), Instant::now());
        if kind.beside_puts {
            self.writers.iter().for_each(|(namespace, next)| write(&mut puts, namespace.clone(), Arc::clone(next)));
            tokio::time::sleep(WRITE_LEAD).await;
        }
        let watch = Stopwatch::start(&[]);
        let mut appending = JoinSet::new();
        for (id, first) in ids.into_iter().zip((base..).step_by(each as usize)) {
            appending.spawn(append_all(self.namespace.clone(), id, first, each));
        }
        let mut latencies = Latencies::default();
        while let Some(done) = appending.join_next().await {
            latencies.add(&done.context("an appending task panicked")??);
        }
        let mut sample = watch.sample(&latencies, 0);
        let (_, put) = puts.stop().await?;
        sample.insert("put_mb_per_s", put as f64 / 1e6 / put_since.elapsed().as_secs_f64());
        Ok(sample)
    }
}

/// Appends the blocks of a prefix to a session, one by one.
async fn append_all(namespace: Namespace, id: String, first: u64, count: u64) -> anyhow::Result<Latencies> {
    let sessions = namespace.sessions();
    let mut latencies = Latencies::default();
    for n in 0..count {
        let append = Append { from_block: n, keys: vec![key(first + n)], ..Append::default() };
        let began = Instant::now();
        sessions.append(&id, &append, &Call::default()).await.with_context(|| format!("append to {id}"))?;
        latencies.note(began.elapsed());
    }
    Ok(latencies)
}

/// Starts a client that puts durable blocks and removes its older ones.
fn write(puts: &mut Clients, namespace: Namespace, next: Arc<AtomicU64>) {
    puts.start(Duration::ZERO, move || {
        let (namespace, first) = (namespace.clone(), next.fetch_add(WRITE_BLOCKS, Ordering::Relaxed));
        async move {
            let taken = try_put(&namespace, first..first + WRITE_BLOCKS, WRITE_BYTES, Durability::Durable).await?;
            if taken < WRITE_BLOCKS * WRITE_BYTES {
                tokio::time::sleep(WRITE_PAUSE).await;
            }
            let oldest = first.saturating_sub(WRITES_KEPT);
            namespace.remove(&keys(oldest..oldest + WRITE_BLOCKS), &Call::default()).await.context("remove")?;
            Ok(taken)
        }
    });
}
