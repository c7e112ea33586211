//! Slots that are pinned for clients that read them in place.
//!
//! ```text
//! pin, while the lease exists ──> pinned for (instance, lease), charged to the instance
//!     release of the lease ───────────────────────────────────────────────────> unpinned
//!     the lease expires: nothing changes. The directory can drop the slots as any others, but their memory is not
//!         reused (quarantined) ── release, or ↓
//!     end of the instance ──> orphaned ── release by an instance that came back, or ↓
//!                                └── every process that could read them has ended ──> unpinned
//! ```
//! Two rules for callers:
//! - Call [`ReadPins::pin`] only while the lease is certain to exist, and end a lease before you release its pins. Then no
//!   pin can be added after the release that would have ended it. The same holds for the end of an instance: end its leases
//!   first.
//! - Drop what a call returns outside of the lock: dropping the last pin of a slot takes other locks.
//!
//! An instance can end while its process lives, for example if its connections were closed for a while. It can then come
//! back under the same id with files that it mapped before. So the processes of an instance are recorded as long as they
//! live: each is in a reader, or in an orphan from which the next reader with that id copies it.
//!
//! `tests/shuttle` tests this together with slots that are reused.
//!
//! A lease would not suffice, because it can expire while its client is suspended, and a later check of the generation cannot
//! undo a DMA transfer. A client that never releases occupies up to `limits.max_mapped_bytes`, and its parts stay in DRAM,
//! since dropping them would free nothing. Mapped lookups receive the files read-only, and none in another pid namespace, where
//! the server cannot watch the process with a pidfd.

use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use crate::ids::{InstanceId, LeaseId};

/// A pin of one slot. The memory of the slot is not reused while this value exists.
pub trait ReadPin {
    /// Identifies the use of a slot: two pins with the same value refer to the same bytes.
    type Slot: Copy + Eq + Hash + Debug;
    /// The pinned slot.
    fn slot(&self) -> Self::Slot;
    /// Bytes that are charged for the pin.
    fn bytes(&self) -> u64;
}

/// A process that received files with slots.
pub trait ReaderProcess {
    /// Whether the process has ended and can read nothing any more. Once true, it stays true.
    fn has_ended(&self) -> bool;
}

/// Result of [`ReadPins::pin`]: the pins that were not kept.
#[derive(Debug)]
#[must_use = "dropped outside of the lock"]
pub struct PinOutcome<H> {
    /// Duplicate pins of slots that the lease pins already, and all pins from the first one that exceeds the limit.
    pub not_needed: Vec<H>,
    /// The limit was exceeded.
    pub too_much: bool,
}

/// The pins of one instance. Dropping the value unpins the slots.
#[derive(Debug)]
pub struct InstancePins<H: ReadPin, P> {
    leases: HashMap<LeaseId, Vec<H>>,
    /// Slots pinned by all leases, and their bytes below.
    slots: u64,
    bytes: u64,
    processes: Vec<Arc<P>>,
}

impl<H: ReadPin, P> Default for InstancePins<H, P> {
    fn default() -> Self {
        Self { leases: HashMap::new(), slots: 0, bytes: 0, processes: Vec::new() }
    }
}

impl<H: ReadPin, P: ReaderProcess> InstancePins<H, P> {
    fn release(&mut self, lease: LeaseId) -> Vec<H> {
        let released = self.leases.remove(&lease).unwrap_or_default();
        self.slots -= released.len() as u64;
        self.bytes -= released.iter().map(ReadPin::bytes).sum::<u64>();
        released
    }

    fn nobody_reads(&self) -> bool {
        self.processes.iter().all(|p| p.has_ended())
    }
}

/// All pins for mapped reads.
#[derive(Debug)]
pub struct ReadPins<H: ReadPin, P> {
    readers: HashMap<InstanceId, InstancePins<H, P>>,
    /// Pins of instances that have ended, while one of their processes lives.
    orphans: Vec<(InstanceId, InstancePins<H, P>)>,
    /// Bytes of all pins.
    bytes: u64,
}

/// Usage, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadPinsUsage {
    /// Slots pinned for living instances.
    pub slots: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Bytes pinned for processes whose instance has ended.
    pub orphaned_bytes: u64,
}

impl<H: ReadPin, P> Default for ReadPins<H, P> {
    fn default() -> Self {
        Self { readers: HashMap::new(), orphans: Vec::new(), bytes: 0 }
    }
}

impl<H: ReadPin, P: ReaderProcess> ReadPins<H, P> {
    /// The reader of an instance. A new one takes over the living processes of earlier readers with the same id.
    fn reader(&mut self, instance: InstanceId) -> &mut InstancePins<H, P> {
        let orphans = &self.orphans;
        self.readers.entry(instance).or_insert_with(|| {
            let before = orphans.iter().filter(|(of, _)| *of == instance).flat_map(|(_, reader)| &reader.processes);
            let mut processes: Vec<Arc<P>> = Vec::new();
            for process in before.filter(|p| !p.has_ended()) {
                if !processes.iter().any(|known| Arc::ptr_eq(known, process)) {
                    processes.push(Arc::clone(process));
                }
            }
            InstancePins { processes, ..InstancePins::default() }
        })
    }

    /// Pins slots under a lease, which must exist during the call. Slots that the lease pins already are not charged again,
    /// so a lookup can be repeated. A slot that occurs twice in one call is charged twice.
    pub fn pin(&mut self, instance: InstanceId, lease: LeaseId, wished: Vec<H>, max_bytes: u64) -> PinOutcome<H> {
        let mut outcome = PinOutcome { not_needed: Vec::new(), too_much: false };
        if wished.is_empty() {
            return outcome;
        }
        let InstancePins { leases, slots, bytes, .. } = self.reader(instance);
        let before = *bytes;
        let pins = leases.entry(lease).or_default();
        // This set is empty for a new lease, the usual case. Then no slot is hashed.
        let known: HashSet<H::Slot> = pins.iter().map(ReadPin::slot).collect();
        let mut wished = wished.into_iter();
        for pin in wished.by_ref() {
            if known.contains(&pin.slot()) {
                outcome.not_needed.push(pin);
            } else if bytes.saturating_add(pin.bytes()) > max_bytes {
                outcome.too_much = true;
                outcome.not_needed.push(pin);
                break;
            } else {
                *slots += 1;
                *bytes += pin.bytes();
                pins.push(pin);
            }
        }
        outcome.not_needed.extend(wished);
        if pins.is_empty() {
            leases.remove(&lease);
        }
        let added = *bytes - before;
        self.bytes += added;
        outcome
    }

    /// Bytes that an instance may pin: `max_own`, but not more than the other instances leave of `all_max`.
    pub fn max_bytes(&self, instance: InstanceId, max_own: u64, all_max: u64) -> u64 {
        let own = self.readers.get(&instance).map_or(0, |reader| reader.bytes);
        max_own.min(all_max.saturating_sub(self.bytes - own))
    }

    /// Removes the pins of a lease of this instance. Drop them outside of the lock. The lease must have ended before.
    #[must_use = "dropped outside of the lock"]
    pub fn release(&mut self, instance: InstanceId, lease: LeaseId) -> Vec<H> {
        let orphaned = self.orphans.iter_mut().filter(|(of, _)| *of == instance).map(|(_, reader)| reader);
        let readers = self.readers.get_mut(&instance).into_iter().chain(orphaned);
        let released: Vec<H> = readers.flat_map(|reader| reader.release(lease)).collect();
        self.bytes -= released.iter().map(ReadPin::bytes).sum::<u64>();
        released
    }

    /// The living processes of an instance. Add a process before it receives a file.
    pub fn processes(&mut self, instance: InstanceId) -> &mut Vec<Arc<P>> {
        let processes = &mut self.reader(instance).processes;
        processes.retain(|p| !p.has_ended());
        processes
    }

    /// Ends an instance, after its leases have ended. Its slots are unpinned when all its processes have ended.
    pub fn end_instance(&mut self, instance: InstanceId) {
        if let Some(reader) = self.readers.remove(&instance) {
            self.orphans.push((instance, reader));
        }
    }

    /// Removes the pins that no living process can read through. Drop them outside of the lock.
    #[must_use = "dropped outside of the lock"]
    pub fn take_ended(&mut self) -> Vec<InstancePins<H, P>> {
        let ended = self.orphans.extract_if(.., |(_, reader)| reader.nobody_reads());
        let ended: Vec<_> = ended.map(|(_, reader)| reader).collect();
        self.bytes -= ended.iter().map(|reader| reader.bytes).sum::<u64>();
        ended
    }

    /// Returns true if no slot is pinned.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0 && self.readers.values().all(|r| r.leases.is_empty() && r.bytes == 0) && self.orphans.is_empty()
    }

    /// Current usage.
    pub fn usage(&self) -> ReadPinsUsage {
        ReadPinsUsage {
            slots: self.readers.values().map(|r| r.slots).sum(),
            bytes: self.readers.values().map(|r| r.bytes).sum(),
            orphaned_bytes: self.orphans.iter().map(|(_, r)| r.bytes).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A slot number, and a counter that shows when the slot is dropped.
    #[derive(Debug)]
    struct Slot(u32, #[expect(dead_code, reason = "its count is looked at")] Arc<()>);

    impl ReadPin for Slot {
        type Slot = u32;
        fn slot(&self) -> u32 {
            self.0
        }
        fn bytes(&self) -> u64 {
            10
        }
    }

    impl ReaderProcess for AtomicBool {
        fn has_ended(&self) -> bool {
            self.load(Ordering::Relaxed)
        }
    }

    const ONE: InstanceId = InstanceId([1; 16]);

    fn pins() -> (ReadPins<Slot, AtomicBool>, Arc<()>) {
        (ReadPins::default(), Arc::new(()))
    }

    #[test]
    fn what_an_instance_holds_is_bounded_and_let_go_by_its_release() {
        let (mut pins, held) = pins();
        let mut hold = |lease, slots: &[u32]| {
            let wished = slots.iter().map(|slot| Slot(*slot, Arc::clone(&held))).collect();
            let not = pins.pin(ONE, LeaseId(lease), wished, 25);
            (not.not_needed.iter().map(ReadPin::slot).collect::<Vec<_>>(), not.too_much)
        };
        assert_eq!(hold(1, &[1]), (vec![], false));
        assert_eq!(hold(1, &[1]), (vec![1], false), "pinned already");
        assert_eq!(hold(2, &[2, 3, 4]), (vec![3, 4], true), "the limit is between 2 and 3");
        assert_eq!(hold(3, &[5]), (vec![5], true));
        assert_eq!(pins.usage(), ReadPinsUsage { slots: 2, bytes: 20, orphaned_bytes: 0 });
        assert_eq!(pins.release(InstanceId([2; 16]), LeaseId(1)).len(), 0, "another's");
        assert_eq!(pins.release(ONE, LeaseId(1)).len(), 1);
        assert_eq!(pins.release(ONE, LeaseId(2)).len(), 1);
        assert!(pins.is_empty());
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[test]
    fn all_instances_together_are_bounded_those_that_have_ended_included() {
        let (mut pins, held) = pins();
        let two = InstanceId([2; 16]);
        assert_eq!(pins.max_bytes(ONE, 25, 30), 25);
        pins.processes(ONE).push(Arc::new(AtomicBool::new(false)));
        let slots = vec![Slot(1, Arc::clone(&held)), Slot(2, Arc::clone(&held))];
        assert!(!pins.pin(ONE, LeaseId(1), slots, 25).too_much);
        assert_eq!((pins.max_bytes(ONE, 25, 30), pins.max_bytes(two, 25, 30)), (25, 10));
        pins.end_instance(ONE);
        assert_eq!(pins.max_bytes(two, 25, 30), 10, "its process still reads");
    }

    #[test]
    fn an_instance_that_comes_back_has_the_processes_that_it_had() {
        let (mut pins, held) = pins();
        let process = Arc::new(AtomicBool::new(false));
        pins.processes(ONE).push(Arc::clone(&process));
        assert!(!pins.pin(ONE, LeaseId(1), vec![Slot(1, Arc::clone(&held))], 100).too_much);
        pins.end_instance(ONE);
        assert!(pins.take_ended().is_empty(), "its process still reads");
        // The process reconnects with the files that it mapped before, and asks for none.
        assert!(!pins.pin(ONE, LeaseId(2), vec![Slot(2, Arc::clone(&held))], 100).too_much);
        pins.end_instance(ONE);
        assert!(pins.take_ended().is_empty(), "its process still reads");
        assert_eq!(pins.usage().orphaned_bytes, 20);
        assert_eq!(pins.release(ONE, LeaseId(1)).len(), 1, "it can release its earlier pins");
        process.store(true, Ordering::Relaxed);
        assert_eq!(pins.take_ended().len(), 2);
        assert!(pins.is_empty());
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
