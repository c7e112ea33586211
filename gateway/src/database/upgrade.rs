//! The part of the migration to version 2 of the schema that needs more than SQL.
//!
//! Version 1 noted only whom the requests for a file named, so the threads that used it must be found by reading their items.

use std::collections::{BTreeMap, BTreeSet};

use super::file_uses::{self, FileUse, NOBODY};
use super::keys::Keyring;
use super::texts::FREE_DIGESTS;
use super::threads::Thread;
use super::transaction::{Tx, from_json, key_of};
use crate::error::Result;
use crate::ids::Key;
use crate::item::ItemBody;
use crate::sql::Sql;
use crate::store::UNREADABLE;

/// Texts that one statement reads.
const BATCH: i64 = 1000;

/// Selects the requests for the `user_data` without a named uploader.
macro_rules! requests {
    ($table:literal) => {
        concat!(
            "SELECT f.name, f.id, f.tenant, u.request, u.end_user, u.since FROM files f JOIN ",
            $table,
            " u ON u.file = f.id
            WHERE f.purpose = 'user_data' AND f.id NOT IN (SELECT file FROM ",
            $table,
            " WHERE is_uploader) ORDER BY u.since"
        )
    };
}

struct UsedFile {
    id: i64,
    tenant: String,
    first_used_at: i64,
    /// By the number of the request.
    requests: BTreeMap<i64, FileUse>,
    /// By the id of the thread.
    threads: BTreeMap<i64, FileUse>,
}

impl UsedFile {
    /// A request counts by itself unless it can have been a turn of one of the threads.
    fn uses(&self) -> impl Iterator<Item = &FileUse> {
        let is_turn = |request: &FileUse| {
            self.threads.values().any(|turn| request.users.contains(&NOBODY) || request.users.is_subset(&turn.users))
        };
        self.requests.values().filter(move |request| !is_turn(request)).chain(self.threads.values())
    }
}

/// Follows `2.sql` in its transaction.
pub fn finish(sql: &dyn Sql, keys: &Keyring) -> Result<()> {
    let tx = &Tx { sql, keys, tenant: "", now: 0, memory: None, released: &Default::default() };
    tx.sql.run("INSERT INTO freed_texts SELECT id, 0 FROM texts WHERE digest >= $1", &[&FREE_DIGESTS])?;
    used_files(tx, requests!("file_requests"))?.values().flat_map(UsedFile::uses).try_for_each(|each| each.insert(tx))
}

/// Returns their ids and names, from a database that still has version 1.
pub fn files_used_only_by(tx: &Tx<'_>, user: Key) -> Result<Vec<(i64, Key)>> {
    let mut files = used_files(tx, requests!("file_users"))?;
    files.retain(|_, file| file.uses().all(|each| each.users.contains(&user)));
    Ok(files.into_iter().map(|(name, file)| (file.id, name)).collect())
}

fn used_files(tx: &Tx<'_>, requests: &'static str) -> Result<BTreeMap<Key, UsedFile>> {
    let mut files = BTreeMap::new();
    tx.sql.each(requests, &[], &mut |row| {
        let id = row.get(1)?;
        let since = row.get(5)?;
        let file = files.entry(key_of(row.get(0)?)?).or_insert(UsedFile {
            id,
            tenant: row.get(2)?,
            first_used_at: since,
            requests: BTreeMap::new(),
            threads: BTreeMap::new(),
        });
        let request = FileUse { file: id, thread: NOBODY, users: BTreeSet::new(), since };
        file.requests.entry(row.get(3)?).or_insert(request).users.insert(key_of(row.get(4)?)?);
        Ok(())
    })?;
    let mut after = (!files.is_empty()).then_some(i64::MIN);
    while let Some(last) = after.take() {
        let mut mentions = Vec::new();
        let select = "SELECT id, body FROM texts t WHERE id > $1 AND EXISTS (SELECT 1 FROM items WHERE body = t.id AND body > $1) ORDER BY id LIMIT $2";
        tx.sql.each(select, &[&last, &BATCH], &mut |row| {
            let text: i64 = row.get(0)?;
            after = Some(text);
            mentions.extend(files_in(tx, &row.get::<Vec<u8>>(1)?).into_iter().map(|name| (text, name)));
            Ok(())
        })?;
        for (text, name) in mentions {
            if let Some(file) = files.get_mut(&name) {
                add_threads(tx, file, text)?;
            }
        }
    }
    Ok(files)
}

/// A damaged text names none, so that it cannot prevent the migration.
fn files_in(tx: &Tx<'_>, stored: &[u8]) -> BTreeSet<Key> {
    let json = tx.keys.unseal(stored).ok().filter(|json| memchr::memmem::find(json, b"\"file_id\"").is_some());
    file_uses::named_in(&json.and_then(|json| from_json::<ItemBody>(json).ok()))
}

fn add_threads(tx: &Tx<'_>, file: &mut UsedFile, text: i64) -> Result<()> {
    let tx = &Tx { tenant: &file.tenant, ..*tx };
    for id in tx.sql.column("SELECT DISTINCT thread FROM items WHERE body = $1", &[&text])? {
        let thread = match Thread::by_id(tx, id, false) {
            Err(error) if error.code == UNREADABLE => None,
            found => found?,
        };
        if let Some(Thread { name, state, .. }) = thread {
            let users = state.users.into_iter().collect();
            file.threads.insert(id, FileUse { file: file.id, thread: name.key(), users, since: file.first_used_at });
        }
    }
    Ok(())
}
