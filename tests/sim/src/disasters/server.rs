//! A single server whose data can be copied and lost, and the calls that a gateway makes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{
    Declared, ReplicaAck, Session, SessionCommand, SessionCut, SessionId, SessionName, SessionOutcome, SessionTable,
    TokenBlock, Write,
};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, MemberId, NamespaceId, Result, TenantId};
use kvkeep_lifecycle::{Intent, Lifecycle, Needed, keeps_moving};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::disk::{HANDLE, digest};
use crate::ports::{SimArchive, SimMachine, namespace, unknown, wall_clock_ms};
use crate::world::World;

/// A data folder.
#[derive(Clone)]
pub struct DataFolder {
    pub member: MemberId,
    namespace: Arc<NamespaceRecord>,
    sessions: BTreeMap<Vec<u8>, Vec<u8>>,
    index: u64,
    /// The clock of the log, which never goes back.
    clock_ms: u64,
    pub blocks: BTreeSet<Digest>,
}

impl DataFolder {
    pub fn empty(member: MemberId) -> Self {
        Self {
            member,
            namespace: namespace(HANDLE.namespace),
            sessions: BTreeMap::new(),
            index: 0,
            clock_ms: 0,
            blocks: BTreeSet::new(),
        }
    }
}

struct LoneMachine {
    world: Arc<World>,
    data: Mutex<DataFolder>,
    table: RwLock<SessionTable>,
    cached: Mutex<BTreeSet<Digest>>,
    clock_error_ms: i64,
}

impl LoneMachine {
    fn apply(&self, command: SessionCommand) -> Result<SessionOutcome> {
        let mut data = self.data.lock();
        let mut writes = Vec::new();
        data.index += 1;
        data.clock_ms = data.clock_ms.max(wall_clock_ms(&self.world, self.clock_error_ms));
        let outcome = self.table.write().apply(
            SessionCommand::decode(&command.encode())?,
            data.index,
            data.clock_ms,
            &mut writes,
        );
        for write in writes {
            match write {
                Write::Put(key, value) => data.sessions.insert(key, value),
                Write::Delete(key) => data.sessions.remove(&key),
            };
        }
        outcome
    }
}

#[async_trait]
impl SimMachine for LoneMachine {
    fn number(&self) -> MemberId {
        self.data.lock().member
    }

    fn clock_error_ms(&self) -> i64 {
        self.clock_error_ms
    }

    fn namespace(&self) -> Arc<NamespaceRecord> {
        Arc::clone(&self.data.lock().namespace)
    }

    fn leads(&self) -> bool {
        true
    }

    fn answers(&self, _: MemberId) -> bool {
        true
    }

    fn table(&self) -> RwLockReadGuard<'_, SessionTable> {
        self.table.read()
    }

    async fn catch_up(&self) -> Result<()> {
        Ok(())
    }

    async fn commit(&self, command: SessionCommand) -> Result<SessionOutcome> {
        self.world.sleep(self.world.random_ms(0, 10)).await;
        self.apply(command)
    }

    fn holds(&self, digest: &Digest) -> Option<bool> {
        Some(self.data.lock().blocks.contains(digest))
            .filter(|is_durable| *is_durable || self.cached.lock().contains(digest))
    }

    fn put(&self, digest: Digest) {
        self.cached.lock().insert(digest);
    }

    async fn fetch(&self, digest: Digest) -> Option<bool> {
        Some(self.holds(&digest).is_some())
    }

    async fn append(
        self: Arc<Self>,
        name: &SessionName,
        session: &Session,
        from_block: u64,
        digests: &[Digest],
        text: Option<TokenBlock>,
    ) -> Result<SessionOutcome> {
        self.data.lock().blocks.extend(digests.iter().copied().chain(text.map(|text| text.digest)));
        let acks = vec![ReplicaAck { node: self.number(), gc_epoch: self.table().gc_epoch(self.number()) }];
        let name = name.clone();
        let uid = session.uid;
        let weights_version = HANDLE.weights_version;
        let digests = digests.to_vec();
        self.commit(SessionCommand::Append { name, uid, weights_version, from_block, digests, text, acks }).await
    }
}

/// A server from its start to its end.
#[derive(Clone)]
pub struct LoneServer {
    machine: Arc<LoneMachine>,
    archive: Arc<SimArchive>,
    pub lifecycle: Arc<Lifecycle>,
}

impl LoneServer {
    pub fn start(world: &Arc<World>, archive: &Arc<SimArchive>, data: DataFolder, clock_error_ms: i64) -> Self {
        let mut table = SessionTable::default();
        let node = data.member;
        data.sessions
            .iter()
            .try_for_each(|(key, value)| table.load(key, value))
            .and_then(|()| table.loaded())
            .expect("the data is valid");
        let lacks_blocks =
            |session: &Session| crate::promises::needed(session).any(|digest| !data.blocks.contains(&digest));
        let missing = table
            .iter()
            .filter(|(_, session)| lacks_blocks(session))
            .map(|(name, session)| (name.clone(), session.uid))
            .collect();
        let machine = Arc::new(LoneMachine {
            world: Arc::clone(world),
            data: data.into(),
            table: table.into(),
            cached: Mutex::default(),
            clock_error_ms,
        });
        for command in
            [SessionCommand::BeginGc { node }, SessionCommand::Report { node, complete: Vec::new(), missing }]
        {
            machine.apply(command).expect("it cannot fail");
        }
        let server = Self { lifecycle: archive.start(machine.clone()), machine, archive: Arc::clone(archive) };
        world.spawn(Some(node), server.clone().expire_sessions());
        server
    }

    /// Returns a snapshot of its data folder.
    pub fn data(&self) -> DataFolder {
        self.machine.data.lock().clone()
    }

    /// Kills it, and returns its data folder.
    pub async fn kill(&self) -> DataFolder {
        self.machine.world.crash(self.machine.number());
        self.machine.world.sleep(Duration::from_millis(1)).await;
        self.data()
    }

    /// Deletes expired sessions, as `kvstore/node/src/sessions/maintenance.rs` does on a server.
    async fn expire_sessions(self) {
        loop {
            self.machine.world.sleep(Duration::from_secs(1)).await;
            let due_ms = self.lifecycle.ownership.passed_ms();
            let due: Vec<_> =
                self.machine.table().due(due_ms).map(|(name, session)| (name.clone(), session.revision())).collect();
            self.machine.apply(SessionCommand::Expire { due_ms, most: u32::MAX }).expect("it cannot fail");
            for (name, revision) in due.into_iter().filter(|(name, _)| name.id.as_internal().is_none()) {
                if let Ok(place) = self.lifecycle.ports.place(&name) {
                    // The copy also expires by itself.
                    let _ = self.lifecycle.deletions.expire(&place, Some(revision), false).await;
                }
            }
        }
    }

    pub fn name(&self, id: &str) -> SessionName {
        SessionName { namespace: self.machine.namespace().id, id: SessionId::new(id).expect("a valid session id") }
    }

    /// Returns the token ids of a conversation. `None`: it does not exist.
    pub async fn read(&self, id: &str) -> Result<Option<Vec<u32>>> {
        let name = self.name(id);
        let Lifecycle { calls, ports, .. } = &*self.lifecycle;
        let deadline = self.archive.deadline();
        if self.machine.world.chance(50) {
            calls.prepare_open(&name, |_| false, deadline).await?;
        }
        let session = match calls
            .with_session(&name, (Intent::Read, Needed::Record), deadline, || async {
                ports.stored(&name).ok_or_else(unknown)
            })
            .await
        {
            Err(error) if error == unknown() => return Ok(None),
            session => session?,
        };
        let ids: Vec<_> = ports
            .blocks
            .tokens(session.tenant, &session.token_blocks)
            .await?
            .into_iter()
            .flat_map(|piece| piece.ids)
            .collect();
        let has_its_blocks = session.manifest.iter().zip(&ids).all(|(block, id)| block == digest((*id).into()));
        if has_its_blocks {
            Ok(Some(ids))
        } else {
            Err(Error::new(ErrorKind::Corrupt, "the blocks belong to other token ids"))
        }
    }

    pub async fn create(&self, id: &str, ttl_ms: u64) -> Result<()> {
        let name = self.name(id);
        let uid = self.lifecycle.ports.new_uid();
        let weights_version = HANDLE.weights_version;
        let since = self.lifecycle.calls.prepare_open(&name, |_| false, self.archive.deadline()).await?.since;
        let declared = Declared { durability: Some(Durability::Durable), ttl_ms, ..Declared::default() };
        let open = SessionCommand::Open {
            name: name.clone(),
            tenant: TenantId(0),
            weights_version,
            uid,
            declared,
            from: None,
        };
        let is_new = self.machine.commit(open.entering_since(since)).await? == SessionOutcome::Opened { created: true };
        if is_new { Ok(()) } else { Err(keeps_moving(&name)) }
    }

    /// Appends the token ids from `first` on, and `with_blocks` a block for each one that has none.
    pub async fn append(&self, id: &str, all: &[u32], first: usize, with_blocks: bool) -> Result<()> {
        let name = self.name(id);
        let text = self.archive.texts.add(AppendedTokens {
            first: first as u64,
            ids: all[first..].to_vec(),
            content: Vec::new(),
        });
        let step = || async {
            let session = self.lifecycle.ports.stored(&name).ok_or_else(unknown)?;
            let digests: Vec<_> = all
                .iter()
                .skip(session.blocks() as usize)
                .filter(|_| with_blocks)
                .map(|id| digest((*id).into()))
                .collect();
            Arc::clone(&self.machine).append(&name, &session, session.blocks(), &digests, Some(text)).await
        };
        match self
            .lifecycle
            .calls
            .with_session(&name, (Intent::Change, Needed::Blocks), self.archive.deadline(), step)
            .await?
        {
            SessionOutcome::Appended { .. } => Ok(()),
            _ => Err(keeps_moving(&name)),
        }
    }

    pub async fn truncate(&self, id: &str, tokens: u64) -> Result<()> {
        let name = self.name(id);
        let calls = &self.lifecycle.calls;
        let deadline = self.archive.deadline();
        calls.before_truncation(&name, SessionCut { blocks: Some(tokens), tokens }, deadline).await?;
        let step = || async {
            let cut = SessionCut {
                blocks: Some(self.lifecycle.ports.stored(&name).ok_or_else(unknown)?.blocks().min(tokens)),
                tokens,
            };
            self.machine
                .commit(SessionCommand::Truncate { name: name.clone(), weights_version: HANDLE.weights_version, cut })
                .await
        };
        calls.with_session(&name, (Intent::Change, Needed::Blocks), deadline, step).await.map(drop)
    }

    pub async fn delete(&self, id: &str) -> Result<()> {
        self.lifecycle
            .deletions
            .delete(&self.lifecycle.ports.place(&self.name(id))?, self.archive.deadline())
            .await
            .map(drop)
    }

    /// Removes the namespace, and registers another one with its name.
    pub async fn remove_namespace(&self) -> Result<()> {
        let old = self.machine.namespace();
        self.lifecycle
            .deletions
            .delete_namespace(self.lifecycle.ports.folder_of(&old), self.archive.deadline())
            .await?;
        self.machine.data.lock().namespace = namespace(NamespaceId(old.id.0 + 1));
        let names: Vec<_> =
            self.machine.table().iter().map(|(name, _)| name.clone()).filter(|name| name.namespace == old.id).collect();
        names.into_iter().try_for_each(|name| self.machine.apply(SessionCommand::Delete { name }).map(drop))
    }
}
