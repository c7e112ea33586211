//! Fills a directory with the parts that a starting node has found on NVMe, the lower level.
//!
//! To save memory, the directory [folds](super::folding) consecutive cold blocks into a compact *run*, and would do so
//! at once with most of the loaded ones. If consecutive blocks of a prefix arrive together, only the last one therefore
//! gets an entry, and the others go straight into a run. The result equals that of loading and folding them, in a
//! fraction of the time.

use crate::checksum::ChunkSums;
use crate::error::{ErrorKind, Result};
use crate::ids::{Digest, Handle, Instant, Key, PartId, TenantId, Version};
use crate::layout::{KvLayout, Rule};
use crate::part::{Lifetime, NvmePlace, PartMeta, Promise};
use crate::types::{Durability, Priority, RetainedBy};

use super::entry::DirectoryEntry;
use super::namespace_layout::{LayoutId, Usage};
use super::parts::TrackedPart;
use super::run::MAX_RUN_BLOCKS;
use super::weight::Weight;
use super::{Directory, Inserted, Placed};

/// What the directory needs to know about a part on the lower level. The fields are those of [`PartMeta`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`PartMeta` describes them")]
pub struct FoundPart {
    pub id: PartId,
    pub parent: Option<Digest>,
    pub index: u32,
    pub version: Version,
    pub len: u32,
    pub durability: Durability,
    pub retained_by: RetainedBy,
    pub lifetime: Lifetime,
    pub place: NvmePlace,
}

/// Loads parts of one handle. No block may be loaded twice.
pub struct PrefixLoader<'a> {
    directory: &'a mut Directory,
    layout: &'a KvLayout,
    /// The metadata of the part that is being loaded.
    meta: PartMeta,
    refused: Vec<FoundPart>,
}

impl<'a> PrefixLoader<'a> {
    /// Prepares to load parts of this handle and tenant.
    pub fn new(directory: &'a mut Directory, handle: Handle, tenant: TenantId, layout: &'a KvLayout) -> Self {
        let meta = PartMeta {
            id: PartId { digest: Digest::from_bytes([0; 16]), group: crate::GroupId(0), rank: crate::RankId(0) },
            tenant,
            handle,
            key: Key::new(b"unused").expect("this is a valid key"),
            version: Version(0),
            durability: Durability::Cached,
            retained_by: RetainedBy::Caller,
            lifetime: Lifetime::FOREVER,
            index: 0,
            parent: None,
            len: 0,
            sums: ChunkSums::default(),
        };
        Self { directory, layout, meta, refused: Vec::new() }
    }

    /// Loads whole blocks, whose parts follow each other. Returns the parts that do not fit the layout. `max_blocks` does not apply,
    /// because parts can be durable.
    ///
    /// # Errors
    /// `Full` at the highest limit that a directory can have.
    pub fn load(mut self, parts: &[FoundPart]) -> Result<Vec<FoundPart>> {
        let blocks = Vec::from_iter(parts.chunk_by(|a, b| a.id.digest == b.id.digest));
        // Spare parts of windows and states are found by walking entries.
        let may_fold = self.layout.groups.iter().all(|group| group.rule == Rule::All);
        let mut rest = &blocks[..];
        let mut run = Vec::new();
        while let [first, ..] = rest {
            run.clear();
            if may_fold && self.may_begin_run(&first[0]) {
                let is_followed = |pair: &&[&[FoundPart]]| {
                    pair[1][0].parent == Some(pair[0][0].id.digest)
                        && pair[1][0].index > pair[0][0].index
                        && first[0].parent != Some(pair[0][0].id.digest)
                };
                let pairs = rest.windows(2).take(MAX_RUN_BLOCKS).take_while(is_followed);
                // A block with an entry has children already. All searches come first, so that their cache misses overlap.
                let new = pairs.take_while(|pair| self.directory.slab.find(&pair[0][0].id.digest).is_none()).count();
                run.extend(rest[..new].iter().map_while(|parts| self.folded_entry(parts)));
            }
            // If the block after the run cannot end it, the last block of the run does.
            if !run.is_empty() && !self.may_end_run(rest[run.len()], first[0].parent) {
                run.pop();
            }
            if run.len() < 2 || !self.directory.slab.cold().has_space(run.len()) {
                run.clear();
            }
            let last = rest[run.len()];
            let parent = if run.is_empty() { None } else { Some(first[0].parent.filter(|_| first[0].index > 0)) };
            last.iter()
                .try_for_each(|part| self.load_part(FoundPart { parent: parent.unwrap_or(part.parent), ..*part }))?;
            rest = &rest[run.len() + 1..];
            if !run.is_empty() {
                self.insert_run(&mut run, &last[0].id.digest);
            }
        }
        Ok(self.refused)
    }

    fn load_part(&mut self, part: FoundPart) -> Result<()> {
        let meta = &mut self.meta;
        meta.id = part.id;
        meta.parent = part.parent;
        meta.index = part.index;
        meta.version = part.version;
        meta.len = part.len;
        meta.durability = part.durability;
        meta.retained_by = part.retained_by;
        meta.lifetime = part.lifetime;
        match self.directory.load(meta, self.layout, part.place) {
            Ok(Inserted::Stored) => {}
            Err(error) if error.kind() == ErrorKind::Full => return Err(error),
            Ok(Inserted::Exists { .. }) | Err(_) => self.refused.push(part),
        }
        Ok(())
    }

    fn fits(&self, part: &FoundPart) -> bool {
        self.layout.check_part(part.index, part.id.group, part.id.rank, part.len.into()).is_ok()
    }

    /// Whether the parent of a block, if it is stored, has a lower index.
    fn may_begin_run(&self, first: &FoundPart) -> bool {
        let parent = first.parent.filter(|_| first.index > 0).and_then(|parent| self.directory.slab.peek(&parent));
        parent.is_none_or(|parent| parent.parts.is_empty() || parent.index < first.index)
    }

    /// Whether a block will be stored under its own index, and is not the parent of its own run.
    fn may_end_run(&self, parts: &[FoundPart], parent_of_run: Option<Digest>) -> bool {
        let slab = &self.directory.slab;
        let first = &parts[0];
        let has_index = slab.find(&first.id.digest).is_none_or(|id| slab[id].index >= first.index);
        has_index
            && parent_of_run != Some(first.id.digest)
            && parts.iter().all(|part| self.fits(part) && part.index == first.index)
    }

    /// The entry of a block that can be in a run. `None`: it has an end of its life, or contradicting parts.
    fn folded_entry(&self, parts: &[FoundPart]) -> Option<DirectoryEntry> {
        let first = &parts[0];
        let mut e = DirectoryEntry::new(first.id.digest, LayoutId::UNUSED, first.index, Instant(0));
        let expected = self.layout.parts_at(first.index).count();
        let mut lifetime = Lifetime::NONE;
        for part in parts {
            if !self.fits(part) || (part.index, part.parent) != (first.index, first.parent) {
                return None;
            }
            let FoundPart { id, version, len, durability, retained_by, .. } = *part;
            let tracked = TrackedPart::new(id.group, id.rank, version, len, durability, retained_by);
            e.parts.add(tracked.placed(Placed::Lower(part.place)), expected, false);
            lifetime = lifetime.join(Promise::new(durability, retained_by, part.lifetime).lifetime);
        }
        (lifetime == e.usual_lifetime()).then_some(e)
    }

    /// Puts blocks before the one that was just loaded, whose state in the policy they get.
    fn insert_run(&mut self, run: &mut [DirectoryEntry], last: &Digest) {
        let directory = &mut *self.directory;
        let id = directory.slab.find(last).expect("`may_end_run` has checked its parts");
        let like = directory.slab[id].clone();
        let mut usage = Usage::default();
        for e in run.iter_mut() {
            e.set_resident(super::Level::Lower, true);
            e.set(DirectoryEntry::DURABLE, e.durability() == Durability::Durable);
            e.set_weight(Weight::new(directory.layouts.get(like.layout).rules.cost(e.index), Priority::Normal));
            e.accesses = like.accesses;
            e.eviction_class = like.eviction_class;
            e.uses = like.uses;
            e.session = like.session;
            usage = usage.plus(e.usage());
            directory.layouts.enter(like.layout);
        }
        if let Some(parent) = like.parent.entry() {
            // A parent that is not stored has the largest index that its children permit.
            directory.slab[parent].index = directory.slab[parent].index.min(run[0].index - 1);
        }
        directory.count(id, |sum| *sum = sum.plus(usage));
        directory.policy.on_run_loaded(&like, run.len() as u32);
        directory.slab.insert_run(id, run);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::super::testing::{HANDLE, audit, layout, meta, part, place, plain};
    use super::super::{DirectoryLimits, Level, Promised};
    use super::*;
    use crate::types::PolicyKind;

    /// Blocks that mostly continue the one before, with forks, wrong parents, other promises and disorder.
    pub(in super::super) fn any_blocks(ranks: u16) -> impl Strategy<Value = Vec<FoundPart>> {
        let oddities = prop::collection::vec((0u8..120, 0u32..300), 1..300);
        (oddities, prop::collection::vec((0usize..300, 0usize..300), 0..4)).prop_map(move |(oddities, moves)| {
            let mut blocks: Vec<Vec<FoundPart>> = Vec::new();
            for (n, (oddity, other)) in (0u32..).zip(oddities) {
                let parent = match oddity {
                    0 => None,
                    1 | 2 => Some(other),
                    _ => n.checked_sub(1),
                };
                let of_parent = parent.and_then(|parent| blocks.get(parent as usize)).map(|parts| parts[0].index + 1);
                let index = if oddity == 3 { other } else { of_parent.unwrap_or(other % 3) };
                let found = |rank| {
                    let m = meta(part(n, 0, if oddity == 4 { rank + 9 } else { rank }), index, parent);
                    let (durability, retained_by, lifetime) = match oddity {
                        5..20 => (Durability::Durable, RetainedBy::Caller, Lifetime::FOREVER),
                        20..30 => (Durability::Durable, RetainedBy::Sessions, Lifetime::NONE),
                        30 | 31 => (Durability::Cached, RetainedBy::Caller, Lifetime::until(5000 + u64::from(other))),
                        _ => (Durability::Cached, RetainedBy::Caller, Lifetime::FOREVER),
                    };
                    let id = m.id;
                    let parent = m.parent;
                    let version = m.version;
                    let len = m.len;
                    let place = place(u64::from(n) * 8 + u64::from(rank));
                    FoundPart { id, parent, index, version, len, durability, retained_by, lifetime, place }
                };
                blocks.push((0..ranks).map(found).collect());
            }
            for (from, to) in moves {
                let moved = blocks.remove(from % blocks.len());
                blocks.insert(to % (blocks.len() + 1), moved);
            }
            blocks.concat()
        })
    }

    pub(in super::super) fn loaded<'a>(
        kind: PolicyKind,
        layout: &KvLayout,
        calls: impl Iterator<Item = &'a [FoundPart]>,
    ) -> (Directory, Vec<FoundPart>) {
        let mut directory = Directory::new(DirectoryLimits::default(), kind);
        let mut refused = Vec::new();
        for parts in calls {
            refused.extend(PrefixLoader::new(&mut directory, HANDLE, TenantId(0), layout).load(parts).unwrap());
        }
        audit(&directory);
        (directory, refused)
    }

    /// All that a directory knows about these parts.
    fn state(directory: &Directory, parts: &[FoundPart]) -> impl PartialEq + std::fmt::Debug + use<> {
        let of = |part: &FoundPart| -> (_, Option<Promised>) {
            (directory.view(&part.id.digest), directory.promises().promised(&part.id))
        };
        (Vec::from_iter(parts.iter().map(of)), directory.totals())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn loading_into_runs_equals_loading_block_by_block(
            (ranks, parts) in (1u16..3).prop_flat_map(|ranks| (Just(ranks), any_blocks(ranks))),
            kind in prop::sample::select(vec![PolicyKind::Sage, PolicyKind::Lru]),
        ) {
            let layout = layout(&[(Rule::All, 1, ranks)]);
            let (mut together, refused) = loaded(kind, &layout, [&parts[..]].into_iter());
            let (singly, refused_singly) = loaded(kind, &layout, parts.chunks(ranks.into()));
            prop_assert_eq!(refused, refused_singly);
            prop_assert_eq!(state(&together, &parts), state(&singly, &parts));
            for part in &parts {
                together.drop_place(&part.id, part.place, crate::MissReason::Evicted);
            }
            audit(&together);
            prop_assert!(together.entries() == 0 && together.eviction_mut().victim(Level::Lower, Instant(1)).is_none());
        }
    }

    #[test]
    fn a_prefix_in_order_gets_one_entry_for_each_run() {
        let found = |n: u32| {
            let m = meta(part(n, 0, 0), n, n.checked_sub(1));
            let PartMeta { id, parent, index, version, len, durability, retained_by, lifetime, .. } = m;
            FoundPart { id, parent, index, version, len, durability, retained_by, lifetime, place: place(n.into()) }
        };
        let (directory, _) =
            loaded(PolicyKind::Sage, &plain(), [&Vec::from_iter((0..1000).map(found))[..]].into_iter());
        assert_eq!((directory.entries(), directory.cold_blocks(), directory.totals().blocks), (8, 992, 1000));
    }
}
