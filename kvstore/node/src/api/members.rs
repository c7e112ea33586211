//! The requests with which operators change the members of the cluster.

use std::sync::Arc;

use kvkeep_cluster::membership::removal::Removal;
use kvkeep_cluster::membership::{self, MemberLog as _, is_removed};
use kvkeep_cluster::sessions::OtherNodes as _;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use tokio::time::Instant;

use super::ApiCall;
use crate::cluster::Membership;
use crate::sessions::Sessions;

/// Drains, removes and restores nodes.
pub(crate) struct MembersApi {
    /// `None`: this server has no cluster.
    pub membership: Option<Arc<Membership>>,
    pub sessions: Arc<Sessions>,
}

impl MembersApi {
    /// Removes a node from the cluster. Returns when the cluster does not need the vote of the node any more, so that it can stop.
    pub async fn remove_node(&self, call: &ApiCall, request: v1::RemoveNodeRequest) -> Result<v1::RemoveNodeReply> {
        let node = MemberId(request.node);
        let removal = self.removal(node)?;
        let cost = removal.commit(request.force).await?;
        tracing::info!(%node, ?cost, "removed a node from the cluster");
        // If the majority needs the node, it keeps its vote, but the caller has accepted that stopping it stops the cluster.
        if !cost.majority {
            let still_votes = |_| {
                let message = "the node is removed, but still votes: do not stop it yet, and repeat the command";
                Error::new(ErrorKind::Late, message).with("node", node)
            };
            // The caller must still be waiting to get this advice.
            let time = call.deadline.saturating_duration_since(Instant::now()) * 9 / 10;
            tokio::time::timeout(time, removal.wait_until_left()).await.map_err(still_votes)??;
        }
        Ok(v1::RemoveNodeReply {})
    }

    /// Returns what the removal of a node would cost. `None`: it is removed.
    pub async fn removal_cost(&self, node: MemberId) -> Result<Option<v1::RemovalCost>> {
        if is_removed(node, &self.membership()?.records()) {
            return Ok(None);
        }
        let cost = self.removal(node)?.cost().await?;
        Ok(Some(v1::RemovalCost {
            majority: cost.majority,
            last_copies: cost.last_copies,
            short_sessions: cost.short_sessions,
            absent_nodes: cost.absent_nodes.iter().map(|absent| absent.0).collect(),
        }))
    }

    /// Lets a removed node return.
    pub async fn restore_node(&self, _: &ApiCall, request: v1::RestoreNodeRequest) -> Result<v1::RestoreNodeReply> {
        membership::restore(self.membership()?, MemberId(request.node)).await?;
        Ok(v1::RestoreNodeReply {})
    }

    /// Lets other nodes take over the durable sessions of a node.
    pub async fn drain_node(&self, _: &ApiCall, request: v1::DrainNodeRequest) -> Result<v1::DrainNodeReply> {
        let sessions = membership::drain(self.membership()?, MemberId(request.node), !request.cancel).await?;
        Ok(v1::DrainNodeReply { sessions })
    }

    fn membership(&self) -> Result<&Membership> {
        let message = "a server cannot remove itself, and this one has no cluster with other nodes";
        self.membership.as_deref().ok_or_else(|| Error::new(ErrorKind::InvalidArgument, message))
    }

    fn removal(
        &self,
        node: MemberId,
    ) -> Result<Removal<'_, Membership, impl Fn(&SessionName, &Session) -> bool + Sync>> {
        let needs_durability =
            |name: &SessionName, session: &Session| self.sessions.checks.needs_durability(name, session);
        Ok(Removal { log: self.membership()?, node, copies: self.sessions.replicas.wanted_copies(), needs_durability })
    }
}
