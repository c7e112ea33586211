//! The other nodes of the cluster: connections to them, and the blocks that they have.
//!
//! ```text
//! this node                                            another node
//! control  ── raft messages, heartbeats ─────────────> accept ──> raft groups, prefix index
//! snapshot ── state of a raft group ─────────────────> accept
//! search   ── lookup ────────────────────────────────> accept ──> api, as for clients
//! remote   ── lease, release, remove ────────────────> accept ──> api, as for clients
//! transfer ── get, many parts in one call ───────────> accept ──> api, as for clients
//! replicas ── durable blocks of a session ───────────> accept ──> sessions, which read them with `transfer`
//! spill    ── prefixes that this node will evict ────> accept ──> spill, which reads them with `transfer`
//! ```
//! Each arrow is a separate connection, so that a large transfer does not delay heartbeats. [`Cluster`] has these connections,
//! and exists before the node is open: `identity` (who this node is, and the first message of a connection) -> `accept` -> `control` ->
//! `calls` -> `snapshot` -> `join` (with `founding`) -> `replicas` -> `overview`. [`ClusterMember`] adds the parts that need the blocks and the catalogue:
//! `membership` (the members of the raft groups, with `raft_members`), `advertise`, `remote` (with `leases`, `held_lease`, `rdma_links`, `search` and `transfer`),
//! `prefix_moves` (which node keeps a prefix that two have), `spill` (with `cold_prefixes`), and `pooling` (with `placer`, `shared_policy` and
//! `client_memory`).
//!
//! `witness` keeps copies of a data folder out of the cluster, and `rendezvous` finds nodes that have moved.
//!
//! `kvkeep_cluster` decides which node to ask. A put and a hit on this node never wait for another node.

mod accept;
mod advertise;
mod calls;
mod client_memory;
pub(crate) mod cold_prefixes;
mod control;
mod founding;
mod held_lease;
mod identity;
mod join;
mod leases;
mod member;
mod membership;
mod overview;
mod placer;
mod pooling;
mod prefix_moves;
mod raft_members;
mod rdma_links;
mod remote;
mod rendezvous;
mod replicas;
mod search;
mod shared_policy;
mod snapshot;
mod spill;
mod split_blocks;
mod transfer;
mod witness;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvkeep_cluster::identity::{AddressSource, PeerAddress};
use kvkeep_cluster::{Advertisements, Location, NodeStatus, PeerHealth, PrefixHash, PrefixIndex};
use kvkeep_core::{Digest, Error, ErrorKind, InstanceId, MemberId, Result, TenantId};
use kvkeep_raft::GroupHandle;
use kvkeep_store::clock::Clock;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::rdma::PeerLinks;
use control::{MAX_QUEUED_MESSAGES, QueuedMessage};
use identity::Identity;
use transfer::Transfers;

pub(crate) use advertise::room_for_sessions;
pub(crate) use client_memory::ClientMemory;
pub(crate) use control::ClusterTransport;
pub(crate) use identity::{close_when_silent, joined, recovered_cluster, store_recovered_cluster};
pub(crate) use member::ClusterMember;
pub(crate) use membership::Membership;
pub(crate) use remote::RemoteBlocks;
pub(crate) use replicas::{parts_from_proto, session_from_proto};
pub(crate) use search::PrefixSearch;
pub(crate) use transfer::{RemoteGet, stored_part, whole};

/// Every release that can form a cluster applies the commands of this version, so an absent node does not hold them up.
const FIRST_CLUSTER_VERSION: u32 = 2;

/// Number of changes that are kept for nodes that receive them late. Beyond it, they get the whole list again.
const MAX_ADVERTISEMENT_LOG: usize = 65_536;
/// Number of tenants for which connections are made in advance: those whose clients have connected last.
const EXPECTED_TENANTS: usize = 4;
/// Maximum number of histories of blocks that wait for a node, or from it.
const MAX_HISTORIES: usize = 16_384;

/// The connections of this node to the others.
pub(crate) struct Cluster {
    identity: Identity,
    /// It exists before the node is open, so that even the first heartbeats count.
    pub(crate) clock: Arc<Clock>,
    nodes: RwLock<BTreeMap<MemberId, Arc<RemoteNode>>>,
    /// Raft groups that can receive messages.
    groups: RwLock<HashMap<u64, GroupHandle>>,
    index: Arc<PrefixIndex>,
    /// The blocks that other nodes have begun to advertise, until the eviction policy has heard of them.
    stored_elsewhere: Mutex<Vec<u64>>,
    advertisements: Mutex<Advertisements>,
    /// The blocks that this node lacks although it has a successor. It advertises them as [`PrefixHash::continued`].
    gaps: Mutex<HashSet<Digest>>,
    /// Notified when the advertisements have changed.
    advertised: watch::Sender<u64>,

    /// The status of this node for the others.
    status: Mutex<NodeStatus>,

    /// `cluster.silence_timeout_ms`.
    silence_timeout: Duration,
    /// The tenants for which connections are made in advance.
    expected_tenants: Mutex<VecDeque<TenantId>>,

    started: Instant,
    /// Cancelled when this node begins to stop. It then still takes part in the raft groups.
    stop: CancellationToken,
    /// Ends the connections to the other nodes.
    closed: CancellationToken,
    /// Notified when the address or the process of a node has changed.
    addresses: Notify,

    /// The last node of another cluster that has taken this one for a member of its own: the time, and its address.
    former_peer: Mutex<Option<(Instant, String)>>,
    /// The answer to inquiries while this node waits for a cluster with an empty data folder.
    no_cluster: Mutex<Option<kvkeep_proto::v1::NoCluster>>,
}

/// Another node of the cluster.
struct RemoteNode {
    id: MemberId,
    address: Mutex<PeerAddress>,
    health: Mutex<PeerHealth>,
    /// The names of its zone and its host.
    location: Mutex<(String, String)>,
    /// The raft messages that wait for it.
    raft: mpsc::Sender<QueuedMessage>,
    calls: calls::IdleCalls,
    ping_now: Notify,
    /// When its last stall began.
    stalled_at: Mutex<Instant>,
    transfers: Transfers,
    links: PeerLinks,
    policy: Mutex<PolicyMail>,
    /// The numbers of its starts whose control connections are open.
    starts: Mutex<Vec<u32>>,
    /// Why it refuses this node, or this node does not trust it.
    refusal: Mutex<Option<String>>,
    /// It can apply the commands of the catalogue up to this version, as far as it has announced that.
    catalogue_version: AtomicU32,
    /// The last change of the catalogue that it had applied when it connected.
    catalogue_index: AtomicU64,
    known_since: Instant,
    /// Cancelled when it is removed. If it is restored, it gets new connections and tasks.
    forgotten: CancellationToken,
}

impl RemoteNode {
    /// The address at which to call it.
    fn address(&self) -> String {
        self.address.lock().current().to_owned()
    }
}

/// What the eviction policies of two nodes tell each other with their heartbeats.
#[derive(Default)]
struct PolicyMail {
    unsent: PolicyNews,
    received: PolicyNews,
}

#[derive(Default)]
struct PolicyNews {
    learned: bytes::Bytes,
    histories: HashMap<u64, u32>,
}

impl Cluster {
    /// Prepares the connections. `None` if the configuration has no port for other nodes.
    ///
    /// # Errors
    /// `Config` if the secret or the certificate authority cannot be read.
    pub(crate) fn new(config: &Config, stop: CancellationToken) -> Result<Option<Arc<Self>>> {
        let Some(identity) = Identity::new(config)? else { return Ok(None) };
        let max = config.cluster.max_advertisements as usize;
        let status = NodeStatus {
            no_disk: config.nvme.off,
            location: Location::new(&identity.zone, &identity.host),
            copies: config.cluster.copies,
            ..NodeStatus::default()
        };
        Ok(Some(Arc::new(Self {
            identity,
            clock: crate::config::clock::start_clock(config),
            nodes: RwLock::default(),
            groups: RwLock::default(),
            index: Arc::default(),
            gaps: Mutex::default(),
            stored_elsewhere: Mutex::default(),
            advertisements: Mutex::new(Advertisements::new(max, MAX_ADVERTISEMENT_LOG)),
            advertised: watch::Sender::default(),
            status: Mutex::new(status),
            silence_timeout: Duration::from_millis(config.cluster.silence_timeout_ms.into()),
            expected_tenants: Mutex::default(),
            started: Instant::now(),
            stop,
            closed: CancellationToken::new(),
            addresses: Notify::new(),
            former_peer: Mutex::default(),
            no_cluster: Mutex::default(),
        })))
    }

    /// The number of this node. 0 until it has joined.
    pub(crate) fn member(&self) -> MemberId {
        self.identity.member()
    }

    /// The time since the start, for `PeerHealth`.
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Ends the connections to the other nodes. Call this after the raft groups have stopped.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Whether another node runs, can be reached and does not stop.
    pub(crate) fn answers(&self, member: MemberId) -> bool {
        self.node(member).is_some_and(|node| node.health.lock().answers(self.now()))
    }

    /// The names of the zone and the host of a node. They are empty if they are unknown.
    pub(crate) fn location(&self, member: MemberId) -> (String, String) {
        match self.node(member) {
            Some(node) => node.location.lock().clone(),
            None if member == self.member() => (self.identity.zone.clone(), self.identity.host.clone()),
            None => Default::default(),
        }
    }

    /// Fails if another node cannot apply the commands of a [version](kvkeep_core::catalogue::CatalogueCommand::VERSION), or has not said so since the start
    /// of this node.
    pub(crate) fn check_commands(&self, version: u32) -> Result<()> {
        let is_old = |node: &&Arc<RemoteNode>| node.catalogue_version.load(Ordering::Relaxed) < version;
        let Some(old) = self.nodes.read().values().find(is_old).map(|node| node.id) else { return Ok(()) };
        let message = "a node has an older version of kvkeepd that cannot apply this change, or it does not answer: upgrade or \
                       start it, or remove a lost node with `kvkeep node remove`, then try again";
        Err(Error::new(ErrorKind::Unavailable, message).with("node", old))
    }

    fn node(&self, id: MemberId) -> Option<Arc<RemoteNode>> {
        self.nodes.read().get(&id).cloned()
    }

    /// Notes the address of another node in the catalogue, and connects to it if it is new.
    fn set_address(self: &Arc<Self>, id: MemberId, address: &str) {
        self.learn_address(id, address, AddressSource::Catalogue);
    }

    /// As [`Self::set_address`], for an address from any source.
    fn learn_address(self: &Arc<Self>, id: MemberId, address: &str, source: AddressSource) {
        if id == self.member() || id.0 == 0 || address.is_empty() {
            return;
        }
        if let Some(known) = self.node(id) {
            if known.address.lock().learn(address, source) {
                tracing::info!(node = %id, address, "another node has a new address");
                known.calls.clear();
                self.addresses.notify_waiters();
            }
            return;
        }
        let (raft, queue) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let node = Arc::new(RemoteNode {
            id,
            address: Mutex::new(PeerAddress::new(address, source)),
            health: Mutex::default(),
            location: Mutex::default(),
            raft,
            calls: calls::IdleCalls::default(),
            ping_now: Notify::new(),
            stalled_at: Mutex::new(Instant::now()),
            transfers: Transfers::default(),
            links: PeerLinks::default(),
            policy: Mutex::default(),
            starts: Mutex::default(),
            refusal: Mutex::default(),
            catalogue_version: AtomicU32::new(FIRST_CLUSTER_VERSION),
            catalogue_index: AtomicU64::new(0),
            known_since: Instant::now(),
            forgotten: CancellationToken::new(),
        });
        let mut nodes = self.nodes.write();
        if nodes.contains_key(&id) {
            return;
        }
        nodes.insert(id, Arc::clone(&node));
        drop(nodes);
        crate::tasks::spawn(Arc::clone(&node).keep_pinging(Arc::clone(self)));
        crate::tasks::spawn(Arc::clone(self).control(node, queue));
    }

    /// Forgets a node that was removed from the cluster. Its connection ends.
    fn forget(&self, id: MemberId) {
        if let Some(node) = self.nodes.write().remove(&id) {
            node.forgotten.cancel();
            tracing::info!(node = %id, "another node was removed from the cluster");
            self.addresses.notify_waiters();
        }
    }

    /// A client of this tenant has connected, so its lookups will need connections to the other nodes.
    pub(crate) fn expect_tenant(&self, tenant: TenantId) {
        let mut tenants = self.expected_tenants.lock();
        if tenant == kvkeep_core::catalogue::NO_TENANT || tenants.contains(&tenant) {
            return;
        }
        tenants.push_back(tenant);
        if tenants.len() > EXPECTED_TENANTS {
            // Many tenants take turns, so the connections wait for the next ping instead of being made for every call.
            tenants.pop_front();
            return;
        }
        drop(tenants);
        self.nodes.read().values().for_each(|node| node.ping_now.notify_one());
    }

    /// The number of other nodes that answer.
    pub(crate) fn answering(&self) -> usize {
        self.nodes.read().values().filter(|node| node.health.lock().answers(self.now())).count()
    }

    /// Number of prefixes that this node advertises, that it does not advertise because of the limit, and that other nodes have
    /// advertised.
    pub(crate) fn prefixes(&self) -> [u64; 3] {
        let own = self.advertisements.lock();
        [own.len() as u64, own.dropped(), self.index.len() as u64]
    }

    /// The instance id with which this node makes calls for a tenant.
    fn instance(&self, tenant: TenantId) -> InstanceId {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.member().0.to_le_bytes());
        id[8..12].copy_from_slice(&tenant.0.to_le_bytes());
        // Different for each start, because the other node still has the leases of an earlier one.
        id[12..].copy_from_slice(&self.identity.start.to_le_bytes());
        InstanceId(id)
    }

    /// The nodes that can be asked for cached blocks, the least busy one first.
    fn usable(&self) -> Vec<MemberId> {
        let now = self.now();
        let load = |node: &Arc<RemoteNode>| Some((node.health.lock().usable(now)?.load, node.id));
        let mut nodes: Vec<_> = self.nodes.read().values().filter_map(load).collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, member)| member).collect()
    }

    /// Those of them that advertise a block.
    fn holders(&self, block: PrefixHash) -> Vec<MemberId> {
        self.index.holders(block, &self.usable())
    }
}
