//! Runs the simulations of a plan, each only once.

use std::collections::VecDeque;
use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use anyhow::ensure;
use kvkeep_core::PolicyKind;
use parking_lot::Mutex;
use siphasher::sip::SipHasher13;

use super::hits::{self, EngineHit, EngineShape, NodeShape, TraceHits};
use super::host_sample::{HostSample, SAMPLED_REQUESTS};
use super::journal::Journal;
use super::models::GPUS_PER_NODE;
use super::settings::{MAX_ENGINES, MAX_NODES, Setting, Setup};
use super::timing::{self, NOT_SIMULATED, SimulationResult};
use super::{engine, growth, models, offloading};
use crate::policy::hints::{self, Hints};
use crate::trace::busy_hour::BusyHour;
use crate::trace::merge::MAX_GROWN_REFERENCES;
use crate::trace::prepared::Prepared;

/// Number of recent values that a [`Memo`] keeps.
const MEMO_VALUES: usize = 6;

/// The recent values of a function. If two threads need the same value, one computes it and the other waits.
struct Memo<K, V>(Mutex<VecDeque<(K, MemoCell<V>)>>);

type MemoCell<V> = Arc<Mutex<Option<Arc<V>>>>;

impl<K: PartialEq, V> Memo<K, V> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn get(&self, key: K, compute: impl FnOnce() -> anyhow::Result<V>) -> anyhow::Result<Arc<V>> {
        let mut recent = self.0.lock();
        let known = recent.iter().position(|(own, _)| *own == key).and_then(|at| recent.remove(at));
        let cell = known.map(|(_, cell)| cell).unwrap_or_default();
        recent.push_front((key, Arc::clone(&cell)));
        recent.truncate(MEMO_VALUES);
        drop(recent);
        let mut value = cell.lock();
        match &*value {
            Some(value) => Ok(Arc::clone(value)),
            None => Ok(Arc::clone(value.insert(Arc::new(compute()?)))),
        }
    }
}

/// The factors `growth.sessions` and `growth.context`.
type Growth = (f64, f64);

/// Where the requests of a plan come from.
pub enum Traffic {
    /// A list of them.
    Trace(Prepared),
    /// They are generated for the hosts that are simulated.
    Users(Box<BusyHour>),
}

impl Traffic {
    fn grown(&self, (sessions, context): Growth) -> anyhow::Result<Prepared> {
        match self {
            Self::Trace(trace) => {
                ensure!(
                    trace.references() as f64 * sessions <= MAX_GROWN_REFERENCES as f64,
                    "with growth.sessions = {sessions}, the workload has more than {MAX_GROWN_REFERENCES} blocks: use --limit"
                );
                Ok(growth::grow(trace, sessions, context))
            }
            Self::Users(hour) => {
                let mut trace = hour.trace(sessions)?;
                growth::lengthen(&mut trace, context);
                Ok(trace)
            }
        }
    }
}

/// Simulates setups for one workload.
pub struct Simulator {
    /// The eviction policy of the nodes.
    pub policy: PolicyKind,
    /// The results so far.
    pub journal: Mutex<Journal>,
    hints: Hints,
    given: Traffic,
    /// All hosts are simulated, and their policies learn as often as a server's.
    is_full: bool,
    /// A hash of the workload, the policy and the hints.
    fingerprint: SipHasher13,
    traces: Memo<Growth, Prepared>,
    engine_hits: Memo<(Growth, EngineShape), Vec<EngineHit>>,
    node_hits: Memo<(Growth, EngineShape, NodeShape), TraceHits>,
}

impl Simulator {
    /// Makes a simulator for a trace, whose results go to a journal.
    pub fn new(given: Prepared, policy: PolicyKind, hints: Hints, journal: Journal) -> Self {
        Self::of(Traffic::Trace(given), false, policy, hints, journal)
    }

    /// Makes a simulator for any traffic. `is_full`: the value of `--full`.
    pub fn of(given: Traffic, is_full: bool, policy: PolicyKind, hints: Hints, journal: Journal) -> Self {
        let mut fingerprint = SipHasher13::new();
        format!("{} {policy} {hints:?} {is_full}", env!("CARGO_PKG_VERSION")).hash(&mut fingerprint);
        match &given {
            Traffic::Trace(trace) => {
                trace.tokens_per_part.hash(&mut fingerprint);
                for request in &trace.requests {
                    (request.at_ms, request.session, format!("{:?}", request.info), &request.blocks)
                        .hash(&mut fingerprint);
                }
            }
            Traffic::Users(hour) => format!("{:?} {}", hour.day, hour.description).hash(&mut fingerprint),
        }
        let (journal, traces, engine_hits, node_hits) = (Mutex::new(journal), Memo::new(), Memo::new(), Memo::new());
        Self { policy, journal, hints, given, is_full, fingerprint, traces, engine_hits, node_hits }
    }

    /// Returns the busy hour of a plan for a number of users.
    pub fn busy_hour(&self) -> Option<&BusyHour> {
        match &self.given {
            Traffic::Trace(_) => None,
            Traffic::Users(hour) => Some(hour),
        }
    }

    /// Returns the part of a setup to simulate.
    pub fn sample(&self, setup: &Setup) -> HostSample {
        match self.busy_hour() {
            Some(hour) if !self.is_full => HostSample::of(setup, hour),
            _ => HostSample::whole(setup),
        }
    }

    /// Returns the trace of a setup, with its growth and its hints.
    ///
    /// # Errors
    /// The trace would be too large, or has too few requests.
    pub fn trace(&self, setup: &Setup) -> anyhow::Result<Arc<Prepared>> {
        let trace = self.traces.get(growth_of(setup), || {
            let mut trace = self.given.grown(growth_of(setup))?;
            if self.hints != Hints::default() {
                hints::give(&mut trace, self.hints, 1);
            }
            Ok(trace)
        })?;
        let first = trace.requests.get(engine::first_counted(&trace, setup));
        ensure!(
            first.is_some_and(|first| first.at_ms < trace.span_ms() || setup[Setting::EngineClients] > 0.0),
            "a plan needs requests at different times, and all {} requests after the warm-up have the same time",
            trace.requests.len() - engine::first_counted(&trace, setup)
        );
        Ok(trace)
    }

    /// Returns the sources of all requests.
    ///
    /// # Errors
    /// As [`Self::trace`].
    pub fn hits(&self, setup: &Setup) -> anyhow::Result<Arc<TraceHits>> {
        let (trace, growth) = (self.trace(setup)?, growth_of(setup));
        let (engines, nodes) = hits::shapes(&trace, setup);
        self.node_hits.get((growth, engines, nodes), || {
            hits::of_nodes(&trace, &self.engine_hits(setup)?, nodes, self.policy, !self.is_full)
        })
    }

    fn engine_hits(&self, setup: &Setup) -> anyhow::Result<Arc<Vec<EngineHit>>> {
        let trace = self.trace(setup)?;
        let (engines, _) = hits::shapes(&trace, setup);
        self.engine_hits.get((growth_of(setup), engines), || Ok(hits::of_engines(&trace, engines)))
    }

    /// Simulates a setup in which all settings have values.
    ///
    /// # Errors
    /// As [`Self::trace`], and if the journal cannot be written.
    pub fn run(&self, setup: &Setup) -> anyhow::Result<SimulationResult> {
        self.once("kvkeep", setup, || self.hits(setup))
    }

    /// Simulates the engines of a setup with vLLM's own offloading instead of KVKeep.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn run_offloading(&self, planned: &Setup) -> anyhow::Result<SimulationResult> {
        let setup = &offloading::setup(planned);
        self.once("offloading", setup, || {
            Ok(offloading::hits(&*self.trace(setup)?, &self.engine_hits(setup)?, setup).into())
        })
    }

    /// Returns the result of a kind of simulation from the journal, or computes it from the hits.
    fn once(
        &self,
        kind: &str,
        setup: &Setup,
        hits: impl FnOnce() -> anyhow::Result<Arc<TraceHits>>,
    ) -> anyhow::Result<SimulationResult> {
        let mut key = self.fingerprint;
        kind.hash(&mut key);
        Setting::ALL
            .iter()
            .filter(|setting| !NOT_SIMULATED.contains(setting))
            .for_each(|s| key.write_u64(setup[*s].to_bits()));
        if let Some(known) = self.journal.lock().get(key.finish()) {
            return Ok(known);
        }
        let result = timing::simulate(&*self.trace(setup)?, &*hits()?, setup);
        self.journal.lock().add(key.finish(), result.clone())?;
        Ok(result)
    }

    /// Derives all settings that have no value, except the sizes of the tiers.
    ///
    /// # Errors
    /// The settings contradict each other.
    pub fn complete(&self, given: &Setup) -> anyhow::Result<Setup> {
        use Setting::*;
        let mut setup = given.clone();
        models::derive_engine(&mut setup)?;
        let mut typical = setup.clone();
        if let Some(hour) = self.busy_hour() {
            ensure!(setup[EngineClients] == 0.0, "--users and engine.clients both set the load: leave out one of them");
            typical.set(GrowthSessions, (SAMPLED_REQUESTS / hour.requests()).min(1.0), "the sample");
        }
        let layout = setup.layout();
        let trace = self.trace(&typical)?;
        setup.derive(StoredRatio, |_| layout.stored_ratio(|reach| layout.stored_share(&trace, reach)));
        if !setup.has(Engines) {
            let engines = self.needed_engines(&setup)?;
            setup.derive(Engines, |_| engines);
        }
        self.derive_nodes(&mut setup);
        ensure!(
            setup[Nodes] <= setup[Engines],
            "each node of a plan needs an engine, and there are {} nodes and {} engines: lower nodes, or raise engines",
            setup[Nodes],
            setup[Engines]
        );
        Ok(setup)
    }

    fn derive_nodes(&self, setup: &mut Setup) {
        use Setting::*;
        // A sample can stand for several clusters.
        let most = if self.busy_hour().is_some() && !self.is_full { MAX_ENGINES } else { MAX_NODES };
        setup.derive(Nodes, |s| (s[Engines] * s[EngineGpus] / GPUS_PER_NODE).ceil().min(s[Engines]).min(most));
    }

    /// Returns a number of engines that keeps `engine.load` without KVKeep.
    fn needed_engines(&self, setup: &Setup) -> anyhow::Result<f64> {
        let mut engines = if setup.has(Setting::Nodes) { setup[Setting::Nodes] } else { 1.0 };
        if let Some(hour) = self.busy_hour() {
            // No cache saves the new tokens. Starting with fewer engines would send all users to the sampled hosts.
            let (sessions, context) = growth_of(setup);
            let new_tokens = hour.conversations_per_hour() * sessions * hour.mean_own_tokens * context / 3600.0;
            let fewest = new_tokens / setup[Setting::EnginePrefill] / setup[Setting::EngineLoad];
            ensure!(
                fewest <= MAX_ENGINES,
                "these users need at least {fewest:.0} engines, and a plan can have {MAX_ENGINES}: lower --users, and multiply the result"
            );
            engines = engines.max(fewest.floor());
        }
        loop {
            let mut tried = setup.with(Setting::Engines, engines);
            self.derive_nodes(&mut tried);
            let sample = self.sample(&tried);
            let result = sample.scaled(self.run(&sample.setup.without_store())?);
            let needed = result.prefill_seconds.max(result.full_seconds) / result.seconds / setup[Setting::EngineLoad];
            // Further engines would bring further clients.
            if needed <= engines || setup[Setting::EngineClients] > 0.0 {
                return Ok(engines);
            }
            ensure!(
                engines < MAX_ENGINES,
                "the workload needs more than the {MAX_ENGINES} engines that a plan can have: check its times or --users, or plan a \
                 share of it with growth.sessions"
            );
            // More engines also have more cache, so fewer than `needed` can be enough.
            engines = (engines * needed).sqrt().ceil().clamp(engines + 1.0, MAX_ENGINES);
        }
    }
}

fn growth_of(setup: &Setup) -> Growth {
    (setup[Setting::GrowthSessions], setup[Setting::GrowthContext])
}
