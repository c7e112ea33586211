//! Calls on the I/O thread. They use the async client, end by their deadline, and return misses if the server is
//! unreachable.
//!
//! Only tasks of the I/O thread use this module.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvkeep_core::ids::LeaseId;
use kvkeep_core::{MissReason, PartStatus, RequestId};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::config::EngineConfig;
use super::fallback::Miss;
use super::queue::{Outcome, PendingCall, Request};
use super::server_health::ServerHealth;
use crate::call::Call;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::lookup::{CachedPrefix, LookupQuery};
use crate::namespace::Namespace;
use crate::process::lock;
use crate::put::PartOutcome;
use crate::region_io::MappedPrefix;

/// Additional time after the deadline before a call is dropped.
pub(super) const GRACE: Duration = Duration::from_millis(20);
/// After a call was dropped, a running copy gets this time to end. After that, its memory is in doubt.
const COPY_END_WAIT: Duration = Duration::from_millis(10);

/// State that the tasks of the I/O thread share.
pub(super) struct Io {
    pub(super) client: Client,
    pub(super) config: Arc<EngineConfig>,
    pub(super) health: Arc<ServerHealth>,
    /// Limits the calls that transfer blocks, so that some connections remain free for lookups.
    transfers: Semaphore,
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
}

impl Io {
    pub(super) fn new(client: Client, config: Arc<EngineConfig>) -> Self {
        let connections = config.client.block_connections;
        let for_lookups = (connections / 4).max(1);
        Self {
            health: Arc::new(ServerHealth::new(client.clone(), Arc::clone(&config))),
            client,
            config,
            transfers: Semaphore::new(connections.saturating_sub(for_lookups).max(1)),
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
        let calling = method(namespace, call.clone().within(left));
        let answer = match tokio::time::timeout_at((until + GRACE).into(), calling).await {
            Ok(answer) => answer,
            Err(_) => {
                lock(&self.counts).lost += 1;
                Err(Error::late("engine"))
            }
        };
        self.check_result(answer, epoch)
    }

    /// Runs a lookup, and repeats it if it is the call that notices a restart or a change of the node.
    async fn run_lookup<T, F>(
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
            Ok(_) if self.client.server_epoch() != epoch => Miss::of(MissReason::Restart),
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
    fn check_after(&self, reason: Option<MissReason>) {
        if matches!(reason, Some(MissReason::Late | MissReason::Unreachable)) {
            self.health.start_check();
        }
    }

    /// Returns the result of a call, with misses if the server is unreachable.
    ///
    /// # Errors
    /// The call is invalid.
    pub(super) async fn answer(
        &self,
        request: &Request,
        call: &Call,
        until: Instant,
        pending: &PendingCall,
    ) -> Result<Outcome> {
        match request {
            Request::Get { items, buffers, lease } => {
                let get = async |ns: Namespace, call: Call| {
                    pending.named_memory.store(true, Ordering::Release);
                    ns.get_into_region(items, buffers, *lease, &call).await
                };
                let (answer, in_doubt) = self.run_cancellable(pending, until, self.run(call, until, get)).await;
                let got = answer?.unwrap_or_else(|miss| vec![miss.get_result(in_doubt); items.len()]);
                self.check_after(got.last().and_then(|g| g.reason));
                lock(&self.counts).in_doubt += got.iter().filter(|g| g.in_doubt).count() as u64;
                Ok(Outcome::Get(got))
            }
            Request::Put(put) => {
                let store = async |ns: Namespace, call: Call| {
                    pending.named_memory.store(true, Ordering::Release);
                    ns.put_from(put, &call).await
                };
                // The server only reads this memory, so it is never in doubt.
                match self.run_cancellable(pending, until, self.run(call, until, store)).await.0? {
                    Err(miss) => Ok(request.miss(miss, false)),
                    Ok(outcomes) => {
                        let lost = outcomes.iter().any(|o| matches!(o, PartOutcome::Refused(e) if e.is_unreachable()));
                        self.check_after(lost.then_some(MissReason::Unreachable));
                        Ok(Outcome::Put(outcomes))
                    }
                }
            }
            Request::Lookup(queries) => tokio::select! {
                biased;
                found = self.lookup_many(queries, call, until) => found.map(Outcome::Lookup),
                () = pending.cancel.notified() => Ok(request.miss(Miss::of(MissReason::Cancelled), false)),
            },
        }
    }

    pub(super) async fn lookup_many(
        &self,
        queries: &[LookupQuery],
        call: &Call,
        until: Instant,
    ) -> Result<Vec<Result<CachedPrefix>>> {
        let method = async |ns: Namespace, call: Call| ns.lookup_many(queries, &call).await;
        let answer = match self.refused_before(queries) {
            Some(miss) => Err(miss),
            None => self.run_lookup(call, until, method).await?,
        };
        let results = match answer {
            Err(miss) => return Ok(queries.iter().map(|q| Ok(miss.cached_prefix(q.status_count()))).collect()),
            Ok(results) => results,
        };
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
        let answer = self.run_lookup(call, until, method).await?;
        answer.as_ref().err().into_iter().for_each(|miss| self.note_refusal(miss));
        self.check_after(answer.as_ref().ok().and_then(|mapped| mapped.found.reason));
        Ok(answer)
    }

    /// Ends leases with one call. If the server is unreachable, they end by themselves.
    pub(super) async fn release(&self, releases: Vec<Release>) {
        let (mut leases, mut requests) = (Vec::new(), Vec::new());
        for release in releases {
            match release {
                Release::Lease(id) => leases.push(id),
                Release::Request(id) => requests.push(id),
            }
        }
        let until = Instant::now() + self.config.client.liveness_timeout * 2;
        let method = async |ns: Namespace, call: Call| ns.release(&leases, &requests, &call).await;
        let _ = self.run(&Call::default(), until, method).await; // no caller waits for the result
    }

    /// Runs a call that names memory until it ends, is cancelled, or exceeds its deadline. If the call is dropped, its
    /// cancel flag revokes the memory. Also returns whether memory is in doubt after that. The client cannot
    /// distinguish calls here, so another call can be the reason.
    async fn run_cancellable<T>(
        &self,
        pending: &PendingCall,
        until: Instant,
        call: impl Future<Output = Result<Result<T, Miss>>>,
    ) -> (Result<Result<T, Miss>>, bool) {
        let call = async {
            // The semaphore is never closed.
            let _moving = self.transfers.acquire().await;
            call.await
        };
        let miss = tokio::select! {
            biased;
            answer = call => match answer {
                Ok(Err(miss)) => miss,
                // Each part has its own result.
                answered => return (answered, false),
            },
            () = pending.cancel.notified() => Miss::of(MissReason::Cancelled),
            () = tokio::time::sleep_until((until + GRACE * 2).into()) => {
                lock(&self.counts).lost += 1;
                self.health.start_check();
                Miss::of(MissReason::Late)
            }
        };
        let in_doubt = pending.named_memory.load(Ordering::Acquire) && !self.client.settle(COPY_END_WAIT).await;
        (Ok(Err(miss)), in_doubt)
    }
}
