//! `cluster`: the workload of `make cluster`. Three nodes store conversations as durable sessions. In each round, one node is killed
//! in the middle with SIGKILL, and the other two serve its clients. Then it starts again, or is lost for good. Or it is stopped, and
//! starts again as another version. At the end, every conversation must be on two running nodes, and is read from a node to which it
//! was not written.

mod speed;
mod spill;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, ClientConfig, GetItem, Namespace};
use kvkeep_core::Durability;
use kvkeep_core::size::ByteSize;
use serde::Serialize;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::task::JoinSet;

use crate::blocks::{self, key, keys, put_prefix, wrong_bytes};
use crate::compare::write_json;
use crate::node::{Node, NodeArgs, free_address, secret_file};
use crate::progress::Progress;
use crate::replay::report::row;

/// Number of nodes. All of them vote, so one can be lost.
const NODES: usize = 3;
/// Number of nodes that must have each conversation.
const COPIES: usize = 2;
/// Number of clients. Each writes one conversation at a time.
const WRITERS: u64 = 6;
/// Longest time for one conversation, including all repetitions.
const MAX_WRITE: Duration = Duration::from_secs(60);
/// Time between two attempts of a client.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Longest time until all conversations must be on two nodes again.
const MAX_REPAIR: Duration = Duration::from_secs(300);
/// Time between two looks at the replicas.
const LOOK_PERIOD: Duration = Duration::from_millis(100);
/// Settings of the tiers of a node.
const TIERS: &str = "[dram]\nbytes = \"512MiB\"\n[nvme]\nbytes = \"8GiB\"\n";
/// Tokens per block, as in the layout of the benchmarks.
const BLOCK_TOKENS: u64 = 16;

/// Flags of `kvkeep-bench cluster`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct ClusterCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Run another workload instead. `speed` compares a node of a cluster with a single one. `spill` measures how much a full
    /// node gains from the free space of two others. Of the flags below, both use `--rounds` and `--json`
    #[arg(long)]
    only: Option<OtherWorkload>,
    /// Number of rounds. Another node is killed in each one
    #[arg(long, default_value_t = 1)]
    rounds: u64,
    /// Number of conversations per round
    #[arg(long, default_value_t = 300)]
    sessions: u64,
    /// Number of blocks of a conversation
    #[arg(long, default_value_t = 8)]
    blocks: u64,
    /// Size of a block
    #[arg(long, default_value = "256KiB")]
    block_bytes: ByteSize,
    /// Do not start the killed node again: the others must replace its copies. Needs `--rounds 1`
    #[arg(long)]
    for_good: bool,
    /// Server program of another version. Each node is stopped with SIGTERM instead of being killed, and starts again with this
    /// program. `--rounds 3` upgrades the whole cluster
    #[arg(long, value_name = "FILE", conflicts_with = "for_good")]
    upgrade_to: Option<PathBuf>,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long)]
    json: Option<PathBuf>,
}

/// The workloads of `--only`.
#[derive(clap::ValueEnum, Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum OtherWorkload {
    Speed,
    Spill,
}

/// The result of one round.
#[derive(Debug, Default, Serialize)]
struct Round {
    killed_node: usize,
    killed_after_sessions: u64,
    /// Longest time for one conversation, with the repetitions on other nodes.
    longest_write_s: f64,
    /// Conversations that had fewer than two copies when their append was acknowledged.
    written_with_fewer_copies: u64,
    /// Conversations that were not on two running nodes after the last one was written.
    incomplete_sessions: u64,
    /// Time from then, or from the start of the killed node if that was later, until all were on two running nodes.
    repair_s: f64,
}

/// Result of the comparison at the end.
#[derive(Debug, Default, Serialize)]
struct Check {
    complete_sessions: u64,
    bytes_compared: u64,
    bytes_wrong: u64,
}

/// Runs `kvkeep-bench cluster`. Returns whether no conversation was lost and no byte was wrong.
pub async fn command(command: ClusterCommand) -> anyhow::Result<bool> {
    ensure!(command.rounds >= 1 && command.sessions >= 3, "--rounds must be at least 1, and --sessions at least 3");
    ensure!(!command.for_good || command.rounds == 1, "--for-good needs --rounds 1: two of three nodes cannot be lost");
    ensure!((1..=1024).contains(&command.blocks), "--blocks must be 1 to 1024");
    match command.only {
        Some(OtherWorkload::Speed) => return speed::command(&command).await,
        Some(OtherWorkload::Spill) => return spill::command(&command).await,
        None => {}
    }
    let (nodes, _secret) = start(&command.node, &[TIERS; NODES], &[]).await?;
    eprintln!(
        "{NODES} nodes are up. Clients write conversations: each is a durable session of {} blocks",
        command.blocks
    );
    let namespaces = connect(&nodes, command.block_bytes.0).await?;
    let mut nodes: Vec<_> = nodes.into_iter().map(Some).collect();
    let workload = Arc::new(Workload { command: command.clone(), namespaces, written: AtomicU64::new(0) });
    let mut rounds = Vec::new();
    for round in 0..command.rounds {
        rounds
            .push(Workload::round(&workload, &mut nodes, round).await.with_context(|| format!("round {}", round + 1))?);
    }
    eprintln!("reading all conversations, each from a node to which it was not written");
    let check = workload.check(&nodes).await?;
    let total = command.rounds * command.sessions;
    eprintln!("{}", table(&command, &rounds, &check));
    let report = json!({ "schema": "kvkeep.bench.cluster", "version": 1, "settings": command, "rounds": rounds, "check": check });
    write_json(&report, command.json.as_deref())?;
    Ok(check.complete_sessions == total && check.bytes_wrong == 0)
}

fn table(command: &ClusterCommand, rounds: &[Round], check: &Check) -> String {
    let total = command.rounds * command.sessions;
    let bytes = total * command.blocks * command.block_bytes.0;
    let longest = |value: fn(&Round) -> f64| rounds.iter().map(value).fold(0.0, f64::max);
    let sum = |value: fn(&Round) -> u64| rounds.iter().map(value).sum::<u64>();
    let after = match rounds.len() {
        _ if command.for_good => "one node, which did not return".into(),
        1 => "one node, which was started again".to_owned(),
        rounds => format!("a node in each of {rounds} rounds, and started again"),
    };
    let stopped = if command.upgrade_to.is_some() { "stopped for an upgrade" } else { "killed with SIGKILL" };
    "\n".to_owned()
        + &row("conversations written", format!("{total} ({:.2} GB)", bytes as f64 / 1e9))
        + &row(stopped, after)
        + &row("  longest wait of a client", format!("{:.2} s", longest(|round| round.longest_write_s)))
        + &row("  conversations with one copy left", sum(|round| round.incomplete_sessions))
        + &row("  two copies of all again after", format!("{:.2} s", longest(|round| round.repair_s)))
        + &row("conversations lost", total - check.complete_sessions)
        + &row("bytes compared, wrong", format!("{}, {}", check.bytes_compared, check.bytes_wrong))
}

/// Starts a cluster with one node for each of `settings`, which continue the section `[cluster]`. Also returns the file of the
/// secret, which a node needs again for a restart.
pub async fn start(args: &NodeArgs, settings: &[&str], flags: &[&str]) -> anyhow::Result<(Vec<Node>, NamedTempFile)> {
    let secret = secret_file("secret of a benchmark cluster")?;
    let (mut nodes, mut first) = (Vec::new(), None::<String>);
    for (n, more) in (1..).zip(settings) {
        let address = free_address()?;
        let settings = format!(
            "node_name = \"node-{n}\"\n[listen]\nnodes = \"{address}\"\n[cluster]\nsecret_file = {:?}\nreplace_after_ms = 5000\n{more}",
            secret.path()
        );
        let flags: Vec<&str> = first.iter().flat_map(|first| ["--join", first]).chain(flags.iter().copied()).collect();
        nodes.push(args.start_with(&format!("node-{n}"), &settings, &flags).await?);
        first.get_or_insert(address);
    }
    Ok((nodes, secret))
}

async fn connect(nodes: &[Node], block_bytes: u64) -> anyhow::Result<Vec<Namespace>> {
    let mut namespaces = Vec::new();
    for node in nodes {
        let config = ClientConfig {
            deadline: Duration::from_secs(10),
            liveness_timeout: Duration::from_secs(2),
            ..node.client_config()
        };
        namespaces.push(blocks::namespace(config, "cluster", block_bytes).await?);
    }
    Ok(namespaces)
}

struct Workload {
    command: ClusterCommand,
    /// The namespace on each node.
    namespaces: Vec<Namespace>,
    /// Number of conversations that were written in all rounds.
    written: AtomicU64,
}

fn id(session: u64) -> String {
    format!("conversation-{session}")
}

impl Workload {
    async fn round(workload: &Arc<Self>, nodes: &mut [Option<Node>], round: u64) -> anyhow::Result<Round> {
        let total = workload.command.sessions;
        let (first, end) = (round * total, (round + 1) * total);
        let killed = round as usize % NODES;
        let next = Arc::new(AtomicU64::new(first));
        let mut writers = JoinSet::new();
        for _ in 0..WRITERS {
            let (workload, next) = (Arc::clone(workload), Arc::clone(&next));
            writers.spawn(async move {
                let (mut longest, mut fewer) = (Duration::ZERO, 0);
                loop {
                    let session = next.fetch_add(1, Ordering::Relaxed);
                    if session >= end {
                        return anyhow::Ok((longest, fewer));
                    }
                    let began = Instant::now();
                    let copies = workload.write(session).await.with_context(|| id(session))?;
                    longest = longest.max(began.elapsed());
                    fewer += u64::from((copies as usize) < COPIES);
                    workload.written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut progress = Progress::new("conversations", Some(total));
        let mut result = Round { killed_node: killed + 1, ..Round::default() };
        let mut program = None;
        while !writers.is_empty() {
            tokio::select! {
                () = tokio::time::sleep(LOOK_PERIOD) => {}
                Some(ended) = writers.join_next() => {
                    let (longest, fewer) = ended.context("a client has panicked")??;
                    result.longest_write_s = result.longest_write_s.max(longest.as_secs_f64());
                    result.written_with_fewer_copies += fewer;
                }
            }
            let done = workload.written.load(Ordering::Relaxed) - first;
            progress.show(done, String::new);
            if done >= total / 3
                && program.is_none()
                && let Some(node) = nodes[killed].take()
            {
                let (mut again, listen) = (node.program.clone(), node.listen.clone());
                let stopped = match &workload.command.upgrade_to {
                    None => {
                        node.kill().await?;
                        "killed"
                    }
                    Some(newer) => {
                        again.path.clone_from(newer);
                        node.stop().await?;
                        "stopped"
                    }
                };
                program = Some((again, listen));
                result.killed_after_sessions = done;
                eprintln!("{stopped} node {} after {done} of {total} conversations", killed + 1);
            }
            if done >= 2 * total / 3
                && !workload.command.for_good
                && nodes[killed].is_none()
                && let Some((program, listen)) = &program
            {
                nodes[killed] = Some(program.start(listen).await?);
                eprintln!("node {} is back", killed + 1);
            }
        }
        drop(progress);
        let began = Instant::now();
        result.incomplete_sessions = workload.incomplete(nodes, first..end).await?;
        while workload.incomplete(nodes, first..end).await? > 0 {
            if began.elapsed() > MAX_REPAIR {
                bail!("not all conversations are on two running nodes after {MAX_REPAIR:?}");
            }
            tokio::time::sleep(LOOK_PERIOD).await;
        }
        result.repair_s = began.elapsed().as_secs_f64();
        Ok(result)
    }

    /// Ids of the blocks of a conversation.
    fn block_ids(&self, session: u64) -> std::ops::Range<u64> {
        session * self.command.blocks..(session + 1) * self.command.blocks
    }

    fn token_ids(&self, session: u64) -> Vec<u32> {
        (0..self.command.blocks * BLOCK_TOKENS).map(|token| (session + token) as u32).collect()
    }

    /// Writes a conversation. If its node fails, the client continues with another one. Returns the number of copies.
    async fn write(&self, session: u64) -> anyhow::Result<u32> {
        let began = Instant::now();
        for attempt in 0.. {
            match self.try_write(&self.namespaces[(session + attempt) as usize % NODES], session).await {
                Ok(copies) => return Ok(copies),
                Err(error) if began.elapsed() > MAX_WRITE => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
        unreachable!("the loop has no end")
    }

    async fn try_write(&self, namespace: &Namespace, session: u64) -> anyhow::Result<u32> {
        let (call, sessions, ids) = (Call::default(), namespace.sessions(), self.block_ids(session));
        let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
        sessions.open(&id(session), &open, &call).await?;
        put_prefix(namespace, ids.clone(), self.command.block_bytes.0, Durability::Cached).await?;
        let append = Append { keys: keys(ids), token_ids: self.token_ids(session), ..Append::default() };
        Ok(sessions.append(&id(session), &append, &call).await?.copies)
    }

    /// Number of conversations that are not on two running nodes.
    async fn incomplete(&self, nodes: &[Option<Node>], written: std::ops::Range<u64>) -> anyhow::Result<u64> {
        let running = nodes.iter().position(Option::is_some).context("a running node")?;
        let sessions = self.namespaces[running].sessions();
        let is_running = |node: &&u64| nodes.get(**node as usize - 1).is_some_and(Option::is_some);
        let mut incomplete = 0;
        for session in written {
            let info = sessions.get(&id(session), &Call::default()).await?;
            incomplete += u64::from(info.replicas.iter().filter(is_running).count() < COPIES);
        }
        Ok(incomplete)
    }

    /// Reads all conversations from nodes to which they were not written.
    async fn check(&self, nodes: &[Option<Node>]) -> anyhow::Result<Check> {
        let (mut check, total) = (Check::default(), self.written.load(Ordering::Relaxed));
        let mut progress = Progress::new("conversations read", Some(total));
        for session in 0..total {
            let other = (1..NODES).map(|n| (session as usize + n) % NODES).find(|n| nodes[*n].is_some());
            let namespace = &self.namespaces[other.context("a running node")?];
            let call = Call::default();
            let tokens = namespace.sessions().tokens_all(&id(session), &call).await?;
            let ids = self.block_ids(session);
            let items: Vec<GetItem> = ids.clone().map(|block| GetItem::of(key(block))).collect();
            let parts = namespace.get(&items, None, &call).await?;
            let mut is_complete = tokens.ids == self.token_ids(session);
            for (block, part) in ids.zip(parts) {
                is_complete &= part.is_hit();
                if part.is_hit() {
                    check.bytes_compared += part.data.len() as u64;
                    check.bytes_wrong += wrong_bytes(block, self.command.block_bytes.0, &part.data);
                }
            }
            check.complete_sessions += u64::from(is_complete);
            progress.show(session, String::new);
        }
        Ok(check)
    }
}
