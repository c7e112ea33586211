//! Archives valuable prefixes before this node evicts them.
//!
//! A prefix that belongs to no session would otherwise have to be computed again after its eviction.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::Result;
use kvkeep_lifecycle::{Lifecycle, is_shared};
use kvkeep_store::{BlockStore, Caller};

use crate::cluster::cold_prefixes::ColdPrefixes;
use crate::tasks::spawn_walk;
use crate::telemetry::counters::NodeCounters;

/// After this time, other prefixes are the next victims.
const MAX_VICTIMS_AGE: Duration = Duration::from_secs(5);
/// A prefix that takes more than this part of the tier is not archived, because its lease would hold up the eviction.
const MAX_PREFIX_SHARE: u64 = 4;

/// Chooses valuable prefixes that are close to eviction, and uploads them.
pub(super) struct PrefixUploads {
    pub lifecycle: Arc<Lifecycle>,
    pub blocks: Arc<BlockStore>,
    pub cold: ColdPrefixes,
    pub counters: Arc<NodeCounters>,
}

impl PrefixUploads {
    pub async fn round(self: Arc<Self>) -> Result<()> {
        let archive = &self.lifecycle.ports.archive;
        let began = Instant::now();
        if archive.config.prefix_bytes.0 == 0 {
            return Ok(());
        }
        let victims = spawn_walk(&self, |uploads| uploads.cold.valuable_victims(|_| false)).await;
        for prefix in victims.into_iter().take_while(|_| began.elapsed() <= MAX_VICTIMS_AGE) {
            let handle = self.blocks.inventory.located(&prefix.end).first().map(|part| part.handle);
            let namespace =
                handle.and_then(|handle| self.blocks.views.any(handle.namespace).filter(|n| n.handle() == handle));
            let Some(namespace) = namespace.filter(|n| is_shared(n) && !archive.has_block(n.handle(), &prefix.end))
            else {
                continue;
            };
            let caller = Caller::node(namespace.tenant);
            let Some(leased) = self.cold.lease_prefix(caller, &prefix.end, namespace.handle(), false) else { continue };
            let mut digests: Vec<_> = leased.parts.ids.iter().map(|id| id.digest).collect();
            digests.dedup();
            let is_whole = digests.len() as u64 * u64::from(namespace.layout.tokens_per_block) == prefix.tokens;
            let is_small =
                leased.bytes <= self.cold.last_tier(&self.blocks.usage()).1.capacity_bytes / MAX_PREFIX_SHARE;
            let result = if is_whole && is_small {
                self.lifecycle.uploads.upload_prefix(&namespace, &digests).await
            } else {
                Ok(false)
            };
            self.blocks.leases.release(caller, &[leased.lease], &[]);
            self.counters.archived_prefixes.add(result?.into());
        }
        Ok(())
    }
}
