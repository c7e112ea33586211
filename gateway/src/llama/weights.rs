//! Identifies the GGUF files of a model. A file's name does not prove which weights it contains, and KV cache from
//! other weights would produce wrong answers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};
use kvkeep_client::identity::WeightsFile;
use kvkeep_crypto::hash_of_names;
use parking_lot::Mutex;

/// Returns 32 hexadecimal digits that are the same for equal fields on every host.
pub fn digest_of(fields: &[&[u8]]) -> String {
    hex::encode(hash_of_names(fields))
}

/// The files of a model.
#[derive(Clone, Default)]
pub struct Weights(Vec<Arc<Mutex<LoadedFile>>>);

struct LoadedFile {
    /// The last state in which it had the bytes that the engine has loaded.
    file: WeightsFile,
    /// When its folders had last gained or lost an entry, as of the last check that it has passed.
    folders: Folders,
    state: State,
}

type Folders = [Option<SystemTime>; 2];

enum State {
    Unread,
    Known { sha256: String },
    Rereading,
    Changed,
}

impl Weights {
    pub fn find(model_path: &str) -> Result<Self> {
        let stamped = |path: PathBuf| {
            let file = WeightsFile::find(&path).with_context(|| {
                let advice = "start the engine with an absolute path that the gateway can read, or pass --weights-id";
                format!("cannot identify the weights in {} ({advice})", path.display())
            })?;
            Ok(Arc::new(Mutex::new(LoadedFile { folders: folders_of(&file), file, state: State::Unread })))
        };
        files_of(model_path).into_iter().map(stamped).collect::<Result<_>>().map(Self)
    }

    /// The engine maps its files, and loads them again after a sleep, so nobody knows its weights once they have changed.
    /// After a change of metadata, such as a `chown`, this fails only until the file has proved to have its former digest.
    pub fn check(&self) -> Result<()> {
        // A failure must not delay the reading of the other files.
        let results: Vec<_> = self.0.iter().map(check_file).collect();
        results.into_iter().collect()
    }

    /// Blocks while it reads the files, which can take minutes.
    pub fn digest(&self) -> Result<String> {
        let mut digests = String::new();
        for loaded in &self.0 {
            let file = loaded.lock().file.clone();
            let sha256 =
                sha256(&file).with_context(|| format!("cannot read {} (see --weights-id)", file.path.display()))?;
            digests += &sha256;
            if let state @ State::Unread = &mut loaded.lock().state {
                *state = State::Known { sha256 };
            }
        }
        Ok(digest_of(&[digests.as_bytes()]))
    }
}

fn check_file(shared: &Arc<Mutex<LoadedFile>>) -> Result<()> {
    let mut loaded = shared.lock();
    // They come first, so that a rename between the two looks cannot go unnoticed.
    let folders = folders_of(&loaded.file);
    if loaded.file.is_unchanged() {
        loaded.folders = folders;
        return Ok(());
    }
    // A missing or unreadable file can return, but only with a new stamp.
    let Ok(now) = WeightsFile::find(&loaded.file.path) else { return Err(changed(&loaded.file)) };
    let contents = |file: &WeightsFile| (file.stamp.inode, file.stamp.bytes, file.stamp.modified);
    // After renames, the engine may have loaded another file that was here in the meantime.
    let may_be_same = contents(&now) == contents(&loaded.file) && folders_of(&now) == loaded.folders;
    match std::mem::replace(&mut loaded.state, State::Changed) {
        State::Known { sha256 } if may_be_same => {
            let shared = Arc::clone(shared);
            // Unlike a blocking task, a thread does not keep the gateway from ending.
            std::thread::Builder::new().spawn(move || reread(&shared, now, sha256))?;
        }
        State::Rereading if may_be_same => {}
        _ => return Err(changed(&loaded.file)),
    }
    loaded.state = State::Rereading;
    bail!(
        "the metadata of {} has changed, so the cache pauses until the file was read again",
        loaded.file.path.display()
    )
}

fn reread(shared: &Mutex<LoadedFile>, now: WeightsFile, former: String) {
    let found = sha256(&now);
    let mut loaded = shared.lock();
    match found {
        _ if !matches!(loaded.state, State::Rereading) => {}
        Ok(found) if found != former => loaded.state = State::Changed,
        Ok(_) => {
            loaded.file = now;
            loaded.state = State::Known { sha256: former };
        }
        // The next check tries again.
        Err(_) => loaded.state = State::Known { sha256: former },
    }
}

fn changed(file: &WeightsFile) -> anyhow::Error {
    anyhow::anyhow!("{} has changed since the engine loaded it: restart the engine", file.path.display())
}

/// Returns the times of modification of the file's folder, and of its target's if it is a link.
fn folders_of(file: &WeightsFile) -> Folders {
    [std::path::absolute(&file.path), file.path.canonicalize()]
        .map(|path| path.ok()?.parent()?.metadata().ok()?.modified().ok())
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

fn sha256(file: &WeightsFile) -> std::io::Result<String> {
    let state = format!("{} {} {}", file.stamp.inode, file.stamp.bytes, file.stamp.changed);
    file.sha256(&digest_of(&[file.path.canonicalize()?.as_os_str().as_encoded_bytes(), state.as_bytes()]))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::{MetadataExt as _, chown};
    use std::path::Path;
    use std::time::UNIX_EPOCH;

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

    /// Returns whether the check passes again after a change that keeps the file's inode, size and time of modification.
    fn recovers_from(change: impl Fn(&Path)) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("m.gguf");
        fs::write(&path, "one").unwrap();
        for each in [&path, folder.path()] {
            File::open(each).unwrap().set_modified(UNIX_EPOCH).unwrap();
        }
        let weights = Weights::find(path.to_str().unwrap()).unwrap();
        weights.digest().unwrap();
        // The clock of files is coarse.
        while weights.0[0].lock().file.is_unchanged() {
            change(&path);
        }
        assert!(weights.check().is_err());
        while matches!(weights.0[0].lock().state, State::Rereading) {
            std::thread::yield_now();
        }
        weights.check().is_ok()
    }

    #[test]
    fn only_a_change_of_metadata_leaves_the_weights_known() {
        assert!(recovers_from(|path| chown(path, None, Some(path.metadata().unwrap().gid())).unwrap()));
        assert!(!recovers_from(|path| {
            fs::write(path, "two").unwrap();
            File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        }));
        assert!(!recovers_from(|path| {
            fs::rename(path, path.with_extension("old")).unwrap();
            fs::rename(path.with_extension("old"), path).unwrap();
        }));
    }
}
