//! Gives each transaction a connection and a thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::connection::{CONFLICT, Intent, Mode, Sql, WalCheckpoint, refused, unavailable};
use super::location::Location;
use super::reserve::{self, ReserveFile};
use super::sqlite;
use crate::error::Result;

/// Longest wait for a connection.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Attempts of a transaction that collides with others.
const MAX_ATTEMPTS: usize = 16;
/// Longest wait of an erasure for a backup that reads the SQLite file.
const MAX_PURGE_WAIT: Duration = Duration::from_secs(600);
const PURGE_EVERY: Duration = Duration::from_millis(100);

pub struct Pool {
    location: Location,
    intent: Intent,
    /// The last one is used first, since its caches are warm.
    idle: Mutex<Vec<Box<dyn Sql>>>,
    connections: Arc<Semaphore>,
    /// SQLite's own lock would make writers poll.
    writers: Arc<Semaphore>,
    /// The most that the connections keep between transactions.
    memory_bytes: u64,
    /// Erasures take turns, so that their attempts to empty the log do not add up for the writers.
    purging: Semaphore,
    /// Set at the start and by each write that fails, until a probe succeeds.
    needs_probe: AtomicBool,
    /// Probes that hang must not occupy all connections.
    probing: Arc<Semaphore>,
    /// `None` for PostgreSQL.
    reserve: Option<ReserveFile>,
    /// Held while the reserve is released or being filled.
    lending: Mutex<()>,
}

impl Pool {
    pub fn new(address: &str, connections: usize, intent: Intent, memory_bytes: u64) -> anyhow::Result<Arc<Self>> {
        let location = Location::parse(address)?;
        let mut writers = connections;
        let mut reserve = None;
        if let Location::Sqlite(path) = &location {
            ensure!(intent.may_create() || path.exists(), "the file of --database does not exist");
            if intent != Intent::Read {
                sqlite::create(path).context("cannot open the file of --database")?;
            }
            sqlite::limit_caches(memory_bytes)?;
            writers = 1;
            reserve = Some(ReserveFile::beside(path, intent == Intent::Serve)?);
        }
        Ok(Arc::new(Self {
            location,
            intent,
            idle: Mutex::default(),
            connections: Arc::new(Semaphore::new(connections)),
            writers: Arc::new(Semaphore::new(writers)),
            memory_bytes,
            purging: Semaphore::new(1),
            needs_probe: AtomicBool::new(true),
            probing: Arc::new(Semaphore::new(1)),
            reserve,
            lending: Mutex::default(),
        }))
    }

    /// Returns when the transaction is durable. `work` can run several times, and finishes even if the caller leaves.
    pub async fn transaction<T: Send + 'static>(
        self: &Arc<Self>,
        mode: Mode,
        work: impl Fn(&dyn Sql) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // Without its type, the work shares one copy of the code that spawns threads.
        let (sender, receiver) = std::sync::mpsc::channel();
        let this = Arc::clone(self);
        let work = move |sql: &dyn Sql| {
            let value = work(sql)?;
            if let Some(reserve) = this.reserve.as_ref().filter(|_| mode == Mode::Write) {
                reserve.admit(sql)?;
            }
            sql.run("COMMIT", &[]).map(|()| drop(sender.send(value)))
        };
        self.run(mode, Box::new(work)).await.inspect_err(|error| {
            if mode != Mode::Read && error.code.starts_with("store_") {
                self.needs_probe.store(true, Ordering::Relaxed);
            }
        })?;
        receiver.try_recv().map_err(refused)
    }

    /// Whether writes succeed. After one has failed, `probe` finds out, since a gateway that is not ready gets no requests.
    pub async fn is_writable(self: &Arc<Self>, probe: fn(&dyn Sql) -> Result<()>) -> bool {
        if self.needs_probe.load(Ordering::Relaxed)
            && let Ok(permit) = Arc::clone(&self.probing).try_acquire_owned()
        {
            let this = Arc::clone(self);
            // A slow probe counts even if its caller has left.
            let probing = tokio::spawn(async move {
                let result = this.transaction(Mode::Write, probe).await;
                this.needs_probe.store(result.is_err(), Ordering::Relaxed);
                drop(permit);
            });
            let _ = probing.await;
        }
        !self.needs_probe.load(Ordering::Relaxed)
    }

    /// Sets aside as much of the reserve as the disk allows.
    pub async fn keep_reserve(self: &Arc<Self>) -> Result<()> {
        let permits = (acquire(&self.writers).await?, acquire(&self.connections).await?);
        let this = Arc::clone(self);
        let fill = move || {
            let _held = (permits, this.lending.lock());
            this.fill_reserve()
        };
        tokio::task::spawn_blocking(fill).await.map_err(refused)?
    }

    /// Removes the former versions of changed rows from SQLite's files. PostgreSQL leaves that to its vacuum.
    pub async fn purge(self: &Arc<Self>) -> Result<()> {
        if matches!(self.location, Location::Postgres(_)) {
            return Ok(());
        }
        let result = tokio::time::timeout(MAX_PURGE_WAIT, self.empty_log()).await;
        result.map_err(|_| unavailable("another program is reading it, so its log still has deleted text"))?
    }

    /// Truncating the log blocks writers until all readers have left it, so this first waits for the long ones without a lock.
    async fn empty_log(self: &Arc<Self>) -> Result<()> {
        let _turn = self.purging.acquire().await.map_err(refused)?;
        let mut awaited_pages = i64::MAX;
        loop {
            let progress = self.checkpoint(false).await?;
            awaited_pages = awaited_pages.min(progress.logged_pages);
            if progress.copied_pages >= awaited_pages {
                if !progress.was_blocked && !self.checkpoint(true).await?.was_blocked {
                    return Ok(());
                }
                awaited_pages = i64::MAX;
            }
            tokio::time::sleep(PURGE_EVERY).await;
        }
    }

    async fn checkpoint(self: &Arc<Self>, truncates: bool) -> Result<WalCheckpoint> {
        let _writer = if truncates { Some(acquire(&self.writers).await?) } else { None };
        let between_transactions = move |sql: &dyn Sql| {
            sql.run("COMMIT", &[])?;
            let outcome = sql.checkpoint(truncates)?;
            sql.begin(Mode::Read).map(|()| outcome)
        };
        self.transaction(Mode::Read, between_transactions).await
    }

    async fn run(self: &Arc<Self>, mode: Mode, work: Work) -> Result<()> {
        let writer = if mode == Mode::Read { None } else { Some(acquire(&self.writers).await?) };
        let permits = (writer, acquire(&self.connections).await?);
        let this = Arc::clone(self);
        let attempts = move || {
            let _permits = permits;
            let may_borrow = this.reserve.is_some() || mode == Mode::WriteWithReserve;
            match this.attempts(mode, &work) {
                Err(error) if may_borrow && error.status == StatusCode::INSUFFICIENT_STORAGE => {
                    this.lend_reserve(mode, &work).unwrap_or(Err(error))
                }
                result => result,
            }
        };
        tokio::task::spawn_blocking(attempts).await.map_err(refused)?
    }

    /// Repeats a transaction with the space of the reserve, and takes back what is left before another program does. An ordinary write
    /// may borrow it for SQLite's log, and so reuse free pages, unless a reader keeps the log from being emptied.
    fn lend_reserve(&self, mode: Mode, work: &Work) -> Option<Result<()>> {
        let _lending = self.lending.lock();
        let truncate_log = |sql: &dyn Sql| {
            sql.run("COMMIT", &[])?;
            if sql.checkpoint(true)?.was_blocked { Err(unavailable("another program is reading it")) } else { Ok(()) }
        };
        match &self.reserve {
            Some(file) => file.release(),
            None => self.attempt(Mode::Write, &|sql| sql.script(reserve::EMPTY_TABLE)).ok()?,
        }
        let is_empty = self.attempt(Mode::Read, &truncate_log).is_ok();
        let result = (is_empty || mode != Mode::Write).then(|| self.attempts(mode, work));
        let _ = self.attempt(Mode::Read, &truncate_log);
        let _ = self.fill_reserve();
        result
    }

    fn fill_reserve(&self) -> Result<()> {
        match &self.reserve {
            Some(file) => self.attempt(Mode::Read, &|sql| file.fill(sql).and_then(|()| sql.run("COMMIT", &[]))),
            None => self.attempt(Mode::Write, &|sql| reserve::fill_table(sql).and_then(|()| sql.run("COMMIT", &[]))),
        }
    }

    fn attempts(&self, mode: Mode, work: &Work) -> Result<()> {
        let is_final = |result: &Result<()>| !result.as_ref().is_err_and(|error| error.code == CONFLICT);
        (1..MAX_ATTEMPTS).map(|_| self.attempt(mode, work)).find(is_final).unwrap_or_else(|| self.attempt(mode, work))
    }

    fn attempt(&self, mode: Mode, work: &dyn Fn(&dyn Sql) -> Result<()>) -> Result<()> {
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
            Location::Sqlite(path) => sqlite::connect(path, self.intent)?,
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
