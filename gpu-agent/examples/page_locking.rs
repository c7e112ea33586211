//! Simulates how much page-locking delays the steps of an engine that starts beside a full arena.
//!
//! ```sh
//! cargo run -p kvkeep-agent --example page_locking -- --ranks 4
//! ```
//!
//! Each rank is a thread that runs the SDK's pacer in real time. No memory is pinned: a registration holds one lock, which all ranks
//! share, for 0.1 s per GB, as measured on four H200 in <https://github.com/vllm-project/vllm/issues/51080>. Steps are then replayed
//! against the recorded calls, beginning at each of them. A step makes no progress while the lock is held, which is the worst case,
//! because a real GPU continues with the kernels that it already has.

#[path = "../../kvstore/client/src/region/pacing.rs"]
mod pacing;

use std::time::{Duration, Instant};

use clap::Parser;
use pacing::{PIECE_BYTES, Pacer};
use parking_lot::FairMutex;

const PIECE_COST: Duration = Duration::from_nanos(PIECE_BYTES as u64 / 10);
/// For how long a step calls the driver, from the replay of a graph to very many single launches.
const LAUNCH_MS: [u64; 4] = [1, 10, 30, 100];

#[derive(Parser)]
struct Args {
    /// Number of ranks, each of which pins the whole arena
    #[arg(long, default_value_t = 1)]
    ranks: usize,
    /// Size of the arena in GiB
    #[arg(long, default_value_t = 500)]
    gib: usize,
    /// Time limit before the engine serves
    #[arg(long, default_value_t = 30)]
    start_seconds: u64,
}

/// Returns the delay of a step that begins with the first of these registrations.
fn delay(calls: &[Instant], launch: Duration) -> Duration {
    let is_within = |(earlier, call): &(u32, &Instant)| **call < calls[0] + launch + PIECE_COST * *earlier;
    PIECE_COST * (0..).zip(calls).take_while(is_within).count() as u32
}

fn main() -> std::io::Result<()> {
    let args = Args::parse();
    let folder = tempfile::tempdir()?;
    let pacers: Vec<_> = (0..args.ranks).map(|_| Pacer::new(folder.path())).collect();
    let driver = FairMutex::new(Vec::new());
    let register = || {
        let mut calls = driver.lock();
        calls.push(Instant::now());
        std::thread::sleep(PIECE_COST);
    };
    let start = Duration::from_secs(args.start_seconds);
    let serves_at = std::thread::scope(|scope| {
        for pacer in &pacers {
            pacer.hurry_for(start);
            scope.spawn(|| (0..(args.gib << 30) / PIECE_BYTES).for_each(|_| pacer.in_turn(register)));
        }
        std::thread::sleep(start);
        pacers.iter().for_each(Pacer::begin_serving);
        // An engine's warm-up calls the driver before its first step.
        drop(driver.lock());
        Instant::now()
    });
    let calls = driver.into_inner();
    let (before, during) = calls.split_at(calls.partition_point(|call| *call < serves_at));
    println!("pinned before serving: {:.0} %", 100.0 * before.len() as f64 / calls.len() as f64);
    println!("the rest: {} calls in {:.1} min", during.len(), serves_at.elapsed().as_secs_f64() / 60.0);
    for launch in LAUNCH_MS.map(Duration::from_millis) {
        let longest = (0..during.len()).map(|first| delay(&during[first..], launch)).max().unwrap_or_default();
        println!("longest delay of a step that calls the driver for {launch:?}: {longest:.1?}");
    }
    Ok(())
}
