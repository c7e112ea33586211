//! The allocator: which file belongs to which tenant, and which slots are free. Everything here runs under the single lock
//! of the arena. It accesses only tables, never payloads.
//!
//! A reservation tries, in this order: a free slot of its size -> a new extent in a hole of the tenant's files -> the same
//! after empty extents of other sizes were turned into holes -> a spare file -> a free slot that is at most
//! [`LARGER_SLOT_PERCENT`] larger -> an ordered file (see `file_orders`). The first step is O(1). The others happen once per extent.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound::{Excluded, Included};
use std::time::{Duration, Instant};

use kvkeep_core::ids::TenantId;

use super::file::{ArenaFile, SlotExtent, SlotState};
use super::file_orders::{self, Claims, NextFile};
use super::layout::slot_units;
use super::memory::{ReadableUnits, UNIT_BYTES};
use super::slot::SlotEnd;
use super::slot_ref::{MAX_FILES, MAX_GENERATION, Purpose, SlotAt};
use super::{ArenaConfig, NoRoom, NoRoomReason, ReclaimHint};

/// Spare files that are kept ready, so that a reservation never waits for memory from the kernel.
pub(super) const SPARE_FILES: usize = 2;
/// A burst of puts has ended when it has claimed no spare file for this long.
const END_OF_BURST: Duration = Duration::from_secs(1);
/// How much larger than requested a slot may be if no other one is free, in percent. The difference counts as stranded.
pub(super) const LARGER_SLOT_PERCENT: u32 = 25;
/// Length of the windows in which activity and unused slots are measured.
pub(super) const WINDOW: Duration = Duration::from_secs(60);
/// How long emptied memory is kept for the tenant and slot size for which it was emptied.
pub(super) const PROMISE: Duration = Duration::from_secs(10);
/// Pause after the system has refused a file.
pub(super) const GROW_RETRY: Duration = Duration::from_secs(1);

/// An element of the table of files.
pub(super) enum FileEntry {
    /// There is no file.
    Absent,
    /// The provisioner is creating or removing a file.
    Building,
    /// A file.
    Here(Box<ArenaFile>),
}

/// All slots of one size and one tenant.
#[derive(Default)]
pub(super) struct SizeClass {
    /// Extents with free slots that may be reserved: (file, first unit).
    open: Vec<(u16, u32)>,
    /// Free slots in all its extents.
    pub(super) free: u64,
    pub(super) extents: u32,
    /// Lowest value of `free` in this window, and in the complete one before it.
    low: u64,
    low_before: Option<u64>,
}

impl SizeClass {
    /// Slots that were unused for at least a whole window.
    pub(super) fn idle(&self) -> u64 {
        self.low_before.map_or(0, |before| before.min(self.low))
    }
}

/// The files and slots of one tenant.
#[derive(Default)]
pub(super) struct Domain {
    pub(super) files: Vec<u16>,
    pub(super) file_bytes: u64,
    /// Size classes by the units of a slot.
    pub(super) classes: BTreeMap<u32, SizeClass>,
    pub(super) used_bytes: u64,
    pub(super) parts: u64,
    /// The least free memory that the arena had whenever the tenant lacked a slot, since it got its last file.
    least_free_bytes: Option<u64>,
}

/// A successful reservation.
pub(super) struct Granted {
    pub(super) at: SlotAt,
    pub(super) slot_bytes: u64,
}

pub(super) struct AllocatorState {
    pub(super) files: Vec<FileEntry>,
    pub(super) domains: HashMap<TenantId, Domain>,
    pub(super) spares: Vec<u16>,
    /// Spare files to keep ready, and the files that are being created.
    pub(super) wanted_spares: usize,
    pub(super) growth_paused_until: Option<Instant>,
    pub(super) coming_spares: usize,
    /// When a tenant last got a spare file.
    spare_claimed: Option<Instant>,
    pub(super) claims: Claims,
    /// All empty files of tenants, and some that have been used again since.
    emptied: BTreeSet<u16>,
    /// Files that wait for their removal.
    pub(super) retired: VecDeque<Box<ArenaFile>>,
    /// Size of those, and of the files that are being removed.
    pub(super) retired_bytes: u64,
    next_generation: u64,
    pub(super) closed: bool,
    pub(super) grow_failed: Option<Instant>,
    pub(super) grow_failures: u64,
    /// Number of the current window, and its start.
    pub(super) window: u64,
    window_began: Instant,
    /// Window of the last reservation that found no room.
    pub(super) pressed: Option<u64>,
    /// How often somebody has begun to empty memory.
    pub(super) reclaims: u64,

    pub(super) file_bytes: u64,
    /// Size of the files that belong to tenants.
    pub(super) assigned_bytes: u64,
    pub(super) metadata_bytes: u64,
    /// Bytes of slots that are reserved, published or leaving.
    pub(super) used_bytes: u64,
    /// Bytes of their payloads.
    pub(super) payload_bytes: u64,
    pub(super) quarantined_bytes: u64,
    /// Slot bytes that are reserved and not published yet, by purpose.
    pub(super) in_flight: [u64; Purpose::COUNT],
}

impl AllocatorState {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            files: Vec::new(),
            domains: HashMap::new(),
            spares: Vec::new(),
            wanted_spares: SPARE_FILES,
            growth_paused_until: None,
            coming_spares: 0,
            spare_claimed: None,
            claims: Claims::default(),
            emptied: BTreeSet::new(),
            retired: VecDeque::new(),
            retired_bytes: 0,
            next_generation: rand::random_range(1..=MAX_GENERATION),
            closed: false,
            grow_failed: None,
            grow_failures: 0,
            window: 2,
            window_began: now,
            pressed: None,
            reclaims: 0,
            file_bytes: 0,
            assigned_bytes: 0,
            metadata_bytes: 0,
            used_bytes: 0,
            payload_bytes: 0,
            quarantined_bytes: 0,
            in_flight: [0; Purpose::COUNT],
        }
    }

    pub(super) fn file(&self, index: u16) -> Option<&ArenaFile> {
        match self.files.get(usize::from(index))? {
            FileEntry::Here(file) => Some(file),
            FileEntry::Absent | FileEntry::Building => None,
        }
    }

    pub(super) fn file_mut(&mut self, index: u16) -> Option<&mut ArenaFile> {
        match self.files.get_mut(usize::from(index))? {
            FileEntry::Here(file) => Some(file),
            FileEntry::Absent | FileEntry::Building => None,
        }
    }

    /// A published slot. `None`: it was freed or quarantined, even if the memory has another part now.
    pub(super) fn published(&mut self, at: SlotAt) -> Option<(&mut SlotExtent, u32, ReadableUnits<SlotEnd>)> {
        let (extent, slot) = self.file_mut(at.file)?.slot_mut(at.unit)?;
        match &extent.cells[slot as usize] {
            SlotState::Published(memory) if memory.end().at.pack() == at.pack() => {
                let memory = memory.clone();
                Some((extent, slot, memory))
            }
            _ => None,
        }
    }

    pub(super) fn all_files(&self) -> impl Iterator<Item = &ArenaFile> {
        self.files.iter().filter_map(|p| match p {
            FileEntry::Here(file) => Some(&**file),
            FileEntry::Absent | FileEntry::Building => None,
        })
    }

    pub(super) fn files_of(&self, tenant: TenantId) -> impl Iterator<Item = &ArenaFile> {
        self.domains.get(&tenant).into_iter().flat_map(|domain| &domain.files).filter_map(|index| self.file(*index))
    }

    /// Adds a finished file, as a spare or, if it was recovered or ordered, as a file of its tenant.
    pub(super) fn install(&mut self, file: Box<ArenaFile>) {
        let index = file.mapping.index;
        self.metadata_bytes += UNIT_BYTES as u64;
        match file.tenant {
            None => self.spares.push(index),
            Some(tenant) => self.assign(index, file.bytes(), tenant),
        }
        while self.files.len() <= usize::from(index) {
            self.files.push(FileEntry::Absent);
        }
        self.files[usize::from(index)] = FileEntry::Here(file);
    }

    fn assign(&mut self, index: u16, bytes: u64, tenant: TenantId) {
        let domain = self.domains.entry(tenant).or_default();
        domain.files.push(index);
        domain.file_bytes += bytes;
        domain.least_free_bytes = None;
        self.assigned_bytes += bytes;
        self.emptied.insert(index);
    }

    /// Whether the system has just refused a file.
    pub(super) fn is_refused(&self, now: Instant) -> bool {
        self.grow_failed.is_some_and(|at| now.duration_since(at) < GROW_RETRY)
    }

    /// An index without a file, if possible from `first` on.
    pub(super) fn free_index(&self, first: u16) -> Option<u16> {
        let is_free = |index: &u16| matches!(self.files.get(usize::from(*index)), None | Some(FileEntry::Absent));
        (first..MAX_FILES as u16).chain(0..first).find(is_free)
    }

    /// Index and size of the next spare file. `None` if the arena has no room for one.
    pub(super) fn next_file(&self, config: &ArenaConfig, now: Instant) -> Option<(u16, u64)> {
        if self.closed || self.is_refused(now) {
            return None;
        }
        let claimed = self.claims.waiting_bytes(now);
        let left = config.capacity_bytes.saturating_sub(self.file_bytes + claimed);
        let whole = config.file_bytes();
        let bytes = whole.min(left / config.file_unit_bytes * config.file_unit_bytes);
        // The rest of the capacity becomes a shorter file, unless it is too small, or the next order would remove it again.
        let is_shared = self.domains.len() > 1 || claimed > 0 || !self.claims.orders.is_empty();
        let least = if is_shared { whole } else { whole / 4 };
        if bytes < least || bytes < 4 * UNIT_BYTES as u64 {
            return None;
        }
        Some((self.free_index(0)?, bytes))
    }

    /// Whether another spare file is needed. Files that tenants have claimed early count towards `ready_bytes`.
    pub(super) fn wants_spare(&self, config: &ArenaConfig) -> bool {
        let spares = self.spares.len() + self.coming_spares;
        let claimed = self.all_files().filter(|file| file.tenant.is_some() && file.is_unused()).map(ArenaFile::bytes);
        spares < self.wanted_spares || spares as u64 * config.file_bytes() + claimed.sum::<u64>() < config.ready_bytes
    }

    /// The time until which the next spare file can wait. During a burst of puts, only the files that it needs next are worth the
    /// processors.
    pub(super) fn next_spare_waits(&self, now: Instant) -> Option<Instant> {
        let has_enough = self.spares.len() + self.coming_spares >= self.wanted_spares;
        self.spare_claimed.map(|claimed| claimed + END_OF_BURST).filter(|until| has_enough && now < *until)
    }

    /// Whether gets are running, or a burst of puts that has enough finished spare files. Orders are never held up.
    pub(super) fn is_growth_paused(&self, now: Instant) -> bool {
        let has_enough = self.spares.len() >= self.wanted_spares && self.next_spare_waits(now).is_some();
        !self.closed
            && self.claims.orders.is_empty()
            && (has_enough || self.growth_paused_until.is_some_and(|until| now < until))
    }

    /// Whether files are being created or removed.
    pub(super) fn is_growing(&self, config: &ArenaConfig, now: Instant) -> bool {
        self.retired_bytes > 0 || !self.claims.orders.is_empty() || self.is_spare_coming(config, now)
    }

    fn is_spare_coming(&self, config: &ArenaConfig, now: Instant) -> bool {
        self.coming_spares > 0 || (self.wants_spare(config) && self.next_file(config, now).is_some())
    }

    /// Free bytes, allocated or not.
    pub(super) fn free_bytes(&self, config: &ArenaConfig) -> u64 {
        config.capacity_bytes.saturating_sub(self.metadata_bytes + self.used_bytes + self.quarantined_bytes)
    }

    /// Whether a reservation has found no room in this window or the one before it.
    pub(super) fn is_pressed(&self) -> bool {
        self.pressed.is_some_and(|window| window + 1 >= self.window)
    }

    /// Begins a new window if the old one has ended.
    pub(super) fn roll_window(&mut self, now: Instant) {
        if now.duration_since(self.window_began) < WINDOW {
            return;
        }
        self.window += 1;
        self.window_began = now;
        for class in self.domains.values_mut().flat_map(|d| d.classes.values_mut()) {
            class.low_before = Some(class.low);
            class.low = class.free;
        }
    }

    /// A slot for `len` bytes, or the reason why there is none.
    pub(super) fn allocate(
        &mut self,
        config: &ArenaConfig,
        tenant: TenantId,
        len: u32,
        purpose: Purpose,
        now: Instant,
    ) -> Result<Granted, NoRoom> {
        let units = slot_units(u64::from(len));
        let want = u64::from(units) * UNIT_BYTES as u64;
        if self.closed {
            return Err(NoRoom::never(NoRoomReason::Closed));
        }
        if len == 0 || u64::from(len) > config.max_slot_bytes {
            return Err(NoRoom::never(NoRoomReason::TooLarge));
        }
        self.roll_window(now);
        let kept = config.reserves.kept_from(purpose, &self.in_flight);
        let short = (want + kept).saturating_sub(self.free_bytes(config));
        if short > 0 {
            self.pressed = Some(self.window);
            return Err(NoRoom { reason: NoRoomReason::Full, short_bytes: short, hint: Some(ReclaimHint::AnyBytes) });
        }
        let Some((file, start)) = self.pick(config, tenant, units, now) else {
            return Err(self.no_slot(config, tenant, units, now));
        };
        Ok(self.grant(file, start, tenant, len, purpose))
    }

    /// A slot for `len` bytes in the files that the tenant has already.
    pub(super) fn allocate_in_place(&mut self, tenant: TenantId, len: u32, now: Instant) -> Option<Granted> {
        let units = slot_units(u64::from(len));
        let found = self.pick_in_place(tenant, units, now).or_else(|| self.pick_last(tenant, units, now));
        let (file, start) = found.filter(|_| !self.closed)?;
        Some(self.grant(file, start, tenant, len, Purpose::Put))
    }

    /// Finds an extent with a free slot of this size. Creates one if necessary.
    fn pick(&mut self, config: &ArenaConfig, tenant: TenantId, units: u32, now: Instant) -> Option<(u16, u32)> {
        self.pick_in_place(tenant, units, now)
            .or_else(
                || if self.claim_spare(config, tenant, units, now) { self.carve(tenant, units, now) } else { None },
            )
            .or_else(|| self.pick_last(tenant, units, now))
    }

    fn pick_in_place(&mut self, tenant: TenantId, units: u32, now: Instant) -> Option<(u16, u32)> {
        self.open_extent(tenant, units)
            .or_else(|| self.carve(tenant, units, now))
            .or_else(|| if self.dissolve_empty(tenant) { self.carve(tenant, units, now) } else { None })
    }

    fn pick_last(&mut self, tenant: TenantId, units: u32, now: Instant) -> Option<(u16, u32)> {
        self.resume(tenant, units, now).or_else(|| {
            let largest = units + units * LARGER_SLOT_PERCENT / 100;
            let classes = &self.domains.get(&tenant)?.classes;
            classes.range((Excluded(units), Included(largest))).find_map(|(_, c)| c.open.last().copied())
        })
    }

    fn open_extent(&self, tenant: TenantId, units: u32) -> Option<(u16, u32)> {
        self.domains.get(&tenant)?.classes.get(&units)?.open.last().copied()
    }

    fn grant(&mut self, file: u16, start: u32, tenant: TenantId, len: u32, purpose: Purpose) -> Granted {
        let (window, generation) = (self.window, self.next_generation);
        self.next_generation = if generation == MAX_GENERATION { 1 } else { generation + 1 };
        let extent = self
            .file_mut(file)
            .and_then(|f| f.extents.get_mut(&start))
            .expect("an extent on an open list exists: it leaves the list before it is dissolved");
        let slot = extent.free.pop().expect("an extent on an open list has a free slot: it leaves with its last one");
        extent.cells[slot as usize] = SlotState::Reserved;
        extent.live += 1;
        extent.touched = window;
        let (unit, slot_bytes, full) =
            (extent.shape.slot_unit(slot), extent.shape.slot_bytes(), extent.free.is_empty());
        let units = extent.shape.slot_units;
        let domain = self.domains.entry(tenant).or_default();
        domain.used_bytes += slot_bytes;
        let class = domain.classes.entry(units).or_default();
        class.free -= 1;
        class.low = class.low.min(class.free);
        if full {
            // The extent is at the end of the list, unless `pick` found it by searching another size class.
            class.open.retain(|e| *e != (file, start));
        }
        self.used_bytes += slot_bytes;
        self.payload_bytes += u64::from(len);
        self.in_flight[purpose.index()] += slot_bytes;
        if let Some(file) = self.file_mut(file) {
            file.reserved += 1;
        }
        Granted { at: SlotAt { file, unit, generation }, slot_bytes }
    }

    /// Notes that a reserved slot was published or dropped.
    pub(super) fn end_reservation(&mut self, index: u16, purpose: Purpose, slot_bytes: u64) {
        self.in_flight[purpose.index()] -= slot_bytes;
        if let Some(file) = self.file_mut(index) {
            file.reserved -= 1;
        }
    }

    fn carve(&mut self, tenant: TenantId, units: u32, now: Instant) -> Option<(u16, u32)> {
        let files = self.domains.get(&tenant)?.files.clone();
        let window = self.window;
        for index in files {
            let Some(file) = self.file_mut(index) else { continue };
            if file.is_kept_from(units, now) {
                continue;
            }
            if let Some(start) = file.carve(units, window) {
                file.promised = None;
                file.awaited_until = None;
                let extent = &file.extents[&start];
                let (slots, table) = (u64::from(extent.shape.slots), extent.table_bytes());
                self.metadata_bytes += table;
                self.count_extent(tenant, units, slots, (index, start));
                return Some((index, start));
            }
        }
        None
    }

    /// Adds a new extent with free slots to its size class.
    pub(super) fn count_extent(&mut self, tenant: TenantId, units: u32, free: u64, at: (u16, u32)) {
        let class = self.domains.entry(tenant).or_default().classes.entry(units).or_default();
        class.extents += 1;
        class.free += free;
        if free > 0 {
            class.open.push(at);
        }
    }

    /// Turns an extent without used slots into a hole. `false`: it is in use.
    pub(super) fn dissolve(&mut self, index: u16, start: u32) -> bool {
        let Some(file) = self.file_mut(index) else { return false };
        let (Some(tenant), Some(table)) = (file.tenant, file.extents.get(&start).map(|e| e.table_bytes())) else {
            return false;
        };
        let Some(shape) = file.dissolve(start) else { return false };
        self.metadata_bytes -= table;
        if let Some(domain) = self.domains.get_mut(&tenant)
            && let Some(class) = domain.classes.get_mut(&shape.slot_units)
        {
            class.extents -= 1;
            class.free -= u64::from(shape.slots);
            class.low = class.low.min(class.free);
            class.open.retain(|e| *e != (index, start));
            if class.extents == 0 {
                domain.classes.remove(&shape.slot_units);
            }
        }
        true
    }

    /// Turns all empty extents of a tenant into holes. Returns whether there was one.
    fn dissolve_empty(&mut self, tenant: TenantId) -> bool {
        let Some(domain) = self.domains.get(&tenant) else { return false };
        let empty: Vec<(u16, u32)> = domain
            .files
            .iter()
            .filter_map(|index| Some((*index, self.file(*index)?)))
            .flat_map(|(index, file)| {
                file.extents.iter().filter(|(_, e)| e.is_empty()).map(move |(start, _)| (index, *start))
            })
            .collect();
        empty.into_iter().fold(false, |any, (index, start)| self.dissolve(index, start) || any)
    }

    /// Assigns a spare file to the tenant, if one is large enough for such a slot and not reserved for another tenant.
    fn claim_spare(&mut self, config: &ArenaConfig, tenant: TenantId, units: u32, now: Instant) -> bool {
        if self.claims.has_order(tenant) || !file_orders::takes_spares(self, config, tenant, units, now) {
            return false;
        }
        let available = file_orders::available_bytes(self, config, tenant, now);
        let fits = |file: &ArenaFile| file.bytes() <= available && file.could_hold(units);
        if self.assign_spare(tenant, fits).is_none() {
            return false;
        }
        self.spare_claimed = Some(now);
        self.claims.take_kept(tenant);
        true
    }

    /// Assigns the first spare file that `fits` to the tenant, and returns its size.
    pub(super) fn assign_spare(&mut self, tenant: TenantId, fits: impl Fn(&ArenaFile) -> bool) -> Option<u64> {
        let at = self.spares.iter().position(|index| self.file(*index).is_some_and(&fits))?;
        let index = self.spares.swap_remove(at);
        let file = self.file_mut(index)?;
        file.claim(tenant);
        let bytes = file.bytes();
        self.assign(index, bytes, tenant);
        Some(bytes)
    }

    /// Uses an extent again that was being emptied for a tenant or size that has not used it.
    fn resume(&mut self, tenant: TenantId, units: u32, now: Instant) -> Option<(u16, u32)> {
        let files = self.domains.get(&tenant)?.files.clone();
        let mut open = Vec::new();
        for index in files {
            let Some(file) = self.file_mut(index) else { continue };
            for (start, extent) in &mut file.extents {
                if extent.draining.is_some_and(|until| until <= now) {
                    extent.draining = None;
                    file.leaving_for = None;
                    if !extent.free.is_empty() {
                        open.push((extent.shape.slot_units, (index, *start)));
                    }
                }
            }
        }
        let domain = self.domains.get_mut(&tenant)?;
        for (units, at) in open {
            domain.classes.entry(units).or_default().open.push(at);
        }
        self.open_extent(tenant, units)
    }

    fn no_slot(&mut self, config: &ArenaConfig, tenant: TenantId, units: u32, now: Instant) -> NoRoom {
        let want = u64::from(units) * UNIT_BYTES as u64;
        let growing = NoRoom { reason: NoRoomReason::Growing, short_bytes: want, hint: None };
        if self.is_spare_coming(config, now) && file_orders::takes_spares(self, config, tenant, units, now) {
            if self.coming_spares >= self.wanted_spares {
                self.wanted_spares = (self.wanted_spares + 1).min(super::provision::threads());
            }
            return growing;
        }
        if self.claims.has_order(tenant) || file_orders::order(self, config, tenant, units, now) {
            return growing;
        }
        self.pressed = Some(self.window);
        let short_bytes = NextFile::of(self, config, tenant, units).wanted;
        let hint = self.hint_for(config, tenant, units, short_bytes);
        NoRoom { reason: NoRoomReason::NoSlot, short_bytes, hint: Some(hint) }
    }

    /// Whether a tenant without a slot should get a file of `wanted` bytes, or go on evicting in the order of the policy. It deserves the
    /// file once such evictions have freed as much memory that nobody uses.
    fn hint_for(&mut self, config: &ArenaConfig, tenant: TenantId, units: u32, wanted: u64) -> ReclaimHint {
        let free_bytes = self.free_bytes(config);
        let domain = self.domains.get_mut(&tenant).filter(|domain| domain.classes.contains_key(&units));
        let Some(domain) = domain else { return ReclaimHint::OtherSizes };
        let least = domain.least_free_bytes.map_or(free_bytes, |least| least.min(free_bytes));
        domain.least_free_bytes = Some(least);
        let mut enough = wanted;
        if wanted < config.file_bytes() {
            // Only the free slots of the tenant that loses the file lessen the loss, so a small put must not spread many more over others.
            let most_unused = self.domains.values().map(|domain| domain.file_bytes - domain.used_bytes).max();
            enough = enough.min(most_unused.unwrap_or(0) / 2);
        }
        if free_bytes - least >= enough { ReclaimHint::UnusedSlots } else { ReclaimHint::SameSize }
    }

    /// Retires an empty file that belongs to another tenant, or is too small for this slot. `false`: there is none.
    pub(super) fn retire_empty_file(&mut self, tenant: TenantId, units: u32, now: Instant) -> bool {
        let mut from = 0;
        while let Some(&index) = self.emptied.range(from..).next() {
            from = index + 1;
            let Some(file) = self.file(index).filter(|file| file.is_empty()) else {
                self.emptied.remove(&index);
                continue;
            };
            if !file.is_awaited(now) && (file.tenant != Some(tenant) || !file.could_hold(units)) {
                self.retire_file(index, now);
                return true;
            }
        }
        false
    }

    /// Passes an empty file to the provisioner, which removes it. If it was emptied for a tenant, the memory is kept for that one.
    pub(super) fn retire_file(&mut self, index: u16, now: Instant) {
        // A closed arena has no thread that would remove it.
        let Some(file) = self.file(index).filter(|f| f.is_empty() && !self.closed) else { return };
        for start in Vec::from_iter(file.extents.keys().copied()) {
            self.dissolve(index, start);
        }
        let entry = std::mem::replace(&mut self.files[usize::from(index)], FileEntry::Building);
        let FileEntry::Here(file) = entry else { return };
        if let Some(tenant) = file.tenant
            && let Some(domain) = self.domains.get_mut(&tenant)
        {
            domain.files.retain(|f| *f != index);
            domain.file_bytes -= file.bytes();
            self.assigned_bytes -= file.bytes();
            if domain.files.is_empty() {
                self.domains.remove(&tenant);
            }
        }
        if let Some((tenant, wanted)) = file.leaving_for {
            self.claims.keep(tenant, file.bytes(), wanted, now);
        }
        self.spares.retain(|spare| *spare != index);
        self.emptied.remove(&index);
        self.metadata_bytes -= UNIT_BYTES as u64;
        self.retired_bytes += file.bytes();
        self.retired.push_back(file);
    }

    /// Frees the memory of a slot after its last reference has ended. Returns whether the provisioner has something to do
    /// now.
    pub(super) fn release(&mut self, at: SlotAt, tenant: TenantId, purpose: Purpose, len: u32, now: Instant) -> bool {
        let Some(file) = self.file_mut(at.file) else { return false };
        let is_leaving = file.leaving_for.is_some();
        let Some((extent, slot)) = file.slot_mut(at.unit) else { return false };
        let was = std::mem::replace(&mut extent.cells[slot as usize], SlotState::Free);
        let (start, units, slot_bytes) = (extent.shape.start, extent.shape.slot_units, extent.shape.slot_bytes());
        extent.live -= 1;
        let condemned = matches!(was, SlotState::Leaving { condemned: true });
        let mut opens = false;
        if condemned {
            extent.cells[slot as usize] = SlotState::Quarantined;
            extent.quarantined += 1;
        } else {
            extent.free.push(slot);
            opens = extent.free.len() == 1 && extent.draining.is_none();
        }
        let drained = extent.draining.is_some() && extent.is_empty();
        if matches!(was, SlotState::Reserved) {
            self.end_reservation(at.file, purpose, slot_bytes);
        }
        self.used_bytes -= slot_bytes;
        self.payload_bytes -= u64::from(len);
        if let Some(domain) = self.domains.get_mut(&tenant) {
            domain.used_bytes -= slot_bytes;
            if let Some(class) = domain.classes.get_mut(&units) {
                class.free += u64::from(!condemned);
                if opens {
                    class.open.push((at.file, start));
                }
            }
        }
        if condemned {
            self.quarantined_bytes += slot_bytes;
        }
        if drained {
            self.dissolve(at.file, start);
        }
        let empty = self.file(at.file).is_some_and(ArenaFile::is_empty);
        if empty && is_leaving {
            self.retire_file(at.file, now);
        } else if empty {
            self.emptied.insert(at.file);
        }
        empty && is_leaving
    }

    /// Stops reserving slots of an extent until `until`.
    pub(super) fn drain(&mut self, index: u16, start: u32, until: Instant) {
        let Some(file) = self.file_mut(index) else { return };
        let (Some(tenant), Some(extent)) = (file.tenant, file.extents.get_mut(&start)) else { return };
        extent.draining = Some(until);
        let units = extent.shape.slot_units;
        if let Some(class) = self.domains.get_mut(&tenant).and_then(|d| d.classes.get_mut(&units)) {
            class.open.retain(|e| *e != (index, start));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_idle_when_nobody_used_them_for_a_whole_window() {
        let began = Instant::now();
        let mut state = AllocatorState::new(began);
        let tenant = TenantId(1);
        state.count_extent(tenant, 4, 10, (0, 1));
        let idle = |state: &AllocatorState| state.domains[&tenant].classes[&4].idle();
        let use_some = |state: &mut AllocatorState, free: u64| {
            let class = state.domains.get_mut(&tenant).expect("made above").classes.get_mut(&4).expect("made above");
            class.free = free;
            class.low = class.low.min(free);
        };
        let windows = |n: u32| began + WINDOW * n;
        state.roll_window(windows(1) - Duration::from_millis(1));
        assert_eq!(idle(&state), 0);
        state.roll_window(windows(1));
        assert_eq!(idle(&state), 0, "they have not been there for a whole window");
        state.roll_window(windows(2));
        assert_eq!(idle(&state), 10);
        use_some(&mut state, 3);
        use_some(&mut state, 9);
        assert_eq!(idle(&state), 3);
        state.roll_window(windows(3));
        assert_eq!(idle(&state), 3, "seven were used within the last two windows");
        state.roll_window(windows(4));
        assert_eq!(idle(&state), 9);
    }
}
