//! Evictable blocks of one tier and weight, in cells by class and age bucket, and the order of these cells.
//!
//! A cell is a list, longest unused first. A block moves to the cell of the next bucket as it ages. Each fit ranks the cells
//! by their index. A bitmap in the order of the ranks finds the first cell that is not empty. Moves are O(1), a block moves
//! at most once per bucket, and finding a victim reads a few words.

use std::ops::Range;

use crate::directory::entry::{EntryId, Level};
use crate::directory::list::{LinkKind, List};
use crate::directory::slab::Slab;
use crate::ids::Instant;

use super::ages::{Ages, BUCKETS};
use super::classes::{CLASSES, ClassId};
use super::hazards::HitRates;

/// Number of cells.
pub(super) const CELLS: usize = CLASSES * BUCKETS;
/// Most blocks of a bucket that one call moves to the next one. The others are late and move in the next calls. It is enough
/// that more blocks move than are evicted.
const MAX_MOVES: u32 = 256;
/// How often the cells of a bucket are checked in the time that a block stays in it.
const LOOKS: u64 = 8;

const CLASS_WORDS: usize = CLASSES.div_ceil(64);
const CELL_WORDS: usize = CELLS.div_ceil(64);

/// The number of a cell. Cells are ordered by class.
fn cell(class: ClassId, bucket: usize) -> usize {
    class.index() * BUCKETS + bucket
}

/// The order in which cells are evicted. It is the same for both tiers and all weights.
#[derive(Clone)]
pub(super) struct Ranks {
    /// Rank of each cell.
    rank: Box<[u16; CELLS]>,
    /// Cell of each rank.
    cell: Box<[u16; CELLS]>,
    /// Hits per second, by rank.
    value: Box<[f32; CELLS]>,
}

const _: () = assert!(CELLS <= u16::MAX as usize, "cell numbers have 16 bits");

impl Ranks {
    /// Orders by index; for equal ones by age, oldest bucket first, then by class.
    pub(super) fn new(index: &HitRates) -> Self {
        let mut order: Vec<(f32, usize, u16)> = Vec::with_capacity(CELLS);
        for (class, rates) in index.iter().enumerate() {
            for (bucket, &rate) in rates.iter().enumerate() {
                let id = ClassId(class as u8);
                order.push((rate, BUCKETS - bucket, cell(id, bucket) as u16));
            }
        }
        order.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)).then(a.2.cmp(&b.2)));
        let (mut rank, mut at, mut value) = (Box::new([0; CELLS]), Box::new([0; CELLS]), Box::new([0.0; CELLS]));
        for (r, (index, _, cell)) in order.iter().enumerate() {
            rank[usize::from(*cell)] = r as u16;
            at[r] = *cell;
            value[r] = *index;
        }
        Self { rank, cell: at, value }
    }

    /// The index of the cell with this rank.
    pub(super) fn value(&self, rank: usize) -> f32 {
        self.value[rank]
    }

    /// The index of a cell.
    pub(super) fn value_of(&self, class: ClassId, bucket: usize) -> f32 {
        self.value[usize::from(self.rank[cell(class, bucket)])]
    }
}

/// The cells of one tier. While an entry is in a cell, its byte for the tier is the number of its bucket plus one.
pub(super) struct Cells {
    level: Level,
    lists: Vec<List>,
    /// Per bucket, the classes whose cell is not empty.
    classes: Box<[[u64; CLASS_WORDS]; BUCKETS]>,
    /// The cells that are not empty, by rank.
    ranked: Box<[u64; CELL_WORDS]>,
    /// The words of `ranked` that are not zero.
    ranked_words: [u64; CELL_WORDS.div_ceil(64)],
    /// Per bucket with an end, the time of the next check of its cells, in milliseconds.
    look: [u64; BUCKETS - 1],
    /// The earliest of these times.
    next_look: u64,
}

fn set(words: &mut [u64], bit: usize, on: bool) {
    if on {
        words[bit / 64] |= 1 << (bit % 64);
    } else {
        words[bit / 64] &= !(1 << (bit % 64));
    }
}

impl Cells {
    pub(super) fn new(level: Level) -> Self {
        Self {
            level,
            lists: (0..CELLS).map(|_| List::new(LinkKind::Policy(level))).collect(),
            classes: Box::new([[0; CLASS_WORDS]; BUCKETS]),
            ranked: Box::new([0; CELL_WORDS]),
            ranked_words: [0; _],
            look: [0; _],
            next_look: 0,
        }
    }

    fn note(&mut self, ranks: &Ranks, class: ClassId, bucket: usize) {
        let at = cell(class, bucket);
        let any = self.lists[at].len() > 0;
        set(&mut self.classes[bucket], class.index(), any);
        let rank = usize::from(ranks.rank[at]);
        set(&mut *self.ranked, rank, any);
        set(&mut self.ranked_words, rank / 64, self.ranked[rank / 64] != 0);
    }

    /// Adds an entry at the young end of a cell. With `oldest`, adds it at the old end, unless the entry there is older.
    pub(super) fn push(&mut self, slab: &mut Slab, ranks: &Ranks, id: EntryId, bucket: usize, oldest: bool) {
        let class = ClassId(slab[id].eviction_class);
        let list = &mut self.lists[cell(class, bucket)];
        let last = slab[id].last_access;
        if oldest && list.front().is_none_or(|front| last <= slab[front].last_access) {
            list.push_front(slab, id);
        } else {
            list.push_back(slab, id);
        }
        slab[id].seat[self.level as usize] = bucket as u8 + 1;
        self.note(ranks, class, bucket);
    }

    /// Removes an entry. Its class must be the same as when it was added.
    pub(super) fn unlink(&mut self, slab: &mut Slab, ranks: &Ranks, id: EntryId) {
        let class = ClassId(slab[id].eviction_class);
        let bucket = usize::from(slab[id].seat[self.level as usize]) - 1;
        self.lists[cell(class, bucket)].unlink(slab, id);
        self.note(ranks, class, bucket);
    }

    /// The rank of the first cell that is not empty.
    pub(super) fn first_rank(&self) -> Option<usize> {
        let group = self.ranked_words.iter().position(|words| *words != 0)?;
        let word = group * 64 + self.ranked_words[group].trailing_zeros() as usize;
        Some(word * 64 + self.ranked[word].trailing_zeros() as usize)
    }

    /// The entry that has been in the first cell longest.
    pub(super) fn first(&self, ranks: &Ranks) -> Option<EntryId> {
        self.lists[usize::from(ranks.cell[self.first_rank()?])].front()
    }

    /// The cells of these classes.
    pub(super) fn of(&self, classes: Range<usize>) -> &[List] {
        &self.lists[classes.start * BUCKETS..classes.end * BUCKETS]
    }

    /// The cells that are not empty, with their value, in order.
    pub(super) fn used(&self, ranks: &Ranks) -> impl Iterator<Item = (f32, &List)> {
        let words = self.ranked.iter().enumerate().filter(|(_, word)| **word != 0);
        let used =
            words.flat_map(|(n, word)| (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| n * 64 + bit));
        used.map(|rank| (ranks.value[rank], &self.lists[usize::from(ranks.cell[rank])]))
    }

    /// Takes over a new order.
    pub(super) fn rank(&mut self, ranks: &Ranks) {
        self.ranked.fill(0);
        self.ranked_words.fill(0);
        for (at, _) in self.lists.iter().enumerate().filter(|(_, list)| list.len() > 0) {
            set(&mut *self.ranked, usize::from(ranks.rank[at]), true);
            set(&mut self.ranked_words, usize::from(ranks.rank[at]) / 64, true);
        }
    }

    /// Moves entries that are too old for their bucket to the next one.
    pub(super) fn age(&mut self, slab: &mut Slab, ranks: &Ranks, ages: &Ages, now: Instant) {
        if now.0 < self.next_look {
            return;
        }
        for bucket in (0..BUCKETS).rev() {
            let Some(end) = ages.end_ms(bucket).filter(|_| self.look[bucket] <= now.0) else { continue };
            let mut moves = 0;
            for word in 0..CLASS_WORDS {
                let mut bits = self.classes[bucket][word];
                while bits != 0 {
                    let class = ClassId((word * 64 + bits.trailing_zeros() as usize) as u8);
                    bits &= bits - 1;
                    while let Some(id) = self.lists[cell(class, bucket)].front().filter(|_| moves < MAX_MOVES) {
                        let last = slab[id].last_access;
                        if now.0.saturating_sub(last.0) < end {
                            break;
                        }
                        moves += 1;
                        self.lists[cell(class, bucket)].unlink(slab, id);
                        self.push(slab, ranks, id, ages.since(now, last), false);
                    }
                    self.note(ranks, class, bucket);
                }
            }
            if moves < MAX_MOVES {
                self.look[bucket] = now.0 + (ages.width_ms(bucket) / LOOKS).max(1);
            }
        }
        self.next_look = self.look.into_iter().min().unwrap_or(0);
    }

    /// Number of entries.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.lists.iter().map(|list| list.len() as usize).sum()
    }
}
