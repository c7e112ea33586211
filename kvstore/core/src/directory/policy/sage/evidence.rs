//! Estimates how likely blocks are to be reused, without mistaking noise for a pattern.
//!
//! The policy sorts blocks into classes, and their ages into buckets. A *hazard* is the probability that a block is
//! reused in a bucket, once it has reached that age. One bucket of one class sees few requests, so its measured hazard
//! is mostly noise, and a policy that looks for the best range of ages would chase every peak.
//!
//! A class therefore begins with the hazards of a more general one, which are scaled only where the uses around an age
//! differ from the expected ones by more than chance explains. Classes that do not differ keep equal hazards, which
//! orders their blocks by age alone.

use super::ages::BUCKETS;

/// How strongly the hazards of a class are pulled towards those of the more general one.
#[derive(Clone, Copy)]
pub(super) struct Shrinkage {
    /// The general hazards count as this many reused prompts.
    pub prior: f64,
    /// A difference counts from this χ² on.
    pub threshold: f64,
}

/// The weight of a bucket relative to its nearer neighbour, in each pass. The first finds the level, and the second the shape.
const DECAYS: [f64; 2] = [0.85, 0.7];
/// A single bucket needs strong evidence, such as that of clients on a timer.
const SINGLE_BUCKET: Shrinkage = Shrinkage { prior: 1.0, threshold: 25.0 };

/// The observations of a class by age, in prompts.
pub(super) struct Evidence {
    pub used: [f64; BUCKETS],
    pub at_risk: [f64; BUCKETS],
}

impl Evidence {
    /// The hazards of the class, given those of a more general one.
    pub(super) fn refine(&self, general: [f64; BUCKETS], shrinkage: Shrinkage) -> [f64; BUCKETS] {
        let smooth = DECAYS.into_iter().fold(general, |hazards, decay| self.correct(hazards, decay, shrinkage));
        self.correct(smooth, 0.0, SINGLE_BUCKET)
    }

    fn correct(&self, hazards: [f64; BUCKETS], decay: f64, shrinkage: Shrinkage) -> [f64; BUCKETS] {
        let used = with_neighbours(self.used, decay);
        let expected = with_neighbours(std::array::from_fn(|k| self.at_risk[k] * hazards[k]), decay);
        std::array::from_fn(|k| {
            let excess = used[k] - expected[k];
            let chance = shrinkage.threshold * used[k].midpoint(expected[k]);
            if excess.powi(2) <= chance {
                return hazards[k];
            }
            let believed = excess * (1.0 - (chance / excess.powi(2)).powi(2));
            (hazards[k] * (1.0 + believed / (expected[k] + shrinkage.prior))).min(1.0)
        })
    }
}

/// Adds all other counts to each one, weighted by `decay` to the power of their distance.
fn with_neighbours(counts: [f64; BUCKETS], decay: f64) -> [f64; BUCKETS] {
    let mut sums = counts;
    let mut younger = 0.0;
    let mut older = 0.0;
    for (up, down) in (0..BUCKETS).zip((0..BUCKETS).rev()) {
        sums[up] += younger;
        sums[down] += older;
        younger = (younger + counts[up]) * decay;
        older = (older + counts[down]) * decay;
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERAL: [f64; BUCKETS] = [0.05; BUCKETS];

    fn refined(at_risk: f64, used: impl FnMut(usize) -> f64) -> [f64; BUCKETS] {
        let evidence = Evidence { used: std::array::from_fn(used), at_risk: [at_risk; BUCKETS] };
        evidence.refine(GENERAL, Shrinkage { prior: 10.0, threshold: 1.0 })
    }

    #[test]
    fn scattered_uses_at_the_general_rate_change_nothing() {
        assert_eq!(refined(0.0, |_| 0.0), GENERAL);
        assert_eq!(refined(5.0, |k| f64::from(k % 4 == 1)), GENERAL);
    }

    #[test]
    fn many_requests_reveal_another_rate_and_a_sharp_peak() {
        assert!(refined(1000.0, |_| 200.0).iter().all(|hazard| (hazard - 0.2).abs() < 0.01));
        let timer = refined(1000.0, |k| if k == 30 { 900.0 } else { 0.0 });
        assert!(timer[30] > 0.85 && timer[29] < 0.01 && timer[31] < 0.01, "{timer:?}");
    }
}
