//! The requests of clients. Each request has one function here, for every protocol: it checks the message, calls a component and
//! returns the reply as a message of `kvkeep.v1`. The protocols are gRPC ([`crate::net::grpc`]) and the block protocol
//! ([`crate::net::block_protocol`]).
//!
//! This file has what the requests share: caller, deadline and limits. Then read [`hello`] -> [`roles`] (who can call what) ->
//! [`lookup`] (with leases and prefetch) -> [`get`] (measured by `load_meter`) -> [`put`] (reserve and commit), which belong to [`Api`].
//! `grants` ends the leases and reservations of a call whose reply does not reach its client, and `departure` delays a stop for
//! clients that fail over.
//!
//! | part | files |
//! |---|---|
//! | [`SessionApi`] | `sessions`, `append`, `save` (with `save_plan` and `save_port`), `restore`, `idle_sessions` |
//! | [`CatalogueApi`] | `namespaces`, `tenants`, `keys` (the last two with `tenant_data`) |
//! | [`ArchiveApi`] | `archive`, `archive_checks` |
//! | [`InspectApi`] | `inspect`, `readiness`, `gauges`, `fsck` |
//! | [`NodesApi`] | `nodes` |

mod append;
mod archive;
mod archive_checks;
pub mod call_meter;
pub(crate) mod clock_watch;
pub(crate) mod deadline;
pub(crate) mod departure;
mod fsck;
mod fsck_runs;
mod gauges;
pub mod get;
pub(crate) mod grants;
pub mod hello;
pub(crate) mod idle_sessions;
mod inspect;
mod keys;
pub(crate) mod list_turns;
mod load_meter;
pub mod lookup;
pub mod members;
pub mod namespaces;
mod nodes;
pub mod put;
pub(crate) mod readiness;
pub mod restore;
pub mod roles;
pub mod save;
mod save_plan;
mod save_port;
pub mod sessions;
mod tenant_data;
mod tenants;

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::{Digest, Error, ErrorKind, Handle, Key, NamespaceId, Result, Role};
use kvkeep_proto::v1;
use kvkeep_store::{BlockStore, Caller};
use kvkeep_wire::convert::{self, Context};
use tokio::time::Instant;

use crate::api::clock_watch::ClockWatch;
use crate::archive::ArchiveTier;
use crate::catalogue::Registry;
use crate::catalogue::namespaces::Namespaces;
use crate::clients::Clients;
use crate::clients::connection::{ClientHello, Via};
use crate::clients::memory::CallMemory;
use crate::cluster::ClusterMember;
use crate::config::Config;
use crate::config::limits::LimitsSection;
use crate::read::{ReadCall, ReadPath};
use crate::sessions::Sessions;
use crate::tasks::cut_short;
use crate::telemetry::Telemetry;
use crate::telemetry::traces::CallSpan;
use grants::last_replies::LastReplies;
use grants::{CallGrants, Grants};
use hello::Endpoints;

pub(crate) use archive::ArchiveApi;
pub(crate) use inspect::InspectApi;
pub(crate) use namespaces::CatalogueApi;
pub(crate) use nodes::NodesApi;
pub(crate) use sessions::SessionApi;

/// Caller and context of a request.
#[derive(Clone)]
pub struct ApiCall {
    /// The instance that called, and its tenant.
    pub caller: Caller,
    /// The rights of the client.
    pub role: Role,
    /// The client is another node of the cluster. It names blocks by their digests, and is answered from this node only.
    pub is_node: bool,
    /// As [`ClientHello::is_untied`].
    pub is_untied: bool,
    /// Where the client is.
    pub via: Via,
    /// The reply is useless to the client after this time.
    pub deadline: Instant,
    /// Request id, facts for the eviction policy, and the rest of the context.
    pub context: Context,
    /// The span of this call. `None`: this node sends no traces, or the caller does not record one.
    pub span: Option<CallSpan>,
    /// Work that outlasts the call must keep a clone of this.
    pub memory: CallMemory,
    /// The leases and reservations that it takes. They end with the call, unless its protocol confirms them.
    pub grants: Arc<CallGrants>,
}

impl ApiCall {
    /// Returns what the read path needs of the call.
    pub(crate) fn read(&self) -> ReadCall<'_> {
        let Self { caller, is_node, deadline, ref context, span, .. } = *self;
        ReadCall { caller, is_node, deadline, context, span }
    }

    /// The namespace to which a request is limited; `None`: all namespaces of the tenant.
    pub(crate) fn namespace_filter(
        &self,
        blocks: &BlockStore,
        handle: Option<v1::Handle>,
    ) -> Result<Option<NamespaceId>> {
        let Some(handle) = handle.filter(|h| h.namespace_id != 0) else { return Ok(None) };
        let handle = convert::handle_from_proto(Some(handle))?;
        blocks.namespace_of(self.caller, handle)?;
        Ok(Some(handle.namespace))
    }
}

/// Admits clients and serves their requests about blocks. Each other kind of request has a part of its own.
pub(crate) struct Api {
    pub config: Arc<Config>,
    pub blocks: Arc<BlockStore>,
    pub clients: Arc<Clients>,
    pub telemetry: Arc<Telemetry>,
    pub catalogue: Arc<Registry>,
    pub namespaces: Arc<Namespaces>,
    /// `None`: this node has no cluster.
    pub cluster: Option<Arc<ClusterMember>>,
    pub sessions: Arc<Sessions>,
    /// `None`: the configuration has no archive.
    pub archive: Option<Arc<ArchiveTier>>,
    pub reads: Arc<ReadPath>,
    pub grants: Arc<Grants>,
    pub last_replies: Arc<LastReplies>,
    /// The endpoints of the block protocol. Set when the listeners are bound.
    pub endpoints: OnceLock<Endpoints>,
    pub session_api: SessionApi,
    pub catalogue_api: CatalogueApi,
    pub archive_api: ArchiveApi,
    pub nodes_api: NodesApi,
    pub members_api: Arc<members::MembersApi>,
    pub inspect_api: Arc<InspectApi>,
    pub clock_watch: Arc<ClockWatch>,
    pub mobile_clients: departure::MobileClients,
}

/// The keys of one call, after their check.
pub(crate) struct KeyBatch {
    pub(crate) handle: Handle,
    /// Whether the handle has the current weights version of its namespace.
    pub(crate) current: bool,
    pub(crate) digests: Vec<Digest>,
}

impl Api {
    /// Checks the context of a call, and sets the clock of the eviction policy if the context has a time for it.
    pub fn call(&self, hello: &ClientHello, ctx: Option<v1::CallContext>) -> Result<ApiCall> {
        let mut context = convert::context_from_proto(ctx)?;
        // A hint counts for the instance that gave it, as long as the instance exists.
        let [a, b, c, d, e, f, g, h, ..] = hello.instance.0;
        context.info.client = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        if let Some(now) = context.policy_clock {
            self.blocks.clock.tell(now.0);
        }
        self.telemetry.counters.late_lookups.add(u64::from(context.late_lookups));
        let span = self.telemetry.traces.as_ref().and_then(|_| CallSpan::of(&context.traceparent));
        if let Some(span) = span {
            // Calls to other nodes are a part of this one.
            context.traceparent = span.traceparent();
        }
        let limits = &self.config.limits;
        let max = Duration::from_millis(u64::from(limits.max_deadline_ms));
        let default = Duration::from_millis(u64::from(limits.default_deadline_ms));
        let deadline = Instant::now() + context.deadline.unwrap_or(default).min(max);
        let caller = Caller { instance: hello.instance, tenant: hello.tenant };
        let ClientHello { role, is_node, is_untied, via, .. } = *hello;
        if is_untied {
            self.mobile_clients.note();
        }
        Ok(ApiCall {
            caller,
            role,
            is_node,
            is_untied,
            via,
            deadline,
            context,
            span,
            grants: self.grants.begin(),
            memory: CallMemory::default(),
        })
    }

    /// Checks the handle and the keys of a call.
    pub(crate) fn batch(&self, call: &ApiCall, handle: Option<v1::Handle>, keys: &[Bytes]) -> Result<KeyBatch> {
        self.config.limits.keys_within(keys.len())?;
        self.prompt(call, handle, keys)
    }

    /// Checks the handle and the keys of a call that names a whole prompt.
    fn prompt(&self, call: &ApiCall, handle: Option<v1::Handle>, keys: &[Bytes]) -> Result<KeyBatch> {
        within("limits.max_prompt_keys", keys.len(), self.config.limits.longest_prompt())?;
        check_keys(keys)?;
        let handle = convert::handle_from_proto(handle)?;
        let (_, current) = self.blocks.namespace_of(call.caller, handle)?;
        let digests = self.blocks.digests(call.caller, handle, keys.iter().map(|k| &k[..]));
        Ok(KeyBatch { handle, current, digests })
    }
}

impl LimitsSection {
    fn keys_within(&self, count: usize) -> Result<()> {
        within("limits.max_batch_keys", count, self.max_batch_keys)
    }

    /// A prompt can be at least as long as any other batch.
    fn longest_prompt(&self) -> u32 {
        self.max_prompt_keys.max(self.max_batch_keys)
    }

    /// Returns the end of the time that a call for operators names. 0: the default deadline.
    fn end_of_wait(&self, call: &ApiCall, wait_ms: u32) -> Instant {
        let wait = Duration::from_millis(wait_ms.min(self.max_deadline_ms).into());
        if wait_ms == 0 { call.deadline } else { Instant::now() + wait }
    }

    fn lease_term(&self, ttl_ms: u32) -> Duration {
        let ms = if ttl_ms == 0 { self.default_lease_ttl_ms } else { ttl_ms.min(self.max_lease_ttl_ms) };
        Duration::from_millis(u64::from(ms))
    }
}

/// Runs a change to its end, even if the caller goes away: a change that is half done helps nobody.
async fn finish<T: Send + 'static>(
    call: &ApiCall,
    late: &'static str,
    change: impl Future<Output = T> + Send + 'static,
) -> Result<T> {
    let mut change = Box::pin(change);
    // Most changes wait for nothing. A task for them would wake up another thread.
    if let Poll::Ready(changed) = futures_util::poll!(&mut change) {
        return Ok(changed);
    }
    let memory = call.memory.clone();
    let change = async move {
        let _memory = memory;
        change.await
    };
    let changing = tokio::time::timeout_at(call.deadline, crate::tasks::spawn(change));
    changing.await.map_err(|_| Error::new(ErrorKind::Late, late))?.map_err(|_| cut_short())
}

/// Does work with the archive that a repeated call continues.
async fn continued<T>(until: Instant, work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| {
        Error::new(ErrorKind::Late, "the archive is large, slow or unreachable: repeat the call, or allow it more time")
    };
    tokio::time::timeout_at(until, work).await.map_err(late)?
}

/// Refuses a batch that exceeds a limit.
pub(crate) fn within(limit: &'static str, count: usize, max: u32) -> Result<()> {
    if count <= max as usize {
        return Ok(());
    }
    Err(Error::new(ErrorKind::TooLarge, "the batch is over this server's limit; split it")
        .with("limit", limit)
        .with("max", max)
        .with("asked", count))
}

/// The number of entries in one page of a reply; `asked` is 0 if the client names none.
pub(crate) fn page_size(asked: u32, default: u32, max: u32) -> usize {
    if asked == 0 { default as usize } else { asked.min(max) as usize }
}

fn unknown_page() -> Error {
    Error::new(ErrorKind::InvalidArgument, "the page token is not one of this server's")
}

/// Reads digests of 16 bytes each, as other nodes send them.
pub(crate) fn digests_from_proto(bytes: &[u8]) -> Result<Vec<Digest>> {
    let (digests, rest) = bytes.as_chunks::<16>();
    if !rest.is_empty() {
        return Err(Error::new(ErrorKind::InvalidArgument, "a digest has 16 bytes").with("bytes", bytes.len()));
    }
    digests.iter().map(|digest| Digest::from_slice(digest)).collect()
}

fn check_keys(keys: &[Bytes]) -> Result<()> {
    keys.iter().try_for_each(|k| match k.len() {
        1..=kvkeep_core::ids::MAX_KEY_BYTES => Ok(()),
        // This always fails, and its error names the length.
        _ => Key::new(k).map(|_| ()),
    })
}

/// Refuses a name with control characters, such as line breaks: they could forge lines of the log, or of the output of `kvkeepctl`.
pub(crate) fn check_printable<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<()> {
    match names.into_iter().find(|name| name.chars().any(char::is_control)) {
        None => Ok(()),
        Some(name) => Err(Error::new(ErrorKind::InvalidArgument, "a name must not have control characters")
            .with("name", name.escape_default())),
    }
}

pub(crate) fn narrow<T: TryFrom<u32>>(field: &'static str, n: u32) -> Result<T> {
    T::try_from(n).map_err(|_| {
        Error::new(ErrorKind::InvalidArgument, "a number is out of range").with("field", field).with("value", n)
    })
}
