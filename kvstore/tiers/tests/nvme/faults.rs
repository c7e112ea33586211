//! Faults of the device, one at a time: wrong bytes are never returned, and everything that can continue does.

use kvkeep_core::error::ErrorKind;
use kvkeep_core::types::Durability;
use kvkeep_rocks::StoreFault;
use kvkeep_tiers::io::sim::{DiskFault, FaultRates, SimOp};
use kvkeep_tiers::nvme::Admission;
use kvkeep_tiers::nvme::source::{Corruption, ReadResult};

use crate::harness::{AUTO, Block, Rig, check, part, promise, settle};
use crate::seeds::seeds;

fn durable(n: u32) -> Block {
    part(n, u64::from(n) + 1, 100_000, Durability::Durable)
}

#[tokio::test]
async fn a_write_error_fails_the_put_and_takes_its_units_out_of_use() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    rig.disk.inject(SimOp::Write, 0, DiskFault::Error);
    let e = durable(1).put(&store).await.unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Io);
    assert_eq!(store.usage().quarantined_bytes, 26 * 4096);
    let place = durable(1).put(&store).await.unwrap();
    durable(1).must_read(&store, place).await;
    check(&store);
}

#[tokio::test]
async fn a_full_device_fails_the_put_and_leaves_no_trace() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    rig.disk.inject(SimOp::Write, 0, DiskFault::NoSpace);
    let e = durable(1).put(&store).await.unwrap_err();
    assert_eq!((e.kind(), e.is_retryable()), (ErrorKind::Full, true));
    let u = store.usage();
    assert_eq!((u.used_bytes, u.quarantined_bytes, u.entries), (0, 0, 0));
}

#[tokio::test]
async fn a_segment_that_cannot_be_made_is_full_and_tried_again_later() {
    let mut rig = Rig::new(2, 1);
    let now = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let clock = now.clone();
    rig.config.clock =
        std::sync::Arc::new(move || std::time::Duration::from_secs(clock.load(std::sync::atomic::Ordering::Relaxed)));
    let store = rig.open();
    rig.disk.inject(SimOp::Create, 0, DiskFault::NoSpace);
    assert_eq!(durable(1).put(&store).await.unwrap_err().kind(), ErrorKind::Full);
    assert_eq!(store.admit(100_000, Durability::Cached), Admission::Full);
    assert_eq!(durable(1).put(&store).await.unwrap_err().kind(), ErrorKind::Full);
    assert_eq!(rig.disk.counts().creates, 1, "the file system was asked once");
    now.store(2, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(store.admit(100_000, Durability::Cached), Admission::Yes);
    durable(1).put(&store).await.unwrap();
}

#[tokio::test]
async fn a_failed_flush_ends_writing_and_not_reading() {
    let mut rig = Rig::new(2, 1);
    let store = rig.open();
    let place = durable(1).put(&store).await.unwrap();
    rig.disk.inject(SimOp::Flush, 0, DiskFault::Error);
    assert_eq!(durable(2).put(&store).await.unwrap_err().kind(), ErrorKind::Io);
    assert!(store.usage().poisoned);
    assert_eq!(store.admit(1000, Durability::Durable), Admission::Poisoned);
    for refused in [
        durable(3).put(&store).await.map(drop),
        part(4, 1, 1000, Durability::Cached).put(&store).await.map(drop),
        store.free(&[durable(1).copy_at(place)]).await.map(drop),
        store.set_promise(&[durable(1).copy_at(place)], promise(Durability::Durable)).await.map(drop),
        store.flush_all().await,
    ] {
        let e = refused.unwrap_err();
        assert_eq!((e.kind(), e.is_retryable()), (ErrorKind::Io, false), "{e}");
    }
    durable(1).must_read(&store, place).await;
    assert!(store.close().await.is_err());
    // A restart, whatever the device has kept: acknowledged parts are there, and writing continues.
    rig.cut(store, 3);
    let store = rig.open();
    durable(1).must_read(&store, place).await;
    durable(2).put(&store).await.unwrap();
}

#[tokio::test]
async fn a_failed_log_sync_or_index_write_ends_writing_and_not_reading() {
    for fault in [StoreFault::Sync, StoreFault::Write] {
        let rig = Rig::new(2, 1);
        let store = rig.open();
        let place = durable(1).put(&store).await.unwrap();
        rig.index.fail_next(fault);
        assert_eq!(durable(2).put(&store).await.unwrap_err().kind(), ErrorKind::Io, "{fault:?}");
        assert!(store.usage().poisoned, "{fault:?}");
        assert_eq!(durable(3).put(&store).await.unwrap_err().kind(), ErrorKind::Io, "{fault:?}");
        durable(1).must_read(&store, place).await;
    }
}

#[tokio::test]
async fn an_index_that_cannot_be_read_fails_the_put_and_gives_its_extent_back() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    durable(1).put(&store).await.unwrap();
    rig.index.fail_next(StoreFault::Read);
    assert_eq!(durable(2).put(&store).await.unwrap_err().kind(), ErrorKind::Io);
    assert!(!store.usage().poisoned);
    check(&store);
    durable(2).put(&store).await.unwrap();
}

#[tokio::test]
async fn a_read_error_says_nothing_of_the_block() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let place = durable(1).put(&store).await.unwrap();
    rig.disk.inject(SimOp::Read, 0, DiskFault::Error);
    assert!(matches!(durable(1).get(&store, place).await, ReadResult::Io(e) if e.kind() == ErrorKind::Io));
    durable(1).must_read(&store, place).await;
}

#[tokio::test]
async fn short_and_interrupted_transfers_are_finished() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    rig.disk.set_rates(FaultRates { interrupted: 300, short: 300, delayed: 300, ..FaultRates::default() });
    for n in 0..10 {
        let place = durable(n).put(&store).await;
        if let Ok(place) = place {
            durable(n).must_read(&store, place).await;
        }
    }
}

/// The bytes on the device are right, but one read returned wrong ones. The second read finds the part.
#[tokio::test]
async fn a_bit_that_flips_on_the_way_costs_nothing() {
    for skip in 0..2 {
        for fault in [DiskFault::BitFlip, DiskFault::Misdirected] {
            let rig = Rig::new(2, 1);
            let store = rig.open();
            let place = durable(1).put(&store).await.unwrap();
            rig.disk.inject(SimOp::Read, skip, fault);
            durable(1).must_read(&store, place).await;
        }
    }
}

/// A client can change its memory during a read. So wrong bytes there do not prove that the device has lost the part.
#[tokio::test]
async fn wrong_bytes_in_the_memory_of_a_client_cost_the_part_nothing() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let part = durable(1);
    let place = part.put(&store).await.unwrap();
    let (copy, expected) = (store.copy_at(place), part.expect());
    assert_eq!(copy.read_into_client(&expected, part.buffer()).await.map(|meta| *meta), Some(part.meta.clone()));
    rig.disk.flip_bit(&rig.first_segment(), (4096 + 70_000) * 8);
    assert!(copy.read_into_client(&expected, part.buffer()).await.is_none());
    assert_eq!((store.usage().entries, store.usage().quarantined_bytes), (1, 0));
    assert!(matches!(part.get(&store, place).await, ReadResult::Corrupt(Corruption::Chunk(1))));
}

#[tokio::test]
async fn a_bit_that_flipped_on_the_device_is_corruption_and_its_extent_stays_out_of_use() {
    // This includes bits of the version: a device of another version is never opened, so another version in a header is
    // damage.
    let (version_bit, header_bit, payload_bit) = (8 * 8 + 1, 100 * 8, (4096 + 70_000) * 8 + 3);
    for (bit, chunk) in [(version_bit, None), (header_bit, None), (payload_bit, Some(1))] {
        let rig = Rig::new(2, 1);
        let store = rig.open();
        let place = durable(1).put(&store).await.unwrap();
        rig.disk.flip_bit(&rig.first_segment(), bit);
        match durable(1).get(&store, place).await {
            ReadResult::Corrupt(Corruption::Header(_)) => assert_eq!(chunk, None),
            ReadResult::Corrupt(Corruption::Chunk(n)) => assert_eq!(chunk, Some(n)),
            other => panic!("bit {bit} is {other:?}"),
        }
        assert!(matches!(durable(1).get(&store, place).await, ReadResult::Stale));
        assert_eq!(store.free(&[durable(1).copy_at(place)]).await.unwrap(), 0);
        let u = store.usage();
        assert_eq!((u.entries, u.quarantined_bytes, u.used_bytes), (0, 26 * 4096, 0));
        check(&store);

        // The quarantine survives restarts.
        store.close().await.unwrap();
        drop(store);
        let (store, report) = rig.open_with(&mut |_| panic!("a quarantined part was passed to the visitor"));
        assert_eq!((report.quarantined, store.usage().quarantined_bytes), (1, 26 * 4096));
        check(&store);
    }
}

#[tokio::test]
async fn damage_is_reported_for_the_parts_of_every_run_that_stopped_cleanly() {
    let mut rig = Rig::new(1, 1);
    let mut stored = Vec::new();
    for (n, is_clean) in (1..).zip([true, false, true, false, false, true, false]) {
        let store = rig.open();
        let block = part(n, 1, 20_000, Durability::Cached);
        let place = block.put(&store).await.unwrap();
        stored.push((block, place, is_clean));
        if is_clean {
            store.close().await.unwrap();
        }
        rig.kill(store, 1);
    }
    let store = rig.open();
    let segment = rig.first_segment();
    for (block, place, is_clean) in stored {
        block.must_read(&store, place).await;
        let at = rig.disk.contents(&segment).windows(16).position(|bytes| *bytes == block.bytes[..16]).unwrap();
        rig.disk.flip_bit(&segment, at as u64 * 8);
        match (block.get(&store, place).await, is_clean) {
            (ReadResult::Corrupt(_), true) | (ReadResult::Stale, false) => {}
            (read, _) => panic!("the part of run {} is {read:?}", block.meta.index),
        }
    }
}

#[tokio::test]
async fn a_flipped_bit_behind_a_small_payload_harms_nobody() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let b = part(1, 1, 1000, Durability::Durable);
    let place = b.put(&store).await.unwrap();
    rig.disk.flip_bit(&rig.first_segment(), 4000 * 8);
    b.must_read(&store, place).await;
    rig.disk.flip_bit(&rig.first_segment(), 700 * 8);
    assert!(matches!(b.get(&store, place).await, ReadResult::Corrupt(Corruption::Chunk(0))));
}

/// The device has lost the write or written it to another position. Wrong bytes are never returned, and a scrub finds the
/// fault.
#[tokio::test]
async fn a_lost_or_misdirected_write_is_never_a_hit() {
    for fault in [DiskFault::Ignored, DiskFault::Misdirected, DiskFault::BitFlip] {
        let rig = Rig::new(2, 7);
        let store = rig.open();
        let mut places = Vec::new();
        for n in 0..4 {
            if n == 2 {
                rig.disk.inject(SimOp::Write, 0, fault);
            }
            places.push(durable(n).put(&store).await.unwrap());
        }
        let report = store.scrub(None, 100).await.unwrap();
        assert_eq!(report.checked, 4);
        assert!(!report.faults.is_empty(), "{fault:?} was not found");
        for (n, place) in places.iter().enumerate() {
            let b = durable(n as u32);
            let faulty = report.faults.iter().any(|(copy, _)| copy.id == b.meta.id);
            let read = b.get(&store, *place).await;
            assert_eq!(matches!(read, ReadResult::Ok { .. }), !faulty, "block {n}: {read:?} after {fault:?}");
        }
        check(&store);
    }
}

#[tokio::test]
async fn a_scrub_with_a_limit_of_bytes_reads_at_least_one_part_and_continues_with_the_next() {
    let rig = Rig::new(3, 1);
    let store = rig.open();
    for n in 0..5 {
        durable(n).put(&store).await.unwrap();
    }
    let (mut cursor, mut checked) = (None, Vec::new());
    for bytes in [0, 150_000, 1_000_000] {
        let report = store.scrub_up_to(cursor, 16, bytes).await.unwrap();
        checked.push(report.checked);
        cursor = report.next;
    }
    assert_eq!((checked, cursor), (vec![1, 2, 2], None));
}

#[tokio::test]
async fn bytes_that_are_not_what_was_summed_are_not_written() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let b = durable(1);
    let mut buf = b.buffer();
    buf.as_mut_slice()[99_999] ^= 1;
    assert_eq!(store.put(&b.meta, buf, AUTO, true).await.unwrap_err().kind(), ErrorKind::Checksum);
    assert_eq!((rig.disk.counts().writes, store.usage().used_bytes), (0, 0));
}

#[tokio::test]
async fn a_put_whose_lengths_disagree_is_refused() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let b = durable(1);
    for wrong in [
        store.put(&b.meta, kvkeep_tiers::io::IoBuf::alloc(4096), AUTO, true).await,
        store.put(&kvkeep_core::PartMeta { len: 0, ..b.meta.clone() }, b.buffer(), AUTO, true).await,
        store.put(&kvkeep_core::PartMeta { sums: Default::default(), ..b.meta.clone() }, b.buffer(), AUTO, true).await,
    ] {
        assert_eq!(wrong.unwrap_err().kind(), ErrorKind::InvalidArgument);
    }
}

/// Concurrent puts, gets and frees on a device with faults, and a power cut at any moment. Acknowledged durable parts are
/// there and right, wrong bytes are never returned, and no unit is lost or belongs to two parts.
#[test]
fn operations_in_flight_at_a_cut_leave_what_was_acknowledged() {
    for seed in seeds(0..40) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut rig = Rig::new(6, seed);
            let store = rig.open();
            rig.disk.set_rates(FaultRates {
                interrupted: 50,
                short: 50,
                delayed: 500,
                write_error: 20,
                read_error: 20,
                ..FaultRates::default()
            });
            let mut tasks = Vec::new();
            for n in 0..16u32 {
                let store = store.clone();
                tasks.push(tokio::spawn(async move {
                    let mut acked = None;
                    for round in 0..4u64 {
                        let durability =
                            if (u64::from(n) + round) % 2 == 0 { Durability::Durable } else { Durability::Cached };
                        let b = part(n, round + 1, 10_000 + n * 3000, durability);
                        let Ok(place) = b.put(&store).await else { continue };
                        let read = b.get(&store, place).await;
                        assert!(matches!(read, ReadResult::Ok { .. } | ReadResult::Io(_)), "block {n} is {read:?}");
                        acked = Some((b, place));
                        if round == 1 && n % 3 == 0 {
                            let (b, place) = acked.take().unwrap();
                            match store.free(&[b.copy_at(place)]).await {
                                Ok(freed) => assert_eq!(freed, 1),
                                Err(_) => break,
                            }
                        }
                    }
                    acked
                }));
            }
            for _ in 0..seed % 40 * 40 {
                tokio::task::yield_now().await;
            }
            let after = rig.disk.cut(seed);
            let mut acked = Vec::new();
            for task in tasks {
                acked.push(task.await.unwrap());
            }
            settle_or_poisoned(&store).await;
            check_units(&store);
            drop(store);
            rig.index.cut(0);
            rig.disk = after;
            let store = rig.open();
            for (n, acked) in acked.iter().enumerate() {
                let entry = part(n as u32, 0, 1, Durability::Cached).entry(&store);
                if let Some((b, place)) = acked
                    && entry.as_ref().is_some_and(|e| e.place == *place && e.meta.durability == Durability::Durable)
                {
                    b.must_read(&store, *place).await;
                } else if let Some((b, _)) = acked {
                    let lost = b.meta.durability == Durability::Durable && entry.is_none();
                    assert!(!lost, "seed {seed}: durable block {n} is missing");
                }
            }
            let mut cursor = None;
            loop {
                let report = store.scrub(cursor, 5).await.unwrap();
                for (copy, fault) in &report.faults {
                    assert_eq!(*fault, kvkeep_tiers::nvme::ScrubFault::Stale, "seed {seed}: {copy:?}");
                }
                cursor = report.next;
                if cursor.is_none() {
                    break;
                }
            }
            settle(&store).await;
            check(&store);
        });
    }
}

async fn settle_or_poisoned(store: &kvkeep_tiers::nvme::NvmeStore) {
    let _ = store.free(&[]).await;
}

fn check_units(store: &kvkeep_tiers::nvme::NvmeStore) {
    store.check_space().unwrap();
}
