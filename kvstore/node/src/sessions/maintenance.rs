//! Background work for sessions: it deletes expired sessions, loads sessions that are due, and collects garbage.

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::sessions::OtherNodes as _;
use kvkeep_cluster::sessions::losses::report_missing;
use kvkeep_core::Result;
use kvkeep_core::session::{SessionCommand, SessionName, SessionOutcome, SessionRevision};
use kvkeep_lifecycle::OutdatedCopies;

use super::Sessions;
use super::redating::Redating;

/// Maximum number of expired sessions that one command deletes.
const EXPIRE_MOST: u32 = 256;
/// Time between two searches for expired sessions and sessions that are due.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

/// What an expiry needs beyond the sessions.
#[tonic::async_trait]
pub(crate) trait SessionExpiry: Send + Sync {
    /// Returns a time that has certainly passed, in milliseconds since 1970.
    fn passed_ms(&self) -> u64;
    /// Deletes what else belongs to a session that has expired. It gets its last revision, if that is known.
    async fn expired(&self, name: &SessionName, revision: Option<SessionRevision>) -> Result<()>;
    /// Continues the expiries that a former leader may not have finished.
    async fn resume(&self) -> Result<()>;
    /// Lets sessions leave for the archive before their time, and returns how many have left.
    async fn let_leave(&self, names: Vec<SessionName>) -> Result<u64>;
}

impl Sessions {
    /// Does the background work until the node stops.
    pub(super) async fn maintain_sessions(self: Arc<Self>, expiry: Arc<dyn SessionExpiry>) {
        if let Err(error) = self.apply_pins_and_priorities().await {
            tracing::warn!(%error, "cannot read the sessions: pins and priorities have no effect until the session changes");
        }
        let every = self.gc_interval;
        // A server that only runs briefly would otherwise never finish a deletion.
        let first = if self.erasures.due().is_empty() { every } else { Duration::ZERO };
        let mut next_gc = tokio::time::Instant::now() + first;
        let mut has_resumed = false;
        let mut redating = Redating::new(&self.group, &self.edits, &self.blocks.clock);
        while self.replicas.pause(EXPIRE_EVERY).await {
            self.hints.prefetch_due().await;
            self.pins.keep_within_shares().await;
            // The order matters: the records of unfinished expiries expire too.
            has_resumed = self.group.consensus().leads() && (has_resumed || expiry.resume().await.is_ok());
            if has_resumed && let Err(error) = self.expire_sessions(&*expiry, &mut redating).await {
                tracing::warn!(%error, "cannot delete expired sessions");
            }
            if tokio::time::Instant::now() >= next_gc {
                match self.replicas.collect_garbage().await {
                    Ok(released) => tracing::debug!(released, "collected garbage"),
                    Err(error) => {
                        tracing::warn!(%error, "cannot collect garbage: blocks of deleted sessions stay until the next attempt")
                    }
                }
                if let Err(error) = report_missing(&self.replicas).await {
                    tracing::debug!(%error, "cannot compare the sessions with the blocks of this node");
                }
                next_gc = tokio::time::Instant::now() + every;
            }
        }
    }

    /// Applies the pins and priorities of all sessions to their blocks. This is needed after a start.
    async fn apply_pins_and_priorities(&self) -> Result<()> {
        let mut from = Bound::Unbounded;
        while let Some(page) = self.group.next_page(&mut from).await? {
            for (name, session) in &page {
                if session.pinned.is_some() {
                    self.pins.settle_pins(name).await;
                }
                if session.priority != 0 {
                    self.hints.apply_priority(name, session, 0).await;
                }
            }
        }
        Ok(())
    }

    /// Keeps outdated copies of the sessions that expire next from returning, and records their erasure. Returns their revisions.
    async fn before_expiry(&self, due_ms: u64) -> Result<HashMap<SessionName, SessionRevision>> {
        let due: Vec<_> = {
            let table = self.group.stored();
            let due = table.due(due_ms).take(EXPIRE_MOST as usize).filter(|(name, _)| name.id.as_internal().is_none());
            due.map(|(name, session)| (name.clone(), Arc::clone(session))).collect()
        };
        let changed = due.iter().filter(|(_, session)| self.has_archive && !session.residence.is_archived);
        let records = changed.map(|(name, session)| async {
            self.group.change(&OutdatedCopies::command(name, session, rand::random::<u64>().max(1))).await
        });
        if let Err(error) = futures_util::future::try_join_all(records).await {
            tracing::debug!(%error, "an outdated copy of an expired session can return until it is deleted");
        }
        let erasures = due.iter().map(|(name, session)| self.erasures.record_session(name, session));
        futures_util::future::try_join_all(erasures).await?;
        Ok(due.into_iter().map(|(name, session)| (name, session.revision())).collect())
    }

    /// Deletes expired sessions, if this node leads the group.
    async fn expire_sessions(&self, expiry: &dyn SessionExpiry, redating: &mut Redating<'_>) -> Result<()> {
        let due_ms = expiry.passed_ms();
        if !redating.prepare_expiry(due_ms).await? {
            return Ok(());
        }
        while self.group.led().is_some_and(|sessions| sessions.any_due(due_ms)) {
            let revisions = self.before_expiry(due_ms).await?;
            let SessionOutcome::Expired(names) =
                self.group.change(&SessionCommand::Expire { due_ms, most: EXPIRE_MOST }).await?
            else {
                return Err(super::unexpected_outcome());
            };
            if names.is_empty() {
                return Ok(());
            }
            self.counters
                .sessions_expired
                .add(names.iter().filter(|name| name.id.as_internal().is_none()).count() as u64);
            for name in &names {
                self.pins.settle_pins(name).await;
            }
            let of_clients = names.iter().filter(|name| name.id.as_internal().is_none());
            let deletions = of_clients.map(|name| expiry.expired(name, revisions.get(name).copied()));
            futures_util::future::try_join_all(deletions).await?;
        }
        Ok(())
    }
}
