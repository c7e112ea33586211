//! Calls to other nodes: lookups, leases and removals. Each call borrows an idle connection or makes a new one.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_cluster::{Holder, PrefixHash, advertised};
use kvkeep_core::{Digest, Error, ErrorKind, InstanceId, LeaseId, RequestId, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Calls, Purpose};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::{BlockStore, Caller};
use kvkeep_wire::calls::{CallConnection, CallError};
use kvkeep_wire::convert::{self, Context};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::identity::{DIAL_TIMEOUT, failed};
use super::leases::RemoteLeases;
use super::{Cluster, RemoteLease, RemoteNode};
use crate::tasks::cut_short;

/// A lookup gets `cluster.lookup_timeout_ms` for this many keys, because its work grows with their number.
const KEYS_PER_TIMEOUT: usize = 8192;

/// Maximum number of idle connections to one node.
const MAX_IDLE: usize = 16;
/// Longest time for a call that no engine waits for.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// Idle connections to one node, with the tenant for which they make calls.
#[derive(Default)]
pub(super) struct IdleCalls(Mutex<Vec<(TenantId, CallConnection)>>);

impl IdleCalls {
    pub(super) fn take(&self, tenant: TenantId) -> Option<CallConnection> {
        let mut idle = self.0.lock();
        let at = idle.iter().rposition(|(of, _)| *of == tenant)?;
        Some(idle.swap_remove(at).1)
    }

    pub(super) fn give_back(&self, tenant: TenantId, connection: CallConnection) {
        let mut idle = self.0.lock();
        if idle.len() < MAX_IDLE {
            idle.push((tenant, connection));
        }
    }
}

/// A prefix that another node has.
pub(crate) struct RemotePrefix {
    /// The answer of the other node.
    pub(crate) result: v1::LookupResult,
    /// The lease there.
    pub(crate) lease: RemoteLease,
}

impl RemoteNode {
    /// Makes a new connection for calls of a tenant.
    pub(super) async fn connect(&self, cluster: &Cluster, tenant: TenantId) -> Result<CallConnection> {
        let address = self.address.read().clone();
        let instance = cluster.instance(tenant);
        let purpose = Calls { tenant_id: tenant.0, instance_id: Bytes::copy_from_slice(&instance.0) };
        let (connection, _) = cluster.identity.dial(&address, self.id, Purpose::Calls(purpose), DIAL_TIMEOUT).await?;
        Ok(connection)
    }

    /// Makes a call.
    pub(super) async fn call(&self, cluster: &Cluster, tenant: TenantId, message: Message) -> Result<Message> {
        self.exchange(cluster, tenant, message).await?
    }

    /// Makes a call. The outer error means that there is no answer, and the inner one is the answer. An idle connection may have
    /// been closed in the meantime, so the call is then made again on a new one.
    pub(super) async fn exchange(
        &self,
        cluster: &Cluster,
        tenant: TenantId,
        message: Message,
    ) -> Result<Result<Message>> {
        let address = || self.address.read().clone();
        if let Some(mut idle) = self.calls.take(tenant) {
            match idle.call(message.clone()).await {
                Err(CallError::Lost(_)) => {}
                answer => {
                    self.calls.give_back(tenant, idle);
                    return Ok(answer.map_err(|e| failed(&address(), e)));
                }
            }
        }
        let mut connection = self.connect(cluster, tenant).await?;
        match connection.call(message).await {
            Err(lost @ CallError::Lost(_)) => Err(failed(&address(), lost)),
            answer => {
                self.calls.give_back(tenant, connection);
                Ok(answer.map_err(|e| failed(&address(), e)))
            }
        }
    }
}

/// The blocks of the other nodes: it finds, leases, reads and removes them.
pub(crate) struct RemoteBlocks {
    pub(crate) cluster: Arc<Cluster>,
    pub(super) blocks: Arc<BlockStore>,
    leases: RemoteLeases,
    lookup_timeout: Duration,
}

impl RemoteBlocks {
    pub(super) fn new(cluster: &Arc<Cluster>, blocks: &Arc<BlockStore>, lookup_timeout: Duration) -> Arc<Self> {
        let (cluster, blocks) = (Arc::clone(cluster), Arc::clone(blocks));
        Arc::new(Self { cluster, blocks, leases: RemoteLeases::default(), lookup_timeout })
    }

    /// The other node that has more of a prefix than a lookup has found here.
    pub(crate) fn holder(&self, lookup: &Lookup, found: &LookupResult) -> Option<Holder> {
        let (local, digests) = (found.outcome.prefix_blocks as usize, &lookup.digests);
        if local >= digests.len() {
            return None;
        }
        let namespace = self.blocks.views.any(lookup.handle.namespace).filter(|n| n.handle() == lookup.handle)?;
        let beyond = advertised(digests.len(), namespace.layout.tokens_per_block).take_while(|index| *index >= local);
        self.cluster.longest(beyond.map(|index| (index, PrefixHash::from(&digests[index]))))
    }

    /// Looks up a prefix on another node. `None` if it does not answer in time or has no more than the `local` blocks of this
    /// node. Its advertisement is then forgotten.
    pub(crate) async fn lookup(
        &self,
        holder: Holder,
        caller: Caller,
        context: &Context,
        lookup: &Lookup,
        local: u32,
    ) -> Option<RemotePrefix> {
        let node = self.cluster.node(holder.member)?;
        let request = remote_request(caller.instance, &lookup.request_id);
        let query = v1::LookupQuery {
            request_id: request,
            handle: Some(convert::handle_to_proto(lookup.handle)),
            digests: lookup.digests.iter().flat_map(|digest| *digest.as_bytes()).collect(),
            lease: lookup.lease.map(|ttl| v1::LeaseOptions { ttl_ms: convert::millis_to_proto(ttl) }),
            ..Default::default()
        };
        let timeout = self.lookup_timeout * lookup.digests.len().div_ceil(KEYS_PER_TIMEOUT).max(1) as u32;
        let ctx = Some(convert::context_to_proto(&Context { deadline: Some(timeout), ..context.clone() }));
        let message = Message::Lookup(v1::LookupRequest { ctx, queries: vec![query] });
        let (cluster, asked, tenant) = (Arc::clone(&self.cluster), Arc::clone(&node), caller.tenant);
        let (done, asking) = oneshot::channel();
        // After the timeout, the call continues, so that the connection can be used again. A new one may need longer.
        tokio::spawn(async move {
            let answer = asked.call(&cluster, tenant, message).await;
            if let Err(Ok(Message::LookupReply(late))) = done.send(answer) {
                let lease_ids =
                    late.results.iter().filter_map(|result| Some(result.lease.as_ref()?.lease_id)).collect();
                let release = v1::ReleaseRequest { lease_ids, ..Default::default() };
                // If this fails, the lease ends by itself.
                let _ = asked.call(&cluster, tenant, Message::Release(release)).await;
            }
        });
        let answer = tokio::time::timeout(timeout, asking).await;
        let result = match answer.map(|answer| answer.unwrap_or_else(|_| Err(cut_short()))) {
            Ok(Ok(Message::LookupReply(mut reply))) => reply.results.pop(),
            Ok(Err(error)) => {
                tracing::debug!(node = %node.id, %error, "a lookup on another node has failed");
                node.health.lock().was_late(self.cluster.now());
                None
            }
            Ok(Ok(_)) | Err(_) => {
                node.health.lock().was_late(self.cluster.now());
                None
            }
        }?;
        let granted = result.lease.as_ref();
        let ttl = granted.map_or(Duration::ZERO, |lease| Duration::from_millis(u64::from(lease.ttl_ms)));
        let lease = RemoteLease {
            instance: caller.instance,
            request: lookup.request_id.clone(),
            member: node.id,
            tenant: caller.tenant,
            lease: granted.map(|lease| LeaseId(lease.lease_id)),
            ends: Instant::now() + ttl,
        };
        if result.prefix_blocks > local {
            return Some(RemotePrefix { result, lease });
        }
        self.cluster.index.forget(holder);
        self.release(vec![lease]);
        None
    }

    /// Adds the lease of a remote prefix to the client's lease `id`, or to a new one. Returns the id for the client. `None`: there
    /// are too many leases on other nodes.
    pub(crate) fn add_lease(&self, id: Option<LeaseId>, lease: RemoteLease) -> Option<LeaseId> {
        let known = || self.leases.of_request(lease.instance, &lease.request);
        let id = id.or_else(known).unwrap_or_else(|| LeaseId(rand::random::<u64>().max(1)));
        let (member, remote) = (lease.member, lease.lease);
        match self.leases.add(id, lease) {
            Ok(replaced) => {
                // A second lookup of a request extends the same lease.
                self.release(replaced.into_iter().filter(|old| (old.member, old.lease) != (member, remote)).collect());
                Some(id)
            }
            Err(refused) => {
                self.release(vec![refused]);
                None
            }
        }
    }

    /// The lease on another node that belongs to a lease of a client.
    pub(crate) fn lease(&self, caller: Caller, id: LeaseId) -> Option<RemoteLease> {
        self.leases.get(caller.instance, id)
    }

    /// Renews the lease on another node. Returns its remaining time.
    ///
    /// # Errors
    /// `Unavailable`, and the errors of the other node.
    pub(crate) async fn renew(&self, id: LeaseId, lease: &RemoteLease, ttl: Duration) -> Result<Duration> {
        let gone = || Error::new(ErrorKind::Expired, "the lease has ended: look the prefix up again");
        let node = self.cluster.node(lease.member).ok_or_else(gone)?;
        let (Some(remote), ttl_ms) = (lease.lease, convert::millis_to_proto(ttl)) else { return Err(gone()) };
        let request = v1::LeaseRequest { lease_id: remote.0, ttl_ms, ..Default::default() };
        let renewing = node.call(&self.cluster, lease.tenant, Message::Lease(request));
        let late = |_| Error::new(ErrorKind::Unavailable, "the node that has the blocks does not answer");
        match tokio::time::timeout(BACKGROUND_TIMEOUT, renewing).await.map_err(late)?? {
            Message::LeaseReply(v1::LeaseReply { lease: Some(granted), .. }) => {
                let left = Duration::from_millis(u64::from(granted.ttl_ms));
                self.leases.renewed(id, Instant::now() + left);
                Ok(left)
            }
            _ => Err(gone()),
        }
    }

    /// Ends the leases on other nodes that belong to leases of a client. Returns how many there were.
    pub(crate) fn release_leases(&self, caller: Caller, ids: &[LeaseId], requests: &[RequestId]) -> usize {
        let ended = self.leases.take(caller.instance, ids, requests);
        let count = ended.len();
        self.release(ended);
        count
    }

    /// Ends the leases of a client that has ended.
    pub(crate) fn end_instance(&self, instance: InstanceId) {
        self.release(self.leases.end_instance(instance));
    }

    /// Forgets leases that have ended.
    pub(crate) fn expire_leases(&self) {
        self.leases.expire(Instant::now());
    }

    /// Ends leases on other nodes, in the background. If this fails, they end by themselves.
    pub(crate) fn release(&self, leases: Vec<RemoteLease>) {
        for lease in leases {
            let (Some(node), Some(id)) = (self.cluster.node(lease.member), lease.lease) else { continue };
            let cluster = Arc::clone(&self.cluster);
            tokio::spawn(async move {
                let request = v1::ReleaseRequest { lease_ids: vec![id.0], ..Default::default() };
                let releasing = node.call(&cluster, lease.tenant, Message::Release(request));
                let _ = tokio::time::timeout(BACKGROUND_TIMEOUT, releasing).await;
            });
        }
    }

    /// Removes blocks on all other nodes. Returns the number of nodes that did not answer.
    pub(crate) async fn remove_everywhere(&self, tenant: TenantId, digests: &[Digest]) -> u32 {
        let digests: Bytes = digests.iter().flat_map(|digest| *digest.as_bytes()).collect();
        let nodes: Vec<Arc<RemoteNode>> = self.cluster.nodes.read().values().cloned().collect();
        let removals = nodes.into_iter().map(|node| {
            let message = Message::RemoveCopies(v1::RemoveCopiesRequest { digests: digests.clone() });
            async move {
                let removing = node.call(&self.cluster, tenant, message);
                matches!(
                    tokio::time::timeout(BACKGROUND_TIMEOUT, removing).await,
                    Ok(Ok(Message::RemoveCopiesReply(_)))
                )
            }
        });
        let answered = futures_util::future::join_all(removals).await;
        answered.into_iter().filter(|answered| !answered).count() as u32
    }
}

/// The request id for a lease on another node. Two clients of this node can use the same request id.
fn remote_request(instance: InstanceId, request: &RequestId) -> Bytes {
    if request.as_bytes().is_empty() {
        return Bytes::new();
    }
    let mut hasher = DefaultHasher::new();
    request.hash(&mut hasher);
    [&instance.0[..], &hasher.finish().to_le_bytes()].concat().into()
}
