//! The answer of a plan: whether to run KVKeep, vLLM's own offloading, or neither.

use std::fmt;

use serde::Serialize;

use super::figures::{Evaluation, Side};
use super::search::SWEPT;
use super::settings::Setting;
use super::units::Unit;
use super::{Plan, daily_users};
use crate::trace::line::{AZURE, BURSTGPT, DESCRIPTION, LENGTHS};
use crate::trace::merge;

/// KVKeep is not worth a further service if it lowers the cost per token by less than this share of that with offloading.
const WORTHWHILE: f64 = 0.02;

/// The numbers that the terminal and the report show for each side.
pub const COMPARED: [(&str, &str); 11] = [
    ("prompt tokens from a cache", "hit_rate"),
    ("time to first token, median", "ttft_p50"),
    ("time to first token, p95", "ttft_p95"),
    ("time to first token, p99", "ttft_p99"),
    ("requests per second", "throughput"),
    ("GPU hours for prefill per day", "gpu_hours"),
    ("DRAM of each host", "dram"),
    ("NVMe of each host", "nvme"),
    ("cost of the cache per day", "cost.store"),
    ("net saving per day", "saving"),
    ("cost per million prompt tokens", "cost_per_million"),
];

/// The answer in a few sentences.
#[derive(Serialize)]
pub struct Answer {
    /// What to run. `None`: nothing that was tried is good enough.
    pub choice: Option<Side>,
    /// The first words, which are enough for a decision.
    pub verdict: String,
    /// The setup and its results.
    pub reasons: String,
    /// Whether the hits follow from an assumption, and not from real prompts.
    pub hit_rate_is_assumed: bool,
    /// Sentences about what the workload and the method lack. They belong beside the verdict.
    pub caveats: Vec<String>,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.verdict, self.reasons)
    }
}

/// The choice, the verdict and the reasons.
type Decision = (Option<Side>, &'static str, String);

const OFFLOADING_IS_ENOUGH: &str = "vLLM's own offloading is enough";

/// Returns the answer.
pub fn of(plan: &Plan) -> Answer {
    let (choice, verdict, reasons) = if plan.goals.are_set() { by_goals(plan) } else { by_cost(plan.chosen()) };
    let has = |format: &str| plan.sources.iter().any(|source| source.format == format);
    let has_only_lengths = [AZURE, BURSTGPT, LENGTHS].iter().any(|of| has(of.name));
    let is_generated = has(DESCRIPTION.name);
    let generated = "The requests are generated from a description, which decides the hit rates. A trace of your traffic is more reliable.";
    let caveats =
        merge::assumptions(&plan.sources).into_iter().cloned().chain(is_generated.then(|| generated.to_owned()));
    let simulated = "Hits and times are simulated, and the times have not been checked on a real GPU.".to_owned();
    let of_users = plan.busy_hour.iter().flat_map(|hour| daily_users::caveats(hour, plan.chosen()));
    Answer {
        choice,
        verdict: if has_only_lengths { format!("{verdict}, at an assumed hit rate") } else { verdict.to_owned() },
        reasons,
        hit_rate_is_assumed: has_only_lengths || is_generated,
        caveats: of_users.chain(caveats).chain(untuned_offloading(plan)).chain([simulated]).collect(),
    }
}

/// A size of DRAM that suits KVKeep with its disks can be far too small for offloading, which has none.
fn untuned_offloading(plan: &Plan) -> Option<String> {
    let Evaluation { setup, sheet, .. } = plan.chosen();
    let is_searched = [Setting::Dram, Setting::OffloadingDram].iter().any(|size| plan.search.swept.contains(size));
    let is_inherited = !is_searched && setup[Setting::OffloadingDram] == setup[Setting::Dram];
    (is_inherited && setup[Setting::Nvme] > 0.0).then(|| {
        format!(
            "Offloading has the same {} of DRAM as KVKeep, but no disk. Set or sweep offloading.dram to give it more.",
            sheet.show("dram")
        )
    })
}

fn by_cost(chosen: &Evaluation) -> Decision {
    let sheet = &chosen.sheet;
    let setup = tiers(chosen, Side::KvKeep);
    let show = |name| sheet.show(name);
    let value = |name| sheet.value(name);
    let offloading_pays = value("offloading.saving") > 0.0;
    let is_close = value("cost_per_million") >= value("offloading.cost_per_million") * (1.0 - WORTHWHILE);
    if offloading_pays && is_close && !chosen.is_overloaded(Side::Offloading) {
        let kvkeep = match value("saving") {
            ..=0.0 => "would not pay for itself".to_owned(),
            _ if value("saving_over_offloading") <= 0.0 => format!("would save only {}", show("saving")),
            _ => format!("would save only {} more", show("saving_over_offloading")),
        };
        let reasons = format!(
            "with {}, it saves {} a day after its cost, and KVKeep {kvkeep}. Choose KVKeep only if the cache must survive restarts of \
             the engines, or for durable sessions.",
            tiers(chosen, Side::Offloading),
            show("offloading.saving")
        );
        (Some(Side::Offloading), OFFLOADING_IS_ENOUGH, reasons)
    } else if chosen.is_overloaded(Side::KvKeep) {
        overloaded(chosen)
    } else if value("saving") > 0.0 {
        let offloading = match offloading_pays {
            true => format!("saves {}", show("offloading.saving")),
            false => "does not pay for itself".to_owned(),
        };
        let reasons = format!(
            "with {setup}, it saves {} a day after its cost, whereas vLLM's own offloading to DRAM {offloading}. The time to first \
             token (p95) is {} with KVKeep, and {} with offloading.",
            show("saving"),
            show("ttft_p95"),
            show("offloading.ttft_p95")
        );
        (Some(Side::KvKeep), "KVKeep is worth it", reasons)
    } else {
        let reasons = format!(
            "with {setup}, it costs {} a day and frees GPU time worth {}. vLLM's own offloading {}.",
            show("cost.store"),
            show("gpu_cost_saved"),
            if offloading_pays { "cannot keep up with this workload" } else { "does not pay for itself either" }
        );
        (Some(Side::Without), "KVKeep does not pay for itself here", reasons)
    }
}

fn by_goals(plan: &Plan) -> Decision {
    let chosen = plan.chosen();
    let cost = |(side, setup): &(Side, &Evaluation)| setup.value(*side, "cost.total");
    let falls_short = plan.goals.shortfall_of(chosen, Side::KvKeep) > 0.0;
    let rivals = [Side::Without, Side::Offloading].into_iter().filter_map(|side| Some((side, cheapest(plan, side)?)));
    let rival = rivals.min_by(|a, b| cost(a).total_cmp(&cost(b)));
    let is_better = |rival: &_| {
        falls_short || chosen.is_overloaded(Side::KvKeep) || cost(rival) <= chosen.sheet.value("cost.total")
    };
    let reached = format!(
        "{} of the prompt tokens come from a cache, and 95 % of the requests get their first token within {}",
        chosen.sheet.show("hit_rate"),
        chosen.sheet.show("ttft_p95")
    );
    let none_cheaper = "and no setup with KVKeep that was tried does so for less";
    match rival.filter(is_better) {
        Some((Side::Without, alone)) => (
            Some(Side::Without),
            "Your goals need no KVKeep",
            format!("{} meet them, {none_cheaper}.", priced(alone, Side::Without)),
        ),
        Some((side, setup)) => {
            (Some(side), OFFLOADING_IS_ENOUGH, format!("{} meet your goals, {none_cheaper}.", priced(setup, side)))
        }
        None if chosen.is_overloaded(Side::KvKeep) => overloaded(chosen),
        None if falls_short => {
            let reasons = format!(
                "the closest one has {} and {}, with which {reached}. To try more GPUs, use --sweep engines=FROM..TO.",
                gpus(chosen),
                tiers(chosen, Side::KvKeep)
            );
            (None, "No setup that was tried meets your goals", reasons)
        }
        None => {
            let offloading = match cheapest(plan, Side::Offloading) {
                Some(setup) => format!("needs {}", priced(setup, Side::Offloading)),
                None => {
                    let sizes = plan.search.tried.iter().map(|tried| tried.setup[Setting::OffloadingDram]);
                    let largest = Unit::Bytes.show(sizes.fold(0.0, f64::max));
                    format!("misses them with up to {largest} of DRAM (offloading.dram)")
                }
            };
            let setup = priced(chosen, Side::KvKeep);
            let reasons =
                format!("the cheapest setup has {setup}, with which {reached}. vLLM's own offloading {offloading}.");
            (Some(Side::KvKeep), "KVKeep meets your goals", reasons)
        }
    }
}

fn overloaded(chosen: &Evaluation) -> Decision {
    let reasons = format!(
        "with {} and {}, queues grow as long as the workload lasts.",
        gpus(chosen),
        tiers(chosen, Side::KvKeep)
    );
    (None, "This hardware cannot keep up", reasons)
}

/// Returns the cheapest setup of the search in which a rival of KVKeep meets the goals.
pub fn cheapest(plan: &Plan, side: Side) -> Option<&Evaluation> {
    let meets = |setup: &&Evaluation| {
        let max_load =
            if plan.search.swept.contains(&Setting::Engines) { setup.setup[Setting::EngineLoad] } else { 1.0 };
        plan.goals.shortfall_of(setup, side) == 0.0 && setup.value(side, "engine_load") <= max_load
    };
    plan.search
        .tried
        .iter()
        .filter(meets)
        .min_by(|a, b| a.value(side, "cost.total").total_cmp(&b.value(side, "cost.total")))
}

/// Describes the GPUs and the tiers of a side, with their cost.
pub fn priced(setup: &Evaluation, side: Side) -> String {
    let tiers = if side == Side::Without { String::new() } else { format!(" and {}", tiers(setup, side)) };
    format!("{}{tiers} for {} a day", gpus(setup), setup.show(side, "cost.total"))
}

/// If the search tries engines of several sizes, the same number of GPUs can stand for different setups.
fn gpus(setup: &Evaluation) -> String {
    let show = |name| setup.sheet.show(name);
    if setup.sheet.value("gpus") == 1.0 {
        "one GPU".to_owned()
    } else if setup.setup.origin(Setting::EngineGpus) == SWEPT {
        format!("{} GPUs (engines: {} x {})", show("gpus"), show("engines"), show("engine.gpus"))
    } else {
        format!("{} GPUs", show("gpus"))
    }
}

fn tiers(setup: &Evaluation, side: Side) -> String {
    let nvme = if setup.value(side, "nvme") > 0.0 {
        format!(" and {} of NVMe", setup.show(side, "nvme"))
    } else {
        String::new()
    };
    let hosts = match setup.setup[Setting::Nodes] {
        1.0 => "one host".to_owned(),
        hosts => format!("each of {} hosts", Unit::Count.show(hosts)),
    };
    format!("{} of DRAM{nvme} on {hosts}", setup.show(side, "dram"))
}
