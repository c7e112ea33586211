//! The commands that read traces.

use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::{gzip, lines, rows, table, with};

/// Runs a command with a trace in a pipe. Returns its standard output and its standard error.
fn piped(arguments: &str, trace: &[u8]) -> [String; 2] {
    let mut command = Command::new(kvkeep_tests::node::binary("kvkeep-bench"));
    command.args(arguments.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().unwrap();
    running.stdin.take().unwrap().write_all(trace).unwrap();
    let output = running.wait_with_output().unwrap();
    let texts = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{arguments}: {}", texts[1]);
    texts
}

#[test]
fn all_commands_read_a_pipe_with_the_same_flags_and_say_what_they_recognized() {
    let mut grouped = with("timestamp", "timestamp", |ms| json!(ms * 1000));
    grouped.sort_by_key(|row| row["session"].as_u64());
    let trace = gzip(&table(&grouped, ";").replace("timestamp", "sent"));
    for (command, results) in [
        ("characterise", &[][..]),
        ("policy --policies lru --capacities 50 --json -", &["/cases/0/medians/token_hit_pct"]),
        ("tiers --simulate-only --dram-pct 10 --nvme-pct 50 --json -", &["/cases/0/medians"]),
        ("plan --model llama-3.1-8b --set dram=2G --set nvme=1T --json -", &["/answer", "/search"]),
        ("main --part-bytes 4KiB --dram-bytes 64MiB --nvme-bytes 256MiB --json -", &["/replay/input_tokens"]),
    ] {
        let flags = "--trace - --field timestamp=sent --time-unit us --block-tokens 512";
        let [result, errors] = piped(&format!("{command} {flags}"), &trace);
        let recognized = "Mooncake with sessions as CSV, time in microseconds, blocks of 512 tokens";
        assert!(errors.contains(recognized) || result.contains(recognized), "{command}: {errors}");
        let [clean, _] = piped(&format!("{command} --trace /dev/stdin"), lines(&rows()).as_bytes());
        assert!(!results.is_empty() || result == clean);
        for pointer in results {
            let [result, clean] = [&result, &clean].map(|text| serde_json::from_str::<Value>(text).unwrap());
            assert_eq!(result.pointer(pointer).unwrap(), clean.pointer(pointer).unwrap(), "{command}");
        }
    }
}

#[test]
fn a_fitted_description_says_what_was_assumed() {
    let lengths = lines(&rows()).replace("hash_ids", "other");
    let [description, _] = piped("characterise --trace - --time-unit ms", lengths.as_bytes());
    assert!(description.starts_with("# The trace has only lengths, so hit rates are assumed"), "{description}");
}

#[test]
fn reports_in_json_say_what_was_assumed() {
    let lengths = lines(&rows()).replace("hash_ids", "other");
    for command in ["policy --policies lru --capacities 50", "tiers --simulate-only --dram-pct 10 --nvme-pct 50"] {
        let [report, _] = piped(&format!("{command} --json - --trace - --time-unit ms"), lengths.as_bytes());
        let report: Value = serde_json::from_str(&report).unwrap();
        assert!(report["assumptions"][0].as_str().unwrap().starts_with("The trace has only lengths"), "{report:#}");
    }
}

#[test]
fn for_policy_a_limit_of_0_is_all_of_a_generated_workload() {
    let description = "hours = 0.1\nconversations_per_hour = 100\nturns = 2\nfirst_tokens = 500\nadded_tokens = 200\npause_seconds = 9\n";
    let folder = super::folder(&[("small.toml", description.to_owned())]);
    let requests = |limit: &str| {
        let command =
            format!("policy --policies lru --json - --workload {}/small.toml{limit}", folder.path().display());
        serde_json::from_str::<Value>(&piped(&command, b"")[0]).unwrap()["figures"]["requests"].as_f64().unwrap()
    };
    assert_eq!(requests(" --limit 0"), requests(""));
    assert_eq!(requests(" --limit 1"), 1.0);
}
