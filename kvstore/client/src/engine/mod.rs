//! The synchronous API for engines. It is thread-safe and fork-safe. The Python package uses it. One thread runs all
//! calls with the async [`Client`](crate::Client).
//!
//! Using KVKeep must never be worse than not using it:
//!
//! - No method panics, and each has a time limit.
//! - If the server is down, hangs or restarts, calls return misses. An error means that the call is invalid, or that
//!   this process has no free descriptors.
//! - The first call connects. While the server is unreachable, calls return misses at once. The engine finds it again
//!   in the background, within a second.
//! - While the server is overloaded, lookups return misses at once. None is sent before the time that the server has named.
//! - A server counts as unreachable after it was silent for
//!   [`ClientConfig::liveness_timeout`](crate::ClientConfig::liveness_timeout) (100 ms).
//!
//! ```no_run
//! # fn f(layout: kvkeep_core::KvLayout, keys: Vec<bytes::Bytes>) -> kvkeep_client::Result<()> {
//! use kvkeep_client::engine::{Engine, EngineConfig, Outcome};
//! use kvkeep_client::{Call, Geometry, GetItem, LookupQuery, Region};
//! let engine = Engine::open(EngineConfig::new("my-model", layout, "digest of the weights"))?;
//! let region = Region::new(1000 * 65536)?; // or Region::from_descriptor for memory of the engine
//! // SAFETY: a block is given to one call at a time, and read after the end of that call.
//! let blocks = unsafe { Geometry::new([(region.slice(0, 65536), 65536)], 1000)? };
//! let call = Call::of(kvkeep_core::RequestId::new(b"request 1")?);
//! let found = engine.lookup(LookupQuery::of(keys.clone()).leased(std::time::Duration::from_secs(30)), &call)?;
//! let hits = found.prefix_blocks as usize;
//! let items: Vec<_> = keys[..hits].iter().cloned().map(GetItem::of).collect();
//! let buffers = blocks.slices(&(0..hits as u32).collect::<Vec<_>>())?;
//! let ticket = engine.submit_get(0, items, buffers, found.lease_id(), call)?; // None if the queue is full
//! for done in engine.poll(0, 64)? { // or wait until engine.event_fd(0)? is readable
//!     if let (Outcome::Get(parts), true) = (&done.outcome, Some(done.ticket) == ticket) {
//!         let _usable = parts.iter().take_while(|part| part.is_hit()).count();
//!     }
//! }
//! engine.release(found.lease_id().into_iter().collect(), vec![])?;
//! # Ok(()) }
//! ```
//!
//! **Threads.** The thread `kvkeep-engine` runs all calls. The first call starts it, and it ends with the engine. Callers
//! send it work and wait, or poll a queue. Each queue has a limit ([`EngineConfig::max_in_flight`]). Further calls are
//! refused. Over TCP, large gets and puts move their bytes on the threads `kvkeep-tcp`.
//!
//! **Forks.** Each method first checks whether it runs in a forked child, with one load (see `process`). A child
//! neither uses nor drops the runtime, thread and locks of its parent. Only its copies of the sockets are closed during
//! the fork. The first call in the child creates a new state with a new instance id. Regions stay usable and are
//! registered again. Tickets, completions and event descriptors belong to the parent only.
//!
//! Read the modules in the order in which a put passes them:
//!
//! 1. [`config`](EngineConfig), and `process_state`: the I/O thread, client and queues of one process
//! 2. On the caller's thread, `get_and_put`, `blocking_calls` and `submit` have the public methods, which post a job to the I/O thread.
//! 3. There, `active_call` makes sure that the caller gets exactly one result, directly or through a `queue`.
//! 4. `call_in_pieces` divides a get or put into pieces, and `piece_scheduler` starts each when the `schedule` gives it a turn.
//! 5. `io` runs a piece or a lookup on the async [`Namespace`](crate::Namespace), if `server_health` finds the server reachable.
//!    `fallback` turns its errors into misses.
//! 6. Beside this path: `control_calls` (sessions, lists, removals), `events`, `describe`, `listing`, `namespace_names`, `renewals`

mod active_call;
mod blocking_calls;
mod call_in_pieces;
mod config;
mod control_calls;
mod describe;
mod events;
mod fallback;
mod get_and_put;
mod gpu_start;
mod io;
mod listing;
mod namespace_names;
mod piece_scheduler;
mod process_state;
mod queue;
mod renewals;
mod schedule;
mod server_health;
mod submit;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod timing_tests;

use std::sync::Arc;
use std::time::Duration;

pub use config::{EngineConfig, MAX_IN_FLIGHT, MAX_QUEUES};
pub use describe::{Description, RegionState};
pub use events::{Events, NextEvents};
pub use get_and_put::EngineTransfers;
pub use gpu_start::{page_tables, pin_before_serving, pin_while};
pub use io::EngineCounters;
pub use listing::namespaces;
pub use queue::{Completion, DeadlineKind, Outcome, QueueLengths, Ticket};

use crate::block_protocol::faults::Fault;
use crate::call::Call;
use crate::error::Result;
use crate::process::PerProcess;
use process_state::ProcessState;

/// Maximum deadline of a call. Longer ones are shortened.
pub const MAX_DEADLINE: Duration = Duration::from_secs(600);
/// Maximum wait of methods with an own time limit. Longer ones are shortened.
pub const MAX_WAIT: Duration = Duration::from_secs(3600);

/// An inference engine's handle to one namespace, with the thread that runs its calls. All threads can share it.
pub struct Engine {
    config: Arc<EngineConfig>,
    state: PerProcess<ProcessState>,
    has_fixed_connections: bool,
}

impl Engine {
    /// Checks the configuration. The first call connects and starts the thread.
    ///
    /// # Errors
    /// `config` if the configuration is invalid or this process has no free descriptors.
    pub fn open(config: EngineConfig) -> Result<Self> {
        Self::create(config, false)
    }

    /// As [`Self::open`], but never exceeds [`block_connections`](crate::ClientConfig::block_connections), even if it equals the default.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_with_fixed_connections(config: EngineConfig) -> Result<Self> {
        Self::create(config, true)
    }

    fn create(config: EngineConfig, has_fixed_connections: bool) -> Result<Self> {
        config.validate()?;
        let config = Arc::new(config);
        let state = PerProcess::of(ProcessState::new(&config, has_fixed_connections, None)?);
        Ok(Self { config, state, has_fixed_connections })
    }

    /// Returns the configuration.
    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Returns the instance id of this process. Each forked child has its own.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn instance(&self) -> Result<kvkeep_core::InstanceId> {
        Ok(self.state()?.io.client.config().instance)
    }

    /// Simulates an unreachable server, for tests of programs that use this engine. Forked children do not inherit it.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn inject(&self, fault: Fault) -> Result<()> {
        self.state()?.io.client.inject(fault);
        Ok(())
    }

    /// Returns the state of this process. Creates a new one in a forked child.
    fn state(&self) -> Result<&ProcessState> {
        self.state.get_or_try(|parents| ProcessState::new(&self.config, self.has_fixed_connections, parents))
    }

    fn within(&self, call: &Call) -> Duration {
        self.config.deadline_of(call)
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("config", &self.config).finish_non_exhaustive()
    }
}
