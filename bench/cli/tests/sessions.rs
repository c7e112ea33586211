//! Runs `kvkeep-bench sessions` and `overload`, and a small replay with durable sessions and a SIGKILL. The tests need `kvkeepd`.

use std::path::Path;
use std::process::{Command, Output};

fn bench() -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_kvkeep-bench"));
    assert!(program.with_file_name("kvkeepd").is_file(), "kvkeepd is missing: cargo build -p kvkeep-node");
    Command::new(program)
}

fn run(args: &[&str]) -> (Output, serde_json::Value) {
    let out = bench().args(args).args(["--json", "-"]).output().expect("the program starts");
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{stderr}");
    let report = serde_json::from_slice(&out.stdout).expect("a report");
    (out, report)
}

#[test]
fn appends_and_a_restore_are_measured_and_reported() {
    let args = "sessions --sessions 8 --appends 3 --rounds 1 --writers 1 --blocks 40 --block-bytes 64KiB";
    let (out, report) = run(&args.split(' ').collect::<Vec<_>>());
    assert_eq!((&report["schema"], &report["version"]), (&"kvkeep.bench.sessions".into(), &2.into()));
    let cases = report["cases"].as_array().unwrap();
    let appends: Vec<_> = cases.iter().filter(|case| case["name"].as_str().unwrap().starts_with("append")).collect();
    assert_eq!(appends.len(), 6);
    for case in appends {
        assert_eq!(case["medians"]["calls"], 24.0, "{case}");
        for number in ["calls_per_s", "p50_us", "p99_us"] {
            assert!(case["medians"][number].as_f64().is_some_and(|n| n > 0.0), "{number} of {case}");
        }
    }
    let restore = cases.iter().find(|case| case["name"] == "restore").unwrap();
    assert!(restore["medians"]["gb_per_s"].as_f64().is_some_and(|n| n > 0.0), "{restore}");
    assert_eq!(report["figures"]["restored bytes wrong"], 0.0);
    assert!(report["figures"]["restored bytes compared"].as_f64().unwrap() > f64::from(40 << 16));
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert_eq!(report["versions"]["fio"].is_null(), stderr.contains("SKIPPED fio"), "{stderr}");
}

#[test]
fn every_durable_session_of_the_main_job_is_whole_after_the_kill_and_at_the_end() {
    let args = "main --sessions 40 --part-bytes 16KiB --session-share 0.5 --dram-bytes 64MiB --nvme-bytes 512MiB";
    let (out, report) = run(&args.split(' ').collect::<Vec<_>>());
    let said = String::from_utf8_lossy(&out.stderr);
    let blocks = &report["replay"]["durable"]["blocks_acknowledged"];
    let sessions = &report["replay"]["sessions"]["sessions"];
    assert!(said.contains(&format!("0 of {blocks} blocks and 0 of {sessions} sessions were lost")), "{said}");
    assert!(said.lines().last().is_some_and(|line| line.starts_with("PASSED: ")), "{said}");
    for sessions in [&report["replay"]["sessions"], &report["kill"]["sessions"]] {
        let number = |field: &str| sessions[field].as_u64().unwrap_or_else(|| panic!("{field} of {sessions}"));
        assert!(number("sessions") > 0);
        assert_eq!(number("whole"), number("sessions"), "{sessions}");
        assert_eq!(number("token_ids_equal"), number("sessions"));
        assert_eq!(number("bytes_compared"), number("blocks") * (16 << 10));
        assert_eq!(number("bytes_wrong") + number("keys_wrong") + number("blocks_lost"), 0);
    }
}

#[test]
fn sessions_whose_prompts_together_exceed_dram_are_stored_whole() {
    let line = |n: u64| {
        let hash_ids = Vec::from_iter(n * 1000..n * 1000 + 100);
        let request =
            serde_json::json!({"timestamp": n, "input_length": 51_200, "output_length": 1, "hash_ids": hash_ids});
        format!("{request}\n")
    };
    let trace = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trace, String::from_iter((0..8).map(line))).unwrap();
    let args = "main --engines 8 --session-share 1 --durable-share 0 --dram-bytes 64MiB --nvme-bytes 1GiB --trace";
    let (_, report) = run(&Vec::from_iter(args.split(' ').chain(trace.path().to_str())));
    let sessions = &report["replay"]["sessions"];
    assert_eq!((&sessions["whole"], &sessions["blocks"]), (&8.into(), &800.into()), "{sessions}");
}

/// The command fails after other errors than refusals, without a time in a refusal, over the memory limit, and if the node has not
/// released everything at the end.
#[test]
fn a_node_with_too_many_clients_serves_right_bytes_refuses_with_a_time_and_recovers() {
    let args = "overload --seconds 2 --part-bytes 16KiB --prompts 16 --dram-bytes 64MiB --nvme-bytes 64MiB";
    let (_, report) = run(&args.split(' ').collect::<Vec<_>>());
    let cases = report["cases"].as_array().unwrap();
    let number = |case: &str, name: &str| {
        let case = cases.iter().find(|c| c["name"] == case).unwrap();
        case["medians"][name].as_f64().unwrap_or_else(|| panic!("{name} of {case}"))
    };
    for case in ["normal", "overload", "afterwards"] {
        assert!(number(case, "loads_per_s") > 0.0);
        assert_eq!((number(case, "wrong_bytes"), number(case, "errors")), (0.0, 0.0), "{case}");
    }
    assert!(number("overload", "clients") >= 10.0 * number("normal", "clients"));
}
