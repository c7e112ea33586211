//! Compares an edit with its three steps, and what revisions say with the contents of the states.

use proptest::prelude::*;

use super::tests::{ACK, Machine, name, text};
use super::*;

const WEIGHTS: WeightsVersion = WeightsVersion(1);
const BRANCH: u8 = 9;

fn opened() -> Machine {
    let mut m = Machine::default();
    m.open(0).unwrap();
    m
}

fn cut(blocks: u64) -> SessionCut {
    SessionCut { blocks: Some(blocks), tokens: 16 * blocks }
}

/// Keeps `kept` blocks and the former state in a branch, and appends `added` blocks with their token ids.
fn edit(m: &Machine, kept: u64, added: u64) -> SessionEdit {
    let mut other = opened();
    other.append(0, 0, kept + added, None).unwrap();
    SessionEdit {
        name: name(0),
        uid: m.get(0).uid,
        weights_version: WEIGHTS,
        branch: Some((name(BRANCH).id, 99)),
        cut: Some(cut(kept)),
        from_block: kept,
        digests: other.get(0).manifest.from(kept).collect(),
        texts: (kept..kept + added).map(|block| text(16 * block, 16)).collect(),
        acks: vec![ACK],
    }
}

fn content(session: &Session) -> (Vec<Digest>, Vec<TokenBlock>) {
    (session.manifest.iter().collect(), session.token_blocks.clone())
}

fn all(table: &SessionTable) -> Vec<(SessionName, Session)> {
    table.iter().map(|(name, session)| (name.clone(), Session::clone(session))).collect()
}

#[test]
fn a_refused_edit_leaves_no_branch_and_cuts_nothing() {
    let mut m = opened();
    m.append(0, 0, 40, Some(text(0, 640))).unwrap();
    let good = edit(&m, 10, 5);
    let stale = SessionRevision { appends: 0, ..m.get(0).revision() };
    let command = |edit| SessionCommand::Edit(Box::new(edit));
    let before = all(&m.sessions);
    for (refused, expected) in [
        (command(good.clone()).if_revision(&name(0), Some(stale)), Err(ErrorKind::Conflict)),
        (command(SessionEdit { from_block: 11, ..good.clone() }), Err(ErrorKind::Conflict)),
        (command(SessionEdit { cut: Some(cut(41)), ..good.clone() }), Err(ErrorKind::InvalidArgument)),
        (command(SessionEdit { branch: Some((name(BRANCH).id, good.uid)), ..good.clone() }), Err(ErrorKind::Conflict)),
        (command(SessionEdit { acks: Vec::new(), ..good.clone() }), Ok(SessionOutcome::StaleAcks)),
    ] {
        assert_eq!(m.apply(refused).map_err(|error| error.kind()), expected);
        assert_eq!(all(&m.sessions), before);
        assert!(!m.sessions.has_edits());
    }
}

#[test]
fn a_session_that_was_created_again_has_other_revisions() {
    let mut m = opened();
    let first = m.get(0).revision();
    let delete = SessionCommand::Delete { name: name(0) }.if_revision(&name(0), Some(first));
    assert_eq!(m.apply(delete.clone()), Ok(SessionOutcome::Deleted(true)));
    let open = SessionCommand::Open {
        name: name(0),
        tenant: TenantId(0),
        weights_version: WEIGHTS,
        uid: first.uid + 1,
        declared: Declared::default(),
        from: None,
    };
    m.apply(open).unwrap();
    assert!(has_other_revision(&m.apply(delete).unwrap_err()));
    assert!(!m.get(0).continues(first));
}

#[test]
fn a_revision_is_read_back_and_other_texts_are_refused() {
    let revision = SessionRevision { uid: u64::MAX, changed_ms: 1 << 41, appends: 0, blocks: 3, tokens: 50 };
    assert_eq!(revision.to_string().parse(), Ok(revision));
    for text in ["", "7", "1-2-3-4", "1-2-3-4-5-6", "1-2-3-4-x", "1-2-3-4-10000000000000000"] {
        assert_eq!(text.parse::<SessionRevision>().unwrap_err().kind(), ErrorKind::InvalidArgument, "{text}");
    }
}

proptest! {
    #[test]
    fn an_edit_has_the_effect_of_its_steps(before in 1..100u64, kept in 0..100u64, added in 0..70u64) {
        let kept = kept.min(before);
        let [mut at_once, mut in_steps] = [opened(), opened()];
        for m in [&mut at_once, &mut in_steps] {
            m.append(0, 0, before, Some(text(0, 16 * before as u32 + 3))).unwrap();
        }
        let former = content(at_once.get(0));
        let command = SessionCommand::Edit(Box::new(edit(&at_once, kept, added)));
        at_once.apply(command.if_revision(&name(0), Some(at_once.get(0).revision()))).unwrap();
        in_steps.apply(SessionCommand::Truncate { name: name(0), weights_version: WEIGHTS, cut: cut(kept) }).unwrap();
        for block in kept..kept + added {
            in_steps.append(0, block, 1, Some(text(16 * block, 16))).unwrap();
        }
        prop_assert_eq!(content(at_once.get(0)), content(in_steps.get(0)));
        prop_assert_eq!(content(at_once.get(BRANCH)), former);
        prop_assert!(!at_once.get(BRANCH).open);
        let reloaded = at_once.reloaded();
        prop_assert_eq!(all(&reloaded), all(&at_once.sessions));
        prop_assert!(reloaded.has_edits());
    }

    /// The clock stands still, so only the counts tell the states apart.
    #[test]
    fn a_session_continues_exactly_the_states_since_its_last_truncation(steps in proptest::collection::vec((0..3u8, 0..3u64), 1..30)) {
        let mut m = opened();
        let mut states = vec![m.get(0).clone()];
        let mut first_continued = 0;
        for (step, count) in steps {
            let blocks = m.get(0).blocks();
            if step > 0 {
                m.append(0, blocks, count, None).unwrap();
            } else if let Some(kept) = blocks.checked_sub(count + 1) {
                m.apply(SessionCommand::Truncate { name: name(0), weights_version: WEIGHTS, cut: cut(kept) }).unwrap();
                first_continued = states.len();
            }
            states.push(m.get(0).clone());
            for (n, state) in states.iter().enumerate() {
                prop_assert_eq!(m.get(0).continues(state.revision()), n >= first_continued, "state {}", n);
            }
        }
    }
}
