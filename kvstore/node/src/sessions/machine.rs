//! The state machine of raft group 1. `kvkeep_core::session::SessionTable` has the rules.

use std::sync::Arc;

use kvkeep_core::Result;
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome, SessionTable, Write};
use kvkeep_raft::{ApplyOutput, CommittedEntry, StateMachine, StateMachineError, StateWrites};
use parking_lot::RwLock;

/// The result of a command.
pub(crate) struct AppliedChange {
    pub outcome: SessionOutcome,
    /// The session as an open, a truncation or a new property has left it. A later read could find that it has been deleted since.
    pub session: Option<Arc<Session>>,
}

/// Returns the session that the reply to a client's command describes.
fn described_by(command: &SessionCommand) -> Option<&SessionName> {
    use SessionCommand::{Edit, Enter, If, Open, OpenImplicit, Set, Truncate};
    match command {
        If { command, .. } | Enter { command, .. } => described_by(command),
        Open { name, .. } | OpenImplicit { name, .. } | Truncate { name, .. } | Set { name, .. } => Some(name),
        Edit(edit) => Some(&edit.name),
        _ => None,
    }
}

/// Applies commands of group 1.
pub(super) struct SessionMachine {
    /// The applied state. Only this state machine changes it.
    state: Arc<RwLock<SessionTable>>,
    /// A state that is being loaded. It replaces `state` when it is complete.
    loading: SessionTable,
    writes: Vec<Write>,
}

impl SessionMachine {
    pub(super) fn new(state: Arc<RwLock<SessionTable>>) -> Self {
        Self { state, loading: SessionTable::default(), writes: Vec::new() }
    }
}

impl StateMachine for SessionMachine {
    fn clear(&mut self) {
        self.loading = SessionTable::default();
    }

    fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), StateMachineError> {
        self.loading.load(key, value).map_err(|e| StateMachineError(e.to_string()))
    }

    fn loaded(&mut self) -> Result<(), StateMachineError> {
        self.loading.loaded().map_err(|e| StateMachineError(e.to_string()))?;
        *self.state.write() = std::mem::take(&mut self.loading);
        Ok(())
    }

    fn apply(
        &mut self,
        committed: CommittedEntry<'_>,
        writes: &mut StateWrites<'_>,
    ) -> Result<ApplyOutput, StateMachineError> {
        let command = SessionCommand::decode(committed.command).map_err(|e| StateMachineError(e.to_string()))?;
        self.writes.clear();
        let name = described_by(&command).cloned();
        let outcome = self.state.write().apply(command, committed.index, committed.clock_ms, &mut self.writes);
        let session = name.and_then(|name| self.state.read().get(&name).cloned());
        let applied: Result<AppliedChange> = outcome.map(|outcome| AppliedChange { outcome, session });
        for write in self.writes.drain(..) {
            match write {
                Write::Put(key, value) => writes.put(&key, &value),
                Write::Delete(key) => writes.delete(&key),
            }
        }
        Ok(Box::new(applied))
    }
}
