//! Hints for an engine that stores its KV cache through a KVKeep connector. No request waits for them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_client::{Call, Result, SessionHint};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;

use super::deletions::Deletions;
use super::namespaces::Candidates;
use crate::preload::{if_known, load_from};
use crate::tenants::Tenant;
use crate::turn::Turn;

/// Preloads that run at the same time. Further ones are left out, and the engine loads the blocks itself.
const MAX_PRELOADS: usize = 64;
/// Hints that wait or are being sent. Further ones are left out.
const MAX_HINTS: usize = 1024;
/// Deadline of a preload, which may have to read the archive.
const PRELOAD_WITHIN: Duration = Duration::from_secs(60);
/// Time for a connector to append the blocks of an answer to its session, so that the hint covers them too.
const SAVE_TIME: Duration = Duration::from_millis(200);
const WARN_EVERY: Duration = Duration::from_secs(60);

pub struct Connector {
    own: Arc<Tenant>,
    namespaces: Candidates,
    deletions: Deletions,
    preloads: Arc<Semaphore>,
    hints: Arc<Semaphore>,
    warned_at: Mutex<Option<Instant>>,
}

impl Connector {
    pub fn new(own: &Arc<Tenant>) -> Arc<Self> {
        Arc::new(Self {
            own: Arc::clone(own),
            namespaces: Candidates::new(own.client.clone()),
            deletions: Deletions::new(),
            preloads: Arc::new(Semaphore::new(MAX_PRELOADS)),
            hints: Arc::new(Semaphore::new(MAX_HINTS)),
            warned_at: Mutex::default(),
        })
    }

    pub fn client(&self) -> &kvkeep_client::Client {
        &self.own.client
    }

    /// Starts to load a stored session into DRAM.
    pub fn preload(self: &Arc<Self>, session: &str) {
        let this = Arc::clone(self);
        let id = session.to_owned();
        self.in_background(&self.preloads, async move { this.load(&id).await });
    }

    /// Names the session in a request, unless its client has done so.
    pub fn add_hints(&self, turn: &Turn, body: &mut Map<String, Value>) {
        let is_named = ["session_id", "kv_hints"].iter().any(|field| body.get(*field).is_some_and(|v| !v.is_null()));
        let Some(session) = turn.session.as_ref().filter(|_| !is_named) else { return };
        let mut hints = json!({"session": session.id, "kind": turn.kind.word()});
        if session.is_stored {
            hints["replace"] = (!session.keeps_branches).into();
            if let Some(ttl) = session.ttl {
                hints["ttl_s"] = ttl.as_secs().max(1).into();
            }
        } else {
            hints["store"] = false.into();
        }
        match body.entry("kv_transfer_params").or_insert(Value::Null) {
            Value::Object(params) => drop(params.entry("kvkeep").or_insert(hints)),
            params @ Value::Null => *params = json!({"kvkeep": hints}),
            _ => {}
        }
    }

    /// Tells the eviction policy when the session continues.
    pub fn ended(self: &Arc<Self>, turn: &Turn, due_in: Option<Duration>) {
        let (Some(session), Some(hint)) = (turn.session.clone(), due_in.map(SessionHint::DueIn)) else { return };
        let this = Arc::clone(self);
        self.in_background(&self.hints, async move {
            if session.is_stored {
                tokio::time::sleep(SAVE_TIME).await;
            }
            this.hint(&session.id, hint).await
        });
    }

    /// Deletes a session where a connector keeps it, and where the gateway does for the tenant.
    pub async fn forget(&self, tenant: &Arc<Tenant>, session: &str) {
        let of_engine = self.deletions.begin(&self.own.client, session);
        if Arc::ptr_eq(tenant, &self.own) {
            of_engine.await;
        } else {
            tokio::join!(of_engine, self.deletions.begin(&tenant.client, session));
        }
    }

    pub async fn close(&self, extra_time: Duration) {
        self.deletions.close(extra_time).await;
    }

    async fn load(&self, id: &str) -> Result<()> {
        let call = Call::default().within(PRELOAD_WITHIN).uncounted();
        for sessions in self.namespaces.get(&Call::default()).await? {
            if if_known(load_from(&sessions, id, &call).await)? == Some(true) {
                break;
            }
        }
        Ok(())
    }

    async fn hint(&self, id: &str, hint: SessionHint) -> Result<()> {
        let call = Call::default();
        for sessions in self.namespaces.get(&call).await? {
            if let Some(blocks) = if_known(sessions.hint(id, &[hint], &call).await)? {
                if blocks > 0 {
                    self.namespaces.confirm(&sessions);
                }
                break;
            }
        }
        Ok(())
    }

    fn in_background(
        self: &Arc<Self>,
        limit: &Arc<Semaphore>,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        let Ok(permit) = Arc::clone(limit).try_acquire_owned() else {
            return self.warn(&format_args!("{MAX_PRELOADS} preloads or {MAX_HINTS} hints are waiting for KVKeep"));
        };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(error) = work.await {
                this.warn(&error);
            }
            drop(permit);
        });
    }

    fn warn(&self, error: &dyn std::fmt::Display) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned_at = Some(Instant::now());
            let advice = "check that KVKeep answers, and that KVKEEP_TOKEN is the engine's token";
            tracing::warn!(%error, "a hint or a preload was left out, which can cost hits: {advice}");
        }
    }
}
