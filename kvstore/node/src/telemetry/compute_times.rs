//! The time that the engines of each namespace last reported for computing a token. An engine that has just started loads prompts
//! before it has measured anything, and the time that this saves is estimated with the remembered value.
//!
//! The file `DATA/compute-times` is a JSON object from namespace id to microseconds. It is only a hint, which other releases ignore.
//! Each node has its own, because the engines on other hosts can have other hardware.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::NamespaceId;
use kvkeep_input::text;
use kvkeep_store::{BlockStore, files};
use parking_lot::RwLock;
use tokio::sync::Notify;

/// Name of the file in the data folder.
const FILE: &str = "compute-times";
/// Shortest time between two writes. A crash loses at most the reports of this time.
const WRITE_PAUSE: Duration = Duration::from_secs(5);
/// Maximum number of namespaces with a remembered time.
const MAX_TIMED_NAMESPACES: usize = 16_384;

/// Microseconds per token, by namespace.
pub(crate) struct ComputeTimes {
    path: PathBuf,
    us_per_token: RwLock<BTreeMap<u32, u32>>,
    changed: Notify,
}

impl ComputeTimes {
    /// Reads the times of the last run. If the file is damaged, there are none.
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let read = text::read_bytes(&path, text::MAX_SMALL_FILE).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let us_per_token = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the times per token: engines measure them again");
            }
            BTreeMap::new()
        });
        Self { path, us_per_token: RwLock::new(us_per_token), changed: Notify::new() }
    }

    /// Returns the last reported time. `None`: no engine has reported one.
    pub(crate) fn get(&self, namespace: NamespaceId) -> Option<u32> {
        self.us_per_token.read().get(&namespace.0).copied()
    }

    /// Remembers the time in the context of a call. 0 means that the engine does not know it, and changes nothing.
    pub(crate) fn report(&self, namespace: NamespaceId, us_per_token: u32) {
        if us_per_token == 0 || self.get(namespace) == Some(us_per_token) {
            return;
        }
        let mut all = self.us_per_token.write();
        if all.len() < MAX_TIMED_NAMESPACES || all.contains_key(&namespace.0) {
            all.insert(namespace.0, us_per_token);
        }
        // Even if there was no room, because a write drops the namespaces that were removed.
        self.changed.notify_one();
    }

    /// Writes the file after changes, until the node stops.
    pub(super) async fn keep(self: Arc<Self>, blocks: Arc<BlockStore>) {
        loop {
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = blocks.stopping().cancelled() => return,
            }
            let times = Arc::clone(&self);
            let views = Arc::clone(&blocks.views);
            let write = tokio::task::spawn_blocking(move || times.write(|id| views.any(id).is_some()));
            if let Err(error) = write.await.unwrap_or_else(|panic| Err(panic.into())) {
                tracing::warn!(path = %self.path.display(), %error, "the times per token were not written");
            }
            // A stop ends the pause early, so that the last change is written, too.
            let _ = tokio::time::timeout(WRITE_PAUSE, blocks.stopping().cancelled()).await;
        }
    }

    /// Writes the times of the namespaces that still exist. Blocks.
    fn write(&self, exists: impl Fn(NamespaceId) -> bool) -> io::Result<()> {
        self.us_per_token.write().retain(|id, _| exists(NamespaceId(*id)));
        let bytes = serde_json::to_vec(&*self.us_per_token.read())?;
        files::replace(&self.path, &bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_last_time_of_each_existing_namespace_and_damage_only_loses_them() {
        let folder = tempfile::tempdir().unwrap();
        let stored = || [1, 2].map(|id| ComputeTimes::open(folder.path()).get(NamespaceId(id)));
        let times = ComputeTimes::open(folder.path());
        for (id, us) in [(1, 50), (1, 70), (1, 0), (2, 9)] {
            times.report(NamespaceId(id), us);
        }
        times.write(|id| id != NamespaceId(2)).unwrap();
        assert_eq!(stored(), [Some(70), None]);
        for damaged in [&b""[..], b"{\"1\":7", b"{\"1\":-7}", b"\xff\0"] {
            std::fs::write(&times.path, damaged).unwrap();
            assert_eq!(stored(), [None, None]);
        }
    }

    #[test]
    fn the_number_of_namespaces_is_bounded() {
        let times = ComputeTimes::open(tempfile::tempdir().unwrap().path());
        let too_many = NamespaceId(MAX_TIMED_NAMESPACES as u32);
        (0..=too_many.0).for_each(|id| times.report(NamespaceId(id), 1));
        times.report(NamespaceId(0), 2);
        assert_eq!((times.get(NamespaceId(0)), times.get(too_many)), (Some(2), None));
    }
}
