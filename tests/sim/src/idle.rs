//! Sessions that leave for the archive and return. The steps of `kvkeep_cluster::sessions::idle` and the commands are those of the
//! product. Uploads and the building of a session follow `kvstore/node/src/archive`, except that any node handles any session at any time.

use std::sync::Arc;

use kvkeep_cluster::sessions::append::{NewBlocks, append};
use kvkeep_cluster::sessions::idle::{MAX_LOOKUPS, SessionArchive, Whereabouts, enter, keeps_moving, locate};
use kvkeep_cluster::sessions::{PartList, SessionLog};
use kvkeep_core::session::{
    Declared, LeavingSession, Residence, Session, SessionCommand, SessionId, SessionName, SessionOutcome, SessionTable,
    TokenBlock,
};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Result, TenantId};

use crate::Bug;
use crate::disk::{HANDLE, part};
use crate::node::SimNode;
use crate::store::{GRACE, ObjectStorage, StoredCopy};
use crate::world::World;

const TOMBSTONE: &str = "tombstone ";

/// Appends blocks that a client or a restore has stored on this node.
pub async fn append_to(
    node: &Arc<SimNode>,
    name: &SessionName,
    session: &Session,
    from_block: u64,
    digests: &[Digest],
    text: Option<TokenBlock>,
) -> Result<SessionOutcome> {
    digests.iter().for_each(|digest| node.blocks.put(*digest));
    let store_text = |durability| async move {
        let Some(text) = text else { return Ok(None) };
        node.blocks.put(text.digest);
        if durability == Durability::Durable {
            node.blocks.make_durable(&text.digest).await?;
        }
        Ok(Some(PartList { handle: HANDLE, ids: vec![part(text.digest)] }))
    };
    append(node, NewBlocks { name, session, handle: HANDLE, from_block, digests, text }, store_text).await
}

/// What a copy records of a session, apart from its blocks.
fn state(session: &Session) -> impl PartialEq + use<> {
    (session.revision(), session.open, session.declared_durability())
}

fn order(session: &Session) -> (u64, u64) {
    (session.changed_ms, session.appends)
}

/// The archive, as one node uses it.
pub struct SimArchive {
    node: Arc<SimNode>,
    store: Arc<ObjectStorage>,
}

impl SimArchive {
    /// `None`: the cluster has no archive.
    pub fn of(node: &Arc<SimNode>) -> Option<Self> {
        Some(Self { node: Arc::clone(node), store: node.cluster.store.clone()? })
    }

    fn world(&self) -> &Arc<World> {
        &self.node.cluster.world
    }

    fn open_internal(&self, text: &str, durability: Durability) -> (SessionName, SessionCommand) {
        let uid = 1 + self.world().random(u64::MAX - 1);
        let name = SessionName { namespace: HANDLE.namespace, id: SessionId::internal(&format!("{text} {uid:x}")) };
        let (declared, weights_version) =
            (Declared { durability: Some(durability), ..Declared::default() }, HANDLE.weights_version);
        (name.clone(), SessionCommand::Open { name, tenant: TenantId(0), weights_version, uid, declared, from: None })
    }

    /// Uploads sessions, and lets them or their blocks leave.
    pub async fn release_sessions(self) {
        while !self.node.cluster.is_settling.load(std::sync::atomic::Ordering::Relaxed) {
            self.world().sleep(self.world().random_ms(20, 600)).await;
            let names: Vec<_> = self.node.read(|table| {
                table.iter().map(|(name, _)| name.clone()).filter(|name| name.id.as_internal().is_none()).collect()
            });
            if let Some(name) = self.world().pick(&names) {
                // A later round tries it again.
                let _ = self.release(&name).await;
            }
        }
    }

    async fn release(&self, name: &SessionName) -> Result<()> {
        let (world, Some(session)) = (self.world(), self.node.current(name).await?) else { return Ok(()) };
        let is_archived = || async {
            Ok::<_, Error>(self.newest_copy(name).await?.is_some_and(|copy| state(&copy.session) == state(&session)))
        };
        if !is_archived().await? {
            // Reading the blocks takes time.
            world.sleep(world.random_ms(0, if world.chance(20) { 3000 } else { 50 })).await;
            let written = world.now();
            let is_wanted = |table: &SessionTable| {
                let now = table.get(name).filter(|now| now.uid == session.uid);
                !self.is_erased(table, name)
                    && now.is_some_and(|now| state(now) == state(&session) || order(now) != order(&session))
            };
            if !self.read(is_wanted).await? {
                return Ok(());
            }
            self.store.put(world, name, StoredCopy { written, session: Arc::clone(&session) }).await?;
            if !is_archived().await? {
                return Ok(());
            }
        }
        if self.node.read(|table| self.is_erased(table, name)) {
            return Ok(());
        }
        let (revision, properties, only_blocks) = (session.revision(), Session::clone(&session), world.chance(40));
        let leave = SessionCommand::Leave(vec![LeavingSession {
            name: name.clone(),
            revision,
            properties,
            only_blocks,
            parent: None,
        }]);
        let outcome = self.change(leave).await?;
        world.log(|| {
            format!("node {} lets {} leave (only blocks: {only_blocks}) -> {outcome:?}", self.node.member, name.id)
        });
        Ok(())
    }

    /// Deletes the folders of tombstones while this node is the leader.
    pub async fn apply_tombstones(self) {
        let mut applied = std::collections::BTreeMap::new();
        loop {
            self.world().sleep(self.world().random_ms(100, 500)).await;
            let tombstones: Vec<_> = self.node.read(|table| {
                let folder = |name: &SessionName| {
                    SessionId::new(name.id.as_internal()?.strip_prefix(TOMBSTONE)?.split_once(' ')?.0).ok()
                };
                table
                    .iter()
                    .filter_map(|(name, _)| Some((name.clone(), SessionName { id: folder(name)?, ..name.clone() })))
                    .collect()
            });
            for (tombstone, folder) in tombstones.into_iter().filter(|_| self.node.raft().leads()) {
                let is_old =
                    self.world().now() > *applied.entry(tombstone.clone()).or_insert(self.world().now()) + GRACE;
                let apply = async {
                    let copies = self.store.list(self.world(), &folder).await?;
                    if self.node.current(&tombstone).await?.is_some() {
                        self.store.delete(self.world(), &folder, copies).await?;
                        if is_old {
                            self.change(SessionCommand::Delete { name: tombstone }).await?;
                        }
                    }
                    Ok::<_, Error>(())
                };
                // The next round tries it again.
                let _ = apply.await;
            }
        }
    }

    /// Waits until the cluster has a session, or its record, or it is certain that there is none. Also returns the last departure before that.
    pub async fn bring_back(&self, name: &SessionName, with_blocks: bool) -> Result<(Option<Arc<Session>>, u64)> {
        for _ in 0..MAX_LOOKUPS {
            match locate(self, name).await? {
                (Whereabouts::Here(session), _) if with_blocks && session.residence.blocks_left => {
                    self.take_blocks(name, &session).await?
                }
                (Whereabouts::Here(session), since) => return Ok((Some(session), since)),
                (Whereabouts::Nowhere, since) => return Ok((None, since)),
                (Whereabouts::Archived(copy), since) => {
                    let session = &copy.session;
                    let blocks_left =
                        !with_blocks && session.declared_durability() == Durability::Durable && session.blocks() > 0;
                    let built = self
                        .build(session, if blocks_left { Durability::Cached } else { session.declared_durability() })
                        .await?;
                    let rename = |since| {
                        let (id, uid, properties) = (name.id.clone(), session.uid, Box::new(Session::clone(session)));
                        let command = Box::new(SessionCommand::Rename { name: built.clone(), id, uid, properties });
                        SessionCommand::Enter {
                            since,
                            command,
                            residence: Some(Residence { blocks_left, ..Residence::default() }),
                        }
                    };
                    let entered = enter(self, name, (Some(&copy), since), rename).await;
                    self.world().log(|| format!("node {} brings back {} -> {entered:?}", self.node.member, name.id));
                    if entered != Ok(true) {
                        self.change(SessionCommand::Delete { name: built }).await?;
                    }
                }
            }
        }
        Err(keeps_moving(name))
    }

    async fn take_blocks(&self, name: &SessionName, session: &Session) -> Result<()> {
        let has_content =
            |copy: &StoredCopy| (copy.session.uid, &copy.session.manifest) == (session.uid, &session.manifest);
        let Some(copy) = self.newest_copy(name).await?.filter(has_content) else {
            return Err(Error::new(ErrorKind::Unavailable, "the archive lacks the blocks of the session"));
        };
        let built = self.build(&copy.session, Durability::Durable).await?;
        let (id, expected, uid, properties) =
            (name.id.clone(), session.revision(), session.uid, Box::new(session.clone()));
        if self.change(SessionCommand::Replace { name: built.clone(), id, expected, uid, properties }).await.is_err() {
            self.change(SessionCommand::Delete { name: built }).await?;
        }
        Ok(())
    }

    /// Builds an internal session with the contents of another one.
    async fn build(&self, from: &Session, durability: Durability) -> Result<SessionName> {
        let ((name, open), digests) = (self.open_internal("restore", durability), Vec::from_iter(from.manifest.iter()));
        let build = async {
            self.change(open).await?;
            let texts = from.token_blocks.iter().map(|text| (from.blocks(), &[][..], Some(*text)));
            for (from_block, digests, text) in [(0, &digests[..], None)].into_iter().chain(texts) {
                let session = self.node.current(&name).await?.ok_or_else(|| keeps_moving(&name))?;
                append_to(&self.node, &name, &session, from_block, digests, text).await?;
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = build.await {
            self.change(SessionCommand::Delete { name }).await?;
            return Err(Error::new(ErrorKind::Unavailable, "the session cannot be built").with("cause", error));
        }
        Ok(name)
    }
}

impl SessionArchive for SimArchive {
    type Copy = StoredCopy;

    async fn read<T: Send>(&self, read: impl FnOnce(&SessionTable) -> T + Send) -> Result<T> {
        self.node.barrier().await?;
        Ok(self.node.read(read))
    }

    async fn change(&self, command: SessionCommand) -> Result<SessionOutcome> {
        SessionLog::change(&*self.node, &command).await
    }

    fn tombstone(&self, name: &SessionName) -> SessionCommand {
        self.open_internal(&format!("{TOMBSTONE}{}", name.id), Durability::Cached).1
    }

    fn is_erased(&self, table: &SessionTable, name: &SessionName) -> bool {
        let start = SessionId::internal(&format!("{TOMBSTONE}{} ", name.id));
        table.iter().any(|(other, _)| other.id.as_str().starts_with(start.as_str()))
    }

    async fn newest_copy(&self, name: &SessionName) -> Result<Option<StoredCopy>> {
        let bug = self.node.cluster.bug;
        let mut copies = match self.store.list(self.world(), name).await {
            Err(_) if bug == Some(Bug::UnreadIsMissing) => Vec::new(),
            copies => copies?,
        };
        // As in `Inventory::newest_copy`: the newest state of each uid, and of these the last upload.
        let all = copies.clone();
        let is_outdated = |copy: &StoredCopy| {
            all.iter()
                .any(|other| other.session.uid == copy.session.uid && order(&other.session) > order(&copy.session))
        };
        copies.retain(|copy| bug == Some(Bug::LastUploadWins) || !is_outdated(copy));
        Ok(copies.into_iter().max_by_key(|copy| copy.written))
    }

    async fn has_objects(&self, name: &SessionName) -> Result<bool> {
        Ok(!self.store.list(self.world(), name).await?.is_empty())
    }
}
