//! docs/operation/cluster.md leads from nothing to a console with live data of a whole cluster, in a few commands.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use kvkeep_client::{Call, Client, ClientConfig, LookupQuery};
use kvkeep_core::Durability;
use kvkeep_tests::node::{binary, disk_folder};
use kvkeep_tests::{blocks, http, layouts, payload};
use kvkeep_waiting::eventually_blocking;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

const PAGE: &str = include_str!("../../../../docs/operation/cluster.md");
const SECTION: &str = "\n## Start a cluster\n";
/// Folder of the page, and the beginning of the addresses of its nodes.
const FOLDER: &str = "/tmp/kvkeep-cluster";
const NETWORK: &str = "127.0.0.";
/// Most commands that a reader has to type until the console is there.
const MAX_COMMANDS: usize = 14;
const NODES: usize = 3;
const BLOCK_BYTES: usize = 4096;

/// Returns the shell blocks of the section up to the one that starts the console.
fn documented_blocks() -> Vec<&'static str> {
    let (_, section) = PAGE.split_once(SECTION).expect("the page has this section");
    let mut blocks: Vec<_> = section.split("```sh\n").skip(1).filter_map(|text| text.split("```").next()).collect();
    let console = blocks.iter().position(|block| block.contains(" console")).expect("a block with the console");
    blocks.truncate(console + 1);
    blocks
}

/// A shell that runs the commands of a reader. Dropping it kills everything that it has started.
struct Terminal {
    shell: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Terminal {
    fn open(memory: &Path) -> Self {
        let programs = binary("kvkeepctl").parent().expect("a folder").to_owned();
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new("bash");
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KVKEEP_")) {
            command.env_remove(name);
        }
        command.arg("-e").env("PATH", path).env("KVKEEP_DRAM_DIR", memory).process_group(0);
        let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("bash can be run");
        let input = shell.stdin.take().expect("stdin is a pipe");
        let output = BufReader::new(shell.stdout.take().expect("stdout is a pipe")).lines();
        Self { shell, input, output }
    }

    fn type_in(&mut self, commands: &str) {
        self.input.write_all(commands.as_bytes()).expect("the shell runs");
    }

    /// Returns the next line that begins with a text.
    fn wait_for(&mut self, begin: &str) -> String {
        let mut lines = self.output.by_ref().map_while(Result::ok);
        lines.find(|line| line.starts_with(begin)).unwrap_or_else(|| panic!("a command has failed before {begin:?}"))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.shell), Signal::KILL);
        let _ = self.shell.wait();
        // The output ends when the last process has ended. Then their folders can be removed.
        self.output.by_ref().for_each(drop);
    }
}

/// Waits until the console shows something, and returns its state.
pub fn wait_until(url: &str, what: &str, is_shown: impl Fn(&Value) -> bool) -> Value {
    let (address, path) = url.trim_start_matches("http://").split_once('/').expect("a path");
    eventually_blocking(&format!("the console shows {what}"), || {
        let reply = http::request(address, "GET", &format!("/{path}state"), &[], "").expect("the console replies");
        let state: Value = serde_json::from_str(&reply.body).expect("JSON");
        if is_shown(&state) { Ok(state) } else { Err(state) }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn few_documented_commands_lead_to_a_console_with_all_nodes_and_the_tenant() {
    let page = documented_blocks();
    let commands = page.concat().replace("\\\n", "");
    let commands: Vec<_> = commands.lines().filter(|line| !line.trim().is_empty()).collect();
    assert!(commands.len() <= MAX_COMMANDS && !commands.iter().any(|line| line.contains("&&")), "{commands:#?}");
    if let Err(why) = http::program("openssl", &["openssl"]) {
        return kvkeep_tests::skipped(&why);
    }

    let (home, memory) = (disk_folder(), tempfile::tempdir_in("/dev/shm").expect("a folder in memory"));
    let folder = home.path().join("cluster");
    // Other tests can use the ports of the page at the same time, but on other addresses.
    let network = format!("127.{}.{}.", rand::random_range(1..=254), rand::random_range(1..=254));
    let adapt = |text: &str| {
        let text = text.replace(FOLDER, &folder.display().to_string()).replace(NETWORK, &network);
        text.replace(" console", " console --listen 127.0.0.1:0")
    };
    let mut terminal = Terminal::open(memory.path());
    for block in page {
        terminal.type_in(&adapt(block));
        for _ in 0..block.matches(" --node-name ").count() {
            terminal.wait_for("kvkeepd ready");
        }
    }
    let url = terminal.wait_for("http://");
    let list = |state: &Value, name: &str| state[name].as_array().cloned().unwrap_or_default();
    wait_until(&url, "three nodes", |state| {
        list(state, "nodes").iter().filter(|node| node["state"] == "serving").count() == NODES
    });
    let is_acme = |tenant: &&Value| tenant["name"] == "acme" && tenant["dram_quota_bytes"].as_u64() > Some(0);
    wait_until(&url, "the quota", |state| list(state, "tenants").iter().any(|tenant| is_acme(&tenant)));

    let token = std::fs::read_to_string(folder.join("acme-token")).expect("the token of the tenant");
    let client = Client::connect(ClientConfig {
        token: Some(token.trim().to_owned()),
        ca_file: Some(folder.join("ca.pem")),
        ..ClientConfig::to(format!("https://{network}1:7070"))
    });
    let namespace = blocks::namespace(&client.await.expect("a client"), &layouts::plain(BLOCK_BYTES as u64)).await;
    let keys = payload::prefix(1, 3);
    blocks::store(&namespace, &keys, BLOCK_BYTES, Durability::Cached).await;
    namespace.lookup(&LookupQuery { keys, ..LookupQuery::default() }, &Call::default()).await.expect("a lookup");
    wait_until(&url, "what the tenant uses", |state| {
        let is_used = |tenant: &Value| is_acme(&tenant) && tenant["dram_bytes"].as_u64() > Some(0);
        let has_found = |model: &Value| model["tenant"] == "acme" && model["found_tokens"] == 48;
        list(state, "tenants").iter().any(is_used) && list(state, "models").iter().any(has_found)
    });
}
