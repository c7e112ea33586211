//! How many interleavings of each scenario are tested.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use shuttle::scheduler::{DfsScheduler, PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, Runner};

/// The default seed of the schedules, so that they are the same in every run.
const SEED: u64 = 0x4b56_4b65_6570;
/// Maximum number of preemptions at critical points in a schedule of [`random`]. Most known bugs need no more.
const PCT_DEPTH: usize = 3;

fn run(what: &str, scheduler: impl Scheduler + 'static, scenario: fn()) -> usize {
    let explored = catch_unwind(AssertUnwindSafe(|| Runner::new(scheduler, Config::default()).run(scenario)));
    explored.unwrap_or_else(|panic| {
        eprintln!("{what} failed; `shuttle::replay` runs the schedule above again");
        resume_unwind(panic)
    })
}

/// Tests all interleavings. Returns how many there were.
pub fn every(scenario: fn()) -> usize {
    let n = run("an exhaustive search", DfsScheduler::new(None, false), scenario);
    println!("{n} interleavings");
    n
}

/// Tests this many interleavings: half of them uniformly random, half with few preemptions at unlikely points.
pub fn random(iterations: usize, scenario: fn()) {
    let half = iterations / 2;
    let seed = crate::seeds::seed_or(SEED);
    run(&format!("random, seed {seed:#x}"), RandomScheduler::new_from_seed(seed, half), scenario);
    let pct = PctScheduler::new_from_seed(seed, PCT_DEPTH, half);
    run(&format!("PCT of depth {PCT_DEPTH}, seed {seed:#x}"), pct, scenario);
}

/// Checks that a broken variant fails, and for the expected reason.
pub fn catches<T>(because: &str, explore: impl FnOnce() -> T) {
    let explored = catch_unwind(AssertUnwindSafe(explore));
    let panic = explored.err().expect("a broken variant was not caught");
    let said = panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
        .unwrap_or_default();
    assert!(said.contains(because), "caught for another reason: {said}");
}
