//! What one durable session does if its calls come one at a time.

use std::collections::{BTreeMap, BTreeSet};

use porcupine_rs::Model;
use serde::Deserialize;

use crate::tokens::{TOKENS_PER_BLOCK, Tokens};

const MAX_BRANCHES: usize = 8;

#[derive(Clone, Debug, Deserialize)]
pub struct Op {
    #[serde(flatten)]
    call: Call,
    if_revision: Option<String>,
    outcome: Outcome,
    /// What a read has returned, or what the reply to a change says of its result.
    #[serde(default)]
    seen: Seen,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
enum Call {
    /// From here until it takes effect, a save can create its session, empty.
    BeginSave,
    Save {
        tokens: Tokens,
        blocks: u64,
        replace: bool,
    },
    Append {
        from_token: u64,
        from_block: u64,
        turn: (i64, u64),
        blocks: u64,
        content: Vec<(i64, u64)>,
    },
    Truncate {
        blocks: u64,
        keep_tokens: bool,
    },
    /// An `open`, or a fork of another session.
    Create {
        tokens: Tokens,
        blocks: u64,
    },
    Delete,
    /// A fork also counts as a read, since the new session shows what it has copied.
    Read {
        at_block: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Unknown,
    Done,
    Absent,
    Exists,
    Conflict,
    TooShort,
}

/// Each kind of call fills in other fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Seen {
    tokens: Option<Tokens>,
    content: Option<Vec<(i64, u64)>>,
    /// Runs of blocks, like those of tokens. A node does not know the keys of blocks that it lacks.
    keys: Option<Vec<(Option<i64>, u64)>>,
    length: Option<u64>,
    blocks: Option<u64>,
    uid: Option<String>,
    revision: Option<String>,
    branches: Option<Vec<Tokens>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Transcript {
    tokens: Tokens,
    /// Their keys follow from the token ids.
    blocks: u64,
    /// The label and the position of each part.
    content: Vec<(i64, u64)>,
}

impl Transcript {
    fn cut(&mut self, blocks: u64, keep_tokens: bool) {
        self.blocks = blocks;
        if !keep_tokens {
            self.tokens = self.tokens.first(blocks * TOKENS_PER_BLOCK);
            self.content.retain(|part| part.1 < blocks * TOKENS_PER_BLOCK);
        }
    }

    fn has_keys(&self, runs: &[(Option<i64>, u64)]) -> bool {
        let label_of = |block: u64| self.tokens.label_at((block + 1) * TOKENS_PER_BLOCK - 1);
        let mut blocks = 0;
        for &(label, end) in runs {
            if label.is_some() && (blocks..end).any(|block| label_of(block) != label) {
                return false;
            }
            blocks = end;
        }
        blocks == self.blocks
    }

    fn shows(&self, seen: &Seen) -> bool {
        seen.tokens.as_ref().is_none_or(|tokens| *tokens == self.tokens)
            && seen.content.as_ref().is_none_or(|content| *content == self.content)
            && seen.keys.as_ref().is_none_or(|keys| self.has_keys(keys))
            && seen.length.is_none_or(|length| length == self.tokens.len())
            && seen.blocks.is_none_or(|blocks| blocks == self.blocks)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Session {
    now: Transcript,
    /// The conversations that edits have moved to a branch.
    former: BTreeSet<Tokens>,
    /// Those of them that the session has not contained since, which would have made their branch a duplicate.
    kept: BTreeSet<Tokens>,
}

impl Session {
    fn save(&mut self, tokens: &Tokens, blocks: u64, replace: bool) {
        let same = self.now.tokens.common_length(tokens);
        let is_contained = same == tokens.len() && !replace;
        if same < self.now.tokens.len() && !is_contained {
            if !replace {
                self.former.insert(self.now.tokens.clone());
                self.kept.insert(self.now.tokens.clone());
            }
            self.now.cut(self.now.blocks.min(same / TOKENS_PER_BLOCK), false);
        }
        if !is_contained {
            self.now.tokens = tokens.clone();
        }
        self.now.blocks = self.now.blocks.max(blocks);
    }

    fn has_branches(&self, branches: &[Tokens]) -> bool {
        let lost = self.kept.iter().filter(|kept| !branches.iter().any(|branch| branch.starts_with(kept)));
        lost.count() <= self.former.len().saturating_sub(MAX_BRANCHES)
            && branches.iter().all(|branch| self.former.contains(branch))
    }
}

/// Values that the server chooses, each of which must name only one period of the session's life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Names {
    /// Whether each one was seen in the present period.
    is_current: BTreeMap<String, bool>,
}

impl Names {
    fn see(&mut self, name: &str) -> bool {
        *self.is_current.entry(name.to_owned()).or_insert(true)
    }

    fn current(&self) -> usize {
        self.is_current.values().filter(|is_current| **is_current).count()
    }

    fn expire(&mut self) {
        self.is_current.values_mut().for_each(|is_current| *is_current = false);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    session: Option<Session>,
    running_saves: u32,
    uids: Names,
    revisions: Names,
}

impl State {
    /// Returns the outcome that the call must have.
    fn apply(&mut self, op: &Op) -> Outcome {
        if let Some(revision) = &op.if_revision {
            // The revision may also change for reasons that this model does not know, so a refusal is always possible.
            let is_stale = self.session.is_some() && !self.revisions.see(revision);
            let is_repeated = matches!((&op.call, self.transcript()), (Call::Save { tokens, .. }, Some(now)) if *tokens == now.tokens);
            if is_stale && !is_repeated || op.outcome == Outcome::Conflict {
                return Outcome::Conflict;
            }
        }
        match (&op.call, &mut self.session) {
            (Call::BeginSave, _) => self.running_saves += 1,
            (Call::Save { tokens, blocks, replace }, session) if op.if_revision.is_none() => {
                self.running_saves -= 1;
                session.get_or_insert_default().save(tokens, *blocks, *replace);
            }
            (Call::Create { tokens, blocks }, session @ None) => {
                let now = Transcript { tokens: tokens.clone(), blocks: *blocks, content: Vec::new() };
                *session = Some(Session { now, ..Session::default() });
            }
            (_, None) => return Outcome::Absent,
            (Call::Create { .. }, _) => return Outcome::Exists,
            (Call::Delete, session) => *session = None,
            (Call::Save { tokens, blocks, replace }, Some(session)) => session.save(tokens, *blocks, *replace),
            (Call::Append { from_token, from_block, turn, blocks, content }, Some(Session { now, .. })) => {
                if (now.tokens.len(), now.blocks) != (*from_token, *from_block) {
                    let is_repeated = now.tokens.first(turn.1).0.last() == Some(turn) && now.blocks >= *blocks;
                    return if is_repeated && op.outcome == Outcome::Done { Outcome::Done } else { Outcome::Conflict };
                }
                now.tokens.0.push(*turn);
                now.blocks = *blocks;
                now.content.extend(content);
            }
            (Call::Truncate { blocks, .. } | Call::Read { at_block: Some(blocks), .. }, Some(session))
                if *blocks > session.now.blocks =>
            {
                return Outcome::TooShort;
            }
            (Call::Truncate { blocks, keep_tokens }, Some(session)) => session.now.cut(*blocks, *keep_tokens),
            (Call::Read { .. }, _) => {}
        }
        Outcome::Done
    }

    fn shows(&mut self, op: &Op) -> bool {
        let Some(session) = &self.session else { return true };
        let mut read = session.now.clone();
        if let Call::Read { at_block: Some(blocks) } = op.call {
            read.cut(blocks, false);
        }
        read.shows(&op.seen)
            && op.seen.branches.as_ref().is_none_or(|branches| session.has_branches(branches))
            && op.seen.uid.as_ref().is_none_or(|uid| self.uids.see(uid) && self.uids.current() == 1)
            && op.seen.revision.as_ref().is_none_or(|revision| self.revisions.see(revision))
    }

    fn after(&self, op: &Op) -> Option<Self> {
        let mut next = self.clone();
        let outcome = next.apply(op);
        if next.transcript() != self.transcript() {
            next.revisions.expire();
        }
        match &mut next.session {
            Some(Session { now, kept, .. }) => kept.retain(|tokens| !now.tokens.starts_with(tokens)),
            None => next.uids.expire(),
        }
        ((op.outcome == outcome || op.outcome == Outcome::Unknown) && next.shows(op)).then_some(next)
    }

    fn transcript(&self) -> Option<&Transcript> {
        self.session.as_ref().map(|session| &session.now)
    }

    /// Returns the state in which a running save has just created the session, if that can happen.
    fn opened(&self) -> Option<Self> {
        let is_possible = self.session.is_none() && self.running_saves > 0;
        is_possible.then(|| Self { session: Some(Session::default()), ..self.clone() })
    }
}

#[derive(Clone, Debug)]
pub struct SessionModel;

impl Model for SessionModel {
    type State = State;
    type Op = Op;
    type Metadata = ();

    fn init() -> State {
        State::default()
    }

    fn step(state: &State, op: &Op) -> (bool, State) {
        let next = state.after(op).or_else(|| state.opened()?.after(op));
        (next.is_some(), next.unwrap_or_default())
    }
}
