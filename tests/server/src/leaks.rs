//! Checks that a server without clients has released everything.

use std::time::Duration;

use kvkeep_client::{Call, Client};
use kvkeep_core::Tier;
use kvkeep_proto::v1;
use kvkeep_waiting::{eventually_within, stretched};

use crate::Node;

/// Time limit for resources to be released. Grace periods and deadlines in tests are shorter, and leases are longer: one
/// that only ends by expiring must fail the test.
const MAX_RELEASE: Duration = Duration::from_secs(20);

/// Waits until there are no reservations and leases.
///
/// # Panics
/// If this takes too long.
pub async fn nothing_is_held(client: &Client) {
    wait_for_stats(client, "reservations and leases end", |s| {
        s.reservations == 0 && s.reserved_bytes == 0 && s.leases == 0 && s.leased_blocks == 0
    })
    .await;
}

/// Waits until there are no reservations and leases, and all tiers are empty.
///
/// # Panics
/// If this takes too long.
pub async fn nothing_is_left(client: &Client) {
    nothing_is_held(client).await;
    wait_for_stats(client, "all slots and extents are released", |s| {
        s.blocks == 0 && s.parts == 0 && s.tiers.iter().all(|t| t.used_bytes == 0)
    })
    .await;
}

/// Waits until the statistics of the server meet a condition.
///
/// # Panics
/// If this takes too long.
#[track_caller]
pub fn wait_for_stats(
    client: &Client,
    what: &str,
    wanted: impl Fn(&v1::StatsReply) -> bool,
) -> impl Future<Output = ()> {
    eventually_within(stretched(MAX_RELEASE), what, async move || {
        let stats = client.stats(&Call::default()).await.expect("a healthy node returns its statistics");
        if wanted(&stats) { Ok(()) } else { Err(stats) }
    })
}

/// Returns the statistics of a tier.
///
/// # Panics
/// If the server did not send them.
pub fn tier(stats: &v1::StatsReply, tier: Tier) -> &v1::TierStats {
    let number = i32::from(tier.code());
    stats.tiers.iter().find(|t| t.tier == number).unwrap_or_else(|| panic!("no statistics of {tier}: {stats:?}"))
}

/// Checks that the data folder has only the files that a node keeps there.
///
/// # Panics
/// If there are others.
pub fn no_stray_files(node: &Node) {
    const KNOWN: [&str; 11] = [
        "lock",
        "clock",
        "dram",
        "raft",
        "nvme",
        "nvme-device",
        "warm-set",
        "policy",
        "compute-times",
        "sizes",
        "kvkeepd.sock",
    ];
    for name in names(&node.data_dir()) {
        assert!(KNOWN.contains(&name.as_str()), "a stray file in the data folder: {name}");
    }
    let segments = node.segments_dir();
    let bytes: u64 = names(&segments)
        .iter()
        .map(|name| std::fs::metadata(segments.join(name)).expect("the size of a segment can be read").len())
        .sum();
    let capacity = node.options().nvme_bytes;
    assert!(bytes <= capacity, "segment files take {bytes} bytes, more than the {capacity} that were allowed");
    let arenas = names(node.dram_dir());
    assert!(arenas.len() <= 1, "one node has one folder of arena files, not {arenas:?}");
}

/// Returns the sorted names in a folder, none if it does not exist.
pub fn names(folder: &std::path::Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).into_iter().flatten();
    let mut names: Vec<_> = entries.filter_map(|e| e.ok()?.file_name().into_string().ok()).collect();
    names.sort_unstable();
    names
}
