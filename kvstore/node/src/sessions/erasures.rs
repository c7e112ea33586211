//! Removes from the cache what deleted sessions leave there. The release of their durable blocks does not suffice, because blocks stay
//! as `cached` ones, and so do the copies that other nodes have read.
//!
//! ```text
//! before a deletion         an internal session, the erasure, takes over the list of blocks
//! each garbage collection   remove the listed blocks, and all token ids, that no session names ──> sign the erasure
//! all members have signed   the erasure ends
//! ```
//! An erasure is replicated like any session, so it survives a crash and reaches a node that was away. A session that leaves for the
//! archive or is replaced gets none, and its blocks stay cached.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::try_join_all;
use kvkeep_cluster::sessions::{Members, NamedSessions};
use kvkeep_core::directory::Directory;
use kvkeep_core::session::{Declared, SeenRuns, Session, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_core::{Digest, Durability, ErrorKind, Handle, Result, RetainedBy, TenantId};
use kvkeep_store::{BlockStore, SLICE_KEYS};

use super::group::SessionGroup;
use super::removed_blocks::is_record;
use super::token_blocks::{HAND_OVER_MS, part_of};
use crate::tasks::spawn_walk;
use kvkeep_lifecycle::branches;

/// The id of an erasure continues with the unique numbers of the deleted session and of the erasure.
const PREFIX: &str = "erased ";
/// The attribute with the members that have removed the blocks.
const SIGNED: &str = "signed";
/// Longest wait of an erasure for a member that is away, in milliseconds.
const MAX_WAIT_MS: u64 = 30 * 86_400_000;
/// Maximum number of erasures, which share their limit with other internal sessions.
const MAX_ERASURES: usize = 1 << 19;
/// A garbage collection takes no further erasure once it has found this many blocks.
const MAX_FOUND: usize = 1 << 22;
/// Blocks in one command.
const COMMAND_BLOCKS: usize = 1 << 15;
/// Maximum number of erasures that are signed at the same time.
const MAX_SIGNING: usize = 64;
/// A node can copy blocks again from one that has not removed them yet, so an erasure outlasts its last signature by this many
/// garbage collections.
const LAST_ROUNDS: u64 = 3;

/// Returns the unique number of the deleted session. `None`: this is no erasure.
pub(super) fn erased_uid(name: &SessionName) -> Option<u64> {
    name.id.as_internal()?.strip_prefix(PREFIX)?.split_once(' ')?.0.parse().ok()
}

/// Records deletions, and removes their blocks from this node.
pub(crate) struct Erasures {
    group: SessionGroup,
    blocks: Arc<BlockStore>,
    gc_interval_ms: u64,
    /// The erasures at the last garbage collection, and those that this node has recorded since.
    count: AtomicUsize,
}

impl Erasures {
    pub(super) fn new(group: &SessionGroup, blocks: &Arc<BlockStore>, gc_interval_ms: u64) -> Arc<Self> {
        Arc::new(Self { group: group.clone(), blocks: Arc::clone(blocks), gc_interval_ms, count: AtomicUsize::new(0) })
    }

    /// Prepares the deletion of a session.
    pub(crate) async fn record_session(&self, name: &SessionName, session: &Session) -> Result<()> {
        let is_empty = (session.blocks(), session.tokens) == (0, 0);
        if is_empty || name.id.as_internal().is_some() || self.blocks.views.any(name.namespace).is_none() {
            return Ok(());
        }
        // Some chats drop a branch with every turn, and their session still names most of its blocks.
        let trunk = branches::session_of(name, session).and_then(|trunk| self.group.stored().get(&trunk).cloned());
        let mut shared = trunk.iter().flat_map(|trunk| trunk.manifest.iter());
        let own: Vec<_> = session.manifest.iter().skip_while(move |digest| shared.next() == Some(*digest)).collect();
        self.record(session.tenant, session.handle(name.namespace), session.uid, &own).await
    }

    /// Lets all nodes remove these blocks once no session has the unique number `deleted`.
    ///
    /// # Errors
    /// Errors of the raft group. A full table of sessions is none, because a deletion is the remedy for it.
    pub(crate) async fn record(&self, tenant: TenantId, handle: Handle, deleted: u64, blocks: &[Digest]) -> Result<()> {
        if self.count.fetch_add(1, Ordering::Relaxed) < MAX_ERASURES {
            match self.create(tenant, handle, deleted, blocks).await {
                Err(error) if error.kind() == ErrorKind::Full => {}
                // The namespace was removed, and its blocks with it.
                Err(error) if error.kind() == ErrorKind::UnknownSession => return Ok(()),
                created => return created,
            }
        }
        tracing::warn!("no room to record a deletion: the session's blocks stay cached until they are evicted");
        Ok(())
    }

    async fn create(&self, tenant: TenantId, handle: Handle, deleted: u64, blocks: &[Digest]) -> Result<()> {
        let Handle { namespace, weights_version } = handle;
        let uid = rand::random::<u64>().max(1);
        let name = SessionName { namespace, id: SessionId::internal(&format!("{PREFIX}{deleted} {uid}")) };
        let declared = Declared { ttl_ms: MAX_WAIT_MS, ..Declared::default() };
        let open = SessionCommand::Open { name: name.clone(), tenant, weights_version, uid, declared, from: None };
        self.group.change(&open).await?;
        for (from_block, digests) in (0..).step_by(COMMAND_BLOCKS).zip(blocks.chunks(COMMAND_BLOCKS)) {
            let name = name.clone();
            let digests = digests.to_vec();
            let text = None;
            let acks = Vec::new();
            let append = SessionCommand::Append { name, uid, weights_version, from_block, digests, text, acks };
            self.group.change(&append).await?;
        }
        Ok(())
    }

    /// Returns the erasures whose sessions are gone, in the state of this node.
    pub(super) fn due(&self) -> NamedSessions {
        let first = SessionId::internal(PREFIX);
        let mut due = Vec::new();
        for namespace in self.blocks.views.all() {
            let table = self.group.stored();
            let from = table.from(SessionTable::first_name(namespace.id, first.as_str()));
            let own = from.take_while(|(name, _)| name.namespace == namespace.id && erased_uid(name).is_some());
            let gone = own.filter(|(name, _)| erased_uid(name).is_some_and(|uid| !table.has_uid(uid)));
            due.extend(gone.map(|(name, erasure)| (name.clone(), Arc::clone(erasure))));
        }
        self.count.store(due.len(), Ordering::Relaxed);
        due
    }

    /// Removes the blocks of deleted sessions from this node. The caller protects those of running appends.
    pub(super) async fn erase(self: &Arc<Self>, members: &Members) -> Result<()> {
        self.group.consensus().barrier().await?;
        let (mut erasures, garbage) = spawn_walk(self, Self::find_garbage).await;
        self.blocks
            .remover
            .remove_if(&garbage, |directory, digest| {
                !is_durable(directory, digest) && !directory.promises().is_spared(digest)
            })
            .await;
        let done = move |this: &Self| {
            let left: HashSet<_> = garbage.into_iter().filter(|digest| is_erasable(&this.blocks, digest)).collect();
            erasures.retain(|(_, erasure)| erasure.manifest.iter().all(|digest| !left.contains(&digest)));
            erasures
        };
        for some in spawn_walk(self, done).await.chunks(MAX_SIGNING) {
            try_join_all(some.iter().map(|(name, _)| self.sign(name, members))).await?;
        }
        Ok(())
    }

    /// Returns the next erasures, and the blocks to remove. Blocks the calling thread.
    fn find_garbage(&self) -> (NamedSessions, Vec<Digest>) {
        let mut erasures = self.due();
        let mut found = self.cached_token_blocks();
        let own = self.group.member().to_string();
        erasures.sort_by_cached_key(|(_, erasure)| signatures(erasure).contains(&own));
        erasures.retain(|(_, erasure)| {
            let has_room = found.len() < MAX_FOUND;
            if has_room {
                found.extend(erasure.manifest.iter().filter(|digest| is_erasable(&self.blocks, digest)));
            }
            has_room
        });
        if found.is_empty() {
            return (erasures, Vec::new());
        }
        let sessions: Vec<_> = {
            let table = self.group.stored();
            table
                .iter()
                .filter(|(name, _)| erased_uid(name).is_none() && !is_record(name))
                .map(|(_, session)| Arc::clone(session))
                .collect()
        };
        let mut seen = SeenRuns::default();
        for session in sessions {
            let blocks = session.manifest.unseen(&mut seen).flat_map(|(_, run)| run);
            for digest in blocks.chain(session.token_blocks.iter().map(|text| &text.digest)) {
                found.remove(digest);
            }
        }
        (erasures, found.into_iter().collect())
    }

    /// Returns the token ids that this node has copied from others. Those that an append hands over expire by themselves.
    fn cached_token_blocks(&self) -> HashSet<Digest> {
        let blocks = &self.blocks;
        let mut found = HashSet::new();
        let has_copies = |handle: &Handle| {
            let usage = blocks.inventory.usage(*handle);
            blocks.views.is_system(handle.namespace) && usage.blocks > usage.durable_parts
        };
        let handles: HashSet<_> =
            blocks.views.all().iter().map(|namespace| namespace.handle()).filter(has_copies).collect();
        let stays = |digest: &Digest| {
            let promised = blocks.inventory.promised(&part_of(*digest));
            promised
                .is_some_and(|promised| promised.promise.lifetime.ends_ms > blocks.clock.block_unix_ms() + HAND_OVER_MS)
        };
        let mut cursor = (!handles.is_empty()).then_some(0);
        while let Some(at) = cursor {
            let (slice, next) = blocks.inventory.scan(at, SLICE_KEYS);
            let copies =
                slice.iter().filter(|block| block.durability == Durability::Cached && handles.contains(&block.handle));
            found.extend(copies.map(|block| block.digest).filter(stays));
            cursor = next;
        }
        found
    }

    /// Of two members that sign at the same time, one loses its signature, and repeats it in its next garbage collection.
    async fn sign(&self, name: &SessionName, members: &Members) -> Result<()> {
        let Some(erasure) = self.group.stored().get(name).cloned() else { return Ok(()) };
        let name = name.clone();
        let mut signed = signatures(&erasure);
        if members.0.len() == 1 {
            return self.group.change(&SessionCommand::Delete { name }).await.map(drop);
        }
        let is_new = signed.insert(self.group.member().to_string());
        let is_complete = members.0.iter().all(|member| signed.contains(&member.node.to_string()));
        if !is_new && is_complete == (erasure.ttl_ms != MAX_WAIT_MS) {
            return Ok(());
        }
        let declared = Declared {
            ttl_ms: if is_complete { LAST_ROUNDS * self.gc_interval_ms } else { MAX_WAIT_MS },
            attributes: [(SIGNED.to_owned(), Vec::from_iter(signed).join(" "))].into(),
            ..Declared::default()
        };
        let Session { tenant, weights_version, uid, .. } = *erasure;
        self.group
            .change(&SessionCommand::Open { name, tenant, weights_version, uid, declared, from: None })
            .await
            .map(drop)
    }
}

fn signatures(erasure: &Session) -> BTreeSet<String> {
    erasure.attributes.get(SIGNED).iter().flat_map(|members| members.split(' ')).map(str::to_owned).collect()
}

fn is_durable(directory: &Directory, digest: &Digest) -> bool {
    directory.parts(digest).any(|part| part.durability == Durability::Durable)
}

/// Whether a block is stored, and no client has put it as durable.
fn is_erasable(blocks: &BlockStore, digest: &Digest) -> bool {
    let parts = blocks.inventory.located(digest);
    !parts.is_empty()
        && parts.iter().all(|part| part.durability == Durability::Cached || part.retained_by == RetainedBy::Sessions)
}
