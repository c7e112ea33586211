//! Queue pairs, and the reads that own their buffers.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, mem};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::device::{Device, DevicePair, OnCompletion, RemoteAddress, WorkRequest};
use crate::endpoint::PairEndpoint;
use crate::error::{Error, Result};
use crate::memory::{ReadTarget, Registration};

/// A connection between two cards. Any failed read breaks it for good, and dropping it aborts its reads.
pub struct QueuePair {
    device: Arc<dyn Device>,
    queue: Arc<SendQueue>,
}

/// Each posted read refers to this, so the device's pair outlives all of them.
struct SendQueue {
    pair: Arc<dyn DevicePair>,
    state: Mutex<SendState>,
}

#[derive(Default)]
struct SendState {
    is_connected: bool,
    posted: usize,
    /// Reads for which the card has no room yet. Each holds registered memory, which bounds their number.
    waiting: VecDeque<(WorkRequest, OnCompletion)>,
    failure: Option<Error>,
}

/// Returns the buffer once the card has finished with it. If this is dropped, the buffer is dropped at that time instead.
#[must_use = "the read continues, but its buffer is lost"]
pub struct PendingRead<B>(oneshot::Receiver<(B, Result<()>)>);

impl QueuePair {
    pub(crate) fn new(device: Arc<dyn Device>, pair: Arc<dyn DevicePair>) -> Self {
        Self { device, queue: Arc::new(SendQueue { pair, state: Mutex::default() }) }
    }

    /// What the peer needs for [`Self::connect`].
    pub fn endpoint(&self) -> PairEndpoint {
        self.queue.pair.endpoint()
    }

    /// Connects this end, with the smaller of the two MTUs. Blocks for seconds if the peer's address cannot be resolved.
    pub fn connect(&self, peer: &PairEndpoint) -> Result<()> {
        self.endpoint().port.check_peer(&peer.port)?;
        self.queue.pair.connect(peer)?;
        self.queue.state.lock().is_connected = true;
        Ok(())
    }

    /// Starts to fill `buffer`, without waiting for the result to be polled. After a failure, its contents are arbitrary.
    pub fn read<B: ReadTarget>(&self, mut buffer: B, within: &Registration, from: RemoteAddress) -> PendingRead<B> {
        let (start, len) = buffer.memory();
        let (sender, receiver) = oneshot::channel();
        let registration = within.clone();
        let done = move |result| {
            drop(registration);
            let _ = sender.send((buffer, result));
        };
        let is_registered = Arc::ptr_eq(&self.device, &within.device) && within.contains(start, len);
        match u32::try_from(len) {
            // Some cards take a length of 0 to mean 2 GiB.
            Ok(0) => done(Ok(())),
            Ok(len) if is_registered => {
                let request = WorkRequest { from, into: start.addr(), local_key: within.region.local_key(), len };
                self.queue.submit(request, Box::new(done));
            }
            Ok(_) => done(Err(Error::misuse("the destination of a read is not registered with its card"))),
            Err(_) => done(Err(Error::misuse(format!("a read of {len} bytes exceeds the limit of 4 GiB")))),
        }
        PendingRead(receiver)
    }

    /// Breaks the pair, so that all reads end soon and the peer can no longer read through it.
    pub fn abort(&self) {
        self.queue.fail(Error::flushed());
    }

    /// Whether it has ended with a [reset](crate::Card::is_reset) of its card.
    pub fn is_reset(&self) -> bool {
        self.device.is_reset()
    }

    /// What has broken the pair, if anything.
    pub fn failure(&self) -> Option<Error> {
        self.queue.state.lock().failure.clone()
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        self.abort();
    }
}

impl fmt::Debug for QueuePair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueuePair").field(&self.endpoint().number).finish()
    }
}

impl SendQueue {
    fn submit(self: &Arc<Self>, request: WorkRequest, done: OnCompletion) {
        let mut state = self.state.lock();
        if state.is_connected && state.failure.is_none() {
            state.waiting.push_back((request, done));
            self.post_waiting(&mut state);
            return;
        }
        let error = state.failure.clone().unwrap_or_else(|| Error::misuse("the queue pair is not connected"));
        drop(state);
        done(Err(error));
    }

    fn post_waiting(self: &Arc<Self>, state: &mut SendState) {
        while state.posted < self.pair.depth()
            && let Some((request, done)) = state.waiting.pop_front()
        {
            state.posted += 1;
            let queue = Arc::clone(self);
            // SAFETY: `done` owns the buffer and its registration, and `read` has checked that one contains the other.
            unsafe { self.pair.post(request, Box::new(move |result| done(queue.complete(result)))) };
        }
    }

    fn complete(self: Arc<Self>, result: Result<()>) -> Result<()> {
        let result = result.map_err(|error| self.fail(error));
        let mut state = self.state.lock();
        state.posted -= 1;
        self.post_waiting(&mut state);
        result
    }

    /// Returns the first failure, of which all later ones are consequences.
    fn fail(&self, error: Error) -> Error {
        let mut state = self.state.lock();
        if let Some(first) = &state.failure {
            return first.clone();
        }
        state.failure = Some(error.clone());
        let unposted = mem::take(&mut state.waiting);
        drop(state);
        self.pair.abort();
        for (_, done) in unposted {
            done(Err(error.clone()));
        }
        error
    }
}

impl<B> Future for PendingRead<B> {
    type Output = (B, Result<()>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|sent| sent.expect("a device completes every read"))
    }
}
