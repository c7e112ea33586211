//! What two hosts exchange to connect a queue pair.

use std::net::Ipv6Addr;

use crate::error::{Error, ErrorKind, Result};
use crate::port::{LinkLayer, MTUS, PortInfo};

const ROCE: u8 = 1;
const INFINIBAND: u8 = 2;
const GLOBAL_INFINIBAND: u8 = 3;

/// One end of a queue pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PairEndpoint {
    /// Its port.
    pub port: PortInfo,
    /// Its number on the card.
    pub number: u32,
    /// The sequence number of its first packet. It is random, so that late packets of a closed pair are not accepted.
    pub first_packet: u32,
    /// How many reads it can answer at once.
    pub max_reads: u8,
}

impl PairEndpoint {
    /// The largest number of a pair or a packet.
    pub const MAX_NUMBER: u32 = (1 << 24) - 1;

    /// The form on the wire. Later releases may append to it.
    pub fn to_bytes(self) -> Vec<u8> {
        let (link, lid) = match self.port.link {
            LinkLayer::Roce => (ROCE, 0),
            LinkLayer::InfiniBand { lid, is_global: false } => (INFINIBAND, lid),
            LinkLayer::InfiniBand { lid, is_global: true } => (GLOBAL_INFINIBAND, lid),
        };
        let mut bytes = vec![link, self.port.gid_index, self.max_reads];
        bytes.extend(lid.to_le_bytes());
        bytes.extend(self.port.gid.octets());
        bytes.extend(self.port.mtu.to_le_bytes());
        bytes.extend(self.number.to_le_bytes());
        bytes.extend(self.first_packet.to_le_bytes());
        bytes
    }

    /// The reverse of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        Self::parse(bytes).ok_or_else(|| {
            let cause = format!("the other node has sent an invalid RDMA endpoint of {} bytes", bytes.len());
            Error::new(ErrorKind::Invalid, cause, "Run the same release on both nodes")
        })
    }

    fn parse(mut bytes: &[u8]) -> Option<Self> {
        let [link, gid_index, max_reads] = take(&mut bytes)?;
        let lid = u16::from_le_bytes(take(&mut bytes)?);
        let gid = Ipv6Addr::from(take::<16>(&mut bytes)?);
        let mtu = u32::from_le_bytes(take(&mut bytes)?);
        let number = u32::from_le_bytes(take(&mut bytes)?);
        let first_packet = u32::from_le_bytes(take(&mut bytes)?);
        let link = match link {
            ROCE => LinkLayer::Roce,
            INFINIBAND | GLOBAL_INFINIBAND => LinkLayer::InfiniBand { lid, is_global: link == GLOBAL_INFINIBAND },
            _ => return None,
        };
        let is_valid = MTUS.contains(&mtu) && max_reads > 0 && number.max(first_packet) <= Self::MAX_NUMBER;
        is_valid.then_some(Self { port: PortInfo { link, gid_index, gid, mtu }, number, first_packet, max_reads })
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
