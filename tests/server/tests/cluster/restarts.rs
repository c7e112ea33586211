//! Planned restarts: the others continue while a node is away.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{namespace, put_of};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Options, layouts, payload};
use tokio::runtime::Handle;

const BYTES: usize = 20_000;
/// Blocks of one turn of a conversation.
const TURN: usize = 4;
/// Turns after which a new conversation begins.
const TURNS: usize = 8;
/// Maximum number of attempts of one call, with this pause between them.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(200);

/// A client that continues conversations, and measures its longest wait.
struct Engine {
    ns: Namespace,
    number: u64,
    calls: u32,
    repeated: u32,
    longest: (Duration, &'static str),
}

impl Engine {
    /// Makes a call, and repeats it as long as its error permits.
    async fn call<T>(&mut self, name: &'static str, call: impl AsyncFn(&Namespace) -> kvkeep_client::Result<T>) -> T {
        let began = Instant::now();
        for attempt in 1.. {
            match call(&self.ns).await {
                Ok(answer) => {
                    self.calls += 1;
                    self.longest = self.longest.max((began.elapsed(), name));
                    return answer;
                }
                Err(error) => {
                    assert!(error.is_retryable() && attempt < ATTEMPTS, "{name}, attempt {attempt}: {error}");
                    self.repeated += 1;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        unreachable!("the loop returns")
    }

    /// One turn: finds the conversation, reads it, and appends new blocks.
    async fn turn(&mut self, turn: usize) {
        let (from, ctx) = (turn % TURNS * TURN, Call::default());
        let id = format!("session-{}-{}", self.number, turn / TURNS);
        let keys = payload::prefix(self.number << 32 | (turn / TURNS) as u64, (from + TURN) as u64);
        if from == 0 {
            let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
            self.call("open", async |ns| ns.sessions().open(&id, &open, &ctx).await).await;
        } else {
            let query = LookupQuery { keys: keys[..from].to_vec(), ..LookupQuery::default() };
            let found = self.call("lookup", async |ns| ns.lookup(&query, &ctx).await).await;
            assert_eq!(found.prefix_blocks as usize, from, "{id}");
            let items: Vec<GetItem> = keys[..from].iter().map(|key| GetItem::of(key.clone())).collect();
            let parts = self.call("get", async |ns| ns.get(&items, None, &ctx).await).await;
            assert!(keys.iter().zip(&parts).all(|(key, part)| part.data == payload::block(key, BYTES)), "{id}");
        }
        let put = put_of(&keys[from..], BYTES, Durability::Cached);
        self.call("put", async |ns| ns.put(&put, &ctx).await).await;
        let append = Append { from_block: from as u64, keys: keys[from..].to_vec(), ..Append::default() };
        let appended = self.call("append", async |ns| ns.sessions().append(&id, &append, &ctx).await).await;
        assert_eq!(appended.blocks as usize, from + TURN, "{id}");
    }
}

/// The engines of the other hosts do not notice the restart of a node, also if it leads the raft groups.
#[tokio::test(flavor = "multi_thread")]
async fn no_call_fails_while_other_nodes_restart_one_by_one() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (mut longest, mut calls, mut repeated, mut leaders) = (Vec::new(), 0, 0, 0);
    for restarted in 0..3 {
        let stop = Arc::new(AtomicBool::new(false));
        let mut engines = Vec::new();
        for other in (0..3).filter(|other| *other != restarted) {
            let ns = namespace(&cluster.nodes[other].client().await, &layouts::plain(BYTES as u64)).await;
            let number = (restarted * 3 + other) as u64;
            let mut engine = Engine { ns, number, calls: 0, repeated: 0, longest: Default::default() };
            let stop = Arc::clone(&stop);
            engines.push(tokio::task::spawn_blocking(move || {
                Handle::current().block_on(async {
                    for turn in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                        engine.turn(turn).await;
                    }
                });
                engine
            }));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        let nodes = cluster.nodes[restarted].client().await.admin().nodes(&Call::default()).await.unwrap();
        leaders += u32::from(nodes.iter().any(|node| node.is_this && node.leads));
        cluster.nodes[restarted].terminate().await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.nodes[restarted].restart();
        cluster.wait_until_serving(3).await;
        stop.store(true, Ordering::Relaxed);
        for engine in engines {
            let engine = engine.await.unwrap();
            longest.push(engine.longest);
            (calls, repeated) = (calls + engine.calls, repeated + engine.repeated);
        }
    }
    assert!(leaders > 0, "at least one restarted node was the leader");
    println!("{calls} calls, {repeated} repeated, {leaders} leaders restarted; longest waits: {longest:?}");
}

/// A leader that stops transfers its leadership. So nobody waits for an election.
#[tokio::test]
async fn a_leader_that_stops_hands_over_its_leadership() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let ns = namespace(&cluster.nodes[1].client().await, &layouts::plain(BYTES as u64)).await;
    let client = cluster.nodes[1].client().await;
    cluster.nodes[0].terminate().await;
    // The second node has a leader as soon as the first one has stopped. An election begins after a second at the earliest.
    let nodes = client.admin().nodes(&Call::default()).await.unwrap();
    let leader = nodes.iter().find(|node| node.leads).map(|node| node.node);
    assert!(leader.is_some_and(|leader| leader != 1), "{nodes:?}");
    assert_eq!(nodes[0].state, "unreachable");
    ns.sessions().open("next", &OpenSession::default(), &Call::default()).await.unwrap();
}
