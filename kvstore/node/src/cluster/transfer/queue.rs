//! The connections that read the waiting parts of one tenant from one node.

use std::sync::Arc;

use kvkeep_cluster::Patience;
use kvkeep_core::TenantId;
use kvkeep_wire::calls::CallError;

use super::call::read_parts;
use crate::cluster::RemoteNode;
use crate::cluster::rdma_links::usable_links;
use crate::cluster::remote::RemoteBlocks;

impl RemoteBlocks {
    /// Reads parts on one connection until the queue is empty.
    pub(super) async fn read_queue(self: Arc<Self>, node: Arc<RemoteNode>, tenant: TenantId) {
        // The other parts of the get join the queue meanwhile.
        tokio::task::yield_now().await;
        let cluster = &self.cluster;
        let mut connection = None;
        let mut is_first = true;
        while let Some(mut parts) = node.transfers.take(tenant, &self.blocks) {
            // After one timeout, all parts that wait are misses at once.
            if node.health.lock().stalls() {
                continue;
            }
            // A task that finds no parts must not keep an idle connection from being closed.
            if std::mem::take(&mut is_first) {
                connection = node.calls.take(tenant);
            }
            let was_idle = connection.is_some();
            let mut open = match connection.take() {
                Some(open) => open,
                None => match node.connect(cluster, tenant, Patience::Brief).await {
                    Ok(open) => open,
                    Err(error) => {
                        tracing::debug!(node = %node.id, %error, "cannot read parts from another node");
                        node.failed(cluster);
                        continue;
                    }
                },
            };
            open.timeout = node.silence_limit(cluster, Patience::Brief);
            let links = usable_links(&node);
            let Err(error) = read_parts(&self.blocks, &links, &mut open, tenant, &mut parts, None).await else {
                connection = Some(open);
                continue;
            };
            // An idle connection may have been closed in the meantime.
            if !node.stalls_after(&error) && was_idle && matches!(error, CallError::Lost(_)) {
                parts.into_iter().rev().for_each(|part| node.transfers.add_again(tenant, part));
            } else {
                tracing::debug!(node = %node.id, ?error, "a get from another node has failed");
                node.failed(cluster);
            }
        }
        if let Some(connection) = connection {
            node.calls.give_back(tenant, connection);
        }
    }
}
