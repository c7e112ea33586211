//! A wrong answer of the storage neither destroys nor rewinds a session that only the archive has.

use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_core::ErrorKind as Refusal;
use kvkeep_tests::Node;

use crate::idle::is_refused;
use crate::lying_storage::{Lie, LyingStorage};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_whose_last_object_is_denied_or_omitted_is_not_deleted_as_abandoned() {
    let vault = Vault::new();
    vault.set_keys("a");
    let old = Node::start(kvkeep_tests::Options { dram_bytes: 128 << 20, ..vault.encrypted_options() });
    archived(&old).await;
    // The session must have a single upload, of two objects.
    vault.unmount();
    let ns = engine(&old).await;
    session(&ns, "a", 1, 100).await;
    for first in (100..900).step_by(100) {
        extend(&ns, "a", 1, first..first + 100).await.unwrap();
    }
    vault.mount();
    archived(&old).await;
    drop(old);
    let objects = vault.files("sessions");
    let [_, last] = &objects[..] else { panic!("{objects:?}") };
    // Nothing is deleted during the grace time.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let denied = Lie::NotFound(last.clone());
    let omitted = Lie::Omitted(last.clone());
    for (lie, times) in [(omitted, 1), (denied.clone(), 1), (denied, usize::MAX)] {
        let (storage, options) = LyingStorage::start(&vault, lie.clone(), times);
        let node = Node::start(options);
        reported(&node, "no conditional writes").await;
        ask(&node, "archive prune");
        assert!(storage.lock().unwrap().lies_left < times);
        assert_eq!(vault.files("sessions"), objects, "{lie:?}, {times} times");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_return_fails_while_the_storage_lies_and_is_whole_after_a_single_lie() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let old = Node::start(vault.encrypted_options());
    session(&engine(&old).await, "a", 1, 1).await;
    archived(&old).await;
    extend(&engine(&old).await, "a", 1, 1..2).await.unwrap();
    archived(&old).await;
    drop(old);
    for lie in [Lie::Omitted(vault.files("sessions").pop().unwrap()), Lie::Stall] {
        let (storage, options) = LyingStorage::start(&vault, lie.clone(), 0);
        let node = Node::start(crate::idle::large(options, ""));
        let ns = engine(&node).await;
        storage.lock().unwrap().lies_left = 1;
        assert_eq!(ns.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 2, "{lie:?}");
        assert_eq!(storage.lock().unwrap().lies_left, 0);
    }
    for lie in [
        Lie::NotFound(vault.files("sessions").pop().unwrap()),
        Lie::NotFound(vault.files("keys").remove(0)),
        Lie::Listing("<Error><Code>InternalError</Code></Error>"),
    ] {
        let (storage, options) = LyingStorage::start(&vault, lie.clone(), usize::MAX);
        let node = Node::start(options);
        let ns = engine(&node).await;
        let opened = ns.sessions().open("a", &durable(), &call).await;
        assert!(is_refused(&opened, Refusal::Unavailable), "{lie:?}: {opened:?}");
        storage.lock().unwrap().lies_left = 1;
        assert_eq!(ns.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 2, "{lie:?}");
        assert_session(&ns, "a", &[(1, 0..2)]).await;
    }
}
