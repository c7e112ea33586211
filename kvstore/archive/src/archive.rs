//! Joins bucket, keys, inventory and block index, and keeps the last two in step with the bucket.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::{ChunkSums, Digest, Error, ErrorKind, Handle, NamespaceId, Result};
use kvkeep_crypto::{DataKey, MasterKeys};
use kvkeep_rate::RateBudget;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::block_index::BlockIndex;
use crate::bucket::{ArchiveBucket, Download, LIST_PAGE};
use crate::config::ArchiveSection;
use crate::inventory::{ArchivedObject, CurrentBlocks, Inventory, is_locked};
use crate::keyring::{Keyring, MasterKeyCounts};
use crate::names::{KeyName, NameHash, ObjectName, ROOT, Scope};
use crate::object::{MAX_HEAD_BYTES, ObjectDescription, ObjectIndex, Section, StoredHead, damaged};

/// Maximum number of heads that one refresh reads at the same time.
const MAX_HEAD_READS: usize = 16;
/// Maximum number of unreadable heads that one refresh tries again, unless one of them has become readable.
const MAX_RETRIED_HEADS: usize = 64;
/// Maximum number of ranges of a listing, which are listed at the same time.
const MAX_LIST_RANGES: usize = 16;

/// Returns the digests that keys have in a namespace of this cluster.
pub type DigestsOfKeys = Box<dyn Fn(Handle, &[&[u8]]) -> Vec<Digest> + Send + Sync>;

/// The results of a listing that the inventory does not have.
#[derive(Debug)]
pub struct OtherPaths {
    /// The number of objects in folders that are being deleted.
    pub deleted: u64,
    /// Paths that no node has written.
    pub foreign: Vec<String>,
    /// The folders of namespaces that have only keys.
    pub only_keys: BTreeSet<Scope>,
}

/// The archive, as one node sees it.
pub struct Archive {
    /// The settings.
    pub config: ArchiveSection,
    /// The storage.
    pub bucket: Arc<ArchiveBucket>,
    pub(crate) keyring: Keyring,
    pub(crate) write_budget: RateBudget,
    /// Held by the upload that fills its next object. If all filled theirs together, they would send them in one burst.
    pub(crate) filling: tokio::sync::Mutex<()>,
    digests_of_keys: DigestsOfKeys,
    /// Locked before `block_index`.
    inventory: RwLock<Inventory>,
    block_index: RwLock<BlockIndex>,
    /// The handle and the weights id of each namespace of the cluster.
    namespaces: RwLock<HashMap<NameHash, CurrentBlocks>>,
    /// Folders that are being deleted. They count as empty.
    deleted: RwLock<HashSet<Scope>>,
    /// The start of the last complete listing.
    listed: Mutex<Option<Instant>>,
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
            keyring: Keyring::new(Arc::clone(&bucket), masters),
            bucket,
            write_budget: RateBudget::new(config.write_bytes_per_s.0),
            filling: Default::default(),
            digests_of_keys,
            inventory: RwLock::default(),
            block_index: RwLock::default(),
            namespaces: RwLock::default(),
            deleted: RwLock::default(),
            listed: Mutex::default(),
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

    /// Returns the start of the last complete listing.
    pub fn listed(&self) -> Option<Instant> {
        *self.listed.lock()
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

    /// Sets the namespaces of the cluster. If they have changed, this returns true, and [`Self::index_blocks`] has work.
    pub fn set_namespaces(&self, namespaces: HashMap<NameHash, CurrentBlocks>) -> bool {
        let mut known = self.namespaces.write();
        let has_changed = *known != namespaces;
        *known = namespaces;
        has_changed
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

    /// Lists a folder, or everything, and reads the heads of new objects. Returns the listed paths that the inventory does not have.
    ///
    /// # Errors
    /// If a request fails. The heads that were read until then stay in the inventory.
    pub async fn refresh(&self, scope: Option<Scope>) -> Result<OtherPaths> {
        self.list(scope, MAX_RETRIED_HEADS).await
    }

    /// As [`Self::refresh`], but it tries all heads again that could not be read before.
    ///
    /// # Errors
    /// As [`Self::refresh`].
    pub async fn reread(&self, scope: Option<Scope>) -> Result<OtherPaths> {
        self.list(scope, usize::MAX).await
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

    /// Returns paths that divide the known objects into ranges of equal size, each with at least one page.
    fn list_bounds(&self) -> Vec<String> {
        let inventory = self.inventory();
        // The page that ends a range should also show the first path after it.
        let pages = (inventory.totals().objects as usize).div_ceil(MAX_LIST_RANGES * LIST_PAGE).max(1);
        let step = pages * LIST_PAGE - LIST_PAGE / 10;
        let mut bounds: Vec<_> =
            inventory.within(None).skip(step).step_by(step).map(|(name, _)| name.to_string()).collect();
        bounds.sort_unstable();
        bounds
    }

    async fn list(&self, scope: Option<Scope>, max_retries: usize) -> Result<OtherPaths> {
        let began = Instant::now();
        let mut unlisted = std::collections::BTreeMap::new();
        let listing = match scope {
            Some(scope) => self.bucket.list(&scope.to_string()).await?,
            None => {
                let listing = self.bucket.list_in_ranges(ROOT, &self.list_bounds()).await?;
                let folders = listing
                    .unlisted
                    .iter()
                    .filter_map(|(path, cause)| Some((Scope::around(path)?, crate::bucket::unlisted(path, cause))));
                unlisted.extend(folders);
                self.inventory.write().unlisted.clone_from(&unlisted);
                listing.objects
            }
        };
        let is_listed =
            |folder: Scope| !unlisted.contains_key(&folder) && !unlisted.contains_key(&folder.of_namespace());
        if scope.is_none() {
            let keys: HashSet<_> = listing.iter().filter_map(|(path, _)| KeyName::parse(path)).collect();
            let is_gone =
                |key: KeyName| !keys.contains(&key) && is_listed(Scope { namespace: key.namespace, session: None });
            for namespace in self.keyring.forget(|key, since| since < began && is_gone(key)) {
                self.forget_folder(Scope { namespace, session: None });
            }
        }
        let sizes: HashMap<_, _> =
            listing.iter().filter_map(|(path, bytes)| Some((ObjectName::parse(path)?, *bytes))).collect();
        let gone: Vec<_> = self
            .inventory()
            .known_before(scope, began)
            .filter(|name| !sizes.contains_key(name) && is_listed(name.copy.scope()))
            .collect();
        gone.iter().for_each(|name| self.forget(name));
        let (mut new, mut unreadable) = (Vec::new(), Vec::new());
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
        self.read_heads(new).await?;
        unreadable.sort_unstable();
        let mut first: Vec<_> = unreadable.into_iter().map(|(_, name)| name).collect();
        let others = first.split_off(max_retries.min(first.len()));
        self.read_heads(first.clone()).await?;
        // The operator may have added a master key or changed a policy, which helps the others as well.
        if first.iter().any(|name| self.inventory().get(name).is_some_and(Result::is_ok)) {
            self.read_heads(others).await?;
        }
        if scope.is_none() {
            let mut listed = self.listed.lock();
            *listed = listed.max(Some(began));
        }
        let is_foreign = |path: &String| ObjectName::parse(path).is_none() && KeyName::parse(path).is_none();
        let used: HashSet<_> = sizes
            .keys()
            .map(|name| name.copy.namespace)
            .chain(unlisted.keys().map(|folder| folder.namespace))
            .collect();
        let keys =
            listing.iter().filter_map(|(path, _)| KeyName::parse(path)).filter(|key| !used.contains(&key.namespace));
        Ok(OtherPaths {
            only_keys: keys.map(|key| Scope { namespace: key.namespace, session: None }).collect(),
            deleted: sizes.keys().filter(|name| self.is_deleted(name.copy.scope())).count() as u64,
            foreign: listing.into_iter().map(|(path, _)| path).filter(is_foreign).collect(),
        })
    }

    /// Brings the block index in step with the namespaces of the cluster.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn index_blocks(&self) -> Result<()> {
        let objects: Vec<_> = self.inventory().within(None).filter_map(|(_, head)| head.clone().ok()).collect();
        let (mut missing, mut blocks) = (Vec::new(), 0);
        for object in objects {
            let (indexed, wanted) =
                (self.block_index().of_object(&object.name).map(|(handle, _)| handle), self.handle_of(&object));
            if indexed != wanted {
                self.block_index.write().remove(&object.name);
                if wanted.is_some() && self.has_space(blocks + object.blocks as usize) {
                    blocks += object.blocks as usize;
                    missing.push(object.name);
                }
            }
            tokio::task::consume_budget().await;
        }
        self.read_heads(missing).await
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

    async fn read_heads(&self, names: Vec<ObjectName>) -> Result<()> {
        let read = |name: ObjectName| async move {
            self.bucket.wait_for_budget().await;
            match self.begin_read(name, name.head_bytes.into()).await {
                Ok((reader, description)) => {
                    let known = self.inventory().get(&name).and_then(|head| head.clone().ok());
                    let new = || Arc::new(ArchivedObject::new(name, description, &reader.index, reader.key.is_some()));
                    let object = known.unwrap_or_else(new);
                    self.add(&object, self.handle_of(&object), &reader.index);
                }
                Err(error) => match error.kind() {
                    ErrorKind::Expired => self.forget(&name),
                    ErrorKind::Io => return Err(error),
                    _ => self.add_unreadable(name, error),
                },
            }
            Ok(())
        };
        stream::iter(names).map(read).buffer_unordered(MAX_HEAD_READS).try_collect().await
    }

    /// Adds an object to the inventory, and with a handle also to the block index.
    pub(crate) fn add(&self, object: &Arc<ArchivedObject>, handle: Option<Handle>, index: &ObjectIndex) {
        let hashes =
            handle.filter(|_| self.has_space(index.blocks.len())).map(|handle| (handle, self.hashes(handle, index)));
        let mut inventory = self.inventory.write();
        if !self.is_deleted(object.name.copy.scope()) {
            inventory.insert(object.name, Ok(Arc::clone(object)));
            if let Some((handle, hashes)) = hashes {
                self.block_index.write().insert(object, handle, hashes);
            }
        }
    }

    fn add_unreadable(&self, name: ObjectName, why: Error) {
        let mut inventory = self.inventory.write();
        if !self.is_deleted(name.copy.scope()) {
            self.block_index.write().remove(&name);
            inventory.insert(name, Err(why));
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
        self.bucket.wait_for_budget().await;
        Ok(self.hashes(handle, &self.begin_read(object.name, object.name.head_bytes.into()).await?.0.index))
    }

    /// Removes an object from the inventory and the block index, until a listing has it again.
    pub fn forget(&self, name: &ObjectName) {
        let mut inventory = self.inventory.write();
        inventory.remove(name);
        self.block_index.write().remove(name);
    }

    fn forget_folder(&self, scope: Scope) {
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

    /// Reads the token ids in the last object of a session.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn read_tokens(&self, object: &ArchivedObject) -> Result<Vec<AppendedTokens>> {
        let (mut reader, _) = self.begin_read(object.name, object.name.head_bytes.into()).await?;
        let (index, mut all) = (Arc::clone(&reader.index), Vec::new());
        let bytes: u64 = index.tokens.iter().map(|section| u64::from(section.stored_len)).sum();
        if bytes > 0 {
            reader.download =
                self.bucket.get(&object.name.to_string(), Some(object.name.bytes - bytes..object.name.bytes)).await?;
        }
        for section in &index.tokens {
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
    pub fn set_damaged(&self, object: &ArchivedObject) {
        object.set_damaged();
        self.block_index.write().remove(&object.name);
    }

    /// Deletes objects.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn delete(&self, names: &[ObjectName]) -> Result<()> {
        names.iter().for_each(|name| self.forget(name));
        self.bucket.delete(&names.iter().map(ToString::to_string).collect::<Vec<_>>()).await
    }

    /// Lists a folder, even one that is being deleted, and returns when its oldest object was written.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn oldest_ms(&self, scope: Scope) -> Result<Option<u64>> {
        let listing = self.bucket.list(&scope.to_string()).await?;
        Ok(listing.iter().filter_map(|(path, _)| ObjectName::parse(path)).map(|name| name.written_ms).min())
    }

    /// Deletes everything in a folder, the keys first.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn delete_folder(&self, scope: Scope) -> Result<()> {
        let paths = self.bucket.list(&scope.to_string()).await?.into_iter().map(|(path, _)| path);
        let (keys, objects): (Vec<_>, Vec<_>) = paths.partition(|path| KeyName::parse(path).is_some());
        self.bucket.delete(&keys).await?;
        self.bucket.delete(&objects).await?;
        self.forget_folder(scope);
        self.bucket.delete_folder(&scope.to_string()).await
    }

    /// Returns the number of data keys that each master key wraps. With `rewrap`, the current one first wraps all of them.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn masters_in_use(&self, rewrap: bool) -> Result<MasterKeyCounts> {
        self.keyring.masters_in_use(rewrap, |namespace| self.is_deleted(Scope { namespace, session: None })).await
    }
}

fn torn() -> Error {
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
