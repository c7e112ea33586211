//! The background tasks of the archive, and the names that namespaces and sessions have there.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use kvkeep_archive::{ArchivedNamespace, CopyId, CurrentBlocks, NameHash, Scope};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use super::ArchiveTier;
use crate::api::cut_short;
use crate::node::Node;
use crate::sessions::dropped_blocks::DroppedBlocks;

/// Longest time between two rounds of a background task that only looks at memory.
pub(super) const TICK: Duration = Duration::from_millis(500);
/// Longest pause after a failed round.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);

impl Node {
    /// Starts the background work, if this node has an archive.
    pub(crate) fn start_archive(self: &Arc<Self>) {
        let Some(tier) = &self.archive else { return };
        self.follow_cluster(tier);
        self.blocks.spawn(super::restores::drop_unfinished(Arc::clone(self)));
        let interval = tier.archive.config.list_interval();
        self.repeat("follow the cluster", TICK.min(interval), |node, tier| async move {
            node.count_archive_traffic(&tier);
            tokio::task::spawn_blocking(move || node.follow_cluster(&tier)).await.map_err(|_| cut_short())
        });
        self.repeat("list its objects", interval, move |node, tier| async move {
            let (began, is_first) = (Instant::now(), tier.archive.listed().is_none());
            let listing = tier.archive.refresh(None).await.inspect_err(|_| tier.loads.pause())?;
            let took = began.elapsed();
            // This also covers objects that were being read while a namespace changed.
            tier.namespaces_changed.notify_one();
            tier.lineage.forget_deleted(&tier.archive);
            node.delete_unneeded(&tier, listing).await?;
            // A slow storage is listed at most half of the time.
            tokio::time::sleep(if is_first { Duration::ZERO } else { took.saturating_sub(interval) }).await;
            Ok(())
        });
        self.repeat("read its objects", TICK.min(interval), |_, tier| async move { tier.archive.check_unlocked(None) });
        self.repeat("index its blocks", Duration::ZERO, |_, tier| async move {
            tier.namespaces_changed.notified().await;
            tier.archive.index_blocks().await
        });
        self.repeat("delete objects", TICK.min(interval), |node, tier| async move {
            let removed = tier.delete_removed().await;
            tier.delete_waiting_expiries(&node).await?;
            node.apply_tombstones(&tier).await.and(removed)
        });
        self.repeat("repair sessions", TICK.min(interval), ArchiveTier::repair_sessions);
        self.repeat("store sessions", TICK.min(interval), Self::upload_sessions);
        self.repeat("drop blocks", interval, Self::drop_archived_blocks);
        self.repeat("store prefixes", TICK.min(interval), Self::upload_prefixes);
    }

    /// Runs rounds of a background task until the node stops. A round can be cancelled at any await.
    fn repeat<F>(
        self: &Arc<Self>,
        work: &'static str,
        pause: Duration,
        round: impl Fn(Arc<Self>, Arc<ArchiveTier>) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<()>> + Send,
    {
        let (node, Some(tier)) = (Arc::clone(self), self.archive.clone()) else { return };
        let rounds = async move {
            loop {
                // A library can panic because of its environment. The task must not end without a trace in the status.
                let result = AssertUnwindSafe(round(Arc::clone(&node), Arc::clone(&tier))).catch_unwind().await;
                let result =
                    result.unwrap_or_else(|_| Err(Error::new(ErrorKind::Io, "a task has panicked: see the log")));
                tier.report(work, &result);
                let retry_pause = MAX_RETRY_PAUSE.min(tier.archive.config.list_interval());
                tokio::time::sleep(if result.is_ok() { pause } else { retry_pause }).await;
            }
        };
        let stopping = self.blocks.stopping().clone();
        self.blocks.spawn(async move {
            stopping.run_until_cancelled(rounds).await;
        });
    }

    /// Passes the namespaces and the deletions of the cluster to the archive.
    pub(super) fn follow_cluster(&self, tier: &ArchiveTier) {
        tier.archive.set_deleted(self.tombstones().into_iter().map(|tombstone| tombstone.scope).collect());
        self.follow_namespaces(tier);
    }

    fn count_archive_traffic(&self, tier: &ArchiveTier) {
        let (counters, traffic) = (&self.counters, &tier.archive.bucket.traffic);
        for (counter, value) in [
            (&counters.archive_requests, &traffic.requests),
            (&counters.archive_failed_requests, &traffic.failed_requests),
            (&counters.archive_written_bytes, &traffic.written_bytes),
            (&counters.archive_read_bytes, &traffic.read_bytes),
        ] {
            counter.add(value.load(Ordering::Relaxed) - counter.get());
        }
    }

    /// Passes the namespaces of the cluster to the archive.
    pub(crate) fn follow_namespaces(&self, tier: &ArchiveTier) {
        let entry =
            |namespace: Arc<NamespaceRecord>| (self.namespace_hash(&namespace), self.current_blocks(&namespace));
        if tier.archive.set_namespaces(self.blocks.views.all().into_iter().map(entry).collect()) {
            tier.namespaces_changed.notify_one();
        }
    }

    /// Returns which archived blocks the clients of a namespace can use.
    pub(crate) fn current_blocks(&self, namespace: &NamespaceRecord) -> CurrentBlocks {
        let dropped_ms = DroppedBlocks::of(&self.sessions.group.stored(), namespace.id).until_ms;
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
        best.map_or_else(|| self.sessions.group.led().is_some(), |member| member == self.sessions.group.member())
    }

    pub(super) fn answers(&self, member: MemberId) -> bool {
        member == self.sessions.group.member() || self.cluster.as_ref().is_some_and(|cluster| cluster.answers(member))
    }

    pub(super) fn is_removed(&self, member: MemberId) -> bool {
        self.catalogue.members().borrow().iter().any(|record| record.id == member && record.removed)
    }

    /// Returns the folder of all archived sessions with this id.
    pub(super) fn session_folder(&self, namespace: &NamespaceRecord, id: &SessionId) -> Scope {
        Scope { namespace: self.namespace_hash(namespace), session: Some(NameHash::of_session(id)) }
    }
}
