//! End users, whom requests name in `user` or `safety_identifier`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::scope::Scope;
use super::threads::Thread;
use super::transaction::{Tx, key_of};
use super::{file_owners, file_uses, files, gc, jobs, responses, texts};
use crate::error::{ApiError, Result};
use crate::ids::{Key, LogId};
use crate::store::{EndUsers, Page};

/// Threads that one transaction of an erasure deletes.
const BATCH: i64 = 32;

/// The record of an erasure, with which it can be applied again. It does not reveal the user's name.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Erasure {
    pub tenant: String,
    pub digest: Key,
    pub erased_at_ms: i64,
}

pub fn keys(tx: &Tx<'_>, users: &EndUsers) -> Vec<Key> {
    users.names.iter().map(|name| tx.user(name)).chain(users.quoted.iter().copied()).collect()
}

/// Stores the names that are new, and returns the keys of all users.
pub fn register(tx: &Tx<'_>, users: &EndUsers) -> Result<Vec<Key>> {
    for name in &users.names {
        let user = tx.user(name);
        if locked_name(tx, user)?.is_none() {
            set_name(tx, user, Some(texts::add(tx, name)?))?;
        }
    }
    Ok(keys(tx, users))
}

/// Returns 0 for a user who was never erased.
pub(super) fn erased_at(tx: &Tx<'_>, user: Key, locks: bool) -> Result<i64> {
    let select = match locks {
        true => "SELECT erased_at FROM end_users WHERE tenant = $1 AND id = $2 FOR SHARE",
        false => "SELECT erased_at FROM end_users WHERE tenant = $1 AND id = $2",
    };
    Ok(tx.sql.optional(select, &[&tx.tenant, &user.bytes()])?.unwrap_or(0))
}

/// Lists the users in the order of their digests.
pub fn list(tx: &Tx<'_>, page: &Page) -> Result<(Vec<Value>, bool)> {
    let after = page.after.as_ref().map(|name| tx.user(name)).unwrap_or_default();
    let select = "SELECT name FROM end_users WHERE tenant = $1 AND id > $2 AND name IS NOT NULL ORDER BY id LIMIT $3";
    let names = tx.sql.column(select, &[&tx.tenant, &after.bytes(), &(page.limit as i64 + 1)])?;
    let describe = |name| Ok(json!({"id": texts::read_string(tx, name)?, "object": "user"}));
    Ok(page.cut(names.into_iter().map(describe).collect::<Result<_>>()?))
}

pub fn describe(tx: &Tx<'_>, name: &str) -> Result<Value> {
    let user = tx.user(name);
    let erasure = Erasure { tenant: tx.tenant.to_owned(), digest: user, erased_at_ms: erased_at(tx, user, false)? };
    Ok(json!({
        "id": name,
        "object": "user",
        "conversations": tx.sql.one::<i64>("SELECT count(*) FROM thread_users WHERE end_user = $1", &[&user.bytes()])?,
        "erasure": (erasure.erased_at_ms > 0).then_some(erasure),
        "pending_deletions": jobs::pending_deletions(tx)?,
    }))
}

pub fn conversations(tx: &Tx<'_>, user: Key, page: &Page) -> Result<(Vec<Value>, bool)> {
    let after = page.after.as_ref().map(|id| {
        let found = LogId::of_conversation(id).map(|name| Thread::by_name(tx, name, false)).transpose()?.flatten();
        found.map(|thread| thread.id).ok_or_else(|| ApiError::not_found("Conversation", id).at("after"))
    });
    let found = threads(tx, user, after.transpose()?, page.is_ascending, page.limit as i64 + 1)?;
    Ok(page.cut(found.iter().map(|thread| describe_thread(tx, thread)).collect::<Result<_>>()?))
}

pub(super) fn threads(
    tx: &Tx<'_>,
    user: Key,
    after: Option<i64>,
    is_ascending: bool,
    limit: i64,
) -> Result<Vec<Thread>> {
    let (select, first) = match is_ascending {
        true => ("SELECT thread FROM thread_users WHERE end_user = $1 AND thread > $2 ORDER BY thread LIMIT $3", 0),
        false => (
            "SELECT thread FROM thread_users WHERE end_user = $1 AND thread < $2 ORDER BY thread DESC LIMIT $3",
            i64::MAX,
        ),
    };
    let ids = tx.sql.column(select, &[&user.bytes(), &after.unwrap_or(first), &limit])?;
    ids.into_iter().filter_map(|id| Thread::by_id(tx, id, false).transpose()).collect()
}

pub(super) fn describe_thread(tx: &Tx<'_>, thread: &Thread) -> Result<Value> {
    let head = thread.head(tx)?;
    Ok(json!({
        "id": thread.name.to_string(),
        "object": if thread.is_conversation() { "conversation" } else { "thread" },
        "created_at": head.created_at,
        "metadata": head.metadata,
        "last_response_id": responses::last_of(tx, thread)?,
    }))
}

/// Deletes all that a user has, or had at the time of a former erasure. Returns the reply of the API.
pub async fn erase(scope: &Scope, user: Key, former: Option<i64>) -> Result<Value> {
    // From this commit on, the user's running turns cannot begin a thread.
    let record = move |tx: &Tx<'_>| {
        locked_name(tx, user)?;
        let last = erased_at(tx, user, false)?;
        let time = former.map_or(tx.now.max(last + 1), |time| time.max(last));
        tx.sql.run(
            "UPDATE end_users SET erased_at = $3 WHERE tenant = $1 AND id = $2",
            &[&tx.tenant, &user.bytes(), &time],
        )?;
        jobs::delete_held(tx, user).map(|()| time)
    };
    let erasure =
        Erasure { tenant: scope.tenant.clone(), digest: user, erased_at_ms: scope.write_with_reserve(record).await? };
    let until = former.unwrap_or(i64::MAX);
    let mut threads = 0;
    while let deleted @ 1.. = gc::delete(scope, move |tx| erase_threads(tx, user, until)).await? {
        threads += deleted;
    }
    // The threads have left their uses to the user, so a repeated erasure still finds the files.
    let mut files = 0;
    while let Some(names) = scope.write_with_reserve(move |tx| remaining_files(tx, user, until)).await? {
        for name in names {
            files += usize::from(gc::delete(scope, move |tx| erase_file(tx, name)).await?);
        }
    }
    gc::finish(scope).await?;
    scope.database.pool.purge().await?;
    Ok(json!({"object": "user.deleted", "deleted": true, "conversations": threads, "files": files, "erasure": erasure}))
}

/// Returns the next erasures of all tenants.
pub fn erasures(tx: &Tx<'_>, after: &Erasure) -> Result<Vec<Erasure>> {
    let select = "SELECT tenant, id, erased_at FROM end_users WHERE (tenant, id) > ($1, $2) AND erased_at > 0 ORDER BY tenant, id LIMIT 1000";
    tx.sql.all(select, &[&after.tenant, &after.digest.bytes()], |row| {
        Ok(Erasure { tenant: row.get(0)?, digest: key_of(row.get(1)?)?, erased_at_ms: row.get(2)? })
    })
}

/// Once there are none, it forgets the user's part in all others.
fn remaining_files(tx: &Tx<'_>, user: Key, until: i64) -> Result<Option<Vec<Key>>> {
    let names = file_owners::files_of(tx, user, until)?;
    if names.is_empty() { file_uses::forget(tx, user, until).map(|()| None) } else { Ok(Some(names)) }
}

/// Returns `false` if somebody else has deleted it.
fn erase_file(tx: &Tx<'_>, name: Key) -> Result<bool> {
    let Some(uploaders) = files::erase(tx, name)? else { return Ok(false) };
    forget_unused_names(tx, uploaders.into_iter().collect()).map(|()| true)
}

/// Deletes some of the user's threads, and returns their number.
fn erase_threads(tx: &Tx<'_>, user: Key, until: i64) -> Result<usize> {
    let select = "SELECT thread FROM thread_users WHERE end_user = $1 AND since <= $2 ORDER BY thread LIMIT $3";
    // The other users of a thread can be other names of the same person.
    let threads = tx.sql.column(select, &[&user.bytes(), &until, &BATCH])?;
    let mut named = BTreeSet::from([user]);
    for id in &threads {
        if let Some(thread) = Thread::by_id(tx, *id, true)? {
            named.extend(&thread.state.users);
            thread.delete(tx)?;
        }
        tx.sql.run("DELETE FROM thread_users WHERE end_user = $1 AND thread = $2", &[&user.bytes(), id])?;
    }
    forget_unused_names(tx, named).map(|()| threads.len())
}

fn forget_unused_names(tx: &Tx<'_>, users: BTreeSet<Key>) -> Result<()> {
    for user in users {
        let name = locked_name(tx, user)?;
        let has_data = "SELECT EXISTS (SELECT 1 FROM thread_users WHERE end_user = $1)
            OR EXISTS (SELECT 1 FROM file_requests WHERE end_user = $1 AND is_uploader)";
        if name.is_some() && !tx.sql.one::<bool>(has_data, &[&user.bytes()])? {
            texts::free(tx, name)?;
            set_name(tx, user, None)?;
        }
    }
    Ok(())
}

/// Creates the user's row if necessary.
fn locked_name(tx: &Tx<'_>, user: Key) -> Result<Option<i64>> {
    tx.sql
        .run("INSERT INTO end_users VALUES ($1, $2, NULL, 0) ON CONFLICT DO NOTHING", &[&tx.tenant, &user.bytes()])?;
    tx.sql.one("SELECT name FROM end_users WHERE tenant = $1 AND id = $2 FOR UPDATE", &[&tx.tenant, &user.bytes()])
}

fn set_name(tx: &Tx<'_>, user: Key, name: Option<i64>) -> Result<()> {
    tx.sql.run("UPDATE end_users SET name = $3 WHERE tenant = $1 AND id = $2", &[&tx.tenant, &user.bytes(), &name])
}
