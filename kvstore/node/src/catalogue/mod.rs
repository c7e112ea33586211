//! The catalogue of a node: raft group 0. Reads use the state in memory, and changes go through the log.
//!
//! ```text
//! apply -> does the command change anything? no:  reply from the state, without a log entry
//!                                            yes: propose -> sync -> `machine` applies it and sets the views -> reply
//! ```
//! Read [`consensus`] (the raft groups) and [`machine`] (commands, keys and values) first, then this file. [`namespaces`] changes
//! tenants, namespaces and their `quotas`. [`keys`] has the data keys of the namespaces, and `key_destruction` ends them.

pub(crate) mod consensus;
mod key_destruction;
pub(crate) mod keys;
pub mod machine;
pub(crate) mod namespaces;
mod quotas;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use kvkeep_core::catalogue::{
    Catalogue, CatalogueCommand, CatalogueOutcome, MemberRecord, NO_TENANT, WeightsAge, cluster_id,
};
use kvkeep_core::{DigestKey, Error, ErrorKind, Handle, MemberId, Result, TenantId, TenantQuota};
use kvkeep_raft::RaftGroupId;
use kvkeep_store::namespaces::Views;
use tokio::sync::watch;

use consensus::{Consensus, ConsensusGroup, FirstState};
use machine::{CatalogueMachine, SharedCatalogue, encode_command, first_state};

/// The raft group of the catalogue.
pub const GROUP: RaftGroupId = RaftGroupId::ZERO;

/// The catalogue.
pub struct Registry {
    group: ConsensusGroup,
    shared: Arc<SharedCatalogue>,
}

impl Registry {
    /// Opens group 0 and fills the views. A new catalogue gets a new secret. Blocks.
    ///
    /// # Errors
    /// `Corrupt` if there are blocks without a catalogue, or if the catalogue is damaged; `Io`.
    pub fn open(consensus: &Consensus, data_dir: &Path, views: Arc<Views>) -> Result<Self> {
        let first = if consensus.holds(GROUP)? {
            FirstState::new()
        } else if holds_blocks(data_dir) {
            return Err(lost(data_dir));
        } else {
            first_state(&Catalogue::new(DigestKey::from_bytes(rand::random())))
        };
        let shared = Arc::new(SharedCatalogue::new(views));
        let group = consensus.group(GROUP, Box::new(CatalogueMachine::new(Arc::clone(&shared))), || first)?;
        Ok(Self { group, shared })
    }

    /// Returns the number of the cluster.
    pub fn cluster_id(&self) -> u64 {
        self.shared.catalogue.read().cluster_id()
    }

    /// Returns the number that the cluster had before its first recovery.
    pub fn first_cluster_id(&self) -> u64 {
        self.shared.catalogue.read().first_cluster_id()
    }

    /// Returns the nodes of the cluster, also removed ones. The receiver is notified of changes.
    pub fn members(&self) -> watch::Receiver<Vec<MemberRecord>> {
        self.shared.members.subscribe()
    }

    /// Returns the quotas of all tenants. The receiver is notified of changes.
    pub fn quotas(&self) -> watch::Receiver<Vec<TenantQuota>> {
        self.shared.quotas.subscribe()
    }

    /// Returns the id of a tenant. `None`: no client has used this name yet.
    pub fn tenant_id(&self, name: &str) -> Option<TenantId> {
        self.shared.catalogue.read().tenant(name)
    }

    /// Returns the names of all tenants, by id. Those of removed tenants are empty.
    pub fn tenant_names(&self) -> Vec<String> {
        self.shared.catalogue.read().tenants().to_vec()
    }

    /// Returns a node of the cluster, also a removed one.
    pub fn member(&self, id: MemberId) -> Option<MemberRecord> {
        self.shared.catalogue.read().member(id).cloned()
    }

    /// Returns the raft group.
    pub(crate) fn group(&self) -> &ConsensusGroup {
        &self.group
    }

    /// Returns the secret key for the digests of blocks.
    pub fn digest_key(&self) -> DigestKey {
        self.shared.catalogue.read().digest_key()
    }

    /// Whether a tenant was removed.
    pub fn is_removed_tenant(&self, id: TenantId) -> bool {
        self.shared.catalogue.read().is_removed_tenant(id)
    }

    /// Returns the name of a tenant, or its number if it is unknown.
    pub fn tenant_name(&self, id: TenantId) -> String {
        if id == NO_TENANT {
            return "(no tenant)".to_owned();
        }
        if self.is_removed_tenant(id) {
            return format!("(removed tenant {id})");
        }
        self.shared.catalogue.read().tenant_name(id).map_or_else(|| id.to_string(), str::to_owned)
    }

    /// Compares the weights version of a handle with that of its namespace.
    pub fn weights_age(&self, handle: Handle) -> WeightsAge {
        self.shared.catalogue.read().weights_age(handle)
    }

    /// Applies all acknowledged changes first, if a client names something that this node does not know. The client may have created it
    /// through another node a moment ago.
    ///
    /// # Errors
    /// As [`ConsensusGroup::barrier`].
    pub async fn catch_up_if(&self, is_unknown: bool) -> Result<()> {
        if is_unknown { self.group.barrier().await } else { Ok(()) }
    }

    /// Changes the catalogue. When this returns, the change is durable and in the views. A command that changes nothing, or
    /// that the rules refuse, is answered from the state without a log entry. So engines can register as often as necessary.
    /// If another node has changed the catalogue a moment ago, the reply may be older: a handle of old weights gets misses.
    ///
    /// # Errors
    /// Errors of the rules; `Throttled`, `Unavailable`, `Io` as [`ConsensusGroup::propose`].
    pub async fn apply(&self, command: CatalogueCommand) -> Result<CatalogueOutcome> {
        let known = self.shared.catalogue.read().answer(&command)?;
        match known {
            Some(outcome) => Ok(outcome),
            None => self.propose(&command).await?,
        }
    }

    /// Writes a command to the log, and returns the answer of the rules.
    ///
    /// # Errors
    /// As [`ConsensusGroup::propose`].
    pub(crate) async fn propose(&self, command: &CatalogueCommand) -> Result<Result<CatalogueOutcome>> {
        self.group.propose(encode_command(command)).await
    }

    /// Whether the command would change nothing, because its effect exists already.
    pub fn has_effect_of(&self, command: &CatalogueCommand) -> bool {
        matches!(self.shared.catalogue.read().answer(command), Ok(Some(_)))
    }

    /// As [`Self::apply`]. Blocks.
    #[cfg(test)]
    pub fn apply_blocking(&self, command: &CatalogueCommand) -> Result<CatalogueOutcome> {
        let known = self.shared.catalogue.read().answer(command)?;
        match known {
            Some(outcome) => Ok(outcome),
            None => self.group.propose_blocking::<Result<CatalogueOutcome>>(encode_command(command))?,
        }
    }

    /// Returns the error because of which the catalogue cannot be changed any more, if there was one. Reads still work.
    pub fn failure(&self) -> Option<Error> {
        self.group.failure()
    }
}

/// Returns the number of the cluster in the log, before the catalogue is open. `None`: there is none yet.
pub fn stored_cluster_id(consensus: &Consensus) -> Result<Option<u64>> {
    let identity = machine::read_identity(|key| consensus.value(GROUP, key))?;
    Ok(identity.map(|(secret, recovery)| cluster_id(secret, recovery)))
}

/// Fails if the folder has blocks but no raft log. This runs before any file is created in it, so that a backup can be
/// restored into the unchanged folder.
///
/// # Errors
/// `Corrupt`, with the folder to restore.
pub fn refuse_orphans(data_dir: &Path) -> Result<()> {
    if !Consensus::folder(data_dir).exists() && holds_blocks(data_dir) { Err(lost(data_dir)) } else { Ok(()) }
}

fn holds_blocks(data_dir: &Path) -> bool {
    data_dir.join("nvme").exists()
}

fn lost(data_dir: &Path) -> Error {
    Error::new(
        ErrorKind::Corrupt,
        "the data folder has blocks but no catalogue: restore the folder `raft`, or move the data folder away to start empty",
    )
    .with("path", data_dir.display())
}
