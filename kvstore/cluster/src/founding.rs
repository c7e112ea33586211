//! Whether the first node of `--join` may begin a cluster.
//!
//! An empty data folder does not show whether the cluster is new, or whether this node has lost its disk. Silence does not show it
//! either, because the other nodes may start a moment later. The node therefore asks all others in the list, in rounds, and begins a
//! cluster only if a majority of the list, itself included, answers in one round that it has none.

use std::collections::BTreeSet;
use std::time::Duration;

/// The time that the other nodes get to start, even if a majority has no cluster. One of the rest could have it.
pub const BEGIN_AFTER: Duration = Duration::from_secs(5);

/// What another entry of the list has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedAnswer {
    /// It has not answered, or it runs an older release that cannot tell.
    Unknown,
    /// Its data folder belongs to a cluster, even if it is still starting or has no majority.
    HasCluster,
    /// Its data folder is empty, and it waits for a cluster.
    NoCluster {
        /// The random number of its start, which is the same under all its names.
        start: u32,
        /// It is the first of its own list, so it could begin a cluster too.
        is_first: bool,
    },
}

/// The result of a round. The indexes are those of the answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundingVerdict {
    /// This node begins a cluster.
    Begin,
    /// It would, but [`BEGIN_AFTER`] has not passed.
    TooEarly,
    /// This entry has a cluster, or had one when it last answered.
    ClusterAt(usize),
    /// This entry has the same nodes in another order, and takes precedence.
    OtherBegins(usize),
    /// A member of a cluster expects another member at the address of this node.
    Expected,
    /// Too few nodes have answered that they have no cluster. Both numbers include this node.
    NoMajority {
        /// The nodes without a cluster.
        answered: usize,
        /// The majority of the list.
        needed: usize,
    },
}

/// The decision of a node that has an empty data folder and is the first of its list.
#[derive(Clone, Debug)]
pub struct Founding {
    start: u32,
    is_forced: bool,
    /// The entries whose last definite answer was that they have a cluster.
    with_cluster: BTreeSet<usize>,
}

impl Founding {
    /// `start` is the random number of this start. `is_forced` (`--begin-cluster`) waives the majority.
    pub fn new(start: u32, is_forced: bool) -> Self {
        Self { start, is_forced, with_cluster: BTreeSet::new() }
    }

    /// Decides after a round. `answers` has one for each other entry of the list, always in the same order. `is_expected` says that a
    /// member of some cluster has called this node lately, and `waited` is the time since the first round began.
    pub fn decide(&mut self, answers: &[SeedAnswer], is_expected: bool, waited: Duration) -> FoundingVerdict {
        let mut without_cluster = BTreeSet::from([self.start]);
        let mut unknown = 0;
        let mut rival = None;
        for (index, answer) in answers.iter().enumerate() {
            match *answer {
                SeedAnswer::Unknown => unknown += 1,
                SeedAnswer::HasCluster => {
                    self.with_cluster.insert(index);
                }
                SeedAnswer::NoCluster { start, is_first } => {
                    self.with_cluster.remove(&index);
                    without_cluster.insert(start);
                    rival = rival.or((is_first && start < self.start).then_some(index));
                }
            }
        }
        let answered = without_cluster.len();
        let needed = (answered + unknown) / 2 + 1;
        if let Some(index) = self.with_cluster.first() {
            FoundingVerdict::ClusterAt(*index)
        } else if let Some(index) = rival {
            FoundingVerdict::OtherBegins(index)
        } else if is_expected && !self.is_forced {
            FoundingVerdict::Expected
        } else if answered < needed && !self.is_forced {
            FoundingVerdict::NoMajority { answered, needed }
        } else if waited < BEGIN_AFTER && !answers.is_empty() {
            FoundingVerdict::TooEarly
        } else {
            FoundingVerdict::Begin
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FoundingVerdict::{Begin, ClusterAt, Expected, NoMajority, OtherBegins, TooEarly};
    use super::SeedAnswer::{HasCluster, NoCluster, Unknown};
    use super::*;

    const OWN: u32 = 5;

    fn empty(start: u32) -> SeedAnswer {
        NoCluster { start, is_first: false }
    }

    fn verdict(answers: &[SeedAnswer]) -> FoundingVerdict {
        Founding::new(OWN, false).decide(answers, false, BEGIN_AFTER)
    }

    #[test]
    fn a_majority_of_the_list_must_have_no_cluster() {
        assert_eq!(verdict(&[Unknown]), NoMajority { answered: 1, needed: 2 });
        assert_eq!(verdict(&[Unknown, Unknown]), NoMajority { answered: 1, needed: 2 });
        assert_eq!(verdict(&[Unknown, empty(1)]), Begin);
        assert_eq!(verdict(&[Unknown, empty(1), Unknown]), NoMajority { answered: 2, needed: 3 });
        assert_eq!(verdict(&[Unknown, empty(1), Unknown, empty(2)]), Begin);
    }

    #[test]
    fn only_a_node_that_is_alone_in_its_list_begins_at_once() {
        let mut founding = Founding::new(OWN, false);
        assert_eq!(founding.decide(&[], false, Duration::ZERO), Begin);
        assert_eq!(founding.decide(&[empty(1), Unknown], false, Duration::ZERO), TooEarly);
    }

    #[test]
    fn a_node_with_two_names_counts_once() {
        let own = NoCluster { start: OWN, is_first: true };
        assert_eq!(verdict(&[own, Unknown]), NoMajority { answered: 1, needed: 2 });
        assert_eq!(verdict(&[empty(1), empty(1), Unknown, Unknown]), NoMajority { answered: 2, needed: 3 });
        assert_eq!(verdict(&[own, own, empty(1), Unknown]), Begin);
    }

    #[test]
    fn silence_ends_the_answer_that_a_node_has_no_cluster_but_not_the_opposite_one() {
        let mut founding = Founding::new(OWN, false);
        let mut round = |answers: [SeedAnswer; 2]| founding.decide(&answers, false, BEGIN_AFTER);
        assert_eq!(round([empty(1), HasCluster]), ClusterAt(1));
        assert_eq!(round([empty(1), Unknown]), ClusterAt(1));
        assert_eq!(round([empty(1), empty(2)]), Begin);
        assert_eq!(round([Unknown, Unknown]), NoMajority { answered: 1, needed: 2 });
    }

    #[test]
    fn one_of_two_first_nodes_begins() {
        assert_eq!(verdict(&[NoCluster { start: OWN - 1, is_first: true }]), OtherBegins(0));
        assert_eq!(verdict(&[NoCluster { start: OWN + 1, is_first: true }]), Begin);
    }

    #[test]
    fn a_call_from_a_member_outside_the_list_shows_that_a_cluster_exists() {
        assert_eq!(Founding::new(OWN, false).decide(&[empty(1), Unknown], true, BEGIN_AFTER), Expected);
    }

    #[test]
    fn the_flag_needs_no_answers_but_respects_a_cluster_in_the_list() {
        let mut forced = Founding::new(OWN, true);
        assert_eq!(forced.decide(&[Unknown, Unknown], true, BEGIN_AFTER), Begin);
        assert_eq!(forced.decide(&[Unknown, HasCluster], false, BEGIN_AFTER), ClusterAt(1));
    }
}
