//! The speed of repairs, for the metrics and for `kvkeepctl cluster status`.

use std::time::Duration;

/// Weight of one measurement in the average speed of the repair.
const RATE_WEIGHT: f64 = 0.1;

/// Number of measurements without a copied byte after which the speed is 0. A large part needs several.
const MAX_IDLE: u32 = 10;

/// The speed at which a node copies blocks that it has missed.
#[derive(Debug, Default)]
pub(super) struct RepairRate {
    copied: u64,
    bytes_per_s: f64,
    idle: u32,
}

impl RepairRate {
    /// Takes the number of bytes since the start of the node, this time after the last one. Returns the average of the last
    /// seconds.
    pub(super) fn update(&mut self, copied: u64, time: Duration) -> u64 {
        let rate = (copied - std::mem::replace(&mut self.copied, copied)) as f64 / time.as_secs_f64();
        self.idle = if rate > 0.0 { 0 } else { self.idle + 1 };
        self.bytes_per_s = match self.bytes_per_s {
            _ if self.idle >= MAX_IDLE => 0.0,
            0.0 => rate,
            average => average + (rate - average) * RATE_WEIGHT,
        };
        self.bytes_per_s as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_speed_of_a_repair_is_right_at_once_and_ends_with_it() {
        let mut rate = RepairRate::default();
        let second = Duration::from_secs(1);
        assert_eq!(rate.update(0, second), 0);
        assert_eq!(rate.update(1000, second), 1000);
        assert_eq!(rate.update(3000, second), 1100);
        assert!((0..MAX_IDLE - 1).all(|_| rate.update(3000, second) > 0));
        assert_eq!(rate.update(3000, second), 0);
    }
}
