//! The paths in the archive. They have hashes instead of names, so that a listing shows no tenant and no session id.
//!
//! ```text
//! v1/NAMESPACE/keys/KEY_ID
//! v1/NAMESPACE/prefixes/OBJECT
//! v1/NAMESPACE/sessions/SESSION/OBJECT         OBJECT = UID-TIME-RANDOM-HEAD_BYTES-BYTES
//! ```

use std::fmt;

use kvkeep_core::layout::Fingerprint;
use kvkeep_core::session::SessionId;
use kvkeep_crypto::{KeyId, hash_of_names};

/// The folder of everything, with the version of this layout.
pub(crate) const ROOT: &str = "v1";

/// The hash of the name of a namespace or a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameHash(pub(crate) [u8; 16]);

impl NameHash {
    /// Takes the place of the session for prefixes.
    pub const PREFIXES: Self = Self([0; 16]);

    /// Returns the hash of a namespace of a tenant, whose layout has this fingerprint.
    pub fn of_namespace(tenant: &str, name: &str, layout: Fingerprint) -> Self {
        Self(hash_of_names(&[tenant.as_bytes(), name.as_bytes(), &layout.0]))
    }

    /// Returns the hash of a session id.
    pub fn of_session(id: &SessionId) -> Self {
        Self(hash_of_names(&[id.as_str().as_bytes()]))
    }

    /// Reads the displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        Some(Self(hex::decode(text).ok()?.try_into().ok()?))
    }
}

impl fmt::Display for NameHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// A folder of the archive. It is displayed as its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope {
    /// The namespace.
    pub namespace: NameHash,
    /// One session, or [`NameHash::PREFIXES`]. `None`: the whole namespace with its keys.
    pub session: Option<NameHash>,
}

impl Scope {
    /// Reads a path.
    pub fn parse(path: &str) -> Option<Self> {
        let (namespace, session) = match path.split('/').collect::<Vec<_>>()[..] {
            [ROOT, namespace] => (namespace, None),
            [ROOT, namespace, "prefixes"] => (namespace, Some(NameHash::PREFIXES)),
            [ROOT, namespace, "sessions", session] => (namespace, Some(NameHash::parse(session)?)),
            _ => return None,
        };
        Some(Self { namespace: NameHash::parse(namespace)?, session })
    }

    /// Returns the smallest folder that includes a path. `None`: the path cannot lead to an object or a key.
    pub(crate) fn around(path: &str) -> Option<Self> {
        let parts: Vec<_> = path.split('/').collect();
        let of_first = |count: usize| Self::parse(&parts.get(..count)?.join("/"));
        let is_shared = matches!(parts[..], [_, _] | [_, _, "sessions"] | [_, _, "keys", ..]);
        of_first(4).or_else(|| of_first(3)).or_else(|| of_first(2).filter(|_| is_shared))
    }

    /// Returns the folder of the whole namespace.
    #[must_use]
    pub fn of_namespace(self) -> Self {
        Self { session: None, ..self }
    }

    /// Returns the id of a copy in the folder of a session.
    pub fn copy(self, uid: u64) -> CopyId {
        CopyId { namespace: self.namespace, session: self.session.unwrap_or_default(), uid }
    }

    /// Returns whether the objects of a copy are in this folder.
    pub fn contains(self, copy: CopyId) -> bool {
        self.namespace == copy.namespace && self.session.is_none_or(|session| session == copy.session)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ROOT}/{}", self.namespace)?;
        match self.session {
            None => Ok(()),
            Some(NameHash::PREFIXES) => f.write_str("/prefixes"),
            Some(session) => write!(f, "/sessions/{session}"),
        }
    }
}

/// Identifies the archived copy of one session. It is displayed as the start of the paths of its objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyId {
    /// The namespace.
    pub namespace: NameHash,
    /// The id of the session, or [`NameHash::PREFIXES`].
    pub session: NameHash,
    /// The number that distinguishes sessions with the same id. 0 for prefixes.
    pub uid: u64,
}

impl CopyId {
    /// Reads the displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        let (folder, uid) = text.rsplit_once('/')?;
        let Scope { namespace, session } = Scope::parse(folder)?;
        Some(Self { namespace, session: session?, uid: u64::from_str_radix(uid, 16).ok()? })
    }

    /// Returns the folder of the objects.
    pub fn scope(self) -> Scope {
        Scope { namespace: self.namespace, session: Some(self.session) }
    }

    /// Returns whether this stands for the prefixes of a namespace.
    pub fn is_prefixes(self) -> bool {
        self.session == NameHash::PREFIXES
    }
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:016x}", self.scope(), self.uid)
    }
}

/// The name of an object. It is displayed as its path. The objects of one copy are ordered by their age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName {
    /// The copy that it belongs to.
    pub copy: CopyId,
    /// Time of its upload, in milliseconds since 1970.
    pub written_ms: u64,
    /// Distinguishes uploads of two nodes at the same time.
    pub(crate) random: u32,
    /// Size of its head, so that one request can read exactly that.
    pub(crate) head_bytes: u32,
    /// Its size, so that a listing shows a torn upload.
    pub bytes: u64,
}

impl ObjectName {
    /// Reads a path.
    pub fn parse(path: &str) -> Option<Self> {
        let [copy, written_ms, random, head_bytes, bytes] = path.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let name = Self {
            copy: CopyId::parse(copy)?,
            written_ms: written_ms.parse().ok()?,
            random: u32::from_str_radix(random, 16).ok()?,
            head_bytes: head_bytes.parse().ok()?,
            bytes: bytes.parse().ok()?,
        };
        (name.to_string() == path).then_some(name)
    }

    /// Returns the lowest name that an object of a copy can have.
    pub(crate) fn first_of(copy: CopyId) -> Self {
        Self { copy, ..Self::default() }
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { copy, written_ms, random, head_bytes, bytes } = self;
        write!(f, "{copy}-{written_ms}-{random:08x}-{head_bytes}-{bytes}")
    }
}

/// The name of a wrapped data key. It is displayed as its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct KeyName {
    pub namespace: NameHash,
    pub id: KeyId,
}

impl KeyName {
    pub fn parse(path: &str) -> Option<Self> {
        let [ROOT, namespace, "keys", id] = path.split('/').collect::<Vec<_>>()[..] else { return None };
        Some(Self { namespace: NameHash::parse(namespace)?, id: KeyId(hex::decode(id).ok()?.try_into().ok()?) })
    }
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ROOT}/{}/keys/{}", self.namespace, self.id)
    }
}
