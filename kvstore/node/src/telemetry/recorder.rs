//! Records the prompts of this node as a trace for `kvkeep-bench plan`: times, lengths and hashes, and no text or key.
//!
//! A lookup adds a line to a queue. Once a second, a task compresses the queue into the newest file. No call waits for the disk:
//! if the queue is full or a write fails, lines are dropped and counted.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_store::clock::Clock;
use parking_lot::Mutex;
use serde::Serialize;

use crate::config::telemetry::RecordSection;

/// Maximum number of blocks in the lines that wait for the disk, 8 bytes each.
const MAX_QUEUED_BLOCKS: usize = 1 << 20;
/// A line counts as this many further blocks, for the memory of its other fields.
const BLOCKS_PER_LINE: usize = 32;
/// Time after a failed write in which no other one is tried.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// A file has at most this share of `record.max_bytes`, so that a deletion leaves most of the trace.
const FILES: u64 = 8;
/// Window of the compression as log2 of bytes: 8 MiB. The next turn of a conversation repeats the line of the one before.
const WINDOW_LOG: u32 = 23;
/// Start and end of the names of the files. The time in between has a fixed width, so the oldest name is the smallest.
const FILE_NAME: (&str, &str) = ("trace-", ".jsonl.zst");

/// One line of the trace. docs/reference/formats.md describes the fields.
#[derive(Serialize)]
pub(crate) struct RecordedPrompt {
    pub(crate) unix_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) session: Option<u64>,
    pub(crate) model: String,
    #[serde(rename = "type")]
    pub(crate) kind: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) ends: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) due_in_ms: Option<u32>,
    pub(crate) input_length: u64,
    pub(crate) block_size: u32,
    pub(crate) hash_ids: Vec<u64>,
}

/// The lines that wait for the disk.
#[derive(Default)]
struct PromptQueue {
    prompts: Vec<RecordedPrompt>,
    blocks: usize,
}

/// Records prompts.
pub(crate) struct Recorder {
    queue: Mutex<PromptQueue>,
    files: Mutex<TraceFiles>,
}

impl Recorder {
    /// Creates the first file. `None`: the configuration has none.
    pub(crate) fn open(section: &RecordSection) -> Result<Option<Self>> {
        let Some(dir) = &section.dir else { return Ok(None) };
        let mut files = TraceFiles { dir: dir.clone(), max_bytes: section.max_bytes.0, newest: None, failed: None };
        // The first file is made now, so that a folder that cannot be written is an error of the start.
        files.newest = Some(files.begin_file().map_err(|e| {
            let message = "cannot write the trace: name a folder that this user can write to with --record-dir";
            Error::new(ErrorKind::Config, message).with("record.dir", dir.display()).with("cause", e)
        })?);
        Ok(Some(Self { queue: Mutex::default(), files: Mutex::new(files) }))
    }

    /// Adds a line to the queue. `false`: the queue is full.
    pub(crate) fn add(&self, prompt: RecordedPrompt) -> bool {
        let mut queue = self.queue.lock();
        let blocks = queue.blocks + prompt.hash_ids.len() + BLOCKS_PER_LINE;
        if blocks <= MAX_QUEUED_BLOCKS {
            queue.blocks = blocks;
            queue.prompts.push(prompt);
        }
        blocks <= MAX_QUEUED_BLOCKS
    }

    /// Writes the queue. Returns the numbers of written and of dropped lines. Blocks.
    pub(crate) fn write(&self) -> (u64, u64) {
        let prompts = std::mem::take(&mut *self.queue.lock()).prompts;
        let (lines, mut files) = (prompts.len() as u64, self.files.lock());
        if lines == 0 || files.failed.is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return (0, lines);
        }
        match files.write(&prompts) {
            Ok(()) => (lines, 0),
            Err(error) => {
                let dir = files.dir.display();
                tracing::warn!(%error, %dir, "cannot write the trace (record.dir); the next attempt is in a minute");
                (files.newest, files.failed) = (None, Some(Instant::now()));
                (0, lines)
            }
        }
    }

    /// Ends the newest file. Without its end, it still has all lines, but the `zstd` tool reports an error. Blocks.
    pub(crate) fn finish(&self) {
        let _ = self.files.lock().newest.take().map(TraceFile::finish);
    }
}

type TraceFile = zstd::stream::Encoder<'static, File>;

/// The folder of the trace.
struct TraceFiles {
    dir: PathBuf,
    max_bytes: u64,
    newest: Option<TraceFile>,
    /// Time of the last failed write.
    failed: Option<Instant>,
}

impl TraceFiles {
    fn write(&mut self, prompts: &[RecordedPrompt]) -> io::Result<()> {
        // An operator can have deleted the file or the folder.
        self.newest.take_if(|file| file.get_ref().metadata().is_ok_and(|file| file.nlink() == 0));
        let mut line = Vec::new();
        for prompt in prompts {
            line.clear();
            serde_json::to_writer(&mut line, prompt)?;
            line.push(b'\n');
            let mut file = match self.newest.take() {
                Some(file) if file.get_ref().metadata()?.len() < self.max_bytes / FILES => file,
                Some(full) => full.finish().and_then(|_| self.begin_file())?,
                None => self.begin_file()?,
            };
            file.write_all(&line)?;
            self.newest = Some(file);
        }
        // After this, a reader gets all lines, also if the node is killed.
        self.newest.as_mut().map_or(Ok(()), TraceFile::flush)
    }

    /// Deletes the oldest files until a new one fits, and creates it.
    fn begin_file(&self) -> io::Result<TraceFile> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let files = trace_files(&self.dir)?;
        let mut used: u64 = files.iter().map(|(_, bytes)| bytes).sum();
        for (time, bytes) in &files {
            // A file can exceed its share by one line and the buffer of the compression, so two shares are kept free.
            if used <= self.max_bytes - 2 * (self.max_bytes / FILES) && *bytes > 0 {
                continue;
            }
            fs::remove_file(self.path(*time))?;
            used -= bytes;
        }
        let time = files.last().map_or(0, |(newest, _)| newest.saturating_add(1)).max(Clock::unix_ms());
        let file = File::options().write(true).create_new(true).mode(0o600).open(self.path(time))?;
        let mut encoder = TraceFile::new(file, 1)?;
        encoder.window_log(WINDOW_LOG)?;
        encoder.long_distance_matching(true)?;
        Ok(encoder)
    }

    fn path(&self, unix_ms: u64) -> PathBuf {
        self.dir.join(file_name(unix_ms))
    }
}

fn file_name(unix_ms: u64) -> String {
    format!("{}{unix_ms:013}{}", FILE_NAME.0, FILE_NAME.1)
}

/// Returns time and size of the files of a trace, the oldest first. Other files in the folder are left out.
fn trace_files(dir: &Path) -> io::Result<Vec<(u64, u64)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let time = name.strip_prefix(FILE_NAME.0).and_then(|rest| rest.strip_suffix(FILE_NAME.1)?.parse().ok());
        if let Some(time) = time.filter(|time| file_name(*time) == name) {
            files.push((time, entry.metadata()?.len()));
        }
    }
    files.sort_unstable();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::telemetry::MIN_BYTES;

    fn prompt(blocks: usize) -> RecordedPrompt {
        RecordedPrompt {
            unix_ms: 1,
            request: None,
            session: None,
            model: "m".into(),
            kind: "chat",
            ends: false,
            due_in_ms: None,
            input_length: 16 * blocks as u64,
            block_size: 16,
            hash_ids: (0..blocks).map(|_| rand::random()).collect(),
        }
    }

    fn recorder(dir: &Path) -> Recorder {
        Recorder::open(&RecordSection { dir: Some(dir.into()), max_bytes: MIN_BYTES }).unwrap().unwrap()
    }

    #[test]
    fn the_files_never_exceed_their_limit_and_other_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("trace-7.jsonl.zst"), "of a user").unwrap();
        let recorder = recorder(dir.path());
        let mut used = 0;
        // Random ids cannot be compressed, so these are more than twice the limit.
        for _ in 0..64 {
            assert!(recorder.add(prompt(65_536)));
            assert_eq!(recorder.write(), (1, 0));
            used = trace_files(dir.path()).unwrap().iter().map(|(_, bytes)| bytes).sum();
            assert!(used <= MIN_BYTES.0, "{used}");
        }
        assert!(used > MIN_BYTES.0 / 2, "{used}");
        assert!(dir.path().join("trace-7.jsonl.zst").exists());
    }

    #[test]
    fn a_deleted_folder_is_made_again() {
        let dir = tempfile::tempdir().unwrap();
        let recorder = recorder(dir.path());
        fs::remove_dir_all(dir.path()).unwrap();
        assert!(recorder.add(prompt(1)));
        assert_eq!(recorder.write(), (1, 0));
        assert!(matches!(trace_files(dir.path()).unwrap()[..], [(_, 1..)]));
    }

    #[test]
    fn a_full_queue_and_a_failed_write_drop_lines() {
        let dir = tempfile::tempdir().unwrap();
        let (trace, recorder) = (dir.path().join("trace"), recorder(&dir.path().join("trace")));
        let added = (0..20).filter(|_| recorder.add(prompt(65_536))).count();
        assert_eq!(added, 15);
        fs::remove_dir_all(&trace).and_then(|()| fs::write(&trace, "not a folder")).unwrap();
        assert_eq!(recorder.write(), (0, 15));
        fs::remove_file(&trace).unwrap();
        assert!(recorder.add(prompt(1)));
        assert_eq!(recorder.write(), (0, 1), "the next attempt is in a minute");
    }
}
