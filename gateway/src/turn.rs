//! A request for the engine, as the caches see it.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::types::RequestKind;

use crate::tenants::Tenant;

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
