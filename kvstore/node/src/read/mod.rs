//! The order of the tiers, for lookup, get and restore.
//!
//! ```text
//! this node (`kvkeep_store`: DRAM, NVMe) ──> other nodes (`remote`) ──> archive (`archived`)
//! ```
//! A lookup continues its prefix in each tier in turn. A get asks the slower tiers for the parts that this node lacks, until one has
//! them. A restore lets each of them copy what is still missing, and then loads the blocks from NVMe into DRAM (`local`).
//! A get into registered memory takes shortcuts past DRAM where it can (`region`).
//!
//! A new tier implements [`SlowTier`], and gets its place in [`ReadPath::new`]. To appear under its own name, it also needs a variant
//! of [`kvkeep_core::Tier`], a field in the protocol's `LoadEstimate`, and a counter of loaded tokens in `api::load_meter`.

mod archived;
pub(crate) mod local;
pub(crate) mod region;
mod remote;
mod tier;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvkeep_core::{Handle, KvLayout, MissReason, PartMeta, Result, Tier};
use kvkeep_store::get::{Compare, Fetched, PartRead, PartsInDram};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::{BlockStore, Caller};
use tokio::time::Instant;

use crate::archive::Loads;
use crate::cluster::{ClientMemory, RemoteBlocks};
use crate::config::Config;
use crate::sessions::Replicas;
use crate::telemetry::counters::NodeCounters;
use archived::ArchivedBlocks;
use remote::RemoteTier;
use tier::{PartSource, SlowTier, TierAnswer};

pub(crate) use tier::{FurtherBlocks, ReadCall, WantedParts, WantedSession};

/// The pause before a read that has found no slot in DRAM is repeated.
const ROOM_RETRY: Duration = Duration::from_millis(5);

/// Reads blocks from the fastest tier that has them.
pub(crate) struct ReadPath {
    blocks: Arc<BlockStore>,
    /// The tiers behind the block store, the fastest first.
    tiers: Vec<Box<dyn SlowTier>>,
}

/// The prefix that a lookup has found.
pub(crate) struct FoundPrefix {
    /// The result over all tiers that have answered.
    pub found: LookupResult,
    /// The number of first blocks that this node has.
    pub local_blocks: usize,
    /// The blocks after them, in their order.
    pub further: Vec<(Tier, FurtherBlocks)>,
    /// The index of the tier that must be asked next.
    waits_for: Option<usize>,
}

impl FoundPrefix {
    /// Whether the result is incomplete until [`ReadPath::finish_lookup`].
    pub fn must_wait(&self) -> bool {
        self.waits_for.is_some()
    }

    fn add(&mut self, tier: Tier, blocks: FurtherBlocks) {
        blocks.extend(&mut self.found);
        self.further.push((tier, blocks));
    }
}

/// Where the parts of one get come from.
pub(crate) struct ReadPlan {
    /// The size of each part in bytes. A part that can only come from a slower tier has the largest size of its group.
    pub sizes: Vec<u32>,
    pub all_in_dram: bool,
    in_dram: PartsInDram,
    caller: Caller,
    handle: Handle,
    /// Until then, a read that finds no slot in DRAM is repeated.
    retry_until: Instant,
    /// Empty if this node has all parts.
    sources: Vec<Box<dyn PartSource>>,
}

impl ReadPlan {
    /// Lets another node's part arrive in the memory of the client. `None`: use [`ReadPath::fetch`].
    fn fetch_into<'a>(
        &'a self,
        read: &'a PartRead,
        memory: impl Fn() -> Option<ClientMemory>,
    ) -> Option<BoxFuture<'a, Option<Box<PartMeta>>>> {
        self.sources.first()?.fetch_into(read, &memory)
    }
}

impl ReadPath {
    pub fn new(
        config: &Config,
        blocks: &Arc<BlockStore>,
        remote: Option<&Arc<RemoteBlocks>>,
        replicas: &Arc<Replicas>,
        archive: Option<&Arc<Loads>>,
        counters: &Arc<NodeCounters>,
    ) -> Self {
        let mut tiers: Vec<Box<dyn SlowTier>> = Vec::new();
        if let Some(remote) = remote {
            tiers.push(Box::new(RemoteTier {
                blocks: Arc::clone(blocks),
                remote: Arc::clone(remote),
                replicas: Arc::clone(replicas),
                counters: Arc::clone(counters),
                restore_lease: config.longest_lease(),
            }));
        }
        if let Some(loads) = archive {
            tiers.push(Box::new(ArchivedBlocks { blocks: Arc::clone(blocks), loads: Arc::clone(loads) }));
        }
        Self { blocks: Arc::clone(blocks), tiers }
    }

    fn tiers_for(&self, call: ReadCall<'_>) -> &[Box<dyn SlowTier>] {
        if call.is_node { &[] } else { &self.tiers }
    }

    /// Finds the longest prefix, as far as this is possible without waiting.
    pub fn lookup(&self, call: ReadCall<'_>, lookup: &Lookup) -> Result<FoundPrefix> {
        let found = self.blocks.lookup(call.caller, &call.context.info, lookup)?;
        let local_blocks = found.outcome.prefix_blocks as usize;
        let mut prefix = FoundPrefix { found, local_blocks, further: Vec::new(), waits_for: None };
        self.continue_lookup(call, lookup, &mut prefix, 0);
        Ok(prefix)
    }

    /// Asks the tiers for which a lookup must wait. One that does not answer in time adds no blocks.
    pub async fn finish_lookup(&self, call: ReadCall<'_>, lookup: &Lookup, prefix: &mut FoundPrefix) {
        while let Some(index) = prefix.waits_for.take() {
            let tier = &self.tiers[index];
            if let Some(blocks) = tier.ask(call, lookup, &mut prefix.found).await {
                prefix.add(tier.tier(), blocks);
            }
            self.continue_lookup(call, lookup, prefix, index + 1);
        }
    }

    fn continue_lookup(&self, call: ReadCall<'_>, lookup: &Lookup, prefix: &mut FoundPrefix, first: usize) {
        for (index, tier) in self.tiers_for(call).iter().enumerate().skip(first) {
            match tier.lookup(lookup, &prefix.found) {
                TierAnswer::Nothing => {}
                TierAnswer::Blocks(blocks) => prefix.add(tier.tier(), blocks),
                TierAnswer::MustAsk => {
                    prefix.waits_for = Some(index);
                    return;
                }
            }
        }
    }

    /// Decides which tiers a get reads from.
    pub fn plan(&self, call: ReadCall<'_>, wanted: WantedParts<'_>, layout: &KvLayout) -> ReadPlan {
        let (sizes, all_in_dram, in_dram) = self.blocks.sizes(wanted.reads);
        // Another node's get carries the parts of many clients, which must not wait behind one of them.
        let retry_until = if call.is_node { Instant::now() } else { call.deadline };
        let mut plan = ReadPlan {
            sizes,
            all_in_dram,
            in_dram,
            caller: call.caller,
            handle: wanted.handle,
            retry_until,
            sources: Vec::new(),
        };
        let tiers = self.tiers_for(call);
        if tiers.is_empty() || !plan.sizes.contains(&0) {
            return plan;
        }
        let missing = wanted.reads.iter().zip(&plan.sizes).filter(|(_, size)| **size == 0);
        let missing: Vec<_> = missing.map(|(read, _)| read.id.digest).collect();
        plan.sources = tiers.iter().filter_map(|tier| tier.plan(call, wanted, &missing)).collect();
        if !plan.sources.is_empty() {
            plan.all_in_dram = false;
            for (size, read) in plan.sizes.iter_mut().zip(wanted.reads).filter(|(size, _)| **size == 0) {
                let group = layout.groups.get(usize::from(read.id.group.0));
                *size = group.map_or(0, |group| group.size.max() as u32); // at most 128 MiB
            }
        }
        plan
    }

    /// Reads a part from the fastest tier that has it. A miss has the reason of the last tier that was asked.
    ///
    /// The store waits only briefly for a slot in DRAM, because its reads outlive their callers. The call itself can wait until its
    /// deadline.
    pub async fn fetch(&self, plan: &ReadPlan, read: PartRead, compare: Compare) -> Fetched {
        loop {
            let fetched = self.fetch_once(plan, read.clone(), compare).await;
            if !fetched.has_found_no_room() {
                return fetched;
            }
            if Instant::now() >= plan.retry_until {
                self.blocks.counters.missed(MissReason::Late);
                return fetched;
            }
            tokio::time::sleep(ROOM_RETRY).await;
        }
    }

    async fn fetch_once(&self, plan: &ReadPlan, read: PartRead, compare: Compare) -> Fetched {
        let mut miss = None;
        for source in &plan.sources {
            let Some(fetching) = source.fetch(&read) else { continue };
            match fetching.await {
                Fetched::No(status, reason) => miss = Some((status, reason)),
                fetched => return fetched,
            }
        }
        match miss {
            Some((status, reason)) => Fetched::No(status, reason),
            None => match plan.in_dram.fetch(&self.blocks, plan.handle, &read, compare) {
                Some(hit) => hit,
                None => self.blocks.fetch(plan.caller, plan.handle, read, compare).await,
            },
        }
    }

    /// Copies the blocks of a session to this node, until the deadline. Returns whether the restore is late.
    pub async fn restore(&self, call: ReadCall<'_>, wanted: WantedSession<'_>) -> Result<bool> {
        let mut is_late = false;
        for tier in self.tiers_for(call) {
            is_late |= tier.restore(call, wanted).await?;
        }
        Ok(is_late)
    }
}
