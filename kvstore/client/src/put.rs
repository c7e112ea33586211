//! `put` stores blocks in three steps: reserve, write and commit. The server answers the reserve before any bytes are
//! sent. The bytes then go straight from the buffers of the caller to the socket, and their checksums are computed on
//! the way. A short put is a single call: to send bytes that the server already has costs less than a round trip.

mod data;

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_core::ids::{GroupId, RankId, Version};
use kvkeep_core::{Durability, Tier};
use kvkeep_memory::values;
use kvkeep_proto::v1;

pub use self::data::PutData;
pub(crate) use self::data::ReservedPart;
use crate::call::Call;
use crate::convert::Retention;
use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::region::MemorySlice;
use crate::value_layouts::ValueLayouts;

/// Blocks to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put<D = Bytes> {
    /// Key of the block before the first one. `None` if the prefix starts here.
    pub parent: Option<Bytes>,
    /// Index of the first block in its prefix.
    pub first_block: u32,
    /// The blocks in the order of the prefix, unless `unordered` is set.
    pub blocks: Vec<PutBlock<D>>,
    /// Durability at which the put is acknowledged. `None` is `cached`.
    pub durability: Option<Durability>,
    /// Behaviour if a tier is full.
    pub retention: Retention,
    /// The blocks are no prefix. The eviction policy handles each one separately.
    pub unordered: bool,
    /// Time to live, or `None` for no limit.
    pub ttl: Option<Duration>,
    /// Priority for the eviction policy. Blocks with higher values stay longer.
    pub priority: i32,
}

impl<D> Default for Put<D> {
    fn default() -> Self {
        Self {
            parent: None,
            first_block: 0,
            blocks: Vec::new(),
            durability: None,
            retention: Retention::default(),
            unordered: false,
            ttl: None,
            priority: 0,
        }
    }
}

impl<D> Put<D> {
    /// Returns the parts of all blocks in their order.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &PutPart<D>> {
        self.blocks.iter().flat_map(|block| &block.parts)
    }

    /// Returns the key of the block before the one with this index in the list.
    pub(crate) fn parent_of(&self, index: usize) -> Option<Bytes> {
        match index {
            0 => self.parent.clone(),
            _ if self.unordered => None,
            index => Some(self.blocks[index - 1].key.clone()),
        }
    }
}

impl Put<MemorySlice> {
    /// Returns a put of some of the blocks, which reads their parts from `places`.
    pub(crate) fn blocks_from(&self, blocks: Range<usize>, places: Vec<MemorySlice>) -> Self {
        let mut places = places.into_iter();
        let moved = |(part, place): (&PutPart<MemorySlice>, MemorySlice)| PutPart {
            data: place.with_values(part.data.values.clone()),
            ..*part
        };
        let staged = |block: &PutBlock<MemorySlice>| PutBlock {
            key: block.key.clone(),
            parts: block.parts.iter().zip(&mut places).map(moved).collect(),
            token_ids: block.token_ids.clone(),
        };
        Self {
            parent: self.parent_of(blocks.start),
            first_block: self.first_block.saturating_add(blocks.start as u32),
            blocks: self.blocks[blocks].iter().map(staged).collect(),
            ..*self
        }
    }
}

/// One block with the parts that this caller has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutBlock<D = Bytes> {
    /// Key of the block.
    pub key: Bytes,
    /// Parts of the block.
    pub parts: Vec<PutPart<D>>,
    /// Token ids of the block, for watchers of events. Can be empty.
    pub token_ids: Vec<u32>,
}

/// One part and its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutPart<D = Bytes> {
    /// Number of the KV-cache group in the layout.
    pub group: GroupId,
    /// Rank in the group, for example a tensor-parallel rank.
    pub rank: RankId,
    /// The bytes. They are sent without a copy.
    pub data: D,
}

impl<D> Default for PutBlock<D> {
    fn default() -> Self {
        Self { key: Bytes::new(), parts: Vec::new(), token_ids: Vec::new() }
    }
}

impl<D: PutData> PutBlock<D> {
    /// Returns a block with one part, for group 0 and rank 0.
    pub fn of(key: Bytes, data: D) -> Self {
        Self { key, parts: vec![PutPart { group: GroupId(0), rank: RankId(0), data }], token_ids: Vec::new() }
    }

    /// Returns the bytes of all parts.
    pub(crate) fn byte_count(&self) -> u64 {
        self.parts.iter().map(|part| part.data.byte_count()).sum()
    }

    pub(crate) fn to_proto<'a>(&'a self, layouts: &mut ValueLayouts<'a>) -> v1::PutBlock {
        v1::PutBlock {
            key: self.key.clone(),
            parts: self
                .parts
                .iter()
                .map(|p| v1::PutPart {
                    group: u32::from(p.group.0),
                    rank: u32::from(p.rank.0),
                    length: p.data.byte_count(),
                    value_layout: layouts.add(p.data.value_layout()),
                })
                .collect(),
            token_ids: self.token_ids.clone(),
        }
    }
}

/// Result of one part of a put.
#[derive(Clone, Debug)]
pub enum PartOutcome {
    /// The bytes are stored and acknowledged.
    Stored {
        /// Version of the stored bytes.
        version: Version,
        /// Durability that the part has now.
        durability: Durability,
    },
    /// The part was stored before. Its old bytes are kept.
    AlreadyPresent {
        /// Tier of the part, if it is known.
        tier: Option<Tier>,
        /// Durability of the part.
        durability: Durability,
        /// Version of the part.
        version: Option<Version>,
    },
    /// Another client is writing the part.
    InProgressElsewhere {
        /// Time after which to check again.
        retry_after: Duration,
    },
    /// The part is not stored.
    Refused(Error),
}

impl PartOutcome {
    /// Whether the store has the part at the requested durability.
    pub fn is_kept(&self) -> bool {
        matches!(self, Self::Stored { .. } | Self::AlreadyPresent { .. })
    }

    /// Whether the part was refused because it contains NaN or infinity, see [`MemorySlice::with_values`].
    pub fn is_not_finite(&self) -> bool {
        matches!(self, Self::Refused(error) if error.context().any(|(name, _)| name == values::NOT_FINITE_FIELD))
    }
}

impl Namespace {
    /// Stores blocks. Returns one result per part, in the order of blocks and their parts.
    ///
    /// An error means that this call stored nothing. If it stored some parts, the others are [`PartOutcome::Refused`].
    /// If the server is unreachable, all parts are refused, or the call fails if [`crate::OnUnreachable::Errors`] is
    /// configured.
    pub async fn put(&self, put: &Put, call: &Call) -> Result<Vec<PartOutcome>> {
        self.put_bytes(put, call).await
    }

    fn put_bytes<'a>(&'a self, put: &'a Put, call: &'a Call) -> BoxFuture<'a, Result<Vec<PartOutcome>>> {
        Box::pin(self.put_in_steps(put, call))
    }
}
