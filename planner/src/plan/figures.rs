//! All numbers of a plan: the settings, the sums of three simulations (with KVKeep, with vLLM's own offloading, and with neither), and
//! the formulas for the rest.

use kvkeep_core::forecast::{DayOfNode, Forecast};
use serde::Serialize;

use super::daily_users;
use super::hits::{TokenSource, stored_token_bytes};
use super::settings::{MONTH_DAYS, Setting, Setup};
use super::sheet::{Derivation, Figure, Sheet, Term};
use super::simulator::Simulator;
use super::timing::{PEAK_MS, SimulationResult};
use super::units::GIB;
use super::units::Unit::{self, Bytes, BytesPerSecond, Count, Dollars, Number, Seconds, Share};

/// Seconds of a day.
pub const DAY_SECONDS: f64 = 86_400.0;
/// Memory of the directory for one block, in bytes.
const DIRECTORY_BYTES: f64 = 122.0;

/// The origin of the simulated figures of each [`Side`].
const SIMULATIONS: [&str; 3] =
    ["the simulation without KVKeep", "the simulation of vLLM's own offloading", "the simulation with KVKeep"];

/// One of the three ways to run the same engines that a plan compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// With only the engines' own caches in GPU memory.
    Without,
    /// With vLLM's own offloading.
    Offloading,
    /// With KVKeep.
    #[serde(rename = "kvkeep")]
    KvKeep,
}

impl Side {
    /// All sides, in the order of the columns.
    pub const ALL: [Self; 3] = [Self::Without, Self::Offloading, Self::KvKeep];

    /// Returns the heading of its column.
    pub fn title(self) -> &'static str {
        match self {
            Self::Without => "GPU memory only",
            Self::Offloading => "vLLM offloading",
            Self::KvKeep => "KVKeep",
        }
    }

    /// Returns the name of its figure that corresponds to one of KVKeep.
    fn name(self, name: &str) -> String {
        ["without.", "offloading.", ""][self as usize].to_owned() + name
    }

    fn meaning(self, meaning: &str) -> String {
        meaning.to_owned() + [", without KVKeep.", ", with offloading.", "."][self as usize]
    }

    /// Returns the name of its figure that corresponds to one of KVKeep. `None`: it has no such figure.
    pub fn figure<'a>(self, sheet: &'a Sheet, name: &str) -> Option<&'a str> {
        let name = self.name(name);
        sheet.0.iter().map(|figure| figure.name.as_str()).find(|own| *own == name)
    }

    /// Returns the sources that it has, each with its name and its meaning.
    fn sources(self) -> impl Iterator<Item = (TokenSource, &'static str, &'static str)> {
        let all = [
            (TokenSource::Engine, "engine", "the engines' own caches"),
            (TokenSource::Dram, "dram", "DRAM"),
            (TokenSource::Nvme, "nvme", "NVMe"),
            (TokenSource::Remote, "remote", "other nodes"),
            (TokenSource::Gpu, "gpu", "the tier gpu"),
        ];
        all.into_iter().take([1, 2, all.len()][self as usize])
    }

    /// Adds a figure of this side. A name in its formula stands for the side's own figure, if it has one.
    fn compute(
        self,
        sheet: &mut Sheet,
        name: &str,
        unit: Unit,
        meaning: &str,
        formula: impl FnOnce(Terms<'_>) -> Term,
    ) {
        sheet.compute(&self.name(name), unit, &self.meaning(meaning), |sheet| {
            formula(&|name| sheet.term(self.figure(sheet, name).unwrap_or(name)))
        });
    }
}

/// The terms of a formula, by their names.
type Terms<'a> = &'a dyn Fn(&str) -> Term;

/// One setup with all its numbers.
#[derive(Clone)]
pub struct Evaluation {
    /// The settings.
    pub setup: Setup,
    /// The simulation with KVKeep.
    pub with: SimulationResult,
    /// The simulation of the same engines without KVKeep.
    pub without: SimulationResult,
    /// The simulation of the same engines with vLLM's own offloading.
    pub offloading: SimulationResult,
    /// All numbers.
    pub sheet: Sheet,
}

impl Evaluation {
    /// Simulates a setup in which all settings have values.
    ///
    /// # Errors
    /// As [`Simulator::run`].
    pub fn of(simulator: &Simulator, setup: Setup) -> anyhow::Result<Self> {
        let sample = simulator.sample(&setup);
        let with = sample.scaled(simulator.run(&sample.setup)?);
        let without = sample.scaled(simulator.run(&sample.setup.without_store())?);
        let offloading = sample.scaled(simulator.run_offloading(&sample.setup)?);
        let mut sheet = Sheet::of(&setup);
        add_common(&mut sheet, &setup, &with);
        for (side, result) in Side::ALL.into_iter().zip([&without, &offloading, &with]) {
            add_hits_and_times(&mut sheet, side, result);
        }
        if let Some(hour) = simulator.busy_hour() {
            daily_users::add_figures(&mut sheet, hour.day, sample.setup[Setting::Nodes]);
            sheet.compute("days", Number, "Days in which the users send this many requests.", |s| {
                s.term("duration") * s.term("peak") / DAY_SECONDS
            });
        } else {
            sheet.compute("days", Number, "Duration in days.", |s| s.term("duration") / DAY_SECONDS);
        }
        add_loads(&mut sheet);
        add_costs(&mut sheet);
        Ok(Self { setup, with, without, offloading, sheet })
    }

    /// Returns a side's value of a figure. It is 0 if the side lacks that part, as offloading lacks disks.
    pub fn value(&self, side: Side, name: &str) -> f64 {
        side.figure(&self.sheet, name).map_or(0.0, |name| self.sheet.value(name))
    }

    /// Returns [`Self::value`] with its unit.
    pub fn show(&self, side: Side, name: &str) -> String {
        self.sheet.figure(name).unit.show(self.value(side, name))
    }

    /// Whether the engines, the disks or the network cannot keep up on average.
    pub fn is_overloaded(&self, side: Side) -> bool {
        ["engine_load", "memory_load", "nvme_load", "network_load"].iter().any(|load| self.value(side, load) >= 1.0)
    }

    /// Returns the numbers that a node compares with its traffic.
    pub fn forecast(&self) -> Forecast {
        let sheet = &self.sheet;
        let per_day = |name| sheet.value(name) / sheet.value("days") / sheet.value("nodes");
        let day = DayOfNode {
            dram_tokens: per_day("tokens.dram"),
            nvme_tokens: per_day("tokens.nvme"),
            remote_tokens: per_day("tokens.remote"),
            missed_tokens: per_day("input_tokens") * sheet.value("computed"),
            nvme_written_bytes: sheet.value("nvme_writes_per_day"),
        };
        Forecast { dram_bytes: sheet.value("dram") as u64, nvme_bytes: sheet.value("nvme") as u64, day }
    }
}

fn add_common(sheet: &mut Sheet, setup: &Setup, with: &SimulationResult) {
    let mut add = |of, name, value, unit, meaning| {
        sheet.0.push(Figure::new(name, value, unit, meaning, Derivation::Simulated(of)));
    };
    add("the workload", "requests", with.requests, Count, "Requests after the warm-up.");
    add("the workload", "input_tokens", with.input_tokens, Count, "Tokens of their prompts.");
    let meaning = "Space of one token on NVMe, with header and padding.";
    add("the layout of a block", "nvme_token_bytes", stored_token_bytes(setup)[1], Bytes, meaning);
    let of = SIMULATIONS[Side::KvKeep as usize];
    add(of, "tokens.remote_nvme", with.remote_nvme_tokens, Count, "Tokens that nodes read from their NVMe for others.");
    add(of, "tokens.remote_peak", with.peak_remote_tokens, Count, "Most tokens that one node received in a minute.");
    add(of, "tokens.written", with.written_tokens, Count, "Tokens written to NVMe.");
}

fn add_hits_and_times(sheet: &mut Sheet, side: Side, result: &SimulationResult) {
    let add = |sheet: &mut Sheet, name: &str, value, unit, meaning: &str| {
        let derivation = Derivation::Simulated(SIMULATIONS[side as usize]);
        sheet.0.push(Figure::new(&side.name(name), value, unit, &side.meaning(meaning), derivation));
    };
    let sum = |t: Terms<'_>, names: &[String]| names[1..].iter().fold(t(&names[0]), |sum, name| sum + t(name));
    let (mut hits, mut means) = (Vec::new(), Vec::new());
    for (source, name, cache) in side.sources() {
        let (tokens, hit) = (format!("tokens.{name}"), format!("hit.{name}"));
        add(sheet, &tokens, result.tokens[source as usize], Count, &format!("Tokens from {cache}"));
        side.compute(sheet, &hit, Share, &format!("Input tokens from {cache}"), |t| t(&tokens) / t("input_tokens"));
        hits.push(hit);
    }
    side.compute(sheet, "hit_rate", Share, "Input tokens from any cache", |t| sum(t, &hits));
    side.compute(sheet, "computed", Share, "Input tokens that the engines compute", |t| {
        Term::from(1.0) - t("hit_rate")
    });
    let loads = side.sources().skip(1).map(|(_, name, cache)| (name, format!("loading from {cache}")));
    let in_engine = [("wait", "waiting for the engine".to_owned()), ("prefill", "prefill".to_owned())];
    let in_engine = in_engine.into_iter().zip([result.wait_seconds, result.prefill_seconds]);
    for ((name, step), seconds) in loads.zip(result.load_seconds).chain(in_engine) {
        let (time, mean) = (format!("time.{name}"), format!("mean.{name}"));
        add(sheet, &time, seconds, Seconds, &format!("Time of all requests for {step}"));
        side.compute(sheet, &mean, Seconds, &format!("Mean time for {step}"), |t| t(&time) / t("requests"));
        means.push(mean);
    }
    side.compute(sheet, "ttft_mean", Seconds, "Time to first token, mean", |t| sum(t, &means));
    for percent in [50, 95, 99] {
        let meaning = format!("Time to first token, {percent}th percentile");
        add(sheet, &format!("ttft_p{percent}"), result.ttft[percent], Seconds, &meaning);
    }
    add(sheet, "duration", result.seconds, Seconds, "Time from the first request to the last one");
    add(sheet, "time.full", result.full_seconds, Seconds, "Time of all engines with a full KV cache");
    side.compute(sheet, "throughput", Number, "Requests per second", |t| t("requests") / t("duration"));
    for (name, time, meaning) in [
        ("engine_load", "time.prefill", "Time that the engines need for prefill"),
        ("memory_load", "time.full", "Time in which requests wait for room in the KV cache"),
    ] {
        side.compute(sheet, name, Share, meaning, |t| t(time) / t("duration") / t("engines"));
    }
}

fn add_loads(sheet: &mut Sheet) {
    sheet.compute("nvme_writes_per_day", Bytes, "Bytes that one node writes to NVMe in a day.", |s| {
        s.term("tokens.written") * s.term("nvme_token_bytes") / s.term("nodes") / s.term("days")
    });
    sheet.compute("nvme_wear", Share, "These writes, compared with those that the warranty allows.", |s| {
        s.term("nvme_writes_per_day") / (s.term("nvme").max(1.0) * s.term("nvme.endurance"))
    });
    sheet.compute("nvme_load", Share, "Time in which the disks of a node read or write.", |s| {
        let read = (s.term("tokens.nvme") + s.term("tokens.remote_nvme")) / s.term("nvme.read");
        (read + s.term("tokens.written") / s.term("nvme.write")) * s.term("nvme_token_bytes")
            / s.term("nodes")
            / s.term("duration")
    });
    sheet.compute("network_mean", BytesPerSecond, "Blocks that one node receives from others, on average.", |s| {
        s.term("tokens.remote") * s.term("model.token_bytes") / s.term("nodes") / s.term("duration")
    });
    sheet.compute("network_peak", BytesPerSecond, "The same in the busiest minute of the busiest node.", |s| {
        s.term("tokens.remote_peak") * s.term("model.token_bytes") / (PEAK_MS as f64 / 1000.0)
    });
    sheet.compute("network_load", Share, "Time in which the network of a node receives blocks.", |s| {
        s.term("network_mean") / s.term("link.rate")
    });
    sheet.compute("node_blocks", Count, "Blocks of one node with full tiers.", |s| {
        (s.term("nvme") / s.term("nvme_token_bytes"))
            .max(s.term("dram") / s.term("model.token_bytes") / s.term("model.stored_ratio"))
            / s.term("engine.block")
    });
    sheet.compute(
        "directory_bytes",
        Bytes,
        "Memory of one node for the list of its blocks, in addition to the DRAM tier.",
        |s| s.term("node_blocks") * DIRECTORY_BYTES,
    );
}

fn add_costs(sheet: &mut Sheet) {
    sheet.compute("cost.dram", Dollars, "Cost of the DRAM per day.", |s| {
        s.term("nodes") * (s.term("dram") + s.term("directory_bytes")) / GIB * s.term("dram.price") / MONTH_DAYS
    });
    sheet.compute("cost.nvme", Dollars, "Cost of the disks per day. Disks that wear out early are replaced.", |s| {
        s.term("nodes") * s.term("nvme") / GIB * s.term("nvme_wear").max(1.0) * s.term("nvme.price") / MONTH_DAYS
    });
    sheet.compute("cost.nodes", Dollars, "Cost of the processors of the nodes per day.", |s| {
        s.term("nodes") * s.term("node.price") * 24.0
    });
    sheet.compute("cost.store", Dollars, "Cost of KVKeep per day.", |s| {
        s.term("cost.dram") + s.term("cost.nvme") + s.term("cost.nodes")
    });
    sheet.compute("gpus", Count, "GPUs of all engines.", |s| s.term("engines") * s.term("engine.gpus"));
    sheet.compute("cost.gpus", Dollars, "Cost of all GPUs per day.", |s| s.term("gpus") * s.term("gpu.price") * 24.0);
    Side::Offloading.compute(sheet, "cost.store", Dollars, "Cost of the DRAM per day", |t| {
        t("nodes") * t("dram") / GIB * t("dram.price") / MONTH_DAYS
    });
    sheet.compute("million_tokens_per_day", Number, "Input tokens per day, in millions.", |s| {
        s.term("input_tokens") / 1e6 / s.term("days")
    });
    for side in Side::ALL {
        let with_store = |t: Terms<'_>, cost: Term| if side == Side::Without { cost } else { cost + t("cost.store") };
        side.compute(sheet, "gpu_hours", Number, "GPU hours for prefill per day", |t| {
            t("time.prefill") * t("engine.gpus") / 3600.0 / t("days")
        });
        side.compute(sheet, "cost.total", Dollars, "Cost of GPUs and cache per day", |t| with_store(t, t("cost.gpus")));
        side.compute(sheet, "cost_per_million", Dollars, "Cost of prefill and cache per million input tokens", |t| {
            with_store(t, t("gpu_hours") * t("gpu.price")) / t("million_tokens_per_day")
        });
    }
    for side in [Side::Offloading, Side::KvKeep] {
        side.compute(sheet, "gpu_hours_saved", Number, "Saved GPU hours per day", |t| {
            t("without.gpu_hours") - t("gpu_hours")
        });
        side.compute(sheet, "gpu_cost_saved", Dollars, "Value of the saved GPU hours per day", |t| {
            t("gpu_hours_saved") * t("gpu.price")
        });
        side.compute(sheet, "saving", Dollars, "Net saving per day", |t| t("gpu_cost_saved") - t("cost.store"));
    }
    // Nobody would run offloading at a loss.
    sheet.compute("saving_over_offloading", Dollars, "Saving of KVKeep per day, beyond that of offloading.", |s| {
        s.term("saving") - s.term("offloading.saving").max(0.0)
    });
}
