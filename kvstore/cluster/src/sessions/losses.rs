//! Reports the durable blocks that this node has lost, so that it stops counting as a complete replica of their
//! sessions.
//!
//! The node checks after its start, after a block was damaged or removed, and after each garbage collection.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvkeep_core::Result;
use kvkeep_core::session::{CheckedRuns, Session, SessionCommand, SessionName};

use super::SessionNode;
use super::gc::{GcState, gc_epoch};

/// Maximum number of sessions in one report.
pub(super) const MAX_REPORT: usize = 256;

/// As [`report_missing`], unless this node has lost nothing since its last report. Until then it may count as a complete replica
/// although it is none, so it must not acknowledge anything.
///
/// # Errors
/// Errors of the raft group.
pub async fn report_losses<N: SessionNode>(node: &Arc<N>) -> Result<()> {
    unless_reported(node.gc_state(), node.losses(), report_missing(node)).await
}

/// Runs `report`, unless another one covers this number of losses. Later losses do not count: while a client keeps removing durable
/// blocks, every waiting append would otherwise search all sessions again.
async fn unless_reported(state: &GcState, losses: u64, report: impl Future<Output = Result<()>>) -> Result<()> {
    let is_reported = || state.compared.load(Ordering::Acquire) > losses;
    if is_reported() {
        return Ok(());
    }
    let _comparing = state.comparing.lock().await;
    if is_reported() { Ok(()) } else { report.await }
}

/// Reports the sessions for which this node counts as a complete replica although it lacks blocks.
///
/// # Errors
/// Errors of the raft group.
pub async fn report_missing<N: SessionNode>(node: &Arc<N>) -> Result<()> {
    let losses = node.losses();
    // The disk may have been replaced before the start. Acknowledgements of the old one are not valid in a new epoch.
    gc_epoch(&**node).await?;
    // If a session was forked before its report, the fork counts this node as complete, too. The next search finds it.
    while report_missing_once(node).await? {}
    if node.gc_state().compared.fetch_max(losses + 1, Ordering::AcqRel) == 0 {
        node.set_verified();
    }
    Ok(())
}

/// Returns whether anything was missing.
async fn report_missing_once<N: SessionNode>(node: &Arc<N>) -> Result<bool> {
    let own = node.member();
    let sessions = node.own_sessions().await?;
    let find = move |node: &N| {
        let mut checked = CheckedRuns::default();
        let mut is_missing = |name: &SessionName, session: &Session| {
            session.complete_replicas().any(|member| member == own)
                && !(session.token_blocks.iter().all(|text| node.keeps(&text.digest))
                    && (!node.needs_blocks(name, session)
                        || session.manifest.all_runs(&mut checked, |run| run.iter().all(|d| node.keeps(d)))))
        };
        let missing = sessions.iter().filter(|(name, session)| is_missing(name, session));
        missing.map(|(name, session)| (name.clone(), session.uid)).collect::<Vec<_>>()
    };
    let missing = node.search(find).await;
    if !missing.is_empty() {
        tracing::warn!(sessions = missing.len(), "this node has lost blocks of sessions: see `kvkeep status`");
    }
    for missing in missing.chunks(MAX_REPORT) {
        let report = SessionCommand::Report { node: own, complete: Vec::new(), missing: missing.to_vec() };
        node.change(&report).await?;
    }
    Ok(!missing.is_empty())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn waiting_appends_share_a_report_that_began_after_their_losses() {
        let state = GcState::default();
        let losses = Cell::new(0);
        let reports = Cell::new(0);
        // A block is removed during each report.
        let report = async || {
            let covered = losses.replace(losses.get() + 1);
            reports.set(reports.get() + 1);
            futures_util::future::poll_fn({
                let mut waited = false;
                move |_| if std::mem::replace(&mut waited, true) { ().into() } else { std::task::Poll::Pending }
            })
            .await;
            state.compared.fetch_max(covered + 1, Ordering::AcqRel);
            Ok(())
        };
        let appends = (0..20).map(|_| async { unless_reported(&state, losses.get(), report()).await });
        let mut all = Box::pin(futures_util::future::try_join_all(appends));
        (0..100).find_map(|_| (&mut all).now_or_never()).unwrap().unwrap();
        // The first report began before the other appends, so they need one more.
        assert_eq!(reports.get(), 2);
    }
}
