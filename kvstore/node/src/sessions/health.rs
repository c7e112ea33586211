//! Finds sessions that are at risk, such as those with too few copies. `status`, `fsck` and `cluster status` all report
//! these problems.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvkeep_cluster::sessions::losses::report_losses;
use kvkeep_cluster::sessions::{LocalBlocks as _, Members, OtherNodes as _};
use kvkeep_core::directory::Level;
use kvkeep_core::session::{MAX_BLOCKS, MAX_TEXTS, Session, SessionName};
use kvkeep_core::{MemberId, TenantId};
use kvkeep_proto::v1;
use kvkeep_store::BlockStore;

use super::group::SessionGroup;
use super::repair_rate::RepairRate;
use super::replicate::Replicas;
use super::tenant_harm::{cause_of_full_disk, further_losses, lacks_only_blocks, removal_warning};
use crate::catalogue::Registry;
use crate::cluster::Cluster;
use crate::tasks::spawn_walk;
use crate::telemetry::counters::NodeCounters;

/// Time between two counts by the leader.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// Time between two measurements of the speed of repairs.
const MEASURE_EVERY: Duration = Duration::from_millis(500);
/// Longest wait until this node has reported the blocks that it has lost.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// A count of more sessions than this is reused, so that a console that asks every second does not occupy a processor.
const MANY_SESSIONS: usize = 50_000;
/// A count of many sessions is reused for this many times the time that it took.
const REUSE_FACTOR: u32 = 20;
/// Tenants with a full quota that get a problem of their own. The others share one, so that a reply stays small.
const NAMED_TENANTS: usize = 10;

/// Makes a problem.
pub(crate) fn problem(problem: impl Into<String>, next_step: impl Into<String>) -> v1::Problem {
    v1::Problem { problem: problem.into(), next_step: next_step.into() }
}

/// Whether a problem that a node has reported of itself concerns only the space that tenants have filled. Only its text shows that, since
/// nodes of all releases send it among their other problems.
pub(crate) fn is_filled_by_tenants(found: &v1::Problem) -> bool {
    found.problem.starts_with("tenant ")
}

/// How many sessions have enough copies on nodes that answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionCopies {
    /// The lowest `cluster.copies` of all members. While they differ, the cluster can guarantee no more: each node applies its own
    /// value to appends, and any of them can become the leader, which removes further copies.
    pub(crate) wanted: usize,
    /// The fewest complete copies that a session has, or that a new one gets. `None`: there are neither sessions nor disks.
    pub(crate) fewest: Option<usize>,
    /// Sessions with durable blocks or token ids.
    pub(crate) sessions: u64,
    /// Durable sessions with fewer complete copies than wanted.
    pub(crate) short: u64,
    /// The sessions in `short` that have no complete copy.
    pub(crate) unreadable: u64,
    /// The sessions in `unreadable` of which no absent node can have a copy either.
    lost: u64,
    /// The nodes that have the other unreadable ones.
    awaited: BTreeSet<MemberId>,
    /// Open sessions that have reached a limit of their length.
    at_limit: u64,
    /// For each tenant, the sessions that are incomplete because its clients have removed blocks. They do not count as `short`.
    self_damaged: BTreeMap<TenantId, u64>,
    /// Bytes of the missing copies, at most. Sessions can share blocks, and a node can have some of them already.
    pub(crate) missing_bytes: u64,
}

impl SessionCopies {
    /// Begins a count. `setting` is `cluster.copies` of this node.
    fn new(members: &Members, setting: usize) -> Self {
        let wanted = members.lowest_copies(setting);
        let disks = || members.0.iter().filter(|member| !member.status.no_disk);
        let fewest = disks().next().map(|_| wanted.min(disks().filter(|member| member.answers).count()));
        Self { wanted, fewest, ..Self::default() }
    }

    fn add(&mut self, session: &Session, members: &Members, bytes: impl FnOnce() -> u64) {
        let wanted = self.wanted;
        let complete = session.complete_replicas().filter(|node| members.is_verified(*node)).count();
        self.sessions += 1;
        self.fewest = Some(complete.min(self.fewest.unwrap_or(wanted)));
        self.short += u64::from(complete < wanted);
        self.unreadable += u64::from(complete == 0);
        if is_lost(session, members) {
            self.lost += 1;
        } else if complete == 0 {
            self.awaited.extend(possible_holders(session, members));
        } else if complete < wanted {
            self.missing_bytes += (wanted - complete) as u64 * bytes();
        }
    }
}

/// The members that have all that a session needs. If there are none, those replicas that are away, and may have what the others lack.
fn possible_holders(session: &Session, members: &Members) -> Vec<MemberId> {
    let complete: Vec<_> = session.complete_replicas().filter(|node| members.get(*node).is_some()).collect();
    let replicas = session.replicas.iter().filter_map(|replica| members.get(replica.node));
    if complete.is_empty() { replicas.filter(|m| !m.answers).map(|m| m.node).collect() } else { complete }
}

/// Whether no member has all that a session needs.
pub(super) fn is_lost(session: &Session, members: &Members) -> bool {
    session.complete_replicas().all(|node| members.get(node).is_none()) && possible_holders(session, members).is_empty()
}

fn sessions_at_limit(count: u64) -> Option<v1::Problem> {
    (count > 0).then(|| {
        problem(
            format!(
                "{count} sessions cannot be appended to: they have {MAX_BLOCKS} blocks, or {MAX_TEXTS} appends with token ids"
            ),
            "continue them under new ids, and close or delete them",
        )
    })
}

/// Why durable appends fail.
enum LackOfRoom {
    AbsentNodes(v1::Problem),
    /// Tenants have filled them, unless their nodes report another cause.
    FullDisks(v1::Problem),
}

/// The state of the sessions at one moment.
#[derive(Default)]
pub(crate) struct SessionHealth {
    /// The copies in the whole cluster.
    pub(crate) copies: SessionCopies,
    /// Problems that every node can see, except missing copies and a missing majority.
    pub(crate) shared: Vec<v1::Problem>,
    /// Problems that only this node knows of.
    pub(crate) own: Vec<v1::Problem>,
    /// Problems that a tenant has caused for itself, and that every node can see.
    pub(crate) of_tenants: Vec<v1::Problem>,
    /// What an operator should know, although it breaks no guarantee.
    pub(crate) warnings: Vec<v1::Problem>,
    lacks_leader: bool,
}

impl SessionHealth {
    /// A removed node reports nothing else, because what it knows of the sessions and the other nodes is out of date.
    pub(crate) fn of_removed(node: MemberId) -> Self {
        let next_step = format!("if that was a mistake, run `kvkeep node restore {node}` on another node");
        Self { own: vec![problem("this node was removed from the cluster", next_step)], ..Self::default() }
    }

    /// All problems, the worst first.
    pub(crate) fn problems(&self) -> Vec<v1::Problem> {
        let more = "`kvkeep cluster status` shows the cause and the next step";
        let short = self.copies.short - self.copies.unreadable;
        let have = if short == 1 { "session has" } else { "sessions have" };
        let short = (short > 0)
            .then(|| problem(format!("{short} durable {have} fewer than {} copies", self.copies.wanted), more));
        let stopped = self.lacks_leader.then(|| problem("sessions cannot be changed: the cluster has no leader", more));
        self.shared
            .iter()
            .chain(&self.of_tenants)
            .cloned()
            .chain(stopped)
            .chain(self.own.iter().cloned())
            .chain(short)
            .collect()
    }
}

/// Checks whether the guarantees for sessions hold.
pub(crate) struct SessionChecks {
    pub(super) group: SessionGroup,
    pub(super) blocks: Arc<BlockStore>,
    pub(super) replicas: Arc<Replicas>,
    catalogue: Arc<Registry>,
    cluster: Option<Arc<Cluster>>,
    counters: Arc<NodeCounters>,
    /// The advice for lost sessions depends on it.
    has_archive: bool,
    /// The last count of the copies if it was slow, and the time until which it is reused.
    slow_count: tokio::sync::Mutex<Option<(Instant, SessionCopies)>>,
    /// Speed at which this node copies durable blocks that it has missed, as an average of the last seconds.
    repair_bytes_per_s: AtomicU64,
    /// Durable sessions with too few copies. 0 if this node does not lead their group.
    short_sessions: AtomicU64,
}

impl SessionChecks {
    pub(super) fn new(
        group: &SessionGroup,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        replicas: &Arc<Replicas>,
        cluster: Option<&Arc<Cluster>>,
        counters: &Arc<NodeCounters>,
        has_archive: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            group: group.clone(),
            blocks: Arc::clone(blocks),
            replicas: Arc::clone(replicas),
            catalogue: Arc::clone(catalogue),
            cluster: cluster.cloned(),
            counters: Arc::clone(counters),
            has_archive,
            slow_count: Default::default(),
            repair_bytes_per_s: AtomicU64::new(0),
            short_sessions: AtomicU64::new(0),
        })
    }

    /// Starts the measurements for [`Self::repair`], if this node has a cluster.
    pub(super) fn start(self: &Arc<Self>) {
        if self.cluster.is_some() {
            self.blocks.spawn(Arc::clone(self).watch_copies());
            self.blocks.spawn(Arc::clone(self).measure_repair());
        }
    }

    /// Speed of the repair on this node, and the number of durable sessions with too few copies if it leads their group.
    pub(crate) fn repair(&self) -> [u64; 2] {
        [&self.repair_bytes_per_s, &self.short_sessions].map(|value| value.load(Ordering::Relaxed))
    }

    /// Counts the sessions with too few copies for the metrics, while this node leads their group, until it stops.
    async fn watch_copies(self: Arc<Self>) {
        while self.replicas.pause(COUNT_EVERY).await {
            let short = if self.group.consensus().leads() { self.count().await.short } else { 0 };
            self.short_sessions.store(short, Ordering::Relaxed);
        }
    }

    async fn measure_repair(self: Arc<Self>) {
        let mut rate = RepairRate::default();
        while self.replicas.pause(MEASURE_EVERY).await {
            let bytes_per_s = rate.update(self.counters.repaired_bytes.get(), MEASURE_EVERY);
            self.repair_bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
        }
    }

    /// Counts the copies of all sessions, in the state of this self.
    async fn count(&self) -> SessionCopies {
        let members = self.replicas.members();
        let mut copies = SessionCopies::new(&members, self.replicas.wanted_copies());
        let mut removals = self.replicas.removed_blocks.reader();
        let mut from = Bound::Unbounded;
        while let Some(page) = self.group.stored_page(&mut from) {
            for (name, session) in &page {
                let is_long = session.blocks() >= MAX_BLOCKS || session.token_blocks.len() >= MAX_TEXTS;
                copies.at_limit += u64::from(session.open && is_long);
                if !self.needs_durability(name, session) {
                    continue;
                }
                if lacks_only_blocks(session, &members, copies.wanted)
                    && self.replicas.needs_blocks(name, session)
                    && removals.explains(name, session)
                {
                    copies.sessions += 1;
                    *copies.self_damaged.entry(session.tenant).or_default() += 1;
                } else {
                    copies.add(session, &members, || self.durable_bytes(name, session));
                }
            }
            tokio::task::yield_now().await;
        }
        copies
    }

    /// Reports lost blocks to the cluster, and returns the problems that only this node knows of. `of_archive`: the problems that the
    /// archive has found with sessions.
    pub(crate) async fn check_own(&self, of_archive: Vec<v1::Problem>) -> Vec<v1::Problem> {
        let has_leader = self.group.consensus().leader().is_some();
        let reporting = tokio::time::timeout(REPORT_TIMEOUT, report_losses(&self.replicas));
        let mut own = self.own_problems();
        own.extend(of_archive);
        if has_leader && !matches!(reporting.await, Ok(Ok(()))) {
            own.push(problem("the sessions were not compared with the stored blocks yet", "wait, and ask again"));
        }
        if self.group.incomplete_count() > 0 {
            own.extend(spawn_walk(&self.replicas, further_losses).await);
        }
        if self.lack_of_room().is_some() {
            own.extend(cause_of_full_disk(&self.blocks, &self.catalogue));
        }
        own
    }

    /// Looks at all sessions, after [`Self::check_own`]. `may_reuse`: the count of a large store may be some seconds old.
    pub(crate) async fn health(&self, may_reuse: bool, of_archive: Vec<v1::Problem>) -> SessionHealth {
        let lacks_leader = self.group.consensus().leader().is_none();
        let own = self.check_own(of_archive).await;
        let mut slow = self.slow_count.lock().await;
        let began = Instant::now();
        let copies = match &*slow {
            Some((until, copies)) if may_reuse && began < *until => copies.clone(),
            _ => {
                let copies = self.count().await;
                let time = began.elapsed();
                let is_slow = self.group.usage().0 > MANY_SESSIONS;
                *slow = is_slow.then(|| (began + time * REUSE_FACTOR, copies.clone()));
                copies
            }
        };
        let mut shared = self.shared_problems(&copies);
        let mut of_tenants = Vec::from_iter(sessions_at_limit(copies.at_limit));
        of_tenants.extend(removal_warning(&copies.self_damaged, &self.catalogue));
        match self.lack_of_room() {
            Some(LackOfRoom::AbsentNodes(found)) => shared.push(found),
            Some(LackOfRoom::FullDisks(found)) => of_tenants.push(found),
            None => {}
        }
        SessionHealth {
            shared,
            of_tenants,
            copies,
            own,
            warnings: Vec::from_iter(self.differing_setting()),
            lacks_leader,
        }
    }

    /// Whether a session of a client has blocks or token ids that must be on disks.
    pub(crate) fn needs_durability(&self, name: &SessionName, session: &Session) -> bool {
        let is_listed = name.id.as_internal().is_none() && self.blocks.views.any(name.namespace).is_some();
        is_listed && (session.tokens > 0 || session.blocks() > 0 && self.replicas.needs_blocks(name, session))
    }

    /// Number of sessions that no other member than this one may have completely.
    pub(crate) fn only_copies(&self, holder: MemberId) -> u64 {
        let members = self.replicas.members();
        let sessions = self.group.stored().of_replica(holder);
        let is_only = |session: &Session| possible_holders(session, &members) == [holder];
        sessions.iter().filter(|(name, session)| self.needs_durability(name, session) && is_only(session)).count()
            as u64
    }

    fn durable_bytes(&self, name: &SessionName, session: &Session) -> u64 {
        let namespace = self.blocks.views.any(name.namespace).filter(|_| self.replicas.needs_blocks(name, session));
        namespace.map_or(0, |namespace| {
            let tokens = session.blocks() * u64::from(namespace.layout.tokens_per_block);
            (tokens as f64 * namespace.layout.bytes_per_token()) as u64
        })
    }

    fn shared_problems(&self, copies: &SessionCopies) -> Vec<v1::Problem> {
        let mut problems = Vec::new();
        if copies.lost > 0 {
            let from_archive = match self.has_archive {
                true => "`kvkeep archive restore --all` repairs them from the archive, and ",
                false => "",
            };
            let from_node = match self.catalogue.members().borrow().iter().any(|record| record.removed) {
                true => "If a removed node still has them, `kvkeep node restore NODE` brings them back. ",
                false => "",
            };
            let have = if copies.lost == 1 { "session has" } else { "sessions have" };
            problems.push(problem(
                format!("{} {have} lost blocks or token ids", copies.lost),
                format!(
                    "`kvkeep fsck` lists them. {from_node}{from_archive}`kvkeep session import FILE` repairs one from its backup. If \
                     there is no copy, delete them"
                ),
            ));
        }
        if !copies.awaited.is_empty() {
            let nodes = copies.awaited.iter().map(MemberId::to_string).collect::<Vec<_>>().join(", ");
            let away = copies.unreadable - copies.lost;
            let have = if away == 1 { "session has its" } else { "sessions have their" };
            problems.push(problem(
                format!("{away} {have} only complete copies on the nodes {nodes}"),
                match self.has_archive { true => "start these nodes. If they are lost for good, remove them with --force: the archive then repairs the \
                                sessions, without the changes since their last upload",
                    false => "start these nodes, and wait until they serve. If you remove them, the sessions are lost",
                },
            ));
        }
        problems
    }

    /// Finds out whether too few nodes can take a copy of an append.
    fn lack_of_room(&self) -> Option<LackOfRoom> {
        let members = self.replicas.members();
        let required = if self.replicas.accepts_fewer_copies() {
            1
        } else {
            members.required_copies(self.replicas.wanted_copies(), &[])
        };
        let answering = || members.0.iter().filter(|member| member.answers && !member.status.no_disk);
        // A drained node reports no free space, but takes a copy if no other node can.
        let with_room = answering().filter(|member| member.has_room() || member.leaves).count();
        if with_room >= required || !self.replicas.has_disks() || self.group.usage().0 == 0 {
            return None;
        }
        let what = match self.cluster {
            Some(_) => format!("{required} nodes must store a copy, and {with_room} answer and have space on NVMe"),
            None => "the NVMe tier is full, or takes no more writes".to_owned(),
        };
        let found = |next_step| problem(format!("durable sessions cannot be appended to: {what}"), next_step);
        Some(match answering().count() < required {
            true => {
                LackOfRoom::AbsentNodes(found("start the nodes that are away, or remove those that are lost for good"))
            }
            false => LackOfRoom::FullDisks(found(
                "run engines with --persistent instead of --durable, so that old KV cache gives way. `kvkeep namespace drop-blocks \
                 NAME` frees the stored KV cache and keeps all token ids. Or delete sessions and run `kvkeep fsck \
                 --collect-garbage` on each full node, add an archive, free disk space, or raise nvme.bytes",
            )),
        })
    }

    /// Names the first node with another `cluster.copies`, which is normal while a rolling restart changes it.
    fn differing_setting(&self) -> Option<v1::Problem> {
        let own = self.replicas.wanted_copies();
        let settings = self.replicas.members().0.into_iter().map(|member| (member.node, member.status.copies as usize));
        let (node, copies) = settings.filter(|(_, copies)| ![0, own].contains(copies)).min()?;
        Some(problem(
            format!("cluster.copies is {copies} on node {node}, but {own} on this one"),
            "set the same value on all nodes, and restart them one by one. Until then, only the lowest value is promised",
        ))
    }

    fn own_problems(&self) -> Vec<v1::Problem> {
        let failed = self
            .group
            .failure()
            .map(|error| problem("raft: sessions cannot be changed", format!("check the disk, then restart: {error}")));
        // The store remembers a refusal for minutes, also if the operator has made room since.
        let is_full = |tenant: &TenantId| {
            let quota = self.blocks.quotas.quota(*tenant, Level::Lower);
            quota.is_none_or(|(used, quota)| used > quota / 2) && !self.catalogue.is_removed_tenant(*tenant)
        };
        let full = self.blocks.quotas.full().into_iter().filter(is_full);
        let mut names: Vec<_> = full.map(|tenant| self.catalogue.tenant_name(tenant)).collect();
        names.sort_unstable();
        if names.len() > NAMED_TENANTS + 1 {
            let others = names.split_off(NAMED_TENANTS);
            names.push(format!("{} and {} more", others[0], others.len() - 1));
        }
        let full = names.into_iter().map(|name| {
            problem(
                format!(
                    "tenant {name}: durable blocks were refused, because its part of NVMe is full of blocks that cannot be evicted"
                ),
                "run its engines with --persistent instead of --durable, free its KV cache with `kvkeep namespace drop-blocks NAME`, \
                 which keeps all token ids, or raise the quota (kvkeep tenant set-quota)",
            )
        });
        // A recovered cluster refuses its former nodes on purpose.
        let is_new =
            self.catalogue.cluster_id() == self.catalogue.first_cluster_id() && self.replicas.members().0.len() == 1;
        let former = self.cluster.as_ref().filter(|_| is_new).and_then(|cluster| cluster.former_peer()).map(|address| {
            problem(
                format!("the node at {address} expects a member of another cluster here, so this node has begun a second cluster"),
                format!("if this node has lost its data folder, start it with an empty one and with --join {address}"),
            )
        });
        failed.into_iter().chain(full).chain(former).collect()
    }
}
