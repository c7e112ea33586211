//! Restore: loads the blocks of a session into DRAM before a deadline, and reports which of them an engine can use.
//!
//! Lower bound for a session on NVMe: for each part one read of header and payload by DMA into its slot, and one pass for the
//! checksums. [`MAX_READS`] blocks are read at the same time, so that the device and the processors both have work.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::Session;
use kvkeep_core::{Digest, Durability, Error, ErrorKind, MissReason, PartId, PartStatus, Result};
use kvkeep_proto::v1;
use kvkeep_store::dram_hold::DramHold;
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
    /// Restores a session. At the deadline, or if DRAM is full, it returns with the blocks that are loaded by then.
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
        let mut lost_blocks = 0;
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
            lost_blocks = restore.lost().blocks;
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
            Ok((lookup, found, missing))
        });
        let (mut lookup, found, missing) = looking.await.map_err(|_| cut_short())??;
        reply.usable_blocks = u64::from(found.outcome.prefix_blocks);
        reply.compute_from_token = found.prefix_tokens;
        reply.lease_id = convert::lease_to_proto(found.lease.map(|(id, _)| id));
        reply.missing = missing;
        let why = "it was lost before it was archived, so the session ends before it".to_owned();
        reply.missing.extend(
            missing_run(session.blocks(), lost_blocks, MissReason::Io).map(|run| v1::MissingRun { why, ..run }),
        );
        reply.total_bytes = found.outcome.upper_bytes + found.outcome.lower_bytes;
        let load = DramLoad { node: &self.node, call, progress, reply: &mut reply };
        match load.run(&lookup.digests[..found.outcome.prefix_blocks as usize]).await {
            None => reply.late = is_late,
            Some(Stop::Late) => reply.late = true,
            Some(Stop::Unreadable { index, reason }) => {
                lookup.digests.truncate(index);
                let (node, lookup) = (Arc::clone(&self.node), Lookup { lease: None, ..lookup });
                let looking = tokio::task::spawn_blocking(move || node.blocks.lookup(caller, &info, &lookup));
                let found = looking.await.map_err(|_| cut_short())??;
                (reply.usable_blocks, reply.compute_from_token) =
                    (found.outcome.prefix_blocks.into(), found.prefix_tokens);
                reply.missing.splice(..0, missing_run(index as u64, 1, reason));
                reply.missing.truncate(MAX_RUNS);
            }
        }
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
}

/// Why a load has ended early, other than for a lack of room in DRAM.
enum Stop {
    /// The deadline has passed, or the node is stopping.
    Late,
    /// A block turned out to be damaged or gone.
    Unreadable { index: usize, reason: MissReason },
}

/// Loads blocks from NVMe into DRAM, and counts them in `reply`.
struct DramLoad<'a> {
    node: &'a Node,
    call: &'a ApiCall,
    progress: &'a ProgressSender,
    reply: &'a mut v1::RestoreProgress,
}

impl DramLoad<'_> {
    /// Loads as many of the first blocks as DRAM has room for.
    async fn run(mut self, all: &[Digest]) -> Option<Stop> {
        let (store, call) = (&self.node.blocks, self.call);
        let digests = &all[..store.evict_tail(all).await];
        let (mut hold, mut best, mut reported) = (None, 0, (0, 0));
        loop {
            let stop = self.read_all(digests, &mut reported).await;
            let loaded = self.count(digests).await;
            let is_full = digests.len() < all.len() || hold.is_some() && loaded <= best;
            if stop.is_some() || loaded == digests.len() || is_full {
                return stop;
            }
            // DRAM had no room for a moment, or has evicted blocks again that were loaded.
            if hold.is_some() {
                best = loaded;
                continue;
            }
            match tokio::time::timeout_at(call.deadline, DramHold::take(store, call.caller.tenant, digests)).await {
                Ok(taken) => hold = Some(taken),
                Err(_) => return Some(Stop::Late),
            }
        }
    }

    /// Reads the blocks that are not in DRAM, up to the first one that finds no room. `reported`: the blocks and bytes of the
    /// last progress report.
    async fn read_all(&self, digests: &[Digest], reported: &mut (u64, u64)) -> Option<Stop> {
        let (store, caller) = (&self.node.blocks, self.call.caller);
        let largest = digests.first().map_or(1, |d| store.located(d).iter().map(|part| u64::from(part.len)).sum());
        let at_a_time = (MAX_READ_BYTES / largest.max(1)).clamp(2, MAX_READS as u64) as usize;
        let mut reads =
            stream::iter(0..digests.len()).map(|i| self.read_block(caller, &digests[i])).buffered(at_a_time);
        let mut report = tokio::time::interval(PROGRESS_EVERY);
        report.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut index, mut bytes) = (0, 0);
        loop {
            tokio::select! {
                biased;
                read = reads.next() => match read? {
                    Ok(read) => (index, bytes) = (index + 1, bytes + read),
                    Err((PartStatus::Throttled, _)) => return None,
                    Err((_, reason)) => return Some(Stop::Unreadable { index, reason }),
                },
                () = tokio::time::sleep_until(self.call.deadline) => return Some(Stop::Late),
                () = store.stopping().cancelled() => return Some(Stop::Late),
                _ = report.tick() => {
                    // The progress does not go back when blocks are read a second time.
                    *reported = (*reported).max((index as u64, bytes));
                    let v1::RestoreProgress { total_blocks, total_bytes, .. } = *self.reply;
                    let (blocks, bytes) = *reported;
                    let report = v1::RestoreProgress { blocks, total_blocks, bytes, total_bytes, ..Default::default() };
                    // If the client is slow, it gets a later report.
                    let _ = self.progress.try_send(Ok(report));
                }
            }
        }
    }

    /// Loads all parts of a block into DRAM, and returns their bytes. The status `Throttled` means that it is worth another try.
    async fn read_block(&self, caller: Caller, digest: &Digest) -> Result<u64, (PartStatus, MissReason)> {
        let (store, mut bytes) = (&self.node.blocks, 0);
        for found in store.located(digest) {
            if found.slot.is_none() {
                match store.read_up(caller, &found, None).await {
                    ReadOutcome::Ready(_) => {}
                    ReadOutcome::No(status, reason) => return Err((status, reason)),
                    ReadOutcome::Again if store.has_part(&found.id) => {
                        return Err((PartStatus::Throttled, MissReason::Pending));
                    }
                    ReadOutcome::Again => return Err((PartStatus::Miss, self.node.why_missing(digest))),
                }
            }
            bytes += u64::from(found.len);
        }
        Ok(bytes)
    }

    /// Counts the blocks that are in DRAM now, and returns their number.
    async fn count(&mut self, digests: &[Digest]) -> usize {
        (self.reply.blocks, self.reply.bytes) = (0, 0);
        for slice in digests.chunks(SLICE_KEYS) {
            for parts in slice.iter().map(|digest| self.node.blocks.located(digest)) {
                if !parts.is_empty() && parts.iter().all(|part| part.slot.is_some()) {
                    self.reply.blocks += 1;
                    self.reply.bytes += parts.iter().map(|part| u64::from(part.len)).sum::<u64>();
                }
            }
            tokio::task::yield_now().await;
        }
        self.reply.blocks as usize
    }
}

fn missing_run(first_block: u64, count: u64, reason: MissReason) -> Option<v1::MissingRun> {
    let (why, reason) = (sentence(reason).to_owned(), convert::reason_to_proto(reason));
    (count > 0).then_some(v1::MissingRun { first_block, count, reason, why })
}
