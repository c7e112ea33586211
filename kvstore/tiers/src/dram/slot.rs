//! A slot while it is in use: [`Reserved`] while it is written, [`Pinned`] while it is read.

use std::any::Any;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kvkeep_core::ids::TenantId;
use kvkeep_core::{ChunkSums, Error, ErrorKind, PartMeta, Result, SlotRef};

use super::memory::{ReadableUnits, UNIT_BYTES, WritableUnits};
use super::shared::ArenaShared;
use super::slot_ref::{Purpose, SlotAt};
use crate::io::buf::IoBuf;

/// The data of a slot in use. When the last reference to its memory ends, dropping this returns the slot to the allocator.
pub(super) struct SlotEnd {
    pub(super) shared: Weak<ArenaShared>,
    pub(super) pinned_bytes: Arc<AtomicU64>,
    pub(super) at: SlotAt,
    pub(super) tenant: TenantId,
    pub(super) purpose: Purpose,
    /// Bytes of the part.
    pub(super) len: u32,
    pub(super) slot_bytes: u64,
    /// The nonce of the file, which cannot change while the slot is in use.
    pub(super) nonce: u64,
    pub(super) pins: AtomicU32,
}

impl SlotEnd {
    fn file_and_offset(&self) -> (u64, u64) {
        (self.nonce, u64::from(self.at.unit) * UNIT_BYTES as u64)
    }
}

impl Drop for SlotEnd {
    fn drop(&mut self) {
        // If the arena was dropped before, there is no allocator, and the mapping ends by itself.
        if let Some(shared) = self.shared.upgrade() {
            shared.release(self);
        }
    }
}

/// A slot that one caller writes. Dropping it frees the slot as soon as no [`IoBuf`] of it is left.
pub struct Reserved {
    memory: WritableUnits<SlotEnd>,
}

impl Reserved {
    pub(super) fn new(memory: WritableUnits<SlotEnd>) -> Self {
        Self { memory }
    }

    fn still_lent() -> Error {
        Error::new(
            ErrorKind::Conflict,
            "an I/O buffer of this slot is still in use; wait until the engine returns it, then drop it",
        )
    }

    /// Number of bytes that were requested.
    pub fn len(&self) -> usize {
        self.memory.end().len as usize
    }

    /// Always `false`: a slot has at least one byte.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The nonce of its file, and the offset of the payload there.
    pub fn file_and_offset(&self) -> (u64, u64) {
        self.memory.end().file_and_offset()
    }

    /// The reference that the slot will have once it is published.
    pub fn slot(&self) -> SlotRef {
        self.memory.end().at.pack()
    }

    /// Keeps the bytes and checksums that the slot will get out of its file, in memory that is freed together with `guard`. Such a
    /// part can be neither mapped nor lent, and does not survive a restart. `Conflict` while an [`IoBuf`] of it exists.
    pub fn hide(&mut self, guard: impl Any + Send + Sync) -> Result<()> {
        self.memory.hide(guard).ok_or_else(Self::still_lent)
    }

    /// Whether its bytes are [outside of its file](Self::hide).
    pub fn is_hidden(&self) -> bool {
        self.memory.is_hidden()
    }

    /// The tenant for which it was reserved.
    pub fn tenant(&self) -> TenantId {
        self.memory.end().tenant
    }

    /// The bytes of the slot. The part that was not written yet has data of an older part of the same tenant. `Conflict`
    /// while an [`IoBuf`] of it exists.
    pub fn bytes(&self) -> Result<&[u8]> {
        self.memory.bytes().map(|b| &b[..self.len()]).ok_or_else(Self::still_lent)
    }

    /// The bytes of the slot, for writing. `Conflict` while an [`IoBuf`] of it exists.
    pub fn bytes_mut(&mut self) -> Result<&mut [u8]> {
        let len = self.len();
        self.memory.bytes_mut().map(|b| &mut b[..len]).ok_or_else(Self::still_lent)
    }

    /// The whole slot, padded to 4 KiB, as a buffer that an engine reads into or writes from. It keeps the slot reserved
    /// even after this value was dropped. While the buffer exists, the bytes of this value cannot be accessed.
    pub fn io_buf(&mut self) -> IoBuf {
        self.memory.io_buf()
    }

    /// Makes the slot readable with this metadata. `meta.sums` must be right, because they are not verified here. After an
    /// error, the slot is freed.
    ///
    /// # Errors
    /// `InvalidArgument` if `meta` does not fit the slot (length, tenant, number of checksums); `Conflict` while an
    /// [`IoBuf`] exists; `Unavailable` if the arena was dropped.
    pub fn publish(mut self, meta: &PartMeta) -> Result<SlotRef> {
        let len = self.len();
        let end = self.memory.end();
        if meta.len as usize != len
            || meta.tenant != end.tenant
            || meta.sums.as_slice().len() != ChunkSums::count_for(len)
        {
            return Err(Error::new(ErrorKind::InvalidArgument, "the metadata of the part does not fit its slot")
                .with("slot_bytes", len)
                .with("part_bytes", meta.len)
                .with("slot_tenant", end.tenant)
                .with("block_tenant", meta.tenant)
                .with("sums", meta.sums.as_slice().len()));
        }
        let shared =
            end.shared.upgrade().ok_or_else(|| Error::new(ErrorKind::Unavailable, "the arena has been closed"))?;
        // The padding is written to disk with the payload, so it must not have data of an older part.
        self.memory.bytes_mut().ok_or_else(Self::still_lent)?[len..].fill(0);
        let memory = self.memory.finish().map_err(|_| Self::still_lent())?;
        shared.publish(memory, meta)
    }
}

impl fmt::Debug for Reserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reserved").field("at", &self.memory.end().at).field("len", &self.len()).finish()
    }
}

/// The location of a slot, for a process that has mapped its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappedSite {
    /// Nonce of the file.
    pub file: u64,
    /// Offset of the payload in the file, in bytes.
    pub offset: u64,
    /// Offset of the slot's entry in the file, in bytes.
    pub entry: u64,
    /// The generation in the entry, as long as the slot belongs to this part.
    pub generation: u64,
}

/// A readable slot. Its bytes do not change while this value, a clone, or any `Bytes` or [`IoBuf`] made from it exists, even
/// if the slot was freed meanwhile.
pub struct Pinned {
    memory: ReadableUnits<SlotEnd>,
}

impl Pinned {
    pub(super) fn new(memory: ReadableUnits<SlotEnd>) -> Self {
        let end = memory.end();
        if end.pins.fetch_add(1, Ordering::Relaxed) == 0 {
            end.pinned_bytes.fetch_add(end.slot_bytes, Ordering::Relaxed);
        }
        Self { memory }
    }

    /// The nonce of its file, and the offset of the payload there.
    pub fn file_and_offset(&self) -> (u64, u64) {
        self.memory.end().file_and_offset()
    }

    /// Whether its bytes are [outside of its file](Reserved::hide).
    pub fn is_hidden(&self) -> bool {
        self.memory.hidden_sums().is_some()
    }

    /// The reference of the slot.
    pub fn slot(&self) -> SlotRef {
        self.memory.end().at.pack()
    }

    /// The metadata of the part, read from the entry of the slot.
    ///
    /// # Errors
    /// `Corrupt` if the checksum of the entry is wrong; `Unavailable` if the arena was dropped.
    pub fn meta(&self) -> Result<PartMeta> {
        let end = self.memory.end();
        let shared =
            end.shared.upgrade().ok_or_else(|| Error::new(ErrorKind::Unavailable, "the arena has been closed"))?;
        let mut meta = shared.meta(end).ok_or_else(|| {
            Error::new(ErrorKind::Corrupt, "the entry of the slot is damaged").with("slot", end.at.pack().raw())
        })?;
        if let Some(sums) = self.memory.hidden_sums().and_then(|sums| sums.get()) {
            meta.sums = sums.clone();
        }
        Ok(meta)
    }

    /// The whole slot, padded with zeros to 4 KiB, as the source of a write.
    pub fn io_buf(&self) -> IoBuf {
        self.memory.io_buf()
    }

    /// Size of the padded slot in bytes.
    pub fn padded_len(&self) -> usize {
        (self.len()).next_multiple_of(UNIT_BYTES)
    }

    /// The part as `Bytes`, without a copy. It keeps the slot pinned.
    pub fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }

    /// A range of the part as `Bytes`, without a copy. It keeps the slot pinned. `None` if the range is outside of the part.
    pub fn range(&self, range: Range<usize>) -> Option<Bytes> {
        self.get(range.clone())?;
        Some(self.clone().into_bytes().slice(range))
    }
}

impl Clone for Pinned {
    fn clone(&self) -> Self {
        Self::new(self.memory.clone())
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let end = self.memory.end();
        if end.pins.fetch_sub(1, Ordering::Relaxed) == 1 {
            end.pinned_bytes.fetch_sub(end.slot_bytes, Ordering::Relaxed);
        }
    }
}

impl Deref for Pinned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory.bytes()[..self.memory.end().len as usize]
    }
}

impl AsRef<[u8]> for Pinned {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Pinned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pinned").field("at", &self.memory.end().at).field("len", &self.len()).finish()
    }
}
