//! `backup create` and `backup restore`.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_client::sessions::{Append, ContentPart, Conversation, ListSessions, SaveOptions, SessionKind};
use kvkeep_client::{GetItem, Namespace, OpenSession, Put, PutBlock, PutPart, SessionHint};
use kvkeep_core::{Handle, NamespaceId, Tier, WeightsVersion};
use kvkeep_tests::blocks::namespace;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::idle::{RECORDS_LEAVE, all_leave, large};
use crate::support::*;

fn small() -> Options {
    Options { dram_bytes: 64 << 20, nvme_bytes: 64 << 20, ..Options::default() }
}

fn encrypted(vault: &Vault) -> Options {
    Options { arguments: vec!["--key-file".into(), vault.key_file()], ..Options::default() }
}

/// Returns the settings of a node that stops itself when it reaches a failpoint for the nth time.
fn stopping_at(point: &str, n: usize) -> Options {
    Options { environment: vec![("KVKEEP_FAILPOINT".into(), format!("{point}:{n}:stop"))], ..Options::default() }
}

fn backup(vault: &Vault, words: &str) -> String {
    format!("backup {words} {}", vault.path("backup").display())
}

fn spawn(node: &Node, args: &str) -> Child {
    let mut command = Command::new(kvkeep_tests::node::binary("kvkeepctl"));
    command.env_clear().args(["--endpoint", &node.endpoint()]).args(args.split(' '));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Runs a command up to the node's failpoint, and freezes it there.
fn freeze(node: &Node, args: &str) -> Child {
    let child = spawn(node, args);
    node.wait_for_stop();
    kill_process(Pid::from_child(&child), Signal::STOP).unwrap();
    node.resume();
    child
}

fn kill(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

#[track_caller]
fn refused(node: &Node, args: &str, code: i32, text: &str) -> Value {
    let (exit, result) = ctl(node, args);
    assert!(exit == code && result.to_string().contains(text), "{args}: {exit} {result}");
    result
}

/// Saves a conversation, and returns the id of the branch with the former one.
async fn save(ns: &Namespace, id: &str, prefix: u64, blocks: u64) -> Option<String> {
    put(ns, prefix, 0..blocks).await.unwrap();
    let conversation =
        Conversation::new(token_ids(prefix, 0..blocks), keys(prefix, 0..blocks), layouts::TOKENS_PER_KEY);
    let mut options = SaveOptions::default();
    options.open = durable();
    ns.sessions().save(id, &conversation, &options, &patient()).await.unwrap().branch
}

/// Returns everything that a backup must preserve. The node must have all blocks, or be able to restore them.
async fn contents(node: &Node) -> BTreeMap<String, String> {
    let call = patient();
    let admin = node.client().await.admin();
    admin.cluster(&call).await.unwrap();
    let mut all = BTreeMap::new();
    for tenant in admin.tenants(&call).await.unwrap() {
        all.insert(tenant.name, format!("{} {}", tenant.dram_quota_bytes, tenant.nvme_quota_bytes));
    }
    for info in admin.namespaces(&call).await.unwrap().into_iter().filter(|info| !info.name.starts_with("system/")) {
        let client = node.client_with(|config| config.tenant = Some(info.tenant.clone())).await;
        let weights_version = WeightsVersion(info.weights_version);
        let ns = client.attach(Handle { namespace: NamespaceId(info.namespace_id), weights_version });
        let layout = kvkeep_client::convert::layout_from_proto(info.layout).unwrap();
        let label = format!("{}/{}", info.tenant, info.name);
        all.insert(label.clone(), format!("{layout:?} {} {:?}", info.weights_id, ns.notes(&call).await.unwrap()));
        let sessions = ns.sessions();
        for s in sessions.list(&ListSessions::default(), 1000, &call).await.unwrap().0 {
            let mut items = Vec::new();
            if s.weights_current {
                eventually("the node has the session", async || {
                    let restoring = sessions.restore(&s.id, &Default::default(), &call).await.unwrap();
                    restoring.finish().await.unwrap().missing.is_empty()
                })
                .await;
                for (index, block) in (0..).zip(sessions.manifest_all(&s.id, &call).await.unwrap()) {
                    let key = block.key.unwrap();
                    items.extend(layout.parts_at(index).map(|(group, rank)| GetItem::part(key.clone(), group, rank)));
                }
            }
            let parts = ns.get(&items, None, &call).await.unwrap();
            let sums: Vec<_> = parts.iter().map(|part| crc32fast::hash(&part.data)).collect();
            let tokens = sessions.tokens_all(&s.id, &call).await.unwrap();
            let branches: Vec<_> = sessions.branches(&s.id, &call).await.unwrap().into_iter().map(|b| b.id).collect();
            let properties = (s.kind(), s.state, s.ttl, s.priority, s.pinned, s.finished, &s.attributes);
            all.insert(format!("{label}/{}", s.id), format!("{properties:?} {branches:?} {sums:?} {tokens:?}"));
        }
    }
    all
}

/// Stores a session whose windows and states exist only at its end, and which has an image.
async fn hybrid_session(node: &Node) {
    let layout = layouts::hybrid(512);
    let ns = node.client().await.register_namespace("hybrid", &layout, "h").await.unwrap();
    let mut put = Put::default();
    for (index, key) in (0..).zip(keys(9, 0..8)) {
        let stored = layout.parts_at(index).filter(|(group, _)| group.0 == 0 || index >= 4);
        let data = |seed: u16| payload::block(&payload::key(seed.into(), index.into()), 512);
        let parts = stored.map(|(group, rank)| PutPart { group, rank, data: data(2 * group.0 + rank.0) }).collect();
        put.blocks.push(PutBlock { key, parts, ..PutBlock::default() });
    }
    ns.put(&put, &patient()).await.unwrap();
    ns.sessions().open("../é", &durable(), &patient()).await.unwrap();
    let content = vec![ContentPart { first_token: 3, tokens: 20, content_id: "image".into() }];
    let append = Append { keys: keys(9, 0..8), token_ids: token_ids(9, 0..9), content, ..Append::default() };
    ns.sessions().append("../é", &append, &patient()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_session_moves_encrypted_from_one_server_to_three_and_back() {
    let vault = Vault::new();
    vault.set_keys("a");
    let call = patient();
    let source = Node::start(encrypted(&vault));
    let ns = engine(&source).await;
    ns.note("adapter 1", Some("digest"), &call).await.unwrap();
    for prefix in 1..4 {
        save(&ns, "patient-17", prefix, 3).await;
    }
    let rich = OpenSession { ttl: Some(Duration::from_secs(9000)), priority: 3, ..durable() };
    for (id, kind, prefix) in [("cached", SessionKind::Cached, 4), ("persistent", SessionKind::Persistent, 5)] {
        ns.sessions().open(id, &OpenSession { durability: None, ..rich.clone() }.with_kind(kind), &call).await.unwrap();
        extend(&ns, id, prefix, 0..2).await.unwrap();
    }
    ns.sessions().open("empty", &rich, &call).await.unwrap();
    ns.sessions().fork("patient-17", "fork", Some(2), &call).await.unwrap();
    ns.sessions().pin("fork", Tier::Nvme, &call).await.unwrap();
    ns.sessions().hint("fork", &[SessionHint::Finished], &call).await.unwrap();
    ns.sessions().close("fork", &call).await.unwrap();
    session(&ns, &kvkeep_branch_ids::make("nobody", [1; 6]), 6, 1).await;
    let private = ns.sessions().open_private("private", &durable(), &call).await.unwrap().0;
    save(&private, "private", 7, 2).await;
    save(&private, "private", 8, 2).await.unwrap();
    private.sessions().open("private", &rich, &call).await.unwrap();
    hybrid_session(&source).await;
    let other = other_tenant(&source).await;
    session(&other, "old", 1, 2).await;
    session(&other.update_weights("weights-2", &call).await.unwrap(), "new", 1, 2).await;
    ask(&source, "tenant set-quota unused --dram 1MiB --nvme 2MiB");
    let expected = contents(&source).await;

    refused(&source, &backup(&vault, "create"), 2, "must be encrypted");
    let with_key = |words| format!("{} --key-file {}", backup(&vault, words), vault.key_file());
    let created = ask(&source, &with_key("create"));
    assert_eq!(["sessions", "blocks", "missing_blocks"].map(|name| &created[name]), [13, 30, 2]);
    let block = payload::block(&payload::key(1, 0), BLOCK_BYTES);
    vault.set_keys("ba");
    for path in files(&vault.path("backup")) {
        let bytes = fs::read(&path).unwrap();
        for secret in [&b"patient-17"[..], b"alice", b"unused", b"adapter", &block[100..116]] {
            assert!(!bytes.windows(secret.len()).any(|some| some == secret), "{path:?}");
        }
        ask(&source, &format!("encryption rotate-file {} --key-file {}", path.display(), vault.key_file()));
    }
    refused(&Node::start(small()), &with_key("restore --unencrypted"), 2, "private sessions");
    refused(&source, &backup(&vault, "restore"), 2, "is encrypted");
    vault.set_keys("a");
    refused(&source, &with_key("restore"), 2, "another master key");
    drop(source);

    vault.set_keys("b");
    let cluster = Cluster::start(3, encrypted(&vault));
    cluster.wait_until_serving(3).await;
    assert_eq!(ask(&cluster.nodes[1], &with_key("restore"))["blocks"], 30);
    assert_eq!(contents(&cluster.nodes[1]).await, expected);
    assert_eq!(ask(&cluster.nodes[1], "cluster status")["state"], "ok");

    fs::remove_dir_all(vault.path("backup")).unwrap();
    ask(&cluster.nodes[2], &with_key("create"));
    assert_eq!(ask(&cluster.nodes[0], &with_key("restore"))["blocks"], 30, "any node can repeat a restore");
    let single = Node::start(encrypted(&vault));
    ask(&single, &with_key("restore"));
    assert_eq!(contents(&single).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_backs_up_a_session_of_another_node_that_is_larger_than_its_own_cache() {
    let vault = Vault::new();
    let mut cluster = Cluster::start(1, Options { cluster: "copies = 1".into(), ..Options::default() });
    let ns = engine(&cluster.nodes[0]).await;
    session(&ns, "long", 1, 200).await;
    cluster.add();
    cluster.wait_until_serving(2).await;
    ask(&cluster.nodes[1], "tenant set-quota default --dram 2MiB --nvme 2MiB");
    assert_eq!(ask(&cluster.nodes[1], &backup(&vault, "create"))["blocks"], 200);
    let target = Node::start(small());
    ask(&target, &backup(&vault, "restore"));
    assert_eq!(ask(&target, "tenant show default")["nvme_quota_bytes"], 2 << 20);
    ask(&target, "tenant set-quota default --dram none");
    assert_session(&engine(&target).await, "long", &[(1, 0..200)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conversations_that_grow_and_change_places_with_their_branches_are_all_in_the_backup() {
    let vault = Vault::new();
    let source = Node::start(Options::default());
    let ns = engine(&source).await;
    session(&ns, "growing", 1, 1).await;
    save(&ns, "bob", 2, 3).await;
    save(&ns, "bob", 3, 3).await;
    let acknowledged = AtomicU64::new(1);
    let appending = async {
        for blocks in 1..1000 {
            extend(&ns, "growing", 1, blocks..blocks + 1).await.unwrap();
            acknowledged.store(blocks + 1, Ordering::Relaxed);
        }
    };
    let switching = async {
        for prefix in [2, 3].into_iter().cycle().take(60) {
            save(&ns, "bob", prefix, 3).await;
        }
        std::future::pending::<()>().await;
    };
    let backing_up = async {
        eventually("the load runs", async || acknowledged.load(Ordering::Relaxed) >= 5).await;
        let child = spawn(&source, &backup(&vault, "create"));
        tokio::task::spawn_blocking(|| child.wait_with_output()).await.unwrap().unwrap()
    };
    let output = tokio::select! {
        output = backing_up => output,
        _ = futures_util::future::join(appending, switching) => unreachable!(),
    };
    assert!(output.status.success() && output.stderr.starts_with(b"backup: 0/2 sessions"), "{output:?}");

    let target = Node::start(Options::default());
    ask(&target, &backup(&vault, "restore"));
    let ns = engine(&target).await;
    let blocks = ns.sessions().get("growing", &patient()).await.unwrap().blocks;
    assert_session(&ns, "growing", &[(1, 0..blocks.max(5))]).await;
    let mut holders = BTreeMap::new();
    for one in ns.sessions().list(&ListSessions::default(), 100, &patient()).await.unwrap().0 {
        holders.insert(ns.sessions().tokens_all(&one.id, &patient()).await.unwrap().ids, one.id);
    }
    for prefix in [2, 3] {
        assert_session(&ns, &holders[&token_ids(prefix, 0..3)], &[(prefix, 0..3)]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_in_the_middle_of_a_session_is_followed() {
    for change in ["edit", "absorb", "delete", "drop-blocks", "remove"] {
        let vault = Vault::new();
        let source = Node::start(stopping_at("get.fetched", if change == "absorb" { 6 } else { 3 }));
        // With parts of this size, each block is read by a call of its own.
        let ns = namespace(&source.client().await, &layouts::any_size(17 << 20)).await;
        save(&ns, "bob", 1, 2).await;
        save(&ns, "bob", 2, 6).await;
        let child = freeze(&source, &backup(&vault, "create"));
        match change {
            "edit" => {
                ns.sessions().truncate("bob", 1, false, &patient()).await.unwrap();
                extend(&ns, "bob", 3, 1..7).await.unwrap();
            }
            "absorb" => drop(save(&ns, "bob", 1, 4).await),
            "delete" => drop(ask(&source, "session delete bob --yes")),
            "drop-blocks" => drop(ask(&source, "namespace drop-blocks test --yes")),
            _ => drop(ask(&source, "namespace remove test --force --yes")),
        }
        kill_process(Pid::from_child(&child), Signal::CONT).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{change}: {output:?}");
        let target = Node::start(Options::default());
        let restored = ask(&target, &backup(&vault, "restore"));
        assert_eq!(contents(&target).await, contents(&source).await, "{change}");
        assert_eq!(restored["sessions"], files(&vault.path("backup/sessions")).len(), "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_backup_is_continued_only_from_its_cluster_and_a_finished_one_is_never_overwritten() {
    let vault = Vault::new();
    vault.set_keys("a");
    let source = Node::start(stopping_at("get.fetched", 12));
    let ns = engine(&source).await;
    for n in 10..22 {
        session(&ns, &n.to_string(), n, 1).await;
    }
    let create = backup(&vault, "create");
    let child = freeze(&source, &create);
    let second = ctl(&source, &create).1;
    kill(child);
    assert!(second.to_string().contains("is being written"), "{second}");
    let target = Node::start(small());
    refused(&target, &backup(&vault, "restore"), 1, "is unfinished");
    refused(&target, &create, 1, "another cluster");
    refused(&source, &format!("{create} --key-file {}", vault.key_file()), 1, "is not encrypted");
    refused(&source, &format!("{create} --tenant default"), 2, "all tenants");
    refused(&source, &format!("backup create {}", vault.path("").display()), 1, "is not empty");

    ns.sessions().delete("10", &patient()).await.unwrap();
    extend(&ns, "11", 11, 1..2).await.unwrap();
    ns.sessions().close("12", &patient()).await.unwrap();
    flip(files(&vault.path("backup/sessions")).last().unwrap(), |bytes| bytes / 2);
    let continued = ask(&source, &create)["continued_sessions"].as_u64().unwrap();
    assert!((4..=8).contains(&continued), "{continued}");
    assert_eq!(files(&vault.path("backup")).len(), 11 + 1);
    refused(&target, &create, 1, "never overwritten");
    ask(&target, &backup(&vault, "restore"));
    assert_eq!(contents(&target).await, contents(&source).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_is_killed_after_any_append_is_finished_by_the_next_one() {
    let vault = Vault::new();
    let source = Node::start(small());
    let ns = engine(&source).await;
    save(&ns, "bob", 1, 2).await;
    save(&ns, "bob", 2, 2).await;
    ns.sessions().hint("bob", &[SessionHint::Finished], &patient()).await.unwrap();
    ask(&source, "tenant set-quota default --nvme 30MiB");
    ask(&source, &backup(&vault, "create"));
    for appends in 1..=4 {
        let target = Node::start(stopping_at("session.append.applied", appends));
        kill(freeze(&target, &backup(&vault, "restore")));
        assert_eq!(ask(&target, &backup(&vault, "restore"))["continued_sessions"], appends.div_ceil(2));
        assert_eq!(contents(&target).await, contents(&source).await, "{appends}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_not_empty_loses_nothing() {
    let vault = Vault::new();
    let source = Node::start(small());
    let ns = engine(&source).await;
    ns.note("owner", Some("a"), &patient()).await.unwrap();
    save(&ns, "bob", 1, 2).await;
    save(&ns, "bob", 2, 2).await;
    session(&ns, "carol", 3, 2).await;
    ask(&source, "tenant set-quota default --nvme 30MiB");
    ask(&source, &backup(&vault, "create"));

    let target = Node::start(small());
    let anyway = backup(&vault, "restore --allow-non-empty");
    let ns = engine(&target).await;
    ns.note("owner", Some("b"), &patient()).await.unwrap();
    refused(&target, &anyway, 1, "in the note owner");
    ns.update_weights("other", &patient()).await.unwrap();
    refused(&target, &anyway, 1, "in weights_id");
    for (id, prefix, blocks) in [("stranger", 9, 1), ("bob", 2, 3), ("bob", 9, 2)] {
        ask(&target, "namespace remove test --force --yes");
        session(&engine(&target).await, id, prefix, blocks).await;
        let before = contents(&target).await;
        refused(&target, &backup(&vault, "restore"), 1, "is not empty");
        assert_eq!(contents(&target).await, before);
    }
    ask(&target, "tenant set-quota default --nvme 40MiB");
    let restored = ask(&target, &anyway);
    assert_eq!([&restored["sessions"], &restored["skipped_sessions"]], [1, 1]);
    let ns = engine(&target).await;
    assert_session(&ns, "bob", &[(9, 0..2)]).await;
    assert_session(&ns, "carol", &[(3, 0..2)]).await;
    assert_eq!(ns.sessions().branches("bob", &patient()).await.unwrap(), []);
    assert_eq!(ask(&target, "tenant show default")["nvme_quota_bytes"], 40 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_blocks_and_damaged_files_are_reported_and_cost_no_other_session() {
    let vault = Vault::new();
    let source = Node::start(small());
    let ns = engine(&source).await;
    session(&ns, "lost", 1, 3).await;
    ns.sessions().open("evicted", &OpenSession::default(), &patient()).await.unwrap();
    extend(&ns, "evicted", 2, 0..3).await.unwrap();
    session(&ns, "whole", 3, 3).await;
    ns.remove(&[payload::key(1, 1), payload::key(2, 2)], &patient()).await.unwrap();
    assert_eq!(refused(&source, &backup(&vault, "create"), 4, "block 1 of lost")["failed_sessions"], 1);
    let created = ask(&source, &backup(&vault, "create --allow-missing"));
    assert_eq!(["blocks", "missing_blocks", "tokens"].map(|name| &created[name]), [6, 3, 144]);
    let shortened = |result: &Value| {
        let row = |one: &Value| json!(["tenant", "session_id", "blocks", "missing_blocks"].map(|name| &one[name]));
        result["shortened"].as_array().into_iter().flatten().map(row).collect::<Vec<_>>()
    };
    let expected = [json!(["default", "lost", 1, 2]), json!(["default", "evicted", 2, 1])];
    assert_eq!(shortened(&created), expected, "the durable session comes first");

    let paths = files(&vault.path("backup/sessions"));
    let second = fs::read(&paths[1]).unwrap();
    flip(&paths[0], |_| 1000);
    fs::copy(&paths[2], &paths[1]).unwrap();
    let target = Node::start(small());
    assert_eq!(refused(&target, &backup(&vault, "restore"), 4, "checksum")["failed_sessions"], 2);
    assert_eq!(ask(&target, "session list")["sessions"].as_array().unwrap().len(), 1);
    flip(&paths[0], |_| 1000);
    fs::write(&paths[1], second).unwrap();
    let restored = ask(&target, &backup(&vault, "restore"));
    assert_eq!(restored["blocks"], 6);
    assert_eq!(shortened(&restored), expected);
    let text =
        String::from_utf8(spawn(&target, &backup(&vault, "restore")).wait_with_output().unwrap().stdout).unwrap();
    assert!(text.contains(" lost ") && text.contains(" evicted ") && !text.contains("whole"), "{text}");
    let ns = engine(&target).await;
    assert_eq!(ns.sessions().tokens_all("lost", &patient()).await.unwrap().ids, token_ids(1, 0..3));
    assert_session(&ns, "whole", &[(3, 0..3)]).await;
    ask(&target, "fsck");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_sessions_are_included_and_are_decrypted_only_on_request() {
    let vault = Vault::new();
    vault.set_keys("a");
    let source = Node::start(large(vault.encrypted_options(), RECORDS_LEAVE));
    let ns = engine(&source).await;
    session(&ns, "idle", 1, 3).await;
    all_leave(&ns).await;
    ns.remove(&keys(1, 0..3), &patient()).await.unwrap();
    let with_key = |words| format!("{} --key-file {}", backup(&vault, words), vault.key_file());
    ask(&source, &with_key("create"));
    let target = Node::start(small());
    refused(&target, &with_key("restore"), 2, "does not encrypt");
    ask(&target, &with_key("restore --unencrypted"));
    assert_session(&engine(&target).await, "idle", &[(1, 0..3)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_gains_no_rights_through_the_calls_of_a_backup() {
    let vault = Vault::new();
    vault.set_keys("a");
    let tokens = ["acme writer-token-of-acme", "other admin-token-of-other admin"].map(String::from).to_vec();
    let node = Node::start(Options { tokens, ..encrypted(&vault) });
    let writer = node.client_with(|config| config.token = Some("writer-token-of-acme".into())).await;
    let admin = node.client_with(|config| config.token = Some("admin-token-of-other".into())).await;
    let name = format!("private/{0}/{0}", "0".repeat(32));
    assert!(writer.restore_namespace(&name, &layouts::plain(512), "w").await.is_err());
    let theirs = admin.restore_namespace(&name, &layouts::plain(512), "w").await.unwrap();
    assert!(writer.attach(theirs.handle).notes(&patient()).await.is_err());
    refused(&node, &backup(&vault, "create --token writer-token-of-acme"), 1, "denied");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_whole_if_a_node_dies_meanwhile() {
    let vault = Vault::new();
    let mut cluster = Cluster::start(2, small());
    let mut third = cluster.next_node();
    third.options_mut().environment = stopping_at("get.fetched", 1).environment;
    cluster.wait_until_serving(2).await;
    let ns = engine(&cluster.nodes[0]).await;
    for n in 0..8 {
        session(&ns, &n.to_string(), n, 2).await;
    }
    let expected = contents(&cluster.nodes[0]).await;
    third.restart();
    cluster.nodes.push(third);
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.wait_until_serving(3).await;
    let child = freeze(&cluster.nodes[2], &backup(&vault, "create"));
    cluster.nodes[0].kill();
    kill_process(Pid::from_child(&child), Signal::CONT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let target = Node::start(small());
    ask(&target, &backup(&vault, "restore"));
    assert_eq!(contents(&target).await, expected);
}
