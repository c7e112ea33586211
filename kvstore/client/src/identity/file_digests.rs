//! The SHA-256 of large files. Each is read once, and its digest is remembered in `$XDG_CACHE_HOME/kvkeep/digests`.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use ring::digest::{Context, SHA256};

/// A younger file could change again without getting another time, so its digest is not remembered.
const SETTLED: Duration = Duration::from_secs(2);
const MAX_REMEMBERED: usize = 16_384;
const READ_BYTES: usize = 1 << 20;

/// Changes whenever a file is written or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileStamp {
    /// The number of the inode.
    pub inode: u64,
    /// The length.
    pub bytes: u64,
    /// The time of modification in nanoseconds since 1970. Programs can set it.
    pub modified: i128,
    /// The time of the inode's last change, which programs cannot set.
    pub changed: i128,
}

impl FileStamp {
    /// For a stamp that another process has taken.
    pub fn new(inode: u64, bytes: u64, modified: i128, changed: i128) -> Self {
        Self { inode, bytes, modified, changed }
    }

    fn of(about: &Metadata) -> Self {
        let time = |seconds: i64, nanoseconds: i64| i128::from(seconds) * 1_000_000_000 + i128::from(nanoseconds);
        let modified = time(about.mtime(), about.mtime_nsec());
        let changed = time(about.ctime(), about.ctime_nsec());
        Self::new(about.ino(), about.len(), modified, changed)
    }

    fn has_settled(&self) -> bool {
        UNIX_EPOCH.elapsed().is_ok_and(|now| now.saturating_sub(SETTLED).as_nanos().cast_signed() > self.changed)
    }
}

/// A file in the state in which an engine has loaded it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WeightsFile {
    /// Where it was found.
    pub path: PathBuf,
    /// Its state at that time.
    pub stamp: FileStamp,
}

impl WeightsFile {
    /// For a file that was found before.
    pub fn new(path: PathBuf, stamp: FileStamp) -> Self {
        Self { path, stamp }
    }

    /// Takes the present state of a file. Fails unless it is readable.
    pub fn find(path: &Path) -> io::Result<Self> {
        Ok(Self::new(path.to_owned(), FileStamp::of(&File::open(path)?.metadata()?)))
    }

    /// Whether the path still leads to this state.
    pub fn is_unchanged(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|about| FileStamp::of(&about) == self.stamp)
    }

    /// Returns 64 hexadecimal digits. It blocks while the file is read, which can take minutes, and fails if the file has changed.
    ///
    /// `entry` is the file name under which the result is remembered. It must be a digest of the real path and the stamp.
    pub fn sha256(&self, entry: &str) -> io::Result<String> {
        let memory = self.stamp.has_settled().then(|| RememberedDigest::lock(entry));
        let mut file = File::open(&self.path)?;
        let known = memory.iter().flatten().find_map(RememberedDigest::read);
        let is_new = known.is_none();
        let digest = known.map_or_else(|| self.read(&mut file), Ok)?;
        if FileStamp::of(&file.metadata()?) != self.stamp {
            return Err(io::Error::other(format!("{} changed after the engine had loaded it", self.path.display())));
        }
        // Writing a known digest again marks it as recently used.
        let written = memory.map(|memory| memory?.0.write_all_at(digest.as_bytes(), 0));
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        if let Some(Err(error)) = written
            && is_new
            && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "cannot write to $XDG_CACHE_HOME/kvkeep/digests, so the next start reads the weights again: {error}"
            );
        }
        Ok(digest)
    }

    fn read(&self, file: &mut File) -> io::Result<String> {
        let path = self.path.display();
        tracing::info!("reading {path} to identify the weights. Until then, nothing is loaded or saved");
        let mut digest = Context::new(&SHA256);
        let mut buffer = vec![0; READ_BYTES];
        loop {
            match file.read(&mut buffer) {
                Ok(0) => return Ok(hex::encode(digest.finish())),
                Ok(count) => digest.update(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// The file for one digest. It is locked, so that only one of the processes of an engine reads the weights.
struct RememberedDigest(File);

impl RememberedDigest {
    fn lock(entry: &str) -> io::Result<Self> {
        let cache = std::env::var_os("XDG_CACHE_HOME").filter(|folder| !folder.is_empty()).map(PathBuf::from);
        let cache = cache.or_else(|| Some(std::env::home_dir()?.join(".cache"))).ok_or(io::ErrorKind::NotFound)?;
        let folder = cache.join("kvkeep/digests");
        let path = folder.join(entry);
        if !path.exists() {
            fs::create_dir_all(&folder)?;
            forget_oldest(&folder)?;
        }
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o644).open(&path);
        // An image can bring its digests in a folder that is read-only.
        let file = file.or_else(|error| File::open(&path).map_err(|_| error))?;
        // On a file system without locks, each process reads the weights.
        let _ = file.lock();
        Ok(Self(file))
    }

    fn read(&self) -> Option<String> {
        let mut digits = [0; 64];
        self.0.read_exact_at(&mut digits, 0).ok()?;
        hex::decode(digits).ok().map(hex::encode)
    }
}

impl Drop for RememberedDigest {
    fn drop(&mut self) {
        // A child that was forked in the meantime would keep the lock of a file that is only closed.
        let _ = self.0.unlock();
    }
}

fn forget_oldest(folder: &Path) -> io::Result<()> {
    let mut entries: Vec<_> = fs::read_dir(folder)?.flatten().collect();
    if entries.len() >= MAX_REMEMBERED {
        entries.sort_by_cached_key(|entry| entry.metadata().and_then(|about| about.modified()).ok());
        for entry in &entries[..entries.len() - MAX_REMEMBERED / 4 * 3] {
            // Another process may be doing the same.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}
