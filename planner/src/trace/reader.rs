//! Reads one file of a trace, whose contents show whether it is JSON, a table or a log of vLLM.

use std::fmt;
use std::io::{BufRead, Read as _};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};

use super::dialect::{EachLine, RowParser};
use super::files::{TraceText, shown};
use super::line::{Line, MAX_LINE};
use super::options::TraceOptions;
use super::row::{FieldNames, TraceField, TraceRow};
use super::table_rows::TableHeader;
use super::time::{FileClock, TimeForm, TimeUnit};
use super::{json_rows, vllm_log};

/// Maximum number of lines above the header of a table, or above JSON.
const MAX_TITLE_LINES: u64 = 1000;
/// Longest header of a table. No more of a line is read before it is known whether it begins JSON.
const MAX_HEADER_BYTES: u64 = 64 << 10;
/// The rows in this many bytes decide the format of a file.
const HEAD_BYTES: usize = 256 << 10;
/// Words of a log, which can also have lines that look like JSON.
const LOG_LEVELS: [&str; 3] = ["INFO ", "DEBUG ", "WARNING "];

/// What Dynamo records beside the `request_end` of each request.
const OTHER_EVENTS: [&str; 4] = ["request_payload", "tool_start", "tool_end", "tool_error"];

/// The error for a file that is no trace.
#[derive(Debug)]
pub struct NoRequests(String);

impl fmt::Display for NoRequests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no request was found. {}", self.0)
    }
}

impl std::error::Error for NoRequests {}

/// What is known about a file after its last line.
#[derive(Default)]
pub struct FileFacts {
    /// Its syntax, such as "CSV", if its format can have several.
    pub syntax: Option<&'static str>,
    /// Its times, if it has any.
    pub clock: Option<FileClock>,
    /// The unit that times have in its format, if there is one.
    pub usual_unit: Option<TimeUnit>,
    /// Sentences about what was assumed.
    pub assumptions: Vec<String>,
    /// Sentences that a user must notice.
    pub warnings: Vec<String>,
}

/// Passes the lines of a file to `each`. `None`: the file is empty.
///
/// # Errors
/// [`NoRequests`], or the file cannot be read or has a wrong line.
pub fn read(path: &Path, options: &TraceOptions, each: EachLine<'_>) -> anyhow::Result<Option<FileFacts>> {
    let mut input = TraceText::open(path)?;
    let (gap_bytes, mut is_log) = (input.get_ref().gap_bytes.clone(), false);
    let read = read_text(&mut input, &shown(path), options, &mut |line: Line| {
        gap_bytes.set(0);
        is_log = line.dialect.is_log;
        each(line)
    });
    // The program that writes a log can still be running, or was killed. Then the compression has no end.
    ensure!(!input.get_ref().is_cut || is_log, "the compressed file ends too early: copy it again");
    read
}

fn read_text(
    input: &mut impl BufRead,
    name: &str,
    options: &TraceOptions,
    each: EachLine<'_>,
) -> anyhow::Result<Option<FileFacts>> {
    let (mut text, mut clock, mut titles, mut is_log) = (Vec::new(), None, 0, false);
    for number in 1.. {
        let line = || format!("line {number}");
        text.clear();
        if input.take(MAX_HEADER_BYTES).read_until(b'\n', &mut text).with_context(line)? == 0 {
            break;
        }
        if text.trim_ascii().is_empty() {
            continue;
        }
        titles += 1;
        if !is_log && titles <= MAX_TITLE_LINES {
            if json_rows::begins(&text) {
                let mut rows = FileRows::new(name, None, options, each);
                let mut names = FieldNames::new(&options.field);
                let input = text.as_slice().chain(input);
                let end = json_rows::read(input, number, &mut names, &mut |row, names| rows.add(row, names))?;
                return rows.finish(if end.is_array { "JSON" } else { "JSON Lines" }, end.cut_line, &names).map(Some);
            }
            let words = String::from_utf8_lossy(&text);
            is_log = !words.starts_with('#') && LOG_LEVELS.iter().any(|level| words.contains(level));
            if !is_log && let Some(header) = TableHeader::of(&text, &options.field) {
                let mut rows = FileRows::new(name, Some(header.separator), options, each);
                let mut names = FieldNames::new(&options.field);
                header.read(input, number, &mut names, &mut |row, names| rows.add(row, names))?;
                return rows.finish(if header.separator == b'\t' { "TSV" } else { "CSV" }, None, &names).map(Some);
            }
        }
        if !text.ends_with(b"\n") {
            input.take(MAX_LINE.0).read_until(b'\n', &mut text).with_context(line)?;
            ensure!(text.len() as u64 <= MAX_LINE.0, "line {number}: a line can have at most {MAX_LINE}");
        }
        match vllm_log::parse(&text, options.block_tokens) {
            Ok(None) => {}
            Ok(Some(request)) => {
                let (time, form) = (request.time.unwrap_or_default(), TimeForm::Number(Some(TimeUnit::Ms)));
                (clock, is_log) = (Some(FileClock::after(clock, time, form, number)?), true);
                each(request)?;
            }
            // vLLM is still writing the line.
            Err(_) if clock.is_some() && !text.ends_with(b"\n") => {}
            Err(why) => bail!("line {number}: {why}"),
        }
    }
    let advice = match is_log {
        true => {
            "For prompts in its log, vLLM needs --enable-log-requests and VLLM_LOGGING_LEVEL=DEBUG. Convert the text log of \
             another program to JSON or CSV: see docs/reference/traces.md"
        }
        false => {
            "A trace is JSON with an object for each request, CSV with a header such as timestamp,input_length (--field reads \
             other names), or a log of vLLM: see docs/reference/traces.md"
        }
    };
    ensure!(clock.is_some() || titles == 0, NoRequests(advice.to_owned()));
    Ok(clock.map(|_| FileFacts { clock, ..FileFacts::default() }))
}

/// Keeps the first rows of a file until they show its format, and then passes the lines of all rows on.
struct FileRows<'a, 'b> {
    name: &'a str,
    separator: Option<u8>,
    options: &'a TraceOptions,
    each: EachLine<'b>,
    head: Vec<TraceRow>,
    head_bytes: usize,
    parser: Option<RowParser<'a>>,
    rows: u64,
}

impl<'a, 'b> FileRows<'a, 'b> {
    fn new(name: &'a str, separator: Option<u8>, options: &'a TraceOptions, each: EachLine<'b>) -> Self {
        Self { name, separator, options, each, head: Vec::new(), head_bytes: 0, parser: None, rows: 0 }
    }

    fn add(&mut self, row: TraceRow, names: &FieldNames<'_>) -> anyhow::Result<()> {
        if row.value(TraceField::Event).is_some_and(|event| OTHER_EVENTS.iter().any(|other| event == other)) {
            return Ok(());
        }
        self.rows += 1;
        self.head_bytes += row.bytes.max(1);
        self.head.push(row);
        if self.head_bytes >= HEAD_BYTES { self.pass_on(names).map(drop) } else { Ok(()) }
    }

    fn pass_on(&mut self, names: &FieldNames<'_>) -> anyhow::Result<&RowParser<'a>> {
        ensure!(self.rows > 0, NoRequests("The file has no rows of requests".to_owned()));
        let parser = match &mut self.parser {
            Some(parser) => parser,
            none => {
                none.insert(RowParser::new(&self.head, self.separator, self.name, self.options).ok_or_else(|| {
                    let advice = names.advice("input_length");
                    NoRequests(format!(
                        "The field input_length is missing, and the rows have no text of a prompt. {advice}"
                    ))
                })?)
            }
        };
        for row in self.head.drain(..) {
            parser.parse(&row, names, self.each).with_context(|| format!("line {}", row.line))?;
        }
        Ok(parser)
    }

    /// `cut_line`: the file ends within a request in this line, which only a log may do.
    fn finish(
        mut self,
        syntax: &'static str,
        cut_line: Option<u64>,
        names: &FieldNames<'_>,
    ) -> anyhow::Result<FileFacts> {
        let (name, rows, parser) = (self.name, self.rows, self.pass_on(names));
        if let Some(line) = cut_line {
            ensure!(parser.as_ref().map_or(rows > 0, |parser| parser.dialect.is_log), json_rows::unclosed(line));
        }
        let parser = parser?;
        let mut warnings = Vec::from_iter(names.unused().map(|own| format!("{name} has no field {own} (--field).")));
        if let Some((count, line)) = parser.left_out {
            ensure!(count < rows, NoRequests("The prompts of all rows are empty".to_owned()));
            warnings.push(format!(
                "{count} of the {rows} rows of {name} have no prompt and were left out, the first one in line {line}."
            ));
        }
        let RowParser { clock, usual_unit, .. } = *parser;
        Ok(FileFacts { syntax: Some(syntax), clock, usual_unit, assumptions: parser.assumptions(), warnings })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::trace::merge::WorkloadArgs;

    const SAMPLES: [&str; 5] = [
        r#"{"timestamp":27482,"input_length":1100,"output_length":52,"hash_ids":[46,47,48]}"#,
        r#"{"a":"\"","data":[{"time":"2026-05-04 10:00:00+02","body":{"messages":[{"role":"user","content":"é"}]}}]}"#,
        r#"[{"conversations":[{"from":"human","value":"a"},{"from":"gpt","value":"b"}]}]"#,
        "Title\nTime (s);input_length;hash_ids\n1,5;1.100;\"[1, 2]\"\n",
        "DEBUG 12-25 18:04:05 details: prompt: '', prompt_token_ids: [1, 2]\n",
    ];

    fn lines(mut input: impl BufRead) -> anyhow::Result<Vec<Line>> {
        let mut lines = Vec::new();
        read_text(&mut input, "test", &WorkloadArgs::default().options, &mut |line| {
            lines.push(line);
            Ok(())
        })?;
        Ok(lines)
    }

    #[test]
    fn an_endless_line_or_object_is_refused() {
        for start in ["", r#"{"hash_ids":""#] {
            let endless = std::io::BufReader::new(start.as_bytes().chain(std::io::repeat(b'1')));
            assert!(lines(endless).unwrap_err().to_string().contains("at most 32MiB"), "{start}");
        }
    }

    #[test]
    fn an_oversized_request_is_refused_without_being_parsed() {
        // A parser would stop at the question mark. A list of objects makes a request look like a wrapper of others.
        for start in [r#"{"hash_ids":[?],"text":""#, r#"{"data":[{"messages":[{}],"text":""#] {
            let text = [start, &"1".repeat(MAX_LINE.0 as usize), "\"},", SAMPLES[0], "]}"].concat();
            let error = lines(text.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with("line 1: a request can have at most 32MiB"), "{error}");
        }
        let endless = std::io::BufReader::new(b"time,input_length\n0,1\n".chain(std::io::repeat(b'1')));
        let error = lines(endless).unwrap_err().to_string();
        assert!(error.starts_with("line 3: a request can have at most 32MiB"), "{error}");
    }

    proptest! {
        #[test]
        fn a_damaged_file_never_panics(sample in 0..SAMPLES.len(), at: prop::sample::Index, byte: u8, cut: prop::sample::Index) {
            let mut bytes = SAMPLES[sample].as_bytes().to_vec();
            prop_assert_eq!(lines(&bytes[..]).unwrap().len(), 1);
            *at.get_mut(&mut bytes) = byte;
            let _ = lines(&bytes[..]);
            let _ = lines(&bytes[..cut.index(bytes.len())]);
        }

        #[test]
        fn numbers_of_any_size_never_overflow(time: f64, input: u64, ids: Vec<u64>) {
            let text = format!(r#"{{"timestamp":{time:e},"input_length":{input},"output_length":0,"hash_ids":{ids:?}}}"#);
            for line in lines(text.as_bytes()).unwrap_or_default() {
                prop_assert!(line.blocks.len() <= line.info.input_tokens.div_ceil(512) as usize);
            }
        }
    }
}
