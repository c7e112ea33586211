//! Evicts idle sessions from the cluster to the archive.
//!
//! Every node holds the record of every session in memory, and durable blocks occupy NVMe, so a cluster cannot keep all
//! sessions forever. In a *departure*, it drops the blocks or the whole record of a session, once [`crate::departure_check`]
//! has confirmed that the archived copy is complete.
//!
//! | reason | what leaves | who decides |
//! |---|---|---|
//! | `archive.idle_blocks_ms` | the blocks | the node in charge of the session |
//! | durable blocks fill NVMe or a quota | the blocks, and if that is not enough, records with their token ids | each replica that is short of space |
//! | `archive.idle_ms`, or too many sessions | the record | the node in charge of the session |
//!
//! All of them take the sessions in the order of their [`idleness`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::ArchiveSection;
use kvkeep_core::reserved_names::is_private;
use kvkeep_core::session::{MAX_MANIFESTS_BLOCKS, Observation, Session, SessionCommand, SessionName, SessionOutcome};
use kvkeep_core::{Durability, Result, TenantId};
use parking_lot::Mutex;

use crate::backoff::SessionBackoff;
use crate::branches;
use crate::departure_check::{Departure, DepartureCheck};
use crate::locator::Locator;
use crate::ownership::Ownership;
use crate::ports::{DurableSpace, LifecycleEvent, Ports};
use crate::receipt_counter::ReceiptCounter;
use crate::uploads::Uploads;

/// The pause after a search through all sessions is at least this many times as long as the search.
pub(crate) const SEARCH_PAUSES: u32 = 20;
/// Time between two attempts of a call that lacks space.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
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
type Shortage = BTreeMap<Option<TenantId>, u64>;

/// The space that a call needs.
#[derive(Clone)]
pub struct WantedSpace {
    /// Its tenant.
    pub tenant: TenantId,
    /// Its session, which must stay.
    pub name: SessionName,
    /// The size of its blocks and token ids.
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
pub struct Departures {
    ports: Ports,
    ownership: Arc<Ownership>,
    locator: Arc<Locator>,
    uploads: Arc<Uploads>,
    receipt_counter: Arc<ReceiptCounter>,
    /// NVMe is short of space, so uploads do not wait for `archive.delay_ms`.
    pub(crate) is_urgent: AtomicBool,
    failed: SessionBackoff,
    uses: Mutex<BTreeSet<SessionName>>,
    /// The keys of the shortages that have begun, and have not ended yet.
    short_shares: Mutex<BTreeSet<Option<TenantId>>>,
    /// Held while space is freed. It has the last departure before the last garbage collection for that purpose.
    collected: tokio::sync::Mutex<u64>,
}

impl Departures {
    pub(crate) fn new(
        ports: &Ports,
        ownership: &Arc<Ownership>,
        locator: &Arc<Locator>,
        uploads: &Arc<Uploads>,
        receipt_counter: &Arc<ReceiptCounter>,
    ) -> Arc<Self> {
        let (is_urgent, failed, uses, short_shares, collected) = Default::default();
        let ports = ports.clone();
        let ownership = Arc::clone(ownership);
        let locator = Arc::clone(locator);
        let uploads = Arc::clone(uploads);
        let receipt_counter = Arc::clone(receipt_counter);
        Arc::new(Self {
            ports,
            ownership,
            locator,
            uploads,
            receipt_counter,
            is_urgent,
            failed,
            uses,
            short_shares,
            collected,
        })
    }

    fn config(&self) -> &ArchiveSection {
        &self.ports.archive.config
    }

    /// Counts a call for a session as a use of it.
    pub fn note_use(&self, name: &SessionName) {
        let now_ms = self.ports.host.steady_ms();
        let Some(unused_ms) = self.ports.log.table().get(name).map(|session| session.unused_ms(now_ms)) else {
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

    /// Reports the uses, and lets the sessions leave that have been idle for long, or are too many.
    pub(crate) async fn release_idle(self: Arc<Self>) -> Result<()> {
        self.report_uses().await?;
        if !self.may_begin() {
            return Ok(());
        }
        let runtime = self.ports.runtime();
        let departures = Arc::clone(&self);
        let began = self.ports.runtime().now();
        let leaving = runtime.blocking(move || departures.choose_idle()).await?;
        let next_search = began + runtime.since(began) * SEARCH_PAUSES;
        self.leave(leaving).await?;
        runtime.sleep(runtime.until(next_search)).await;
        self.failed.result(&self.ports)
    }

    async fn report_uses(&self) -> Result<()> {
        let uses = std::mem::take(&mut *self.uses.lock());
        self.ports.observe(uses.into_iter().map(|name| (name, Observation::Used)).collect()).await
    }

    /// Frees NVMe if durable blocks fill too much of it.
    pub(crate) async fn keep_space(self: Arc<Self>) -> Result<()> {
        let runtime = self.ports.runtime();
        let began = self.ports.runtime().now();
        if self.free_space(None).await?.leaving.is_empty() {
            runtime.sleep(runtime.since(began) * SEARCH_PAUSES).await;
        }
        Ok(())
    }

    /// Frees NVMe for a call, and returns whether anything has left. After a refusal, it waits for uploads that would help.
    pub async fn make_space(self: &Arc<Self>, wanted: WantedSpace, deadline: Instant) -> bool {
        let runtime = self.ports.runtime();
        let before = self.ports.log.table().last_departure();
        let until = runtime.now() + MAX_WAIT.min(runtime.until(deadline) / 2);
        loop {
            // A departure must not be cancelled, and the background reports the errors.
            let departures = Arc::clone(self);
            let space = wanted.clone();
            let (done, freeing) = tokio::sync::oneshot::channel();
            self.ports.host.spawn(Box::pin(async move { drop(done.send(departures.free_space(Some(space)).await)) }));
            let Some(Ok(Ok(Choice { leaving, may_free_more }))) = runtime.timeout(runtime.until(until), freeing).await
            else {
                return false;
            };
            let can_wait = may_free_more && self.ports.archive.bucket.failure().is_none() && runtime.now() < until;
            if !leaving.is_empty() || !wanted.was_refused || !can_wait {
                return !leaving.is_empty() || self.ports.log.table().last_departure() != before;
            }
            runtime.sleep(RETRY_PAUSE).await;
        }
    }

    /// Lets these sessions leave, as far as the settings allow it and the archive has them. Returns how many have left.
    pub async fn let_leave(&self, names: Vec<SessionName>) -> Result<u64> {
        if !self.may_begin() || self.records_stay() {
            return Ok(0);
        }
        let may_leave = |name: &SessionName| {
            self.ports.stored(name).is_some_and(|session| self.is_ready(&session) && self.may_leave(name, &session))
                && !self.failed.has(&self.ports.archive, name)
        };
        let leaving = names.into_iter().filter(may_leave).take(MAX_ROUND).map(|name| (name, false)).collect();
        Ok(self.leave(leaving).await?.len() as u64)
    }

    fn records_stay(&self) -> bool {
        self.config().idle_ms == 0 && self.config().max_active_sessions == 0
    }

    fn may_begin(&self) -> bool {
        self.ownership.is_owner() && self.ports.has_idle_commands()
    }

    /// Returns the sessions that have left, or whose blocks have.
    async fn free_space(self: &Arc<Self>, wanted: Option<WantedSpace>) -> Result<Choice> {
        let is_short = !self.shortage(wanted.as_ref()).is_empty();
        if wanted.is_none() || is_short {
            self.is_urgent.store(is_short, Ordering::Relaxed);
        }
        if is_short && wanted.is_some() {
            self.ownership.wait(self.ports.runtime().now() + MAX_WAIT).await?;
        }
        if !is_short || !self.may_begin() {
            return Ok(Choice::default());
        }
        let mut collected = self.collected.lock().await;
        // Other nodes may have let enough blocks leave.
        self.collect_garbage(&mut collected).await?;
        let shortage = self.shortage(wanted.as_ref());
        let keep = wanted.as_ref().map(|wanted| wanted.name.clone());
        if shortage.is_empty() {
            return Ok(Choice::default());
        }
        let departures = Arc::clone(self);
        let choice =
            self.ports.runtime().blocking(move || departures.choose_for_space(shortage, keep.as_ref())).await?;
        let left = self.leave(choice.leaving).await?;
        self.collect_garbage(&mut collected).await?;
        Ok(Choice { leaving: left.into_iter().map(|name| (name, true)).collect(), ..choice })
    }

    async fn collect_garbage(&self, collected: &mut u64) -> Result<()> {
        let last = self.ports.log.table().last_departure();
        if last != *collected {
            self.ports.blocks.collect_garbage().await?;
            *collected = last;
        }
        Ok(())
    }

    fn shortage(&self, wanted: Option<&WantedSpace>) -> Shortage {
        let percent = u64::from(self.config().nvme_percent);
        let Some(space) = self.ports.blocks.space().filter(|_| percent > 0) else { return Shortage::new() };
        let wanted = wanted.map(|wanted| (share_of(&space, wanted.tenant), wanted));
        let mut short = self.short_shares.lock();
        let missing = |(share, used, size): (Option<TenantId>, u64, u64)| {
            let limit = size / 100 * percent;
            let goal = size / 100 * percent.saturating_sub(FREED_PERCENT);
            let is_short = used > limit || (used > goal && short.contains(&share));
            let _ = if is_short { short.insert(share) } else { short.remove(&share) };
            let bytes = match wanted {
                None => used.saturating_sub(goal) * u64::from(is_short),
                Some((of, _)) if of != share => 0,
                // Headers take space too, and the file system can be smaller than the tier.
                Some((_, wanted)) if wanted.was_refused && space.is_full => wanted.bytes + limit - goal,
                Some((_, wanted)) if wanted.was_refused || used + wanted.bytes > size / 100 * FULL_PERCENT => {
                    (used + wanted.bytes).saturating_sub(limit)
                }
                Some(_) => 0,
            };
            let most = MAX_ROUND_BYTES.max(wanted.map_or(0, |(_, wanted)| wanted.bytes));
            (bytes > 0).then_some((share, bytes.min(most)))
        };
        space.shares.iter().copied().filter_map(missing).collect()
    }

    /// Returns the sessions for which `wanted` is true and that no pin keeps, the most idle one first. Blocks the
    /// calling thread.
    fn by_idleness(
        &self,
        wanted: impl Fn(&SessionName, &Session, u64) -> bool,
    ) -> Vec<(u64, SessionName, Arc<Session>)> {
        let now_ms = self.ports.host.steady_ms();
        let mut all: Vec<_> = (self.ports.sessions())
            .filter(|(_, session)| session.pinned.is_none())
            .map(|(name, session)| (idleness(&session, now_ms), name, session))
            .filter(|(idle_ms, name, session)| {
                wanted(name, session, *idle_ms) && !self.failed.has(&self.ports.archive, name)
            })
            .collect();
        all.sort_by_key(|(idle_ms, ..)| std::cmp::Reverse(*idle_ms));
        all
    }

    fn is_ready(&self, session: &Session) -> bool {
        session.residence.is_archived && session.unused_ms(self.ports.host.steady_ms()) >= MIN_IDLE_MS
    }

    /// Chooses the sessions that must leave to end a shortage of space. Blocks the calling thread.
    fn choose_for_space(&self, mut shortage: Shortage, keep: Option<&SessionName>) -> Choice {
        let Ports { log, blocks, .. } = &self.ports;
        let mut choice = Choice::default();
        let all = self.by_idleness(|name, session, _| {
            Some(name) != keep && session.replicas.iter().any(|replica| replica.node == log.member())
        });
        let space = blocks.space().unwrap_or_default();
        let records_stay = self.records_stay();
        for only_blocks in [true, false] {
            let mut coming = Shortage::new();
            for (_, name, session) in &all {
                let share = share_of(&space, session.tenant);
                let Some(missing) = shortage.get_mut(&share).filter(|bytes| **bytes > 0) else { continue };
                let bytes = match (only_blocks, has_durable_blocks(session)) {
                    (true, true) => session.manifest.iter().map(|digest| blocks.bytes(&digest)).sum(),
                    (false, false) if !records_stay && session.tokens > 0 && self.may_leave(name, session) => {
                        session.token_blocks.iter().map(|block| blocks.bytes(&block.digest)).sum()
                    }
                    _ => continue,
                };
                if !self.is_ready(session) {
                    choice.may_free_more = true;
                    *coming.entry(share).or_default() += bytes;
                } else if choice.leaving.len() < MAX_ROUND {
                    *missing = missing.saturating_sub(bytes);
                    choice.leaving.push((name.clone(), only_blocks));
                }
            }
            // Token ids do not make way for blocks that are about to leave.
            shortage
                .iter_mut()
                .for_each(|(share, missing)| *missing = missing.saturating_sub(coming.remove(share).unwrap_or(0)));
        }
        choice
    }

    /// Returns whether the record of a session may leave. That of a private one would leave its namespace behind.
    fn may_leave(&self, name: &SessionName, session: &Session) -> bool {
        let parent = branches::session_of(name, session);
        !branches::is_emptied(name, session)
            && !session.expires_only_here(self.ports.host.steady_ms())
            && parent.is_none_or(|parent| self.ports.log.table().get(&parent).is_none())
            && self.ports.log.namespace(name.namespace).is_some_and(|namespace| !is_private(&namespace.name))
    }

    /// Chooses the sessions that have been idle for too long, or that exceed a limit of the cluster. Blocks the calling
    /// thread.
    fn choose_idle(&self) -> Vec<(SessionName, bool)> {
        let config = self.config();
        let sessions = self.ports.log.table().len();
        let blocks = self.ports.log.table().blocks();
        let totals = self.ports.archive.inventory().totals();
        let above =
            |used: u64, limit: u64| if config.max_active_sessions == 0 { 0 } else { used.saturating_sub(limit) };
        let mut sessions = above(sessions as u64, config.max_active_sessions.into());
        let mut blocks = above(blocks, MAX_MANIFESTS_BLOCKS / 100 * LIMIT_PERCENT);
        // A departure frees no memory while the whole archive is listed.
        let mut objects = match self.ports.archive.complete() {
            None => above(totals.objects - totals.prefix_objects, u64::from(config.max_objects) * LIMIT_PERCENT / 100),
            Some(_) => 0,
        };
        let is_over = |idle_ms: u64, limit_ms: u64| limit_ms != 0 && idle_ms >= limit_ms;
        let is_crowded = sessions + blocks + objects > 0;
        let loses_blocks =
            |session: &Session, idle_ms| has_durable_blocks(session) && is_over(idle_ms, config.idle_blocks_ms);
        let wanted = |_: &SessionName, session: &Session, idle_ms| {
            (is_crowded || is_over(idle_ms, config.idle_ms) || loses_blocks(session, idle_ms)) && self.is_ready(session)
        };
        let mut leaving = Vec::new();
        for (idle_ms, name, session) in self.by_idleness(wanted) {
            let is_own = self.ports.is_in_charge_of(&session);
            let place = (objects > 0).then(|| self.ports.place(&name).ok()).flatten();
            let known_objects =
                place.map_or(0, |place| self.ports.archive.inventory().within(Some(place.folder)).count() as u64);
            let is_due = sessions + blocks + known_objects > 0 || is_over(idle_ms, config.idle_ms);
            if is_due && self.may_leave(&name, &session) {
                // The other nodes come to the same choice for the sessions in their charge.
                sessions = sessions.saturating_sub(1);
                blocks = blocks.saturating_sub(session.blocks());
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
        let ports = &self.ports;
        let mut all = Vec::new();
        let check = |(name, only_blocks): (SessionName, bool)| async move {
            let place = ports.place(&name).ok()?;
            let session = ports.stored(&name).filter(|session| self.is_ready(session))?;
            let last_copy = DepartureCheck {
                ports,
                locator: &self.locator,
                uploads: &self.uploads,
                place: &place,
                session: &session,
            };
            Some((last_copy.check(only_blocks).await, name, session))
        };
        for batch in sessions.chunks(MAX_BATCH) {
            let began = ports.runtime().now();
            let mut ready = Vec::new();
            self.report_uses().await?;
            let mut checks = stream::iter(batch.to_vec()).map(check).buffer_unordered(MAX_CHECKS).boxed();
            while let Some(checked) = checks.next().await {
                let Some((checked, name, session)) = checked else { continue };
                self.failed.note(ports, name, &session, checked.map(|departure| ready.extend(departure)))?;
            }
            if ready.is_empty() {
                continue;
            }
            self.ownership.check().await?;
            ports.archive.idle_mark.write().await?;
            // Another round may have let a session leave meanwhile. If it has returned since, its receipt would count twice.
            ready.retain(|Departure { leaving, .. }| {
                let returned_ms = ports.stored(&leaving.name).map(|now| now.residence.returned_ms);
                returned_ms == Some(leaving.properties.residence.returned_ms)
            });
            if ready.is_empty() {
                continue;
            }
            let leave = SessionCommand::Leave(ready.iter().map(|one| one.leaving.clone()).collect());
            let SessionOutcome::Left(left) = ports.log.change(leave).await? else { continue };
            ready.retain(|one| left.contains(&one.leaving.name));
            for one in &ready {
                ports.host.notice(if one.leaving.only_blocks {
                    LifecycleEvent::BlocksLeft
                } else {
                    LifecycleEvent::Left
                });
            }
            all.extend(left);
            self.receipt_counter.add(ready.iter().filter(|one| one.is_first).count() as u64, began).await?;
            ports.archive.marks.remove(&ready.into_iter().flat_map(|one| one.old_receipts).collect::<Vec<_>>()).await?;
        }
        Ok(all)
    }
}

/// Returns the key of a tenant in a [`Shortage`].
fn share_of(space: &DurableSpace, tenant: TenantId) -> Option<TenantId> {
    space.shares.iter().find_map(|(share, ..)| share.filter(|share| *share == tenant))
}

fn has_durable_blocks(session: &Session) -> bool {
    session.durability == Durability::Durable && session.blocks() > 0
}
