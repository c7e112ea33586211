//! Who is connected, and what each client may use.
//!
//! `connection` has the connections, `instances` the engines behind them, `callers` who shares a connection, `auth` their
//! identities, and `regions` their memory. `read_budget`
//! limits what gets hold of the DRAM tier, `memory` what calls need beside it, and `admission` refuses work while the node is overloaded. `audit`
//! logs what operators do, `reload` reads changed tokens and certificates again, and `idle` notices when all clients have left.

pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod auth;
pub mod callers;
pub mod connection;
pub(crate) mod idle;
pub mod instances;
pub(crate) mod memory;
pub(crate) mod old_clients;
pub(crate) mod read_budget;
pub(crate) mod regions;
pub(crate) mod reload;
pub(crate) mod shares;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, InstanceId};
use kvkeep_tls::ServerCertificate;

use crate::config::Config;
use admission::Admission;
use auth::Authenticator;
use connection::Instances;
use memory::MemoryBudget;
use read_budget::ReadBudgets;
use regions::Regions;
use reload::ReloadFailures;
use shares::TenantShares;

/// Clients that connect before the node is open are asked to retry after this time.
const STARTING_RETRY: Duration = Duration::from_millis(100);

/// The reply to every request until the node is open.
pub(crate) fn starting() -> Error {
    Error::new(ErrorKind::Unavailable, "this server is starting; try again").retry_after(STARTING_RETRY)
}

/// The clients of a node.
pub(crate) struct Clients {
    /// Connections and engine instances.
    pub instances: Arc<Instances>,
    pub auth: Arc<Authenticator>,
    /// The TLS certificate. Set after the start, if there is one.
    pub certificate: OnceLock<Arc<ServerCertificate>>,
    /// Changed files that cannot be used.
    pub reload_failures: Arc<ReloadFailures>,
    pub admission: Arc<Admission>,
    pub regions: Arc<Regions>,
    pub read_budgets: ReadBudgets,
    pub memory: Arc<MemoryBudget>,
    /// The number of connected event watchers of each tenant.
    pub watchers: Arc<TenantShares>,
}

impl Clients {
    pub fn new(config: &Config, instances: Arc<Instances>, auth: Authenticator) -> Arc<Self> {
        if auth.tokens_file().is_some() {
            instances.keep_room_for_admins();
        }
        Arc::new(Self {
            instances,
            auth: Arc::new(auth),
            certificate: OnceLock::new(),
            reload_failures: Arc::default(),
            admission: Admission::new(config.limits.max_transfers),
            regions: Arc::default(),
            read_budgets: ReadBudgets::new(
                config.dram.bytes.0,
                config.limits.get_read_ahead_bytes.0,
                config.nvme.drives(),
            ),
            memory: MemoryBudget::new(config.limits.max_call_memory_bytes.0),
            watchers: Arc::default(),
        })
    }

    /// Frees what an instance that has ended has used. It can connect again afterwards.
    pub fn end_instance(&self, instance: InstanceId) {
        self.regions.end_instance(instance);
        self.read_budgets.end_instance(instance);
        self.instances.live.ended(instance);
    }
}
