//! Idle sessions leave the cluster, and return with any call. The archives of these tests count as large.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use kvkeep_client::sessions::{Conversation, ListSessions, OpenSession, Restore, SaveOptions, SessionInfo};
use kvkeep_client::{Call, ErrorKind, GetItem, LookupQuery, Namespace};
use kvkeep_core::{ErrorKind as Refusal, Tier};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::s3::{S3Fault, S3Server};
use kvkeep_tests::{Node, Options, layouts};
use kvkeep_waiting::eventually;

use crate::support::*;

/// Records leave a second after their last use.
pub const RECORDS_LEAVE: &str = "idle_ms = 1";
/// Only blocks do.
pub const BLOCKS_LEAVE: &str = "idle_blocks_ms = 1";

pub fn large(options: Options, settings: &str) -> Options {
    let sections = format!("{}listed_objects = 1\nscan_objects = 3\n{settings}\n", options.sections);
    Options { sections, nvme_bytes: 64 << 20, ..options }
}

pub async fn active(ns: &Namespace) -> Vec<String> {
    let (sessions, _) = ns.sessions().list_active(&ListSessions::default(), 10_000, &Call::default()).await.unwrap();
    sessions.into_iter().map(|session| session.id).collect()
}

pub async fn all_leave(ns: &Namespace) {
    eventually("all sessions leave", async || active(ns).await.is_empty()).await;
}

pub async fn blocks_leave(node: &Node, id: &str) {
    let have_left = async || ask(node, &format!("archive list {id}"))["archived_sessions"][0]["blocks_left"] == true;
    eventually("the blocks leave", have_left).await;
}

pub fn is_refused<T>(result: &kvkeep_client::Result<T>, kind: Refusal) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Refused(kind))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_on_any_node_brings_back_an_idle_session() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let cluster = Cluster::start(3, large(vault.encrypted_options(), RECORDS_LEAVE));
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let first = engine(&cluster.nodes[0]).await;
    let ns = engine(&cluster.nodes[2]).await;
    let ids = [
        "get", "tokens", "manifest", "open", "append", "repeat", "fork", "truncate", "pin", "close", "restore",
        "delete",
    ];
    for (id, prefix) in ids.into_iter().zip(1..) {
        session(&first, id, prefix, 3).await;
        extend(&first, id, prefix, 3..5).await.unwrap();
    }
    let before = first.sessions().get("get", &call).await.unwrap();
    all_leave(&first).await;
    for node in &cluster.nodes {
        eventually("NVMe is free", async || ask(node, "fsck --collect-garbage")["durable_parts"] == 0).await;
    }

    let sessions = ns.sessions();
    let got = sessions.get("get", &call).await.unwrap();
    assert_eq!(got, SessionInfo { replicas: got.replicas.clone(), ..before });
    assert_eq!(ns.lookup(&LookupQuery::of(keys(1, 0..5)), &call).await.unwrap().prefix_blocks, 5);
    assert_eq!(sessions.tokens_all("tokens", &call).await.unwrap().ids, token_ids(2, 0..5));
    assert_eq!(sessions.manifest_all("manifest", &call).await.unwrap().len(), 5);
    assert!(!sessions.open("open", &durable(), &call).await.unwrap().1);
    extend(&ns, "append", 5, 5..6).await.unwrap();
    extend(&ns, "repeat", 6, 3..5).await.unwrap();
    sessions.fork("fork", "child", Some(4), &call).await.unwrap();
    sessions.truncate("truncate", 2, false, &call).await.unwrap();
    sessions.pin("pin", Tier::Nvme, &call).await.unwrap();
    sessions.close("close", &call).await.unwrap();
    assert_eq!(
        sessions.restore("restore", &Restore::default(), &call).await.unwrap().finish().await.unwrap().usable_blocks,
        5
    );
    assert!(sessions.delete("delete", &call).await.unwrap() && !sessions.delete("delete", &call).await.unwrap());

    eventually("only the pinned one stays", async || active(&first).await == ["pin"]).await;
    let ns = engine(&cluster.nodes[1]).await;
    for (id, prefix, blocks) in
        [("get", 1, 5), ("append", 5, 6), ("repeat", 6, 5), ("child", 7, 4), ("truncate", 8, 2), ("close", 10, 5)]
    {
        ns.sessions().restore(id, &Restore::default(), &call).await.unwrap().finish().await.unwrap();
        assert_session(&ns, id, &[(prefix, 0..blocks)]).await;
    }
    assert!(is_refused(&extend(&ns, "close", 10, 5..6).await, Refusal::Conflict), "it is still closed");
    assert!(is_refused(&ns.sessions().get("delete", &call).await, Refusal::UnknownSession));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_archive_is_an_error_and_no_empty_session_is_created() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), RECORDS_LEAVE));
    session(&engine(&node).await, "a", 1, 5).await;
    all_leave(&engine(&node).await).await;
    vault.unmount();
    for _ in ["before a restart", "after it"] {
        let sessions = engine(&node).await.sessions();
        assert!(is_refused(&sessions.open("a", &durable(), &call).await, Refusal::Unavailable));
        assert!(is_refused(&sessions.get("a", &call).await, Refusal::Unavailable));
        assert!(sessions.list(&ListSessions::default(), 10, &call).await.is_err());
        node.kill();
        node.restart();
    }
    assert!(is_refused(&engine(&node).await.sessions().delete("a", &call).await, Refusal::Unavailable));
    node.kill();
    let sections = std::mem::take(&mut node.options_mut().sections);
    node.restart();
    assert!(is_refused(&engine(&node).await.sessions().open("a", &durable(), &call).await, Refusal::Config));
    assert!(ctl(&node, "status").1.to_string().contains("idle sessions have left"));
    assert_eq!((ctl(&node, "session list").0, ctl(&node, "session list --active").0), (2, 0));
    node.kill();
    node.options_mut().sections = sections.replace("/archive\"", "/mistyped\"");
    node.restart();
    reported(&node, "another archive").await;
    for command in ["session list", "archive list", "archive list a", "archive fsck", "archive prune"] {
        assert!(ctl(&node, command).1.to_string().contains("another archive"), "{command}");
    }
    assert!(is_refused(&engine(&node).await.sessions().open("a", &durable(), &call).await, Refusal::Config));
    node.kill();
    node.options_mut().sections = sections;
    vault.mount();
    node.restart();
    let file = vault.path("a.tar").display().to_string();
    ask(&node, &format!("session export a {file}"));
    ask(&node, &format!("session import {file} --id imported"));
    assert_session(&engine(&node).await, "imported", &[(1, 0..5)]).await;
    assert_eq!(engine(&node).await.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_durable_sessions_make_way_for_new_ones_and_for_returning_ones() {
    for quota in [None, Some("16MiB")] {
        let vault = Vault::new();
        let call = Call::default();
        // Without the shortage, nothing would be uploaded during this test.
        let options = large(vault.options(), "");
        let node = Node::start(Options {
            sections: options.sections.replace("delay_ms = 0", "delay_ms = 3600000"),
            ..options
        });
        quota.inspect(|quota| drop(ask(&node, &format!("tenant set-quota default --nvme {quota}"))));
        let ns = engine(&node).await;
        let count = if quota.is_some() { 8 } else { 24 };
        // Together they have about twice the space.
        for prefix in 0..count {
            let id = prefix.to_string();
            ns.sessions().open(&id, &durable(), &call).await.unwrap();
            // A full node can evict a block between its put and its append. Then `save` puts it again, and so does this test.
            let mut appended = extend(&ns, &id, prefix, 0..130).await;
            for _ in 0..5 {
                if is_refused(&appended, Refusal::Conflict) {
                    appended = extend(&ns, &id, prefix, 0..130).await;
                }
            }
            appended.unwrap();
        }
        assert_eq!(active(&ns).await.len() as u64, count, "their records stay");
        assert_eq!(ask(&node, "archive list 0")["archived_sessions"][0]["blocks_left"], true);
        for prefix in [0, 1, count - 1] {
            let id = prefix.to_string();
            eventually("it returns", async || ns.sessions().open(&id, &durable(), &call).await.is_ok()).await;
            extend(&ns, &id, prefix, 130..131).await.unwrap();
            assert_session(&ns, &id, &[(prefix, 0..131)]).await;
        }
        assert_eq!(ctl(&node, "fsck").1["missing_blocks"], 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_turn_does_not_download_the_blocks_that_its_engine_has_loaded() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    session(&ns, "a", 1, 400).await;
    all_leave(&ns).await;
    ns.remove(&keys(1, 0..400), &call).await.unwrap();
    node.terminate().await;
    node.options_mut().sections = node.options().sections.replace(RECORDS_LEAVE, "");
    node.restart();
    let ns = engine(&node).await;
    let read_bytes = || ask(&node, "archive status")["read_bytes"].as_u64().unwrap();
    ns.sessions().get("a", &call).await.unwrap();
    let items: Vec<_> = keys(1, 0..400).into_iter().map(GetItem::of).collect();
    assert!(ns.get(&items, None, &patient()).await.unwrap().iter().all(|part| part.tier == Some(Tier::Archive)));
    let loaded = read_bytes();
    extend(&ns, "a", 1, 400..401).await.unwrap();
    assert!(read_bytes() < loaded * 5 / 4, "{loaded} bytes for the engine, {} in all", read_bytes());
    node.options_mut().sections.clear();
    node.kill();
    files(node.dram_dir()).iter().try_for_each(fs::remove_file).unwrap();
    node.restart();
    assert_session(&engine(&node).await, "a", &[(1, 0..401)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sessions_that_were_used_least_leave_first() {
    let vault = Vault::new();
    let node = Node::start(large(vault.options(), "max_active_sessions = 3"));
    let ns = engine(&node).await;
    session(&ns, "often", 1, 1).await;
    for block in 1..64 {
        extend(&ns, "often", 1, block..block + 1).await.unwrap();
    }
    session(&ns, "once", 2, 1).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    archived(&node).await;
    session(&ns, "new", 3, 1).await;
    session(&ns, "newest", 4, 1).await;
    eventually("one leaves", async || active(&ns).await.len() == 3).await;
    assert_eq!(active(&ns).await, ["new", "newest", "often"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_leaves_only_with_a_sound_copy_and_later_damage_is_an_error() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), ""));
    session(&engine(&node).await, "a", 1, 10).await;
    archived(&node).await;
    node.terminate().await;
    let largest =
        || vault.files("").into_iter().max_by_key(|path| fs::metadata(path).map_or(0, |file| file.len())).unwrap();
    let damaged = largest();
    flip(&damaged, |len| len / 2);
    node.options_mut().sections += BLOCKS_LEAVE;
    node.restart();
    blocks_leave(&node, "a").await;
    eventually("it was uploaded again", async || !damaged.exists()).await;

    let ns = engine(&node).await;
    ns.remove(&keys(1, 0..10), &call).await.unwrap();
    flip(&largest(), |len| len * 55 / 100);
    assert!(is_refused(&ns.sessions().open("a", &durable(), &call).await, Refusal::Corrupt));
    assert_eq!(ns.sessions().tokens_all("a", &call).await.unwrap().ids, token_ids(1, 0..10));
    let (code, restored) = ctl(&node, "archive restore a");
    assert_eq!((code, &restored["blocks"]), (4, &5.into()), "{restored}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_without_its_blocks_survives_a_restart_a_change_and_new_weights() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let mut node = Node::start(large(vault.encrypted_options(), BLOCKS_LEAVE));
    let ns = engine(&node).await;
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 3, 0..4).await.unwrap();
    for (id, prefix) in [("closed", 1), ("old", 2)] {
        session(&ns, id, prefix, 5).await;
    }
    for id in ["closed", "old", "private"] {
        blocks_leave(&node, id).await;
    }
    ns.sessions().close("closed", &call).await.unwrap();
    assert_eq!(ctl(&node, "namespace remove test --yes").0, 1, "its sessions are still durable");
    node.kill();
    files(node.dram_dir()).iter().try_for_each(fs::remove_file).unwrap();
    node.restart();
    let ns = engine(&node).await;
    assert_eq!(ask(&node, "session restore closed --namespace test")["whole"], true);
    assert_session(&ns, "closed", &[(1, 0..5)]).await;
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    assert_session(&private, "private", &[(3, 0..4)]).await;
    let ns = ns.update_weights("weights-2", &call).await.unwrap();
    let (old, created) = ns.sessions().open("old", &durable(), &call).await.unwrap();
    assert_eq!((old.blocks, old.tokens, created), (0, 80, false));
    assert_eq!(vault.files("keys").len(), 2, "a restart makes no further key");
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_include_idle_sessions_and_a_deletion_includes_idle_branches() {
    let vault = Vault::new();
    let call = Call::default();
    let node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    for prefix in 10..30 {
        session(&ns, &format!("s{prefix}"), prefix, 1).await;
    }
    for (id, prefix) in [("asked", 1), ("asked", 2), ("deleted", 3), ("deleted", 4), ("deleted", 5)] {
        put(&ns, prefix, 0..2).await.unwrap();
        let conversation = Conversation::new(token_ids(prefix, 0..2), keys(prefix, 0..2), layouts::TOKENS_PER_KEY);
        let mut options = SaveOptions::default();
        options.open = durable();
        ns.sessions().save(id, &conversation, &options, &call).await.unwrap();
    }
    all_leave(&ns).await;
    ns.sessions().pin("s10", Tier::Nvme, &call).await.unwrap();
    let which = ListSessions { id_prefix: "s".into(), ..ListSessions::default() };
    let mut token = Default::default();
    let mut ids = Vec::new();
    loop {
        let page = ns.sessions().list_page(&which, &token, 4, &call).await.unwrap();
        assert!(page.sessions.len() <= 4);
        ids.extend(page.sessions.into_iter().map(|session| session.id));
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    ids.sort();
    assert_eq!(ids, (10..30).map(|n| format!("s{n}")).collect::<Vec<_>>());
    assert_eq!(active(&ns).await, ["s10"], "a list brings nothing back");
    let other = other_tenant(&node).await;
    assert!(
        other.sessions().list(&ListSessions { all_namespaces: true, ..which }, 100, &call).await.unwrap().0.is_empty()
    );

    let branches = ns.sessions().branches("asked", &call).await.unwrap();
    assert_eq!(ns.sessions().tokens_all(&branches[0].id, &call).await.unwrap().ids, token_ids(1, 0..2));
    assert!(ns.sessions().delete("deleted", &call).await.unwrap());
    archived(&node).await;
    assert_eq!(copies(&node).iter().filter(|copy| !copy.starts_with('s')).count(), 2, "{:?}", copies(&node));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scan_deletes_expired_sessions_and_old_blocks_and_continues_after_a_restart() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    for prefix in 0..30 {
        ns.sessions()
            .open(
                &prefix.to_string(),
                &OpenSession { ttl: (prefix >= 20).then_some(Duration::from_secs(8)), ..durable() },
                &call,
            )
            .await
            .unwrap();
        extend(&ns, &prefix.to_string(), prefix, 0..2).await.unwrap();
    }
    all_leave(&ns).await;
    let status = |node: &Node| ask(node, "archive status");
    eventually("the expired ones are gone", async || status(&node)["sessions"] == 20 && copies(&node).len() == 20)
        .await;
    assert!(is_refused(&ns.sessions().get("25", &call).await, Refusal::UnknownSession));

    node.terminate().await;
    let sections = node.options().sections.clone();
    let slow = "list_interval_ms = 3600000";
    node.options_mut().sections = sections.replace("list_interval_ms = 200", slow);
    let mut scanned = Vec::new();
    for _ in 0..2 {
        node.restart();
        eventually("a page is scanned", async || status(&node)["is_read_completely"] == true).await;
        eventually("it is recorded", async || scanned.last() != Some(&status(&node)["scanned_objects"])).await;
        scanned.push(status(&node)["scanned_objects"].clone());
        // The head of each of the 20 has about 1,000 bytes.
        assert!(status(&node)["read_bytes"].as_u64() < Some(10_000), "a start reads no idle session");
        node.terminate().await;
    }
    node.options_mut().sections = sections + "keep_blocks_ms = 1000";
    node.restart();
    eventually("only token ids remain", async || status(&node)["uncompressed_bytes"] == 0).await;
    let ns = engine(&node).await;
    let (session, created) = ns.sessions().open("7", &durable(), &call).await.unwrap();
    assert_eq!((session.blocks, created), (0, false));
    assert_eq!(ns.sessions().tokens_all("7", &call).await.unwrap().ids, token_ids(7, 0..2));
}

#[tokio::test(flavor = "multi_thread")]
async fn fsck_prune_and_the_deletion_of_keys_reach_idle_sessions_and_can_be_resumed() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let node = Node::start(large(vault.encrypted_options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    let other = other_tenant(&node).await;
    for prefix in 0..12 {
        session(&ns, &prefix.to_string(), prefix, 2).await;
    }
    session(&other, "theirs", 20, 2).await;
    all_leave(&ns).await;
    all_leave(&other).await;
    eventually("no orphan is left", async || vault.files("sessions").len() == 13).await;
    let last = vault.files("sessions").pop().unwrap();
    flip(&last, |len| len / 2);
    let (code, checked) = ctl(&node, "archive fsck --verify");
    assert_eq!((code, &checked["objects"], &checked["damaged"]), (4, &13.into(), &1.into()));
    let folder = |at: usize| {
        vault.files("sessions")[at].parent().unwrap().strip_prefix(vault.path("archive")).unwrap().display().to_string()
    };
    let resumed = ctl(&node, &format!("archive fsck --verify --resume {}", folder(9))).1;
    assert_eq!((&resumed["objects"], &resumed["damaged"]), (&3.into(), &1.into()));
    let (code, refusal) = ctl(&node, "archive fsck --resume nonsense");
    assert!(code == 1 && !refusal.to_string().contains("continues from here"), "{refusal}");

    assert_eq!(ask(&node, "encryption delete-keys other --yes")["namespaces"], 1);
    assert_eq!(ctl(&node, "namespace remove test --yes").0, 1, "it has idle sessions");
    archived(&node).await;
    assert_eq!((vault.files("keys").len(), vault.files("sessions").len()), (1, 12));
    assert_eq!(ask(&node, "archive prune --older-than 0s --yes")["kept_idle_sessions"], 12);
    let admin = node.client().await.admin();
    let ids: Vec<_> = admin.archived_sessions(&call).await.unwrap().into_iter().map(|copy| copy.copy_id).collect();
    assert_eq!(admin.prune_archive(&ids, &call).await.unwrap().kept_sessions, 12, "a former client deletes none");
    assert_eq!(
        ask(&node, &format!("archive prune --older-than 0s --idle --yes --resume {}", folder(7)))["deleted_sessions"],
        4
    );
    assert_eq!(ask(&node, "archive prune --older-than 0s --idle --yes")["deleted_sessions"], 8);
    assert!(ns.sessions().open("3", &durable(), &call).await.unwrap().1);
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_deletes_two_sessions_whose_names_share_their_record_of_departures() {
    let vault = Vault::new();
    let node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    let bucket = |id: &str| {
        let bytes = ns.handle.namespace.0.to_le_bytes().into_iter().chain(id.bytes());
        let hash = bytes.fold(0xCBF2_9CE4_8422_2325u64, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01B3));
        (hash ^ (hash >> 16) ^ (hash >> 32)) as u16
    };
    let twin = (0u32..).map(|n| n.to_string()).find(|id| bucket(id) == bucket("a")).unwrap();
    session(&ns, "a", 1, 1).await;
    session(&ns, &twin, 2, 1).await;
    all_leave(&ns).await;
    assert_eq!(ask(&node, "archive prune --older-than 0s --idle --yes")["deleted_sessions"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_finds_the_blocks_of_a_session_right_after_the_registration_of_its_namespace() {
    let vault = Vault::new();
    let call = Call::default();
    let first = Node::start(vault.small_options());
    session(&engine(&first).await, "a", 1, 3).await;
    archived(&first).await;
    drop(first);
    let sections = vault.options().sections.replace("list_interval_ms = 200", "list_interval_ms = 60000");
    let node = Node::start(Options { sections, ..vault.small_options() });
    archived(&node).await;
    let ns = engine(&node).await;
    ns.sessions().get("a", &call).await.unwrap();
    assert_eq!(ns.lookup(&LookupQuery::of(keys(1, 0..3)), &call).await.unwrap().prefix_blocks, 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn the_record_of_a_session_with_many_uploads_returns_after_three_rounds_of_requests() {
    const UPLOADS: u64 = 20;
    let s3 = S3Server::start(0);
    let call = Call::default();
    let options = large(crate::s3::options_for(&s3), "");
    // An upload between the creation and the first append would leave one more object, whose head a return reads.
    let without_uploads = options.sections.replace("delay_ms = 0", "delay_ms = 3600000");
    let mut node = Node::start(Options { sections: without_uploads, ..options.clone() });
    session(&engine(&node).await, "a", 1, 1).await;
    node.terminate().await;
    *node.options_mut() = options;
    node.restart();
    archived(&node).await;
    let ns = engine(&node).await;
    for block in 1..UPLOADS {
        extend(&ns, "a", 1, block..block + 1).await.unwrap();
        archived(&node).await;
    }
    node.terminate().await;
    node.options_mut().sections += RECORDS_LEAVE;
    node.restart();
    all_leave(&engine(&node).await).await;
    session(&engine(&node).await, "b", 2, 1).await;
    all_leave(&engine(&node).await).await;
    node.terminate().await;
    // No background work may add requests, including that of a session which leaves again.
    let sections = node.options().sections.replace(RECORDS_LEAVE, "idle_ms = 3600000");
    node.options_mut().sections =
        sections.replace("list_interval_ms = 2000", "list_interval_ms = 3600000\nheartbeat_ms = 60000");
    node.restart();
    let ns = engine(&node).await;
    // The node scans one page, and forgets it after two rounds of 2 s.
    tokio::time::sleep(Duration::from_secs(10)).await;

    s3.set_faults(&[S3Fault::Slow]);
    let before = s3.requests().len();
    assert_eq!(ns.sessions().get("a", &call).await.unwrap().blocks, UPLOADS);
    let rounds = s3.rounds()[before..].to_vec();
    assert_eq!(
        rounds.len() as u64,
        4 + 2 + 2 * UPLOADS,
        "the listings, the mark of a deletion, and the head and token ids of each: {:#?}",
        &s3.requests()[before..]
    );
    assert_eq!(rounds.iter().max().unwrap() - rounds.iter().min().unwrap() + 1, 3, "{rounds:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_or_prune_continues_at_the_token_that_it_has_printed() {
    const SESSIONS: u64 = 160;
    let vault = Vault::new();
    let call = Call::default();
    let old = Node::start(vault.options());
    let ns = engine(&old).await;
    for id in 0..SESSIONS {
        ns.sessions().open(&id.to_string(), &durable(), &call).await.unwrap();
    }
    archived(&old).await;
    drop(old);
    for (command, total) in
        [("restore --all", "restored_sessions"), ("prune --older-than 0s --yes", "deleted_sessions")]
    {
        // A page then has at most 50 objects, and takes a quarter of the deadline.
        let limits = "max_deadline_ms = 20000\ndefault_deadline_ms = 20000".into();
        let mut options = large(vault.options(), "");
        options.sections = options.sections.replace("list_interval_ms = 200", "list_interval_ms = 60000");
        let sections = options.sections.replace("requests_per_s = 2000", "requests_per_s = 10");
        let mut node = Node::start(Options { limits, sections, ..options.clone() });
        // The takeover would outlast these calls.
        eventually("it takes over", async || ctl(&node, "archive status").1["ownership"] == "owner").await;
        let mut ctl = Command::new(kvkeep_tests::node::binary("kvkeepctl"));
        ctl.env_clear().args(["--endpoint", &node.endpoint(), "archive"]).args(command.split(' '));
        let mut running = ctl.stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(running.stderr.take().unwrap()).lines().map(Result::unwrap);
        let mut lines = lines.inspect(|line| println!("{command}: {line}"));
        let token = lines.find_map(|line| Some(line.split_once("--resume ")?.1.split_once('`')?.0.to_owned()));
        running.kill().and_then(|()| running.wait()).unwrap();
        // Only the interruption needs small pages, whose short deadline a busy machine can miss.
        node.terminate().await;
        *node.options_mut() = options;
        node.restart();
        let resumed = ask(&node, &format!("archive {command} --resume {}", token.expect("it has printed a token")));
        assert!((1..SESSIONS).contains(&resumed[total].as_u64().unwrap()), "{resumed}");
        assert_eq!(ask(&node, &format!("archive {command}"))[total], 0, "nothing was skipped");
    }
}
