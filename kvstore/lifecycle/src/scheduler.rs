//! The one background task. It runs the steps of sessions in their lanes, and each chore again after its pause.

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
use crate::plan::Lane;
use crate::ports::LifecycleEvent;
use crate::running::Goal;
use crate::uploads::UploadOf;

/// Longest pause of work that usually looks only at memory.
const TICK: Duration = Duration::from_millis(500);
/// Longest pause after a failure.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Uploads the prefixes that the node will evict soon.
pub type StorePrefixes = Box<dyn Fn() -> BoxFuture<'static, Result<()>> + Send + Sync>;

type Lanes = BTreeMap<Lane, VecDeque<SessionName>>;

/// Work that belongs to no single session.
#[derive(Clone, Copy)]
enum Chore {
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
    Chore(Chore, Result<Option<Lanes>>),
    /// With an error if the archive seems unreachable.
    Step(Lane, SessionName, Result<()>),
}

/// See the module.
pub struct Scheduler {
    /// What it runs.
    pub lifecycle: Arc<Lifecycle>,
    /// The part of the node.
    pub store_prefixes: StorePrefixes,
}

impl Scheduler {
    /// Runs until it is dropped, which can happen at any await.
    pub async fn run(self) {
        use Chore::*;
        let lifecycle = &self.lifecycle;
        let config = self.lifecycle.ports.config();
        if let Err(error) = lifecycle.restores.builder.drop_unfinished().await {
            tracing::debug!(%error, "an unfinished restore stays until it expires");
        }
        let chores = [Heartbeat, List, Plan, Index, Sweep, Visit, Reminders, Scan, Release, FreeSpace, Prefixes];
        let mut jobs: FuturesUnordered<_> =
            chores.into_iter().map(|chore| self.chore_after(chore, Duration::ZERO)).collect();
        let mut lanes = Lanes::new();
        let mut running = BTreeMap::<Lane, BTreeSet<SessionName>>::new();
        while let Some(end) = jobs.next().await {
            match end {
                JobEnd::Chore(chore, result) => {
                    lifecycle.ports.host.notice(LifecycleEvent::Tick);
                    let (work, pause) = self.describe(chore);
                    let retry_pause = MAX_RETRY_PAUSE.min(config.list_interval());
                    jobs.push(self.chore_after(chore, if result.is_ok() { pause } else { retry_pause }));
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

    /// Returns what the archive cannot do while a chore fails, and the pause after a success.
    fn describe(&self, chore: Chore) -> (&'static str, Duration) {
        let Lifecycle { ports, ownership, survey, .. } = &*self.lifecycle;
        let interval = ports.config().list_interval();
        let tick = TICK.min(ports.config().list_interval());
        let of_owner = if ownership.is_owner() && survey.has_listed() { interval } else { tick };
        match chore {
            Chore::Plan => ("follow the cluster", tick),
            Chore::Heartbeat => ("confirm its owner", ownership.beat()),
            Chore::List => ("list its objects", interval),
            Chore::Index => ("index its blocks", Duration::ZERO),
            Chore::Sweep => ("delete objects", tick),
            Chore::Visit => ("delete orphans", tick),
            Chore::Reminders => ("delete expired sessions", of_owner),
            Chore::Scan => ("be scanned", of_owner),
            Chore::Release => ("take over idle sessions", tick),
            Chore::FreeSpace => ("free NVMe", tick),
            Chore::Prefixes => ("store prefixes", tick),
        }
    }

    fn chore_after(&self, chore: Chore, pause: Duration) -> BoxFuture<'_, JobEnd> {
        let Lifecycle { ports, ownership, survey, sweeper, upkeep, scan, departures, .. } = &*self.lifecycle;
        let work = async move {
            let done = match chore {
                Chore::Plan => return self.plan().boxed().await.map(Some),
                Chore::Heartbeat => {
                    ports.check_idle_mark().then(|marked| ownership.round().map(|owned| marked.and(owned))).boxed()
                }
                Chore::List => survey.round().boxed(),
                Chore::Index => {
                    ports.archive.needs_indexing.notified().then(|()| ports.archive.index_blocks(None)).boxed()
                }
                Chore::Sweep => sweeper.round().boxed(),
                Chore::Visit => upkeep.visit_waiting().boxed(),
                Chore::Reminders => upkeep.follow_reminders().boxed(),
                // The listing shows whether this node has the master key of the archive.
                _ if !survey.has_listed() => return Ok(None),
                Chore::Scan => scan.round().boxed(),
                Chore::Release => Arc::clone(departures).release_idle().boxed(),
                Chore::FreeSpace => Arc::clone(departures).keep_space().boxed(),
                Chore::Prefixes => (self.store_prefixes)(),
            };
            done.await.map(|()| None)
        };
        let pause = if matches!(chore, Chore::Plan) {
            pause.max(*self.lifecycle.search_time.lock() * SEARCH_PAUSES)
        } else {
            pause
        };
        ports
            .runtime()
            .sleep(pause)
            .then(|()| caught(work.boxed()))
            .map(move |result| JobEnd::Chore(chore, result))
            .boxed()
    }

    async fn plan(&self) -> Result<Lanes> {
        let lifecycle = &self.lifecycle;
        let Lifecycle { ports, planner, .. } = &*self.lifecycle;
        lifecycle.sweeper.follow_cluster().await?;
        lifecycle.report("read its objects", ports.archive.check_unlocked(None));
        lifecycle.report("repair sessions", planner.failed_repairs.result(ports));
        lifecycle.report("store sessions", planner.failed_uploads.result(ports));
        // The cluster's status says so if it has no majority.
        let is_alone = lifecycle.doubts.begin().await.is_ok_and(|alone_since_ms| alone_since_ms.is_some());
        let searcher = Arc::clone(lifecycle);
        let began = ports.runtime().now();
        let search = move || {
            searcher.survey.forget_idle();
            searcher.doubts.forget_ended();
            searcher.planner.search()
        };
        let plan = ports.runtime().blocking(search).await?;
        *lifecycle.search_time.lock() = ports.runtime().since(began);
        if !is_alone || !lifecycle.survey.has_listed() {
            return Ok(Lanes::new());
        }
        ports.observe(plan.archived).await.map(|()| plan.lanes)
    }

    async fn step(&self, lane: Lane, name: SessionName) -> Result<()> {
        let Lifecycle { ports, repairs, uploads, deletions, planner, .. } = &*self.lifecycle;
        let (Ok(place), Some(session)) = (ports.place(&name), ports.stored(&name)) else { return Ok(()) };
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
