//! The sessions that may be older than their archived copy. No call reaches them before they are compared.
//!
//! A cluster can continue from a backup only through a restart, and another one can write only between two takeovers. At these moments,
//! a node notes the revision of every session. If one has changed since, another node has compared it.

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
    /// The value of [`Ownership::alone_since_ms`] at that moment.
    alone_since_ms: Option<u64>,
    revisions: BTreeMap<SessionName, SessionRevision>,
}

/// See the module.
pub(crate) struct Doubts {
    ports: Ports,
    ownership: Arc<Ownership>,
    noted: Mutex<Option<NotedSessions>>,
    noting: tokio::sync::Mutex<()>,
}

impl Doubts {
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
    pub fn include(&self, name: &SessionName, session: &Session) -> bool {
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

    /// Ends the doubt about a session, unless the owner has changed since [`Self::begin`] returned this value.
    pub fn end(&self, name: &SessionName, alone_since_ms: Option<u64>) {
        if let Some(noted) = self.noted.lock().as_mut().filter(|noted| noted.alone_since_ms == alone_since_ms) {
            noted.revisions.remove(name);
        }
    }

    /// Treats a session like one of the start.
    pub fn add(&self, name: &SessionName, revision: SessionRevision) {
        if let Some(noted) = &mut *self.noted.lock() {
            noted.revisions.insert(name.clone(), revision);
        }
    }

    /// Returns the names of the first noted sessions.
    pub fn names(&self, most: usize) -> Vec<SessionName> {
        self.noted.lock().iter().flat_map(|noted| noted.revisions.keys()).take(most).cloned().collect()
    }

    /// Frees the memory for the sessions that have changed or left. Blocks.
    pub fn forget_ended(&self) {
        let alone_since_ms = self.ownership.alone_since_ms();
        for name in self.names(usize::MAX) {
            if self.ports.stored(&name).is_none_or(|session| !self.include(&name, &session)) {
                self.end(&name, alone_since_ms);
            }
        }
    }
}
