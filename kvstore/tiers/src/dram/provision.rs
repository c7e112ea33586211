//! The threads that create spare files and remove empty ones.

use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use kvkeep_core::{Error, ErrorKind, Result};

use super::file::ArenaFile;
use super::folder::{io_error, path_of};
use super::memory::{ArenaMapping, UNIT_BYTES};
use super::shared::ArenaShared;
use super::state::{AllocatorState, FileEntry, GROW_RETRY, SPARE_FILES};
use crate::io::disk::Registrar;

/// Most threads that create files.
const MAX_THREADS: usize = 16;
/// How often a paused thread checks whether it may continue.
const PAUSE_TICK: Duration = Duration::from_millis(2);

/// The number of threads. The kernel clears memory on one processor more slowly than clients fill it on several.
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

enum ProvisionTask {
    /// Create a file of this many bytes.
    Make(u16, u64),
    /// Remove an empty file.
    Remove(Box<ArenaFile>),
}

fn next_job(state: &mut AllocatorState, shared: &ArenaShared, now: Instant) -> Option<ProvisionTask> {
    while let Some(index) = state.retired.pop() {
        let place = &mut state.files[usize::from(index)];
        match std::mem::replace(place, FileEntry::Absent) {
            FileEntry::Here(file) => {
                *place = FileEntry::Building;
                state.metadata_bytes -= UNIT_BYTES as u64;
                return Some(ProvisionTask::Remove(file));
            }
            other => *place = other,
        }
    }
    if !state.wants_spare(&shared.config) || state.next_spare_waits(now).is_some() {
        return None;
    }
    let (index, bytes) = state.next_file(&shared.config, now)?;
    begin(state, index, bytes);
    Some(ProvisionTask::Make(index, bytes))
}

fn begin(state: &mut AllocatorState, index: u16, bytes: u64) {
    state.file_bytes += bytes;
    state.coming_spares += 1;
    while state.files.len() <= usize::from(index) {
        state.files.push(FileEntry::Absent);
    }
    state.files[usize::from(index)] = FileEntry::Building;
}

fn make(shared: &ArenaShared, index: u16, bytes: u64) -> Result<()> {
    match build(shared, index, bytes) {
        Ok(file) => {
            let registrar = shared.registrar.lock();
            if let Some(registrar) = &*registrar {
                file.mapping.register(&**registrar);
            }
            let mut state = shared.state.lock();
            state.coming_spares -= 1;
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
            state.coming_spares -= 1;
            state.grow_failed = Some(Instant::now());
            state.grow_failures += 1;
            Err(io_error("cannot get memory for an arena file", &path, &error).with("file_bytes", bytes))
        }
    }
}

fn build(shared: &ArenaShared, index: u16, bytes: u64) -> io::Result<Box<ArenaFile>> {
    let path = path_of(&shared.config.dir, index);
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    file.set_len(bytes)?;
    let len = usize::try_from(bytes).map_err(io::Error::other)?;
    let mapping =
        ArenaMapping::new(&file, len, index, shared.config.huge_pages, shared.lock.clone(), &|| pause(shared))?;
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
    if let Err(error) = fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an arena file");
    }
    // Dropping the file unmaps it. The system must have the memory back before its bytes count as free.
    drop(file);
    let mut state = shared.state.lock();
    state.files[usize::from(index)] = FileEntry::Absent;
    state.file_bytes -= bytes;
}

/// Creates the first file on the thread of the caller, so that opening fails if the arena cannot have any file.
pub(super) fn first_file(shared: &ArenaShared) -> Result<()> {
    let mut state = shared.state.lock();
    let Some((index, bytes)) = state.next_file(&shared.config, Instant::now()) else {
        return Err(Error::new(ErrorKind::Config, "the arena has no room for a file"));
    };
    begin(&mut state, index, bytes);
    drop(state);
    make(shared, index, bytes)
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
            if state.closed {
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
            ProvisionTask::Make(index, bytes) => match make(shared, index, bytes) {
                Ok(()) => shared.state.lock().grow_failed = None,
                Err(error) => tracing::warn!(%error, "the arena stays smaller than configured"),
            },
        }
    }
}

pub(super) fn wait_settled(shared: &ArenaShared, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let mut state = shared.state.lock();
    while !state.closed && state.is_growing(&shared.config, Instant::now()) {
        if shared.settled.wait_until(&mut state, deadline).timed_out() {
            return false;
        }
    }
    true
}
