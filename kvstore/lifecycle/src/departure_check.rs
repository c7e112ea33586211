//! Checks the archived copy of a session before the session leaves the cluster.
//!
//! Until then, a missing or damaged object can simply be uploaded again. Afterwards the copy is the only one, so it is
//! read back first, and the session stays unless the copy contains everything that the cluster would drop.

use kvkeep_archive::{Receipt, Reminder, SessionCopy, SessionFolder, Urgency};
use kvkeep_core::session::{LeavingSession, Session, SessionId};
use kvkeep_core::{Durability, Error, ErrorKind, Result};

use crate::branches;
use crate::locator::Locator;
use crate::ports::{Ports, SessionPlace};
use crate::rules::{SessionStep, next_due_ms};
use crate::token_spans::TokenReader;
use crate::uploads::{UploadOf, Uploads};

/// A session that can leave.
pub(crate) struct Departure {
    pub leaving: LeavingSession,
    /// It has got its first receipt.
    pub is_first: bool,
    /// The receipts that it needs only until it has left.
    pub old_receipts: Vec<Receipt>,
}

/// The check for one session.
pub(crate) struct DepartureCheck<'a> {
    pub ports: &'a Ports,
    pub locator: &'a Locator,
    pub uploads: &'a Uploads,
    pub place: &'a SessionPlace,
    pub session: &'a Session,
}

impl DepartureCheck<'_> {
    /// Checks the copy and prepares the departure. Returns `None` if the session must stay for the moment.
    pub async fn check(&self, only_blocks: bool) -> Result<Option<Departure>> {
        let Self { ports, place, session, .. } = *self;
        let is_unchanged = || {
            ports.stored(&place.name).is_some_and(|now| now.revision() == session.revision())
                && !ports.has_tombstone(place.folder)
                && self.uploads.next_step(place, session).0 != SessionStep::Compare
        };
        let mut found = if is_unchanged() { self.whole_copy().await? } else { None };
        if found.is_none() && is_unchanged() {
            self.uploads.upload_state(place, session, UploadOf::State).await?;
            found = self.whole_copy().await?;
        }
        let Some((folder, copy)) = found else {
            let message = "the archive does not have an idle session whole, so it stays: see `kvkeep archive fsck`";
            return if is_unchanged() { Err(Error::new(ErrorKind::Conflict, message)) } else { Ok(None) };
        };
        let parent = branches::session_of(&place.name, session).filter(|_| !only_blocks).map(|parent| parent.id);
        if let Some(parent) = &parent {
            self.check_named_by(parent).await?;
        }
        let is_sound = self.verify(&copy).await?;
        ports.log.barrier().await?;
        if !is_sound || ports.archive.was_hidden(&folder.hold) || !is_unchanged() {
            return Ok(None);
        }
        let old_receipts = if only_blocks { Vec::new() } else { folder.receipts_replaced_by(&copy.last.name) };
        if !only_blocks && !folder.receipts.iter().any(|receipt| receipt.names(&copy.last.name)) {
            ports.archive.marks.add(Receipt::of(copy.last.name)).await?;
        }
        if let Some(due_ms) = next_due_ms(&folder.objects, ports.config()).filter(|_| !only_blocks) {
            // A reminder that finds its session still in the cluster is dropped.
            let due_ms = due_ms.max(ports.host.steady_ms() + ports.config().grace_ms());
            ports.archive.marks.add(Reminder { due_ms, folder: place.folder }).await?;
        }
        let leaving = LeavingSession {
            name: place.name.clone(),
            revision: session.revision(),
            properties: session.clone(),
            only_blocks,
            parent,
        };
        let is_first = !only_blocks && folder.receipts.is_empty() && session.residence.returned_ms == 0;
        Ok(Some(Departure { leaving, is_first, old_receipts }))
    }

    /// Returns whether the blocks are durable in the cluster, and the archive must keep them in its place.
    fn needs_blocks(&self) -> bool {
        self.session.durability == Durability::Durable && self.uploads.wants_blocks(&self.place.namespace, self.session)
    }

    /// Returns the copy that a return would choose, if it has everything that the session would lose.
    async fn whole_copy(&self) -> Result<Option<(SessionFolder, SessionCopy)>> {
        let Self { ports, place, session, .. } = *self;
        let folder = self.locator.look(place.folder, None, Urgency::Background).await?;
        let branches = branches::ids(&ports.log.table(), &place.name);
        let copy = folder.objects.certain_copy(place.folder).ok().flatten().filter(|copy| {
            copy.last.name.copy.uid == session.uid
                && copy.session.is_state_of(session)
                && copy.blocks() <= session.blocks()
                && !copy.is_damaged()
                && branches.iter().all(|branch| copy.session.branches.contains(branch))
        });
        let Some(copy) = copy else { return Ok(None) };
        let digests: Vec<_> = session.manifest.iter().filter(|_| self.needs_blocks()).collect();
        let current = ports.current_blocks(&place.namespace);
        let has_blocks = digests.is_empty()
            || ports.archive.common_blocks(&copy.links, &current, &digests).await?.0 as usize == digests.len();
        Ok(has_blocks.then_some((folder, copy)))
    }

    /// Fails if the deletion of its session would not find this branch in the archive.
    async fn check_named_by(&self, parent: &SessionId) -> Result<()> {
        let folder = self.locator.look(self.place.sibling(parent.clone()).folder, None, Urgency::Background).await?;
        if folder
            .objects
            .newest_copy(folder.scope())
            .is_none_or(|copy| copy.session.branches.contains(&self.place.name.id))
        {
            return Ok(());
        }
        let message = "a branch stays, because the archived copy of its session does not name it: `kvkeep session show` of that session mends this";
        Err(Error::new(ErrorKind::Conflict, message).with("parent", parent))
    }

    /// Reads back the token ids of a copy, or all its bytes. Returns `false` if it is damaged, so that it is uploaded again.
    async fn verify(&self, copy: &SessionCopy) -> Result<bool> {
        let archive = &self.ports.archive;
        let mut text = TokenReader::new(&self.ports.archive, copy);
        while !self.needs_blocks() && !text.has_ended() {
            text.next().await?;
        }
        for object in if self.needs_blocks() { copy.objects() } else { Vec::new() } {
            match archive.verify(object).await {
                Err(error) if error.kind() == ErrorKind::Corrupt => archive.set_damaged(object, &error),
                Err(error) if error.kind() == ErrorKind::Expired => return Ok(false),
                verified => verified?,
            }
        }
        Ok(!copy.is_damaged())
    }
}
