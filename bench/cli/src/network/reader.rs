//! The node on this host, and the clients that load the other host's blocks through it, as engines would.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Region, proto};

use super::cards::{self, CardHost, CardReport};
use super::holder::{HoldingNode, OtherHost};
use super::setup::{NodePlan, ReadLoad};
use crate::blocks::{keys, wrong_bytes};
use crate::compare::calls;
use crate::measure::Sample;
use crate::node::Node;

/// Time limit until the cards are connected, or a prefix is found.
const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// A client with its own connection and memory, which makes one call at a time.
struct PrefixLoader {
    namespace: Namespace,
    memory: Region,
    part_bytes: usize,
}

impl PrefixLoader {
    /// Loads a prefix into the memory, and returns its size.
    async fn load(&self, ids: Range<u64>) -> anyhow::Result<u64> {
        let call = Call::default();
        let query = LookupQuery::of(keys(ids)).leased(MAX_WAIT);
        let began = Instant::now();
        let found = loop {
            let found = self.namespace.lookup(&query, &call).await?;
            if found.prefix_blocks as usize == query.keys.len() {
                break found;
            }
            self.namespace.release(found.lease_id().as_slice(), &[], &call).await?;
            ensure!(
                began.elapsed() < MAX_WAIT,
                "a prefix was not found: check the other host's /dev/shm, and the firewall in both directions"
            );
            tokio::time::sleep(POLL).await;
        };
        let items = Vec::from_iter(query.keys.iter().cloned().map(GetItem::of));
        // SAFETY: the client makes one call at a time, and nothing else uses its memory.
        let slice = |n| unsafe { self.memory.slice(n * self.part_bytes, self.part_bytes) };
        let buffers = Vec::from_iter((0..items.len()).map(slice));
        let parts = self.namespace.get_into_region(&items, &buffers, found.lease_id(), &call).await?;
        self.namespace.release(found.lease_id().as_slice(), &[], &call).await?;
        let missed = parts.iter().find(|part| !part.is_hit());
        ensure!(missed.is_none(), "a block was not loaded: {missed:?}");
        Ok((items.len() * self.part_bytes) as u64)
    }
}

/// The node on this host, whose gets from the other host are measured.
pub struct ReadingNode {
    node: Node,
    holder: HoldingNode,
    load: ReadLoad,
    loaders: Arc<[PrefixLoader]>,
    next_prefix: Arc<AtomicU64>,
}

impl ReadingNode {
    /// Starts a node that joins the holder, and waits until all of its cards work.
    pub async fn start(plan: &NodePlan, holder: HoldingNode) -> anyhow::Result<Self> {
        let load = plan.load;
        let (node, _) = plan.start(load.reader_mib(), &["--join", &holder.address.to_string()]).await?;
        let part_bytes = load.part_bytes.0 as usize;
        let mut loaders = Vec::new();
        for _ in 0..load.clients {
            let memory = Region::new(load.call_blocks() as usize * part_bytes)?;
            loaders.push(PrefixLoader { namespace: load.namespace(&node).await?, memory, part_bytes });
        }
        let reader = Self { node, holder, load, loaders: loaders.into(), next_prefix: Arc::default() };
        reader.wait_for_pairs(plan.cards.rdma_devices.len()).await?;
        Ok(reader)
    }

    async fn transports(&self) -> anyhow::Result<proto::NodeTransports> {
        cards::transports(self.loaders[0].namespace.client()).await
    }

    /// Describes the cards of both nodes.
    pub async fn cards(&self, other: &mut OtherHost) -> anyhow::Result<Vec<CardReport>> {
        let mut both = cards::describe(self.loaders[0].namespace.client(), CardHost::This).await?;
        both.extend(other.cards(self.holder).await?);
        Ok(both)
    }

    async fn wait_for_pairs(&self, wanted: usize) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let proto::NodeTransports { devices, peers, .. } = self.transports().await?;
            ensure!(devices.len() == wanted, "KVKEEP_RDMA_DEVICES overrides the cards of this measurement: unset it");
            if peers.iter().map(|peer| peer.rdma_pairs as usize).sum::<usize>() == wanted {
                return Ok(());
            }
            let is_late = began.elapsed() > MAX_WAIT;
            let of_pairs = peers.into_iter().find_map(|peer| peer.problem).filter(|_| is_late);
            if let Some(found) = devices.into_iter().find_map(|device| device.problem).or(of_pairs) {
                bail!("{}; {}", found.problem, found.next_step);
            }
            ensure!(!is_late, "the cards did not connect within {MAX_WAIT:?}");
            tokio::time::sleep(10 * POLL).await;
        }
    }

    /// Loads every block once, and compares it with what the holder has stored.
    pub async fn wrong_bytes(&self) -> anyhow::Result<u64> {
        let loader = &self.loaders[0];
        let mut loaded = vec![0; loader.memory.len()];
        let mut wrong = 0;
        for ids in (0..self.load.prefixes()).map(|number| self.load.prefix(number)) {
            loader.load(ids.clone()).await?;
            loader.memory.read(0, &mut loaded);
            for (id, part) in ids.zip(loaded.chunks(loader.part_bytes)) {
                wrong += wrong_bytes(id, self.load.part_bytes.0, part);
            }
        }
        Ok(wrong)
    }

    /// Measures gets. Only the bytes that have crossed the network count, and not those that this node still had.
    pub async fn measure(&self, other: &mut OtherHost, window: Duration) -> anyhow::Result<Sample> {
        let loaders = Arc::clone(&self.loaders);
        let next_prefix = Arc::clone(&self.next_prefix);
        let load = self.load;
        let get = move |client: usize| {
            let loaders = Arc::clone(&loaders);
            let ids = load.prefix(next_prefix.fetch_add(1, Ordering::Relaxed));
            async move { loaders[client].load(ids).await }
        };
        let before = self.transports().await?;
        let holder_before = other.cpu_seconds(self.holder).await?;
        let gets = calls(window, self.loaders.len(), &[self.node.pid], get).await?;
        let holder_seconds = other.cpu_seconds(self.holder).await? - holder_before;
        let after = self.transports().await?;

        let over_rdma = (after.rdma_bytes - before.rdma_bytes) as f64;
        let crossed = over_rdma + (after.tcp_bytes - before.tcp_bytes) as f64;
        ensure!(crossed > 0.0, "no block has crossed the network: raise --window-ms");
        if over_rdma == 0.0 && !after.devices.is_empty() {
            cards::check(&self.cards(other).await?)?;
            let cause = after.peers.into_iter().find_map(|peer| peer.problem);
            let cause = cause.map(|found| format!(": {}; {}", found.problem, found.next_step));
            bail!("RDMA has failed, and TCP has carried all blocks{}", cause.unwrap_or_default());
        }
        let loaded = gets["calls"] * (load.call_blocks() * load.part_bytes.0) as f64;
        let share = (crossed / loaded).min(1.0);
        Ok(Sample::from([
            ("gb_per_s", gets["gb_per_s"] * share),
            ("reader_cpu_s_per_gb", gets["cpu_s_per_gb"] / share),
            ("holder_cpu_s_per_gb", holder_seconds / (loaded * share / 1e9)),
            ("rdma_pct", 100.0 * over_rdma / crossed),
        ]))
    }
}
