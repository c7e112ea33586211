//! The results around a chosen setup: with single settings changed, with more traffic, and for all sizes of a cache.

use serde::Serialize;

use super::countdown::Countdown;
use super::figures::Evaluation;
use super::settings::{Setting, Setup};
use super::simulator::Simulator;
use crate::parallel;
use crate::policy::sampling::{self, Estimate, SampleRate};

/// The settings that are halved and doubled. Those that do not change the hits come first, while the hits are still in memory.
const VARIED: [Setting; 17] = {
    use Setting::*;
    [
        EnginePrefill,
        DramRead,
        NvmeRead,
        LinkRate,
        GpuLink,
        GpuPrice,
        DramPrice,
        NvmePrice,
        NvmeEndurance,
        OffloadingDram,
        Dram,
        Nvme,
        EngineCache,
        TokenBytes,
        Sticky,
        GrowthSessions,
        GrowthContext,
    ]
};
/// Share of the engine's cache that the tier `gpu` gets in the comparison.
const GPU_TIER_SHARE: f64 = 0.25;
/// Number of sizes in the curve.
const CURVE_POINTS: i32 = 20;
/// The same for a sample of the hosts, whose curve is smooth, and the factor by which its sample is smaller.
const USERS_CURVE: (i32, u32) = (7, 4);
/// The largest size in the curve, which has all blocks, is this many times the smallest one.
const CURVE_RANGE: f64 = 200.0;
/// Roughly how long it takes to find the engines for more traffic, and to estimate the curve, in replays of the workload.
const GROWTH_COST: f64 = 3.0;
const CURVE_COST: f64 = 6.0;

/// Returns the same for a variation of a setting.
fn cost(setting: Setting) -> f64 {
    use Setting::*;
    match setting {
        Dram | Nvme => 1.0,
        EngineCache | TokenBytes | Sticky | GrowthSessions | GrowthContext | GpuTier => 1.5,
        _ => 0.1,
    }
}

/// The results with half and with twice the value of one setting.
pub struct Sensitivity {
    /// The setting.
    pub setting: Setting,
    /// The two results.
    pub results: [Evaluation; 2],
}

/// The hit rate of one cache that receives all requests.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CurvePoint {
    /// Bytes of KV cache.
    pub bytes: f64,
    /// The hit rate with its error.
    #[serde(flatten)]
    pub estimate: Estimate,
}

/// See the module.
pub struct Variations {
    /// One for each varied setting. The engines and nodes stay the same.
    pub sensitivities: Vec<Sensitivity>,
    /// The results with more traffic, each with its description. Derived numbers of engines and nodes grow with it.
    pub growth: Vec<(&'static str, Evaluation)>,
    /// The result with the tier `gpu` if the setup has none, and otherwise without it.
    pub other_gpu_tier: Evaluation,
    /// The hit rate for many sizes.
    pub curve: Vec<CurvePoint>,
    /// The share of the blocks from which the curve is estimated.
    pub sample: SampleRate,
}

impl Variations {
    /// Simulates the variations. `given`: the chosen setup without its derived values.
    ///
    /// # Errors
    /// As [`Simulator::run`].
    pub fn of(
        simulator: &Simulator,
        given: &Setup,
        chosen: &Setup,
        sample: Option<SampleRate>,
    ) -> anyhow::Result<Self> {
        let varied = VARIED.iter().flat_map(|setting| [cost(*setting); 2]).chain([cost(Setting::GpuTier)]);
        let costs = Vec::from_iter(varied.chain([GROWTH_COST; 3]).chain([CURVE_COST]));
        Countdown::during("variations", &costs, |countdown| Self::simulate(simulator, given, chosen, sample, countdown))
    }

    fn simulate(
        simulator: &Simulator,
        given: &Setup,
        chosen: &Setup,
        sample: Option<SampleRate>,
        countdown: &Countdown,
    ) -> anyhow::Result<Self> {
        use Setting::*;
        let scaled = |setup: &Setup, setting, factor: f64| setup.with(setting, setup[setting] * factor);
        let varied = VARIED.iter().flat_map(|setting| [0.5, 2.0].map(|factor| (*setting, chosen[*setting] * factor)));
        let gpu_tier = if chosen[GpuTier] > 0.0 { 0.0 } else { chosen[EngineCache] * GPU_TIER_SHARE };
        let results = parallel::map(&Vec::from_iter(varied.chain([(GpuTier, gpu_tier)])), |&(setting, value)| {
            countdown.step(cost(setting), || Evaluation::of(simulator, chosen.with(setting, value)))
        });
        let mut results = results.into_iter();
        let mut next = || results.next().expect("each setup has a result");
        // A variation can be impossible, such as half of one session. The plan is of use without it.
        let possible = |name: &str, result: anyhow::Result<Evaluation>| {
            result
                .inspect_err(|error| {
                    eprintln!(
                        "the report leaves out its comparison with {name}, for which this does not work: {error:#}"
                    )
                })
                .ok()
        };
        let sensitivity = |setting: Setting| {
            let [half, twice] = [next(), next()].map(|result| possible(&format!("another {}", setting.name()), result));
            Some(Sensitivity { setting, results: [half?, twice?] })
        };
        let sensitivities = VARIED.into_iter().filter_map(sensitivity).collect();
        let other_gpu_tier = next()?;

        let (sessions, context) = (scaled(given, GrowthSessions, 2.0), scaled(given, GrowthContext, 2.0));
        let both = scaled(&sessions, GrowthContext, 2.0);
        let grow = |setup: &Setup| Evaluation::of(simulator, simulator.complete(setup)?);
        let grown = parallel::map(&[sessions, context, both], |setup| countdown.step(GROWTH_COST, || grow(setup)));
        let named = ["twice the sessions", "twice as long prompts", "both"].into_iter().zip(grown);
        let growth = named.filter_map(|(name, result)| Some((name, possible(name, result)?))).collect();

        let hosts = simulator.sample(chosen);
        let trace = simulator.trace(&hosts.setup)?;
        let (points, factor) = if hosts.share < 1.0 { USERS_CURVE } else { (CURVE_POINTS, 1) };
        let sample = sample.unwrap_or_else(|| SampleRate(SampleRate::for_trace(&trace).0 * factor));
        let percent = |n: i32| 100.0 / CURVE_RANGE.powf(f64::from(n) / f64::from(points - 1));
        let mut blocks: Vec<_> = (0..points).rev().map(|n| trace.blocks(percent(n))).collect();
        blocks.dedup();
        let point = |(blocks, estimate): (&usize, _)| CurvePoint {
            bytes: *blocks as f64 * f64::from(trace.tokens_per_part) * chosen.cached_bytes() / hosts.share,
            estimate,
        };
        let estimates = countdown.step(CURVE_COST, || sampling::curve(&trace, simulator.policy, &blocks, sample))?;
        let curve = blocks.iter().zip(estimates).map(point).collect();
        Ok(Self { sensitivities, growth, other_gpu_tier, curve, sample })
    }

    /// Returns the smallest size in the curve whose hit rate is within one point of the highest one, and the highest one.
    pub fn enough(&self) -> (f64, f64) {
        let highest = self.curve.last().map_or(0.0, |point| point.estimate.hit_rate);
        let enough = self.curve.iter().find(|point| point.estimate.hit_rate >= highest - 0.01);
        (enough.map_or(0.0, |point| point.bytes), highest)
    }

    /// Returns the settings that change a number, each with the largest change, the most important one first.
    pub fn influences(&self, chosen: &Evaluation, name: &str) -> Vec<(&Sensitivity, f64)> {
        let change = |other: &Evaluation| (other.sheet.value(name) - chosen.sheet.value(name)).abs();
        let largest = |sensitivity: &Sensitivity| sensitivity.results.iter().map(change).fold(0.0, f64::max);
        let mut all: Vec<_> =
            self.sensitivities.iter().map(|sensitivity| (sensitivity, largest(sensitivity))).collect();
        all.retain(|(_, change)| *change > chosen.sheet.value(name).abs() * 1e-3);
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        all
    }
}
