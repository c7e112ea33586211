//! The command line of `kvkeepd`.

use std::ffi::OsString;
use std::fs::File;
use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use kvkeep_core::{MemberId, PolicyKind};
use kvkeep_store::recovery::arena_prefix;
use kvkeep_tiers::dram::Abandoned;
use metrics_exporter_prometheus::PrometheusBuilder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

use crate::clients::auth::Authenticator;
use crate::clients::connection::Instances;
use crate::clients::idle;
use crate::clients::reload;
use crate::clients::tls::ServerCertificate;
use crate::cluster::Cluster;
use crate::config::address::{BlockListen, TcpListen};
use crate::config::data_folder;
use crate::config::machine;
use crate::config::{Config, PolicyClock};
use crate::net::scrape;
use crate::net::scrape::ScrapeAccess;
use crate::node::Node;
use crate::server;
use crate::size::ByteSize;
use crate::startup::detach;
use crate::startup::recover;
use crate::startup::signals::handle_signals;
use crate::telemetry::durations;

/// Pause between two searches for memory that killed servers of this user have left.
const ABANDONED_EVERY: Duration = Duration::from_secs(60);
/// Start of the name of every environment variable of KVKeep.
const VARIABLE_PREFIX: &str = "KVKEEP_";
/// Variables that are no flags: the level of the log, and those of clients, which may run in the same environment.
const OTHER_VARIABLES: [&str; 6] =
    ["KVKEEP_LOG", "KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA", "KVKEEP_KVKEEPD", "KVKEEP_TRACES"];
/// Similarity from which on a name counts as misspelt, from 0 (nothing in common) to 1 (equal).
const MISSPELT: f64 = 0.8;

/// Run a KVKeep server: a storage server for the KV cache of LLM inference engines.
///
/// It needs no configuration: by default it serves clients on this host only, and chooses sizes for this machine. `kvkeepd
/// config show` prints all settings. Flags override the environment, and the environment overrides the configuration file.
#[derive(Debug, Parser)]
#[command(name = "kvkeepd", version)]
struct Cli {
    #[command(flatten)]
    flags: Flags,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check or print the configuration without starting the server.
    Config {
        #[command(subcommand)]
        what: ConfigCommand,
    },
    /// Continue a cluster from this node, after most of its voting nodes were lost for good. Run it on a stopped node that is
    /// left. It first explains what it does, and needs --yes.
    Recover {
        /// Make this node the only voting node.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum ConfigCommand {
    /// Check the configuration. Print what is wrong with it and exit with 1, or exit with 0.
    Check,
    /// Print the configuration as TOML, with the defaults for this machine.
    Show,
    /// Print a configuration file in which all settings are commented out, with their meaning and default.
    Sample,
}

/// Settings that the command line or the environment can change. The file of `--config` has all settings.
#[derive(Debug, Args)]
struct Flags {
    /// Configuration file (TOML) [default: none].
    #[arg(long, env = "KVKEEP_CONFIG", global = true)]
    config: Option<PathBuf>,
    /// Folder for everything that must survive a restart of the machine [default: ./kvkeep-data].
    #[arg(long, env = "KVKEEP_DATA_DIR", global = true)]
    data_dir: Option<PathBuf>,
    /// Address and port for gRPC over TCP [default: 127.0.0.1:7070]. Port 0 uses a free port, `off` serves no gRPC over
    /// TCP.
    #[arg(long, env = "KVKEEP_LISTEN", global = true)]
    listen: Option<TcpListen>,
    /// Address and port for the block protocol over TCP, `auto` (the port after that of --listen) or `off` [default: auto].
    #[arg(long, env = "KVKEEP_BLOCK_LISTEN", global = true)]
    block_listen: Option<BlockListen>,
    /// Path of the Unix socket for gRPC and the block protocol, `auto` (kvkeepd.sock in the data folder) or `off` [default:
    /// auto].
    #[arg(long, env = "KVKEEP_UNIX_SOCKET", global = true)]
    unix_socket: Option<OsString>,
    /// Stop the server after this time without an open connection, in milliseconds [default: 0, never].
    #[arg(long, env = "KVKEEP_EXIT_WHEN_IDLE_MS", global = true)]
    exit_when_idle_ms: Option<u32>,
    /// Address and port for the other nodes of a cluster, such as 10.0.0.5:7073 [default: none, this node has no cluster]. Needs
    /// --node-secret.
    #[arg(long, env = "KVKEEP_NODES_LISTEN", global = true, value_parser = crate::config::address::parse_nodes_listen)]
    nodes_listen: Option<SocketAddr>,
    /// File with the secret that all nodes of the cluster share. `openssl rand -hex 32` makes one.
    #[arg(long, env = "KVKEEP_NODE_SECRET", global = true)]
    node_secret: Option<PathBuf>,
    /// File with the certificate authority (PEM) that has signed the certificates of the nodes [default: none]. Needed with
    /// --tls-cert.
    #[arg(long, env = "KVKEEP_NODE_CA", global = true)]
    node_ca: Option<PathBuf>,
    /// HOST:PORT at which the other nodes reach this one [default: the address of --nodes-listen].
    #[arg(long, env = "KVKEEP_NODE_ADDRESS", global = true)]
    node_address: Option<String>,
    /// Zone of this node, such as a rack. The copies of a session go to different zones [default: none].
    #[arg(long, env = "KVKEEP_NODE_ZONE", global = true)]
    node_zone: Option<String>,
    /// Join the cluster of the node at this HOST:PORT, which is its --nodes-listen. Several are separated by commas. If this
    /// node is the first of them and none of the others has a cluster, it begins one. The flag has no effect once the node has
    /// joined, so it can stay on the command line.
    #[arg(long, env = "KVKEEP_JOIN", global = true, value_delimiter = ',')]
    join: Vec<String>,
    /// Return to a cluster that was recovered (`kvkeepd recover`) while this node was away. HOST:PORT is a node of that cluster. This
    /// node keeps its blocks. Once it has returned, the flag has no effect.
    #[arg(long, env = "KVKEEP_REJOIN", global = true, conflicts_with = "join")]
    rejoin: Option<String>,
    /// Address and port for Prometheus metrics over HTTP, such as 127.0.0.1:7072. Addresses other than loopback need
    /// --tokens-file [default: none].
    #[arg(long, env = "KVKEEP_METRICS_LISTEN", global = true)]
    metrics_listen: Option<SocketAddr>,
    /// URL of an OpenTelemetry collector for traces (OTLP over gRPC), such as http://127.0.0.1:4317 [default: none, no traces].
    #[arg(long, env = "KVKEEP_OTLP_ENDPOINT", global = true)]
    otlp_endpoint: Option<String>,
    /// Record times, lengths and keyed hashes of all prompts in this folder, for `kvkeep-bench plan` [default: no recording].
    #[arg(long, env = "KVKEEP_RECORD_DIR", global = true)]
    record_dir: Option<PathBuf>,
    /// Compare each day with this file of `kvkeep-bench plan --json` [default: no comparison].
    #[arg(long, env = "KVKEEP_PLAN", global = true)]
    plan: Option<PathBuf>,
    /// Archive sessions in object storage: s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH, or the absolute path of a folder
    /// [default: no archive].
    #[arg(long, env = "KVKEEP_ARCHIVE", global = true, value_name = "URL")]
    archive: Option<String>,
    /// Encrypt NVMe and the archive. The file has the master key, mode 0600. `openssl rand -hex 32` makes one [default: no encryption].
    #[arg(long, env = "KVKEEP_KEY_FILE", global = true)]
    key_file: Option<PathBuf>,
    /// Name of this node in replies, logs and metrics [default: node-0].
    #[arg(long, env = "KVKEEP_NODE_NAME", global = true)]
    node_name: Option<String>,
    /// Memory for blocks, such as 16GiB [default: 25 % of the available memory].
    #[arg(long, env = "KVKEEP_DRAM_BYTES", global = true)]
    dram_bytes: Option<ByteSize>,
    /// Folder on tmpfs or hugetlbfs for the memory of --dram-bytes [default: /dev/shm].
    #[arg(long, env = "KVKEEP_DRAM_DIR", global = true)]
    dram_dir: Option<PathBuf>,
    /// Disk space for blocks, such as 500GiB [default: half of the free disk space beyond --keep-free-bytes, at most
    /// 64GiB].
    #[arg(long, env = "KVKEEP_NVME_BYTES", global = true)]
    nvme_bytes: Option<ByteSize>,
    /// Disk space to leave free on the file system [default: 4GiB].
    #[arg(long, env = "KVKEEP_KEEP_FREE_BYTES", global = true)]
    keep_free_bytes: Option<ByteSize>,
    /// Keep blocks in memory only. They survive a restart of the server, but not of the machine, and durable puts are
    /// refused.
    #[arg(long, env = "KVKEEP_NO_NVME", global = true)]
    no_nvme: bool,
    /// Start although blocks on NVMe cannot be read any more, and delete them from the index for good. Needed if segment
    /// files or namespaces are lost and cannot be restored. Use it for one start only.
    #[arg(long, global = true)]
    forget_lost_blocks: bool,
    /// Use pread and pwrite for disk I/O even if io_uring is available.
    #[arg(long, env = "KVKEEP_NO_IO_URING", global = true)]
    no_io_uring: bool,
    /// Eviction policy: `sage` learns which blocks are used again, `lru` evicts the least recently used block [default:
    /// sage].
    #[arg(long, env = "KVKEEP_POLICY", global = true)]
    policy: Option<PolicyKind>,
    /// Clock of the eviction policy [default: monotonic].
    #[arg(long, env = "KVKEEP_POLICY_CLOCK", global = true, value_enum)]
    policy_clock: Option<PolicyClock>,
    /// File with access tokens, mode 0600. `kvkeepctl token create` adds one [default: none, clients on loopback need no token].
    #[arg(long, env = "KVKEEP_TOKENS_FILE", global = true)]
    tokens_file: Option<PathBuf>,
    /// File with the TLS certificate chain (PEM) [default: none, no TLS].
    #[arg(long, env = "KVKEEP_TLS_CERT", global = true)]
    tls_cert: Option<PathBuf>,
    /// File with the private key of the TLS certificate (PEM, mode 0600).
    #[arg(long, env = "KVKEEP_TLS_KEY", global = true)]
    tls_key: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS or tokens. Without tokens, everyone who reaches the port can read
    /// and delete all data.
    #[arg(long, env = "KVKEEP_INSECURE_OFF_LOOPBACK", global = true)]
    insecure_off_loopback: bool,
    /// Leave the session of the program that started this server, and close the files that were inherited from it.
    #[arg(long, hide = true)]
    detached: bool,
}

impl Flags {
    fn config(self) -> kvkeep_core::Result<Config> {
        self.settings()?.resolve()
    }

    /// Returns the settings of the file and the flags, without the defaults for this machine.
    fn settings(self) -> kvkeep_core::Result<Config> {
        let mut c = match &self.config {
            Some(path) => Config::from_file(path)?,
            None => Config::default(),
        };
        macro_rules! set {
            ($($flag:ident => $($field:ident).+),+ $(,)?) => {
                $(if let Some(value) = self.$flag { c.$($field).+ = value; })+
            };
        }
        set!(
            data_dir => data_dir,
            listen => listen.grpc,
            block_listen => listen.block,
            exit_when_idle_ms => listen.exit_when_idle_ms,
            node_name => node_name,
            dram_bytes => dram.bytes,
            dram_dir => dram.dir,
            nvme_bytes => nvme.bytes,
            keep_free_bytes => nvme.keep_free_bytes,
            policy => policy,
            policy_clock => policy_clock,
        );
        c.listen.unix = self.unix_socket.map(PathBuf::from).unwrap_or(c.listen.unix);
        c.listen.metrics = self.metrics_listen.or(c.listen.metrics);
        c.traces.otlp_endpoint = self.otlp_endpoint.or(c.traces.otlp_endpoint);
        c.record.dir = self.record_dir.or(c.record.dir);
        c.archive.url = self.archive.or(c.archive.url);
        c.encryption.key_file = self.key_file.or(c.encryption.key_file);
        c.plan.file = self.plan.or(c.plan.file);
        c.listen.nodes = self.nodes_listen.or(c.listen.nodes);
        c.cluster.secret_file = self.node_secret.or(c.cluster.secret_file);
        c.cluster.ca_file = self.node_ca.or(c.cluster.ca_file);
        c.cluster.address = self.node_address.or(c.cluster.address);
        c.cluster.zone = self.node_zone.or(c.cluster.zone);
        c.cluster.join = self.join;
        c.cluster.rejoin = self.rejoin;
        c.auth.tokens_file = self.tokens_file.or(c.auth.tokens_file);
        c.listen.tls_cert = self.tls_cert.or(c.listen.tls_cert);
        c.listen.tls_key = self.tls_key.or(c.listen.tls_key);
        c.nvme.off |= self.no_nvme;
        c.nvme.no_io_uring |= self.no_io_uring;
        c.nvme.forget_lost_blocks = self.forget_lost_blocks;
        c.listen.insecure_off_loopback |= self.insecure_off_loopback;
        Ok(c)
    }
}

/// Returns the definition of the command line.
pub(crate) fn command() -> clap::Command {
    Cli::command()
}

/// Runs `kvkeepd`, and prints an error if it fails.
pub fn main() -> ExitCode {
    let cli: Cli = kvkeep_deprecated::parse("kvkeepd");
    // All files that are open here were inherited. So this must come before the server opens its own.
    if cli.flags.detached
        && let Err(error) = detach::detach()
    {
        eprintln!("kvkeepd: cannot detach from the program that started it: {error}");
        return ExitCode::FAILURE;
    }
    log_to_stderr();
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names = names.filter(|name| !kvkeep_deprecated::is_variable(name));
    let run = check_environment(names).and_then(|()| match cli.command {
        Some(Command::Config { what }) => look(cli.flags, what),
        Some(Command::Recover { yes }) => recover::recover(&cli.flags.config()?.data_dir, yes),
        None => start(cli.flags.settings()?),
    });
    match run {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kvkeepd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the sizes in `config` that this machine does not have. The node starts all the same, and uses what there is.
fn shortages(config: &Config) -> kvkeep_core::Result<Vec<String>> {
    let mut found = Vec::new();
    found.extend(machine::memory_shortage(config.dram.bytes));
    if !config.nvme.off {
        let ours = machine::folder_bytes(&config.data_dir.join("nvme").join("segments"));
        let room =
            (machine::disk_free(&config.data_dir.join("nvme"))?.0 + ours).saturating_sub(config.nvme.keep_free_bytes.0);
        if config.nvme.bytes.0 > room {
            found.push(format!(
                "nvme.bytes is {}, but the disk has only {} beyond nvme.keep_free_bytes ({})",
                config.nvme.bytes,
                ByteSize(room).rounded(),
                config.nvme.keep_free_bytes
            ));
        }
    }
    Ok(found)
}

fn look(flags: Flags, what: ConfigCommand) -> anyhow::Result<()> {
    match what {
        ConfigCommand::Sample => print!("{}", include_str!("../../../docs/kvkeep.toml")),
        ConfigCommand::Show => print!("{}", flags.config()?.to_toml()),
        ConfigCommand::Check => {
            let config = flags.config()?;
            let shortages = shortages(&config)?;
            anyhow::ensure!(
                shortages.is_empty(),
                "this machine is too small for the configuration: {}",
                shortages.join("; ")
            );
            Authenticator::open(config.auth.tokens_file.as_deref())?;
            ServerCertificate::open(&config.listen)?;
            kvkeep_crypto::MasterKeys::open(&config.encryption)?;
            println!("the configuration is valid");
        }
    }
    Ok(())
}

/// Checks the names of the environment variables that begin with `KVKEEP_`. Fails if one is probably a misspelt setting:
/// without its value, the server could for example start without tokens. Warns of other unknown names. Kubernetes sets some of
/// them if a service is called `kvkeep`.
fn check_environment(names: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let command = command();
    let flags = command.get_arguments().filter_map(|flag| flag.get_env()?.to_str());
    let known: Vec<&str> = flags.chain(OTHER_VARIABLES).collect();
    for name in names.filter(|name| name.starts_with(VARIABLE_PREFIX) && !known.contains(&name.as_str())) {
        let similarity = |known: &str| {
            let [name, known] = [&name, known].map(|name| name.trim_start_matches(VARIABLE_PREFIX));
            strsim::normalized_damerau_levenshtein(name, known)
        };
        let nearest = known.iter().copied().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).unwrap_or_default();
        anyhow::ensure!(
            similarity(nearest) < MISSPELT,
            "the environment variable {name} is unknown: use {nearest}, or remove {name} from the environment"
        );
        tracing::warn!(
            "ignored the unknown environment variable {name}. `kvkeepd --help` lists all names, the most similar is {nearest}"
        );
    }
    Ok(())
}

/// Sets up the log. Must come first, because reading the configuration can log warnings.
fn log_to_stderr() {
    let filter = tracing_subscriber::EnvFilter::try_from_env("KVKEEP_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
}

fn start(mut config: Config) -> anyhow::Result<()> {
    if config.dram.bytes.0 == 0 {
        config.dram.bytes = config.dram_for_stored_parts(machine::memory()?.available);
    }
    let config = config.resolve()?;
    allow_open_files();
    if let Some(listen) = config.listen.grpc.address()
        && !listen.ip().is_loopback()
        && config.listen.insecure_off_loopback
    {
        tracing::warn!(%listen, "serving other hosts without TLS or tokens (listen.insecure_off_loopback)");
    }
    // Tasks keep the files of the tiers open until the runtime is dropped, so the data folder stays locked for longer than that.
    let mut folder_lock = None;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().context("cannot start the runtime")?;
    runtime.block_on(serve(config, &mut folder_lock))
}

/// Raises the soft limit of open files to the hard limit: the default is often lower than `listen.max_connections`.
fn allow_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, files = limit.current, "cannot raise the limit of open files");
    }
}

async fn serve(config: Config, folder_lock: &mut Option<Arc<File>>) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let reload_now = Arc::default();
    handle_signals(stop.clone(), Arc::clone(&reload_now))?;
    tokio::spawn(config.shutdown.clone().enforce(stop.clone()));
    let mut metrics = None;
    if let Some(address) = config.listen.metrics {
        let listener = server::listen(address, "--metrics-listen").await?;
        let recorded =
            durations::recorder().and_then(PrometheusBuilder::install_recorder).context("cannot record metrics")?;
        metrics = Some((listener, recorded, address.ip().is_loopback()));
    }
    tracing::info!(
        data_dir = %config.data_dir.display(),
        arena = %config.dram.bytes,
        nvme = %if config.nvme.off { "off".to_string() } else { config.nvme.bytes.to_string() },
        keep_free = %config.nvme.keep_free_bytes,
        tls = config.listen.tls_cert.is_some(),
        tokens = config.auth.tokens_file.is_some(),
        archive = config.archive.url.is_some(),
        encryption = config.encryption != Default::default(),
        "starting"
    );
    shortages(&config)?.iter().for_each(|shortage| tracing::warn!("{shortage}"));
    let instances = Instances::new(config.listen.max_connections, config.instance_grace());
    let cluster = Cluster::new(&config, stop.clone())?;
    let certificate = ServerCertificate::open(&config.listen)?;
    let starting =
        server::bind(&config, certificate.as_ref(), Arc::clone(&instances), cluster.clone(), stop.clone()).await?;
    if let Some((listener, recorded, is_loopback)) = metrics {
        let tls = certificate.as_ref().map(ServerCertificate::acceptor).transpose()?;
        if !is_loopback && tls.is_none() {
            tracing::warn!("tokens for the metrics travel in clear text: set listen.tls_cert and listen.tls_key");
        }
        let access = (!is_loopback).then(|| ScrapeAccess { api: starting.api(), tls });
        tokio::spawn(scrape::serve(listener, recorded, access));
    }
    // A join writes to the folder before the node is opened.
    data_folder::prepare(&config.data_dir)?;
    data_folder::warning(&config.data_dir).inspect(|warning| tracing::warn!("{warning}"));
    if let (Some(cluster), [_, ..]) = (&cluster, &*config.cluster.join) {
        join(cluster, &config.data_dir, &config.cluster.join).await?;
    }
    if let (Some(cluster), Some(seed)) = (&cluster, &config.cluster.rejoin) {
        recover::rejoin(cluster, &config.data_dir, seed).await?;
    }
    // This reads the index and verifies the arena files of an earlier run. Until it is done, clients get `unavailable`.
    let (node, background) =
        tokio::task::spawn_blocking(move || Node::open_member(config, instances, cluster)).await??;
    *folder_lock = Some(Arc::clone(&node.lock));
    node.start(background);
    let bound = match starting.open(Arc::clone(&node)).await {
        Ok(bound) => bound,
        Err(error) => {
            // A failed start must leave no files, above all none in memory.
            node.close().await;
            return Err(error);
        }
    };
    let report = &node.blocks.report;
    tracing::info!(
        io = %report.io_engine,
        arena_page_bytes = report.arena_page_bytes,
        index_entries = report.index_entries,
        adopted_slots = report.adopted_slots,
        "open"
    );
    report.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    // Programs that start a server wait for this line.
    println!("kvkeepd ready listen={}", bound.ready);
    if let Some(after) = node.config.exit_when_idle() {
        tokio::spawn(stop_when_idle(Arc::clone(&node.clients.instances), after, stop.clone()));
    }
    tokio::spawn(remove_abandoned_arenas(node.config.dram.dir.clone()));
    if let Some(certificate) = &certificate {
        let _ = node.clients.certificate.set(Arc::clone(certificate));
    }
    let failures = Arc::clone(&node.clients.reload_failures);
    tokio::spawn(reload::watch(Arc::clone(&node.clients.auth), certificate, failures, reload_now));
    let served = bound.serve().await;
    tracing::info!("draining");
    node.close().await;
    tracing::info!("stopped");
    served
}

/// Joins the cluster of one of the nodes at `seeds`, or begins it. Does nothing if this node is a member of a cluster already.
async fn join(cluster: &Arc<Cluster>, data_dir: &std::path::Path, seeds: &[String]) -> anyhow::Result<()> {
    let folder = data_dir.to_path_buf();
    match tokio::task::spawn_blocking(move || recover::membership(&folder)).await?? {
        Some((MemberId::FIRST, false)) if !cluster.is_first_of(seeds) => anyhow::bail!(
            "the data folder {} belongs to a node that has its own cluster: a node can only join with an empty folder. Name \
             another one with --data-dir, or remove --join",
            data_dir.display()
        ),
        Some((member, _)) => tracing::info!(node = %member, "this node is a member of the cluster already"),
        None => {
            cluster.join(data_dir, seeds).await.context("cannot join the cluster")?;
        }
    }
    Ok(())
}

/// Removes the memory of servers of this user that were killed and have not been started again.
async fn remove_abandoned_arenas(dir: PathBuf) {
    let mut abandoned = Abandoned::default();
    loop {
        let dir = dir.clone();
        let swept = tokio::task::spawn_blocking(move || {
            let removed = abandoned.sweep(&dir, &arena_prefix(), Instant::now());
            (abandoned, removed)
        });
        let Ok((again, removed)) = swept.await else { return };
        abandoned = again;
        for folder in removed {
            tracing::info!(folder = %folder.display(), "removed the memory of a server that was killed and not started again");
        }
        tokio::time::sleep(ABANDONED_EVERY).await;
    }
}

async fn stop_when_idle(instances: Arc<Instances>, after: Duration, stop: CancellationToken) {
    let idle = idle::idle(&instances, after).await;
    tracing::info!(idle_ms = idle.as_millis(), "stopping: no client is connected (listen.exit_when_idle_ms)");
    stop.cancel();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_variable_is_refused_and_a_foreign_one_is_not() {
        let check = |name: &str| check_environment(std::iter::once(name.to_owned()));
        for (name, meant) in [
            ("KVKEEP_TOKEN_FILE", "KVKEEP_TOKENS_FILE"),
            ("KVKEEP_DRAM_BYTE", "KVKEEP_DRAM_BYTES"),
            ("KVKEEP_LITSEN", "KVKEEP_LISTEN"),
        ] {
            let error = check(name).unwrap_err().to_string();
            assert!(error.contains(&format!("use {meant},")), "{error}");
        }
        for name in ["KVKEEP_TOKENS_FILE", "KVKEEP_TOKEN", "KVKEEP_SERVICE_HOST", "KVKEEP_PORT_7070_TCP_ADDR", "PATH"] {
            check(name).unwrap();
        }
    }
}
