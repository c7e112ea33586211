//! `plan`: predicts what KVKeep does for a workload and what it costs. docs/getting-started/planning.md is the page for users.
//!
//! ```text
//! traces, descriptions ─> trace::merge ─┐
//!                                       ├─> simulator: growth ─> hits ─> timing ─> figures ─> search, variations ─> answer ─> json, html
//! model, hardware, --set ─> settings ───┘
//! ```
//!
//! [`hits`] replays the requests through the directory and the eviction policy of `kvkeepd`, and [`timing`] through queues and an
//! [`engine`]. [`kv_cache`] finds the stored bytes of a token. [`figures`] computes all other numbers in a [`sheet`], which keeps their
//! formulas. Each setup is also simulated with GPU memory only, and with vLLM's own [`offloading`]. [`journal`] stores results,
//! so that a run can continue. For a number of users, only a [`host_sample`] is simulated.

pub mod advice;
pub mod answer;
pub mod archive;
pub mod charts;
pub mod conversations;
mod countdown;
mod daily_users;
pub mod disk_rule;
pub mod engine;
mod engine_lru;
pub mod figures;
pub mod growth;
pub mod hardware;
pub mod hits;
pub mod host_sample;
pub mod html;
pub mod journal;
pub mod json;
pub mod kv_cache;
pub mod models;
pub mod offloading;
pub mod search;
pub mod settings;
pub mod sheet;
pub mod simulator;
pub mod timing;
pub mod units;
mod users;
pub mod variations;

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_core::PolicyKind;
use kvkeep_input::{printable, printable_lines};

use self::daily_users::DailyUsersArgs;
use self::figures::{Evaluation, Side};
use self::journal::Journal;
use self::models::sizes::Model;
use self::search::{Goals, SearchResult, Sweep};
use self::settings::{Assignment, Fallback, Setting, Setup};
use self::simulator::{Simulator, Traffic};
use self::variations::Variations;
use crate::parallel;
use crate::policy::hints::Hints;
use crate::policy::sampling::SampleRate;
use crate::report::write_json;
use crate::trace::Source;
use crate::trace::busy_hour::BusyHour;
use crate::trace::merge::{MergedTrace, WorkloadArgs};

const SETUP: &str = "Model and hardware";
const SEARCH: &str = "Search and goals";
const OUTPUT: &str = "Output";

/// The model, the hardware and the policy.
#[derive(Args, Clone, Debug)]
pub struct SetupArgs {
    /// Plan for this model: a config.json, its folder, OWNER/NAME on the Hugging Face hub, or a name from `plan --list`, such as
    /// llama-3.3-70b
    #[arg(long, value_name = "MODEL", help_heading = SETUP)]
    model: Option<String>,
    /// Read settings from this file (TOML), such as `nvme.read = "7GB/s"`
    #[arg(long, value_name = "FILE", help_heading = SETUP)]
    hardware: Option<PathBuf>,
    /// Set a size, a speed or a price, such as dram=256G, nodes=4 or gpu.price=3. `plan --list` shows all settings
    #[arg(long, value_name = "NAME=VALUE", help_heading = SETUP)]
    set: Vec<Assignment>,
    /// Use this eviction policy in the nodes: sage or lru
    #[arg(long, default_value = "sage", help_heading = SETUP)]
    pub policy: PolicyKind,
    /// Add hints of clients to the requests, such as end,due:2. `kvkeep-bench policy --help` explains them
    #[arg(long, default_value = "none", help_heading = SETUP)]
    pub hints: Hints,
}

impl SetupArgs {
    /// Returns the defaults, overridden by the model, the file and the flags, in this order. Also returns the model.
    fn read(&self) -> anyhow::Result<(Setup, Option<Model>)> {
        let model = self.model.as_deref().map(models::find).transpose()?;
        let mut setup = model.as_ref().map(Model::setup).unwrap_or_default();
        if let Some(path) = &self.hardware {
            setup.set_all(&hardware::read(path)?, &printable(&path.display().to_string()));
        }
        setup.set_all(&self.set, "--set");
        if let Some(Model { origin, assumptions, .. }) = &model {
            ensure!(
                setup.has(Setting::ActiveParameters),
                "{origin}: {} Add --set model.active_parameters=8B, with the number of your model (docs/reference/planning-settings.md)",
                assumptions.last().map_or("", String::as_str)
            );
        }
        Ok((setup, model))
    }

    /// Returns the settings, and prints the doubts about them.
    pub fn setup(&self) -> anyhow::Result<Setup> {
        let (setup, model) = self.read()?;
        doubts(&setup, model.as_ref()).for_each(|doubt| eprintln!("{doubt}"));
        Ok(setup)
    }
}

/// Questions the unusual values among those that the user has written, and the unknown fields of the model.
fn doubts(given: &Setup, model: Option<&Model>) -> impl Iterator<Item = String> {
    let is_written = move |setting: &&Setting| {
        given.has(**setting) && model.is_none_or(|model| given.origin(**setting) != model.origin)
    };
    let unknown =
        model.filter(|model| !model.unknown_fields.is_empty()).map(|Model { origin, unknown_fields, .. }| {
            let fields = unknown_fields.join(", ");
            format!(
                "{origin} has fields about sizes that the planner does not know: {fields}. Check the settings model.*."
            )
        });
    let of_model = unknown.into_iter().chain(model.and_then(|model| model.warning.clone()));
    Setting::ALL.iter().filter(is_written).filter_map(|setting| setting.doubt(given[*setting])).chain(of_model)
}

/// Flags of `kvkeep-bench plan`.
#[derive(Args, Clone, Debug)]
#[command(after_help = kvkeep_help::examples(&[
    "# A first plan, for the daily users of a chat",
    "kvkeep-bench plan --model llama-3.3-70b --users 100000 --report plan.html",
    "# Your traffic, model and hardware",
    "kvkeep-bench plan --trace logs/ --model /models/Qwen3-32B --set engines=4 \\",
    "  --set gpu.price=3.20 --set link.rate=200Gb/s",
    "# The cheapest setup that meets two goals",
    "kvkeep-bench plan --trace requests.csv --model openai/gpt-oss-120b --sweep engines=2..16 \\",
    "  --min-hit-rate 60% --max-ttft-p95 2s",
]))]
pub struct PlanCommand {
    #[command(flatten, next_help_heading = "Users")]
    users: DailyUsersArgs,
    #[command(flatten, next_help_heading = "Workload")]
    workload: WorkloadArgs,
    #[command(flatten)]
    setup: SetupArgs,
    /// Try these values of a setting: dram=64G..2T doubles, dram=64G..2T:20 has 20 steps, nodes=1,2,3 lists them. Several sweeps are
    /// combined [default: dram=32G..1T and nvme=0,1T,4T,16T,64T, unless they are set]
    #[arg(long, value_name = "NAME=VALUES", help_heading = SEARCH)]
    sweep: Vec<Sweep>,
    #[command(flatten, next_help_heading = SEARCH)]
    goals: Goals,
    /// Simulate every host of --users, and let the policy learn as often as in a server. This takes much longer
    #[arg(long, help_heading = SEARCH)]
    full: bool,
    /// Write the report to this file as HTML. If the run is interrupted, the same command continues it
    #[arg(long, value_name = "FILE", help_heading = OUTPUT)]
    report: Option<PathBuf>,
    /// Write all numbers to this file as JSON. `-` is standard output. `kvkeepd --plan` reads it
    #[arg(long, value_name = "FILE", help_heading = OUTPUT)]
    json: Option<PathBuf>,
    /// Estimate the curve of the hit rate from this share of the blocks, such as 1% [default: by the size of the workload]
    #[arg(long, value_name = "SHARE", help_heading = OUTPUT)]
    sample: Option<SampleRate>,
    /// List the models and the settings, and plan nothing
    #[arg(long, exclusive = true, help_heading = OUTPUT)]
    list: bool,
}

impl PlanCommand {
    /// Prints text for people. A reader that leaves after the verdict, such as `head`, is no error.
    fn print(&self, text: &str) -> anyhow::Result<()> {
        let text = printable_lines(text);
        let written = match self.json.as_deref() == Some(Path::new("-")) {
            true => std::io::stderr().write_all(text.as_bytes()),
            false => std::io::stdout().write_all(text.as_bytes()),
        };
        match written {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            written => written.context("cannot print the plan"),
        }
    }
}

/// The result of the search, from which the verdict follows.
pub struct Plan {
    /// The files of the workload.
    pub sources: Vec<Source>,
    /// Tokens of a simulated block.
    pub block_tokens: u32,
    /// Sentences about the workload and the settings that a user must notice.
    pub warnings: Vec<String>,
    /// The value of `--model`.
    pub model_name: Option<String>,
    /// What it stands for.
    pub model: Option<Model>,
    /// The eviction policy.
    pub policy: PolicyKind,
    /// Whether hints were added.
    pub has_hints: bool,
    /// The goals of the search.
    pub goals: Goals,
    /// All setups that were tried.
    pub search: SearchResult,
    /// The traffic of `--users`.
    pub busy_hour: Option<BusyHour>,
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
        print!("{}", list());
        return Ok(true);
    }
    parallel::detached(move || run(&command)).await.map(|()| true)
}

fn run(command: &PlanCommand) -> anyhow::Result<()> {
    let (given, model) = command.setup.read()?;
    let journal = match outputs(command)?.first() {
        Some(first) => Journal::open(&first.with_added_extension("partial"))?,
        None => Journal::default(),
    };
    let busy_hour = command.users.busy_hour(&command.workload.workload, !command.full)?;
    let (block_tokens, sources, mut warnings, traffic) = match busy_hour.clone() {
        Some(hour) => (hour.source.tokens_per_part, vec![hour.source.clone()], Vec::new(), Traffic::Users(hour.into())),
        None => {
            ensure!(
                command.workload.is_named(),
                "name your daily users, as in `--users 100000`, a trace with --trace, or a description with --workload"
            );
            let MergedTrace { trace, sources, warnings } = command.workload.load()?;
            (trace.tokens_per_part, sources, warnings, Traffic::Trace(trace))
        }
    };
    let SetupArgs { model: model_name, policy, hints, .. } = command.setup.clone();
    let simulator = Simulator::of(traffic, command.full, policy, hints, journal);

    // A warning, such as one about the unit of the times, often explains the error.
    let search = search::run(&simulator, &given, &command.sweep, command.goals)
        .inspect_err(|_| warnings.iter().for_each(|warning| eprintln!("{warning}")))?;
    let chosen = &search.tried[search.best].setup;
    let given = search.swept.iter().fold(given, |given, setting| given.with(*setting, chosen[*setting]));
    warnings.extend(doubts(&given, model.as_ref()));
    warnings.extend(advice::oversized_prompt(&*simulator.trace(&simulator.sample(chosen).setup)?, chosen));
    let given = given.with(Setting::OffloadingDram, chosen[Setting::OffloadingDram]);
    let (has_hints, goals) = (hints != Hints::default(), command.goals);
    let plan = Plan { sources, block_tokens, warnings, model_name, model, policy, has_hints, goals, search, busy_hour };
    command.print(&verdict(&plan))?;

    let variations = Variations::of(&simulator, &given, &plan.chosen().setup, command.sample)?;
    write_json(&json::of(&plan, &variations), command.json.as_deref())?;
    let mut text = details(&plan, &variations);
    if let Some(path) = &command.report {
        std::fs::write(path, html::of(&plan, &variations))
            .with_context(|| format!("cannot write {}", path.display()))?;
        text += &format!("\nThe report is in {}\n", path.display());
    }
    simulator.journal.lock().finish();
    command.print(&text)
}

/// Returns the files to write. They are checked now, and not after minutes of work.
fn outputs(command: &PlanCommand) -> anyhow::Result<Vec<PathBuf>> {
    let inputs = command.workload.trace.iter().chain(&command.workload.workload).chain(&command.setup.hardware);
    let config = command.setup.model.as_ref().map(PathBuf::from).filter(|path| path.is_file());
    let inputs = inputs.chain(&config);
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

/// Returns the answer and its table for the terminal.
fn verdict(plan: &Plan) -> String {
    let (sheet, answer) = (&plan.chosen().sheet, answer::of(plan));
    let row =
        |label: &str, cells: [String; 3]| format!("{label:<30}{:>16}{:>17}{:>12}\n", cells[0], cells[1], cells[2]);
    let caveats = plan.warnings.iter().chain(&answer.caveats);
    let mut text = caveats.fold(format!("{answer}\n"), |text, caveat| format!("{text}! {caveat}\n"));
    text += &format!("\n{}", row("", Side::ALL.map(|side| side.title().to_owned())));
    for (label, name) in answer::COMPARED {
        text +=
            &row(label, Side::ALL.map(|side| side.figure(sheet, name).map_or("-".to_owned(), |name| sheet.show(name))));
    }
    text + "\n"
}

/// Returns the findings and the assumptions for the terminal.
fn details(plan: &Plan, variations: &Variations) -> String {
    let mut text = String::from_iter(advice::findings(plan, variations).iter().map(|finding| format!("- {finding}\n")));
    text.push('\n');
    text.extend(advice::assumptions(plan).iter().map(|(subject, sentence)| format!("{subject}: {sentence}\n")));
    text
}

/// Returns the text of `--list`.
fn list() -> String {
    let mut text = format!("{:<26}{:>14}{:>20}{:>12}\n", "MODEL", "KV PER TOKEN", "ACTIVE PARAMETERS", "WEIGHTS");
    for (name, model) in models::table() {
        let setup = model.setup().with(Setting::TensorParallel, 1.0);
        let setup = setup.with(Setting::TokenBytes, setup.layout().token_bytes());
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
    text
}
