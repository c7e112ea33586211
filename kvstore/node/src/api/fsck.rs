//! `fsck` as a call. The check of a large node takes longer than any deadline, so it runs by itself, and calls wait for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Api, ApiCall, cut_short};
use crate::node::Node;

/// Maximum number of checks that run, or whose results are kept.
const MAX_CHECKS: usize = 16;

/// The result of a check. `None`: it is running.
type CheckResult = watch::Receiver<Option<Result<v1::FsckReply>>>;

/// The last checks with their ids, oldest first.
#[derive(Default)]
pub(crate) struct FsckRuns(Mutex<VecDeque<(u64, CheckResult)>>);

impl FsckRuns {
    fn begin(&self, node: Arc<Node>, collect_garbage: bool) -> Result<(u64, CheckResult)> {
        let mut runs = self.0.lock();
        if runs.len() == MAX_CHECKS {
            let busy =
                || Error::new(ErrorKind::Throttled, "too many checks are running").with("max_checks", MAX_CHECKS);
            let ended = runs.iter().position(|(_, result)| result.has_changed().is_err()).ok_or_else(busy)?;
            runs.remove(ended);
        }
        let (id, (done, result)) = (rand::random::<u64>().max(1), watch::channel(None));
        runs.push_back((id, result.clone()));
        tokio::spawn(async move {
            let index = node.blocks.check_index().await;
            let with_index =
                |reply| v1::FsckReply { nvme_parts: index.copies, unindexed_parts: index.missing, ..reply };
            done.send_replace(Some(node.fsck(collect_garbage).await.map(with_index)));
        });
        Ok((id, result))
    }

    fn find(&self, id: u64) -> Result<(u64, CheckResult)> {
        let message = "the server does not know this check, probably because it was restarted: begin a new one";
        self.0.lock().iter().find(|run| run.0 == id).cloned().ok_or_else(|| Error::new(ErrorKind::Expired, message))
    }
}

impl Api {
    /// Compares sessions, blocks and the index of the NVMe tier. It can run the garbage collection first.
    pub async fn fsck(&self, call: &ApiCall, request: v1::FsckRequest) -> Result<v1::FsckReply> {
        let (check_id, mut result) = match request.check_id {
            0 => self.node.fsck_runs.begin(Arc::clone(&self.node), request.collect_garbage)?,
            id => self.node.fsck_runs.find(id)?,
        };
        // The reply must arrive before the deadline.
        let wait = match request.wait_ms {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms.into()).min(call.deadline.saturating_duration_since(Instant::now()) / 2),
        };
        match tokio::time::timeout(wait, result.wait_for(Option::is_some)).await {
            Ok(ended) => ended.ok().and_then(|reply| reply.clone()).ok_or_else(cut_short)?,
            Err(_) => Ok(v1::FsckReply { running: true, check_id, ..Default::default() }),
        }
    }
}
