//! Parts whose bytes follow from their number, and test rigs: a store with a simulated disk and an index in memory, which
//! survive power cuts.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_codec::{Encoding, Lossless};
use kvkeep_core::checksum::ChunkSums;
use kvkeep_core::error::Result;
use kvkeep_core::ids::Version;
use kvkeep_core::ids::{
    DigestKey, GroupId, Handle, Key, KeyDomain, NamespaceId, PartId, RankId, TenantId, WeightsVersion,
};
use kvkeep_core::part::{Lifetime, NvmePlace, PartMeta, Promise};
use kvkeep_core::types::{Durability, RetainedBy};
use kvkeep_tiers::io::sim::Dice;
use kvkeep_tiers::io::{Disk as _, FlushCoordinator, IoBuf, SimDisk};
use kvkeep_tiers::nvme::config::{SyncReason, parse_segment_name};
use kvkeep_tiers::nvme::source::{ExpectedPart, ReadResult};
use kvkeep_tiers::nvme::{
    EntryDecision, IndexEntry, MemIndex, NvmeConfig, NvmeStore, OpenReport, PartCopy, SegmentNo, padded,
};

/// Size of a segment in these tests, in bytes.
pub const SEGMENT_BYTES: u64 = 256 * 1024;

/// The default encoding of a node.
pub const AUTO: Encoding = Encoding::Exact(Lossless::Auto);

/// A part: its metadata and its bytes.
#[derive(Clone)]
pub struct Block {
    pub meta: PartMeta,
    pub bytes: Vec<u8>,
}

/// Part `n` from put `version`, with `len` bytes.
pub fn part(n: u32, version: u64, len: u32, durability: Durability) -> Block {
    let handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };
    let key = n.to_le_bytes();
    let mut dice = Dice::new(version ^ u64::from(n) << 32);
    let mut bytes = vec![0u8; (len as usize).next_multiple_of(8)];
    for chunk in bytes.as_chunks_mut().0 {
        *chunk = dice.next_u64().to_le_bytes();
    }
    bytes.truncate(len as usize);
    let meta = PartMeta {
        id: PartId {
            digest: DigestKey::from_bytes([7; 16]).digest(KeyDomain(0), handle, &key),
            group: GroupId(0),
            rank: RankId(0),
        },
        tenant: TenantId(3),
        handle,
        key: Key::new(&key).unwrap(),
        version: Version(version),
        durability,
        retained_by: RetainedBy::Caller,
        lifetime: Lifetime::FOREVER,
        index: n,
        parent: None,
        len,
        sums: ChunkSums::of(&bytes),
    };
    Block { meta, bytes }
}

/// A promise to a client without an end.
pub fn promise(durability: Durability) -> Promise {
    Promise::new(durability, RetainedBy::Caller, Lifetime::FOREVER)
}

impl Block {
    /// The same part with bytes that compress, as those of a model do.
    pub fn of_bf16(mut self) -> Self {
        for value in self.bytes.as_chunks_mut::<2>().0 {
            value[1] = value[1] & 0x80 | if value[1] % 32 == 0 { value[0] >> 1 } else { 0x3d + value[1] % 3 };
        }
        self.meta.sums = ChunkSums::of(&self.bytes);
        self
    }

    pub fn buffer(&self) -> IoBuf {
        let mut buf = IoBuf::alloc(padded(self.meta.len));
        buf.as_mut_slice()[..self.bytes.len()].copy_from_slice(&self.bytes);
        buf
    }

    pub fn expect(&self) -> ExpectedPart {
        ExpectedPart {
            id: self.meta.id,
            handle: self.meta.handle,
            key: Some(self.meta.key.clone()),
            version: self.meta.version,
            len: self.meta.len,
        }
    }

    pub fn copy_at(&self, place: NvmePlace) -> PartCopy {
        PartCopy { handle: self.meta.handle, id: self.meta.id, place }
    }

    pub async fn put(&self, store: &NvmeStore) -> Result<NvmePlace> {
        store.put(&self.meta, self.buffer(), AUTO, false).await
    }

    /// Reads the part. Panics if the read returns success with other bytes than those that were put.
    pub async fn get(&self, store: &NvmeStore, place: NvmePlace) -> ReadResult {
        let read = store.copy_at(place).read(&self.expect(), IoBuf::alloc(padded(self.meta.len))).await;
        if let ReadResult::Ok { meta, payload } = &read {
            assert_eq!(**meta, self.meta, "metadata of a successful read");
            assert!(payload.as_slice()[..self.bytes.len()] == self.bytes[..], "WRONG BYTES of {:?}", self.meta.id);
        }
        read
    }

    pub async fn must_read(&self, store: &NvmeStore, place: NvmePlace) {
        let read = self.get(store, place).await;
        assert!(matches!(read, ReadResult::Ok { .. }), "block {} is {read:?}", self.meta.index);
    }

    pub fn entry(&self, store: &NvmeStore) -> Option<IndexEntry> {
        store.entry(self.meta.handle, self.meta.id).unwrap()
    }
}

/// A simulated device.
pub struct Rig {
    pub disk: SimDisk,
    pub index: Arc<MemIndex>,
    pub config: NvmeConfig,
}

impl Rig {
    /// A device with space for `segments` segments of [`SEGMENT_BYTES`].
    pub fn new(segments: u64, seed: u64) -> Self {
        let capacity = segments * SEGMENT_BYTES;
        let config = NvmeConfig {
            segment_bytes: SEGMENT_BYTES,
            keep_free_bytes: 0,
            pack_delay: Duration::ZERO,
            clock: Arc::new(|| Duration::ZERO),
            ..NvmeConfig::new(None, capacity)
        };
        Self { disk: SimDisk::new(2 * capacity, seed), index: Arc::new(MemIndex::new()), config }
    }

    /// Leaves one sync out.
    pub fn without(mut self, skip: SyncReason) -> Self {
        self.config.skipped_sync = Some(skip);
        self
    }

    pub fn try_open_with(
        &self,
        visit: &mut dyn FnMut(&IndexEntry) -> EntryDecision,
    ) -> Result<(NvmeStore, OpenReport)> {
        let disk = Arc::new(FlushCoordinator::new(Arc::new(self.disk.clone())));
        NvmeStore::open(self.config.clone(), disk, Arc::clone(&self.index) as _, visit)
    }

    pub fn open(&self) -> NvmeStore {
        self.open_with(&mut |_| EntryDecision::Yes).0
    }

    pub fn open_with(&self, visit: &mut dyn FnMut(&IndexEntry) -> EntryDecision) -> (NvmeStore, OpenReport) {
        let (store, report) = self.try_open_with(visit).unwrap();
        check(&store);
        (store, report)
    }

    /// The file name of the first segment.
    pub fn first_segment(&self) -> String {
        let names = self.disk.list().unwrap().into_iter().map(|(name, _)| name);
        let mut first = names.filter(|name| parse_segment_name(name).is_some_and(|(_, no)| no == SegmentNo(1)));
        first.next().expect("the store has made a segment")
    }

    /// Simulates a power cut: a random part of the data that was not flushed or synced is lost. `store` must be the last
    /// handle.
    pub fn cut(&mut self, store: NvmeStore, seed: u64) {
        let mut dice = Dice::new(seed);
        self.disk = self.disk.cut(dice.next_u64());
        drop(store);
        let at_stake = self.index.unsynced() as u64;
        self.index.cut(dice.below(at_stake + 1) as usize);
    }

    /// Simulates a power cut: the index loses everything that was not synced, and the device a random part of the data that
    /// was not flushed.
    pub fn cut_index_short(&mut self, store: NvmeStore, seed: u64) {
        self.disk = self.disk.cut(seed);
        drop(store);
        self.index.cut(0);
    }

    /// Simulates a crash of the process. The machine continues to run.
    pub fn kill(&mut self, store: NvmeStore, seed: u64) {
        self.disk = self.disk.kill(seed);
        drop(store);
    }
}

/// Waits until the index thread has finished its work after its last reply.
pub async fn settle(store: &NvmeStore) {
    store.free(&[]).await.unwrap();
}

/// Checks that must succeed at any moment without running operations.
pub fn check(store: &NvmeStore) {
    store.check_space().unwrap();
    let u = store.usage();
    assert_eq!(u.free_bytes + u.used_bytes + u.leaving_bytes + u.quarantined_bytes, u.segment_bytes, "{u:?}");
    assert_eq!(u.payload_bytes + u.overhead_bytes, u.used_bytes, "blocks and used space differ: {u:?}");
}
