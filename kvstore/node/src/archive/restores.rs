//! Creates a session from its archived copy.
//!
//! The blocks and token ids are appended to an internal session, so they get the same durability and replicas as those of a client.
//! One command then gives it its name. After a crash, the internal session expires.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{ArchivedSession, ChainLink, CopyId, NameHash, SessionCopy};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Declared, Session, SessionCommand, SessionId, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};
use kvkeep_crypto::hash_of_names;
use kvkeep_store::Caller;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::ArchiveTier;
use super::loads::LoadState;
use crate::api::cut_short;
use crate::node::Node;
use crate::sessions::AppendRequest;

/// Maximum number of restores that run at the same time.
const MAX_RUNNING: usize = 8;
/// Maximum number of restores that run or wait for their turn.
const MAX_RESTORES: usize = 1024;
/// The internal session of a restore is deleted after this time without an append, in milliseconds.
const UNFINISHED_TTL_MS: u64 = 600_000;
/// How often an object is loaded if its blocks are evicted before their append.
const MAX_LOADS_OF_OBJECT: usize = 3;

/// The restores of a node.
pub(super) struct Restores {
    running: Mutex<HashMap<(SessionName, CopyId), RunningRestore>>,
    turns: Semaphore,
}

impl Restores {
    pub fn count(&self) -> u64 {
        self.running.lock().len() as u64
    }
}

impl Default for Restores {
    fn default() -> Self {
        Self { running: Mutex::default(), turns: Semaphore::new(MAX_RUNNING) }
    }
}

/// The result of a restore whose copy is damaged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDamage {
    /// No session is created. A client would not notice the loss.
    Fail,
    /// The session gets the blocks before the damage, because an operator has asked for it and sees the result.
    KeepRest,
}

/// A restore that has begun. It continues if all its callers go away.
#[derive(Clone)]
pub(crate) struct RunningRestore {
    /// The blocks of the archived copy.
    pub total_blocks: u64,
    blocks: Arc<AtomicU64>,
    result: watch::Receiver<Option<Result<()>>>,
}

impl RunningRestore {
    /// Returns the number of blocks that were restored so far.
    pub fn blocks(&self) -> u64 {
        self.blocks.load(Ordering::Relaxed)
    }

    /// Waits for the end, and returns `false` if it has not come in time.
    pub async fn wait(&self, until: Instant) -> Result<bool> {
        let mut result = self.result.clone();
        let Ok(ended) = tokio::time::timeout_at(until, result.wait_for(Option::is_some)).await else {
            return Ok(false);
        };
        ended.ok().and_then(|result| result.clone()).unwrap_or_else(|| Err(cut_short())).map(|()| true)
    }
}

impl Node {
    /// Begins the restore of a session if the archive has it and the cluster does not.
    pub(crate) async fn restore_if_archived(
        self: &Arc<Self>,
        caller: Caller,
        name: &SessionName,
    ) -> Result<Option<RunningRestore>> {
        let Some(tier) = self.archive.as_ref().filter(|_| self.sessions.group.stored().get(name).is_none()) else {
            return Ok(None);
        };
        let namespace = self.blocks.views.of_client(caller.tenant, name.namespace)?;
        let folder = self.session_folder(&namespace, &name.id);
        if tier.archive.listed().is_none() && !tier.loads.is_paused() {
            let timeout = Duration::from_millis(tier.archive.config.get_timeout_ms.into());
            // New sessions must not depend on the archive. If it has this id, `archive list` shows that copy as `replaced`.
            if !matches!(tokio::time::timeout(timeout, tier.archive.refresh(Some(folder))).await, Ok(Ok(_))) {
                tier.loads.pause();
            }
        }
        // A new, empty session must not take the place of one that only needs the right key.
        tier.archive.check_unlocked(Some(folder))?;
        let newest = {
            let inventory = tier.archive.inventory();
            inventory
                .copy_ids(Some(folder))
                .into_iter()
                .filter_map(|id| inventory.copy(id))
                .max_by_key(|copy| copy.last.name.written_ms)
        };
        let Some(copy) = newest.filter(|copy| !self.has_expired(&copy.session, 0)) else { return Ok(None) };
        if self.sessions.group.get(name).await?.is_some() || self.has_tombstone(folder) {
            return Ok(None);
        }
        self.begin_restore(tier, namespace, name.clone(), &copy, OnDamage::Fail).map(Some)
    }

    /// Returns whether the time to live of an archived session has ended at least `since_ms` ago.
    pub(super) fn has_expired(&self, session: &ArchivedSession, since_ms: u64) -> bool {
        session.ttl_ms != 0
            && session.changed_ms.saturating_add(session.ttl_ms).saturating_add(since_ms)
                <= self.blocks.clock.steady_unix_ms()
    }

    /// Returns the namespace of a copy. If it does not exist, it is created with the weights of its newest object.
    pub(crate) async fn register_archived_namespace(
        &self,
        tier: &ArchiveTier,
        copy: &SessionCopy,
    ) -> Result<Arc<NamespaceRecord>> {
        let (folder, archived) = (copy.last.name.copy.scope().of_namespace(), &copy.last.description.namespace);
        if let Some(known) = tier.archive.namespace_id(folder.namespace).and_then(|id| self.blocks.views.any(id)) {
            return Ok(known);
        }
        let weights_id = {
            let inventory = tier.archive.inventory();
            let objects = inventory.within(Some(folder)).filter_map(|(_, head)| head.as_ref().ok());
            objects.max_by_key(|object| object.name.written_ms).unwrap_or(&copy.last).description.weights_id.clone()
        };
        let caller = Caller::node(self.tenant(&archived.tenant).await?);
        Ok(self.register_namespace(caller, archived.name.clone(), archived.layout.clone(), weights_id).await?.namespace)
    }

    /// Joins the running restore of a copy under this name, or starts it.
    pub(crate) fn begin_restore(
        self: &Arc<Self>,
        tier: &Arc<ArchiveTier>,
        namespace: Arc<NamespaceRecord>,
        name: SessionName,
        copy: &SessionCopy,
        on_damage: OnDamage,
    ) -> Result<RunningRestore> {
        let (mut running, key) = (tier.restores.running.lock(), (name, copy.last.name.copy));
        if let Some(restore) = running.get(&key) {
            return Ok(restore.clone());
        }
        if running.len() >= MAX_RESTORES {
            let message = "too many sessions are being restored from the archive; try again";
            return Err(Error::new(ErrorKind::Throttled, message).with("max_restores", MAX_RESTORES));
        }
        let ((done, result), blocks) = (watch::channel(None), Arc::new(AtomicU64::new(0)));
        let restore = RunningRestore { total_blocks: copy.blocks(), blocks: Arc::clone(&blocks), result };
        running.insert(key.clone(), restore.clone());
        let (node, tier) = (Arc::clone(self), Arc::clone(tier));
        self.blocks.spawn(async move {
            let restoring = async {
                let _turn = tier.restores.turns.acquire().await;
                node.restore_copy(&tier, &namespace, &key.0, key.1, on_damage, &blocks).await
            };
            let result = node.blocks.stopping().run_until_cancelled(restoring).await;
            tier.restores.running.lock().remove(&key);
            done.send_replace(result);
        });
        Ok(restore)
    }

    async fn restore_copy(
        self: &Arc<Self>,
        tier: &Arc<ArchiveTier>,
        namespace: &NamespaceRecord,
        name: &SessionName,
        id: CopyId,
        on_damage: OnDamage,
        blocks: &AtomicU64,
    ) -> Result<()> {
        // Under another id, or with less than all its data, it is another session. So its uploads never replace this copy. A repeated
        // restore must give it the same number.
        let [a, b, c, d, e, f, g, h, ..] = hash_of_names(&[&id.uid.to_le_bytes(), name.id.as_str().as_bytes()]);
        let other_uid = u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1);
        let whole_uid = if NameHash::of_session(&name.id) == id.session { id.uid } else { other_uid };
        let is_ahead =
            |session: &Session| tier.archive.inventory().copy(id).is_some_and(|copy| copy.session.is_ahead_of(session));
        let is_restored = || async {
            match self.sessions.group.get(name).await? {
                Some(session) if ![whole_uid, other_uid].contains(&session.uid) || is_ahead(&session) => {
                    let message = "another session has this id, or an older state of this one: restore the archived one under another id (--as)";
                    Err(Error::new(ErrorKind::Conflict, message).with("session", &name.id))
                }
                session => Ok(session.is_some()),
            }
        };
        if is_restored().await? {
            return Ok(());
        }
        tier.archive.refresh(Some(id.scope())).await?;
        let copy = tier.archive.inventory().copy(id).ok_or_else(deleted)?;
        self.check_space(&copy)?;
        let unfinished = SessionName {
            namespace: namespace.id,
            id: SessionId::internal(&format!("restore {:016x}", rand::random::<u64>())),
        };
        let declared =
            Declared { durability: Some(copy.session.durability), ttl_ms: UNFINISHED_TTL_MS, ..Declared::default() };
        self.open_session(Caller::node(namespace.tenant), namespace.handle(), unfinished.id.clone(), declared, None)
            .await?;
        let finishing = async {
            self.append_copy(tier, namespace, &unfinished, &copy, blocks).await?;
            let built = self
                .sessions
                .group
                .get(&unfinished)
                .await?
                .filter(|_| !self.has_tombstone(id.scope()))
                .ok_or_else(deleted)?;
            let is_whole = (built.blocks(), built.tokens) == (copy.blocks(), copy.session.tokens);
            if !is_whole && copy.is_damaged() && on_damage == OnDamage::Fail {
                let message = "the archived copy of the session is damaged: `kvkeepctl archive restore` restores the rest, or delete the session";
                return Err(Error::new(ErrorKind::Corrupt, message)
                    .with("session", &name.id)
                    .with("readable_blocks", built.blocks()));
            }
            let (uid, properties) =
                (if is_whole { whole_uid } else { other_uid }, Box::new(copy.session.applied_to(&built)));
            let rename = SessionCommand::Rename { name: unfinished.clone(), id: name.id.clone(), uid, properties };
            self.sessions.group.change(&rename).await
        };
        if let Err(error) = finishing.await {
            self.drop_session(&unfinished).await?;
            if error.kind() == ErrorKind::Full {
                // Its blocks fill the disk. The second run releases them.
                self.collect_garbage().await?;
                self.collect_garbage().await?;
            }
            // Another node may have restored it at the same time.
            return if is_restored().await? { Ok(()) } else { Err(error) };
        }
        tracing::info!(namespace = ?namespace.name, session = %name.id, blocks = blocks.load(Ordering::Relaxed), "restored a session from the archive");
        Ok(())
    }

    /// Refuses a durable session that is larger than the NVMe tier.
    fn check_space(&self, copy: &SessionCopy) -> Result<()> {
        // The last blocks of an object can belong to an earlier state.
        let used =
            |link: &ChainLink| link.object.name.bytes * u64::from(link.blocks) / u64::from(link.object.blocks.max(1));
        let bytes: u64 = copy.links.iter().map(used).sum();
        if copy.session.durability == Durability::Durable && self.blocks.has_nvme() && bytes > self.config.nvme.bytes.0
        {
            return Err(no_space().with("session_bytes", bytes).with("nvme.bytes", self.config.nvme.bytes));
        }
        Ok(())
    }

    /// Appends the blocks of a copy up to the first damaged one, and its token ids unless they are damaged.
    async fn append_copy(
        self: &Arc<Self>,
        tier: &Arc<ArchiveTier>,
        namespace: &NamespaceRecord,
        name: &SessionName,
        copy: &SessionCopy,
        blocks: &AtomicU64,
    ) -> Result<()> {
        let (caller, handle) = (Caller::node(namespace.tenant), namespace.handle());
        let append = |keys, tokens| {
            self.append_session(
                caller,
                AppendRequest { name: name.clone(), handle, from_block: blocks.load(Ordering::Relaxed), keys, tokens },
            )
        };
        let load = |link: ChainLink| async move {
            (self.load_object(tier, Arc::clone(&link.object), caller.tenant, handle).await, link)
        };
        let has_weights = self.current_blocks(namespace).includes(&copy.last);
        let links: Vec<_> = copy.links.iter().filter(|link| has_weights && link.blocks > 0).cloned().collect();
        let mut loads = stream::iter(links).map(load).buffered(tier.archive.config.max_reads as usize).boxed();
        while let Some((mut state, link)) = loads.next().await {
            for attempt in 1.. {
                match append(loaded_keys(&state, &link)?, None).await {
                    Ok(appended) => {
                        blocks.store(appended.blocks, Ordering::Relaxed);
                        break;
                    }
                    Err(error) if !matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Expired) => {
                        return Err(error);
                    }
                    Err(_) if attempt < MAX_LOADS_OF_OBJECT => state = load(link.clone()).await.0,
                    Err(_) => return Err(no_space().with("restored_blocks", blocks.load(Ordering::Relaxed))),
                }
            }
            if state.blocks < link.blocks {
                break;
            }
        }
        drop(loads);
        let tokens = match tier.archive.read_tokens(&copy.last).await {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                self.note_damage(tier, &copy.last, &error);
                Vec::new()
            }
            tokens => tokens?,
        };
        for tokens in tokens {
            append(Vec::new(), Some(tokens)).await?;
        }
        Ok(())
    }
}

/// Returns the keys of the blocks of a link that a load has stored. Only damage can make them fewer than all.
fn loaded_keys(state: &LoadState, link: &ChainLink) -> Result<Vec<Bytes>> {
    if let Some(Err(error)) = &state.result
        && error.kind() != ErrorKind::Corrupt
    {
        return Err(error.clone());
    }
    let blocks = state.index.iter().flat_map(|index| &index.blocks).take(link.blocks.min(state.blocks) as usize);
    Ok(blocks.map(|block| Bytes::copy_from_slice(&block.key)).collect())
}

fn no_space() -> Error {
    Error::new(
        ErrorKind::Full,
        "this node has too little space for the archived session: delete others, or raise nvme.bytes",
    )
}

fn deleted() -> Error {
    Error::new(
        ErrorKind::UnknownSession,
        "the session was deleted during its restore, or its objects have vanished from the archive",
    )
}
