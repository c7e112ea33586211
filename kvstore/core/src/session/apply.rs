//! Applies commands to the [`SessionTable`], and returns the changes to store.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::command::{ReplicaAck, SessionChange, SessionCommand, SessionCut, SessionOutcome};
use super::implicit::IMPLICIT_ATTRIBUTE;
use super::stored::{self, Piece};
use super::table::{SessionTable, Write};
use super::{
    Declared, GrownFrom, MAX_BLOCKS, MAX_MANIFESTS_BLOCKS, MAX_SESSIONS, MAX_TEXTS, Manifest, PERSISTENT_ATTRIBUTE,
    RUN_BLOCKS, Replica, Residence, Session, SessionId, SessionName, SessionRevision, TokenBlock, TtlStart,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, TenantId, WeightsVersion};
use crate::types::Durability;

/// Returns the durability of a session as its clients name it.
fn durability_word(durability: Durability, attributes: &BTreeMap<String, String>) -> &'static str {
    let is_persistent = attributes.get(PERSISTENT_ATTRIBUTE).is_some_and(|value| value == "true");
    if durability == Durability::Cached && is_persistent { "persistent" } else { durability.word() }
}

/// What an append adds to a session, and what it expects of it. [`SessionCommand::Append`] describes the fields.
#[derive(Clone, Copy)]
pub(super) struct NewEnd<'a> {
    pub uid: u64,
    pub weights_version: WeightsVersion,
    pub from_block: u64,
    pub digests: &'a [Digest],
    pub texts: &'a [TokenBlock],
    pub acks: &'a [ReplicaAck],
}

/// What an append that is not refused does.
pub(super) enum AppendEffect {
    Repeated,
    StaleAcks,
    /// The session gets the new end, and these replicas.
    Grows(Vec<Replica>),
}

impl SessionTable {
    /// Applies the command of the log entry at `index`. `now_ms` is the time on the leaders' clock. Adds the changes to store to
    /// `writes`. After an error, nothing has changed. The result, including an error, is the same on all nodes.
    ///
    /// # Errors
    /// `UnknownSession`, `Conflict`, `StaleWeights`, `InvalidArgument`, `TooLarge`, `Full`.
    pub fn apply(
        &mut self,
        command: SessionCommand,
        index: u64,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        self.newest_ms = self.newest_ms.max(now_ms);
        self.apply_since(command, 0, index, now_ms, writes)
    }

    /// `since`: the last departure that the proposer knew of.
    fn apply_since(
        &mut self,
        command: SessionCommand,
        since: u64,
        index: u64,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        if self.is_outdated(&command, since) {
            return Ok(SessionOutcome::Moved);
        }
        match command {
            SessionCommand::Open { name, tenant, weights_version, uid, declared, from } => {
                self.open(name, tenant, weights_version, uid, declared, from, now_ms, writes)
            }
            SessionCommand::Append { name, uid, weights_version, from_block, digests, text, acks } => {
                let end =
                    NewEnd { uid, weights_version, from_block, digests: &digests, texts: text.as_slice(), acks: &acks };
                self.append(&name, end, index, now_ms, writes)
            }
            SessionCommand::Truncate { name, weights_version, cut } => {
                self.truncate(&name, weights_version, cut, now_ms, writes)
            }
            SessionCommand::Set { name, change } => self.set(&name, change, now_ms, writes),
            SessionCommand::Delete { name } => Ok(SessionOutcome::Deleted(self.delete(&name, writes))),
            SessionCommand::Expire { due_ms, most } => {
                let due: Vec<_> = self.due(due_ms).take(most as usize).map(|(name, _)| name.clone()).collect();
                due.iter().for_each(|name| {
                    self.delete(name, writes);
                });
                Ok(SessionOutcome::Expired(due))
            }
            SessionCommand::Report { node, complete, missing } => {
                self.report(node, &complete, &missing, index, writes);
                Ok(SessionOutcome::Changed)
            }
            SessionCommand::AddReplica { name, uid, node } => {
                self.add_replica(&name, uid, node, index, writes);
                Ok(SessionOutcome::Changed)
            }
            SessionCommand::RemoveReplica { name, uid, node, incomplete_since, complete } => {
                self.remove_replica(&name, uid, Replica { node, incomplete_since }, &complete, writes);
                Ok(SessionOutcome::Changed)
            }
            SessionCommand::Rename { name, id, uid, properties } => {
                self.rename(&name, id, Session { uid, ..*properties }, writes)
            }
            SessionCommand::Replace { name, id, expected, uid, properties } => {
                self.replace(&name, id, expected, Session { uid, ..*properties }, now_ms, writes)
            }
            SessionCommand::Enter { since, command, residence } => {
                let returning = command.created_name().zip(residence);
                let outcome = self.apply_since(*command, since, index, now_ms, writes)?;
                if let Some((name, residence)) = returning.filter(|_| outcome == SessionOutcome::Changed) {
                    self.settle_in(&name, residence, index, now_ms, writes);
                }
                Ok(outcome)
            }
            SessionCommand::Leave(leaving) => Ok(self.leave(leaving, index, writes)),
            SessionCommand::Erase { name, since, only_if_idle, tombstone } => {
                if if self.all.contains_key(&name) { only_if_idle } else { self.has_departed(&name, since) } {
                    return Ok(SessionOutcome::Moved);
                }
                self.apply(*tombstone, index, now_ms, writes)?;
                Ok(self.erase(&name, index, writes))
            }
            SessionCommand::Observe(seen) => {
                self.observe(seen, now_ms, writes);
                Ok(SessionOutcome::Changed)
            }
            SessionCommand::OpenImplicit { name, tenant, weights_version, uid } => {
                self.open_implicit(name, tenant, weights_version, uid, now_ms, writes)
            }
            SessionCommand::Evict(unused) => Ok(self.evict(&unused, writes)),
            SessionCommand::If { name, revision, command } => {
                self.known(&name)?.check_revision(&name.id, revision)?;
                self.apply(*command, index, now_ms, writes)
            }
            SessionCommand::IfCopies { copies, command } => {
                if self.valid(command.acks()).len() < usize::from(copies) {
                    return Ok(SessionOutcome::StaleAcks);
                }
                let outcome = self.apply(*command, index, now_ms, writes)?;
                self.note_edits(writes);
                Ok(outcome)
            }
            SessionCommand::Edit(edit) => self.edit(*edit, index, now_ms, writes),
            SessionCommand::Redate { now_ms, names } => {
                self.redate(&names, now_ms, writes);
                Ok(SessionOutcome::Changed)
            }
            SessionCommand::BeginGc { node } => {
                let epoch = self.gc_epochs.entry(node).or_default();
                *epoch += 1;
                let epoch = *epoch;
                writes.push(Write::Put(stored::GC_KEY.to_vec(), stored::encode(&self.gc_epochs)));
                Ok(SessionOutcome::GcEpoch(epoch))
            }
        }
    }

    pub(super) fn known(&self, name: &SessionName) -> Result<&Arc<Session>> {
        self.all.get(name).ok_or_else(|| unknown(&name.id))
    }

    /// Changes a session, and stores its head and everything else that has changed.
    pub(super) fn change(
        &mut self,
        name: &SessionName,
        now_ms: u64,
        writes: &mut Vec<Write>,
        change: impl FnOnce(&mut Session),
    ) -> Result<&Session> {
        let mut session = self.all.remove(name).ok_or_else(|| unknown(&name.id))?;
        self.count(name, &session, false);
        let s = Arc::make_mut(&mut session);
        let (blocks, runs, tokens, token_blocks) = (s.blocks(), s.manifest.runs(), s.tokens, s.token_blocks.len());
        change(s);
        s.changed_ms = s.changed_ms.max(now_ms);
        s.ttl_start = TtlStart::default();
        s.residence.is_archived = false;
        delete_pieces(name, s.uid, s.manifest.runs()..runs, s.token_blocks.len()..token_blocks, writes);
        // If the session is shorter now, its last run and its last text may be shorter, too. Store them again.
        let run = if s.blocks() == blocks { runs } else { s.blocks().min(blocks) as usize / RUN_BLOCKS };
        let text = if s.tokens < tokens { s.token_blocks.len().saturating_sub(1) } else { token_blocks };
        store(name, s, run, text, writes);
        self.enter(name, session);
        self.known(name).map(|session| &**session)
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one command")]
    pub(super) fn open(
        &mut self,
        name: SessionName,
        tenant: TenantId,
        weights_version: WeightsVersion,
        uid: u64,
        declared: Declared,
        from: Option<(SessionId, SessionCut)>,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        declared.check()?;
        if let Some(there) = self.all.get(&name) {
            if let Some(durability) =
                declared.durability.filter(|durability| *durability != there.declared_durability())
            {
                return Err(Error::new(ErrorKind::Conflict, "the session exists with another durability")
                    .with("session", &name.id)
                    .with("durability", durability_word(there.declared_durability(), &there.attributes))
                    .with("asked", durability_word(durability, &declared.attributes)));
            }
            // A session with another parent is another session, even if the name is the same.
            let other = |parent: &SessionId, cut: &SessionCut| {
                there.parent.as_ref().is_none_or(|(id, at)| id != parent || cut.blocks.is_some_and(|n| n != *at))
            };
            if let Some((parent, _)) = from.as_ref().filter(|(parent, cut)| other(parent, cut)) {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    "the session exists, but was not forked from this parent at this block",
                )
                .with("session", &name.id)
                .with("parent", parent));
            }
            let mut next = (**there).clone();
            next.open = true;
            next.declare(&declared);
            next.keep();
            if next != **there {
                self.change(&name, now_ms, writes, |s| *s = next)?;
            }
            return Ok(SessionOutcome::Opened { created: false });
        }
        self.check_new(&name, uid)?;
        let mut session = Session {
            uid,
            tenant,
            weights_version,
            open: true,
            durability: Durability::Cached,
            ttl_ms: 0,
            priority: 0,
            attributes: BTreeMap::new(),
            parent: None,
            pinned: None,
            finished: false,
            created_ms: now_ms,
            changed_ms: now_ms,
            appends: 0,
            tokens: 0,
            token_blocks: Vec::new(),
            manifest: Manifest::default(),
            replicas: Vec::new(),
            residence: Residence::default(),
            grown_from: GrownFrom::default(),
            ttl_start: TtlStart::default(),
        };
        if let Some((parent_id, cut)) = from {
            let parent = self.known(&SessionName { namespace: name.namespace, id: parent_id.clone() })?;
            parent.check_has_blocks(&parent_id)?;
            let at = cut.blocks.unwrap_or(parent.blocks());
            if at > parent.blocks() {
                return Err(Error::new(ErrorKind::InvalidArgument, "the fork begins beyond the end of its parent")
                    .with("at_block", at)
                    .with("blocks", parent.blocks()));
            }
            // The parent's blocks were made only as durable as the parent needs them.
            if let Some(durability) = declared.durability.filter(|durability| *durability > parent.durability) {
                return Err(Error::new(
                    ErrorKind::InvalidArgument,
                    "a fork cannot be more durable than its parent; open a new durable session and append the blocks",
                )
                .with("durability", durability_word(parent.durability, &parent.attributes))
                .with("asked", durability));
            }
            // The blocks of the fork were computed with the parent's weights, even if the client has others.
            session.weights_version = parent.weights_version;
            session.durability = parent.durability;
            (session.ttl_ms, session.priority) = (parent.ttl_ms, parent.priority);
            session.attributes.clone_from(&parent.attributes);
            session.manifest = parent.manifest.first(at);
            session.tokens = parent.tokens.min(cut.tokens);
            session.token_blocks = kept_token_blocks(&parent.token_blocks, session.tokens);
            session.replicas.clone_from(&parent.replicas);
            session.parent = Some((parent_id, at));
        }
        if let Some(durability) = declared.durability {
            session.durability = durability;
        }
        session.declare(&declared);
        self.room(session.blocks())?;
        let parent = session.parent.as_ref().map(|(id, _)| SessionName { namespace: name.namespace, id: id.clone() });
        if let Some(parent) = parent.filter(|parent| self.get(parent).is_some_and(|parent| parent.is_implicit())) {
            self.change(&parent, now_ms, writes, Session::keep)?;
            session.attributes.remove(IMPLICIT_ATTRIBUTE);
        }
        store(&name, &session, 0, 0, writes);
        self.uids.insert(uid);
        self.enter(&name, Arc::new(session));
        Ok(SessionOutcome::Opened { created: true })
    }

    /// Checks that one more session can be created.
    fn check_new(&self, name: &SessionName, uid: u64) -> Result<()> {
        // Internal sessions have their own limit, because the deletion of a session can need one.
        let sessions = if name.id.as_internal().is_some() { self.internal } else { self.len() };
        if sessions >= MAX_SESSIONS {
            return Err(Error::new(
                ErrorKind::Full,
                "the store has the maximum number of sessions; delete some, or set a ttl",
            )
            .with("max_sessions", MAX_SESSIONS));
        }
        if uid == 0 || self.uids.contains(&uid) {
            return Err(Error::new(ErrorKind::Conflict, "the number of the new session is in use; try again")
                .retry_after(std::time::Duration::ZERO));
        }
        Ok(())
    }

    fn rename(
        &mut self,
        from: &SessionName,
        id: SessionId,
        new: Session,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let name = SessionName { namespace: from.namespace, id };
        let session = self.known(from)?.with_properties(new);
        if self.all.contains_key(&name) {
            return Err(Error::new(ErrorKind::Conflict, "another session has this id").with("session", &name.id));
        }
        self.check_new(&name, session.uid)?;
        Ok(self.move_session(from, &name, session, writes))
    }

    fn replace(
        &mut self,
        from: &SessionName,
        id: SessionId,
        expected: SessionRevision,
        new: Session,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let name = SessionName { namespace: from.namespace, id };
        let old = self.known(&name)?;
        if old.revision() != expected || new.uid == 0 || (new.uid != old.uid && self.uids.contains(&new.uid)) {
            let message = "the session has changed before it could be replaced; try again";
            return Err(Error::new(ErrorKind::Throttled, message).with("session", &name.id));
        }
        let by = self.known(from)?;
        by.check_has_blocks(&name.id)?;
        let used_ms = if old.residence.blocks_left { now_ms } else { old.residence.used_ms };
        let residence = Residence { is_archived: false, blocks_left: false, used_ms, ..old.residence.clone() };
        let ttl_start = if new.changed_ms == old.changed_ms { old.ttl_start } else { TtlStart::default() };
        let session = Session { pinned: old.pinned, residence, ttl_start, ..by.with_properties(new) };
        self.delete(&name, writes);
        Ok(self.move_session(from, &name, session, writes))
    }

    /// Deletes the session `from`, and stores `session` under a name that is free.
    fn move_session(
        &mut self,
        from: &SessionName,
        name: &SessionName,
        session: Session,
        writes: &mut Vec<Write>,
    ) -> SessionOutcome {
        self.delete(from, writes);
        store(name, &session, 0, 0, writes);
        self.uids.insert(session.uid);
        self.enter(name, Arc::new(session));
        SessionOutcome::Changed
    }

    /// Stores something in the head of a session that does not count as a change of it.
    pub(super) fn store_head(&mut self, name: &SessionName, writes: &mut Vec<Write>, set: impl FnOnce(&mut Session)) {
        let Some(mut session) = self.all.remove(name) else { return };
        self.count(name, &session, false);
        set(Arc::make_mut(&mut session));
        store(name, &session, session.manifest.runs(), session.token_blocks.len(), writes);
        self.enter(name, session);
    }

    fn room(&self, blocks: u64) -> Result<()> {
        if self.blocks + blocks > MAX_MANIFESTS_BLOCKS {
            return Err(Error::new(ErrorKind::Full, "all sessions have too many blocks; delete some sessions")
                .with("max_manifests_blocks", MAX_MANIFESTS_BLOCKS));
        }
        Ok(())
    }

    fn append(
        &mut self,
        name: &SessionName,
        end: NewEnd<'_>,
        index: u64,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let s = self.known(name)?;
        Ok(match self.check_append(name, s, end, index)? {
            AppendEffect::Repeated => appended(s, true),
            AppendEffect::StaleAcks => SessionOutcome::StaleAcks,
            AppendEffect::Grows(replicas) => appended(self.grow(name, end, replicas, now_ms, writes)?, false),
        })
    }

    /// Decides what an append in the log entry at `index` does to the session `s`.
    pub(super) fn check_append(
        &self,
        name: &SessionName,
        s: &Session,
        end: NewEnd<'_>,
        index: u64,
    ) -> Result<AppendEffect> {
        let NewEnd { uid, weights_version, from_block, digests, texts, acks } = end;
        if s.uid != uid {
            let message = "another client deleted the session and created it again during the append; nothing was appended, try again";
            return Err(Error::new(ErrorKind::Throttled, message).with("session", &name.id));
        }
        if s.weights_version != weights_version {
            return Err(stale(s, weights_version));
        }
        s.check_has_blocks(&name.id)?;
        let end = from_block.saturating_add(digests.len() as u64);
        if s.has(from_block, digests, texts) {
            return Ok(AppendEffect::Repeated);
        }
        if !s.open {
            return Err(Error::new(ErrorKind::Conflict, CLOSED).with("session", &name.id));
        }
        let token = texts.first().map_or(s.tokens, |t| t.first);
        if from_block != s.blocks() || token != s.tokens {
            return Err(Error::new(ErrorKind::Conflict, "the session does not have the expected length")
                .with("blocks", s.blocks())
                .with("from_block", from_block)
                .with("tokens", s.tokens)
                .with("from_token", token));
        }
        if end > MAX_BLOCKS || s.token_blocks.len() + texts.len() > MAX_TEXTS {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "the session would have too many blocks or appends with token ids; open another one",
            )
            .with("max_blocks", MAX_BLOCKS)
            .with("max_appends_with_tokens", MAX_TEXTS));
        }
        self.room(digests.len() as u64)?;
        if !texts.is_empty() || s.durability == Durability::Durable && !digests.is_empty() {
            return Ok(s.acknowledged(&self.valid(acks), index).map_or(AppendEffect::StaleAcks, AppendEffect::Grows));
        }
        Ok(AppendEffect::Grows(s.replicas.clone()))
    }

    /// Adds an end that [`Self::check_append`] has accepted.
    pub(super) fn grow(
        &mut self,
        name: &SessionName,
        end: NewEnd<'_>,
        replicas: Vec<Replica>,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<&Session> {
        self.change(name, now_ms, writes, |s| {
            s.grown_from.0 = s.grown_from.0.or(Some(s.revision()));
            s.manifest.push(end.digests);
            s.tokens += end.texts.iter().map(|text| u64::from(text.count)).sum::<u64>();
            s.token_blocks.extend(end.texts);
            s.appends += 1;
            s.finished = false;
            s.replicas = replicas;
        })
    }

    pub(super) fn truncate(
        &mut self,
        name: &SessionName,
        weights_version: WeightsVersion,
        cut: SessionCut,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let shortened = self.known(name)?.shortened(&name.id, weights_version, cut)?;
        self.change(name, now_ms, writes, |s| *s = shortened)?;
        Ok(SessionOutcome::Changed)
    }

    fn set(
        &mut self,
        name: &SessionName,
        change: SessionChange,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let s = self.known(name)?;
        if let SessionChange::Pinned { tier: Some(_), max_blocks } = change {
            s.check_has_blocks(&name.id)?;
            let others = self.pinned_blocks(s.tenant) - if s.pinned.is_some() { s.blocks() } else { 0 };
            if others + s.blocks() > max_blocks {
                return Err(Error::new(ErrorKind::TooLarge, "too many pinned blocks for this tenant; unpin some")
                    .with("limits.max_pinned_blocks", max_blocks)
                    .with("pinned", others)
                    .with("asked", s.blocks()));
            }
        }
        self.change(name, now_ms, writes, |s| {
            if matches!(change, SessionChange::Pinned { tier: Some(_), .. } | SessionChange::Priority(1..)) {
                s.keep();
            }
            match change {
                SessionChange::Open(open) => s.open = open,
                SessionChange::Pinned { tier, .. } => s.pinned = tier,
                SessionChange::Finished(finished) => s.finished = finished,
                SessionChange::Priority(priority) => s.priority = priority,
            }
        })?;
        Ok(SessionOutcome::Changed)
    }

    pub(super) fn delete(&mut self, name: &SessionName, writes: &mut Vec<Write>) -> bool {
        let Some(s) = self.all.remove(name) else { return false };
        self.count(name, &s, false);
        self.implicit.count_removed(&s);
        self.uids.remove(&s.uid);
        writes.push(Write::Delete(stored::key(name, s.uid, Piece::Head)));
        delete_pieces(name, s.uid, 0..s.manifest.runs(), 0..s.token_blocks.len(), writes);
        true
    }
}

fn appended(s: &Session, repeated: bool) -> SessionOutcome {
    SessionOutcome::Appended { blocks: s.blocks(), tokens: s.tokens, repeated, copies: s.copies() }
}

impl Session {
    /// Returns a session with the contents of this one, and with the number and the properties of `new`.
    pub(super) fn with_properties(&self, new: Self) -> Self {
        let Self { tenant, weights_version, durability, pinned, tokens, token_blocks, manifest, replicas, .. } =
            self.clone();
        let residence = Residence::default();
        let grown_from = GrownFrom::default();
        Self {
            tenant,
            weights_version,
            durability,
            pinned,
            tokens,
            token_blocks,
            manifest,
            replicas,
            residence,
            grown_from,
            ..new
        }
    }

    /// Returns the session as a truncation by a client with these weights leaves it.
    ///
    /// # Errors
    /// `StaleWeights`, `InvalidArgument`, and as [`Self::check_has_blocks`].
    pub fn shortened(&self, id: &SessionId, weights_version: WeightsVersion, cut: SessionCut) -> Result<Self> {
        let blocks = cut.blocks.unwrap_or(self.blocks());
        if self.weights_version != weights_version && blocks > 0 {
            return Err(stale(self, weights_version));
        }
        if blocks > self.blocks() {
            return Err(Error::new(ErrorKind::InvalidArgument, "the session has fewer blocks")
                .with("blocks", self.blocks())
                .with("asked", blocks));
        }
        if blocks > 0 {
            self.check_has_blocks(id)?;
        }
        let mut s = self.clone();
        (s.durability, s.residence.blocks_left) = (s.declared_durability(), false);
        s.weights_version = weights_version;
        s.manifest.truncate(blocks);
        s.tokens = s.tokens.min(cut.tokens);
        s.token_blocks = kept_token_blocks(&s.token_blocks, s.tokens);
        s.grown_from = GrownFrom::default();
        Ok(s)
    }

    /// Number of nodes that have all its durable blocks.
    pub(super) fn copies(&self) -> u8 {
        self.complete_replicas().count() as u8 // at most `MAX_REPLICAS`
    }

    fn declare(&mut self, declared: &Declared) {
        if declared.ttl_ms != 0 {
            self.ttl_ms = declared.ttl_ms;
        }
        if declared.priority != 0 {
            self.priority = declared.priority;
        }
        if !declared.attributes.is_empty() {
            self.attributes.clone_from(&declared.attributes);
        }
    }

    /// Whether exactly this append was already made.
    fn has(&self, from: u64, digests: &[Digest], texts: &[TokenBlock]) -> bool {
        let text_is_there = || {
            texts.iter().all(|t| {
                let at = self.token_blocks.partition_point(|have| have.first < t.first);
                self.token_blocks.get(at).is_some_and(|have| have == t)
            })
        };
        (!digests.is_empty() || !texts.is_empty()) && text_is_there() && self.names(from, digests)
    }

    /// Whether the session already has exactly these blocks from index `from` on.
    pub fn names(&self, from: u64, digests: &[Digest]) -> bool {
        from.saturating_add(digests.len() as u64) <= self.blocks()
            && self.manifest.from(from).zip(digests).all(|(have, d)| have == *d)
    }
}

/// Returns the token blocks of the first `tokens` tokens. The last one may be cut.
fn kept_token_blocks(token_blocks: &[TokenBlock], tokens: u64) -> Vec<TokenBlock> {
    let kept = token_blocks.iter().take_while(|t| t.first < tokens);
    kept.map(|t| TokenBlock { count: u32::try_from(tokens - t.first).unwrap_or(u32::MAX).min(t.count), ..*t }).collect()
}

/// Stores a session: its head, its runs from number `run` on, and its token blocks from number `text` on.
fn store(name: &SessionName, s: &Session, run: usize, text: usize, writes: &mut Vec<Write>) {
    let mut put = |piece, value| writes.push(Write::Put(stored::key(name, s.uid, piece), value));
    s.manifest.runs_from(run).for_each(|(n, run)| put(Piece::Run(n as u32), stored::run(run)));
    for (n, text) in s.token_blocks.iter().enumerate().skip(text) {
        put(Piece::TokenBlock(n as u32), stored::encode(text));
    }
    put(Piece::Head, stored::head(&name.id, s));
}

fn delete_pieces(
    name: &SessionName,
    uid: u64,
    runs: Range<usize>,
    token_blocks: Range<usize>,
    writes: &mut Vec<Write>,
) {
    let pieces = runs.map(|n| Piece::Run(n as u32)).chain(token_blocks.map(|n| Piece::TokenBlock(n as u32)));
    writes.extend(pieces.map(|piece| Write::Delete(stored::key(name, uid, piece))));
}

const CLOSED: &str = "the session is closed; open it again to append";

/// Returns whether an append was refused because its session is closed.
pub fn is_closed(error: &Error) -> bool {
    error.message() == CLOSED
}

fn unknown(id: &SessionId) -> Error {
    Error::new(ErrorKind::UnknownSession, "no such session; open it first").with("session", id)
}

fn stale(s: &Session, weights_version: WeightsVersion) -> Error {
    Error::new(
        ErrorKind::StaleWeights,
        "the session's blocks were computed with other weights; truncate it to 0 blocks, then append again: its token ids are kept",
    )
    .with("session_revision", s.weights_version)
    .with("weights_version", weights_version)
}
