//! Finds where the cached prefix ends: the largest boundary that satisfies the rules of all groups. It takes the
//! stored parts of one block after the other, without other input.
//!
//! One pass is enough, without memory per block. For each group, it counts the last parts that are stored without a gap, and
//! their bytes. Whenever all rules are satisfied, there is a new boundary.

use std::collections::VecDeque;

use crate::layout::KvLayout;
use crate::types::MissReason;

use super::namespace_layout::{LayoutRules, Need};
use super::parts::TrackedParts;

/// Bytes on the upper level, and bytes on the lower level only.
type LevelBytes = [u64; 2];

/// The state of one group during the pass.
#[derive(Clone, Debug, Default)]
struct GroupRun {
    /// Parts without a gap, up to the last one.
    parts: u32,
    /// Bytes of all parts that were found so far.
    sum: LevelBytes,
    /// For a window group: `sum` after each of the last parts, as many as the window has.
    recent: VecDeque<LevelBytes>,
    /// `sum` before the parts that the rule needs at the end of the last part.
    before: LevelBytes,
}

/// The first incomplete block after the boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// Its index in the prefix.
    pub index: u32,
    /// The reason; `None`: the directory has no record of it.
    pub reason: Option<MissReason>,
}

/// See the module.
pub(super) struct Boundary {
    rules: LayoutRules,
    runs: Vec<GroupRun>,
    /// Blocks added so far.
    pub seen: u32,
    /// No further block can change the boundary, because a group that needs all blocks has a gap.
    pub is_final: bool,
    /// Blocks before the boundary.
    pub blocks: u32,
    /// Bytes of the parts that are needed at the boundary.
    pub needed: LevelBytes,
    /// Why the boundary is not larger. `None`: it is after the last block, or no part of any group ends after it.
    pub gap: Option<Gap>,
}

impl Boundary {
    /// The state before the first block of a prefix.
    pub(super) fn new(layout: &KvLayout) -> Self {
        let rules = LayoutRules::of(layout);
        Self {
            runs: vec![GroupRun::default(); rules.groups.len()],
            rules,
            seen: 0,
            is_final: false,
            blocks: 0,
            needed: LevelBytes::default(),
            gap: None,
        }
    }

    /// Adds the next block: its stored parts in (group, rank) order, or why there is none, if known. Returns whether all its
    /// parts are stored.
    pub(super) fn add(&mut self, parts: &TrackedParts, gone: Option<MissReason>) -> bool {
        let index = self.seen;
        self.seen += 1;
        let mut rest = parts.iter().peekable();
        let mut whole = !parts.is_empty();
        let mut valid = u64::from(self.seen).is_multiple_of(self.rules.unit);
        let mut needed = LevelBytes::default();
        // The parts are in the order of the groups, so one pass over both is enough.
        for (i, (group, run)) in self.rules.groups.iter().zip(&mut self.runs).enumerate() {
            let (mut ranks, mut sum) = (0, run.sum);
            while let Some(p) = rest.next_if(|p| usize::from(p.group().0) == i) {
                ranks += 1;
                sum[p.fastest_level() as usize] += u64::from(p.len());
            }
            if !group.ends_at(index) {
                continue;
            }
            let here = ranks == group.ranks;
            if here {
                run.parts += 1;
                run.sum = sum;
            } else {
                run.parts = 0;
                whole = false;
            }
            let block_number = self.seen / group.span;
            valid &= match group.need {
                Need::All => {
                    self.is_final |= !here;
                    run.parts == block_number
                }
                Need::Last(window) => {
                    run.recent.push_back(run.sum);
                    if run.recent.len() > window as usize {
                        run.before = run.recent.pop_front().unwrap_or_default();
                    }
                    run.parts >= window.min(block_number)
                }
                Need::State => {
                    run.before = run.recent.pop_front().unwrap_or_default();
                    run.recent.push_back(run.sum);
                    here
                }
            };
            for (needed, (sum, before)) in needed.iter_mut().zip(run.sum.iter().zip(run.before)) {
                *needed += sum - before;
            }
        }
        if valid && !self.is_final {
            self.blocks = self.seen;
            self.needed = needed;
            self.gap = None;
        } else if !whole && self.gap.is_none() && self.rules.parts_at(index) > 0 {
            let reason = if parts.is_empty() { gone } else { Some(MissReason::Incomplete) };
            self.gap = Some(Gap { index, reason });
        }
        whole
    }

    /// Whether a part of the block at `index` is needed.
    pub(super) fn needs(&self, index: u32) -> bool {
        index < self.blocks
            && self.rules.groups.iter().filter(|g| g.ends_at(index)).any(|g| {
                let blocks_after = (self.blocks - index - 1) / g.span;
                match g.need {
                    Need::All => true,
                    Need::Last(window) => blocks_after < window,
                    Need::State => blocks_after == 0,
                }
            })
    }
}

#[cfg(test)]
mod tests {
    use super::super::parts::{Placed, TrackedPart};
    use super::super::testing::{layout, place, slot};
    use super::*;
    use crate::ids::Version;
    use crate::layout::Rule;
    use crate::types::{Durability, RetainedBy};

    /// The boundary of a prefix with one word per block and one letter per part: `u` on the upper level, `l` only on the
    /// lower level, `-` missing. Each part has 10 bytes.
    fn boundary(layout: &KvLayout, prefix: &str) -> Boundary {
        let mut boundary = Boundary::new(layout);
        for (index, word) in (0..).zip(prefix.split(' ')) {
            let mut parts = Vec::new();
            for ((group, rank), letter) in layout.parts_at(index).zip(word.chars()) {
                let part = TrackedPart::new(group, rank, Version(1), 10, Durability::Cached, RetainedBy::Caller);
                match letter {
                    'u' => parts.push(part.placed(Placed::Upper(slot(0)))),
                    'l' => parts.push(part.placed(Placed::Lower(place(0)))),
                    _ => {}
                }
            }
            let is_whole = parts.len() == layout.parts_at(index).count() && !parts.is_empty();
            assert_eq!(boundary.add(&TrackedParts::Several(parts), None), is_whole);
        }
        boundary
    }

    fn of(groups: &[(Rule, u32, u16)], prefix: &str) -> (u32, u64, u64) {
        let boundary = boundary(&layout(groups), prefix);
        (boundary.blocks, boundary.needed[0], boundary.needed[1])
    }

    #[test]
    fn a_group_of_all_blocks_ends_at_its_first_gap() {
        let all = [(Rule::All, 1, 1)];
        assert_eq!(of(&all, "u l u"), (3, 20, 10));
        assert_eq!(of(&all, "u l - u"), (2, 10, 10));
        assert_eq!(of(&all, "- u u"), (0, 0, 0));
        assert!(boundary(&layout(&all), "u -").is_final && !boundary(&layout(&all), "u u").is_final);
        assert_eq!(of(&[(Rule::All, 1, 2)], "uu ul u- uu"), (2, 30, 10), "a block without one of its ranks is a gap");
    }

    #[test]
    fn a_window_needs_its_last_blocks_only() {
        let window = [(Rule::Window { tokens: 2 }, 1, 1)];
        assert_eq!(of(&window, "- l u"), (3, 10, 10));
        assert_eq!(of(&window, "u - u"), (1, 10, 0), "at the start, a window needs only the first block");
        assert_eq!(of(&window, "u u - u u u -"), (6, 20, 0));
    }

    #[test]
    fn a_state_needs_the_block_at_the_boundary() {
        let state = [(Rule::State, 1, 1)];
        assert_eq!(of(&state, "- l -"), (2, 0, 10));
        assert_eq!(of(&state, "u u u"), (3, 10, 0));
    }

    #[test]
    fn a_boundary_lies_where_a_block_of_every_group_ends() {
        let groups = [(Rule::All, 1, 1), (Rule::All, 2, 1)];
        assert_eq!(of(&groups, "u uu u"), (2, 30, 0));
        assert_eq!(of(&groups, "u u- u uu"), (0, 0, 0));
        assert_eq!(of(&[(Rule::All, 1, 1), (Rule::State, 2, 1)], "u u- u uu u"), (4, 50, 0));
    }

    #[test]
    fn the_first_gap_after_the_boundary_says_why_it_is_not_larger() {
        let gap = |groups, prefix| boundary(&layout(groups), prefix).gap;
        assert_eq!(gap(&[(Rule::All, 1, 1)], "u u"), None);
        assert_eq!(gap(&[(Rule::All, 1, 1)], "u - -"), Some(Gap { index: 1, reason: None }));
        assert_eq!(gap(&[(Rule::All, 1, 2)], "uu u- --"), Some(Gap { index: 1, reason: Some(MissReason::Incomplete) }));
        assert_eq!(gap(&[(Rule::Window { tokens: 1 }, 1, 1)], "- u - -"), Some(Gap { index: 2, reason: None }));
        let mut evicted = boundary(&layout(&[(Rule::All, 1, 1)]), "u");
        assert!(!evicted.add(&TrackedParts::None, Some(MissReason::Evicted)));
        assert_eq!(evicted.gap, Some(Gap { index: 1, reason: Some(MissReason::Evicted) }));
    }

    #[test]
    fn what_the_boundary_needs_follows_from_the_rules() {
        let needed = |groups: &[(Rule, u32, u16)], prefix| {
            let boundary = boundary(&layout(groups), prefix);
            (0..boundary.seen).filter(|index| boundary.needs(*index)).collect::<Vec<_>>()
        };
        assert_eq!(needed(&[(Rule::All, 1, 1)], "u u - u"), [0, 1]);
        assert_eq!(needed(&[(Rule::Window { tokens: 2 }, 1, 1)], "u u u u"), [2, 3]);
        assert_eq!(needed(&[(Rule::State, 2, 1)], "- u - u -"), [3]);
    }
}
