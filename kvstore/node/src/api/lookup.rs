//! Lookup, lease, release, touch, prefetch and remove: the requests that move no blocks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_core::directory::Level;
use kvkeep_core::{Digest, Error, ErrorKind, Handle, Key, LeaseId, MissReason, PartStatus, RequestId, Result, Tier};
use kvkeep_proto::v1;
use kvkeep_store::clock::Clock;
use kvkeep_store::failpoint;
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::mapped::{ArenaLocation, PartLocation, PartLocations};
use kvkeep_store::reservations::ReservationId;
use kvkeep_tiers::dram::MappedSite;
use kvkeep_wire::convert::{self, TokenMiss};
use kvkeep_wire::mapped_table::{self, Record, RecordPlace};

use super::call_meter::{CallMeter, FoundKeys};
use super::grants::PendingLease;
use super::{Api, ApiCall, KeyBatch, check_keys, digests_from_proto, within};
use crate::read::{FoundPrefix, FurtherBlocks};
use crate::tasks::cut_short;
use crate::telemetry::by_tier::ByTier;
use crate::telemetry::request_log::{COMPUTED_AT_BUSY_DISK, LoggedCall};
use crate::telemetry::traffic::split;

/// A lookup of more keys takes longer than about 200 us. It runs on a thread of its own, so that short calls do not wait for
/// it.
pub const MAX_INLINE_KEYS: usize = 1024;

/// The memory for each key of a lookup, however short the key is: its digest, copies of that, and its result.
const KEY_MEMORY_BYTES: u64 = 3 * size_of::<Digest>() as u64;

/// The label of a lookup whose tokens count only with the engine's [`v1::PromptReport`].
const REPORTED_LABEL: &str = "system/reported";

/// The number of blocks in a query.
pub fn block_count(query: &v1::LookupQuery) -> usize {
    query.keys.len() + query.packed_keys.len() / query.key_bytes.max(1) as usize + query.digests.len() / 16
}

/// The keys of a query, in whichever form it has them.
fn keys_of(query: &v1::LookupQuery) -> impl Iterator<Item = &[u8]> {
    query.keys.iter().map(|key| &key[..]).chain(query.packed_keys.chunks(query.key_bytes.max(1) as usize))
}

fn check_packed_keys(query: &v1::LookupQuery) -> Result<()> {
    let (bytes, key_bytes) = (query.packed_keys.len(), query.key_bytes as usize);
    if bytes == 0 {
        return Ok(());
    }
    if !query.keys.is_empty() || !bytes.is_multiple_of(key_bytes) {
        let message = "packed_keys must be a multiple of key_bytes long, and cannot be combined with keys";
        return Err(Error::new(ErrorKind::InvalidArgument, message).with("bytes", bytes).with("key_bytes", key_bytes));
    }
    Key::new(&query.packed_keys[..key_bytes]).map(drop)
}

/// A query that must wait for a slower tier.
struct WaitingLookup {
    query: v1::LookupQuery,
    lookup: Lookup,
    prefix: FoundPrefix,
    lease: Option<PendingLease>,
}

impl Api {
    /// Finds the longest cached prefix of each query. `may_map`: the client may learn where parts are in the shared memory.
    pub async fn lookup(
        self: &Arc<Self>,
        call: ApiCall,
        queries: Vec<v1::LookupQuery>,
        may_map: bool,
    ) -> Result<v1::LookupReply> {
        let began = Instant::now();
        within("limits.max_lookup_queries", queries.len(), self.config.limits.max_lookup_queries)?;
        let keys: usize = queries.iter().map(block_count).sum();
        within("limits.max_prompt_keys", keys, self.config.limits.longest_prompt())?;
        call.memory.cover(keys as u64 * KEY_MEMORY_BYTES)?;
        let api = Arc::clone(self);
        let look = move || {
            let mut elsewhere = Vec::new();
            let mut results = Vec::with_capacity(queries.len());
            for query in queries {
                let at = results.len();
                results.push(match api.lookup_one(&call, query, may_map) {
                    Ok(Ok(result)) => result,
                    Ok(Err(waiting)) => {
                        elsewhere.push((at, waiting));
                        v1::LookupResult::default()
                    }
                    Err(error) => error_result(&error),
                });
            }
            (call, results, elsewhere)
        };
        let (call, mut results, elsewhere) = if keys <= MAX_INLINE_KEYS {
            look()
        } else {
            tokio::task::spawn_blocking(look).await.map_err(|_| cut_short())?
        };
        let mut nodes_wait = Duration::ZERO;
        if !elsewhere.is_empty() {
            let asked = Instant::now();
            // All queries wait for the other nodes at the same time.
            let looking = elsewhere.into_iter().map(|(at, waiting)| {
                let call = &call;
                async move {
                    let WaitingLookup { query, lookup, mut prefix, lease } = *waiting;
                    self.reads.finish_lookup(call.read(), &lookup, &mut prefix).await;
                    (at, self.result(call, &query, &lookup, prefix, lease))
                }
            });
            for (at, result) in futures_util::future::join_all(looking).await {
                results[at] = result.unwrap_or_else(|e| error_result(&e));
            }
            nodes_wait = asked.elapsed();
        }
        failpoint::at("match.answered");
        let mut meter = CallMeter::start(&self.telemetry, &call, "lookup");
        (meter.began, meter.keys, meter.waits.nodes) = (began, keys, nodes_wait);
        let (found, bytes) = found_keys(&results);
        (meter.found, meter.bytes) = (Some(found), bytes);
        Ok(v1::LookupReply { results })
    }

    /// Looks up a prefix. `Err` in the result: it must wait for a slower tier.
    fn lookup_one(
        &self,
        call: &ApiCall,
        query: v1::LookupQuery,
        may_map: bool,
    ) -> Result<Result<v1::LookupResult, Box<WaitingLookup>>> {
        if let Some(lease) = convert::lease_from_proto(query.release_lease_id) {
            failpoint::at("release.asked");
            self.end_leases(call, &[lease], &[]);
        }
        check_keys(&query.keys)?;
        check_packed_keys(&query)?;
        let handle = convert::handle_from_proto(query.handle)?;
        self.admit_lookup(call, handle, block_count(&query))?;
        let request_id = if query.request_id.is_empty() {
            call.context.request_id.clone()
        } else {
            RequestId::new(&query.request_id)?
        };
        if query.map && !(may_map && query.lease.is_some()) {
            return Err(Error::new(
                ErrorKind::Denied,
                "map needs a lease, and the Unix socket as a user that may map: auth.map_uids",
            ));
        }
        let digests = match call.is_node {
            true => digests_from_proto(&query.digests)?,
            false => self.blocks.digests(call.caller, handle, keys_of(&query)),
        };
        let lookup = Lookup {
            request_id,
            handle,
            digests,
            lease: query.lease.map(|l| self.config.limits.lease_term(l.ttl_ms)),
            promote: query.promote,
            statuses: query.want_statuses,
        };
        let lease = lookup.lease.map(|_| call.grants.begin_lease(call.caller, &lookup.request_id));
        let prefix = self.reads.lookup(call.read(), &lookup)?;
        lease.iter().for_each(|lease| lease.note(prefix.found.lease.map(|(id, _)| id)));
        self.note_prompt(call, &lookup.request_id, handle, &lookup.digests);
        if let Some(cluster) = self.cluster.as_ref().filter(|_| call.is_node) {
            cluster.remote.moves.lent(&lookup, &prefix.found);
        }
        if prefix.must_wait() {
            return Ok(Err(Box::new(WaitingLookup { query, lookup, prefix, lease })));
        }
        self.result(call, &query, &lookup, prefix, lease).map(Ok)
    }

    /// Remembers a prompt for later hints and the engine's speed, and records the prompt for capacity planning. The node of the client
    /// does this for other nodes.
    fn note_prompt(&self, call: &ApiCall, request: &RequestId, handle: Handle, digests: &[Digest]) {
        if call.is_node {
            return;
        }
        self.sessions.hints.prompts.set(handle.namespace, &call.context.info, digests);
        self.telemetry.compute_times.report(handle.namespace, call.context.compute_us_per_token);
        if call.context.is_counted() {
            self.telemetry.record_prompt(call.caller, &call.context.info, request, handle, digests);
        }
    }

    /// Checks whether the node accepts new work. If not, the tokens of the lookup count as missed. Lookups of other nodes pass,
    /// because these have admitted them.
    fn admit_lookup(&self, call: &ApiCall, handle: Handle, blocks: usize) -> Result<()> {
        if call.is_node {
            return Ok(());
        }
        let admitted = self.clients.admission.check(call.caller.tenant);
        if admitted.is_err() {
            let (namespace, _) = self.blocks.namespace_of(call.caller, handle)?;
            let tokens = blocks as u64 * u64::from(namespace.layout.tokens_per_block);
            let missed = [(MissReason::Throttled, tokens), (MissReason::Throttled, 0)];
            if call.context.is_counted() && call.context.label != REPORTED_LABEL {
                self.telemetry.traffic.of(&namespace).looked_up(ByTier::default(), missed);
            }
            self.telemetry.counters.throttled_lookups.one();
        }
        admitted
    }

    /// Counts and logs a lookup, and makes its result.
    fn result(
        &self,
        call: &ApiCall,
        query: &v1::LookupQuery,
        lookup: &Lookup,
        prefix: FoundPrefix,
        lease: Option<PendingLease>,
    ) -> Result<v1::LookupResult> {
        let FoundPrefix { found, local_blocks, further, .. } = prefix;
        let lease_id = found.lease.map(|(id, _)| id);
        lease.iter().for_each(|lease| lease.note(lease_id));
        let blocks_with_reason = if call.context.label == REPORTED_LABEL {
            self.miss_of(lookup, &found).1 as u32
        } else {
            self.count_tokens(call, lookup, &found, &further);
            0
        };
        self.log_lookup(call, query, lookup, &found)?;
        // Blocks from elsewhere are not in this node's memory yet, so the client then reads all parts with a get. So it does if some
        // blocks are not leased.
        let mapped = match found.lease.filter(|_| query.map && further.is_empty() && !found.outcome.is_lease_limited) {
            None => None,
            Some((lease, _)) => {
                let digests = &lookup.digests[..local_blocks];
                let parts = self.blocks.map_blocks(call.caller, lease, digests, &Vec::from_iter(keys_of(query)))?;
                if found.outcome.lower_bytes == 0 {
                    // The client reads all of these blocks in place, without a get.
                    if call.context.is_counted() {
                        let (us, tokens) = (call.context.compute_us_per_token, [(Tier::Dram, found.prefix_tokens)]);
                        self.telemetry.count_load(&found.namespace, us, ByTier::from_iter(tokens), Duration::ZERO);
                    }
                    self.log(call, "get", lookup, found.outcome.prefix_blocks, found.outcome.prefix_blocks, None);
                }
                Some(mapped_to_proto(parts))
            }
        };
        lease.into_iter().for_each(|lease| lease.grant(lease_id));
        Ok(v1::LookupResult { mapped, ..lookup_to_proto(found, &further, blocks_with_reason) })
    }

    /// Counts each token of a lookup once: in the tier that has it, or with the reason of its miss. `further`: the blocks that only
    /// slower tiers have.
    fn count_tokens(&self, call: &ApiCall, lookup: &Lookup, found: &LookupResult, further: &[(Tier, FurtherBlocks)]) {
        // The node of the client counts the lookups of other nodes.
        if call.is_node
            || !call.context.is_counted()
            || self.telemetry.traffic.is_repeated(&lookup.request_id, &lookup.digests)
        {
            return;
        }
        let (model, outcome) = (self.telemetry.traffic.of(&found.namespace), &found.outcome);
        let tokens = |blocks: usize| blocks as u64 * u64::from(found.namespace.layout.tokens_per_block);
        if tokio::time::Instant::now() >= call.deadline {
            // The engine does not wait any more, and computes the whole prompt.
            return model.looked_up(
                ByTier::default(),
                [(MissReason::Late, tokens(lookup.digests.len())), (MissReason::Late, 0)],
            );
        }
        let (prefix, missing) = lookup.digests.split_at(lookup.digests.len().min(outcome.prefix_blocks as usize));
        let (reason, known) = self.miss_of(lookup, found);
        let mut by_tier: ByTier = further.iter().map(|(tier, found)| (*tier, tokens(found.blocks as usize))).collect();
        [by_tier[Tier::Dram], by_tier[Tier::Nvme]] =
            split(tokens(prefix.len()).saturating_sub(by_tier.sum()), outcome.upper_bytes, outcome.lower_bytes);
        let unknown = tokens(missing.len() - known);
        model.looked_up(by_tier, [(reason, tokens(known)), (MissReason::NeverStored, unknown)]);
    }

    /// Returns why the prefix ends, and how many blocks miss for this reason.
    fn miss_of(&self, lookup: &Lookup, found: &LookupResult) -> (MissReason, usize) {
        let missing = lookup.digests.get(found.outcome.prefix_blocks as usize..).unwrap_or_default();
        // The first missing block ends the prefix. It is also the reason for all later blocks that are or were stored.
        match (found.outcome.reason.unwrap_or(MissReason::NeverStored), missing) {
            (MissReason::NeverStored, _) | (_, []) => (MissReason::NeverStored, 0),
            (reason @ (MissReason::Weights | MissReason::Late), _) => (reason, missing.len()),
            (reason, [_, later @ ..]) => (reason, 1 + self.blocks.inventory.known_blocks(later)),
        }
    }

    /// Counts a prompt as its engine reports it. Tiers and reasons of a newer release are left out.
    fn count_report(&self, call: &ApiCall, report: &v1::PromptReport) -> Result<()> {
        let handle = convert::handle_from_proto(report.handle)?;
        let (namespace, _) = self.blocks.namespace_of(call.caller, handle)?;
        let request = RequestId::new(&report.request_id)?;
        if self.telemetry.traffic.is_repeated_report(call.caller.tenant, report.id) {
            return Ok(());
        }
        let most = self.config.limits.longest_prompt();
        let tokens = |blocks: u32| u64::from(blocks.min(most)) * u64::from(namespace.layout.tokens_per_block);
        let loaded = report
            .loaded_blocks
            .iter()
            .filter_map(|(tier, blocks)| Some((convert::tier_opt_from_proto(tier.cast_signed())?, tokens(*blocks))));
        let missed = report
            .missed_blocks
            .iter()
            .filter_map(|(reason, blocks)| Some((TokenMiss::from_proto(reason.cast_signed())?, tokens(*blocks))));
        self.telemetry.traffic.of(&namespace).looked_up(loaded.collect(), missed);
        if let Some(blocks @ 1..) = report.missed_blocks.get(&TokenMiss::DiskBusy.to_proto().cast_unsigned()).copied() {
            self.telemetry.request_log.log(LoggedCall {
                tenant: call.caller.tenant,
                request,
                method: COMPUTED_AT_BUSY_DISK,
                handle,
                keys: blocks,
                hits: 0,
                miss: None,
                unix_ms: Clock::unix_ms(),
            });
        }
        Ok(())
    }

    fn log_lookup(&self, call: &ApiCall, query: &v1::LookupQuery, lookup: &Lookup, found: &LookupResult) -> Result<()> {
        let miss = found.outcome.reason.zip(keys_of(query).nth(found.outcome.prefix_blocks as usize));
        let miss = miss.map(|(reason, key)| Ok::<_, Error>((Key::new(key)?, reason))).transpose()?;
        self.log(call, "lookup", lookup, lookup.digests.len() as u32, found.outcome.prefix_blocks, miss);
        Ok(())
    }

    fn log(
        &self,
        call: &ApiCall,
        method: &'static str,
        lookup: &Lookup,
        keys: u32,
        hits: u32,
        miss: Option<(Key, MissReason)>,
    ) {
        self.telemetry.request_log.log(LoggedCall {
            tenant: call.caller.tenant,
            request: lookup.request_id.clone(),
            method,
            handle: lookup.handle,
            keys,
            hits,
            miss,
            unix_ms: Clock::unix_ms(),
        });
    }

    /// Ends leases by their ids and requests, on this node and on others. Returns how many there were.
    fn end_leases(&self, call: &ApiCall, leases: &[LeaseId], requests: &[RequestId]) -> u32 {
        let ended = self.blocks.leases.release(call.caller, leases, requests);
        let cluster = self.cluster.as_ref();
        let remote = cluster.map_or(0, |cluster| cluster.remote.release_leases(call.caller, leases, requests));
        // A lease can cover blocks of both.
        ended.max(remote as u32)
    }

    /// Takes a lease, or renews one.
    pub async fn lease(&self, call: &ApiCall, request: v1::LeaseRequest) -> Result<v1::LeaseReply> {
        let ttl = self.config.limits.lease_term(request.ttl_ms);
        if let Some(id) = convert::lease_from_proto(request.lease_id) {
            let remote = self
                .cluster
                .as_ref()
                .and_then(|cluster| Some((&cluster.remote, cluster.remote.lease(call.caller, id)?)));
            let own = self.blocks.leases.renew(call.caller, id, ttl);
            let left = match remote {
                None => own?,
                Some((remote, lease)) => {
                    let left = remote.renew(id, &lease, ttl).await?;
                    own.map_or(left, |own| own.min(left))
                }
            };
            return Ok(v1::LeaseReply { lease: Some(lease_to_proto((id, left), 0)), statuses: Bytes::new() });
        }
        let KeyBatch { handle, current, digests } = self.batch(call, request.handle, &request.keys)?;
        let digests = if current { digests } else { Vec::new() };
        let request_id = call.context.request_id.clone();
        let pending = call.grants.begin_lease(call.caller, &request_id);
        let (lease, statuses) =
            self.blocks.lease(call.caller, request_id, handle, &digests, ttl, &call.context.info)?;
        pending.grant(lease.map(|(id, _)| id));
        failpoint::at("lease.taken");
        let blocks = statuses.iter().filter(|s| **s == PartStatus::Hit).count() as u32;
        Ok(v1::LeaseReply {
            lease: lease.map(|lease| lease_to_proto(lease, blocks)),
            statuses: convert::statuses_to_proto(&statuses),
        })
    }

    /// Ends leases and reservations, and counts the reported prompts.
    pub async fn release(&self, call: &ApiCall, request: v1::ReleaseRequest) -> Result<v1::ReleaseReply> {
        failpoint::at("release.asked");
        self.config
            .limits
            .keys_within(request.lease_ids.len() + request.reservation_ids.len() + request.request_ids.len())?;
        self.config.limits.keys_within(request.prompts.len().max(request.abandoned_calls.len()))?;
        for v1::AbandonedCall { connection_id, call } in request.abandoned_calls {
            self.last_replies.abandon(connection_id, call);
        }
        let requests: Vec<_> = request.request_ids.iter().map(|r| RequestId::new(r)).collect::<Result<_>>()?;
        let leases: Vec<_> = request.lease_ids.into_iter().map(LeaseId).collect();
        let mut released = self.end_leases(call, &leases, &requests);
        released += self.blocks.abandon(call.caller, request.reservation_ids.into_iter().map(ReservationId));
        let counters = &self.telemetry.counters;
        counters.unvouched_tokens.add(u64::from(request.unvouched_tokens));
        counters.gpu_direct_bytes.add(request.gpu_direct_bytes);
        counters.gpu_staged_bytes.add(request.gpu_staged_bytes);
        if let Some(holes) = request.holes {
            counters.hole_outage_tokens.add(u64::from(holes.outage_tokens));
            counters.hole_hashing_tokens.add(u64::from(holes.hashing_tokens));
            counters.hole_refused_tokens.add(u64::from(holes.refused_tokens));
        }
        request.prompts.iter().try_for_each(|report| self.count_report(call, report))?;
        Ok(v1::ReleaseReply { released })
    }

    /// Counts an access to each block.
    pub async fn touch(self: &Arc<Self>, call: &ApiCall, request: v1::TouchRequest) -> Result<v1::TouchReply> {
        failpoint::at("touch.asked");
        if request.keys.len() <= MAX_INLINE_KEYS {
            return self.touch_prompt(call, &request);
        }
        let (api, call) = (Arc::clone(self), call.clone());
        tokio::task::spawn_blocking(move || api.touch_prompt(&call, &request)).await.map_err(|_| cut_short())?
    }

    fn touch_prompt(&self, call: &ApiCall, request: &v1::TouchRequest) -> Result<v1::TouchReply> {
        let batch = self.prompt(call, request.handle, &request.keys)?;
        let (request, info) = (&call.context.request_id, &call.context.info);
        // Some connectors look up only the blocks that the engine lacks. Their touch has the whole prompt.
        self.note_prompt(call, request, batch.handle, &batch.digests);
        Ok(v1::TouchReply { touched: self.blocks.touch(call.caller, request, None, info, &batch.digests) })
    }

    /// Deletes blocks.
    pub async fn remove(&self, call: &ApiCall, request: v1::RemoveRequest) -> Result<v1::RemoveReply> {
        let batch = self.batch(call, request.handle, &request.keys)?;
        if let Some(tier) = &self.archive {
            tier.lifecycle.tombstone_gc.remove_prefixes(batch.handle, &batch.digests);
        }
        let (removed, absent) = self.sessions.replicas.remove_blocks(&batch.digests).await;
        let unreachable_nodes = match &self.cluster {
            Some(cluster) => cluster.remote.remove_everywhere(call.caller.tenant, &batch.digests).await,
            None => 0,
        };
        Ok(v1::RemoveReply { removed, absent, held: 0, unreachable_nodes })
    }

    /// Starts to load blocks from NVMe into DRAM.
    pub async fn prefetch(&self, call: &ApiCall, request: v1::PrefetchRequest) -> Result<v1::PrefetchReply> {
        if request.to != 0 && convert::tier_from_proto(request.to)? != Tier::Dram {
            return Err(Error::new(ErrorKind::InvalidArgument, "a storage node prefetches into dram and nowhere else"));
        }
        let batch = self.batch(call, request.handle, &request.keys)?;
        let (started, already, refused) = self.blocks.prefetcher.prefetch(call.caller, &batch.digests);
        Ok(v1::PrefetchReply { started, already, refused })
    }
}

/// Returns what the queries of a call have found, with its size in bytes.
fn found_keys(results: &[v1::LookupResult]) -> (FoundKeys, u64) {
    let (mut found, mut bytes) = (FoundKeys::default(), 0);
    for v1::LookupResult { prefix_blocks, estimate, reason, .. } in results {
        let estimate = estimate.unwrap_or_default();
        let tiers = [
            (Tier::Archive, estimate.archive_bytes),
            (Tier::Remote, estimate.remote_bytes),
            (Tier::Nvme, estimate.nvme_bytes),
            (Tier::Dram, estimate.dram_bytes),
        ];
        found.hits += *prefix_blocks as usize;
        found.tier = found.tier.max(tiers.into_iter().find(|(_, bytes)| *bytes > 0).map(|(tier, _)| tier));
        found.miss = found.miss.or(convert::reason_opt_from_proto(*reason));
        bytes += estimate.bytes;
    }
    (found, bytes)
}

/// The result of a query that failed.
fn error_result(error: &Error) -> v1::LookupResult {
    v1::LookupResult { error: Some(convert::error_to_proto(error)), ..Default::default() }
}

/// The message for a lease with its remaining time.
fn lease_to_proto((id, left): (LeaseId, Duration), blocks: u32) -> v1::GrantedLease {
    v1::GrantedLease { lease_id: id.0, ttl_ms: convert::millis_to_proto(left), blocks }
}

/// The message for parts that the client reads in place.
pub fn mapped_to_proto(PartLocations { parts, sums }: PartLocations) -> v1::MappedParts {
    let record = |part: &PartLocation| {
        let PartLocation { item, group, rank, found } = *part;
        let (status, reason, place) = match found {
            Err((status, reason)) => (status, Some(reason), RecordPlace::default()),
            Ok(ArenaLocation { site, bytes, version }) => {
                let MappedSite { file, offset, entry, generation } = site;
                let place = RecordPlace { length: bytes, file, offset, entry, version: version.0, generation };
                (PartStatus::Hit, None, place)
            }
        };
        Record { item, group, rank, status, reason, place }
    };
    mapped_table::to_proto(parts.iter().map(record), sums)
}

/// The number of a tier in messages; 0: none.
fn tier_code(level: Option<Level>) -> u8 {
    match level {
        Some(Level::Upper) => Tier::Dram.code(),
        Some(Level::Lower) => Tier::Nvme.code(),
        None => 0,
    }
}

/// Rounds up, because 0 means that nothing is known or waits.
fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX)
}

fn lookup_to_proto(
    found: LookupResult,
    further: &[(Tier, FurtherBlocks)],
    blocks_with_reason: u32,
) -> v1::LookupResult {
    let outcome = found.outcome;
    let mut tiers: Vec<u8> = outcome.levels.into_iter().map(tier_code).collect();
    let mut end = outcome.prefix_blocks as usize;
    let mut bytes = ByTier::from_iter([(Tier::Dram, outcome.upper_bytes), (Tier::Nvme, outcome.lower_bytes)]);
    for (tier, further) in further.iter().rev() {
        bytes[*tier] += further.bytes;
        let start = end - further.blocks as usize;
        tiers.get_mut(start..end).unwrap_or_default().fill(tier.code());
        end = start;
    }
    let verdict = match (found.recompute_us, outcome.prefix_blocks, found.load_us) {
        (_, 0, _) | (0, ..) | (.., None) => v1::load_estimate::Verdict::Unspecified,
        (recompute, _, Some(load)) if load <= recompute => v1::load_estimate::Verdict::Load,
        _ => v1::load_estimate::Verdict::Recompute,
    };
    v1::LookupResult {
        prefix_blocks: outcome.prefix_blocks,
        prefix_tokens: found.prefix_tokens,
        lease: found.lease.map(|lease| lease_to_proto(lease, outcome.leased_blocks)),
        estimate: Some(v1::LoadEstimate {
            bytes: bytes.sum(),
            dram_bytes: outcome.upper_bytes,
            nvme_bytes: outcome.lower_bytes,
            remote_bytes: bytes[Tier::Remote],
            archive_bytes: bytes[Tier::Archive],
            load_us: found.load_us.unwrap_or(0),
            recompute_us: found.recompute_us,
            verdict: verdict as i32,
            blocks_with_reason,
            nvme_read_us: found.nvme.map_or(0, |forecast| micros(forecast.read)),
            nvme_wait_us: found.nvme.map_or(0, |forecast| micros(forecast.wait)),
        }),
        reason: convert::reason_opt_to_proto(outcome.reason),
        statuses: Bytes::from(outcome.statuses),
        tiers: tiers.into(),
        error: None,
        mapped: None,
    }
}
