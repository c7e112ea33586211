//! Finds the sessions that need background work, and queues them.
//!
//! A large upload of blocks must not delay a repair, or the token ids of other sessions. Each kind of work therefore
//! has its own queue, called a *lane*, with its own limit on concurrency. The planner asks [`crate::rules`] for the
//! next step of every session, and queues the sessions that this node is in charge of.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvkeep_archive::{ArchiveSection, CopyId, SessionCopy};
use kvkeep_core::session::{Observation, Session, SessionName};
use parking_lot::Mutex;

use crate::backoff::SessionBackoff;
use crate::damage;
use crate::departures::Departures;
use crate::folder_gc::FolderGc;
use crate::lineage::SetAside;
use crate::ports::{Ports, SessionPlace};
use crate::rules::{SessionStep, is_ahead};
use crate::uploads::Uploads;

/// Maximum number of sessions in one lane.
const MAX_QUEUED: usize = 8192;
/// A session that keeps changing is archived after this many times `archive.delay_ms`.
const MAX_DELAYS: u64 = 10;
/// Token ids go ahead in an upload of their own if blocks would hold them up for longer than this, in milliseconds.
const MAX_HOLDUP_MS: u64 = 5000;
/// Token ids go ahead of their blocks if the upload has waited this long for a turn, in milliseconds.
const MAX_LATE_MS: u64 = 30_000;

/// A kind of step. Each has its own turns, so that none waits for another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Compare,
    Repair,
    /// Uploads without blocks.
    Tokens,
    /// Uploads that leave their blocks for later.
    TokensAhead,
    Blocks,
}

impl Lane {
    /// Returns how many of its steps run at the same time.
    pub fn turns(self, config: &ArchiveSection) -> usize {
        match self {
            Self::Compare | Self::Tokens => 16,
            Self::TokensAhead => 8,
            // Restores of clients must get a turn to load blocks.
            Self::Repair => 4,
            Self::Blocks => config.max_writes as usize,
        }
    }
}

/// Numbers of sessions.
#[derive(Clone, Copy, Default)]
pub(crate) struct PlanCounts {
    /// Sessions whose state is not archived, or not yet recorded as archived in the log.
    pub pending: u64,
    /// Sessions whose copy has a later state.
    pub behind: u64,
    /// Sessions with a `replaced` copy that contains changes which they never had.
    pub diverged: u64,
    /// The longest time for which a session of this node has waited for its upload.
    pub upload_lag_ms: u64,
}

#[derive(Default)]
pub(crate) struct StepPlan {
    /// The sessions that have waited longest are first.
    pub lanes: BTreeMap<Lane, VecDeque<SessionName>>,
    pub archived: Vec<(SessionName, Observation)>,
    pub counts: PlanCounts,
}

struct DueUpload {
    name: SessionName,
    /// The time of its last upload of blocks, or of its creation.
    since_ms: u64,
    /// The time of its last upload. While it has blocks to upload, only uploads of blocks count.
    progress_ms: u64,
    /// The estimated size of its new blocks. `None`: it has none to upload.
    bytes: Option<u64>,
    /// For how long its new token ids have been due. `None`: it has none.
    tokens_late_ms: Option<u64>,
    /// An upload has left out its blocks before.
    were_blocks_omitted: bool,
    uploaded_with: Option<SessionName>,
}

/// Searches the sessions for work that is due, and queues it for the scheduler.
pub(crate) struct WorkPlanner {
    pub ports: Ports,
    pub uploads: Arc<Uploads>,
    pub departures: Arc<Departures>,
    pub folder_gc: Arc<FolderGc>,
    pub failed_repairs: SessionBackoff,
    pub failed_uploads: SessionBackoff,
    /// The result of the last search.
    pub counts: Mutex<PlanCounts>,
    /// For each session whose upload is due: its [`DueUpload::progress_ms`], and since when it has waited with that value.
    pub waiting: Mutex<BTreeMap<SessionName, (u64, u64)>>,
}

impl WorkPlanner {
    pub fn failures(&self, lane: Lane) -> &SessionBackoff {
        if lane <= Lane::Repair { &self.failed_repairs } else { &self.failed_uploads }
    }

    /// Goes through all sessions, and returns the steps that are due. Blocks the calling thread.
    pub fn search(&self) -> StepPlan {
        let ports = &self.ports;
        let archive = &self.ports.archive;
        let mut plan = StepPlan::default();
        let mut due = Vec::new();
        let is_urgent = self.departures.is_urgent.load(Ordering::Relaxed);
        let young_ms = self.folder_gc.young_ms();
        let can_report = ports.has_idle_commands();
        for (name, session) in ports.sessions() {
            let Ok(place) = ports.place(&name) else { continue };
            let (step, copy) = self.uploads.next_step(&place, &session);
            let id = place.folder.copy(session.uid);
            let is_own = ports.is_in_charge_of(&session) || copy.as_ref().is_some_and(SessionCopy::is_damaged);
            let is_behind = copy.as_ref().is_some_and(|copy| is_ahead(copy, &session))
                && ports.stored(&name) == Some(Arc::clone(&session));
            // A node need not have seen the uploads of the others.
            let is_pending = match step {
                SessionStep::Rest => false,
                // After a restart, only the report tells this state from a later one whose upload cannot be read.
                SessionStep::Report => can_report,
                SessionStep::Compare => is_own || is_behind || !session.residence.is_archived,
                _ => !session.residence.is_archived || (is_own && archive.knows(place.folder)),
            };
            plan.counts.pending += u64::from(is_pending);
            plan.counts.behind += u64::from(is_behind);
            plan.counts.diverged += self.diverged_copies(id, &session);
            match step {
                SessionStep::Compare if is_own || is_urgent => self.queue(&mut plan, Lane::Compare, name),
                _ if !is_own || archive.is_deleted(place.folder) => {}
                _ if damage::is_reported(ports, &session) => self.queue(&mut plan, Lane::Repair, name),
                SessionStep::Report => plan.archived.push((name, Observation::Archived(session.revision()))),
                _ if is_pending => due.extend(self.due_upload(&place, &session, step, copy, is_urgent)),
                _ => {}
            }
            if is_own && step != SessionStep::Compare && !archive.inventory().orphans(id, young_ms, true).is_empty() {
                self.folder_gc.visit_soon(place.folder, None);
            }
        }
        plan.counts.upload_lag_ms = self.longest_wait_ms(&due);
        self.queue_uploads(&mut plan, due);
        *self.counts.lock() = plan.counts;
        plan
    }

    /// Returns the longest wait of a due upload. A session's own times cannot tell this, because its last change hides
    /// earlier ones, and its last upload may precede a long pause.
    fn longest_wait_ms(&self, due: &[DueUpload]) -> u64 {
        let now_ms = self.ports.host.steady_ms();
        let mut waiting = self.waiting.lock();
        let former = std::mem::take(&mut *waiting);
        waiting.extend(due.iter().map(|upload| {
            let same = former.get(&upload.name).filter(|(progress_ms, _)| *progress_ms == upload.progress_ms);
            (upload.name.clone(), same.copied().unwrap_or((upload.progress_ms, now_ms)))
        }));
        waiting.values().map(|(_, since_ms)| now_ms.saturating_sub(*since_ms)).max().unwrap_or(0)
    }

    fn queue(&self, plan: &mut StepPlan, lane: Lane, name: SessionName) {
        let queue = plan.lanes.entry(lane).or_default();
        if queue.len() < MAX_QUEUED && !self.failures(lane).has(&self.ports.archive, &name) {
            queue.push_back(name);
        }
    }

    fn diverged_copies(&self, own: CopyId, session: &Session) -> u64 {
        let inventory = self.ports.archive.inventory();
        let ids = inventory.copy_ids(Some(own.scope()));
        let is_newer = |id: &&CopyId| {
            let has_diverged = || ids.iter().chain([&own]).any(|later| SetAside::Diverged.links(id.uid, later.uid));
            **id != own
                && inventory
                    .copy(**id)
                    .is_some_and(|copy| has_diverged() || copy.session.changed_ms > session.changed_ms)
        };
        ids.iter().filter(is_newer).count() as u64
    }

    fn due_upload(
        &self,
        place: &SessionPlace,
        session: &Session,
        step: SessionStep,
        copy: Option<SessionCopy>,
        is_urgent: bool,
    ) -> Option<DueUpload> {
        let now_ms = self.ports.host.steady_ms();
        let delay_ms = u64::from(self.ports.config().delay_ms);
        let uploaded_ms = copy.as_ref().map_or(session.created_ms, |copy| copy.last.name.written_ms);
        // After a restore, the time of the last change can be ahead of this cluster's clock.
        let quiet_ms = now_ms.abs_diff(session.changed_ms).checked_sub(delay_ms);
        let late_ms = quiet_ms
            .or(now_ms.abs_diff(uploaded_ms).checked_sub(MAX_DELAYS * delay_ms).map(|ms| ms.saturating_sub(delay_ms)));
        if (late_ms.is_none() && !is_urgent && step != SessionStep::UploadBlocks)
            || self.uploads.waits_for_session(place, session)
        {
            return None;
        }
        let layout = &place.namespace.layout;
        let mut links = copy.iter().flat_map(|copy| &copy.links);
        let new_tokens = session.blocks().saturating_sub(copy.as_ref().map_or(0, SessionCopy::blocks))
            * u64::from(layout.tokens_per_block);
        let has_new_tokens =
            session.tokens > 0 && copy.as_ref().is_none_or(|copy| copy.session.appends != session.appends);
        let since_ms =
            links.rfind(|link| link.blocks > 0).map_or(session.created_ms, |link| link.object.name.written_ms);
        let wants_blocks = self.uploads.wants_blocks(&place.namespace, session);
        Some(DueUpload {
            name: place.name.clone(),
            since_ms,
            progress_ms: if wants_blocks && new_tokens > 0 { since_ms } else { uploaded_ms },
            bytes: wants_blocks.then(|| (new_tokens as f64 * layout.bytes_per_token()) as u64),
            tokens_late_ms: has_new_tokens.then_some(late_ms.unwrap_or(0)),
            were_blocks_omitted: copy.is_some_and(|copy| copy.session.omits_blocks),
            uploaded_with: self.uploads.uploaded_with(place, session),
        })
    }

    fn queue_uploads(&self, plan: &mut StepPlan, mut due: Vec<DueUpload>) {
        let names: BTreeSet<_> = due.iter().map(|upload| upload.name.clone()).collect();
        due.retain(|upload| upload.uploaded_with.as_ref().is_none_or(|session| !names.contains(session)));
        due.sort_by_key(|upload| upload.since_ms);
        let config = self.ports.config();
        let mut backlog = 0;
        let mut ahead = 0;
        for upload in due {
            backlog += upload.bytes.unwrap_or(0);
            ahead += u32::from(upload.bytes.is_some());
            // The storage can be slower than the budget, which shows in the age of the uploads that have no turn.
            let is_held_up = |late_ms| {
                backlog / config.write_bytes_per_s.0.div_ceil(1000) > MAX_HOLDUP_MS
                    || (ahead > config.max_writes && late_ms > MAX_LATE_MS)
            };
            let goes_ahead = upload.tokens_late_ms.is_some_and(is_held_up);
            if goes_ahead || upload.bytes.is_none() {
                self.queue(
                    plan,
                    if upload.bytes.is_none() { Lane::Tokens } else { Lane::TokensAhead },
                    upload.name.clone(),
                );
            }
            if upload.bytes.is_some() && (!goes_ahead || upload.were_blocks_omitted) {
                self.queue(plan, Lane::Blocks, upload.name);
            }
        }
    }
}
