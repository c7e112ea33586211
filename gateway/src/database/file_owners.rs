//! Decides which files an export and an erasure cover: a user's uploads, and the `user_data` whose uses all belong to them.

use std::collections::BTreeMap;

use super::transaction::{Tx, key_of};
use super::upgrade;
use crate::error::Result;
use crate::ids::Key;
use crate::sql::Row;

/// Selects a user's uploads, and the `user_data` whose requests all name them.
macro_rules! by_requests {
    ($table:literal) => {
        concat!(
            "SELECT f.id, f.name FROM ",
            $table,
            " u JOIN files f ON f.id = u.file WHERE u.end_user = $1 AND u.since <= $2
            AND (u.is_uploader OR (f.purpose = 'user_data' AND NOT EXISTS (SELECT 1 FROM ",
            $table,
            " o WHERE o.file = u.file AND o.request <> u.request)))"
        )
    };
}

const BY_USES: &str = "WITH own AS (
        SELECT file, party FROM file_uses WHERE end_user = $1 AND since <= $2
        UNION SELECT u.file, u.party FROM thread_users m JOIN threads t ON t.id = m.thread JOIN file_uses u ON u.thread = t.name
        WHERE m.end_user = $1 AND m.since <= $2 AND u.since <= $2)
    SELECT f.id, f.name FROM (SELECT file, count(*) AS uses FROM own GROUP BY file) o JOIN files f ON f.id = o.file
    WHERE f.tenant = $3 AND o.uses = (SELECT count(DISTINCT party) FROM file_uses WHERE file = f.id)
    AND NOT EXISTS (SELECT 1 FROM file_requests WHERE file = f.id AND is_uploader)";

/// Returns the names of the files that belonged to a user until some time, oldest first.
pub fn files_of(tx: &Tx<'_>, user: Key, until: i64) -> Result<Vec<Key>> {
    let read = |row: Row<'_>| Ok((row.get::<i64>(0)?, key_of(row.get(1)?)?));
    let mut found = BTreeMap::new();
    if tx.sql.one::<i64>("SELECT max(version) FROM kvkeep_schema", &[])? == 1 {
        // An export does not migrate the database.
        found.extend(tx.sql.all(by_requests!("file_users"), &[&user.bytes(), &until], read)?);
        found.extend(upgrade::files_used_only_by(tx, user)?);
    } else {
        found.extend(tx.sql.all(by_requests!("file_requests"), &[&user.bytes(), &until], read)?);
        found.extend(tx.sql.all(BY_USES, &[&user.bytes(), &until, &tx.tenant], read)?);
    }
    Ok(found.into_values().collect())
}
