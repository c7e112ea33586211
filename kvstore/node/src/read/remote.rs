//! The tier `remote`: the other nodes of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use kvkeep_core::{Digest, Durability, LeaseId, MemberId, MissReason, PartId, PartMeta, RequestId, Result, Tier};
use kvkeep_store::get::{Fetched, PartRead};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::{BlockStore, Caller};

use super::tier::{FurtherBlocks, PartSource, ReadCall, SlowTier, TierAnswer, WantedParts, WantedSession};
use crate::cluster::{ClientMemory, PrefixSearch, RemoteBlocks, RemoteGet};
use crate::sessions::Replicas;
use crate::tasks::{cut_short, spawn_walk};
use crate::telemetry::counters::NodeCounters;

/// Maximum number of parts that a restore copies at the same time.
const MAX_COPIES: usize = 64;

/// The blocks of the other nodes.
pub(super) struct RemoteTier {
    pub(super) blocks: Arc<BlockStore>,
    pub(super) remote: Arc<RemoteBlocks>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) counters: Arc<NodeCounters>,
    /// The time to live of the lease that a restore takes on another node.
    pub(super) restore_lease: Duration,
}

/// The lease under which a restore copies blocks. It ends when it is dropped, because the client can cancel the restore.
struct RestoreLease<'a> {
    tier: &'a RemoteTier,
    caller: Caller,
    id: LeaseId,
}

impl Drop for RestoreLease<'_> {
    fn drop(&mut self) {
        self.tier.remote.release_leases(self.caller, &[self.id], &[]);
        self.tier.blocks.leases.release(self.caller, &[self.id], &[]);
    }
}

impl RemoteTier {
    fn search<'a>(&'a self, call: ReadCall<'a>, lookup: &'a Lookup, found: &'a LookupResult) -> PrefixSearch<'a> {
        let ReadCall { caller, context, deadline, .. } = call;
        PrefixSearch { remote: &self.remote, caller, context, deadline, lookup, found }
    }

    /// Copies the blocks of a durable session that this node does not have from the nodes that store them. Returns `false` if no
    /// other node is known to store the session.
    async fn load_from_replicas(&self, call: ReadCall<'_>, wanted: WantedSession<'_>) -> bool {
        if wanted.session.durability != Durability::Durable {
            return false;
        }
        if wanted.session.complete_replicas().any(|node| node == self.remote.cluster.member()) {
            return true;
        }
        let sources = self.replicas.sources(wanted.session);
        if sources.is_empty() {
            return false;
        }
        let digests = wanted.lookup.digests.clone();
        let find = move |blocks: &BlockStore| {
            let is_missing = |(_, digest): &(u32, Digest)| !blocks.inventory.is_whole(digest);
            (0..).zip(digests).filter(is_missing).map(|(index, _)| index).collect()
        };
        self.copy_blocks(call, wanted, spawn_walk(&self.blocks, find).await, &sources).await;
        let at_end: BTreeSet<_> = wanted.missing_at_end(&self.blocks).into_iter().map(|(index, _)| index).collect();
        self.copy_blocks(call, wanted, at_end.into_iter().collect(), &sources).await;
        true
    }

    /// Copies the blocks of a prefix that only other nodes have.
    async fn load_from_holder(&self, call: ReadCall<'_>, wanted: WantedSession<'_>) -> Result<()> {
        let blocks = Arc::clone(&self.blocks);
        let caller = call.caller;
        let info = call.context.info;
        let lookup = wanted.lookup;
        let own = Lookup { lease: None, statuses: false, promote: false, ..lookup.clone() };
        let looking = tokio::task::spawn_blocking(move || blocks.lookup(caller, &info, &own));
        let found = looking.await.map_err(|_| cut_short())??;
        if !self.remote.has_more(lookup, &found) {
            return Ok(());
        }
        // The lease ends with the copy, and not with the request.
        let leased = Lookup { lease: Some(self.restore_lease), request_id: RequestId::default(), ..lookup.clone() };
        let prefix = self.search(call, &leased, &found).run().await;
        let _lease = prefix.lease.map(|(id, _)| RestoreLease { tier: self, caller, id });
        self.copy_blocks(call, wanted, (found.outcome.prefix_blocks..prefix.blocks as u32).collect(), &prefix.holders)
            .await;
        Ok(())
    }

    /// Copies each part of the blocks with these indexes from the first source that has it, until the deadline of the call.
    async fn copy_blocks(
        &self,
        call: ReadCall<'_>,
        wanted: WantedSession<'_>,
        indexes: Vec<u32>,
        sources: &[MemberId],
    ) {
        let parts = indexes.into_iter().flat_map(|index| {
            let digest = wanted.lookup.digests[index as usize];
            wanted.layout.parts_at(index).map(move |(group, rank)| PartId { digest, group, rank })
        });
        let copies = stream::iter(parts.collect::<Vec<_>>()).for_each_concurrent(MAX_COPIES, |id| async move {
            self.remote.copy_part(call.caller, wanted.lookup.handle, id, Some(sources)).await;
        });
        // Parts that have not arrived by then are missing in the reply.
        let _ = tokio::time::timeout_at(call.deadline, copies).await;
    }
}

impl SlowTier for RemoteTier {
    fn tier(&self) -> Tier {
        Tier::Remote
    }

    fn lookup(&self, lookup: &Lookup, found: &LookupResult) -> TierAnswer {
        if self.remote.has_more(lookup, found) {
            return TierAnswer::MustAsk;
        }
        if lookup.lease.is_some() {
            self.remote.pooling.found_here(&found.namespace, found.outcome.prefix_blocks);
        }
        TierAnswer::Nothing
    }

    fn ask<'a>(
        &'a self,
        call: ReadCall<'a>,
        lookup: &'a Lookup,
        found: &'a mut LookupResult,
    ) -> BoxFuture<'a, Option<FurtherBlocks>> {
        Box::pin(async move {
            self.counters.remote_lookups.one();
            let prefix = self.search(call, lookup, found).run().await;
            self.counters.late_remote_lookups.add(u64::from(prefix.reason == Some(MissReason::Late)));
            let blocks = prefix.blocks as u32 - found.outcome.prefix_blocks;
            let bytes = prefix.bytes;
            let reason = prefix.reason;
            if blocks == 0 {
                found.outcome.reason = reason;
                return None;
            }
            if prefix.lease.is_some() {
                found.lease = prefix.lease;
                found.outcome.leased_blocks = prefix.blocks as u32;
            }
            self.counters.remote_lookup_hits.one();
            if !prefix.is_relayed {
                self.remote.moves.borrowed(lookup, found, prefix.blocks);
            }
            Some(FurtherBlocks { blocks, bytes, load_us: self.blocks.rates.remote_us(bytes), reason })
        })
    }

    fn plan(&self, call: ReadCall<'_>, wanted: WantedParts<'_>, missing: &[Digest]) -> Option<Box<dyn PartSource>> {
        let holders = Some(self.remote.holders_of(call.caller, wanted.lease, missing)).filter(|all| !all.is_empty())?;
        let blocks = Arc::clone(&self.blocks);
        let remote = Arc::clone(&self.remote);
        let relays = remote.relays(call.caller, wanted.lease, &call.context.request_id);
        let get = RemoteGet {
            remote,
            likely: holders.into(),
            tenant: call.caller.tenant,
            handle: wanted.handle,
            span: call.span,
        };
        Some(Box::new(RemoteParts { blocks, get, relays }))
    }

    fn restore<'a>(&'a self, call: ReadCall<'a>, wanted: WantedSession<'a>) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            if !self.load_from_replicas(call, wanted).await {
                self.load_from_holder(call, wanted).await?;
            }
            Ok(false)
        })
    }
}

/// The parts of one get that another node has.
struct RemoteParts {
    blocks: Arc<BlockStore>,
    get: RemoteGet,
    /// This node keeps no copies.
    relays: bool,
}

impl RemoteParts {
    /// Whoever reads a range of a part will ask for the others, too.
    fn is_relayed(&self, read: &PartRead) -> bool {
        self.relays && (read.offset, read.length, read.version) == (0, 0, None)
    }
}

impl PartSource for RemoteParts {
    fn fetch<'a>(&'a self, read: &'a PartRead) -> Option<BoxFuture<'a, Fetched>> {
        (!self.blocks.inventory.has_part(&read.id)).then(|| match self.is_relayed(read) {
            true => Box::pin(self.get.relay(read)) as BoxFuture<'a, Fetched>,
            false => Box::pin(self.get.borrow(read)),
        })
    }

    fn fetch_into<'a>(
        &'a self,
        read: &'a PartRead,
        memory: &dyn Fn() -> Option<ClientMemory>,
    ) -> Option<BoxFuture<'a, Option<Box<PartMeta>>>> {
        let memory = (self.is_relayed(read) && !self.blocks.inventory.has_part(&read.id)).then(memory)??;
        Some(Box::pin(self.get.relay_into(read, memory)))
    }
}
