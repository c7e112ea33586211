//! The table with all that users have written.
//!
//! In SQLite, [`super::reclaim`] deletes the freed rows later. Small ones between others stay zeroed and are used again, since new rows
//! would never fill such holes. The digest of a free row is its size and id, which makes the index of digests the list of free rows too.

use serde::de::DeserializeOwned;

use super::transaction::{Tx, from_json};
use crate::error::Result;
use crate::ids::Key;
use crate::memory::{COPIES, tree_bytes};

/// The first byte of a digest.
const SHARED: u8 = 0;
const OWN: u8 = 1;
const FREE: u8 = 2;
/// Sorts before the digests of free rows, and after all others.
pub const FREE_DIGESTS: &[u8] = &[FREE];
/// Free rows that add up to more are deleted.
pub const MAX_REUSED_BYTES: usize = 4096;
/// Bytes of the scope with which a digest continues, so that one user's texts are close in the index.
const SCOPE_BYTES: usize = 3;
const MIN_SIZE_STEP: usize = 32;
/// A larger text is loaded only once the request has the memory for it.
pub const SMALL_BYTES: i32 = 48 << 10;

/// Stores a text unless it exists within `scope`, which stands for a tenant and end user. [`release`] is the counterpart.
pub fn share(tx: &Tx<'_>, scope: Key, text: &str) -> Result<i64> {
    let digest = digest(SHARED, scope, tx.keys.digest(&[b"text", tx.tenant.as_bytes(), &scope.0, text.as_bytes()]));
    let found = tx.sql.optional("SELECT id FROM texts WHERE digest = $1 FOR KEY SHARE", &[&digest])?;
    found.map_or_else(|| insert(tx, &digest, text.as_bytes()), Ok)
}

/// Stores a text for one row alone. [`free`] is the counterpart.
pub fn add(tx: &Tx<'_>, text: impl AsRef<[u8]>) -> Result<i64> {
    insert(tx, &digest(OWN, Key::default(), Key::random()), text.as_ref())
}

pub fn read(tx: &Tx<'_>, id: i64) -> Result<Vec<u8>> {
    let small = "SELECT body FROM texts WHERE id = $1 AND length(body) <= $2";
    let stored: Vec<u8> = match tx.sql.optional(small, &[&id, &SMALL_BYTES])? {
        Some(stored) => stored,
        None => {
            tx.prepare_for(tx.sql.one("SELECT length(body) FROM texts WHERE id = $1", &[&id])?)?;
            tx.sql.one("SELECT body FROM texts WHERE id = $1", &[&id])?
        }
    };
    tx.reserve(COPIES * stored.len() as u64)?;
    tx.keys.unseal(&stored)
}

pub fn read_json<T: DeserializeOwned>(tx: &Tx<'_>, id: i64) -> Result<T> {
    let json = read(tx, id)?;
    tx.reserve(tree_bytes(&json))?;
    from_json(json)
}

pub fn read_string(tx: &Tx<'_>, id: i64) -> Result<String> {
    String::from_utf8(read(tx, id)?).map_err(|_| super::keys::unreadable())
}

/// Frees those of the shared texts that nothing uses at the end of the transaction.
pub fn release(tx: &Tx<'_>, ids: Vec<i64>) {
    tx.released.borrow_mut().extend(ids);
}

/// Comes after all other locks of a transaction, and takes its own in order, so that deletions do not deadlock.
pub fn collect(tx: &Tx<'_>) -> Result<()> {
    for id in tx.released.take() {
        // Whoever deletes the use that this locks must wait, and then decides. Turns that add a use need not wait.
        let finds = |select| tx.sql.optional::<i64>(select, &[&id]).map(|found| found.is_some());
        if finds("SELECT thread FROM items WHERE body = $1 LIMIT 1 FOR KEY SHARE SKIP LOCKED")?
            || finds("SELECT thread FROM responses WHERE settings = $1 LIMIT 1 FOR KEY SHARE SKIP LOCKED")?
        {
            continue;
        }
        // This waits for those who are adding or removing a use, so that the next statement sees their result.
        finds("SELECT id FROM texts WHERE id = $1 FOR UPDATE")?;
        if !finds(
            "SELECT thread FROM items WHERE body = $1 UNION ALL SELECT thread FROM responses WHERE settings = $1 LIMIT 1",
        )? {
            free(tx, [id])?;
        }
    }
    Ok(())
}

/// A large text stays in SQLite until the next garbage collection.
pub fn free(tx: &Tx<'_>, ids: impl IntoIterator<Item = i64>) -> Result<()> {
    for id in ids {
        if tx.sql.is_postgres() {
            tx.sql.run("DELETE FROM texts WHERE id = $1", &[&id])?;
        } else if let Some(size) = tx.sql.optional::<i32>("SELECT length(body) FROM texts WHERE id = $1", &[&id])? {
            let size = size as usize;
            if size <= MAX_REUSED_BYTES {
                overwrite(tx, id, &free_digest(size, id), &vec![0; size])?;
            } else {
                tx.sql.run("UPDATE texts SET digest = $2 WHERE id = $1", &[&id, &free_digest(size, id)])?;
            }
            tx.sql.run("INSERT INTO freed_texts VALUES ($1, 0) ON CONFLICT (id) DO UPDATE SET zeroed = 0", &[&id])?;
        }
    }
    Ok(())
}

fn insert(tx: &Tx<'_>, digest: &[u8], text: &[u8]) -> Result<i64> {
    let mut body = tx.keys.seal(text);
    // Eight sizes for each doubling.
    let size = body.len().next_multiple_of(MIN_SIZE_STEP.max(body.len().next_power_of_two() / 16));
    if let Some((id, size)) = free_row(tx, size)? {
        body.resize(size, 0);
        return overwrite(tx, id, digest, &body).map(|()| id);
    }
    body.resize(size, 0);
    tx.sql.one("INSERT INTO texts (digest, body) VALUES ($1, $2) RETURNING id", &[&digest, &body])
}

/// Returns the id and size of the smallest free row of which a body fills at least half.
fn free_row(tx: &Tx<'_>, size: usize) -> Result<Option<(i64, usize)>> {
    if tx.sql.is_postgres() || size > MAX_REUSED_BYTES {
        return Ok(None);
    }
    let select = "SELECT id, length(body) FROM texts WHERE digest BETWEEN $1 AND $2 ORDER BY digest LIMIT 1";
    let largest = free_digest(MAX_REUSED_BYTES.min(2 * size), i64::MAX);
    let found =
        tx.sql.all(select, &[&free_digest(size, 0), &largest], |row| Ok((row.get(0)?, row.get::<i64>(1)? as usize)));
    Ok(found?.pop())
}

fn overwrite(tx: &Tx<'_>, id: i64, digest: &[u8], body: &[u8]) -> Result<()> {
    tx.sql.run("UPDATE texts SET digest = $2, body = $3 WHERE id = $1", &[&id, &digest, &body])
}

fn digest(kind: u8, scope: Key, rest: Key) -> Vec<u8> {
    [&[kind][..], &scope.0[..SCOPE_BYTES], &rest.0].concat()
}

fn free_digest(size: usize, id: i64) -> Vec<u8> {
    digest(FREE, Key::default(), Key(((size as u128) << 64 | id as u128).to_be_bytes()))
}
