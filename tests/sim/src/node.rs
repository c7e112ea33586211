//! One node: the product's raft engine, state machine, directory and steps, over a simulated network and disk.

use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use kvkeep_cluster::Patience;
use kvkeep_cluster::sessions::append::{NewBlocks, append};
use kvkeep_cluster::sessions::gc::{GcState, collect_garbage, for_needed_blocks};
use kvkeep_cluster::sessions::losses::report_missing;
use kvkeep_cluster::sessions::repair::{complete_replicas, place_replicas};
use kvkeep_cluster::sessions::replica::{complete_replica, store_replica};
use kvkeep_cluster::sessions::{
    BlockParts, LocalBlocks, Members, NamedSessions, NotStored, OtherNodes, PartList, SessionLog,
};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::{Marks, PartDurability};
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome, SessionTable, TokenBlock};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Handle, MemberId, PartId, Result, TenantId};
use kvkeep_lifecycle::Lifecycle;
use kvkeep_raft::settings::ELECTION_TICKS;
use kvkeep_raft::{GroupHandle, Journal, MultiRaft, NodeId, RaftGroupId, RaftSettings};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::admin::SimMembership;
use crate::consensus::{Machine, Signal, SimGroup, Transport};
use crate::disk::{Blocks, Disk, HANDLE, part};
use crate::kubernetes::Server;
use crate::machine::{AppliedChange, SessionMachine};
use crate::network::Cluster;
use crate::peers::Peers;
use crate::ports::{SimMachine, namespace, wall_clock_ms};
use crate::promises::COPIES;
use crate::world::ProcessId;
use crate::{Bug, kubernetes};

/// The raft group of the sessions.
pub const GROUP: RaftGroupId = RaftGroupId::ZERO;
const TICK_MS: u64 = 100;
/// As in `kvstore/node/src/cluster/replicas.rs`.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The product waits for 10 minutes.
const REPLACE_AFTER: Duration = Duration::from_secs(6);
/// So few entries that nodes often need a snapshot.
const MAX_LOG_ENTRIES: u64 = 60;

/// A raft number as a member of the cluster, and back.
pub fn raft_node(node: MemberId) -> NodeId {
    NodeId::new(node.0).expect("members are counted from 1")
}

/// What a node runs on.
#[derive(Clone)]
pub struct Host {
    pub process: ProcessId,
    pub member: MemberId,
    pub disk: Arc<Disk>,
    /// On Kubernetes, the rest of its process.
    pub server: Option<Arc<Server>>,
}

/// A node from its start to its crash.
pub struct SimNode {
    /// Its number.
    pub member: MemberId,
    pub host: Host,
    /// The cluster.
    pub cluster: Arc<Cluster>,
    /// Its blocks.
    pub blocks: Blocks,
    /// What it knows about the other nodes.
    pub peers: Arc<Peers>,
    /// Its catalogue, if the cluster has an admin.
    pub membership: Option<Arc<SimMembership>>,
    group: SimGroup,
    sessions: Arc<RwLock<SessionTable>>,
    gc: GcState,
    namespace: Arc<NamespaceRecord>,
    /// Its scheduler keeps it until the node crashes.
    lifecycle: OnceLock<Weak<Lifecycle>>,
    raft_events: Arc<Signal>,
    /// Only for the bugs `unprotected-acks`, `unprotected-checks` and `old-list`.
    repairs: Mutex<u32>,
    old_list: Mutex<Option<NamedSessions>>,
}

impl SimNode {
    /// Starts a node with what is on its disk.
    pub fn start(cluster: &Arc<Cluster>, member: MemberId) {
        Self::start_on(
            cluster,
            Host { process: member, member, disk: Arc::clone(&cluster.disks[&member]), server: None },
        );
    }

    /// The same on any host.
    pub fn start_on(cluster: &Arc<Cluster>, host: Host) -> Arc<Self> {
        let Host { process, member, disk, server } = host.clone();
        let world = Arc::clone(&cluster.world);
        let journal = Journal::open(disk.log.clone(), raft_node(member)).expect("the raft log can be opened");
        let journal = Arc::new(journal);
        // The clocks of the nodes differ.
        let (clock, ahead_ms) = (Arc::clone(&world), clock_error_ms(member));
        let stamp = move || match &server {
            Some(server) => server.clock.times().stamp_ms,
            None => wall_clock_ms(&clock, ahead_ms),
        };
        let settings = RaftSettings {
            tick: Duration::from_millis(TICK_MS),
            election_ticks: ELECTION_TICKS + 1,
            max_log_entries: MAX_LOG_ENTRIES,
            ..RaftSettings::new(raft_node(member), Arc::new(stamp))
        };
        let transport = Arc::new(Transport { cluster: Arc::clone(cluster), host: host.clone() });
        let mut engine = MultiRaft::new(Arc::clone(&journal), settings, transport);
        let sessions = Arc::new(RwLock::new(SessionTable::default()));
        let machine = Machine {
            inner: SessionMachine::new(Arc::clone(&sessions)),
            sessions: Arc::clone(&sessions),
            cluster: Arc::clone(cluster),
            member,
        };
        let handle = engine.open(GROUP, Box::new(machine)).expect("the group can be opened");
        let raft_events = Arc::<Signal>::default();
        let group = SimGroup { handle, events: Arc::clone(&raft_events), world: Arc::clone(&world) };
        let peers = Peers::start(cluster, &host);
        let membership =
            cluster.roster.is_some().then(|| SimMembership::start(cluster, &mut engine, &group, &sessions, &peers));
        let node = Arc::new(Self {
            member,
            host,
            cluster: Arc::clone(cluster),
            blocks: Blocks::open(Arc::clone(&world), disk),
            group,
            sessions,
            gc: GcState::default(),
            namespace: namespace(HANDLE.namespace),
            lifecycle: OnceLock::new(),
            peers,
            membership,
            raft_events,
            repairs: Mutex::default(),
            old_list: Mutex::default(),
        });
        if let Some(archive) = &cluster.archive {
            node.lifecycle.get_or_init(|| Arc::downgrade(&archive.start(node.clone())));
        }
        cluster.nodes.lock().insert(process, Arc::clone(&node));
        let started = Arc::clone(&node);
        world.spawn(Some(process), Arc::clone(&node).run_raft(engine, journal));
        world.spawn(Some(process), async move {
            // A new member waits for its first state.
            let world = &node.cluster.world;
            while node.raft().applied() == 0 || node.membership.as_ref().is_some_and(|m| !m.is_open()) {
                world.sleep(Duration::from_millis(10)).await;
            }
            world.spawn(Some(process), complete_replicas(Arc::clone(&node)));
            world.spawn(Some(process), place_replicas(Arc::clone(&node)));
            world.spawn(Some(process), Arc::clone(&node).collect_garbage());
        });
        started
    }

    /// Returns its lifecycle and the deadline for a call, if the cluster has an archive.
    pub fn lifecycle(&self) -> Option<(Arc<Lifecycle>, std::time::Instant)> {
        Some((self.lifecycle.get()?.upgrade()?, self.cluster.archive.as_ref()?.deadline()))
    }

    /// The raft group.
    pub fn raft(&self) -> &GroupHandle {
        &self.group.handle
    }

    /// Runs the raft engine. Several turns can wait for the disk.
    async fn run_raft(self: Arc<Self>, mut engine: MultiRaft, journal: Arc<Journal>) {
        let world = &self.cluster.world;
        let mut next_tick = world.now();
        let mut writes = Vec::new();
        let mut written_at = Duration::MAX;
        loop {
            let wait = next_tick.min(written_at).saturating_sub(world.now());
            world.timeout(wait, self.raft_events.wait()).await;
            engine.take_in();
            if world.now() >= next_tick {
                engine.tick();
                // The time between ticks differs, because raft must not draw random numbers.
                next_tick = world.now() + world.random_ms(TICK_MS / 2, 2 * TICK_MS);
            }
            if world.now() >= written_at {
                let done = journal.persist(std::mem::take(&mut writes)).expect("the log is in memory");
                engine.persisted(done);
                written_at = Duration::MAX;
            }
            if let Some(task) = engine.turn() {
                writes.push(task);
                written_at = written_at.min(world.now() + world.random_ms(0, 4));
            }
            for snapshot in engine.snapshot_tasks() {
                engine.snapshot_done(snapshot.run());
                self.raft_events.set();
            }
            if let Some(error) = self.raft().failure().or_else(|| self.membership.as_ref()?.groups[0].handle.failure())
            {
                self.cluster.promises.lock().fail(|| format!("raft has failed on node {}: {error}", self.member));
            }
        }
    }

    /// One of its raft groups.
    pub fn group(&self, id: RaftGroupId) -> &SimGroup {
        self.membership.as_ref().filter(|_| id != GROUP).map_or(&self.group, |membership| &membership.groups[0])
    }

    /// Makes `node` a learner. This node must lead the group.
    pub fn add_learner(&self, node: MemberId) {
        let change = vec![kvkeep_raft::MemberChange::AddLearner(raft_node(node))];
        drop(self.raft().change_members(change));
        self.raft_events.set();
    }

    /// As in `kvstore/node/src/sessions/maintenance.rs`, but more often.
    async fn collect_garbage(self: Arc<Self>) {
        loop {
            self.cluster.world.sleep(self.cluster.world.random_ms(200, 6000)).await;
            if let Ok(collected) = collect_garbage(&self).await {
                self.cluster.world.log(|| format!("node {} has collected {collected} blocks", self.member));
            }
            // The next attempt reports them.
            let _ = report_missing(&self).await;
        }
    }

    /// Lets another node store a copy.
    async fn ask<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        node: MemberId,
        serve: impl FnOnce(Arc<Self>) -> F + Send + 'static,
    ) -> Result<T, NotStored> {
        let answer = self.cluster.call(self.host.process, node, REPLICATE_TIMEOUT, serve).await;
        answer.ok_or(NotStored::Silent)?.map_err(NotStored::Refused)
    }

    /// Waits until this node has applied all acknowledged changes.
    pub async fn barrier(&self) -> Result<()> {
        self.group.barrier().await
    }

    /// Reads the state of this node.
    pub fn read<T>(&self, read: impl FnOnce(&SessionTable) -> T) -> T {
        read(&self.sessions.read())
    }
}

fn clock_error_ms(member: MemberId) -> i64 {
    member.0 as i64 * 700
}

#[async_trait::async_trait]
impl SimMachine for SimNode {
    fn number(&self) -> MemberId {
        self.member
    }

    fn clock_error_ms(&self) -> i64 {
        clock_error_ms(self.member)
    }

    fn namespace(&self) -> Arc<NamespaceRecord> {
        Arc::clone(&self.namespace)
    }

    fn leads(&self) -> bool {
        self.raft().leads()
    }

    fn answers(&self, member: MemberId) -> bool {
        member == self.member || self.peers.is_verified(member)
    }

    fn table(&self) -> RwLockReadGuard<'_, SessionTable> {
        self.sessions.read()
    }

    async fn catch_up(&self) -> Result<()> {
        self.barrier().await
    }

    async fn commit(&self, command: SessionCommand) -> Result<SessionOutcome> {
        self.change(&command).await
    }

    fn holds(&self, digest: &Digest) -> Option<bool> {
        self.blocks.has(digest).then(|| self.blocks.keeps(digest))
    }

    fn put(&self, digest: Digest) {
        self.blocks.put(digest);
    }

    async fn fetch(&self, digest: Digest) -> Option<bool> {
        let mut is_certain = true;
        for other in Vec::from_iter(self.cluster.disks.keys().copied()) {
            if other != self.member && !self.blocks.has(&digest) {
                let serve = move |node: Arc<Self>| async move { node.blocks.has(&digest) };
                match self.cluster.call(self.host.process, other, Duration::from_secs(1), serve).await {
                    Some(true) => self.blocks.put(digest),
                    answer => is_certain &= answer.is_some(),
                }
            }
        }
        Some(self.blocks.has(&digest)).filter(|has| *has || is_certain)
    }

    async fn append(
        self: Arc<Self>,
        name: &SessionName,
        session: &Session,
        from_block: u64,
        digests: &[Digest],
        text: Option<TokenBlock>,
    ) -> Result<SessionOutcome> {
        let blocks = &self.blocks;
        digests.iter().for_each(|digest| blocks.put(*digest));
        let store_text = |durability| async move {
            let Some(text) = text else { return Ok(None) };
            blocks.put(text.digest);
            if durability == Durability::Durable {
                blocks.make_durable(&text.digest).await?;
            }
            Ok(Some(PartList { handle: HANDLE, ids: vec![part(text.digest)] }))
        };
        let new = NewBlocks { name, session, handle: HANDLE, from_block, digests, texts: text.as_slice(), edit: None };
        append(&self, new, store_text).await
    }
}

impl SessionLog for SimNode {
    fn member(&self) -> MemberId {
        self.member
    }

    async fn change(&self, command: &SessionCommand) -> Result<SessionOutcome> {
        self.cluster.promises.lock().removal_proposed(command, |node| !self.peers.is_verified(node));
        if matches!(command, SessionCommand::RemoveReplica { node, .. } if self.members().get(*node).is_none()) {
            self.cluster.promises.lock().give_up(command);
        }
        Ok(self.group.change::<AppliedChange>(command.encode()).await?.outcome)
    }

    async fn next_gc_epoch(&self) -> Result<u64> {
        if self.cluster.bug == Some(Bug::OldList) {
            *self.old_list.lock() = Some(self.read(|sessions| sessions.of_replica(self.member)));
        }
        match self.change(&SessionCommand::BeginGc { node: self.member }).await? {
            SessionOutcome::GcEpoch(epoch) => Ok(epoch),
            other => unreachable!("{other:?}"),
        }
    }

    fn gc_epoch(&self) -> u64 {
        self.read(|sessions| sessions.gc_epoch(self.member))
    }

    async fn current(&self, name: &SessionName) -> Result<Option<Arc<Session>>> {
        self.barrier().await?;
        Ok(self.read(|sessions| sessions.get(name).cloned()))
    }

    async fn own_sessions(&self) -> Result<NamedSessions> {
        if let Some(old) = self.old_list.lock().take() {
            return Ok(old);
        }
        self.barrier().await?;
        let mut all = self.read(|sessions| sessions.of_replica(self.member));
        if self.cluster.bug == Some(Bug::PagedList) {
            let middle = all.get(all.len() / 2).map(|(name, _)| name.clone());
            self.cluster.world.sleep(self.cluster.world.random_ms(0, 200)).await;
            let second = self.read(|sessions| sessions.of_replica(self.member));
            all.truncate(all.len() / 2);
            all.extend(second.into_iter().filter(|(name, _)| middle.as_ref().is_none_or(|middle| name >= middle)));
        }
        Ok(all)
    }

    fn incomplete(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        let page = self.read(|sessions| {
            let page = sessions.incomplete(from.clone()).take(3);
            page.map(|(name, session)| (name.clone(), Arc::clone(session))).collect::<NamedSessions>()
        });
        *from = Bound::Excluded(page.last()?.0.clone());
        Some(page)
    }

    fn stored_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        let page: NamedSessions =
            self.read(|all| all.from(from.clone()).take(3).map(|(name, s)| (name.clone(), Arc::clone(s))).collect());
        *from = Bound::Excluded(page.last()?.0.clone());
        Some(page)
    }

    fn led_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        if !self.raft().leads() {
            return None;
        }
        let mut page = self.stored_page(from)?;
        if self.cluster.bug == Some(Bug::EarlyRemoval) {
            let replicas = page.iter_mut().flat_map(|(_, session)| &mut Arc::make_mut(session).replicas);
            replicas.for_each(|replica| replica.incomplete_since = 0);
        }
        Some(page)
    }
}

impl LocalBlocks for SimNode {
    fn gc_state(&self) -> &GcState {
        &self.gc
    }

    fn losses(&self) -> u64 {
        // Blocks are lost only while the node does not run.
        0
    }

    fn begin_gc(&self) {
        self.blocks.directory().promises_mut().begin_gc();
    }

    fn end_gc(&self) {
        self.blocks.directory().promises_mut().end_gc();
    }

    fn protect(&self, digests: &[Digest]) {
        let unprotected = match self.cluster.bug {
            Some(Bug::UnprotectedAcks) => *self.repairs.lock() == 0,
            Some(Bug::UnprotectedChecks) => *self.repairs.lock() > 0,
            _ => false,
        };
        if !unprotected {
            self.blocks.directory().promises_mut().protect(digests);
        }
    }

    async fn unnamed(self: &Arc<Self>, sessions: NamedSessions) -> Vec<Digest> {
        let mut marks = Marks::default();
        for_needed_blocks(&sessions, |digests| {
            self.blocks.directory().promises().mark(&mut marks, digests);
        });
        self.cluster.world.sleep(self.cluster.world.random_ms(0, 50)).await;
        self.blocks.unnamed(&marks)
    }

    async fn release(self: &Arc<Self>, digest: &Digest) -> bool {
        let released = self.blocks.release(digest).await;
        self.cluster.promises.lock().is_changed = true;
        released
    }

    fn durability(&self, digests: &[Digest], parts: &mut Vec<PartDurability>) -> Result<(), usize> {
        let directory = self.blocks.directory();
        for (index, digest) in digests.iter().enumerate() {
            parts.extend(directory.promises().durability(digest).ok_or(index)?);
        }
        Ok(())
    }

    fn keeps(&self, digest: &Digest) -> bool {
        self.blocks.keeps(digest)
    }

    async fn make_durable(self: &Arc<Self>, _: Handle, id: PartId) -> Result<()> {
        self.blocks.make_durable(&id.digest).await
    }

    async fn copy_durable(self: &Arc<Self>, _: TenantId, _: Handle, id: PartId, source: MemberId) -> Result<u64> {
        let digest = id.digest;
        if self.blocks.keeps(&digest) {
            return Ok(0);
        }
        if !self.blocks.has(&digest) {
            let serve = move |node: Arc<Self>| async move { node.blocks.has(&digest) };
            // A server makes four attempts of 250 ms.
            let timeout = Duration::from_secs(1);
            if source == self.member || self.cluster.call(self.host.process, source, timeout, serve).await != Some(true)
            {
                return Err(Error::new(ErrorKind::Unavailable, "the other node does not have the part any more"));
            }
            self.blocks.put(digest);
        }
        // Simulated blocks have no bytes.
        self.blocks.make_durable(&digest).await.map(|()| 0)
    }

    fn needs_blocks(&self, _: &SessionName, session: &Session) -> bool {
        session.durability == Durability::Durable
    }

    fn parts_at_end(&self, _: &SessionName, _: &Session, _: u64) -> Vec<PartId> {
        // The simulated model has only full attention.
        Vec::new()
    }

    async fn needed_parts(
        self: &Arc<Self>,
        _: &SessionName,
        session: &Session,
    ) -> Result<Vec<(Handle, Vec<BlockParts>)>> {
        // Each block is copied alone, as if sessions had thousands of blocks.
        Ok(crate::promises::needed(session).map(|digest| (HANDLE, vec![(digest, vec![part(digest)])])).collect())
    }

    async fn search<T: Default + Send + 'static>(
        self: &Arc<Self>,
        search: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        self.cluster.world.sleep(self.cluster.world.random_ms(0, 20)).await;
        search(self)
    }
}

impl OtherNodes for SimNode {
    fn wanted_copies(&self) -> usize {
        COPIES
    }

    fn accepts_fewer_copies(&self) -> bool {
        self.cluster.bug == Some(Bug::LateLookups)
    }

    /// Outside of Kubernetes, the first node acts as during an upgrade. The planted bugs change only plain appends.
    fn has_conditions(&self) -> bool {
        self.cluster.bug.is_none() && (self.cluster.pods.is_some() || self.member != MemberId::FIRST)
    }

    fn replace_after(&self) -> Duration {
        if self.host.server.is_some() { kubernetes::REPLACE_AFTER } else { REPLACE_AFTER }
    }

    fn members(&self) -> Members {
        self.membership.as_ref().map_or_else(|| self.peers.members(), |membership| membership.members())
    }

    fn set_verified(&self) {
        self.peers.is_verified.store(true, Ordering::Relaxed);
        let mut promises = self.cluster.promises.lock();
        promises.lost_disks.remove(&self.member);
        promises.is_changed = true;
    }

    async fn replicate(
        &self,
        node: MemberId,
        tenant: TenantId,
        parts: &[PartList],
        _: Patience,
    ) -> Result<u64, NotStored> {
        let (source, parts) = (self.member, parts.to_vec());
        self.ask(node, move |node| async move { store_replica(&node, tenant, source, &parts).await }).await
    }

    async fn complete(
        self: &Arc<Self>,
        node: MemberId,
        name: &SessionName,
        session: &Session,
        _: Patience,
    ) -> Result<(), NotStored> {
        let (name, uid) = (name.clone(), session.uid);
        self.ask(node, move |node| async move { complete_replica(&node, &name, uid).await }).await
    }

    async fn repair(&self, copy: impl Future<Output = (u64, Result<()>)> + Send) -> Result<()> {
        *self.repairs.lock() += 1;
        let (_, copied) = copy.await;
        *self.repairs.lock() -= 1;
        copied
    }

    async fn pause(&self, time: Duration) -> bool {
        self.cluster.world.sleep(time).await;
        true
    }
}
