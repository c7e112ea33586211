//! The former branches of a session, which the SDK creates as forks with [special ids](branch_ids). They share the time to live of their
//! session, and are deleted with it.
//!
//! The archived copy of a superseded branch can be the only one of its conversation. Such a branch is therefore only *emptied*, which
//! frees its data in the cluster. The uploads delete it when the archive has caught up with its session.

use std::sync::Arc;

use kvkeep_cluster::sessions::NamedSessions;
use kvkeep_core::Result;
use kvkeep_core::session::{Declared, Session, SessionChange, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_wire::branch_ids;

use super::group::SessionGroup;

/// Returns the branches of a session.
pub(crate) fn stored(table: &SessionTable, session: &SessionName) -> NamedSessions {
    let prefix = branch_ids::prefix(session.id.as_str());
    table
        .from(SessionTable::first_name(session.namespace, &prefix))
        .take_while(|(name, _)| name.namespace == session.namespace && name.id.as_str().starts_with(&prefix))
        .filter(|(name, _)| branch_ids::prefix_in(name.id.as_str()) == Some(&prefix))
        .map(|(name, branch)| (name.clone(), Arc::clone(branch)))
        .collect()
}

/// Returns the session to which a branch belongs. `None`: it is no branch.
pub(crate) fn session_of(name: &SessionName, branch: &Session) -> Option<SessionName> {
    let stem = branch_ids::stem_in(name.id.as_str())?;
    // The stem lacks the end of a long id, and an imported branch has no parent.
    let parent = branch.parent.as_ref().filter(|(id, _)| branch_ids::is_branch_of(name.id.as_str(), id.as_str()));
    let id = parent.map(|(id, _)| id.clone()).or_else(|| SessionId::new(stem).ok())?;
    Some(SessionName { namespace: name.namespace, id })
}

/// Returns whether a session is what the deletion leaves of a superseded branch.
pub(crate) fn is_emptied(name: &SessionName, session: &Session) -> bool {
    !session.open && (session.blocks(), session.tokens) == (0, 0) && branch_ids::prefix_in(name.id.as_str()).is_some()
}

/// Gives the branches of a session its time to live. Otherwise they would expire after the one that they have inherited.
pub(super) async fn share_ttl(group: &SessionGroup, session: &SessionName, ttl_ms: u64) -> Result<()> {
    let branches = stored(&group.stored(), session);
    for (name, branch) in
        branches.into_iter().filter(|(name, branch)| branch.ttl_ms != ttl_ms && !is_emptied(name, branch))
    {
        let open = SessionCommand::Open {
            name: name.clone(),
            tenant: branch.tenant,
            weights_version: branch.weights_version,
            uid: rand::random::<u64>().max(1),
            declared: Declared { ttl_ms, ..Declared::default() },
            from: None,
        };
        group.change(&open).await?;
        if !branch.open {
            group.change(&SessionCommand::Set { name, change: SessionChange::Open(false) }).await?;
        }
    }
    Ok(())
}
