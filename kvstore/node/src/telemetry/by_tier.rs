//! [`ByTier`]: a number for each tier that the server reads from.

use std::ops::{Index, IndexMut};

use kvkeep_core::Tier;

/// The tiers in which lookups find tokens. Engines read from the tier `gpu` without the server.
const TIERS: [Tier; 4] = [Tier::Dram, Tier::Nvme, Tier::Remote, Tier::Archive];

/// A value for each tier. The tier `gpu` counts as DRAM.
#[derive(Clone, Copy, Debug, Default)]
pub struct ByTier<T = u64>([T; TIERS.len()]);

impl<T> ByTier<T> {
    /// Returns the tiers with their values, the fastest first.
    pub fn iter(&self) -> impl Iterator<Item = (Tier, &T)> {
        TIERS.into_iter().zip(&self.0)
    }
}

impl ByTier {
    /// Returns the sum over all tiers.
    pub fn sum(&self) -> u64 {
        self.0.iter().sum()
    }
}

fn position(tier: Tier) -> usize {
    match tier {
        Tier::Gpu | Tier::Dram => 0,
        Tier::Nvme => 1,
        Tier::Remote => 2,
        Tier::Archive => 3,
    }
}

impl<T> Index<Tier> for ByTier<T> {
    type Output = T;

    fn index(&self, tier: Tier) -> &T {
        &self.0[position(tier)]
    }
}

impl<T> IndexMut<Tier> for ByTier<T> {
    fn index_mut(&mut self, tier: Tier) -> &mut T {
        &mut self.0[position(tier)]
    }
}

impl FromIterator<(Tier, u64)> for ByTier {
    fn from_iter<I: IntoIterator<Item = (Tier, u64)>>(values: I) -> Self {
        let mut sums = Self::default();
        values.into_iter().for_each(|(tier, value)| sums[tier] += value);
        sums
    }
}
