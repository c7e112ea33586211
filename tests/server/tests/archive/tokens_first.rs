//! Token ids come before blocks, which can be computed again.

use std::ops::Range;

use kvkeep_client::sessions::Append;
use kvkeep_client::{Call, Namespace};
use kvkeep_tests::{Node, Options, payload, rounds};
use kvkeep_waiting::{eventually, patience};

use crate::idle::{RECORDS_LEAVE, active, all_leave, large};
use crate::support::*;

fn text(range: Range<u64>) -> Vec<u32> {
    range.map(|n| payload::mix(n) as u32).collect()
}

async fn say(ns: &Namespace, id: &str, range: Range<u64>) {
    let append = Append { from_token: range.start, token_ids: text(range), ..Append::default() };
    ns.sessions().append(id, &append, &patient()).await.unwrap();
}

async fn assert_text(node: &Node, id: &str, tokens: u64) {
    let sessions = engine(node).await.sessions();
    eventually("it returns", async || sessions.get(id, &patient()).await.is_ok()).await;
    // One deadline covers all pages, which can have millions of token ids.
    let call = Call::default().within(5 * patience());
    assert!(sessions.tokens_all(id, &call).await.unwrap().ids == text(0..tokens), "the token ids of {id}");
}

/// `KVKEEP_ROUNDS` sets the number of turns, in steps of 32.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_turn_uploads_at_most_twice_the_bytes_of_an_early_one() {
    const TURN: u64 = 256;
    let vault = Vault::new();
    let turns = 32 * rounds(2);
    let mut node = Node::start(large(vault.options(), ""));
    engine(&node).await.sessions().open("a", &durable(), &Call::default()).await.unwrap();
    let mut ns = engine(&node).await;
    let mut bytes = Vec::new();
    for turn in 0..turns {
        if turn == turns - 8 {
            // A new cluster must recognize the archived token ids.
            drop(node);
            node = Node::start(large(vault.options(), ""));
            ns = engine(&node).await;
        }
        let before = vault.files("sessions");
        say(&ns, "a", turn * TURN..(turn + 1) * TURN).await;
        archived(&node).await;
        let new = vault.files("sessions").into_iter().filter(|path| !before.contains(path));
        bytes.push(
            new.map(|path| path.to_str().unwrap().rsplit('-').next().unwrap().parse::<u64>().unwrap()).sum::<u64>(),
        );
    }
    let early = bytes[4];
    let late = bytes.iter().rev().take(32).sum::<u64>() / 32;
    println!("turn 5: {early} bytes; the 32 turns up to {turns}: {late} on average");
    assert!(late <= 2 * early, "{bytes:?}");
    drop(node);
    assert_text(&Node::start(vault.small_options()), "a", turns * TURN).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_than_64_mib_of_token_ids_are_archived() {
    const APPEND: u64 = 1 << 18;
    let vault = Vault::new();
    let options = Options { nvme_bytes: 256 << 20, ..vault.options() };
    let node = Node::start(options.clone());
    let ns = engine(&node).await;
    archived(&node).await;
    // A new id needs no request, and all token ids go into one upload.
    vault.unmount();
    ns.sessions().open_unused("a", &durable(), &Call::default()).await.unwrap();
    for n in 0..65 {
        say(&ns, "a", n * APPEND..(n + 1) * APPEND).await;
    }
    vault.mount();
    archived(&node).await;
    drop(node);
    assert_text(&Node::start(options), "a", 65 * APPEND).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_ids_do_not_wait_for_blocks() {
    let vault = Vault::new();
    let call = Call::default();
    // These blocks need several minutes.
    let mut node = Node::start(large(vault.options(), "write_bytes_per_s = \"64KiB\""));
    let ns = engine(&node).await;
    for prefix in 0..3 {
        session(&ns, &prefix.to_string(), prefix, 250).await;
    }
    ns.sessions().open("chat", &durable(), &call).await.unwrap();
    say(&ns, "chat", 0..1000).await;
    let admin = node.client().await.admin();
    let have_arrived =
        async || admin.archived_sessions(&call).await.unwrap().iter().map(|copy| copy.tokens).sum::<u64>() == 13_000;
    eventually("all token ids are archived", have_arrived).await;
    eventually("only sessions with blocks are pending", async || {
        ctl(&node, "archive status").1["pending_sessions"] == 3
    })
    .await;
    node.kill();
    node.options_mut().sections = vault.options().sections;
    node.restart();
    archived(&node).await;
    assert_eq!(copies(&node), ["0 current 250", "1 current 250", "2 current 250", "chat current 0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn conversations_leave_a_full_quota_like_blocks() {
    let vault = Vault::new();
    let call = Call::default();
    let node = Node::start(large(vault.options(), ""));
    ask(&node, "tenant set-quota default --nvme 8MiB");
    let ns = engine(&node).await;
    for id in (0..40).map(|n| n.to_string()) {
        ns.sessions().open(&id, &durable(), &call).await.unwrap();
        say(&ns, &id, 0..1 << 17).await;
    }
    assert!(active(&ns).await.len() <= 16);
    assert_text(&node, "0", 1 << 17).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_settings_choose_the_sessions_whose_blocks_are_archived() {
    for (settings, expected) in
        [("session_blocks = false", [0, 0, 0]), ("blocks_from_tokens = 320\nblocks_from_uses = 10", [0, 0, 20])]
    {
        let vault = Vault::new();
        let call = Call::default();
        let mut node = Node::start(large(vault.options(), settings));
        let ns = engine(&node).await;
        let sessions = [("short", 10, 1), ("rare", 1, 20), ("worthwhile", 10, 2)];
        for (id, turns, blocks) in sessions {
            ns.sessions().open(id, &durable(), &call).await.unwrap();
            for turn in 0..turns {
                extend(&ns, id, blocks, turn * blocks..(turn + 1) * blocks).await.unwrap();
            }
        }
        node.kill();
        node.options_mut().sections += RECORDS_LEAVE;
        node.restart();
        let ns = engine(&node).await;
        all_leave(&ns).await;
        for ((id, turns, blocks), expected) in sessions.into_iter().zip(expected) {
            assert_eq!(ns.sessions().open(id, &durable(), &call).await.unwrap().0.blocks, expected, "{id}");
            assert_eq!(ns.sessions().tokens_all(id, &call).await.unwrap().ids, token_ids(blocks, 0..turns * blocks));
        }
    }
}
