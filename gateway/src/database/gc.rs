//! Removes the rows of deleted items and threads, once no branch needs them.
//!
//! A *thread* is one line of items, numbered by their *ordinals*. A *branch* is a thread that inherits the items of its parent before the
//! ordinal `start`, without copying their rows. Deleting items therefore cannot simply remove them. It commits a *gap* instead, which hides
//! a range of ordinals from the thread and from the branches that are made afterwards. Deleting a whole thread commits a *final* gap
//! over all its own items.
//!
//! A gap gets its number, `edit`, from a counter in the thread's state, which only grows, so the number of a forgotten gap is not used
//! again. A branch records in `edits` where its parent's counter stood when it was made.
//!
//! ```text
//! ordinal                          0   1   2   3   4   5
//! thread A                         a0  a1  a2  a3  a4  a5
//! branch B, start 3, edits 0       (inherited) b3  b4
//!
//!                                  rows of A that remain
//! 1. A deletes a2, a3, a4: gap 1   a0  a1  a2          a5    B is older than the gap, and inherits a2
//! 2. A is deleted: final gap 2     a0  a1  a2                A itself stays, hidden, because it has a branch
//! 3. B is deleted: its final gap                             B goes, which makes the gaps of A due again, and then A goes
//! ```
//!
//! Many clients resend a history without the model's reasoning, and a branch that continues it must not bring that back. So if the resent
//! reasoning differs, `Bookmark::adopt` sets `reasoning_from` to the history's length, and `Thread::inherit` records it for the branch,
//! which inherits no reasoning before that ordinal. This file raises it for a deleted branch whose own branches need less.
//!
//! A gap is *due* while it may have rows to remove: when it is new, and again whenever a branch of its thread goes or needs less.
//! [`step`] takes the due gaps one by one, removes their rows, and *settles* them, after which they are forgotten or rest. It works in
//! transactions that are small enough for the space that is reserved on a full disk, and between which other writers get their turn. The
//! gaps are the only record of this work, so the background worker can finish what a crash has interrupted.
//!
//! Invariants:
//!
//! - A gap covers only items that its thread has added itself. Only conversations can delete single items, and they are never branches.
//!   Deleting a response removes only what follows the previous response of the same thread, or else deletes the thread.
//! - No row that a branch inherits is removed, and a gap stays as long as it has rows to hide.
//! - A thread outlives its branches, even if it is deleted. What a branch inherits from its grandparent is thus kept for its parent.
//! - A transaction removes or settles at most [`BATCH_ROWS`] items, responses and gaps. That limit does not cover the two statements with
//!   which settling a final gap deletes all gaps of its thread, and makes all those of the parent due.

use super::scope::Scope;
use super::transaction::Tx;
use super::{reclaim, texts};
use crate::error::Result;

/// The most items, responses and gaps in one transaction.
const BATCH_ROWS: i64 = 128;

/// Removes up to `$5` items of the thread `$1` that its gap `$2` hides, from the ordinal `$3` up to `$4`, and returns the ids of their
/// texts. An item stays if any branch meets all three conditions:
///
/// - The branch starts after the item.
/// - It is older than the gap.
/// - It inherits this kind of item. A branch leaves out the model's reasoning before its `reasoning_from`.
///
/// The database decides this, since a thread can have more items and branches than a transaction should read.
const DELETE_UNNEEDED_ITEMS: &str = "
    DELETE FROM items WHERE thread = $1 AND ordinal IN (
        SELECT ordinal FROM items item
        WHERE thread = $1 AND ordinal >= $3 AND ordinal < $4 AND NOT EXISTS (
            SELECT 1 FROM thread_branches branch
            WHERE branch.parent = $1
                AND branch.start > item.ordinal
                AND branch.edits < $2
                AND (branch.reasoning_from <= item.ordinal OR NOT item.is_reasoning))
        ORDER BY ordinal DESC LIMIT $5)
    RETURNING body";

/// Removes up to `$2` responses of the thread `$1`, and returns the ids of their texts. No branch inherits responses.
const DELETE_RESPONSES: &str = "
    DELETE FROM responses WHERE (name, thread) IN (SELECT name, thread FROM responses WHERE thread = $1 LIMIT $2)
    RETURNING settings, metadata";

/// Forgets the gap `$2` of the thread `$1` if no item is left from the ordinal `$3` up to `$4`.
const DELETE_EMPTY_GAP: &str = "
    DELETE FROM thread_gaps WHERE thread = $1 AND edit = $2
    AND NOT EXISTS (SELECT 1 FROM items WHERE thread = $1 AND ordinal >= $3 AND ordinal < $4)";

/// The ordinal from which any branch of the thread `$1` inherits reasoning, or NULL if it has no branch.
const FIRST_NEEDED_REASONING: &str = "SELECT min(reasoning_from) FROM thread_branches WHERE parent = $1";

/// Lets the branch `$1` inherit reasoning only from the ordinal `$2` on, and returns its parent. It does nothing if the branch already
/// needs no more than that, or inherits no reasoning at all.
const INHERIT_LESS_REASONING: &str = "
    UPDATE thread_branches SET reasoning_from = $2
    WHERE thread = $1 AND reasoning_from < $2 AND reasoning_from < start
    RETURNING parent";

/// The state of a transaction after it has removed rows of a gap.
#[derive(Debug, PartialEq, Eq)]
struct GapProgress {
    /// No more rows of the gap can go. Otherwise it stays due, and the next transaction continues with it.
    is_finished: bool,
    /// What remains of [`BATCH_ROWS`].
    rows_left: i64,
}

impl GapProgress {
    fn after(allowed_rows: i64, removed_rows: i64) -> Self {
        debug_assert!((0..=allowed_rows).contains(&removed_rows), "{removed_rows} of {allowed_rows} rows");
        let is_finished = removed_rows < allowed_rows;
        // Settling a gap counts as a row, so that gaps without any also fill a batch.
        let settled_gaps = i64::from(is_finished);
        Self { is_finished, rows_left: allowed_rows - removed_rows - settled_gaps }
    }
}

/// What becomes of a deleted thread after all its unneeded rows are removed.
#[derive(Debug, PartialEq, Eq)]
enum DeletedThread {
    /// It has no branch, and therefore no rows. It goes with all its gaps.
    Goes,
    /// It stays for its branches, but needs of its own parent only the reasoning that they need.
    Stays { reasoning_from: i64 },
}

impl DeletedThread {
    /// Takes the result of [`FIRST_NEEDED_REASONING`].
    fn of(first_needed_reasoning: Option<i64>) -> Self {
        match first_needed_reasoning {
            Some(reasoning_from) => Self::Stays { reasoning_from },
            None => Self::Goes,
        }
    }
}

/// Hides the items of a thread from the ordinal `start` up to, but not including, `stop`.
struct Gap {
    thread: i64,
    /// Its number within the thread, from 1.
    edit: i64,
    start: i64,
    stop: i64,
    /// The thread itself is deleted.
    is_final: bool,
}

/// Commits a deletion, and then removes its rows. The deletion succeeds even if that second part fails, since its gaps stay due.
pub async fn delete<T: Send + 'static>(
    scope: &Scope,
    work: impl Fn(&Tx<'_>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let value = scope.write_with_reserve(work).await?;
    if let Err(error) = finish(scope).await {
        tracing::warn!(code = error.code, "deleted rows will be removed later: {error}");
    }
    Ok(value)
}

/// Returns when nothing is left of the deletions that were committed before.
pub(super) async fn finish(scope: &Scope) -> Result<()> {
    while scope.write_with_reserve(step).await? {}
    Ok(())
}

/// Does the work of one transaction, and returns whether more may be waiting.
fn step(tx: &Tx<'_>) -> Result<bool> {
    if tx.sql.is_postgres() {
        // Otherwise two gateways could each keep a row for the branch that the other one is removing.
        tx.sql.run("SELECT pg_advisory_xact_lock(hashtext('kvkeep-gc'))", &[])?;
    }
    let mut rows_left = BATCH_ROWS;
    while rows_left > 0
        && let Some(gap) = Gap::next_due(tx)?
    {
        let removed_rows = gap.remove_rows(tx, rows_left)?;
        let progress = GapProgress::after(rows_left, removed_rows);
        if progress.is_finished {
            gap.settle(tx)?;
        }
        rows_left = progress.rows_left;
    }
    // Rows share their texts. `collect` frees those that have lost their last use, which in PostgreSQL deletes them. In SQLite it queues
    // them, and `reclaim::step` zeroes and deletes only as many as fit into one transaction on a full disk.
    texts::collect(tx)?;
    let has_more_freed_texts = reclaim::step(tx)?;
    Ok(has_more_freed_texts || rows_left == 0)
}

impl Gap {
    /// Takes the youngest thread first. Branches thus come before their parents, which can then go at once.
    fn next_due(tx: &Tx<'_>) -> Result<Option<Self>> {
        let select = "SELECT thread, edit, start, stop, is_final FROM thread_gaps WHERE is_due ORDER BY thread DESC, edit DESC LIMIT 1";
        let found = tx.sql.all(select, &[], |row| {
            Ok(Self {
                thread: row.get(0)?,
                edit: row.get(1)?,
                start: row.get(2)?,
                stop: row.get(3)?,
                is_final: row.get(4)?,
            })
        });
        Ok(found?.pop())
    }

    /// Removes up to `limit` rows, and returns how many. That is fewer than `limit` only if no more can go.
    fn remove_rows(&self, tx: &Tx<'_>, limit: i64) -> Result<i64> {
        let mut removed_responses = 0;
        if self.is_final {
            removed_responses = super::responses::delete_rows(tx, DELETE_RESPONSES, &[&self.thread, &limit])?;
        }
        let max_items = limit - removed_responses;
        let text_ids =
            tx.sql.column(DELETE_UNNEEDED_ITEMS, &[&self.thread, &self.edit, &self.start, &self.stop, &max_items])?;
        let removed_items = text_ids.len() as i64;
        texts::release(tx, text_ids);
        Ok(removed_responses + removed_items)
    }

    /// Ends the work on a gap of which no more rows can go. It is forgotten, or rests until a branch of its thread needs less.
    fn settle(&self, tx: &Tx<'_>) -> Result<()> {
        let rest = "UPDATE thread_gaps SET is_due = FALSE WHERE thread = $1 AND edit = $2";
        tx.sql.run(rest, &[&self.thread, &self.edit])?;
        if !self.is_final {
            return tx.sql.run(DELETE_EMPTY_GAP, &[&self.thread, &self.edit, &self.start, &self.stop]);
        }
        if let Some(parent) = self.settle_deleted_thread(tx)? {
            tx.sql.run("UPDATE thread_gaps SET is_due = TRUE WHERE thread = $1", &[&parent])?;
        }
        Ok(())
    }

    /// Returns the thread's parent if that now has to keep less for it.
    fn settle_deleted_thread(&self, tx: &Tx<'_>) -> Result<Option<i64>> {
        debug_assert!(self.is_final, "the thread {} is not deleted", self.thread);
        match DeletedThread::of(tx.sql.one(FIRST_NEEDED_REASONING, &[&self.thread])?) {
            DeletedThread::Stays { reasoning_from } => {
                tx.sql.optional(INHERIT_LESS_REASONING, &[&self.thread, &reasoning_from])
            }
            DeletedThread::Goes => {
                tx.sql.run("DELETE FROM thread_gaps WHERE thread = $1", &[&self.thread])?;
                tx.sql.run("DELETE FROM threads WHERE id = $1", &[&self.thread])?;
                tx.sql.optional("DELETE FROM thread_branches WHERE thread = $1 RETURNING parent", &[&self.thread])
            }
        }
    }
}

#[cfg(test)]
mod tests;
