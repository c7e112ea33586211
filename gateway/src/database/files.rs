//! Uploaded files.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use super::transaction::{Tx, key_of};
use super::{jobs, texts};
use crate::error::{ApiError, Result};
use crate::ids::Key;
use crate::store::Page;

pub struct Upload {
    pub filename: String,
    pub purpose: String,
    pub ttl: Option<Duration>,
    pub original: Bytes,
    pub extracted: String,
}

pub struct FileRow {
    id: i64,
    description: i64,
    original: i64,
    extracted: i64,
}

impl FileRow {
    pub fn find(tx: &Tx<'_>, id: &str, locks: bool) -> Result<Self> {
        macro_rules! select {
            ($lock:literal) => {
                concat!("SELECT id, description, original, extracted FROM files WHERE name = $1 AND tenant = $2 AND coalesce(expires_at, $3) >= $3", $lock)
            };
        }
        let select = if locks { select!(" FOR KEY SHARE") } else { select!("") };
        let name = name_of(id).unwrap_or_default();
        let found = tx.sql.all(select, &[&name.bytes(), &tx.tenant, &tx.now], |row| {
            Ok(Self { id: row.get(0)?, description: row.get(1)?, original: row.get(2)?, extracted: row.get(3)? })
        });
        found?.pop().ok_or_else(|| ApiError::not_found("File", id))
    }

    pub fn describe(&self, tx: &Tx<'_>) -> Result<Value> {
        texts::read_json(tx, self.description)
    }

    pub fn original(&self, tx: &Tx<'_>) -> Result<Vec<u8>> {
        texts::read(tx, self.original)
    }

    /// Returns its text, and notes who has used it.
    pub fn use_text(&self, tx: &Tx<'_>, users: &[Key]) -> Result<String> {
        link(tx, self.id, if users.is_empty() { &[Key([0; 16])] } else { users }, false)?;
        let text = texts::read_string(tx, self.extracted)?;
        // It passes the driver's buffers again, as a part of its item.
        tx.reserve(2 * text.len() as u64).map(|()| text)
    }

    pub fn delete(&self, tx: &Tx<'_>) -> Result<()> {
        delete_row(tx, self.id)
    }
}

pub fn name_of(id: &str) -> Option<Key> {
    id.strip_prefix("file-")?.to_owned().try_into().ok()
}

pub fn create(tx: &Tx<'_>, upload: &Upload, users: &[Key]) -> Result<Value> {
    let name = Key::random();
    let expires_at = upload.ttl.map(|ttl| tx.after(ttl));
    let described = json!({
        "id": id_of(name),
        "object": "file",
        "bytes": upload.original.len(),
        "created_at": tx.now / 1000,
        "expires_at": expires_at.map(|time| time / 1000),
        "filename": upload.filename,
        "purpose": upload.purpose,
        "status": "processed",
    });
    let description = texts::add(tx, described.to_string())?;
    let original = texts::add(tx, &upload.original)?;
    let extracted = if upload.extracted == upload.original { original } else { texts::add(tx, &upload.extracted)? };
    let insert = "INSERT INTO files (name, tenant, purpose, expires_at, description, original, extracted)
        VALUES ($1, $2, $3, $4, $5, $6, $7) RETURNING id";
    let id = tx
        .sql
        .one(insert, &[&name.bytes(), &tx.tenant, &upload.purpose, &expires_at, &description, &original, &extracted])?;
    link(tx, id, users, true).map(|()| described)
}

pub fn list(tx: &Tx<'_>, page: &Page, purpose: Option<&str>) -> Result<(Vec<Value>, bool)> {
    macro_rules! select {
        ($order:literal) => {
            concat!(
                "SELECT description FROM files WHERE tenant = $1 AND purpose = coalesce($2, purpose) AND ",
                $order,
                " LIMIT $4"
            )
        };
    }
    let (select, first) = if page.is_ascending {
        (select!("id > $3 ORDER BY id"), 0)
    } else {
        (select!("id < $3 ORDER BY id DESC"), i64::MAX)
    };
    let after = page.after.as_ref().map(|id| FileRow::find(tx, id, false)).transpose()?.map_or(first, |file| file.id);
    let found = tx.sql.column(select, &[&tx.tenant, &purpose, &after, &(page.limit as i64 + 1)])?;
    Ok(page.cut(found.into_iter().map(|text| texts::read_json(tx, text)).collect::<Result<_>>()?))
}

/// Returns the users whom its upload has named, or `None` if it is gone.
pub(super) fn erase(tx: &Tx<'_>, name: Key) -> Result<Option<Vec<Key>>> {
    let Some(id) = tx.sql.optional("SELECT id FROM files WHERE name = $1 FOR UPDATE", &[&name.bytes()])? else {
        return Ok(None);
    };
    let select = "SELECT end_user FROM file_requests WHERE file = $1 AND is_uploader";
    let uploaders = tx.sql.all(select, &[&id], |row| key_of(row.get(0)?))?;
    delete_row(tx, id).map(|()| Some(uploaders))
}

pub(super) fn delete_row(tx: &Tx<'_>, id: i64) -> Result<()> {
    let delete = "DELETE FROM files WHERE id = $1 RETURNING name, description, original, extracted";
    for (name, ids) in
        tx.sql.all(delete, &[&id], |row| Ok((key_of(row.get(0)?)?, [row.get(1)?, row.get(2)?, row.get(3)?])))?
    {
        texts::free(tx, ids)?;
        jobs::delete_held(tx, name)?;
    }
    Ok(())
}

fn link(tx: &Tx<'_>, file: i64, users: &[Key], is_uploader: bool) -> Result<()> {
    let insert = "INSERT INTO file_requests VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING";
    let request = rand::random::<i64>();
    users.iter().try_for_each(|user| tx.sql.run(insert, &[&user.bytes(), &file, &tx.now, &request, &is_uploader]))
}

pub(super) fn id_of(name: Key) -> String {
    format!("file-{}", String::from(name))
}
