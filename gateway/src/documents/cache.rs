//! Remembers what recent PDFs contained, because many clients resend their whole history in every turn.
//!
//! An entry is encrypted with a key that is derived from its file and is not kept. Once the file has been deleted or erased, by
//! whichever gateway or command, the entry is therefore unreadable to anyone who does not bring the file again.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use ring::{aead, hmac};

use super::reading::Reading;

const MAX_BYTES: usize = 64 << 20;
const MAX_ENTRIES: usize = 4096;

pub type Id = [u8; 32];

/// Proves that a tenant has a file.
pub struct Ticket {
    pub id: Id,
    tenant: String,
    key: aead::LessSafeKey,
}

struct Entry {
    id: Id,
    tenant: String,
    nonce: [u8; aead::NONCE_LEN],
    sealed: Vec<u8>,
    is_refusal: bool,
}

pub struct TextCache {
    secret: hmac::Key,
    /// The least recently used one comes first.
    entries: Mutex<VecDeque<Arc<Entry>>>,
}

impl TextCache {
    pub fn new() -> Self {
        Self { secret: hmac::Key::new(hmac::HMAC_SHA512, &rand::random::<[u8; 32]>()), entries: Mutex::default() }
    }

    pub async fn ticket(&self, tenant: &str, file: &[u8]) -> Ticket {
        let mut digest = hmac::Context::with_key(&self.secret);
        digest.update(&tenant.len().to_le_bytes());
        digest.update(tenant.as_bytes());
        for part in file.chunks(1 << 20) {
            digest.update(part);
            tokio::task::yield_now().await;
        }
        let digest = digest.sign();
        let (halves, _) = digest.as_ref().as_chunks();
        let id: Id = halves[0];
        let key = aead::UnboundKey::new(&aead::AES_256_GCM, &halves[1]).expect("the key is 32 bytes long");
        Ticket { id, tenant: tenant.to_owned(), key: aead::LessSafeKey::new(key) }
    }

    pub fn get(&self, ticket: &Ticket) -> Option<Reading> {
        let mut entries = self.entries.lock();
        let index = entries.iter().rposition(|entry| entry.id == ticket.id)?;
        let entry = entries.remove(index)?;
        entries.push_back(Arc::clone(&entry));
        drop(entries);
        let mut bytes = entry.sealed.clone();
        let nonce = aead::Nonce::assume_unique_for_key(entry.nonce);
        let length = ticket.key.open_in_place(nonce, aead::Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        String::from_utf8(bytes).ok().map(if entry.is_refusal { Err } else { Ok })
    }

    pub fn insert(&self, ticket: Ticket, reading: &Reading) {
        let Ticket { id, tenant, key } = ticket;
        let (Ok(text) | Err(text)) = reading;
        let mut sealed = Vec::with_capacity(text.len() + aead::MAX_TAG_LEN);
        sealed.extend_from_slice(text.as_bytes());
        let nonce = rand::random();
        if key
            .seal_in_place_append_tag(aead::Nonce::assume_unique_for_key(nonce), aead::Aad::empty(), &mut sealed)
            .is_err()
        {
            return;
        }
        let mut entries = self.entries.lock();
        entries.push_back(Arc::new(Entry { id, tenant, nonce, sealed, is_refusal: reading.is_err() }));
        while let Some(index) = victim(&entries) {
            entries.remove(index);
        }
    }

    pub fn forget(&self, tenant: &str) {
        self.entries.lock().retain(|entry| entry.tenant != tenant);
    }
}

/// If the cache is too full, returns the oldest entry of the tenant that occupies most of it.
fn victim(entries: &VecDeque<Arc<Entry>>) -> Option<usize> {
    let mut shares = HashMap::<&str, usize>::new();
    for entry in entries {
        *shares.entry(&entry.tenant).or_default() += entry.sealed.len().max(MAX_BYTES / MAX_ENTRIES);
    }
    let is_full = shares.values().sum::<usize>() > MAX_BYTES;
    let (tenant, _) = shares.into_iter().max_by_key(|share| share.1).filter(|_| is_full)?;
    entries.iter().position(|entry| entry.tenant == tenant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tenants_neither_share_nor_displace_each_others_texts() {
        let cache = TextCache::new();
        let text = Ok("Pay Alice".to_owned());
        cache.insert(cache.ticket("small", b"file").await, &text);
        assert!(!cache.entries.lock()[0].sealed.starts_with(b"Pay Alice"));
        assert!(cache.get(&cache.ticket("large", b"file").await).is_none());
        for file in 0..4 {
            cache.insert(cache.ticket("large", &[file]).await, &Ok("x".repeat(MAX_BYTES / 4)));
            assert!(cache.get(&cache.ticket("large", &[0]).await).is_some());
        }
        assert!(cache.get(&cache.ticket("large", &[1]).await).is_none());
        cache.forget("large");
        assert_eq!(cache.entries.lock().len(), 1);
        assert_eq!(cache.get(&cache.ticket("small", b"file").await), Some(text));
    }
}
