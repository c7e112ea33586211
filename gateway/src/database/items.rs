//! The items of threads.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::LazyLock;

use super::bookmark::Excerpt;
use super::branches::{self, Piece, Place, Sharing};
use super::texts;
use super::transaction::{Tx, from_json, to_json};
use crate::error::{ApiError, Result};
use crate::ids::{Key, member_bytes};
use crate::item::{Item, ItemBody, ItemStatus};
use crate::memory::working_bytes;
use crate::sql::{Param, Row};
use crate::store::Page;
use crate::truncation;

/// Items that one statement looks up.
const BATCH: usize = 32;

/// For [`each_row`], which supplies the first parameter.
macro_rules! select {
    ($rest:literal) => {
        concat!("SELECT i.name, i.is_complete, (SELECT body FROM texts WHERE id = i.body AND length(body) <= $1), i.ordinal, i.thread,
            (SELECT length(body) FROM texts WHERE id = i.body) FROM items i ", $rest)
    };
}

const ASCENDING: &str = select!(
    "WHERE thread = $2 AND ordinal >= $3 AND ordinal < $4 AND (ordinal >= $5 OR NOT is_reasoning) ORDER BY ordinal LIMIT $6"
);
const DESCENDING: &str = select!(
    "WHERE thread = $2 AND ordinal >= $3 AND ordinal < $4 AND (ordinal >= $5 OR NOT is_reasoning) ORDER BY ordinal DESC LIMIT $6"
);
/// Branches from version 1 of the schema repeat the names of their items, and the oldest thread answers for them.
static BY_NAMES: LazyLock<String> = LazyLock::new(|| {
    let names: Vec<_> = (0..BATCH).map(|index| format!("${}", index + 4)).collect();
    let oldest = "SELECT o.thread FROM items o JOIN threads t ON t.id = o.thread
        WHERE o.name = i.name AND t.tenant = $2 AND coalesce(t.expires_at, $3) >= $3 ORDER BY o.thread LIMIT 1";
    format!("{} ({}) AND i.thread = ({oldest})", select!("WHERE i.name IN"), names.join(", "))
});

/// Consecutive items of a thread.
#[derive(Clone)]
pub struct Span {
    pub thread: i64,
    pub sharing: Sharing,
    pub ordinals: Range<i64>,
    pub reasoning_from: i64,
}

pub struct ItemRow {
    pub item: Item,
    pub ordinal: i64,
    pub thread: i64,
    bytes: usize,
    /// What a turn allocates for it.
    memory: u64,
}

impl ItemRow {
    pub fn place(&self) -> Place {
        Place { thread: self.thread, ordinal: self.ordinal, is_reasoning: self.item.body.is_reasoning() }
    }
}

impl Span {
    pub fn pieces(&self, tx: &Tx<'_>) -> Result<Vec<Piece>> {
        branches::pieces(tx, self.thread, self.sharing, &self.ordinals)
    }

    pub fn all(&self, tx: &Tx<'_>) -> Result<Vec<Item>> {
        Ok(self.read(tx, true, i64::MAX)?.into_iter().map(|row| row.item).collect())
    }

    /// Returns one page of items, and whether more items follow.
    pub fn page(mut self, tx: &Tx<'_>, page: &Page) -> Result<(Vec<Item>, bool)> {
        if let Some(id) = &page.after {
            let after = self.ordinal_of(tx, id).map_err(|error| error.at("after"))?;
            self.ordinals = if page.is_ascending { after + 1..self.ordinals.end } else { self.ordinals.start..after };
        }
        let rows = self.read(tx, page.is_ascending, page.limit as i64 + 1)?;
        Ok(page.cut(rows.into_iter().map(|row| row.item).collect()))
    }

    pub fn ordinal_of(&self, tx: &Tx<'_>, id: &str) -> Result<i64> {
        let pieces = self.pieces(tx)?;
        let found = Place::all(tx, id)?.into_iter().find(|place| pieces.iter().any(|piece| piece.contains(place)));
        found.map(|place| place.ordinal).ok_or_else(|| ApiError::not_found("Item", id))
    }

    /// Reads the history of a turn. Beyond `max_bytes`, it shortens the excerpt or fails.
    pub fn history(
        &self,
        tx: &Tx<'_>,
        excerpt: &mut Excerpt,
        max_bytes: usize,
        may_truncate: bool,
    ) -> Result<Vec<ItemRow>> {
        let mut rows = Vec::<ItemRow>::new();
        let mut bytes = 0;
        let mut memory = 0_u64;
        let mut reserved = 0;
        if excerpt.from > 0 && excerpt.first_turn.is_none() {
            excerpt.first_turn = self.first_turn(tx)?;
        }
        for Piece { thread, ordinals: Range { start, end } } in self.pieces_of(tx, excerpt)? {
            each_row(tx, ASCENDING, &[&thread, &start, &end, &self.reasoning_from, &i64::MAX], &mut |row| {
                let mut is_compacted = row.item.body.is_compaction();
                bytes += row.bytes;
                memory += row.memory;
                rows.push(row);
                tx.reserve(memory.saturating_sub(reserved))?;
                reserved = reserved.max(memory);
                while is_compacted || bytes > max_bytes {
                    let items: Vec<_> = rows.iter().map(|row| &row.item).collect();
                    let first = rows.partition_point(|row| row.ordinal < excerpt.from).min(rows.len() - 1);
                    let ordinals: Vec<_> = rows.iter().map(|row| row.ordinal).collect();
                    let cut = match std::mem::take(&mut is_compacted) {
                        true => Some(rows.len() - 1),
                        false if may_truncate => {
                            truncation::next_cut(&items, leading(excerpt, &items, &ordinals), first)
                        }
                        false => return Err(too_long(max_bytes)),
                    };
                    // A single step can exceed the limit, and is cut off when the next one begins.
                    let Some(cut) = cut else { break };
                    *excerpt = shortened(excerpt, &items, &ordinals, cut);
                    rows.retain(|row| row.ordinal >= excerpt.from || excerpt.kept.contains(&row.ordinal));
                    bytes = rows.iter().map(|row| row.bytes).sum();
                    memory = rows.iter().map(|row| row.memory).sum();
                }
                Ok(())
            })?;
        }
        Ok(rows)
    }

    /// Returns the ordinal of the first item that is no instruction.
    fn first_turn(&self, tx: &Tx<'_>) -> Result<Option<i64>> {
        let mut rest = self.clone();
        while let Some(row) = rest.read(tx, true, 1)?.pop() {
            if !row.item.body.is_instruction() {
                return Ok(Some(row.ordinal));
            }
            rest.ordinals.start = row.ordinal + 1;
        }
        Ok(None)
    }

    fn pieces_of(&self, tx: &Tx<'_>, excerpt: &Excerpt) -> Result<Vec<Piece>> {
        let first = excerpt.kept.first().map_or(excerpt.from, |kept| *kept);
        let all = branches::pieces(tx, self.thread, self.sharing, &(first..self.ordinals.end))?;
        let singles = excerpt.kept.iter().map(|ordinal| *ordinal..ordinal + 1);
        let wanted = singles.chain(Some(excerpt.from..self.ordinals.end));
        Ok(wanted.flat_map(|range| all.iter().filter_map(move |piece| piece.within(&range))).collect())
    }

    fn read(&self, tx: &Tx<'_>, is_ascending: bool, limit: i64) -> Result<Vec<ItemRow>> {
        let mut pieces = self.pieces(tx)?;
        if !is_ascending {
            pieces.reverse();
        }
        let statement = if is_ascending { ASCENDING } else { DESCENDING };
        let mut rows = Vec::new();
        for Piece { thread, ordinals: Range { start, end } } in pieces {
            let left = limit - rows.len() as i64;
            if left > 0 {
                rows.extend(all_rows(tx, statement, &[&thread, &start, &end, &self.reasoning_from, &left])?);
            }
        }
        Ok(rows)
    }
}

/// Returns the number of instructions with which the whole history begins. In an excerpt, later ones can follow them directly.
pub fn leading(excerpt: &Excerpt, items: &[&Item], ordinals: &[i64]) -> usize {
    let before = excerpt.first_turn.map(|first| ordinals.partition_point(|ordinal| *ordinal < first));
    truncation::leading(items).min(before.unwrap_or(usize::MAX))
}

/// Returns what is left of an excerpt, whose items have these ordinals, after a cut and after their last compaction.
pub fn shortened(excerpt: &Excerpt, items: &[&Item], ordinals: &[i64], cut: usize) -> Excerpt {
    let cut = cut.max(truncation::last_compaction(items));
    // Without a cut, the excerpt also keeps the items that others have stored before a conversation's first turn has ended.
    let from = if cut == 0 { excerpt.from } else { excerpt.from.max(ordinals[cut]) };
    let leading = leading(excerpt, items, ordinals);
    let first_turn = excerpt.first_turn.or_else(|| ordinals.get(leading).copied()).filter(|_| from > 0);
    let kept = truncation::kept_indices(items, leading, cut).into_iter().map(|index| ordinals[index]);
    Excerpt { kept: kept.take_while(|ordinal| *ordinal < from).collect(), from, first_turn }
}

pub fn insert(tx: &Tx<'_>, thread: i64, ordinal: i64, scope: Key, item: &Item) -> Result<()> {
    let body = texts::share(tx, scope, &to_json(&item.body)?)?;
    let is_complete = item.status == ItemStatus::Completed;
    let insert = "INSERT INTO items VALUES ($1, $2, $3, $4, $5, $6)";
    tx.sql.run(insert, &[&thread, &ordinal, &member_bytes(&item.id), &body, &is_complete, &item.body.is_reasoning()])
}

pub fn row_at(tx: &Tx<'_>, place: &Place) -> Result<Option<ItemRow>> {
    Ok(all_rows(tx, ASCENDING, &[&place.thread, &place.ordinal, &i64::MAX, &0_i64, &1_i64])?.pop())
}

/// Returns the rows with these names in any order, even those that their thread has deleted.
pub fn oldest_rows(tx: &Tx<'_>, ids: &[String]) -> Result<Vec<ItemRow>> {
    let mut found = Vec::new();
    for ids in ids.chunks(BATCH) {
        let names: Vec<_> = ids.iter().cycle().take(BATCH).map(|id| member_bytes(id)).collect();
        let mut params: Vec<&dyn Param> = vec![&tx.tenant, &tx.now];
        params.extend(names.iter().map(|name| name as &dyn Param));
        found.extend(all_rows(tx, BY_NAMES.as_str(), &params)?);
    }
    Ok(found)
}

fn all_rows(tx: &Tx<'_>, statement: &'static str, params: &[&dyn Param]) -> Result<Vec<ItemRow>> {
    let mut rows = Vec::new();
    each_row(tx, statement, params, &mut |row| tx.reserve(row.memory).map(|()| rows.push(row)))?;
    Ok(rows)
}

/// From the first large item on, the statement only finds the largest. It runs again once the request has the memory for that.
fn each_row(
    tx: &Tx<'_>,
    statement: &'static str,
    params: &[&dyn Param],
    visit: &mut dyn FnMut(ItemRow) -> Result<()>,
) -> Result<()> {
    let mut allowed = texts::SMALL_BYTES;
    let mut visited = HashSet::<(i64, i64)>::new();
    loop {
        let mut largest = allowed;
        tx.sql.each(statement, &[&[&allowed as &dyn Param], params].concat(), &mut |row| {
            largest = largest.max(row.get::<Option<i32>>(5)?.unwrap_or(0));
            let is_next = largest == allowed && visited.insert((row.get(3)?, row.get(4)?));
            if is_next { visit(decode(tx, &row)?) } else { Ok(()) }
        })?;
        if largest == allowed {
            return Ok(());
        }
        tx.prepare_for(largest)?;
        allowed = largest;
    }
}

fn decode(tx: &Tx<'_>, row: &Row<'_>) -> Result<ItemRow> {
    let json = tx.keys.unseal(&row.get::<Option<Vec<u8>>>(2)?.unwrap_or_default())?;
    let body: ItemBody = from_json(&json)?;
    let id = [body.id_prefix(), "_", &hex::encode(row.get::<Vec<u8>>(0)?)].concat();
    let status = body.status(row.get(1)?);
    let bytes = json.len();
    let memory = working_bytes(&json);
    Ok(ItemRow { item: Item { id, status, body }, ordinal: row.get(3)?, thread: row.get(4)?, bytes, memory })
}

fn too_long(max_bytes: usize) -> ApiError {
    let message =
        format!("The history exceeds {max_bytes} bytes, the gateway's --max-history-bytes. Use truncation=\"auto\".");
    ApiError { code: crate::error::CONTEXT_EXCEEDED, ..ApiError::invalid("input", message) }
}
