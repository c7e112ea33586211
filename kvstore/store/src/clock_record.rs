//! A file with the time at which a node last ran, with which its next start compares the wall clock.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::clock::Clock;
use crate::files;

const WRITE_EVERY: Duration = Duration::from_secs(300);
const MAX_BYTES: u64 = 32;

/// The file `clock` in the data folder.
pub struct ClockRecord(PathBuf);

impl ClockRecord {
    /// Returns the record of a data folder.
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("clock"))
    }

    /// Returns the recorded milliseconds since 1970. `None`: the file is missing or damaged. Blocks.
    pub fn read(&self) -> Option<u64> {
        String::from_utf8(files::read(&self.0, MAX_BYTES)?.ok()?).ok()?.trim().parse().ok()
    }

    /// Records the trusted time until the node stops, so that a wrong clock does not vouch for itself at the next start.
    pub async fn keep(self, clock: Arc<Clock>, stopping: tokio_util::sync::CancellationToken) {
        while !stopping.is_cancelled() {
            let path = self.0.clone();
            let text = format!("{}\n", clock.trusted_unix_ms());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || files::replace(&path, text.as_bytes())).await {
                tracing::warn!(%error, path = %self.0.display(), "cannot record the time for the next start");
            }
            stopping.run_until_cancelled(tokio::time::sleep(WRITE_EVERY)).await;
        }
    }
}
