//! Prepares a session before a client's call reaches it.
//!
//! The session that a call names may have moved to the archive, have lost data, or be outdated because the cluster was
//! restored from a backup. The call must get the newest state or an error, so it waits here while its session is
//! compared with the archive, restored or repaired.

use std::sync::Arc;
use std::time::Instant;

use kvkeep_archive::{Precaution, Urgency};
use kvkeep_core::session::{Observation, Session, SessionCut, SessionName, needs_archived_blocks};
use kvkeep_core::{Error, ErrorKind, Result};

use crate::damage;
use crate::folder_gc::FolderGc;
use crate::locator::{Locator, MAX_LOOKUPS, SessionLocation, keeps_moving, unreadable};
use crate::ownership::{ArchiveRole, Ownership};
use crate::ports::Ports;
use crate::repairs::Repairs;
use crate::restores::{ChosenCopy, Restores};
use crate::running_restores::{Goal, RunningRestore};
use crate::unverified_sessions::UnverifiedSessions;

/// What a call needs of a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// Its properties, its token ids and the list of its blocks.
    Record,
    /// The record of the session and its blocks, as durable as they were.
    Blocks,
}

/// What a call does with a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// It changes nothing, so it also works in a cluster that does not own the archive.
    Read,
    /// It may change the session.
    Change,
}

/// What a call finds out about the session that it names.
pub struct SessionLookup {
    /// The session. `None`: it does not exist.
    pub session: Option<Arc<Session>>,
    /// The last departure before it was looked up.
    pub since: u64,
}

/// Prepares sessions for the calls of clients. Its methods fail with `Throttled` at a deadline, `Unavailable` if the
/// archive cannot be read or belongs to another cluster, and `Corrupt` if the newest state is lost.
pub struct SessionCalls {
    pub(crate) ports: Ports,
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) unverified: Arc<UnverifiedSessions>,
    pub(crate) locator: Arc<Locator>,
    pub(crate) restores: Arc<Restores>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) folder_gc: Arc<FolderGc>,
}

impl SessionCalls {
    /// Returns the time by which a client must get the reason for a failure, before it gives up.
    fn before(&self, deadline: Instant) -> Instant {
        deadline - self.ports.runtime().until(deadline) / 10
    }

    /// Waits until the cluster has no older state of a session than the archive.
    pub async fn admit(&self, name: &SessionName, intent: Intent, deadline: Instant) -> Result<()> {
        let ports = &self.ports;
        let mut is_compared = false;
        for _ in 0..MAX_LOOKUPS {
            let is_alone = self.unverified.begin().await?.is_some();
            let session = if is_alone { ports.stored(name) } else { ports.current(name).await? };
            let Some(session) = session.filter(|session| self.unverified.contains(name, session)) else {
                return Ok(());
            };
            if !is_alone && is_compared && intent == Intent::Read {
                return Ok(());
            }
            if !is_alone
                && intent == Intent::Change
                && (is_compared || self.ownership.role() == Some(ArchiveRole::Waiting))
            {
                Box::pin(self.ownership.wait(self.before(deadline))).await?;
            }
            let comparison = self.repairs.begin(&ports.place(name)?, session.uid, Goal::Current, Urgency::Client)?;
            if ports.runtime().omits(Precaution::WaitForComparison) {
                return comparison
                    .wait(ports.runtime().now() + ports.config().get_timeout())
                    .await
                    .map(drop)
                    .or(Ok(()));
            }
            comparison.wait_for(&name.id, self.before(deadline)).await?;
            is_compared = true;
        }
        Err(keeps_moving(name))
    }

    /// Runs a step for a session. If the session or its blocks are only in the archive, it brings them back and repeats the step.
    pub async fn with_session<T, F: Future<Output = Result<T>>>(
        &self,
        name: &SessionName,
        (intent, needed): (Intent, Needed),
        deadline: Instant,
        step: impl Fn() -> F,
    ) -> Result<T> {
        for _ in 0..MAX_LOOKUPS {
            if self.ownership.alone_since_ms().is_none() {
                // Otherwise another call could bring it back between the admission and the step.
                Box::pin(self.bring_back(name, Needed::Record, deadline)).await?;
            }
            self.admit(name, intent, deadline).await?;
            let error = match step().await {
                Err(error) if error.kind() == ErrorKind::UnknownSession || needs_archived_blocks(&error) => error,
                result => return result,
            };
            if Box::pin(self.bring_back(name, needed, deadline)).await?.session.is_none()
                && error.kind() == ErrorKind::UnknownSession
            {
                return Err(error);
            }
        }
        Err(keeps_moving(name))
    }

    /// Brings back and repairs what an open needs. Otherwise an empty session would take the place of an idle one. `changes` says
    /// whether the open would change a session that exists.
    pub async fn prepare_open(
        &self,
        name: &SessionName,
        changes: impl Fn(&Session) -> bool,
        deadline: Instant,
    ) -> Result<SessionLookup> {
        for _ in 0..MAX_LOOKUPS {
            self.admit(name, Intent::Read, deadline).await?;
            // The state machine refuses the open if this state is outdated.
            let since = self.ports.log.table().last_departure();
            let mut arrival = SessionLookup { session: self.ports.stored(name), since };
            if arrival.session.as_ref().is_none_or(|session| session.residence.blocks_left) {
                arrival = self.bring_back(name, Needed::Blocks, deadline).await?;
            }
            if arrival.session.is_none() && self.ownership.returns_to_ownership() {
                // A session from before the takeover counts as part of the backup.
                Box::pin(self.ownership.wait(self.before(deadline))).await?;
                continue;
            }
            let Some(session) = &arrival.session else { return Ok(arrival) };
            if changes(session) {
                self.admit(name, Intent::Change, deadline).await?;
            }
            if let Some(repair) = self.repair_if_damaged(name).await? {
                repair.wait_for(&name.id, deadline).await?;
            }
            if self.ports.stored(name).is_some() {
                return Ok(arrival);
            }
        }
        Err(keeps_moving(name))
    }

    /// Looks for a session. `Err` in the result: its return has begun, and it must be looked for again afterwards.
    pub async fn begin_return(
        &self,
        name: &SessionName,
        needed: Needed,
        deadline: Instant,
    ) -> Result<Result<SessionLookup, RunningRestore>> {
        let place = self.ports.place(name)?;
        let runtime = self.ports.runtime();
        let alone_since_ms = self.ownership.alone_since_ms();
        let found = runtime.timeout(runtime.until(self.before(deadline)), self.locator.locate(&place)).await;
        let found = found
            .ok_or_else(|| unreadable().with("session", &name.id).with("cause", "it or the cluster does not answer"))?;
        if found.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corrupt) {
            self.folder_gc.visit_soon(place.folder, None);
        }
        Ok(match found? {
            (SessionLocation::Here(session), _) if needed == Needed::Blocks && session.residence.blocks_left => {
                Err(self.repairs.begin(&place, session.uid, Goal::Blocks, Urgency::Client)?)
            }
            (SessionLocation::Here(session), since) => Ok(SessionLookup { session: Some(session), since }),
            (SessionLocation::Nowhere, since) => Ok(SessionLookup { session: None, since }),
            (SessionLocation::Archived(copy, hold), since) => {
                let chosen = ChosenCopy {
                    expected: (Some(copy.last.name), since),
                    copy: *copy,
                    hold,
                    alone_since_ms,
                    changed_ms: None,
                };
                Err(self.restores.begin_return(
                    place,
                    chosen,
                    if needed == Needed::Blocks { Goal::Blocks } else { Goal::Current },
                )?)
            }
        })
    }

    /// Waits until the cluster has what a call needs of a session, or until it is certain that there is none.
    pub async fn bring_back(&self, name: &SessionName, needed: Needed, deadline: Instant) -> Result<SessionLookup> {
        for _ in 0..MAX_LOOKUPS {
            match self.begin_return(name, needed, deadline).await? {
                Ok(arrival) => return Ok(arrival),
                Err(running) => running.wait_for(&name.id, deadline).await?,
            }
        }
        Err(keeps_moving(name))
    }

    /// Brings back the records of a session and of its branches, and admits them.
    pub async fn bring_back_branches(&self, name: &SessionName, intent: Intent, deadline: Instant) -> Result<()> {
        self.admit(name, intent, deadline).await?;
        let Some(session) = self.bring_back(name, Needed::Record, deadline).await?.session else { return Ok(()) };
        let residence = &session.residence;
        let ids = crate::branches::ids(&self.ports.log.table(), name);
        let returns = ids.into_iter().map(|id| async {
            let branch = SessionName { namespace: name.namespace, id };
            if residence.idle_branches.contains(&branch.id) {
                self.bring_back(&branch, Needed::Record, deadline).await?;
            }
            self.admit(&branch, intent, deadline).await
        });
        let errors: Vec<Error> =
            futures_util::future::join_all(returns).await.into_iter().filter_map(Result::err).collect();
        if errors.is_empty() && !residence.idle_branches.is_empty() {
            self.ports
                .observe(vec![(name.clone(), Observation::BranchesReturned { returned_ms: residence.returned_ms })])
                .await?;
        }
        // A damaged branch must not make its session unusable.
        errors.into_iter().find(|error| error.kind() != ErrorKind::Corrupt).map_or(Ok(()), Err)
    }

    /// Begins the repair of a session that has lost data. If it fails, the session keeps its length and shows its damage.
    pub async fn repair_if_damaged(&self, name: &SessionName) -> Result<Option<RunningRestore>> {
        let ports = &self.ports;
        let Some(session) = ports.stored(name) else { return Ok(None) };
        let place = ports.place(name)?;
        if !damage::is_damaged(ports, &place, &session).await {
            return Ok(None);
        }
        let goal = if ports.runtime().omits(Precaution::AcceptedLosses) { Goal::Salvaged } else { Goal::Repaired };
        let mut repair = self.repairs.begin(&place, session.uid, goal, Urgency::Client)?;
        repair.is_optional = true;
        Ok(Some(repair))
    }

    /// Keeps the copy of a damaged session before a truncation. Its client may only be discarding what it cannot read.
    pub async fn before_truncation(&self, name: &SessionName, cut: SessionCut, deadline: Instant) -> Result<()> {
        self.admit(name, Intent::Change, deadline).await?;
        let ports = &self.ports;
        let Some(session) = ports.stored(name) else { return Ok(()) };
        let place = ports.place(name)?;
        let copy = ports.archive.inventory().copy(place.folder.copy(session.uid));
        let cuts_copy = !ports.archive.knows_recently(place.folder)
            || copy.is_some_and(|copy| {
                cut.blocks.is_some_and(|blocks| blocks < copy.blocks()) || cut.tokens < copy.session.tokens
            });
        if cuts_copy && !session.residence.blocks_left && damage::is_damaged(ports, &place, &session).await {
            damage::set_copy_aside(ports, &place, &session).await?;
        }
        Ok(())
    }
}
