//! Starts the clock of a node, which both its connections to other nodes and its store need.

use std::sync::Arc;

use kvkeep_store::clock::Clock;
use kvkeep_store::clock_record::ClockRecord;

use super::{Config, PolicyClock};

/// Compares the wall clock with the record in the data folder. Blocks.
pub(crate) fn start_clock(config: &Config) -> Arc<Clock> {
    let recorded = ClockRecord::of(&config.data_dir).read();
    Arc::new(Clock::new(config.policy_clock == PolicyClock::Request).after(recorded.as_ref()))
}
