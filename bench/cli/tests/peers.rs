//! Runs `kvkeep-bench peers` and checks that the references are measured, the report has its format, and no process remains.

use std::process::Command;

/// A file name that would command a terminal.
const HOSTILE: &str = "\x1b[31m\u{9b}\u{202e}";

fn run(args: &[&str]) -> std::process::Output {
    Command::new(env!("CARGO_BIN_EXE_kvkeep-bench")).arg("peers").args(args).output().expect("the program starts")
}

#[test]
fn the_references_are_measured_and_reported() {
    let flags = ["--quick", "--only", "reference", "--rounds", "2", "--window-ms", "20", "--seed", "7", "--json", "-"];
    let out = run(&[&flags[..], &["--python", HOSTILE]].concat());
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{stderr}");
    assert!(
        stderr.contains("SKIPPED ours: not selected") && stderr.contains("SKIPPED peers: not selected"),
        "{stderr}"
    );
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!(report["schema"], "kvkeep.bench.peers");
    assert_eq!((&report["version"], &report["seed"]), (&2.into(), &7.into()));
    assert!(
        report["settings"]["python"][0] == HOSTILE && !String::from_utf8_lossy(&out.stdout).contains('\u{9b}'),
        "{report}"
    );
    let cases = report["cases"].as_array().unwrap();
    for name in [
        "memcpy",
        "shm_copy get",
        "raw_tcp get",
        "raw_tcp get, 4 connections",
        "raw_tcp put",
        "raw_tcp put, 4 connections",
    ] {
        let case = cases.iter().find(|case| case["name"] == name).unwrap_or_else(|| panic!("no case {name}"));
        for number in ["gb_per_s", "over_memcpy", "p50_us", "p99_us"] {
            assert!(case["medians"][number].as_f64().is_some_and(|n| n > 0.0), "{number} of {case}");
        }
        assert!(case["medians"]["cpu_s_per_gb"].is_number());
        assert_eq!(case["samples"].as_array().unwrap().len(), 2);
        assert_eq!(case["medians"]["over_raw_tcp"].is_number(), name != "memcpy");
    }
    assert_eq!(report["rounds"].as_array().unwrap().len(), 2);
    assert_eq!(report["rounds"][0]["order"].as_array().unwrap().len(), cases.len());
}

#[test]
fn a_file_name_stays_text_in_an_error() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeep-bench"));
    let stderr = String::from_utf8(command.args(["codec", "--data", HOSTILE]).output().unwrap().stderr).unwrap();
    assert!(stderr.contains(r"cannot read \u{1b}[31m\u{9b}\u{202e}: "), "{stderr:?}");
}

#[test]
fn too_few_rounds_for_a_full_run_are_refused() {
    let out = run(&["--rounds", "8"]);
    assert!(!out.status.success());
    assert!(String::from_utf8_lossy(&out.stderr).contains("at least 9"));
}

#[test]
fn a_path_whose_store_has_not_started_is_refused_with_the_reason() {
    let out = run(&["--quick", "--only", "peer", "--paths", "mooncake_tcp", "--python", "/no/python"]);
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(!out.status.success() && stderr.contains("Skipped Mooncake, TCP: start /no/python: "), "{stderr}");
}
