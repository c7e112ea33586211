//! The last step of a restore: loads the blocks that this node has into DRAM, and finds those that it lacks.
//!
//! Lower bound for a session on NVMe: for each part one read of header and payload by DMA into its slot, and one pass for the
//! checksums. [`MAX_READS`] blocks are read at the same time, so that the device and the processors both have work.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_core::directory::Located;
use kvkeep_core::{Digest, MissReason, PartStatus, Result};
use kvkeep_proto::v1;
use kvkeep_store::dram_hold::DramHold;
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS};
use kvkeep_wire::convert;
use tokio::sync::mpsc;

use super::tier::ReadCall;
use crate::sessions::manifest::{sentence, why_missing};

/// Maximum number of blocks that are read at the same time.
const MAX_READS: usize = 32;
/// Maximum number of bytes that are read at the same time, if blocks are large.
const MAX_READ_BYTES: u64 = 128 << 20;
/// Time between two progress reports.
pub(crate) const PROGRESS_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of runs of missing blocks in a reply.
pub(crate) const MAX_RUNS: usize = 1024;

/// Sends the progress of a restore.
pub type ProgressSender = mpsc::Sender<Result<v1::RestoreProgress>>;

/// Why a load has ended early, other than for a lack of room in DRAM.
pub(crate) enum Stop {
    /// The deadline has passed, or the node is stopping.
    Late,
    /// A block turned out to be damaged or gone.
    Unreadable { index: usize, reason: MissReason },
}

/// Loads blocks from NVMe into DRAM, and counts them in `reply`.
pub(crate) struct DramLoad<'a> {
    pub blocks: &'a Arc<BlockStore>,
    pub call: ReadCall<'a>,
    pub progress: &'a ProgressSender,
    pub reply: &'a mut v1::RestoreProgress,
}

impl DramLoad<'_> {
    /// Loads as many of the first blocks as DRAM has room for.
    pub(crate) async fn run(mut self, all: &[Digest]) -> Option<Stop> {
        let store = self.blocks;
        let call = self.call;
        let digests = &all[..store.dram_evictor.evict_tail(all).await];
        let mut hold = None;
        let mut best = 0;
        let mut reported = (0, 0);
        loop {
            let stop = self.read_all(digests, &mut reported).await;
            let loaded = self.count(digests).await;
            let is_full = digests.len() < all.len() || hold.is_some() && loaded <= best;
            if stop.is_some() || loaded == digests.len() || is_full {
                return stop;
            }
            // DRAM had no room for a moment, or has evicted blocks again that were loaded.
            if hold.is_some() {
                best = loaded;
                continue;
            }
            match tokio::time::timeout_at(call.deadline, DramHold::take(store, call.caller.tenant, digests)).await {
                Ok(taken) => hold = Some(taken),
                Err(_) => return Some(Stop::Late),
            }
        }
    }

    /// Reads the blocks that are not in DRAM, up to the first one that finds no room. `reported`: the blocks and bytes of the
    /// last progress report.
    async fn read_all(&self, digests: &[Digest], reported: &mut (u64, u64)) -> Option<Stop> {
        let store = self.blocks;
        let caller = self.call.caller;
        let largest =
            digests.first().map_or(1, |d| store.inventory.located(d).iter().map(|part| u64::from(part.len)).sum());
        let at_a_time = (MAX_READ_BYTES / largest.max(1)).clamp(2, MAX_READS as u64) as usize;
        let mut reads =
            stream::iter(0..digests.len()).map(|i| self.read_block(caller, &digests[i])).buffered(at_a_time);
        let mut report = tokio::time::interval(PROGRESS_EVERY);
        report.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut index = 0;
        let mut bytes = 0;
        loop {
            tokio::select! {
                biased;
                read = reads.next() => match read? {
                    Ok(read) => {
                        index += 1;
                        bytes += read;
                    }
                    Err((PartStatus::Throttled, _)) => return None,
                    Err((_, reason)) => return Some(Stop::Unreadable { index, reason }),
                },
                () = tokio::time::sleep_until(self.call.deadline) => return Some(Stop::Late),
                () = store.stopping().cancelled() => return Some(Stop::Late),
                _ = report.tick() => {
                    // The progress does not go back when blocks are read a second time.
                    *reported = (*reported).max((index as u64, bytes));
                    let v1::RestoreProgress { total_blocks, total_bytes, .. } = *self.reply;
                    let (blocks, bytes) = *reported;
                    let report = v1::RestoreProgress { blocks, total_blocks, bytes, total_bytes, ..Default::default() };
                    // If the client is slow, it gets a later report.
                    let _ = self.progress.try_send(Ok(report));
                }
            }
        }
    }

    /// Loads all parts of a block into DRAM, and returns their bytes. The status `Throttled` means that it is worth another try.
    async fn read_block(&self, caller: Caller, digest: &Digest) -> Result<u64, (PartStatus, MissReason)> {
        let store = self.blocks;
        let mut bytes = 0;
        for found in store.inventory.located(digest) {
            if found.slot.is_none() {
                let is_loaded = |part: &Located| part.id == found.id && part.slot.is_some();
                match store.promoter.read_up(caller, &found, None).await {
                    ReadOutcome::Ready(..) => {}
                    ReadOutcome::No(status, reason) => return Err((status, reason)),
                    ReadOutcome::Again if store.inventory.located(digest).iter().any(is_loaded) => {}
                    ReadOutcome::Again if store.inventory.has_part(&found.id) => {
                        return Err((PartStatus::Throttled, MissReason::Pending));
                    }
                    ReadOutcome::Again => return Err((PartStatus::Miss, why_missing(store, digest))),
                }
            }
            bytes += u64::from(found.len);
        }
        Ok(bytes)
    }

    /// Counts the blocks that are in DRAM now, and returns their number.
    async fn count(&mut self, digests: &[Digest]) -> usize {
        self.reply.blocks = 0;
        self.reply.bytes = 0;
        for slice in digests.chunks(SLICE_KEYS) {
            for parts in slice.iter().map(|digest| self.blocks.inventory.located(digest)) {
                if !parts.is_empty() && parts.iter().all(|part| part.slot.is_some()) {
                    self.reply.blocks += 1;
                    self.reply.bytes += parts.iter().map(|part| u64::from(part.len)).sum::<u64>();
                }
            }
            tokio::task::yield_now().await;
        }
        self.reply.blocks as usize
    }
}

/// Finds the runs of blocks that are not completely cached.
pub(crate) fn missing_runs(blocks: &BlockStore, digests: &[Digest]) -> Vec<v1::MissingRun> {
    let mut runs: Vec<v1::MissingRun> = Vec::new();
    for (n, slice) in digests.chunks(SLICE_KEYS).enumerate() {
        let cached = blocks.inventory.are_whole(slice);
        for (i, digest) in slice.iter().enumerate().filter(|(i, _)| !cached[*i]) {
            let at = (n * SLICE_KEYS + i) as u64;
            if let Some(run) = runs.last_mut().filter(|run| run.first_block + run.count == at) {
                run.count += 1;
            } else if runs.len() == MAX_RUNS {
                return runs;
            } else {
                runs.extend(missing_run(at, 1, why_missing(blocks, digest)));
            }
        }
    }
    runs
}

pub(crate) fn missing_run(first_block: u64, count: u64, reason: MissReason) -> Option<v1::MissingRun> {
    let why = sentence(reason).to_owned();
    let reason = convert::reason_to_proto(reason);
    (count > 0).then_some(v1::MissingRun { first_block, count, reason, why })
}
