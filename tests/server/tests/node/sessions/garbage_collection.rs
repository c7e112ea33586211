//! Garbage collection: which blocks stay after the end of a session.

use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_core::{Durability, ErrorKind};
use kvkeep_tests::{Node, Options, leaks, payload};
use kvkeep_waiting::eventually;

use super::super::{found, is_refused, store};
use super::{BYTES, append, filled, namespace, open, sweep};

#[tokio::test]
async fn a_garbage_collection_after_a_deletion_takes_only_the_blocks_of_the_session() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = namespace(&node).await;
    let (sessions, call) = (ns.sessions(), Call::default());
    let keys = filled(&ns, "a", Durability::Durable, 1, 40).await;
    let tokens = Append { from_block: 40, token_ids: (0..640).collect(), ..Append::default() };
    sessions.append("a", &tokens, &call).await.unwrap();
    sessions.fork("a", "b", Some(25), &call).await.unwrap();
    let other = filled(&ns, "c", Durability::Durable, 2, 10).await;
    // 50 blocks, and 1 block of token ids.
    let before = sweep(&client).await;
    assert_eq!((before.sessions, before.blocks, before.durable_parts), (3, 50, 51), "{before:?}");
    assert_eq!((before.unreferenced_parts, before.collected_blocks), (0, 0), "{before:?}");

    assert!(sessions.delete("a", &call).await.unwrap());
    assert!(!sessions.delete("a", &call).await.unwrap());
    is_refused(sessions.get("a", &call).await, ErrorKind::UnknownSession);
    let before = client.admin().fsck(false, &call).await.unwrap();
    assert_eq!((before.unreferenced_parts, before.collected_blocks), (15, 0), "{before:?}");
    let after = sweep(&client).await;
    assert_eq!((after.unreferenced_parts, after.collected_blocks), (0, 15), "{after:?}");
    assert_eq!((after.durable_parts, after.missing_blocks, after.missing_token_blocks), (36, 0, 0), "{after:?}");
    assert_eq!(found(&ns, &keys[..25], BYTES).await, 25, "the fork must keep the shared blocks");
    assert_eq!(found(&ns, &keys[25..], BYTES).await, 0, "the other blocks must be gone");
    assert_eq!(found(&ns, &other, BYTES).await, 10);
    assert_eq!(sessions.tokens_all("b", &call).await.unwrap().ids, (0..400).collect::<Vec<_>>());

    // After the deletion of the fork, the other blocks and the token ids are gone too.
    sessions.delete("b", &call).await.unwrap();
    let last = sweep(&client).await;
    assert_eq!((last.sessions, last.durable_parts, last.unreferenced_parts), (1, 10, 0), "{last:?}");
    assert_eq!(found(&ns, &keys, BYTES).await, 0);
}

/// An engine without sessions has cached a prompt. The session of another engine refers to the same blocks for some time.
#[tokio::test]
async fn a_truncated_session_leaves_others_their_cache_and_no_durable_block() {
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let prompt = filled(&ns, "a", Durability::Durable, 1, 8).await;
    ns.sessions().truncate("a", 0, false, &Call::default()).await.unwrap();
    for _ in 0..2 {
        sweep(&node.client().await).await;
    }
    assert_eq!(found(&ns, &prompt, BYTES).await, 8);
    // After a restart, this must hold before the first garbage collection.
    node.kill();
    super::super::restart::forget_memory(&node);
    node.restart();
    let after = node.client().await.admin().fsck(false, &Call::default()).await.unwrap();
    assert_eq!((after.durable_parts, after.unreferenced_parts), (0, 0), "{after:?}");
    assert_eq!(found(&namespace(&node).await, &prompt, BYTES).await, 8);
}

#[tokio::test]
async fn blocks_that_a_caller_put_as_durable_stay_whatever_sessions_do() {
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let call = Call::default();
    let alone = payload::prefix(1, 10);
    store(&ns, &alone, BYTES, Durability::Durable).await;
    // These blocks are put as durable, and a session refers to them until it is deleted.
    let named = payload::prefix(2, 10);
    store(&ns, &named, BYTES, Durability::Durable).await;
    open(&ns, "a", Durability::Durable).await;
    append(&ns, "a", 0, &named).await.unwrap();
    // These blocks are put as cached, made durable by a session, and then put as durable by a client.
    let both = filled(&ns, "b", Durability::Durable, 3, 10).await;
    ns.put(&super::super::put_of(&both, BYTES, Durability::Durable), &call).await.unwrap();
    let only = filled(&ns, "c", Durability::Durable, 4, 10).await;
    for id in ["a", "b", "c"] {
        ns.sessions().delete(id, &call).await.unwrap();
    }
    // After a restart, it must still matter who made them durable.
    node.kill();
    super::super::restart::forget_memory(&node);
    node.restart();
    let (client, ns) = (node.client().await, namespace(&node).await);
    for _ in 0..3 {
        sweep(&client).await;
    }
    for (keys, stay) in [(&alone, 10), (&named, 10), (&both, 10), (&only, 0)] {
        assert_eq!(found(&ns, keys, BYTES).await, stay);
    }
    let last = sweep(&client).await;
    assert_eq!((last.durable_parts, last.unreferenced_parts, last.collected_blocks), (30, 0, 10), "{last:?}");
}

/// A truncation, and an append that failed after its token ids were written, leave blocks without a session.
#[tokio::test]
async fn blocks_after_a_truncation_or_a_refused_append_are_durable_no_longer() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = namespace(&node).await;
    let call = Call::default();
    let keys = filled(&ns, "a", Durability::Durable, 1, 20).await;
    let refused = Append { from_block: 19, token_ids: vec![1, 2, 3], ..Append::default() };
    is_refused(ns.sessions().append("a", &refused, &call).await, ErrorKind::Conflict);
    ns.sessions().truncate("a", 5, false, &call).await.unwrap();
    sweep(&client).await;
    let found_here = sweep(&client).await;
    assert_eq!((found_here.durable_parts, found_here.unreferenced_parts), (5, 0), "{found_here:?}");
    assert_eq!((found(&ns, &keys[..5], BYTES).await, found(&ns, &keys[5..], BYTES).await), (5, 15));
}

/// Leased blocks must stay durable until the lease ends.
#[tokio::test]
async fn a_garbage_collection_keeps_leased_blocks() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = namespace(&node).await;
    let call = Call::default();
    let keys = filled(&ns, "a", Durability::Durable, 1, 8).await;
    let lease = ns.lease(&keys, Some(Duration::from_secs(60)), &call).await.unwrap().0.expect("all blocks are cached");
    ns.sessions().delete("a", &call).await.unwrap();
    for _ in 0..3 {
        sweep(&client).await;
    }
    assert_eq!(sweep(&client).await.durable_parts, 8);
    ns.release(&[lease.id], &[], &call).await.unwrap();
    sweep(&client).await;
    assert_eq!(sweep(&client).await.durable_parts, 0);
    assert_eq!(found(&ns, &keys, BYTES).await, 0);
}

#[tokio::test]
async fn an_expired_session_is_deleted_and_one_that_changes_stays() {
    let node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let (sessions, call) = (ns.sessions(), Call::default());
    for (id, ttl) in [("short", Some(1)), ("long", Some(3600)), ("changing", Some(3)), ("ever", None)] {
        let wish = OpenSession { ttl: ttl.map(Duration::from_secs), ..OpenSession::default() };
        let info = sessions.open(id, &wish, &call).await.unwrap().0;
        assert_eq!((info.ttl, info.expires_in.is_some()), (wish.ttl, wish.ttl.is_some()), "{id}");
    }
    eventually("the session expires", async || {
        if sessions.get("short", &call).await.is_err() {
            return true;
        }
        sessions.close("changing", &call).await.unwrap();
        sessions.open("changing", &OpenSession::default(), &call).await.unwrap();
        false
    })
    .await;
    is_refused(sessions.get("short", &call).await, ErrorKind::UnknownSession);
    for id in ["long", "changing", "ever"] {
        sessions.get(id, &call).await.unwrap();
    }
    // A new session can have the same name.
    assert!(sessions.open("short", &OpenSession::default(), &call).await.unwrap().1);
}

/// A time server sends a wrong time, or a virtual machine resumes: the clock is a day ahead for a moment.
#[tokio::test]
async fn a_wall_clock_that_runs_ahead_for_a_moment_ends_no_session() {
    let mut node = Node::new(Options::default());
    let step = node.beside("clock");
    node.options_mut().environment = vec![("KVKEEP_CLOCK_STEP_MS".into(), step.display().to_string())];
    node.restart();
    let ns = namespace(&node).await;
    let (sessions, call) = (ns.sessions(), Call::default());
    let ttl = |seconds| OpenSession { ttl: Some(Duration::from_secs(seconds)), ..OpenSession::default() };
    sessions.open("hour", &ttl(3600), &call).await.unwrap();
    std::fs::write(&step, "86400000").unwrap();
    // The time of this session ends in the meantime. The others were checked too.
    sessions.open("second", &ttl(1), &call).await.unwrap();
    eventually("the session expires", async || sessions.get("second", &call).await.is_err()).await;
    let left = sessions.get("hour", &call).await.unwrap().expires_in.unwrap();
    assert!(left > Duration::from_secs(3000), "{left:?}");
}

/// fsck must find the lost blocks of a durable session, even if a session that is not durable refers to them first.
#[tokio::test]
async fn fsck_names_what_a_durable_session_has_lost() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = namespace(&node).await;
    let call = Call::default();
    let keys = filled(&ns, "b-durable", Durability::Durable, 1, 10).await;
    open(&ns, "a-cache", Durability::Cached).await;
    append(&ns, "a-cache", 0, &keys).await.unwrap();
    ns.remove(&keys[4..5], &call).await.unwrap();
    let fsck = client.admin().fsck(false, &call).await.unwrap();
    assert_eq!((fsck.missing_blocks, fsck.blocks), (1, 10), "{fsck:?}");
    assert_eq!((&*fsck.missing[0].session_id, fsck.missing[0].index), ("b-durable", 4));
}

#[tokio::test]
async fn the_unshared_blocks_of_deleted_and_expired_sessions_go_although_the_server_crashes() {
    let mut node = Node::start(Options::default());
    let (ns, call) = (namespace(&node).await, Call::default());
    let durable = filled(&ns, "durable", Durability::Durable, 1, 8).await;
    filled(&ns, "cached", Durability::Cached, 2, 8).await;
    filled(&ns, "expiring", Durability::Durable, 3, 8).await;
    open(&ns, "sharing", Durability::Cached).await;
    append(&ns, "sharing", 0, &durable[..3]).await.unwrap();
    let brief = OpenSession { ttl: Some(Duration::from_secs(1)), ..OpenSession::default() };
    ns.sessions().open("expiring", &brief, &call).await.unwrap();
    leaks::wait_for_stats(ns.client(), "it expires", |stats| stats.counters["kvkeep_sessions_expired_total"] > 0).await;
    for id in ["durable", "cached"] {
        ns.sessions().delete(id, &call).await.unwrap();
    }
    node.kill();
    node.restart();
    leaks::wait_for_stats(&node.client().await, "the start ends the deletions", |stats| {
        stats.counters["kvkeep_session_blocks"] == 3
    })
    .await;
    node.kill();
    node.restart();
    let ns = namespace(&node).await;
    for (prefix, left) in [(1, 3), (2, 0), (3, 0)] {
        assert_eq!(found(&ns, &payload::prefix(prefix, 8), BYTES).await, left);
    }
    // The same prompt can be cached again.
    store(&ns, &durable[3..], BYTES, Durability::Cached).await;
    sweep(ns.client()).await;
    assert_eq!(found(&ns, &durable, BYTES).await, 8);
}
