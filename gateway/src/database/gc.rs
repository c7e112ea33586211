//! Removes the rows of what was deleted.
//!
//! A deletion first commits a note that hides its subject. The rows follow in transactions that are small enough for the reserve of a
//! full disk, and between which other writers get their turn. The worker finishes what a crash has interrupted.

use super::scope::Scope;
use super::transaction::Tx;
use super::{reclaim, texts};
use crate::error::Result;

/// Items, responses and gaps in one transaction.
const BATCH: i64 = 128;

struct Gap {
    thread: i64,
    edit: i64,
    start: i64,
    stop: i64,
    is_final: bool,
}

/// Commits a deletion, and removes its rows.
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

/// Returns whether more work may be waiting.
fn step(tx: &Tx<'_>) -> Result<bool> {
    if tx.sql.is_postgres() {
        // Otherwise two gateways could each keep a row for the branch that the other one is removing.
        tx.sql.run("SELECT pg_advisory_xact_lock(hashtext('kvkeep-gc'))", &[])?;
    }
    let mut left = BATCH;
    while left > 0
        && let Some(gap) = Gap::next_due(tx)?
    {
        left -= gap.remove_rows(tx, left)?;
        if left > 0 {
            gap.settle(tx)?;
            left -= 1;
        }
    }
    texts::collect(tx)?;
    Ok(reclaim::step(tx)? || left == 0)
}

impl Gap {
    /// Branches come before their parents, which can then go at once.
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

    /// Returns their number, which is below `limit` only if no more can go.
    fn remove_rows(&self, tx: &Tx<'_>, limit: i64) -> Result<i64> {
        let mut removed = 0;
        if self.is_final {
            let delete = "DELETE FROM responses WHERE (name, thread) IN (SELECT name, thread FROM responses WHERE thread = $1 LIMIT $2)
                RETURNING settings, metadata";
            removed = super::responses::delete_rows(tx, delete, &[&self.thread, &limit])?;
        }
        let delete = "DELETE FROM items WHERE thread = $1 AND ordinal IN (
                SELECT ordinal FROM items i WHERE thread = $1 AND ordinal >= $3 AND ordinal < $4 AND NOT EXISTS (
                    SELECT 1 FROM thread_branches b WHERE b.parent = $1 AND b.start > i.ordinal AND b.edits < $2
                    AND (b.reasoning_from <= i.ordinal OR NOT i.is_reasoning))
                ORDER BY ordinal DESC LIMIT $5)
            RETURNING body";
        let bodies = tx.sql.column(delete, &[&self.thread, &self.edit, &self.start, &self.stop, &(limit - removed)])?;
        removed += bodies.len() as i64;
        texts::release(tx, bodies);
        Ok(removed)
    }

    /// Forgets the gap, or lets it rest until a branch of its thread needs less.
    fn settle(&self, tx: &Tx<'_>) -> Result<()> {
        tx.sql.run(
            "UPDATE thread_gaps SET is_due = FALSE WHERE thread = $1 AND edit = $2",
            &[&self.thread, &self.edit],
        )?;
        if !self.is_final {
            let delete = "DELETE FROM thread_gaps WHERE thread = $1 AND edit = $2
                AND NOT EXISTS (SELECT 1 FROM items WHERE thread = $1 AND ordinal >= $3 AND ordinal < $4)";
            return tx.sql.run(delete, &[&self.thread, &self.edit, &self.start, &self.stop]);
        }
        // A deleted thread needs of its parent only what its own branches need.
        let select = "SELECT min(reasoning_from) FROM thread_branches WHERE parent = $1";
        let parent: Option<i64> = if let Some(reasoning_from) = tx.sql.one::<Option<i64>>(select, &[&self.thread])? {
            let update = "UPDATE thread_branches SET reasoning_from = $2
                WHERE thread = $1 AND reasoning_from < $2 AND reasoning_from < start RETURNING parent";
            tx.sql.optional(update, &[&self.thread, &reasoning_from])?
        } else {
            tx.sql.run("DELETE FROM thread_gaps WHERE thread = $1", &[&self.thread])?;
            tx.sql.run("DELETE FROM threads WHERE id = $1", &[&self.thread])?;
            tx.sql.optional("DELETE FROM thread_branches WHERE thread = $1 RETURNING parent", &[&self.thread])?
        };
        parent.map_or(Ok(()), |parent| tx.sql.run("UPDATE thread_gaps SET is_due = TRUE WHERE thread = $1", &[&parent]))
    }
}
