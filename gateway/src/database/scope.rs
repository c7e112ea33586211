//! Opens the database, and runs transactions for a tenant.

use std::sync::Arc;
use std::time::SystemTime;

use kvkeep_crypto::{EncryptionSection, MasterKeys};

use super::keys::Keyring;
use super::texts;
use super::transaction::{Tx, millis, user};
use crate::args::DatabaseArgs;
use crate::error::{ApiError, Result};
use crate::ids::Key;
use crate::memory::Reservation;
use crate::sql::{Mode, Pool, Sql};
use crate::store::Access;

/// Each script leads to the next version of the schema.
const MIGRATIONS: [&str; 1] = [include_str!("../../schema/1.sql")];

#[derive(Clone)]
pub struct Database {
    pub(super) pool: Arc<Pool>,
    pub keys: Arc<Keyring>,
}

/// The database as one tenant sees it.
#[derive(Clone)]
pub struct Scope {
    pub database: Database,
    pub tenant: String,
    memory: Option<Arc<Reservation>>,
}

impl Database {
    /// Returns `None` without `--database`. Its connections may keep an eighth of `max_buffered_bytes`.
    pub async fn open(args: &DatabaseArgs, may_create: bool, max_buffered_bytes: u64) -> anyhow::Result<Option<Self>> {
        let Some(address) = &args.database else {
            anyhow::ensure!(
                args.key_file.is_none(),
                "--key-file needs --database: without one, kvkeepd encrypts the messages"
            );
            return Ok(None);
        };
        let masters = MasterKeys::open(&EncryptionSection { key_file: args.key_file.clone(), ..Default::default() })?;
        let pool = Pool::new(address, args.database_connections.into(), may_create, max_buffered_bytes / 8)?;
        let prepare = move |sql: &dyn Sql| upgrade(sql).and_then(|()| Keyring::load(sql, masters.as_ref()));
        Ok(Some(Self { keys: Arc::new(pool.transaction(Mode::Schema, prepare).await?), pool }))
    }

    pub async fn answers(&self) -> bool {
        self.pool.transaction(Mode::Read, |sql| sql.one::<i64>("SELECT count(*) FROM kvkeep_schema", &[])).await.is_ok()
    }

    pub fn of_tenant(&self, tenant: &str) -> Scope {
        Scope { database: self.clone(), tenant: tenant.to_owned(), memory: None }
    }

    /// What is read counts towards the request's memory.
    pub fn of(&self, access: &Access) -> Scope {
        Scope { memory: Some(Arc::clone(&access.memory)), ..self.of_tenant(access.tenant.stored_name()) }
    }
}

impl Scope {
    pub async fn read<T: Send + 'static>(&self, work: impl Fn(&Tx<'_>) -> Result<T> + Send + 'static) -> Result<T> {
        self.run(Mode::Read, Box::new(work)).await
    }

    pub async fn write<T: Send + 'static>(&self, work: impl Fn(&Tx<'_>) -> Result<T> + Send + 'static) -> Result<T> {
        self.run(Mode::Write, Box::new(work)).await
    }

    pub fn user(&self, name: &str) -> Key {
        user(&self.database.keys, &self.tenant, name)
    }

    async fn run<T: Send + 'static>(&self, mode: Mode, work: Task<T>) -> Result<T> {
        let Self { database: Database { pool, keys }, tenant, memory } = self.clone();
        let work = move |sql: &dyn Sql| {
            let now = millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
            let tx =
                Tx { released: &Default::default(), sql, keys: &keys, tenant: &tenant, now, memory: memory.as_deref() };
            let value = work(&tx)?;
            texts::collect(&tx).map(|()| value)
        };
        pool.transaction(mode, work).await
    }
}

type Task<T> = Box<dyn Fn(&Tx<'_>) -> Result<T> + Send>;

fn upgrade(sql: &dyn Sql) -> Result<()> {
    sql.script("CREATE TABLE IF NOT EXISTS kvkeep_schema (version BIGINT PRIMARY KEY)")?;
    let (found, known) =
        (sql.one::<i64>("SELECT coalesce(max(version), 0) FROM kvkeep_schema", &[])?, MIGRATIONS.len());
    if found > known as i64 {
        let message = format!(
            "the database has version {found} of the schema, and this gateway knows only {known}: upgrade the gateway"
        );
        return Err(ApiError::internal(message));
    }
    for (version, script) in (1_i64..).zip(MIGRATIONS).filter(|(version, _)| *version > found) {
        sql.script(script)?;
        sql.run("INSERT INTO kvkeep_schema VALUES ($1)", &[&version])?;
    }
    Ok(())
}
