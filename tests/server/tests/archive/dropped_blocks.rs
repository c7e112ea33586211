//! `kvkeepctl namespace drop-blocks` with an archive, private sessions and several tenants.

use kvkeep_client::{Call, Namespace};
use kvkeep_tests::blocks::found;
use kvkeep_tests::{Node, Options, layouts};
use kvkeep_waiting::eventually;

use crate::support::*;

async fn assert_only_token_ids(ns: &Namespace, id: &str, prefix: u64) {
    ns.sessions().open(id, &durable(), &Call::default()).await.unwrap();
    assert!(ns.sessions().tokens_all(id, &Call::default()).await.unwrap().ids == token_ids(prefix, 0..10));
    assert_eq!(found(ns, &keys(prefix, 0..10), BLOCK_BYTES).await, 0, "the blocks of {id}");
}

#[tokio::test(flavor = "multi_thread")]
async fn archived_blocks_stay_dropped_when_their_weights_return() {
    let vault = Vault::new();
    let call = Call::default();
    let first = Node::start(vault.options());
    session(&engine(&first).await, "only-archived", 1, 10).await;
    archived(&first).await;
    drop(first);
    let node = Node::start(vault.options());
    let ns = engine(&node).await;
    ns.note("owner", Some("a"), &call).await.unwrap();
    session(&ns, "a", 2, 10).await;
    archived(&node).await;
    assert_eq!(ask(&node, "archive status")["sessions"], 2, "a note is not archived");

    ask(&node, "namespace drop-blocks test --yes");
    let ns = engine(&node).await.update_weights("weights-1", &call).await.unwrap();
    // This session shows when the archive has indexed the blocks of the new weights version.
    session(&ns, "later", 3, 1).await;
    archived(&node).await;
    let are_deleted = async || ask(&node, "archive status")["uncompressed_bytes"] == BLOCK_BYTES;
    eventually("the dropped blocks of both sessions are deleted", are_deleted).await;
    assert_only_token_ids(&ns, "only-archived", 1).await;
    assert_only_token_ids(&ns, "a", 2).await;
    drop(node);

    let new = Node::start(vault.options());
    let ns = engine(&new).await;
    assert_only_token_ids(&ns, "a", 2).await;
    assert_only_token_ids(&ns, "only-archived", 1).await;
    ns.sessions().open("later", &durable(), &call).await.unwrap();
    assert_session(&ns, "later", &[(3, 0..1)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_includes_its_private_sessions_and_all_includes_other_tenants() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("1");
    let node = Node::start(vault.encrypted_options());
    let ns = engine(&node).await;
    let other = other_tenant(&node).await;
    let second = ns.client().register_namespace("second", &layouts::plain(BLOCK_BYTES as u64), "w").await.unwrap();
    let (private, ..) = ns.sessions().open_private("p", &durable(), &call).await.unwrap();
    extend(&private, "p", 1, 0..10).await.unwrap();
    for ns in [&ns, &second, &other] {
        put(ns, 1, 0..10).await.unwrap();
    }
    let hits = async || {
        let mut hits = Vec::new();
        for ns in [&ns, &private, &second, &other] {
            hits.push(found(ns, &keys(1, 0..10), BLOCK_BYTES).await);
        }
        hits
    };
    ask(&node, "namespace drop-blocks test --yes");
    assert_eq!(hits().await, [0, 0, 10, 10]);
    ask(&node, "--tenant default namespace drop-blocks --all --yes");
    assert_eq!(hits().await, [0, 0, 0, 10]);
    assert_eq!(ask(&node, "namespace drop-blocks --all --yes")["dropped"].as_array().unwrap().len(), 4);
    assert_eq!(hits().await, [0, 0, 0, 0]);
    assert!(private.sessions().tokens_all("p", &call).await.unwrap().ids == token_ids(1, 0..10));
}

#[tokio::test(flavor = "multi_thread")]
async fn archived_prefixes_are_deleted_after_a_drop() {
    let vault = Vault::new();
    let arguments = vec!["--policy".into(), "lru".into(), "--no-nvme".into()];
    let node = Node::start(Options { dram_bytes: 64 << 20, arguments, ..vault.options() });
    let ns = engine(&node).await;
    let mut prefixes = 0..;
    let fill = async || {
        put(&ns, prefixes.next().unwrap(), 0..64).await.unwrap();
        !vault.files("prefixes").is_empty()
    };
    eventually("a prefix is archived", fill).await;
    ask(&node, "namespace drop-blocks test --yes");
    eventually("the prefixes are deleted", async || vault.files("prefixes").is_empty()).await;
}
