//! Keeps token ids out of the reach of RDMA.
//!
//! Other hosts can read the whole arena of a node with RDMA, and token ids reveal the text of a conversation. Their
//! slots are therefore [hidden](Reserved::hide): the bytes live in a limited amount of memory beside the arena.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvkeep_core::confidential::holds_token_ids;
use kvkeep_core::{NamespaceId, SlotRef};
use kvkeep_tiers::dram::{Reserved, UNIT_BYTES};
use parking_lot::Mutex;

use super::config::StoreConfig;
use super::namespaces::Views;

/// Hidden slots can take this fraction of the arena's size.
const ARENA_SHARE: u64 = 64;
/// The limit for hidden slots beside a small arena, which suffices for a dozen of the largest appends.
const MIN_LIMIT_BYTES: u64 = 16 << 20;

/// Hides slots, and limits their memory.
pub(super) struct HiddenSlots {
    views: Arc<Views>,
    max_bytes: u64,
    ledger: Arc<Mutex<HiddenLedger>>,
}

#[derive(Default)]
struct HiddenLedger {
    /// The slots in the order of their reservation.
    slots: BTreeMap<u64, SlotRef>,
    next_number: u64,
    next_victim: u64,
    bytes: u64,
}

/// Dropped with the memory of a slot.
struct HiddenCharge {
    ledger: Arc<Mutex<HiddenLedger>>,
    number: u64,
    bytes: u64,
}

impl Drop for HiddenCharge {
    fn drop(&mut self) {
        let mut ledger = self.ledger.lock();
        ledger.slots.remove(&self.number);
        ledger.bytes -= self.bytes;
    }
}

impl HiddenSlots {
    /// `None`: no other host can read the arena.
    pub(super) fn new(config: &StoreConfig, views: &Arc<Views>) -> Option<Self> {
        let max_bytes = (config.dram.bytes.0 / ARENA_SHARE).max(MIN_LIMIT_BYTES);
        config.has_rdma.then(|| Self { views: Arc::clone(views), max_bytes, ledger: Arc::default() })
    }

    /// Whether the slots of a namespace must be hidden. `None`: it is unknown and can get no slot, since clients could not map a
    /// hidden one.
    pub(super) fn covers(&self, namespace: NamespaceId) -> Option<bool> {
        self.views.any(namespace).map(|known| holds_token_ids(&known.name, &known.layout))
    }

    /// Hides a new slot. `false`: others must be freed first.
    pub(super) fn hide(&self, slot: &mut Reserved) -> bool {
        // The alignment takes another unit.
        let bytes = (slot.len().next_multiple_of(UNIT_BYTES) + UNIT_BYTES) as u64;
        let mut ledger = self.ledger.lock();
        if ledger.bytes > 0 && ledger.bytes + bytes > self.max_bytes {
            return false;
        }
        let number = ledger.next_number;
        ledger.next_number += 1;
        ledger.bytes += bytes;
        ledger.slots.insert(number, slot.slot());
        drop(ledger);
        slot.hide(HiddenCharge { ledger: Arc::clone(&self.ledger), number, bytes }).is_ok()
    }

    /// Returns the slots in turn, from the oldest to the newest, so that those which must stay block no others.
    pub(super) fn next_victim(&self) -> Option<SlotRef> {
        let mut ledger = self.ledger.lock();
        let (&number, &slot) = ledger.slots.range(ledger.next_victim..).chain(&ledger.slots).next()?;
        ledger.next_victim = number + 1;
        Some(slot)
    }
}
