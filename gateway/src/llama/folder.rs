//! The folder through which slot files travel. Gateways in front of one engine also lock its slots there.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

/// Who has used a slot last. It is the content of the slot's lock file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The digest of the tenant who may reuse the slot's content. `None`: nobody may.
    pub owner: Option<u128>,
    /// Differs for each use, so that a gateway notices those of the others.
    pub nonce: u128,
}

impl Record {
    pub fn new(owner: Option<u128>) -> Self {
        Self { owner, nonce: rand::random() }
    }
}

/// The lock file of a slot. Closing it ends the lock, also in a process that is killed.
pub struct LockFile(File);

impl LockFile {
    /// Returns `false` if another request has the lock.
    pub fn try_lock(&self) -> io::Result<bool> {
        match self.0.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// `None`: no gateway has used the slot.
    pub fn read(&self) -> Option<Record> {
        let mut fields = [[0; 16]; 2];
        self.0.read_exact_at(fields.as_flattened_mut(), 0).ok()?;
        let [owner, nonce] = fields.map(u128::from_le_bytes);
        Some(Record { owner: (owner != 0).then_some(owner), nonce })
    }

    pub fn write(&self, record: Record) -> io::Result<()> {
        self.0.write_all_at([record.owner.unwrap_or(0), record.nonce].map(u128::to_le_bytes).as_flattened(), 0)
    }
}

/// The name of a slot file, which is removed with it. An open file stays readable.
pub struct FileName {
    pub name: String,
    path: PathBuf,
}

impl FileName {
    pub fn create(&self) -> Result<File> {
        File::create_new(&self.path).with_context(|| format!("cannot create {}", self.path.display()))
    }

    pub fn open(&self) -> Result<File> {
        File::open(&self.path).with_context(|| {
            let advice = "--slot-dir must be the engine's --slot-save-path";
            format!("cannot open {}, which the engine has saved ({advice})", self.path.display())
        })
    }
}

impl Drop for FileName {
    fn drop(&mut self) {
        // Freeing the pages of a large file takes many milliseconds, and only closing its last descriptor does that.
        let open = File::open(&self.path);
        let _ = fs::remove_file(&self.path);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || drop(open));
        }
    }
}

#[derive(Clone)]
pub struct Folder(pub PathBuf);

impl Folder {
    pub fn lock_file(&self, slot: usize) -> io::Result<LockFile> {
        let path = self.0.join(format!(".kvkeep-{slot}.lock"));
        File::options().read(true).write(true).create(true).truncate(false).open(path).map(LockFile)
    }

    /// Returns a name for the holder of the slot's lock. It is random, because the engine can still execute a call that was given up.
    pub fn new_name(&self, slot: usize) -> FileName {
        self.name(slot, &format!("{:016x}", rand::random::<u64>()))
    }

    /// Returns the same name each time, so that an engine with another folder does not collect files there.
    pub fn probe_name(&self, slot: usize) -> FileName {
        self.name(slot, "probe")
    }

    fn name(&self, slot: usize, suffix: &str) -> FileName {
        let name = format!("kvkeep-{slot}-{suffix}.slot");
        FileName { path: self.0.join(&name), name }
    }

    /// Removes the files that killed gateways have left: those of slots that nobody has locked.
    pub fn sweep(&self) -> io::Result<()> {
        let slot_of = |name: &str| name.strip_prefix("kvkeep-")?.strip_suffix(".slot")?.split_once('-')?.0.parse().ok();
        for entry in fs::read_dir(&self.0)?.flatten() {
            if let Some(slot) = entry.file_name().to_str().and_then(slot_of) {
                let lock = self.lock_file(slot)?;
                if lock.try_lock()? && entry.path().exists() {
                    fs::remove_file(entry.path())?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_spares_the_files_of_locked_slots_and_of_other_programs() {
        let root = tempfile::tempdir().unwrap();
        let folder = Folder(root.path().to_owned());
        let (stale, used, foreign) = (folder.new_name(0), folder.new_name(1), root.path().join("kvkeep-notes.slot"));
        stale.create().unwrap();
        used.create().unwrap();
        fs::write(&foreign, "").unwrap();
        let lock = folder.lock_file(1).unwrap();
        assert!(lock.try_lock().unwrap());
        folder.sweep().unwrap();
        assert_eq!([&stale.path, &used.path, &foreign].map(|path| path.exists()), [false, true, true]);
    }
}
