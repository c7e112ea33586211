//! The command line of `kvkeep-bench`.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    archive, background, cluster, codec, device, encryption, grpc, load, lookup, main_job, overload, peers, plan,
    policy, replay, sessions, stalls, tenants, tiers, trace,
};

/// Plan and measure KVKeep: capacity, load, replay of traces, and comparisons.
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Predict hit rate, time to first token and cost for a workload, and find the right sizes
    Plan(plan::PlanCommand),
    /// Describe a trace with a few distributions, as a workload for `plan`
    #[command(alias = "characterize")]
    Characterise(trace::characterise::CharacteriseCommand),
    /// Replay a trace through real nodes, and show the prediction of `plan` beside the measurement
    Validate(plan::validate::ValidateCommand),
    /// Replay a trace or a generated workload through a server, and compare all bytes
    Replay(replay::ReplayCommand),
    /// Start a node, replay a workload, kill the node half-way, and compare everything at the end
    Main(main_job::MainCommand),
    /// Start three nodes, kill one of them during a workload, and compare everything at the end
    Cluster(cluster::ClusterCommand),
    /// Measure gets and puts of different sizes
    Load(load::LoadCommand),
    /// Compare gRPC gets and puts with a minimal service
    Grpc(grpc::GrpcCommand),
    /// Measure lookups of long prefixes, and their effect on other calls
    Lookup(lookup::LookupCommand),
    /// Measure ratio, speed and error of the codecs, compared with a plain copy
    Codec(codec::CodecCommand),
    /// Measure gets from NVMe into registered memory, compared with fio
    Device(device::DeviceCommand),
    /// Measure gets from NVMe and puts to it, with and without encryption
    Encryption(encryption::EncryptionCommand),
    /// Measure reads from the archive, its requests, and the effect of its uploads on puts and gets
    Archive(archive::ArchiveCommand),
    /// Compare the transports of KVKeep with other stores
    Peers(peers::PeersCommand),
    /// Measure the token hits of eviction policies for a trace, without a node
    Policy(policy::PolicyCommand),
    /// Measure the share of a trace that DRAM and NVMe serve
    Tiers(tiers::TiersCommand),
    /// Measure the effect of a tenant that writes several times its quota on another tenant
    Tenants(tenants::TenantsCommand),
    /// Measure a node with 10 times more clients than it can serve
    Overload(overload::OverloadCommand),
    /// Measure appends to sessions, and restores compared with fio
    Sessions(sessions::SessionsCommand),
    /// Measure gets during scrubs and write-behind
    Background(background::BackgroundCommand),
    /// Measure the longest wait of a lookup during other work
    Stalls(stalls::StallsCommand),
    /// Run the minimal service for `grpc`
    #[command(hide = true)]
    BareServer(grpc::bare::BareCommand),
    /// Run the reference server for `peers`
    #[command(hide = true)]
    PeersReference(peers::references::server::ReferenceCommand),
}

async fn run(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::Plan(c) => plan::command(c).await,
        Command::Characterise(c) => trace::characterise::command(c).await,
        Command::Validate(c) => plan::validate::command(c).await,
        Command::Replay(c) => replay::command(c).await,
        Command::Main(c) => main_job::command(c).await,
        Command::Cluster(c) => cluster::command(c).await,
        Command::Load(c) => load::command(c).await,
        Command::Grpc(c) => grpc::command(c).await,
        Command::Lookup(c) => lookup::command(c).await,
        Command::Codec(c) => codec::command(&c),
        Command::Device(c) => device::command(c).await,
        Command::Encryption(c) => encryption::command(c).await,
        Command::Archive(c) => archive::command(c).await,
        Command::Peers(c) => peers::command(c).await,
        Command::Policy(c) => policy::command(c).await,
        Command::Tiers(c) => tiers::command(c).await,
        Command::Tenants(c) => tenants::command(c).await,
        Command::Overload(c) => overload::command(c).await,
        Command::Sessions(c) => sessions::command(c).await,
        Command::Background(c) => background::command(c).await,
        Command::Stalls(c) => stalls::command(c).await,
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
