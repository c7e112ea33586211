//! Slots that clients read in place. A slot stays pinned as long as a client may read it, even after the end of its lease
//! and of its instance: `kvkeep_core::read_pins` has the rules. So a client that was stopped in the middle of a read can
//! continue at any time. The pinned memory is limited to `limits.max_mapped_bytes` per instance, and to half of the arena
//! for all instances.

use kvkeep_core::directory::Located;
use kvkeep_core::{
    Digest, Error, ErrorKind, GroupId, Handle, Key, LeaseId, MissReason, PartId, PartStatus, RankId, Result, Tier,
    Version,
};
use kvkeep_tiers::dram::MappedSite;

use super::get::PartRead;
use super::mapped_slots::MappedSlot;
use super::{BlockStore, Caller, NO_ROOM_RETRY, SLICE_KEYS, failpoint};

/// All instances together can pin one of this many equal shares of the arena.
const ARENA_SHARE: u64 = 2;

/// The location of a part that a client reads in place, or why it cannot.
#[derive(Clone, Copy, Debug)]
pub struct PartLocation {
    /// Index of the requested key or read.
    pub item: u32,
    /// Its group.
    pub group: GroupId,
    /// Its rank.
    pub rank: RankId,
    /// Its location in the arena, or the reason for the miss.
    pub found: std::result::Result<ArenaLocation, (PartStatus, MissReason)>,
}

/// The location of a part in the arena.
#[derive(Clone, Copy, Debug)]
pub struct ArenaLocation {
    /// The slot.
    pub site: MappedSite,
    /// Bytes of the part.
    pub bytes: u32,
    /// Its version.
    pub version: Version,
}

/// Result of a request for parts to read in place.
#[derive(Debug, Default)]
pub struct PartLocations {
    /// The parts, in the order of the request.
    pub parts: Vec<PartLocation>,
    /// The checksums of all hits, one after the other, if they were requested.
    pub sums: Vec<u32>,
}

impl BlockStore {
    /// The locations in DRAM of the parts of leased blocks. They stay valid until the caller releases the lease. `keys` has
    /// the keys of the digests, in the same order.
    ///
    /// # Errors
    /// `Throttled` if the instance would exceed `limits.max_mapped_bytes`.
    pub fn map_blocks(
        &self,
        caller: Caller,
        lease: LeaseId,
        digests: &[Digest],
        keys: &[&[u8]],
    ) -> Result<PartLocations> {
        let mut mapped = PartLocations { parts: Vec::with_capacity(digests.len()), sums: Vec::new() };
        for (slice, digests) in digests.chunks(SLICE_KEYS).enumerate() {
            let first = slice * SLICE_KEYS;
            let mut wanted = Vec::with_capacity(digests.len());
            {
                let directory = self.storage.directory.lock();
                for (n, digest) in (first..).zip(digests) {
                    let parts = directory.leased_parts(lease, digest);
                    let key = keys[n];
                    wanted.extend(parts.map(|p| PartToLocate { item: n as u32, id: p.id, key, found: Some(p) }));
                }
            }
            self.map(caller, lease, wanted, false, &mut mapped)?;
        }
        Ok(mapped)
    }

    /// The same for single parts. The lease must cover each of them. Quotas can limit or shorten a lease, so on a server with quotas,
    /// the stored parts that it lacks are `loading`: a get still finds them.
    ///
    /// # Errors
    /// As [`Self::map_blocks`].
    pub fn map_items(&self, caller: Caller, lease: LeaseId, reads: &[PartRead], sums: bool) -> Result<PartLocations> {
        let mut mapped = PartLocations { parts: Vec::with_capacity(reads.len()), sums: Vec::new() };
        for (slice, reads) in reads.chunks(SLICE_KEYS).enumerate() {
            let first = (slice * SLICE_KEYS) as u32;
            let mut wanted = Vec::with_capacity(reads.len());
            {
                let directory = self.storage.directory.lock();
                let has_quotas = !directory.quotas().list().is_empty();
                for (item, PartRead { id, key, version, .. }) in (first..).zip(reads) {
                    let held = directory.leases().lease_holds(lease, &id.digest);
                    let found = directory.locate(&id.digest, id.group, id.rank);
                    let found = found.filter(|found| version.is_none_or(|version| version == found.version));
                    let found = found
                        .filter(|_| held || has_quotas)
                        .map(|found| Located { slot: found.slot.filter(|_| held), ..found });
                    let key = key.as_ref().map_or(&[][..], Key::as_bytes);
                    wanted.push(PartToLocate { item, id: *id, key, found });
                }
            }
            self.map(caller, lease, wanted, sums, &mut mapped)?;
        }
        Ok(mapped)
    }

    /// The locations and checksums of the first reads, up to one that is not a whole part in DRAM. They count as served. Their slots
    /// are not pinned, so the reader must compare the generation after its copy.
    pub fn locate_in_dram(&self, handle: Handle, reads: &[PartRead]) -> PartLocations {
        self.write_queue.note_get(&self.storage.arena);
        let mut located = PartLocations::default();
        for reads in reads.chunks(SLICE_KEYS) {
            let directory = self.storage.directory.read();
            let find = |read: &PartRead| {
                let found = directory.locate(&read.id.digest, read.id.group, read.id.rank)?;
                let is_whole = (read.offset, read.length) == (0, 0);
                found
                    .slot
                    .filter(|_| is_whole && found.handle == handle && read.version.is_none_or(|v| v == found.version))
            };
            let slots: Vec<_> = reads.iter().map_while(find).collect();
            drop(directory);
            let wanted = slots.into_iter().zip(reads);
            let wanted = wanted.map(|(slot, read)| (slot, &read.id, read.key.as_ref().map_or(&[][..], Key::as_bytes)));
            let mut pinned = self.storage.arena.pin_mapped(wanted).into_iter();
            for PartRead { id, .. } in reads {
                let Some((meta, site)) = pinned.next().flatten().and_then(|(pin, site)| Some((pin.meta().ok()?, site)))
                else {
                    return located;
                };
                self.served(Tier::Dram, u64::from(meta.len));
                located.sums.extend(meta.sums.as_slice());
                let found = Ok(ArenaLocation { site, bytes: meta.len, version: meta.version });
                let item = located.parts.len() as u32;
                located.parts.push(PartLocation { item, group: id.group, rank: id.rank, found });
            }
        }
        located
    }

    /// Each slice takes the lock of the arena once and that of the directory once, whatever its length.
    fn map(
        &self,
        caller: Caller,
        lease: LeaseId,
        wanted: Vec<PartToLocate<'_>>,
        sums: bool,
        out: &mut PartLocations,
    ) -> Result<()> {
        let in_dram = wanted.iter().filter_map(|w| Some((w.found?.slot?, &w.id, w.key)));
        let mut pinned = self.storage.arena.pin_mapped(in_dram).into_iter();
        let mut slots = Vec::with_capacity(wanted.len());
        let (first, first_sum) = (out.parts.len(), out.sums.len());
        let miss = |reason| Err((PartStatus::Miss, reason));
        for w in &wanted {
            let found = match w.found {
                None => miss(MissReason::Removed),
                Some(Located { slot: None, .. }) => Err((PartStatus::Loading, MissReason::Pending)),
                Some(found) => match pinned.next().flatten().filter(|(pin, _)| self.storage.may_lend(pin.slot())) {
                    // The part has just left its slot, or its file must stay available for a quota. A get still finds it.
                    None => Err((PartStatus::Loading, MissReason::Pending)),
                    Some((pin, site)) => match sums.then(|| pin.meta().map(|meta| meta.sums)).transpose() {
                        Err(_) => miss(MissReason::Quarantined),
                        Ok(sums) => {
                            out.sums.extend(sums.iter().flat_map(|sums| sums.as_slice()));
                            let bytes = pin.len() as u32; // at most `limits.max_part_bytes`, far below 4 GiB
                            slots.push(MappedSlot(pin));
                            Ok(ArenaLocation { site, bytes, version: found.version })
                        }
                    },
                },
            };
            out.parts.push(PartLocation { item: w.item, group: w.id.group, rank: w.id.rank, found });
        }
        let count = slots.len() as u64;
        let (max_own, all_max) = (self.config.limits.max_mapped_bytes.0, self.config.dram.bytes.0 / ARENA_SHARE);
        let held = {
            // Pin while the lease is certain to exist. Nothing would ever release a pin that is added after the end of the
            // lease or of its instance.
            let directory = self.storage.directory.lock();
            if directory.leases().lease_info(lease).is_none_or(|l| l.instance != caller.instance) {
                drop(directory);
                out.parts[first..].iter_mut().for_each(|part| part.found = miss(MissReason::Removed));
                out.sums.truncate(first_sum);
                return Ok(());
            }
            let mut holds = self.mapped.0.lock();
            let max_bytes = holds.max_bytes(caller.instance, max_own, all_max);
            holds.pin(caller.instance, lease, slots, max_bytes)
        };
        // Drop outside of the locks, as in `Mapped::release`.
        drop(held.not_needed);
        if held.too_much {
            return Err(Error::new(
                ErrorKind::Throttled,
                "this instance or all instances together have too many bytes mapped (limits.max_mapped_bytes): release leases",
            )
            .with("limits.max_mapped_bytes", self.config.limits.max_mapped_bytes)
            .with("max_all_instances_bytes", all_max)
            .retry_after(NO_ROOM_RETRY));
        }
        failpoint::at("map.told");
        self.counters.mapped_parts.add(count);
        if count > 0 {
            self.first_hit();
        }
        Ok(())
    }

    /// A file of the arena for a process of this instance. From then on, the end of the process is detected.
    pub fn open_arena_file(
        &self,
        caller: Caller,
        pid: u32,
        nonce: u64,
        is_writable: bool,
    ) -> Result<(std::fs::File, u64)> {
        self.mapped.admit(caller.instance, pid)?;
        self.storage.arena.open_file(caller.tenant, nonce, is_writable)
    }
}

/// A part to be read in place.
struct PartToLocate<'a> {
    item: u32,
    id: PartId,
    /// The full key. It is compared before the location is returned, as in every other read.
    key: &'a [u8],
    found: Option<Located>,
}
