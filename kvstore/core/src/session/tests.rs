//! Compares the state machine of sessions with a model, and its stored state with the state in memory.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::ids::{DigestKey, KeyDomain, MemberId};

const TOKENS_PER_KEY: u64 = 16;

pub(super) fn name(n: u8) -> SessionName {
    SessionName { namespace: NamespaceId(7), id: SessionId::new(&format!("s{n}")).unwrap() }
}

fn digest(n: u64) -> Digest {
    let handle = Handle { namespace: NamespaceId(7), weights_version: WeightsVersion(1) };
    DigestKey::from_bytes([3; 16]).digest(KeyDomain(0), handle, &n.to_le_bytes())
}

/// The acknowledgement of a node that is in its first garbage collection epoch.
pub(super) const ACK: ReplicaAck = ReplicaAck { node: MemberId(1), gc_epoch: 1 };

/// The state machine, and the values that it has stored.
pub(super) struct Machine {
    pub sessions: SessionTable,
    disk: BTreeMap<Vec<u8>, Vec<u8>>,
    pub now_ms: u64,
    index: u64,
}

impl Default for Machine {
    fn default() -> Self {
        let mut new = Self { sessions: SessionTable::default(), disk: BTreeMap::new(), now_ms: 0, index: 0 };
        assert_eq!(new.apply(SessionCommand::BeginGc { node: ACK.node }), Ok(SessionOutcome::GcEpoch(ACK.gc_epoch)));
        new
    }
}

impl Machine {
    pub fn apply(&mut self, command: SessionCommand) -> Result<SessionOutcome> {
        // Encode and decode the command, as the log does.
        let command = SessionCommand::decode(&command.encode()).unwrap();
        let mut writes = Vec::new();
        self.index += 1;
        let outcome = self.sessions.apply(command, self.index, self.now_ms, &mut writes);
        if outcome.is_err() {
            assert!(writes.is_empty(), "a refused command stores nothing");
        }
        for write in writes {
            match write {
                Write::Put(key, value) => drop(self.disk.insert(key, value)),
                Write::Delete(key) => assert!(self.disk.remove(&key).is_some(), "what is deleted was there"),
            }
        }
        outcome
    }

    pub fn reloaded(&self) -> SessionTable {
        let mut back = SessionTable::default();
        self.disk.iter().for_each(|(key, value)| back.load(key, value).unwrap());
        back.loaded().unwrap();
        back
    }

    pub fn open(&mut self, n: u8) -> Result<SessionOutcome> {
        self.apply(SessionCommand::Open {
            name: name(n),
            tenant: TenantId(0),
            weights_version: WeightsVersion(1),
            uid: u64::from(n) + 1,
            declared: Declared::default(),
            from: None,
        })
    }

    pub fn append(&mut self, n: u8, from: u64, count: u64, text: Option<TokenBlock>) -> Result<SessionOutcome> {
        let digests = (from..from + count).map(|i| digest(u64::from(n) << 32 | i)).collect();
        let uid = self.uid(n);
        self.apply(SessionCommand::Append {
            name: name(n),
            uid,
            weights_version: WeightsVersion(1),
            from_block: from,
            digests,
            text,
            acks: vec![ACK],
        })
    }

    /// Returns 0 if the session does not exist.
    fn uid(&self, n: u8) -> u64 {
        self.sessions.get(&name(n)).map_or(0, |s| s.uid)
    }

    pub fn get(&self, n: u8) -> &Session {
        self.sessions.get(&name(n)).unwrap()
    }
}

pub(super) fn text(first: u64, count: u32) -> TokenBlock {
    TokenBlock { digest: digest(first << 20 | u64::from(count)), first, in_block: count, count }
}

#[test]
fn an_append_is_a_compare_and_set_that_may_be_repeated() {
    let mut m = Machine::default();
    assert_eq!(m.append(0, 0, 1, None).unwrap_err().kind(), ErrorKind::UnknownSession);
    m.open(0).unwrap();
    let first = m.append(0, 0, 40, Some(text(0, 640))).unwrap();
    assert_eq!(first, SessionOutcome::Appended { blocks: 40, tokens: 640, repeated: false, copies: 1 });
    let again = m.append(0, 0, 40, Some(text(0, 640))).unwrap();
    assert_eq!(again, SessionOutcome::Appended { blocks: 40, tokens: 640, repeated: true, copies: 1 });
    // The length is right, but the block is another one.
    let other = SessionCommand::Append {
        name: name(0),
        uid: 1,
        weights_version: WeightsVersion(1),
        from_block: 39,
        digests: vec![digest(99)],
        text: None,
        acks: vec![ACK],
    };
    assert_eq!(m.apply(other).unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(m.append(0, 41, 1, None).unwrap_err().kind(), ErrorKind::Conflict, "a gap");
    assert_eq!(m.append(0, 40, 1, Some(text(639, 16))).unwrap_err().kind(), ErrorKind::Conflict, "tokens twice");
    assert_eq!(m.append(0, 0, 40, Some(text(0, 641))).unwrap_err().kind(), ErrorKind::Conflict, "other tokens");
    assert_eq!(m.get(0).appends, 1);
}

#[test]
fn an_internal_session_is_stored_but_not_counted_and_a_rename_keeps_its_blocks_and_takes_no_id_or_number_that_is_in_use()
 {
    let (mut m, internal) = (Machine::default(), SessionId::internal("restore"));
    for n in 0..2 {
        m.open(n).unwrap();
    }
    m.append(0, 0, 40, Some(text(0, 640))).unwrap();
    let expected = Session { uid: 9, appends: 5, created_ms: 77, ..m.get(0).clone() };
    let properties = Box::new(Session { durability: Durability::Durable, ..expected.clone() });
    let rename = |from: &SessionId, id: &SessionId, uid| {
        let name = SessionName { id: from.clone(), ..name(0) };
        SessionCommand::Rename { name, id: id.clone(), uid, properties: properties.clone() }
    };
    m.apply(rename(&name(0).id, &internal, 8)).unwrap();
    assert_eq!((m.sessions.len(), m.reloaded().len(), m.reloaded().iter().len()), (1, 1, 2));
    assert!(SessionId::new(internal.as_str()).is_err(), "no client can name it");
    for (id, uid) in [(name(1).id, 9), (name(2).id, m.uid(1))] {
        assert_eq!(m.apply(rename(&internal, &id, uid)).unwrap_err().kind(), ErrorKind::Conflict);
    }
    m.apply(rename(&internal, &name(2).id, 9)).unwrap();
    assert_eq!((m.get(2), &**m.reloaded().get(&name(2)).unwrap()), (&expected, &expected));
    assert_eq!((m.sessions.iter().len(), m.sessions.blocks(), m.sessions.has_uid(8)), (2, 40, false));
}

#[test]
fn a_session_is_replaced_only_in_the_expected_revision() {
    let mut m = Machine::default();
    for (n, blocks) in [(0, 40), (1, 70)] {
        m.open(n).unwrap();
        m.append(n, 0, blocks, Some(text(0, 640))).unwrap();
    }
    let replace = |from, old: &Session, uid| {
        let (expected, properties) = (old.revision(), Box::new(old.clone()));
        SessionCommand::Replace { name: name(from), id: name(1).id, expected, uid, properties }
    };
    let before = m.get(1).clone();
    m.append(1, 70, 1, None).unwrap();
    let old = m.get(1).clone();
    for refused in [replace(0, &before, old.uid), replace(1, &old, m.uid(0))] {
        assert_eq!(m.apply(refused).unwrap_err().kind(), ErrorKind::Throttled);
    }
    m.apply(replace(0, &old, old.uid)).unwrap();
    let replaced = m.get(1).clone();
    assert_eq!((replaced.uid, replaced.blocks(), m.sessions.len(), m.sessions.blocks()), (old.uid, 40, 1, 40));
    assert_eq!(**m.reloaded().get(&name(1)).unwrap(), replaced);
    m.apply(replace(1, &replaced, 99)).unwrap();
    assert_eq!(**m.reloaded().get(&name(1)).unwrap(), Session { uid: 99, ..replaced });
    assert!(!m.sessions.has_uid(old.uid));
}

#[test]
fn opening_again_finds_it_and_another_class_is_a_conflict() {
    let mut m = Machine::default();
    assert_eq!(m.open(0).unwrap(), SessionOutcome::Opened { created: true });
    m.append(0, 0, 3, None).unwrap();
    let before = m.get(0).clone();
    m.now_ms += 5;
    assert_eq!(m.open(0).unwrap(), SessionOutcome::Opened { created: false });
    assert_eq!(*m.get(0), before, "nothing was said, nothing has changed");
    let wish = |durability| SessionCommand::Open {
        name: name(0),
        tenant: TenantId(0),
        weights_version: WeightsVersion(1),
        uid: 9,
        declared: Declared { durability: Some(durability), ..Declared::default() },
        from: None,
    };
    assert_eq!(m.apply(wish(Durability::Durable)).unwrap_err().kind(), ErrorKind::Conflict);
    assert!(m.apply(wish(Durability::Cached)).is_ok());
}

#[test]
fn a_closed_session_takes_nothing_until_it_is_opened() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m.append(0, 0, 2, None).unwrap();
    m.apply(SessionCommand::Set { name: name(0), change: SessionChange::Open(false) }).unwrap();
    assert_eq!(m.append(0, 2, 1, None).unwrap_err().kind(), ErrorKind::Conflict);
    assert!(matches!(m.append(0, 0, 2, None), Ok(SessionOutcome::Appended { repeated: true, .. })));
    m.open(0).unwrap();
    assert!(m.append(0, 2, 1, None).is_ok());
}

#[test]
fn a_fork_is_its_own_from_there_on() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m.append(0, 0, 70, Some(text(0, 70 * 16))).unwrap();
    let cut = SessionCut { blocks: Some(33), tokens: 33 * TOKENS_PER_KEY };
    let fork = SessionCommand::Open {
        name: name(1),
        tenant: TenantId(0),
        weights_version: WeightsVersion(1),
        uid: 77,
        declared: Declared::default(),
        from: Some((name(0).id, cut)),
    };
    m.apply(fork.clone()).unwrap();
    assert_eq!(m.apply(fork).unwrap(), SessionOutcome::Opened { created: false });
    assert_eq!((m.get(1).blocks(), m.get(1).tokens), (33, 33 * 16));
    m.append(1, 33, 5, None).unwrap();
    assert_eq!(m.get(0).blocks(), 70);
    assert!(m.get(0).manifest.iter().take(33).eq(m.get(1).manifest.iter().take(33)));
    m.apply(SessionCommand::Delete { name: name(0) }).unwrap();
    assert_eq!(m.reloaded().get(&name(1)), m.sessions.get(&name(1)), "it does not hang on its parent");
}

/// The parent's blocks were made only as durable as the parent needs them.
#[test]
fn a_fork_is_of_no_stronger_class_than_its_parent() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m.append(0, 0, 3, None).unwrap();
    let fork = |durability| SessionCommand::Open {
        name: name(1),
        tenant: TenantId(0),
        weights_version: WeightsVersion(1),
        uid: 77,
        declared: Declared { durability: Some(durability), ..Declared::default() },
        from: Some((name(0).id, SessionCut::NONE)),
    };
    assert_eq!(m.apply(fork(Durability::Durable)).unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(m.apply(fork(Durability::Cached)).unwrap(), SessionOutcome::Opened { created: true });
}

/// A node may have removed blocks that it acknowledged before its last garbage collection.
#[test]
fn an_append_needs_an_acknowledgement_that_still_counts() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    let append = |from, text, acks: &[ReplicaAck]| SessionCommand::Append {
        name: name(0),
        uid: 1,
        weights_version: WeightsVersion(1),
        from_block: from,
        digests: vec![digest(from)],
        text,
        acks: acks.to_vec(),
    };
    m.apply(append(0, None, &[])).expect("a session of durability cache needs nothing durable");
    let with_text = |acks: &[ReplicaAck]| append(1, Some(text(0, 16)), acks);
    let before = m.get(0).clone();
    assert_eq!(m.apply(with_text(&[])), Ok(SessionOutcome::StaleAcks));
    assert_eq!(m.apply(SessionCommand::BeginGc { node: ACK.node }), Ok(SessionOutcome::GcEpoch(2)));
    assert_eq!(m.apply(with_text(&[ACK])), Ok(SessionOutcome::StaleAcks));
    let unknown = ReplicaAck { node: MemberId(9), gc_epoch: 0 };
    assert_eq!(m.apply(with_text(&[unknown])), Ok(SessionOutcome::StaleAcks), "it has never begun one");
    assert_eq!(*m.get(0), before);
    let newer = ReplicaAck { gc_epoch: 2, ..ACK };
    assert!(matches!(m.apply(with_text(&[ACK, newer])), Ok(SessionOutcome::Appended { repeated: false, .. })));
    assert!(matches!(m.apply(with_text(&[])), Ok(SessionOutcome::Appended { repeated: true, .. })), "it is there");
}

#[test]
fn an_append_that_needs_two_copies_is_refused_if_one_of_them_may_have_been_collected() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    let node = MemberId(2);
    let append = |gc_epoch| SessionCommand::Append {
        name: name(0),
        uid: 1,
        weights_version: WeightsVersion(1),
        from_block: 0,
        digests: vec![digest(0)],
        text: Some(text(0, 16)),
        acks: vec![ACK, ReplicaAck { node, gc_epoch }],
    };
    for epoch in [1, 2] {
        assert_eq!(m.apply(SessionCommand::BeginGc { node }), Ok(SessionOutcome::GcEpoch(epoch)));
    }
    assert_eq!(m.apply(append(1).if_copies(2)), Ok(SessionOutcome::StaleAcks));
    assert_eq!(m.get(0).blocks(), 0);
    assert!(matches!(m.apply(append(2).if_copies(3)), Ok(SessionOutcome::Appended { copies: 2, .. })));
    assert!(m.reloaded().has_edits());
}

/// Sessions of older versions were stored without replicas.
#[test]
fn a_session_from_before_there_were_clusters_has_its_blocks_on_the_first_node() {
    let mut m = Machine::default();
    for (n, text) in [(0, Some(text(0, 16))), (1, None)] {
        m.open(n).unwrap();
        m.append(n, 0, 1, text).unwrap();
        let s = m.get(n);
        let old = stored::encode(&(&name(n).id, s, s.blocks(), s.token_blocks.len() as u32, s.tokens));
        m.disk.insert(stored::key(&name(n), s.uid, stored::Piece::Head), old);
    }
    let complete = |n| m.reloaded().get(&name(n)).unwrap().complete_replicas().collect::<Vec<_>>();
    assert_eq!(complete(0), [MemberId::FIRST]);
    assert_eq!(complete(1), [], "it has only cached blocks");
}

/// The leader wants to replace an incomplete replica. Before the change is made, the replica becomes complete. It can then be the only copy
/// besides the one that the leader has counted.
#[test]
fn a_replica_that_has_become_complete_is_not_removed_as_an_incomplete_one() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m.append(0, 0, 1, None).unwrap();
    let (uid, node) = (m.uid(0), MemberId(7));
    m.apply(SessionCommand::AddReplica { name: name(0), uid, node }).unwrap();
    let incomplete_since = m.get(0).replicas.iter().find(|replica| replica.node == node).unwrap().incomplete_since;
    let complete = vec![(name(0), uid, incomplete_since)];
    m.apply(SessionCommand::Report { node, complete, missing: vec![] }).unwrap();
    let complete = vec![ACK.node];
    m.apply(SessionCommand::RemoveReplica { name: name(0), uid, node, incomplete_since, complete }).unwrap();
    assert!(m.get(0).complete_replicas().any(|member| member == node));
}

/// The proposer has checked the blocks for the durability of one session. Another session of the same name may need more.
#[test]
fn an_append_is_for_the_session_that_its_proposer_saw() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    let append = |uid| SessionCommand::Append {
        name: name(0),
        uid,
        weights_version: WeightsVersion(1),
        from_block: 0,
        digests: vec![digest(1)],
        text: None,
        acks: vec![ACK],
    };
    assert_eq!(m.apply(append(2)).unwrap_err().kind(), ErrorKind::Throttled);
    assert!(m.apply(append(1)).is_ok());
    assert_eq!(m.apply(append(2)).unwrap_err().kind(), ErrorKind::Throttled, "no repetition either");
}

#[test]
fn new_weights_take_the_tokens_over_and_not_the_blocks() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m.append(0, 0, 10, Some(text(0, 160))).unwrap();
    let append = SessionCommand::Append {
        name: name(0),
        uid: 1,
        weights_version: WeightsVersion(2),
        from_block: 10,
        digests: vec![digest(5)],
        text: None,
        acks: vec![ACK],
    };
    assert_eq!(m.apply(append).unwrap_err().kind(), ErrorKind::StaleWeights);
    let cut = |blocks, tokens| SessionCommand::Truncate {
        name: name(0),
        weights_version: WeightsVersion(2),
        cut: SessionCut { blocks: Some(blocks), tokens },
    };
    assert_eq!(m.apply(cut(3, u64::MAX)).unwrap_err().kind(), ErrorKind::StaleWeights);
    m.apply(cut(0, u64::MAX)).unwrap();
    assert_eq!((m.get(0).weights_version, m.get(0).blocks(), m.get(0).tokens), (WeightsVersion(2), 0, 160));
}

#[test]
fn pins_of_a_tenant_are_bounded() {
    let mut m = Machine::default();
    let pin = |n, tier| SessionCommand::Set { name: name(n), change: SessionChange::Pinned { tier, max_blocks: 100 } };
    for n in 0..2 {
        m.open(n).unwrap();
        m.append(n, 0, 60, None).unwrap();
    }
    m.apply(pin(0, Some(Tier::Dram))).unwrap();
    assert_eq!(m.apply(pin(1, Some(Tier::Dram))).unwrap_err().kind(), ErrorKind::TooLarge);
    m.apply(pin(0, Some(Tier::Nvme))).unwrap();
    m.apply(pin(0, None)).unwrap();
    m.apply(pin(1, Some(Tier::Dram))).unwrap();
    assert_eq!(m.sessions.pinned_blocks(TenantId(0)), 60);
}

#[test]
fn a_time_to_live_counts_from_the_last_change() {
    let mut m = Machine::default();
    let declared = Declared { ttl_ms: 1000, ..Declared::default() };
    let open = SessionCommand::Open {
        name: name(0),
        tenant: TenantId(0),
        weights_version: WeightsVersion(1),
        uid: 5,
        declared,
        from: None,
    };
    m.apply(open).unwrap();
    m.now_ms = 900;
    m.append(0, 0, 1, None).unwrap();
    m.now_ms = 1899;
    assert!(!m.sessions.any_due(m.now_ms));
    // The clock of the group may be ahead.
    m.now_ms = 1_000_000;
    assert_eq!(
        m.apply(SessionCommand::Expire { due_ms: 1899, most: 10 }).unwrap(),
        SessionOutcome::Expired(Vec::new())
    );
    assert!(m.sessions.any_due(1900));
    assert_eq!(
        m.apply(SessionCommand::Expire { due_ms: 1900, most: 10 }).unwrap(),
        SessionOutcome::Expired(vec![name(0)])
    );
    assert!(m.disk.len() == 1 && m.sessions.is_empty(), "the epoch is left");
}

/// A state with a missing value is not taken for another session.
#[test]
fn a_state_with_a_hole_is_refused() {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m.append(0, 0, 70, Some(text(0, 100))).unwrap();
    m.append(0, 70, 1, Some(text(100, 9))).unwrap();
    for lost in m.disk.keys().filter(|key| key.len() == stored::KEY_BYTES) {
        let mut back = SessionTable::default();
        let rest = m.disk.iter().filter(|(key, _)| *key != lost);
        let loaded = rest.into_iter().try_for_each(|(k, v)| back.load(k, v)).and_then(|()| back.loaded());
        assert_eq!(loaded.unwrap_err().kind(), ErrorKind::Corrupt, "{lost:?}");
    }
}

#[test]
fn bad_names_are_refused() {
    for bad in ["", "a\nb", "\u{7f}", &"x".repeat(257)] {
        assert!(SessionId::new(bad).is_err(), "{bad:?}");
    }
    assert!(SessionId::new(&"x".repeat(256)).is_ok());
}

#[derive(Clone, Debug)]
enum Op {
    Open(u8),
    Append(u8, u64, bool),
    Repeat(u8),
    Fork(u8, u8, u64),
    Truncate(u8, u64),
    Delete(u8),
    Pin(u8, bool),
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let n = 0..4u8;
    let op = prop_oneof![
        n.clone().prop_map(Op::Open),
        (n.clone(), 0..70u64, any::<bool>()).prop_map(|(n, c, t)| Op::Append(n, c, t)),
        n.clone().prop_map(Op::Repeat),
        (n.clone(), n.clone(), 0..100u64).prop_map(|(a, b, at)| Op::Fork(a, b, at)),
        (n.clone(), 0..100u64).prop_map(|(n, at)| Op::Truncate(n, at)),
        n.clone().prop_map(Op::Delete),
        (n, any::<bool>()).prop_map(|(n, on)| Op::Pin(n, on)),
    ];
    proptest::collection::vec(op, 1..60)
}

/// The model of a session: its blocks, and the number of its token ids.
type Known = (Vec<Digest>, u64);

proptest! {
    /// Each session behaves like a plain list, and the stored values result in the same state.
    #[test]
    fn sessions_are_lists_and_survive_a_restart(ops in ops()) {
        let mut m = Machine::default();
        let mut model: BTreeMap<u8, Known> = BTreeMap::new();
        for (i, op) in ops.into_iter().enumerate() {
            m.now_ms += 1;
            let uid = 1000 + i as u64;
            match op {
                Op::Open(n) => {
                    m.apply(SessionCommand::Open {
                        name: name(n), tenant: TenantId(0), weights_version: WeightsVersion(1), uid, declared: Declared::default(),
                        from: None,
                    }).unwrap();
                    model.entry(n).or_default();
                }
                Op::Append(n, count, with_text) => {
                    let known = model.get_mut(&n);
                    let (from, tokens) = known.as_ref().map_or((0, 0), |k| (k.0.len() as u64, k.1));
                    let digests: Vec<_> = (0..count).map(|d| digest((i as u64) << 32 | d)).collect();
                    let t = (with_text && count > 0).then(|| text(tokens, (count * TOKENS_PER_KEY) as u32));
                    let append = SessionCommand::Append {
                        name: name(n), uid: m.uid(n), weights_version: WeightsVersion(1), from_block: from, digests: digests.clone(), text: t,
                        acks: vec![ACK],
                    };
                    match (m.apply(append), known) {
                        (Ok(SessionOutcome::Appended { blocks, tokens: all, repeated, .. }), Some(k)) => {
                            k.0.extend(digests);
                            k.1 += t.map_or(0, |t| u64::from(t.count));
                            prop_assert_eq!((blocks, all, repeated), (k.0.len() as u64, k.1, false));
                        }
                        (Err(e), None) => prop_assert_eq!(e.kind(), ErrorKind::UnknownSession),
                        other => prop_assert!(false, "{:?}", other.0),
                    }
                }
                Op::Repeat(n) => {
                    if let Some((digests, _)) = model.get(&n).filter(|k| !k.0.is_empty()) {
                        let append = SessionCommand::Append {
                            name: name(n), uid: m.uid(n), weights_version: WeightsVersion(1), from_block: 0, digests: digests.clone(), text: None,
                            acks: vec![ACK],
                        };
                        let is_repeat = matches!(m.apply(append), Ok(SessionOutcome::Appended { repeated: true, .. }));
                        prop_assert!(is_repeat);
                    }
                }
                Op::Fork(from, to, at) => {
                    let cut = SessionCut { blocks: Some(at), tokens: at * TOKENS_PER_KEY };
                    let fork = SessionCommand::Open {
                        name: name(to), tenant: TenantId(0), weights_version: WeightsVersion(1), uid, declared: Declared::default(),
                        from: Some((name(from).id, cut)),
                    };
                    let forked = m.apply(fork);
                    let there = model.contains_key(&to);
                    match model.get(&from).cloned() {
                        Some((digests, tokens)) if !there && at <= digests.len() as u64 => {
                            prop_assert_eq!(forked.unwrap(), SessionOutcome::Opened { created: true });
                            let first = digests[..at as usize].to_vec();
                            model.insert(to, (first, tokens.min(at * TOKENS_PER_KEY)));
                        }
                        _ if there => {}
                        _ => prop_assert!(forked.is_err()),
                    }
                }
                Op::Truncate(n, at) => {
                    let cut = SessionCut { blocks: Some(at), tokens: at * TOKENS_PER_KEY };
                    let truncated = m.apply(SessionCommand::Truncate { name: name(n), weights_version: WeightsVersion(1), cut });
                    match model.get_mut(&n) {
                        Some((digests, tokens)) if at <= digests.len() as u64 => {
                            prop_assert!(truncated.is_ok());
                            digests.truncate(at as usize);
                            *tokens = (*tokens).min(at * TOKENS_PER_KEY);
                        }
                        _ => prop_assert!(truncated.is_err()),
                    }
                }
                Op::Delete(n) => {
                    let there = model.remove(&n).is_some();
                    prop_assert_eq!(m.apply(SessionCommand::Delete { name: name(n) }).unwrap(), SessionOutcome::Deleted(there));
                }
                Op::Pin(n, on) => {
                    let tier = on.then_some(Tier::Dram);
                    let pinned = m.apply(SessionCommand::Set {
                        name: name(n), change: SessionChange::Pinned { tier, max_blocks: u64::MAX },
                    });
                    prop_assert_eq!(pinned.is_ok(), model.contains_key(&n));
                }
            }
            for (n, (digests, tokens)) in &model {
                let s = m.get(*n);
                prop_assert!(s.manifest.iter().eq(digests.iter().copied()));
                prop_assert_eq!(s.tokens, *tokens);
                prop_assert_eq!(s.token_blocks.iter().map(|t| u64::from(t.count)).sum::<u64>(), *tokens);
            }
            prop_assert_eq!(m.sessions.len(), model.len());
        }
        let back = m.reloaded();
        prop_assert!(back.iter().eq(m.sessions.iter()));
        prop_assert_eq!(back.blocks(), m.sessions.blocks());
        prop_assert_eq!(back.pinned_blocks(TenantId(0)), m.sessions.pinned_blocks(TenantId(0)));
        prop_assert_eq!(back.ends, m.sessions.ends);
        prop_assert_eq!(back.gc_epochs, m.sessions.gc_epochs);
        prop_assert_eq!(back.incomplete, m.sessions.incomplete);
    }

    #[test]
    fn arbitrary_bytes_never_panic(key in proptest::collection::vec(any::<u8>(), 0..24), value in proptest::collection::vec(any::<u8>(), 0..80)) {
        let mut sessions = SessionTable::default();
        let _ = sessions.load(&key, &value).and_then(|()| sessions.loaded());
        if let Ok(command) = SessionCommand::decode(&value) {
            let _ = sessions.apply(command, 1, 1, &mut Vec::new());
        }
    }
}
