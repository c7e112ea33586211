//! The threads that create spare and ordered files, and remove empty ones.

use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use parking_lot::MutexGuard;

use super::file::ArenaFile;
use super::file_orders::FileOrder;
use super::folder::{io_error, path_of};
use super::memory::ArenaMapping;
use super::shared::ArenaShared;
use super::state::{AllocatorState, FileEntry, GROW_RETRY, SPARE_FILES};
use crate::io::disk::{MAX_REGISTERED_BUFFERS, Registrar};

/// Most threads that create spare files.
const MAX_THREADS: usize = 16;
/// How often a paused thread checks whether it may continue.
const PAUSE_TICK: Duration = Duration::from_millis(2);
/// A reservation creates an ordered file of up to this size itself, which is faster than waiting for a thread.
const MAX_QUICK_FILE_BYTES: u64 = 5 << 20;
/// Time in which a tenant must begin to use the file that it has ordered.
const COLLECT_WITHIN: Duration = Duration::from_secs(1);

/// The number of spare files that are created at a time. The kernel clears memory on one processor more slowly than clients fill it on several.
pub(super) fn threads() -> usize {
    static THREADS: LazyLock<usize> = LazyLock::new(|| {
        (std::thread::available_parallelism().map_or(1, usize::from) / 4).clamp(SPARE_FILES, MAX_THREADS)
    });
    *THREADS
}

pub(super) fn set_registrar(shared: &ArenaShared, registrar: Arc<dyn Registrar>) {
    let mut slot = shared.registrar.lock();
    let mappings: Vec<_> = shared.state.lock().all_files().map(|f| Arc::clone(&f.mapping)).collect();
    mappings.iter().for_each(|mapping| mapping.register(&*registrar));
    *slot = Some(registrar);
}

/// A random number for each file. It is part of the checksums of its records.
fn nonce() -> u64 {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    // The state is random per process and thread.
    RandomState::new().hash_one((SystemTime::now(), std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed)))
}

/// A file whose index and memory are set aside.
#[derive(Clone, Copy)]
struct NewFile {
    index: u16,
    bytes: u64,
    /// `None`: a spare file.
    ordered_by: Option<TenantId>,
}

enum ProvisionTask {
    /// Create a file.
    Make(NewFile),
    /// Remove an empty file.
    Remove(Box<ArenaFile>),
}

fn next_job(state: &mut AllocatorState, shared: &ArenaShared, now: Instant) -> Option<ProvisionTask> {
    let needed = state.file_bytes - state.retired_bytes + state.claims.waiting_bytes(now);
    if needed > shared.config.capacity_bytes
        && let Some(&spare) = state.spares.last()
    {
        state.retire_file(spare, now);
    }
    if let Some(file) = state.retired.pop_front() {
        return Some(ProvisionTask::Remove(file));
    }
    if let Some(new) = begin_order(state, shared, |_| true) {
        return Some(ProvisionTask::Make(new));
    }
    if !state.wants_spare(&shared.config) || state.next_spare_waits(now).is_some() || state.coming_spares >= threads() {
        return None;
    }
    begin_spare(state, shared, now).map(ProvisionTask::Make)
}

fn begin_spare(state: &mut AllocatorState, shared: &ArenaShared, now: Instant) -> Option<NewFile> {
    let (index, bytes) = state.next_file(&shared.config, now)?;
    state.coming_spares += 1;
    Some(begin(state, NewFile { index, bytes, ordered_by: None }))
}

/// Begins the oldest of the chosen orders whose memory no other file occupies any more.
fn begin_order(
    state: &mut AllocatorState,
    shared: &ArenaShared,
    is_chosen: impl Fn(&FileOrder) -> bool,
) -> Option<NewFile> {
    let left = shared.config.capacity_bytes.saturating_sub(state.file_bytes);
    let at = state.claims.orders.iter().position(|order| !order.is_begun && order.bytes <= left && is_chosen(order))?;
    let FileOrder { tenant, bytes, .. } = state.claims.orders[at];
    // The indices that an engine can register are left to large files.
    let first = if bytes < shared.config.file_bytes() / 8 { MAX_REGISTERED_BUFFERS } else { 0 };
    let Some(index) = state.free_index(first).filter(|_| !state.closed) else {
        state.claims.orders.retain(|order| order.is_begun);
        return None;
    };
    state.claims.orders[at].is_begun = true;
    Some(begin(state, NewFile { index, bytes, ordered_by: Some(tenant) }))
}

fn begin(state: &mut AllocatorState, new: NewFile) -> NewFile {
    state.file_bytes += new.bytes;
    while state.files.len() <= usize::from(new.index) {
        state.files.push(FileEntry::Absent);
    }
    state.files[usize::from(new.index)] = FileEntry::Building;
    new
}

fn end(state: &mut AllocatorState, new: NewFile) {
    match new.ordered_by {
        Some(tenant) => state.claims.orders.retain(|order| order.tenant != tenant),
        None => state.coming_spares -= 1,
    }
}

/// Creates the file that a tenant has ordered on the thread of the caller, without the lock. `false`: it is left to the threads.
pub(super) fn make_quickly(state: &mut MutexGuard<'_, AllocatorState>, shared: &ArenaShared, tenant: TenantId) -> bool {
    let is_quick = |order: &FileOrder| order.tenant == tenant && order.bytes <= MAX_QUICK_FILE_BYTES;
    let Some(new) = begin_order(state, shared, is_quick) else { return false };
    MutexGuard::unlocked(state, || make_or_warn(shared, new));
    shared.settled.notify_all();
    true
}

fn make_or_warn(shared: &ArenaShared, new: NewFile) {
    let has_warned = shared.state.lock().grow_failed.is_some();
    match make(shared, new, shared.config.keep_free_bytes) {
        Ok(()) => shared.state.lock().grow_failed = None,
        Err(_) if has_warned => {}
        Err(error) => tracing::warn!(%error, "the arena stays smaller than configured"),
    }
}

fn make(shared: &ArenaShared, new: NewFile, keep_free_bytes: u64) -> Result<()> {
    let NewFile { index, bytes, ordered_by } = new;
    match build(shared, index, bytes, keep_free_bytes) {
        Ok(mut file) => {
            let watcher = shared.watcher.read();
            if let Some(watcher) = &*watcher {
                watcher.added(file.nonce, file.mapping.region());
            }
            // A small file must not wait for the registration of a large one.
            let registrar = (index < MAX_REGISTERED_BUFFERS).then(|| shared.registrar.lock());
            if let Some(Some(registrar)) = registrar.as_deref() {
                file.mapping.register(&**registrar);
            }
            if let Some(tenant) = ordered_by {
                file.claim(tenant);
                file.awaited_until = Some(Instant::now() + COLLECT_WITHIN);
            }
            let mut state = shared.state.lock();
            end(&mut state, new);
            state.install(file);
            Ok(())
        }
        Err(error) => {
            let path = path_of(&shared.config.dir, index);
            // Remove the incomplete file, because it occupies memory. It may not exist.
            let _ = fs::remove_file(&path);
            let mut state = shared.state.lock();
            state.files[usize::from(index)] = FileEntry::Absent;
            state.file_bytes -= bytes;
            end(&mut state, new);
            state.grow_failed = Some(Instant::now());
            state.grow_failures += 1;
            Err(io_error("cannot get memory for an arena file", &path, &error).with("file_bytes", bytes))
        }
    }
}

/// Fails unless the file system has room for `bytes` beside those that must stay free.
fn check_room(shared: &ArenaShared, bytes: u64, keep_free_bytes: u64) -> io::Result<()> {
    if keep_free_bytes == 0 {
        return Ok(());
    }
    let space = rustix::fs::statvfs(&shared.config.dir)?;
    if space.f_bavail * space.f_frsize < bytes + keep_free_bytes {
        return Err(io::Error::other(format!("the last {} MiB are left to engines", keep_free_bytes >> 20)));
    }
    Ok(())
}

fn build(shared: &ArenaShared, index: u16, bytes: u64, keep_free_bytes: u64) -> io::Result<Box<ArenaFile>> {
    check_room(shared, bytes, keep_free_bytes)?;
    let path = path_of(&shared.config.dir, index);
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    file.set_len(bytes)?;
    let len = usize::try_from(bytes).map_err(io::Error::other)?;
    let mapping =
        ArenaMapping::new(&file, len, index, shared.config.huge_pages, shared.lock.clone(), &|| pause(shared))?;
    // Other threads and servers may have taken the same space meanwhile.
    check_room(shared, 0, keep_free_bytes)?;
    let file = ArenaFile::new(mapping, path, nonce()).ok_or_else(|| io::Error::other("the file is too short"))?;
    Ok(Box::new(file))
}

/// Interrupts the creation of a file while clients need the processors more than they need the file.
fn pause(shared: &ArenaShared) {
    while shared.state.lock().is_growth_paused(Instant::now()) {
        std::thread::sleep(PAUSE_TICK);
    }
}

fn remove(shared: &ArenaShared, file: Box<ArenaFile>) {
    let (index, bytes, path) = (file.mapping.index, file.bytes(), file.path.clone());
    if let Some(registrar) = shared.registrar.lock().as_ref().filter(|_| file.mapping.is_registered()) {
        registrar.unregister(index);
    }
    if let Some(watcher) = &*shared.watcher.read() {
        watcher.removed(file.nonce);
    }
    if let Err(error) = fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an arena file");
    }
    // Dropping the file unmaps it. The system must have the memory back before its bytes count as free.
    drop(file);
    let mut state = shared.state.lock();
    state.files[usize::from(index)] = FileEntry::Absent;
    state.file_bytes -= bytes;
    state.retired_bytes -= bytes;
}

/// Creates the first file on the thread of the caller, so that opening fails if the arena cannot have any file.
pub(super) fn first_file(shared: &ArenaShared) -> Result<()> {
    let mut state = shared.state.lock();
    let Some(new) = begin_spare(&mut state, shared, Instant::now()) else {
        return Err(Error::new(ErrorKind::Config, "the arena has no room for a file"));
    };
    drop(state);
    make(shared, new, 0)
}

/// Starts a thread. It ends when the state is closed.
pub(super) fn spawn(shared: Arc<ArenaShared>) -> Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("kvkeep-arena".into())
        .spawn(move || run(&shared))
        .map_err(|e| Error::new(ErrorKind::Io, "cannot start the arena's thread").with("cause", e))
}

fn run(shared: &ArenaShared) {
    loop {
        let mut state = shared.state.lock();
        let job = loop {
            if state.closed && state.retired.is_empty() {
                shared.settled.notify_all();
                return;
            }
            let now = Instant::now();
            if let Some(job) = next_job(&mut state, shared, now) {
                break job;
            }
            shared.settled.notify_all();
            if state.grow_failed.is_some() {
                shared.wake.wait_for(&mut state, GROW_RETRY);
            } else if let Some(until) = state.next_spare_waits(now) {
                shared.wake.wait_until(&mut state, until);
            } else {
                shared.wake.wait(&mut state);
            }
        };
        drop(state);
        // There may be work for a further thread.
        shared.wake.notify_one();
        match job {
            ProvisionTask::Remove(file) => remove(shared, file),
            ProvisionTask::Make(new) => make_or_warn(shared, new),
        }
    }
}

pub(super) fn wait_settled(shared: &ArenaShared, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let mut state = shared.state.lock();
    // Nothing else tells the threads that memory is no longer kept for a tenant.
    shared.wake.notify_one();
    while !state.closed && state.is_growing(&shared.config, Instant::now()) {
        if shared.settled.wait_until(&mut state, deadline).timed_out() {
            return false;
        }
    }
    true
}
