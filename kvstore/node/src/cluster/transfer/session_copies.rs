//! Copies the parts that sessions need from other nodes.

use std::sync::Arc;

use futures_util::future::join_all;
use kvkeep_core::{Digest, Error, ErrorKind, Handle, MemberId, MissReason, PartId, PartStatus, TenantId};
use kvkeep_store::Caller;
use kvkeep_store::get::Fetched;

use super::{MAX_PARTS, RemoteBlocks, max_connections};

/// After a miss for one of these reasons, the other node may still have the part.
const INCONCLUSIVE: [MissReason; 7] = {
    use MissReason::{Cancelled, Io, Late, Pending, Throttled, Unreachable, Weights};
    [Cancelled, Io, Late, Pending, Throttled, Unreachable, Weights]
};

impl RemoteBlocks {
    /// Copies a part to this node from the first of `members` that has it. `None`: any other node may have it, also one that has not
    /// advertised it yet. It waits for nodes that stall only if no other one has the part. Returns `None` if this node already has
    /// the part, or if the others do not.
    pub(crate) async fn copy_part(
        self: &Arc<Self>,
        caller: Caller,
        handle: Handle,
        id: PartId,
        members: Option<&[MemberId]>,
    ) -> Option<Fetched> {
        if self.blocks.inventory.has_part(&id) {
            return None;
        }
        let mut silent = Vec::new();
        for member in members.map_or_else(|| self.candidates(&id.digest), <[_]>::to_vec) {
            let Some(node) = self.cluster.node(member) else { continue };
            match self.read_whole(node, caller.tenant, handle, id).await {
                hit @ Fetched::Hit { .. } => return Some(hit),
                Fetched::No(_, MissReason::Unreachable) => silent.push(member),
                _ => {}
            }
        }
        for member in silent {
            if let Some(hit) = self.copy_for_replica(caller.tenant, handle, id, member).await {
                return Some(hit);
            }
        }
        None
    }

    /// Brings the blocks of an append to this node, since pooling or a client's failover may have left them on others. It stops at the first one that
    /// nobody has.
    pub(crate) async fn gather(self: &Arc<Self>, caller: Caller, handle: Handle, first_block: u64, digests: &[Digest]) {
        self.pooling.end_for_sessions(handle.namespace);
        let Some(namespace) = self.blocks.views.any(handle.namespace) else { return };
        let is_whole = |(_, digest): &(u32, Digest)| self.blocks.inventory.is_whole(digest);
        let indexes = first_block.try_into().unwrap_or(u32::MAX)..u32::MAX;
        let missing: Vec<_> = indexes.zip(digests.iter().copied()).filter(|block| !is_whole(block)).collect();
        let parts = |&(index, digest): &(u32, Digest)| {
            namespace.layout.parts_at(index).map(move |(group, rank)| PartId { digest, group, rank })
        };
        let most_parts = missing.iter().map(|block| parts(block).count()).max().unwrap_or(0).max(1);
        for blocks in missing.chunks((MAX_PARTS * max_connections()).div_ceil(most_parts)) {
            let ids: Vec<_> = blocks.iter().flat_map(parts).collect();
            join_all(ids.into_iter().map(|id| self.copy_part(caller, handle, id, None))).await;
            if !blocks.iter().all(is_whole) {
                return;
            }
        }
        // A block is whole without its windows and states, which the end of a session needs.
        let at_end = namespace.layout.parts_at_end(first_block.saturating_add(digests.len() as u64));
        let with_id = |(index, group, rank): (u64, _, _)| {
            Some(PartId { digest: *digests.get(index.checked_sub(first_block)? as usize)?, group, rank })
        };
        for ids in Vec::from_iter(at_end.filter_map(with_id)).chunks(MAX_PARTS * max_connections()) {
            join_all(ids.iter().map(|id| self.copy_part(caller, handle, *id, None))).await;
        }
    }

    /// As [`Self::copy_part`], for a durable copy. No engine can compute the part instead, so this tries again while the node
    /// `source` answers.
    pub(crate) async fn copy_for_replica(
        self: &Arc<Self>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
        source: MemberId,
    ) -> Option<Fetched> {
        if self.blocks.inventory.has_part(&id) {
            return None;
        }
        let fetched = self.read_patiently(source, tenant, handle, id).await;
        matches!(fetched, Fetched::Hit { .. }).then_some(fetched)
    }

    /// Returns whether a part is lost: this node lacks it, and each of `members` has answered that it does, too.
    ///
    /// # Errors
    /// `Unavailable` if a read has failed for any other reason.
    pub(crate) async fn is_part_lost(
        self: &Arc<Self>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
        members: &[MemberId],
    ) -> kvkeep_core::Result<bool> {
        if self.blocks.inventory.has_part(&id) {
            return Ok(false);
        }
        let mut result = Ok(true);
        for member in members.iter().filter(|member| **member != self.cluster.member()) {
            match self.read_patiently(*member, tenant, handle, id).await {
                Fetched::Hit { .. } => return Ok(false),
                Fetched::No(PartStatus::Miss, reason) if !INCONCLUSIVE.contains(&reason) => {}
                _ => {
                    let message = "a node that may have the end of a damaged session does not answer: try again, or start or remove that node";
                    result = Err(Error::new(ErrorKind::Unavailable, message).with("node", member));
                }
            }
        }
        result
    }
}
