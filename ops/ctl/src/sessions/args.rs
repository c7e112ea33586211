//! The command line of `kvkeepctl session`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};
use kvkeep_client::sessions::SessionKind;
use kvkeep_client::{SessionHint, SessionState};
use kvkeep_core::Tier;
use kvkeep_help::examples;

use crate::common_args::{NamespaceArg, one_of, tier};
use crate::confirm::Consent;
use crate::encryption::MasterKeyArgs;
use crate::units::{DAY, FOREVER, SECOND, duration};

#[derive(Debug, Subcommand)]
pub enum SessionSubcommand {
    /// List sessions, by default of all namespaces
    #[command(after_help = examples(&[
        "kvkeepctl session list --durability durable --attribute user=u1",
        "# The branches of a session",
        "kvkeepctl session list --prefix 'bob~branch-'",
    ]))]
    List(ListArgs),
    /// Show a session and the tiers that have its blocks
    #[command(after_help = examples(&["kvkeepctl session show bob --namespace llama"]))]
    Show(SessionArg),
    /// Print the token ids of a session, one in each line. If some are lost, print those before them, and exit with 4
    #[command(after_help = examples(&[
        "kvkeepctl session tokens bob | tail -n 20",
        "kvkeepctl session tokens bob --namespace llama --json > bob.json",
    ]))]
    Tokens(SessionArg),
    /// Load the blocks of a session into a tier. Report missing blocks, and from which token on an engine must compute
    #[command(after_help = examples(&["kvkeepctl session restore bob --wait-s 30s"]))]
    Restore(RestoreArgs),
    /// Protect the blocks of a session, and all that are appended later, from eviction out of a tier
    #[command(after_help = examples(&["kvkeepctl session pin handbook --tier dram"]))]
    Pin {
        #[command(flatten)]
        session: SessionArg,
        /// Tier to keep the blocks in
        #[arg(long, default_value = "nvme", value_parser = tier())]
        tier: Tier,
    },
    /// End the protection of `session pin`
    Unpin(SessionArg),
    /// Create a session that begins with the blocks and token ids of another one
    #[command(after_help = examples(&[
        "# A new session with the first 8 blocks of bob",
        "kvkeepctl session fork bob bob-retry --at 8",
    ]))]
    Fork {
        #[command(flatten)]
        session: SessionArg,
        /// Id of the new session
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        new: String,
        /// Number of blocks to take from the old session [default: all]
        #[arg(long, value_name = "BLOCKS")]
        at: Option<u64>,
    },
    /// Keep only the first blocks of a session
    #[command(after_help = examples(&[
        "kvkeepctl session truncate bob 8",
        "# After a change of weights: drop the blocks, keep the conversation",
        "kvkeepctl session truncate bob 0 --keep-tokens",
    ]))]
    Truncate {
        #[command(flatten)]
        session: SessionArg,
        /// Number of blocks to keep. 0 clears the session and binds it to the current model weights
        blocks: u64,
        /// Keep all token ids
        #[arg(long)]
        keep_tokens: bool,
    },
    /// Set when a session will be used again. Eviction prefers blocks that are not needed soon
    #[command(after_help = examples(&[
        "kvkeepctl session hint bob --due-in-s 15min",
        "kvkeepctl session hint bob --finished",
    ]))]
    Hint(HintArgs),
    /// Close a session: appends fail until a client opens it again
    Close(SessionArg),
    /// Delete a session, and the blocks that were stored only for it
    #[command(after_help = examples(&["kvkeepctl session delete bob --yes --ignore-not-found"]))]
    Delete {
        #[command(flatten)]
        session: SessionArg,
        #[command(flatten)]
        consent: Consent,
        /// Succeed if the session does not exist
        #[arg(long)]
        ignore_not_found: bool,
    },
    /// Write a session to a file: its attributes, token ids, and all blocks that are cached
    #[command(after_help = examples(&[
        "kvkeepctl session export bob bob.tar",
        "kvkeepctl session export bob bob.tar --key-file master-keys --overwrite",
    ]))]
    Export(ExportArgs),
    /// Read a session from a file, or repair the session that it was exported from. Nothing is changed if the file is damaged
    #[command(after_help = examples(&[
        "kvkeepctl session import bob.tar --register",
        "# Move the conversation to another model",
        "kvkeepctl session import bob.tar --namespace qwen --tokens-only",
    ]))]
    Import(ImportArgs),
    /// Show the tier of each block of a session, or why it is missing
    Explain(SessionArg),
}

/// A session of a namespace
#[derive(Debug, Args)]
pub struct SessionArg {
    #[command(flatten)]
    pub namespace: NamespaceArg,
    /// Id of the session
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub id: String,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    pub namespace: NamespaceArg,
    /// List only sessions whose id begins with this text
    #[arg(long, help_heading = "Filters")]
    pub prefix: Option<String>,
    /// List only sessions with this durability. `cached` includes persistent sessions, whose blocks can also be evicted
    #[arg(long, help_heading = "Filters", value_parser = one_of(SessionKind::ALL, SessionKind::word))]
    pub durability: Option<SessionKind>,
    /// List only sessions in this state. Appends to closed sessions fail until a client opens them again
    #[arg(long, help_heading = "Filters", value_parser = one_of(&[SessionState::Open, SessionState::Closed], SessionState::word))]
    pub state: Option<SessionState>,
    /// List only sessions with this attribute. Can be repeated: then all must match
    #[arg(long, help_heading = "Filters", value_name = "NAME=VALUE", value_parser = attribute)]
    pub attribute: Vec<(String, String)>,
    /// Leave out the idle sessions, which have left the cluster and are read from the archive
    #[arg(long, help_heading = "Filters")]
    pub active: bool,
    /// Maximum number of sessions to list
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub limit: u32,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub session: SessionArg,
    /// Tier to load the blocks into
    #[arg(long, default_value = "dram", value_parser = tier())]
    pub tier: Tier,
    /// Time to wait for the end: seconds, or a duration
    #[arg(long, default_value = "10min", value_name = "TIME", value_parser = duration(SECOND, SECOND..=DAY))]
    pub wait_s: Duration,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true))]
pub struct HintArgs {
    #[command(flatten)]
    pub session: SessionArg,
    /// The session will not be used again: its blocks are evicted first
    #[arg(long, group = "what", conflicts_with_all = ["paused", "due_in_s"])]
    pub finished: bool,
    /// The session waits for something of unknown length, such as a user or a tool
    #[arg(long, group = "what", conflicts_with = "due_in_s")]
    pub paused: bool,
    /// The session will be used again in this time: seconds, or a duration
    #[arg(long, group = "what", value_name = "TIME", value_parser = duration(SECOND, Duration::ZERO..=FOREVER))]
    pub due_in_s: Option<Duration>,
    /// Priority of the session: blocks with a higher one are kept longer
    #[arg(long, group = "what", value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
}

impl HintArgs {
    /// Returns the hints as types of the SDK.
    pub fn hints(&self) -> Vec<SessionHint> {
        let finished = self.finished.then_some(SessionHint::Finished);
        let paused = self.paused.then_some(SessionHint::Paused);
        let due = self.due_in_s.map(SessionHint::DueIn);
        [finished, paused, due, self.priority.map(SessionHint::Priority)].into_iter().flatten().collect()
    }
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    pub session: SessionArg,
    /// File to write
    pub file: PathBuf,
    /// Leave out blocks and token ids that are missing. Without this flag, nothing is written if anything is missing
    #[arg(long)]
    pub allow_missing: bool,
    /// Replace an existing file
    #[arg(long)]
    pub overwrite: bool,
    #[command(flatten, next_help_heading = "Encryption")]
    pub keys: MasterKeyArgs,
    /// Write a file that is not encrypted, although the server encrypts its data
    #[arg(long, conflicts_with = "MasterKeyArgs")]
    pub unencrypted: bool,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// File that `session export` has written
    pub file: PathBuf,
    /// Namespace for the session: its name, TENANT/NAME, or its id [default: the name in the file]
    #[arg(long, short)]
    pub namespace: Option<String>,
    /// Id for the session [default: the id in the file]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub id: Option<String>,
    /// Create the namespace if it does not exist, as the file describes it
    #[arg(long)]
    pub register: bool,
    /// Import only the token ids, for a namespace with another layout or other model weights
    #[arg(long, conflicts_with = "register")]
    pub tokens_only: bool,
    #[command(flatten, next_help_heading = "Encryption")]
    pub keys: MasterKeyArgs,
}

fn attribute(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write an attribute as NAME=VALUE".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Args, Command};
    use clap::Parser as _;

    fn hint(args: &[&str]) -> Option<Vec<SessionHint>> {
        let args = [&["kvkeepctl", "session", "hint", "a"], args].concat();
        match Args::try_parse_from(args).ok()?.command {
            Command::Session(SessionSubcommand::Hint(hint)) => Some(hint.hints()),
            _ => None,
        }
    }

    #[test]
    fn a_hint_says_something_that_goes_together() {
        assert_eq!(hint(&[]), None);
        assert_eq!(hint(&["--finished", "--due-in-s", "3"]), None);
        assert_eq!(hint(&["--priority", "-3"]), Some(vec![SessionHint::Priority(-3)]));
        let due = SessionHint::DueIn(Duration::from_secs(3));
        assert_eq!(hint(&["--due-in-s", "1.5min"]), Some(vec![SessionHint::DueIn(Duration::from_secs(90))]));
        assert_eq!(hint(&["--due-in-s", "3", "--priority", "1"]), Some(vec![due, SessionHint::Priority(1)]));
    }

    #[test]
    fn an_attribute_has_a_name_and_a_value() {
        assert_eq!(attribute("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert_eq!(attribute("a="), Ok(("a".to_owned(), String::new())));
        assert!(attribute("a").is_err() && attribute("=b").is_err());
    }
}
