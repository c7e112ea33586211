//! Calls on the I/O thread. They use the async client, end by their deadline, and return misses if the server is
//! unreachable.
//!
//! Only tasks of the I/O thread use this module.

use std::future::Future;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_core::ids::LeaseId;
use kvkeep_core::{MissReason, PartStatus, RequestId};
use kvkeep_proto::v1;
use serde::Serialize;

use super::config::EngineConfig;
use super::fallback::Miss;
use super::piece_scheduler::PieceScheduler;
use super::renewals::LeaseRenewals;
use super::schedule::PieceSchedule;
use super::server_health::ServerHealth;
use crate::block_protocol::pending_release::PendingRelease;
use crate::block_protocol::pool::for_transfers;
use crate::call::Call;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::lookup::{CachedPrefix, LookupQuery, carried_releases};
use crate::namespace::Namespace;
use crate::process::{lock, processors};
use crate::transfer::registered::MappedPrefix;

/// Additional time after the deadline before a call is dropped.
pub(super) const GRACE: Duration = Duration::from_millis(20);

/// State that the tasks of the I/O thread share.
pub(super) struct Io {
    pub(super) client: Client,
    pub(super) config: Arc<EngineConfig>,
    pub(super) health: Arc<ServerHealth>,
    /// Limits the calls that transfer blocks, so that some connections remain free for lookups.
    pub(super) scheduler: PieceScheduler,
    pub(super) renewals: LeaseRenewals,
    /// The server was overloaded and has refused a lookup. No lookup is sent before this time.
    next_lookup: Mutex<Option<Instant>>,
    /// Number of running calls that name memory.
    pub(super) in_flight: AtomicUsize,
    /// Counters of the engine. The client has its own.
    pub(super) counts: Mutex<EngineCounters>,
}

/// Counters of an engine in one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EngineCounters {
    /// Calls that a queue accepted.
    pub submitted: u64,
    /// Calls of a queue that ended.
    pub completed: u64,
    /// Calls that a full queue rejected.
    pub busy_refused: u64,
    /// Calls that ended because they were cancelled.
    pub cancelled: u64,
    /// Calls that returned misses because the server was unreachable or too late.
    pub lost: u64,
    /// Parts whose memory the server could still write to when the call ended.
    pub in_doubt: u64,
    /// Detected restarts of the server.
    pub restarts: u64,
    /// Forks between the process that opened the engine and this one.
    pub forks: u64,
    /// Leases and requests that were not released because too many were waiting. Their leases end by themselves.
    pub releases_dropped: u64,
}

/// The leases to release, by id or by the request that took them.
pub(super) enum Release {
    Lease(LeaseId),
    Request(RequestId),
    /// It usually follows the release of its lease, and then shares that call.
    Report(Box<v1::PromptReport>),
    UnvouchedTokens(u32),
    Holes(v1::HoleReport),
}

impl Io {
    pub(super) fn new(client: Client, config: Arc<EngineConfig>) -> Self {
        let connections = for_transfers(config.client.block_connections);
        // A server with the same processors admits twice as many transfers, so saves alone do not make it refuse lookups.
        let schedule = PieceSchedule::new(connections, 2 * processors());
        Self {
            health: Arc::new(ServerHealth::new(client.clone(), Arc::clone(&config))),
            client,
            config,
            scheduler: PieceScheduler::new(schedule),
            renewals: LeaseRenewals::default(),
            next_lookup: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            counts: Mutex::default(),
        }
    }

    /// Runs a call on the namespace within its deadline. `Ok(Err)` is a miss.
    pub(super) async fn run<T, F>(
        &self,
        call: &Call,
        until: Instant,
        method: impl FnOnce(Namespace, Call) -> F,
    ) -> Result<Result<T, Miss>>
    where
        F: Future<Output = Result<T>>,
    {
        let (namespace, epoch) = match self.health.ready(until).await {
            Ok(ready) => ready,
            Err(reason) => {
                lock(&self.counts).lost += 1;
                return Ok(Err(Miss::of(reason)));
            }
        };
        let left = until.saturating_duration_since(Instant::now());
        let calling = method(Namespace { only_epoch: Some(epoch), ..namespace }, call.clone().within(left));
        let answer = match tokio::time::timeout_at((until + GRACE).into(), calling).await {
            Ok(answer) => answer,
            Err(_) => {
                lock(&self.counts).lost += 1;
                Err(Error::late("engine"))
            }
        };
        self.check_result(answer, epoch)
    }

    /// Runs a call, and repeats it if it is the one that notices a restart or a change of the node.
    pub(super) async fn run_across_restart<T, F>(
        &self,
        call: &Call,
        until: Instant,
        method: impl FnOnce(Namespace, Call) -> F + Copy,
    ) -> Result<Result<T, Miss>>
    where
        F: Future<Output = Result<T>>,
    {
        match self.run(call, until, method).await? {
            Err(miss) if miss.reason == Some(MissReason::Restart) => self.run(call, until, method).await,
            answer => Ok(answer),
        }
    }

    /// Converts the result of a call, and checks the server if necessary.
    fn check_result<T>(&self, answer: Result<T>, epoch: u64) -> Result<Result<T, Miss>> {
        let miss = match answer {
            // The server restarted. The handle may be invalid there or name another namespace.
            _ if self.client.server_epoch() != epoch => Miss::of(MissReason::Restart),
            Ok(answer) => return Ok(Ok(answer)),
            Err(e) => Miss::from_error(e)?,
        };
        if miss.reason == Some(MissReason::NeverStored) {
            self.health.forget();
        } else if matches!(miss.reason, Some(MissReason::Late | MissReason::Unreachable | MissReason::Restart)) {
            self.health.start_check();
        }
        Ok(Err(miss))
    }

    /// Checks the server if an answer contains misses because of a failure.
    pub(super) fn check_after(&self, reason: Option<MissReason>) {
        if matches!(reason, Some(MissReason::Late | MissReason::Unreachable)) {
            self.health.start_check();
        }
    }

    pub(super) async fn lookup_many(
        &self,
        queries: &[LookupQuery],
        call: &Call,
        until: Instant,
    ) -> Result<Vec<Result<CachedPrefix>>> {
        let method = async |ns: Namespace, call: Call| ns.lookup_many(queries, &call).await;
        let releases = carried_releases(&self.client.shared.pool, queries);
        let answer = match self.refused_before(queries) {
            Some(miss) => Err(miss),
            None => self.run_across_restart(call, until, method).await?,
        };
        let results = match answer {
            Err(miss) => return Ok(queries.iter().map(|q| Ok(miss.cached_prefix(q.status_count()))).collect()),
            Ok(results) => results,
        };
        releases.into_iter().for_each(PendingRelease::settle);
        self.check_after(results.iter().find_map(|r| r.as_ref().ok()).and_then(|m| m.reason));
        let soften = |(result, query): (Result<CachedPrefix>, &LookupQuery)| {
            result.or_else(|e| {
                let miss = Miss::from_error(e)?;
                self.note_refusal(&miss);
                if miss.reason == Some(MissReason::NeverStored) {
                    self.health.forget();
                }
                Ok(miss.cached_prefix(query.status_count()))
            })
        };
        Ok(results.into_iter().zip(queries).map(soften).collect())
    }

    /// Returns the result of lookups that are not sent, because the server was overloaded and has named a later time. A lookup
    /// that ends a lease is always sent.
    fn refused_before(&self, queries: &[LookupQuery]) -> Option<Miss> {
        let left = lock(&self.next_lookup).and_then(|next| next.checked_duration_since(Instant::now()))?;
        let miss = Miss { status: PartStatus::Throttled, retry_after: Some(left), ..Miss::of(MissReason::Throttled) };
        queries.iter().all(|query| query.release.is_none()).then_some(miss)
    }

    fn note_refusal(&self, miss: &Miss) {
        if miss.reason == Some(MissReason::Throttled) {
            *lock(&self.next_lookup) = miss.retry_after.map(|after| Instant::now() + after);
        }
    }

    pub(super) async fn lookup_mapped(
        &self,
        query: &LookupQuery,
        call: &Call,
        until: Instant,
    ) -> Result<Result<MappedPrefix, Miss>> {
        if let Some(miss) = self.refused_before(std::slice::from_ref(query)) {
            return Ok(Err(miss));
        }
        let method = async |ns: Namespace, call: Call| ns.lookup_mapped(query, &call).await;
        let releases = carried_releases(&self.client.shared.pool, std::slice::from_ref(query));
        let answer = self.run_across_restart(call, until, method).await?;
        if answer.is_ok() {
            releases.into_iter().for_each(PendingRelease::settle);
        }
        answer.as_ref().err().into_iter().for_each(|miss| self.note_refusal(miss));
        self.check_after(answer.as_ref().ok().and_then(|mapped| mapped.found.reason));
        Ok(answer)
    }

    /// Ends leases and reports prompts with one call. If that fails, it is repeated in the background.
    pub(super) async fn release(&self, releases: Vec<Release>) {
        let mut request = v1::ReleaseRequest::default();
        let handle = self.health.last_handle();
        for release in releases {
            match release {
                Release::Lease(id) => request.lease_ids.push(id.0),
                Release::Request(id) => request.request_ids.push(Bytes::copy_from_slice(id.as_bytes())),
                Release::Report(report) => request.prompts.push(v1::PromptReport { handle, ..*report }),
                Release::UnvouchedTokens(more) => {
                    request.unvouched_tokens = request.unvouched_tokens.saturating_add(more);
                }
                Release::Holes(more) => {
                    let holes = request.holes.get_or_insert_default();
                    holes.outage_tokens = holes.outage_tokens.saturating_add(more.outage_tokens);
                    holes.hashing_tokens = holes.hashing_tokens.saturating_add(more.hashing_tokens);
                    holes.refused_tokens = holes.refused_tokens.saturating_add(more.refused_tokens);
                }
            }
        }
        request.lease_ids.iter().for_each(|lease| self.renewals.stop(LeaseId(*lease)));
        let until = Instant::now() + self.config.client.liveness_timeout * 2;
        let method = async |ns: Namespace, call: Call| {
            let with_context = |ctx| {
                let mut request = v1::ReleaseRequest { ctx: Some(ctx), ..request.clone() };
                request.prompts.iter_mut().for_each(|report| report.handle = ns.wire_handle());
                request
            };
            ns.client.shared.call(&call, with_context).await
        };
        let pending = self.client.shared.pool.pending(&request);
        if let Ok(Ok(_)) = self.run(&Call::default(), until, method).await {
            pending.settle();
        }
    }
}
