//! What the client of one conversation may see, given what was acknowledged to it and to the operator.

use std::collections::BTreeSet;

/// The token ids of a conversation. `None`: it does not exist.
pub type Conversation = Option<Vec<u32>>;

/// A set of states. `None`: all, because an operator has accepted a loss.
type States = Option<BTreeSet<Conversation>>;

#[derive(Debug)]
pub struct Acknowledged {
    /// Several, if the result of a call or of a disaster is unknown.
    now: States,
    /// The states since the status last showed that the archive has everything.
    since_archived: States,
    /// The storage or a disk has lost some of its data.
    pub is_harmed: bool,
}

impl Default for Acknowledged {
    fn default() -> Self {
        Self { now: Some([None].into()), since_archived: Some([None].into()), is_harmed: false }
    }
}

impl Acknowledged {
    /// A call that leads to a state has succeeded, or may have.
    pub fn change(&mut self, state: &Conversation, is_certain: bool) {
        if is_certain {
            self.now = Some(BTreeSet::new());
        }
        [&mut self.now, &mut self.since_archived]
            .into_iter()
            .flatten()
            .for_each(|states| states.extend([state.clone()]));
    }

    /// Returns whether the owner of the archive may show a state, which is certain from then on.
    pub fn read(&mut self, state: &Conversation) -> bool {
        let is_allowed = self.now.as_ref().is_none_or(|states| states.contains(state));
        if is_allowed {
            self.change(state, true);
        }
        is_allowed
    }

    /// Returns whether another cluster may show a state.
    pub fn may_be_archived(&self, state: &Conversation) -> bool {
        self.since_archived.as_ref().is_none_or(|states| states.contains(state))
    }

    pub fn may_be_deleted(&self) -> bool {
        self.now.as_ref().is_none_or(|states| states.contains(&None))
    }

    pub fn set_archived(&mut self) {
        self.since_archived.clone_from(&self.now);
    }

    /// The cluster is gone with all that it had not archived.
    pub fn lose_cluster(&mut self) {
        self.now.clone_from(&self.since_archived);
    }

    pub fn accept_loss(&mut self) {
        self.now = None;
        self.since_archived = None;
    }
}
