//! The state machine of the catalogue's raft group, which stores only the members. It checks each removal against the disks.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::catalogue::{Catalogue, CatalogueCommand, CatalogueParts, MemberRecord};
use kvkeep_core::{DigestKey, MemberId};
use kvkeep_raft::{ApplyOutput, CommittedEntry, RaftGroupId, StateMachine, StateMachineError, StateWrites};
use parking_lot::RwLock;

use super::roster;
use crate::network::Cluster;

const KEY: &[u8] = b"members";
/// A node that has failed within this time before a removal can seem to answer, because its last heartbeat was still on its way.
const UNNOTICED: Duration = Duration::from_secs(1);

pub fn group_id() -> RaftGroupId {
    RaftGroupId::new(1).expect("a valid number")
}

pub fn with_members(members: Vec<MemberRecord>) -> Catalogue {
    let empty = Catalogue::new(DigestKey::from_bytes([0; 16]));
    Catalogue::from_parts(CatalogueParts { members, ..empty.parts() }).expect("the members have different numbers")
}

/// The key and the value of the stored state.
pub fn stored(members: &[MemberRecord]) -> (Vec<u8>, Vec<u8>) {
    (KEY.to_vec(), serde_json::to_vec(members).expect("members become JSON"))
}

pub struct MemberMachine {
    pub cluster: Arc<Cluster>,
    pub catalogue: Arc<RwLock<Catalogue>>,
}

impl MemberMachine {
    /// Records a change when the first node applies it.
    fn committed(&self, index: u64, records: Vec<MemberRecord>) {
        let mut truth = roster(&self.cluster);
        if index <= truth.index {
            return;
        }
        let before = truth.members();
        truth.index = index;
        truth.records = records;
        let members = truth.members();
        let draining = Vec::from_iter(truth.records.iter().filter(|record| record.draining).map(|record| record.id));
        self.cluster.world.log(|| format!("the members are {members:?}, and {draining:?} are draining"));
        let Some(removed) = before.into_iter().find(|node| !members.contains(node)) else { return };
        truth.last_removal = index;
        let began = truth.removals.remove(&removed).unwrap_or_default().saturating_sub(UNNOTICED);
        if members.iter().any(|node| truth.has_stopped_since(*node, began)) {
            return;
        }
        let running = self.cluster.nodes.lock();
        let mut promises = self.cluster.promises.lock();
        let lost = promises.find_lost(|_, digest| {
            let has = |node: &MemberId| self.cluster.disks.get(node).is_some_and(|disk| disk.has_durable(digest));
            has(&removed) && !members.iter().any(|node| running.contains_key(node) && has(node))
        });
        if let Some(lost) = lost {
            promises.fail(|| format!("node {removed} was removed with the last copy of {lost}"));
        }
    }
}

impl StateMachine for MemberMachine {
    fn clear(&mut self) {}

    fn load(&mut self, _: &[u8], value: &[u8]) -> Result<(), StateMachineError> {
        *self.catalogue.write() =
            with_members(serde_json::from_slice(value).map_err(|e| StateMachineError(e.to_string()))?);
        Ok(())
    }

    fn loaded(&mut self) -> Result<(), StateMachineError> {
        Ok(())
    }

    fn apply(
        &mut self,
        entry: CommittedEntry<'_>,
        writes: &mut StateWrites<'_>,
    ) -> Result<ApplyOutput, StateMachineError> {
        let command: CatalogueCommand =
            serde_json::from_slice(entry.command).map_err(|e| StateMachineError(e.to_string()))?;
        let outcome = self.catalogue.write().apply(command);
        let records: Vec<_> = self.catalogue.read().members().cloned().collect();
        let (key, value) = stored(&records);
        writes.put(&key, &value);
        self.committed(entry.index, records);
        Ok(Box::new(outcome))
    }
}
