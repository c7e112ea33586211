//! The work of a replica: it stores the parts of an append, and copies the blocks of a session that it lacks.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use kvkeep_core::directory::SLICE;
use kvkeep_core::session::{MAX_REPLICAS, Session, SessionCommand, SessionName};
use kvkeep_core::{Digest, Error, ErrorKind, Handle, MemberId, Result, TenantId};

use super::gc::gc_epoch;
use super::losses::report_losses;
use super::{BlockParts, NotStored, PartList, SessionNode};
use crate::peer_health::{Patience, SILENT_AFTER};

/// Maximum number of parts that are made durable at the same time.
pub(super) const MAX_PARTS: usize = 32;

/// Stores parts for a session of another node. Returns the epoch for the acknowledgement.
///
/// # Errors
/// `Unavailable` if a part cannot be read from `source`; errors of making it durable.
pub async fn store_replica<N: SessionNode>(
    node: &Arc<N>,
    tenant: TenantId,
    source: MemberId,
    parts: &[PartList],
) -> Result<u64> {
    report_losses(node).await?;
    // The order matters, as in an append on this node: get the epoch, protect the parts, then make them durable.
    let gc_epoch = gc_epoch(&**node).await?;
    for list in parts {
        store_parts(node, tenant, source, list).await.1?;
    }
    Ok(gc_epoch)
}

/// Protects parts from the garbage collection, and makes them durable for sessions. Those that this node does not have are read
/// from the node `source`. Returns the bytes that were read, and the first error.
async fn store_parts<N: SessionNode>(
    node: &Arc<N>,
    tenant: TenantId,
    source: MemberId,
    parts: &PartList,
) -> (u64, Result<()>) {
    let digests: Vec<Digest> = parts.ids.iter().map(|id| id.digest).collect();
    node.protect(&digests);
    let handle = parts.handle;
    let stored = stream::iter(parts.ids.clone()).map(|id| {
        let node = Arc::clone(node);
        async move { node.copy_durable(tenant, handle, id, source).await }
    });
    let stored: Vec<Result<u64>> = stored.buffer_unordered(MAX_PARTS).collect().await;
    (stored.iter().flatten().sum(), stored.into_iter().try_for_each(|bytes| bytes.map(drop)))
}

/// Makes this node a complete replica of a session, because an append waits for that. Does nothing if the session was deleted.
///
/// # Errors
/// `Unavailable` if blocks cannot be read from any node; errors of making them durable, and of the raft group.
pub async fn complete_replica<N: SessionNode>(node: &Arc<N>, name: &SessionName, uid: u64) -> Result<()> {
    report_losses(node).await?;
    let Some((session, since)) = incomplete_replica(&**node, node.member(), name, uid).await? else { return Ok(()) };
    copy_session(node, name, &session).await?;
    report_complete(&**node, vec![(name.clone(), uid, since)]).await
}

/// As [`complete_replica`], for another node that can only store the parts that it is given. This node must have all of them.
///
/// # Errors
/// The reason why the other node has no complete replica.
pub async fn push_replica<N: SessionNode>(
    node: &Arc<N>,
    other: MemberId,
    name: &SessionName,
    uid: u64,
) -> Result<(), NotStored> {
    let Some((session, since)) = incomplete_replica(&**node, other, name, uid).await? else { return Ok(()) };
    // This node may lack blocks as well.
    if session.complete_replicas().all(|complete| complete != node.member()) {
        complete_replica(node, name, uid).await?;
    }
    for (handle, blocks) in node.needed_parts(name, &session).await? {
        for slice in blocks.chunks(SLICE) {
            let digests: Vec<Digest> = slice.iter().map(|block| block.0).collect();
            let mut parts = Vec::new();
            let lacks = |_| Error::new(ErrorKind::Unavailable, "it has an older version of kvkeepd: upgrade it");
            node.durability(&digests, &mut parts).map_err(lacks)?;
            let ids = parts.into_iter().map(|part| part.id).collect();
            node.replicate(other, session.tenant, &[PartList { handle, ids }], Patience::Full).await?;
        }
    }
    let complete = vec![(name.clone(), uid, since)];
    node.change(&SessionCommand::Report { node: other, complete, missing: Vec::new() }).await?;
    Ok(())
}

/// Makes a node a replica of a session, unless it is one. Returns the session and the change that the replica has missed. `None`: it
/// has missed none, or the session was deleted.
async fn incomplete_replica<N: SessionNode>(
    node: &N,
    member: MemberId,
    name: &SessionName,
    uid: u64,
) -> Result<Option<(Arc<Session>, u64)>> {
    for is_added in [false, true] {
        let Some(session) = node.current(name).await?.filter(|session| session.uid == uid) else { return Ok(None) };
        if let Some(&replica) = session.replicas.iter().find(|replica| replica.node == member) {
            return Ok((!replica.is_complete()).then_some((session, replica.incomplete_since)));
        }
        if !is_added {
            node.change(&SessionCommand::AddReplica { name: name.clone(), uid, node: member }).await?;
        }
    }
    let message = "the session has the maximum number of replicas";
    Err(Error::new(ErrorKind::Unavailable, message).with("max_replicas", MAX_REPLICAS))
}

/// The other nodes that may have the durable blocks of a session and send heartbeats. Those with all blocks come first, and
/// those that stall last.
pub fn sources<N: SessionNode>(node: &N, session: &Session) -> Vec<MemberId> {
    let mut replicas = session.replicas.clone();
    let members = node.members();
    replicas
        .sort_by_key(|replica| (members.get(replica.node).is_some_and(|member| member.stalls), !replica.is_complete()));
    let others = replicas.iter().map(|replica| replica.node).filter(|other| *other != node.member());
    others.filter(|other| members.get(*other).is_some_and(|member| member.silent_for < SILENT_AFTER)).collect()
}

pub(super) async fn report_complete<N: SessionNode>(node: &N, complete: Vec<(SessionName, u64, u64)>) -> Result<()> {
    if complete.is_empty() {
        return Ok(());
    }
    let report = SessionCommand::Report { node: node.member(), complete, missing: Vec::new() };
    node.change(&report).await.map(|_| ())
}

/// Copies all durable blocks of a session that this node does not have.
pub(super) async fn copy_session<N: SessionNode>(node: &Arc<N>, name: &SessionName, session: &Session) -> Result<()> {
    // Protected blocks stay from now on. If the node has no epoch yet, a collection of an earlier start could have its list.
    gc_epoch(&**node).await?;
    let mut missing = Ok(());
    for (handle, blocks) in node.needed_parts(name, session).await? {
        // A repair can give way to gets only between its steps.
        for slice in blocks.chunks((4 * node.repair_width(handle)).min(SLICE)) {
            match node.repair(copy_blocks(node, session, handle, slice.to_vec())).await {
                // If no node has some blocks, the others are copied all the same.
                Err(error) if error.kind() == ErrorKind::Unavailable => missing = Err(error),
                copied => copied?,
            }
        }
    }
    // This node can have the last blocks from another session, which ends elsewhere.
    let end =
        PartList { handle: session.handle(name.namespace), ids: node.parts_at_end(name, session, session.blocks()) };
    for source in sources(&**node, session) {
        match store_parts(node, session.tenant, source, &end).await.1 {
            Err(error) if error.kind() == ErrorKind::Unavailable => {}
            stored => return stored.and(missing),
        }
    }
    missing
}

/// Makes blocks durable on this node. Not every block has all of the parts that its layout allows. Returns the bytes that
/// were read from other nodes, and the result.
async fn copy_blocks<N: SessionNode>(
    node: &Arc<N>,
    session: &Session,
    handle: Handle,
    mut blocks: Vec<BlockParts>,
) -> (u64, Result<()>) {
    let digests: Vec<Digest> = blocks.iter().map(|(digest, _)| *digest).collect();
    node.protect(&digests);
    blocks.retain(|(digest, _)| !node.keeps(digest));
    let mut last = Error::new(ErrorKind::Unavailable, "no other node has all blocks of the session");
    let mut copied = 0;
    // Blocks that are only cached here need no other node.
    for source in sources(&**node, session).into_iter().chain([node.member()]) {
        for some in blocks.chunks(node.repair_width(handle)) {
            let parts = PartList { handle, ids: some.iter().flat_map(|(_, ids)| ids).copied().collect() };
            let (bytes, stored) = store_parts(node, session.tenant, source, &parts).await;
            copied += bytes;
            if let Err(error) = stored {
                last = error;
            }
        }
        // If a garbage collection began during the copy, its list of blocks lacks those that were not here yet.
        node.protect(&digests);
        blocks.retain(|(digest, _)| !node.keeps(digest));
    }
    (copied, if blocks.is_empty() { Ok(()) } else { Err(last.with("missing_blocks", blocks.len())) })
}
