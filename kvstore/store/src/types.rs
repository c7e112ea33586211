//! Types and constants that many files of this crate use.

use std::time::Duration;

use kvkeep_core::{InstanceId, TenantId};

/// Most keys that are processed each time the directory is locked.
pub const SLICE_KEYS: usize = 256;
/// Most victims that are checked one by one before other tasks can run.
pub(super) const VICTIMS_PER_SLICE: usize = 64;
/// How soon to retry after a refusal for lack of memory.
pub const NO_ROOM_RETRY: Duration = Duration::from_millis(50);
/// Interval at which background work looks for what has expired.
pub(super) const TICK: Duration = Duration::from_millis(50);

/// The client of a call.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// Its engine instance.
    pub instance: InstanceId,
    /// Its tenant.
    pub tenant: TenantId,
}

impl Caller {
    /// The node itself, on behalf of a tenant.
    pub const fn node(tenant: TenantId) -> Self {
        Self { instance: InstanceId([0; 16]), tenant }
    }
}
