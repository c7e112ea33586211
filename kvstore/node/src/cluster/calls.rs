//! Calls to another node. Each borrows an idle connection or makes a new one. Pings keep connections ready, measure the round trip,
//! and notice when a node stalls or answers again.

mod pool;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_cluster::Patience;
use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Calls, Purpose};
use kvkeep_wire::calls::{CallConnection, CallError};

use super::identity::{DIAL_TIMEOUT, failed};
use super::{Cluster, RemoteNode};

/// Number of idle connections for each expected tenant. A lookup can begin while the lease of the last one is released.
const READY_CONNECTIONS: usize = 2;
/// Round trips until a new connection is ready: TCP, TLS and the hello.
const DIAL_ROUND_TRIPS: u32 = 3;
/// Number of other nodes that are pinged within [`PING_EVERY`].
const PINGS_PER_ROUND: usize = 8;
/// Time between two pings in a small cluster.
const PING_EVERY: Duration = Duration::from_millis(500);
/// Time between two pings while the node stalls, and between two checks whether it still does.
const STALL_POLL: Duration = Duration::from_millis(20);

/// Longest time for which the connection of an abandoned lookup stays open.
const MAX_LATE_REPLY: Duration = Duration::from_secs(30);

/// Idle connections to one node, with the tenant for which they make calls.
pub(super) type IdleCalls = pool::IdlePool<CallConnection>;

/// Number of connections that read parts at the same time even on a small host.
const MIN_CONNECTIONS: usize = 4;

/// Maximum number of connections that read parts from one node. Each can keep a processor busy, and the engines need some too.
pub(super) fn max_connections() -> usize {
    (crate::config::machine::cores() / 2).clamp(MIN_CONNECTIONS, 64)
}

/// Returns how many connections to one node each tenant may use while this many tenants read from it.
pub(super) fn connections_per_tenant(tenants: usize) -> usize {
    (max_connections() / tenants.max(1)).max(MIN_CONNECTIONS)
}

/// Tells a node that has stalled that nobody is going to use its reply to a lookup, so that it ends the new leases.
async fn report_abandoned(mut connection: CallConnection, call: u64) {
    connection.timeout = MAX_LATE_REPLY;
    let abandoned_calls = vec![v1::AbandonedCall { connection_id: 0, call }];
    let _ = connection.call(Message::Release(v1::ReleaseRequest { abandoned_calls, ..Default::default() })).await;
}

impl RemoteNode {
    /// Longest time in which nothing arrives during a call. The other node sends a heartbeat every 40 ms.
    pub(super) fn silence_limit(&self, cluster: &Cluster, patience: Patience) -> Duration {
        let brief = cluster.silence_timeout + 2 * self.health.lock().round_trip();
        if patience == Patience::Brief { brief } else { brief.max(DIAL_TIMEOUT) }
    }

    /// Notes that a connection has failed. Returns whether the node was silent, in contrast to a closed connection.
    pub(super) fn stalls_after(&self, error: &CallError) -> bool {
        let is_silent = matches!(error, CallError::Lost(error) if error.kind() == io::ErrorKind::TimedOut);
        if is_silent {
            self.stall();
        }
        is_silent
    }

    /// Notes that a lookup or a get has failed. A stall ends with the next answer to a ping, any other failure with the next heartbeat.
    pub(super) fn failed(&self, cluster: &Cluster) {
        let mut health = self.health.lock();
        if !health.stalls() {
            health.was_late(cluster.now());
        }
    }

    fn stall(&self) {
        let mut health = self.health.lock();
        if !health.stalls() {
            *self.stalled_at.lock() = Instant::now();
        }
        health.stall();
        self.ping_now.notify_one();
    }

    /// Whether the node stalls, and began to do so within this time.
    pub(super) fn has_stalled_within(&self, time: Duration) -> bool {
        self.health.lock().stalls() && self.stalled_at.lock().elapsed() < time
    }

    /// Makes a new connection for calls of a tenant.
    pub(super) async fn connect(
        &self,
        cluster: &Cluster,
        tenant: TenantId,
        patience: Patience,
    ) -> Result<CallConnection> {
        let address = self.address();
        let instance = cluster.instance(tenant);
        let purpose = Calls { tenant_id: tenant.0, instance_id: Bytes::copy_from_slice(&instance.0) };
        let silence = self.silence_limit(cluster, patience);
        let limit = silence + DIAL_ROUND_TRIPS * self.health.lock().round_trip();
        let began = Instant::now();
        let dialed = cluster.identity.dial(&address, self.id, Purpose::Calls(purpose), limit).await;
        if dialed.is_err() && began.elapsed() >= limit {
            self.stall();
        }
        let (mut connection, _) = dialed?;
        connection.timeout = silence;
        Ok(connection)
    }

    /// Makes a call.
    pub(super) async fn call(
        &self,
        cluster: &Cluster,
        tenant: TenantId,
        message: Message,
        patience: Patience,
    ) -> Result<Message> {
        self.exchange(cluster, tenant, message, patience).await?
    }

    /// Makes a call. The outer error means that there is no answer, and the inner one is the answer. An idle connection may have
    /// been closed in the meantime, so the call is then made again on a new one.
    pub(super) async fn exchange(
        &self,
        cluster: &Cluster,
        tenant: TenantId,
        message: Message,
        patience: Patience,
    ) -> Result<Result<Message>> {
        let address = || self.address();
        let mut idle = self.calls.take(tenant);
        loop {
            let was_idle = idle.is_some();
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => self.connect(cluster, tenant, patience).await?,
            };
            connection.timeout = self.silence_limit(cluster, patience);
            let begun = connection.begin(message.clone(), None, connection.timeout).await;
            let number = begun.as_ref().ok().copied();
            let answer = match begun {
                Ok(number) => connection.answer(number).await,
                Err(error) => Err(error),
            };
            match answer {
                Err(lost @ CallError::Lost(_)) => {
                    let is_silent = self.stalls_after(&lost);
                    if let (true, Message::Lookup(_), Some(number)) = (is_silent, &message, number) {
                        crate::tasks::spawn(report_abandoned(connection, number));
                    }
                    if is_silent || !was_idle {
                        return Err(failed(&address(), lost));
                    }
                }
                answer => {
                    self.calls.give_back(tenant, connection);
                    return Ok(answer.map_err(|e| failed(&address(), e)));
                }
            }
        }
    }

    /// Connects in advance, and measures one round trip.
    async fn ping(&self, cluster: &Cluster) -> Result<()> {
        let tenants = cluster.expected_tenants.lock().clone();
        let wanted = |tenant| if tenants.contains(&tenant) { READY_CONNECTIONS } else { 1 };
        let pinged = tenants.back().copied().unwrap_or(TenantId(0));
        for tenant in tenants.iter().copied().chain([pinged]) {
            for _ in self.calls.count(tenant)..wanted(tenant) {
                // The round trip may be unknown, or may have grown.
                self.calls.give_back(tenant, self.connect(cluster, tenant, Patience::Full).await?);
            }
        }
        let began = Instant::now();
        let beat = Message::Heartbeat(v1::Heartbeat {});
        let patience = if self.health.lock().stalls() { Patience::Full } else { Patience::Brief };
        // A refusal is a sign of life, too.
        let _ = self.exchange(cluster, pinged, beat, patience).await?;
        self.health.lock().pong(began.elapsed());
        Ok(())
    }

    /// Waits until the node does not stall.
    ///
    /// # Errors
    /// `Unavailable` if its heartbeats end, or if it does not answer within the time of a patient call.
    pub(super) async fn wait_until_prompt(&self, cluster: &Cluster) -> Result<()> {
        let until = Instant::now() + self.silence_limit(cluster, Patience::Full);
        while self.health.lock().stalls() {
            if !cluster.answers(self.id) || Instant::now() >= until {
                return Err(Error::new(ErrorKind::Unavailable, "another node does not answer").with("node", self.id));
            }
            tokio::time::sleep(STALL_POLL).await;
        }
        Ok(())
    }

    /// Pings the node while it sends heartbeats, and closes unused connections, until it is removed or this one stops.
    pub(super) async fn keep_pinging(self: Arc<Self>, cluster: Arc<Cluster>) {
        let pinging = async {
            while !self.forgotten.is_cancelled() {
                if cluster.answers(self.id)
                    && let Err(error) = self.ping(&cluster).await
                {
                    tracing::debug!(node = %self.id, %error, "another node did not answer a ping");
                }
                let tenants = cluster.expected_tenants.lock().clone();
                let ready = |tenant| if tenants.contains(&tenant) { READY_CONNECTIONS } else { 0 };
                self.calls.close_unused(Instant::now(), ready);
                let stalls = self.health.lock().stalls();
                let rounds = cluster.nodes.read().len().div_ceil(PINGS_PER_ROUND) as u32;
                let pause = if stalls && cluster.answers(self.id) { STALL_POLL } else { PING_EVERY * rounds };
                let _ = tokio::time::timeout(pause, self.ping_now.notified()).await;
            }
        };
        cluster.stop.run_until_cancelled(pinging).await;
    }
}
