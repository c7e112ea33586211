//! The keys of a node: which one encrypts a part, and their rotation. `key_destruction` deletes them.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_archive::{Archive, MasterKeyCounts};
use kvkeep_core::{Digest, Error, ErrorKind, Key, NamespaceId, PartMeta, Result};
use kvkeep_crypto::{KeyFolder, MasterKeys};
use kvkeep_store::namespaces::Views;
use kvkeep_store::{BlockStore, files};
use kvkeep_tiers::nvme::PartKeys;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::Registry;
use crate::config::Config;

/// The names of the [`KeyFolder`] and of the [`ExpectedKeys`] in the folder of the NVMe tier.
const KEYS: &str = "keys";
const EXPECTED_KEYS: &str = "expected-keys";
/// The result of a [`KeyPass`] that no call has returned counts for this long.
const RESULT_LIFE: Duration = Duration::from_secs(10);

/// A pass over all data keys, which counts them and can rotate them. It runs in the background, because it can outlast any call.
#[derive(Clone)]
struct KeyPass {
    rotates: bool,
    /// The data keys of the archive, and the time of the end.
    result: watch::Receiver<Option<(Result<MasterKeyCounts>, Instant)>>,
}

/// The keys of a node with encryption.
pub(crate) struct NodeKeys {
    pub masters: Arc<MasterKeys>,
    /// The data keys of the NVMe tier. They are in its folder, so that no backup or mount has only one of both.
    pub folder: Arc<KeyFolder>,
    pub expected: Arc<Mutex<ExpectedKeys>>,
    pass: parking_lot::Mutex<Option<KeyPass>>,
}

/// A file that lists the namespaces with a data key. A read drops a part whose key does not exist, so a start must notice a key file
/// that was lost, and not destroyed.
pub(crate) struct ExpectedKeys {
    path: PathBuf,
    namespaces: BTreeSet<NamespaceId>,
}

impl ExpectedKeys {
    fn read(path: PathBuf) -> Result<Self> {
        let mut this = Self { path, namespaces: BTreeSet::new() };
        let text = match std::fs::read(&this.path) {
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Vec::new(),
            text => text.map_err(|e| this.io_error(&e))?,
        };
        let text = String::from_utf8_lossy(&text);
        this.namespaces = text.lines().filter_map(|line| line.parse().ok().map(NamespaceId)).collect();
        Ok(this)
    }

    /// Writes the file, if the namespaces have changed. Blocks.
    pub fn set(&mut self, namespaces: BTreeSet<NamespaceId>) -> Result<()> {
        if namespaces != self.namespaces {
            let text: String = namespaces.iter().map(|namespace| format!("{}\n", namespace.0)).collect();
            self.write(&text).map_err(|e| self.io_error(&e))?;
            self.namespaces = namespaces;
        }
        Ok(())
    }

    fn write(&self, text: &str) -> io::Result<()> {
        let folder = std::fs::File::open(self.path.with_file_name(""))?;
        // The list changes only where there are keys, or a list. A folder with neither is the mount point of a drive that has vanished.
        let find = |name| rustix::fs::statat(&folder, name, rustix::fs::AtFlags::empty());
        find(KEYS).or_else(|_| find(EXPECTED_KEYS))?;
        files::replace_in(&folder, EXPECTED_KEYS.as_ref(), text.as_bytes())
    }

    fn io_error(&self, cause: &io::Error) -> Error {
        let error = Error::new(ErrorKind::Io, "the list of the data keys cannot be read or written");
        error.with("path", self.path.display()).with("cause", cause)
    }
}

impl NodeKeys {
    /// Reads all keys, and fails if one is missing. `None`: encryption is off. Blocks.
    pub fn open(config: &Config) -> Result<Option<Self>> {
        let masters = MasterKeys::open(&config.encryption)?.map(Arc::new);
        let nvme = config.data_dir.join("nvme");
        let folder = KeyFolder::open(nvme.join(KEYS), masters.clone())?;
        let mut expected = ExpectedKeys::read(nvme.join(EXPECTED_KEYS))?;
        let found = folder.iter().flat_map(KeyFolder::list).map(|(namespace, _)| namespace).collect();
        let missing = Vec::from_iter(expected.namespaces.difference(&found));
        if let Some(first) = missing.first() {
            if !config.nvme.forget_lost_blocks {
                let message = "data keys are missing, so their blocks cannot be read: put the files back. To go on without these \
                               blocks, start once with --forget-lost-blocks";
                let path = nvme.join(KEYS).join(first.0.to_string());
                return Err(Error::new(ErrorKind::Corrupt, message)
                    .with("keys", missing.len())
                    .with("first", path.display()));
            }
            expected.set(found)?;
        }
        let expected = Arc::new(Mutex::new(expected));
        Ok(masters.zip(folder).map(|(masters, folder)| Self {
            masters,
            folder: Arc::new(folder),
            expected,
            pass: Default::default(),
        }))
    }

    /// Returns the keys for the NVMe tier. Token ids get the key of their session, so that they are destroyed with its blocks.
    pub fn for_parts(&self, views: &Arc<Views>, catalogue: &Registry) -> PartKeys {
        let (views, catalogue) = (Arc::clone(views), Arc::clone(&catalogue.shared));
        let is_removed = Arc::new(move |namespace| catalogue.is_removed(namespace));
        let owner = move |meta: &PartMeta| {
            let namespace = meta.handle.namespace;
            owner_of_tokens(&meta.key).filter(|_| views.is_system(namespace)).unwrap_or(namespace)
        };
        PartKeys { folder: Arc::clone(&self.folder), owner: Arc::new(owner), is_removed }
    }

    /// Counts the data keys of the archive. With `rotate`, it first reads the master keys again, and wraps all data keys of this node
    /// and of the archive with the current one.
    ///
    /// # Errors
    /// `Throttled` if the work has not ended by `until`. It continues, and a repeated call waits for it.
    pub async fn count(
        &self,
        blocks: &BlockStore,
        archive: Option<&Arc<Archive>>,
        rotate: bool,
        until: Instant,
    ) -> Result<MasterKeyCounts> {
        loop {
            let KeyPass { rotates, mut result } = self.join_or_begin(blocks, archive, rotate);
            let running = |_| Error::new(ErrorKind::Throttled, "the data keys are still being read; repeat the call");
            let ended = tokio::time::timeout_at(until, result.wait_for(Option::is_some)).await.map_err(running)?;
            let ended = ended.ok().and_then(|ended| ended.clone());
            self.pass.lock().take_if(|pass| pass.result.same_channel(&result));
            if rotates || !rotate {
                return ended.map_or_else(|| Err(stopping()), |(counts, _)| counts);
            }
        }
    }

    fn join_or_begin(&self, blocks: &BlockStore, archive: Option<&Arc<Archive>>, rotates: bool) -> KeyPass {
        let mut pass = self.pass.lock();
        pass.take_if(|pass| pass.result.borrow().as_ref().is_some_and(|(_, at)| at.elapsed() > RESULT_LIFE));
        let begin = || {
            let (masters, folder, archive) = (Arc::clone(&self.masters), Arc::clone(&self.folder), archive.cloned());
            let work = async move {
                if rotates {
                    let rotating = tokio::task::spawn_blocking(move || masters.reload().and_then(|()| folder.rewrap()));
                    rotating.await.map_err(|_| stopping())??;
                }
                let Some(archive) = archive else { return Ok(MasterKeyCounts::default()) };
                archive.masters_in_use(rotates).await
            };
            let ((done, result), stop) = (watch::channel(None), blocks.stopping().clone());
            blocks.spawn(async move {
                done.send_replace(stop.run_until_cancelled(work).await.map(|counts| (counts, Instant::now())));
            });
            KeyPass { rotates, result }
        };
        pass.get_or_insert_with(begin).clone()
    }
}

fn stopping() -> Error {
    Error::new(ErrorKind::Unavailable, "this node is stopping")
}

/// Returns the namespace of the session that a block of token ids belongs to. It is the end of its key, after a number and a digest. `None`: the block was
/// made without encryption.
fn owner_of_tokens(key: &Key) -> Option<NamespaceId> {
    let owner = key.as_bytes().get(size_of::<u64>() + size_of::<Digest>()..)?;
    Some(NamespaceId(u32::from_le_bytes(owner.try_into().ok()?)))
}
