//! [`PoolLedger`]: divides one pool among tenants, and each tenant's part among its clients.
//!
//! One rule holds on three levels: a tenant, a client and a single charge each get at most [`TenantId::max_share`] of what the others on
//! their level leave. So whoever is greedy leaves room for the next one, and equally greedy ones end up with equal parts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;

use kvkeep_core::TenantId;

/// Whose memory a charge is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MemoryHolder {
    /// `None`: the caller has not authenticated.
    pub tenant: Option<TenantId>,
    /// The number of its connection.
    pub client: u64,
}

pub(super) struct PoolLedger {
    max_bytes: u64,
    total: u64,
    tenants: HashMap<Option<TenantId>, u64>,
    clients: HashMap<MemoryHolder, u64>,
}

impl PoolLedger {
    pub fn new(max_bytes: u64) -> Self {
        Self { max_bytes, total: 0, tenants: HashMap::new(), clients: HashMap::new() }
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn of_client(&self, holder: MemoryHolder) -> u64 {
        self.clients.get(&holder).copied().unwrap_or(0)
    }

    /// The largest charge that this holder can get at the moment.
    pub fn room(&self, holder: MemoryHolder) -> u64 {
        let of_tenant = self.tenants.get(&holder.tenant).copied().unwrap_or(0);
        let of_client = self.of_client(holder);
        self.room_beside([self.total - of_tenant, of_tenant - of_client, of_client])
    }

    /// The room in an empty pool.
    pub fn largest_charge(&self) -> u64 {
        self.room_beside([0; 3])
    }

    fn room_beside(&self, others: [u64; 3]) -> u64 {
        others.into_iter().fold(self.max_bytes, |limit, others| TenantId::max_share(limit.saturating_sub(others)))
    }

    pub fn add(&mut self, holder: MemoryHolder, bytes: u64) {
        self.total += bytes;
        *self.tenants.entry(holder.tenant).or_default() += bytes;
        *self.clients.entry(holder).or_default() += bytes;
    }

    pub fn remove(&mut self, holder: MemoryHolder, bytes: u64) {
        self.total -= bytes;
        subtract(&mut self.tenants, holder.tenant, bytes);
        subtract(&mut self.clients, holder, bytes);
    }
}

fn subtract<K: Eq + Hash>(amounts: &mut HashMap<K, u64>, key: K, bytes: u64) {
    if let Entry::Occupied(mut amount) = amounts.entry(key) {
        *amount.get_mut() -= bytes;
        if *amount.get() == 0 {
            amount.remove();
        }
    }
}
