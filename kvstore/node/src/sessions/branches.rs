//! The former branches of a session, which the SDK creates as forks with [special ids](branch_ids). They share the time to live of their
//! session, and are deleted with it.
//!
//! The archived copy of a superseded branch can be the only one of its conversation. Such a branch is therefore only *emptied*, which
//! frees its data in the cluster. The uploads delete it when the archive has caught up with its session.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_archive::{NameHash, Scope};
use kvkeep_cluster::sessions::NamedSessions;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{
    Declared, Session, SessionChange, SessionCommand, SessionCut, SessionId, SessionName, SessionTable,
};
use kvkeep_core::{ErrorKind, Result};
use kvkeep_store::Caller;
use kvkeep_wire::branch_ids;

use super::group::SessionGroup;
use super::private::is_owner;
use crate::api::cut_short;
use crate::archive::ArchiveTier;
use crate::node::Node;

/// Time between two checks whether the archive was read.
const LISTING_POLL: Duration = Duration::from_millis(20);
/// If a session has this many emptied branches, because the archive is down, further ones without a known copy are deleted at once.
const MAX_EMPTIED: usize = 64;

/// The ids of archived branches, by their namespace and their prefix.
type ByPrefix = HashMap<(NameHash, String), BTreeSet<SessionId>>;

/// The branches in the archive, and the listing from which they are known. The paths of objects have only hashes of ids, so finding
/// them takes a pass over the whole inventory.
#[derive(Default)]
pub(super) struct ArchivedBranches(tokio::sync::Mutex<(Option<Instant>, ByPrefix)>);

impl ArchivedBranches {
    async fn of(&self, tier: &Arc<ArchiveTier>, namespace: NameHash, id: &SessionId) -> Result<BTreeSet<SessionId>> {
        let (mut known, listed) = (self.0.lock().await, tier.archive.listed());
        if listed.is_none() || known.0 != listed {
            let tier = Arc::clone(tier);
            *known = (listed, tokio::task::spawn_blocking(move || search(&tier)).await.map_err(|_| cut_short())?);
        }
        Ok(known.1.get(&(namespace, branch_ids::prefix(id.as_str()))).cloned().unwrap_or_default())
    }
}

fn search(tier: &ArchiveTier) -> ByPrefix {
    let mut found = ByPrefix::new();
    for (name, head) in tier.archive.inventory().within(None) {
        if let Some(session) = head.as_ref().ok().and_then(|object| object.description.session.as_ref())
            && let Some(prefix) = branch_ids::prefix_in(session.id.as_str())
        {
            found.entry((name.copy.namespace, prefix.to_owned())).or_default().insert(session.id.clone());
        }
    }
    found
}

/// Waits for the first listing as long as a get would, because a new cluster knows the branches of a session only from it.
pub(super) async fn wait_for_listing(tier: &ArchiveTier, id: &SessionId) {
    let until = Instant::now() + Duration::from_millis(tier.archive.config.get_timeout_ms.into());
    while tier.archive.listed().is_none() && tier.archive.bucket.failure().is_none() && Instant::now() < until {
        tokio::time::sleep(LISTING_POLL).await;
    }
    if tier.archive.listed().is_none() {
        tracing::warn!(session = %id, "the archive was not read yet: if only it has branches of this session, delete the session again when `kvkeepctl archive list` works");
    }
}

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

/// Returns whether a session is what [`delete_superseded`] leaves of a branch.
pub(crate) fn is_emptied(name: &SessionName, session: &Session) -> bool {
    !session.open && (session.blocks(), session.tokens) == (0, 0) && branch_ids::prefix_in(name.id.as_str()).is_some()
}

fn folder(node: &Node, namespace: &NamespaceRecord, id: &SessionId) -> Scope {
    Scope { namespace: node.namespace_hash(namespace), session: Some(NameHash::of_session(id)) }
}

/// Deletes or empties a branch whose content its session or another branch has. Returns whether it existed.
pub(crate) async fn delete_superseded(node: &Arc<Node>, caller: Caller, name: &SessionName) -> Result<bool> {
    let (namespace, group) = (node.blocks.views.get(caller.tenant, name.namespace)?, &node.sessions.group);
    let Some(branch) = group.get(name).await? else { return Ok(false) };
    let Some((tier, session)) = node.archive.as_ref().zip(session_of(name, &branch)) else {
        return node.delete_session(caller, name).await;
    };
    let emptied = stored(&group.stored(), &session).iter().filter(|(name, other)| is_emptied(name, other)).count();
    let has_copy = tier.archive.inventory().newest_copy(folder(node, &namespace, &name.id)).is_some();
    // The deletion of a damaged branch is refused if the archive can repair it.
    if branch.complete_replicas().next().is_none() || (emptied >= MAX_EMPTIED && !has_copy) {
        return node.delete_session(caller, name).await;
    }
    tier.refuse_deletion(node, name).await?;
    let (weights_version, cut) = (branch.weights_version, SessionCut { blocks: Some(0), tokens: 0 });
    let empty = async {
        if branch.open {
            group.change(&SessionCommand::Set { name: name.clone(), change: SessionChange::Open(false) }).await?;
        }
        node.change_with_pins(name, SessionCommand::Truncate { name: name.clone(), weights_version, cut }).await
    };
    match empty.await {
        Err(error) if error.kind() == ErrorKind::UnknownSession => Ok(false),
        result => result.map(|_| true),
    }
}

/// Deletes the session with this uid, but neither its branches nor archived copies of other sessions. Returns whether it existed.
pub(crate) async fn undo_creation(node: &Arc<Node>, caller: Caller, name: &SessionName, uid: u64) -> Result<bool> {
    let namespace = node.blocks.views.get(caller.tenant, name.namespace)?;
    if node.sessions.group.get(name).await?.is_none_or(|session| session.uid != uid) {
        return Ok(false);
    }
    if is_owner(&namespace.name, &name.id) {
        return node.delete_session(caller, name).await;
    }
    if let Some(tier) = &node.archive {
        // A tombstone deletes the whole folder.
        let folder = folder(node, &namespace, &name.id);
        if tier.archive.refresh(Some(folder)).await.is_ok()
            && tier.archive.inventory().copy_ids(Some(folder)).iter().all(|copy| copy.uid == uid)
        {
            node.add_tombstone(tier, folder).await?;
        }
    }
    node.drop_session(name).await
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

/// Deletes the branches of a session, and their own branches, in the cluster and with `in_archive` also there. Returns whether there were
/// any.
pub(super) async fn delete(
    node: &Arc<Node>,
    namespace: &NamespaceRecord,
    id: &SessionId,
    in_archive: bool,
) -> Result<bool> {
    let (group, mut family, mut searched) = (&node.sessions.group, vec![id.clone()], 0);
    let name = |id: &SessionId| SessionName { namespace: namespace.id, id: id.clone() };
    group.consensus().barrier().await?;
    while let Some(parent) = family.get(searched) {
        let mut found = match &node.archive {
            Some(tier) => node.sessions.archived_branches.of(tier, node.namespace_hash(namespace), parent).await?,
            None => BTreeSet::new(),
        };
        found.extend(stored(&group.stored(), &name(parent)).into_iter().map(|(branch, _)| branch.id));
        family.extend(found);
        searched += 1;
    }
    let mut any = false;
    // A branch goes before the session through which it was found, so a repeated call finds what a crash has left.
    for branch in family[1..].iter().rev() {
        let exists = group.stored().get(&name(branch)).is_some();
        any |= in_archive && node.delete_archived_session(namespace, branch, exists).await?;
        any |= exists && node.drop_session(&name(branch)).await?;
    }
    Ok(any)
}
