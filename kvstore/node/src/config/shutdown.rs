//! The time that a stop takes.
//!
//! ```text
//! SIGTERM ── running calls end ──> 2/5 ── blocks are written to NVMe ──> 4/5 ── files are closed ──> 5/5: the end
//! ```
//! A step that ends early leaves its time to the next one.

use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

/// How the server stops.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShutdownSection {
    /// Longest time from SIGTERM to the end of the process, in milliseconds. Blocks that are neither durable nor on NVMe at its
    /// end are lost. Kubernetes kills a process after 30 seconds.
    pub timeout_ms: u32,
}

impl Default for ShutdownSection {
    fn default() -> Self {
        Self { timeout_ms: 25_000 }
    }
}

impl ShutdownSection {
    /// The time from the start of the stop in which other nodes can still read the blocks of clients that have failed over.
    pub(crate) fn failover(&self) -> Duration {
        self.whole() / 5
    }

    /// The time from the start of the stop until running calls are cancelled.
    pub(crate) fn calls(&self) -> Duration {
        self.whole() * 2 / 5
    }

    /// The time from the start of the stop until no more blocks are written.
    pub(crate) fn writes(&self) -> Duration {
        self.whole() * 4 / 5
    }

    fn whole(&self) -> Duration {
        Duration::from_millis(u64::from(self.timeout_ms))
    }

    /// Ends this process in time after `stop` is cancelled, even if the disk does not answer any more.
    pub(crate) async fn enforce(self, stop: CancellationToken) {
        stop.cancelled().await;
        // Not a task: the runtime can be blocked, too.
        thread::spawn(move || {
            thread::sleep(self.whole());
            tracing::error!(
                timeout_ms = self.timeout_ms,
                "the stop took too long, so the server ends as after SIGKILL: if the disk is slow, increase shutdown.timeout_ms"
            );
            // A normal exit would wait for RocksDB, and the first process of a container cannot send itself SIGKILL.
            // SAFETY: the function only ends this process.
            unsafe { libc::_exit(1) }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// This test starts itself as the process that hangs.
    #[tokio::test]
    async fn a_stop_that_hangs_ends_in_time() {
        const HANGS: &str = "KVKEEP_TEST_HANGS";
        if std::env::var_os(HANGS).is_some() {
            let stop = CancellationToken::new();
            stop.cancel();
            ShutdownSection { timeout_ms: 50 }.enforce(stop).await;
            loop {
                thread::park();
            }
        }
        let mut test = Command::new(std::env::current_exe().unwrap());
        let name = concat!(module_path!(), "::a_stop_that_hangs_ends_in_time").split_once("::").unwrap().1;
        let ended = test.args(["--exact", name]).env(HANGS, "1").output().unwrap();
        assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    }
}
