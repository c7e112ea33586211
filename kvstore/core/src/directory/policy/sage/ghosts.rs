//! Ghosts: records of evicted blocks, 32 bytes each. The oldest ones are forgotten first.
//!
//! Half of the limit is for the most recent ghosts. When a ghost drops out of this half, one in [`SAMPLED`], chosen by
//! digest, moves to the other half and represents as many. So the policy learns from a longer time than it could remember
//! completely.

use std::collections::VecDeque;

use hashbrown::HashTable;

use crate::ids::{Digest, Instant};

use super::classes::ClassId;

/// One in this many older ghosts is remembered.
pub(super) const SAMPLED: u32 = 8;
/// Ghosts of one chunk of a ring.
const CHUNK: usize = 4096;
/// Hash tables. Each grows separately, so that no single call is slow.
const TABLES: usize = 256;
/// The tables are updated for this many ghosts at a time, so that the cache misses overlap.
const BURST: usize = 32;

/// The record of an evicted block: 24 bytes, and 8 in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ghost {
    /// First eight bytes of the digest.
    print: u64,
    pub last: Instant,
    pub class: ClassId,
    pub uses: u8,
    pub session: u8,
    pub shared: bool,
    /// The block came back or the record was moved: only its place in the queue is left.
    empty: bool,
}

const _: () = assert!(size_of::<Ghost>() == 24);

impl Ghost {
    pub(super) fn new(digest: &Digest, last: Instant, class: ClassId, uses: u8) -> Self {
        Self { print: digest.as_table_hash(), last, class, uses, session: 0, shared: false, empty: false }
    }

    fn is_sampled(&self) -> bool {
        // These bits choose neither a table nor a bucket.
        (self.print >> 20).is_multiple_of(u64::from(SAMPLED))
    }
}

/// A queue of ghosts in chunks. The number of a ghost never changes.
#[derive(Default)]
struct GhostQueue {
    chunks: VecDeque<Vec<Ghost>>,
    /// Number of the first ghost of the first chunk.
    base: u32,
    /// Ghosts of the first chunk that were removed.
    left: usize,
    /// Places in the queue, including empty ones.
    len: usize,
}

impl GhostQueue {
    fn push(&mut self, ghost: Ghost) -> u32 {
        if self.chunks.back().is_none_or(|chunk| chunk.len() == CHUNK) {
            self.chunks.push_back(Vec::with_capacity(CHUNK));
        }
        let chunks = self.chunks.len();
        let last = &mut self.chunks[chunks - 1];
        last.push(ghost);
        self.len += 1;
        self.base.wrapping_add(((chunks - 1) * CHUNK + last.len() - 1) as u32)
    }

    fn pop(&mut self) -> Option<Ghost> {
        let ghost = *self.chunks.front()?.get(self.left)?;
        self.left += 1;
        self.len -= 1;
        if self.left == CHUNK {
            self.chunks.pop_front();
            self.base = self.base.wrapping_add(CHUNK as u32);
            self.left = 0;
        }
        Some(ghost)
    }

    fn get_mut(&mut self, number: u32) -> &mut Ghost {
        let at = number.wrapping_sub(self.base) as usize;
        &mut self.chunks[at / CHUNK][at % CHUNK]
    }

    fn get(&self, number: u32) -> &Ghost {
        let at = number.wrapping_sub(self.base) as usize;
        &self.chunks[at / CHUNK][at % CHUNK]
    }
}

/// The result for a ghost that dropped out of one of the queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GhostExit {
    /// It represents [`SAMPLED`] ghosts from now on.
    Sampled(Ghost),
    /// It was forgotten; others represent it.
    Forgotten(Ghost),
    /// It represented [`SAMPLED`] ghosts and was forgotten.
    SampleForgotten(Ghost),
}

/// All ghosts. See the module.
pub(super) struct Ghosts {
    /// Maximum length of each queue.
    half: usize,
    /// Recent ghosts, then sampled ones.
    rings: [GhostQueue; 2],
    /// Numbers of the ghosts in the queues, per queue and table.
    tables: [Box<[HashTable<u32>]>; 2],
    /// Prints and numbers of the newest ghosts of each queue, which its tables do not have yet.
    unlisted: [Vec<(u64, u32)>; 2],
}

fn table_of(print: u64) -> usize {
    (print >> 32) as usize % TABLES
}

impl Ghosts {
    /// Remembers at most `most` ghosts.
    pub(super) fn new(most: u32) -> Self {
        let tables = || std::iter::repeat_with(HashTable::new).take(TABLES).collect();
        Self {
            half: most as usize / 2,
            rings: Default::default(),
            tables: [tables(), tables()],
            unlisted: Default::default(),
        }
    }

    /// Places in both queues.
    pub(super) fn len(&self) -> usize {
        self.rings.iter().map(|ring| ring.len).sum()
    }

    /// Adds a ghost, and reports what happened to the one that dropped out for it.
    pub(super) fn remember(&mut self, ghost: Ghost, mut fell: impl FnMut(GhostExit)) {
        if self.half == 0 {
            // Without room, the ghost is forgotten at once.
            fell(if ghost.is_sampled() { GhostExit::Sampled(ghost) } else { GhostExit::Forgotten(ghost) });
            if ghost.is_sampled() {
                fell(GhostExit::SampleForgotten(ghost));
            }
            return;
        }
        self.push(0, ghost);
        if self.rings[0].len > self.half
            && let Some(old) = self.pop(0)
        {
            if old.is_sampled() {
                fell(GhostExit::Sampled(old));
                self.push(1, old);
            } else {
                fell(GhostExit::Forgotten(old));
            }
        }
        if self.rings[1].len > self.half
            && let Some(old) = self.pop(1)
        {
            fell(GhostExit::SampleForgotten(old));
        }
    }

    /// Removes the ghost of a block that came back. Returns it with the number of ghosts that it represents.
    pub(super) fn take(&mut self, digest: &Digest) -> Option<(Ghost, u32)> {
        self.take_print(digest.as_table_hash())
    }

    /// The same by the first eight bytes of its digest.
    pub(super) fn take_print(&mut self, print: u64) -> Option<(Ghost, u32)> {
        for (r, weight) in [(0, 1), (1, SAMPLED)] {
            self.list(r);
            let ring = &mut self.rings[r];
            let found = self.tables[r][table_of(print)].find_entry(print, |number| ring.get(*number).print == print);
            if let Ok(found) = found {
                let ghost = ring.get_mut(found.remove().0);
                ghost.empty = true;
                return Some((*ghost, weight));
            }
        }
        None
    }

    /// Loads what [`Self::take`] will read into the processor's cache.
    pub(super) fn warm(&self, digests: &[Digest]) {
        (0..2).for_each(|r| self.probe(r, digests.iter().map(Digest::as_table_hash)));
    }

    fn probe(&self, r: usize, prints: impl Iterator<Item = u64>) {
        let found = prints.filter_map(|print| self.tables[r][table_of(print)].find(print, |_| true));
        std::hint::black_box(found.fold(0, |all, number| all ^ number));
    }

    fn push(&mut self, r: usize, ghost: Ghost) {
        self.unlisted[r].push((ghost.print, self.rings[r].push(ghost)));
        // A ghost must be in its table before it leaves the queue.
        if self.unlisted[r].len() >= BURST.min(self.half) {
            self.list(r);
        }
    }

    fn list(&mut self, r: usize) {
        self.probe(r, self.unlisted[r].iter().map(|(print, _)| *print));
        for (print, number) in self.unlisted[r].drain(..) {
            self.tables[r][table_of(print)].insert_unique(print, number, |number| self.rings[r].get(*number).print);
        }
    }

    fn pop(&mut self, r: usize) -> Option<Ghost> {
        let ring = &self.rings[r];
        let number = ring.base.wrapping_add(ring.left as u32);
        if ring.left.is_multiple_of(BURST) {
            self.probe(r, ring.chunks.front()?[ring.left..].iter().take(BURST).map(|ghost| ghost.print));
        }
        let ghost = self.rings[r].pop()?;
        if ghost.empty {
            return None;
        }
        if let Ok(found) = self.tables[r][table_of(ghost.print)].find_entry(ghost.print, |other| *other == number) {
            found.remove();
        }
        Some(ghost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::testing::digest;

    fn ghost(n: u32) -> Ghost {
        Ghost::new(&digest(n), Instant(u64::from(n)), ClassId(0), 1)
    }

    #[test]
    fn recent_ones_are_all_remembered_and_older_ones_in_part() {
        const MOST: u32 = 20_000;
        let mut ghosts = Ghosts::new(MOST);
        let (mut sampled, mut forgotten, mut lost) = (0, 0, 0);
        for n in 0..200_000 {
            ghosts.remember(ghost(n), |fell| match fell {
                GhostExit::Sampled(_) => sampled += 1,
                GhostExit::Forgotten(_) => forgotten += 1,
                GhostExit::SampleForgotten(_) => lost += 1,
            });
            assert!(ghosts.len() <= MOST as usize);
        }
        assert_eq!(sampled + forgotten, 190_000);
        assert!((20_000..28_000).contains(&sampled), "one in eight of 190,000: {sampled}");
        assert_eq!(lost, sampled - 10_000, "the other half is full");
        for n in 190_000..200_000 {
            let (found, weight) = ghosts.take(&digest(n)).expect("recent");
            assert_eq!((found.last, weight), (Instant(u64::from(n)), 1));
        }
        let older = (0..190_000).filter_map(|n| ghosts.take(&digest(n))).collect::<Vec<_>>();
        assert_eq!(older.len(), 10_000);
        assert!(older.iter().all(|(_, weight)| *weight == SAMPLED));
        assert_eq!(ghosts.take(&digest(199_999)), None, "taken once");
    }

    #[test]
    fn one_that_came_back_and_left_again_is_remembered_as_it_was_last() {
        let mut ghosts = Ghosts::new(8);
        let mut fallen = Vec::new();
        ghosts.remember(ghost(1), |fell| fallen.push(fell));
        assert!(ghosts.take(&digest(1)).is_some());
        let again = Ghost { last: Instant(9), ..ghost(1) };
        ghosts.remember(again, |fell| fallen.push(fell));
        // The empty place drops out first, without a report.
        for n in 2..5 {
            ghosts.remember(ghost(n), |fell| fallen.push(fell));
        }
        assert_eq!(fallen, []);
        assert_eq!(ghosts.take(&digest(1)).map(|(g, _)| g.last), Some(Instant(9)));
    }

    #[test]
    fn with_no_room_nothing_is_remembered() {
        let mut ghosts = Ghosts::new(1);
        ghosts.remember(ghost(1), |_| {});
        assert_eq!((ghosts.len(), ghosts.take(&digest(1))), (0, None));
    }
}
