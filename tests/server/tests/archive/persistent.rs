//! A persistent session keeps its kind outside of the cluster.

use kvkeep_client::sessions::{OpenSession, SessionKind};
use kvkeep_tests::{Node, Options};

use crate::idle::{RECORDS_LEAVE, all_leave, large};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_session_stays_persistent_through_an_export_and_the_archive_and_its_departure_erases_no_block() {
    let vault = Vault::new();
    let source = Node::start(Options::default());
    let ns = engine(&source).await;
    let file = vault.path("chat.tar");
    ns.sessions().open("chat", &OpenSession::default().with_kind(SessionKind::Persistent), &patient()).await.unwrap();
    extend(&ns, "chat", 1, 0..3).await.unwrap();
    assert_eq!(ask(&source, "session list --durability persistent")["sessions"][0]["durability"], "persistent");
    ask(&source, &format!("session export chat {}", file.display()));

    let node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    ask(&node, &format!("session import {}", file.display()));
    all_leave(&ns).await;
    ask(&node, "fsck --collect-garbage");
    let namespaces = ns.client().admin().namespaces(&patient()).await.unwrap();
    assert!(namespaces.iter().any(|namespace| namespace.blocks == 3), "{namespaces:?}");
    assert_eq!(ns.sessions().get("chat", &patient()).await.unwrap().kind(), SessionKind::Persistent);
    assert_session(&ns, "chat", &[(1, 0..3)]).await;
}
