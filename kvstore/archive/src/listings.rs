//! Lists the archive, by folder or by page.
//!
//! Other nodes write and delete objects too, so a node's in-memory view of them, the inventory, becomes stale. Each
//! listing brings the part that it covers up to date.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, Instant};

use kvkeep_core::Result;
use kvkeep_core::session::SessionId;

use crate::archive::{Archive, torn};
use crate::bucket::Urgency;
use crate::known_folders::{FolderHold, ObjectIndexes};
use crate::names::{CopyId, KeyName, NameHash, ObjectName, ROOT, Scope};
use crate::pages::{ListedObject, Listing};

/// Maximum number of unreadable heads that a listing in the background tries again, unless one of them has become readable.
const MAX_RETRIED_HEADS: usize = 64;
/// Number of folders that are looked at under one lock.
const FOLDERS_PER_LOCK: usize = 1024;
/// From this number of known folders on, empty ones are forgotten at once.
const MAX_FOLDERS: usize = 1 << 21;

/// Selects a page of the archive.
#[derive(Clone, Copy)]
pub struct PageRequest {
    /// List only this namespace.
    pub namespace: Option<NameHash>,
    /// [`ArchivePage::next`] of the page before.
    pub after: Option<Scope>,
    /// The page ends with the folder that has the object with this number.
    pub objects: usize,
    /// Who waits for it.
    pub urgency: Urgency,
}

/// Consecutive folders of the archive. The inventory has their objects as long as this exists.
#[derive(Default)]
pub struct ArchivePage {
    /// The folders of sessions and of prefixes, in order, without those that are being deleted.
    pub folders: Vec<Scope>,
    /// The folder after which the next page begins. `None`: this is the last one.
    pub next: Option<Scope>,
    /// The number of objects in folders that are being deleted.
    pub deleted: u64,
    /// The number of objects whose heads the inventory lacked.
    pub new_objects: usize,
    /// Paths that no node has written.
    pub foreign: Vec<String>,
    /// The folders of namespaces that have only keys.
    pub only_keys: BTreeSet<Scope>,
    /// The folders that could not be listed.
    pub unlisted: Vec<Scope>,
    _holds: Vec<FolderHold>,
}

impl Archive {
    /// Returns the start of the last listing of everything. `None`: the inventory has only some folders.
    pub fn complete(&self) -> Option<Instant> {
        self.known.lock().complete
    }

    /// Returns whether the inventory has the objects of a folder, as they were at some time since the start.
    pub fn knows(&self, folder: Scope) -> bool {
        self.known.lock().listed(folder).is_some()
    }

    /// Returns whether uploads can rely on the inventory for a folder. With an old one, they could continue objects that another node deletes.
    pub fn knows_recently(&self, folder: Scope) -> bool {
        let listed = self.known.lock().listed(folder);
        listed.is_some_and(|at| self.runtime.since(at) < Duration::from_millis(self.config.grace_ms() / 2))
    }

    /// Keeps the objects of a folder in the inventory, without listing it.
    pub fn hold(&self, folder: Scope) -> FolderHold {
        let mut known = self.known.lock();
        known.hold(folder, self.is_deleted(folder))
    }

    /// Returns whether a deletion has hidden objects of a held folder. Call it after reading the inventory.
    pub fn was_hidden(&self, hold: &FolderHold) -> bool {
        self.is_deleted(hold.folder) || !hold.is_intact()
    }

    /// Lists the folder of a session or of prefixes, and reads the heads of new objects.
    ///
    /// # Errors
    /// If a request fails. The heads that were read until then stay in the inventory.
    pub async fn refresh(&self, folder: Scope, urgency: Urgency) -> Result<FolderHold> {
        let mut hold = self.hold(folder);
        let began = self.runtime.now();
        let listing = self.bucket.list(&folder.to_string(), urgency).await?;
        self.follow_folder(&mut hold, &listing, began, urgency).await.map(|()| hold)
    }

    pub(crate) async fn follow_folder(
        &self,
        hold: &mut FolderHold,
        listing: &[ListedObject],
        began: Instant,
        urgency: Urgency,
    ) -> Result<()> {
        let folder = hold.folder;
        let known: Vec<_> = {
            let mut inventory = self.inventory.write();
            inventory.unlisted.remove(&folder);
            inventory.known_before(folder, began).collect()
        };
        (_, hold.indexes) = self.follow_listing(listing, known, urgency).await?;
        self.known.lock().set_listed(hold, began);
        Ok(())
    }

    /// Lists a folder and updates the inventory, unless the folder was [listed recently](Self::knows_recently).
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::refresh`].
    pub async fn refresh_if_old(&self, folder: Scope) -> Result<FolderHold> {
        let hold = self.hold(folder);
        if self.knows_recently(folder) { Ok(hold) } else { self.refresh(folder, Urgency::Background).await }
    }

    /// Lists everything twice, unless the archive has more than `archive.listed_objects`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::refresh`].
    pub async fn refresh_all(&self) -> Result<Option<ArchivePage>> {
        let began = self.runtime.now();
        let objects = self.config.listed_objects as usize;
        let urgency = Urgency::Background;
        let list = || self.bucket.list_page(ROOT, Listing::new(None, objects), urgency);
        let (mut listing, second) = futures_util::future::try_join(list(), list()).await?;
        listing.objects = ListedObject::union(listing.objects, second.objects);
        if listing.is_full || second.is_full {
            self.give_up_completeness();
            return Ok(None);
        }
        let page =
            self.follow_page(listing, PageRequest { namespace: None, after: None, objects, urgency }, began).await?;
        let mut known = self.known.lock();
        known.complete = known.complete.max(Some(began));
        Ok(Some(page))
    }

    /// Lets [`Self::forget_unused`] remove objects from the inventory.
    pub fn give_up_completeness(&self) {
        if self.known.lock().complete.take().is_some() {
            // These include the node's own uploads.
            let folders: BTreeSet<_> = self.inventory().within(None).map(|(name, _)| name.copy.scope()).collect();
            folders.into_iter().for_each(|folder| drop(self.hold(folder)));
        }
    }

    /// Lists a page, and reads the heads of new objects.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::refresh`].
    pub async fn read_page(&self, request: PageRequest) -> Result<ArchivePage> {
        let began = self.runtime.now();
        let root = request.namespace.map_or(ROOT.into(), |namespace| Scope { namespace, session: None }.to_string());
        let listing =
            self.bucket.list_page(&root, Listing::new(request.after, request.objects), request.urgency).await?;
        self.follow_page(listing, request, began).await
    }

    async fn follow_page(&self, listing: Listing, request: PageRequest, began: Instant) -> Result<ArchivePage> {
        let next = listing.next();
        let is_in_page = |folder: Scope| {
            request.namespace.is_none_or(|namespace| namespace == folder.namespace)
                && Some(folder) > request.after
                && next.is_none_or(|last| folder <= last)
        };
        let refused = listing.unlisted.iter();
        let unlisted: BTreeMap<_, _> = refused
            .filter_map(|(path, cause)| Some((Scope::around(path)?, crate::pages::unlisted(path, cause))))
            .collect();
        let is_listed =
            |folder: Scope| !unlisted.contains_key(&folder) && !unlisted.contains_key(&folder.of_namespace());
        let paths = || listing.objects.iter().map(|object| &object.path);
        let keys: HashSet<_> = paths().filter_map(|path| KeyName::parse(path)).collect();
        let is_gone = |key: KeyName| {
            let folder = Scope { namespace: key.namespace, session: None };
            !keys.contains(&key) && is_in_page(folder) && is_listed(folder)
        };
        for namespace in self.keyring.forget(|key, since| since < began && is_gone(key)) {
            self.forget_folder(Scope { namespace, session: None });
        }
        let all: Vec<_> = paths().filter_map(|path| Some(ObjectName::parse(path)?.copy.scope())).collect();
        let mut folders: Vec<_> = all.iter().copied().filter(|folder| !self.is_deleted(*folder)).collect();
        let deleted = (all.len() - folders.len()) as u64;
        folders.dedup();
        let holds: Vec<_> = folders.iter().map(|folder| self.hold(*folder)).collect();
        let known: Vec<_> = {
            let mut inventory = self.inventory.write();
            inventory.unlisted.retain(|folder, _| !is_in_page(*folder));
            inventory.unlisted.extend(unlisted.clone());
            let known = inventory.known_between(request.after, next, began);
            known.filter(|name| is_in_page(name.copy.scope()) && is_listed(name.copy.scope())).collect()
        };
        let (new_objects, _) = self.follow_listing(&listing.objects, known, request.urgency).await?;
        let mut known = self.known.lock();
        holds.iter().for_each(|hold| known.set_listed(hold, began));
        drop(known);
        // The objects of the last namespace can be in the next page.
        let used: HashSet<_> = all.iter().chain(unlisted.keys()).chain(&next).map(|folder| folder.namespace).collect();
        let unused = keys.iter().filter(|key| !used.contains(&key.namespace));
        let is_foreign = |path: &&String| ObjectName::parse(path).is_none() && KeyName::parse(path).is_none();
        Ok(ArchivePage {
            folders,
            next,
            deleted,
            new_objects,
            foreign: paths().filter(is_foreign).cloned().collect(),
            only_keys: unused.map(|key| Scope { namespace: key.namespace, session: None }).collect(),
            unlisted: unlisted.into_keys().collect(),
            _holds: holds,
        })
    }

    /// Forgets the `known` objects that a listing lacks, and reads the heads that the inventory lacks. Returns their number, and
    /// what [`Self::read_heads`] returns.
    async fn follow_listing(
        &self,
        listing: &[ListedObject],
        known: Vec<ObjectName>,
        urgency: Urgency,
    ) -> Result<(usize, ObjectIndexes)> {
        let sizes: BTreeMap<_, _> =
            listing.iter().filter_map(|object| Some((ObjectName::parse(&object.path)?, object.bytes))).collect();
        known.iter().filter(|name| !sizes.contains_key(name)).for_each(|name| self.forget(name));
        let mut new = Vec::new();
        let mut unreadable = Vec::new();
        for (name, bytes) in sizes.iter().filter(|(name, _)| !self.is_deleted(name.copy.scope())) {
            let is_readable = self.inventory().get(name).map(Result::is_ok);
            if *bytes != name.bytes {
                self.add_unreadable(*name, torn());
            } else if is_readable.is_none() {
                new.push(*name);
            } else if is_readable == Some(false) {
                unreadable.push((self.inventory().read_at(name), *name));
            }
            tokio::task::consume_budget().await;
        }
        let count = new.len();
        let indexes = self.read_heads(new, urgency).await?;
        unreadable.sort_unstable();
        let mut first: Vec<_> = unreadable.into_iter().map(|(_, name)| name).collect();
        let most = if urgency == Urgency::Background { MAX_RETRIED_HEADS } else { usize::MAX };
        let others = first.split_off(most.min(first.len()));
        self.read_heads(first.clone(), urgency).await?;
        // The operator may have added a master key or changed a policy, which helps the others as well.
        if first.iter().any(|name| self.inventory().get(name).is_some_and(Result::is_ok)) {
            self.read_heads(others, urgency).await?;
        }
        Ok((count, indexes))
    }

    /// Removes the folders from the inventory that nobody needs, unless it is complete. `has_session` says whether the cluster has the
    /// session of a copy, or another one with its id. Blocks the calling thread.
    pub fn forget_unused(&self, has_session: impl Fn(CopyId, Option<&SessionId>) -> bool) {
        let mut after = None;
        loop {
            let (folders, known_folders) = {
                let known = self.known.lock();
                (known.after(after, FOLDERS_PER_LOCK), known.len())
            };
            let Some(last) = folders.last() else { break };
            after = Some(*last);
            for folder in folders {
                let copies: Vec<_> = {
                    let inventory = self.inventory();
                    let with_id = |id| (id, inventory.last_state(id).map(|session| session.id.clone()));
                    inventory.copy_ids(Some(folder)).into_iter().map(with_id).collect()
                };
                let is_needed = match &copies[..] {
                    _ if folder.session == Some(NameHash::PREFIXES) => self.namespace_id(folder.namespace).is_some(),
                    // The first upload of a new session can then do without a listing.
                    [] => known_folders < MAX_FOLDERS && self.complete().is_none() && self.knows_recently(folder),
                    _ => copies.iter().any(|(copy, id)| has_session(*copy, id.as_ref())),
                };
                // The inventory is locked first, because its readers ask about folders. A new listing of this one waits for it.
                let inventory = (!is_needed).then(|| self.inventory.write());
                let is_dropped = {
                    let mut known = self.known.lock();
                    known.drop_if_unused(folder, is_needed) && known.complete.is_none()
                };
                if let Some(mut inventory) = inventory.filter(|_| is_dropped) {
                    let names: Vec<_> = inventory.within(Some(folder)).map(|(name, _)| *name).collect();
                    names.iter().for_each(|name| self.forget_locked(&mut inventory, name));
                }
            }
        }
        if self.complete().is_none() {
            let grace = self.config.grace();
            self.keyring
                .forget(|key, since| self.runtime.since(since) > grace && self.namespace_id(key.namespace).is_none());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ArchiveBucket, ArchiveSection};

    #[test]
    fn a_reader_of_the_inventory_can_ask_about_folders_while_one_is_forgotten() {
        let folder = tempfile::tempdir().unwrap();
        let url = folder.path().join("archive");
        let record = folder.path().join("record");
        let bucket = ArchiveBucket::open(url.to_str().unwrap(), 1, &record).unwrap();
        let archive = Archive::new(&ArchiveSection::default(), bucket, None, Box::new(|_, _| Vec::new()));
        let mut name = ObjectName::default();
        name.copy.session = NameHash::of_session(&SessionId::new("idle").unwrap());
        drop(archive.hold(name.copy.scope()));
        archive.add_unreadable(name, torn());
        archive.forget_unused(|_, _| false);
        std::thread::scope(|threads| {
            let _reader = archive.inventory();
            threads.spawn(|| archive.forget_unused(|_, _| false));
            // A writer that waits keeps further readers out.
            kvkeep_waiting::eventually_blocking("the writer waits", || archive.inventory.try_read().is_none());
            assert!(archive.known.try_lock().is_some());
        });
        assert_eq!(archive.inventory().within(None).count(), 0);
    }
}
