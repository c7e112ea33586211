//! Measures how long a store holds the lock of its directory, and computes the load at which the lock would never be free:
//! `cargo run --release -p kvkeep-store --example directory_lock -- [FILE]`. The file gets all rounds as JSON, with the time of
//! each line that takes the lock.
//!
//! An [`engine`] moves real parts of 256 KiB through a store whose tiers are full. The tiers are small, but the directory is
//! [that of a large node](store::add_ballast). The time includes leases, eviction, write-behind, promotion and folding. Timers
//! take the same share of the time at any load, which is subtracted from what the load can have.
//!
//! The time of calls that share the lock is divided by [`SHARERS`]. The saturating load is an upper bound: one thread makes all
//! calls, so neither the lock nor the directory moves between cores. The store's other locks are not measured.

#![expect(clippy::disallowed_methods, reason = "it measures this lock")]

mod engine;
mod store;

use std::collections::BTreeMap;
use std::time::Instant;

use kvkeep_store::BlockStore;
use kvkeep_store::directory_lock::Holder;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

use engine::{CALL_BLOCKS, Engine};
use store::{LOOKUP_KEYS, PART_BYTES};

/// The allocator of the server.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

const DRAM_PARTS: u64 = 3072;
const NVME_PARTS: u64 = 3 * DRAM_PARTS;
const ROUNDS: usize = 5;
const ROUND_PARTS: u64 = 1536;
const ROUND_LOOKUPS: u64 = 50;
/// Threads that share the lock at the limit: a quarter of the cores of a host with eight GPUs.
const SHARERS: f64 = 32.0;
/// Files that take the lock only on a timer during this benchmark.
const TIMERS: [&str; 3] = ["maintenance.rs", "removal.rs", "policy_state.rs"];

/// What a round has done.
enum Work {
    Parts(u64),
    Lookups(u64),
}

async fn measure(store: &BlockStore, name: String, mut round: impl AsyncFnMut() -> Outcome<Work>) -> Outcome<Value> {
    let mut samples = Vec::new();
    let mut lines = BTreeMap::<_, f64>::new();
    for _ in 0..ROUNDS {
        let began = Instant::now();
        let promoted = store.counters.promoted_parts.get();
        store.directory().start_profile();
        let work = round().await?;
        let (Work::Parts(units) | Work::Lookups(units)) = work;
        let units = units as f64;
        let profile = store.directory().take_profile();
        let mut seconds = 0.0;
        let mut shared = 0.0;
        let mut timers = 0.0;
        for (Holder { line, is_shared }, (_, held)) in profile {
            if TIMERS.iter().any(|file| line.file().ends_with(file)) {
                timers += held.div_duration_f64(began.elapsed());
            } else {
                *(if is_shared { &mut shared } else { &mut seconds }) += held.as_secs_f64() / units;
                *lines.entry(line.to_string()).or_default() += held.as_nanos() as f64 / units / ROUNDS as f64;
            }
        }
        let per_second = (1.0 - timers) / (seconds + shared / SHARERS);
        let gb = f64::from(PART_BYTES) / 1e9;
        samples.push(match work {
            Work::Parts(_) => BTreeMap::from([
                ("held_ns_per_part", seconds * 1e9),
                ("shared_us_per_gb", shared * 1e6 / gb),
                ("held_us_per_gb", seconds * 1e6 / gb),
                ("saturates_at_gb_per_s", per_second * gb),
                ("promoted_pct", (store.counters.promoted_parts.get() - promoted) as f64 / units * 100.0),
                ("timers_pct", timers * 100.0),
            ]),
            Work::Lookups(_) => {
                BTreeMap::from([("held_us_per_lookup", seconds * 1e6), ("saturates_at_lookups_per_s", per_second)])
            }
        });
    }
    let median = |value: &str| {
        let mut values: Vec<_> = samples.iter().map(|sample| sample[value]).collect();
        values.sort_by(f64::total_cmp);
        values[ROUNDS / 2]
    };
    let medians: BTreeMap<_, _> = samples[0].keys().map(|value| (*value, median(value))).collect();
    let shown: Vec<_> = medians.iter().map(|(value, median)| format!("{value} {median:.2}")).collect();
    println!("{name}: {}", shown.join(", "));
    Ok(json!({ "name": name, "medians": medians, "samples": samples, "mean_ns_by_line": lines }))
}

async fn measure_loads(engine: &mut Engine, ranks: &str, first_entry: u32) -> Outcome<Vec<Value>> {
    let store = &*engine.store.clone();
    let mut rng = StdRng::seed_from_u64(1);
    let mut cases = Vec::new();
    let [in_dram, on_nvme, per_round] = [DRAM_PARTS, NVME_PARTS, ROUND_PARTS].map(|n| n / engine.prompt_parts());
    engine.put(on_nvme).await?;
    store::fold(store, first_entry);

    let put = async || {
        let parts = engine.put(per_round).await?;
        store::fold(store, first_entry);
        Ok(Work::Parts(parts))
    };
    cases.push(measure(store, format!("put, {ranks}"), put).await?);

    for (tier, prompts) in [("DRAM", in_dram / 2), ("NVMe", 2 * in_dram)] {
        let mut ages = (0..prompts).rev().cycle();
        let get = async || Ok(Work::Parts(engine.get(ages.by_ref().take(per_round as usize)).await?));
        cases.push(measure(store, format!("get from {tier}, {ranks}"), get).await?);
    }

    let mixed = async || {
        let mut parts = 0;
        while parts < ROUND_PARTS {
            parts += engine.get((0..4).map(|_| rng.random_range(0..2 * in_dram))).await? + engine.put(1).await?;
        }
        store::fold(store, first_entry);
        Ok(Work::Parts(parts))
    };
    cases.push(measure(store, format!("80 % gets, {ranks}"), mixed).await?);

    // No prefix is looked up twice, so that the processor has not cached it.
    let mut prefixes = 0..;
    for (name, leases) in [("lookup", false), ("lookup with lease", true)] {
        let look_up = async || {
            for prefix in prefixes.by_ref().take(ROUND_LOOKUPS as usize) {
                let found = engine.look_up(store::ballast_prefix(&engine.namespace, prefix), leases)?;
                assert_eq!(found.outcome.prefix_blocks, LOOKUP_KEYS);
                engine.release(&found);
            }
            Ok(Work::Lookups(ROUND_LOOKUPS))
        };
        cases.push(measure(store, format!("{name}, {ranks}"), look_up).await?);
    }
    Ok(cases)
}

/// Measures one of the engines on a store of its own, whose policy has learned nothing from the other. Returns settings and cases.
async fn measure_engine(which: usize, ranks: &str) -> Outcome<(Value, Vec<Value>)> {
    // The system's folder for temporary files can be in memory.
    let disk = tempfile::tempdir_in(std::env::current_exe()?.with_file_name(""))?;
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let store = store::open((memory.path(), DRAM_PARTS), (disk.path(), NVME_PARTS))?;
    let mut engines = [1, 8].map(|ranks| Engine::new(&store, ranks));
    let first_entry = store::add_ballast(&store, &engines.each_ref().map(|engine| &engine.namespace))?;
    let totals = store.directory().totals();
    let settings = json!({
        "part_bytes": PART_BYTES, "blocks": totals.blocks, "parts": totals.parts, "ghosts": store.directory().eviction().ghosts(),
        "dram_parts": DRAM_PARTS, "nvme_parts": NVME_PARTS, "blocks_per_call": CALL_BLOCKS, "lookup_keys": LOOKUP_KEYS,
    });
    let cases = measure_loads(&mut engines[which], ranks, first_entry).await?;
    store.close(Instant::now()).await;
    Ok((settings, cases))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let (settings, mut cases) = measure_engine(0, "1 rank").await?;
    cases.extend(measure_engine(1, "8 ranks").await?.1);
    println!("{settings}");
    if let Some(file) = std::env::args_os().nth(1) {
        let report =
            json!({ "schema": "kvkeep.bench.directory_lock", "version": 1, "settings": settings, "cases": cases });
        std::fs::write(file, format!("{report:#}\n"))?;
    }
    Ok(())
}
