//! Recognizes the format of a trace by its first rows, because each tool writes its own, and converts the rows to one
//! common form.

use anyhow::{bail, ensure};
use kvkeep_core::{Hint, RequestInfo, RequestKind};
use serde_json::Value;

use super::cell;
use super::line::{
    AZURE, BURSTGPT, DYNAMO, Dialect, KVKEEP, LENGTHS, LMCACHE, Line, MAX_BLOCK_TOKENS, MAX_INPUT_TOKENS, MOONCAKE,
    MOONCAKE_SESSIONS, OPENAI, Owner, PromptForm, QWEN_BAILIAN, SHAREGPT, id_of,
};
use super::options::TraceOptions;
use super::prompt::{self, MEDIA_TOKENS, PromptText};
use super::row::{FieldNames, TraceField as Field, TraceRow};
use super::time::{self, FileClock, TimeForm, TimeUnit};
use super::turns::Turns;
use crate::blocks::PrefixId;

/// Receives the lines of a file.
pub type EachLine<'a> = &'a mut dyn FnMut(Line) -> anyhow::Result<()>;

fn has_time(row: &TraceRow) -> bool {
    row.column(Field::Time).or(row.column(Field::Date)).is_some()
}

/// Returns the format of a file with these first rows.
fn recognize(rows: &[TraceRow], options: &TraceOptions) -> Option<&'static Dialect> {
    let has = |field| rows.iter().any(|row| row.value(field).is_some());
    let has_name = |field, name| rows.iter().filter_map(|row| row.column(field)).any(|own| own.usual_name == name);
    let tokens = |row: &TraceRow| cell::count(row.value(Field::InputLength)?, None).ok().map(|tokens| tokens as usize);
    if has(Field::Hashes) {
        // Other traces have a `chat_id`, too. Qwen-Bailian also has its parent, or at least its small blocks.
        let is_small = |row: &TraceRow| {
            let hashes = row.value(Field::Hashes).and_then(|ids| cell::ids(ids).ok()).map(|ids| ids.len());
            hashes == tokens(row).map(|tokens| tokens.div_ceil(QWEN_BAILIAN.tokens_per_part as usize))
        };
        let is_bare = || !has(Field::Session) && !has(Field::BlockSize) && rows.iter().all(is_small);
        return Some(match () {
            () if has_name(Field::Time, "unix_ms") => KVKEEP,
            () if has_name(Field::Hashes, "chunk_hashes") => LMCACHE,
            () if has_name(Field::Hashes, "input_sequence_hashes") => DYNAMO,
            () if has(Field::ChatId) && (has_name(Field::ParentChatId, "parent_chat_id") || is_bare()) => QWEN_BAILIAN,
            () if has(Field::Session) || has(Field::ChatId) => MOONCAKE_SESSIONS,
            () => MOONCAKE,
        });
    }
    let is_list = |value: &Value| value.is_array() || value.as_str().is_some_and(|text| text.starts_with('['));
    if rows.iter().filter_map(|row| row.value(Field::Conversation)).any(is_list)
        || rows.iter().all(|row| !has_time(row) && prompt::is_answered(row))
    {
        return Some(SHAREGPT);
    }
    // A log that hides or shortens its prompts has fewer bytes than tokens, and only its lengths are of use.
    let texts = rows.iter().flat_map(|row| PromptText::of(row, false, options.bytes_per_token).unwrap_or_default());
    let is_whole = || texts.map(|text| text.bytes()).sum::<usize>() >= rows.iter().filter_map(tokens).sum();
    // A column `prompt` with numbers has lengths or ids.
    let has_prompts =
        rows.iter().filter_map(|row| row.value(Field::Prompt)).any(|prompt| cell::number(prompt, Some('.')).is_err());
    match () {
        () if (has(Field::Messages) || has_prompts) && is_whole() => Some(OPENAI),
        () if has_name(Field::InputLength, "context_tokens") && has_name(Field::OutputLength, "generated_tokens") => {
            Some(AZURE)
        }
        () if has_name(Field::InputLength, "request_tokens") && has_name(Field::OutputLength, "response_tokens") => {
            Some(BURSTGPT)
        }
        () => has(Field::InputLength).then_some(LENGTHS),
    }
}

/// Makes the lines of one file.
pub struct RowParser<'a> {
    options: &'a TraceOptions,
    /// The format.
    pub dialect: &'static Dialect,
    decimal: Option<char>,
    has_times: bool,
    /// Only a file with delays has them.
    turns: Option<Turns>,
    /// The unit that times have in its format, if there is one.
    pub usual_unit: Option<TimeUnit>,
    /// The times so far.
    pub clock: Option<FileClock>,
    /// The number of rows without a prompt, and the line of the first one.
    pub left_out: Option<(u64, u64)>,
    /// Changes with every row, so that each conversation has its own session.
    row_id: u64,
    has_text: bool,
    has_media: bool,
    has_cached: bool,
    has_unknown_role: bool,
    /// Bytes and tokens of the prompts that have both their text and their length.
    counted: (u64, u64),
}

impl<'a> RowParser<'a> {
    /// Returns the parser for a file with these first rows. `separator`: that of a table. `name`: any that no other file has.
    pub fn new(rows: &[TraceRow], separator: Option<u8>, name: &str, options: &'a TraceOptions) -> Option<Self> {
        let dialect = recognize(rows, options)?;
        let fields = [Field::Time, Field::InputLength, Field::OutputLength];
        let numbers =
            || rows.iter().flat_map(|row| fields.into_iter().filter_map(|field| Some((field, row.value(field)?))));
        let has_commas = || numbers().any(|(_, value)| value.as_str().is_some_and(|text| text.contains(',')));
        let decimal = numbers().find_map(|(field, value)| cell::decimal_mark(value, field != Field::Time));
        let usual = match separator {
            None | Some(b',') => Some('.'),
            Some(b';') => None,
            Some(_) => (!has_commas()).then_some('.'),
        };
        let may_lack_times = dialect.prompts == PromptForm::Text || options.conversations_per_hour.is_some();
        let is_mooncake = [MOONCAKE, MOONCAKE_SESSIONS].contains(&dialect);
        // In other logs, a delay beside a time can be any measurement.
        let is_turn = |row: &TraceRow| {
            row.value(Field::Delay).is_some()
                && (is_mooncake || row.value(Field::Time).or(row.value(Field::Date)).is_none())
        };
        let turns = rows.iter().any(is_turn).then(Turns::default);
        // AIPerf also takes Mooncake's lines without hashes.
        let output = rows.iter().find_map(|row| row.column(Field::OutputLength)).filter(|_| separator.is_none());
        let in_ms = is_mooncake || output.is_some_and(|column| column.usual_name == "output_length");
        let in_seconds = [QWEN_BAILIAN, LMCACHE, BURSTGPT].contains(&dialect);
        Some(Self {
            options,
            dialect,
            decimal: decimal.or(usual),
            has_times: dialect != SHAREGPT && (rows.iter().any(has_time) || !may_lack_times || turns.is_some()),
            turns,
            usual_unit: in_seconds.then_some(TimeUnit::S).or(in_ms.then_some(TimeUnit::Ms)),
            clock: None,
            left_out: None,
            row_id: id_of(name.as_bytes()).0,
            has_text: false,
            has_media: false,
            has_cached: false,
            has_unknown_role: false,
            counted: (0, 0),
        })
    }

    /// Passes the lines of a row to `each`.
    pub fn parse(&mut self, row: &TraceRow, names: &FieldNames<'_>, each: EachLine<'_>) -> anyhow::Result<()> {
        self.row_id = self.row_id.wrapping_add(1);
        let tokens = self.input_tokens(row)?;
        let has_lines = match self.dialect.prompts {
            PromptForm::Text => self.parse_text(row, tokens, names, each)?,
            PromptForm::Length if tokens.is_none_or(|tokens| tokens == 0) => false,
            PromptForm::Hashes if tokens == Some(0) || tokens.is_none() && self.dialect == DYNAMO => false,
            PromptForm::Length | PromptForm::Hashes => {
                let mut line = self.line(row, names)?;
                (line.info.input_tokens, line.blocks) = self.blocks(row, tokens, line.tokens_per_part, names)?;
                each(self.completed(line, row)?)?;
                true
            }
        };
        if !has_lines {
            self.left_out.get_or_insert((0, row.line)).0 += 1;
        }
        Ok(())
    }

    fn completed(&mut self, mut line: Line, row: &TraceRow) -> anyhow::Result<Line> {
        if let Some(turns) = &mut self.turns {
            let has_prompt = row.column(Field::Prompt).is_some_and(|column| column.usual_name != "text_input");
            turns.complete(&mut line, has_prompt || row.value(Field::Messages).is_some())?;
        }
        Ok(line)
    }

    fn count(&self, row: &TraceRow, field: Field) -> anyhow::Result<Option<u32>> {
        row.get(field, |value| cell::count(value, self.decimal))
    }

    /// Returns the length of the prompt. Anthropic and Bedrock leave cached tokens out of `input_tokens`, whereas the `prompt_tokens` of
    /// a gateway include them.
    fn input_tokens(&mut self, row: &TraceRow) -> anyhow::Result<Option<u32>> {
        let mut tokens = self.count(row, Field::InputLength)?;
        if row.column(Field::InputLength).is_some_and(|column| column.usual_name == "input_tokens") {
            for field in [Field::CacheRead, Field::CacheWritten] {
                let cached = self.count(row, field)?.unwrap_or(0);
                self.has_cached |= cached > 0;
                tokens = tokens.map(|tokens| tokens.saturating_add(cached));
            }
        }
        Ok(tokens)
    }

    /// Returns a line without its prompt.
    fn line(&mut self, row: &TraceRow, names: &FieldNames<'_>) -> anyhow::Result<Line> {
        let dialect = self.dialect;
        let tokens_per_part = self.count(row, Field::BlockSize)?.or(self.options.block_tokens);
        let tokens_per_part = tokens_per_part.unwrap_or(dialect.tokens_per_part);
        ensure!(
            (1..=MAX_BLOCK_TOKENS).contains(&tokens_per_part),
            "block_size must be 1 to {MAX_BLOCK_TOKENS} tokens, and is {tokens_per_part}"
        );
        let id = |field| row.get(field, cell::id);
        let owner = match () {
            () if dialect == QWEN_BAILIAN => {
                let parent = id(Field::ParentChatId)?;
                id(Field::ChatId)?.map_or(Owner::Unsaid, |id| Owner::Chat { id, parent })
            }
            () if dialect == SHAREGPT => Owner::Session(self.row_id),
            () if dialect == LMCACHE => Owner::Unsaid,
            () => id(Field::Session)?.or(id(Field::ChatId)?).map_or(Owner::Unsaid, Owner::Session),
        };
        let due = self.count(row, Field::DueInMs)?.map(Hint::DueIn);
        let info = RequestInfo {
            kind: row.value(Field::Kind).and_then(Value::as_str).map_or(RequestKind::Unspecified, kind),
            output_tokens: self.count(row, Field::OutputLength)?.unwrap_or(0),
            hint: if row.get(Field::Ends, cell::flag)? == Some(true) { Some(Hint::Ends) } else { due },
            ..RequestInfo::default()
        };
        let model = row.value(Field::Model).and_then(Value::as_str).map(|name| name.trim().to_lowercase());
        Ok(Line {
            dialect,
            time: self.time(row, owner, names)?,
            tokens_per_part,
            model: model.map(|name| id_of(name.as_bytes()).0),
            request: if dialect == KVKEEP { id(Field::Request)? } else { None },
            owner,
            info,
            blocks: Vec::new(),
        })
    }

    fn time(&mut self, row: &TraceRow, owner: Owner, names: &FieldNames<'_>) -> anyhow::Result<Option<f64>> {
        if !self.has_times {
            return Ok(None);
        }
        let field = if row.column(Field::Time).is_some() { Field::Time } else { Field::Date };
        let named = row.column(field).and_then(|column| column.unit);
        let unit = if self.dialect == KVKEEP { named } else { self.options.time_unit.or(named) };
        let parse = |value: &Value| time::parse(value, unit, self.decimal, self.options.date_order);
        // A spreadsheet can have the date and the time of day in two columns.
        let with_date = |value: &Value| match (row.value(Field::Date).and_then(Value::as_str), value.as_str()) {
            (Some(date), Some(time)) if time.find(':').is_some_and(|at| at <= 2) => {
                parse(&format!("{date} {time}").into())
            }
            _ => parse(value),
        };
        let mut found = row.get(field, with_date)?;
        match (found, &self.turns) {
            // Delays are added to it, so its unit cannot wait for the end of the file.
            (Some((time, TimeForm::Number(None))), Some(_)) => {
                found = Some((time, TimeForm::Number(TimeUnit::of_unix(time).or(Some(TimeUnit::Ms)))));
            }
            (None, Some(turns)) => {
                let own = row.column(Field::Delay).and_then(|column| column.unit).or(self.options.time_unit);
                let delay = row.get(Field::Delay, |value| time::parse(value, own, self.decimal, None))?;
                let at_zero = (0.0, TimeForm::Number(unit.or(Some(TimeUnit::Ms))));
                let (start, form) = self.clock.map_or(at_zero, |clock| clock.start());
                let delay = delay.map_or(0.0, |(delay, own)| delay * own.unit_ms() / form.unit_ms());
                found = Some((turns.time(owner).unwrap_or(start) + delay, form));
            }
            _ => {}
        }
        let Some((time, form)) = found else {
            ensure!(self.clock.is_none() && !has_time(row), "the timestamp is missing: add it, or remove the row");
            bail!(
                "the field timestamp is missing. {}. If the trace has no times, add --conversations-per-hour",
                names.advice("timestamp")
            );
        };
        self.clock = Some(FileClock::after(self.clock, time, form, row.line)?);
        Ok(Some(time))
    }

    /// Returns the tokens and the blocks of a row that has no text.
    fn blocks(
        &self,
        row: &TraceRow,
        tokens: Option<u32>,
        tokens_per_part: u32,
        names: &FieldNames<'_>,
    ) -> anyhow::Result<(u32, Vec<PrefixId>)> {
        let blocks: Vec<_> = row.get(Field::Hashes, cell::ids)?.into_iter().flatten().map(PrefixId).collect();
        let in_blocks = (blocks.len() as u32).saturating_mul(tokens_per_part).max(1);
        let is_log = self.dialect.is_log && row.column(Field::Hashes).is_some();
        let tokens = tokens.or(is_log.then_some(in_blocks));
        let Some(tokens) = tokens else {
            ensure!(row.column(Field::InputLength).is_none(), "input_length has no value: add it, or remove the row");
            bail!("the field input_length is missing. {}", names.advice("input_length"));
        };
        ensure!(tokens <= MAX_INPUT_TOKENS, "input_length must be at most {MAX_INPUT_TOKENS}, and is {tokens}");
        if self.dialect.prompts == PromptForm::Length {
            ensure!(
                blocks.is_empty(),
                "it has hash_ids, and the many rows before it have none: put them into two files"
            );
            return Ok((tokens, blocks));
        }
        let may_lack = is_log || self.dialect == DYNAMO || self.turns.is_some();
        let min = u32::from(!may_lack && tokens >= tokens_per_part);
        let max = tokens.div_ceil(tokens_per_part);
        ensure!(
            (min as usize..=max as usize).contains(&blocks.len()),
            "{tokens} tokens in blocks of {tokens_per_part} must have {min} to {max} hash_ids, and have {}. If the blocks have \
             another size, add the field block_size, or use --block-tokens",
            blocks.len()
        );
        Ok((tokens, blocks))
    }

    /// Passes the requests in the text of a row to `each`. Returns whether there were any.
    fn parse_text(
        &mut self,
        row: &TraceRow,
        tokens: Option<u32>,
        names: &FieldNames<'_>,
        each: EachLine<'_>,
    ) -> anyhow::Result<bool> {
        let bytes_per_token = self.options.bytes_per_token;
        let texts = PromptText::of(row, self.dialect == SHAREGPT, bytes_per_token)?;
        if texts.iter().all(|text| text.bytes() == 0) {
            return Ok(false);
        }
        let line = self.line(row, names)?;
        let mut has_lines = false;
        if let ([text], Some(tokens @ 1..)) = (&texts[..], tokens)
            && !text.is_exact
            && !text.has_media
        {
            self.counted = (self.counted.0 + text.bytes() as u64, self.counted.1 + u64::from(tokens));
        }
        for text in &texts {
            self.has_text |= !text.is_exact;
            self.has_media |= text.has_media;
            self.has_unknown_role |= text.has_unknown_role;
            for turn in text.turns(line.tokens_per_part, bytes_per_token) {
                let output_tokens = if turn.output_tokens > 0 { turn.output_tokens } else { line.info.output_tokens };
                let info = RequestInfo { input_tokens: turn.input_tokens, output_tokens, ..line.info };
                each(self.completed(Line { info, blocks: turn.blocks, ..line }, row)?)?;
                has_lines = true;
            }
        }
        Ok(has_lines)
    }

    /// Returns sentences about what was assumed for the rows so far.
    pub fn assumptions(&self) -> Vec<String> {
        let assumed = self.options.bytes_per_token;
        let (bytes, tokens) = self.counted;
        let counted = bytes as f64 / tokens as f64;
        let sentences = [
            (
                self.has_text,
                format!(
                    "Prefixes come from the text of the prompts, whose tokens are estimated at {assumed} bytes each (--bytes-per-token)."
                ),
            ),
            (
                tokens > 0 && (counted / assumed - 1.0).abs() > 0.05,
                format!("The token counts in the trace suggest --bytes-per-token {counted:.1}."),
            ),
            (
                self.turns.is_some(),
                "As in AIPerf, a turn is appended to its session unless it repeats it. Its delay counts from the previous request, not \
                 from that one's answer. For a fixed concurrency, set engine.clients.".to_owned(),
            ),
            (self.has_media, format!("Each image, sound or file in a prompt is assumed to have {MEDIA_TOKENS} tokens.")),
            (self.has_unknown_role, "Messages with an unknown role are assumed to come from the user.".to_owned()),
            (self.has_cached, "The tokens that were read from a cache or written to it are added to input_tokens.".to_owned()),
            (
                self.clock.is_some_and(|clock| clock.lacks_seconds && clock.times > 10),
                "The times have no seconds, so all requests of a minute arrive at once, which overstates their waiting.".to_owned(),
            ),
        ];
        sentences.into_iter().filter(|(applies, _)| *applies).map(|(_, sentence)| sentence).collect()
    }
}

/// Returns the kind of a request. Chat traces have the types text, search, image and file.
fn kind(word: &str) -> RequestKind {
    let known = RequestKind::ALL.iter().find(|kind| kind.word().eq_ignore_ascii_case(word.trim()));
    known.copied().unwrap_or(RequestKind::Chat)
}
