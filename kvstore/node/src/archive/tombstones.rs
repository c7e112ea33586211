//! Tombstones: the records that a folder of the archive must be deleted. [`super::deletions`] explains them.

use kvkeep_archive::{CopyId, Scope};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::session::{Declared, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_core::{Error, ErrorKind, NamespaceId, Result, TenantId, WeightsVersion};

use super::view::ArchiveView;
use crate::sessions::dropped_blocks::DroppedBlocks;

/// Tombstones and the progress of the scan are sessions of this namespace, which does not exist.
pub(super) const RECORDS: NamespaceId = NamespaceId(0);

pub(super) struct Tombstone {
    pub name: SessionName,
    pub scope: Scope,
    pub created_ms: u64,
}

/// Returns the command that creates a record in [`RECORDS`], or sets its attributes.
pub(super) fn open_record(name: SessionName, declared: Declared) -> SessionCommand {
    let (tenant, weights_version, uid) = (TenantId(0), WeightsVersion(0), super::lineage::new_uid());
    SessionCommand::Open { name, tenant, weights_version, uid, declared, from: None }
}

/// Returns the command that creates a tombstone for a folder.
pub(super) fn command(scope: Scope) -> SessionCommand {
    let id = SessionId::internal(&format!("{scope} {:016x}", rand::random::<u64>()));
    open_record(SessionName { namespace: RECORDS, id }, Declared::default())
}

/// Returns whether a folder or its namespace has a tombstone.
pub(super) fn exists(table: &SessionTable, scope: Scope) -> bool {
    [scope, scope.of_namespace()].iter().any(|scope| {
        let start = SessionId::internal(&format!("{scope} "));
        let next = table.from(SessionTable::first_name(RECORDS, start.as_str())).next();
        next.is_some_and(|(name, _)| name.id.as_str().starts_with(start.as_str()))
    })
}

impl ArchiveView {
    /// Records that a folder must be deleted.
    pub(crate) async fn add_tombstone(&self, scope: Scope) -> Result<()> {
        self.group.change(&command(scope)).await?;
        self.archive.add_deleted(scope);
        Ok(())
    }

    /// Returns the tombstones in the state of this node.
    pub(super) fn tombstones(&self) -> Vec<Tombstone> {
        let (mut from, mut all) = (SessionTable::first_name(RECORDS, ""), Vec::new());
        while let Some(page) = self.group.stored_page(&mut from).filter(|page| page[0].0.namespace == RECORDS) {
            all.extend(page.into_iter().filter_map(|(name, session)| {
                let scope = Scope::parse(name.id.as_internal()?.split_once(' ')?.0)?;
                Some(Tombstone { name, scope, created_ms: session.created_ms })
            }));
        }
        all
    }

    /// Returns whether a folder or its namespace has a tombstone, in the state of this node.
    pub fn has_tombstone(&self, scope: Scope) -> bool {
        exists(&self.group.stored(), scope)
    }

    /// Fails if the session or the namespace of an upload was deleted. It needs a majority, so a node that is cut off uploads nothing.
    pub(super) async fn check_not_deleted(&self, id: CopyId, namespace: &NamespaceRecord) -> Result<()> {
        self.group.consensus().barrier().await?;
        // A drop retires the weights first, and writes its record afterwards.
        let is_retired =
            self.blocks.views.any(namespace.id).is_some_and(|now| {
                now.weights_id == RETIRED_WEIGHTS && now.weights_version != namespace.weights_version
            });
        if is_retired || namespace.weights_version < DroppedBlocks::of(&self.group.stored(), namespace.id).before {
            return Err(Error::new(ErrorKind::Conflict, "the blocks of the namespace were dropped during the upload"));
        }
        let exists =
            self.blocks.views.any(namespace.id).is_some() && (id.is_prefixes() || self.group.stored().has_uid(id.uid));
        if exists && !self.has_tombstone(id.scope()) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "the session or its namespace was deleted during the upload"))
    }
}
