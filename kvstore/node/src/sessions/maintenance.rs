//! Background work for sessions: it deletes expired sessions, loads sessions that are due, and collects garbage.

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvkeep_cluster::sessions::losses::report_missing;
use kvkeep_core::Result;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{SessionCommand, SessionId, SessionName, SessionOutcome};

use super::{Sessions, outdated_copies};

/// Maximum number of expired sessions that one command deletes.
const EXPIRE_MOST: u32 = 256;
/// Time between two searches for expired sessions and sessions that are due.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

/// Deletes what else belongs to a session that has expired. It gets its uid, if that is known.
pub(crate) type OnExpired =
    Box<dyn Fn(Arc<NamespaceRecord>, SessionId, Option<u64>) -> BoxFuture<'static, Result<()>> + Send + Sync>;

impl Sessions {
    /// Does the background work until the node stops.
    pub(super) async fn maintain_sessions(self: Arc<Self>, on_expired: OnExpired) {
        if let Err(error) = self.apply_pins_and_priorities().await {
            tracing::warn!(%error, "cannot read the sessions: pins and priorities have no effect until the session changes");
        }
        let every = self.gc_interval;
        // A server that only runs briefly would otherwise never finish a deletion.
        let first = if self.erasures.due().is_empty() { every } else { Duration::ZERO };
        let mut next_gc = tokio::time::Instant::now() + first;
        loop {
            tokio::select! {
                () = self.blocks.stopping().cancelled() => return,
                () = tokio::time::sleep(EXPIRE_EVERY) => {}
            }
            self.hints.prefetch_due().await;
            if let Err(error) = self.expire_sessions(&on_expired).await {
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
        loop {
            let page = self.group.next_page(&mut from).await?;
            for (name, session) in &page {
                if session.pinned.is_some() {
                    self.pins.settle_pins(name).await;
                }
                if session.priority != 0 {
                    self.hints.apply_priority(name, session, 0).await;
                }
            }
            if page.is_empty() {
                return Ok(());
            }
        }
    }

    /// Keeps outdated copies of the sessions that expire next from returning, and records their erasure. Returns their uids.
    async fn before_expiry(&self, due_ms: u64) -> Result<HashMap<SessionName, u64>> {
        let due: Vec<_> = {
            let table = self.group.stored();
            let due = table.due(due_ms).take(EXPIRE_MOST as usize).filter(|(name, _)| name.id.as_internal().is_none());
            due.map(|(name, session)| (name.clone(), Arc::clone(session))).collect()
        };
        let changed = due.iter().filter(|(_, session)| self.has_archive && !session.residence.is_archived);
        let records = changed.map(|(name, session)| outdated_copies::record(&self.group, name.namespace, session));
        if let Err(error) = futures_util::future::try_join_all(records).await {
            tracing::debug!(%error, "an outdated copy of an expired session can return until it is deleted");
        }
        let erasures = due.iter().map(|(name, session)| self.erasures.record_session(name, session));
        futures_util::future::try_join_all(erasures).await?;
        Ok(due.into_iter().map(|(name, session)| (name, session.uid)).collect())
    }

    /// Deletes expired sessions, if this node leads the group.
    async fn expire_sessions(&self, on_expired: &OnExpired) -> Result<()> {
        let due_ms = self.blocks.clock.trusted_unix_ms();
        while self.group.led().is_some_and(|sessions| sessions.any_due(due_ms)) {
            let uids = self.before_expiry(due_ms).await?;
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
            let deletions = names.iter().filter(|name| name.id.as_internal().is_none()).filter_map(|name| {
                let namespace = self.blocks.views.any(name.namespace)?;
                Some(on_expired(namespace, name.id.clone(), uids.get(name).copied()))
            });
            futures_util::future::try_join_all(deletions).await?;
        }
        Ok(())
    }
}
