//! Tests of `kvkeepctl console` with a real server, and with a real browser if there is one.

mod browser;
mod cluster_page;

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace};
use kvkeep_core::Durability;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::node::{Node, Options, address_to_keep};
use kvkeep_tests::{blocks, http, layouts, payload};

use browser::Browser;
use cluster_page::wait_until;

const BLOCK_BYTES: usize = 4096;
/// Time that the engine needs for a token. The three blocks of [`use_cache`] then need 13 h 20 min 48 s, and loading them less than 48 s.
const COMPUTE_US: u32 = 1_001_000_000;

/// A running `kvkeepctl console`.
struct Console {
    process: Child,
    url: String,
}

impl Console {
    fn start(node: &Node) -> Self {
        let mut process = ctl(node, "127.0.0.1:0").stdout(Stdio::piped()).spawn().expect("the program starts");
        let lines = BufReader::new(process.stdout.take().expect("stdout is a pipe")).lines().map_while(Result::ok);
        // Both lines are read, because the program ends if it cannot print.
        let mut lines = lines.take(2).collect::<Vec<_>>();
        Self { process, url: lines.swap_remove(0) }
    }

    /// Returns host, port and path.
    fn address(&self) -> (&str, String) {
        let (address, path) = self.url.trim_start_matches("http://").split_once('/').expect("a path");
        (address, format!("/{path}"))
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn ctl(node: &Node, listen: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeepctl"));
    for name in ["KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA"] {
        command.env_remove(name);
    }
    command.args(["--endpoint", &node.endpoint(), "console", "--listen", listen]);
    command
}

/// Looks up four blocks, of which three are stored, and loads these.
async fn use_cache(namespace: &Namespace, session: &str) {
    let keys = payload::prefix(1, 4);
    let call = Call { label: session.to_owned(), compute_us_per_token: COMPUTE_US, ..Call::default() };
    let query = LookupQuery { keys: keys.clone(), ..LookupQuery::default() };
    assert_eq!(namespace.lookup(&query, &call).await.expect("a lookup").prefix_blocks, 3);
    let items: Vec<_> = keys[..3].iter().map(|key| GetItem::of(key.clone())).collect();
    assert!(namespace.get(&items, None, &call).await.expect("a get").iter().all(|part| part.is_hit()));
}

async fn store_session(namespace: &Namespace, id: &str) {
    namespace.sessions().open(id, &OpenSession::default(), &Call::default()).await.expect("a session");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_has_an_answer_without_a_time_and_lists_a_bounded_number_of_sessions() {
    let node = Node::start(Options::default());
    let namespace = blocks::namespace(&node.client().await, &layouts::plain(BLOCK_BYTES as u64)).await;
    let keys = payload::prefix(1, 3);
    blocks::store(&namespace, &keys, BLOCK_BYTES, Durability::Cached).await;
    let items: Vec<_> = keys.into_iter().map(GetItem::of).collect();
    namespace.get(&items, None, &Call::default()).await.expect("a get");
    let ids: Vec<_> = (0..101).map(|n| format!("chat-{n:03}\u{202e}")).collect();
    futures_util::future::join_all(ids.iter().map(|id| store_session(&namespace, id))).await;

    let console = Console::start(&node);
    let state = wait_until(&console.url, "the sessions", |state| state["stored_sessions"].is_object());
    assert_eq!(state["totals"]["loaded_tokens"], 48);
    assert_eq!(state["time_saved"], "that of computing 48 tokens; the time per token is not known yet");
    let stored = &state["stored_sessions"];
    assert_eq!(stored["sessions"].as_array().map(Vec::len), Some(100));
    assert!(stored["sessions"][0]["session_id"].as_str().is_some_and(|id| id.ends_with(r"\u{202e}")), "{stored}");
    assert!(stored["note"].as_str().is_some_and(|note| note.contains("has more than these 100")), "{stored}");
    let gets = &state["history"]["latencies"][1];
    assert_eq!((&gets["request"], &gets["requests"]), (&"get".into(), &1.into()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it needs Chromium: make test-monitoring"]
async fn the_page_shows_what_the_cache_does_and_when_the_server_stops() {
    if let Err(why) = http::program("chromedriver", &["chromium", "chromium-driver"]) {
        return kvkeep_tests::skipped(&why);
    }
    let mut node = Node::start(Options { listen: address_to_keep(), ..Options::default() });
    let console = Console::start(&node);
    let browser = Browser::start();
    browser.open(&console.url);
    browser.wait_for("next-step", "no engine has used this server yet");
    browser.wait_for("verdict", "No problems");
    browser.wait_for("loaded", "0 tokens");

    let client = node.client().await;
    let namespace = blocks::namespace(&client, &layouts::plain(BLOCK_BYTES as u64)).await;
    blocks::store(&namespace, &payload::prefix(1, 3), BLOCK_BYTES, Durability::Cached).await;
    // Clients choose the names of sessions.
    use_cache(&namespace, "<img src=x onerror=document.title='broken'>").await;
    store_session(&namespace, "<b>ada</b>").await;
    browser.wait_for("hit-rate", "75 %");
    browser.wait_for("loaded", "48 tokens");
    browser.wait_for("latencies", "lookup\t1\t");
    browser.wait_for("stored", "<b>ada</b>");
    browser.wait_for("sessions", "<img src=x");
    browser.wait_for("saved", "13 h 20 min");
    browser.wait_for("tiers", "dram");
    use_cache(&namespace, "chat").await;
    browser.wait_for("sessions", "chat");
    browser.wait_for("saved", "1 d 2 h");
    // Each chart describes itself, and the keyboard chooses an earlier time.
    let chosen = "const chart = document.querySelector('#tokens-chart svg'); chart.focus();
                  chart.dispatchEvent(new KeyboardEvent('keydown', { key: 'Home' })); return chart.ariaValueText";
    let chosen = browser.run(chosen);
    assert!(chosen.as_str().is_some_and(|text| text.contains(": looked up ")), "{chosen}");

    node.kill();
    browser.wait_for("connection", "No connection to the server since");
    node.restart();
    browser.wait_for("connection", "live");
    // The chart was drawn again since, and has kept the focus and the chosen time.
    assert_eq!(browser.run("return document.activeElement.ariaValueText"), chosen);
    drop(console);
    browser.wait_for("connection", "kvkeep console has not replied since");
    assert_eq!(browser.run("return document.title"), "KVKeep: no connection");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it needs Chromium: make test-monitoring"]
async fn the_page_shows_every_node_and_their_total() {
    if let Err(why) = http::program("chromedriver", &["chromium", "chromium-driver"]) {
        return kvkeep_tests::skipped(&why);
    }
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let namespace = blocks::namespace(&cluster.nodes[1].client().await, &layouts::plain(BLOCK_BYTES as u64)).await;
    blocks::store(&namespace, &payload::prefix(1, 3), BLOCK_BYTES, Durability::Cached).await;
    use_cache(&namespace, "chat").await;
    let console = Console::start(&cluster.nodes[0]);
    let browser = Browser::start();
    browser.open(&console.url);
    browser.wait_for("tolerance", "3 of 3 nodes answer, and 1 of them can fail");
    cluster.nodes[2].kill();
    browser.wait_for("nodes", concat!("total\t2 of 3\t", env!("CARGO_PKG_VERSION")));
    browser.wait_for("nodes", "\t64\t75 %\t0 B/s");
    browser.wait_for("nodes", "unreachable\t-\t-");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_this_host_with_the_whole_address_can_read_the_page() {
    let node = Node::start(Options::default());
    let console = Console::start(&node);
    let (address, path) = console.address();
    let get = |path: &str, headers: &[(&str, &str)]| http::request(address, "GET", path, headers, "").expect("a reply");

    for resource in [path.clone(), format!("{path}state"), format!("{path}chart/tokens/400/0")] {
        let reply = get(&resource, &[("origin", "http://evil.example")]);
        assert_eq!(reply.status, 200, "{reply:?}");
        assert!(!reply.head.contains("access-control-allow"), "{reply:?}");
        assert!(reply.head.contains("cache-control: no-store") && reply.head.contains("cross-origin-resource-policy"));
        // After a change of its DNS, the name of another site can lead to this host.
        assert_eq!(get(&resource, &[("host", "evil.example:7074")]).status, 403);
    }
    for wrong in ["/", "/state", "//state", "/0123456789abcdef0123456789abcdef/state", &path[..path.len() - 2]] {
        assert_eq!(get(wrong, &[]).status, 404, "{wrong}");
    }
    for chart in ["other/400/0", "tokens/-1/0", "tokens/99999999999/0", "tokens/400", "tokens/400/x"] {
        assert_eq!(get(&format!("{path}chart/{chart}"), &[]).status, 404, "{chart}");
    }
    assert_eq!(get("/chart/tokens/400/0", &[]).status, 404);
    assert_eq!(http::request(address, "POST", &path, &[], "").expect("a reply").status, 404);

    let output = ctl(&node, "0.0.0.0:0").output().expect("the program starts");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("not on loopback"), "{output:?}");
}
