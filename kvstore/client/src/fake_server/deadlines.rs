//! Every call ends at its deadline, however many requests it takes and whatever it waits for. The times are simulated.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use kvkeep_core::{MissReason, Tier};

use super::simulation::Simulation;
use super::support::{Fake, Fault, content, key};
use crate::sessions::{Append, Conversation, ListSessions, OpenSession, Restore, SaveOptions};
use crate::{
    Call, ClientConfig, ErrorKind, GetItem, GetResult, LookupQuery, Namespace, PartOutcome, Put, PutBlock, Region,
    Result, Sessions, Watch,
};

const DEADLINE: Duration = Duration::from_millis(100);
/// The time for noticing the deadline.
const TURNS: Duration = Duration::from_millis(5);
/// The fake server needs ten requests or more for this many blocks.
const BLOCKS: usize = 40;

/// The name of a call, and whether it ends as `late`.
type Case<'a> = (&'static str, LocalBoxFuture<'a, bool>);

/// A server with blocks and sessions, and the arguments for calls to it.
struct Stocked {
    ns: Namespace,
    sessions: Sessions,
    call: Call,
    keys: Vec<Bytes>,
    items: Vec<GetItem>,
    queries: Vec<LookupQuery>,
    append: Append,
    region: Region,
}

fn put_of(blocks: std::ops::Range<usize>) -> Put {
    Put { blocks: blocks.map(|i| PutBlock::of(key(i), content(i, 100))).collect(), ..Put::default() }
}

fn is_late<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::Late)
}

fn got_late(result: Result<Vec<GetResult>>) -> bool {
    result.as_ref().is_ok_and(|parts| parts[BLOCKS - 1].reason == Some(MissReason::Late)) || is_late(result)
}

fn stored_late(result: Result<Vec<PartOutcome>>) -> bool {
    match result.as_ref().map(|outcomes| outcomes.last()) {
        Ok(Some(PartOutcome::Refused(error))) => error.kind() == ErrorKind::Late,
        _ => is_late(result),
    }
}

/// Lists calls that fail when they are late.
macro_rules! cases {
    ($($call:expr),+ $(,)?) => {
        vec![$((stringify!($call), async { is_late($call.await) }.boxed_local())),+]
    };
}

impl Stocked {
    fn start(change: impl FnOnce(&mut ClientConfig)) -> (Simulation, Self) {
        let mut simulation = Simulation::without_server();
        simulation.start_server();
        let endpoint = simulation.endpoint();
        let (stocked, _) = simulation.run(async { Self::fill(Fake::client(&endpoint, change).await.1).await });
        (simulation, stocked)
    }

    async fn fill(ns: Namespace) -> Self {
        let call = Call::default();
        let sessions = ns.sessions();
        let keys = Vec::from_iter((0..BLOCKS).map(key));
        let append = Append { keys: keys.clone(), token_ids: (0..16 * BLOCKS as u32).collect(), ..Append::default() };
        ns.put(&put_of(0..BLOCKS), &call).await.unwrap();
        for id in ["chat", "empty", "a", "b", "c", "d"] {
            sessions.open(id, &OpenSession::default(), &call).await.unwrap();
        }
        sessions.append("chat", &append, &call).await.unwrap();
        let items = keys.iter().cloned().map(GetItem::of).collect();
        let queries = keys.iter().map(|key| LookupQuery::of(vec![key.clone()])).collect();
        let region = Region::new(4096 * BLOCKS).unwrap();
        Self { ns, sessions, call: call.within(DEADLINE), keys, items, queries, append, region }
    }

    fn block_calls_of_several_requests(&self) -> Vec<Case<'_>> {
        let Self { ns, call, keys, items, queries, region, .. } = self;
        let into_region = async {
            // SAFETY: the slices do not overlap, and nothing else uses the region.
            let slices = Vec::from_iter((0..BLOCKS).map(|n| unsafe { region.slice(4096 * n, 4096) }));
            got_late(ns.get_into_region(items, &slices, None, call).await)
        };
        let mut cases = cases![ns.lookup_many(queries, call), ns.lease(keys, None, call), ns.touch(keys, call)];
        cases.push(("get", async { got_late(ns.get(items, None, call).await) }.boxed_local()));
        cases.push(("get_into_region", into_region.boxed_local()));
        cases.push(("put", async { stored_late(ns.put(&put_of(BLOCKS..2 * BLOCKS), call).await) }.boxed_local()));
        cases
    }

    fn block_calls_of_one_request(&self) -> Vec<Case<'_>> {
        let Self { ns, call, queries, .. } = self;
        cases![ns.lookup(&queries[0], call), ns.lookup_mapped(&queries[0], call), ns.release(&[], &[], call)]
    }

    fn control_calls_of_several_requests(&self) -> Vec<Case<'_>> {
        let Self { ns, sessions, call, keys, append, .. } = self;
        cases![
            ns.prefetch(keys, Tier::Dram, call),
            ns.remove(keys, call),
            ns.list(&Bytes::new(), BLOCKS, call),
            sessions.list(&ListSessions::default(), 100, call),
            sessions.list_active(&ListSessions::default(), 100, call),
            sessions.manifest_all("chat", call),
            sessions.tokens_all("chat", call),
            sessions.append("empty", append, call),
            sessions.save(
                "new",
                &Conversation::new(append.token_ids.clone(), keys.clone(), 16),
                &SaveOptions::default(),
                call
            ),
        ]
    }

    fn control_calls_of_one_request(&self) -> Vec<Case<'_>> {
        let Self { ns, sessions, call, keys, .. } = self;
        cases![
            ns.note("note", None, call),
            ns.explain(&keys[0], call),
            ns.update_weights("other", call),
            ns.client().stats(call),
            ns.client().watch_events(&Watch::default(), call),
            ns.client().admin().status(call),
            ns.client().admin().fsck(false, call),
            ns.client().admin().archived_sessions(call),
            sessions.open("chat", &OpenSession::default(), call),
            sessions.get("chat", call),
            sessions.branches("chat", call),
            sessions.restore("chat", &Restore::default(), call),
            sessions.fork("chat", "fork", None, call),
            sessions.truncate("a", 0, false, call),
            sessions.pin("a", Tier::Dram, call),
            sessions.close("a", call),
            sessions.delete("a", call),
        ]
    }

    /// Waits until the circuit breaker has closed after a late call.
    fn recover(&self, simulation: &Simulation) {
        simulation.wait(Duration::from_secs(1));
        simulation.run(self.ns.lookup(&self.queries[0], &Call::default())).0.unwrap();
    }
}

/// Returns a description of a call that does not end as `late` at its deadline.
fn fault_of(name: &str, (is_late, took): (bool, Duration)) -> Option<String> {
    (!is_late || took > DEADLINE + TURNS).then(|| format!("{name}: late is {is_late} after {took:?}"))
}

#[test]
fn a_deadline_covers_all_requests_of_a_call_behind_a_slow_link() {
    let (simulation, stocked) = Stocked::start(|_| ());
    let mut faults = Vec::new();
    for (name, call) in
        stocked.block_calls_of_several_requests().into_iter().chain(stocked.control_calls_of_several_requests())
    {
        simulation.fake.state.lock().delay = DEADLINE * 6 / 10;
        faults.extend(fault_of(name, simulation.run(call)));
        simulation.fake.state.lock().delay = Duration::ZERO;
        stocked.recover(&simulation);
    }
    assert_eq!(faults, [""; 0]);
}

#[test]
fn every_call_to_a_stopped_server_is_late_at_its_deadline_even_if_it_must_connect() {
    for must_connect in [false, true] {
        let (mut simulation, stocked) = Stocked::start(|_| ());
        let cases = [
            stocked.block_calls_of_several_requests(),
            stocked.block_calls_of_one_request(),
            stocked.control_calls_of_several_requests(),
            stocked.control_calls_of_one_request(),
        ];
        let mut faults = Vec::new();
        for (name, call) in cases.into_iter().flatten() {
            simulation.is_stopped = true;
            if must_connect {
                stocked.ns.client.shared.pool.drop_idle();
            }
            faults.extend(fault_of(name, simulation.run(call)));
            simulation.is_stopped = false;
            stocked.recover(&simulation);
        }
        assert_eq!(faults, [""; 0], "must connect: {must_connect}");
    }
}

#[test]
fn a_call_that_waits_for_a_free_connection_is_late_at_its_own_deadline() {
    let (simulation, stocked) = Stocked::start(|config| config.block_connections = 1);
    let mut faults = Vec::new();
    for (name, call) in
        stocked.block_calls_of_several_requests().into_iter().chain(stocked.block_calls_of_one_request())
    {
        simulation.fake.fault("lookup", Fault::Stall);
        let patient = Call::default().within(10 * DEADLINE);
        let mut occupying = Box::pin(stocked.ns.lookup(&stocked.queries[0], &patient));
        simulation.run(async { tokio::time::timeout(TURNS, &mut occupying).await }).0.unwrap_err();
        let waiting = async {
            tokio::select! {
                is_late = call => is_late,
                _ = occupying => false,
            }
        };
        faults.extend(fault_of(name, simulation.run(waiting)));
        stocked.recover(&simulation);
    }
    assert_eq!(faults, [""; 0]);
}

#[test]
fn a_restore_whose_server_falls_silent_ends_at_its_deadline_with_no_usable_block() {
    let (simulation, stocked) = Stocked::start(|_| ());
    simulation.fake.state.lock().stalls_restores = true;
    let restoring =
        async { stocked.sessions.restore("chat", &Restore::default(), &stocked.call).await?.finish().await };
    let (restored, took) = simulation.run(restoring);
    let restored = restored.unwrap();
    assert_eq!(fault_of("restore", (restored.late, took)), None);
    assert_eq!((restored.progress.blocks, restored.usable_blocks, restored.is_whole()), (1, 0, false));
}

#[test]
fn without_a_deadline_each_page_of_a_long_read_has_the_default() {
    let (simulation, stocked) = Stocked::start(|config| config.deadline = DEADLINE);
    simulation.fake.state.lock().delay = DEADLINE / 2;
    let (tokens, _) = simulation.run(stocked.sessions.tokens_all("chat", &Call::default()));
    assert_eq!(tokens.unwrap().ids, stocked.append.token_ids);
}
