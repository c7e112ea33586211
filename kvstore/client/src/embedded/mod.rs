//! Private servers. An endpoint `local:DIR` starts `kvkeepd` with this folder if none is running there. The client then
//! uses its Unix socket as for any other server. Programs with the same folder share the server. It ends after the last
//! program has disconnected, and keeps its blocks for the next start.
//!
//! ```text
//! if the socket answers: done
//! take start.lock (flock; the kernel releases it when its process ends)
//!   if the socket answers: done, another process started the server
//!   if the data folder is locked: a server is starting or stopping, wait for it
//!   otherwise: start kvkeepd and wait until it answers; if it ends, return the end of its log as the error
//! ```
//!
//! The server's lock on the data folder makes sure that there is only one server. `start.lock` only avoids unnecessary
//! processes.
//!
//! The server gets no `KVKEEP_*` variables. After a kill, it finds its blocks in `/dev/shm`. If no call restarts it,
//! another `kvkeepd` of the same user frees that memory after five minutes.

mod binary;
mod folder;
mod start;

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::size::ByteSize;
use kvkeep_input::units;
use parking_lot::Mutex;
use tokio::net::UnixStream;

use crate::error::{Error, ErrorKind, Result};
use crate::unix_socket;
use folder::ServerFolder;

pub use binary::KVKEEPD_VARIABLE;
pub use start::MAX_START;

/// Prefix of a local endpoint.
pub(crate) const SCHEME: &str = "local:";
/// Name of the socket in the folder.
const SOCKET: &str = "kvkeepd.sock";
/// Default of the parameter `idle`.
const DEFAULT_IDLE: Duration = Duration::from_secs(30);
/// The values of the parameter `idle` that a server accepts, besides 0.
const IDLE_RANGE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(30 * 24 * 3600);
/// Timeout for a connection to an existing socket.
const MAX_ANSWER: Duration = Duration::from_secs(2);
/// Time after a failed start in which the same client does not start another process.
const RESTART_PAUSE: Duration = Duration::from_secs(5);

/// The endpoint `local:DIR?dram=4GiB&nvme=50GiB&idle=30` of a private server: its folder and its settings.
///
/// | parameter | meaning | where it is left out |
/// |---|---|---|
/// | `dram` | memory for blocks | what `kvkeepd` chooses: a quarter of what is available, at most half of `/dev/shm` |
/// | `ready` | how much of `dram` is allocated in advance | the default of `dram.ready_bytes` |
/// | `nvme` | disk for blocks; `off`: none | what `kvkeepd` chooses: half of what is free, at most 64 GiB |
/// | `idle` | time without a connection after which the server ends, in seconds or as in `5min`; 0: never | 30 |
///
/// The parameters apply when the server starts. If a server with other parameters is running already, the client uses
/// it and logs the differences.
#[derive(Clone, Debug)]
pub struct LocalEndpoint {
    folder: ServerFolder,
    dram: Option<ByteSize>,
    ready: Option<ByteSize>,
    nvme: Option<Nvme>,
    idle: Option<Duration>,
    /// Time and error of the last failed start. All connections of a client share it.
    failed: Arc<Mutex<Option<(Instant, Error)>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Nvme {
    Off,
    Bytes(ByteSize),
}

impl FromStr for LocalEndpoint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text).map_err(|e| e.with("endpoint", text))
    }
}

impl LocalEndpoint {
    fn parse(text: &str) -> Result<Self> {
        let rest = text.strip_prefix(SCHEME).ok_or_else(|| Error::config("a local endpoint must start with local:"))?;
        let (folder, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let folder = match folder.strip_prefix("//") {
            Some(path) if path.starts_with('/') => path,
            Some(_) => return Err(Error::config("a local endpoint has no host: write local:/path/of/folder")),
            None => folder,
        };
        if folder.is_empty() {
            return Err(Error::config("a local endpoint names a folder: write local:/path/of/folder"));
        }
        if folder.starts_with('~') {
            return Err(Error::config("~ is not expanded in an endpoint: write the complete path of the folder"));
        }
        let folder = std::path::absolute(folder).map_err(|e| {
            Error::config("the path of the folder is relative, but there is no current folder: write the complete path")
                .caused_by(e)
        })?;
        let mut endpoint = Self {
            folder: ServerFolder::choose(folder),
            dram: None,
            ready: None,
            nvme: None,
            idle: None,
            failed: Arc::default(),
        };
        unix_socket::fits(&endpoint.socket())?;
        let mut seen = Vec::new();
        for (name, value) in form_urlencoded::parse(parameters.trim().as_bytes()) {
            let name = name.trim().to_ascii_lowercase();
            if seen.contains(&name) {
                return Err(Error::config("a parameter is given twice").with("parameter", name));
            }
            if value.contains('=') {
                return Err(Error::config("parameters must be separated by &").with("parameter", name));
            }
            endpoint.set(&name, value.trim())?;
            seen.push(name);
        }
        Ok(endpoint)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let size = || {
            let wrong = |why: String| Error::config("a parameter is not a valid size").with(name.to_owned(), why);
            match value.parse::<ByteSize>().map_err(wrong)? {
                ByteSize(0) => {
                    Err(Error::config("a size must be more than 0: leave the parameter out to let the server choose")
                        .with("parameter", name))
                }
                size => Ok(size),
            }
        };
        match name {
            "dram" => self.dram = Some(size()?),
            "ready" => self.ready = Some(size()?),
            "nvme" if value.eq_ignore_ascii_case("off") => self.nvme = Some(Nvme::Off),
            "nvme" => self.nvme = Some(Nvme::Bytes(size()?)),
            "idle" => {
                let wrong = || Error::config("idle must be a time from 100 ms to 30 days, or 0 for no limit");
                let idle =
                    units::duration(value, Some(Duration::from_secs(1))).map_err(|why| wrong().with("idle", why))?;
                if !idle.is_zero() && !IDLE_RANGE.contains(&idle) {
                    return Err(wrong().with("idle", value));
                }
                self.idle = Some(idle);
            }
            _ => {
                return Err(Error::config("unknown parameter: a local endpoint has dram, ready, nvme and idle")
                    .with("unknown", name));
            }
        }
        Ok(())
    }

    /// Returns the folder with the data, the socket and the log of the server. If other users can write to the named folder,
    /// this is its subfolder `kvkeep-UID`.
    pub fn folder(&self) -> &Path {
        &self.folder.path
    }

    /// Returns the path of the Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.folder().join(SOCKET)
    }

    /// Returns the arguments of `kvkeepd`.
    fn arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> =
            vec!["--data-dir".into(), self.folder().into(), "--unix-socket".into(), self.socket().into()];
        arguments.extend(["--listen", "off", "--detached"].map(OsString::from));
        let idle_unless_named = self.idle.is_none().then(|| idle_flag(DEFAULT_IDLE));
        for (flag, value) in idle_unless_named.into_iter().chain(self.settings()) {
            arguments.push(flag.into());
            arguments.extend(value.map(OsString::from));
        }
        arguments
    }

    /// Returns the flags for the given parameters with their values.
    fn settings(&self) -> Vec<(&'static str, Option<String>)> {
        let mut settings: Vec<_> = self.idle.map(idle_flag).into_iter().collect();
        settings.extend(self.dram.map(|bytes| ("--dram-bytes", Some(bytes.0.to_string()))));
        settings.extend(self.ready.map(|bytes| ("--dram-ready-bytes", Some(bytes.0.to_string()))));
        settings.extend(self.nvme.map(|nvme| match nvme {
            Nvme::Off => ("--no-nvme", None),
            Nvme::Bytes(bytes) => ("--nvme-bytes", Some(bytes.0.to_string())),
        }));
        settings
    }

    /// Compares the parameters with the arguments of a running server. Returns a description of each difference.
    fn differences(&self, running: &[String]) -> Vec<String> {
        let runs_with = |flag: &str| running.iter().position(|a| a == flag).map(|at| running.get(at + 1).cloned());
        let in_bytes = |size: &str| size.parse::<ByteSize>().ok().map(|size| size.0.to_string());
        let differs = |(flag, asked): (&'static str, Option<String>)| match (runs_with(flag), asked) {
            (Some(_), None) => None,
            (Some(Some(value)), Some(asked)) if value == asked || in_bytes(&value).as_ref() == Some(&asked) => None,
            (runs, asked) => Some(format!(
                "{flag}: requested {}, running with {}",
                asked.as_deref().unwrap_or("it"),
                runs.flatten().as_deref().unwrap_or("the default")
            )),
        };
        self.settings().into_iter().filter_map(differs).collect()
    }
}

fn idle_flag(idle: Duration) -> (&'static str, Option<String>) {
    ("--exit-when-idle-ms", Some(idle.as_millis().to_string()))
}

/// Starts the private server unless it is running, and returns the path of its socket. Of all processes that call this
/// at the same time, one starts the server, within [`MAX_START`]. If the future is dropped, a started server continues,
/// and the next call finds it.
///
/// `kvkeepd` is not found or does not start. The error has the end of its log. The next call tries again only after
/// some seconds.
pub async fn ensure(local: &LocalEndpoint) -> Result<PathBuf> {
    if let Some(stream) = connect(local).await? {
        warn_of_differences(local, stream).await;
        return Ok(local.socket());
    }
    if let Some((when, error)) = local.failed.lock().as_ref()
        && when.elapsed() < RESTART_PAUSE
    {
        return Err(error.clone());
    }
    let result = start::start(local).await;
    *local.failed.lock() = result.as_ref().err().map(|e| (Instant::now(), e.clone()));
    if let Some(stream) = result? {
        warn_of_differences(local, stream).await;
    }
    Ok(local.socket())
}

/// Connects to the private server. Starts it if it does not answer.
pub(crate) async fn dial(local: &LocalEndpoint, within: Duration) -> Result<UnixStream> {
    let socket = local.socket();
    match unix_socket::dial(&socket, within).await {
        Err(e) if e.kind() == ErrorKind::Unreachable => {}
        result => return checked(local, result?),
    }
    ensure(local).await?;
    checked(local, unix_socket::dial(&socket, within).await?)
}

/// Returns a connection unless its server belongs to another user.
fn checked(local: &LocalEndpoint, stream: UnixStream) -> Result<UnixStream> {
    let server = stream.peer_cred().map_err(|e| Error::broken().caused_by(e))?;
    local.folder.check_server(server.uid()).map(|()| stream)
}

/// Connects to the server. Returns `None` if none is running.
async fn connect(local: &LocalEndpoint) -> Result<Option<UnixStream>> {
    use std::io::ErrorKind as Io;
    match unix_socket::dial(&local.socket(), MAX_ANSWER).await {
        Ok(stream) => checked(local, stream).map(Some),
        Err(e) if matches!(e.io_cause(), Some(Io::NotFound | Io::ConnectionRefused | Io::NotADirectory)) => Ok(None),
        // The server has closed its socket before it accepted the connection, so it is ending.
        Err(e) if e.io_cause() == Some(Io::ConnectionReset) => Ok(None),
        Err(e) => {
            let what = "the embedded server does not answer: it hangs, or its folder belongs to another user";
            let cause = std::io::Error::from(e.io_cause().unwrap_or(Io::Other));
            Err(Error::new(ErrorKind::Unreachable, what).with("socket", local.socket().display()).caused_by(cause))
        }
    }
}

/// Logs if the running server has other parameters than this endpoint. The arguments of a server in another PID
/// namespace cannot be read.
async fn warn_of_differences(local: &LocalEndpoint, stream: UnixStream) {
    let Some(pid) = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0) else { return };
    let read = tokio::task::spawn_blocking(move || std::fs::read(format!("/proc/{pid}/cmdline")));
    let Ok(Ok(arguments)) = read.await else { return };
    let arguments: Vec<_> = arguments.split(|b| *b == 0).map(|a| String::from_utf8_lossy(a).into_owned()).collect();
    let differences = local.differences(&arguments);
    if !differences.is_empty() {
        tracing::warn!(
            folder = %local.folder().display(),
            differences = differences.join("; "),
            "the embedded server runs with other parameters. Yours apply after its next start"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_that_closes_its_socket_during_a_connect_is_no_error() {
        let folder = std::env::temp_dir().join(format!("kvkeep-ending-{}", rand::random::<u32>()));
        std::fs::create_dir(&folder).unwrap();
        let local: LocalEndpoint = format!("local:{}", folder.display()).parse().unwrap();
        let listener = std::os::unix::net::UnixListener::bind(local.socket()).unwrap();
        // The first future waits for the runtime after its system call, and then the second one runs.
        let (connected, ()) = tokio::join!(biased; connect(&local), async { drop(listener) });
        std::fs::remove_dir_all(&folder).unwrap();
        connected.unwrap();
    }

    #[test]
    fn an_endpoint_is_a_folder_with_parameters() {
        let plain: LocalEndpoint = "local:/kv".parse().unwrap();
        assert_eq!((plain.folder(), plain.socket()), (Path::new("/kv"), PathBuf::from("/kv/kvkeepd.sock")));
        assert_eq!((plain.dram, plain.nvme, plain.idle), (None, None, None));
        assert!(plain.arguments().contains(&"30000".into()), "{:?}", plain.arguments());
        let full: LocalEndpoint = "local:///kv?dram=4GiB&nvme=50GiB&idle=5".parse().unwrap();
        assert_eq!(full.folder(), Path::new("/kv"));
        assert_eq!(full.dram, Some(ByteSize::gib(4)));
        assert_eq!(full.nvme, Some(Nvme::Bytes(ByteSize::gib(50))));
        assert_eq!(full.idle, Some(Duration::from_secs(5)));
        let off: LocalEndpoint = "local:kv?nvme=off&idle=0".parse().unwrap();
        assert!(off.folder().is_absolute());
        assert_eq!((off.nvme, off.idle), (Some(Nvme::Off), Some(Duration::ZERO)));
    }

    #[test]
    fn ordinary_forms_start_the_same_server_and_the_path_stays_as_written() {
        let parsed = |query: &str| format!("local:/a+b%20c?{query}").parse::<LocalEndpoint>().unwrap();
        let clean = parsed("dram=1536MiB&nvme=off&idle=90");
        assert_eq!(clean.folder(), Path::new("/a+b%20c"));
        for query in [
            "dram=1.5G&nvme=OFF&idle=1.5min",
            "DRAM=1.5%20GiB& nvme = off&idle=1m+30s&\n",
            "dram=+1536MiB&nvme=off&idle=+90",
        ] {
            assert_eq!(parsed(query).arguments(), clean.arguments(), "{query}");
        }
    }

    #[test]
    fn what_is_wrong_with_an_endpoint_is_named() {
        let long = format!("local:/{}", "d".repeat(100));
        for (text, says) in [
            ("local:", "names a folder"),
            ("local:?dram=1GiB", "names a folder"),
            ("local:~/kv", "~"),
            ("local://host/kv", "no host"),
            ("local:/kv?drum=4GiB", "drum"),
            ("local:/kv?dram=4", ""),
            ("local:/kv?dram=many", "many"),
            ("local:/kv?dram", "dram"),
            ("local:/kv?dram=0", "more than 0"),
            ("local:/kv?dram=off", "off"),
            ("local:/kv?nvme=-1", "-1"),
            ("local:/kv?idle=soon", "soon"),
            ("local:/kv?idle=-1", "-1"),
            ("local:/kv?idle=4294967295", "30 days"),
            ("local:/kv?idle=5ms", "100 ms"),
            ("local:/kv?dram=1G,nvme=2G", "separated by &"),
            ("local:/kv?idle=1&idle=2", "twice"),
            (&long, "107 bytes"),
        ] {
            let result = text.parse::<LocalEndpoint>();
            if says.is_empty() {
                assert!(result.is_ok(), "{text}");
                continue;
            }
            let error = result.unwrap_err();
            assert!(error.to_string().contains(says), "{text}: {error}");
        }
    }

    #[test]
    fn a_running_server_is_compared_by_what_was_asked_for_only() {
        let arguments = |text: &str| -> Vec<String> {
            let local: LocalEndpoint = text.parse().unwrap();
            local.arguments().into_iter().map(|a| a.into_string().unwrap()).collect()
        };
        let running = arguments("local:/kv?dram=1GiB&nvme=off");
        let differences = |text: &str| text.parse::<LocalEndpoint>().unwrap().differences(&running);
        assert_eq!(differences("local:/kv?dram=1024MiB&nvme=off"), [""; 0]);
        assert_eq!(differences("local:/kv"), [""; 0]);
        assert_eq!(differences("local:/kv?dram=2GiB").len(), 1);
        let by_hand = ["--dram-bytes", "1GiB"].map(String::from);
        assert_eq!("local:/kv?dram=1024MiB".parse::<LocalEndpoint>().unwrap().differences(&by_hand), [""; 0]);
        let all = differences("local:/kv?dram=2GiB&nvme=1GiB&idle=1");
        assert_eq!(all.len(), 3, "{all:?}");
        assert!(all.iter().any(|d| d.contains("--nvme-bytes") && d.contains("running with the default")), "{all:?}");
    }
}
