//! The blocks, sessions and other nodes of this one, as the steps of `kvkeep_cluster::sessions` use them.
//!
//! ```text
//! node of the client ── the parts of an append ──> the other replicas: they protect the parts from their garbage collection,
//!                    <── their acknowledgements ──  read those that they do not have, and write them to NVMe
//! ```

use std::collections::HashSet;
use std::future::Future;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_cluster::NodeStatus;
use kvkeep_cluster::Patience;
use kvkeep_cluster::sessions::repair::{complete_replicas, place_replicas};
use kvkeep_cluster::sessions::replica::{complete_replica, push_replica, sources, store_replica};
use kvkeep_cluster::sessions::{
    BlockParts, GcState, LocalBlocks, Members, NamedSessions, NotStored, OtherNodes, PartList, ReplicaNode, SessionLog,
};
use kvkeep_core::directory::PartDurability;
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Handle, MemberId, PartId, Promise, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_rate::RateBudget;
use kvkeep_store::get::Fetched;
use kvkeep_store::{BlockStore, Caller};

use super::edits;
use super::erasures::Erasures;
use super::group::SessionGroup;
use super::removed_blocks::RemovedBlocks;
use super::token_blocks::{TokenStore, part_of};
use super::unexpected_outcome;
use crate::catalogue::Registry;
use crate::cluster::{Cluster, RemoteBlocks, parts_from_proto, room_for_sessions, session_from_proto};
use crate::config::{ClusterSection, Config};
use crate::tasks::spawn_walk;
use crate::telemetry::counters::NodeCounters;

/// A smaller step of a repair, such as the token ids of a session, does not give way to gets.
const GIVE_WAY_BYTES: u64 = 1 << 20;

/// The durable blocks of sessions: on this node, and their copies on others.
pub struct Replicas {
    pub(super) blocks: Arc<BlockStore>,
    pub(super) counters: Arc<NodeCounters>,
    pub(super) gc: GcState,
    pub(super) erasures: Arc<Erasures>,
    pub(crate) removed_blocks: Arc<RemovedBlocks>,
    group: SessionGroup,
    catalogue: Arc<Registry>,
    tokens: Arc<TokenStore>,
    /// `None`: this node has no cluster.
    pub(super) remote: Option<Arc<RemoteBlocks>>,
    config: ClusterSection,
    /// Limits the speed at which this node copies blocks that it has missed. `None`: only its drives do.
    repair_budget: Option<RateBudget>,
    /// The bytes that a repair has under way, which are as many as keep the drives busy during a get.
    repair_ahead_bytes: u64,
    /// Number of calls that have removed durable blocks.
    removals: AtomicU64,
    /// How often this node has begun to remove the blocks of deleted sessions.
    pub(super) erasings: AtomicU64,
}

impl Replicas {
    pub(super) fn new(
        config: &Config,
        group: &SessionGroup,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        tokens: &Arc<TokenStore>,
        remote: Option<&Arc<RemoteBlocks>>,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let repair_limit = config.cluster.repair_bytes_per_s.filter(|bytes| bytes.0 > 0);
        Arc::new(Self {
            blocks: Arc::clone(blocks),
            counters: Arc::clone(counters),
            gc: GcState::default(),
            erasures: Erasures::new(group, blocks, config.sessions.gc_interval_ms),
            removed_blocks: RemovedBlocks::new(group, blocks),
            group: group.clone(),
            catalogue: Arc::clone(catalogue),
            tokens: Arc::clone(tokens),
            remote: remote.cloned(),
            config: config.cluster.clone(),
            repair_budget: repair_limit.map(|bytes| RateBudget::new(bytes.0)),
            repair_ahead_bytes: config.limits.get_read_ahead_bytes.0,
            removals: AtomicU64::new(0),
            erasings: AtomicU64::new(0),
        })
    }

    /// Starts to complete the replicas of this node, and in a cluster to replace lost ones.
    pub(super) fn start(self: &Arc<Self>) {
        self.blocks.spawn(complete_replicas(Arc::clone(self)));
        self.blocks.spawn(Arc::clone(&self.removed_blocks).delete_unneeded());
        if self.remote.is_some() {
            self.blocks.spawn(place_replicas(Arc::clone(self)));
        }
    }

    /// Whether this node, or another member of its cluster, has an NVMe tier for sessions.
    pub(crate) fn has_disks(&self) -> bool {
        self.blocks.has_nvme() || self.members().with_disks().next().is_some()
    }

    /// Removes blocks from this node, although sessions may need them. Returns how many were stored, and how many were not.
    pub(crate) async fn remove_blocks(self: &Arc<Self>, digests: &[Digest]) -> (u32, u32) {
        let (replicas, digests) = (Arc::clone(self), digests.to_vec());
        let removing = crate::tasks::spawn(async move {
            let durable: HashSet<_> = digests.iter().copied().filter(|digest| replicas.keeps(digest)).collect();
            if let Err(error) = replicas.removed_blocks.record(durable).await {
                tracing::warn!(%error, "cannot record a removal of durable blocks, so their sessions will count as lost");
            }
            let is_durable = digests.iter().any(|digest| replicas.keeps(digest));
            let counts = replicas.blocks.remove(&digests).await;
            replicas.removals.fetch_add(is_durable.into(), Ordering::Release);
            counts
        });
        // Only the end of the process can interrupt it.
        removing.await.unwrap_or_default()
    }

    fn others(&self) -> Result<&Arc<Cluster>, NotStored> {
        self.remote.as_ref().map(|remote| &remote.cluster).ok_or(NotStored::Silent)
    }

    /// Stores parts, or a whole session, for an append on another node, and acknowledges them.
    ///
    /// # Errors
    /// `Unavailable` if a part cannot be read from the other node; errors of making it durable.
    pub(crate) async fn store_replica(
        self: &Arc<Self>,
        tenant: TenantId,
        request: v1::ReplicateRequest,
    ) -> Result<v1::ReplicateReply> {
        if let Some(session) = &request.session {
            // This node may not have applied the registration of the namespace yet.
            self.catalogue.group().barrier().await?;
            complete_replica(self, &session_from_proto(session)?, session.uid).await?;
            return Ok(v1::ReplicateReply { complete: true, ..Default::default() });
        }
        let parts = request.parts.iter().map(parts_from_proto).collect::<Result<Vec<PartList>>>()?;
        // This node may not have applied the registration of a namespace yet.
        if !parts.iter().all(|list| self.blocks.views.is_current(list.handle)) {
            self.catalogue.group().barrier().await?;
        }
        let gc_epoch = store_replica(self, tenant, MemberId(request.source), &parts).await?;
        Ok(v1::ReplicateReply { gc_epoch, complete: false })
    }

    /// Whether a part is durable on this node as long as a session refers to its block.
    fn keeps_part(&self, id: &PartId) -> bool {
        self.blocks
            .inventory
            .durability(&id.digest)
            .is_some_and(|mut parts| parts.any(|part| part.id == *id && part.lasts))
    }

    /// The other nodes that may have the durable blocks of a session and send heartbeats. Those with all blocks come first.
    pub(crate) fn sources(&self, session: &Session) -> Vec<MemberId> {
        sources(self, session)
    }
}

impl SessionLog for Replicas {
    fn member(&self) -> MemberId {
        self.group.member()
    }

    async fn change(&self, command: &SessionCommand) -> Result<SessionOutcome> {
        if let SessionCommand::Report { complete, .. } = command {
            self.counters.completed_replicas.add(complete.len() as u64);
        }
        self.group.change(command).await
    }

    async fn next_gc_epoch(&self) -> Result<u64> {
        let begin = SessionCommand::BeginGc { node: self.member() };
        // Without a majority, this could delay the stop of the node for seconds.
        let begun = self.blocks.stopping().run_until_cancelled(self.group.change(&begin)).await;
        let stopping = || Error::new(ErrorKind::Unavailable, "this node is stopping");
        match begun.ok_or_else(stopping)?? {
            SessionOutcome::GcEpoch(epoch) => Ok(epoch),
            _ => Err(unexpected_outcome()),
        }
    }

    fn gc_epoch(&self) -> u64 {
        self.group.stored().gc_epoch(self.member())
    }

    async fn current(&self, name: &SessionName) -> Result<Option<Arc<Session>>> {
        self.group.get(name).await
    }

    async fn own_sessions(&self) -> Result<NamedSessions> {
        self.group.of_replica(self.member()).await
    }

    fn incomplete(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        self.group.incomplete(from)
    }

    fn stored_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        self.group.stored_page(from)
    }

    fn led_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        self.group.led_page(from)
    }
}

impl LocalBlocks for Replicas {
    fn gc_state(&self) -> &GcState {
        &self.gc
    }

    fn losses(&self) -> u64 {
        self.blocks.counters.corrupt_copies.get() + self.removals.load(Ordering::Acquire)
    }

    fn begin_gc(&self) {
        self.blocks.retention.begin_gc();
    }

    fn end_gc(&self) {
        // The lock of the directory ends before the protected blocks are dropped.
        self.blocks.retention.end_gc();
    }

    fn protect(&self, digests: &[Digest]) {
        self.blocks.retention.protect(digests);
    }

    async fn unnamed(self: &Arc<Self>, sessions: NamedSessions) -> Vec<Digest> {
        self.find_unnamed(sessions).await.unnamed.into_iter().map(|(digest, ..)| digest).collect()
    }

    async fn release(self: &Arc<Self>, digest: &Digest) -> bool {
        self.blocks.promises.unkeep(digest).await
    }

    fn durability(&self, digests: &[Digest], parts: &mut Vec<PartDurability>) -> Result<(), usize> {
        for (index, found) in self.blocks.inventory.durabilities(digests).into_iter().enumerate() {
            parts.extend(found.ok_or(index)?);
        }
        Ok(())
    }

    fn keeps(&self, digest: &Digest) -> bool {
        self.blocks.inventory.is_whole_with(digest, |part| part.lasts)
    }

    async fn make_durable(self: &Arc<Self>, handle: Handle, id: PartId) -> Result<()> {
        self.blocks.nvme_writer.make_durable(handle, id, Promise::SESSION).await
    }

    async fn copy_durable(
        self: &Arc<Self>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
        source: MemberId,
    ) -> Result<u64> {
        if self.keeps_part(&id) {
            return Ok(0);
        }
        let copy = || async move {
            self.protect(&[id.digest]);
            // The copy stays in memory until it is durable.
            let copied = match &self.remote {
                Some(remote) => remote.copy_for_replica(tenant, handle, id, source).await,
                None => None,
            };
            if copied.is_none() && !self.blocks.inventory.has_part(&id) {
                return Err(Error::new(ErrorKind::Unavailable, "the other node does not have the part any more")
                    .with("node", source));
            }
            self.blocks.nvme_writer.make_durable(handle, id, Promise::SESSION).await?;
            Ok(if let Some(Fetched::Hit { range, .. }) = copied { range.len() as u64 } else { 0 })
        };
        let erasings = self.erasings.load(Ordering::Acquire);
        match copy().await {
            // No session names the copy yet, so it may have been taken for that of a deleted one.
            Err(_) if self.erasings.load(Ordering::Acquire) != erasings => copy().await,
            copied => copied,
        }
    }

    fn needs_blocks(&self, name: &SessionName, session: &Session) -> bool {
        session.durability == Durability::Durable && self.blocks.views.is_current(session.handle(name.namespace))
    }

    async fn needed_parts(
        self: &Arc<Self>,
        name: &SessionName,
        session: &Session,
    ) -> Result<Vec<(Handle, Vec<BlockParts>)>> {
        let text = self.tokens.text_handle(Caller::node(session.tenant)).await?;
        let mut needed =
            vec![(text, session.token_blocks.iter().map(|t| (t.digest, vec![part_of(t.digest)])).collect())];
        if self.needs_blocks(name, session) {
            let layout = &self.blocks.views.get(session.tenant, name.namespace)?.layout;
            let parts = |(index, digest)| {
                (digest, layout.parts_at(index).map(|(group, rank)| PartId { digest, group, rank }).collect())
            };
            needed.push((session.handle(name.namespace), (0..).zip(session.manifest.iter()).map(parts).collect()));
        }
        Ok(needed)
    }

    fn parts_at_end(&self, name: &SessionName, session: &Session, blocks: u64) -> Vec<PartId> {
        let namespace = self.blocks.views.any(name.namespace).filter(|_| self.needs_blocks(name, session));
        let id = |(index, group, rank)| Some(PartId { digest: session.manifest.from(index).next()?, group, rank });
        namespace.iter().flat_map(|namespace| namespace.layout.parts_at_end(blocks)).filter_map(id).collect()
    }

    async fn search<T: Default + Send + 'static>(
        self: &Arc<Self>,
        search: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        spawn_walk(self, search).await
    }
}

impl OtherNodes for Replicas {
    fn wanted_copies(&self) -> usize {
        self.remote.as_ref().map_or(1, |_| self.config.copies as usize)
    }

    fn accepts_fewer_copies(&self) -> bool {
        self.config.accept_fewer_copies
    }

    fn has_conditions(&self) -> bool {
        edits::are_enabled(&self.group, self.others().ok())
    }

    fn replace_after(&self) -> Duration {
        Duration::from_millis(self.config.replace_after_ms)
    }

    fn members(&self) -> Members {
        match self.others() {
            Ok(cluster) => cluster.members(&self.catalogue.members().borrow()),
            Err(_) => {
                let (free_bytes, no_disk) = (room_for_sessions(&self.blocks), !self.blocks.has_nvme());
                let status = NodeStatus { free_bytes, no_disk, checked: true, ..NodeStatus::default() };
                Members(vec![ReplicaNode::own(self.member(), false, status)])
            }
        }
    }

    fn set_verified(&self) {
        if let Ok(cluster) = self.others() {
            cluster.set_checked();
        }
    }

    async fn replicate(
        &self,
        node: MemberId,
        tenant: TenantId,
        parts: &[PartList],
        patience: Patience,
    ) -> Result<u64, NotStored> {
        self.others()?.replicate(node, tenant, parts, patience).await
    }

    async fn complete(
        self: &Arc<Self>,
        node: MemberId,
        name: &SessionName,
        session: &Session,
        patience: Patience,
    ) -> Result<(), NotStored> {
        match self.others()?.complete(node, name, session, patience).await? {
            true => Ok(()),
            // A node of release 0.2 does not know this request.
            false => push_replica(self, node, name, session.uid).await,
        }
    }

    fn repair_width(&self, handle: Handle) -> usize {
        let Some(namespace) = self.blocks.views.any(handle.namespace) else { return 1 };
        let block_bytes = namespace.layout.bytes_per_token() * f64::from(namespace.layout.tokens_per_block);
        ((self.repair_ahead_bytes as f64 / block_bytes) as usize).clamp(1, kvkeep_store::SLICE_KEYS)
    }

    async fn repair(&self, copy: impl Future<Output = (u64, Result<()>)> + Send) -> Result<()> {
        let began = tokio::time::Instant::now();
        let (copied, result) = copy.await;
        if copied > 0 {
            self.counters.repaired_bytes.add(copied);
            if let Some(budget) = &self.repair_budget {
                budget.spend_since(began, copied).await;
            }
        }
        if copied >= GIVE_WAY_BYTES {
            self.blocks.gets.give_way().await;
        }
        result
    }

    async fn pause(&self, time: Duration) -> bool {
        self.blocks.stopping().run_until_cancelled(tokio::time::sleep(time)).await.is_some()
    }
}
