//! Finds the branches of a session.
//!
//! When a conversation is edited, the SDK keeps its former course as a *branch*: a fork with a [special
//! id](branch_ids). Branches share the time to live of their session, and are deleted with it.
//!
//! The archived copy of a superseded branch can be the only one of its conversation. Such a branch is therefore only *emptied*, which
//! frees its data in the cluster. The uploads delete it when the archive has caught up with its session.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvkeep_branch_ids as branch_ids;
use kvkeep_core::NamespaceId;
use kvkeep_core::session::{Session, SessionId, SessionName, SessionTable};

/// Returns the branches of a session.
pub fn stored(table: &SessionTable, session: &SessionName) -> Vec<(SessionName, Arc<Session>)> {
    let prefix = branch_ids::prefix(session.id.as_str());
    table
        .from(SessionTable::first_name(session.namespace, &prefix))
        .take_while(|(name, _)| name.namespace == session.namespace && name.id.as_str().starts_with(&prefix))
        .filter(|(name, _)| branch_ids::prefix_in(name.id.as_str()) == Some(&prefix))
        .map(|(name, branch)| (name.clone(), Arc::clone(branch)))
        .collect()
}

/// Returns the ids of the branches of a session, including those that may be idle.
pub fn ids(table: &SessionTable, session: &SessionName) -> Vec<SessionId> {
    let idle = table.get(session).into_iter().flat_map(|session| session.residence.idle_branches.iter().cloned());
    let all: BTreeSet<_> = stored(table, session).into_iter().map(|(name, _)| name.id).chain(idle).collect();
    all.into_iter().collect()
}

/// Returns whether a session was created again after its deletion, and this branch belongs to the new one.
pub fn is_of_successor(table: &SessionTable, deleted: &SessionName, branch: &SessionId) -> bool {
    let branch = table.get(&SessionName { namespace: deleted.namespace, id: branch.clone() });
    table.get(deleted).zip(branch).is_some_and(|(successor, branch)| branch.created_ms > successor.created_ms)
}

/// Returns the session whose branches have ids with this prefix, as far as the prefix or the table shows it.
pub fn session_with_prefix(table: &SessionTable, namespace: NamespaceId, prefix: &str) -> Option<SessionName> {
    let beginning = branch_ids::beginning_in(prefix)?;
    let mut names = table.from(SessionTable::first_name(namespace, beginning)).map(|(name, _)| name);
    let is_abbreviated = branch_ids::prefix(beginning) != prefix;
    let stored = names
        .by_ref()
        .take_while(|name| is_abbreviated && name.namespace == namespace && name.id.as_str().starts_with(beginning))
        .find(|name| branch_ids::prefix(name.id.as_str()) == prefix);
    stored.cloned().or_else(|| Some(SessionName { namespace, id: SessionId::new(branch_ids::stem_of(prefix)?).ok()? }))
}

/// Returns the session to which a branch belongs. `None`: it is no branch.
pub fn session_of(name: &SessionName, branch: &Session) -> Option<SessionName> {
    let stem = branch_ids::stem_in(name.id.as_str())?;
    // The stem lacks the end of a long id, and an imported branch has no parent.
    let parent = branch.parent.as_ref().filter(|(id, _)| branch_ids::is_branch_of(name.id.as_str(), id.as_str()));
    let id = parent.map(|(id, _)| id.clone()).or_else(|| SessionId::new(stem).ok())?;
    Some(SessionName { namespace: name.namespace, id })
}

/// Returns whether a session is what the deletion leaves of a superseded branch.
pub fn is_emptied(name: &SessionName, session: &Session) -> bool {
    !session.open && (session.blocks(), session.tokens) == (0, 0) && branch_ids::prefix_in(name.id.as_str()).is_some()
}
