//! Simulated power cuts of the real server.
//!
//! The server runs with the shim of `tests/powercut/shim.c`, which logs how to undo every change of its files. After the
//! server was killed, [`PowerCut::cut`] undoes a random selection of the changes that no flush covered. The result is a
//! state that a disk without power-loss protection can have after a power cut: each page of 4 KiB was written or not, and
//! the sizes and names are those of any moment since the last flush of the file and its folder.

mod log;
mod undo;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::Node;
pub use undo::CutLosses;

/// Source code of the shim.
const SHIM: &str = include_str!("../../powercut/shim.c");

/// Time that a flush takes with the shim, in microseconds. It is long enough that many cuts happen during a flush.
const FLUSH_US: u32 = 300;

/// The power switch of a node.
pub struct PowerCut {
    log: PathBuf,
    watched: PathBuf,
}

/// Returns the compiled shim.
///
/// # Errors
/// If there is no C compiler.
pub fn shim() -> Result<&'static Path, &'static str> {
    static LIBRARY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    LIBRARY.get_or_init(compile).as_deref().map_err(String::as_str)
}

/// Compiles the shim to a file whose name has a hash of the source. The file stays for later tests. Other test programs can
/// create it at the same time, so it gets its name when it is complete.
fn compile() -> Result<PathBuf, String> {
    let folder = crate::node::disk_folder();
    let name = format!("powercut-{:08x}.so", SHIM.bytes().fold(0, |h, b| crate::payload::mix(h ^ u64::from(b))) as u32);
    let library = folder.path().with_file_name(name);
    if library.exists() {
        return Ok(library);
    }
    let (source, built) = (folder.path().join("shim.c"), folder.path().join("shim.so"));
    fs::write(&source, SHIM).expect("the source code of the shim can be written");
    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".into());
    let arguments = ["-shared", "-fPIC", "-O1", "-Wall", "-Wextra", "-Werror", "-o"];
    let run = Command::new(&compiler).args(arguments).arg(&built).arg(&source).output();
    let output = run.map_err(|e| format!("no C compiler ({compiler}: {e})"))?;
    // If a compiler exists and fails, the shim has a bug. The tests must not be skipped then.
    assert!(output.status.success(), "the shim does not compile: {}", String::from_utf8_lossy(&output.stderr));
    fs::rename(built, &library).expect("the shim can be renamed");
    Ok(library)
}

impl PowerCut {
    /// Prepares a node that does not run yet for power cuts. The node uses `pread` and `pwrite`, because the shim does not
    /// see io_uring.
    ///
    /// # Errors
    /// If there is no shim.
    ///
    /// # Panics
    /// If the folders of the node cannot be created.
    pub fn under(node: &mut Node) -> Result<Self, &'static str> {
        let shim = shim()?;
        fs::create_dir_all(node.data_dir()).expect("the data folder can be created");
        let watched = fs::canonicalize(node.data_dir()).expect("the data folder exists");
        let log = node.beside("undo.log");
        let text = |path: &Path| path.display().to_string();
        let options = node.options_mut();
        options.no_io_uring = true;
        options.environment = vec![
            ("LD_PRELOAD".into(), text(shim)),
            ("KVKEEP_POWERCUT_DIR".into(), text(&watched)),
            ("KVKEEP_POWERCUT_LOG".into(), text(&log)),
            ("KVKEEP_POWERCUT_FLUSH_US".into(), FLUSH_US.to_string()),
        ];
        Ok(Self { log, watched })
    }

    /// From the next start on, flushes of some files succeed without keeping anything. These are the files whose path
    /// contains one of `paths`. A path with `$` at its end must match the end, and of two paths with `*` between them both
    /// must match.
    pub fn ignore_flushes_of(&self, node: &mut Node, paths: &str) {
        node.options_mut().environment.push(("KVKEEP_POWERCUT_IGNORE_FSYNC".into(), paths.into()));
    }

    /// From the next start on, the server is killed at its flush or rename with this number, counted from 1.
    pub fn kill_at(&self, node: &mut Node, step: u64) {
        node.options_mut().environment.push(("KVKEEP_POWERCUT_KILL_AT".into(), step.to_string()));
    }

    /// Prepares [`Self::fail`] for files whose path contains `path`, from the next start on.
    pub fn may_fail(&self, node: &mut Node, path: &str) {
        node.options_mut().environment.push(("KVKEEP_POWERCUT_FAIL".into(), path.into()));
    }

    /// Makes such calls fail with EIO from now on, or succeed again.
    ///
    /// # Panics
    /// If the shim cannot be controlled.
    pub fn fail(&self, call: Fails, failing: bool) {
        let order = self.order(&format!("fail-{}", call.word()));
        match failing {
            true => fs::write(order, []).expect("a command for the shim can be written"),
            false => fs::remove_file(order).expect("a command for the shim can be removed"),
        }
    }

    /// Stops the next `create`, `delete` or `list` of a path with this text, before it takes effect. The path can be anywhere.
    ///
    /// # Panics
    /// If the shim cannot be controlled.
    pub fn hold(&self, call: &str, path: &str) {
        std::os::unix::fs::symlink(path, self.order(&format!("hold-{call}"))).expect("a command can be written");
    }

    /// Waits until a call has been stopped.
    pub async fn held(&self) {
        kvkeep_waiting::eventually("a call is held", async || self.order("held").is_symlink()).await;
    }

    /// Lets the stopped call go on.
    ///
    /// # Panics
    /// If there is none.
    pub fn release(&self) {
        fs::remove_file(self.order("held")).expect("a call is held");
    }

    fn order(&self, name: &str) -> PathBuf {
        self.log.with_added_extension(name)
    }

    /// Kills the server, and undoes changes that no flush covered, as `cut` says. The memory of the server is lost too.
    /// After [`Self::under`], every run of the server must end with this function.
    ///
    /// # Panics
    /// If the log cannot be read, or a change cannot be undone.
    pub fn cut(&self, node: &mut Node, cut: Cut) -> CutLosses {
        node.kill();
        self.cut_after_kill(node, cut)
    }

    /// As [`Self::cut`], for a server that was killed already.
    ///
    /// # Panics
    /// As [`Self::cut`].
    pub fn cut_after_kill(&self, node: &Node, cut: Cut) -> CutLosses {
        let lost = take_back(&self.log, &self.watched, cut);
        for arena in crate::leaks::names(node.dram_dir()) {
            fs::remove_dir_all(node.dram_dir().join(arena)).expect("the files of the DRAM tier can be removed");
        }
        lost
    }
}

/// System calls that can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fails {
    /// Reads with an offset.
    Read,
    /// Writes.
    Write,
    /// Flushes.
    Flush,
}

impl Fails {
    const fn word(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
        }
    }
}

/// Selection of the changes that are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// All changes that no flush covered.
    Everything,
    /// A random selection with this seed.
    Seeded(u64),
}

/// Undoes changes of the log in the folder `watched`, and removes the log.
fn take_back(log: &Path, watched: &Path, cut: Cut) -> CutLosses {
    let mut graves = log.to_owned().into_os_string();
    graves.push(".graves");
    let graves = PathBuf::from(graves);
    let records = log::read(log);
    let lost = undo::undo(&records, watched, &graves, cut);
    fs::remove_file(log).expect("the log can be removed");
    fs::remove_dir_all(graves).expect("the saved files can be removed");
    lost
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs::File;
    use std::io::Write as _;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    const FOLDER: &str = "KVKEEP_POWERCUT_CHILD";
    const PAGE: usize = 4096;

    /// Changes files as a process with the shim before its power is cut. This is no test: the next test runs this program
    /// again for it.
    #[test]
    #[ignore = "the next test runs it"]
    fn child() {
        let Ok(folder) = std::env::var(FOLDER) else { return };
        let at = |name: &str| Path::new(&folder).join(name);
        let sync_names = || File::open(&folder).unwrap().sync_all().unwrap();
        let new = |name: &str, data: &[u8]| {
            let mut file = File::create(at(name)).unwrap();
            file.write_all(data).unwrap();
            file
        };
        // Flushed, with the names.
        let pages = new("pages", &[b'a'; 2 * PAGE]);
        pages.sync_data().unwrap();
        new("renamed", b"old").sync_all().unwrap();
        new("removed", b"kept").sync_all().unwrap();
        sync_names();
        // Not flushed.
        pages.write_all_at(&[b'b'; PAGE], 0).unwrap();
        pages.write_all_at(&[b'c'; PAGE], 2 * PAGE as u64).unwrap();
        new("nameless", b"flushed under a name that is not").sync_all().unwrap();
        new("renamed.new", b"new").sync_all().unwrap();
        fs::rename(at("renamed.new"), at("renamed")).unwrap();
        fs::remove_file(at("removed")).unwrap();
        fs::create_dir(at("folder")).unwrap();
        std::process::abort();
    }

    /// Returns a description of the folder after a cut.
    fn after(cut: Cut) -> Result<BTreeSet<String>, &'static str> {
        let shim = shim()?;
        let folder = crate::node::disk_folder();
        let (watched, log) = (folder.path().join("watched"), folder.path().join("log"));
        fs::create_dir(&watched).unwrap();
        let status = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "powercut::tests::child", "--ignored", "--nocapture"])
            .env(FOLDER, &watched)
            .env("LD_PRELOAD", shim)
            .env("KVKEEP_POWERCUT_DIR", &watched)
            .env("KVKEEP_POWERCUT_LOG", &log)
            .output()
            .unwrap()
            .status;
        assert!(status.code().is_none(), "the child must abort and not fail: {status}");
        take_back(&log, &watched, cut);
        let mut state = BTreeSet::new();
        for name in crate::leaks::names(&watched) {
            let data = fs::read(watched.join(&name)).unwrap_or_default();
            let pages: String = data.chunks(PAGE).map(|page| char::from(page[0])).collect();
            assert!(
                data.chunks(PAGE).all(|page| page.len() < PAGE || page.iter().all(|b| *b == page[0])),
                "a torn page"
            );
            state.insert(format!(
                "{name}={}",
                if name == "pages" { &pages } else { std::str::from_utf8(&data).unwrap() }
            ));
        }
        Ok(state)
    }

    #[test]
    fn the_shim_loses_what_no_flush_covered_and_nothing_else() {
        let everything = match after(Cut::Everything) {
            Ok(state) => state,
            Err(why) => return crate::skipped(why),
        };
        assert_eq!(everything, ["pages=aa", "removed=kept", "renamed=old"].map(String::from).into());
        let mut all = BTreeSet::new();
        for seed in 0..48 {
            all.extend(after(Cut::Seeded(seed)).expect("there is a shim"));
        }
        // Expect each change alone, and no others. `\0`: a page of a file that grew, but whose bytes were not written.
        let expected = [
            "folder=",
            "nameless=flushed under a name that is not",
            "pages=aa",
            "pages=aac",
            "pages=aa\0",
            "pages=ba",
            "pages=bac",
            "pages=ba\0",
            "removed=kept",
            "renamed.new=new",
            "renamed=new",
            "renamed=old",
        ];
        assert_eq!(all, expected.map(String::from).into());
    }
}
