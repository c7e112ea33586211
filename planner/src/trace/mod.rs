//! Workloads: requests in the order of time, each with the blocks of its input. docs/reference/traces.md is the page for users.
//!
//! ```text
//! files ─> reader: json_rows, table_rows ─> row ─> dialect: cell, time, prompt ─┐
//!                  vllm_log ────────────────────────────────────────────────────┼─> line ─> timeline: tree, sessions, assumed ─> merge
//! description ──────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Every command reads its traces through [`merge::WorkloadArgs`]. [`description`] generates requests from distributions that a user
//! gives or that [`crate::characterise`] has fitted to a trace, and [`busy_hour`] does so for a number of users.
//! [`synthetic`] generates the fixed workload of `make run`.

mod assumed;
pub mod busy_hour;
mod cell;
pub mod description;
mod dialect;
pub(crate) mod files;
mod json_rows;
pub mod line;
pub mod merge;
mod options;
mod population;
pub mod prepared;
mod prompt;
mod reader;
mod row;
mod sessions;
pub mod synthetic;
mod table_rows;
mod time;
mod timeline;
mod tree;
mod turns;
mod vllm_log;

use kvkeep_core::RequestInfo;

use crate::blocks::PrefixId;

/// Id of a session. Its requests are served in order, and those of different sessions at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// One request to an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Number in the workload, from 0 on.
    pub number: u64,
    /// Time since the start of the workload, in milliseconds.
    pub at_ms: u64,
    /// The session.
    pub session: SessionId,
    /// Kind of the request, and the tokens of its input and output.
    pub info: RequestInfo,
    /// The input, with one id for each block, including a partly filled last one.
    pub blocks: Vec<PrefixId>,
}

/// Description of a workload, for the report.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Source {
    /// The name of a [`line::Dialect`], or `synthetic`.
    pub format: &'static str,
    /// Path of the file, or the seed. It is safe to print.
    pub name: String,
    /// Tokens per id.
    pub tokens_per_part: u32,
    /// Its format and units in words, such as "Mooncake as CSV, time in Unix seconds, blocks of 512 tokens".
    pub recognized: String,
    /// Sentences about what the file lacks, and what was assumed instead. Files of one workload can have the same ones.
    pub assumptions: Vec<String>,
}

/// A workload for a replay.
pub struct Workload {
    /// Its description.
    pub source: Source,
    /// Its requests.
    pub requests: Box<dyn Iterator<Item = Request> + Send>,
    /// Number of requests.
    pub total: u64,
}
