//! Changes that depend on the state of a session: whether the cluster can make them, the order of saves, and truncations.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kvkeep_core::session::{
    EDIT_VERSION, Session, SessionCommand, SessionCut, SessionEdit, SessionId, SessionName, SessionOutcome,
    SessionRevision, has_other_revision,
};
use kvkeep_core::{Error, ErrorKind, Result, WeightsVersion};
use kvkeep_lifecycle::branches;
use kvkeep_store::Caller;
use kvkeep_wire::branch_ids;
use kvkeep_wire::sessions::{MAX_PENDING_MS, revision_from_proto};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::Sessions;

/// Lets this node's saves to one session take turns. They would be right without that, but a slow one could lose every race.
#[derive(Default)]
pub(crate) struct SaveTurns(parking_lot::Mutex<HashMap<SessionName, Weak<Mutex<()>>>>);

impl SaveTurns {
    /// Waits for the saves that came before.
    pub(crate) async fn wait(&self, name: &SessionName) -> OwnedMutexGuard<()> {
        self.queue_of(name).lock_owned().await
    }

    fn queue_of(&self, name: &SessionName) -> Arc<Mutex<()>> {
        let mut all = self.0.lock();
        all.retain(|_, queue| queue.strong_count() > 0);
        let queue = all.get(name).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(name.clone(), Arc::downgrade(&queue));
        queue
    }
}

/// Draws the id and the unique number for a new branch of a session.
pub(crate) fn new_branch(session: &SessionId) -> Result<(SessionId, u64)> {
    Ok((SessionId::new(&branch_ids::make(session.as_str(), rand::random()))?, rand::random::<u64>().max(1)))
}

impl Sessions {
    /// Whether all nodes can apply edits and conditions.
    pub(crate) fn can_edit(&self) -> bool {
        let remote = self.replicas.remote.as_ref();
        let has_edits = self.group.stored().has_edits();
        has_edits || remote.is_none_or(|remote| remote.cluster.check_commands(EDIT_VERSION).is_ok())
    }

    /// Reads the `if_revision` of a request.
    ///
    /// # Errors
    /// `InvalidArgument`; `Config` if the cluster cannot check it.
    pub(crate) fn required_revision(&self, text: &str) -> Result<Option<SessionRevision>> {
        let revision = revision_from_proto(text)?;
        if revision.is_some() && !self.can_edit() {
            let message = "a change cannot require a revision while a node has an older version of kvkeepd, or has not answered \
                           since this one started: see `kvkeep cluster status`";
            return Err(Error::new(ErrorKind::Config, message));
        }
        Ok(revision)
    }

    /// Removes the end of a session. Returns the result if the truncation has depended on a revision.
    ///
    /// Clients up to release 0.5 fork a session, and truncate it in their next call. While such a fork is open, the truncation can
    /// remove a conversation that another client has saved since, so that one is kept as a branch, too.
    pub(crate) async fn truncate_session(
        self: &Arc<Self>,
        caller: Caller,
        name: &SessionName,
        weights_version: WeightsVersion,
        cut: SessionCut,
        required: Option<SessionRevision>,
    ) -> Result<Option<Arc<Session>>> {
        loop {
            let (_, session) = self.session(caller, name).await?;
            let forks = self.open_forks(name);
            if required.is_none() && (forks.is_empty() || !self.can_edit()) {
                self.change_with_pins(name, SessionCommand::Truncate { name: name.clone(), weights_version, cut })
                    .await?;
                return Ok(None);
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
            let command = SessionCommand::Edit(Box::new(edit)).if_revision(name, required.or(Some(session.revision())));
            match self.change_with_pins(name, command).await {
                Ok(SessionOutcome::Edited { session, .. }) => return Ok(Some(session)),
                Ok(_) => return Err(super::unexpected_outcome()),
                Err(error) if required.is_none() && has_other_revision(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the branches whose clients may still truncate the session.
    fn open_forks(&self, name: &SessionName) -> Vec<Arc<Session>> {
        let now_ms = self.blocks.clock.steady_unix_ms();
        let all = branches::stored(&self.group.stored(), name).into_iter().map(|(_, branch)| branch);
        all.filter(|branch| branch.open && now_ms.saturating_sub(branch.created_ms) < MAX_PENDING_MS).collect()
    }
}
