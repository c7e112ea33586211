//! Encryption at rest.
//!
//! ```text
//! master key ── wraps ──> data key ── derives, with a random salt ──> key of one message ── AES-256-GCM ──> a part
//! of the operator         of one namespace
//! ```
//! Read in this order: `data_key` (encrypts) -> `master_keys` (wraps data keys) -> `key_folder` (the data keys of a node).
//! `docs/operation/encryption.md` says what is protected. The crate `ring` implements all algorithms.

mod data_key;
mod key_folder;
mod master_keys;

pub use data_key::{DataKey, KeyId, Seal, WrongKeyOrDamaged, hash_of_names};
pub use key_folder::KeyFolder;
pub use master_keys::{EncryptionSection, MasterKeys, WRAPPED_KEY_BYTES, WrappedKey};
