//! The commands of `kvkeep` that another program runs. That program replaces this process, so it gets the signals, and its
//! exit code is that of the command.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kvkeep_help::KVKEEP;
use rustix::fs::{Access, access};

use crate::failure::Failure;

/// Set for the Python package's script, because a wrapper such as a shim of pyenv can lead back here.
const SENT_TO_PYTHON: &str = "_KVKEEP_SENT_TO_PYTHON";
/// A package of an older release passes the commands that it lacks back to this program.
const NEEDS_PYTHON: &str = "needs the Python package, which is not on the PATH or is too old";
const GET_PYTHON: &str = "activate its environment, or install it: pip install kvkeep-*.whl";

pub struct Delegate {
    pub name: &'static str,
    pub about: &'static str,
    runner: Runner,
}

#[derive(Clone, Copy)]
enum Runner {
    /// The command is this program.
    Program(&'static str),
    /// The command is one of `kvkeep-bench`.
    Planner,
    /// The command is in the Python package.
    Python,
}

const fn delegate(name: &'static str, runner: Runner, about: &'static str) -> Delegate {
    Delegate { name, about, runner }
}

pub const ALL: &[Delegate] = &[
    delegate("serve", Runner::Python, "Serve a model with vLLM or llama.cpp, and keep its KV cache"),
    delegate("chat", Runner::Python, "Chat through the gateway, or continue a stored conversation"),
    delegate("check", Runner::Python, "Test and measure this machine's GPUs and network cards, and write a report"),
    delegate(
        "server",
        Runner::Program("kvkeepd"),
        "Run a storage server without an engine, or check its configuration",
    ),
    delegate(
        "gateway",
        Runner::Program("kvkeep-gateway"),
        "Store the conversations of OpenAI clients, in front of an engine",
    ),
    delegate("agent", Runner::Program("kvkeep-agent"), "Keep blocks in the memory of GPUs, or test the GPUs"),
    delegate("plan", Runner::Planner, "Predict hit rate, time to first token and cost for a workload"),
    delegate("plan-archive", Runner::Planner, "Compute nodes and cost for many users with archived sessions"),
    delegate("plan-conversations", Runner::Planner, "Compute the cost for many users with messages in a database"),
    delegate("characterise", Runner::Planner, "Describe a trace as a workload for `plan`"),
    delegate("bench", Runner::Program("kvkeep-bench"), "Replay traces, and measure servers, drives and policies"),
];

pub fn named(name: &OsStr) -> Option<&'static Delegate> {
    ALL.iter().find(|delegate| name == delegate.name)
}

impl Delegate {
    /// Returns only if the program cannot be started.
    pub fn run(&self, arguments: &[OsString]) -> Failure {
        let (program, called, first) = match self.runner {
            Runner::Python if arguments == ["--help"] && python_script().is_none() => self.exit_with_short_help(),
            Runner::Python => return run_in_python(self.name, arguments),
            Runner::Program(program) => (program, format!("{KVKEEP} {}", self.name), None),
            Runner::Planner => ("kvkeep-bench", KVKEEP.to_owned(), Some(self.name)),
        };
        match find(program) {
            Some(path) => replace_process(Command::new(path).arg0(called).args(first).args(arguments)),
            None => Failure::failed(format!(
                "`kvkeep {}` needs {program}, which is neither beside kvkeep nor on the PATH",
                self.name
            ))
            .advise("the wheel and the Debian package include all programs: see docs/getting-started/install.md"),
        }
    }

    /// Only the Python package knows the flags of its commands.
    fn exit_with_short_help(&self) -> ! {
        let Self { name, about, .. } = self;
        let help = format!("{about}\n\nUsage: {KVKEEP} {name} [flags]\n\nThis command {NEEDS_PYTHON}:\n{GET_PYTHON}\n");
        // Like clap's own help, it ignores a closed output.
        let _ = std::io::stdout().write_all(help.as_bytes());
        std::process::exit(0)
    }

    /// Returns the installed program that has the man pages of this command.
    pub fn program(&self) -> Option<PathBuf> {
        if let Runner::Program(program) = self.runner { find(program) } else { None }
    }

    /// Returns the names of this command's man page, and of the one that its program writes.
    pub fn pages(&self) -> (String, String) {
        let own = format!("{KVKEEP}-{}", self.name);
        let theirs = match self.runner {
            Runner::Program(program) => program.to_owned(),
            Runner::Planner => format!("kvkeep-bench-{}", self.name),
            Runner::Python => own.clone(),
        };
        (own, theirs)
    }
}

/// Starts the script `kvkeep` that pip has installed, if this program hides it on the PATH. Returns only if it cannot.
pub fn run_in_python(command: &str, arguments: &[OsString]) -> Failure {
    match python_script() {
        Some(script) => replace_process(Command::new(script).env(SENT_TO_PYTHON, "1").arg(command).args(arguments)),
        None => Failure::failed(format!("this use of `kvkeep {command}` {NEEDS_PYTHON}")).advise(format!(
            "{GET_PYTHON}\nwithout Python, `kvkeep server` runs a storage server, and `kvkeep gateway` stores conversations"
        )),
    }
}

fn python_script() -> Option<PathBuf> {
    if std::env::var_os(SENT_TO_PYTHON).is_some() {
        return None;
    }
    on_path(KVKEEP).find(|path| is_script(path))
}

fn replace_process(command: &mut Command) -> Failure {
    let error = command.exec();
    Failure::failed(format!("cannot start {}: {error}", command.get_program().display()))
}

/// Prefers the program of this installation, which has the same version.
fn find(program: &str) -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(program));
    beside.filter(|path| path.is_file()).or_else(|| on_path(program).next())
}

fn on_path(name: &str) -> impl Iterator<Item = PathBuf> {
    let folders: Vec<_> = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
    let paths = folders.into_iter().filter(|folder| folder.is_absolute()).map(move |folder| folder.join(name));
    paths.filter(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
}

fn is_script(path: &Path) -> bool {
    let mut start = [0; 2];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == *b"#!"
}
