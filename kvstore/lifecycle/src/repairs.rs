//! Repairs a session of the cluster from its archived copy.
//!
//! A session can lack what the archive has: a backup has rewound it, a disk was lost, or its blocks have left while it
//! was idle. A repair builds the right state in an internal session, and swaps that in.
//!
//! ```text
//! behind its copy, or without its blocks     the copy ──> internal session ──> replaces it
//! damaged                     its remains and the copy ──> internal session ──> replaces it
//! deleted since the backup    it vanishes
//! diverged from its copy      an error, until an operator lets the later state continue
//! ```
//! The replacement is one command, which fails if a client has changed the session meanwhile. A crash leaves the session as it was.

use std::sync::Arc;

use kvkeep_archive::{RemovalMark, SessionCopy, SessionFolder, Urgency};
use kvkeep_core::session::{
    Declared, Observation, Session, SessionCommand, SessionCut, SessionId, SessionName, SessionOutcome,
};
use kvkeep_core::{Durability, Error, ErrorKind, Result};

use crate::block_salvage::BlockSalvage;
use crate::comparison::Comparison;
use crate::damage;
use crate::lineage::SetAside;
use crate::locator::{Locator, for_clients, keeps_moving};
use crate::log_records::{LogTime, LostFolder, SingleRecord as _};
use crate::ownership::{OwnerRecord, Ownership};
use crate::ports::{LifecycleEvent, Ports, SessionPlace};
use crate::restores::after_all_states;
use crate::rules::{Freshness, freshness, is_ahead, wants_blocks};
use crate::running_restores::{Goal, LostEnd, RestoreState, RunningRestore, RunningRestores};
use crate::session_builder::{SessionBuilder, damaged_copy};
use crate::token_spans::had_all_appends;
use crate::unverified_sessions::{UnverifiedSessions, VANISHING_MS};
use crate::uploads::{UploadOf, Uploads};

/// How often a repair begins if its session keeps changing.
const MAX_ATTEMPTS: usize = 4;

/// Starts the comparisons and repairs of sessions that are in the cluster.
pub(crate) struct Repairs {
    pub ports: Ports,
    pub ownership: Arc<Ownership>,
    pub unverified: Arc<UnverifiedSessions>,
    pub locator: Arc<Locator>,
    pub uploads: Arc<Uploads>,
    pub builder: Arc<SessionBuilder>,
    pub running: RunningRestores,
}

impl Repairs {
    /// Joins the running work for the session with a uid, or starts it.
    pub fn begin(
        self: &Arc<Self>,
        place: &SessionPlace,
        uid: u64,
        goal: Goal,
        urgency: Urgency,
    ) -> Result<RunningRestore> {
        let repairs = Arc::clone(self);
        let place = place.clone();
        self.running.join_or_begin(&self.ports, (place.name.clone(), place.folder.copy(uid), goal), |state| {
            Box::pin(async move {
                let mut attempts = 1..MAX_ATTEMPTS;
                loop {
                    match repairs.attempt(&place, goal, urgency, &state).await {
                        // The session or its objects have changed, left or were deleted meanwhile.
                        Err(error)
                            if matches!(
                                error.kind(),
                                ErrorKind::Throttled | ErrorKind::UnknownSession | ErrorKind::Expired
                            ) && attempts.next().is_some() => {}
                        Ok(()) if *state.lost.lock() != LostEnd::default() => {
                            // Otherwise another disaster within `archive.delay_ms` would report the loss again. The scheduler repeats a failure.
                            let ports = &repairs.ports;
                            let upload = Box::pin(repairs.uploads.upload(&place, UploadOf::Changes));
                            ports.runtime().timeout(ports.config().get_timeout(), upload).await;
                            return Ok(());
                        }
                        result => {
                            return result.map_err(|error| for_clients(error).with("namespace", &place.namespace.name));
                        }
                    }
                }
            })
        })
    }

    async fn attempt(&self, place: &SessionPlace, goal: Goal, urgency: Urgency, state: &RestoreState) -> Result<()> {
        let ports = &self.ports;
        let name = &place.name;
        self.ownership.known().await?;
        let alone_since_ms = self.unverified.begin().await?;
        let Some(before) = ports.current(name).await? else { return Ok(()) };
        let mut folder = self.locator.look(place.folder, Some(before.uid), urgency).await?;
        let is_same = |now: &Arc<Session>| {
            now.uid == before.uid && (!now.residence.blocks_left || now.revision() == before.revision())
        };
        let session = ports.current(name).await?.filter(is_same).ok_or_else(|| keeps_moving(name))?;
        let is_unverified = self.unverified.contains(name, &session);
        if is_unverified && !folder.uids().contains(&session.uid) && self.was_removed(place, &session, urgency).await? {
            folder.deleted.insert(session.uid);
        }
        // Only the difference of two times on one clock would be reliable, so a session from the future counts as old.
        let is_older = |ms: u64| {
            ms > 0
                && !(ms..ports.host.steady_ms() + ports.config().grace_ms())
                    .contains(&session.changed_ms.max(session.residence.returned_ms))
        };
        let may_be_continued = is_unverified && alone_since_ms.is_none_or(is_older);
        let repair = Repair { ports, builder: &self.builder, place, session: &session, folder: &folder, goal, state };
        let is_replaced = match Box::pin(repair.catch_up(&self.ownership, may_be_continued)).await {
            Ok(is_replaced) => is_replaced,
            Err(error) => {
                self.unverified.add(name, session.revision());
                if error.kind() == ErrorKind::Corrupt {
                    LostFolder::set(ports, place.folder, true).await?;
                }
                return Err(error);
            }
        };
        LostFolder::set(ports, place.folder, false).await?;
        if alone_since_ms.is_some() || folder.uids().is_empty() {
            self.unverified.mark_verified(name, alone_since_ms);
        }
        if is_replaced || goal == Goal::Current {
            return Ok(());
        }
        let is_damaged = damage::is_damaged(ports, place, &session).await;
        match session.residence.blocks_left {
            true if is_damaged || goal >= Goal::Blocks => Box::pin(repair.take_blocks()).await,
            false if is_damaged => Box::pin(repair.repair_damage(&self.locator)).await,
            _ => Ok(()),
        }
    }

    /// Returns whether the namespace of a session without a copy was removed after its backup.
    async fn was_removed(&self, place: &SessionPlace, session: &Session, urgency: Urgency) -> Result<bool> {
        let owner = OwnerRecord::read(&self.ports);
        let is_alone = self.ownership.alone_since_ms().is_some();
        let entered_ms = Some(session.residence.returned_ms)
            .filter(|ms| *ms > 0)
            .map_or(session.created_ms, |ms| ms.min(session.created_ms));
        // Even with a wrong clock, this never includes a new session that waits for its first upload.
        let is_from_backup = |mark: &RemovalMark| {
            (mark.cluster == owner.cluster || owner.was_owner(is_alone)) && self.ownership.precedes_takeover(entered_ms)
        };
        // Of two events with the same time, one that the log does not have is the later one.
        let is_later = |ms: u64| entered_ms < ms || (entered_ms == ms && LogTime::REMOVAL.get(&self.ports) < ms);
        let includes = |mark: &RemovalMark| {
            // Terms order the events of two clusters even if their clocks do not.
            let is_missed = is_from_backup(mark) && owner.has_missed(mark.term, is_alone);
            (session.residence.is_archived && (is_missed || entered_ms <= mark.removed_ms))
                || (is_from_backup(mark) && is_later(mark.removed_ms))
        };
        Ok(self.ports.archive.marks.removals(place.folder.namespace, urgency).await?.iter().any(includes))
    }
}

/// One attempt for one state of a session.
#[derive(Clone, Copy)]
struct Repair<'a> {
    ports: &'a Ports,
    builder: &'a SessionBuilder,
    place: &'a SessionPlace,
    session: &'a Arc<Session>,
    folder: &'a SessionFolder,
    goal: Goal,
    state: &'a RestoreState,
}

impl Repair<'_> {
    /// Makes sure that the archive has no later state. Returns whether that has replaced the session.
    async fn catch_up(self, ownership: &Ownership, may_be_continued: bool) -> Result<bool> {
        let Self { ports, place, session, goal, .. } = self;
        let copy = match freshness(session, self.folder, may_be_continued) {
            Ok(Freshness::Continues) => return Ok(false),
            Ok(Freshness::Deleted) => return self.vanish().await.map(|()| true),
            Ok(Freshness::Behind(copy)) => copy,
            Ok(Freshness::Unproven(copy))
                if is_ahead(&copy, session) && ownership.is_sole_owner_since(session.changed_ms) =>
            {
                copy
            }
            Ok(Freshness::Unproven(copy)) => {
                let found = self.compare(Some(&copy), false).await?;
                let is_later = is_ahead(&copy, session);
                // The end of a damaged session cannot be compared, and its repair reports that.
                let is_unreadable = found.token_count() < session.tokens && found.copy_has_tokens;
                if !is_later && (found.continues_copy || is_unreadable) {
                    return Ok(false);
                }
                // With a clock that was behind, the longer state can have the earlier time.
                let has_more = is_later || copy.session.appends > session.appends;
                let is_behind =
                    (has_more && found.is_beginning_of_copy) || (is_later && self.was_truncated_in(&copy).await?);
                if !is_behind {
                    let message = "the session and its archived copy have diverged: `kvkeep archive accept-loss` continues with the \
                                   later one, and keeps the other";
                    match goal {
                        Goal::Accepted if is_later => self.keep_as_branch().await?,
                        Goal::Accepted => return self.overrule(ownership, SetAside::Diverged).await,
                        _ => return Err(Error::new(ErrorKind::Corrupt, message).with("session", &place.name.id)),
                    }
                }
                copy
            }
            Err(error) if goal == Goal::Accepted && error.kind() == ErrorKind::Corrupt => {
                return self.overrule(ownership, SetAside::Superseded).await;
            }
            Err(error) => return Err(error),
        };
        let newer = Session { uid: copy.last.name.copy.uid, ..copy.session.applied_to(session) };
        self.take_copy(&copy, newer, LostEnd::default()).await?;
        tracing::info!(namespace = ?place.namespace.name, session = %place.name.id, "a session has got its newer state from the archive");
        let now =
            ports.stored(&place.name).filter(|now| now.uid == copy.last.name.copy.uid && copy.session.is_state_of(now));
        ports
            .observe(Vec::from_iter(now.map(|now| (place.name.clone(), Observation::Archived(now.revision())))))
            .await
            .map(|()| true)
    }

    /// Returns whether a later copy has had the whole session, so that it lacks only what a client has discarded.
    async fn was_truncated_in(self, copy: &SessionCopy) -> Result<bool> {
        let Self { place, session, folder, .. } = self;
        let has_ids_of_all_blocks =
            session.tokens >= session.blocks() * u64::from(place.namespace.layout.tokens_per_block);
        if has_ids_of_all_blocks && had_all_appends(copy, session) {
            return Ok(true);
        }
        // A return from the archive joins the appends, but the upload from before the truncation can still exist.
        let earlier =
            folder.objects.copies(copy.last.name.copy).skip(1).take_while(|earlier| is_ahead(earlier, session)).last();
        let Some(earlier) = earlier else { return Ok(false) };
        let found = self.compare(Some(&earlier), false).await?;
        Ok(found.is_beginning_of_copy && found.token_count() == session.tokens)
    }

    /// Deletes exactly this state of the session, although no command does that: it becomes an empty one that has expired.
    async fn vanish(self) -> Result<()> {
        let Self { ports, place, session, .. } = self;
        ports.blocks.erase(&place.name, session).await?;
        let ended = Session { ttl_ms: 1, changed_ms: VANISHING_MS, ..Session::clone(session) };
        let finish = |empty| damage::replace(ports, place, session, empty, ended);
        self.builder.build(&place.namespace, Durability::Cached, None, finish).await?;
        ports.log.change(SessionCommand::Expire { due_ms: VANISHING_MS + 1, most: u32::MAX }).await?;
        if self.folder.uids().is_empty() {
            ports.log.remove_if_private(&place.namespace, &place.name.id).await
        } else {
            Ok(())
        }
    }

    async fn keep_as_branch(self) -> Result<()> {
        let Self { ports, place, session, .. } = self;
        let [random @ .., _, _] = (session.uid ^ session.changed_ms).to_le_bytes();
        let name = place.sibling(SessionId::new(&kvkeep_branch_ids::make(place.name.id.as_str(), random))?).name;
        tracing::error!(session = %place.name.id, branch = %name.id, "the cluster's state of a diverged session becomes a branch");
        let &Session { tenant, weights_version, .. } = &**session;
        let from = Some((place.name.id.clone(), SessionCut::NONE));
        let fork = SessionCommand::Open {
            name,
            tenant,
            weights_version,
            uid: ports.new_uid(),
            declared: Declared::default(),
            from,
        };
        let since = ports.log.table().last_departure();
        if ports.log.change(fork.entering_since(since)).await? == SessionOutcome::Moved {
            Err(keeps_moving(&place.name))
        } else {
            Ok(())
        }
    }

    /// Makes the best state that can be read the newest one. The copy stays as `replaced`.
    async fn overrule(self, ownership: &Ownership, why: SetAside) -> Result<bool> {
        let Self { ports, place, session, folder, .. } = self;
        let changed_ms = after_all_states(ports, ownership, folder).max(session.changed_ms);
        let uid = why.next_uid(session.uid, ports.new_uid());
        let lost = LostEnd { later_state: true, ..LostEnd::default() };
        let is_better = |copy: &SessionCopy| {
            is_ahead(copy, session) || (session.residence.blocks_left && copy.session.is_state_of(session))
        };
        match folder.objects.copy(folder.copy_id(session.uid)).filter(is_better) {
            Some(copy) => {
                self.take_copy(&copy, Session { uid, changed_ms, ..copy.session.applied_to(session) }, lost).await?
            }
            None if session.residence.blocks_left => self.give_up_blocks().await?,
            None => {
                self.replace(place.name.clone(), Session { uid, changed_ms, ..Session::clone(session) }, lost).await?
            }
        }
        // The next attempt repairs it, if it is also damaged.
        Err(keeps_moving(&place.name))
    }

    async fn give_up_blocks(self) -> Result<()> {
        let name = self.place.name.clone();
        let weights_version = self.place.namespace.weights_version;
        self.state.lost.lock().blocks = self.session.blocks();
        let cut = SessionCut { blocks: Some(0), ..SessionCut::NONE };
        self.ports.log.change(SessionCommand::Truncate { name, weights_version, cut }).await.map(drop)
    }

    fn own_copy(self) -> Result<Option<SessionCopy>> {
        let objects = &self.folder.objects;
        let uid = self.session.uid;
        let copy = objects.copy(self.folder.copy_id(uid));
        objects
            .check_accessible(self.place.folder, Some(uid), copy.as_ref().map_or(0, |copy| copy.last.name.written_ms))
            .map(|()| copy)
    }

    /// Gives a session its blocks back. They are gone if the weights have changed, or if the archive has kept only its token ids.
    async fn take_blocks(self) -> Result<()> {
        let has_content = |copy: &SessionCopy| {
            (copy.session.appends, copy.session.tokens) == (self.session.appends, self.session.tokens)
        };
        let message = "the archive has lost the blocks of the session: truncate it to 0 blocks, which can keep its token ids, or delete it";
        match self.own_copy()?.filter(has_content) {
            Some(copy) => self.take_copy(&copy, Session::clone(self.session), LostEnd::default()).await?,
            None if self.goal == Goal::Accepted => {
                return self.give_up_blocks().await.and(Err(keeps_moving(&self.place.name)));
            }
            None => return Err(Error::new(ErrorKind::Corrupt, message).with("session", &self.place.name.id)),
        }
        self.ports.host.notice(LifecycleEvent::Returned);
        Ok(())
    }

    /// Replaces the session by the contents of a copy with the properties of `new`, by which it has `lost` something.
    async fn take_copy(self, copy: &SessionCopy, mut new: Session, mut lost: LostEnd) -> Result<()> {
        let Self { ports, builder, place, .. } = self;
        damage::check_replaceable(ports)?;
        let _turn = builder.make_space(place, copy, true).await?;
        let finish = |unfinished: SessionName| async move {
            let built = builder.append_copy(&place.namespace, &unfinished, copy, &self.state.blocks).await?;
            let blocks = builder.usable_blocks(&place.namespace, copy).saturating_sub(built.blocks());
            let tokens = copy.session.tokens.saturating_sub(built.tokens);
            if blocks + tokens > 0 && self.goal < Goal::Salvaged {
                return Err(damaged_copy(&place.name.id, built.blocks()));
            }
            // A backup can have older weights than the copy, whose blocks must then stay.
            if blocks + tokens > 0 || (built.blocks() < copy.blocks() && is_ahead(copy, self.session)) {
                new.uid = SetAside::Superseded.next_uid(copy.last.name.copy.uid, ports.new_uid());
            }
            lost.blocks += blocks;
            lost.tokens += tokens;
            self.replace(unfinished, new, lost).await
        };
        builder.build(&place.namespace, copy.session.durability, None, finish).await
    }

    async fn compare(self, copy: Option<&SessionCopy>, descends: bool) -> Result<Comparison> {
        let Self { ports, place, session, .. } = self;
        let _turn = self.builder.turn(place).await;
        let found = match copy {
            Some(copy) => Comparison::of(ports, &place.namespace, session, copy, descends).await?,
            None => Comparison::without_copy(ports, &place.namespace, session).await?,
        };
        if let Some(block) = session.token_blocks.iter().find(|b| b.first + u64::from(b.count) > found.token_count()) {
            BlockSalvage { ports, place, session }.confirm_loss(block.digest).await?;
        }
        Ok(found)
    }

    /// Replaces a damaged session by what remains of it in the cluster and in the archive.
    async fn repair_damage(self, locator: &Locator) -> Result<()> {
        let Self { ports, builder, place, session, .. } = self;
        let own = self.own_copy()?;
        let salvage = BlockSalvage { ports, place, session };
        let is_own = own.is_some();
        let copy = match own.or_else(|| self.folder.objects.newest_copy(place.folder)) {
            None => salvage.copy_of_parent(locator).await?,
            copy => copy,
        };
        let copy = copy.as_ref();
        if copy.is_none() && self.goal < Goal::Accepted {
            let message = "the archive has nothing of a damaged session: import it again, delete it, or run `kvkeep archive accept-loss ID`";
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let found = &self.compare(copy, is_own).await?;
        let tokens = found.token_count();
        let has_all_blocks = found.common_blocks == copy.map_or(0, SessionCopy::blocks);
        if let Some(copy) = copy
            && tokens < session.tokens.min(copy.session.tokens)
            && is_own
            && !copy.is_damaged()
            && found.copy_has_tokens
            && has_all_blocks
        {
            // The archived token ids may not be those that were lost, but together with the blocks they are a true state.
            let lost = self.allow_loss(found, copy.blocks(), copy.session.tokens)?;
            return self.take_copy(copy, Session::clone(session), LostEnd { later_state: true, ..lost }).await;
        }
        damage::check_replaceable(ports)?;
        let _turn = builder.turn(place).await;
        let blocks = salvage.blocks(found).await?;
        let is_durable = session.durability == Durability::Durable;
        let lost = self.allow_loss(found, blocks, tokens)?;
        // A cached session also names evicted blocks, which no append would accept.
        let parent = (!is_durable && blocks > 0)
            .then(|| (place.name.id.clone(), SessionCut { blocks: Some(blocks), tokens: 0 }));
        let finish = |unfinished: SessionName| async move {
            if is_durable {
                salvage.append_blocks(&unfinished, copy, found, blocks, &self.state.blocks).await?;
            }
            builder.append_tokens(&place.namespace, &unfinished, blocks, found.tokens.clone()).await?;
            let copy_has_more = is_own && lost != LostEnd::default() && !(found.continues_copy && has_all_blocks);
            let uid = if copy_has_more { ports.new_uid() } else { session.uid };
            self.replace(unfinished, Session { uid, ..Session::clone(session) }, lost).await
        };
        builder.build(&place.namespace, session.durability, parent, finish).await?;
        tracing::info!(namespace = ?place.namespace.name, session = %place.name.id, "repaired a session from the archive");
        Ok(())
    }

    /// Returns what the session loses if it ends here. Fails if nobody has asked for that.
    fn allow_loss(self, found: &Comparison, blocks: u64, tokens: u64) -> Result<LostEnd> {
        let blocks = (found.digests.len() as u64).saturating_sub(blocks);
        let tokens = self.session.tokens.saturating_sub(tokens);
        let needs_blocks =
            wants_blocks(self.ports.config(), self.session, self.place.namespace.layout.tokens_per_block);
        if (found.token_count() == self.session.tokens && (blocks == 0 || !needs_blocks)) || self.goal >= Goal::Salvaged
        {
            return Ok(LostEnd { blocks, tokens, later_state: false });
        }
        let message = "the end of a damaged session was lost before it was archived: `kvkeep archive accept-loss ID` continues without it";
        Err(Error::new(ErrorKind::Corrupt, message).with("lost_blocks", blocks).with("lost_tokens", tokens))
    }

    async fn replace(self, by: SessionName, mut new: Session, lost: LostEnd) -> Result<()> {
        let has_lost = lost != LostEnd::default();
        if has_lost {
            new.changed_ms = (new.changed_ms + 1).max(self.ports.host.steady_ms());
        }
        damage::replace(self.ports, self.place, self.session, by, new).await?;
        if has_lost {
            tracing::error!(namespace = ?self.place.namespace.name, session = %self.place.name.id, lost.blocks, lost.tokens, "a damaged session continues without its end, which is lost");
            *self.state.lost.lock() = lost;
        }
        Ok(())
    }
}
