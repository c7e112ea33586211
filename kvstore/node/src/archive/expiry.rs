//! Deletes the archived copy of a session that has expired.
//!
//! Unlike a deletion, an expiry is nobody's decision about the id. A session from a backup can expire although its archived copy is
//! newer, and a `replaced` copy has a time to live of its own. Such copies stay until that has ended, except for a former state that
//! the session itself has superseded.

use kvkeep_archive::{CopyId, Scope, Urgency};
use kvkeep_core::Result;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{SessionId, SessionName};
use parking_lot::Mutex;

use super::deletions::Deletions;
use super::lineage::{AtStart, SetAside};

/// Maximum number of expired sessions that wait for a listing. The copies of further ones expire by themselves.
const MAX_WAITING: usize = 65_536;

#[derive(Clone, Copy)]
struct ExpiredSession {
    folder: Scope,
    /// The folder to delete: its own, or that of the namespace of a private session.
    erased: Scope,
    /// `Some`: it was not compared with its copy.
    start: Option<AtStart>,
    /// Its uid, if it is known to descend from the copy with that number.
    uid: Option<u64>,
}

/// The expired sessions that wait for a listing of their folder.
#[derive(Default)]
pub(super) struct Expiries(Mutex<Vec<ExpiredSession>>);

impl Deletions {
    /// Deletes the copy of a session that has expired, or with `owns_namespace` the folder of its namespace. Returns `false`
    /// if a copy stays, or may stay.
    pub async fn expire(
        &self,
        namespace: &NamespaceRecord,
        id: &SessionId,
        uid: Option<u64>,
        owns_namespace: bool,
    ) -> Result<bool> {
        let folder = self.view.session_folder(namespace, id);
        let expired = ExpiredSession {
            folder,
            erased: if owns_namespace { folder.of_namespace() } else { folder },
            uid: uid.filter(|_| self.view.lineage.has_begun()),
            start: self.view.lineage.trust(&SessionName { namespace: namespace.id, id: id.clone() }),
        };
        let _hold = self.archive.hold(folder);
        if self.archive.complete().is_some() || self.loads.list_early(folder).await {
            return self.delete_expired(expired).await;
        }
        let mut waiting = self.expiries.0.lock();
        if waiting.len() < MAX_WAITING {
            waiting.push(expired);
        }
        Ok(false)
    }

    /// Deletes the copies of the sessions that have expired while the archive could not be read.
    pub(super) async fn delete_waiting_expiries(&self) -> Result<()> {
        let next = || self.expiries.0.lock().pop();
        while let Some(expired) = self.view.surveyed().and_then(|_| next()) {
            let deleting = async {
                let _hold = self.archive.refresh(expired.folder, Urgency::Background).await?;
                self.delete_expired(expired).await
            };
            deleting.await.inspect_err(|_| self.expiries.0.lock().push(expired))?;
        }
        Ok(())
    }

    /// Returns the number of expired sessions whose copy waits for its deletion.
    pub(super) fn waiting_expiries(&self) -> u64 {
        self.expiries.0.lock().len() as u64
    }

    /// Returns the copies in one folder that can be deleted because they expired `since_ms` ago, or the copy that superseded them did. The
    /// latter stays until they are gone, or they would return in its place.
    pub(super) fn ended_copies(&self, all: &[CopyId], in_use: &[CopyId], since_ms: u64) -> Vec<CopyId> {
        if !self.view.may_delete_by_age() {
            return Vec::new();
        }
        let is_free = |id: &CopyId| {
            let inventory = self.archive.inventory();
            let after_ms = inventory.copy(*id).map_or(0, |copy| copy.last.name.written_ms);
            !in_use.contains(id) && inventory.check_accessible(id.scope(), Some(id.uid), after_ms).is_ok()
        };
        let has_expired = |id: &CopyId| {
            self.archive.inventory().last_state(*id).is_some_and(|state| self.view.has_expired(state, since_ms))
        };
        let written_ms = |id: CopyId| self.archive.inventory().newest_first(id).next().map(|(name, _)| name.written_ms);
        let superseded_by = |later: CopyId| {
            let is_former = move |former: &CopyId| {
                // A backup or an operator can have brought it back since.
                SetAside::Superseded.links(former.uid, later.uid)
                    && !in_use.contains(former)
                    && written_ms(*former) < written_ms(later)
                    && !SetAside::Diverged.applies(&self.archive, *former, None)
            };
            all.iter().copied().find(is_former)
        };
        let oldest = |id| std::iter::successors(Some(id), |id| superseded_by(*id)).take(all.len()).last();
        all.iter().copied().filter(|id| has_expired(id) && is_free(id)).filter_map(oldest).filter(is_free).collect()
    }

    async fn delete_expired(&self, expired: ExpiredSession) -> Result<bool> {
        let must_stay = |id: &CopyId| {
            let copy = self.archive.inventory().copy(*id);
            let after_ms = copy.as_ref().map_or(0, |copy| copy.last.name.written_ms);
            let is_accessible = self.archive.inventory().check_accessible(id.scope(), Some(id.uid), after_ms).is_ok();
            let is_own = match expired.start {
                Some(start) => {
                    id.uid == start.revision.uid
                        && is_accessible
                        && !copy.as_ref().is_some_and(|copy| self.view.lineage.is_lost_state(copy, start))
                }
                None => expired.uid == Some(id.uid),
            };
            let uid = expired.start.map(|start| start.revision.uid).or(expired.uid);
            let is_own = is_own
                || (SetAside::Superseded.applies(&self.archive, *id, uid)
                    && !SetAside::Diverged.applies(&self.archive, *id, uid));
            !is_own && (!is_accessible || copy.is_some_and(|copy| !self.view.has_expired(&copy.session, 0)))
        };
        let ids = self.archive.inventory().copy_ids(Some(expired.folder));
        let (staying, ended): (Vec<_>, Vec<_>) = ids.into_iter().partition(must_stay);
        if staying.is_empty() {
            return self.view.add_tombstone(expired.erased).await.map(|()| true);
        }
        for id in ended {
            let names: Vec<_> = self.archive.inventory().newest_first(id).map(|(name, _)| *name).collect();
            names.into_iter().for_each(|name| self.delete_soon(name));
        }
        Ok(false)
    }
}
