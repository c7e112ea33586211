//! Tests of gets and puts with correct and invalid answers, and with a server that ends.

use std::time::Duration;

use super::simulation::Simulation;
use super::support::{BATCH_KEYS, Fake, Fault, Step, content, key, refusal};
use crate::{Call, ErrorKind, GetItem, LookupQuery, PartOutcome, Put, PutBlock, PutPart};
use kvkeep_core::ids::{GroupId, RankId};
use kvkeep_core::{ErrorKind as CoreKind, MissReason, PartStatus};
use tonic::Status;

fn put_of(parts: std::ops::Range<usize>, len: usize) -> Put {
    Put { blocks: parts.map(|i| PutBlock::of(key(i), content(i, len))).collect(), ..Put::default() }
}

fn items(parts: std::ops::Range<usize>) -> Vec<GetItem> {
    parts.map(|i| GetItem::of(key(i))).collect()
}

async fn stored(parts: usize, len: usize) -> (Fake, crate::Client, crate::Namespace) {
    let (fake, addr) = Fake::start().await;
    let (client, ns) = Fake::client(&addr, |c| c.deadline = Duration::from_secs(5)).await;
    ns.put(&put_of(0..parts, len), &Call::default()).await.expect("an honest put");
    (fake, client, ns)
}

#[tokio::test]
async fn what_is_put_in_granted_prefixes_comes_back_whole_and_in_order() {
    let (fake, addr) = Fake::start().await;
    let (_, ns) = Fake::client(&addr, |c| c.connections = 3).await;
    // The parts have 0.4 MB. With 1 MiB per grant and 4 keys per call, the put needs several steps, and each part
    // several chunks.
    let put = Put { parent: Some(key(100)), first_block: 7, ..put_of(0..11, 400_000) };
    let outcomes = ns.put(&put, &Call::default()).await.unwrap();
    assert_eq!(outcomes.len(), 11);
    assert!(outcomes.iter().all(|o| matches!(o, PartOutcome::Stored { .. })));
    let got = ns.get(&items(0..12), None, &Call::default()).await.unwrap();
    for (i, part) in got.iter().take(11).enumerate() {
        assert!(part.is_hit() && part.sums_ok && part.data == content(i, 400_000), "part {i}");
    }
    assert_eq!((got[11].status, got[11].reason), (PartStatus::Miss, Some(MissReason::NeverStored)));
    let state = fake.state.lock();
    assert!(state.largest_batch <= BATCH_KEYS as usize);
    // Each step names the previous key and its index in the prefix.
    let mut expected = (7, key(100));
    for reserve in &state.reserves {
        assert_eq!((reserve.first_block, &reserve.parent_key), (expected.0, &expected.1));
        let granted = 2.min(reserve.blocks.len());
        expected = (expected.0 + granted as u32, reserve.blocks[granted - 1].key.clone());
    }
}

#[tokio::test]
async fn parts_that_are_there_are_not_sent_again() {
    let (fake, _, ns) = stored(3, 1000).await;
    let writes = fake.calls("write");
    let outcomes = ns.put(&put_of(0..3, 1000), &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|o| matches!(o, PartOutcome::AlreadyPresent { version: Some(_), .. })));
    assert_eq!(fake.calls("write"), writes);
    kvkeep_waiting::eventually("the lease over what was present is given back", async || fake.calls("release") > 0)
        .await;
}

#[tokio::test]
async fn shards_of_a_block_have_outcomes_of_their_own() {
    let (_, _, ns) = stored(1, 1000).await;
    let rank = |s| PutPart { group: GroupId(0), rank: RankId(s), data: content(s.into(), 1000) };
    let block = PutBlock { key: key(0), parts: vec![rank(0), rank(1)], token_ids: vec![1, 2] };
    let outcomes = ns.put(&Put { blocks: vec![block], ..Put::default() }, &Call::default()).await.unwrap();
    assert!(matches!(outcomes[..], [PartOutcome::AlreadyPresent { .. }, PartOutcome::Stored { .. }]));
}

#[tokio::test]
async fn get_into_lands_in_the_callers_buffers_and_ranges_are_ranges() {
    let (_, _, ns) = stored(3, 300_000).await;
    let mut memory = vec![vec![0u8; 300_000]; 2];
    memory.push(vec![0u8; 10]);
    let mut wanted = items(0..3);
    (wanted[1].offset, wanted[1].length) = (70_001, 150_000);
    let mut buffers: Vec<&mut [u8]> = memory.iter_mut().map(Vec::as_mut_slice).collect();
    let got = ns.get_into(&wanted, &mut buffers, None, &Call::default()).await.unwrap();
    assert!(got[0].is_hit() && got[0].len == 300_000 && got[0].sums_ok && memory[0] == content(0, 300_000));
    assert!(got[1].is_hit() && got[1].len == 150_000 && !got[1].sums_ok);
    assert_eq!(memory[1][..150_000], content(1, 300_000)[70_001..220_001]);
    assert_eq!(got[2].reason, Some(MissReason::Layout), "a part that does not fit its buffer");
    assert!(ns.get_into(&wanted, &mut [], None, &Call::default()).await.is_err());
}

/// Tests each kind of protocol violation in a get.
#[tokio::test]
async fn a_lying_server_gets_misses_and_is_not_asked_again() {
    type Lie = fn(Vec<kvkeep_proto::v1::GetReply>) -> Vec<kvkeep_proto::v1::GetReply>;
    let lies: &[(&str, Lie)] = &[
        ("truncated", |mut r| {
            r.pop();
            r
        }),
        ("duplicated", |mut r| {
            r.insert(1, r[1].clone());
            r
        }),
        ("reordered", |mut r| {
            r.swap(0, 1);
            r
        }),
        ("oversized", |mut r| {
            r[1].data = vec![0; 200_000].into();
            r
        }),
        ("overrun", |mut r| {
            r[0].part_bytes = 150_000;
            r
        }),
        ("of another item", |mut r| {
            r[1].item = 1;
            r
        }),
        ("of no item", |mut r| {
            r[0].item = u32::MAX;
            r
        }),
        ("without sums", |mut r| {
            r[0].crc32.clear();
            r
        }),
        ("empty for ever", |mut r| {
            r[1].data.clear();
            r
        }),
        ("of impossible size", |mut r| {
            r[0].part_bytes = u64::MAX;
            r
        }),
    ];
    for (name, lie) in lies {
        let (fake, client, ns) = stored(1, 300_000).await;
        fake.bend(move |replies| lie(replies).into_iter().map(Step::Reply).collect());
        let got = ns.get(&items(0..1), None, &Call::default()).await.unwrap();
        assert_eq!(got.len(), 1);
        assert_eq!((got[0].status, got[0].reason), (PartStatus::Miss, Some(MissReason::Quarantined)), "{name}");
        assert!(got[0].data.is_empty(), "{name}");
        assert_eq!((fake.calls("get"), client.counters().violations), (1, 1), "{name}");
    }
}

#[tokio::test]
async fn a_damaged_part_is_read_once_more_and_is_then_a_miss() {
    let (fake, client, ns) = stored(3, 300_000).await;
    for is_healed in [true, false] {
        let (calls, bad_sums) = (fake.calls("get"), client.counters().bad_sums);
        let mut answers = 0;
        fake.bend(move |mut replies| {
            answers += 1;
            // The first answer has all three parts, the second one only the damaged part.
            let item = if answers == 1 { 1 } else { 0 };
            if answers == 1 || !is_healed {
                let bad = replies.iter_mut().filter(|r| r.item == item).nth(1).unwrap();
                let mut data = bad.data.to_vec();
                data[77] ^= 4;
                bad.data = data.into();
            }
            replies.into_iter().map(Step::Reply).collect()
        });
        let got = ns.get(&items(0..3), None, &Call::default()).await.unwrap();
        let hits: Vec<_> = got.iter().map(|p| p.is_hit()).collect();
        assert_eq!(hits, [true, is_healed, true]);
        assert_eq!(got[1].reason, (!is_healed).then_some(MissReason::Quarantined));
        for (n, part) in got.iter().enumerate() {
            assert_eq!(part.data, if part.is_hit() { content(n, 300_000) } else { Default::default() });
        }
        let counted = 1 + u64::from(!is_healed);
        assert_eq!((fake.calls("get") - calls, client.counters().bad_sums - bad_sums), (2, counted));
    }
    assert_eq!(client.counters().violations, 0);
}

#[test]
fn at_the_deadline_the_prefix_that_arrived_is_the_answer() {
    let mut simulation = Simulation::without_server();
    simulation.start_server();
    simulation.fake.state.lock().blocks.extend((0..4).map(|i| ((key(i), 0, 0), content(i, 200_000))));
    let ((client, ns), _) = simulation.run(Fake::client(&simulation.endpoint(), |_| ()));
    simulation.fake.bend(|replies| {
        let mut steps: Vec<_> = replies.into_iter().map(Step::Reply).collect();
        steps.truncate(3); // two chunks of the first part, one of the second
        steps.push(Step::Stall);
        steps
    });
    let call = Call::default().within(Duration::from_secs(3));
    let got = simulation.run(ns.get(&items(0..4), None, &call)).0.unwrap();
    assert!(got[0].is_hit() && got[0].data == content(0, 200_000));
    for part in &got[1..] {
        assert_eq!((part.status, part.reason), (PartStatus::Miss, Some(MissReason::Late)));
        assert!(part.data.is_empty());
    }
    assert_eq!(client.counters().late_parts, 3);
}

#[tokio::test]
async fn a_get_that_broke_goes_on_where_it_broke() {
    let (fake, client, ns) = stored(4, 200_000).await;
    let mut times = 0;
    fake.bend(move |replies| {
        times += 1;
        let mut steps: Vec<_> = replies.into_iter().map(Step::Reply).collect();
        if times == 1 {
            steps.truncate(3);
            steps.push(Step::Fail(Status::unavailable("connection reset")));
        }
        steps
    });
    let got = ns.get(&items(0..4), None, &Call::default()).await.unwrap();
    assert!(got.iter().enumerate().all(|(i, p)| p.is_hit() && p.data == content(i, 200_000)));
    assert_eq!(
        (fake.calls("get"), client.counters().retries),
        (2, 0),
        "a connection that was closed is no lost server"
    );
}

#[tokio::test]
async fn a_server_that_is_lost_leaves_what_arrived() {
    let (fake, _, ns) = stored(4, 200_000).await;
    let mut times = 0;
    fake.bend(move |replies| {
        times += 1;
        let keep = if times == 1 { 3 } else { 0 };
        let mut steps: Vec<_> = replies.into_iter().map(Step::Reply).collect();
        steps.truncate(keep);
        steps.push(Step::Fail(Status::unavailable("connection reset")));
        steps
    });
    let got = ns.get(&items(0..4), None, &Call::default()).await.unwrap();
    let reasons: Vec<_> = got.iter().map(|p| p.reason).collect();
    let lost = Some(MissReason::Unreachable);
    assert_eq!(reasons, [None, lost, lost, lost]);
    assert!(got[0].data == content(0, 200_000));

    let none = ns.get(&items(0..4), None, &Call::default()).await.unwrap_err();
    assert_eq!(none.kind(), ErrorKind::Unreachable, "nothing arrived at all");
}

#[tokio::test]
async fn a_put_whose_commit_was_lost_is_made_again_and_stores_once() {
    for fault in [Fault::Refuse(Status::unavailable("x")), Fault::LoseAnswer(Status::unavailable("x"))] {
        let (fake, addr) = Fake::start().await;
        let (_, ns) = Fake::client(&addr, |_| ()).await;
        fake.fault("commit", fault);
        let outcomes = ns.put(&put_of(0..2, 1000), &Call::default()).await.unwrap();
        assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
        let state = fake.state.lock();
        assert_eq!(state.blocks.len(), 2);
    }
}

#[tokio::test]
async fn a_restart_between_reserve_and_commit_stores_on_the_second_try() {
    let (fake, addr) = Fake::start().await;
    let (client, ns) = Fake::client(&addr, |_| ()).await;
    fake.fault("write", Fault::Refuse(Status::unavailable("gone")));
    fake.forget_everyone();
    let outcomes = ns.put(&put_of(0..2, 1000), &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
    assert_eq!(client.server_epoch(), 2);
}

#[tokio::test]
async fn a_put_that_fails_late_says_what_was_stored() {
    let (fake, addr) = Fake::start().await;
    let (_, ns) = Fake::client(&addr, |_| ()).await;
    let put = put_of(0..6, 1000);
    // A call has 4 keys. The first step succeeds, and the second is refused.
    let first = ns.put(&put_of(0..4, 1000), &Call::default()).await.unwrap();
    assert_eq!(first.len(), 4);
    fake.fault("reserve", Fault::LoseAnswer(refusal(CoreKind::Denied)));
    assert_eq!(ns.put(&put, &Call::default()).await.unwrap_err().kind(), ErrorKind::Refused(CoreKind::Denied));
    fake.fault("commit", Fault::Refuse(refusal(CoreKind::Io)));
    let outcomes = ns.put(&put, &Call::default()).await.unwrap();
    assert!(outcomes[..4].iter().all(PartOutcome::is_kept));
    assert!(outcomes[4..].iter().all(|o| matches!(o, PartOutcome::Refused(_))), "{outcomes:?}");
}

#[tokio::test]
async fn a_match_covers_what_is_there() {
    let (fake, _, ns) = stored(3, 100).await;
    let query = |n: usize| LookupQuery::of((0..n).map(key).collect());
    let found = ns.lookup(&query(4), &Call::default()).await.unwrap();
    assert_eq!((found.prefix_blocks, found.prefix_tokens), (3, 48));
    let many = ns.lookup_many(&[query(1), query(2), query(2), query(4)], &Call::default()).await.unwrap();
    let boundaries: Vec<_> = many.into_iter().map(|m| m.unwrap().prefix_blocks).collect();
    assert_eq!(boundaries, [1, 2, 2, 3]);
    assert_eq!(fake.calls("lookup"), 4, "two queries and four keys a call at most");
}
