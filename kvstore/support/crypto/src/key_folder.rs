//! The data keys of a node: one file for each namespace, with its number as the name.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvkeep_core::{Error, ErrorKind, NamespaceId, Result};
use parking_lot::{Mutex, RwLock};

use crate::data_key::{DataKey, KeyId};
use crate::master_keys::{MasterKeys, WRAPPED_KEY_BYTES, WrappedKey};

/// The way out if a data key cannot be unwrapped.
const WITHOUT_KEY: &str =
    "delete this file and start once with --forget-lost-blocks; an archive then repairs its sessions";

/// The keys in a folder. All functions that change them block until the disk has the change.
pub struct KeyFolder {
    folder: PathBuf,
    masters: Arc<MasterKeys>,
    known: RwLock<KnownKeys>,
    /// Held during a change of the files.
    changing: Mutex<()>,
}

#[derive(Default)]
struct KnownKeys {
    /// The data key of each namespace, and the master key that wraps it.
    of_namespace: HashMap<NamespaceId, (Arc<DataKey>, KeyId)>,
    by_id: HashMap<KeyId, Arc<DataKey>>,
}

impl KeyFolder {
    /// Reads all keys. A missing folder has none. `None`: encryption is off.
    ///
    /// # Errors
    /// `Config` if there is a key whose master key is missing; `Corrupt`; `Io`.
    pub fn open(folder: PathBuf, masters: Option<Arc<MasterKeys>>) -> Result<Option<Self>> {
        let files = key_files(&folder).map_err(|e| io_error(&folder, &e))?;
        let Some(masters) = masters else {
            let message = "the data folder is encrypted: set encryption.key_file (--key-file), encryption.key_env or \
                           encryption.key_command as before";
            let error = Error::new(ErrorKind::Config, message).with("path", folder.display());
            return if files.is_empty() { Ok(None) } else { Err(error) };
        };
        let keys = Self { folder, masters, known: RwLock::default(), changing: Mutex::default() };
        for (namespace, path) in files {
            let bytes = fs::read(&path).map_err(|e| io_error(&path, &e))?;
            if bytes == [0; WRAPPED_KEY_BYTES] {
                // A crash has interrupted `destroy`.
                fs::remove_file(&path).map_err(|e| io_error(&path, &e))?;
                continue;
            }
            let read = WrappedKey::from_bytes(&bytes).and_then(|wrapped| Ok((keys.masters.unwrap(&wrapped)?, wrapped)));
            let (key, wrapped) =
                read.map_err(|e| e.with("path", path.display()).with("without_the_key", WITHOUT_KEY))?;
            keys.remember(namespace, &Arc::new(key), wrapped.master());
        }
        Ok(Some(keys))
    }

    /// Creates the folder if it is missing. Only a start does that, because a key would be lost below the mount point of a drive that
    /// has vanished.
    ///
    /// # Errors
    /// `Io`.
    pub fn make_folder(&self) -> Result<()> {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder);
        made.and_then(|()| self.folder.parent().map_or(Ok(()), sync)).map_err(|e| io_error(&self.folder, &e))
    }

    /// Returns the key of a namespace, if it has one.
    pub fn get(&self, namespace: NamespaceId) -> Option<Arc<DataKey>> {
        self.known.read().of_namespace.get(&namespace).map(|(key, _)| Arc::clone(key))
    }

    /// Returns the key with this id, unless it was destroyed.
    pub fn by_id(&self, id: KeyId) -> Option<Arc<DataKey>> {
        self.known.read().by_id.get(&id).cloned()
    }

    /// Returns the namespaces with a key, and the master key that wraps it.
    pub fn list(&self) -> Vec<(NamespaceId, KeyId)> {
        self.known.read().of_namespace.iter().map(|(namespace, (_, master))| (*namespace, *master)).collect()
    }

    /// Returns the key of a namespace. If it has none, this creates one.
    ///
    /// # Errors
    /// `Io`.
    pub fn get_or_create(&self, namespace: NamespaceId) -> Result<Arc<DataKey>> {
        let _changing = self.changing.lock();
        if let Some(key) = self.get(namespace) {
            return Ok(key);
        }
        let key = Arc::new(DataKey::generate());
        self.store(namespace, &key).map(|()| key)
    }

    /// Wraps all keys with the current master key. Returns how many had another one.
    ///
    /// # Errors
    /// `Io`.
    pub fn rewrap(&self) -> Result<u64> {
        let mut count = 0;
        // A key that is being created may be wrapped by the former master key, and is listed only once it is written.
        drop(self.changing.lock());
        for (namespace, _) in self.list().into_iter().filter(|(_, master)| *master != self.masters.current()) {
            let _changing = self.changing.lock();
            if let Some(key) = self.get(namespace) {
                self.store(namespace, &key)?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Overwrites and deletes the key of a namespace, if it has one.
    ///
    /// # Errors
    /// `Io`.
    pub fn destroy(&self, namespace: NamespaceId) -> Result<()> {
        let _changing = self.changing.lock();
        let Some(key) = self.get(namespace) else { return Ok(()) };
        let path = self.path(namespace);
        let deleted = erase(&path.with_extension("new")).and_then(|()| erase(&path)).and_then(|()| sync(&self.folder));
        deleted.map_err(|e| io_error(&path, &e))?;
        let mut known = self.known.write();
        known.of_namespace.remove(&namespace);
        known.by_id.remove(&key.id());
        Ok(())
    }

    fn path(&self, namespace: NamespaceId) -> PathBuf {
        self.folder.join(namespace.0.to_string())
    }

    /// Writes a key. It is used only afterwards, so that no part outlives its key in a power cut.
    fn store(&self, namespace: NamespaceId, key: &Arc<DataKey>) -> Result<()> {
        let (path, wrapped) = (self.path(namespace), self.masters.wrap(key));
        let write = || {
            let new = path.with_extension("new");
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            file.write_all(&wrapped.to_bytes())?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            sync(&self.folder)
        };
        write().map_err(|e| io_error(&path, &e))?;
        self.remember(namespace, key, wrapped.master());
        Ok(())
    }

    fn remember(&self, namespace: NamespaceId, key: &Arc<DataKey>, master: KeyId) {
        let mut known = self.known.write();
        known.of_namespace.insert(namespace, (Arc::clone(key), master));
        known.by_id.insert(key.id(), Arc::clone(key));
    }
}

fn key_files(folder: &Path) -> io::Result<Vec<(NamespaceId, PathBuf)>> {
    let entries = match fs::read_dir(folder) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let key_file = |entry: fs::DirEntry| Some((NamespaceId(entry.file_name().to_str()?.parse().ok()?), entry.path()));
    Ok(entries.into_iter().filter_map(key_file).collect())
}

fn erase(path: &Path) -> io::Result<()> {
    let mut file = match File::options().write(true).open(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    file.write_all(&[0; WRAPPED_KEY_BYTES])?;
    file.sync_all()?;
    fs::remove_file(path)
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

fn io_error(path: &Path, cause: &io::Error) -> Error {
    Error::new(ErrorKind::Io, "a data key cannot be read or written").with("path", path.display()).with("cause", cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::master_keys::tests::masters;

    #[test]
    fn one_rotation_covers_a_key_that_is_being_created() {
        let (data, new) = (tempfile::tempdir().unwrap(), Arc::new(masters("ba")));
        let keys = KeyFolder::open(data.path().join("keys"), Some(Arc::clone(&new))).unwrap().unwrap();
        keys.make_folder().unwrap();
        std::thread::scope(|threads| {
            // These are the steps of `get_or_create` on a slow disk.
            let _changing = keys.changing.lock();
            threads.spawn(|| keys.rewrap().unwrap());
            std::thread::sleep(std::time::Duration::from_millis(200));
            keys.remember(NamespaceId(1), &Arc::new(DataKey::generate()), new.ids()[1]);
        });
        assert_eq!(keys.list(), [(NamespaceId(1), new.current())]);
    }

    #[test]
    fn keys_survive_a_restart_and_a_rotation_until_they_are_destroyed() {
        let data = tempfile::tempdir().unwrap();
        let open = |digits| KeyFolder::open(data.path().join("keys"), Some(Arc::new(masters(digits))));
        let (kept, removed) = (NamespaceId(1), NamespaceId(2));
        let keys = open("a").unwrap().unwrap();
        keys.make_folder().unwrap();
        let ids = [kept, removed].map(|namespace| keys.get_or_create(namespace).unwrap().id());
        assert_ne!(ids[0], ids[1]);
        assert!(open("b").is_err() && KeyFolder::open(data.path().join("keys"), None).is_err());
        assert_eq!(open("ba").unwrap().unwrap().rewrap(), Ok(2));
        assert!(open("a").is_err());
        open("b").unwrap().unwrap().destroy(removed).unwrap();
        let keys = open("b").unwrap().unwrap();
        assert_eq!(keys.get_or_create(kept).unwrap().id(), ids[0]);
        assert!(keys.get(removed).is_none() && keys.by_id(ids[1]).is_none());
    }
}
