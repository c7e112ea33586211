//! Identifiers. Each has its own type, so that they cannot be confused.
//!
//! The digest of a block is a 128-bit SipHash-2-4 under the 16 secret bytes in the catalogue. Tenants choose the keys, so with
//! a public hash they could search for collisions with another tenant's keys, or crowd one bucket of a table. Digests are thus
//! comparable only within a cluster. They do not depend on the weights, whose change moves no data.
//!
//! Because full keys are compared, a collision only causes misses. Its probability is about 2^-49 among 2^40 full digests. New
//! namespaces use only 80 bits.

use std::fmt;
use std::hash::Hasher as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128, SipHasher24};

use crate::error::{Error, ErrorKind, Result};

/// Longest key of an engine, in bytes.
pub const MAX_KEY_BYTES: usize = 128;
/// Longest request id, in bytes.
pub const MAX_REQUEST_ID_BYTES: usize = 64;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

/// Shows bytes in hexadecimal.
macro_rules! show_as_hex {
    ($name:ident) => {
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
            }
        }
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}
pub(crate) use show_as_hex;

number!(
    /// A tenant: the unit of isolation for memory, quota and authentication. 0 is the `default` tenant.
    TenantId(u32)
);

impl MemberId {
    /// The first node of a cluster, and a node without a cluster.
    pub const FIRST: Self = Self(1);
}

impl TenantId {
    /// The largest part of a limit that all tenants share which one tenant can use: 3/4, rounded up. The rest remains for the others.
    pub const fn max_share(total: u64) -> u64 {
        total - total / 4
    }
}

number!(
    /// A registered (tenant, layout, name). Numbers are never reused.
    NamespaceId(u32)
);
number!(
    /// Counts how often the weights of a namespace have changed, from 1 on. It belongs to the namespace, not to its layout.
    WeightsVersion(u32)
);
number!(
    /// Keys are compared only within one domain and handle ([`DigestKey::domain`]). Domains share nothing.
    KeyDomain(u64)
);
number!(
    /// Index of a group in its layout.
    GroupId(u16)
);
number!(
    /// A rank of a group: the share of the heads or layers that one worker has (usually a tensor-parallel rank).
    RankId(u16)
);
number!(
    /// A random number that a commit draws and that all copies of this put carry. Never 0.
    Version(u64)
);
number!(
    /// A node of the cluster. A node without a cluster is number 1.
    MemberId(u64)
);
number!(
    /// A lease of this server. The number is too random to be guessed.
    LeaseId(u64)
);

/// The identity of the KV cache that a client reads or writes: a namespace and the version of its weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Handle {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The weights version that the client computes with. If it is not the current one, lookups miss and puts are refused.
    pub weights_version: WeightsVersion,
}

/// An engine's key: 1 to [`MAX_KEY_BYTES`] bytes that are only compared, never interpreted.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(Box<[u8]>);

impl Key {
    /// Checks the length. An empty key is an error, and so is one of more than [`MAX_KEY_BYTES`].
    pub fn new(bytes: &[u8]) -> Result<Self> {
        if bytes.is_empty() || bytes.len() > MAX_KEY_BYTES {
            return Err(
                Error::new(ErrorKind::InvalidArgument, "a key has 1 to 128 bytes").with("key_bytes", bytes.len())
            );
        }
        Ok(Self(bytes.into()))
    }

    /// The bytes from the engine.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

show_as_hex!(Key);

/// 128-bit keyed hash of key domain, namespace, weights version and key. The index, placement and the eviction policy use
/// it. The full key is stored with the data and compared before any byte is served.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Digest([u8; 16]);

impl Digest {
    /// Bytes that a short digest uses. Among 2^28 blocks of a namespace, a new one has the digest of another with a probability of
    /// 2^-52. It is then a miss, because the keys differ.
    pub const SHORT_BYTES: usize = 10;

    /// Takes 16 stored bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// The same digest with zeros after its first [`Self::SHORT_BYTES`]. The directory does not store these zeros for cold blocks.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        self.0[Self::SHORT_BYTES..].fill(0);
        self
    }

    /// The 16 bytes, as files store them.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Returns an error unless there are exactly 16 bytes.
    pub fn from_slice(bytes: &[u8]) -> Result<Self> {
        bytes.try_into().map(Self).map_err(|_| {
            Error::new(ErrorKind::InvalidArgument, "a digest has 16 bytes").with("digest_bytes", bytes.len())
        })
    }

    /// The first 8 bytes, little-endian. They are uniformly distributed, so they can serve as the hash in a table.
    pub fn as_table_hash(&self) -> u64 {
        let mut b = [0; 8];
        b.copy_from_slice(&self.0[..8]);
        u64::from_le_bytes(b)
    }
}

show_as_hex!(Digest);

/// The secret key for the digests of one store (later: of one cluster). Without it, no tenant can construct a key that has
/// the digest of another tenant's block. It is drawn once and stored in the catalogue.
#[derive(Clone, Copy)]
pub struct DigestKey([u8; 16]);

impl DigestKey {
    /// Makes a key from 16 random bytes.
    pub fn from_bytes(secret: [u8; 16]) -> Self {
        Self(secret)
    }

    /// The secret. Store it only in the catalogue.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0
    }

    /// The domain of these fields together.
    pub fn domain<'a>(&self, fields: impl IntoIterator<Item = &'a [u8]>) -> KeyDomain {
        let mut h = SipHasher24::new_with_key(&self.0);
        for field in fields {
            h.write(&(field.len() as u64).to_le_bytes());
            h.write(field);
        }
        KeyDomain(h.finish128().h1)
    }

    /// Prepares the hash of keys under one handle: SipHash-2-4 with 128 bits of output (Aumasson and Bernstein) over domain,
    /// namespace, weights version and key. Only the key differs between the digests of a lookup.
    pub fn hasher(&self, domain: KeyDomain, handle: Handle) -> KeyHasher {
        let mut prefix = [0u8; 16];
        prefix[..8].copy_from_slice(&domain.0.to_le_bytes());
        prefix[8..12].copy_from_slice(&handle.namespace.0.to_le_bytes());
        prefix[12..].copy_from_slice(&handle.weights_version.0.to_le_bytes());
        let mut hasher = SipHasher24::new_with_key(&self.0);
        hasher.write(&prefix);
        KeyHasher(hasher)
    }

    /// The digest of a key.
    pub fn digest(&self, domain: KeyDomain, handle: Handle, key: &[u8]) -> Digest {
        self.hasher(domain, handle).digest(key)
    }
}

/// Computes digests of keys under one handle. See [`DigestKey::hasher`].
pub struct KeyHasher(SipHasher24);

impl KeyHasher {
    /// The digest of a key.
    pub fn digest(&self, key: &[u8]) -> Digest {
        let mut hasher = self.0;
        hasher.write(key);
        Digest(hasher.finish128().as_bytes())
    }
}

impl fmt::Debug for DigestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DigestKey(secret)")
    }
}

/// One part of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PartId {
    /// The block.
    pub digest: Digest,
    /// The group of layers, numbered as in the layout.
    pub group: GroupId,
    /// The rank within the group, for example a tensor-parallel rank.
    pub rank: RankId,
}

/// A random 16-byte id that a client chooses and sends in every hello.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct InstanceId(pub [u8; 16]);

show_as_hex!(InstanceId);

/// A client's id for one inference request: 0 to [`MAX_REQUEST_ID_BYTES`] bytes. Empty if the caller has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(Box<[u8]>);

impl RequestId {
    /// Returns an error for ids of more than [`MAX_REQUEST_ID_BYTES`].
    pub fn new(bytes: &[u8]) -> Result<Self> {
        if bytes.len() > MAX_REQUEST_ID_BYTES {
            return Err(
                Error::new(ErrorKind::InvalidArgument, "a request id has at most 64 bytes").with("bytes", bytes.len())
            );
        }
        Ok(Self(bytes.into()))
    }

    /// The bytes from the client.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Milliseconds on the policy's clock. The clock is monotonic from an arbitrary start, or its time comes from the requests
/// (`--policy-clock=request`). Instants of two hosts are never compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// The time since `earlier`; zero if `earlier` is in the future.
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// The instant `d` earlier, or the start of the clock.
    pub fn before(self, d: Duration) -> Instant {
        Instant(self.0.saturating_sub(u64::try_from(d.as_millis()).unwrap_or(u64::MAX)))
    }

    /// The instant `d` later.
    pub fn after(self, d: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(d.as_millis()).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn h(namespace: u32, weights_version: u32) -> Handle {
        Handle { namespace: NamespaceId(namespace), weights_version: WeightsVersion(weights_version) }
    }

    #[test]
    fn a_key_of_0_or_129_bytes_is_refused() {
        assert!(Key::new(&[]).is_err());
        assert!(Key::new(&[7; 129]).is_err());
        assert_eq!(Key::new(&[7; 128]).unwrap().as_bytes().len(), 128);
    }

    /// Every field that separates two blocks changes the digest; the same fields give the same digest.
    #[test]
    fn the_digest_depends_on_every_field() {
        let k = DigestKey::from_bytes([1; 16]);
        let base = k.digest(KeyDomain(1), h(1, 1), b"key");
        assert_eq!(base, k.digest(KeyDomain(1), h(1, 1), b"key"));
        for other in [
            k.digest(KeyDomain(2), h(1, 1), b"key"),
            k.digest(KeyDomain(1), h(2, 1), b"key"),
            k.digest(KeyDomain(1), h(1, 2), b"key"),
            k.digest(KeyDomain(1), h(1, 1), b"kez"),
            DigestKey::from_bytes([2; 16]).digest(KeyDomain(1), h(1, 1), b"key"),
        ] {
            assert_ne!(base, other);
        }
    }
}
