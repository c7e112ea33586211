//! A snapshot of everything that the archive knows about one session id.
//!
//! The objects of a session do not show whether it was deleted or has lost a later upload, which is recorded elsewhere
//! in the archive. [`SessionFolder`] combines both in one value, so that decisions need no further requests.

use std::collections::BTreeSet;

use futures_util::future::{try_join, try_join_all};
use kvkeep_core::{Error, ErrorKind, Result};

use crate::archive::Archive;
use crate::bucket::Urgency;
use crate::inventory::{Inventory, SessionCopy};
use crate::known_folders::FolderHold;
use crate::marks::Receipt;
use crate::names::{CopyId, ObjectName, Scope};
use crate::runtime::Precaution;

/// How often a folder is listed if objects vanish before their heads are read.
const MAX_LOOKS: usize = 3;

/// A snapshot of the objects and marks that the archive has for one session id.
pub struct SessionFolder {
    /// The objects, without those of deleted sessions.
    pub objects: Inventory,
    /// The receipts, including those of deleted sessions.
    pub receipts: Vec<Receipt>,
    /// The uids that are marked as deleted.
    pub deleted: BTreeSet<u64>,
    /// Their objects.
    pub leftovers: Vec<ObjectName>,
    /// Lets lookups and uploads find the objects meanwhile.
    pub hold: FolderHold,
}

impl SessionFolder {
    /// Returns a folder without anything in it.
    pub fn empty(hold: FolderHold) -> Self {
        Self {
            objects: Inventory::default(),
            receipts: Vec::new(),
            deleted: BTreeSet::new(),
            leftovers: Vec::new(),
            hold,
        }
    }

    /// Returns its path.
    pub fn scope(&self) -> Scope {
        self.hold.folder
    }

    /// Returns the id of the copy with a uid.
    pub fn copy_id(&self, uid: u64) -> CopyId {
        self.scope().copy(uid)
    }

    /// Returns the sessions that have objects or receipts, and were not deleted.
    pub fn uids(&self) -> BTreeSet<u64> {
        let copies = self.objects.copy_ids(None).into_iter().chain(self.receipts.iter().map(|receipt| receipt.copy));
        copies.map(|copy| copy.uid).filter(|uid| !self.deleted.contains(uid)).collect()
    }

    /// Returns a receipt for which the folder has neither its upload nor a later one.
    pub fn unmet_receipt(&self) -> Option<&Receipt> {
        let newest_ms = self.objects.newest_copy(self.scope()).map(|copy| copy.last.name.written_ms);
        self.receipts.iter().filter(|receipt| !self.deleted.contains(&receipt.copy.uid)).find(|receipt| {
            newest_ms < Some(receipt.written_ms) && !self.objects.within(None).any(|(name, _)| receipt.names(name))
        })
    }

    /// Returns the receipts that the one for an upload replaces. The last trace of a former uid stays, because a deletion must mark
    /// every uid that a backup can bring back.
    pub fn receipts_replaced_by(&self, last: &ObjectName) -> Vec<Receipt> {
        let is_last_trace = |receipt: &Receipt| {
            receipt.written_ms <= last.written_ms && self.objects.newest_first(receipt.copy).next().is_none()
        };
        self.receipts.iter().filter(|receipt| !receipt.names(last) && !is_last_trace(receipt)).copied().collect()
    }

    /// Returns the state from which the session continues. `None`: there is no such session.
    ///
    /// # Errors
    /// `Corrupt` if that state is damaged or missing; as [`Inventory::check_accessible`].
    pub fn whole_copy(&self) -> Result<Option<SessionCopy>> {
        let copy = self.objects.certain_copy(self.scope())?;
        let Some(receipt) = self.unmet_receipt() else { return Ok(copy) };
        self.objects.check_accessible(self.scope(), None, 0)?;
        let message = "the archive has lost the newest state of the idle session: put its objects back, or give it up with \
                       `kvkeep archive accept-loss`";
        Err(Error::new(ErrorKind::Corrupt, message).with("folder", receipt.copy.scope()))
    }
}

impl Archive {
    /// Returns a folder as the inventory has it, with those of some sorted receipts that belong to it. It can show only that a
    /// [look](Self::look) is worthwhile.
    pub fn glance(&self, folder: Scope, receipts: &[Receipt]) -> SessionFolder {
        let first = receipts.partition_point(|receipt| receipt.copy.scope() < folder);
        let receipts = receipts[first..].iter().take_while(|receipt| receipt.copy.scope() == folder).copied().collect();
        let hold = self.hold(folder);
        SessionFolder { objects: self.inventory().part(folder, |_| true), receipts, ..SessionFolder::empty(hold) }
    }

    /// Reads a folder so that no single wrong answer can hide anything in it. It also finds out whether `uid` was deleted.
    ///
    /// # Errors
    /// `Throttled` if the folder is being deleted; errors of requests.
    pub async fn look(&self, folder: Scope, uid: Option<u64>, urgency: Urgency) -> Result<SessionFolder> {
        let is_credulous = self.runtime.omits(Precaution::SecondObservation);
        for _ in 0..MAX_LOOKS {
            let mut hold = self.hold(folder);
            let began = self.runtime.now();
            let path = folder.to_string();
            let (listing, (mut receipts, _)) = try_join(
                self.bucket.list_twice(&path, urgency),
                self.marks.certain_receipts(Some(folder), None, urgency),
            )
            .await?;
            receipts.retain(|_| !is_credulous && !self.runtime.omits(Precaution::Receipts));
            let names: BTreeSet<_> = listing.iter().filter_map(|object| ObjectName::parse(&object.path)).collect();
            let copies = names.iter().map(|name| name.copy).chain(receipts.iter().map(|receipt| receipt.copy));
            let uids: BTreeSet<_> = copies.map(|copy| copy.uid).chain(uid).collect();
            let marks = try_join_all(uids.iter().map(|uid| self.marks.is_deleted(folder.copy(*uid), urgency)));
            let (marks, ()) = try_join(marks, self.follow_folder(&mut hold, &listing, began, urgency)).await?;
            let deleted: BTreeSet<_> = uids.iter().zip(marks).filter(|(_, is)| *is).map(|(uid, _)| *uid).collect();
            let (leftovers, live): (Vec<_>, Vec<_>) = names.iter().partition(|name| deleted.contains(&name.copy.uid));
            leftovers.iter().for_each(|name| self.forget(name));
            // This node's own uploads since the listing count as well.
            let mut objects = self
                .inventory()
                .part(folder, |name| uids.contains(&name.copy.uid) && !deleted.contains(&name.copy.uid));
            objects.prefers_last_upload = self.runtime.omits(Precaution::NewestState);
            if self.was_hidden(&hold) {
                break;
            }
            if is_credulous || live.iter().all(|name| objects.get(name).is_some()) {
                return Ok(SessionFolder { objects, receipts, deleted, leftovers, hold });
            }
        }
        Err(Error::new(ErrorKind::Throttled, "objects of the archived session are being deleted; try again"))
    }
}
