//! Lets all callers that need the same part share one read.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;

use kvkeep_core::{MissReason, PartId, PartMeta, PartStatus, Version};
use kvkeep_tiers::dram::Pinned;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Result of a read.
#[derive(Clone, Debug)]
pub enum ReadOutcome {
    /// Verified bytes. Their slot may have been freed already, which erases the metadata there.
    Ready(Pinned, Box<PartMeta>),
    /// The copy was moved or replaced: search the part again.
    Again,
    /// The part cannot be read.
    No(PartStatus, MissReason),
}

type Waiter = watch::Receiver<Option<ReadOutcome>>;
type Waiters = HashMap<(PartId, Version), Waiter>;

/// Running reads.
#[derive(Default)]
pub struct CoalescedReads(Arc<Mutex<Waiters>>);

impl CoalescedReads {
    /// Number of running reads.
    pub fn under_way(&self) -> usize {
        self.0.lock().len()
    }

    /// Joins the running read of this part, or starts it. The read runs in its own task, so it continues if one of its
    /// callers is cancelled.
    pub async fn join<F, Fut>(&self, id: PartId, version: Version, start: F) -> ReadOutcome
    where
        F: FnOnce() -> Fut,
        Fut: Future<Output = ReadOutcome> + Send + 'static,
    {
        let (waiter, _) = self.enter(id, version, start);
        outcome_of(waiter).await
    }

    /// As [`Self::join`], for callers that read from different sources. One source's miss says nothing about another, so a
    /// caller that has joined a read without a hit runs its own.
    pub async fn join_for_hit<F, Fut>(&self, id: PartId, version: Version, start: F) -> ReadOutcome
    where
        F: FnOnce() -> Fut,
        Fut: Future<Output = ReadOutcome> + Send + 'static,
    {
        let (waiter, unused) = self.enter(id, version, start);
        let outcome = outcome_of(waiter).await;
        match unused {
            Some(start) if !matches!(outcome, ReadOutcome::Ready(..)) => start().await,
            _ => outcome,
        }
    }

    /// Gives `start` back if the part is being read already.
    fn enter<F, Fut>(&self, id: PartId, version: Version, start: F) -> (Waiter, Option<F>)
    where
        F: FnOnce() -> Fut,
        Fut: Future<Output = ReadOutcome> + Send + 'static,
    {
        let mut reads = self.0.lock();
        if let Some(waiter) = reads.get(&(id, version)) {
            return (waiter.clone(), Some(start));
        }
        let (tell, waiter) = watch::channel(None);
        reads.insert((id, version), waiter.clone());
        let landing = ReadEntry { reads: Arc::clone(&self.0), key: (id, version) };
        let read = start();
        tokio::spawn(async move {
            let result = read.await;
            drop(landing);
            tell.send_replace(Some(result));
        });
        (waiter, None)
    }
}

async fn outcome_of(mut waiter: Waiter) -> ReadOutcome {
    match waiter.wait_for(Option::is_some).await {
        Ok(result) => result.clone().unwrap_or(ReadOutcome::Again),
        // The task was cancelled because the node is stopping.
        Err(_) => ReadOutcome::No(PartStatus::Miss, MissReason::Late),
    }
}

/// Removes the read from the list when it ends, also after a panic.
struct ReadEntry {
    reads: Arc<Mutex<Waiters>>,
    key: (PartId, Version),
}

impl Drop for ReadEntry {
    fn drop(&mut self) {
        self.reads.lock().remove(&self.key);
    }
}
