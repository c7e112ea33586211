//! `backup create` and `backup restore`: the sessions, namespaces and quotas of all tenants, as a folder of session files.
//!
//! `folder` and `index` have the format. `create` walks the cluster, and `copy` writes one session with its branches, in a state that
//! `sessions::file::snapshot` has read. `restore` is the reverse, after `target` has checked that nothing is in the way. Both directions ask the server
//! through `listing` and `block_reader`, run on `workers`, and show their progress and result through `report`.

mod block_reader;
mod copy;
mod create;
mod folder;
mod index;
mod listing;
mod report;
mod restore;
mod target;
mod workers;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};

use crate::encryption::MasterKeyArgs;
use crate::failure::{Failure, Outcome};
use crate::server::Server;

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Write a backup of a running cluster or server. After an interruption, the same command continues it
    Create(CreateBackup),
    /// Restore a backup into an empty cluster of any size. After an interruption, the same command continues
    Restore(RestoreBackup),
}

#[derive(Debug, Args)]
pub struct CreateBackup {
    /// New or empty folder, or that of an interrupted backup
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// Finish the backup even if token ids or durable blocks cannot be read
    #[arg(long)]
    allow_missing: bool,
    #[command(flatten)]
    keys: MasterKeyArgs,
}

#[derive(Debug, Args)]
pub struct RestoreBackup {
    /// Folder that `backup create` has written
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// Restore although the cluster has other sessions. They stay as they are, even if the backup has their ids
    #[arg(long)]
    allow_non_empty: bool,
    /// Restore the backup of an encrypted cluster into one without encryption
    #[arg(long)]
    unencrypted: bool,
    #[command(flatten)]
    keys: MasterKeyArgs,
}

/// `backup`
pub async fn run(server: &Server, command: &BackupCommand) -> Outcome {
    if server.client.config().tenant.is_some() {
        return Err(Failure::usage("a backup always covers all tenants").advise("remove --tenant (KVKEEP_TENANT)"));
    }
    // This also makes the node catch up, which the lists of tenants and namespaces do not.
    let cluster = server.client.admin().cluster(&server.long_call()).await?;
    if !cluster.nodes.is_empty() && !cluster.has_majority {
        return Err(Failure::failed("this node cannot reach a majority of its cluster")
            .advise("see `kvkeep cluster status`, and then repeat the command"));
    }
    match command {
        BackupCommand::Create(args) => create::run(server, args).await,
        BackupCommand::Restore(args) => restore::run(server, args).await,
    }
}
