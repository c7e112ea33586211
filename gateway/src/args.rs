//! The command line.

mod llama;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueHint};
use kvkeep_client::config::DEFAULT_ENDPOINT;
use kvkeep_core::size::ByteSize;
use kvkeep_help::{HelpCommand, WIDTH, examples};
use kvkeep_input::units;

pub use self::llama::LlamaArgs;
use crate::origins::Origins;

/// Serve OpenAI's Responses and Conversations in front of an inference engine, with their KV cache in KVKeep
///
/// KVKEEP_ENGINE_KEY is the engine's API key, if it needs one. KVKEEP_TOKEN and KVKEEP_CA are the gateway's own credentials for KVKeep,
/// which should be those of the engine. KVKEEP_API_KEY lists the keys of clients, separated by commas, if they are not tenants.
#[derive(Parser)]
#[command(name = "kvkeep-gateway", version, max_term_width = WIDTH, args_conflicts_with_subcommands = true)]
#[command(after_help = examples(&[
    "kvkeep-gateway --engine http://127.0.0.1:8000 --endpoint local:data --database chat.db",
    "kvkeep-gateway --engine http://127.0.0.1:8000 --listen 0.0.0.0:8100 --tokens-file tokens",
    "kvkeep-gateway user erase ada --database postgres://kvkeep@db/kvkeep",
]))]
pub struct Args {
    /// Address of the engine, or of a router in front of several
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8000", value_hint = ValueHint::Url)]
    pub engine: String,
    /// Address of KVKeep. With local:DIR, the gateway starts a server for that folder
    #[arg(long, env = "KVKEEP_ENDPOINT", hide_env_values = true, default_value = DEFAULT_ENDPOINT)]
    pub endpoint: String,
    /// Address for clients. One beyond loopback needs --tokens-file or KVKEEP_API_KEY
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8100")]
    pub listen: String,
    /// The tokens file of KVKeep. A client's API key must be one of its tokens, and selects the tenant
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tokens_file: Option<PathBuf>,
    /// Serve HTTPS with this certificate chain (PEM). A renewed one needs no restart
    #[arg(long, value_name = "FILE", requires = "tls_key", value_hint = ValueHint::FilePath)]
    pub tls_cert: Option<PathBuf>,
    /// The private key of the certificate (PEM, mode 0600)
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_hint = ValueHint::FilePath)]
    pub tls_key: Option<PathBuf>,
    /// Address for /metrics, /health and /ready, over plain HTTP and without a key
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics_listen: Option<String>,
    /// Delete responses outside a conversation this long after they were last continued; 0: never
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = duration)]
    pub response_ttl: Duration,
    /// Delete KV cache this long after its last turn [default: with its conversation; 24h for a key; 30d for a document]
    #[arg(long, value_name = "TIME", requires = "database", value_parser = positive_duration)]
    pub cache_ttl: Option<Duration>,
    /// Names the KVKeep at --endpoint. Gateways that share a database but not their KVKeep need different names
    #[arg(long, value_name = "NAME", default_value = "default", requires = "database")]
    pub cluster: String,
    #[command(flatten)]
    pub origins: Origins,
    #[command(flatten)]
    pub database: DatabaseArgs,
    #[command(flatten)]
    pub llama: LlamaArgs,
    #[command(flatten)]
    pub limits: Limits,
    #[command(subcommand)]
    pub command: Option<Command>,
}

impl Args {
    pub fn response_ttl(&self) -> Option<Duration> {
        Some(self.response_ttl).filter(|ttl| !ttl.is_zero())
    }
}

// Not `Debug`, because the address can contain a password.
#[derive(clap::Args)]
#[command(next_help_heading = "Database")]
pub struct DatabaseArgs {
    /// A SQLite file, or a PostgreSQL address as for psql, such as postgres://USER@HOST/NAME. Without it, messages are stored in KVKeep
    #[arg(long, global = true, value_name = "FILE|URL", env = "KVKEEP_DATABASE", hide_env_values = true, value_hint = ValueHint::FilePath)]
    pub database: Option<String>,
    /// File with the master keys that encrypt the database, the current one first
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub key_file: Option<PathBuf>,
    /// Most connections to the database
    #[arg(long, global = true, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub database_connections: u16,
}

#[derive(Subcommand)]
pub enum Command {
    /// Move a tenant's conversations from KVKeep's sessions into the database. It can be interrupted and repeated
    Migrate(MigrateArgs),
    /// List, export and erase end users. The output is JSON Lines
    User(UserArgs),
    /// Exit with 0 if a running gateway reaches its engine and can write to its database, as the health check of a container
    Ready {
        /// Its --metrics-listen, or its --listen if that has no TLS
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    #[command(flatten)]
    Help(HelpCommand),
}

#[derive(clap::Args)]
pub struct MigrateArgs {
    /// Address of KVKeep. If it has tokens, KVKEEP_TOKEN must be an administrator's
    #[arg(long, env = "KVKEEP_ENDPOINT", hide_env_values = true, default_value = DEFAULT_ENDPOINT)]
    pub endpoint: String,
    /// The tenant, if the gateways have a --tokens-file
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    /// Confirms that the gateways have no --tokens-file, although KVKeep has one
    #[arg(long, conflicts_with = "tenant")]
    pub no_tenants: bool,
}

#[derive(clap::Args)]
pub struct UserArgs {
    /// The tenant, if the gateways have a --tokens-file
    #[arg(long, global = true, value_name = "NAME")]
    pub tenant: Option<String>,
    #[command(subcommand)]
    pub command: UserCommand,
}

#[derive(Clone, Subcommand)]
pub enum UserCommand {
    /// List the users, or the conversations of one
    List {
        /// The `user` or `safety_identifier` of their requests
        user: Option<String>,
    },
    /// Show a user's last erasure, and the deletions of KV cache that are pending for the tenant
    Show {
        /// The `user` or `safety_identifier` of their requests
        user: String,
    },
    /// Print a user's conversations, items, responses and files
    Export {
        /// The `user` or `safety_identifier` of their requests
        user: String,
    },
    /// Delete a user's conversations and files for good. A running gateway then deletes their KV cache
    Erase {
        /// The `user` or `safety_identifier` of their requests
        user: String,
    },
    /// Print the erasures of all tenants, to keep them beside the backups
    Erasures,
    /// Apply erasures to a restored backup. Conversations that began after an erasure stay
    EraseAgain {
        /// The output of `erasures` or of `erase`
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = "Limits")]
pub struct Limits {
    /// Largest request, and largest answer that is stored
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = size)]
    pub max_body_bytes: u64,
    /// Size from which a stored conversation accepts no further items. With --database: the most that a turn reads
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    pub max_history_bytes: u64,
    /// Memory of all running requests together. With tokens, one tenant gets 3/4
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = size)]
    pub max_buffered_bytes: u64,
    /// Connections of clients. A further one replaces the oldest that has no request, or is refused
    #[arg(long, value_name = "N", default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..))]
    pub max_connections: u32,
    /// Longest time for which the engine may send nothing
    #[arg(long, value_name = "TIME", default_value = "30min", value_parser = positive_duration)]
    pub engine_timeout: Duration,
    /// Time that running requests get after SIGTERM, in seconds or with a unit. Their saves can take 15 s longer
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = seconds)]
    pub shutdown_timeout: Duration,
}

fn duration(text: &str) -> Result<Duration, String> {
    units::duration(text, None)
}

/// vLLM's flag of the same name takes a plain number.
fn seconds(text: &str) -> Result<Duration, String> {
    units::duration(text, Some(Duration::from_secs(1)))
}

fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?).filter(|time| !time.is_zero()).ok_or_else(|| "the time must be more than 0".to_owned())
}

fn size(text: &str) -> Result<u64, String> {
    match text.parse::<ByteSize>().map_err(|error| error.to_string())? {
        ByteSize(..1024) => Err("the size must be at least 1KiB; add a unit, as in 64MiB".to_owned()),
        ByteSize(bytes) => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_accepts_its_examples() {
        kvkeep_help::assert_help(super::Args::command());
    }
}
