//! Decides whether a session descends from its archived copy. Only then may an upload replace that copy.
//!
//! A cluster can continue from a backup or a recovery only through a restart. So a node notes the revision of each session at its
//! start, and trusts the session once it has compared that revision, or the contents, with the archive. Neither the time of the last
//! change nor the number of appends can show this, because clients may change the older state before the archive is read.

use std::collections::{BTreeMap, HashSet};

use kvkeep_archive::{Archive, CopyId, SessionCopy};
use kvkeep_core::session::{Session, SessionName, SessionRevision};
use kvkeep_crypto::hash_of_names;
use parking_lot::Mutex;

/// How a session relates to its archived copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It descends from the copy, or has none.
    Continues,
    /// Only their contents can show it.
    Unchecked,
    /// The copy has changes that the session never had.
    Behind,
}

/// Why a session has left its copy behind as `replaced`. The upper half of its next uid records this, so that every node knows it,
/// also after a restart.
#[derive(Clone, Copy)]
pub(super) enum SetAside {
    /// The copy has changes that the cluster has lost.
    Diverged,
    /// The session has all data of the copy, or has discarded it since.
    Superseded,
}

impl SetAside {
    fn mark(self, uid: u64) -> u64 {
        let [a, b, c, d, ..] = hash_of_names(&[&uid.to_le_bytes(), &[self as u8]]);
        u32::from_le_bytes([a, b, c, d]).into()
    }

    /// The lower half is random, because a backup can bring the same uid back several times.
    pub fn next_uid(self, uid: u64) -> u64 {
        self.uid_after(uid, rand::random())
    }

    pub fn uid_after(self, uid: u64, lower_half: u32) -> u64 {
        (self.mark(uid) << 32) | u64::from(lower_half.max(1))
    }

    /// Returns whether the session with the uid `later` has left the copy with the uid `former` behind for this reason.
    pub fn links(self, former: u64, later: u64) -> bool {
        later >> 32 == self.mark(former)
    }

    /// Returns whether the session with this uid, or one of its other copies, has left a copy behind for this reason.
    pub fn applies(self, archive: &Archive, copy: CopyId, uid: Option<u64>) -> bool {
        let others = archive.inventory().copy_ids(Some(copy.scope()));
        others.into_iter().map(|other| other.uid).chain(uid).any(|later| self.links(copy.uid, later))
    }
}

pub(super) fn new_uid() -> u64 {
    rand::random::<u64>().max(1)
}

/// A session that was not compared with the archive yet.
#[derive(Clone, Copy)]
pub(super) struct AtStart {
    pub revision: SessionRevision,
    /// A tombstone hid its folder from the listings, so the inventory may lack its copy.
    pub was_hidden: bool,
}

pub(super) struct Lineage {
    /// The start of this node, in milliseconds since 1970.
    pub started_ms: u64,
    /// `None`: this node does not have the current sessions yet.
    unchecked: Mutex<Option<BTreeMap<SessionName, AtStart>>>,
    /// The copies whose id another session has had since the start.
    replaced: Mutex<HashSet<CopyId>>,
}

impl Lineage {
    pub fn new(started_ms: u64) -> Self {
        Self { started_ms, unchecked: Mutex::default(), replaced: Mutex::default() }
    }

    /// Sets the sessions of the start.
    pub fn begin(&self, sessions: BTreeMap<SessionName, AtStart>) {
        *self.unchecked.lock() = Some(sessions);
    }

    pub fn has_begun(&self) -> bool {
        self.unchecked.lock().is_some()
    }

    pub fn at_start(&self, name: &SessionName) -> Option<AtStart> {
        self.unchecked.lock().as_ref()?.get(name).copied()
    }

    /// Returns whether a session may be older than its archived copy.
    pub fn is_in_doubt(&self, name: &SessionName) -> bool {
        self.unchecked.lock().as_ref().is_none_or(|unchecked| unchecked.contains_key(name))
    }

    /// Ends the doubts about the sessions for which `has_left` is true. The node that lets a session leave has compared it.
    pub fn forget_idle(&self, has_left: impl Fn(&SessionName, AtStart) -> bool) {
        let all: Vec<_> = self.unchecked.lock().iter().flatten().map(|(name, start)| (name.clone(), *start)).collect();
        for (name, _) in all.iter().filter(|(name, start)| has_left(name, *start)) {
            self.trust(name);
        }
    }

    /// Returns the first unchecked sessions for which `wanted` is true.
    pub fn unchecked(&self, wanted: impl Fn(&SessionName) -> bool, most: usize) -> Vec<SessionName> {
        self.unchecked.lock().iter().flat_map(BTreeMap::keys).filter(|name| wanted(name)).take(most).cloned().collect()
    }

    /// Ends the doubt about a session, and returns it.
    pub fn trust(&self, name: &SessionName) -> Option<AtStart> {
        self.unchecked.lock().as_mut()?.remove(name)
    }

    /// Treats a session like one of the start.
    pub fn doubt(&self, name: &SessionName, revision: SessionRevision) {
        if let Some(unchecked) = &mut *self.unchecked.lock() {
            unchecked.entry(name.clone()).or_insert(AtStart { revision, was_hidden: false });
        }
    }

    /// Notes which of the copies with the id of a session belong to other sessions.
    pub fn note_copies(&self, copies: impl IntoIterator<Item = CopyId>, uid: u64) {
        let mut replaced = self.replaced.lock();
        for id in copies {
            let _ = if id.uid == uid { replaced.remove(&id) } else { replaced.insert(id) };
        }
    }

    /// Returns some of the copies whose id another session has had.
    pub fn replaced(&self, most: usize) -> Vec<CopyId> {
        self.replaced.lock().iter().take(most).copied().collect()
    }

    /// Forgets the copies that were deleted.
    pub fn forget_deleted(&self, archive: &Archive) {
        self.replaced.lock().retain(|id| archive.inventory().newest_first(*id).next().is_some());
    }

    /// Returns whether a copy has a state that the cluster had lost when this node started.
    pub fn is_lost_state(&self, copy: &SessionCopy, start: AtStart) -> bool {
        start.revision.changed_ms < copy.session.changed_ms && copy.session.changed_ms < self.started_ms
    }

    /// Returns the uid of another copy with lost changes that are newer than a session's own copy. A backup that is restored twice
    /// leaves such a copy.
    pub fn other_lost_copy(&self, archive: &Archive, name: &SessionName, own: &SessionCopy) -> Option<u64> {
        let (start, inventory) = (self.at_start(name)?, archive.inventory());
        let is_lost =
            |copy: SessionCopy| copy.session.changed_ms > own.session.changed_ms && self.is_lost_state(&copy, start);
        let ids = inventory.copy_ids(Some(own.last.name.copy.scope()));
        ids.into_iter().find(|id| inventory.copy(*id).is_some_and(is_lost)).map(|id| id.uid)
    }

    /// Returns the standing of a session whose copy has this id, and that copy.
    pub fn standing(
        &self,
        archive: &Archive,
        id: CopyId,
        name: &SessionName,
        session: &Session,
    ) -> (Standing, Option<SessionCopy>) {
        // The order matters: during the first listing, the inventory can have only the older objects of a copy.
        let (is_listed, has_begun) = (archive.knows(id.scope()), self.has_begun());
        let (copy, is_accessible) = {
            let inventory = archive.inventory();
            let copy = inventory.copy(id);
            let after_ms = copy.as_ref().map_or(0, |copy| copy.last.name.written_ms);
            (copy, inventory.check_accessible(id.scope(), Some(id.uid), after_ms).is_ok())
        };
        let start = self.at_start(name).filter(|start| start.revision.uid == session.uid);
        let standing = match (&copy, start) {
            (Some(copy), _) if copy.session.is_ahead_of(session) => {
                self.doubt(name, session.revision());
                Standing::Behind
            }
            (Some(copy), Some(start)) if self.is_lost_state(copy, start) && !copy.session.is_state_of(session) => {
                Standing::Behind
            }
            _ if !has_begun => Standing::Unchecked,
            (_, None) => Standing::Continues,
            _ if !is_listed || !is_accessible => Standing::Unchecked,
            (None, Some(start)) if start.was_hidden => Standing::Unchecked,
            (Some(copy), Some(start)) if copy.session.changed_ms < start.revision.changed_ms => Standing::Unchecked,
            // The copy has the state of the start, or one that another node has checked and uploaded since.
            _ => Standing::Continues,
        };
        if standing == Standing::Continues {
            self.trust(name);
        }
        (standing, copy)
    }
}
