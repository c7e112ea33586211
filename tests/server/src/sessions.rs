//! A client that uses sessions at random and records the results. It puts blocks as `cached`, appends them with their token
//! ids, and forks, truncates and deletes sessions. If a change gets no reply, the client records the states before and after
//! it. After a crash, the server must have exactly one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, ContentPart, ListSessions, OpenSession, Restore, Sessions};
use kvkeep_client::{Call, Client, Error, ErrorKind, GetItem, Namespace, PartOutcome, Put, PutBlock};
use kvkeep_core::{Durability, ErrorKind as CoreKind, RequestId};
use kvkeep_waiting::stretched;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::layouts::TOKENS_PER_KEY;
use crate::ledger::{block, hex};
use crate::{payload, workload};

/// Maximum number of sessions of one client.
const MAX_SESSIONS: usize = 8;
/// Maximum number of blocks in a session. Then the client deletes it.
const MAX_BLOCKS: usize = 64;
/// Maximum number of blocks in one append.
const MAX_APPEND: u64 = 10;
/// Maximum number of blocks that the client puts as `durable` without a session.
const MAX_KEPT: usize = 40;
/// Sessions in one page of a list. It is small, so that lists have several pages.
const PAGE: u32 = 3;

/// Namespace of this workload.
pub const NAMESPACE: &str = "sessions";

/// Content of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    keys: Vec<Bytes>,
    tokens: Vec<u32>,
    content: Vec<ContentPart>,
}

impl State {
    fn first(&self, blocks: usize, keep_tokens: bool) -> Self {
        let mut cut = self.clone();
        cut.keys.truncate(blocks);
        if !keep_tokens {
            cut.tokens.truncate(blocks * TOKENS_PER_KEY as usize);
        }
        cut.content.retain(|c| c.first_token < cut.tokens.len() as u64);
        cut
    }
}

/// Possible states of a session. `None`: it does not exist.
#[derive(Clone, Debug)]
struct Known {
    durability: Durability,
    states: Vec<Option<State>>,
}

/// A client with its sessions and its record of them. It continues after restarts of the server.
#[derive(Debug)]
pub struct SessionWork {
    rng: StdRng,
    number: u64,
    next_session: u64,
    next_prefix: u64,
    sessions: BTreeMap<String, Known>,
    /// Blocks that were put as `durable`. They must stay whatever happens to sessions.
    kept: BTreeSet<Bytes>,
    /// Blocks of such puts that got no reply.
    maybe_kept: BTreeSet<Bytes>,
    /// Statistics of the client.
    pub done: Done,
}

/// Statistics of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// Appends that were acknowledged.
    pub appends: u64,
    /// Appends that were refused because a block was evicted before.
    pub appends_refused: u64,
    /// Forks that were acknowledged.
    pub forks: u64,
    /// Truncations that were acknowledged.
    pub truncates: u64,
    /// Deletions that were acknowledged.
    pub deletes: u64,
    /// Blocks that were refused because the server was full.
    pub blocks_refused: u64,
}

/// Result of a complete check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Sessions that exist.
    pub sessions: u64,
    /// Changes without a reply that were made.
    pub done_unanswered: u64,
    /// Changes without a reply that were not made.
    pub undone_unanswered: u64,
    /// Blocks of durable sessions, with all bytes compared.
    pub durable_blocks: u64,
    /// Cached blocks of other sessions, with all bytes compared.
    pub cache_blocks: u64,
    /// Token ids that were compared.
    pub tokens: u64,
    /// Blocks that were put as `durable`, with all bytes compared.
    pub kept: u64,
}

impl std::ops::AddAssign for Seen {
    fn add_assign(&mut self, o: Self) {
        self.sessions += o.sessions;
        self.done_unanswered += o.done_unanswered;
        self.undone_unanswered += o.undone_unanswered;
        self.durable_blocks += o.durable_blocks;
        self.cache_blocks += o.cache_blocks;
        self.tokens += o.tokens;
        self.kept += o.kept;
    }
}

/// Registers the namespace of this workload.
///
/// # Errors
/// If the call fails.
pub async fn namespace(client: &Client) -> Result<Namespace, Error> {
    client.register_namespace(NAMESPACE, &workload::layout(), "weights-1").await
}

impl SessionWork {
    /// Creates client `number` of a run with this seed.
    pub fn new(seed: u64, number: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(payload::mix(seed ^ payload::mix(number))),
            number,
            next_session: 0,
            next_prefix: (seed << 16 | number) << 32,
            sessions: BTreeMap::new(),
            kept: BTreeSet::new(),
            maybe_kept: BTreeSet::new(),
            done: Done::default(),
        }
    }

    /// Runs until `stop` is set, or until the server does not reply any more.
    ///
    /// # Panics
    /// If a reply is wrong, or a call fails as it never should.
    pub async fn run(&mut self, client: &Client, stop: Arc<AtomicBool>) {
        let ns = match namespace(client).await {
            Ok(ns) => ns,
            Err(e) => return gone(&e),
        };
        while !stop.load(Ordering::Relaxed) {
            let step = match self.rng.random_range(0..100) {
                0..45 => self.append(&ns).await,
                45..65 => self.crowd(&ns).await,
                65..73 => self.fork(&ns.sessions()).await,
                73..80 => self.truncate(&ns.sessions()).await,
                80..86 => self.delete(&ns.sessions()).await,
                86..94 => self.look(&ns).await,
                _ => self.restore(&ns.sessions()).await,
            };
            if let Err(e) = step {
                return gone(&e);
            }
        }
    }

    fn call(&mut self) -> Call {
        let request = RequestId::new(&self.rng.random::<[u8; 16]>()).expect("16 bytes are within the bound");
        Call::of(request).within(stretched(Duration::from_secs(20)))
    }

    /// Returns a random session whose state is certain.
    fn any(&mut self) -> Option<(String, Durability, State)> {
        let settled = |(id, known): (&String, &Known)| match &known.states[..] {
            [Some(state)] => Some((id.clone(), known.durability, state.clone())),
            _ => None,
        };
        let all: Vec<_> = self.sessions.iter().filter_map(settled).collect();
        let at = self.rng.random_range(0..all.len().max(1));
        all.into_iter().nth(at)
    }

    fn new_id(&mut self) -> String {
        self.next_session += 1;
        format!("{}-{}", self.number, self.next_session)
    }

    /// Makes a change. Until its reply, the session has two possible states: the old and the new one.
    async fn change<T>(
        &mut self,
        id: &str,
        durability: Durability,
        to: Option<State>,
        happen: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        let known = self.sessions.entry(id.to_owned()).or_insert(Known { durability, states: vec![None] });
        let [before] = &known.states[..] else { panic!("only sessions with a certain state are changed") };
        let before = before.clone();
        known.states.push(to.clone());
        let outcome = happen.await;
        let states = match &outcome {
            Ok(_) => vec![to],
            Err(e) if is_refusal(e) => vec![before],
            Err(_) => return outcome.map(Some),
        };
        known.states = states;
        if known.states == [None] {
            self.sessions.remove(id);
        }
        match outcome {
            Ok(done) => Ok(Some(done)),
            Err(e) if is_room(&e) => Ok(None),
            Err(e) => panic!("{id}: {e}"),
        }
    }

    async fn append(&mut self, ns: &Namespace) -> Result<(), Error> {
        let sessions = ns.sessions();
        let new = self.sessions.len() < MAX_SESSIONS && self.rng.random_bool(0.2) || self.sessions.is_empty();
        if new {
            let durability = if self.rng.random_bool(0.8) { Durability::Durable } else { Durability::Cached };
            let (id, call) = (self.new_id(), self.call());
            let open = OpenSession { durability: Some(durability), ..OpenSession::default() };
            let opening = sessions.open(&id, &open, &call);
            self.change(&id, durability, Some(State::default()), opening).await?;
        }
        let Some((id, durability, state)) = self.any() else { return Ok(()) };
        if state.keys.len() >= MAX_BLOCKS {
            return self.delete_one(&sessions, &id, durability).await;
        }
        let count = self.rng.random_range(1..=MAX_APPEND);
        let keys = payload::prefix(self.next_prefix, count);
        self.next_prefix += 1;
        // Sometimes the append has a block that was never put.
        let never = self.rng.random_bool(0.05).then(|| self.rng.random_range(0..count as usize));
        if !self.put(ns, &keys, &state, never).await? {
            return Ok(());
        }
        let ids = self.rng.random_range(0..=count as usize * TOKENS_PER_KEY as usize + 5);
        let from_token = state.tokens.len() as u64;
        let token_ids: Vec<u32> = (0..ids).map(|_| self.rng.random()).collect();
        let part =
            |at: usize| ContentPart { first_token: from_token + at as u64, tokens: 1, content_id: keys[0].slice(..9) };
        let content: Vec<_> = (ids > 8).then(|| part(ids / 3)).into_iter().collect();
        let append = Append { from_block: state.keys.len() as u64, keys, from_token, token_ids, content };
        let mut after = state.clone();
        after.keys.extend(append.keys.iter().cloned());
        after.tokens.extend(&append.token_ids);
        after.content.extend(append.content.iter().cloned());
        let (blocks, tokens) = (after.keys.len() as u64, after.tokens.len() as u64);
        let call = self.call();
        let appending = sessions.append(&id, &append, &call);
        match self.change(&id, durability, Some(after), appending).await? {
            Some(appended) => {
                assert!(never.is_none(), "{id}: the server accepted a block that was never put");
                assert_eq!((appended.blocks, appended.tokens, appended.repeated), (blocks, tokens, false));
                self.done.appends += 1;
                if self.rng.random_bool(0.2) {
                    let again = sessions.append(&id, &append, &call).await?;
                    assert!(again.repeated, "{id}: {again:?}");
                }
            }
            None => self.done.appends_refused += 1,
        }
        Ok(())
    }

    /// Puts the blocks of an append as `cached`, and some as `durable`. Returns true if all are stored.
    async fn put(
        &mut self,
        ns: &Namespace,
        keys: &[Bytes],
        state: &State,
        never: Option<usize>,
    ) -> Result<bool, Error> {
        let durability = if self.kept.len() < MAX_KEPT && self.rng.random_bool(0.1) {
            Durability::Durable
        } else {
            Durability::Cached
        };
        let wanted: Vec<_> =
            keys.iter().enumerate().filter(|(n, _)| Some(*n) != never).map(|(_, key)| key.clone()).collect();
        let put = Put {
            parent: state.keys.last().cloned(),
            first_block: state.keys.len() as u32,
            unordered: never.is_some(),
            blocks: wanted.iter().map(|key| PutBlock::of(key.clone(), block(key))).collect(),
            durability: Some(durability),
            ..Put::default()
        };
        if durability == Durability::Durable {
            self.maybe_kept.extend(wanted.iter().cloned());
        }
        let mut all = true;
        let call = self.call();
        for (key, outcome) in wanted.iter().zip(ns.put(&put, &call).await?) {
            match outcome {
                PartOutcome::Stored { .. } => {
                    if durability == Durability::Durable {
                        self.maybe_kept.remove(key);
                        self.kept.insert(key.clone());
                    }
                }
                PartOutcome::Refused(e) if is_room(&e) => {
                    self.done.blocks_refused += 1;
                    all = false;
                }
                PartOutcome::Refused(e) => return Err(e),
                other => panic!("no other client writes this block: {other:?}"),
            }
        }
        Ok(all)
    }

    /// Puts blocks without a session, so that others are evicted.
    async fn crowd(&mut self, ns: &Namespace) -> Result<(), Error> {
        let keys = payload::prefix(self.next_prefix, 16);
        self.next_prefix += 1;
        let blocks = keys.iter().map(|key| PutBlock::of(key.clone(), block(key))).collect();
        let put = Put { blocks, durability: Some(Durability::Cached), ..Put::default() };
        let call = self.call();
        ns.put(&put, &call).await.map(drop)
    }

    async fn fork(&mut self, sessions: &Sessions) -> Result<(), Error> {
        if self.sessions.len() >= MAX_SESSIONS {
            return Ok(());
        }
        let Some((from, durability, state)) = self.any() else { return Ok(()) };
        let at = self.rng.random_range(0..=state.keys.len());
        let (to, call) = (self.new_id(), self.call());
        let whole = self.rng.random_bool(0.3);
        let becomes = if whole { state } else { state.first(at, false) };
        let forking = sessions.fork(&from, &to, (!whole).then_some(at as u64), &call);
        if let Some((_, created)) = self.change(&to, durability, Some(becomes), forking).await? {
            assert!(created, "the session {to} must be new");
            self.done.forks += 1;
        }
        Ok(())
    }

    async fn truncate(&mut self, sessions: &Sessions) -> Result<(), Error> {
        let Some((id, durability, state)) = self.any() else { return Ok(()) };
        let at = self.rng.random_range(0..=state.keys.len());
        let (keep_tokens, call) = (self.rng.random_bool(0.3), self.call());
        let becomes = state.first(at, keep_tokens);
        let cutting = sessions.truncate(&id, at as u64, keep_tokens, &call);
        if let Some(info) = self.change(&id, durability, Some(becomes), cutting).await? {
            assert_eq!(info.blocks, at as u64);
            self.done.truncates += 1;
        }
        Ok(())
    }

    async fn delete(&mut self, sessions: &Sessions) -> Result<(), Error> {
        match self.any() {
            Some((id, durability, _)) if self.sessions.len() > 2 => self.delete_one(sessions, &id, durability).await,
            _ => Ok(()),
        }
    }

    async fn delete_one(&mut self, sessions: &Sessions, id: &str, durability: Durability) -> Result<(), Error> {
        let call = self.call();
        let deleting = sessions.delete(id, &call);
        if let Some(deleted) = self.change(id, durability, None, deleting).await? {
            assert!(deleted, "the session {id} must exist");
            self.done.deletes += 1;
        }
        Ok(())
    }

    async fn restore(&mut self, sessions: &Sessions) -> Result<(), Error> {
        let Some((id, durability, state)) = self.any() else { return Ok(()) };
        let call = self.call();
        let restored = sessions.restore(&id, &Restore::default(), &call).await?.finish().await?;
        if durability == Durability::Durable {
            assert!(restored.missing.is_empty(), "{id}: {restored:?}");
            assert_eq!(restored.usable_blocks, state.keys.len() as u64);
        }
        Ok(())
    }

    /// Checks the present state of a random session.
    async fn look(&mut self, ns: &Namespace) -> Result<(), Error> {
        let Some((id, durability, state)) = self.any() else { return Ok(()) };
        let call = self.call();
        let now = read(&ns.sessions(), &id, &call).await?;
        assert!(now.is(&state, durability), "{id}: {}", now.differs(&state));
        Ok(())
    }

    /// Checks all sessions, and all blocks that must be stored.
    ///
    /// # Panics
    /// If anything differs from the record.
    pub async fn check(&mut self, ns: &Namespace) -> Seen {
        let (sessions, mut seen) = (ns.sessions(), Seen::default());
        let there = self.listed(&sessions).await;
        let unknown: Vec<_> = there.iter().filter(|id| !self.sessions.contains_key(*id)).collect();
        assert!(unknown.is_empty(), "deleted sessions exist again: {unknown:?}");
        for (id, mut known) in std::mem::take(&mut self.sessions) {
            let states = std::mem::take(&mut known.states);
            let call = Call::default();
            let state = if there.contains(&id) {
                let now = read(&sessions, &id, &call).await.expect("a listed session can be read");
                let found = states.iter().position(|s| s.as_ref().is_some_and(|s| now.is(s, known.durability)));
                let found = found.unwrap_or_else(|| {
                    let differ: Vec<_> = states.iter().flatten().map(|s| now.differs(s)).collect();
                    panic!("{id} ({}) has none of its possible states: {differ:#?}", known.durability)
                });
                if states.len() > 1 {
                    seen.done_unanswered += u64::from(found == 1);
                    seen.undone_unanswered += u64::from(found == 0);
                }
                states.into_iter().nth(found).flatten()
            } else {
                assert!(states.contains(&None), "the session {id} is lost");
                if states.len() > 1 {
                    let deleted = states.last() == Some(&None);
                    seen.done_unanswered += u64::from(deleted);
                    seen.undone_unanswered += u64::from(!deleted);
                }
                None
            };
            let Some(state) = state else { continue };
            let hits = hits(ns, &state.keys).await;
            seen.sessions += 1;
            seen.tokens += state.tokens.len() as u64;
            if known.durability == Durability::Durable {
                assert_eq!(hits, state.keys.len(), "the session {id} has lost blocks");
                seen.durable_blocks += hits as u64;
            } else {
                seen.cache_blocks += hits as u64;
            }
            known.states = vec![Some(state)];
            self.sessions.insert(id, known);
        }
        let kept: Vec<_> = self.kept.iter().cloned().collect();
        assert_eq!(hits(ns, &kept).await, kept.len(), "blocks that were put as durable are lost");
        seen.kept = kept.len() as u64;
        seen
    }

    /// Returns the ids of all sessions of this client, read page by page.
    async fn listed(&self, sessions: &Sessions) -> BTreeSet<String> {
        let which = ListSessions { id_prefix: format!("{}-", self.number), ..ListSessions::default() };
        let (mut ids, mut token) = (BTreeSet::new(), Bytes::new());
        loop {
            let page = sessions
                .list_page(&which, &token, PAGE, &Call::default())
                .await
                .expect("a healthy node lists sessions");
            for session in page.sessions {
                assert!(ids.insert(session.id.clone()), "{} is listed twice", session.id);
            }
            token = page.next_page_token;
            if token.is_empty() {
                return ids;
            }
        }
    }

    /// Deletes all sessions of the client. Returns how many blocks it has put as `durable`: the minimum and the maximum.
    ///
    /// # Panics
    /// If a call fails.
    pub async fn delete_everything(&mut self, sessions: &Sessions) -> (u64, u64) {
        for id in std::mem::take(&mut self.sessions).into_keys() {
            assert!(sessions.delete(&id, &Call::default()).await.expect("a healthy node deletes"), "{id}");
        }
        let kept = self.kept.len() as u64;
        (kept, kept + self.maybe_kept.len() as u64)
    }
}

/// A session as the server describes it.
struct Now {
    durability: Durability,
    blocks: u64,
    /// `None`: the block is not cached, so its key is not known.
    keys: Vec<Option<Bytes>>,
    tokens: Vec<u32>,
    content: Vec<ContentPart>,
    damaged: bool,
}

async fn read(sessions: &Sessions, id: &str, call: &Call) -> Result<Now, Error> {
    let info = sessions.get(id, call).await?;
    let manifest = sessions.manifest_all(id, call).await?;
    let tokens = sessions.tokens_all(id, call).await?;
    assert_eq!(info.tokens, tokens.total, "{id}");
    let keys = manifest.into_iter().map(|p| p.key).collect();
    Ok(Now {
        durability: info.durability,
        blocks: info.blocks,
        keys,
        tokens: tokens.ids,
        content: tokens.content,
        damaged: tokens.damaged,
    })
}

impl Now {
    fn is(&self, state: &State, durability: Durability) -> bool {
        // Blocks that are only cached can be evicted, and their keys are then not known.
        let same = |(now, key): (&Option<Bytes>, &Bytes)| {
            now.as_ref().map_or(durability == Durability::Cached, |now| now == key)
        };
        self.durability == durability
            && self.blocks == state.keys.len() as u64
            && self.keys.len() == state.keys.len()
            && self.keys.iter().zip(&state.keys).all(same)
            && !self.damaged
            && self.tokens == state.tokens
            && self.content == state.content
    }

    fn differs(&self, state: &State) -> String {
        let wrong: Vec<_> = (0..state.keys.len())
            .filter(|n| self.keys.get(*n).and_then(Option::as_ref) != Some(&state.keys[*n]))
            .collect();
        format!(
            "{} blocks instead of {}, {} keys listed, differences at {wrong:?}; {} tokens instead of {}, equal: {}, content equal: {}, damaged: {}",
            self.blocks,
            state.keys.len(),
            self.keys.len(),
            self.tokens.len(),
            state.tokens.len(),
            self.tokens == state.tokens,
            self.content == state.content,
            self.damaged,
        )
    }
}

/// Returns how many of the blocks are cached, and compares all their bytes.
async fn hits(ns: &Namespace, keys: &[Bytes]) -> usize {
    let mut hits = 0;
    for some in keys.chunks(256) {
        let items: Vec<_> = some.iter().map(|key| GetItem::of(key.clone())).collect();
        let parts = ns.get(&items, None, &Call::default()).await.expect("a healthy node answers a get");
        for (key, part) in some.iter().zip(parts) {
            if part.is_hit() {
                assert!(part.data == block(key), "wrong bytes for {}", hex(key));
                hits += 1;
            }
        }
    }
    hits
}

/// Returns true if the server has rejected the call, so nothing has changed.
fn is_refusal(e: &Error) -> bool {
    is_room(e) || matches!(e.kind(), ErrorKind::Refused(kind) if kind != CoreKind::Unavailable)
}

/// Returns true for a rejection because the server is full.
fn is_room(e: &Error) -> bool {
    matches!(e.kind(), ErrorKind::Refused(CoreKind::Full | CoreKind::Throttled | CoreKind::Expired)) || is_missing(e)
}

/// Returns true for a rejected append with a missing block.
fn is_missing(e: &Error) -> bool {
    e.kind() == ErrorKind::Refused(CoreKind::Conflict) && e.context().any(|(name, _)| name == "index_in_append")
}

/// Checks that a call failed for an expected reason: the server has ended, or it was full.
fn gone(e: &Error) {
    let expected = matches!(
        e.kind(),
        ErrorKind::Unreachable
            | ErrorKind::Late
            | ErrorKind::Refused(CoreKind::Unavailable | CoreKind::Full | CoreKind::Throttled)
    );
    assert!(expected, "a call failed, and neither a crash nor a full server explains it: {e}");
}
