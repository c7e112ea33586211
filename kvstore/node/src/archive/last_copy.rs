//! Checks that the archive has a session whole, before its copy there becomes the last one.

use std::sync::Arc;

use kvkeep_archive::{SessionCopy, Urgency};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{LeavingSession, Session, SessionId, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};

use super::lineage::Standing;
use super::loads::Loads;
use super::uploads::{UploadIf, Uploads};
use super::view::ArchiveView;
use crate::sessions::branches;

/// The check for one session.
pub(super) struct LastCopy<'a> {
    pub view: &'a ArchiveView,
    pub loads: &'a Loads,
    pub uploads: &'a Uploads,
    pub name: &'a SessionName,
}

impl LastCopy<'_> {
    /// Returns the part of the command that lets the session leave. `None`: it must stay for the moment.
    pub async fn check(&self, only_blocks: bool) -> Result<Option<LeavingSession>> {
        let Self { view, name, .. } = *self;
        let Some((namespace, session)) = view.stored(name).filter(|(_, session)| session.residence.is_archived) else {
            return Ok(None);
        };
        let id = view.copy_id(&namespace, name, &session);
        let hold = view.archive.refresh_if_old(id.scope()).await?;
        let mut copy = self.whole_copy(&namespace, &session).await?;
        if copy.is_none() {
            view.archive.refresh(id.scope(), Urgency::Background).await?;
            copy = self.whole_copy(&namespace, &session).await?;
        }
        let is_unchanged = || view.stored(name).is_some_and(|(_, now)| now.revision() == session.revision());
        if view.lineage.standing(&view.archive, id, name, &session).0 != Standing::Continues || !is_unchanged() {
            return Ok(None);
        }
        if copy.is_none() {
            self.uploads.upload_state(name, &session, UploadIf::Always).await?;
            copy = self.whole_copy(&namespace, &session).await?;
        }
        let Some(copy) = copy else {
            let message = "the archive does not have an idle session whole, so it stays: see `kvkeepctl archive fsck`";
            return if is_unchanged() { Err(Error::new(ErrorKind::Conflict, message)) } else { Ok(None) };
        };
        let parent = branches::session_of(name, &session).filter(|_| !only_blocks).map(|parent| parent.id);
        if let Some(parent) = &parent {
            self.check_named_by(&namespace, parent).await?;
        }
        let is_sound = self.verify(&copy, needs_blocks(&namespace, &session)).await?;
        if !is_sound || view.archive.was_hidden(&hold) || view.has_tombstone(id.scope()) {
            return Ok(None);
        }
        let (name, revision, properties) = (name.clone(), session.revision(), Session::clone(&session));
        Ok(Some(LeavingSession { name, revision, properties, only_blocks, parent }))
    }

    /// Returns the copy that a return would choose, if it has everything that the session would lose.
    async fn whole_copy(&self, namespace: &NamespaceRecord, session: &Arc<Session>) -> Result<Option<SessionCopy>> {
        let Self { view, name, .. } = *self;
        let (id, branches) = (view.copy_id(namespace, name, session), branches::ids(&view.group.stored(), name));
        let copy = view.archive.inventory().certain_copy(id.scope()).ok().flatten().filter(|copy| {
            copy.last.name.copy == id
                && copy.session.is_state_of(session)
                && copy.blocks() <= session.blocks()
                && !copy.is_damaged()
                && branches.iter().all(|branch| copy.session.branches.contains(branch))
        });
        let Some(copy) = copy else { return Ok(None) };
        if !needs_blocks(namespace, session) {
            return Ok(Some(copy));
        }
        let digests: Vec<_> = session.manifest.iter().collect();
        let (common, _) = view.archive.common_blocks(&copy.links, &view.current_blocks(namespace), &digests).await?;
        Ok((u64::from(common) == session.blocks()).then_some(copy))
    }

    /// Fails if the deletion of its session would not find this branch in the archive.
    async fn check_named_by(&self, namespace: &NamespaceRecord, parent: &SessionId) -> Result<()> {
        let (archive, folder) = (&self.view.archive, self.view.session_folder(namespace, parent));
        let _hold = archive.refresh(folder, Urgency::Background).await?;
        let copy = archive.inventory().newest_copy(folder);
        if copy.is_none_or(|copy| copy.session.branches.contains(&self.name.id)) {
            return Ok(());
        }
        let message = "a branch stays, because the archived copy of its session does not name it: `kvkeepctl session show` of that session mends this";
        Err(Error::new(ErrorKind::Conflict, message).with("parent", parent))
    }

    /// Reads back the token ids of a copy, or all its bytes. Returns `false` if it is damaged, so that it is uploaded again.
    async fn verify(&self, copy: &SessionCopy, with_blocks: bool) -> Result<bool> {
        if !with_blocks {
            self.loads.archived_tokens(copy).await?;
        }
        for link in copy.links.iter().filter(|_| with_blocks) {
            match self.view.archive.verify(&link.object).await {
                Err(error) if error.kind() == ErrorKind::Corrupt => self.loads.note_damage(&link.object, &error),
                Err(error) if error.kind() == ErrorKind::Expired => return Ok(false),
                verified => verified?,
            }
        }
        Ok(!copy.is_damaged())
    }
}

/// Returns whether the cluster has promised to keep the blocks of a session.
fn needs_blocks(namespace: &NamespaceRecord, session: &Session) -> bool {
    session.durability == Durability::Durable && session.handle(namespace.id) == namespace.handle()
}
