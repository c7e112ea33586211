//! The gRPC services. [`crate::api`] serves each request; this module finds the client of a call and encodes errors.
//!
//! [`http2`] serves a connection on its `socket`. A call passes the [`gate`], where its `headers` decide its `rights`. This file
//! then checks its role and its common `fields`. `put`, `streams` and `events` have the calls with several messages.
//! `requests`, `replies` and `windows` charge the memory of a call.

mod events;
mod fields;
pub mod gate;
mod headers;
pub mod http2;
mod put;
mod replies;
pub mod requests;
mod rights;
mod socket;
mod streams;
mod windows;

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::catalogue::WeightsAge;
use kvkeep_core::{Result, Role};
use kvkeep_proto::v1;
use kvkeep_store::reservations::ReservationId;
use kvkeep_wire::convert::{self, status_from_error};
use prost::Message;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::api::call_meter::CallMeter;
use crate::api::deadline::{LAST_STEPS, ending_by};
use crate::api::put::{PutKind, write_reply};
use crate::api::roles::ClientRequest;
use crate::api::{Api, ApiCall, save, within};
use crate::clients::audit::AuditedCall;
use crate::clients::connection::Connection;
use fields::CommonFields;
use headers::CallHeaders;
use put::{StreamedPut, next_message};
use rights::{ArrivedCall, CallRights, hello_required, refusal};

/// Largest data in a reply to a get that names no size. Stock clients refuse messages above 4 MiB.
const DEFAULT_CHUNK_BYTES: u32 = 1 << 20;

/// A call, its message without the context, and an entry for the audit log if it has this request.
type OpenedCall<T> = Result<(ApiCall, T, Option<AuditedCall>), Status>;
type GrpcResult<T> = Result<Response<T>, Status>;

/// The implementation of all gRPC services.
#[derive(Clone)]
pub struct GrpcApi(pub Arc<Api>);

impl GrpcApi {
    /// Checks a request about blocks or sessions, and waits until this node knows its namespaces.
    async fn open<T: ClientRequest + CommonFields + 'static>(&self, mut request: Request<T>) -> OpenedCall<T> {
        crate::clients::old_clients::check_request(request.get_ref(), request.metadata()).map_err(refusal)?;
        let mut context = request.get_mut().take_context().unwrap_or_default();
        if context.deadline_ms == 0 {
            context.deadline_ms =
                CallHeaders(request.metadata().as_ref()).timeout().map_or(0, convert::millis_to_proto);
        }
        let catalogue = &self.0.catalogue;
        let is_ahead = |handle| {
            convert::handle_from_proto(Some(handle)).is_ok_and(|h| catalogue.weights_age(h) == WeightsAge::Ahead)
        };
        let is_unknown = request.get_ref().handles().into_iter().any(is_ahead);
        let opened = self.check(request, Some(context))?;
        ending_by(opened.0.deadline, catalogue.catch_up_if(is_unknown)).await.map_err(refusal)?;
        Ok(opened)
    }

    /// Checks the role of the client and the context of a request. Those of the service `Admin` have none.
    fn check<T: ClientRequest>(&self, request: Request<T>, mut context: Option<v1::CallContext>) -> OpenedCall<T> {
        let (metadata, extensions, message) = request.into_parts();
        let CallRights { client, token } = extension(&extensions)?;
        // A released SDK notices a new connection only by this error, and would go on as another instance or tenant. Its contexts
        // always have `info`.
        if client.is_untied
            && CallHeaders(metadata.as_ref()).fit_released_sdk()
            && context.as_ref().is_none_or(|context| context.info.is_some())
        {
            let advice = "this client looks like an SDK up to 0.4: call Hello, or send the metadata `kvkeep-instance`";
            return Err(hello_required(&self.0, advice));
        }
        self.0.check_role(&client, token.as_ref(), T::NAME, T::ROLE).map_err(refusal)?;
        if let Some(traceparent) = metadata.get("traceparent").and_then(|value| value.to_str().ok()) {
            context.get_or_insert_default().traceparent = traceparent.to_owned();
        }
        let call = ApiCall { memory: extension(&extensions)?, ..self.0.call(&client, context).map_err(refusal)? };
        let audited = message.audited(&self.0).map(|object| AuditedCall {
            tenant: self.0.catalogue.tenant_name(client.tenant),
            token: token.map(|token| token.hash),
            via: client.via,
            call: T::NAME,
            object,
            result: None,
        });
        Ok((call, message, audited))
    }
}

impl<T: ClientRequest> ClientRequest for Streaming<T> {
    const NAME: &'static str = T::NAME;
    const ROLE: Role = T::ROLE;
}

/// Returns what the listener or the gate has attached to a request.
fn extension<T: Clone + Send + Sync + 'static>(extensions: &Extensions) -> Result<T, Status> {
    extensions.get().cloned().ok_or_else(|| Status::internal("the client of the request is unknown"))
}

fn reply<T>(reply: Result<T>) -> GrpcResult<T> {
    reply.map(Response::new).map_err(|e| status_from_error(&e))
}

/// Makes a reply with leases or reservations, which end unless it is sent.
fn granting<T: Message>(call: &ApiCall, result: Result<T>) -> GrpcResult<T> {
    // Its memory must not be refused after they have been confirmed.
    let cover = |message: T| call.memory.cover((requests::HEAD_BYTES + message.encoded_len()) as u64).map(|()| message);
    let mut response = reply(result.and_then(cover))?;
    response.extensions_mut().insert(Arc::clone(&call.grants));
    Ok(response)
}

/// Implements a service. Each method in the list has one request and one reply, and calls the function after `=`, of [`Api`] or of a part.
/// The closure takes the message out of its request, and `overtime` is how long after its deadline a function is ended. Other methods
/// follow in braces: streams, and those that measure themselves
/// because the block protocol has them, too.
macro_rules! service {
    (
        $service:path, |$api:ident, $request:ident| $open:expr, overtime = $overtime:expr;
        $($method:ident($message:ident) -> $reply:ident = $function:ident $(in $part:ident)?;)+
        { $($other:tt)* }
    ) => {
        #[tonic::async_trait]
        impl $service for GrpcApi {
            $(async fn $method(&self, $request: Request<v1::$message>) -> GrpcResult<v1::$reply> {
                let $api = self;
                let (call, message, audited) = $open?;
                let _meter = CallMeter::start(&self.0.telemetry, &call, stringify!($function));
                let result = ending_by(call.deadline + $overtime, self.0$(.$part)?.$function(&call, message)).await;
                if let Some(audited) = audited {
                    audited.finish(&result);
                }
                reply(result)
            })+
            $($other)*
        }
    };
}

service! {
    v1::blocks_server::Blocks, |api, request| api.open(request).await, overtime = LAST_STEPS;
    register_namespace(RegisterNamespaceRequest) -> RegisterNamespaceReply = register_namespace in catalogue_api;
    update_weights(UpdateWeightsRequest) -> UpdateWeightsReply = update_weights in catalogue_api;
    remove_namespace(RemoveNamespaceRequest) -> RemoveNamespaceReply = remove_namespace in catalogue_api;
    touch(TouchRequest) -> TouchReply = touch;
    prefetch(PrefetchRequest) -> PrefetchReply = prefetch;
    release(ReleaseRequest) -> ReleaseReply = release;
    remove(RemoveRequest) -> RemoveReply = remove;
    list(ListRequest) -> ListReply = list in inspect_api;
    stats(StatsRequest) -> StatsReply = stats in inspect_api;
    explain(ExplainRequest) -> ExplainReply = explain in inspect_api;
    {
        async fn hello(&self, request: Request<v1::HelloRequest>) -> GrpcResult<v1::HelloReply> {
            let (metadata, extensions, request) = request.into_parts();
            let connection: Arc<Connection> = extension(&extensions)?;
            // An SDK with several servers pings them with further hellos.
            if connection.hello().is_some() {
                self.0.mobile_clients.note();
                // Those up to 0.5 ignore `out_of_service`, but leave a server that refuses a ping.
                if let Some(cluster) = &self.0.cluster {
                    cluster.check_folder().map_err(refusal)?;
                }
            }
            let call = ArrivedCall::new(&self.0, &connection, CallHeaders(metadata.as_ref()), "Hello");
            call.hello(request).await.map(Response::new).map_err(refusal)
        }

        async fn lookup(&self, request: Request<v1::LookupRequest>) -> GrpcResult<v1::LookupReply> {
            let (call, request, _) = self.open(request).await?;
            let api = Arc::clone(&self.0);
            let own = call.clone();
            let looking = async move { api.lookup(own, request.queries, false).await };
            let found = match self.0.cluster {
                None => looking.await,
                // Only a search that runs to its end knows the leases that it has taken on other nodes.
                Some(_) => crate::tasks::spawn(looking).await.unwrap_or_else(|_| Err(crate::tasks::cut_short())),
            };
            granting(&call, found)
        }

        async fn lease(&self, request: Request<v1::LeaseRequest>) -> GrpcResult<v1::LeaseReply> {
            let (call, request, _) = self.open(request).await?;
            let _meter = CallMeter::start(&self.0.telemetry, &call, "lease");
            granting(&call, ending_by(call.deadline + LAST_STEPS, self.0.lease(&call, request)).await)
        }

        async fn reserve(&self, request: Request<v1::ReserveRequest>) -> GrpcResult<v1::ReserveReply> {
            let (call, request, _) = self.open(request).await?;
            granting(&call, self.0.reserve(&call, request, PutKind::InSteps).await)
        }

        async fn commit(&self, request: Request<v1::CommitRequest>) -> GrpcResult<v1::CommitReply> {
            let (call, request, _) = self.open(request).await?;
            reply(self.0.commit(&call, request).await)
        }

        type GetStream = streams::GetReplies;

        async fn get(&self, request: Request<v1::GetRequest>) -> GrpcResult<Self::GetStream> {
            let (call, mut request, _) = self.open(request).await?;
            if request.chunk_bytes == 0 {
                request.chunk_bytes = DEFAULT_CHUNK_BYTES;
            }
            let chunk_bytes = request.chunk_bytes.min(self.0.config.limits.max_chunk_bytes);
            let memory = call.memory.wait_for(replies::get_bytes(chunk_bytes));
            // After its deadline, a get replies with nothing but misses.
            tokio::time::timeout_at(call.deadline, memory).await.unwrap_or(Ok(())).map_err(refusal)?;
            reply(self.0.get(call, request).map(|get| streams::start(get, Arc::clone(&self.0))))
        }

        async fn put(&self, request: Request<Streaming<v1::PutRequest>>) -> GrpcResult<v1::PutReply> {
            let (metadata, extensions, mut messages) = request.into_parts();
            let wait = Duration::from_millis(self.0.config.limits.default_deadline_ms.into());
            let first = next_message(&mut messages, tokio::time::Instant::now() + wait).await?.unwrap_or_default();
            let (call, first, _) = self.open(Request::from_parts(metadata, extensions, first)).await?;
            StreamedPut::new(&self.0, &call, first, messages).map_err(refusal)?.run().await.map(Response::new)
        }

        async fn write(&self, request: Request<Streaming<v1::WriteRequest>>) -> GrpcResult<v1::WriteReply> {
            let (call, mut chunks, _) = self.open(request).await?;
            let api = &self.0;
            let mut writer = api.blocks.writer(call.caller);
            while let Some(chunk) = next_message(&mut chunks, call.deadline).await? {
                within("limits.max_chunk_bytes", chunk.data.len(), api.config.limits.max_chunk_bytes)
                    .and_then(|()| writer.chunk(ReservationId(chunk.reservation_id), chunk.offset, &chunk.data))
                    .map_err(|e| status_from_error(&e))?;
            }
            Ok(Response::new(write_reply(writer.finish())))
        }

        type WatchEventsStream = events::EventBatches;

        async fn watch_events(&self, request: Request<v1::WatchEventsRequest>) -> GrpcResult<Self::WatchEventsStream> {
            let fits_sdk = CallHeaders(request.metadata().as_ref()).fit_sdk();
            let (call, request, _) = self.open(request).await?;
            reply(events::watch(&self.0, &call, &request, fits_sdk && !call.is_untied))
        }
    }
}

service! {
    v1::sessions_server::Sessions, |api, request| api.open(request).await, overtime = LAST_STEPS;
    open(OpenSessionRequest) -> OpenSessionReply = open_session in session_api;
    append(AppendSessionRequest) -> AppendSessionReply = append_session in session_api;
    get(GetSessionRequest) -> GetSessionReply = get_session in session_api;
    list(ListSessionsRequest) -> ListSessionsReply = list_sessions in session_api;
    manifest(ManifestRequest) -> ManifestReply = session_manifest in session_api;
    tokens(TokensRequest) -> TokensReply = session_tokens in session_api;
    fork(ForkSessionRequest) -> ForkSessionReply = fork_session in session_api;
    truncate(TruncateSessionRequest) -> TruncateSessionReply = truncate_session in session_api;
    pin(PinSessionRequest) -> PinSessionReply = pin_session in session_api;
    unpin(UnpinSessionRequest) -> UnpinSessionReply = unpin_session in session_api;
    hint(HintSessionRequest) -> HintSessionReply = hint_session in session_api;
    close(CloseSessionRequest) -> CloseSessionReply = close_session in session_api;
    delete(DeleteSessionRequest) -> DeleteSessionReply = delete_session in session_api;
    note(NoteRequest) -> NoteReply = note in catalogue_api;
    {
        async fn save(&self, request: Request<v1::SaveSessionRequest>) -> GrpcResult<v1::SaveSessionReply> {
            let (call, request, _) = self.open(request).await?;
            let _meter = CallMeter::start(&self.0.telemetry, &call, "save_session");
            let saving = save::save_session(&self.0, &call, request);
            reply(ending_by(call.deadline + LAST_STEPS, saving).await)
        }

        type RestoreStream = streams::RestoreReplies;

        async fn restore(&self, request: Request<v1::RestoreSessionRequest>) -> GrpcResult<Self::RestoreStream> {
            let (call, request, _) = self.open(request).await?;
            Ok(Response::new(streams::restore(self.0.clone(), call, request)))
        }
    }
}

service! {
    // These calls have no context, and some name a wait of their own.
    v1::admin_server::Admin, |api, request| api.check(request, None),
    overtime = Duration::from_millis(api.0.config.limits.max_deadline_ms.into());
    status(StatusRequest) -> StatusReply = status in inspect_api;
    list_namespaces(ListNamespacesRequest) -> ListNamespacesReply = list_namespaces in inspect_api;
    list_leases(ListLeasesRequest) -> ListLeasesReply = list_leases in inspect_api;
    list_tenants(ListTenantsRequest) -> ListTenantsReply = list_tenants in catalogue_api;
    set_tenant_quota(SetTenantQuotaRequest) -> SetTenantQuotaReply = set_tenant_quota in catalogue_api;
    remove_tenant(RemoveTenantRequest) -> RemoveTenantReply = remove_tenant in catalogue_api;
    fsck(FsckRequest) -> FsckReply = fsck in inspect_api;
    list_nodes(ListNodesRequest) -> ListNodesReply = list_nodes in nodes_api;
    remove_node(RemoveNodeRequest) -> RemoveNodeReply = remove_node in members_api;
    restore_node(RestoreNodeRequest) -> RestoreNodeReply = restore_node in members_api;
    confirm_clock(ConfirmClockRequest) -> ConfirmClockReply = confirm_clock in clock_watch;
    drain_node(DrainNodeRequest) -> DrainNodeReply = drain_node in members_api;
    show_node(ShowNodeRequest) -> ShowNodeReply = show_node in nodes_api;
    cluster_status(ClusterStatusRequest) -> ClusterStatusReply = cluster_status in nodes_api;
    check_rdma(CheckRdmaRequest) -> CheckRdmaReply = check_rdma in nodes_api;
    scrub(ScrubRequest) -> ScrubReply = scrub in inspect_api;
    report_gpu(ReportGpuRequest) -> ReportGpuReply = report_gpu in inspect_api;
    archive_status(ArchiveStatusRequest) -> ArchiveStatusReply = archive_status in archive_api;
    list_archive(ListArchiveRequest) -> ListArchiveReply = list_archive in archive_api;
    restore_archived(RestoreArchivedRequest) -> RestoreArchivedReply = restore_archived in archive_api;
    prune_archive(PruneArchiveRequest) -> PruneArchiveReply = prune_archive in archive_api;
    check_archive(CheckArchiveRequest) -> CheckArchiveReply = check_archive in archive_api;
    accept_loss(AcceptLossRequest) -> AcceptLossReply = accept_loss in archive_api;
    take_over_archive(TakeOverArchiveRequest) -> TakeOverArchiveReply = take_over_archive in archive_api;
    master_keys(MasterKeysRequest) -> MasterKeysReply = master_keys in catalogue_api;
    delete_keys(DeleteKeysRequest) -> DeleteKeysReply = delete_keys in catalogue_api;
    {}
}
