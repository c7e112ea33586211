//! Wires the components of this crate together, and collects their problems for the status that an operator sees.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::Result;
use parking_lot::Mutex;

use crate::call_preparation::SessionCalls;
use crate::deletions::Deletions;
use crate::departures::Departures;
use crate::folder_gc::FolderGc;
use crate::incremental_scan::Scan;
use crate::listing_cache::ListingCache;
use crate::locator::Locator;
use crate::operator_commands::Operator;
use crate::ownership::Ownership;
use crate::ports::Ports;
use crate::receipt_counter::ReceiptCounter;
use crate::repairs::Repairs;
use crate::restores::Restores;
use crate::running_restores::RunningRestores;
use crate::session_builder::SessionBuilder;
use crate::tombstone_gc::TombstoneGc;
use crate::unverified_sessions::UnverifiedSessions;
use crate::uploads::Uploads;
use crate::work_queues::WorkPlanner;

/// Maximum number of damaged sessions that one status looks at.
const MAX_REPORTED: usize = 1024;

/// Builds a component from clones of the components that it depends on.
macro_rules! part {
    ($part:ident { $($shared:ident),* $(; $($own:ident),*)? }) => {
        Arc::new($part { $($shared: $shared.clone(),)* $($($own: Default::default(),)*)? })
    };
}

/// The components of the lifecycle on one node. Each depends only on those that are declared before it.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Lifecycle {
    pub ports: Ports,
    pub ownership: Arc<Ownership>,
    pub(crate) unverified: Arc<UnverifiedSessions>,
    pub receipt_counter: Arc<ReceiptCounter>,
    pub uploads: Arc<Uploads>,
    pub departures: Arc<Departures>,
    pub restores: Arc<Restores>,
    pub(crate) repairs: Arc<Repairs>,
    pub folder_gc: Arc<FolderGc>,
    pub tombstone_gc: Arc<TombstoneGc>,
    pub scan: Arc<Scan>,
    pub listing_cache: Arc<ListingCache>,
    pub calls: Arc<SessionCalls>,
    pub deletions: Arc<Deletions>,
    pub operator: Arc<Operator>,
    pub(crate) planner: Arc<WorkPlanner>,
    /// How long the last search through all sessions has taken.
    pub(crate) search_time: Mutex<Duration>,
    /// The last error of each kind of background work, until it succeeds again.
    failures: Mutex<BTreeMap<&'static str, String>>,
}

impl Lifecycle {
    /// Makes no request. A [`Scheduler`](crate::Scheduler) does the background work.
    pub fn new(ports: Ports) -> Arc<Self> {
        let ownership = Ownership::new(&ports);
        let unverified = UnverifiedSessions::new(&ports, &ownership);
        let locator = Locator::new(&ports, &ownership);
        let receipt_counter = ReceiptCounter::new(&ports, &ownership);
        let uploads = Uploads::new(&ports, &ownership, &unverified);
        let departures = Departures::new(&ports, &ownership, &locator, &uploads, &receipt_counter);
        let builder = SessionBuilder::new(&ports, &departures);
        let running = RunningRestores::default();
        let restores = part!(Restores { ports, ownership, locator, builder, running });
        let repairs = part!(Repairs { ports, ownership, unverified, locator, uploads, builder, running });
        let folder_gc = FolderGc::new(&ports, &ownership, &locator, &receipt_counter);
        let tombstone_gc = TombstoneGc::new(&ports, &ownership, &receipt_counter);
        let scan = Scan::new(&ports, &ownership, &folder_gc, &receipt_counter);
        let listing_cache = ListingCache::new(&ports, &ownership, &locator, &tombstone_gc);
        let calls = part!(SessionCalls { ports, ownership, unverified, locator, restores, repairs, folder_gc });
        let deletions = part!(Deletions { ports, ownership, locator, calls, folder_gc, tombstone_gc, listing_cache });
        let operator =
            part!(Operator { ports, ownership, locator, receipt_counter, restores, repairs, folder_gc, tombstone_gc });
        let planner = part!(WorkPlanner {
            ports, uploads, departures, folder_gc; failed_repairs, failed_uploads, counts, waiting
        });
        part!(Self {
            ports, ownership, unverified, receipt_counter, uploads, departures, restores, repairs, folder_gc,
            tombstone_gc, scan, listing_cache, calls, deletions, operator, planner; search_time, failures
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

    /// Counts the sessions again, for [`Self::pending_sessions`] and [`Self::session_problems`]. Blocks the calling
    /// thread.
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

    /// Returns the number of deletions and expiries that the archive may not have seen yet. Blocks the calling thread.
    pub fn pending_deletions(&self) -> u64 {
        self.tombstone_gc.pending() + self.folder_gc.waiting_expiries()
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
        problems.extend(self.listing_cache.problem());
        problems
    }

    /// Returns each problem with sessions, and the next step.
    pub fn session_problems(&self) -> Vec<(String, &'static str)> {
        let counts = *self.planner.counts.lock();
        let damaged = self.operator.damaged(MAX_REPORTED).len();
        let all = [
            (
                self.receipt_counter.lost(),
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
