//! Chooses the sessions that leave the cluster, or whose blocks do. [`super::last_copy`] checks that the archive has them whole.
//!
//! | reason | what leaves | who decides |
//! |---|---|---|
//! | `archive.idle_blocks_ms` | the blocks | the node in charge of the session |
//! | durable blocks fill NVMe or a quota | the blocks | each replica that is short of space |
//! | `archive.idle_ms`, or too many sessions | the record | the node in charge of the session |
//!
//! All of them take the sessions in the order of their [`idleness`].

use std::collections::{HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::ArchiveSection;
use kvkeep_core::directory::Level;
use kvkeep_core::session::{MAX_MANIFESTS_BLOCKS, Observation, Session, SessionCommand, SessionName, SessionOutcome};
use kvkeep_core::{Durability, Result, TenantId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::failures::SessionFailures;
use super::last_copy::LastCopy;
use super::loads::Loads;
use super::uploads::{SEARCH_PAUSES, Uploads};
use super::view::{ArchiveView, TICK};
use crate::cluster::room_for_sessions;
use crate::sessions::{branches, is_private};
use crate::tasks::spawn_walk;
use crate::telemetry::counters::NodeCounters;

/// A session stays at least this long after a use, in milliseconds, so that the call for which it has returned can end.
const MIN_IDLE_MS: u64 = 1000;
/// A session that was used often stays at most this many times as long.
const MAX_STAY: f64 = 4.0;
/// A use is reported if the last known one is this old, in milliseconds, or older than a quarter of the time until the session leaves.
const REPORT_USE_MS: u64 = 60_000;
/// Maximum number of uses that wait for their report.
const MAX_USES: usize = 65_536;
/// Maximum number of sessions that leave in one round.
const MAX_ROUND: usize = 16_384;
/// Maximum number of sessions in one command.
const MAX_BATCH: usize = 128;
/// Maximum number of sessions whose copies are checked at the same time.
const MAX_CHECKS: usize = 16;
/// A shortage of space ends this many percent of the capacity below `archive.nvme_percent`.
const FREED_PERCENT: u64 = 10;
/// A session that returns waits for space only if durable blocks would fill more than this percentage.
const FULL_PERCENT: u64 = 90;
/// Space is freed in steps of this size, because its blocks are read back first.
const MAX_ROUND_BYTES: u64 = 8 << 30;
/// Sessions leave once they take this percentage of a limit of the cluster or of `archive.max_objects`.
const LIMIT_PERCENT: u64 = 90;
/// Longest time that a call which lacks space waits for the uploads of other sessions.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Returns the time since the last use of a session in milliseconds, divided by 1 after a single use, by 2 after 4, and by 4 after 64.
fn idleness(session: &Session, now_ms: u64) -> u64 {
    let uses = (session.appends + session.residence.reads).max(1) as f64;
    (session.unused_ms(now_ms) as f64 / (1.0 + uses.log2() / 2.0).min(MAX_STAY)) as u64
}

/// The bytes that must be freed for each tenant with a quota on NVMe, and under `None` for all others together.
type Shortage = HashMap<Option<TenantId>, u64>;

/// The space that a call needs.
#[derive(Clone)]
pub(crate) struct WantedSpace {
    pub tenant: TenantId,
    /// Its session, which must stay.
    pub name: SessionName,
    pub bytes: u64,
    /// A write was refused, whatever the percentage in use.
    pub was_refused: bool,
}

/// The result of a search.
#[derive(Default)]
struct Choice {
    /// The sessions, and whether only their blocks leave.
    leaving: Vec<(SessionName, bool)>,
    /// More space can be freed once further sessions are archived or idle.
    may_free_more: bool,
}

/// Lets idle sessions leave.
pub(crate) struct Departures {
    view: Arc<ArchiveView>,
    loads: Arc<Loads>,
    uploads: Arc<Uploads>,
    counters: Arc<NodeCounters>,
    failed: SessionFailures,
    uses: Mutex<HashSet<SessionName>>,
    /// The keys of the shortages that have begun, and have not ended yet.
    short_shares: Mutex<HashSet<Option<TenantId>>>,
    /// Held while space is freed. It has the last departure before the last garbage collection for that purpose.
    collected: tokio::sync::Mutex<u64>,
}

impl Departures {
    pub(super) fn new(
        view: &Arc<ArchiveView>,
        loads: &Arc<Loads>,
        uploads: &Arc<Uploads>,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let (failed, uses, short_shares, collected) = Default::default();
        let (view, loads, uploads, counters) =
            (Arc::clone(view), Arc::clone(loads), Arc::clone(uploads), Arc::clone(counters));
        Arc::new(Self { view, loads, uploads, counters, failed, uses, short_shares, collected })
    }

    fn config(&self) -> &ArchiveSection {
        &self.view.archive.config
    }

    /// Counts a call for a session as a use of it.
    pub fn note_use(&self, name: &SessionName) {
        let now_ms = self.view.blocks.clock.steady_unix_ms();
        let Some(unused_ms) = self.view.group.stored().get(name).map(|session| session.unused_ms(now_ms)) else {
            return;
        };
        let limits = [self.config().idle_blocks_ms, self.config().idle_ms].into_iter().filter(|ms| *ms > 0);
        let every_ms = limits.map(|ms| ms / 4).fold(REPORT_USE_MS, u64::min);
        if unused_ms > every_ms {
            let mut uses = self.uses.lock();
            if uses.len() < MAX_USES {
                uses.insert(name.clone());
            }
        }
    }

    pub(super) async fn report_uses(&self) -> Result<()> {
        let uses = std::mem::take(&mut *self.uses.lock());
        self.view.observe(uses.into_iter().map(|name| (name, Observation::Used)).collect()).await
    }

    /// Lets the sessions leave that have been idle for long, or are too many.
    pub(super) async fn release_idle(self: Arc<Self>) -> Result<()> {
        if !self.may_begin() {
            return Ok(());
        }
        let began = Instant::now();
        let leaving = spawn_walk(&self, Self::choose_idle).await;
        let next_search = began + began.elapsed() * SEARCH_PAUSES;
        self.leave(leaving).await?;
        tokio::time::sleep_until(next_search).await;
        self.failed.result()
    }

    /// Frees NVMe if durable blocks fill too much of it.
    pub(super) async fn keep_space(self: Arc<Self>) -> Result<()> {
        let began = Instant::now();
        if self.free_space(None).await?.leaving.is_empty() {
            tokio::time::sleep(began.elapsed() * SEARCH_PAUSES).await;
        }
        Ok(())
    }

    /// Frees NVMe for a call, and returns whether blocks have left. After a refusal, it waits for uploads that would help.
    pub async fn make_space(self: &Arc<Self>, wanted: WantedSpace, deadline: Instant) -> bool {
        let until = Instant::now() + MAX_WAIT.min(deadline.duration_since(Instant::now()) / 2);
        let before = self.view.group.stored().last_departure();
        loop {
            // A garbage collection must not be cancelled, and the background reports the errors.
            let (departures, space) = (Arc::clone(self), wanted.clone());
            let freeing = tokio::spawn(async move { departures.free_space(Some(space)).await });
            let Ok(Ok(Ok(Choice { leaving, may_free_more }))) = tokio::time::timeout_at(until, freeing).await else {
                return false;
            };
            let can_wait = may_free_more && self.view.archive.bucket.failure().is_none();
            if !leaving.is_empty() || !wanted.was_refused || !can_wait {
                return !leaving.is_empty() || self.view.group.stored().last_departure() != before;
            }
            tokio::time::sleep(TICK / 2).await;
        }
    }

    fn may_begin(&self) -> bool {
        self.view.surveyed().is_some() && self.view.has_idle_commands()
    }

    /// Returns the sessions whose blocks have left.
    async fn free_space(self: &Arc<Self>, wanted: Option<WantedSpace>) -> Result<Choice> {
        let is_short = !self.shortage(wanted.as_ref()).is_empty();
        if wanted.is_none() || is_short {
            self.uploads.is_urgent.store(is_short, Ordering::Relaxed);
        }
        if !is_short || !self.may_begin() {
            return Ok(Choice::default());
        }
        let mut collected = self.collected.lock().await;
        // Other nodes may have let enough blocks leave.
        self.collect_garbage(&mut collected).await?;
        let (shortage, keep) = (self.shortage(wanted.as_ref()), wanted.as_ref().map(|wanted| wanted.name.clone()));
        if shortage.is_empty() {
            return Ok(Choice::default());
        }
        let choice = spawn_walk(self, move |departures| departures.choose_for_space(shortage, keep.as_ref())).await;
        let left = self.leave(choice.leaving).await?;
        self.collect_garbage(&mut collected).await?;
        Ok(Choice { leaving: left.into_iter().map(|name| (name, true)).collect(), ..choice })
    }

    async fn collect_garbage(&self, collected: &mut u64) -> Result<()> {
        let last = self.view.group.stored().last_departure();
        if last != *collected {
            // The first run spares the blocks that were appended since the one before.
            self.view.sessions.replicas.collect_garbage().await?;
            self.view.sessions.replicas.collect_garbage().await?;
            *collected = last;
        }
        Ok(())
    }

    /// Returns the key of a tenant in a [`Shortage`].
    fn share_of(&self, tenant: TenantId) -> Option<TenantId> {
        self.view.blocks.directory().quota(tenant, Level::Lower).map(|_| tenant)
    }

    fn shortage(&self, wanted: Option<&WantedSpace>) -> Shortage {
        let (blocks, percent) = (&self.view.blocks, u64::from(self.config().nvme_percent));
        if percent == 0 || !blocks.has_nvme() {
            return Shortage::new();
        }
        let (capacity, wanted) =
            (blocks.config.nvme.bytes.0, wanted.map(|wanted| (self.share_of(wanted.tenant), wanted)));
        let shares: Vec<_> = {
            let directory = blocks.directory();
            let common = (None, directory.common_durable_bytes(), directory.common_share(Level::Lower, capacity));
            let quotas = directory.quotas().into_iter().filter_map(|(quota, usage)| {
                Some((Some(quota.tenant), usage.durable_bytes, quota.bytes[Level::Lower as usize]?.min(capacity)))
            });
            quotas.chain([common]).collect()
        };
        let (is_full, mut short) = (room_for_sessions(blocks) == 0, self.short_shares.lock());
        let missing = |(share, used, size): (Option<TenantId>, u64, u64)| {
            let (limit, goal) = (size / 100 * percent, size / 100 * percent.saturating_sub(FREED_PERCENT));
            let is_short = used > limit || (used > goal && short.contains(&share));
            let _ = if is_short { short.insert(share) } else { short.remove(&share) };
            let bytes = match wanted {
                None => used.saturating_sub(goal) * u64::from(is_short),
                Some((of, _)) if of != share => 0,
                // Headers take space too, and the file system can be smaller than the tier.
                Some((_, wanted)) if wanted.was_refused && is_full => wanted.bytes + limit - goal,
                Some((_, wanted)) if wanted.was_refused || used + wanted.bytes > size / 100 * FULL_PERCENT => {
                    (used + wanted.bytes).saturating_sub(limit)
                }
                Some(_) => 0,
            };
            let most = MAX_ROUND_BYTES.max(wanted.map_or(0, |(_, wanted)| wanted.bytes));
            (bytes > 0).then_some((share, bytes.min(most)))
        };
        shares.into_iter().filter_map(missing).collect()
    }

    /// Returns the sessions for which `wanted` is true and that no pin keeps, the most idle one first. Blocks.
    fn by_idleness(
        &self,
        wanted: impl Fn(&SessionName, &Session, u64) -> bool,
    ) -> Vec<(u64, SessionName, Arc<Session>)> {
        let (now_ms, mut from) = (self.view.blocks.clock.steady_unix_ms(), Bound::Unbounded);
        let all = std::iter::from_fn(|| self.view.group.stored_page(&mut from)).flatten();
        let mut all: Vec<_> = all
            .filter(|(name, session)| name.id.as_internal().is_none() && session.pinned.is_none())
            .map(|(name, session)| (idleness(&session, now_ms), name, session))
            .filter(|(idle_ms, name, session)| wanted(name, session, *idle_ms) && !self.failed.has(name))
            .collect();
        all.sort_by_key(|(idle_ms, ..)| std::cmp::Reverse(*idle_ms));
        all
    }

    fn is_ready(&self, session: &Session) -> bool {
        session.residence.is_archived && session.unused_ms(self.view.blocks.clock.steady_unix_ms()) >= MIN_IDLE_MS
    }

    /// Blocks.
    fn choose_for_space(&self, mut shortage: Shortage, keep: Option<&SessionName>) -> Choice {
        let (own, mut choice) = (self.view.group.member(), Choice::default());
        let takes_space = |name: &SessionName, session: &Session, _| {
            has_durable_blocks(session)
                && Some(name) != keep
                && session.replicas.iter().any(|replica| replica.node == own)
        };
        for (_, name, session) in self.by_idleness(takes_space) {
            let Some(missing) = shortage.get_mut(&self.share_of(session.tenant)).filter(|bytes| **bytes > 0) else {
                continue;
            };
            if !self.is_ready(&session) {
                choice.may_free_more = true;
            } else if choice.leaving.len() < MAX_ROUND {
                let bytes_of =
                    |digest| self.view.blocks.directory().parts(&digest).map(|part| u64::from(part.len)).sum::<u64>();
                *missing = missing.saturating_sub(session.manifest.iter().map(bytes_of).sum());
                choice.leaving.push((name, true));
            }
        }
        choice
    }

    /// Returns whether the record of a session may leave. That of a private one would leave its namespace behind.
    fn may_leave(&self, name: &SessionName, session: &Session) -> bool {
        let parent = branches::session_of(name, session);
        !branches::is_emptied(name, session)
            && parent.is_none_or(|parent| self.view.group.stored().get(&parent).is_none())
            && self.view.blocks.views.any(name.namespace).is_some_and(|namespace| !is_private(&namespace.name))
    }

    /// Blocks.
    fn choose_idle(&self) -> Vec<(SessionName, bool)> {
        let (config, (sessions, blocks)) = (self.config(), self.view.group.usage());
        let totals = self.view.archive.inventory().totals();
        let above =
            |used: u64, limit: u64| if config.max_active_sessions == 0 { 0 } else { used.saturating_sub(limit) };
        let mut sessions = above(sessions as u64, config.max_active_sessions.into());
        let mut blocks = above(blocks, MAX_MANIFESTS_BLOCKS / 100 * LIMIT_PERCENT);
        let mut objects = match self.view.archive.complete() {
            None => above(totals.objects - totals.prefix_objects, u64::from(config.max_objects) * LIMIT_PERCENT / 100),
            Some(_) => 0,
        };
        let (is_over, is_crowded) =
            (|idle_ms: u64, limit_ms: u64| limit_ms != 0 && idle_ms >= limit_ms, sessions + blocks + objects > 0);
        let loses_blocks =
            |session: &Session, idle_ms| has_durable_blocks(session) && is_over(idle_ms, config.idle_blocks_ms);
        let wanted = |_: &SessionName, session: &Session, idle_ms| {
            (is_crowded || is_over(idle_ms, config.idle_ms) || loses_blocks(session, idle_ms)) && self.is_ready(session)
        };
        let mut leaving = Vec::new();
        for (idle_ms, name, session) in self.by_idleness(wanted) {
            let is_own = self.view.is_in_charge_of(&session);
            let known_objects = || {
                let folder =
                    self.view.blocks.views.any(name.namespace).map(|ns| self.view.session_folder(&ns, &name.id));
                folder.map_or(0, |folder| self.view.archive.inventory().within(Some(folder)).count() as u64)
            };
            let known_objects = if objects > 0 { known_objects() } else { 0 };
            let is_due = sessions + blocks + known_objects > 0 || is_over(idle_ms, config.idle_ms);
            if is_due && self.may_leave(&name, &session) {
                // The other nodes come to the same choice for the sessions in their charge.
                (sessions, blocks) = (sessions.saturating_sub(1), blocks.saturating_sub(session.blocks()));
                objects = objects.saturating_sub(known_objects);
                leaving.extend((is_own || known_objects > 0).then_some((name, false)));
            } else if is_own && loses_blocks(&session, idle_ms) {
                leaving.push((name, true));
            }
            if leaving.len() == MAX_ROUND {
                break;
            }
        }
        leaving
    }

    /// Lets those of these sessions leave that the archive has whole, and returns them.
    async fn leave(&self, sessions: Vec<(SessionName, bool)>) -> Result<Vec<SessionName>> {
        let check = |(name, only_blocks): (SessionName, bool)| async move {
            let last_copy = LastCopy { view: &self.view, loads: &self.loads, uploads: &self.uploads, name: &name };
            let checked = last_copy.check(only_blocks).await;
            (name, checked)
        };
        let mut all = Vec::new();
        for batch in sessions.chunks(MAX_BATCH) {
            let (mut checks, mut leaving) =
                (stream::iter(batch.to_vec()).map(check).buffer_unordered(MAX_CHECKS).boxed(), Vec::new());
            while let Some((name, checked)) = checks.next().await {
                self.failed.note(&self.view.archive, name, checked.map(|session| leaving.extend(session)))?;
            }
            let records: HashSet<_> =
                leaving.iter().filter(|one| !one.only_blocks).map(|one| one.name.clone()).collect();
            if !leaving.is_empty() {
                self.view.check_idle_mark().await?;
                self.view.archive.idle_mark.write().await?;
            }
            if !leaving.is_empty()
                && let SessionOutcome::Left(left) = self.view.group.change(&SessionCommand::Leave(leaving)).await?
            {
                let whole = left.iter().filter(|name| records.contains(*name)).count();
                self.counters.sessions_left.add(whole as u64);
                self.counters.sessions_without_blocks.add((left.len() - whole) as u64);
                all.extend(left);
            }
        }
        Ok(all)
    }
}

fn has_durable_blocks(session: &Session) -> bool {
    session.durability == Durability::Durable && session.blocks() > 0
}
