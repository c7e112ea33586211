//! What the programs of each release have stored opens whole. `tests/compatibility/data/write.py` writes the fixtures.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::sessions::{Append, ListSessions};
use kvkeep_client::{Call, Client, GetItem, Namespace, OpenSession, PartOutcome, Put, PutBlock, PutPart, SessionState};
use kvkeep_core::{Durability, GroupId, RankId};
use kvkeep_tests::node::binary;
use kvkeep_tests::powercut::{Cut, PowerCut};
use kvkeep_tests::{Node, Options};
use kvkeep_waiting::{eventually, eventually_within, patience};
use serde_json::{Value, json};

const DEFAULT_TOKEN: &str = "token-of-the-default-tenant";
const OTHER_TOKEN: &str = "token-of-the-tenant-acme";
const DRIVES: [&str; 3] = ["drives/a", "drives/b", "drives/c"];
/// Every other fixture exists in all releases after the first one that has it.
const ONLY_IN_FIRST_RELEASE: [&str; 2] = ["killed-after-registration", "lossy"];
/// The attribute of an implicit session.
const IMPLICIT: &str = "kvkeep.implicit";

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../compatibility/data")
}

/// The files of all releases with one of these names, as `RELEASE/NAME`.
fn cases(names: &[&str]) -> Vec<String> {
    let list = fs::read_to_string(fixtures().with_file_name("releases.txt")).unwrap();
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let releases: Vec<_> = lines.map(|line| line.split_once(' ').unwrap().0).collect();
    let all = releases.iter().flat_map(|release| names.iter().map(move |name| format!("{release}/{name}")));
    let cases: Vec<_> = all.filter(|case| fixtures().join(format!("{case}.tar.gz")).exists()).collect();
    for name in names {
        assert!(cases.iter().any(|case| case.ends_with(&format!("/{name}"))), "no release has the fixture {name}");
    }
    for name in names.iter().filter(|name| !ONLY_IN_FIRST_RELEASE.contains(name)) {
        let all = releases.iter().map(|release| format!("{release}/{name}"));
        for case in all.skip_while(|case| !cases.contains(case)) {
            assert!(cases.contains(&case), "the fixture {case} is missing: restore it from git");
        }
    }
    cases
}

/// A node that does not run yet, with the files of a fixture.
struct Fixture {
    case: String,
    node: Node,
    /// The description of each namespace.
    expected: Vec<Value>,
}

/// Where the server has a session from: its data folder, a session file or archive, or a backup.
#[derive(Clone, Copy, PartialEq)]
enum Source {
    DataFolder,
    Copy,
    Backup,
}

impl Fixture {
    fn unpack(case: &str) -> Self {
        let tokens = vec![format!("default {DEFAULT_TOKEN} admin"), format!("acme {OTHER_TOKEN} admin")];
        let mut node = Node::new(Options { dram_bytes: 64 << 20, nvme_bytes: 64 << 20, tokens, ..Options::default() });
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(fixtures().join(format!("{case}.tar.gz"))).arg("-C").arg(node.beside(""));
        assert!(tar.status().unwrap().success(), "{case}");
        if node.beside("master-key").exists() {
            let key = node.beside("master-key").display().to_string();
            node.options_mut().arguments.extend(["--key-file".to_owned(), key]);
        }
        if !node.data_dir().join("nvme").exists() {
            node.options_mut().arguments.push("--no-nvme".to_owned());
        }
        if node.beside("drives").exists() {
            let drives = DRIVES.map(|drive| node.beside(drive).display().to_string()).join(",");
            node.options_mut().arguments.extend(["--nvme-dirs".to_owned(), drives]);
            node.options_mut().nvme_bytes *= DRIVES.len() as u64;
        }
        let expected = serde_json::from_slice(&fs::read(node.beside("expected.json")).unwrap()).unwrap();
        Self { case: case.to_owned(), node, expected }
    }

    fn arena(&self) -> PathBuf {
        let path = crc32fast::hash(self.node.data_dir().as_os_str().as_encoded_bytes());
        self.node.dram_dir().join(format!("kvkeep-{}-{path:08x}", rustix::process::getuid().as_raw()))
    }

    /// Puts the files of the DRAM tier where the server has left them.
    fn restore_dram(&self) {
        fs::create_dir(self.arena()).unwrap();
        for file in fs::read_dir(self.node.beside("dram")).into_iter().flatten().map(Result::unwrap) {
            fs::copy(file.path(), self.arena().join(file.file_name())).unwrap();
        }
    }

    fn use_archive(&mut self) {
        self.use_archive_at(&self.node.beside("archive"), "");
    }

    /// Sessions do not leave, however old the fixture becomes.
    fn use_archive_at(&mut self, archive: &Path, settings: &str) {
        self.node.options_mut().arguments.extend(["--archive".to_owned(), archive.display().to_string()]);
        self.node.options_mut().sections = format!("[archive]\nidle_ms = 0\nidle_blocks_ms = 0\n{settings}\n");
    }

    /// Returns the last heartbeat of each term, in their order.
    fn heartbeats(&self) -> Vec<Value> {
        let path = |term: u64| self.node.beside(&format!("archive/owner/{term:020}"));
        (1..).map_while(|term| fs::read(path(term)).ok()).map(|beat| serde_json::from_slice(&beat).unwrap()).collect()
    }

    async fn wait_for_ownership(&self, wanted: &str) {
        let client = self.client(DEFAULT_TOKEN).await;
        // A takeover first waits for the released heartbeat to lapse.
        eventually_within(2 * patience(), &format!("{}: the ownership is {wanted}", self.case), async || {
            let ownership = client.admin().archive(&Call::default()).await.map(|status| status.ownership);
            if ownership.as_ref().is_ok_and(|ownership| ownership == wanted) { Ok(()) } else { Err(ownership) }
        })
        .await;
    }

    fn start(&mut self) {
        self.node.try_restart().unwrap_or_else(|why| panic!("the fixture {} does not open: {why}", self.case));
    }

    fn ctl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut ctl = Command::new(binary("kvkeepctl"));
        ctl.args(["--endpoint", &self.node.endpoint(), "--token", DEFAULT_TOKEN, "--timeout-ms"]);
        ctl.arg(patience().as_millis().to_string());
        let output = ctl.args(arguments).current_dir(self.node.beside("")).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(format!("{}: {text}", self.case)) }
    }

    /// The flags with which `kvkeepctl` reads the fixture's session file or backup.
    fn key_flags(&self) -> &'static [&'static str] {
        if self.node.beside("master-key").exists() { &["--key-file", "master-key"] } else { &[] }
    }

    async fn client(&self, token: &str) -> Client {
        self.node.client_with(|config| config.token = Some(token.to_owned())).await
    }

    async fn namespace(&self, expected: &Value) -> Namespace {
        let client = self.client(text(&expected["token"])).await;
        let layout = serde_json::from_value(expected["layout"].clone()).unwrap();
        client.register_namespace(text(&expected["name"]), &layout, text(&expected["weights_id"])).await.unwrap()
    }

    /// Compares all blocks and sessions.
    async fn compare(&self) {
        for expected in &self.expected {
            let namespace = self.namespace(expected).await;
            for (key, block) in expected["blocks"].as_object().unwrap() {
                self.compare_block(&namespace, key, block, Source::DataFolder).await;
            }
            let gone: Vec<_> = list(&expected["gone"]).map(|key| GetItem::of(bytes(key))).collect();
            for item in gone {
                let got = namespace.get(&[item], None, &Call::default()).await.unwrap();
                assert!(!got[0].is_hit(), "{}: a removed block has returned", self.case);
            }
            for id in expected["sessions"].as_object().unwrap().keys() {
                self.compare_session(&namespace, expected, id, Source::DataFolder).await;
            }
            assert!(namespace.sessions().get("deleted", &Call::default()).await.is_err(), "{}", self.case);
            self.compare_notes_and_quota(&namespace, expected).await;
        }
    }

    /// Only some fixtures have these.
    async fn compare_notes_and_quota(&self, namespace: &Namespace, expected: &Value) {
        let call = Call::default();
        if let Some(notes) = expected.get("notes") {
            assert_eq!(&json!(namespace.notes(&call).await.unwrap()), notes, "{}", self.case);
        }
        if let Some(quota) = expected.get("quota") {
            let tenants = self.client(DEFAULT_TOKEN).await.admin().tenants(&call).await.unwrap();
            let tenant = tenants.iter().find(|tenant| quota["tenant"] == tenant.name).unwrap();
            let found =
                json!({ "tenant": tenant.name, "dram": tenant.dram_quota_bytes, "nvme": tenant.nvme_quota_bytes });
            assert_eq!(&found, quota, "{}", self.case);
        }
    }

    async fn compare_block(&self, namespace: &Namespace, key: &str, block: &Value, source: Source) {
        let parts = parts(key, block);
        let owned = Bytes::from(key.to_owned());
        let items: Vec<_> = parts.iter().map(|part| GetItem::part(owned.clone(), part.group, part.rank)).collect();
        for (got, part) in namespace.get(&items, None, &Call::default()).await.unwrap().iter().zip(&parts) {
            assert!(got.is_hit() && got.data == part.data, "{}: {key} is {} ({:?})", self.case, got.status, got.reason);
        }
        if source == Source::DataFolder {
            let listed = namespace.list(&owned, 100, &Call::default()).await.unwrap().0;
            let listed = listed.iter().find(|listed| listed.key == owned).unwrap();
            let is_durable = listed.durability() == kvkeep_proto::v1::Durability::Durable;
            assert_eq!(is_durable, block["durable"], "{}: {key} is durable", self.case);
        }
    }

    async fn compare_session(&self, namespace: &Namespace, of_namespace: &Value, id: &str, source: Source) {
        let mut expected = of_namespace["sessions"][id].clone();
        let sessions = namespace.sessions();
        let call = Call::default();
        let info = sessions.get(id, &call).await.unwrap_or_else(|e| panic!("{}: {e}", self.case));
        let tokens = sessions.tokens_all(id, &call).await.unwrap();
        let as_text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let content =
            tokens.content.iter().map(|part| json!([part.first_token, part.tokens, as_text(&part.content_id)]));
        let manifest = sessions.manifest_all(id, &call).await.unwrap();
        let mut found = json!({
            "durable": info.durability == Durability::Durable,
            "keys": manifest.iter().map(|block| block.key.as_deref().map(as_text)).collect::<Vec<_>>(),
            "token_ids": tokens.ids,
            "content": content.collect::<Vec<_>>(),
            "properties": {
                "state": if info.state == SessionState::Closed { "closed" } else { "open" },
                "ttl": info.ttl.map(|ttl| ttl.as_secs_f64()),
                "priority": info.priority,
                "attributes": info.attributes,
                "parent": info.parent.map(|parent| json!([parent.id, parent.blocks])),
                "pinned": info.pinned,
                "finished": info.finished,
            },
            "history": {
                "uid": info.uid,
                "created_unix_ms": info.created_unix_ms,
                "changed_unix_ms": info.changed_unix_ms,
                "appends": info.appends,
            },
        });
        if source == Source::Copy {
            // Pins are not archived.
            found["properties"]["pinned"] = expected["properties"]["pinned"].clone();
        }
        if source == Source::Backup {
            // A restore makes no forks, and asks to keep every session.
            expected["properties"]["parent"] = Value::Null;
            expected["properties"]["attributes"].as_object_mut().unwrap().remove(IMPLICIT);
            assert!(info.created_unix_ms / 1000 >= earliest_time(), "the server does not see the shifted clock");
        }
        if source != Source::DataFolder {
            // A copy has a history of its own.
            found["history"] = expected["history"].clone();
            for key in list(&expected["keys"]).map(text) {
                self.compare_block(namespace, key, &of_namespace["blocks"][key], source).await;
            }
        }
        assert_eq!(found, expected, "{}: session {id}", self.case);
    }

    /// Adds a block to each namespace. With a disk, a fork of the session `talk` continues with it.
    async fn write_more(&mut self) {
        let call = Call::default();
        for at in 0..self.expected.len() {
            let namespace = self.namespace(&self.expected[at]).await;
            let talk = self.expected[at]["sessions"]["talk"].clone();
            let block = json!({ "durable": !talk.is_null(), "parts": [[0, 0, 3000], [0, 1, 100]] });
            let keys: Vec<_> = talk["keys"].as_array().into_iter().flatten().map(bytes).collect();
            let put = Put {
                parent: keys.last().cloned(),
                first_block: keys.len() as u32,
                blocks: vec![PutBlock { key: "more".into(), parts: parts("more", &block), token_ids: Vec::new() }],
                ..Put::default()
            };
            assert!(namespace.put(&put, &call).await.unwrap().iter().all(PartOutcome::is_kept), "{}", self.case);
            self.expected[at]["blocks"]["more"] = block;
            if !talk.is_null() {
                let sessions = namespace.sessions();
                let from_block = keys.len() as u64;
                sessions.fork("talk", "more", None, &call).await.unwrap();
                sessions.open("more", &OpenSession::default(), &call).await.unwrap();
                let keys = vec!["more".into()];
                let token_ids = vec![1, 2, 3, 4];
                let append = Append { from_block, keys, from_token: 4 * from_block, token_ids, content: Vec::new() };
                sessions.append("more", &append, &call).await.unwrap();
            }
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn bytes(value: &Value) -> Bytes {
    text(value).to_owned().into()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap().iter()
}

/// Seconds since 1970, which `tests/compatibility/future-clock` sets.
fn earliest_time() -> u64 {
    std::env::var("KVKEEP_TEST_EARLIEST_TIME").map_or(0, |seconds| seconds.parse().unwrap())
}

/// The sorted ids of a namespace's sessions.
async fn session_ids(namespace: &Namespace) -> Vec<String> {
    let (sessions, _) = namespace.sessions().list(&ListSessions::default(), 1000, &Call::default()).await.unwrap();
    let mut ids: Vec<_> = sessions.into_iter().map(|session| session.id).collect();
    ids.sort();
    ids
}

/// The sorted ids of the sessions that a fixture describes.
fn expected_ids(expected: &Value) -> Vec<String> {
    let mut ids: Vec<_> = expected["sessions"].as_object().unwrap().keys().cloned().collect();
    ids.sort();
    ids
}

/// The parts of a block, with the bytes of `payload` in the script.
fn parts(key: &str, block: &Value) -> Vec<PutPart> {
    let part = |(group, rank, size): (u16, u16, usize)| {
        let data = format!("{key}/{group}.{rank};").bytes().cycle().take(size).collect();
        PutPart { group: GroupId(group), rank: RankId(rank), data }
    };
    serde_json::from_value::<Vec<_>>(block["parts"].clone()).unwrap().into_iter().map(part).collect()
}

#[tokio::test]
async fn the_data_folder_of_every_release_opens_whole_and_takes_more() {
    let names = ["stopped", "killed", "killed-after-registration", "memory-only", "lossy", "encrypted"];
    for case in cases(&[&names[..], &["implicit", "backup", "encrypted-backup"]].concat()) {
        let mut fixture = Fixture::unpack(&case);
        fixture.restore_dram();
        fixture.start();
        if case.starts_with("0.1.0/killed") {
            let log = fs::read_to_string(fixture.node.beside("kvkeepd-1.log")).unwrap();
            assert!(log.contains("commands=1"), "{case} must have a command that was not applied: {log}");
        }
        fixture.compare().await;
        fixture.write_more().await;
        fixture.ctl(&["fsck", "--collect-garbage"]).unwrap();
        fixture.node.terminate().await;
        fixture.start();
        fixture.compare().await;
        fixture.ctl(&["fsck"]).unwrap();
    }
}

#[tokio::test]
async fn the_drives_of_every_release_open_whole_and_take_more() {
    for case in cases(&["drives"]) {
        // Without its DRAM tier, the node must read every block from a drive.
        let mut fixture = Fixture::unpack(&case);
        for drive in DRIVES {
            assert_ne!(fs::read_dir(fixture.node.beside(drive).join("kvkeep-segments")).unwrap().count(), 0, "{drive}");
        }
        fixture.start();
        fixture.compare().await;
        fixture.write_more().await;
        fixture.compare().await;
        fixture.ctl(&["fsck"]).unwrap();
    }
}

#[tokio::test]
async fn the_idle_sessions_of_every_release_return_whole_and_take_more() {
    for case in cases(&["idle"]) {
        let mut fixture = Fixture::unpack(&case);
        fixture.use_archive();
        fixture.start();
        let active = fixture.ctl(&["session", "list", "--namespace", "default/chat", "--active"]).unwrap();
        assert!(active.contains("fork") && !active.contains("draft"), "{case}: {active}");
        for expected in &fixture.expected {
            let namespace = fixture.namespace(expected).await;
            for id in expected["sessions"].as_object().unwrap().keys() {
                fixture.compare_session(&namespace, expected, id, Source::DataFolder).await;
            }
        }
        // A fork also brings the blocks back, as durable as they were.
        fixture.write_more().await;
        fixture.compare().await;
        fixture.ctl(&["fsck"]).unwrap();
        fixture.ctl(&["archive", "fsck"]).unwrap();
    }
}

#[tokio::test]
async fn the_owner_of_a_released_archive_keeps_it_and_another_cluster_only_reads() {
    for case in cases(&["owned"]) {
        let mut owner = Fixture::unpack(&case);
        let mut other = Fixture::unpack(&case);
        let claims = |of: &Fixture| of.heartbeats().iter().map(|beat| beat["claim"].clone()).collect::<Vec<_>>();
        let released = claims(&owner);
        assert_eq!(released.len(), 1, "{case} must have one term");
        owner.restore_dram();
        owner.use_archive();
        owner.start();
        owner.wait_for_ownership("owner").await;

        fs::remove_dir_all(other.node.data_dir()).unwrap();
        // It waits for so long that no busy machine lets the owner's heartbeat lapse.
        other.use_archive_at(&owner.node.beside("archive"), "heartbeat_ms = 5000");
        other.start();
        owner.compare().await;
        other.wait_for_ownership("reader").await;
        let refusal = other.ctl(&["archive", "prune", "--older-than", "0s", "--idle", "--yes"]).unwrap_err();
        assert!(refusal.contains("another cluster owns"), "{refusal}");

        owner.write_more().await;
        owner.compare().await;
        owner.ctl(&["fsck"]).unwrap();
        owner.ctl(&["archive", "fsck"]).unwrap();
        assert_eq!(claims(&owner), released, "{case}: nobody has taken over, not even the owner from itself");
    }
}

#[tokio::test]
async fn a_new_cluster_takes_a_released_archive_only_after_its_heartbeat_has_lapsed() {
    for case in cases(&["owned"]) {
        let mut fixture = Fixture::unpack(&case);
        let released = fixture.heartbeats().remove(0);
        let lapse = 3 * Duration::from_millis(released["interval_ms"].as_u64().unwrap());
        fs::remove_dir_all(fixture.node.data_dir()).unwrap();
        // By its own interval, the new cluster would take over much sooner.
        fixture.use_archive_at(&fixture.node.beside("archive"), "heartbeat_ms = 400");
        let began = Instant::now();
        fixture.start();
        fixture.wait_for_ownership("owner").await;
        assert!(began.elapsed() >= lapse, "{case}: it took over after {:?} instead of {lapse:?}", began.elapsed());
        let terms = fixture.heartbeats();
        assert_eq!((terms.len(), &terms[0]), (2, &released), "{case}: a takeover begins the next term");
    }
}

#[tokio::test]
async fn the_session_file_of_every_release_is_imported_whole() {
    for case in cases(&["stopped", "encrypted"]) {
        let mut fixture = Fixture::unpack(&case);
        fs::remove_dir_all(fixture.node.data_dir()).unwrap();
        fixture.start();
        let import = |file| fixture.ctl(&[&["session", "import", file, "--register"], fixture.key_flags()].concat());
        if case.starts_with("0.1.0") {
            let whole = fs::read(fixture.node.beside("session")).unwrap();
            let changed = |at: usize| [&whole[..at], &[!whole[at]], &whole[at + 1..]].concat();
            for damaged in [changed(14), changed(40), changed(whole.len() / 2), whole[..whole.len() - 72].to_vec()] {
                fs::write(fixture.node.beside("damaged"), damaged).unwrap();
                let refusal = import("damaged").unwrap_err();
                assert!(refusal.contains("is damaged") && refusal.contains("at_byte"), "{refusal}");
            }
        }
        import("session").unwrap();
        let expected = &fixture.expected[0];
        fixture.compare_session(&fixture.namespace(expected).await, expected, "talk", Source::Copy).await;
    }
}

#[tokio::test]
async fn the_archive_of_every_release_is_restored_whole() {
    for case in cases(&["stopped", "encrypted", "idle", "owned"]).into_iter().filter(|case| !case.starts_with("0.1.0"))
    {
        let mut fixture = Fixture::unpack(&case);
        fs::remove_dir_all(fixture.node.data_dir()).unwrap();
        fixture.use_archive();
        fixture.start();
        fixture.ctl(&["archive", "restore", "--all"]).unwrap();
        for expected in &fixture.expected {
            let namespace = fixture.namespace(expected).await;
            for id in expected["sessions"].as_object().unwrap().keys() {
                fixture.compare_session(&namespace, expected, id, Source::Copy).await;
            }
            assert!(namespace.sessions().get("deleted", &Call::default()).await.is_err(), "{case}");
        }
        fixture.ctl(&["archive", "fsck"]).unwrap();
    }
}

#[tokio::test]
async fn the_backup_of_every_release_is_restored_whole() {
    for case in cases(&["backup", "encrypted-backup"]) {
        let mut fixture = Fixture::unpack(&case);
        fs::remove_dir_all(fixture.node.data_dir()).unwrap();
        fixture.start();
        fixture.ctl(&[&["backup", "restore", "backup"], fixture.key_flags()].concat()).unwrap();
        for expected in &fixture.expected {
            let namespace = fixture.namespace(expected).await;
            assert_eq!(session_ids(&namespace).await, expected_ids(expected), "{case}");
            for id in expected_ids(expected) {
                fixture.compare_session(&namespace, expected, &id, Source::Backup).await;
            }
            fixture.compare_notes_and_quota(&namespace, expected).await;
        }
        let edited = fixture.namespace(&fixture.expected[1]).await;
        assert_eq!(edited.sessions().branches("edited", &Call::default()).await.unwrap().len(), 1, "{case}");
        fixture.ctl(&["fsck"]).unwrap();
    }
}

#[tokio::test]
async fn the_implicit_sessions_of_every_release_give_way_in_the_order_of_their_use() {
    for case in cases(&["implicit"]) {
        let mut fixture = Fixture::unpack(&case);
        fixture.restore_dram();
        fixture.node.options_mut().sections = "[sessions]\nimplicit_percent = 1\n".to_owned();
        fixture.start();
        let expected = &fixture.expected[1];
        let namespace = fixture.namespace(expected).await;
        let mut ids = expected_ids(expected);
        assert_eq!(session_ids(&namespace).await, ids, "{case}");

        // The share of this quota is smaller than the eight newest sessions, which always stay.
        fixture.ctl(&["tenant", "set-quota", "acme", "--nvme", "2MiB"]).unwrap();
        ids.retain(|id| id != "request-1" && id != "request-2");
        eventually(&format!("{case}: only {ids:?} remain"), async || {
            let found = session_ids(&namespace).await;
            if found == ids { Ok(()) } else { Err(found) }
        })
        .await;
        for id in &ids {
            fixture.compare_session(&namespace, expected, id, Source::DataFolder).await;
        }
    }
}

/// Ends the first start at one of its flushes and renames. `KVKEEP_ROUNDS` of them are tried, evenly spaced from a random one on.
#[tokio::test]
async fn a_kill_or_a_power_cut_during_the_migration_loses_nothing() {
    /// The approximate number of flushes and renames of this start.
    const STEPS: u64 = 42;
    let seed = kvkeep_tests::seed("during_the_migration");
    let stride = STEPS.div_ceil(kvkeep_tests::rounds(6));
    for step in (1 + seed % stride..).step_by(stride as usize) {
        let random = kvkeep_tests::payload::mix(seed ^ step);
        let mut fixture = Fixture::unpack(["0.1.0/killed", "0.1.0/killed-after-registration"][random as usize % 2]);
        fixture.restore_dram();
        let power = match PowerCut::under(&mut fixture.node) {
            Ok(power) => power,
            Err(why) => return kvkeep_tests::skipped(why),
        };
        power.kill_at(&mut fixture.node, step);
        let Err(why) = fixture.node.try_restart() else {
            assert!(step > STEPS / 2, "the start had only {step} steps");
            return;
        };
        assert!(why.contains("SIGKILL"), "{why}");
        let cut = [None, Some(Cut::Everything), Some(Cut::Seeded(random))][(random >> 8) as usize % 3];
        fixture.case += &format!(", ended at step {step} with the power cut {cut:?}");
        println!("{}", fixture.case);
        if let Some(cut) = cut {
            power.cut_after_kill(&fixture.node, cut);
        }
        fixture.node.options_mut().environment.clear();
        fixture.start();
        fixture.compare().await;
    }
}

#[tokio::test]
async fn an_unfinished_copy_of_an_arena_file_is_made_again() {
    let mut fixture = Fixture::unpack("0.1.0/memory-only");
    fixture.restore_dram();
    let first = fixture.arena().join("arena-0000.slots");
    let copy = fixture.arena().join("arena-65535.slots");
    fs::copy(first, &copy).unwrap();
    fixture.start();
    fixture.compare().await;
    assert!(!copy.exists());
}

#[tokio::test]
async fn a_folder_of_the_first_release_waits_for_its_disk_and_its_index() {
    for (missing, reason) in [("nvme", "mount its disk"), ("nvme/index", "has segments and no index")] {
        let mut fixture = Fixture::unpack("0.1.0/stopped");
        let path = fixture.node.data_dir().join(missing);
        let aside = fixture.node.beside("unmounted");
        fs::rename(&path, &aside).unwrap();
        fs::create_dir(&path).unwrap();
        let refusal = fixture.node.try_restart().unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
        fs::remove_dir_all(&path).unwrap();
        fs::rename(&aside, &path).unwrap();
        fixture.start();
        fixture.compare().await;
    }
}

#[tokio::test]
async fn data_of_a_newer_release_is_refused_as_such_and_kept() {
    let mut fixture = Fixture::unpack("0.2.0/memory-only");
    fixture.restore_dram();
    let path = fixture.arena().join("arena-0000.slots");
    let mut header = fs::read(&path).unwrap()[..32].to_vec();
    header[8] = 99;
    header.extend(crc32fast::hash(&header).to_le_bytes());
    fs::File::options().write(true).open(&path).unwrap().write_all_at(&header, 0).unwrap();
    let refusal = fixture.node.try_restart().unwrap_err();
    assert!(
        refusal.contains("config: a newer release") && refusal.contains("version=99") && path.exists(),
        "{refusal}"
    );

    let mut fixture = Fixture::unpack("0.2.0/encrypted");
    let path = fs::read_dir(fixture.node.data_dir().join("nvme/keys")).unwrap().next().unwrap().unwrap().path();
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"KVKKEY99", 0).unwrap();
    let refusal = fixture.node.try_restart().unwrap_err();
    assert!(refusal.contains("a newer release") && !refusal.contains("corrupt"), "{refusal}");
}
