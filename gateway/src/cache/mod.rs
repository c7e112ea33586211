//! What the gateway does for the engine's KV cache. None of it fails a request.

mod connector;
mod deletions;
mod namespaces;
mod next_request;
mod pins;
mod salt;
mod warm_up;

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};

use self::connector::Connector;
pub use self::deletions::{PAUSES, erase};
use self::next_request::GapPredictor;
pub use self::pins::set_pin;
use self::salt::SaltCheck;
use crate::args::Args;
use crate::engine::Engine;
use crate::llama::{SlotTurn, Slots};
use crate::report::{Tally, TokenCounts};
use crate::tenants::{Tenant, Tenants};
use crate::turn::{CacheSession, Ending, Turn};

/// Time after an answer in which its blocks are taken to be in DRAM still, so that the steps of an agent cause no preloads.
const STAYS_LOADED: Duration = Duration::from_secs(5);

pub struct Cache {
    predictor: Arc<GapPredictor>,
    connector: Arc<Connector>,
    /// For llama-server, which has no connector.
    slots: Arc<Slots>,
    engine: Engine,
    salt: SaltCheck,
}

/// A request that the engine is working on. Dropping it means that the request was refused or cancelled.
pub struct RunningTurn {
    turn: Turn,
    predictor: Arc<GapPredictor>,
    connector: Option<Arc<Connector>>,
    slot: Option<SlotTurn>,
    tally: Tally,
}

impl Cache {
    pub fn new(args: &Args, engine: &Engine, tenants: &Tenants) -> Self {
        let slots = Slots::new(&args.llama, engine, tenants);
        if !slots.has_folder() {
            tokio::spawn(warm_up::warm_up(engine.clone()));
        }
        Self {
            predictor: Arc::default(),
            connector: Connector::new(tenants.own()),
            slots,
            engine: engine.clone(),
            salt: SaltCheck::new(engine.clone()),
        }
    }

    /// Whether the engine can be told which of its tools to call.
    pub fn engine_takes_named_tool(&self) -> bool {
        !self.slots.has_folder() && !self.engine.is_llama_server()
    }

    pub fn stores_slots(&self) -> bool {
        self.slots.has_folder()
    }

    pub async fn may_be_llama_server(&self) -> bool {
        self.stores_slots() || self.salt.may_be_ignored().await
    }

    /// Whether the engine's route for Anthropic's Messages heeds the fields that this tenant needs. That of llama-server drops them all.
    pub async fn passes_messages(&self, tenant: &Tenant) -> bool {
        !self.stores_slots() && (tenant.name.is_none() || self.salt.is_heeded_in_messages().await)
    }

    /// Returns the connection to KVKeep that has the engine's credentials.
    pub fn client(&self) -> &kvkeep_client::Client {
        self.connector.client()
    }

    /// Starts to load the KV cache of a stored conversation whose request has just arrived.
    pub fn preload(&self, tenant: &Arc<Tenant>, session: &CacheSession) {
        match self.slots.has_folder() {
            _ if !session.is_stored || self.predictor.has_answered(&session.id, STAYS_LOADED) => {}
            true => self.slots.preload(tenant, &session.id),
            false => self.connector.preload(&session.id),
        }
    }

    /// Waits for the gateway's own saves, which would create a deleted session again.
    pub async fn settle(&self) {
        self.slots.settle(Duration::ZERO).await;
    }

    /// Prepares the engine for a request that generates nothing.
    pub async fn wait_for_slot_saves(&self) {
        self.slots.wait_for_slot_saves().await;
    }

    /// Prepares the engine and the body of a request to `route`, which generates.
    pub async fn begin(&self, turn: &Turn, route: &str, body: &mut Map<String, Value>) -> RunningTurn {
        self.predictor.arrived(turn);
        let needs_slot = self.slots.has_folder() || (turn.tenant.name.is_some() && self.salt.may_be_ignored().await);
        let slot = if needs_slot { self.slots.begin(turn, route, body).await } else { None };
        let connector = (!self.slots.has_folder()).then(|| Arc::clone(&self.connector));
        if let Some(connector) = &connector {
            connector.add_hints(turn, body);
        }
        let tally = Tally { counts: TokenCounts::default(), report: Arc::clone(&turn.report) };
        RunningTurn { turn: turn.clone(), predictor: Arc::clone(&self.predictor), connector, slot, tally }
    }

    /// Deletes the sessions with the KV cache of a conversation that the tenant has deleted.
    pub async fn forget(&self, tenant: &Arc<Tenant>, session: &str) {
        self.settle().await;
        self.connector.forget(tenant, session).await;
    }

    /// Waits for the work in the background. Each kind gets what is left of `--shutdown-timeout` on top of its usual time, because a
    /// request that ends at the last moment must still be saved.
    pub async fn close(&self, time_left: impl Fn() -> Duration) {
        self.slots.settle(time_left()).await;
        self.connector.close(time_left()).await;
    }
}

impl RunningTurn {
    /// Notes the counts in a reply or chunk, and corrects those of llama-server.
    pub fn observe(&mut self, reply: &mut Value) {
        if let Some(usage) = self.slot.as_mut().and_then(SlotTurn::usage) {
            usage.observe(reply);
        }
        self.tally.counts.observe(reply);
    }

    /// Whether [`Self::observe`] changes anything.
    pub fn corrects_counts(&mut self) -> bool {
        self.slot.as_mut().and_then(SlotTurn::usage).is_some_and(|usage| usage.needs_correction())
    }

    /// The engine has sent its last token.
    pub fn end(self, ending: Ending) {
        self.turn.report.outcome.lock().is_answered = true;
        let due_in = self.predictor.ended(&self.turn, ending);
        if let Some(connector) = self.connector {
            connector.ended(&self.turn, due_in);
        }
        if let Some(slot) = self.slot {
            slot.end(due_in);
        }
    }
}
