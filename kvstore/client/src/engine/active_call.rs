//! Running calls. The caller either waits for the result or polls a queue.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::time::Instant;

use kvkeep_core::MissReason;

use super::call_in_pieces::CallInPieces;
use super::fallback::Miss;
use super::io::Io;
use super::queue::{Outcome, PendingCall, Queue, Request};
use crate::call::Call;
use crate::error::{ErrorKind, Result};
use crate::process::lock;
use crate::put::PartOutcome;

/// Receiver of the result.
pub(super) enum Recipient {
    Queue(Arc<Queue>),
    Thread(SyncSender<Outcome>),
}

/// A running call. It delivers exactly one result. If it is dropped early because of a panic or the end of the engine,
/// the result is a miss.
pub(super) struct ActiveCall {
    io: Arc<Io>,
    pending: Arc<PendingCall>,
    /// `None` after the result was delivered.
    request: Option<(Request, Recipient)>,
}

impl ActiveCall {
    pub(super) fn new(io: &Arc<Io>, pending: Arc<PendingCall>, request: Request, recipient: Recipient) -> Self {
        io.in_flight.fetch_add(1, Ordering::AcqRel);
        Self { io: Arc::clone(io), pending, request: Some((request, recipient)) }
    }

    pub(super) async fn run(mut self, call: Call, until: Instant) {
        if let Some((request, _)) = &self.request {
            let outcome = answer(&self.io, request, &call, until, &self.pending).await;
            self.end(|_| outcome.unwrap_or_else(Outcome::Invalid));
        }
    }

    fn end(&mut self, outcome: impl FnOnce(&Request) -> Outcome) {
        let Some((request, recipient)) = self.request.take() else { return };
        let outcome = outcome(&request);
        // Drop the request first: the memory belongs to the caller again when it gets the result.
        drop(request);
        self.io.in_flight.fetch_sub(1, Ordering::AcqRel);
        match recipient {
            Recipient::Thread(answer) => drop(answer.send(outcome)),
            Recipient::Queue(queue) => {
                let cancelled = self.pending.is_cancelled() && was_cancelled(&outcome);
                lock(&self.io.counts).completed += 1;
                lock(&self.io.counts).cancelled += u64::from(cancelled);
                queue.complete(&self.pending, cancelled, outcome);
            }
        }
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        let in_doubt = self.pending.named_memory.load(Ordering::Acquire);
        let io = Arc::clone(&self.io);
        self.end(|request| {
            lock(&io.counts).lost += 1;
            request.miss(Miss::of(MissReason::Unreachable), in_doubt)
        });
    }
}

/// Returns the result of a call, with misses if the server is unreachable.
///
/// # Errors
/// The call is invalid.
pub(super) async fn answer(
    io: &Io,
    request: &Request,
    call: &Call,
    until: Instant,
    pending: &PendingCall,
) -> Result<Outcome> {
    let transfer = || CallInPieces::new(io, call, until, request.is_sliding(), pending);
    match request {
        Request::Get { items, buffers, lease, .. } => transfer().get(items, buffers, *lease).await.map(Outcome::Get),
        Request::Put(put, _) => transfer().put(put).await.map(Outcome::Put),
        Request::Lookup(queries) => tokio::select! {
            biased;
            found = io.lookup_many(queries, call, until) => found.map(Outcome::Lookup),
            () = pending.cancel.notified() => Ok(request.miss(Miss::of(MissReason::Cancelled), false)),
        },
    }
}

/// Whether the cancellation ended the call. A call can also complete before it notices the cancellation.
fn was_cancelled(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Get(got) => got.iter().any(|g| g.reason == Some(MissReason::Cancelled)),
        Outcome::Put(outcomes) => {
            outcomes.iter().any(|o| matches!(o, PartOutcome::Refused(e) if e.kind() == ErrorKind::Cancelled))
        }
        Outcome::Lookup(found) => found.iter().flatten().any(|m| m.reason == Some(MissReason::Cancelled)),
        Outcome::Invalid(_) => false,
    }
}
