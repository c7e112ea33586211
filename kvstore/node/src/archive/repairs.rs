//! Gives a session what only its archived copy has: data that the cluster has lost, or the changes after a backup.
//!
//! ```text
//! damaged                      its remains and the copy ──> internal session ──> replaces it
//! behind, and only a beginning                 the copy ──> internal session ──> replaces it
//! its blocks have left                         the copy ──> internal session ──> replaces it
//! behind, and has diverged     it gets a new uid, so that its uploads leave the copy alone as `replaced`
//! ```
//! The replacement is one command, which fails if a client has changed the session meanwhile. A crash leaves the session as it was.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{ChainLink, CopyId, SessionCopy, Urgency};
use kvkeep_cluster::sessions::LocalBlocks as _;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionCut, SessionName};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, PartId, Result};
use kvkeep_store::{Caller, SLICE_KEYS};

use super::comparison::Comparison;
use super::lineage::{SetAside, Standing, new_uid};
use super::restores::{
    LostEnd, MAX_LOADS_OF_OBJECT, Needed, OnDamage, RestoreState, Restores, RunningRestore, damaged_copy, no_space,
};
use super::uploads::SEARCH_PAUSES;
use crate::sessions::AppendRequest;
use crate::tasks::cut_short;

/// How often a repair begins if clients keep changing its session.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of repairs that the background runs at the same time, so that restores of clients get a turn.
const MAX_REPAIRS: usize = 4;

impl Restores {
    /// Joins the running repair of a session from a copy, or starts it.
    pub(crate) fn begin_repair(
        self: &Arc<Self>,
        namespace: Arc<NamespaceRecord>,
        name: SessionName,
        copy: CopyId,
        needed: Needed,
        on_damage: OnDamage,
    ) -> Result<RunningRestore> {
        let restores = Arc::clone(self);
        self.join_or_begin((name.clone(), copy), on_damage, move |state| async move {
            let _turn = restores.turns.acquire().await;
            Repair { restores: &restores, namespace: &namespace, name: &name, needed, state: &state }.run().await?;
            restores.failed_repairs.forget(&name);
            restores.failed_uploads.forget(&name);
            Ok(())
        })
    }

    /// Returns the sessions that this node must compare with their copies, or repair. Blocks.
    fn due_repairs(&self) -> Vec<(Arc<NamespaceRecord>, SessionName, CopyId)> {
        let mut names = self.view.lineage.unchecked(|_| true, usize::MAX);
        names.extend(self.view.reported_as_damaged(usize::MAX));
        names.sort_unstable();
        names.dedup();
        let due = |name: SessionName| {
            let (namespace, session) = self.view.stored(&name).filter(|_| !self.failed_repairs.has(&name))?;
            let id = self.view.copy_id(&namespace, &name, &session);
            let is_due = self.view.is_in_charge_of(&session)
                && !self.archive.is_deleted(id.scope())
                && (self.view.lineage.standing(&self.archive, id, &name, &session).0 != Standing::Continues
                    || (session.complete_replicas().all(|member| self.view.is_removed(member))
                        && self.view.better_copy(&name).is_some()));
            is_due.then_some((namespace, name, id))
        };
        names.into_iter().filter_map(due).collect()
    }

    /// Runs the repairs that are due. The error is that of a session whose repair has failed recently.
    pub(super) async fn repair_sessions(self: Arc<Self>) -> Result<()> {
        if !self.view.lineage.has_begun() {
            self.view.begin_lineage().await;
        }
        if self.view.surveyed().is_none() {
            return Ok(());
        }
        let (restores, began) = (Arc::clone(&self), tokio::time::Instant::now());
        let due = tokio::task::spawn_blocking(move || restores.due_repairs()).await.map_err(|_| cut_short())?;
        let next_search = began + began.elapsed() * SEARCH_PAUSES;
        let restores = &self;
        let repair = |(namespace, name, id): (Arc<NamespaceRecord>, SessionName, CopyId)| async move {
            let result = async {
                restores.begin_repair(namespace, name.clone(), id, Needed::Record, OnDamage::Fail)?.end().await
            };
            (result.await, name)
        };
        let mut repairs = stream::iter(due).map(repair).buffer_unordered(MAX_REPAIRS).boxed();
        while let Some((result, name)) = repairs.next().await {
            self.failed_repairs.note(&self.archive, name, result)?;
        }
        tokio::time::sleep_until(next_search).await;
        self.failed_repairs.result()
    }
}

/// The repair of one session.
struct Repair<'a> {
    restores: &'a Restores,
    namespace: &'a NamespaceRecord,
    name: &'a SessionName,
    needed: Needed,
    state: &'a RestoreState,
}

impl Repair<'_> {
    async fn run(&self) -> Result<()> {
        let mut attempts = 1;
        loop {
            match self.attempt().await {
                Err(error) if error.kind() == ErrorKind::Throttled && attempts < MAX_ATTEMPTS => attempts += 1,
                result => return result.map_err(|error| error.with("namespace", &self.namespace.name)),
            }
        }
    }

    async fn attempt(&self) -> Result<()> {
        let Self { restores, namespace, name, .. } = *self;
        let (archive, folder) = (&restores.archive, restores.view.session_folder(namespace, &name.id));
        let hold = archive
            .refresh(folder, if self.needed == Needed::Blocks { Urgency::Client } else { Urgency::Background })
            .await;
        let hold = hold.map_err(|error| match error.kind() {
            ErrorKind::Io => {
                Error::new(ErrorKind::Unavailable, "the archive cannot be read: see `kvkeepctl archive status`")
                    .with("cause", error)
            }
            _ => error,
        })?;
        let Some(session) = restores.group.get(name).await?.filter(|_| !archive.was_hidden(&hold)) else {
            return Ok(());
        };
        let id = restores.view.copy_id(namespace, name, &session);
        let (standing, own_copy) = restores.view.lineage.standing(archive, id, name, &session);
        let is_damaged = restores.view.is_damaged(name, &session).await;
        let wants_blocks = self.needed == Needed::Blocks && session.residence.blocks_left;
        if standing == Standing::Continues && !is_damaged && !wants_blocks {
            return Ok(());
        }
        let start = restores.view.lineage.at_start(name).map(|start| start.revision);
        let after_ms = own_copy.as_ref().map_or(0, |copy| copy.last.name.written_ms);
        let accessible = archive.inventory().check_accessible(folder, Some(id.uid), after_ms);
        if session.residence.blocks_left {
            accessible?;
            self.take_blocks(&session, own_copy, standing == Standing::Behind).await?;
            restores.view.lineage.trust(name);
            return Ok(());
        }
        if let Err(error) = accessible {
            // The refusal may end soon, so only a session with new changes is worth a second copy.
            let has_changed = start.is_some_and(|start| start != session.revision());
            return if has_changed && !is_damaged {
                restores.view.set_copy_aside(name, &session).await
            } else {
                Err(error)
            };
        }
        let is_own = own_copy.is_some();
        let mut copy = own_copy.or_else(|| archive.inventory().newest_copy(folder).filter(|_| is_damaged));
        if copy.is_none() && is_damaged {
            copy = self.copy_of_parent(&session).await?;
        }
        let Some(copy) = copy else {
            restores.view.lineage.trust(name);
            return Ok(());
        };
        let descends = is_own && standing == Standing::Continues;
        let found =
            Comparison::of(&restores.view, &restores.loads, &restores.sessions, namespace, &session, &copy, descends)
                .await?;
        if !is_damaged && found.token_count() < session.tokens {
            let message = "no node that answers has the token ids of the session: see `kvkeepctl cluster status`";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        if let Some(block) = session.token_blocks.iter().find(|b| b.first + u64::from(b.count) > found.token_count()) {
            self.confirm_loss(&session, block.digest).await?;
        }
        let is_usable = is_own
            && !copy.is_damaged()
            && (copy.blocks() == 0 || restores.view.current_blocks(namespace).includes(&copy.last));
        // A truncation since the start also makes a beginning of the copy, and must not be undone.
        let has_only_grown = start.is_some_and(|start| {
            start.blocks <= session.blocks() && start.tokens <= session.tokens && session.appends < copy.session.appends
        });
        let is_ahead = is_own && copy.session.is_ahead_of(&session);
        let may_replace_copy = !is_own || (found.includes_copy && !is_ahead);
        let has_diverged = !found.includes_copy && standing == Standing::Behind;
        if standing == Standing::Behind && is_usable && found.is_beginning_of_copy && (is_ahead || has_only_grown) {
            self.take_copy(&session, &copy, None).await?;
            tracing::info!(namespace = ?namespace.name, session = %name.id, "a session has got its newer state from the archive");
        } else if is_damaged {
            let is_end_lost = found.token_count() < session.tokens.min(copy.session.tokens);
            if is_end_lost && is_usable && found.copy_has_tokens && found.common_blocks == copy.blocks() {
                // The archived token ids may not be those that were lost, but together with the blocks they are a true state.
                let lost = self.allow_loss(&session, &found, copy.blocks(), copy.session.tokens)?;
                self.take_copy(&session, &copy, Some(lost)).await?;
            } else {
                let other_uid = if has_diverged { SetAside::Diverged.next_uid(session.uid) } else { new_uid() };
                self.rebuild(&session, &copy, &found, (!may_replace_copy).then_some(other_uid), descends).await?;
            }
            tracing::info!(namespace = ?namespace.name, session = %name.id, "repaired a session from the archive");
        } else if !may_replace_copy {
            // A copy that was only truncated has nothing for an operator to rescue, so it must not count as newer.
            let changed_ms = session.changed_ms.max(if found.includes_copy { copy.session.changed_ms } else { 0 });
            let lost = has_diverged
                .then_some(session.uid)
                .or_else(|| restores.view.lineage.other_lost_copy(archive, name, &copy));
            let uid =
                lost.map_or_else(|| SetAside::Superseded.next_uid(session.uid), |uid| SetAside::Diverged.next_uid(uid));
            let renumbered = Session { uid, changed_ms, ..Session::clone(&session) };
            restores.view.replace(name.clone(), name, &session, renumbered).await?;
        }
        restores.view.lineage.trust(name);
        Ok(())
    }

    /// Returns the copy of its parent that has most blocks of a fork or a branch that was never archived itself.
    async fn copy_of_parent(&self, session: &Session) -> Result<Option<SessionCopy>> {
        let Self { restores, namespace, .. } = *self;
        let Some((parent, _)) = &session.parent else { return Ok(None) };
        let (archive, folder) = (&restores.archive, restores.view.session_folder(namespace, parent));
        let _hold = archive.refresh(folder, Urgency::Background).await?;
        archive.inventory().check_accessible(folder, None, 0)?;
        let (current, digests) = (restores.view.current_blocks(namespace), session.manifest.iter().collect::<Vec<_>>());
        let (ids, mut best) = (archive.inventory().copy_ids(Some(folder)), (0, None));
        for id in &ids {
            let Some(copy) = archive.inventory().copy(*id) else { continue };
            let (blocks, _) = archive.common_blocks(&copy.links, &current, &digests).await?;
            if blocks > best.0 {
                best = (blocks, Some(copy));
            }
        }
        if best.1.is_none() && !ids.is_empty() {
            let message = "the archive has no block of a damaged fork: import the session again, or delete it";
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(best.1)
    }

    /// Gives a session its blocks back. They are gone if the weights have changed, or if the archive has kept only its token ids.
    async fn take_blocks(&self, session: &Session, copy: Option<SessionCopy>, is_behind: bool) -> Result<()> {
        let Self { restores, namespace, name, state, .. } = *self;
        let has_content =
            |copy: &SessionCopy| (copy.session.appends, copy.session.tokens) == (session.appends, session.tokens);
        let Some(copy) = &copy.filter(|copy| is_behind || has_content(copy)) else {
            restores.view.check_idle_mark().await?;
            let message = "the archive has lost the blocks of the session: truncate it to 0 blocks, which can keep its token ids, or delete it";
            return Err(Error::new(ErrorKind::Corrupt, message).with("session", &name.id));
        };
        restores.make_space(namespace, name, copy).await?;
        let blocks = if restores.view.current_blocks(namespace).includes(&copy.last) { copy.blocks() } else { 0 };
        let finish = |unfinished: SessionName| async move {
            let built = restores.append_copy(namespace, &unfinished, copy, &state.blocks).await?;
            let properties = if is_behind { copy.session.applied_to(session) } else { session.clone() };
            let lost =
                LostEnd { blocks: blocks.saturating_sub(built.blocks()), tokens: copy.session.tokens - built.tokens };
            if lost == LostEnd::default() {
                return self.replace(unfinished, session, properties, None).await;
            }
            if !state.may_shorten.load(Ordering::Relaxed) {
                return Err(damaged_copy(&name.id, built.blocks()));
            }
            let uid = SetAside::Superseded.next_uid(session.uid);
            self.replace(unfinished, session, Session { uid, ..properties }, Some(lost)).await
        };
        match restores.build_session(namespace, Durability::Durable, None, finish).await {
            Ok(()) => restores.counters.sessions_returned.one(),
            // The session has left or was deleted meanwhile, which the caller finds out.
            Err(error) if error.kind() == ErrorKind::UnknownSession => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Replaces the session by the state in its copy. With `lost`, that state is an older one, so the session keeps its properties.
    async fn take_copy(&self, session: &Session, copy: &SessionCopy, lost: Option<LostEnd>) -> Result<()> {
        let Self { restores, namespace, state, .. } = *self;
        restores.view.check_versions()?;
        restores.make_space(namespace, self.name, copy).await?;
        let finish = |unfinished: SessionName| async move {
            let built = restores.append_copy(namespace, &unfinished, copy, &state.blocks).await?;
            if (built.blocks(), built.tokens) != (copy.blocks(), copy.session.tokens) {
                // The next attempt knows of the damage.
                return Err(Error::new(ErrorKind::Throttled, "the archived copy is damaged; try again"));
            }
            let properties = if lost.is_some() { session.clone() } else { copy.session.applied_to(session) };
            self.replace(unfinished, session, properties, lost).await
        };
        restores.build_session(namespace, session.durability, None, finish).await
    }

    /// Replaces the session by what remains of it in the cluster and in a copy. `other_uid`: the session gets it if the copy has more.
    async fn rebuild(
        &self,
        session: &Session,
        copy: &SessionCopy,
        found: &Comparison,
        other_uid: Option<u64>,
        descends: bool,
    ) -> Result<()> {
        let Self { restores, namespace, name, .. } = *self;
        restores.view.check_versions()?;
        let (tokens, mut blocks) = (found.token_count(), found.digests.len() as u64);
        if tokens < session.tokens {
            // The next append must be able to continue both lists.
            blocks = blocks.min(found.common_blocks.max(tokens / u64::from(namespace.layout.tokens_per_block)));
        }
        let is_durable = session.durability == Durability::Durable;
        if is_durable {
            let end = found.common_blocks + self.gather(session, &found.digests, found.common_blocks..blocks).await;
            if end < blocks {
                self.confirm_loss(session, found.digests[end as usize]).await?;
            }
            blocks = end;
        }
        self.allow_loss(session, found, blocks, tokens)?;
        // A cached session also names evicted blocks, which no append would accept.
        let cut = SessionCut { blocks: Some(blocks), tokens: 0 };
        let parent = (!is_durable && blocks > 0).then(|| (name.id.clone(), cut));
        let finish = |unfinished: SessionName| async move {
            let digests = &found.digests[..blocks as usize];
            let built =
                if is_durable { self.append_blocks(&unfinished, session, copy, found, digests).await? } else { blocks };
            if built < blocks {
                return Err(Error::new(ErrorKind::Throttled, "blocks were lost during the repair; try again"));
            }
            for piece in &found.tokens {
                let (name, handle, tokens) = (unfinished.clone(), namespace.handle(), Some(piece.clone()));
                let append = AppendRequest { name, handle, from_block: blocks, keys: Vec::new(), tokens };
                restores.sessions.append_session(Caller::node(namespace.tenant), append).await?;
            }
            let lost =
                Some(self.allow_loss(session, found, blocks, tokens)?).filter(|lost| *lost != LostEnd::default());
            let uid = other_uid.filter(|_| !descends || lost.is_some()).unwrap_or(session.uid);
            self.replace(unfinished, session, Session { uid, ..session.clone() }, lost).await
        };
        restores.build_session(namespace, session.durability, parent, finish).await
    }

    /// Fails unless every replica has answered that it lacks a part of this block. A failed read proves no loss.
    async fn confirm_loss(&self, session: &Session, digest: Digest) -> Result<()> {
        let replicas = session.replicas.iter().map(|replica| replica.node);
        let members: Vec<_> = replicas.filter(|member| !self.restores.view.is_removed(*member)).collect();
        for (handle, blocks) in self.restores.sessions.replicas.needed_parts(self.name, session).await? {
            let parts = blocks.into_iter().find(|(other, _)| *other == digest).map(|(_, parts)| parts);
            for part in parts.unwrap_or_default() {
                if self.restores.sessions.replicas.is_part_lost(session.tenant, handle, part, &members).await? {
                    return Ok(());
                }
            }
        }
        Err(Error::new(ErrorKind::Throttled, "a block of a damaged session could not be read at once; try again"))
    }

    /// Returns what the session loses if it ends here. Fails if nobody has asked for that.
    fn allow_loss(&self, session: &Session, found: &Comparison, blocks: u64, tokens: u64) -> Result<LostEnd> {
        let lost = LostEnd {
            blocks: (found.digests.len() as u64).saturating_sub(blocks),
            tokens: session.tokens.saturating_sub(tokens),
        };
        if lost == LostEnd::default() || self.state.may_shorten.load(Ordering::Relaxed) {
            return Ok(lost);
        }
        let message = "the end of a damaged session was lost before it was archived: `kvkeepctl session restore ID` continues without it";
        Err(Error::new(ErrorKind::Corrupt, message).with("lost_blocks", lost.blocks).with("lost_tokens", lost.tokens))
    }

    async fn replace(&self, by: SessionName, old: &Session, mut new: Session, lost: Option<LostEnd>) -> Result<()> {
        if lost.is_some() {
            new.changed_ms = new.changed_ms.max(self.restores.blocks.clock.steady_unix_ms());
        }
        self.restores.view.replace(by, self.name, old, new).await?;
        if let Some(LostEnd { blocks, tokens }) = lost {
            tracing::error!(namespace = ?self.namespace.name, session = %self.name.id, blocks, tokens, "a damaged session continues without its end, which was lost before it was archived");
        }
        *self.state.lost.lock() = lost.unwrap_or_default();
        Ok(())
    }

    /// Copies a range of blocks from the other replicas, and returns how many of its first ones this node has then.
    async fn gather(&self, session: &Session, digests: &[Digest], range: Range<u64>) -> u64 {
        let Self { restores, namespace, .. } = *self;
        let sources = restores.sessions.replicas.sources(session);
        for index in range.clone() {
            let digest = digests[index as usize];
            let is_here = || restores.blocks.directory().durability(&digest).is_some();
            for source in sources.iter().filter(|_| !is_here()) {
                for (group, rank) in namespace.layout.parts_at(index as u32).collect::<Vec<_>>() {
                    restores
                        .sessions
                        .replicas
                        .copy_for_replica(namespace.tenant, namespace.handle(), PartId { digest, group, rank }, *source)
                        .await;
                }
            }
            if !is_here() {
                return index - range.start;
            }
            tokio::task::consume_budget().await;
        }
        range.end.saturating_sub(range.start)
    }

    /// Appends blocks up to the first one that is lost, and returns their number. It loads only objects with missing blocks.
    async fn append_blocks(
        &self,
        to: &SessionName,
        session: &Session,
        copy: &SessionCopy,
        found: &Comparison,
        digests: &[Digest],
    ) -> Result<u64> {
        let (mut links, mut first) = (copy.links.iter().filter(|link| link.blocks > 0), 0);
        while first < digests.len() as u64 {
            let link = links.next().filter(|_| first < found.common_blocks);
            let end = match link {
                Some(link) => found.common_blocks.min(first + u64::from(link.blocks)),
                None => (digests.len() as u64).min(first + SLICE_KEYS as u64),
            };
            if !self.append_range(to, session, link, digests, first..end).await? {
                break;
            }
            self.state.blocks.store(end, Ordering::Relaxed);
            first = end;
        }
        Ok(first)
    }

    /// Appends a range of blocks, which are in the object of `link` if there is one. Returns `false` if one of them is lost.
    async fn append_range(
        &self,
        to: &SessionName,
        session: &Session,
        link: Option<&ChainLink>,
        digests: &[Digest],
        range: Range<u64>,
    ) -> Result<bool> {
        let Self { restores, namespace, .. } = *self;
        let (caller, handle) = (Caller::node(namespace.tenant), namespace.handle());
        let blocks: Vec<_> = range.clone().map(|index| (digests[index as usize], handle)).collect();
        for _ in 0..MAX_LOADS_OF_OBJECT {
            if self.gather(session, digests, range.clone()).await < blocks.len() as u64 {
                let Some(link) = link else { return Ok(false) };
                match restores.loads.load_object(Arc::clone(&link.object), caller.tenant, handle).await.result {
                    Some(Err(error)) if error.kind() == ErrorKind::Corrupt => return Ok(false),
                    result => result.transpose()?,
                };
            }
            let keys = restores.blocks.keys_of(&blocks).await.into_iter();
            let Some(keys) = keys.map(|key| Some(Bytes::copy_from_slice(key?.as_bytes()))).collect() else { continue };
            let append = AppendRequest { name: to.clone(), handle, from_block: range.start, keys, tokens: None };
            match restores.sessions.append_session(caller, append).await {
                // A block was evicted since its load.
                Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Expired) => {}
                result => return result.map(|_| true),
            }
        }
        Err(no_space().with("restored_blocks", range.start))
    }
}
