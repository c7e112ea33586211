//! A file with the time at which a node last ran, with which its next start compares the wall clock.
//!
//! The first line is that time. Each further line is a jump that is still in doubt: its size, and the running time for which it stays
//! so. All numbers are milliseconds.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::clock::{NodeClock, RecordedClock};
use tokio::time::Instant;

use crate::clock::Clock;
use crate::files;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const WRITE_EVERY: Duration = Duration::from_secs(300);
/// The same while a jump is in doubt. A crash adds at most this to the postponement of expiry.
const WRITE_DOUBTS_EVERY: Duration = Duration::from_secs(30);
const MAX_BYTES: u64 = 2048;

/// The file `clock` in the data folder.
pub struct ClockRecord(PathBuf);

impl ClockRecord {
    /// Returns the record of a data folder.
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("clock"))
    }

    /// `None`: the file is missing or damaged. Blocks.
    pub fn read(&self) -> Option<RecordedClock> {
        let text = String::from_utf8(files::read(&self.0, MAX_BYTES)?.ok()?).ok()?;
        let mut lines = text.lines();
        let passed_ms = lines.next()?.trim().parse().ok()?;
        let jump = |line: &str| {
            let (size_ms, left_ms) = line.split_once(' ')?;
            size_ms.parse().ok().zip(left_ms.parse().ok())
        };
        Some(RecordedClock { passed_ms, jumps: lines.map(jump).collect::<Option<_>>()? })
    }

    /// Keeps the record up to date until the node stops.
    pub async fn keep(self, clock: Arc<Clock>, stopping: tokio_util::sync::CancellationToken) {
        let mut written: Option<(Instant, usize)> = None;
        loop {
            let is_last = stopping.is_cancelled();
            let recorded = clock.decide(NodeClock::record);
            let every = match recorded.jumps.is_empty() {
                true => WRITE_EVERY,
                false if is_last => Duration::ZERO,
                false => WRITE_DOUBTS_EVERY,
            };
            if written.is_none_or(|(at, jumps)| at.elapsed() >= every || jumps != recorded.jumps.len()) {
                written = Some((Instant::now(), recorded.jumps.len()));
                self.write(&recorded).await;
            }
            if is_last {
                return;
            }
            stopping.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await;
        }
    }

    async fn write(&self, recorded: &RecordedClock) {
        let mut text = format!("{}\n", recorded.passed_ms);
        for (size_ms, left_ms) in &recorded.jumps {
            let _ = writeln!(text, "{size_ms} {left_ms}");
        }
        let path = self.0.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || files::replace(&path, text.as_bytes())).await {
            tracing::warn!(%error, path = %self.0.display(), "cannot record the time for the next start");
        }
    }
}
