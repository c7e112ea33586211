//! The rules for sessions that leave for the archive and return.

use super::tests::{Machine, name};
use super::*;

fn open(name: SessionName, uid: u64, from: Option<SessionId>) -> SessionCommand {
    let declared = Declared { durability: Some(Durability::Durable), ..Declared::default() };
    let from = from.map(|parent| (parent, SessionCut::NONE));
    SessionCommand::Open { name, tenant: TenantId(0), weights_version: WeightsVersion(1), uid, declared, from }
}

fn leaving(m: &Machine, n: u8, only_blocks: bool) -> LeavingSession {
    let revision = m.get(n).revision();
    let properties = m.get(n).clone();
    LeavingSession { name: name(n), revision, properties, only_blocks, parent: None }
}

fn leave(m: &mut Machine, session: LeavingSession) -> bool {
    m.apply(SessionCommand::Leave(vec![session])).unwrap() != SessionOutcome::Left(Vec::new())
}

fn with_session() -> Machine {
    let mut m = Machine::default();
    m.apply(open(name(0), 1, None)).unwrap();
    m.append(0, 0, 40, None).unwrap();
    m
}

#[test]
fn a_session_stays_if_it_has_changed_is_pinned_or_its_parent_stays() {
    let changes = [SessionChange::Open(false), SessionChange::Pinned { tier: Some(Tier::Dram), max_blocks: 99 }];
    for change in changes {
        let mut m = with_session();
        let archived = leaving(&m, 0, false);
        m.apply(SessionCommand::Set { name: name(0), change }).unwrap();
        assert_eq!(m.get(0).revision(), archived.revision, "the clock has not moved");
        assert!(!leave(&mut m, archived));
    }
    let mut m = with_session();
    m.apply(open(name(1), 2, Some(name(0).id))).unwrap();
    let parent = leaving(&m, 0, false);
    let branch = LeavingSession { parent: Some(name(0).id), ..leaving(&m, 1, false) };
    assert!(!leave(&mut m, branch.clone()) && !m.sessions.has_idle_sessions());
    assert!(leave(&mut m, parent) && leave(&mut m, branch));
    assert!(m.reloaded().is_empty() && m.reloaded().has_idle_sessions());
}

#[test]
fn nothing_is_created_or_erased_from_a_lookup_that_is_older_than_a_departure() {
    let mut m = with_session();
    let archived = leaving(&m, 0, false);
    assert!(leave(&mut m, archived));
    m.sessions = m.reloaded();
    let internal = |text| SessionName { id: SessionId::internal(text), ..name(0) };
    let tombstone = Box::new(open(internal("tombstone"), 7, None));
    let erase =
        |since| SessionCommand::Erase { name: name(0), since, only_if_idle: false, tombstone: tombstone.clone() };
    assert_eq!(m.apply(open(name(0), 2, None)), Ok(SessionOutcome::Moved));
    assert_eq!(m.apply(erase(0)), Ok(SessionOutcome::Moved));

    let since = m.sessions.last_departure();
    m.apply(open(internal("restore"), 3, None)).unwrap();
    let properties = Box::new(Session::clone(m.sessions.get(&internal("restore")).unwrap()));
    let rename = SessionCommand::Rename { name: internal("restore"), id: name(0).id, uid: 1, properties };
    assert_eq!(m.apply(erase(since)), Ok(SessionOutcome::Deleted(false)));
    assert_eq!(m.apply(rename.entering_since(since)), Ok(SessionOutcome::Moved));
    let create = open(name(0), 2, None).entering_since(m.sessions.last_departure());
    assert_eq!(m.apply(create), Ok(SessionOutcome::Opened { created: true }));
}

#[test]
fn without_its_blocks_a_session_stays_durable_and_refuses_the_changes_that_need_them() {
    let mut m = with_session();
    let archived = leaving(&m, 0, true);
    assert!(leave(&mut m, archived));
    m.sessions = m.reloaded();
    assert_eq!((m.get(0).durability, m.get(0).declared_durability()), (Durability::Cached, Durability::Durable));
    assert_eq!(m.apply(open(name(0), 9, None)), Ok(SessionOutcome::Opened { created: false }));
    let truncate = |blocks| {
        let cut = SessionCut { blocks: Some(blocks), tokens: 0 };
        SessionCommand::Truncate { name: name(0), weights_version: WeightsVersion(1), cut }
    };
    let pin =
        SessionCommand::Set { name: name(0), change: SessionChange::Pinned { tier: Some(Tier::Dram), max_blocks: 99 } };
    let refused =
        [m.append(0, 40, 1, None), m.apply(truncate(1)), m.apply(pin), m.apply(open(name(1), 2, Some(name(0).id)))];
    assert!(refused.iter().all(|result| result.as_ref().is_err_and(needs_archived_blocks)), "{refused:?}");
    m.apply(truncate(0)).unwrap();
    assert_eq!((m.get(0).durability, m.get(0).residence.blocks_left), (Durability::Durable, false));
}

#[test]
fn a_session_counts_as_archived_only_in_the_reported_state() {
    let mut m = with_session();
    let report = SessionCommand::Observe(vec![(name(0), Observation::Archived(m.get(0).revision()))]);
    m.apply(report.clone()).unwrap();
    assert!(m.reloaded().get(&name(0)).unwrap().residence.is_archived);
    m.append(0, 40, 1, None).unwrap();
    m.apply(report).unwrap();
    assert!(!m.get(0).residence.is_archived);
}
