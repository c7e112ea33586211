//! Stored responses, each of which marks a range of its thread's items as its output.

use std::ops::Range;

use serde_json::{Map, Value};

use super::bookmark::{Bookmark, Digests};
use super::items::Span;
use super::texts;
use super::threads::{self, Thread};
use super::transaction::{Tx, from_json, to_json};
use crate::error::{ApiError, Result};
use crate::ids::{LogId, member_bytes};
use crate::sql::Param;
use crate::store::whole_response;

/// Responses with an equal history that a lookup examines. Only short histories are common to many users.
const MAX_EQUAL: i64 = 16;
/// The digits of a digest in the index `responses_by_history`.
const INDEXED_DIGITS: usize = 12;

pub struct ResponseRow {
    pub thread: Thread,
    pub bookmark: Bookmark,
    output: Range<i64>,
    settings: i64,
    metadata: Option<i64>,
    fields: String,
}

impl ResponseRow {
    /// `locks` its thread.
    pub fn find(tx: &Tx<'_>, id: &str, locks: bool) -> Result<Self> {
        let name = member_bytes(id).filter(|_| id.starts_with("resp_"));
        for thread in tx.sql.column("SELECT thread FROM responses WHERE name = $1", &[&name])? {
            let Some(thread) = Thread::by_id(tx, thread, locks)?.filter(|thread| !thread.has_expired(tx)) else {
                continue;
            };
            let select = "SELECT first_output, output_end, settings, metadata, fields, bookmark FROM responses WHERE name = $1 AND thread = $2";
            let found = tx.sql.all(select, &[&name, &thread.id], |row| {
                let output = row.get(0)?..row.get(1)?;
                let bookmark = if output.end <= thread.state.edited_at {
                    Bookmark::unknown()
                } else {
                    from_json(row.get::<String>(5)?)?
                };
                Ok(Self {
                    thread: thread.clone(),
                    bookmark,
                    output,
                    settings: row.get(2)?,
                    metadata: row.get(3)?,
                    fields: row.get(4)?,
                })
            });
            if let Some(found) = found?.pop() {
                return Ok(found);
            }
        }
        Err(ApiError::not_found("Response", id))
    }

    /// Returns a response that ends this history in a suitable thread, which it locks.
    pub fn by_history(tx: &Tx<'_>, digests: Digests, suits: impl Fn(&Thread) -> bool) -> Result<Option<Self>> {
        let select =
            "SELECT name, thread FROM responses WHERE substr(bookmark, 25, 12) = $1 ORDER BY thread DESC LIMIT $2";
        let digits = &String::from(digests.messages)[..INDEXED_DIGITS];
        for (id, thread) in tx.sql.all(select, &[&digits, &MAX_EQUAL], |row| Ok((id_of(row.get(0)?), row.get(1)?)))? {
            if Thread::by_id(tx, thread, false)?.is_some_and(|thread| suits(&thread)) {
                match Self::find(tx, &id, true) {
                    Ok(found) if found.bookmark.digests.messages == digests.messages && suits(&found.thread) => {
                        return Ok(Some(found));
                    }
                    Err(error) if !error.is_not_found() => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(None)
    }

    /// Whether a successor can extend its thread.
    pub fn is_last(&self) -> bool {
        !self.thread.is_conversation() && self.output.end == self.thread.state.length
    }

    pub fn input(&self) -> Span {
        Span { ordinals: 0..self.output.start, ..self.history() }
    }

    /// Returns its input and output.
    pub fn history(&self) -> Span {
        Span { reasoning_from: self.bookmark.reasoning_from, ..self.thread.span(0..self.output.end) }
    }

    pub fn to_json(&self, tx: &Tx<'_>) -> Result<Value> {
        let mut fields: Map<_, _> = from_json(&self.fields)?;
        fields.insert("metadata".to_owned(), threads::metadata(tx, self.metadata)?.into());
        let settings = texts::read_json(tx, self.settings)?;
        let output = self.thread.span(self.output.clone()).all(tx)?;
        Ok(whole_response(&fields, &settings, output.iter().collect()))
    }

    /// Returns the thread for a successor: its own, or else a branch with this name.
    pub fn continued(self, tx: &Tx<'_>, name: LogId) -> Result<Thread> {
        if self.is_last() && name == self.thread.name {
            return Ok(self.thread);
        }
        let name = if name == self.thread.name { LogId::for_database() } else { name };
        self.branch(tx, name)
    }

    /// Returns a branch for a client that has resent its history, possibly with other reasoning.
    pub fn resent(mut self, tx: &Tx<'_>, name: LogId, digests: Digests) -> Result<Thread> {
        self.bookmark.adopt(digests, self.output.end);
        self.branch(tx, name)
    }

    fn branch(mut self, tx: &Tx<'_>, name: LogId) -> Result<Thread> {
        let mut branch = Thread::create(tx, name, None)?;
        self.thread.state.users.iter().try_for_each(|user| branch.join(tx, *user))?;
        branch.state.length = self.output.end;
        branch.state.bookmark = self.bookmark;
        branch.state.scope = self.thread.state.scope;
        branch.inherit(tx, &mut self.thread)?;
        Ok(branch)
    }

    /// Deletes the response, and the items that no remaining response has in its history.
    pub fn delete(self, tx: &Tx<'_>) -> Result<()> {
        let delete = "DELETE FROM responses WHERE thread = $1 AND output_end = $2 RETURNING settings, metadata";
        delete_rows(tx, delete, &[&self.thread.id, &self.output.end])?;
        if !self.is_last() {
            return Ok(());
        }
        let Some(last) = last_of(tx, &self.thread)? else { return self.thread.delete(tx) };
        let Self { mut thread, bookmark, output, .. } = Self::find(tx, &last, false)?;
        thread.add_gap(tx, output.end..self.output.end)?;
        thread.state.length = output.end;
        thread.state.bookmark = bookmark;
        thread.forget_cache(tx)?;
        thread.save(tx)
    }
}

/// Stores a response whose output is the last `outputs` items of the thread.
pub fn insert(
    tx: &Tx<'_>,
    thread: &Thread,
    fields: &Map<String, Value>,
    settings: &Map<String, Value>,
    outputs: usize,
) -> Result<()> {
    let mut fields = fields.clone();
    let state = &thread.state;
    let name = fields.get("id").and_then(Value::as_str).and_then(member_bytes);
    let metadata =
        fields.shift_remove("metadata").filter(|metadata| metadata.as_object().is_some_and(|pairs| !pairs.is_empty()));
    let metadata = metadata.map(|metadata| texts::add(tx, metadata.to_string())).transpose()?;
    let settings = texts::share(tx, state.scope, &to_json(settings)?)?;
    let first = state.length - outputs as i64;
    tx.sql.run(
        "INSERT INTO responses VALUES ($1, $2, $3, $4, $5, $6, $7, $8)",
        &[
            &name,
            &thread.id,
            &first,
            &state.length,
            &settings,
            &metadata,
            &to_json(&fields)?,
            &to_json(&state.bookmark)?,
        ],
    )
}

/// Runs a statement that deletes responses and returns their settings and metadata. Returns their number.
pub fn delete_rows(tx: &Tx<'_>, delete: &'static str, params: &[&dyn Param]) -> Result<i64> {
    let rows = tx.sql.all(delete, params, |row| Ok((row.get(0)?, row.get::<Option<i64>>(1)?)))?;
    texts::free(tx, rows.iter().filter_map(|(_, metadata)| *metadata))?;
    texts::release(tx, rows.iter().map(|(settings, _)| *settings).collect());
    Ok(rows.len() as i64)
}

pub fn last_of(tx: &Tx<'_>, thread: &Thread) -> Result<Option<String>> {
    Ok(tx
        .sql
        .optional("SELECT name FROM responses WHERE thread = $1 ORDER BY output_end DESC LIMIT 1", &[&thread.id])?
        .map(id_of))
}

/// Returns the ids of the responses whose last item is in a span.
pub fn ending_in(tx: &Tx<'_>, span: &Span) -> Result<Vec<String>> {
    let select =
        "SELECT name FROM responses WHERE thread = $1 AND output_end > $2 AND output_end <= $3 ORDER BY output_end";
    tx.sql.all(select, &[&span.thread, &span.ordinals.start, &span.ordinals.end], |row| row.get(0).map(id_of))
}

fn id_of(name: Vec<u8>) -> String {
    format!("resp_{}", hex::encode(name))
}
