//! Finds the requests in JSON: objects that follow each other, or the items of an array, which can be inside of other objects.
//!
//! Only one request is in memory, however the file is divided into lines.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, BufRead};

use anyhow::{Context as _, anyhow, bail, ensure};
use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};

use super::line::MAX_LINE;
use super::row::{FieldNames, TraceRow};

/// Maximum number of arrays and objects around the requests.
const MAX_DEPTH: usize = 16;

/// What was found besides the rows.
pub struct JsonEnd {
    /// The requests are in an array.
    pub is_array: bool,
    /// The file ends within a request in this line.
    pub cut_line: Option<u64>,
}

/// Whether a line is the start of JSON with objects.
pub fn begins(line: &[u8]) -> bool {
    let line = line.trim_ascii_start();
    let is_array = |rest: &[u8]| rest.trim_ascii_start().first().is_none_or(|next| b"{[]".contains(next));
    line.starts_with(b"{") || line.strip_prefix(b"[").is_some_and(is_array)
}

/// Passes each request to `each`. `line`: the number of the first line.
pub fn read<'a>(
    input: impl BufRead,
    line: u64,
    names: &mut FieldNames<'a>,
    each: &mut impl FnMut(TraceRow, &FieldNames<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<JsonEnd> {
    let mut scanner = JsonScanner { input, again: VecDeque::new(), line };
    let mut end = JsonEnd { is_array: false, cut_line: None };
    // The brackets that are open, each with its line, and their number around the requests that are being read.
    let mut open = Vec::<(u8, u64)>::new();
    let mut rows_at = None;
    // The depth of the innermost open object that is too long for a request, until a request shows that it is a wrapper.
    let mut long_at = None;
    while let Some(byte) = scanner.next().with_context(|| format!("line {}", scanner.line))? {
        let line = scanner.line;
        let is_wrapped = open.iter().any(|(bracket, _)| *bracket == b'{');
        ensure!(
            open.len() <= MAX_DEPTH,
            "line {line}: at most {MAX_DEPTH} arrays and objects can be around the requests"
        );
        match byte {
            b'{' if open.last().is_none_or(|(bracket, _)| *bracket == b'[') => {
                let (text, has_list) = scanner.object().with_context(|| format!("line {line}"))?;
                let is_long = text.len() as u64 > MAX_LINE.0;
                let is_known = rows_at == Some(open.len());
                let may_wrap = has_list && !is_known;
                if is_long {
                    // Its values would take many times the memory of its text.
                    ensure!(may_wrap, too_long(line));
                    long_at = Some(open.len());
                } else {
                    match parse(&text, line, names) {
                        Ok(row) if row.is_request() || is_known || !(may_wrap || is_wrapped) => {
                            rows_at = Some(open.len());
                            end.is_array = !open.is_empty();
                            long_at = None;
                            each(row, names)?;
                            continue;
                        }
                        Ok(_) => {}
                        Err(e) if !e.is_eof() => return Err(invalid(&e, line)),
                        Err(_) if open.is_empty() && !text.contains(&b'\n') => {
                            end.cut_line = Some(line);
                            break;
                        }
                        Err(_) => bail!(unclosed(line)),
                    }
                }
                if may_wrap {
                    text[1..].iter().rev().for_each(|byte| scanner.again.push_front(*byte));
                    scanner.line = line;
                    open.push((b'{', line));
                }
            }
            b'{' | b'[' => open.push((byte, line)),
            b'}' | b']' => {
                rows_at = rows_at.filter(|depth| *depth < open.len());
                let (bracket, from) =
                    open.pop().with_context(|| format!("line {line} closes a bracket that is not open"))?;
                ensure!(long_at != Some(open.len()), too_long(from));
                // It only looked like a wrapper, and must not be left out silently.
                if bracket == b'{' && !end.is_array && open.iter().all(|(bracket, _)| *bracket == b'[') {
                    each(TraceRow::new(from, 0), names)?;
                }
            }
            b'"' if is_wrapped => {
                while let Some(byte) = scanner.next()?.filter(|byte| *byte != b'"') {
                    if byte == b'\\' {
                        scanner.next()?;
                    }
                }
            }
            b'#' | b'/' | b'`' => while scanner.next()?.is_some_and(|byte| byte != b'\n') {},
            // Files that were joined can each have a byte order mark.
            _ if is_wrapped || byte.is_ascii_whitespace() || b",\xef\xbb\xbf".contains(&byte) => {}
            _ => bail!("line {line} is not a request: write each one as an object, such as {{\"timestamp\": 0, ...}}"),
        }
    }
    open.last().map_or(Ok(end), |(_, line)| Err(anyhow!(unclosed(*line))))
}

/// Returns the message for a file that ends within an object or an array.
pub fn unclosed(line: u64) -> String {
    format!("the JSON that begins in line {line} has no end: is the file complete?")
}

fn too_long(line: u64) -> String {
    format!("line {line}: a request can have at most {MAX_LINE}. Remove it, or check that its brackets are closed")
}

fn invalid(error: &serde_json::Error, first_line: u64) -> anyhow::Error {
    let text = error.to_string();
    let line = first_line + error.line().saturating_sub(1) as u64;
    let why = text.split(" at line ").next().unwrap_or_default();
    anyhow!(
        "line {first_line}: the object is not valid JSON ({why}, in line {line} at its byte {}): correct it",
        error.column()
    )
}

/// Reads bytes and counts lines.
struct JsonScanner<R> {
    input: R,
    /// Bytes that are read a second time, because their object was not a request.
    again: VecDeque<u8>,
    line: u64,
}

impl<R: BufRead> JsonScanner<R> {
    fn source(&mut self) -> &mut dyn BufRead {
        if self.again.is_empty() { &mut self.input } else { &mut self.again }
    }

    fn next(&mut self) -> io::Result<Option<u8>> {
        let source = self.source();
        let byte = source.fill_buf()?.first().copied();
        source.consume(usize::from(byte.is_some()));
        self.line += u64::from(byte == Some(b'\n'));
        Ok(byte)
    }

    /// Returns the text of the object whose `{` was just read, and whether it has an array of objects. The text is incomplete if the
    /// file ends, if it passes the limit, or if a line ends within a string.
    fn object(&mut self) -> io::Result<(Vec<u8>, bool)> {
        let mut text = vec![b'{'];
        let mut has_list = false;
        let mut lines = 0;
        let mut depth = 1_u32;
        let mut is_string = false;
        let mut is_escaped = false;
        let mut before = b'{';
        loop {
            let source = self.source();
            let chunk = source.fill_buf()?;
            let last = chunk.iter().position(|&byte| {
                lines += u64::from(byte == b'\n');
                if is_string {
                    is_string = is_escaped || byte != b'"';
                    is_escaped = !is_escaped && byte == b'\\';
                    return byte == b'\n';
                }
                match byte {
                    b'"' => is_string = true,
                    b'{' => (depth, has_list) = (depth + 1, has_list || before == b'['),
                    b'}' => depth -= 1,
                    b' ' | b'\t' | b'\n' => return false,
                    _ => {}
                }
                before = byte;
                depth == 0
            });
            let taken = last.map_or(chunk.len(), |at| at + 1);
            text.extend_from_slice(&chunk[..taken]);
            source.consume(taken);
            if last.is_some() || taken == 0 || text.len() as u64 > MAX_LINE.0 {
                self.line += lines;
                return Ok((text, has_list));
            }
        }
    }
}

fn parse(text: &[u8], line: u64, names: &mut FieldNames<'_>) -> serde_json::Result<TraceRow> {
    let mut parse = |text: &str| {
        let row = TraceRow::new(line, text.len());
        serde_json::Deserializer::from_str(text).deserialize_map(RowVisitor { row, names: &mut *names })
    };
    let text = String::from_utf8_lossy(text);
    parse(&text).or_else(|error| {
        // Python writes a missing number as NaN, and half of an emoji where a text was cut.
        let mended = [(": NaN", ":null"), (":NaN", ":null"), ("\\ud", "\\ue"), ("\\uD", "\\uE")];
        if error.is_eof() {
            return Err(error);
        }
        parse(&mended.iter().fold(text.to_string(), |text, (wrong, right)| text.replace(wrong, right)))
    })
}

/// Keeps the known fields of an object, and skips the others without storing them.
struct RowVisitor<'a, 'b> {
    row: TraceRow,
    names: &'a mut FieldNames<'b>,
}

impl<'de> Visitor<'de> for RowVisitor<'_, '_> {
    type Value = TraceRow;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<TraceRow, A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            let column = self.names.column(&name);
            if column.is_read() {
                self.names.add(&mut self.row, column, fields.next_value()?);
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(self.row)
    }
}
