//! The rules for what is uploaded to the archive, and what is deleted from it.
//!
//! A wrong decision can destroy the last copy of a session, so the rules are kept apart from the requests that carry
//! them out. Each is a pure function of a session, the contents of its folder and the time.
//!
//! [`next_step`] says what a session of the cluster needs, and [`freshness`] whether the session or its copy is newer.
//! [`folder_step`] says what to expire or clean up in a folder, and [`next_due_ms`] when to look at that folder again.

use kvkeep_archive::{ArchiveSection, ArchivedSession, CopyId, Inventory, ObjectName, SessionCopy, SessionFolder};
use kvkeep_core::session::{Session, SessionRevision};
use kvkeep_core::{Error, ErrorKind, Result};

use crate::lineage::SetAside;

/// Returns whether the settings ask for the blocks of a session.
pub(crate) fn wants_blocks(config: &ArchiveSection, session: &Session, tokens_per_block: u32) -> bool {
    config.session_blocks
        && session.blocks() * u64::from(tokens_per_block) >= config.blocks_from_tokens
        && session.appends + session.residence.reads >= config.blocks_from_uses
}

/// What a node knows about a session of the cluster, apart from its folder.
#[derive(Clone, Copy)]
pub(crate) struct ActiveSession<'a> {
    pub session: &'a Session,
    pub id: CopyId,
    pub is_unverified: bool,
    /// It has blocks of the current weights, and [`wants_blocks`].
    pub wants_blocks: bool,
    /// An operator has dropped the blocks that were archived until this time.
    pub dropped_ms: u64,
}

/// The next step for a session of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionStep {
    /// Compare the session with its copy, to find out which is newer.
    Compare,
    /// Upload its properties and token ids, with its blocks if they are wanted.
    UploadState,
    /// The archive has everything but its blocks.
    UploadBlocks,
    /// Record in the log that the archive has it.
    Report,
    /// Nothing is left to do, so the session may leave the cluster.
    Rest,
}

/// Returns the next step for a session, and its copy.
pub(crate) fn next_step(active: &ActiveSession<'_>, objects: &Inventory) -> (SessionStep, Option<SessionCopy>) {
    let ActiveSession { session, id, .. } = *active;
    let copy = objects.copy(active.id);
    let after_ms = copy.as_ref().map_or(0, |copy| copy.last.name.written_ms);
    let step = match &copy {
        _ if active.is_unverified => SessionStep::Compare,
        Some(copy) if is_ahead(copy, session) => SessionStep::Compare,
        // The refusal may end soon, so only a change is worth new objects.
        _ if session.residence.is_archived && objects.check_accessible(id.scope(), Some(id.uid), after_ms).is_err() => {
            SessionStep::Rest
        }
        None => SessionStep::UploadState,
        Some(copy) if !copy.session.is_state_of(session) => SessionStep::UploadState,
        Some(copy) if copy.is_damaged() || has_dropped_blocks(copy, active.dropped_ms) => SessionStep::UploadState,
        Some(copy) if active.wants_blocks && copy.session.omits_blocks && copy.blocks() < session.blocks() => {
            SessionStep::UploadBlocks
        }
        Some(_) if !session.residence.is_archived => SessionStep::Report,
        Some(_) => SessionStep::Rest,
    };
    (step, copy)
}

/// Returns whether a copy has a later state than a session.
pub(crate) fn is_ahead(copy: &SessionCopy, session: &Session) -> bool {
    copy.session.is_ahead_of(session) && !copy.session.is_state_of(session)
}

fn has_dropped_blocks(copy: &SessionCopy, dropped_ms: u64) -> bool {
    copy.blocks() > 0 && copy.last.name.written_ms <= dropped_ms
}

/// How a session of the cluster relates to its folder.
#[derive(Debug)]
pub(crate) enum Freshness {
    /// It descends from its copy, or has none.
    Continues,
    /// It was deleted, and a backup has brought it back.
    Deleted,
    /// The copy descends from it.
    Behind(SessionCopy),
    /// Both may have been continued. Only their contents can show it.
    Unproven(SessionCopy),
}

/// Returns how a session relates to the copies in its folder. `may_be_continued` means that another cluster, or this
/// one after its backup, has owned the archive since the session last changed.
///
/// # Errors
/// If the folder may have had a later state that cannot be read.
pub(crate) fn freshness(session: &Session, folder: &SessionFolder, may_be_continued: bool) -> Result<Freshness> {
    let objects = &folder.objects;
    let own = folder.copy_id(session.uid);
    if folder.deleted.contains(&session.uid) {
        return Ok(Freshness::Deleted);
    }
    // A restore or a repair since the backup can have given the session another uid.
    let is_successor = |id: &CopyId| {
        objects.last_state(*id).is_some_and(|state| state.is_ahead_of(session))
            && ![SetAside::Diverged, SetAside::Superseded].iter().any(|why| why.links(id.uid, session.uid))
    };
    let last_upload = last_upload(objects);
    let id = last_upload.map(|name| name.copy).filter(|id| may_be_continued && is_successor(id)).unwrap_or(own);
    let has_broken_state = objects.broken_upload(id).is_some()
        && objects.last_state(id).is_some_and(|state| state.is_ahead_of(session) && !state.is_state_of(session));
    if has_broken_state || (may_be_continued && hides_a_state(folder)) {
        // An object that is only refused is not lost.
        objects.check_accessible(folder.scope(), None, 0)?;
        let message = "the session may be older than its archived copy, whose newest state is damaged or missing: put its objects back, \
                       or continue without them with `kvkeep archive accept-loss`";
        return Err(Error::new(ErrorKind::Corrupt, message).with("folder", folder.scope()));
    }
    // A backup that is younger than the last heartbeat looks like a restart, so an unread upload after this state counts.
    // The exception is an archived session whose own upload is unread too, as in a cold storage class: names cannot tell them apart.
    let is_whole = |state: &ArchivedSession| state.is_state_of(session) && !state.omits_blocks;
    let last_read = objects.states(own).find(|(_, state)| is_whole(state) || !session.residence.is_archived);
    if last_read.is_some() || !session.residence.is_archived {
        let read_ms = last_read.map_or(0, |(last, _)| last.name.written_ms);
        objects.check_accessible(folder.scope(), Some(session.uid), read_ms.max(session.changed_ms))?;
    }
    let was_uploaded = session.residence.is_archived
        || session.residence.blocks_left
        || objects.states(own).any(|(_, state)| state.is_state_of(session));
    Ok(match objects.copy(id) {
        Some(copy) if is_ahead(&copy, session) && was_uploaded => Freshness::Behind(copy),
        Some(copy) if is_ahead(&copy, session) || (may_be_continued && !was_uploaded) => Freshness::Unproven(copy),
        _ => Freshness::Continues,
    })
}

/// Returns the object with the newest state of the copy that was written last, even if an object before it is missing.
fn last_upload(objects: &Inventory) -> Option<ObjectName> {
    let last = objects.copy_ids(None).into_iter().filter_map(|id| Some(objects.states(id).next()?.0.name));
    last.max_by_key(|name| name.written_ms)
}

/// Returns whether a folder has had a later upload than those whose heads can be read.
pub(crate) fn hides_a_state(folder: &SessionFolder) -> bool {
    let after_ms = last_upload(&folder.objects).map_or(0, |name| name.written_ms);
    folder.unmet_receipt().is_some_and(|receipt| receipt.written_ms > after_ms)
        || folder.objects.within(None).any(|(name, head)| head.is_err() && name.written_ms > after_ms)
}

/// What a node knows about a folder, apart from its contents. Times are in milliseconds.
#[derive(Clone, Default)]
pub(crate) struct FolderFacts {
    /// The uid of the session with its id, if the cluster has one.
    pub in_use: Option<u64>,
    /// A session that has just expired in the cluster.
    pub expired: Option<SessionRevision>,
    /// A time before the listing, on the clocks of both the node and the storage.
    pub now_ms: u64,
    /// A time before the listing, on the storage's clock alone.
    pub storage_ms: u64,
    pub grace_ms: u64,
    pub may_delete_by_age: bool,
    /// `archive.keep_blocks_ms`, and the time of the last drop of blocks. Both are 0 if the cluster lacks the namespace.
    pub keep_blocks_ms: u64,
    pub dropped_ms: u64,
}

/// The next step for a folder.
#[derive(Debug)]
pub(crate) enum FolderStep {
    /// Delete the objects and receipts of deleted sessions.
    Clear,
    /// Everything in it has ended.
    Erase,
    /// Mark this copy as deleted.
    End(CopyId),
    /// Report that its idle session cannot return.
    Lost(Error),
    /// Write a receipt for this upload, which an older release or a lost cluster has left without one.
    Receipt(ObjectName),
    /// Delete objects that a later upload has made needless.
    DeleteOrphans(Vec<ObjectName>),
    /// Delete the objects of an upload that has never ended, if that was also so a grace time ago.
    DeleteAbandoned(Vec<ObjectName>),
    /// Write a copy again without its blocks. With a time, it must get that one, so that the copies keep their order.
    DropBlocks(Box<SessionCopy>, Option<u64>),
    /// Nothing, until [`next_due_ms`].
    Rest,
}

/// Returns the next step for a folder.
pub(crate) fn folder_step(folder: &SessionFolder, facts: &FolderFacts) -> FolderStep {
    let objects = &folder.objects;
    let ids = folder.objects.copy_ids(None);
    if !folder.leftovers.is_empty() || folder.receipts.iter().any(|receipt| folder.deleted.contains(&receipt.copy.uid))
    {
        return FolderStep::Clear;
    }
    let is_idle = facts.in_use.is_none();
    let ended = ended_copies(folder, facts);
    let last = last_upload(objects);
    let receipt = last.and_then(|last| folder.receipts.iter().find(|receipt| receipt.names(&last)));
    // The receipt is an earlier observation that this upload is the last one.
    let is_confirmed = receipt.is_some_and(|receipt| receipt.stored_ms + facts.grace_ms <= facts.storage_ms);
    if is_idle && (is_confirmed || facts.expired.is_some()) && ended.len() == ids.len() && !hides_a_state(folder) {
        return FolderStep::Erase;
    }
    if let Some(id) = ended.first().filter(|_| !is_idle || is_confirmed || facts.expired.is_some()) {
        return FolderStep::End(*id);
    }
    match folder.whole_copy() {
        Err(error) if is_idle && ended.is_empty() && error.kind() == ErrorKind::Corrupt => {
            return FolderStep::Lost(error);
        }
        Err(_) if is_idle && ended.is_empty() => return FolderStep::Rest,
        _ => {}
    }
    if let Some(last) = last.filter(|_| is_idle && receipt.is_none()) {
        return FolderStep::Receipt(last);
    }
    let orphans = |is_abandoned: bool| {
        let ids = ids.iter().filter(|id| objects.last_state(**id).is_none() == is_abandoned);
        let names = ids.flat_map(|id| {
            objects.orphans(*id, facts.now_ms.saturating_sub(facts.grace_ms), facts.in_use == Some(id.uid))
        });
        Some(names.collect::<Vec<_>>()).filter(|names| !names.is_empty())
    };
    let step = orphans(false).map(FolderStep::DeleteOrphans).or_else(|| old_blocks(folder, facts));
    step.or_else(|| orphans(true).map(FolderStep::DeleteAbandoned)).unwrap_or(FolderStep::Rest)
}

/// Returns the copies that have expired, or whose successor has. The oldest one is first, because it would return in place of the others.
pub(crate) fn ended_copies(folder: &SessionFolder, facts: &FolderFacts) -> Vec<CopyId> {
    let objects = &folder.objects;
    let mut ids = folder.objects.copy_ids(None);
    let uids: Vec<_> =
        ids.iter().map(|id| id.uid).chain(facts.in_use).chain(facts.expired.map(|expired| expired.uid)).collect();
    let has_expired = |id: CopyId| {
        let state = objects.last_state(id);
        // A session from a backup can expire although its copy is newer.
        let is_own = |expired: SessionRevision| {
            expired.uid == id.uid && state.is_none_or(|state| state.changed_ms <= expired.changed_ms)
        };
        let is_old = |ms: u64| match facts.expired {
            // No call has been able to bring it back since another session has had its id.
            Some(later) if state.is_some_and(|state| state.changed_ms <= later.changed_ms) => ms <= facts.now_ms,
            _ => facts.may_delete_by_age && ms.saturating_add(facts.grace_ms) <= facts.now_ms,
        };
        facts.expired.is_some_and(is_own) || state.and_then(|state| state.expires_ms()).is_some_and(is_old)
    };
    ids.sort_by_key(|id| objects.newest_first(*id).next().map(|(name, _)| name.written_ms));
    let unarchived = facts.expired.map(|expired| expired.uid).filter(|uid| ids.iter().all(|id| id.uid != *uid));
    let mut ended = Vec::<CopyId>::new();
    for id in ids.into_iter().rev().filter(|id| facts.in_use != Some(id.uid) && !hides_a_state(folder)) {
        let is_superseded = ended
            .iter()
            .map(|later| later.uid)
            .chain(unarchived)
            .any(|later| SetAside::Superseded.links(id.uid, later))
            && !uids.iter().any(|later| SetAside::Diverged.links(id.uid, *later));
        let after_ms = objects.copy(id).map_or(0, |copy| copy.last.name.written_ms);
        if (has_expired(id) || is_superseded) && objects.check_accessible(id.scope(), Some(id.uid), after_ms).is_ok() {
            ended.insert(0, id);
        }
    }
    ended
}

fn old_blocks(folder: &SessionFolder, facts: &FolderFacts) -> Option<FolderStep> {
    // An older state that is written again would hide a damaged newer one.
    folder.whole_copy().ok()?;
    let mut copies: Vec<_> =
        folder.objects.copy_ids(None).into_iter().filter_map(|id| folder.objects.copy(id)).collect();
    copies.sort_by_key(|copy| copy.last.name.written_ms);
    copies.iter().enumerate().find_map(|(at, copy)| {
        let ObjectName { copy: id, written_ms, .. } = copy.last.name;
        let is_old =
            facts.may_delete_by_age && blocks_due_ms(copy, facts.keep_blocks_ms).is_some_and(|ms| ms <= facts.now_ms);
        let next_ms = copies.get(at + 1).map(|next| next.last.name.written_ms);
        let is_due = (is_old || has_dropped_blocks(copy, facts.dropped_ms))
            && facts.in_use != Some(id.uid)
            && next_ms.is_none_or(|ms| ms > written_ms + 1)
            && folder.objects.check_accessible(id.scope(), Some(id.uid), written_ms).is_ok();
        // The newest copy gets the present time, so that its former objects stay for the grace time, as a running return needs.
        is_due.then(|| FolderStep::DropBlocks(Box::new(copy.clone()), next_ms.or(facts.in_use).map(|_| written_ms + 1)))
    })
}

fn blocks_due_ms(copy: &SessionCopy, keep_blocks_ms: u64) -> Option<u64> {
    (keep_blocks_ms > 0 && copy.blocks() > 0).then(|| copy.session.changed_ms.saturating_add(keep_blocks_ms))
}

/// Returns when the folder of an idle session needs its next step. `None`: never.
pub(crate) fn next_due_ms(objects: &Inventory, config: &ArchiveSection) -> Option<u64> {
    let times = objects.copy_ids(None).into_iter().flat_map(|id| {
        let expiry = objects.last_state(id).and_then(|state| state.expires_ms());
        let has_orphans = !objects.orphans(id, u64::MAX, false).is_empty();
        let orphans =
            objects.newest_first(id).next().filter(|_| has_orphans).map(|(name, _)| name.written_ms.saturating_add(1));
        let [expiry, orphans] = [expiry, orphans].map(|ms| Some(ms?.saturating_add(config.grace_ms())));
        [expiry, orphans, objects.copy(id).and_then(|copy| blocks_due_ms(&copy, config.keep_blocks_ms))]
    });
    times.flatten().min()
}
