//! Joins bucket, keys, inventory and block index, and keeps the last two in step with the bucket.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::{ChunkSums, Digest, Error, ErrorKind, Handle, NamespaceId, Result};
use kvkeep_crypto::{DataKey, MasterKeys};
use kvkeep_rate::RateBudget;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, Semaphore};

use crate::block_index::BlockIndex;
use crate::bucket::{ArchiveBucket, Download, LIST_PAGE, Urgency};
use crate::config::ArchiveSection;
use crate::heartbeat::Heartbeats;
use crate::idle_mark::IdleMark;
use crate::inventory::{ArchivedObject, CurrentBlocks, Inventory, SessionCopy, is_locked};
use crate::keyring::{Keyring, MasterKeyCounts};
use crate::known_folders::{FolderHold, KnownFolders, ObjectIndexes};
use crate::marks::ArchiveMarks;
use crate::names::{CopyId, KeyName, NameHash, ObjectName, Scope};
use crate::object::{MAX_HEAD_BYTES, ObjectDescription, ObjectIndex, Section, StoredHead, damaged};
use crate::pages::Listing;
use crate::runtime::Runtime;

/// Maximum number of heads that one listing in the background reads at the same time.
const MAX_HEAD_READS: usize = 16;
/// The same for all listings for which clients wait, together.
const MAX_CLIENT_HEAD_READS: usize = 256;
/// Maximum number of pages that one call of [`Archive::delete_folder`] deletes.
const MAX_DELETED_PAGES: usize = 8;

/// Returns the digests that keys have in a namespace of this cluster.
pub type DigestsOfKeys = Box<dyn Fn(Handle, &[&[u8]]) -> Vec<Digest> + Send + Sync>;

/// The archive, as one node sees it.
pub struct Archive {
    /// The settings.
    pub config: ArchiveSection,
    /// An object is written when it has this many bytes.
    pub object_bytes: usize,
    /// The storage.
    pub bucket: Arc<ArchiveBucket>,
    /// Shows that sessions have left for it.
    pub idle_mark: IdleMark,
    /// The records beside its objects.
    pub marks: ArchiveMarks,
    /// Show who owns it.
    pub heartbeats: Heartbeats,
    /// Time, threads and random numbers.
    pub runtime: Runtime,
    /// Token ids wait only for each other, but blocks for them too.
    pub(crate) token_budget: RateBudget,
    pub(crate) keyring: Keyring,
    pub(crate) write_budget: RateBudget,
    /// Held by the upload that fills its next object. If all filled theirs together, they would send them in one burst.
    pub(crate) filling: tokio::sync::Mutex<()>,
    digests_of_keys: DigestsOfKeys,
    /// Locked before `deleted`.
    pub(crate) known: Mutex<KnownFolders>,
    /// Locked before `known` and `block_index`.
    pub(crate) inventory: RwLock<Inventory>,
    block_index: RwLock<BlockIndex>,
    /// The handle and the weights id of each namespace of the cluster.
    namespaces: RwLock<HashMap<NameHash, CurrentBlocks>>,
    /// Folders that are being deleted. They count as empty.
    deleted: RwLock<HashSet<Scope>>,
    client_head_reads: Semaphore,
    /// Signals that [`Self::index_blocks`] may have work.
    pub needs_indexing: Notify,
}

impl Archive {
    /// Prepares the archive, but makes no request.
    pub fn new(
        config: &ArchiveSection,
        bucket: ArchiveBucket,
        masters: Option<Arc<MasterKeys>>,
        digests_of_keys: DigestsOfKeys,
    ) -> Self {
        let bucket = Arc::new(bucket);
        Self {
            config: config.clone(),
            object_bytes: 32 << 20,
            idle_mark: IdleMark::new(Arc::clone(&bucket)),
            marks: ArchiveMarks(Arc::clone(&bucket)),
            heartbeats: Heartbeats(Arc::clone(&bucket)),
            runtime: bucket.runtime.clone(),
            token_budget: RateBudget::new(config.write_bytes_per_s.0),
            keyring: Keyring::new(Arc::clone(&bucket), masters),
            bucket,
            write_budget: RateBudget::new(config.write_bytes_per_s.0),
            filling: Default::default(),
            digests_of_keys,
            inventory: RwLock::default(),
            block_index: RwLock::default(),
            namespaces: RwLock::default(),
            deleted: RwLock::default(),
            needs_indexing: Notify::new(),
            known: Mutex::default(),
            client_head_reads: Semaphore::new(MAX_CLIENT_HEAD_READS),
        }
    }

    /// Locks the inventory for reading.
    pub fn inventory(&self) -> RwLockReadGuard<'_, Inventory> {
        self.inventory.read()
    }

    /// Locks the block index for reading.
    pub fn block_index(&self) -> RwLockReadGuard<'_, BlockIndex> {
        self.block_index.read()
    }

    /// Returns whether lookups can find a block.
    pub fn has_block(&self, handle: Handle, digest: &Digest) -> bool {
        self.block_index().find(handle, digest).next().is_some()
    }

    /// Returns whether a folder, or that of its namespace, is being deleted.
    pub fn is_deleted(&self, scope: Scope) -> bool {
        let deleted = self.deleted.read();
        deleted.contains(&scope) || deleted.contains(&scope.of_namespace())
    }

    /// Sets the folders that are being deleted, and forgets their contents.
    pub fn set_deleted(&self, scopes: HashSet<Scope>) {
        let before = std::mem::replace(&mut *self.deleted.write(), scopes.clone());
        scopes.difference(&before).for_each(|scope| self.forget_folder(*scope));
    }

    /// Adds a folder to those that are being deleted.
    pub fn add_deleted(&self, scope: Scope) {
        self.deleted.write().insert(scope);
        self.forget_folder(scope);
    }

    /// Shows a folder again whose deletion, and that of its namespace, has ended.
    pub fn remove_deleted(&self, scope: Scope) {
        if self.is_deleted(scope) {
            self.deleted.write().retain(|deleted| ![scope, scope.of_namespace()].contains(deleted));
        }
    }

    /// Sets the namespaces of the cluster.
    pub fn set_namespaces(&self, namespaces: HashMap<NameHash, CurrentBlocks>) {
        let mut known = self.namespaces.write();
        if *known != namespaces {
            self.needs_indexing.notify_one();
        }
        *known = namespaces;
    }

    /// Returns whether the master keys of this node fit any key of the archive.
    pub fn has_keys(&self) -> bool {
        self.keyring.has_keys()
    }

    /// Returns the number that a namespace has in the cluster.
    pub fn namespace_id(&self, namespace: NameHash) -> Option<NamespaceId> {
        self.namespaces.read().get(&namespace).map(|current| current.handle.namespace)
    }

    /// Returns when the newest known object of a namespace was written, or 0.
    pub fn newest_ms(&self, namespace: NameHash) -> u64 {
        let folder = Scope { namespace, session: None };
        self.inventory().within(Some(folder)).map(|(name, _)| name.written_ms).max().unwrap_or(0)
    }

    /// Returns the objects with prefixes whose blocks were dropped before this time.
    pub fn dropped_prefixes(&self, before_ms: u64) -> Vec<ObjectName> {
        let drops: Vec<_> = self.namespaces.read().iter().map(|(hash, current)| (*hash, current.dropped_ms)).collect();
        let mut names = Vec::new();
        for (namespace, dropped_ms) in drops.into_iter().filter(|(_, dropped_ms)| (1..before_ms).contains(dropped_ms)) {
            let (inventory, folder) = (self.inventory(), Scope { namespace, session: Some(NameHash::PREFIXES) });
            names.extend(
                inventory.within(Some(folder)).map(|(name, _)| *name).filter(|name| name.written_ms <= dropped_ms),
            );
        }
        names
    }

    /// Fails if this node lacks the master key for an object in a folder or anywhere.
    ///
    /// # Errors
    /// `Config`.
    pub fn check_unlocked(&self, scope: Option<Scope>) -> Result<()> {
        let inventory = self.inventory();
        let mut objects = inventory.within(scope).take_while(|_| inventory.totals().locked_objects > 0);
        objects.try_for_each(|(name, head)| match head {
            Err(error) if is_locked(error) => Err(error.clone().with("object", name)),
            _ => Ok(()),
        })
    }

    /// Brings the block index in step with the namespaces of the cluster: all of it, or one folder for a client that waits.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn index_blocks(&self, folder: Option<Scope>) -> Result<()> {
        let objects: Vec<_> = self.inventory().within(folder).filter_map(|(_, head)| head.clone().ok()).collect();
        let (mut missing, mut blocks) = (Vec::new(), 0);
        for object in objects {
            let (indexed, wanted) =
                (self.block_index().of_object(&object.name).map(|(handle, _)| handle), self.handle_of(&object));
            if indexed != wanted {
                // Another task may have indexed it since.
                if indexed.is_some() {
                    self.block_index.write().remove(&object.name);
                }
                if wanted.is_some() && self.has_space(blocks + object.blocks as usize) {
                    blocks += object.blocks as usize;
                    missing.push(object.name);
                }
            }
            tokio::task::consume_budget().await;
        }
        self.read_heads(missing, if folder.is_some() { Urgency::Client } else { Urgency::Background }).await.map(drop)
    }

    /// Returns the handle with which clients of this cluster can use the blocks of an object.
    fn handle_of(&self, object: &ArchivedObject) -> Option<Handle> {
        let namespaces = self.namespaces.read();
        let current = namespaces.get(&object.name.copy.namespace)?;
        (current.includes(object) && !object.is_damaged()).then_some(current.handle)
    }

    /// Returns whether the block index has space for this many more blocks.
    pub fn has_space(&self, blocks: usize) -> bool {
        self.block_index().blocks() + blocks <= self.config.max_blocks as usize
    }

    /// Reads the head of an object when it is its turn.
    async fn head_in_turn(&self, name: ObjectName, urgency: Urgency) -> Result<(ObjectReader, ObjectDescription)> {
        self.bucket.wait_unless_urgent(urgency).await;
        let _turn = if urgency == Urgency::Client { self.client_head_reads.acquire().await.ok() } else { None };
        self.begin_read(name, name.head_bytes.into()).await
    }

    /// Adds objects to the inventory. For a client, it returns their indexes.
    pub(crate) async fn read_heads(&self, names: Vec<ObjectName>, urgency: Urgency) -> Result<ObjectIndexes> {
        let read = |name: ObjectName| async move {
            let _hold = self.hold(name.copy.scope());
            match self.head_in_turn(name, urgency).await {
                Ok((reader, description)) => {
                    let known = self.inventory().get(&name).and_then(|head| head.clone().ok());
                    let key = reader.key.as_ref().map(|key| key.id());
                    let new = || Arc::new(ArchivedObject::new(name, description, &reader.index, key));
                    let object = known.unwrap_or_else(new);
                    self.add(&object, self.handle_of(&object), &reader.index);
                    return Ok((urgency == Urgency::Client).then_some((name, reader.index)));
                }
                Err(error) => match error.kind() {
                    ErrorKind::Expired => self.forget(&name),
                    ErrorKind::Io => return Err(error),
                    _ => self.add_unreadable(name, error),
                },
            }
            Ok(None)
        };
        let at_once = if urgency == Urgency::Client { MAX_CLIENT_HEAD_READS } else { MAX_HEAD_READS };
        let heads = stream::iter(names).map(read).buffer_unordered(at_once);
        heads.try_filter_map(|index| std::future::ready(Ok(index))).try_collect().await
    }

    /// Reads the digests that the blocks of a copy have under a handle, for a client that waits.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn read_digests(&self, copy: &SessionCopy, hold: &FolderHold, handle: Handle) -> Result<Vec<Digest>> {
        let links: Vec<_> = copy.links.iter().map(|link| (link.object.name, link.blocks as usize)).collect();
        let read = |(name, blocks): (ObjectName, usize)| async move {
            let index = match hold.indexes.get(&name) {
                Some(index) => Arc::clone(index),
                None => self.head_in_turn(name, Urgency::Client).await?.0.index,
            };
            let mut keys = index.keys();
            keys.truncate(blocks);
            Ok((self.digests_of_keys)(handle, &keys))
        };
        stream::iter(links).map(read).buffered(MAX_CLIENT_HEAD_READS).try_concat().await
    }

    /// Adds an object to the inventory, and with a handle also to the block index.
    pub(crate) fn add(&self, object: &Arc<ArchivedObject>, handle: Option<Handle>, index: &ObjectIndex) {
        let hashes =
            handle.filter(|_| self.has_space(index.blocks.len())).map(|handle| (handle, self.hashes(handle, index)));
        let mut inventory = self.inventory.write();
        if !self.is_deleted(object.name.copy.scope()) {
            inventory.insert(object.name, Ok(Arc::clone(object)), self.runtime.now());
            if let Some((handle, hashes)) = hashes {
                self.block_index.write().insert(object, handle, hashes);
            }
        }
    }

    pub(crate) fn add_unreadable(&self, name: ObjectName, why: Error) {
        let mut inventory = self.inventory.write();
        if !self.is_deleted(name.copy.scope()) {
            self.block_index.write().remove(&name);
            inventory.insert(name, Err(why), self.runtime.now());
        }
    }

    fn hashes(&self, handle: Handle, index: &ObjectIndex) -> Arc<[u64]> {
        (self.digests_of_keys)(handle, &index.keys()).iter().map(Digest::as_table_hash).collect()
    }

    /// Returns the hashes of the digests that the blocks of an object have under a handle.
    pub(crate) async fn hashes_of(&self, object: &ArchivedObject, handle: Handle) -> Result<Arc<[u64]>> {
        let indexed = self.block_index().of_object(&object.name);
        if let Some((_, hashes)) = indexed.filter(|(indexed, _)| *indexed == handle) {
            return Ok(hashes);
        }
        Ok(self.hashes(handle, &self.head_in_turn(object.name, Urgency::Background).await?.0.index))
    }

    /// Removes an object from the inventory and the block index, until a listing has it again.
    pub fn forget(&self, name: &ObjectName) {
        self.forget_locked(&mut self.inventory.write(), name);
    }

    pub(crate) fn forget_locked(&self, inventory: &mut Inventory, name: &ObjectName) {
        inventory.remove(name);
        self.block_index.write().remove(name);
    }

    /// Forgets a folder that is being deleted.
    pub(crate) fn forget_folder(&self, scope: Scope) {
        self.known.lock().set_deleted(scope);
        let names: Vec<_> = self.inventory().within(Some(scope)).map(|(name, _)| *name).collect();
        names.iter().for_each(|name| self.forget(name));
        if scope.session.is_none() {
            self.keyring.forget(|key, _| key.namespace == scope.namespace);
        }
    }

    /// Reads the head of an object. The reader can continue up to the offset `end`.
    async fn begin_read(&self, name: ObjectName, end: u64) -> Result<(ObjectReader, ObjectDescription)> {
        let error = match self.read_head(name, end).await {
            Ok(read) => return Ok(read),
            Err(error) => self.bucket.blame(error).await,
        };
        if error.kind() == ErrorKind::Unavailable {
            let _hold = self.hold(name.copy.scope());
            self.add_unreadable(name, error.clone());
        }
        Err(error)
    }

    async fn read_head(&self, name: ObjectName, end: u64) -> Result<(ObjectReader, ObjectDescription)> {
        let head_bytes = u64::from(name.head_bytes);
        if !(1..=MAX_HEAD_BYTES).contains(&name.head_bytes) || head_bytes > name.bytes {
            return Err(damaged("its name is invalid"));
        }
        let mut download = self.bucket.get(&name.to_string(), Some(0..end)).await?;
        if download.object_bytes != name.bytes {
            return Err(torn());
        }
        let mut head = Vec::new();
        download.read(head_bytes as usize, &mut head).await?;
        let head = StoredHead::check(head)?;
        let key = match head.key() {
            Some(id) => Some(self.keyring.get(KeyName { namespace: name.copy.namespace, id }).await?),
            None => None,
        };
        let (description, index) = head.decode(key.as_deref(), name.bytes - head_bytes)?;
        let is_other_session =
            description.session.as_ref().is_some_and(|session| NameHash::of_session(&session.id) != name.copy.session);
        if description.namespace.hash() != name.copy.namespace || is_other_session {
            return Err(damaged("it belongs into another folder"));
        }
        Ok((ObjectReader { index: Arc::new(index), download, key, stored: Vec::new() }, description))
    }

    /// Begins to read an object. This does not wait for the budget.
    ///
    /// # Errors
    /// `Expired` if the object was deleted; `Unavailable` if the storage refuses it; `Corrupt`; `Io`.
    pub async fn read(&self, object: &ArchivedObject) -> Result<ObjectReader> {
        let read = self.begin_read(object.name, object.name.bytes).await;
        read.map(|(reader, _)| reader).inspect_err(|error| {
            if error.kind() == ErrorKind::Expired {
                self.forget(&object.name);
            }
        })
    }

    /// Reads the token ids in an object.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn read_tokens(&self, object: &ArchivedObject) -> Result<Vec<AppendedTokens>> {
        let (name, bytes) =
            (object.name, object.tokens.iter().map(|section| u64::from(section.stored_len)).sum::<u64>());
        if bytes == 0 {
            return Ok(Vec::new());
        }
        let key = match object.key {
            Some(id) => Some(self.keyring.get(KeyName { namespace: name.copy.namespace, id }).await?),
            None => None,
        };
        let download = match self.bucket.get(&name.to_string(), Some(name.bytes - bytes..name.bytes)).await {
            Ok(download) if download.object_bytes != name.bytes => return Err(torn()),
            Ok(download) => download,
            Err(error) => return Err(self.bucket.blame(error).await),
        };
        let (mut reader, mut all) =
            (ObjectReader { index: Arc::default(), download, key, stored: Vec::new() }, Vec::new());
        for section in &object.tokens {
            all.push(AppendedTokens::decode(&reader.next_decoded(section).await?)?);
        }
        Ok(all)
    }

    /// Reads and verifies all bytes of an object.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn verify(&self, object: &ArchivedObject) -> Result<()> {
        self.bucket.wait_for_budget().await;
        let mut reader = self.read(object).await?;
        let index = Arc::clone(&reader.index);
        for section in index.part_sections().chain(&index.tokens).copied().collect::<Vec<_>>() {
            reader.next_decoded(&section).await?;
        }
        Ok(())
    }

    /// Records that an object is damaged. Lookups do not find its blocks any more, and the next upload of its session replaces it.
    pub fn set_damaged(&self, object: &ArchivedObject, error: &Error) {
        if !object.is_damaged() {
            tracing::error!(object = %object.name, %error, "an object in the archive is damaged, so its blocks are misses");
            self.bucket.traffic.damaged_objects.fetch_add(1, Ordering::Relaxed);
        }
        object.set_damaged();
        self.block_index.write().remove(&object.name);
    }

    /// Deletes objects.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn delete(&self, names: &[ObjectName]) -> Result<()> {
        names.iter().for_each(|name| self.forget(name));
        self.delete_paths(&names.iter().map(ToString::to_string).collect::<Vec<_>>()).await
    }

    /// Lists the first page of a folder, even one that is being deleted, and returns when its oldest object was written.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn oldest_ms(&self, scope: Scope) -> Result<Option<u64>> {
        let paths = self.first_paths(scope).await?.0;
        Ok(paths.iter().filter_map(|path| ObjectName::parse(path)).map(|name| name.written_ms).min())
    }

    /// Returns the first paths in a folder, which begin with its keys, and whether there are more.
    async fn first_paths(&self, scope: Scope) -> Result<(Vec<String>, bool)> {
        let first = Listing::new(None, LIST_PAGE - LIST_PAGE / 10);
        let page = self.bucket.list_page(&scope.to_string(), first, Urgency::Background).await?.whole()?;
        Ok((page.objects.into_iter().map(|object| object.path).collect(), page.is_full))
    }

    /// Deletes the first pages of a folder, the keys first. Returns whether the folder is empty then. `is_wanted` gets the copies
    /// in each listing before their deletion, because a node that was suspended before it could otherwise delete the objects of a later session.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn delete_folder<F: Future<Output = Result<bool>>>(
        &self,
        scope: Scope,
        is_wanted: impl Fn(BTreeSet<CopyId>) -> F,
    ) -> Result<bool> {
        for _ in 0..MAX_DELETED_PAGES {
            let (paths, has_more) = self.first_paths(scope).await?;
            if !is_wanted(paths.iter().filter_map(|path| Some(ObjectName::parse(path)?.copy)).collect()).await? {
                return Ok(false);
            }
            let (keys, objects): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| KeyName::parse(path).is_some());
            self.bucket.delete(&keys).await?;
            self.delete_paths(&objects).await?;
            if !has_more {
                self.forget_folder(scope);
                return self.bucket.delete_folder(&scope.to_string()).await.map(|()| true);
            }
        }
        Ok(false)
    }

    async fn delete_paths(&self, paths: &[String]) -> Result<()> {
        self.bucket.delete(paths).await?;
        self.bucket.traffic.deleted_objects.fetch_add(paths.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the number of data keys that each master key wraps. With `rewrap`, the current one first wraps all of them.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn masters_in_use(&self, rewrap: bool) -> Result<MasterKeyCounts> {
        self.keyring.masters_in_use(rewrap, |namespace| self.is_deleted(Scope { namespace, session: None })).await
    }
}

pub(crate) fn torn() -> Error {
    damaged("it does not have the size in its name")
}

/// Reads the sections of an object in the order of its index. It has memory for one of them.
pub struct ObjectReader {
    /// The index of the object.
    pub index: Arc<ObjectIndex>,
    download: Download,
    key: Option<Arc<DataKey>>,
    stored: Vec<u8>,
}

impl ObjectReader {
    /// Receives the next section.
    ///
    /// # Errors
    /// `Io`.
    pub async fn receive(&mut self, section: &Section) -> Result<()> {
        self.download.read(section.stored_len as usize, &mut self.stored).await
    }

    /// Decodes the section that was received last into `out`, which has its length. Returns the verified checksums.
    ///
    /// # Errors
    /// `Corrupt`.
    pub fn decode(&mut self, section: &Section, out: &mut [u8]) -> Result<ChunkSums> {
        section.decode(self.key.as_deref(), &mut self.stored, out)
    }

    async fn next_decoded(&mut self, section: &Section) -> Result<Vec<u8>> {
        self.receive(section).await?;
        let mut bytes = vec![0; section.len as usize];
        self.decode(section, &mut bytes).map(|_| bytes)
    }
}
