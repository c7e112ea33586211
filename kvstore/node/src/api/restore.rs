//! Restore: loads the blocks of a session into DRAM before a deadline, and reports which of them an engine can use.
//!
//! Lower bound for a session on NVMe: for each part one read of header and payload by DMA into its slot, and one pass for the
//! checksums. [`MAX_READS`] blocks are read at the same time, so that the device and the processors both have work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::Session;
use kvkeep_core::{Digest, Durability, Error, ErrorKind, MissReason, PartId, Result};
use kvkeep_proto::v1;
use kvkeep_store::lookup::Lookup;
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_store::{Caller, SLICE_KEYS};
use kvkeep_wire::convert;
use tokio::sync::mpsc;

use super::get::MAX_PARTS_AHEAD;
use super::sessions::named;
use super::{Api, ApiCall, cut_short};
use crate::cluster::RemotePrefix;
use crate::node::Node;
use crate::sessions::manifest::sentence;

/// Maximum number of blocks that are read at the same time.
const MAX_READS: usize = 32;
/// Maximum number of bytes that are read at the same time, if blocks are large.
const MAX_READ_BYTES: u64 = 128 << 20;
/// Time between two progress reports.
const PROGRESS_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of runs of missing blocks in a reply.
const MAX_RUNS: usize = 1024;

/// Sends the progress of a restore.
pub type ProgressSender = mpsc::Sender<Result<v1::RestoreProgress>>;

impl Api {
    /// Restores a session. At the deadline it returns with the blocks that are loaded by then.
    pub async fn restore_session(
        &self,
        call: &ApiCall,
        request: v1::RestoreSessionRequest,
        progress: &ProgressSender,
    ) -> Result<v1::RestoreProgress> {
        let (_, name) = named(request.name)?;
        if !matches!(request.tier, 0 | 2) {
            return Err(Error::new(ErrorKind::InvalidArgument, "a node restores sessions to dram and nowhere else"));
        }
        let (node, caller, info) = (Arc::clone(&self.node), call.caller, call.context.info);
        if let Some(restore) = node.restore_if_archived(caller, &name).await? {
            let report = || v1::RestoreProgress {
                blocks: restore.blocks(),
                total_blocks: restore.total_blocks,
                ..Default::default()
            };
            while !restore.wait(call.deadline.min(tokio::time::Instant::now() + PROGRESS_EVERY)).await? {
                if tokio::time::Instant::now() >= call.deadline {
                    return Ok(v1::RestoreProgress { weights_current: true, late: true, done: true, ..report() });
                }
                // If the client is slow, it gets a later report.
                let _ = progress.try_send(Ok(report()));
            }
        }
        let (namespace, session) = node.session(caller, &name).await?;
        if session.priority != 0 {
            node.apply_priority(&name, &session, 0).await;
        }
        let handle = session.handle(namespace.id);
        let mut reply = v1::RestoreProgress {
            total_blocks: session.blocks(),
            tokens: session.tokens,
            weights_current: handle == namespace.handle(),
            done: true,
            ..Default::default()
        };
        if !reply.weights_current {
            reply.missing = missing_run(0, session.blocks(), MissReason::Weights).into_iter().collect();
            return Ok(reply);
        }
        let lookup = Lookup {
            request_id: call.context.request_id.clone(),
            handle,
            digests: session.manifest.iter().collect(),
            lease: request.lease.map(|l| self.lease_term(l.ttl_ms)),
            promote: false,
            statuses: false,
        };
        if !node.load_from_replicas(call, &namespace, &session, &lookup.digests).await {
            node.load_from_cluster(call, &namespace, &lookup).await?;
        }
        let loading =
            tokio::time::timeout_at(call.deadline, node.load_from_archive(caller.tenant, handle, &lookup.digests));
        let is_late = loading.await.is_err();
        // A session can have a million blocks, so the lookup needs a thread that can block.
        let looking = tokio::task::spawn_blocking(move || {
            let found = node.blocks.lookup(caller, &info, &lookup)?;
            let missing = node.missing_runs(&lookup.digests);
            if lookup.lease.is_none() {
                // A restore counts as an access, even without a lease. As with a lease, the last block is first.
                let last_first = lookup.digests[..found.outcome.prefix_blocks as usize].iter().rev();
                node.blocks.touch(caller, &lookup.request_id, None, &info, last_first);
            }
            Ok((lookup.digests, found, missing))
        });
        let (digests, found, missing) = looking.await.map_err(|_| cut_short())??;
        reply.usable_blocks = u64::from(found.outcome.prefix_blocks);
        reply.compute_from_token = found.prefix_tokens;
        reply.lease_id = convert::lease_to_proto(found.lease.map(|(id, _)| id));
        reply.missing = missing;
        reply.total_bytes = found.outcome.upper_bytes + found.outcome.lower_bytes;
        self.node.load(call, &digests[..found.outcome.prefix_blocks as usize], progress, &mut reply).await;
        reply.late |= is_late;
        self.node.counters.session_restores.one();
        Ok(reply)
    }
}

impl Node {
    /// Reads the blocks of a durable session that this node does not have from the nodes that store them, until the deadline of the
    /// call. Returns `false` if no other node is known to store the session.
    async fn load_from_replicas(
        self: &Arc<Self>,
        call: &ApiCall,
        namespace: &Arc<NamespaceRecord>,
        session: &Session,
        digests: &[Digest],
    ) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|_| session.durability == Durability::Durable) else {
            return false;
        };
        if session.complete_replicas().any(|node| node == cluster.member()) {
            return true;
        }
        let sources = self.sources(session);
        if sources.is_empty() {
            return false;
        }
        let (caller, handle, digests) = (call.caller, namespace.handle(), digests.to_vec());
        let find = move |node: &Self| {
            let is_missing = |(_, digest): &(u32, Digest)| node.blocks.directory().durability(digest).is_none();
            (0..).zip(digests).filter(is_missing).collect::<Vec<_>>()
        };
        let missing = self.spawn_walk(find).await;
        let parts = missing.into_iter().flat_map(|(index, digest)| {
            namespace.layout.parts_at(index).map(move |(group, rank)| PartId { digest, group, rank })
        });
        let reads = stream::iter(parts.collect::<Vec<_>>()).map(|id| {
            let sources = &sources;
            async move {
                for source in sources {
                    if self.copy_part(caller, handle, id, Some(*source)).await.is_some() {
                        return;
                    }
                }
            }
        });
        // Parts that have not arrived by then are missing in the reply.
        let reads = reads.buffer_unordered(MAX_PARTS_AHEAD).for_each(|()| async {});
        let _ = tokio::time::timeout_at(call.deadline, reads).await;
        true
    }

    /// Reads the blocks of a prefix that only another node has, until the deadline of the call.
    async fn load_from_cluster(
        self: &Arc<Self>,
        call: &ApiCall,
        namespace: &Arc<NamespaceRecord>,
        lookup: &Lookup,
    ) -> Result<()> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let (node, caller, context) = (Arc::clone(self), call.caller, call.context.clone());
        let own = Lookup { lease: None, statuses: false, promote: false, ..lookup.clone() };
        let looking = tokio::task::spawn_blocking(move || node.blocks.lookup(caller, &context.info, &own));
        let found = looking.await.map_err(|_| cut_short())??;
        let Some(holder) = self.holder(call, lookup, &found) else { return Ok(()) };
        let leased = Lookup { lease: Some(self.config.longest_lease()), ..lookup.clone() };
        let prefix = found.outcome.prefix_blocks;
        let asking = cluster.lookup(holder, caller, &call.context, &leased, prefix);
        let Some(RemotePrefix { result, lease }) = asking.await else { return Ok(()) };
        let blocks = (prefix..result.prefix_blocks).map(|index| (index, lookup.digests[index as usize]));
        let parts = blocks.flat_map(|(index, digest)| {
            namespace.layout.parts_at(index).map(move |(group, rank)| PartId { digest, group, rank })
        });
        let reads = stream::iter(parts.collect::<Vec<_>>())
            .map(|id| self.fetch_part(caller, lookup.handle, id, Some(lease.member)))
            .buffer_unordered(MAX_PARTS_AHEAD)
            .for_each(|_| async {});
        // Parts that have not arrived by then are missing in the reply.
        let _ = tokio::time::timeout_at(call.deadline, reads).await;
        cluster.release(vec![lease]);
        Ok(())
    }

    /// Finds the runs of blocks that are not completely cached.
    fn missing_runs(&self, digests: &[Digest]) -> Vec<v1::MissingRun> {
        let mut runs: Vec<v1::MissingRun> = Vec::new();
        for (n, slice) in digests.chunks(SLICE_KEYS).enumerate() {
            let cached: Vec<bool> = {
                let directory = self.blocks.directory();
                slice.iter().map(|d| directory.durability(d).is_some()).collect()
            };
            for (i, digest) in slice.iter().enumerate().filter(|(i, _)| !cached[*i]) {
                let at = (n * SLICE_KEYS + i) as u64;
                if let Some(run) = runs.last_mut().filter(|run| run.first_block + run.count == at) {
                    run.count += 1;
                } else if runs.len() == MAX_RUNS {
                    return runs;
                } else {
                    runs.extend(missing_run(at, 1, self.why_missing(digest)));
                }
            }
        }
        runs
    }

    /// Loads blocks into DRAM, and counts them in `reply`.
    async fn load(
        self: &Arc<Self>,
        call: &ApiCall,
        digests: &[Digest],
        progress: &ProgressSender,
        reply: &mut v1::RestoreProgress,
    ) {
        let all = digests.len() as u64;
        let digests = &digests[..self.blocks.evict_tail(digests).await];
        let largest =
            digests.first().map_or(1, |d| self.blocks.located(d).iter().map(|part| u64::from(part.len)).sum());
        let at_a_time = (MAX_READ_BYTES / largest.max(1)).clamp(2, MAX_READS as u64) as usize;
        let stopped = Arc::new(AtomicBool::new(false));
        let mut reads = stream::iter(digests.to_vec())
            .map(|digest| {
                let (node, stopped, caller) = (Arc::clone(self), Arc::clone(&stopped), call.caller);
                async move {
                    if stopped.load(Ordering::Relaxed) {
                        return None;
                    }
                    let bytes = node.load_block(caller, &digest).await;
                    // If a block cannot be loaded, the engine cannot use the blocks after it.
                    stopped.fetch_or(bytes.is_none(), Ordering::Relaxed);
                    bytes
                }
            })
            .buffered(at_a_time);
        let mut report = tokio::time::interval(PROGRESS_EVERY);
        report.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                read = reads.next() => match read {
                    Some(bytes) => {
                        reply.blocks += u64::from(bytes.is_some());
                        reply.bytes += bytes.unwrap_or_default();
                    }
                    None => break,
                },
                () = tokio::time::sleep_until(call.deadline) => break,
                () = self.blocks.stopping().cancelled() => break,
                _ = report.tick() => {
                    let v1::RestoreProgress { blocks, total_blocks, bytes, total_bytes, .. } = *reply;
                    let report = v1::RestoreProgress { blocks, total_blocks, bytes, total_bytes, ..Default::default() };
                    // If the client is slow, it gets a later report.
                    let _ = progress.try_send(Ok(report));
                }
            }
        }
        drop(reads);
        // If the session is larger than DRAM, its first blocks may be evicted again. So the blocks in DRAM are counted now.
        (reply.blocks, reply.bytes) = (0, 0);
        for slice in digests.chunks(SLICE_KEYS) {
            for parts in slice.iter().map(|digest| self.blocks.located(digest)) {
                if !parts.is_empty() && parts.iter().all(|part| part.slot.is_some()) {
                    reply.blocks += 1;
                    reply.bytes += parts.iter().map(|part| u64::from(part.len)).sum::<u64>();
                }
            }
            tokio::task::yield_now().await;
        }
        reply.late = reply.blocks < all;
    }

    /// Loads all parts of a block into DRAM, and returns their bytes. `None`: DRAM is full, or a copy is damaged.
    async fn load_block(self: &Arc<Self>, caller: Caller, digest: &Digest) -> Option<u64> {
        let mut bytes = 0;
        for found in self.blocks.located(digest) {
            if found.slot.is_none() {
                let ReadOutcome::Ready(_) = self.blocks.read_up(caller, &found, None).await else { return None };
            }
            bytes += u64::from(found.len);
        }
        Some(bytes)
    }
}

fn missing_run(first_block: u64, count: u64, reason: MissReason) -> Option<v1::MissingRun> {
    let (why, reason) = (sentence(reason).to_owned(), convert::reason_to_proto(reason));
    (count > 0).then_some(v1::MissingRun { first_block, count, reason, why })
}
