//! The lock of the directory, with a stopwatch for `examples/directory_lock`. While the stopwatch is off, it costs two branches.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::time::{Duration, Instant};

use kvkeep_core::directory::Directory;
use parking_lot::{Mutex, MutexGuard};

/// How often and for how long each line of the source has held the lock.
pub type LockProfile = HashMap<&'static Location<'static>, (u64, Duration)>;

struct ProfiledDirectory {
    directory: Directory,
    profile: Option<LockProfile>,
}

pub(super) struct DirectoryLock(Mutex<ProfiledDirectory>);

impl DirectoryLock {
    pub(super) fn new(directory: Directory) -> Self {
        Self(Mutex::new(ProfiledDirectory { directory, profile: None }))
    }

    #[track_caller]
    pub(super) fn lock(&self) -> DirectoryGuard<'_> {
        let locked = self.0.lock();
        DirectoryGuard { since: locked.profile.is_some().then(Instant::now), holder: Location::caller(), locked }
    }
}

/// The directory, which is locked until this value is dropped.
#[must_use]
pub struct DirectoryGuard<'a> {
    locked: MutexGuard<'a, ProfiledDirectory>,
    holder: &'static Location<'static>,
    since: Option<Instant>,
}

impl DirectoryGuard<'_> {
    /// Times all later holders of the lock.
    pub fn start_profile(mut self) {
        self.locked.profile = Some(LockProfile::new());
    }

    /// Stops timing them.
    pub fn take_profile(mut self) -> LockProfile {
        self.locked.profile.take().unwrap_or_default()
    }

    #[cold]
    fn record(&mut self, held: Duration) {
        if let Some(profile) = &mut self.locked.profile {
            let (count, total) = profile.entry(self.holder).or_default();
            *count += 1;
            *total += held;
        }
    }
}

impl Drop for DirectoryGuard<'_> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.record(since.elapsed());
        }
    }
}

impl Deref for DirectoryGuard<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        &self.locked.directory
    }
}

impl DerefMut for DirectoryGuard<'_> {
    fn deref_mut(&mut self) -> &mut Directory {
        &mut self.locked.directory
    }
}
