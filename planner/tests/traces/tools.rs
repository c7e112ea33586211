//! AIPerf 0.13 sent `aiperf.jsonl` to the mocker of Dynamo 1.6, and each wrote its own record. The texts in Dynamo's are cut.

use serde_json::{Value, json};

use super::{Request, gzip, lines, read, requests};

const INPUT: &str = include_str!("../fixtures/aiperf.jsonl");
const EXPORT: &str = include_str!("../fixtures/aiperf_export.jsonl");
const DYNAMO: &str = include_str!("../fixtures/dynamo.jsonl");

fn lengths(requests: &[Request]) -> Vec<u32> {
    requests.iter().map(|request| request.info.input_tokens).collect()
}

#[test]
fn dynamos_trace_has_the_times_and_the_hits_that_dynamo_reports() {
    let events = Vec::from_iter(DYNAMO.lines().map(|line| line.parse::<Value>().unwrap()["event"].take()));
    let ends = Vec::from_iter(events.iter().filter_map(|event| event.get("request")));
    let merged = read(gzip(DYNAMO), "").unwrap();
    let found = merged.trace.requests;
    assert_eq!((merged.sources[0].format, merged.warnings.len(), found.len()), ("dynamo", 0, ends.len()));
    for (number, (request, end)) in found.iter().zip(&ends).enumerate() {
        let known = request.blocks.iter().filter(|id| found[..number].iter().any(|other| other.blocks.contains(id)));
        assert_eq!(end["cached_tokens"], 64 * known.count());
        assert_eq!(end["request_received_ms"], ends[0]["request_received_ms"].as_u64().unwrap() + request.at_ms);
        assert!(end["input_tokens"] == request.info.input_tokens && end["output_tokens"] == request.info.output_tokens);
    }
    assert_eq!(requests(lines(&events), ""), found);
}

#[test]
fn aiperfs_turns_are_as_long_as_the_prompts_that_aiperf_sent() {
    let given = requests(INPUT, "");
    let sent = requests(EXPORT, "");
    assert_eq!(lengths(&given), [600, 700, 1120, 920, 1240]);
    assert_eq!(Vec::from_iter(given.iter().map(|request| request.at_ms)), [0, 300, 700, 1100, 1600]);
    assert!(given[4].blocks[..2] == given[2].blocks[..2] && given[2].blocks[1] != given[0].blocks[1]);
    assert_eq!(sent.len(), given.len());
    for (given, sent) in given.iter().zip(sent) {
        // The text of an answer can have a few more tokens than were generated.
        assert!(
            given.session == sent.session && given.info.input_tokens.abs_diff(sent.info.input_tokens) < 10,
            "{sent:?}"
        );
    }
}

#[test]
fn a_turn_is_appended_to_its_session_unless_it_repeats_it() {
    for (mut first, mut second, expected) in [
        (json!({"input_length": 512, "hash_ids": [1]}), json!({"input_length": 700, "hash_ids": [1, 2]}), [512, 700]),
        (json!({"input_length": 512, "hash_ids": [1]}), json!({"input_length": 700}), [512, 1212]),
        (json!({"input_length": 512, "output_length": 8}), json!({"input_length": 100}), [512, 620]),
        (json!({"text_input": "abcd"}), json!({"text_input": "efghijkl"}), [1, 3]),
    ] {
        (first["session_id"], second["session_id"], second["delay"]) = ("a".into(), "a".into(), 1500.into());
        let found = requests(lines(&[first, second]), "");
        assert_eq!((lengths(&found), found[1].at_ms), (expected.to_vec(), 1500));
    }
    let single = [0, 20_000].map(|time| json!({"timestamp": time, "input_length": 9, "output_length": 1}));
    assert_eq!(requests(lines(&single), "")[1].at_ms, 20_000);
}

#[test]
fn a_delay_and_a_timestamp_each_keep_their_own_unit() {
    for (first, second, flags) in [
        (json!(1_767_225_600), json!({"timestamp": 1_767_225_602, "delay": 7}), ""),
        (json!(1_767_225_600), json!({"delay": 2000}), ""),
        (json!(1_767_225_600_000_000_u64), json!({"delay": "2s"}), ""),
        (json!("2026-01-01 00:00:00"), json!({"delay": 2000}), ""),
        (json!(5), json!({"delay_ms": 2000}), "--time-unit s"),
        (json!(5), json!({"delay": 2}), "--time-unit s"),
    ] {
        let rows = [json!({"timestamp": first}), second].map(|mut row| {
            (row["session_id"], row["input_length"], row["hash_ids"]) = ("a".into(), 512.into(), json!([1]));
            row
        });
        let found = requests(lines(&rows), flags);
        assert_eq!(found[1].at_ms - found[0].at_ms, 2000, "{rows:?}");
    }
}
