//! Random operations, power cuts and restarts, compared with a small model: acknowledged durable parts are there and right,
//! freed parts are not, wrong bytes are never returned, and every unit is accounted for.

use std::collections::BTreeMap;

use kvkeep_core::error::ErrorKind;
use kvkeep_core::part::NvmePlace;
use kvkeep_core::types::Durability;
use kvkeep_tiers::nvme::NvmeStore;
use kvkeep_tiers::nvme::source::ReadResult;
use proptest::prelude::*;

use crate::harness::{AUTO, Block, Rig, check, part, promise, settle};

const BLOCKS: u32 = 10;
const SEGMENTS: u64 = 4;

#[derive(Clone, Debug)]
pub enum Step {
    Put { n: u32, len: u32, durability: Durability, durable: bool },
    Get { n: u32 },
    GetDead { pick: prop::sample::Index },
    Free { n: Vec<u32> },
    Evict { n: u32 },
    Durability { n: u32, durability: Durability },
    FlushAll,
    Scrub,
    Cut { seed: u64 },
    Kill { seed: u64 },
    Restart,
}

pub fn steps(max: usize) -> impl Strategy<Value = Vec<Step>> {
    let n = || 0..BLOCKS;
    let durability = || prop::sample::select(Durability::ALL);
    let len = prop_oneof![1u32..4000, 1u32..70_000, 1u32..250_000];
    let step = prop_oneof![
        8 => (n(), len, durability(), any::<bool>()).prop_map(|(n, len, durability, d)| Step::Put { n, len, durability, durable: d }),
        4 => n().prop_map(|n| Step::Get { n }),
        2 => any::<prop::sample::Index>().prop_map(|pick| Step::GetDead { pick }),
        3 => prop::collection::vec(n(), 1..4).prop_map(|n| Step::Free { n }),
        3 => n().prop_map(|n| Step::Evict { n }),
        2 => (n(), durability()).prop_map(|(n, durability)| Step::Durability { n, durability }),
        1 => Just(Step::FlushAll),
        1 => Just(Step::Scrub),
        2 => any::<u64>().prop_map(|seed| Step::Cut { seed }),
        1 => any::<u64>().prop_map(|seed| Step::Kill { seed }),
        1 => Just(Step::Restart),
    ];
    prop::collection::vec(step, 1..max)
}

/// A part, as the store has acknowledged it.
#[derive(Clone)]
struct Stored {
    part: Block,
    place: NvmePlace,
    durability: Durability,
    /// Its bytes were flushed.
    safe: bool,
}

#[derive(Default)]
pub struct Model {
    now: BTreeMap<u32, Stored>,
    /// For each part, its state at the last known sync of the index, and all states since then.
    possible: BTreeMap<u32, Vec<Option<Stored>>>,
    dead: Vec<(Block, NvmePlace)>,
    versions: u64,
}

impl Model {
    fn set(&mut self, n: u32, stored: Option<Stored>) {
        self.possible.entry(n).or_insert_with(|| vec![None]).push(stored.clone());
        let old = match stored {
            Some(s) => self.now.insert(n, s),
            None => self.now.remove(&n),
        };
        self.dead.extend(old.map(|s| (s.part, s.place)));
    }

    fn synced(&mut self) {
        self.possible = (0..BLOCKS).map(|n| (n, vec![self.now.get(&n).cloned()])).collect();
    }

    /// One operation. The caller executes power cuts and restarts.
    pub async fn step(&mut self, store: &NvmeStore, step: Step) {
        match step {
            Step::Put { n, len, durability, durable } => {
                self.versions += 1;
                let part = part(n, self.versions, len, durability);
                let part = if len.is_multiple_of(2) { part.of_bf16() } else { part };
                match store.put(&part.meta, part.buffer(), AUTO, durable).await {
                    Ok(place) => {
                        let old = self.now.get(&n).map(|s| s.durability);
                        let safe = durable || durability == Durability::Durable || old == Some(Durability::Durable);
                        let durability = old.map_or(durability, |c| c.max(durability));
                        self.set(n, Some(Stored { part, place, durability, safe }));
                        if safe {
                            self.synced();
                        }
                    }
                    Err(e) => assert_eq!(e.kind(), ErrorKind::Full, "{e}"),
                }
            }
            Step::Get { n } => {
                if let Some(s) = self.now.get(&n) {
                    s.part.must_read(store, s.place).await;
                }
            }
            Step::GetDead { pick } => {
                if !self.dead.is_empty() {
                    let (part, place) = &self.dead[pick.index(self.dead.len())];
                    let read = part.get(store, *place).await;
                    assert!(matches!(read, ReadResult::Stale), "a freed place is {read:?}");
                }
            }
            Step::Free { n } => {
                let stored: Vec<_> = n.iter().filter_map(|n| self.now.get(n)).collect();
                let copies: Vec<_> = stored.iter().map(|s| s.part.copy_at(s.place)).collect();
                let mut distinct = n.clone();
                distinct.sort_unstable();
                distinct.dedup();
                let there = distinct.iter().filter(|n| self.now.contains_key(n)).count();
                assert_eq!(store.free(&copies).await.unwrap(), there as u64);
                for n in distinct {
                    self.set(n, None);
                    self.possible.insert(n, vec![None]);
                }
                if there > 0 {
                    self.synced();
                }
            }
            Step::Evict { n } => {
                if let Some(s) = self.now.get(&n) {
                    assert_eq!(store.evict(&[s.part.copy_at(s.place)]).await.unwrap(), 1);
                    self.set(n, None);
                    // It may return as a miss, but never as a durable part.
                    let possible = self.possible.get_mut(&n).unwrap();
                    possible.retain(|s| s.as_ref().is_none_or(|s| s.durability != Durability::Durable));
                    possible.iter_mut().flatten().for_each(|s| s.safe = false);
                }
            }
            Step::Durability { n, durability } => {
                if let Some(s) = self.now.get(&n).cloned() {
                    let copy = s.part.copy_at(s.place);
                    assert_eq!(store.set_promise(&[copy], promise(durability)).await.unwrap(), 1);
                    let safe = s.safe || durability == Durability::Durable;
                    let next = Stored { durability, safe, ..s };
                    self.now.insert(n, next.clone());
                    self.possible.entry(n).or_insert_with(|| vec![None]).push(Some(next));
                    if durability == Durability::Durable {
                        self.synced();
                    }
                }
            }
            Step::FlushAll => {
                store.flush_all().await.unwrap();
                self.now.values_mut().for_each(|s| s.safe = true);
                self.synced();
            }
            Step::Scrub => {
                let mut cursor = None;
                let mut checked = 0;
                loop {
                    let report = store.scrub(cursor, 3).await.unwrap();
                    assert_eq!(report.faults, []);
                    checked += report.checked;
                    cursor = report.next;
                    if cursor.is_none() {
                        break;
                    }
                }
                assert_eq!(checked, self.now.len() as u64);
            }
            Step::Cut { .. } | Step::Kill { .. } | Step::Restart => unreachable!("done by the caller"),
        }
        settle(store).await;
        let u = store.usage();
        assert_eq!((u.entries, u.quarantined_bytes, u.poisoned), (self.now.len() as u64, 0, false));
        check(store);
    }

    /// After a power cut, each part has one of its possible states, and its bytes are right if they were flushed.
    pub async fn after_cut(&mut self, store: &NvmeStore) {
        for (n, possible) in std::mem::take(&mut self.possible) {
            let entry = part(n, 0, 1, Durability::Cached).entry(store);
            let found = possible
                .into_iter()
                .rev()
                .find(|p| match (p, &entry) {
                    (None, None) => true,
                    (Some(p), Some(e)) => {
                        (p.place, p.part.meta.version, p.durability) == (e.place, e.meta.version, e.meta.durability)
                    }
                    _ => false,
                })
                .unwrap_or_else(|| panic!("block {n} has a state that it never had, or was lost: {entry:?}"));
            self.now.remove(&n);
            let Some(stored) = found else { continue };
            match stored.part.get(store, stored.place).await {
                ReadResult::Ok { .. } => drop(self.now.insert(n, stored)),
                ReadResult::Stale if !stored.safe => {
                    assert!(stored.part.entry(store).is_none(), "a stale entry stays");
                    self.dead.push((stored.part, stored.place));
                }
                other => panic!("block {n}, flushed: {}, is {other:?} after the cut", stored.safe),
            }
        }
        // A place that was free before the power cut may be in use again.
        self.dead.retain(|(_, place)| self.now.values().all(|s| s.place != *place));
        self.synced();
        let u = store.usage();
        assert_eq!((u.entries, u.quarantined_bytes), (self.now.len() as u64, 0));
        check(store);
    }

    /// After a crash of the process alone, no acknowledged part is missing.
    pub async fn after_kill(&mut self, store: &NvmeStore) {
        self.synced();
        self.after_cut(store).await;
    }

    /// After a clean stop, nothing has changed.
    pub async fn after_restart(&mut self, store: &NvmeStore) {
        self.now.values_mut().for_each(|s| s.safe = true);
        self.synced();
        self.after_cut(store).await;
    }
}

async fn run(steps: Vec<Step>, seed: u64) {
    let mut rig = Rig::new(SEGMENTS, seed);
    let mut store = rig.open();
    let mut model = Model::default();
    for step in steps {
        match step {
            Step::Cut { seed } => {
                rig.cut(store, seed);
                store = rig.open();
                model.after_cut(&store).await;
            }
            Step::Kill { seed } => {
                // Batches are passed to the kernel when they are written, so only a power cut can remove them.
                rig.kill(store, seed);
                store = rig.open();
                model.after_kill(&store).await;
            }
            Step::Restart => {
                store.close().await.unwrap();
                drop(store);
                store = rig.open();
                model.after_restart(&store).await;
            }
            step => model.step(&store, step).await,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
    #[test]
    fn a_store_over_cuts_and_restarts_is_what_the_model_says(steps in steps(60), seed: u64) {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(run(steps, seed));
    }
}
