//! In a full tier, calls on sessions wait for room or say `full`.

use kvkeep_client::sessions::{Append, Appended, OpenSession, Restore};
use kvkeep_client::{Call, Namespace, Put, Retention};
use kvkeep_core::{Durability, ErrorKind};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::patience;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{found, is_refused, put_of};

const BYTES: usize = 64 << 10;

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await
}

/// Puts the blocks of a new durable session, and appends them.
async fn add_session(ns: &Namespace, n: u64, blocks: u64) -> kvkeep_client::Result<Appended> {
    let id = n.to_string();
    let call = Call::default();
    let keys = payload::prefix(n, blocks);
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open(&id, &open, &call).await?;
    ns.put(&Put { retention: Retention::Keep, ..put_of(&keys, BYTES, Durability::Cached) }, &call).await?;
    ns.sessions().append(&id, &Append { keys, ..Append::default() }, &call).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_append_to_a_full_nvme_tier_says_full_and_leaves_its_blocks_readable() {
    const BLOCKS: u64 = 64;
    // In the second case, the file system has no room for any segment.
    for nvme in ["", "keep_free_bytes = \"1000TiB\""] {
        let mut node = Node::start(Options { nvme_bytes: 64 << 20, ..Options::default() });
        node.terminate().await;
        node.options_mut().nvme = nvme.into();
        node.restart();
        let ns = namespace(&node).await;
        let mut refused = 0;
        for n in 0.. {
            let appended = add_session(&ns, n, BLOCKS).await;
            if appended.is_ok() {
                continue;
            }
            is_refused(appended, ErrorKind::Full);
            assert_eq!(found(&ns, &payload::prefix(n, BLOCKS), BYTES).await, BLOCKS as usize);
            refused += 1;
            if refused == 10 {
                break;
            }
            // The next append again finds room for some of its blocks, which compete with the cached copies of the others.
            for _ in 0..2 {
                ns.client().admin().fsck(true, &Call::default()).await.unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_into_full_dram_loads_the_whole_session() {
    const SESSIONS: u64 = 7;
    const BLOCKS: u64 = 160;
    let mut node = Node::start(Options { dram_bytes: 64 << 20, ..Options::default() });
    let ns = namespace(&node).await;
    for n in 0..SESSIONS {
        add_session(&ns, n, BLOCKS).await.unwrap();
    }
    node.terminate().await;
    node.restart();
    let ns = namespace(&node).await;
    let call = Call::default().within(patience());
    for n in (0..SESSIONS).cycle().take(3 * SESSIONS as usize) {
        let restoring = ns.sessions().restore(&n.to_string(), &Restore::default(), &call).await.unwrap();
        let restored = restoring.finish().await.unwrap();
        assert!(restored.is_whole() && !restored.late, "session {n}: {restored:?}");
        assert_eq!(found(&ns, &payload::prefix(n, BLOCKS), BYTES).await, BLOCKS as usize);
    }
    leaks::wait_for_stats(ns.client(), "no block stays pinned", |stats| stats.counters["kvkeep_pinned_blocks"] == 0)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_durable_appends_leave_the_space_for_token_ids() {
    let node = Node::start(Options { nvme_bytes: 64 << 20, ..Options::default() });
    let ns = namespace(&node).await;
    let call = Call::default();
    for n in (0..).step_by(2) {
        if let (Err(error), Err(_)) = tokio::join!(add_session(&ns, n, 64), add_session(&ns, n + 1, 64)) {
            is_refused::<()>(Err(error), ErrorKind::Full);
            break;
        }
    }
    // These are 2 MiB that do not compress.
    let mut rng = StdRng::seed_from_u64(1);
    for from_token in (0..512 << 10).step_by(8 << 10) {
        let token_ids = (0..8 << 10).map(|_| rng.random()).collect();
        let tokens = Append { from_block: 64, from_token, token_ids, ..Append::default() };
        ns.sessions().append("0", &tokens, &call).await.unwrap();
    }
}
