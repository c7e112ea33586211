//! Neither an older state nor an empty session takes the place of an idle one, and none returns that has ended.

use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_client::sessions::OpenSession;
use kvkeep_core::ErrorKind as Refusal;
use kvkeep_tests::Node;
use kvkeep_waiting::eventually;

use crate::idle::{BLOCKS_LEAVE, RECORDS_LEAVE, active, all_leave, blocks_leave, is_refused, large};
use crate::support::*;

fn with_ttl(ms: u64) -> OpenSession {
    OpenSession { ttl: Some(Duration::from_millis(ms)), ..durable() }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_older_state_takes_the_place_of_an_idle_session_whose_last_upload_is_damaged() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), ""));
    session(&engine(&node).await, "a", 1, 5).await;
    archived(&node).await;
    extend(&engine(&node).await, "a", 1, 5..10).await.unwrap();
    node.terminate().await;
    node.options_mut().sections += RECORDS_LEAVE;
    node.restart();
    all_leave(&engine(&node).await).await;
    flip(vault.files("").last().unwrap(), |_| 100);
    node.kill();
    node.restart();
    assert!(is_refused(&engine(&node).await.sessions().open("a", &durable(), &call).await, Refusal::Corrupt));
    node.kill();
    node.options_mut().sections += "\nkeep_blocks_ms = 1000";
    node.restart();
    ask(&node, "archive prune");
    assert_eq!(ctl(&node, "archive status").1["lost_sessions"], 1);
    assert!(is_refused(&engine(&node).await.sessions().get("a", &call).await, Refusal::Corrupt), "without its blocks");
    let (code, restored) = ctl(&node, "archive restore a");
    assert_eq!((code, &restored["blocks"]), (4, &5.into()), "its blocks have stayed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_expires_before_its_upload_does_not_return_with_its_former_time_to_live() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), ""));
    session(&engine(&node).await, "a", 1, 2).await;
    archived(&node).await;
    vault.unmount();
    engine(&node)
        .await
        .sessions()
        .open("a", &OpenSession { ttl: Some(Duration::from_millis(1)), ..durable() }, &call)
        .await
        .unwrap();
    all_leave(&engine(&node).await).await;
    node.kill();
    vault.mount();
    node.restart();
    assert!(is_refused(&engine(&node).await.sessions().get("a", &call).await, Refusal::UnknownSession));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copies_for_former_weights_end_when_their_session_expires() {
    // It expires in the cluster, or while it is idle.
    for (settings, ttl_ms) in [("", 1000), (RECORDS_LEAVE, 8000)] {
        let vault = Vault::new();
        let call = Call::default();
        let mut node = Node::start(large(vault.options(), RECORDS_LEAVE));
        let mut ns = engine(&node).await;
        session(&ns, "a", 1, 2).await;
        all_leave(&ns).await;
        ns = ns.update_weights("weights-2", &call).await.unwrap();
        ns.sessions().open("a", &durable(), &call).await.unwrap();
        ns.sessions().truncate("a", 0, false, &call).await.unwrap();
        extend(&ns, "a", 2, 0..2).await.unwrap();
        all_leave(&ns).await;
        node.terminate().await;
        node.options_mut().sections = large(vault.options(), settings).sections;
        node.restart();
        ns = engine(&node).await.update_weights("weights-3", &call).await.unwrap();
        ns.sessions().open("a", &with_ttl(ttl_ms), &call).await.unwrap();
        eventually("no copy is left", async || vault.files("sessions").is_empty()).await;
        assert!(is_refused(&ns.sessions().get("a", &call).await, Refusal::UnknownSession));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_copy_that_is_continued_outlives_the_one_that_had_superseded_it() {
    let vault = Vault::new();
    let call = Call::default();
    let node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    session(&ns, "a", 1, 2).await;
    all_leave(&ns).await;
    let former = ask(&node, "archive list a")["archived_sessions"][0]["copy_id"].as_str().unwrap().to_owned();
    let ns = ns.update_weights("weights-2", &call).await.unwrap();
    ns.sessions().open("a", &with_ttl(15_000), &call).await.unwrap();
    all_leave(&ns).await;
    let ns = ns.update_weights("weights-1", &call).await.unwrap();
    ask(&node, &format!("archive restore a --copy {former}"));
    extend(&ns, "a", 1, 2..3).await.unwrap();
    all_leave(&ns).await;
    eventually("one copy is deleted", async || copies(&node).len() < 2).await;
    assert_eq!(copies(&node), ["a only_archived 3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undone_creation_does_not_return_from_the_folder_of_an_expired_session() {
    let vault = Vault::new();
    let call = Call::default();
    let mut options = large(vault.options(), RECORDS_LEAVE);
    options.sections = options.sections.replace("list_interval_ms = 200", "list_interval_ms = 3600000");
    let node = Node::start(options);
    let ns = engine(&node).await;
    ns.sessions().open("a", &with_ttl(5000), &call).await.unwrap();
    tokio::time::sleep(Duration::from_millis(5500)).await;
    let (created, is_new) = ns.sessions().open("a", &durable(), &call).await.unwrap();
    assert!(is_new);
    extend(&ns, "a", 1, 0..2).await.unwrap();
    archived(&node).await;
    assert!(ns.sessions().undo_creation(&created, &call).await.unwrap());
    assert!(is_refused(&ns.sessions().get("a", &call).await, Refusal::UnknownSession));
    eventually("no copy is left", async || vault.files("sessions").is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_its_archive_refuses_sessions_that_have_left_because_of_their_number() {
    let vault = Vault::new();
    let call = Call::default();
    let limits = "idle_ms = 0\nmax_active_sessions = 1";
    let mut node = Node::start(large(vault.options(), limits));
    let ns = engine(&node).await;
    session(&ns, "idle", 1, 1).await;
    session(&ns, "active", 2, 1).await;
    eventually("one leaves", async || active(&ns).await == ["active"]).await;
    node.terminate().await;
    node.options_mut().sections = format!("[archive]\n{limits}");
    node.restart();
    let ns = engine(&node).await;
    assert!(is_refused(&ns.sessions().open("idle", &durable(), &call).await, Refusal::Config));
    assert!(is_refused(&extend(&ns, "idle", 1, 1..2).await, Refusal::Config));
    extend(&ns, "active", 2, 1..2).await.unwrap();
    assert_eq!(ns.sessions().branches("active", &call).await.unwrap().len(), 0);
    let mut foreign = other_tenant(&node).await;
    foreign.handle = ns.handle;
    for id in ["idle", "active"] {
        assert!(is_refused(&foreign.sessions().get(id, &call).await, Refusal::UnknownNamespace), "{id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_have_left_for_another_archive_are_not_reported_as_lost() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), BLOCKS_LEAVE));
    session(&engine(&node).await, "a", 1, 2).await;
    blocks_leave(&node, "a").await;
    node.terminate().await;
    let sections = node.options().sections.clone();
    node.options_mut().sections = sections.replace("/archive\"", "/mistyped\"");
    node.restart();
    assert!(is_refused(&engine(&node).await.sessions().open("a", &durable(), &call).await, Refusal::Config));
    reported(&node, "another archive").await;
    node.terminate().await;
    node.options_mut().sections = sections;
    node.restart();
    assert_eq!(engine(&node).await.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 2);
    vault.unmount();
    assert_eq!(ctl(&node, "session list").0, 0, "no record has left");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refused_calls_of_another_tenant_do_not_keep_a_session_active() {
    let vault = Vault::new();
    let call = Call::default();
    let node = Node::start(large(vault.options(), "idle_ms = 3000"));
    let ns = engine(&node).await;
    let mut foreign = other_tenant(&node).await;
    foreign.handle = ns.handle;
    ns.sessions().open("a", &durable(), &call).await.unwrap();
    eventually("it leaves", async || {
        assert!(is_refused(&foreign.sessions().get("a", &call).await, Refusal::UnknownNamespace));
        active(&ns).await.is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn starts_with_a_clock_that_is_a_year_ahead_end_no_session_and_drop_no_blocks() {
    const DAY_MS: u64 = 86_400_000;
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    for (id, ttl_ms) in [("idle", 30 * DAY_MS), ("old", 1000 * DAY_MS), ("active", 30 * DAY_MS)] {
        ns.sessions().open(id, &with_ttl(ttl_ms), &call).await.unwrap();
        extend(&ns, id, 1, 0..2).await.unwrap();
    }
    ns.sessions().pin("active", kvkeep_core::Tier::Nvme, &call).await.unwrap();
    eventually("two leave", async || active(&ns).await == ["active"]).await;
    archived(&node).await;
    node.terminate().await;

    let mut options = vault.small_options();
    options.sections += "idle_ms = 0\nkeep_blocks_ms = 86400000";
    std::fs::write(vault.path("step"), (365 * DAY_MS).to_string()).unwrap();
    options.environment = vec![("KVKEEP_CLOCK_STEP_MS".into(), vault.path("step").display().to_string())];
    *node.options_mut() = options.clone();
    // The first start must not vouch for the second one.
    for _ in 0..2 {
        node.restart();
        // Active sessions expire once a second.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        ask(&node, "archive prune");
        assert_eq!(copies(&node), ["active current 2", "idle only_archived 2", "old only_archived 2"]);
        assert_eq!(ask(&node, "session list")["sessions"].as_array().unwrap().len(), 3);
        node.kill();
    }

    options.sections = options.sections.replace("list_interval_ms = 200", "list_interval_ms = 60000");
    let new = Node::start(options);
    engine(&new).await;
    ask(&new, "archive prune");
    assert_eq!(copies(&new), ["active only_archived 2", "idle only_archived 2", "old only_archived 2"]);
}
