//! Calls over gRPC with one answer: all except the transfer of blocks.

use futures_util::future::BoxFuture;
use kvkeep_proto::v1;

use super::Safety;
use crate::connection::{GrpcChannel, admin, blocks, sessions};

/// A gRPC request with one answer.
pub(crate) trait ControlRequest: Sized {
    /// Type of the answer.
    type Reply;
    /// Name of the call in errors.
    const METHOD: &'static str;
    /// Whether the call can be repeated.
    const SAFETY: Safety;
    /// Sends the request.
    fn send(
        channel: GrpcChannel,
        request: tonic::Request<Self>,
    ) -> BoxFuture<'static, Result<tonic::Response<Self::Reply>, tonic::Status>>;
}

macro_rules! calls {
    ($($name:literal, $safety:ident: $service:ident.$method:ident($request:ident) -> $reply:ident;)+) => {
        $(impl ControlRequest for v1::$request {
            type Reply = v1::$reply;
            const METHOD: &'static str = $name;
            const SAFETY: Safety = Safety::$safety;

            fn send(
                channel: GrpcChannel,
                request: tonic::Request<Self>,
            ) -> BoxFuture<'static, Result<tonic::Response<v1::$reply>, tonic::Status>> {
                Box::pin(async move { $service(channel).$method(request).await })
            }
        })+
    };
}

calls! {
    "stats", Repeatable: blocks.stats(StatsRequest) -> StatsReply;
    "explain", Repeatable: blocks.explain(ExplainRequest) -> ExplainReply;
    "register_namespace", Repeatable: blocks.register_namespace(RegisterNamespaceRequest) -> RegisterNamespaceReply;
    "remove_namespace", Once: blocks.remove_namespace(RemoveNamespaceRequest) -> RemoveNamespaceReply;
    "update_weights", Once: blocks.update_weights(UpdateWeightsRequest) -> UpdateWeightsReply;
    "prefetch", Repeatable: blocks.prefetch(PrefetchRequest) -> PrefetchReply;
    "remove", Repeatable: blocks.remove(RemoveRequest) -> RemoveReply;
    "list", Repeatable: blocks.list(ListRequest) -> ListReply;
    "open_session", Repeatable: sessions.open(OpenSessionRequest) -> OpenSessionReply;
    "append_session", Repeatable: sessions.append(AppendSessionRequest) -> AppendSessionReply;
    "save_session", OnceIfAvailable: sessions.save(SaveSessionRequest) -> SaveSessionReply;
    "get_session", Repeatable: sessions.get(GetSessionRequest) -> GetSessionReply;
    "list_sessions", Repeatable: sessions.list(ListSessionsRequest) -> ListSessionsReply;
    "session_manifest", Repeatable: sessions.manifest(ManifestRequest) -> ManifestReply;
    "session_tokens", Repeatable: sessions.tokens(TokensRequest) -> TokensReply;
    "fork_session", Repeatable: sessions.fork(ForkSessionRequest) -> ForkSessionReply;
    "truncate_session", Once: sessions.truncate(TruncateSessionRequest) -> TruncateSessionReply;
    "pin_session", Repeatable: sessions.pin(PinSessionRequest) -> PinSessionReply;
    "unpin_session", Repeatable: sessions.unpin(UnpinSessionRequest) -> UnpinSessionReply;
    "hint_session", Repeatable: sessions.hint(HintSessionRequest) -> HintSessionReply;
    "close_session", Repeatable: sessions.close(CloseSessionRequest) -> CloseSessionReply;
    "delete_session", Repeatable: sessions.delete(DeleteSessionRequest) -> DeleteSessionReply;
    "note", Repeatable: sessions.note(NoteRequest) -> NoteReply;
    "status", Repeatable: admin.status(StatusRequest) -> StatusReply;
    "list_namespaces", Repeatable: admin.list_namespaces(ListNamespacesRequest) -> ListNamespacesReply;
    "list_leases", Repeatable: admin.list_leases(ListLeasesRequest) -> ListLeasesReply;
    "list_tenants", Repeatable: admin.list_tenants(ListTenantsRequest) -> ListTenantsReply;
    "set_tenant_quota", Repeatable: admin.set_tenant_quota(SetTenantQuotaRequest) -> SetTenantQuotaReply;
    "remove_tenant", Once: admin.remove_tenant(RemoveTenantRequest) -> RemoveTenantReply;
    "scrub", Repeatable: admin.scrub(ScrubRequest) -> ScrubReply;
    "fsck", Repeatable: admin.fsck(FsckRequest) -> FsckReply;
    "list_nodes", Repeatable: admin.list_nodes(ListNodesRequest) -> ListNodesReply;
    "remove_node", Repeatable: admin.remove_node(RemoveNodeRequest) -> RemoveNodeReply;
    "restore_node", Repeatable: admin.restore_node(RestoreNodeRequest) -> RestoreNodeReply;
    "confirm_clock", Repeatable: admin.confirm_clock(ConfirmClockRequest) -> ConfirmClockReply;
    "drain_node", Repeatable: admin.drain_node(DrainNodeRequest) -> DrainNodeReply;
    "show_node", Repeatable: admin.show_node(ShowNodeRequest) -> ShowNodeReply;
    "cluster_status", Repeatable: admin.cluster_status(ClusterStatusRequest) -> ClusterStatusReply;
    "check_rdma", Repeatable: admin.check_rdma(CheckRdmaRequest) -> CheckRdmaReply;
    "report_gpu", Repeatable: admin.report_gpu(ReportGpuRequest) -> ReportGpuReply;
    "archive_status", Repeatable: admin.archive_status(ArchiveStatusRequest) -> ArchiveStatusReply;
    "list_archive", Repeatable: admin.list_archive(ListArchiveRequest) -> ListArchiveReply;
    "restore_archived", Repeatable: admin.restore_archived(RestoreArchivedRequest) -> RestoreArchivedReply;
    "prune_archive", Repeatable: admin.prune_archive(PruneArchiveRequest) -> PruneArchiveReply;
    "check_archive", Repeatable: admin.check_archive(CheckArchiveRequest) -> CheckArchiveReply;
    "accept_loss", Repeatable: admin.accept_loss(AcceptLossRequest) -> AcceptLossReply;
    "take_over_archive", Repeatable: admin.take_over_archive(TakeOverArchiveRequest) -> TakeOverArchiveReply;
    "master_keys", Repeatable: admin.master_keys(MasterKeysRequest) -> MasterKeysReply;
    "delete_keys", Repeatable: admin.delete_keys(DeleteKeysRequest) -> DeleteKeysReply;
}
