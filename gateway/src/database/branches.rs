//! Threads that share the beginning of their history.
//!
//! An item has one row, in the thread that added it, and the same ordinal in all branches that inherit it. A thread deletes items by
//! noting a gap, which hides them from itself and from later branches. [`super::gc`] removes the rows that nobody sees.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::transaction::Tx;
use crate::error::Result;
use crate::ids::member_bytes;

/// How a thread's items differ from its rows. A stored format: only add fields.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    /// The items before this ordinal are inherited.
    pub start: i64,
    /// The reasoning before this ordinal is not.
    pub reasoning_from: i64,
    /// The number of its last gap.
    pub edits: i64,
    /// Where its gaps end. Their ordinals are not used again.
    pub gaps_end: i64,
    pub has_branched: bool,
    /// Only its branches and the garbage collection still know it.
    pub is_deleted: bool,
}

/// Consecutive rows of one thread.
pub struct Piece {
    pub thread: i64,
    pub ordinals: Range<i64>,
}

/// The row of an item.
pub struct Place {
    pub thread: i64,
    pub ordinal: i64,
    pub is_reasoning: bool,
}

impl Piece {
    pub fn within(&self, range: &Range<i64>) -> Option<Self> {
        let ordinals = self.ordinals.start.max(range.start)..self.ordinals.end.min(range.end);
        (!ordinals.is_empty()).then_some(Self { thread: self.thread, ordinals })
    }

    pub fn contains(&self, place: &Place) -> bool {
        self.thread == place.thread && self.ordinals.contains(&place.ordinal)
    }
}

impl Place {
    /// There are several if version 1 of the schema has copied the item.
    pub fn all(tx: &Tx<'_>, id: &str) -> Result<Vec<Self>> {
        let select = "SELECT thread, ordinal, is_reasoning FROM items WHERE name = $1 ORDER BY thread";
        tx.sql.all(select, &[&member_bytes(id)], |row| {
            Ok(Self { thread: row.get(0)?, ordinal: row.get(1)?, is_reasoning: row.get(2)? })
        })
    }
}

/// Returns where some items of a thread are, in their order. A thread without a parent or a gap needs no statement.
pub fn pieces(tx: &Tx<'_>, thread: i64, sharing: Sharing, ordinals: &Range<i64>) -> Result<Vec<Piece>> {
    // Each thread comes with the gaps that count, and with the ordinal at which the next one takes over.
    let mut line = Vec::<(i64, i64, i64)>::new();
    if ordinals.start < sharing.start {
        let select = "WITH RECURSIVE ancestors (parent, edits, start, distance) AS (
                SELECT parent, edits, start, 1 FROM thread_branches WHERE thread = $1
                UNION ALL SELECT b.parent, b.edits, b.start, a.distance + 1
                FROM ancestors a JOIN thread_branches b ON b.thread = a.parent WHERE b.start > $2)
            SELECT parent, edits, start FROM ancestors ORDER BY distance DESC";
        line = tx.sql.all(select, &[&thread, &ordinals.start], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    }
    line.push((thread, sharing.edits, ordinals.end));

    let mut pieces = Vec::new();
    let mut next = ordinals.start;
    for (thread, edits, end) in line {
        let end = end.min(ordinals.end);
        if edits > 0 && next < end {
            let select = "SELECT start, stop FROM thread_gaps WHERE thread = $1 AND edit <= $2 AND stop > $3 AND start < $4 ORDER BY start";
            for gap in tx.sql.all(select, &[&thread, &edits, &next, &end], |row| Ok(row.get(0)?..row.get(1)?))? {
                pieces.push(Piece { thread, ordinals: next..gap.start });
                next = next.max(gap.end);
            }
        }
        pieces.push(Piece { thread, ordinals: next..end });
        next = end;
    }
    pieces.retain(|piece| !piece.ordinals.is_empty());
    Ok(pieces)
}
