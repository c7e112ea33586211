//! What a client says about its KV cache. None of it changes a prompt, or fails a request.

use std::time::Duration;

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

pub struct CacheWish {
    pub users: EndUsers,
    key: Option<String>,
    is_retained: bool,
    /// A session has token ids, which reveal the text.
    forbids_storing: bool,
}

impl CacheWish {
    pub fn of(body: &Map<String, Value>) -> Self {
        let text = |name: &str| body.get(name)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let is_retained = text("prompt_cache_retention").is_some_and(|time| time == "24h");
        Self {
            users: EndUsers { names: USER_FIELDS.into_iter().filter_map(text).collect(), quoted: Vec::new() },
            key: text("prompt_cache_key"),
            is_retained,
            forbids_storing: body.get("store") == Some(&false.into()) && !is_retained,
        }
    }

    /// Returns the session of a request that stores no messages. `beginning` names a prompt without a key, which is retained or
    /// which the erasure of its user must find.
    pub async fn session(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        beginning: impl FnOnce() -> Value,
    ) -> Option<CacheSession> {
        if gateway.database.is_none() {
            return self.key.as_ref().map(|key| CacheSession::for_hints(session_id(caller, key)));
        }
        let needs_session = self.is_retained || !(self.users.names.is_empty() || self.forbids_storing);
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
        if self.users.names.is_empty() { None } else { Some(self.named(gateway, caller, key).await) }
    }

    pub async fn retain(&self, gateway: &Gateway, turn: &Turn) {
        if let (true, Some(database), Some(session)) = (self.is_retained, &gateway.database, &turn.session) {
            let (scope, id) = (database.of_tenant(turn.tenant.stored_name()), session.id.clone());
            succeeds(scope.write(move |tx| jobs::retain(tx, &id))).await;
        }
    }

    async fn named(&self, gateway: &Gateway, caller: &Caller, key: &str) -> CacheSession {
        let id = session_id(caller, &serde_json::json!([self.users.names.first(), key]).to_string());
        let (name, named, ttl) = (id.clone(), self.users.clone(), gateway.cache_ttl.or(Some(NAMED_TTL)));
        let is_anonymous = named.names.is_empty() && named.quoted.is_empty();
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
