//! Encrypts and decrypts messages in place.
//!
//! Each message has its own AES key: HMAC-SHA-256 of 16 random bytes under the data key. With random nonces instead, one key would be
//! safe for only 2^32 messages, and a device has more parts in its life.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};

/// Bytes of a key.
pub(crate) const KEY_BYTES: usize = 32;

/// Identifies a key. It is no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The values that are stored beside an encrypted message, to decrypt and verify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The key that has encrypted the message.
    pub key: KeyId,
    salt: [u8; 16],
    tag: [u8; 16],
}

impl Seal {
    /// Size of the stored form: key id, salt and tag.
    pub const BYTES: usize = 40;

    /// Returns the stored form.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.key.0);
        bytes[8..24].copy_from_slice(&self.salt);
        bytes[24..].copy_from_slice(&self.tag);
        bytes
    }

    /// Reads the stored form.
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        Self { key: KeyId(first(bytes)), salt: first(&bytes[8..]), tag: first(&bytes[24..]) }
    }
}

/// A message was changed, or belongs to another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKeyOrDamaged;

/// A secret key. It is never printed.
pub struct DataKey {
    id: KeyId,
    secret: [u8; KEY_BYTES],
    derivation: hmac::Key,
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.id)
    }
}

impl DataKey {
    /// Creates a random key.
    pub fn generate() -> Self {
        Self::from_secret(random())
    }

    pub(crate) fn from_secret(secret: [u8; KEY_BYTES]) -> Self {
        let derivation = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        // The text is shorter than a salt, so the id is not a part of the key of any message.
        Self { id: KeyId(first(hmac::sign(&derivation, b"key id").as_ref())), secret, derivation }
    }

    pub(crate) fn secret(&self) -> [u8; KEY_BYTES] {
        self.secret
    }

    /// Returns the id.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Encrypts a message of less than 64 GiB.
    pub fn encrypt(&self, message: &mut [u8]) -> Seal {
        let salt = random();
        let (key, nonce) = self.message_key(&salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), message).expect("the message is under 64 GiB");
        Seal { key: self.id, salt, tag: first(tag.as_ref()) }
    }

    /// Decrypts a message.
    ///
    /// # Errors
    /// If the message or the seal is not exactly the result of [`Self::encrypt`] with this key. `message` is useless then.
    pub fn decrypt(&self, seal: &Seal, message: &mut [u8]) -> Result<(), WrongKeyOrDamaged> {
        let (key, nonce) = self.message_key(&seal.salt);
        let opened = key.open_in_place_separate_tag(nonce, Aad::empty(), seal.tag.into(), message, 0..);
        if opened.is_ok() && seal.key == self.id { Ok(()) } else { Err(WrongKeyOrDamaged) }
    }

    fn message_key(&self, salt: &[u8; 16]) -> (LessSafeKey, Nonce) {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&self.derivation, salt).as_ref());
        // The nonce can be constant, because this key encrypts only one message.
        (LessSafeKey::new(key.expect("SHA-256 has the size of an AES-256 key")), Nonce::assume_unique_for_key([0; 12]))
    }
}

/// Returns a hash of some names, for a path that must not show them. It is the same in every cluster.
pub fn hash_of_names(names: &[&[u8]]) -> [u8; 16] {
    let mut hash = digest::Context::new(&digest::SHA256);
    for name in names {
        hash.update(&(name.len() as u64).to_le_bytes());
        hash.update(name);
    }
    first(hash.finish().as_ref())
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("Linux has random numbers");
    bytes
}

fn first<const N: usize>(bytes: &[u8]) -> [u8; N] {
    *bytes.first_chunk().expect("the callers pass enough bytes")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_an_unchanged_message_is_decrypted_and_only_by_its_key(
            plain in prop::collection::vec(any::<u8>(), 0..300), at in any::<prop::sample::Index>(), bit in 0u32..8,
        ) {
            let (key, mut message) = (DataKey::generate(), plain.clone());
            let stored = [&key.encrypt(&mut message).to_bytes()[..], &message].concat();
            let decrypt = |key: &DataKey, mut stored: Vec<u8>| {
                let (seal, message) = stored.split_first_chunk_mut().unwrap();
                key.decrypt(&Seal::from_bytes(seal), message).map(|()| message.to_vec())
            };
            prop_assert_eq!(decrypt(&key, stored.clone()), Ok(plain));
            prop_assert!(decrypt(&DataKey::generate(), stored.clone()).is_err());
            let (at, mut damaged) = (at.index(stored.len()), stored);
            damaged[at] ^= 1u8 << bit;
            prop_assert!(decrypt(&key, damaged).is_err());
        }
    }

    #[test]
    fn equal_messages_are_encrypted_to_different_bytes() {
        let (key, mut one, mut other) = (DataKey::generate(), [7; 32], [7; 32]);
        assert_ne!(key.encrypt(&mut one), key.encrypt(&mut other));
        assert!(one != other && one != [7; 32]);
    }

    /// The values are from the Python package `cryptography`, by the description in docs/reference/formats.md.
    #[test]
    fn a_message_of_another_implementation_is_decrypted() {
        let mut stored = hex::decode(
            "cabf582082db256e000102030405060708090a0b0c0d0e0ff2c111f229d400a0b6b28e0011385d64447e3ef391847070",
        )
        .unwrap();
        let (seal, message) = stored.split_first_chunk_mut().unwrap();
        DataKey::from_secret([1; KEY_BYTES]).decrypt(&Seal::from_bytes(seal), message).unwrap();
        assert_eq!(message, b"KV cache");
    }
}
