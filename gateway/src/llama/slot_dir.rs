//! Manages the files in `--slot-dir`.
//!
//! The engine saves and restores slots only through files in one folder, which the gateway shares with it. Several
//! gateways can serve one engine, so the folder also contains a lock file for each slot, which records the owner of its
//! content.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::format::to_bytes;
use super::slot_content::Content;
use super::weights::digest_of;

/// Who has used a slot last. It is the content of the slot's lock file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The digest of the tenant who may reuse the slot's content. `None`: nobody may.
    pub owner: Option<u128>,
    /// Differs for each use, so that a gateway notices those of the others.
    pub nonce: u128,
    /// Of the token ids.
    digest: u128,
    pub spoiled_from: Option<usize>,
}

/// Returns a digest as a number.
pub fn number_of(fields: &[&[u8]]) -> u128 {
    u128::from_str_radix(&digest_of(fields), 16).unwrap_or_default()
}

impl Record {
    pub fn new(owner: Option<u128>, content: &Content) -> Self {
        let digest = number_of(&[&to_bytes(&content.tokens)]);
        Self { owner, nonce: rand::random(), digest, spoiled_from: content.spoiled_from }
    }

    pub fn describes(&self, tokens: &[u32]) -> bool {
        self.digest == number_of(&[&to_bytes(tokens)])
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
        let mut fields = [[0; 16]; 4];
        self.0.read_exact_at(fields.as_flattened_mut(), 0).ok()?;
        let [owner, nonce, digest, spoiled_from] = fields.map(u128::from_le_bytes);
        Some(Record { owner: (owner != 0).then_some(owner), nonce, digest, spoiled_from: spoiled_from.try_into().ok() })
    }

    pub fn write(&self, record: Record) -> io::Result<()> {
        let spoiled_from = record.spoiled_from.map_or(u128::MAX, |token| token as u128);
        let fields = [record.owner.unwrap_or(0), record.nonce, record.digest, spoiled_from];
        self.0.write_all_at(fields.map(u128::to_le_bytes).as_flattened(), 0)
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
pub struct Folder {
    path: Option<PathBuf>,
    /// Precedes the number of a slot in names, because the models of a router share the folder.
    scope: String,
}

impl Folder {
    pub fn new(path: Option<PathBuf>) -> Self {
        Self { path, scope: String::new() }
    }

    pub fn of_model(&self, model: &str) -> Self {
        Self { path: self.path.clone(), scope: format!("{}_", &digest_of(&[model.as_bytes()])[..12]) }
    }

    pub fn exists(&self) -> bool {
        self.path.is_some()
    }

    fn path(&self) -> io::Result<&PathBuf> {
        self.path.as_ref().ok_or_else(|| io::Error::other("the gateway has none"))
    }

    /// Returns a name under which the engine cannot write. The engine's log shows it.
    pub fn unwritable_name(&self) -> io::Result<&'static str> {
        const NAME: &str = ".kvkeep-only-asks-for-the-length";
        fs::create_dir_all(self.path()?.join(NAME)).map(|()| NAME)
    }

    pub fn lock_file(&self, slot: usize) -> io::Result<LockFile> {
        self.lock_file_of(&format!("{}{slot}", self.scope))
    }

    /// Notes the scales of adapters in a process of the engine. Returns whether no gateway has seen it with any others.
    pub fn note_scales(&self, process: &str, scales: u128) -> io::Result<bool> {
        let file = self.lock_file_of(&format!("{}adapters", self.scope))?;
        let nonce = number_of(&[process.as_bytes()]);
        let noted = file.read().filter(|record| record.nonce == nonce);
        let owner = noted.is_none_or(|record| record.owner == Some(scales)).then_some(scales);
        if noted.is_none_or(|record| record.owner != owner) {
            file.write(Record { owner, nonce, digest: 0, spoiled_from: None })?;
        }
        Ok(owner.is_some())
    }

    fn lock_file_of(&self, slot: &str) -> io::Result<LockFile> {
        let path = self.path()?.join(format!(".kvkeep-{slot}.lock"));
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
        let name = format!("kvkeep-{}{slot}-{suffix}.slot", self.scope);
        FileName { path: self.path().map(|path| path.join(&name)).unwrap_or_default(), name }
    }

    /// Removes the files that killed gateways have left: those of slots that nobody has locked.
    pub fn sweep(&self) -> io::Result<()> {
        let slot_of = |name: &str| {
            let slot = name.strip_prefix("kvkeep-")?.strip_suffix(".slot")?.split_once('-')?.0;
            slot.rsplit('_').next()?.parse::<usize>().ok().map(|_| slot.to_owned())
        };
        for entry in fs::read_dir(self.path()?)?.flatten() {
            if let Some(slot) = entry.file_name().to_str().and_then(slot_of) {
                let lock = self.lock_file_of(&slot)?;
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
        let folder = Folder::new(Some(root.path().to_owned())).of_model("m");
        let stale = folder.new_name(0);
        let used = folder.new_name(1);
        let foreign = root.path().join("kvkeep-notes.slot");
        stale.create().unwrap();
        used.create().unwrap();
        fs::write(&foreign, "").unwrap();
        let lock = folder.lock_file(1).unwrap();
        assert!(lock.try_lock().unwrap());
        folder.sweep().unwrap();
        assert_eq!([&stale.path, &used.path, &foreign].map(|path| path.exists()), [false, true, true]);
    }
}
