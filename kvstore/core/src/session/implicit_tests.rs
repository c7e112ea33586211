//! Which implicit sessions give way, and what keeps one.

use std::sync::Arc;

use super::implicit::{ImplicitShare, SessionResource, UnusedSession};
use super::tests::{Machine, name, text};
use super::*;
use crate::ids::MemberId;

const WEIGHTS: WeightsVersion = WeightsVersion(1);

fn open_implicit(n: u8, tenant: u32) -> SessionCommand {
    SessionCommand::OpenImplicit {
        name: name(n),
        tenant: TenantId(tenant),
        weights_version: WEIGHTS,
        uid: u64::from(n) + 1,
    }
}

fn open(n: u8, declared: Declared, parent: Option<u8>) -> SessionCommand {
    let from = parent.map(|parent| (name(parent).id, SessionCut::NONE));
    SessionCommand::Open {
        name: name(n),
        tenant: TenantId(0),
        weights_version: WEIGHTS,
        uid: u64::from(n) + 1,
        declared,
        from,
    }
}

fn evict_all(m: &Machine) -> SessionCommand {
    SessionCommand::Evict(m.sessions.iter().map(|(name, session)| UnusedSession::of(name.clone(), session)).collect())
}

fn with_one_session() -> Machine {
    let mut m = Machine::default();
    m.apply(open_implicit(0, 0)).unwrap();
    m.append(0, 0, 4, Some(text(0, 64))).unwrap();
    m
}

#[test]
fn a_session_that_somebody_asks_to_keep_survives_a_running_eviction_and_all_later_ones() {
    let copied = Declared { attributes: with_one_session().get(0).attributes.clone(), ..Declared::default() };
    let set = |change| SessionCommand::Set { name: name(0), change };
    for request in [
        open(0, Declared::default(), None),
        open(0, copied.clone(), None),
        open(1, Declared::default(), Some(0)),
        open(1, copied, Some(0)),
        set(SessionChange::Pinned { tier: Some(Tier::Dram), max_blocks: 100 }),
        set(SessionChange::Priority(1)),
    ] {
        let mut m = with_one_session();
        let running = evict_all(&m);
        m.apply(request.clone()).unwrap();
        assert_eq!(m.apply(running), Ok(SessionOutcome::Evicted(0)), "{request:?}");
        m.apply(open_implicit(0, 0)).unwrap();
        assert_eq!(m.apply(evict_all(&m)), Ok(SessionOutcome::Evicted(0)), "{request:?}");
        assert!(m.reloaded().iter().all(|(_, session)| session.attributes.is_empty()), "{request:?}");
        assert!(m.sessions.implicit().is_empty());
    }
}

#[test]
fn a_copy_of_the_attribute_makes_no_session_implicit() {
    let mut m = with_one_session();
    m.apply(open(1, Declared { attributes: m.get(0).attributes.clone(), ..Declared::default() }, None)).unwrap();
    assert_eq!(m.apply(evict_all(&m)), Ok(SessionOutcome::Evicted(1)));
    assert!(m.sessions.get(&name(1)).is_some());
}

#[test]
fn a_use_in_the_same_millisecond_stops_a_running_eviction() {
    let mut m = with_one_session();
    let running = evict_all(&m);
    m.apply(open_implicit(0, 0)).unwrap();
    assert_eq!(m.apply(running), Ok(SessionOutcome::Evicted(0)));
    let running = evict_all(&m);
    m.append(0, 4, 1, None).unwrap();
    assert_eq!(m.apply(running), Ok(SessionOutcome::Evicted(0)));
    assert_eq!(m.apply(evict_all(&m)), Ok(SessionOutcome::Evicted(1)));
    assert!(m.reloaded().is_empty() && m.sessions.implicit().is_empty());
}

#[test]
fn token_ids_count_on_each_replica_also_after_a_restart() {
    let mut m = with_one_session();
    m.apply(SessionCommand::AddReplica { name: name(0), uid: 1, node: MemberId(2) }).unwrap();
    for table in [&m.sessions, &m.reloaded()] {
        let bytes = |node| table.implicit().used(SessionResource::Nvme(MemberId(node))).into_values().sum::<u64>();
        assert_eq!([1, 2, 3].map(bytes), [4096 + 256, 4096 + 256, 0]);
    }
}

#[test]
fn the_tenant_that_uses_most_loses_its_longest_unused_sessions() {
    let mut m = Machine::default();
    for n in (0..42).chain([12]) {
        m.now_ms += 10;
        m.apply(open_implicit(n, u32::from(n >= 12))).unwrap();
    }
    let chosen = |limit| {
        let resource = SessionResource::Sessions;
        let share = ImplicitShare { resource, tenants: m.sessions.implicit().used(resource), limit };
        let sessions = m.sessions.iter().map(|(name, session)| (name.clone(), Arc::clone(session)));
        Vec::from_iter(share.choose(sessions).into_iter().map(|session| session.name))
    };
    assert_eq!(chosen(40), Vec::from_iter((13..19).map(name)));
    assert_eq!(chosen(0).len(), 42 - 2 * 8, "the newest ones of each tenant stay");
}
