//! Shared memory: regions that the server reads and writes, and blocks that clients read in the memory of the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, PutBlock, Region, Transport, TransportPreference};
use kvkeep_core::{Durability, RequestId, Tier};
use kvkeep_tests::gpu::{EngineMemory, Place};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

const BYTES: usize = 1 << 20;

fn block_at(memory: &EngineMemory, n: usize) -> Vec<u8> {
    let mut bytes = vec![0; BYTES];
    memory.read(n * BYTES, &mut bytes);
    bytes
}

/// Puts blocks from one region, and gets them into another, with every transport and kind of memory. Compares every byte.
#[tokio::test]
async fn blocks_go_out_of_a_region_and_into_another() {
    let node = Node::start(Options::default());
    let transports = [Transport::Socket, Transport::Port];
    let cases = Place::BOTH.into_iter().flat_map(|place| transports.map(|transport| (place, transport)));
    for (prefix, (place, wire)) in (1..).zip(cases) {
        let client = node.client_with(|c| c.transport = TransportPreference::Only(wire)).await;
        assert_eq!(client.route().unwrap().transport, wire);
        let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
        let keys = payload::prefix(prefix, 6);
        let (from, into) = (EngineMemory::new(place, 6 * BYTES), EngineMemory::new(place, 6 * BYTES));
        for (n, key) in keys.iter().enumerate() {
            from.write(n * BYTES, &payload::block(key, BYTES));
        }
        let slices = from.slices(6);
        let blocks = keys.iter().cloned().zip(slices).map(|(key, slice)| PutBlock::of(key, slice)).collect();
        let outcomes = ns.put_from(&Put { blocks, ..Put::default() }, &Call::default()).await.unwrap();
        assert!(outcomes.len() == 6 && outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
        assert_eq!(super::found(&ns, &keys, BYTES).await, 6);
        let mut items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
        items[5] = GetItem::of(payload::key(99, 99));
        let got = ns.get_into_region(&items, &into.slices(6), None, &Call::default()).await.unwrap();
        for n in 0..5 {
            assert!(got[n].is_hit() && got[n].len == BYTES && !got[n].in_doubt, "{:?}", got[n]);
            assert!(block_at(&into, n) == payload::block(&keys[n], BYTES), "block {n} over {wire:?}, {place:?}");
        }
        assert!(!got[5].is_hit());
        assert!(block_at(&into, 5).iter().all(|b| *b == 0), "a miss must not change memory");
        leaks::nothing_is_held(&client).await;
    }
}

/// A block in many pieces, as engines have it: two areas with a piece per layer.
#[tokio::test]
async fn a_block_lies_in_runs() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    for (prefix, place) in (1..).zip(Place::BOTH) {
        block_in_runs(&ns, prefix, place).await;
    }
}

async fn block_in_runs(ns: &Namespace, prefix: u64, place: Place) {
    let (run, layers) = (8192, 64);
    let area = |region: &Region, part: usize| {
        // SAFETY: each part has its own runs, and one call at a time uses them.
        unsafe {
            region.strided(part * run, run, 2 * run, layers).and(region.strided(
                BYTES + part * run,
                run,
                2 * run,
                layers,
            ))
        }
    };
    let keys = payload::prefix(prefix, 2);
    let (from, into) = (EngineMemory::new(place, 2 * BYTES), EngineMemory::new(place, 2 * BYTES));
    let parts: Vec<_> = keys.iter().map(|key| payload::block(key, BYTES)).collect();
    for (part, bytes) in parts.iter().enumerate() {
        for (n, piece) in bytes.chunks(run).enumerate() {
            let (half, layer) = (n / layers as usize, n % layers as usize);
            from.write(half * BYTES + layer * 2 * run + part * run, piece);
        }
    }
    let blocks = keys.iter().enumerate().map(|(n, key)| PutBlock::of(key.clone(), area(&from.region, n))).collect();
    let outcomes = ns.put_from(&Put { blocks, ..Put::default() }, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    assert_eq!(super::found(ns, &keys, BYTES).await, 2);
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let places = [area(&into.region, 0), area(&into.region, 1)];
    let got = ns.get_into_region(&items, &places, None, &Call::default()).await.unwrap();
    assert!(got.iter().all(|g| g.is_hit()), "{got:?}");
    let (mut a, mut b) = (vec![0; 2 * BYTES], vec![1; 2 * BYTES]);
    from.read(0, &mut a);
    into.read(0, &mut b);
    assert!(a == b, "{place:?}");
}

/// The blocks are stored, evicted from DRAM, and read into a region. The server must read them from NVMe without loading
/// them into DRAM.
#[tokio::test]
async fn a_block_on_nvme_is_read_directly_into_its_region() {
    let node = Node::start(Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() });
    let client = node.client_with(|c| c.transport = TransportPreference::Only(Transport::Socket)).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, BYTES, Durability::Durable).await;
    for prefix in 2..14 {
        super::store(&ns, &payload::prefix(prefix, 8), BYTES, Durability::Durable).await;
    }
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let into = EngineMemory::new(Place::Host, 8 * BYTES);
    let got = ns.get_into_region(&items, &into.slices(8), None, &Call::default()).await.unwrap();
    for n in 0..8 {
        assert!(got[n].is_hit(), "{:?}", got[n]);
        assert!(block_at(&into, n) == payload::block(&keys[n], BYTES), "block {n}");
    }
    let straight = client.stats(&Call::default()).await.unwrap().counters["kvkeep_nvme_direct_reads_total"];
    let below = got.iter().filter(|g| g.tier == Some(Tier::Nvme)).count();
    assert!(straight > 0 && straight as usize == below, "{straight} of {below} blocks were read without DRAM");
}

/// The client writes into its memory while the disk does. The server must not take this for damage on the disk.
#[tokio::test]
async fn a_client_that_changes_its_memory_during_a_read_harms_no_block() {
    let node = Node::start(Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() });
    let client = node.client_with(|c| c.transport = TransportPreference::Only(Transport::Socket)).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    for prefix in 1..14 {
        super::store(&ns, &payload::prefix(prefix, 8), BYTES, Durability::Durable).await;
    }
    let keys = payload::prefix(1, 8);
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let into = EngineMemory::new(Place::Host, 8 * BYTES);
    let (region, stop) = (into.region.clone(), Arc::new(AtomicBool::new(false)));
    let stopped = Arc::clone(&stop);
    let writer = std::thread::spawn(move || {
        while !stopped.load(Ordering::Relaxed) {
            (0..8).for_each(|n| region.write(n * BYTES + 70_000, b"other bytes"));
        }
    });
    ns.get_into_region(&items, &into.slices(8), None, &Call::default()).await.unwrap();
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    let got = ns.get_into_region(&items, &into.slices(8), None, &Call::default()).await.unwrap();
    for n in 0..8 {
        assert!(got[n].is_hit(), "{:?}", got[n]);
        assert!(block_at(&into, n) == payload::block(&keys[n], BYTES), "block {n}");
    }
    assert_eq!(client.stats(&Call::default()).await.unwrap().counters["kvkeep_corrupt_copies_total"], 0);
}

/// A mapped block must have the bytes of its put. The memory stays until the lease ends.
#[tokio::test]
async fn blocks_are_read_in_place() {
    let node = Node::start(Options::default());
    let client = node.client_with(|c| c.transport = TransportPreference::Only(Transport::Socket)).await;
    let route = client.route().unwrap();
    assert!(route.mapped && route.transport == Transport::Socket, "{route:?}");
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 9);
    super::store(&ns, &keys[..8], BYTES, Durability::Cached).await;
    let call = Call::of(RequestId::new(b"mapped").unwrap());
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(30));
    let mapped = ns.lookup_mapped(&query, &call).await.unwrap();
    assert_eq!((mapped.found.prefix_blocks, mapped.parts.len()), (8, 8));
    for part in &mapped.parts {
        let block = part.block.as_ref().expect("all blocks are in DRAM");
        let mut bytes = vec![0; block.len()];
        assert!(block.copy_to(&mut bytes));
        assert!(bytes[..] == payload::block(&keys[part.item], BYTES)[..], "block {}", part.item);
    }
    let gauge = |s: &kvkeep_client::proto::StatsReply| s.counters["kvkeep_mapped_bytes"];
    assert_eq!(gauge(&client.stats(&Call::default()).await.unwrap()), 8 * BYTES as u64);
    // This lookup ends the other lease first, and maps half as many blocks.
    let half = LookupQuery { release: mapped.found.lease_id(), ..LookupQuery::of(keys[..4].to_vec()) };
    let call = Call::of(RequestId::new(b"then").unwrap());
    let then = ns.lookup_mapped(&half.leased(Duration::from_secs(30)), &call).await.unwrap();
    assert_eq!(then.parts.len(), 4);
    let stats = client.stats(&Call::default()).await.unwrap();
    assert_eq!((gauge(&stats), stats.leases), (4 * BYTES as u64, 1));
    client.post_release(then.found.lease_id().unwrap(), &call).await;
    leaks::wait_for_stats(&client, "the slots are released", |s| gauge(s) == 0).await;
    leaks::nothing_is_held(&client).await;
}

#[tokio::test]
async fn the_blocks_of_a_refused_region_go_through_the_socket() {
    // The second limit leaves space for the cancel flags only, and the third not even for them.
    for limits in ["max_region_bytes = \"1MiB\"", "max_regions = 1", "max_region_bytes = \"1KiB\""] {
        let node = Node::start(Options { limits: limits.into(), ..Options::default() });
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
        for (prefix, place) in (1..).zip(Place::BOTH) {
            let keys = payload::prefix(prefix, 3);
            let (from, into) = (EngineMemory::new(place, 3 * BYTES), EngineMemory::new(place, 3 * BYTES));
            keys.iter().enumerate().for_each(|(n, key)| from.write(n * BYTES, &payload::block(key, BYTES)));
            let blocks =
                keys.iter().cloned().zip(from.slices(3)).map(|(key, slice)| PutBlock::of(key, slice)).collect();
            let outcomes = ns.put_from(&Put { blocks, ..Put::default() }, &Call::default()).await.unwrap();
            assert!(outcomes.iter().all(|o| o.is_kept()), "{limits}, {place:?}: {outcomes:?}");
            assert!(!client.register(&into.region).await.unwrap());
            let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
            let got = ns.get_into_region(&items, &into.slices(3), None, &Call::default()).await.unwrap();
            assert!(got.iter().all(|got| got.is_hit()), "{limits}, {place:?}: {got:?}");
            assert!((0..3).all(|n| block_at(&into, n) == payload::block(&keys[n], BYTES)), "{limits}, {place:?}");
        }
        assert_eq!(client.counters().retries, 0);
    }
}
