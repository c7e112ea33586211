//! Events about stored and removed blocks, for threads that wait for them.
//!
//! A task of the I/O thread reads the stream, one batch ahead of the caller. If the caller is slow, flow control stops
//! the server, which then reports a gap.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvkeep_proto::v1;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

use super::Engine;
use super::process_state::Job;
use crate::call::Call;
use crate::error::Result;
use crate::events::Watch;
use crate::process::{PerProcess, lock};

/// A stream of events. It belongs to the process that opened it. If several threads use it, each batch goes to one of
/// them. Dropping it closes it.
#[derive(Debug)]
pub struct Events(PerProcess<Reader>);

/// Result of a wait for events.
#[derive(Debug)]
pub enum NextEvents {
    /// Some events. If `gap` is set, events were lost: open a new stream with a snapshot.
    Batch(v1::EventBatch),
    /// There were no events in this time.
    Nothing,
    /// The stream has ended: the server or the caller closed it, the engine was closed, or this is a forked child.
    End,
}

#[derive(Debug)]
struct Reader {
    batches: Mutex<mpsc::Receiver<Result<v1::EventBatch>>>,
    ended: AtomicBool,
    jobs: UnboundedSender<Option<Job>>,
    task: AbortHandle,
    /// Makes the task read the next batch.
    taken: Arc<Notify>,
}

impl Engine {
    /// Opens a stream of events of this namespace, or of all namespaces of the tenant. `snapshot` starts with one event
    /// for each cached block. `after_sequence` continues after an event and cannot be combined with a snapshot. The
    /// deadline of the call applies to the opening only.
    ///
    /// # Errors
    /// See [`Self::with_namespace`]. `throttled` if the server has too many watchers.
    pub fn watch_events(
        &self,
        all_namespaces: bool,
        snapshot: bool,
        after_sequence: u64,
        call: &Call,
    ) -> Result<Events> {
        let (sender, batches) = mpsc::channel();
        let taken = Arc::<Notify>::default();
        let next = Arc::clone(&taken);
        let task = self.with_namespace(call, async move |ns, call| {
            let watch = Watch {
                handle: (!all_namespaces).then_some(ns.handle),
                snapshot,
                after_sequence,
                want_empty_batches: false,
            };
            let mut stream = ns.client.watch_events(&watch, &call).await?;
            let reading = async move {
                while let Some(batch) = stream.next_batch().await {
                    let is_last = batch.is_err();
                    if sender.send(batch).is_err() || is_last {
                        return;
                    }
                    next.notified().await;
                }
            };
            Ok(tokio::spawn(reading).abort_handle())
        })?;
        let jobs = self.state()?.jobs.clone();
        let ended = AtomicBool::new(false);
        Ok(Events(PerProcess::of(Reader { batches: Mutex::new(batches), ended, jobs, task, taken })))
    }
}

impl Events {
    /// Waits for the next batch, at most `within`. If several threads call this, they wait one after the other.
    ///
    /// # Errors
    /// The stream failed and has ended, for example with `unreachable`.
    pub fn next_batch(&self, within: Duration) -> Result<NextEvents> {
        let Some(reader) = self.0.get().filter(|reader| !reader.ended.load(Ordering::Acquire)) else {
            return Ok(NextEvents::End);
        };
        match lock(&reader.batches).recv_timeout(within.min(super::MAX_WAIT)) {
            Ok(Ok(batch)) => {
                // Only the I/O thread wakes tasks, see `process_state`.
                let taken = Arc::clone(&reader.taken);
                reader.post(Box::new(move |_| taken.notify_one()));
                Ok(NextEvents::Batch(batch))
            }
            Err(RecvTimeoutError::Timeout) => Ok(NextEvents::Nothing),
            over => {
                reader.ended.store(true, Ordering::Release);
                over.map_or(Ok(NextEvents::End), |lost| lost.map(NextEvents::Batch))
            }
        }
    }

    /// Closes the stream, even if another thread waits for a batch. Can be repeated safely.
    pub fn close(&self) {
        if let Some(reader) = self.0.get() {
            reader.close();
        }
    }

    /// Whether the stream has ended.
    pub fn is_ended(&self) -> bool {
        self.0.get().is_none_or(|reader| reader.ended.load(Ordering::Acquire))
    }
}

impl Reader {
    fn post(&self, job: Job) {
        let _ = self.jobs.send(Some(job)); // fails if the engine was closed, which has ended the task
    }

    fn close(&self) {
        self.ended.store(true, Ordering::Release);
        let task = self.task.clone();
        self.post(Box::new(move |_| task.abort()));
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.close();
    }
}
