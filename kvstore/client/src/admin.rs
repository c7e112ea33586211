//! Calls for operators. They return the messages of the API without a conversion.

use std::time::Duration;

use kvkeep_core::Tier;
use kvkeep_proto::v1;

use crate::call::Call;
use crate::client::Client;
use crate::convert;
use crate::error::Result;
use crate::started_call::StartedCall;

/// Longest wait of one request for a running `fsck`, in milliseconds.
const FSCK_STEP_MS: u32 = 10_000;
/// Number of namespaces that one request asks for.
const NAMESPACES_PAGE: u32 = 2048;

/// Calls for operators of a node. They need the admin right.
#[derive(Clone)]
pub struct Admin {
    pub(crate) client: Client,
}

impl Client {
    /// Returns the calls for operators.
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone() }
    }
}

impl Admin {
    /// Returns the status of the node.
    pub async fn status(&self, call: &Call) -> Result<v1::StatusReply> {
        self.client.shared.unary(call, |_| v1::StatusRequest::default()).await
    }

    /// Returns all namespaces of the node.
    pub async fn namespaces(&self, call: &Call) -> Result<Vec<v1::NamespaceInfo>> {
        let started = StartedCall::with_default(call, self.client.config().deadline);
        let mut request = v1::ListNamespacesRequest { page_size: NAMESPACES_PAGE, ..Default::default() };
        let mut all = Vec::new();
        loop {
            let page = self.client.shared.unary(&started.rest(), |_| request.clone()).await?;
            all.extend(page.namespaces);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Returns all tenants, with their quotas and their blocks on this node.
    pub async fn tenants(&self, call: &Call) -> Result<Vec<v1::TenantInfo>> {
        let reply = self.client.shared.unary(call, |_| v1::ListTenantsRequest {}).await?;
        Ok(reply.tenants)
    }

    /// Sets the quotas of a tenant in bytes. 0 removes a quota, and `None` does not change it.
    pub async fn set_quota(&self, tenant: &str, dram: Option<u64>, nvme: Option<u64>, call: &Call) -> Result<()> {
        let request =
            |_| v1::SetTenantQuotaRequest { tenant: tenant.to_owned(), dram_quota_bytes: dram, nvme_quota_bytes: nvme };
        self.client.shared.unary(call, request).await.map(|_| ())
    }

    /// Removes a tenant with all its data, and returns the number of its namespaces. Fails with `Conflict` if it has a token, or
    /// without `force` a namespace. After any other failure, the call can be repeated.
    pub async fn remove_tenant(&self, tenant: &str, force: bool, call: &Call) -> Result<u64> {
        let request = |ctx| v1::RemoveTenantRequest { tenant: tenant.to_owned(), force, wait_ms: wait_ms(&ctx) };
        Ok(self.client.shared.unary(call, request).await?.namespaces)
    }

    /// Returns at most `limit` leases, and their total number.
    pub async fn leases(&self, limit: u32, call: &Call) -> Result<v1::ListLeasesReply> {
        self.client.shared.unary(call, |_| v1::ListLeasesRequest { limit }).await
    }

    /// Verifies the checksums of all blocks in a tier in the background. Waits at most `wait` for the end.
    pub async fn scrub(&self, tier: Tier, wait: Duration, call: &Call) -> Result<v1::ScrubReply> {
        let request =
            |_| v1::ScrubRequest { tier: convert::tier_to_proto(tier), wait_ms: convert::millis_to_proto(wait) };
        self.client.shared.unary(call, request).await
    }

    /// Checks that the blocks of all sessions are stored. `sweep` collects garbage first. This waits until the deadline of the call,
    /// even if that is beyond the server's limit for one request.
    pub async fn fsck(&self, sweep: bool, call: &Call) -> Result<v1::FsckReply> {
        let started = StartedCall::with_default(call, self.client.config().deadline);
        let mut request = v1::FsckRequest { collect_garbage: sweep, wait_ms: FSCK_STEP_MS, check_id: 0 };
        loop {
            let reply = self.client.shared.unary(&started.rest(), |_| request).await?;
            if !reply.running {
                return Ok(reply);
            }
            request.check_id = reply.check_id;
        }
    }

    /// Returns the nodes of the cluster. Empty if the server has no cluster.
    pub async fn nodes(&self, call: &Call) -> Result<Vec<v1::NodeInfo>> {
        let reply = self.client.shared.unary(call, |_| v1::ListNodesRequest::default()).await?;
        Ok(reply.nodes)
    }

    /// As [`Self::nodes`], with the release, space, hits and traffic of each node that answers.
    pub async fn nodes_with_usage(&self, call: &Call) -> Result<Vec<v1::NodeInfo>> {
        Ok(self.client.shared.unary(call, |_| v1::ListNodesRequest { with_usage: true }).await?.nodes)
    }

    /// Returns the state of one node of the cluster, from itself.
    pub async fn node(&self, node: u64, call: &Call) -> Result<v1::ShowNodeReply> {
        self.client.shared.unary(call, |_| v1::ShowNodeRequest { node }).await
    }

    /// Returns whether the cluster keeps its promises. There are no nodes if the server has no cluster.
    pub async fn cluster(&self, call: &Call) -> Result<v1::ClusterStatusReply> {
        self.client.shared.unary(call, |_| v1::ClusterStatusRequest {}).await
    }

    /// Tests each pair of RDMA cards between the server and another node, which can take 10 seconds.
    pub async fn check_rdma(&self, node: u64, call: &Call) -> Result<v1::CheckRdmaReply> {
        self.client.shared.unary(call, |_| v1::CheckRdmaRequest { node }).await
    }

    /// Reports the state of the tier `gpu` of a GPU.
    pub async fn report_gpu(&self, report: v1::ReportGpuRequest, call: &Call) -> Result<()> {
        self.client.shared.unary(call, |_| report.clone()).await.map(|_| ())
    }

    /// Returns the state of the archive.
    pub async fn archive(&self, call: &Call) -> Result<v1::ArchiveStatusReply> {
        self.client.shared.unary(call, |_| v1::ArchiveStatusRequest {}).await
    }

    /// Returns all archived sessions.
    pub async fn archived_sessions(&self, call: &Call) -> Result<Vec<v1::ArchivedSessionInfo>> {
        let started = StartedCall::new(call);
        let (mut all, mut page_token) = (Vec::new(), String::new());
        loop {
            let page = self.archive_page(None, &page_token, &started.rest()).await?;
            all.extend(page.sessions);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Returns a page of the archived sessions, or of those with one id. `page_token` is empty at first, and then that of the last reply, until
    /// that is empty. A server of release 0.2.0 ignores the id.
    pub async fn archive_page(&self, id: Option<&str>, page_token: &str, call: &Call) -> Result<v1::ListArchiveReply> {
        let session_id = id.unwrap_or_default();
        let request = |ctx| v1::ListArchiveRequest {
            page_token: page_token.into(),
            wait_ms: wait_ms(&ctx),
            session_id: session_id.into(),
        };
        self.client.shared.unary(call, request).await
    }

    /// Restores an archived session, under another id if one is given. Repeat the call until the reply says `done`.
    pub async fn restore_archived(
        &self,
        copy_id: &str,
        id: Option<&str>,
        call: &Call,
    ) -> Result<v1::RestoreArchivedReply> {
        let session_id = id.unwrap_or_default();
        let request = |ctx| v1::RestoreArchivedRequest {
            copy_id: copy_id.into(),
            session_id: session_id.into(),
            wait_ms: wait_ms(&ctx),
        };
        self.client.shared.unary(call, request).await
    }

    /// Deletes the objects that nobody needs, and these archived sessions, which the cluster must not have.
    pub async fn prune_archive(&self, copy_ids: &[String], call: &Call) -> Result<v1::PruneArchiveReply> {
        self.prune_copies(copy_ids, false, call).await
    }

    /// As [`Self::prune_archive`], which spares idle sessions. With `delete_idle`, this deletes them, too.
    pub async fn prune_copies(
        &self,
        copy_ids: &[String],
        delete_idle: bool,
        call: &Call,
    ) -> Result<v1::PruneArchiveReply> {
        let request = |ctx| v1::PruneArchiveRequest {
            copy_ids: copy_ids.to_vec(),
            wait_ms: wait_ms(&ctx),
            delete_idle,
            ..Default::default()
        };
        self.client.shared.unary(call, request).await
    }

    /// Continues the search for orphans of [`Self::prune_archive`] in a large archive, with the token of the last reply.
    pub async fn prune_orphans(&self, page_token: &str, call: &Call) -> Result<v1::PruneArchiveReply> {
        let request = |ctx| v1::PruneArchiveRequest {
            page_token: page_token.into(),
            wait_ms: wait_ms(&ctx),
            ..Default::default()
        };
        self.client.shared.unary(call, request).await
    }

    /// Checks the archive. `verify` also reads all bytes. `page_token` is empty at first, and then that of the last reply, until that
    /// is empty.
    pub async fn check_archive(&self, verify: bool, page_token: &str, call: &Call) -> Result<v1::CheckArchiveReply> {
        let request = |ctx| v1::CheckArchiveRequest { verify, page_token: page_token.into(), wait_ms: wait_ms(&ctx) };
        self.client.shared.unary(call, request).await
    }

    /// Gives up data that is reported as lost, for all sessions or for those with an id. Repeat it while the reply has `more`.
    pub async fn accept_loss(&self, session_id: Option<&str>, call: &Call) -> Result<v1::AcceptLossReply> {
        let request =
            |ctx| v1::AcceptLossRequest { session_id: session_id.unwrap_or_default().into(), wait_ms: wait_ms(&ctx) };
        self.client.shared.unary(call, request).await
    }

    /// Takes the archive from another cluster, and waits until that has stopped writing.
    pub async fn take_over_archive(&self, call: &Call) -> Result<()> {
        self.client.shared.unary(call, |ctx| v1::TakeOverArchiveRequest { wait_ms: wait_ms(&ctx) }).await.map(drop)
    }

    /// Returns the master keys of the node. `rotate` first reads them again, and wraps all data keys with the current one.
    pub async fn master_keys(&self, rotate: bool, call: &Call) -> Result<Vec<v1::MasterKeyUse>> {
        Ok(self.client.shared.unary(call, |ctx| v1::MasterKeysRequest { rotate, wait_ms: wait_ms(&ctx) }).await?.keys)
    }

    /// Destroys the data keys of a tenant, and so all its blocks and sessions. Returns the number of its namespaces.
    pub async fn delete_keys(&self, tenant: &str, call: &Call) -> Result<u64> {
        let request = |ctx| v1::DeleteKeysRequest { tenant: tenant.into(), wait_ms: wait_ms(&ctx) };
        Ok(self.client.shared.unary(call, request).await?.namespaces)
    }

    /// Removes a node from the cluster. Fails with `Conflict` if that would cost the majority or the last copy of a session.
    pub async fn remove_node(&self, node: u64, call: &Call) -> Result<()> {
        self.client.shared.unary(call, |_| v1::RemoveNodeRequest { node, force: false }).await.map(drop)
    }

    /// Removes a node from the cluster, whatever that costs. [`Self::node`] returns the cost.
    pub async fn force_remove_node(&self, node: u64, call: &Call) -> Result<()> {
        self.client.shared.unary(call, |_| v1::RemoveNodeRequest { node, force: true }).await.map(drop)
    }

    /// Tells the server that `unix_ms` is the right time, so that it stops postponing expiry after a jump of its clock. `None` only
    /// returns what that would mean.
    pub async fn confirm_clock(&self, unix_ms: Option<u64>, call: &Call) -> Result<v1::ConfirmClockReply> {
        self.client.shared.unary(call, |_| v1::ConfirmClockRequest { unix_ms }).await
    }

    /// Lets a removed node return with its data folder.
    pub async fn restore_node(&self, node: u64, call: &Call) -> Result<()> {
        self.client.shared.unary(call, |_| v1::RestoreNodeRequest { node }).await.map(drop)
    }

    /// Lets other nodes take over the durable sessions of a node. Returns how many it still stores. `cancel` ends this.
    pub async fn drain_node(&self, node: u64, cancel: bool, call: &Call) -> Result<u64> {
        Ok(self.client.shared.unary(call, |_| v1::DrainNodeRequest { node, cancel }).await?.sessions)
    }
}

/// The time for which the server may work on a call, so that its reply arrives before the deadline.
fn wait_ms(context: &v1::CallContext) -> u32 {
    context.deadline_ms / 4 * 3
}
