use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use kvkeep_rdma::faulty::{Fabric, FabricCounts, FabricFaults};
use kvkeep_rdma::{ErrorKind, ProbeBuffer, ReadTarget, RemoteAddress, Result, read_to_vec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::seeds::seeds;
use crate::slots::{Slot, connected, pattern};

const LEN: usize = 48;

/// Starts, cancels and aborts reads at random. Returns the number of slots that were written after their release, or leaked.
fn story(seed: u64, release_early: bool) -> Result<(usize, FabricCounts)> {
    let mut rng = StdRng::seed_from_u64(seed);
    let faults = FabricFaults { late: 0.3, fail: 0.05, late_steps: 50, release_early, ..FabricFaults::default() };
    let fabric = Fabric::new(rng.random(), faults);
    let reader = fabric.card("reader");
    let holder = fabric.card("holder");
    let source = ProbeBuffer::new(&holder, pattern(LEN))?;
    let mut pairs = connected(&reader, &holder)?;
    let mut slots = Vec::new();
    let mut reads = Vec::new();
    for _ in 0..80 {
        match rng.random_range(0..30) {
            0 => pairs.0.abort(),
            1..3 => pairs = connected(&reader, &holder)?,
            3..6 => drop(reads.pop()),
            6..20 => {
                let slot = Slot::new(&reader, LEN)?;
                reads.push((slots.len(), pairs.0.read(slot.lend(), &slot.registration, source.address())));
                slots.push(slot);
            }
            _ => _ = fabric.step(),
        }
        reads.retain_mut(|(index, read)| {
            let polled = Pin::new(read).poll(&mut Context::from_waker(Waker::noop()));
            if let Poll::Ready((_, Ok(()))) = polled {
                assert_eq!(slots[*index].bytes(), pattern(LEN), "seed {seed}");
            }
            polled.is_pending()
        });
    }
    drop((reads, pairs, source));
    while fabric.step() {}
    let damaged = slots.into_iter().filter(|slot| !slot.is_released()).count();
    Ok((damaged, fabric.counts()))
}

#[test]
fn a_buffer_is_released_only_after_the_last_write_and_nothing_leaks() {
    let mut late_bytes = 0;
    for seed in seeds(0..100) {
        let (damaged, counts) = story(seed, false).unwrap();
        assert_eq!((damaged, counts.registrations, counts.pairs), (0, 0, 0), "seed {seed}");
        assert_eq!(story(seed, false).unwrap().1, counts, "seed {seed} does not repeat");
        late_bytes += counts.bytes_after_abort;
    }
    assert!(late_bytes > 0);
}

#[test]
fn a_buffer_that_is_released_early_gets_overwritten() {
    assert!(seeds(0..100).any(|seed| story(seed, true).unwrap().0 > 0));
}

#[tokio::test]
async fn a_wrong_source_breaks_the_pair_and_a_wrong_destination_never_reaches_the_card() -> Result<()> {
    let fabric = Fabric::new(0, FabricFaults::default());
    tokio::spawn(fabric.clone().run());
    let reader = fabric.card("reader");
    let holder = fabric.card("holder");
    let source = ProbeBuffer::new(&holder, pattern(LEN))?;
    let from = source.address();
    let (pair, _far) = connected(&reader, &holder)?;

    let own = Slot::new(&reader, LEN)?;
    let foreign = Slot::new(&holder, LEN)?;
    for within in [&own.registration, &foreign.registration] {
        assert_eq!(pair.read(foreign.lend(), within, from).await.1.unwrap_err().kind, ErrorKind::Invalid);
    }
    assert_eq!(own.registration.locate(own.lend().memory().0, LEN), None);
    assert_eq!(read_to_vec(&reader, &pair, from, LEN).await?, pattern(LEN));

    for from in [RemoteAddress { address: from.address + 1, ..from }, from] {
        assert_eq!(read_to_vec(&reader, &pair, from, LEN).await.unwrap_err().kind, ErrorKind::Refused);
    }
    Ok(())
}
