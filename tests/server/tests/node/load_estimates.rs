//! The estimate of a lookup comes from measured gets.

use kvkeep_client::proto::load_estimate::Verdict;
use kvkeep_client::{Call, GetItem, LookupQuery};
use kvkeep_core::{Durability, KvLayout, Tier};
use kvkeep_tests::gpu::{BYTES, EngineMemory, Place};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

#[tokio::test]
async fn a_tier_has_no_verdict_until_a_get_into_a_region_has_measured_it() {
    let mut node = Node::start(Options::default());
    let call = Call::default();
    // A block is computed in 16 us, which is faster than any copy of 1 MiB.
    let layout = KvLayout { prefill_us_per_token: 1, ..layouts::plain(BYTES as u64) };
    let keys = payload::prefix(1, 8);
    let memory = EngineMemory::new(Place::Host, 8 * BYTES);
    let query = LookupQuery::of(keys.clone());
    let items = Vec::from_iter(keys.iter().cloned().map(GetItem::of));
    super::store(&super::namespace(&node.client().await, &layout).await, &keys, BYTES, Durability::Durable).await;
    for tier in [Tier::Dram, Tier::Nvme] {
        let client = node.client().await;
        let ns = super::namespace(&client, &layout).await;
        let unmeasured = ns.lookup(&query, &call).await.unwrap().estimate;
        assert_eq!((unmeasured.load_us, unmeasured.verdict()), (0, Verdict::Unspecified), "{tier}");
        let got = ns.get_into_region(&items, &memory.slices(8), None, &call).await.unwrap();
        assert!(got.iter().all(|got| got.tier == Some(tier)), "{got:?}");
        leaks::wait_for_stats(&client, "the get is measured", |s| leaks::tier(s, tier).read_bytes_per_s > 0).await;
        if tier == Tier::Dram {
            let rate = leaks::tier(&client.stats(&call).await.unwrap(), tier).read_bytes_per_s;
            let measured = ns.lookup(&query, &call).await.unwrap().estimate;
            assert_eq!(u128::from(measured.load_us), (8_000_000 * BYTES as u128).div_ceil(rate.into()));
            assert_eq!(measured.verdict(), Verdict::Recompute);
        }
        // As after a restart of the host, the blocks are only on NVMe.
        node.kill();
        std::fs::remove_dir_all(node.dram_dir()).and_then(|()| std::fs::create_dir(node.dram_dir())).unwrap();
        node.restart();
    }
}
