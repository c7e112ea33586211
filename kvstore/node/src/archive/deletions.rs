//! Deletes objects: those of deleted sessions and namespaces, and those that nobody needs any more.
//!
//! The absence of a session is no reason to delete its copy, because a new cluster has no session at all. So a deletion first writes a
//! *tombstone*: an internal session whose id is the path of a folder. While it exists, no node reads or writes this folder. The leader
//! deletes the folder at once, and again after the grace time, when all uploads from before have ended. Then it deletes the tombstone.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{CopyId, ObjectName, OtherPaths, Scope, SessionCopy};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::session::{Declared, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_core::{Digest, Error, ErrorKind, Handle, NamespaceId, Result, TenantId, WeightsVersion};
use parking_lot::Mutex;

use super::ArchiveTier;
use crate::api::cut_short;
use crate::node::Node;
use crate::sessions::dropped_blocks::DroppedBlocks;

/// Tombstones are sessions of this namespace, which does not exist.
const TOMBSTONES: NamespaceId = NamespaceId(0);
/// Maximum number of folders that are deleted at the same time.
const MAX_DELETIONS: usize = 8;
/// Maximum number of objects that wait for their deletion without a tombstone.
const MAX_REMOVED: usize = 65_536;

/// The deletions of a node.
#[derive(Default)]
pub(super) struct DeletionState {
    /// The tombstones whose folder this node has deleted once.
    applied: Mutex<HashSet<SessionName>>,
    /// Objects with prefixes of which a client has removed a block, and those of expired sessions.
    removed: Mutex<Vec<ObjectName>>,
    /// The folders that had only keys in the last listing, and since when.
    only_keys: Mutex<HashMap<Scope, Instant>>,
}

pub(super) struct Tombstone {
    name: SessionName,
    pub scope: Scope,
    created_ms: u64,
}

impl ArchiveTier {
    /// Leaves out the folders that have not had only keys for the whole grace time. Their objects may still be copied into the archive.
    fn without_recent_keys(&self, mut listing: OtherPaths) -> OtherPaths {
        let (mut since, grace) =
            (self.deletions.only_keys.lock(), Duration::from_millis(self.archive.config.grace_ms()));
        since.retain(|folder, _| listing.only_keys.contains(folder));
        listing.only_keys.retain(|folder| since.entry(*folder).or_insert_with(Instant::now).elapsed() >= grace);
        listing
    }

    /// Hides an object at once, and queues its deletion.
    pub(super) fn delete_soon(&self, name: ObjectName) {
        self.archive.forget(&name);
        let mut removed = self.deletions.removed.lock();
        if removed.len() < MAX_REMOVED {
            removed.push(name);
        }
    }

    /// Returns whether a tombstone comes from a backup, and its deletion had ended in the time that the cluster has lost. No node
    /// writes to a folder during the grace time, so objects from after it belong to a later session with the same name.
    async fn is_outdated(&self, tombstone: &Tombstone) -> Result<bool> {
        let later = tombstone.created_ms + self.archive.config.grace_ms() / 2..self.lineage.started_ms;
        Ok(!later.is_empty() && self.archive.oldest_ms(tombstone.scope).await?.is_some_and(|ms| later.contains(&ms)))
    }

    /// Deletes the objects that [`Self::delete_soon`] has queued.
    pub(super) async fn delete_removed(&self) -> Result<()> {
        let removed = self.deletions.removed.lock().clone();
        self.archive.delete(&removed).await?;
        self.deletions.removed.lock().drain(..removed.len());
        Ok(())
    }
}

impl Node {
    /// Records that a folder must be deleted.
    pub(crate) async fn add_tombstone(&self, tier: &ArchiveTier, scope: Scope) -> Result<()> {
        let uid = rand::random::<u64>().max(1);
        let name = SessionName { namespace: TOMBSTONES, id: SessionId::internal(&format!("{scope} {uid:016x}")) };
        let (tenant, weights_version, declared) = (TenantId(0), WeightsVersion(0), Declared::default());
        self.sessions
            .group
            .change(&SessionCommand::Open { name, tenant, weights_version, uid, declared, from: None })
            .await?;
        tier.archive.add_deleted(scope);
        Ok(())
    }

    /// Returns the tombstones in the state of this node.
    pub(super) fn tombstones(&self) -> Vec<Tombstone> {
        let (mut from, mut all) = (SessionTable::first_name(TOMBSTONES, ""), Vec::new());
        while let Some(page) =
            self.sessions.group.stored_page(&mut from).filter(|page| page[0].0.namespace == TOMBSTONES)
        {
            all.extend(page.into_iter().filter_map(|(name, session)| {
                let scope = Scope::parse(name.id.as_internal()?.split_once(' ')?.0)?;
                Some(Tombstone { name, scope, created_ms: session.created_ms })
            }));
        }
        all
    }

    /// Returns whether a folder or its namespace has a tombstone, in the state of this node.
    pub(super) fn has_tombstone(&self, scope: Scope) -> bool {
        [scope, scope.of_namespace()].iter().any(|scope| {
            let start = SessionId::internal(&format!("{scope} "));
            let sessions = self.sessions.group.stored();
            let next = sessions.from(SessionTable::first_name(TOMBSTONES, start.as_str())).next();
            next.is_some_and(|(name, _)| name.id.as_str().starts_with(start.as_str()))
        })
    }

    /// Fails if the session or the namespace of an upload was deleted. It needs a majority, so a node that is cut off uploads nothing.
    pub(super) async fn check_not_deleted(&self, id: CopyId, namespace: &NamespaceRecord) -> Result<()> {
        self.sessions.group.consensus().barrier().await?;
        // A drop retires the weights first, and writes its record afterwards.
        let is_retired =
            self.blocks.views.any(namespace.id).is_some_and(|now| {
                now.weights_id == RETIRED_WEIGHTS && now.weights_version != namespace.weights_version
            });
        if is_retired
            || namespace.weights_version < DroppedBlocks::of(&self.sessions.group.stored(), namespace.id).before
        {
            return Err(Error::new(ErrorKind::Conflict, "the blocks of the namespace were dropped during the upload"));
        }
        let exists = self.blocks.views.any(namespace.id).is_some()
            && (id.is_prefixes() || self.sessions.group.stored().has_uid(id.uid));
        if exists && !self.has_tombstone(id.scope()) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "the session or its namespace was deleted during the upload"))
    }

    /// Deletes all archived sessions with this id, and returns whether one is known. `existed`: the cluster has or had the session, so
    /// another node may have uploaded it.
    pub(crate) async fn delete_archived_session(
        &self,
        namespace: &NamespaceRecord,
        id: &SessionId,
        existed: bool,
    ) -> Result<bool> {
        let Some(tier) = &self.archive else { return Ok(false) };
        let folder = self.session_folder(namespace, id);
        let is_known = tier.archive.inventory().within(Some(folder)).next().is_some();
        if existed || is_known || tier.archive.listed().is_none() {
            self.add_tombstone(tier, folder).await?;
        }
        Ok(is_known)
    }

    /// Deletes all objects and keys of a namespace.
    pub(crate) async fn delete_archived_namespace(&self, namespace: &NamespaceRecord) -> Result<()> {
        let Some(tier) = &self.archive else { return Ok(()) };
        self.add_tombstone(tier, Scope { namespace: self.namespace_hash(namespace), session: None }).await
    }

    /// Fails if the archive may have sessions of a namespace that the cluster does not have.
    pub(crate) fn refuse_only_archived(&self, namespace: &NamespaceRecord) -> Result<()> {
        let Some(tier) = &self.archive else { return Ok(()) };
        let ids =
            tier.archive.inventory().copy_ids(Some(Scope { namespace: self.namespace_hash(namespace), session: None }));
        let only_archived = ids.iter().filter(|id| !self.sessions.group.stored().has_uid(id.uid)).count();
        let message = match tier.archive.listed() {
            Some(_) if only_archived == 0 => return Ok(()),
            Some(_) => "the archive has sessions of the namespace: delete them first, or force the removal",
            None => {
                "the archive was not read yet, and may have sessions of the namespace: try again, or force the removal"
            }
        };
        Err(Error::new(ErrorKind::Conflict, message)
            .with("namespace", &namespace.name)
            .with("archived_sessions", only_archived))
    }

    /// Deletes the archived prefixes with these blocks, because a client removes them. Archived sessions keep their blocks.
    pub(crate) fn remove_archived_prefixes(&self, handle: Handle, digests: &[Digest]) {
        let Some(tier) = &self.archive else { return };
        for digest in digests {
            let objects: Vec<_> =
                tier.archive.block_index().find(handle, digest).map(|block| block.object.name).collect();
            objects.into_iter().filter(|name| name.copy.is_prefixes()).for_each(|name| tier.delete_soon(name));
        }
    }

    /// Returns the number of tombstones whose folder the leader may not have deleted yet. Other nodes count all.
    pub(crate) fn pending_deletions(&self, tier: &ArchiveTier) -> u64 {
        let tombstones = self.tombstones();
        let applied = tier.deletions.applied.lock();
        tombstones.iter().filter(|tombstone| !applied.contains(&tombstone.name)).count() as u64
            + tier.waiting_expiries()
    }

    /// Deletes the folders of tombstones, if this node is the leader.
    pub(super) async fn apply_tombstones(self: &Arc<Self>, tier: &Arc<ArchiveTier>) -> Result<()> {
        if self.sessions.group.led().is_none() || !tier.lineage.has_begun() {
            tier.deletions.applied.lock().clear();
            return Ok(());
        }
        let node = Arc::clone(self);
        let tombstones = tokio::task::spawn_blocking(move || node.tombstones()).await.map_err(|_| cut_short())?;
        let apply = |tombstone: Tombstone| async move {
            let is_old = self.blocks.clock.steady_unix_ms().saturating_sub(tombstone.created_ms)
                >= tier.archive.config.grace_ms();
            let is_applied = tier.deletions.applied.lock().contains(&tombstone.name);
            // A former leader must not delete a folder that is in use again.
            if (is_applied && !is_old) || self.sessions.group.get(&tombstone.name).await?.is_none() {
                return Ok(());
            }
            if !is_applied && tier.is_outdated(&tombstone).await? {
                self.sessions.group.change(&SessionCommand::Delete { name: tombstone.name }).await?;
                self.follow_cluster(tier);
                return tier.archive.refresh(Some(tombstone.scope)).await.map(|_| ());
            }
            tier.archive.delete_folder(tombstone.scope).await?;
            // A new leader begins again, so that all nodes have had time to see the tombstone.
            if is_applied {
                self.sessions.group.change(&SessionCommand::Delete { name: tombstone.name.clone() }).await?;
                tier.deletions.applied.lock().remove(&tombstone.name);
            } else {
                tier.deletions.applied.lock().insert(tombstone.name);
            }
            Ok(())
        };
        // A folder that cannot be deleted must not keep the others.
        let results = stream::iter(tombstones).map(apply).buffer_unordered(MAX_DELETIONS).boxed();
        results.fold(Ok(()), |all, result| std::future::ready(all.and(result))).await
    }

    /// Returns the objects that nobody has needed for `since_ms`: orphans, expired sessions, and surplus or dropped prefixes. Blocks.
    pub(crate) fn unneeded_objects(&self, tier: &ArchiveTier, since_ms: u64) -> Vec<ObjectName> {
        let (archive, config) = (&tier.archive, &tier.archive.config);
        let young_ms = self.blocks.clock.steady_unix_ms().saturating_sub(since_ms);
        let mut names =
            archive.inventory().surplus_prefixes(young_ms.saturating_sub(config.prefix_ttl_ms), config.prefix_bytes.0);
        names.extend(archive.dropped_prefixes(young_ms));
        names.sort_unstable();
        names.dedup();
        let ids = archive.inventory().copy_ids(None);
        for id in ids {
            let exists = self.sessions.group.stored().has_uid(id.uid);
            let inventory = archive.inventory();
            let has_expired = |copy: SessionCopy| {
                self.has_expired(&copy.session, since_ms)
                    && inventory.check_accessible(id.scope(), Some(id.uid), copy.last.name.written_ms).is_ok()
            };
            if !exists && inventory.copy(id).is_some_and(has_expired) {
                names.extend(inventory.newest_first(id).map(|(name, _)| *name));
            } else {
                names.extend(inventory.orphans(id, young_ms, exists));
            }
        }
        names
    }

    /// Deletes the keys of namespaces that have no objects, and that the cluster does not have. Otherwise an old version of an object
    /// could still be decrypted.
    pub(crate) async fn delete_unused_keys(&self, tier: &ArchiveTier, listing: OtherPaths) -> Result<()> {
        for folder in
            listing.only_keys.into_iter().filter(|folder| tier.archive.namespace_id(folder.namespace).is_none())
        {
            self.catalogue.group().barrier().await?;
            self.follow_namespaces(tier);
            if tier.archive.namespace_id(folder.namespace).is_none() && !self.has_tombstone(folder) {
                self.add_tombstone(tier, folder).await?;
            }
        }
        Ok(())
    }

    /// Deletes the objects and keys that nobody needs, if this node is the leader. Call it directly after a listing.
    pub(super) async fn delete_unneeded(self: &Arc<Self>, tier: &Arc<ArchiveTier>, listing: OtherPaths) -> Result<()> {
        let listing = tier.without_recent_keys(listing);
        let Some(listed) = tier.archive.listed().filter(|_| self.sessions.group.led().is_some()) else { return Ok(()) };
        self.sessions.group.consensus().barrier().await?;
        self.delete_unused_keys(tier, listing).await?;
        let (node, searched) = (Arc::clone(self), Arc::clone(tier));
        // The grace time counts back from the start of the listing, which can lack all later objects.
        let since_ms = tier.archive.config.grace_ms() + listed.elapsed().as_millis() as u64;
        let search = tokio::task::spawn_blocking(move || node.unneeded_objects(&searched, since_ms));
        tier.archive.delete(&search.await.map_err(|_| cut_short())?).await
    }
}
