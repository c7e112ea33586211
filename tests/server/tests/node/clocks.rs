//! A wrong clock of a server without a cluster destroys nothing, and neither does its correction.

use std::fs;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{Call, ErrorKind, Namespace, PartOutcome, Put};
use kvkeep_core::Durability;
use kvkeep_tests::clocks::{
    DAY, let_sessions_expire, open_for, set_clock, time_left, wait_for_clock_warnings, wait_for_expiry,
};
use kvkeep_tests::node::binary;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, patience};

const BYTES: usize = 4096;
const JUMPED: &str = "has jumped 30 days ahead";

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await
}

fn start_with_clock(days: i64) -> Node {
    let mut node = Node::new(Options::default());
    set_clock(&mut node, days);
    node.restart();
    node
}

async fn restart_with_clock(node: &mut Node, days: i64) -> Namespace {
    node.terminate().await;
    set_clock(node, days);
    node.restart();
    namespace(node).await
}

/// Opens a session and puts a durable block, both with this name and time to live.
async fn create(ns: &Namespace, name: &'static str, ttl: Duration) {
    open_for(ns, name, ttl).await;
    let put = Put { ttl: Some(ttl), ..super::put_of(&[key(name)], BYTES, Durability::Durable) };
    assert!(ns.put(&put, &Call::default()).await.unwrap().iter().all(PartOutcome::is_kept));
}

fn key(name: &str) -> Bytes {
    payload::prefix(crc32fast::hash(name.as_bytes()).into(), 1).remove(0)
}

async fn assert_alive(ns: &Namespace, name: &str) {
    assert!(time_left(ns, name).await.is_some(), "the session {name} was deleted");
    assert_eq!(super::found(ns, &[key(name)], BYTES).await, 1, "the block {name} was deleted");
}

async fn wait_for_end(ns: &Namespace, name: &str) {
    wait_for_expiry(ns, name).await;
    eventually(&format!("the block {name} expires"), async || super::found(ns, &[key(name)], BYTES).await == 0).await;
}

fn confirm_clock(node: &Node, flag: &str) -> String {
    let mut ctl = Command::new(binary("kvkeepctl"));
    ctl.args(["--endpoint", &node.endpoint(), "--timeout-ms", &patience().as_millis().to_string()]);
    let output = ctl.args(["node", "confirm-clock", flag]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn postponed_seconds(ns: &Namespace) -> u64 {
    ns.client().stats(&Call::default()).await.unwrap().counters["kvkeep_expiry_postponed_seconds"]
}

#[tokio::test]
async fn starts_with_a_clock_that_is_ahead_delete_nothing_and_the_corrected_clock_is_followed() {
    let mut node = start_with_clock(0);
    let ns = namespace(&node).await;
    create(&ns, "week", 7 * DAY).await;
    create(&ns, "seconds", Duration::from_secs(3)).await;
    // The first start must not vouch for the second one.
    for _ in 0..2 {
        let ns = restart_with_clock(&mut node, 30).await;
        wait_for_end(&ns, "seconds").await;
        assert_alive(&ns, "week").await;
        wait_for_clock_warnings(&node, &[JUMPED]).await;
        open_for(&ns, "stamped ahead", Duration::from_millis(1)).await;
        open_for(&ns, "week stamped ahead", 7 * DAY).await;
    }

    let ns = restart_with_clock(&mut node, 0).await;
    wait_for_clock_warnings(&node, &[]).await;
    wait_for_expiry(&ns, "stamped ahead").await;
    create(&ns, "moment", Duration::from_millis(500)).await;
    wait_for_end(&ns, "moment").await;
    assert_alive(&ns, "week").await;
    let ns = restart_with_clock(&mut node, 0).await;
    let left = time_left(&ns, "week stamped ahead").await.unwrap();
    assert!(6 * DAY < left && left < 7 * DAY, "{left:?}");
}

#[tokio::test]
async fn after_a_long_stop_a_confirmation_ends_only_what_is_really_old() {
    let mut node = start_with_clock(0);
    create(&namespace(&node).await, "old", 7 * DAY).await;
    let ns = restart_with_clock(&mut node, 30).await;
    create(&ns, "new", 7 * DAY).await;
    let refusal = ns.client().admin().confirm_clock(Some(1), &Call::default()).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Refused(kvkeep_core::ErrorKind::Conflict));
    let question = confirm_clock(&node, "--dry-run");
    assert!(question.contains("includes 1 session"), "{question}");
    assert!(postponed_seconds(&ns).await > 80_000);
    assert_alive(&ns, "old").await;

    confirm_clock(&node, "--yes");
    wait_for_end(&ns, "old").await;
    assert_alive(&ns, "new").await;
    let ns = restart_with_clock(&mut node, 30).await;
    assert_eq!(postponed_seconds(&ns).await, 0);
}

#[tokio::test]
async fn the_postponement_ends_after_a_day_of_running_time_over_all_starts() {
    let mut node = start_with_clock(0);
    create(&namespace(&node).await, "old", 7 * DAY).await;
    let ns = restart_with_clock(&mut node, 30).await;
    create(&ns, "new", 7 * DAY).await;
    node.terminate().await;

    let path = node.data_dir().join("clock");
    let record = fs::read_to_string(&path).unwrap();
    let (rest, left_ms) = record.trim().rsplit_once(' ').unwrap();
    assert!((80_000_000..86_400_000).contains(&left_ms.parse::<u64>().unwrap()), "{record}");
    fs::write(&path, format!("{rest} 1000\n")).unwrap();
    node.restart();
    let ns = namespace(&node).await;
    wait_for_end(&ns, "old").await;
    assert_alive(&ns, "new").await;
    wait_for_clock_warnings(&node, &[]).await;
}

#[tokio::test]
async fn a_session_from_the_first_minutes_after_a_suspension_gets_its_whole_time_to_live() {
    let mut node = start_with_clock(0);
    let ns = namespace(&node).await;
    create(&ns, "old", 7 * DAY).await;
    let_sessions_expire(&ns).await;
    set_clock(&mut node, 30);
    wait_for_clock_warnings(&node, &[JUMPED]).await;
    create(&ns, "new", 7 * DAY).await;
    confirm_clock(&node, "--yes");
    wait_for_end(&ns, "old").await;
    let_sessions_expire(&ns).await;
    assert_alive(&ns, "new").await;
}

#[tokio::test]
async fn sessions_expire_while_the_clock_is_behind_and_none_expires_by_its_correction() {
    let mut node = start_with_clock(0);
    create(&namespace(&node).await, "before", 7 * DAY).await;
    let ns = restart_with_clock(&mut node, -30).await;
    create(&ns, "meanwhile", 7 * DAY).await;
    let_sessions_expire(&ns).await;
    let ns = restart_with_clock(&mut node, 0).await;
    create(&ns, "moment", Duration::from_millis(500)).await;
    wait_for_end(&ns, "moment").await;
    assert_alive(&ns, "before").await;
    assert_alive(&ns, "meanwhile").await;
}
