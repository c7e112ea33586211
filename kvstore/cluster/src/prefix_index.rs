//! [`PrefixIndex`]: the prefixes that the other nodes have advertised.
//!
//! Each node sends a list of its prefixes when it connects, and then changes of this list. If it connects again, a new list
//! begins, and the entries of the old one are ignored. They are removed later, a part of the index at a time, so that lookups
//! do not wait.

use hashbrown::HashTable;
use kvkeep_core::{Digest, MemberId};
use parking_lot::{Mutex, RwLock};

use crate::positions::{PrefixHash, is_advertised, max_gap};

/// The index consists of this many tables with a lock each.
const SHARDS: usize = 64;
/// Maximum number of lists whose entries are not removed yet.
const MAX_LISTS: usize = u16::MAX as usize;

/// The list of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ListId(u16);

/// An entry of 12 bytes. The hash is in two parts, because a `u64` would add 4 bytes of padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    hash: [u32; 2],
    list: ListId,
}

impl Entry {
    fn new(prefix: PrefixHash, list: ListId) -> Self {
        Self { hash: [prefix.0 as u32, (prefix.0 >> 32) as u32], list }
    }

    fn prefix(self) -> u64 {
        u64::from(self.hash[0]) | u64::from(self.hash[1]) << 32
    }
}

/// The state of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListState {
    Free,
    /// The prefixes of this member.
    Of(MemberId),
    /// The member has a newer list. The number stays reserved, because the connection of this one can still use it.
    Replaced,
    /// Its entries are being removed.
    Ended,
}

/// Blocks of a prompt that one node advertises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// The node.
    pub member: MemberId,
    /// The index of its first advertised block in the prompt.
    pub first: usize,
    /// The same for its last one. The node can have further blocks, which it does not advertise.
    pub last: usize,
}

/// The prefixes of all other nodes.
pub struct PrefixIndex {
    shards: Vec<RwLock<HashTable<Entry>>>,
    lists: RwLock<Vec<ListState>>,
    /// Locked while the entries of ended lists are removed.
    sweeping: Mutex<()>,
}

impl Default for PrefixIndex {
    fn default() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            lists: RwLock::default(),
            sweeping: Mutex::default(),
        }
    }
}

impl PrefixIndex {
    fn shard(&self, prefix: PrefixHash) -> &RwLock<HashTable<Entry>> {
        // The table uses the lower bits.
        &self.shards[(prefix.0 >> 58) as usize % SHARDS]
    }

    /// Begins an empty list of a member. It replaces an earlier one, which must still be [ended](Self::end). `None`: there are too
    /// many lists.
    pub fn begin(&self, member: MemberId) -> Option<ListId> {
        let mut lists = self.lists.write();
        lists.iter_mut().filter(|list| **list == ListState::Of(member)).for_each(|list| *list = ListState::Replaced);
        let free = lists.iter().position(|list| *list == ListState::Free);
        let at = match free {
            Some(at) => at,
            None if lists.len() < MAX_LISTS => {
                lists.push(ListState::Free);
                lists.len() - 1
            }
            None => return None,
        };
        lists[at] = ListState::Of(member);
        Some(ListId(at as u16))
    }

    /// Ends a list: its entries are not used any more. [`Self::sweep`] removes them.
    pub fn end(&self, list: ListId) {
        if let Some(state @ (ListState::Of(_) | ListState::Replaced)) = self.lists.write().get_mut(usize::from(list.0))
        {
            *state = ListState::Ended;
        }
    }

    /// Whether lookups use this list.
    pub fn is_current(&self, list: ListId) -> bool {
        matches!(self.lists.read().get(usize::from(list.0)), Some(ListState::Of(_)))
    }

    /// Changes a list.
    pub fn change(&self, list: ListId, added: &[PrefixHash], removed: &[PrefixHash]) {
        for prefix in added {
            let entry = Entry::new(*prefix, list);
            let mut table = self.shard(*prefix).write();
            if table.find(prefix.0, |known| *known == entry).is_none() {
                table.insert_unique(prefix.0, entry, |entry| entry.prefix());
            }
        }
        removed.iter().for_each(|prefix| self.remove(list, *prefix));
    }

    fn remove(&self, list: ListId, prefix: PrefixHash) {
        let entry = Entry::new(prefix, list);
        if let Ok(found) = self.shard(prefix).write().find_entry(prefix.0, |known| *known == entry) {
            found.remove();
        }
    }

    /// Those of `members` that advertise a block, in the same order.
    pub fn holders(&self, prefix: PrefixHash, members: &[MemberId]) -> Vec<MemberId> {
        let bits = self.holder_bits(&self.lists.read(), prefix, members);
        members.iter().zip(0..u64::BITS).filter(|(_, bit)| bits >> bit & 1 == 1).map(|(member, _)| *member).collect()
    }

    /// Whether any node advertises this.
    pub fn contains(&self, prefix: PrefixHash) -> bool {
        self.shard(prefix).read().find(prefix.0, |entry| entry.prefix() == prefix.0).is_some()
    }

    /// One bit for each of the first 64 `members`, which is set if it advertises the block.
    fn holder_bits(&self, lists: &[ListState], prefix: PrefixHash, members: &[MemberId]) -> u64 {
        let table = self.shard(prefix).read();
        let same = table.iter_hash(prefix.0).filter(|entry| entry.prefix() == prefix.0);
        let bits = same.filter_map(|entry| {
            let list = lists.get(usize::from(entry.list.0))?;
            1u64.checked_shl(members.iter().position(|member| *list == ListState::Of(*member))? as u32)
        });
        bits.fold(0, |all, bit| all | bit)
    }

    /// The advertised blocks of a prompt from the index `from` on, with their [holders](Self::holder_bits).
    ///
    /// The list of blocks need not begin where the prompt does, so every block is looked up. Far behind the last advertised one, only
    /// a model with a sliding window can have more, and it is enough to try those that every node advertises.
    fn advertised<'a>(
        &'a self,
        blocks: &'a [Digest],
        from: usize,
        tokens_per_block: u32,
        members: &'a [MemberId],
    ) -> impl Iterator<Item = (usize, u64)> + 'a {
        let (lists, reach, mut last) = (self.lists.read(), 2 * max_gap(tokens_per_block), from);
        blocks.iter().enumerate().skip(from).filter_map(move |(index, digest)| {
            if index > last + reach && !is_advertised(index as u32, tokens_per_block) {
                return None;
            }
            let bits = Some(self.holder_bits(&lists, digest.into(), members)).filter(|bits| *bits != 0)?;
            last = index;
            Some((index, bits))
        })
    }

    /// Whether [`Self::stretches`] would find any.
    pub fn has_any(&self, blocks: &[Digest], from: usize, tokens_per_block: u32, members: &[MemberId]) -> bool {
        self.advertised(blocks, from, tokens_per_block, members).next().is_some()
    }

    /// Divides the blocks of a prompt from the index `from` on among as few of `members` as possible. Of those with the same blocks,
    /// the first one is chosen.
    pub fn stretches(
        &self,
        blocks: &[Digest],
        from: usize,
        tokens_per_block: u32,
        members: &[MemberId],
    ) -> Vec<Stretch> {
        let (mut stretches, mut have_all) = (Vec::<Stretch>::new(), 0);
        for (index, holders) in self.advertised(blocks, from, tokens_per_block, members) {
            let continued =
                stretches.pop_if(|last| have_all & holders != 0 && index - last.last <= max_gap(tokens_per_block));
            have_all = if continued.is_some() { have_all & holders } else { holders };
            let member = members[have_all.trailing_zeros() as usize];
            stretches.push(Stretch { member, first: continued.map_or(index, |stretch| stretch.first), last: index });
        }
        stretches
    }

    /// Removes the entries of ended lists. Locks one table at a time.
    pub fn sweep(&self) {
        let Some(_sweeping) = self.sweeping.try_lock() else { return };
        let ended: Vec<bool> = self.lists.read().iter().map(|list| *list == ListState::Ended).collect();
        if !ended.contains(&true) {
            return;
        }
        for shard in &self.shards {
            shard.write().retain(|entry| !ended.get(usize::from(entry.list.0)).is_some_and(|ended| *ended));
        }
        let mut lists = self.lists.write();
        lists.iter_mut().zip(ended).filter(|(_, ended)| *ended).for_each(|(list, _)| *list = ListState::Free);
    }

    /// Number of entries, including those of ended lists.
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    /// Whether the index is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: MemberId = MemberId(1);
    const B: MemberId = MemberId(2);

    fn prompt() -> Vec<Digest> {
        (1..=300u128).map(|n| Digest::from_bytes(n.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes())).collect()
    }

    fn prefixes(indexes: impl IntoIterator<Item = usize>) -> Vec<PrefixHash> {
        let prompt = prompt();
        indexes.into_iter().map(|index| PrefixHash::from(&prompt[index])).collect()
    }

    fn find(index: &PrefixIndex, from: usize, members: &[MemberId]) -> Vec<(MemberId, usize, usize)> {
        let stretches = index.stretches(&prompt(), from, 16, members);
        assert_eq!(index.has_any(&prompt(), from, 16, members), !stretches.is_empty());
        stretches.iter().map(|stretch| (stretch.member, stretch.first, stretch.last)).collect()
    }

    #[test]
    fn the_longest_stretch_counts_and_then_the_order_of_the_nodes() {
        let index = PrefixIndex::default();
        let (a, b) = (index.begin(A).unwrap(), index.begin(B).unwrap());
        index.change(a, &prefixes(0..3), &[]);
        index.change(b, &prefixes(0..2), &[]);
        assert_eq!(find(&index, 0, &[B, A]), [(A, 0, 2)]);
        assert_eq!(find(&index, 0, &[B]), [(B, 0, 1)], "A does not answer");
        assert_eq!(find(&index, 3, &[A, B]), []);
        index.change(a, &prefixes([1]), &prefixes([2]));
        assert_eq!(find(&index, 0, &[B, A]), [(B, 0, 1)]);
        assert_eq!(index.holders(prefixes([1])[0], &[B, MemberId(3), A]), [B, A]);
        assert_eq!(index.len(), 4, "a prefix that is added twice has one entry");
    }

    #[test]
    fn a_prompt_is_divided_among_the_nodes_that_have_its_pieces() {
        let index = PrefixIndex::default();
        let (a, b) = (index.begin(A).unwrap(), index.begin(B).unwrap());
        index.change(a, &prefixes((0..50).chain(70..90).chain(250..270)), &[]);
        index.change(b, &prefixes(40..70), &[]);
        assert_eq!(find(&index, 10, &[A, B]), [(A, 10, 49), (B, 50, 69), (A, 70, 89), (A, 255, 269)]);
    }

    #[test]
    fn a_node_that_advertises_few_blocks_is_found_wherever_the_lookup_begins() {
        let index = PrefixIndex::default();
        index.change(index.begin(A).unwrap(), &prefixes((0..300).filter(|n| is_advertised(*n as u32, 16))), &[]);
        for skipped in 0..=287 {
            let [stretch] = index.stretches(&prompt()[skipped..], 0, 16, &[A])[..] else { panic!("{skipped}") };
            assert_eq!(stretch.last + skipped, 287);
        }
    }

    #[test]
    fn a_connection_that_ends_late_does_not_end_the_list_of_another_node() {
        let index = PrefixIndex::default();
        let (old, new) = (index.begin(A).unwrap(), index.begin(A).unwrap());
        assert!(!index.is_current(old) && index.is_current(new));
        index.sweep();
        index.change(index.begin(B).unwrap(), &prefixes(0..3), &[]);
        index.end(old);
        assert_eq!(find(&index, 0, &[A, B]), [(B, 0, 2)]);
    }

    /// A node that restarts with an empty disk sends an empty list.
    #[test]
    fn a_new_list_replaces_the_old_one_at_once() {
        let index = PrefixIndex::default();
        let old = index.begin(A).unwrap();
        index.change(old, &prefixes(0..3), &[]);
        let new = index.begin(A).unwrap();
        assert_ne!(old, new, "its entries are still there");
        assert_eq!(find(&index, 0, &[A]), []);
        index.change(new, &prefixes([1]), &[]);
        index.end(old);
        index.sweep();
        assert_eq!((index.len(), find(&index, 0, &[A])), (1, vec![(A, 1, 1)]));
        index.end(new);
        index.sweep();
        assert!(index.is_empty());
        assert_eq!(index.begin(B).unwrap(), old, "its number is free again");
    }
}
