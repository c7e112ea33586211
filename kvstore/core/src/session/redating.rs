//! Lets sessions with a wrong stamp expire on time.
//!
//! The log's clock never goes back. Once a wrong clock has pushed it ahead, every change therefore gets a time in the future, and a
//! time to live that counted from there would not end. The leader gives each such session the present as a new start, which lasts
//! until its next change. Since the new start is later than the real change, the session does not expire early.

use serde::{Deserialize, Serialize};

use super::table::{SessionTable, Write};
use super::{Session, SessionName};
use crate::clock::{TOLERANCE_MS, Times};

/// The start of a time to live that replaces the time of the last change. Both fields are 0 if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlStart {
    from_ms: u64,
    /// The time in the future that it has replaced. The clock that took it for the future may have been the wrong one, so the start
    /// is renewed if that time arrives.
    replaced_ms: u64,
}

impl Session {
    /// The time from which the time to live counts.
    pub fn ttl_start_ms(&self) -> u64 {
        if self.is_redated() { self.ttl_start.from_ms } else { self.changed_ms }
    }

    pub(super) fn is_redated(&self) -> bool {
        self.ttl_start.from_ms != 0
    }

    pub(super) fn awaits_replaced_time(&self) -> bool {
        self.ttl_start.replaced_ms != 0
    }

    /// Whether only the cluster can tell when the session expires. An archived copy has just the time of the last change.
    pub fn expires_only_here(&self, now_ms: u64) -> bool {
        self.is_redated() || self.ttl_ms != 0 && is_future(self.changed_ms, now_ms)
    }

    /// Whether the time to live counts from a wrong time.
    pub fn is_misdated(&self, times: &Times) -> bool {
        let start_ms = self.ttl_start_ms();
        let has_arrived = self.awaits_replaced_time() && self.ttl_start.replaced_ms <= times.stamp_ms;
        self.ttl_ms != 0 && (is_future(start_ms, times.stamp_ms) || has_arrived || times.outdated.contains(&start_ms))
    }
}

fn is_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(TOLERANCE_MS)
}

impl SessionTable {
    /// The latest time that a command or a session has had since the state was loaded.
    pub fn newest_ms(&self) -> u64 {
        self.newest_ms
    }

    /// Returns the sessions that need a [`Redate`](super::SessionCommand::Redate). It looks at all sessions only if there can be any.
    pub fn misdated(&self, times: &Times) -> Vec<SessionName> {
        if !is_future(self.newest_ms, times.stamp_ms) && self.awaiting_replaced_time == 0 && times.outdated.is_empty() {
            return Vec::new();
        }
        self.all.iter().filter(|(_, session)| session.is_misdated(times)).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn redate(&mut self, names: &[SessionName], now_ms: u64, writes: &mut Vec<Write>) {
        self.note_edits(writes);
        for name in names {
            self.store_head(name, writes, |session| {
                let replaced_ms = session.ttl_start_ms().max(session.ttl_start.replaced_ms);
                let replaced_ms = if replaced_ms > now_ms { replaced_ms } else { 0 };
                session.ttl_start = TtlStart { from_ms: now_ms.max(1), replaced_ms };
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Machine, name};
    use super::super::{Declared, SessionCommand};
    use super::*;
    use crate::ids::{TenantId, WeightsVersion};

    const DAY: u64 = 86_400_000;

    fn open(m: &mut Machine, n: u8, stamp_ms: u64) {
        m.now_ms = stamp_ms;
        let open = SessionCommand::Open {
            name: name(n),
            tenant: TenantId(0),
            weights_version: WeightsVersion(1),
            uid: u64::from(n) + 1,
            declared: Declared { ttl_ms: 7 * DAY, ..Declared::default() },
            from: None,
        };
        m.apply(open).unwrap();
    }

    /// Does what the leader does at this time, and returns the days on which the sessions then expire.
    fn ends(m: &mut Machine, stamp_ms: u64, outdated: std::ops::Range<u64>) -> Vec<u64> {
        let times = Times { stamp_ms, outdated, ..Times::default() };
        let names = m.reloaded().misdated(&times);
        m.apply(SessionCommand::Redate { now_ms: stamp_ms, names }).unwrap();
        assert_eq!(m.sessions.misdated(&times), []);
        assert!(m.reloaded().iter().eq(m.sessions.iter()));
        m.sessions.due(u64::MAX).map(|(_, session)| session.expires_ms().unwrap() / DAY).collect()
    }

    #[test]
    fn with_a_log_that_is_ahead_sessions_expire_their_time_to_live_after_their_last_change() {
        let mut m = Machine::default();
        open(&mut m, 0, 100 * DAY);
        open(&mut m, 1, 500 * DAY);
        assert_eq!(ends(&mut m, 101 * DAY, 0..0), [107, 108]);
        assert_eq!(ends(&mut m, 102 * DAY, 0..0), [107, 108]);
        m.append(1, 0, 1, None).unwrap();
        assert!(m.sessions.due(200 * DAY).all(|(due, _)| *due == name(0)));
        assert_eq!(ends(&mut m, 103 * DAY, 0..0), [107, 110]);
    }

    #[test]
    fn a_clock_that_was_behind_shortens_no_time_to_live() {
        let mut m = Machine::default();
        open(&mut m, 0, 100 * DAY);
        assert_eq!(ends(&mut m, 50 * DAY, 0..0), [57]);
        assert_eq!(ends(&mut m, 101 * DAY, 0..0), [108]);
        assert_eq!(ends(&mut m, 200 * DAY, 0..102 * DAY), [207]);
    }
}
