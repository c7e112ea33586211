//! Reads a session from a file and stores it on the server.
//!
//! ```text
//! verify the file -> open the session -> append all token ids -> for each window: put the blocks as `cached`, append them
//! ```
//! As with an engine, only the appends make blocks durable, so they are released with the session. An interrupted import leaves
//! the beginning of the session, from which the next one continues.

use std::cell::RefCell;
use std::collections::HashSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::put::PartOutcome;
use kvkeep_client::sessions::{Append, ContentPart, ForkOrigin, Tokens};
use kvkeep_client::{
    Call, ErrorKind as ClientErrorKind, Namespace, OpenSession, Put, PutBlock, PutPart, Retention, SessionHint,
    SessionInfo, SessionState, Sessions,
};
use kvkeep_core::ids::{GroupId, RankId};
use kvkeep_core::reserved_names::is_private;
use kvkeep_core::{Error, ErrorKind, KvLayout};

use super::tar_file::{Part, Reader};
use super::{MAX_PAUSE, PAUSE, windows};
use crate::failure::{Failure, Outcome};
use crate::sessions::bar::Bar;

/// Maximum number of tries for a put if the server has no memory, or another client writes the same block.
const MAX_TRIES: u32 = 20;
/// Maximum number of tries for a window whose blocks are evicted between their put and their append.
const MAX_WINDOW_TRIES: u32 = 3;
/// Longest wait until the server counts a repaired session as whole. It checks a damaged one at least once a minute.
const MAX_CHECK_WAIT: Duration = Duration::from_secs(70);

/// The result of an import.
#[derive(Debug)]
pub struct Imported {
    /// The session after the import.
    pub session: SessionInfo,
    /// True if the import created the session.
    pub created: bool,
    /// Number of imported blocks: those before the first one that is not complete in the file.
    pub blocks: usize,
}

/// Where a session is imported.
pub enum Destination {
    /// Among these sessions.
    Among(Sessions),
    /// As a private session that is opened through these, and has no namespace yet.
    NewPrivate(Sessions),
}

/// Fails if the blocks of the file cannot be used in a namespace with this layout and these weights.
pub fn fits(file: &Reader, layout: &KvLayout, weights_id: &str) -> Result<(), Error> {
    let manifest = &file.manifest;
    let differences = manifest.layout.differences(layout);
    if !differences.is_empty() {
        let message = "the namespace has another layout than the file: import only the token ids with --tokens-only";
        return Err(Error::new(ErrorKind::LayoutMismatch, message).with("differ", differences.join(", ")));
    }
    if manifest.weights_id != weights_id {
        let message =
            "the namespace has other model weights than the file: import only the token ids with --tokens-only";
        return Err(Error::new(ErrorKind::StaleWeights, message)
            .with("file", &manifest.weights_id)
            .with("namespace", weights_id));
    }
    Ok(())
}

/// Imports a session from a file. Before any change, it verifies the whole file. After the first incomplete block, it imports
/// only token ids, and with `tokens_only` it imports no blocks. If the session `id` exists and is the one of the file, the
/// import stores what it lacks. After an error, a session that the import has created is deleted again.
pub async fn import(
    to: &Destination,
    id: &str,
    file: &Reader,
    tokens_only: bool,
    call: &Call,
    bar: &Bar,
) -> Outcome<Imported> {
    let content = verified_content(file, tokens_only, bar)?;
    let (sessions, before, created) = find_or_create(to, id, file, call).await?;
    let import = Import::new(&sessions, id, file, &content, call, bar);
    let failure = match import.complete(&before, created).await {
        Ok(session) => return Ok(Imported { session, created, blocks: content.keys.len() }),
        Err(failure) => failure,
    };
    if created && let Err(undo) = sessions.undo_creation(&before, call).await {
        let advice =
            format!("the session {id} is incomplete and could not be removed ({undo}): import it again, or delete it");
        return Err(failure.advise(advice));
    }
    Err(failure)
}

/// Verifies all entries of the file, and returns what the session is to contain.
pub fn verified_content(file: &Reader, tokens_only: bool, bar: &Bar) -> Outcome<Append> {
    let manifest = &file.manifest;
    let (mut bytes, total) = (0, manifest.blocks.len() as u64);
    for (index, block) in (0..).zip(&manifest.blocks) {
        for part in &block.parts {
            bytes += file.part(index, part)?.len() as u64;
        }
        bar.at("check", u64::from(index) + 1, total, bytes);
    }
    content_of(file, tokens_only)
}

/// Returns what the session is to contain, without reading the blocks.
pub fn content_of(file: &Reader, tokens_only: bool) -> Outcome<Append> {
    let manifest = &file.manifest;
    let token_ids = file.tokens()?;
    let usable = if tokens_only { 0 } else { manifest.usable() };
    let keys = manifest.blocks[..usable].iter().filter_map(|block| block.key.clone()).map(|key| key.0).collect();
    let content = manifest.content.iter();
    let content =
        content.map(|c| ContentPart { first_token: c.first_token, tokens: c.tokens, content_id: c.id.0.clone() });
    Ok(Append { keys, token_ids, content: content.collect(), ..Append::default() })
}

/// Returns the session, the sessions of its namespace, and whether it is new.
async fn find_or_create(
    to: &Destination,
    id: &str,
    file: &Reader,
    call: &Call,
) -> Outcome<(Sessions, SessionInfo, bool)> {
    // An open can also bring another session back from the archive, which must keep its properties.
    let open = OpenSession { durability: Some(file.manifest.session.durability), ..OpenSession::default() };
    match to {
        Destination::NewPrivate(shared) => {
            let (own, session, created) = shared.open_private(id, &open, call).await?;
            Ok((own.sessions(), session, created))
        }
        Destination::Among(sessions) => {
            let (session, created) = match sessions.get(id, call).await {
                Err(e) if e.kind() == ClientErrorKind::Refused(ErrorKind::UnknownSession) => {
                    sessions.open(id, &open, call).await?
                }
                session => (session?, false),
            };
            Ok((sessions.clone(), session, created))
        }
    }
}

/// The import of a verified file into a session that exists.
pub struct Import<'a> {
    sessions: &'a Sessions,
    id: &'a str,
    file: &'a Reader,
    /// All keys and token ids.
    content: &'a Append,
    call: &'a Call,
    bar: &'a Bar,
    /// The indexes of the blocks of which the server had a part already.
    present: RefCell<HashSet<u32>>,
}

impl<'a> Import<'a> {
    pub fn new(
        sessions: &'a Sessions,
        id: &'a str,
        file: &'a Reader,
        content: &'a Append,
        call: &'a Call,
        bar: &'a Bar,
    ) -> Self {
        Self { sessions, id, file, content, call, bar, present: RefCell::default() }
    }

    /// Whether the server kept bytes of its own for a block. Those can come from another computation of the same key.
    pub fn was_present(&self, block: u32) -> bool {
        self.present.borrow().contains(&block)
    }

    /// Gives the session everything of the file that it lacks, if it is the same session. `created`: it also lacks the properties.
    pub async fn complete(&self, before: &SessionInfo, created: bool) -> Outcome<SessionInfo> {
        let Self { sessions, id, content, call, .. } = *self;
        let tokens = sessions.tokens_all(id, call).await?;
        let lacks_blocks = self.compare(before, &tokens).await?;
        let (blocks, all_tokens) = (content.keys.len() as u64, content.token_ids.len() as u64);
        let has_grown = before.blocks > blocks || before.tokens > all_tokens;
        if has_grown && !lacks_blocks && !tokens.damaged {
            let message = "the session has grown since its export, and lacks nothing that the file has: import the file under \
                           another id with --id";
            return Err(self.conflict(message, before));
        }
        // A repeated append changes nothing in the session, but makes its blocks durable again. It also compares the digests of
        // lost blocks, which have no key.
        self.store_blocks(0, before.blocks.min(blocks) as usize).await?;
        if has_grown && tokens.damaged {
            let message = "the blocks of the file are stored, but the session also lost token ids, and has grown since its \
                           export: import a newer file, or this one under another id with --id";
            return Err(self.conflict(message, before));
        }
        if has_grown {
            // The file cannot repair what was appended after the export.
            if sessions.manifest_all(id, call).await?.iter().any(|block| !block.is_here()) {
                let message = "the blocks of the file are stored, but the session also lacks some that were appended after its \
                               export: import a newer file, or let the engine compute them again";
                return Err(self.conflict(message, before));
            }
            return self.checked_by_server().await;
        }
        let kept = if tokens.damaged { self.clear(before).await? } else { before.clone() };
        let is_unfinished = created || before.blocks < blocks || before.tokens < all_tokens;
        // The branch of a private session can only be opened as a fork.
        let parent = before.parent.clone().filter(|_| is_private(&self.file.manifest.namespace));
        // An import declares the properties before its first append. After that, they may have been changed on purpose.
        if is_unfinished && (before.blocks, before.tokens) == (0, 0) {
            self.declare(parent).await?;
        } else if is_unfinished || tokens.damaged {
            sessions.open(id, &OpenSession { parent, ..OpenSession::default() }, call).await?;
        }
        self.append_tokens(kept.tokens).await?;
        self.store_blocks(kept.blocks as usize, content.keys.len()).await?;
        let session = &self.file.manifest.session;
        if is_unfinished && session.finished || tokens.damaged && before.finished {
            sessions.hint(id, &[SessionHint::Finished], call).await?;
        }
        if is_unfinished && session.closed || before.state == SessionState::Closed {
            sessions.close(id, call).await?;
        }
        self.checked_by_server().await
    }

    /// Returns the session. After a repair, waits until the server has noticed that it is whole, so that `fsck` agrees.
    async fn checked_by_server(&self) -> Outcome<SessionInfo> {
        let until = Instant::now() + MAX_CHECK_WAIT;
        loop {
            let session = self.sessions.get(self.id, self.call).await?;
            if !session.is_damaged() || Instant::now() >= until {
                return Ok(session);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Fails unless the session is that of the file, a later state of it, or what an interrupted import leaves. Returns whether it
    /// lacks blocks that the file has.
    pub async fn compare(&self, there: &SessionInfo, tokens: &Tokens) -> Outcome<bool> {
        let content = self.content;
        let blocks = self.sessions.manifest_all(self.id, self.call).await?;
        let common = tokens.ids.len().min(content.token_ids.len());
        let is_common = |part: &&ContentPart| part.first_token < common as u64;
        let is_same = there.durability == self.file.manifest.session.durability
            && (there.weights_current || (there.blocks, there.tokens) == (0, 0))
            && (there.tokens >= content.token_ids.len() as u64 || there.blocks == 0 && !tokens.damaged)
            && tokens.ids[..common] == content.token_ids[..common]
            && tokens.content.iter().filter(is_common).eq(content.content.iter().filter(is_common))
            && blocks.iter().zip(&content.keys).all(|(block, key)| block.key.as_ref().is_none_or(|own| own == key));
        if !is_same {
            return Err(self.other_session(there));
        }
        Ok(blocks.iter().take(content.keys.len()).any(|block| !block.is_here() || block.durability < there.durability))
    }

    fn other_session(&self, there: &SessionInfo) -> Failure {
        let message =
            "the server has another session with this id: choose another id with --id, or delete that session first";
        self.conflict(message, there)
    }

    fn conflict(&self, message: &'static str, there: &SessionInfo) -> Failure {
        let error = Error::new(ErrorKind::Conflict, message).with("session_id", self.id);
        let error = error.with("blocks", there.blocks).with("tokens", there.tokens);
        error.with("file_blocks", self.content.keys.len()).with("file_tokens", self.content.token_ids.len()).into()
    }

    /// Empties a session of which the file has everything, because lost token ids cannot be replaced in their place.
    async fn clear(&self, before: &SessionInfo) -> Outcome<SessionInfo> {
        let now = self.sessions.get(self.id, self.call).await?;
        if (now.uid, now.blocks, now.tokens) != (before.uid, before.blocks, before.tokens) {
            return Err(self.conflict("another client has changed the session during the import: try again", &now));
        }
        Ok(self.sessions.truncate(self.id, 0, false, self.call).await?)
    }

    /// Opens the session with the properties of the file. The pin precedes the blocks, so that it protects them on arrival.
    async fn declare(&self, parent: Option<ForkOrigin>) -> Outcome {
        let session = &self.file.manifest.session;
        let open = OpenSession {
            parent,
            durability: Some(session.durability),
            ttl: (session.ttl_ms > 0).then(|| Duration::from_millis(session.ttl_ms)),
            priority: session.priority,
            attributes: session.attributes.clone(),
        };
        self.sessions.open(self.id, &open, self.call).await?;
        if let Some(tier) = session.pinned {
            self.sessions.pin(self.id, tier, self.call).await?;
        }
        Ok(())
    }

    /// Appends the token ids from `from_token` on to a session without blocks, if there are any.
    async fn append_tokens(&self, from_token: u64) -> Outcome {
        let token_ids = self.content.token_ids[from_token as usize..].to_vec();
        let content: Vec<_> =
            self.content.content.iter().filter(|part| part.first_token >= from_token).cloned().collect();
        if !token_ids.is_empty() {
            let append = Append { from_token, token_ids, content, ..Append::default() };
            self.sessions.append(self.id, &append, self.call).await?;
        }
        Ok(())
    }

    /// Puts and appends the blocks from `first` up to `end`, in windows that fit into the smallest DRAM tier.
    async fn store_blocks(&self, mut first: usize, end: usize) -> Outcome {
        let (blocks, keys) = (&self.file.manifest.blocks, &self.content.keys);
        let mut bytes = blocks[..first].iter().map(|block| block.bytes()).sum();
        for window in windows(&blocks[first..end], |block| block.bytes()) {
            let next = first + window.len();
            let append = Append { from_block: first as u64, keys: keys[first..next].to_vec(), ..Append::default() };
            for tries in 1.. {
                self.put_blocks(first, next).await?;
                let error = match self.sessions.append(self.id, &append, self.call).await {
                    Ok(_) => break,
                    Err(error) if error.kind() == ClientErrorKind::Refused(ErrorKind::Conflict) => error,
                    Err(error) => return Err(error.into()),
                };
                if tries == MAX_WINDOW_TRIES {
                    return Err(self.explain_conflict(error, first).await?);
                }
            }
            (first, bytes) = (next, bytes + window.iter().map(|block| block.bytes()).sum::<u64>());
            self.bar.at("put", next as u64, keys.len() as u64, bytes);
        }
        Ok(())
    }

    /// Finds the reason why the blocks from `first` on cannot be appended.
    async fn explain_conflict(&self, error: kvkeep_client::Error, first: usize) -> Outcome<Failure> {
        let there = self.sessions.get(self.id, self.call).await?;
        Ok(if error.to_string().contains("index_in_append") {
            let message = "the tiers are full, and blocks were evicted before the session had them: delete sessions, or raise \
                           nvme.bytes";
            Error::new(ErrorKind::Full, message).with("block", first).into()
        } else if there.blocks > first as u64 {
            self.other_session(&there)
        } else {
            error.into()
        })
    }

    async fn put_blocks(&self, first: usize, end: usize) -> Outcome {
        let (manifest, keys) = (&self.file.manifest, &self.content.keys);
        let parts = (first as u32..).zip(&manifest.blocks[first..end]);
        let parts: Vec<(u32, Part)> =
            parts.flat_map(|(i, block)| block.parts.iter().map(move |part| (i, *part))).collect();
        // A single block can be larger than a window.
        for window in windows(&parts, |(_, part)| part.bytes) {
            let (first, last) = (window[0].0, window[window.len() - 1].0);
            let blocks = keys[first as usize..=last as usize].iter();
            let mut blocks: Vec<_> = blocks.map(|key| PutBlock { key: key.clone(), ..PutBlock::default() }).collect();
            for (index, part) in window {
                let data = Bytes::from(self.file.part(*index, part)?);
                let part = PutPart { group: GroupId(part.group), rank: RankId(part.rank), data };
                blocks[(index - first) as usize].parts.push(part);
            }
            let put = Put {
                parent: first.checked_sub(1).map(|parent| keys[parent as usize].clone()),
                first_block: first,
                blocks,
                retention: Retention::Keep,
                priority: manifest.session.priority,
                ..Put::default()
            };
            let outcomes = put_window(self.sessions.namespace(), &put, self.call).await?;
            let present =
                window.iter().zip(outcomes).filter(|(_, outcome)| !matches!(outcome, PartOutcome::Stored { .. }));
            self.present.borrow_mut().extend(present.map(|((index, _), _)| *index));
        }
        Ok(())
    }
}

async fn put_window(ns: &Namespace, put: &Put, call: &Call) -> Outcome<Vec<PartOutcome>> {
    let mut tries = 0;
    loop {
        tries += 1;
        let outcomes = ns.put(put, call).await.unwrap_or_else(|e| vec![PartOutcome::Refused(e)]);
        let (failure, pause) = match outcomes.iter().find(|outcome| !outcome.is_kept()).cloned() {
            Some(PartOutcome::InProgressElsewhere { retry_after }) => {
                let error = Error::new(
                    ErrorKind::Conflict,
                    "another client is writing a block of the session: try again later",
                );
                (Failure::from(error), Some(retry_after))
            }
            Some(PartOutcome::Refused(e)) => {
                let pause = e.is_retryable().then(|| e.retry_after().unwrap_or(PAUSE));
                (Failure::from(e), pause)
            }
            None | Some(PartOutcome::Stored { .. } | PartOutcome::AlreadyPresent { .. }) => return Ok(outcomes),
        };
        match pause.filter(|_| tries < MAX_TRIES) {
            // The next try skips the parts that are stored already.
            Some(pause) => tokio::time::sleep(pause.clamp(Duration::from_millis(10), MAX_PAUSE)).await,
            None => return Err(failure),
        }
    }
}
