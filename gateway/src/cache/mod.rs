//! What the gateway does for the engine's KV cache. None of it fails a request.

mod connector;
mod deletions;
mod namespaces;
mod pace;

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value};

use self::connector::Connector;
use self::pace::Pace;
use crate::args::Args;
use crate::engine::Engine;
use crate::tenants::{Tenant, Tenants};

/// The session under which a request's KV cache is kept.
#[derive(Clone, Debug)]
pub struct CacheSession {
    /// Unique among all tenants.
    pub id: String,
    /// `false`: the id only connects hints, and no token ids may be stored under it.
    pub is_stored: bool,
    pub ttl: Option<Duration>,
}

/// A request for the engine.
#[derive(Clone)]
pub struct Turn {
    pub tenant: Arc<Tenant>,
    pub session: Option<CacheSession>,
    pub kind: RequestKind,
}

/// How the engine has ended its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    ToolCall,
    Answer,
}

pub struct Cache {
    pace: Arc<Pace>,
    connector: Arc<Connector>,
}

/// A request that the engine is working on. Dropping it means that the request was refused or cancelled.
pub struct RunningTurn {
    turn: Turn,
    pace: Arc<Pace>,
    connector: Arc<Connector>,
}

impl Cache {
    pub fn new(_args: &Args, _engine: &Engine, tenants: &Tenants) -> anyhow::Result<Self> {
        Ok(Self { pace: Arc::default(), connector: Connector::new(tenants.own()) })
    }

    /// Whether the engine can be told which of its tools to call.
    pub fn engine_takes_named_tool(&self) -> bool {
        true
    }

    /// Starts to load the KV cache of a stored conversation whose request has just arrived.
    pub fn preload(&self, turn: &Turn) {
        self.connector.preload(turn);
    }

    /// Prepares the engine and the body of a request to `route`, which is for Chat Completions or Completions.
    pub async fn begin(&self, turn: &Turn, _route: &str, body: &mut Map<String, Value>) -> RunningTurn {
        self.pace.arrived(turn);
        self.connector.add_hints(turn, body);
        RunningTurn { turn: turn.clone(), pace: Arc::clone(&self.pace), connector: Arc::clone(&self.connector) }
    }

    /// Deletes the sessions with the KV cache of a conversation that the tenant has deleted.
    pub async fn forget(&self, tenant: &Arc<Tenant>, session: &str) {
        self.connector.forget(tenant, session).await;
    }

    /// Waits for the work in the background.
    pub async fn close(&self) {
        self.connector.close().await;
    }
}

impl RunningTurn {
    /// The engine has sent its last token.
    pub fn end(self, ending: Ending) {
        let hint = self.pace.ended(&self.turn, ending);
        self.connector.ended(&self.turn, hint);
    }
}
