//! The second half of a simulation: how long each request takes until its first token, and the sums over all requests.
//!
//! ```text
//! arrival ─> room in the engine ─> load from DRAM ─> from NVMe ─> from another node ─> steps of prefill ─> first token
//! ```
//!
//! The memory, the disks and the network of a node, and the link to the GPUs of an engine are queues. Each serves one
//! request at a time, at its full speed. An [`engine`] computes other requests while one loads. If the disks are busy or the engine is
//! full, the read from NVMe comes before the room in the engine, or the engine computes these tokens.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::disk_rule::{DiskChoice, DiskHit, EngineState};
use super::engine;
use super::hits::{RequestHits, SOURCES, TokenSource, TraceHits, stored_token_bytes};
use super::settings::{Setting, Setup};
use crate::trace::prepared::Prepared;

/// The time over which the highest load of a network is averaged, in milliseconds.
pub const PEAK_MS: u64 = 60_000;

/// The settings on which the result of a simulation does not depend.
pub const NOT_SIMULATED: [Setting; 6] = [
    Setting::GpuPrice,
    Setting::NodePrice,
    Setting::DramPrice,
    Setting::NvmePrice,
    Setting::NvmeEndurance,
    // It becomes `dram` for the simulation of offloading.
    Setting::OffloadingDram,
];

/// The result of a simulation, without the requests of the warm-up.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SimulationResult {
    /// Number of requests.
    pub requests: f64,
    /// Time from the first request to the last one, in seconds.
    pub seconds: f64,
    /// Tokens of all inputs.
    pub input_tokens: f64,
    /// Tokens from each [`TokenSource`].
    pub tokens: [f64; SOURCES],
    /// Tokens that were read from NVMe for other nodes.
    pub remote_nvme_tokens: f64,
    /// Tokens that were written to NVMe.
    pub written_tokens: f64,
    /// Most tokens that one node has received from others in [`PEAK_MS`].
    pub peak_remote_tokens: f64,
    /// Whether the last tier of any node was full.
    pub has_evicted: bool,
    /// Time of all requests for loading from DRAM, NVMe and other nodes, with their queues, in seconds.
    pub load_seconds: [f64; 3],
    /// Time of all requests in the queues of the engines, in seconds.
    pub wait_seconds: f64,
    /// Time of all engines in which a request waited for room in the KV cache, in seconds.
    pub full_seconds: f64,
    /// Time of all prefills, in seconds.
    pub prefill_seconds: f64,
    /// Percentiles 0 to 100 of the time to first token, in seconds.
    pub ttft: Vec<f64>,
    /// Percentiles 0 to 100 of the time for loading, in seconds.
    pub load: Vec<f64>,
}

/// Something that serves one request at a time. It is free from this time on.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkQueue(f64);

impl WorkQueue {
    /// Adds work that arrives at this time. Returns the time until it is done.
    pub fn add(&mut self, at: f64, work: f64) -> f64 {
        if work <= 0.0 {
            return 0.0;
        }
        self.0 = self.0.max(at) + work;
        self.0 - at
    }

    /// Returns the time until it would begin work that arrives at this time.
    fn wait(self, at: f64) -> f64 {
        (self.0 - at).max(0.0)
    }
}

/// Returns the percentiles 0 to 100 of some values, by the nearest rank.
pub fn percentiles(mut values: Vec<f64>) -> Vec<f64> {
    values.sort_by(f64::total_cmp);
    let at = |percent: usize| values.get((values.len() * percent).div_ceil(100).saturating_sub(1)).copied();
    (0..=100).map(|percent| at(percent).unwrap_or_default()).collect()
}

/// The queues of one node.
#[derive(Clone, Copy, Default)]
struct NodeQueues {
    memory: WorkQueue,
    disks: WorkQueue,
    /// Seconds that the disks still have to write.
    unwritten: f64,
    sending: WorkQueue,
    receiving: WorkQueue,
}

impl NodeQueues {
    /// Adds a read and a later write, which take the disks these seconds. Returns the time until the read is done, and that for which it
    /// occupies the disks.
    fn read(&mut self, at: f64, reading: f64, writing: f64) -> [f64; 2] {
        // Writes use the idle time of the disks, and otherwise half of their time.
        let left = (self.unwritten - (at - self.disks.0).max(0.0)).max(0.0);
        let written = left.min(reading);
        self.unwritten = left - written + writing;
        self.disks.0 = self.disks.0.max(at);
        [self.disks.add(at, reading + written), reading + written]
    }
}

/// Returns the bytes that a request loads for each of its tokens.
fn bytes_per_token(setup: &Setup, hits: &RequestHits) -> f64 {
    let loaded: u32 = hits.tokens[TokenSource::Dram as usize..].iter().sum();
    setup[Setting::TokenBytes] + setup[Setting::CheckpointBytes] / f64::from(loaded).max(setup[Setting::EngineBlock])
}

/// The queues for loading.
struct LoadQueues<'a> {
    setup: &'a Setup,
    nodes: Vec<NodeQueues>,
    gpu_links: Vec<WorkQueue>,
    /// For each engine, the disks of its node as if no other engine used them.
    own_reads: Vec<WorkQueue>,
}

impl LoadQueues<'_> {
    /// Returns the time that a request needs for loading from DRAM, NVMe and other nodes. `is_prefetched`: its node has read the tokens
    /// from NVMe into DRAM.
    fn load(&mut self, at: f64, hits: &RequestHits, is_prefetched: bool) -> [f64; 3] {
        use Setting::*;
        let setup = self.setup;
        if setup[Dram] + setup[Nvme] == 0.0 {
            return [0.0; 3];
        }
        let per_token = bytes_per_token(setup, hits);
        let [mut dram, mut nvme, remote] = [TokenSource::Dram, TokenSource::Nvme, TokenSource::Remote]
            .map(|source| f64::from(hits.tokens[source as usize]) * per_token);
        if is_prefetched {
            dram += std::mem::take(&mut nvme);
        }
        let disk = setup[NvmeRead] * setup[CodecRatio];
        // The other node sends blocks while it reads the next ones.
        let holder = &mut self.nodes[hits.holder];
        let read_there = holder.disks.add(at, f64::from(hits.holder_nvme_tokens) * per_token / disk);
        let sent = holder.sending.add(at, remote / setup[LinkRate]).max(read_there);
        let own = hits.engine % self.nodes.len();
        let node = &mut self.nodes[own];
        let writing = f64::from(hits.written) * stored_token_bytes(setup)[1] / setup[NvmeWrite];
        let [read_here, read] = node.read(at, nvme / disk, writing);
        self.own_reads[hits.engine].add(at, read);
        let latency = |bytes: f64, setting| if bytes > 0.0 { setup[setting] } else { 0.0 };
        let mut times = [
            setup[DramLatency] + node.memory.add(at, dram / setup[DramRead]),
            latency(nvme, NvmeLatency) + read_here,
            latency(remote, LinkLatency) + node.receiving.add(at, remote / setup[LinkRate]).max(sent),
        ];
        // An engine loads its oldest request first, and copies to the GPUs meanwhile. Any further time counts for DRAM.
        let alone = dram / setup[DramRead] + read + remote / setup[LinkRate];
        let copy = (dram + nvme + remote) / (setup[GpuLink] * setup[EngineGpus]);
        let copies = self.gpu_links[hits.engine].add(at, copy.max(alone));
        times[0] += (setup[DramLatency] + copies - times.iter().sum::<f64>()).max(0.0);
        times
    }
}

/// The nodes during a simulation, and the sums over the requests that they have served.
struct Nodes<'a> {
    trace: &'a Prepared,
    hits: &'a TraceHits,
    queues: LoadQueues<'a>,
    /// The sources of the prepared requests that have not been loaded, and the time of their prefetch, if they have one.
    prepared: HashMap<usize, (RequestHits, Option<f64>)>,
    result: SimulationResult,
    /// The time of each load.
    loads: Vec<f64>,
    /// The tokens from other nodes, by node and by period of [`PEAK_MS`].
    received: HashMap<(usize, u64), f64>,
}

impl engine::Store for Nodes<'_> {
    fn prepare(&mut self, number: usize, now: f64, engine: EngineState) -> (RequestHits, f64) {
        let setup = self.queues.setup;
        let hits = self.hits.requests[number];
        let computed = hits.without_nvme();
        let own = hits.engine % self.queues.nodes.len();
        let node = &mut self.queues.nodes[own];
        let own_reads = &mut self.queues.own_reads[hits.engine];
        let bytes = f64::from(hits.tokens[TokenSource::Nvme as usize]) * bytes_per_token(setup, &hits);
        let hit = DiskHit {
            wait: node.disks.wait(now),
            own_wait: own_reads.wait(now),
            reading: bytes / (setup[Setting::NvmeRead] * setup[Setting::CodecRatio]),
            computing: engine::prefill_seconds(setup, hits.tokens.iter().sum(), computed.tokens.iter().sum()),
        };
        let (hits, prefetch) = match hit.choice(engine) {
            DiskChoice::Compute => (computed, None),
            DiskChoice::Prefetch => {
                let [done, occupied] = node.read(now, hit.reading, 0.0);
                own_reads.add(now, occupied);
                (hits, Some(setup[Setting::NvmeLatency] + done))
            }
            DiskChoice::Load => (hits, None),
        };
        self.prepared.insert(number, (hits, prefetch));
        (hits, now + prefetch.unwrap_or_default())
    }

    fn load(&mut self, number: usize, now: f64, steps_end: f64) -> f64 {
        let at = if self.hits.copies_follow_steps { steps_end } else { now };
        let input_tokens = self.trace.requests[number].info.input_tokens;
        let (hits, prefetch) = self.prepared.remove(&number).unwrap_or((self.hits.requests[number], None));
        // A lookup alone delays no token, but the writes of its request count.
        let times = self.queues.load(at, &hits, prefetch.is_some());
        let mut times = if hits.loads() { times } else { [0.0; 3] };
        let loaded_at = at + times.iter().sum::<f64>();
        times[1] += prefetch.unwrap_or_default();
        let result = &mut self.result;
        result.requests += 1.0;
        result.input_tokens += f64::from(input_tokens);
        result.tokens.iter_mut().zip(hits.tokens).for_each(|(sum, tokens)| *sum += f64::from(tokens));
        result.remote_nvme_tokens += f64::from(hits.holder_nvme_tokens);
        result.written_tokens += f64::from(hits.written);
        result.load_seconds.iter_mut().zip(times).for_each(|(sum, time)| *sum += time);
        result.prefill_seconds += engine::prefill_seconds(self.queues.setup, input_tokens, hits.tokens.iter().sum());
        let period = (hits.engine % self.queues.nodes.len(), (at * 1000.0) as u64 / PEAK_MS);
        *self.received.entry(period).or_default() += f64::from(hits.tokens[TokenSource::Remote as usize]);
        self.loads.push(times.iter().sum());
        loaded_at
    }
}

/// Simulates the queues.
pub fn simulate(trace: &Prepared, hits: &TraceHits, setup: &Setup) -> SimulationResult {
    let queues = LoadQueues {
        setup,
        nodes: vec![NodeQueues::default(); setup[Setting::Nodes] as usize],
        gpu_links: vec![WorkQueue::default(); setup[Setting::Engines] as usize],
        own_reads: vec![WorkQueue::default(); setup[Setting::Engines] as usize],
    };
    let mut nodes = Nodes {
        trace,
        hits,
        queues,
        prepared: HashMap::new(),
        result: SimulationResult { has_evicted: hits.has_evicted, ..SimulationResult::default() },
        loads: Vec::new(),
        received: HashMap::new(),
    };
    let served = engine::serve(trace, &hits.requests, setup, &mut nodes);
    let Nodes { mut result, loads, received, .. } = nodes;
    let span_ms = trace.span_ms() - trace.requests[engine::first_counted(trace, setup)].at_ms;
    result.seconds = if setup[Setting::EngineClients] > 0.0 { served.end } else { span_ms as f64 / 1000.0 };
    result.peak_remote_tokens = received.into_values().fold(0.0, f64::max);
    result.wait_seconds =
        (served.ttft.iter().sum::<f64>() - loads.iter().sum::<f64>() - result.prefill_seconds).max(0.0);
    SimulationResult { ttft: percentiles(served.ttft), load: percentiles(loads), full_seconds: served.full, ..result }
}
