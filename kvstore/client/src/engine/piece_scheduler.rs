//! Moves the pieces of all gets and puts of an engine in the order of the [`PieceSchedule`], within their time limits.
//!
//! ```text
//! wait for the engine's step ──> wait for a turn ──> piece ──> ... ──> end
//!      (no memory is taken)            ^───────────────┘
//! ```
//! Only tasks of the I/O thread use this module.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use kvkeep_core::MissReason;
use tokio::sync::Notify;

use super::fallback::Miss;
use super::schedule::{PieceSchedule, Pieces};
use crate::process::lock;
use crate::region::device::Direction;
use crate::region::staging::DeviceOrder;

/// Moves a piece, and ends by the given time. An error means that further pieces would fail too.
pub(super) type MovePiece<'a> = dyn Fn(Range<usize>, Instant) -> BoxFuture<'a, Result<(), Miss>> + Sync + 'a;

/// When a transfer fails.
#[derive(Clone, Copy)]
pub(super) struct TimeLimit {
    pub(super) until: Instant,
    /// Longest time of a piece, and longest wait during which no piece of the same direction is answered.
    pub(super) stall: Option<Duration>,
}

impl TimeLimit {
    fn after(self, progress: Instant) -> Instant {
        self.stall.map_or(self.until, |stall| self.until.min(progress + stall))
    }
}

/// The transfers of one engine.
pub(super) struct PieceScheduler {
    state: Mutex<SchedulerState>,
    /// Steps run in order, so only the oldest transfer of each direction asks the GPU.
    asking: [tokio::sync::Mutex<()>; 2],
}

struct SchedulerState {
    schedule: PieceSchedule,
    turns: HashMap<u64, Arc<Notify>>,
    last_id: u64,
    /// When a piece of each direction was last answered.
    progress: [Instant; 2],
}

/// A transfer's place in the schedule, until it is dropped.
struct SchedulePlace<'a> {
    scheduler: &'a PieceScheduler,
    direction: Direction,
    id: u64,
}

impl Drop for SchedulePlace<'_> {
    fn drop(&mut self) {
        self.scheduler.change(|state| {
            state.schedule.remove(self.direction, self.id);
            state.turns.remove(&self.id);
        });
    }
}

impl PieceScheduler {
    pub(super) fn new(schedule: PieceSchedule) -> Self {
        let state = SchedulerState { schedule, turns: HashMap::new(), last_id: 0, progress: [Instant::now(); 2] };
        Self { state: Mutex::new(state), asking: Default::default() }
    }

    /// Waits until the GPU has run the work before a transfer. A copy that waited on the GPU instead would block those behind it.
    pub(super) async fn wait_until_due(&self, direction: Direction, order: &DeviceOrder) {
        if direction == Direction::Load && order.is_due() {
            return;
        }
        let _oldest = self.asking[direction as usize].lock().await;
        order.due_or_fenced().await;
    }

    /// Moves all pieces of a transfer. The error is the reason why some of them have not started.
    pub(super) async fn run(
        &self,
        direction: Direction,
        pieces: Pieces,
        limit: TimeLimit,
        move_piece: &MovePiece<'_>,
    ) -> Result<(), Miss> {
        let mut left = pieces.count();
        let turn = Arc::new(Notify::new());
        let began = Instant::now();
        let id = self.change(|state| {
            state.last_id += 1;
            state.turns.insert(state.last_id, Arc::clone(&turn));
            state.schedule.add(direction, state.last_id, pieces);
            state.last_id
        });
        let _place = SchedulePlace { scheduler: self, direction, id };
        let mut moving = FuturesUnordered::new();
        let mut result = Ok(());
        while left > 0 {
            while let Some(piece) = self.change(|state| state.schedule.start(direction, id)) {
                let ending = move_piece(piece.range.clone(), limit.after(Instant::now()));
                moving.push(ending.map(move |end| (piece, end)));
            }
            let stalls_at = limit.after(began.max(lock(&self.state).progress[direction as usize]));
            if moving.is_empty() && Instant::now() >= stalls_at {
                return Err(Miss::of(MissReason::Late));
            }
            let is_waiting = moving.is_empty();
            let (piece, end) = tokio::select! {
                biased;
                Some(ended) = moving.next() => ended,
                () = turn.notified() => continue,
                () = tokio::time::sleep_until(stalls_at.into()), if is_waiting => continue,
            };
            left -= 1;
            self.change(|state| {
                state.schedule.end(direction, id, &piece);
                if let Err(miss) = end {
                    state.schedule.give_up(direction, id);
                    left = moving.len();
                    result = result.and(Err(miss));
                } else {
                    state.progress[direction as usize] = Instant::now();
                }
            });
        }
        result
    }

    /// Changes the schedule, and wakes the transfer whose turn it is then.
    fn change<T>(&self, change: impl FnOnce(&mut SchedulerState) -> T) -> T {
        let mut state = lock(&self.state);
        let result = change(&mut state);
        if let Some(turn) = state.schedule.next().and_then(|id| state.turns.get(&id)) {
            turn.notify_one();
        }
        result
    }
}

#[cfg(test)]
mod tests;
