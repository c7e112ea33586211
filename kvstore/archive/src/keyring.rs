//! The data keys of the archive. They are stored in it, wrapped, so a new cluster needs only the master key.
//!
//! A node creates a key if it has none for a namespace. Two nodes can do this at the same time. The namespace then has two keys, and each
//! object names its own.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_crypto::{DataKey, KeyId, MasterKeys, WRAPPED_KEY_BYTES, WrappedKey};
use parking_lot::Mutex;

use crate::bucket::{ArchiveBucket, Urgency};
use crate::names::{KeyName, NameHash, Scope};

/// Maximum number of keys that a rotation reads or writes at the same time.
const MAX_KEY_REQUESTS: usize = 16;
/// Longest time that a rotation waits for keys that are being deleted, and the pause between two looks at such a key.
const MAX_DELETION_WAIT: Duration = Duration::from_secs(30);
const DELETION_PAUSE: Duration = Duration::from_millis(250);

/// The master keys that wrap the data keys of the archive.
#[derive(Clone, Debug, Default)]
pub struct MasterKeyCounts {
    /// The number of data keys of each one.
    pub wrapped: BTreeMap<KeyId, u64>,
    /// The number of data keys that the storage refuses to read or to replace, and the first reason.
    pub refused: Option<(u64, Error)>,
}

pub(crate) struct Keyring {
    bucket: Arc<ArchiveBucket>,
    /// `None`: encryption is off.
    masters: Option<Arc<MasterKeys>>,
    /// The keys that were read or written, and when.
    known: Mutex<BTreeMap<KeyName, (Arc<DataKey>, Instant)>>,
    /// The namespaces whose keys were listed.
    listed: Mutex<HashSet<NameHash>>,
    /// Held while a key is read or created, so that many objects do not all do this.
    turn: tokio::sync::Mutex<()>,
}

impl Keyring {
    pub fn new(bucket: Arc<ArchiveBucket>, masters: Option<Arc<MasterKeys>>) -> Self {
        Self { bucket, masters, known: Mutex::default(), listed: Mutex::default(), turn: Default::default() }
    }

    /// Returns the key of an object.
    pub async fn get(&self, name: KeyName) -> Result<Arc<DataKey>> {
        let known = || self.known.lock().get(&name).map(|(key, _)| Arc::clone(key));
        if let Some(key) = known() {
            return Ok(key);
        }
        let _turn = self.turn.lock().await;
        if let Some(key) = known() {
            return Ok(key);
        }
        let key = Arc::new(self.unwrap(self.read(name).await?).await?);
        self.known.lock().insert(name, (Arc::clone(&key), self.bucket.runtime.now()));
        Ok(key)
    }

    async fn list(&self, namespace: NameHash) -> Result<Vec<KeyName>> {
        let folder = format!("{}/keys", Scope { namespace, session: None });
        let listing = self.bucket.list(&folder, Urgency::Background).await?;
        Ok(listing.iter().filter_map(|key| KeyName::parse(&key.path)).collect())
    }

    /// Reads the keys of a namespace, once. Fails if they show that this node lacks the master key of the archive.
    pub async fn read_keys(&self, namespace: NameHash) -> Result<()> {
        if self.listed.lock().contains(&namespace) {
            return Ok(());
        }
        let mut locked = None;
        for name in self.list(namespace).await? {
            locked = locked.or(self.get(name).await.err().filter(|error| error.kind() == ErrorKind::Config));
        }
        // One foreign key does not show that the master key is wrong.
        locked.filter(|_| !self.has_keys()).map_or(Ok(()), Err)?;
        self.listed.lock().insert(namespace);
        Ok(())
    }

    /// Returns the key for new objects of a namespace. `None`: encryption is off.
    pub async fn for_upload(&self, namespace: NameHash) -> Result<Option<Arc<DataKey>>> {
        let Some(masters) = &self.masters else { return Ok(None) };
        let _turn = self.turn.lock().await;
        let of_namespace = KeyName { namespace, id: KeyId([0; 8]) }..=KeyName { namespace, id: KeyId([u8::MAX; 8]) };
        if let Some((_, (key, _))) = self.known.lock().range(of_namespace).next() {
            return Ok(Some(Arc::clone(key)));
        }
        let key = Arc::new(DataKey::generate());
        let name = KeyName { namespace, id: key.id() };
        self.bucket.put(&name.to_string(), vec![masters.wrap(&key).to_bytes()]).await?;
        self.known.lock().insert(name, (Arc::clone(&key), self.bucket.runtime.now()));
        Ok(Some(key))
    }

    /// Returns whether the master keys of this node have unwrapped or wrapped any key.
    pub fn has_keys(&self) -> bool {
        !self.known.lock().is_empty()
    }

    /// Drops the keys for which `is_gone` is true, and returns their namespaces. It also gets the time since which a key is known.
    pub fn forget(&self, is_gone: impl Fn(KeyName, Instant) -> bool) -> Vec<NameHash> {
        let is_gone = |name: &KeyName, (_, since): &mut (_, Instant)| is_gone(*name, *since);
        let gone: Vec<_> = self.known.lock().extract_if(.., is_gone).map(|(name, _)| name.namespace).collect();
        self.listed.lock().retain(|namespace| !gone.contains(namespace));
        gone
    }

    /// Returns the number of stored keys that each master key wraps. With `rewrap`, the current one wraps all that can be unwrapped.
    pub async fn masters_in_use(
        &self,
        rewrap: bool,
        is_deleted: impl Fn(NameHash) -> bool + Sync,
    ) -> Result<MasterKeyCounts> {
        // A key that is being created may be wrapped by the former master key, and is listed only once it is written.
        drop(self.turn.lock().await);
        let (mut names, mut counts) = (Vec::new(), MasterKeyCounts::default());
        let listings = stream::iter(self.bucket.namespaces().await?).map(|namespace| self.list(namespace));
        for listing in listings.buffer_unordered(MAX_KEY_REQUESTS).boxed().collect::<Vec<_>>().await {
            match listing {
                Ok(keys) => names.extend(keys),
                Err(error) if error.kind() == ErrorKind::Unavailable => counts.refused.get_or_insert((0, error)).0 += 1,
                Err(error) => return Err(error),
            }
        }
        let (is_deleted, deadline) = (&is_deleted, &OnceLock::new());
        let master_of = |name: KeyName| async move {
            self.bucket.wait_for_budget().await;
            let mut wrapped = self.read(name).await?;
            if let Some(masters) =
                self.masters.as_ref().filter(|masters| rewrap && masters.current() != wrapped.master())
                && let Ok(key) = self.unwrap(wrapped).await
            {
                // Writing a key that is being deleted could bring it back. The read fails once it is gone.
                while is_deleted(name.namespace) {
                    if self.bucket.runtime.now()
                        >= *deadline.get_or_init(|| self.bucket.runtime.now() + MAX_DELETION_WAIT)
                    {
                        return Ok(wrapped.master());
                    }
                    self.bucket.runtime.sleep(DELETION_PAUSE).await;
                    self.bucket.wait_for_budget().await;
                    self.read(name).await?;
                }
                wrapped = masters.wrap(&key);
                self.bucket.put(&name.to_string(), vec![wrapped.to_bytes()]).await?;
            }
            Ok(wrapped.master())
        };
        let mut masters = stream::iter(names).map(master_of).buffer_unordered(MAX_KEY_REQUESTS).boxed();
        while let Some(master) = masters.next().await {
            let error = match master {
                Ok(master) => {
                    *counts.wrapped.entry(master).or_default() += 1;
                    continue;
                }
                Err(error) => self.bucket.blame(error).await,
            };
            match error.kind() {
                // Nobody can use this key, and `archive fsck` reports its objects.
                ErrorKind::Corrupt => {}
                ErrorKind::Unavailable => counts.refused.get_or_insert((0, error)).0 += 1,
                _ => return Err(error),
            }
        }
        Ok(counts)
    }

    async fn read(&self, name: KeyName) -> Result<WrappedKey> {
        let mut download = self.bucket.get(&name.to_string(), None).await.map_err(|e| match e.kind() {
            ErrorKind::Expired => {
                Error::new(ErrorKind::Corrupt, "the data key of an object was deleted").with("key", name)
            }
            _ => e,
        })?;
        let mut bytes = Vec::new();
        download.read(WRAPPED_KEY_BYTES.min(download.object_bytes as usize), &mut bytes).await?;
        WrappedKey::from_bytes(&bytes).map_err(|e| e.with("key", name))
    }

    async fn unwrap(&self, wrapped: WrappedKey) -> Result<DataKey> {
        let off = || {
            Error::new(ErrorKind::Config, "the archive is encrypted: start this node with its master key (--key-file)")
        };
        let masters = self.masters.clone().ok_or_else(off)?;
        self.bucket.runtime.blocking(move || masters.unwrap(&wrapped)).await?
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use kvkeep_crypto::EncryptionSection;

    use super::*;

    const NAMESPACE: NameHash = NameHash([1; 16]);
    /// A rotation that waits for nothing ends within this time.
    const HEAD_START: std::time::Duration = std::time::Duration::from_millis(300);

    /// Returns a keyring whose master key changes with the next reload.
    fn before_rotation(folder: &std::path::Path) -> (Keyring, Arc<MasterKeys>) {
        let (file, old, new) = (folder.join("masters"), "a".repeat(64), "b".repeat(64));
        std::fs::write(&file, &old).unwrap();
        let source = EncryptionSection { key_command: Some(format!("cat '{}'", file.display())), ..Default::default() };
        let masters = Arc::new(MasterKeys::open(&source).unwrap().unwrap());
        std::fs::write(&file, format!("{new} {old}")).unwrap();
        let bucket = ArchiveBucket::open(folder.to_str().unwrap(), 1000, &folder.join("record")).unwrap();
        (Keyring::new(Arc::new(bucket), Some(Arc::clone(&masters))), masters)
    }

    #[tokio::test]
    async fn one_rotation_covers_a_key_that_an_upload_is_creating() {
        let folder = tempfile::tempdir().unwrap();
        let (keyring, masters) = before_rotation(folder.path());
        let mut creation = pin!(futures_util::future::maybe_done(keyring.for_upload(NAMESPACE)));
        // This wraps the key, and stops before its put.
        let _ = creation.as_mut().now_or_never();
        masters.reload().unwrap();
        let late = tokio::time::sleep(HEAD_START).then(|()| creation);
        tokio::join!(keyring.masters_in_use(true, |_| false), late).0.unwrap();
        assert_eq!(keyring.masters_in_use(false, |_| false).await.unwrap().wrapped, [(masters.current(), 1)].into());
    }

    #[tokio::test]
    async fn one_rotation_outlasts_a_key_that_is_being_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let (keyring, masters) = before_rotation(folder.path());
        let id = keyring.for_upload(NAMESPACE).await.unwrap().unwrap().id();
        masters.reload().unwrap();
        let paths = [KeyName { namespace: NAMESPACE, id }.to_string()];
        let deletion = tokio::time::sleep(HEAD_START).then(|()| keyring.bucket.delete(&paths));
        let counts = tokio::join!(keyring.masters_in_use(true, |_| true), deletion).0.unwrap();
        assert_eq!(counts.wrapped, BTreeMap::new());
        assert!(keyring.list(NAMESPACE).await.unwrap().is_empty());
    }
}
