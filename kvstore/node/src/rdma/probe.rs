//! Two cards can be connected although the network between them drops all packets, or only the large ones. Test reads detect this
//! before the connection carries any blocks.

use std::time::Duration;

use kvkeep_proto::v1;
use kvkeep_rdma::{Card, ErrorKind, QueuePair, RemoteAddress, read_to_vec};

/// This many bytes fit into a packet on every network.
const SMALL_BYTES: usize = 64;
/// This many need several packets of the largest size.
const LARGE_BYTES: usize = 64 << 10;
/// Longest time for one test read.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The bytes that each card offers for test reads.
pub(super) fn probe_bytes() -> Vec<u8> {
    let mut bytes = Vec::from_iter(0..251).repeat(LARGE_BYTES.div_ceil(251));
    bytes.truncate(LARGE_BYTES);
    bytes
}

/// Reads the test bytes of another node. The size at which this fails tells a missing route from an MTU that is too large.
pub(crate) async fn probe(card: &Card, pair: &QueuePair, from: RemoteAddress, mtu: u32) -> Result<(), v1::Problem> {
    let expected = probe_bytes();
    for len in [SMALL_BYTES, LARGE_BYTES] {
        let (problem, next_step) = match tokio::time::timeout(PROBE_TIMEOUT, read_to_vec(card, pair, from, len)).await {
            Ok(Ok(bytes)) if bytes == expected[..len] => continue,
            Ok(Ok(_)) => ("a test read returned wrong bytes".into(), "check both cards and their firmware".into()),
            Ok(Err(error)) if error.kind != ErrorKind::Unreachable => (error.cause, error.remedy),
            _ if len == SMALL_BYTES => (
                "the other card does not answer".into(),
                "list the cards of each network at the same position of rdma.devices, choose addresses that reach each other \
                 with rdma.gid_index, for InfiniBand check rdma.pkey_index, and for RoCE allow UDP port 4791"
                    .into(),
            ),
            _ => (
                format!("small reads work, but packets with an MTU of {mtu} bytes are lost"),
                "raise the MTU of the switches between the cards, or lower rdma.mtu".into(),
            ),
        };
        return Err(v1::Problem { problem, next_step });
    }
    Ok(())
}
