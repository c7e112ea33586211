//! Queues of submitted calls. Their length is limited. Callers poll them or wait for an event descriptor.

use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use kvkeep_core::RequestId;
use kvkeep_core::ids::LeaseId;
use rustix::event::EventfdFlags;

use super::fallback::Miss;
use crate::error::{Error, Result};
use crate::get::item::{GetItem, GetResult};
use crate::lookup::{CachedPrefix, LookupQuery};
use crate::process::lock;
use crate::put::{PartOutcome, Put};
use crate::region::{MemorySlice, Region};

/// Number of bits in a ticket for the number of the call. The next 4 bits are for the queue, and 16 for the process.
const NUMBER_BITS: u32 = 44;
/// Number of bits for the queue, see [`super::MAX_QUEUES`].
const QUEUE_BITS: u32 = 4;

/// Id of a submitted call in the process that submitted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(u64);

impl Ticket {
    fn new(generation: u16, queue: usize, number: u64) -> Self {
        let queue = (queue as u64) << NUMBER_BITS;
        let generation = u64::from(generation) << (NUMBER_BITS + QUEUE_BITS);
        Self(generation | queue | (number % (1 << NUMBER_BITS)))
    }

    /// Returns the ticket as a number, for other languages.
    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Converts a number of [`Self::to_bits`] back.
    pub fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    pub(super) fn generation(self) -> u16 {
        (self.0 >> (NUMBER_BITS + QUEUE_BITS)) as u16
    }

    pub(super) fn queue(self) -> usize {
        (self.0 >> NUMBER_BITS) as usize % (1 << QUEUE_BITS)
    }
}

/// The end of a submitted call.
#[derive(Clone, Debug)]
pub struct Completion {
    /// Ticket of the call.
    pub ticket: Ticket,
    /// Request id of the call.
    pub request_id: RequestId,
    /// Whether the call was cancelled before it completed.
    pub cancelled: bool,
    /// Result of the call.
    pub outcome: Outcome,
}

/// What the deadline of a get or put limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadlineKind {
    /// The whole call.
    Fixed,
    /// The time in which neither the transfer nor the queue before it makes progress. The call can take an hour longer.
    Sliding,
}

/// A call that can be submitted.
pub(super) enum Request {
    /// Reads parts into regions.
    Get { items: Vec<GetItem>, buffers: Vec<MemorySlice>, lease: Option<LeaseId>, deadline: DeadlineKind },
    /// Stores blocks out of regions.
    Put(Put<MemorySlice>, DeadlineKind),
    /// Looks prefixes up.
    Lookup(Vec<LookupQuery>),
}

impl Request {
    pub(super) fn is_sliding(&self) -> bool {
        matches!(self, Self::Get { deadline: DeadlineKind::Sliding, .. } | Self::Put(_, DeadlineKind::Sliding))
    }

    /// Returns the regions of the call.
    pub(super) fn regions(&self) -> impl Iterator<Item = &Region> {
        let (buffers, put) = match self {
            Self::Get { buffers, .. } => (buffers.as_slice(), None),
            Self::Put(put, _) => (&[][..], Some(put)),
            Self::Lookup(_) => (&[][..], None),
        };
        let stored = put.into_iter().flat_map(Put::parts).map(|part| &part.data);
        buffers.iter().chain(stored).flat_map(MemorySlice::regions)
    }

    /// Returns the result of a call that got no data.
    pub(super) fn miss(&self, miss: Miss, in_doubt: bool) -> Outcome {
        match self {
            Self::Get { items, .. } => Outcome::Get(vec![miss.get_result(in_doubt); items.len()]),
            Self::Put(put, _) => Outcome::Put(vec![PartOutcome::Refused(miss.error()); put.parts().count()]),
            Self::Lookup(queries) => {
                Outcome::Lookup(queries.iter().map(|query| Ok(miss.cached_prefix(query.status_count()))).collect())
            }
        }
    }
}

/// Result of a submitted call. If the server is unreachable or the call was cancelled, the result has misses and is not
/// [`Outcome::Invalid`].
#[derive(Clone, Debug)]
pub enum Outcome {
    /// Results of a get, one per item, in order.
    Get(Vec<GetResult>),
    /// Results of a put, one per part, in the order of blocks and their parts.
    Put(Vec<PartOutcome>),
    /// Results of a lookup, one per query, in order. A single query can be invalid.
    Lookup(Vec<Result<CachedPrefix>>),
    /// The call was invalid.
    Invalid(Error),
}

/// A submitted call that has not ended.
pub(super) struct PendingCall {
    pub(super) ticket: Ticket,
    request_id: RequestId,
    /// Whether the call was cancelled.
    cancelled: AtomicBool,
    /// Wakes the call after it was cancelled. Only the I/O thread uses it.
    pub(super) cancel: tokio::sync::Notify,
    /// Whether the server may know the memory of the call.
    pub(super) named_memory: AtomicBool,
}

impl PendingCall {
    /// The call of a waiting thread belongs to no queue. Its ticket is 0.
    pub(super) fn new(ticket: Ticket, request_id: RequestId) -> Arc<Self> {
        Arc::new(Self {
            ticket,
            request_id,
            cancelled: AtomicBool::new(false),
            cancel: tokio::sync::Notify::new(),
            named_memory: AtomicBool::new(false),
        })
    }

    /// Marks the call as cancelled. Returns `false` if it was marked before. The caller must wake it.
    pub(super) fn mark_cancelled(&self) -> bool {
        !self.cancelled.swap(true, Ordering::AcqRel)
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}

/// Lengths of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueLengths {
    /// Number of running calls.
    pub in_flight: usize,
    /// Number of completions that wait to be polled.
    pub waiting: usize,
}

/// A queue of submitted calls.
pub(super) struct Queue {
    generation: u16,
    index: usize,
    bound: usize,
    /// The number of the first ticket. It is random, so that a ticket of a closed engine cancels no call of its successor.
    first: u64,
    state: Mutex<QueueState>,
    completed: Condvar,
    event: OwnedFd,
}

#[derive(Default)]
struct QueueState {
    submitted: u64,
    in_flight: HashMap<Ticket, Arc<PendingCall>>,
    completed: VecDeque<Completion>,
}

impl Queue {
    pub(super) fn new(generation: u16, index: usize, bound: usize) -> Result<Self> {
        let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).map_err(|e| {
            Error::config("the event descriptor of a queue cannot be created").caused_by(std::io::Error::from(e))
        })?;
        let first = rand::random_range(1..1 << (NUMBER_BITS - 1));
        Ok(Self { generation, index, bound, first, state: Mutex::default(), completed: Condvar::new(), event })
    }

    /// Adds a call. Returns `None` if the queue is full. Completions count until they are polled, so that the queue
    /// does not grow if nobody polls it.
    pub(super) fn admit(&self, request_id: RequestId) -> Option<Arc<PendingCall>> {
        let mut state = lock(&self.state);
        if state.in_flight.len() + state.completed.len() >= self.bound {
            return None;
        }
        let pending =
            PendingCall::new(Ticket::new(self.generation, self.index, self.first + state.submitted), request_id);
        state.submitted += 1;
        state.in_flight.insert(pending.ticket, Arc::clone(&pending));
        Some(pending)
    }

    /// Adds the completion of a call.
    pub(super) fn complete(&self, pending: &PendingCall, cancelled: bool, outcome: Outcome) {
        let mut state = lock(&self.state);
        state.in_flight.remove(&pending.ticket);
        let request_id = pending.request_id.clone();
        state.completed.push_back(Completion { ticket: pending.ticket, request_id, cancelled, outcome });
        if state.completed.len() == 1 {
            self.signal();
        }
        self.completed.notify_one();
    }

    /// Returns the oldest completions, at most `max`.
    pub(super) fn poll(&self, max: usize) -> Vec<Completion> {
        self.take(&mut lock(&self.state), max)
    }

    /// Returns the oldest completions, and waits for the first one at most `within`.
    pub(super) fn wait(&self, max: usize, within: Duration) -> Vec<Completion> {
        let none = |state: &mut QueueState| state.completed.is_empty();
        let waited = self.completed.wait_timeout_while(lock(&self.state), within, none);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        self.take(&mut state, max)
    }

    fn take(&self, state: &mut QueueState, max: usize) -> Vec<Completion> {
        let n = state.completed.len().min(max);
        let taken: Vec<_> = state.completed.drain(..n).collect();
        if state.completed.is_empty() {
            // Reset the event. Nothing to read means that the caller has already reset it.
            let _ = rustix::io::read(&self.event, &mut [0; 8]);
        } else {
            // More completions wait. The caller may have reset the event, and another thread may wait.
            self.signal();
            self.completed.notify_one();
        }
        taken
    }

    /// Makes the event descriptor readable.
    fn signal(&self) {
        // A write fails only if the counter is at its maximum. The descriptor is readable then too.
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }

    pub(super) fn event(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }

    /// Returns the running call of a ticket, or `None` if it has ended. `Err` if this queue did not issue the ticket.
    pub(super) fn pending(&self, ticket: Ticket) -> Result<Option<Arc<PendingCall>>, ()> {
        let state = lock(&self.state);
        let number = ticket.0 % (1 << NUMBER_BITS);
        if !(self.first..self.first + state.submitted).contains(&number) {
            return Err(());
        }
        Ok(state.in_flight.get(&ticket).cloned())
    }

    /// Returns the running calls of a request, or all if it is `None`.
    pub(super) fn pending_calls(&self, request: Option<&RequestId>) -> Vec<Arc<PendingCall>> {
        let state = lock(&self.state);
        let of_request = |f: &&Arc<PendingCall>| request.is_none_or(|r| f.request_id == *r);
        state.in_flight.values().filter(of_request).cloned().collect()
    }

    /// Returns the number of running calls and waiting completions.
    pub(super) fn lengths(&self) -> QueueLengths {
        let state = lock(&self.state);
        QueueLengths { in_flight: state.in_flight.len(), waiting: state.completed.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{PollFd, PollFlags, Timespec};

    fn readable(queue: &Queue) -> bool {
        let event = queue.event();
        let mut poll = [PollFd::new(&event, PollFlags::IN)];
        rustix::event::poll(&mut poll, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).unwrap() == 1
    }

    fn complete(queue: &Queue, pending: &PendingCall) {
        queue.complete(pending, false, Outcome::Get(Vec::new()));
    }

    #[test]
    fn a_queue_is_busy_at_its_bound_until_completions_are_polled() {
        let queue = Queue::new(3, 2, 2).unwrap();
        let pending: Vec<_> = (0..2).map(|_| queue.admit(RequestId::default()).unwrap()).collect();
        assert!(queue.admit(RequestId::default()).is_none());
        complete(&queue, &pending[0]);
        assert!(queue.admit(RequestId::default()).is_none(), "a completion that waits has its place still");
        assert_eq!(queue.poll(8)[0].ticket, pending[0].ticket);
        assert!(queue.admit(RequestId::default()).is_some());
        assert_eq!(queue.lengths(), QueueLengths { in_flight: 2, waiting: 0 });
    }

    #[test]
    fn the_event_is_readable_exactly_while_completions_wait_also_when_its_watcher_reads_it() {
        let queue = Queue::new(0, 0, 8).unwrap();
        let pending: Vec<_> = (0..4).map(|_| queue.admit(RequestId::default()).unwrap()).collect();
        assert!(!readable(&queue));
        pending.iter().for_each(|f| complete(&queue, f));
        assert!(readable(&queue));
        assert_eq!(queue.poll(1).len(), 1);
        assert!(readable(&queue));
        rustix::io::read(queue.event(), &mut [0; 8]).unwrap();
        assert_eq!(queue.poll(1).len(), 1);
        assert!(readable(&queue), "two wait still");
        assert_eq!(queue.wait(8, kvkeep_waiting::patience()).len(), 2);
        assert!(!readable(&queue));
        assert!(queue.wait(8, Duration::from_millis(1)).is_empty());
    }

    #[test]
    fn a_ticket_says_where_it_came_from() {
        let queue = Queue::new(u16::MAX, 15, 2).unwrap();
        let pending = queue.admit(RequestId::new(b"r").unwrap()).unwrap();
        let ticket = Ticket::from_bits(pending.ticket.to_bits());
        assert_eq!((ticket.generation(), ticket.queue()), (u16::MAX, 15));
        assert!(queue.pending(ticket).unwrap().is_some());
        assert_eq!(queue.pending_calls(Some(&RequestId::new(b"r").unwrap())).len(), 1);
        assert!(queue.pending_calls(Some(&RequestId::new(b"s").unwrap())).is_empty());
        complete(&queue, &pending);
        assert!(queue.pending(ticket).unwrap().is_none(), "it has ended");
        assert!(queue.pending(Ticket::new(u16::MAX, 15, 2)).is_err(), "it was never given out");
    }
}
