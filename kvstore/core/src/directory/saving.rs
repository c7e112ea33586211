//! Serializes what a directory knows about NVMe, so that the next start can [load](super::loading) it without the slow
//! scan of the index.
//!
//! A record has consecutive blocks of a prefix, in the encoding of a [run](super::run). Parents come before their children, and
//! prefixes in the order of their last use. Numbers are little-endian:
//!
//! ```text
//! namespace 4 | weights version 4 | has a parent 1 | its digest 16 | bytes of the run 4 | run | lifetime 16 of each block that expires
//! ```

use crate::ids::{Digest, Handle, Instant, NamespaceId, PartId, WeightsVersion};
use crate::part::{Lifetime, Promise};

use super::entry::{DirectoryEntry, EntryId, Level};
use super::namespace_layout::LayoutId;
use super::run::{MAX_RUN_BLOCKS, RunBytes};
use super::{Directory, FoundPart};

/// The parts of one record.
#[derive(Debug)]
pub struct SavedPrefix {
    /// Their namespace and weights version.
    pub handle: Handle,
    /// The parts, those of a block together.
    pub parts: Vec<FoundPart>,
}

impl SavedPrefix {
    /// The version of the records. Others must not be read.
    pub const FORMAT: u32 = 1;

    /// Passes the records of all parts on the lower level to `write`, and returns the number of parts.
    ///
    /// # Errors
    /// The first one of `write`.
    pub fn save_all<E>(directory: &Directory, write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<u64, E> {
        let slab = &directory.slab;
        let is_end = |id: u32| slab.live(id).filter(|e| e.children == 0).map(|e| (e.last_access, id));
        let mut ends = Vec::from_iter((0..slab.end()).filter_map(is_end));
        ends.sort_unstable();
        let mut saver = PrefixSaver { directory, write, waiting: Vec::new(), record: Vec::new(), parts: 0 };
        let mut is_saved = vec![false; slab.end() as usize];
        for (_, end) in ends {
            let ancestors = std::iter::successors(Some(EntryId(end)), |id| slab.ancestor(*id));
            let unsaved =
                Vec::from_iter(ancestors.take_while(|id| !std::mem::replace(&mut is_saved[id.0 as usize], true)));
            for e in unsaved.into_iter().rev().map(|id| &slab[id]) {
                saver.add(e)?;
            }
            saver.flush()?;
        }
        Ok(saver.parts)
    }

    /// Reads the record at the beginning of `bytes`, and advances them. `None`: they end too early.
    ///
    /// # Panics
    /// If they are not from [`Self::save_all`].
    pub fn read(bytes: &mut &[u8]) -> Option<Self> {
        let [namespace, version] = [take(bytes)?, take(bytes)?].map(u32::from_le_bytes);
        let handle = Handle { namespace: NamespaceId(namespace), weights_version: WeightsVersion(version) };
        let [has_parent] = take(bytes)?;
        let parent = Digest::from_bytes(take(bytes)?);
        let mut parent = (has_parent != 0).then_some(parent);
        let len = u32::from_le_bytes(take(bytes)?) as usize;
        let run = RunBytes::from_bytes(bytes.split_off(..len)?);
        let mut parts = Vec::with_capacity(run.len());
        for e in run.decode(&DirectoryEntry::new(Digest::from_bytes([0; 16]), LayoutId::UNUSED, 0, Instant(0))) {
            let mut lifetime = e.usual_lifetime();
            if e.has(DirectoryEntry::EXPIRES) {
                let [ends_ms, durable_ends_ms] = [take(bytes)?, take(bytes)?].map(u64::from_le_bytes);
                lifetime = Lifetime { ends_ms, durable_ends_ms };
            }
            for part in e.parts.iter() {
                let Promise { durability, retained_by, lifetime } =
                    Promise::new(part.durability, part.retained_by, lifetime);
                let id = PartId { digest: e.digest, group: part.group(), rank: part.rank() };
                let index = e.index;
                let version = part.version();
                let len = part.len();
                let place = part.place()?;
                parts.push(FoundPart { id, parent, index, version, len, durability, retained_by, lifetime, place });
            }
            parent = Some(e.digest);
        }
        Some(Self { handle, parts })
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// Writes the records of one prefix after the other.
struct PrefixSaver<'a, W> {
    directory: &'a Directory,
    write: W,
    /// Consecutive blocks that have entries, with only their parts on the lower level.
    waiting: Vec<DirectoryEntry>,
    record: Vec<u8>,
    parts: u64,
}

impl<E, W: FnMut(&[u8]) -> Result<(), E>> PrefixSaver<'_, W> {
    /// Adds a block, after the run before it.
    fn add(&mut self, e: &DirectoryEntry) -> Result<(), E> {
        let directory = self.directory;
        if let Some(run) = directory.slab.run_before(e) {
            self.flush()?;
            let parent = run.parent.some().map(|parent| directory.slab[parent].digest);
            self.save(e.layout, parent, &run.blocks, directory.slab.blocks_of(run))?;
        }
        if !e.resident(Level::Lower) || self.waiting.len() == MAX_RUN_BLOCKS {
            self.flush()?;
        }
        if e.resident(Level::Lower) {
            let mut lower = e.clone();
            lower.parts.retain(|part| part.on(Level::Lower));
            self.waiting.push(lower);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), E> {
        let blocks = std::mem::take(&mut self.waiting);
        let Some(first) = blocks.first() else { return Ok(()) };
        let layout = first.layout;
        let parent = self.directory.slab.parent_digest(&first.digest);
        self.save(layout, parent, &RunBytes::encode(blocks.iter()), blocks.into_iter())
    }

    fn save(
        &mut self,
        layout: LayoutId,
        parent: Option<Digest>,
        run: &RunBytes,
        blocks: impl Iterator<Item = DirectoryEntry>,
    ) -> Result<(), E> {
        let directory = self.directory;
        let record = &mut self.record;
        let handle = directory.layouts.get(layout).handle;
        record.clear();
        record.extend([handle.namespace.0, handle.weights_version.0].map(u32::to_le_bytes).as_flattened());
        record.push(parent.is_some().into());
        record.extend(parent.map_or([0; 16], |parent| *parent.as_bytes()));
        record.extend((run.bytes() as u32).to_le_bytes());
        record.extend(run.as_bytes());
        for e in blocks {
            self.parts += e.parts.iter().count() as u64;
            if e.has(DirectoryEntry::EXPIRES) {
                let Lifetime { ends_ms, durable_ends_ms } = directory.promises().lifetime(&e);
                record.extend([ends_ms, durable_ends_ms].map(u64::to_le_bytes).as_flattened());
            }
        }
        (self.write)(record)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::loading::tests::{any_blocks, loaded};
    use super::super::testing::{layout, meta, part, plain, slot};
    use super::super::{Placed, Promised};
    use super::*;
    use crate::layout::Rule;
    use crate::types::{PolicyKind, RequestInfo};

    fn saved(directory: &Directory) -> (Vec<u8>, u64) {
        let mut bytes = Vec::new();
        let write = |record: &[u8]| std::io::Write::write_all(&mut bytes, record);
        let parts = SavedPrefix::save_all(directory, write).unwrap();
        (bytes, parts)
    }

    fn read(mut bytes: &[u8]) -> Vec<FoundPart> {
        std::iter::from_fn(|| SavedPrefix::read(&mut bytes)).flat_map(|prefix| prefix.parts).collect()
    }

    /// All that is known about each stored part.
    fn stored(directory: &Directory, parts: &[FoundPart]) -> impl PartialEq + std::fmt::Debug + use<> {
        let of = |part: &FoundPart| -> Option<(_, Promised)> {
            let view = directory.view(&part.id.digest)?;
            let parts = Vec::from_iter(view.parts.iter().map(|part| (part.id, part.version, part.len, part.place)));
            Some(((view.parent, view.index, parts), directory.promises().promised(&part.id)?))
        };
        (Vec::from_iter(parts.iter().map(of)), directory.totals())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_lower_level_is_loaded_as_it_was_saved(
            (ranks, parts) in (1u16..3).prop_flat_map(|ranks| (Just(ranks), any_blocks(ranks))),
            used in prop::collection::vec(0usize..600, 0..4),
        ) {
            let layout = layout(&[(Rule::All, 1, ranks)]);
            let (mut before, _) = loaded(PolicyKind::Sage, &layout, [&parts[..]].into_iter());
            for part in used.into_iter().filter_map(|n| parts.get(n)) {
                before.eviction_mut().access(&part.id.digest, &RequestInfo::NONE, Instant(7));
            }
            let expected = stored(&before, &parts);
            let in_dram = meta(part(900, 0, 0), 999, Some(0));
            let at = Placed::Upper(slot(1));
            before.insert(&in_dram, &layout, at, &RequestInfo::NONE, Instant(9)).unwrap();
            let (bytes, count) = saved(&before);
            let (after, refused) = loaded(PolicyKind::Lru, &layout, [&read(&bytes)[..]].into_iter());
            prop_assert_eq!((refused, count), (Vec::new(), after.totals().parts));
            prop_assert_eq!(stored(&after, &parts), expected);
        }
    }

    #[test]
    fn prefixes_are_saved_in_the_order_of_their_last_use() {
        let mut directory = super::super::testing::directory();
        for (n, used) in [(0, 30), (1, 10), (2, 20)] {
            let at = Placed::Lower(super::super::testing::place(n.into()));
            directory.insert(&meta(part(n, 0, 0), 0, None), &plain(), at, &RequestInfo::NONE, Instant(used)).unwrap();
        }
        let order = Vec::from_iter(read(&saved(&directory).0).iter().map(|found| found.id));
        assert_eq!(order, [1, 2, 0].map(|n| part(n, 0, 0)));
    }
}
