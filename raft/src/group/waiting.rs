//! Pending requests: proposals wait until their entry is applied, reads until the state is recent enough.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::oneshot;

use crate::error::{Error, ErrorKind, Result};
use crate::machine::ApplyOutput;

/// Result of a command.
#[derive(Debug)]
pub struct ProposalResult {
    /// The index of its entry in the log.
    pub index: u64,
    /// The reply of the state machine.
    pub reply: ApplyOutput,
}

impl ProposalResult {
    /// The reply, converted to its real type.
    ///
    /// # Errors
    /// `Broken` if the reply of the state machine has another type.
    pub fn take<T: 'static>(self) -> Result<T> {
        let wrong = |_| Error::new(ErrorKind::Broken, "the reply of the state machine has an unexpected type");
        self.reply.downcast::<T>().map(|reply| *reply).map_err(wrong)
    }
}

/// A share of the limits for accepted requests. Dropping it returns the share.
#[derive(Debug)]
pub(crate) struct Permit {
    requests: Arc<AtomicUsize>,
    bytes_taken: Arc<AtomicUsize>,
    bytes: usize,
}

impl Permit {
    /// Takes a share for one request of this many bytes, unless a limit would be exceeded.
    pub fn take(
        requests: &Arc<AtomicUsize>,
        max_requests: usize,
        bytes_taken: &Arc<AtomicUsize>,
        max_bytes: usize,
        bytes: usize,
    ) -> Option<Self> {
        let add = |to: &AtomicUsize, n: usize, max: usize| {
            to.try_update(Ordering::AcqRel, Ordering::Acquire, |now| now.checked_add(n).filter(|sum| *sum <= max))
                .is_ok()
        };
        if !add(requests, 1, max_requests) {
            return None;
        }
        if !add(bytes_taken, bytes, max_bytes) {
            requests.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        Some(Self { requests: Arc::clone(requests), bytes_taken: Arc::clone(bytes_taken), bytes })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.requests.fetch_sub(1, Ordering::AcqRel);
        self.bytes_taken.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// Sends the answer to a request. Its share of the limits is returned before the answer arrives.
#[derive(Debug)]
pub(crate) struct Responder<T> {
    pub answer: oneshot::Sender<Result<T>>,
    pub permit: Permit,
}

impl<T> Responder<T> {
    pub fn respond(self, answer: Result<T>) {
        drop(self.permit);
        // Sending fails if the caller does not wait any more.
        let _ = self.answer.send(answer);
    }
}

#[derive(Debug)]
struct PendingProposal {
    index: u64,
    term: u64,
    /// In ticks of the group.
    deadline: u64,
    responder: Responder<ProposalResult>,
}

/// A command that was forwarded to the leader.
#[derive(Debug)]
struct ForwardedProposal {
    number: u64,
    term: u64,
    /// In ticks of the group.
    deadline: u64,
    responder: Responder<ProposalResult>,
}

#[derive(Debug)]
struct PendingRead {
    id: u64,
    /// Known when the leader has answered.
    index: Option<u64>,
    responder: Responder<u64>,
}

/// All pending requests of one group on this node.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    /// Sorted by index, and so by deadline.
    proposed: VecDeque<PendingProposal>,
    /// Sorted by number, and so by term and deadline.
    forwarded: VecDeque<ForwardedProposal>,
    next_forwarded: u64,
    reads: VecDeque<PendingRead>,
    next_read: u64,
    ticks: u64,
    /// Most ticks that a proposal may take.
    timeout: u64,
}

impl PendingRequests {
    /// `first`: a number that is higher than those of all commands and reads that this node sent to a leader before its start.
    pub fn new(timeout: u64, first: u64) -> Self {
        Self {
            proposed: VecDeque::new(),
            forwarded: VecDeque::new(),
            next_forwarded: first,
            reads: VecDeque::new(),
            next_read: first,
            ticks: 0,
            timeout,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.proposed.is_empty() && self.forwarded.is_empty() && self.reads.is_empty()
    }

    /// Adds a proposal with its index in this node's log. It is not committed yet.
    pub fn proposed(&mut self, index: u64, term: u64, responder: Responder<ProposalResult>) {
        // If an index is used again, an earlier leadership has lost the entry there and all entries after it.
        while let Some(lost) = self.proposed.pop_back_if(|p| p.index >= index) {
            lost.responder.respond(Err(superseded(lost.index, lost.term)));
        }
        let deadline = self.ticks + self.timeout;
        self.proposed.push_back(PendingProposal { index, term, deadline, responder });
    }

    /// Adds a command that is forwarded to the leader of this term. Returns its number.
    pub fn forward(&mut self, term: u64, responder: Responder<ProposalResult>) -> u64 {
        self.next_forwarded += 1;
        let (number, deadline) = (self.next_forwarded, self.ticks + self.timeout);
        self.forwarded.push_back(ForwardedProposal { number, term, deadline, responder });
        number
    }

    /// Refuses the forwarded commands from this number on, because there is no leader.
    pub fn refuse_forwarded(&mut self, first: u64, error: &Error) {
        while let Some(refused) = self.forwarded.pop_back_if(|f| f.number >= first) {
            refused.responder.respond(Err(error.clone()));
        }
    }

    /// An entry of this term is being applied. Commands that were forwarded in an earlier term and are not applied yet are
    /// lost: only the leader of that term could have accepted them, and its entries come before those of later terms.
    pub fn term_applied(&mut self, term: u64) {
        while let Some(lost) = self.forwarded.pop_front_if(|f| f.term < term) {
            lost.responder.respond(Err(superseded(0, lost.term).with("lost_before_term", term)));
        }
    }

    /// A command that this node has forwarded was applied.
    pub fn forwarded_applied(&mut self, number: u64, index: u64, reply: ApplyOutput) {
        if let Ok(at) = self.forwarded.binary_search_by_key(&number, |f| f.number)
            && let Some(applied) = self.forwarded.remove(at)
        {
            applied.responder.respond(Ok(ProposalResult { index, reply }));
        }
    }

    /// Ends proposals after their timeout. A later leader may still commit them.
    pub fn tick(&mut self) {
        self.ticks += 1;
        let late = || Err(unknown("no majority of the group has confirmed it before the timeout"));
        while let Some(p) = self.proposed.pop_front_if(|p| p.deadline <= self.ticks) {
            p.responder.respond(late());
        }
        while let Some(f) = self.forwarded.pop_front_if(|f| f.deadline <= self.ticks) {
            f.responder.respond(late());
        }
    }

    /// The entry at this index was applied. It is the pending proposal only if the term is the same.
    pub fn applied(&mut self, index: u64, term: u64, reply: ApplyOutput) {
        self.skipped(index - 1);
        if let Some(p) = self.proposed.pop_front_if(|p| p.index == index) {
            p.responder.respond(if p.term == term {
                Ok(ProposalResult { index, reply })
            } else {
                Err(superseded(index, p.term).with("taken_by_term", term))
            });
        }
    }

    fn skipped(&mut self, index: u64) {
        while let Some(p) = self.proposed.pop_front_if(|p| p.index <= index) {
            p.responder.respond(Err(unknown("a snapshot has replaced the log")));
        }
    }

    /// A snapshot has replaced everything up to this index, so it is unknown which entries were applied.
    pub fn snapshot_installed(&mut self, index: u64) {
        self.skipped(index);
        for f in self.forwarded.drain(..) {
            f.responder.respond(Err(unknown("a snapshot has replaced the log")));
        }
    }

    /// Adds a read that waits for its index. Returns the id for the request to raft.
    pub fn read(&mut self, responder: Responder<u64>) -> u64 {
        self.next_read += 1;
        self.reads.push_back(PendingRead { id: self.next_read, index: None, responder });
        self.next_read
    }

    /// Sets the index of a read.
    pub fn read_index(&mut self, id: u64, index: u64) {
        if let Some(read) = self.reads.iter_mut().find(|r| r.id == id) {
            read.index = Some(index);
        }
    }

    /// Reads that must be requested from raft again. Raft drops requests without an error while there is no leader, and
    /// while a new leader has committed nothing in its term.
    pub fn reads_without_index(&mut self) -> Vec<u64> {
        self.reads.retain(|r| !r.responder.answer.is_closed());
        self.reads.iter().filter(|r| r.index.is_none()).map(|r| r.id).collect()
    }

    /// Answers the reads for which `applied` is recent enough.
    pub fn answer_reads(&mut self, applied: u64) {
        let mut at = 0;
        while at < self.reads.len() {
            if self.reads[at].index.is_some_and(|index| index <= applied)
                && let Some(read) = self.reads.remove(at)
            {
                read.responder.respond(Ok(applied));
            } else {
                at += 1;
            }
        }
    }

    /// The group ends. Accepted commands may have been applied or not.
    pub fn fail(&mut self, error: &Error) {
        let proposed = self.proposed.drain(..).map(|p| p.responder);
        for responder in proposed.chain(self.forwarded.drain(..).map(|f| f.responder)) {
            responder.respond(Err(unknown("the group failed").with("cause", error)));
        }
        for read in self.reads.drain(..) {
            read.responder.respond(Err(error.clone()));
        }
    }
}

fn superseded(index: u64, term: u64) -> Error {
    Error::new(ErrorKind::Superseded, "an entry of another leader has replaced the command")
        .with("index", index)
        .with("term", term)
}

fn unknown(why: &'static str) -> Error {
    Error::new(ErrorKind::Unknown, "the result of the command is unknown: it may be applied or not").with("why", why)
}
