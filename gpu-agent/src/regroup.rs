//! Plans copies for layers that one strided copy cannot reach, because they are separate allocations or too far apart.
//!
//! ```text
//! host             buffer on the GPU      engine's layers
//! a0 a1 a2  ──>    a0 b0 a1 b1 a2 b2 ──>  0: a0 b0    1: a1 b1    2: a2 b2
//! b0 b1 b2
//! ```
//! A block crosses the bus as one copy. Within the GPU, a layer needs one copy for all blocks that are neighbours there.

use kvkeep_client::region::device::{CopyRun, Direction, StridedRun};

/// A plan must at least move this many rows with each copy across the bus, on average.
const MIN_ROWS_PER_COPY: usize = 4;

/// The two steps. A load begins with `across`, and a save with `within`.
#[derive(Debug)]
pub(crate) struct Regrouped {
    /// Between the host and the buffer.
    pub(crate) across: Vec<StridedRun>,
    /// Between the buffer and the engine's memory.
    pub(crate) within: Vec<CopyRun>,
}

#[derive(Clone, Copy)]
struct Row {
    host: u64,
    device: u64,
    bytes: usize,
}

impl Regrouped {
    /// `buffer`: the address of memory that can hold all runs. `None`: they are scattered on the host, too.
    pub(crate) fn plan(direction: Direction, runs: &[CopyRun], buffer: u64) -> Option<Self> {
        let row = |&CopyRun { to, from, bytes }: &CopyRun| match direction {
            Direction::Load => Row { host: from, device: to, bytes },
            Direction::Save => Row { host: to, device: from, bytes },
        };
        let rows: Vec<Row> = runs.iter().map(row).collect();
        let mut order: Vec<usize> = (0..rows.len()).collect();
        order.sort_by_key(|n| rows[*n].device);
        let plan = |joins: bool| {
            let are_neighbours = |a: &usize, b: &usize| rows[*a].device + rows[*a].bytes as u64 == rows[*b].device;
            let mut groups: Vec<&[usize]> = order.chunk_by(|a, b| joins && are_neighbours(a, b)).collect();
            groups.sort_by_cached_key(|group| group.iter().min().copied());
            let plan = Self::of_groups(direction, &rows, &groups, buffer);
            (plan.across.len() * MIN_ROWS_PER_COPY <= rows.len()).then_some(plan)
        };
        // Layers of different sizes would lie at unequal distances, so they keep the order of the host.
        plan(true).or_else(|| plan(false))
    }

    fn of_groups(direction: Direction, rows: &[Row], groups: &[&[usize]], mut free: u64) -> Self {
        let (mut buffered, mut within) = (rows.to_vec(), Vec::with_capacity(groups.len()));
        for group in groups {
            let (start, device) = (free, rows[group[0]].device);
            for n in *group {
                buffered[*n].device = free;
                free += rows[*n].bytes as u64;
            }
            let (to, from) = if direction == Direction::Load { (device, start) } else { (start, device) };
            within.push(CopyRun { to, from, bytes: (free - start) as usize });
        }
        let mut across: Vec<StridedRun> = Vec::new();
        for row in buffered {
            match across.last_mut().and_then(|last| Some((extended(last, row)?, last))) {
                Some((longer, last)) => *last = longer,
                None => across.push(StridedRun::new(row.host, row.device, row.bytes, row.bytes, 1)),
            }
        }
        Self { across, within }
    }
}

/// Returns the run with one more row, if that row continues it.
fn extended(run: &StridedRun, row: Row) -> Option<StridedRun> {
    let distance = row.device.checked_sub(run.device)? as usize;
    if row.host != run.host + (run.rows * run.row_bytes) as u64 {
        return None;
    }
    if run.rows == 1 && distance == run.row_bytes {
        return Some(StridedRun::new(run.host, run.device, run.row_bytes + row.bytes, 0, 1));
    }
    let stride = if run.rows == 1 { distance } else { run.stride };
    let fits = row.bytes == run.row_bytes && distance == run.rows * stride;
    fits.then(|| StridedRun::new(run.host, run.device, run.row_bytes, stride, run.rows + 1))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    const DEVICE: usize = 1 << 12;
    const BUFFER: usize = 2 << 12;

    /// `layers`: the place and the row size of each.
    fn runs_of(direction: Direction, blocks: &[usize], layers: &[(usize, usize)], gap: usize) -> Vec<CopyRun> {
        let (mut runs, mut host) = (Vec::new(), 0);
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
    fn neighbours_in_any_order_need_one_copy_for_each_block_and_each_layer() {
        let layers = [3, 0, 5, 1, 4, 2].map(|place| (place, 4));
        let runs = runs_of(Direction::Load, &[7, 5, 6, 4], &layers, 1);
        let plan = Regrouped::plan(Direction::Load, &runs, BUFFER as u64).unwrap();
        assert_eq!((plan.across.len(), plan.within.len()), (4, 6));
    }

    #[test]
    fn both_steps_together_copy_what_the_rows_would() {
        let mut rng = StdRng::seed_from_u64(crate::seeds::seed_or(1));
        for _ in 0..500 {
            let direction = if rng.random() { Direction::Load } else { Direction::Save };
            let (count, largest) = (rng.random_range(4..20), rng.random_range(2..5));
            let mut layers: Vec<_> = (0..count).map(|place| (place, rng.random_range(2..=largest))).collect();
            let mut blocks: Vec<_> = (0..16).collect();
            layers.shuffle(&mut rng);
            blocks.shuffle(&mut rng);
            blocks.truncate(rng.random_range(1..=16));
            let runs = runs_of(direction, &blocks, &layers, rng.random_range(0..2));
            let Regrouped { across, within } = Regrouped::plan(direction, &runs, BUFFER as u64).unwrap();
            assert!(across.iter().all(|run| run.stride >= run.row_bytes));
            let across: Vec<_> = across.iter().flat_map(|run| run.each_row(direction)).collect();
            let steps = if direction == Direction::Load { [across, within] } else { [within, across] };
            let memory: Vec<_> = (0..BUFFER + DEVICE).collect();
            assert!(copied(memory.clone(), &steps.concat()) == copied(memory, &runs), "{blocks:?} of {layers:?}");
        }
    }
}
