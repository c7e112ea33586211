//! Loads the [`GatherKernel`] and tests it, so that a GPU on which it does not work is found before any block depends
//! on it.

use std::ptr::NonNull;

use kvkeep_client::Region;
use kvkeep_client::region::device::CopyRun;
use kvkeep_core::{Error, ErrorKind, Result};

use crate::cuda::{CudaStream, Entered, FastCall, GatherKernel, GpuMemory, HostRegistration};

const BYTES: usize = 128 << 10;
/// Destination, source and size. They form series of different lengths and directions, with more and fewer words than threads.
const RUNS: [(usize, usize, usize); 6] = [
    (0, 64_000, 10_000),
    (12_000, 74_000, 10_000),
    (24_000, 84_000, 10_000),
    (101_008, 40_000, 48),
    (100_000, 40_048, 48),
    (120_000, 50_000, 4096),
];

/// `None`: the kernel is turned off, or does not work.
///
/// # Errors
/// `Unavailable` if it has made the GPU fail.
pub(crate) fn working_kernel(entered: &Entered) -> Result<Option<GatherKernel>> {
    if !entered.fast_calls().is_on(FastCall::Kernel) {
        return Ok(None);
    }
    match tested_kernel(entered) {
        Ok(kernel) => Ok(Some(kernel)),
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            Err(error.with("restart_with", "KVKEEP_CUDA_AVOID=kernel"))
        }
        Err(error) => {
            tracing::warn!(%error, "the trial of kernel copies has failed, so plain copies replace them");
            Ok(None)
        }
    }
}

pub(crate) fn tested_kernel(entered: &Entered) -> Result<GatherKernel> {
    GatherKernel::load(entered).and_then(|kernel| compare(entered, &kernel).map(|()| kernel))
}

/// Compares the whole memory, because the kernel must also leave the bytes between its runs alone.
fn compare(entered: &Entered, kernel: &GatherKernel) -> Result<()> {
    let failed = |message| Error::new(ErrorKind::Io, message);
    let host = Region::new(BYTES).map_err(|error| failed("the trial has no memory").with("cause", error))?;
    let mut expected = vec![0_u8; BYTES];
    rand::fill(&mut expected[..]);
    host.write(0, &expected);
    let base = NonNull::new(host.as_ptr()).ok_or_else(|| failed("the trial has no memory"))?;
    // The kernel is also of use with a driver that registers nothing.
    let _registration = HostRegistration::new(entered, base, BYTES).ok();
    let memory = GpuMemory::new(entered, BYTES)?;
    let stream = CudaStream::new(entered)?;
    let here = base.addr().get() as u64;
    let there = memory.address();
    let runs = RUNS.map(|(to, from, bytes)| CopyRun { to: there + to as u64, from: there + from as u64, bytes });
    // SAFETY: the runs are aligned and disjoint. Nothing else uses `host` and `memory` until the stream is empty.
    let submit = || unsafe {
        stream.copy(entered, &CopyRun { to: there, from: here, bytes: BYTES })?;
        if !kernel.copy(entered, &stream, &runs)? {
            return Err(failed("the CUDA driver has refused the kernel"));
        }
        stream.copy(entered, &CopyRun { to: here, from: there, bytes: BYTES })
    };
    submit().and(stream.synchronize(entered))?;
    for (to, from, bytes) in RUNS {
        expected.copy_within(from..from + bytes, to);
    }
    let mut returned = vec![0; BYTES];
    host.read(0, &mut returned);
    (returned == expected).then_some(()).ok_or_else(|| failed("the kernel has returned wrong bytes"))
}
