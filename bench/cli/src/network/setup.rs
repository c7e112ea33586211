//! What both hosts share: the load, the cards, and the settings of their nodes.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use anyhow::ensure;
use clap::Args;
use kvkeep_client::Namespace;
use kvkeep_core::size::ByteSize;
use serde::{Deserialize, Serialize};

use crate::node::{Node, NodeArgs, free_address, secret_file};
use crate::{blocks, flags};

/// Maximum number of blocks in one get.
const MAX_CALL_BLOCKS: u64 = 32;
/// The default of `rdma.queue_pairs`.
const QUEUE_PAIRS: u8 = 4;

/// The blocks, and who reads them.
#[derive(Args, Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReadLoad {
    /// Size of all blocks: MiB, or a size. For each transport, the other host needs 1.5 times as much memory
    #[arg(long, default_value = "8GiB", value_name = "SIZE", value_parser = flags::mib)]
    pub mib: u64,
    /// Size of a block, and of a message of ib_read_bw
    #[arg(long, default_value = "1MiB", value_name = "SIZE")]
    pub part_bytes: ByteSize,
    /// Number of clients, each with one get at a time, and of iperf3 processes
    #[arg(long, default_value_t = 16)]
    pub clients: u64,
}

impl ReadLoad {
    pub fn check(self) -> anyhow::Result<()> {
        ensure!((128..=1 << 20).contains(&self.mib), "--mib must be 128MiB to 1TiB");
        ensure!((64 << 10..=8 << 20).contains(&self.part_bytes.0), "--part-bytes must be 64KiB to 8MiB");
        ensure!((1..=128).contains(&self.clients), "--clients must be 1 to 128");
        let needed = (16 * self.clients * self.part_bytes.0).next_multiple_of(4 << 20) >> 20;
        ensure!(self.call_blocks() > 0, "--mib must be at least {needed} for these --clients and --part-bytes");
        Ok(())
    }

    /// The memory of a reading node, which must evict each block before it is read again.
    pub fn reader_mib(self) -> u64 {
        (self.mib / 4).max(64)
    }

    /// The blocks of one get. All gets together take at most a quarter of the reading node's memory.
    pub fn call_blocks(self) -> u64 {
        ((self.reader_mib() << 20) / 4 / self.clients / self.part_bytes.0).min(MAX_CALL_BLOCKS)
    }

    pub fn prefixes(self) -> u64 {
        (self.mib << 20) / self.part_bytes.0 / self.call_blocks()
    }

    /// Returns the ids of a prefix. The last prefix is followed by the first.
    pub fn prefix(self, number: u64) -> Range<u64> {
        let first = number % self.prefixes() * self.call_blocks();
        first..first + self.call_blocks()
    }

    /// Connects a new client.
    pub async fn namespace(self, node: &Node) -> anyhow::Result<Namespace> {
        blocks::namespace(node.client_config(), "network", self.part_bytes.0).await
    }
}

/// The section `rdma` of a node's settings.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
pub struct CardArgs {
    /// Cards of this host, as in the setting rdma.devices [default: measure only TCP]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', help_heading = "RDMA")]
    pub rdma_devices: Vec<String>,
    /// The setting rdma.gid_index, for both hosts
    #[arg(long, requires = "rdma_devices", help_heading = "RDMA")]
    pub gid_index: Option<u8>,
    /// The setting rdma.mtu
    #[arg(long, requires = "rdma_devices", help_heading = "RDMA")]
    pub mtu: Option<u32>,
    /// The setting rdma.traffic_class
    #[arg(long, requires = "rdma_devices", help_heading = "RDMA")]
    pub traffic_class: Option<u8>,
    /// The setting rdma.service_level
    #[arg(long, requires = "rdma_devices", help_heading = "RDMA")]
    pub service_level: Option<u8>,
    /// The setting rdma.pkey_index
    #[arg(long, requires = "rdma_devices", help_heading = "RDMA")]
    pub pkey_index: Option<u16>,
    /// The setting rdma.queue_pairs, which ib_read_bw gets too [default: 4]
    #[arg(long, requires = "rdma_devices", help_heading = "RDMA")]
    queue_pairs: Option<u8>,
}

impl CardArgs {
    /// The queue pairs of each card, in the nodes and in ib_read_bw.
    pub fn queue_pairs(&self) -> u8 {
        self.queue_pairs.unwrap_or(QUEUE_PAIRS)
    }
}

/// Everything that one host needs to start its node.
#[derive(Clone, Serialize, Deserialize)]
pub struct NodePlan {
    pub address: IpAddr,
    pub secret: String,
    pub load: ReadLoad,
    pub cards: CardArgs,
}

impl NodePlan {
    pub fn has_cards(&self) -> bool {
        !self.cards.rdma_devices.is_empty()
    }

    pub fn without_cards(&self) -> Self {
        Self { cards: CardArgs::default(), ..self.clone() }
    }

    /// Starts a node without a disk. Also returns its address for the other node.
    pub async fn start(&self, dram_mib: u64, flags: &[&str]) -> anyhow::Result<(Node, SocketAddr)> {
        let address = SocketAddr::new(self.address, free_port()?);
        let secret = secret_file(&self.secret)?;
        let mut settings = vec![
            "policy = 'lru'".to_owned(),
            format!("dram.bytes = '{dram_mib}MiB'"),
            format!("dram.ready_bytes = '{dram_mib}MiB'"),
            "nvme.off = true".to_owned(),
            format!("listen.nodes = '{address}'"),
            "listen.insecure_off_loopback = true".to_owned(),
            format!("cluster.secret_file = {:?}", secret.path()),
            "cluster.spill_bytes_per_s = 0".to_owned(),
            // On a saturated link, calls should be slow rather than miss.
            "cluster.lookup_timeout_ms = 1000".to_owned(),
            "cluster.silence_timeout_ms = 10000".to_owned(),
            format!("rdma.devices = {:?}", self.cards.rdma_devices),
            format!("rdma.queue_pairs = {}", self.cards.queue_pairs()),
        ];
        settings.extend(self.cards.gid_index.map(|index| format!("rdma.gid_index = {index}")));
        settings.extend(self.cards.mtu.map(|mtu| format!("rdma.mtu = {mtu}")));
        settings.extend(self.cards.traffic_class.map(|class| format!("rdma.traffic_class = {class}")));
        settings.extend(self.cards.service_level.map(|level| format!("rdma.service_level = {level}")));
        settings.extend(self.cards.pkey_index.map(|index| format!("rdma.pkey_index = {index}")));
        Ok((NodeArgs::default().start_with("network", &settings.join("\n"), flags).await?, address))
    }
}

pub fn free_port() -> anyhow::Result<u16> {
    Ok(free_address()?.parse::<SocketAddr>()?.port())
}
