//! Runs the changes that `jobs` has queued for KVKeep, and deletes expired data. All gateways of a database share this
//! background work.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::join_all;

use super::jobs::{self, Job};
use super::scope::{Database, Scope};
use super::threads::Thread;
use super::transaction::Tx;
use super::{files, gc};
use crate::cache::{self, Cache};
use crate::error::Result;
use crate::store::Logs;
use crate::tenants::Tenants;
use crate::warnings::Warnings;

const POLL_EVERY: Duration = Duration::from_millis(500);
const RESERVE_EVERY: Duration = Duration::from_secs(30);
/// Jobs that run at the same time, and expired rows in one transaction.
const BATCH: i64 = 32;
/// Longest pause after a failure, in seconds.
const MAX_PAUSE: i64 = 60;

pub async fn start(database: &Database, cluster: &str, tenants: &Arc<Tenants>, cache: &Arc<Cache>) -> Result<()> {
    let scope = database.of_tenant("");
    let tenants = Arc::clone(tenants);
    let cache = Arc::clone(cache);
    let cluster: &'static str = cluster.to_owned().leak();
    let expiring = scope.clone();
    scope.write_with_reserve(|tx| jobs::register(tx, cluster)).await?;
    let pool = Arc::clone(&database.pool);
    // The gateway also starts on a full disk, about which the task warns.
    let _ = pool.keep_reserve().await;
    tokio::spawn(repeat("cannot set aside the disk space that deletions need", move || {
        let pool = Arc::clone(&pool);
        async move {
            tokio::time::sleep(RESERVE_EVERY).await;
            Ok(pool.keep_reserve().await.map(|()| false)?)
        }
    }));
    tokio::spawn(repeat("cannot delete expired responses and files", move || {
        let scope = expiring.clone();
        async move {
            let has_more = scope.write_with_reserve(expire).await?;
            gc::finish(&scope).await?;
            Ok(has_more)
        }
    }));
    tokio::spawn(repeat("a deletion or a pin of KV cache has failed, and will be repeated", move || {
        run_jobs(scope.clone(), cluster, Arc::clone(&tenants), Arc::clone(&cache))
    }));
    Ok(())
}

/// A step returns whether more work is waiting.
async fn repeat<Step: Future<Output = anyhow::Result<bool>>>(warning: &'static str, step: impl Fn() -> Step) {
    let warnings = Warnings::default();
    loop {
        match step().await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => warnings.warn(warning, &error),
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

async fn run_jobs(
    scope: Scope,
    cluster: &'static str,
    tenants: Arc<Tenants>,
    cache: Arc<Cache>,
) -> anyhow::Result<bool> {
    let due = scope.write_with_reserve(|tx| jobs::take(tx, cluster, BATCH)).await?;
    if due.is_empty() {
        return Ok(false);
    }
    cache.settle().await;
    let results = join_all(due.iter().map(|job| tokio::time::timeout(jobs::LEASE, attempt(&tenants, job)))).await;
    let mut outcome = Ok(true);
    let mut settled = Vec::new();
    for (mut job, result) in due.into_iter().zip(results) {
        let pause = match result.context("KVKeep does not answer").flatten() {
            Ok(is_done) => {
                job.passes += 1;
                job.failures = 0;
                cache::PAUSES.get(job.passes as usize - 1).copied().filter(|_| !is_done)
            }
            Err(error) => {
                outcome = Err(error);
                job.failures += 1;
                // A pin must not arrive after its end.
                (job.kind != jobs::PIN || job.failures < MAX_PAUSE).then(|| job.failures.min(MAX_PAUSE) as u64)
            }
        };
        settled.push((job, pause.map(Duration::from_secs)));
    }
    scope
        .write_with_reserve(move |tx| {
            settled.iter().try_for_each(|(job, pause)| jobs::settle(tx, cluster, job, *pause))
        })
        .await?;
    outcome
}

/// Returns `false` if the job must look again, because a connector may still save the session.
async fn attempt(tenants: &Tenants, job: &Job) -> anyhow::Result<bool> {
    let own = tenants.own();
    let tenant = tenants.acting_for(&job.tenant)?;
    if job.kind == jobs::DELETE_LOG {
        Logs::open(&tenant).await?.erase(&job.session).await?;
        return Ok(true);
    }
    // A connector keeps the session for the engine's tenant, and the gateway for the client's.
    for holder in [own].into_iter().chain((!Arc::ptr_eq(own, &tenant)).then_some(&tenant)) {
        match job.kind.as_str() {
            jobs::DELETE => {
                // In a rebuilt cluster, only the archive has the engine's namespace, and any other one leads there.
                if !cache::erase(&holder.client, &job.session, job.passes > 0).await? && job.passes == 0 {
                    Logs::open(holder).await?.erase(&job.session).await?;
                }
            }
            jobs::PIN | jobs::UNPIN => {
                if cache::set_pin(&holder.client, &job.session, job.kind == jobs::PIN).await? {
                    return Ok(true);
                }
            }
            other => bail!("a newer gateway has left a job of the kind {other}"),
        }
    }
    Ok(job.kind == jobs::UNPIN)
}

fn expire(tx: &Tx<'_>) -> Result<bool> {
    let due = |select| tx.sql.all(select, &[&tx.now, &BATCH], |row| Ok((row.get::<i64>(0)?, row.get::<String>(1)?)));
    let threads = due(
        "SELECT id, tenant FROM threads WHERE expires_at < $1 ORDER BY expires_at LIMIT $2 FOR UPDATE SKIP LOCKED",
    )?;
    for (id, tenant) in &threads {
        let tx = &Tx { tenant, ..*tx };
        Thread::by_id(tx, *id, false)?.map_or(Ok(()), |thread| thread.delete(tx))?;
    }
    let files =
        due("SELECT id, tenant FROM files WHERE expires_at < $1 ORDER BY expires_at LIMIT $2 FOR UPDATE SKIP LOCKED")?;
    files.iter().try_for_each(|(id, tenant)| files::delete_row(&Tx { tenant, ..*tx }, *id))?;
    let holds = "DELETE FROM held_sessions WHERE expires_at IN
        (SELECT expires_at FROM held_sessions WHERE expires_at < $1 ORDER BY expires_at LIMIT $2) RETURNING expires_at";
    Ok(threads.len() + files.len() + tx.sql.column::<i64>(holds, &[&tx.now, &BATCH])?.len() >= BATCH as usize)
}
