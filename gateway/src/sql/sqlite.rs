//! The driver for a SQLite file.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, OpenFlags, ToSql, params_from_iter};

use super::connection::{Intent, Mode, Param, Row, Sql, Visitor, WalCheckpoint, full, refused, unavailable};
use crate::error::{ApiError, Result};

/// Longest wait for another process that uses the file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest time for which emptying the log holds up writers, while it waits for readers.
const TRUNCATE_TIMEOUT: Duration = Duration::from_millis(500);
/// More than the gateway has.
const CACHED_STATEMENTS: usize = 256;
const SETTINGS: &str = "PRAGMA synchronous = FULL; PRAGMA secure_delete = ON; PRAGMA foreign_keys = ON;
    PRAGMA temp_store = MEMORY; PRAGMA cache_size = -8192; PRAGMA journal_size_limit = 67108864";
/// The words of a schema that SQLite spells differently.
const SPELLINGS: [(&str, &str); 3] =
    [("BIGSERIAL", "INTEGER"), ("BYTEA", "BLOB"), ("/* WITHOUT ROWID */", "WITHOUT ROWID")];

/// Creates a missing file, which only its owner may read. SQLite gives its log the same mode.
pub fn create(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    OpenOptions::new().append(true).create(true).mode(0o600).open(path).map(drop)
}

/// Limits the page caches of all connections of this process together.
pub fn limit_caches(bytes: u64) -> Result<()> {
    Ok(Connection::open_in_memory()?.pragma_update(None, "soft_heap_limit", bytes.cast_signed())?)
}

pub fn connect(path: &Path, intent: Intent) -> Result<Box<dyn Sql>> {
    let connection =
        Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
    // The file remembers its journal mode, which a command must not change for another program.
    if intent == Intent::Serve || intent == Intent::Import && fs::metadata(path).is_ok_and(|file| file.len() == 0) {
        connection.execute_batch("PRAGMA journal_mode = WAL")?;
    }
    connection.execute_batch(SETTINGS)?;
    connection.pragma_update(None, "query_only", intent == Intent::Read)?;
    // Otherwise SQLite compiles a statement again whenever the value of its `LIMIT` is bound.
    connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    Ok(Box::new(connection))
}

impl Sql for Connection {
    fn begin(&self, mode: Mode) -> Result<()> {
        self.each(if mode == Mode::Read { "BEGIN" } else { "BEGIN IMMEDIATE" }, &[], &mut |_| Ok(()))
    }

    fn script(&self, statements: &'static str) -> Result<()> {
        Ok(self
            .execute_batch(&SPELLINGS.iter().fold(statements.to_owned(), |text, (from, to)| text.replace(from, to)))?)
    }

    fn each(&self, statement: &'static str, params: &[&dyn Param], visit: Visitor<'_>) -> Result<()> {
        // The only writer needs no locks on rows.
        let unlocked = statement.split_once(" FOR ").map_or(statement, |(query, _)| query);
        let mut prepared = self.prepare_cached(&unlocked.replace('$', "?"))?;
        let mut rows = prepared.query(params_from_iter(params.iter().map(|param| *param as &dyn ToSql)))?;
        while let Some(row) = rows.next()? {
            visit(Row::Sqlite(row))?;
        }
        Ok(())
    }

    fn sqlite(&self) -> Option<&Connection> {
        Some(self)
    }

    fn checkpoint(&self, truncates: bool) -> Result<WalCheckpoint> {
        let pragma = if truncates { "PRAGMA wal_checkpoint(TRUNCATE)" } else { "PRAGMA wal_checkpoint(PASSIVE)" };
        self.busy_timeout(TRUNCATE_TIMEOUT)?;
        let outcome = self.query_row(pragma, [], |row| {
            Ok(WalCheckpoint { was_blocked: row.get(0)?, logged_pages: row.get(1)?, copied_pages: row.get(2)? })
        });
        self.busy_timeout(BUSY_TIMEOUT)?;
        Ok(outcome?)
    }
}

impl From<rusqlite::Error> for ApiError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => full(),
            // There is no space for the index of the log.
            _ if error
                .sqlite_error()
                .is_some_and(|error| error.extended_code.get() == rusqlite::ffi::SQLITE_IOERR_SHMSIZE) =>
            {
                full()
            }
            Some(ErrorCode::DatabaseBusy) => unavailable("another program has locked it"),
            Some(ErrorCode::CannotOpen) => unavailable("its file cannot be opened"),
            _ => refused(error),
        }
    }
}
