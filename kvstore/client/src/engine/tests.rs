//! Tests of an engine without a server, with a silent one, and with simulated faults. The tests of the node use a real
//! server.

use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_core::{Group, KvLayout, LeaseId, MissReason, PartStatus, RequestId, Rule, SizeRule, Topology};

use super::*;
use crate::{ClientConfig, ErrorKind, GetItem, LookupQuery, MemorySlice, PartOutcome, Put, PutBlock, Region};

pub(super) const BYTES: usize = 4096;
/// Time after which a thread counts as hanging. `timing_tests` checks the exact times.
const HANGS: Duration = Duration::from_secs(20);

fn layout() -> KvLayout {
    let size = SizeRule::Exact(BYTES as u64);
    KvLayout {
        model: "m".into(),
        dtype: "bf16".into(),
        memory_layout: "l".into(),
        hash_algorithm: "h".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: false, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group { rule: Rule::All, tokens_per_part: 16, ranks: 1, replicated: false, size }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

pub(super) fn config(endpoint: &str, change: impl FnOnce(&mut EngineConfig)) -> EngineConfig {
    let mut config = EngineConfig::new("test", layout(), "weights");
    config.client = ClientConfig::to(endpoint);
    change(&mut config);
    config
}

/// Returns an endpoint without a server.
fn nowhere() -> String {
    format!("unix:/nonexistent/kvkeep-{}.sock", rand::random::<u32>())
}

/// A socket that accepts connections and never answers, like that of a stopped server.
struct Silent {
    path: PathBuf,
    _listener: UnixListener,
}

impl Silent {
    fn new() -> Self {
        let path = std::env::temp_dir().join(format!("kvkeep-engine-{}.sock", rand::random::<u32>()));
        Self { _listener: UnixListener::bind(&path).unwrap(), path }
    }

    fn endpoint(&self) -> String {
        format!("unix:{}", self.path.display())
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

pub(super) fn keys(n: usize) -> Vec<Bytes> {
    (0..n).map(|i| Bytes::from(format!("key {i}"))).collect()
}

pub(super) fn items(n: usize) -> Vec<GetItem> {
    keys(n).into_iter().map(GetItem::of).collect()
}

pub(super) fn buffers(n: usize) -> Vec<MemorySlice> {
    let region = Region::new(n * BYTES).unwrap();
    // SAFETY: each slice is given to one call.
    (0..n).map(|i| unsafe { region.slice(i * BYTES, BYTES) }).collect()
}

pub(super) fn put(n: usize) -> Put<MemorySlice> {
    let blocks = keys(n).into_iter().zip(buffers(n)).map(|(key, buffer)| PutBlock::of(key, buffer)).collect();
    Put { blocks, ..Put::default() }
}

fn call(id: &[u8]) -> Call {
    Call::of(RequestId::new(id).unwrap()).within(Duration::from_secs(30))
}

fn all(engine: &Engine, queue: usize, n: usize) -> Vec<Completion> {
    let mut done = Vec::new();
    while done.len() < n {
        let some = engine.wait(queue, 64, kvkeep_waiting::patience()).unwrap();
        assert!(!some.is_empty(), "{} of {n} came", done.len());
        done.extend(some);
    }
    done
}

/// Each change of a valid configuration is refused.
#[test]
fn only_a_wrong_configuration_does_not_open() {
    assert!(Engine::open(config(&nowhere(), |_| {})).is_ok());
    let wrong: [fn(&mut EngineConfig); 7] = [
        |c| c.queues = 0,
        |c| c.queues = MAX_QUEUES + 1,
        |c| c.max_in_flight = 0,
        |c| c.max_in_flight = MAX_IN_FLIGHT + 1,
        |c| c.namespace.clear(),
        |c| c.layout.groups.clear(),
        |c| c.client.endpoint = "ftp://host".into(),
    ];
    for change in wrong {
        assert!(matches!(Engine::open(config(&nowhere(), change)).unwrap_err().kind(), ErrorKind::Refused(_)));
    }
}

/// Calls each method and checks its result, the counters and the description.
#[test]
fn a_server_that_is_down_is_misses_for_every_verb() {
    let engine = Engine::open(config(&nowhere(), |c| c.queues = 2)).unwrap();
    assert!(!engine.ready(Duration::from_millis(100)).unwrap());
    let call = call(b"r");
    let found = engine.lookup(LookupQuery { statuses: true, ..LookupQuery::of(keys(3)) }, &call).unwrap();
    assert_eq!((found.prefix_blocks, found.reason), (0, Some(MissReason::Unreachable)));
    assert_eq!(found.statuses, [PartStatus::Miss; 3]);
    assert_eq!(engine.lookup_many(vec![LookupQuery::of(keys(1)); 3], &call).unwrap().len(), 3);
    assert_eq!(engine.lease(keys(2), None, &call).unwrap(), (None, vec![PartStatus::Miss; 2]));
    assert_eq!(engine.renew(LeaseId(1), None, &call).unwrap(), None);
    assert_eq!(engine.touch(keys(2), &call).unwrap(), 0);
    engine.release(vec![LeaseId(1)], vec![]).unwrap();
    let got = engine.get(items(3), buffers(3), None, &call).unwrap();
    assert!(got.len() == 3 && got.iter().all(|g| !g.is_hit() && !g.in_doubt), "{got:?}");
    let outcomes = engine.put(put(2), &call).unwrap();
    assert!(matches!(&outcomes[..], [PartOutcome::Refused(_), PartOutcome::Refused(_)]), "{outcomes:?}");
    assert!(!engine.update_weights("others", &call).unwrap());
    assert!(engine.settle(Duration::from_secs(1)).unwrap());
    assert!(!engine.register(&Region::new(4096).unwrap(), Duration::from_millis(50)).unwrap());
    // Calls on sessions fail. `timing_tests` checks the reason, which a busy I/O thread may deliver too late.
    let brief = call.clone().within(Duration::from_millis(200));
    let error =
        engine.with_namespace(&brief, |ns, call| async move { ns.sessions().get("s", &call).await }).unwrap_err();
    assert!(error.is_unreachable(), "{error}");
    assert!(engine.submit_get(0, items(3), buffers(3), None, call.clone()).unwrap().is_some());
    assert!(engine.submit_put(1, put(2), call.clone()).unwrap().is_some());
    assert!(engine.submit_lookup(1, vec![LookupQuery::of(keys(2)); 2], call).unwrap().is_some());
    assert!(matches!(&all(&engine, 0, 1)[0].outcome, Outcome::Get(got) if got.len() == 3 && !got[0].is_hit()));
    for done in all(&engine, 1, 2) {
        match done.outcome {
            Outcome::Put(outcomes) => assert!(outcomes.len() == 2 && !outcomes[0].is_kept()),
            Outcome::Lookup(found) => assert!(found.len() == 2 && found[0].as_ref().unwrap().prefix_blocks == 0),
            other => panic!("{other:?}"),
        }
    }
    let said = engine.describe().unwrap();
    assert_eq!(said.status, "lost");
    assert!(said.why.as_ref().unwrap().contains("Unix socket"), "{said}");
    let c = said.counters;
    assert_eq!((c.submitted, c.completed, c.busy_refused, c.cancelled, c.forks), (3, 3, 0, 0, 0));
    assert!(c.lost >= 10, "{said}");
}

/// Invalid arguments are refused without a server.
#[test]
fn wrong_arguments_are_errors() {
    let engine = Engine::open(config(&nowhere(), |_| {})).unwrap();
    assert!(engine.get(items(3), buffers(2), None, &call(b"")).is_err());
    assert!(engine.submit_get(0, items(3), buffers(2), None, call(b"")).is_err());
    assert!(engine.submit_put(1, put(1), call(b"")).is_err());
    assert!(engine.poll(1, 1).is_err() && engine.event_fd(1).is_err());
    for bits in [0, 1, u64::MAX] {
        assert!(engine.cancel(Ticket::from_bits(bits)).unwrap_err().to_string().contains("no such ticket"));
    }
}

/// A queue accepts four of six calls to a silent server. After they are polled, it accepts four more.
#[test]
fn a_queue_takes_as_many_calls_as_it_may_and_no_more() {
    let silent = Silent::new();
    let engine = Engine::open(config(&silent.endpoint(), |c| {
        (c.max_in_flight, c.queues) = (4, 2);
        c.client.liveness_timeout = Duration::from_secs(3);
    }))
    .unwrap();
    for _ in 0..2 {
        let taken: Vec<_> =
            (0..6).map(|_| engine.submit_get(0, items(1), buffers(1), None, call(b"")).unwrap()).collect();
        assert!(taken[..4].iter().all(Option::is_some) && taken[4..].iter().all(Option::is_none), "{taken:?}");
        assert!(engine.submit_get(1, items(1), buffers(1), None, call(b"")).unwrap().is_some(), "another queue");
        let tickets: Vec<_> = all(&engine, 0, 4).iter().map(|done| Some(done.ticket)).collect();
        assert!(taken[..4].iter().all(|t| tickets.contains(t)));
        assert_eq!(all(&engine, 1, 1).len(), 1);
    }
    let c = engine.counters().unwrap();
    assert_eq!((c.submitted, c.completed, c.busy_refused), (10, 10, 4));
}

/// Two requests have calls to a silent server. The cancelled ones end long before the liveness timeout.
#[test]
fn a_call_that_is_taken_back_has_its_completion_at_once() {
    let silent = Silent::new();
    let engine =
        Engine::open(config(&silent.endpoint(), |c| c.client.liveness_timeout = Duration::from_secs(600))).unwrap();
    let began = Instant::now();
    let get = |id: &[u8]| engine.submit_get(0, items(2), buffers(2), None, call(id)).unwrap().unwrap();
    let tickets: Vec<_> = (0..4).map(|_| get(b"one")).collect();
    let other = get(b"two");
    assert!(engine.submit_put(0, put(2), call(b"one")).unwrap().is_some());
    assert!(engine.submit_lookup(0, vec![LookupQuery::of(keys(2))], call(b"one")).unwrap().is_some());
    assert!(engine.cancel(tickets[0]).unwrap());
    assert!(!engine.cancel(tickets[0]).unwrap(), "it has been taken back already");
    assert_eq!(engine.cancel_request(&RequestId::new(b"one").unwrap()).unwrap(), 5);
    for done in all(&engine, 0, 6) {
        assert!(done.cancelled && done.request_id.as_bytes() == b"one" && done.ticket != other, "{done:?}");
        match done.outcome {
            Outcome::Get(got) => {
                assert_eq!(got.len(), 2);
                assert!(got.iter().all(|g| g.reason == Some(MissReason::Cancelled) && !g.in_doubt), "{got:?}");
            }
            Outcome::Put(outcomes) => {
                assert!(
                    outcomes.iter().all(|o| matches!(o, PartOutcome::Refused(e) if e.kind() == ErrorKind::Cancelled))
                );
            }
            Outcome::Lookup(found) => assert_eq!(found[0].as_ref().unwrap().reason, Some(MissReason::Cancelled)),
            Outcome::Invalid(e) => panic!("{e}"),
        }
    }
    assert!(!engine.cancel(tickets[1]).unwrap(), "it has ended");
    assert!(engine.poll(0, 8).unwrap().is_empty());
    assert_eq!(engine.counters().unwrap().cancelled, 6);
    // The end of the engine cancels the last call, and does not wait for it.
    drop(engine);
    assert!(began.elapsed() < HANGS, "{:?}", began.elapsed());
}

/// The deadline ends a waiting call and a submitted one, long before the liveness timeout.
#[test]
fn a_deadline_is_kept() {
    let silent = Silent::new();
    let engine =
        Engine::open(config(&silent.endpoint(), |c| c.client.liveness_timeout = Duration::from_secs(600))).unwrap();
    let brief = call(b"").within(Duration::from_millis(50));
    let began = Instant::now();
    assert!(engine.submit_get(0, items(1), buffers(1), None, brief.clone()).unwrap().is_some());
    let found = engine.lookup(LookupQuery::of(keys(1)), &brief).unwrap();
    assert_eq!(found.reason, Some(MissReason::Late));
    let got = engine.get(items(1), buffers(1), None, &brief).unwrap();
    assert_eq!(got[0].reason, Some(MissReason::Late));
    let Outcome::Get(got) = &all(&engine, 0, 1)[0].outcome else { panic!("a get was submitted") };
    assert_eq!(got[0].reason, Some(MissReason::Late));
    assert!(began.elapsed() < HANGS, "{:?}", began.elapsed());
}

/// Engines are dropped before their first call, within a runtime, and with running calls. None of them takes long.
#[test]
fn an_engine_ends_whatever_it_was_doing() {
    let silent = Silent::new();
    let open =
        || Engine::open(config(&silent.endpoint(), |c| c.client.liveness_timeout = Duration::from_secs(600))).unwrap();
    let began = Instant::now();
    drop(open());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        drop(open());
        let engine = open();
        assert!(engine.submit_get(0, items(1), buffers(1), None, call(b"")).unwrap().is_some());
        assert!(engine.lookup(LookupQuery::of(keys(1)), &call(b"").within(Duration::from_millis(1))).is_ok());
    });
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
}

/// The state of an engine in a forked child. The tests of the node make a real fork in a separate process.
#[test]
fn what_was_inherited_is_not_used() {
    let engine = Engine::open(config(&nowhere(), |_| {})).unwrap();
    let state = engine.state().unwrap();
    assert_eq!(state.generation, 0);
    let child = ProcessState::new(&engine.config, false, Some(state)).unwrap();
    assert_eq!(child.generation, 1);
    assert_ne!(child.io.client.config().instance, state.io.client.config().instance);
    use std::os::fd::AsRawFd as _;
    assert_ne!(child.queues[0].event().as_raw_fd(), state.queues[0].event().as_raw_fd());
}
