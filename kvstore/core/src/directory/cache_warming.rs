//! Loads what a batch of calls will read into the processor's cache.
//!
//! Copies of parts displace the directory from that cache, so that a single search waits for five or more cache misses in a row. In
//! short loops over many blocks, the misses overlap.

use std::hint::black_box;

use crate::ids::Digest;

use super::Directory;
use super::prefix_lookup::BURST;

/// Prepares searches for these blocks.
pub fn warm_for_search<'a>(directory: &Directory, digests: impl Iterator<Item = &'a Digest>) {
    warm(directory, digests, |_| {});
}

/// Prepares changes of these blocks, including their first commit.
pub fn warm_for_change<'a>(directory: &Directory, digests: impl Iterator<Item = &'a Digest>) {
    warm(directory, digests, |absent| directory.policy.warm(absent));
}

fn warm<'a>(directory: &Directory, digests: impl Iterator<Item = &'a Digest>, warm_absent: impl Fn(&[Digest])) {
    let (slab, mut digests) = (&directory.slab, digests.peekable());
    while let Some(first) = digests.peek() {
        let (mut found, mut absent, mut absent_count) = ([None; BURST], [**first; BURST], 0);
        for (found, digest) in found.iter_mut().zip(digests.by_ref()) {
            *found = slab.find(digest);
            absent[absent_count] = *digest;
            absent_count += usize::from(found.is_none());
        }
        for e in found.iter().flatten().map(|id| &slab[*id]) {
            let parts = e.parts.as_slice();
            // Two parts fill a cache line.
            black_box((e.flags, [0, 2, 4, 6].map(|n| parts.get(n).map(|part| part.len))));
        }
        slab.cold().prefetch(absent[..absent_count].iter().copied());
        warm_absent(&absent[..absent_count]);
    }
}
