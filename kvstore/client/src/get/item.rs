//! Items and results of a get.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::ids::{GroupId, RankId, Version};
use kvkeep_core::{MissReason, PartStatus, Tier};
use kvkeep_proto::v1;

use crate::convert;
use crate::error::{Error, Result};

/// One part or a range of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetItem {
    /// Key of the block.
    pub key: Bytes,
    /// Number of the KV-cache group in the layout.
    pub group: GroupId,
    /// Rank in the group, for example a tensor-parallel rank.
    pub rank: RankId,
    /// Offset of the first byte in the part.
    pub offset: u64,
    /// Number of bytes, or 0 for all up to the end of the part.
    pub length: u64,
    /// Required version, for further ranges of a part that was read before. `None` accepts any version.
    pub version: Option<Version>,
}

impl GetItem {
    /// Returns the item for the complete part of group 0, rank 0.
    pub fn of(key: Bytes) -> Self {
        Self::part(key, GroupId(0), RankId(0))
    }

    /// Returns the item for a complete part.
    pub fn part(key: Bytes, group: GroupId, rank: RankId) -> Self {
        Self { key, group, rank, offset: 0, length: 0, version: None }
    }

    pub(crate) fn to_proto(&self) -> v1::GetItem {
        v1::GetItem {
            key: self.key.clone(),
            group: u32::from(self.group.0),
            rank: u32::from(self.rank.0),
            offset: self.offset,
            length: self.length,
            version: convert::version_to_proto(self.version),
            digest: Bytes::new(),
        }
    }
}

/// Result of one item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// Whether the item is a hit.
    pub status: PartStatus,
    /// Reason of a miss.
    pub reason: Option<MissReason>,
    /// Time after which to try again, if the server named one.
    pub retry_after: Option<Duration>,
    /// The bytes of a hit, if the caller provided no memory for them. They may share memory with other parts. Copy
    /// small parts that you keep for long.
    pub data: Bytes,
    /// Number of bytes in `data` or in the memory of the caller. After a miss, the content of that memory is undefined.
    pub len: usize,
    /// Size of the complete part, in bytes.
    pub part_bytes: u64,
    /// Version of the put that stored the bytes.
    pub version: Option<Version>,
    /// Tier from which the part was read.
    pub tier: Option<Tier>,
    /// Whether the client verified all checksums of the part. `false` for a range: the client then verified only the 64
    /// KiB chunks within the range, and the server verified the others.
    pub sums_ok: bool,
    /// Whether the server may still write to the memory of this item, because the call ended while it was copying. See
    /// [`crate::region`]. Never set for a hit.
    pub in_doubt: bool,
}

impl GetResult {
    /// Whether the item is a hit.
    pub fn is_hit(&self) -> bool {
        self.status == PartStatus::Hit
    }

    /// Returns a miss with this reason.
    pub fn miss(reason: MissReason) -> Self {
        Self {
            status: PartStatus::Miss,
            reason: Some(reason),
            retry_after: None,
            data: Bytes::new(),
            len: 0,
            part_bytes: 0,
            version: None,
            tier: None,
            sums_ok: false,
            in_doubt: false,
        }
    }

    /// Returns the result of a whole part that the client has copied from a tier.
    pub(crate) fn hit(tier: Tier, bytes: u64, version: Version) -> Self {
        Self {
            status: PartStatus::Hit,
            reason: None,
            len: bytes as usize,
            part_bytes: bytes,
            version: Some(version),
            tier: Some(tier),
            ..Self::miss(MissReason::Incomplete)
        }
    }

    /// Reads the result of an item whose bytes the server wrote to a region.
    pub(crate) fn from_proto(reply: &v1::GetReply, item: &GetItem) -> Result<Self> {
        // An unknown status of a newer server is a miss.
        let status = convert::status_from_proto(reply.status).unwrap_or(PartStatus::Miss);
        let version = convert::version_from_proto(reply.version);
        let is_hit = status == PartStatus::Hit;
        if is_hit && (version.is_none() || reply.part_bytes == 0) {
            return Err(Error::protocol("a hit has no version or no size"));
        }
        let len = if item.length == 0 { reply.part_bytes.saturating_sub(item.offset) } else { item.length };
        Ok(Self {
            status,
            reason: convert::reason_opt_from_proto(reply.reason),
            retry_after: convert::millis_from_proto(reply.retry_after_ms),
            len: if is_hit { len as usize } else { 0 },
            part_bytes: reply.part_bytes,
            version: version.filter(|_| is_hit),
            tier: convert::tier_opt_from_proto(reply.tier),
            ..Self::miss(MissReason::Incomplete)
        })
    }
}
