//! A cluster within this process.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{Call, Client, ClientConfig, GetItem, LookupQuery, Namespace, OnUnreachable};
use kvkeep_core::{GroupId, Handle, MemberId, PartId, RankId, TenantId};
use kvkeep_node::config::Config;
use kvkeep_node::embedded::EmbeddedNode;
use kvkeep_node::size::ByteSize;
use kvkeep_proto::v1;
use kvkeep_rdma::CardOptions;
use kvkeep_rdma::faulty::{Fabric, FabricFaults};
use kvkeep_store::get::{Compare, Fetched, PartRead};
use kvkeep_store::{BlockStore, Caller};
use kvkeep_tests::blocks::namespace;
use kvkeep_tests::node::{disk_folder, liveness_timeout};
use kvkeep_tests::{address_to_keep, layouts, payload};
use kvkeep_tiers::dram::Pinned;
use kvkeep_waiting::eventually;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

pub const CARDS: u32 = 2;
/// The default of `rdma.queue_pairs`.
pub const QUEUE_PAIRS: u32 = 4;

/// The cards and the TCP connections between the nodes.
pub struct Network {
    pub fabric: Fabric,
    /// All bytes that have passed between the nodes' sockets.
    pub socket_bytes: Arc<AtomicU64>,
    /// The options of each attempt to open a card.
    pub opened: Arc<Mutex<Vec<CardOptions>>>,
    moving: JoinHandle<()>,
    addresses: Vec<String>,
}

/// A node with an engine. The cards of node 1 are `card1_0` and `card1_1`.
pub struct Host {
    pub server: EmbeddedNode,
    pub blocks: Arc<BlockStore>,
    pub client: Client,
    pub engine: Namespace,
    pub number: u64,
    handle: Handle,
    _folders: [TempDir; 2],
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, total: Arc<AtomicU64>) -> std::io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    let mut buffer = vec![0; 64 << 10];
    while let len @ 1.. = from.read(&mut buffer).await? {
        total.fetch_add(len as u64, Ordering::Relaxed);
        to.write_all(&buffer[..len]).await?;
    }
    Ok(())
}

async fn count_bytes(listener: TcpListener, target: String, total: Arc<AtomicU64>) {
    while let Ok((caller, _)) = listener.accept().await {
        let Ok(node) = TcpStream::connect(&target).await else { continue };
        let (from_caller, to_caller) = caller.into_split();
        let (from_node, to_node) = node.into_split();
        tokio::spawn(forward(from_caller, to_node, Arc::clone(&total)));
        tokio::spawn(forward(from_node, to_caller, Arc::clone(&total)));
    }
}

impl Network {
    pub fn new(seed: u64) -> Self {
        let fabric = Fabric::new(seed, FabricFaults::default());
        let moving = tokio::spawn(fabric.clone().run());
        Self { fabric, moving, socket_bytes: Arc::default(), opened: Arc::default(), addresses: Vec::new() }
    }

    /// Keeps all reads on the wire until [`Self::resume`].
    pub async fn pause(&mut self) {
        self.moving.abort();
        assert!((&mut self.moving).await.unwrap_err().is_cancelled());
    }

    pub fn resume(&mut self) {
        self.moving = tokio::spawn(self.fabric.clone().run());
    }

    /// Starts another node.
    pub async fn add(&mut self, change: impl Fn(&mut Config)) -> Host {
        let number = self.addresses.len() as u64 + 1;
        let folders = [disk_folder(), tempfile::tempdir_in("/dev/shm").unwrap()];
        let [disk, memory] = folders.each_ref().map(|folder| folder.path().display());
        let secret = format!("{disk}/secret");
        fs::write(&secret, "the secret of this test cluster").unwrap();
        fs::set_permissions(&secret, Permissions::from_mode(0o600)).unwrap();
        let listen = address_to_keep();
        let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = relay.local_addr().unwrap().to_string();
        tokio::spawn(count_bytes(relay, listen.clone(), Arc::clone(&self.socket_bytes)));
        let mut config: Config = toml::from_str(&format!(
            r#"
            node_name = "node-{number}"
            data_dir = "{disk}/data"
            listen = {{ grpc = "127.0.0.1:0", unix = "{memory}/socket", nodes = "{listen}" }}
            dram = {{ dir = "{memory}", bytes = "64MiB" }}
            nvme = {{ bytes = "128MiB", keep_free_bytes = "1MiB", codec = "raw" }}
            [cluster]
            secret_file = "{secret}"
            address = "{address}"
            silence_timeout_ms = 5000
            lookup_timeout_ms = 5000
            "#
        ))
        .unwrap();
        config.cluster.join.extend(self.addresses.first().cloned());
        config.rdma.devices = (0..CARDS).map(|position| format!("card{number}_{position}")).collect();
        change(&mut config);
        self.addresses.push(address);
        let fabric = self.fabric.clone();
        let opened = Arc::clone(&self.opened);
        let open_card = move |options: &CardOptions| {
            opened.lock().push(options.clone());
            fabric.open(&options.name)
        };
        let server = EmbeddedNode::start(config.resolve().unwrap(), open_card).await.unwrap();

        let mut settings = ClientConfig::to(format!("unix:{memory}/socket"));
        settings.on_unreachable = OnUnreachable::Errors;
        settings.liveness_timeout = liveness_timeout();
        let client = Client::connect(settings).await.unwrap();
        let engine = namespace(&client, &layouts::any_size(1 << 20)).await;
        let blocks = Arc::clone(&server.node.blocks);
        let handle = blocks.views.all()[0].handle();
        Host { server, blocks, client, engine, number, handle, _folders: folders }
    }

    /// Starts two nodes, and waits for their links.
    pub async fn pair(&mut self, change: impl Fn(&mut Config)) -> [Host; 2] {
        let hosts = [self.add(&change).await, self.add(&change).await];
        for host in &hosts {
            host.wait_for_pairs(CARDS).await;
        }
        hosts
    }
}

/// Lets a get read 16 parts at the same time instead of two. Each counts as the largest of the layout, against 1/32 of the tier.
pub fn overlap_reads(config: &mut Config) {
    config.dram.bytes = ByteSize(512 << 20);
    config.dram.ready_bytes = Some(ByteSize(0));
}

fn caller() -> Caller {
    Caller::node(TenantId(0))
}

fn slot_of(fetched: Fetched) -> Option<Pinned> {
    if let Fetched::Hit { part, .. } = fetched { Some(part) } else { None }
}

impl Host {
    pub async fn transports(&self) -> v1::NodeTransports {
        self.client.admin().status(&Call::default()).await.unwrap().transports.unwrap()
    }

    pub async fn counter(&self, name: &str) -> u64 {
        self.client.stats(&Call::default()).await.unwrap().counters[name]
    }

    pub async fn wait_for_pairs(&self, pairs: u32) {
        let count = async || self.transports().await.peers.iter().map(|peer| peer.rdma_pairs).sum::<u32>();
        eventually("the cards are connected", async || count().await == pairs).await;
    }

    pub fn id(&self, key: &[u8]) -> PartId {
        PartId { digest: self.blocks.digests(caller(), self.handle, [key])[0], group: GroupId(0), rank: RankId(0) }
    }

    /// The slot of a stored block. Unlike a get, this would neither notice nor repair any damage.
    pub async fn slot(&self, key: &[u8]) -> Option<Pinned> {
        let read = PartRead { id: self.id(key), key: None, offset: 0, length: 0, version: None };
        slot_of(self.blocks.fetch(caller(), self.handle, read, Compare::None).await)
    }

    /// Copies a block without waiting for its advertisement.
    pub async fn copy(&self, key: &[u8], from: &Self) -> Option<Pinned> {
        slot_of(self.server.copy_part(caller(), self.handle, self.id(key), MemberId(from.number)).await?)
    }

    /// Loads a prefix as an engine does. Every block must be a hit with the right bytes.
    pub async fn load(&self, keys: &[Bytes], bytes: usize) {
        let call = Call::default();
        let query = LookupQuery::of(keys.to_vec()).leased(Duration::from_secs(30));
        let mut leases = Vec::new();
        eventually("the prefix is found", async || {
            let prefix = self.engine.lookup(&query, &call).await.unwrap();
            leases.extend(prefix.lease_id());
            prefix.prefix_blocks as usize == keys.len()
        })
        .await;
        let items = Vec::from_iter(keys.iter().cloned().map(GetItem::of));
        for (key, part) in keys.iter().zip(self.engine.get(&items, leases.last().copied(), &call).await.unwrap()) {
            assert!(part.is_hit(), "{:?} {:?}", part.status, part.reason);
            assert!(part.data == payload::block(key, bytes), "wrong bytes");
        }
        self.engine.release(&leases, &[], &call).await.unwrap();
    }
}

pub async fn stop(hosts: impl IntoIterator<Item = Host>) {
    let stopping = hosts.into_iter().map(async |host| {
        drop((host.engine, host.client));
        host.server.stop().await.unwrap();
    });
    futures_util::future::join_all(stopping).await;
}
