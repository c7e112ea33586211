//! The gets and puts of an engine, with either kind of deadline.

use std::time::Duration;

use kvkeep_core::MissReason;
use kvkeep_core::ids::LeaseId;

use super::fallback::Miss;
use super::queue::{DeadlineKind, Outcome, Request, Ticket};
use super::{Engine, MAX_WAIT};
use crate::call::Call;
use crate::error::Result;
use crate::get::check_buffer_count;
use crate::get::item::{GetItem, GetResult};
use crate::put::{PartOutcome, Put};
use crate::region::MemorySlice;

/// Gets and puts whose deadlines are of one kind.
#[derive(Clone, Copy, Debug)]
pub struct EngineTransfers<'a> {
    engine: &'a Engine,
    deadline: DeadlineKind,
}

impl Engine {
    /// Returns the gets and puts with this kind of deadline. Those of the engine itself have a fixed one.
    pub fn transfers(&self, deadline: DeadlineKind) -> EngineTransfers<'_> {
        EngineTransfers { engine: self, deadline }
    }
}

impl EngineTransfers<'_> {
    /// As [`Engine::get`].
    ///
    /// # Errors
    /// The call is invalid.
    pub fn get(
        self,
        items: Vec<GetItem>,
        buffers: Vec<MemorySlice>,
        lease: Option<LeaseId>,
        call: &Call,
    ) -> Result<Vec<GetResult>> {
        check_buffer_count(items.len(), buffers.len())?;
        let missed = items.len();
        match self.engine.wait_for(
            Request::Get { items, buffers, lease, deadline: self.deadline },
            call,
            Duration::ZERO,
        )? {
            Some(Outcome::Get(got)) => Ok(got),
            Some(Outcome::Invalid(e)) => Err(e),
            // The I/O thread did not process the call yet, so the memory stays in doubt.
            _ => Ok(vec![Miss::of(MissReason::Late).get_result(true); missed]),
        }
    }

    /// As [`Engine::put`].
    ///
    /// # Errors
    /// The call is invalid.
    pub fn put(self, put: Put<MemorySlice>, call: &Call) -> Result<Vec<PartOutcome>> {
        let missed = put.parts().count();
        match self.engine.wait_for(Request::Put(put, self.deadline), call, MAX_WAIT)? {
            Some(Outcome::Put(outcomes)) => Ok(outcomes),
            Some(Outcome::Invalid(e)) => Err(e),
            // The I/O thread does not run.
            _ => Ok(vec![PartOutcome::Refused(Miss::of(MissReason::Late).error()); missed]),
        }
    }

    /// As [`Engine::submit_get`].
    ///
    /// # Errors
    /// The call is invalid.
    pub fn submit_get(
        self,
        queue: usize,
        items: Vec<GetItem>,
        buffers: Vec<MemorySlice>,
        lease: Option<LeaseId>,
        call: Call,
    ) -> Result<Option<Ticket>> {
        check_buffer_count(items.len(), buffers.len())?;
        self.engine.submit(queue, Request::Get { items, buffers, lease, deadline: self.deadline }, call)
    }

    /// As [`Engine::submit_put`].
    ///
    /// # Errors
    /// The call is invalid.
    pub fn submit_put(self, queue: usize, put: Put<MemorySlice>, call: Call) -> Result<Option<Ticket>> {
        self.engine.submit(queue, Request::Put(put, self.deadline), call)
    }
}
