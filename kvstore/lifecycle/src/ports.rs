//! The traits through which the lifecycle reaches the raft log, the blocks and the clocks of its node.
//!
//! The same code must run in a server and in the deterministic simulation, so it cannot use a server's components
//! directly. Both implement these traits, which are called *ports*.

use std::ops::Bound;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_archive::{
    Archive, ArchiveSection, ArchivedNamespace, ArchivedObject, NameHash, Runtime, Scope, SessionCopy,
};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::reserved_names::{SYSTEM_PREFIX, is_private};
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{
    Observation, Session, SessionCommand, SessionId, SessionName, SessionOutcome, SessionTable, TokenBlock,
};
use kvkeep_core::{Digest, Error, ErrorKind, Handle, Key, MemberId, NamespaceId, PartMeta, Result, TenantId};
use parking_lot::RwLockReadGuard;

/// Number of sessions that are read under one lock.
const PAGE_SESSIONS: usize = 256;
/// Maximum number of sessions in one [`SessionCommand::Observe`].
const MAX_OBSERVATIONS: usize = 512;
/// The version of the commands for idle sessions.
const IDLE_VERSION: u32 = 4;

/// The replicated state of the cluster.
#[async_trait]
pub trait ClusterLog: Send + Sync {
    /// Returns the number of this node.
    fn member(&self) -> MemberId;
    /// Returns whether this node leads the raft group of the sessions.
    fn leads(&self) -> bool;
    /// Returns whether a node answers.
    fn answers(&self, member: MemberId) -> bool;
    /// Returns whether an operator has removed a node.
    fn is_removed(&self, member: MemberId) -> bool;
    /// Fails unless all nodes have this version of the commands.
    fn check_commands(&self, version: u32) -> Result<()>;
    /// Returns the sessions in the state of this node, which can lack the newest changes.
    fn table(&self) -> RwLockReadGuard<'_, SessionTable>;
    /// Waits until this node has applied all acknowledged changes of sessions.
    async fn barrier(&self) -> Result<()>;
    /// Changes the sessions.
    async fn change(&self, command: SessionCommand) -> Result<SessionOutcome>;
    /// Returns a namespace.
    fn namespace(&self, id: NamespaceId) -> Option<Arc<NamespaceRecord>>;
    /// Returns all namespaces.
    fn namespaces(&self) -> Vec<Arc<NamespaceRecord>>;
    /// Waits until this node has applied all acknowledged changes of namespaces.
    async fn namespace_barrier(&self) -> Result<()>;
    /// Creates a namespace and its tenant, unless they exist.
    async fn register(&self, namespace: ArchivedNamespace, weights_id: String) -> Result<Arc<NamespaceRecord>>;
    /// Removes a namespace with its keys from the cluster, if it belongs to this private session.
    async fn remove_if_private(&self, namespace: &NamespaceRecord, id: &SessionId) -> Result<()>;
    /// Returns the name of a tenant.
    fn tenant_name(&self, tenant: TenantId) -> String;
}

/// The space for durable blocks on one node.
#[derive(Default)]
pub struct DurableSpace {
    /// The size of the NVMe tier.
    pub capacity: u64,
    /// The NVMe tier accepts no more durable blocks.
    pub is_full: bool,
    /// The used and the available bytes of each tenant with a quota, and under `None` of all others together.
    pub shares: Vec<(Option<TenantId>, u64, u64)>,
}

/// The blocks and token ids in the cluster.
#[async_trait]
pub trait SessionBlocks: Send + Sync {
    /// Returns whether this node has a block.
    fn has(&self, digest: &Digest) -> bool;
    /// Returns whether this node stores a block durably.
    fn keeps(&self, digest: &Digest) -> bool;
    /// Returns the size of a block on this node.
    fn bytes(&self, digest: &Digest) -> u64;
    /// Returns the space for durable blocks, or `None` if this node has no NVMe tier.
    fn space(&self) -> Option<DurableSpace>;
    /// Returns the keys of those of these blocks that this node has.
    async fn keys(&self, handle: Handle, digests: &[Digest]) -> Vec<Option<Key>>;
    /// Reads all parts of a block, from another node if necessary. `None`: no lookup would find it, or it has a time to live, which
    /// only a durable session overrides.
    async fn read(
        &self,
        namespace: &NamespaceRecord,
        index: u32,
        digest: Digest,
        is_durable: bool,
    ) -> Result<Option<Vec<(PartMeta, Bytes)>>>;
    /// Returns how many of these blocks a lookup finds.
    async fn usable(&self, namespace: &NamespaceRecord, digests: &[Digest]) -> Result<u32>;
    /// Reads consecutive blocks of token ids. The error is `Unavailable` if no node that answers has one of them.
    async fn tokens(&self, tenant: TenantId, texts: &[TokenBlock]) -> Result<Vec<AppendedTokens>>;
    /// Appends blocks that this node has, and token ids, as a client would.
    async fn append(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        from_block: u64,
        keys: Vec<Bytes>,
        tokens: Option<AppendedTokens>,
    ) -> Result<()>;
    /// Loads the blocks of an object up to any damage, and returns their keys.
    async fn load(&self, namespace: &NamespaceRecord, object: &Arc<ArchivedObject>) -> Result<Vec<Bytes>>;
    /// Copies a block from the other replicas of a session, if one has it.
    async fn gather(&self, namespace: &NamespaceRecord, session: &Session, index: u32, digest: Digest);
    /// Returns whether every replica of a session has answered that it lacks a part of a block.
    async fn is_lost(&self, name: &SessionName, session: &Session, digest: Digest) -> Result<bool>;
    /// Removes the blocks of a deleted session from all caches, unless another session has them.
    async fn erase(&self, name: &SessionName, session: &Session) -> Result<()>;
    /// Removes these blocks of a deleted idle session from all caches, unless another session has them.
    async fn erase_idle(&self, namespace: &NamespaceRecord, uid: u64, digests: &[Digest]) -> Result<()>;
    /// Releases all durable blocks that no session needs.
    async fn collect_garbage(&self) -> Result<()>;
}

/// What the node counts or reacts to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleEvent {
    /// A session has left the cluster.
    Left,
    /// The blocks of a session have left the cluster, while its record stays.
    BlocksLeft,
    /// A session or its blocks have returned.
    Returned,
    /// A copy was reduced to its token ids.
    BlocksDropped,
    /// The regular listing has failed.
    ListingFailed,
    /// The scheduler has finished a periodic job, which happens at least twice a second.
    Tick,
}

/// The wall clocks and the tasks of the node. Times are in milliseconds since 1970.
pub trait NodeHost: Send + Sync {
    /// The present, with which the sessions are stamped too.
    fn steady_ms(&self) -> u64;
    /// The earliest of the times that may be right, as far as the node can tell.
    fn trusted_ms(&self) -> u64;
    /// Returns whether the node could compare its clock with that of its last run.
    fn has_clock_record(&self) -> bool;
    /// Runs a task until it ends or the node stops.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Reports an event.
    fn notice(&self, event: LifecycleEvent);
}

/// The ports together. They have no state of the lifecycle.
#[derive(Clone)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Ports {
    pub log: Arc<dyn ClusterLog>,
    pub blocks: Arc<dyn SessionBlocks>,
    pub host: Arc<dyn NodeHost>,
    pub archive: Arc<Archive>,
}

/// A session id in the cluster and in the archive.
#[derive(Clone)]
pub struct SessionPlace {
    /// Its namespace.
    pub namespace: Arc<NamespaceRecord>,
    /// Its name in the cluster.
    pub name: SessionName,
    /// Its folder in the archive.
    pub folder: Scope,
}

impl SessionPlace {
    /// Returns the place of another id in the same namespace.
    pub fn sibling(&self, id: SessionId) -> Self {
        let folder = Scope { session: Some(NameHash::of_session(&id)), ..self.folder };
        Self {
            namespace: Arc::clone(&self.namespace),
            name: SessionName { namespace: self.name.namespace, id },
            folder,
        }
    }
}

impl Ports {
    pub(crate) fn runtime(&self) -> &Runtime {
        &self.archive.runtime
    }

    pub(crate) fn config(&self) -> &ArchiveSection {
        &self.archive.config
    }

    /// Returns a random uid.
    pub fn new_uid(&self) -> u64 {
        self.runtime().random().max(1)
    }

    /// Returns the folder of a namespace.
    pub fn folder_of(&self, namespace: &NamespaceRecord) -> Scope {
        let tenant = self.log.tenant_name(namespace.tenant);
        Scope { namespace: NameHash::of_namespace(&tenant, &namespace.name, namespace.fingerprint), session: None }
    }

    /// Returns the namespace with a folder, if the cluster has it.
    pub fn namespace_of(&self, folder: Scope) -> Option<Arc<NamespaceRecord>> {
        self.log.namespace(self.archive.namespace_id(folder.namespace)?)
    }

    /// Returns the place of a session.
    ///
    /// # Errors
    /// `UnknownNamespace`.
    pub fn place(&self, name: &SessionName) -> Result<SessionPlace> {
        let removed = || Error::new(ErrorKind::UnknownNamespace, "the namespace of the session was removed");
        let namespace = self.log.namespace(name.namespace).ok_or_else(removed)?;
        let folder = Scope { session: Some(NameHash::of_session(&name.id)), ..self.folder_of(&namespace) };
        Ok(SessionPlace { namespace, name: name.clone(), folder })
    }

    /// Returns the name that the session of a copy has, if the cluster has its namespace.
    pub fn name_of(&self, copy: &SessionCopy) -> Option<SessionName> {
        Some(SessionName {
            namespace: self.archive.namespace_id(copy.last.name.copy.namespace)?,
            id: copy.session.id.clone(),
        })
    }

    /// Returns a session in the state of this node.
    pub fn stored(&self, name: &SessionName) -> Option<Arc<Session>> {
        self.log.table().get(name).cloned()
    }

    /// Returns a session with all acknowledged changes.
    pub(crate) async fn current(&self, name: &SessionName) -> Result<Option<Arc<Session>>> {
        self.log.barrier().await.map(|()| self.stored(name))
    }

    /// Returns the sessions from a name on, including internal ones, without holding up changes.
    pub(crate) fn walk(&self, mut from: Bound<SessionName>) -> impl Iterator<Item = (SessionName, Arc<Session>)> {
        let pages = std::iter::from_fn(move || {
            let table = self.log.table();
            let page: Vec<_> = table
                .from(from.clone())
                .take(PAGE_SESSIONS)
                .map(|(name, one)| (name.clone(), Arc::clone(one)))
                .collect();
            from = Bound::Excluded(page.last()?.0.clone());
            Some(page)
        });
        pages.flatten()
    }

    /// Returns the sessions of all clients.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (SessionName, Arc<Session>)> {
        self.walk(Bound::Unbounded).filter(|(name, _)| name.id.as_internal().is_none())
    }

    /// Returns whether this node uploads and repairs a session: it is its best replica that answers, or else the leader. If two nodes
    /// disagree about that for a moment, both do, which only costs bandwidth.
    pub(crate) fn is_in_charge_of(&self, session: &Session) -> bool {
        let mut replicas = session.complete_replicas().chain(session.replicas.iter().map(|replica| replica.node));
        replicas
            .find(|member| self.log.answers(*member))
            .map_or_else(|| self.log.leads(), |best| best == self.log.member())
    }

    /// Returns whether all nodes can apply the commands for idle sessions.
    pub(crate) fn has_idle_commands(&self) -> bool {
        let were_applied = self.log.table().last_departure() > 0;
        were_applied || self.log.check_commands(IDLE_VERSION).is_ok()
    }

    /// Records facts about sessions, unless a node is too old for that.
    pub(crate) async fn observe(&self, seen: Vec<(SessionName, Observation)>) -> Result<()> {
        for seen in seen.chunks(MAX_OBSERVATIONS).filter(|_| self.has_idle_commands()) {
            self.log.change(SessionCommand::Observe(seen.to_vec())).await?;
        }
        Ok(())
    }

    /// Fails if sessions have left for another archive than this one.
    pub async fn check_idle_mark(&self) -> Result<()> {
        let must_have_mark = self.log.table().depends_on_archive();
        if must_have_mark { self.archive.idle_mark.check().await } else { Ok(()) }
    }
}

/// Returns whether a namespace belongs neither to one private session nor to the server. Only then does the archive hold its prefixes, and
/// the records of its idle sessions.
pub fn is_shared(namespace: &NamespaceRecord) -> bool {
    !is_private(&namespace.name) && !namespace.name.starts_with(SYSTEM_PREFIX)
}
