//! Access tokens and their roles. A server knows only the hash of each token. Tokens are long and random, so they cannot be
//! guessed from their hash, and a slow hash as for passwords is not needed.

use std::fmt;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::ids::show_as_hex;
use crate::types::codes;

/// Number of hexadecimal digits of a hash that are the id of a token.
const ID_DIGITS: usize = 8;

codes!(
    /// The rights of a token.
    Role {
        /// Read the metrics of the server, and nothing else.
        Metrics => "metrics",
        /// Find and load blocks and sessions.
        Read => "read",
        /// Also store and remove blocks, sessions and namespaces.
        Write => "write",
        /// Also use the calls for operators, and read the metrics.
        Admin => "admin",
    }
);

impl Role {
    /// Whether a client with this role can make a call that needs the role `needed`.
    pub const fn includes(self, needed: Self) -> bool {
        match self {
            Self::Admin => true,
            Self::Write => matches!(needed, Self::Write | Self::Read),
            Self::Read => matches!(needed, Self::Read),
            Self::Metrics => matches!(needed, Self::Metrics),
        }
    }

    /// Returns the role with this name.
    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|role| role.word() == word)
    }
}

/// The SHA-256 of a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash([u8; 32]);

impl TokenHash {
    /// Returns the hash of a token.
    pub fn of(token: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, token).as_ref());
        Self(bytes)
    }

    /// The bytes of the hash.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The first 8 digits, which name the token in logs and commands.
    pub fn id(&self) -> String {
        let mut digits = self.to_string();
        digits.truncate(ID_DIGITS);
        digits
    }

    /// Reads 64 hexadecimal digits.
    pub fn from_hex(digits: &str) -> Option<Self> {
        let mut bytes = [0; 32];
        if digits.len() != 2 * bytes.len() || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        for (byte, at) in bytes.iter_mut().zip((0..).step_by(2)) {
            *byte = u8::from_str_radix(&digits[at..at + 2], 16).ok()?;
        }
        Some(Self(bytes))
    }
}

show_as_hex!(TokenHash);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_includes_what_the_one_below_it_can_do() {
        use Role::{Admin, Metrics, Read, Write};
        let included =
            |role: Role| Role::ALL.iter().copied().filter(|needed| role.includes(*needed)).collect::<Vec<_>>();
        assert_eq!(included(Metrics), [Metrics]);
        assert_eq!(included(Read), [Read]);
        assert_eq!(included(Write), [Read, Write]);
        assert_eq!(included(Admin), [Metrics, Read, Write, Admin]);
    }
}
