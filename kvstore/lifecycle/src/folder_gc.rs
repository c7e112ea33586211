//! Expires archived sessions, and collects the garbage in their folders.
//!
//! Copies outlive their time to live, later uploads make objects obsolete, and crashes leave unfinished uploads behind.
//! A *visit* reads one folder, and takes the steps that [`folder_step`] decides for it.
//!
//! Searching a large archive for such folders would take too long. Instead, empty objects whose names sort by time, the
//! *reminders*, say when a folder is due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{
    ArchivedSession, DeletionMark, NameHash, ObjectDescription, ObjectName, Precaution, Receipt, Reminder, Scope,
    SessionCopy, SessionFolder, TextSpan, Urgency,
};
use kvkeep_core::Result;
use kvkeep_core::session::{SessionCommand, SessionName, SessionOutcome, SessionRevision};
use parking_lot::Mutex;

use crate::locator::Locator;
use crate::log_records::{Tombstone, TombstoneCause};
use crate::ownership::Ownership;
use crate::ports::{LifecycleEvent, Ports};
use crate::receipt_counter::ReceiptCounter;
use crate::rules::{FolderFacts, FolderStep, ended_copies, folder_step, next_due_ms};
use crate::session_builder::damaged_copy;
use crate::token_spans::{TokenReader, span_of};

/// Maximum number of steps in one visit.
const MAX_STEPS: usize = 16;
/// Maximum number of folders that one task visits at the same time.
pub(crate) const MAX_VISITS: usize = 16;
/// Maximum number of folders that wait for a visit, or for their second observation. The scan finds the others.
const MAX_WAITING: usize = 65_536;

/// A session that has just expired in the cluster.
pub(crate) type ExpiredSession = (SessionName, SessionRevision);

/// The result of a visit.
#[derive(Default)]
pub(crate) struct FolderVisit {
    /// The objects that were deleted, or that a tombstone deletes.
    pub deleted: Vec<ObjectName>,
    /// The folder has got a tombstone.
    pub is_erased: bool,
    /// Why its idle session cannot return.
    pub lost: Option<kvkeep_core::Error>,
    due_ms: Option<u64>,
}

/// Visits folders, and deletes what has expired or is no longer needed in them.
pub struct FolderGc {
    ports: Ports,
    ownership: Arc<Ownership>,
    locator: Arc<Locator>,
    receipt_counter: Arc<ReceiptCounter>,
    waiting: Mutex<BTreeMap<Scope, Option<ExpiredSession>>>,
    /// The newest object of each upload that seems abandoned, and since when.
    abandoned: Mutex<BTreeMap<Scope, (ObjectName, Instant)>>,
}

impl FolderGc {
    pub(crate) fn new(
        ports: &Ports,
        ownership: &Arc<Ownership>,
        locator: &Arc<Locator>,
        receipt_counter: &Arc<ReceiptCounter>,
    ) -> Arc<Self> {
        let ownership = Arc::clone(ownership);
        let locator = Arc::clone(locator);
        let receipt_counter = Arc::clone(receipt_counter);
        Arc::new(Self {
            ports: ports.clone(),
            ownership,
            locator,
            receipt_counter,
            waiting: Mutex::default(),
            abandoned: Mutex::default(),
        })
    }

    /// Returns the facts that do not depend on a listing. Take them before it, since it can lack all later objects.
    fn times(&self, folder: Scope) -> FolderFacts {
        let config = self.ports.config();
        let namespace = self.ports.namespace_of(folder);
        FolderFacts {
            now_ms: self.ownership.passed_ms(),
            storage_ms: self.ownership.storage_ms().unwrap_or(0),
            grace_ms: config.grace_ms(),
            may_delete_by_age: self.ownership.may_delete_by_age(),
            keep_blocks_ms: if namespace.is_some() { config.keep_blocks_ms } else { 0 },
            dropped_ms: namespace.map_or(0, |namespace| self.ports.current_blocks(&namespace).dropped_ms),
            ..FolderFacts::default()
        }
    }

    /// Returns the time before which all nodes have seen the objects.
    pub(crate) fn young_ms(&self) -> u64 {
        self.ownership.passed_ms().saturating_sub(self.ports.config().grace_ms())
    }

    /// Returns the name of the session of a folder, if an object shows it and the cluster has its namespace.
    pub(crate) fn name_in(&self, folder: &SessionFolder) -> Option<SessionName> {
        let state = folder.objects.copy_ids(None).into_iter().find_map(|id| folder.objects.last_state(id))?;
        Some(SessionName {
            namespace: self.ports.archive.namespace_id(folder.scope().namespace)?,
            id: state.id.clone(),
        })
    }

    pub(crate) fn in_use(&self, folder: &SessionFolder, name: Option<&SessionName>) -> Option<u64> {
        let table = self.ports.log.table();
        name.and_then(|name| Some(table.get(name)?.uid))
            .or_else(|| folder.uids().into_iter().find(|uid| table.has_uid(*uid)))
    }

    fn facts(&self, folder: &SessionFolder) -> FolderFacts {
        FolderFacts { in_use: self.in_use(folder, self.name_in(folder).as_ref()), ..self.times(folder.scope()) }
    }

    /// Returns the step that a visit would probably take.
    pub(crate) fn likely_step(&self, folder: &SessionFolder) -> FolderStep {
        folder_step(folder, &self.facts(folder))
    }

    /// Returns the objects of a folder that nobody has needed for some time, as far as the inventory knows.
    pub fn unneeded(&self, folder: Scope, for_ms: u64) -> Vec<ObjectName> {
        let archive = &self.ports.archive;
        let young_ms = self.ownership.passed_ms().saturating_sub(for_ms);
        if folder.session == Some(NameHash::PREFIXES) {
            let mut names = archive
                .inventory()
                .surplus_prefixes(young_ms.saturating_sub(archive.config.prefix_ttl_ms), archive.config.prefix_bytes.0);
            names.extend(archive.dropped_prefixes(young_ms));
            return std::collections::BTreeSet::from_iter(names)
                .into_iter()
                .filter(|name| folder.contains(name.copy))
                .collect();
        }
        let folder = archive.glance(folder, &[]);
        let facts = FolderFacts { grace_ms: for_ms, ..self.facts(&folder) };
        let ended = ended_copies(&folder, &facts);
        let of_copy = |id| match ended.contains(&id) {
            true => folder.objects.newest_first(id).map(|(name, _)| *name).collect(),
            false => folder.objects.orphans(id, young_ms, facts.in_use == Some(id.uid)),
        };
        folder.objects.copy_ids(None).into_iter().flat_map(of_copy).collect()
    }

    /// Takes all steps that are due for a folder. A cluster that does not own the archive only finds out whether it is lost.
    pub(crate) async fn visit(
        &self,
        scope: Scope,
        expired: Option<&ExpiredSession>,
        urgency: Urgency,
    ) -> Result<FolderVisit> {
        let ports = &self.ports;
        let Ports { archive, log, .. } = &self.ports;
        let mut visit = FolderVisit::default();
        let mut seems_lost = false;
        for _ in 0..MAX_STEPS {
            let since = log.table().last_departure();
            let times = self.times(scope);
            let was_owner = self.ownership.is_owner();
            let folder = self.locator.look(scope, None, urgency).await?;
            log.barrier().await?;
            if archive.namespace_id(scope.namespace).is_none() {
                log.namespace_barrier().await?;
                ports.follow_namespaces();
            }
            let name = expired.map(|(name, _)| name.clone()).or_else(|| self.name_in(&folder));
            let facts = FolderFacts {
                in_use: self.in_use(&folder, name.as_ref()),
                expired: expired.map(|(_, revision)| *revision),
                ..times
            };
            if ports.has_tombstone(scope) {
                return Ok(FolderVisit { is_erased: true, due_ms: None, ..visit });
            }
            // A session that has left since the listing can have a newer state that continues these objects.
            if name.as_ref().is_some_and(|name| log.table().has_departed(name, since)) {
                continue;
            }
            let step = folder_step(&folder, &facts);
            visit.due_ms = next_due_ms(&folder.objects, ports.config()).filter(|_| facts.in_use.is_none());
            let is_confirmed = self.is_confirmed(scope, &step);
            let step = if (was_owner && is_confirmed) || matches!(step, FolderStep::Lost(_)) {
                step
            } else {
                FolderStep::Rest
            };
            if !matches!(step, FolderStep::Lost(_) | FolderStep::Rest) {
                self.ownership.check().await?;
            }
            match step {
                // The objects and the receipts were not listed at the same moment.
                FolderStep::Lost(_) if !std::mem::replace(&mut seems_lost, true) => {}
                FolderStep::Lost(why) => {
                    let why = name.into_iter().fold(why, |why, name| why.with("session", name.id));
                    return self.receipt_counter.set_lost(scope, true).await.map(|()| FolderVisit {
                        lost: Some(why),
                        due_ms: None,
                        ..visit
                    });
                }
                // A folder that has lost its receipt as well stays lost.
                FolderStep::Rest if facts.in_use.is_some() || folder.uids().is_empty() => break,
                FolderStep::Rest => return self.receipt_counter.set_lost(scope, false).await.map(|()| visit),
                FolderStep::Clear => {
                    let receipts = folder.receipts.iter().filter(|receipt| folder.deleted.contains(&receipt.copy.uid));
                    self.receipt_counter.remove(&receipts.copied().collect::<Vec<_>>()).await?;
                    archive.delete(&folder.leftovers).await?;
                    visit.deleted.extend(folder.leftovers);
                }
                FolderStep::Erase if self.erase_idle(scope, name, since, &TombstoneCause::Ended).await? => {
                    visit.deleted.extend(folder.objects.within(None).map(|(name, _)| *name));
                }
                FolderStep::Erase => {}
                FolderStep::End(id) => archive.marks.add(DeletionMark(id)).await?,
                FolderStep::Receipt(last) => {
                    self.remind(scope, visit.due_ms).await?;
                    archive.marks.add(Receipt::of(last)).await?;
                    let mut needless = folder.receipts_replaced_by(&last);
                    // A deletion that has begun meanwhile would leave it without its objects, which looks like a loss.
                    needless.extend(ports.has_tombstone(scope).then(|| Receipt::of(last)));
                    archive.marks.remove(&needless).await?;
                }
                FolderStep::DeleteOrphans(names) | FolderStep::DeleteAbandoned(names) => {
                    archive.delete(&names).await?;
                    visit.deleted.extend(names);
                }
                FolderStep::DropBlocks(copy, written_ms) => {
                    Box::pin(self.drop_blocks(&copy, written_ms, since)).await?
                }
            }
        }
        Ok(visit)
    }

    /// Returns `false` for the deletion of an abandoned upload that no visit has decided a grace time ago.
    fn is_confirmed(&self, folder: Scope, step: &FolderStep) -> bool {
        let mut abandoned = self.abandoned.lock();
        let runtime = self.ports.runtime();
        let before = abandoned.remove(&folder);
        let FolderStep::DeleteAbandoned(names) = step else { return true };
        let since = before.filter(|(name, _)| *name == names[0]).map_or(runtime.now(), |(_, since)| since);
        if abandoned.len() < MAX_WAITING {
            abandoned.insert(folder, (names[0], since));
        }
        runtime.since(since) >= self.ports.config().grace() || runtime.omits(Precaution::SecondObservation)
    }

    /// Writes a tombstone for a folder, unless the cluster has its session, or that has moved after `since`. Returns whether it did.
    pub(crate) async fn erase_idle(
        &self,
        folder: Scope,
        name: Option<SessionName>,
        since: u64,
        cause: &TombstoneCause,
    ) -> Result<bool> {
        let Some(name) = name.filter(|_| self.ports.has_idle_commands()) else {
            return self.ports.add_tombstone(folder, cause).await.map(|()| true);
        };
        let tombstone = Box::new(Tombstone::command(folder, cause, self.ports.new_uid()));
        let is_erased =
            self.ports.log.change(SessionCommand::Erase { name, since, only_if_idle: true, tombstone }).await?
                != SessionOutcome::Moved;
        if is_erased {
            self.ports.archive.add_deleted(folder);
        }
        Ok(is_erased)
    }

    /// Writes the token ids of a copy again, so that its former objects become orphans.
    async fn drop_blocks(&self, copy: &SessionCopy, written_ms: Option<u64>, since: u64) -> Result<()> {
        let ports = &self.ports;
        let id = copy.last.name.copy;
        let Some((namespace, name)) = ports.namespace_of(id.scope()).zip(ports.name_of(copy)) else { return Ok(()) };
        let first = ObjectDescription {
            first_block: 0,
            previous: None,
            usable_blocks: 0,
            session: None,
            text: None,
            ..copy.last.description.clone()
        };
        let mut upload = ports.archive.upload(id, namespace.handle(), first, None).await?;
        written_ms.inspect(|ms| upload.backdate(*ms));
        let mut text = TokenReader::new(&ports.archive, copy);
        let mut previous = None;
        loop {
            let tokens = text.next().await?;
            let span = TextSpan { previous, ..span_of(&tokens) };
            if text.has_ended() && span.end < copy.session.tokens {
                return Err(damaged_copy(&name.id, 0));
            } else if text.has_ended() {
                upload.end(ArchivedSession { omits_blocks: false, ..copy.session.clone() });
            }
            upload.add_tokens(span, tokens).await?;
            // The order matters: the upload of a session that returns after the check has a later time.
            let now_ms = ports.host.steady_ms();
            ports.log.barrier().await?;
            if ports.has_tombstone(id.scope()) || ports.log.table().has_departed(&name, since) {
                return Ok(());
            }
            previous = Some(upload.write_object(now_ms).await?.to_string());
            if text.has_ended() {
                ports.host.notice(LifecycleEvent::BlocksDropped);
                return Ok(());
            }
        }
    }

    async fn remind(&self, folder: Scope, due_ms: Option<u64>) -> Result<()> {
        let Some(due_ms) = due_ms else { return Ok(()) };
        // What is overdue waits for its second observation.
        let due_ms = due_ms.max(self.ownership.passed_ms() + self.ports.config().grace_ms() / 2);
        self.ports.archive.marks.add(Reminder { due_ms, folder }).await
    }

    /// Visits the folders whose reminders are due, if this node is the leader.
    pub(crate) async fn follow_reminders(&self) -> Result<()> {
        let marks = &self.ports.archive.marks;
        let mut after = None;
        let mut result = Ok(());
        while self.ports.log.leads() && self.ownership.is_owner() {
            let mut due = marks.reminders(after).await?;
            let listed = due.len();
            let now_ms = self.ownership.passed_ms();
            due.retain(|reminder| reminder.due_ms <= now_ms);
            after = due.last().copied().filter(|_| due.len() == listed);
            due.retain(|reminder| reminder.folder.session != Some(NameHash::PREFIXES));
            let follow = |reminder: Reminder| async move {
                let visit = self.visit(reminder.folder, None, Urgency::Background).await?;
                self.remind(reminder.folder, visit.due_ms).await.map(|()| reminder)
            };
            let followed: Vec<_> =
                stream::iter(due).map(follow).buffer_unordered(background_visits(&self.ports)).boxed().collect().await;
            marks.remove(&followed.iter().flatten().collect::<Vec<_>>()).await?;
            // One bad folder must not hold up the others.
            result = result.and(followed.into_iter().try_for_each(|followed| followed.map(drop)));
            if after.is_none() {
                break;
            }
        }
        result
    }

    /// Queues a visit.
    pub(crate) fn visit_soon(&self, folder: Scope, expired: Option<ExpiredSession>) {
        let mut waiting = self.waiting.lock();
        if waiting.len() < MAX_WAITING {
            let entry = waiting.entry(folder).or_default();
            *entry = expired.or(entry.take());
        }
    }

    /// Returns the number of expired sessions whose copy waits for its deletion.
    pub(crate) fn waiting_expiries(&self) -> u64 {
        self.waiting.lock().values().flatten().count() as u64
    }

    /// Makes the queued visits.
    pub(crate) async fn visit_waiting(&self) -> Result<()> {
        let waiting = if self.ownership.is_owner() { self.waiting.lock().clone() } else { BTreeMap::new() };
        let visit = |(folder, expired): (Scope, Option<ExpiredSession>)| async move {
            let visit = self.visit(folder, expired.as_ref(), Urgency::Background).await?;
            self.remind(folder, visit.due_ms).await?;
            self.waiting.lock().extract_if(folder..=folder, |_, now| *now == expired).for_each(drop);
            Ok(())
        };
        all_of(stream::iter(waiting).map(visit).buffer_unordered(MAX_VISITS).boxed()).await
    }
}

/// Returns how many folders a long task handles at the same time, so that other requests wait only briefly for `archive.requests_per_s`.
pub(crate) fn background_visits(ports: &Ports) -> usize {
    (ports.config().requests_per_s as usize / 10).clamp(1, MAX_VISITS)
}

/// Returns the first error after all results have come, so that one bad folder does not keep the others.
pub(crate) async fn all_of(results: stream::BoxStream<'_, Result<()>>) -> Result<()> {
    results.fold(Ok(()), |all, result| std::future::ready(all.and(result))).await
}
