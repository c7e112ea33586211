//! Connects [`kvkeep_lifecycle`] to a real node.
//!
//! That crate reaches the raft log, the blocks and the clocks only through traits, so that the simulation can replace
//! them. This module implements those traits for a server.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use kvkeep_archive::{ArchivedNamespace, ArchivedObject};
use kvkeep_cluster::sessions::LocalBlocks as _;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome, SessionTable, TokenBlock};
use kvkeep_core::{
    Digest, ErrorKind, Handle, Key, Lifetime, MemberId, NamespaceId, PartId, PartMeta, RequestId, RequestInfo, Result,
    Rule, TenantId,
};
use kvkeep_lifecycle::{ClusterLog, DurableSpace, LifecycleEvent, NodeHost, SessionBlocks};
use kvkeep_store::lookup::Lookup;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::RwLockReadGuard;
use tonic::async_trait;

use super::loads::Loads;
use crate::catalogue::Registry;
use crate::catalogue::namespaces::Namespaces;
use crate::cluster::{RemoteBlocks, room_for_sessions};
use crate::sessions::{AppendRequest, Sessions};
use crate::tasks::cut_short;
use crate::telemetry::counters::NodeCounters;

/// Implements the lifecycle's traits with the components of a server.
pub(super) struct NodePorts {
    pub blocks: Arc<BlockStore>,
    pub catalogue: Arc<Registry>,
    pub namespaces: Arc<Namespaces>,
    pub sessions: Arc<Sessions>,
    /// `None` without a cluster.
    pub remote: Option<Arc<RemoteBlocks>>,
    pub loads: Arc<Loads>,
    pub counters: Arc<NodeCounters>,
}

#[async_trait]
impl ClusterLog for NodePorts {
    fn member(&self) -> MemberId {
        self.sessions.group.member()
    }

    fn leads(&self) -> bool {
        self.sessions.group.consensus().leads()
    }

    fn answers(&self, member: MemberId) -> bool {
        member == self.member() || self.remote.as_ref().is_some_and(|remote| remote.cluster.answers(member))
    }

    fn is_removed(&self, member: MemberId) -> bool {
        self.catalogue.members().borrow().iter().any(|record| record.id == member && record.removed)
    }

    fn check_commands(&self, version: u32) -> Result<()> {
        self.remote.as_ref().map_or(Ok(()), |remote| remote.cluster.check_commands(version))
    }

    fn table(&self) -> RwLockReadGuard<'_, SessionTable> {
        self.sessions.group.stored()
    }

    async fn barrier(&self) -> Result<()> {
        self.sessions.group.consensus().barrier().await
    }

    async fn change(&self, command: SessionCommand) -> Result<SessionOutcome> {
        match command.without_condition() {
            SessionCommand::Erase { name, .. } | SessionCommand::Delete { name } if name.id.as_internal().is_none() => {
                self.sessions.remove(&name.clone(), command).await
            }
            SessionCommand::Replace { name, id, .. } if id.as_internal().is_none() => self
                .sessions
                .change_with_pins(&SessionName { namespace: name.namespace, id: id.clone() }, command)
                .await
                .map(|applied| applied.outcome),
            _ => self.sessions.group.change(&command).await,
        }
    }

    fn namespace(&self, id: NamespaceId) -> Option<Arc<NamespaceRecord>> {
        self.blocks.views.any(id)
    }

    fn namespaces(&self) -> Vec<Arc<NamespaceRecord>> {
        self.blocks.views.all()
    }

    async fn namespace_barrier(&self) -> Result<()> {
        self.catalogue.group().barrier().await
    }

    async fn register(&self, namespace: ArchivedNamespace, weights_id: String) -> Result<Arc<NamespaceRecord>> {
        let caller = Caller::node(self.namespaces.tenant(&namespace.tenant).await?);
        Ok(self.namespaces.register_namespace(caller, namespace.name, namespace.layout, weights_id).await?.namespace)
    }

    async fn remove_if_private(&self, namespace: &NamespaceRecord, id: &kvkeep_core::session::SessionId) -> Result<()> {
        let is_owner = crate::sessions::private::is_owner(&namespace.name, id);
        if is_owner { self.namespaces.remove(namespace.tenant, namespace.id).await } else { Ok(()) }
    }

    fn tenant_name(&self, tenant: TenantId) -> String {
        self.catalogue.tenant_name(tenant)
    }
}

fn parts_of(namespace: &NamespaceRecord, index: u32, digest: Digest) -> Vec<PartId> {
    namespace.layout.parts_at(index).map(|(group, rank)| PartId { digest, group, rank }).collect()
}

#[async_trait]
impl SessionBlocks for NodePorts {
    fn has(&self, digest: &Digest) -> bool {
        self.blocks.inventory.is_whole(digest)
    }

    fn keeps(&self, digest: &Digest) -> bool {
        self.sessions.replicas.keeps(digest)
    }

    fn bytes(&self, digest: &Digest) -> u64 {
        self.blocks.inventory.located(digest).iter().map(|part| u64::from(part.len)).sum()
    }

    fn space(&self) -> Option<DurableSpace> {
        let capacity = self.blocks.has_nvme().then_some(self.blocks.config.nvme.bytes.0)?;
        let is_full = room_for_sessions(&self.blocks) == 0;
        Some(DurableSpace { capacity, is_full, shares: self.blocks.quotas.durable_shares() })
    }

    async fn keys(&self, handle: Handle, digests: &[Digest]) -> Vec<Option<Key>> {
        self.blocks.inventory.keys_of(&digests.iter().map(|digest| (*digest, handle)).collect::<Vec<_>>()).await
    }

    async fn read(
        &self,
        namespace: &NamespaceRecord,
        index: u32,
        digest: Digest,
        is_durable: bool,
    ) -> Result<Option<Vec<(PartMeta, Bytes)>>> {
        if let Some(remote) = self.remote.as_ref().filter(|_| !self.has(&digest)) {
            for id in parts_of(namespace, index, digest) {
                remote.copy_part(Caller::node(namespace.tenant), namespace.handle(), id, None).await;
            }
        }
        let located = self.blocks.inventory.located(&digest);
        let mut parts = Vec::new();
        let lasts = |id| {
            self.blocks.inventory.promised(id).is_some_and(|known| known.promise.lifetime.ends_ms == Lifetime::NEVER)
        };
        if !self.has(&digest) || (!is_durable && !located.iter().all(|part| lasts(&part.id))) {
            return Ok(None);
        }
        for found in &located {
            match self.blocks.read_unnoticed(found.id).await? {
                Some((meta, bytes)) => parts.push((meta, Bytes::from_owner(bytes))),
                None if namespace.layout.group(found.id.group)?.rule == Rule::All => return Ok(None),
                // Parts of windows and states are evicted before their blocks.
                None => {}
            }
        }
        Ok(Some(parts).filter(|parts| !parts.is_empty()))
    }

    async fn usable(&self, namespace: &NamespaceRecord, digests: &[Digest]) -> Result<u32> {
        let blocks = Arc::clone(&self.blocks);
        let caller = Caller::node(namespace.tenant);
        let request_id = RequestId::default();
        let handle = namespace.handle();
        let digests = digests.to_vec();
        let lookup = Lookup { request_id, handle, digests, lease: None, promote: false, statuses: false };
        let found = tokio::task::spawn_blocking(move || blocks.lookup(caller, &RequestInfo::NONE, &lookup));
        Ok(found.await.map_err(|_| cut_short())??.outcome.prefix_blocks)
    }

    async fn tokens(&self, tenant: TenantId, texts: &[TokenBlock]) -> Result<Vec<AppendedTokens>> {
        self.sessions.tokens.all_tokens(tenant, texts).await
    }

    async fn append(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        from_block: u64,
        keys: Vec<Bytes>,
        tokens: Option<AppendedTokens>,
    ) -> Result<()> {
        let append = AppendRequest {
            name: name.clone(),
            handle: namespace.handle(),
            from_block,
            keys,
            tokens: Vec::from_iter(tokens),
            edit: None,
        };
        self.sessions.append_session(Caller::node(namespace.tenant), &append).await.map(drop)
    }

    async fn load(&self, namespace: &NamespaceRecord, object: &Arc<ArchivedObject>) -> Result<Vec<Bytes>> {
        let state = self.loads.load_object(Arc::clone(object), namespace.tenant, namespace.handle()).await;
        let blocks = state.index.iter().flat_map(|index| &index.blocks).take(state.blocks as usize);
        match state.result {
            Some(Err(error)) if error.kind() != ErrorKind::Corrupt => Err(error),
            _ => Ok(blocks.map(|block| Bytes::copy_from_slice(&block.key)).collect()),
        }
    }

    async fn gather(&self, namespace: &NamespaceRecord, session: &Session, index: u32, digest: Digest) {
        tokio::task::consume_budget().await;
        let Some(remote) = self.remote.as_ref().filter(|_| !self.has(&digest)) else { return };
        for source in self.sessions.replicas.sources(session).into_iter().filter(|_| !self.has(&digest)) {
            for id in parts_of(namespace, index, digest) {
                remote.copy_for_replica(namespace.tenant, namespace.handle(), id, source).await;
            }
        }
    }

    async fn is_lost(&self, name: &SessionName, session: &Session, digest: Digest) -> Result<bool> {
        let members: Vec<_> =
            session.replicas.iter().map(|replica| replica.node).filter(|member| !self.is_removed(*member)).collect();
        for (handle, blocks) in self.sessions.replicas.needed_parts(name, session).await? {
            let parts = blocks.into_iter().find(|(other, _)| *other == digest).map(|(_, parts)| parts);
            for part in parts.unwrap_or_default() {
                let is_lost = match &self.remote {
                    Some(remote) => remote.is_part_lost(session.tenant, handle, part, &members).await?,
                    None => !self.blocks.inventory.has_part(&part),
                };
                if is_lost {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn erase(&self, name: &SessionName, session: &Session) -> Result<()> {
        self.sessions.erasures.record_session(name, session).await
    }

    async fn erase_idle(&self, namespace: &NamespaceRecord, uid: u64, digests: &[Digest]) -> Result<()> {
        self.sessions.erasures.record(namespace.tenant, namespace.handle(), uid, digests).await
    }

    async fn collect_garbage(&self) -> Result<()> {
        // The first run spares the blocks that were appended since the one before.
        self.sessions.replicas.collect_garbage().await?;
        self.sessions.replicas.collect_garbage().await.map(drop)
    }
}

impl NodeHost for NodePorts {
    fn steady_ms(&self) -> u64 {
        self.blocks.clock.steady_unix_ms()
    }

    fn trusted_ms(&self) -> u64 {
        self.blocks.clock.trusted_unix_ms()
    }

    fn has_clock_record(&self) -> bool {
        self.blocks.clock.has_record()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.blocks.spawn(self.blocks.stopping().clone().run_until_cancelled_owned(task).map(drop));
    }

    fn notice(&self, event: LifecycleEvent) {
        match event {
            LifecycleEvent::Left => self.counters.sessions_left.one(),
            LifecycleEvent::BlocksLeft => self.counters.sessions_without_blocks.one(),
            LifecycleEvent::Returned => self.counters.sessions_returned.one(),
            LifecycleEvent::BlocksDropped => self.counters.archive_token_only_copies.one(),
            LifecycleEvent::ListingFailed => self.loads.pause(),
            LifecycleEvent::Tick => {
                let counters = &self.counters;
                let traffic = &self.loads.archive.bucket.traffic;
                for (counter, value) in [
                    (&counters.archive_requests, &traffic.requests),
                    (&counters.archive_failed_requests, &traffic.failed_requests),
                    (&counters.archive_written_bytes, &traffic.written_bytes),
                    (&counters.archive_read_bytes, &traffic.read_bytes),
                    (&counters.archive_damaged_objects, &traffic.damaged_objects),
                ] {
                    counter.add(value.load(Ordering::Relaxed) - counter.get());
                }
            }
        }
    }
}
