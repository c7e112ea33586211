//! [`PrefixSearch`]: continues the prefix of a lookup on the other nodes, however it is spread over them.
//!
//! ```text
//! prompt    0 ........ 39 | 40 ........ 199 | 200 .. 219 | 220 ........ 299
//! is on     this node       node a            this node    node b
//! ```
//! The advertisements divide the rest of the prompt into stretches. Their nodes are asked at the same time, each for the blocks from
//! the beginning of its stretch on. An answer counts if it begins where the prefix has arrived, or before. If the answers leave a
//! gap, because a node advertises only some of its blocks, another round begins there.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use kvkeep_cluster::Patience;
use kvkeep_cluster::pool::RemoteHit;
use kvkeep_core::{InstanceId, KvLayout, LeaseId, MemberId, MissReason, RequestId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::Caller;
use kvkeep_store::lookup::{HeldLease, Lookup, LookupResult};
use kvkeep_wire::convert::{self, Context};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::held_lease::LeaseOnNode;
use super::leases::RemoteLease;
use super::remote::RemoteBlocks;

/// A lookup gets `cluster.lookup_timeout_ms` for this many keys, because its work grows with their number.
const KEYS_PER_TIMEOUT: usize = 8192;
/// Maximum number of rounds of one search.
const MAX_ROUNDS: usize = 16;
/// Maximum number of calls in one round.
const MAX_STRETCHES: usize = 16;
/// A lookup may wait for one of this many equal shares of the time that its hit saves.
const SAVED_SHARE: u32 = 4;
/// The time to compute a token if neither the layout nor the engine has named one, in microseconds: that of a fast GPU.
const DEFAULT_US_PER_TOKEN: u64 = 100;

/// The prefix after a search.
#[derive(Default)]
pub(crate) struct RemotePrefix {
    /// Its length in blocks, with those that this node has found before.
    pub(crate) blocks: usize,
    /// The size of the further blocks.
    pub(crate) bytes: u64,
    /// Why it is not longer.
    pub(crate) reason: Option<MissReason>,
    /// The nodes that have further blocks.
    pub(crate) holders: Vec<MemberId>,
    /// The client's lease, if it covers further blocks.
    pub(crate) lease: Option<HeldLease>,
    /// This node will keep no copy of them.
    pub(crate) is_relayed: bool,
}

/// One lookup's search for the rest of its prefix on other nodes.
pub(crate) struct PrefixSearch<'a> {
    pub(crate) remote: &'a RemoteBlocks,
    pub(crate) caller: Caller,
    pub(crate) context: &'a Context,
    /// The client does not wait beyond this time.
    pub(crate) deadline: Instant,
    pub(crate) lookup: &'a Lookup,
    /// The result on this node.
    pub(crate) found: &'a LookupResult,
}

impl RemoteBlocks {
    /// Whether another node advertises more of a prefix than a lookup has found here.
    pub(crate) fn has_more(&self, lookup: &Lookup, found: &LookupResult) -> bool {
        let from = found.outcome.prefix_blocks as usize;
        let tokens = found.namespace.layout.tokens_per_block;
        from < lookup.digests.len()
            && found.namespace.handle() == lookup.handle
            && self.cluster.index.has_any(&lookup.digests, from, tokens, &self.cluster.usable())
    }
}

impl PrefixSearch<'_> {
    fn layout(&self) -> &KvLayout {
        &self.found.namespace.layout
    }

    /// Searches until the prefix ends. If a node does not answer in time, the reason is `Late`.
    pub(crate) async fn run(&self) -> RemotePrefix {
        let cluster = &self.remote.cluster;
        let Lookup { digests, request_id, .. } = self.lookup;
        let own = self.found.outcome.prefix_blocks as usize;
        let unit = self.layout().boundary_blocks() as usize;
        let mut prefix = RemotePrefix { blocks: own, reason: self.found.outcome.reason, ..RemotePrefix::default() };
        let known = || self.remote.leases.of_request(self.caller.instance, request_id);
        let mut id = self.found.lease.map(|(id, _)| id).or_else(known).unwrap_or(LeaseId(rand::random::<u64>().max(1)));
        let mut members = cluster.usable();
        let mut leases = Vec::new();
        let mut is_late = false;
        // The blocks of this node must reach the client in time.
        let now = Instant::now();
        let deadline = now + self.deadline.saturating_duration_since(now) * 3 / 4;
        for _ in 0..MAX_ROUNDS {
            let from = prefix.blocks;
            let mut stretches = cluster.index.stretches(digests, from, self.layout().tokens_per_block, &members);
            stretches.truncate(MAX_STRETCHES);
            let (Some(first), Some(last)) = (stretches.first(), stretches.last()) else { break };
            let saved = self.saved_time(from, last.last + 1);
            let calls = stretches.iter().map(|stretch| {
                let start = if stretch == first { from } else { stretch.first / unit * unit };
                self.ask(stretch.member, start, saved, deadline)
            });
            let mut answers: FuturesOrdered<_> = calls.collect();
            while let Some((member, start, answer)) = answers.next().await {
                if start > prefix.blocks && prefix.blocks > from {
                    self.continue_here(&mut prefix, &mut id);
                }
                let Some((answer, lease)) = answer else {
                    is_late = true;
                    members.retain(|other| *other != member);
                    continue;
                };
                leases.extend(lease);
                let end = (start + answer.prefix_blocks as usize).min(digests.len());
                if start <= prefix.blocks && end > prefix.blocks {
                    let bytes = answer.estimate.map_or(0, |estimate| estimate.bytes);
                    prefix.bytes += bytes / (end - start) as u64 * (end - prefix.blocks) as u64;
                    prefix.blocks = end;
                    prefix.reason = convert::reason_opt_from_proto(answer.reason);
                    prefix.holders.push(member);
                }
            }
            match prefix.blocks > from {
                true => self.continue_here(&mut prefix, &mut id),
                false => members.retain(|other| *other != first.member),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        if is_late && prefix.blocks < digests.len() {
            prefix.reason = Some(MissReason::Late);
        }
        self.hold(prefix, id, leases)
    }

    /// The time that the engine needs to compute the blocks in this range of indexes.
    fn saved_time(&self, from: usize, to: usize) -> Duration {
        let layout = self.layout();
        let [from, to] = [from, to].map(|blocks| blocks as u64 * u64::from(layout.tokens_per_block));
        Duration::from_micros(match (self.context.compute_us_per_token, layout.prefill_us_per_token) {
            (0, 0) => (to - from) * DEFAULT_US_PER_TOKEN,
            (0, _) => layout.prefill_us(to) - layout.prefill_us(from),
            (measured, _) => (to - from) * u64::from(measured),
        })
    }

    /// Looks up the blocks from the index `start` on, on another node. No answer: it is late, or has failed.
    async fn ask(
        &self,
        member: MemberId,
        start: usize,
        saved: Duration,
        deadline: Instant,
    ) -> (MemberId, usize, Option<(v1::LookupResult, Option<LeaseOnNode>)>) {
        let cluster = Arc::clone(&self.remote.cluster);
        let tenant = self.caller.tenant;
        let Some(node) = cluster.node(member) else { return (member, start, None) };
        let digests = &self.lookup.digests[start..];
        let query = v1::LookupQuery {
            request_id: remote_request(self.caller.instance, &self.lookup.request_id),
            handle: Some(convert::handle_to_proto(self.lookup.handle)),
            digests: digests.iter().flat_map(|digest| *digest.as_bytes()).collect(),
            lease: self.lookup.lease.map(|ttl| v1::LeaseOptions { ttl_ms: convert::millis_to_proto(ttl) }),
            ..Default::default()
        };
        let work = self.remote.lookup_timeout * digests.len().div_ceil(KEYS_PER_TIMEOUT).max(1) as u32;
        let worth = (saved / SAVED_SHARE).min(cluster.silence_timeout);
        let timeout = work.max(worth) + 2 * node.health.lock().round_trip();
        let ctx = Some(convert::context_to_proto(&Context { deadline: Some(timeout), ..self.context.clone() }));
        let message = Message::Lookup(v1::LookupRequest { ctx, queries: vec![query] });
        let (done, asking) = oneshot::channel();
        // After the timeout, the call continues, so that the connection can be used again, or the node is found to stall.
        crate::tasks::spawn(async move {
            match node.call(&cluster, tenant, message, Patience::Brief).await {
                Ok(Message::LookupReply(mut reply)) => {
                    let Some(result) = reply.results.pop() else { return };
                    let lease = result.lease.map(|granted| LeaseOnNode {
                        cluster,
                        member,
                        tenant,
                        id: Some(LeaseId(granted.lease_id)),
                        ends: std::time::Instant::now() + Duration::from_millis(granted.ttl_ms.into()),
                    });
                    let _ = done.send((result, lease));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(node = %member, %error, "a lookup on another node has failed");
                    node.failed(&cluster);
                }
            }
        });
        let answer = tokio::time::timeout_at(deadline.min(Instant::now() + timeout), asking).await;
        (member, start, answer.ok().and_then(Result::ok))
    }

    /// Adds the blocks with which this node continues the prefix, also to the client's lease.
    fn continue_here(&self, prefix: &mut RemotePrefix, id: &mut LeaseId) {
        let Lookup { request_id, handle, digests, lease, promote, .. } = self.lookup;
        let blocks = &self.remote.blocks;
        let rest = &digests[prefix.blocks..];
        // Mostly there are none, and a copy of the list would be in vain.
        let unit = self.layout().boundary_blocks() as usize;
        if !rest.iter().take(unit).any(|digest| blocks.inventory.is_whole(digest)) {
            return;
        }
        let request_id = request_id.clone();
        let digests = rest.to_vec();
        let lookup = Lookup { request_id, handle: *handle, digests, lease: *lease, promote: *promote, statuses: false };
        let Ok(found) = blocks.lookup_under(Some(*id), self.caller, &self.context.info, &lookup) else { return };
        prefix.blocks += found.outcome.prefix_blocks as usize;
        prefix.bytes += found.outcome.upper_bytes + found.outcome.lower_bytes;
        prefix.reason = found.outcome.reason;
        *id = found.lease.map_or(*id, |(id, _)| id);
    }

    /// Lets the leases of the other nodes end with the client's lease `id`.
    fn hold(&self, mut prefix: RemotePrefix, id: LeaseId, granted: Vec<LeaseOnNode>) -> RemotePrefix {
        let Some(ends) = granted.iter().map(|lease| lease.ends).min() else { return prefix };
        let ttl = ends.saturating_duration_since(std::time::Instant::now());
        let Caller { instance, tenant, .. } = self.caller;
        let holders = granted.into_iter().filter_map(LeaseOnNode::keep).collect();
        let request = self.lookup.request_id.clone();
        prefix.is_relayed = prefix.holders.last().is_some_and(|holder| {
            let end = (&self.lookup.digests[prefix.blocks - 1]).into();
            let hit = RemoteHit { end, holder: *holder, bytes: prefix.bytes, request: request.clone() };
            self.remote.pooling.found_elsewhere(&self.found.namespace, prefix.blocks as u32, hit)
        });
        let lease = RemoteLease { instance, request, tenant, holders, ends, relays: prefix.is_relayed };
        let added = if prefix.holders.is_empty() { Err(lease) } else { self.remote.leases.add(id, lease) };
        match added {
            Ok(()) => prefix.lease = Some((id, self.found.lease.map_or(ttl, |(_, left)| left.min(ttl)))),
            Err(unused) => {
                self.remote.release(vec![unused]);
                prefix.blocks = self.found.outcome.prefix_blocks as usize;
                prefix.bytes = 0;
            }
        }
        prefix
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
