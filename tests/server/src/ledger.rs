//! A record of all blocks that a client has tried to store, with which the crash tests verify the server.
//!
//! An acknowledged block must be stored with its durability until the client asks for its removal. After that, and if a put
//! got no reply, the block may be stored or not. Every stored block must have the bytes that follow from its key.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvkeep_client::{Call, GetItem, Namespace};
use kvkeep_core::{Durability, MissReason};

use crate::payload;

/// State of a block as the client knows it from the replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The block may be stored or not: its put or removal got no reply, or it was removed.
    Unknown,
    /// The block was acknowledged with this durability.
    Acknowledged(Durability),
}

/// All blocks that a client has tried to store. Each block has only one client that writes it.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    blocks: BTreeMap<Bytes, Fate>,
}

/// Result of reading all blocks of a ledger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// Blocks that were read.
    pub blocks: u64,
    /// Blocks that were acknowledged as `durable`.
    pub durable: u64,
    /// Blocks that were found with the right bytes.
    pub found: u64,
    /// Bytes that were compared.
    pub bytes_verified: u64,
    /// Blocks that were acknowledged as `durable` and are missing. This must be 0.
    pub durable_lost: u64,
    /// Blocks that have wrong bytes. This must be 0.
    pub wrong: u64,
    /// Blocks that were acknowledged as `cached` and are missing. This is allowed.
    pub cache_lost: u64,
}

impl std::ops::AddAssign for Account {
    fn add_assign(&mut self, o: Self) {
        self.blocks += o.blocks;
        self.durable += o.durable;
        self.found += o.found;
        self.bytes_verified += o.bytes_verified;
        self.durable_lost += o.durable_lost;
        self.wrong += o.wrong;
        self.cache_lost += o.cache_lost;
    }
}

/// Returns the size of a block, 1 to 48 KiB. It follows from the key, and odd sizes occur.
pub fn part_bytes(key: &[u8]) -> usize {
    let drawn = key.iter().fold(7, |h, b| payload::mix(h ^ u64::from(*b)));
    1024 + (drawn % (47 * 1024)) as usize
}

/// The largest size that [`part_bytes`] returns.
pub const MAX_PART_BYTES: u64 = 48 * 1024;

/// Number of lost blocks that are printed with their keys.
const MAX_SHOWN: u64 = 3;

/// Returns the bytes of the block with this key.
pub fn block(key: &[u8]) -> Bytes {
    payload::block(key, part_bytes(key))
}

impl Ledger {
    /// Records the new state of a block.
    pub fn note(&mut self, key: &Bytes, fate: Fate) {
        self.blocks.insert(key.clone(), fate);
    }

    /// Returns the state of a block. `None`: the client has never tried to store it.
    pub fn fate(&self, key: &Bytes) -> Option<Fate> {
        self.blocks.get(key).copied()
    }

    /// Returns all keys that the client has tried to store, in order.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.blocks.keys()
    }

    /// Returns the number of these keys.
    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Returns true if the client has not tried to store any block.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Marks all blocks as "may be stored or not". Used after an event for which the server promises nothing.
    pub fn forget_promises(&mut self) {
        self.blocks.values_mut().for_each(|fate| *fate = Fate::Unknown);
    }

    /// Reads all blocks and compares all bytes. Records missing blocks as such.
    ///
    /// # Panics
    /// If a call fails.
    pub async fn check(&mut self, namespace: &Namespace) -> Account {
        let mut account = Account::default();
        let all: Vec<_> = self.blocks.iter().map(|(key, fate)| (key.clone(), *fate)).collect();
        for some in all.chunks(256) {
            let items: Vec<_> = some.iter().map(|(key, _)| GetItem::of(key.clone())).collect();
            let got = namespace.get(&items, None, &Call::default()).await.expect("a healthy node answers a get");
            for ((key, fate), part) in some.iter().zip(got) {
                assert_ne!(part.reason, Some(MissReason::Late), "a healthy node answers in time");
                let durable = *fate == Fate::Acknowledged(Durability::Durable);
                account.blocks += 1;
                account.durable += u64::from(durable);
                if !part.is_hit() {
                    account.durable_lost += u64::from(durable);
                    account.cache_lost += u64::from(!durable && *fate != Fate::Unknown);
                    if durable && account.durable_lost <= MAX_SHOWN {
                        println!("lost: durable block {} ({:?}, {:?})", hex(key), part.status, part.reason);
                    }
                    self.note(key, Fate::Unknown);
                } else if part.data == block(key) {
                    account.found += 1;
                    account.bytes_verified += part.data.len() as u64;
                } else {
                    println!("wrong: block {} has {} bytes that do not follow from its key", hex(key), part.data.len());
                    account.wrong += 1;
                }
            }
        }
        account
    }
}

/// Formats a key as logs and `explain` do.
pub fn hex(key: &[u8]) -> String {
    key.iter().map(|b| format!("{b:02x}")).collect()
}
