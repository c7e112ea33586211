//! The interface that hides whether a connection leads to SQLite or to PostgreSQL. All calls block.

use std::fmt::Display;

use axum::http::StatusCode;

use crate::error::{ApiError, Result};

/// The code of an error after which the transaction can be repeated.
pub const CONFLICT: &str = "store_busy";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Sees one snapshot.
    Read,
    /// Must lock the rows on which it decides, because PostgreSQL runs several at once.
    Write,
    /// A write that may use up the reserve of a full disk.
    WriteWithReserve,
    /// A write during which no other gateway changes the schema.
    Schema,
}

/// Why a database is opened, which limits what opening it may change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Changes nothing.
    Read,
    /// Upgrades the tables, which must exist.
    Change,
    /// Upgrades the tables or sets up an empty database, and applies the master key.
    Import,
    /// Upgrades or creates the tables, even beside those of other programs, and applies the master key.
    Serve,
}

impl Intent {
    pub fn may_create(self) -> bool {
        matches!(self, Self::Import | Self::Serve)
    }
}

pub trait Param: rusqlite::ToSql + tokio_postgres::types::ToSql + Sync {}

impl<T: rusqlite::ToSql + tokio_postgres::types::ToSql + Sync> Param for T {}

pub trait Column: rusqlite::types::FromSql + tokio_postgres::types::FromSqlOwned {}

impl<T: rusqlite::types::FromSql + tokio_postgres::types::FromSqlOwned> Column for T {}

pub enum Row<'a> {
    Sqlite(&'a rusqlite::Row<'a>),
    Postgres(&'a tokio_postgres::Row),
}

impl Row<'_> {
    pub fn get<T: Column>(&self, index: usize) -> Result<T> {
        match self {
            Self::Sqlite(row) => row.get(index).map_err(refused),
            Self::Postgres(row) => row.try_get(index).map_err(refused),
        }
    }
}

pub type Visitor<'a> = &'a mut dyn FnMut(Row<'_>) -> Result<()>;

#[derive(Default)]
pub struct WalCheckpoint {
    pub was_blocked: bool,
    pub logged_pages: i64,
    pub copied_pages: i64,
}

pub trait Sql: Send {
    fn begin(&self, mode: Mode) -> Result<()>;

    /// Runs statements that have neither parameters nor results.
    fn script(&self, statements: &'static str) -> Result<()>;

    /// Passes the rows on as they arrive.
    fn each(&self, statement: &'static str, params: &[&dyn Param], visit: Visitor<'_>) -> Result<()>;

    /// Copies SQLite's log into its file, up to the snapshot of the oldest reader. Only one that `truncates` the log blocks writers.
    fn checkpoint(&self, _truncates: bool) -> Result<WalCheckpoint> {
        Ok(WalCheckpoint::default())
    }

    /// For the few statements that the two databases do not share.
    fn is_postgres(&self) -> bool {
        false
    }

    /// For what SQL cannot express.
    fn sqlite(&self) -> Option<&rusqlite::Connection> {
        None
    }

    /// Estimates the memory that only closing the connection frees.
    fn buffer_bytes(&self) -> usize {
        0
    }
}

impl dyn Sql + '_ {
    pub fn run(&self, statement: &'static str, params: &[&dyn Param]) -> Result<()> {
        self.each(statement, params, &mut |_| Ok(()))
    }

    pub fn all<T>(
        &self,
        statement: &'static str,
        params: &[&dyn Param],
        read: impl Fn(Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut all = Vec::new();
        self.each(statement, params, &mut |row| read(row).map(|value| all.push(value)))?;
        Ok(all)
    }

    pub fn column<T: Column>(&self, statement: &'static str, params: &[&dyn Param]) -> Result<Vec<T>> {
        self.all(statement, params, |row| row.get(0))
    }

    pub fn optional<T: Column>(&self, statement: &'static str, params: &[&dyn Param]) -> Result<Option<T>> {
        Ok(self.column(statement, params)?.pop())
    }

    pub fn one<T: Column>(&self, statement: &'static str, params: &[&dyn Param]) -> Result<T> {
        self.optional(statement, params)?.ok_or_else(|| refused("a row is missing"))
    }
}

pub fn unavailable(cause: impl Display) -> ApiError {
    let message = "The database is unavailable. Check the gateway's --database.";
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "store_unavailable", message).because(cause)
}

pub fn refused(cause: impl Display) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "store_error", "The database has failed.").because(cause)
}

pub fn full() -> ApiError {
    ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "store_full", "The database's disk is full.")
}
