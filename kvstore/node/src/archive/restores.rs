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
use kvkeep_archive::{Archive, ChainLink, CopyId, NameHash, SessionCopy, Urgency};
use kvkeep_cluster::sessions::idle::{Whereabouts, enter, keeps_moving, locate};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Declared, Residence, Session, SessionCommand, SessionCut, SessionId, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};
use kvkeep_crypto::hash_of_names;
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::departures::{Departures, WantedSpace};
use super::failures::SessionFailures;
use super::lineage::{SetAside, new_uid};
use super::loads::{LoadState, Loads};
use super::locator::{HeldCopy, Locator};
use super::view::ArchiveView;
use crate::catalogue::namespaces::Namespaces;
use crate::sessions::group::SessionGroup;
use crate::sessions::private::namespace_for_copy;
use crate::sessions::{AppendRequest, Sessions};
use crate::tasks::cut_short;
use crate::telemetry::counters::NodeCounters;

/// Maximum number of restores that load blocks at the same time.
const MAX_RUNNING: usize = 8;
/// Maximum number of restores that run or wait for their turn.
const MAX_RESTORES: usize = 1024;
/// The internal session of a restore is deleted after this time without an append, in milliseconds.
const UNFINISHED_TTL_MS: u64 = 600_000;
/// The deadline for making space for a session.
const MAX_WAIT_FOR_SPACE: Duration = Duration::from_secs(20);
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

/// What a call needs of a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needed {
    /// Its properties, its token ids and the list of its blocks.
    Record,
    /// Its blocks as well, as durable as they were.
    Blocks,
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

    /// Waits for the end.
    ///
    /// # Errors
    /// `Throttled` at the deadline; the error of the restore.
    pub async fn wait_for(&self, id: &SessionId, deadline: Instant) -> Result<()> {
        if self.wait(deadline).await? {
            return Ok(());
        }
        let message = "the session is being restored from the archive; try again";
        Err(Error::new(ErrorKind::Throttled, message).with("session", id).with("restored_blocks", self.blocks()))
    }

    /// Lets the caller go on if this fails, and with `patience` also if no block arrives for that long.
    pub(super) fn optional(self, patience: Option<Duration>) -> Self {
        Self { is_optional: true, patience, ..self }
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
    departures: Arc<Departures>,
    pub(super) counters: Arc<NodeCounters>,
    /// A number that changes with every start of the node.
    epoch: u64,
    running: Mutex<HashMap<(SessionName, CopyId), RunningRestore>>,
    pub(super) turns: Semaphore,
}

impl Restores {
    pub(super) fn new(
        view: &Arc<ArchiveView>,
        loads: &Arc<Loads>,
        namespaces: &Arc<Namespaces>,
        failed_uploads: &Arc<SessionFailures>,
        departures: &Arc<Departures>,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let ArchiveView { blocks, sessions, .. } = &**view;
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
            departures: Arc::clone(departures),
            counters: Arc::clone(counters),
            epoch: rand::random(),
            running: Mutex::default(),
            turns: Semaphore::new(MAX_RUNNING),
        })
    }

    pub(super) fn count(&self) -> u64 {
        self.running.lock().len() as u64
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

    /// Joins the running return of an idle session, or starts it. It also ends well if the session has moved in another way.
    pub(super) fn begin_return(
        self: &Arc<Self>,
        namespace: Arc<NamespaceRecord>,
        name: SessionName,
        found: HeldCopy,
        since: u64,
        needed: Needed,
    ) -> Result<RunningRestore> {
        let restores = Arc::clone(self);
        self.join_or_begin((name.clone(), found.copy.last.name.copy), OnDamage::Fail, move |state| async move {
            let installed = restores.install(&namespace, &name, &found, (Some(&found), since), needed, &state).await;
            let Err(error) = installed else { return Ok(()) };
            let is_here = restores.group.get(&name).await?.is_some();
            // An object has vanished if its blocks were dropped, or the session has expired.
            let has_moved =
                is_here || restores.group.stored().has_departed(&name, since) || error.kind() == ErrorKind::Expired;
            if has_moved { Ok(()) } else { Err(error) }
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
            let result = stopping.run_until_cancelled(work).await;
            restores.running.lock().remove(&key);
            done.send_replace(result);
        });
        Ok(restore)
    }

    /// Restores the copy that an operator has chosen.
    async fn restore_copy(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        id: CopyId,
        state: &RestoreState,
    ) -> Result<()> {
        let (whole_uid, shorter_uid) = uids(id, &name.id);
        // Release 0.2.0 gave a shorter session the derived uid.
        let known = [whole_uid, shorter_uid, derived_uid(id, &name.id)];
        let check_uid = |uid| if known.contains(&uid) { Ok(true) } else { Err(id_in_use(&name.id)) };
        let is_restored = || async { self.group.get(name).await?.map_or(Ok(false), |session| check_uid(session.uid)) };
        let mut since = self.group.stored().last_departure();
        if is_restored().await? {
            return Ok(());
        }
        let locator = Locator::new(&self.view, name)?;
        if locator.folder != id.scope() {
            since = match locate(&locator, name).await? {
                (Whereabouts::Nowhere, since) => since,
                (Whereabouts::Here(session), _) => return check_uid(session.uid).map(drop),
                (Whereabouts::Archived(idle), _) => return check_uid(idle.copy.last.name.copy.uid).map(drop),
            };
        }
        let hold = self.archive.refresh(id.scope(), Urgency::Client).await?;
        let found = HeldCopy { copy: self.archive.inventory().copy(id).ok_or_else(deleted)?, hold };
        self.archive.inventory().check_accessible(id.scope(), Some(id.uid), found.copy.last.name.written_ms)?;
        let expected = Some(&found).filter(|_| locator.folder == id.scope());
        if let Err(error) = self.install(namespace, name, &found, (expected, since), Needed::Blocks, state).await {
            // Another node may have restored it at the same time.
            return if is_restored().await? { Ok(()) } else { Err(error) };
        }
        tracing::info!(namespace = ?namespace.name, session = %name.id, blocks = state.blocks.load(Ordering::Relaxed), "restored a session from the archive");
        Ok(())
    }

    /// Builds a session from a copy, and gives it its name. `expected` is what the archive had under that name at a last departure.
    async fn install(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        found: &HeldCopy,
        expected: (Option<&HeldCopy>, u64),
        needed: Needed,
        state: &RestoreState,
    ) -> Result<()> {
        let copy = &found.copy;
        let (id, has_idle_commands) = (copy.last.name.copy, self.view.has_idle_commands());
        let (whole_uid, shorter_uid) = uids(id, &name.id);
        let with_blocks = needed == Needed::Blocks || !has_idle_commands;
        let _turn = if with_blocks { self.turns.acquire().await.ok() } else { None };
        if with_blocks {
            self.make_space(namespace, name, copy).await?;
        }
        let finish = |unfinished: SessionName| async move {
            let built = match with_blocks {
                true => self.append_copy(namespace, &unfinished, copy, &state.blocks).await?,
                false => self.append_record(namespace, &unfinished, found).await?,
            };
            let is_whole = (built.blocks(), built.tokens) == (copy.blocks(), copy.session.tokens);
            if !is_whole && copy.is_damaged() && !state.may_shorten.load(Ordering::Relaxed) {
                return Err(damaged_copy(&name.id, built.blocks()));
            }
            let uid = if is_whole { whole_uid } else { shorter_uid };
            let restored = Session { uid, ..copy.session.applied_to(&built) };
            let residence = Residence {
                is_archived: uid == id.uid,
                blocks_left: built.durability != copy.session.durability && built.blocks() > 0,
                idle_branches: if name.id == copy.session.id { copy.session.branches.clone() } else { Vec::new() },
                ..Residence::default()
            };
            let rename = |since| {
                let (name, id, properties) = (unfinished.clone(), name.id.clone(), Box::new(restored.clone()));
                let command = SessionCommand::Rename { name, id, uid, properties };
                match has_idle_commands {
                    true => {
                        SessionCommand::Enter { since, command: Box::new(command), residence: Some(residence.clone()) }
                    }
                    false => command,
                }
            };
            if !enter(&Locator::new(&self.view, name)?, name, expected, rename).await? {
                return Err(keeps_moving(name));
            }
            if uid != id.uid {
                // Before the restore of a backup, the same restore may have begun a copy with this number.
                self.view.lineage.doubt(name, restored.revision());
            }
            self.counters.sessions_returned.one();
            Ok(())
        };
        let has_blocks = copy.blocks() > 0 && self.view.current_blocks(namespace).includes(&copy.last);
        let durability = if with_blocks || !has_blocks { copy.session.durability } else { Durability::Cached };
        self.build_session(namespace, durability, None, finish).await
    }

    /// Appends the names of the blocks of a copy to a cached session without loading them, and its token ids. Returns the session.
    async fn append_record(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        HeldCopy { copy, hold }: &HeldCopy,
    ) -> Result<Arc<Session>> {
        let (caller, handle) = (Caller::node(namespace.tenant), namespace.handle());
        let has_weights = self.view.current_blocks(namespace).includes(&copy.last);
        let digests =
            async { if has_weights { self.archive.read_digests(copy, hold, handle).await } else { Ok(Vec::new()) } };
        let (digests, tokens) = tokio::try_join!(digests, self.loads.archived_tokens(copy))?;
        let uid = self.group.stored().get(name).map_or(0, |session| session.uid);
        for (from_block, digests) in (0..).step_by(SLICE_KEYS).zip(digests.chunks(SLICE_KEYS)) {
            let (name, weights_version, digests) = (name.clone(), handle.weights_version, digests.to_vec());
            let append = SessionCommand::Append {
                name,
                uid,
                weights_version,
                from_block,
                digests,
                text: None,
                acks: Vec::new(),
            };
            self.group.change(&append).await?;
        }
        for tokens in tokens {
            let (name, from_block) = (name.clone(), digests.len() as u64);
            self.sessions
                .append_session(
                    caller,
                    AppendRequest { name, handle, from_block, keys: Vec::new(), tokens: Some(tokens) },
                )
                .await?;
        }
        self.built(name, copy).await
    }

    async fn built(&self, name: &SessionName, copy: &SessionCopy) -> Result<Arc<Session>> {
        let built = self.group.get(name).await?;
        built.filter(|_| !self.view.has_tombstone(copy.last.name.copy.scope())).ok_or_else(deleted)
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
        let uid = new_uid();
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

    /// Lets the blocks of idle sessions make way for a durable one, or refuses it if it is larger than the NVMe tier.
    pub(super) async fn make_space(
        &self,
        namespace: &NamespaceRecord,
        name: &SessionName,
        copy: &SessionCopy,
    ) -> Result<()> {
        // The last blocks of an object can belong to an earlier state.
        let used =
            |link: &ChainLink| link.object.name.bytes * u64::from(link.blocks) / u64::from(link.object.blocks.max(1));
        let bytes: u64 = copy.links.iter().map(used).sum();
        if copy.session.durability != Durability::Durable || !self.blocks.has_nvme() {
            return Ok(());
        }
        if bytes > self.blocks.config.nvme.bytes.0 {
            return Err(no_space().with("session_bytes", bytes).with("nvme.bytes", self.blocks.config.nvme.bytes));
        }
        let bytes = copy.links.iter().map(|link| link.object.part_bytes).sum();
        let wanted = WantedSpace { tenant: namespace.tenant, name: name.clone(), bytes, was_refused: false };
        self.departures.make_space(wanted, Instant::now() + MAX_WAIT_FOR_SPACE).await;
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
        self.built(name, copy).await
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

/// Returns the uids of a session that is restored from a copy under an id: if it is whole, and otherwise. Under another id, or with less than
/// all its data, it is another session, so its uploads never replace this copy. A shorter one supersedes the copy, which therefore cannot
/// return after its expiry. A repeated restore must give it the same number.
fn uids(copy: CopyId, id: &SessionId) -> (u64, u64) {
    let derived = derived_uid(copy, id);
    match NameHash::of_session(id) == copy.session {
        true => (copy.uid, SetAside::Superseded.uid_after(copy.uid, derived as u32)),
        false => (derived, derived),
    }
}

fn derived_uid(copy: CopyId, id: &SessionId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = hash_of_names(&[&copy.uid.to_le_bytes(), id.as_str().as_bytes()]);
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}

pub(super) fn damaged_copy(id: &SessionId, readable_blocks: u64) -> Error {
    let message = "the archived copy of the session is damaged: `kvkeepctl archive restore` restores the rest, or delete the session";
    Error::new(ErrorKind::Corrupt, message).with("session", id).with("readable_blocks", readable_blocks)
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
