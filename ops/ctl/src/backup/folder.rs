//! The folder of a backup.
//!
//! ```text
//! sessions/HASH.tar   a session file for each session and each branch
//! index.tar           written last, so a backup is finished if it has one
//! unfinished          until then: where the files come from. The writer locks it
//! ```
//! A file gets its name only after it was synced and read back.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use kvkeep_crypto::{MasterKeys, hash_of_names};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::index::{BackupIndex, SessionEntry};
use crate::failure::{Failure, Outcome};
use crate::sessions::bar::Bar;
use crate::sessions::file::import::verified_content;
use crate::sessions::file::tar_file::{Manifest, Reader, Writer, manifest_json};

const SESSIONS: &str = "sessions";
const INDEX: &str = "index.tar";
const UNFINISHED: &str = "unfinished";
const PARTIAL_PREFIX: &str = ".partial-";

/// The content of the file `unfinished`.
#[derive(Serialize, Deserialize)]
struct BackupOrigin {
    encrypted: bool,
    cluster_id: Option<u64>,
    /// They tell single servers apart, which have no id.
    namespace_ids: BTreeSet<u32>,
}

pub struct BackupFolder {
    path: PathBuf,
    masters: Option<MasterKeys>,
    _lock: Option<File>,
}

impl BackupFolder {
    /// Begins a backup of the cluster with these namespaces, or continues one.
    pub fn begin(
        path: &Path,
        masters: Option<MasterKeys>,
        cluster_id: Option<u64>,
        namespace_ids: BTreeSet<u32>,
    ) -> Outcome<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at(path))?;
        check_usable(path)?;
        let marker = path.join(UNFINISHED);
        let lock = File::options().read(true).write(true).create(true).truncate(false).open(&marker);
        let lock = lock.map_err(at(&marker))?;
        lock.try_lock().map_err(|e| match e {
            TryLockError::WouldBlock => refusal(path, "is being written by another `backup create`"),
            TryLockError::Error(e) => at(&marker)(e),
        })?;
        // The former holder of the lock may have finished in between.
        check_usable(path)?;
        let origin = BackupOrigin { encrypted: masters.is_some(), cluster_id, namespace_ids };
        let sessions = path.join(SESSIONS);
        if sessions.exists() {
            check_origin(path, &lock, &origin)?;
        } else {
            let json = serde_json::to_vec(&origin).map_err(io::Error::from)?;
            let written = lock.set_len(0).and_then(|()| lock.write_all_at(&json, 0));
            written.and_then(|()| lock.sync_all()).map_err(at(&marker))?;
            fs::create_dir(&sessions).map_err(at(&sessions))?;
        }
        let folder = Self { path: path.to_owned(), masters, _lock: Some(lock) };
        folder.remove_files(|name| name.starts_with(PARTIAL_PREFIX))?;
        Ok(folder)
    }

    /// Opens a finished backup.
    pub fn open(path: &Path, masters: Option<MasterKeys>) -> Outcome<(Self, BackupIndex)> {
        let folder = Self { path: path.to_owned(), masters, _lock: None };
        let index = path.join(INDEX);
        if !index.exists() && path.join(UNFINISHED).exists() {
            return Err(Failure::failed(format!("the backup in {} is unfinished", path.display())).advise(
                "repeat `kvkeep backup create`. If its cluster is lost, `kvkeep session import` reads each file in sessions/",
            ));
        }
        let advice = "name a folder that `kvkeep backup create` has written";
        let file = File::open(&index).map_err(|e| at(&index)(e).advise(advice))?;
        let index = folder.read_index(file).map_err(|e| e.with("file", index.display()))?;
        Ok((folder, index))
    }

    pub fn session_path(&self, tenant: &str, namespace: &str, id: &str) -> PathBuf {
        self.path.join(SESSIONS).join(file_name(tenant, namespace, id))
    }

    /// Opens the file of a session, which must hold the state that the entry names.
    pub fn session(&self, tenant: &str, namespace: &str, entry: &SessionEntry) -> Outcome<Reader> {
        let path = self.session_path(tenant, namespace, &entry.id);
        let damaged = |why: String| Failure::damaged(format!("{}: {why}", path.display()));
        let file = File::open(&path).map_err(|e| damaged(e.to_string()))?;
        let file = Reader::open(file, self.masters.as_ref()).map_err(|e| damaged(e.to_string()))?;
        if file.manifest.revision != entry.revision || file.manifest.session.id != entry.id {
            return Err(damaged("the file belongs to another backup or session".to_owned()));
        }
        Ok(file)
    }

    /// Starts a file, which disappears unless it is kept.
    pub fn new_file(&self) -> Outcome<(NamedTempFile, Writer)> {
        let folder = self.path.join(SESSIONS);
        let file = tempfile::Builder::new().prefix(PARTIAL_PREFIX).tempfile_in(&folder).map_err(at(&folder))?;
        let writer = Writer::new(file.reopen()?, 0, self.masters.as_ref())?;
        Ok((file, writer))
    }

    /// Verifies the finished file of a session, and gives it its name.
    pub fn keep(&self, file: NamedTempFile, tenant: &str, manifest: &Manifest) -> Outcome {
        let path = self.session_path(tenant, &manifest.namespace, &manifest.session.id);
        let read = Reader::open(from_disk(&file)?, self.masters.as_ref()).map_err(Failure::from);
        let verified = read.and_then(|read| verified_content(&read, false, &Bar::hidden()));
        verified.map_err(|failure| at(&path)(io::Error::other(failure.message)))?;
        file.persist(&path).map_err(|e| at(&path)(e.error))?;
        Ok(())
    }

    /// Removes the files of sessions that were deleted during the backup, and writes the index.
    pub fn finish(&self, index: &BackupIndex) -> Outcome {
        let mut listed = HashSet::new();
        for (tenant, namespace) in index.namespaces() {
            listed.extend(namespace.files().map(|entry| file_name(&tenant.name, &namespace.name, &entry.id)));
        }
        self.remove_files(|name| is_file_name(name) && !listed.contains(name))?;
        sync_folder(&self.path.join(SESSIONS))?;
        let path = self.path.join(INDEX);
        let (file, writer) = self.new_file()?;
        writer.finish(index).map_err(at(&path))?;
        self.read_index(from_disk(&file)?)?;
        file.persist(&path).map_err(|e| at(&path)(e.error))?;
        sync_folder(&self.path)?;
        fs::remove_file(self.path.join(UNFINISHED)).map_err(at(&self.path))
    }

    fn read_index(&self, file: File) -> kvkeep_core::Result<BackupIndex> {
        BackupIndex::parse(&manifest_json(file, self.masters.as_ref())?)
    }

    fn remove_files(&self, is_obsolete: impl Fn(&str) -> bool) -> Outcome {
        let folder = self.path.join(SESSIONS);
        for entry in fs::read_dir(&folder).map_err(at(&folder))? {
            let entry = entry.map_err(at(&folder))?;
            if entry.file_name().to_str().is_some_and(&is_obsolete) {
                fs::remove_file(entry.path()).map_err(at(&folder))?;
            }
        }
        Ok(())
    }
}

/// Fails unless a folder is empty or holds an unfinished backup. A finished one may be the last copy of its sessions.
fn check_usable(path: &Path) -> Outcome {
    if path.join(INDEX).exists() {
        return Err(refusal(path, "holds a finished backup, which is never overwritten"));
    }
    let mut entries = fs::read_dir(path).map_err(at(path))?.flatten();
    if entries.any(|entry| entry.file_name() != "lost+found") && !path.join(UNFINISHED).exists() {
        return Err(refusal(path, "is not empty"));
    }
    Ok(())
}

fn check_origin(path: &Path, marker: &File, now: &BackupOrigin) -> Outcome {
    let before: BackupOrigin =
        serde_json::from_reader(io::BufReader::new(marker)).map_err(|_| refusal(path, "is not empty"))?;
    if before.cluster_id.zip(now.cluster_id).is_some_and(|(before, now)| before != now) {
        return Err(refusal(path, "holds an unfinished backup of another cluster"));
    }
    if !before.namespace_ids.is_empty() && before.namespace_ids.is_disjoint(&now.namespace_ids) {
        return Err(refusal(path, "holds an unfinished backup of another cluster, or of namespaces that are all gone"));
    }
    match (before.encrypted, now.encrypted) {
        (true, false) => Err(refusal(path, "holds an unfinished backup that needs --key-file")),
        (false, true) => Err(refusal(path, "holds an unfinished backup that is not encrypted")),
        _ => Ok(()),
    }
}

fn refusal(path: &Path, why: &str) -> Failure {
    Failure::failed(format!("the folder {} {why}", path.display())).advise("name a new folder for a new backup")
}

fn file_name(tenant: &str, namespace: &str, id: &str) -> String {
    format!("{}.tar", hex::encode(hash_of_names(&[tenant, namespace, id].map(str::as_bytes))))
}

fn is_file_name(name: &str) -> bool {
    name.strip_suffix(".tar").is_some_and(|hash| hex::decode_to_slice(hash, &mut [0; 16]).is_ok())
}

/// Opens a synced file such that reads come from the disk rather than the page cache if the file system allows it.
fn from_disk(file: &NamedTempFile) -> io::Result<File> {
    let _ = rustix::fs::fadvise(file.as_file(), 0, None, rustix::fs::Advice::DontNeed);
    file.reopen()
}

fn sync_folder(path: &Path) -> Outcome {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(at(path))
}

fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |e| Failure { kind: "io", ..Failure::failed(format!("{}: {e}", path.display())) }
}
