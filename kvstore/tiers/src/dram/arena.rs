//! [`Arena`]: the public interface. It takes the lock, calls the allocator and returns slots. The bytes of parts are never
//! copied under the lock.

use std::collections::VecDeque;
use std::fmt;
use std::io::ErrorKind as IoErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvkeep_core::checksum::SUM_CHUNK_BYTES;
use kvkeep_core::ids::{PartId, TenantId};
use kvkeep_core::{ChunkSums, Error, ErrorKind, PartMeta, Result, SlotRef};
use kvkeep_memory::mapping::{HUGETLBFS_MAGIC, TMPFS_MAGIC};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use super::file::SlotState;
use super::folder::{FolderLock, io_error, remove_folder};
use super::layout::{entry_names, slot_units};
use super::memory::WritableUnits;
use super::provision;
use super::rdma_exposure::{self, FileWatcher};
use super::recovery::{self, AdoptionReport};
use super::shared::{ArenaShared, site_of};
use super::slot::{MappedSite, Pinned, Reserved, SlotEnd};
use super::slot_ref::{Purpose, SlotAt};
use super::state::{AllocatorState, FileEntry, Granted};
use super::usage::{self, ArenaSpace, ArenaUsage};
use super::{ArenaConfig, NoRoom, NoRoomReason, pages};
use crate::io::disk::Registrar;

/// How long closing waits for a file that is being created. Creating 1 GiB takes only a fraction of this.
const CLOSE_WAIT: Duration = Duration::from_secs(20);

/// Stops the provisioners when the last [`Arena`] is dropped.
struct ArenaInner {
    shared: Arc<ArenaShared>,
    provisioners: Vec<JoinHandle<()>>,
    adoption: AdoptionReport,
}

impl Drop for ArenaInner {
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.wake.notify_all();
        for provisioner in self.provisioners.drain(..) {
            // The thread has logged its errors. The folder stays locked until it has ended.
            let _ = provisioner.join();
        }
    }
}

/// Host memory for parts. Clones are cheap and share the arena. The files remain when the last clone is dropped (see
/// [`Arena::close`]).
#[derive(Clone)]
pub struct Arena(Arc<ArenaInner>);

impl Arena {
    /// Opens the folder and takes over the slots of the previous run. `adopt` is called for every published slot with an
    /// intact entry, after its payload was verified. If it returns `false`, the slot is freed. Files that cannot be used
    /// (wrong size, beyond the capacity) are removed before memory is allocated. When this returns,
    /// at least one file is ready.
    ///
    /// # Errors
    /// `Config` if the settings contradict each other, or a newer release has written a file; `Conflict` if this or another process has the folder open; `Denied`
    /// if the folder belongs to another user; `Io` for errors of the file system.
    pub fn open(mut config: ArenaConfig, adopt: &mut dyn FnMut(&PartMeta, SlotRef) -> bool) -> Result<Self> {
        config.validate()?;
        let lock = Arc::new(FolderLock::take(&config.dir, config.expendable)?);
        let file_system = rustix::fs::statfs(&config.dir)
            .map_err(|e| io_error("cannot read the type of the arena's file system", &config.dir, &e.into()))?;
        if file_system.f_type == HUGETLBFS_MAGIC {
            (config.file_unit_bytes, config.huge_pages) = (file_system.f_bsize as u64, true);
            config.validate().map_err(|e| e.with("page_bytes", config.file_unit_bytes))?;
        } else if file_system.f_type != TMPFS_MAGIC {
            tracing::warn!(dir = %config.dir.display(), "the arena's folder is not on tmpfs: the kernel will write its pages to a disk");
        }
        let shared = Arc::new(ArenaShared {
            config,
            state: Mutex::new(AllocatorState::new(Instant::now())),
            wake: Condvar::new(),
            settled: Condvar::new(),
            registrar: Mutex::new(None),
            watcher: RwLock::new(None),
            lock,
        });
        let adoption = recovery::adopt(&shared, adopt)?;
        if adoption.files_adopted == 0 {
            provision::first_file(&shared)?;
        }
        let mut inner = ArenaInner { shared, provisioners: Vec::new(), adoption };
        // One more thread keeps orders from waiting behind spare files.
        for _ in 0..=provision::threads() {
            inner.provisioners.push(provision::spawn(Arc::clone(&inner.shared))?);
        }
        Ok(Self(Arc::new(inner)))
    }

    pub(super) fn shared(&self) -> &Arc<ArenaShared> {
        &self.0.shared
    }

    /// The configuration of the arena.
    pub fn config(&self) -> &ArenaConfig {
        &self.shared().config
    }

    /// The slots that were found at the start.
    pub fn adoption(&self) -> &AdoptionReport {
        &self.0.adoption
    }

    /// A slot for `len` bytes of a tenant. Never waits and never evicts, but may create a small file.
    ///
    /// # Errors
    /// [`NoRoom`] says why there is no slot and what would help. This is an ordinary result.
    pub fn reserve(&self, tenant: TenantId, len: u32, purpose: Purpose) -> Result<Reserved, NoRoom> {
        let shared = self.shared();
        let now = Instant::now();
        let mut state = shared.state.lock();
        let spares = state.spares.len();
        state.growth_paused_until = None;
        let mut granted = state.allocate(&shared.config, tenant, len, purpose, now);
        let is_growing = granted.as_ref().is_err_and(|no_room| no_room.reason == NoRoomReason::Growing);
        if is_growing && provision::make_quickly(&mut state, shared, tenant) {
            granted = state.allocate(&shared.config, tenant, len, purpose, Instant::now());
        }
        let grow = is_growing || state.spares.len() != spares || !state.retired.is_empty();
        let reserved = granted.map(|granted| hand_out(shared, state, &granted, tenant, len, purpose));
        if grow {
            shared.wake.notify_one();
        }
        reserved
    }

    /// Lets the kernel clear no further huge pages until this time or the next [`Self::reserve`], which leaves the processors to gets.
    pub fn pause_growth(&self, until: Instant) {
        self.shared().state.lock().growth_paused_until = Some(until);
    }

    /// Pins a published slot. `None`: it was freed or quarantined, even if the memory has another part now.
    pub fn pin(&self, slot: SlotRef) -> Option<Pinned> {
        let at = SlotAt::unpack(slot);
        let mut state = self.shared().state.lock();
        let window = state.window;
        let (extent, _, memory) = state.published(at)?;
        extent.touched = window;
        drop(state);
        Some(Pinned::new(memory))
    }

    /// The same as [`Self::pin`], and also returns the location of the slot for a process that has mapped its file. The slot
    /// must have this part under this key. Mapping many parts takes the lock only once. `None` for a slot that was freed,
    /// is hidden or has another part.
    pub fn pin_mapped<'a>(
        &self,
        wanted: impl Iterator<Item = (SlotRef, &'a PartId, &'a [u8])>,
    ) -> Vec<Option<(Pinned, MappedSite)>> {
        let mut state = self.shared().state.lock();
        let window = state.window;
        let mut pin = |(slot, id, key): (SlotRef, &PartId, &[u8])| {
            let (extent, number, memory) = state.published(SlotAt::unpack(slot))?;
            if memory.hidden_sums().is_some() || !entry_names(extent.entry(number), id, key) {
                return None;
            }
            extent.touched = window;
            let site = site_of(extent, number, memory.end());
            // The pin must count before the lock is released, or the part could still be moved.
            Some((Pinned::new(memory), site))
        };
        wanted.map(&mut pin).collect()
    }

    /// Whether a published slot is being read.
    pub fn is_pinned(&self, slot: SlotRef) -> bool {
        let mut state = self.shared().state.lock();
        state.published(SlotAt::unpack(slot)).is_some_and(|(.., memory)| memory.end().pins.load(Ordering::Relaxed) > 0)
    }

    /// Frees a slot. It cannot be pinned any more, and its memory is reused when the last pin and the last I/O buffer are
    /// dropped. `false`: it was already freed.
    pub fn free(&self, slot: SlotRef) -> bool {
        take_out(self.shared().state.lock(), slot, false)
    }

    /// The same as [`Self::free`] for a slot whose memory returned wrong bytes. The memory is not used again until the
    /// server restarts. `false`: the slot was already freed.
    pub fn quarantine(&self, slot: SlotRef) -> bool {
        take_out(self.shared().state.lock(), slot, true)
    }

    /// Whether the checksums of a slot are right. `None`: the slot was freed. `between` is called before each chunk of 64
    /// KiB, so that a background task can yield. The slot is not pinned meanwhile: on a busy host, such a task may pause for seconds, and
    /// would keep the whole file from changing its tenant.
    pub fn verify(&self, slot: SlotRef, between: impl Fn()) -> Option<bool> {
        let (meta, len) = self.pin(slot).map(|pinned| (pinned.meta(), pinned.len()))?;
        let Some(meta) = meta.ok().filter(|meta| meta.sums.as_slice().len() == ChunkSums::count_for(len)) else {
            return Some(false);
        };
        for (n, start) in (0..len).step_by(SUM_CHUNK_BYTES).enumerate() {
            between();
            let chunk = start..len.min(start + SUM_CHUNK_BYTES);
            if meta.sums.first_mismatch(n, &self.pin(slot)?[chunk]).is_some() {
                return Some(false);
            }
        }
        Some(true)
    }

    /// The published slots, one extent at a time, for a scrub. Slots that are published or freed meanwhile may be missing or
    /// included.
    pub fn slots(&self) -> Slots {
        Slots { arena: self.clone(), next: Some((0, 0)), batch: VecDeque::new() }
    }

    /// The nonces of the files of this tenant.
    pub fn files_of(&self, tenant: TenantId) -> Vec<u64> {
        self.shared().state.lock().files_of(tenant).map(|f| f.nonce).collect()
    }

    /// The size of these files.
    pub fn file_bytes_of(&self, tenant: TenantId) -> u64 {
        self.shared().state.lock().domains.get(&tenant).map_or(0, |domain| domain.file_bytes)
    }

    /// An open file of this tenant, and its length in bytes. It is sent to a process that may map the arena. A
    /// file belongs to the same tenant as long as it exists.
    ///
    /// # Errors
    /// `InvalidArgument` if the tenant has no such file (any more); `Io` if it cannot be opened.
    pub fn open_file(&self, tenant: TenantId, nonce: u64, is_writable: bool) -> Result<(std::fs::File, u64)> {
        let find = || {
            let state = self.shared().state.lock();
            let found = state.files_of(tenant).find(|f| f.nonce == nonce).map(|f| (f.path.clone(), f.bytes()));
            found.ok_or_else(|| Error::new(ErrorKind::InvalidArgument, "the arena has no such file of this tenant"))
        };
        let (path, bytes) = find()?;
        let opened = std::fs::File::options().read(true).write(is_writable).open(&path);
        // If the file was removed meanwhile, its name may already belong to a file of another tenant.
        find()?;
        Ok((opened.map_err(|e| io_error("cannot open an arena file for a client", &path, &e))?, bytes))
    }

    /// The free memory. Unlike [`Self::usage`], this takes no longer with many files and tenants.
    pub fn space(&self) -> ArenaSpace {
        let state = self.shared().state.lock();
        ArenaSpace {
            capacity_bytes: self.config().capacity_bytes,
            free_bytes: state.free_bytes(self.config()),
            reserved_bytes: state.in_flight.iter().sum(),
        }
    }

    /// Current usage.
    pub fn usage(&self) -> ArenaUsage {
        usage::usage(self.shared(), Instant::now())
    }

    /// Passes all files to an engine, and later also each file that is created or removed, on the thread of the provisioner.
    /// Buffers carry the index of their file after the engine has registered it.
    pub fn set_registrar(&self, registrar: Arc<dyn Registrar>) {
        provision::set_registrar(self.shared(), registrar);
    }

    /// Tells a watcher about all present and future files, whatever their size and pages.
    pub fn watch_files(&self, watcher: Arc<dyn FileWatcher>) {
        rdma_exposure::watch_files(self.shared(), watcher);
    }

    /// Waits until the provisioner has created all files that it can create now. `false`: this took longer than `timeout`.
    /// For tests, and for a start that must have its spare files ready.
    pub fn wait_settled(&self, timeout: Duration) -> bool {
        provision::wait_settled(self.shared(), timeout)
    }

    /// Page size of the arena in bytes, according to `/proc/self/smaps`: the smallest of its large files.
    ///
    /// # Errors
    /// `Io` if smaps cannot be read.
    pub fn page_bytes(&self) -> Result<u64> {
        let state = self.shared().state.lock();
        let largest = state.all_files().map(|f| f.bytes()).max().unwrap_or(0);
        let starts = state.all_files().filter(|f| f.bytes() > largest / 2).map(|f| f.mapping.as_ptr() as u64).collect();
        drop(state);
        pages::page_bytes(&starts)
    }

    /// Refuses all further reservations. With `remove_files`, the next run finds nothing. Pinned slots stay readable. Waits
    /// for a file that is being created or removed.
    pub fn close(&self, remove_files: bool) {
        let mut state = self.shared().state.lock();
        state.closed = true;
        self.shared().wake.notify_all();
        while state.files.iter().any(|place| matches!(place, FileEntry::Building)) {
            if self.shared().settled.wait_for(&mut state, CLOSE_WAIT).timed_out() {
                break;
            }
        }
        let paths: Vec<_> = if remove_files { state.all_files().map(|f| f.path.clone()).collect() } else { Vec::new() };
        drop(state);
        for path in paths {
            if let Err(error) = std::fs::remove_file(&path)
                && error.kind() != IoErrorKind::NotFound
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove an arena file");
            }
        }
        if remove_files {
            remove_folder(&self.config().dir);
        }
    }
}

/// Releases the lock, and returns the slot that the allocator has granted.
pub(super) fn hand_out(
    shared: &Arc<ArenaShared>,
    state: MutexGuard<'_, AllocatorState>,
    granted: &Granted,
    tenant: TenantId,
    len: u32,
    purpose: Purpose,
) -> Reserved {
    let file = state.file(granted.at.file).expect("the allocator granted a slot of a file that it has");
    let mapping = Arc::clone(&file.mapping);
    let pinned_bytes = Arc::clone(&file.pinned_bytes);
    let nonce = file.nonce;
    drop(state);
    let taken = mapping
        .take(granted.at.unit, slot_units(u64::from(len)))
        .expect("a slot is on the free list only after all references to its memory have ended");
    let end = SlotEnd {
        shared: Arc::downgrade(shared),
        pinned_bytes,
        at: granted.at,
        tenant,
        purpose,
        len,
        slot_bytes: granted.slot_bytes,
        nonce,
        pins: AtomicU32::new(0),
    };
    Reserved::new(WritableUnits::new(taken, end))
}

/// Frees or condemns a published slot, and releases the lock.
pub(super) fn take_out(mut state: MutexGuard<'_, AllocatorState>, slot: SlotRef, condemned: bool) -> bool {
    let Some((extent, number, memory)) = state.published(SlotAt::unpack(slot)) else { return false };
    extent.cells[number as usize] = SlotState::Leaving { condemned };
    extent.clear_entry(number);
    if let Some(domain) = state.domains.get_mut(&memory.end().tenant) {
        domain.parts -= 1;
    }
    drop(state);
    // Drop outside of the lock: dropping the last reference takes the lock.
    drop(memory);
    true
}

impl fmt::Debug for Arena {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Arena").field("config", self.config()).finish_non_exhaustive()
    }
}

/// Iterates over the published slots. See [`Arena::slots`].
pub struct Slots {
    arena: Arena,
    /// File and first unit of the next search.
    next: Option<(u16, u32)>,
    batch: VecDeque<SlotRef>,
}

impl Iterator for Slots {
    type Item = SlotRef;

    fn next(&mut self) -> Option<SlotRef> {
        while self.batch.is_empty() {
            let (index, unit) = self.next?;
            let state = self.arena.shared().state.lock();
            let extent = state.file(index).and_then(|f| f.extents.range(unit..).next());
            self.next = match extent {
                Some((start, extent)) => {
                    self.batch.extend(extent.cells.iter().filter_map(|cell| match cell {
                        SlotState::Published(memory) => Some(memory.end().at.pack()),
                        _ => None,
                    }));
                    Some((index, start + 1))
                }
                None if usize::from(index) + 1 < state.files.len() => Some((index + 1, 0)),
                None => None,
            };
        }
        self.batch.pop_front()
    }
}
