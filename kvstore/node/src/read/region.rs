//! A get into a client's registered memory can often skip the slot in DRAM, which saves a copy and evicts nothing. It reads each part
//! in the first of these ways that works:
//!
//! 1. Small parts come from NVMe in batches, before all other parts.
//! 2. The NVMe device writes the part into the region.
//! 3. The socket to another node writes it there.
//! 4. [`ReadPath::fetch`] returns it in a slot, as for any other get.
//!
//! A get whose parts are all in DRAM goes straight to the last step.

use std::ops::Range;

use kvkeep_core::cancel_flag::{begin_copy, end_copy};
use kvkeep_core::{PartMeta, Tier};
use kvkeep_store::get::{Compare, Fetched, PartRead};
use kvkeep_store::small_reads;
use kvkeep_tiers::client_memory::CancelFlag;
use kvkeep_tiers::io::IoBuf;
use tokio::time::{Instant, timeout_at};

use super::{ReadPath, ReadPlan};
use crate::clients::read_budget::{Charge, ReadBudget};
use crate::cluster::ClientMemory;

/// The registered memory for one part.
pub(crate) trait RegionTarget: Sync {
    /// Its size in bytes.
    fn capacity(&self) -> u64;

    /// Whether it is mapped into the server. This can end during a read.
    fn is_mapped(&self) -> bool;

    /// The memory as the destination of one read of `len` bytes. `None`: it is not one mapped run of whole pages.
    fn io_buf(&self, len: u64) -> Option<IoBuf>;

    /// Copies a part into the memory, and returns whether the copy is valid.
    fn fill(&self, part: &[u8], cancel_flag: Option<&CancelFlag>) -> bool;
}

/// The result of [`RegionRead::part`].
pub(crate) enum RegionPart {
    /// The verified part is in the region.
    Delivered(Box<PartMeta>, Tier),
    /// The caller must copy or lend a hit, and hold the charge until then.
    Fetched(Fetched, Option<Charge>),
    /// The deadline passed while the read waited.
    Late,
    /// The client took its memory back.
    Revoked,
}

/// Reads the parts of one get into registered memory.
pub(crate) struct RegionRead<'a, T> {
    pub path: &'a ReadPath,
    pub plan: &'a ReadPlan,
    pub reads: &'a [PartRead],
    /// One for each read.
    pub targets: &'a [T],
    pub cancel_flag: Option<&'a CancelFlag>,
    pub budget: &'a ReadBudget,
    pub deadline: Instant,
}

impl<T: RegionTarget> RegionRead<'_, T> {
    /// The number of items for each call of [`Self::batch`]. `None`: this get gains nothing from batches.
    pub fn batch_len(&self) -> Option<usize> {
        if self.plan.all_in_dram { None } else { small_reads::batch_len(&self.plan.sizes) }
    }

    /// Reads small parts together, and reports each that has arrived to `delivered`. [`Self::part`] must read the others.
    pub async fn batch(&self, items: Range<usize>, mut delivered: impl FnMut(usize, &PartMeta, Tier)) {
        if !self.targets[items.clone()].iter().all(T::is_mapped) {
            return;
        }
        let bytes: u64 = self.plan.sizes[items.clone()].iter().copied().map(u64::from).sum();
        let Some(_charge) = self.charge_direct(bytes).await else { return };
        let first = items.start;
        let deliver = |n: usize, meta: &PartMeta, part: &[u8]| {
            let target = &self.targets[first + n];
            let is_copied = part.len() as u64 <= target.capacity() && target.fill(part, self.cancel_flag);
            if is_copied {
                delivered(first + n, meta, Tier::Nvme);
            }
            is_copied
        };
        let tenant = self.plan.caller.tenant;
        let reading = small_reads::read_batch(&self.path.blocks, tenant, self.plan.handle, &self.reads[items], deliver);
        // After the deadline, the caller reports the parts that were not delivered as late.
        let _ = timeout_at(self.deadline, reading).await;
    }

    /// Reads one part in the cheapest way. `compare` applies if it comes from a slot.
    pub async fn part(&self, item: usize, compare: Compare) -> RegionPart {
        let mut charge = None;
        if !self.plan.all_in_dram {
            if let Some(part) = self.read_direct(item).await {
                return part;
            }
            if let Some(part) = self.read_remote(item).await {
                return part;
            }
            let charging = self.budget.charge(u64::from(self.plan.sizes[item]));
            let Ok(granted) = timeout_at(self.deadline, charging).await else { return RegionPart::Late };
            charge = Some(granted);
        }
        let fetching = self.path.fetch(self.plan, self.reads[item].clone(), compare);
        timeout_at(self.deadline, fetching)
            .await
            .map_or(RegionPart::Late, |fetched| RegionPart::Fetched(fetched, charge))
    }

    /// Lets the device write a part into the region. `None`: the part must be read in another way.
    async fn read_direct(&self, item: usize) -> Option<RegionPart> {
        let read = &self.reads[item];
        let target = &self.targets[item];
        let found = self.path.blocks.find_direct(self.plan.handle, read)?;
        let into = target.io_buf(u64::from(found.len))?;
        let Some(_charge) = self.charge_direct(u64::from(found.len)).await else { return Some(RegionPart::Late) };
        let waiting = self.path.blocks.promoter.turns.for_direct_read(self.plan.caller.tenant, found.len);
        let Ok(_turn) = timeout_at(self.deadline, waiting).await else { return Some(RegionPart::Late) };
        // The cancel flag is held from before the read until its end, which no deadline can hasten.
        if self.cancel_flag.is_some_and(|cancel_flag| !begin_copy(cancel_flag)) {
            return Some(RegionPart::Revoked);
        }
        let meta = self.path.blocks.read_direct(&found, read.key.clone(), into).await;
        if self.cancel_flag.is_some_and(|cancel_flag| !end_copy(cancel_flag)) {
            return Some(RegionPart::Revoked);
        }
        let meta = meta.filter(|_| target.is_mapped())?;
        Some(RegionPart::Delivered(meta, Tier::Nvme))
    }

    /// Receives a part of another node in the region. `None`: the part must be read in another way.
    async fn read_remote(&self, item: usize) -> Option<RegionPart> {
        let target = &self.targets[item];
        let memory =
            || Some(ClientMemory { buffer: target.io_buf(target.capacity())?, cancel_flag: self.cancel_flag.cloned() });
        let fetching = self.plan.fetch_into(&self.reads[item], memory)?;
        let Some(_charge) = self.charge_direct(u64::from(self.plan.sizes[item])).await else {
            return Some(RegionPart::Late);
        };
        let meta = fetching.await.filter(|_| target.is_mapped())?;
        Some(RegionPart::Delivered(meta, Tier::Remote))
    }

    /// Waits for the budget of a read that needs no slot. `None`: the deadline has passed.
    async fn charge_direct(&self, bytes: u64) -> Option<Charge> {
        timeout_at(self.deadline, self.budget.charge_direct(bytes)).await.ok()
    }
}
