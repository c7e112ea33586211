//! The single task that drives all background work of the lifecycle.
//!
//! Requests to object storage can be slow or fail, and one kind of work must not stall the others. The scheduler runs
//! the steps from [`crate::work_queues`] concurrently, and repeats each periodic job, such as the heartbeat, after its own
//! pause.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use kvkeep_archive::Urgency;
use kvkeep_core::session::SessionName;
use kvkeep_core::{Error, ErrorKind, Result};

use crate::branches;
use crate::departures::SEARCH_PAUSES;
use crate::lifecycle::Lifecycle;
use crate::ports::LifecycleEvent;
use crate::running_restores::Goal;
use crate::uploads::UploadOf;
use crate::work_queues::Lane;

/// Longest pause of work that usually looks only at memory.
const TICK: Duration = Duration::from_millis(500);
/// Longest pause after a failure.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Uploads the prefixes that the node will evict soon.
pub type StorePrefixes = Box<dyn Fn() -> BoxFuture<'static, Result<()>> + Send + Sync>;

type Lanes = BTreeMap<Lane, VecDeque<SessionName>>;

/// Work that belongs to no single session.
#[derive(Clone, Copy)]
enum PeriodicJob {
    Plan,
    Heartbeat,
    List,
    Index,
    Sweep,
    Visit,
    Reminders,
    Scan,
    Release,
    FreeSpace,
    Prefixes,
}

enum JobEnd {
    PeriodicJob(PeriodicJob, Result<Option<Lanes>>),
    /// With an error if the archive seems unreachable.
    Step(Lane, SessionName, Result<()>),
}

/// Runs all background work of the lifecycle on one node.
pub struct Scheduler {
    /// The components whose work is scheduled.
    pub lifecycle: Arc<Lifecycle>,
    /// The upload of prefixes, which the node supplies.
    pub store_prefixes: StorePrefixes,
}

impl Scheduler {
    /// Runs until it is dropped, which can happen at any await.
    pub async fn run(self) {
        use PeriodicJob::*;
        let lifecycle = &self.lifecycle;
        let config = self.lifecycle.ports.config();
        if let Err(error) = lifecycle.restores.builder.drop_unfinished().await {
            tracing::debug!(%error, "an unfinished restore stays until it expires");
        }
        let periodic_jobs = [Heartbeat, List, Plan, Index, Sweep, Visit, Reminders, Scan, Release, FreeSpace, Prefixes];
        let mut jobs: FuturesUnordered<_> =
            periodic_jobs.into_iter().map(|job| self.job_after(job, Duration::ZERO)).collect();
        let mut lanes = Lanes::new();
        let mut running = BTreeMap::<Lane, BTreeSet<SessionName>>::new();
        while let Some(end) = jobs.next().await {
            match end {
                JobEnd::PeriodicJob(job, result) => {
                    lifecycle.ports.host.notice(LifecycleEvent::Tick);
                    let (work, pause) = self.describe(job);
                    let retry_pause = MAX_RETRY_PAUSE.min(config.list_interval());
                    jobs.push(self.job_after(job, if result.is_ok() { pause } else { retry_pause }));
                    lifecycle.report(work, result.map(|new| new.into_iter().for_each(|new| lanes = new)));
                }
                JobEnd::Step(lane, name, result) => {
                    running.entry(lane).or_default().remove(&name);
                    lanes.retain(|other, _| *other != lane || result.is_ok());
                }
            }
            for (&lane, queue) in &mut lanes {
                let running = running.entry(lane).or_default();
                while running.len() < lane.turns(config)
                    && let Some(name) = queue.pop_front()
                {
                    if running.insert(name.clone()) {
                        jobs.push(
                            self.step(lane, name.clone()).map(move |result| JobEnd::Step(lane, name, result)).boxed(),
                        );
                    }
                }
            }
        }
    }

    /// Returns what the archive cannot do while a job fails, and the pause after a success.
    fn describe(&self, job: PeriodicJob) -> (&'static str, Duration) {
        let Lifecycle { ports, ownership, listing_cache, .. } = &*self.lifecycle;
        let interval = ports.config().list_interval();
        let tick = TICK.min(ports.config().list_interval());
        let of_owner = if ownership.is_owner() && listing_cache.has_listed() { interval } else { tick };
        match job {
            PeriodicJob::Plan => ("follow the cluster", tick),
            PeriodicJob::Heartbeat => ("confirm its owner", ownership.beat()),
            PeriodicJob::List => ("list its objects", interval),
            PeriodicJob::Index => ("index its blocks", Duration::ZERO),
            PeriodicJob::Sweep => ("delete objects", tick),
            PeriodicJob::Visit => ("delete orphans", tick),
            PeriodicJob::Reminders => ("delete expired sessions", of_owner),
            PeriodicJob::Scan => ("be scanned", of_owner),
            PeriodicJob::Release => ("take over idle sessions", tick),
            PeriodicJob::FreeSpace => ("free NVMe", tick),
            PeriodicJob::Prefixes => ("store prefixes", tick),
        }
    }

    fn job_after(&self, job: PeriodicJob, pause: Duration) -> BoxFuture<'_, JobEnd> {
        let Lifecycle { ports, ownership, listing_cache, tombstone_gc, folder_gc, scan, departures, .. } =
            &*self.lifecycle;
        let work = async move {
            let done = match job {
                PeriodicJob::Plan => return self.plan().boxed().await.map(Some),
                PeriodicJob::Heartbeat => {
                    ports.check_idle_mark().then(|marked| ownership.round().map(|owned| marked.and(owned))).boxed()
                }
                PeriodicJob::List => listing_cache.round().boxed(),
                PeriodicJob::Index => {
                    ports.archive.needs_indexing.notified().then(|()| ports.archive.index_blocks(None)).boxed()
                }
                PeriodicJob::Sweep => tombstone_gc.round().boxed(),
                PeriodicJob::Visit => folder_gc.visit_waiting().boxed(),
                PeriodicJob::Reminders => folder_gc.follow_reminders().boxed(),
                // The listing shows whether this node has the master key of the archive.
                _ if !listing_cache.has_listed() => return Ok(None),
                PeriodicJob::Scan => scan.round().boxed(),
                PeriodicJob::Release => Arc::clone(departures).release_idle().boxed(),
                PeriodicJob::FreeSpace => Arc::clone(departures).keep_space().boxed(),
                PeriodicJob::Prefixes => (self.store_prefixes)(),
            };
            done.await.map(|()| None)
        };
        let pause = if matches!(job, PeriodicJob::Plan) {
            pause.max(*self.lifecycle.search_time.lock() * SEARCH_PAUSES)
        } else {
            pause
        };
        ports
            .runtime()
            .sleep(pause)
            .then(|()| caught(work.boxed()))
            .map(move |result| JobEnd::PeriodicJob(job, result))
            .boxed()
    }

    async fn plan(&self) -> Result<Lanes> {
        let lifecycle = &self.lifecycle;
        let Lifecycle { ports, planner, .. } = &*self.lifecycle;
        lifecycle.tombstone_gc.follow_cluster().await?;
        lifecycle.report("read its objects", ports.archive.check_unlocked(None));
        lifecycle.report("repair sessions", planner.failed_repairs.result(ports));
        lifecycle.report("store sessions", planner.failed_uploads.result(ports));
        // The cluster's status says so if it has no majority.
        let is_alone = lifecycle.unverified.begin().await.is_ok_and(|alone_since_ms| alone_since_ms.is_some());
        let searcher = Arc::clone(lifecycle);
        let began = ports.runtime().now();
        let search = move || {
            searcher.listing_cache.forget_idle();
            searcher.unverified.forget_ended();
            searcher.planner.search()
        };
        let plan = ports.runtime().blocking(search).await?;
        *lifecycle.search_time.lock() = ports.runtime().since(began);
        if !is_alone || !lifecycle.listing_cache.has_listed() {
            return Ok(Lanes::new());
        }
        ports.observe(plan.archived).await.map(|()| plan.lanes)
    }

    async fn step(&self, lane: Lane, name: SessionName) -> Result<()> {
        let Lifecycle { ports, repairs, uploads, deletions, planner, .. } = &*self.lifecycle;
        let Ok(place) = ports.place(&name) else { return Ok(()) };
        let Some(session) = ports.stored(&name) else { return Ok(()) };
        let work = async {
            match lane {
                Lane::Compare => repairs.begin(&place, session.uid, Goal::Current, Urgency::Background)?.end().await,
                Lane::Repair => repairs.begin(&place, session.uid, Goal::Repaired, Urgency::Background)?.end().await,
                _ if branches::is_emptied(&name, &session) => {
                    let is_over =
                        |now: Arc<_>| branches::is_emptied(&name, &now) && !uploads.waits_for_session(&place, &now);
                    if ports.current(&name).await?.is_some_and(is_over) {
                        deletions.delete(&place, ports.runtime().now()).await.map(drop)
                    } else {
                        Ok(())
                    }
                }
                Lane::TokensAhead => uploads.upload(&place, UploadOf::Tokens).await,
                Lane::Tokens | Lane::Blocks => uploads.upload(&place, UploadOf::Changes).await,
            }
        };
        let result = caught(work.boxed()).await;
        planner.failures(lane).note(ports, name, &session, result)
    }
}

/// A library can panic because of its environment. The work must not end without a trace in the status.
async fn caught<T>(work: BoxFuture<'_, Result<T>>) -> Result<T> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .await
        .unwrap_or_else(|_| Err(Error::new(ErrorKind::Io, "a task has panicked: see the log")))
}
