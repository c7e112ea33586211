//! One node: opens its components, connects them, starts and stops them.
//!
//! A node opens in this order: lock of the data folder -> raft log -> catalogue (group 0) -> sessions (group 1) -> blocks.
//! The blocks need the catalogue, because only blocks of known namespaces are loaded.

use std::fs::File;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use kvkeep_core::{InstanceId, Result};
use kvkeep_store::BlockStore;
use kvkeep_store::clock_record::ClockRecord;
use kvkeep_store::namespaces::Views;
use kvkeep_store::recovery::{self, Background};

use crate::api::clock_watch::ClockWatch;
use crate::api::grants::Grants;
use crate::api::idle_sessions::IdleSessions;
use crate::api::list_turns::ListTurns;
use crate::api::members::MembersApi;
use crate::api::readiness::Readiness;
use crate::api::{Api, ArchiveApi, CatalogueApi, InspectApi, NodesApi, SessionApi};
use crate::archive::{ArchiveTier, Removals};
use crate::catalogue::consensus::{Consensus, Peers};
use crate::catalogue::keys::NodeKeys;
use crate::catalogue::namespaces::Namespaces;
use crate::catalogue::{Registry, refuse_orphans, stored_cluster_id};
use crate::clients::Clients;
use crate::clients::auth::Authenticator;
use crate::clients::connection::Instances;
use crate::cluster::{Cluster, ClusterMember, ClusterTransport, joined, recovered_cluster};
use crate::config::Config;
use crate::config::clock::start_clock;
use crate::read::ReadPath;
use crate::sessions::Sessions;
use crate::sessions::group::SessionGroup;
use crate::telemetry::{Telemetry, TelemetrySinks};

/// Time between two searches for engine instances that have ended.
const TICK: Duration = Duration::from_millis(50);
/// Longest time in which a node that starts waits for the newest catalogue, if it has blocks of unknown namespaces.
const MAX_CATCH_UP: Duration = Duration::from_secs(30);
/// Time between two updates of the metrics.
const METRICS_EVERY: Duration = Duration::from_secs(1);

/// One storage node.
pub struct Node {
    /// The configuration, resolved at start.
    pub config: Arc<Config>,
    /// The blocks.
    pub blocks: Arc<BlockStore>,
    /// Tenants and namespaces.
    pub namespaces: Arc<Namespaces>,
    /// The sessions.
    pub sessions: Arc<Sessions>,
    /// Removes sessions and namespaces.
    pub removals: Arc<Removals>,
    pub(crate) api: Arc<Api>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) telemetry: Arc<Telemetry>,
    /// `None`: this node has no cluster.
    cluster: Option<Arc<ClusterMember>>,
    /// `None`: the configuration has no archive.
    archive: Option<Arc<ArchiveTier>>,
    /// The time at which this node began to stop.
    stopping_since: OnceLock<Instant>,
    /// The raft groups. They stop last.
    consensus: Arc<Consensus>,
    /// Locked while the node is open, so that a second node cannot use the same data folder.
    pub(crate) lock: Arc<File>,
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
        crate::config::data_folder::prepare(data_dir)?;
        let lock = crate::config::data_folder::lock(data_dir)?;
        let auth = Authenticator::open(config.auth.tokens_file.as_deref())?;
        let sinks = TelemetrySinks::open(&config)?;
        let keys = NodeKeys::open(&config)?;
        let bucket = ArchiveTier::open_bucket(&config)?;
        refuse_orphans(data_dir)?;
        let clock = cluster.as_ref().map_or_else(|| start_clock(&config), |cluster| Arc::clone(&cluster.clock));
        let stamps = Arc::clone(&clock);
        let stamp = Arc::new(move || stamps.steady_unix_ms());
        let peers = cluster
            .clone()
            .map(|cluster| Arc::new(ClusterTransport(cluster, tokio::runtime::Handle::current())) as Arc<dyn Peers>);
        let consensus = Arc::new(Consensus::open(data_dir, stamp, peers.clone())?);
        crate::startup::release_0_1::migrate(&consensus, &config)?;
        joined(data_dir);
        if let Some(cluster) = &cluster {
            // Other nodes can connect from now on, so they must be able to check to which cluster the log belongs.
            let stored = stored_cluster_id(&consensus)?.or_else(|| recovered_cluster(data_dir));
            cluster.identify(consensus.member(), stored.unwrap_or_default());
            ClusterMember::prepare(cluster, &config.cluster.join);
        }
        let views = Arc::new(Views::default());
        let catalogue = Arc::new(Registry::open(&consensus, data_dir, Arc::clone(&views))?);
        if let Some(cluster) = &cluster {
            cluster.identify(consensus.member(), catalogue.cluster_id());
        }
        let group = SessionGroup::open(&consensus)?;
        let clock_watch = ClockWatch::open(&config, &clock, &group, &catalogue)?;
        let update = || catalogue.group().catch_up_blocking(MAX_CATCH_UP);
        // Without other nodes, nobody has newer namespaces.
        let has_others = cluster.is_some() && !catalogue.group().is_alone()?;
        let known = recovery::KnownNamespaces {
            keys: keys.as_ref().map(|keys| keys.for_parts(&views, &catalogue)),
            views,
            quotas: catalogue.quotas().borrow().clone(),
            secret: catalogue.digest_key(),
            weights_age: &|handle| catalogue.weights_age(handle),
            update: has_others.then_some(&update as &dyn Fn() -> bool),
        };
        let (blocks, background) = BlockStore::open(config.store(), consensus.member(), clock, known)?;

        let (config, names) = (Arc::new(config), Arc::clone(&catalogue));
        let clients = Clients::new(&config, instances, auth);
        let telemetry =
            Telemetry::new(&config, sinks, &blocks, catalogue.digest_key(), move |id| names.tenant_name(id));
        let (counters, masters) = (&telemetry.counters, keys.as_ref().map(|keys| Arc::clone(&keys.masters)));
        let namespaces = Namespaces::new(&catalogue, &blocks, keys, peers);
        let cluster = cluster.map(|cluster| {
            ClusterMember::new(&config, cluster, &blocks, &catalogue, group.consensus(), group.table(), counters)
        });
        let remote = cluster.as_ref().map(|cluster| &cluster.remote);
        let sessions = Sessions::new(&config, group, &blocks, &catalogue, &namespaces, remote, counters);
        let archive = bucket.map(|bucket| {
            let archive = ArchiveTier::open_archive(&config.archive, bucket, masters, &blocks);
            ArchiveTier::new(archive, &blocks, &catalogue, &namespaces, &sessions, remote, counters)
        });
        let removals =
            Removals::new(&blocks, &namespaces, &sessions, archive.as_ref().map(|archive| &archive.lifecycle));
        let loads = archive.as_ref().map(|archive| &archive.loads);
        let reads = Arc::new(ReadPath::new(&config, &blocks, remote, &sessions.replicas, loads, counters));
        let idle = Arc::new(IdleSessions::new(&config, archive.as_ref(), &sessions, &blocks));
        let list_turns = ListTurns::default();
        let inspect_api = Arc::new(InspectApi {
            config: Arc::clone(&config),
            blocks: Arc::clone(&blocks),
            clients: Arc::clone(&clients),
            telemetry: Arc::clone(&telemetry),
            catalogue: Arc::clone(&catalogue),
            cluster: cluster.clone(),
            sessions: Arc::clone(&sessions),
            archive: archive.clone(),
            idle: Arc::clone(&idle),
            list_turns: list_turns.clone(),
            readiness: Readiness::new(&catalogue, &sessions, cluster.as_ref()),
            clock_watch: Arc::clone(&clock_watch),
            epoch: rand::random(),
            fsck_runs: Default::default(),
        });
        let membership = cluster.as_ref().map(|cluster| Arc::clone(&cluster.membership));
        let members_api = Arc::new(MembersApi { membership, sessions: Arc::clone(&sessions) });
        let api = Arc::new(Api {
            session_api: SessionApi {
                config: Arc::clone(&config),
                blocks: Arc::clone(&blocks),
                telemetry: Arc::clone(&telemetry),
                namespaces: Arc::clone(&namespaces),
                sessions: Arc::clone(&sessions),
                archive: archive.clone(),
                idle: Arc::clone(&idle),
                removals: Arc::clone(&removals),
                reads: Arc::clone(&reads),
                list_turns,
            },
            catalogue_api: CatalogueApi {
                auth: Arc::clone(&clients.auth),
                config: Arc::clone(&config),
                blocks: Arc::clone(&blocks),
                catalogue: Arc::clone(&catalogue),
                namespaces: Arc::clone(&namespaces),
                sessions: Arc::clone(&sessions),
                archive: archive.clone(),
                removals: Arc::clone(&removals),
            },
            archive_api: ArchiveApi {
                config: Arc::clone(&config),
                sessions: Arc::clone(&sessions),
                archive: archive.clone(),
                walk_turns: Default::default(),
            },
            nodes_api: NodesApi {
                catalogue: Arc::clone(&catalogue),
                cluster: cluster.clone(),
                sessions: Arc::clone(&sessions),
                inspect_api: Arc::clone(&inspect_api),
                members_api: Arc::clone(&members_api),
            },
            members_api,
            inspect_api,
            clock_watch,
            reads,
            config: Arc::clone(&config),
            blocks: Arc::clone(&blocks),
            clients: Arc::clone(&clients),
            telemetry: Arc::clone(&telemetry),
            catalogue,
            namespaces: Arc::clone(&namespaces),
            cluster: cluster.clone(),
            sessions: Arc::clone(&sessions),
            archive: archive.clone(),
            endpoints: OnceLock::new(),
            grants: Grants::new(&blocks, cluster.as_ref().map(|cluster| &cluster.remote)),
            last_replies: Arc::default(),
            mobile_clients: Default::default(),
        });
        let node = Arc::new(Self {
            config,
            blocks,
            namespaces,
            sessions,
            removals,
            api,
            clients,
            telemetry,
            cluster,
            archive,
            stopping_since: OnceLock::new(),
            consensus,
            lock: Arc::new(lock),
        });
        Ok((node, background))
    }

    /// Starts the background work.
    pub fn start(self: &Arc<Self>, background: Background) {
        self.telemetry.describe_metrics(&self.api.inspect_api.gauges(&self.blocks.usage()));
        // This comes before the first tick, so that all metrics exist from the start.
        self.publish_metrics();
        self.blocks.start(background);
        self.blocks.spawn(Arc::clone(self).tick());
        let record = ClockRecord::of(&self.config.data_dir);
        self.blocks.spawn(record.keep(Arc::clone(&self.blocks.clock), self.blocks.stopping().clone()));
        self.blocks.spawn(Arc::clone(&self.api.clock_watch).watch(self.blocks.stopping().clone()));
        self.telemetry.start();
        self.namespaces.start();
        self.sessions.start(self.removals.clone());
        if let Some(archive) = &self.archive {
            archive.start();
        }
        if let Some(cluster) = &self.cluster {
            cluster.start(&self.blocks, &self.telemetry.counters);
            let coming_back = Arc::clone(&self.api.inspect_api.readiness).come_back();
            self.blocks.spawn(self.blocks.stopping().clone().run_until_cancelled_owned(coming_back).map(drop));
        }
    }

    /// Copies the numbers of all components to the metrics recorder.
    pub(crate) fn publish_metrics(&self) {
        let usage = self.blocks.usage();
        self.telemetry.publish_metrics(&usage, &self.api.inspect_api.gauges(&usage));
    }

    /// Begins to stop, if the node has not done it before. Returns the time at which it did.
    pub(crate) fn begin_stop(&self) -> Instant {
        *self.stopping_since.get_or_init(Instant::now)
    }

    /// Stops the node cleanly. Must be called after the last connection has ended.
    pub async fn close(self: &Arc<Self>) {
        tokio::join!(self.blocks.close(self.begin_stop() + self.config.shutdown.writes()), self.telemetry.flush());
        // This comes last, because the work before it can still change sessions and namespaces.
        let consensus = Arc::clone(&self.consensus);
        match tokio::task::spawn_blocking(move || consensus.stop()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the raft log was not closed cleanly"),
            Err(error) => tracing::error!(%error, "a task failed while it closed the raft log"),
        }
        if let Some(cluster) = &self.cluster {
            cluster.connections.close();
        }
    }

    /// Lets other nodes lead the raft groups, because this node stops. Does nothing without a cluster.
    pub(crate) async fn hand_over(&self) {
        if let Some(cluster) = &self.cluster {
            cluster.membership.hand_over().await;
        }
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
            for instance in self.clients.instances.live.take_ended(Instant::now()) {
                self.end_instance(instance);
            }
            if published.elapsed() >= METRICS_EVERY {
                published = Instant::now();
                if let Some(cluster) = &self.cluster {
                    cluster.remote.expire_leases();
                }
                self.publish_metrics();
                self.telemetry.slow_calls.next_second();
            }
        }
    }

    fn end_instance(&self, instance: InstanceId) {
        self.blocks.end_instance(instance);
        if let Some(cluster) = &self.cluster {
            cluster.remote.end_instance(instance);
        }
        self.clients.end_instance(instance);
    }
}
