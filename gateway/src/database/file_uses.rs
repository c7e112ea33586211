//! Records who has used a file.
//!
//! A use of a file belongs to the users of its request and of its thread, even to those whom only a later request names. It outlasts the
//! thread, because the file does.

use std::collections::{BTreeMap, BTreeSet};

use super::files;
use super::transaction::{Tx, key_of};
use crate::error::Result;
use crate::ids::Key;
use crate::item::{Content, ItemBody};

/// Stands for no user, and for no thread.
pub const NOBODY: Key = Key([0; 16]);

pub struct FileUse {
    pub file: i64,
    pub thread: Key,
    pub users: BTreeSet<Key>,
    pub since: i64,
}

impl FileUse {
    /// Equal uses share their rows.
    pub fn insert(&self, tx: &Tx<'_>) -> Result<()> {
        let mut users: Vec<_> = self.users.iter().filter(|user| **user != NOBODY).map(Key::bytes).collect();
        if users.is_empty() {
            users.push(&[0; 16]);
        }
        let party = tx.keys.digest(&[b"party", self.thread.bytes(), &users.concat()]);
        let insert = "INSERT INTO file_uses VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING";
        for user in users {
            tx.sql.run(insert, &[&self.file, &party.bytes(), &user, &self.thread.bytes(), &self.since])?;
        }
        Ok(())
    }
}

/// Returns the names of the uploads that items contain.
pub fn named_in<'a>(items: impl IntoIterator<Item = &'a ItemBody>) -> BTreeSet<Key> {
    let name = |part: &Content| match part {
        Content::InputFile { file_id: Some(id), .. } => files::name_of(id),
        _ => None,
    };
    items.into_iter().flat_map(ItemBody::parts).filter_map(name).collect()
}

/// The thread need not exist yet.
pub fn record(tx: &Tx<'_>, names: &BTreeSet<Key>, thread: Key, users: &[Key]) -> Result<()> {
    let select = "SELECT id FROM files WHERE name = $1 AND tenant = $2 AND purpose = 'user_data' FOR KEY SHARE";
    for name in names {
        if let Some(file) = tx.sql.optional(select, &[&name.bytes(), &tx.tenant])? {
            FileUse { file, thread, users: users.iter().copied().collect(), since: tx.now }.insert(tx)?;
        }
    }
    Ok(())
}

/// Leaves the uses of a thread that is being deleted to its users.
pub fn detach(tx: &Tx<'_>, thread: Key, users: &[Key]) -> Result<()> {
    let select = "SELECT u.file, u.party, u.end_user, u.since FROM file_uses u JOIN files f ON f.id = u.file
        WHERE u.thread = $1 AND f.tenant = $2 FOR KEY SHARE OF f";
    let mut uses = BTreeMap::new();
    tx.sql.each(select, &[&thread.bytes(), &tx.tenant], &mut |row| {
        let file = row.get(0)?;
        let since = row.get(3)?;
        let new = || FileUse { file, thread: NOBODY, users: users.iter().copied().collect(), since };
        uses.entry((file, key_of(row.get(1)?)?)).or_insert_with(new).users.insert(key_of(row.get(2)?)?);
        Ok(())
    })?;
    for ((file, party), detached) in uses {
        tx.sql.run("DELETE FROM file_uses WHERE file = $1 AND party = $2", &[&file, &party.bytes()])?;
        detached.insert(tx)?;
    }
    Ok(())
}

/// Forgets how an erased user has used the files that remain, which can leave one to another user alone.
pub fn forget(tx: &Tx<'_>, user: Key, until: i64) -> Result<()> {
    let delete = "DELETE FROM file_uses WHERE (file, party) IN (SELECT file, party FROM file_uses WHERE end_user = $1 AND since <= $2)";
    tx.sql.run(delete, &[&user.bytes(), &until])?;
    tx.sql.run("DELETE FROM file_requests WHERE end_user = $1 AND since <= $2", &[&user.bytes(), &until])
}
