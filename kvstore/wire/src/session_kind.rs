//! [`SessionKind`], and how a durability and attributes express it.
//!
//! A persistent session is a `cached` one with a reserved attribute, so every format that stores sessions preserves the kind, and
//! programs that do not know it see a `cached` session.

use std::collections::BTreeMap;

use kvkeep_core::Durability;
pub use kvkeep_core::session::PERSISTENT_ATTRIBUTE;

/// The feature of a server that has persistent sessions.
pub const PERSISTENT_FEATURE: &str = "persistent_sessions";

/// What a session guarantees for its blocks. Its token ids are always durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SessionKind {
    /// Blocks can be evicted, and a power cut can lose the newest ones.
    Cached,
    /// Blocks survive a power cut, but can be evicted.
    Persistent,
    /// Blocks survive a power cut, and are never evicted.
    Durable,
}

impl SessionKind {
    /// All kinds, the weakest one first.
    pub const ALL: &[Self] = &[Self::Cached, Self::Persistent, Self::Durable];

    /// The kind of a session with these properties.
    pub fn of(durability: Durability, attributes: &BTreeMap<String, String>) -> Self {
        match durability {
            Durability::Durable => Self::Durable,
            _ if attributes.get(PERSISTENT_ATTRIBUTE).is_some_and(|value| value == "true") => Self::Persistent,
            _ => Self::Cached,
        }
    }

    /// Adds this kind to the attributes of a request, and returns the durability for it.
    pub fn request(self, attributes: &mut BTreeMap<String, String>) -> Option<Durability> {
        match self {
            Self::Cached => Some(Durability::Cached),
            Self::Durable => Some(Durability::Durable),
            Self::Persistent => {
                attributes.insert(PERSISTENT_ATTRIBUTE.into(), "true".into());
                // Without a durability, the request also opens a session that is durable already.
                None
            }
        }
    }

    /// The name on command lines, in JSON and in Python.
    pub fn word(self) -> &'static str {
        match self {
            Self::Cached => "cached",
            Self::Persistent => "persistent",
            Self::Durable => "durable",
        }
    }
}
