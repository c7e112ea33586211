//! Records everything that the server has acknowledged as durable, to check it at the end: parts, and the blocks and token ids
//! of sessions.

use std::collections::BTreeMap;

use kvkeep_core::{Durability, GroupId, RankId, Version};
use parking_lot::Mutex;

use crate::blocks::PrefixId;
use crate::trace::SessionId;

/// Maximum number of recorded parts, about 48 bytes each. Further ones are not checked.
pub const MAX_LEDGER_PARTS: usize = 4 << 20;

/// The name of a part in a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartName {
    /// The block.
    pub id: PrefixId,
    /// The group.
    pub group: GroupId,
    /// The rank.
    pub rank: RankId,
}

/// The durable parts. The version is unknown if the part was stored before and the server did not return it.
#[derive(Default)]
pub struct Ledger(Mutex<BTreeMap<PartName, Option<Version>>>);

impl Ledger {
    /// Records an acknowledgement. Only `durable` parts are recorded.
    pub fn note(&self, part: PartName, durability: Durability, version: Option<Version>) {
        if durability != Durability::Durable {
            return;
        }
        let mut parts = self.0.lock();
        if let Some(known) = parts.get_mut(&part) {
            *known = version.or(*known);
        } else if parts.len() < MAX_LEDGER_PARTS {
            parts.insert(part, version);
        }
    }

    /// Returns the number of recorded parts.
    pub fn count(&self) -> u64 {
        self.0.lock().len() as u64
    }

    /// Returns all recorded parts in the order of their names.
    pub fn promises(&self) -> Vec<(PartName, Option<Version>)> {
        self.0.lock().iter().map(|(part, version)| (*part, *version)).collect()
    }
}

/// Maximum number of recorded blocks in all sessions, 8 bytes each. Beyond it, no further blocks are appended.
pub const MAX_LEDGER_BLOCKS: usize = 8 << 20;

/// The acknowledged state of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromisedSession {
    /// The blocks of its prefix.
    pub blocks: Vec<PrefixId>,
    /// Number of token ids. They depend on their positions.
    pub tokens: u64,
}

/// The sessions.
#[derive(Default)]
pub struct SessionLedger(Mutex<State>);

#[derive(Default)]
struct State {
    sessions: BTreeMap<SessionId, PromisedSession>,
    blocks: usize,
    appends: u64,
    diverged: u64,
}

impl SessionLedger {
    /// Returns how many blocks and token ids of a turn are acknowledged already. `None`: there are no new ones, the turn does
    /// not continue the acknowledged prefix, or [`MAX_LEDGER_BLOCKS`] is reached.
    pub fn next(&self, session: SessionId, whole: &[PrefixId], tokens: u64) -> Option<(usize, u64)> {
        let mut state = self.0.lock();
        let none = PromisedSession::default();
        let promise = state.sessions.get(&session).unwrap_or(&none);
        let (blocks, from_token) = (promise.blocks.len(), promise.tokens);
        if !whole.starts_with(&promise.blocks) || tokens < from_token {
            state.diverged += 1;
            return None;
        }
        let new = whole.len() > blocks || tokens > from_token;
        (new && state.blocks + whole.len() - blocks <= MAX_LEDGER_BLOCKS).then_some((blocks, from_token))
    }

    /// Records that a session has these blocks and this number of tokens.
    pub fn note(&self, session: SessionId, whole: &[PrefixId], tokens: u64) {
        let mut state = self.0.lock();
        state.appends += 1;
        let promise = state.sessions.entry(session).or_default();
        let new = &whole[promise.blocks.len()..];
        promise.blocks.extend_from_slice(new);
        promise.tokens = tokens;
        state.blocks += new.len();
    }

    /// Returns the number of sessions with at least one acknowledged append.
    pub fn count(&self) -> usize {
        self.0.lock().sessions.len()
    }

    /// Returns the number of acknowledged appends, and of turns that did not continue the acknowledged prefix.
    pub fn appends_and_diverged(&self) -> (u64, u64) {
        let state = self.0.lock();
        (state.appends, state.diverged)
    }

    /// Returns all recorded sessions in order.
    pub fn promises(&self) -> Vec<(SessionId, PromisedSession)> {
        self.0.lock().sessions.iter().map(|(id, promise)| (*id, promise.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn the_newest_known_version_stands() {
        let ledger = Ledger::default();
        let block = PartName { id: PrefixId(1), group: GroupId(0), rank: RankId(0) };
        ledger.note(block, Durability::Durable, Some(Version(7)));
        ledger.note(block, Durability::Cached, Some(Version(8)));
        ledger.note(block, Durability::Durable, None);
        ledger.note(PartName { rank: RankId(1), ..block }, Durability::Durable, None);
        assert_eq!(ledger.count(), 2);
        assert_eq!(ledger.promises()[0], (block, Some(Version(7))));
    }

    fn ids(n: u64) -> Vec<PrefixId> {
        (0..n).map(PrefixId).collect()
    }

    #[test]
    fn a_turn_appends_what_was_not_acknowledged() {
        let ledger = SessionLedger::default();
        let session = SessionId(4);
        assert_eq!(ledger.next(session, &ids(2), 1100), Some((0, 0)));
        assert_eq!(ledger.count(), 0, "what was not acknowledged is not promised");
        ledger.note(session, &ids(2), 1100);
        assert_eq!(ledger.next(session, &ids(2), 1100), None);
        assert_eq!(ledger.next(session, &ids(2), 1200), Some((2, 1100)));
        ledger.note(session, &ids(5), 2600);
        ledger.note(SessionId(1), &ids(1), 512);
        let promises = ledger.promises();
        assert_eq!(promises[1], (session, PromisedSession { blocks: ids(5), tokens: 2600 }));
        assert_eq!((promises.len(), ledger.appends_and_diverged()), (2, (3, 0)));
    }

    #[test]
    fn a_turn_that_does_not_go_on_is_counted_and_not_appended() {
        let ledger = SessionLedger::default();
        let session = SessionId(4);
        ledger.note(session, &ids(3), 1600);
        let other = [PrefixId(0), PrefixId(9), PrefixId(2), PrefixId(3)];
        assert_eq!(ledger.next(session, &other, 2100), None);
        assert_eq!(ledger.next(session, &ids(2), 2100), None);
        assert_eq!(ledger.next(session, &ids(3), 1500), None);
        assert_eq!(ledger.appends_and_diverged(), (1, 3));
        assert_eq!(ledger.promises()[0].1.blocks, ids(3));
    }
}
