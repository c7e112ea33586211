//! Ids of conversations, responses and items. Each contains the id of the log that stores it, so that no index is needed.

use std::fmt;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The namespace of a tenant's conversations.
pub const LOG_NAMESPACE: &str = "gateway/conversations";
const LOG_DIGITS: usize = 32;
const OWN_DIGITS: usize = 16;
/// Ends the ids that were made for a database, which KVKeep need not be asked about.
const DATABASE_MARK: u32 = 0xdb01_db01;

/// A digest or a random name in the database.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Key(pub [u8; 16]);

impl Key {
    pub fn random() -> Self {
        Self(rand::random())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<Key> for String {
    fn from(key: Key) -> Self {
        hex::encode(key.0)
    }
}

impl TryFrom<String> for Key {
    type Error = hex::FromHexError;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        hex::FromHex::from_hex(digits).map(Self)
    }
}

/// Names a conversation, or a sequence of responses that continue each other. Its text is the id of its sessions in KVKeep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LogId(u128);

impl LogId {
    pub fn random() -> Self {
        Self(rand::random())
    }

    pub fn for_database() -> Self {
        Self(Self::random().0 << 32 | u128::from(DATABASE_MARK))
    }

    pub fn is_from_database(self) -> bool {
        self.0 as u32 == DATABASE_MARK
    }

    pub fn key(self) -> Key {
        Key(self.0.to_be_bytes())
    }

    pub fn of_key(key: Key) -> Self {
        Self(u128::from_be_bytes(key.0))
    }

    /// Reads the id of a conversation.
    pub fn of_conversation(id: &str) -> Option<Self> {
        Self::from_digits(id.strip_prefix("conv_")?, LOG_DIGITS)
    }

    /// Returns the log of a response or an item.
    pub fn of_member(id: &str) -> Option<Self> {
        Self::from_digits(id.split_once('_')?.1, LOG_DIGITS + OWN_DIGITS)
    }

    /// Returns a new id for a response or an item in this log.
    pub fn new_member(self, prefix: &str) -> String {
        format!("{prefix}_{:032x}{:016x}", self.0, rand::random::<u64>())
    }

    fn from_digits(digits: &str, len: usize) -> Option<Self> {
        let is_valid = digits.len() == len && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        is_valid.then(|| u128::from_str_radix(&digits[..LOG_DIGITS], 16).ok().map(Self))?
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "conv_{:032x}", self.0)
    }
}

/// Returns the id of a response or an item without its prefix.
pub fn member_bytes(id: &str) -> Option<Vec<u8>> {
    LogId::of_member(id)?;
    hex::decode(id.split_once('_')?.1).ok()
}

/// Returns a name for a client's text that no other tenant can produce.
pub fn of_tenant(tenant: &str, text: &str) -> String {
    // The name of a tenant contains no space.
    hex::encode(&digest(&SHA256, format!("{tenant} {text}").as_bytes()).as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_names_its_log_and_has_one_spelling() {
        let log = LogId(0xabc);
        assert_eq!(LogId::of_conversation(&log.to_string()), Some(log));
        assert_eq!(LogId::of_member(&log.new_member("resp")), Some(log));
        for wrong in ["conv_abc", &log.to_string().replace("abc", "ABC"), &log.to_string().replacen("_0", "_+", 1)] {
            assert_eq!(LogId::of_conversation(wrong), None, "{wrong}");
        }
        assert_eq!(LogId::of_member(&format!("resp_{}", "é".repeat(24))), None);
    }
}
