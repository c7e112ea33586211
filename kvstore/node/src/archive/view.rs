//! [`ArchiveView`]: the names that the namespaces and sessions of the cluster have in the archive.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_archive::{Archive, ArchivedNamespace, ArchivedSession, CopyId, CurrentBlocks, NameHash, Scope};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Observation, Session, SessionCommand, SessionId, SessionName};
use kvkeep_core::{Digest, Handle, MemberId, Result};
use kvkeep_store::BlockStore;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::lineage::Lineage;
use crate::catalogue::Registry;
use crate::cluster::Cluster;
use crate::sessions::Sessions;
use crate::sessions::dropped_blocks::DroppedBlocks;
use crate::sessions::group::SessionGroup;

/// Longest time between two rounds of a background task that only looks at memory.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// Maximum number of sessions in one [`SessionCommand::Observe`].
const MAX_OBSERVATIONS: usize = 512;
/// The versions of the commands with [`SessionCommand::Replace`], and with those for idle sessions.
const REPLACE_VERSION: u32 = 3;
const IDLE_VERSION: u32 = 4;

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
    /// The start of the last regular listing, and the last departure before it if it had the whole archive.
    surveyed: Mutex<Option<(Instant, Option<u64>)>>,
    /// Held while the tombstones are passed to the archive, so that an older list never replaces a newer one.
    following: Mutex<()>,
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
            surveyed: Mutex::default(),
            following: Mutex::default(),
        })
    }

    /// Returns the start of the last regular listing. `None`: the archive was not read since the start of this node.
    pub fn surveyed(&self) -> Option<Instant> {
        self.surveyed.lock().map(|(began, _)| began)
    }

    /// Returns the last departure before the last regular listing, if that had the whole archive.
    pub(super) fn listed_since(&self) -> Option<u64> {
        self.surveyed.lock().and_then(|(_, since)| since)
    }

    pub(super) fn set_surveyed(&self, began: Instant, since: Option<u64>) {
        *self.surveyed.lock() = Some((began, since));
    }

    /// Passes the namespaces and the deletions of the cluster to the archive.
    pub(super) fn follow_cluster(&self) {
        let _turn = self.following.lock();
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
    pub fn has_expired(&self, session: &ArchivedSession, since_ms: u64) -> bool {
        session.ttl_ms != 0
            && session.changed_ms.saturating_add(session.ttl_ms).saturating_add(since_ms)
                <= self.blocks.clock.trusted_unix_ms()
    }

    /// Returns whether copies may be deleted or reduced because of their age. A new node has no recorded time that would reveal a
    /// wrong clock, so it waits for the grace time.
    pub(super) fn may_delete_by_age(&self) -> bool {
        self.blocks.clock.has_record() || self.blocks.clock.monotonic().0 >= self.archive.config.grace_ms()
    }

    /// Fails if another node may be unable to apply the replacement.
    pub(super) fn check_versions(&self) -> Result<()> {
        let cluster = self.cluster.as_ref().filter(|_| self.group.stored().last_departure() == 0);
        cluster.map_or(Ok(()), |cluster| cluster.check_commands(REPLACE_VERSION))
    }

    /// Returns whether all nodes can apply the commands for idle sessions.
    pub(super) fn has_idle_commands(&self) -> bool {
        let were_applied = self.group.stored().last_departure() > 0;
        were_applied || self.cluster.as_ref().is_none_or(|cluster| cluster.check_commands(IDLE_VERSION).is_ok())
    }

    /// Fails if sessions have left for another archive than this one.
    pub async fn check_idle_mark(&self) -> Result<()> {
        let must_have_mark = self.group.stored().depends_on_archive();
        if must_have_mark { self.archive.idle_mark.check().await } else { Ok(()) }
    }

    /// Returns whether the cluster has neither a name nor a uid, and a session with that name may have left.
    pub(super) fn has_left(&self, name: &SessionName, uid: u64) -> bool {
        let table = self.group.stored();
        table.has_departed(name, 0) && table.get(name).is_none() && !table.has_uid(uid)
    }

    /// Records facts about sessions, unless a node is too old for that.
    pub(super) async fn observe(&self, seen: Vec<(SessionName, Observation)>) -> Result<()> {
        for seen in seen.chunks(MAX_OBSERVATIONS).filter(|_| self.has_idle_commands()) {
            self.group.change(&SessionCommand::Observe(seen.to_vec())).await?;
        }
        Ok(())
    }
}

/// Returns whether a namespace belongs neither to one private session nor to the server. Only then does the archive hold its prefixes, and
/// the records of its idle sessions.
pub(crate) fn is_shared(namespace: &NamespaceRecord) -> bool {
    !crate::sessions::is_private(&namespace.name)
        && !namespace.name.starts_with(kvkeep_store::namespaces::SYSTEM_PREFIX)
}
