//! The lock of the directory.
//!
//! Searches share it. Changes exclude all others, and most of their time goes to cache misses, which a batch shares or overlaps.
//! Tasks that each change one part therefore queue their calls, and the next one to lock the directory makes them all (flat
//! combining).

mod profile;

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use kvkeep_core::Digest;
use kvkeep_core::directory::{Directory, warm_for_change};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::oneshot;

use super::SLICE_KEYS;
pub use profile::{Holder, LockProfile};
use profile::{Profiler, Stopwatch};

/// Longest time for which a call that nobody waits for stays queued.
const PATIENCE: Duration = Duration::from_millis(20);

pub(super) struct DirectoryLock {
    directory: RwLock<Directory>,
    /// One call for each [`WaitingCall`]. Calls leave only under the lock of the directory.
    queue: Mutex<CallQueue>,
    profiler: Profiler,
}

#[derive(Default)]
struct CallQueue {
    calls: VecDeque<(Digest, Box<dyn Call>)>,
    /// The number of calls that have ever left.
    taken: u64,
}

impl CallQueue {
    fn added(&self) -> u64 {
        self.taken + self.calls.len() as u64
    }
}

impl DirectoryLock {
    pub(super) fn new(directory: Directory) -> Self {
        Self { directory: RwLock::new(directory), queue: Mutex::default(), profiler: Profiler::default() }
    }

    /// Locks the directory for a search. It lacks the changes that are queued.
    #[track_caller]
    pub(super) fn read(&self) -> SharedDirectory<'_> {
        let locked = self.directory.read();
        SharedDirectory { _stopwatch: self.profiler.stopwatch(true), locked }
    }

    /// Locks the directory for a change, and makes a slice of the queued calls.
    #[track_caller]
    pub(super) fn lock(&self) -> DirectoryGuard<'_> {
        let mut locked = self.directory.write();
        let made = self.make_slice(&mut locked);
        DirectoryGuard { _stopwatch: self.profiler.stopwatch(false), locked, _made: made, profiler: &self.profiler }
    }

    fn make_slice(&self, directory: &mut Directory) -> Vec<(Digest, Box<dyn Call>)> {
        let mut queue = self.queue.lock();
        let count = queue.calls.len().min(SLICE_KEYS);
        if count == 0 {
            return Vec::new();
        }
        let _stopwatch = self.profiler.stopwatch(false);
        let mut calls: Vec<_> = queue.calls.drain(..count).collect();
        queue.taken += count as u64;
        drop(queue);
        warm_for_change(directory, calls.iter().map(|(block, _)| block));
        calls.iter_mut().for_each(|(_, call)| call.make(directory));
        calls
    }

    /// Makes a call for each item, and releases the lock after each slice.
    pub(super) fn each<I, T>(&self, items: &[I], mut call: impl FnMut(&mut Directory, &I) -> T) -> Vec<T> {
        let mut results = Vec::with_capacity(items.len());
        for slice in items.chunks(SLICE_KEYS) {
            let mut directory = self.lock();
            results.extend(slice.iter().map(|item| call(&mut directory, item)));
        }
        results
    }

    /// Queues a change of a block. Calls are made in order, each of them once.
    pub(super) fn queue<T: Send + 'static>(
        &self,
        block: Digest,
        call: impl FnMut(&mut Directory) -> T + Send + 'static,
    ) -> WaitingCall<'_, T> {
        let (sender, result) = oneshot::channel();
        let call = Box::new(CallOf { call, result: None, sender: Some(sender) });
        let mut queue = self.queue.lock();
        queue.calls.push_back((block, call));
        WaitingCall { lock: self, number: queue.added(), queued: queue.calls.len(), result }
    }

    /// Lets every later search see the changes that are queued.
    pub(super) fn make_queued(&self) {
        let last = self.queue.lock().added();
        self.make_up_to(last);
    }

    fn make_up_to(&self, number: u64) {
        while self.queue.lock().taken < number {
            drop(self.lock());
        }
    }
}

/// A queued change. It answers when it is dropped, which happens after the lock is released.
trait Call: Send {
    fn make(&mut self, directory: &mut Directory);
}

struct CallOf<F, T> {
    call: F,
    result: Option<T>,
    sender: Option<oneshot::Sender<T>>,
}

impl<F: FnMut(&mut Directory) -> T + Send, T: Send> Call for CallOf<F, T> {
    fn make(&mut self, directory: &mut Directory) {
        self.result = Some((self.call)(directory));
    }
}

impl<F, T> Drop for CallOf<F, T> {
    fn drop(&mut self) {
        if let (Some(sender), Some(result)) = (self.sender.take(), self.result.take()) {
            drop(sender.send(result));
        }
    }
}

/// The result of a queued call. If this value is dropped, every later search sees the change, so that it does not outlive the
/// claims of its caller.
#[must_use]
pub(super) struct WaitingCall<'a, T> {
    lock: &'a DirectoryLock,
    number: u64,
    /// The length of the queue with this call.
    queued: usize,
    result: oneshot::Receiver<T>,
}

impl<T> WaitingCall<'_, T> {
    /// Lets the tasks that are ready queue their calls too, and then makes them.
    pub(super) async fn soon(self) -> T {
        tokio::task::yield_now().await;
        self.now().await
    }

    /// Leaves the call to the next holder of the lock, unless `batch` calls are queued or [`PATIENCE`] ends.
    pub(super) async fn in_batch_of(mut self, batch: usize) -> T {
        // It stays only within the first slice, so that a removal or an eviction never overtakes it.
        if self.queued < batch.min(SLICE_KEYS)
            && let Ok(Ok(result)) = tokio::time::timeout(PATIENCE, &mut self.result).await
        {
            return result;
        }
        self.now().await
    }

    /// Makes the call, unless another task has.
    async fn now(mut self) -> T {
        self.lock.make_up_to(self.number);
        (&mut self.result).await.expect("no call under the lock of the directory panics")
    }
}

impl<T> Drop for WaitingCall<'_, T> {
    fn drop(&mut self) {
        self.lock.make_up_to(self.number);
    }
}

/// The directory, which nobody changes until this value is dropped.
#[must_use]
pub(super) struct SharedDirectory<'a> {
    _stopwatch: Option<Stopwatch<'a>>,
    locked: RwLockReadGuard<'a, Directory>,
}

impl Deref for SharedDirectory<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        &self.locked
    }
}

/// The directory, which is locked until this value is dropped.
#[must_use]
pub struct DirectoryGuard<'a> {
    // These three are dropped in this order.
    _stopwatch: Option<Stopwatch<'a>>,
    locked: RwLockWriteGuard<'a, Directory>,
    _made: Vec<(Digest, Box<dyn Call>)>,
    profiler: &'a Profiler,
}

impl DirectoryGuard<'_> {
    /// Times all later holders of the lock.
    pub fn start_profile(self) {
        self.profiler.start();
    }

    /// Stops timing them.
    pub fn take_profile(self) -> LockProfile {
        self.profiler.take()
    }
}

impl Deref for DirectoryGuard<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        &self.locked
    }
}

impl DerefMut for DirectoryGuard<'_> {
    fn deref_mut(&mut self) -> &mut Directory {
        &mut self.locked
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use kvkeep_core::{DirectoryLimits, PolicyKind};

    use super::*;

    struct Calls {
        lock: DirectoryLock,
        made: Arc<Mutex<Vec<usize>>>,
    }

    impl Calls {
        fn new() -> Arc<Self> {
            let lock = DirectoryLock::new(Directory::new(DirectoryLimits::default(), PolicyKind::Lru));
            Arc::new(Self { lock, made: Arc::default() })
        }

        fn queue(&self, number: usize) -> WaitingCall<'_, usize> {
            let made = Arc::clone(&self.made);
            self.lock.queue(Digest::from_slice(&[1; 16]).unwrap(), move |_: &mut Directory| {
                made.lock().push(number);
                number
            })
        }

        async fn make(self: Arc<Self>, number: usize) {
            assert_eq!(self.queue(number).soon().await, number);
        }
    }

    #[tokio::test]
    async fn concurrent_calls_run_in_order_with_one_acquisition_for_each_slice() {
        let calls = Calls::new();
        calls.lock.lock().start_profile();
        join_all((0..=SLICE_KEYS).map(|number| Arc::clone(&calls).make(number))).await;
        assert_eq!(*calls.made.lock(), Vec::from_iter(0..=SLICE_KEYS));
        // The profile lists the holder and its queued calls separately.
        assert_eq!(Vec::from_iter(calls.lock.lock().take_profile().values().map(|(count, _)| *count)), [2, 2]);
    }

    #[tokio::test]
    async fn the_call_of_a_dropped_future_does_not_stay_queued() {
        let calls = Calls::new();
        assert_eq!(Arc::clone(&calls).make(7).now_or_never(), None);
        assert_eq!(*calls.made.lock(), [7]);
    }

    #[tokio::test]
    async fn a_call_for_a_batch_waits_until_it_is_full_or_the_directory_changes_but_not_for_ever() {
        let calls = Calls::new();
        let waiting = |number| {
            let mut call = Box::pin(calls.queue(number).in_batch_of(2));
            assert_eq!(call.as_mut().now_or_never(), None);
            drop(calls.lock.read());
            assert_eq!(calls.made.lock().len(), number);
            call
        };
        let first = waiting(0);
        assert_eq!((calls.queue(1).in_batch_of(2).now_or_never(), first.now_or_never()), (Some(1), Some(0)));
        let taken_along = waiting(2);
        drop(calls.lock.lock());
        assert_eq!(taken_along.now_or_never(), Some(2));
        assert_eq!(waiting(3).await, 3);
    }

    #[test]
    fn searches_run_side_by_side() {
        let calls = Calls::new();
        let _first = calls.lock.read();
        assert!(calls.lock.directory.try_read().is_some() && calls.lock.directory.try_write().is_none());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn every_call_of_several_threads_runs_once() {
        let calls = Calls::new();
        let tasks = (0..5000).map(|number| tokio::spawn(Arc::clone(&calls).make(number)));
        join_all(tasks).await.into_iter().for_each(Result::unwrap);
        calls.made.lock().sort_unstable();
        assert_eq!(*calls.made.lock(), Vec::from_iter(0..5000));
    }
}
