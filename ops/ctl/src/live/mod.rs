//! Live views of a server: `top` in the terminal and `console` in a browser. Both show the same state, which a [`StateReader`] reads
//! again and again.
//!
//! `state` describes one reading, `timeline` keeps the last ones, `latency` computes percentiles, and `stored` lists sessions. The
//! console draws `charts`, and `top` lays out its `dashboard` in `pane`s on the `terminal`. `nodes` adds the rest of the cluster.

mod charts;
pub mod console;
mod dashboard;
mod latency;
mod nodes;
mod pane;
mod state;
mod stored;
mod terminal;
mod timeline;
pub mod top;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior};

use crate::failure::{Failure, Outcome};
use crate::server::Server;
use crate::{show, status, tenants};
use state::Reading;
use timeline::{TrafficInterval, TrafficTimeline};

/// Time limit for one reading. After it, the views show that the server does not answer.
const MAX_READING: Duration = Duration::from_secs(3);
/// Time between two questions about the cluster. The server asks all other nodes, and can need seconds if some do not answer.
const CLUSTER_EVERY: Duration = Duration::from_secs(5);
/// Time between two listings of the stored sessions, which wait for a majority of the cluster.
const SESSIONS_EVERY: Duration = Duration::from_secs(5);

/// The state of a server that views show.
#[derive(Clone, Default)]
pub struct LiveState {
    /// The last state that the server has reported, as JSON.
    pub shown: Value,
    /// The traffic of the last readings.
    pub timeline: TrafficTimeline,
    /// The last listing of the stored sessions.
    pub stored_sessions: Value,
    /// Why the last reading failed. `shown` is then older.
    pub failure: Option<String>,
}

impl LiveState {
    /// Shows a new reading. `before`: the one before it, unless that has failed.
    fn update(&mut self, shown: Value, now: &Reading, before: Option<&Reading>) {
        self.timeline.push(TrafficInterval::new(now, before, shown["rates"].clone()));
        self.shown = shown;
        self.shown["history"] = self.timeline.summary(&now.reply);
        self.failure = None;
    }

    /// Returns everything as one JSON object, without the rates of earlier readings and the stored sessions.
    pub fn to_json(&self) -> Value {
        let mut shown = self.shown.clone();
        shown["failure"] = json!(self.failure);
        shown
    }
}

/// Reads the state of a server in an interval. If the server stops, the state says so until it is back.
pub struct StateReader {
    /// The state after the last reading, without the stored sessions.
    pub state: LiveState,
    server: Server,
    cluster: Arc<LastCluster>,
    /// `None` if it has failed.
    last: Option<Reading>,
    ticks: Interval,
    /// Asks about the cluster for as long as this reader exists.
    _watching: JoinSet<()>,
}

impl StateReader {
    /// Makes the first reading, which fails if the token has no right for it. Later failures can end by themselves.
    pub async fn start(server: &Server, interval: Duration) -> Outcome<Self> {
        let cluster = Arc::<LastCluster>::default();
        let (shown, first) = read(server, &cluster, None).await?;
        let mut state = LiveState::default();
        state.update(shown, &first, None);
        let mut watching = JoinSet::new();
        watching.spawn(watch_cluster(server.clone(), Arc::clone(&cluster)));
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self { state, server: server.clone(), cluster, last: Some(first), ticks, _watching: watching })
    }

    /// Waits for the next reading. Its rates cover all the time since the last one, however late this is called.
    pub async fn advance(&mut self) {
        self.ticks.tick().await;
        let before = self.last.take();
        match read(&self.server, &self.cluster, before.as_ref()).await {
            Ok((shown, reading)) => {
                self.state.update(shown, &reading, before.as_ref());
                self.last = Some(reading);
            }
            Err(failure) => self.state.failure = Some(failure.message),
        }
    }

    /// Goes on in the background, and also lists the stored sessions, until nobody uses the result. That has only the newest state.
    pub fn in_background(mut self) -> watch::Receiver<LiveState> {
        let (states, receiver) = watch::channel(self.state.clone());
        tokio::spawn(watch_sessions(self.server.clone(), states.clone()));
        tokio::spawn(async move {
            while !states.is_closed() {
                self.advance().await;
                states.send_modify(|state| {
                    *state = LiveState { stored_sessions: state.stored_sessions.take(), ..self.state.clone() };
                });
            }
        });
        receiver
    }
}

async fn watch_sessions(server: Server, states: watch::Sender<LiveState>) {
    while !states.is_closed() {
        let sessions = stored::list(&server).await;
        // The views show them with the next reading.
        states.send_if_modified(|state| {
            state.stored_sessions = sessions;
            false
        });
        tokio::time::sleep(SESSIONS_EVERY).await;
    }
}

/// The last answer about the cluster, or why there is none.
type LastCluster = Mutex<Option<Outcome<Value>>>;

async fn watch_cluster(server: Server, last: Arc<LastCluster>) {
    let mut earlier = Vec::new();
    loop {
        let reply = server.client.admin().cluster(&server.call).await.map_err(Failure::from).map(|status| {
            let shown = nodes::describe(&status, &earlier);
            earlier = status.nodes;
            shown
        });
        *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(reply);
        tokio::time::sleep(CLUSTER_EVERY).await;
    }
}

async fn read(server: &Server, cluster: &LastCluster, before: Option<&Reading>) -> Outcome<(Value, Reading)> {
    let call = server.call.clone().within(MAX_READING);
    let reply = server.client.admin().status(&call).await?;
    let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let reading = Reading { at: Instant::now(), unix_ms, reply };
    let mut shown = {
        let cluster = cluster.lock().unwrap_or_else(PoisonError::into_inner);
        state::describe(&reading, before, cluster.as_ref())
    };
    // A server of version 0.2 has no quotas.
    let mut tenants = server.client.admin().tenants(&call).await.unwrap_or_default();
    tenants.retain(|tenant| tenant.dram_quota_bytes > 0 || tenant.nvme_quota_bytes > 0);
    shown["tenants"] = show::list(&tenants, tenants::tenant);
    let endpoint = &server.client.config().endpoint;
    shown["endpoint"] = json!(endpoint);
    let reply = &reading.reply;
    let counters = reply.stats.as_ref().map(|stats| stats.counters.clone()).unwrap_or_default();
    let benefit = status::benefit(&counters, &reply.traffic, &[], &[]);
    shown["totals"]["loaded_tokens"] = benefit["loaded_tokens"].clone();
    shown["time_saved"] = json!(status::time_saved(&benefit));
    // Only advice needs the namespaces, of which there can be thousands.
    if reply.state != "removed" && (benefit["found_tokens"] == 0 || benefit["timing_advice"].is_string()) {
        let namespaces = server.client.admin().namespaces(&call).await?;
        let timing_advice = status::benefit(&counters, &reply.traffic, &[], &namespaces)["timing_advice"].take();
        let next_step = status::next_step(&benefit, &namespaces, endpoint);
        shown["next_step"] = json!(timing_advice.as_str().or(next_step.as_deref()));
    }
    Ok((shown, reading))
}
