//! Disk space that is set aside, because a database needs some even to delete.
//!
//! SQLite's reserve is a file beside the database. It also covers the pages by which the database has grown only in its log, since a log
//! that cannot be copied into the file can never be emptied. PostgreSQL's is a table, and does not cover the server's own log.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};

use super::connection::{Sql, full};
use crate::error::Result;

/// More than one step of a deletion writes to SQLite's log.
const FILE_BYTES: u64 = 8 << 20;
/// The file grows in such steps, so that it takes what there is, and few commits change it.
const STEP_BYTES: u64 = 256 << 10;

/// Returns the table's space to the file system at the commit.
///
/// Autovacuum yields its lock only to a statement that has waited for `deadlock_timeout`, by default 1 s. The first lock waits that out, in
/// a mode that does not conflict with readers. `TRUNCATE` does conflict with them, and gives up quickly because a backup can take hours.
pub const EMPTY_TABLE: &str = "SET LOCAL lock_timeout = '3s'; LOCK TABLE kvkeep_reserve IN SHARE ROW EXCLUSIVE MODE;
    SET LOCAL lock_timeout = '50ms'; TRUNCATE kvkeep_reserve; COMMIT";

pub struct ReserveFile {
    database: PathBuf,
    path: PathBuf,
    /// A command can run as another user, whose file the gateway could not open.
    may_create: bool,
}

impl ReserveFile {
    pub fn beside(database: &Path, may_create: bool) -> io::Result<Self> {
        let database = database.canonicalize()?;
        let mut path = database.clone().into_os_string();
        path.push("-reserve");
        Ok(Self { database, path: path.into(), may_create })
    }

    /// Refuses a transaction that would let the database grow into the reserve.
    pub fn admit(&self, sql: &dyn Sql) -> Result<()> {
        match self.growth(sql)? {
            0 => Ok(()),
            growth => self.resize(FILE_BYTES + growth),
        }
    }

    pub fn fill(&self, sql: &dyn Sql) -> Result<()> {
        self.resize(FILE_BYTES + self.growth(sql)?)
    }

    pub fn release(&self) {
        let _ = self.open(false).and_then(|file| file.set_len(0));
    }

    fn growth(&self, sql: &dyn Sql) -> Result<u64> {
        let bytes = sql.one::<i64>("PRAGMA page_count", &[])? * sql.one::<i64>("PRAGMA page_size", &[])?;
        Ok(fs::metadata(&self.database).map_or(0, |file| bytes.unsigned_abs().saturating_sub(file.len())))
    }

    /// On a file system that cannot allocate space in advance, the database works without a reserve.
    fn resize(&self, bytes: u64) -> Result<()> {
        let bytes = bytes.next_multiple_of(STEP_BYTES);
        let resize = || {
            let file = self.open(self.may_create)?;
            let length = file.metadata()?.len();
            for offset in (length..bytes).step_by(STEP_BYTES as usize) {
                fallocate(&file, FallocateFlags::empty(), offset, STEP_BYTES)?;
            }
            if length > bytes { file.set_len(bytes) } else { Ok(()) }
        };
        match resize().map_err(|error| error.kind()) {
            Err(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Err(full()),
            _ => Ok(()),
        }
    }

    fn open(&self, may_create: bool) -> io::Result<File> {
        OpenOptions::new().write(true).create(may_create).truncate(false).mode(0o600).open(&self.path)
    }
}

/// Lets PostgreSQL's table grow to 2 MiB. Each eighth is committed, because vacuum would give away the space of a failed insert.
pub fn fill_table(sql: &dyn Sql) -> Result<()> {
    let is_short =
        "SELECT pg_relation_size('kvkeep_reserve') < 2097152 AND has_table_privilege('kvkeep_reserve', 'TRUNCATE')";
    while sql.one(is_short, &[])? {
        sql.script("INSERT INTO kvkeep_reserve SELECT repeat('0', 400) FROM generate_series(1, 576); COMMIT")?;
        sql.begin(super::Mode::Write)?;
    }
    Ok(())
}
