//! The archive in a real S3 server, with faults between it and the nodes.

use kvkeep_client::{Call, GetItem, LookupQuery};
use kvkeep_core::MissReason;
use kvkeep_tests::blocks::found;
use kvkeep_tests::s3::{BUCKET, S3Fault, S3Server};
use kvkeep_tests::{Node, Options, rounds, seed};
use kvkeep_waiting::eventually;

use crate::lost_cluster::lose_clusters;
use crate::support::*;

pub fn options_for(s3: &S3Server) -> Options {
    let options = options(&format!("s3://{BUCKET}/cluster-1"));
    // Repetitions take seconds, and uploads must end within the grace time.
    Options {
        environment: s3.environment(),
        sections: options.sections.replace("list_interval_ms = 200", "list_interval_ms = 2000"),
        ..options
    }
}

fn uploads(s3: &S3Server) -> u64 {
    s3.requests().iter().filter(|request| request.starts_with("PUT") && request.contains("/v1/")).count() as u64
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn clusters_are_restored_although_requests_fail_and_are_throttled_slow_and_torn() {
    use S3Fault::*;
    let seed = seed("clusters_are_restored");
    let (s3, vault) = (S3Server::start(seed), Vault::new());
    vault.set_keys("a");
    let faults = [InternalError, Throttle, Slow, TornRequest, TornReply, LostReply, FlippedUpload, FlippedDownload];
    s3.set_faults(&[&faults[..], &[None; 12]].concat());
    lose_clusters(&Options { arguments: vault.encrypted_options().arguments, ..options_for(&s3) }, seed, rounds(5))
        .await;
    assert_eq!(s3.injected(), faults.into(), "each fault has happened");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn an_archive_that_hangs_or_fails_only_causes_misses_and_gets_everything_when_it_returns() {
    let (s3, call) = (S3Server::start(0), Call::default());
    let old = Node::start(options_for(&s3));
    session(&engine(&old).await, "old", 1, 10).await;
    archived(&old).await;
    drop(old);

    let options = options_for(&s3);
    let node = Node::start(Options {
        sections: options.sections.replace("get_timeout_ms = 60000", "get_timeout_ms = 1000"),
        ..options
    });
    let ns = engine(&node).await;
    let prefix_blocks = async || ns.lookup(&LookupQuery::of(keys(1, 0..10)), &call).await.unwrap().prefix_blocks;
    eventually("the blocks are found", async || prefix_blocks().await == 10).await;
    ns.sessions().close("old", &patient()).await.unwrap();
    ns.sessions().open("new", &durable(), &call).await.unwrap();
    s3.set_faults(&[S3Fault::Hang]);
    assert_eq!(
        ns.get(&[GetItem::of(keys(1, 0..1).remove(0))], None, &call).await.unwrap()[0].reason,
        Some(MissReason::Unreachable)
    );
    assert_eq!(prefix_blocks().await, 0, "lookups do not promise blocks that cannot be read");

    s3.set_faults(&[S3Fault::InternalError]);
    session(&ns, "new", 2, 10).await;
    assert!(ns.sessions().delete("old", &call).await.unwrap());
    assert_eq!(found(&ns, &keys(2, 0..10), BLOCK_BYTES).await, 10);
    eventually("the problem is reported", async || ctl(&node, "archive status").0 == 1).await;
    let status = ctl(&node, "archive status").1;
    assert_eq!((&status["pending_sessions"], &status["pending_deletions"]), (&1.into(), &1.into()));

    s3.set_faults(&[S3Fault::None]);
    archived(&node).await;
    let listed = ask(&node, "archive list");
    assert_eq!(
        (listed["archived_sessions"].as_array().unwrap().len(), &listed["archived_sessions"][0]["session_id"]),
        (1, &"new".into())
    );
    // An upload of the session before its append leaves an orphan for the grace time.
    eventually("nothing is left over", async || ask(&node, "archive fsck --verify")["soon_deleted"] == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn an_object_in_a_cold_storage_class_stays_and_its_session_is_still_archived() {
    let s3 = S3Server::start(0);
    let mut node = Node::start(options_for(&s3));
    for (id, prefix) in [("cold", 1), ("warm", 2)] {
        session(&engine(&node).await, id, prefix, 4).await;
    }
    archived(&node).await;
    s3.set_cold(ask(&node, "archive list cold")["archived_sessions"][0]["copy_id"].as_str());
    node.kill();
    node.restart();
    reported(&node, "InvalidObjectState").await;
    for (id, prefix) in [("cold", 1), ("warm", 2)] {
        extend(&engine(&node).await, id, prefix, 4..6).await.unwrap();
    }
    archived(&node).await;
    s3.set_cold(None);
    assert_eq!(copies(&node), ["cold current 6", "warm current 6"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn slow_listings_are_reported_and_stop_no_upload_and_a_slow_upload_is_sent_once() {
    let s3 = S3Server::start(0);
    let node = Node::start(options_for(&s3));
    let ns = engine(&node).await;
    archived(&node).await;
    s3.set_faults(&[S3Fault::SlowListing]);
    reported(&node, "the last complete listing began").await;
    session(&ns, "a", 1, 4).await;
    archived(&node).await;

    let before = uploads(&s3);
    s3.set_faults(&[S3Fault::SlowUpload]);
    extend(&ns, "a", 1, 4..100).await.unwrap();
    archived(&node).await;
    assert_eq!(uploads(&s3) - before, 1);
    assert_eq!(s3.injected(), [S3Fault::SlowListing, S3Fault::SlowUpload].into());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn the_pages_of_a_listing_have_every_object_once() {
    const SESSIONS: u64 = 1000;
    let s3 = S3Server::start(0);
    let node = Node::start(options_for(&s3));
    let ns = engine(&node).await;
    for id in 0..SESSIONS {
        ns.sessions().open(&id.to_string(), &durable(), &Call::default()).await.unwrap();
    }
    archived(&node).await;
    let checked = ask(&node, "archive fsck");
    assert_eq!((&checked["objects"], &ask(&node, "archive status")["pending_sessions"]), (&SESSIONS.into(), &0.into()));
    assert!(s3.requests().iter().any(|request| request.contains("start-after")) && uploads(&s3) == SESSIONS);
}
