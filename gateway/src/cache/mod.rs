//! What the gateway does for the engine's KV cache. None of it fails a request.

mod connector;
mod deletions;
mod namespaces;
mod pace;
mod salt;
mod warm_up;

use std::sync::Arc;

use serde_json::{Map, Value};

use self::connector::Connector;
use self::pace::Pace;
use self::salt::SaltCheck;
use crate::args::Args;
use crate::engine::Engine;
use crate::llama::{SlotTurn, Slots};
use crate::tenants::{Tenant, Tenants};
use crate::turn::{Ending, Turn};

pub struct Cache {
    pace: Arc<Pace>,
    connector: Arc<Connector>,
    /// For llama-server, which has no connector.
    slots: Option<Arc<Slots>>,
    salt: SaltCheck,
}

/// A request that the engine is working on. Dropping it means that the request was refused or cancelled.
pub struct RunningTurn {
    turn: Turn,
    pace: Arc<Pace>,
    connector: Option<Arc<Connector>>,
    slot: Option<SlotTurn>,
    generated: Option<usize>,
}

impl Cache {
    pub fn new(args: &Args, engine: &Engine, tenants: &Tenants) -> anyhow::Result<Self> {
        let slots = Slots::new(&args.llama, engine, tenants);
        if slots.is_none() {
            tokio::spawn(warm_up::warm_up(engine.clone()));
        }
        Ok(Self {
            pace: Arc::default(),
            connector: Connector::new(tenants.own()),
            slots,
            salt: SaltCheck::new(engine.clone()),
        })
    }

    /// Whether the engine can be told which of its tools to call.
    pub fn engine_takes_named_tool(&self) -> bool {
        self.slots.is_none()
    }

    /// Starts to load the KV cache of a stored conversation whose request has just arrived.
    pub fn preload(&self, turn: &Turn) {
        match &self.slots {
            Some(slots) => slots.preload(turn),
            None => self.connector.preload(turn),
        }
    }

    /// Prepares the engine and the body of a request to `route`, which is for Chat Completions or Completions.
    pub async fn begin(&self, turn: &Turn, route: &str, body: &mut Map<String, Value>) -> RunningTurn {
        self.pace.arrived(turn);
        let (connector, slot) = match &self.slots {
            Some(slots) => (None, slots.begin(turn, route, body).await),
            None => {
                if turn.tenant.name.is_some() && self.salt.may_be_ignored().await {
                    body.insert("cache_prompt".to_owned(), false.into());
                }
                self.connector.add_hints(turn, body);
                (Some(Arc::clone(&self.connector)), None)
            }
        };
        RunningTurn { turn: turn.clone(), pace: Arc::clone(&self.pace), connector, slot, generated: None }
    }

    /// Deletes the sessions with the KV cache of a conversation that the tenant has deleted.
    pub async fn forget(&self, tenant: &Arc<Tenant>, session: &str) {
        if let Some(slots) = &self.slots {
            // A save that is still running would create the session again.
            slots.settle().await;
        }
        self.connector.forget(tenant, session).await;
    }

    /// Waits for the work in the background.
    pub async fn close(&self) {
        if let Some(slots) = &self.slots {
            slots.settle().await;
        }
        self.connector.close().await;
    }
}

impl RunningTurn {
    /// Notes the length of the answer, if this reply or chunk of llama-server states it.
    pub fn observe(&mut self, reply: &Value) {
        self.generated = self.generated.max(reply["timings"]["predicted_n"].as_u64().map(|count| count as usize));
    }

    /// The engine has sent its last token.
    pub fn end(self, ending: Ending) {
        let hint = self.pace.ended(&self.turn, ending);
        if let Some(connector) = self.connector {
            connector.ended(&self.turn, hint);
        }
        if let Some(slot) = self.slot {
            slot.end(hint, self.generated);
        }
    }
}
