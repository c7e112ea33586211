//! Two tiers: a simulation of the traces that have targets, and a small replay through a real node, which needs
//! `kvkeepd`.

#[path = "../../../planner/tests/public_traces/mod.rs"]
mod public_traces;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::Parser;
use kvkeep_bench::compare::Report;
use kvkeep_bench::tiers::{TiersCommand, measure};
use public_traces::public_trace;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    tiers: TiersCommand,
}

async fn run(trace: &Path, flags: &[&str]) -> Report {
    let trace = trace.display().to_string();
    let all = ["tiers", "--trace", &trace].into_iter().chain(flags.iter().copied());
    measure(&Flags::parse_from(all).tiers).await.expect("the trace replays")
}

/// With `sage`, DRAM serves `times` as many tokens as with `lru`, and both tiers together not fewer.
async fn reaches(name: &str, dram: &str, nvme: &str, times: f64, lru_dram: f64) {
    let Some(trace) = public_trace(name) else { return };
    let report = run(&trace, &["--simulate-only", "--dram-pct", dram, "--nvme-pct", nvme]).await;
    let share = |case, number| report.median(case, number).expect("it was asked for");
    let over = share("sage, simulated", "dram_pct") / share("lru, simulated", "dram_pct");
    assert!(over >= times, "{over}");
    assert!(share("sage, simulated", "total_pct") >= share("lru, simulated", "total_pct") - 0.05);
    // Another program has measured the same value.
    let lru = share("lru, simulated", "dram_pct");
    assert!((lru - lru_dram).abs() < 0.5, "{lru}");
}

#[tokio::test(flavor = "multi_thread")]
async fn chat_reaches_its_bar_simulated() {
    reaches("mooncake_chat", "2", "20", 1.75, 8.5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_reach_their_bar_simulated() {
    reaches("agentic_coding", "1", "5", 1.5, 29.0).await;
}

/// Writes a trace of sessions with 4 blocks. Sessions with lower numbers return more often.
fn small_trace(folder: &Path, requests: u64) -> PathBuf {
    let mut text = String::new();
    for n in 0..requests {
        let draw = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
        let session = (draw % 50) * (draw / 50 % 50) / 50;
        let blocks: Vec<_> = (0..4).map(|i| session * 4 + i + 1).collect();
        writeln!(
            text,
            r#"{{"timestamp":{},"session":{session},"turn":1,"type":"chat","input_length":2048,"output_length":10,"hash_ids":{blocks:?}}}"#,
            n * 700
        )
        .expect("memory takes it");
    }
    let path = folder.join("small.jsonl");
    std::fs::write(&path, text).expect("a file");
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_what_the_simulation_says() {
    let kvkeepd = Path::new(env!("CARGO_BIN_EXE_kvkeep-bench")).with_file_name("kvkeepd");
    assert!(kvkeepd.is_file(), "kvkeepd is missing: cargo build -p kvkeep-node");
    let folder = tempfile::tempdir().expect("a folder");
    let trace = small_trace(folder.path(), 250);
    let kvkeepd = kvkeepd.display().to_string();
    let data = folder.path().join("data").display().to_string();
    let flags = ["--dram-pct", "12", "--nvme-pct", "100", "--part-bytes", "1MiB", "--kvkeepd", &kvkeepd];
    let report = run(&trace, &[&flags[..], &["--data-dir", &data]].concat()).await;
    for policy in ["sage", "lru"] {
        let live = |number| report.median(&format!("{policy}, live"), number).expect("a node ran");
        assert_eq!((live("bytes_wrong"), live("not_written")), (0.0, 0.0), "{policy}");
        assert!(live("bytes_verified") > 0.0 && live("dram_pct") > 0.0 && live("nvme_pct") > 0.0, "{policy}");
        // The tiers have only a few blocks, so a single one is several percent.
        let off = (live("total_less_simulated"), live("dram_less_simulated"));
        assert!(off.0.abs() < 8.0 && off.1.abs() < 12.0, "{policy}: {off:?}");
    }
}
