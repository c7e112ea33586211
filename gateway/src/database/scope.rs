//! Opens the database, and runs transactions for a tenant.

use std::sync::Arc;
use std::time::SystemTime;

use kvkeep_crypto::{EncryptionSection, MasterKeys};

use super::keys::Keyring;
use super::transaction::{Tx, millis, user};
use super::{opening, texts};
use crate::args::DatabaseArgs;
use crate::error::Result;
use crate::ids::Key;
use crate::memory::Reservation;
use crate::sql::{Intent, Mode, Pool, Sql};
use crate::store::Access;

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
    pub async fn open(args: &DatabaseArgs, intent: Intent, max_buffered_bytes: u64) -> anyhow::Result<Option<Self>> {
        let Some(address) = &args.database else {
            anyhow::ensure!(
                args.key_file.is_none(),
                "--key-file needs --database: without one, kvkeepd encrypts the messages"
            );
            return Ok(None);
        };
        let masters = MasterKeys::open(&EncryptionSection { key_file: args.key_file.clone(), ..Default::default() })?;
        let pool = Pool::new(address, args.database_connections.into(), intent, max_buffered_bytes / 8)?;
        let mode = if intent == Intent::Read { Mode::Read } else { Mode::Schema };
        let keys = pool.transaction(mode, move |sql| opening::prepare(sql, intent, masters.as_ref())).await?;
        Ok(Some(Self { keys: Arc::new(keys), pool }))
    }

    /// Whether it can be read and written. The worker's transactions reveal a standby even while no request arrives.
    pub async fn is_ready(&self) -> bool {
        let read = self.pool.transaction(Mode::Read, |sql| sql.one::<i64>("SELECT count(*) FROM kvkeep_schema", &[]));
        read.await.is_ok() && self.pool.is_writable(opening::probe).await
    }

    /// Whether any row belongs to the tenant, or with `None` to any tenant.
    pub async fn has_tenant(&self, tenant: Option<&str>) -> Result<bool> {
        let tenant = tenant.map(str::to_owned);
        let of_one = "SELECT tenant FROM end_users WHERE tenant = $1 UNION ALL SELECT tenant FROM files WHERE tenant = $1
            UNION ALL SELECT tenant FROM threads WHERE tenant = $1 UNION ALL SELECT tenant FROM moved WHERE tenant = $1 LIMIT 1";
        let of_any = "SELECT tenant FROM end_users UNION ALL SELECT tenant FROM files UNION ALL SELECT tenant FROM threads LIMIT 1";
        let find = move |sql: &dyn Sql| match &tenant {
            Some(tenant) => sql.optional::<String>(of_one, &[tenant]),
            None => sql.optional(of_any, &[]),
        };
        Ok(self.pool.transaction(Mode::Read, find).await?.is_some())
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

    /// For deletions and their jobs, which must also work on a full disk.
    pub(super) async fn write_with_reserve<T: Send + 'static>(
        &self,
        work: impl Fn(&Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(Mode::WriteWithReserve, Box::new(work)).await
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
