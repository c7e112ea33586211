//! Status of an engine, for people, metrics and `doctor`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Handle, InstanceId};
use serde::Serialize;

use super::Engine;
use super::io::{EngineCounters, Io};
use super::queue::QueueLengths;
use super::server_health::ServerStatus;
use crate::block_protocol::breaker::BreakerState;
use crate::config::Route;
use crate::error::Result;
use crate::process::lock;
use crate::region::Region;
use crate::rpc::Counters;

/// Timeout for the status from the I/O thread.
const MAX_ANSWER: Duration = Duration::from_millis(200);

/// A region that this engine has used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionState {
    /// Size in bytes.
    pub bytes: usize,
    /// Id of the region on the server, if it is registered.
    pub registered: Option<u32>,
}

/// Status of an engine. Its serialized form lacks some fields, which the Python package adds in another form.
#[derive(Clone, Debug, Serialize)]
pub struct Description {
    /// Id of this process.
    pub process: u32,
    /// Instance id of this process.
    #[serde(skip)]
    pub instance: InstanceId,
    /// Endpoint of the server.
    pub endpoint: String,
    /// Name of the namespace.
    pub namespace: String,
    /// Handle of the namespace after its registration.
    #[serde(skip)]
    pub handle: Option<Handle>,
    /// `unknown` before the first call, `ready`, `lost` (unreachable) or `refused`. `stuck` if the I/O thread does not
    /// answer.
    #[serde(rename = "state")]
    pub status: &'static str,
    /// Reason if the status is `lost` or `refused`.
    pub why: Option<String>,
    /// Transport for blocks. `None` before the server answered.
    pub route: Option<Route>,
    /// State of the circuit breaker.
    pub breaker: Option<BreakerState>,
    /// Name with version, and epoch of the server.
    #[serde(skip)]
    pub server: Option<(String, u64)>,
    /// Counters of this engine.
    pub counters: EngineCounters,
    /// Counters of its client.
    pub client: Counters,
    /// Length of each queue.
    #[serde(skip)]
    pub queues: Vec<QueueLengths>,
    /// Regions that were used and still exist.
    #[serde(skip)]
    pub regions: Vec<RegionState>,
}

impl Engine {
    /// Returns the counters of this process.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn counters(&self) -> Result<EngineCounters> {
        Ok(self.describe()?.counters)
    }

    /// Returns the status: transport, circuit breaker, counters, queues and regions. Waits at most 200 ms for the I/O
    /// thread.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn describe(&self) -> Result<Description> {
        let state = self.state()?;
        let (instance, counts) = (state.io.client.config().instance, *lock(&state.io.counts));
        // Only the I/O thread uses the client, see `process_state`.
        let answer = state.ask(MAX_ANSWER, async |io: Arc<Io>| {
            let client = &io.client;
            (io.health.status(), client.route(), client.breaker(), client.hello(), client.counters())
        });
        let (status, route, breaker, hello, client) = match answer {
            None => (None, None, None, None, Counters::default()),
            Some((status, route, breaker, hello, client)) => {
                (Some(status), route, Some(breaker), Some(hello).filter(|h| h.server_epoch != 0), client)
            }
        };
        let epoch = hello.as_ref().map_or(0, |hello| hello.server_epoch);
        let (status, why, handle) = match status {
            None => ("stuck", None, None),
            Some(ServerStatus::Unknown) => ("unknown", None, None),
            // Calls miss already, while the check that finds the reason still runs.
            Some(ServerStatus::Ready(..)) if breaker != Some(BreakerState::Closed) => {
                ("lost", Some("the server has not answered a call".into()), None)
            }
            Some(ServerStatus::Ready(namespace, _)) => ("ready", None, Some(namespace.handle)),
            Some(ServerStatus::Unreachable(e)) => ("lost", Some(e.to_string()), None),
            Some(ServerStatus::Refused(e)) => ("refused", Some(e.to_string()), None),
        };
        let region =
            |region: &Region| RegionState { bytes: region.len(), registered: region.registered_id(instance, epoch) };
        Ok(Description {
            process: std::process::id(),
            instance,
            endpoint: self.config.client.public_endpoint(),
            namespace: self.config.namespace.clone(),
            handle,
            status,
            why,
            route,
            breaker,
            server: hello.map(|hello| (hello.server.clone(), epoch)),
            counters: EngineCounters {
                lost: counts.lost + client.lost_calls,
                restarts: client.restarts,
                forks: u64::from(state.generation),
                ..counts
            },
            client,
            queues: state.queues.iter().map(|queue| queue.lengths()).collect(),
            regions: state.regions().iter().map(region).collect(),
        })
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "engine     process {}, instance {:?}", self.process, self.instance)?;
        write!(f, "server     {} at {}", self.status, self.endpoint)?;
        if let Some((server, epoch)) = &self.server {
            write!(f, ", {server}, epoch {epoch:x}")?;
        }
        if let Some(why) = &self.why {
            write!(f, ": {why}")?;
        }
        write!(f, "\nnamespace  {}", self.namespace)?;
        if let Some(handle) = self.handle {
            write!(f, ", number {}, weights version {}", handle.namespace, handle.weights_version)?;
        }
        match &self.route {
            None => write!(f, "\ntransport  unknown")?,
            Some(route) => {
                write!(f, "\ntransport  {} to {}", route.transport.word(), route.to)?;
                write!(f, ", {}", if route.regions { "with regions" } else { "without regions" })?;
                if !route.why.is_empty() {
                    write!(f, " ({})", route.why)?;
                }
            }
        }
        if let Some(breaker) = self.breaker {
            write!(f, "\nbreaker    {breaker:?}, opened {} times", self.client.breaker_opened)?;
        }
        let c = &self.counters;
        write!(
            f,
            "\ncalls      submitted {}, completed {}, busy {}, cancelled {}, lost {}, parts in doubt {}, restarts {}, forks {}",
            c.submitted, c.completed, c.busy_refused, c.cancelled, c.lost, c.in_doubt, c.restarts, c.forks
        )?;
        for (n, queue) in self.queues.iter().enumerate() {
            write!(f, "\nqueue {n:<4} {} in flight, {} waiting to be polled", queue.in_flight, queue.waiting)?;
        }
        for region in &self.regions {
            let known = if region.registered.is_some() { "registered" } else { "not registered" };
            write!(f, "\nregion     {} bytes, {known}", region.bytes)?;
        }
        Ok(())
    }
}
