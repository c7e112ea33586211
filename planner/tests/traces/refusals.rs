//! Files that are refused, and what the messages say.

use serde_json::json;

use super::{folder, gzip, lines, load, read, requests, rows, table, with};

#[track_caller]
fn refused(contents: impl AsRef<[u8]>, expected: &str) {
    let why = read(contents, "").err().unwrap_or_else(|| panic!("accepted instead of: {expected}"));
    assert!(why.starts_with("trace /") && why.contains(expected), "{why}");
}

#[test]
fn a_wrong_value_is_named_with_its_line_and_field() {
    for (from, to, expected) in [
        ("7001", r#""soon\u001b""#, r"line 4: the value `soon\u{1b}` of `timestamp` is not a time"),
        ("7001", "-1", "line 4: the value `-1` of `timestamp` is negative"),
        ("7001", "null", "line 4: the timestamp is missing"),
        ("7001", r#""2026-05-04 10:00""#, "line 4: its time has another form than that of line 3"),
        ("1024", "10.5", "line 3: the value `10.5` of `input_length` is not a whole number"),
        ("1024", "null", "line 3: input_length has no value"),
        ("1024", "100", "line 3: 100 tokens in blocks of 512 must have 0 to 1 hash_ids, and have 2"),
        ("[1,200]", "[]", "line 4: 1024 tokens in blocks of 512 must have 1 to 2 hash_ids, and have 0"),
        ("[1,200]", "[1,200", "line 4: the object is not valid JSON"),
        ("\n{", "\nTotal {", "line 4 is not a request"),
    ] {
        refused(format!("# title\n\n{}", lines(&rows()).replacen(from, to, 1)), expected);
    }
    let clean = table(&rows(), ",");
    refused(format!("title\n{}", clean.replace("\n7001", "\n\n\nn.a.")), "line 6: the value `n.a.` of `timestamp`");
    refused(clean.replace('"', ""), "line 2 has 5 cells, and the header 4: put quotes");
    refused(&clean[..clean.len() - 9], "line 33: a quote is not closed");
}

#[test]
fn a_missing_field_is_named_with_the_fields_that_could_be_meant() {
    let clean = lines(&rows());
    refused(
        clean.replace("timestamp", "t"),
        "timestamp is missing. If it has another name, such as one of `t`, add --field",
    );
    refused(clean.replace("input_length", "in"), "line 1: the field input_length is missing");
    refused("time,model,size\n0,m,900\n", "such as one of `size`, add --field input_length=NAME");
    refused("INFO 12-25 18:04:05 Started\n{'a': 1}\n", "--enable-log-requests");
    refused("", "The file is empty");
    refused("time,prompt\n0,900\n", "add --field input_length=NAME");
    refused("timestamp,input_length\n", "The file has no rows");
    assert!(read(clean, "--field session=usr").unwrap().warnings[0].ends_with("has no field `usr` (--field)."));
}

#[test]
fn ambiguous_times_are_not_guessed() {
    refused(
        "time,prompt_tokens\n0,900\n1,700\n",
        "as CSV): the timestamps, from 0 in line 2 to 1 in line 3, have no unit",
    );
    refused("time;prompt_tokens\n1,500;900\n", "line 2: the value `1,500` of `time` can have a decimal mark");
    refused(
        "time,prompt_tokens\n1790000000,9\n1790000001000,9\n",
        "line 2 looks like Unix seconds, but that of line 3",
    );
    let dates = "time,prompt_tokens\n01/02/2026 10:00,900\n02/02/2026 10:00,700\n";
    refused(dates, "line 2: the value `01/02/2026 10:00` of `time` can have the day or the month first");
    let days = |flags| requests(dates, flags)[1].at_ms / 86_400_000;
    assert_eq!((days("--date-order dmy"), days("--date-order mdy")), (1, 31));
}

#[test]
fn other_kinds_of_files_are_named() {
    refused("version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n", "git lfs pull");
    refused(b"PAR1\x15\x04", "a Parquet file: export");
    refused(b"PK\x03\x04\x14\0", "an Excel workbook");
    refused(gzip(&("\0".repeat(257) + "ustar")), "a tar archive");
}

#[test]
fn a_log_can_end_in_the_middle_of_a_line_and_another_trace_cannot() {
    let log = lines(&with("unix_ms", "timestamp", |ms| json!(ms)));
    assert_eq!(requests(&log[..log.len() - 9], "").len(), 31);
    refused(format!("{}\n{log}", &log[..20]), "line 1: the object is not valid JSON");
    let packed = gzip(&log);
    let clean = lines(&rows());
    assert_eq!(requests(&packed[..packed.len() - 8], "").len(), 32);
    refused(&clean[..clean.len() - 9], "begins in line 32 has no end");
    refused(format!("[{clean}"), "begins in line 1 has no end");
    for packed in [gzip(&table(&rows(), ",")), zstd::encode_all(clean.as_bytes(), 3).unwrap()] {
        refused(&packed[..packed.len() - 20], "the compressed file ends too early");
    }
}

#[test]
fn files_beyond_the_limits_are_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(257 << 30).unwrap();
    assert!(load(file.path(), "").err().unwrap().contains("limit of 256GiB"));
    let comments = zstd::encode_all(format!("#{}\n", "-".repeat(1 << 20)).as_bytes(), 1).unwrap();
    let log = zstd::encode_all(&b"INFO Started\n"[..], 1).unwrap();
    refused([log, comments.repeat(257)].concat(), "256MiB of the file have no request");
    refused(format!("time,input_length\n0,1{}", ",".repeat(13 << 20)), "line 2: a request can have at most 32MiB and");
    refused("[".repeat(20), "at most 16 arrays and objects");
    let deep = folder(&[(&("a/".repeat(17) + "trace"), lines(&rows()))]);
    assert!(load(deep.path(), "").err().unwrap().contains("in 16 levels"));
}

#[test]
fn what_an_export_has_lost_is_named_with_the_remedy() {
    let row = |cells: &str| format!("timestamp;session;input_length;hash_ids\n{cells}\n");
    refused(row("1,77875E+12;1;512;1"), "line 2: the value `1,77875E+12` of `timestamp` was rounded by a spreadsheet");
    refused(row("0;1.23457E+18;512;1"), "of `session` was rounded by a spreadsheet");
    refused(row("0;1;512;System.Object[]"), "-join ' ' before Export-Csv");
    refused(row("5/14/26 10:01;1;512;1"), "write the year with four digits");
    refused(r#"{"timestamp":{"0":0},"input_length":{"0":512},"hash_ids":{"0":[1]}}"#, r#"orient="records""#);
}
