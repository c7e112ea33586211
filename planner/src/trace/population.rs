//! Many generated conversations, from which a few can be chosen that behave like all of them.
//!
//! A random choice would be far off, because the few longest conversations have most of the tokens. The list is therefore sorted by size
//! and divided into equal groups, and each group contributes the conversation that best offsets the error of the choices before it.

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::description::{Description, SharedStart};

/// The list ends with this many conversations, or with this many turns.
const MAX_CONVERSATIONS: usize = 1 << 14;
const MAX_TURNS: usize = 1 << 19;
/// The pauses that are told apart, in standard deviations from their median.
const PAUSES: [f64; 7] = [-1.0, -0.5, 0.0, 0.5, 1.0, 1.5, 3.0];

/// For each of [`PAUSES`], the tokens that are computed if a cache keeps a prompt for this long. The first number is that without a cache.
type ComputedTokens = [f64; PAUSES.len() + 1];

/// The time since the start in milliseconds and the tokens of each request of a conversation, without a shared prompt.
pub type OwnTurns = Vec<(u64, u32)>;

/// Draws any number of independent conversations. A [`Population`] lists the first ones.
pub fn independent(description: &Description) -> impl Iterator<Item = OwnTurns> {
    let mut rng = StdRng::seed_from_u64(1);
    std::iter::repeat_with(move || description.turns_from_start(SharedStart::default(), &mut rng))
}

/// Generated conversations, sorted by size, from which representative samples are drawn.
#[derive(Clone)]
pub struct Population(Vec<(OwnTurns, ComputedTokens)>);

impl Population {
    /// Generates the list.
    pub fn of(description: &Description) -> Self {
        let kept_ms = PAUSES.map(|distance| (description.pause_seconds.at(distance) * 1000.0) as u64);
        let mut listed = Vec::new();
        let mut requests = 0;
        for turns in independent(description).take(MAX_CONVERSATIONS) {
            let mut computed: ComputedTokens = [turns.iter().map(|(_, tokens)| f64::from(*tokens)).sum(); _];
            for ((before_ms, tokens), (at_ms, _)) in turns.iter().zip(&turns[1..]) {
                let too_short = kept_ms.partition_point(|kept| *kept < at_ms - before_ms);
                computed[1 + too_short..].iter_mut().for_each(|sum| *sum -= f64::from(*tokens));
            }
            requests += turns.len();
            listed.push((turns, computed));
            if requests >= MAX_TURNS {
                break;
            }
        }
        listed.sort_by_cached_key(|(turns, computed)| std::cmp::Reverse((turns.len(), computed[0] as u64)));
        Self(listed)
    }

    /// Returns the mean of a number over all conversations.
    pub fn mean(&self, of: impl Fn(&OwnTurns) -> f64) -> f64 {
        self.0.iter().map(|(turns, _)| of(turns)).sum::<f64>() / self.0.len() as f64
    }

    /// Chooses this many conversations. If the list is shorter, they repeat.
    pub fn choose(&self, count: usize) -> Vec<OwnTurns> {
        let mut error = ComputedTokens::default();
        let choose_one = |number: usize| {
            let first = number * self.0.len() / count;
            let group = &self.0[first..((number + 1) * self.0.len() / count).max(first + 1)];
            for (_, computed) in group {
                error.iter_mut().zip(computed).for_each(|(error, own)| *error -= own / group.len() as f64);
            }
            let error_with = |own: &ComputedTokens| error.iter().zip(own).map(|(a, b)| (a + b).abs()).sum::<f64>();
            let best = group.iter().min_by_key(|(_, computed)| error_with(computed) as u64);
            let (turns, computed) = best.expect("a group is never empty");
            error.iter_mut().zip(computed).for_each(|(error, own)| *error += own);
            turns.clone()
        };
        (0..count).map(choose_one).collect()
    }
}
