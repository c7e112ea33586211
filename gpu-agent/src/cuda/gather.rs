//! A kernel that copies many small runs within the GPU, where the driver would spend microseconds on each of them.
//!
//! The table of runs is the kernel's parameter, which the driver reads during the launch, so it needs no memory of its own. One entry
//! describes runs at equal distances, such as the layers of a block, even if they lie in different allocations.

use std::ffi::{c_uint, c_void};
use std::ptr::null_mut;
use std::sync::Arc;

use kvkeep_client::region::device::CopyRun;
use kvkeep_core::Result;

use super::{Counted, CudaStream, Entered, FastCall, PrimaryContext, check, driver as sys};

const SOURCE: &str = concat!(include_str!("gather.ptx"), "\0");
/// The parameters of a kernel can take 4 KiB.
const TABLE_ENTRIES: usize = 85;
/// The largest second dimension of a grid.
const MAX_ROWS: u64 = 65_535;
const THREADS: c_uint = 256;
/// Each thread moves aligned words of this size.
const WORD_BYTES: u64 = 16;

/// Runs of one size at equal distances. A step that goes backwards wraps around.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
struct RunSeries {
    to: u64,
    from: u64,
    bytes: u64,
    rows: u64,
    to_step: u64,
    from_step: u64,
}

impl RunSeries {
    fn row(&self, row: u64) -> CopyRun {
        CopyRun {
            to: self.to.wrapping_add(row.wrapping_mul(self.to_step)),
            from: self.from.wrapping_add(row.wrapping_mul(self.from_step)),
            bytes: self.bytes as usize,
        }
    }

    /// Adds the run if it continues the series.
    fn absorb(&mut self, run: CopyRun) -> bool {
        if self.rows == 1 {
            self.to_step = run.to.wrapping_sub(self.to);
            self.from_step = run.from.wrapping_sub(self.from);
        }
        let continues = self.rows < MAX_ROWS && self.row(self.rows) == run;
        self.rows += u64::from(continues);
        continues
    }
}

fn series_of(runs: &[CopyRun]) -> Vec<RunSeries> {
    // Layers of different sizes can alternate.
    let mut runs = runs.to_vec();
    runs.sort_by_key(|run| run.bytes);
    let mut series: Vec<RunSeries> = Vec::new();
    for run in runs {
        if !series.last_mut().is_some_and(|last| last.absorb(run)) {
            series.push(RunSeries {
                to: run.to,
                from: run.from,
                bytes: run.bytes as u64,
                rows: 1,
                ..RunSeries::default()
            });
        }
    }
    series
}

/// The kernel of `gather.ptx`, compiled for one GPU.
#[derive(Debug)]
pub(crate) struct GatherKernel {
    module: *mut c_void,
    function: *mut c_void,
    context: Arc<PrimaryContext>,
    _counted: Counted,
}

// SAFETY: the driver allows the use of a module on several threads.
unsafe impl Send for GatherKernel {}
// SAFETY: the driver allows several threads to use a module at the same time.
unsafe impl Sync for GatherKernel {}

impl GatherKernel {
    /// This can wait for all work on the GPU, so it belongs to the start of an engine.
    pub(crate) fn load(entered: &Entered) -> Result<Self> {
        let mut module = null_mut();
        // SAFETY: see the parent module. The source ends with 0.
        check("cuModuleLoadData", unsafe { sys::cuModuleLoadData(&mut module, SOURCE.as_ptr().cast()) })?;
        let mut kernel =
            Self { module, function: null_mut(), context: Arc::clone(&entered.context), _counted: Counted::new() };
        // SAFETY: see the parent module.
        let code = unsafe { sys::cuModuleGetFunction(&mut kernel.function, module, c"kvkeep_gather".as_ptr()) };
        check("cuModuleGetFunction", code).map(|()| kernel)
    }

    pub(crate) fn can_copy(run: &CopyRun) -> bool {
        (run.to | run.from | run.bytes as u64).is_multiple_of(WORD_BYTES)
    }

    /// Submits runs that can be copied in any order. `false`: the driver has refused, so the caller must copy all of them in another way.
    ///
    /// # Safety
    /// As for [`CudaStream::copy_batch`]. Each run lies within the GPU, and passes [`Self::can_copy`].
    pub(crate) unsafe fn copy(&self, entered: &Entered, stream: &CudaStream, runs: &[CopyRun]) -> Result<bool> {
        let stream = stream.handle().0 as sys::CUstream;
        for series in series_of(runs).chunks(TABLE_ENTRIES) {
            let mut table = [RunSeries::default(); TABLE_ENTRIES];
            table[..series.len()].copy_from_slice(series);
            let mut parameter = table.as_mut_ptr().cast::<c_void>();
            let count = series.len() as c_uint;
            let rows = series.iter().map(|each| each.rows).max().unwrap_or(1) as c_uint;
            // SAFETY: the table has the size of the kernel's parameter. The caller guarantees the rest.
            let code = unsafe {
                sys::cuLaunchKernel(self.function, count, rows, 1, THREADS, 1, 1, 0, stream, &mut parameter, null_mut())
            };
            if !entered.fast_calls().is_accepted(FastCall::Kernel, check("cuLaunchKernel", code))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Drop for GatherKernel {
    fn drop(&mut self) {
        if let Ok(_entered) = self.context.enter() {
            // SAFETY: this is the only owner, and its users wait for their launches.
            let _ = unsafe { sys::cuModuleUnload(self.module) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_the_size_that_the_kernel_declares() {
        assert!(SOURCE.contains(&format!("table[{}]", size_of::<[RunSeries; TABLE_ENTRIES]>())));
    }

    #[test]
    fn a_series_ends_at_the_limit_of_a_grid() {
        let runs = Vec::from_iter((0..=MAX_ROWS).map(|n| CopyRun { to: 32 * n, from: (1 << 40) - 16 * n, bytes: 16 }));
        let series = series_of(&runs);
        assert_eq!(Vec::from_iter(series.iter().map(|each| each.rows)), [MAX_ROWS, 1]);
        assert!(series.iter().flat_map(|each| (0..each.rows).map(|row| each.row(row))).eq(runs));
    }
}
