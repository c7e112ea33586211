//! References to slots, and the purposes of reservations.

use kvkeep_core::SlotRef;

/// The purpose of a reservation. Each has its own reserve of memory, except `Put`, which must leave those of the others
/// free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// A client's put.
    Put,
    /// A part that is read from NVMe.
    Promote,
    /// A replica from another node.
    Replica,
}

impl Purpose {
    pub(super) const COUNT: usize = 3;

    pub(super) const fn index(self) -> usize {
        self as usize
    }
}

/// The location of a slot, unpacked from a [`SlotRef`].
///
/// ```text
/// bits 50..64 file | 32..50 first unit of the slot in the file, never 0 | 0..32 low bits of the generation
/// ```
/// Generations count the reservations of the arena. An old reference could only be wrong if the same slot were reserved exactly
/// 2^32 reservations later. The count starts at a random number, because a process that has mapped a file in an earlier run may still
/// compare a generation of which the file has kept no trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotAt {
    pub(super) file: u16,
    pub(super) unit: u32,
    pub(super) generation: u64,
}

const UNIT_BITS: u32 = 18;
const GENERATION_BITS: u32 = 32;
/// Most files of an arena.
pub(super) const MAX_FILES: usize = 1 << (64 - UNIT_BITS - GENERATION_BITS);
/// Largest generation in the entry of a slot. The next one is 1.
pub(super) const MAX_GENERATION: u64 = (1 << 36) - 1;
const GENERATION_MASK: u64 = (1 << GENERATION_BITS) - 1;

impl SlotAt {
    pub(super) fn pack(self) -> SlotRef {
        let raw = u64::from(self.file) << (UNIT_BITS + GENERATION_BITS)
            | u64::from(self.unit) << GENERATION_BITS
            | self.generation & GENERATION_MASK;
        SlotRef::from_raw(raw).expect("unit 0 has the header of the file")
    }

    pub(super) fn unpack(slot: SlotRef) -> Self {
        let raw = slot.raw();
        Self {
            file: (raw >> (UNIT_BITS + GENERATION_BITS)) as u16,
            unit: (raw >> GENERATION_BITS) as u32 & ((1 << UNIT_BITS) - 1),
            generation: raw & GENERATION_MASK,
        }
    }
}
