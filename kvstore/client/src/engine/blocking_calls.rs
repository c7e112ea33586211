//! Calls that wait for their result. They end by their deadline. If the server is unreachable, they wait at most for
//! the liveness timeout.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_core::ids::LeaseId;
use kvkeep_core::{MissReason, PartStatus, RequestId};

use super::fallback::Miss;
use super::io::{GRACE, Io, Release};
use super::queue::DeadlineKind;
use super::{Engine, MAX_WAIT};
use crate::call::Call;
use crate::error::{ErrorKind, Result};
use crate::get::item::{GetItem, GetResult};
use crate::lookup::{CachedPrefix, LookupQuery};
use crate::namespace::{Lease, Namespace};
use crate::process::lock;
use crate::prompt_report::{PromptOutcome, PromptReport};
use crate::put::{PartOutcome, Put};
use crate::region::MemorySlice;
use crate::transfer::registered::MappedPrefix;

/// Additional time after the deadline before a thread stops waiting for the I/O thread, on a busy machine.
const MAX_STALL: Duration = Duration::from_millis(100);

impl Engine {
    /// Finds the longest cached prefix, see [`Namespace::lookup`](crate::Namespace::lookup). With
    /// [`LookupQuery::leased`], the blocks stay readable until [`Self::release`].
    ///
    /// # Errors
    /// The query is invalid.
    pub fn lookup(&self, query: LookupQuery, call: &Call) -> Result<CachedPrefix> {
        let missed = query.status_count();
        let found = self.lookup_many(vec![query], call)?.pop();
        found.unwrap_or_else(|| Ok(Miss::of(MissReason::Unreachable).cached_prefix(missed)))
    }

    /// Looks up several prefixes in one call. A single query can be invalid.
    ///
    /// # Errors
    /// The whole call is invalid.
    pub fn lookup_many(&self, queries: Vec<LookupQuery>, call: &Call) -> Result<Vec<Result<CachedPrefix>>> {
        let missed: Vec<_> = queries.iter().map(LookupQuery::status_count).collect();
        let method = async move |io: Arc<Io>, call: Call, until| io.lookup_many(&queries, &call, until).await.map(Ok);
        let answer = self.ask(call, method)?;
        Ok(answer.unwrap_or_else(|miss| missed.into_iter().map(|keys| Ok(miss.cached_prefix(keys))).collect()))
    }

    /// Looks up a prefix and returns the addresses of its blocks in the memory of the server, see
    /// [`Namespace::lookup_mapped`](crate::Namespace::lookup_mapped). Returns no parts if the server is unreachable, if
    /// this process cannot map its memory, or if the query requests no lease. A forked child cannot read the results of
    /// its parent, see [`MappedPrefix::after_fork`].
    ///
    /// # Errors
    /// The query is invalid, or `config` if the memory of the server cannot be mapped.
    pub fn lookup_mapped(&self, query: LookupQuery, call: &Call) -> Result<MappedPrefix> {
        let missed = query.status_count();
        let method = async move |io: Arc<Io>, call: Call, until| io.lookup_mapped(&query, &call, until).await;
        let answer = self.ask(call, method)?;
        Ok(answer.unwrap_or_else(|miss| MappedPrefix { found: miss.cached_prefix(missed), parts: Vec::new() }))
    }

    /// Leases blocks, see [`Namespace::lease`](crate::Namespace::lease).
    ///
    /// # Errors
    /// The call is invalid.
    pub fn lease(
        &self,
        keys: Vec<Bytes>,
        ttl: Option<Duration>,
        call: &Call,
    ) -> Result<(Option<Lease>, Vec<PartStatus>)> {
        let missed = keys.len();
        let answer = self.run(call, async move |ns, call| ns.lease(&keys, ttl, &call).await)?;
        Ok(answer.unwrap_or_else(|miss| (None, vec![miss.status; missed])))
    }

    /// Renews a lease. Returns `None` if it has ended or the server is unreachable.
    ///
    /// # Errors
    /// The call is invalid.
    pub fn renew(&self, lease: LeaseId, ttl: Option<Duration>, call: &Call) -> Result<Option<Lease>> {
        Ok(self.run(call, async move |ns, call| ns.renew(lease, ttl, &call).await)?.unwrap_or_default())
    }

    /// Renews a lease in the background, until it is released or reaches the server's limit for the life of a lease.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn keep_renewed(&self, lease: Lease) -> Result<()> {
        self.state()?.post(Box::new(move |io| io.renewals.start(lease, &io.health)));
        Ok(())
    }

    /// Counts as an access to each block. Returns the number of cached blocks.
    ///
    /// # Errors
    /// The call is invalid.
    pub fn touch(&self, keys: Vec<Bytes>, call: &Call) -> Result<u32> {
        Ok(self.run(call, async move |ns, call| ns.touch(&keys, &call).await)?.unwrap_or_default())
    }

    /// Ends leases in the background, by id or by the request that took them. If the server stays unreachable or more than
    /// 65,536 releases are waiting, the leases end by themselves.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn release(&self, leases: Vec<LeaseId>, requests: Vec<RequestId>) -> Result<()> {
        let state = self.state()?;
        let n = leases.len() + requests.len();
        let releases = leases.into_iter().map(Release::Lease).chain(requests.into_iter().map(Release::Request));
        if n > 0 && !state.release(releases) {
            lock(&state.io.counts).releases_dropped += n as u64;
        }
        Ok(())
    }

    /// Adds a prompt to the hit rate in the background, see [`Namespace::report_prompt`]. Without `prefix`, the lookup came too late.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn report_prompt(&self, prefix: Option<&CachedPrefix>, outcome: PromptOutcome) -> Result<()> {
        self.submit_report(prefix, &PromptReport::new(outcome))
    }

    /// As [`Self::report_prompt`], with the reasons for which stored blocks were computed. If the server does not answer, the report
    /// is repeated for two minutes.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn submit_report(&self, prefix: Option<&CachedPrefix>, report: &PromptReport) -> Result<()> {
        if let Some(report) = report.to_proto(prefix.unwrap_or(&CachedPrefix::miss(0, MissReason::Late))) {
            self.state()?.release(std::iter::once(Release::Report(Box::new(report))));
        }
        Ok(())
    }

    /// Tells the server in the background that these tokens were not saved, because their KV cache depends on a source that the
    /// connector cannot vouch for.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn report_unvouched(&self, tokens: u32) -> Result<()> {
        if tokens > 0 {
            self.state()?.release(std::iter::once(Release::UnvouchedTokens(tokens)));
        }
        Ok(())
    }

    /// Tells the server in the background how many tokens the connector has given up on, by the cause of their failed save: an
    /// unreachable server, weights that were still being hashed, or a refusal.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn report_holes(&self, outage_tokens: u32, hashing_tokens: u32, refused_tokens: u32) -> Result<()> {
        let holes = kvkeep_proto::v1::HoleReport { outage_tokens, hashing_tokens, refused_tokens };
        self.state()?.release(std::iter::once(Release::Holes(holes)));
        Ok(())
    }

    /// Reads parts into regions and waits for the result, see [`Self::submit_get`].
    ///
    /// # Errors
    /// The call is invalid.
    pub fn get(
        &self,
        items: Vec<GetItem>,
        buffers: Vec<MemorySlice>,
        lease: Option<LeaseId>,
        call: &Call,
    ) -> Result<Vec<GetResult>> {
        self.transfers(DeadlineKind::Fixed).get(items, buffers, lease, call)
    }

    /// Stores blocks from regions and waits for the result, see [`Self::submit_put`].
    ///
    /// After the deadline, this waits until the memory is revoked, because the caller may then overwrite it, and the
    /// server must not store the new bytes. This takes until the I/O thread runs once.
    ///
    /// # Errors
    /// The call is invalid.
    pub fn put(&self, put: Put<MemorySlice>, call: &Call) -> Result<Vec<PartOutcome>> {
        self.transfers(DeadlineKind::Fixed).put(put, call)
    }

    /// Waits until no memory of cancelled or failed calls is in doubt, or until the time is over. Returns whether none
    /// is.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn settle(&self, within: Duration) -> Result<bool> {
        let state = self.state()?;
        let within = within.min(MAX_WAIT);
        Ok(state.ask(within + MAX_STALL, move |io| async move { io.client.settle(within).await }).unwrap_or(false))
    }

    /// Waits until the server answers and the namespace is registered, or until the time is over. This is useful to
    /// avoid misses right after the start. Other calls do not wait for a server that is unreachable.
    ///
    /// # Errors
    /// The server rejected this engine: the namespace has another layout (`layout_mismatch`) or other weights
    /// (`stale_weights`), or the credentials are wrong (`denied`). Until this is fixed, all calls are misses.
    pub fn ready(&self, within: Duration) -> Result<bool> {
        let state = self.state()?;
        let within = within.min(MAX_WAIT);
        let answer = state.ask(within + MAX_STALL, move |io| async move { io.health.wait_until_ready(within).await });
        Ok(answer.transpose()?.flatten().is_some())
    }

    /// Switches the namespace to new weights. All blocks of the old weights become misses, also for other engines. This
    /// engine continues with the new weights. Other engines must be opened again. Returns `false` without a change if
    /// the server is unreachable.
    ///
    /// # Errors
    /// The server refused, for example because another client switched the weights first (`stale_weights`).
    pub fn update_weights(&self, weights_id: &str, call: &Call) -> Result<bool> {
        let weights_id = weights_id.to_owned();
        let answer = self.ask(call, async move |io: Arc<Io>, call: Call, until| {
            io.health.update_weights(&weights_id, &call, until).await.map(Ok)
        });
        match answer {
            Ok(advanced) => Ok(advanced.unwrap_or(false)),
            Err(e) if e.is_unreachable() || e.kind() == ErrorKind::Late => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Runs a call of the async SDK on the I/O thread and waits for it. `Ok(Err)` is a miss.
    fn run<T, F>(
        &self,
        call: &Call,
        method: impl FnOnce(Namespace, Call) -> F + Send + 'static,
    ) -> Result<Result<T, Miss>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.ask(call, async move |io: Arc<Io>, call: Call, until| io.run(&call, until, method).await)
    }

    /// Runs work on the I/O thread and waits for it. The work must keep to the deadline of the call.
    fn ask<T, F>(
        &self,
        call: &Call,
        work: impl FnOnce(Arc<Io>, Call, Instant) -> F + Send + 'static,
    ) -> Result<Result<T, Miss>>
    where
        T: Send + 'static,
        F: Future<Output = Result<Result<T, Miss>>> + Send + 'static,
    {
        let (state, until, owned) = (self.state()?, self.until(call), call.clone());
        state.ask(self.liveness_timeout(call), move |io| work(io, owned, until)).unwrap_or_else(|| {
            lock(&state.io.counts).lost += 1;
            Ok(Err(Miss::of(MissReason::Late)))
        })
    }

    /// Returns how long a thread waits for a call.
    pub(super) fn liveness_timeout(&self, call: &Call) -> Duration {
        self.within(call) + GRACE * 3 + MAX_STALL
    }
}
