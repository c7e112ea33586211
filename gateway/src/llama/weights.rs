//! Identifies the GGUF files of a model. Each is read once, and its digest is remembered in `$XDG_CACHE_HOME/kvkeep/digests`.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use ring::digest::{Context, SHA256};

/// A younger file could change again without getting another time, so its digest is not remembered.
const SETTLED: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 1 << 20;

/// Returns 32 hexadecimal digits that are the same for equal fields on every host.
pub fn digest_of(fields: &[&[u8]]) -> String {
    let mut digest = Context::new(&SHA256);
    for field in fields {
        digest.update(&(field.len() as u64).to_le_bytes());
        digest.update(field);
    }
    hex::encode(&digest.finish().as_ref()[..16])
}

/// Changes whenever a file is written or replaced. Programs can set the time of modification, but not `changed`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    changed: Duration,
}

impl Stamp {
    fn of(path: &Path) -> std::io::Result<Self> {
        let about = fs::metadata(path)?;
        let changed = Duration::new(about.ctime().cast_unsigned(), about.ctime_nsec() as u32);
        Ok(Self { inode: about.ino(), bytes: about.len(), changed })
    }
}

/// The files of a model, in the state in which they were found.
#[derive(Clone, Default)]
pub struct Weights(Vec<(PathBuf, Stamp)>);

impl Weights {
    pub fn find(model_path: &str) -> Result<Self> {
        let stamped = |path: PathBuf| {
            let stamp = File::open(&path).and_then(|_| Stamp::of(&path)).with_context(|| {
                let advice = "start the engine with an absolute path that the gateway can read, or pass --weights-id";
                format!("cannot identify the weights in {} ({advice})", path.display())
            })?;
            Ok((path, stamp))
        };
        files_of(model_path).into_iter().map(stamped).collect::<Result<_>>().map(Self)
    }

    /// The engine maps its files, and loads them again after a sleep, so nobody knows its weights once they have changed.
    pub fn check(&self) -> Result<()> {
        for (path, stamp) in &self.0 {
            let is_same = Stamp::of(path).is_ok_and(|now| now == *stamp);
            ensure!(is_same, "{} has changed since the engine loaded it: restart the engine", path.display());
        }
        Ok(())
    }

    /// Blocks while it reads the files, which can take minutes.
    pub fn digest(&self) -> Result<String> {
        let mut digests = String::new();
        for (path, stamp) in &self.0 {
            let memory = memory_of(path, *stamp);
            let known = memory.as_ref().and_then(|memory| fs::read_to_string(memory).ok());
            if let Some(known) = known.filter(|known| known.len() == 64) {
                digests += &known;
                continue;
            }
            tracing::info!(
                "reading {} to identify the weights. Until then, nothing is loaded or saved",
                path.display()
            );
            let digest = sha256(path).with_context(|| format!("cannot read {} (see --weights-id)", path.display()))?;
            self.check()?;
            if let Some(memory) = memory
                && let Err(error) = fs::write(&memory, &digest)
            {
                tracing::warn!("cannot write {}, so the next start reads the weights again: {error}", memory.display());
            }
            digests += &digest;
        }
        Ok(digest_of(&[digests.as_bytes()]))
    }
}

/// The engine names only the first file of a model that is split.
fn files_of(model_path: &str) -> Vec<PathBuf> {
    let split = || {
        let (stem, count) = model_path.strip_suffix(".gguf")?.rsplit_once("-00001-of-")?;
        let numbers = 1..=count.parse::<u16>().ok().filter(|count| *count > 0)?;
        Some(numbers.map(|number| format!("{stem}-{number:05}-of-{count}.gguf").into()).collect())
    };
    split().unwrap_or_else(|| vec![model_path.into()])
}

fn sha256(path: &Path) -> std::io::Result<String> {
    let (mut file, mut digest, mut buffer) = (File::open(path)?, Context::new(&SHA256), vec![0; READ_BYTES]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(digest.finish())),
            count => digest.update(&buffer[..count]),
        }
    }
}

/// Returns the file for the digest of this state of `path`, if there can be one.
fn memory_of(path: &Path, stamp: Stamp) -> Option<PathBuf> {
    SystemTime::now().duration_since(UNIX_EPOCH + stamp.changed).ok().filter(|age| *age > SETTLED)?;
    let cache = std::env::var_os("XDG_CACHE_HOME").filter(|folder| !folder.is_empty()).map(PathBuf::from);
    let folder = cache.or_else(|| Some(std::env::home_dir()?.join(".cache")))?.join("kvkeep/digests");
    // Writing the file reports the problem.
    let _ = fs::create_dir_all(&folder);
    let state = format!("{} {} {}", stamp.inode, stamp.bytes, stamp.changed.as_nanos());
    Some(folder.join(digest_of(&[path.canonicalize().ok()?.as_os_str().as_encoded_bytes(), state.as_bytes()])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_a_split_model_enters_the_digest() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = [1, 2].map(|n| folder.path().join(format!("m-0000{n}-of-00002.gguf")));
        let find = || Weights::find(first.to_str().unwrap());
        fs::write(&first, "one").unwrap();
        assert!(find().is_err());
        fs::write(&second, "two").unwrap();
        let before = find().unwrap();
        let digest = before.digest().unwrap();
        fs::write(&second, "other").unwrap();
        assert!(before.check().is_err());
        assert_ne!(find().unwrap().digest().unwrap(), digest);
    }
}
