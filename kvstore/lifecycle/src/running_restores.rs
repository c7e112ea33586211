//! Lets concurrent callers share one restore, repair or comparison.
//!
//! Such work can outlast the deadline of a call, and would never finish if each retry began it again. It therefore runs
//! in a task of its own, which later callers join, and which continues when they go away.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use kvkeep_archive::{CopyId, Runtime, stopping};
use kvkeep_core::session::{SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use kvkeep_turns::FairQueue;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::ports::Ports;

/// Maximum number of restores, repairs and comparisons that run or wait for their turn.
const MAX_RESTORES: u64 = 1024;

/// What a caller wants for a session. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Goal {
    /// Its newest state.
    Current,
    /// The data that the cluster has lost, if the archive has all of it.
    Repaired,
    /// The blocks that have left.
    Blocks,
    /// Whatever is left of it.
    Salvaged,
    /// A state to continue from, even if a newer one is lost or has diverged.
    Accepted,
}

/// What a session has given up.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct LostEnd {
    /// Its last blocks.
    pub blocks: u64,
    /// Its last token ids.
    pub tokens: u64,
    /// A later state, whose length may be unknown.
    pub later_state: bool,
}

/// What the work shares with its callers.
#[derive(Default)]
pub(crate) struct RestoreState {
    pub blocks: AtomicU64,
    pub lost: Mutex<LostEnd>,
}

/// A handle with which a caller follows a restore, a repair or a comparison.
#[derive(Clone)]
pub struct RunningRestore {
    /// The blocks of the archived copy.
    pub total_blocks: u64,
    /// The caller can go on if this fails, because the session shows its damage.
    pub(crate) is_optional: bool,
    runtime: Runtime,
    state: Arc<RestoreState>,
    /// Unlike a `watch`, this wakes its callers in the same order in every run of a simulation.
    result: Shared<oneshot::Receiver<Result<()>>>,
}

impl RunningRestore {
    /// Returns the number of blocks that were restored so far.
    pub fn blocks(&self) -> u64 {
        self.state.blocks.load(Ordering::Relaxed)
    }

    /// Returns what was given up, after the end.
    pub fn lost(&self) -> LostEnd {
        *self.state.lost.lock()
    }

    /// Waits for the end, and returns `false` if it has not come in time.
    pub async fn wait(&self, until: Instant) -> Result<bool> {
        match self.runtime.timeout(self.runtime.until(until), self.end()).await {
            Some(Err(error)) if !self.is_optional => Err(error),
            result => Ok(result.is_some()),
        }
    }

    /// Waits for the end.
    ///
    /// # Errors
    /// `Throttled` at the deadline; the error of the restore.
    pub async fn wait_for(&self, id: &SessionId, deadline: Instant) -> Result<()> {
        if self.wait(deadline).await? {
            return Ok(());
        }
        let message = "the session is being compared with the archive, or restored from it; try again";
        Err(Error::new(ErrorKind::Throttled, message).with("session", id).with("restored_blocks", self.blocks()))
    }

    pub(crate) async fn end(&self) -> Result<()> {
        self.result.clone().await.unwrap_or_else(|_| Err(stopping()))
    }
}

/// The restores, repairs and comparisons that are in progress on this node.
#[derive(Clone)]
pub(crate) struct RunningRestores {
    running: Arc<Mutex<BTreeMap<RestoreKey, RunningRestore>>>,
    places: Arc<FairQueue>,
}

impl Default for RunningRestores {
    fn default() -> Self {
        Self { running: Arc::default(), places: FairQueue::keeping_room(MAX_RESTORES) }
    }
}

type RestoreKey = (SessionName, CopyId, Goal);

impl RunningRestores {
    pub fn count(&self) -> u64 {
        self.running.lock().len() as u64
    }

    /// Joins the running work for a session, a copy and a goal, or starts `work`.
    pub fn join_or_begin(
        &self,
        ports: &Ports,
        key: RestoreKey,
        work: impl FnOnce(Arc<RestoreState>) -> BoxFuture<'static, Result<()>>,
    ) -> Result<RunningRestore> {
        let total_blocks = ports.archive.inventory().copy(key.1).map_or(0, |copy| copy.blocks());
        let tenant = ports.place(&key.0).map_or(TenantId(0), |place| place.namespace.tenant);
        let mut running = self.running.lock();
        if let Some(restore) = running.get(&key) {
            return Ok(restore.clone());
        }
        let Some(place) = self.places.try_take(tenant, 1) else {
            let message = "too many sessions are being restored from the archive; try again";
            return Err(Error::new(ErrorKind::Throttled, message).with("max_restores", MAX_RESTORES));
        };
        let (done, result) = oneshot::channel();
        let state = Arc::default();
        let runtime = ports.runtime().clone();
        let all = self.clone();
        let work = work(Arc::clone(&state));
        let restore = RunningRestore { total_blocks, is_optional: false, runtime, state, result: result.shared() };
        running.insert(key.clone(), restore.clone());
        ports.host.spawn(Box::pin(work.map(move |result| {
            all.running.lock().remove(&key);
            drop(place);
            drop(done.send(result));
        })));
        Ok(restore)
    }
}
