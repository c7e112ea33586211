//! [`LargeReads`]: keeps some reads back, so that a drive has work while the others are decoded.
//!
//! Reads that start together mostly end together, above all on a virtual disk. Their callers ask for more only after they have
//! decoded and copied the bytes, so the drive and the processors would take turns.

use std::collections::VecDeque;

/// Smaller reads are never kept back.
pub(super) const MIN_LARGE_BYTES: usize = 128 << 10;
/// Reads start while fewer bytes are running. The fastest drives need half a millisecond for them, several times their latency.
const ENOUGH_BYTES: usize = 8 << 20;

/// The large reads of one drive. At least half of their bytes are running, because an array of drives needs more than one drive.
pub(super) struct LargeReads<T> {
    waiting: VecDeque<(T, usize)>,
    waiting_bytes: usize,
    running_bytes: usize,
}

impl<T> LargeReads<T> {
    pub(super) fn new() -> Self {
        Self { waiting: VecDeque::new(), waiting_bytes: 0, running_bytes: 0 }
    }

    pub(super) fn push(&mut self, read: T, bytes: usize) {
        self.waiting.push_back((read, bytes));
        self.waiting_bytes += bytes;
    }

    /// The next read that may start.
    pub(super) fn start(&mut self) -> Option<T> {
        let (read, bytes) = self.waiting.pop_front_if(|_| self.running_bytes < self.waiting_bytes.max(ENOUGH_BYTES))?;
        self.waiting_bytes -= bytes;
        self.running_bytes += bytes;
        Some(read)
    }

    pub(super) fn end(&mut self, bytes: usize) {
        self.running_bytes -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of reads in each round of a drive that ends all running reads at once.
    fn rounds(count: usize, mib: usize) -> Vec<usize> {
        let mut reads = LargeReads::new();
        let mut started = Vec::new();
        let mut rounds = Vec::new();
        (0..count).for_each(|number| reads.push(number, mib << 20));
        while let running @ [_, ..] = &Vec::from_iter(std::iter::from_fn(|| reads.start()))[..] {
            running.iter().for_each(|_| reads.end(mib << 20));
            started.extend_from_slice(running);
            rounds.push(running.len());
        }
        assert_eq!(started, Vec::from_iter(0..count));
        rounds
    }

    #[test]
    fn half_of_many_bytes_are_kept_back_and_all_reads_start_in_order() {
        assert_eq!(rounds(8, 1), [8]);
        assert_eq!(rounds(12, 1), [8, 4]);
        assert_eq!(rounds(64, 1), [32, 16, 8, 8]);
        assert_eq!(rounds(3, 128), [2, 1]);
    }
}
