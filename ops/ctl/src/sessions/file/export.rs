//! Writes a session of the server to a file.

use std::fs::File;

use kvkeep_client::convert::layout_from_proto;
use kvkeep_client::sessions::{ContentPart, ManifestBlock, Restore, Tokens};
use kvkeep_client::{Call, GetItem, GetResult, Namespace, SessionInfo, SessionState, Sessions, proto};
use kvkeep_core::session::implicit::{IMPLICIT_ATTRIBUTE, is_implicit};
use kvkeep_core::{Durability, Error, ErrorKind, MissReason, PartStatus};
use kvkeep_crypto::MasterKeys;

use super::snapshot::SessionSnapshot;
use super::tar_file::{Block, Content, Manifest, Session, Writer};
use super::{MAX_PAUSE, PAUSE, windows};
use crate::failure::Outcome;
use crate::key::KeyArg;
use crate::sessions::bar::Bar;

/// Maximum number of tries to read a part that is not available yet.
const MAX_TRIES: u32 = 10;

/// Writes a session to a file: its token ids and all parts that are cached. Returns the manifest and the size of the file.
/// Without `allow_missing`, it fails if a block or token ids are missing. The file has one state of the session. If a block
/// is missing because a client has edited or deleted the session since, this fails with `conflict`.
pub async fn export(
    sessions: &Sessions,
    id: &str,
    (namespace, shared_namespace): (proto::NamespaceInfo, Option<String>),
    allow_missing: bool,
    (to, masters): (File, Option<&MasterKeys>),
    call: &Call,
    bar: &Bar,
) -> Outcome<(Manifest, u64)> {
    let (snapshot, listed) = SessionSnapshot::take_with_blocks(sessions, id, call).await?;
    let SessionSnapshot { info: session, tokens, digests, .. } = snapshot;
    let mut writer = Writer::new(to, session.changed_unix_ms / 1000, masters)?;
    let mut manifest =
        Manifest::new(namespace.name, layout_from_proto(namespace.layout)?, namespace.weights_id, describe(&session));
    manifest.shared_namespace = shared_namespace;

    manifest.tokens = tokens.ids.len() as u64;
    if manifest.tokens < session.tokens && !allow_missing {
        let lost = Error::new(
            ErrorKind::Corrupt,
            "token ids of the session are lost: add --allow-missing to export the others",
        );
        return Err(lost.with("from_token", manifest.tokens).into());
    }
    write_tokens(tokens, &mut manifest, &mut writer)?;

    let mut blocks = match listed {
        Some(blocks) => blocks,
        None => sessions.manifest_all(id, call).await?,
    };
    // Without token ids, an idle session needs no replica.
    let has_copy = !session.replicas.is_empty() || session.tokens == 0;
    let is_whole = session.durability == Durability::Durable && session.weights_current && has_copy;
    if is_whole && blocks.iter().any(|block| block.key.is_none()) {
        // Other nodes of the cluster store the session, or the archive does.
        sessions.restore(id, &Restore::default(), call).await?.finish().await?;
        blocks = sessions.manifest_all(id, call).await?;
    }
    blocks.truncate(digests.len());
    if !blocks.iter().map(|block| block.digest).eq(digests) {
        return Err(changed(id).into());
    }
    export_blocks(sessions.namespace(), &blocks, &mut manifest, &mut writer, allow_missing, call, bar).await?;

    if manifest.blocks.iter().any(|block| block.missing.is_some()) {
        let now = sessions.get(id, call).await?;
        let is_same = (now.uid, now.handle) == (session.uid, session.handle);
        if !is_same || now.blocks < session.blocks || !begins_with(sessions, id, &blocks, call).await? {
            return Err(changed(id).into());
        }
    }
    let bytes = writer.finish(&manifest)?;
    Ok((manifest, bytes))
}

/// Adds token ids to a file, with the content that lies within them.
pub fn write_tokens(tokens: Tokens, manifest: &mut Manifest, writer: &mut Writer) -> Outcome {
    manifest.tokens = tokens.ids.len() as u64;
    manifest.tokens_crc32 = writer.tokens(&tokens.ids)?;
    let end = |part: &ContentPart| part.first_token.saturating_add(part.tokens.into());
    let whole = tokens.content.into_iter().filter(|part| end(part) <= manifest.tokens);
    let content = |c: ContentPart| Content { first_token: c.first_token, tokens: c.tokens, id: KeyArg(c.content_id) };
    manifest.content = whole.map(content).collect();
    Ok(())
}

async fn export_blocks(
    ns: &Namespace,
    blocks: &[ManifestBlock],
    manifest: &mut Manifest,
    writer: &mut Writer,
    allow_missing: bool,
    call: &Call,
    bar: &Bar,
) -> Outcome {
    let Manifest { layout, blocks: entries, .. } = manifest;
    let mut wanted = Vec::new();
    for (index, block) in (0u32..).zip(blocks) {
        let missing = block.reason.map_or("missing", MissReason::word);
        if block.key.is_none() && !allow_missing {
            return Err(incomplete(index, missing, &block.why).into());
        }
        let missing = block.key.is_none().then(|| missing.to_owned());
        entries.push(Block { key: block.key.clone().map(KeyArg), missing, parts: Vec::new() });
        if block.key.is_some() {
            wanted.extend(layout.parts_at(index).map(|(group, rank)| (index, group, rank)));
        }
    }
    let mut bytes = 0;
    for window in windows(&wanted, |(_, group, _)| layout.groups[usize::from(group.0)].size.max()) {
        let key = |index: u32| blocks[index as usize].key.clone().unwrap_or_default();
        let items: Vec<_> = window.iter().map(|(i, group, rank)| GetItem::part(key(*i), *group, *rank)).collect();
        for ((index, group, rank), part) in window.iter().zip(read(ns, &items, call).await?) {
            let entry = &mut entries[*index as usize];
            if part.is_hit() {
                entry.parts.push(writer.part(*index, *group, *rank, &part.data)?);
                bytes += part.data.len() as u64;
                bar.at("export", u64::from(*index) + 1, blocks.len() as u64, bytes);
                continue;
            }
            let missing = part.reason.map_or("missing", MissReason::word);
            if !allow_missing {
                return Err(incomplete(*index, missing, "").into());
            }
            entry.missing = Some(missing.to_owned());
        }
    }
    Ok(())
}

/// Reads parts. Repeats this for parts that are not available yet.
pub async fn read(ns: &Namespace, items: &[GetItem], call: &Call) -> Outcome<Vec<GetResult>> {
    let mut got = ns.get(items, None, call).await?;
    for _ in 1..MAX_TRIES {
        let again: Vec<usize> = (0..got.len()).filter(|i| may_come(&got[*i])).collect();
        if again.is_empty() {
            return Ok(got);
        }
        let pause = again.iter().filter_map(|i| got[*i].retry_after).max().unwrap_or(PAUSE);
        tokio::time::sleep(pause.min(MAX_PAUSE)).await;
        let items: Vec<_> = again.iter().map(|i| items[*i].clone()).collect();
        for (i, part) in again.into_iter().zip(ns.get(&items, None, call).await?) {
            got[i] = part;
        }
    }
    // A part that the server could not read in any try counts as missing. No statement of the server about a part is an error.
    match got.iter().find(|part| is_unknown(part)) {
        None => Ok(got),
        Some(part) => {
            let error =
                Error::new(ErrorKind::Unavailable, "the server did not return a part of the session: try again later");
            Err(error.with("status", part.status).with("reason", part.reason.map_or("none", MissReason::word)).into())
        }
    }
}

/// Returns true if another try may find the part.
fn may_come(part: &GetResult) -> bool {
    let may_change = matches!(part.reason, Some(MissReason::Io | MissReason::Pending));
    is_unknown(part) || part.status == PartStatus::Pending || (part.status == PartStatus::Miss && may_change)
}

/// Returns true if the result does not say whether the part is cached.
fn is_unknown(part: &GetResult) -> bool {
    let is_lost = matches!(part.reason, Some(MissReason::Late | MissReason::Unreachable | MissReason::Cancelled));
    match part.status {
        PartStatus::Throttled | PartStatus::Loading => true,
        PartStatus::Miss => is_lost,
        PartStatus::Hit | PartStatus::Pending => false,
    }
}

/// Returns true if the session still begins with these blocks.
async fn begins_with(sessions: &Sessions, id: &str, before: &[ManifestBlock], call: &Call) -> Outcome<bool> {
    let now = sessions.manifest_all(id, call).await?;
    Ok(now.len() >= before.len() && now.iter().zip(before).all(|(now, before)| now.digest == before.digest))
}

/// Returns what a file records of a session.
pub fn describe(session: &SessionInfo) -> Session {
    // Whoever imports a session asks to keep it.
    let mut attributes = session.attributes.clone();
    if is_implicit(&attributes, session.uid) {
        attributes.remove(IMPLICIT_ATTRIBUTE);
    }
    Session {
        id: session.id.clone(),
        durability: session.durability,
        closed: session.state == SessionState::Closed,
        ttl_ms: session.ttl.map_or(0, |ttl| ttl.as_millis() as u64),
        priority: session.priority,
        pinned: session.pinned,
        finished: session.finished,
        attributes,
        tokens: session.tokens,
        created_unix_ms: session.created_unix_ms,
        changed_unix_ms: session.changed_unix_ms,
    }
}

fn changed(id: &str) -> Error {
    Error::new(ErrorKind::Conflict, "the session was changed during the export: export it again").with("session_id", id)
}

fn incomplete(index: u32, reason: &str, why: &str) -> Error {
    let error =
        Error::new(ErrorKind::Conflict, "a block of the session is missing: add --allow-missing to export the others")
            .with("block", index);
    error.with("why", if why.is_empty() { reason } else { why })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_about_the_part_makes_it_missing() {
        let part = |status, reason| GetResult { status, reason, ..GetResult::miss(MissReason::Io) };
        for (status, reason, is_asked_again, unknown) in [
            (PartStatus::Hit, None, false, false),
            (PartStatus::Miss, Some(MissReason::Evicted), false, false),
            (PartStatus::Miss, Some(MissReason::Io), true, false),
            (PartStatus::Pending, None, true, false),
            (PartStatus::Throttled, None, true, true),
            (PartStatus::Miss, Some(MissReason::Unreachable), true, true),
            (PartStatus::Miss, Some(MissReason::Late), true, true),
        ] {
            let part = part(status, reason);
            assert_eq!((may_come(&part), is_unknown(&part)), (is_asked_again, unknown), "{part:?}");
        }
    }
}
