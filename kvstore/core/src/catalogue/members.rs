//! The nodes of the cluster in the catalogue.

use super::{Catalogue, CatalogueOutcome, MAX_MEMBERS, MemberRecord, check_text, removed_member};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::MemberId;

impl Catalogue {
    pub(super) fn find_joined(
        &self,
        join_number: u64,
        name: &str,
        address: &str,
        replaced: Option<MemberId>,
    ) -> Result<Option<CatalogueOutcome>> {
        check_text("node_name", name)?;
        check_text("address", address)?;
        if join_number == 0 {
            return Err(Error::new(ErrorKind::InvalidArgument, "a node joins with a random number other than 0"));
        }
        if let Some(known) = self.members.values().find(|m| m.join_number == join_number) {
            return if known.removed {
                Err(removed_member(known.id))
            } else {
                Ok(Some(CatalogueOutcome::Member(known.id)))
            };
        }
        self.check_room(replaced).map(|()| None)
    }

    pub(super) fn find_member(&self, id: MemberId, name: &str, address: &str) -> Result<Option<CatalogueOutcome>> {
        check_text("node_name", name)?;
        check_text("address", address)?;
        match self.members.get(&id) {
            Some(known) if known.removed => Err(removed_member(id)),
            Some(known) if known.name == name && known.address == address => Ok(Some(CatalogueOutcome::Member(id))),
            None if id != MemberId::FIRST => Err(unknown_member(id)),
            _ => Ok(None),
        }
    }

    pub(super) fn find_removed(&self, id: MemberId, needed: &[MemberId]) -> Result<Option<CatalogueOutcome>> {
        if self.known_member(id)?.removed {
            return Ok(Some(CatalogueOutcome::Member(id)));
        }
        match needed.iter().find(|other| self.member(**other).is_none_or(|known| known.removed)) {
            None => Ok(None),
            Some(other) => {
                let message = "another node was removed at the same time, so this one was not: try again";
                Err(Error::new(ErrorKind::Conflict, message).with("node", id).with("other_node", other))
            }
        }
    }

    pub(super) fn find_restored(&self, id: MemberId) -> Result<Option<CatalogueOutcome>> {
        match self.known_member(id)?.removed {
            true => self.check_room(None).map(|()| None),
            false => Ok(Some(CatalogueOutcome::Member(id))),
        }
    }

    pub(super) fn find_drained(&self, id: MemberId, draining: bool) -> Result<Option<CatalogueOutcome>> {
        match self.known_member(id)? {
            known if known.removed => Err(removed_member(id)),
            known => Ok((known.draining == draining).then_some(CatalogueOutcome::Member(id))),
        }
    }

    pub(super) fn add_member(&mut self, join_number: u64, name: String, address: String) -> CatalogueOutcome {
        // The first node has number 1, even if it has no record yet.
        let last = self.members.last_key_value().map_or(MemberId::FIRST, |(id, _)| *id);
        let id = MemberId(last.0 + 1);
        self.members.insert(id, MemberRecord { id, join_number, name, address, removed: false, draining: false });
        CatalogueOutcome::Member(id)
    }

    pub(super) fn change_member(&mut self, id: MemberId, change: impl FnOnce(&mut MemberRecord)) -> CatalogueOutcome {
        if let Some(known) = self.members.get_mut(&id) {
            change(known);
        }
        CatalogueOutcome::Member(id)
    }

    /// Deletes a record, so that nodes that join and vanish cannot fill the catalogue.
    pub(super) fn forget_member(&mut self, id: MemberId) {
        // The first node would create its record again.
        if id == MemberId::FIRST {
            self.change_member(id, |first| first.removed = true);
        } else {
            self.members.remove(&id);
        }
    }

    fn known_member(&self, id: MemberId) -> Result<&MemberRecord> {
        self.member(id).ok_or_else(|| unknown_member(id))
    }

    fn check_room(&self, without: Option<MemberId>) -> Result<()> {
        if self.members().filter(|m| !m.removed && Some(m.id) != without).count() >= MAX_MEMBERS {
            let message = "the cluster has the maximum number of nodes: remove one, or begin another cluster";
            return Err(Error::new(ErrorKind::TooLarge, message).with("max_members", MAX_MEMBERS));
        }
        Ok(())
    }
}

fn unknown_member(id: MemberId) -> Error {
    Error::new(ErrorKind::InvalidArgument, "the cluster has no node with this number").with("node", id)
}
