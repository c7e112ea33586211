//! Runs the product's archive and its lifecycle on a simulated machine. The key and the bytes of a block are its digest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_archive::{
    Archive, ArchiveBucket, ArchiveSection, ArchivedNamespace, ArchivedObject, Environment, Precaution, Runtime,
};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome, SessionTable, TokenBlock};
use kvkeep_core::{
    ChunkSums, Digest, Error, ErrorKind, Handle, Key, MemberId, NamespaceId, PartMeta, Result, TenantId,
};
use kvkeep_lifecycle::{
    ClusterLog, DurableSpace, Lifecycle, LifecycleEvent, NodeHost, Ports, Scheduler, SessionBlocks,
};
use parking_lot::{Mutex, RwLockReadGuard};

use crate::disk::{HANDLE, cached_part, digest, layout};
use crate::store::{EPOCH_MS, ObjectStorage};
use crate::world::World;

/// Blocks with token ids have numbers from here on.
const FIRST_TEXT: u64 = 1 << 32;
/// An object takes two blocks, so that most uploads have several.
const OBJECT_BYTES: usize = 32;

/// What differs between a node of a simulated cluster and a single server.
#[async_trait]
pub trait SimMachine: Send + Sync {
    /// Its number, which also identifies its tasks.
    fn number(&self) -> MemberId;
    /// How far its wall clock is ahead, in milliseconds.
    fn clock_error_ms(&self) -> i64;
    /// Its only namespace.
    fn namespace(&self) -> Arc<NamespaceRecord>;
    /// Returns whether this node leads the raft group of the sessions.
    fn leads(&self) -> bool;
    /// Returns whether a node answers.
    fn answers(&self, member: MemberId) -> bool;
    /// Returns the sessions in the state of this node.
    fn table(&self) -> RwLockReadGuard<'_, SessionTable>;
    /// Waits until this node has applied all acknowledged changes.
    async fn catch_up(&self) -> Result<()>;
    /// Commits a change of the sessions.
    async fn commit(&self, command: SessionCommand) -> Result<SessionOutcome>;
    /// Whether it has a block, and whether durably.
    fn holds(&self, digest: &Digest) -> Option<bool>;
    /// Stores a cached block.
    fn put(&self, digest: Digest);
    /// Copies a block from another node if necessary. Returns whether that has worked, or `None` if a node has not answered.
    async fn fetch(&self, digest: Digest) -> Option<bool>;
    /// Appends to a session.
    async fn append(
        self: Arc<Self>,
        name: &SessionName,
        session: &Session,
        from_block: u64,
        digests: &[Digest],
        text: Option<TokenBlock>,
    ) -> Result<SessionOutcome>;
}

/// Returns the namespace with a number. All have the same name.
pub fn namespace(id: NamespaceId) -> Arc<NamespaceRecord> {
    Arc::new(NamespaceRecord {
        id,
        tenant: TenantId(0),
        tenant_name: "default".into(),
        name: "chat".into(),
        layout: layout(),
        fingerprint: layout().fingerprint(),
        weights_version: HANDLE.weights_version,
        weights_id: "1".into(),
        short_digests: false,
        digests_of_0_1: false,
    })
}

/// The contents of all blocks of token ids, which simulated disks do not store.
#[derive(Default)]
pub struct Texts(Mutex<BTreeMap<Digest, AppendedTokens>>);

impl Texts {
    /// Makes a new block.
    pub fn add(&self, tokens: AppendedTokens) -> TokenBlock {
        let mut all = self.0.lock();
        let count = tokens.ids.len() as u32;
        let block =
            TokenBlock { digest: digest(FIRST_TEXT + all.len() as u64), first: tokens.first, in_block: count, count };
        all.insert(block.digest, tokens);
        block
    }
}

/// What all machines with one archive share.
pub struct SimArchive {
    world: Arc<World>,
    /// The storage.
    pub storage: ObjectStorage,
    /// The token ids.
    pub texts: Arc<Texts>,
    /// The settings.
    pub config: ArchiveSection,
    /// The numbers of departures and of returns.
    pub moves: Mutex<(u64, u64)>,
    omitted: Option<Precaution>,
    /// The monotonic clock at the start. It is far ahead, so that no real time can matter.
    start: Instant,
}

impl SimArchive {
    /// An empty archive with random settings.
    pub fn new(world: &Arc<World>, texts: &Arc<Texts>, omitted: Option<Precaution>) -> Arc<Self> {
        let config = ArchiveSection {
            delay_ms: 150 * world.random(3) as u32,
            list_interval_ms: 500,
            listed_objects: if world.chance(25) { 10_000 } else { 1 },
            scan_objects: 3,
            idle_blocks_ms: 1,
            idle_ms: 1 + 400 * world.random(3),
            write_bytes_per_s: kvkeep_core::size::ByteSize::mib(1),
            max_writes: 1 + world.random(2) as u32,
            requests_per_s: 100_000,
            ..ArchiveSection::default()
        };
        let storage = ObjectStorage::new(world);
        let start = Instant::now() + Duration::from_secs(1 << 20);
        Arc::new(Self {
            world: Arc::clone(world),
            storage,
            texts: Arc::clone(texts),
            config,
            moves: Mutex::default(),
            omitted,
            start,
        })
    }

    /// Returns the deadline of a call that begins at this moment.
    pub fn deadline(&self) -> Instant {
        self.now() + Duration::from_secs(12)
    }

    /// Starts the lifecycle on a machine.
    pub fn start(self: &Arc<Self>, machine: Arc<dyn SimMachine>) -> Arc<Lifecycle> {
        let bucket =
            ArchiveBucket::of_store(Arc::new(self.storage.clone()), self.config.requests_per_s, Runtime(self.clone()));
        let mut archive = Archive::new(
            &self.config,
            bucket,
            None,
            Box::new(|_, keys| keys.iter().map(|key| digest_of(key)).collect()),
        );
        archive.object_bytes = OBJECT_BYTES;
        let ports = Arc::new(SimPorts { machine, shared: Arc::clone(self), archive: Arc::new(archive) });
        let lifecycle = Lifecycle::new(Ports {
            log: ports.clone(),
            blocks: ports.clone(),
            host: ports.clone(),
            archive: Arc::clone(&ports.archive),
        });
        let scheduler = Scheduler {
            lifecycle: Arc::clone(&lifecycle),
            store_prefixes: Box::new(|| Box::pin(std::future::pending())),
        };
        ports.spawn(Box::pin(scheduler.run()));
        lifecycle
    }
}

impl Environment for SimArchive {
    fn now(&self) -> Instant {
        self.start + self.world.now()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let world = Arc::clone(&self.world);
        Box::pin(async move { world.sleep(time).await })
    }

    fn unblock(&self, work: Box<dyn FnOnce() + Send>) {
        self.world.spawn(None, async { work() });
    }

    fn random(&self) -> u64 {
        self.world.random(u64::MAX)
    }

    fn omits(&self, precaution: Precaution) -> bool {
        self.omitted == Some(precaution)
    }
}

fn digest_of(key: &[u8]) -> Digest {
    Digest::from_slice(key).expect("a key is a digest")
}

fn key_of(digest: &Digest) -> Key {
    Key::new(digest.as_bytes()).expect("a digest is a valid key")
}

struct SimPorts {
    machine: Arc<dyn SimMachine>,
    shared: Arc<SimArchive>,
    archive: Arc<Archive>,
}

#[async_trait]
impl ClusterLog for SimPorts {
    fn member(&self) -> MemberId {
        self.machine.number()
    }

    fn leads(&self) -> bool {
        self.machine.leads()
    }

    fn answers(&self, member: MemberId) -> bool {
        self.machine.answers(member)
    }

    fn is_removed(&self, _: MemberId) -> bool {
        false
    }

    fn check_commands(&self, _: u32) -> Result<()> {
        Ok(())
    }

    fn table(&self) -> RwLockReadGuard<'_, SessionTable> {
        self.machine.table()
    }

    async fn barrier(&self) -> Result<()> {
        self.machine.catch_up().await
    }

    async fn change(&self, command: SessionCommand) -> Result<SessionOutcome> {
        let outcome = self.machine.commit(command).await;
        if let Ok(SessionOutcome::Left(left)) = &outcome {
            left.iter().for_each(|name| self.shared.world.log(|| format!("{} or its blocks have left", name.id)));
        }
        outcome
    }

    fn namespace(&self, id: NamespaceId) -> Option<Arc<NamespaceRecord>> {
        Some(self.machine.namespace()).filter(|namespace| namespace.id == id)
    }

    fn namespaces(&self) -> Vec<Arc<NamespaceRecord>> {
        vec![self.machine.namespace()]
    }

    async fn namespace_barrier(&self) -> Result<()> {
        Ok(())
    }

    async fn register(&self, _: ArchivedNamespace, _: String) -> Result<Arc<NamespaceRecord>> {
        Ok(self.machine.namespace())
    }

    /// The simulation has no private sessions.
    async fn remove_if_private(&self, _: &NamespaceRecord, _: &kvkeep_core::session::SessionId) -> Result<()> {
        Ok(())
    }

    fn tenant_name(&self, _: TenantId) -> String {
        self.machine.namespace().tenant_name.clone()
    }
}

#[async_trait]
impl SessionBlocks for SimPorts {
    fn has(&self, digest: &Digest) -> bool {
        self.machine.holds(digest).is_some()
    }

    fn keeps(&self, digest: &Digest) -> bool {
        self.machine.holds(digest) == Some(true)
    }

    fn bytes(&self, digest: &Digest) -> u64 {
        digest.as_bytes().len() as u64
    }

    fn space(&self) -> Option<DurableSpace> {
        Some(DurableSpace { capacity: u64::MAX, ..DurableSpace::default() })
    }

    async fn keys(&self, _: Handle, digests: &[Digest]) -> Vec<Option<Key>> {
        digests.iter().map(|digest| self.has(digest).then(|| key_of(digest))).collect()
    }

    async fn read(
        &self,
        _: &NamespaceRecord,
        index: u32,
        digest: Digest,
        is_durable: bool,
    ) -> Result<Option<Vec<(PartMeta, Bytes)>>> {
        let world = &self.shared.world;
        let bytes = Bytes::copy_from_slice(digest.as_bytes());
        world.sleep(world.random_ms(0, if world.chance(3) { 3000 } else { 10 })).await;
        let meta = PartMeta {
            key: key_of(&digest),
            index,
            len: bytes.len() as u32,
            sums: ChunkSums::of(&bytes),
            ..cached_part(digest)
        };
        // A cached session would return without its evicted blocks, which the models do not describe.
        Ok((!is_durable || self.machine.fetch(digest).await == Some(true)).then(|| vec![(meta, bytes)]))
    }

    async fn usable(&self, _: &NamespaceRecord, digests: &[Digest]) -> Result<u32> {
        Ok(digests.iter().take_while(|digest| self.has(digest)).count() as u32)
    }

    async fn tokens(&self, _: TenantId, texts: &[TokenBlock]) -> Result<Vec<AppendedTokens>> {
        let mut all = Vec::new();
        for text in texts {
            if self.machine.fetch(text.digest).await != Some(true) {
                return Err(Error::new(ErrorKind::Unavailable, "token ids of the session cannot be read"));
            }
            let mut tokens = self.shared.texts.0.lock()[&text.digest].clone();
            tokens.ids.truncate(text.count as usize);
            all.push(tokens);
        }
        Ok(all)
    }

    async fn append(
        &self,
        _: &NamespaceRecord,
        name: &SessionName,
        from_block: u64,
        keys: Vec<Bytes>,
        tokens: Option<AppendedTokens>,
    ) -> Result<()> {
        self.barrier().await?;
        let session = self.table().get(name).cloned().ok_or_else(unknown)?;
        let digests = Vec::from_iter(keys.iter().map(|key| digest_of(key)));
        let text = tokens.map(|tokens| self.shared.texts.add(tokens));
        Arc::clone(&self.machine).append(name, &session, from_block, &digests, text).await.map(drop)
    }

    async fn load(&self, _: &NamespaceRecord, object: &Arc<ArchivedObject>) -> Result<Vec<Bytes>> {
        let mut reader = self.archive.read(object).await?;
        let mut keys = Vec::new();
        for block in &Arc::clone(&reader.index).blocks {
            let section = &block.parts[0].section;
            let mut bytes = vec![0; block.key.len()];
            reader.receive(section).await?;
            reader.decode(section, &mut bytes)?;
            self.machine.put(digest_of(&bytes));
            keys.push(bytes.into());
        }
        Ok(keys)
    }

    async fn gather(&self, _: &NamespaceRecord, _: &Session, _: u32, digest: Digest) {
        self.machine.fetch(digest).await;
    }

    async fn is_lost(&self, _: &SessionName, _: &Session, digest: Digest) -> Result<bool> {
        Ok(self.machine.fetch(digest).await == Some(false))
    }

    // No simulated client looks up cached blocks, and no disk runs out of space for the lack of a collection.

    async fn erase(&self, _: &SessionName, _: &Session) -> Result<()> {
        Ok(())
    }

    async fn erase_idle(&self, _: &NamespaceRecord, _: u64, _: &[Digest]) -> Result<()> {
        Ok(())
    }

    async fn collect_garbage(&self) -> Result<()> {
        Ok(())
    }
}

impl NodeHost for SimPorts {
    fn steady_ms(&self) -> u64 {
        wall_clock_ms(&self.shared.world, self.machine.clock_error_ms())
    }

    /// Trusts the clock at once, whereas a server doubts a new time at first.
    fn trusted_ms(&self) -> u64 {
        self.steady_ms()
    }

    fn has_clock_record(&self) -> bool {
        true
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.shared.world.spawn(Some(self.machine.number()), task);
    }

    fn notice(&self, event: LifecycleEvent) {
        match event {
            LifecycleEvent::Left | LifecycleEvent::BlocksLeft => self.shared.moves.lock().0 += 1,
            LifecycleEvent::Returned => self.shared.moves.lock().1 += 1,
            _ => {}
        }
    }
}

/// Reads a wall clock that is ahead by so much.
pub fn wall_clock_ms(world: &World, error_ms: i64) -> u64 {
    (EPOCH_MS + world.now().as_millis() as u64).saturating_add_signed(error_ms)
}

/// The error for a session that a machine lacks.
pub fn unknown() -> Error {
    Error::new(ErrorKind::UnknownSession, "the session does not exist")
}
