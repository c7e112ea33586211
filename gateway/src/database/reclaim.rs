//! Deletes the rows of freed texts, so that any table can use their pages.
//!
//! `secure_delete` writes zeros for every freed page to SQLite's log, which must fit into the reserve of a full disk. A large text is
//! therefore zeroed in several transactions before its row is deleted.

use std::ops::RangeInclusive;

use rusqlite::Connection;

use super::texts::{FREE_DIGESTS, MAX_REUSED_BYTES};
use super::transaction::Tx;
use crate::error::Result;

/// Freed texts that one transaction looks at, and the bytes that it writes for them, roughly.
const BATCH: i64 = 256;
const STEP_BYTES: usize = 1 << 20;
/// A larger text is zeroed in transactions of its own.
const MAX_DELETED_BYTES: usize = 256 << 10;
/// Free rows on each side of a freed text that go with it.
const MAX_RUN: usize = 64;
/// What deleting rows writes for the pages around them.
const REBALANCED_BYTES: usize = 16 << 10;

const AT: &str = "SELECT id, length(body), digest >= $2 FROM texts WHERE id = $1";
const BEFORE: &str = "SELECT id, length(body), digest >= $2 FROM texts WHERE id < $1 ORDER BY id DESC LIMIT 1";
const AFTER: &str = "SELECT id, length(body), digest >= $2 FROM texts WHERE id > $1 ORDER BY id LIMIT 1";

#[derive(Clone, Copy)]
struct TextRow {
    id: i64,
    bytes: usize,
    is_free: bool,
}

/// The table of texts in a SQLite file.
struct TextPages<'a> {
    tx: &'a Tx<'a>,
    file: &'a Connection,
    written_bytes: usize,
}

/// Returns whether more work may be waiting.
pub fn step(tx: &Tx<'_>) -> Result<bool> {
    let select = "SELECT id, zeroed FROM freed_texts ORDER BY id LIMIT $1";
    let freed = tx.sql.all(select, &[&BATCH], |row| Ok((row.get::<i64>(0)?, row.get::<i64>(1)? as usize)))?;
    if let Some(file) = tx.sql.sqlite() {
        let mut pages = TextPages { tx, file, written_bytes: 0 };
        for (id, zeroed) in &freed {
            if pages.written_bytes >= STEP_BYTES || !pages.reclaim(*id, *zeroed)? {
                return Ok(true);
            }
        }
    } else {
        // Only version 1 of the schema has left free rows in PostgreSQL.
        for (id, _) in &freed {
            tx.sql.run("DELETE FROM texts WHERE id = $1 AND digest >= $2", &[id, &FREE_DIGESTS])?;
            tx.sql.run("DELETE FROM freed_texts WHERE id = $1", &[id])?;
        }
    }
    Ok(freed.len() as i64 == BATCH)
}

impl TextPages<'_> {
    /// Returns `false` if the text needs another transaction.
    fn reclaim(&mut self, id: i64, zeroed: usize) -> Result<bool> {
        // A free row can have been used again.
        if let Some(row) = self.row(AT, id)?.filter(|row| row.is_free) {
            if row.bytes > MAX_DELETED_BYTES && zeroed < row.bytes {
                let end = row.bytes.min(zeroed + STEP_BYTES);
                self.file.blob_open("main", "texts", "body", id, false)?.write_at(&vec![0; end - zeroed], zeroed)?;
                self.tx.sql.run("UPDATE freed_texts SET zeroed = $2 WHERE id = $1", &[&id, &(end as i64)])?;
                return Ok(false);
            }
            let (first, bytes_before) = self.free_run(BEFORE, id)?;
            let (last, bytes_after) = self.free_run(AFTER, id)?;
            // New rows go to the table's end, so a smaller hole is of more use as free rows.
            if bytes_before + row.bytes + bytes_after > MAX_REUSED_BYTES {
                self.delete(first..=last, row)?;
                self.written_bytes += REBALANCED_BYTES + bytes_before + row.bytes.min(MAX_DELETED_BYTES) + bytes_after;
            }
        }
        self.tx.sql.run("DELETE FROM freed_texts WHERE id = $1", &[&id]).map(|()| true)
    }

    /// Returns the last of the small free rows on one side of a row, and their size.
    fn free_run(&self, side: &'static str, mut id: i64) -> Result<(i64, usize)> {
        let mut bytes = 0;
        for _ in 0..MAX_RUN {
            let Some(row) = self.row(side, id)?.filter(|row| row.is_free && row.bytes <= MAX_REUSED_BYTES) else {
                break;
            };
            id = row.id;
            bytes += row.bytes;
        }
        Ok((id, bytes))
    }

    fn delete(&self, ids: RangeInclusive<i64>, freed: TextRow) -> Result<()> {
        if freed.bytes > MAX_DELETED_BYTES {
            // Its overflow pages are zero already, and writing them again would need as much space in the log.
            self.tx.sql.script("PRAGMA secure_delete = FAST")?;
            let emptied = self.tx.sql.run("UPDATE texts SET body = x'' WHERE id = $1", &[&freed.id]);
            self.tx.sql.script("PRAGMA secure_delete = ON").and(emptied)?;
        }
        self.tx.sql.run("DELETE FROM texts WHERE id BETWEEN $1 AND $2", &[ids.start(), ids.end()])?;
        self.tx.sql.run("DELETE FROM freed_texts WHERE id BETWEEN $1 AND $2", &[ids.start(), ids.end()])
    }

    fn row(&self, select: &'static str, id: i64) -> Result<Option<TextRow>> {
        let found = self.tx.sql.all(select, &[&id, &FREE_DIGESTS], |row| {
            Ok(TextRow { id: row.get(0)?, bytes: row.get::<i64>(1)? as usize, is_free: row.get(2)? })
        });
        Ok(found?.pop())
    }
}
