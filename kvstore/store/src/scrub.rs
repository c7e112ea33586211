//! Scrubs: stored copies are compared with their checksums, slowly in the background, or once if an operator asks for it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, MissReason, Result, SlotRef, Tier};
use kvkeep_rate::RateBudget;
use kvkeep_tiers::dram::Slots;
use kvkeep_tiers::nvme::{ScrubFault, ScrubReport};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::config::StoreConfig;
use super::storage::Storage;
use super::tasks::Tasks;

/// Slots that a scrub checks between two pauses.
const SCRUB_BLOCKS: usize = 16;
/// Limits the steps of a background scrub, because those with small parts cost more than their bytes.
const MAX_STEPS_PER_S: u64 = 50;
/// Limits the bytes of a step on NVMe, which reads at full speed and would otherwise delay gets for as long as 16 large parts take.
const MIN_STEPS_PER_S: u64 = 8;
/// Nice value of the scrub thread, so that requests come first.
const SCRUB_NICE: i32 = 19;
/// Copies on NVMe that a requested scrub checks at a time.
const SCRUB_BLOCKS_ON_DEMAND: usize = 64;
/// A requested scrub can end between two calls, so its result is kept this long for the next one.
const RESULT_KEPT: Duration = Duration::from_secs(30);

/// The result of one scrub of a tier, so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scrubbed {
    /// Parts that were compared with their checksums.
    pub checked_parts: u64,
    /// Their bytes.
    pub checked_bytes: u64,
    /// Parts with wrong bytes. They are quarantined.
    pub bad_parts: u64,
    /// Whether the whole tier was checked.
    pub is_done: bool,
}

/// The state of a requested scrub.
#[derive(Clone, Debug)]
enum ScrubState {
    Running(Scrubbed),
    Ended { result: Result<Scrubbed>, at: Instant },
}

/// A scrubber, the slots to check, and the sender that returns their number of bytes.
type ScrubJob = (Arc<Scrubber>, Vec<SlotRef>, oneshot::Sender<u64>);

fn scrub_thread() -> std::sync::mpsc::Sender<ScrubJob> {
    let (jobs, queue) = std::sync::mpsc::channel::<ScrubJob>();
    let check = move || {
        // If the kernel refuses this, the scrub runs at normal priority.
        let _ = rustix::process::nice(SCRUB_NICE);
        for (scrubber, slots, done) in queue {
            // Sending fails only if the node is stopping.
            let _ = done.send(scrubber.scrub_slots(&slots));
        }
    };
    if let Err(error) = std::thread::Builder::new().name("kvkeep-scrub".into()).spawn(check) {
        tracing::error!(%error, "the scrub thread for DRAM could not be started");
    }
    jobs
}

/// The next slots to scrub. A node has millions of slots, so they are not listed at once.
fn next_slots(slots: &mut Slots) -> Option<Vec<SlotRef>> {
    let next: Vec<_> = slots.take(SCRUB_BLOCKS).collect();
    (!next.is_empty()).then_some(next)
}

/// Verifies the copies in both tiers, and quarantines damaged ones.
pub struct Scrubber {
    storage: Arc<Storage>,
    tasks: Tasks,
    dram_bytes_per_s: u64,
    nvme_bytes_per_s: u64,
    /// The state of the scrub that was requested for each tier, until a call has returned its result.
    requested: Mutex<BTreeMap<Tier, watch::Receiver<ScrubState>>>,
    /// The thread that compares slots with their checksums. It starts with the first scrub, and ends when its last sender is
    /// dropped.
    thread: OnceLock<std::sync::mpsc::Sender<ScrubJob>>,
}

impl Scrubber {
    pub(super) fn new(storage: &Arc<Storage>, tasks: &Tasks, config: &StoreConfig) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            tasks: tasks.clone(),
            dram_bytes_per_s: config.dram.scrub_bytes_per_s.0,
            nvme_bytes_per_s: config.nvme.scrub_bytes_per_s.0.saturating_mul(config.nvme.drives().into()),
            requested: Mutex::default(),
            thread: OnceLock::new(),
        })
    }

    /// Starts the slow scrubs of both tiers.
    pub(super) fn start(self: &Arc<Self>) {
        self.tasks.spawn(Arc::clone(self).scrub_dram());
        self.tasks.spawn(Arc::clone(self).scrub_nvme());
    }

    /// Starts to scrub a tier once from start to end, unless an earlier call has done this. Returns the result, or the progress
    /// after `wait`. The scrub continues even if the caller does not wait.
    ///
    /// # Errors
    /// `InvalidArgument` for a tier that this node does not have; `Io` if the index or a part cannot be read; `Unavailable` if the node
    /// stops.
    pub async fn scrub(self: &Arc<Self>, tier: Tier, wait: Duration) -> Result<Scrubbed> {
        if tier != Tier::Dram && (tier != Tier::Nvme || self.storage.nvme.is_none()) {
            return Err(Error::new(ErrorKind::InvalidArgument, "this node has no such tier").with("tier", tier));
        }
        let mut state = self.requested_scrub(tier);
        let end = state.wait_for(|state| matches!(state, ScrubState::Ended { .. }));
        // The channel is closed if the task has stopped without a result.
        let was_interrupted = matches!(tokio::time::timeout(wait, end).await, Ok(Err(_)));
        let result = match state.borrow().clone() {
            ScrubState::Running(so_far) if !was_interrupted => return Ok(so_far),
            ScrubState::Running(_) => Err(Error::new(ErrorKind::Unavailable, "the scrub was interrupted: repeat it")),
            ScrubState::Ended { result, .. } => result,
        };
        self.requested.lock().retain(|_, other| !other.same_channel(&state));
        result
    }

    /// Returns the state of the requested scrub of a tier. If there is none, this starts it.
    fn requested_scrub(self: &Arc<Self>, tier: Tier) -> watch::Receiver<ScrubState> {
        let mut scrubs = self.requested.lock();
        scrubs
            .retain(|_, state| !matches!(*state.borrow(), ScrubState::Ended { at, .. } if at.elapsed() > RESULT_KEPT));
        let start = || {
            let (scrubber, (sender, state)) =
                (Arc::clone(self), watch::channel(ScrubState::Running(Scrubbed::default())));
            self.tasks.spawn(async move {
                let scrubbing =
                    scrubber.scrub_once(tier, |so_far| _ = sender.send_replace(ScrubState::Running(so_far)));
                if let Some(result) = scrubber.tasks.stopping().run_until_cancelled(scrubbing).await {
                    sender.send_replace(ScrubState::Ended { result, at: Instant::now() });
                }
            });
            state
        };
        scrubs.entry(tier).or_insert_with(start).clone()
    }

    async fn scrub_once(self: &Arc<Self>, tier: Tier, on_progress: impl Fn(Scrubbed)) -> Result<Scrubbed> {
        let mut scrubbed = Scrubbed::default();
        if let (Tier::Nvme, Some(nvme)) = (tier, &self.storage.nvme) {
            let (mut cursor, mut unreadable) = (None, 0);
            loop {
                let report = nvme.scrub(cursor, SCRUB_BLOCKS_ON_DEMAND).await?;
                unreadable += report.faults.iter().filter(|(_, fault)| *fault == ScrubFault::Io).count();
                scrubbed.bad_parts += self.take_scrub(&report);
                scrubbed.checked_parts += report.checked;
                scrubbed.checked_bytes += report.bytes;
                on_progress(scrubbed);
                cursor = report.next;
                if cursor.is_none() {
                    break;
                }
            }
            if unreadable > 0 {
                let message = "the disk failed to read parts, so they were not verified: check it (kernel log, SMART)";
                let error = Error::new(ErrorKind::Io, message).with("unreadable_parts", unreadable);
                return Err(error.with("corrupt_parts", scrubbed.bad_parts).with("parts", scrubbed.checked_parts));
            }
        } else {
            let before = self.storage.counters.corrupt_copies.get();
            let mut slots = self.storage.arena.slots();
            while let Some(slice) = next_slots(&mut slots) {
                scrubbed.checked_parts += slice.len() as u64;
                scrubbed.checked_bytes += self.scrub_aside(slice).await;
                scrubbed.bad_parts = self.storage.counters.corrupt_copies.get() - before;
                on_progress(scrubbed);
            }
        }
        Ok(Scrubbed { is_done: true, ..scrubbed })
    }

    /// Verifies DRAM copies slowly, until the node stops.
    async fn scrub_dram(self: Arc<Self>) {
        let rate = self.dram_bytes_per_s;
        if rate == 0 {
            return;
        }
        let budget = RateBudget::new(rate);
        while self.tasks.pace(&budget, rate).await {
            let mut slots = self.storage.arena.slots();
            while let Some(slice) = next_slots(&mut slots) {
                let bytes = self.scrub_aside(slice).await;
                if !self.tasks.pace(&budget, bytes.max(rate / MAX_STEPS_PER_S)).await {
                    return;
                }
            }
        }
    }

    /// Verifies slots on a separate thread with low priority. Returns their number of bytes.
    async fn scrub_aside(self: &Arc<Self>, slots: Vec<SlotRef>) -> u64 {
        let (done, bytes) = oneshot::channel();
        // Sending fails only if the thread could not be started or has ended. Then nothing was verified.
        let _ = self.thread.get_or_init(scrub_thread).send((Arc::clone(self), slots, done));
        bytes.await.unwrap_or_default()
    }

    fn scrub_slots(&self, slots: &[SlotRef]) -> u64 {
        let mut bytes = 0;
        for slot in slots {
            // The thread gets little processor time, and the end of the node waits for it.
            if self.tasks.stopping().is_cancelled() {
                break;
            }
            let Some((meta, len)) = self.storage.arena.pin(*slot).map(|part| (part.meta(), part.len())) else {
                continue;
            };
            bytes += len as u64;
            self.storage.counters.scrubbed_copies.one();
            if self.storage.arena.verify(*slot, std::thread::yield_now) == Some(false) {
                match meta {
                    Ok(meta) => self.storage.drop_bad_copy(&meta.id, *slot),
                    Err(error) => {
                        // Even the entry of the slot is damaged. `false`: another caller has already found it.
                        if self.storage.arena.quarantine(*slot) {
                            tracing::error!(%error, "a DRAM copy and its entry are damaged and were quarantined");
                            self.storage.counters.corrupt_copies.one();
                        }
                    }
                }
            }
        }
        bytes
    }

    /// Verifies NVMe copies slowly, until the node stops.
    async fn scrub_nvme(self: Arc<Self>) {
        let rate = self.nvme_bytes_per_s;
        let Some(nvme) = self.storage.nvme.clone().filter(|_| rate != 0) else { return };
        let (budget, mut cursor) = (RateBudget::new(rate), None);
        loop {
            let bytes = match nvme.scrub_up_to(cursor, SCRUB_BLOCKS, rate / MIN_STEPS_PER_S).await {
                Ok(report) => {
                    self.take_scrub(&report);
                    cursor = report.next;
                    // After a pass over an empty or small device, pause for at least a second.
                    if cursor.is_none() { report.bytes.max(rate) } else { report.bytes }
                }
                Err(error) => {
                    tracing::warn!(%error, "scrub: the index could not be read");
                    rate.saturating_mul(60)
                }
            };
            if !self.tasks.pace(&budget, bytes.max(rate / MAX_STEPS_PER_S)).await {
                return;
            }
        }
    }

    /// Updates the directory with the result of a scrub of NVMe. Returns how many copies were damaged.
    fn take_scrub(&self, report: &ScrubReport) -> u64 {
        self.storage.counters.scrubbed_copies.add(report.checked);
        let mut bad = 0;
        for (copy, fault) in &report.faults {
            match fault {
                ScrubFault::Corrupt(why) => {
                    bad += 1;
                    self.storage.drop_bad_place(&copy.id, copy.place, *why);
                }
                ScrubFault::Stale => {
                    tracing::debug!(part = ?copy.id, "scrub: an NVMe copy does not exist any more");
                    self.storage.directory.lock().drop_place(&copy.id, copy.place, MissReason::Evicted);
                }
                ScrubFault::Io => {}
            }
        }
        if let Some((copy, _)) = report.faults.iter().find(|(_, fault)| *fault == ScrubFault::Io) {
            tracing::error!(part = ?copy.id, "an NVMe read failed during a scrub");
        }
        bad
    }
}
