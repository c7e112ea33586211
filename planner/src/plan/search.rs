//! Tries many setups, and selects the best one.

use std::collections::HashMap;
use std::str::FromStr;

use anyhow::ensure;
use clap::Args;
use serde::Serialize;

use super::countdown::Countdown;
use super::figures::{Evaluation, Side};
use super::settings::{Setting, Setup};
use super::simulator::Simulator;
use super::units::{Unit, is_bare};
use crate::parallel;

/// The origin of a setting that the search varies.
pub const SWEPT: &str = "the best value of the search";
/// Maximum number of setups in a search.
const MAX_SETUPS: usize = 4096;
/// Costs that differ by at most this factor count as equal when disks are compared.
const SAME_COST: f64 = 1.02;
/// A goal for the time to first token without a unit is more likely in milliseconds from this number on.
const MAX_BARE_SECONDS: f64 = 100.0;
/// The sizes that are tried if the user gives none.
const DEFAULT_SWEEPS: [&str; 2] = ["dram=32G..1T", "nvme=0,1T,4T,16T,64T"];

/// The value of `--sweep`: a setting, and the values to try.
#[derive(Clone, Debug, PartialEq)]
pub struct Sweep {
    /// The setting.
    pub setting: Setting,
    values: Vec<f64>,
}

impl FromStr for Sweep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, ranges) = text.split_once('=').ok_or("write NAME=FROM..TO or NAME=A,B,C, such as dram=64G..2T")?;
        let setting: Setting = name.parse()?;
        let mut values = Vec::new();
        for range in ranges.split(',') {
            match range.split_once("..") {
                None => values.push(setting.parse(range)?),
                Some((from, rest)) => values.extend(steps(setting, from, rest)?),
            }
        }
        values.sort_by(f64::total_cmp);
        values.dedup();
        Ok(Self { setting, values })
    }
}

/// Returns the values of a range `FROM..TO`, in which each is twice the one before, or `FROM..TO:N`, which has N values with equal factors.
fn steps(setting: Setting, from: &str, rest: &str) -> Result<Vec<f64>, String> {
    let (to, count) = rest.split_once(':').map_or((rest, None), |(to, count)| (to, Some(count)));
    let (from, to) = (setting.parse(from)?, setting.parse(to)?);
    if from <= 0.0 || from > to {
        return Err("a range must start above 0 and rise. Write 0 before it, as in nvme=0,1T..16T".into());
    }
    let values: Vec<_> = match count.map(|count| count.trim().parse::<usize>()) {
        None => std::iter::successors(Some(from), |value| Some(value * 2.0)).take_while(|value| *value < to).collect(),
        Some(Ok(count @ 2..=MAX_SETUPS)) => {
            (0..count - 1).map(|n| from * (to / from).powf(n as f64 / (count - 1) as f64)).collect()
        }
        Some(_) => return Err(format!("the number of values after the colon must be 2 to {MAX_SETUPS}")),
    };
    let is_whole = [Unit::Count, Unit::Bytes].contains(&setting.info().unit);
    Ok(values.into_iter().chain([to]).map(|value| if is_whole { value.round() } else { value }).collect())
}

/// A setup must reach this hit rate and this time to first token.
#[derive(Args, Clone, Copy, Debug, Default, Serialize)]
pub struct Goals {
    /// Find the cheapest setup in which at least this share of the input tokens comes from a cache, such as 80%
    #[arg(long, value_name = "SHARE", value_parser = |text: &str| Unit::Share.parse(text))]
    pub min_hit_rate: Option<f64>,
    /// Find the cheapest setup in which 95 % of the requests have their first token within this time, such as 2s
    #[arg(long, value_name = "TIME", value_parser = parse_time_goal)]
    pub max_ttft_p95: Option<f64>,
}

fn parse_time_goal(text: &str) -> Result<f64, String> {
    match Unit::Seconds.parse(text)? {
        number @ MAX_BARE_SECONDS.. if is_bare(text) => Err(format!("add a unit: {number}ms or {number}s")),
        seconds => Ok(seconds),
    }
}

impl Goals {
    /// Returns whether the user has set a goal.
    pub fn are_set(self) -> bool {
        self.min_hit_rate.is_some() || self.max_ttft_p95.is_some()
    }

    /// Returns by which share of a goal these results miss it at most. 0: they meet all goals.
    pub fn shortfall_of(self, evaluation: &Evaluation, side: Side) -> f64 {
        let (hit_rate, ttft_p95) = (evaluation.value(side, "hit_rate"), evaluation.value(side, "ttft_p95"));
        let hits = self.min_hit_rate.filter(|goal| hit_rate < *goal).map_or(0.0, |goal| 1.0 - hit_rate / goal);
        let time = self.max_ttft_p95.filter(|goal| ttft_p95 > *goal).map_or(0.0, |goal| 1.0 - goal / ttft_p95);
        hits.max(time)
    }
}

/// The setups of a search.
pub struct SearchResult {
    /// The settings that differ between them.
    pub swept: Vec<Setting>,
    /// All of them.
    pub tried: Vec<Evaluation>,
    /// Index of the best one.
    pub best: usize,
}

/// Tries all combinations of the sweeps. Tiers without a size or a sweep get a default one.
///
/// With goals, the best setup is the cheapest one that meets them, or the closest one. Without goals, it has the lowest cost per token.
///
/// # Errors
/// There are too many combinations, or none can be simulated.
pub fn run(simulator: &Simulator, given: &Setup, sweeps: &[Sweep], goals: Goals) -> anyhow::Result<SearchResult> {
    let mut swept: Vec<_> = sweeps.iter().map(|sweep| sweep.setting).collect();
    for (number, setting) in swept.iter().enumerate() {
        ensure!(
            !swept[..number].contains(setting),
            "{} has two sweeps: separate its values with commas",
            setting.name()
        );
    }
    let defaults = DEFAULT_SWEEPS.map(|text| text.parse::<Sweep>().expect("the default sweeps are valid"));
    let defaults = Vec::from_iter(
        defaults.into_iter().filter(|sweep| !given.has(sweep.setting) && !swept.contains(&sweep.setting)),
    );
    swept.extend(defaults.iter().map(|sweep| sweep.setting));
    let mut setups = vec![given.clone()];
    for Sweep { setting, values } in sweeps.iter().chain(&defaults) {
        ensure!(
            setups.len() * values.len() <= MAX_SETUPS,
            "a search can have at most {MAX_SETUPS} setups: sweep fewer values"
        );
        let with = |setup: &Setup, value: f64| {
            let mut setup = setup.clone();
            setup.set(*setting, value, SWEPT);
            setup
        };
        setups = setups.iter().flat_map(|setup| values.iter().map(|value| with(setup, *value))).collect();
    }
    setups.retain(|setup| setup[Setting::Dram] > 0.0);
    ensure!(
        !setups.is_empty(),
        "a node needs DRAM: set dram to more than 0. Each plan also shows the result without KVKeep"
    );
    // The default disks hold a copy of everything in DRAM. More DRAM beside them adds speed but hardly a hit, so it pays only for a goal
    // or if the disks cannot keep up.
    let is_quick = simulator.busy_hour().is_some() && !goals.are_set() && defaults.len() == DEFAULT_SWEEPS.len();
    let is_only_faster =
        |setup: &&Setup| is_quick && setup[Setting::Nvme] > 0.0 && setup[Setting::Dram] > defaults[0].values[0];
    let (faster, first): (Vec<_>, Vec<_>) = setups.iter().partition(is_only_faster);
    let mut results = evaluate_all("setups", simulator, &first);
    if results.iter().flatten().any(|tried| tried.sheet.value("nvme_load") >= 1.0) {
        results.extend(evaluate_all("setups with more DRAM", simulator, &faster));
    }
    let (mut tried, mut errors) = (Vec::new(), Vec::new());
    results.into_iter().for_each(|result| result.map_or_else(|error| errors.push(error), |setup| tried.push(setup)));
    let count = errors.len();
    match errors.into_iter().next() {
        Some(error) if tried.is_empty() => return Err(error),
        Some(error) => {
            eprintln!(
                "{count} of {} setups are left out, the first one for this reason: {error:#}",
                count + tried.len()
            )
        }
        None => {}
    }
    let tried = with_best_offloading(simulator, tried, &swept, goals)?;
    let rank = |evaluation: &Evaluation| rank(evaluation, Side::KvKeep, &swept, goals);
    let order =
        |a: &usize, b: &usize| rank(&tried[*a]).partial_cmp(&rank(&tried[*b])).unwrap_or(std::cmp::Ordering::Equal);
    let best = (0..tried.len()).min_by(order).unwrap_or_default();
    // Disks that wear out early have the same cost at all sizes. A larger one is replaced less often.
    let is_as_good = |other: &usize| {
        let (best, other) = (&tried[best], &tried[*other]);
        swept.iter().all(|setting| *setting == Setting::Nvme || other.setup[*setting] == best.setup[*setting])
            && other.setup[Setting::Nvme] >= best.setup[Setting::Nvme]
            && rank(other)[..3] <= rank(best)[..3]
            && other.sheet.value("cost.store") <= best.sheet.value("cost.store") * SAME_COST
    };
    let wear = |number: &usize| tried[*number].sheet.value("nvme_wear").max(1.0);
    let lasting = (0..tried.len()).filter(is_as_good).min_by(|a, b| wear(a).total_cmp(&wear(b)));
    let best = lasting.filter(|lasting| wear(lasting) < wear(&best)).unwrap_or(best);
    Ok(SearchResult { swept, tried, best })
}

/// Returns the criteria of the search, the most important one first. Lower is better.
fn rank(evaluation: &Evaluation, side: Side, swept: &[Setting], goals: Goals) -> [f64; 4] {
    let value = |name| evaluation.value(side, name);
    // Fewer engines are always cheaper, until they have no time for decoding.
    let excess = match swept.contains(&Setting::Engines) {
        true => (value("engine_load") - evaluation.setup[Setting::EngineLoad]).max(0.0),
        false => 0.0,
    };
    [
        f64::from(u8::from(evaluation.is_overloaded(side))),
        goals.shortfall_of(evaluation, side),
        excess,
        value(if goals.are_set() { "cost.total" } else { "cost_per_million" }),
    ]
}

/// Gives offloading its own best size, by the same criteria, among the setups that differ only in sizes. Without this, a large disk
/// would let KVKeep choose a DRAM that is too small for its rival.
fn with_best_offloading(
    simulator: &Simulator,
    tried: Vec<Evaluation>,
    swept: &[Setting],
    goals: Goals,
) -> anyhow::Result<Vec<Evaluation>> {
    use Setting::{Dram, Nvme, OffloadingDram};
    let others = swept.iter().filter(|setting| ![Dram, Nvme, OffloadingDram].contains(setting));
    let group = |setup: &Setup| Vec::from_iter(others.clone().map(|setting| setup[*setting].to_bits()));
    let mut best = HashMap::new();
    for evaluation in &tried {
        let candidate = (rank(evaluation, Side::Offloading, swept, goals), evaluation.setup[OffloadingDram]);
        let known = best.entry(group(&evaluation.setup)).or_insert(candidate);
        if candidate < *known {
            *known = candidate;
        }
    }
    let mut resized = Vec::new();
    for Evaluation { mut setup, .. } in tried {
        let ((_, size), origin) = (best[&group(&setup)], setup.origin(OffloadingDram).to_owned());
        // If the user sweeps this size, another setup has the best one already.
        if size == setup[OffloadingDram] || !swept.contains(&OffloadingDram) {
            setup.set(OffloadingDram, size, &origin);
            resized.push(Evaluation::of(simulator, setup)?);
        }
    }
    Ok(resized)
}

/// Completes and evaluates setups on all processors, and shows the remaining time.
fn evaluate_all(what: &'static str, simulator: &Simulator, setups: &[&Setup]) -> Vec<anyhow::Result<Evaluation>> {
    let evaluate = |setup: &Setup| {
        let mut setup = simulator.complete(setup)?;
        setup.derive(Setting::OffloadingDram, |setup| setup[Setting::Dram]);
        Evaluation::of(simulator, setup)
    };
    Countdown::during(what, &vec![1.0; setups.len()], |countdown| {
        parallel::map(setups, |setup| countdown.step(1.0, || evaluate(setup)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::units::GIB;

    #[test]
    fn a_goal_of_hundreds_needs_its_unit() {
        assert_eq!(["2", "500 ms", "2min"].map(parse_time_goal), [Ok(2.0), Ok(0.5), Ok(120.0)]);
        assert_eq!(parse_time_goal("500"), Err("add a unit: 500ms or 500s".to_owned()));
    }

    #[test]
    fn a_range_doubles_or_has_the_given_number_of_values() {
        let values = |text: &str| text.parse::<Sweep>().map(|sweep| sweep.values);
        assert_eq!(values("nvme=0,64G..300G"), Ok([0.0, 64.0, 128.0, 256.0, 300.0].map(|gib| gib * GIB).to_vec()));
        assert_eq!(values("nodes=1..9:3"), Ok(vec![1.0, 3.0, 9.0]));
        for wrong in ["dram", "dram=0..1T", "dram=2T..1T", "dram=64..128", "nodes=1..4:1", "nodes=1..65", "drum=1G"] {
            assert!(values(wrong).is_err(), "{wrong}");
        }
    }
}
