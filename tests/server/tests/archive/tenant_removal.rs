//! `tenant remove` reaches the archive, whose folders a later tenant with the same name would find.

use kvkeep_tests::Node;
use kvkeep_waiting::eventually;

use crate::support::*;

/// Repeats a removal while the cluster waits for the archive, and returns the number of namespaces.
async fn remove_other(node: &Node) -> u64 {
    let removed = eventually("the tenant is removed", async || match ctl(node, "tenant remove other --yes --force") {
        (0, removed) => Ok(removed),
        failed => Err(failed),
    });
    removed.await["namespaces"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_has_failed_is_repeated_and_leaves_no_object_or_key() {
    let vault = Vault::new();
    vault.set_keys("a");
    let mut node = Node::start(vault.encrypted_options());
    session(&engine(&node).await, "kept", 1, 2).await;
    archived(&node).await;
    let keys = vault.files("keys");
    let ns = other_tenant(&node).await;
    session(&ns, "shared", 2, 2).await;
    let (private, ..) = ns.sessions().open_private("private", &durable(), &patient()).await.unwrap();
    extend(&private, "private", 3, 0..2).await.unwrap();
    archived(&node).await;

    vault.unmount();
    let (code, failure) = ctl(&node, "tenant remove other --yes --force");
    assert!(code != 0 && failure.to_string().contains("repeat"), "{failure}");
    node.kill();
    vault.mount();
    node.restart();
    ask(&node, "tenant show other");
    remove_other(&node).await;

    archived(&node).await;
    assert_eq!(copies(&node), ["kept current 2"]);
    assert_eq!(vault.files("keys"), keys);
    assert_eq!(files(&node.data_dir().join("nvme/keys")).len(), 1);
    assert!(other_tenant(&node).await.sessions().get("shared", &patient()).await.is_err());
    assert_session(&engine(&node).await, "kept", &[(1, 0..2)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_that_only_the_archive_has_need_force_and_never_reach_a_namesake() {
    let vault = Vault::new();
    let mut lost = Node::start(vault.options());
    session(&other_tenant(&lost).await, "chat", 1, 2).await;
    archived(&lost).await;
    lost.terminate().await;

    let node = Node::start(vault.options());
    ask(&node, "tenant set-quota other --nvme 32MiB");
    let (code, refusal) = ctl(&node, "tenant remove other --yes");
    assert!(code == 1 && refusal.to_string().contains("add --force"), "{refusal}");
    assert_eq!(remove_other(&node).await, 1);
    assert!(other_tenant(&node).await.sessions().get("chat", &patient()).await.is_err());
    archived(&node).await;
    assert_eq!(vault.files("sessions"), Vec::<std::path::PathBuf>::new());
}
