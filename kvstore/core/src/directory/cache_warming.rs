//! Loads what a batch of calls will read into the processor's cache.
//!
//! Copies of parts displace the directory from that cache, so that a single search waits for five or more cache misses in a row. In
//! short loops over many blocks, the misses overlap.

use std::hint::black_box;

use crate::ids::Digest;

use super::Directory;
use super::entry::{EntryId, Level};
use super::slab::Slab;

/// Number of searches whose cache misses overlap.
pub(super) const BURST: usize = 32;

/// Prepares searches for these blocks.
pub fn warm_for_search<'a>(directory: &Directory, digests: impl Iterator<Item = &'a Digest>) {
    warm(directory, digests, |_| {});
}

/// Prepares changes of these blocks, including their first commit.
pub fn warm_for_change<'a>(directory: &Directory, digests: impl Iterator<Item = &'a Digest>) {
    warm(directory, digests, |absent| directory.policy.warm(absent));
}

fn warm<'a>(directory: &Directory, digests: impl Iterator<Item = &'a Digest>, warm_absent: impl Fn(&[Digest])) {
    let slab = &directory.slab;
    let mut digests = digests.peekable();
    while let Some(first) = digests.peek() {
        let mut found = [None; BURST];
        let mut absent = [**first; BURST];
        let mut absent_count = 0;
        for (found, digest) in found.iter_mut().zip(digests.by_ref()) {
            *found = slab.find(digest);
            absent[absent_count] = *digest;
            absent_count += usize::from(found.is_none());
        }
        warm_entries(slab, found.into_iter().flatten());
        slab.cold().prefetch(absent[..absent_count].iter().copied());
        warm_absent(&absent[..absent_count]);
    }
}

/// Prepares changes of these entries and their parts.
pub(super) fn warm_entries(slab: &Slab, ids: impl Iterator<Item = EntryId> + Clone) {
    let entries = ids.map(|id| &slab[id]);
    black_box(entries.clone().fold(0, |all, e| all ^ u64::from(e.flags) ^ e.last_access.0 ^ e.digest.as_table_hash()));
    // Two parts fill a cache line.
    let parts = entries.flat_map(|e| [0, 2, 4, 6].map(|n| e.parts.get(n).is_some()));
    black_box(parts.fold(false, |all, is_stored| all ^ is_stored));
}

/// Prepares the removal of these entries.
pub(super) fn warm_for_removal(slab: &Slab, ids: impl Iterator<Item = EntryId> + Clone) {
    warm_entries(slab, ids.clone());
    black_box(ids.filter_map(|id| slab.find(&slab[id].digest)).count());
}

/// Prepares the eviction of at most `most` blocks, from the end of a prefix backwards. Returns their number, which is at least 1.
pub(super) fn warm_prefix_end(slab: &Slab, end: EntryId, level: Level, most: usize) -> usize {
    let follows = |id: &EntryId| slab[*id].resident_children[level as usize] == 1;
    let before = |id: &EntryId| slab[*id].parent.entry().filter(follows);
    let ids = std::iter::successors(Some(end), before).take(most.clamp(1, BURST));
    match level {
        Level::Upper => warm_entries(slab, ids.clone()),
        Level::Lower => warm_for_removal(slab, ids.clone()),
    }
    ids.count()
}
