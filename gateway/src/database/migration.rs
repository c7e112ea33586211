//! Moves conversations from sessions into the database.
//!
//! ```text
//! close the session ──> one transaction: replay its records, mark it as moved, add a job that deletes it ──> delete it
//! ```
//! A kill before the commit leaves the session, and one after it leaves the job. Closing keeps a gateway without a database from
//! acknowledging a turn that the copy lacks.

use std::collections::HashMap;
use std::time::Duration;

use super::keys::unreadable;
use super::responses::{self, ResponseRow};
use super::scope::{Database, Scope};
use super::threads::Thread;
use super::transaction::Tx;
use super::{gc, jobs};
use crate::error::Result;
use crate::ids::LogId;
use crate::store::{Access, Change, ConversationHead, Logs, Record, Settings};

/// Returns whether this call has moved it.
pub(super) async fn move_log(database: &Database, access: &Access, id: LogId) -> Result<bool> {
    let scope = database.of(access);
    if has_moved(&scope, id).await? {
        return Ok(false);
    }
    let logs = Logs::open(&access.tenant).await?;
    let Some((records, ttl)) = logs.close(id, &access.memory).await? else { return Ok(false) };
    let has_deletions =
        records.iter().any(|record| matches!(record, Record::ItemDeleted(_) | Record::ResponseDeleted(_)));
    let import = move |tx: &Tx<'_>| {
        if mark(tx, id, jobs::LEASE)? { replay(tx, id, &records, ttl).map(|()| true) } else { Ok(false) }
    };
    let has_moved = scope.write(import).await?;
    if logs.erase(&id.to_string()).await.is_ok() {
        scope.write(move |tx| jobs::cancel(tx, jobs::DELETE_LOG, &id.to_string())).await?;
    }
    if has_deletions {
        gc::finish(&scope).await?;
    }
    Ok(has_moved)
}

/// As [`move_log`], but also deletes the session of a conversation that has moved before, which a backup of KVKeep can bring back.
pub async fn move_or_delete(database: &Database, access: &Access, logs: &Logs, id: LogId) -> Result<bool> {
    match has_moved(&database.of(access), id).await? {
        true => logs.erase(&id.to_string()).await.map(|_| false),
        false => move_log(database, access, id).await,
    }
}

async fn has_moved(scope: &Scope, id: LogId) -> Result<bool> {
    let select = "SELECT EXISTS (SELECT 1 FROM moved WHERE name = $1 AND tenant = $2)";
    scope.read(move |tx| tx.sql.one(select, &[&id.key().bytes(), &tx.tenant])).await
}

/// Deletes a log that is too damaged to move.
pub(super) fn discard(tx: &Tx<'_>, id: LogId) -> Result<()> {
    mark(tx, id, Duration::ZERO)?;
    jobs::delete_session(tx, &id.to_string())
}

/// Returns `false` if another gateway was faster.
fn mark(tx: &Tx<'_>, id: LogId, delete_after: Duration) -> Result<bool> {
    let insert = "INSERT INTO moved VALUES ($1, $2) ON CONFLICT DO NOTHING RETURNING tenant";
    let is_new = tx.sql.optional::<String>(insert, &[&id.key().bytes(), &tx.tenant])?.is_some();
    jobs::add(tx, jobs::DELETE_LOG, &id.to_string(), delete_after).map(|()| is_new)
}

fn replay(tx: &Tx<'_>, id: LogId, records: &[Record], ttl: Option<Duration>) -> Result<()> {
    let head = match records.first() {
        Some(Record::Conversation { created_at, metadata, .. }) => {
            Some(ConversationHead { created_at: *created_at, metadata: metadata.clone() })
        }
        Some(_) => None,
        None => return Ok(()),
    };
    let mut thread = Thread::create(tx, id, head.as_ref())?;
    let mut all_settings = HashMap::new();
    let mut deleted = Vec::new();
    for record in records {
        match record {
            Record::Conversation { items, .. } | Record::Items(items) => thread.append(tx, items)?,
            Record::Metadata(metadata) => thread.change(tx, &Change::Metadata(metadata.clone()))?,
            Record::ItemDeleted(item) => unless_gone(thread.change(tx, &Change::ItemDeleted(item.clone())))?,
            Record::ResponseDeleted(response) => deleted.push(response),
            Record::Response { head, inherited, input, output } => {
                if let Some(parent) = &head.parent {
                    let parent = ResponseRow::find(tx, parent, false)?;
                    let name = parent.thread.name;
                    thread = parent.continued(tx, name)?;
                    if thread.name != name {
                        jobs::hold(tx, thread.name.key(), &id.to_string(), ttl)?;
                    }
                }
                let settings = match &head.settings {
                    Settings::Own(settings) => *all_settings.entry(&head.id).or_insert(settings),
                    Settings::SameAs(holder) => *all_settings.get(holder).ok_or_else(unreadable)?,
                };
                [inherited, input, output].into_iter().try_for_each(|items| thread.append(tx, items))?;
                responses::insert(tx, &thread, &head.fields, settings, output.len())?;
            }
        }
        thread.expires_at = ttl.filter(|_| !thread.is_conversation()).map(|ttl| tx.after(ttl));
        thread.save(tx)?;
    }
    // A response can have been continued while it was being deleted.
    deleted
        .into_iter()
        .try_for_each(|id| unless_gone(ResponseRow::find(tx, id, false).and_then(|response| response.delete(tx))))
}

/// Two clients can have deleted the same thing.
fn unless_gone(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}
