//! The data that the policy learns: how likely a block of each class is used again at each age, and how valuable it is
//! therefore.
//!
//! The *hazards* come from the Kaplan-Meier estimator with right censoring: of the blocks that reached an age, the share
//! that was used in the bucket that begins there. A class has the hazards of its coarse class, as far as its own
//! [evidence](super::evidence) is weak. The blocks of one prompt are used together, so they are one observation. The
//! *index* is the Gittins index: the highest rate of hits per second of occupied memory that can be reached by keeping a
//! block from its age until some later one. Observations fade with a half-life of a day.

use super::ages::{Ages, BUCKETS};
use super::calendar::Calendar;
use super::classes::{CLASSES, COARSE, ClassId, ClassKind, HISTORY, NOISES, TRUSTS, USE_STEPS};
use super::evidence::{Evidence, Shrinkage};
use crate::ids::Instant;

/// What it takes for ordinary blocks to depart from the first assumption, for a coarse class to depart from them, and for a class
/// to depart from its coarse class.
const ORDINARY_SHRINKAGE: Shrinkage = Shrinkage { prior: 1.0, threshold: 0.5 };
const COARSE_SHRINKAGE: Shrinkage = Shrinkage { prior: 2.0, threshold: 4.0 };
const CLASS_SHRINKAGE: Shrinkage = Shrinkage { prior: 12.0, threshold: 1.2 };
/// The first coarse classes have the *ordinary* blocks. The others contain the system prompts, which would distort the rest.
const ORDINARY: usize = 4;
/// All hints of a kind count as this many requests of one of its classes.
const CLASS_PRIOR: f64 = 16.0;
/// What is assumed about a kind of hint counts as this many requests.
const COARSE_PRIOR: f64 = 4.0;
/// The average prompt counts as this many requests for the depth of a class.
const DEPTH_PRIOR: f64 = 4.0;
/// The assumption for the first minutes: `FIRST_USES / (FIRST_AGE_MS + age)` uses per millisecond, so that older blocks are evicted
/// first.
const FIRST_USES: f64 = 0.2;
const FIRST_AGE_MS: f64 = 30_000.0;
/// Assumed probability that a partly filled block is used again, as a share of that of an ordinary one.
const TAIL_BELIEF: f64 = 0.1;
/// Assumed probability that a session comes back after its announced end, as a share of that of any block. Its blocks are
/// evicted before all others until one session was seen to come back.
const ENDED_BELIEF: f64 = 1e-3;
/// Hazards cannot rise from this many buckets after the longest observed gap. Few blocks have reached the highest ages, so the assumption
/// for the first minutes prevails there, and would keep the oldest blocks for good at the expense of all new ones.
const QUIET_BUCKETS: usize = 8;
/// Half-life of observations, in milliseconds.
const HALF_LIFE_MS: f64 = 24.0 * 3600.0 * 1000.0;
/// Per noise level, the number of buckets around the estimate in which the next use is expected at first.
const BELIEVED_SPREAD: [usize; NOISES] = [4, 8, 14];

/// Hits per second by class and age.
pub(crate) type HitRates = Box<[[f32; BUCKETS]; CLASSES]>;
/// A value per age bucket.
pub(crate) type PerBucket = [f64; BUCKETS];
const NOTHING: PerBucket = [0.0; BUCKETS];

/// For each class without a hint, its accesses and the sum of their positions in their prompts.
pub(crate) type Depths = [[f64; 2]; HISTORY];

/// Observations, and when they were made. See the module.
pub(crate) struct Hazards {
    /// Uses by class and gap.
    pub(crate) used: Box<[PerBucket; CLASSES]>,
    /// Blocks that are not observed any more, by class and by their age at that time.
    pub(crate) lost: Box<[PerBucket; CLASSES]>,
    pub(crate) requests: RequestCounts,
    pub(crate) depths: Depths,
    faded: Option<Instant>,
}

/// The number of requests, counted by the first blocks of their prompts, and the number of accesses.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct RequestCounts {
    pub(crate) accesses: f64,
    pub(crate) requests: f64,
}

impl RequestCounts {
    /// Average number of blocks of a request; 1 before the first request.
    pub(super) fn blocks(self) -> f64 {
        if self.requests > 0.0 { (self.accesses / self.requests).max(1.0) } else { 1.0 }
    }
}

/// Observations of one class, or of several classes together, by age or by the distance from an estimate.
struct Observed<const N: usize = BUCKETS> {
    used: [f64; N],
    /// Blocks that reached the bucket and were observed in it. Those that were lost in it count half.
    at_risk: [f64; N],
}

impl<const N: usize> Observed<N> {
    const NONE: Self = Self { used: [0.0; N], at_risk: [0.0; N] };

    /// Adds observations whose first bucket is bucket `at` here.
    fn add(&mut self, at: usize, other: &Observed) {
        for k in 0..BUCKETS {
            self.used[at + k] += other.used[k];
            self.at_risk[at + k] += other.at_risk[k];
        }
    }
}

impl Observed {
    fn new(used: &PerBucket, open: &PerBucket) -> Self {
        let mut at_risk = NOTHING;
        let mut later = 0.0;
        for k in (0..BUCKETS).rev() {
            at_risk[k] = later + used[k] + open[k] / 2.0;
            later += used[k] + open[k];
        }
        Self { used: *used, at_risk }
    }

    /// The hazards. `belief` counts as `prior` observations.
    fn hazards(&self, prior: f64, belief: impl Fn(usize) -> f64) -> PerBucket {
        std::array::from_fn(|k| ((self.used[k] + prior * belief(k)) / (self.at_risk[k] + prior)).clamp(0.0, 1.0))
    }
}

impl Hazards {
    pub(crate) fn new() -> Self {
        let none = || Box::new([NOTHING; CLASSES]);
        Self {
            used: none(),
            lost: none(),
            requests: RequestCounts::default(),
            depths: [[0.0; 2]; HISTORY],
            faded: None,
        }
    }

    /// Counts an access of the `first` block of a prompt, or of another one.
    pub(crate) fn accessed(&mut self, first: bool) {
        self.requests.accesses += 1.0;
        self.requests.requests += f64::from(u8::from(first));
    }

    /// Records that an access has put the block at `index` of its prompt into `class`.
    pub(crate) fn entered(&mut self, class: ClassId, index: u32) {
        if let Some([accesses, positions]) = self.depths.get_mut(class.index()) {
            *accesses += 1.0;
            *positions += f64::from(index) + 0.5;
        }
    }

    /// Records that a block of `class` was used after a gap in bucket `gap`. It represents `weight` blocks.
    pub(crate) fn used(&mut self, class: ClassId, gap: usize, weight: u32) {
        self.used[class.index()][gap] += f64::from(weight);
    }

    /// Records that a block of `class` is not observed any more, at an age in bucket `age`.
    pub(crate) fn lost(&mut self, class: ClassId, age: usize, weight: u32) {
        self.lost[class.index()][age] += f64::from(weight);
    }

    /// All observations, including blocks that are still open, for [`Observations::learn`].
    pub(crate) fn seen(&mut self, calendar: &Calendar, now: Instant) -> Observations {
        self.fade(now);
        let blocks = self.requests.blocks();
        Observations {
            used: self.used.clone(),
            lost: self.lost.clone(),
            blocks,
            depths: self.depths,
            calendar: calendar.clone(),
            now,
        }
    }

    fn fade(&mut self, now: Instant) {
        if let Some(before) = self.faded.filter(|before| *before < now) {
            let factor = fading(now, before);
            let RequestCounts { accesses, requests } = &mut self.requests;
            for seen in self.used.iter_mut().chain(self.lost.iter_mut()).flatten().chain([accesses, requests]) {
                *seen *= factor;
            }
            self.depths.as_flattened_mut().iter_mut().for_each(|seen| *seen *= factor);
        }
        self.faded = Some(now);
    }

    /// All blocks that were not used again, including those that are still open, in the form of `lost`, for a snapshot.
    pub(crate) fn open_and_lost(&self, ages: &Ages, calendar: &Calendar, now: Instant) -> Box<[PerBucket; CLASSES]> {
        let mut lost = self.lost.clone();
        for (class, lost) in lost.iter_mut().enumerate() {
            calendar.visit(ClassId(class as u8), |at, count| {
                lost[ages.since(now, at)] += f64::from(count) * fading(now, at);
            });
        }
        lost
    }
}

/// A copy of all observations, so that learning needs no lock.
pub(crate) struct Observations {
    pub(super) used: Box<[PerBucket; CLASSES]>,
    pub(super) lost: Box<[PerBucket; CLASSES]>,
    /// Average number of blocks of a request. Together they are one observation.
    pub(super) blocks: f64,
    calendar: Calendar,
    now: Instant,
    pub(super) depths: Depths,
}

impl Observations {
    /// Computes the index.
    pub(crate) fn learn(&self, ages: &Ages) -> HitRates {
        let [class_prior, coarse_prior] = [CLASS_PRIOR, COARSE_PRIOR].map(|requests| requests * self.blocks);
        let observed: Vec<Observed> = (0..CLASSES).map(|c| self.observed(ages, ClassId(c as u8))).collect();
        let mut whole: Observed = Observed::NONE;
        let mut ended: [Observed; TRUSTS] = [Observed::NONE; TRUSTS];
        // By the distance from the estimate, which is bucket `BUCKETS`.
        let mut off: [Observed<{ 2 * BUCKETS }>; NOISES] = [Observed::NONE; NOISES];
        for (class, seen) in observed.iter().enumerate() {
            match ClassId(class as u8).sort() {
                ClassKind::History { .. } => whole.add(0, seen),
                ClassKind::Ended { trust } => ended[trust].add(0, seen),
                ClassKind::Due { noise, due } => off[noise].add(BUCKETS - due, seen),
            }
        }
        let quiet_from = whole.used.iter().rposition(|uses| *uses > 0.0).unwrap_or(0) + QUIET_BUCKETS;
        let level_off = |mut hazards: PerBucket| {
            (quiet_from..BUCKETS).for_each(|k| hazards[k] = hazards[k].min(hazards[k - 1]));
            hazards
        };
        let first =
            |k| FIRST_USES * ages.width_ms(k) as f64 / (FIRST_AGE_MS + (ages.start_ms(k) + ages.width_ms(k)) as f64);
        let ordinary =
            self.evidence(&observed, |_, c| c < ORDINARY).refine(std::array::from_fn(first), ORDINARY_SHRINKAGE);
        let mut coarse = [ordinary; COARSE];
        for c in 0..COARSE {
            let general = match c {
                USE_STEPS => ordinary.map(|hazard| hazard * TAIL_BELIEF),
                _ if c < ORDINARY => ordinary,
                _ => coarse[c - 1],
            };
            coarse[c] = self.evidence(&observed, |_, other| other == c).refine(general, COARSE_SHRINKAGE);
        }
        let ended = ended.map(|seen| seen.hazards(coarse_prior, |k| ordinary[k] * ENDED_BELIEF));
        let mut index: HitRates = Box::new([[0.0; BUCKETS]; CLASSES]);
        for (class, seen) in observed.iter().enumerate() {
            let hazards = match ClassId(class as u8).sort() {
                ClassKind::History { coarse: c } => {
                    level_off(self.evidence(&observed, |other, _| other == class).refine(coarse[c], CLASS_SHRINKAGE))
                }
                ClassKind::Ended { trust } => level_off(seen.hazards(class_prior, |k| ended[trust][k])),
                ClassKind::Due { noise, due } => seen.hazards(class_prior, |k| {
                    let (off, at) = (&off[noise], BUCKETS - due + k);
                    let belief = believed(BELIEVED_SPREAD[noise], k, due, ordinary[k]);
                    (off.used[at] + coarse_prior * belief) / (off.at_risk[at] + coarse_prior)
                }),
            };
            gittins(ages, &hazards, &mut index[class]);
        }
        index
    }

    /// Adds up the classes without a hint that `wanted` accepts, given their number and coarse class.
    fn evidence(&self, observed: &[Observed], wanted: impl Fn(usize, usize) -> bool) -> Evidence {
        let (mut sum, mut depths) = (Observed::<BUCKETS>::NONE, Vec::new());
        for (class, (seen, depth)) in observed.iter().zip(self.depths).enumerate() {
            if let ClassKind::History { coarse } = ClassId(class as u8).sort()
                && wanted(class, coarse)
            {
                sum.add(0, seen);
                depths.extend((coarse != USE_STEPS).then_some(depth));
            }
        }
        // A prompt has only one tail.
        let blocks = if depths.is_empty() { 1.0 } else { self.blocks_together(&depths) };
        Evidence { used: sum.used.map(|n| n / blocks), at_risk: sum.at_risk.map(|n| n / blocks) }
    }

    /// How many blocks of these classes are one observation: their mean position, because a few long prompts can have most of them.
    fn blocks_together(&self, depths: &[[f64; 2]]) -> f64 {
        let mean = |depths: &[[f64; 2]]| {
            let [accesses, positions] = [0, 1].map(|n| depths.iter().map(|depth| depth[n]).sum::<f64>());
            let prior = DEPTH_PRIOR * self.blocks;
            (positions + prior * self.blocks / 2.0) / (accesses + prior)
        };
        // Positions far beyond the blocks of a request mean that only some positions have a block, as in a sample.
        mean(depths) * (3.0 * self.blocks / mean(&self.depths)).min(1.0)
    }

    fn observed(&self, ages: &Ages, class: ClassId) -> Observed {
        let mut open = self.lost[class.index()];
        let now = self.now;
        self.calendar.visit(class, |at, count| open[ages.since(now, at)] += f64::from(count) * fading(now, at));
        Observed::new(&self.used[class.index()], &open)
    }
}

/// The weight at `now` of an observation made at `at`.
fn fading(now: Instant, at: Instant) -> f64 {
    (-(now.0.saturating_sub(at.0) as f64) / HALF_LIFE_MS).exp2()
}

/// The assumed probability of a use in bucket `k` that was announced for bucket `due`, before anything was learned. Within
/// the spread, all buckets are equally likely. After it, the probability is that of `any` block.
fn believed(spread: usize, k: usize, due: usize, any: f64) -> f64 {
    if k + spread < due {
        0.0
    } else if k <= due + spread {
        1.0 / (due + spread + 1 - k) as f64
    } else {
        any
    }
}

/// Computes the Gittins index of each age. It starts at the last bucket, and joins a bucket with the range after it as long
/// as that range has a higher value by itself.
fn gittins(ages: &Ages, hazards: &PerBucket, index: &mut [f32; BUCKETS]) {
    #[derive(Clone, Copy)]
    struct AgeRange {
        hits: f64,
        seconds: f64,
        survive: f64,
    }
    let mut later: Vec<AgeRange> = Vec::with_capacity(BUCKETS);
    for k in (0..BUCKETS).rev() {
        let hazard = hazards[k];
        let mut mine = AgeRange {
            hits: hazard,
            seconds: ages.width_ms(k) as f64 / 1000.0 * (1.0 - hazard / 2.0),
            survive: 1.0 - hazard,
        };
        while let Some(next) = later.last().filter(|next| next.hits * mine.seconds > mine.hits * next.seconds) {
            mine.hits += mine.survive * next.hits;
            mine.seconds += mine.survive * next.seconds;
            mine.survive *= next.survive;
            later.pop();
        }
        later.push(mine);
        index[k] = (mine.hits / mine.seconds) as f32;
    }
}

const _: () = assert!(HISTORY < CLASSES);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RequestInfo;

    /// Learns from a dozen requests whose prompts have this many blocks. Returns the index of each age of their class before
    /// and after.
    fn learned(blocks: u32) -> (Vec<f32>, Vec<f32>) {
        let ages = Ages::new();
        let class = ClassId::of_history(&super::super::classes::AccessFeatures {
            uses: 1,
            gap: None,
            tail: false,
            info: &RequestInfo::default(),
        });
        let mut hazards = Hazards::new();
        let before = hazards.seen(&Calendar::new(), Instant(0)).learn(&ages)[class.index()].to_vec();
        for request in 0..12 {
            (0..blocks).for_each(|block| hazards.accessed(block == 0));
            (0..blocks).for_each(|block| hazards.entered(class, block));
            hazards.used(class, 10 + request % 3, blocks);
            hazards.lost(class, 20 + request, blocks);
        }
        let index = hazards.seen(&Calendar::new(), Instant(0)).learn(&ages);
        (before, index[class.index()].to_vec())
    }

    #[test]
    fn if_no_block_returns_the_oldest_ones_are_evicted_first() {
        let (ages, class, mut hazards) = (Ages::new(), ClassId(0), Hazards::new());
        (0..1000).for_each(|seconds| hazards.lost(class, ages.since(Instant(seconds * 1000), Instant(0)), 1));
        let index = hazards.seen(&Calendar::new(), Instant(0)).learn(&ages)[class.index()];
        assert!(index.is_sorted_by(|younger, older| younger >= older), "{index:?}");
    }

    #[test]
    fn a_prompt_is_one_experience_however_many_blocks_it_has() {
        let (before, of_one) = learned(1);
        let (_, of_many) = learned(200);
        assert_ne!(before, of_one, "nothing was learned");
        for (k, (one, many)) in of_one.iter().zip(&of_many).enumerate() {
            assert!(
                (one - many).abs() <= one.abs() * 1e-5,
                "bucket {k}: {one} for prompts of one block, {many} for 200"
            );
        }
    }
}
