//! The instances of engines. A hello ties an instance to its connection, and the instance then ends when its last connection
//! has been closed for a grace period. Its leases and reservations end then, too.
//!
//! The block protocol requires a hello. A gRPC call needs none, because its library replaces connections without telling the program.
//! Such a call holds its instance for as long as anything that it takes can last.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, InstanceId, Result, Role, TenantId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Calls cannot name a further instance while there are this many.
const MAX_INSTANCES: u64 = 16_384;
/// The calls of administrators can name this many instances beyond the limit, so that tenants cannot keep them out.
const ADMIN_INSTANCES: u64 = 1024;

/// The instances that have not ended, and the connections of each instance and tenant.
pub struct LiveInstances {
    max_connections: u32,
    grace: Duration,
    table: Mutex<Table>,
    /// The number of each tenant's connections that have no hello.
    untied: Mutex<HashMap<TenantId, u32>>,
    /// Derives the instance of each tenant.
    secret: RandomState,
    /// Notified when an instance has ended completely.
    ended: Notify,
}

type Table = HashMap<InstanceId, Live>;

struct Live {
    tenant: TenantId,
    connections: u32,
    /// `None` while it has a connection.
    ends: Option<Instant>,
    /// The instance is ending.
    ending: bool,
    /// Its connections do not count for its tenant.
    is_node: bool,
}

impl Live {
    fn of(tenant: TenantId) -> Self {
        Self { tenant, connections: 0, ends: None, ending: false, is_node: false }
    }
}

impl LiveInstances {
    pub(super) fn new(max_connections: u32, grace: Duration) -> Self {
        Self {
            max_connections,
            grace,
            table: Mutex::default(),
            untied: Mutex::default(),
            secret: RandomState::new(),
            ended: Notify::new(),
        }
    }

    /// The instance of a tenant's calls that name none. Clients cannot guess it.
    pub fn of_tenant(&self, tenant: TenantId) -> InstanceId {
        let [high, low] = [0, 1].map(|half| u128::from(self.secret.hash_one((tenant, half))));
        InstanceId((high << 64 | low).to_le_bytes())
    }

    /// Keeps the instance of a call for this time, unless a hello ties it to a connection.
    ///
    /// # Errors
    /// `Conflict` if it belongs to another tenant; `Throttled` if there are too many instances.
    pub async fn hold(&self, instance: InstanceId, tenant: TenantId, role: Role, time: Duration) -> Result<()> {
        self.change(instance, tenant, |live| {
            if !live.contains_key(&instance) && instance != self.of_tenant(tenant) {
                let of_tenant = live.values().filter(|l| l.tenant == tenant).count() as u64;
                let beyond = if role == Role::Admin { ADMIN_INSTANCES } else { 0 };
                if live.len() as u64 >= MAX_INSTANCES + beyond
                    || of_tenant >= TenantId::max_share(MAX_INSTANCES) + beyond
                {
                    let message =
                        "calls have named too many instances: use one `kvkeep-instance` for each engine, or none";
                    return Err(Error::new(ErrorKind::Throttled, message).with("max", MAX_INSTANCES));
                }
            }
            let entry = live.entry(instance).or_insert(Live::of(tenant));
            if entry.connections == 0 {
                entry.ends = Some(Instant::now() + time);
            }
            Ok(())
        })
        .await
    }

    /// Changes or adds an instance of a tenant. If the instance is ending at the moment, this waits for the end, which would
    /// otherwise remove the new leases of the instance, too.
    async fn change(
        &self,
        instance: InstanceId,
        tenant: TenantId,
        change: impl FnOnce(&mut Table) -> Result<()>,
    ) -> Result<()> {
        loop {
            // This must come before the look at the instance, so that no notification is missed.
            let ended = self.ended.notified();
            {
                let mut live = self.table.lock();
                match live.get(&instance) {
                    Some(entry) if entry.ending => {}
                    Some(entry) if entry.tenant != tenant => {
                        let message = "this instance belongs to another tenant: draw another instance id";
                        return Err(Error::new(ErrorKind::Conflict, message));
                    }
                    _ => return change(&mut live),
                }
            }
            ended.await;
        }
    }

    /// Counts a connection of an instance.
    pub(super) async fn joined(&self, instance: InstanceId, tenant: TenantId, role: Role, is_node: bool) -> Result<()> {
        self.change(instance, tenant, |live| {
            if !is_node {
                let own = live.get(&instance).map_or(0, |entry| entry.connections);
                // An instance can have half of the connections, but always one for control calls and one for blocks.
                if own >= (self.max_connections / 2).max(2) {
                    return Err(self.too_many(own));
                }
                self.check_share(live, tenant, role)?;
            }
            let entry = live.entry(instance).or_insert(Live { is_node, ..Live::of(tenant) });
            entry.connections += 1;
            entry.ends = None;
            Ok(())
        })
        .await
    }

    pub(super) fn count_untied(&self, tenant: TenantId, role: Role) -> Result<()> {
        let live = self.table.lock();
        self.check_share(&live, tenant, role)?;
        *self.untied.lock().entry(tenant).or_default() += 1;
        Ok(())
    }

    pub(super) fn uncount_untied(&self, tenant: TenantId) {
        self.untied.lock().entry(tenant).and_modify(|connections| *connections -= 1);
    }

    /// Checks that a tenant may have one more connection.
    fn check_share(&self, live: &Table, tenant: TenantId, role: Role) -> Result<()> {
        let tied: u32 = live.values().filter(|l| l.tenant == tenant && !l.is_node).map(|l| l.connections).sum();
        let all = tied + self.untied.lock().get(&tenant).unwrap_or(&0);
        let is_full =
            role != Role::Admin && all > 0 && u64::from(all) >= TenantId::max_share(self.max_connections.into());
        if is_full { Err(self.too_many(all)) } else { Ok(()) }
    }

    fn too_many(&self, connections: u32) -> Error {
        metrics::counter!("kvkeep_connections_refused_total").increment(1);
        let message = "this client has too many connections: close some, or raise listen.max_connections on the server";
        Error::new(ErrorKind::Throttled, message)
            .with("connections", connections)
            .with("listen.max_connections", self.max_connections)
    }

    pub(super) fn left(&self, instance: InstanceId) {
        if let Some(entry) = self.table.lock().get_mut(&instance) {
            entry.connections -= 1;
            if entry.connections == 0 {
                entry.ends = Some(Instant::now() + self.grace);
            }
        }
    }

    /// Returns the instances whose time is over. The caller must end them, and call [`Self::ended`] for each.
    pub fn take_ended(&self, now: Instant) -> Vec<InstanceId> {
        let over = |l: &Live| !l.ending && l.ends.is_some_and(|ends| now >= ends);
        let mut live = self.table.lock();
        let mut ended = Vec::new();
        for (id, instance) in live.iter_mut().filter(|(_, l)| over(l)) {
            instance.ending = true;
            ended.push(*id);
        }
        ended
    }

    /// Must be called when an instance has ended completely. It can connect again afterwards.
    pub fn ended(&self, instance: InstanceId) {
        self.table.lock().remove(&instance);
        self.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn instances_that_calls_name_are_limited_and_end_by_time() {
        let all = LiveInstances::new(8, Duration::ZERO);
        let hour = Duration::from_secs(3600);
        let id = |n: u64| InstanceId(u128::from(n).to_le_bytes());
        let share = TenantId::max_share(MAX_INSTANCES);
        all.table.lock().extend((1..share).map(|n| (id(n), Live::of(TenantId(1)))));
        let hold = async |instance, tenant| {
            all.hold(instance, TenantId(tenant), Role::Write, hour).await.map_err(|e| e.kind())
        };
        assert_eq!(hold(id(0), 1).await, Ok(()));
        assert_eq!(hold(id(0), 2).await, Err(ErrorKind::Conflict));
        assert_eq!(hold(id(share), 1).await, Err(ErrorKind::Throttled));
        assert_eq!(hold(id(share), 2).await, Ok(()));
        assert_eq!(hold(all.of_tenant(TenantId(1)), 1).await, Ok(()));
        assert!(all.take_ended(Instant::now() + hour / 2).is_empty());
        assert_eq!(all.take_ended(Instant::now() + hour).len(), 3);
    }

    #[tokio::test]
    async fn an_administrator_can_name_an_instance_after_tenants_have_named_all() {
        let all = LiveInstances::new(8, Duration::ZERO);
        let id = |n: u64| InstanceId(u128::from(n).to_le_bytes());
        all.table.lock().extend((1..=MAX_INSTANCES).map(|n| (id(n), Live::of(TenantId(n as u32 % 2)))));
        all.hold(id(0), TenantId(2), Role::Write, Duration::ZERO).await.unwrap_err();
        all.hold(id(0), TenantId(2), Role::Admin, Duration::ZERO).await.unwrap();
    }
}
