//! A request for the engine, as the caches see it.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::types::RequestKind;

use crate::report::Report;
use crate::tenants::Tenant;

/// The session under which a request's KV cache is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheSession {
    /// Unique among all tenants.
    pub id: String,
    /// `false`: the id only connects hints, and no token ids may be stored under it.
    pub is_stored: bool,
    pub ttl: Option<Duration>,
    /// Whether a prompt that diverges leaves the former one as a branch. Those of a stored conversation never return.
    pub keeps_branches: bool,
    /// The request fails anyway while KVKeep is down, so it can wait for it.
    pub needs_server: bool,
}

impl CacheSession {
    pub fn stored(id: String, ttl: Option<Duration>) -> Self {
        Self { id, is_stored: true, ttl, keeps_branches: false, needs_server: false }
    }

    pub fn for_hints(id: String) -> Self {
        Self { is_stored: false, ..Self::stored(id, None) }
    }
}

/// A request for the engine.
#[derive(Clone)]
pub struct Turn {
    pub tenant: Arc<Tenant>,
    pub report: Arc<Report>,
    pub session: Option<CacheSession>,
    pub kind: RequestKind,
}

/// How the engine has ended its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    ToolCall,
    Answer,
}
