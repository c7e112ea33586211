//! Runs statements on one connection.
//!
//! A pooler in transaction mode gives each transaction another session of the server, which other programs use in between. Settings and
//! prepared statements therefore outlast a transaction only on a connection that is known to be direct.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, RowStream, Statement};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{ApiError, Result};
use crate::sql::connection::{CONFLICT, Mode, Param, Row, Sql, Visitor, full, refused, unavailable};

pub const APPLICATION_NAME: &str = concat!("kvkeep-gateway/", env!("CARGO_PKG_VERSION"));
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// An upgrade can rewrite whole tables, and other gateways wait for it.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(3600);
/// The types that the gateway's parameters can have.
const TYPES: [Type; 5] = [Type::INT8, Type::BYTEA, Type::TEXT, Type::BOOL, Type::INT4];

pub struct PostgresClient {
    client: Client,
    socket: AbortOnDropHandle<Result<(), Error>>,
    /// `None` behind a pooler.
    prepared: Option<RefCell<HashMap<&'static str, Statement>>>,
    timeout: Cell<Duration>,
    largest_row: Cell<usize>,
}

impl PostgresClient {
    pub fn new(client: Client, socket: JoinHandle<Result<(), Error>>) -> Self {
        let socket = AbortOnDropHandle::new(socket);
        Self { client, socket, prepared: None, timeout: Cell::new(STATEMENT_TIMEOUT), largest_row: Cell::new(0) }
    }

    pub async fn holds(&self, condition: &str) -> Result<bool, Error> {
        self.client.query_typed_one(condition, &[]).await?.try_get(0)
    }

    /// Whether the server's session began with our startup message. A pooler sends its own, and applies a client's name with `SET`.
    pub async fn is_direct(&self) -> Result<bool, Error> {
        let setting = format!("name = 'application_name' AND source = 'client' AND setting = '{APPLICATION_NAME}'");
        self.holds(&format!("SELECT EXISTS (SELECT FROM pg_settings WHERE {setting})")).await
    }

    /// Keeps settings and prepared statements in the session from here on.
    pub async fn use_session(&mut self) -> Result<(), Error> {
        self.prepared = Some(RefCell::default());
        self.client.batch_execute(&settings(false)).await
    }

    pub async fn close(self) {
        drop(self.client);
        let _ = self.socket.await;
    }

    fn wait<T, E: Into<ApiError>>(&self, call: impl Future<Output = Result<T, E>>) -> Result<T> {
        let limit = self.timeout.get();
        let Ok(result) = Handle::current().block_on(tokio::time::timeout(limit, call)) else {
            self.socket.abort();
            return Err(unavailable(format_args!("it has not answered within {limit:?}")));
        };
        result.map_err(Into::into)
    }

    async fn query(&self, statement: &'static str, params: &[&dyn Param]) -> Result<RowStream> {
        let (types, sizes): (Vec<_>, Vec<_>) =
            params.iter().map(|param| type_and_size(*param)).collect::<Result<_>>()?;
        self.note_row(sizes.iter().sum());
        let values = params.iter().map(|param| *param as &dyn ToSql);
        let Some(cache) = &self.prepared else {
            return Ok(self.client.query_typed_raw(statement, values.zip(types)).await?);
        };
        let known = cache.borrow().get(statement).cloned();
        let prepared = match known {
            Some(prepared) => prepared,
            None => self.client.prepare_typed(statement, &types).await?,
        };
        cache.borrow_mut().insert(statement, prepared.clone());
        Ok(self.client.query_raw(&prepared, values).await?)
    }

    fn note_row(&self, bytes: usize) {
        self.largest_row.update(|largest| largest.max(bytes));
    }
}

impl Sql for PostgresClient {
    fn begin(&self, mode: Mode) -> Result<()> {
        let level = if mode == Mode::Read { "REPEATABLE READ READ ONLY" } else { "READ COMMITTED" };
        let settings = if self.prepared.is_none() { settings(true) } else { String::new() };
        self.timeout.set(STATEMENT_TIMEOUT);
        self.wait(self.client.batch_execute(&format!("BEGIN ISOLATION LEVEL {level}; {settings}")))?;
        if mode == Mode::Schema {
            self.timeout.set(SCHEMA_TIMEOUT);
            self.script("SELECT pg_advisory_xact_lock(hashtext('kvkeep-gateway'))")?;
        }
        Ok(())
    }

    fn script(&self, statements: &'static str) -> Result<()> {
        self.wait(self.client.batch_execute(statements))
    }

    fn each(&self, statement: &'static str, params: &[&dyn Param], visit: Visitor<'_>) -> Result<()> {
        self.wait(async {
            let mut rows = pin!(self.query(statement, params).await?);
            while let Some(row) = rows.try_next().await? {
                self.note_row(row.raw_size_bytes());
                visit(Row::Postgres(&row))?;
            }
            Ok::<_, ApiError>(())
        })
    }

    /// The driver's buffers for encoding, writing and reading never shrink.
    fn buffer_bytes(&self) -> usize {
        3 * self.largest_row.get()
    }

    fn is_postgres(&self) -> bool {
        true
    }
}

/// A plan outlives the time in which its table was small enough to scan, and the locks of a gateway whose host has died must end.
fn settings(is_local: bool) -> String {
    let set = if is_local { "SET LOCAL" } else { "SET" };
    format!(
        "{set} enable_seqscan = off; {set} jit = off; {set} idle_in_transaction_session_timeout = '30s';
        {set} client_min_messages = warning;
        SELECT set_config('synchronous_commit', 'on', {is_local}) WHERE current_setting('synchronous_commit') = 'off'"
    )
}

/// Asking the server for the type would take a prepared statement.
fn type_and_size(param: &dyn Param) -> Result<(Type, usize)> {
    let mut encoded = BytesMut::new();
    let found = TYPES.into_iter().find(|kind| param.to_sql_checked(kind, &mut encoded).is_ok());
    Ok((found.ok_or_else(|| refused("a parameter has an unknown type"))?, encoded.len()))
}

/// Leaves out the server's details, which can quote a row.
pub fn cause(error: &Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(source)) => format!("{error} ({source})"),
        (None, None) => error.to_string(),
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error.code() {
            Some(&SqlState::T_R_DEADLOCK_DETECTED | &SqlState::UNIQUE_VIOLATION) => {
                Self { code: CONFLICT, ..unavailable(cause(&error)) }
            }
            Some(&SqlState::DISK_FULL) => full(),
            // The classes for connections, read-only standbys, resources and shutdowns.
            Some(state) if !["08", "25", "53", "57"].iter().any(|class| state.code().starts_with(class)) => {
                refused(cause(&error))
            }
            _ => unavailable(cause(&error)),
        }
    }
}
