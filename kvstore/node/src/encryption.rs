//! The keys of a node: which one encrypts a part, and their rotation. `key_destruction` deletes them.

use std::sync::Arc;

use kvkeep_core::{Digest, Error, ErrorKind, Key, NamespaceId, PartMeta, Result};
use kvkeep_crypto::{KeyFolder, MasterKeys};
use kvkeep_store::namespaces::Views;
use kvkeep_tiers::nvme::PartKeys;

use crate::config::Config;

/// The keys of a node with encryption.
pub(crate) struct NodeKeys {
    pub masters: Arc<MasterKeys>,
    /// The data keys of the NVMe tier. They are in its folder, so that no backup or mount has only one of both.
    pub folder: Arc<KeyFolder>,
}

impl NodeKeys {
    /// Reads all keys. `None`: encryption is off. Blocks.
    pub fn open(config: &Config) -> Result<Option<Self>> {
        let masters = MasterKeys::open(&config.encryption)?.map(Arc::new);
        let folder = KeyFolder::open(config.data_dir.join("nvme").join("keys"), masters.clone())?;
        Ok(masters.zip(folder).map(|(masters, folder)| Self { masters, folder: Arc::new(folder) }))
    }

    /// Returns the keys for the NVMe tier. Token ids get the key of their session, so that they are destroyed with its blocks.
    pub fn for_parts(&self, views: &Arc<Views>) -> PartKeys {
        let views = Arc::clone(views);
        let owner = move |meta: &PartMeta| {
            let namespace = meta.handle.namespace;
            owner_of_tokens(&meta.key).filter(|_| views.is_system(namespace)).unwrap_or(namespace)
        };
        PartKeys { folder: Arc::clone(&self.folder), owner: Arc::new(owner) }
    }

    /// Reads the master keys again, and wraps the data keys of this node with the current one.
    pub async fn rotate(&self) -> Result<()> {
        let (masters, folder) = (Arc::clone(&self.masters), Arc::clone(&self.folder));
        let rotating = tokio::task::spawn_blocking(move || masters.reload().and_then(|()| folder.rewrap()));
        rotating.await.map_err(|_| Error::new(ErrorKind::Unavailable, "this node is stopping"))?.map(|_| ())
    }
}

/// Returns the namespace of the session that a block of token ids belongs to. It is the end of its key, after a number and a digest. `None`: the block was
/// made without encryption.
fn owner_of_tokens(key: &Key) -> Option<NamespaceId> {
    let owner = key.as_bytes().get(size_of::<u64>() + size_of::<Digest>()..)?;
    Some(NamespaceId(u32::from_le_bytes(owner.try_into().ok()?)))
}
