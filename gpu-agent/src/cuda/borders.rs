//! Cuts copies where a registration of host memory begins. The driver refuses a copy that spans two, and a block can lie across the
//! pieces in which the arena is registered.

use std::collections::BTreeSet;

use kvkeep_client::region::device::{CopyRun, StridedRun};
use parking_lot::RwLock;

/// The first address of each registration in this process. It is never locked during a call of the driver.
pub(super) static BORDERS: RwLock<Borders> = RwLock::new(Borders(BTreeSet::new()));

pub(super) struct Borders(pub(super) BTreeSet<u64>);

impl Borders {
    /// Returns how many bytes of a range precede its first border.
    fn unbroken(&self, start: u64, bytes: usize) -> usize {
        self.0.range(start + 1..).next().map_or(bytes, |border| bytes.min((border - start) as usize))
    }

    pub(super) fn cut(&self, runs: &[CopyRun]) -> Vec<CopyRun> {
        let mut pieces = Vec::with_capacity(runs.len());
        for mut rest in runs.iter().copied() {
            while rest.bytes > 0 {
                let bytes = self.unbroken(rest.to, self.unbroken(rest.from, rest.bytes));
                pieces.push(CopyRun { bytes, ..rest });
                rest =
                    CopyRun { to: rest.to + bytes as u64, from: rest.from + bytes as u64, bytes: rest.bytes - bytes };
            }
        }
        pieces
    }

    /// Cuts between rows. A row with a border in it becomes a run of its own.
    pub(super) fn cut_rows(&self, run: &StridedRun) -> Vec<StridedRun> {
        let mut pieces = Vec::new();
        let mut row = 0;
        while row < run.rows && run.row_bytes > 0 {
            let host = run.host + (row * run.row_bytes) as u64;
            let rows = (self.unbroken(host, (run.rows - row) * run.row_bytes) / run.row_bytes).max(1);
            pieces.push(StridedRun::new(host, run.device + (row * run.stride) as u64, run.row_bytes, run.stride, rows));
            row += rows;
        }
        pieces
    }
}
