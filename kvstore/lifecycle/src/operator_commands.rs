//! The logic behind `kvkeep archive list`, `restore`, `prune` and `accept-loss`.
//!
//! When a session has lost data or has diverged from its copy, continuing means giving something up. The lifecycle
//! never decides that on its own: it shows the state of each copy, and waits for an operator's command.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use kvkeep_archive::{CopyId, NameHash, ObjectName, Precaution, Scope, SessionCopy, Urgency};
use kvkeep_core::session::{Session, SessionId, SessionName};
use kvkeep_core::{ErrorKind, Result};

use crate::damage;
use crate::folder_gc::FolderGc;
use crate::locator::{Locator, MAX_LOOKUPS};
use crate::log_records::TombstoneCause;
use crate::ownership::Ownership;
use crate::ports::{Ports, SessionPlace};
use crate::receipt_counter::ReceiptCounter;
use crate::repairs::Repairs;
use crate::restores::Restores;
use crate::rules::is_ahead;
use crate::running_restores::{Goal, RunningRestore};
use crate::tombstone_gc::TombstoneGc;

/// How the cluster's session relates to a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// It equals the copy.
    Current,
    /// It has changed since.
    Outdated,
    /// There is none.
    OnlyArchived,
    /// It has lost data.
    Needed,
    /// The copy has changes that it never had.
    Ahead,
    /// It is another session with this id.
    Replaced,
}

/// Returns the session with the id of a copy, if the cluster has one.
pub fn in_cluster(ports: &Ports, copy: &SessionCopy) -> Option<(SessionPlace, Arc<Session>)> {
    let name = ports.name_of(copy)?;
    ports.place(&name).ok().zip(ports.stored(&name))
}

/// Returns the copy from which a damaged session would be repaired, as far as the inventory knows. For a fork, it can be its parent's.
fn copy_for_repair(ports: &Ports, place: &SessionPlace, session: &Session) -> Option<SessionCopy> {
    let inventory = ports.archive.inventory();
    let of_parent = session.parent.as_ref().map(|(parent, _)| place.sibling(parent.clone()).folder);
    let any = || std::iter::once(place.folder).chain(of_parent).find_map(|folder| inventory.newest_copy(folder));
    inventory.copy(place.folder.copy(session.uid)).or_else(any)
}

impl CopyState {
    /// Returns the state of a copy. Blocks the calling thread.
    pub fn of(ports: &Ports, copy: &SessionCopy) -> Self {
        let id = copy.last.name.copy;
        let Some((place, session)) = in_cluster(ports, copy) else {
            return Self::OnlyArchived;
        };
        let repairs = || copy_for_repair(ports, &place, &session).is_some_and(|best| best.last.name.copy == id);
        match session.uid == id.uid {
            true if is_ahead(copy, &session) => Self::Ahead,
            _ if damage::has_lost_data(ports, &place, &session) && repairs() => Self::Needed,
            false => Self::Replaced,
            true if copy.session.is_state_of(&session) => Self::Current,
            true => Self::Outdated,
        }
    }
}

/// The result of [`Operator::accept_losses`].
#[derive(Default)]
pub struct AcceptedLosses {
    /// Sessions that continue from what is left of them.
    pub shortened: u64,
    /// Sessions of which nothing is left.
    pub deleted: u64,
    /// The time has ended before all were handled.
    pub has_more: bool,
}

/// Carries out an operator's commands to restore copies, prune them and accept losses.
pub struct Operator {
    pub(crate) ports: Ports,
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) locator: Arc<Locator>,
    pub(crate) receipt_counter: Arc<ReceiptCounter>,
    pub(crate) restores: Arc<Restores>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) folder_gc: Arc<FolderGc>,
    pub(crate) tombstone_gc: Arc<TombstoneGc>,
}

impl Operator {
    async fn state_of(&self, copy: &SessionCopy) -> Result<CopyState> {
        let ports = self.ports.clone();
        let copy = copy.clone();
        self.ports.runtime().blocking(move || CopyState::of(&ports, &copy)).await
    }

    /// Returns whether the archive has ever had the only copy of a session. Only its mark can tell, because a cluster that was rebuilt or
    /// restored from a backup does not remember that.
    pub async fn has_idle_sessions(&self) -> Result<bool> {
        let Ports { archive, log, .. } = &self.ports;
        archive.idle_mark.look().await?;
        Ok(log.table().has_idle_sessions()
            || (archive.idle_mark.is_seen() && !archive.runtime.omits(Precaution::IdleMark)))
    }

    /// Restores what is left of a copy under a name, or repairs its session.
    pub async fn restore(&self, name: &SessionName, copy: &SessionCopy) -> Result<RunningRestore> {
        let place = self.ports.place(name)?;
        let id = copy.last.name.copy;
        match self.ports.stored(name).filter(|_| place.folder == id.scope()) {
            Some(session)
                if (session.uid == id.uid && session.residence.blocks_left)
                    || matches!(self.state_of(copy).await?, CopyState::Needed | CopyState::Ahead) =>
            {
                self.repairs.begin(&place, session.uid, Goal::Salvaged, Urgency::Client)
            }
            _ => self.restores.begin_restore(place, id),
        }
    }

    /// Gives up those of some copies in one folder whose sessions the cluster does not have, or has only in a worse state. Returns their
    /// objects, which the caller deletes, and the number of copies that stay.
    pub async fn prune(&self, scope: Scope, uids: &BTreeSet<u64>, delete_idle: bool) -> Result<(Vec<ObjectName>, u64)> {
        let ports = &self.ports;
        let spares_idle = !delete_idle && self.has_idle_sessions().await?;
        for _ in 0..MAX_LOOKUPS {
            let since = ports.log.table().last_departure();
            let folder = self.locator.look(scope, None, Urgency::Client).await?;
            ports.log.barrier().await?;
            let name = self.folder_gc.name_in(&folder);
            let mut doomed = uids.clone();
            let in_use = self.folder_gc.in_use(&folder, name.as_ref());
            let is_better = match in_use.and_then(|uid| folder.objects.copy(scope.copy(uid))) {
                Some(copy) => matches!(self.state_of(&copy).await?, CopyState::Needed | CopyState::Ahead),
                None => false,
            };
            let idle = folder.objects.newest_copy(scope).map(|copy| copy.last.name.copy.uid).filter(|_| spares_idle);
            // Without a whole copy, any of them may be the idle one.
            let spares_all = spares_idle && in_use.is_none() && folder.whole_copy().is_err();
            doomed.retain(|uid| !spares_all && (Some(*uid) != in_use.or(idle) || is_better));
            let kept = (uids.len() - doomed.len()) as u64;
            let names: Vec<_> = folder
                .objects
                .within(None)
                .map(|(name, _)| *name)
                .filter(|name| doomed.contains(&name.copy.uid))
                .collect();
            if name.as_ref().is_some_and(|name| ports.log.table().has_departed(name, since)) {
                continue;
            }
            self.ownership.check().await?;
            if in_use.is_some() || names.is_empty() || !folder.uids().is_subset(&doomed) {
                let receipts: Vec<_> =
                    folder.receipts.into_iter().filter(|receipt| doomed.contains(&receipt.copy.uid)).collect();
                self.receipt_counter.remove(&receipts).await?;
            } else if self.folder_gc.erase_idle(scope, name, since, &TombstoneCause::Deleted(doomed)).await? {
                self.tombstone_gc.mark_at_once(scope).await;
            } else {
                continue;
            }
            return Ok((names, kept));
        }
        Ok((Vec::new(), uids.len() as u64))
    }

    /// Ends the reports of lost data, for all sessions or for those with an id. They continue from what is left, or are deleted.
    pub async fn accept_losses(&self, id: Option<SessionId>, deadline: Instant) -> Result<AcceptedLosses> {
        self.ownership.wait(deadline).await?;
        self.ports.log.barrier().await?;
        let ports = self.ports.clone();
        let hash = id.as_ref().map(NameHash::of_session);
        let mut accepted = AcceptedLosses::default();
        // Without any object, only its folder names a session.
        let is_named = |folder: &Scope| {
            let spellings = [folder.to_string(), folder.session.unwrap_or_default().to_string()];
            id.as_ref().is_none_or(|id| folder.session == hash || spellings.iter().any(|text| text == id.as_str()))
        };
        let mut lost: BTreeSet<_> = self.receipt_counter.lost_folders().into_iter().filter(is_named).collect();
        let search = move || {
            let named = ports.sessions().filter(|(name, _)| id.as_ref().is_none_or(|id| *id == name.id));
            let placed = named.filter_map(|(name, session)| Some((ports.place(&name).ok()?, session)));
            let is_affected = |(place, session): &(SessionPlace, Arc<Session>)| {
                lost.remove(&place.folder) || id.is_some() || damage::has_lost_data(&ports, place, session)
            };
            (placed.filter(is_affected).collect::<Vec<_>>(), lost)
        };
        let (active, idle) = self.ports.runtime().blocking(search).await?;
        let mut result = Ok(());
        for affected in active.into_iter().map(Ok).chain(idle.into_iter().map(Err)) {
            let running = match affected {
                Ok((place, session)) => {
                    Some(self.repairs.begin(&place, session.uid, Goal::Accepted, Urgency::Client)?)
                }
                Err(folder) => self.accept_idle(folder, &mut accepted).await?,
            };
            if let Some(running) = running {
                // One session that cannot continue must not keep the others.
                result = result.and(running.wait(deadline).await.map(drop));
                accepted.shortened += u64::from(running.lost() != Default::default());
            }
            if self.ports.runtime().now() >= deadline {
                return Ok(AcceptedLosses { has_more: true, ..accepted });
            }
        }
        if hash.is_none() {
            accepted.deleted += self.receipt_counter.vanished();
            self.receipt_counter.accept().await?;
        }
        result.map(|()| accepted)
    }

    async fn accept_idle(&self, scope: Scope, accepted: &mut AcceptedLosses) -> Result<Option<RunningRestore>> {
        let since = self.ports.log.table().last_departure();
        let folder = self.locator.look(scope, None, Urgency::Client).await?;
        match (folder.whole_copy(), folder.objects.newest_copy(scope)) {
            (Err(error), _) if error.kind() != ErrorKind::Corrupt => Err(error),
            (Ok(_), _) => self.receipt_counter.set_lost(scope, false).await.map(|()| None),
            (Err(_), Some(older)) => {
                let namespace =
                    self.restores.namespace_for(&older, older.last.description.namespace.name.clone()).await?;
                let place = self.ports.place(&SessionName { namespace: namespace.id, id: older.session.id.clone() })?;
                self.restores.begin_restore(place, older.last.name.copy).map(Some)
            }
            (Err(_), None) => {
                let cause = TombstoneCause::Deleted(folder.uids());
                accepted.deleted +=
                    u64::from(self.folder_gc.erase_idle(scope, self.folder_gc.name_in(&folder), since, &cause).await?);
                Ok(None)
            }
        }
    }

    /// Returns the first sessions without a complete replica that the archive can repair, at least in part.
    pub(crate) fn damaged(&self, most: usize) -> Vec<CopyId> {
        let ports = &self.ports;
        let incomplete: Vec<_> = ports
            .log
            .table()
            .incomplete(Bound::Unbounded)
            .take(most)
            .map(|(name, one)| (name.clone(), Arc::clone(one)))
            .collect();
        let damaged = incomplete
            .into_iter()
            .filter(|(name, session)| name.id.as_internal().is_none() && damage::is_reported(ports, session));
        damaged
            .filter_map(|(name, session)| {
                Some(copy_for_repair(ports, &ports.place(&name).ok()?, &session)?.last.name.copy)
            })
            .collect()
    }
}
