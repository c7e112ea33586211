//! Remembers which blocks of durable sessions their own clients have removed.
//!
//! To the replicas, such a block is as lost as one on a failed disk, and stays so until an engine computes it again. The cluster has
//! broken no promise, however, so its status must tell the two apart. Before a node removes a block that a durable session needs, it
//! therefore adds the digest to the namespace's *record*, an internal session. The leader deletes a record that explains nothing any more.

use std::collections::{BTreeSet, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::sessions::NamedSessions;
use kvkeep_core::session::{Declared, SeenRuns, Session, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Handle, NamespaceId, Result};
use kvkeep_store::BlockStore;
use tokio::sync::Semaphore;

use super::group::SessionGroup;
use crate::tasks::spawn_walk;

const RECORD_ID: &str = "removed blocks";
/// Blocks in one command.
const COMMAND_BLOCKS: usize = 1 << 15;
/// Maximum number of commands for one removal. Each that fails has lost against one of another node.
const MAX_COMMANDS: usize = 128;
/// Time between two searches for records that are not needed.
const SEARCH_EVERY: Duration = Duration::from_secs(60);

/// Whether an internal session is a record, whose list of blocks keeps none of them.
pub(super) fn is_record(name: &SessionName) -> bool {
    name.id.as_internal() == Some(RECORD_ID)
}

fn record_name(namespace: NamespaceId) -> SessionName {
    SessionName { namespace, id: SessionId::internal(RECORD_ID) }
}

/// Writes and deletes the records.
pub(crate) struct RemovedBlocks {
    group: SessionGroup,
    blocks: Arc<BlockStore>,
    /// The removals on this node take turns, so that their commands do not refuse each other.
    turn: Semaphore,
}

impl RemovedBlocks {
    pub(super) fn new(group: &SessionGroup, blocks: &Arc<BlockStore>) -> Arc<Self> {
        Arc::new(Self { group: group.clone(), blocks: Arc::clone(blocks), turn: Semaphore::new(1) })
    }

    /// Records those of some stored blocks of one namespace that durable sessions need.
    pub(super) async fn record(self: &Arc<Self>, digests: HashSet<Digest>) -> Result<()> {
        let stored = digests.iter().find_map(|digest| self.blocks.inventory.view(digest));
        let Some(handle) = stored.map(|block| block.handle) else { return Ok(()) };
        // A removal that harms no session must not wait for a majority.
        if self.group.consensus().leader().is_some() {
            self.group.consensus().barrier().await?;
        }
        let mut missing = spawn_walk(self, move |this| this.needed(handle.namespace, &digests)).await;
        if missing.is_empty() {
            return Ok(());
        }
        let _turn = self.turn.acquire().await;
        for _ in 0..MAX_COMMANDS {
            let Some(command) = self.next_command(handle, &mut missing).await? else { return Ok(()) };
            match self.group.change(&command).await {
                Err(error) if !matches!(error.kind(), ErrorKind::Conflict | ErrorKind::UnknownSession) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        Err(Error::new(ErrorKind::Throttled, "other nodes keep changing the record of removed blocks"))
    }

    /// Returns those of some blocks that a durable session names. Blocks the calling thread.
    fn needed(&self, namespace: NamespaceId, digests: &HashSet<Digest>) -> HashSet<Digest> {
        let mut needed = HashSet::new();
        let mut seen = SeenRuns::default();
        let mut from = SessionTable::first_name(namespace, "");
        let pages = std::iter::from_fn(|| self.group.stored_page(&mut from));
        for (_, session) in pages.flatten().take_while(|(name, _)| name.namespace == namespace) {
            if session.durability == Durability::Durable {
                let blocks = session.manifest.unseen(&mut seen).flat_map(|(_, run)| run);
                needed.extend(blocks.filter(|digest| digests.contains(*digest)).copied());
            }
        }
        needed
    }

    /// Returns the next step towards a record with these blocks. `None`: it has all, or the namespace was removed.
    async fn next_command(&self, handle: Handle, missing: &mut HashSet<Digest>) -> Result<Option<SessionCommand>> {
        let name = record_name(handle.namespace);
        let Some(record) = self.group.get(&name).await? else {
            return Ok(self.blocks.views.any(handle.namespace).map(|namespace| SessionCommand::Open {
                name,
                tenant: namespace.tenant,
                weights_version: handle.weights_version,
                uid: rand::random::<u64>().max(1),
                declared: Declared::default(),
                from: None,
            }));
        };
        for digest in record.manifest.iter() {
            missing.remove(&digest);
        }
        Ok((!missing.is_empty()).then(|| SessionCommand::Append {
            name,
            uid: record.uid,
            weights_version: record.weights_version,
            from_block: record.blocks(),
            digests: missing.iter().take(COMMAND_BLOCKS).copied().collect(),
            text: None,
            acks: Vec::new(),
        }))
    }

    /// Returns a reader of the records, in the state of this node.
    pub(crate) fn reader(&self) -> RemovalReader {
        RemovalReader { group: self.group.clone(), record: None, digests: HashSet::new() }
    }

    /// Returns the sessions that have an incomplete replica and a removed block. Blocks the calling thread.
    pub(super) fn damaged_sessions(&self) -> NamedSessions {
        let mut reader = self.reader();
        let mut from = Bound::Unbounded;
        let pages = std::iter::from_fn(|| self.group.incomplete(&mut from));
        pages.flatten().filter(|(name, session)| reader.explains(name, session)).collect()
    }

    /// Deletes the records that no session needs while this node leads the group, until it stops. A record is written before its
    /// session becomes incomplete, so two searches in a row must have found it with the same length.
    pub(super) async fn delete_unneeded(self: Arc<Self>) {
        let mut before = BTreeSet::new();
        while self.blocks.stopping().run_until_cancelled(tokio::time::sleep(SEARCH_EVERY)).await.is_some() {
            let found =
                if self.group.consensus().leads() { spawn_walk(&self, Self::unneeded).await } else { BTreeSet::new() };
            for (namespace, _) in &found & &before {
                if let Err(error) = self.group.change(&SessionCommand::Delete { name: record_name(namespace) }).await {
                    tracing::debug!(%error, "cannot delete a record of removed blocks yet");
                }
            }
            before = found;
        }
    }

    /// Returns the namespace and the length of each record that explains no incomplete replica. Blocks the calling thread.
    fn unneeded(&self) -> BTreeSet<(NamespaceId, u64)> {
        let needed: HashSet<_> = self.damaged_sessions().iter().map(|(name, _)| name.namespace).collect();
        let record = |id: NamespaceId| Some((id, self.group.stored().get(&record_name(id))?.blocks()));
        self.blocks
            .views
            .all()
            .iter()
            .map(|namespace| namespace.id)
            .filter(|id| !needed.contains(id))
            .filter_map(record)
            .collect()
    }
}

/// Reads the records. It keeps the last one, and is therefore fast for sessions in the order of their names.
pub(crate) struct RemovalReader {
    group: SessionGroup,
    record: Option<Arc<Session>>,
    digests: HashSet<Digest>,
}

impl RemovalReader {
    /// Returns the blocks that clients have removed from a namespace. They may have stored some of them again.
    pub(super) fn removed(&mut self, namespace: NamespaceId) -> &HashSet<Digest> {
        let record = self.group.stored().get(&record_name(namespace)).cloned();
        if record.as_ref().map(Arc::as_ptr) != self.record.as_ref().map(Arc::as_ptr) {
            self.digests = record.iter().flat_map(|record| record.manifest.iter()).collect();
            self.record = record;
        }
        &self.digests
    }

    /// Whether a client has removed a block of a durable session.
    pub(crate) fn explains(&mut self, name: &SessionName, session: &Session) -> bool {
        let removed = self.removed(name.namespace);
        session.durability == Durability::Durable
            && !removed.is_empty()
            && session.manifest.iter().any(|digest| removed.contains(&digest))
    }
}
