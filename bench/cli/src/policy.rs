//! `policy`: the token hits of eviction policies for a trace, compared with the best possible result.
//!
//! The token hit ratio is the tokens of the longest cached prefixes, divided by all input tokens, with an empty
//! cache at the start. M is the mean of a policy's token hits divided by Belady's, for capacities of 1, 2, 5, 10 and 20 % of
//! the different blocks.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::ensure;
use clap::Args;
use kvkeep_core::PolicyKind;
use kvkeep_planner::policy::cache::Capacity;
use kvkeep_planner::policy::hints::Hints;
use kvkeep_planner::policy::sampling::SampleRate;
use kvkeep_planner::policy::simulate::{prefill_us, simulate};
use kvkeep_planner::policy::{belady, hints, sampling};
use kvkeep_planner::trace::prepared::Prepared;
use serde::Serialize;

use crate::compare::Report;
use crate::measure::{Sample, share};
use crate::parallel;
use crate::progress::Progress;
use crate::trace::merge::WorkloadArgs;

/// Capacities that count for M, in percent of the different blocks.
const SCORED: [f64; 5] = [1.0, 2.0, 5.0, 10.0, 20.0];
/// Maximum number of blocks in all requests, 8 bytes each. A larger trace gets larger blocks.
const MAX_REFERENCES: u64 = 1 << 28;

/// The trace and the hints in its requests.
#[derive(Args, Clone, Debug, Serialize)]
pub struct TraceArgs {
    #[command(flatten)]
    #[serde(flatten)]
    workload: WorkloadArgs,
    /// Hints in the requests, separated by commas. end: the last request of a session says so; due:FACTOR: the time of the next
    /// request, with an error of up to this factor; always:SECONDS: the same time in all other requests; half: only half of the
    /// sessions have hints; false-ends:N%: share of wrong ends; unnamed: no session ids
    #[arg(long, default_value = "none")]
    hints: Hints,
    /// Seed for the errors in the hints
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long)]
    pub json: Option<PathBuf>,
}

/// Flags of `kvkeep-bench policy`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct PolicyCommand {
    #[command(flatten)]
    trace: TraceArgs,
    /// Policies, separated by commas: sage, lru, sage-cost (sage with a declared cost of prefill), belady (the best possible)
    #[arg(long, value_delimiter = ',', default_value = "sage,lru,belady")]
    policies: Vec<String>,
    /// Capacities in percent of the different blocks, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1,2,5,10,20,50")]
    capacities: Vec<f64>,
    /// Also estimate the token hits from this share of the blocks, such as 5%, and show the difference
    #[arg(long, value_name = "SHARE")]
    sample: Option<SampleRate>,
}

/// Returns a policy of a node, and whether the layout declares the cost of prefill. `None`: Belady.
fn policy(name: &str) -> anyhow::Result<Option<(PolicyKind, bool)>> {
    match name {
        "belady" => Ok(None),
        "sage-cost" => Ok(Some((PolicyKind::Sage, true))),
        _ => {
            let kind = name.parse().map_err(|e| anyhow::anyhow!("--policies: {e}, sage-cost and belady"))?;
            Ok(Some((kind, false)))
        }
    }
}

impl TraceArgs {
    /// Reads the trace into memory, adds the hints, and describes it in the report.
    pub fn prepare(&self, report: &mut Report) -> anyhow::Result<Prepared> {
        // Scripts pass `--limit 0` for all requests of a generated workload.
        let limit = self.workload.limit.filter(|limit| *limit > 0 || !self.workload.trace.is_empty());
        let mut workload = self.workload.clone();
        workload.limit = limit;
        let (mut trace, notes) = workload.load_within(MAX_REFERENCES)?.announced();
        report.trace = Some(notes);
        if self.hints != Hints::default() {
            hints::give(&mut trace, self.hints, self.seed);
        }
        let counts =
            [("requests", trace.requests.len()), ("unique blocks", trace.unique), ("references", trace.references())];
        report.figures.extend(counts.map(|(name, count)| (name.to_owned(), count as f64)));
        Ok(trace)
    }
}

/// Runs `kvkeep-bench policy`.
pub async fn command(command: PolicyCommand) -> anyhow::Result<bool> {
    let json = command.trace.json.clone();
    let report = parallel::detached(move || measure(&command)).await?;
    report.finish(json.as_deref())?;
    Ok(true)
}

/// Makes the measurement.
///
/// # Errors
/// The trace cannot be read, a flag is wrong, or a replay failed.
pub fn measure(command: &PolicyCommand) -> anyhow::Result<Report> {
    for capacity in &command.capacities {
        ensure!(
            (0.0..=100.0).contains(capacity) && *capacity > 0.0,
            "--capacities must be more than 0 and at most 100"
        );
    }
    let policies = command.policies.iter().map(|name| policy(name)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut report = Report::new("policy", command)?;
    let trace = command.trace.prepare(&mut report)?;
    let requests = trace.requests.len() as u64;
    let ticking = |who: String| {
        let (mut progress, mut done) = (Progress::new("requests", Some(requests)), 0);
        move || {
            done += 1;
            progress.show(done, || who.clone());
        }
    };
    // Belady is always computed, because the others are compared with it.
    let best = |percent: &f64| {
        let began = Instant::now();
        let hits = belady::replay(&trace, trace.blocks(*percent), &mut ticking(format!("belady at {percent} %")));
        (hits, began.elapsed())
    };
    let best: Vec<_> = command.capacities.iter().map(best).collect();
    for (policy, contestant) in policies.iter().zip(&command.policies) {
        let mut scored = Vec::new();
        let mut estimates = Vec::new();
        if let (Some(rate), Some((kind, false))) = (command.sample, policy) {
            let (began, blocks) = (Instant::now(), Vec::from_iter(command.capacities.iter().map(|p| trace.blocks(*p))));
            estimates = sampling::curve(&trace, *kind, &blocks, rate)?;
            report.figures.insert(format!("seconds for all samples of {contestant}"), began.elapsed().as_secs_f64());
        }
        for (number, (percent, (best, best_took))) in command.capacities.iter().zip(&best).enumerate() {
            let (name, mut sample) = (format!("{contestant} at {percent} %"), Sample::new());
            let (mut hits, mut took) = (*best, *best_took);
            if let Some((kind, declared)) = policy {
                let (began, capacity) = (Instant::now(), Capacity { dram: trace.blocks(*percent), nvme: None });
                let found = simulate(&trace, *kind, *declared, capacity, &mut ticking(name.clone()))?;
                (hits, took) = (found.tokens(), began.elapsed());
                sample.insert("prefill_saved_pct", share(found.saved_us, prefill_us(&trace)) * 100.0);
            }
            let of_belady = if *best == 0 { 100.0 } else { share(hits, *best) * 100.0 };
            if SCORED.contains(percent) {
                scored.push(of_belady);
            }
            sample.insert("token_hit_pct", share(hits, trace.input_tokens) * 100.0);
            sample.extend([("of_belady_pct", of_belady), ("seconds", took.as_secs_f64())]);
            if let Some(estimate) = estimates.get(number) {
                let difference = (estimate.hit_rate - share(hits, trace.input_tokens)) * 100.0;
                sample.extend([("sampled_less_full", difference), ("stated_error", estimate.error * 100.0)]);
            }
            report.add(name, sample);
        }
        if !scored.is_empty() {
            report.figures.insert(format!("M of {contestant}"), scored.iter().sum::<f64>() / scored.len() as f64);
        }
    }
    Ok(report)
}
