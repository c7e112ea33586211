//! The sessions whose upload or repair has failed. Each waits before its next attempt, so that it does not hold up the others.

use std::collections::HashMap;
use std::time::Instant;

use kvkeep_archive::Archive;
use kvkeep_core::session::SessionName;
use kvkeep_core::{Error, Result};
use parking_lot::Mutex;

/// The error of each session, and the time of its next attempt.
#[derive(Default)]
pub(super) struct SessionFailures(Mutex<HashMap<SessionName, (Instant, Error)>>);

impl SessionFailures {
    /// Returns whether a session must wait.
    pub fn has(&self, name: &SessionName) -> bool {
        self.0.lock().get(name).is_some_and(|(until, _)| Instant::now() < *until)
    }

    /// Records a result. A failed session waits for `archive.list_interval_ms`. This fails if the archive seems to be unreachable,
    /// because all other sessions of the round would then fail, too.
    pub fn note(&self, archive: &Archive, name: SessionName, result: Result<()>) -> Result<()> {
        let Err(error) = result.map_err(|error| error.with("session", &name.id)) else {
            self.forget(&name);
            return Ok(());
        };
        self.0.lock().insert(name, (Instant::now() + archive.config.list_interval(), error.clone()));
        archive.bucket.failure().map_or(Ok(()), |_| Err(error))
    }

    /// Ends the wait of a session.
    pub fn forget(&self, name: &SessionName) {
        self.0.lock().remove(name);
    }

    /// Returns the error of a session that still waits.
    pub fn result(&self) -> Result<()> {
        let mut failed = self.0.lock();
        failed.retain(|_, (until, _)| Instant::now() < *until);
        failed.values().next().map_or(Ok(()), |(_, error)| Err(error.clone()))
    }
}
