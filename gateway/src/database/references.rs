//! Finds the items that a request names by their ids, which can outlast the thread that added them.

use std::collections::{HashMap, HashSet};

use super::branches::Place;
use super::items::{self, Span};
use super::threads::Thread;
use super::transaction::Tx;
use crate::error::Result;
use crate::item::Item;

/// Finds the threads that have given items. It remembers them, because the references of a request usually form one history.
#[derive(Default)]
struct ThreadFinder {
    /// By the thread with the rows: its items in a thread that still has them.
    known: HashMap<i64, Vec<Span>>,
}

impl ThreadFinder {
    /// Returns a thread of the tenant that has the item, and has neither expired nor been deleted.
    fn find(&mut self, tx: &Tx<'_>, place: &Place) -> Result<Option<i64>> {
        let mut candidates = vec![place.thread];
        while self.known_thread(place).is_none()
            && let Some(id) = candidates.pop()
        {
            if let Some(thread) = Thread::by_id(tx, id, false)?.filter(|thread| !thread.has_expired(tx)) {
                let first = place.ordinal.min(thread.state.sharing.start);
                for piece in thread.span(first..thread.state.length).pieces(tx)? {
                    tx.reserve(size_of::<Span>() as u64)?;
                    self.known.entry(piece.thread).or_default().push(thread.span(piece.ordinals));
                }
                // What a branch has not inherited, it has not passed on.
                if id != place.thread || !thread.state.sharing.has_branched {
                    continue;
                }
            }
            let select = "SELECT thread FROM thread_branches WHERE parent = $1 AND start > $2 ORDER BY thread DESC";
            candidates.extend(tx.sql.column::<i64>(select, &[&id, &place.ordinal])?);
        }
        Ok(self.known_thread(place))
    }

    fn known_thread(&self, place: &Place) -> Option<i64> {
        let has_it = |span: &&Span| {
            span.ordinals.contains(&place.ordinal) && (place.ordinal >= span.reasoning_from || !place.is_reasoning)
        };
        self.known.get(&place.thread)?.iter().find(has_it).map(|span| span.thread)
    }
}

/// Returns the items up to the first one that does not exist, each with a thread that has it.
pub fn find(tx: &Tx<'_>, ids: &[String]) -> Result<Vec<(Item, i64)>> {
    let mut oldest: HashMap<_, _> =
        items::oldest_rows(tx, ids)?.into_iter().map(|row| (row.item.id.clone(), row)).collect();
    let mut finder = ThreadFinder::default();
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for id in ids.iter().filter(|id| seen.insert(*id)) {
        if let Some(row) = oldest.remove(id)
            && let Some(thread) = finder.find(tx, &row.place())?
        {
            found.push((row.item, thread));
        } else if let Some(row) = any_row(tx, id, &mut finder)? {
            found.push(row);
        } else {
            break;
        }
    }
    Ok(found)
}

/// Finds an item in any thread, even if its own thread has just expired or its oldest copy is deleted.
fn any_row(tx: &Tx<'_>, id: &str, finder: &mut ThreadFinder) -> Result<Option<(Item, i64)>> {
    for place in Place::all(tx, id)? {
        if let Some(thread) = finder.find(tx, &place)? {
            return Ok(items::row_at(tx, &place)?.map(|row| (row.item, thread)));
        }
    }
    Ok(None)
}
