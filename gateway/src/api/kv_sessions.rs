//! Reads the options with which a client names the session of its KV cache, or asks to retain it. They never change a
//! prompt or fail a request.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value};

use super::fields::USER_FIELDS;
use super::{Caller, Gateway};
use crate::database::{OPTIONAL_WAIT, jobs, users};
use crate::error::Result;
use crate::ids;
use crate::store::EndUsers;
use crate::turn::{CacheSession, Turn};

/// The time to live of a session that a client has named, without `--cache-ttl`.
const NAMED_TTL: Duration = jobs::RETENTION;
/// The longer of the two times that `cache_control` can ask for.
const HOUR: Duration = Duration::from_secs(3600);

pub struct CacheOptions {
    pub users: EndUsers,
    key: Option<String>,
    retention: Option<Duration>,
    /// The client has marked the prompt as one that it will send again.
    is_marked: bool,
    /// A session has token ids, which reveal the text.
    forbids_storing: bool,
}

impl CacheOptions {
    pub fn of(body: &Map<String, Value>) -> Self {
        let text = |name: &str| body.get(name)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let is_retained = text("prompt_cache_retention").is_some_and(|time| time == "24h");
        Self {
            users: EndUsers { names: USER_FIELDS.into_iter().filter_map(text).collect(), quoted: Vec::new() },
            key: text("prompt_cache_key"),
            retention: is_retained.then_some(jobs::RETENTION),
            is_marked: false,
            forbids_storing: body.get("store") == Some(&false.into()) && !is_retained,
        }
    }

    /// For Anthropic's Messages, with the values of all their fields `cache_control`.
    pub fn of_message(body: &Map<String, Value>, controls: &[&Value]) -> Self {
        let mut options = Self { is_marked: !controls.is_empty(), ..Self::of(body) };
        let user = body.get("metadata").and_then(|metadata| metadata["user_id"].as_str());
        options.users.names.extend(user.filter(|user| !user.is_empty()).map(str::to_owned));
        options.retention = options.retention.or(controls.iter().any(|control| control["ttl"] == "1h").then_some(HOUR));
        options
    }

    /// For a request that passes through.
    pub async fn turn(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        kind: RequestKind,
        beginning: impl FnOnce() -> Value,
    ) -> Turn {
        let session =
            self.session(gateway, caller, beginning).await.filter(|_| caller.engine_session(gateway).is_none());
        let turn =
            Turn { tenant: Arc::clone(&caller.access.tenant), report: Arc::clone(&caller.report), session, kind };
        self.retain(gateway, &turn).await;
        turn
    }

    /// Returns the session of a request that stores no messages. `beginning` names a prompt without a key, which is marked or retained, or
    /// which the erasure of its user must find.
    pub async fn session(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        beginning: impl FnOnce() -> Value,
    ) -> Option<CacheSession> {
        if gateway.database.is_none() {
            let key = self.key.clone().or_else(|| caller.session.clone());
            let key = key.or_else(|| self.is_marked.then(|| beginning().to_string()))?;
            return Some(CacheSession::for_hints(session_id(caller, &key)));
        }
        let needs_session =
            self.is_marked || self.retention.is_some() || !(self.users.is_empty() || self.forbids_storing);
        let key = caller
            .session
            .clone()
            .or_else(|| self.key.clone())
            .or_else(|| needs_session.then(|| beginning().to_string()))?;
        let session = self.named(gateway, caller, &key).await;
        gateway.cache.preload(&caller.access.tenant, &session);
        Some(session)
    }

    /// Returns a session if there is a user whose erasure must find the blocks.
    pub async fn session_for_erasure(&self, gateway: &Gateway, caller: &Caller, key: &str) -> Option<CacheSession> {
        if self.users.is_empty() { None } else { Some(self.named(gateway, caller, key).await) }
    }

    pub async fn retain(&self, gateway: &Gateway, turn: &Turn) {
        if let (Some(time), Some(database), Some(session)) = (self.retention, &gateway.database, &turn.session) {
            let scope = database.of_tenant(turn.tenant.stored_name());
            let id = session.id.clone();
            succeeds(scope.write(move |tx| jobs::retain(tx, &id, time))).await;
        }
    }

    async fn named(&self, gateway: &Gateway, caller: &Caller, key: &str) -> CacheSession {
        let id = session_id(caller, &serde_json::json!([self.users.names.first(), key]).to_string());
        let name = id.clone();
        let named = self.users.clone();
        let ttl = gateway.cache_ttl.or(Some(NAMED_TTL));
        let is_anonymous = named.is_empty();
        let held = async {
            let scope = gateway.scope(&caller.access)?;
            scope
                .write(move |tx| {
                    users::register(tx, &named)?
                        .into_iter()
                        .try_for_each(|user| jobs::hold(tx, user, &name, ttl).map(drop))
                })
                .await
        };
        match !self.forbids_storing && (is_anonymous || succeeds(held).await) {
            // Side requests, such as those for a title, come with the same name.
            true => CacheSession { keeps_branches: true, ..CacheSession::stored(id, ttl) },
            false => CacheSession::for_hints(id),
        }
    }
}

fn session_id(caller: &Caller, key: &str) -> String {
    format!("key_{}", ids::of_tenant(caller.access.tenant.name.as_deref().unwrap_or_default(), key))
}

/// The worker warns about a database that fails.
async fn succeeds(write: impl Future<Output = Result<()>>) -> bool {
    matches!(tokio::time::timeout(OPTIONAL_WAIT, write).await, Ok(Ok(())))
}
