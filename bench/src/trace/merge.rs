//! Reads several traces into one trace in memory, with one size of blocks.
//!
//! The files of a folder, and all logs of one format, are parts of one workload, such as the days of a node or the nodes of a cluster:
//! they keep their times and share their blocks. Any other file is a workload of its own, which starts at time 0 and shares no block.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_core::RequestInfo;
use serde::Serialize;

use super::description::Description;
use super::line::{KVKEEP, Line, MAX_BLOCK_TOKENS, MAX_INPUT_TOKENS, Owner, VLLM};
use super::reader::{Lines, NO_REQUESTS, Sessions};
use super::{Request, SessionId, Source};
use crate::blocks::PrefixId;
use crate::measure::share;
use crate::policy::prepared::Prepared;
use crate::progress::Progress;

/// Maximum number of blocks in all requests, 8 bytes each. A larger trace gets larger blocks.
pub const MAX_REFERENCES: u64 = 1 << 24;
/// Maximum number of requests, about 200 bytes each.
pub const MAX_REQUESTS: usize = 1 << 23;
/// Maximum number of different blocks in the files, about 50 bytes each.
const MAX_BLOCKS: usize = 1 << 26;
/// Lines with the same request id belong to one request if they are at most this far apart, in milliseconds.
const MAX_REQUEST_MS: u64 = 3_600_000;
/// Size of a zstd stream without contents, at most.
const MAX_EMPTY_FILE_BYTES: u64 = 16;
/// A year in the log of vLLM, in milliseconds.
const YEAR_MS: u64 = 365 * 86_400_000;
/// Number of different models from which further ones are not counted.
const MAX_MODELS: usize = 100;

/// The workload.
#[derive(Args, Clone, Debug, Default, Serialize)]
pub struct WorkloadArgs {
    /// Read requests from these files or folders: Mooncake, Qwen-Bailian, logs of vLLM or LMCache, or a trace of `kvkeepd
    /// --record-dir`. The files of a folder are one workload, and several workloads run at the same time
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub trace: Vec<PathBuf>,
    /// Generate requests from these descriptions of workloads: TOML files, or the built-in chat, documents and agents
    #[arg(long, value_name = "FILE|NAME", num_args = 1..)]
    pub workload: Vec<PathBuf>,
    /// Set the tokens per hash for traces whose lines do not have this number [default: that of the format]
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_BLOCK_TOKENS)))]
    pub block_tokens: Option<u32>,
    /// Use only the first requests [default: all]
    #[arg(long, value_name = "REQUESTS")]
    pub limit: Option<std::num::NonZeroUsize>,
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

/// Number of a block in the tree.
type BlockNumber = u32;
/// The parent of the first block of a prompt.
const ROOT: BlockNumber = 0;

/// All different prefixes. A prompt is the way from one of its blocks to the root.
struct PrefixTree {
    /// Parent and depth of each block.
    blocks: Vec<(BlockNumber, u32)>,
    /// The blocks by their parent and their id. The first blocks of each workload have a parent of their own, with depth 0.
    children: HashMap<(BlockNumber, PrefixId), BlockNumber>,
    /// The blocks of recorded traces by their id.
    recorded: HashMap<PrefixId, BlockNumber>,
}

impl PrefixTree {
    fn new_root(&mut self) -> BlockNumber {
        self.blocks.push((ROOT, 0));
        self.blocks.len() as BlockNumber - 1
    }

    /// Adds the blocks of a line. Returns the last one, and the number of earlier blocks that the line has left out.
    fn add(&mut self, root: BlockNumber, line: &Line) -> (BlockNumber, u32) {
        // Some connectors look up only the end of a prompt. Its start is known if the first block has appeared before.
        let known = line.blocks.first().filter(|_| line.dialect == KVKEEP).and_then(|first| self.recorded.get(first));
        let mut last = known.map_or(root, |block| self.blocks[*block as usize].0);
        let left_out = self.depth(last);
        for id in &line.blocks {
            last = *self.children.entry((last, *id)).or_insert_with(|| {
                self.blocks.push((last, self.blocks[last as usize].1 + 1));
                let block = self.blocks.len() as BlockNumber - 1;
                if line.dialect == KVKEEP {
                    self.recorded.insert(*id, block);
                }
                block
            });
        }
        (last, left_out)
    }

    fn depth(&self, block: BlockNumber) -> u32 {
        self.blocks[block as usize].1
    }

    /// Returns a block and all blocks before it, the last one first.
    fn upwards(&self, last: BlockNumber) -> impl Iterator<Item = BlockNumber> {
        let parents = std::iter::successors(Some(last), |block| Some(self.blocks[*block as usize].0));
        parents.take_while(|block| self.depth(*block) > 0)
    }

    /// Returns the prompt that ends with a block, in blocks that are `factor` times as large.
    fn prompt(&self, last: BlockNumber, factor: u32) -> Vec<PrefixId> {
        let ends = self.upwards(last).filter(|block| *block == last || self.depth(*block).is_multiple_of(factor));
        let mut prompt: Vec<_> = ends.map(|block| PrefixId(u64::from(block))).collect();
        prompt.reverse();
        prompt
    }
}

/// A request whose blocks are in the tree.
struct TreeRequest {
    /// Number of its workload.
    workload: usize,
    at_ms: u64,
    session: SessionId,
    info: RequestInfo,
    last: BlockNumber,
    tokens_per_part: u32,
}

/// The state of all files that share their blocks and their clock.
#[derive(Default)]
struct WorkloadState {
    /// The format of its logs, or the file or folder that the user has named.
    name: PathBuf,
    root: BlockNumber,
    sessions: Sessions,
    /// The earliest and the latest time.
    times_ms: Option<(u64, u64)>,
    /// For each request id, the index of its request and the id of its last block.
    by_id: HashMap<u64, (usize, PrefixId)>,
}

struct Merger {
    tree: PrefixTree,
    workloads: Vec<WorkloadState>,
    requests: Vec<TreeRequest>,
    sources: Vec<Source>,
    models: HashSet<PrefixId>,
    progress: Progress,
}

impl Merger {
    fn new() -> Self {
        Self {
            tree: PrefixTree { blocks: vec![(ROOT, 0)], children: HashMap::new(), recorded: HashMap::new() },
            workloads: Vec::new(),
            requests: Vec::new(),
            sources: Vec::new(),
            models: HashSet::new(),
            progress: Progress::new("requests", None),
        }
    }

    /// Adds the lines of a file. `named`: the file or its folder, as the user has named it. Returns whether there were any.
    fn add_file(
        &mut self,
        named: &Path,
        path: &Path,
        lines: impl Iterator<Item = anyhow::Result<Line>>,
    ) -> anyhow::Result<bool> {
        let mut workload = None;
        for line in lines {
            let line = line?;
            let workload = *workload.get_or_insert_with(|| self.begin_file(named, path, &line));
            self.add_line(workload, &line);
            ensure!(
                self.requests.len() <= MAX_REQUESTS && self.tree.blocks.len() <= MAX_BLOCKS,
                "a plan can have at most {MAX_REQUESTS} requests and {MAX_BLOCKS} different blocks: use a shorter workload"
            );
            self.progress.show(self.requests.len() as u64, || format!("read from {}", path.display()));
        }
        Ok(workload.is_some())
    }

    /// Returns the number of the workload to which a file with this first line belongs.
    fn begin_file(&mut self, named: &Path, path: &Path, first: &Line) -> usize {
        let (format, tokens_per_part) = (first.dialect.name, first.tokens_per_part);
        self.sources.push(Source { format, name: path.display().to_string(), tokens_per_part });
        let name = if first.dialect.is_log { format.into() } else { named.to_owned() };
        let is_part = first.dialect.is_log || named != path;
        self.workloads.iter().position(|workload| is_part && workload.name == name).unwrap_or_else(|| {
            self.workloads.push(WorkloadState { name, root: self.tree.new_root(), ..WorkloadState::default() });
            self.workloads.len() - 1
        })
    }

    fn add_line(&mut self, workload: usize, line: &Line) {
        let state = &mut self.workloads[workload];
        let (earliest, latest) = state.times_ms.unwrap_or((line.at_ms, line.at_ms));
        // The log of vLLM has no year. A time that is much earlier than those before it is in the next one.
        let at_ms = line.at_ms + if line.dialect == VLLM && line.at_ms + YEAR_MS / 2 < latest { YEAR_MS } else { 0 };
        state.times_ms = Some((earliest.min(at_ms), latest.max(at_ms)));
        if self.models.len() < MAX_MODELS {
            self.models.extend(line.model);
        }
        let (last, left_out) = self.tree.add(state.root, line);
        let (mut info, tokens_per_part) = (line.info, line.tokens_per_part);
        info.input_tokens =
            left_out.saturating_mul(tokens_per_part).saturating_add(info.input_tokens).min(MAX_INPUT_TOKENS);
        if let (true, Owner::Session(id)) = (line.dialect == KVKEEP, line.owner) {
            // The node has received the id of the session, so its policy has used it.
            info.session = id.max(1);
        }
        let request = TreeRequest { workload, at_ms, session: state.sessions.of(line), info, last, tokens_per_part };
        let Some((id, last_id)) = line.request.zip(line.blocks.last()) else { return self.requests.push(request) };
        // The lines of a request are one prompt: the longest one, at the time of the first one. Clients can use an id again, so one line
        // must also have the end of the other.
        if let Some((index, earlier_id)) = state.by_id.get_mut(&id)
            && let earlier = &mut self.requests[*index]
            && earlier.at_ms.abs_diff(at_ms) <= MAX_REQUEST_MS
        {
            if self.tree.upwards(earlier.last).any(|block| block == last) {
                return;
            }
            if line.blocks.contains(earlier_id) || self.tree.upwards(last).any(|block| block == earlier.last) {
                (*earlier, *earlier_id) = (TreeRequest { at_ms: earlier.at_ms, ..request }, *last_id);
                return;
            }
        }
        state.by_id.insert(id, (self.requests.len(), *last_id));
        self.requests.push(request);
    }

    fn finish(mut self, limit: usize) -> anyhow::Result<MergedTrace> {
        ensure!(!self.requests.is_empty(), NO_REQUESTS);
        for request in &mut self.requests {
            request.at_ms -= self.workloads[request.workload].times_ms.map_or(0, |(earliest, _)| earliest);
        }
        self.requests.sort_by_key(|request| request.at_ms);
        self.requests.truncate(limit);
        let tokens = self.block_tokens()?;
        // Sessions of different workloads can have the same id.
        let mut sessions = HashMap::new();
        let requests = self.requests.iter().zip(0..).map(|(request, number)| {
            let next = SessionId(sessions.len() as u64);
            let session = *sessions.entry((request.workload, request.session)).or_insert(next);
            let blocks = self.tree.prompt(request.last, tokens / request.tokens_per_part);
            Request { number, at_ms: request.at_ms, session, info: request.info, blocks }
        });
        let trace = Prepared::new(tokens, requests.collect());
        Ok(MergedTrace { warnings: self.warnings(&trace), trace, sources: self.sources })
    }

    fn warnings(&self, trace: &Prepared) -> Vec<String> {
        let (workloads, models, tokens) = (self.workloads.len(), self.models.len(), trace.tokens_per_part);
        let gap_ms = trace.requests.windows(2).map(|pair| pair[1].at_ms - pair[0].at_ms).max().unwrap_or(0);
        let hashed = trace.requests.iter().map(|request| trace.tokens(request, request.blocks.len())).sum();
        let unhashed = 100.0 - 100.0 * share(hashed, trace.input_tokens);
        let gap = humantime::format_duration(std::time::Duration::from_secs(gap_ms / 1000));
        let warnings = [
            (
                gap_ms > MAX_REQUEST_MS.max(trace.span_ms() / 2),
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
            (
                self.requests.iter().any(|request| request.tokens_per_part < tokens),
                format!(
                    "The workload is simulated with larger blocks, of {tokens} tokens. So each request can miss that many more tokens."
                ),
            ),
        ];
        warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, warning)| warning).collect()
    }

    /// Returns the smallest size of a block that is a multiple of all others, and with which the trace fits into memory.
    fn block_tokens(&self) -> anyhow::Result<u32> {
        let mut tokens = 1;
        for own in self.requests.iter().map(|request| request.tokens_per_part) {
            let common = (tokens..=MAX_BLOCK_TOKENS).step_by(tokens as usize).find(|common| common.is_multiple_of(own));
            tokens = common.with_context(|| format!("blocks of {tokens} and of {own} tokens cannot be in one plan"))?;
        }
        let blocks = |request: &TreeRequest, tokens: u32| {
            self.tree.depth(request.last).div_ceil(tokens / request.tokens_per_part)
        };
        while self.requests.iter().map(|request| u64::from(blocks(request, tokens))).sum::<u64>() > MAX_REFERENCES {
            tokens *= 2;
            ensure!(tokens <= MAX_BLOCK_TOKENS, "the workload has too many tokens for one plan: use --limit");
        }
        Ok(tokens)
    }
}

impl WorkloadArgs {
    /// Reads the traces and generates the described workloads.
    ///
    /// # Errors
    /// A file cannot be read or has a wrong line, or the result would be too large.
    pub fn load(&self) -> anyhow::Result<MergedTrace> {
        ensure!(
            !self.trace.is_empty() || !self.workload.is_empty(),
            "name a trace with --trace, or a description of the workload with --workload, such as `--workload chat`"
        );
        let mut merger = Merger::new();
        for named in &self.trace {
            for path in files_of(named).with_context(|| format!("trace {}", named.display()))? {
                let lines = Lines::open(&path, self.block_tokens)?;
                let has_lines =
                    merger.add_file(named, &path, lines).with_context(|| format!("trace {}", path.display()))?;
                // A file of a recording has no lines if the server had no lookup.
                ensure!(
                    has_lines || path.metadata()?.len() <= MAX_EMPTY_FILE_BYTES,
                    "trace {}: {NO_REQUESTS}",
                    path.display()
                );
            }
        }
        for (seed, path) in (1..).zip(&self.workload) {
            let added = Description::read(path)
                .and_then(|description| merger.add_file(path, path, description.lines(seed).map(Ok)));
            added.with_context(|| format!("workload {}", path.display()))?;
        }
        merger.finish(self.limit.map_or(usize::MAX, usize::from))
    }
}

/// Returns the trace of one description.
///
/// # Errors
/// The trace would be empty or too large.
pub fn generate(description: &Description) -> anyhow::Result<Prepared> {
    let (mut merger, name) = (Merger::new(), Path::new("the description"));
    merger.add_file(name, name, description.lines(1).map(Ok))?;
    Ok(merger.finish(usize::MAX)?.trace)
}

/// Returns the files of a folder in the order of their names, or the file itself.
fn files_of(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = std::fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| file.is_file());
    files.sort();
    Ok(files)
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
