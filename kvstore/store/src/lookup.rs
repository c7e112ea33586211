//! Lookup, lease, touch and prefetch: the calls that transfer no bytes of parts.
//!
//! Lower bound for a lookup of n keys: n keyed hashes and n searches in the table; no I/O and no waiting. The directory is
//! locked for at most [`SLICE_KEYS`] keys at a time, so large batches do not delay other calls.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::{LookupOutcome, PrefixLookup, warm_for_search};
use kvkeep_core::{
    Digest, Handle, KeyDomain, LeaseId, LeaseRequest, MissReason, PartStatus, RequestId, RequestInfo, Result,
};

use super::leases::ask;
use super::put::PutRequest;
use super::read_backlog::ReadForecast;
use super::{BlockStore, Caller, SLICE_KEYS};

/// A lookup starts no prefetch that would let its tenant wait for more than this part of DRAM, because those blocks would evict
/// each other before they are used.
const PREFETCH_SHARE: u64 = 2;

/// A lease, and its remaining time.
pub type HeldLease = (LeaseId, Duration);

/// One prefix to look up.
#[derive(Clone, Debug)]
pub struct Lookup {
    /// The inference request. It identifies the lease.
    pub request_id: RequestId,
    /// Namespace and weights version.
    pub handle: Handle,
    /// Digests of the blocks, from the start of the prefix.
    pub digests: Vec<Digest>,
    /// Take a lease for this time.
    pub lease: Option<Duration>,
    /// Start loading the blocks into DRAM.
    pub promote: bool,
    /// Return a status and a tier per key.
    pub statuses: bool,
}

/// Result of a lookup.
#[derive(Debug)]
pub struct LookupResult {
    /// The namespace of the lookup.
    pub namespace: Arc<NamespaceRecord>,
    /// Length of the prefix, statuses, bytes per tier.
    pub outcome: LookupOutcome,
    /// Tokens in the prefix.
    pub prefix_tokens: u64,
    /// The lease, if one was taken.
    pub lease: Option<HeldLease>,
    /// Declared time to compute these tokens, in microseconds. 0: not declared.
    pub recompute_us: u64,
    /// Estimated time to load them, in microseconds. `None`: a tier has no recent measurement.
    pub load_us: Option<u64>,
    /// The time that the drives need for the parts that are only on NVMe. `None`: they have no recent measurement.
    pub nvme: Option<ReadForecast>,
}

impl BlockStore {
    /// The digests of keys under a handle. If the handle is not current, no block has these digests.
    pub fn digests<'a>(&self, caller: Caller, handle: Handle, keys: impl IntoIterator<Item = &'a [u8]>) -> Vec<Digest> {
        let namespace = self.views.any(handle.namespace);
        let domain = namespace.as_ref().map_or(KeyDomain(0), |n| n.key_domain(self.secret, caller.tenant));
        let (hasher, is_short) = (self.secret.hasher(domain, handle), namespace.is_some_and(|n| n.short_digests));
        let digests = keys.into_iter().map(|key| hasher.digest(key));
        digests.map(|digest| if is_short { digest.shortened() } else { digest }).collect()
    }

    /// The namespace of a handle, and whether the handle has its current weights version.
    pub fn namespace_of(&self, caller: Caller, handle: Handle) -> Result<(Arc<NamespaceRecord>, bool)> {
        let namespace = self.views.of_client(caller.tenant, handle.namespace)?;
        let current = namespace.weights_version == handle.weights_version;
        Ok((namespace, current))
    }

    /// Looks up one prefix. It never waits for I/O, and locks the directory for one slice at a time.
    pub fn lookup(&self, caller: Caller, info: &RequestInfo, lookup: &Lookup) -> Result<LookupResult> {
        self.lookup_under(None, caller, info, lookup)
    }

    /// As [`Self::lookup`]. If the request has no lease yet, its blocks are added to the one with this id, which may be new.
    pub fn lookup_under(
        &self,
        lease: Option<LeaseId>,
        caller: Caller,
        info: &RequestInfo,
        lookup: &Lookup,
    ) -> Result<LookupResult> {
        let (namespace, current) = self.namespace_of(caller, lookup.handle)?;
        if !current {
            return Ok(LookupResult::weights_version(lookup, namespace));
        }
        let now = self.clock.monotonic();
        let ask = lookup.lease.map(|ttl| ask(caller, lookup.request_id.clone(), lookup.handle, ttl));
        let ask = ask.map(|ask| LeaseRequest { fresh: lease.unwrap_or(ask.fresh), ..ask });
        let mut matcher = PrefixLookup::new(&namespace.layout, lookup.digests.len(), lookup.statuses, ask);
        for slice in lookup.digests.chunks(SLICE_KEYS) {
            matcher.feed(&mut self.storage.directory.lock(), slice, now)?;
            if !matcher.wants_more() {
                break;
            }
        }
        while lookup.lease.is_some() && matcher.settle(&mut self.storage.directory.lock(), info, self.clock.policy()) {}
        let outcome = matcher.finish(|index| self.journal.why_absent(&lookup.digests[index]));
        let boundary = outcome.prefix_blocks as usize;
        let backlog = &self.promoter.turns.backlog;
        let fits =
            || backlog.bytes_of(caller.tenant) + outcome.lower_bytes <= self.config.dram.bytes.0 / PREFETCH_SHARE;
        if lookup.promote && outcome.lower_bytes > 0 && fits() {
            self.prefetcher.prefetch(caller, &lookup.digests[..boundary]);
        }
        let prefix_tokens = boundary as u64 * u64::from(namespace.layout.tokens_per_block);
        Ok(LookupResult {
            prefix_tokens,
            lease: outcome.lease.and_then(|id| Some((id, self.leases.left_of(id)?))),
            recompute_us: namespace.layout.prefill_us(prefix_tokens),
            load_us: self.rates.load_us(outcome.upper_bytes, outcome.lower_bytes, self.promoter.under_way() as u64),
            nvme: backlog.forecast(caller.tenant, outcome.lower_bytes),
            outcome,
            namespace,
        })
    }

    /// Takes or extends a lease over the stored blocks among these. Returns a status per block: `Throttled` if it is stored, but
    /// the quotas of other tenants leave no space to lease it.
    pub fn lease(
        &self,
        caller: Caller,
        request: RequestId,
        handle: Handle,
        digests: &[Digest],
        ttl: Duration,
        info: &RequestInfo,
    ) -> Result<(Option<HeldLease>, Vec<PartStatus>)> {
        let (granted, held) = self.leases.lease_slices(&ask(caller, request, handle, ttl), digests, info)?;
        let is_stored = |digest| self.storage.directory.read().parts(digest).next().is_some();
        let status = |(held, digest)| match held {
            true => PartStatus::Hit,
            false if granted.is_some() && is_stored(digest) => PartStatus::Throttled,
            false => PartStatus::Miss,
        };
        Ok((
            granted.and_then(|id| Some((id, self.leases.left_of(id)?))),
            held.into_iter().zip(digests).map(status).collect(),
        ))
    }

    /// Leases the blocks that a reserve found present until the append that uses them has ended. This counts as an access,
    /// unless the lease of the request covers the block already: then it was counted before.
    pub(super) fn lease_present(&self, caller: Caller, lookup: &PutRequest, digests: &[Digest]) -> Option<LeaseId> {
        if digests.is_empty() {
            return None;
        }
        // This lease is separate from that of the request, because it ends with the append and not with the request. If the
        // client has reached its limits, the reserve still succeeds, only without a lease.
        let counted = self.storage.directory.read().leases().lease_of_request(caller.instance, &lookup.request);
        let ask = ask(caller, RequestId::default(), lookup.handle, self.config.limits.reservation_term());
        let id = ask.fresh;
        match self.leases.lease_slices(&LeaseRequest { counted, ..ask }, digests, &lookup.info) {
            Ok((lease, _)) => lease,
            Err(_) => {
                // The first slices can be leased already, and the client does not get the id.
                self.storage.directory.lock().leases_mut().release(id);
                None
            }
        }
    }

    /// Counts an access of each block, once per request. Blocks in a lease of the request, or in the `lease` of the call,
    /// were counted when it was taken. Returns how many blocks are stored.
    pub fn touch<'a>(
        &self,
        caller: Caller,
        request: &RequestId,
        lease: Option<LeaseId>,
        info: &RequestInfo,
        digests: impl IntoIterator<Item = &'a Digest>,
    ) -> u32 {
        let (now, digests) = (self.clock.policy(), Vec::from_iter(digests));
        let (mut absent, mut uncounted) = (0, Vec::new());
        for slice in digests.chunks(SLICE_KEYS) {
            let directory = self.storage.directory.read();
            warm_for_search(&directory, slice.iter().copied());
            let leases = [lease, directory.leases().lease_of_request(caller.instance, request)];
            let is_counted = |digest| leases.iter().flatten().any(|id| directory.leases().lease_holds(*id, digest));
            uncounted.extend(slice.iter().copied().filter(|digest| !is_counted(digest)));
            drop(directory);
            if !uncounted.is_empty() {
                let mut directory = self.storage.directory.lock();
                absent +=
                    uncounted.drain(..).filter(|digest| !directory.eviction_mut().access(digest, info, now)).count();
            }
        }
        (digests.len() - absent) as u32
    }
}

impl LookupResult {
    /// The result for a handle with old weights.
    fn weights_version(lookup: &Lookup, namespace: Arc<NamespaceRecord>) -> Self {
        let per_key = if lookup.statuses { lookup.digests.len() } else { 0 };
        let outcome = LookupOutcome {
            statuses: vec![PartStatus::Miss.code(); per_key],
            levels: vec![None; per_key],
            reason: Some(MissReason::Weights),
            ..LookupOutcome::default()
        };
        Self { namespace, outcome, prefix_tokens: 0, lease: None, recompute_us: 0, load_us: Some(0), nvme: None }
    }
}
