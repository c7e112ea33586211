//! The times that `docs/getting-started/embedding.md` states for an unreachable server, with default settings and a simulated clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvkeep_core::{Handle, NamespaceId, RequestId, WeightsVersion};

use super::active_call::answer;
use super::io::{GRACE, Io};
use super::queue::{DeadlineKind, Outcome, PendingCall, Request, Ticket};
use super::tests::{BYTES, buffers, config, items, keys, put};
use crate::fake_server::simulation::Simulation;
use crate::fake_server::support::content;
use crate::{Call, Client, ErrorKind, Fault, LookupQuery};

const MISS_WITHIN: Duration = Duration::from_millis(100);
const BACK_WITHIN: Duration = Duration::from_secs(2);
/// The turns of the simulation that a call needs besides its waits.
const TURNS: Duration = Duration::from_millis(10);
/// Time between two calls.
const PACE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    AsyncClient,
    Engine,
}

#[derive(Clone, Copy, Debug)]
enum Method {
    Lookup,
    Get,
    Put,
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Stopped,
    Killed,
    NotStarted,
    SilentFromTheStart,
    Injected(Fault),
}

const METHODS: [Method; 3] = [Method::Lookup, Method::Get, Method::Put];
const OUTAGES: [Outage; 7] = [
    Outage::Stopped,
    Outage::Killed,
    Outage::NotStarted,
    Outage::SilentFromTheStart,
    Outage::Injected(Fault::Refused),
    Outage::Injected(Fault::Silent),
    Outage::Injected(Fault::Miss),
];

/// A caller that uses one method, and a server that has its block.
struct Case {
    caller: Caller,
    method: Method,
    outage: Outage,
    io: Io,
    simulation: Simulation,
}

/// Yields each combination at the start of its outage.
fn cases(outages: &[Outage]) -> impl Iterator<Item = Case> {
    let callers = outages.iter().flat_map(|&outage| [(Caller::AsyncClient, outage), (Caller::Engine, outage)]);
    callers.flat_map(|(caller, outage)| METHODS.into_iter().map(move |method| Case::new(caller, method, outage)))
}

fn pending() -> Arc<PendingCall> {
    PendingCall::new(Ticket::from_bits(0), RequestId::default())
}

fn is_hit(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Lookup(found) => found[0].as_ref().unwrap().prefix_blocks == 1,
        Outcome::Get(got) => got[0].is_hit(),
        Outcome::Put(outcomes) => outcomes[0].is_kept(),
        Outcome::Invalid(error) => panic!("{error}"),
    }
}

impl Case {
    fn new(caller: Caller, method: Method, outage: Outage) -> Self {
        println!("{caller:?}, {method:?}, {outage:?}");
        let simulation = Simulation::without_server();
        simulation.fake.state.lock().blocks.insert((keys(1).remove(0), 0, 0), content(0, BYTES));
        let config = Arc::new(config(&simulation.endpoint(), |_| {}));
        let (io, _) = simulation.run(async { Io::new(Client::lazy(config.client.clone()).unwrap(), config) });
        let mut case = Self { caller, method, outage, io, simulation };
        match outage {
            Outage::NotStarted => {}
            Outage::SilentFromTheStart => case.simulation.start_server(),
            _ => {
                case.simulation.start_server();
                assert!(case.simulation.run(case.hits()).0, "a miss before the outage");
            }
        }
        match outage {
            Outage::Stopped | Outage::SilentFromTheStart => case.simulation.is_stopped = true,
            Outage::Killed | Outage::NotStarted => case.simulation.kill_server(),
            Outage::Injected(fault) => case.io.client.inject(fault),
        }
        case
    }

    fn end_outage(&mut self) {
        match self.outage {
            Outage::Stopped | Outage::SilentFromTheStart => self.simulation.is_stopped = false,
            Outage::Killed | Outage::NotStarted => self.simulation.start_server(),
            Outage::Injected(_) => self.io.client.inject(Fault::None),
        }
    }

    async fn call(&self, deadline: Duration, pending: &PendingCall) -> Outcome {
        let request = match self.method {
            Method::Lookup => Request::Lookup(vec![LookupQuery::of(keys(1))]),
            Method::Get => {
                Request::Get { items: items(1), buffers: buffers(1), lease: None, deadline: DeadlineKind::Fixed }
            }
            Method::Put => Request::Put(put(1), DeadlineKind::Fixed),
        };
        let call = Call::default().within(deadline);
        if self.caller == Caller::Engine {
            return answer(&self.io, &request, &call, Instant::now() + deadline, pending).await.unwrap();
        }
        let ns = self.io.client.attach(Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) });
        match request {
            Request::Lookup(queries) => Outcome::Lookup(ns.lookup_many(&queries, &call).await.unwrap()),
            Request::Get { items, buffers, lease, .. } => {
                Outcome::Get(ns.get_into_region(&items, &buffers, lease, &call).await.unwrap())
            }
            Request::Put(put, _) => Outcome::Put(ns.put_from(&put, &call).await.unwrap()),
        }
    }

    async fn hits(&self) -> bool {
        is_hit(&self.call(self.io.config.client.deadline, &pending()).await)
    }

    /// Makes calls for some time, which must all miss. Returns the time of each.
    fn misses_for(&self, time: Duration) -> Vec<Duration> {
        let began = Instant::now();
        let mut times = Vec::new();
        while began.elapsed() < time {
            let (is_hit, took) = self.simulation.run(self.hits());
            assert!(!is_hit);
            times.push(took);
            self.simulation.wait(PACE);
        }
        times
    }
}

#[test]
fn calls_miss_within_100_ms_and_then_mostly_at_once() {
    for case in cases(&OUTAGES) {
        let times = case.misses_for(Duration::from_secs(2));
        assert!(times.iter().all(|took| *took <= MISS_WITHIN + TURNS), "{times:?}");
        let waits = times[1..].iter().filter(|took| !took.is_zero()).count();
        // An engine looks for the server in the background, while the async client uses some of its calls for that.
        assert!(waits <= if case.caller == Caller::Engine { 0 } else { times.len() / 4 }, "{times:?}");
    }
}

#[test]
fn hits_resume_within_2_s() {
    for (mut case, ms) in cases(&OUTAGES).zip([5300, 6000, 6700].into_iter().cycle()) {
        // Pauses that doubled without a limit would exceed 2 s by then. The outages end at different points of a pause.
        case.misses_for(Duration::from_millis(ms));
        case.end_outage();
        let back = Instant::now();
        while !case.simulation.run(case.hits()).0 && back.elapsed() <= BACK_WITHIN {
            case.simulation.wait(PACE);
        }
        assert!(back.elapsed() <= BACK_WITHIN, "no hit after {:?}", back.elapsed());
    }
}

#[test]
fn concurrent_calls_do_not_wait_one_after_the_other() {
    for case in cases(&[Outage::Stopped, Outage::SilentFromTheStart]) {
        let (hits, took) = case.simulation.run(join_all((0..200).map(|_| case.hits())));
        assert!(!hits.contains(&true));
        assert!((MISS_WITHIN..2 * MISS_WITHIN).contains(&took), "{took:?}");
    }
}

#[test]
fn a_call_ends_at_a_deadline_before_the_liveness_timeout() {
    let deadline = Duration::from_millis(30);
    for case in cases(&[Outage::Stopped, Outage::SilentFromTheStart, Outage::Injected(Fault::Silent)]) {
        let (outcome, took) = case.simulation.run(case.call(deadline, &pending()));
        assert!(!is_hit(&outcome));
        let latest = match (case.caller, case.outage) {
            (_, Outage::Stopped) => deadline,
            (Caller::Engine, _) => deadline + GRACE,
            // While the async client connects, only the liveness timeout limits its wait.
            (Caller::AsyncClient, _) => MISS_WITHIN + TURNS,
        };
        assert!((deadline..=latest).contains(&took), "{took:?}");
    }
}

#[test]
fn a_cancelled_call_ends_at_once() {
    for method in METHODS {
        let case = Case::new(Caller::Engine, method, Outage::Stopped);
        let pending = pending();
        let cancel = async {
            tokio::time::sleep(PACE).await;
            pending.cancel.notify_one();
        };
        let ((outcome, ()), took) =
            case.simulation.run(async { tokio::join!(case.call(BACK_WITHIN, &pending), cancel) });
        assert!(!is_hit(&outcome) && (PACE..=PACE + TURNS).contains(&took), "{took:?}");
    }
}

#[test]
fn a_call_on_sessions_fails_at_its_deadline_with_the_reason() {
    let Case { simulation, io, .. } = Case::new(Caller::Engine, Method::Lookup, Outage::NotStarted);
    let deadline = Duration::from_millis(200);
    let get = async |ns: crate::Namespace, call| ns.sessions().get("s", &call).await;
    let (answer, took) = simulation.run(Arc::new(io).with_namespace(Call::default(), Instant::now() + deadline, get));
    let error = answer.unwrap_err();
    assert_eq!((error.kind(), took), (ErrorKind::Unreachable, deadline));
    assert!(error.to_string().contains("Unix socket"), "{error}");
}
