//! A real `kvkeepd` process with its folders.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::{SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net as unix;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use kvkeep_client::{Client, ClientConfig, Transport, TransportPreference};
use kvkeep_waiting::{eventually, eventually_blocking, patience, stretched};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

/// Environment variable with the transport of all test clients: `socket` or `port`.
pub const TRANSPORT_VARIABLE: &str = "KVKEEP_TEST_TRANSPORT";
/// Number of log lines that are shown with a failure.
const LOG_LINES: usize = 40;

/// Returns the liveness timeout of test clients. Tests of the timeout set their own.
pub fn liveness_timeout() -> Duration {
    stretched(Duration::from_secs(10))
}

/// Settings of a test node. [`Options::default`] is small and fast.
#[derive(Clone, Debug)]
pub struct Options {
    /// Address for gRPC.
    pub listen: String,
    /// Size of the DRAM tier.
    pub dram_bytes: u64,
    /// Size of the NVMe tier.
    pub nvme_bytes: u64,
    /// Use `pread` and `pwrite` instead of io_uring.
    pub no_io_uring: bool,
    /// Lines `tenant token [admin]` of the tokens file. Empty: every client has the tenant `default`.
    pub tokens: Vec<String>,
    /// Further settings of the section `[dram]`, in TOML.
    pub arena: String,
    /// Further settings of the section `[cluster]`, in TOML.
    pub cluster: String,
    /// Further settings of the section `[limits]`, in TOML.
    pub limits: String,
    /// Settings of the section `[log]`, in TOML.
    pub log: String,
    /// Further settings of the section `[nvme]`, in TOML.
    pub nvme: String,
    /// Further sections of the configuration, in TOML.
    pub sections: String,
    /// Further arguments.
    pub arguments: Vec<String>,
    /// Further environment variables.
    pub environment: Vec<(String, String)>,
    /// A command that gets the path and the arguments of the server, and ends by running it (`exec`).
    pub wrapper: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:0".into(),
            dram_bytes: 128 << 20,
            nvme_bytes: 256 << 20,
            no_io_uring: false,
            tokens: Vec::new(),
            arena: String::new(),
            cluster: String::new(),
            limits: String::new(),
            log: String::new(),
            nvme: String::new(),
            sections: String::new(),
            arguments: Vec::new(),
            environment: Vec::new(),
            wrapper: Vec::new(),
        }
    }
}

/// A node, running or not. Dropping it kills the server and removes its folders.
pub struct Node {
    options: Options,
    /// Folder on a disk for everything except the DRAM tier.
    folder: TempDir,
    /// Folder for the DRAM tier, on tmpfs if there is one.
    memory: TempDir,
    child: Option<Child>,
    address: Option<SocketAddr>,
    lives: u32,
}

/// Returns the transport of test clients: that of [`TRANSPORT_VARIABLE`], or the fastest one.
///
/// # Panics
/// If the variable has another value.
pub fn transport() -> TransportPreference {
    match std::env::var(TRANSPORT_VARIABLE).as_deref() {
        Err(_) => TransportPreference::Fastest,
        Ok("socket") => TransportPreference::Only(Transport::Socket),
        Ok("port") => TransportPreference::Only(Transport::Port),
        Ok(other) => panic!("{TRANSPORT_VARIABLE} must be socket or port, and it is {other:?}"),
    }
}

/// Returns the path of the program `name`.
///
/// # Panics
/// If it was not built.
pub fn binary(name: &str) -> PathBuf {
    let path = profile_folder().join(name);
    assert!(path.is_file(), "{} is missing: run `make programs` first", path.display());
    path
}

/// Returns the folder `target/<profile>`.
fn profile_folder() -> PathBuf {
    let program = std::env::current_exe().expect("the path of this program is known");
    let folder = program.parent().expect("a program is in a folder");
    if !folder.ends_with("out") {
        return folder.to_owned();
    }
    folder.ancestors().nth(4).expect("a test program is in target/<profile>/build/<package>/<hash>/out").to_owned()
}

/// Returns an address for a node that will be restarted on it. Its port, and the next one for the block protocol, are below
/// the range from which the kernel chooses free ports. So no other program gets them during the restart.
///
/// # Panics
/// If no such ports are free.
pub fn address_to_keep() -> String {
    // A port looks free while its node has not started or restarts. An abstract socket reserves it against all other tests, and the
    // kernel releases that when this process ends.
    let reserve = |port: u16| {
        let name = unix::SocketAddr::from_abstract_name(format!("kvkeep-test-port-{port}"));
        name.and_then(|name| unix::UnixDatagram::bind_addr(&name)).map(std::mem::forget).is_ok()
    };
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    // kvkeep-bench takes its ports from 20,000 on.
    let mut ports = std::iter::repeat_with(|| rand::random_range(5_000..10_000) * 2).take(1000);
    let port = ports.find(|&port| reserve(port) && is_free(port) && is_free(port + 1));
    format!("127.0.0.1:{}", port.expect("two free ports"))
}

/// Returns a new folder on a disk. It is in the build folder, because `/tmp` can be in memory.
///
/// # Panics
/// If the folder cannot be created.
pub fn disk_folder() -> TempDir {
    let tests = profile_folder().join("../tmp");
    fs::create_dir_all(&tests).expect("target/tmp can be created");
    let tests = fs::canonicalize(tests).expect("target/tmp exists");
    tempfile::Builder::new().prefix("kvkeep-").tempdir_in(tests).expect("a folder can be created in target/tmp")
}

impl Node {
    /// Creates a node with new folders, but does not start it.
    ///
    /// # Panics
    /// If the folders cannot be created.
    pub fn new(options: Options) -> Self {
        let shm = Path::new("/dev/shm");
        let folder = disk_folder();
        let memory = match shm.is_dir() {
            true => tempfile::Builder::new().prefix("kvkeep-test-").tempdir_in(shm),
            false => tempfile::tempdir_in(folder.path()),
        };
        Self {
            options,
            memory: memory.expect("a folder for the DRAM tier can be created"),
            folder,
            child: None,
            address: None,
            lives: 0,
        }
    }

    /// Creates and starts a node with new folders.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start(options: Options) -> Self {
        let mut node = Self::new(options);
        node.restart();
        node
    }

    /// Returns the data folder.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns the folder of the segment files.
    pub fn segments_dir(&self) -> PathBuf {
        self.data_dir().join("nvme/segments")
    }

    /// Returns the folder of the NVMe index (RocksDB).
    pub fn index_dir(&self) -> PathBuf {
        self.data_dir().join("nvme/index")
    }

    /// Returns the folder in which the server creates the folder for its memory.
    pub fn dram_dir(&self) -> &Path {
        self.memory.path()
    }

    /// Returns a path next to the data folder, on the same file system.
    pub fn beside(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the settings.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the settings, to change them before the next start.
    pub fn options_mut(&mut self) -> &mut Options {
        &mut self.options
    }

    /// Returns the address of the server as `host:port`.
    ///
    /// # Panics
    /// If the server does not run.
    pub fn endpoint(&self) -> String {
        self.address.expect("the server runs").to_string()
    }

    /// Whether the server was started, and neither killed nor terminated since.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the TCP port of the block protocol.
    ///
    /// # Panics
    /// If the server has none.
    pub async fn block_port(&self) -> u16 {
        let port = self.client().await.hello().block_port;
        assert_ne!(port, 0, "the server has no block port");
        port
    }

    /// Connects a client with default settings.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client(&self) -> Client {
        self.client_with(|_| {}).await
    }

    /// Connects a client whose settings are changed by `change`.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client_with(&self, change: impl FnOnce(&mut ClientConfig)) -> Client {
        let mut config = ClientConfig::to(self.endpoint());
        // Tests must see a lost server as an error. A slow reply of a busy machine must not count as one.
        config.on_unreachable = kvkeep_client::OnUnreachable::Errors;
        config.liveness_timeout = liveness_timeout();
        config.deadline = stretched(config.deadline);
        config.connect_timeout = stretched(config.connect_timeout);
        config.transport = transport();
        change(&mut config);
        Client::connect(config).await.unwrap_or_else(|e| panic!("cannot connect: {e}\n{}", self.log()))
    }

    /// Returns the command that starts the server, without redirection of its output.
    fn command(&self) -> Command {
        let config = self.write_config();
        let server = binary("kvkeepd");
        let mut command = match self.options.wrapper.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(server);
                command
            }
            None => Command::new(server),
        };
        command.arg("--config").arg(config);
        command.arg("--data-dir").arg(self.data_dir());
        command.arg("--dram-dir").arg(self.memory.path());
        command.args(["--listen", &self.options.listen]);
        command.arg("--dram-bytes").arg(self.options.dram_bytes.to_string());
        command.arg("--nvme-bytes").arg(self.options.nvme_bytes.to_string());
        if !self.options.nvme.contains("keep_free_bytes") {
            command.args(["--keep-free-bytes", "0"]);
        }
        command.args(self.options.no_io_uring.then_some("--no-io-uring"));
        command.args(&self.options.arguments);
        // The environment of the tests must not change the server.
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KVKEEP_")) {
            command.env_remove(name);
        }
        command
            .env("KVKEEP_LOG", std::env::var("KVKEEP_TEST_LOG").as_deref().unwrap_or("info"))
            .env("RUST_BACKTRACE", "1");
        command.envs(self.options.environment.iter().map(|(k, v)| (k, v)));
        command
    }

    fn write_config(&self) -> PathBuf {
        let mut text = String::new();
        if !self.options.tokens.is_empty() {
            let tokens = self.beside("tokens");
            fs::write(&tokens, self.options.tokens.join("\n")).expect("the tokens file can be written");
            fs::set_permissions(&tokens, fs::Permissions::from_mode(0o600))
                .expect("the mode of the tokens file can be set");
            let _ = writeln!(text, "[auth]\ntokens_file = {:?}", tokens.display().to_string());
        }
        let _ = writeln!(
            text,
            "[dram]\n{}\n[nvme]\n{}\n[cluster]\n{}\n[limits]\n{}\n[log]\n{}\n{}",
            self.options.arena,
            self.options.nvme,
            self.options.cluster,
            self.options.limits,
            self.options.log,
            self.options.sections
        );
        let path = self.beside("config.toml");
        fs::write(&path, text).expect("the configuration file can be written");
        path
    }

    /// Starts the server and waits until it is ready.
    ///
    /// # Panics
    /// If it runs already, or does not become ready.
    pub fn restart(&mut self) {
        eventually_blocking("the port is free", || match self.try_restart() {
            Ok(()) => true,
            // The connection of another test can use the port for a moment.
            Err(why) if why.contains("Address already in use") => false,
            Err(why) => panic!("{why}"),
        });
    }

    /// Starts the server and waits until it is ready.
    ///
    /// # Errors
    /// If it does not become ready: how it ended, and the end of its log.
    ///
    /// # Panics
    /// If it runs already.
    pub fn try_restart(&mut self) -> Result<(), String> {
        assert!(self.child.is_none(), "the server must not run already");
        self.lives += 1;
        let log = File::create(self.log_path()).expect("the log file can be created");
        let mut child =
            self.command().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn().expect("kvkeepd can be run");
        let stdout = child.stdout.take().expect("stdout is a pipe");
        let (told, ready) = mpsc::channel();
        std::thread::spawn(move || {
            // Reads all output, so that the server never waits for the test.
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if let Some(address) = line.strip_prefix("kvkeepd ready listen=") {
                    let _ = told.send(address.parse::<SocketAddr>().expect("the server prints its address"));
                }
            }
        });
        match ready.recv_timeout(patience()) {
            Ok(address) => {
                self.child = Some(child);
                self.address = Some(address);
                Ok(())
            }
            Err(why) => {
                let _ = child.kill(); // an error means that it has ended by itself
                let status = child.wait().expect("a child can be waited for");
                Err(format!("kvkeepd did not become ready ({why}), {status}\n{}", self.log()))
            }
        }
    }

    /// Starts the server, and kills it after this time, ready or not.
    ///
    /// # Panics
    /// If it runs already.
    pub fn run_for(&mut self, time: Duration) {
        assert!(self.child.is_none(), "the server must not run already");
        let mut command = self.command();
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("kvkeepd can be run");
        std::thread::sleep(time);
        child.kill().expect("the server can be killed");
        child.wait().expect("a child can be waited for");
    }

    fn log_path(&self) -> PathBuf {
        self.beside(&format!("kvkeepd-{}.log", self.lives))
    }

    /// Returns the end of the server's log since its last start.
    pub fn log(&self) -> String {
        let text = fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_LINES)..];
        format!("--- end of kvkeepd's log ---\n{}\n---", tail.join("\n"))
    }

    fn pid(&self) -> Pid {
        Pid::from_child(self.child.as_ref().expect("the server runs"))
    }

    fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the server can be signalled");
    }

    /// Waits until the server has ended by itself, for the reason `what`.
    ///
    /// # Panics
    /// If it was not started, or does not end.
    #[track_caller]
    pub fn wait_for_end(&mut self, what: &str) {
        let child = self.child.as_mut().expect("the server was started");
        eventually_blocking(what, || child.try_wait().expect("a child can be waited for"));
    }

    /// Kills the server with SIGKILL and waits for its end.
    ///
    /// # Panics
    /// If it does not run.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the server runs");
        self.address = None;
        child.kill().expect("the server can be killed");
        child.wait().expect("a child can be waited for");
    }

    /// Sends SIGTERM to the server and waits until it has stopped.
    ///
    /// # Panics
    /// If it does not run, or does not stop with exit code 0.
    pub async fn terminate(&mut self) {
        self.signal(Signal::TERM);
        let child = self.child.as_mut().expect("the server runs");
        // Does not block, so that the clients of this test receive the end of their connections.
        let status = eventually("kvkeepd stops", async || child.try_wait().expect("a child can be waited for")).await;
        self.child = None;
        self.address = None;
        assert!(status.success(), "kvkeepd stopped with {status}\n{}", self.log());
    }

    /// Stops the server with SIGSTOP, and waits until all its threads have stopped.
    ///
    /// # Panics
    /// If it does not run.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        self.wait_for_stop();
    }

    /// Waits until all threads of the server have stopped, because of [`Self::pause`] or a failpoint.
    ///
    /// # Panics
    /// If it ends instead.
    pub fn wait_for_stop(&self) {
        // This reports the stop, and leaves the exit status to later calls.
        let told = waitpid(Some(self.pid()), WaitOptions::UNTRACED).expect("a child can be waited for");
        assert!(told.is_some_and(|(_, status)| status.stopped()), "the server must stop and not end");
    }

    /// Continues a server that was stopped with SIGSTOP.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Starts a second server on the same folders. Returns its exit status and output.
    ///
    /// # Panics
    /// If it does not end.
    pub fn second(&self, more: &[&str]) -> (ExitStatus, String) {
        run_to_end(self.command().args(more))
    }
}

/// Runs a server that must refuse to start. Returns its exit status and output.
///
/// # Panics
/// If it becomes ready.
pub fn run_to_end(command: &mut Command) -> (ExitStatus, String) {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut server = KilledOnDrop(command.spawn().expect("kvkeepd can be run"));
    let status =
        eventually_blocking("kvkeepd refuses to start", || server.0.try_wait().expect("a child can be waited for"));
    let mut output = Vec::new();
    let mut stderr = server.0.stderr.take().expect("stderr is a pipe");
    stderr.read_to_end(&mut output).expect("the output of kvkeepd can be read");
    (status, String::from_utf8_lossy(&output).into_owned())
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill(); // an error means that it has ended by itself
        let _ = self.0.wait();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}
