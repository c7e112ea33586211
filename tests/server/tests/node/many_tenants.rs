//! Many small tenants in DRAM, alone and beside a large one. The servers have no NVMe tier, so an evicted block is a miss.

use std::time::Duration;

use kvkeep_client::{Call, LookupQuery, Namespace, TransportPreference};
use kvkeep_core::Durability;
use kvkeep_tests::{Node, Options, layouts, payload};

const SMALL_BYTES: usize = 64 << 10;
const LARGE_BYTES: usize = 1 << 20;
const TENANTS: u64 = 40;

fn token(tenant: u64) -> String {
    format!("the-token-of-tenant-{tenant}")
}

fn start() -> Node {
    let tokens = (0..TENANTS).map(|n| format!("tenant-{n} {}", token(n))).collect();
    let arguments = ["--no-nvme", "--policy", "lru"].map(String::from).to_vec();
    Node::start(Options { tokens, arguments, dram_bytes: 64 << 20, ..Options::default() })
}

async fn open(node: &Node, tenant: u64, bytes: usize) -> Namespace {
    let client = node.client_with(|config| {
        config.token = Some(token(tenant));
        config.transport = TransportPreference::Fastest;
    });
    super::namespace(&client.await, &layouts::plain(bytes as u64)).await
}

#[tokio::test]
async fn small_tenants_all_stay_in_dram_and_map_their_blocks_after_a_crash() {
    let mut node = start();
    for tenant in 0..TENANTS {
        let ns = open(&node, tenant, SMALL_BYTES).await;
        super::store(&ns, &payload::prefix(tenant, 4), SMALL_BYTES, Durability::Cached).await;
    }
    node.kill();
    node.restart();
    for tenant in 0..TENANTS {
        let ns = open(&node, tenant, SMALL_BYTES).await;
        let query = LookupQuery::of(payload::prefix(tenant, 4)).leased(Duration::from_secs(60));
        let mapped = ns.lookup_mapped(&query, &Call::default()).await.unwrap();
        assert_eq!(mapped.parts.len(), 4, "tenant {tenant}");
        for part in &mapped.parts {
            let mut bytes = vec![0; SMALL_BYTES];
            assert!(part.block.as_ref().unwrap().copy_to(&mut bytes));
            assert!(bytes == payload::block(&query.keys[part.item], SMALL_BYTES));
        }
    }
}

/// The coldest blocks of the large tenant are spread over all its files, so none of these becomes empty by itself.
#[tokio::test]
async fn a_small_tenant_that_grows_in_a_full_tier_leaves_a_large_one_most_of_its_blocks() {
    let node = start();
    let large = open(&node, 0, LARGE_BYTES).await;
    let small = open(&node, 1, SMALL_BYTES).await;
    let keys = Vec::from_iter((0..52).flat_map(|n| payload::prefix(n, 1)));
    for (n, key) in (100..).zip(keys.chunks(1)) {
        super::store(&large, key, LARGE_BYTES, Durability::Cached).await;
        super::store(&small, &payload::prefix(n, 1), SMALL_BYTES, Durability::Cached).await;
    }
    for n in 0..keys.len() {
        large.touch(&[keys[n * 15 % keys.len()].clone()], &Call::default()).await.unwrap();
    }
    for n in 100..152 {
        small.touch(&payload::prefix(n, 1), &Call::default()).await.unwrap();
    }
    let more = payload::prefix(200, 128);
    super::store(&small, &more, SMALL_BYTES, Durability::Cached).await;
    assert_eq!(super::found(&small, &more, SMALL_BYTES).await, more.len());
    let left = super::found(&large, &keys, LARGE_BYTES).await;
    assert!(left >= 30, "{left}");
}
