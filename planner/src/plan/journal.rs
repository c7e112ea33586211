//! The results of all simulations of a run. They are also appended to a file, so that an interrupted run can continue.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvkeep_input::printable;

use super::timing::SimulationResult;

/// Results by a hash of everything on which they depend.
#[derive(Default)]
pub struct Journal {
    results: HashMap<u64, SimulationResult>,
    file: Option<(PathBuf, File)>,
}

impl Journal {
    /// Reads the results of an earlier run, if there are any, and appends new ones. A damaged line is simulated again.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let failed =
            || format!("cannot write {}: name a report in a folder that this user can write to", path.display());
        let file = File::options().read(true).append(true).create(true).open(path).with_context(failed)?;
        let lines = BufReader::new(&file).split(b'\n').map_while(Result::ok);
        let results: HashMap<_, _> = lines.filter_map(|line| parse(&line)).collect();
        if !results.is_empty() {
            eprintln!(
                "continuing with those of the {} results in {} that have the same inputs",
                results.len(),
                printable(&path.display().to_string())
            );
        }
        Ok(Self { results, file: Some((path.to_owned(), file)) })
    }

    /// Returns a result.
    pub fn get(&self, key: u64) -> Option<SimulationResult> {
        self.results.get(&key).cloned()
    }

    /// Adds a result.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn add(&mut self, key: u64, result: SimulationResult) -> anyhow::Result<()> {
        if let Some((path, file)) = &mut self.file {
            // JSON would not keep the last digit of a number.
            let text = hex::encode(postcard::to_vec(&(key, &result))?);
            // The line break comes first, because a killed run can have left half a line.
            let line = format!("\n{:08x}{text}", crc32fast::hash(text.as_bytes()));
            file.write_all(line.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
        }
        self.results.insert(key, result);
        Ok(())
    }

    /// Removes the file, because the run is complete.
    pub fn finish(&mut self) {
        if let Some((path, _)) = self.file.take() {
            // If this fails, the next run finds results that it can use.
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        if self.results.is_empty() {
            self.finish();
        }
    }
}

fn parse(line: &[u8]) -> Option<(u64, SimulationResult)> {
    let (checksum, text) = line.split_at_checked(8)?;
    let bytes = hex::decode(text).ok().filter(|_| checksum == format!("{:08x}", crc32fast::hash(text)).as_bytes())?;
    postcard::from_bytes(&bytes).ok()
}
