//! Identifies the GGUF files of a model. A file's name does not prove which weights it contains, and KV cache from
//! other weights would produce wrong answers.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use kvkeep_client::identity::WeightsFile;
use kvkeep_crypto::hash_of_names;

/// Returns 32 hexadecimal digits that are the same for equal fields on every host.
pub fn digest_of(fields: &[&[u8]]) -> String {
    hex::encode(hash_of_names(fields))
}

/// The files of a model, in the state in which they were found.
#[derive(Clone, Default)]
pub struct Weights(Vec<WeightsFile>);

impl Weights {
    pub fn find(model_path: &str) -> Result<Self> {
        let stamped = |path: PathBuf| {
            WeightsFile::find(&path).with_context(|| {
                let advice = "start the engine with an absolute path that the gateway can read, or pass --weights-id";
                format!("cannot identify the weights in {} ({advice})", path.display())
            })
        };
        files_of(model_path).into_iter().map(stamped).collect::<Result<_>>().map(Self)
    }

    /// The engine maps its files, and loads them again after a sleep, so nobody knows its weights once they have changed.
    pub fn check(&self) -> Result<()> {
        for file in &self.0 {
            let path = file.path.display();
            ensure!(file.is_unchanged(), "{path} has changed since the engine loaded it: restart the engine");
        }
        Ok(())
    }

    /// Blocks while it reads the files, which can take minutes.
    pub fn digest(&self) -> Result<String> {
        let mut digests = String::new();
        for file in &self.0 {
            digests +=
                &sha256(file).with_context(|| format!("cannot read {} (see --weights-id)", file.path.display()))?;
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

fn sha256(file: &WeightsFile) -> std::io::Result<String> {
    let state = format!("{} {} {}", file.stamp.inode, file.stamp.bytes, file.stamp.changed);
    file.sha256(&digest_of(&[file.path.canonicalize()?.as_os_str().as_encoded_bytes(), state.as_bytes()]))
}

#[cfg(test)]
mod tests {
    use std::fs;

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
