//! An engine's gets and puts compete for one link, so each is divided into *pieces* that are scheduled separately. This module decides
//! which piece moves next. It has no clock and does no I/O.
//!
//! Each direction serves its oldest transfer first, because transfers that share a link evenly all end late.

use std::collections::VecDeque;
use std::ops::Range;

use crate::region::device::Direction;

/// Shorter loads may overtake a load with at most this fraction of its bytes, all together.
const OVERTAKING_DIVISOR: u64 = 4;

/// Consecutive items of a get, or blocks of a put, that move in one call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) range: Range<usize>,
    pub(super) bytes: u64,
}

/// The pieces of a transfer that have not started.
#[derive(Debug)]
pub(super) struct Pieces {
    waiting: VecDeque<Piece>,
    bytes: u64,
    /// A piece starts only while fewer bytes move in its direction. More would only delay the older transfers.
    window: u64,
    /// One piece moves at a time.
    pub(super) is_serial: bool,
}

impl Pieces {
    /// Joins consecutive sizes into pieces of at most `piece_bytes`, of which `width` saturate the path. A larger item is a piece of its
    /// own, and a transfer without items has one empty piece.
    pub(super) fn cut(sizes: impl Iterator<Item = u64>, piece_bytes: u64, width: usize) -> Self {
        let mut waiting = VecDeque::new();
        let mut last = Piece::default();
        for (n, bytes) in sizes.enumerate() {
            if n > 0 && last.bytes + bytes > piece_bytes {
                waiting.push_back(std::mem::replace(&mut last, Piece { range: n..n, bytes: 0 }));
            }
            last.range.end = n + 1;
            last.bytes += bytes;
        }
        waiting.push_back(last);
        let bytes = waiting.iter().map(|piece| piece.bytes).sum();
        Self { waiting, bytes, window: piece_bytes * width as u64, is_serial: false }
    }

    pub(super) fn count(&self) -> usize {
        self.waiting.len()
    }
}

#[derive(Debug)]
struct ScheduledTransfer {
    id: u64,
    pieces: Pieces,
    moving: usize,
    moving_bytes: u64,
    /// Bytes that may still overtake it.
    allowance: u64,
}

/// The transfers of one direction, in the order in which they are served.
#[derive(Debug, Default)]
struct TransferLane {
    transfers: VecDeque<ScheduledTransfer>,
    moving: usize,
    moving_bytes: u64,
    max_moving: usize,
}

impl TransferLane {
    fn next(&self) -> Option<u64> {
        let has_piece = |t: &&ScheduledTransfer| t.pieces.count() > 0 && !(t.pieces.is_serial && t.moving > 0);
        let first = self.transfers.iter().find(has_piece)?;
        (self.moving < self.max_moving && self.moving_bytes < first.pieces.window).then_some(first.id)
    }
}

/// All transfers of an engine that can move.
#[derive(Debug)]
pub(super) struct PieceSchedule {
    lanes: [TransferLane; 2],
    max_moving: usize,
    /// If both directions wait for a connection, they take turns.
    last_started: usize,
}

impl PieceSchedule {
    /// Each moving piece can occupy one of `connections`. Neither direction takes more than two thirds of them.
    pub(super) fn new(connections: usize, max_saves: usize) -> Self {
        let share = connections - connections.div_ceil(3).min(connections - 1);
        let lane = |max_moving| TransferLane { max_moving, ..TransferLane::default() };
        Self { lanes: [lane(share), lane(share.min(max_saves))], max_moving: connections, last_started: 1 }
    }

    pub(super) fn add(&mut self, direction: Direction, id: u64, pieces: Pieces) {
        let transfers = &mut self.lanes[direction as usize].transfers;
        let mut place = transfers.len();
        for older in transfers.iter_mut().rev() {
            if pieces.bytes >= older.allowance.min(older.pieces.bytes) {
                break;
            }
            older.allowance -= pieces.bytes;
            place -= 1;
        }
        // A later save often continues an earlier one, and is useless without it.
        let allowance = if direction == Direction::Load { pieces.bytes / OVERTAKING_DIVISOR } else { 0 };
        transfers.insert(place, ScheduledTransfer { id, pieces, moving: 0, moving_bytes: 0, allowance });
    }

    /// Returns the transfer whose turn it is.
    pub(super) fn next(&self) -> Option<u64> {
        if self.lanes.iter().map(|lane| lane.moving).sum::<usize>() >= self.max_moving {
            return None;
        }
        self.lanes[1 - self.last_started].next().or_else(|| self.lanes[self.last_started].next())
    }

    /// Starts the next piece of a transfer. `None`: it is not its turn.
    pub(super) fn start(&mut self, direction: Direction, id: u64) -> Option<Piece> {
        self.next().filter(|next| *next == id)?;
        let lane = &mut self.lanes[direction as usize];
        let transfer = lane.transfers.iter_mut().find(|transfer| transfer.id == id)?;
        let piece = transfer.pieces.waiting.pop_front()?;
        transfer.pieces.bytes -= piece.bytes;
        transfer.moving += 1;
        transfer.moving_bytes += piece.bytes;
        lane.moving += 1;
        lane.moving_bytes += piece.bytes;
        self.last_started = direction as usize;
        Some(piece)
    }

    pub(super) fn end(&mut self, direction: Direction, id: u64, piece: &Piece) {
        let lane = &mut self.lanes[direction as usize];
        let Some(transfer) = lane.transfers.iter_mut().find(|transfer| transfer.id == id) else { return };
        transfer.moving -= 1;
        transfer.moving_bytes -= piece.bytes;
        lane.moving -= 1;
        lane.moving_bytes -= piece.bytes;
    }

    /// Drops the pieces of a transfer that have not started.
    pub(super) fn give_up(&mut self, direction: Direction, id: u64) {
        if let Some(transfer) = self.lanes[direction as usize].transfers.iter_mut().find(|t| t.id == id) {
            transfer.pieces.waiting.clear();
            transfer.pieces.bytes = 0;
        }
    }

    /// Removes a transfer with its moving pieces.
    pub(super) fn remove(&mut self, direction: Direction, id: u64) {
        let lane = &mut self.lanes[direction as usize];
        if let Some(gone) = lane.transfers.iter().position(|t| t.id == id).and_then(|at| lane.transfers.remove(at)) {
            lane.moving -= gone.moving;
            lane.moving_bytes -= gone.moving_bytes;
        }
    }
}
