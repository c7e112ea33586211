//! Tracks the sessions that may be older than their archived copy.
//!
//! The archive can be ahead of the cluster if the cluster was restored from a backup, or if another cluster has owned
//! the archive in the meantime. Serving such a session would silently rewind its conversation. It therefore counts as
//! *unverified*, and no call reaches it until it has been compared with its copy.
//!
//! A backup takes effect only through a restart, and another cluster can write only between two takeovers. At these
//! moments, a node notes the revision of every session. If a revision has changed since, another node has already
//! compared that session.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvkeep_core::Result;
use kvkeep_core::session::{Session, SessionName, SessionRevision};
use parking_lot::Mutex;

use crate::ownership::Ownership;
use crate::ports::Ports;

/// The time of the last change of a session that a backup has brought back, and that is about to vanish again.
pub(crate) const VANISHING_MS: u64 = 0;

struct NotedSessions {
    /// The value of [`Ownership::alone_since_ms`] when the revisions were noted.
    alone_since_ms: Option<u64>,
    revisions: BTreeMap<SessionName, SessionRevision>,
}

/// The sessions that must be compared with their archived copy before a call may use them.
pub(crate) struct UnverifiedSessions {
    ports: Ports,
    ownership: Arc<Ownership>,
    noted: Mutex<Option<NotedSessions>>,
    noting: tokio::sync::Mutex<()>,
}

impl UnverifiedSessions {
    pub fn new(ports: &Ports, ownership: &Arc<Ownership>) -> Arc<Self> {
        Arc::new(Self {
            ports: ports.clone(),
            ownership: Arc::clone(ownership),
            noted: Mutex::default(),
            noting: Default::default(),
        })
    }

    /// Notes all sessions, unless that was done since the start and the last change of owner. Returns [`Ownership::alone_since_ms`].
    pub async fn begin(&self) -> Result<Option<u64>> {
        let current = || {
            Some(self.ownership.alone_since_ms())
                .filter(|now| self.noted.lock().as_ref().is_some_and(|noted| noted.alone_since_ms == *now))
        };
        if let Some(alone_since_ms) = current() {
            return Ok(alone_since_ms);
        }
        let _turn = self.noting.lock().await;
        loop {
            if let Some(alone_since_ms) = current() {
                return Ok(alone_since_ms);
            }
            let alone_since_ms = self.ownership.alone_since_ms();
            let ports = self.ports.clone();
            self.ports.log.barrier().await?;
            let note = move || ports.sessions().map(|(name, session)| (name, session.revision())).collect();
            let revisions = self.ports.runtime().blocking(note).await?;
            *self.noted.lock() = Some(NotedSessions { alone_since_ms, revisions });
        }
    }

    /// Returns whether a session must be compared. While another cluster can write, every one that the archive has must be.
    pub fn contains(&self, name: &SessionName, session: &Session) -> bool {
        let now = self.ownership.alone_since_ms();
        let noted = self.noted.lock();
        let Some(noted) =
            noted.as_ref().filter(|noted| noted.alone_since_ms == now && session.changed_ms != VANISHING_MS)
        else {
            return true;
        };
        match now {
            Some(_) => noted.revisions.get(name) == Some(&session.revision()),
            None => {
                noted.revisions.contains_key(name)
                    || session.residence.is_archived
                    || session.residence.returned_ms != 0
            }
        }
    }

    /// Marks a session as verified, unless the owner has changed since [`Self::begin`] returned `alone_since_ms`.
    pub fn mark_verified(&self, name: &SessionName, alone_since_ms: Option<u64>) {
        if let Some(noted) = self.noted.lock().as_mut().filter(|noted| noted.alone_since_ms == alone_since_ms) {
            noted.revisions.remove(name);
        }
    }

    /// Marks a session as unverified for as long as it has this revision.
    pub fn add(&self, name: &SessionName, revision: SessionRevision) {
        if let Some(noted) = &mut *self.noted.lock() {
            noted.revisions.insert(name.clone(), revision);
        }
    }

    /// Returns the names of the first noted sessions.
    pub fn names(&self, most: usize) -> Vec<SessionName> {
        self.noted.lock().iter().flat_map(|noted| noted.revisions.keys()).take(most).cloned().collect()
    }

    /// Frees the memory for the sessions that have changed or left. Blocks the calling thread.
    pub fn forget_ended(&self) {
        let alone_since_ms = self.ownership.alone_since_ms();
        for name in self.names(usize::MAX) {
            if self.ports.stored(&name).is_none_or(|session| !self.contains(&name, &session)) {
                self.mark_verified(&name, alone_since_ms);
            }
        }
    }
}
