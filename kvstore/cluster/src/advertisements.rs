//! [`Advertisements`]: the prefixes that this node advertises, and the recent changes of this set. Each other node gets the
//! whole set when it connects, and then the changes.

use std::collections::{HashSet, VecDeque};

use crate::positions::PrefixHash;

/// A change of the set: the prefix, and whether it is in the set now.
type Change = (PrefixHash, bool);

/// The advertised prefixes of a node.
#[derive(Debug)]
pub struct Advertisements {
    advertised: HashSet<PrefixHash>,
    /// The newest changes. The last one has the number `changes`.
    log: VecDeque<Change>,
    changes: u64,
    max_advertised: usize,
    max_log: usize,
    dropped: u64,
}

/// Result of [`Advertisements::after`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Changes {
    /// The changes after a number, in order. A prefix can change several times.
    Some {
        /// Prefixes that are advertised now.
        added: Vec<PrefixHash>,
        /// Prefixes that are not advertised any more.
        removed: Vec<PrefixHash>,
        /// Continue after this number.
        next: u64,
    },
    /// The log does not have all changes any more. Send the whole set: [`Advertisements::all`].
    TooOld,
}

impl Advertisements {
    /// An empty set of at most `max_advertised` prefixes, with a log of the last `max_log` changes.
    pub fn new(max_advertised: usize, max_log: usize) -> Self {
        Self {
            advertised: HashSet::new(),
            log: VecDeque::new(),
            changes: 0,
            max_advertised,
            max_log: max_log.max(1),
            dropped: 0,
        }
    }

    /// Records whether this node has the prefix. If the set is full, a new prefix is not advertised.
    pub fn set(&mut self, prefix: PrefixHash, is_cached: bool) {
        if is_cached && self.advertised.len() >= self.max_advertised && !self.advertised.contains(&prefix) {
            self.dropped += 1;
            return;
        }
        let changed = if is_cached { self.advertised.insert(prefix) } else { self.advertised.remove(&prefix) };
        if changed {
            self.changes += 1;
            self.log.push_back((prefix, is_cached));
            if self.log.len() > self.max_log {
                self.log.pop_front();
            }
        }
    }

    /// Removes all prefixes that are not in `cached`, and adds the others. Repairs the set after events were lost.
    pub fn replace(&mut self, cached: &HashSet<PrefixHash>) {
        let gone: Vec<_> = self.advertised.difference(cached).copied().collect();
        gone.into_iter().for_each(|prefix| self.set(prefix, false));
        cached.iter().for_each(|prefix| self.set(*prefix, true));
    }

    /// At most `most` changes after this number.
    pub fn after(&self, seen: u64, most: usize) -> Changes {
        let first = self.changes - self.log.len() as u64;
        if seen < first || seen > self.changes {
            return Changes::TooOld;
        }
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        let changes = self.log.iter().skip((seen - first) as usize).take(most);
        let count = changes.clone().count() as u64;
        // A receiver adds first and removes then, so only the last change of a prefix may be in the lists.
        let mut last = HashSet::new();
        for (prefix, is_cached) in changes.rev().filter(|(prefix, _)| last.insert(*prefix)) {
            if *is_cached { &mut added } else { &mut removed }.push(*prefix);
        }
        Changes::Some { added, removed, next: seen + count }
    }

    /// The whole set, and the number after which its changes continue.
    pub fn all(&self) -> (Vec<PrefixHash>, u64) {
        (self.advertised.iter().copied().collect(), self.changes)
    }

    /// Number of advertised prefixes.
    pub fn len(&self) -> usize {
        self.advertised.len()
    }

    /// Maximum number of advertised prefixes.
    pub fn limit(&self) -> usize {
        self.max_advertised
    }

    /// Whether no prefix is advertised.
    pub fn is_empty(&self) -> bool {
        self.advertised.is_empty()
    }

    /// Number of the last change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// How often a prefix was not advertised because the set was full.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A receiver that applies the whole set and all changes has the same set, however it reads them.
        #[test]
        fn a_receiver_has_the_same_set(
            steps in proptest::collection::vec((0..20u64, any::<bool>(), 0..4usize), 0..200),
        ) {
            let mut ours = Advertisements::new(15, 8);
            let (mut theirs, mut seen) = (HashSet::new(), 0);
            let mut read = |ours: &Advertisements, most| match ours.after(seen, most) {
                Changes::TooOld => {
                    let (all, next) = ours.all();
                    (theirs, seen) = (all.into_iter().collect(), next);
                    theirs.clone()
                }
                Changes::Some { added, removed, next } => {
                    theirs.extend(added);
                    removed.iter().for_each(|prefix| { theirs.remove(prefix); });
                    seen = next;
                    theirs.clone()
                }
            };
            for (prefix, is_cached, most) in steps {
                ours.set(PrefixHash(prefix), is_cached);
                read(&ours, most);
            }
            let theirs = read(&ours, usize::MAX);
            prop_assert!(ours.len() <= 15);
            prop_assert_eq!(theirs, ours.all().0.into_iter().collect::<HashSet<_>>());
        }
    }

    #[test]
    fn a_comparison_with_the_directory_repairs_the_set() {
        let mut set = Advertisements::new(10, 10);
        [1, 2].into_iter().for_each(|n| set.set(PrefixHash(n), true));
        set.replace(&HashSet::from([PrefixHash(2), PrefixHash(3)]));
        let mut all = set.all().0;
        all.sort();
        assert_eq!(all, [PrefixHash(2), PrefixHash(3)]);
        assert_eq!(set.changes(), 4);
    }
}
