//! Reads the rows of CSV with any usual separator.

use std::io::{self, Read};

use anyhow::{Context as _, ensure};
use csv::{ByteRecord, ReaderBuilder};
use serde_json::Value;

use super::line::MAX_LINE;
use super::row::{FieldNames, OwnName, TraceRow};

/// Follows the file. With its line end, the position after any row gives that row's line. It is in a cell only if a quote is open.
const END: &[u8] = b"\n\0";
/// No more is read for one row. The margin exceeds what the parser reads ahead.
const MAX_READ_BYTES: u64 = MAX_LINE.0 + (64 << 10);
/// Most separators in one row, each of which takes 8 bytes of memory.
const MAX_SEPARATORS: usize = 12 << 20;

/// Ends the input within a row that is too large, because the parser has no limit of its own.
struct RowLimit<R> {
    input: R,
    separator: u8,
    bytes: u64,
    separators: usize,
}

impl<R> RowLimit<R> {
    fn is_reached(&self) -> bool {
        self.bytes > MAX_READ_BYTES || self.separators > MAX_SEPARATORS
    }

    fn begin_row(&mut self) {
        self.bytes = 0;
        self.separators = 0;
    }
}

impl<R: Read> Read for RowLimit<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = if self.is_reached() { 0 } else { self.input.read(buffer)? };
        self.bytes += read as u64;
        self.separators += buffer[..read].iter().filter(|byte| **byte == self.separator).count();
        Ok(read)
    }
}

/// The first row of a table.
pub struct TableHeader {
    /// The byte between two cells.
    pub separator: u8,
    names: Vec<String>,
}

fn records<R: Read>(input: R, separator: u8) -> csv::Reader<R> {
    ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(input)
}

impl TableHeader {
    /// Returns the header, if this line is one: it names a field of a prompt, or two other fields.
    pub fn of(line: &[u8], own: &[OwnName]) -> Option<Self> {
        let mut known = FieldNames::new(own);
        let headers = b"|\t;,".iter().filter_map(|&separator| {
            let record = records(line, separator).into_byte_records().next()?.ok()?;
            let names: Vec<_> = record.iter().map(|name| String::from_utf8_lossy(name).trim().to_owned()).collect();
            let columns = names.iter().map(|name| known.column(name));
            let points: usize =
                columns.map(|column| usize::from(column.is_read()) + usize::from(column.is_of_prompt())).sum();
            (points >= 2).then_some((points, Self { separator, names }))
        });
        headers.max_by_key(|(points, _)| *points).map(|(_, header)| header)
    }

    /// Passes each row below the header to `each`. `line`: the number of the header's line.
    pub fn read<'a>(
        &self,
        input: impl Read,
        line: u64,
        names: &mut FieldNames<'a>,
        each: &mut impl FnMut(TraceRow, &FieldNames<'a>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let columns: Vec<_> = self.names.iter().map(|name| names.column(name)).collect();
        let width = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        let input = RowLimit { input: input.chain(END), separator: self.separator, bytes: 0, separators: 0 };
        let mut reader = records(input, self.separator);
        let mut record = ByteRecord::new();
        while reader
            .read_byte_record(&mut record)
            .with_context(|| format!("line {}", line + reader.position().line()))?
        {
            let text = record.as_slice();
            let line = line + reader.position().line() - 1 - text.iter().filter(|byte| **byte == b'\n').count() as u64;
            ensure!(!text.ends_with(END), "line {}: a quote is not closed", line + 1);
            let is_cut = reader.get_ref().is_reached();
            ensure!(
                !is_cut && text.len() as u64 <= MAX_LINE.0,
                "line {}: a request can have at most {MAX_LINE} and {MAX_SEPARATORS} separators. Is a quote not closed?",
                line + u64::from(is_cut)
            );
            reader.get_mut().begin_row();
            if self.is_no_request(&record) {
                continue;
            }
            let is_full = record.len() >= width && record.iter().skip(width).all(|cell| cell.trim_ascii().is_empty());
            ensure!(
                is_full || record.len() < width && !text.contains(&b'\n'),
                "line {line} has {} cells, and the header {width}: put quotes around a cell that contains the separator",
                record.len()
            );
            let mut row = TraceRow::new(line, text.len());
            for (column, cell) in columns.iter().zip(&record).filter(|(column, _)| column.is_read()) {
                names.add(&mut row, column.clone(), Value::from(String::from_utf8_lossy(cell.trim_ascii())));
            }
            each(row, names)?;
        }
        ensure!(
            !reader.get_ref().is_reached(),
            "the table has more than {MAX_LINE} of empty lines in a row: remove them"
        );
        Ok(())
    }

    /// Whether a row is empty, a rule, a comment, a footer such as psql's `(9 rows)`, or the header of another file that was appended.
    fn is_no_request(&self, record: &ByteRecord) -> bool {
        let is_header = record.iter().zip(&self.names).all(|(cell, name)| cell.trim_ascii().ends_with(name.as_bytes()));
        // A prompt in the first column can begin with #, too.
        let is_comment = record.as_slice().starts_with(b"#") && record.len() != self.names.len();
        let is_footer = record.len() == 1 && matches!(record.as_slice().trim_ascii(), [b'(', b'0'..=b'9', .., b')']);
        is_header
            || is_comment
            || is_footer && self.names.len() > 1
            || record.as_slice().iter().all(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric())
    }
}
