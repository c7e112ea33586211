//! `encryption`: the commands for master keys and data keys.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use kvkeep_client::ErrorKind;
use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_crypto::{EncryptionSection, MasterKeys};
use serde_json::json;

use crate::confirm::Consent;
use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::{LONG_CALL, Server};
use crate::{session_count, show};

/// Time between two calls while the server reads the data keys.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub enum EncryptionCommand {
    /// Show the master keys of the server, and how many data keys each one wraps
    Status,
    /// Read the master keys again, and wrap all data keys of this node and of the archive with the first one. No block is rewritten
    Rotate,
    /// Wrap the data key of a session file with the first master key. It needs no server
    RotateFile {
        /// File that `session export` or `backup create` has written
        file: PathBuf,
        #[command(flatten)]
        keys: MasterKeyArgs,
    },
    /// Destroy the data keys of a tenant. All its blocks and sessions are lost for good, also in the archive
    DeleteKeys {
        /// Name of the tenant
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

/// The master keys of a session file or a backup
#[derive(Debug, Args)]
#[group(multiple = false)]
pub struct MasterKeyArgs {
    /// Read the master keys from this file, mode 0600. `openssl rand -hex 32` makes one
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Read the master keys from this environment variable
    #[arg(long, value_name = "NAME")]
    key_env: Option<String>,
    /// Run this shell command, which prints the master keys
    #[arg(long, value_name = "COMMAND")]
    key_command: Option<String>,
}

impl MasterKeyArgs {
    /// Reads the keys. `None`: the command line names none.
    pub fn open(&self) -> Outcome<Option<MasterKeys>> {
        let (key_file, key_env, key_command) = (self.key_file.clone(), self.key_env.clone(), self.key_command.clone());
        Ok(MasterKeys::open(&EncryptionSection { key_file, key_env, key_command })?)
    }
}

/// `encryption`, except `rotate-file`
pub async fn run(server: &Server, command: &EncryptionCommand) -> Outcome {
    if let EncryptionCommand::DeleteKeys { name, consent } = command {
        let action = async {
            let sessions = session_count::of_tenant(server, name, None).await?;
            Ok(format!("destroy all blocks of the tenant {name} and {sessions}, also in the archive"))
        };
        if !consent.allows(server.out, action).await? {
            return Ok(());
        }
        let namespaces = server.client.admin().delete_keys(name, &server.long_call()).await?;
        server.out.print("encryption_delete_keys", json!({ "tenant": name, "namespaces": namespaces }))?;
        let pending = if server.has("archive") { ". `kvkeep archive status` shows the pending deletions" } else { "" };
        return server.out.line(&format!("other nodes and the archive delete their keys in the background{pending}"));
    }
    let rotate = matches!(command, EncryptionCommand::Rotate);
    let mut answered = Instant::now();
    let keys = loop {
        match server.client.admin().master_keys(rotate, &server.long_call()).await {
            // The server goes on with the keys between the calls.
            Err(e) if e.kind() == ErrorKind::Refused(CoreKind::Throttled) => answered = Instant::now(),
            // The server's limit for deadlines can be far shorter than this command's patience.
            Err(e) if e.kind() == ErrorKind::Late && answered.elapsed() < LONG_CALL => {}
            keys => break keys?,
        }
        tokio::time::sleep(PAUSE).await;
    };
    let list = show::list(&keys, |key| fields!(key => master_key: key.id, state, nvme_keys, archive_keys));
    server.out.print("encryption_status", json!({ "master_keys": list }))?;
    if keys.iter().any(|key| key.state == "missing") {
        return Err(Failure::failed("data keys need a master key that this node does not have")
            .advise("add it as a further line to the master keys, and run `kvkeep encryption rotate`"));
    }
    if rotate || keys.iter().any(|key| key.state == "old") {
        server.out.line(
            "\nbackups of the data folder or of the archive, and session files, still need the master key of their time: \
             keep a copy of an old key for as long as you keep them",
        )?;
    }
    Ok(())
}
