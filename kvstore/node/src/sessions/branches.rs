//! The former branches of a session, which the SDK creates as forks with [special ids](branch_ids). They share the time to live of their
//! session, and are deleted with it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_archive::{NameHash, Scope};
use kvkeep_cluster::sessions::NamedSessions;
use kvkeep_core::Result;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Declared, SessionChange, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_store::Caller;
use kvkeep_wire::branch_ids;

use super::group::SessionGroup;
use super::private::is_owner;
use crate::api::cut_short;
use crate::archive::ArchiveTier;
use crate::node::Node;

/// Time between two checks whether the archive was read.
const LISTING_POLL: Duration = Duration::from_millis(20);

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

fn folder(node: &Node, namespace: &NamespaceRecord, id: &SessionId) -> Scope {
    Scope { namespace: node.namespace_hash(namespace), session: Some(NameHash::of_session(id)) }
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
    for (name, branch) in branches.into_iter().filter(|(_, branch)| branch.ttl_ms != ttl_ms) {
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
