//! Private servers of an endpoint `local:`: their start, their end, and what remains of them.

use std::fs::{self, File};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kvkeep_client::embedded::{KVKEEPD_VARIABLE, LocalEndpoint, ensure};
use kvkeep_client::{Call, Client, ClientConfig, ErrorKind};
use kvkeep_core::Durability;
use kvkeep_tests::{layouts, leaks, node, payload, rounds, seed};
use kvkeep_waiting::{eventually, eventually_blocking, eventually_within, stretched};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tempfile::TempDir;

/// The endpoint for a process of these tests. [`Private::process`] sets it.
const ENDPOINT_VARIABLE: &str = "KVKEEP_TEST_ENDPOINT";
/// Time limit for the end of an idle server. One that ignores `idle` and waits for the default of 30 s must miss it.
const IDLE_END: Duration = Duration::from_secs(30);
const BYTES: usize = 20_000;
/// Sizes of a small and fast server.
const SMALL: &str = "dram=128MiB&nvme=256MiB";

/// A folder for a private server. Dropping it kills all processes that use the folder and removes all files.
struct Private {
    folder: TempDir,
}

impl Private {
    fn new() -> Self {
        Self { folder: node::disk_folder() }
    }

    /// Returns the data folder. The client that starts the server creates it.
    fn data_dir(&self) -> PathBuf {
        self.folder.path().join("kv")
    }

    fn endpoint(&self, parameters: &str) -> String {
        format!("local:{}?{parameters}", self.data_dir().display())
    }

    fn local(&self, parameters: &str) -> LocalEndpoint {
        self.endpoint(parameters).parse().unwrap()
    }

    async fn client(&self, parameters: &str) -> Client {
        let config = super::patient(self.endpoint(parameters));
        Client::connect(config).await.unwrap_or_else(|e| panic!("{e}\n{}", self.log()))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.data_dir().join("kvkeepd.log")).unwrap_or_default()
    }

    /// Returns the server's folder in memory. Its name follows from the data folder.
    fn arena(&self) -> Option<PathBuf> {
        let folder = fs::canonicalize(self.data_dir()).ok()?;
        let hash = crc32fast::hash(folder.as_os_str().as_encoded_bytes());
        Some(PathBuf::from(format!("/dev/shm/kvkeep-{}-{hash:08x}", rustix::process::getuid().as_raw())))
    }

    /// Returns all processes with this folder on their command line.
    fn processes(&self) -> Vec<Pid> {
        let wanted = self.data_dir();
        let ours = |pid: &i32| {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = arguments.split(|b| *b == 0);
            words.any(|w| w == b"--data-dir") && words.next() == Some(wanted.as_os_str().as_encoded_bytes())
        };
        let all = fs::read_dir("/proc").unwrap().filter_map(|e| e.ok()?.file_name().to_str()?.parse().ok());
        all.filter(ours).filter_map(Pid::from_raw).collect()
    }

    /// Returns those of them that run `kvkeepd`, without scripts that will start it.
    fn servers(&self) -> Vec<Pid> {
        let is_server = |pid: &Pid| {
            let exe = fs::read_link(format!("/proc/{}/exe", pid.as_raw_nonzero()));
            exe.is_ok_and(|exe| exe.file_name().is_some_and(|name| name == "kvkeepd"))
        };
        self.processes().into_iter().filter(is_server).collect()
    }

    /// Starts another process that connects, and prints the result.
    fn process(&self, parameters: &str, kvkeepd: Option<&str>) -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "embedded::a_process_of_its_own", "--nocapture"]);
        command.env(ENDPOINT_VARIABLE, self.endpoint(parameters));
        command.envs(kvkeepd.map(|program| (KVKEEPD_VARIABLE, program)));
        Process(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap())
    }

    /// Returns the path of a script that starts `kvkeepd` after this time.
    fn slow_kvkeepd(&self, seconds: f32) -> String {
        use std::os::unix::fs::PermissionsExt as _;
        let script = self.folder.path().join("slow-kvkeepd");
        let text = format!("#!/bin/sh\nsleep {seconds}\nexec '{}' \"$@\"\n", node::binary("kvkeepd").display());
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
        script.display().to_string()
    }
}

impl Drop for Private {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of the private server ---\n{}---", self.log());
        }
        eventually_blocking("the killed servers end", || {
            let left = self.processes();
            for pid in &left {
                let _ = kill_process(*pid, Signal::KILL); // an error means that it has ended by itself
            }
            left.is_empty()
        });
        // Remove the memory of a killed server.
        if let Some(arena) = self.arena() {
            let _ = fs::remove_dir_all(arena); // it does not exist after a clean stop
        }
    }
}

/// A process of these tests. Dropping it kills it.
struct Process(Child);

impl Process {
    /// Returns the output of the process: `epoch N` of the server that it found, or `failed: REASON`.
    fn said(mut self) -> String {
        use std::io::Read as _;
        let mut text = String::new();
        self.0.stdout.take().unwrap().read_to_string(&mut text).unwrap();
        self.0.wait().unwrap();
        let said = text.lines().find_map(|line| line.split_once("said: ")).map(|(_, said)| said.to_owned());
        said.unwrap_or_else(|| panic!("the process did not print its result: {text}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it has usually ended
        let _ = self.0.wait();
    }
}

/// This is no test: [`Private::process`] runs it. Without the variable it does nothing.
#[tokio::test]
async fn a_process_of_its_own() {
    let Ok(endpoint) = std::env::var(ENDPOINT_VARIABLE) else { return };
    match Client::connect(ClientConfig::to(endpoint)).await {
        Ok(client) => {
            client.stats(&Call::default()).await.unwrap();
            println!("said: epoch {}", client.server_epoch());
        }
        Err(error) => println!("said: failed: {}", error.to_string().replace('\n', " ")),
    }
}

/// Each of eight processes prints the epoch of its server. Every start of a server has a new epoch, so the same epoch means
/// the same server. The log must show that only one server became ready, and that no other was started.
#[test]
fn eight_processes_that_race_start_one_server() {
    let private = Private::new();
    let processes: Vec<_> = (0..8).map(|_| private.process(SMALL, None)).collect();
    let said: Vec<_> = processes.into_iter().map(Process::said).collect();
    assert!(said[0].starts_with("epoch ") && said.iter().all(|s| *s == said[0]), "{said:?}");
    assert_eq!(private.servers().len(), 1);
    let log = private.log();
    assert_eq!(log.matches("kvkeepd ready listen=unix:").count(), 1, "{log}");
    assert!(!log.contains("another kvkeepd"), "{log}");
}

/// The client that starts the server is killed while the server is still a script that sleeps. Another server must then
/// serve, with the same epoch until the end. The late server must find that the folder is in use.
#[tokio::test]
async fn a_server_that_comes_late_finds_the_folder_taken() {
    let private = Private::new();
    let starter = private.process(SMALL, Some(&private.slow_kvkeepd(1.5)));
    eventually("a server is being started", async || !private.processes().is_empty()).await;
    drop(starter); // kills it with SIGKILL
    // A server has two processes for a moment, while it detaches from the one that started it.
    eventually("one server must survive the process that started it", async || private.processes().len() == 1).await;
    let client = private.client(SMALL).await;
    let epoch = client.server_epoch();
    eventually("the late server must find the folder in use", async || {
        private.log().contains("another kvkeepd has this data folder open")
    })
    .await;
    eventually("the process has ended", async || private.processes().len() == 1).await;
    client.stats(&Call::default()).await.unwrap();
    assert_eq!((client.server_epoch(), private.servers().len()), (epoch, 1));
}

/// The data folder is locked, as by a server that is starting or stopping. While it is locked, no process must appear. Then
/// one must.
#[tokio::test]
async fn a_server_that_does_not_answer_yet_is_waited_for() {
    let private = Private::new();
    fs::create_dir(private.data_dir()).unwrap();
    let lock = File::create(private.data_dir().join("lock")).unwrap();
    lock.lock().unwrap();
    let local = private.local(SMALL);
    let waiting = tokio::spawn(async move { ensure(&local).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!waiting.is_finished());
    assert_eq!(private.processes(), [], "no server must be started while the folder is locked");
    drop(lock);
    assert_eq!(waiting.await.unwrap().unwrap(), private.data_dir().join("kvkeepd.sock"));
    assert_eq!(private.servers().len(), 1);
}

/// Kills the client that starts the server after a random time, many times. The next client must always find or start
/// exactly one server that replies.
#[tokio::test]
async fn a_starter_may_be_killed_at_any_moment() {
    let mut rng = StdRng::seed_from_u64(seed("embedded::a_starter_may_be_killed_at_any_moment"));
    for round in 0..rounds(6) {
        let private = Private::new();
        let starter = private.process(SMALL, None);
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..150))).await;
        drop(starter);
        let client = private.client(SMALL).await;
        client.stats(&Call::default()).await.unwrap();
        eventually("one server must be left", async || private.processes().len() == 1).await;
        assert_eq!(private.servers().len(), 1, "round {round}");
    }
}

/// A server with a client must run longer than its idle time. Without a client it must end, with its process and its socket.
/// The next server must have its blocks, with and without an NVMe tier.
#[tokio::test]
async fn an_idle_server_ends_and_the_next_one_has_its_blocks() {
    for parameters in ["dram=128MiB&nvme=256MiB&idle=1", "dram=128MiB&nvme=off&idle=1"] {
        let private = Private::new();
        let client = private.client(parameters).await;
        let namespace = super::namespace(&client, &layouts::any_size(1 << 20)).await;
        let keys = payload::prefix(1, 40);
        super::store(&namespace, &keys, BYTES, Durability::Cached).await;
        let first = private.servers();
        tokio::time::sleep(Duration::from_millis(2500)).await;
        assert_eq!(private.servers(), first, "{parameters}: a client is connected, so the server must run");
        let epoch = client.server_epoch();
        drop((namespace, client));
        eventually_within(stretched(IDLE_END), "the idle server must end", async || private.processes().is_empty())
            .await;
        assert!(private.log().contains("no client is connected"), "{}", private.log());
        assert!(!private.data_dir().join("kvkeepd.sock").exists());
        let keeps_memory = parameters.contains("nvme=off");
        assert_eq!(
            private.arena().unwrap().exists(),
            keeps_memory,
            "{parameters}: without NVMe, these are the only copies"
        );

        let client = private.client(parameters).await;
        assert_ne!(client.server_epoch(), epoch);
        let namespace = super::namespace(&client, &layouts::any_size(1 << 20)).await;
        assert!(!namespace.created);
        assert_eq!(super::found(&namespace, &keys, BYTES).await, 40, "{parameters}");
    }
}

/// Clients connect at about the time when the idle server ends, some before it and some after it. All of them must be
/// served.
#[tokio::test]
async fn a_client_that_comes_as_the_server_ends_is_served() {
    let mut rng = StdRng::seed_from_u64(seed("embedded::a_client_that_comes_as_the_server_ends_is_served"));
    let private = Private::new();
    let parameters = "dram=128MiB&nvme=256MiB&idle=1";
    for _ in 0..rounds(6) {
        let client = private.client(parameters).await;
        client.stats(&Call::default()).await.unwrap();
        drop(client);
        tokio::time::sleep(Duration::from_millis(970 + rng.random_range(0..50))).await;
    }
    let client = private.client(parameters).await;
    client.stats(&Call::default()).await.unwrap();
    assert_eq!(private.servers().len(), 1);
    // This is shown if the test fails, or with --nocapture: the number of clients that came too late.
    println!("the server was started {} times", private.log().matches("kvkeepd ready").count());
}

/// A server that has just decided to end accepts two connections without a reply and then exits, which also releases its
/// lock. This test simulates it, because the moment is too short to hit it. Another server must then serve the client.
#[tokio::test]
async fn a_server_that_is_gone_before_the_hello_is_replaced() {
    let private = Private::new();
    fs::create_dir(private.data_dir()).unwrap();
    let lock = File::create(private.data_dir().join("lock")).unwrap();
    lock.lock().unwrap();
    let listener = UnixListener::bind(private.data_dir().join("kvkeepd.sock")).unwrap();
    let ending = std::thread::spawn(move || {
        let taken = [listener.accept().unwrap(), listener.accept().unwrap()];
        drop((listener, lock));
        drop(taken);
    });
    let client = private.client(SMALL).await;
    ending.join().unwrap();
    client.stats(&Call::default()).await.unwrap();
    assert_eq!(private.servers().len(), 1);
}

/// The server is killed while a client is connected. The next call of the client must succeed with a new server.
#[tokio::test]
async fn a_client_starts_its_server_again() {
    let private = Private::new();
    let client = private.client(SMALL).await;
    let epoch = client.server_epoch();
    let namespace = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 8);
    super::store(&namespace, &keys, 4096, Durability::Durable).await;
    private.servers().into_iter().for_each(|pid| kill_process(pid, Signal::KILL).unwrap());
    eventually("the server must have ended", async || private.processes().is_empty()).await;
    assert_eq!(super::found(&namespace, &keys, 4096).await, 8);
    assert_ne!(client.server_epoch(), epoch);
    assert_eq!(client.counters().restarts, 1);
}

/// The folder has the socket of a dead server, which refuses connections. A client must connect all the same.
#[tokio::test]
async fn a_stale_socket_is_replaced() {
    let private = Private::new();
    fs::create_dir(private.data_dir()).unwrap();
    drop(UnixListener::bind(private.data_dir().join("kvkeepd.sock")).unwrap()); // its file stays
    let client = private.client(SMALL).await;
    client.stats(&Call::default()).await.unwrap();
}

/// If `kvkeepd` refuses its settings, the client must get the message of `kvkeepd`. If the endpoint is wrong, the client
/// must fail before it creates files. A server that cannot start must not be started again at once: the log shows how often
/// it was.
#[tokio::test]
async fn a_wrong_endpoint_is_an_error_and_leaves_no_files() {
    let private = Private::new();
    let error = Client::connect(ClientConfig::to(private.endpoint("drum=1GiB"))).await.err().unwrap();
    assert!(error.to_string().contains("drum"), "{error}");
    assert!(!private.data_dir().exists());

    let local = private.local("dram=1MiB&nvme=256MiB");
    for _ in 0..3 {
        let error = ensure(&local).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unreachable);
        let said = error.to_string();
        assert!(said.contains("dram.bytes must be at least 64MiB") && said.contains("kvkeepd.log"), "{said}");
    }
    assert_eq!(private.log().matches("dram.bytes must be at least").count(), 1, "{}", private.log());
    assert_eq!(private.processes(), []);
    // Another client with valid settings does not have to wait.
    let _client = private.client(SMALL).await;

    let said = private.process(SMALL, Some("/nowhere/kvkeepd")).said();
    assert!(said.starts_with("epoch "), "kvkeepd is not needed if a server runs already: {said}");
    let other = Private::new();
    let said = other.process(SMALL, Some("/nowhere/kvkeepd")).said();
    assert!(said.contains("KVKEEP_KVKEEPD") && said.contains("/nowhere/kvkeepd"), "{said}");
}

/// A second client asks for other sizes. It must get the same server, and no second process must start.
#[tokio::test]
async fn other_parameters_get_the_server_that_runs() {
    let private = Private::new();
    let first = private.client(SMALL).await;
    let second = private.client("dram=64MiB&nvme=off&idle=7").await;
    assert_eq!(second.server_epoch(), first.server_epoch());
    assert_eq!(private.processes().len(), 1);
}

/// Engines end by killing all their child processes. So the program that started the server must not be one of its
/// ancestors.
#[tokio::test]
async fn a_private_server_is_not_below_the_program_that_started_it() {
    let private = Private::new();
    let _client = private.client(SMALL).await;
    let parent = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok().filter(|pid| *pid > 0)
    };
    let server = private.servers()[0].as_raw_nonzero().get().unsigned_abs();
    let above: Vec<u32> = std::iter::successors(Some(server), parent).collect();
    assert!(!above.contains(&std::process::id()), "{above:?}");
}

/// The server must inherit nothing from the program that started it: neither the session, nor its environment variables, nor
/// its open files, even if one can be inherited.
/// The processor affinity counts too: vLLM binds its threads to single processors, and a server that shares one with the
/// model replies too late.
#[tokio::test]
async fn a_private_server_is_not_bound_to_the_processor_of_the_thread_that_started_it() {
    let allowed = sched_getaffinity(None).unwrap();
    let mut first = CpuSet::new();
    first.set((0..CpuSet::MAX_CPU).find(|cpu| allowed.is_set(*cpu)).unwrap());
    sched_setaffinity(None, &first).unwrap();
    let private = Private::new();
    let _client = private.client(SMALL).await;
    let bound_to = sched_getaffinity(Some(private.servers()[0])).unwrap();
    assert!((0..CpuSet::MAX_CPU).all(|cpu| bound_to.is_set(cpu) || !allowed.is_set(cpu)), "{bound_to:?}");
}

#[tokio::test]
async fn a_private_server_inherits_nothing() {
    let private = Private::new();
    let held = private.folder.path().join("held");
    let file = File::create(&held).unwrap();
    rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty()).unwrap();
    let _client = private.client(SMALL).await;
    let pid = private.servers()[0].as_raw_nonzero();
    // The session is the sixth field after the name, which is in brackets.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let session = stat.rsplit(')').next().unwrap().split_whitespace().nth(3).unwrap().to_owned();
    assert_eq!(session, pid.to_string());
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap();
    assert!(!environment.split(|b| *b == 0).any(|variable| variable.starts_with(b"KVKEEP_")));
    let open: Vec<_> = leaks::names(format!("/proc/{pid}/fd").as_ref())
        .into_iter()
        .filter_map(|fd| fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok())
        .collect();
    assert!(!open.is_empty() && !open.contains(&held), "{open:?}");
}

/// A server with `--listen off` must print the path of its socket, serve blocks on it, and listen on no TCP port.
#[tokio::test]
async fn a_server_without_tcp_serves_on_its_socket() {
    use std::io::BufRead as _;
    let private = Private::new();
    let mut command = Command::new(node::binary("kvkeepd"));
    command.arg("--data-dir").arg(private.data_dir());
    command.args(["--listen", "off", "--dram-bytes", "128MiB", "--nvme-bytes", "256MiB"]);
    let mut server = Process(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let mut line = String::new();
    std::io::BufReader::new(server.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let socket = private.data_dir().join("kvkeepd.sock");
    assert_eq!(line, format!("kvkeepd ready listen=unix:{}\n", socket.display()));

    let client = Client::connect(ClientConfig::to(format!("unix:{}", socket.display()))).await.unwrap();
    let namespace = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 8);
    super::store(&namespace, &keys, 4096, Durability::Durable).await;
    assert_eq!(super::found(&namespace, &keys, 4096).await, 8);

    let pid = server.0.id();
    let listening: Vec<String> = ["tcp", "tcp6"]
        .iter()
        .flat_map(|table| fs::read_to_string(format!("/proc/{pid}/net/{table}")))
        .flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>())
        .map(|line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
        .filter(|words| words.get(3).is_some_and(|state| state == "0A"))
        .filter_map(|words| words.get(9).map(|inode| format!("socket:[{inode}]")))
        .collect();
    for fd in leaks::names(format!("/proc/{pid}/fd").as_ref()) {
        if let Ok(link) = fs::read_link(format!("/proc/{pid}/fd/{fd}")) {
            assert!(!listening.contains(&link.display().to_string()), "{link:?} must not listen on TCP");
        }
    }
    // The private endpoint of the same folder must find this server and start no other.
    let found = private.client("").await;
    assert_eq!(found.server_epoch(), client.server_epoch());
}

#[tokio::test]
async fn an_existing_folder_keeps_its_mode_and_the_files_of_the_server_are_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let mode_of = |path: &std::path::Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
    for (mode, is_shared) in [(0o755, false), (0o1777, true), (0o2770, true)] {
        let private = Private::new();
        let named = private.data_dir();
        fs::create_dir(&named).unwrap();
        fs::set_permissions(&named, fs::Permissions::from_mode(mode)).unwrap();
        let client = private.client(&format!("{SMALL}&idle=1")).await;
        let namespace = super::namespace(&client, &layouts::plain(4096)).await;
        super::store(&namespace, &payload::prefix(1, 2), 4096, Durability::Durable).await;

        let used = private.local(SMALL).folder().to_owned();
        let own = named.join(format!("kvkeep-{}", rustix::process::geteuid().as_raw()));
        assert_eq!((mode_of(&named), &used), (mode, if is_shared { &own } else { &named }));
        assert!(used.join("nvme").is_dir());
        for entry in fs::read_dir(&named).unwrap() {
            let path = entry.unwrap().path();
            assert_eq!(mode_of(&path) & 0o077, 0, "{}", path.display());
        }
        drop((namespace, client));
        let has_ended = || File::open(used.join("lock")).unwrap().try_lock().is_ok();
        eventually_within(stretched(IDLE_END), "the idle server must end", async || has_ended()).await;
    }
}
