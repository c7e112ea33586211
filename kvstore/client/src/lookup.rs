//! `lookup` finds the longest cached prefix.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_core::ids::LeaseId;
use kvkeep_core::{MissReason, PartStatus, RequestId, Tier};
use kvkeep_proto::v1;

use crate::block_protocol::pending_release::PendingRelease;
use crate::block_protocol::pool::Pool;
use crate::call::Call;
use crate::connection::Greeting;
use crate::convert;
use crate::error::{Error, Result};
use crate::namespace::{Lease, Namespace};
use crate::started_call::StartedCall;

/// One prefix to look up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LookupQuery {
    /// Keys of the prefix in order, from the first block on.
    pub keys: Vec<Bytes>,
    /// Request id that names the lease. If it is empty, the one of the call is used.
    pub request_id: RequestId,
    /// Leases the cached blocks for this time. Zero is the default of the server, and `None` takes no lease.
    pub lease: Option<Duration>,
    /// Starts to load the cached blocks into DRAM.
    pub promote: bool,
    /// Returns the status and tier of each block.
    pub statuses: bool,
    /// Ends this lease first. This saves a call if you read one batch after the other.
    pub release: Option<LeaseId>,
}

impl LookupQuery {
    /// Returns a query without a lease.
    pub fn of(keys: Vec<Bytes>) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Returns the number of statuses in the answer.
    pub(crate) fn status_count(&self) -> usize {
        if self.statuses { self.keys.len() } else { 0 }
    }

    /// Requests a lease on the cached blocks.
    #[must_use]
    pub fn leased(mut self, ttl: Duration) -> Self {
        self.lease = Some(ttl);
        self
    }
}

/// Returns the releases that these queries carry, which are repeated in the background unless they are settled.
pub(crate) fn carried_releases(pool: &Pool, queries: &[LookupQuery]) -> Option<PendingRelease> {
    let lease_ids = Vec::from_iter(queries.iter().filter_map(|query| Some(query.release?.0)));
    (!lease_ids.is_empty()).then(|| pool.pending(&v1::ReleaseRequest { lease_ids, ..Default::default() }))
}

/// The longest cached prefix.
#[derive(Clone, Debug, PartialEq)]
pub struct CachedPrefix {
    /// Number of blocks that an engine can use. The rules of all groups are met.
    pub prefix_blocks: u32,
    /// Number of tokens in these blocks.
    pub prefix_tokens: u64,
    /// The lease, if one was requested and blocks were found.
    pub lease: Option<Lease>,
    /// Status of each key, if requested.
    pub statuses: Vec<PartStatus>,
    /// Slowest tier of each key, if requested.
    pub tiers: Vec<Option<Tier>>,
    /// Size of the prefix, the time to load and to compute it, and what the server recommends.
    pub estimate: v1::LoadEstimate,
    /// Reason why the prefix ends here. `None` if all keys were found, and `refused` if the server accepts no longer prompt.
    pub reason: Option<MissReason>,
}

impl CachedPrefix {
    /// Returns the id of the lease, for [`Namespace::get`].
    pub fn lease_id(&self) -> Option<LeaseId> {
        self.lease.map(|l| l.id)
    }

    /// Returns the result for an unreachable server. `keys` is the number of requested statuses.
    pub(crate) fn miss(keys: usize, reason: MissReason) -> Self {
        Self {
            prefix_blocks: 0,
            prefix_tokens: 0,
            lease: None,
            statuses: vec![PartStatus::Miss; keys],
            tiers: vec![None; keys],
            estimate: v1::LoadEstimate::default(),
            reason: Some(reason),
        }
    }

    /// `hello` says how many keys of the query were sent.
    pub(crate) fn from_proto(mut result: v1::LookupResult, query: &LookupQuery, hello: &Greeting) -> Result<Self> {
        if let Some(detail) = result.error.take() {
            return Err(Error::from_detail(detail));
        }
        let keys = hello.fitting(&query.keys).len();
        let fits = |n: usize| n == keys || n == 0;
        if result.prefix_blocks as usize > keys || !fits(result.statuses.len()) || !fits(result.tiers.len()) {
            return Err(
                Error::protocol("the answer to a lookup has another number of keys than the query").with("keys", keys)
            );
        }
        let mut found = Self {
            prefix_blocks: result.prefix_blocks,
            prefix_tokens: result.prefix_tokens,
            lease: result.lease.and_then(Lease::from_proto),
            statuses: convert::statuses_from_proto(&result.statuses),
            tiers: convert::tiers_from_proto(&result.tiers),
            estimate: result.estimate.unwrap_or_default(),
            reason: convert::reason_opt_from_proto(result.reason),
        };
        if keys < query.keys.len() {
            found.statuses.resize(query.status_count(), PartStatus::Miss);
            found.tiers.resize(query.status_count(), None);
            found.reason.get_or_insert(MissReason::Refused);
        }
        Ok(found)
    }
}

impl Namespace {
    /// Looks up one prefix. If the server is unreachable, the result is a miss, or an error if
    /// [`crate::OnUnreachable::Errors`] is configured.
    ///
    /// # Errors
    /// `throttled` if the server is overloaded: compute the prompt, and look up the next one after
    /// [`Error::retry_after`].
    pub async fn lookup(&self, query: &LookupQuery, call: &Call) -> Result<CachedPrefix> {
        let mut results = self.lookup_many(std::slice::from_ref(query), call).await?;
        results.pop().unwrap_or_else(|| Err(Error::protocol("the answer to a lookup is empty")))
    }

    /// Looks up several prefixes in as few calls as the limits of the server allow. Returns one result per query. A
    /// single query can fail.
    pub async fn lookup_many(&self, queries: &[LookupQuery], call: &Call) -> Result<Vec<Result<CachedPrefix>>> {
        self.lookup_batches(queries, call).await
    }

    fn lookup_batches<'a>(
        &'a self,
        queries: &'a [LookupQuery],
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<Result<CachedPrefix>>>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(queries.len());
            let shared = &self.client.shared;
            let started = StartedCall::with_default(call, shared.config.deadline);
            for queries in self.split(queries) {
                let request = |ctx| v1::LookupRequest {
                    ctx: Some(ctx),
                    queries: queries.iter().map(|q| self.query_to_proto(q, call)).collect(),
                };
                let releases = carried_releases(&shared.pool, queries);
                let reply = match shared.call(&started.rest(), request).await {
                    Ok(reply) => reply,
                    Err(e) => {
                        let reason = shared.miss(e)?;
                        results.extend(queries.iter().map(|q| Ok(CachedPrefix::miss(q.status_count(), reason))));
                        continue;
                    }
                };
                releases.into_iter().for_each(PendingRelease::settle);
                if reply.results.len() != queries.len() {
                    return Err(Error::protocol("the answer to a lookup has another number of results than queries")
                        .with("queries", queries.len())
                        .with("answers", reply.results.len()));
                }
                let hello = shared.hello();
                results.extend(
                    reply.results.into_iter().zip(queries).map(|(r, q)| CachedPrefix::from_proto(r, q, &hello)),
                );
            }
            Ok(results)
        })
    }

    /// Call this with a connection, because the limits of the server are unknown before. A prompt is not split, because windows and
    /// states, other nodes and the archive all need its beginning.
    pub(crate) fn query_to_proto(&self, query: &LookupQuery, call: &Call) -> v1::LookupQuery {
        let keys = self.client.shared.hello().fitting(&query.keys);
        if keys.len() < query.keys.len() && !self.client.shared.warned_of_long_prompt.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                blocks = query.keys.len(),
                looked_up = keys.len(),
                "the server accepts only the beginning of a long prompt, so the rest is a miss: update the server, or raise its \
                 limits.max_prompt_keys and limits.max_envelope_bytes"
            );
        }
        let request_id = if query.request_id.as_bytes().is_empty() { &call.request_id } else { &query.request_id };
        let key_bytes = keys.first().map_or(0, Bytes::len);
        let is_packed = key_bytes > 0
            && self.client.shared.hello().has("packed_keys")
            && keys.iter().all(|key| key.len() == key_bytes);
        v1::LookupQuery {
            request_id: Bytes::copy_from_slice(request_id.as_bytes()),
            handle: self.wire_handle(),
            keys: if is_packed { Vec::new() } else { keys.to_vec() },
            packed_keys: if is_packed { keys.concat().into() } else { Bytes::new() },
            key_bytes: if is_packed { key_bytes as u32 } else { 0 },
            lease: query.lease.map(|ttl| v1::LeaseOptions { ttl_ms: convert::millis_to_proto(ttl) }),
            promote: query.promote,
            want_statuses: query.statuses,
            map: false,
            release_lease_id: convert::lease_to_proto(query.release),
            digests: Bytes::new(),
        }
    }

    /// Splits queries by the limits of the server for queries and keys per call. A single query above the limit is sent
    /// alone.
    fn split<'q>(&self, queries: &'q [LookupQuery]) -> impl Iterator<Item = &'q [LookupQuery]> + use<'q> {
        let limits = self.client.hello().limits;
        let mut rest = queries;
        std::iter::from_fn(move || {
            let mut keys = 0;
            let fit = rest
                .iter()
                .take(limits.max_lookup_queries.max(1))
                .take_while(|q| {
                    keys += q.keys.len();
                    keys <= limits.max_batch_keys
                })
                .count();
            let (head, tail) = rest.split_at(fit.max(1).min(rest.len()));
            rest = tail;
            (!head.is_empty()).then_some(head)
        })
    }
}
