//! The cards through which nodes read each other's blocks.

use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_rdma::CardOptions;
use kvkeep_rdma::port::MTUS;
use serde::{Deserialize, Serialize};

/// Maximum number of cards.
const MAX_DEVICES: usize = 32;

/// RDMA between the nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RdmaSection {
    /// The cards through which nodes read each other's blocks, such as `mlx5_0`, or `mlx5_0:2` for its second port. Each is paired
    /// with the card at the same position in the other node's list. They expose all KV cache in DRAM to their network, without
    /// encryption. Empty: blocks travel over TCP.
    pub devices: Vec<String>,
    /// The index of the address (GID) that all cards use. By default, each card chooses a routable RoCE v2 address.
    pub gid_index: Option<u8>,
    /// The largest payload of a packet: 256, 512, 1024, 2048 or 4096 bytes. By default, two cards use the smaller MTU of their ports.
    pub mtu: Option<u32>,
    /// The traffic class of RoCE packets, which is four times their DSCP value plus the ECN bits.
    pub traffic_class: u8,
    /// The service level of all packets, which selects their virtual lane on InfiniBand.
    pub service_level: u32,
    /// The index of the InfiniBand partition that all cards use, in their port's table of partition keys.
    pub pkey_index: u32,
    /// Number of queue pairs through which each card reads from another node, because one cannot fill a bonded or very fast card.
    /// Two nodes use the smaller of their values.
    pub queue_pairs: u32,
}

impl Default for RdmaSection {
    fn default() -> Self {
        Self {
            devices: Vec::new(),
            gid_index: None,
            mtu: None,
            traffic_class: 0,
            service_level: 0,
            pkey_index: 0,
            queue_pairs: 4,
        }
    }
}

impl RdmaSection {
    /// The options of each card, whose reads get at least `read_timeout`.
    pub(crate) fn cards(&self, read_timeout: Option<Duration>) -> impl Iterator<Item = CardOptions> {
        self.devices.iter().map(move |name| CardOptions {
            name: name.clone(),
            gid_index: self.gid_index,
            mtu: self.mtu,
            traffic_class: self.traffic_class,
            // `Config::bounded` keeps both within their types.
            service_level: self.service_level as u8,
            pkey_index: self.pkey_index as u16,
            read_timeout,
        })
    }

    /// Checks the settings without opening a card.
    pub(super) fn check(&self, has_cluster: bool) -> Result<()> {
        let invalid = |message| Error::new(ErrorKind::Config, message).with("rdma.devices", self.devices.join(","));
        if !has_cluster && !self.devices.is_empty() {
            return Err(invalid("only the nodes of a cluster use RDMA: set listen.nodes, or remove rdma.devices"));
        }
        if self.devices.len() > MAX_DEVICES {
            return Err(invalid("rdma.devices lists too many cards").with("max", MAX_DEVICES));
        }
        if let Some(mtu) = self.mtu.filter(|mtu| !MTUS.contains(mtu)) {
            let message = "rdma.mtu must be 256, 512, 1024, 2048 or 4096";
            return Err(Error::new(ErrorKind::Config, message).with("rdma.mtu", mtu));
        }
        for (position, card) in self.cards(None).enumerate() {
            if self.devices[..position].contains(&card.name) {
                return Err(invalid("rdma.devices must list each card only once"));
            }
            card.validate().map_err(|error| invalid("the section rdma is not valid").with("cause", error))?;
        }
        Ok(())
    }
}
