//! Starts and stops the processes of a benchmark: `kvkeepd`, or this program as a reference server.

use std::ffi::OsString;
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;
use kvkeep_client::{ClientConfig, OnUnreachable};
use serde::Serialize;
use tempfile::{NamedTempFile, TempDir};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::measure::cpu_seconds;

/// Time limit for a start.
const READY_WAIT: Duration = Duration::from_secs(120);
/// Time limit for a stop after SIGTERM.
const DRAIN_WAIT: Duration = Duration::from_secs(60);
/// Deadline of calls. Engines use shorter ones, but a benchmark measures how long a call takes.
const MAX_CALL: Duration = Duration::from_secs(600);
/// Text that a process prints before its address when it is ready.
const READY: &str = " ready listen=";
/// Number of log lines that are shown if a start fails.
const LOG_LINES: usize = 20;
/// Number of attempts to find free ports.
const PORT_ATTEMPTS: usize = 1000;
/// Folder of a file system in memory.
const SHARED_MEMORY: &str = "/dev/shm";

/// Flags of every command that starts nodes.
#[derive(Args, Clone, Debug, Default, Serialize)]
pub struct NodeArgs {
    /// Server program [default: kvkeepd in the folder of this program]
    #[arg(long, value_name = "FILE", help_heading = "Nodes")]
    pub kvkeepd: Option<PathBuf>,
    /// Folder for the data of the nodes, which is kept [default: temporary folders next to this program]
    #[arg(long, value_name = "DIR", help_heading = "Nodes")]
    pub data_dir: Option<PathBuf>,
}

/// A program that can be started several times.
#[derive(Clone, Debug)]
pub struct Program {
    /// The executable file.
    pub path: PathBuf,
    /// Its arguments, without the address.
    args: Vec<OsString>,
    /// Folder with its data and its log.
    pub folder: PathBuf,
    /// Removed after the last process has ended.
    _folders: Arc<Vec<TempDir>>,
}

/// A running server. It is killed when this is dropped.
pub struct Node {
    child: Child,
    /// Process id.
    pub pid: u32,
    /// Address as `host:port`.
    pub listen: String,
    /// Time from the start until it was ready.
    pub start_took: Duration,
    /// The program, to start it again.
    pub program: Program,
}

impl NodeArgs {
    /// Starts a node with these settings in TOML. `part` is the name of its folder if a command starts several nodes.
    pub async fn start(&self, part: &str, settings: &str) -> anyhow::Result<Node> {
        self.start_with(part, settings, &[]).await
    }

    /// As [`Self::start`], with further arguments.
    pub async fn start_with(&self, part: &str, settings: &str, arguments: &[&str]) -> anyhow::Result<Node> {
        let own = std::env::current_exe().context("cannot find the path of this program")?;
        let path = self.kvkeepd.clone().unwrap_or_else(|| own.with_file_name("kvkeepd"));
        if !path.is_file() {
            bail!("{} does not exist: build it with `make build`, or set --kvkeepd", path.display());
        }
        let mut folders = Vec::new();
        let mut args: Vec<OsString> = arguments.iter().map(OsString::from).collect();
        let folder = match &self.data_dir {
            Some(named) => named.join(part),
            None => {
                let beside = temporary(own.parent().unwrap_or(Path::new(".")));
                folders.push(beside.or_else(|_| temporary(&std::env::temp_dir())).context("a folder for its data")?);
                // A killed node leaves the files of its arena. They go to this folder, so that they are removed too.
                if let Ok(arena) = temporary(Path::new(SHARED_MEMORY)) {
                    args.extend(["--dram-dir".into(), arena.path().into()]);
                    folders.push(arena);
                }
                folders[0].path().to_owned()
            }
        };
        std::fs::create_dir_all(&folder).with_context(|| format!("folder {}", folder.display()))?;
        let config = folder.join("bench.toml");
        std::fs::write(&config, settings).with_context(|| format!("settings {}", config.display()))?;
        args.extend(["--config".into(), config.into(), "--data-dir".into(), folder.clone().into()]);
        Program { path, args, folder, _folders: Arc::new(folders) }.start(&free_address()?).await
    }
}

/// Returns an address whose port and the next one are free, for gRPC and the block protocol. Both are below the range from which the kernel
/// chooses ports for connections. So no connection takes them while a node restarts.
pub fn free_address() -> anyhow::Result<String> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let ports = std::iter::repeat_with(|| rand::random_range(10_000..16_000) * 2).take(PORT_ATTEMPTS);
    let port = ports.into_iter().find(|port| is_free(*port) && is_free(port + 1)).context("no free port")?;
    Ok(format!("127.0.0.1:{port}"))
}

/// Writes a secret or tokens into a file that only this user can read, as a node requires.
pub fn secret_file(text: &str) -> anyhow::Result<NamedTempFile> {
    let file = NamedTempFile::new().context("a file for a secret")?;
    std::fs::write(&file, text)?;
    Ok(file)
}

/// Makes a folder next to `folder`. The system's folder for temporary files can be in memory.
fn temporary(folder: &Path) -> std::io::Result<TempDir> {
    tempfile::Builder::new().prefix("kvkeep-bench-").tempdir_in(folder)
}

impl Program {
    /// Starts this program again as a server with these arguments.
    pub async fn start_own(args: &[&str]) -> anyhow::Result<Node> {
        let folder = tempfile::tempdir().context("a folder for a log")?;
        let program = Self {
            path: std::env::current_exe().context("cannot find the path of this program")?,
            args: args.iter().map(OsString::from).collect(),
            folder: folder.path().to_owned(),
            _folders: Arc::new(vec![folder]),
        };
        program.start(&free_address()?).await
    }

    /// Starts the program on `listen` and waits until it is ready.
    pub async fn start(&self, listen: &str) -> anyhow::Result<Node> {
        let log = File::options().create(true).append(true).open(self.log());
        let log = log.with_context(|| format!("log {}", self.log().display()))?;
        let began = Instant::now();
        let mut child = Command::new(&self.path)
            .args(&self.args)
            .args(["--listen", listen])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start {}", self.path.display()))?;
        let pid = child.id().context("the process is gone")?;
        let mut lines = BufReader::new(child.stdout.take().context("its output is piped")?).lines();
        let ready = async {
            while let Some(line) = lines.next_line().await? {
                if let Some((_, listen)) = line.split_once(READY) {
                    return Ok(listen.trim().to_owned());
                }
            }
            bail!("it ended before it was ready")
        };
        let listen = match tokio::time::timeout(READY_WAIT, ready).await {
            Ok(Ok(listen)) => listen,
            Ok(Err(e)) => return Err(e.context(self.failed())),
            Err(_) => bail!("not ready after {READY_WAIT:?}. {}", self.failed()),
        };
        // Reads all further output, because the process would wait if nobody did.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Ok(Node { child, pid, listen, start_took: began.elapsed(), program: self.clone() })
    }

    fn log(&self) -> PathBuf {
        self.folder.join("bench.log")
    }

    fn failed(&self) -> String {
        let log = std::fs::read_to_string(self.log()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        format!("{} did not start. The end of its log:\n{tail}", self.path.display())
    }
}

impl Node {
    /// Returns the endpoint for a client.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.listen)
    }

    /// Returns settings for a client that reports failed calls and waits long for replies.
    pub fn client_config(&self) -> ClientConfig {
        ClientConfig {
            on_unreachable: OnUnreachable::Errors,
            liveness_timeout: MAX_CALL,
            deadline: MAX_CALL,
            ..ClientConfig::to(self.endpoint())
        }
    }

    /// Returns its CPU time in seconds.
    pub fn cpu_seconds(&self) -> f64 {
        cpu_seconds(self.pid).unwrap_or_default()
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: rustix::process::Signal) -> anyhow::Result<()> {
        let pid = i32::try_from(self.pid).ok().and_then(rustix::process::Pid::from_raw).context("its process id")?;
        rustix::process::kill_process(pid, signal).with_context(|| format!("{signal:?}"))
    }

    /// Kills it with SIGKILL and waits for its end.
    pub async fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill().await.context("SIGKILL")
    }

    /// Stops it and starts it again at its address.
    pub async fn restart(self) -> anyhow::Result<Self> {
        let (program, listen) = (self.program.clone(), self.listen.clone());
        self.stop().await?;
        program.start(&listen).await
    }

    /// Stops it with SIGTERM and waits for its end.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.signal(rustix::process::Signal::TERM)?;
        match tokio::time::timeout(DRAIN_WAIT, self.child.wait()).await {
            Ok(status) => {
                let status = status.context("wait for its end")?;
                if !status.success() {
                    bail!("it ended with {status} after SIGTERM");
                }
                Ok(())
            }
            Err(_) => bail!("it did not end within {DRAIN_WAIT:?} of SIGTERM"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Program {
        let folder = tempfile::tempdir().unwrap();
        Program {
            path: "/bin/sh".into(),
            args: ["-c", script].map(OsString::from).to_vec(),
            folder: folder.path().to_owned(),
            _folders: Arc::new(vec![folder]),
        }
    }

    #[tokio::test]
    async fn a_process_that_ends_at_once_is_reported_with_its_log() {
        let why = shell("echo no such disk >&2").start("127.0.0.1:0").await.err().unwrap();
        assert!(format!("{why:#}").contains("no such disk"), "{why:#}");
    }

    #[tokio::test]
    async fn a_process_is_killed() {
        let node = shell("echo it ready listen=127.0.0.1:7; exec sleep 1000").start("127.0.0.1:0").await.unwrap();
        assert_eq!(node.endpoint(), "http://127.0.0.1:7");
        let pid = node.pid;
        node.kill().await.unwrap();
        assert!(cpu_seconds(pid).is_none());
    }
}
