//! Errors of the disk while the node runs: promises must still hold, and the node must report the error.

use kvkeep_client::{Call, GetItem, Namespace, PartOutcome};
use kvkeep_core::{Durability, MissReason, PartStatus, Tier};
use kvkeep_tests::powercut::{Fails, PowerCut};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::patience;

use super::restart::forget_memory;

const BYTES: usize = 20_000;

/// Returns a node whose segment files can be made to fail. `None`: there is no shim.
fn node() -> Option<(Node, PowerCut)> {
    failing("/segments/")
}

/// Returns a node that can be made to fail for files with this text in their path.
fn failing(path: &str) -> Option<(Node, PowerCut)> {
    let mut node = Node::new(Options::default());
    match PowerCut::under(&mut node) {
        Ok(power) => {
            power.may_fail(&mut node, path);
            node.restart();
            Some((node, power))
        }
        Err(why) => {
            kvkeep_tests::skipped(why);
            None
        }
    }
}

async fn refused(ns: &Namespace, keys: &[bytes::Bytes]) {
    let call = Call::default().within(std::time::Duration::from_secs(2));
    match ns.put(&super::put_of(keys, BYTES, Durability::Durable), &call).await {
        Ok(outcomes) => assert!(outcomes.iter().all(|o| matches!(o, PartOutcome::Refused(_))), "{outcomes:?}"),
        Err(e) => assert!(e.to_string().contains("io") || e.to_string().contains("unavailable"), "{e}"),
    }
}

/// After a failed flush, the content of the device is uncertain. The server must not write to it any more, but still read
/// from it, and report the error.
#[tokio::test]
async fn a_failed_flush_ends_all_writing_and_is_reported_and_a_restart_has_what_was_acknowledged() {
    let Some((mut node, power)) = node() else { return };
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let kept = payload::prefix(1, 8);
    super::store(&ns, &kept, BYTES, Durability::Durable).await;
    power.fail(Fails::Flush, true);
    refused(&ns, &payload::prefix(2, 2)).await;
    power.fail(Fails::Flush, false);
    // Another flush would succeed, but the data of the failed one would still be lost.
    refused(&ns, &payload::prefix(3, 2)).await;
    let stats = client.stats(&Call::default()).await.unwrap();
    assert_eq!(leaks::tier(&stats, Tier::Nvme).state, "read_only");
    let status = client.admin().status(&Call::default()).await.unwrap();
    assert!(status.warnings.iter().any(|w| w.contains("flush failed")), "{:?}", status.warnings);
    // Puts that need no disk still succeed.
    let cached = payload::prefix(4, 4);
    super::store(&ns, &cached, BYTES, Durability::Cached).await;
    assert_eq!(super::found(&ns, &kept, BYTES).await + super::found(&ns, &cached, BYTES).await, 12);
    leaks::nothing_is_held(&client).await;
    node.kill();
    forget_memory(&node);
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    assert_eq!(super::found(&ns, &kept, BYTES).await, 8);
    super::store(&ns, &payload::prefix(5, 4), BYTES, Durability::Durable).await;
}

#[tokio::test]
async fn a_failed_write_refuses_its_put_and_harms_no_other_block() {
    let Some((mut node, power)) = node() else { return };
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let kept = payload::prefix(1, 8);
    super::store(&ns, &kept, BYTES, Durability::Durable).await;
    power.fail(Fails::Write, true);
    refused(&ns, &payload::prefix(2, 2)).await;
    power.fail(Fails::Write, false);
    leaks::nothing_is_held(&client).await;
    assert_eq!(super::found(&ns, &kept, BYTES).await, 8);
    node.kill();
    forget_memory(&node);
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    assert_eq!(super::found(&ns, &kept, BYTES).await, 8);
    super::store(&ns, &payload::prefix(2, 2), BYTES, Durability::Durable).await;
}

/// A failed read must be a miss with its reason, and the block must be found when the disk works again.
#[tokio::test]
async fn a_failed_read_is_a_miss_and_the_block_is_there_when_the_device_is_well_again() {
    let Some((mut node, power)) = node() else { return };
    node.options_mut().nvme = "warm_bytes_per_s = 0\nscrub_bytes_per_s = 0\n".into();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let kept = payload::prefix(1, 8);
    super::store(&ns, &kept, BYTES, Durability::Durable).await;
    node.kill();
    forget_memory(&node);
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    power.fail(Fails::Read, true);
    let items: Vec<_> = kept.iter().map(|key| GetItem::of(key.clone())).collect();
    for part in ns.get(&items, None, &Call::default()).await.unwrap() {
        assert_eq!((part.status, part.reason), (PartStatus::Miss, Some(MissReason::Io)));
    }
    let scrubbed = client.admin().scrub(Tier::Nvme, patience(), &Call::default()).await;
    assert!(scrubbed.unwrap_err().to_string().contains("unreadable_parts=8"), "a scrub must not report success");
    power.fail(Fails::Read, false);
    assert_eq!(super::found(&ns, &kept, BYTES).await, 8);
    leaks::nothing_is_held(&client).await;
}

/// The raft log fails. Namespaces cannot be created or changed until the next start, and the node must report this. Existing
/// namespaces must still work, and clients must be able to register them again.
#[tokio::test]
async fn a_failed_raft_log_ends_registrations_and_nothing_else() {
    let Some((mut node, power)) = failing("/raft/") else { return };
    let client = node.client().await;
    let layout = layouts::any_size(1 << 20);
    let ns = super::namespace(&client, &layout).await;
    let kept = payload::prefix(1, 8);
    super::store(&ns, &kept, BYTES, Durability::Durable).await;
    let refuses = async || {
        let e =
            client.register_namespace("another", &layout, "w").await.err().expect("the namespace cannot be created");
        assert!(e.to_string().contains("io") || e.to_string().contains("unavailable"), "{e}");
    };
    power.fail(Fails::Flush, true);
    refuses().await;
    power.fail(Fails::Flush, false);
    refuses().await;
    let status = client.admin().status(&Call::default()).await.unwrap();
    assert!(status.warnings.iter().any(|w| w.starts_with("raft:")), "{:?}", status.warnings);
    assert!(status.not_ready.is_some_and(|found| found.problem.starts_with("raft has failed")));
    let again = super::namespace(&client, &layout).await;
    assert!(!again.created && again.handle == ns.handle);
    super::store(&ns, &payload::prefix(2, 4), BYTES, Durability::Durable).await;
    assert_eq!(super::found(&ns, &kept, BYTES).await, 8);
    node.terminate().await;
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layout).await;
    assert!(!ns.created);
    assert_eq!(super::found(&ns, &kept, BYTES).await, 8);
    client.register_namespace("another", &layout, "w").await.unwrap();
}
