//! Changes of the log of a node that does not run: [`Journal::recover`] after most of the voters were lost,
//! [`Journal::reset`] for a member that gets the recovered state, and [`Journal::rewrite`] for a state machine with new formats.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState};

use crate::error::{Error, ErrorKind, Result};
use crate::format::records::{Applied, decode_hard_state, encode_hard_state};
use crate::format::{self, entry, seal};
use crate::group::log::read;
use crate::group::state::missing;
use crate::ids::{NodeId, RaftGroupId};
use crate::journal::{Journal, Pairs, records};
use crate::machine;
use crate::store::{Keyspace, WriteOp};

/// A group in the log of a node that does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredGroup {
    /// The nodes that vote.
    pub voters: Vec<NodeId>,
    /// Term and index of the last entry. Among the logs of several voters, the one with the largest pair is the newest.
    pub last: (u64, u64),
}

/// A command in the log that the stored state does not include.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnappliedCommand {
    index: u64,
    term: u64,
    /// The time that the state machine gets with it.
    pub clock_ms: u64,
    /// The bytes of the state machine.
    pub command: Vec<u8>,
}

/// The changes of [`Journal::rewrite`] in one group.
#[derive(Clone, Debug)]
pub struct GroupChanges {
    /// The group.
    pub group: RaftGroupId,
    /// Values to set in its state.
    pub values: Pairs,
    /// Results of [`Journal::unapplied`] with new bytes. A command without bytes has no effect.
    pub commands: Vec<UnappliedCommand>,
}

impl Journal {
    /// Returns the commands after the stored state of a group, in order.
    ///
    /// # Errors
    /// As [`Self::stored`].
    pub fn unapplied(&self, group: RaftGroupId) -> Result<Vec<UnappliedCommand>> {
        let Some(applied) = self.applied(group)? else { return Ok(Vec::new()) };
        let (mut commands, mut clock_ms) = (Vec::new(), applied.clock_ms);
        for e in self.entries_after(group, &applied)? {
            if e.get_entry_type() == EntryType::EntryNormal && !e.data.is_empty() {
                let (stamp_ms, command) = entry::unstamped(&e.data)?;
                clock_ms = clock_ms.max(stamp_ms);
                commands.push(UnappliedCommand { index: e.index, term: e.term, clock_ms, command: command.to_vec() });
            }
        }
        Ok(commands)
    }

    /// Sets values and replaces commands, all at once and durably. This node must be the only member of these groups.
    ///
    /// # Errors
    /// As [`Self::recover`].
    pub fn rewrite(&self, groups: &[GroupChanges]) -> Result<()> {
        let mut changes = Vec::new();
        for GroupChanges { group, values, commands } in groups {
            let area = self.applied(*group)?.ok_or_else(|| no_state(*group))?.area;
            changes.extend(values.iter().map(|(key, value)| machine::put(*group, area, key, value)));
            for UnappliedCommand { index, term, clock_ms, command } in commands {
                let data = if command.is_empty() { Vec::new() } else { entry::stamped(*clock_ms, command) };
                let key = format::entry_key(*group, *index);
                let value = entry::encode(&key, &Entry { term: *term, index: *index, data, ..Entry::default() });
                changes.push(WriteOp::Put(Keyspace::Log, key, value));
            }
        }
        self.write(&changes, true)
    }

    /// Returns the voters and the last entry of a group. `None`: the log does not have the group, or waits for its first state.
    ///
    /// # Errors
    /// `Corrupt`, `NewerVersion`, `Io`.
    pub fn stored(&self, group: RaftGroupId) -> Result<Option<StoredGroup>> {
        let Some(applied) = self.applied(group)? else { return Ok(None) };
        let last =
            self.entries_after(group, &applied)?.last().map_or((applied.term, applied.index), |e| (e.term, e.index));
        let voters = applied.members.voters.iter().map(|node| NodeId::new(*node)).collect::<Result<_>>()?;
        Ok(Some(StoredGroup { voters, last }))
    }

    /// Returns a value of a state machine, as of its last applied entry.
    ///
    /// # Errors
    /// As [`Self::stored`].
    pub fn value(&self, group: RaftGroupId, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(applied) = self.applied(group)? else { return Ok(None) };
        let key = format::state_key(group, applied.area, key);
        let value = self.store().get(Keyspace::State, &key)?;
        value.map(|value| Ok(seal::open(&key, &value)?.1.to_vec())).transpose()
    }

    /// Makes this node the only member of these groups, and sets values of their state machines, all at once. Every entry of
    /// the log counts as committed, because the lost majority may have acknowledged it. All other nodes must begin again with
    /// [`Self::reset`] or with an empty log: the values are not in the log of the group.
    ///
    /// # Errors
    /// `UnknownGroup` if the log has no state of a group; `Poisoned`, `Corrupt`, `NewerVersion`, `Io`.
    pub fn recover(&self, groups: &[(RaftGroupId, Pairs)]) -> Result<()> {
        let node = Self::owner(&**self.store())?.ok_or_else(|| missing("owner", RaftGroupId::ZERO))?;
        let mut changes = Vec::new();
        for (group, values) in groups {
            let mut applied = self.applied(*group)?.ok_or_else(|| no_state(*group))?;
            let mut last = applied.index;
            for old in self.entries_after(*group, &applied)? {
                last = old.index;
                if old.get_entry_type() != EntryType::EntryNormal {
                    // It would bring back lost members. An entry without data has no effect.
                    let key = format::entry_key(*group, old.index);
                    let value = entry::encode(&key, &Entry { term: old.term, index: old.index, ..Entry::default() });
                    changes.push(WriteOp::Put(Keyspace::Log, key, value));
                }
            }
            let key = format::hard_state_key(*group);
            let hard = self.store().get(Keyspace::Meta, &key)?.ok_or_else(|| missing("hard state", *group))?;
            let hard = HardState { commit: last, ..decode_hard_state(&key, &hard)? };
            changes.push(WriteOp::Put(Keyspace::Meta, key.clone(), encode_hard_state(&key, &hard)));
            applied.members = ConfState { voters: vec![node.number()], ..ConfState::default() };
            let key = format::applied_key(*group);
            changes.push(WriteOp::Put(Keyspace::State, key.clone(), applied.encode(&key)));
            changes.extend(values.iter().map(|(key, value)| machine::put(*group, applied.area, key, value)));
        }
        self.write(&changes, true)
    }

    /// Replaces these groups by empty ones, as after [`Self::join`], all at once.
    ///
    /// # Errors
    /// `Poisoned`, `Io`.
    pub fn reset(&self, groups: &[RaftGroupId]) -> Result<()> {
        let mut changes = Vec::new();
        for group in groups {
            let (from, to) = (format::group_from(*group), format::group_to(*group));
            changes.push(WriteOp::DeleteRange(Keyspace::Log, from.clone(), to.clone()));
            changes.push(WriteOp::DeleteRange(Keyspace::State, from, to));
            changes.extend(records(*group, &HardState::default(), &Applied::default(), &Pairs::new()));
        }
        self.write(&changes, true)
    }

    fn applied(&self, group: RaftGroupId) -> Result<Option<Applied>> {
        let key = format::applied_key(group);
        let applied =
            self.store().get(Keyspace::State, &key)?.map(|value| Applied::decode(&key, &value)).transpose()?;
        Ok(applied.filter(|applied| applied.index > 0))
    }

    fn entries_after(&self, group: RaftGroupId, applied: &Applied) -> Result<Vec<Entry>> {
        read(&**self.store(), group, applied.index + 1, u64::MAX, u64::MAX)
    }
}

fn no_state(group: RaftGroupId) -> Error {
    Error::new(ErrorKind::UnknownGroup, "the log has no state of the group").with("group", group)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::members::conf_change;
    use crate::{MemLog, MemberChange};

    const GROUP: RaftGroupId = RaftGroupId::ZERO;

    fn node(n: u64) -> NodeId {
        NodeId::new(n).unwrap()
    }

    /// The log of one of three voters. Its last entries are not applied, and one of them changes the members.
    fn of_a_voter() -> Journal {
        let journal = Journal::open(Arc::new(MemLog::new()), node(2)).unwrap();
        let state = vec![(b"key".to_vec(), b"value".to_vec())];
        journal.create(GROUP, &[node(1), node(2), node(3)], &state).unwrap();
        let change = prost_for_raft::Message::encode_to_vec(&conf_change(&[MemberChange::AddVoter(node(4))]));
        let mut entries = [
            Entry { term: 3, index: 2, data: entry::stamped(1, b"command"), ..Entry::default() },
            Entry { term: 3, index: 3, data: change, ..Entry::default() },
        ];
        entries[1].set_entry_type(EntryType::EntryConfChangeV2);
        let write = |e: &Entry| {
            let key = format::entry_key(GROUP, e.index);
            WriteOp::Put(Keyspace::Log, key.clone(), entry::encode(&key, e))
        };
        journal.write(&entries.iter().map(write).collect::<Vec<_>>(), true).unwrap();
        journal
    }

    #[test]
    fn a_recovered_node_is_the_only_member_and_keeps_all_commands() {
        let journal = of_a_voter();
        let stored = journal.stored(GROUP).unwrap().unwrap();
        assert_eq!((stored.voters, stored.last), (vec![node(1), node(2), node(3)], (3, 3)));
        journal.recover(&[(GROUP, vec![(b"new".to_vec(), b"1".to_vec())])]).unwrap();
        let stored = journal.stored(GROUP).unwrap().unwrap();
        assert_eq!((stored.voters, stored.last), (vec![node(2)], (3, 3)));
        assert_eq!(journal.value(GROUP, b"key").unwrap().unwrap(), b"value");
        assert_eq!(journal.value(GROUP, b"new").unwrap().unwrap(), b"1");
        let applied = journal.applied(GROUP).unwrap().unwrap();
        let entries = journal.entries_after(GROUP, &applied).unwrap();
        assert_eq!(entry::unstamped(&entries[0].data).unwrap().1, b"command");
        assert!(entries[1].get_entry_type() == EntryType::EntryNormal && entries[1].data.is_empty());
    }

    #[test]
    fn a_reset_group_waits_for_its_first_state() {
        let journal = of_a_voter();
        journal.reset(&[GROUP]).unwrap();
        assert_eq!((journal.stored(GROUP).unwrap(), journal.holds(GROUP).unwrap()), (None, true));
        assert_eq!(journal.value(GROUP, b"key").unwrap(), None);
        assert!(journal.recover(&[(GROUP, Pairs::new())]).is_err());
    }
}
