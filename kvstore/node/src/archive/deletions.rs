//! Deletes objects: those of deleted sessions and namespaces, and those that nobody needs any more.
//!
//! The absence of a session is no reason to delete its copy, because a new cluster has no session at all. So a deletion first writes a
//! *tombstone*: an internal session whose id is the path of a folder. While it exists, no node reads or writes this folder. The leader
//! deletes the folder at once, and again after the grace time, when all uploads from before have ended. Then it deletes the tombstone.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_archive::{Archive, ArchivePage, CopyId, NameHash, ObjectName, PageRequest, Scope, SessionCopy, Urgency};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{SessionCommand, SessionName};
use kvkeep_core::{Digest, Error, ErrorKind, Handle, Result};
use kvkeep_store::BlockStore;
use parking_lot::Mutex;

use super::expiry::Expiries;
use super::loads::Loads;
use super::tombstones::Tombstone;
use super::view::ArchiveView;
use crate::catalogue::Registry;
use crate::sessions::group::SessionGroup;
use crate::sessions::is_private;
use crate::tasks::cut_short;

/// Maximum number of searches for unneeded objects after one listing. An expired copy goes only after those that it has superseded.
const MAX_SEARCHES: usize = 8;
/// Maximum number of folders that are deleted at the same time.
const MAX_DELETIONS: usize = 8;
/// Number of objects from which it is decided whether a namespace has sessions.
const SAMPLED_OBJECTS: usize = 200;
/// Maximum number of objects that wait for their deletion without a tombstone.
const MAX_REMOVED: usize = 65_536;

/// Deletes objects and folders of the archive.
pub(crate) struct Deletions {
    pub(super) archive: Arc<Archive>,
    pub(super) view: Arc<ArchiveView>,
    pub(super) loads: Arc<Loads>,
    blocks: Arc<BlockStore>,
    catalogue: Arc<Registry>,
    group: SessionGroup,
    pub(super) expiries: Expiries,
    /// The tombstones whose folder this node has deleted once.
    applied: Mutex<HashSet<SessionName>>,
    /// Objects with prefixes of which a client has removed a block, and those of expired sessions.
    removed: Mutex<Vec<ObjectName>>,
    /// The folders that had only keys in the last listing, and since when.
    only_keys: Mutex<HashMap<Scope, Instant>>,
}

impl Deletions {
    pub(super) fn new(
        view: &Arc<ArchiveView>,
        loads: &Arc<Loads>,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        group: &SessionGroup,
    ) -> Arc<Self> {
        let (expiries, applied, removed, only_keys) = Default::default();
        Arc::new(Self {
            archive: Arc::clone(&view.archive),
            view: Arc::clone(view),
            loads: Arc::clone(loads),
            blocks: Arc::clone(blocks),
            catalogue: Arc::clone(catalogue),
            group: group.clone(),
            expiries,
            applied,
            removed,
            only_keys,
        })
    }

    /// Fails if deleting a session would also delete a better copy. A private session is always erased.
    pub async fn refuse_deletion(&self, name: &SessionName) -> Result<()> {
        let Some((namespace, session)) = self.view.stored(name).filter(|(namespace, _)| !is_private(&namespace.name))
        else {
            return Ok(());
        };
        let is_damaged = self.view.is_damaged(name, &session).await;
        let folder = self.view.session_folder(&namespace, &name.id);
        let must_list = is_damaged || (self.view.lineage.is_in_doubt(name) && self.view.surveyed().is_some());
        if must_list && !self.archive.knows(folder) && !self.loads.list_early(folder).await && is_damaged {
            let message = "the session has lost data, and the archive, which may have the only good copy, was not read yet: try again";
            return Err(Error::new(ErrorKind::Unavailable, message).with("session", &name.id));
        }
        let is_deleted = |copy: &SessionCopy| copy.session.id == name.id;
        let better = self.view.better_copy_if(name, |_| is_damaged);
        let Some((_, copy)) = better.filter(|(_, copy)| is_deleted(copy)) else { return Ok(()) };
        let message = "the archive has a better copy of the session, which this would delete: `kvkeepctl archive restore ID` brings it back. \
                       To delete both, run `kvkeepctl archive prune ID` first";
        Err(Error::new(ErrorKind::Conflict, message).with("session", &name.id).with("archived_blocks", copy.blocks()))
    }

    /// Returns the folders of a page that have had only keys for the whole grace time. The objects of the others may still be copied
    /// into the archive. `is_whole`: the page has the whole archive.
    pub(super) fn old_unused_keys(&self, page: &ArchivePage, is_whole: bool) -> BTreeSet<Scope> {
        let (mut since, grace) = (self.only_keys.lock(), Duration::from_millis(self.archive.config.grace_ms()));
        let used: HashSet<_> = page.folders.iter().map(|folder| folder.of_namespace()).collect();
        let may_be_unused = |folder: &Scope| !is_whole && !used.contains(folder) && !self.archive.is_deleted(*folder);
        since.retain(|folder, _| page.only_keys.contains(folder) || may_be_unused(folder));
        let is_old = |folder: &Scope| since.entry(*folder).or_insert_with(Instant::now).elapsed() >= grace;
        page.only_keys.iter().copied().filter(is_old).collect()
    }

    /// Lists the folder of a session, or the first sessions of a namespace.
    async fn read_first_page(&self, scope: Scope) -> Result<ArchivePage> {
        if scope.session.is_some() {
            return self.archive.refresh(scope, Urgency::Operator).await.map(|_| ArchivePage::default());
        }
        let (namespace, after) = (Some(scope.namespace), Some(Scope { session: Some(NameHash::PREFIXES), ..scope }));
        self.archive
            .read_page(PageRequest { namespace, after, objects: SAMPLED_OBJECTS, urgency: Urgency::Client })
            .await
    }

    /// Hides an object at once, and queues its deletion.
    pub(super) fn delete_soon(&self, name: ObjectName) {
        self.archive.forget(&name);
        let mut removed = self.removed.lock();
        if removed.len() < MAX_REMOVED {
            removed.push(name);
        }
    }

    /// Returns whether a tombstone comes from a backup, and its deletion had ended in the time that the cluster has lost. No node
    /// writes to a folder during the grace time, so objects from after it belong to a later session with the same name.
    async fn is_outdated(&self, tombstone: &Tombstone) -> Result<bool> {
        let later = tombstone.created_ms + self.archive.config.grace_ms() / 2..self.view.lineage.started_ms;
        Ok(!later.is_empty() && self.archive.oldest_ms(tombstone.scope).await?.is_some_and(|ms| later.contains(&ms)))
    }

    /// Deletes the objects that [`Self::delete_soon`] has queued.
    pub(super) async fn delete_removed(&self) -> Result<()> {
        let removed = self.removed.lock().clone();
        self.archive.delete(&removed).await?;
        self.removed.lock().drain(..removed.len());
        Ok(())
    }

    /// Deletes all objects and keys of a namespace.
    pub(crate) async fn delete_archived_namespace(&self, namespace: &NamespaceRecord) -> Result<()> {
        self.view.add_tombstone(Scope { namespace: self.view.namespace_hash(namespace), session: None }).await
    }

    /// Fails if the archive may have sessions of a namespace that the cluster does not have.
    pub(crate) async fn refuse_only_archived(&self, namespace: &NamespaceRecord) -> Result<()> {
        let folder = Scope { namespace: self.view.namespace_hash(namespace), session: None };
        let is_listed = self.archive.complete().is_some() && !self.group.stored().has_idle_sessions();
        let page = if is_listed { Ok(ArchivePage::default()) } else { self.read_first_page(folder).await };
        let ids = self.archive.inventory().copy_ids(Some(folder));
        let only_archived = ids.iter().filter(|id| !self.group.stored().has_uid(id.uid)).count();
        let message = match page {
            Ok(page) if only_archived == 0 && page.next.is_none() && page.unlisted.is_empty() => return Ok(()),
            Ok(_) => "the archive has sessions of the namespace: delete them first, or force the removal",
            Err(_) => {
                "the archive cannot be read, and may have sessions of the namespace: try again, or force the removal"
            }
        };
        Err(Error::new(ErrorKind::Conflict, message)
            .with("namespace", &namespace.name)
            .with("archived_sessions", only_archived))
    }

    /// Deletes the archived prefixes with these blocks, because a client removes them. Archived sessions keep their blocks.
    pub(crate) fn remove_archived_prefixes(&self, handle: Handle, digests: &[Digest]) {
        for digest in digests {
            let objects: Vec<_> =
                self.archive.block_index().find(handle, digest).map(|block| block.object.name).collect();
            objects.into_iter().filter(|name| name.copy.is_prefixes()).for_each(|name| self.delete_soon(name));
        }
    }

    /// Returns the number of tombstones whose folder the leader may not have deleted yet. Other nodes count all.
    pub(crate) fn pending_deletions(&self) -> u64 {
        let tombstones = self.view.tombstones();
        let applied = self.applied.lock();
        tombstones.iter().filter(|tombstone| !applied.contains(&tombstone.name)).count() as u64
            + self.waiting_expiries()
    }

    /// Deletes the folders of tombstones, if this node is the leader.
    pub(super) async fn apply_tombstones(&self) -> Result<()> {
        if self.group.led().is_none() || !self.view.lineage.has_begun() {
            self.applied.lock().clear();
            return Ok(());
        }
        let view = Arc::clone(&self.view);
        let tombstones = tokio::task::spawn_blocking(move || view.tombstones()).await.map_err(|_| cut_short())?;
        let apply = |tombstone: Tombstone| async move {
            let is_old = self.blocks.clock.steady_unix_ms().saturating_sub(tombstone.created_ms)
                >= self.archive.config.grace_ms();
            let is_applied = self.applied.lock().contains(&tombstone.name);
            // A former leader must not delete a folder that is in use again.
            if (is_applied && !is_old) || self.group.get(&tombstone.name).await?.is_none() {
                return Ok(());
            }
            if !is_applied && self.is_outdated(&tombstone).await? {
                self.group.change(&SessionCommand::Delete { name: tombstone.name }).await?;
                self.view.follow_cluster();
                return self.read_first_page(tombstone.scope).await.map(drop);
            }
            let exists = || async { Ok(self.group.get(&tombstone.name).await?.is_some()) };
            if !self.archive.delete_folder(tombstone.scope, exists).await? {
                return Ok(());
            }
            // A new leader begins again, so that all nodes have had time to see the tombstone.
            if is_applied {
                self.group.change(&SessionCommand::Delete { name: tombstone.name.clone() }).await?;
                self.applied.lock().remove(&tombstone.name);
            } else {
                self.applied.lock().insert(tombstone.name);
            }
            Ok(())
        };
        // A folder that cannot be deleted must not keep the others.
        let results = stream::iter(tombstones).map(apply).buffer_unordered(MAX_DELETIONS).boxed();
        results.fold(Ok(()), |all, result| std::future::ready(all.and(result))).await
    }

    /// Returns the objects in some sorted folders that nobody has needed for `since_ms`: orphans, expired sessions, and surplus or dropped
    /// prefixes. `since`: the last departure before their listing. Blocks.
    pub(crate) fn unneeded_objects(&self, folders: &[Scope], since: u64, since_ms: u64) -> Vec<ObjectName> {
        let (archive, config) = (&self.archive, &self.archive.config);
        let young_ms = self.blocks.clock.trusted_unix_ms().saturating_sub(since_ms);
        let mut names = Vec::new();
        if folders.iter().any(|folder| folder.session == Some(NameHash::PREFIXES)) {
            names = archive
                .inventory()
                .surplus_prefixes(young_ms.saturating_sub(config.prefix_ttl_ms), config.prefix_bytes.0);
            names.extend(archive.dropped_prefixes(young_ms));
            names.retain(|name| folders.binary_search(&name.copy.scope()).is_ok());
            names.sort_unstable();
            names.dedup();
        }
        for folder in folders {
            let ids = archive.inventory().copy_ids(Some(*folder));
            let in_use: Vec<_> = ids.iter().copied().filter(|id| self.is_in_use(*id, since)).collect();
            let ended = self.ended_copies(&ids, &in_use, since_ms);
            let inventory = archive.inventory();
            for id in ids {
                if ended.contains(&id) {
                    // The newest state goes last, so that an interruption leaves no older one that has not expired.
                    let first = names.len();
                    names.extend(inventory.newest_first(id).map(|(name, _)| *name));
                    names[first..].reverse();
                } else {
                    names.extend(inventory.orphans(id, young_ms, in_use.contains(&id)));
                }
            }
        }
        names
    }

    /// Returns whether the cluster has the session of a copy. One that has left since the listing counts too, because it can have a newer
    /// state that continues these objects.
    fn is_in_use(&self, id: CopyId, since: u64) -> bool {
        let session_id = self.archive.inventory().last_state(id).map(|state| state.id.clone());
        let name = self.archive.namespace_id(id.namespace).zip(session_id);
        let table = self.group.stored();
        table.has_uid(id.uid)
            || name.is_some_and(|(namespace, id)| table.has_departed(&SessionName { namespace, id }, since))
    }

    /// Deletes the keys of namespaces that have no objects, unless the cluster has them. Otherwise an old version of an object
    /// could still be decrypted.
    pub(crate) async fn delete_unused_keys(&self, only_keys: BTreeSet<Scope>) -> Result<()> {
        for folder in only_keys.into_iter().filter(|folder| self.archive.namespace_id(folder.namespace).is_none()) {
            self.catalogue.group().barrier().await?;
            self.view.follow_namespaces();
            if self.archive.namespace_id(folder.namespace).is_none() && !self.view.has_tombstone(folder) {
                self.view.add_tombstone(folder).await?;
            }
        }
        Ok(())
    }

    /// Returns the folders in which these objects include the newest one of a copy.
    fn folders_losing_a_copy(&self, names: &[ObjectName]) -> BTreeSet<Scope> {
        let inventory = self.archive.inventory();
        let is_newest = |name: &ObjectName| inventory.newest_first(name.copy).all(|(other, _)| other <= name);
        names.iter().filter(|name| !name.copy.is_prefixes() && is_newest(name)).map(|name| name.copy.scope()).collect()
    }

    /// Deletes the objects that nobody needs in some sorted folders, directly after their listing, and returns them.
    pub async fn delete_unneeded(
        self: &Arc<Self>,
        folders: Vec<Scope>,
        since: u64,
        listed: Instant,
    ) -> Result<Vec<ObjectName>> {
        if folders.is_empty() {
            return Ok(Vec::new());
        }
        self.group.consensus().barrier().await?;
        let (folders, mut all) = (Arc::new(folders), Vec::new());
        let search = || {
            // The grace time counts back from the start of the listing, which can lack all later objects.
            let since_ms = self.archive.config.grace_ms() + listed.elapsed().as_millis() as u64;
            let (deletions, folders) = (Arc::clone(self), Arc::clone(&folders));
            tokio::task::spawn_blocking(move || deletions.unneeded_objects(&folders, since, since_ms))
        };
        for _ in 0..MAX_SEARCHES {
            let mut names = search().await.map_err(|_| cut_short())?;
            // A listing that omits the newest object makes a copy look abandoned or expired, so a second one must agree.
            let doubtful = self.folders_losing_a_copy(&names);
            if !doubtful.is_empty() {
                let listings = stream::iter(doubtful).map(|folder| self.archive.refresh(folder, Urgency::Background));
                let _holds: Vec<_> = listings.buffer_unordered(MAX_DELETIONS).boxed().try_collect().await?;
                let confirmed: HashSet<_> = search().await.map_err(|_| cut_short())?.into_iter().collect();
                names.retain(|name| confirmed.contains(name));
            }
            if names.is_empty() {
                break;
            }
            self.archive.delete(&names).await?;
            all.extend(names);
        }
        Ok(all)
    }
}
