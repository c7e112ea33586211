//! Finds the sessions whose archived copy has more than the cluster: it reports them, begins their repair, and keeps deletions and
//! truncations from destroying the copy.

use std::ops::Bound;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{CopyId, SessionCopy};
use kvkeep_cluster::sessions::LocalBlocks as _;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionCut, SessionName};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;

use super::ArchiveTier;
use super::lineage::{AtStart, SetAside, Standing};
use super::restores::OnDamage;
use crate::api::cut_short;
use crate::node::Node;
use crate::sessions::is_private;

/// Maximum number of sessions of each kind that one status looks at.
const MAX_REPORTED: usize = 1024;
/// Maximum number of repairs that the background runs at the same time, so that restores of clients get a turn.
const MAX_REPAIRS: usize = 4;

/// Why the archived copy of a session is better than what the cluster has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BetterCopy {
    /// The session has lost data.
    Needed,
    /// The copy has changes that the session never had.
    Ahead,
}

/// Returns whether a session has durable data, and no other member is known to have all of it.
fn has_no_other_copy(node: &Node, session: &Session) -> bool {
    let own = node.sessions.group.member();
    !session.replicas.is_empty() && session.complete_replicas().all(|member| member == own || node.is_removed(member))
}

/// Returns whether a session has lost data. It looks at the blocks, because a loss takes a moment to reach the replicas. Blocks.
fn has_lost_data(node: &Node, name: &SessionName, session: &Session) -> bool {
    let is_whole_here = || {
        session.replicas.iter().any(|replica| replica.node == node.sessions.group.member())
            && session.token_blocks.iter().all(|block| node.keeps(&block.digest))
            && (!node.needs_blocks(name, session) || session.manifest.iter().all(|digest| node.keeps(&digest)))
    };
    has_no_other_copy(node, session) && !is_whole_here()
}

/// Returns the sessions without a complete replica, among about this many with an incomplete one.
fn reported_as_damaged(node: &Node, most: usize) -> Vec<SessionName> {
    let mut from = Bound::Unbounded;
    let incomplete = std::iter::from_fn(|| node.sessions.group.incomplete(&mut from)).flatten().take(most);
    let damaged = incomplete.filter(|(name, session)| {
        name.id.as_internal().is_none() && session.complete_replicas().all(|member| node.is_removed(member))
    });
    damaged.map(|(name, _)| name).collect()
}

fn stored(node: &Node, name: &SessionName) -> Option<(Arc<NamespaceRecord>, Arc<Session>)> {
    let session = node.sessions.group.stored().get(name).cloned();
    node.blocks.views.any(name.namespace).zip(session)
}

impl ArchiveTier {
    /// Returns whether a session has lost data.
    pub(super) async fn is_damaged(&self, node: &Arc<Node>, name: &SessionName, session: &Arc<Session>) -> bool {
        let (name, session) = (name.clone(), Arc::clone(session));
        has_no_other_copy(node, &session) && node.spawn_walk(move |node| has_lost_data(node, &name, &session)).await
    }

    /// Returns the copy that is better than a session of the cluster, as far as the inventory knows. For a fork without a copy, it is
    /// one of its parent. Blocks.
    pub fn better_copy(&self, node: &Node, name: &SessionName) -> Option<(BetterCopy, SessionCopy)> {
        self.better_copy_if(node, name, |session| has_lost_data(node, name, session))
    }

    fn better_copy_if(
        &self,
        node: &Node,
        name: &SessionName,
        is_damaged: impl FnOnce(&Session) -> bool,
    ) -> Option<(BetterCopy, SessionCopy)> {
        let (namespace, session) = stored(node, name)?;
        let id = node.copy_id(&namespace, name, &session);
        let (standing, copy) = self.lineage.standing(&self.archive, id, name, &session);
        let of_parent = session.parent.as_ref().map(|(parent, _)| node.session_folder(&namespace, parent));
        let mut folders = std::iter::once(id.scope()).chain(of_parent);
        let copy = copy.or_else(|| folders.find_map(|folder| self.archive.inventory().newest_copy(folder)))?;
        match standing {
            Standing::Behind => Some((BetterCopy::Ahead, copy)),
            _ => is_damaged(&session).then_some((BetterCopy::Needed, copy)),
        }
    }

    /// As [`Self::better_copy`], on a thread that can block.
    pub async fn find_better_copy(
        self: &Arc<Self>,
        node: &Arc<Node>,
        name: &SessionName,
    ) -> Option<(BetterCopy, SessionCopy)> {
        let (tier, name) = (Arc::clone(self), name.clone());
        node.spawn_walk(move |node| tier.better_copy(node, &name)).await
    }

    /// Returns a problem for each kind of better copy. It reads only memory, and a bounded number of sessions.
    pub fn session_problems(&self, node: &Node) -> Vec<v1::Problem> {
        let unchecked = self.lineage.unchecked(|name| node.sessions.group.stored().get(name).is_some(), MAX_REPORTED);
        let kinds = [
            (
                BetterCopy::Ahead,
                unchecked,
                "are behind their archived copy",
                "`kvkeepctl archive restore --all` gives them their newer state, or names those that have diverged from it",
            ),
            (
                BetterCopy::Needed,
                reported_as_damaged(node, MAX_REPORTED),
                "have lost data, and have a copy in the archive",
                "`kvkeepctl archive restore --all` repairs them, and names those whose end was lost before it was archived. For a \
                 fork or a branch that `archive list` lacks, run `kvkeepctl session restore ID`",
            ),
        ];
        let problem = |(kind, mut names, what, next_step): (BetterCopy, Vec<SessionName>, &str, &str)| {
            let at_least = if names.len() == MAX_REPORTED { "at least " } else { "" };
            let is_damaged = |_: &Session| kind == BetterCopy::Needed;
            names.retain(|name| self.better_copy_if(node, name, is_damaged).is_some_and(|(found, _)| found == kind));
            let problem = format!("{at_least}{} sessions {what}", names.len());
            (!names.is_empty()).then(|| v1::Problem { problem, next_step: next_step.into() })
        };
        kinds.into_iter().filter_map(problem).chain(self.newer_replaced_copies(node)).collect()
    }

    /// Reports the `replaced` copies with changes that the session with their id never had. Only an operator can choose between them.
    fn newer_replaced_copies(&self, node: &Node) -> Option<v1::Problem> {
        let is_newer = |id: &CopyId| {
            let copy = self.archive.inventory().copy(*id)?;
            let name = SessionName { namespace: self.archive.namespace_id(id.namespace)?, id: copy.session.id.clone() };
            let (_, session) = stored(node, &name).filter(|(_, session)| session.uid != id.uid)?;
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

    /// Fails if deleting a session would also delete a better copy. A private session is always erased.
    pub async fn refuse_deletion(self: &Arc<Self>, node: &Arc<Node>, name: &SessionName) -> Result<()> {
        let Some((namespace, session)) = stored(node, name).filter(|(namespace, _)| !is_private(&namespace.name))
        else {
            return Ok(());
        };
        let is_damaged = self.is_damaged(node, name, &session).await;
        if is_damaged
            && self.archive.listed().is_none()
            && !self.list_early(node.session_folder(&namespace, &name.id)).await
        {
            let message = "the session has lost data, and the archive, which may have the only good copy, was not read yet: try again";
            return Err(Error::new(ErrorKind::Unavailable, message).with("session", &name.id));
        }
        let is_deleted = |copy: &SessionCopy| copy.session.id == name.id;
        let better = self.better_copy_if(node, name, |_| is_damaged);
        let Some((_, copy)) = better.filter(|(_, copy)| is_deleted(copy)) else { return Ok(()) };
        let message = "the archive has a better copy of the session, which this would delete: `kvkeepctl archive restore ID` brings it back. \
                       To delete both, run `kvkeepctl archive prune ID` first";
        Err(Error::new(ErrorKind::Conflict, message).with("session", &name.id).with("archived_blocks", copy.blocks()))
    }

    /// Keeps the copy of a damaged session before a truncation. Its client may only be discarding what it cannot read.
    pub async fn before_truncation(&self, node: &Arc<Node>, name: &SessionName, cut: SessionCut) -> Result<()> {
        let Some((namespace, session)) = stored(node, name) else { return Ok(()) };
        let copy = self.archive.inventory().copy(node.copy_id(&namespace, name, &session));
        let cuts_copy = self.archive.listed().is_none()
            || copy.is_some_and(|copy| {
                cut.blocks.is_some_and(|blocks| blocks < copy.blocks()) || cut.tokens < copy.session.tokens
            });
        if cuts_copy && self.is_damaged(node, name, &session).await {
            self.set_copy_aside(node, name, &session).await?;
        }
        Ok(())
    }

    /// Notes the sessions of the start, as soon as this node has all acknowledged changes.
    pub(super) async fn begin_lineage(self: &Arc<Self>, node: &Arc<Node>) {
        while node.sessions.group.consensus().barrier().await.is_err() {
            tokio::time::sleep(super::background::TICK).await;
        }
        let tier = Arc::clone(self);
        let note = move |node: &Node| {
            node.follow_cluster(&tier);
            let mut from = Bound::Unbounded;
            let sessions = std::iter::from_fn(|| node.sessions.group.stored_page(&mut from)).flatten();
            let sessions = sessions.filter(|(name, _)| name.id.as_internal().is_none()).map(|(name, session)| {
                let folder =
                    node.blocks.views.any(name.namespace).map(|namespace| node.session_folder(&namespace, &name.id));
                let was_hidden = folder.is_some_and(|folder| tier.archive.is_deleted(folder));
                (name, AtStart { revision: session.revision(), was_hidden })
            });
            tier.lineage.begin(sessions.collect());
        };
        node.spawn_walk(note).await;
    }

    /// Returns the sessions that this node must compare with their copies, or repair. Blocks.
    fn due_repairs(&self, node: &Node) -> Vec<(Arc<NamespaceRecord>, SessionName, CopyId)> {
        let mut names = self.lineage.unchecked(|_| true, usize::MAX);
        names.extend(reported_as_damaged(node, usize::MAX));
        names.sort_unstable();
        names.dedup();
        let due = |name: SessionName| {
            let (namespace, session) = stored(node, &name).filter(|_| !self.failed_repairs.has(&name))?;
            let id = node.copy_id(&namespace, &name, &session);
            let is_due = node.is_in_charge_of(&session)
                && !self.archive.is_deleted(id.scope())
                && (self.lineage.standing(&self.archive, id, &name, &session).0 != Standing::Continues
                    || (session.complete_replicas().all(|member| node.is_removed(member))
                        && self.better_copy(node, &name).is_some()));
            is_due.then_some((namespace, name, id))
        };
        names.into_iter().filter_map(due).collect()
    }

    /// Runs the repairs that are due. The error is that of a session whose repair has failed recently.
    pub(super) async fn repair_sessions(node: Arc<Node>, tier: Arc<Self>) -> Result<()> {
        if !tier.lineage.has_begun() {
            tier.begin_lineage(&node).await;
        }
        if tier.archive.listed().is_none() {
            return Ok(());
        }
        let (searcher, searched) = (Arc::clone(&node), Arc::clone(&tier));
        let due =
            tokio::task::spawn_blocking(move || searched.due_repairs(&searcher)).await.map_err(|_| cut_short())?;
        let (node, tier) = (&node, &tier);
        let repair = |(namespace, name, id): (Arc<NamespaceRecord>, SessionName, CopyId)| async move {
            let result = async { node.begin_repair(tier, namespace, name.clone(), id, OnDamage::Fail)?.end().await };
            (result.await, name)
        };
        let mut repairs = stream::iter(due).map(repair).buffer_unordered(MAX_REPAIRS).boxed();
        while let Some((result, name)) = repairs.next().await {
            tier.failed_repairs.note(&tier.archive, name, result)?;
        }
        tier.failed_repairs.result()
    }
}
