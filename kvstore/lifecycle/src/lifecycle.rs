//! Connects the parts, and collects what an operator must look at.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::Result;
use parking_lot::Mutex;

use crate::builder::SessionBuilder;
use crate::calls::SessionCalls;
use crate::census::Census;
use crate::deletions::Deletions;
use crate::departures::Departures;
use crate::doubts::Doubts;
use crate::locator::Locator;
use crate::operator::Operator;
use crate::ownership::Ownership;
use crate::plan::Planner;
use crate::ports::Ports;
use crate::repairs::Repairs;
use crate::restores::Restores;
use crate::running::RunningRestores;
use crate::scan::Scan;
use crate::survey::Survey;
use crate::sweeper::Sweeper;
use crate::upkeep::Upkeep;
use crate::uploads::Uploads;

/// Maximum number of damaged sessions that one status looks at.
const MAX_REPORTED: usize = 1024;

/// Makes a part from clones of the parts that it names.
macro_rules! part {
    ($part:ident { $($shared:ident),* $(; $($own:ident),*)? }) => {
        Arc::new($part { $($shared: $shared.clone(),)* $($($own: Default::default(),)*)? })
    };
}

/// The lifecycle on one node. Each part uses only those before it.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Lifecycle {
    pub ports: Ports,
    pub ownership: Arc<Ownership>,
    pub(crate) doubts: Arc<Doubts>,
    pub census: Arc<Census>,
    pub uploads: Arc<Uploads>,
    pub departures: Arc<Departures>,
    pub restores: Arc<Restores>,
    pub(crate) repairs: Arc<Repairs>,
    pub upkeep: Arc<Upkeep>,
    pub sweeper: Arc<Sweeper>,
    pub scan: Arc<Scan>,
    pub survey: Arc<Survey>,
    pub calls: Arc<SessionCalls>,
    pub deletions: Arc<Deletions>,
    pub operator: Arc<Operator>,
    pub(crate) planner: Arc<Planner>,
    /// How long the last search through all sessions has taken.
    pub(crate) search_time: Mutex<Duration>,
    /// The last error of each kind of background work, until it succeeds again.
    failures: Mutex<BTreeMap<&'static str, String>>,
}

impl Lifecycle {
    /// Makes no request. A [`Scheduler`](crate::Scheduler) does the background work.
    pub fn new(ports: Ports) -> Arc<Self> {
        let ownership = Ownership::new(&ports);
        let doubts = Doubts::new(&ports, &ownership);
        let locator = Locator::new(&ports, &ownership);
        let census = Census::new(&ports, &ownership);
        let uploads = Uploads::new(&ports, &ownership, &doubts);
        let departures = Departures::new(&ports, &ownership, &locator, &uploads, &census);
        let builder = SessionBuilder::new(&ports, &departures);
        let running = RunningRestores::default();
        let restores = part!(Restores { ports, ownership, locator, builder, running });
        let repairs = part!(Repairs { ports, ownership, doubts, locator, uploads, builder, running });
        let upkeep = Upkeep::new(&ports, &ownership, &locator, &census);
        let sweeper = Sweeper::new(&ports, &ownership, &census);
        let scan = Scan::new(&ports, &ownership, &upkeep, &census);
        let survey = Survey::new(&ports, &ownership, &locator, &sweeper);
        let calls = part!(SessionCalls { ports, ownership, doubts, locator, restores, repairs, upkeep });
        let deletions = part!(Deletions { ports, ownership, locator, calls, upkeep, sweeper, survey });
        let operator = part!(Operator { ports, ownership, locator, census, restores, repairs, upkeep, sweeper });
        let planner =
            part!(Planner { ports, uploads, departures, upkeep; failed_repairs, failed_uploads, counts, waiting });
        part!(Self {
            ports, ownership, doubts, census, uploads, departures, restores, repairs, upkeep, sweeper, scan, survey, calls, deletions,
            operator, planner; search_time, failures
        })
    }

    /// Records the result of background work. Only the first failure and the recovery are logged.
    pub(crate) fn report(&self, work: &'static str, result: Result<()>) {
        let mut failures = self.failures.lock();
        match result {
            Ok(()) if failures.remove(work).is_some() => tracing::info!("the archive can {work} again"),
            Err(error) if failures.insert(work, error.to_string()).is_none() => {
                tracing::warn!(%error, "the archive cannot {work}")
            }
            _ => {}
        }
    }

    /// Counts the sessions again, for [`Self::pending_sessions`] and [`Self::session_problems`]. Blocks.
    pub fn count_sessions(&self) -> u64 {
        self.planner.search().counts.pending
    }

    /// Returns the number of sessions whose state was not archived at the last count.
    pub fn pending_sessions(&self) -> u64 {
        self.planner.counts.lock().pending
    }

    /// Returns the longest time for which a due upload of this node had waited at the last count, in milliseconds.
    pub fn upload_lag_ms(&self) -> u64 {
        self.planner.counts.lock().upload_lag_ms
    }

    /// Returns the number of deletions and expiries that the archive may not have seen yet. Blocks.
    pub fn pending_deletions(&self) -> u64 {
        self.sweeper.pending() + self.upkeep.waiting_expiries()
    }

    /// Returns the number of restores, repairs and comparisons that run or wait.
    pub fn running_restores(&self) -> u64 {
        self.restores.running.count()
    }

    /// Returns a sentence for each problem with the archive.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.ownership.problems();
        problems.extend(self.failures.lock().iter().map(|(work, error)| format!("cannot {work}: {error}")));
        let scanned = self.scan.progress().map_or(0, |progress| progress.totals().unreadable_objects);
        let unreadable = self.ports.archive.inventory().totals().unreadable_objects.max(scanned);
        if unreadable > 0 {
            let first = self.ports.archive.inventory().within(None).find_map(|(_, head)| head.as_ref().err().cloned());
            let example = first.map(|error| format!(", for example {error}")).unwrap_or_default();
            problems.push(format!("{unreadable} objects cannot be read: `kvkeep archive fsck` shows why{example}"));
        }
        problems.extend(self.survey.problem());
        problems
    }

    /// Returns each problem with sessions, and the next step.
    pub fn session_problems(&self) -> Vec<(String, &'static str)> {
        let counts = *self.planner.counts.lock();
        let damaged = self.operator.damaged(MAX_REPORTED).len();
        let all = [
            (
                self.census.lost(),
                "sessions have lost their newest state in the archive, or have diverged from it",
                "`kvkeep archive fsck` names them. Put their objects back, or continue without them with `kvkeep archive accept-loss`",
            ),
            (
                counts.behind * u64::from(self.ownership.alone_since_ms().is_some()),
                "sessions are behind their archived copy",
                "`kvkeep archive restore --all` gives them their newer state, or names those that have diverged from it",
            ),
            (
                damaged as u64,
                if damaged < MAX_REPORTED {
                    "sessions have lost data, and have a copy in the archive"
                } else {
                    "or more sessions have lost data, and have a copy in the archive"
                },
                "`kvkeep archive restore --all` repairs them, and names those whose end was lost before it was archived. For a \
                 fork or a branch that `archive list` lacks, run `kvkeep archive accept-loss ID`",
            ),
            (
                counts.diverged,
                "archived copies are newer than their session, and have diverged from it",
                "`kvkeep archive list` shows them as `replaced`. Keep one with `kvkeep archive restore ID --as NEW_ID` if \
                 you need it, then delete it with `kvkeep archive prune ID`",
            ),
        ];
        all.into_iter()
            .filter(|(count, ..)| *count > 0)
            .map(|(count, what, next_step)| (format!("{count} {what}"), next_step))
            .collect()
    }
}
