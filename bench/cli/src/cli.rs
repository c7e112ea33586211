//! The command line of `kvkeep-bench`.

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use kvkeep_help::{HelpCommand, WIDTH, examples};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    archive, background, cluster, codec, device, drives, encryption, grpc, idle, load, lookup, main_job, network,
    overload, peers, plan, policy, replay, sessions, stalls, tenants, tiers, validate,
};

/// Plan and measure KVKeep: capacity, load, replay of traces, and comparisons.
#[derive(Parser)]
#[command(version, max_term_width = WIDTH, after_help = examples(&[
    "# What would KVKeep do for this workload?",
    "kvkeep-bench plan --workload chat --model llama-3.3-70b --report plan.html",
    "# How fast is a running server?",
    "kvkeep-bench load --endpoint unix:/run/kvkeep/kvkeepd.sock",
]))]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Predict hit rate, time to first token and cost for a workload, and find the right sizes
    Plan(plan::PlanCommand),
    /// Compute the nodes and the cost for the sessions of many users, depending on how long their KV cache stays in the archive
    PlanArchive(plan::archive::ArchivePlanCommand),
    /// Compute the cost for many users whose messages are in a database, and how long to keep their KV cache
    PlanConversations(plan::conversations::ConversationPlanCommand),
    /// Describe a trace with a few distributions, as a workload for `plan`
    #[command(alias = "characterize")]
    #[command(after_help = examples(&["kvkeep-bench characterise --trace requests.jsonl --output workload.toml"]))]
    Characterise(kvkeep_planner::characterise::CharacteriseCommand),
    /// Replay a trace through real nodes, and show the prediction of `plan` beside the measurement
    #[command(after_help = examples(&["kvkeep-bench validate --workload chat --limit 500 --model llama-3.1-8b"]))]
    Validate(validate::ValidateCommand),
    /// Replay a trace or a generated workload through a server, and compare all bytes
    #[command(after_help = examples(&["kvkeep-bench replay --trace requests.jsonl --endpoint local:/var/lib/kvkeep"]))]
    Replay(replay::ReplayCommand),
    /// Start a node, replay a workload, kill the node half-way, and compare everything at the end
    #[command(after_help = examples(&["kvkeep-bench main --trace requests.jsonl --dram-bytes 1GiB"]))]
    Main(main_job::MainCommand),
    /// Start three nodes, kill one of them during a workload, and compare everything at the end
    #[command(after_help = examples(&["kvkeep-bench cluster --upgrade-to new/bin/kvkeepd"]))]
    Cluster(cluster::ClusterCommand),
    /// Measure gets from another host over TCP and RDMA, compared with iperf3 and ib_read_bw
    #[command(after_help = examples(&["kvkeep-bench network 10.0.0.6 --rdma-devices mlx5_0,mlx5_1"]))]
    Network(network::NetworkCommand),
    /// Measure gets and puts of different sizes
    #[command(after_help = examples(&[
        "kvkeep-bench load --endpoint unix:/run/kvkeep/kvkeepd.sock --seconds 1min",
        "kvkeep-bench load --rate 500/s --mix 256KiB:0.9,4MiB:0.1 --json load.json",
    ]))]
    Load(load::LoadCommand),
    /// Compare gRPC gets and puts with a minimal service
    #[command(after_help = examples(&["kvkeep-bench grpc --part-bytes 256KiB --in-flight 8"]))]
    Grpc(grpc::GrpcCommand),
    /// Measure lookups of long prefixes, and their effect on other calls
    #[command(after_help = examples(&["kvkeep-bench lookup --rounds 3 --window-ms 5s"]))]
    Lookup(lookup::LookupCommand),
    /// Measure ratio, speed and error of the codecs, compared with a plain copy
    #[command(after_help = examples(&["kvkeep-bench codec --data kv-cache.bin --json codec.json"]))]
    Codec(codec::CodecCommand),
    /// Measure gets from NVMe into registered memory, compared with fio
    #[command(after_help = examples(&["kvkeep-bench device --data-dir /mnt/nvme/bench --mib 8GiB"]))]
    Device(device::DeviceCommand),
    /// Compare gets from several drives with those from one
    #[command(after_help = examples(&["kvkeep-bench drives /mnt/nvme0 /mnt/nvme1 /mnt/nvme2 /mnt/nvme3"]))]
    Drives(drives::DrivesCommand),
    /// Measure gets from NVMe and puts to it, with and without encryption
    #[command(after_help = examples(&["kvkeep-bench encryption --data-dir /mnt/nvme/bench --codec raw"]))]
    Encryption(encryption::EncryptionCommand),
    /// Measure reads from the archive, its requests, and the effect of its uploads on puts and gets
    #[command(after_help = examples(&["kvkeep-bench archive --bucket kvkeep-bench --budget 100MB/s"]))]
    Archive(archive::ArchiveCommand),
    /// Measure memory, start and requests of a node while more and more idle sessions leave for the archive
    #[command(after_help = examples(&["kvkeep-bench idle --bucket kvkeep-bench --sessions 20000,200000"]))]
    Idle(idle::IdleCommand),
    /// Compare the transports of KVKeep with other stores
    #[command(after_help = examples(&[
        "kvkeep-bench peers --quick",
        "kvkeep-bench peers --only peer --python venv/bin/python",
    ]))]
    Peers(peers::command::PeersCommand),
    /// Measure the token hits of eviction policies for a trace, without a node
    #[command(after_help = examples(&["kvkeep-bench policy --workload chat --limit 3000 --policies lru,sage"]))]
    Policy(policy::PolicyCommand),
    /// Measure the share of a trace that DRAM and NVMe serve
    #[command(after_help = examples(&["kvkeep-bench tiers --workload chat --dram-pct 2 --nvme-pct 20"]))]
    Tiers(tiers::TiersCommand),
    /// Measure the effect of a tenant that writes several times its quota on another tenant
    #[command(after_help = examples(&["kvkeep-bench tenants --times 5 --window-ms 30s"]))]
    Tenants(tenants::TenantsCommand),
    /// Measure a node with 10 times more clients than it can serve
    #[command(after_help = examples(&["kvkeep-bench overload --seconds 10min --times 20"]))]
    Overload(overload::OverloadCommand),
    /// Measure appends to sessions, and restores compared with fio
    #[command(after_help = examples(&[
        "kvkeep-bench sessions --only appends --nodes 3",
        "kvkeep-bench sessions --only restore --blocks 2048",
    ]))]
    Sessions(sessions::SessionsCommand),
    /// Measure gets during scrubs and write-behind
    #[command(after_help = examples(&["kvkeep-bench background --put-bytes-per-s 1GB/s"]))]
    Background(background::BackgroundCommand),
    /// Measure the longest wait of a lookup during other work
    #[command(after_help = examples(&["kvkeep-bench stalls --only fsck,scrub --blocks 100000"]))]
    Stalls(stalls::StallsCommand),
    #[command(flatten)]
    Help(HelpCommand),
    /// Run the minimal service for `grpc`
    #[command(hide = true)]
    BareServer(grpc::bare::BareCommand),
    /// Run the other host's side of `network`
    #[command(hide = true)]
    NetworkHolder,
    /// Run the reference server for `peers`
    #[command(hide = true)]
    PeersReference(peers::references::server::ReferenceCommand),
}

async fn run(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::Plan(c) => plan::command(c).await,
        Command::PlanArchive(c) => plan::archive::command(&c),
        Command::PlanConversations(c) => plan::conversations::command(&c),
        Command::Characterise(c) => kvkeep_planner::characterise::command(c).await,
        Command::Validate(c) => validate::command(c).await,
        Command::Replay(c) => replay::command(c).await,
        Command::Main(c) => main_job::command(c).await,
        Command::Cluster(c) => cluster::command(c).await,
        Command::Network(c) => network::command(c).await,
        Command::NetworkHolder => network::holder::command().await,
        Command::Load(c) => load::command(c).await,
        Command::Grpc(c) => grpc::command(c).await,
        Command::Lookup(c) => lookup::command(c).await,
        Command::Codec(c) => codec::command(&c),
        Command::Device(c) => device::command(c).await,
        Command::Drives(c) => drives::command(c).await,
        Command::Encryption(c) => encryption::command(c).await,
        Command::Archive(c) => archive::command(c).await,
        Command::Idle(c) => idle::command(c).await,
        Command::Peers(c) => peers::command::command(c).await,
        Command::Policy(c) => policy::command(c).await,
        Command::Tiers(c) => tiers::command(c).await,
        Command::Tenants(c) => tenants::command(c).await,
        Command::Overload(c) => overload::command(c).await,
        Command::Sessions(c) => sessions::command(c).await,
        Command::Background(c) => background::command(c).await,
        Command::Stalls(c) => stalls::command(c).await,
        Command::Help(c) => Ok(c.run(Cli::command()).map(|()| true)?),
        Command::PeersReference(c) => peers::references::server::command(c).await,
        Command::BareServer(c) => grpc::bare::command(c).await,
    }
}

/// Runs the program.
#[tokio::main]
pub async fn main() -> ExitCode {
    let mut terminated = signal(SignalKind::terminate()).expect("a process may watch its signals");
    // Dropping a command's future ends the processes that it started and removes their folders.
    let result = tokio::select! {
        result = run(kvkeep_deprecated::parse::<Cli>("kvkeep-bench").command) => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        _ = terminated.recv() => Err(anyhow::anyhow!("terminated")),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => {
            eprintln!("kvkeep-bench: there were wrong bytes or lost blocks: see the report above");
            ExitCode::from(2)
        }
        Err(e) => {
            eprintln!("kvkeep-bench: {e:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_accepts_its_examples() {
        kvkeep_help::assert_help(Cli::command());
    }
}
