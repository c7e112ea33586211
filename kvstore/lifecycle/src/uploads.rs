//! Uploads sessions and prefixes to the archive.
//!
//! An edit can move a conversation from a session to one of its branches, or back. If the two were uploaded
//! independently, there could be a moment at which neither copy contains it. Their uploads are therefore ordered:
//!
//! ```text
//! session ──> branch   the branch is uploaded before the copy of the session is replaced
//! branch ──> session   the branch is emptied, and keeps its copy until the session is uploaded
//! ```

use std::sync::Arc;

use kvkeep_archive::{ArchivedObject, ArchivedSession, CopyId, SessionCopy, TextSpan, Urgency};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Result};

use crate::copy_writer::CopyWriter;
use crate::ownership::Ownership;
use crate::ports::{Ports, SessionPlace};
use crate::rules::{self, ActiveSession, SessionStep};
use crate::unverified_sessions::UnverifiedSessions;
use crate::{branches, damage, token_spans};

/// How often one upload looks for new branches. If clients keep making them, the session waits for the next round.
const MAX_SEARCHES: usize = 3;

/// What an upload includes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadOf {
    /// The properties and the new token ids.
    Tokens,
    /// The properties, the new token ids and, if the settings ask for them, the new blocks.
    Changes,
    /// Everything that the settings ask for, even if the archive seems to have this state already.
    State,
}

/// Uploads what the archive lacks of a session or a prefix.
pub struct Uploads {
    ports: Ports,
    ownership: Arc<Ownership>,
    unverified: Arc<UnverifiedSessions>,
}

impl Uploads {
    pub(crate) fn new(ports: &Ports, ownership: &Arc<Ownership>, unverified: &Arc<UnverifiedSessions>) -> Arc<Self> {
        Arc::new(Self { ports: ports.clone(), ownership: Arc::clone(ownership), unverified: Arc::clone(unverified) })
    }

    /// Returns whether the archive should have the blocks of a session. Those of old weights are useless.
    pub(crate) fn wants_blocks(&self, namespace: &NamespaceRecord, session: &Session) -> bool {
        session.blocks() > 0
            && !session.residence.blocks_left
            && session.handle(namespace.id) == namespace.handle()
            && rules::wants_blocks(self.ports.config(), session, namespace.layout.tokens_per_block)
    }

    /// Returns the next step for a session, and its copy, as far as the inventory knows.
    pub(crate) fn next_step(&self, place: &SessionPlace, session: &Session) -> (SessionStep, Option<SessionCopy>) {
        let active = ActiveSession {
            session,
            id: place.folder.copy(session.uid),
            is_unverified: self.unverified.contains(&place.name, session),
            wants_blocks: self.wants_blocks(&place.namespace, session),
            dropped_ms: self.ports.current_blocks(&place.namespace).dropped_ms,
        };
        rules::next_step(&active, &self.ports.archive.inventory())
    }

    fn copy_of(&self, place: &SessionPlace, session: &Session) -> Option<SessionCopy> {
        self.ports.archive.inventory().copy(place.folder.copy(session.uid))
    }

    /// Returns whether this is an emptied branch whose session has not been archived since. Its copy must then stay as it is.
    pub(crate) fn waits_for_session(&self, place: &SessionPlace, branch: &Session) -> bool {
        let owner = branches::session_of(&place.name, branch).filter(|_| branches::is_emptied(&place.name, branch));
        let Some((session, owner)) = owner.and_then(|owner| Some((self.ports.stored(&owner)?, owner))) else {
            return false;
        };
        let has_caught_up = |copy: SessionCopy| {
            !copy.session.omits_blocks
                && (copy.session.is_state_of(&session) || copy.session.changed_ms > branch.changed_ms)
        };
        !session.residence.is_archived && !self.copy_of(&place.sibling(owner.id), &session).is_some_and(has_caught_up)
    }

    /// Returns the session that uploads this branch before itself, if there is one.
    pub(crate) fn uploaded_with(&self, place: &SessionPlace, branch: &Session) -> Option<SessionName> {
        branches::session_of(&place.name, branch).filter(|_| {
            !branches::is_emptied(&place.name, branch)
                && !branch.residence.is_archived
                && self.copy_of(place, branch).is_none()
        })
    }

    /// Uploads the branches of a session that have no copy, and then a state of it at which all had one.
    pub(crate) async fn upload(&self, place: &SessionPlace, what: UploadOf) -> Result<()> {
        let ports = &self.ports;
        let mut given_up = Vec::new();
        for _ in 0..MAX_SEARCHES {
            ports.log.barrier().await?;
            let (session, all) = {
                let table = ports.log.table();
                (table.get(&place.name).cloned(), branches::stored(&table, &place.name))
            };
            let Some(session) = session.filter(|session| !branches::is_emptied(&place.name, session)) else { break };
            let mut lacking: Vec<_> = all.into_iter().map(|(name, branch)| (place.sibling(name.id), branch)).collect();
            lacking.retain(|(place, branch)| {
                !given_up.contains(&branch.uid) && self.uploaded_with(place, branch).is_some()
            });
            if lacking.is_empty() {
                return self.upload_state(place, &session, what).await;
            }
            for (branch_place, branch) in lacking {
                if ports.archive.is_deleted(branch_place.folder) {
                    return Ok(());
                }
                // It gets its blocks in any case, because the copy of its session is about to lose them.
                let Err(error) = self.upload_state(&branch_place, &branch, UploadOf::Changes).await else { continue };
                if !ports.log.table().has_uid(branch.uid) {
                    continue;
                }
                if !damage::is_damaged(ports, &branch_place, &branch).await {
                    return Err(error.with("branch", &branch_place.name.id));
                }
                // A branch that cannot be uploaded must not hold up its session, whose copy may be the only whole one of it.
                given_up.push(branch.uid);
                let has_branch = |copy: SessionCopy| {
                    copy.session.changed_ms <= branch.created_ms && !copy.session.is_state_of(&session)
                };
                if self.copy_of(place, &session).is_some_and(has_branch) {
                    damage::set_copy_aside(ports, place, &session).await?;
                    break;
                }
            }
        }
        Ok(())
    }

    fn writer<'a>(&'a self, namespace: &'a NamespaceRecord, id: CopyId) -> CopyWriter<'a> {
        CopyWriter {
            ports: &self.ports,
            ownership: &self.ownership,
            namespace,
            id,
            alone_since_ms: self.ownership.alone_since_ms(),
        }
    }

    pub(crate) async fn upload_state(&self, place: &SessionPlace, session: &Session, what: UploadOf) -> Result<()> {
        let Ports { archive, blocks, .. } = &self.ports;
        let SessionPlace { namespace, name, folder } = place;
        let writer = self.writer(namespace, folder.copy(session.uid));
        let current = self.ports.current_blocks(namespace);
        let _hold = match session.residence.is_archived && what != UploadOf::State {
            // Another node may have uploaded this state.
            true => archive.refresh(*folder, Urgency::Background).await?,
            false => archive.refresh_if_old(*folder).await?,
        };
        let copy = match (self.next_step(place, session), what) {
            ((SessionStep::Compare, _), _) => return Ok(()),
            ((SessionStep::UploadState, copy), _)
            | ((SessionStep::UploadBlocks, copy), UploadOf::Changes)
            | ((_, copy), UploadOf::State) => copy,
            _ => return Ok(()),
        };
        let digests: Vec<_> =
            session.manifest.iter().filter(|_| session.handle(namespace.id) == namespace.handle()).collect();
        let (mut archived, mut previous) = archive.archived_blocks(writer.id, &current, &digests).await?;
        // A copy that had all blocks is replaced only by another such one.
        let had_all = copy.as_ref().is_some_and(|copy| copy.session.is_state_of(session) && !copy.session.omits_blocks);
        let is_wanted = rules::wants_blocks(&archive.config, session, namespace.layout.tokens_per_block)
            && !(session.residence.blocks_left && copy.as_ref().is_some_and(|copy| copy.session.omits_blocks));
        let with_blocks = is_wanted && (what != UploadOf::Tokens || had_all || archived as usize == digests.len());
        if with_blocks && let Some(first) = writer.first_to_repeat(&digests, archived, previous).await? {
            (archived, previous) = archive.archived_blocks(writer.id, &current, &digests[..first]).await?;
        }
        // Token ids must not keep blocks in the archive that the session has given up. Older releases need all in one object.
        let stays = |object: &&Arc<ArchivedObject>| {
            let is_linked = copy.iter().flat_map(|copy| &copy.links).any(|link| link.object.name == object.name);
            self.ownership.is_owner()
                && !object.is_damaged()
                && (object.blocks == 0 || (is_linked && object.description.first_block < archived))
        };
        let kept: Vec<_> = copy.iter().flat_map(|copy| &copy.text).take_while(stays).cloned().collect();
        let mut span = token_spans::continuation(&**blocks, session, &kept).await?;
        let mut tokens = token_spans::fill(&**blocks, session, &mut span).await?;
        let wanted = if with_blocks { &digests[..] } else { &digests[..archived as usize] };
        let is_durable = session.declared_durability() == Durability::Durable;
        let mut upload = writer.begin(&digests[..archived as usize], previous).await?;
        let end = writer.add_blocks(&mut upload, wanted, archived as usize, is_durable).await?;
        if end < wanted.len() && is_durable {
            let message = "a block of a durable session cannot be read: see `kvkeep session explain`";
            return Err(Error::new(ErrorKind::Unavailable, message).with("block", end));
        }
        while span.end < session.tokens {
            let first = span.end;
            upload.add_tokens(span, tokens).await?;
            span =
                TextSpan { first, previous: Some(writer.write(&mut upload).await?.to_string()), ..TextSpan::default() };
            tokens = token_spans::fill(&**blocks, session, &mut span).await?;
        }
        upload.add_tokens(span, tokens).await?;
        let state = ArchivedSession::of(&name.id, session);
        let now = self.ports.stored(name);
        // The archive could not tell that this state is the older one.
        if now
            .map(|now| ArchivedSession::of(&name.id, &now))
            .is_some_and(|now| now != state && now.order() == state.order())
        {
            return Ok(());
        }
        let branches = branches::ids(&self.ports.log.table(), name);
        let omits_blocks = wanted.len() < digests.len() && !had_all;
        upload.end(ArchivedSession { branches, omits_blocks, ..state });
        writer.write(&mut upload).await.map(drop)
    }

    /// Uploads the blocks of a prefix that the archive lacks, and returns whether there were any.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn upload_prefix(&self, namespace: &NamespaceRecord, digests: &[Digest]) -> Result<bool> {
        let archive = &self.ports.archive;
        let writer = self.writer(namespace, self.ports.folder_of(namespace).copy(0));
        let archived = digests.iter().take_while(|digest| archive.has_block(namespace.handle(), digest)).count();
        if writer.alone_since_ms.is_none()
            || archive.is_deleted(writer.id.scope())
            || !archive.has_space(digests.len() - archived)
        {
            return Ok(false);
        }
        let mut upload = writer.begin(&digests[..archived], None).await?;
        if writer.add_blocks(&mut upload, digests, archived, false).await? == archived {
            return Ok(false);
        }
        writer.write(&mut upload).await.map(|_| true)
    }
}
