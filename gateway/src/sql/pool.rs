//! Gives each transaction a connection and a thread.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::connection::{CONFLICT, Mode, Sql, refused, unavailable};
use super::postgres::PostgresAddress;
use super::sqlite;
use crate::error::Result;

/// Longest wait for a connection.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Attempts of a transaction that collides with others.
const MAX_ATTEMPTS: usize = 16;

enum Location {
    Sqlite(PathBuf),
    Postgres(Box<PostgresAddress>),
}

pub struct Pool {
    location: Location,
    /// The last one is used first, since its caches are warm.
    idle: Mutex<Vec<Box<dyn Sql>>>,
    connections: Arc<Semaphore>,
    /// SQLite's own lock would make writers poll.
    writers: Arc<Semaphore>,
    /// The most that the connections keep between transactions.
    memory_bytes: u64,
}

impl Pool {
    pub fn new(address: &str, connections: usize, may_create: bool, memory_bytes: u64) -> anyhow::Result<Arc<Self>> {
        let address = address.trim();
        ensure!(
            !address.starts_with("sqlite:") && address != ":memory:",
            "--database takes the plain path of a SQLite file"
        );
        let (location, writers) =
            if ["://", "postgres:", "postgresql:", "host=", "password="].iter().any(|sign| address.contains(sign)) {
                (Location::Postgres(Box::new(PostgresAddress::parse(address)?)), connections)
            } else {
                let path = std::path::absolute(address).context("--database is empty")?;
                ensure!(may_create || path.exists(), "the file of --database does not exist");
                sqlite::create(&path).context("cannot open the file of --database")?;
                sqlite::limit_caches(memory_bytes)?;
                (Location::Sqlite(path), 1)
            };
        let [connections, writers] = [connections, writers].map(|count| Arc::new(Semaphore::new(count)));
        Ok(Arc::new(Self { location, idle: Mutex::default(), connections, writers, memory_bytes }))
    }

    /// Returns when the transaction is durable. `work` can run several times, and finishes even if the caller leaves.
    pub async fn transaction<T: Send + 'static>(
        self: &Arc<Self>,
        mode: Mode,
        work: impl Fn(&dyn Sql) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // Without its type, the work shares one copy of the code that spawns threads.
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = move |sql: &dyn Sql| {
            let value = work(sql)?;
            sql.run("COMMIT", &[]).map(|()| drop(sender.send(value)))
        };
        self.run(mode, Box::new(work)).await?;
        receiver.try_recv().map_err(refused)
    }

    /// See [`Sql::purge`].
    pub async fn purge(self: &Arc<Self>) -> Result<()> {
        self.run(Mode::Write, Box::new(|sql| sql.run("COMMIT", &[]).and_then(|()| sql.purge()))).await
    }

    async fn run(self: &Arc<Self>, mode: Mode, work: Work) -> Result<()> {
        let writer = if mode == Mode::Read { None } else { Some(acquire(&self.writers).await?) };
        let (permits, this) = ((writer, acquire(&self.connections).await?), Arc::clone(self));
        let attempts = move || {
            let _permits = permits;
            let is_final = |result: &Result<()>| !result.as_ref().is_err_and(|error| error.code == CONFLICT);
            (1..MAX_ATTEMPTS)
                .map(|_| this.attempt(mode, &work))
                .find(is_final)
                .unwrap_or_else(|| this.attempt(mode, &work))
        };
        tokio::task::spawn_blocking(attempts).await.map_err(refused)?
    }

    fn attempt(&self, mode: Mode, work: &Work) -> Result<()> {
        let sql = self.begin(mode)?;
        let result = work(&*sql);
        // After a failover, the connection may lead to a standby.
        let is_usable = result.as_ref().err().is_none_or(|error| {
            (error.code == CONFLICT || error.status != StatusCode::SERVICE_UNAVAILABLE)
                && sql.script("ROLLBACK").is_ok()
        });
        let mut idle = self.idle.lock();
        if is_usable && idle.iter().chain([&sql]).map(|sql| sql.buffer_bytes() as u64).sum::<u64>() <= self.memory_bytes
        {
            idle.push(sql);
        }
        result
    }

    fn begin(&self, mode: Mode) -> Result<Box<dyn Sql>> {
        let idle = self.idle.lock().pop();
        // The server may have restarted since its last use.
        if let Some(sql) = idle.filter(|sql| sql.begin(mode).is_ok()) {
            return Ok(sql);
        }
        let sql = match &self.location {
            Location::Sqlite(path) => sqlite::connect(path)?,
            Location::Postgres(address) => address.connect()?,
        };
        sql.begin(mode).map(|()| sql)
    }
}

/// Runs in a transaction, and commits it.
type Work = Box<dyn Fn(&dyn Sql) -> Result<()> + Send>;

async fn acquire(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit> {
    let permit = tokio::time::timeout(MAX_WAIT, Arc::clone(semaphore).acquire_owned()).await;
    permit.map_err(|_| unavailable(format_args!("no connection was free within {MAX_WAIT:?}")))?.map_err(refused)
}
