//! The command line of `kvkeepd`.

mod flags;

use std::fs::File;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser, Subcommand};
use kvkeep_core::MemberId;
use kvkeep_input::{printable, printable_lines};
use kvkeep_store::recovery::arena_prefix;
use kvkeep_tiers::dram::Abandoned;
use kvkeep_tls::{Authorities, ServerCertificate};
use metrics_exporter_prometheus::PrometheusBuilder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

use self::flags::Flags;
use crate::clients::auth::Authenticator;
use crate::clients::connection::Instances;
use crate::clients::idle;
use crate::clients::reload;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::config::cluster_secret::ClusterSecret;
use crate::config::data_folder;
use crate::config::sizes::AcceptedSizes;
use crate::net::scrape;
use crate::net::scrape::ScrapeAccess;
use crate::node::Node;
use crate::server;
use crate::startup::detach;
use crate::startup::recover;
use crate::startup::signals::handle_signals;
use crate::telemetry::durations;
use crate::telemetry::plan_check::PlanCheck;

/// Pause between two searches for memory that killed servers of this user have left.
const ABANDONED_EVERY: Duration = Duration::from_secs(60);
/// Start of the name of every environment variable of KVKeep.
const VARIABLE_PREFIX: &str = "KVKEEP_";
/// Start of the variables of KVKeep's own tests, whose servers inherit them.
const TEST_PREFIX: &str = "KVKEEP_TEST_";
/// Variables that are no flags: the level of the log, and those of clients, which may run in the same environment.
const OTHER_VARIABLES: [&str; 9] = [
    "KVKEEP_LOG",
    "KVKEEP_ENDPOINT",
    "KVKEEP_TOKEN",
    "KVKEEP_TENANT",
    "KVKEEP_CA",
    "KVKEEP_KVKEEPD",
    "KVKEEP_TRACES",
    "KVKEEP_CUDA_AVOID",
    "KVKEEP_TCP_THREADS",
];
/// Similarity from which on a name counts as misspelt, from 0 (nothing in common) to 1 (equal).
const MISSPELT: f64 = 0.8;
const EXAMPLES: &[&str] = &[
    "# A server for the engines on this host",
    "kvkeepd --data-dir /var/lib/kvkeep --dram-bytes 16GiB --nvme-bytes 1.5TB",
    "# Serve other hosts, too",
    "kvkeepd --listen 0.0.0.0:7070 --tls-cert cert.pem --tls-key key.pem --tokens-file tokens",
    "# Write a configuration file, and check it after editing",
    "kvkeepd config sample > kvkeep.toml",
    "kvkeepd --config kvkeep.toml config check",
];

/// Run a KVKeep server: a storage server for the KV cache of LLM inference engines.
///
/// It needs no configuration: by default it serves clients on this host only, and chooses sizes for this machine. `kvkeep server
/// config show` prints all settings. Flags override the environment, and the environment overrides the configuration file.
#[derive(Debug, Parser)]
#[command(name = "kvkeepd", version, after_help = kvkeep_help::examples(EXAMPLES), max_term_width = kvkeep_help::WIDTH)]
#[command(mut_args = |flag| flag.hide_env_values(true))]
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
    #[command(flatten)]
    Help(kvkeep_help::HelpCommand),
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
    kvkeep_help::log_to_stderr("kvkeepd");
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names = names.filter(|name| !kvkeep_deprecated::is_variable(name));
    let run = check_environment(names).and_then(|()| match cli.command {
        Some(Command::Config { what }) => look(cli.flags, what),
        Some(Command::Recover { yes }) => recover::recover(&cli.flags.config()?.data_dir, yes),
        Some(Command::Help(help)) => Ok(help.run(command())?),
        None => start(cli.flags),
    });
    match run {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kvkeepd: {}", printable(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

fn look(flags: Flags, what: ConfigCommand) -> anyhow::Result<()> {
    match what {
        ConfigCommand::Sample => print!("{}", include_str!("../../../docs/kvkeep.toml")),
        // A file gets the exact values, so that it can be read again.
        ConfigCommand::Show if std::io::stdout().is_terminal() => {
            print!("{}", printable_lines(&flags.config()?.to_toml()))
        }
        ConfigCommand::Show => print!("{}", flags.config()?.to_toml()),
        ConfigCommand::Check => {
            let config = flags.config()?;
            let shortages = config.shortages()?;
            anyhow::ensure!(
                shortages.is_empty(),
                "this machine is too small for the configuration: {}",
                shortages.join("; ")
            );
            Authenticator::open(config.auth.tokens_file.as_deref())?;
            certificate_of(&config)?;
            kvkeep_crypto::MasterKeys::open(&config.encryption)?;
            if let Some(path) = &config.cluster.secret_file {
                ClusterSecret::read(path)?.read_other(config.cluster.other_secret_file.as_deref())?;
            }
            PlanCheck::open(&config.plan)?;
            for (setting, path) in reload::authority_files(&config) {
                Authorities::of_file(&path).with_context(|| format!("cannot use {setting} {}", path.display()))?;
            }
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
    for name in names.filter(|name| is_unknown(name, &known)) {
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
            "ignored the unknown environment variable {name}. `kvkeep server --help` lists all names, the most similar is {nearest}"
        );
    }
    Ok(())
}

fn is_unknown(name: &str, known: &[&str]) -> bool {
    name.starts_with(VARIABLE_PREFIX) && !name.starts_with(TEST_PREFIX) && !known.contains(&name)
}

fn start(flags: Flags) -> anyhow::Result<()> {
    let is_embedded = flags.detached;
    let (mut config, origins) = flags.settings()?;
    let sizes = config.fit(is_embedded).map_err(|e| origins.locate(e))?;
    let config = config.resolve().map_err(|e| origins.locate(e))?;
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
    runtime.block_on(serve(config, sizes, &mut folder_lock))
}

/// Raises the soft limit of open files to the hard limit: the default is often lower than `listen.max_connections`.
fn allow_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, files = limit.current, "cannot raise the limit of open files");
    }
}

async fn serve(config: Config, sizes: AcceptedSizes, folder_lock: &mut Option<Arc<File>>) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let reload_now = Arc::default();
    handle_signals(stop.clone(), Arc::clone(&reload_now))?;
    crate::tasks::spawn(config.shutdown.clone().enforce(stop.clone()));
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
    config.shortages()?.iter().for_each(|shortage| tracing::warn!("{shortage}"));
    let instances = Instances::new(config.listen.max_connections, config.instance_grace());
    let cluster = Cluster::new(&config, stop.clone())?;
    let certificate = certificate_of(&config)?;
    let starting =
        server::bind(&config, certificate.as_ref(), Arc::clone(&instances), cluster.clone(), stop.clone()).await?;
    if let Some((listener, recorded, is_loopback)) = metrics {
        let tls = certificate.as_ref().map(ServerCertificate::acceptor).transpose()?;
        if !is_loopback && tls.is_none() {
            tracing::warn!("tokens for the metrics travel in clear text: set listen.tls_cert and listen.tls_key");
        }
        let access = (!is_loopback).then(|| ScrapeAccess { api: starting.api(), tls });
        crate::tasks::spawn(scrape::serve(listener, recorded, access));
    }
    // A joining node cannot open while the others refuse its certificate, so it must notice a corrected one before that.
    let has_opened = CancellationToken::new();
    let watching = reload::watch(None, certificate.clone(), Vec::new(), Arc::default(), Arc::default());
    crate::tasks::spawn(has_opened.clone().run_until_cancelled_owned(watching));
    // A join writes to the folder before the node is opened.
    data_folder::prepare(&config.data_dir)?;
    data_folder::warning(&config.data_dir).inspect(|warning| tracing::warn!("{warning}"));
    if let (Some(cluster), [_, ..]) = (&cluster, &*config.cluster.join) {
        join(cluster, &config).await?;
    }
    if let (Some(cluster), Some(seed)) = (&cluster, &config.cluster.rejoin) {
        recover::rejoin(cluster, &config.data_dir, seed).await?;
    }
    // This reads the index and verifies the arena files of an earlier run. Until it is done, clients get `unavailable`.
    let (node, background) =
        tokio::task::spawn_blocking(move || Node::open_member(config, instances, cluster)).await??;
    *folder_lock = Some(Arc::clone(&node.lock));
    sizes.save(&node.config.data_dir);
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
        crate::tasks::spawn(stop_when_idle(Arc::clone(&node.clients.instances), after, stop.clone()));
    }
    crate::tasks::spawn(remove_abandoned_arenas(node.config.dram.dir.clone()));
    if let Some(certificate) = &certificate {
        let _ = node.clients.certificate.set(Arc::clone(certificate));
    }
    let failures = Arc::clone(&node.clients.reload_failures);
    has_opened.cancel();
    let authorities = reload::authority_files(&node.config);
    crate::tasks::spawn(reload::watch(
        Some(Arc::clone(&node.clients.auth)),
        certificate,
        authorities,
        failures,
        reload_now,
    ));
    let served = bound.serve().await;
    tracing::info!("draining");
    node.close().await;
    tracing::info!("stopped");
    served
}

/// Joins the cluster of one of the nodes of `--join`, or begins it. Does nothing if this node is a member of a cluster already.
async fn join(cluster: &Arc<Cluster>, config: &Config) -> anyhow::Result<()> {
    let data_dir = &config.data_dir;
    let seeds = &config.cluster.join;
    let folder = data_dir.clone();
    match tokio::task::spawn_blocking(move || recover::membership(&folder)).await?? {
        Some((MemberId::FIRST, false)) if !cluster.is_first_of(seeds) => anyhow::bail!(
            "the data folder {} belongs to a node that has its own cluster: a node can only join with an empty folder. Name \
             another one with --data-dir, or remove --join",
            data_dir.display()
        ),
        Some((member, _)) => tracing::info!(node = %member, "this node is a member of the cluster already"),
        None => {
            cluster.join(data_dir, seeds, config.cluster.begin).await.context("cannot join the cluster")?;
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

fn certificate_of(config: &Config) -> kvkeep_core::Result<Option<Arc<ServerCertificate>>> {
    let files = [config.listen.tls_cert.as_deref(), config.listen.tls_key.as_deref()];
    ServerCertificate::open(files, ["listen.tls_cert", "listen.tls_key"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_is_wrapped_and_its_examples_are_valid() {
        kvkeep_help::assert_help(command());
    }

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

    #[test]
    fn variables_of_tests_cause_no_warning() {
        assert!(!is_unknown("KVKEEP_TEST_PATIENCE", &[]));
        assert!(is_unknown("KVKEEP_PATIENCE", &[]));
    }
}
