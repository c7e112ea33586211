//! Reads a session from a file and stores it on the server.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::Retention;
use kvkeep_client::put::PartOutcome;
use kvkeep_client::sessions::{Append, ContentPart};
use kvkeep_client::{
    Call, ErrorKind as ClientErrorKind, Namespace, OpenSession, Put, PutBlock, PutPart, SessionInfo, Sessions,
};
use kvkeep_core::ids::{GroupId, RankId};
use kvkeep_core::{Error, ErrorKind, KvLayout};

use super::tar_file::{Part, Reader};
use super::{MAX_PAUSE, PAUSE, windows};
use crate::failure::{Failure, Outcome};
use crate::sessions::bar::Bar;

/// Maximum number of tries for a put if the server has no memory, or another client writes the same block.
const MAX_TRIES: u32 = 20;

/// Kind of the failure if a session must be deleted before its import.
pub const NEEDS_DELETION: &str = "needs_deletion";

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

/// Imports a session from a file. Before any change, it verifies the whole file. Then it puts the blocks, opens the session
/// and appends to it. After the first incomplete block, it imports only token ids, and with `tokens_only` it imports no
/// blocks. If the session `id` exists, it must be empty or the same. Then the import repairs it: it puts the blocks that are
/// missing. After an error there is no incomplete session, only blocks that no session refers to.
pub async fn import(
    sessions: &Sessions,
    id: &str,
    file: &Reader,
    tokens_only: bool,
    call: &Call,
    bar: &Bar,
) -> Outcome<Imported> {
    let manifest = &file.manifest;
    let token_ids = file.tokens()?;
    let (mut bytes, total) = (0, manifest.blocks.len() as u64);
    for (index, block) in (0..).zip(&manifest.blocks) {
        for part in &block.parts {
            bytes += file.part(index, part)?.len() as u64;
        }
        bar.at("check", u64::from(index) + 1, total, bytes);
    }
    let usable = if tokens_only { 0 } else { manifest.usable() };
    let mut append = Append {
        from_block: 0,
        keys: manifest.blocks[..usable].iter().filter_map(|block| block.key.clone()).map(|key| key.0).collect(),
        from_token: 0,
        token_ids,
        content: manifest
            .content
            .iter()
            .map(|c| ContentPart { first_token: c.first_token, tokens: c.tokens, content_id: c.id.0.clone() })
            .collect(),
    };
    if has_tokens(sessions, id, &append, call).await? {
        // The server compares token ids only with those of one earlier append, and the session may have had several.
        (append.token_ids, append.content) = (Vec::new(), Vec::new());
    }
    put_blocks(sessions.namespace(), file, &append.keys, call, bar).await?;
    let (session, created) = fill(sessions, id, file, &append, call).await?;
    Ok(Imported { session, created, blocks: usable })
}

/// Returns true if the session has the token ids of the file, and false if it is empty, does not exist, or lost token ids.
/// Fails if the session has other content.
async fn has_tokens(sessions: &Sessions, id: &str, append: &Append, call: &Call) -> Outcome<bool> {
    let there = match sessions.get(id, call).await {
        Err(e) if e.kind() == ClientErrorKind::Refused(ErrorKind::UnknownSession) => return Ok(false),
        there => there?,
    };
    if there.blocks == 0 && there.tokens == 0 {
        return Ok(false);
    }
    let lengths = (append.keys.len() as u64, append.token_ids.len() as u64);
    let mut is_same = (there.blocks, there.tokens) == lengths && there.weights_current;
    let mut has_tokens = false;
    if is_same {
        let tokens = sessions.tokens_all(id, call).await?;
        has_tokens = tokens.ids == append.token_ids && tokens.content == append.content;
        is_same = tokens.damaged || has_tokens;
        let parts = sessions.manifest_all(id, call).await?;
        // A lost block has no key to compare, but the append compares its digest.
        is_same &= parts.iter().zip(&append.keys).all(|(there, key)| there.key.as_ref().is_none_or(|k| k == key));
    }
    if is_same {
        return Ok(has_tokens);
    }
    let message =
        "the server has another session with this id: choose another id with --id, or delete that session first";
    let error = Error::new(ErrorKind::Conflict, message).with("session_id", id);
    let error = error.with("blocks", there.blocks).with("tokens", there.tokens);
    Err(error.with("file_blocks", lengths.0).with("file_tokens", lengths.1).into())
}

/// Puts the blocks with these keys.
async fn put_blocks(ns: &Namespace, file: &Reader, keys: &[Bytes], call: &Call, bar: &Bar) -> Outcome {
    let parts = (0u32..).zip(&file.manifest.blocks[..keys.len()]);
    let parts: Vec<(u32, Part)> = parts.flat_map(|(i, part)| part.parts.iter().map(move |part| (i, *part))).collect();
    let mut bytes = 0;
    for window in windows(&parts, |(_, part)| part.bytes) {
        let (first, last) = (window[0].0, window[window.len() - 1].0);
        let blocks = keys[first as usize..=last as usize].iter();
        let mut blocks: Vec<_> = blocks.map(|key| PutBlock { key: key.clone(), ..PutBlock::default() }).collect();
        for (index, part) in window {
            let data = Bytes::from(file.part(*index, part)?);
            bytes += part.bytes;
            let part = PutPart { group: GroupId(part.group), rank: RankId(part.rank), data };
            blocks[(index - first) as usize].parts.push(part);
        }
        let put = Put {
            parent: first.checked_sub(1).map(|parent| keys[parent as usize].clone()),
            first_block: first,
            blocks,
            durability: Some(file.manifest.session.durability),
            retention: Retention::Keep,
            priority: file.manifest.session.priority,
            ..Put::default()
        };
        put_window(ns, &put, call).await?;
        bar.at("put", u64::from(last) + 1, keys.len() as u64, bytes);
    }
    Ok(())
}

async fn put_window(ns: &Namespace, put: &Put, call: &Call) -> Outcome {
    for tries in 1.. {
        let outcomes = ns.put(put, call).await.unwrap_or_else(|e| vec![PartOutcome::Refused(e)]);
        let (failure, pause) = match outcomes.into_iter().find(|outcome| !outcome.is_kept()) {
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
            None | Some(PartOutcome::Stored { .. } | PartOutcome::AlreadyPresent { .. }) => break,
        };
        match pause.filter(|_| tries < MAX_TRIES) {
            // The next try skips the parts that are stored already.
            Some(pause) => tokio::time::sleep(pause.clamp(Duration::from_millis(10), MAX_PAUSE)).await,
            None => return Err(failure),
        }
    }
    Ok(())
}

/// Opens the session and appends everything. If this fails, restores the former state of the session.
async fn fill(
    sessions: &Sessions,
    id: &str,
    file: &Reader,
    append: &Append,
    call: &Call,
) -> Outcome<(SessionInfo, bool)> {
    let session = &file.manifest.session;
    let open = OpenSession {
        parent: None,
        durability: Some(session.durability),
        ttl: (session.ttl_ms > 0).then(|| Duration::from_millis(session.ttl_ms)),
        priority: session.priority,
        attributes: session.attributes.clone(),
    };
    let (opened, created) = sessions.open(id, &open, call).await?;
    let filled = async {
        if !append.keys.is_empty() || !append.token_ids.is_empty() {
            sessions.append(id, append, call).await?;
        }
        if session.closed { sessions.close(id, call).await } else { sessions.get(id, call).await }
    };
    let error = match filled.await {
        Ok(session) => return Ok((session, created)),
        Err(e) => e,
    };
    let has_other_appends = error.kind() == ClientErrorKind::Refused(ErrorKind::Conflict) && opened.tokens > 0;
    let is_damaged = has_other_appends && !append.token_ids.is_empty();
    let undone = if created {
        sessions.delete(id, call).await.map(drop)
    } else if opened.blocks == 0 && opened.tokens == 0 {
        sessions.truncate(id, 0, false, call).await.map(drop)
    } else {
        Ok(())
    };
    let failure = Failure::from(error);
    Err(match undone {
        Ok(()) if is_damaged => Failure {
            kind: NEEDS_DELETION,
            ..Failure::failed(format!("the session {id} lost token ids, and an import cannot repair them"))
        },
        Ok(()) => failure,
        Err(undo) => {
            failure.advise(format!("the session {id} is incomplete and could not be removed ({undo}): delete it"))
        }
    })
}
