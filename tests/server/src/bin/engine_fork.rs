//! A program that forks with an open engine, as Python does: from one of its threads, while other threads use the engine.
//! `tests/node/engine.rs` starts it, reads the output of both processes, and kills the parent.
//!
//! ```text
//! engine_fork ENDPOINT
//! parent: store prefix 1, lease it ─ fork ─> read and compare ─> "parent ok PID" ─> wait to be killed
//! child:                               └──> store, lease, read and compare ─> "child ok PID" ─> wait for the end of stdin
//!                                           ─> read and compare ─> "child done"
//! ```
//! A wrong result is a panic. The test notices it because the expected output does not come.

use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::engine::{Engine, EngineConfig, Outcome};
use kvkeep_client::{Call, ClientConfig, Geometry, GetItem, LookupQuery, Put, PutBlock, Region};
use kvkeep_core::RequestId;
use kvkeep_tests::{layouts, payload};
use kvkeep_waiting::{eventually_blocking, patience};

const BYTES: usize = 64 << 10;
/// Number of blocks in a prefix.
const PREFIX: usize = 8;
/// Number of threads that use the engine during the fork.
const THREADS: usize = 3;

/// Memory for the blocks of both processes. Each process uses its own half.
struct Memory {
    region: Region,
    geometry: Geometry,
}

impl Memory {
    fn new() -> Self {
        let blocks = 4 * PREFIX;
        let region = Region::new(blocks * BYTES).unwrap();
        // SAFETY: `put` and `got` use each block in one call at a time, and the two processes use different blocks.
        let geometry = unsafe { Geometry::new([(region.slice(0, BYTES), BYTES as u64)], blocks as u32).unwrap() };
        Self { region, geometry }
    }

    /// Stores a prefix from the blocks from `first` on.
    fn put(&self, engine: &Engine, prefix: u64, first: usize) {
        let keys = keys(prefix);
        for (n, key) in keys.iter().enumerate() {
            self.region.write((first + n) * BYTES, &payload::block(key, BYTES));
        }
        let place = |n| self.geometry.slice((first + n) as u32).unwrap();
        let blocks = keys.into_iter().enumerate().map(|(n, key)| PutBlock::of(key, place(n))).collect();
        let outcomes = engine.put(Put { blocks, ..Put::default() }, &call(b"put")).unwrap();
        assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    }

    /// Reads a prefix into the blocks from `first` on with a queue, and compares every byte.
    fn got(&self, engine: &Engine, prefix: u64, first: usize) {
        (first..first + PREFIX).for_each(|n| self.region.write(n * BYTES, &[0; BYTES]));
        let items = keys(prefix).into_iter().map(GetItem::of).collect();
        let places = self.geometry.slices(&(first as u32..(first + PREFIX) as u32).collect::<Vec<_>>()).unwrap();
        let ticket = engine.submit_get(0, items, places, None, call(b"get")).unwrap().unwrap();
        let done = engine.wait(0, 8, patience()).unwrap();
        assert!(done.len() == 1 && done[0].ticket == ticket, "{done:?}");
        let Outcome::Get(got) = &done[0].outcome else { panic!("a get was submitted") };
        assert!(got.iter().all(|g| g.is_hit()), "{got:?}");
        for (n, key) in keys(prefix).iter().enumerate() {
            let mut bytes = vec![0; BYTES];
            self.region.read((first + n) * BYTES, &mut bytes);
            assert!(bytes[..] == payload::block(key, BYTES)[..], "block {n} of prefix {prefix}");
        }
    }
}

fn keys(prefix: u64) -> Vec<Bytes> {
    payload::prefix(prefix, PREFIX as u64)
}

fn call(request: &[u8]) -> Call {
    Call::of(RequestId::new(request).unwrap()).within(patience())
}

/// Takes a lease on a prefix that lasts longer than the test.
fn lease(engine: &Engine, prefix: u64) {
    let query = LookupQuery::of(keys(prefix)).leased(Duration::from_secs(300));
    let found = engine.lookup(query, &call(b"lease")).unwrap();
    assert!(found.lease.is_some() && found.prefix_blocks as usize == PREFIX, "{found:?}");
}

/// Prints a line with one system call. In a child, the lock of the standard output can belong to a thread that does not
/// exist there.
fn say(words: &str) {
    let line = format!("{words}\n");
    assert_eq!(rustix::io::write(rustix::stdio::stdout(), line.as_bytes()).unwrap(), line.len());
}

fn child(engine: &Engine, memory: &Memory, parents: &Parents) {
    assert!(engine.ready(patience()).unwrap(), "{:?}", engine.describe());
    assert_ne!(engine.instance().unwrap(), parents.instance);
    assert_ne!(engine.event_fd(0).unwrap().as_raw_fd(), parents.event_fd);
    assert!(engine.cancel(parents.ticket).is_err(), "a ticket of the parent");
    assert!(engine.poll(0, 8).unwrap().is_empty(), "completions of the parent");
    memory.got(engine, 1, 2 * PREFIX);
    memory.put(engine, 2, 3 * PREFIX);
    lease(engine, 2);
    let counters = engine.counters().unwrap();
    assert_eq!((counters.forks, counters.submitted, counters.lost), (1, 1, 0));
    say(&format!("child ok {}", std::process::id()));
    let mut end = std::fs::File::from(rustix::io::dup(rustix::stdio::stdin()).unwrap());
    while end.read(&mut [0; 64]).unwrap() > 0 {}
    memory.got(engine, 1, 2 * PREFIX);
    memory.got(engine, 2, 2 * PREFIX);
    say("child done");
}

struct Parents {
    instance: kvkeep_core::InstanceId,
    event_fd: i32,
    ticket: kvkeep_client::engine::Ticket,
}

fn main() {
    let endpoint = std::env::args().nth(1).expect("engine_fork ENDPOINT");
    let mut config = EngineConfig::new("fork", layouts::plain(BYTES as u64), "weights");
    config.client = ClientConfig::to(endpoint);
    // A slow reply of a busy machine must not count as a lost server.
    config.client.liveness_timeout = kvkeep_tests::node::liveness_timeout();
    let engine = Engine::open(config).unwrap();
    let memory = Memory::new();
    assert!(engine.ready(patience()).unwrap(), "{:?}", engine.describe());
    memory.put(&engine, 1, 0);
    memory.got(&engine, 1, PREFIX);
    lease(&engine, 1);
    let ticket = engine.submit_lookup(0, vec![LookupQuery::of(keys(1))], call(b"match")).unwrap().unwrap();
    let parents =
        Parents { instance: engine.instance().unwrap(), event_fd: engine.event_fd(0).unwrap().as_raw_fd(), ticket };
    let (stop, calls) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let found = engine.lookup(LookupQuery::of(keys(1)), &call(b"")).unwrap();
                    assert_eq!(found.prefix_blocks as usize, PREFIX);
                    calls.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        eventually_blocking("the threads make calls", || calls.load(Ordering::Relaxed) >= 100);
        // SAFETY: the child has only this thread. It uses the engine, which supports this, memory from malloc, which glibc
        // makes usable in children, and system calls. It takes no lock that another thread of the parent can hold, and ends
        // without running code of the parent.
        match unsafe { libc::fork() } {
            -1 => panic!("fork: {}", std::io::Error::last_os_error()),
            0 => {
                let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| child(&engine, &memory, &parents)));
                // SAFETY: this ends the process at once, without running destructors that belong to the parent.
                unsafe { libc::_exit(if ran.is_ok() { 0 } else { 1 }) }
            }
            _ => {}
        }
        // The completion of the call during the fork arrives in this process only.
        let done = engine.wait(0, 8, patience()).unwrap();
        assert!(done.len() == 1 && done[0].ticket == parents.ticket, "{done:?}");
        memory.got(&engine, 1, PREFIX);
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(engine.counters().unwrap().forks, 0);
    say(&format!("parent ok {}", std::process::id()));
    loop {
        std::thread::park();
    }
}
