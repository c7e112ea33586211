//! Orders the uploads of a session and its branches, so that the archive never loses a conversation that moves between them.
//!
//! ```text
//! session ──> branch   the branch is uploaded before the copy of the session is replaced
//! branch ──> session   the branch is emptied, and keeps its copy until the session is uploaded
//! ```

use std::sync::Arc;

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{ErrorKind, Result};

use super::uploads::{UploadIf, Uploads};
use crate::sessions::branches;

/// How often one upload looks for new branches. If clients keep making them, the session waits for the next round.
const MAX_SEARCHES: usize = 3;

impl Uploads {
    /// Returns whether this is an emptied branch whose session has not been archived since. Its copy must then stay as it is.
    pub(super) fn waits_for_session(&self, name: &SessionName, branch: &Session) -> bool {
        let owner = branches::is_emptied(name, branch).then(|| branches::session_of(name, branch)).flatten();
        let Some((owner, namespace)) = owner.zip(self.blocks.views.any(name.namespace)) else { return false };
        let Some(session) = self.group.stored().get(&owner).cloned() else { return false };
        let copy = self.archive.inventory().copy(self.view.copy_id(&namespace, &owner, &session));
        !session.residence.is_archived
            && !copy
                .is_some_and(|copy| copy.session.is_state_of(&session) || copy.session.changed_ms > branch.changed_ms)
    }

    /// Returns the session that uploads this branch before itself, if there is one.
    pub(super) fn uploaded_with(&self, name: &SessionName, branch: &Session) -> Option<SessionName> {
        let (owner, namespace) = branches::session_of(name, branch).zip(self.blocks.views.any(name.namespace))?;
        self.lacks(&namespace, name, branch).then_some(owner)
    }

    fn lacks(&self, namespace: &NamespaceRecord, name: &SessionName, branch: &Session) -> bool {
        !branches::is_emptied(name, branch)
            && !branch.residence.is_archived
            && self.archive.inventory().copy(self.view.copy_id(namespace, name, branch)).is_none()
    }

    /// Uploads the branches of a session that have no copy, or deletes it if it is an emptied branch. Returns a state of the session
    /// at which all its branches had a copy. `None`: there is nothing to upload yet.
    pub(super) async fn state_to_upload(&self, name: &SessionName) -> Result<Option<Arc<Session>>> {
        let session = self.group.get(name).await?;
        let Some((session, namespace)) = session.zip(self.blocks.views.any(name.namespace)) else { return Ok(None) };
        if branches::is_emptied(name, &session) {
            if !self.waits_for_session(name, &session) {
                self.removals.delete_with_branches(&namespace, &name.id).await?;
            }
            return Ok(None);
        }
        let mut given_up = Vec::new();
        for _ in 0..MAX_SEARCHES {
            let (session, mut lacking) = {
                let table = self.group.stored();
                (table.get(name).cloned(), branches::stored(&table, name))
            };
            let Some(session) = session else { break };
            lacking.retain(|(name, branch)| !given_up.contains(&branch.uid) && self.lacks(&namespace, name, branch));
            if lacking.is_empty() {
                return Ok(Some(session));
            }
            for (branch_name, branch) in lacking {
                if self.archive.is_deleted(self.view.session_folder(&namespace, &branch_name.id)) {
                    return Ok(None);
                }
                let Err(error) = self.upload_state(&branch_name, &branch, UploadIf::Changed).await else { continue };
                if !self.group.stored().has_uid(branch.uid) {
                    continue;
                }
                if error.kind() != ErrorKind::TooLarge && !self.view.is_damaged(&branch_name, &branch).await {
                    return Err(error.with("branch", &branch_name.id));
                }
                // A branch that cannot be uploaded must not hold up its session, whose copy may be the only whole one of it.
                given_up.push(branch.uid);
                let copy = self.archive.inventory().copy(self.view.copy_id(&namespace, name, &session));
                if copy.is_some_and(|copy| {
                    copy.session.changed_ms <= branch.created_ms && !copy.session.is_state_of(&session)
                }) {
                    self.view.set_copy_aside(name, &session).await?;
                    break;
                }
            }
        }
        Ok(None)
    }
}
