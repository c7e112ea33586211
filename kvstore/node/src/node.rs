//! One node: joins blocks, sessions, catalogue and connections.
//!
//! A node opens in this order: lock of the data folder -> raft log -> catalogue (group 0) -> sessions (group 1) -> blocks.
//! The blocks need the catalogue, because only blocks of known namespaces are loaded.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvkeep_cluster::sessions::repair::{complete_replicas, place_replicas};
use kvkeep_core::{InstanceId, NamespaceId, Result, TenantId};
use kvkeep_store::BlockStore;
use kvkeep_store::clock::Clock;
use kvkeep_store::namespaces::Views;
use kvkeep_store::recovery::{self, Background};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::admission::Admission;
use crate::archive::ArchiveTier;
use crate::auth::Authenticator;
use crate::catalogue::{Registry, refuse_orphans, stored_cluster_id};
use crate::cluster::{Cluster, joined, recovered_cluster};
use crate::config::{Config, PolicyClock};
use crate::connection::Instances;
use crate::consensus::Consensus;
use crate::counters::NodeCounters;
use crate::durations::RequestDurations;
use crate::encryption::NodeKeys;
use crate::fsck_runs::FsckRuns;
use crate::gpu_tiers::GpuTiers;
use crate::loads::TopLabels;
use crate::plan_check::PlanCheck;
use crate::quota_metrics::QuotaMetrics;
use crate::read_budget::ReadBudgets;
use crate::recorder::Recorder;
use crate::regions::Regions;
use crate::reload::ReloadFailures;
use crate::request_log::RequestLog;
use crate::session_prompts::SessionPrompts;
use crate::sessions::SessionStore;
use crate::slow_log::SlowCalls;
use crate::tls::ServerCertificate;
use crate::traces::Traces;
use crate::traffic::Traffic;
use crate::unsent_replies::UnsentReplies;

/// Time between two searches for engine instances that have ended, and for sessions of removed namespaces.
const TICK: Duration = Duration::from_millis(50);
/// Longest time in which a node that starts waits for the newest catalogue, if it has blocks of unknown namespaces.
const MAX_CATCH_UP: Duration = Duration::from_secs(30);
/// Maximum number of long lists that are made at the same time.
const MAX_LISTS: usize = 8;
/// Time between two updates of the metrics.
const METRICS_EVERY: Duration = Duration::from_secs(1);

/// One storage node.
pub struct Node {
    /// The configuration, resolved at start.
    pub config: Config,
    /// A number that changes with every start.
    pub epoch: u64,
    /// The blocks.
    pub blocks: Arc<BlockStore>,
    /// Counters that the block store does not have.
    pub counters: NodeCounters,
    /// Durations of requests.
    pub(crate) durations: RequestDurations,
    /// Recent calls of requests.
    pub request_log: RequestLog,
    /// The labels whose calls have loaded most.
    pub top_labels: TopLabels,
    /// The tokens of each model.
    pub(crate) traffic: Traffic,
    pub(crate) slow_calls: SlowCalls,
    /// Spans for a collector. `None`: the configuration has none.
    pub(crate) traces: Option<Arc<Traces>>,
    /// Writes the prompts to a trace. `None`: the configuration has no folder for it.
    pub(crate) recorder: Option<Recorder>,
    /// The capacity plan. `None`: the configuration has none.
    pub(crate) plan_check: Option<PlanCheck>,
    /// The tiers `gpu` of this host.
    pub(crate) gpu_tiers: GpuTiers,
    /// The quotas whose metrics were published.
    pub(crate) quota_metrics: QuotaMetrics,
    /// Connections and engine instances.
    pub instances: Arc<Instances>,
    /// The endpoints of the block protocol. Set when the listeners are bound.
    pub endpoints: OnceLock<Endpoints>,
    /// The number of connected event watchers of each tenant.
    pub watchers: Mutex<BTreeMap<TenantId, u32>>,
    pub(crate) catalogue: Registry,
    pub(crate) sessions: SessionStore,
    pub(crate) session_prompts: SessionPrompts,
    pub(crate) regions: Arc<Regions>,
    pub(crate) read_budgets: ReadBudgets,
    pub(crate) admission: Arc<Admission>,
    /// The other nodes. `None`: this node has no cluster.
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// The tier `archive`. `None`: the configuration has none.
    pub(crate) archive: Option<Arc<ArchiveTier>>,
    /// The keys. `None`: encryption is off.
    pub(crate) keys: Option<NodeKeys>,
    /// Authenticates clients.
    pub(crate) auth: Arc<Authenticator>,
    /// Changed files that cannot be used.
    pub(crate) reload_failures: Arc<ReloadFailures>,
    /// The TLS certificate. Set after the start, if there is one.
    pub(crate) certificate: OnceLock<Arc<ServerCertificate>>,
    /// The time at which this node began to stop.
    stopping_since: OnceLock<Instant>,
    pub(crate) unsent_replies: Arc<UnsentReplies>,
    /// Requests that make long lists take turns, because each needs megabytes.
    pub(crate) list_turns: Semaphore,
    pub(crate) fsck_runs: FsckRuns,
    /// The raft groups. They stop last.
    consensus: Arc<Consensus>,
    /// Locked while the node is open, so that a second node cannot use the same data folder.
    _lock: File,
}

/// The endpoints of the block protocol. Every reply to a hello names them.
#[derive(Clone, Debug, Default)]
pub struct Endpoints {
    /// The TCP port; 0: none.
    pub block_port: u16,
    /// The absolute path of the Unix socket; empty: none.
    pub unix_socket: String,
}

impl Node {
    /// Opens a node without a cluster. [`Node::start`] starts its background work. Blocks.
    ///
    /// # Errors
    /// `Config`, `Io`, and `Corrupt` if durable blocks would be lost. The error has the folder to restore.
    pub fn open(config: Config, instances: Arc<Instances>) -> Result<(Arc<Self>, Background)> {
        Self::open_member(config, instances, None)
    }

    /// As [`Self::open`], for a node of a cluster. Must be called within a tokio runtime. Only a node that has just joined
    /// waits for others, because it needs their state.
    pub(crate) fn open_member(
        config: Config,
        instances: Arc<Instances>,
        cluster: Option<Arc<Cluster>>,
    ) -> Result<(Arc<Self>, Background)> {
        let data_dir = &config.data_dir;
        crate::data_folder::prepare(data_dir)?;
        let lock = crate::data_folder::lock(data_dir)?;
        let auth = Arc::new(Authenticator::open(config.auth.tokens_file.as_deref())?);
        let traces = Traces::open(&config.traces, &config.node_name)?;
        let (recorder, plan_check) = (Recorder::open(&config.record)?, PlanCheck::open(&config.plan)?);
        let keys = NodeKeys::open(&config)?;
        let bucket = ArchiveTier::open_bucket(&config)?;
        refuse_orphans(data_dir)?;
        let clock = Arc::new(Clock::new(config.policy_clock == PolicyClock::Request));
        let stamps = Arc::clone(&clock);
        let stamp = Arc::new(move || stamps.steady_unix_ms());
        let consensus = Arc::new(Consensus::open(data_dir, stamp, cluster.clone())?);
        crate::release_0_1::migrate(&consensus, &config)?;
        joined(data_dir);
        if let Some(cluster) = &cluster {
            // Other nodes can connect from now on, so they must be able to check to which cluster the log belongs.
            let stored = stored_cluster_id(&consensus)?.or_else(|| recovered_cluster(data_dir));
            cluster.identify(consensus.member(), stored.unwrap_or_default());
        }
        let views = Arc::new(Views::default());
        let catalogue = Registry::open(&consensus, data_dir, Arc::clone(&views))?;
        if let Some(cluster) = &cluster {
            cluster.identify(consensus.member(), catalogue.cluster_id());
        }
        let sessions = SessionStore::open(&consensus)?;
        let update = || catalogue.group().catch_up_blocking(MAX_CATCH_UP);
        // Without other nodes, nobody has newer namespaces.
        let has_others = cluster.is_some() && !catalogue.group().is_alone()?;
        let known = recovery::KnownNamespaces {
            keys: keys.as_ref().map(|keys| keys.for_parts(&views)),
            views,
            quotas: catalogue.quotas().borrow().clone(),
            secret: catalogue.digest_key(),
            weights_age: &|handle| catalogue.weights_age(handle),
            update: has_others.then_some(&update as &dyn Fn() -> bool),
        };
        let (blocks, background) = BlockStore::open(config.store(), clock, known)?;
        let masters = keys.as_ref().map(|keys| Arc::clone(&keys.masters));
        let node = Arc::new(Self {
            archive: bucket.map(|bucket| ArchiveTier::new(&config.archive, bucket, masters, &blocks)),
            keys,
            epoch: rand::random(),
            blocks,
            counters: NodeCounters::default(),
            durations: RequestDurations::new(),
            request_log: RequestLog::default(),
            top_labels: TopLabels::default(),
            traffic: Traffic::default(),
            slow_calls: SlowCalls::default(),
            traces,
            recorder,
            plan_check,
            gpu_tiers: GpuTiers::default(),
            quota_metrics: QuotaMetrics::default(),
            instances,
            endpoints: OnceLock::new(),
            watchers: Mutex::default(),
            catalogue,
            sessions,
            session_prompts: SessionPrompts::default(),
            regions: Arc::default(),
            read_budgets: ReadBudgets::new(config.dram.bytes.0, config.limits.get_read_ahead_bytes.0),
            admission: Admission::new(config.limits.max_transfers),
            cluster,
            auth,
            reload_failures: Arc::default(),
            certificate: OnceLock::new(),
            stopping_since: OnceLock::new(),
            unsent_replies: Arc::default(),
            list_turns: Semaphore::new(MAX_LISTS),
            fsck_runs: FsckRuns::default(),
            consensus,
            config,
            _lock: lock,
        });
        Ok((node, background))
    }

    /// Starts the background work.
    pub fn start(self: &Arc<Self>, background: Background) {
        self.describe_metrics();
        // This comes before the first tick, so that all metrics exist from the start.
        self.publish_metrics();
        if let Some(traces) = &self.traces {
            // `close` does not wait for this task, because the collector can hang.
            tokio::spawn(Arc::clone(traces).run(self.blocks.stopping().clone()));
        }
        self.blocks.start(background);
        self.blocks.spawn(Arc::clone(self).tick());
        self.blocks.spawn(Arc::clone(self).delete_orphaned_sessions());
        self.blocks.spawn(Arc::clone(self).maintain_sessions());
        self.blocks.spawn(Arc::clone(self).apply_quotas());
        self.blocks.spawn(Arc::clone(self).write_trace());
        self.blocks.spawn(Arc::clone(self).maintain_keys());
        self.blocks.spawn(complete_replicas(Arc::clone(self)));
        self.start_archive();
        if let Some(cluster) = &self.cluster {
            self.blocks.spawn(Arc::clone(self).maintain_members(Arc::clone(cluster)));
            self.blocks.spawn(Arc::clone(self).advertise(Arc::clone(cluster)));
            self.blocks.spawn(Arc::clone(self).measure_load(Arc::clone(cluster)));
            self.blocks.spawn(Arc::clone(self).spill(Arc::clone(cluster)));
            self.blocks.spawn(place_replicas(Arc::clone(self)));
            self.blocks.spawn(Arc::clone(self).watch_copies(Arc::clone(cluster)));
        }
    }

    /// Begins to stop, if the node has not done it before. Returns the time at which it did.
    pub(crate) fn begin_stop(&self) -> Instant {
        *self.stopping_since.get_or_init(Instant::now)
    }

    /// Stops the node cleanly. Must be called after the last connection has ended.
    pub async fn close(self: &Arc<Self>) {
        let last_spans = async {
            if let Some(traces) = &self.traces {
                traces.flush().await;
            }
        };
        tokio::join!(self.blocks.close(self.begin_stop() + self.config.shutdown.writes()), last_spans);
        // This comes last, because the work before it can still change sessions and namespaces.
        let consensus = Arc::clone(&self.consensus);
        match tokio::task::spawn_blocking(move || consensus.stop()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the raft log was not closed cleanly"),
            Err(error) => tracing::error!(%error, "a task failed while it closed the raft log"),
        }
        if let Some(cluster) = &self.cluster {
            cluster.close();
        }
    }

    /// Lets other nodes lead the raft groups, because this node stops. Does nothing without a cluster.
    pub(crate) async fn hand_over(&self) {
        let Some(cluster) = &self.cluster else { return };
        let answers = |member| cluster.answers(member);
        let (catalogue, sessions) = (self.catalogue.group(), self.sessions.group.consensus());
        tokio::join!(catalogue.hand_over(answers), sessions.hand_over(answers));
    }

    async fn tick(self: Arc<Self>) {
        let mut every = tokio::time::interval(TICK);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut published = Instant::now();
        loop {
            tokio::select! {
                () = self.blocks.stopping().cancelled() => return,
                _ = every.tick() => {}
            }
            for instance in self.instances.take_ended(Instant::now()) {
                self.end_instance(instance);
            }
            if published.elapsed() >= METRICS_EVERY {
                published = Instant::now();
                if let Some(cluster) = &self.cluster {
                    cluster.expire_leases();
                }
                self.publish_metrics();
                self.slow_calls.next_second();
            }
        }
    }

    /// Deletes the sessions of removed namespaces. This waits for the raft log, so it has a task of its own.
    async fn delete_orphaned_sessions(self: Arc<Self>) {
        let mut cursor = NamespaceId(0);
        loop {
            tokio::select! {
                () = self.blocks.stopping().cancelled() => return,
                () = tokio::time::sleep(TICK) => self.delete_orphans(&mut cursor).await,
            }
        }
    }

    fn end_instance(&self, instance: InstanceId) {
        self.blocks.end_instance(instance);
        self.regions.end_instance(instance);
        self.read_budgets.end_instance(instance);
        if let Some(cluster) = &self.cluster {
            cluster.end_instance(instance);
        }
        self.instances.ended(instance);
    }
}
