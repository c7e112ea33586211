//! `kvkeep fsck` checks that a node's stored data is consistent. On a large node that takes longer than any deadline, so [`FsckRuns`]
//! runs the check in the background, and calls wait for its result.

use std::collections::VecDeque;

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum number of checks that run, or whose results are kept.
const MAX_CHECKS: usize = 16;

/// The result of a check. `None`: it is running.
pub(crate) type CheckResult = watch::Receiver<Option<Result<v1::FsckReply>>>;

/// The last checks with their ids, oldest first.
#[derive(Default)]
pub(crate) struct FsckRuns(Mutex<VecDeque<(u64, CheckResult)>>);

impl FsckRuns {
    /// Runs a check, and returns its id.
    pub(crate) fn begin(
        &self,
        check: impl Future<Output = Result<v1::FsckReply>> + Send + 'static,
    ) -> Result<(u64, CheckResult)> {
        let mut runs = self.0.lock();
        if runs.len() == MAX_CHECKS {
            let busy =
                || Error::new(ErrorKind::Throttled, "too many checks are running").with("max_checks", MAX_CHECKS);
            let ended = runs.iter().position(|(_, result)| result.has_changed().is_err()).ok_or_else(busy)?;
            runs.remove(ended);
        }
        let id = rand::random::<u64>().max(1);
        let (done, result) = watch::channel(None);
        runs.push_back((id, result.clone()));
        crate::tasks::spawn(async move { done.send_replace(Some(check.await)) });
        Ok((id, result))
    }

    pub(crate) fn find(&self, id: u64) -> Result<(u64, CheckResult)> {
        let message = "the server does not know this check, probably because it was restarted: begin a new one";
        self.0.lock().iter().find(|run| run.0 == id).cloned().ok_or_else(|| Error::new(ErrorKind::Expired, message))
    }
}
