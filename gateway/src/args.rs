//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueHint};
use kvkeep_client::config::DEFAULT_ENDPOINT;
use kvkeep_core::size::ByteSize;
use kvkeep_help::{HelpCommand, WIDTH, examples};
use kvkeep_input::units;

use crate::llama::LlamaArgs;

/// Serve OpenAI's Responses and Conversations in front of an inference engine, and store the conversations in KVKeep
///
/// KVKEEP_ENGINE_KEY is the engine's API key, if it needs one. KVKEEP_TOKEN and KVKEEP_CA are the gateway's own credentials for KVKeep,
/// which should be those of the engine.
#[derive(Debug, Parser)]
#[command(name = "kvkeep-gateway", version, max_term_width = WIDTH, args_conflicts_with_subcommands = true)]
#[command(after_help = examples(&[
    "kvkeep-gateway --engine http://127.0.0.1:8000 --endpoint local:/var/lib/kvkeep",
    "kvkeep-gateway --engine http://127.0.0.1:8000 --listen 0.0.0.0:8100 --tokens-file tokens",
]))]
pub struct Args {
    /// Address of the engine, or of a router in front of several
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8000", value_hint = ValueHint::Url)]
    pub engine: String,
    /// Address of KVKeep. With local:DIR, the gateway starts a server for that folder
    #[arg(long, env = "KVKEEP_ENDPOINT", hide_env_values = true, default_value = DEFAULT_ENDPOINT)]
    pub endpoint: String,
    /// Address for clients. One beyond loopback needs --tokens-file
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8100")]
    pub listen: String,
    /// The tokens file of KVKeep. A client's API key must be one of its tokens, and selects the tenant
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tokens_file: Option<PathBuf>,
    /// Delete responses outside a conversation this long after they were last continued; 0: never
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = duration)]
    pub response_ttl: Duration,
    #[command(flatten)]
    pub llama: LlamaArgs,
    #[command(flatten)]
    pub limits: Limits,
    #[command(subcommand)]
    pub help: Option<HelpCommand>,
}

#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = "Limits")]
pub struct Limits {
    /// Largest request, and largest answer that is stored
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = size)]
    pub max_body_bytes: u64,
    /// Size from which a stored conversation accepts no further items
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    pub max_history_bytes: u64,
    /// Bodies and histories of all running requests together. With tokens, one tenant gets 3/4
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = size)]
    pub max_buffered_bytes: u64,
    /// Connections of clients. A further one replaces the oldest that has no request, or is refused
    #[arg(long, value_name = "N", default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..))]
    pub max_connections: u32,
    /// Longest time for which the engine may send nothing
    #[arg(long, value_name = "TIME", default_value = "30min", value_parser = positive_duration)]
    pub engine_timeout: Duration,
}

fn duration(text: &str) -> Result<Duration, String> {
    units::duration(text, None)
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
