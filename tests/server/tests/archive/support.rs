//! Nodes with an archive, sessions whose bytes can be verified, and searches in files.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace, Put, Retention};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, namespace, put_of};
use kvkeep_tests::node::disk_folder;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, eventually_within, patience};
use serde_json::Value;
use tempfile::TempDir;

pub const BLOCK_BYTES: usize = 40_000;

/// A folder with an archive and key files, which outlives the nodes.
pub struct Vault(TempDir);

impl Vault {
    pub fn new() -> Self {
        Self(disk_folder())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the settings of a node with this archive. It archives at once, and deletes orphans after 2 s.
    pub fn options(&self) -> Options {
        options(self.path("archive").to_str().unwrap())
    }

    /// The same with small files, which are copied quickly.
    pub fn small_options(&self) -> Options {
        Options { nvme_bytes: 64 << 20, ..self.options() }
    }

    /// The same for a node whose sessions keep their blocks although NVMe is full.
    pub fn without_departures(&self) -> Options {
        Options { sections: self.options().sections + "nvme_percent = 0\n", ..self.small_options() }
    }

    /// Makes the archive unreachable, as if it were not mounted.
    pub fn unmount(&self) {
        fs::rename(self.path("archive"), self.path("unmounted")).unwrap();
    }

    pub fn mount(&self) {
        fs::rename(self.path("unmounted"), self.path("archive")).unwrap();
    }

    /// Returns the settings of [`Self::options`] with the master keys of [`Self::set_keys`].
    pub fn encrypted_options(&self) -> Options {
        Options { arguments: vec!["--key-file".into(), self.key_file()], ..self.options() }
    }

    pub fn key_file(&self) -> String {
        self.path("master-key").display().to_string()
    }

    /// Writes one master key for each hexadecimal digit.
    pub fn set_keys(&self, digits: &str) {
        fs::write(self.key_file(), digits.chars().map(|digit| digit.to_string().repeat(64) + "\n").collect::<String>())
            .unwrap();
        fs::set_permissions(self.key_file(), fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Returns the objects and keys of the archive whose path has this folder, the oldest object first.
    pub fn files(&self, folder: &str) -> Vec<PathBuf> {
        let mut all = files(&self.path("archive/v1"));
        all.retain(|path| folder.is_empty() || path.iter().any(|part| part == folder));
        all
    }
}

pub fn options(url: &str) -> Options {
    let sections = format!(
        "[archive]\nurl = {url:?}\ndelay_ms = 0\nlist_interval_ms = 200\nget_timeout_ms = 60000\nrequests_per_s = 2000\n"
    );
    Options { sections, ..Options::default() }
}

/// Returns all files in a folder and its subfolders, in the order of their paths.
pub fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<_> = entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

/// Runs `kvkeepctl --json`. Returns the exit code, and the result or else the error.
pub fn ctl(node: &Node, args: &str) -> (i32, Value) {
    let mut command = Command::new(kvkeep_tests::node::binary("kvkeepctl"));
    let output =
        command.env_clear().args(["--json", "--endpoint", &node.endpoint()]).args(args.split(' ')).output().unwrap();
    let printed = if output.stdout.is_empty() { &output.stderr } else { &output.stdout };
    (output.status.code().unwrap(), serde_json::from_slice(printed).unwrap_or_else(|_| panic!("{args}: {output:?}")))
}

/// Runs a command that must succeed.
pub fn ask(node: &Node, args: &str) -> Value {
    let (code, result) = ctl(node, args);
    assert_eq!(code, 0, "{args}: {result}\n{}", node.log());
    result
}

/// Waits until the archive has all sessions of a node, and has deleted all that it must.
pub async fn archived(node: &Node) {
    let client = node.client().await;
    let is_idle = async || {
        let status = client.admin().archive(&Call::default()).await.unwrap();
        let is_idle = status.listed && status.pending_sessions + status.pending_deletions == 0;
        if is_idle { Ok(()) } else { Err(status) }
    };
    // With faults of the storage, an upload can wait for several timeouts.
    eventually_within(2 * patience(), "everything is archived", is_idle).await;
}

/// Returns id, state and number of blocks of each archived copy, in this order.
pub fn copies(node: &Node) -> Vec<String> {
    let listed = ctl(node, "archive list").1;
    let row = |copy: &Value| format!("{} {} {}", copy["session_id"], copy["state"], copy["blocks"]).replace('"', "");
    let mut rows: Vec<_> = listed["archived_sessions"].as_array().into_iter().flatten().map(row).collect();
    rows.sort();
    rows
}

/// Waits until `archive status` reports a problem with this text.
pub async fn reported(node: &Node, text: &str) {
    eventually(text, async || {
        let status = ctl(node, "archive status").1;
        if status["problems"].to_string().contains(text) { Ok(()) } else { Err(status) }
    })
    .await;
}

pub async fn engine(node: &Node) -> Namespace {
    namespace(&node.client().await, &layouts::plain(BLOCK_BYTES as u64)).await
}

pub fn durable() -> OpenSession {
    OpenSession {
        durability: Some(Durability::Durable),
        attributes: [("user".into(), "alice".into())].into(),
        ..OpenSession::default()
    }
}

pub fn keys(prefix: u64, blocks: Range<u64>) -> Vec<Bytes> {
    blocks.map(|n| payload::key(prefix, n)).collect()
}

pub fn token_ids(prefix: u64, blocks: Range<u64>) -> Vec<u32> {
    let tokens = u64::from(layouts::TOKENS_PER_KEY);
    (blocks.start * tokens..blocks.end * tokens).map(|n| payload::mix(prefix << 32 | n) as u32).collect()
}

/// For calls that wait for many blocks on a disk, which other tests use too.
pub fn patient() -> Call {
    Call::default().within(patience())
}

/// Puts blocks of a prefix.
pub async fn put(ns: &Namespace, prefix: u64, blocks: Range<u64>) -> kvkeep_client::Result<()> {
    let (parent, first_block) = (blocks.start.checked_sub(1).map(|n| payload::key(prefix, n)), blocks.start as u32);
    let put = Put {
        parent,
        first_block,
        retention: Retention::Keep,
        ..put_of(&keys(prefix, blocks), BLOCK_BYTES, Durability::Cached)
    };
    ns.put(&put, &patient()).await.map(|_| ())
}

/// Puts blocks of a prefix, and appends them to a session with their token ids.
pub async fn extend(ns: &Namespace, id: &str, prefix: u64, blocks: Range<u64>) -> kvkeep_client::Result<()> {
    put(ns, prefix, blocks.clone()).await?;
    let (from_block, from_token) = (blocks.start, blocks.start * u64::from(layouts::TOKENS_PER_KEY));
    let append = Append {
        from_block,
        from_token,
        keys: keys(prefix, blocks.clone()),
        token_ids: token_ids(prefix, blocks),
        content: Vec::new(),
    };
    ns.sessions().append(id, &append, &patient()).await.map(|_| ())
}

/// Creates a durable session with the first blocks of a prefix.
pub async fn session(ns: &Namespace, id: &str, prefix: u64, blocks: u64) {
    ns.sessions().open(id, &durable(), &Call::default()).await.unwrap();
    extend(ns, id, prefix, 0..blocks).await.unwrap();
}

/// Checks that a session has exactly these runs of blocks of prefixes, with all their bytes and token ids.
pub async fn assert_session(ns: &Namespace, id: &str, runs: &[(u64, Range<u64>)]) {
    let all_keys: Vec<_> = runs.iter().flat_map(|(prefix, blocks)| keys(*prefix, blocks.clone())).collect();
    let all_ids: Vec<_> = runs.iter().flat_map(|(prefix, blocks)| token_ids(*prefix, blocks.clone())).collect();
    let manifest = ns.sessions().manifest_all(id, &Call::default()).await.unwrap();
    assert!(manifest.into_iter().map(|block| block.key).eq(all_keys.iter().cloned().map(Some)), "the blocks of {id}");
    assert!(ns.sessions().tokens_all(id, &Call::default()).await.unwrap().ids == all_ids, "the token ids of {id}");
    assert_eq!(found(ns, &all_keys, BLOCK_BYTES).await, all_keys.len(), "the bytes of {id}");
}

/// Changes one bit of a file.
pub fn flip(path: &Path, at: impl Fn(usize) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = at(bytes.len());
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Returns the namespace of the tenant `other`.
pub async fn other_tenant(node: &Node) -> Namespace {
    ask(node, "tenant set-quota other --nvme 32MiB");
    namespace(
        &node.client_with(|config| config.tenant = Some("other".into())).await,
        &layouts::plain(BLOCK_BYTES as u64),
    )
    .await
}
