//! Sessions: uploads, restores, deletions and damage.

use std::fs;
use std::time::Duration;

use kvkeep_client::sessions::{ListSessions, OpenSession, SessionInfo};
use kvkeep_client::{Call, LookupQuery};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::found;
use kvkeep_tests::{Node, Options};
use kvkeep_waiting::eventually;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_restores_a_session_with_its_properties_after_appends_and_a_truncation() {
    let (vault, call) = (Vault::new(), Call::default());
    let old = Node::start(vault.options());
    let ns = engine(&old).await;
    // This needs two objects.
    session(&ns, "a", 1, 1000).await;
    archived(&old).await;
    let first_objects = vault.files("");
    extend(&ns, "a", 1, 1000..1010).await.unwrap();
    archived(&old).await;
    // An upload can begin between any two calls, so the number of objects varies.
    let orphans = Vec::from_iter(vault.files("").into_iter().filter(|object| !first_objects.contains(object)));
    assert!(!orphans.is_empty());
    ns.sessions().truncate("a", 900, false, &call).await.unwrap();
    extend(&ns, "a", 2, 900..905).await.unwrap();
    let before = ns.sessions().close("a", &call).await.unwrap();
    archived(&old).await;
    let written = ask(&old, "archive status")["written_bytes"].as_u64().unwrap();
    assert!(written < 1030 * BLOCK_BYTES as u64, "no block is uploaded twice: {written}");
    eventually("the orphans are deleted", async || orphans.iter().all(|object| !object.exists())).await;
    drop(old);

    // The session is larger than the queue for NVMe.
    let new = Node::start(Options { dram_bytes: 64 << 20, ..vault.options() });
    let listed = &ask(&new, "archive list")["archived_sessions"][0];
    assert_eq!(
        (&listed["session_id"], &listed["state"], &listed["blocks"]),
        (&"a".into(), &"only_archived".into(), &905.into())
    );
    assert_eq!(ask(&new, "session restore a")["usable_blocks"], 905);
    let ns = engine(&new).await;
    assert_session(&ns, "a", &[(1, 0..900), (2, 900..905)]).await;
    assert_eq!(ns.sessions().get("a", &call).await.unwrap(), SessionInfo { handle: ns.handle, ..before });
    assert_eq!(ask(&new, "archive list")["archived_sessions"][0]["state"], "current");
    assert_eq!(ask(&new, "fsck")["sessions"], 1);

    ns.sessions().open("a", &durable(), &call).await.unwrap();
    extend(&ns, "a", 2, 905..906).await.unwrap();
    archived(&new).await;
    assert!(
        ask(&new, "archive status")["written_bytes"].as_u64().unwrap() < 10 * BLOCK_BYTES as u64,
        "the new node continues the copy"
    );
    assert_eq!(ask(&new, "archive fsck --verify")["damaged"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn opening_an_archived_session_restores_it_and_another_session_with_its_id_does_not_destroy_it() {
    let (vault, call) = (Vault::new(), Call::default());
    let old = Node::start(vault.options());
    for (id, prefix) in [("opened", 1), ("replaced", 2)] {
        session(&engine(&old).await, id, prefix, 10).await;
    }
    archived(&old).await;
    drop(old);

    let mut new = Node::start(Options::default());
    session(&engine(&new).await, "replaced", 3, 5).await;
    new.terminate().await;
    new.options_mut().sections = vault.options().sections;
    new.restart();
    let ns = engine(&new).await;
    let (opened, created) = ns.sessions().open("opened", &OpenSession::default(), &call).await.unwrap();
    assert_eq!((opened.blocks, opened.durability, created), (10, Durability::Durable, false));
    archived(&new).await;
    assert_eq!(ctl(&new, "archive restore --all").0, 1);
    ask(&new, "archive restore replaced --as former");
    ask(&new, "archive restore opened --as second");
    assert_session(&ns, "second", &[(1, 0..10)]).await;
    assert_session(&ns, "former", &[(2, 0..10)]).await;
    assert_session(&ns, "replaced", &[(3, 0..5)]).await;
    assert_eq!(ctl(&new, "archive prune opened --yes").0, 1, "the cluster has it");
    assert_eq!(ask(&new, "archive prune --older-than 1day --yes")["deleted_sessions"], 0);
    assert_eq!(ask(&new, "archive prune replaced --yes")["deleted_sessions"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_and_expired_sessions_and_removed_namespaces_leave_no_object_although_the_node_is_killed() {
    let (vault, call) = (Vault::new(), Call::default());
    let mut node = Node::start(vault.options());
    let ns = engine(&node).await;
    for (id, prefix) in [("deleted", 1), ("expired", 2), ("kept", 3)] {
        session(&ns, id, prefix, 10).await;
    }
    ns.sessions().fork("deleted", "fork", None, &call).await.unwrap();
    archived(&node).await;
    ns.sessions()
        .open("expired", &OpenSession { ttl: Some(Duration::from_millis(1)), ..durable() }, &call)
        .await
        .unwrap();
    assert!(ns.sessions().delete("deleted", &call).await.unwrap());
    node.kill();
    node.restart();
    let ns = engine(&node).await;
    assert_eq!(
        ns.sessions().open("deleted", &durable(), &call).await.unwrap().0.blocks,
        0,
        "a deleted session does not return"
    );
    let blocks = || {
        ask(&node, "archive list")["archived_sessions"]
            .as_array()
            .unwrap()
            .iter()
            .map(|s| s["blocks"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    eventually("only the three sessions have objects", async || blocks() == [0, 10, 10] && vault.files("").len() == 3)
        .await;
    assert_eq!(ns.sessions().list(&ListSessions::default(), 10, &call).await.unwrap().0.len(), 3);
    ask(&node, "archive fsck");
    drop(node);

    let new = Node::start(vault.options());
    let ns = engine(&new).await;
    archived(&new).await;
    assert_eq!(ctl(&new, "namespace remove test --yes").0, 1, "only the archive has its sessions");
    ask(&new, "session delete kept --yes");
    ask(&new, "archive restore fork");
    assert_session(&ns, "fork", &[(1, 0..10)]).await;
    ask(&new, "namespace remove test --yes --force");
    archived(&new).await;
    assert_eq!(vault.files(""), [] as [std::path::PathBuf; 0]);
}

/// The copy never learns of the time to live, so nothing in the archive says that it must go.
#[tokio::test(flavor = "multi_thread")]
async fn an_expiry_that_a_crash_interrupts_still_deletes_the_copy_and_unfinished_uploads() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(vault.options());
    let ns = engine(&node).await;
    session(&ns, "expired", 1, 10).await;
    archived(&node).await;
    fs::write(format!("{}#1", vault.files("")[0].display()), "an upload that was killed").unwrap();
    vault.unmount();
    let short_lived = OpenSession { ttl: Some(Duration::from_millis(1)), ..durable() };
    ns.sessions().open("expired", &short_lived, &call).await.unwrap();
    eventually("the session expires", async || ask(&node, "status")["counters"]["kvkeep_sessions_expired_total"] == 1)
        .await;
    node.kill();
    vault.mount();
    node.restart();
    eventually("its files are deleted", async || match vault.files("") {
        files if files.is_empty() => Ok(()),
        files => Err(files),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_copy_is_reported_and_gives_the_blocks_before_the_damage_and_no_wrong_byte() {
    let vault = Vault::new();
    let old = Node::start(vault.options());
    session(&engine(&old).await, "a", 1, 10).await;
    archived(&old).await;
    drop(old);
    let object = vault.files("").pop().unwrap();
    flip(&object, |len| len * 55 / 100);

    let new = Node::start(vault.options());
    let ns = engine(&new).await;
    let is_found =
        async || ns.lookup(&LookupQuery::of(keys(1, 0..10)), &Call::default()).await.unwrap().prefix_blocks == 10;
    eventually("the blocks are found", is_found).await;
    assert_eq!(found(&ns, &keys(1, 0..10), BLOCK_BYTES).await, 5);
    assert_eq!(ctl(&new, "archive fsck --verify").0, 4);
    let refused = ns.sessions().open("a", &durable(), &Call::default()).await.unwrap_err();
    assert!(refused.to_string().contains("damaged"), "a client gets no shortened session: {refused}");
    let (code, restored) = ctl(&new, "archive restore a");
    assert_eq!((code, &restored["blocks"], &restored["tokens"]), (4, &5.into(), &160.into()));

    // The shortened session does not replace the copy, which can still be repaired.
    archived(&new).await;
    flip(&object, |len| len * 55 / 100);
    ask(&new, "archive restore a --as repaired");
    assert_session(&ns, "repaired", &[(1, 0..10)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_torn_and_damaged_objects_are_uploaded_again() {
    let vault = Vault::new();
    let node = Node::start(vault.options());
    let ns = engine(&node).await;
    session(&ns, "a", 1, 10).await;
    archived(&node).await;
    extend(&ns, "a", 1, 10..20).await.unwrap();
    for damage in ["lost", "torn", "flipped"] {
        archived(&node).await;
        let object =
            vault.files("").into_iter().max_by_key(|path| fs::metadata(path).map_or(0, |file| file.len())).unwrap();
        match damage {
            "lost" => fs::remove_file(&object).unwrap(),
            "torn" => fs::write(&object, b"KVKARCH").unwrap(),
            _ => flip(&object, |len| len / 2),
        }
        let is_repaired = async || {
            ctl(&node, "archive fsck --verify").0 == 0
                && !object.exists()
                && ask(&node, "archive list")["archived_sessions"][0]["blocks"] == 20
        };
        eventually(damage, is_repaired).await;
    }
    let new = Node::start(vault.options());
    ask(&new, "archive restore --all");
    assert_session(&engine(&new).await, "a", &[(1, 0..20)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_loads_the_evicted_blocks_of_a_cached_session_from_the_archive() {
    let (vault, call) = (Vault::new(), Call::default());
    let node = Node::start(vault.options());
    let ns = engine(&node).await;
    ns.sessions().open("a", &OpenSession::default(), &call).await.unwrap();
    extend(&ns, "a", 1, 0..10).await.unwrap();
    archived(&node).await;
    ns.remove(&keys(1, 4..10), &call).await.unwrap();
    assert!(ask(&node, "session explain a").to_string().contains("only the archive has it"));
    assert_eq!(ask(&node, "session restore a")["whole"], true);
    assert_session(&ns, "a", &[(1, 0..10)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_weights_get_only_the_token_ids_of_an_archived_session_and_do_not_destroy_its_blocks() {
    let (vault, call) = (Vault::new(), Call::default());
    let old = Node::start(vault.options());
    session(&engine(&old).await, "a", 1, 10).await;
    archived(&old).await;
    drop(old);
    let new = Node::start(vault.options());
    let ns = engine(&new).await.update_weights("weights-2", &call).await.unwrap();
    let (session, _) = ns.sessions().open("a", &durable(), &call).await.unwrap();
    assert_eq!((session.blocks, session.tokens, found(&ns, &keys(1, 0..10), BLOCK_BYTES).await), (0, 160, 0));
    ns.sessions().close("a", &call).await.unwrap();
    archived(&new).await;
    let ns = ns.update_weights("weights-1", &call).await.unwrap();
    ask(&new, "archive restore a --as former");
    assert_session(&ns, "former", &[(1, 0..10)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_does_not_fit_fails_with_full_and_releases_its_space() {
    let vault = Vault::new();
    let old = Node::start(vault.options());
    session(&engine(&old).await, "large", 1, 1100).await;
    archived(&old).await;
    drop(old);
    let new = Node::start(vault.without_departures());
    let ns = engine(&new).await;
    session(&ns, "other", 2, 700).await;
    let (code, result) = ctl(&new, "archive restore large");
    assert!(code == 1 && result.to_string().contains("full"), "{result}");
    assert_eq!(ctl(&new, "fsck").1["unreferenced_parts"], 0);
    extend(&ns, "other", 2, 700..900).await.unwrap();
    ask(&new, "fsck");
}
