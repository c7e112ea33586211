//! Types and decisions of KVKeep, without I/O.
//!
//! Read in this order: [`ids`] (identifiers, each with its own type) -> [`layout`] (how the KV cache of a model is divided)
//! -> [`types`] (tiers, durabilities, statuses, reasons) -> [`part`] (metadata of a stored part) -> [`checksum`] ->
//! [`error`]. Then the decisions: [`catalogue`] (tenants, namespaces, weights) -> [`directory`] (where each part is,
//! lookups, leases, eviction) -> [`history`] (why a block is missing) -> [`events`] (changes of blocks, for watchers). Then
//! the protocols between processes that share memory: [`cancel_flag`] (a client takes its memory back during a call),
//! [`slot_seqlock`] (a reader checks that a slot was not reused), [`read_pins`] (slots that are pinned for readers).
//! [`clock`] decides by which time data expires.
//! [`access`] has the tokens of clients and their roles. [`size`] parses and prints numbers of bytes. [`versions`] says which
//! versions of a stored format are read, and [`release_0_1`] converts those of the first release.
//!
//! This crate does no I/O, starts no thread and reads no clock: the caller passes the time as [`ids::Instant`]. It does not
//! depend on RocksDB, tonic, tokio or CUDA, directly or indirectly; `tests/server/tests/crate_dependencies.rs` checks this.

pub mod access;
pub mod cancel_flag;
pub mod catalogue;
pub mod checksum;
pub mod clock;
pub mod confidential;
pub mod directory;
pub mod error;
pub mod events;
pub mod forecast;
pub mod history;
pub mod host_memory;
pub mod ids;
pub mod layout;
pub mod part;
pub mod read_pins;
pub mod release_0_1;
pub mod reserved_names;
pub mod session;
pub mod size;
pub mod slot_seqlock;
pub mod types;
pub mod versions;

pub use access::Role;
pub use catalogue::{Catalogue, NamespaceRecord};
pub use checksum::{ChunkSums, SUM_CHUNK_BYTES};
pub use directory::{
    Directory, DirectoryLimits, LeaseInfo, LeaseLimits, LeaseRequest, LookupOutcome, PrefixLookup, TenantQuota,
};
pub use error::{Error, ErrorKind, Result};
pub use ids::{
    Digest, DigestKey, GroupId, Handle, InstanceId, Instant, Key, KeyDomain, LeaseId, MemberId, NamespaceId, PartId,
    RankId, RequestId, TenantId, Version, WeightsVersion,
};
pub use layout::{Group, KvLayout, Rule, SizeRule, Topology};
pub use part::{Lifetime, NvmePlace, PartMeta, Promise, SlotRef};
pub use types::{
    Durability, EventKind, Hint, HistoryEvent, MissReason, PartStatus, PolicyKind, Priority, RequestInfo, RequestKind,
    RetainedBy, Tier,
};
