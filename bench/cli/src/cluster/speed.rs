//! `cluster --only speed`: what a cluster costs the clients of one node, and how fast a node reads from another one.
//!
//! ```text
//!  a single node          put, get, lookup of blocks that it has, lookup of keys that nobody has
//!  node 1 of a cluster    the same, and put and get while nodes 2 and 3 are stopped
//!  node 2                 get of blocks that only node 1 has, compared with a get from node 1 over TCP;
//!                         time until it finds a prefix that was put on node 1
//! ```
//! Node 2 has memory for an eighth of the blocks that it reads from node 1 in turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use kvkeep_client::{Call, ClientConfig, GetItem, LookupQuery, Namespace, Region, Transport, TransportPreference};
use kvkeep_core::Durability;
use rustix::process::{Pid, Signal, kill_process};

use super::{ClusterCommand, start};
use crate::blocks::{keys, namespace, put_prefix, put_prefixes};
use crate::compare::{Case, Report, RoundArgs, calls};
use crate::measure::{Latencies, Sample, Stopwatch};
use crate::node::Node;

/// Size of a block.
const BLOCK_BYTES: u64 = 256 << 10;
/// Blocks of a call.
const BLOCKS: u64 = 32;
/// Number of prefixes that gets read in turn.
const PREFIXES: u64 = 64;
/// Keys of a lookup that finds nothing.
const UNKNOWN_KEYS: u64 = 4096;
/// Memory of the single node and of node 1, in MiB: twice as much as the prefixes.
const DRAM_MIB: u64 = 1024;
/// Memory of the other nodes, in MiB.
const SMALL_DRAM_MIB: u64 = 64;
/// Time between two lookups for a new prefix.
const LOOK_EVERY: Duration = Duration::from_millis(2);
/// Time after which a new prefix must be found.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// Time for the stopped nodes to catch up before the next measurement.
const RECOVERY: Duration = Duration::from_secs(1);
/// Time until the other nodes have received the advertisements of new prefixes.
const ADVERTISED_AFTER: Duration = Duration::from_millis(200);
/// First id of blocks that are put once.
const FRESH: u64 = 1 << 40;

/// A call that is measured.
#[derive(Clone, Copy)]
enum Operation {
    Put,
    Get,
    KnownLookup,
    UnknownLookup,
}

const OPERATIONS: [(&str, Operation); 4] = [
    ("put", Operation::Put),
    ("get", Operation::Get),
    ("lookup of 32 blocks", Operation::KnownLookup),
    ("lookup of 4,096 unknown keys", Operation::UnknownLookup),
];

enum What {
    /// Calls of a client.
    Calls {
        client: Client,
        operation: Operation,
        /// The node that must have the prefixes.
        stored: Namespace,
        /// Nodes that are stopped meanwhile.
        stopped: Vec<Pid>,
    },
    /// The time until `reader` finds a prefix that `writer` has put.
    Found { writer: Client, reader: Client },
}

/// A client with its own connection and memory.
#[derive(Clone)]
struct Client {
    namespace: Namespace,
    memory: Arc<Region>,
    next: Arc<AtomicU64>,
}

impl Client {
    async fn connect(node: &Node, transport: TransportPreference) -> anyhow::Result<Self> {
        let config = ClientConfig { transport, ..node.client_config() };
        let namespace = namespace(config, "speed", BLOCK_BYTES).await?;
        let memory = Arc::new(Region::new((BLOCKS * BLOCK_BYTES) as usize)?);
        Ok(Self { namespace, memory, next: Arc::default() })
    }

    /// Makes one call. Returns the number of bytes that it has moved.
    async fn call(self, operation: Operation) -> anyhow::Result<u64> {
        let (next, call) = (self.next.fetch_add(1, Ordering::Relaxed), Call::default());
        let known = next % PREFIXES * BLOCKS..(next % PREFIXES + 1) * BLOCKS;
        let fresh = rand::random::<u64>() | FRESH;
        match operation {
            Operation::Put => {
                put_prefix(&self.namespace, fresh..fresh + BLOCKS, BLOCK_BYTES, Durability::Cached).await?;
                Ok(BLOCKS * BLOCK_BYTES)
            }
            Operation::Get => {
                // The lookup finds the node that has the blocks.
                let query = LookupQuery::of(keys(known)).leased(Duration::from_secs(10));
                let found = self.namespace.lookup(&query, &call).await?;
                let items: Vec<GetItem> = query.keys.iter().cloned().map(GetItem::of).collect();
                // SAFETY: a client makes one call at a time, and nothing else uses its memory.
                let slice = |n| unsafe { self.memory.slice(n * BLOCK_BYTES as usize, BLOCK_BYTES as usize) };
                let buffers: Vec<_> = (0..items.len()).map(slice).collect();
                let parts = self.namespace.get_into_region(&items, &buffers, found.lease_id(), &call).await?;
                self.namespace.release(found.lease_id().as_slice(), &[], &call).await?;
                ensure!(parts.iter().all(|part| part.is_hit()), "a block was not found");
                Ok(BLOCKS * BLOCK_BYTES)
            }
            Operation::KnownLookup => {
                let found = self.namespace.lookup(&LookupQuery::of(keys(known)), &call).await?;
                ensure!(u64::from(found.prefix_blocks) == BLOCKS, "a block was not found");
                Ok(0)
            }
            Operation::UnknownLookup => {
                let query = LookupQuery::of(keys(fresh..fresh + UNKNOWN_KEYS));
                ensure!(self.namespace.lookup(&query, &call).await?.prefix_blocks == 0, "an unknown key was found");
                Ok(0)
            }
        }
    }
}

/// Stores the prefixes that a node does not have. Puts may have evicted some.
async fn store(namespace: &Namespace) -> anyhow::Result<()> {
    let prefixes = (0..PREFIXES).map(|n| (namespace.clone(), n * BLOCKS..(n + 1) * BLOCKS));
    put_prefixes(prefixes, BLOCK_BYTES, Durability::Cached).await?;
    tokio::time::sleep(ADVERTISED_AFTER).await;
    Ok(())
}

/// Puts prefixes on one node, and waits until the other one finds each.
async fn found(writer: &Client, reader: &Client, window: Duration) -> anyhow::Result<Sample> {
    let (watch, mut latencies, ends) = (Stopwatch::start(&[]), Latencies::default(), Instant::now() + window);
    while latencies.count() == 0 || Instant::now() < ends {
        let first = rand::random::<u64>() | FRESH;
        put_prefix(&writer.namespace, first..first + BLOCKS, 1024, Durability::Cached).await?;
        let (query, put) = (LookupQuery::of(keys(first..first + BLOCKS)), Instant::now());
        // The writer's node is full of prefixes that were never used, and may evict this one first.
        let stored = writer.namespace.lookup(&query.clone().leased(MAX_WAIT), &Call::default()).await?;
        if u64::from(stored.prefix_blocks) < BLOCKS {
            ensure!(Instant::now() < ends + MAX_WAIT, "the node evicts every new prefix");
            continue;
        }
        while u64::from(reader.namespace.lookup(&query, &Call::default()).await?.prefix_blocks) < BLOCKS {
            ensure!(put.elapsed() < MAX_WAIT, "a prefix was not found on another node within {MAX_WAIT:?}");
            tokio::time::sleep(LOOK_EVERY).await;
        }
        latencies.note(put.elapsed());
    }
    Ok(watch.sample(&latencies, 0))
}

fn case(name: String, client: &Client, operation: Operation, stored: &Client, stopped: &[Pid]) -> Case<What> {
    let (client, stored, stopped) = (client.clone(), stored.namespace.clone(), stopped.to_vec());
    Case::new(name, What::Calls { client, operation, stored, stopped })
}

/// Runs the comparison.
pub(super) async fn command(command: &ClusterCommand) -> anyhow::Result<bool> {
    let rounds = RoundArgs {
        rounds: u32::try_from(command.rounds).context("--rounds")?.max(9),
        window_ms: 500,
        max_seconds: None,
        seed: None,
        json: command.json.clone(),
    };
    rounds.check(9)?;
    let mut report = Report::new("cluster_speed", command)?;
    let tiers = |dram: u64| format!("[dram]\nbytes = \"{dram}MiB\"\n[nvme]\noff = true\n");
    let single = command.node.start("single", &tiers(DRAM_MIB)).await?;
    let small = tiers(SMALL_DRAM_MIB);
    let (nodes, _secret) = start(&command.node, &[&tiers(DRAM_MIB), &small, &small], &[]).await?;
    let pids: Vec<_> = nodes.iter().chain([&single]).map(|node| node.pid).collect();
    let others: Vec<_> = nodes[1..].iter().filter_map(|node| Pid::from_raw(node.pid as i32)).collect();

    let mut cases = Vec::new();
    for (place, node) in [("single node", &single), ("node 1", &nodes[0])] {
        let client = Client::connect(node, TransportPreference::default()).await?;
        for (name, operation) in OPERATIONS {
            cases.push(case(format!("{name}, {place}"), &client, operation, &client, &[]));
        }
    }
    let writer = Client::connect(&nodes[0], TransportPreference::default()).await?;
    for (name, operation) in &OPERATIONS[..2] {
        cases.push(case(format!("{name}, node 1, others stopped"), &writer, *operation, &writer, &others));
    }
    let reader = Client::connect(&nodes[1], TransportPreference::default()).await?;
    cases.push(case("get on node 2 from node 1".into(), &reader, Operation::Get, &writer, &[]));
    let port = Client::connect(&nodes[0], TransportPreference::Only(Transport::Port)).await?;
    cases.push(case("get over TCP, node 1".into(), &port, Operation::Get, &writer, &[]));
    cases.push(Case::new("found on node 2", What::Found { writer, reader }));

    report
        .measure(&rounds, &mut cases, async |what, window| match what {
            What::Found { writer, reader } => found(writer, reader, window).await,
            What::Calls { client, operation, stored, stopped } => {
                let (client, operation) = (client.clone(), *operation);
                store(stored).await.context("store the prefixes")?;
                stopped.iter().try_for_each(|pid| kill_process(*pid, Signal::STOP)).context("stop a node")?;
                let sample = calls(window, 1, &pids, move |_| client.clone().call(operation)).await;
                stopped.iter().try_for_each(|pid| kill_process(*pid, Signal::CONT)).context("continue a node")?;
                if !stopped.is_empty() {
                    tokio::time::sleep(RECOVERY).await;
                }
                sample
            }
        })
        .await;
    for (name, _) in OPERATIONS {
        report.ratio(&format!("{name}, node 1"), &format!("{name}, single node"), "calls_per_s");
    }
    for (name, _) in &OPERATIONS[..2] {
        report.ratio(&format!("{name}, node 1, others stopped"), &format!("{name}, node 1"), "p99_us");
    }
    report.ratio("get on node 2 from node 1", "get over TCP, node 1", "gb_per_s");
    report.finish(command.json.as_deref())?;
    Ok(true)
}
