//! Reads parts from another node.
//!
//! ```text
//! gets of clients ── parts that this node does not have ──> queue of (node, tenant) ──> several connections
//!                                                            all that wait go into one get ──> slots in DRAM, or the client's memory
//! ```
//! While a connection is busy, further parts gather in the queue and then share a get. So single parts have a short way, and many
//! parts need few messages.
//!
//! Lower bound for a part of 1 MiB: the copy of the kernel from the socket into that memory, and one pass for the checksums while the
//! bytes are in the cache. With RDMA, only the pass for the checksums remains.
//!
//! Read in this order: `wanted_parts` (the queues) -> `queue` (their connections) -> `call` (one get) -> `replies` -> `rdma_reads`.

mod call;
mod queue;
mod rdma_reads;
mod replies;
mod session_copies;
mod wanted_parts;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use kvkeep_cluster::{PrefixHash, SILENT_AFTER};
use kvkeep_core::{
    Digest, Handle, LeaseId, Lifetime, MemberId, MissReason, PartId, PartMeta, PartStatus, TenantId, Tier,
};
use kvkeep_proto::v1;
use kvkeep_store::get::{Fetched, PartRead};
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_store::transfer::{TransferReason, pass_on};
use kvkeep_store::{BlockStore, Caller};
use kvkeep_wire::calls::{CallConnection, CallError};
use tokio::sync::oneshot;

use super::RemoteNode;
use super::calls::{connections_per_tenant, max_connections};
use super::client_memory::ClientMemory;
use super::rdma_links::usable_links;
use super::remote::RemoteBlocks;
use crate::telemetry::traces::CallSpan;
use call::read_parts;
use wanted_parts::{Arrival, PartUse, WantedPart};

pub(super) use call::OfferedPrefix;
pub(super) use wanted_parts::{MAX_PARTS, Transfers};

/// Maximum number of nodes that a get asks for one part.
const MAX_SOURCES: usize = 4;

/// Number of attempts to read a part for a session. A lost packet can make a node stall for a moment.
const REPLICA_ATTEMPTS: usize = 4;
/// Time to live of a copy of a block that only sessions keep. When they end, the copy is useless.
const SESSION_COPY_MS: u64 = 3_600_000;

/// Where the parts of a client's get are.
#[derive(Clone)]
pub(crate) struct RemoteGet {
    pub remote: Arc<RemoteBlocks>,
    /// The nodes to ask after those that advertise a block.
    pub likely: Arc<[MemberId]>,
    pub tenant: TenantId,
    pub handle: Handle,
    pub span: Option<CallSpan>,
}

impl RemoteBlocks {
    /// Reads a part from another node.
    async fn transfer(
        self: Arc<Self>,
        node: Arc<RemoteNode>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
        span: Option<CallSpan>,
        why: PartUse,
    ) -> Arrival {
        if why.is_for_client_memory() && !usable_links(&node).is_empty() {
            // RDMA needs a slot, for which the caller asks next.
            return Arrival::Read(ReadOutcome::Again);
        }
        let (done, outcome) = oneshot::channel();
        if node.transfers.add(tenant, WantedPart { handle, id, span, why, done }, connections_per_tenant) {
            crate::tasks::spawn(self.read_queue(node, tenant));
        }
        // The sender is dropped if the connection fails.
        outcome.await.unwrap_or(Arrival::miss(MissReason::Unreachable))
    }

    /// Reads all bytes of a part from another node, unless this is being done already.
    async fn read_whole(
        self: &Arc<Self>,
        node: Arc<RemoteNode>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
    ) -> Fetched {
        let transfer = || {
            Arc::clone(self)
                .transfer(node, tenant, handle, id, None, PartUse::Store(TransferReason::Get))
                .map(Arrival::stored)
        };
        self.blocks.fetch_from_peer(&whole(id), transfer).await
    }

    /// As [`Self::read_whole`], but it repeats a late read while the node answers.
    async fn read_patiently(
        self: &Arc<Self>,
        source: MemberId,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
    ) -> Fetched {
        for _ in 0..REPLICA_ATTEMPTS {
            let Some(node) = self.cluster.node(source) else { break };
            if node.wait_until_prompt(&self.cluster).await.is_err() {
                break;
            }
            match self.read_whole(node, tenant, handle, id).await {
                Fetched::No(_, MissReason::Unreachable | MissReason::Late) if self.cluster.answers(source) => {}
                fetched => return fetched,
            }
        }
        Fetched::No(PartStatus::Miss, MissReason::Unreachable)
    }

    /// The nodes that probably have the `missing` blocks of a get: those of its lease, or those that advertise some of them.
    pub(crate) fn holders_of(&self, caller: Caller, lease: Option<LeaseId>, missing: &[Digest]) -> Vec<MemberId> {
        let mut holders = Vec::new();
        let mut add = |member| {
            if !holders.contains(&member) {
                holders.push(member);
            }
        };
        match lease.and_then(|id| self.lease(caller, id)) {
            Some(lease) => lease.holders.into_iter().for_each(|(member, _)| add(member)),
            None => {
                let (usable, index) = (self.cluster.usable(), &self.cluster.index);
                missing
                    .iter()
                    .rev()
                    .filter_map(|digest| index.holders(digest.into(), &usable).first().copied())
                    .for_each(add);
            }
        }
        holders
    }

    /// All nodes that send heartbeats. Those that advertise a block and those that answer come first.
    fn candidates(&self, digest: &Digest) -> Vec<MemberId> {
        let (holders, now) = (self.cluster.holders(PrefixHash::from(digest)), self.cluster.now());
        let mut nodes: Vec<_> = self.cluster.nodes.read().values().map(|node| (node.id, *node.health.lock())).collect();
        nodes.retain(|(_, health)| health.silent_for(now).is_some_and(|silent| silent < SILENT_AFTER));
        nodes.sort_by_key(|(member, health)| (!holders.contains(member), health.usable(now).is_none()));
        nodes.into_iter().map(|(member, _)| member).collect()
    }
}

impl RemoteGet {
    /// Asks one node after the other for a part, as long as `why` returns a use for it.
    async fn transfer(&self, id: PartId, mut why: impl FnMut() -> Option<PartUse>) -> Arrival {
        let Self { remote, likely, tenant, handle, span } = self;
        let mut sources = remote.cluster.holders(PrefixHash::from(&id.digest));
        sources.sort_by_key(|member| !likely.contains(member));
        let others = Vec::from_iter(likely.iter().filter(|member| !sources.contains(member)).copied());
        let mut arrival = Arrival::miss(MissReason::Unreachable);
        let mut is_worth_a_retry = false;
        for member in sources.into_iter().chain(others).take(MAX_SOURCES) {
            let (Some(node), Some(why)) = (remote.cluster.node(member), why()) else { continue };
            match Arc::clone(remote).transfer(node, *tenant, *handle, id, *span, why).await {
                Arrival::NoRoomAtHolder => is_worth_a_retry = true,
                miss @ Arrival::Read(ReadOutcome::No(PartStatus::Miss, _)) => arrival = miss,
                other => return other,
            }
        }
        // The get repeats such a read until its deadline.
        if is_worth_a_retry { Arrival::Read(ReadOutcome::No(PartStatus::Throttled, MissReason::Late)) } else { arrival }
    }

    /// Reads a part and keeps it in DRAM, unless this is being done already.
    pub(crate) async fn borrow(&self, read: &PartRead) -> Fetched {
        let (get, id) = (self.clone(), read.id);
        let transfer =
            || async move { get.transfer(id, || Some(PartUse::Store(TransferReason::Borrow))).await.stored() };
        self.remote.blocks.fetch_from_peer(read, transfer).await
    }

    /// Reads a whole part into a slot that only the result keeps.
    pub(crate) async fn relay(&self, read: &PartRead) -> Fetched {
        let blocks = &self.remote.blocks;
        let fetched = match self.transfer(read.id, || Some(PartUse::Relay(read.key.clone(), None))).await {
            Arrival::Relayed(meta, slot) => slot.and_then(|slot| pass_on(blocks, slot, *meta)),
            Arrival::Read(ReadOutcome::No(status, reason)) => Some(Fetched::No(status, reason)),
            Arrival::Read(_) | Arrival::NoRoomAtHolder => None,
        };
        let fetched = fetched.unwrap_or(Fetched::No(PartStatus::Miss, MissReason::Io));
        blocks.count(&fetched);
        fetched
    }

    /// Reads a whole part into the memory of a client, from the likeliest node. `None`: it must be read in another way.
    pub(crate) async fn relay_into(&self, read: &PartRead, memory: ClientMemory) -> Option<Box<PartMeta>> {
        let mut once = Some(PartUse::Relay(read.key.clone(), Some(memory)));
        let Arrival::Relayed(meta, _) = self.transfer(read.id, || once.take()).await else { return None };
        self.remote.blocks.served(Tier::Remote, meta.len.into());
        Some(meta)
    }
}

/// The properties of a part that another node needs to store it.
pub(crate) fn stored_part(blocks: &BlockStore, meta: &PartMeta) -> v1::StoredPart {
    let promised = blocks.inventory.promised(&meta.id);
    let expires_in_ms = match promised.map_or(0, |known| known.promise.lifetime.ends_ms) {
        Lifetime::NEVER => 0,
        // Only sessions keep the block.
        0 => SESSION_COPY_MS,
        ends_ms => ends_ms.saturating_sub(blocks.clock.block_unix_ms()).max(1),
    };
    v1::StoredPart {
        key: Bytes::copy_from_slice(meta.key.as_bytes()),
        index: meta.index,
        parent_digest: meta.parent.map_or_else(Bytes::new, |parent| Bytes::copy_from_slice(parent.as_bytes())),
        expires_in_ms,
        history: blocks.sharing.history(&meta.id.digest),
    }
}

/// Reads all bytes of a part, whatever its version.
pub(crate) fn whole(id: PartId) -> PartRead {
    PartRead { id, key: None, offset: 0, length: 0, version: None }
}

/// Copies parts of an offered prefix. Returns whether this node has all of them now.
pub(super) async fn copy_parts(
    blocks: &Arc<BlockStore>,
    source: &RemoteNode,
    connection: &mut CallConnection,
    tenant: TenantId,
    handle: Handle,
    ids: &[PartId],
    offer: OfferedPrefix,
) -> Result<bool, CallError> {
    let wanted = ids.iter().map(|id| {
        let (done, outcome) = oneshot::channel();
        (WantedPart { handle, id: *id, span: None, why: PartUse::Store(offer.why), done }, outcome)
    });
    let (mut parts, outcomes): (Vec<_>, Vec<_>) = wanted.unzip();
    read_parts(blocks, &usable_links(source), connection, tenant, &mut parts, Some(offer)).await?;
    Ok(outcomes.into_iter().all(|mut outcome| matches!(outcome.try_recv(), Ok(Arrival::Read(ReadOutcome::Ready(..))))))
}

#[cfg(test)]
mod tests;
