//! Submits copies to the driver in as few calls as possible, because small copies spend most of their time in the
//! driver. A [`Lane`] serves one direction, and a *run* is one contiguous range to copy.
//!
//! A contiguous block is one copy, and so is one whose layers a strided copy (`cuMemcpy2DAsync`) can reach. Other blocks pass through
//! the buffer of `regroup`, and a kernel moves their layers within the GPU. Drivers for CUDA 12.8 or later take many pieces in one call
//! (`cuMemcpyBatchAsync`).

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use kvkeep_client::region::device::{CopyRun, Direction, StridedRun};
use kvkeep_core::Result;

use crate::cuda::{CudaStream, Entered, GatherKernel, GpuMemory};
use crate::regroup::{Regrouped, joined};

/// Smaller runs are several times slower per byte on a GPU.
const SMALL_RUN_BYTES: usize = 32 << 10;
/// Fewer rows join a batch, instead of costing a call of their own.
const MIN_STRIDED_ROWS: usize = 4;
/// Runs of this size are fast enough without the kernel, which competes with those of the model.
const LARGE_RUN_BYTES: usize = 256 << 10;
const BUFFER_BYTES: usize = 32 << 20;

pub(crate) struct Lane {
    pub(crate) stream: CudaStream,
    direction: Direction,
    kernel: Option<Arc<GatherKernel>>,
    /// Allocated when a layout first needs it. One is enough, because the stream runs its copies in order.
    buffer: OnceCell<Option<GpuMemory>>,
}

impl Lane {
    pub(crate) fn new(entered: &Entered, direction: Direction, kernel: Option<Arc<GatherKernel>>) -> Result<Self> {
        Ok(Self { stream: CudaStream::new(entered)?, direction, kernel, buffer: OnceCell::new() })
    }

    /// Returns the number of small runs that it could not avoid.
    ///
    /// # Safety
    /// See [`kvkeep_client::region::device::Device::copy_strided`].
    pub(crate) unsafe fn submit(&self, entered: &Entered, strided: &[StridedRun], runs: Vec<CopyRun>) -> Result<u64> {
        // SAFETY: the caller keeps the memory valid.
        let rows = unsafe { self.submit_strided(entered, strided) }?;
        let mut single = Vec::new();
        let mut rest = &rows[..];
        let mut small = 0;
        while !rest.is_empty() {
            let sums = rest.iter().scan(0, |sum, run| {
                *sum += run.bytes;
                Some(*sum)
            });
            let share;
            (share, rest) = rest.split_at(sums.take_while(|sum| *sum <= BUFFER_BYTES).count().max(1));
            // The driver refuses a copy that spans two allocations, and these can be neighbours. Copying again does no harm.
            // SAFETY: the caller keeps the memory valid, and the plan adds only the buffer, which lives as long as the stream.
            match self.regroup(entered, share).map(|plan| unsafe { self.submit_plan(entered, plan) }) {
                Some(Ok(of_plan)) => small += of_plan,
                _ => single.extend(share),
            }
        }
        single.extend(runs);
        let single = joined(single);
        // SAFETY: the caller keeps the memory valid.
        unsafe { self.submit_batches(entered, &single) }?;
        Ok(small + count_small(&single))
    }

    /// Submits runs within the GPU in any order. Returns the number of small ones that the kernel could not take.
    ///
    /// # Safety
    /// See [`kvkeep_client::region::device::Device::copy_parts`].
    pub(crate) unsafe fn submit_within(&self, entered: &Entered, runs: Vec<CopyRun>) -> Result<u64> {
        let (gathered, mut single): (Vec<_>, Vec<_>) =
            joined(runs).into_iter().partition(|run| self.is_for_kernel(run));
        // SAFETY: the caller keeps the memory valid, and the kernel can copy these runs.
        let launched = self.kernel.as_ref().map(|kernel| unsafe { kernel.copy(entered, &self.stream, &gathered) });
        if launched.transpose()? == Some(false) {
            single.extend(gathered);
        }
        // SAFETY: the caller keeps the memory valid.
        unsafe { self.submit_batches(entered, &single) }?;
        Ok(count_small(&single))
    }

    fn is_for_kernel(&self, run: &CopyRun) -> bool {
        self.kernel.is_some() && run.bytes < LARGE_RUN_BYTES && GatherKernel::can_copy(run)
    }

    /// `None`: the detour through the buffer would not pay.
    fn regroup(&self, entered: &Entered, rows: &[CopyRun]) -> Option<Regrouped> {
        let mean = rows.iter().map(|run| run.bytes).sum::<usize>() / rows.len();
        if mean >= LARGE_RUN_BYTES {
            return None;
        }
        let pays = |plan: &Regrouped| mean < SMALL_RUN_BYTES || plan.within.iter().all(|run| self.is_for_kernel(run));
        let plan = |buffer| Regrouped::plan(self.direction, rows, buffer).filter(pays);
        if self.buffer.get().is_none() {
            plan(0)?;
        }
        let allocate = || {
            let warn =
                |error: &_| tracing::warn!(%error, "the GPU has no memory for a buffer, so layers are copied singly");
            GpuMemory::new(entered, BUFFER_BYTES).inspect_err(warn).ok()
        };
        plan(self.buffer.get_or_init(allocate).as_ref()?.address())
    }

    /// # Safety
    /// As for [`Self::submit`].
    unsafe fn submit_plan(&self, entered: &Entered, plan: Regrouped) -> Result<u64> {
        // SAFETY: the caller keeps the memory valid.
        let across = || unsafe { self.submit_batches(entered, &plan.across) };
        // SAFETY: the caller guarantees that the memory of the plan's runs stays valid.
        let within = || unsafe { self.submit_within(entered, plan.within) };
        match self.direction {
            Direction::Load => across().and_then(|()| within()),
            Direction::Save => within().and_then(|small| across().map(|()| small)),
        }
    }

    /// Returns the rows that it has not submitted.
    ///
    /// # Safety
    /// As for [`Self::submit`].
    unsafe fn submit_strided(&self, entered: &Entered, strided: &[StridedRun]) -> Result<Vec<CopyRun>> {
        let mut rows = Vec::new();
        for run in strided {
            // SAFETY: the caller keeps the memory valid.
            if run.rows < MIN_STRIDED_ROWS || !unsafe { self.stream.copy_strided(entered, self.direction, run) }? {
                rows.extend(run.each_row(self.direction));
            }
        }
        Ok(joined(rows))
    }

    /// # Safety
    /// As for [`Self::submit`].
    unsafe fn submit_batches(&self, entered: &Entered, runs: &[CopyRun]) -> Result<()> {
        // SAFETY: the caller keeps the memory valid, and the runs of a batch do not overlap.
        batches(runs).iter().try_for_each(|batch| unsafe { self.stream.copy_batch(entered, batch) })
    }
}

fn count_small(runs: &[CopyRun]) -> u64 {
    runs.iter().filter(|run| run.bytes < SMALL_RUN_BYTES).count() as u64
}

/// Cuts the runs into batches in which no two of them use the same memory, because the driver copies a batch in any order. For
/// example, a get copies a block to the engine, and from there to the tier `gpu`.
fn batches(runs: &[CopyRun]) -> Vec<&[CopyRun]> {
    // The start and the end of each range that the current batch uses.
    let mut used = BTreeMap::<u64, u64>::new();
    let mut batches = Vec::new();
    let mut first = 0;
    for (n, run) in runs.iter().enumerate() {
        let ranges = [run.to, run.from].map(|start| (start, start + run.bytes as u64));
        let is_used = |(start, end): (u64, u64)| used.range(..end).next_back().is_some_and(|(_, last)| *last > start);
        if ranges.into_iter().any(is_used) {
            batches.push(&runs[first..n]);
            first = n;
            used.clear();
        }
        used.extend(ranges);
    }
    batches.push(&runs[first..]);
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_uses_the_memory_of_an_earlier_one_begins_a_new_batch() {
        let run = |to, from, bytes| CopyRun { to, from, bytes };
        let runs =
            [run(0, 100, 10), run(20, 110, 10), run(10, 120, 10), run(200, 29, 5), run(210, 0, 10), run(195, 300, 6)];
        assert_eq!(batches(&runs), [&runs[..3], &runs[3..5], &runs[5..]]);
    }

    #[test]
    fn runs_that_continue_each_other_are_one_copy() {
        let run = |to, from, bytes| CopyRun { to, from, bytes };
        let joined = joined(vec![run(0, 100, 10), run(10, 110, 5), run(15, 200, 5), run(25, 205, 5)]);
        assert_eq!(joined, [run(0, 100, 15), run(15, 200, 5), run(25, 205, 5)]);
    }
}
