//! Sessions that an engine expects to continue at a certain time. Shortly before, their blocks are loaded into DRAM.

use std::collections::{BTreeSet, HashMap};

use kvkeep_core::Instant;
use kvkeep_core::session::SessionName;
use parking_lot::Mutex;

/// Maximum number of expected sessions. If there are more, the last ones are forgotten.
const MAX_DUE: usize = 4096;

/// The expected sessions and their times on the monotonic clock.
#[derive(Default)]
pub(super) struct Due(Mutex<DueSessions>);

#[derive(Default)]
struct DueSessions {
    by_time: BTreeSet<(Instant, SessionName)>,
    by_name: HashMap<SessionName, Instant>,
}

impl Due {
    /// Replaces the time of a session. `None`: the session is not expected.
    pub(super) fn set(&self, name: SessionName, at: Option<Instant>) {
        let mut waiting = self.0.lock();
        if let Some(before) = waiting.by_name.remove(&name) {
            waiting.by_time.remove(&(before, name.clone()));
        }
        let Some(at) = at else { return };
        waiting.by_name.insert(name.clone(), at);
        waiting.by_time.insert((at, name));
        if waiting.by_time.len() > MAX_DUE
            && let Some((_, last)) = waiting.by_time.pop_last()
        {
            waiting.by_name.remove(&last);
        }
    }

    /// Removes and returns the sessions that are due.
    pub(super) fn take(&self, now: Instant) -> Vec<SessionName> {
        let mut waiting = self.0.lock();
        let mut due = Vec::new();
        while waiting.by_time.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, name)) = waiting.by_time.pop_first()
        {
            waiting.by_name.remove(&name);
            due.push(name);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::NamespaceId;
    use kvkeep_core::session::SessionId;

    use super::*;

    fn name(n: usize) -> SessionName {
        SessionName { namespace: NamespaceId(1), id: SessionId::new(&format!("s{n}")).unwrap() }
    }

    #[test]
    fn the_last_word_counts_and_those_due_last_are_dropped_at_the_bound() {
        let due = Due::default();
        due.set(name(0), Some(Instant(10)));
        due.set(name(0), Some(Instant(20)));
        due.set(name(1), Some(Instant(15)));
        due.set(name(2), Some(Instant(5)));
        due.set(name(2), None);
        assert!(due.take(Instant(14)).is_empty());
        assert_eq!(due.take(Instant(20)), [name(1), name(0)]);
        (0..=MAX_DUE).for_each(|n| due.set(name(n), Some(Instant(n as u64))));
        let all = due.take(Instant(u64::MAX));
        assert_eq!((all.len(), all.last()), (MAX_DUE, Some(&name(MAX_DUE - 1))));
    }
}
