//! State of an engine in one process: I/O thread, client and queues. A forked child creates its own.
//!
//! Work reaches the I/O thread as jobs through a channel without locks. Where threads share a lock, it is one of the
//! standard library. Each of these is independent, so a new lock in a forked child is free, whatever the parent did.
//! `parking_lot`, and therefore tokio, keeps all waiting threads of a process in one table, which a fork can leave
//! locked for ever. Two threads must therefore never wait for such a lock: only the I/O thread uses the async client,
//! and only it wakes tasks.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, Once, Weak};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::config::EngineConfig;
use super::io::{Io, Release};
use super::queue::Queue;
use crate::block_protocol::tcp_options::TcpOptions;
use crate::client::Client;
use crate::config::OnUnreachable;
use crate::error::{Error, Result};
use crate::process::{self, lock};
use crate::region::{Region, RegionInner};

/// Name of the I/O thread.
const THREAD_NAME: &str = "kvkeep-engine";
/// Time for running calls to revoke their memory when an engine is dropped.
const CANCEL_WAIT: Duration = Duration::from_millis(50);
/// Longest wait for the I/O thread when an engine is dropped.
const MAX_STOP: Duration = Duration::from_secs(1);
/// The part of it for other threads of the runtime, such as DNS lookups.
const MAX_RUNTIME_STOP: Duration = Duration::from_millis(100);
/// Maximum number of waiting releases. Further leases end by themselves.
const MAX_RELEASES: usize = 64 << 10;
/// Number of releases in one call. Every server accepts this many.
const RELEASES_PER_CALL: usize = 128;
/// Maximum number of regions for [`super::Engine::describe`].
const MAX_REGIONS: usize = 256;

/// Work for the I/O thread. It must not block. Most jobs spawn a task.
pub(super) type Job = Box<dyn FnOnce(&Arc<Io>) + Send>;

pub(super) struct ProcessState {
    /// Number of forks between the process that opened the engine and this one, modulo 65,536.
    pub(super) generation: u16,
    pub(super) io: Arc<Io>,
    pub(super) queues: Vec<Arc<Queue>>,
    /// Jobs for the I/O thread. `None` ends it. The length is limited, because a waiting thread has one job, and
    /// submitted calls are counted.
    pub(super) jobs: UnboundedSender<Option<Job>>,
    started: Once,
    thread: Mutex<Thread>,
    releases: Arc<Mutex<Releases>>,
    regions: Mutex<Vec<Weak<RegionInner>>>,
}

enum Thread {
    Waiting(Runtime, UnboundedReceiver<Option<Job>>),
    Running(JoinHandle<()>),
    /// The thread could not be started or has been joined.
    Gone,
}

#[derive(Default)]
struct Releases {
    waiting: Vec<Release>,
    /// Whether a task is sending releases.
    sending: bool,
}

impl ProcessState {
    /// Creates everything except the thread. `before` is the state of the parent process in a forked child.
    ///
    /// # Errors
    /// `config` if the configuration is invalid or this process has no free descriptors.
    pub(super) fn new(config: &Arc<EngineConfig>, has_fixed_connections: bool, before: Option<&Self>) -> Result<Self> {
        let mut client = config.client.clone();
        client.on_unreachable = OnUnreachable::Misses;
        if before.is_some() {
            client.instance = process::fresh_instance();
        }
        let mut options = TcpOptions::of_engine(&client)?;
        if has_fixed_connections {
            options = options.limited_to(client.block_connections);
        }
        let generation = before.map_or(0, |b| b.generation.wrapping_add(1));
        let queue = |index| Queue::new(generation, index, config.max_in_flight).map(Arc::new);
        let queues = (0..config.queues).map(queue).collect::<Result<_>>()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .thread_name(THREAD_NAME)
            .build()
            .map_err(|e| Error::config("the runtime of the engine cannot be created").caused_by(e))?;
        // gRPC channels are tasks. They run when the thread starts.
        let entered = runtime.enter();
        let client = Client::with_options(client, options);
        drop(entered);
        let (jobs, receiver) = unbounded_channel();
        match client {
            Ok(client) => Ok(Self {
                generation,
                io: Arc::new(Io::new(client, Arc::clone(config))),
                queues,
                jobs,
                started: Once::new(),
                thread: Mutex::new(Thread::Waiting(runtime, receiver)),
                releases: Arc::default(),
                regions: Mutex::default(),
            }),
            Err(e) => {
                // Does not wait. Dropping the runtime would, and fails on a thread of another runtime.
                runtime.shutdown_background();
                Err(e)
            }
        }
    }

    /// Sends a job to the I/O thread, and starts the thread if necessary. Returns `false` if the thread cannot run.
    pub(super) fn post(&self, job: Job) -> bool {
        self.started.call_once(|| {
            let mut thread = lock(&self.thread);
            if let Thread::Waiting(runtime, jobs) = std::mem::replace(&mut *thread, Thread::Gone) {
                let io = Arc::clone(&self.io);
                let spawned = std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(|| run(runtime, jobs, io));
                // Without the thread, the receiver is dropped, and every call is a miss.
                *thread = spawned.map_or(Thread::Gone, Thread::Running);
            }
        });
        self.jobs.send(Some(job)).is_ok()
    }

    /// Runs a future on the I/O thread and waits for its result, at most `within`. Returns `None` if there is none.
    ///
    /// The future makes no further step after that, because a result that nobody takes could contain a lease. This matters when the whole
    /// process was paused, since the reply and the end of the wait then arrive together.
    pub(super) fn ask<T, F>(&self, within: Duration, work: impl FnOnce(Arc<Io>) -> F + Send + 'static) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        const WAITING: u8 = 0;
        const IN_STEP: u8 = 1;
        const GIVEN_UP: u8 = 2;
        /// Longest wait for the step that is running when the time is over.
        const MAX_STEP: Duration = Duration::from_millis(100);
        let (sender, answer) = sync_channel(1);
        let state = Arc::new(AtomicU8::new(WAITING));
        let shared = Arc::clone(&state);
        let job = move |io: &Arc<Io>| {
            let mut work = Box::pin(work(Arc::clone(io)));
            let change = move |from, to| shared.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok();
            tokio::spawn(std::future::poll_fn(move |cx| {
                if !change(WAITING, IN_STEP) {
                    return Poll::Ready(());
                }
                match work.as_mut().poll(cx) {
                    Poll::Ready(result) => drop(sender.send(result)),
                    Poll::Pending if change(IN_STEP, WAITING) => return Poll::Pending,
                    Poll::Pending => {}
                }
                Poll::Ready(())
            }));
        };
        // If the thread does not run, the job and its sender are dropped, which ends the wait at once.
        self.post(Box::new(job));
        answer.recv_timeout(within).ok().or_else(|| match state.swap(GIVEN_UP, Ordering::AcqRel) {
            IN_STEP => answer.recv_timeout(MAX_STEP).ok(),
            _ => None,
        })
    }

    /// Ends leases in the background. Returns `false` if too many releases are waiting.
    pub(super) fn release(&self, releases: impl Iterator<Item = Release>) -> bool {
        {
            let mut known = lock(&self.releases);
            let before = known.waiting.len();
            known.waiting.extend(releases);
            if known.waiting.len() > MAX_RELEASES {
                known.waiting.truncate(before);
                return false;
            }
            if std::mem::replace(&mut known.sending, true) {
                return true;
            }
        }
        let releases = Arc::clone(&self.releases);
        let job = move |io: &Arc<Io>| {
            let io = Arc::clone(io);
            tokio::spawn(async move {
                while let Some(batch) = next_releases(&releases) {
                    io.release(batch).await;
                }
            });
        };
        self.post(Box::new(job))
    }

    /// Stores references to regions for [`super::Engine::describe`].
    pub(super) fn remember_regions<'a>(&self, regions: impl Iterator<Item = &'a Region>) {
        let mut known = lock(&self.regions);
        for region in regions {
            if known.iter().rev().any(|k| std::ptr::eq(k.as_ptr(), Arc::as_ptr(&region.0))) {
                continue;
            }
            if known.len() >= MAX_REGIONS {
                known.retain(|k| k.strong_count() > 0);
                known.truncate(MAX_REGIONS - 1);
            }
            known.push(Arc::downgrade(&region.0));
        }
    }

    /// Returns the used regions that still exist.
    pub(super) fn regions(&self) -> Vec<Region> {
        lock(&self.regions).iter().filter_map(Weak::upgrade).map(Region).collect()
    }
}

/// Returns the next releases to send, or `None` if there are none.
fn next_releases(releases: &Mutex<Releases>) -> Option<Vec<Release>> {
    let mut known = lock(releases);
    if known.waiting.is_empty() {
        // Free the memory of a large list.
        *known = Releases::default();
        return None;
    }
    let from = known.waiting.len().saturating_sub(RELEASES_PER_CALL);
    Some(known.waiting.split_off(from))
}

fn run(runtime: Runtime, mut jobs: UnboundedReceiver<Option<Job>>, io: Arc<Io>) {
    runtime.block_on(async {
        while let Some(Some(job)) = jobs.recv().await {
            job(&io);
        }
    });
    // Nobody runs later jobs. Dropping them wakes the threads that wait for them.
    drop(jobs);
    // Running calls were cancelled. Wait until they have revoked their memory.
    let cancelled = async {
        while io.in_flight.load(Ordering::Acquire) > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    // After that time, the runtime drops the calls.
    let _ = runtime.block_on(async { tokio::time::timeout(CANCEL_WAIT, cancelled).await });
    runtime.shutdown_timeout(MAX_RUNTIME_STOP);
}

impl Drop for ProcessState {
    fn drop(&mut self) {
        match std::mem::replace(&mut *lock(&self.thread), Thread::Gone) {
            // Does not wait, because this may be a thread of another runtime.
            Thread::Waiting(runtime, _) => runtime.shutdown_background(),
            Thread::Running(thread) => {
                let pending: Vec<_> = self.queues.iter().flat_map(|q| q.pending_calls(None)).collect();
                self.post(Box::new(move |_| {
                    pending.iter().filter(|f| f.mark_cancelled()).for_each(|f| f.cancel.notify_one());
                }));
                let _ = self.jobs.send(None); // fails if the thread has ended
                let until = Instant::now() + MAX_STOP;
                while !thread.is_finished() && Instant::now() < until {
                    std::thread::sleep(Duration::from_millis(1));
                }
                if thread.is_finished() {
                    let _ = thread.join(); // the panic handler has printed a panic
                }
            }
            Thread::Gone => {}
        }
    }
}
