//! The threads on which an engine reads, writes, decrypts and verifies the bytes of its TCP connections.
//!
//! Each thread has a runtime of its own, and a job owns all that it uses, including its connection. Threads therefore never compete
//! for the client's locks, which a fork could not survive (see `engine::lifecycle`). For the same reason, jobs are not tokio's tasks,
//! whose wake-up from another thread takes a lock.

use std::panic::AssertUnwindSafe;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex};

use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};

use crate::process::lock;

/// The threads of one client. Another one starts when all are busy, and they end with the client.
pub(crate) struct TcpThreads {
    max_threads: usize,
    /// The thread that has waited longest for a job is first. Each running job holds a clone.
    started: Mutex<Vec<Arc<JobSender>>>,
}

/// Each job occupies a connection, which limits their number.
type JobSender = mpsc::UnboundedSender<BoxFuture<'static, ()>>;

/// Stops a job and waits for that, so that its memory belongs to the engine again.
struct EndOfJob {
    abort: AbortHandle,
    /// Disconnects when the job is gone.
    ended: Receiver<()>,
}

impl Drop for EndOfJob {
    fn drop(&mut self) {
        self.abort.abort();
        let _ = self.ended.recv(); // nothing is ever sent
    }
}

impl TcpThreads {
    pub(crate) fn new(max_threads: usize) -> Self {
        Self { max_threads, started: Mutex::default() }
    }

    /// Runs `work` on the least busy thread, or here if none can start. If the future is dropped, none of the work runs afterwards.
    /// That waits for the thread, so `work` must yield often.
    pub(crate) async fn run<T: Send + 'static>(&self, work: BoxFuture<'static, T>) -> T {
        let Some(queue) = self.choose() else { return work.await };
        let (work, abort) = abortable(work);
        let (sender, result) = oneshot::channel();
        let (running, ended) = sync_channel(0);
        let job = async move {
            // The call reports a panic, and other calls need the thread.
            let outcome = AssertUnwindSafe(work).catch_unwind().await;
            drop(running);
            if let Ok(Ok(value)) = outcome {
                drop(sender.send(value));
            }
        };
        drop(queue.send(job.boxed()));
        let _end = EndOfJob { abort, ended };
        result.await.expect("a thread of the SDK has panicked during a transfer")
    }

    fn choose(&self) -> Option<Arc<JobSender>> {
        let mut started = lock(&self.started);
        if started.len() < self.max_threads && started.iter().all(|queue| Arc::strong_count(queue) > 1) {
            started.extend(start().map(Arc::new));
        }
        let least_busy = (0..started.len()).min_by_key(|n| Arc::strong_count(&started[*n]))?;
        started[least_busy..].rotate_left(1);
        started.last().cloned()
    }
}

/// `None`: this process has no threads or descriptors left.
fn start() -> Option<JobSender> {
    let (ready, queue) = sync_channel(1);
    let run = move || {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
        let (queue, mut jobs): (JobSender, _) = mpsc::unbounded_channel();
        drop(ready.send(queue));
        runtime.block_on(stream::poll_fn(|cx| jobs.poll_recv(cx)).for_each_concurrent(None, |job| job));
    };
    std::thread::Builder::new().name("kvkeep-tcp".into()).spawn(run).ok()?;
    queue.recv().ok()
}
