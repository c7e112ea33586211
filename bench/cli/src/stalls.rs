//! `stalls`: the longest time that a lookup waits during other work of the node.
//!
//! A node has many namespaces with small blocks, and a long session with many forks. Two clients look up prefixes, one without
//! a lease and one with a lease. Meanwhile, one kind of work runs again and again: an admin call, watchers, garbage collection,
//! or clients that do not read their replies. Lookups have no timeout here. The target is 100 ms, because the SDK then treats
//! the server as unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use kvkeep_client::{Call, Client, LookupQuery, Namespace, Watch};
use kvkeep_core::{Durability, Tier};
use parking_lot::Mutex;
use serde::Serialize;

use crate::blocks::{any_size_layout, keys, put_prefix, put_prefixes, save_session};
use crate::compare::{Case, Clients, Report, RoundArgs};
use crate::grpc::stock::Stock;
use crate::measure::{Latencies, Sample};
use crate::node::{Node, NodeArgs};

/// Shortest time between two lookups of a client.
const PAUSE: Duration = Duration::from_millis(1);
/// Duration of a lease. The next lookup releases it.
const LEASE: Duration = Duration::from_secs(30);
/// Size of a small block, in bytes.
const BLOCK_BYTES: u64 = 1 << 10;
/// Space of a small block in DRAM (slot and entry) and on NVMe (header and payload), in bytes.
const BLOCK_IN_DRAM: u64 = (4 << 10) + 512;
const BLOCK_ON_NVME: u64 = 8 << 10;
/// Additional size of each tier.
const EXTRA_BYTES: u64 = 1 << 30;
/// Number of clients that do not read their replies.
const SLOW_READERS: usize = 8;
/// Blocks that each of them requests: more than a connection can buffer.
const SLOW_BLOCKS: u64 = 64;
const SLOW_BYTES: u64 = 1 << 20;
/// First ids of their blocks, and of those of the long session.
const SLOW_IDS: u64 = 1 << 48;
const SESSION_IDS: u64 = 1 << 49;
/// Time between two removals of namespaces.
const REMOVAL_PAUSE: Duration = Duration::from_millis(100);
/// Time limit of a scrub.
const SCRUB_WAIT: Duration = Duration::from_secs(60);
/// Blocks per page of a list.
const PAGE: usize = 4096;

/// Flags of `kvkeep-bench stalls`. A measurement lasts until the other work was done at least once.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("rounds", |a| a.default_value("1")), mut_arg("window_ms", |a| a.default_value("5000")))]
pub struct StallsCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Number of namespaces, at most 1,000. Half of them can be removed
    #[arg(long, default_value_t = 1000)]
    namespaces: u64,
    /// Number of blocks of 1 KiB in all namespaces
    #[arg(long, default_value_t = 1_000_000)]
    blocks: u64,
    /// Number of keys per lookup
    #[arg(long, default_value_t = 512)]
    keys: u64,
    /// Number of blocks of the long session
    #[arg(long, default_value_t = 40_000)]
    session_blocks: u64,
    /// Number of forks of the long session
    #[arg(long, default_value_t = 600)]
    forks: u32,
    /// Measure only these kinds of work, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Work>,
}

/// The work of the node during the lookups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Work {
    /// No other work
    Nothing,
    /// Status of the node
    Status,
    /// Statistics
    Stats,
    /// List of namespaces
    Namespaces,
    /// List of leases
    Leases,
    /// List of the blocks of a namespace
    List,
    /// Explanation of a block
    Explain,
    /// Snapshots of all namespaces for two watchers
    Watchers,
    /// Check of durable sessions
    Fsck,
    /// Garbage collection and check of durable sessions
    Gc,
    /// Clients that do not read their gets
    SlowReaders,
    /// Removal of namespaces, ten per second
    Removals,
    /// Scrub of DRAM and NVMe
    Scrub,
}

/// Runs `kvkeep-bench stalls`.
pub async fn command(command: StallsCommand) -> anyhow::Result<bool> {
    command.rounds.check(1)?;
    ensure!((2..=1000).contains(&command.namespaces), "--namespaces must be 2 to 1000");
    ensure!(command.keys >= 1, "--keys must be at least 1");
    ensure!(command.blocks / command.namespaces >= command.keys, "a namespace has fewer blocks than a lookup has keys");
    let mut report = Report::new("stalls", &command)?;
    let lab = Lab::start(&command).await?;
    let works = if command.only.is_empty() { Work::value_variants() } else { &command.only };
    let name = |work: &Work| work.to_possible_value().map(|value| format!("beside {}", value.get_name()));
    let mut cases: Vec<_> = works.iter().map(|work| Case::new(name(work).unwrap_or_default(), *work)).collect();
    report.measure(&command.rounds, &mut cases, async |work, window| lab.measure(*work, window).await).await;
    let longest = |number| cases.iter().filter_map(|case| report.median(&case.name, number)).fold(0.0, f64::max);
    let longest = longest("max_ms").max(longest("leased_max_ms"));
    let figure = "longest wait of a lookup, ms (target: under 100 with 1,000 namespaces and a million blocks)";
    report.figures.insert(figure.to_owned(), longest);
    report.finish(command.rounds.json.as_deref())?;
    lab.node.stop().await?;
    Ok(true)
}

/// The node with its contents.
struct Lab {
    node: Node,
    operator: Client,
    /// The namespaces, each with the first keys of its prefix.
    prefixes: Arc<Vec<(Namespace, Vec<Bytes>)>>,
    /// Number of removed namespaces, all from the second half.
    removed: AtomicUsize,
}

impl Lab {
    async fn start(command: &StallsCommand) -> anyhow::Result<Self> {
        // The tiers are larger than the blocks, so nothing is evicted.
        let bytes = |of_block| (command.blocks + command.session_blocks) * of_block * 6 / 5 + EXTRA_BYTES;
        let tier = |name, of_block| format!("[{name}]\nbytes = {}\nscrub_bytes_per_s = 0\n", bytes(of_block));
        // Waits are measured, so slow readers must not make the node refuse lookups as overload.
        let limits = "[limits]\nmax_transfers = 65536\n";
        let settings = tier("dram", BLOCK_IN_DRAM) + &tier("nvme", BLOCK_ON_NVME) + limits;
        let node = command.node.start("", &settings).await?;
        let operator = Client::connect(node.client_config()).await?;
        let mut lab = Self { node, operator, prefixes: Arc::default(), removed: AtomicUsize::new(0) };
        let began = Instant::now();
        lab.fill(command).await.context("fill the node")?;
        lab.make_sessions(command.session_blocks, command.forks).await.context("make sessions")?;
        eprintln!("the node was filled in {:.0} s", began.elapsed().as_secs_f64());
        Ok(lab)
    }

    async fn register(&self, name: &str) -> anyhow::Result<Namespace> {
        Ok(self.operator.register_namespace(name, &any_size_layout(SLOW_BYTES), "generated").await?)
    }

    /// Stores one prefix of small blocks in each namespace.
    async fn fill(&mut self, command: &StallsCommand) -> anyhow::Result<()> {
        let (each, mut prefixes) = (command.blocks / command.namespaces, Vec::new());
        for n in 0..command.namespaces {
            prefixes.push((self.register(&format!("stalls-{n}")).await?, n * each..(n + 1) * each));
        }
        put_prefixes(prefixes.iter().cloned(), BLOCK_BYTES, Durability::Cached).await?;
        let first =
            |(namespace, ids): (_, std::ops::Range<u64>)| (namespace, keys(ids.start..ids.start + command.keys));
        self.prefixes = Arc::new(prefixes.into_iter().map(first).collect());
        let slow = self.register("slow").await?;
        put_prefix(&slow, SLOW_IDS..SLOW_IDS + SLOW_BLOCKS, SLOW_BYTES, Durability::Cached).await
    }

    async fn make_sessions(&self, blocks: u64, forks: u32) -> anyhow::Result<()> {
        let (namespace, call) = (self.register("long").await?, Call::default());
        let ids = SESSION_IDS..SESSION_IDS + blocks;
        put_prefix(&namespace, ids.clone(), BLOCK_BYTES, Durability::Durable).await?;
        save_session(&namespace, "long", ids, Vec::new()).await?;
        for n in 0..forks {
            namespace.sessions().fork("long", &format!("fork-{n}"), None, &call).await?;
        }
        Ok(())
    }

    /// Makes lookups of both kinds until the window is over and the other work was done once.
    async fn measure(&self, work: Work, window: Duration) -> anyhow::Result<Sample> {
        let (plain, leased) = (self.look_up(None).await?, self.look_up(Some(LEASE)).await?);
        let (began, mut turns) = (Instant::now(), Latencies::default());
        while turns.count() == 0 || began.elapsed() < window {
            let turn = Instant::now();
            self.turn(work, window).await?;
            turns.note(turn.elapsed());
        }
        let (plain, leased, turns) =
            (plain.stop().await?.0.summary(), leased.stop().await?.0.summary(), turns.summary());
        Ok(Sample::from([
            ("lookups", plain["count"]),
            ("p50_ms", plain["p50"] / 1e3),
            ("p99_ms", plain["p99"] / 1e3),
            ("max_ms", plain["max"] / 1e3),
            ("leased_p50_ms", leased["p50"] / 1e3),
            ("leased_p99_ms", leased["p99"] / 1e3),
            ("leased_max_ms", leased["max"] / 1e3),
            ("turns", turns["count"]),
            ("longest_turn_ms", turns["max"] / 1e3),
        ]))
    }

    /// Starts a client that looks up the prefixes of the first half of the namespaces in turn.
    async fn look_up(&self, lease: Option<Duration>) -> anyhow::Result<Clients> {
        let client = Client::connect(self.node.client_config()).await?;
        let (prefixes, last, mut next) = (Arc::clone(&self.prefixes), Arc::new(Mutex::new(None)), 0);
        let mut clients = Clients::default();
        clients.start(PAUSE, move || {
            let (namespace, keys) = &prefixes[next % (prefixes.len() / 2)];
            next += 1;
            let (namespace, wanted, last) = (client.attach(namespace.handle), keys.len(), Arc::clone(&last));
            let query = LookupQuery { lease, release: last.lock().take(), ..LookupQuery::of(keys.clone()) };
            async move {
                let found = namespace.lookup(&query, &Call::default()).await.context("lookup")?;
                ensure!(found.prefix_blocks as usize == wanted, "a block is missing although it was not removed");
                *last.lock() = found.lease_id();
                Ok(0)
            }
        });
        Ok(clients)
    }

    /// Does the work once.
    async fn turn(&self, work: Work, window: Duration) -> anyhow::Result<()> {
        let (admin, call) = (self.operator.admin(), Call::default());
        match work {
            Work::Nothing => tokio::time::sleep(window).await,
            Work::Status => drop(admin.status(&call).await?),
            Work::Stats => drop(self.operator.stats(&call).await?),
            Work::Namespaces => drop(admin.namespaces(&call).await?),
            Work::Leases => drop(admin.leases(0, &call).await?),
            Work::List => drop(self.prefixes[0].0.list(&Bytes::new(), PAGE, &call).await?),
            Work::Explain => drop(self.prefixes[0].0.explain(&self.prefixes[0].1[0], &call).await?),
            Work::Watchers => drop(tokio::try_join!(self.snapshot(), self.snapshot())?),
            Work::Fsck => drop(admin.fsck(false, &call).await?),
            Work::Gc => drop(admin.fsck(true, &call).await?),
            Work::Scrub => {
                let scrub = |tier| admin.scrub(tier, SCRUB_WAIT, &call);
                let scrubbed = tokio::try_join!(scrub(Tier::Dram), scrub(Tier::Nvme))?;
                ensure!(scrubbed.0.bad_parts + scrubbed.1.bad_parts == 0, "bad blocks: {scrubbed:?}");
            }
            Work::SlowReaders => self.read_nothing(window).await?,
            Work::Removals => {
                let removable = &self.prefixes[self.prefixes.len() / 2..];
                if let Some((namespace, _)) = removable.get(self.removed.fetch_add(1, Ordering::Relaxed)) {
                    self.operator.remove_namespace(namespace.handle.namespace, false, &call).await?;
                }
                tokio::time::sleep(REMOVAL_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Reads the snapshot of all namespaces like a watcher.
    async fn snapshot(&self) -> anyhow::Result<()> {
        let watch = Watch { snapshot: true, ..Watch::default() };
        let mut events = self.operator.watch_events(&watch, &Call::default()).await?;
        while !events.next_batch().await.context("the watcher was disconnected")??.snapshot_end {}
        Ok(())
    }

    /// Starts gets and does not read their replies, for one window.
    async fn read_nothing(&self, window: Duration) -> anyhow::Result<()> {
        let mut unread = Vec::new();
        for _ in 0..SLOW_READERS {
            let mut client = Stock::connect(&self.node.endpoint()).await?;
            client.greet("slow", &any_size_layout(SLOW_BYTES)).await?;
            unread.push((client.ask(&keys(SLOW_IDS..SLOW_IDS + SLOW_BLOCKS)).await?, client));
        }
        tokio::time::sleep(window).await;
        drop(unread);
        Ok(())
    }
}
