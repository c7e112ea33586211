//! Configuration of an engine.

use std::time::Duration;

use kvkeep_core::KvLayout;

use crate::call::Call;
use crate::config::ClientConfig;
use crate::error::{Error, Result};

/// Maximum number of queues of an engine.
pub const MAX_QUEUES: usize = 16;
/// Maximum number of calls of one queue that are running or wait to be polled. There are twice as many cancel flags as
/// calls in all queues.
pub const MAX_IN_FLIGHT: usize = 512;

/// Configuration of an engine.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Configuration of the client. `lost` is ignored, because an engine always gets misses.
    pub client: ClientConfig,
    /// Name of the namespace.
    pub namespace: String,
    /// Layout of the model's KV cache.
    pub layout: KvLayout,
    /// Digest of the model weights and adapters. KV cache of other weights is neither read nor written.
    pub weights_id: String,
    /// Number of queues for submitted calls, 1 to [`MAX_QUEUES`]. Each has its own completions and event descriptor.
    pub queues: usize,
    /// Number of calls per queue that are running or wait to be polled, 1 to [`MAX_IN_FLIGHT`]. Further calls are refused.
    pub max_in_flight: usize,
}

impl EngineConfig {
    /// Returns a configuration with one queue of 64 calls and the default client.
    pub fn new(namespace: impl Into<String>, layout: KvLayout, weights_id: impl Into<String>) -> Self {
        Self {
            client: ClientConfig::default(),
            namespace: namespace.into(),
            layout,
            weights_id: weights_id.into(),
            queues: 1,
            max_in_flight: 64,
        }
    }

    pub(super) fn deadline_of(&self, call: &Call) -> Duration {
        call.deadline.unwrap_or(self.client.deadline).min(super::MAX_DEADLINE)
    }

    pub(super) fn validate(&self) -> Result<()> {
        self.client.check()?;
        self.layout.validate()?;
        if self.namespace.is_empty() {
            return Err(Error::config("the name of the namespace is empty"));
        }
        if !(1..=MAX_QUEUES).contains(&self.queues) || !(1..=MAX_IN_FLIGHT).contains(&self.max_in_flight) {
            return Err(Error::config("queues must be 1 to 16, and max_in_flight 1 to 512")
                .with("queues", self.queues)
                .with("max_in_flight", self.max_in_flight));
        }
        Ok(())
    }
}
