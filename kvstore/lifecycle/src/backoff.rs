//! Delays the next attempt for a session whose upload or repair has failed.
//!
//! Without a pause, a few sessions that always fail would hold up all others.

use std::collections::BTreeMap;
use std::time::Instant;

use kvkeep_archive::Archive;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Error, Result};
use parking_lot::Mutex;

use crate::ports::Ports;

/// The time of the next attempt for each session, its uid, and its error.
#[derive(Default)]
pub(crate) struct SessionBackoff(Mutex<BTreeMap<SessionName, (Instant, u64, Error)>>);

impl SessionBackoff {
    /// Returns whether a session must wait.
    pub fn has(&self, archive: &Archive, name: &SessionName) -> bool {
        self.0.lock().get(name).is_some_and(|(until, ..)| archive.runtime.now() < *until)
    }

    /// Records a result. A failed session waits for `archive.list_interval_ms`, unless it was deleted or replaced meanwhile. This
    /// fails if the archive seems to be unreachable, because all other sessions would then fail, too.
    pub fn note(&self, ports: &Ports, name: SessionName, before: &Session, result: Result<()>) -> Result<()> {
        let exists = ports.stored(&name).is_some_and(|now| now.uid == before.uid)
            && ports.log.namespace(name.namespace).is_some();
        let Some(error) = result.err().filter(|_| exists).map(|error| error.with("session", &name.id)) else {
            self.forget(&name);
            return Ok(());
        };
        self.0.lock().insert(name, (ports.runtime().now() + ports.config().list_interval(), before.uid, error.clone()));
        ports.archive.bucket.failure().map_or(Ok(()), |_| Err(error))
    }

    /// Ends the wait of a session.
    pub fn forget(&self, name: &SessionName) {
        self.0.lock().remove(name);
    }

    /// Returns the error of a session that waits, or whose next attempt may be running.
    pub fn result(&self, ports: &Ports) -> Result<()> {
        let mut failed = self.0.lock();
        failed.retain(|_, (until, uid, _)| {
            ports.runtime().since(*until) < ports.config().list_interval() && ports.log.table().has_uid(*uid)
        });
        failed.values().next().map_or(Ok(()), |(.., error)| Err(error.clone()))
    }
}
