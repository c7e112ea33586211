//! `lookup`: the cost of looking up a long prefix, and its effect on other calls.
//!
//! The server's own share is its CPU time per call without decoding the request. The decoding is measured here with the same
//! bytes. Lower bound: one hash and one table access per key, about 100 ns with a cold cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use clap::Args;
use kvkeep_client::proto::{self, LookupRequest};
use kvkeep_client::{Call, ClientConfig, LookupQuery, Put, Transport, TransportPreference};
use kvkeep_core::Durability;
use prost::Message as _;
use rand::RngExt as _;
use serde::Serialize;

use crate::blocks::{any_size_layout, block, key, keys, namespace, put_prefix, store};
use crate::compare::{Case, Clients, Report, RoundArgs, calls};
use crate::grpc::stock::Stock;
use crate::node::NodeArgs;

/// Size of the blocks that are looked up: the smallest possible one.
const BLOCK_BYTES: u64 = 1024;
/// Size of the blocks that are read meanwhile.
const FOREGROUND_BYTES: u64 = 64 << 10;
/// Ids of the blocks that are read meanwhile.
const FOREGROUND: std::ops::Range<u64> = 1 << 48..(1 << 48) + 64;
/// Keys of the measured lookup.
const KEYS: usize = 4096;
/// Keys of a lookup in the background: the largest batch.
const BACKGROUND_KEYS: usize = 8192;
/// Number of prefixes that are looked up in turn, so that the directory is not cached completely.
const PREFIXES: usize = 8;
/// Number of decodings that are measured.
const DECODINGS: u32 = 200;
/// Name of the value with the CPU time of the server per call.
const CPU: &str = "server_cpu_us";

/// Flags of `kvkeep-bench lookup`.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("window_ms", |a| a.default_value("2000")))]
pub struct LookupCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Lookups in the background, per second
    #[arg(long, default_value_t = 20.0, value_name = "RATE", value_parser = crate::flags::per_second)]
    background_rate: f64,
}

/// A measurement of this benchmark.
enum What {
    /// Lookups of this many keys.
    Lookup(usize),
    /// Gets of one block, alone or during lookups of another client.
    Get { beside_batches: bool },
}

/// Runs `kvkeep-bench lookup`.
pub async fn command(command: LookupCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    ensure!(
        command.background_rate > 0.0 && command.background_rate <= 1e4,
        "--background-rate must be more than 0 and at most 10000"
    );
    let every = Duration::from_secs_f64(1.0 / command.background_rate);
    let mut report = Report::new("lookup", &command)?;
    let node = command.node.start("", "[dram]\nbytes = \"1GiB\"\n\n[nvme]\noff = true\n").await?;
    let config = ClientConfig { transport: TransportPreference::Only(Transport::Port), ..node.client_config() };
    // Separate clients, so that both loads do not share a connection.
    let measured = namespace(config.clone(), "lookup", FOREGROUND_BYTES).await?;
    let background = namespace(config, "lookup", FOREGROUND_BYTES).await?;
    let mut foreground = Stock::connect(&node.endpoint()).await?;
    foreground.greet("lookup", &any_size_layout(FOREGROUND_BYTES)).await?;

    let blocks = FOREGROUND.map(|id| block(id, FOREGROUND_BYTES)).collect();
    store(&measured, &Put { blocks, unordered: true, ..Put::default() }).await?;
    let mut prefixes = Vec::new();
    for first in (0..PREFIXES * BACKGROUND_KEYS).step_by(BACKGROUND_KEYS) {
        let ids = first as u64..(first + BACKGROUND_KEYS) as u64;
        put_prefix(&measured, ids.clone(), BLOCK_BYTES, Durability::Cached).await?;
        prefixes.push(keys(ids));
    }
    let queries = |keys| -> Arc<Vec<_>> {
        Arc::new(prefixes.iter().map(|prefix: &Vec<Bytes>| LookupQuery::of(prefix[..keys].to_vec())).collect())
    };
    let next = Arc::new(AtomicUsize::new(0));
    // Looks up one prefix after the other.
    let look_up = |namespace: &kvkeep_client::Namespace, keys: usize| {
        let (namespace, queries, next) = (namespace.clone(), queries(keys), Arc::clone(&next));
        move || {
            let (namespace, queries, next) = (namespace.clone(), Arc::clone(&queries), Arc::clone(&next));
            async move {
                let query = &queries[next.fetch_add(1, Ordering::Relaxed) % PREFIXES];
                let found = namespace.lookup(query, &Call::default()).await?.prefix_blocks as usize;
                ensure!(found == keys, "{found} of {keys} keys were found");
                Ok(0)
            }
        }
    };

    let batches = format!("get, beside {} lookups of {BACKGROUND_KEYS} keys per second", command.background_rate);
    let (all, one) = (format!("lookup of {KEYS} keys"), "lookup of 1 key");
    let mut cases = [
        Case::new(&all, What::Lookup(KEYS)),
        Case::new(one, What::Lookup(1)),
        Case { group: 1, ..Case::new("get, alone", What::Get { beside_batches: false }) },
        Case { group: 1, ..Case::new(&batches, What::Get { beside_batches: true }) },
    ];
    let measure = async |what: &mut What, window| match what {
        What::Lookup(keys) => {
            let look_up = look_up(&measured, *keys);
            let cpu = node.cpu_seconds();
            let mut sample = calls(window, 1, &[], move |_| look_up()).await?;
            sample.insert(CPU, (node.cpu_seconds() - cpu) * 1e6 / sample["calls"]);
            Ok(sample)
        }
        What::Get { beside_batches } => {
            let mut beside = Clients::default();
            if *beside_batches {
                beside.start(every, look_up(&background, BACKGROUND_KEYS));
            }
            let client = foreground.clone();
            let get = move |_| {
                let mut client = client.clone();
                let id = rand::rng().random_range(FOREGROUND);
                async move { client.get(&[key(id)], FOREGROUND_BYTES as usize).await }
            };
            let sample = calls(window, 1, &[node.pid], get).await?;
            beside.stop().await?;
            Ok(sample)
        }
    };
    report.measure(&command.rounds, &mut cases, measure).await;
    report.ratio(&batches, "get, alone", "p99_us");
    let decoding = decode_us(&prefixes[0][..KEYS]);
    report.figures.insert(format!("us to decode a request of {KEYS} keys"), decoding);
    if let (Some(all), Some(one)) = (report.median(&all, CPU), report.median(one, CPU)) {
        let name = format!(
            "us of server CPU time for {KEYS} keys, without decoding and without the cost of a call with 1 key"
        );
        report.figures.insert(name, all - one - decoding);
    }
    report.finish(command.rounds.json.as_deref())?;
    node.stop().await?;
    Ok(true)
}

/// Measures the time to decode a lookup request, in microseconds. Like in the server, keys are slices of the frame.
fn decode_us(keys: &[Bytes]) -> f64 {
    let request = LookupRequest {
        ctx: Some(proto::CallContext::default()),
        queries: vec![proto::LookupQuery { keys: keys.to_vec(), ..proto::LookupQuery::default() }],
    };
    let bytes = Bytes::from(request.encode_to_vec());
    let began = Instant::now();
    for _ in 0..DECODINGS {
        let decoded = LookupRequest::decode(bytes.clone()).expect("it was encoded a line above");
        std::hint::black_box(&decoded);
    }
    began.elapsed().as_secs_f64() * 1e6 / f64::from(DECODINGS)
}
