//! The blocks of a node: the product's directory in memory, and a disk that stays when the node crashes.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::lock::{Mutex as AsyncMutex, OwnedMutexGuard};
use kvkeep_core::directory::{Directory, DirectoryLimits, Marks, PartDurability, Placed};
use kvkeep_core::layout::{Group, KvLayout, Rule, SizeRule, Topology};
use kvkeep_core::{
    ChunkSums, Digest, Durability, Error, ErrorKind, GroupId, Handle, Instant, Key, Lifetime, MissReason, NamespaceId,
    PartId, PartMeta, PolicyKind, Promise, RankId, RequestInfo, Result, RetainedBy, SlotRef, TenantId, Version,
    WeightsVersion,
};
use kvkeep_raft::MemLog;
use kvkeep_raft::store::{Keyspace, LogStore as _, WriteOp};
use parking_lot::Mutex;

use crate::world::World;

/// The namespace of all blocks.
pub const HANDLE: Handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };

/// Block number `n`.
pub fn digest(n: u64) -> Digest {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&n.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
    bytes[8..].copy_from_slice(&n.to_le_bytes());
    Digest::from_slice(&bytes).expect("a digest has 16 bytes")
}

/// The number of a block.
pub fn number(digest: &Digest) -> u64 {
    digest.as_bytes()[8..].iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte))
}

/// The only part of a block.
pub fn part(digest: Digest) -> PartId {
    PartId { digest, group: GroupId(0), rank: RankId(0) }
}

/// Describes the only part of a cached block.
pub fn cached_part(digest: Digest) -> PartMeta {
    PartMeta {
        id: part(digest),
        tenant: TenantId(0),
        handle: HANDLE,
        key: Key::new(digest.as_bytes()).expect("a key may have 16 bytes"),
        version: Version(1),
        durability: Durability::Cached,
        retained_by: RetainedBy::Caller,
        lifetime: Lifetime::FOREVER,
        index: 0,
        parent: None,
        len: 64,
        sums: ChunkSums::default(),
    }
}

/// The layout of all blocks.
pub fn layout() -> KvLayout {
    KvLayout {
        model: "simulation".into(),
        dtype: "bf16".into(),
        memory_layout: "simulation".into(),
        hash_algorithm: "simulation".into(),
        hash_seed: String::new(),
        tokens_per_block: 1,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
            rule: Rule::All,
            tokens_per_part: 1,
            ranks: 1,
            replicated: false,
            size: SizeRule::UpTo(64),
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

/// The data that a crash does not destroy.
#[derive(Default)]
pub struct Disk {
    /// The raft log.
    pub log: Arc<MemLog>,
    /// It takes no further blocks.
    pub is_full: AtomicBool,
    /// The blocks, and how long they must be kept.
    blocks: Mutex<BTreeMap<Digest, Promise>>,
}

impl Disk {
    /// Whether a block is there, and durable for a session.
    pub fn has_durable(&self, digest: &Digest) -> bool {
        self.blocks.lock().get(digest).is_some_and(|promise| promise.durability == Durability::Durable)
    }

    /// All durable blocks.
    pub fn durable(&self) -> Vec<Digest> {
        let blocks = self.blocks.lock();
        blocks.iter().filter(|(_, p)| p.durability == Durability::Durable).map(|(digest, _)| *digest).collect()
    }

    /// Syncs the disk and copies it, so that a power cut cannot leave the original behind its copy.
    pub fn snapshot(&self) -> Self {
        self.log.sync().expect("the log is in memory");
        let log = MemLog::new();
        for keyspace in [Keyspace::Meta, Keyspace::Log, Keyspace::State] {
            let mut copy = |key: &[u8], value: &[u8]| {
                log.tamper(WriteOp::Put(keyspace, key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            };
            self.log.scan(keyspace, &[], &mut copy).expect("the log is in memory");
        }
        Self { log: Arc::new(log), is_full: AtomicBool::new(false), blocks: Mutex::new(self.blocks.lock().clone()) }
    }

    /// Removes all blocks. The raft log stays.
    pub fn lose_blocks(&self) {
        self.blocks.lock().clear();
    }
}

/// The blocks of a node that runs.
pub struct Blocks {
    world: Arc<World>,
    disk: Arc<Disk>,
    directory: Mutex<Directory>,
    /// As in the product, one task at a time writes a block.
    claims: Mutex<BTreeMap<Digest, Arc<AsyncMutex<()>>>>,
}

fn removed() -> Error {
    Error::new(ErrorKind::Expired, "the part was removed before its durability was raised; put it again")
}

impl Blocks {
    /// Reads the blocks on the disk.
    pub fn open(world: Arc<World>, disk: Arc<Disk>) -> Self {
        let directory = Mutex::new(Directory::new(DirectoryLimits::default(), PolicyKind::Lru));
        let blocks = Self { world, disk, directory, claims: Mutex::default() };
        for (digest, promise) in &*blocks.disk.blocks.lock() {
            blocks.insert(*digest, *promise);
        }
        blocks
    }

    /// Locks the directory.
    pub fn directory(&self) -> parking_lot::MutexGuard<'_, Directory> {
        self.directory.lock()
    }

    fn insert(&self, digest: Digest, promise: Promise) {
        let meta = cached_part(digest).promised(promise);
        let slot = Placed::Upper(SlotRef::from_raw(number(&digest) + 1).expect("not 0"));
        let inserted = self.directory().insert(&meta, &layout(), slot, &RequestInfo::NONE, Instant(1));
        inserted.expect("the part fits the layout");
    }

    /// Stores a block as `cached`, unless it is there. It is lost in a crash.
    pub fn put(&self, digest: Digest) {
        if !self.has(&digest) {
            self.insert(digest, Promise::new(Durability::Cached, RetainedBy::Caller, Lifetime::FOREVER));
        }
    }

    /// Whether the block can be read.
    pub fn has(&self, digest: &Digest) -> bool {
        self.directory().promises().durability(digest).is_some()
    }

    /// Whether the block is durable as long as a session refers to it.
    pub fn keeps(&self, digest: &Digest) -> bool {
        self.directory()
            .promises()
            .durability(digest)
            .is_some_and(|parts| PartDurability::suffice(parts, |part| part.lasts))
    }

    async fn claim(&self, digest: &Digest) -> OwnedMutexGuard<()> {
        let claim = Arc::clone(self.claims.lock().entry(*digest).or_default());
        claim.lock_owned().await
    }

    async fn write(&self) {
        self.world.sleep(self.world.random_ms(0, 8)).await;
    }

    /// Makes a stored block durable.
    pub async fn make_durable(&self, digest: &Digest) -> Result<()> {
        let _claim = self.claim(digest).await;
        let id = part(*digest);
        let promise = self.directory().promises().promised(&id).ok_or_else(removed)?.promise.join(Promise::SESSION);
        if self.disk.is_full.load(Ordering::Relaxed) && !self.disk.has_durable(digest) {
            return Err(Error::new(ErrorKind::Full, "the disk is full"));
        }
        self.write().await;
        self.directory().promises_mut().raise_durability(&id, Version(1), Promise::SESSION).ok_or_else(removed)?;
        self.disk.blocks.lock().insert(*digest, promise);
        self.write().await;
        Ok(())
    }

    /// Finds the blocks that are kept for sessions and have no mark.
    pub fn unnamed(&self, marks: &Marks) -> Vec<Digest> {
        let found = self.directory().promises().unnamed(marks, 0, u32::MAX).unnamed;
        found.into_iter().map(|(digest, ..)| digest).collect()
    }

    /// Ends the promise to sessions, unless the garbage collection has to spare the block now.
    pub async fn release(&self, digest: &Digest) -> bool {
        let _claim = self.claim(digest).await;
        {
            let mut directory = self.directory();
            if directory.view(digest).is_none() || directory.promises().is_spared(digest) {
                return false;
            }
            directory.promises_mut().unkeep(digest);
        }
        self.write().await;
        let left = self.directory().promises().promised(&part(*digest));
        let mut blocks = self.disk.blocks.lock();
        match left {
            Some(left) => drop(blocks.insert(*digest, left.promise)),
            None => drop(blocks.remove(digest)),
        }
        true
    }

    /// Evicts cached blocks, each with this probability.
    pub fn evict(&self, percent: u64) {
        let claims = self.claims.lock();
        let mut directory = self.directory();
        let (blocks, _) = directory.scan(0, u32::MAX);
        for digest in blocks.into_iter().map(|block| block.digest) {
            let is_free = claims.get(&digest).is_none_or(|claim| claim.try_lock().is_some());
            let is_cached = directory
                .promises()
                .promised(&part(digest))
                .is_some_and(|p| p.promise.durability < Durability::Durable);
            if is_free && is_cached && self.world.chance(percent) {
                directory.remove(&digest, MissReason::Evicted);
                self.disk.blocks.lock().remove(&digest);
            }
        }
    }
}
