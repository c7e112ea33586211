//! The command line of `kvkeepctl`. Sessions have theirs in `sessions/args.rs`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args as ClapArgs, CommandFactory as _, Parser, Subcommand, ValueHint};
use kvkeep_core::Tier;
use kvkeep_help::{HelpCommand, WIDTH, examples};

use crate::archive::ArchiveCommand;
use crate::backup::BackupCommand;
use crate::common_args::{Connection, NamespaceArg, one_of, tier};
use crate::confirm::Consent;
use crate::encryption::EncryptionCommand;
use crate::failure::{Failure, Outcome};
use crate::key::KeyArg;
use crate::members::NodeCommand;
use crate::sessions::args::SessionSubcommand;
use crate::tokens::TokenCommand;
use crate::units::{DAY, FOREVER, HOUR, MILLISECOND, SECOND, duration, quota};

const EXAMPLES: &[&str] = &[
    "kvkeepctl status",
    "kvkeepctl --endpoint local:/var/lib/kvkeep top",
    "kvkeepctl --endpoint https://kv1:7070 --ca ca.pem --json session list",
];

pub const NOTES: &str = "\
Values:
  keys       hexadecimal (0x is optional), or text:ANY TEXT
  sizes      512MiB, 16G, 7.68TB
  durations  500ms, 30s, 1.5h, 7d

Exit codes:
  0  success
  1  failure: the server refused, a check found a problem, or the object does not exist
  2  usage: the command line is wrong
  3  unreachable: the server did not reply
  4  damaged: a command found missing or corrupt data on the server";

/// Start of the name of every environment variable of KVKeep.
const VARIABLE_PREFIX: &str = "KVKEEP_";
/// Similarity from which on a name counts as misspelt, from 0 (nothing in common) to 1 (equal).
const MISSPELT: f64 = 0.8;

/// Inspect and administer a KVKeep server
#[derive(Debug, Parser)]
#[command(name = "kvkeepctl", version, propagate_version = true, max_term_width = WIDTH)]
#[command(after_help = format!("{}\n\n{NOTES}", examples(EXAMPLES).ansi()))]
pub struct Args {
    #[command(flatten)]
    pub connection: Connection,
    /// Print JSON instead of tables. Each object has the name and version of its schema
    #[arg(long, global = true, help_heading = "Output")]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show how much the cache helps, and health and capacity of the server
    #[command(after_help = examples(&[
        "kvkeepctl status",
        "kvkeepctl status --json",
    ]))]
    Status,
    /// Show the live state of the server in the terminal: how much the cache helps, how full it is, and what is wrong. q ends it
    #[command(after_help = examples(&[
        "kvkeepctl top --interval-ms 5s",
        "# One line of JSON for each refresh",
        "kvkeepctl top --json > state.jsonl",
    ]))]
    Top {
        /// Time between two refreshes: milliseconds, or a duration
        #[arg(long, default_value = "1s", value_name = "TIME", value_parser = duration(MILLISECOND, SECOND / 10..=HOUR))]
        interval_ms: Duration,
    },
    /// Show the live state of the server on a web page for this host
    #[command(after_help = examples(&["kvkeepctl console --listen 127.0.0.1:8080"]))]
    Console {
        /// Address of the page, on loopback. Port 0 is any free port
        #[arg(long, default_value = "127.0.0.1:7074", value_name = "ADDRESS")]
        listen: SocketAddr,
    },
    /// List, show or remove namespaces: one for each model and layout
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl namespace list",
        "kvkeepctl namespace show acme/llama",
    ]))]
    Namespace(NamespaceCommand),
    /// List or show cached blocks
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl block list --namespace llama",
        "kvkeepctl block show --namespace llama 7f3a9c0e51d2b846",
    ]))]
    Block(BlockCommand),
    /// Manage sessions: stored conversations, documents and agents
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl session list",
        "kvkeepctl session show bob",
        "kvkeepctl session export bob bob.tar",
    ]))]
    Session(SessionSubcommand),
    /// Show usage and throughput of DRAM and NVMe
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl tier list",
        "kvkeepctl tier show nvme",
    ]))]
    Tier(TierCommand),
    /// Show the compression on NVMe, or try the codecs on a file or a block
    #[command(subcommand)]
    Codec(CodecCommand),
    /// Show, restore, prune or check the sessions in object storage
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl archive status",
        "kvkeepctl archive restore --all",
    ]))]
    Archive(ArchiveCommand),
    /// Back up the sessions, namespaces and quotas of all tenants, or restore them
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl backup create /backups/monday",
        "kvkeepctl backup restore /backups/monday --key-file master-keys",
    ]))]
    Backup(BackupCommand),
    /// Show or rotate the master keys, or destroy the data keys of a tenant
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "# After a new master key was put first in the key file of the server",
        "kvkeepctl encryption rotate",
        "kvkeepctl encryption rotate-file bob.tar --key-file master-keys",
        "kvkeepctl encryption delete-keys acme",
    ]))]
    Encryption(EncryptionCommand),
    /// List tenants, and set their quotas
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// List leases: blocks that clients are using
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Show whether a cluster keeps its promises
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// List, show, drain or remove the nodes of a cluster
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "# Retire node 3",
        "kvkeepctl node drain 3",
        "kvkeepctl node remove 3",
    ]))]
    Node(NodeCommand),
    /// Explain why a block is cached or not, or what a request missed
    #[command(after_help = examples(&[
        "kvkeepctl explain --request chatcmpl-7f3a9c",
        "kvkeepctl explain --namespace llama 7f3a9c",
    ]))]
    Explain {
        #[command(flatten)]
        namespace: NamespaceArg,
        /// Key of the block, or its first bytes if no other cached block begins with them
        #[arg(required_unless_present = "request")]
        key: Option<KeyArg>,
        /// Show the lookups and loads of a request, instead of one block: the id that the engine's HTTP API returned
        #[arg(long, value_name = "ID", conflicts_with = "key", value_parser = NonEmptyStringValueParser::new())]
        request: Option<String>,
    },
    /// List cached blocks, or with --follow print changes as they happen
    #[command(after_help = examples(&[
        "kvkeepctl events --follow --namespace llama",
        "kvkeepctl events --follow --snapshot --json",
    ]))]
    Events(EventsArgs),
    /// Verify the checksums of cached blocks. Corrupt copies are dropped
    #[command(after_help = examples(&["kvkeepctl scrub --tier nvme --wait-s 2h"]))]
    Scrub {
        /// Tier to verify [default: both]
        #[arg(long, value_parser = tier())]
        tier: Option<Tier>,
        /// Time to wait for the end: seconds, or a duration. After it, the check continues in the background, and the exit code is 1
        #[arg(long, default_value = "10min", value_name = "TIME", value_parser = duration(SECOND, Duration::ZERO..=FOREVER))]
        wait_s: Duration,
    },
    /// Check that nothing is lost: all blocks of durable sessions are stored, and the NVMe index is complete
    #[command(after_help = examples(&[
        "kvkeepctl fsck",
        "kvkeepctl fsck --collect-garbage --wait-s 30min",
    ]))]
    Fsck {
        /// First release durable blocks that no session refers to
        #[arg(long)]
        collect_garbage: bool,
        /// Time to wait for the result: seconds, or a duration
        #[arg(long, default_value = "10min", value_name = "TIME", value_parser = duration(SECOND, SECOND..=DAY))]
        wait_s: Duration,
    },
    /// Create, list or remove the access tokens of a server
    #[command(subcommand)]
    #[command(after_help = examples(&[
        "kvkeepctl token create acme --role write --file tokens > acme-token",
        "kvkeepctl token list --file tokens",
    ]))]
    Token(TokenCommand),
    /// Show that the cache survives a crash: start an embedded server, store blocks, kill it with SIGKILL, and read them back
    Demo(DemoArgs),
    /// Check the installation, this machine and the server, and say what to change
    #[command(after_help = examples(&[
        "kvkeepctl doctor --offline --data-dir /var/lib/kvkeep",
        "kvkeepctl doctor unix:/run/kvkeep/kvkeepd.sock",
    ]))]
    Doctor(DoctorArgs),
    #[command(flatten)]
    Help(HelpCommand),
}

#[derive(Debug, Subcommand)]
pub enum NamespaceCommand {
    /// List all namespaces with their usage
    List,
    /// Show a namespace with its layout
    Show {
        /// Namespace: its name, TENANT/NAME, or its id
        name: String,
    },
    /// Remove a namespace with its blocks and sessions. An engine that still uses it creates it again, empty
    #[command(after_help = examples(&["kvkeepctl namespace remove acme/llama --force"]))]
    Remove {
        /// Namespace: its name, TENANT/NAME, or its id
        name: String,
        #[command(flatten)]
        consent: Consent,
        /// Remove the namespace even if it has durable blocks or sessions
        #[arg(long)]
        force: bool,
    },
    /// Delete all blocks of a namespace, also durable and archived ones, and keep its sessions with their token ids. Running engines
    /// miss until they start again
    #[command(after_help = examples(&[
        "kvkeepctl namespace drop-blocks llama",
        "kvkeepctl namespace drop-blocks --all --tenant acme --yes",
    ]))]
    DropBlocks {
        /// Namespace: its name, TENANT/NAME, or its id. Its private sessions are included
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        name: Option<String>,
        /// Drop the blocks of all namespaces. For an administrator, these are those of all tenants, unless --tenant names one
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Subcommand)]
pub enum BlockCommand {
    /// List blocks of a namespace
    #[command(after_help = examples(&["kvkeepctl block list --namespace llama --prefix 7f3a --limit 10"]))]
    List {
        #[command(flatten)]
        namespace: NamespaceArg,
        /// List only blocks whose key begins with these bytes
        #[arg(long)]
        prefix: Option<KeyArg>,
        /// Maximum number of blocks to list
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        limit: u32,
    },
    /// Show a block and the tiers that have its parts
    Show {
        #[command(flatten)]
        namespace: NamespaceArg,
        /// Key of the block
        key: KeyArg,
    },
}

#[derive(Debug, Subcommand)]
pub enum TierCommand {
    /// List all tiers
    List,
    /// Show one tier with its counters
    Show {
        /// Tier to show
        #[arg(value_parser = one_of(&[Tier::Gpu, Tier::Dram, Tier::Nvme], Tier::word))]
        tier: Tier,
    },
}

#[derive(Debug, Subcommand)]
pub enum CodecCommand {
    /// Show the parts on NVMe by their codec, and the space that compression saves
    Stats,
    /// Show what each codec would gain for a file with KV cache, or for a cached block
    #[command(after_help = examples(&[
        "kvkeepctl codec probe kv-cache.bin",
        "kvkeepctl codec probe --namespace llama 7f3a9c0e51d2b846",
    ]))]
    Probe {
        #[command(flatten)]
        namespace: NamespaceArg,
        /// Path of a file with bf16 values, of which the first 256 MiB are used, or else the key of a block
        #[arg(value_name = "FILE|KEY", value_hint = ValueHint::FilePath)]
        input: String,
        /// Also try the lossy int8g, for rows of this many bf16 values of one token [default: near_row_values of the namespace]
        #[arg(long, value_name = "VALUES", value_parser = clap::value_parser!(u16).range(1..))]
        near_row_values: Option<u16>,
    },
}

#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// List all tenants with their usage of this server, and their quotas
    List,
    /// Show one tenant
    Show {
        /// Name of the tenant
        name: String,
    },
    /// Limit the bytes that a tenant can use on each server of the cluster
    #[command(after_help = examples(&[
        "kvkeepctl tenant set-quota acme --dram 16GiB --nvme 1.5TB",
        "kvkeepctl tenant set-quota acme --dram none",
    ]))]
    SetQuota {
        /// Name of the tenant. If no client has used it yet, it is created
        name: String,
        /// Size in DRAM, such as 4GiB, or `none` to remove the quota
        #[arg(long, value_name = "SIZE", value_parser = quota, required_unless_present = "nvme")]
        dram: Option<u64>,
        /// Size on NVMe, such as 100GiB, or `none` to remove the quota
        #[arg(long, value_name = "SIZE", value_parser = quota)]
        nvme: Option<u64>,
    },
    /// Remove a tenant with its quotas and all its data, also in the archive. Remove its tokens first
    #[command(after_help = examples(&[
        "kvkeepctl tenant remove acme --dry-run",
        "kvkeepctl tenant remove acme --force --yes",
    ]))]
    Remove {
        /// Name of the tenant
        name: String,
        #[command(flatten)]
        consent: Consent,
        /// Remove the tenant even if it has namespaces, whose blocks and sessions are lost for good
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// List active leases
    List {
        /// Maximum number of leases to list
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show whether all nodes answer, sessions can be changed, and durable sessions have enough copies. If not, say what to do,
    /// and exit with 1
    Status,
}

#[derive(Debug, ClapArgs)]
pub struct EventsArgs {
    /// Print only events of this namespace: its name, TENANT/NAME, or its id
    #[arg(long, short)]
    pub namespace: Option<String>,
    /// Print the last events that the server remembers, and then new ones until interrupted
    #[arg(long, short)]
    pub follow: bool,
    /// With --follow: list all cached blocks first, instead of the last events
    #[arg(long, requires = "follow")]
    pub snapshot: bool,
    /// With --follow: start after the event with this sequence number
    #[arg(long, requires = "follow", conflicts_with = "snapshot", value_name = "SEQUENCE")]
    pub after: Option<u64>,
    /// Stop after this number of events
    #[arg(long)]
    pub limit: Option<u64>,
}

#[derive(Debug, ClapArgs)]
pub struct DemoArgs {
    /// GGUF file of a chat model, whose conversation then continues after the kill. Needs the Python package and llama-server
    #[arg(conflicts_with_all = ["kvkeepd", "blocks", "json"], value_hint = ValueHint::FilePath)]
    pub model: Option<PathBuf>,
    /// Server program to start [default: kvkeepd in the folder of this program]
    #[arg(long, value_name = "FILE")]
    pub kvkeepd: Option<PathBuf>,
    /// Number of blocks to store, 256 KiB each
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub blocks: u32,
}

#[derive(Debug, ClapArgs)]
pub struct DoctorArgs {
    /// Server to check, instead of the one of --endpoint. `kvkeep doctor` starts that of local:FOLDER, as an engine would
    #[arg(value_name = "ENDPOINT", conflicts_with = "offline")]
    pub server: Option<String>,
    /// Data folder of the server to check [default: the one of the endpoint, or the current folder]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Folder in memory (tmpfs) that the server uses for its DRAM tier
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    pub dram_dir: PathBuf,
    /// Check only this machine, and do not connect to a server
    #[arg(long)]
    pub offline: bool,
    /// Time to wait for a server that is starting: seconds, or a duration [default: 5s, but 0 for kvkeepctl]
    #[arg(long, value_name = "TIME", value_parser = duration(SECOND, Duration::ZERO..=FOREVER))]
    pub timeout: Option<Duration>,
}

/// Fails if an environment variable is probably a misspelt one of this program. Others belong to `kvkeepd`.
pub fn check_environment(names: impl Iterator<Item = String>) -> Outcome {
    let command = Args::command();
    let known: Vec<_> = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str()).collect();
    for name in names.filter(|name| !known.contains(&name.as_str())) {
        let Some(suffix) = name.strip_prefix(VARIABLE_PREFIX) else { continue };
        let is_meant = |known: &&&str| {
            strsim::normalized_damerau_levenshtein(suffix, known.trim_start_matches(VARIABLE_PREFIX)) >= MISSPELT
        };
        if let Some(meant) = known.iter().find(is_meant) {
            return Err(Failure::usage(format!("the environment variable {name} is unknown"))
                .advise(format!("use {meant}, or remove {name} from the environment")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent_and_accepts_its_examples() {
        kvkeep_help::assert_help(Args::command());
    }

    #[test]
    fn a_misspelt_variable_is_refused_and_those_of_the_server_are_not() {
        let check = |name: &str| check_environment(std::iter::once(name.to_owned()));
        assert!(check("KVKEEP_ENDPIONT").unwrap_err().advice.unwrap().contains("use KVKEEP_ENDPOINT,"));
        for name in ["KVKEEP_ENDPOINT", "KVKEEP_TOKENS_FILE", "KVKEEP_LISTEN", "KVKEEP_SERVICE_HOST"] {
            check(name).unwrap();
        }
    }

    #[test]
    fn help_tells_the_exit_codes_and_never_the_token() {
        let help = Args::command().render_long_help().to_string();
        assert!(help.contains("3  unreachable"));
        let args = Args::parse_from(["kvkeepctl", "--token", "hunter2", "status"]);
        assert!(!format!("{args:?}").contains("hunter2"));
    }
}
