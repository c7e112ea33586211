//! `overload`: many more clients than a node can serve.
//!
//! Each client behaves like an engine. It looks up a prompt, gets the cached blocks, computes for 10 ms, and stores new blocks
//! after every fourth prompt. If the node refuses a call, the client returns after the time in the error. All bytes are compared.
//!
//! 1. The number of clients doubles until this makes less than a quarter more requests per second. This is the capacity.
//! 2. Half as many clients as that are the normal load.
//! 3. The node is measured at its capacity, and then with several times as many clients: the overload.
//! 4. The normal load follows again. At the end, the clients disconnect, and the node must have released everything.

use std::mem::take;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_client::{
    Call, Client, ClientConfig, Error, ErrorKind, GetItem, LookupQuery, Namespace, OnUnreachable, PartOutcome, Put,
    RetryBudget,
};
use kvkeep_core::ids::LeaseId;
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, ErrorKind as CoreKind};
use parking_lot::Mutex;
use rand::RngExt as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::blocks::{block, key, keys, namespace, put_prefix, wrong_bytes};
use crate::compare::Report;
use crate::measure::{Latencies, Sample, open_files, resident_bytes};
use crate::node::{Node, NodeArgs};

/// Blocks of one prompt.
const PROMPT_BLOCKS: u64 = 16;
/// Blocks of one put.
const PUT_BLOCKS: u64 = 4;
/// A client stores new blocks after this many prompts.
const PUT_EVERY: u64 = 4;
/// First id of these blocks.
const NEW_IDS: u64 = 1 << 32;
/// Time in which a client computes after each prompt.
const COMPUTE: Duration = Duration::from_millis(10);
/// Duration of a lease. The next lookup releases it.
const LEASE: Duration = Duration::from_secs(10);
/// The capacity is reached when twice as many clients make less than this many times the requests.
const MIN_GAIN: f64 = 1.25;
/// Largest capacity. With more clients, this program would need most of the processors.
const MAX_CAPACITY: usize = 256;
/// The overload is reported in this many parts, so that a change over time can be seen.
const QUARTERS: u32 = 4;
/// Time between two looks at the memory of the node.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time limit in which the node must release everything after the last client has disconnected.
const MAX_RELEASE: Duration = Duration::from_secs(30);

/// Flags of `kvkeep-bench overload`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct OverloadCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Length of the overload: seconds, or a duration such as 10min
    #[arg(long, default_value_t = 30, value_name = "TIME", value_parser = crate::flags::seconds)]
    seconds: u64,
    /// Number of clients, as a multiple of the capacity
    #[arg(long, default_value_t = 10)]
    times: usize,
    /// Size of a block
    #[arg(long, default_value = "64KiB", value_name = "SIZE")]
    part_bytes: ByteSize,
    /// Number of prompts, with 16 blocks each
    #[arg(long, default_value_t = 64)]
    prompts: u64,
    /// Memory for blocks
    #[arg(long, default_value = "512MiB", value_name = "SIZE", help_heading = "Nodes")]
    dram_bytes: ByteSize,
    /// Memory that the node can use for everything else
    #[arg(long, default_value = "512MiB", value_name = "SIZE", help_heading = "Nodes")]
    other_bytes: ByteSize,
    /// Disk space for blocks
    #[arg(long, default_value = "4GiB", value_name = "SIZE", help_heading = "Nodes")]
    nvme_bytes: ByteSize,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    json: Option<PathBuf>,
}

/// Runs `kvkeep-bench overload`. Returns whether all bytes were correct.
pub async fn command(command: OverloadCommand) -> anyhow::Result<bool> {
    ensure!((1..=86_400).contains(&command.seconds), "--seconds must be 1 to 86400");
    ensure!((2..=100).contains(&command.times), "--times must be 2 to 100");
    ensure!(command.part_bytes.0 > 0 && command.prompts > 0, "--part-bytes and --prompts must be at least 1");
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).context("raise the limit of open files")?;
    let mut report = Report::new("overload", &command)?;
    let mut host = Host::start(&command).await?;
    let whole = Duration::from_secs(command.seconds);
    let capacity = host.find_capacity((whole / 30).clamp(LOOK_EVERY * 3, Duration::from_secs(2))).await?;
    let normal_clients = (capacity / 2).max(1);
    let normal_window = (whole / 5).clamp(Duration::from_millis(500), Duration::from_secs(20));

    let mut all = host.measure(normal_clients, normal_window).await?;
    report.add("normal", all.sample());
    let full = host.measure(capacity, normal_window).await?;
    report.add("at capacity", full.sample());
    let (mut overload, mut quarters) = (Tally::default(), Vec::new());
    for quarter in host.run(capacity * command.times, whole / QUARTERS, QUARTERS).await? {
        overload.add(&quarter);
        quarters.push(quarter.sample());
    }
    report.add("overload", overload.sample());
    for (number, sample) in (1..).zip(quarters) {
        report.add(format!("quarter {number}"), sample);
    }
    let after = host.measure(normal_clients, normal_window).await?;
    report.add("afterwards", after.sample());
    for number in ["lookup_p99_us", "get_p99_us", "load_p99_us", "put_p99_us"] {
        report.ratio("overload", "normal", number);
        report.ratio("overload", "at capacity", number);
        report.ratio("afterwards", "normal", number);
    }
    all.add(&full);
    all.add(&overload);
    all.add(&after);
    let limit = command.dram_bytes.0 + command.other_bytes.0;
    report.figures.extend([
        ("capacity, clients".to_owned(), capacity as f64),
        ("highest resident memory, % of the limit".to_owned(), all.resident_bytes as f64 * 100.0 / limit as f64),
    ]);
    let left = host.disconnect().await;
    report.finish(command.json.as_deref())?;
    left?;
    ensure!(all.errors == 0, "{} calls have failed, the first one with: {}", all.errors, all.first_error);
    ensure!(all.without_time == 0, "{} refused calls had no time for a retry", all.without_time);
    ensure!(all.resident_bytes <= limit, "the node has used {} bytes of memory, over {limit}", all.resident_bytes);
    Ok(all.wrong_bytes == 0)
}

/// The results of some time.
#[derive(Default)]
struct Tally {
    lookups: Latencies,
    gets: Latencies,
    /// Each lookup together with its get.
    loads: Latencies,
    puts: Latencies,
    refusals: Latencies,
    /// The times in refusals.
    retry_after: Latencies,
    without_time: u64,
    errors: u64,
    first_error: String,
    wrong_bytes: u64,
    took: Duration,
    clients: usize,
    resident_bytes: u64,
    open_files: usize,
}

impl Tally {
    fn add(&mut self, other: &Self) {
        for (own, more) in [
            (&mut self.lookups, &other.lookups),
            (&mut self.gets, &other.gets),
            (&mut self.loads, &other.loads),
            (&mut self.puts, &other.puts),
            (&mut self.refusals, &other.refusals),
            (&mut self.retry_after, &other.retry_after),
        ] {
            own.add(more);
        }
        self.without_time += other.without_time;
        self.errors += other.errors;
        if self.first_error.is_empty() {
            self.first_error.clone_from(&other.first_error);
        }
        self.wrong_bytes += other.wrong_bytes;
        self.took += other.took;
        self.clients = self.clients.max(other.clients);
        self.resident_bytes = self.resident_bytes.max(other.resident_bytes);
        self.open_files = self.open_files.max(other.open_files);
    }

    fn sample(&self) -> Sample {
        let mut sample = Sample::from([
            ("clients", self.clients as f64),
            ("loads_per_s", self.loads.count() as f64 / self.took.as_secs_f64()),
            ("refused", self.refusals.count() as f64),
            ("refused_without_time", self.without_time as f64),
            ("errors", self.errors as f64),
            ("wrong_bytes", self.wrong_bytes as f64),
            ("resident_mb", self.resident_bytes as f64 / 1e6),
            ("open_files", self.open_files as f64),
        ]);
        for (calls, p50, p99) in [
            (&self.lookups, "lookup_p50_us", "lookup_p99_us"),
            (&self.gets, "get_p50_us", "get_p99_us"),
            (&self.loads, "load_p50_us", "load_p99_us"),
            (&self.puts, "put_p50_us", "put_p99_us"),
            (&self.refusals, "refusal_p50_us", "refusal_p99_us"),
            (&self.retry_after, "retry_after_p50_us", "retry_after_p99_us"),
        ] {
            if calls.count() > 0 {
                let summary = calls.summary();
                sample.extend([(p50, summary["p50"]), (p99, summary["p99"])]);
            }
        }
        sample
    }

    /// Counts a failed call. Returns the time until the client returns.
    fn failed(&mut self, error: &Error, took: Duration) -> Duration {
        if !matches!(error.kind(), ErrorKind::Refused(CoreKind::Throttled | CoreKind::Full)) {
            self.error(|| error.to_string());
            return COMPUTE;
        }
        self.refusals.note(took);
        self.without_time += u64::from(error.retry_after().is_none());
        error.retry_after().into_iter().for_each(|after| self.retry_after.note(after));
        error.retry_after().unwrap_or(COMPUTE)
    }

    fn error(&mut self, why: impl FnOnce() -> String) {
        self.errors += 1;
        if self.first_error.is_empty() {
            self.first_error = why();
        }
    }
}

/// The data that all clients share.
struct Workload {
    prompts: u64,
    part_bytes: u64,
    tally: Mutex<Tally>,
}

/// One client, which behaves like an engine.
struct EngineClient {
    namespace: Namespace,
    lease: Option<LeaseId>,
    requests: u64,
    next_id: u64,
}

impl EngineClient {
    /// Makes requests until this time.
    async fn run(mut self, workload: Arc<Workload>, until: Instant) -> Self {
        while Instant::now() < until {
            let pause = self.request(&workload).await;
            let pause = pause.min(until.saturating_duration_since(Instant::now()));
            tokio::time::sleep(pause).await;
        }
        self
    }

    /// Loads a prompt and stores new blocks. Returns the time until the next request.
    async fn request(&mut self, workload: &Workload) -> Duration {
        let first = rand::rng().random_range(0..workload.prompts) * PROMPT_BLOCKS;
        let ids = first..first + PROMPT_BLOCKS;
        let query = LookupQuery { release: self.lease.take(), ..LookupQuery::of(keys(ids.clone())).leased(LEASE) };
        let began = Instant::now();
        let found = self.namespace.lookup(&query, &Call::default()).await;
        let lookup_took = began.elapsed();
        let found = match found {
            Ok(found) => found,
            Err(error) => return workload.tally.lock().failed(&error, lookup_took),
        };
        workload.tally.lock().lookups.note(lookup_took);
        self.lease = found.lease_id();
        let cached = ids.start..ids.start + u64::from(found.prefix_blocks);
        if !cached.is_empty() {
            self.load(workload, cached.clone(), lookup_took).await;
        }
        self.requests += 1;
        let missing = cached.end..ids.end;
        if !missing.is_empty() {
            return self.store(workload, missing, first).await;
        }
        if !self.requests.is_multiple_of(PUT_EVERY) {
            return COMPUTE;
        }
        self.next_id += PUT_BLOCKS;
        self.store(workload, self.next_id - PUT_BLOCKS..self.next_id, first).await
    }

    async fn load(&self, workload: &Workload, ids: Range<u64>, lookup_took: Duration) {
        let items: Vec<_> = ids.clone().map(|id| GetItem::of(key(id))).collect();
        let began = Instant::now();
        let parts = self.namespace.get(&items, self.lease, &Call::default()).await;
        let took = began.elapsed();
        let parts = match parts {
            Ok(parts) => parts,
            Err(error) => {
                workload.tally.lock().failed(&error, took);
                return;
            }
        };
        let hits = ids.zip(&parts).filter(|(_, part)| part.is_hit());
        let wrong: u64 = hits.map(|(id, part)| wrong_bytes(id, workload.part_bytes, &part.data)).sum();
        let mut tally = workload.tally.lock();
        tally.gets.note(took);
        tally.loads.note(lookup_took + took);
        tally.wrong_bytes += wrong;
        if let Some(missed) = parts.iter().find(|part| !part.is_hit()) {
            tally.error(|| format!("a leased block could not be read: {:?}", missed.reason));
        }
    }

    /// Stores blocks. Returns the time until the next request. `first`: first id of the prompt, if they belong to one.
    async fn store(&self, workload: &Workload, ids: Range<u64>, first: u64) -> Duration {
        let is_prompt = ids.start < NEW_IDS;
        let put = Put {
            parent: (is_prompt && ids.start > first).then(|| key(ids.start - 1)),
            first_block: if is_prompt { (ids.start - first) as u32 } else { 0 },
            blocks: ids.map(|id| block(id, workload.part_bytes)).collect(),
            ..Put::default()
        };
        let began = Instant::now();
        let outcomes = self.namespace.put(&put, &Call::default()).await;
        let took = began.elapsed();
        let refused = |outcomes: Vec<PartOutcome>| {
            outcomes.into_iter().find_map(|o| if let PartOutcome::Refused(error) = o { Some(error) } else { None })
        };
        let mut tally = workload.tally.lock();
        match outcomes.map(refused) {
            Ok(None) => tally.puts.note(took),
            // The blocks are dropped.
            Ok(Some(error)) | Err(error) => return tally.failed(&error, took),
        }
        COMPUTE
    }
}

/// A node with its clients.
struct Host {
    node: Node,
    operator: Client,
    engines: Vec<EngineClient>,
    workload: Arc<Workload>,
}

impl Host {
    async fn start(command: &OverloadCommand) -> anyhow::Result<Self> {
        let (dram, nvme) = (command.dram_bytes, command.nvme_bytes);
        // The number of connections must not be the limit.
        let settings = format!(
            "[listen]\nmax_connections = 65536\n[limits]\ninstance_grace_ms = 1000\n\
             [dram]\nbytes = \"{dram}\"\n[nvme]\nbytes = \"{nvme}\"\n"
        );
        let node = command.node.start("overload", &settings).await?;
        let part_bytes = command.part_bytes.0;
        let steady = namespace(node.client_config(), "overload", part_bytes).await?;
        for first in (0..command.prompts).map(|prompt| prompt * PROMPT_BLOCKS) {
            put_prefix(&steady, first..first + PROMPT_BLOCKS, part_bytes, Durability::Cached).await?;
        }
        let operator = Client::connect(node.client_config()).await.context("connect")?;
        let workload = Workload { prompts: command.prompts, part_bytes, tally: Mutex::default() };
        Ok(Self { node, operator, engines: Vec::new(), workload: Arc::new(workload) })
    }

    /// Connects clients until there are this many.
    async fn connect(&mut self, clients: usize) -> anyhow::Result<()> {
        while self.engines.len() < clients {
            let config = ClientConfig {
                on_unreachable: OnUnreachable::Errors,
                liveness_timeout: Duration::from_secs(1),
                // Each refusal counts.
                retry: RetryBudget { max_attempts: 1, ..RetryBudget::default() },
                ..ClientConfig::to(self.node.endpoint())
            };
            let next_id = NEW_IDS * (1 + self.engines.len() as u64);
            let namespace = namespace(config, "overload", self.workload.part_bytes).await?;
            self.engines.push(EngineClient { namespace, lease: None, requests: 0, next_id });
        }
        Ok(())
    }

    /// Doubles the number of clients until this makes hardly more requests.
    async fn find_capacity(&mut self, window: Duration) -> anyhow::Result<usize> {
        let (mut clients, mut rate) = (1, 0.0);
        loop {
            let now = self.measure(clients, window).await?.sample()["loads_per_s"];
            eprintln!("{clients} clients: {now:.0} prompts per second");
            if now < rate * MIN_GAIN {
                return Ok(clients / 2);
            }
            if clients == MAX_CAPACITY {
                return Ok(clients);
            }
            (clients, rate) = (clients * 2, now);
        }
    }

    /// Runs this many clients for one window.
    async fn measure(&mut self, clients: usize, window: Duration) -> anyhow::Result<Tally> {
        self.run(clients, window, 1).await?.pop().context("one window has one result")
    }

    /// Runs this many clients for several windows, and returns the results of each.
    async fn run(&mut self, clients: usize, window: Duration, windows: u32) -> anyhow::Result<Vec<Tally>> {
        self.connect(clients).await?;
        let (began, mut running) = (Instant::now(), JoinSet::new());
        for engine in self.engines.drain(..clients) {
            running.spawn(engine.run(Arc::clone(&self.workload), began + window * windows));
        }
        let mut tallies = Vec::new();
        for number in 1..=windows {
            let (mut resident, mut files) = (0, 0);
            loop {
                let left = (began + window * number).saturating_duration_since(Instant::now());
                if left.is_zero() {
                    break;
                }
                resident = resident.max(resident_bytes(self.node.pid).context("the node has ended")?);
                files = files.max(open_files(self.node.pid).context("the node has ended")?);
                tokio::time::sleep(left.min(LOOK_EVERY)).await;
            }
            let tally = take(&mut *self.workload.tally.lock());
            tallies.push(Tally { took: window, clients, resident_bytes: resident, open_files: files, ..tally });
        }
        while let Some(engine) = running.join_next().await {
            self.engines.push(engine.context("a client panicked")?);
        }
        // The last calls have ended after the last window.
        let rest = take(&mut *self.workload.tally.lock());
        tallies.last_mut().into_iter().for_each(|tally| tally.add(&rest));
        Ok(tallies)
    }

    /// Disconnects all clients, waits until the node has released everything, and stops it.
    async fn disconnect(mut self) -> anyhow::Result<()> {
        self.engines.clear();
        let began = Instant::now();
        loop {
            let stats = self.operator.stats(&Call::default()).await.context("stats")?;
            let gauge = |name: &str| stats.counters.get(name).copied().unwrap_or_default();
            // The operator has one connection for control calls and one for blocks.
            let held = [
                ("leases", u64::from(stats.leases)),
                ("reservations", u64::from(stats.reservations)),
                ("transfers", gauge("kvkeep_transfers")),
                ("connections", gauge("kvkeep_connections").saturating_sub(2)),
            ];
            if held.iter().all(|(_, count)| *count == 0) {
                break;
            }
            ensure!(began.elapsed() < MAX_RELEASE, "the node still has {held:?} of clients that have disconnected");
            tokio::time::sleep(LOOK_EVERY).await;
        }
        self.node.stop().await
    }
}
