//! Predicts when an agent sends its next request, so that KVKeep can keep its KV cache until then. The prediction comes
//! from the *gaps* between its past replies and the requests that followed them, and reaches KVKeep as a hint.
//!
//! A hint replaces what the eviction policy has learned about a block, so it must know more than the policy does. A fixed time for each ending
//! does not, and neither do the few gaps of a chat: both cost hits in the public traces.
//!
//! Only agents get a time: from their second tool call on, and after an answer once they have returned from one. It is
//! a moving mean, kept separately for tool calls and answers. No session is ever reported as finished.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::turn::{Ending, Turn};

/// Sessions in each of the two generations. A forgotten session is learned again.
const GENERATION: usize = 32_768;
/// Weight of the newest gap in a mean.
const NEWEST_WEIGHT: f64 = 0.2;
/// Gaps count as at least and at most this many seconds, so that one night does not outweigh a day of work.
const GAP_SECONDS: (f64, f64) = (1.0, 3600.0);

#[derive(Default)]
pub struct GapPredictor(Mutex<GapsBySession>);

#[derive(Default)]
struct GapsBySession {
    recent: HashMap<String, SessionGaps>,
    older: HashMap<String, SessionGaps>,
}

#[derive(Default)]
struct SessionGaps {
    /// The reply that no request has followed yet. The wall clock also counts the time in which a laptop sleeps.
    waiting: Option<(Ending, SystemTime)>,
    after_call: MeanGap,
    after_answer: MeanGap,
}

/// A moving geometric mean, because gaps range from seconds to hours.
#[derive(Default)]
struct MeanGap {
    log_seconds: f64,
    count: u32,
}

impl GapPredictor {
    pub fn arrived(&self, turn: &Turn) {
        if let Some(session) = &turn.session {
            self.0.lock().of(&session.id).arrived(SystemTime::now());
        }
    }

    /// Whether this gateway has answered the session within some time.
    pub fn has_answered(&self, session: &str, within: Duration) -> bool {
        let waiting = self.0.lock().recent.get(session).and_then(|pace| pace.waiting);
        waiting.is_some_and(|(_, at)| at.elapsed().is_ok_and(|time| time < within))
    }

    pub fn ended(&self, turn: &Turn, ending: Ending) -> Option<Duration> {
        let session = turn.session.as_ref()?;
        self.0.lock().of(&session.id).ended(ending, SystemTime::now())
    }
}

impl GapsBySession {
    fn of(&mut self, id: &str) -> &mut SessionGaps {
        let (id, pace) = (self.recent.remove_entry(id).or_else(|| self.older.remove_entry(id)))
            .unwrap_or_else(|| (id.to_owned(), SessionGaps::default()));
        if self.recent.len() >= GENERATION {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.entry(id).or_insert(pace)
    }
}

impl SessionGaps {
    fn arrived(&mut self, now: SystemTime) {
        // A clock that was set back measures nothing.
        if let Some((ending, at)) = self.waiting.take()
            && let Ok(gap) = now.duration_since(at)
        {
            self.after(ending).add(gap);
        }
    }

    fn ended(&mut self, ending: Ending, now: SystemTime) -> Option<Duration> {
        self.waiting = Some((ending, now));
        let is_agent = self.after_call.count > 0;
        self.after(ending).get().filter(|_| is_agent)
    }

    fn after(&mut self, ending: Ending) -> &mut MeanGap {
        match ending {
            Ending::ToolCall => &mut self.after_call,
            Ending::Answer => &mut self.after_answer,
        }
    }
}

impl MeanGap {
    fn add(&mut self, gap: Duration) {
        self.count = self.count.saturating_add(1);
        let weight = NEWEST_WEIGHT.max(1.0 / f64::from(self.count));
        self.log_seconds += weight * (gap.as_secs_f64().clamp(GAP_SECONDS.0, GAP_SECONDS.1).ln() - self.log_seconds);
    }

    fn get(&self) -> Option<Duration> {
        (self.count > 0).then(|| Duration::from_secs_f64(self.log_seconds.exp()))
    }
}

#[cfg(test)]
mod tests {
    use super::Ending::{Answer, ToolCall};
    use super::*;

    /// Returns the predicted seconds after each reply. A step is the ending of a reply, and the gap that follows.
    fn predictions(steps: &[(Ending, u64)]) -> Vec<Option<u64>> {
        let mut pace = SessionGaps::default();
        let mut now = SystemTime::UNIX_EPOCH;
        let step = |(ending, gap): &(Ending, u64)| {
            pace.arrived(now);
            now += Duration::from_secs(7);
            let due = pace.ended(*ending, now);
            now += Duration::from_secs(*gap);
            due.map(|due| due.as_secs_f64().round() as u64)
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn each_ending_is_predicted_from_its_own_gaps() {
        let steps = [(ToolCall, 4), (ToolCall, 16), (Answer, 300), (ToolCall, 8), (Answer, 1)];
        assert_eq!(predictions(&steps), [None, Some(4), None, Some(8), Some(300)]);
    }

    #[test]
    fn a_session_without_tool_calls_gets_no_hint() {
        assert_eq!(predictions(&[(Answer, 60); 5]), [None; 5]);
    }

    #[test]
    fn a_new_pace_replaces_the_former_one_but_a_single_pause_does_not() {
        let last = |steps: &[&[_]]| predictions(&steps.concat()).pop().flatten();
        assert_eq!(last(&[&[(ToolCall, 2); 100], &[(ToolCall, 50); 30]]), Some(50));
        assert_eq!(last(&[&[(ToolCall, 2); 100], &[(ToolCall, 86_400); 2]]), Some(9));
    }

    #[test]
    fn memory_is_bounded_and_keeps_the_active_sessions() {
        let mut paces = GapsBySession::default();
        paces.of("active").after_call.add(Duration::from_secs(5));
        for n in 0..3 * GENERATION {
            paces.of(&n.to_string());
            if n % 1000 == 0 {
                assert_eq!(paces.of("active").after_call.count, 1);
            }
        }
        assert!(paces.recent.len() + paces.older.len() <= 2 * GENERATION);
    }
}
