//! Finds a session in the cluster or in the archive.
//!
//! No transaction spans both, so a session can move while a node looks for it, and seem to be in neither. To keep calls
//! linearizable, a lookup first notes the number of the *last departure* from the cluster. The state machine in
//! `kvkeep_core::session` refuses a command if its session has moved since, and the lookup is repeated.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join;
use kvkeep_archive::{FolderHold, ObjectName, Scope, SessionCopy, SessionFolder, Urgency};
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome};
use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;

use crate::log_records::{OutdatedCopies, Tombstone};
use crate::ownership::{ArchiveRole, MAX_TAKEOVER, Ownership, not_owner};
use crate::ports::{Ports, SessionPlace};
use crate::rules::hides_a_state;

/// How often a session is looked up for one step, if it or others keep moving.
pub const MAX_LOOKUPS: usize = 8;

/// Where a session is.
pub(crate) enum SessionLocation {
    /// The cluster has its record.
    Here(Arc<Session>),
    /// Only the archive has it.
    Archived(Box<SessionCopy>, FolderHold),
    /// It does not exist.
    Nowhere,
}

/// The folders in a complete listing of a small archive. It spares new sessions their requests.
pub(crate) struct UsedNames {
    pub folders: BTreeSet<Scope>,
    /// The last departure before the listing.
    pub since: u64,
    /// [`Ownership::alone_since_ms`] before the listing.
    pub alone_since_ms: u64,
}

/// Finds out whether a session is in the cluster, only in the archive, or nowhere.
pub(crate) struct Locator {
    ports: Ports,
    ownership: Arc<Ownership>,
    pub used_names: Mutex<Option<UsedNames>>,
}

impl Locator {
    pub fn new(ports: &Ports, ownership: &Arc<Ownership>) -> Arc<Self> {
        Arc::new(Self { ports: ports.clone(), ownership: Arc::clone(ownership), used_names: Mutex::default() })
    }

    /// Reads a folder, and finds out whether `uid` was deleted. A folder that is being deleted is empty.
    pub async fn look(&self, folder: Scope, uid: Option<u64>, urgency: Urgency) -> Result<SessionFolder> {
        let look = async {
            if self.ownership.known().await? == ArchiveRole::Waiting && self.ports.has_tombstone(folder) {
                self.ownership.wait(self.ports.runtime().now() + MAX_TAKEOVER).await?;
            }
            match self.look_once(folder, uid, urgency).await {
                // A deletion has begun meanwhile. The next attempt finds its tombstone, or what it has left.
                Err(error) if error.kind() == ErrorKind::Throttled => self.look_once(folder, uid, urgency).await,
                result => result,
            }
        };
        try_join(Box::pin(look), self.ports.check_idle_mark()).await.map(|(folder, ())| folder).map_err(for_clients)
    }

    async fn look_once(&self, folder: Scope, uid: Option<u64>, urgency: Urgency) -> Result<SessionFolder> {
        let archive = &self.ports.archive;
        let writes = self.ownership.known().await?.writes();
        let is_deleted = match self.ports.has_tombstone(folder) {
            // This deletion may have ended, and its name may be in use again.
            true if !writes => return Err(not_owner()),
            false if !writes => {
                archive.marks.removals(folder.namespace, urgency).await?.iter().any(|mark| !mark.is_done)
            }
            has_tombstone => has_tombstone,
        };
        if !is_deleted {
            archive.remove_deleted(folder);
            return archive.look(folder, uid, urgency).await;
        }
        let mut empty = SessionFolder::empty(archive.hold(folder));
        if let Some(uid) = uid
            && archive.marks.is_deleted(folder.copy(uid), urgency).await?
        {
            empty.deleted.insert(uid);
        }
        Ok(empty)
    }

    /// Reads a folder on behalf of a client whose session is not in the cluster.
    pub async fn look_for_idle(&self, place: &SessionPlace) -> Result<SessionFolder> {
        let alone_since_ms = self.ownership.alone_since_ms();
        let lacks = |used: &&UsedNames| {
            Some(used.alone_since_ms) == alone_since_ms
                && !used.folders.contains(&place.folder)
                && !used.folders.contains(&place.folder.of_namespace())
        };
        let since = self.used_names.lock().as_ref().filter(lacks).map(|used| used.since);
        if since.is_none_or(|since| self.ports.log.table().has_departed(&place.name, since)) {
            return self.look(place.folder, None, Urgency::Client).await;
        }
        self.ports.check_idle_mark().await.map_err(for_clients)?;
        Ok(SessionFolder::empty(self.ports.archive.hold(place.folder)))
    }

    /// Returns whether a folder has states of sessions, and all of them have expired.
    pub fn has_expired(&self, folder: &SessionFolder) -> bool {
        let ids = folder.objects.copy_ids(None);
        let has_expired =
            |id: &_| folder.objects.last_state(*id).is_some_and(|state| self.ownership.has_expired(state));
        !ids.is_empty() && ids.iter().all(has_expired) && !hides_a_state(folder)
    }

    /// Returns where a session was at a moment during the call, and the last departure before that.
    pub async fn locate(&self, place: &SessionPlace) -> Result<(SessionLocation, u64)> {
        let log = &self.ports.log;
        let name = &place.name;
        for _ in 0..MAX_LOOKUPS {
            log.barrier().await?;
            let since = log.table().last_departure();
            if let Some(session) = self.ports.stored(name) {
                return Ok((SessionLocation::Here(session), since));
            }
            let found = self.look_for_idle(place).await;
            log.barrier().await?;
            // What the archive shows of a session that is in the cluster meanwhile can be incomplete, or about to be deleted.
            if self.ports.stored(name).is_some() || log.table().has_departed(name, since) {
                continue;
            }
            let folder = found.map_err(|error| error.with("session", &name.id))?;
            let copy = if self.has_expired(&folder) { None } else { folder.whole_copy()? };
            let is_over = |copy: &SessionCopy| {
                let has_expired = self.ownership.has_expired(&copy.session);
                let table = log.table();
                has_expired
                    || Tombstone::covers(&table, place.folder)
                    || OutdatedCopies::include(&table, name.namespace, copy.last.name.copy.uid, copy.session.changed_ms)
            };
            let archived =
                copy.filter(|copy| !is_over(copy)).map(|copy| SessionLocation::Archived(Box::new(copy), folder.hold));
            return Ok((archived.unwrap_or(SessionLocation::Nowhere), since));
        }
        Err(keeps_moving(name))
    }

    /// Applies the command that `command` makes for a last departure. `expected` is the upload that [`Self::locate`] has found at
    /// `since`. Returns `false` if that has changed, so that nothing was done.
    pub async fn change_if(
        &self,
        place: &SessionPlace,
        (expected, mut since): (Option<ObjectName>, u64),
        command: impl Fn(u64) -> SessionCommand,
    ) -> Result<bool> {
        for _ in 0..MAX_LOOKUPS {
            if self.ports.log.change(command(since)).await? != SessionOutcome::Moved {
                return Ok(true);
            }
            since = match self.locate(place).await? {
                (SessionLocation::Archived(copy, _), since) if Some(copy.last.name) == expected => since,
                (SessionLocation::Nowhere, since) if expected.is_none() => since,
                _ => return Ok(false),
            };
        }
        Err(keeps_moving(&place.name))
    }
}

/// The error for a step that was refused [`MAX_LOOKUPS`] times.
pub fn keeps_moving(name: &SessionName) -> Error {
    let message = "the session keeps moving between the cluster and the archive; try again";
    Error::new(ErrorKind::Throttled, message).with("session", &name.id)
}

pub(crate) fn unreadable() -> Error {
    let message =
        "the archive, which may have the newest state of the session, cannot be read: see `kvkeep archive status`";
    Error::new(ErrorKind::Unavailable, message)
}

/// Replaces the error of a request, which names the address of the storage.
pub(crate) fn for_clients(error: Error) -> Error {
    let is_request = error.context().iter().any(|(name, _)| ["request", "path"].contains(name));
    if error.kind() == ErrorKind::Io && is_request { unreadable().with("cause", error.message()) } else { error }
}
