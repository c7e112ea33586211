//! `load`: gets and puts of different sizes. By default, each client sends its next call after the reply to the last one
//! (closed loop). With `--rate`, calls have fixed start times (open loop). Their latencies count from these times, so a slow
//! reply does not hide the calls that had to wait for it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use kvkeep_client::{Call, Error, GetItem, Namespace, PartOutcome, Put};
use kvkeep_core::Durability;
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::size::ByteSize;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;

use crate::blocks::{PUT_BYTES, block, key, namespace, store, wrong_bytes};
use crate::compare::Report;
use crate::flags;
use crate::measure::{Latencies, Stopwatch};
use crate::replay::options::{ServerArgs, durabilities, parse_share};

/// Maximum number of clients.
const MAX_CLIENTS: u32 = 4096;
/// Maximum number of blocks that are stored before the measurement.
const MAX_POPULATION: u64 = 1 << 24;
/// Maximum number of sizes in `--mix`.
const MAX_MIX_SIZES: usize = 16;
/// Longest measurement, in seconds.
const MAX_SECONDS: u64 = 86_400;

/// Flags of `kvkeep-bench load`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct LoadCommand {
    #[command(flatten)]
    server: ServerArgs,
    /// Number of clients. Each has one call at a time
    #[arg(long, default_value_t = 8)]
    clients: u32,
    /// Calls per second, with fixed start times [default: each client sends its next call after the reply]
    #[arg(long, value_parser = flags::per_second)]
    rate: Option<f64>,
    /// Length of the run: seconds, or a duration such as 5min
    #[arg(long, default_value_t = 10, value_name = "TIME", value_parser = flags::seconds)]
    seconds: u64,
    /// Sizes of parts and their shares
    #[arg(long, default_value = "64KiB:0.5,1MiB:0.5")]
    mix: String,
    /// Share of gets. The other calls put new blocks
    #[arg(long, default_value_t = 0.8, value_parser = parse_share)]
    get_share: f64,
    /// Number of blocks to store before the measurement. Gets read these
    #[arg(long, default_value_t = 512)]
    population: u64,
    /// Durability of the puts
    #[arg(long, value_parser = durabilities(), default_value = "cached")]
    durability: Durability,
    /// Seed for sizes, order and times
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    json: Option<PathBuf>,
}

/// Latencies of gets or puts, and counters by name.
type Counts = Mutex<(Latencies, BTreeMap<&'static str, u64>)>;

struct Load {
    namespace: Namespace,
    command: LoadCommand,
    sizes: Sizes,
    next_id: AtomicU64,
    /// Start time of the next call, and the generator for the time between calls.
    next_call: Mutex<(Instant, StdRng)>,
    ends: Instant,
    gets: Counts,
    puts: Counts,
}

/// Runs `kvkeep-bench load`. Returns whether all bytes were correct.
pub async fn command(command: LoadCommand) -> anyhow::Result<bool> {
    ensure!((1..=MAX_CLIENTS).contains(&command.clients), "--clients must be 1 to {MAX_CLIENTS}");
    ensure!((1..=MAX_POPULATION).contains(&command.population), "--population must be 1 to {MAX_POPULATION}");
    ensure!((1..=MAX_SECONDS).contains(&command.seconds), "--seconds must be 1 to {MAX_SECONDS}");
    ensure!(
        command.rate.is_none_or(|r| r.is_finite() && (0.001..=1e7).contains(&r)),
        "--rate must be 0.001 to 10000000"
    );
    let mut report = Report::new("load", &command)?;
    let sizes = Sizes::parse(&command.mix, command.seed)?;
    let name = format!("load-{}-{}", command.mix, command.seed);
    let namespace = namespace(command.server.client_config(), &name, sizes.largest()).await?;
    // The blocks are stored before the measurement, with a few megabytes per call.
    let step = PUT_BYTES / 2 / sizes.largest() + 1;
    for first in (0..command.population).step_by(step as usize) {
        let ids = first..command.population.min(first + step);
        store(&namespace, &sizes.put(ids, command.durability)).await.context("populate")?;
    }

    let began = Instant::now();
    let load = Arc::new(Load {
        namespace,
        sizes,
        next_id: AtomicU64::new(command.population + (u64::from(rand::random::<u32>()) << 28)),
        next_call: Mutex::new((began, StdRng::seed_from_u64(!command.seed))),
        ends: began + Duration::from_secs(command.seconds),
        gets: Counts::default(),
        puts: Counts::default(),
        command,
    });
    let watch = Stopwatch::start(&[]);
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..load.command.clients {
        let load = Arc::clone(&load);
        clients.spawn(async move { load.run_client(number).await });
    }
    while let Some(one) = clients.join_next().await {
        one.context("a client panicked")?;
    }
    for (name, counts) in [("get", &load.gets), ("put", &load.puts)] {
        let (latencies, counts) = &*counts.lock();
        let mut sample = watch.sample(latencies, counts.get("bytes").copied().unwrap_or(0));
        sample.extend(counts.iter().map(|(name, count)| (*name, *count as f64)));
        report.add(name, sample);
    }
    report.finish(load.command.json.as_deref())?;
    let wrong = load.gets.lock().1.get("bytes_wrong").is_some_and(|wrong| *wrong > 0);
    Ok(!wrong)
}

/// Sizes of blocks and their shares. The size of a block depends on its id, so readers can compute it.
struct Sizes {
    weights: Vec<(ByteSize, f64)>,
    seed: u64,
}

impl Sizes {
    /// Parses a text such as `64KiB:0.5,1MiB:0.5`.
    fn parse(mix: &str, seed: u64) -> anyhow::Result<Self> {
        let mut weights = Vec::new();
        for item in mix.split(',') {
            let (size, weight) = item.split_once(':').unwrap_or((item, "1"));
            let size: ByteSize = size.parse().map_err(anyhow::Error::msg)?;
            let weight: f64 = weight.trim().parse().with_context(|| format!("--mix: {weight:?} is not a number"))?;
            ensure!((1..=MAX_PART_BYTES).contains(&size.0), "--mix: sizes must be 1 to {MAX_PART_BYTES} bytes");
            ensure!(weight.is_finite() && weight > 0.0, "--mix: the share in {item:?} must be more than 0");
            weights.push((size, weight));
        }
        ensure!(weights.len() <= MAX_MIX_SIZES, "--mix must have at most {MAX_MIX_SIZES} sizes");
        Ok(Self { weights, seed })
    }

    fn largest(&self) -> u64 {
        self.weights.iter().map(|(size, _)| size.0).max().unwrap_or(1)
    }

    fn of(&self, id: u64) -> u64 {
        let mut rng = StdRng::seed_from_u64(id ^ self.seed.rotate_left(32));
        self.weights.choose_weighted(&mut rng, |(_, weight)| *weight).map_or(1, |(size, _)| size.0)
    }

    fn put(&self, ids: std::ops::Range<u64>, durability: Durability) -> Put {
        let blocks = ids.map(|id| block(id, self.of(id))).collect();
        Put { blocks, unordered: true, durability: Some(durability), ..Put::default() }
    }
}

impl Load {
    async fn run_client(&self, number: u32) {
        let mut rng = StdRng::seed_from_u64(self.command.seed ^ (u64::from(number) << 32));
        while let Some(due) = self.due().await {
            let done = if rng.random::<f64>() < self.command.get_share {
                self.get(rng.random_range(0..self.command.population), due).await.map_err(|e| (&self.gets, e))
            } else {
                self.put(self.next_id.fetch_add(1, Ordering::Relaxed), due).await.map_err(|e| (&self.puts, e))
            };
            if let Err((counts, error)) = done {
                let counts = &mut counts.lock().1;
                *counts.entry("failed").or_default() += 1;
                *counts.entry(error.kind().word()).or_default() += 1;
            }
        }
    }

    /// Waits for the start time of the next call. `None`: the measurement is over.
    async fn due(&self) -> Option<Instant> {
        let mut due = Instant::now();
        if let Some(rate) = self.command.rate {
            // Independent calls have exponentially distributed times between them.
            let (next, rng) = &mut *self.next_call.lock();
            due = *next;
            *next += Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / rate);
        }
        if due >= self.ends {
            return None;
        }
        tokio::time::sleep_until(due.into()).await;
        Some(due)
    }

    async fn get(&self, id: u64, due: Instant) -> Result<(), Error> {
        let parts = self.namespace.get(&[GetItem::of(key(id))], None, &Call::default()).await?;
        let took = due.elapsed();
        let hit = parts.iter().find(|part| part.is_hit());
        let wrong = hit.map_or(0, |part| wrong_bytes(id, self.sizes.of(id), &part.data));
        let bytes = hit.map_or(0, |part| part.data.len() as u64);
        self.count(&self.gets, took, &[("bytes", bytes), ("bytes_wrong", wrong), ("misses", hit.is_none().into())]);
        Ok(())
    }

    async fn put(&self, id: u64, due: Instant) -> Result<(), Error> {
        let put = self.sizes.put(id..id + 1, self.command.durability);
        if let Some(PartOutcome::Refused(error)) = self.namespace.put(&put, &Call::default()).await?.pop() {
            return Err(error);
        }
        self.count(&self.puts, due.elapsed(), &[("bytes", self.sizes.of(id))]);
        Ok(())
    }

    fn count(&self, counts: &Counts, took: Duration, numbers: &[(&'static str, u64)]) {
        let (latencies, counts) = &mut *counts.lock();
        latencies.note(took);
        numbers.iter().for_each(|(name, number)| *counts.entry(name).or_default() += number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_block_has_the_same_size_each_time_and_the_mix_is_kept() {
        let sizes = Sizes::parse("4KiB:1,8KiB:3", 1).unwrap();
        let small = (0..1000).filter(|id| sizes.of(*id) == 4096).count();
        assert!((200..300).contains(&small), "{small}");
        assert!((0..100).all(|id| sizes.of(id) == sizes.of(id)));
        assert!(Sizes::parse("64KiB:0", 1).is_err() && Sizes::parse("0", 1).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in ".*") {
            let _ = Sizes::parse(&text, 1);
        }
    }
}
