//! Append: before a session names blocks, enough nodes have them on their disks. Before the append is acknowledged, enough nodes
//! have the whole session.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use kvkeep_core::directory::{PartDurability, SLICE};
use kvkeep_core::session::{
    MAX_REPLICAS, Replica, ReplicaAck, Session, SessionCommand, SessionCut, SessionEdit, SessionId, SessionName,
    SessionOutcome, SessionRevision, TokenBlock,
};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Handle, MemberId, PartId, Result};

use super::copies::Copies;
use super::gc::gc_epoch;
use super::losses::report_losses;
use super::replica::{MAX_PARTS, complete_replica};
use super::{NotStored, PartList, SessionNode};
use crate::peer_health::Patience;

/// Maximum number of attempts for one append. Another attempt is needed only if a garbage collection has begun in the meantime.
const MAX_ATTEMPTS: usize = 4;

/// What an append does in addition, and requires, once all nodes have [`EDIT_VERSION`](kvkeep_core::session::EDIT_VERSION).
#[derive(Clone, Debug, Default)]
pub struct Edit {
    /// The session must have this revision.
    pub revision: Option<SessionRevision>,
    /// The id and the unique number of the branch that keeps the session's former state.
    pub branch: Option<(SessionId, u64)>,
    /// The beginning to which the new blocks are appended.
    pub cut: Option<SessionCut>,
}

/// Blocks and token ids to append.
#[derive(Clone, Copy, Debug)]
pub struct NewBlocks<'a> {
    /// The name of the session.
    pub name: &'a SessionName,
    /// The session before the append, and after the cut of an edit.
    pub session: &'a Session,
    /// The namespace with the weights version of the client.
    pub handle: Handle,
    /// The number of blocks that the session has now.
    pub from_block: u64,
    /// The blocks. The client has stored them on this node.
    pub digests: &'a [Digest],
    /// The blocks of token ids. Only an edit can have more than one.
    pub texts: &'a [TokenBlock],
    /// `None`: a plain append.
    pub edit: Option<&'a Edit>,
}

impl NewBlocks<'_> {
    fn command(&self, acks: Vec<ReplicaAck>) -> SessionCommand {
        let Self { from_block, texts, .. } = *self;
        let name = self.name.clone();
        let uid = self.session.uid;
        let weights_version = self.handle.weights_version;
        let digests = self.digests.to_vec();
        let Some(Edit { revision, branch, cut }) = self.edit.cloned() else {
            let text = texts.first().copied();
            return SessionCommand::Append { name, uid, weights_version, from_block, digests, text, acks };
        };
        let texts = texts.to_vec();
        let edit = SessionEdit { name, uid, weights_version, branch, cut, from_block, digests, texts, acks };
        SessionCommand::Edit(Box::new(edit)).if_revision(self.name, revision)
    }
}

/// Makes blocks durable on enough nodes if the session needs that, and proposes the append with their acknowledgements. If garbage
/// collections have begun in the meantime, the acknowledgements are not valid, and this repeats both steps.
///
/// `store_text` stores the blocks of token ids on this node with a durability, and returns their parts. It is called in each attempt.
///
/// # Errors
/// `Conflict` if a block is not completely cached; `Full` or `Unavailable` if too few nodes store a copy; `Throttled` after too many
/// attempts; errors of the change.
pub async fn append<N: SessionNode, F: Future<Output = Result<Option<PartList>>>>(
    node: &Arc<N>,
    new: NewBlocks<'_>,
    store_text: impl Fn(Durability) -> F,
) -> Result<SessionOutcome> {
    let NewBlocks { name, session, from_block, digests, texts, edit, .. } = new;
    // The session would count as cached, and its blocks could return before the append is committed.
    session.check_has_blocks(&name.id)?;
    // An empty append only asks whether the session is safe.
    let is_empty = digests.is_empty() && texts.is_empty();
    let is_durable = session.durability == Durability::Durable;
    let needs_copies = if is_empty { has_durable_data(session) } else { !texts.is_empty() || is_durable };
    let members = Copies::new(&**node);
    let is_strict = needs_copies && members.is_strict();
    // A single copy stops being enough if this node begins to drain during the append.
    let required = || if node.wanted_copies() == 1 { Copies::new(&**node).required() } else { members.required() };
    if is_strict {
        report_losses(node).await?;
    }
    // If this node has a complete replica, or if nobody has one, blocks may have been lost and put again. So their durability is
    // checked even if the append is a repetition.
    let complete: Vec<MemberId> = session.complete_replicas().collect();
    let is_checked = is_durable && (complete.is_empty() || complete.contains(&node.member()));
    let mut is_known = !is_checked && !digests.is_empty() && session.names(from_block, digests);
    // No node can copy a damaged session before the cut has removed what it lacks.
    let cuts_damage = complete.is_empty() && edit.is_some_and(|edit| edit.cut.is_some());
    for _ in 0..MAX_ATTEMPTS {
        let acks = if is_known { Vec::new() } else { store(node, new, &store_text).await? };
        if is_strict && !cuts_damage {
            keep_one_whole(node, name, session, &acks).await?;
        }
        // During an upgrade, `confirm` makes up for an acknowledgement that has become invalid.
        let copies = if is_strict && node.has_conditions() { required() } else { 1 };
        let mut outcome = node.change(&new.command(acks).if_copies(copies)).await.map_err(repeatable)?;
        match &mut outcome {
            // If the session was truncated in the meantime, this append is not a repetition, and the next attempt checks its blocks.
            SessionOutcome::StaleAcks => {
                is_known = false;
                continue;
            }
            SessionOutcome::Appended { repeated, copies, .. } | SessionOutcome::Edited { repeated, copies, .. } => {
                if is_strict && (*repeated || is_empty || usize::from(*copies) < required()) {
                    // The replicas of a repeated or empty append have not acknowledged anything, and may have been lost since.
                    *copies = confirm(node, name, session.uid).await?.unwrap_or(*copies);
                } else if needs_copies && *copies == 0 {
                    // The append may have brought back the blocks that a damaged session lacked.
                    *copies = complete_replica(node, name, session.uid).await.is_ok().into();
                }
            }
            _ => {}
        }
        return Ok(outcome);
    }
    Err(Error::new(ErrorKind::Throttled, "a garbage collection began during each attempt to append; try again")
        .with("attempts", MAX_ATTEMPTS))
}

fn has_durable_data(session: &Session) -> bool {
    session.tokens > 0 || session.durability == Durability::Durable && session.blocks() > 0
}

/// Stores the new blocks and token ids on enough nodes, and returns their acknowledgements. That of this node comes first. If it is
/// full, the others read the blocks from its memory.
async fn store<N: SessionNode, F: Future<Output = Result<Option<PartList>>>>(
    node: &Arc<N>,
    new: NewBlocks<'_>,
    store_text: impl Fn(Durability) -> F,
) -> Result<Vec<ReplicaAck>> {
    let NewBlocks { session, handle, digests, texts, .. } = new;
    // The order matters: get the epoch, protect the blocks, then check them.
    let gc_epoch = gc_epoch(&**node).await?;
    node.protect(digests);
    node.protect(&Vec::from_iter(texts.iter().map(|text| text.digest)));
    let mut blocks = durable_parts(&**node, digests, session.durability)?;
    if blocks.is_empty() && texts.is_empty() {
        return Ok(Vec::new());
    }
    blocks.extend(earlier_parts(&**node, new));
    let (own, mut copies) = (node.member(), Copies::new(&**node));
    let stored_here = match make_durable(node, handle, &blocks).await {
        Ok(()) => store_text(Durability::Durable).await,
        Err(error) => Err(error),
    };
    let (text, answer) = match stored_here {
        Ok(text) => (text, Ok(gc_epoch)),
        // A block was evicted, so no other node can read it either.
        Err(error) if error.kind() == ErrorKind::Expired || copies.is_alone() => return Err(error),
        Err(error) => (store_text(Durability::Cached).await?, Err(NotStored::Refused(error))),
    };
    let mut parts = vec![PartList { handle, ids: blocks.iter().map(|part| part.id).collect() }];
    parts.extend(text);
    let ack = |copies: &mut Copies, node, answer| Some(ReplicaAck { node, gc_epoch: copies.record(node, answer)? });
    let mut acks = Vec::from_iter(ack(&mut copies, own, answer));
    let replicas = session.replicas.iter().map(|replica| replica.node);
    let replicas: Vec<MemberId> = replicas.filter(|other| *other != own && copies.answers(*other)).collect();
    let answers =
        join_all(replicas.iter().map(|other| node.replicate(*other, session.tenant, &parts, Patience::Brief))).await;
    acks.extend(replicas.into_iter().zip(answers).filter_map(|(other, answer)| ack(&mut copies, other, answer)));
    while let Some(other) = copies.next(&session.replicas).or_else(|| copies.further_away()) {
        let answer = node.replicate(other, session.tenant, &parts, copies.patience(other)).await;
        acks.extend(ack(&mut copies, other, answer));
    }
    copies.check(
        "too few nodes have stored a copy, so nothing was appended; make room if a disk or the tenant's quota is full, and \
         otherwise try again or see `kvkeep cluster status`",
    )?;
    Ok(acks)
}

/// Checks that all blocks are completely cached. Returns the parts that must be durable.
fn durable_parts<N: SessionNode>(node: &N, digests: &[Digest], durability: Durability) -> Result<Vec<PartDurability>> {
    let mut parts = Vec::new();
    for (n, slice) in digests.chunks(SLICE).enumerate() {
        node.durability(slice, &mut parts).map_err(|index| {
            let message = "a block is not completely cached: put all its parts first, then append";
            Error::new(ErrorKind::Conflict, message).with("index_in_append", n * SLICE + index)
        })?;
        if durability != Durability::Durable {
            parts.clear();
        }
    }
    Ok(parts)
}

/// Returns the windows and states of the new end that this node has in earlier blocks. After an edit, these blocks were appended
/// without them.
fn earlier_parts<N: SessionNode>(node: &N, new: NewBlocks<'_>) -> Vec<PartDurability> {
    let NewBlocks { name, session, from_block, digests, .. } = new;
    let stored = |id: PartId| {
        let mut parts = Vec::new();
        node.durability(&[id.digest], &mut parts).ok()?;
        parts.into_iter().find(|part| part.id == id)
    };
    let end = from_block.saturating_add(digests.len() as u64);
    node.parts_at_end(name, session, end).into_iter().filter_map(stored).collect()
}

async fn make_durable<N: SessionNode>(node: &Arc<N>, handle: Handle, parts: &[PartDurability]) -> Result<()> {
    let raise: Vec<PartId> = parts.iter().filter(|part| !part.lasts).map(|part| part.id).collect();
    let raised = stream::iter(raise).map(|id| {
        let node = Arc::clone(node);
        async move { node.make_durable(handle, id).await }
    });
    let raised: Vec<Result<()>> = raised.buffer_unordered(MAX_PARTS).collect().await;
    raised.into_iter().collect()
}

/// An append makes every replica incomplete that has not acknowledged it. If that would be all complete ones, because they are full or
/// away, one of the acknowledging nodes copies the session first.
async fn keep_one_whole<N: SessionNode>(
    node: &Arc<N>,
    name: &SessionName,
    session: &Session,
    acks: &[ReplicaAck],
) -> Result<()> {
    let is_complete = |ack: &ReplicaAck| session.complete_replicas().any(|complete| complete == ack.node);
    if acks.is_empty() || acks.iter().any(is_complete) || !has_durable_data(session) {
        return Ok(());
    }
    let mut copies = Copies::new(&**node);
    for ack in acks {
        if copies.record(ack.node, complete(node, ack.node, name, session, Patience::Full).await).is_some() {
            return Ok(());
        }
    }
    Err(copies.error(
        "no node can read all earlier blocks of the session, so nothing was appended; see `kvkeep cluster status`",
    ))
}

/// Makes a node a complete replica. It can be this one.
async fn complete<N: SessionNode>(
    node: &Arc<N>,
    replica: MemberId,
    name: &SessionName,
    session: &Session,
    patience: Patience,
) -> Result<(), NotStored> {
    match replica == node.member() {
        true => complete_replica(node, name, session.uid).await.map_err(NotStored::Refused),
        false => node.complete(replica, name, session, patience).await,
    }
}

/// Lets enough nodes confirm that they have the whole session. A node that has taken the place of a lost replica has only the new
/// blocks, and copies the others first. Returns the number of copies. `None`: the session was deleted.
async fn confirm<N: SessionNode>(node: &Arc<N>, name: &SessionName, uid: u64) -> Result<Option<u8>> {
    let Some(session) = node.current(name).await?.filter(|session| session.uid == uid) else { return Ok(None) };
    let mut copies = Copies::new(&**node);
    while let Some(next) = copies.next(&session.replicas) {
        let answer = complete(node, next, name, &session, copies.patience(next)).await;
        // The node is still copying a long session, which another one would have to begin.
        let is_copying = matches!(&answer, Err(NotStored::Refused(error)) if error.kind() == ErrorKind::Late);
        copies.record(next, answer);
        if is_copying {
            break;
        }
        if copies.count() >= 2 && session.replicas.iter().any(|replica| !copies.answers(replica.node)) {
            make_place(&**node, name, uid).await.map_err(repeatable)?;
        }
    }
    let count = copies.count() as u8; // at most `cluster.copies`
    copies.check(
        "the session has the append, but too few nodes have the whole session; send the append again without changes, or see \
         `kvkeep cluster status`",
    )?;
    Ok(Some(count))
}

/// Removes the replica that has been silent for longest, if the session has no place for another one and two others are complete.
/// Otherwise, nodes that fail one after the other would stop its appends until the leader replaces them.
async fn make_place<N: SessionNode>(node: &N, name: &SessionName, uid: u64) -> Result<()> {
    let is_full = |session: &Arc<Session>| session.uid == uid && session.replicas.len() == MAX_REPLICAS;
    let Some(session) = node.current(name).await?.filter(is_full) else { return Ok(()) };
    let members = node.members();
    let complete: Vec<_> = session.complete_replicas().filter(|holder| members.is_verified(*holder)).collect();
    let is_absent =
        |replica: &&Replica| !replica.is_complete() && members.get(replica.node).is_none_or(|member| !member.answers);
    let silence = |replica: &&Replica| members.get(replica.node).map_or(Duration::MAX, |member| member.silent_for);
    let Some(absent) = session.replicas.iter().filter(is_absent).max_by_key(silence).filter(|_| complete.len() >= 2)
    else {
        return Ok(());
    };
    let removal = SessionCommand::RemoveReplica {
        name: name.clone(),
        uid,
        node: absent.node,
        incomplete_since: absent.incomplete_since,
        complete,
    };
    node.change(&removal).await.map(drop)
}

/// If it is unknown whether the append was made, the client can simply repeat it.
fn repeatable(error: Error) -> Error {
    if error.kind() != ErrorKind::Late {
        return error;
    }
    Error::new(
        ErrorKind::Unavailable,
        "it is unknown whether the append was made; send it again without changes: it is never made twice",
    )
    .with("cause", error)
}
