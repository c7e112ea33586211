//! Chooses the address and the MTU of a port, and when it repeats a lost packet.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::host::{CARDS_FOLDER, describe_cards};

/// The payloads of a packet that RDMA knows, in bytes.
pub const MTUS: [u32; 5] = [256, 512, 1024, 2048, 4096];
/// Room for the headers of RoCE v2 in the MTU of a network interface.
const HEADER_BYTES: u32 = 104;
const MAX_LISTED_ADDRESSES: usize = 8;
/// A card repeats a packet after this time, multiplied by a power of two.
pub const RETRY_UNIT: Duration = Duration::from_nanos(4096);
/// 268 ms. With more, a patient reader would wait needlessly long for each lost packet.
const MAX_RETRY_EXPONENT: u8 = 16;
/// The first attempt and two retries.
const ATTEMPTS_IN_TIME: u32 = 3;

/// The settings of a card.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CardOptions {
    /// The device, optionally with a port: `mlx5_0` or `mlx5_0:2`.
    pub name: String,
    /// Index in the port's table of addresses. By default, a routable address is chosen.
    pub gid_index: Option<u8>,
    /// One of [`MTUS`]. By default, that of the port.
    pub mtu: Option<u32>,
    /// The traffic class of RoCE's IP packets, which is four times their DSCP.
    pub traffic_class: u8,
    /// The service level, 0 to 15.
    pub service_level: u8,
    /// Index in the port's table of partition keys.
    pub pkey_index: u16,
    /// The shortest time after which the caller abandons a read, if it ever does.
    pub read_timeout: Option<Duration>,
}

/// The kind of network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkLayer {
    /// Ethernet with RoCE v2.
    Roce,
    /// InfiniBand.
    InfiniBand {
        /// The address within the subnet.
        lid: u16,
        /// Whether packets need a global header even within the subnet, as those of virtual functions do.
        is_global: bool,
    },
}

/// An entry in a port's table of addresses.
#[derive(Clone, Copy, Debug)]
pub struct GidEntry {
    /// Its position.
    pub index: u8,
    /// The address. RoCE maps IPv4 addresses into IPv6.
    pub gid: Ipv6Addr,
    /// Whether it is for RoCE v1, which cannot be routed.
    pub is_roce_v1: bool,
    /// Whether this process can use it for IP. A shared card also lists the addresses of other containers.
    pub is_local: bool,
}

/// How a working port is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortInfo {
    /// The kind of network.
    pub link: LinkLayer,
    /// The position of `gid` in the port's table.
    pub gid_index: u8,
    /// The address.
    pub gid: Ipv6Addr,
    /// One of [`MTUS`].
    pub mtu: u32,
}

impl CardOptions {
    /// Checks what can be checked without a device.
    pub fn validate(&self) -> Result<()> {
        self.device_and_port()?;
        match self.mtu {
            Some(mtu) if !MTUS.contains(&mtu) => Err(Error::new(
                ErrorKind::Invalid,
                format!("RDMA has no MTU of {mtu} bytes"),
                "Set `rdma.mtu` to 256, 512, 1024, 2048 or 4096, or remove it",
            )),
            _ => Ok(()),
        }
    }

    /// Splits the name. The default port is 1.
    pub fn device_and_port(&self) -> Result<(&str, u8)> {
        let (device, port) = self.name.split_once(':').unwrap_or((&self.name, "1"));
        let is_name = !device.is_empty() && device.chars().all(|c| c.is_ascii_graphic() && !"/,".contains(c));
        match port.parse() {
            Ok(port @ 1..) if is_name => Ok((device, port)),
            _ => Err(Error::new(
                ErrorKind::Invalid,
                format!(
                    "{:?} is not the name of an RDMA device, and {}",
                    self.name,
                    describe_cards(Path::new(CARDS_FOLDER))
                ),
                "Use a name such as mlx5_0, or mlx5_0:2 for its second port",
            )),
        }
    }

    /// The largest exponent for [`RETRY_UNIT`] with which two retries can be answered within `read_timeout`. A smaller one would let
    /// the card give up while the caller still waits.
    pub fn retry_exponent(&self) -> u8 {
        let timeout = self.read_timeout.unwrap_or(Duration::MAX);
        // To a card, 0 means that it never retries.
        (1..=MAX_RETRY_EXPONENT).rfind(|exponent| RETRY_UNIT * (ATTEMPTS_IN_TIME << exponent) <= timeout).unwrap_or(1)
    }

    /// Fails unless `pkey_index` names a partition in the port's table of keys.
    pub fn check_partition(&self, table: &[u16]) -> Result<()> {
        // The top bit only tells full members from limited ones.
        let partitions = || (0..=u16::MAX).zip(table).filter(|(_, key)| *key & 0x7fff != 0);
        if partitions().any(|(index, _)| index == self.pkey_index) {
            return Ok(());
        }
        let cause = format!("{} has no partition with index {}", self.name, self.pkey_index);
        let listed = partitions().take(MAX_LISTED_ADDRESSES).map(|(index, key)| format!("{index} (key {key:#06x})"));
        let mut remedy = "Add the port to the partition in the subnet manager".to_owned();
        if partitions().next().is_some() {
            remedy += &format!(", or set `rdma.pkey_index` to {}", Vec::from_iter(listed).join(" or "));
        }
        Err(Error::new(ErrorKind::Address, cause, remedy))
    }

    /// Applies the settings to an active port.
    pub fn resolve(&self, link: LinkLayer, active_mtu: u32, table: &[GidEntry]) -> Result<PortInfo> {
        let entry = self.address(link, table)?;
        let mtu = self.mtu.unwrap_or(active_mtu);
        if mtu > active_mtu {
            let cause = format!("`rdma.mtu` is {mtu}, but the port of {} allows only {active_mtu}", self.name);
            let raise = match link {
                LinkLayer::Roce => format!("of its network interface and the switches to {}", mtu + HEADER_BYTES),
                LinkLayer::InfiniBand { .. } => "in the subnet manager".to_owned(),
            };
            return Err(Error::new(ErrorKind::Mtu, cause, format!("Remove the setting, or raise the MTU {raise}")));
        }
        Ok(PortInfo { link, gid_index: entry.index, gid: entry.gid, mtu })
    }

    fn address(&self, link: LinkLayer, table: &[GidEntry]) -> Result<GidEntry> {
        let name = &self.name;
        let mut usable: Vec<_> =
            table.iter().filter(|entry| link != LinkLayer::Roce || entry.is_routable()).copied().collect();
        usable.sort_by_key(|entry| (!entry.is_local, entry.gid.to_canonical().is_ipv6(), entry.index));
        let cause = match (self.gid_index, usable.first()) {
            (None, Some(best)) => return Ok(*best),
            (None, None) => format!("{name} has no routable RoCE v2 address"),
            (Some(index), _) => match table.iter().find(|entry| entry.index == index) {
                Some(entry) if !entry.is_roce_v1 => return Ok(*entry),
                Some(_) => format!("the address with index {index} of {name} is for RoCE v1"),
                None => format!("{name} has no address with index {index}"),
            },
        };
        let remedy = if usable.is_empty() {
            "Give its network interface an IP address that is not link-local. A container needs that interface, or the \
             host's network"
                .to_owned()
        } else {
            usable.truncate(MAX_LISTED_ADDRESSES);
            let listed: Vec<_> =
                usable.iter().map(|entry| format!("{} ({})", entry.index, entry.gid.to_canonical())).collect();
            format!("Remove `rdma.gid_index`, or set it to {}", listed.join(" or "))
        };
        Err(Error::new(ErrorKind::Address, cause, remedy))
    }
}

impl GidEntry {
    fn is_routable(&self) -> bool {
        let is_link_local = match self.gid.to_canonical() {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        !self.is_roce_v1 && !is_link_local
    }
}

impl PortInfo {
    /// Fails if no network can connect the two ports.
    pub fn check_peer(&self, peer: &Self) -> Result<()> {
        let remedy = if (self.link == LinkLayer::Roce) != (peer.link == LinkLayer::Roce) {
            "Order `rdma.devices` so that cards in the same position are on the same network"
        } else if self.gid.to_canonical().is_ipv4() != peer.gid.to_canonical().is_ipv4() {
            "Choose addresses of the same IP version with `rdma.gid_index`"
        } else {
            return Ok(());
        };
        let cause = format!("this card ({self}) does not match the other node's ({peer})");
        Err(Error::new(ErrorKind::Address, cause, remedy))
    }

    /// Whether packets to `peer` are addressed by its GID.
    pub fn needs_global_header(&self, peer: &Self) -> bool {
        let lid_suffices = |port: &Self| matches!(port.link, LinkLayer::InfiniBand { is_global: false, .. });
        let is_same_subnet = self.gid.segments()[..4] == peer.gid.segments()[..4];
        !(lid_suffices(self) && lid_suffices(peer) && is_same_subnet)
    }
}

impl fmt::Display for PortInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.link {
            LinkLayer::Roce => write!(f, "RoCE v2, address {} ({})", self.gid_index, self.gid.to_canonical())?,
            LinkLayer::InfiniBand { lid, .. } => write!(f, "InfiniBand, LID {lid}")?,
        }
        write!(f, ", MTU {}", self.mtu)
    }
}
