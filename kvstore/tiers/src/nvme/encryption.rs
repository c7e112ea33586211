//! Encrypted records. The whole [record](super::record) is one message, after this header:
//!
//! | at | size | field                                  |
//! |----|------|----------------------------------------|
//! |  0 |    4 | crc32 of the rest of this header       |
//! |  4 |    1 | format version, 3                      |
//! |  5 |    4 | bytes of the record, little-endian     |
//! |  9 |   40 | seal: id of the data key, salt and tag |

use std::sync::Arc;

use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::ids::NamespaceId;
use kvkeep_core::part::PartMeta;
use kvkeep_crypto::{DataKey, KeyFolder, Seal};

use super::header::HeaderError;

/// Size of the header.
pub(super) const SEAL_HEADER_BYTES: usize = SEAL_AT + Seal::BYTES;
const SEAL_AT: usize = 9;
/// A record that is not encrypted has 2 at this place.
const VERSION: u8 = 3;

/// The keys that encrypt the parts of a device.
#[derive(Clone)]
pub struct PartKeys {
    /// The key of each namespace.
    pub folder: Arc<KeyFolder>,
    /// Returns the namespace whose key encrypts a part.
    pub owner: Arc<dyn Fn(&PartMeta) -> NamespaceId + Send + Sync>,
    /// Returns whether a namespace was removed.
    pub is_removed: Arc<dyn Fn(NamespaceId) -> bool + Send + Sync>,
}

impl PartKeys {
    /// Returns the key for a new part. The first part of a namespace waits until its key is on the disk.
    pub(super) async fn of(&self, meta: &PartMeta) -> Result<Arc<DataKey>> {
        let (folder, owner) = (Arc::clone(&self.folder), (self.owner)(meta));
        if let Some(key) = folder.get(owner) {
            return Ok(key);
        }
        // Parts can outlive their namespace in DRAM. A new key would make them readable on the disk again.
        if (self.is_removed)(owner) {
            let error =
                Error::new(ErrorKind::UnknownNamespace, "the namespace was removed, and its data key destroyed");
            return Err(error.with("namespace_id", owner));
        }
        let stopped = |_| Error::new(ErrorKind::Unavailable, "the runtime stopped while a data key was written");
        tokio::task::spawn_blocking(move || folder.get_or_create(owner)).await.map_err(stopped)?
    }
}

/// Encrypts the record after the first [`SEAL_HEADER_BYTES`] of `stored`, and writes the header there.
pub(super) fn encrypt(key: &DataKey, stored: &mut [u8]) {
    let (header, record) = stored.split_at_mut(SEAL_HEADER_BYTES);
    header[4] = VERSION;
    header[5..SEAL_AT].copy_from_slice(&(record.len() as u32).to_le_bytes());
    header[SEAL_AT..].copy_from_slice(&key.encrypt(record).to_bytes());
    let crc = crc32fast::hash(&header[4..]);
    header[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Whether stored bytes claim to be an encrypted record.
pub(super) fn is_encrypted(stored: &[u8]) -> bool {
    stored.get(4) == Some(&VERSION)
}

/// Returns the seal and the length of the encrypted record at the start of `stored`.
pub(super) fn read_header(stored: &[u8]) -> Result<(Seal, usize), HeaderError> {
    let read = || {
        let (crc, header) = stored.get(..SEAL_HEADER_BYTES)?.split_first_chunk()?;
        let (len, seal) = header[1..].split_first_chunk()?;
        let is_right = *crc == crc32fast::hash(header).to_le_bytes();
        is_right.then_some((Seal::from_bytes(seal.first_chunk()?), u32::from_le_bytes(*len) as usize))
    };
    read().ok_or(HeaderError::Checksum)
}
