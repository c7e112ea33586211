//! Calls that do not wait. They are submitted to a queue, and can be cancelled and polled.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use kvkeep_core::RequestId;
use kvkeep_core::ids::LeaseId;

use super::Engine;
use super::active_call::{ActiveCall, Recipient};
use super::process_state::ProcessState;
use super::queue::{Completion, DeadlineKind, Outcome, PendingCall, Queue, Request, Ticket};
use crate::call::Call;
use crate::error::{Error, Result};
use crate::get::item::GetItem;
use crate::lookup::LookupQuery;
use crate::process::lock;
use crate::put::Put;
use crate::region::MemorySlice;

impl Engine {
    /// Reads parts into regions, see [`Namespace::get_into_region`](crate::Namespace::get_into_region). Returns at
    /// once. Do not use the memory until you have polled the completion.
    ///
    /// # Errors
    /// `invalid_argument` if there is not one slice per item, or no such queue.
    pub fn submit_get(
        &self,
        queue: usize,
        items: Vec<GetItem>,
        buffers: Vec<MemorySlice>,
        lease: Option<LeaseId>,
        call: Call,
    ) -> Result<Option<Ticket>> {
        self.transfers(DeadlineKind::Fixed).submit_get(queue, items, buffers, lease, call)
    }

    /// Stores blocks from regions, see [`Namespace::put_from`](crate::Namespace::put_from). Returns at once. Do not
    /// write to the memory until you have polled the completion.
    ///
    /// # Errors
    /// `invalid_argument` if there is no such queue.
    pub fn submit_put(&self, queue: usize, put: Put<MemorySlice>, call: Call) -> Result<Option<Ticket>> {
        self.transfers(DeadlineKind::Fixed).submit_put(queue, put, call)
    }

    /// Looks up prefixes, for schedulers that must not wait. Submit in one step and poll in the next.
    ///
    /// # Errors
    /// `invalid_argument` if there is no such queue.
    pub fn submit_lookup(&self, queue: usize, queries: Vec<LookupQuery>, call: Call) -> Result<Option<Ticket>> {
        self.submit(queue, Request::Lookup(queries), call)
    }

    pub(super) fn submit(&self, queue: usize, request: Request, call: Call) -> Result<Option<Ticket>> {
        let state = self.state()?;
        let queue = self.queue_of(state, queue)?;
        let Some(pending) = queue.admit(call.request_id.clone()) else {
            lock(&state.io.counts).busy_refused += 1;
            return Ok(None);
        };
        lock(&state.io.counts).submitted += 1;
        let ticket = pending.ticket;
        self.begin(state, pending, request, Recipient::Queue(Arc::clone(queue)), call);
        Ok(Some(ticket))
    }

    /// Runs a call and waits for its result. Cancels it after its deadline, and then waits at most `then`. Returns
    /// `None` if it has not ended.
    pub(super) fn wait_for(&self, request: Request, call: &Call, then: Duration) -> Result<Option<Outcome>> {
        let state = self.state()?;
        let extension = if request.is_sliding() { super::MAX_WAIT } else { Duration::ZERO };
        let (sender, answer) = sync_channel(1);
        let pending = PendingCall::new(Ticket::from_bits(0), call.request_id.clone());
        self.begin(state, Arc::clone(&pending), request, Recipient::Thread(sender), call.clone());
        Ok(answer.recv_timeout(self.liveness_timeout(call) + extension).ok().or_else(|| {
            lock(&state.io.counts).lost += 1;
            cancel_calls(state, vec![pending]);
            answer.recv_timeout(then).ok()
        }))
    }

    fn begin(&self, state: &ProcessState, pending: Arc<PendingCall>, request: Request, to: Recipient, call: Call) {
        let until = self.until(&call);
        state.remember_regions(request.regions());
        let running = ActiveCall::new(&state.io, pending, request, to);
        // If the I/O thread does not run, the job and the call are dropped, which delivers the result.
        state.post(Box::new(move |_| drop(tokio::spawn(running.run(call, until)))));
    }

    /// Returns the oldest completions of a queue, at most `max`. Does not wait.
    ///
    /// # Errors
    /// `invalid_argument` if there is no such queue.
    pub fn poll(&self, queue: usize, max: usize) -> Result<Vec<Completion>> {
        Ok(self.queue_of(self.state()?, queue)?.poll(max))
    }

    /// Returns the oldest completions of a queue, and waits for the first one at most `within`. The result can be
    /// empty.
    ///
    /// # Errors
    /// `invalid_argument` if there is no such queue.
    pub fn wait(&self, queue: usize, max: usize, within: Duration) -> Result<Vec<Completion>> {
        Ok(self.queue_of(self.state()?, queue)?.wait(max, within.min(super::MAX_WAIT)))
    }

    /// Returns an eventfd that is readable while completions of this queue wait. You need not read it: it is reset when
    /// you have polled all completions. A forked child has its own.
    ///
    /// # Errors
    /// `invalid_argument` if there is no such queue.
    pub fn event_fd(&self, queue: usize) -> Result<BorrowedFd<'_>> {
        Ok(self.queue_of(self.state()?, queue)?.event())
    }

    /// Cancels a call. Its completion follows at once, with misses for the reason `cancelled`, or with data if the call
    /// had already completed. The memory of a get then belongs to the caller again, except for parts that are [in
    /// doubt](crate::GetResult::in_doubt), see [`Self::settle`]. Returns whether the call was running.
    ///
    /// # Errors
    /// `invalid_argument` if this process did not get the ticket from this engine.
    pub fn cancel(&self, ticket: Ticket) -> Result<bool> {
        let state = self.state()?;
        let known = (ticket.generation() == state.generation).then(|| state.queues.get(ticket.queue())).flatten();
        let pending = known
            .and_then(|queue| queue.pending(ticket).ok())
            .ok_or_else(|| Error::invalid("this process has no such ticket").with("ticket", ticket.to_bits()))?;
        Ok(cancel_calls(state, pending.into_iter().collect()) > 0)
    }

    /// Cancels all submitted calls of a request. Returns how many were running.
    ///
    /// # Errors
    /// `config` if no engine can run in this process.
    pub fn cancel_request(&self, request_id: &RequestId) -> Result<usize> {
        let state = self.state()?;
        let pending = state.queues.iter().flat_map(|queue| queue.pending_calls(Some(request_id)));
        Ok(cancel_calls(state, pending.collect()))
    }

    fn queue_of<'a>(&self, state: &'a ProcessState, queue: usize) -> Result<&'a Arc<Queue>> {
        state.queues.get(queue).ok_or_else(|| {
            Error::invalid("there is no such queue").with("queue", queue).with("queues", state.queues.len())
        })
    }

    pub(super) fn until(&self, call: &Call) -> Instant {
        Instant::now() + self.within(call)
    }
}

fn cancel_calls(state: &ProcessState, pending: Vec<Arc<PendingCall>>) -> usize {
    let taken: Vec<_> = pending.into_iter().filter(|f| f.mark_cancelled()).collect();
    let n = taken.len();
    if n > 0 {
        // Only the I/O thread wakes tasks, see `process_state`.
        state.post(Box::new(move |_| taken.iter().for_each(|f| f.cancel.notify_one())));
    }
    n
}
