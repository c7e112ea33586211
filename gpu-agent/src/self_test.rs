//! Tests the driver's calls at the start, so that one that does not work is found before any block depends on it.

use std::ptr::NonNull;

use kvkeep_client::Region;
use kvkeep_client::region::device::{CopyRun, Direction, StridedRun};
use kvkeep_core::{Error, ErrorKind, Result};

use crate::cuda::{CudaEvent, CudaStream, Entered, FastCall, GpuMemory, HostRegistration};

const ROWS: usize = 8;
const ROW_BYTES: usize = 16 << 10;
const PART_BYTES: usize = ROWS * ROW_BYTES;

/// Tries the calls that order copies, for which nothing can stand in.
pub(crate) fn events(entered: &Entered) -> Result<()> {
    let stream = CudaStream::new(entered)?;
    let event = CudaEvent::new(entered)?;
    stream.handle().is_capturing()?;
    event.record(stream.handle())?;
    stream.handle().wait_for(&event)?;
    stream.synchronize(entered)?;
    event.is_reached()?.then_some(()).ok_or_else(|| failed("an empty stream has not reached its event"))
}

/// Turns off strided copies and batches unless they work.
///
/// # Errors
/// `Unavailable` if one of them has made the GPU fail.
pub(crate) fn fast_calls(entered: &Entered) -> Result<()> {
    let calls = entered.fast_calls();
    for call in [FastCall::Strided, FastCall::Batch].into_iter().filter(|call| calls.is_on(*call)) {
        let Err(error) = round_trip(entered, Some(call)) else { continue };
        if error.kind() == ErrorKind::Unavailable {
            return Err(error.with("restart_with", format!("KVKEEP_CUDA_AVOID={}", call.word())));
        }
        calls.turn_off(call);
        tracing::warn!(%error, "the trial of {} copies has failed, so plain copies replace them", call.word());
    }
    Ok(())
}

/// Tries plain copies from and to a registered file, such as those of the arena.
pub(crate) fn direct_copies(entered: &Entered) -> Result<()> {
    round_trip(entered, None)
}

/// Copies a part from a shared file to rows on the GPU. Reads it back both with the same call and row by row, because the call could
/// make the same mistake twice.
pub(crate) fn round_trip(entered: &Entered, call: Option<FastCall>) -> Result<()> {
    let host = Region::new(3 * PART_BYTES).map_err(|error| failed("the trial has no memory").with("cause", error))?;
    // The GPU's memory can still hold the part of an earlier trial.
    let mut part = vec![0_u8; PART_BYTES];
    rand::fill(&mut part[..]);
    host.write(0, &part);
    let base = NonNull::new(host.as_ptr()).ok_or_else(|| failed("the trial has no memory"))?;
    let _registration = HostRegistration::new(entered, base, host.len())?;
    let memory = GpuMemory::new(entered, 2 * PART_BYTES)?;
    let stream = CudaStream::new(entered)?;
    let copy = |call: Option<FastCall>, direction, place: usize| {
        let here = (base.addr().get() + place * PART_BYTES) as u64;
        let run = StridedRun::new(here, memory.address(), ROW_BYTES, 2 * ROW_BYTES, ROWS);
        let rows: Vec<CopyRun> = run.each_row(direction).collect();
        // SAFETY: all ranges are within `host` and `memory`, which nothing else uses until the stream is empty.
        let is_accepted = unsafe {
            match call {
                Some(FastCall::Strided) => stream.copy_strided(entered, direction, &run),
                Some(batch) => stream.copy_batch(entered, &rows).map(|()| !entered.fast_calls().was_refused(batch)),
                None => rows.iter().try_for_each(|row| stream.copy(entered, row)).map(|()| true),
            }
        };
        is_accepted?.then_some(()).ok_or_else(|| failed("the CUDA driver has refused the copy"))
    };
    let submitted = copy(call, Direction::Load, 0)
        .and_then(|()| copy(call, Direction::Save, 1))
        .and_then(|()| copy(None, Direction::Save, 2));
    submitted.and(stream.synchronize(entered))?;
    let mut returned = vec![0; 2 * PART_BYTES];
    host.read(PART_BYTES, &mut returned);
    (returned == part.repeat(2)).then_some(()).ok_or_else(|| failed("the copy has returned wrong bytes"))
}

fn failed(message: &'static str) -> Error {
    Error::new(ErrorKind::Io, message)
}
