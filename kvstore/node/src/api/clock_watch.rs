//! Supplies [`kvkeep_core::clock`] with what it needs to know of the cluster, and tells operators about wrong clocks.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::clock::NodeClock;
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_store::clock::Clock;
use tokio_util::sync::CancellationToken;

use super::ApiCall;
use crate::catalogue::Registry;
use crate::config::Config;
use crate::sessions::group::SessionGroup;
use crate::sessions::health::problem;

/// Time between two looks at the voters.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Largest difference between the time that an admin confirms and the wall clock. It leaves time to think about the question.
const MAX_CONFIRMED_ERROR_MS: u64 = 900_000;

/// Watches the clocks of this node and of the others.
pub(crate) struct ClockWatch {
    clock: Arc<Clock>,
    group: SessionGroup,
    catalogue: Arc<Registry>,
    /// The name of this node, which the catalogue of a server without a cluster lacks.
    name: String,
}

impl ClockWatch {
    /// Tells the clock what the stored state knows. Blocks.
    pub fn open(
        config: &Config,
        clock: &Arc<Clock>,
        group: &SessionGroup,
        catalogue: &Arc<Registry>,
    ) -> Result<Arc<Self>> {
        let watch = Self {
            clock: Arc::clone(clock),
            group: group.clone(),
            catalogue: Arc::clone(catalogue),
            name: config.node_name.clone(),
        };
        // Without any session, no time is known to have passed, so blocks must wait for the voters too.
        let newest_ms = group.stored().newest_ms().max(1);
        clock.decide(|clock, now, _| clock.see_stamp(newest_ms, false, now));
        watch.set_voters(&group.consensus().members_blocking()?);
        Ok(Arc::new(watch))
    }

    fn set_voters(&self, members: &[kvkeep_raft::Member]) {
        let voters = members.iter().filter(|member| member.votes).map(|member| MemberId(member.node.number()));
        self.clock.decide(|clock, now, _| clock.set_voters(self.group.member(), voters.collect(), now));
    }

    /// Follows the voters and their stamps, and logs new warnings, until the node stops.
    pub async fn watch(self: Arc<Self>, stopping: CancellationToken) {
        let mut seen_ms = self.group.stored().newest_ms();
        let mut has_led = false;
        let mut logged = 0;
        while !stopping.is_cancelled() {
            if let Some(Ok(members)) = stopping.run_until_cancelled(self.group.consensus().members()).await {
                self.set_voters(&members);
            }
            let newest_ms = self.group.stored().newest_ms();
            let leads = self.group.consensus().leads();
            if newest_ms > seen_ms && !leads && !has_led {
                self.clock.decide(|clock, now, _| clock.see_stamp(newest_ms, true, now));
            }
            seen_ms = newest_ms;
            has_led = leads;
            let warnings = self.warnings();
            for warning in warnings.iter().filter(|_| warnings.len() > logged) {
                tracing::warn!("{}; {}", warning.problem, warning.next_step);
            }
            logged = warnings.len();
            stopping.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await;
        }
    }

    /// Returns a warning for each node whose clock is in doubt.
    pub fn warnings(&self) -> Vec<v1::Problem> {
        let differs = |(node, error_ms): (MemberId, i64)| {
            let direction = if error_ms > 0 { "ahead of" } else { "behind" };
            let error = roughly(error_ms.unsigned_abs());
            Some(problem(
                format!("the clock of {} is {error} {direction} that of other voters", self.describe(node)?),
                "check the time service of its host. Sessions expire by the time that a majority of the voters has reached",
            ))
        };
        let jumped = |(jump_ms, left_ms)| {
            let node = self.describe(self.group.member()).unwrap_or_default();
            problem(
                format!(
                    "the clock of {node} has jumped {} ahead, or the server was off for that long, so it postpones expiry \
                     for another {}",
                    roughly(jump_ms),
                    roughly(left_ms)
                ),
                "correct the clock if it is wrong, or else run `kvkeep node confirm-clock`",
            )
        };
        let wrong = self.clock.decide(NodeClock::wrong_clocks);
        wrong.into_iter().filter_map(differs).chain(self.clock.decide(NodeClock::postponement).map(jumped)).collect()
    }

    /// `None`: it is another node that is not a member.
    fn describe(&self, node: MemberId) -> Option<String> {
        let name = match node == self.group.member() {
            true => self.name.clone(),
            false => self.catalogue.member(node).filter(|record| !record.removed)?.name,
        };
        Some(format!("node {node} ({name})"))
    }

    /// Returns how far the clock of this node differs from that of the voters. 0: it agrees with them.
    pub fn error_seconds(&self) -> u64 {
        let wrong = self.clock.decide(NodeClock::wrong_clocks);
        wrong.iter().find(|(node, _)| *node == self.group.member()).map_or(0, |(_, ms)| ms.unsigned_abs() / 1000)
    }

    /// Returns the running time for which expiry is still postponed.
    pub fn postponed_seconds(&self) -> u64 {
        self.clock.decide(NodeClock::postponement).map_or(0, |(_, left_ms)| left_ms.div_ceil(1000))
    }

    /// Accepts the wall clock if it shows the time that the request names.
    pub async fn confirm_clock(&self, _: &ApiCall, request: v1::ConfirmClockRequest) -> Result<v1::ConfirmClockReply> {
        let (own, is_confirmed) = self.clock.decide(|clock, now, wall_ms| {
            let own = clock.report(now, wall_ms);
            let is_confirmed = request.unix_ms.is_some_and(|ms| ms.abs_diff(wall_ms) <= MAX_CONFIRMED_ERROR_MS);
            if is_confirmed {
                clock.confirm(now, wall_ms);
            }
            (own, is_confirmed)
        });
        if let Some(confirmed_ms) = request.unix_ms.filter(|_| !is_confirmed) {
            let message = "the server's clock differs from the confirmed time by more than 15 minutes: check it again";
            return Err(Error::new(ErrorKind::Conflict, message)
                .with("unix_ms", own.wall_ms)
                .with("confirmed_unix_ms", confirmed_ms));
        }
        let table = self.group.stored();
        let due_sessions = table.due(own.wall_ms).filter(|(name, _)| name.id.as_internal().is_none()).count() as u64;
        Ok(v1::ConfirmClockReply { unix_ms: own.wall_ms, jump_ms: own.wall_ms - own.passed_ms, due_sessions })
    }
}

/// Rounds a duration to the largest unit of which it has at least two.
fn roughly(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes")];
    let (unit_ms, name) = units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms).unwrap_or((1000, "seconds"));
    format!("{} {name}", ms.saturating_add(unit_ms / 2) / unit_ms)
}
