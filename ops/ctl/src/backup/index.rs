//! The index of a backup: its tenants and namespaces, and the list of its sessions.

use std::collections::BTreeMap;

use kvkeep_core::versions::FormatVersions;
use kvkeep_core::{Error, ErrorKind, KvLayout, Result};
use serde::{Deserialize, Serialize};

pub const VERSIONS: FormatVersions<u32> = FormatVersions { name: "backup", oldest: 1, current: 1 };

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupIndex {
    /// Version of the format.
    pub kvkeep_backup: u32,
    pub encrypted: bool,
    /// Whether the cluster encrypted its data.
    pub needs_encryption: bool,
    pub tenants: Vec<TenantEntry>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantEntry {
    pub name: String,
    /// 0: none.
    pub dram_quota_bytes: u64,
    pub nvme_quota_bytes: u64,
    pub namespaces: Vec<NamespaceEntry>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceEntry {
    pub name: String,
    pub layout: KvLayout,
    pub weights_id: String,
    /// The weights changed during the backup, so the blocks in its files must not be restored.
    pub tokens_only: bool,
    pub notes: BTreeMap<String, String>,
    pub sessions: Vec<SessionEntry>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionEntry {
    pub id: String,
    /// As in its file, which ties that to this backup.
    pub revision: String,
    /// The oldest one first.
    pub branches: Vec<Self>,
}

impl BackupIndex {
    pub fn parse(json: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct IndexVersion {
            kvkeep_backup: u32,
        }
        let invalid = |e| Error::new(ErrorKind::Corrupt, "the index of the backup cannot be parsed").with("why", e);
        VERSIONS.check(serde_json::from_slice::<IndexVersion>(json).map_err(invalid)?.kvkeep_backup)?;
        serde_json::from_slice(json).map_err(invalid)
    }

    pub fn namespaces(&self) -> impl Iterator<Item = (&TenantEntry, &NamespaceEntry)> {
        self.tenants.iter().flat_map(|tenant| tenant.namespaces.iter().map(move |namespace| (tenant, namespace)))
    }
}

impl NamespaceEntry {
    /// Returns its sessions and their branches.
    pub fn files(&self) -> impl Iterator<Item = &SessionEntry> {
        self.sessions.iter().flat_map(SessionEntry::files)
    }
}

impl SessionEntry {
    /// Returns the branches and then the session, in the order in which they are restored.
    pub fn files(&self) -> impl Iterator<Item = &Self> {
        self.branches.iter().chain([self])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_of_a_later_release_is_not_called_damaged() {
        assert_eq!(BackupIndex::parse(br#"{"kvkeep_backup": 2}"#).unwrap_err().kind(), ErrorKind::Config);
        assert_eq!(BackupIndex::parse(br#"{"kvkeep_backup": 1}"#).unwrap_err().kind(), ErrorKind::Corrupt);
    }
}
