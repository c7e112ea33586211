//! Deletes sessions and namespaces on behalf of clients.
//!
//! A session and each of its branches can be in the cluster, in the archive or in both, and whatever a deletion misses
//! could return later. This module finds them all and records their deletion. [`crate::tombstone_gc`] then deletes their
//! objects in the background.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use kvkeep_archive::{NameHash, Scope, SessionFolder, Urgency};
use kvkeep_core::session::{Session, SessionCommand, SessionId, SessionOutcome, SessionRevision};
use kvkeep_core::{Error, ErrorKind, Result};

use crate::call_preparation::{Intent, SessionCalls};
use crate::folder_gc::FolderGc;
use crate::listing_cache::ListingCache;
use crate::locator::{Locator, MAX_LOOKUPS, for_clients, keeps_moving, unreadable};
use crate::log_records::{LogTime, OutdatedCopies, Tombstone, TombstoneCause};
use crate::ownership::{ArchiveRole, Ownership};
use crate::ports::{Ports, SessionPlace};
use crate::tombstone_gc::TombstoneGc;
use crate::{branches, damage};

/// A session in the cluster, or else its folder, at a last departure.
struct FoundSession {
    place: SessionPlace,
    since: u64,
    session: Result<Arc<Session>, SessionFolder>,
}

/// Deletes sessions and namespaces in both the cluster and the archive. It returns the same errors as [`SessionCalls`].
pub struct Deletions {
    pub(crate) ports: Ports,
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) locator: Arc<Locator>,
    pub(crate) calls: Arc<SessionCalls>,
    pub(crate) folder_gc: Arc<FolderGc>,
    pub(crate) tombstone_gc: Arc<TombstoneGc>,
    pub(crate) listing_cache: Arc<ListingCache>,
}

impl Deletions {
    /// Fails with `Conflict` if a session has lost data, and its deletion would also delete its copy.
    pub async fn check_no_better_copy(&self, place: &SessionPlace, deadline: Instant) -> Result<()> {
        match self.calls.admit(&place.name, Intent::Change, deadline).await {
            Err(error) if error.kind() != ErrorKind::Corrupt => return Err(error),
            _ => {}
        }
        let Some(session) = self.ports.stored(&place.name) else { return Ok(()) };
        if !damage::is_damaged(&self.ports, place, &session).await {
            return Ok(());
        }
        let Some(copy) =
            self.locator.look(place.folder, None, Urgency::Client).await?.objects.newest_copy(place.folder)
        else {
            return Ok(());
        };
        let message = "the archive has a better copy of the session, which this would delete: `kvkeep archive restore ID` brings it back. \
                       To delete both, run `kvkeep archive prune ID` first";
        Err(Error::new(ErrorKind::Conflict, message)
            .with("session", &place.name.id)
            .with("archived_blocks", copy.blocks()))
    }

    async fn find(&self, place: SessionPlace) -> Result<FoundSession> {
        self.ports.log.barrier().await?;
        let since = self.ports.log.table().last_departure();
        let session = match self.ports.stored(&place.name) {
            Some(session) => Ok(session),
            None => Err(self.locator.look_for_idle(&place).await?),
        };
        Ok(FoundSession { place, since, session })
    }

    /// Deletes a session and its branches wherever they are. Returns whether there was any of them.
    pub async fn delete(&self, place: &SessionPlace, deadline: Instant) -> Result<bool> {
        self.listing_cache.wait_for_listing().await;
        let own = self.find(place.clone()).await?;
        let ids = self.branches_of(place, own.session.as_ref().err());
        // If another call takes the session first, that one has deleted it, whoever has removed its branches.
        let is_absent = own.session.is_err();
        let had_branches = self.delete_branches(place, ids, deadline).await? && is_absent;
        let existed = self.erase(own, None, deadline).await?;
        if existed {
            // A client may have made another branch in the meantime.
            self.delete_branches(place, self.branches_left(place), deadline).await?;
        }
        Ok(existed || had_branches)
    }

    /// Deletes a session if it is in the cluster and has this revision, and then its branches.
    pub async fn delete_at(&self, place: &SessionPlace, revision: SessionRevision, deadline: Instant) -> Result<()> {
        self.listing_cache.wait_for_listing().await;
        let own = self.find(place.clone()).await?;
        let Ok(session) = &own.session else {
            return Err(
                Error::new(ErrorKind::UnknownSession, "the session does not exist").with("session", &place.name.id)
            );
        };
        session.check_revision(&place.name.id, revision)?;
        let mut ids = self.branches_of(place, None);
        self.erase(own, Some(revision), deadline).await?;
        ids.extend(self.branches_left(place));
        self.delete_branches(place, ids, deadline).await.map(drop)
    }

    /// Returns the branches of a session that has ended.
    fn branches_left(&self, place: &SessionPlace) -> BTreeSet<SessionId> {
        let mut ids = self.branches_of(place, None);
        ids.retain(|id| !branches::is_of_successor(&self.ports.log.table(), &place.name, id));
        ids
    }

    /// A branch goes before the session through which it was found, so a repeated call finds what a crash has left.
    async fn delete_branches(
        &self,
        place: &SessionPlace,
        mut ids: BTreeSet<SessionId>,
        deadline: Instant,
    ) -> Result<bool> {
        let mut all = Vec::new();
        let mut any = false;
        while let Some(id) = ids.pop_first() {
            let found = self.find(place.sibling(id)).await?;
            ids.extend(self.branches_of(&found.place, found.session.as_ref().err()));
            all.push(found);
        }
        for branch in all.into_iter().rev() {
            any |= self.erase(branch, None, deadline).await?;
        }
        Ok(any)
    }

    fn branches_of(&self, place: &SessionPlace, folder: Option<&SessionFolder>) -> BTreeSet<SessionId> {
        let mut ids = self.listing_cache.branches_of(place.folder.namespace, &place.name.id);
        ids.extend(branches::ids(&self.ports.log.table(), &place.name));
        // A session from a backup does not know its later branches.
        ids.extend(named_branches(folder.unwrap_or(&self.ports.archive.glance(place.folder, &[]))));
        ids
    }

    /// Deletes one session, and returns whether it existed.
    async fn erase(
        &self,
        mut found: FoundSession,
        revision: Option<SessionRevision>,
        deadline: Instant,
    ) -> Result<bool> {
        let Self { ports, ownership, .. } = self;
        for _ in 0..MAX_LOOKUPS {
            let FoundSession { place, since, session } = &found;
            let name = found.place.name.clone();
            let uids: BTreeSet<_> = match session {
                Ok(_) if ownership.role() == Some(ArchiveRole::Reader) => {
                    self.calls.admit(&name, Intent::Change, deadline).await?;
                    let delete = SessionCommand::Delete { name }.if_revision(&place.name, revision);
                    return Ok(ports.log.change(delete).await? == SessionOutcome::Deleted(true));
                }
                Ok(session) => {
                    ports.archive.glance(place.folder, &[]).uids().into_iter().chain([session.uid]).collect()
                }
                Err(folder) if folder.uids().is_empty() => return Ok(false),
                Err(folder) => folder.uids(),
            };
            ownership.wait(deadline).await?;
            if let Err(folder) = session {
                self.erase_blocks(place, folder).await?;
            }
            let tombstone = Box::new(Tombstone::command(place.folder, &TombstoneCause::Deleted(uids), ports.new_uid()));
            let outcome = if revision.is_some() || ports.has_idle_commands() {
                let erase = SessionCommand::Erase { name, since: *since, only_if_idle: false, tombstone };
                ports.log.change(erase.if_revision(&place.name, revision)).await?
            } else {
                // The tombstone comes first, so that no crash leaves a copy of a deleted session.
                ports.log.change(*tombstone).await?;
                ports.log.change(SessionCommand::Delete { name }).await?
            };
            if outcome != SessionOutcome::Moved {
                ports.archive.add_deleted(place.folder);
                self.tombstone_gc.mark_at_once(place.folder).await;
                return Ok(!session.as_ref().is_err_and(|folder| self.locator.has_expired(folder)));
            }
            found = self.find(found.place).await?;
        }
        Err(keeps_moving(&found.place.name))
    }

    /// Removes the blocks that an idle session has left in the caches.
    async fn erase_blocks(&self, place: &SessionPlace, folder: &SessionFolder) -> Result<()> {
        let ports = &self.ports;
        let current = self.ports.current_blocks(&place.namespace);
        let Some(copy) =
            folder.objects.newest_copy(place.folder).filter(|copy| copy.blocks() > 0 && current.includes(&copy.last))
        else {
            return Ok(());
        };
        match ports.archive.read_digests(&copy, &folder.hold, current.handle).await {
            Ok(digests) => ports.blocks.erase_idle(&place.namespace, copy.last.name.copy.uid, &digests).await,
            Err(error) if error.kind() == ErrorKind::Io => Err(for_clients(error)),
            // Damage must not prevent a deletion.
            Err(_) => Ok(()),
        }
    }

    /// Deletes the sessions with an id, and their branches, in those namespaces of a tenant that only the archive has.
    pub async fn delete_in_former_namespaces(&self, tenant: &str, id: &SessionId, deadline: Instant) -> Result<bool> {
        let mut any = false;
        for namespace in self.listing_cache.former_namespaces(tenant).await.map_err(for_clients)? {
            let mut ids = self.listing_cache.branches_of(namespace, id);
            let mut all = Vec::new();
            ids.insert(id.clone());
            while let Some(id) = ids.pop_first() {
                let folder = self
                    .locator
                    .look(Scope { namespace, session: Some(NameHash::of_session(&id)) }, None, Urgency::Client)
                    .await?;
                ids.extend(named_branches(&folder));
                all.extend(Some((folder.scope(), folder.uids())).filter(|(_, uids)| !uids.is_empty()));
            }
            for (folder, uids) in all.into_iter().rev() {
                any = self.delete_folder(folder, uids, deadline).await.map(|()| true)?;
            }
        }
        Ok(any)
    }

    /// Deletes all objects and keys of a namespace.
    pub async fn delete_namespace(&self, folder: Scope, deadline: Instant) -> Result<()> {
        // A takeover would drop the tombstone, so the cluster must know that none is due.
        let runtime = self.ports.runtime();
        let role = runtime.timeout(runtime.until(deadline) / 2, self.ownership.known()).await;
        if role.ok_or_else(unreadable)?.map_err(for_clients)? == ArchiveRole::Reader
            && self.ports.archive.oldest_ms(folder).await?.is_none()
        {
            return Ok(());
        }
        self.delete_folder(folder, BTreeSet::new(), deadline).await?;
        LogTime::REMOVAL.set(&self.ports).await.map(drop)
    }

    async fn delete_folder(&self, folder: Scope, uids: BTreeSet<u64>, deadline: Instant) -> Result<()> {
        self.ownership.wait(deadline).await?;
        self.ports.add_tombstone(folder, &TombstoneCause::Deleted(uids)).await?;
        self.tombstone_gc.mark_at_once(folder).await;
        Ok(())
    }

    /// Deletes a session, but neither its branches nor the copies of other sessions with its id. Returns whether it existed.
    pub async fn undo_creation(&self, place: &SessionPlace, session: &Session, deadline: Instant) -> Result<bool> {
        let ports = &self.ports;
        let folder = self.locator.look(place.folder, None, Urgency::Client).await;
        // A tombstone deletes the whole folder.
        if folder.is_ok_and(|folder| folder.uids().iter().all(|uid| *uid == session.uid)) {
            return self.erase(self.find(place.clone()).await?, None, deadline).await;
        }
        // Otherwise it ends like an expired session, which takes only its own copy with it.
        let ended = Session { changed_ms: u64::MAX, ..session.clone() };
        ports.log.change(OutdatedCopies::command(&place.name, &ended, ports.new_uid())).await?;
        let outcome = ports.log.change(SessionCommand::Delete { name: place.name.clone() }).await?;
        self.folder_gc.visit_soon(place.folder, Some((place.name.clone(), ended.revision())));
        Ok(outcome == SessionOutcome::Deleted(true))
    }

    /// Queues the deletion of outdated copies whose sessions have expired. A leader that has crashed may have left them, and since they
    /// do not know of the expiry, they would stay for good and bring their sessions back.
    pub async fn resume_expiries(&self) -> Result<()> {
        let ports = &self.ports;
        ports.log.barrier().await?;
        for namespace in ports.log.namespaces() {
            let ended = OutdatedCopies::ended(&ports.log.table(), namespace.id);
            for (name, revision) in ended {
                if let Ok(place) = ports.place(&name) {
                    self.folder_gc.visit_soon(place.folder, Some((name, revision)));
                }
            }
        }
        Ok(())
    }

    /// Deletes the copies and the branches of a session that has expired, or with `owns_namespace` the folder of its namespace. A copy
    /// with a newer state stays.
    pub async fn expire(
        &self,
        place: &SessionPlace,
        revision: Option<SessionRevision>,
        owns_namespace: bool,
    ) -> Result<()> {
        let ports = &self.ports;
        let expired = revision.map(|revision| (place.name.clone(), revision));
        let visiting = Box::pin(self.folder_gc.visit(place.folder, expired.as_ref(), Urgency::Client));
        if !ports
            .runtime()
            .timeout(ports.config().get_timeout(), visiting)
            .await
            .is_some_and(|visit| visit.is_ok_and(|visit| visit.is_erased))
        {
            self.folder_gc.visit_soon(place.folder, expired);
            return Ok(());
        }
        match owns_namespace {
            true => ports.add_tombstone(place.folder.of_namespace(), &TombstoneCause::Ended).await,
            false => self.delete_branches(place, self.branches_left(place), ports.runtime().now()).await.map(drop),
        }
    }
}

fn named_branches(folder: &SessionFolder) -> Vec<SessionId> {
    let states = folder.objects.copy_ids(None).into_iter().filter_map(|id| folder.objects.last_state(id));
    states.flat_map(|state| state.branches.clone()).collect()
}
