//! Builds a session from an archived copy, for a restore or a repair.
//!
//! Loading a copy takes many steps, and no client may see a session that is half built. The blocks and token ids are
//! therefore appended to an internal session, where they get the same durability and replicas as a client's. A single
//! command then gives that session its real name.
//!
//! After a crash, the next start deletes the internal session. If the node never returns, the session expires.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{ChainLink, FolderHold, SessionCopy};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Declared, Session, SessionCommand, SessionCut, SessionId, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};
use kvkeep_turns::{FairQueue, Turn};

use crate::departures::{Departures, WantedSpace};
use crate::ports::{Ports, SessionPlace};
use crate::token_spans::TokenReader;

/// Maximum number of restores that load blocks at the same time.
const MAX_LOADING: u64 = 8;
/// The internal session of a restore is deleted after this time without an append, in milliseconds.
const UNFINISHED_TTL_MS: u64 = 600_000;
/// The deadline for making space for a session.
const MAX_WAIT_FOR_SPACE: Duration = Duration::from_secs(20);
/// How often an object is loaded if its blocks are evicted before their append.
pub(crate) const MAX_LOADS_OF_OBJECT: usize = 3;
/// Maximum number of blocks in an append that does not come from one object.
pub(crate) const APPENDED_BLOCKS: usize = 256;

/// Builds sessions from archived copies, and limits how many load their blocks at the same time.
pub(crate) struct SessionBuilder {
    ports: Ports,
    departures: Arc<Departures>,
    /// A number that changes with every start of the node.
    epoch: u64,
    turns: Arc<FairQueue>,
}

impl SessionBuilder {
    pub fn new(ports: &Ports, departures: &Arc<Departures>) -> Arc<Self> {
        Arc::new(Self {
            ports: ports.clone(),
            departures: Arc::clone(departures),
            epoch: ports.new_uid(),
            turns: FairQueue::without_room(MAX_LOADING),
        })
    }

    /// Opens an internal session, which `finish` fills and gives its name. If that fails, the session is deleted.
    pub async fn build<F: Future<Output = Result<()>>>(
        &self,
        namespace: &NamespaceRecord,
        durability: Durability,
        from: Option<(SessionId, SessionCut)>,
        finish: impl FnOnce(SessionName) -> F,
    ) -> Result<()> {
        let Ports { log, blocks, .. } = &self.ports;
        let uid = self.ports.new_uid();
        if durability == Durability::Durable && blocks.space().is_none() {
            let message = "durable sessions need an NVMe tier, and this node has none";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let name = SessionName {
            namespace: namespace.id,
            id: SessionId::internal(&format!("{}{uid:016x}", self.unfinished_prefixes().1)),
        };
        let declared = Declared { durability: Some(durability), ttl_ms: UNFINISHED_TTL_MS, ..Declared::default() };
        let tenant = namespace.tenant;
        let weights_version = namespace.weights_version;
        log.change(SessionCommand::Open { name: name.clone(), tenant, weights_version, uid, declared, from }).await?;
        let Err(error) = Box::pin(finish(name.clone())).await else { return Ok(()) };
        log.change(SessionCommand::Delete { name }).await?;
        if error.kind() == ErrorKind::Full {
            blocks.collect_garbage().await?;
        }
        Err(error)
    }

    /// Waits for a turn to load blocks.
    pub async fn turn(&self, place: &SessionPlace) -> Turn {
        self.turns.take(place.namespace.tenant, 1).await
    }

    /// Lets idle sessions make way for a copy, or refuses it if it is larger than the NVMe tier. With its blocks, it also takes a turn.
    pub async fn make_space(
        &self,
        place: &SessionPlace,
        copy: &SessionCopy,
        with_blocks: bool,
    ) -> Result<Option<Turn>> {
        let turn = if with_blocks && copy.blocks() > 0 { Some(self.turn(place).await) } else { None };
        let Some(space) = self.ports.blocks.space() else { return Ok(turn) };
        let links = if with_blocks && copy.session.durability == Durability::Durable { &copy.links[..] } else { &[] };
        // The last blocks of an object can belong to an earlier state.
        let used =
            |link: &ChainLink| link.object.name.bytes * u64::from(link.blocks) / u64::from(link.object.blocks.max(1));
        let bytes: u64 = links.iter().map(used).sum();
        if bytes > space.capacity {
            return Err(no_space()
                .with("session_bytes", bytes)
                .with("nvme.bytes", kvkeep_core::size::ByteSize(space.capacity)));
        }
        let bytes = links.iter().map(|link| link.object.part_bytes).sum::<u64>() + 4 * copy.session.tokens;
        let wanted =
            WantedSpace { tenant: place.namespace.tenant, name: place.name.clone(), bytes, was_refused: false };
        self.departures.make_space(wanted, self.ports.runtime().now() + MAX_WAIT_FOR_SPACE).await;
        Ok(turn)
    }

    /// Returns the number of blocks of a copy that the clients of a namespace can use.
    pub fn usable_blocks(&self, namespace: &NamespaceRecord, copy: &SessionCopy) -> u64 {
        if self.ports.current_blocks(namespace).includes(&copy.last) { copy.blocks() } else { 0 }
    }

    /// Appends the names of the blocks of a copy to a cached session without loading them, and its token ids. Returns the session.
    pub async fn append_record(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        copy: &SessionCopy,
        hold: &FolderHold,
    ) -> Result<Arc<Session>> {
        let archive = &self.ports.archive;
        let has_blocks = self.usable_blocks(namespace, copy) > 0;
        let digests = async {
            if has_blocks { archive.read_digests(copy, hold, namespace.handle()).await } else { Ok(Vec::new()) }
        };
        let mut text = TokenReader::new(archive, copy);
        if archive.namespace_id(copy.last.name.copy.namespace).is_none() {
            self.ports.follow_namespaces();
        }
        // Lookups must find its blocks, even if its heads were read before its namespace was registered.
        let indexing = archive.index_blocks(Some(copy.last.name.copy.scope()));
        let (digests, tokens, ()) = futures_util::future::try_join3(digests, text.next(), indexing).await?;
        let uid = self.ports.stored(name).map_or(0, |session| session.uid);
        for (from_block, digests) in (0..).step_by(APPENDED_BLOCKS).zip(digests.chunks(APPENDED_BLOCKS)) {
            let name = name.clone();
            let weights_version = namespace.weights_version;
            let digests = digests.to_vec();
            let acks = Vec::new();
            self.ports
                .log
                .change(SessionCommand::Append { name, uid, weights_version, from_block, digests, text: None, acks })
                .await?;
        }
        self.append_tokens(namespace, name, digests.len() as u64, tokens).await?;
        self.append_rest(namespace, name, copy, digests.len() as u64, text).await
    }

    /// Appends the blocks and the token ids of a copy, each up to any damage. Returns the session.
    pub async fn append_copy(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        copy: &SessionCopy,
        progress: &AtomicU64,
    ) -> Result<Arc<Session>> {
        let Ports { blocks, archive, .. } = &self.ports;
        let has_blocks = self.usable_blocks(namespace, copy) > 0;
        let mut end = 0;
        let load = |link: ChainLink| async move { (blocks.load(namespace, &link.object).await, link) };
        let links: Vec<_> = copy.links.iter().filter(|link| has_blocks && link.blocks > 0).cloned().collect();
        let mut loads = stream::iter(links).map(load).buffered(archive.config.max_reads as usize).boxed();
        while let Some((keys, link)) = loads.next().await {
            let mut keys = keys?;
            for attempt in 1.. {
                keys.truncate(link.blocks as usize);
                match blocks.append(namespace, name, end, keys.clone(), None).await {
                    Ok(()) => break,
                    Err(error) if !is_eviction(&error) => return Err(error),
                    Err(_) if attempt < MAX_LOADS_OF_OBJECT => keys = blocks.load(namespace, &link.object).await?,
                    Err(_) => return Err(no_space().with("restored_blocks", end)),
                }
            }
            end += keys.len() as u64;
            progress.store(end, Ordering::Relaxed);
            if keys.len() < link.blocks as usize {
                break;
            }
        }
        drop(loads);
        self.append_rest(namespace, name, copy, end, TokenReader::new(archive, copy)).await
    }

    pub async fn append_tokens(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        blocks: u64,
        tokens: Vec<AppendedTokens>,
    ) -> Result<()> {
        for piece in tokens {
            self.ports.blocks.append(namespace, name, blocks, Vec::new(), Some(piece)).await?;
        }
        Ok(())
    }

    async fn append_rest(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        copy: &SessionCopy,
        blocks: u64,
        mut text: TokenReader<'_>,
    ) -> Result<Arc<Session>> {
        while !text.has_ended() {
            self.append_tokens(namespace, name, blocks, text.next().await?).await?;
        }
        self.ports
            .current(name)
            .await?
            .filter(|_| !self.ports.has_tombstone(copy.last.name.copy.scope()))
            .ok_or_else(deleted)
    }

    /// How the ids of unfinished sessions begin: those of this node, and those of its current run.
    fn unfinished_prefixes(&self) -> (String, String) {
        let of_node = format!("restore {} ", self.ports.log.member());
        let of_run = format!("{of_node}{:016x} ", self.epoch);
        (of_node, of_run)
    }

    /// Deletes the unfinished sessions that a crash of this node has left, because their blocks are durable.
    pub async fn drop_unfinished(&self) -> Result<()> {
        let (of_node, of_run) = self.unfinished_prefixes();
        let ports = self.ports.clone();
        let is_left = move |name: &SessionName| {
            name.id.as_internal().is_some_and(|id| id.starts_with(&of_node) && !id.starts_with(&of_run))
        };
        let search = move || ports.walk(Bound::Unbounded).map(|(name, _)| name).filter(is_left).collect::<Vec<_>>();
        for name in self.ports.runtime().blocking(search).await? {
            self.ports.log.change(SessionCommand::Delete { name }).await?;
        }
        Ok(())
    }
}

/// Returns whether an append has failed because a block was evicted since its load.
pub(crate) fn is_eviction(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Expired)
}

pub(crate) fn damaged_copy(id: &SessionId, readable_blocks: u64) -> Error {
    let message = "the archived copy of the session is damaged: `kvkeep archive restore` restores the rest, or delete the session";
    Error::new(ErrorKind::Corrupt, message).with("session", id).with("readable_blocks", readable_blocks)
}

pub(crate) fn no_space() -> Error {
    let message = "this node has too little space for the archived session: delete others, or raise nvme.bytes";
    Error::new(ErrorKind::Full, message)
}

pub(crate) fn deleted() -> Error {
    let message = "the session was deleted during its restore, or its objects have vanished from the archive";
    Error::new(ErrorKind::UnknownSession, message)
}
