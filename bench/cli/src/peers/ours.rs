//! KVKeep's own paths: a node without TLS, a node with TLS, and the clients of each path.
//!
//! To add a path, add a variant to `Operation`, its call to `client`, and a line to [`paths`].

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use kvkeep_client::{
    Call, ClientConfig, GetItem, LookupQuery, Namespace, Put, PutBlock, Region, Transport, TransportPreference,
};
use kvkeep_core::{InstanceId, RequestId};
use tokio::runtime::Runtime;

use super::certificate::Certificate;
use super::memory::{Memory, pages};
use super::{BATCH, BLOCK_BYTES, BLOCKS, CONNECTIONS, Lane, NETWORK, Path, SAME_HOST, name};
use crate::blocks::{key, keys, namespace, store};
use crate::compare::Case;
use crate::node::{Node, NodeArgs};

/// Settings of a node, with memory for all blocks that are read and put.
const SETTINGS: &str = "[dram]\nbytes = \"2GiB\"\n\n[nvme]\noff = true\n";
/// Numbers of keys for lookups without a hit: prompts of 1,024, 16,384 and 65,536 tokens, with 16 tokens per key.
const MISSED_KEYS: [usize; 3] = [64, 1024, 4096];
/// Blocks per call while the node is filled.
const FILL_BATCH: usize = 8;
/// The token of the node with TLS.
const TLS_TOKEN: &str = "kvkeep-bench-0123456789";
/// Lease of a mapped get.
const LEASE: Duration = Duration::from_secs(30);
/// Next id for a put. No id is used twice.
static FRESH: AtomicU64 = AtomicU64::new(1 << 32);

/// A node with the settings for its clients.
pub struct Served {
    node: Arc<Node>,
    config: ClientConfig,
    namespace: Namespace,
    memory: Arc<Memory>,
}

/// The call of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    /// An empty call.
    Ping,
    /// A lookup of keys that were never stored: the cost of a store without hits.
    MissedLookup,
    /// A get into ordinary memory.
    Get,
    /// A put from ordinary memory.
    Put,
    /// A get into a registered region.
    RegionGet,
    /// A put from a registered region.
    RegionPut,
    /// A lookup with a lease whose blocks are read in place. Nothing is copied.
    MappedGet,
}

/// Starts the nodes, stores the blocks and returns all paths. Those with TLS need a certificate.
pub async fn paths(
    args: &NodeArgs,
    memory: &Arc<Memory>,
    certificate: Option<&Certificate>,
) -> anyhow::Result<Vec<Case<Path>>> {
    use Operation::{Get, MappedGet, MissedLookup, Ping, Put, RegionGet, RegionPut};
    let node = args.start("plain", SETTINGS).await?;
    let plain = Served::connect(node.client_config(), node, memory).await?;
    let socket = Transport::Socket;
    let mut paths = vec![plain.path("empty_call", Ping, socket, 1, 1)?];
    for batch in MISSED_KEYS {
        paths.push(plain.path("missed_lookup", MissedLookup, socket, batch, 1)?);
    }
    for batch in [BATCH, 1] {
        for (name, method) in [("region_get", RegionGet), ("region_put", RegionPut), ("mapped_get", MappedGet)] {
            paths.push(plain.path(name, method, socket, batch, 1)?);
        }
        for connections in CONNECTIONS {
            paths.push(plain.path("port_get", Get, Transport::Port, batch, connections)?);
            paths.push(plain.path("port_put", Put, Transport::Port, batch, connections)?);
        }
    }
    if let Some(certificate) = certificate {
        let tls = Served::start_tls(args, certificate, memory).await?;
        for (batch, connections) in [BATCH, 1].into_iter().flat_map(|batch| CONNECTIONS.map(|n| (batch, n))) {
            paths.push(tls.path("port_get_tls", Get, Transport::Port, batch, connections)?);
            paths.push(tls.path("port_put_tls", Put, Transport::Port, batch, connections)?);
        }
    }
    Ok(paths)
}

impl Served {
    async fn connect(config: ClientConfig, node: Node, memory: &Arc<Memory>) -> anyhow::Result<Arc<Self>> {
        let namespace = namespace(config.clone(), "peers", BLOCK_BYTES as u64).await?;
        Ok(Arc::new(Self { node: Arc::new(node), config, namespace, memory: Arc::clone(memory) }))
    }

    async fn start_tls(args: &NodeArgs, certificate: &Certificate, memory: &Arc<Memory>) -> anyhow::Result<Arc<Self>> {
        let Certificate { folder, cert, key } = certificate;
        let tokens = folder.path().join("tokens");
        std::fs::write(&tokens, format!("bench {TLS_TOKEN} admin\n"))?;
        std::fs::set_permissions(&tokens, std::fs::Permissions::from_mode(0o600))?;
        let listen =
            format!("\n[listen]\ntls_cert = {cert:?}\ntls_key = {key:?}\n\n[auth]\ntokens_file = {tokens:?}\n");
        let node = args.start("tls", &(SETTINGS.to_owned() + &listen)).await?;
        let port = node.listen.rsplit(':').next().context("the node's port")?;
        let config = ClientConfig {
            token: Some(TLS_TOKEN.to_owned()),
            ca_pem: Some(std::fs::read_to_string(cert)?),
            endpoint: format!("https://localhost:{port}"),
            ..node.client_config()
        };
        Self::connect(config, node, memory).await
    }

    /// Stores the blocks that the node does not have. Puts may have evicted some.
    pub async fn store(&self) -> anyhow::Result<()> {
        for first in (0..BLOCKS).step_by(FILL_BATCH) {
            let block = |n: usize| PutBlock::of(key(n as u64), self.memory.block(n));
            let blocks = (first..first + FILL_BATCH).map(block).collect();
            store(&self.namespace, &Put { blocks, unordered: true, ..Put::default() }).await?;
        }
        Ok(())
    }

    /// Makes a path with this number of clients.
    fn path(
        self: &Arc<Self>,
        path: &str,
        method: Operation,
        transport: Transport,
        batch: usize,
        connections: usize,
    ) -> anyhow::Result<Case<Path>> {
        let name = name(path, batch, connections);
        let config = ClientConfig { transport: TransportPreference::Only(transport), ..self.config.clone() };
        let lanes = (0..connections).map(|lane| client(&config, &self.memory, method, batch, lane, connections));
        let lanes = lanes.collect::<anyhow::Result<_>>().with_context(|| name.clone())?;
        let bytes = if matches!(method, Operation::Ping | Operation::MissedLookup) { 0 } else { batch * BLOCK_BYTES };
        let reads = matches!(method, Operation::Get | Operation::RegionGet | Operation::MappedGet);
        let what =
            Path::Lanes { lanes, bytes, server: Some(Arc::clone(&self.node)), stored: reads.then(|| Arc::clone(self)) };
        let group = if transport == Transport::Socket { SAME_HOST } else { NETWORK };
        Ok(Case { group, ..Case::new(name, what) })
    }
}

/// Makes a client with its own runtime, like the worker of an engine. `lane` is its number.
fn client(
    config: &ClientConfig,
    memory: &Arc<Memory>,
    method: Operation,
    batch: usize,
    lane: usize,
    lanes: usize,
) -> anyhow::Result<Lane> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("a runtime")?;
    // A runtime waits for its tasks when it is dropped, which is not allowed on a thread of another runtime. So it is leaked.
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    let config = ClientConfig { instance: InstanceId(rand::random()), ..config.clone() };
    let connecting = namespace(config, "peers", BLOCK_BYTES as u64);
    let namespace = tokio::task::block_in_place(|| runtime.block_on(connecting))?;
    // Each client has its share of the blocks, and as much memory for gets.
    let (memory, blocks) = (Arc::clone(memory), BLOCKS / lanes);
    let first = lane * blocks;
    let mut buffer = pages(if method == Operation::Get { blocks * BLOCK_BYTES } else { 0 });
    let region = Region::new(if matches!(method, Operation::RegionGet | Operation::RegionPut) {
        blocks * BLOCK_BYTES
    } else {
        1
    })?;
    if method == Operation::RegionPut {
        (0..blocks).for_each(|n| region.write(n * BLOCK_BYTES, &memory.block(first + n)));
    }
    // The next block, and the lease of the last mapped lookup.
    let (mut next, mut lease) = (0, None);
    Ok(Box::new(move || {
        let at = next;
        next = (at + batch) % blocks;
        let call = Call::of(RequestId::new(&rand::random::<[u8; 8]>()).expect("8 bytes are a request id"));
        let stored = (first + at) as u64..(first + at + batch) as u64;
        let fresh = FRESH.fetch_add(batch as u64, Ordering::Relaxed);
        let fresh = fresh..fresh + batch as u64;
        let items = || stored.clone().map(|id| GetItem::of(key(id))).collect::<Vec<_>>();
        // SAFETY: a client has one call at a time, and nothing else uses its region.
        let slice = |n| unsafe { region.slice(n * BLOCK_BYTES, BLOCK_BYTES) };
        let buffers = || (at..at + batch).map(slice).collect::<Vec<_>>();
        // The arguments are made before the measurement starts.
        let began;
        match method {
            Operation::Ping => {
                began = Instant::now();
                runtime.block_on(namespace.client().ping())?;
            }
            Operation::MissedLookup => {
                let query = LookupQuery::of(keys(fresh)).leased(LEASE);
                began = Instant::now();
                let found = runtime.block_on(namespace.lookup(&query, &call))?.prefix_blocks;
                ensure!(found == 0, "{found} keys were found");
            }
            Operation::Get => {
                let range = at * BLOCK_BYTES..(at + batch) * BLOCK_BYTES;
                let (items, mut into) = (items(), buffer[range].chunks_mut(BLOCK_BYTES).collect::<Vec<_>>());
                began = Instant::now();
                let got = runtime.block_on(namespace.get_into(&items, &mut into, None, &call))?;
                ensure!(got.iter().all(|g| g.is_hit() && g.len == BLOCK_BYTES), "a get did not return all blocks");
            }
            Operation::RegionGet => {
                let (items, buffers) = (items(), buffers());
                began = Instant::now();
                let got = runtime.block_on(namespace.get_into_region(&items, &buffers, None, &call))?;
                ensure!(got.iter().all(|g| g.is_hit() && g.len == BLOCK_BYTES), "a get did not return all blocks");
            }
            Operation::Put => {
                let data = (first + at..).map(|n| memory.block(n % BLOCKS));
                let blocks = fresh.zip(data).map(|(id, data)| PutBlock::of(key(id), data)).collect();
                let put = Put { blocks, unordered: true, ..Put::default() };
                began = Instant::now();
                runtime.block_on(store(&namespace, &put))?;
            }
            Operation::RegionPut => {
                let blocks = fresh.zip(buffers()).map(|(id, data)| PutBlock::of(key(id), data)).collect();
                let put = Put { blocks, unordered: true, ..Put::default() };
                began = Instant::now();
                let outcomes = runtime.block_on(namespace.put_from(&put, &call))?;
                ensure!(outcomes.iter().all(|o| o.is_kept()), "a put was refused: {outcomes:?}");
            }
            Operation::MappedGet => {
                // This call also releases the lease of the one before.
                let query = LookupQuery { release: lease.take(), ..LookupQuery::of(keys(stored)).leased(LEASE) };
                began = Instant::now();
                let parts = runtime.block_on(async {
                    let mapped = namespace.lookup_mapped(&query, &call).await?;
                    lease = mapped.found.lease_id();
                    anyhow::Ok(mapped.parts.iter().filter(|p| p.block.is_some()).count())
                })?;
                ensure!(parts == batch, "{parts} of {batch} blocks were mapped");
            }
        }
        Ok(began.elapsed())
    }))
}
