//! Hints for an engine that stores its KV cache through a KVKeep connector.

use std::sync::Arc;

use kvkeep_client::SessionHint;
use serde_json::{Map, Value, json};

use super::Turn;
use crate::tenants::Tenant;

pub struct Connector;

impl Connector {
    pub fn new(_own: &Arc<Tenant>) -> Arc<Self> {
        Arc::new(Self)
    }

    pub fn preload(&self, _turn: &Turn) {}

    pub fn add_hints(&self, turn: &Turn, body: &mut Map<String, Value>) {
        let Some(session) = turn.session.as_ref().filter(|session| session.is_stored) else { return };
        let hints = json!({"session": session.id, "kind": turn.kind.word(), "replace": true});
        body.entry("kv_transfer_params").or_insert_with(|| json!({"kvkeep": hints}));
    }

    pub fn ended(&self, _turn: &Turn, _hint: Option<SessionHint>) {}

    pub async fn forget(&self, _tenant: &Arc<Tenant>, _session: &str) {}
}
