//! `plan --users`: its flags, and what the report says about them.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;

use super::figures::Evaluation;
use super::settings::{Fallback, MAX_NODES, Setting};
use super::sheet::{Derivation, Figure, Sheet};
use super::units::Unit;
use super::users::input;
use crate::trace::busy_hour::{BusyHour, DailyTraffic};

/// The traffic as a number of users.
#[derive(Args, Clone, Debug)]
pub struct DailyUsersArgs {
    /// Plan for the busiest hour of this many daily users, such as 100000 or 2M. Their conversations are those of --workload, or else
    /// chats
    #[arg(long, value_name = "NUMBER", value_parser = users, conflicts_with_all = ["trace", "limit", "conversations_per_hour"])]
    users: Option<f64>,
    /// Conversations that a user begins in a day
    #[arg(long, value_name = "NUMBER", default_value = "2", requires = "users", conflicts_with_all = ["trace", "limit"])]
    #[arg(value_parser = |text: &str| within(text, 0.01, 1e4))]
    conversations_per_user: f64,
    /// Load in the busiest hour, as a multiple of the average
    #[arg(long, value_name = "FACTOR", default_value = "2", requires = "users", conflicts_with_all = ["trace", "limit"])]
    #[arg(value_parser = |text: &str| within(text, 1.0, 24.0))]
    peak: f64,
}

fn within(text: &str, min: f64, max: f64) -> Result<f64, String> {
    let number = Unit::Number.parse(text)?;
    if (min..=max).contains(&number) { Ok(number) } else { Err(format!("write a number from {min} to {max}")) }
}

fn users(text: &str) -> Result<f64, String> {
    // In many countries, 100.000 means a hundred thousand.
    if text.contains(',') || text.trim().split_once('.').is_some_and(|(_, fraction)| fraction.parse::<u64>().is_ok()) {
        return Err("write a whole number without separators, such as 100000 or 100k".to_owned());
    }
    within(text, 1.0, 1e10)
}

impl DailyUsersArgs {
    /// Returns the busy hour, if `--users` is given.
    pub fn busy_hour(&self, workloads: &[PathBuf], is_sampled: bool) -> anyhow::Result<Option<BusyHour>> {
        let Self { users: Some(users), conversations_per_user, peak } = *self else { return Ok(None) };
        ensure!(workloads.len() <= 1, "--users takes one --workload, not {}: plan them one by one", workloads.len());
        let workload = workloads.first().map_or(Path::new("chat"), PathBuf::as_path);
        BusyHour::new(DailyTraffic { users, conversations_per_user, peak }, workload, is_sampled).map(Some)
    }
}

/// Adds the flags and the size of the sample to the numbers of a setup.
pub fn add_figures(sheet: &mut Sheet, day: DailyTraffic, simulated_nodes: f64) {
    input(sheet, "users", Unit::Number, day.users, "Users who are active on a day.");
    let meaning = "Conversations that a user begins in a day.";
    input(sheet, "conversations_per_user", Unit::Number, day.conversations_per_user, meaning);
    input(sheet, "peak", Unit::Number, day.peak, "Load in the busiest hour, as a multiple of the average.");
    let meaning = "Hosts that were simulated. Their sums are scaled to all hosts.";
    sheet.0.push(Figure::new(
        "simulated_nodes",
        simulated_nodes,
        Unit::Count,
        meaning,
        Derivation::Simulated("the sample"),
    ));
}

/// Returns the sentences that belong beside the verdict.
pub fn caveats(hour: &BusyHour, chosen: &Evaluation) -> Vec<String> {
    let Evaluation { sheet, setup, .. } = chosen;
    let mut caveats = vec![format!(
        "The plan has {} {} for {} daily users. It assumes that each begins {} {} a day (--conversations-per-user), and \
         that the busiest hour has {} times the average load (--peak). On average, a conversation has {} requests of {} tokens, and the \
         median pause is {} (--workload {}).",
        sheet.show("gpus"),
        if sheet.value("gpus") > 1. { "GPUs" } else { "GPU" },
        sheet.show("users"),
        sheet.show("conversations_per_user"),
        if sheet.value("conversations_per_user") == 1. { "conversation" } else { "conversations" },
        sheet.show("peak"),
        Unit::Number.show(hour.mean_turns),
        Unit::Count.show(sheet.value("input_tokens") / sheet.value("requests")),
        Unit::Seconds.show(hour.median_pause()),
        hour.source.name
    )];
    if matches!(Setting::Engines.info().fallback, Fallback::Derived(how) if how == setup.origin(Setting::Engines)) {
        caveats.push(
            "These GPUs suffice without KVKeep to stay within engine.load, although requests may wait long. To find out how few are \
             enough with KVKeep, name a goal such as --max-ttft-p95, and add --sweep engines=FROM..TO."
                .to_owned(),
        );
    }
    if sheet.value("simulated_nodes") < setup[Setting::Nodes] {
        let loads_remotely = hour.has_library() || setup[Setting::Sticky] < 1.0;
        let remote = if loads_remotely { ", and what hosts load from each other" } else { "" };
        caveats.push(format!(
            "The simulation covers {} of the {} hosts, which can understate the longest waits (p95, p99){remote}. --full covers all.",
            sheet.show("simulated_nodes"),
            sheet.show("nodes")
        ));
    }
    if setup[Setting::Nodes] > MAX_NODES {
        caveats.push(format!(
            "A cluster has at most {MAX_NODES} nodes, so these hosts form at least {} clusters (docs/operation/cluster.md).",
            (setup[Setting::Nodes] / MAX_NODES).ceil()
        ));
    }
    caveats
}

/// Says what was simulated, and how the numbers per day follow from it.
pub fn method(hour: &BusyHour, sheet: &Sheet) -> String {
    format!(
        "Hits, times and loads are those of the busiest hour, simulated on {} of {} hosts after a warm-up of {}. A day counts as {} such \
         hours, although the engines' own caches hit more often in quiet ones, unless you then run fewer engines.",
        sheet.show("simulated_nodes"),
        sheet.show("nodes"),
        Unit::Seconds.show(hour.warm_up_hours() * 3600.0),
        Unit::Number.show(24.0 / hour.day.peak)
    )
}
