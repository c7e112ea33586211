//! `plan`: predicts what KVKeep does for a workload and what it costs. docs/planning.md is the page for users.
//!
//! ```text
//! traces, descriptions ─> trace::merge ─┐
//!                                       ├─> simulator: growth ─> hits ─> timing ─> figures ─> search, variations ─> advice ─> json, html
//! model, hardware, --set ─> settings ───┘
//! ```
//!
//! [`hits`] replays the requests through the directory and the eviction policy of `kvkeepd`, and [`timing`] through queues. [`figures`]
//! computes all other numbers in a [`sheet`], which keeps their formulas. [`journal`] stores results, so that a run can continue.
//! [`validate`] compares a simulation with real nodes.

pub mod advice;
pub mod figures;
pub mod growth;
pub mod hits;
pub mod html;
pub mod journal;
pub mod json;
pub mod models;
pub mod search;
pub mod settings;
pub mod sheet;
pub mod simulator;
pub mod timing;
pub mod units;
pub mod validate;
pub mod variations;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_core::PolicyKind;

use self::figures::Evaluation;
use self::journal::Journal;
use self::search::{Goals, SearchResult, Sweep};
use self::settings::{Assignment, Fallback, Setting, Setup};
use self::simulator::Simulator;
use self::variations::Variations;
use crate::compare::write_json;

use crate::parallel;
use crate::policy::hints::Hints;
use crate::policy::sampling::SampleRate;
use crate::replay::report::row;
use crate::trace::Source;
use crate::trace::merge::{MergedTrace, WorkloadArgs};

/// The model, the hardware and the policy.
#[derive(Args, Clone, Debug)]
pub struct SetupArgs {
    /// Plan for this model, such as llama-3.3-70b or deepseek-v3.2. `plan --list` shows all
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Read settings from this file (TOML), such as `nvme.read = "7GB/s"`
    #[arg(long, value_name = "FILE")]
    hardware: Option<PathBuf>,
    /// Set a size, a speed or a price, such as dram=256G, nodes=4 or gpu.price=3. `plan --list` shows all settings
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<Assignment>,
    /// Use this eviction policy in the nodes: sage or lru
    #[arg(long, default_value = "sage")]
    policy: PolicyKind,
    /// Add hints of clients to the requests, such as end,due:2. `kvkeep-bench policy --help` explains them
    #[arg(long, default_value = "none")]
    hints: Hints,
}

impl SetupArgs {
    /// Returns the defaults, overridden by the model, the file and the flags, in this order.
    fn setup(&self) -> anyhow::Result<Setup> {
        let mut setup = Setup::default();
        if let Some(name) = &self.model {
            models::set(&mut setup, name)?;
        }
        if let Some(path) = &self.hardware {
            setup.read(path)?;
        }
        self.set.iter().for_each(|Assignment(setting, value)| setup.set(*setting, *value, "--set"));
        Ok(setup)
    }
}

/// Flags of `kvkeep-bench plan`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Example:\n  kvkeep-bench plan --workload chat --limit 5000 --model llama-3.3-70b --report plan.html"
)]
pub struct PlanCommand {
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    setup: SetupArgs,
    /// Try these values of a setting: dram=64G..2T doubles, dram=64G..2T:20 has 20 steps, nodes=1,2,3 lists them. Several sweeps are
    /// combined [default: dram=32G..1T and nvme=0,1T,4T,16T,64T, unless they are set]
    #[arg(long, value_name = "NAME=VALUES")]
    sweep: Vec<Sweep>,
    #[command(flatten)]
    goals: Goals,
    /// Estimate the curve of the hit rate from this share of the blocks, such as 1% [default: by the size of the workload]
    #[arg(long, value_name = "SHARE")]
    sample: Option<SampleRate>,
    /// Write the report to this file as HTML. If the run is interrupted, the same command continues it
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Write all numbers to this file as JSON. `-` is standard output. `kvkeepd --plan` reads it
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// List the models and the settings, and plan nothing
    #[arg(long, exclusive = true)]
    list: bool,
}

/// The complete result.
pub struct Plan {
    /// The files of the workload.
    pub sources: Vec<Source>,
    /// Tokens of a simulated block.
    pub block_tokens: u32,
    /// Sentences about the workload that a user must notice.
    pub warnings: Vec<String>,
    /// The name of the model.
    pub model: Option<String>,
    /// The eviction policy.
    pub policy: PolicyKind,
    /// Whether hints were added.
    pub has_hints: bool,
    /// The goals of the search.
    pub goals: Goals,
    /// All setups that were tried.
    pub search: SearchResult,
    /// The results around the best one.
    pub variations: Variations,
}

impl Plan {
    /// Returns the best setup.
    pub fn chosen(&self) -> &Evaluation {
        &self.search.tried[self.search.best]
    }
}

/// Runs `kvkeep-bench plan`.
pub async fn command(command: PlanCommand) -> anyhow::Result<bool> {
    if command.list {
        print!("{}", list()?);
        return Ok(true);
    }
    parallel::detached(move || run(&command)).await.map(|()| true)
}

fn run(command: &PlanCommand) -> anyhow::Result<()> {
    let given = command.setup.setup()?;
    let journal = match outputs(command)?.first() {
        Some(first) => Journal::open(&first.with_added_extension("partial"))?,
        None => Journal::default(),
    };
    let MergedTrace { trace, sources, warnings } = command.workload.load()?;
    let block_tokens = trace.tokens_per_part;
    let SetupArgs { model, policy, hints, .. } = command.setup.clone();
    let simulator = Simulator::new(trace, policy, hints, journal);

    let search = search::run(&simulator, &given, &command.sweep, command.goals)?;
    let chosen = &search.tried[search.best].setup;
    let given = search.swept.iter().fold(given, |given, setting| given.with(*setting, chosen[*setting]));
    let variations = Variations::of(&simulator, &given, chosen, command.sample)?;
    let (has_hints, goals) = (hints != Hints::default(), command.goals);
    let plan = Plan { sources, block_tokens, warnings, model, policy, has_hints, goals, search, variations };

    write_json(&json::of(&plan), command.json.as_deref())?;
    let mut text = summary(&plan);
    if let Some(path) = &command.report {
        std::fs::write(path, html::of(&plan)).with_context(|| format!("cannot write {}", path.display()))?;
        text += &format!("\nThe report is in {}\n", path.display());
    }
    simulator.journal.lock().finish();
    if command.json.as_deref() == Some(Path::new("-")) {
        eprint!("{text}")
    } else {
        print!("{text}")
    }
    Ok(())
}

/// Returns the files to write. They are checked now, and not after minutes of work.
fn outputs(command: &PlanCommand) -> anyhow::Result<Vec<PathBuf>> {
    let inputs = command.workload.trace.iter().chain(&command.workload.workload).chain(&command.setup.hardware);
    let (inputs, mut outputs) = (Vec::from_iter(inputs.filter_map(|path| path.canonicalize().ok())), Vec::new());
    for path in [&command.report, &command.json].into_iter().flatten().filter(|path| *path != Path::new("-")) {
        let absolute = std::path::absolute(path)?;
        let in_folder = || Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?));
        let file = absolute.canonicalize().ok().or_else(in_folder).filter(|file| !file.is_dir());
        let file =
            file.with_context(|| format!("cannot write {}: name a file in a folder that exists", path.display()))?;
        let is_used = inputs.iter().chain(&outputs).any(|other| file.starts_with(other));
        ensure!(
            !is_used,
            "{} is also an input or another output, or is in the folder of a trace: name another file",
            path.display()
        );
        outputs.push(file);
    }
    Ok(outputs)
}

/// Returns the text for the terminal.
fn summary(plan: &Plan) -> String {
    let sheet = &plan.chosen().sheet;
    let mut text =
        format!("{}\n\n{}", advice::answer(plan), row("", format!("{:>14}{:>14}", "without KVKeep", "with KVKeep")));
    for (label, name) in html::COMPARED {
        text += &row(label, format!("{:>14}{:>14}", sheet.show(&format!("without.{name}")), sheet.show(name)));
    }
    text.push('\n');
    for (subject, sentence) in advice::assumptions(plan) {
        text += &format!("{subject}: {sentence}\n");
    }
    text.push('\n');
    text + &advice::findings(plan).iter().map(|finding| format!("- {finding}\n")).collect::<String>()
}

/// Returns the text of `--list`.
fn list() -> anyhow::Result<String> {
    let mut text = format!("{:<26}{:>14}{:>20}{:>12}\n", "MODEL", "KV PER TOKEN", "ACTIVE PARAMETERS", "WEIGHTS");
    for name in models::table().keys() {
        let mut setup = Setup::default();
        models::set(&mut setup, name)?;
        let [token, parameters, weights] = [Setting::TokenBytes, Setting::ActiveParameters, Setting::WeightBytes]
            .map(|s| s.info().unit.show(setup[s]));
        text += &format!("{name:<26}{token:>14}{parameters:>20}{weights:>12}\n");
    }
    text += &format!("\n{:<26}{:<12}MEANING\n", "SETTING", "DEFAULT");
    for info in Setting::ALL.iter().map(|setting| setting.info()) {
        text += &match info.fallback {
            Fallback::Value(value) => format!("{:<26}{value:<12}{}\n", info.name, info.meaning),
            Fallback::Derived(how) => format!("{:<26}{:<12}{} Default: {how}.\n", info.name, "derived", info.meaning),
        };
    }
    Ok(text)
}
