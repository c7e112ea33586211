//! [`RemoteBlocks`]: leases and removals on other nodes. `search` finds their blocks, and `transfer` reads them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use kvkeep_cluster::Patience;
use kvkeep_core::{Digest, Error, ErrorKind, InstanceId, LeaseId, RequestId, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::{BlockStore, Caller};
use kvkeep_wire::convert;

use super::held_lease::LeaseOnNode;
use super::leases::{RemoteLease, RemoteLeases};
use super::pooling::Pooling;
use super::prefix_moves::PrefixMoves;
use super::rdma_links::ClusterLinks;
use super::{Cluster, RemoteNode};

/// Longest time for a call that no engine waits for.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// The blocks of the other nodes: it finds, leases, reads and removes them.
pub(crate) struct RemoteBlocks {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) moves: Arc<PrefixMoves>,
    pub(crate) pooling: Arc<Pooling>,
    pub(crate) links: Arc<ClusterLinks>,
    pub(super) blocks: Arc<BlockStore>,
    pub(super) leases: RemoteLeases,
    /// `cluster.lookup_timeout_ms`.
    pub(super) lookup_timeout: Duration,
}

impl RemoteBlocks {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        pooling: &Arc<Pooling>,
        links: Arc<ClusterLinks>,
        blocks: &Arc<BlockStore>,
        lookup_timeout: Duration,
    ) -> Arc<Self> {
        let (moves, cluster, blocks) = (PrefixMoves::new(cluster, blocks), Arc::clone(cluster), Arc::clone(blocks));
        Arc::new(Self {
            cluster,
            moves,
            pooling: Arc::clone(pooling),
            links,
            blocks,
            leases: RemoteLeases::default(),
            lookup_timeout,
        })
    }

    /// The lease on another node that belongs to a lease of a client.
    pub(crate) fn lease(&self, caller: Caller, id: LeaseId) -> Option<RemoteLease> {
        self.leases.get(caller.instance, id)
    }

    /// Whether a request of a client has a lease on other nodes.
    pub(crate) fn has_lease(&self, caller: Caller, request: &RequestId) -> bool {
        self.leases.of_request(caller.instance, request).is_some()
    }

    /// Whether a get under this lease, or for this request, passes the blocks of other nodes on without keeping a copy.
    pub(crate) fn relays(&self, caller: Caller, lease: Option<LeaseId>, request: &RequestId) -> bool {
        let id = lease.or_else(|| self.leases.of_request(caller.instance, request));
        id.and_then(|id| self.lease(caller, id)).is_some_and(|lease| lease.relays)
    }

    /// Renews the leases on other nodes. Returns their remaining time.
    ///
    /// # Errors
    /// `Unavailable`, and the errors of the other nodes.
    pub(crate) async fn renew(&self, id: LeaseId, lease: &RemoteLease, ttl: Duration) -> Result<Duration> {
        let gone = || Error::new(ErrorKind::Expired, "the lease has ended: look the prefix up again");
        let renewals = lease.holders.iter().map(|(member, remote)| async move {
            let request =
                v1::LeaseRequest { lease_id: remote.0, ttl_ms: convert::millis_to_proto(ttl), ..Default::default() };
            let node = self.cluster.node(*member).ok_or_else(gone)?;
            match node.call(&self.cluster, lease.tenant, Message::Lease(request), Patience::Full).await? {
                Message::LeaseReply(v1::LeaseReply { lease: Some(granted), .. }) => Ok(granted.ttl_ms),
                _ => Err(gone()),
            }
        });
        let late = |_| Error::new(ErrorKind::Unavailable, "the node that has the blocks does not answer");
        let granted = tokio::time::timeout(BACKGROUND_TIMEOUT, try_join_all(renewals)).await.map_err(late)??;
        let left = Duration::from_millis(granted.into_iter().min().ok_or_else(gone)?.into());
        self.leases.renewed(id, Instant::now() + left);
        Ok(left)
    }

    /// Ends the leases on other nodes that belong to leases of a client. Returns how many there were.
    pub(crate) fn release_leases(&self, caller: Caller, ids: &[LeaseId], requests: &[RequestId]) -> usize {
        let ended = self.leases.take(caller.instance, ids, requests);
        let count = ended.len();
        self.release(ended);
        count
    }

    /// Ends the leases of a client that has ended.
    pub(crate) fn end_instance(&self, instance: InstanceId) {
        self.release(self.leases.end_instance(instance));
    }

    /// Forgets leases that have ended.
    pub(crate) fn expire_leases(&self) {
        self.leases.expire(Instant::now());
    }

    pub(super) fn release(&self, leases: Vec<RemoteLease>) {
        for lease in leases {
            for (member, id) in lease.holders {
                let cluster = Arc::clone(&self.cluster);
                drop(LeaseOnNode { cluster, member, tenant: lease.tenant, id: Some(id), ends: lease.ends });
            }
        }
    }

    /// Removes blocks on all other nodes. Returns the number of nodes that did not answer.
    pub(crate) async fn remove_everywhere(&self, tenant: TenantId, digests: &[Digest]) -> u32 {
        let digests: Bytes = digests.iter().flat_map(|digest| *digest.as_bytes()).collect();
        let nodes: Vec<Arc<RemoteNode>> = self.cluster.nodes.read().values().cloned().collect();
        let removals = nodes.into_iter().map(|node| {
            let message = Message::RemoveCopies(v1::RemoveCopiesRequest { digests: digests.clone() });
            async move {
                let removing = node.call(&self.cluster, tenant, message, Patience::Full);
                matches!(
                    tokio::time::timeout(BACKGROUND_TIMEOUT, removing).await,
                    Ok(Ok(Message::RemoveCopiesReply(_)))
                )
            }
        });
        let answered = join_all(removals).await;
        answered.into_iter().filter(|answered| !answered).count() as u32
    }
}
