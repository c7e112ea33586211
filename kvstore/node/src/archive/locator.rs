//! Connects the steps in [`kvkeep_cluster::sessions::idle`] to the archive of this node.

use kvkeep_archive::{FolderHold, Scope, SessionCopy, Urgency};
use kvkeep_cluster::sessions::idle::SessionArchive;
use kvkeep_core::session::{SessionCommand, SessionName, SessionOutcome, SessionTable};
use kvkeep_core::{Error, ErrorKind, Result};

use super::tombstones;
use super::view::ArchiveView;
use crate::sessions::outdated_copies;

/// A copy whose objects stay in the inventory.
#[derive(Clone)]
pub(super) struct HeldCopy {
    pub copy: SessionCopy,
    pub hold: FolderHold,
}

impl PartialEq for HeldCopy {
    fn eq(&self, other: &Self) -> bool {
        self.copy.last.name == other.copy.last.name
    }
}

/// Looks for the session with one name.
pub(super) struct Locator<'a> {
    view: &'a ArchiveView,
    pub folder: Scope,
}

impl<'a> Locator<'a> {
    pub fn new(view: &'a ArchiveView, name: &SessionName) -> Result<Self> {
        let removed = || Error::new(ErrorKind::UnknownNamespace, "the namespace of the session was removed");
        let namespace = view.blocks.views.any(name.namespace).ok_or_else(removed)?;
        Ok(Self { view, folder: view.session_folder(&namespace, &name.id) })
    }

    /// Returns whether the last complete listing still shows what the archive has of a session that the cluster lacks.
    fn is_in_listing(&self, name: &SessionName) -> bool {
        let since = self.view.listed_since().filter(|_| self.view.archive.complete().is_some());
        since.is_some_and(|since| !self.view.group.stored().has_departed(name, since))
    }

    /// Brings the inventory up to date for a session that the cluster lacks, and whose folder has no tombstone.
    pub async fn list(&self, name: &SessionName) -> Result<FolderHold> {
        let archive = &self.view.archive;
        let hold = archive.hold(self.folder);
        if self.is_in_listing(name) {
            self.view.check_idle_mark().await.map_err(|error| with_reason(name, error))?;
            return archive.inventory().why_unlisted(self.folder).map_or(Ok(hold), |error| Err(error.clone()));
        }
        self.refresh(name).await
    }

    async fn refresh(&self, name: &SessionName) -> Result<FolderHold> {
        self.view.archive.remove_deleted(self.folder);
        let listing = self.view.archive.refresh(self.folder, Urgency::Client);
        let both = futures_util::future::try_join(listing, self.view.check_idle_mark()).await;
        both.map(|(hold, ())| hold).map_err(|error| with_reason(name, error))
    }

    fn is_empty(&self) -> bool {
        self.view.archive.inventory().within(Some(self.folder)).next().is_none()
    }

    /// Returns whether the folder has states of sessions, and all of them have expired.
    pub fn has_expired(&self) -> bool {
        let inventory = self.view.archive.inventory();
        let ids = inventory.copy_ids(Some(self.folder));
        let has_expired = |id: &_| inventory.last_state(*id).is_some_and(|state| self.view.has_expired(state, 0));
        !ids.is_empty() && ids.iter().all(has_expired)
    }

    fn check_shown(&self, name: &SessionName, hold: &FolderHold) -> Result<()> {
        let message = "the archived session is being deleted; try again";
        match self.view.archive.was_hidden(hold) {
            true => Err(Error::new(ErrorKind::Throttled, message).with("session", &name.id)),
            false => Ok(()),
        }
    }
}

/// The error for a session that may be idle.
pub(super) fn unreadable(name: &SessionName) -> Error {
    let message = "the cluster does not have the session, and the archive, which may have it, cannot be read: see `kvkeepctl archive status`";
    Error::new(ErrorKind::Unavailable, message).with("session", &name.id)
}

fn with_reason(name: &SessionName, error: Error) -> Error {
    if error.kind() == ErrorKind::Io { unreadable(name).with("cause", error) } else { error }
}

impl SessionArchive for Locator<'_> {
    type Copy = HeldCopy;

    async fn read<T: Send>(&self, read: impl FnOnce(&SessionTable) -> T + Send) -> Result<T> {
        self.view.group.consensus().barrier().await?;
        Ok(read(&self.view.group.stored()))
    }

    async fn change(&self, command: SessionCommand) -> Result<SessionOutcome> {
        let SessionCommand::Erase { name, .. } = &command else { return self.view.group.change(&command).await };
        let outcome = self.view.sessions.remove(&name.clone(), command).await?;
        if outcome != SessionOutcome::Moved {
            self.view.archive.add_deleted(self.folder);
        }
        Ok(outcome)
    }

    fn tombstone(&self, _: &SessionName) -> SessionCommand {
        tombstones::command(self.folder)
    }

    fn is_erased(&self, table: &SessionTable, _: &SessionName) -> bool {
        tombstones::exists(table, self.folder)
    }

    async fn newest_copy(&self, name: &SessionName) -> Result<Option<HeldCopy>> {
        // The last complete listing may lack the last uploads of a lost cluster, so it only shows that a name is unused.
        let _early = self.view.archive.hold(self.folder);
        // The order matters: a listing that ends in between could add the session.
        if self.is_in_listing(name) && self.is_empty() {
            return self.list(name).await.map(|_| None);
        }
        let hold = self.refresh(name).await?;
        let found = self.view.archive.inventory().certain_copy(self.folder);
        self.check_shown(name, &hold)?;
        let copy = match found {
            // The deletion of its objects may have begun.
            Err(error) if error.kind() == ErrorKind::Corrupt && self.has_expired() => None,
            found => found?,
        };
        let is_over = |copy: &SessionCopy| {
            let (uid, changed_ms) = (copy.last.name.copy.uid, copy.session.changed_ms);
            self.view.has_expired(&copy.session, 0)
                || outdated_copies::includes(&self.view.group.stored(), name.namespace, uid, changed_ms)
        };
        Ok(copy.filter(|copy| !is_over(copy)).map(|copy| HeldCopy { copy, hold }))
    }

    async fn has_objects(&self, name: &SessionName) -> Result<bool> {
        if !self.is_empty() {
            return Ok(true);
        }
        let hold = self.list(name).await?;
        let is_empty = self.is_empty();
        match self.check_shown(name, &hold) {
            Err(error) if !self.view.has_tombstone(self.folder) => Err(error),
            _ => Ok(!is_empty),
        }
    }
}
