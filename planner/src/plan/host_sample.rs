//! Shortens the simulation of a large deployment by running only a few of its hosts.
//!
//! Sessions stay on their engines, so each host sees the same kind of traffic, and a sample keeps the real sizes,
//! speeds and queues.

use super::settings::{Setting, Setup};
use super::timing::SimulationResult;
use crate::trace::busy_hour::BusyHour;

/// A sample has as many hosts as receive about this many requests, and at least one.
pub const SAMPLED_REQUESTS: f64 = 10_000.0;
/// The sample is this many times as large if hosts load shared prompts from each other.
const LIBRARY_FACTOR: f64 = 10.0;

/// The simulated part of a setup.
pub struct HostSample {
    /// Its hosts, engines and sessions.
    pub setup: Setup,
    /// Its share of all engines and sessions.
    pub share: f64,
}

impl HostSample {
    /// Takes all hosts.
    pub fn whole(setup: &Setup) -> Self {
        Self { setup: setup.clone(), share: 1.0 }
    }

    /// Takes enough hosts of a setup whose engines and nodes are known.
    pub fn of(all: &Setup, hour: &BusyHour) -> Self {
        use Setting::*;
        let wanted = SAMPLED_REQUESTS * if hour.has_library() { LIBRARY_FACTOR } else { 1.0 };
        let fewest = if all[Sticky] < 1.0 { 2.0 } else { 1.0 };
        let nodes = (all[Nodes] * wanted / (hour.requests() * all[GrowthSessions])).round().max(fewest);
        if nodes >= all[Nodes] {
            return Self::whole(all);
        }
        let engines = (all[Engines] * nodes / all[Nodes]).round();
        let share = engines / all[Engines];
        let mut setup = all.clone();
        for (setting, value) in [(Nodes, nodes), (Engines, engines), (GrowthSessions, all[GrowthSessions] * share)] {
            setup.set(setting, value, "the sample");
        }
        // Each engine keeps its share of the space, even if the engines do not divide evenly among the hosts.
        for size in [Dram, Nvme, OffloadingDram].into_iter().filter(|size| all.has(*size)) {
            setup = setup.with(size, all[size] * share * all[Nodes] / nodes);
        }
        if all[Sticky] < 1.0 {
            // Among fewer engines, a random one is more often that of the session.
            let leaving = (1.0 - all[Sticky]) * (1.0 - 1.0 / all[Engines]);
            setup = setup.with(Sticky, 1.0 - leaving / (1.0 - 1.0 / engines));
        }
        Self { setup, share }
    }

    /// Scales the sums of a simulation of the sample to all hosts.
    pub fn scaled(&self, result: SimulationResult) -> SimulationResult {
        let of_all = |sum: f64| sum / self.share;
        SimulationResult {
            requests: of_all(result.requests),
            input_tokens: of_all(result.input_tokens),
            tokens: result.tokens.map(of_all),
            remote_nvme_tokens: of_all(result.remote_nvme_tokens),
            written_tokens: of_all(result.written_tokens),
            load_seconds: result.load_seconds.map(of_all),
            wait_seconds: of_all(result.wait_seconds),
            full_seconds: of_all(result.full_seconds),
            prefill_seconds: of_all(result.prefill_seconds),
            ..result
        }
    }
}
