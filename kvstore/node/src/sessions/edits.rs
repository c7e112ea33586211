//! Changes that depend on the state of a session: whether the cluster can make them, the order of saves, and truncations.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kvkeep_core::session::{
    EDIT_VERSION, Session, SessionCommand, SessionCut, SessionEdit, SessionId, SessionName, SessionRevision,
};
use kvkeep_core::{Error, ErrorKind, Result, WeightsVersion};
use kvkeep_lifecycle::branches;
use kvkeep_store::BlockStore;
use kvkeep_wire::branch_ids;
use kvkeep_wire::sessions::{MAX_PENDING_MS, revision_from_proto};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::group::SessionGroup;
use crate::cluster::Cluster;

/// Prepares the changes that depend on the state of a session.
pub(crate) struct SessionEdits {
    group: SessionGroup,
    blocks: Arc<BlockStore>,
    /// `None`: this node has no cluster.
    cluster: Option<Arc<Cluster>>,
    save_queues: parking_lot::Mutex<HashMap<SessionName, Weak<Mutex<()>>>>,
}

/// Draws the id and the unique number for a new branch of a session.
pub(crate) fn new_branch(session: &SessionId) -> Result<(SessionId, u64)> {
    Ok((SessionId::new(&branch_ids::make(session.as_str(), rand::random()))?, rand::random::<u64>().max(1)))
}

/// As [`SessionEdits::are_enabled`].
pub(super) fn are_enabled(group: &SessionGroup, cluster: Option<&Arc<Cluster>>) -> bool {
    let has_edits = group.stored().has_edits();
    has_edits || cluster.is_none_or(|cluster| cluster.check_commands(EDIT_VERSION).is_ok())
}

impl SessionEdits {
    pub(super) fn new(group: &SessionGroup, blocks: &Arc<BlockStore>, cluster: Option<&Arc<Cluster>>) -> Self {
        Self {
            group: group.clone(),
            blocks: Arc::clone(blocks),
            cluster: cluster.cloned(),
            save_queues: Default::default(),
        }
    }

    /// Waits for this node's earlier saves to a session. They would be right without taking turns, but a slow one could lose every race.
    pub(crate) async fn turn_to_save(&self, name: &SessionName) -> OwnedMutexGuard<()> {
        self.save_queue(name).lock_owned().await
    }

    fn save_queue(&self, name: &SessionName) -> Arc<Mutex<()>> {
        let mut all = self.save_queues.lock();
        all.retain(|_, queue| queue.strong_count() > 0);
        let queue = all.get(name).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(name.clone(), Arc::downgrade(&queue));
        queue
    }

    /// Whether all nodes can apply edits and conditions.
    pub(crate) fn are_enabled(&self) -> bool {
        are_enabled(&self.group, self.cluster.as_ref())
    }

    /// Reads the `if_revision` of a request.
    ///
    /// # Errors
    /// `InvalidArgument`; `Config` if the cluster cannot check it.
    pub(crate) fn required_revision(&self, text: &str) -> Result<Option<SessionRevision>> {
        let revision = revision_from_proto(text)?;
        if revision.is_some() && !self.are_enabled() {
            let message = "a change cannot require a revision while a node has an older version of kvkeepd, or has not answered \
                           since this one started: see `kvkeep cluster status`";
            return Err(Error::new(ErrorKind::Config, message));
        }
        Ok(revision)
    }

    /// Returns the command that truncates a session which has just been read.
    ///
    /// Clients up to release 0.5 fork a session, and truncate it in their next call. While such a fork is open, the truncation can
    /// remove a conversation that another client has saved since, so that one is kept as a branch, too.
    pub(super) fn truncation(
        &self,
        (name, session): (&SessionName, &Session),
        weights_version: WeightsVersion,
        cut: SessionCut,
        required: Option<SessionRevision>,
    ) -> Result<SessionCommand> {
        let forks = self.open_forks(name);
        if required.is_none() && (forks.is_empty() || !self.are_enabled()) {
            return Ok(SessionCommand::Truncate { name: name.clone(), weights_version, cut });
        }
        let has_all =
            |fork: &Arc<Session>| fork.manifest == session.manifest && fork.token_blocks == session.token_blocks;
        let is_empty = (session.blocks(), session.tokens) == (0, 0);
        let needs_branch = required.is_none() && !is_empty && !forks.iter().any(has_all);
        let edit = SessionEdit {
            name: name.clone(),
            uid: session.uid,
            weights_version,
            branch: needs_branch.then(|| new_branch(&name.id)).transpose()?,
            cut: Some(cut),
            from_block: 0,
            digests: Vec::new(),
            texts: Vec::new(),
            acks: Vec::new(),
        };
        Ok(SessionCommand::Edit(Box::new(edit)).if_revision(name, required.or(Some(session.revision()))))
    }

    /// Returns the branches whose clients may still truncate the session.
    fn open_forks(&self, name: &SessionName) -> Vec<Arc<Session>> {
        let now_ms = self.blocks.clock.steady_unix_ms();
        let all = branches::stored(&self.group.stored(), name).into_iter().map(|(_, branch)| branch);
        all.filter(|branch| branch.open && now_ms.saturating_sub(branch.created_ms) < MAX_PENDING_MS).collect()
    }
}
