//! The engine interface with a real server: queues, lost servers and forks. Its calls must never wait.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::BorrowedFd;
use std::process::{Command, Stdio};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::engine::{Completion, Engine, EngineConfig, Outcome, Ticket};
use kvkeep_client::{
    Call, ClientConfig, Fault, Geometry, GetItem, GetResult, LookupQuery, PartOutcome, Put, PutBlock, Region,
    Transport, TransportPreference,
};
use kvkeep_core::{Durability, MissReason, RequestId};
use kvkeep_tests::node::liveness_timeout;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually_blocking, patience};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// Size of a block: two areas with [`LAYERS`] pieces each.
const BYTES: usize = 2 * LAYERS * RUN;
const LAYERS: usize = 8;
const RUN: usize = 8192;
/// Number of blocks in a prefix.
const PREFIX: usize = 6;
/// Time limit for many calls, which would take far longer if they waited for the server.
const WITHOUT_WAITING: Duration = Duration::from_secs(60);

/// Opens an engine with the settings of most tests.
fn open(endpoint: String, change: impl FnOnce(&mut EngineConfig)) -> Engine {
    let mut config = EngineConfig::new("test", layouts::plain(BYTES as u64), "weights-1");
    config.client = ClientConfig::to(endpoint);
    config.client.liveness_timeout = liveness_timeout();
    change(&mut config);
    Engine::open(config).unwrap()
}

fn ready(engine: &Engine) {
    let ready = engine.ready(patience()).unwrap();
    assert!(ready, "{}", engine.describe().unwrap());
}

/// Repeats a call until it succeeds. With a short liveness timeout, a busy machine can look like a lost server.
#[track_caller]
fn repeat_until_served(engine: &Engine, succeeds: impl Fn() -> bool) {
    let state = || engine.describe().unwrap().to_string();
    eventually_blocking("the call succeeds", || if succeeds() { Ok(()) } else { Err(state()) });
}

/// Returns the endpoint of the Unix socket, which does not change when the server restarts with other ports.
fn socket(node: &Node) -> String {
    format!("unix:{}", node.data_dir().join("kvkeepd.sock").display())
}

/// KV memory of an engine: separate areas for keys and values, a piece per layer, and the blocks next to each other.
struct Kv {
    region: Region,
    geometry: Geometry,
    blocks: usize,
}

impl Kv {
    fn new(blocks: usize) -> Self {
        let half = LAYERS * blocks * RUN;
        let region = Region::new(2 * half).unwrap();
        // SAFETY: each test uses a block in one call at a time, and reads it after the call has ended.
        let geometry = unsafe {
            let area = |at| (region.strided(at, RUN, blocks * RUN, LAYERS as u32), RUN as u64);
            Geometry::new([area(0), area(half)], blocks as u32).unwrap()
        };
        Self { region, geometry, blocks }
    }

    /// Returns the offset of piece `n` of a block.
    fn run(&self, block: usize, n: usize) -> usize {
        (n * self.blocks + block) * RUN
    }

    fn write(&self, block: usize, bytes: &[u8]) {
        bytes.chunks(RUN).enumerate().for_each(|(n, run)| self.region.write(self.run(block, n), run));
    }

    fn read(&self, block: usize) -> Vec<u8> {
        let mut bytes = vec![0; BYTES];
        bytes.chunks_mut(RUN).enumerate().for_each(|(n, run)| self.region.read(self.run(block, n), run));
        bytes
    }

    /// Fills the blocks from `first` on, and returns a put of them as a prefix.
    fn put(&self, keys: &[Bytes], first: usize) -> Put<kvkeep_client::MemorySlice> {
        let block = |(n, key): (usize, &Bytes)| {
            self.write(first + n, &payload::block(key, BYTES));
            PutBlock::of(key.clone(), self.geometry.slice((first + n) as u32).unwrap())
        };
        Put { blocks: keys.iter().enumerate().map(block).collect(), ..Put::default() }
    }

    fn submit_get(&self, engine: &Engine, queue: usize, keys: &[Bytes], first: usize, call: Call) -> Option<Ticket> {
        let blocks: Vec<_> = (first as u32..(first + keys.len()) as u32).collect();
        let places = self.geometry.slices(&blocks).unwrap();
        engine.submit_get(queue, keys.iter().cloned().map(GetItem::of).collect(), places, None, call).unwrap()
    }

    fn get(&self, engine: &Engine, keys: &[Bytes], first: usize) -> Vec<GetResult> {
        let blocks: Vec<_> = (first as u32..(first + keys.len()) as u32).collect();
        let items = keys.iter().cloned().map(GetItem::of).collect();
        engine.get(items, self.geometry.slices(&blocks).unwrap(), None, &Call::default()).unwrap()
    }

    fn holds(&self, keys: &[Bytes], first: usize) {
        for (n, key) in keys.iter().enumerate() {
            assert!(self.read(first + n)[..] == payload::block(key, BYTES)[..], "block {n}");
        }
    }
}

fn readable(event: BorrowedFd<'_>, within: Duration) -> bool {
    let mut poll = [PollFd::new(&event, PollFlags::IN)];
    let within = Timespec { tv_sec: within.as_secs() as i64, tv_nsec: within.subsec_nanos().into() };
    rustix::event::poll(&mut poll, Some(&within)).unwrap() == 1
}

/// Returns the completions of a queue. Waits for its event and polls, but never waits in a call.
fn completions(engine: &Engine, queue: usize, n: usize) -> Vec<Completion> {
    let mut done = Vec::new();
    while done.len() < n {
        assert!(readable(engine.event_fd(queue).unwrap(), patience()), "{} of {n} completions came", done.len());
        let some = engine.poll(queue, 2).unwrap();
        assert!(!some.is_empty(), "the event is readable, but there is no completion");
        done.extend(some);
    }
    assert!(
        !readable(engine.event_fd(queue).unwrap(), Duration::ZERO),
        "there is no completion, but the event is readable"
    );
    done
}

fn got(done: &Completion) -> &[GetResult] {
    match &done.outcome {
        Outcome::Get(got) => got,
        other => panic!("a get was submitted: {other:?}"),
    }
}

fn kept(outcomes: &[PartOutcome]) -> bool {
    !outcomes.is_empty() && outcomes.iter().all(PartOutcome::is_kept)
}

/// Puts and gets blocks through queues with every transport, and compares their memory. A miss must change no memory.
#[tokio::test(flavor = "multi_thread")]
async fn completions_bring_every_byte_over_every_transport() {
    let node = Node::start(Options::default());
    for (prefix, wire) in [(1, Transport::Socket), (2, Transport::Port)] {
        let engine = open(node.endpoint(), |c| (c.client.transport, c.queues) = (TransportPreference::Only(wire), 2));
        ready(&engine);
        assert_eq!(engine.describe().unwrap().route.unwrap().transport, wire);
        let (keys, kv) = (payload::prefix(prefix, PREFIX as u64), Kv::new(2 * PREFIX + 1));
        let call = Call::of(RequestId::new(b"request").unwrap());
        let ticket = engine.submit_put(1, kv.put(&keys, 0), call.clone()).unwrap().unwrap();
        let done = completions(&engine, 1, 1);
        assert!(done[0].ticket == ticket && done[0].request_id == call.request_id && !done[0].cancelled);
        assert!(matches!(&done[0].outcome, Outcome::Put(outcomes) if outcomes.len() == PREFIX && kept(outcomes)));
        let queries = vec![LookupQuery::of(keys.clone()), LookupQuery::of(payload::prefix(99, 2))];
        assert!(engine.submit_lookup(1, queries, call.clone()).unwrap().is_some());
        let mut asked = keys.clone();
        asked.push(payload::key(99, 99));
        assert!(kv.submit_get(&engine, 0, &asked, PREFIX, call.clone()).is_some());
        match &completions(&engine, 1, 1)[0].outcome {
            Outcome::Lookup(found) => {
                let boundary = |n: usize| found[n].as_ref().unwrap().prefix_blocks as usize;
                assert_eq!((found.len(), boundary(0), boundary(1)), (2, PREFIX, 0));
            }
            other => panic!("a match was submitted: {other:?}"),
        }
        let done = completions(&engine, 0, 1);
        let got = got(&done[0]);
        assert!(got[..PREFIX].iter().all(|g| g.is_hit() && g.len == BYTES && !g.in_doubt), "{got:?}");
        assert!(!got[PREFIX].is_hit() && kv.read(2 * PREFIX).iter().all(|b| *b == 0), "a miss touches nothing");
        kv.holds(&keys, PREFIX);
        assert!(kv.get(&engine, &keys, PREFIX).iter().all(GetResult::is_hit));
        let said = engine.describe().unwrap();
        assert_eq!((said.counters.submitted, said.counters.completed, said.counters.lost), (3, 3, 0), "{said}");
        let registered = said.regions.iter().filter(|r| r.registered.is_some()).count();
        assert_eq!((said.regions.len(), registered), (1, usize::from(wire == Transport::Socket)), "{said}");
        let query = LookupQuery::of(keys.clone()).leased(patience());
        let lease = engine.lookup(query, &call).unwrap().lease.unwrap();
        assert!(engine.renew(lease.id, Some(patience()), &call).unwrap().is_some());
        assert_eq!(engine.touch(keys.clone(), &call).unwrap() as usize, PREFIX);
        engine.release(vec![lease.id], vec![]).unwrap();
    }
    leaks::nothing_is_held(&node.client().await).await;
}

/// The server is stopped, so that nothing ends: four calls are taken, the fifth is busy; then all four hit.
#[test]
fn a_queue_takes_what_it_may_while_the_server_says_nothing() {
    let node = Node::start(Options::default());
    let engine = open(node.endpoint(), |c| (c.max_in_flight, c.queues) = (4, 2));
    ready(&engine);
    let (keys, kv) = (payload::prefix(1, 4), Kv::new(16));
    assert!(kept(&engine.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    node.pause();
    let submit = |n: usize| kv.submit_get(&engine, 0, &keys[n % 4..][..1], 4 + n, Call::default());
    let tickets: Vec<_> = (0..8).map(submit).collect();
    assert!(tickets[..4].iter().all(Option::is_some) && tickets[4..].iter().all(Option::is_none), "{tickets:?}");
    let counters = engine.counters().unwrap();
    assert_eq!((counters.submitted, counters.completed, counters.busy_refused), (4, 0, 4));
    node.resume();
    for done in completions(&engine, 0, 4) {
        assert!(tickets.contains(&Some(done.ticket)) && got(&done)[0].is_hit(), "{done:?}");
    }
    kv.holds(&keys, 4);
    assert!(kv.read(8).iter().all(|b| *b == 0), "a busy queue does nothing");
    assert!(submit(4).is_some(), "there is room again");
    completions(&engine, 0, 1);
}

/// Cancels calls to a stopped server, by ticket and by request. All calls must end, and the server must write nothing when it
/// continues.
#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_call_ends_and_its_memory_belongs_to_the_caller() {
    let node = Node::start(Options::default());
    let engine = open(node.endpoint(), |_| {});
    ready(&engine);
    let (keys, kv) = (payload::prefix(1, PREFIX as u64), Kv::new(8 * PREFIX));
    assert!(kept(&engine.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    node.pause();
    let submit = |n: usize, request: &[u8]| {
        let call = Call::of(RequestId::new(request).unwrap());
        kv.submit_get(&engine, 0, &keys, n * PREFIX, call).unwrap()
    };
    let (a, b, c, d) = (submit(1, b"a"), submit(2, b"b"), submit(3, b"b"), submit(4, b"d"));
    let stored = payload::prefix(2, PREFIX as u64);
    let put = engine.submit_put(0, kv.put(&stored, 5 * PREFIX), Call::of(RequestId::new(b"b").unwrap())).unwrap();
    // Most of the calls reach the socket of the server.
    std::thread::sleep(Duration::from_millis(50));
    assert!(engine.cancel(a).unwrap());
    assert_eq!(engine.cancel_request(&RequestId::new(b"b").unwrap()).unwrap(), 3);
    let done = completions(&engine, 0, 4);
    for done in &done {
        assert!(done.cancelled && done.ticket != d, "{done:?}");
        match &done.outcome {
            Outcome::Put(outcomes) => {
                assert!(Some(done.ticket) == put && outcomes.len() == PREFIX && !kept(outcomes));
            }
            _ => {
                assert!([a, b, c].contains(&done.ticket));
                let misses = |g: &GetResult| g.reason == Some(MissReason::Cancelled) && !g.in_doubt;
                assert!(got(done).len() == PREFIX && got(done).iter().all(misses), "{done:?}");
            }
        }
    }
    // The memory belongs to the client again. Bytes that it writes now must stay, even if the server continues with the
    // calls.
    (PREFIX..4 * PREFIX).for_each(|n| kv.write(n, &[7; BYTES]));
    (5 * PREFIX..6 * PREFIX).for_each(|n| kv.write(n, &[8; BYTES]));
    node.resume();
    let done = completions(&engine, 0, 1);
    assert!(done[0].ticket == d && got(&done[0]).iter().all(GetResult::is_hit), "{done:?}");
    kv.holds(&keys, 4 * PREFIX);
    assert!(kv.get(&engine, &keys, 6 * PREFIX).iter().all(GetResult::is_hit));
    let client = node.client().await;
    leaks::nothing_is_held(&client).await;
    assert!((PREFIX..4 * PREFIX).all(|n| kv.read(n) == [7; BYTES]), "a cancelled call changed memory");
    for (n, got) in kv.get(&engine, &stored, 6 * PREFIX).iter().enumerate() {
        // The block has the bytes from before the cancellation, or it is a miss. It must not have those that the memory has
        // now.
        assert!(!got.is_hit() || kv.read(6 * PREFIX + n)[..] == payload::block(&stored[n], BYTES)[..], "block {n}");
    }
    assert!(!engine.cancel(a).unwrap() && engine.counters().unwrap().cancelled == 4);
}

/// Eight threads make all their calls while the server is stopped, and it continues only when they have ended.
#[test]
fn nobody_waits_for_a_server_that_is_stopped() {
    const THREADS: usize = 8;
    const LIVENESS: Duration = Duration::from_secs(1);
    // If one call of each round waited for the liveness timeout, a thread would need twice its time limit.
    const ROUNDS: u64 = 2 * WITHOUT_WAITING.as_secs() / LIVENESS.as_secs();
    let node = Node::start(Options::default());
    let engine = open(node.endpoint(), |c| (c.client.liveness_timeout, c.queues) = (LIVENESS, THREADS));
    ready(&engine);
    let (keys, kv) = (payload::prefix(1, PREFIX as u64), Kv::new((2 + THREADS) * PREFIX));
    repeat_until_served(&engine, || kept(&engine.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    node.pause();
    let began = Instant::now();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (engine, kv, keys, first) = (&engine, &kv, &keys, (2 + thread) * PREFIX);
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let found = engine.lookup(LookupQuery::of(keys.clone()), &Call::default()).unwrap();
                    assert_eq!(found.reason, Some(MissReason::Unreachable));
                    assert!(!kv.get(engine, keys, first).iter().any(GetResult::is_hit));
                    let submitted = kv.submit_get(engine, thread, keys, first, Call::default());
                    assert!(submitted.is_some(), "the completion comes from a poll");
                    assert!(!got(&engine.wait(thread, 1, patience()).unwrap()[0]).iter().any(GetResult::is_hit));
                    assert!(engine.poll(thread, 8).unwrap().is_empty());
                    assert!(
                        began.elapsed() < WITHOUT_WAITING,
                        "the calls wait for the server: only {round} rounds have ended"
                    );
                }
            });
        }
    });
    node.resume();
    repeat_until_served(&engine, || kv.get(&engine, &keys, PREFIX).iter().all(GetResult::is_hit));
    kv.holds(&keys, PREFIX);
}

/// The server is killed and started again, with its old folders and with empty ones. The same engine must get hits again:
/// for durable blocks in the first case, and for new blocks in the second.
#[test]
fn a_server_that_comes_back_is_found_whoever_it_is_now() {
    let mut node = Node::start(Options::default());
    let engine = open(socket(&node), |_| {});
    ready(&engine);
    let (keys, kv) = (payload::prefix(1, PREFIX as u64), Kv::new(2 * PREFIX));
    let durable = || Put { durability: Some(Durability::Durable), ..kv.put(&keys, 0) };
    assert!(kept(&engine.put(durable(), &Call::default()).unwrap()));
    for life in 1..=3 {
        node.kill();
        let began = Instant::now();
        for _ in 0..20 {
            assert!(!kv.get(&engine, &keys, PREFIX).iter().any(GetResult::is_hit));
            assert!(engine.put(kv.put(&keys, 0), &Call::default()).unwrap().iter().all(|o| !o.is_kept()));
        }
        // With a liveness timeout for each, the calls would take 400 s.
        assert!(began.elapsed() < WITHOUT_WAITING, "calls waited for a dead server");
        if life == 3 {
            // In the new server, the id of the namespace belongs to another one or to none.
            std::fs::remove_dir_all(node.data_dir()).unwrap();
            for name in leaks::names(node.dram_dir()) {
                std::fs::remove_dir_all(node.dram_dir().join(name)).unwrap();
            }
        }
        node.restart();
        ready(&engine);
        if life == 3 {
            assert!(!kv.get(&engine, &keys, PREFIX).iter().any(GetResult::is_hit), "the new server has no blocks");
            assert!(kept(&engine.put(durable(), &Call::default()).unwrap()));
        }
        let got = kv.get(&engine, &keys, PREFIX);
        assert!(got.iter().all(GetResult::is_hit), "life {life}: {got:?}\n{}", engine.describe().unwrap());
        kv.holds(&keys, PREFIX);
    }
    assert_eq!(engine.counters().unwrap().restarts, 3);
}

/// Switches each simulated fault on and off. While it is on, every call must miss. After it, calls must hit again.
#[test]
fn faults_are_played_and_end() {
    let node = Node::start(Options::default());
    let engine = open(node.endpoint(), |c| c.client.liveness_timeout = kvkeep_client::config::LIVENESS_TIMEOUT);
    ready(&engine);
    let (keys, kv) = (payload::prefix(1, PREFIX as u64), Kv::new(2 * PREFIX));
    repeat_until_served(&engine, || kept(&engine.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    for fault in [Fault::Refused, Fault::Silent, Fault::Miss] {
        engine.inject(fault).unwrap();
        for _ in 0..10 {
            assert!(!kv.get(&engine, &keys, PREFIX).iter().any(GetResult::is_hit), "{fault:?}");
            assert!(engine.lookup(LookupQuery::of(keys.clone()), &Call::default()).unwrap().reason.is_some());
        }
        engine.inject(Fault::None).unwrap();
        repeat_until_served(&engine, || kv.get(&engine, &keys, PREFIX).iter().all(GetResult::is_hit));
        kv.holds(&keys, PREFIX);
    }
}

/// The engine is opened and used before there is a server. Then the server starts.
#[test]
fn an_engine_may_be_there_before_its_server() {
    let mut node = Node::new(Options::default());
    let engine = open(socket(&node), |_| {});
    let (keys, kv) = (payload::prefix(1, PREFIX as u64), Kv::new(2 * PREFIX));
    assert!(!kv.get(&engine, &keys, PREFIX).iter().any(GetResult::is_hit));
    assert!(!engine.ready(Duration::from_millis(50)).unwrap());
    node.restart();
    ready(&engine);
    assert!(kept(&engine.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    assert!(kv.get(&engine, &keys, PREFIX).iter().all(GetResult::is_hit));
    kv.holds(&keys, PREFIX);
}

/// An engine with another layout or other weights must get an error with the reason. Its lookups must miss until it reports
/// the change of the weights.
#[test]
fn a_store_of_other_weights_is_not_read() {
    let node = Node::start(Options::default());
    let (keys, kv) = (payload::prefix(1, PREFIX as u64), Kv::new(2 * PREFIX));
    let first = open(node.endpoint(), |_| {});
    ready(&first);
    assert!(kept(&first.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    let other = open(node.endpoint(), |c| c.layout = layouts::plain(4096));
    assert!(other.ready(patience()).unwrap_err().to_string().contains("layout_mismatch"));
    let newer = open(node.endpoint(), |c| c.weights_id = "weights-2".into());
    assert!(newer.ready(patience()).unwrap_err().to_string().contains("stale_weights"));
    assert!(!kv.get(&newer, &keys, PREFIX).iter().any(GetResult::is_hit));
    assert!(!kept(&newer.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    assert!(newer.update_weights("weights-2", &Call::default()).unwrap());
    assert!(!kv.get(&newer, &keys, PREFIX).iter().any(GetResult::is_hit), "KV of the old weights");
    assert!(!kv.get(&first, &keys, PREFIX).iter().any(GetResult::is_hit), "the weights version has ended");
    assert!(kept(&newer.put(kv.put(&keys, 0), &Call::default()).unwrap()));
    assert!(kv.get(&newer, &keys, PREFIX).iter().all(GetResult::is_hit));
    assert!(!kept(&first.put(kv.put(&payload::prefix(2, 1), 0), &Call::default()).unwrap()));
}

/// Eight threads submit calls to four queues and poll them. Every call must have one completion, and every byte must be
/// right.
#[test]
fn eight_threads_submit_at_once() {
    const ROUNDS: usize = 30;
    let node = Node::start(Options::default());
    let engine = open(node.endpoint(), |c| (c.queues, c.max_in_flight) = (4, 64));
    ready(&engine);
    let seen = Mutex::new(std::collections::HashSet::new());
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let (engine, seen) = (&engine, &seen);
            scope.spawn(move || {
                let (keys, kv) = (payload::prefix(thread as u64, PREFIX as u64), Kv::new(2 * PREFIX));
                assert!(kept(&engine.put(kv.put(&keys, 0), &Call::default()).unwrap()));
                for _ in 0..ROUNDS {
                    let mine = kv.submit_get(engine, thread % 4, &keys, PREFIX, Call::default()).unwrap();
                    // Two threads share each queue, so one can receive the completion that the other waits for.
                    eventually_blocking("the completion comes", || {
                        for done in engine.wait(thread % 4, 4, Duration::from_millis(5)).unwrap() {
                            assert!(got(&done).iter().all(GetResult::is_hit), "{done:?}");
                            assert!(seen.lock().unwrap().insert(done.ticket), "two completions for one ticket");
                        }
                        seen.lock().unwrap().contains(&mine)
                    });
                    kv.holds(&keys, PREFIX);
                    (PREFIX..2 * PREFIX).for_each(|n| kv.write(n, &[0; BYTES]));
                }
            });
        }
    });
    assert_eq!(seen.into_inner().unwrap().len(), 8 * ROUNDS);
    let counters = engine.counters().unwrap();
    assert_eq!((counters.completed, counters.busy_refused, counters.lost), (8 * ROUNDS as u64, 0, 0));
}

/// A running `engine_fork`. Dropping it kills its process.
struct Forking {
    parent: std::process::Child,
    words: mpsc::Receiver<String>,
    child: Option<Pid>,
}

impl Forking {
    fn start(endpoint: &str) -> Self {
        let mut command = Command::new(kvkeep_tests::node::binary("engine_fork"));
        let mut parent = command.arg(endpoint).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = parent.stdout.take().unwrap();
        let (said, words) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = said.send(line);
            }
        });
        Self { parent, words, child: None }
    }

    /// Returns the next line. Both processes write lines.
    fn next(&mut self) -> String {
        let line = self.words.recv_timeout(patience()).expect("engine_fork must print the next line");
        if let Some(pid) = line.strip_prefix("child ok ") {
            self.child = Pid::from_raw(pid.parse().unwrap());
        }
        line
    }
}

impl Drop for Forking {
    fn drop(&mut self) {
        let _ = self.parent.kill();
        let _ = self.parent.wait();
        if let Some(child) = self.child {
            let _ = kill_process(child, Signal::KILL); // it has ended, unless the test failed
        }
    }
}

/// A program forks with an open engine, and both processes compare every byte. Then the parent is killed. Its lease must end
/// with its instance although the child continues. The child must keep its own lease, and must still get hits.
#[tokio::test]
async fn a_forked_child_begins_again_and_does_not_keep_its_parent_alive() {
    let node = Node::start(Options { limits: "instance_grace_ms = 300".into(), ..Options::default() });
    let client = node.client().await;
    for endpoint in [socket(&node), format!("http://{}", node.endpoint())] {
        let mut forking = Forking::start(&endpoint);
        let said = [forking.next(), forking.next()];
        assert!(said.iter().any(|s| s.starts_with("child ok")) && said.iter().any(|s| s.starts_with("parent ok")));
        let child = forking.child.unwrap();
        leaks::wait_for_stats(&client, "both processes have a lease", |s| s.leases == 2).await;
        let mut end = forking.parent.stdin.take().unwrap();
        forking.parent.kill().unwrap();
        forking.parent.wait().unwrap();
        leaks::wait_for_stats(&client, "the lease of the parent must end with its instance", |s| s.leases == 1).await;
        test_kill_process(child).expect("the child must continue");
        end.write_all(b"go on").unwrap();
        drop(end);
        assert_eq!(forking.next(), "child done");
        leaks::nothing_is_held(&client).await;
        forking.child = None;
    }
}
