//! [`SessionTable`]: the sessions of a group, their totals, and how they are loaded. Module `apply` changes them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use super::departure_log::DepartureLog;
use super::implicit::ImplicitUsage;
use super::stored::{self, Lengths, Piece, corrupt};
use super::{RUN_BLOCKS, Session, SessionId, SessionName};
use crate::error::Result;
use crate::ids::{MemberId, NamespaceId, TenantId};

/// A change of the stored state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets a value.
    Put(Vec<u8>, Vec<u8>),
    /// Removes a key.
    Delete(Vec<u8>),
}

/// All sessions of a group.
#[derive(Debug, Default)]
pub struct SessionTable {
    pub(super) all: BTreeMap<SessionName, Arc<Session>>,
    pub(super) uids: HashSet<u64>,
    /// Times at which sessions with a time to live expire.
    pub(super) ends: BTreeSet<(u64, SessionName)>,
    /// Number of sessions with an internal id.
    pub(super) internal: usize,
    /// Number of blocks in all manifests.
    pub(super) blocks: u64,
    /// Number of blocks in pinned sessions, by tenant.
    pub(super) pinned: HashMap<TenantId, u64>,
    /// Sessions with a replica that does not have all blocks.
    pub(super) incomplete: BTreeSet<SessionName>,
    /// Epoch of the last garbage collection that each node has begun.
    pub(crate) gc_epochs: BTreeMap<MemberId, u64>,
    pub(super) departures: DepartureLog,
    pub(super) implicit: ImplicitUsage,
    pub(super) has_edits: bool,
    pub(super) newest_ms: u64,
    /// Number of sessions whose time to live begins again when the stamp that it has replaced arrives.
    pub(super) awaiting_replaced_time: usize,
    /// The session that is being loaded. Its head was read, its lists follow.
    loading: Option<(SessionName, Session, Lengths)>,
}

impl SessionTable {
    /// Returns a session.
    pub fn get(&self, name: &SessionName) -> Option<&Arc<Session>> {
        self.all.get(name)
    }

    /// Returns the sessions from a name on, in order of their names.
    pub fn from(&self, from: Bound<SessionName>) -> impl Iterator<Item = (&SessionName, &Arc<Session>)> {
        self.all.range((from, Bound::Unbounded))
    }

    /// Returns all sessions, in order of their names.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&SessionName, &Arc<Session>)> {
        self.all.iter()
    }

    /// Number of sessions, without internal ones.
    pub fn len(&self) -> usize {
        self.all.len() - self.internal
    }

    /// Whether a session has this unique number.
    pub fn has_uid(&self, uid: u64) -> bool {
        self.uids.contains(&uid)
    }

    /// Whether there are no sessions.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sessions whose durable blocks this node stores. The list is a snapshot: later changes of the sessions do not
    /// affect it.
    pub fn of_replica(&self, node: MemberId) -> Vec<(SessionName, Arc<Session>)> {
        let is_replica = |session: &Session| session.replicas.iter().any(|replica| replica.node == node);
        let of_node = self.all.iter().filter(|(_, session)| is_replica(session));
        of_node.map(|(name, session)| (name.clone(), Arc::clone(session))).collect()
    }

    /// Returns the sessions from `from` on with a replica that does not have all blocks.
    pub fn incomplete(&self, from: Bound<SessionName>) -> impl Iterator<Item = (&SessionName, &Arc<Session>)> {
        self.incomplete.range((from, Bound::Unbounded)).filter_map(|name| self.all.get_key_value(name))
    }

    /// The epoch of the last garbage collection that a node has begun. 0: none.
    pub fn gc_epoch(&self, node: MemberId) -> u64 {
        self.gc_epochs.get(&node).copied().unwrap_or_default()
    }

    /// Number of sessions with a replica that does not have all blocks.
    pub fn incomplete_count(&self) -> usize {
        self.incomplete.len()
    }

    /// Number of blocks in all manifests.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Number of blocks in pinned sessions of a tenant.
    pub fn pinned_blocks(&self, tenant: TenantId) -> u64 {
        self.pinned.get(&tenant).copied().unwrap_or(0)
    }

    /// Whether [`SessionCommand::Expire`](super::SessionCommand::Expire) with this time would delete a session.
    pub fn any_due(&self, now_ms: u64) -> bool {
        self.ends.first().is_some_and(|(at, _)| *at <= now_ms)
    }

    /// Returns the sessions that [`SessionCommand::Expire`](super::SessionCommand::Expire) with this time would delete, in its order.
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = (&SessionName, &Arc<Session>)> {
        self.ends.iter().take_while(move |(at, _)| *at <= now_ms).filter_map(|(_, name)| self.all.get_key_value(name))
    }

    /// Loads one stored value. Pass the values in order of their keys, then call [`Self::loaded`].
    ///
    /// # Errors
    /// `Corrupt` if the value is damaged, or if a value before it is missing.
    pub fn load(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        if key == stored::GC_KEY {
            self.gc_epochs = stored::decode(value)?;
            return Ok(());
        }
        if key == stored::HAS_EDITS_KEY {
            self.has_edits = true;
            return Ok(());
        }
        if self.departures.load(key, value)? {
            return Ok(());
        }
        let (slot, namespace, uid, piece) = stored::parse(key)?;
        if piece == Piece::Head {
            self.loaded()?;
            let (id, session, lengths) = stored::read_head(uid, value)?;
            let name = SessionName { namespace, id };
            if name.slot() != slot {
                return Err(corrupt("a session is stored in the wrong slot"));
            }
            self.loading = Some((name, session, lengths));
            return Ok(());
        }
        let Some((name, session, _)) = &mut self.loading else { return Err(corrupt("a run or text has no session")) };
        if (name.namespace, session.uid) != (namespace, uid) {
            return Err(corrupt("a run or text has no session"));
        }
        match piece {
            Piece::Run(n) if n as usize == session.manifest.runs() => {
                let fits = session.manifest.load_run(stored::read_run(value)?);
                if fits { Ok(()) } else { Err(corrupt("a run of a manifest is incomplete")) }
            }
            Piece::TokenBlock(n) if n as usize == session.token_blocks.len() => {
                session.token_blocks.push(stored::decode(value)?);
                Ok(())
            }
            _ => Err(corrupt("a run or text is missing")),
        }
    }

    /// Completes the last session, after all values were loaded.
    ///
    /// # Errors
    /// `Corrupt` if a part of it is missing, or if another session has the same name or uid.
    pub fn loaded(&mut self) -> Result<()> {
        let Some((name, session, lengths)) = self.loading.take() else { return Ok(()) };
        let found = (session.manifest.len(), session.token_blocks.len() as u32);
        let tokens =
            session.token_blocks.iter().try_fold(0, |at, t| (t.first == at).then_some(at + u64::from(t.count)));
        if found != lengths || tokens != Some(session.tokens) {
            return Err(corrupt("a part of a session is missing"));
        }
        if self.all.contains_key(&name) || !self.uids.insert(session.uid) {
            return Err(corrupt("two sessions have the same name or uid"));
        }
        self.enter(&name, Arc::new(session));
        Ok(())
    }

    /// Adds a complete session.
    pub(super) fn enter(&mut self, name: &SessionName, session: Arc<Session>) {
        self.count(name, &session, true);
        self.all.insert(name.clone(), session);
    }

    /// Updates the totals before a session is removed, or after it was added (`comes`).
    pub(super) fn count(&mut self, name: &SessionName, session: &Session, comes: bool) {
        self.implicit.count(session, comes);
        let blocks = session.blocks();
        let pinned = if session.pinned.is_some() { blocks } else { 0 };
        let of_tenant = self.pinned.entry(session.tenant).or_default();
        let internal = usize::from(name.id.as_internal().is_some());
        let awaiting = usize::from(session.awaits_replaced_time());
        if comes {
            self.newest_ms = self.newest_ms.max(session.changed_ms).max(session.ttl_start_ms());
            self.awaiting_replaced_time += awaiting;
            self.internal += internal;
            self.blocks += blocks;
            *of_tenant += pinned;
        } else {
            self.awaiting_replaced_time -= awaiting;
            self.internal -= internal;
            self.blocks -= blocks;
            *of_tenant -= pinned;
        }
        if session.replicas.iter().any(|replica| !replica.is_complete()) {
            let _ = if comes { self.incomplete.insert(name.clone()) } else { self.incomplete.remove(name) };
        }
        if let Some(at) = session.expires_ms() {
            let entry = (at, name.clone());
            let _ = if comes { self.ends.insert(entry) } else { self.ends.remove(&entry) };
        }
    }

    /// Lower bound of the names in a namespace whose ids begin with this prefix.
    pub fn first_name(namespace: NamespaceId, prefix: &str) -> Bound<SessionName> {
        Bound::Included(SessionName { namespace, id: SessionId(prefix.into()) })
    }
}

const _: () = assert!(RUN_BLOCKS * 16 <= 1024, "a run stays a small value");
