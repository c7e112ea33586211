//! The background tasks of the archive.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use kvkeep_core::{Error, ErrorKind, Result};

use super::ArchiveTier;
use super::uploads::SEARCH_PAUSES;
use super::view::TICK;
use crate::tasks::{cut_short, spawn_walk};

/// Longest pause after a failed round.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);

impl ArchiveTier {
    /// Starts the background work.
    pub(crate) fn start(self: &Arc<Self>) {
        self.view.follow_cluster();
        self.blocks.spawn(Arc::clone(&self.restores).drop_unfinished());
        let interval = self.archive.config.list_interval();
        self.repeat("follow the cluster", TICK.min(interval), |tier| async move {
            tier.count_traffic();
            tokio::task::spawn_blocking(move || tier.view.follow_cluster()).await.map_err(|_| cut_short())
        });
        self.repeat("list its objects", interval, move |tier| async move {
            let (began, is_first) = (Instant::now(), tier.view.surveyed().is_none());
            let listing = tier.scan.list().await.inspect_err(|_| tier.loads.pause())?;
            let took = began.elapsed();
            // This also covers objects that were being read while a namespace changed.
            tier.view.namespaces_changed.notify_one();
            spawn_walk(&tier.view, |view| {
                view.lineage.forget_deleted(&view.archive);
                view.lineage.forget_idle(|name, start| view.has_left(name, start.revision.uid));
            })
            .await;
            tier.scan.tidy(listing, began).await?;
            // A slow storage is listed at most half of the time.
            tokio::time::sleep(if is_first { Duration::ZERO } else { took.saturating_sub(interval) }).await;
            Ok(())
        });
        self.repeat("read its objects", TICK.min(interval), |tier| async move { tier.archive.check_unlocked(None) });
        self.repeat("be asked for idle sessions", TICK.min(interval), |tier| async move {
            tier.view.check_idle_mark().await
        });
        self.repeat("index its blocks", Duration::ZERO, |tier| async move {
            tier.view.namespaces_changed.notified().await;
            tier.archive.index_blocks(None).await
        });
        self.repeat("delete objects", TICK.min(interval), |tier| async move {
            let removed = tier.deletions.delete_removed().await;
            tier.deletions.delete_waiting_expiries().await?;
            tier.deletions.apply_tombstones().await.and(removed)
        });
        self.repeat("repair sessions", TICK.min(interval), |tier| Arc::clone(&tier.restores).repair_sessions());
        self.repeat("store sessions", TICK.min(interval), |tier| Arc::clone(&tier.uploads).upload_sessions());
        self.repeat("record uses of sessions", TICK.min(interval), |tier| async move {
            tier.departures.report_uses().await
        });
        self.repeat("take over idle sessions", TICK.min(interval), |tier| Arc::clone(&tier.departures).release_idle());
        self.repeat("free NVMe", TICK.min(interval), |tier| Arc::clone(&tier.departures).keep_space());
        self.repeat("forget idle sessions", (4 * TICK).min(interval), |tier| async move {
            let began = Instant::now();
            spawn_walk(&tier.scan, |scan| scan.forget_idle()).await;
            tokio::time::sleep(began.elapsed() * SEARCH_PAUSES).await;
            Ok(())
        });
        self.repeat("store prefixes", TICK.min(interval), |tier| Arc::clone(&tier.uploads).upload_prefixes());
    }

    /// Runs rounds of a background task until the node stops. A round can be cancelled at any await.
    fn repeat<F>(self: &Arc<Self>, work: &'static str, pause: Duration, round: impl Fn(Arc<Self>) -> F + Send + 'static)
    where
        F: Future<Output = Result<()>> + Send,
    {
        let tier = Arc::clone(self);
        let rounds = async move {
            loop {
                // A library can panic because of its environment. The task must not end without a trace in the status.
                let result = AssertUnwindSafe(round(Arc::clone(&tier))).catch_unwind().await;
                let result =
                    result.unwrap_or_else(|_| Err(Error::new(ErrorKind::Io, "a task has panicked: see the log")));
                tier.report(work, &result);
                let retry_pause = MAX_RETRY_PAUSE.min(tier.archive.config.list_interval());
                tokio::time::sleep(if result.is_ok() { pause } else { retry_pause }).await;
            }
        };
        let stopping = self.blocks.stopping().clone();
        self.blocks.spawn(async move {
            stopping.run_until_cancelled(rounds).await;
        });
    }

    fn count_traffic(&self) {
        let (counters, traffic) = (&self.counters, &self.archive.bucket.traffic);
        for (counter, value) in [
            (&counters.archive_requests, &traffic.requests),
            (&counters.archive_failed_requests, &traffic.failed_requests),
            (&counters.archive_written_bytes, &traffic.written_bytes),
            (&counters.archive_read_bytes, &traffic.read_bytes),
        ] {
            counter.add(value.load(Ordering::Relaxed) - counter.get());
        }
    }
}
