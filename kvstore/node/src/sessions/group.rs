//! The requests to the raft group of the sessions. The rest of the node reads and changes sessions only through them.
//!
//! Each node has the whole state. Before a read, it waits until it has applied all changes that were acknowledged before. So reads
//! are linearizable on every node, and fail if the group has no leader.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use kvkeep_cluster::sessions::NamedSessions;
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome, SessionTable};
use kvkeep_core::{Durability, Error, MemberId, NamespaceId, Result, TenantId};
use kvkeep_raft::RaftGroupId;
use parking_lot::{RwLock, RwLockReadGuard};

use super::machine::{AppliedChange, SessionMachine};
use crate::catalogue::consensus::{Consensus, ConsensusGroup, FirstState, raft_error};

/// Maximum number of sessions that one request for a list looks at.
const MAX_LIST_LOOKS: usize = 4096;
/// Number of sessions in one page of [`SessionGroup::next_page`].
const PAGE_SESSIONS: usize = 256;

/// Selects sessions for a list.
pub(crate) struct SessionFilter {
    /// Begin of the session id.
    pub(crate) id_prefix: String,
    pub(crate) durability: Option<Durability>,
    pub(crate) open: Option<bool>,
    /// The session must have all of these attributes.
    pub(crate) attributes: HashMap<String, String>,
    /// The list begins after this session.
    pub(crate) after: Option<SessionName>,
    /// Maximum number of sessions in the list.
    pub(crate) most: usize,
}

impl SessionFilter {
    /// Returns whether a session with these properties belongs into the list.
    pub(crate) fn selects(&self, durability: Durability, open: bool, attributes: &BTreeMap<String, String>) -> bool {
        self.durability.is_none_or(|asked| asked == durability)
            && self.open.is_none_or(|asked| asked == open)
            && self.attributes.iter().all(|(k, v)| attributes.get(k) == Some(v))
    }
}

impl AppliedChange {
    /// For a command that leaves a session.
    pub(crate) fn into_session(self) -> Result<Arc<Session>> {
        self.session.ok_or_else(super::unexpected_outcome)
    }
}

/// Returns the number of the raft group.
pub(crate) fn id() -> Result<RaftGroupId> {
    RaftGroupId::new(1).map_err(|e| raft_error(&e))
}

/// Returns the first of these sessions, and moves `from` after them. `None`: there are none.
fn page<'a>(
    sessions: impl Iterator<Item = (&'a SessionName, &'a Arc<Session>)>,
    from: &mut Bound<SessionName>,
) -> Option<NamedSessions> {
    let page: NamedSessions =
        sessions.take(PAGE_SESSIONS).map(|(name, session)| (name.clone(), Arc::clone(session))).collect();
    *from = Bound::Excluded(page.last()?.0.clone());
    Some(page)
}

/// The raft group.
#[derive(Clone)]
pub(crate) struct SessionGroup {
    group: ConsensusGroup,
    state: Arc<RwLock<SessionTable>>,
}

impl SessionGroup {
    /// Opens the group. Blocks.
    pub(crate) fn open(consensus: &Consensus) -> Result<Self> {
        let state = Arc::new(RwLock::new(SessionTable::default()));
        let group = consensus.group(id()?, Box::new(SessionMachine::new(Arc::clone(&state))), FirstState::new)?;
        Ok(Self { group, state })
    }

    /// Makes a change. Fails if raft or the rules of the sessions refuse it.
    pub(crate) async fn change(&self, command: &SessionCommand) -> Result<SessionOutcome> {
        Ok(self.apply(command).await?.outcome)
    }

    /// As [`Self::change`], with the session that the command has changed.
    pub(crate) async fn apply(&self, command: &SessionCommand) -> Result<AppliedChange> {
        self.group.propose::<Result<AppliedChange>>(command.encode()).await?
    }

    /// Returns the raft group.
    pub(crate) fn consensus(&self) -> &ConsensusGroup {
        &self.group
    }

    /// Returns a session.
    pub(crate) async fn get(&self, name: &SessionName) -> Result<Option<Arc<Session>>> {
        self.group.barrier().await?;
        Ok(self.state.read().get(name).cloned())
    }

    /// Returns the next sessions, and moves `from` after them. `None` is the end. A session that is created or
    /// deleted between two pages may be missing.
    pub(crate) async fn next_page(&self, from: &mut Bound<SessionName>) -> Result<Option<NamedSessions>> {
        self.group.barrier().await?;
        Ok(self.stored_page(from))
    }

    /// Returns all sessions whose durable blocks a node stores, at one moment.
    pub(crate) async fn of_replica(&self, node: MemberId) -> Result<NamedSessions> {
        self.group.barrier().await?;
        Ok(self.state.read().of_replica(node))
    }

    /// Returns the next sessions with an incomplete replica, in the state of this node. `None`: this was the last page.
    pub(crate) fn incomplete(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        page(self.state.read().incomplete(from.clone()), from)
    }

    /// Returns the number of sessions with an incomplete replica, in the state of this node.
    pub(crate) fn incomplete_count(&self) -> usize {
        self.state.read().incomplete_count()
    }

    /// As [`Self::next_page`], in the state of this node, also without a majority. `None`: this was the last page.
    pub(crate) fn stored_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        page(self.state.read().from(from.clone()), from)
    }

    /// Returns the number of sessions whose durable blocks a node stores, and how many of them miss blocks there, in the state
    /// of this node.
    pub(crate) fn replica_counts(&self, node: MemberId) -> (u64, u64) {
        let sessions = self.state.read().of_replica(node);
        let is_incomplete = |session: &Session| session.complete_replicas().all(|member| member != node);
        let incomplete = sessions.iter().filter(|(_, session)| is_incomplete(session)).count();
        (sessions.len() as u64, incomplete as u64)
    }

    /// As [`Self::next_page`], if this node leads the group. `None`: it does not, or this was the last page.
    pub(crate) fn led_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions> {
        page(self.led()?.from(from.clone()), from)
    }

    /// Returns the number of blocks in pinned sessions of a tenant.
    pub(crate) async fn pinned_blocks(&self, tenant: TenantId) -> Result<u64> {
        self.group.barrier().await?;
        Ok(self.state.read().pinned_blocks(tenant))
    }

    /// Returns one page of the sessions of these namespaces, which must be sorted. If there may be more, it also returns the
    /// last session that was looked at.
    pub(crate) async fn list(
        &self,
        namespaces: &[NamespaceId],
        filter: &SessionFilter,
    ) -> Result<(NamedSessions, Option<SessionName>)> {
        self.group.barrier().await?;
        let state = self.state.read();
        let asked =
            |session: &Session| filter.selects(session.declared_durability(), session.open, &session.attributes);
        let all = namespaces.iter().flat_map(|&namespace| {
            let from = match &filter.after {
                Some(after) if after.namespace > namespace => return None,
                Some(after) if after.namespace == namespace => Bound::Excluded(after.clone()),
                // Internal ids come before the space, which is the first character that clients can use.
                _ => SessionTable::first_name(namespace, filter.id_prefix.as_str().max(" ")),
            };
            let here = move |name: &SessionName| {
                name.namespace == namespace && name.id.as_str().starts_with(&filter.id_prefix)
            };
            Some(state.from(from).take_while(move |(name, _)| here(name)))
        });
        let (mut sessions, mut last) = (Vec::new(), None);
        for (looked, (name, session)) in all.flatten().enumerate() {
            if looked == MAX_LIST_LOOKS || sessions.len() == filter.most {
                return Ok((sessions, last));
            }
            last = Some(name.clone());
            if asked(session) {
                sessions.push((name.clone(), Arc::clone(session)));
            }
        }
        Ok((sessions, None))
    }

    /// Returns the state of this node. It can lack the newest changes.
    pub(crate) fn stored(&self) -> RwLockReadGuard<'_, SessionTable> {
        self.state.read()
    }

    /// Shares the state with a component that only reads it.
    pub(crate) fn table(&self) -> Arc<RwLock<SessionTable>> {
        Arc::clone(&self.state)
    }

    /// Returns the state if this node leads the group. Some background work is done only by the leader.
    pub(crate) fn led(&self) -> Option<RwLockReadGuard<'_, SessionTable>> {
        self.group.leads().then(|| self.state.read())
    }

    /// Returns the number of this node.
    pub(crate) fn member(&self) -> MemberId {
        self.group.member()
    }

    /// Returns the number of sessions and of their blocks, in the state of this node.
    pub(crate) fn usage(&self) -> (usize, u64) {
        let state = self.state.read();
        (state.len(), state.blocks())
    }

    /// Returns the error because of which sessions cannot be changed any more, if there was one.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.group.failure()
    }
}
