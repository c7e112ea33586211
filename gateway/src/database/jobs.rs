//! Queues the changes that must follow in KVKeep, which cannot take part in a transaction of the database. Each is a
//! *job*, which is written in the transaction that causes it, and stays until it has succeeded.

use std::time::Duration;

use super::transaction::Tx;
use crate::error::Result;
use crate::ids::Key;

/// The kinds of jobs.
pub(super) const DELETE: &str = "delete";
pub(super) const DELETE_LOG: &str = "delete log";
pub(super) const PIN: &str = "pin";
pub(super) const UNPIN: &str = "unpin";
/// The time of `prompt_cache_retention="24h"`.
pub const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// A hold outlasts its session by up to this time, so that most requests need not extend it.
const HOLD_MARGIN: Duration = Duration::from_secs(24 * 3600);
/// Time after which the job of a gateway that has died is due again.
pub(super) const LEASE: Duration = Duration::from_secs(20);

pub(super) struct Job {
    pub tenant: String,
    pub kind: String,
    pub session: String,
    /// The attempts that have succeeded, and those that have failed since.
    pub passes: i64,
    pub failures: i64,
    /// Tells whether somebody has added the job again meanwhile.
    leased_until: i64,
}

pub(super) fn register(tx: &Tx<'_>, cluster: &str) -> Result<()> {
    tx.sql.run("INSERT INTO clusters VALUES ($1) ON CONFLICT DO NOTHING", &[&cluster])
}

/// Every cluster gets the job, because a turn that was never committed can have left a session anywhere.
pub(super) fn add(tx: &Tx<'_>, kind: &str, session: &str, delay: Duration) -> Result<()> {
    let upsert = "INSERT INTO jobs SELECT name, $1, $2, $3, $4, 0, 0 FROM clusters ORDER BY name
        ON CONFLICT (tenant, kind, session, cluster) DO UPDATE SET due_at = $4, passes = 0, failures = 0";
    tx.sql.run(upsert, &[&tx.tenant, &kind, &session, &tx.after(delay)])
}

pub(super) fn cancel(tx: &Tx<'_>, kind: &str, session: &str) -> Result<()> {
    tx.sql.run("DELETE FROM jobs WHERE tenant = $1 AND kind = $2 AND session = $3", &[&tx.tenant, &kind, &session])
}

pub(super) fn delete_session(tx: &Tx<'_>, session: &str) -> Result<()> {
    add(tx, DELETE, session, Duration::ZERO)
}

/// Protects a session from eviction for some time.
pub fn retain(tx: &Tx<'_>, session: &str, time: Duration) -> Result<()> {
    add(tx, PIN, session, Duration::ZERO)?;
    add(tx, UNPIN, session, time)
}

/// Returns the number of the tenant's sessions that KVKeep has yet to delete.
pub(super) fn pending_deletions(tx: &Tx<'_>) -> Result<i64> {
    tx.sql.one(
        "SELECT count(*) FROM jobs WHERE tenant = $1 AND kind IN ($2, $3) AND passes = 0",
        &[&tx.tenant, &DELETE, &DELETE_LOG],
    )
}

/// Leases due jobs of all tenants.
pub(super) fn take(tx: &Tx<'_>, cluster: &str, limit: i64) -> Result<Vec<Job>> {
    let select = "SELECT tenant, kind, session, passes, failures FROM jobs
        WHERE cluster = $3 AND due_at <= $1 ORDER BY due_at LIMIT $2 FOR UPDATE SKIP LOCKED";
    let leased_until = tx.after(LEASE);
    let jobs = tx.sql.all(select, &[&tx.now, &limit, &cluster], |row| {
        Ok(Job {
            tenant: row.get(0)?,
            kind: row.get(1)?,
            session: row.get(2)?,
            passes: row.get(3)?,
            failures: row.get(4)?,
            leased_until,
        })
    })?;
    for Job { tenant, kind, session, .. } in &jobs {
        tx.sql.run(
            "UPDATE jobs SET due_at = $4 WHERE tenant = $1 AND kind = $2 AND session = $3 AND cluster = $5",
            &[tenant, kind, session, &leased_until, &cluster],
        )?;
    }
    Ok(jobs)
}

/// Ends a job, or repeats it after a pause.
pub(super) fn settle(tx: &Tx<'_>, cluster: &str, job: &Job, pause: Option<Duration>) -> Result<()> {
    let Job { tenant, kind, session, passes, failures, leased_until } = job;
    match pause {
        Some(pause) => tx.sql.run(
            "UPDATE jobs SET due_at = $5, passes = $6, failures = $7
            WHERE cluster = $8 AND tenant = $1 AND kind = $2 AND session = $3 AND due_at = $4",
            &[tenant, kind, session, leased_until, &tx.after(pause), passes, failures, &cluster],
        ),
        None => tx.sql.run(
            "DELETE FROM jobs WHERE cluster = $5 AND tenant = $1 AND kind = $2 AND session = $3 AND due_at = $4",
            &[tenant, kind, session, leased_until, &cluster],
        ),
    }
}

/// Makes a session part of what is deleted with its holder. Returns `false` if that was done within the last day.
pub fn hold(tx: &Tx<'_>, holder: Key, session: &str, ttl: Option<Duration>) -> Result<bool> {
    let [needed, until] =
        [Duration::ZERO, HOLD_MARGIN].map(|margin| ttl.map_or(i64::MAX, |ttl| tx.after(ttl.saturating_add(margin))));
    let upsert = "INSERT INTO held_sessions VALUES ($1, $2, $3)
        ON CONFLICT (holder, session) DO UPDATE SET expires_at = $3 WHERE held_sessions.expires_at < $4 RETURNING expires_at";
    Ok(tx.sql.optional::<i64>(upsert, &[&holder.bytes(), &session, &until, &needed])?.is_some())
}

pub(super) fn release(tx: &Tx<'_>, holder: Key, session: &str) -> Result<()> {
    tx.sql.run("DELETE FROM held_sessions WHERE holder = $1 AND session = $2", &[&holder.bytes(), &session])
}

pub(super) fn delete_held(tx: &Tx<'_>, holder: Key) -> Result<()> {
    let held: Vec<String> =
        tx.sql.column("DELETE FROM held_sessions WHERE holder = $1 RETURNING session", &[&holder.bytes()])?;
    held.iter().try_for_each(|session| delete_session(tx, session))
}
