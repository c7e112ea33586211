//! `kvkeepctl`: the command line tool for operators of KVKeep. Under the name `kvkeep`, it also leads to the other programs
//! (`overview`, `delegates`).
//!
//! `args` and `common_args` define the command line, and `units` reads its sizes and durations.
//! `server` connects to the server, and `discovery` finds it if the command line names none. `one_cluster` compares the
//! servers of a list.
//! The commands are in `status`, `node`, `cluster`, `members`, `namespaces`, `tenants`, `codecs`, `archive`, `backup`,
//! `encryption`, `blocks` and `sessions`; `demo`, `doctor` (with
//! `checks`) and `tokens` need no running server. `live` has the live views `top` and `console`. `show` converts messages of the server to
//! JSON, and `output` prints it. `confirm` asks before a deletion, for which `session_count` counts. `failure` has the exit codes,
//! `probe` explains failed connections, and `key` reads and writes keys.

mod archive;
mod archive_decisions;
mod archive_pages;
mod args;
mod backup;
mod blocks;
mod checks;
mod clock;
mod cluster;
mod codecs;
mod common_args;
mod confirm;
mod delegates;
mod demo;
mod discovery;
mod doctor;
mod encryption;
mod failure;
mod gpu_copies;
mod key;
mod kvkeepd;
mod live;
mod members;
mod namespaces;
mod node;
mod one_cluster;
mod output;
mod overview;
mod plain_blocks;
mod probe;
mod server;
mod session_count;
mod sessions;
mod show;
mod status;
mod tenants;
mod tokens;
mod transports;
mod units;

use std::process::ExitCode;

use crate::args::{
    Args, BlockCommand, ClusterCommand, CodecCommand, Command, LeaseCommand, NamespaceCommand, TenantCommand,
    TierCommand,
};
use crate::encryption::EncryptionCommand;
use crate::failure::{Failure, Outcome};
use crate::output::Output;
use crate::server::Server;

fn main() -> ExitCode {
    let args = match overview::parse() {
        Ok(args) => args,
        Err(failure) => return Output { json: false }.failed(&failure),
    };
    let out = Output { json: args.json };
    match run(&args, out) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => out.failed(&failure),
    }
}

#[tokio::main(worker_threads = 2)]
async fn run(args: &Args, out: Output) -> Outcome {
    args::check_environment(std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()))?;
    // These connect to a server by themselves, if they need one.
    match &args.command {
        Command::Help(help) => return overview::write_help(help),
        Command::Demo(demo) => return demo::run(demo, out).await,
        Command::Doctor(doctor) => return doctor::run(doctor, &args.connection, out).await,
        Command::Token(token) => return tokens::run(token, out),
        Command::Codec(CodecCommand::Probe { input, near_row_values, .. }) if codecs::is_file(input) => {
            return codecs::probe_file(input, *near_row_values, out);
        }
        Command::Encryption(EncryptionCommand::RotateFile { file, keys }) => {
            return sessions::rotate_file(file, keys, out);
        }
        _ => {}
    }
    let server = &Server::connect(&args.connection, out).await?;
    if matches!(args.command, Command::Backup(_)) {
        one_cluster::require(server).await?;
    }
    one_cluster::warn(server).await;
    match &args.command {
        Command::Demo(_) | Command::Doctor(_) | Command::Token(_) | Command::Help(_) => Ok(()), // handled above
        Command::Status => status::run(server).await,
        Command::Top { interval_ms } => live::top::run(server, *interval_ms).await,
        Command::Console { listen } => live::console::run(server, *listen).await,
        Command::Namespace(NamespaceCommand::List) => namespaces::list(server).await,
        Command::Namespace(NamespaceCommand::Show { name }) => namespaces::show(server, name).await,
        Command::Namespace(NamespaceCommand::Remove { name, consent, force }) => {
            namespaces::remove(server, name, *consent, *force).await
        }
        Command::Namespace(NamespaceCommand::DropBlocks { name, consent, .. }) => {
            namespaces::drop_blocks(server, name.as_deref(), *consent).await
        }
        Command::Block(BlockCommand::List { namespace, prefix, limit }) => {
            blocks::list(server, namespace.name(), prefix.as_ref(), *limit).await
        }
        Command::Block(BlockCommand::Show { namespace, key }) => blocks::show(server, namespace.name(), key).await,
        Command::Session(command) => sessions::run(server, command).await,
        Command::Tier(TierCommand::List) => node::tiers(server, None).await,
        Command::Tier(TierCommand::Show { tier }) => node::tiers(server, Some(*tier)).await,
        Command::Codec(CodecCommand::Stats) => codecs::stats(server).await,
        Command::Codec(CodecCommand::Probe { namespace, input, near_row_values }) => {
            codecs::probe_block(server, namespace.name(), input, *near_row_values).await
        }
        Command::Archive(command) => archive::run(server, command).await,
        Command::Backup(command) => backup::run(server, command).await,
        Command::Encryption(command) => encryption::run(server, command).await,
        Command::Tenant(TenantCommand::List) => tenants::list(server).await,
        Command::Tenant(TenantCommand::Show { name }) => tenants::show(server, name).await,
        Command::Tenant(TenantCommand::Remove { name, consent, force }) => {
            tenants::remove(server, name, *consent, *force).await
        }
        Command::Tenant(TenantCommand::SetQuota { name, dram, nvme }) => {
            tenants::set_quota(server, name, *dram, *nvme).await
        }
        Command::Lease(LeaseCommand::List { limit }) => node::leases(server, *limit).await,
        Command::Cluster(ClusterCommand::Status) => cluster::status(server).await,
        Command::Node(command) => members::run(server, command).await,
        Command::Explain { request: Some(id), .. } => blocks::explain_request(server, id).await,
        Command::Explain { namespace, key: Some(key), .. } => blocks::explain(server, namespace.name(), key).await,
        Command::Explain { .. } => Err(Failure::usage("nothing to explain: name the key of a block, or --request ID")),
        Command::Events(events) => blocks::events(server, events).await,
        Command::Scrub { tier, wait_s } => node::scrub(server, *tier, *wait_s).await,
        Command::Fsck { collect_garbage, wait_s } => node::fsck(server, *collect_garbage, *wait_s).await,
    }
}
