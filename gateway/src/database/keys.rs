//! Encryption of texts, and digests that reveal nothing without the master key.

use axum::http::StatusCode;
use kvkeep_crypto::{DataKey, MasterKeys, Seal, WrappedKey};
use ring::{aead, hmac};

use crate::error::{ApiError, Result};
use crate::ids::Key;
use crate::sql::Sql;
use crate::store::UNREADABLE;

/// The first byte of a stored text.
const PLAIN: u8 = 1;
const ENCRYPTED: u8 = 2;
const SALT_BYTES: usize = 16;

pub struct Keyring {
    secret: hmac::Key,
    data_key: Option<DataKey>,
}

impl Keyring {
    /// If it `may_change` them, creates missing keys, and wraps the data key with the current master key.
    pub fn load(sql: &dyn Sql, masters: Option<&MasterKeys>, may_change: bool) -> Result<Self> {
        let read = sql.all("SELECT secret, data_key FROM secrets", &[], |row| {
            Ok((row.get::<Vec<u8>>(0)?, row.get::<Option<Vec<u8>>>(1)?))
        });
        let stored = read?.pop();
        let mut is_current = stored.is_some();
        if !is_current && !may_change {
            return Err(ApiError::internal("the table secrets is empty: restore the whole database, with its rows"));
        }
        let (secret, wrapped) = stored.unwrap_or_else(|| (seal(None, &rand::random::<[u8; 32]>()), None));
        let data_key = match (wrapped, masters) {
            (Some(wrapped), Some(masters)) => {
                let key = WrappedKey::from_bytes(&wrapped).and_then(|wrapped| {
                    is_current = wrapped.master() == masters.current();
                    masters.unwrap(&wrapped)
                });
                Some(
                    key.map_err(|error| ApiError::internal(format!("--key-file does not open the database: {error}")))?,
                )
            }
            (Some(_), None) => {
                return Err(ApiError::internal("the database is encrypted: pass its master key with --key-file"));
            }
            (None, Some(_)) if may_change => {
                is_current = false;
                Some(DataKey::generate())
            }
            (None, _) => None,
        };
        let secret = unseal(data_key.as_ref(), &secret)?;
        if may_change && !is_current {
            let wrapped = masters.zip(data_key.as_ref()).map(|(masters, key)| masters.wrap(key).to_bytes());
            sql.run("DELETE FROM secrets", &[])?;
            sql.run("INSERT INTO secrets VALUES ($1, $2)", &[&seal(data_key.as_ref(), &secret), &wrapped])?;
        }
        Ok(Self { secret: hmac::Key::new(hmac::HMAC_SHA256, &secret), data_key })
    }

    pub fn seal(&self, text: &[u8]) -> Vec<u8> {
        seal(self.data_key.as_ref(), text)
    }

    /// Ignores padding.
    pub fn unseal(&self, stored: &[u8]) -> Result<Vec<u8>> {
        unseal(self.data_key.as_ref(), stored)
    }

    /// The first field names the purpose.
    pub fn digest(&self, fields: &[&[u8]]) -> Key {
        let tag = self.tag(fields);
        Key(std::array::from_fn(|index| tag.as_ref()[index]))
    }

    /// Encrypts what a tenant's client keeps and brings back.
    pub fn lock(&self, tenant: &str, mut text: Vec<u8>) -> Option<Vec<u8>> {
        let salt: [u8; SALT_BYTES] = rand::random();
        let (key, nonce) = self.single_use_key(tenant, &salt)?;
        key.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut text).ok()?;
        Some([&salt[..], &text].concat())
    }

    pub fn unlock<'a>(&self, tenant: &str, locked: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let (salt, text) = locked.split_at_mut_checked(SALT_BYTES)?;
        let (key, nonce) = self.single_use_key(tenant, salt)?;
        key.open_in_place(nonce, aead::Aad::empty(), text).ok()
    }

    fn single_use_key(&self, tenant: &str, salt: &[u8]) -> Option<(aead::LessSafeKey, aead::Nonce)> {
        let key =
            aead::UnboundKey::new(&aead::AES_256_GCM, self.tag(&[b"lock", tenant.as_bytes(), salt]).as_ref()).ok()?;
        Some((aead::LessSafeKey::new(key), aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])))
    }

    fn tag(&self, fields: &[&[u8]]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.secret);
        for field in fields {
            context.update(&(field.len() as u64).to_le_bytes());
            context.update(field);
        }
        context.sign()
    }
}

fn seal(key: Option<&DataKey>, text: &[u8]) -> Vec<u8> {
    let mut stored =
        [&[if key.is_some() { ENCRYPTED } else { PLAIN }][..], &(text.len() as u64).to_le_bytes(), text].concat();
    let start = stored.len() - text.len();
    let seal = key.map(|key| key.encrypt(&mut stored[start..]).to_bytes());
    stored.extend(seal.iter().flatten());
    stored
}

fn unseal(key: Option<&DataKey>, stored: &[u8]) -> Result<Vec<u8>> {
    let read = || {
        let (kind, rest) = stored.split_first()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (text, rest) = rest.split_at_checked(u64::from_le_bytes(*length) as usize)?;
        let mut text = text.to_vec();
        match *kind {
            PLAIN => Some(text),
            ENCRYPTED => key?.decrypt(&Seal::from_bytes(rest.first_chunk()?), &mut text).ok().map(|()| text),
            _ => None,
        }
    };
    read().ok_or_else(unreadable)
}

pub fn unreadable() -> ApiError {
    let message = "A row of the database is damaged, or was written by a gateway that is newer or has a --key-file.";
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, UNREADABLE, message)
}
