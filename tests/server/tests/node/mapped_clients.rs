//! Client processes that are stopped or killed while they use leases, mapped memory and regions.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use kvkeep_client::{Call, Client, GetItem, LookupQuery, Region};
use kvkeep_core::{Durability, RequestId};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use rustix::process::{Pid, Signal, kill_process};

const BYTES: usize = 1 << 20;
const BLOCKS: u64 = 8;
/// Environment variable with the endpoint and the task of a client process.
const ROLE_VARIABLE: &str = "KVKEEP_TEST_CLIENT";

/// A client process. Dropping it kills it.
struct Process {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Process {
    fn start(role: &str, node: &Node) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "mapped_clients::a_client_process", "--nocapture"])
            .env(ROLE_VARIABLE, format!("{role} {}", node.endpoint()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        Self { child, stdin, stdout }
    }

    /// Waits until the process has printed this word on a line.
    fn says(&mut self, word: &str) {
        let mut line = String::new();
        loop {
            line.clear();
            assert!(self.stdout.read_line(&mut line).unwrap() > 0, "the client ended without printing {word:?}");
            if line.trim() == word {
                return;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it can have ended by itself
        let _ = self.child.wait();
    }
}

/// The task of a client process. As a test, it does nothing.
#[tokio::test]
async fn a_client_process() {
    let Ok(role) = std::env::var(ROLE_VARIABLE) else { return };
    let (role, endpoint) = role.split_once(' ').unwrap();
    let client = Client::connect(super::patient(endpoint)).await.unwrap();
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, BLOCKS);
    let say = |word: &str| {
        println!("\n{word}");
        std::io::stdout().flush().unwrap();
    };
    let wait = || drop(std::io::stdin().read_line(&mut String::new()));
    match role {
        "reader" => {
            let query = LookupQuery::of(keys.clone()).leased(Duration::from_millis(300));
            let mapped = ns.lookup_mapped(&query, &Call::of(RequestId::new(b"m").unwrap())).await.unwrap();
            assert_eq!(mapped.parts.len(), BLOCKS as usize);
            say("mapped");
            wait();
            // The lease has ended and the blocks are evicted, but their memory must be unchanged.
            for part in &mapped.parts {
                let block = part.block.as_ref().unwrap();
                let mut bytes = vec![0; BYTES];
                let there = block.copy_to(&mut bytes);
                assert!(!there, "an evicted block is reported as such");
                assert!(
                    bytes[..] == payload::block(&keys[part.item], BYTES)[..],
                    "the server reused memory while a client could read it"
                );
            }
            say("right");
            wait();
        }
        "hoarder" => {
            let queries: Vec<_> = (0..1000u32)
                .map(|n| LookupQuery {
                    request_id: RequestId::new(&n.to_be_bytes()).unwrap(),
                    ..LookupQuery::of(keys.clone()).leased(Duration::from_secs(60))
                })
                .collect();
            for some in queries.chunks(100) {
                ns.lookup_many(some, &Call::default()).await.unwrap();
            }
            let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(60));
            ns.lookup_mapped(&query, &Call::of(RequestId::new(b"m").unwrap())).await.unwrap();
            let region = Region::new(BYTES).unwrap();
            // SAFETY: no other code uses the region.
            let place = [unsafe { region.slice(0, BYTES) }];
            ns.get_into_region(&[GetItem::of(keys[0].clone())], &place, None, &Call::default()).await.unwrap();
            say("holding");
            wait();
        }
        other => panic!("{other}"),
    }
}

async fn node_with_blocks() -> (Node, Client, kvkeep_client::Namespace) {
    let node = Node::start(Options {
        dram_bytes: 64 << 20,
        nvme_bytes: 512 << 20,
        limits: "instance_grace_ms = 300\n".into(),
        ..Options::default()
    });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    super::store(&ns, &payload::prefix(1, BLOCKS), BYTES, Durability::Durable).await;
    (node, client, ns)
}

/// The client maps eight blocks and is stopped. Its lease ends, and other blocks evict these. When the client continues, its
/// memory must still have them. The slots must be free again when the process has ended.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_is_stopped_past_its_lease_never_sees_other_bytes() {
    let (node, client, ns) = node_with_blocks().await;
    let mut reader = Process::start("reader", &node);
    reader.says("mapped");
    reader.signal(Signal::STOP);
    leaks::wait_for_stats(&client, "the lease ends", |s| s.leases == 0).await;
    for prefix in 2..20 {
        super::store(&ns, &payload::prefix(prefix, 8), BYTES, Durability::Durable).await;
    }
    let stats = client.stats(&Call::default()).await.unwrap();
    assert_eq!(stats.counters["kvkeep_mapped_bytes"], BLOCKS * BYTES as u64, "held for as long as the process lives");
    reader.signal(Signal::CONT);
    writeln!(reader.stdin).unwrap();
    reader.says("right");
    // The process is killed: its connections close, its instance ends, and then the process does not exist any more.
    drop(reader);
    leaks::wait_for_stats(&client, "the slots are released", |s| {
        s.counters["kvkeep_mapped_bytes"] == 0 && s.counters["kvkeep_mapped_orphaned_bytes"] == 0
    })
    .await;
    leaks::nothing_is_held(&client).await;
}

/// A client is killed while it has a thousand leases, mapped slots and a region. All of them must be released.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_killed_with_a_thousand_leases_leaves_nothing() {
    let (node, client, ns) = node_with_blocks().await;
    let mut hoarder = Process::start("hoarder", &node);
    hoarder.says("holding");
    let stats = client.stats(&Call::default()).await.unwrap();
    assert!(stats.leases > 1000 && stats.counters["kvkeep_regions"] >= 1, "{stats:?}");
    hoarder.signal(Signal::KILL);
    drop(hoarder);
    leaks::nothing_is_held(&client).await;
    leaks::wait_for_stats(&client, "slots and regions are released", |s| {
        ["kvkeep_mapped_bytes", "kvkeep_mapped_orphaned_bytes", "kvkeep_regions"]
            .iter()
            .all(|name| s.counters[*name] == 0)
    })
    .await;
    ns.remove(&payload::prefix(1, BLOCKS), &Call::default()).await.unwrap();
    leaks::nothing_is_left(&client).await;
}
