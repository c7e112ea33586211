//! Creates a session from its archived copy.
//!
//! The blocks and token ids are appended to an internal session, so they get the same durability and replicas as those of a client.
//! One command then gives it its name. After a crash, the next start deletes the internal session. If the node does not return, it expires.

use std::collections::HashMap;
use std::future::Future;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{Archive, ChainLink, CopyId, NameHash, SessionCopy};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Declared, Session, SessionCommand, SessionCut, SessionId, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};
use kvkeep_crypto::hash_of_names;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::failures::SessionFailures;
use super::loads::{LoadState, Loads};
use super::view::ArchiveView;
use crate::catalogue::namespaces::Namespaces;
use crate::sessions::group::SessionGroup;
use crate::sessions::private::namespace_for_copy;
use crate::sessions::{AppendRequest, Sessions};
use crate::tasks::cut_short;

/// Maximum number of restores that run at the same time.
const MAX_RUNNING: usize = 8;
/// Maximum number of restores that run or wait for their turn.
const MAX_RESTORES: usize = 1024;
/// The internal session of a restore is deleted after this time without an append, in milliseconds.
const UNFINISHED_TTL_MS: u64 = 600_000;
/// How often an object is loaded if its blocks are evicted before their append.
pub(super) const MAX_LOADS_OF_OBJECT: usize = 3;

/// What a restore or a repair does if a part of the data is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDamage {
    /// It changes nothing, because nobody would notice the loss.
    Fail,
    /// The session gets the blocks before the damage. The caller sees the result.
    KeepRest,
}

/// What a call does with a session that the cluster lacks, if the archive could not be read since the start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnUnreadArchive {
    /// The session counts as new, so that new sessions do not depend on the archive. `archive list` later shows a copy with its id as `replaced`.
    AssumeNew,
    /// The call fails, because a client that hears of a missing session gives it up.
    Fail,
}

/// The end of a session that a repair has given up.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LostEnd {
    pub blocks: u64,
    pub tokens: u64,
}

/// What a restore or a repair shares with its callers.
#[derive(Default)]
pub(super) struct RestoreState {
    pub blocks: AtomicU64,
    /// One of the callers has asked for [`OnDamage::KeepRest`].
    pub may_shorten: AtomicBool,
    pub lost: Mutex<LostEnd>,
}

/// A restore or a repair that has begun. It continues if all its callers go away.
#[derive(Clone)]
pub(crate) struct RunningRestore {
    /// The blocks of the archived copy.
    pub total_blocks: u64,
    /// The caller can go on if this fails, because the session exists.
    is_optional: bool,
    /// The session is readable as it is, so the caller goes on if no block arrives for this long.
    patience: Option<Duration>,
    state: Arc<RestoreState>,
    result: watch::Receiver<Option<Result<()>>>,
}

impl RunningRestore {
    /// Returns the number of blocks that were restored so far.
    pub fn blocks(&self) -> u64 {
        self.state.blocks.load(Ordering::Relaxed)
    }

    /// Returns what a repair that has ended has given up.
    pub fn lost(&self) -> LostEnd {
        *self.state.lost.lock()
    }

    /// Waits for the end, and returns `false` if it has not come in time.
    pub async fn wait(&self, until: Instant) -> Result<bool> {
        loop {
            let blocks = self.blocks();
            let step = self.patience.map_or(until, |patience| until.min(Instant::now() + patience));
            match tokio::time::timeout_at(step, self.end()).await {
                Ok(Err(error)) if !self.is_optional => return Err(error),
                Err(_) if step == until => return Ok(false),
                Err(_) if self.blocks() != blocks => {}
                _ => return Ok(true),
            }
        }
    }

    pub(super) async fn end(&self) -> Result<()> {
        let mut result = self.result.clone();
        let ended = result.wait_for(Option::is_some).await;
        ended.ok().and_then(|result| result.clone()).unwrap_or_else(|| Err(cut_short()))
    }
}

/// Restores and repairs sessions from their archived copies.
pub(crate) struct Restores {
    pub(super) archive: Arc<Archive>,
    pub(super) view: Arc<ArchiveView>,
    pub(super) loads: Arc<Loads>,
    pub(super) blocks: Arc<BlockStore>,
    namespaces: Arc<Namespaces>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) group: SessionGroup,
    pub(super) failed_uploads: Arc<SessionFailures>,
    pub(super) failed_repairs: SessionFailures,
    /// A number that changes with every start of the self.
    epoch: u64,
    running: Mutex<HashMap<(SessionName, CopyId), RunningRestore>>,
    turns: Semaphore,
}

impl Restores {
    pub(super) fn new(
        view: &Arc<ArchiveView>,
        loads: &Arc<Loads>,
        blocks: &Arc<BlockStore>,
        namespaces: &Arc<Namespaces>,
        sessions: &Arc<Sessions>,
        failed_uploads: &Arc<SessionFailures>,
    ) -> Arc<Self> {
        Arc::new(Self {
            archive: Arc::clone(&view.archive),
            view: Arc::clone(view),
            loads: Arc::clone(loads),
            blocks: Arc::clone(blocks),
            namespaces: Arc::clone(namespaces),
            sessions: Arc::clone(sessions),
            group: sessions.group.clone(),
            failed_uploads: Arc::clone(failed_uploads),
            failed_repairs: SessionFailures::default(),
            epoch: rand::random(),
            running: Mutex::default(),
            turns: Semaphore::new(MAX_RUNNING),
        })
    }

    pub(super) fn count(&self) -> u64 {
        self.running.lock().len() as u64
    }

    /// Begins the restore of a session that only the archive has, or the repair of one whose archived copy is better.
    pub(crate) async fn restore_if_archived(
        self: &Arc<Self>,
        caller: Caller,
        name: &SessionName,
        on_unread: OnUnreadArchive,
    ) -> Result<Option<RunningRestore>> {
        let namespace = self.blocks.views.of_client(caller.tenant, name.namespace)?;
        let folder = self.view.session_folder(&namespace, &name.id);
        let session = self.group.stored().get(name).cloned();
        let is_read = self.archive.listed().is_some() || self.loads.list_early(folder).await;
        if let Some(session) = session {
            let better = self.view.find_better_copy(name).await.filter(|_| !self.loads.is_paused());
            let Some((_, copy)) = better else { return Ok(None) };
            let repair = self.begin_repair(namespace, name.clone(), copy.last.name.copy, OnDamage::KeepRest)?;
            let is_readable = !self.view.is_damaged(name, &session).await;
            let patience = is_readable.then(|| Duration::from_millis(self.archive.config.get_timeout_ms.into()));
            return Ok(Some(RunningRestore { is_optional: true, patience, ..repair }));
        }
        if !is_read && on_unread == OnUnreadArchive::Fail && self.group.get(name).await?.is_none() {
            let message = "the cluster does not have the session, and the archive, which may have it, cannot be read: see `kvkeepctl archive status`";
            return Err(Error::new(ErrorKind::Unavailable, message).with("session", &name.id));
        }
        let newest = self.archive.inventory().newest_copy(folder);
        // Neither an empty session nor an older state may take the place of one that only needs the right key or storage class.
        let after_ms = newest.as_ref().map_or(0, |copy| copy.last.name.written_ms);
        self.archive.inventory().check_accessible(folder, None, after_ms)?;
        let Some(copy) = newest.filter(|copy| !self.view.has_expired(&copy.session, 0)) else { return Ok(None) };
        if self.group.get(name).await?.is_some() || self.view.has_tombstone(folder) {
            return Ok(None);
        }
        self.begin_restore(namespace, name.clone(), &copy, OnDamage::Fail).map(Some)
    }

    /// Returns the namespace into which a copy is restored under an id. If it does not exist, it is created with the weights of its newest object.
    pub(crate) async fn register_archived_namespace(
        &self,
        copy: &SessionCopy,
        id: &SessionId,
    ) -> Result<Arc<NamespaceRecord>> {
        let (folder, archived) = (copy.last.name.copy.scope().of_namespace(), &copy.last.description.namespace);
        let name = if *id == copy.session.id { archived.name.clone() } else { namespace_for_copy(&archived.name, id) };
        let known = self.archive.namespace_id(folder.namespace).and_then(|id| self.blocks.views.any(id));
        if let Some(known) = known.filter(|known| known.name == name) {
            return Ok(known);
        }
        let weights_id = {
            let inventory = self.archive.inventory();
            let objects = inventory.within(Some(folder)).filter_map(|(_, head)| head.as_ref().ok());
            objects.max_by_key(|object| object.name.written_ms).unwrap_or(&copy.last).description.weights_id.clone()
        };
        let caller = Caller::node(self.namespaces.tenant(&archived.tenant).await?);
        Ok(self.namespaces.register_namespace(caller, name, archived.layout.clone(), weights_id).await?.namespace)
    }

    /// Joins the running restore of a copy under this name, or starts it.
    pub(crate) fn begin_restore(
        self: &Arc<Self>,
        namespace: Arc<NamespaceRecord>,
        name: SessionName,
        copy: &SessionCopy,
        on_damage: OnDamage,
    ) -> Result<RunningRestore> {
        let (restores, id) = (Arc::clone(self), copy.last.name.copy);
        self.join_or_begin((name.clone(), id), on_damage, move |state| async move {
            restores.restore_copy(&namespace, &name, id, &state).await
        })
    }

    /// Joins the running work for a session and a copy, or starts `work`.
    pub(super) fn join_or_begin<F: Future<Output = Result<()>> + Send + 'static>(
        self: &Arc<Self>,
        key: (SessionName, CopyId),
        on_damage: OnDamage,
        work: impl FnOnce(Arc<RestoreState>) -> F,
    ) -> Result<RunningRestore> {
        let total_blocks = self.archive.inventory().copy(key.1).map_or(0, |copy| copy.blocks());
        let (mut running, may_shorten) = (self.running.lock(), on_damage == OnDamage::KeepRest);
        if let Some(restore) = running.get(&key) {
            restore.state.may_shorten.fetch_or(may_shorten, Ordering::Relaxed);
            return Ok(restore.clone());
        }
        if running.len() >= MAX_RESTORES {
            let message = "too many sessions are being restored from the archive; try again";
            return Err(Error::new(ErrorKind::Throttled, message).with("max_restores", MAX_RESTORES));
        }
        let (done, result) = watch::channel(None);
        let state = Arc::new(RestoreState { may_shorten: may_shorten.into(), ..RestoreState::default() });
        let restore =
            RunningRestore { total_blocks, is_optional: false, patience: None, state: Arc::clone(&state), result };
        running.insert(key.clone(), restore.clone());
        let (stopping, restores, work) = (self.blocks.stopping().clone(), Arc::clone(self), Box::pin(work(state)));
        self.blocks.spawn(async move {
            let restoring = async {
                let _turn = restores.turns.acquire().await;
                work.await
            };
            let result = stopping.run_until_cancelled(restoring).await;
            restores.running.lock().remove(&key);
            done.send_replace(result);
        });
        Ok(restore)
    }

    async fn restore_copy(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        id: CopyId,
        state: &RestoreState,
    ) -> Result<()> {
        // Under another id, or with less than all its data, it is another session. So its uploads never replace this copy. A repeated
        // restore must give it the same number.
        let [a, b, c, d, e, f, g, h, ..] = hash_of_names(&[&id.uid.to_le_bytes(), name.id.as_str().as_bytes()]);
        let other_uid = u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1);
        let whole_uid = if NameHash::of_session(&name.id) == id.session { id.uid } else { other_uid };
        let is_restored = || async {
            match self.group.get(name).await? {
                Some(session) if ![whole_uid, other_uid].contains(&session.uid) => Err(id_in_use(&name.id)),
                session => Ok(session.is_some()),
            }
        };
        if is_restored().await? {
            return Ok(());
        }
        self.archive.refresh(Some(id.scope())).await?;
        let copy = self.archive.inventory().copy(id).ok_or_else(deleted)?;
        self.archive.inventory().check_accessible(id.scope(), Some(id.uid), copy.last.name.written_ms)?;
        self.check_space(&copy)?;
        let copy = &copy;
        let finish = |unfinished: SessionName| async move {
            let built = self.append_copy(namespace, &unfinished, copy, &state.blocks).await?;
            let is_whole = (built.blocks(), built.tokens) == (copy.blocks(), copy.session.tokens);
            if !is_whole && copy.is_damaged() && !state.may_shorten.load(Ordering::Relaxed) {
                let message = "the archived copy of the session is damaged: `kvkeepctl archive restore` restores the rest, or delete the session";
                return Err(Error::new(ErrorKind::Corrupt, message)
                    .with("session", &name.id)
                    .with("readable_blocks", built.blocks()));
            }
            let restored =
                Session { uid: if is_whole { whole_uid } else { other_uid }, ..copy.session.applied_to(&built) };
            let (uid, revision, properties) = (restored.uid, restored.revision(), Box::new(restored));
            self.group
                .change(&SessionCommand::Rename { name: unfinished, id: name.id.clone(), uid, properties })
                .await?;
            if uid != id.uid {
                // Before the restore of a backup, the same restore may have begun a copy with this number.
                self.view.lineage.doubt(name, revision);
            }
            Ok(())
        };
        if let Err(error) = self.build_session(namespace, copy.session.durability, None, finish).await {
            // Another node may have restored it at the same time.
            return if is_restored().await? { Ok(()) } else { Err(error) };
        }
        tracing::info!(namespace = ?namespace.name, session = %name.id, blocks = state.blocks.load(Ordering::Relaxed), "restored a session from the archive");
        Ok(())
    }

    /// Opens an internal session, which `finish` fills and gives its name. If that fails, the session is deleted.
    pub(super) async fn build_session<F: Future<Output = Result<()>>>(
        &self,
        namespace: &NamespaceRecord,
        durability: Durability,
        from: Option<(SessionId, SessionCut)>,
        finish: impl FnOnce(SessionName) -> F,
    ) -> Result<()> {
        if durability == Durability::Durable && !self.blocks.has_nvme() {
            let message = "durable sessions need an NVMe tier, and this node has none";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let uid = rand::random::<u64>().max(1);
        let id = SessionId::internal(&format!("{}{uid:016x}", self.unfinished_prefixes().1));
        let name = SessionName { namespace: namespace.id, id };
        let declared = Declared { durability: Some(durability), ttl_ms: UNFINISHED_TTL_MS, ..Declared::default() };
        let (tenant, weights_version) = (namespace.tenant, namespace.weights_version);
        let open = SessionCommand::Open { name: name.clone(), tenant, weights_version, uid, declared, from };
        self.group.change(&open).await?;
        let Err(error) = finish(name.clone()).await else { return Ok(()) };
        self.sessions.drop_session(&name).await?;
        if error.kind() == ErrorKind::Full {
            // Its blocks fill the disk. The second run releases them.
            self.sessions.replicas.collect_garbage().await?;
            self.sessions.replicas.collect_garbage().await?;
        }
        Err(error)
    }

    /// Refuses a durable session that is larger than the NVMe self.
    pub(super) fn check_space(&self, copy: &SessionCopy) -> Result<()> {
        // The last blocks of an object can belong to an earlier state.
        let used =
            |link: &ChainLink| link.object.name.bytes * u64::from(link.blocks) / u64::from(link.object.blocks.max(1));
        let bytes: u64 = copy.links.iter().map(used).sum();
        if copy.session.durability == Durability::Durable
            && self.blocks.has_nvme()
            && bytes > self.blocks.config.nvme.bytes.0
        {
            return Err(no_space().with("session_bytes", bytes).with("nvme.bytes", self.blocks.config.nvme.bytes));
        }
        Ok(())
    }

    /// Appends the blocks of a copy up to the first damaged one, and its token ids unless they are damaged. Returns the session.
    pub(super) async fn append_copy(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        copy: &SessionCopy,
        blocks: &AtomicU64,
    ) -> Result<Arc<Session>> {
        blocks.store(0, Ordering::Relaxed);
        let (caller, handle) = (Caller::node(namespace.tenant), namespace.handle());
        let append = |keys, tokens| {
            self.sessions.append_session(
                caller,
                AppendRequest { name: name.clone(), handle, from_block: blocks.load(Ordering::Relaxed), keys, tokens },
            )
        };
        let load = |link: ChainLink| async move {
            (self.loads.load_object(Arc::clone(&link.object), caller.tenant, handle).await, link)
        };
        let has_weights = self.view.current_blocks(namespace).includes(&copy.last);
        let links: Vec<_> = copy.links.iter().filter(|link| has_weights && link.blocks > 0).cloned().collect();
        let mut loads = stream::iter(links).map(load).buffered(self.archive.config.max_reads as usize).boxed();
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
        for tokens in self.loads.archived_tokens(copy).await? {
            append(Vec::new(), Some(tokens)).await?;
        }
        let built = self.group.get(name).await?;
        built.filter(|_| !self.view.has_tombstone(copy.last.name.copy.scope())).ok_or_else(deleted)
    }

    /// How the ids of unfinished sessions begin: those of this node, and those of its current run.
    fn unfinished_prefixes(&self) -> (String, String) {
        let of_node = format!("restore {} ", self.group.member());
        let of_run = format!("{of_node}{:016x} ", self.epoch);
        (of_node, of_run)
    }

    /// Deletes the unfinished sessions that a crash of this node has left, because their blocks are durable.
    pub(super) async fn drop_unfinished(self: Arc<Self>) {
        let ((of_node, of_run), mut from) = (self.unfinished_prefixes(), Bound::Unbounded);
        let is_left = |id: &str| id.starts_with(&of_node) && !id.starts_with(&of_run);
        while let Some(page) = self.group.stored_page(&mut from) {
            for (name, _) in page.iter().filter(|(name, _)| name.id.as_internal().is_some_and(is_left)) {
                if let Err(error) = self.sessions.drop_session(name).await {
                    return tracing::debug!(%error, "an unfinished restore stays until it expires");
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

/// The error for a copy whose id belongs to a session with other contents.
pub(crate) fn id_in_use(id: &SessionId) -> Error {
    let message = "another session has this id, or one that has diverged from this copy: restore the copy under another id (--as)";
    Error::new(ErrorKind::Conflict, message).with("session", id)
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

pub(super) fn no_space() -> Error {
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
