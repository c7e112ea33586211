//! The role that each request needs, in every protocol, and the requests that the audit log has.

use kvkeep_core::access::TokenHash;
use kvkeep_core::{Error, ErrorKind, NamespaceId, Result, Role};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::Api;
use crate::clients::auth::Identity;
use crate::clients::callers::TokenUse;
use crate::clients::connection::{ClientHello, Via};

/// A request of a client. A request without a role cannot be served: it does not compile.
pub trait ClientRequest {
    /// The name of the call in the audit log.
    const NAME: &'static str;
    /// The role that the client needs.
    const ROLE: Role;

    /// Returns what the request changes, for the audit log. `None`: the log does not have this request.
    fn audited(&self, _: &Api) -> Option<String> {
        None
    }
}

/// Lists requests by role. After a request can follow a function that returns what it changes.
macro_rules! roles {
    ($($role:ident { $($name:ident: $request:ident $(=> $object:expr)?,)+ })+) => {
        $($(impl ClientRequest for v1::$request {
            const NAME: &'static str = stringify!($name);
            const ROLE: Role = Role::$role;
            $(fn audited(&self, api: &Api) -> Option<String> {
                let object: fn(&Self, &Api) -> Option<String> = $object;
                object(self, api)
            })?
        })+)+
    };
}

roles! {
    Read {
        RegisterNamespace: RegisterNamespaceRequest, // With this role, only if the namespace exists.
        Lookup: LookupRequest,
        Lease: LeaseRequest,
        Get: GetRequest,
        Touch: TouchRequest,
        Prefetch: PrefetchRequest,
        Release: ReleaseRequest,
        List: ListRequest,
        Explain: ExplainRequest,
        WatchEvents: WatchEventsRequest,
        LatestEvent: LatestEventRequest,
        GetSession: GetSessionRequest,
        ListSessions: ListSessionsRequest,
        ListNamespaces: ListNamespacesRequest, // With the role `admin`, those of all tenants.
        Note: NoteRequest, // With this role, it stores nothing.
        Manifest: ManifestRequest,
        Tokens: TokensRequest,
        RestoreSession: RestoreSessionRequest,
        // Only in the block protocol:
        GetInto: GetIntoRequest,
        Map: MapRequest,
        Locate: LocateRequest,
        OpenFile: OpenFileRequest,
        ListFiles: ListFilesRequest,
        RegisterRegion: RegisterRegionRequest,
        UnregisterRegion: UnregisterRegionRequest,
    }
    Write {
        UpdateWeights: UpdateWeightsRequest => |m, api| Some(namespace(api, m.from)),
        RemoveNamespace: RemoveNamespaceRequest => |m, api| {
            Some(namespace(api, Some(v1::Handle { namespace_id: m.namespace_id, ..Default::default() })))
        },
        Put: PutRequest,
        Reserve: ReserveRequest,
        Write: WriteRequest,
        Commit: CommitRequest,
        Remove: RemoveRequest => |m, api| Some(format!("{} blocks of {}", m.keys.len(), namespace(api, m.handle))),
        OpenSession: OpenSessionRequest,
        AppendSession: AppendSessionRequest,
        SaveSession: SaveSessionRequest,
        ForkSession: ForkSessionRequest,
        TruncateSession: TruncateSessionRequest,
        PinSession: PinSessionRequest,
        UnpinSession: UnpinSessionRequest,
        HintSession: HintSessionRequest,
        CloseSession: CloseSessionRequest,
        DeleteSession: DeleteSessionRequest => |m, api| {
            let name = m.name.as_ref()?;
            Some(format!("{} session {}", namespace(api, name.handle), name.session_id))
        },
        ReportGpu: ReportGpuRequest, // `kvkeep-agent` has the token of the engines.
        // Only in the block protocol:
        PutFrom: PutFromRequest,
        ReserveOnLoan: ReserveOnLoanRequest,
    }
    Admin {
        Status: StatusRequest,
        Stats: StatsRequest, // It shows what all tenants do.
        ListLeases: ListLeasesRequest,
        Scrub: ScrubRequest,
        Fsck: FsckRequest => |m, _| m.collect_garbage.then(|| "garbage collection".to_owned()),
        ListNodes: ListNodesRequest,
        RemoveNode: RemoveNodeRequest => |m, _| Some(format!("node {}{}", m.node, if m.force { ", forced" } else { "" })),
        RestoreNode: RestoreNodeRequest => |m, _| Some(format!("node {}", m.node)),
        DrainNode: DrainNodeRequest => |m, _| Some(format!("node {}{}", m.node, if m.cancel { ", cancelled" } else { "" })),
        ShowNode: ShowNodeRequest,
        ClusterStatus: ClusterStatusRequest,
        ConfirmClock: ConfirmClockRequest => |m, _| m.unix_ms.map(|ms| format!("clock {ms}")),
        CheckRdma: CheckRdmaRequest,
        ListTenants: ListTenantsRequest,
        SetTenantQuota: SetTenantQuotaRequest => |m, _| Some(format!("tenant {}", m.tenant)),
        RemoveTenant: RemoveTenantRequest => |m, _| Some(format!("tenant {}{}", m.tenant, if m.force { ", forced" } else { "" })),
        ArchiveStatus: ArchiveStatusRequest,
        ListArchive: ListArchiveRequest,
        RestoreArchived: RestoreArchivedRequest => |m, _| Some(format!("archive {}", m.copy_id)),
        PruneArchive: PruneArchiveRequest => |m, _| Some(format!("archive orphans {}", m.copy_ids.join(" "))),
        CheckArchive: CheckArchiveRequest,
        AcceptLoss: AcceptLossRequest => |m, _| Some(format!("archive losses {}", m.session_id)),
        TakeOverArchive: TakeOverArchiveRequest => |_, _| Some("archive".into()),
        MasterKeys: MasterKeysRequest => |m, _| m.rotate.then(|| "rotation".to_owned()),
        DeleteKeys: DeleteKeysRequest => |m, _| Some(format!("tenant {}", m.tenant)),
    }
}

/// Returns the name of a namespace for the audit log.
fn namespace(api: &Api, handle: Option<v1::Handle>) -> String {
    let id = handle.unwrap_or_default().namespace_id;
    match api.blocks.views.any(NamespaceId(id)) {
        Some(known) => format!("namespace {}/{} ({id})", api.catalogue.tenant_name(known.tenant), known.name),
        None => format!("namespace {id}"),
    }
}

/// Returns the name of a message of the block protocol, and the role that it needs.
pub fn role_of(message: &Message) -> (&'static str, Role) {
    const fn of<T: ClientRequest>(_: &T) -> (&'static str, Role) {
        (T::NAME, T::ROLE)
    }
    match message {
        Message::Lookup(m) => of(m),
        Message::Lease(m) => of(m),
        Message::Release(m) => of(m),
        Message::Touch(m) => of(m),
        Message::Get(m) => of(m),
        Message::GetInto(m) => of(m),
        Message::Map(m) => of(m),
        Message::Locate(m) => of(m),
        Message::OpenFile(m) => of(m),
        Message::ListFiles(m) => of(m),
        Message::LatestEvent(m) => of(m),
        Message::RegisterRegion(m) => of(m),
        Message::UnregisterRegion(m) => of(m),
        Message::Reserve(m) => of(m),
        Message::ReserveOnLoan(m) => of(m),
        Message::Write(m) => of(m),
        Message::Commit(m) => of(m),
        Message::PutFrom(m) => of(m),
        Message::Cancel(_) | Message::Heartbeat(_) => ("Cancel", Role::Read),
        // No client sends the other messages.
        _ => ("Unknown", Role::Admin),
    }
}

impl Api {
    /// Authenticates a client that must have the role `needed`. A refusal is logged.
    ///
    /// # Errors
    /// `Denied`.
    pub fn authenticate(&self, via: Via, token: &str, call: &str, needed: Role) -> Result<Identity> {
        let identity = self.clients.auth.identify(via, token);
        let checked = identity.and_then(|identity| check(identity.role, needed).map(|()| identity));
        let hash = (!token.is_empty()).then(|| TokenHash::of(token.as_bytes()));
        checked.inspect_err(|error| self.refused(via, hash, call, error))
    }

    /// Checks that a client has the role `needed`. A refusal is logged.
    ///
    /// # Errors
    /// `Denied`; `Unavailable` if this node's data folder is outdated, and the call is not an operator's.
    pub fn check_role(&self, hello: &ClientHello, token: Option<&TokenUse>, call: &str, needed: Role) -> Result<()> {
        if let Some(cluster) =
            self.cluster.as_ref().filter(|_| hello.is_node || needed != Role::Admin && call != "Cancel")
        {
            cluster.check_folder()?;
        }
        if hello.is_node {
            return Ok(());
        }
        let hash = || token.map(|token| token.hash);
        check(hello.role, needed).inspect_err(|error| self.refused(hello.via, hash(), call, error))
    }

    /// Counts and logs a refusal.
    pub fn refused(&self, via: Via, token: Option<TokenHash>, call: &str, error: &Error) {
        self.telemetry.counters.denied_calls.one();
        self.clients.auth.refusals.add(via, token, call, error);
    }
}

/// Checks that a role includes another one.
pub fn check(role: Role, needed: Role) -> Result<()> {
    if role.includes(needed) {
        return Ok(());
    }
    let message = "the role of this client does not include this call: use a token with the role that is needed";
    Err(Error::new(ErrorKind::Denied, message).with("role", role).with("needed", needed))
}
