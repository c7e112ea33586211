//! Forms of a trace with hashes.

use std::path::Path;

use kvkeep_core::RequestKind;
use kvkeep_planner::blocks::PrefixId;
use serde_json::{Value, json};

use super::{args, folder, gzip, lines, load, read, requests, rows, table, with};

/// The trace has the requests of the clean one, and no warning. Returns what was recognized.
#[track_caller]
fn same(contents: impl AsRef<[u8]>, flags: &str) -> String {
    let start = String::from_utf8_lossy(contents.as_ref()).chars().take(200).collect::<String>();
    let mut merged = read(contents, flags).unwrap_or_else(|why| panic!("{why}\n{start}"));
    assert!(merged.trace.requests == requests(lines(&rows()), ""), "{start}");
    assert_eq!(merged.warnings, [""; 0], "{start}");
    merged.sources.remove(0).recognized
}

fn times(time: impl Fn(u64) -> Value) -> Vec<Value> {
    with("timestamp", "timestamp", time)
}

#[test]
fn the_clean_trace_has_its_times_tokens_sessions_and_blocks() {
    let merged = read(lines(&rows()), "").unwrap();
    assert_eq!(
        merged.sources[0].recognized,
        "Mooncake with sessions as JSON Lines, time in milliseconds, blocks of 512 tokens"
    );
    let trace = &merged.trace;
    let tenth = &merged.trace.requests[9];
    assert_eq!((trace.requests.len(), trace.unique, trace.span_ms()), (32, 81, 229_007));
    assert_eq!((tenth.at_ms, tenth.session.0, tenth.info.input_tokens), (67_001, 1, 2560));
    assert_eq!(tenth.blocks, [0, 2, 12, 13, 14].map(PrefixId));
}

#[test]
fn published_formats_have_their_own_units() {
    for (name, format, tokens, second_ms, kind) in [
        ("mooncake.jsonl", "mooncake", 512, 2500, RequestKind::Unspecified),
        ("sessions.jsonl", "mooncake+sessions", 512, 2500, RequestKind::Tool),
        ("qwen_bailian.jsonl", "qwen-bailian", 16, 1750, RequestKind::Chat),
    ] {
        let merged = load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name), "").unwrap();
        let requests = &merged.trace.requests;
        assert_eq!((merged.sources[0].format, merged.trace.tokens_per_part), (format, tokens));
        assert_eq!((requests[1].at_ms, requests[1].info.kind), (second_ms, kind), "{name}");
        assert_eq!(Vec::from_iter(requests.iter().map(|request| request.session.0)), [0, 0, 1, 0], "{name}");
    }
}

#[test]
fn both_logs_of_lmcache_are_read() {
    let newer = json!({"timestamp": 1_711_929_600.5, "model_name": "m", "chunk_size": 256, "seq_len": 600,
                       "shapes": [[32, 128]], "chunk_hashes": ["0xab", "0xcd"]});
    let older = json!({"timestamp": 1_711_929_602, "lookup_id": "r", "chunk_hashes": ["0xab", "0xef"]});
    let read = requests(lines(&[newer, older]), "");
    let facts = Vec::from_iter(read.iter().map(|r| (r.at_ms, r.info.input_tokens, r.blocks[0].0, r.blocks[1].0)));
    assert_eq!(facts, [(0, 600, 0, 1), (1500, 512, 0, 2)]);
}

#[test]
fn the_line_decides_the_size_of_a_block_and_then_the_user() {
    let tokens = |rows: &[Value]| read(lines(rows), "--block-tokens 64").unwrap().trace.tokens_per_part;
    assert_eq!((tokens(&rows()), tokens(&with("block_size", "session", |_| json!(400)))), (64, 400));
}

#[test]
fn unix_times_and_dates_are_recognized() {
    const START_MS: u64 = 1_790_000_000_123;
    let date = |ms: u64| chrono::DateTime::from_timestamp_millis((START_MS + ms) as i64).unwrap();
    for (rows, words) in [
        (times(|ms| json!((START_MS + ms) as f64 / 1000.0)), "time in Unix seconds"),
        (times(|ms| json!(START_MS + ms)), "time in Unix milliseconds"),
        (times(|ms| json!((START_MS + ms) * 1000)), "time in Unix microseconds"),
        (times(|ms| json!((START_MS + ms) * 1_000_000)), "time in Unix nanoseconds"),
        (times(|ms| json!(format!("{:?}", date(ms)))), "time as dates"),
        (times(|ms| json!(date(ms).naive_utc().to_string())), "time as dates"),
        (times(|ms| json!(format!("{ms} ms"))), "time in milliseconds"),
    ] {
        assert!(same(lines(&rows), "").contains(words) && same(table(&rows, ","), "").contains(words), "{words}");
    }
    let apart = table(&times(|ms| json!(date(ms).naive_utc().to_string().replace(' ', ";"))), ";").replace('"', "");
    same(apart.replacen("timestamp", "Date;Time", 1), "");
}

#[test]
fn a_relative_time_has_the_unit_of_its_flag_or_name_and_is_questioned_if_it_is_implausible() {
    let seconds = lines(&times(|ms| json!(ms as f64 / 1000.0)));
    assert!(same(&seconds, "--time-unit s").contains("time in seconds"));
    same(seconds.replace("timestamp", "arrival_s"), "");
    assert!(read(&seconds, "").unwrap().warnings[0].contains("read as milliseconds, so its 32 requests take 229ms"));
    let micros = lines(&times(|ms| json!(ms * 1000)));
    assert!(read(micros, "").unwrap().warnings[0].contains("turns of its sessions are 16h 40m apart"));
}

#[test]
fn a_late_file_of_a_long_trace_is_not_taken_for_unix_time() {
    let day = |day: u64| lines(&times(|ms| json!(day * 86_400_000 + ms)));
    let days = folder(&[("a", day(0)), ("b", day(20))]);
    assert_eq!(load(days.path(), "").unwrap().trace.span_ms(), 20 * 86_400_000 + 229_007);
}

#[test]
fn ids_can_be_text_signed_or_hexadecimal() {
    same(lines(&with("session", "session", |id| json!(format!("chat-{id}")))), "");
    same(lines(&with("hash_ids", "hash_ids", |id| json!(-(id as i64)))), "");
    same(lines(&with("hash_ids", "hash_ids", |id| json!(format!("{id:016x}")))), "");
    same(table(&with("input_length", "input_length", |tokens| json!(tokens.to_string())), ","), "");
    same(lines(&with("input_length", "input_length", |tokens| json!(tokens.to_string()))), "");
}

#[test]
fn a_chat_id_alone_is_a_session_and_does_not_make_the_trace_qwen_bailian() {
    same(lines(&with("chat_id", "session", |id| json!(id))), "");
    same(lines(&rows()).replace("session", "chat_id"), "");
}

#[test]
fn rows_without_a_session_get_the_one_that_their_blocks_show() {
    let rows = with("session", "session", |id| if id == 0 { Value::Null } else { json!(id) });
    same(lines(&rows), "");
    same(lines(&rows).replace("null", "NaN"), "");
    same(table(&rows, ",").replace("null", ""), "");
}

#[test]
fn a_prompt_shorter_than_a_block_needs_no_hash() {
    for short in
        [json!({"timestamp": 0, "input_length": 40, "hash_ids": []}), json!({"timestamp": 0, "input_length": 40})]
    {
        let read = requests(lines(&[vec![short], rows()].concat()), "");
        assert_eq!((read.len(), read[0].info.input_tokens, read[0].blocks.len(), read[1].blocks.len()), (33, 40, 0, 2));
    }
}

#[test]
fn the_order_of_rows_does_not_matter() {
    let mut grouped = rows();
    grouped.sort_by_key(|row| row["session"].as_u64());
    same(lines(&grouped), "");
    assert_eq!(requests(lines(&grouped), "--limit 10"), requests(lines(&rows()), "")[..10]);
    // Here sessions are inferred, and eight requests have the same time.
    let text = |rows: &[Value]| lines(rows).replace("session", "unknown");
    let mut tied = times(|ms| json!(ms / 60_000 * 60_000));
    let oldest_first = requests(text(&tied), "");
    tied.reverse();
    assert_eq!(requests(text(&tied), ""), oldest_first);
    for step in [5, 11] {
        let shuffled = Vec::from_iter((0..32).map(|n| tied[n * step % 32].clone()));
        assert_eq!(requests(text(&shuffled), ""), oldest_first);
    }
}

#[test]
fn json_can_be_an_array_indented_or_wrapped() {
    let array = json!(rows());
    let pretty = |value: &Value| format!("{value:#}\n");
    let wrapped =
        json!({"note": "a \" { [", "columns": [{"name": "x"}], "result": {"data": rows()}, "errors": [{"code": 1}]});
    assert!(same(array.to_string(), "").contains("as JSON,"));
    same(pretty(&array), "");
    same(wrapped.to_string(), "");
    same(pretty(&wrapped), "");
    same(rows().iter().map(pretty).collect::<String>(), "");
    same(lines(&[json!({"page": rows()[..9]}), json!({"page": rows()[9..]})]), "");
    same(lines(&with("spans", "session", |_| json!([{"timestamp": 1, "input_tokens": 5}]))), "");
    same(format!("Export of May\n# by a script\n\n{}// end\n", lines(&rows())), "");
    same(lines(&rows()).to_uppercase(), "");
    let nested = rows().into_iter().map(|row| json!({"log": {"sent": row["timestamp"]}, "body": row}));
    same(lines(&Vec::from_iter(nested)).replace("timestamp", "other"), "--field timestamp=log.sent");
}

#[test]
fn tables_are_read_as_spreadsheets_and_databases_save_them() {
    let clean = table(&rows(), ",");
    assert!(same(&clean, "").contains("as CSV") && same(table(&rows(), "\t"), "").contains("as TSV"));
    same(table(&rows(), "|").replace('[', "{").replace(']', "}"), "");
    same(table(&rows(), ";").replace(['[', ']', '"'], "").replace(',', " "), "");
    same(format!("sep=,\nRequests of May,,,\n,,,\n# by a script\n{clean},,,\n\n"), "");
    same(clean.replacen("timestamp,session,input_length", "Time (ms), Session ID ,InputLength", 1), "");
    same(clean.replace('\n', ",x\n"), "");
    same(table(&rows()[..9], ",") + "\u{feff}" + &table(&rows()[9..], ","), "");
    let german = times(|ms| json!(format!("{},{:03}", ms / 1000, ms % 1000)));
    same(table(&german, ";").replace(";1024;", ";1.024;"), "--time-unit s");
}

#[test]
fn encodings_line_ends_and_compression_do_not_matter() {
    for text in [lines(&rows()), table(&rows(), ",")] {
        let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        same(&marked, "");
        same(text.replace('\n', "\r").trim_end(), "");
        same(utf16(&marked), "");
        same(utf16(&text), "");
        same([gzip(&text[..700]), gzip(&text[700..])].concat(), "");
        same(zstd::encode_all(&utf16(&marked)[..], 3).unwrap(), "");
    }
}

#[test]
fn a_folder_is_read_with_its_subfolders_and_other_files_are_named() {
    let week = folder(&[
        ("first.jsonl", lines(&rows()[16..])),
        ("day2/second.csv", table(&rows()[..16], ";")),
        ("README.md", lines(&rows()[..1])),
        (".git/config", "[core]\n".to_owned()),
        ("notes\x1b[31m.txt", "Ask Ada.\n".to_owned()),
    ]);
    let merged = load(week.path(), "").unwrap();
    assert_eq!((merged.trace.requests, merged.sources.len()), (requests(lines(&rows()), ""), 2));
    assert!(
        merged.warnings.len() == 1 && merged.warnings[0].ends_with(r"/notes\u{1b}[31m.txt."),
        "{:?}",
        merged.warnings
    );
}

#[test]
fn a_replay_keeps_the_ids_of_the_trace() {
    let folder = folder(&[("trace", lines(&rows()[3..]))]);
    let first = args(folder.path(), "").open().unwrap().requests.next().unwrap();
    assert_eq!((first.session.0, first.blocks), (3, vec![PrefixId(1), PrefixId(400)]));
}

#[test]
fn a_description_can_have_units_quotes_and_any_encoding() {
    let clean = "hours = 1.5\nconversations_per_hour = 20\nturns = 3\nfirst_tokens = 500\nadded_tokens = 100\n\
                 pause_seconds = { p50 = 90, p90 = 600 }\n[[shared]]\nshare = 0.5\ncount = 2\ntokens = 256\n";
    let changes = [
        ("1.5", "'90min'"),
        (" 20", "\u{a0}'20'"),
        ("p90 = 600", "P90 = '10min'"),
        ("0.5", "'50%'"),
        ("= 2\n", "= 2.0\n"),
    ];
    let written = changes.iter().fold(format!("\u{feff}{clean}"), |text, (from, to)| text.replace(from, to));
    let written = Vec::from_iter(written.encode_utf16().flat_map(u16::to_be_bytes));
    let [clean, written] = [clean.as_bytes(), &written].map(|bytes| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        kvkeep_planner::trace::description::Description::read(file.path()).unwrap()
    });
    assert_eq!(written, clean);
}

#[test]
fn exports_of_psql_numpy_powershell_and_azure_monitor_are_read() {
    same(table(&rows(), "|") + "(32 rows)\n\n", "");
    let numpy = with("hash_ids", "hash_ids", |id| json!(format!("np.int64({id})")));
    same(table(&numpy, ",").replace("\"np", "np").replace(")\"", ")"), "");
    let dates = lines(&times(|ms| json!(format!("/Date({})/", 1_790_000_000_000 + ms))));
    assert!(same(&dates, "").contains("time as dates"));
    same(dates.replace("timestamp", "TimeGenerated [UTC]"), "");
}

#[test]
fn the_dates_of_a_spreadsheet_get_the_advice_that_reads_them() {
    let days = table(&times(|ms| json!(46_156.0 + (ms as f64 + 0.1) / 86_400_000.0)), ",");
    assert!(read(&days, "").unwrap().warnings[0].contains("such as d for the dates of a spreadsheet"));
    same(days, "--time-unit d");
}

#[test]
fn a_replay_with_a_limit_of_0_has_no_request_and_a_plan_refuses_it() {
    let folder = folder(&[("trace", lines(&rows()))]);
    let replayed = args(folder.path(), "--limit 0").open().unwrap();
    assert_eq!((replayed.total, replayed.requests.count(), replayed.source.tokens_per_part), (0, 0, 512));
    assert_eq!(load(folder.path(), "--limit 0").err().unwrap(), "--limit must be at least 1");
}
