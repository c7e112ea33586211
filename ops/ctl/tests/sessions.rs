//! Tests of `kvkeepctl session`, `fsck` and `namespace remove` with a real server.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use bytes::Bytes;
use kvkeep_client::sessions::{Append, Conversation, OpenSession, SaveOptions, Saved};
use kvkeep_client::{Call, GetItem, Namespace, Put, PutBlock};
use kvkeep_core::{Durability, Tier};
use kvkeep_tests::blocks::{found, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::node::{Node, Options};
use kvkeep_tests::{layouts, leaks, payload};
use serde_json::Value;

const BLOCK_BYTES: usize = 16 << 10;
const BLOCKS: u64 = 40;
const PREFIX: u64 = 7;

fn ctl(node: &Node, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeepctl"));
    for name in ["KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA"] {
        command.env_remove(name);
    }
    command.args(["--endpoint", &node.endpoint()]).args(args).output().expect("the program starts")
}

/// Runs a command that must succeed, and returns its JSON, which must have this schema.
fn ask(node: &Node, schema: &str, args: &[&str]) -> Value {
    let output = ctl(node, &[&["--json"], args].concat());
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(0), "{args:?}: {error}");
    let answer: Value = serde_json::from_slice(&output.stdout).expect("one JSON object");
    assert_eq!(answer["schema"], format!("kvkeepctl/{schema}"));
    answer
}

/// Runs a command that must succeed, and returns its text.
fn read(node: &Node, args: &[&str]) -> String {
    let output = ctl(node, args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Runs a command that must fail, and returns its exit code and its error as JSON.
fn fails(node: &Node, args: &[&str]) -> (i32, Value) {
    let output = ctl(node, &[&["--json"], args].concat());
    let error = serde_json::from_slice(&output.stderr).expect("one JSON object");
    (output.status.code().expect("it ends by itself"), error)
}

async fn namespace(node: &Node) -> Namespace {
    let layout = layouts::plain(BLOCK_BYTES as u64);
    node.client().await.register_namespace("chat", &layout, "weights-1").await.expect("a namespace")
}

/// Stores a durable session of [`BLOCKS`] blocks and three more token ids.
async fn a_session(node: &Node, id: &str) -> Namespace {
    let ns = namespace(node).await;
    let call = Call::default();
    let keys = payload::prefix(PREFIX, BLOCKS);
    let blocks = keys.iter().map(|k| PutBlock::of(k.clone(), payload::block(k, BLOCK_BYTES))).collect();
    let put = Put { blocks, durability: Some(Durability::Durable), ..Put::default() };
    let outcomes = ns.put(&put, &call).await.expect("a put");
    assert!(outcomes.iter().all(|outcome| outcome.is_kept()), "{outcomes:?}");
    let open = OpenSession {
        durability: Some(Durability::Durable),
        priority: 3,
        attributes: [("user".to_owned(), "u1".to_owned())].into(),
        ..OpenSession::default()
    };
    ns.sessions().open(id, &open, &call).await.expect("a session");
    let token_ids = (0..BLOCKS as u32 * layouts::TOKENS_PER_KEY + 3).collect();
    let append = Append { keys, token_ids, ..Append::default() };
    ns.sessions().append(id, &append, &call).await.expect("an append");
    ns
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_listed_shown_changed_and_deleted() {
    let node = Node::start(Options::default());
    a_session(&node, "a").await;

    let list = ask(&node, "sessions", &["session", "list", "--attribute", "user=u1", "--durability", "durable"]);
    assert_eq!((list["sessions"].as_array().map(Vec::len), &list["more"]), (Some(1), &Value::Bool(false)));
    assert_eq!(
        ask(&node, "sessions", &["session", "list", "--attribute", "user=u2"])["sessions"],
        Value::Array(vec![])
    );
    assert_eq!(ask(&node, "sessions", &["session", "list", "--state", "closed"])["sessions"], Value::Array(vec![]));

    let shown = ask(&node, "session", &["session", "show", "a"]);
    assert_eq!((&shown["blocks"], &shown["tokens"]), (&BLOCKS.into(), &643.into()));
    assert_eq!((&shown["missing_blocks"], &shown["priority"]), (&0.into(), &3.into()));
    for tier in ["dram", "nvme"] {
        let held = shown["tiers"].as_array().expect("tiers").iter().find(|t| t["tier"] == tier);
        assert_eq!(
            held.map(|t| &t["blocks"]),
            Some(&BLOCKS.into()),
            "a durable block that was just put is in both tiers"
        );
    }
    let text = read(&node, &["session", "show", "a"]);
    assert!(text.lines().any(|line| line.starts_with("attribute ") && line.ends_with(" user=u1")), "{text}");
    let explained = ask(&node, "session_explain", &["session", "explain", "a"]);
    let runs = explained["runs"].as_array().expect("runs");
    assert_eq!(runs.iter().filter_map(|r| r["blocks"].as_u64()).sum::<u64>(), BLOCKS);
    assert!(runs.iter().all(|r| r["durability"] == "durable"), "{explained}");
    assert!(runs.iter().all(|r| r["tiers"] == serde_json::json!(["dram", "nvme"])), "{explained}");

    assert_eq!(ask(&node, "session", &["session", "pin", "a", "--tier", "dram"])["pinned"], "dram");
    assert_eq!(ask(&node, "session", &["session", "unpin", "a"])["pinned"], Value::Null);
    let fork = ask(&node, "session", &["session", "fork", "a", "b", "--at", "10"]);
    assert_eq!((&fork["blocks"], &fork["parent"]["session_id"]), (&10.into(), &"a".into()));
    assert_eq!(ask(&node, "session", &["session", "truncate", "b", "4"])["blocks"], 4);
    assert_eq!(ask(&node, "session_hint", &["session", "hint", "b", "--due-in-s", "60"])["blocks"], 4);
    assert_eq!(ask(&node, "session", &["session", "close", "b"])["state"], "closed");

    let (code, error) = fails(&node, &["session", "delete", "b"]);
    assert_eq!((code, &error["kind"]), (2, &"usage".into()), "without a terminal, the command must not delete");
    assert_eq!(ask(&node, "session_delete", &["session", "delete", "b", "--yes"])["deleted"], true);
    let again = ["session", "delete", "b", "--yes"];
    let (code, error) = fails(&node, &again);
    assert_eq!((code, &error["kind"]), (1, &"unknown_session".into()));
    let ignored = ask(&node, "session_delete", &[&again[..], &["--ignore-not-found"]].concat());
    assert_eq!(ignored["deleted"], false);
    let (code, error) = fails(&node, &["session", "show", "b"]);
    assert_eq!((code, &error["kind"]), (1, &"unknown_session".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_says_what_is_missing_and_where_to_compute() {
    let mut node = Node::start(Options::default());
    let ns = a_session(&node, "a").await;
    drop(ns);
    node.kill();
    node.restart();
    let restored = ask(&node, "session_restore", &["session", "restore", "a"]);
    assert_eq!((&restored["whole"], &restored["blocks"]), (&true.into(), &BLOCKS.into()));
    assert_eq!(restored["compute_from_token"], 640);

    let lost: Vec<Bytes> = (20..23).map(|n| payload::key(PREFIX, n)).collect();
    namespace(&node).await.remove(&lost, &Call::default()).await.expect("a removal");
    let output = ctl(&node, &["--json", "session", "restore", "a"]);
    assert_eq!(output.status.code(), Some(1));
    let restored: Value = serde_json::from_slice(&output.stdout).expect("the answer");
    assert_eq!((&restored["usable_blocks"], &restored["compute_from_token"]), (&20.into(), &320.into()));
    assert_eq!(restored["missing"][0]["first_block"], 20);
    assert_eq!(restored["missing"][0]["blocks"], 3);
    let explained = ask(&node, "session_explain", &["session", "explain", "a"]);
    let runs = explained["runs"].as_array().expect("runs");
    let gone = runs.iter().find(|r| r["first_block"] == 20).expect("a run that begins at 20");
    assert_eq!((&gone["blocks"], &gone["status"], &gone["reason"]), (&3.into(), &"miss".into(), &"removed".into()));
    assert_ne!(gone["why"], "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_carried_to_another_server_byte_for_byte() {
    let (here, there) = (Node::start(Options::default()), Node::start(Options::default()));
    a_session(&here, "a").await;
    let path = here.beside("a.kvsession");
    let file = path.to_str().expect("a path in UTF-8");
    let exported = ask(&here, "session_export", &["session", "export", "a", file]);
    assert_eq!((&exported["parts"], &exported["tokens"]), (&BLOCKS.into(), &643.into()));
    assert_eq!(exported["file_bytes"], Path::new(file).metadata().expect("the file").len());
    let (code, _) = fails(&here, &["session", "export", "a", file]);
    assert_eq!(code, 1, "an existing file must not be replaced without --overwrite");

    let (code, _) = fails(&there, &["session", "import", file]);
    assert_eq!(code, 1, "the namespace does not exist, and --register is missing");
    let imported = ask(&there, "session_import", &["session", "import", file, "--register"]);
    assert_eq!((&imported["imported_blocks"], &imported["created"]), (&BLOCKS.into(), &true.into()));
    assert_eq!(imported["attributes"]["user"], "u1");
    assert_eq!(ask(&there, "session_import", &["session", "import", file])["created"], false);

    let (ns, call) = (namespace(&there).await, Call::default());
    let keys = payload::prefix(PREFIX, BLOCKS);
    let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
    for (key, part) in keys.iter().zip(ns.get(&items, None, &call).await.expect("a get")) {
        assert_eq!(part.data, payload::block(key, BLOCK_BYTES));
    }
    let tokens = ns.sessions().tokens_all("a", &call).await.expect("token ids");
    assert_eq!(tokens.ids, (0..643).collect::<Vec<_>>());

    ask(&there, "session", &["session", "truncate", "a", "3"]);
    let (code, error) = fails(&there, &["session", "import", file]);
    assert_eq!((code, &error["kind"]), (1, &"conflict".into()), "a session with other content must not be changed");

    // A corrupted file must be refused, and must leave no session.
    let mut bytes = std::fs::read(file).expect("the file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).expect("the file");
    let (code, error) = fails(&there, &["session", "import", file, "--id", "c"]);
    assert_eq!((code, &error["kind"]), (1, &"corrupt".into()));
    assert_eq!(fails(&there, &["session", "show", "c"]).1["kind"], "unknown_session");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_blocks_are_counted_and_only_token_ids_are_imported_after_them() {
    let (here, there) = (Node::start(Options::default()), Node::start(Options::default()));
    let ns = a_session(&here, "a").await;
    ns.remove(&[payload::key(PREFIX, 20)], &Call::default()).await.expect("a removal");
    let path = here.beside("a.kvsession");
    let file = path.to_str().expect("a path in UTF-8");
    let (code, error) = fails(&here, &["session", "export", "a", file]);
    assert_eq!((code, &error["kind"]), (1, &"conflict".into()));
    assert!(error["message"].to_string().contains("block=20") && !path.exists(), "{error}");
    let exported = ask(&here, "session_export", &["session", "export", "a", file, "--allow-missing"]);
    assert_eq!((&exported["missing_blocks"], &exported["parts"]), (&1.into(), &(BLOCKS - 1).into()));
    let imported = ask(&there, "session_import", &["session", "import", file, "--register"]);
    assert_eq!((&imported["imported_blocks"], &imported["imported_tokens"]), (&20.into(), &643.into()));
    assert_eq!((&imported["blocks"], &imported["tokens"]), (&20.into(), &643.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_repairs_a_session_of_several_appends() {
    let node = Node::start(Options::default());
    let (ns, call) = (a_session(&node, "a").await, Call::default());
    let tokens = u64::from(BLOCKS as u32 * layouts::TOKENS_PER_KEY + 3);
    let more = Append { from_block: BLOCKS, from_token: tokens, token_ids: vec![7; 20], ..Append::default() };
    ns.sessions().append("a", &more, &call).await.expect("a second append");
    let path = node.beside("a.kvsession");
    let file = path.to_str().expect("a path in UTF-8");
    ask(&node, "session_export", &["session", "export", "a", file]);
    ns.remove(&[payload::key(PREFIX, 5)], &call).await.expect("a removal");
    let output = ctl(&node, &["fsck"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4));
    assert!(error.contains("DAMAGED: ") && error.contains("session import"), "{error}");

    let imported = ask(&node, "session_import", &["session", "import", file]);
    assert_eq!((&imported["created"], &imported["tokens"]), (&false.into(), &(tokens + 20).into()));
    assert_eq!(ask(&node, "fsck", &["fsck"])["missing_blocks"], 0);
}

/// Changes these bytes in every 4 KiB page of the files of a folder that has them.
fn damage(folder: &Path, bytes: &[u8]) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("a file").path();
        let mut content = std::fs::read(&path).expect("the file");
        // Most pages are empty.
        for page in content.chunks_mut(4096).filter(|page| !page.starts_with(&[0; 8])) {
            if let Some(at) = page.windows(bytes.len()).position(|part| part == bytes) {
                page[at] ^= 0xff;
            }
        }
        std::fs::write(&path, content).expect("the file");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_repairs_lost_token_ids() {
    // The test looks for the token ids in the files.
    let mut node = Node::start(Options { nvme: "codec = \"raw\"\n".into(), ..Options::default() });
    let ns = a_session(&node, "a").await;
    let more = Append { from_block: BLOCKS, from_token: 643, token_ids: vec![7; 20], ..Append::default() };
    ns.sessions().append("a", &more, &Call::default()).await.expect("a second append");
    drop(ns);
    let path = node.beside("a.kvsession");
    let file = path.to_str().expect("a path in UTF-8").to_owned();
    ask(&node, "session_export", &["session", "export", "a", &file]);
    node.terminate().await;
    damage(&node.segments_dir(), &(100..140_u32).flat_map(u32::to_le_bytes).collect::<Vec<_>>());
    node.restart();
    // The damage is found by this scrub, or by the server when it loads its blocks again.
    ctl(&node, &["scrub"]);
    let output = ctl(&node, &["--json", "fsck"]);
    let bad: Value = serde_json::from_slice(&output.stdout).expect("the answer");
    assert_eq!((output.status.code(), &bad["missing"][0]["session_id"]), (Some(4), &"a".into()), "{bad}");
    assert_eq!(bad["missing"][0]["lost"], "token ids");
    let (code, error) = fails(&node, &["session", "tokens", "a"]);
    assert_eq!((code, &error["message"]), (4, &"token ids are lost: only the first 0 of 663 were printed".into()));

    assert_eq!(ask(&node, "session_import", &["session", "import", &file])["created"], false);
    let tokens = namespace(&node).await.sessions().tokens_all("a", &Call::default()).await.unwrap();
    assert_eq!(tokens.ids, Vec::from_iter((0..643).chain([7; 20])));
    assert!(read(&node, &["fsck"]).contains("OK: "));
}

/// Exports a session, and returns the path of its file.
fn export(node: &Node, id: &str, flags: &[&str]) -> String {
    let file = node.beside(&format!("{id}.kvsession")).display().to_string();
    ask(node, "session_export", &[&["session", "export", id, &file], flags].concat());
    file
}

/// Returns the number of durable parts after garbage collections.
fn durable_parts(node: &Node) -> Value {
    ask(node, "fsck", &["fsck", "--collect-garbage"]);
    ask(node, "fsck", &["fsck", "--collect-garbage"])["durable_parts"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_repairs_its_own_session_after_a_lost_disk_and_no_other() {
    let mut node = Node::start(Options::default());
    let (ns, call) = (a_session(&node, "a").await, Call::default());
    let file = export(&node, "a", &[]);
    // "other" has the same lengths and token ids, and "longer" has grown.
    let (keys, open) = (
        payload::prefix(PREFIX + 1, BLOCKS),
        OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() },
    );
    store(&ns, &keys, BLOCK_BYTES, Durability::Cached).await;
    ns.sessions().open("other", &open, &call).await.unwrap();
    ns.sessions()
        .append("other", &Append { keys, token_ids: (0..643).collect(), ..Append::default() }, &call)
        .await
        .unwrap();
    ns.sessions().fork("a", "longer", None, &call).await.unwrap();
    let more = Append { from_block: BLOCKS, from_token: 643, token_ids: vec![7; 20], ..Append::default() };
    ns.sessions().append("longer", &more, &call).await.unwrap();
    let import = |node: &Node, id| ctl(node, &["session", "import", &file, "--id", id]);
    assert!(String::from_utf8_lossy(&import(&node, "longer").stderr).contains("has grown"));
    ns.remove(&[payload::key(PREFIX, 5)], &call).await.unwrap();
    assert!(import(&node, "longer").status.success());
    assert_eq!(found(&ns, &payload::prefix(PREFIX, BLOCKS), BLOCK_BYTES).await, BLOCKS as usize);

    let uid = ns.sessions().close("a", &call).await.unwrap().uid;
    node.terminate().await;
    std::fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
    node.options_mut().arguments = vec!["--forget-lost-blocks".into()];
    node.restart();
    let ns = namespace(&node).await;
    for (id, reason, tokens) in [("other", "another session", 643), ("longer", "has grown", 663)] {
        let error = String::from_utf8_lossy(&import(&node, id).stderr).into_owned();
        assert!(error.contains(reason), "{id}: {error}");
        let session = ns.sessions().get(id, &call).await.unwrap();
        assert_eq!((session.blocks, session.tokens), (BLOCKS, tokens));
    }
    assert!(import(&node, "a").status.success());
    assert_eq!(ns.sessions().get("a", &call).await.unwrap().uid, uid, "the session must not have been deleted");
    assert_eq!(ns.sessions().tokens_all("a", &call).await.unwrap().ids, Vec::from_iter(0..643));
    let blocks = ns.sessions().manifest_all("a", &call).await.unwrap();
    assert_eq!(blocks.iter().filter(|b| b.is_here() && b.durability == Durability::Durable).count(), BLOCKS as usize);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_is_larger_than_dram_and_is_interrupted_leaks_nothing() {
    const BYTES: usize = 1 << 20;
    let (here, call) = (Node::start(Options::default()), Call::default());
    let (layout, keys) = (layouts::plain(BYTES as u64), payload::prefix(PREFIX, 70));
    let ns = here.client().await.register_namespace("chat", &layout, "weights-1").await.unwrap();
    store(&ns, &keys, BYTES, Durability::Durable).await;
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open("a", &open, &call).await.unwrap();
    let append = Append { keys: keys.clone(), token_ids: (0..70 * 16).collect(), ..Append::default() };
    ns.sessions().append("a", &append, &call).await.unwrap();
    let file = export(&here, "a", &[]);
    let import = ["session", "import", &file, "--register"];

    let mut there = Node::start(Options { dram_bytes: 64 << 20, nvme_bytes: 64 << 20, ..Options::default() });
    assert_eq!(fails(&there, &import).1["kind"], "full");
    assert_eq!(durable_parts(&there), 0);
    there.terminate().await;
    there.options_mut().nvme_bytes = 96 << 20;
    there.options_mut().environment = vec![("KVKEEP_FAILPOINT".into(), "session.append.ready:3".into())];
    there.restart();
    fails(&there, &[&["--timeout-ms", "5000"], &import[..]].concat());
    there.kill();
    there.options_mut().environment.clear();
    there.restart();
    assert_eq!(ask(&there, "session", &["session", "show", "a"])["blocks"], 32);
    assert_eq!(ask(&there, "session_import", &import)["blocks"], 70);
    assert_eq!(durable_parts(&there), 71);
    let ns = there.client().await.register_namespace("chat", &layout, "weights-1").await.unwrap();
    assert_eq!(found(&ns, &keys, BYTES).await, keys.len());
    ask(&there, "session_delete", &["session", "delete", "a", "--yes"]);
    assert_eq!(durable_parts(&there), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_session_has_the_properties_of_its_original() {
    let (here, there) = (Node::start(Options::default()), Node::start(Options::default()));
    let (sessions, call) = (a_session(&here, "a").await.sessions(), Call::default());
    let open = OpenSession { ttl: Some(std::time::Duration::from_secs(3600)), ..OpenSession::default() };
    sessions.open("a", &open, &call).await.unwrap();
    sessions.pin("a", Tier::Dram, &call).await.unwrap();
    ask(&here, "session_hint", &["session", "hint", "a", "--finished"]);
    let original = sessions.close("a", &call).await.unwrap();
    ask(&there, "session_import", &["session", "import", &export(&here, "a", &[]), "--register"]);
    let copy = namespace(&there).await.sessions().get("a", &call).await.unwrap();
    let properties =
        |s: kvkeep_client::SessionInfo| (s.state, s.durability, s.ttl, s.priority, s.attributes, s.pinned, s.finished);
    assert_eq!(properties(copy), properties(original));
}

fn encrypted_node() -> Node {
    let mut node = Node::new(Options::default());
    let key_file = node.beside("key");
    std::fs::write(&key_file, "7".repeat(64)).expect("a key file");
    std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(0o600)).expect("the permissions");
    node.options_mut().arguments = vec!["--key-file".into(), key_file.display().to_string()];
    node.restart();
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_of_a_private_session_gives_a_private_session() {
    let (here, mut there, call) = (encrypted_node(), encrypted_node(), Call::default());
    let (keys, open) =
        (payload::prefix(PREFIX, 4), OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() });
    let (own, ..) = namespace(&here).await.sessions().open_private("a", &open, &call).await.unwrap();
    store(&own, &keys, BLOCK_BYTES, Durability::Cached).await;
    let append = Append { keys: keys.clone(), token_ids: (0..64).collect(), ..Append::default() };
    own.sessions().append("a", &append, &call).await.unwrap();
    let file = export(&here, "a", &["--unencrypted", "--namespace", &own.handle.namespace.0.to_string()]);

    let (_, error) = fails(&Node::start(Options::default()), &["session", "import", &file, "--register"]);
    assert!(error["message"].to_string().contains("no encryption"), "{error}");

    let data_keys = || leaks::names(&there.data_dir().join("nvme/keys")).len();
    assert_eq!(ask(&there, "session_import", &["session", "import", &file, "--register"])["created"], true);
    assert_eq!(ask(&there, "session_import", &["session", "import", &file])["created"], false);
    assert_eq!(data_keys(), 1);
    ask(&there, "session_import", &["session", "import", &file, "--namespace", "chat", "--id", "b"]);
    assert_eq!(data_keys(), 2);
    let shared = namespace(&there).await;
    assert_eq!(found(&shared, &keys, BLOCK_BYTES).await, 0);
    for id in ["a", "b"] {
        let (own, session, created) = shared.sessions().open_private(id, &open, &call).await.unwrap();
        assert_eq!((created, session.tokens, found(&own, &keys, BLOCK_BYTES).await), (false, 64, 4));
        own.sessions().delete(id, &call).await.unwrap();
    }
    assert_eq!(data_keys(), 0);
    there.terminate().await;
    there.restart();
    assert!(!read(&there, &["status"]).contains("no data key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn other_weights_and_other_formats_get_token_ids_at_most() {
    let (here, there) = (Node::start(Options::default()), Node::start(Options::default()));
    a_session(&here, "a").await;
    let path = here.beside("a.kvsession");
    let file = path.to_str().expect("a path in UTF-8");
    ask(&here, "session_export", &["session", "export", "a", file]);
    let (client, layout) = (there.client().await, layouts::plain(BLOCK_BYTES as u64));
    client.register_namespace("newer", &layout, "weights-2").await.expect("a namespace");
    client.register_namespace("smaller", &layouts::plain(4096), "weights-1").await.expect("a namespace");
    for (namespace, kind) in [("newer", "stale_weights"), ("smaller", "layout_mismatch")] {
        let import = ["session", "import", file, "--namespace", namespace];
        let (code, error) = fails(&there, &import);
        assert_eq!((code, &error["kind"]), (1, &kind.into()), "{error}");
        assert_eq!(fails(&there, &["session", "show", "a", "--namespace", namespace]).1["kind"], "unknown_session");
        let imported = ask(&there, "session_import", &[&import[..], &["--tokens-only"]].concat());
        assert_eq!((&imported["imported_blocks"], &imported["tokens"]), (&0.into(), &643.into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fsck_finds_what_a_durable_session_lacks() {
    let node = Node::start(Options::default());
    let ns = a_session(&node, "a").await;
    assert!(read(&node, &["fsck"]).ends_with("\nOK: all durable sessions are complete\n"));
    assert!(read(&node, &["scrub"]).lines().last().is_some_and(|line| line.starts_with("OK: ")));
    let sound = ask(&node, "fsck", &["fsck"]);
    assert_eq!((&sound["sessions"], &sound["blocks"]), (&1.into(), &BLOCKS.into()));
    assert_eq!((&sound["missing_blocks"], &sound["unreferenced_parts"]), (&0.into(), &0.into()));
    ns.remove(&[payload::key(PREFIX, 5)], &Call::default()).await.expect("a removal");
    let output = ctl(&node, &["--json", "fsck", "--collect-garbage"]);
    assert_eq!(output.status.code(), Some(4));
    let bad: Value = serde_json::from_slice(&output.stdout).expect("the answer");
    assert_eq!(bad["missing_blocks"], 1);
    assert_eq!((&bad["missing"][0]["session_id"], &bad["missing"][0]["index"]), (&"a".into(), &5.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_is_removed_when_asked_twice() {
    let node = Node::start(Options::default());
    a_session(&node, "a").await;
    let (code, error) = fails(&node, &["namespace", "remove", "chat"]);
    assert_eq!(code, 2, "without a terminal, the command must not delete: {error}");
    let (code, error) = fails(&node, &["namespace", "remove", "chat", "--yes"]);
    assert_eq!(code, 1);
    assert!(error["message"].to_string().contains("durable_sessions=1"), "{error}");
    assert!(error["advice"].to_string().contains("--force"), "{error}");
    assert_eq!(ask(&node, "namespace_remove", &["namespace", "remove", "chat", "--yes", "--force"])["name"], "chat");
    assert_eq!(fails(&node, &["namespace", "show", "chat"]).0, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_blocks_are_freed_and_their_sessions_keep_the_token_ids() {
    let (mut node, call) = (Node::start(Options::default()), Call::default());
    let ns = a_session(&node, "a").await;
    let (keys, tokens) = (payload::prefix(PREFIX, BLOCKS), ns.sessions().tokens_all("a", &call).await.unwrap().ids);
    assert_eq!(fails(&node, &["namespace", "drop-blocks", "chat"]).0, 2, "there is no terminal for the question");
    assert_eq!(found(&ns, &keys, BLOCK_BYTES).await, keys.len());

    // The second round has blocks that were stored under the weights id `retired`.
    let layout = layouts::plain(BLOCK_BYTES as u64);
    for _ in 0..2 {
        let answer = ask(&node, "namespace_drop_blocks", &["namespace", "drop-blocks", "chat", "--yes"]);
        assert_eq!((&answer["dropped"][0]["name"], &answer["dropped"][0]["blocks"]), (&"chat".into(), &BLOCKS.into()));
        let retired = ns.client().register_namespace("chat", &layout, "retired").await.unwrap();
        assert!(retired.weights_current);
        assert_eq!(found(&retired, &keys, BLOCK_BYTES).await, 0);
        let is_free = |tier: &kvkeep_client::proto::TierStats| tier.used_bytes < 2 * BLOCK_BYTES as u64;
        leaks::wait_for_stats(ns.client(), "only the token ids are left", |s| {
            s.blocks == 1 && s.tiers.iter().all(is_free)
        })
        .await;
        store(&retired, &keys, BLOCK_BYTES, Durability::Durable).await;
    }
    node.kill();
    node.restart();
    let back = namespace(&node).await.update_weights("weights-1", &call).await.unwrap();
    assert_eq!(found(&back, &keys, BLOCK_BYTES).await, 0);
    assert_eq!(back.sessions().tokens_all("a", &call).await.unwrap().ids, tokens);
}

/// Saves a conversation in the durable session `bob`. The keys of its blocks must be stored.
async fn save(ns: &Namespace, token_ids: std::ops::Range<u32>, keys: &[Bytes]) -> Saved {
    let conversation = Conversation::new(token_ids.collect(), keys.to_vec(), layouts::TOKENS_PER_KEY);
    let mut options = SaveOptions::default();
    options.open.durability = Some(Durability::Durable);
    ns.sessions().save("bob", &conversation, &options, &Call::default()).await.expect("a save")
}

fn printed_tokens(node: &Node, id: &str) -> Vec<u32> {
    let ids: Vec<u32> =
        read(node, &["session", "tokens", id]).lines().map(|id| id.parse().expect("a number")).collect();
    let json = ask(node, "session_tokens", &["session", "tokens", id]);
    assert!(json["token_ids"] == Value::from(&ids[..]) && json["tokens"] == ids.len() && json["tokens_lost"] == 0);
    ids
}

#[tokio::test(flavor = "multi_thread")]
async fn token_ids_are_printed_for_long_and_private_sessions_and_their_branches() {
    let (node, call) = (encrypted_node(), Call::default());
    let shared = namespace(&node).await;
    shared.sessions().open("long", &OpenSession::default(), &call).await.unwrap();
    assert!(printed_tokens(&node, "long").is_empty());
    // More than the server returns in one reply.
    for first in [0, 150_000] {
        let token_ids = (first..first + 150_000).collect();
        let append = Append { from_token: first.into(), token_ids, ..Append::default() };
        shared.sessions().append("long", &append, &call).await.unwrap();
    }
    assert!(printed_tokens(&node, "long").into_iter().eq(0..300_000));

    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    let (private, ..) = shared.sessions().open_private("bob", &open, &call).await.unwrap();
    // The session of the shared namespace comes second, because it then hides the private one.
    for (ns, first) in [(&private, 0), (&shared, 100)] {
        save(ns, first..first + 40, &[]).await;
        let branch = save(ns, first + 50..first + 53, &[]).await.branch.unwrap();
        assert_eq!(printed_tokens(&node, "bob"), [first + 50, first + 51, first + 52]);
        assert_eq!(printed_tokens(&node, &branch), Vec::from_iter(first..first + 40));
    }
    assert_eq!(fails(&node, &["session", "tokens", "nobody"]).1["kind"], "unknown_session");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_branch_whose_node_is_down_is_not_dropped() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 1".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (first, last) = (namespace(&cluster.nodes[0]).await, namespace(&cluster.nodes[2]).await);
    save(&last, 0..900, &[]).await;
    cluster.nodes[2].kill();
    let branch = save(&first, 1000..1010, &[]).await.branch.unwrap();
    for side in 2..12 {
        save(&first, side * 1000..side * 1000 + 10, &[]).await;
    }
    assert_eq!(first.sessions().get(&branch, &Call::default()).await.unwrap().tokens, 900);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_save_heals_a_session_that_has_lost_a_block_on_all_nodes() {
    let (cluster, keys) = (Cluster::start(2, Options::default()), payload::prefix(PREFIX, 6));
    cluster.wait_for_voters(&[1, 2]).await;
    let ns = namespace(&cluster.nodes[0]).await;
    store(&ns, &keys, BLOCK_BYTES, Durability::Cached).await;
    save(&ns, 0..70, &keys[..4]).await;
    ns.remove(&keys[2..3], &Call::default()).await.unwrap();
    cluster.nodes.iter().for_each(|node| drop(ctl(node, &["fsck"])));
    let saved = save(&ns, 0..100, &keys).await;
    assert_eq!((saved.session.blocks, saved.session.tokens, saved.appended.copies, saved.branch), (2, 100, 2, None));
    assert!(read(&cluster.nodes[0], &["fsck"]).contains("OK: "));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_model_finds_its_namespace_for_reading_only() {
    let (node, call) = (Node::start(Options::default()), Call::default());
    let (client, layout) = (node.client().await, layouts::plain(BLOCK_BYTES as u64));
    for (name, token) in [("vllm/Qwen/Qwen3-8B/a", 1), ("sglang/Qwen/Qwen3-8B/b", 2), ("vllm/org/Llama/c", 3)] {
        let sessions = client.register_namespace(name, &layout, "weights-1").await.unwrap().sessions();
        sessions.open("bob", &OpenSession::default(), &call).await.unwrap();
        sessions.append("bob", &Append { token_ids: vec![token], ..Append::default() }, &call).await.unwrap();
    }
    let tokens = |name| ["session", "tokens", "bob", "-n", name];
    assert_eq!(["llama", "sglang/Qwen/Qwen3-8B"].map(|name| read(&node, &tokens(name))), ["3\n", "2\n"]);
    let several = fails(&node, &tokens("Qwen3-8B")).1.to_string();
    assert!(
        several.contains("sglang/Qwen/Qwen3-8B/b, vllm/Qwen/Qwen3-8B/a") && !several.contains("Llama"),
        "{several}"
    );
    assert_eq!(fails(&node, &tokens("Qwen3")).1["message"], "there is no namespace Qwen3");
    let delete = ["session", "delete", "bob", "--yes", "-n", "Llama"];
    assert_eq!(fails(&node, &delete).1["message"], "there is no namespace Llama");
}
