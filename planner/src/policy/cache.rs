//! The tiers of one node without their bytes: the directory and the eviction policy of `kvkeepd`, in the time of a trace.
//!
//! A request hits its longest prefix in the tiers. A block that is only on NVMe is loaded into DRAM. Other blocks are put into DRAM,
//! and also written to NVMe if there is any. Then blocks are evicted until the capacities are kept, possibly blocks of the same
//! request. A block that is evicted from NVMe can still be in DRAM.

use anyhow::{Context as _, bail, ensure};
use kvkeep_core::directory::{Directory, DirectoryLimits, Inserted, Level, Located, Placed, Victim};
use kvkeep_core::{
    ChunkSums, Digest, Durability, GroupId, Instant, Key, KvLayout, Lifetime, MissReason, NvmePlace, PartId, PartMeta,
    PolicyKind, RankId, RetainedBy, SizeRule, SlotRef, TenantId, Tier, Version,
};

use crate::blocks::{PrefixId, layout};
use crate::trace::Request;
use crate::trace::prepared::{HANDLE, Prepared};

/// Bytes per token. All blocks have the same size, so the value does not affect the order of eviction.
const TOKEN_BYTES: u32 = 131_072;
/// Largest size of a simulated block, in bytes.
const MAX_BLOCK_BYTES: u32 = 64 << 20;

/// The fewest and the most prompts between two fits of a cache that learns sparingly.
const FIT_GAP: (u64, u64) = (16, 2000);

/// Capacities in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Capacity {
    /// DRAM.
    pub dram: usize,
    /// NVMe. `None`: there is no NVMe.
    pub nvme: Option<usize>,
}

/// The blocks of a request that a cache sees: all of them, or a sample.
#[derive(Clone, Copy)]
pub struct Prompt<'a> {
    /// The request.
    pub request: &'a Request,
    /// Indexes of the blocks in the request, in rising order. `None`: all blocks.
    pub sample: Option<&'a [u32]>,
}

impl<'a> Prompt<'a> {
    /// Returns all blocks of a request.
    pub fn of(request: &'a Request) -> Self {
        Self { request, sample: None }
    }

    fn len(self) -> usize {
        self.sample.map_or(self.request.blocks.len(), <[u32]>::len)
    }

    fn index(self, n: usize) -> usize {
        self.sample.map_or(n, |indexes| indexes[n] as usize)
    }

    fn block(self, n: usize) -> PrefixId {
        self.request.blocks[self.index(n)]
    }
}

/// Allows a fit whenever the number of prompts has grown by half, since fewer ones hardly change what the policy has observed.
#[derive(Default)]
struct FitBudget {
    prompts: u64,
    next: u64,
}

impl FitBudget {
    /// Counts a prompt, and returns whether the policy may learn during it.
    fn allows_fit(&mut self) -> bool {
        self.prompts += 1;
        if self.prompts < self.next {
            return false;
        }
        self.next = self.prompts + (self.prompts / 2).clamp(FIT_GAP.0, FIT_GAP.1);
        true
    }
}

/// See the module.
pub struct SimulatedCache<'a> {
    /// The layout of the blocks.
    pub layout: KvLayout,
    /// A block on NVMe is loaded into DRAM from this use on, as with the setting `nvme.promote_at_use` of a node. 0: never.
    pub promote_at_use: u32,
    /// Whether a block was evicted from the last tier.
    pub has_evicted: bool,
    trace: &'a Prepared,
    directory: Directory,
    capacity: Capacity,
    dram: usize,
    nvme: usize,
    /// The block that is stored next. Only its name, index and parent change.
    meta: PartMeta,
    /// `None`: the policy learns every minute, as in a server.
    fits: Option<FitBudget>,
}

impl<'a> SimulatedCache<'a> {
    /// Makes an empty cache for the blocks of a trace.
    pub fn new(trace: &'a Prepared, kind: PolicyKind, capacity: Capacity) -> Self {
        let len = TOKEN_BYTES.saturating_mul(trace.tokens_per_part).min(MAX_BLOCK_BYTES);
        let digest = Digest::from_slice(&[0; 16]).expect("16 bytes are a digest");
        let meta = PartMeta {
            id: PartId { digest, group: GroupId(0), rank: RankId(0) },
            tenant: TenantId(0),
            handle: HANDLE,
            key: Key::new(&[1; 32]).expect("32 bytes are a key"),
            version: Version(1),
            durability: Durability::Cached,
            retained_by: RetainedBy::Caller,
            lifetime: Lifetime::FOREVER,
            index: 0,
            parent: None,
            len,
            sums: ChunkSums::default(),
        };
        let layout = layout(trace.tokens_per_part, SizeRule::Exact(u64::from(len)));
        let directory = Directory::new(DirectoryLimits::default(), kind);
        Self {
            layout,
            promote_at_use: 1,
            has_evicted: false,
            trace,
            directory,
            capacity,
            dram: 0,
            nvme: 0,
            meta,
            fits: None,
        }
    }

    /// Limits the fits of the policy by the number of prompts, so that the cost of a replay does not depend on the trace's duration.
    pub fn learn_sparingly(&mut self) {
        self.fits = Some(FitBudget::default());
    }

    fn locate(&self, block: PrefixId) -> Option<Located> {
        self.directory.locate(self.trace.digest(block), GroupId(0), RankId(0))
    }

    /// Whether a tier has the block.
    pub fn has(&self, block: PrefixId) -> bool {
        self.locate(block).is_some()
    }

    /// Returns the tier of each block of the longest cached prefix.
    pub fn lookup(&self, prompt: Prompt<'_>) -> Vec<Tier> {
        let tier = |found: Located| if found.slot.is_some() { Tier::Dram } else { Tier::Nvme };
        (0..prompt.len()).map_while(|n| self.locate(prompt.block(n)).map(tier)).collect()
    }

    /// Uses the prefix that [`Self::lookup`] has found, loads it from block `first_loaded` on, stores the other blocks, and evicts.
    /// Returns the number of blocks that were written to NVMe.
    ///
    /// # Errors
    /// The directory refused a block or found no victim, which would be a bug.
    pub fn serve(&mut self, prompt: Prompt<'_>, tiers: &[Tier], first_loaded: usize) -> anyhow::Result<usize> {
        self.load(prompt, tiers, first_loaded)?;
        let (info, now, before) = (&prompt.request.info, Instant(prompt.request.at_ms), self.nvme);
        for n in tiers.len()..prompt.len() {
            let block = prompt.block(n);
            // The policy weighs its observations by the positions of blocks, so these shrink with the sample. A partly filled block is
            // recognized by its real position.
            let is_full = prompt.index(n) < (info.input_tokens / self.trace.tokens_per_part) as usize;
            self.meta.index = if is_full { n } else { prompt.index(n) } as u32;
            self.meta.id.digest = *self.trace.digest(block);
            self.meta.parent = n.checked_sub(1).map(|before| *self.trace.digest(prompt.block(before)));
            match self.directory.insert(&self.meta, &self.layout, Placed::Upper(slot(block)), info, now)? {
                Inserted::Stored => self.dram += 1,
                // Some blocks after a miss can still be there, if the start of a prefix left both tiers before its end.
                Inserted::Exists { .. } => continue,
            }
            if self.capacity.nvme.is_some() {
                self.nvme += usize::from(self.directory.set_place(&self.meta.id, self.meta.version, place(block)));
            }
        }
        let written = self.nvme - before;
        self.evict(now).map(|()| written)
    }

    /// As [`Self::serve`] for a request of another node, which stores nothing here.
    ///
    /// # Errors
    /// As [`Self::serve`].
    pub fn serve_other_node(&mut self, prompt: Prompt<'_>, tiers: &[Tier], first_loaded: usize) -> anyhow::Result<()> {
        self.load(prompt, tiers, first_loaded)?;
        self.evict(Instant(prompt.request.at_ms))
    }

    fn load(&mut self, prompt: Prompt<'_>, tiers: &[Tier], first_loaded: usize) -> anyhow::Result<()> {
        if let Some(fits) = self.fits.as_mut().filter(|_| prompt.len() > 0) {
            self.directory.eviction_mut().postpone_fits(!fits.allows_fit());
        }
        // Touches the last block first, like a lease.
        for n in (0..tiers.len()).rev() {
            self.directory.eviction_mut().access(
                self.trace.digest(prompt.block(n)),
                &prompt.request.info,
                Instant(prompt.request.at_ms),
            );
        }
        for n in (first_loaded..tiers.len()).filter(|n| tiers[*n] == Tier::Nvme) {
            let found = self.locate(prompt.block(n)).context("a block of a lookup is not stored")?;
            if (1..=found.accesses).contains(&self.promote_at_use) {
                let is_promoted = self.directory.set_slot(&found.id, found.version, slot(prompt.block(n)));
                ensure!(is_promoted, "a block on NVMe cannot be loaded into DRAM");
                self.dram += 1;
            }
        }
        Ok(())
    }

    fn evict(&mut self, now: Instant) -> anyhow::Result<()> {
        while self.capacity.nvme.is_some_and(|capacity| self.nvme > capacity) {
            self.nvme -= self.evict_victim(Level::Lower, now)?;
            self.has_evicted = true;
        }
        while self.dram > self.capacity.dram {
            self.dram -= self.evict_victim(Level::Upper, now)?;
            self.has_evicted |= self.capacity.nvme.is_none();
        }
        Ok(())
    }

    /// Evicts the next victim of a level. Returns the number of evicted copies.
    fn evict_victim(&mut self, level: Level, now: Instant) -> anyhow::Result<usize> {
        let Victim { parts, .. } =
            self.directory.eviction_mut().victim(level, now).context("a full tier has no victim")?;
        for part in &parts {
            match (level, part.slot, part.place) {
                (Level::Upper, Some(slot), _) => self.directory.drop_slot(&part.id, slot, MissReason::Evicted),
                (Level::Lower, _, Some(place)) => self.directory.drop_place(&part.id, place, MissReason::Evicted),
                _ => bail!("a victim of {level:?} has no copy there"),
            };
        }
        Ok(parts.len())
    }

    /// Lets caches that receive the same prompts learn once for all of them. This is possible because the observations of the policy do
    /// not depend on the capacity. Must be called before the first prompt and after each one.
    pub fn learn_together(caches: &mut [Self]) {
        let mut fitted = None;
        for cache in caches {
            cache.directory.eviction_mut().fit_elsewhere();
            if let Some(fit) = cache.directory.eviction_mut().begin_fit() {
                cache.directory.eviction_mut().end_fit(fitted.get_or_insert_with(|| fit.run()).clone());
            }
        }
    }
}

fn slot(block: PrefixId) -> SlotRef {
    SlotRef::from_raw(block.0 + 1).expect("not zero")
}

fn place(block: PrefixId) -> NvmePlace {
    NvmePlace::from_raw(block.0 + 1).expect("not zero")
}

#[cfg(test)]
mod tests {
    use kvkeep_core::RequestInfo;

    use super::*;
    use crate::trace::SessionId;

    fn fits_of_600_requests(pause_ms: u64) -> usize {
        let request = |number: u64| Request {
            number,
            at_ms: number * pause_ms,
            session: SessionId(number),
            info: RequestInfo { input_tokens: 16, ..RequestInfo::default() },
            blocks: vec![PrefixId(number)],
        };
        let trace = Prepared::new(16, (0..600).map(request).collect());
        let mut cache = SimulatedCache::new(&trace, PolicyKind::Sage, Capacity { dram: 10, nvme: None });
        cache.learn_sparingly();
        cache.directory.eviction_mut().fit_elsewhere();
        let mut fits = 0;
        for request in &trace.requests {
            cache.serve(Prompt::of(request), &[], 0).unwrap();
            if let Some(fit) = cache.directory.eviction_mut().begin_fit() {
                cache.directory.eviction_mut().end_fit(fit.run());
                fits += 1;
            }
        }
        fits
    }

    #[test]
    fn the_same_requests_need_as_few_fits_in_a_week_as_in_an_hour() {
        assert_eq!([6000, 1_000_000].map(fits_of_600_requests), [9, 9]);
    }
}
