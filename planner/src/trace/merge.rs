//! Reads several traces into one trace in memory, with one size of blocks.
//!
//! The files of a folder, and all logs of one format, are parts of one workload, such as the days of a node or the nodes of a cluster:
//! they keep their times and share their blocks. Any other file is a workload of its own, which starts at time 0 and shares no block.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, FromArgMatches as _};
use serde::{Serialize, Serializer};

use super::description::Description;
use super::dialect::EachLine;
use super::files::{files_of, shown};
use super::line::{Line, MAX_BLOCK_TOKENS, MAX_REQUESTS, Owner};
use super::options::TraceOptions;
use super::reader::{self, FileFacts, NoRequests};
use super::timeline::{MAX_REQUEST_MS, Timeline};
use super::tree::{PrefixTree, TreeRequest};
use super::{Request, SessionId, Source, Workload};
use crate::blocks::PrefixId;
use crate::progress::Progress;
use crate::report::share;
use crate::trace::prepared::Prepared;

/// Maximum number of blocks in all requests of a plan, 8 bytes each. A larger trace gets larger blocks.
pub const MAX_REFERENCES: u64 = 1 << 24;
/// The same for a trace with further sessions.
pub const MAX_GROWN_REFERENCES: u64 = 8 * MAX_REFERENCES;
/// Number of different models from which further ones are not counted.
const MAX_MODELS: usize = 100;
/// Number of files that a warning names.
const MAX_NAMED_FILES: usize = 5;

/// The workload.
#[derive(Args, Clone, Debug, Serialize)]
pub struct WorkloadArgs {
    /// Read requests from these files or folders, as JSON or CSV with hashes, text or only lengths, or as a log of vLLM. `-` is standard
    /// input. The files of a folder are one workload, and several workloads run at the same time
    #[arg(long, value_name = "FILE", num_args = 1..)]
    #[serde(serialize_with = "one_or_several")]
    pub trace: Vec<PathBuf>,
    /// Generate requests from these descriptions of workloads: TOML files, or the built-in chat, documents and agents
    #[arg(long, value_name = "FILE|NAME", num_args = 1..)]
    #[serde(serialize_with = "one_or_several")]
    pub workload: Vec<PathBuf>,
    /// Use only the first requests [default: all]
    #[arg(long, value_name = "REQUESTS")]
    pub limit: Option<usize>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) options: TraceOptions,
}

/// Writes no path as null and a single one as text, as scripts expect them.
fn one_or_several<S: Serializer>(paths: &[PathBuf], serializer: S) -> Result<S::Ok, S::Error> {
    let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    if paths.len() > 1 { paths.serialize(serializer) } else { paths.first().serialize(serializer) }
}

impl Default for WorkloadArgs {
    /// Returns the defaults of the flags.
    fn default() -> Self {
        let flags = Self::augment_args(clap::Command::new("workload")).get_matches_from(["workload"]);
        Self::from_arg_matches(&flags).expect("every flag has a default or may be absent")
    }
}

/// A trace in memory, and where it comes from.
pub struct MergedTrace {
    /// The requests.
    pub trace: Prepared,
    /// The files.
    pub sources: Vec<Source>,
    /// Sentences about the trace that a user must notice.
    pub warnings: Vec<String>,
}

/// What a report in JSON says about its trace.
#[derive(Debug, Default, Serialize)]
pub struct TraceNotes {
    sources: Vec<Source>,
    assumptions: Vec<String>,
    warnings: Vec<String>,
}

impl MergedTrace {
    /// Prints what was recognized and assumed, and the warnings, to standard error. Returns the requests, and the same for a report.
    pub fn announced(self) -> (Prepared, TraceNotes) {
        let Self { trace, sources, warnings } = self;
        announce(&sources, &warnings);
        let assumptions = assumptions(&sources).into_iter().cloned().collect();
        (trace, TraceNotes { sources, assumptions, warnings })
    }
}

/// Returns the assumptions of some sources, each one once.
pub fn assumptions(sources: &[Source]) -> Vec<&String> {
    let mut seen = HashSet::new();
    sources.iter().flat_map(|source| &source.assumptions).filter(|sentence| seen.insert(*sentence)).collect()
}

/// Returns the names of some sources, or the first one and their number.
pub fn name_of(sources: &[Source]) -> String {
    match sources {
        [first, _, _, _, ..] => format!("{} and {} further files", first.name, sources.len() - 1),
        few => few.iter().map(|source| source.name.as_str()).collect::<Vec<_>>().join(", "),
    }
}

fn announce(sources: &[Source], warnings: &[String]) {
    for alike in sources.chunk_by(|a, b| a.recognized == b.recognized) {
        eprintln!("{}: {}", name_of(alike), alike[0].recognized);
    }
    assumptions(sources).into_iter().chain(warnings).for_each(|sentence| eprintln!("{sentence}"));
}

/// Collects the lines of all files.
struct Merger<'a> {
    args: &'a WorkloadArgs,
    tree: PrefixTree,
    /// Each workload with what its files have in common: the format of its logs or the path that the user has named, and whether they
    /// have times.
    timelines: Vec<((PathBuf, bool), Timeline)>,
    models: HashSet<u64>,
    /// The files of folders that are no traces, each with the reason.
    left_out: Vec<(String, anyhow::Error)>,
    progress: Progress,
    /// Lines that were read, and requests that were stored.
    lines: u64,
    stored: usize,
}

impl<'a> Merger<'a> {
    fn new(args: &'a WorkloadArgs) -> Self {
        Self {
            args,
            tree: PrefixTree::default(),
            timelines: Vec::new(),
            models: HashSet::new(),
            left_out: Vec::new(),
            progress: Progress::new("requests", None),
            lines: 0,
            stored: 0,
        }
    }

    /// Returns the number of requests to keep. At least one is needed, because it shows the size of a block.
    fn limit(&self) -> Option<usize> {
        self.args.limit.map(|limit| limit.max(1))
    }

    /// Adds a file or a folder of `--trace`.
    fn add_trace(&mut self, named: &Path) -> anyhow::Result<()> {
        let options = &self.args.options;
        let files = files_of(named).with_context(|| format!("trace {}", shown(named)))?;
        ensure!(!files.is_empty(), "trace {}: no request was found. The folder has no files with data", shown(named));
        for path in files {
            // A file of a recording is empty if the server had no lookup.
            let is_recorded = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("trace-"));
            match self.add_file(named, &path, |each| reader::read(&path, options, each)) {
                Ok(has_lines) if has_lines || is_recorded => {}
                Ok(_) => self.left_out.push((shown(&path), anyhow!("no request was found. The file is empty"))),
                Err(e) if e.is::<NoRequests>() && path != named => self.left_out.push((shown(&path), e)),
                Err(e) => return Err(e.context(format!("trace {}", shown(&path)))),
            }
        }
        Ok(())
    }

    fn add_description(&mut self, path: &Path, description: &Description, seed: u64) -> anyhow::Result<()> {
        let generate =
            |each: EachLine<'_>| description.lines(seed).try_for_each(each).map(|()| Some(FileFacts::default()));
        self.add_file(path, path, generate).map(drop)
    }

    /// Adds the lines that `read` passes on. `named`: the file or its folder, as the user has named it. Returns whether there were any.
    fn add_file(
        &mut self,
        named: &Path,
        path: &Path,
        read: impl FnOnce(EachLine<'_>) -> anyhow::Result<Option<FileFacts>>,
    ) -> anyhow::Result<bool> {
        let mut number = None;
        let facts = read(&mut |line| {
            let number = *number.get_or_insert_with(|| self.begin_file(named, path, &line));
            let timeline = &mut self.timelines[number].1;
            let before = timeline.requests.len();
            timeline.add(&mut self.tree, &line)?;
            self.stored += timeline.requests.len() - before;
            if self.models.len() < MAX_MODELS {
                self.models.extend(line.model);
            }
            ensure!(self.stored <= MAX_REQUESTS, "a workload can have at most {MAX_REQUESTS} requests: use --limit");
            self.lines += 1;
            self.progress.show(self.lines, || format!("read from {}", shown(path)));
            Ok(())
        })?;
        let Some((number, facts)) = number.zip(facts) else { return Ok(false) };
        self.timelines[number].1.end_file(&self.tree, facts);
        Ok(true)
    }

    /// Returns the number of the workload to which a file with this first line belongs.
    fn begin_file(&mut self, named: &Path, path: &Path, first: &Line) -> usize {
        let common =
            (if first.dialect.is_log { first.dialect.name.into() } else { named.to_owned() }, first.time.is_some());
        let is_part = first.dialect.is_log || named != path;
        let number = self.timelines.iter().position(|(own, _)| is_part && *own == common).unwrap_or_else(|| {
            self.timelines.push((common, Timeline::new(self.tree.new_root(), self.limit())));
            self.timelines.len() - 1
        });
        self.timelines[number].1.begin_file(shown(path), first);
        number
    }

    fn finish(mut self) -> anyhow::Result<MergedTree> {
        if self.timelines.is_empty() {
            let first = self.left_out.into_iter().next().map(|(name, why)| why.context(format!("trace {name}")));
            return Err(first.unwrap_or_else(|| anyhow!("no request was found. The recording is empty")));
        }
        self.tree.seal();
        let limit = self.limit();
        let (mut requests, mut sources, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        let (workloads, models) = (self.timelines.len(), self.models.len());
        for (number, (_, mut timeline)) in (0_u64..).zip(self.timelines) {
            sources.extend(timeline.finish(&mut self.tree, &self.args.options, &mut warnings)?);
            // Different workloads can have the same ids.
            let salt = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            requests.extend(timeline.requests.into_iter().map(|request| (salt, request)));
        }
        requests.sort_by(|(_, a), (_, b)| a.time.total_cmp(&b.time));
        requests.truncate(limit.unwrap_or(usize::MAX));
        let mut merged = MergedTree { tree: self.tree, requests, sources, warnings };
        merged.warn(workloads, models, &Vec::from_iter(self.left_out.into_iter().map(|(name, _)| name)));
        Ok(merged)
    }
}

/// All requests in the order of time, with their blocks still in the tree.
struct MergedTree {
    tree: PrefixTree,
    /// Each request with the number that sets the ids of its workload apart. That of the first workload is 0.
    requests: Vec<(u64, TreeRequest)>,
    sources: Vec<Source>,
    warnings: Vec<String>,
}

impl MergedTree {
    fn warn(&mut self, workloads: usize, models: usize, left_out: &[String]) {
        let gap_ms = self.requests.windows(2).map(|pair| pair[1].1.time - pair[0].1.time).fold(0.0, f64::max);
        let span_ms = self.requests.last().map_or(0.0, |(_, last)| last.time);
        let (mut tokens, mut hashed) = (0, 0);
        for (_, request) in &self.requests {
            let in_blocks = u64::from(self.tree.depth(request.last)) * u64::from(request.tokens_per_part);
            tokens += u64::from(request.info.input_tokens);
            hashed += in_blocks.min(u64::from(request.info.input_tokens));
        }
        let unhashed = 100.0 - 100.0 * share(hashed, tokens);
        let gap = humantime::format_duration(std::time::Duration::from_secs(gap_ms as u64 / 1000));
        let (named, others) = left_out.split_at(left_out.len().min(MAX_NAMED_FILES));
        let others = if others.is_empty() { String::new() } else { format!(" and {} further ones", others.len()) };
        let warnings = [
            (
                !named.is_empty(),
                format!("These files have no requests and were left out: {}{others}.", named.join(", ")),
            ),
            (
                gap_ms > MAX_REQUEST_MS.max(span_ms / 2.0),
                format!(
                    "Most of the time of the workload is one pause of {gap}, which lowers all numbers per day. Check its times."
                ),
            ),
            (
                models > 1,
                format!(
                    "The trace has requests for {models} or more models, and all count for one. Select the lines of one model."
                ),
            ),
            (
                unhashed > 25.0,
                format!(
                    "{unhashed:.0} % of the prompt tokens have no hash, and count as computed. Check the size of the blocks (--block-tokens)."
                ),
            ),
            (
                workloads > 1,
                format!(
                    "The {workloads} workloads run at the same time, and share no blocks. If files are parts of one, name their folder."
                ),
            ),
        ];
        self.warnings.extend(warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, warning)| warning));
    }

    /// Returns the smallest size of a block that is a multiple of all others, and with which all requests have at most
    /// `max_references` blocks. Warns if that is larger than some of them.
    fn block_tokens(&mut self, max_references: u64) -> anyhow::Result<u32> {
        let (requests, mut tokens) = (self.requests.iter().map(|(_, request)| request), 1);
        for own in requests.clone().map(|request| request.tokens_per_part) {
            let common = (tokens..=MAX_BLOCK_TOKENS).step_by(tokens as usize).find(|common| common.is_multiple_of(own));
            tokens = common.with_context(|| format!("blocks of {tokens} and of {own} tokens cannot be in one plan"))?;
        }
        let blocks = |request: &TreeRequest, tokens: u32| {
            self.tree.depth(request.last).div_ceil(tokens / request.tokens_per_part)
        };
        while requests.clone().map(|request| u64::from(blocks(request, tokens))).sum::<u64>() > max_references {
            tokens *= 2;
            ensure!(tokens <= MAX_BLOCK_TOKENS, "the workload has too many tokens for one plan: use --limit");
        }
        if requests.clone().any(|request| request.tokens_per_part < tokens) {
            self.warnings.push(format!(
                "The workload is simulated with larger blocks, of {tokens} tokens. So each request can miss that many more tokens."
            ));
        }
        Ok(tokens)
    }

    /// Returns a request in blocks of `tokens`. `keeps_ids`: its blocks have the ids of the trace, and not their numbers in the tree.
    fn request(&self, index: usize, tokens: u32, keeps_ids: bool) -> Request {
        let (salt, request) = &self.requests[index];
        let Owner::Session(session) = request.owner else { unreachable!("a timeline gives each request a session") };
        let id = |block| PrefixId(if keeps_ids { self.tree.id(block).0 ^ salt } else { u64::from(block) });
        Request {
            number: index as u64,
            at_ms: request.time as u64,
            session: SessionId(session ^ salt),
            info: request.info,
            blocks: self.tree.prompt(request.last, tokens / request.tokens_per_part, id),
        }
    }

    fn prepare(mut self, max_references: u64) -> anyhow::Result<MergedTrace> {
        let tokens = self.block_tokens(max_references)?;
        let requests = (0..self.requests.len()).map(|index| self.request(index, tokens, false)).collect();
        drop((self.tree, self.requests));
        Ok(MergedTrace { trace: Prepared::new(tokens, requests), sources: self.sources, warnings: self.warnings })
    }
}

impl WorkloadArgs {
    /// Whether a trace or a description is named.
    pub fn is_named(&self) -> bool {
        !self.trace.is_empty() || !self.workload.is_empty()
    }

    fn merge(&self) -> anyhow::Result<MergedTree> {
        ensure!(
            self.is_named(),
            "name a trace with --trace, or a description of the workload with --workload, such as `--workload chat`"
        );
        let mut merger = Merger::new(self);
        self.trace.iter().try_for_each(|named| merger.add_trace(named))?;
        for (seed, path) in (1..).zip(&self.workload) {
            let added =
                Description::read(path).and_then(|description| merger.add_description(path, &description, seed));
            added.with_context(|| format!("workload {}", shown(path)))?;
        }
        merger.finish()
    }

    /// Reads the traces and generates the described workloads, for a plan.
    ///
    /// # Errors
    /// A file cannot be read or has a wrong line, or the result would be too large.
    pub fn load(&self) -> anyhow::Result<MergedTrace> {
        ensure!(self.limit != Some(0), "--limit must be at least 1");
        self.load_within(MAX_REFERENCES)
    }

    /// Does what [`Self::load`] does, but enlarges the blocks only if all requests have more than `max_references` of them.
    pub fn load_within(&self, max_references: u64) -> anyhow::Result<MergedTrace> {
        let mut merged = self.merge()?;
        merged.requests.truncate(self.limit.unwrap_or(usize::MAX));
        merged.prepare(max_references)
    }

    /// Reads the workload for a replay, and prints what was recognized. The blocks of a request are listed only when it is due. They
    /// keep their ids, so that a server finds those that the replay of another part of the trace has stored.
    pub fn open(&self) -> anyhow::Result<Workload> {
        let mut merged = self.merge()?;
        merged.requests.retain(|(_, request)| merged.tree.depth(request.last) > 0);
        let tokens_per_part = merged.block_tokens(u64::MAX)?;
        let total = merged.requests.len().min(self.limit.unwrap_or(usize::MAX));
        announce(&merged.sources, &merged.warnings);
        let (name, assumptions) =
            (name_of(&merged.sources), assumptions(&merged.sources).into_iter().cloned().collect());
        let source = Source { name, tokens_per_part, assumptions, ..merged.sources[0].clone() };
        let requests = (0..total).map(move |index| merged.request(index, tokens_per_part, true));
        Ok(Workload { source, requests: Box::new(requests), total: total as u64 })
    }
}

/// Returns the trace of one description.
///
/// # Errors
/// The trace would be empty or too large.
pub fn generate(description: &Description) -> anyhow::Result<Prepared> {
    let args = WorkloadArgs::default();
    let mut merger = Merger::new(&args);
    merger.add_description(Path::new("the description"), description, 1)?;
    Ok(merger.finish()?.prepare(MAX_REFERENCES)?.trace)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns time, tokens and blocks of each request in these files, which are named one by one or by their folder.
    fn merged(files: &[&str], as_folder: bool) -> (u32, Vec<(u64, u32, Vec<u64>)>) {
        let folder = tempfile::tempdir().unwrap();
        let paths = Vec::from_iter((0..files.len()).map(|number| folder.path().join(number.to_string())));
        paths.iter().zip(files).for_each(|(path, text)| std::fs::write(path, text).unwrap());
        let named = if as_folder { vec![folder.path().into()] } else { paths };
        let trace = WorkloadArgs { trace: named, ..WorkloadArgs::default() }.load().unwrap().trace;
        let facts = |r: &Request| (r.at_ms, r.info.input_tokens, r.blocks.iter().map(|block| block.0).collect());
        (trace.tokens_per_part, trace.requests.iter().map(facts).collect())
    }

    #[test]
    fn the_files_of_a_folder_are_one_workload() {
        let days = [0, 86_400_000].map(|time| format!(r#"{{"timestamp":{time},"input_length":512,"hash_ids":[1]}}"#));
        assert_eq!(merged(&[&days[0], &days[1]], true).1, [(0, 512, vec![0]), (86_400_000, 512, vec![0])]);
    }

    #[test]
    fn a_log_of_vllm_continues_in_the_next_year() {
        let logs = ["12-31 23:59:59", "01-01 00:00:01"]
            .map(|time| format!("{time} details: prompt: '', prompt_token_ids: [1]"));
        assert_eq!(merged(&[&logs[0], &logs[1]], false).1, [(0, 1, vec![]), (2000, 1, vec![])]);
    }

    #[test]
    fn different_prompts_with_the_same_request_id_stay_different_requests() {
        let lines = [1, 2].map(|id| format!(r#"{{"unix_ms":{id},"request":7,"input_length":16,"hash_ids":[{id}]}}"#));
        assert_eq!(merged(&[&lines.join("\n")], false).1.len(), 2);
    }

    #[test]
    fn published_traces_start_together_share_nothing_and_get_one_size_of_blocks() {
        let small = r#"{"timestamp":100,"input_length":40,"block_size":16,"hash_ids":[1,2,3]}
                       {"timestamp":130,"input_length":64,"block_size":16,"hash_ids":[1,2,4,5]}"#;
        let large = r#"{"timestamp":7000,"input_length":64,"block_size":32,"hash_ids":[1,2]}"#;
        assert_eq!(
            merged(&[small, large], false),
            (32, vec![(0, 40, vec![0, 1]), (0, 64, vec![2, 3]), (30, 64, vec![0, 4])])
        );
    }

    #[test]
    fn recorded_files_share_clock_and_blocks_and_the_lines_of_a_request_are_one_prompt() {
        let first = r#"{"unix_ms":5000,"request":1,"input_length":16,"block_size":16,"hash_ids":[1]}
                       {"unix_ms":6000,"request":1,"input_length":32,"block_size":16,"hash_ids":[1,2]}"#;
        // This lookup leaves out the first block.
        let second = r#"{"unix_ms":9000,"request":2,"input_length":32,"block_size":16,"hash_ids":[2,3]}"#;
        assert_eq!(merged(&[first, second, ""], false), (16, vec![(0, 32, vec![0, 1]), (4000, 48, vec![0, 1, 2])]));
    }
}
