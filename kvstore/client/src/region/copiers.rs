//! Threads that copy between the memory of an engine and shared memory. They wait on locks of the standard library, unlike those of
//! tokio's blocking pool, so a fork cannot leave a lock behind that the child needs.

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, RwLock};

use kvkeep_core::SUM_CHUNK_BYTES;
use tokio::sync::oneshot;

use crate::process::{lock, processors};

/// More threads than this only compete for the bandwidth of the memory.
const MAX_THREADS: usize = 16;
/// A thread copies at most this much at a time. No more than this is faster on the calling thread than after waking another.
const PIECE_BYTES: u64 = 16 * SUM_CHUNK_BYTES as u64;

/// The threads of one client. They start with its first large copy, and end with it.
#[derive(Default)]
pub(crate) struct Copiers(OnceLock<(Arc<JobQueue>, usize)>);

impl Drop for Copiers {
    fn drop(&mut self) {
        if let Some((queue, threads)) = self.0.get() {
            queue.push(None, *threads);
        }
    }
}

/// At most one entry per thread for each running call. `None` ends a thread.
#[derive(Default)]
struct JobQueue {
    entries: Mutex<VecDeque<Option<Arc<CopyJob>>>>,
    is_filled: Condvar,
}

impl JobQueue {
    /// Wakes all threads with one system call, because the first of them can take the processor of the caller.
    fn push(&self, entry: Option<Arc<CopyJob>>, threads: usize) {
        lock(&self.entries).extend(std::iter::repeat_n(entry, threads));
        self.is_filled.notify_all();
    }

    fn pop(&self) -> Option<Arc<CopyJob>> {
        let entries = self.is_filled.wait_while(lock(&self.entries), |entries| entries.is_empty());
        entries.unwrap_or_else(PoisonError::into_inner).pop_front().flatten()
    }
}

/// Copies a range of the part with this index.
type CopyPiece = dyn Fn(usize, Range<u64>) + Send + Sync;

/// The copies of one call, which several threads share.
struct CopyJob {
    pieces: Vec<(usize, Range<u64>)>,
    next: AtomicUsize,
    /// Locked for reading during each copy. `None` after the call has ended.
    copy: Arc<RwLock<Option<Box<CopyPiece>>>>,
    unfinished: AtomicUsize,
    /// Gets the number of unfinished pieces when all threads have left the job.
    done: Option<oneshot::Sender<usize>>,
}

impl Drop for CopyJob {
    fn drop(&mut self) {
        // This fails if the call has ended.
        let _ = self.done.take().map(|done| done.send(*self.unfinished.get_mut()));
    }
}

/// Waits for the running pieces and prevents further ones, so that the memory belongs to the engine again.
struct EndOfCopies(Arc<RwLock<Option<Box<CopyPiece>>>>);

impl Drop for EndOfCopies {
    fn drop(&mut self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl CopyJob {
    fn work(&self) {
        while let Some((part, range)) = self.pieces.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            let Some(copy) = &*self.copy.read().unwrap_or_else(PoisonError::into_inner) else { return };
            copy(*part, range.clone());
            self.unfinished.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Copiers {
    /// Calls `copy` for all pieces of parts with these sizes. Pieces begin at multiples of [`SUM_CHUNK_BYTES`]. If the future is
    /// dropped, no copy runs afterwards.
    pub(crate) async fn run(&self, sizes: Vec<u64>, copy: impl Fn(usize, Range<u64>) + Send + Sync + 'static) {
        let of_part = |(part, &bytes): (usize, &u64)| {
            (0..bytes).step_by(PIECE_BYTES as usize).map(move |at| (part, at..bytes.min(at + PIECE_BYTES)))
        };
        let pieces: Vec<_> = sizes.iter().enumerate().flat_map(of_part).collect();
        let wanted = sizes.iter().sum::<u64>().div_ceil(PIECE_BYTES) as usize;
        let end = EndOfCopies(Arc::new(RwLock::new(Some(Box::new(copy)))));
        let (sender, done) = oneshot::channel();
        let unfinished = AtomicUsize::new(pieces.len());
        let next = AtomicUsize::new(0);
        let copy = Arc::clone(&end.0);
        let job = Arc::new(CopyJob { pieces, next, copy, unfinished, done: Some(sender) });
        if let Some((queue, threads @ 1..)) = (wanted > 1).then(|| self.0.get_or_init(start)) {
            queue.push(Some(job), wanted.min(*threads));
        } else {
            job.work();
            drop(job);
        }
        // A copy that has panicked must not pass for a finished one.
        assert_eq!(done.await, Ok(0), "a thread of the SDK has panicked during a copy");
    }
}

/// Starts the threads, and returns their queue and their number.
fn start() -> (Arc<JobQueue>, usize) {
    let queue = Arc::new(JobQueue::default());
    let threads = processors().min(MAX_THREADS);
    let spawn = |&thread: &usize| {
        let queue = Arc::clone(&queue);
        let run = move || {
            keep_to_share(thread, threads);
            while let Some(job) = queue.pop() {
                // The call reports a panic, and later calls need the thread.
                let _ = catch_unwind(AssertUnwindSafe(|| job.work()));
            }
        };
        std::thread::Builder::new().name("kvkeep-copy".into()).spawn(run).is_ok()
    };
    let started = (0..threads).filter(spawn).count();
    (queue, started)
}

/// Restricts this thread to its share of the processors that it may use. Threads that are woken together otherwise often get the same
/// processor, and the scheduler separates them only after most copies have ended. A failure only costs speed.
fn keep_to_share(share: usize, shares: usize) {
    // SAFETY: a set is plain bits, all indices are below its size, and the calls get its size in bytes.
    unsafe {
        let [mut allowed, mut own] = std::mem::zeroed::<[libc::cpu_set_t; 2]>();
        libc::sched_getaffinity(0, size_of_val(&allowed), &raw mut allowed);
        let allowed = (0..libc::CPU_SETSIZE as usize).filter(|processor| libc::CPU_ISSET(*processor, &allowed));
        allowed.skip(share).step_by(shares).for_each(|processor| libc::CPU_SET(processor, &mut own));
        // The kernel refuses an empty set.
        libc::sched_setaffinity(0, size_of_val(&own), &raw const own);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn every_byte_is_copied_once() {
        for sizes in [vec![], vec![7], vec![PIECE_BYTES, 0, 5 * PIECE_BYTES + 1, 3]] {
            let copied = Arc::new(Mutex::new(vec![0; sizes.len()]));
            let counts = Arc::clone(&copied);
            Copiers::default()
                .run(sizes.clone(), move |part, range| lock(&counts)[part] += range.end - range.start)
                .await;
            assert_eq!(*lock(&copied), sizes);
        }
    }

    #[test]
    fn no_two_threads_may_use_the_same_processor() {
        let allowed = |share: Option<usize>| {
            let read = move || {
                share.inspect(|share| keep_to_share(*share, processors()));
                let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
                let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:")).unwrap();
                mask.chars().filter_map(|digit| digit.to_digit(16)).map(u32::count_ones).sum::<u32>()
            };
            std::thread::spawn(read).join().unwrap()
        };
        assert_eq!((0..processors()).map(|share| allowed(Some(share))).sum::<u32>(), allowed(None));
    }

    #[tokio::test]
    async fn no_copy_runs_after_its_call_was_dropped() {
        let copiers = Copiers::default();
        let steps = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&steps);
        let copy = move |_, _| {
            std::thread::sleep(Duration::from_millis(2));
            counted.fetch_add(1, Ordering::SeqCst);
        };
        let copying = copiers.run(vec![100_000 * PIECE_BYTES], copy);
        assert!(tokio::time::timeout(Duration::from_millis(20), copying).await.is_err());
        let at_the_end = steps.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(steps.load(Ordering::SeqCst), at_the_end);
    }
}
