//! Plans copies for layers that one strided copy cannot reach, because they are separate allocations or too far apart.
//!
//! ```text
//! host             buffer on the GPU      engine's layers
//! a0 a1 a2  ──>    a0 a1 a2 b0 b1 b2 ──>  0: a0 b0    1: a1 b1    2: a2 b2
//! b0 b1 b2
//! ```
//! A block crosses the bus as one copy, together with its neighbours on the host. Within the GPU, a kernel moves the layers.

use kvkeep_client::region::device::{CopyRun, Direction};

/// A plan must at least move this many rows with each copy across the bus, on average.
const MIN_ROWS_PER_COPY: usize = 4;

/// The two steps. A load begins with `across`, and a save with `within`.
#[derive(Debug)]
pub(crate) struct Regrouped {
    /// Between the host and the buffer.
    pub(crate) across: Vec<CopyRun>,
    /// Between the buffer and the engine's memory.
    pub(crate) within: Vec<CopyRun>,
}

impl Regrouped {
    /// `buffer`: the address of memory that can hold all runs. `None`: they are scattered on the host, too.
    pub(crate) fn plan(direction: Direction, runs: &[CopyRun], buffer: u64) -> Option<Self> {
        let mut free = buffer;
        let steps = runs.iter().map(|&run| {
            let first = CopyRun { to: free, ..run };
            let second = CopyRun { from: free, ..run };
            free += run.bytes as u64;
            if direction == Direction::Load { (first, second) } else { (second, first) }
        });
        let (across, within) = steps.unzip();
        let across = joined(across);
        (across.len() * MIN_ROWS_PER_COPY <= runs.len()).then_some(Self { across, within })
    }
}

/// Joins runs that continue each other on both sides.
pub(crate) fn joined(runs: Vec<CopyRun>) -> Vec<CopyRun> {
    let mut joined: Vec<CopyRun> = Vec::with_capacity(runs.len());
    for run in runs {
        match joined.last_mut() {
            Some(last) if last.to + last.bytes as u64 == run.to && last.from + last.bytes as u64 == run.from => {
                last.bytes += run.bytes;
            }
            _ => joined.push(run),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use kvkeep_client::region::device::StridedRun;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const DEVICE: usize = 1 << 12;
    const BUFFER: usize = 2 << 12;

    /// `layers`: the place and the row size of each.
    fn runs_of(direction: Direction, blocks: &[usize], layers: &[(usize, usize)], gap: usize) -> Vec<CopyRun> {
        let mut runs = Vec::new();
        let mut host = 0;
        for block in blocks {
            for &(place, bytes) in layers {
                let device = DEVICE + place * 100 + block * bytes;
                runs.extend(StridedRun::new(host as u64, device as u64, bytes, bytes, 1).each_row(direction));
                host += bytes;
            }
            host += gap;
        }
        runs
    }

    fn copied(mut memory: Vec<usize>, runs: &[CopyRun]) -> Vec<usize> {
        for run in runs {
            memory.copy_within(run.from as usize..run.from as usize + run.bytes, run.to as usize);
        }
        memory[..BUFFER].to_vec()
    }

    #[test]
    fn scattered_blocks_cross_the_bus_in_one_copy_each() {
        let layers = [3, 0, 5, 1, 4, 2].map(|place| (place, 4));
        let runs = runs_of(Direction::Load, &[9, 2, 6, 4], &layers, 1);
        let plan = Regrouped::plan(Direction::Load, &runs, BUFFER as u64).unwrap();
        assert_eq!((plan.across.len(), plan.within.len()), (4, 24));
    }

    #[test]
    fn both_steps_together_copy_what_the_rows_would() {
        let mut rng = StdRng::seed_from_u64(crate::seeds::seed_or(1));
        for _ in 0..500 {
            let direction = if rng.random() { Direction::Load } else { Direction::Save };
            let count = rng.random_range(4..20);
            let largest = rng.random_range(2..5);
            let mut layers: Vec<_> = (0..count).map(|place| (place, rng.random_range(2..=largest))).collect();
            let mut blocks: Vec<_> = (0..16).collect();
            layers.shuffle(&mut rng);
            blocks.shuffle(&mut rng);
            blocks.truncate(rng.random_range(1..=16));
            let runs = runs_of(direction, &blocks, &layers, rng.random_range(0..2));
            let Regrouped { across, within } = Regrouped::plan(direction, &runs, BUFFER as u64).unwrap();
            let steps = if direction == Direction::Load { [across, within] } else { [within, across] };
            let memory: Vec<_> = (0..BUFFER + DEVICE).collect();
            assert!(copied(memory.clone(), &steps.concat()) == copied(memory, &runs), "{blocks:?} of {layers:?}");
        }
    }
}
