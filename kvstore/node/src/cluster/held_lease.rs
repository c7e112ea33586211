//! [`LeaseOnNode`]: a lease that this node has taken on another one, and that ends when it is dropped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_cluster::Patience;
use kvkeep_core::{LeaseId, MemberId, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::Cluster;

/// The pause before a release that has failed is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A lease on another node that no client's lease covers. So it also ends if the search that has taken it is cancelled, or does not
/// wait for the answer any more.
pub(super) struct LeaseOnNode {
    pub(super) cluster: Arc<Cluster>,
    pub(super) member: MemberId,
    pub(super) tenant: TenantId,
    /// `None` after [`Self::keep`].
    pub(super) id: Option<LeaseId>,
    /// The other node ends it at about this time.
    pub(super) ends: Instant,
}

impl LeaseOnNode {
    /// Leaves the end of the lease to the caller.
    pub(super) fn keep(mut self) -> Option<(MemberId, LeaseId)> {
        Some((self.member, self.id.take()?))
    }
}

impl Drop for LeaseOnNode {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            crate::tasks::spawn(release(Arc::clone(&self.cluster), self.member, self.tenant, id, self.ends));
        }
    }
}

/// Repeats the release until the node has taken it, or the lease has expired.
async fn release(cluster: Arc<Cluster>, member: MemberId, tenant: TenantId, id: LeaseId, ends: Instant) {
    let message = Message::Release(v1::ReleaseRequest { lease_ids: vec![id.0], ..Default::default() });
    while let Some(node) = cluster.node(member) {
        let is_released =
            cluster.answers(member) && node.call(&cluster, tenant, message.clone(), Patience::Full).await.is_ok();
        if is_released || Instant::now() >= ends {
            return;
        }
        if cluster.stop.run_until_cancelled(tokio::time::sleep(RETRY_AFTER)).await.is_none() {
            return;
        }
    }
}
