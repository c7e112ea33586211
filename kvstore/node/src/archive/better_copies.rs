//! Finds the sessions whose archived copy has more than the cluster: it reports them, and keeps truncations from
//! destroying the copy.

use std::ops::Bound;
use std::sync::Arc;

use kvkeep_archive::{CopyId, SessionCopy};
use kvkeep_cluster::sessions::LocalBlocks as _;
use kvkeep_core::Result;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionCommand, SessionCut, SessionName};
use kvkeep_proto::v1;

use super::lineage::{AtStart, SetAside, Standing, new_uid};
use super::view::{ArchiveView, TICK};
use crate::tasks::spawn_walk;

/// Maximum number of sessions of each kind that one status looks at.
const MAX_REPORTED: usize = 1024;

/// Why the archived copy of a session is better than what the cluster has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BetterCopy {
    /// The session has lost data.
    Needed,
    /// The copy has changes that the session never had.
    Ahead,
}

impl ArchiveView {
    /// Returns whether a session has durable data, and no other member is known to have all of it.
    fn has_no_other_copy(&self, session: &Session) -> bool {
        let own = self.group.member();
        !session.replicas.is_empty()
            && session.complete_replicas().all(|member| member == own || self.is_removed(member))
    }

    /// Returns whether a session has lost data. It looks at the blocks, because a loss takes a moment to reach the replicas. Blocks.
    fn has_lost_data(&self, name: &SessionName, session: &Session) -> bool {
        let is_whole_here = || {
            session.replicas.iter().any(|replica| replica.node == self.group.member())
                && session.token_blocks.iter().all(|block| self.sessions.replicas.keeps(&block.digest))
                && (!self.sessions.replicas.needs_blocks(name, session)
                    || session.manifest.iter().all(|digest| self.sessions.replicas.keeps(&digest)))
        };
        self.has_no_other_copy(session) && !is_whole_here()
    }

    /// Returns the sessions without a complete replica, among about this many with an incomplete one.
    pub(super) fn reported_as_damaged(&self, most: usize) -> Vec<SessionName> {
        let mut from = Bound::Unbounded;
        let incomplete = std::iter::from_fn(|| self.group.incomplete(&mut from)).flatten().take(most);
        let damaged = incomplete.filter(|(name, session)| {
            name.id.as_internal().is_none() && session.complete_replicas().all(|member| self.is_removed(member))
        });
        damaged.map(|(name, _)| name).collect()
    }

    pub fn stored(&self, name: &SessionName) -> Option<(Arc<NamespaceRecord>, Arc<Session>)> {
        let session = self.group.stored().get(name).cloned();
        self.blocks.views.any(name.namespace).zip(session)
    }

    /// Returns whether a session has lost data.
    pub(super) async fn is_damaged(self: &Arc<Self>, name: &SessionName, session: &Arc<Session>) -> bool {
        let (name, session) = (name.clone(), Arc::clone(session));
        self.has_no_other_copy(&session) && spawn_walk(self, move |view| view.has_lost_data(&name, &session)).await
    }

    /// Returns the copy that is better than a session of the cluster, as far as the inventory knows. For a fork without a copy, it is
    /// one of its parent. Blocks.
    pub fn better_copy(&self, name: &SessionName) -> Option<(BetterCopy, SessionCopy)> {
        self.better_copy_if(name, |session| self.has_lost_data(name, session))
    }

    pub(super) fn better_copy_if(
        &self,
        name: &SessionName,
        is_damaged: impl FnOnce(&Session) -> bool,
    ) -> Option<(BetterCopy, SessionCopy)> {
        let (namespace, session) = self.stored(name)?;
        let id = self.copy_id(&namespace, name, &session);
        let (standing, copy) = self.lineage.standing(&self.archive, id, name, &session);
        let of_parent = session.parent.as_ref().map(|(parent, _)| self.session_folder(&namespace, parent));
        let mut folders = std::iter::once(id.scope()).chain(of_parent);
        let copy = copy.or_else(|| folders.find_map(|folder| self.archive.inventory().newest_copy(folder)))?;
        match standing {
            Standing::Behind => Some((BetterCopy::Ahead, copy)),
            _ => is_damaged(&session).then_some((BetterCopy::Needed, copy)),
        }
    }

    /// As [`Self::better_copy`], on a thread that can block.
    pub async fn find_better_copy(self: &Arc<Self>, name: &SessionName) -> Option<(BetterCopy, SessionCopy)> {
        let name = name.clone();
        spawn_walk(self, move |view| view.better_copy(&name)).await
    }

    /// Returns a problem for each kind of better copy. It reads only memory, and a bounded number of sessions.
    pub fn session_problems(&self) -> Vec<v1::Problem> {
        let unchecked = self.lineage.unchecked(|name| self.group.stored().get(name).is_some(), MAX_REPORTED);
        let kinds = [
            (
                BetterCopy::Ahead,
                unchecked,
                "are behind their archived copy",
                "`kvkeepctl archive restore --all` gives them their newer state, or names those that have diverged from it",
            ),
            (
                BetterCopy::Needed,
                self.reported_as_damaged(MAX_REPORTED),
                "have lost data, and have a copy in the archive",
                "`kvkeepctl archive restore --all` repairs them, and names those whose end was lost before it was archived. For a \
                 fork or a branch that `archive list` lacks, run `kvkeepctl session restore ID`",
            ),
        ];
        let problem = |(kind, mut names, what, next_step): (BetterCopy, Vec<SessionName>, &str, &str)| {
            let at_least = if names.len() == MAX_REPORTED { "at least " } else { "" };
            let is_damaged = |_: &Session| kind == BetterCopy::Needed;
            names.retain(|name| self.better_copy_if(name, is_damaged).is_some_and(|(found, _)| found == kind));
            let problem = format!("{at_least}{} sessions {what}", names.len());
            (!names.is_empty()).then(|| v1::Problem { problem, next_step: next_step.into() })
        };
        kinds.into_iter().filter_map(problem).chain(self.newer_replaced_copies()).collect()
    }

    /// Reports the `replaced` copies with changes that the session with their id never had. Only an operator can choose between them.
    fn newer_replaced_copies(&self) -> Option<v1::Problem> {
        let is_newer = |id: &CopyId| {
            let copy = self.archive.inventory().copy(*id)?;
            let name = SessionName { namespace: self.archive.namespace_id(id.namespace)?, id: copy.session.id.clone() };
            let (_, session) = self.stored(&name).filter(|(_, session)| session.uid != id.uid)?;
            let has_diverged = SetAside::Diverged.applies(&self.archive, *id, Some(session.uid));
            Some(has_diverged || copy.session.is_ahead_of(&session))
        };
        let ids = self.lineage.replaced(MAX_REPORTED);
        let at_least = if ids.len() == MAX_REPORTED { "at least " } else { "" };
        let count = ids.iter().filter(|id| is_newer(id) == Some(true)).count();
        (count > 0).then(|| v1::Problem {
            problem: format!("{at_least}{count} archived copies are newer than their session, and have diverged from it"),
            next_step: "`kvkeepctl archive list` shows them as `replaced`. Keep one with `kvkeepctl archive restore ID --as NEW_ID` if \
                        you need it, then delete it with `kvkeepctl archive prune ID`"
                .into(),
        })
    }

    /// Keeps the copy of a damaged session before a truncation. Its client may only be discarding what it cannot read.
    pub async fn before_truncation(self: &Arc<Self>, name: &SessionName, cut: SessionCut) -> Result<()> {
        let Some((namespace, session)) = self.stored(name) else { return Ok(()) };
        let copy = self.archive.inventory().copy(self.copy_id(&namespace, name, &session));
        let cuts_copy = !self.archive.knows_recently(self.session_folder(&namespace, &name.id))
            || copy.is_some_and(|copy| {
                cut.blocks.is_some_and(|blocks| blocks < copy.blocks()) || cut.tokens < copy.session.tokens
            });
        if cuts_copy && !session.residence.blocks_left && self.is_damaged(name, &session).await {
            self.set_copy_aside(name, &session).await?;
        }
        Ok(())
    }

    /// Notes the sessions of the start, as soon as this node has all acknowledged changes.
    pub(super) async fn begin_lineage(self: &Arc<Self>) {
        while self.group.consensus().barrier().await.is_err() {
            tokio::time::sleep(TICK).await;
        }
        let note = move |view: &Self| {
            view.follow_cluster();
            let mut from = Bound::Unbounded;
            let sessions = std::iter::from_fn(|| view.group.stored_page(&mut from)).flatten();
            let sessions = sessions.filter(|(name, _)| name.id.as_internal().is_none()).map(|(name, session)| {
                let folder =
                    view.blocks.views.any(name.namespace).map(|namespace| view.session_folder(&namespace, &name.id));
                let was_hidden = folder.is_some_and(|folder| view.archive.is_deleted(folder));
                (name, AtStart { revision: session.revision(), was_hidden })
            });
            view.lineage.begin(sessions.collect());
        };
        spawn_walk(self, note).await;
    }

    /// Gives a session a new uid. Its archived copy stays as `replaced`, and the next upload begins another one.
    pub(super) async fn set_copy_aside(&self, name: &SessionName, session: &Session) -> Result<()> {
        let renumbered = Session { uid: new_uid(), ..session.clone() };
        self.replace(name.clone(), name, session, renumbered).await
    }

    /// Lets the session `by` take the place of `old`, with the uid and the properties of `new`.
    pub(super) async fn replace(&self, by: SessionName, name: &SessionName, old: &Session, new: Session) -> Result<()> {
        self.check_versions()?;
        let namespace = self.blocks.views.get(old.tenant, name.namespace)?;
        let (id, expected, uid) = (name.id.clone(), old.revision(), new.uid);
        let replace = SessionCommand::Replace { name: by, id, expected, uid, properties: Box::new(new) };
        self.sessions.change_with_pins(name, replace).await?;
        if uid != old.uid {
            let copy = self.copy_id(&namespace, name, old);
            self.lineage.note_copies([copy], uid);
            tracing::warn!(namespace = ?namespace.name, session = %name.id, %copy, "the archived copy of a session differs from it, and stays as `replaced`: `kvkeepctl archive restore ID --as NEW_ID` restores it");
        }
        Ok(())
    }
}
