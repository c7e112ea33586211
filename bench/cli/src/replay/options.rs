//! The flags of a replay, and values that depend on them.

use std::hash::Hasher as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, FromArgMatches as _, ValueEnum};
use kvkeep_client::{ClientConfig, OnUnreachable, Retention, Transport, TransportPreference};
use kvkeep_core::layout::{MAX_GROUPS, MAX_RANKS};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, Group, GroupId, KvLayout, RankId, Rule, SizeRule, Topology};
use serde::{Serialize, Serializer};
use siphasher::sip::SipHasher13;

use crate::blocks::layout;
use crate::parallel;
use crate::trace::merge::WorkloadArgs;
use crate::trace::synthetic::Shape;
use crate::trace::{SessionId, Workload, synthetic};

/// Blocks in the window of a group.
const WINDOW_BLOCKS: u32 = 4;
/// Maximum number of engines.
const MAX_ENGINES: u32 = 1024;

/// Longest name of a trace in the ids of sessions.
const MAX_SESSION_PREFIX: usize = 64;

/// The server.
#[derive(Args, Clone, Debug, Serialize)]
pub struct ServerArgs {
    /// Endpoint of the server, such as http://HOST:PORT or unix:/path/of/socket
    #[arg(long, env = "KVKEEP_ENDPOINT", default_value = kvkeep_client::config::DEFAULT_ENDPOINT)]
    pub endpoint: String,
    /// Access token
    #[arg(long, env = "KVKEEP_TOKEN", hide_env_values = true)]
    #[serde(skip)]
    pub token: Option<String>,
    /// File with the certificate of the authority (PEM) that signed the certificate of an https endpoint
    #[arg(long, env = "KVKEEP_CA")]
    pub ca: Option<PathBuf>,
    /// Number of gRPC connections
    #[arg(long, default_value_t = 2)]
    pub connections: usize,
    /// Deadline of a call, in milliseconds
    #[arg(long, default_value_t = 20_000, value_parser = crate::flags::millis)]
    pub deadline_ms: u64,
    /// Transport for lookups, gets and puts
    #[arg(long, value_enum, default_value = "fastest")]
    pub transport: TransportArg,
}

impl ServerArgs {
    /// Returns the settings of the client.
    pub fn client_config(&self) -> ClientConfig {
        ClientConfig {
            token: self.token.clone(),
            ca_file: self.ca.clone(),
            name: concat!("kvkeep-bench/", env!("CARGO_PKG_VERSION")).to_owned(),
            connections: self.connections,
            deadline: Duration::from_millis(self.deadline_ms),
            // Lost calls must be counted as failures. On a busy machine, the server can be silent for longer than usual.
            on_unreachable: OnUnreachable::Errors,
            liveness_timeout: Duration::from_secs(2),
            block_connections: BLOCK_CONNECTIONS,
            transport: match self.transport {
                TransportArg::Fastest => TransportPreference::Fastest,
                TransportArg::Socket => TransportPreference::Only(Transport::Socket),
                TransportArg::Port => TransportPreference::Only(Transport::Port),
            },
            ..ClientConfig::to(self.endpoint.clone())
        }
    }
}

/// Connections of one client for blocks.
const BLOCK_CONNECTIONS: usize = 64;

/// Transport for lookups, gets and puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TransportArg {
    /// The fastest one that works
    Fastest,
    /// The Unix socket
    Socket,
    /// The block port (TCP)
    Port,
}

/// Parses a share from 0 to 1.
pub fn parse_share(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err(format!("{text:?} is not a share: use a number from 0 to 1")),
    }
}

/// Parses a durability.
pub fn durabilities() -> impl TypedValueParser<Value = Durability> {
    let durability = |word: String| if word == "durable" { Durability::Durable } else { Durability::Cached };
    PossibleValuesParser::new(["cached", "durable"]).map(durability)
}

/// Behaviour if a tier is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RetentionArg {
    /// Evict other blocks, or do not store the new ones
    BestEffort,
    /// Wait until there is space, and lose nothing
    Keep,
}

/// Clock of the eviction policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyClockArg {
    /// The clock of the server
    None,
    /// The time of the trace. The server needs `--policy-clock=request`
    Trace,
}

/// Start times of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PaceArg {
    /// As early as possible
    Asap,
    /// At the times of the trace
    Trace,
}

/// The workload and the way it is replayed.
#[derive(Args, Clone, Debug, Serialize)]
pub struct ReplayArgs {
    /// The traces. Without any, conversations are generated.
    #[command(flatten)]
    #[serde(flatten)]
    pub traces: WorkloadArgs,
    /// Size of a part, in bytes. Each group and rank of a block has one part
    #[arg(long, default_value = "256KiB")]
    #[serde(serialize_with = "number")]
    pub part_bytes: ByteSize,
    /// Number of groups in the layout. The first one needs all blocks, the others alternately a window or the last state
    #[arg(long, default_value_t = 1)]
    pub groups: u16,
    /// Number of ranks in each group
    #[arg(long, default_value_t = 1)]
    pub ranks: u16,
    /// Number of engines at the same time
    #[arg(long, default_value_t = 4)]
    pub engines: u32,
    /// Durability of the puts
    #[arg(long, value_parser = durabilities(), default_value = "cached")]
    pub durability: Durability,
    /// Share of sessions whose puts are always durable
    #[arg(long, default_value_t = 0.0, value_parser = parse_share)]
    pub durable_share: f64,
    /// Share of conversations that are stored as durable sessions
    #[arg(long, default_value_t = 0.0, value_parser = parse_share)]
    pub session_share: f64,
    /// What to do if a tier is full
    #[arg(long, value_enum, default_value = "best-effort")]
    pub retention: RetentionArg,
    /// Clock of the eviction policy
    #[arg(long, value_enum, default_value = "none")]
    pub policy_clock: PolicyClockArg,
    /// Start times of the requests
    #[arg(long, value_enum, default_value = "asap")]
    pub pace: PaceArg,
    /// Seed of the conversations that are generated without --trace and --workload
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of sessions in the generated workload
    #[arg(long, default_value_t = 200)]
    pub sessions: u32,
    /// Mean number of turns per session in the generated workload
    #[arg(long, default_value_t = 5.0)]
    pub turns: f64,
    /// Namespace [default: a name with the sizes of the blocks, so that a second replay finds the blocks of the first]
    #[arg(long)]
    pub namespace: Option<String>,
    /// Time limit for an unreachable server, in seconds
    #[arg(long, default_value_t = 60, value_parser = crate::flags::seconds)]
    pub outage_s: u64,
    /// Maximum size of a get, in bytes
    #[arg(long, default_value = "16MiB")]
    #[serde(serialize_with = "number")]
    pub get_batch_bytes: ByteSize,
    /// Maximum size of a put, in bytes
    #[arg(long, default_value = "16MiB")]
    #[serde(serialize_with = "number")]
    pub put_batch_bytes: ByteSize,
}

/// Writes a size as a number, for scripts.
fn number<S: Serializer>(size: &ByteSize, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(size.0)
}

/// A replay with checked flags.
#[derive(Clone, Debug)]
pub struct ReplayOptions {
    /// The flags, with the name of the namespace.
    pub args: ReplayArgs,
    /// The layout of the namespace.
    pub layout: KvLayout,
}

impl Default for ReplayArgs {
    /// Returns the defaults of the flags.
    fn default() -> Self {
        let flags = Self::augment_args(clap::Command::new("replay")).get_matches_from(["replay"]);
        Self::from_arg_matches(&flags).expect("every flag has a default or may be absent")
    }
}

impl ReplayArgs {
    /// Opens the workload.
    pub async fn workload(&self) -> anyhow::Result<Workload> {
        let traces = self.traces.clone();
        if traces.is_named() {
            return parallel::detached(move || traces.open()).await;
        }
        let shape = Shape { sessions: self.sessions, turns_mean: self.turns, tokens_per_part: 512, seed: self.seed };
        let (all, limit) = (synthetic::workload(shape), traces.limit.unwrap_or(usize::MAX));
        Ok(Workload { requests: Box::new(all.requests.take(limit)), total: all.total.min(limit as u64), ..all })
    }

    /// Checks the flags. The workload defines `tokens_per_part`.
    pub fn options(&self, tokens_per_part: u32) -> anyhow::Result<ReplayOptions> {
        ensure!((1..=MAX_ENGINES).contains(&self.engines), "--engines must be 1 to {MAX_ENGINES}");
        ensure!(self.groups >= 1 && usize::from(self.groups) <= MAX_GROUPS, "--groups must be 1 to {MAX_GROUPS}");
        ensure!((1..=MAX_RANKS).contains(&self.ranks), "--ranks must be 1 to {MAX_RANKS}");
        ensure!(
            self.durable_share + self.session_share <= 1.0,
            "the sum of --durable-share and --session-share must be at most 1"
        );
        let group = |i: u16| Group {
            rule: match i {
                0 => Rule::All,
                i if i % 2 == 1 => Rule::Window { tokens: WINDOW_BLOCKS * tokens_per_part },
                _ => Rule::State,
            },
            tokens_per_part,
            ranks: self.ranks,
            replicated: false,
            size: SizeRule::Exact(self.part_bytes.0),
        };
        let layout = KvLayout {
            topology: Topology { canonical: false, tp: self.ranks, pp: 1, cp: 1 },
            groups: (0..self.groups).map(group).collect(),
            ..layout(tokens_per_part, SizeRule::Exact(self.part_bytes.0))
        };
        layout.validate().map_err(|e| anyhow::anyhow!("{e}"))?;
        let mut args = self.clone();
        args.namespace.get_or_insert_with(|| {
            format!("replay-{}-g{}-s{}-t{tokens_per_part}", self.part_bytes, self.groups, self.ranks)
        });
        Ok(ReplayOptions { args, layout })
    }
}

impl ReplayOptions {
    /// Returns the durability of the puts of a session.
    pub fn durability(&self, session: SessionId) -> Durability {
        if draw(session) < self.args.durable_share { Durability::Durable } else { self.args.durability }
    }

    /// Whether a conversation is stored as a durable session. These are other ones than those of `--durable-share`.
    pub fn is_kept(&self, session: SessionId) -> bool {
        let from = self.args.durable_share;
        (from..from + self.args.session_share).contains(&draw(session))
    }

    /// Returns the id of a conversation's session on the server. It depends on the workload, so a second replay finds it again.
    pub fn session_id(&self, session: SessionId) -> String {
        let WorkloadArgs { trace, workload, .. } = &self.args.traces;
        let Some(trace) = trace.first().or(workload.first()).and_then(|path| path.file_name()) else {
            return format!("seed-{}-{}x{}-{}", self.args.seed, self.args.sessions, self.args.turns, session.0);
        };
        let trace = trace.to_string_lossy();
        let prefix: String = trace.chars().filter(char::is_ascii_graphic).take(MAX_SESSION_PREFIX).collect();
        format!("{prefix}-{}", session.0)
    }

    /// Returns the time limit for an unreachable server.
    pub fn outage(&self) -> Duration {
        Duration::from_secs(self.args.outage_s)
    }

    /// Returns the retention of the puts.
    pub fn retention(&self) -> Retention {
        match self.args.retention {
            RetentionArg::BestEffort => Retention::BestEffort,
            RetentionArg::Keep => Retention::Keep,
        }
    }

    /// Returns how many blocks fit into `batch`, and at least 1.
    pub fn blocks_per_batch(&self, batch: ByteSize) -> usize {
        let parts = u64::from(self.args.groups) * u64::from(self.args.ranks);
        let block = self.args.part_bytes.0.saturating_mul(parts).max(1);
        usize::try_from(batch.0 / block).unwrap_or(usize::MAX).max(1)
    }

    /// Returns the parts of block `index` that an engine needs to load the first `boundary` blocks.
    pub fn needed_parts(&self, index: u32, boundary: u32) -> impl Iterator<Item = (GroupId, RankId)> + '_ {
        let tokens_per_part = self.layout.tokens_per_block;
        self.layout.parts_at(index).filter(move |(group, _)| match self.layout.groups[usize::from(group.0)].rule {
            Rule::All => true,
            Rule::Window { tokens } => index + tokens.div_ceil(tokens_per_part) >= boundary,
            Rule::State => index + 1 == boundary,
        })
    }

    /// Whether a shorter prefix of the found blocks can be used too. This requires that all groups need all blocks.
    pub fn prefixes_are_usable(&self) -> bool {
        self.layout.groups.iter().all(|g| g.rule == Rule::All)
    }
}

/// Returns a number from 0 to 1, which is always the same for a session.
fn draw(session: SessionId) -> f64 {
    let mut h = SipHasher13::new();
    h.write_u64(session.0);
    h.finish() as f64 / u64::MAX as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        replay: ReplayArgs,
    }

    fn options(flags: &str) -> anyhow::Result<ReplayOptions> {
        let words = std::iter::once("bench").chain(flags.split_whitespace());
        Flags::try_parse_from(words)?.replay.options(512)
    }

    #[test]
    fn the_rules_say_which_parts_a_boundary_needs() {
        let options = options("--groups 3 --ranks 2").unwrap();
        let needed = |i| options.needed_parts(i, 10).map(|(g, _)| g.0).collect::<Vec<_>>();
        assert_eq!(needed(0), [0, 0]);
        assert_eq!(needed(5), [0, 0]);
        assert_eq!(needed(6), [0, 0, 1, 1]);
        assert_eq!(needed(9), [0, 0, 1, 1, 2, 2]);
        assert!(!options.prefixes_are_usable());
    }

    #[test]
    fn bad_flags_are_refused() {
        for bad in ["--groups 0", "--ranks 0", "--engines 0", "--part-bytes 0", "--part-bytes 1GiB"] {
            assert!(options(bad).is_err(), "{bad}");
        }
        assert!(options("--durable-share 1.5").is_err());
        assert!(options("--durable-share 0.5 --session-share 0.6").is_err());
    }

    #[test]
    fn the_durable_share_is_about_that_share_of_sessions() {
        let options = options("--durable-share 0.25").unwrap();
        let durable = (0..1000).filter(|n| options.durability(SessionId(*n)) == Durability::Durable).count();
        assert!((200..300).contains(&durable), "{durable}");
    }

    /// Appends make the blocks of durable sessions durable, so their puts are not.
    #[test]
    fn kept_sessions_are_about_their_share_and_none_whose_puts_are_durable() {
        let options = options("--durable-share 0.25 --session-share 0.25").unwrap();
        let kept: Vec<_> = (0..1000).map(SessionId).filter(|s| options.is_kept(*s)).collect();
        assert!((200..300).contains(&kept.len()), "{}", kept.len());
        assert!(kept.iter().all(|s| options.durability(*s) == Durability::Cached));
        assert_eq!(options.session_id(SessionId(7)), "seed-1-200x5-7");
    }
}
