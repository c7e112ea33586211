//! The bytes of the parts of a put.

use bytes::Bytes;
use kvkeep_memory::values::ValueLayout;

use crate::region::MemorySlice;

/// The bytes of a part: [`Bytes`], or a [`MemorySlice`] in a region.
pub trait PutData: Send + Sync {
    /// Returns the number of bytes.
    fn byte_count(&self) -> u64;
    /// Returns the bytes, to send them over a connection.
    fn bytes(&self) -> Bytes;
    /// Returns the memory if the server can read it.
    fn shared_slice(&self) -> Option<&MemorySlice>;
    /// Returns the values that must be finite.
    fn value_layout(&self) -> Option<&ValueLayout> {
        None
    }
}

impl PutData for Bytes {
    fn byte_count(&self) -> u64 {
        self.len() as u64
    }

    fn bytes(&self) -> Bytes {
        self.clone()
    }

    fn shared_slice(&self) -> Option<&MemorySlice> {
        None
    }
}

impl PutData for MemorySlice {
    fn byte_count(&self) -> u64 {
        self.len()
    }

    fn bytes(&self) -> Bytes {
        self.to_bytes()
    }

    fn shared_slice(&self) -> Option<&MemorySlice> {
        Some(self).filter(|place| place.is_shared())
    }

    fn value_layout(&self) -> Option<&ValueLayout> {
        self.values.as_ref()
    }
}

/// A part that must be committed.
pub(crate) struct ReservedPart<'a, D> {
    /// Index of the part in the results of this step.
    pub(crate) outcome: usize,
    pub(crate) reservation_id: u64,
    /// The bytes to write. `None` if only the durability is raised.
    pub(crate) data: Option<&'a D>,
}
