//! A whole cluster is deleted while clients append, and a new one restores from the archive.

use std::collections::BTreeMap;
use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, rounds, seed};
use kvkeep_waiting::eventually;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::idle::{RECORDS_LEAVE, all_leave, large};
use crate::support::*;

/// Clients that append at the same time.
const CLIENTS: u64 = 6;
/// A client begins another session after this many blocks.
const SESSION_BLOCKS: u64 = 40;

/// Runs rounds. In each, a new cluster restores and compares everything, gets more sessions, and is killed and deleted during its uploads.
pub async fn lose_clusters(options: &Options, seed: u64, rounds: u64) {
    let (mut dice, mut acknowledged) = (StdRng::seed_from_u64(seed), BTreeMap::<u64, u64>::new());
    for round in 0..=rounds {
        let cluster = Cluster::start(3, options.clone());
        cluster.wait_for_voters(&[1, 2, 3]).await;
        let node = &cluster.nodes[dice.random_range(0..3)];
        eventually("all sessions are restored", async || ctl(node, "archive restore --all").0 == 0).await;
        let ns = engine(node).await;
        for (prefix, blocks) in &acknowledged {
            let session = ns.sessions().get(&prefix.to_string(), &Call::default()).await.unwrap();
            assert!(
                session.blocks >= *blocks,
                "session {prefix} has {} of {blocks} acknowledged blocks",
                session.blocks
            );
            // Token ids can be archived ahead of their blocks.
            let ids = ns.sessions().tokens_all(&session.id, &Call::default()).await.unwrap().ids;
            if ids.len() > token_ids(*prefix, 0..session.blocks).len()
                && token_ids(*prefix, 0..SESSION_BLOCKS).starts_with(&ids)
            {
                ns.sessions().truncate(&session.id, session.blocks, false, &Call::default()).await.unwrap();
            }
            assert_session(&ns, &session.id, &[(*prefix, 0..session.blocks)]).await;
        }
        if round == rounds {
            println!(
                "{} sessions with {} acknowledged blocks were compared",
                acknowledged.len(),
                acknowledged.values().sum::<u64>()
            );
            return;
        }
        let mut clients = tokio::task::JoinSet::<kvkeep_client::Result<()>>::new();
        for client in 0..CLIENTS {
            let (ns, first) = (engine(&cluster.nodes[client as usize % 3]).await, (round * CLIENTS + client) << 16);
            clients.spawn(async move {
                for prefix in first.. {
                    ns.sessions().open(&prefix.to_string(), &durable(), &Call::default()).await?;
                    for blocks in (0..SESSION_BLOCKS).step_by(4) {
                        extend(&ns, &prefix.to_string(), prefix, blocks..blocks + 4).await?;
                        tokio::time::sleep(Duration::from_millis(200)).await;
                    }
                }
                Ok(())
            });
        }
        let (admin, enough) =
            (node.client().await.admin(), acknowledged.values().sum::<u64>() + dice.random_range(100..400));
        let has_enough = async || {
            for session in admin.archived_sessions(&Call::default()).await.unwrap_or_default() {
                let blocks = acknowledged.entry(session.session_id.parse().unwrap()).or_default();
                *blocks = session.blocks.max(*blocks);
            }
            acknowledged.values().sum::<u64>() >= enough
        };
        eventually("the archive acknowledges sessions", has_enough).await;
        // This kills the nodes, and deletes their folders.
        drop(cluster);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_restores_every_session_that_the_archive_has_acknowledged() {
    let vault = Vault::new();
    vault.set_keys("a");
    lose_clusters(&vault.encrypted_options(), seed("a_new_cluster_restores"), rounds(2)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_spares_the_idle_sessions_of_a_lost_cluster() {
    let vault = Vault::new();
    let old = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&old).await;
    session(&ns, "a", 1, 1).await;
    session(&ns, "b", 2, 1).await;
    all_leave(&ns).await;
    let listed = ask(&old, "archive list");
    let ids = [0, 1].map(|n| listed["archived_sessions"][n]["copy_id"].as_str().unwrap().to_owned());
    drop(old);

    let mut node = Node::start(vault.small_options());
    let pruned = node.client().await.admin().prune_archive(&ids, &Call::default()).await.unwrap();
    assert_eq!(pruned.kept_sessions, 2, "without a list before, and without their namespace");
    node.kill();
    node.restart();
    engine(&node).await;
    assert_eq!(ask(&node, "archive prune --older-than 0s --yes")["kept_idle_sessions"], 2);
    assert_eq!(ask(&node, "archive prune --older-than 0s --idle --yes")["deleted_sessions"], 2);
}
