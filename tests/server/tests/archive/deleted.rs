//! What was deleted stays deleted.

use std::fs;

use kvkeep_client::{Call, LookupQuery};
use kvkeep_core::ErrorKind as Refusal;
use kvkeep_core::reserved_names::is_private;
use kvkeep_tests::Node;
use kvkeep_waiting::eventually;

use crate::backups::{back_up, put_back};
use crate::idle::{RECORDS_LEAVE, all_leave, is_refused, large};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_brings_back_no_deleted_session_and_no_removed_namespace() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let mut node = Node::start(large(vault.encrypted_options(), ""));
    let ns = engine(&node).await;
    for (id, prefix) in [("deleted", 1), ("reused", 2)] {
        session(&ns, id, prefix, 3).await;
    }
    extend(&ns.sessions().open_private("private", &durable(), &call).await.unwrap().0, "private", 3, 0..3)
        .await
        .unwrap();
    session(&other_tenant(&node).await, "theirs", 4, 3).await;
    back_up(&mut node).await;
    let ns = engine(&node).await;
    let private = ns.sessions().open_private("private", &durable(), &call).await.unwrap().0;
    for (ns, id) in [(&ns, "deleted"), (&ns, "reused"), (&private, "private")] {
        assert!(ns.sessions().delete(id, &call).await.unwrap());
    }
    ask(&node, "encryption delete-keys other --yes");
    session(&ns, "reused", 5, 1).await;
    archived(&node).await;
    put_back(&mut node).await;
    node.restart();

    let ns = engine(&node).await;
    assert!(is_refused(&ns.sessions().tokens_all("deleted", &call).await, Refusal::UnknownSession));
    assert_eq!(ns.sessions().tokens_all("reused", &call).await.unwrap().ids, token_ids(5, 0..1));
    archived(&node).await;
    assert_eq!(
        (copies(&node), &ctl(&node, "archive status").1["active_sessions"]),
        (vec!["reused current 1".into()], &1.into())
    );
    gives_no_hit(&node, 1).await;
    let namespaces = async || node.client().await.admin().namespaces(&call).await.unwrap();
    eventually("the private namespace is gone", async || !namespaces().await.iter().any(|one| is_private(&one.name)))
        .await;
}

async fn gives_no_hit(node: &Node, prefix: u64) {
    let ns = engine(node).await;
    let is_gone = async || {
        ctl(node, "fsck --collect-garbage");
        ns.lookup(&LookupQuery::of(keys(prefix, 0..1)), &Call::default()).await.unwrap().prefix_blocks == 0
    };
    eventually("its blocks are gone", is_gone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_covers_damaged_copies_former_namespaces_and_objects_that_come_back() {
    let vault = Vault::new();
    let call = Call::default();
    let node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    let other = other_tenant(&node).await;
    session(&ns, "damaged", 1, 2).await;
    all_leave(&ns).await;
    let damaged = vault.files("sessions").pop().unwrap();
    flip(&damaged, |_| 100);
    for (ns, id, prefix) in [(&ns, "idle", 2), (&ns, "former", 3), (&other, "former", 4)] {
        session(ns, id, prefix, 2).await;
        all_leave(ns).await;
    }
    let objects: Vec<_> =
        vault.files("sessions").into_iter().filter_map(|path| Some((fs::read(&path).ok()?, path))).collect();
    assert!(
        ns.sessions().delete("damaged", &call).await.unwrap() && ns.sessions().delete("idle", &call).await.unwrap()
    );
    gives_no_hit(&node, 2).await;
    drop(node);
    // As if the cluster was lost before it had deleted them.
    for (bytes, path) in objects {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, bytes)).unwrap();
    }

    let node = Node::start(large(vault.options(), ""));
    let next_model = kvkeep_tests::blocks::namespace(&node.client().await, &kvkeep_tests::layouts::plain(64)).await;
    assert!(next_model.sessions().erase("former", &call).await.unwrap());
    // A listing also succeeds while the damaged object is there but has not been read.
    eventually("the damaged object is deleted", async || !damaged.exists()).await;
    eventually("it is scanned", async || ctl(&node, "archive status").1["is_read_completely"] == true).await;
    eventually("only the other tenant's is left", async || {
        copies(&node) == ["former only_archived 2"] && ctl(&node, "archive list").0 == 0
    })
    .await;
    assert_eq!(ask(&node, "archive list")["archived_sessions"][0]["tenant"], "other");
}
