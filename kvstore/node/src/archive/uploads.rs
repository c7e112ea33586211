//! Chooses the sessions and prefixes to archive, and reads their blocks.
//!
//! A session is uploaded by its best replica that answers, or else by the leader of the sessions. If two nodes disagree about
//! that for a moment, both upload it, which only costs bandwidth.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{
    Archive, ArchiveUpload, ArchivedSession, CopyId, NameHash, ObjectDescription, ObjectName, SessionCopy, Urgency,
};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Observation, Session, SessionName};
use kvkeep_core::{
    Digest, Durability, Error, ErrorKind, Lifetime, PartId, PartMeta, RequestId, RequestInfo, Result, Rule,
};
use kvkeep_store::clock::Clock;
use kvkeep_store::get::PartBytes;
use kvkeep_store::lookup::Lookup;
use kvkeep_store::{BlockStore, Caller};

use super::failures::SessionFailures;
use super::lineage::Standing;
use super::old_blocks::has_dropped_blocks;
use super::removals::Removals;
use super::view::ArchiveView;
use crate::cluster::RemoteBlocks;
use crate::cluster::cold_prefixes::ColdPrefixes;
use crate::sessions::group::SessionGroup;
use crate::sessions::{Sessions, branches, is_private};
use crate::tasks::cut_short;
use crate::telemetry::counters::NodeCounters;

/// Maximum number of sessions in one round.
const MAX_ROUND: usize = 8192;
/// A session that keeps changing is archived after this many times `archive.delay_ms`.
const MAX_DELAYS: u64 = 10;
/// The pause after a search is at least this many times as long as the search.
pub(super) const SEARCH_PAUSES: u32 = 20;
/// Maximum number of token ids of an archived session. An upload has all of them in memory.
const MAX_ARCHIVED_TOKENS: u64 = 1 << 24;
/// After this time, other prefixes are the next victims.
const MAX_VICTIMS_AGE: Duration = Duration::from_secs(5);
/// A prefix that takes more than this part of the tier is not archived, because its lease would hold up the eviction.
const MAX_PREFIX_SHARE: u64 = 4;

/// A session with changes that the archive does not have.
pub(crate) struct PendingSession {
    name: SessionName,
    /// The time of its last upload, or of its creation, in milliseconds since 1970.
    since_ms: u64,
    /// This node has found damage in its copy.
    is_damaged: bool,
    standing: Standing,
}

/// The owner of the blocks determines whether an upload includes blocks with a time to live.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockOwner {
    /// A durable session keeps its blocks, whatever their time to live.
    DurableSession,
    /// Blocks do not expire in the archive, so the upload includes only blocks without a time to live.
    Other,
}

/// Whether a state that the archive has is uploaded again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadIf {
    Changed,
    Always,
}

fn needs_upload(copy: Option<&SessionCopy>, session: &Session, dropped_ms: u64) -> bool {
    copy.is_none_or(|copy| {
        copy.is_damaged() || has_dropped_blocks(copy, dropped_ms) || !copy.session.is_state_of(session)
    })
}

/// Uploads sessions and prefixes.
pub(crate) struct Uploads {
    pub(super) archive: Arc<Archive>,
    pub(super) view: Arc<ArchiveView>,
    pub(super) blocks: Arc<BlockStore>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) group: SessionGroup,
    pub(super) removals: Arc<Removals>,
    counters: Arc<NodeCounters>,
    remote: Option<Arc<RemoteBlocks>>,
    cold: ColdPrefixes,
    /// The sessions that wait for their next attempt.
    pub(super) failed_uploads: Arc<SessionFailures>,
    /// The result of the last search for sessions to upload.
    pub(super) pending_sessions: AtomicU64,
    /// NVMe is short of space, so uploads do not wait for `archive.delay_ms`.
    pub(super) is_urgent: AtomicBool,
}

impl Uploads {
    pub(super) fn new(
        view: &Arc<ArchiveView>,
        blocks: &Arc<BlockStore>,
        sessions: &Arc<Sessions>,
        removals: &Arc<Removals>,
        counters: &Arc<NodeCounters>,
        remote: Option<&Arc<RemoteBlocks>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            archive: Arc::clone(&view.archive),
            view: Arc::clone(view),
            blocks: Arc::clone(blocks),
            sessions: Arc::clone(sessions),
            group: sessions.group.clone(),
            removals: Arc::clone(removals),
            counters: Arc::clone(counters),
            remote: remote.cloned(),
            cold: ColdPrefixes::new(blocks),
            failed_uploads: Arc::default(),
            pending_sessions: AtomicU64::new(0),
            is_urgent: AtomicBool::new(false),
        })
    }

    /// Returns the number of sessions of the cluster whose state is not archived. Blocks.
    pub(crate) fn count_pending(&self) -> u64 {
        self.pending_sessions(|_, _| {}, |_, _| {})
    }

    /// Calls `found` for each session of the cluster whose state is not archived, and returns their number. Calls `archived` for each
    /// other one that the cluster does not know to be archived. Blocks.
    fn pending_sessions(
        &self,
        mut found: impl FnMut(PendingSession, &Session),
        mut archived: impl FnMut(SessionName, &Session),
    ) -> u64 {
        let (mut from, mut count, is_complete) = (Bound::Unbounded, 0, self.archive.complete().is_some());
        while let Some(page) = self.group.stored_page(&mut from) {
            for (name, session) in page.into_iter().filter(|(name, _)| name.id.as_internal().is_none()) {
                let Some(namespace) = self.blocks.views.any(name.namespace) else { continue };
                let id = self.view.copy_id(&namespace, &name, &session);
                let (standing, copy) = self.view.lineage.standing(&self.archive, id, &name, &session);
                let copies = self.archive.inventory().copy_ids(Some(id.scope()));
                self.view.lineage.note_copies(copies, session.uid);
                let is_damaged = copy.as_ref().is_some_and(SessionCopy::is_damaged);
                // In a large archive, a node does not see the uploads of the others.
                let sees_copy = || {
                    is_complete
                        || is_damaged
                        || (self.view.is_in_charge_of(&session)
                            && (standing != Standing::Continues || self.archive.knows(id.scope())))
                };
                let is_reported = session.residence.is_archived && self.view.surveyed().is_some();
                if !needs_upload(copy.as_ref(), &session, self.view.current_blocks(&namespace).dropped_ms) {
                    if !session.residence.is_archived && standing == Standing::Continues {
                        archived(name, &session);
                    }
                } else if !is_reported || sees_copy() {
                    count += 1;
                    let since_ms = copy.map_or(session.created_ms, |copy| copy.last.name.written_ms);
                    found(PendingSession { name, since_ms, is_damaged, standing }, &session);
                }
            }
        }
        self.pending_sessions.store(count, Ordering::Relaxed);
        count
    }

    /// Returns the sessions that this node must upload now, first those that have waited longest, and those that it must report as
    /// archived. Blocks.
    fn due_sessions(&self) -> (Vec<PendingSession>, Vec<(SessionName, Observation)>) {
        let (now_ms, delay_ms) = (self.blocks.clock.steady_unix_ms(), u64::from(self.archive.config.delay_ms));
        let (mut due, mut seen, is_urgent) = (Vec::new(), Vec::new(), self.is_urgent.load(Ordering::Relaxed));
        let archived = |name, session: &Session| {
            if self.view.is_in_charge_of(session) {
                seen.push((name, Observation::Archived(session.revision())));
            }
        };
        let found = |pending: PendingSession, session: &Session| {
            // After a restore, the time of the last change can be ahead of this cluster's clock.
            let is_due = is_urgent
                || now_ms.abs_diff(session.changed_ms) >= delay_ms
                || now_ms.abs_diff(pending.since_ms) >= MAX_DELAYS * delay_ms;
            let is_deleted =
                |namespace: Arc<_>| self.archive.is_deleted(self.view.session_folder(&namespace, &pending.name.id));
            if is_due
                && pending.standing == Standing::Continues
                && (self.view.is_in_charge_of(session) || pending.is_damaged)
                && !self.failed_uploads.has(&pending.name)
                && !self.waits_for_session(&pending.name, session)
                && !self.blocks.views.any(pending.name.namespace).is_none_or(is_deleted)
            {
                due.push((self.uploaded_with(&pending.name, session), pending));
            }
        };
        self.pending_sessions(found, archived);
        let names: BTreeSet<_> = due.iter().map(|(_, pending)| pending.name.clone()).collect();
        due.retain(|(owner, _)| owner.as_ref().is_none_or(|owner| !names.contains(owner)));
        let mut due: Vec<_> = due.into_iter().map(|(_, pending)| pending).collect();
        due.sort_by_key(|pending| pending.since_ms);
        due.truncate(MAX_ROUND);
        (due, seen)
    }

    /// Uploads the sessions that are due. The error is that of a session whose upload has failed recently.
    pub(super) async fn upload_sessions(self: Arc<Self>) -> Result<()> {
        let (uploads, began) = (Arc::clone(&self), Instant::now());
        let (due, seen) = tokio::task::spawn_blocking(move || uploads.due_sessions()).await.map_err(|_| cut_short())?;
        let next_search = began + began.elapsed() * SEARCH_PAUSES;
        self.view.observe(seen).await?;
        let uploads = stream::iter(due).take_while(|_| std::future::ready(self.view.surveyed().is_some()));
        let mut uploads = uploads
            .map(|pending| self.upload_session(pending.name))
            .buffer_unordered(self.archive.config.max_writes as usize)
            .boxed();
        while let Some((name, result)) = uploads.next().await {
            self.failed_uploads.note(&self.archive, name, result)?;
        }
        tokio::time::sleep_until(next_search.into()).await;
        self.failed_uploads.result()
    }

    async fn upload_session(&self, name: SessionName) -> (SessionName, Result<()>) {
        let uid = || self.group.stored().get(&name).map(|session| session.uid);
        let before = uid();
        let result = self.upload_changes(&name).await;
        // An upload can fail because its session was deleted or replaced.
        let exists = uid() == before && before.is_some() && self.blocks.views.any(name.namespace).is_some();
        (name, if exists { result } else { Ok(()) })
    }

    async fn upload_changes(&self, name: &SessionName) -> Result<()> {
        let Some(session) = self.state_to_upload(name).await? else { return Ok(()) };
        self.upload_state(name, &session, UploadIf::Changed).await
    }

    pub(super) async fn upload_state(&self, name: &SessionName, session: &Session, when: UploadIf) -> Result<()> {
        let Some(namespace) = self.blocks.views.any(name.namespace) else { return Ok(()) };
        let id = self.view.copy_id(&namespace, name, session);
        let current = self.view.current_blocks(&namespace);
        let _hold = match session.residence.is_archived && when == UploadIf::Changed {
            // Another node may have uploaded this state.
            true => self.archive.refresh(id.scope(), Urgency::Background).await?,
            false => self.archive.refresh_if_old(id.scope()).await?,
        };
        // The inventory may have changed since the search.
        let (standing, copy) = self.view.lineage.standing(&self.archive, id, name, session);
        let is_wanted = when == UploadIf::Always || needs_upload(copy.as_ref(), session, current.dropped_ms);
        if standing != Standing::Continues || !is_wanted {
            return Ok(());
        }
        if session.tokens > MAX_ARCHIVED_TOKENS {
            let message = "the session has too many token ids for the archive";
            return Err(Error::new(ErrorKind::TooLarge, message)
                .with("tokens", session.tokens)
                .with("max", MAX_ARCHIVED_TOKENS));
        }
        // Blocks of old weights are useless, but the token ids are not.
        let digests: Vec<_> =
            session.manifest.iter().filter(|_| session.handle(namespace.id) == namespace.handle()).collect();
        let (mut archived, mut previous) = self.archive.archived_blocks(id, &current, &digests).await?;
        if let Some(first) = self.first_to_repeat(&namespace, &digests, archived, previous).await? {
            (archived, previous) = self.archive.archived_blocks(id, &current, &digests[..first]).await?;
        }
        let owner = if session.declared_durability() == Durability::Durable {
            BlockOwner::DurableSession
        } else {
            BlockOwner::Other
        };
        let tokens = self.sessions.tokens.all_tokens(session).await?;
        let mut upload = self
            .begin_upload(id, &namespace, &digests[..archived as usize], previous.map(|name| name.to_string()))
            .await?;
        let end = self.add_blocks(&mut upload, id, &namespace, &digests, archived as usize, owner).await?;
        if end < digests.len() && owner == BlockOwner::DurableSession {
            let message = "a block of a durable session cannot be read: see `kvkeepctl session explain`";
            return Err(Error::new(ErrorKind::Unavailable, message).with("block", end));
        }
        let usable_blocks = self.usable_blocks(&namespace, &digests[..end]).await?;
        let state = ArchivedSession::of(&name.id, session);
        let (branches, now) = {
            let table = self.group.stored();
            (branches::ids(&table, name), table.get(name).map(|now| ArchivedSession::of(&name.id, now)))
        };
        // The archive could not tell that this state is the older one.
        if now.is_some_and(|now| now != state && now.order() == state.order()) {
            return Ok(());
        }
        upload.end(usable_blocks, Some(ArchivedSession { branches, ..state }), tokens).await?;
        self.write_object(&mut upload, id, &namespace).await
    }

    /// Returns the first archived block that must be uploaded again. Unless the session continues from the end of `previous`, the
    /// archive can lack windows and states that its new end needs.
    async fn first_to_repeat(
        &self,
        namespace: &NamespaceRecord,
        digests: &[Digest],
        archived: u32,
        previous: Option<ObjectName>,
    ) -> Result<Option<usize>> {
        let usable_in = |name| Some(self.archive.inventory().get(&name)?.as_ref().ok()?.description.usable_blocks);
        if previous.and_then(usable_in).is_none_or(|usable| usable == archived) {
            return Ok(None);
        }
        let usable = self.usable_blocks(namespace, digests).await?;
        let first = namespace.layout.parts_at_end(usable.into()).map(|(index, ..)| index as usize).min();
        // The copy must not lose blocks that this node has evicted.
        Ok(first.filter(|first| *first < archived as usize && usable >= archived))
    }

    /// Uploads valuable prefixes that this node will evict soon.
    pub(super) async fn upload_prefixes(self: Arc<Self>) -> Result<()> {
        if self.archive.config.prefix_bytes.0 == 0 {
            return Ok(());
        }
        let (uploads, began) = (Arc::clone(&self), Instant::now());
        let victims = tokio::task::spawn_blocking(move || uploads.cold.valuable_victims(|_| false))
            .await
            .map_err(|_| cut_short())?;
        for prefix in victims {
            let handle = self.blocks.directory().parts(&prefix.end).next().map(|part| part.handle);
            let namespace =
                handle.and_then(|handle| self.blocks.views.any(handle.namespace).filter(|n| n.handle() == handle));
            let Some(namespace) =
                namespace.filter(|n| !is_private(&n.name) && !self.view.has_block(n.handle(), &prefix.end))
            else {
                continue;
            };
            if self.view.surveyed().is_none() || began.elapsed() > MAX_VICTIMS_AGE {
                break;
            }
            let caller = Caller::node(namespace.tenant);
            let Some(leased) = self.cold.lease_prefix(caller, &prefix.end, namespace.handle()) else { continue };
            let mut digests: Vec<_> = leased.parts.ids.iter().map(|id| id.digest).collect();
            digests.dedup();
            let is_whole = digests.len() as u64 * u64::from(namespace.layout.tokens_per_block) == prefix.tokens;
            let is_small =
                leased.bytes <= self.cold.last_tier(&self.blocks.usage()).1.capacity_bytes / MAX_PREFIX_SHARE;
            let result = if is_whole && is_small { self.upload_prefix(&namespace, &digests).await } else { Ok(()) };
            self.blocks.release(caller, &[leased.lease], &[]);
            result?;
        }
        Ok(())
    }

    async fn upload_prefix(&self, namespace: &NamespaceRecord, digests: &[Digest]) -> Result<()> {
        let id = CopyId { namespace: self.view.namespace_hash(namespace), session: NameHash::PREFIXES, uid: 0 };
        let archived = digests.iter().take_while(|digest| self.view.has_block(namespace.handle(), digest)).count();
        if self.archive.is_deleted(id.scope()) || !self.archive.has_space(digests.len() - archived) {
            return Ok(());
        }
        let mut upload = self.begin_upload(id, namespace, &digests[..archived], None).await?;
        let end = self.add_blocks(&mut upload, id, namespace, digests, archived, BlockOwner::Other).await?;
        if end > archived {
            upload.end(self.usable_blocks(namespace, &digests[..end]).await?, None, Vec::new()).await?;
            self.write_object(&mut upload, id, namespace).await?;
            self.counters.archived_prefixes.one();
        }
        Ok(())
    }

    /// Begins an upload of the blocks after `archived`.
    async fn begin_upload(
        &self,
        id: CopyId,
        namespace: &NamespaceRecord,
        archived: &[Digest],
        previous: Option<String>,
    ) -> Result<ArchiveUpload<'_>> {
        let parent: Vec<_> = archived.last().map(|parent| (*parent, namespace.handle())).into_iter().collect();
        let parent_key = self.blocks.keys_of(&parent).await.pop().flatten();
        let first = ObjectDescription {
            namespace: self.view.archived_namespace(namespace),
            weights_id: namespace.weights_id.clone(),
            first_block: archived.len() as u32,
            previous,
            usable_blocks: 0,
            session: None,
        };
        self.view.check_not_deleted(id, namespace).await?;
        self.archive.upload(id, namespace.handle(), first, parent_key).await
    }

    /// Adds the blocks from index `first` on, up to the first one that is missing. Returns its index.
    async fn add_blocks(
        &self,
        upload: &mut ArchiveUpload<'_>,
        id: CopyId,
        namespace: &NamespaceRecord,
        digests: &[Digest],
        first: usize,
        owner: BlockOwner,
    ) -> Result<usize> {
        for index in first..digests.len() {
            if upload.is_object_full() {
                self.write_object(upload, id, namespace).await?;
            }
            upload.wait_for_turn().await;
            let Some(parts) = self.read_block(namespace, index as u32, digests[index], owner).await? else {
                return Ok(index);
            };
            let has_parent = index > 0 && parts[0].0.parent == Some(digests[index - 1]);
            upload.add_block(parts, has_parent).await?;
        }
        Ok(digests.len())
    }

    async fn write_object(
        &self,
        upload: &mut ArchiveUpload<'_>,
        id: CopyId,
        namespace: &NamespaceRecord,
    ) -> Result<()> {
        // The order matters: a drop of blocks that the check does not see has a later time than the object.
        let now_ms = Clock::unix_ms();
        self.view.check_not_deleted(id, namespace).await?;
        upload.write_object(now_ms).await
    }

    /// Reads all parts of a block, from another node if necessary. `None`: no lookup would find the block, or it may not be archived.
    async fn read_block(
        &self,
        namespace: &NamespaceRecord,
        index: u32,
        digest: Digest,
        owner: BlockOwner,
    ) -> Result<Option<Vec<(PartMeta, PartBytes)>>> {
        let is_complete = || self.blocks.directory().durability(&digest).is_some();
        if let Some(remote) = self.remote.as_ref().filter(|_| !is_complete()) {
            for (group, rank) in namespace.layout.parts_at(index).collect::<Vec<_>>() {
                remote
                    .copy_part(Caller::node(namespace.tenant), namespace.handle(), PartId { digest, group, rank }, None)
                    .await;
            }
        }
        let (located, mut parts) = (self.blocks.located(&digest), Vec::new());
        let lasts = |id| {
            self.blocks.directory().promised(id).is_some_and(|known| known.promise.lifetime.ends_ms == Lifetime::NEVER)
        };
        if !is_complete() || (owner == BlockOwner::Other && !located.iter().all(|part| lasts(&part.id))) {
            return Ok(None);
        }
        for found in &located {
            match self.blocks.read_unnoticed(found.id).await? {
                Some(part) => parts.push(part),
                None if namespace.layout.group(found.id.group)?.rule == Rule::All => return Ok(None),
                // Parts of windows and states are evicted before their blocks.
                None => {}
            }
        }
        Ok(Some(parts).filter(|parts| !parts.is_empty()))
    }

    /// Returns the value for [`ObjectDescription::usable_blocks`].
    async fn usable_blocks(&self, namespace: &NamespaceRecord, digests: &[Digest]) -> Result<u32> {
        if namespace.layout.groups.iter().all(|group| group.rule == Rule::All) {
            return Ok(0);
        }
        let (blocks, caller) = (Arc::clone(&self.blocks), Caller::node(namespace.tenant));
        let (request_id, handle, digests) = (RequestId::default(), namespace.handle(), digests.to_vec());
        let lookup = Lookup { request_id, handle, digests, lease: None, promote: false, statuses: false };
        let found = tokio::task::spawn_blocking(move || blocks.lookup(caller, &RequestInfo::NONE, &lookup));
        Ok(found.await.map_err(|_| cut_short())??.outcome.prefix_blocks)
    }
}
