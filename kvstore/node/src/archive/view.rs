//! [`ArchiveView`]: the names that the namespaces and sessions of the cluster have in the archive.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_archive::{Archive, ArchivedNamespace, ArchivedSession, CopyId, CurrentBlocks, NameHash, Scope};
use kvkeep_core::catalogue::{CatalogueCommand, NamespaceRecord};
use kvkeep_core::session::{Session, SessionId, SessionName};
use kvkeep_core::{Digest, Handle, MemberId, Result};
use kvkeep_store::BlockStore;
use tokio::sync::Notify;

use super::lineage::Lineage;
use crate::catalogue::Registry;
use crate::cluster::Cluster;
use crate::sessions::Sessions;
use crate::sessions::dropped_blocks::DroppedBlocks;
use crate::sessions::group::SessionGroup;

/// Longest time between two rounds of a background task that only looks at memory.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// Relates the archive to the state of the cluster. All other parts of the tier use it.
pub(crate) struct ArchiveView {
    pub(super) archive: Arc<Archive>,
    pub(super) blocks: Arc<BlockStore>,
    catalogue: Arc<Registry>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) group: SessionGroup,
    cluster: Option<Arc<Cluster>>,
    pub(super) lineage: Lineage,
    /// Wakes the task that updates the block index.
    pub(super) namespaces_changed: Notify,
}

impl ArchiveView {
    pub(super) fn new(
        archive: &Arc<Archive>,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        sessions: &Arc<Sessions>,
        cluster: Option<&Arc<Cluster>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            archive: Arc::clone(archive),
            blocks: Arc::clone(blocks),
            catalogue: Arc::clone(catalogue),
            sessions: Arc::clone(sessions),
            group: sessions.group.clone(),
            cluster: cluster.cloned(),
            lineage: Lineage::new(blocks.clock.steady_unix_ms()),
            namespaces_changed: Notify::new(),
        })
    }

    /// Passes the namespaces and the deletions of the cluster to the archive.
    pub(super) fn follow_cluster(&self) {
        self.archive.set_deleted(self.tombstones().into_iter().map(|tombstone| tombstone.scope).collect());
        self.follow_namespaces();
    }

    /// Passes the namespaces of the cluster to the archive.
    pub(crate) fn follow_namespaces(&self) {
        let entry =
            |namespace: Arc<NamespaceRecord>| (self.namespace_hash(&namespace), self.current_blocks(&namespace));
        if self.archive.set_namespaces(self.blocks.views.all().into_iter().map(entry).collect()) {
            self.namespaces_changed.notify_one();
        }
    }

    /// Returns which archived blocks the clients of a namespace can use.
    pub(crate) fn current_blocks(&self, namespace: &NamespaceRecord) -> CurrentBlocks {
        let dropped_ms = DroppedBlocks::of(&self.group.stored(), namespace.id).until_ms;
        CurrentBlocks { handle: namespace.handle(), weights_id: namespace.weights_id.clone(), dropped_ms }
    }

    pub(super) fn archived_namespace(&self, namespace: &NamespaceRecord) -> ArchivedNamespace {
        let tenant = self.catalogue.tenant_name(namespace.tenant);
        ArchivedNamespace { tenant, name: namespace.name.clone(), layout: namespace.layout.clone() }
    }

    pub(crate) fn namespace_hash(&self, namespace: &NamespaceRecord) -> NameHash {
        NameHash::of_namespace(&self.catalogue.tenant_name(namespace.tenant), &namespace.name, namespace.fingerprint)
    }

    pub(super) fn copy_id(&self, namespace: &NamespaceRecord, name: &SessionName, session: &Session) -> CopyId {
        CopyId { namespace: self.namespace_hash(namespace), session: NameHash::of_session(&name.id), uid: session.uid }
    }

    /// Returns whether this node uploads and repairs a session: it is its best replica that answers, or else the leader.
    pub(super) fn is_in_charge_of(&self, session: &Session) -> bool {
        let mut replicas = session.complete_replicas().chain(session.replicas.iter().map(|replica| replica.node));
        let best = replicas.find(|member| self.answers(*member));
        best.map_or_else(|| self.group.led().is_some(), |member| member == self.group.member())
    }

    pub(super) fn answers(&self, member: MemberId) -> bool {
        member == self.group.member() || self.cluster.as_ref().is_some_and(|cluster| cluster.answers(member))
    }

    pub(super) fn is_removed(&self, member: MemberId) -> bool {
        self.catalogue.members().borrow().iter().any(|record| record.id == member && record.removed)
    }

    /// Returns the folder of all archived sessions with this id.
    pub(super) fn session_folder(&self, namespace: &NamespaceRecord, id: &SessionId) -> Scope {
        Scope { namespace: self.namespace_hash(namespace), session: Some(NameHash::of_session(id)) }
    }

    /// Returns whether lookups can find a block in the archive.
    pub fn has_block(&self, handle: Handle, digest: &Digest) -> bool {
        self.archive.block_index().find(handle, digest).next().is_some()
    }

    /// Returns whether the time to live of an archived session has ended at least `since_ms` ago.
    pub(super) fn has_expired(&self, session: &ArchivedSession, since_ms: u64) -> bool {
        session.ttl_ms != 0
            && session.changed_ms.saturating_add(session.ttl_ms).saturating_add(since_ms)
                <= self.blocks.clock.steady_unix_ms()
    }

    /// Fails if another node may be unable to apply the replacement.
    pub(super) fn check_versions(&self) -> Result<()> {
        self.cluster.as_ref().map_or(Ok(()), |cluster| cluster.check_commands(CatalogueCommand::VERSION))
    }
}
