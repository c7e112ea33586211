//! The hits of the eviction policies, for generated workloads and for the public traces.

#[path = "../../../planner/tests/public_traces/mod.rs"]
mod public_traces;
#[path = "../../../tests/server/src/seeds.rs"]
mod seeds;

use std::path::Path;

use clap::Parser;
use kvkeep_bench::compare::Report;
use kvkeep_bench::policy::{PolicyCommand, measure};
use public_traces::public_trace;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    policy: PolicyCommand,
}

fn policy<'a>(flags: impl IntoIterator<Item = &'a str>) -> Report {
    measure(&Flags::parse_from(["policy"].into_iter().chain(flags)).policy).expect("the trace replays")
}

fn run(trace: &Path, flags: &[&str]) -> Report {
    policy([&["--trace", &trace.display().to_string()], flags].concat())
}

fn hit(report: &Report, policy: &str, capacity: f64) -> f64 {
    report.median(&format!("{policy} at {capacity} %"), "token_hit_pct").expect("it was asked for")
}

fn never_above_belady(report: &Report) {
    for case in &report.cases {
        assert!(case.medians["of_belady_pct"] <= 100.0 + 1e-9, "{case:?}");
    }
}

#[test]
fn chat_reaches_the_bar_and_lru_is_where_it_was_measured() {
    let Some(trace) = public_trace("mooncake_chat") else { return };
    let report = run(&trace, &[]);
    never_above_belady(&report);
    assert!(report.figures["M of sage"] >= 66.0, "{:?}", report.figures);
    // Another program with another cache has measured the same value.
    assert!((report.figures["M of lru"] - 54.4).abs() < 0.5, "{:?}", report.figures);
    for capacity in [1.0, 2.0, 5.0, 10.0, 20.0, 50.0] {
        let (sage, lru) = (hit(&report, "sage", capacity), hit(&report, "lru", capacity));
        assert!(sage >= lru - 0.5, "{capacity} %: {sage} to LRU's {lru}");
    }
    let belady = [24.9, 31.7, 38.0, 38.1, 38.1, 38.1];
    for (capacity, expected) in [1.0, 2.0, 5.0, 10.0, 20.0, 50.0].into_iter().zip(belady) {
        assert!((hit(&report, "belady", capacity) - expected).abs() < 0.1, "{capacity} %");
    }
}

#[test]
fn agents_reach_the_bar_where_room_is_scarce() {
    let Some(trace) = public_trace("agentic_coding") else { return };
    let report = run(&trace, &["--capacities", "1"]);
    never_above_belady(&report);
    let (sage, lru) = (hit(&report, "sage", 1.0), hit(&report, "lru", 1.0));
    assert!(sage >= 45.5, "{sage}");
    assert!((lru - 29.0).abs() < 0.3, "{lru}");
}

#[test]
fn hints_close_the_gap_on_chat_and_bad_ones_do_not_hurt() {
    let Some(trace) = public_trace("mooncake_chat") else { return };
    let at = |capacities, hints| run(&trace, &["--policies", "sage", "--capacities", capacities, "--hints", hints]);
    let with = |hints| at("1,2,5,10,20", hints);
    let none = with("none");
    let closed = |report: &Report| {
        never_above_belady(report);
        let free = none.figures["M of sage"];
        (report.figures["M of sage"] - free) / (100.0 - free) * 100.0
    };
    let all = closed(&with("end,due:2"));
    assert!(all >= 80.0, "{all}");
    let half = closed(&with("end,due:2,half"));
    assert!(half >= 40.0, "{half}");
    for bad in ["due:10", "end,due:2,false-ends:5%", "end,due:1000,false-ends:50%"] {
        // The policies differ most at these capacities.
        let report = at("1,5", bad);
        never_above_belady(&report);
        for capacity in [1.0, 5.0] {
            let (free, hit) = (hit(&none, "sage", capacity), hit(&report, "sage", capacity));
            assert!(hit >= free - 0.3, "{bad}, {capacity} %: {hit} without {free}");
        }
    }
}

/// Runs the command for an hour of generated conversations.
fn generated(flags: &[&str]) -> Report {
    let chat =
        include_str!("../../../planner/workloads/chat.toml").replace("hours = 4", "hours = 1\nblock_tokens = 1024");
    described(&chat, &[&["--capacities", "1,2"], flags].concat())
}

fn described(workload: &str, flags: &[&str]) -> Report {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, workload).expect("the file can be written");
    policy([&["--workload", &file.path().display().to_string()], flags].concat())
}

/// The points of token hits by which `sage` is ahead of `lru`.
fn lead(report: &Report, capacity: f64) -> f64 {
    hit(report, "sage", capacity) - hit(report, "lru", capacity)
}

#[test]
fn sage_keeps_up_with_lru_while_it_has_seen_few_chats() {
    let report = policy("--workload chat --limit 3000 --policies sage,lru --capacities 5,10".split(' '));
    let leads = [5.0, 10.0].map(|capacity| lead(&report, capacity));
    assert!(leads.iter().all(|lead| *lead >= -0.3), "{leads:?}");
}

fn random_workload(rng: &mut StdRng) -> String {
    let count = 1 << rng.random_range(0..8);
    let ranges = [(2.0, 6.0), (500.0, 4000.0), (200.0, 1500.0), (5.0, 60.0), (1000.0, 8000.0)];
    let [turns, first, added, pause, shared] = ranges.map(|(low, high)| {
        let median: f64 = rng.random_range(low..high);
        format!("{{ p50 = {median}, p90 = {} }}", median * rng.random_range(2.0..6.0))
    });
    format!(
        "hours = 0.25\nconversations_per_hour = 1600\nblock_tokens = 1024\nmax_tokens = 65536\nturns = {turns}\n\
         first_tokens = {first}\nadded_tokens = {added}\npause_seconds = {pause}\n\
         [[shared]]\nshare = 0.8\ncount = {count}\ntokens = {shared}"
    )
}

#[test]
fn sage_keeps_up_with_lru_on_random_workloads() {
    let seed = seeds::seed_or(1);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..12 {
        let (workload, capacity) = (random_workload(&mut rng), 50f64.powf(rng.random()));
        let report = described(&workload, &["--policies", "sage,lru", "--capacities", &capacity.to_string()]);
        never_above_belady(&report);
        let lead = lead(&report, capacity);
        assert!(lead >= -0.3, "seed {seed}: {lead} points at a capacity of {capacity} % for\n{workload}");
    }
}

#[test]
fn on_generated_chat_sage_beats_lru_where_room_is_scarce_and_hints_add_to_it() {
    let free = generated(&["--policies", "sage,lru"]);
    let hinted = generated(&["--policies", "sage", "--hints", "end,due:2"]);
    never_above_belady(&free);
    never_above_belady(&hinted);
    for capacity in [1.0, 2.0] {
        let hits = [hit(&free, "lru", capacity), hit(&free, "sage", capacity), hit(&hinted, "sage", capacity)];
        assert!(hits.is_sorted_by(|less, more| less < more), "{capacity} %: {hits:?}");
    }
}

/// Session ids without hints must have no effect.
#[test]
fn without_hints_results_are_those_of_no_hints() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../planner/tests/fixtures/sessions.jsonl");
    let hits = |r: Report| r.cases.iter().map(|case| case.medians["token_hit_pct"]).collect::<Vec<_>>();
    let (free, named) = (["--policies", "sage,lru"], ["--policies", "sage,lru", "--hints", "half"]);
    assert_eq!(hits(generated(&free)), hits(generated(&named)));
    assert_eq!(hits(run(&file, &free)), hits(run(&file, &named)));
}

#[test]
fn the_example_for_contributors_has_the_result_that_it_shows() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../CONTRIBUTING.md")).expect("the page");
    let first = |start| page.lines().find_map(|line| line.strip_prefix(start)).expect("the page has the example");
    let report = policy(first("cargo run -p kvkeep-bench -- policy ").split(' '));
    assert_eq!(format!("{:.1}", report.figures["M of lru"]), first("M of lru: "));
}
