//! What the cache is worth for each model of each tenant: the tokens that lookups have found or missed, and the time that loads
//! have saved.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{Digest, RequestId, TenantId, Tier};
use kvkeep_store::counters::{Count, ReasonCounts};
use kvkeep_wire::convert::TokenMiss;
use parking_lot::Mutex;

use super::by_tier::ByTier;

/// Maximum number of models with counters of their own, of all tenants together. Further ones share counters.
pub const MAX_MODELS: usize = 128;
/// Number of recent lookups and reports whose repetition is recognized, 8 bytes each.
const RECENT_LOOKUPS: usize = 4096;

/// A tenant and the name of one of its models.
pub type TenantModel = (TenantId, String);

/// The counters of all models since the start of the node.
pub struct Traffic {
    models: Mutex<BTreeMap<TenantId, BTreeMap<String, Arc<ModelCounters>>>>,
    others: Arc<ModelCounters>,
    /// Hashes of recent lookups and reports. A newer one replaces an older one with the same place.
    recent: Box<[AtomicU64]>,
}

/// The counters of one model of a tenant.
#[derive(Default)]
pub struct ModelCounters {
    lookups: Count,
    found: ByTier<Count>,
    missed: ReasonCounts,
    disk_busy: Count,
    saved_us: AtomicI64,
}

impl Default for Traffic {
    fn default() -> Self {
        let recent = (0..RECENT_LOOKUPS).map(|_| AtomicU64::default()).collect();
        Self { models: Mutex::default(), others: Arc::default(), recent }
    }
}

impl Traffic {
    /// Returns the counters for the model of a namespace.
    pub fn of(&self, namespace: &NamespaceRecord) -> Arc<ModelCounters> {
        let (tenant, model) = (namespace.tenant, &namespace.layout.model);
        let mut models = self.models.lock();
        if let Some(counters) = models.get(&tenant).and_then(|models| models.get(model)) {
            return Arc::clone(counters);
        }
        let own = models.get(&tenant).map_or(0, BTreeMap::len) as u64;
        if is_full(&models) || own >= TenantId::max_share(MAX_MODELS as u64) {
            return Arc::clone(&self.others);
        }
        Arc::clone(models.entry(tenant).or_default().entry(model.clone()).or_default())
    }

    /// Whether this request has looked up the same blocks recently. Engines repeat lookups, for example if a request had to wait.
    pub fn is_repeated(&self, request: &RequestId, digests: &[Digest]) -> bool {
        let Some(last) = digests.last().filter(|_| !request.as_bytes().is_empty()) else { return false };
        // The last key depends on all blocks, and its digest on the namespace, too.
        self.is_recent((request, last))
    }

    /// Whether a report with this id was counted recently. Clients repeat a report if its answer is late. The id 0 is none.
    pub fn is_repeated_report(&self, tenant: TenantId, id: u64) -> bool {
        id != 0 && self.is_recent((tenant, id))
    }

    /// Notes a call, and returns whether it had been noted before.
    fn is_recent(&self, call: impl Hash) -> bool {
        let mut hasher = DefaultHasher::new();
        call.hash(&mut hasher);
        let hash = hasher.finish();
        self.recent[hash as usize % RECENT_LOOKUPS].swap(hash, Ordering::Relaxed) == hash
    }

    /// Returns tenant, model and counters of each model. `None`: the counters that all further models share.
    pub fn models(&self) -> Vec<(Option<TenantModel>, Arc<ModelCounters>)> {
        let models = self.models.lock();
        let own = models.iter().flat_map(|(tenant, models)| {
            models.iter().map(|(model, counters)| (Some((*tenant, model.clone())), Arc::clone(counters)))
        });
        let others = (self.others.lookups() > 0).then(|| (None, Arc::clone(&self.others)));
        own.chain(others).collect()
    }
}

fn is_full(models: &BTreeMap<TenantId, BTreeMap<String, Arc<ModelCounters>>>) -> bool {
    models.values().map(BTreeMap::len).sum::<usize>() >= MAX_MODELS
}

/// Splits tokens that this node has found into those in DRAM and those that are only on NVMe, by their bytes.
pub fn split(tokens: u64, dram_bytes: u64, nvme_bytes: u64) -> [u64; 2] {
    let share = u128::from(tokens) * u128::from(nvme_bytes);
    let nvme = share.checked_div(u128::from(dram_bytes) + u128::from(nvme_bytes)).unwrap_or_default() as u64;
    [tokens - nvme, nvme]
}

impl ModelCounters {
    /// Counts a lookup: the tokens that it has found in each tier, and those that it has missed.
    pub fn looked_up(&self, found: ByTier, missed: impl IntoIterator<Item = (impl Into<TokenMiss>, u64)>) {
        self.lookups.one();
        found.iter().for_each(|(tier, tokens)| self.found[tier].add(*tokens));
        for (miss, tokens) in missed {
            match miss.into() {
                TokenMiss::Block(reason) => self.missed.add(reason, tokens),
                TokenMiss::DiskBusy => self.disk_busy.add(tokens),
            }
        }
    }

    /// Counts the time that a load has saved. It is negative if the engine would have computed the tokens sooner.
    pub fn saved(&self, us: i64) {
        self.saved_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Returns the number of lookups.
    pub fn lookups(&self) -> u64 {
        self.lookups.get()
    }

    /// Returns the tokens that were found in each tier. The archive is left out until it has had some.
    pub fn found(&self) -> impl Iterator<Item = (Tier, u64)> {
        self.found.iter().map(|(tier, count)| (tier, count.get())).filter(|found| *found != (Tier::Archive, 0))
    }

    /// Returns the tokens that were missed for each reason.
    pub fn missed(&self) -> impl Iterator<Item = (TokenMiss, u64)> {
        let of_blocks = self.missed.iter().map(|(reason, tokens)| (reason.into(), tokens));
        of_blocks.chain([(TokenMiss::DiskBusy, self.disk_busy.get())])
    }

    /// Returns the time that loads have saved, in microseconds. 0 if they have saved none.
    pub fn saved_us(&self) -> u64 {
        u64::try_from(self.saved_us.load(Ordering::Relaxed)).unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use kvkeep_core::layout::Fingerprint;
    use kvkeep_core::{KvLayout, MissReason, NamespaceId, Topology, WeightsVersion};

    use super::*;

    pub(crate) fn namespace(tenant: u32, model: &str) -> NamespaceRecord {
        let layout = KvLayout {
            model: model.into(),
            dtype: String::new(),
            memory_layout: String::new(),
            hash_algorithm: String::new(),
            hash_seed: String::new(),
            tokens_per_block: 16,
            topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
            groups: Vec::new(),
            prefill_us_per_token: 0,
            prefill_doubles_at_tokens: 0,
            near_row_values: 0,
        };
        NamespaceRecord {
            id: NamespaceId(1),
            tenant: TenantId(tenant),
            tenant_name: String::new(),
            name: String::new(),
            layout,
            fingerprint: Fingerprint([0; 16]),
            weights_version: WeightsVersion(1),
            weights_id: String::new(),
            short_digests: false,
            digests_of_0_1: false,
        }
    }

    #[test]
    fn the_number_of_models_is_bounded_and_the_rest_shares_counters() {
        let traffic = Traffic::default();
        for n in 0..MAX_MODELS + 10 {
            traffic
                .of(&namespace(n as u32 % 3, &format!("m{n}")))
                .looked_up(ByTier::default(), [(MissReason::Evicted, 1); 2]);
        }
        let models = traffic.models();
        assert_eq!(models.len(), MAX_MODELS + 1);
        let of = |own| models.iter().filter(move |(model, _)| model.is_some() == own).map(|(_, c)| c.lookups());
        assert_eq!((of(true).sum::<u64>(), of(false).sum::<u64>()), (MAX_MODELS as u64, 10));
        traffic.of(&namespace(1, "m1")).saved(-5);
        assert_eq!(traffic.of(&namespace(1, "m1")).saved_us(), 0);
    }

    #[test]
    fn only_the_same_blocks_of_the_same_request_are_a_repetition() {
        let traffic = Traffic::default();
        let digest = |n: u8| [Digest::from_slice(&[n; 16]).unwrap()];
        let request = |id: &[u8]| RequestId::new(id).unwrap();
        let lookups = [
            (&b"a"[..], 1, false),
            (b"a", 1, true),
            (b"a", 2, false),
            (b"b", 1, false),
            (b"", 1, false),
            (b"", 1, false),
        ];
        for (id, blocks, is_repeated) in lookups {
            assert_eq!(traffic.is_repeated(&request(id), &digest(blocks)), is_repeated, "{id:?} {blocks}");
        }
    }

    #[test]
    fn all_found_tokens_are_in_a_tier() {
        assert_eq!(split(160, 10, 0), [160, 0]);
        assert_eq!(split(160, 5, 5), [80, 80]);
        assert_eq!(split(100, 2, 1), [67, 33]);
        assert_eq!(split(16, 0, 0), [16, 0], "a block of which no part is needed");
    }
}
