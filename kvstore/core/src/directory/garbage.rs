//! Garbage collection of durable blocks that were stored for sessions, but that no session has any more.
//!
//! ```text
//! begin_gc   from now on, acknowledged blocks are protected
//!            the sessions give this node a new epoch, and refuse appends with older acknowledgements
//! mark       marks all blocks that sessions have at one later time
//! unnamed    finds blocks without a mark, a lease or protection: these are garbage
//! end_gc     ends the protection
//! ```
//! No block of an append is lost, because there are three cases. If the append was committed before the marks were read, the
//! block is marked. If it was committed later with an acknowledgement of the new epoch, the block is protected. If the
//! acknowledgement is older, the append is refused. For this, a node reads its epoch before it protects the blocks that it
//! acknowledges.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Deref;

use hashbrown::HashTable;

use crate::ids::Digest;
use crate::types::{Durability, RetainedBy};

use super::entry::DirectoryEntry;
use super::{Directory, DirectoryPromises};

/// Hash tables of the marks. Each grows separately, so that no single call is slow.
const MARK_TABLES: usize = 4096;

/// The blocks that sessions have, as 8 bytes of each digest. Ids of entries would not do, because folding changes them. If garbage has
/// the same bytes as a marked block, it stays.
#[derive(Debug, Default)]
pub struct Marks(Vec<HashTable<u64>>);

impl Marks {
    fn table_of(hash: u64) -> usize {
        (hash >> 32) as usize % MARK_TABLES
    }

    fn set(&mut self, digest: &Digest) {
        let hash = digest.as_table_hash();
        self.0.resize_with(MARK_TABLES, HashTable::new);
        self.0[Self::table_of(hash)].entry(hash, |other| *other == hash, |other| *other).or_insert(hash);
    }

    /// Number of marked blocks.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|table| table.len() as u64).sum()
    }

    fn has(&self, digest: &Digest) -> bool {
        let hash = digest.as_table_hash();
        self.0.get(Self::table_of(hash)).is_some_and(|table| table.find(hash, |other| *other == hash).is_some())
    }
}

/// The result of [`DirectoryPromises::unnamed`] for one slice of the directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionSlice {
    /// Number of durable parts in the slice, including those that clients asked to keep.
    pub durable_parts: u64,
    /// The garbage: digest, number of parts and their bytes. Only parts that were stored for sessions count.
    pub unnamed: Vec<(Digest, u32, u64)>,
    /// The cursor of the next slice. `None`: this was the last one.
    pub next: Option<u32>,
}

impl DirectoryPromises<&mut Directory> {
    /// Begins a collection. Blocks that are acknowledged from now on are protected.
    pub fn begin_gc(&mut self) {
        self.0.protected = Some(BTreeSet::new());
    }

    /// Ends the collection. Returns the protected blocks, so that the caller can free this memory without the lock.
    pub fn end_gc(&mut self) -> Option<BTreeSet<Digest>> {
        self.0.protected.take()
    }

    /// Protects blocks that a session will get. Check them after this call, not before.
    pub fn protect(&mut self, digests: &[Digest]) {
        if let Some(protected) = &mut self.0.protected {
            protected.extend(digests);
        }
    }
}

impl<D: Deref<Target = Directory>> DirectoryPromises<D> {
    /// Marks these blocks. Returns the number of blocks that the directory does not have.
    pub fn mark(&self, marks: &mut Marks, digests: &[Digest]) -> usize {
        let known = digests.iter().filter(|digest| self.0.slab.contains(digest)).inspect(|digest| marks.set(digest));
        digests.len() - known.count()
    }

    /// Whether a block must not be collected, because it has a lease or is protected.
    pub fn is_spared(&self, digest: &Digest) -> bool {
        let leased = self.0.slab.find(digest).is_some_and(|id| self.0.slab[id].leases > 0);
        leased || self.0.protected.as_ref().is_some_and(|protected| protected.contains(digest))
    }

    /// Searches about `count` blocks from `cursor` on for garbage. Begin with cursor 0. A block that is folded or unfolded between two
    /// calls can be left for the next collection.
    pub fn unnamed(&self, marks: &Marks, cursor: u32, count: u32) -> SessionSlice {
        let (mut slice, mut checked) = (SessionSlice::default(), 0);
        for id in cursor..self.0.slab.end() {
            if checked >= count {
                slice.next = Some(id);
                break;
            }
            checked += 1;
            let Some(e) = self.0.slab.live(id) else { continue };
            let folded = self.0.slab.folded_before(e).inspect(|_| checked += 1).map(Cow::Owned);
            for e in folded.chain([Cow::Borrowed(e)]).filter(|e| e.has(DirectoryEntry::DURABLE)) {
                let durable = e.parts.iter().filter(|p| p.durability == Durability::Durable);
                slice.durable_parts += durable.clone().count() as u64;
                let kept = durable.filter(|p| p.retained_by == RetainedBy::Sessions);
                let parts = kept.clone().count() as u32;
                if parts > 0 && !marks.has(&e.digest) && !self.is_spared(&e.digest) {
                    slice.unnamed.push((e.digest, parts, kept.map(|p| u64::from(p.len())).sum()));
                }
            }
        }
        slice
    }
}

#[cfg(test)]
mod tests {
    use super::super::Placed;
    use super::super::testing::{audit, digest, directory, meta, part, place, plain};
    use super::*;
    use crate::ids::{Instant, Version};
    use crate::part::{Lifetime, Promise};
    use crate::types::RequestInfo;

    /// Blocks that a client asked to keep are not collected.
    #[test]
    fn a_collection_sees_what_only_sessions_keep() {
        let (mut dir, f) = (directory(), plain());
        for n in 0..3 {
            let m = meta(part(n, 0, 0), n, None);
            dir.insert(&m, &f, Placed::Lower(place(n.into())), &RequestInfo::NONE, Instant(1)).unwrap();
        }
        let caller = Promise::new(Durability::Durable, RetainedBy::Caller, Lifetime::FOREVER);
        dir.promises_mut().raise_durability(&part(0, 0, 0), Version(1), Promise::SESSION);
        dir.promises_mut().raise_durability(&part(1, 0, 0), Version(1), caller);
        let none = Marks::default();
        let slice = dir.promises().unnamed(&none, 0, 100);
        assert_eq!((slice.durable_parts, slice.next), (2, None));
        assert_eq!(slice.unnamed, [(digest(0), 1, 100)]);
        let mut marks = Marks::default();
        assert_eq!((dir.promises().mark(&mut marks, &[digest(9), digest(0)]), marks.count()), (1, 1));
        assert!(dir.promises().unnamed(&marks, 0, 100).unnamed.is_empty());
        // After a client has asked to keep the block, it stays, even if it is also stored for sessions.
        dir.promises_mut().raise_durability(&part(0, 0, 0), Version(1), caller);
        dir.promises_mut().raise_durability(&part(0, 0, 0), Version(1), Promise::SESSION);
        assert!(dir.promises().unnamed(&none, 0, 100).unnamed.is_empty());
        audit(&dir);
    }
}
