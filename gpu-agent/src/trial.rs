//! Tries the driver's calls that direct copies need, before any block depends on them.

use std::ptr::NonNull;

use kvkeep_client::Region;
use kvkeep_client::region::device::{CopyRun, Direction, StridedRun};
use kvkeep_core::{Error, ErrorKind, Result};

use crate::cuda::{CudaStream, Entered, GpuMemory, HostRegistration};

const ROWS: usize = 8;
const ROW_BYTES: usize = 16 << 10;
const PART_BYTES: usize = ROWS * ROW_BYTES;

/// Copies a part from a shared file, such as those of the arena, to rows on the GPU. Reads it back both with a strided copy and row by
/// row, because two strided copies could make the same mistake.
pub(crate) fn direct_copies(entered: &Entered) -> Result<()> {
    let failed = |message| Error::new(ErrorKind::Io, message);
    let host = Region::new(3 * PART_BYTES).map_err(|error| failed("the trial has no memory").with("cause", error))?;
    let part: Vec<u8> = (0..PART_BYTES).map(|at| (at % 251) as u8).collect();
    host.write(0, &part);
    let base = NonNull::new(host.as_ptr()).ok_or_else(|| failed("the trial has no memory"))?;
    let _registration = HostRegistration::new(entered, base, host.len())?;
    let (memory, stream) = (GpuMemory::new(entered, 2 * PART_BYTES)?, CudaStream::new(entered)?);
    let run = |n: usize| {
        StridedRun::new((base.addr().get() + n * PART_BYTES) as u64, memory.address(), ROW_BYTES, 2 * ROW_BYTES, ROWS)
    };
    let rows: Vec<CopyRun> = run(2).each_row(Direction::Save).collect();
    // SAFETY: all ranges are within `host` and `memory`, which nothing else uses until the stream is empty.
    let submit = || unsafe {
        let is_strided = stream.copy_strided(entered, Direction::Load, &run(0))?
            && stream.copy_strided(entered, Direction::Save, &run(1))?;
        rows.iter().try_for_each(|row| stream.copy(entered, row))?;
        is_strided.then_some(()).ok_or_else(|| failed("the CUDA driver has refused a strided copy"))
    };
    submit().and(stream.synchronize(entered))?;
    let mut returned = vec![0; 2 * PART_BYTES];
    host.read(PART_BYTES, &mut returned);
    (returned == part.repeat(2)).then_some(()).ok_or_else(|| failed("a strided copy has returned wrong bytes"))
}
