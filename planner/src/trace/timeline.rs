//! The requests of all files that share their blocks and their clock, and how they are put into the order of time.

use std::collections::{BinaryHeap, HashMap};
use std::time::Duration;

use anyhow::Context as _;
use humantime::format_duration;

use super::line::{DESCRIPTION, Dialect, KVKEEP, Line, MAX_INPUT_TOKENS, Owner, PromptForm, VLLM};
use super::options::TraceOptions;
use super::reader::FileFacts;
use super::sessions::SessionFinder;
use super::time::TimeUnit;
use super::tree::{BlockNumber, PrefixTree, TreeRequest};
use super::{Source, assumed};
use crate::blocks::PrefixId;

/// Lines with the same request id belong to one request if they are at most this far apart, in milliseconds.
pub const MAX_REQUEST_MS: f64 = 3_600_000.0;
/// A year in the log of vLLM, in milliseconds.
const YEAR_MS: f64 = 365.0 * 86_400_000.0;
/// Outside of these ranges, the unit of the times is questioned: the length of a trace and the median pause of its sessions in
/// milliseconds, and its requests per second.
const USUAL_SPAN_MS: std::ops::Range<f64> = 10_000.0..YEAR_MS;
const USUAL_PAUSE_MS: std::ops::Range<f64> = 500.0..2.0 * 3_600_000.0;
const MAX_USUAL_RATE: f64 = 500.0;
/// The numbers that spreadsheets have for the days of the years 2014 to 2039.
const SPREADSHEET_DAYS: std::ops::Range<f64> = 41_640.0..51_136.0;

/// A file of a workload.
struct TimelineFile {
    name: String,
    dialect: &'static Dialect,
    tokens_per_part: u32,
    /// The index of its first request.
    start: usize,
    facts: FileFacts,
}

/// One workload.
pub struct Timeline {
    root: BlockNumber,
    files: Vec<TimelineFile>,
    /// The requests, in the order of time after [`Self::finish`].
    pub requests: Vec<TreeRequest>,
    /// The value of `--limit`.
    limit: Option<usize>,
    /// The bits of the `limit` earliest times of the current file. Later requests are not stored.
    earliest: BinaryHeap<u64>,
    /// The latest time in a log of vLLM.
    latest_ms: f64,
    /// For each request id of a recording, the index of its request and the id of its last block.
    by_id: HashMap<u64, (usize, PrefixId)>,
    recorded_sessions: SessionFinder,
}

impl Timeline {
    /// Makes a workload without files, of which only the first `limit` requests are needed.
    pub fn new(root: BlockNumber, limit: Option<usize>) -> Self {
        Self {
            root,
            files: Vec::new(),
            requests: Vec::new(),
            limit,
            earliest: BinaryHeap::new(),
            latest_ms: 0.0,
            by_id: HashMap::new(),
            recorded_sessions: SessionFinder::default(),
        }
    }

    /// Begins a file with this first line.
    pub fn begin_file(&mut self, name: String, first: &Line) {
        let dialect = first.dialect;
        let tokens_per_part = first.tokens_per_part;
        let start = self.requests.len();
        self.files.push(TimelineFile { name, dialect, tokens_per_part, start, facts: FileFacts::default() });
        self.earliest.clear();
    }

    /// Adds a line of the current file.
    pub fn add(&mut self, tree: &mut PrefixTree, line: &Line) -> anyhow::Result<()> {
        let mut time = line.time.unwrap_or(self.requests.len() as f64);
        if line.dialect == VLLM {
            // Its log has no year. A time that is much earlier than those before it is in the next one.
            time += if time + YEAR_MS / 2.0 < self.latest_ms { YEAR_MS } else { 0.0 };
            self.latest_ms = self.latest_ms.max(time);
        }
        let is_late = self.is_beyond_limit(time);
        if is_late && !line.request.is_some_and(|id| self.by_id.contains_key(&id)) {
            return Ok(());
        }
        let (last, left_out) = tree.add(self.root, line)?;
        let mut info = line.info;
        let mut owner = line.owner;
        let tokens_per_part = line.tokens_per_part;
        match (line.dialect == KVKEEP, owner) {
            // The node has received the id of the session, so its policy has used it.
            (true, Owner::Session(id)) => info.session = id.max(1),
            // Each of the lines that become one request can show its session.
            (true, _) => {
                owner =
                    Owner::Session(self.recorded_sessions.of_prompt(&line.blocks, info.input_tokens, tokens_per_part));
            }
            _ => {}
        }
        info.input_tokens =
            left_out.saturating_mul(tokens_per_part).saturating_add(info.input_tokens).min(MAX_INPUT_TOKENS);
        let lacks_blocks = line.dialect.prompts == PromptForm::Length;
        let request = TreeRequest { time, owner, info, last, lacks_blocks, tokens_per_part };
        if !self.joins_earlier(tree, line, request) {
            self.requests.push(request);
            if let Some(limit) = self.limit {
                self.earliest.push(time.abs().to_bits());
                if self.earliest.len() > limit {
                    self.earliest.pop();
                }
            }
        }
        Ok(())
    }

    fn is_beyond_limit(&self, time: f64) -> bool {
        Some(self.earliest.len()) == self.limit && self.earliest.peek().is_some_and(|last| time > f64::from_bits(*last))
    }

    /// Makes a line part of the earlier request with its id, if there is one.
    ///
    /// The lines of a request are one prompt: the longest one, at the time of the first one. Clients can use an id again, so one line
    /// must also have the end of the other.
    fn joins_earlier(&mut self, tree: &PrefixTree, line: &Line, request: TreeRequest) -> bool {
        let Some((id, last_id)) = line.request.zip(line.blocks.last()) else { return false };
        if let Some((index, earlier_id)) = self.by_id.get_mut(&id)
            && let earlier = &mut self.requests[*index]
            && (earlier.time - request.time).abs() <= MAX_REQUEST_MS
        {
            if tree.upwards(earlier.last).any(|block| block == request.last) {
                return true;
            }
            if line.blocks.contains(earlier_id) || tree.upwards(request.last).any(|block| block == earlier.last) {
                (*earlier, *earlier_id) = (TreeRequest { time: earlier.time, ..request }, *last_id);
                return true;
            }
        }
        self.by_id.insert(id, (self.requests.len(), *last_id));
        false
    }

    /// Ends the current file.
    ///
    /// Of requests with the same time, a file in the order of time shows which came first, and so does one in the reverse order.
    /// Any other order of rows means nothing, and must not change the result.
    pub fn end_file(&mut self, tree: &PrefixTree, facts: FileFacts) {
        let Some(file) = self.files.last_mut() else { return };
        file.facts = facts;
        let requests = &mut self.requests[file.start..];
        if [KVKEEP, DESCRIPTION].contains(&file.dialect) || requests.is_sorted_by(|a, b| a.time <= b.time) {
            return;
        }
        if requests.is_sorted_by(|a, b| a.time >= b.time) {
            requests.reverse();
        } else if !file.dialect.is_log {
            // Small ids were counted up as the blocks appeared, so they still show the order. Hashes do not.
            let contents = |own: &TreeRequest| {
                let id = tree.id(own.last).0;
                (id.min(u32::MAX.into()), own.info.input_tokens, own.info.output_tokens, id, own.owner)
            };
            requests.sort_by(|a, b| a.time.total_cmp(&b.time).then_with(|| contents(a).cmp(&contents(b))));
        }
    }

    /// Converts and sorts the times, finds the sessions, and assumes what is missing. Returns a source for each file.
    pub fn finish(
        &mut self,
        tree: &mut PrefixTree,
        options: &TraceOptions,
        warnings: &mut Vec<String>,
    ) -> anyhow::Result<Vec<Source>> {
        let (mut sources, unsure) = self.convert_times()?;
        self.requests.sort_by(|a, b| a.time.total_cmp(&b.time));
        self.requests.truncate(self.limit.unwrap_or(usize::MAX));
        let start = self.requests.first().map_or(0.0, |first| first.time);
        self.requests.iter_mut().for_each(|request| request.time -= start);
        self.find_sessions(tree);
        warnings.extend(self.files.iter().flat_map(|file| file.facts.warnings.clone()));
        warnings.extend(unsure.and_then(|unsure| self.question(&unsure)));
        let lacks_times = self.files.iter().all(|file| file.facts.clock.is_none() && file.dialect != DESCRIPTION);
        let of_times = lacks_times.then(|| assumed::times(&mut self.requests, options));
        let of_prefixes = assumed::prefixes(tree, &mut self.requests, options)?;
        for (source, file) in sources.iter_mut().zip(&self.files) {
            if file.dialect.prompts == PromptForm::Length {
                source.assumptions.splice(..0, of_prefixes.iter().cloned());
            }
            source.assumptions.extend(of_times.clone());
        }
        Ok(sources)
    }

    /// Converts all times to milliseconds. Returns the sources, and the times whose unit is only the usual one of their format.
    fn convert_times(&mut self) -> anyhow::Result<(Vec<Source>, Option<UnsureTimes>)> {
        let is_relative = self.files.iter().filter_map(|file| file.facts.clock).any(|clock| clock.is_relative());
        let mut sources = Vec::new();
        let mut unsure = None;
        for (number, TimelineFile { name, dialect, tokens_per_part, start, facts }) in self.files.iter().enumerate() {
            let mut recognized =
                facts.syntax.map_or(dialect.title.to_owned(), |syntax| format!("{} as {syntax}", dialect.title));
            if let Some(clock) = facts.clock {
                let found = clock
                    .unit(facts.usual_unit, is_relative)
                    .with_context(|| format!("trace {name} ({recognized})"))?;
                let end = self.files.get(number + 1).map_or(self.requests.len(), |next| next.start);
                self.requests[*start..end]
                    .iter_mut()
                    .for_each(|request| request.time = found.unit.whole_ms(request.time));
                recognized += &format!(", time {}", if *dialect == VLLM { "as dates" } else { &found.words });
                if found.is_usual {
                    let unit = found.unit;
                    let ends_ms = clock.ends_ms(found.unit);
                    let all = unsure.get_or_insert_with(|| UnsureTimes { name: name.clone(), unit, ends_ms, count: 0 });
                    all.ends_ms = [all.ends_ms[0].min(ends_ms[0]), all.ends_ms[1].max(ends_ms[1])];
                    all.count += clock.times;
                }
            } else if *dialect != DESCRIPTION {
                recognized += ", without times";
            }
            sources.push(Source {
                format: dialect.name,
                name: name.clone(),
                tokens_per_part: *tokens_per_part,
                recognized: format!("{recognized}, blocks of {tokens_per_part} tokens"),
                assumptions: facts.assumptions.clone(),
            });
        }
        Ok((sources, unsure))
    }

    fn find_sessions(&mut self, tree: &PrefixTree) {
        let has_named = self.requests.iter().any(|request| matches!(request.owner, Owner::Session(_)));
        let mut finder = if has_named { SessionFinder::beside_named() } else { SessionFinder::default() };
        for request in self.requests.iter_mut().filter(|request| !request.lacks_blocks) {
            request.owner = Owner::Session(match request.owner {
                Owner::Session(id) => id,
                Owner::Chat { id, parent } => finder.of_chat(id, parent),
                Owner::Unsaid => {
                    let blocks = tree.prompt(request.last, 1, |block| tree.id(block));
                    finder.of_prompt(&blocks, request.info.input_tokens, request.tokens_per_part)
                }
            });
        }
    }

    /// Returns a warning if the times are implausible in their unit.
    fn question(&self, UnsureTimes { name, unit, ends_ms, count }: &UnsureTimes) -> Option<String> {
        let mut latest = HashMap::new();
        let named = self.requests.iter().filter(|request| request.owner != Owner::Unsaid);
        let mut pauses: Vec<_> = named.filter_map(|own| Some(own.time - latest.insert(own.owner, own.time)?)).collect();
        pauses.sort_by(f64::total_cmp);
        let pause = pauses.get(pauses.len() / 2).filter(|_| pauses.len() >= 10);
        let span = ends_ms[1] - ends_ms[0];
        let shown = |ms: f64| format_duration(Duration::from_millis(ms as u64));
        let finding = match pause {
            _ if !USUAL_SPAN_MS.contains(&span) || *count as f64 > MAX_USUAL_RATE * span / 1000.0 => {
                format!("its {count} requests take {}", shown(span))
            }
            Some(pause) if !USUAL_PAUSE_MS.contains(pause) => {
                format!("the turns of its sessions are {} apart", shown(*pause))
            }
            _ => return None,
        };
        let is_day = |ms: &f64| SPREADSHEET_DAYS.contains(&(ms / unit.whole_ms(1.0)));
        let others = match unit {
            _ if ends_ms.iter().all(is_day) => "d for the dates of a spreadsheet, add --time-unit d",
            TimeUnit::S => "milliseconds, name it with --time-unit",
            _ => "seconds or microseconds, name it with --time-unit",
        };
        Some(format!(
            "The times of {name} were read as {}, so {finding}. If they are in another unit, such as {others}.",
            unit.word()
        ))
    }
}

/// The times of the files that do not state their unit.
struct UnsureTimes {
    /// The first of these files.
    name: String,
    unit: TimeUnit,
    ends_ms: [f64; 2],
    count: u64,
}
