//! Compares the store of a node with a small model, under random puts, gets, lookups, removals, new weights and restarts. The
//! blocks need several times the memory of the arena. A hit must always have the bytes of one put under its key, a durable
//! block must stay until it is removed, and the NVMe index must match the directory.
//!
//! Other tests in this file have several clients that put and remove the same blocks at the same time.

#![expect(clippy::unwrap_used, reason = "in a test an unwrap is an assertion")]

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::events::EventsRead;
use kvkeep_core::{
    Digest, Durability, ErrorKind, EventKind, Group, GroupId, Handle, InstanceId, Key, KvLayout, PartId, PolicyKind,
    RankId, RequestId, RequestInfo, Rule, SizeRule, TenantId, Topology,
};
use kvkeep_node::clients::connection::Instances;
use kvkeep_node::config::Config;
use kvkeep_node::node::Node;
use kvkeep_node::size::ByteSize;
use kvkeep_store::Caller;
use kvkeep_store::get::{Compare, Fetched, PartRead};
use kvkeep_store::lookup::Lookup;
use kvkeep_store::put::{NewBlock, NewPart, PartAnswer, PutRequest};
use kvkeep_store::reservations::ReservationId;
use kvkeep_store::transfer::TransferReason;
use kvkeep_store::writer::{GivesWay, Rivalry};
use kvkeep_waiting::{eventually, patience, stretched};
use proptest::prelude::*;

const PREFIXES: u8 = 6;
const CHAIN_LEN: u8 = 24;
const BLOCK: u32 = 1 << 20;
const NVME: ByteSize = ByteSize::mib(512);
const CALLER: Caller = Caller { instance: InstanceId([7; 16]), tenant: TenantId(0) };

#[derive(Clone, Debug)]
enum Op {
    Put { prefix: u8, index: u8, writer: u8, durable: bool },
    Get { prefix: u8, index: u8 },
    Lookup { prefix: u8 },
    Remove { prefix: u8, index: u8 },
    Advance,
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    let at = (0..PREFIXES, 0..CHAIN_LEN);
    prop_oneof![
        30 => (at.clone(), any::<u8>(), prop::bool::weighted(0.15))
            .prop_map(|((prefix, index), writer, durable)| Op::Put { prefix, index, writer, durable }),
        20 => at.clone().prop_map(|(prefix, index)| Op::Get { prefix, index }),
        8 => (0..PREFIXES).prop_map(|prefix| Op::Lookup { prefix }),
        3 => at.prop_map(|(prefix, index)| Op::Remove { prefix, index }),
        1 => Just(Op::Advance),
        2 => Just(Op::Restart),
    ]
}

fn layout() -> KvLayout {
    KvLayout {
        model: "model".into(),
        dtype: "bf16".into(),
        memory_layout: "test".into(),
        hash_algorithm: "test".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
            rule: Rule::All,
            tokens_per_part: 16,
            ranks: 1,
            replicated: false,
            size: SizeRule::UpTo(u64::from(BLOCK)),
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

fn key(prefix: u8, index: u8) -> Key {
    Key::new(&[b'k', prefix, index]).unwrap()
}

fn bytes(prefix: u8, index: u8, writer: u8, weights_version: u32) -> Vec<u8> {
    let mut seed = u64::from_le_bytes([prefix, index, writer, weights_version as u8, 1, 2, 3, 4]);
    let len = BLOCK as usize - usize::from(writer) * 100;
    let mut out = Vec::with_capacity(len + 8);
    while out.len() < len {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        out.extend_from_slice(&(seed ^ seed >> 29).to_le_bytes());
    }
    out.truncate(len);
    out
}

/// A put of one block.
fn wish(handle: Handle, prefix: u8, index: u8, len: usize, durability: Durability) -> PutRequest {
    PutRequest {
        retained_by: kvkeep_core::types::RetainedBy::Caller,
        handle,
        request: RequestId::default(),
        info: RequestInfo::default(),
        parent: index.checked_sub(1).map(|before| key(prefix, before)),
        first_block: u32::from(index),
        blocks: vec![NewBlock {
            key: key(prefix, index),
            parts: vec![NewPart { group: GroupId(0), rank: RankId(0), len: len as u32, values: None }],
            token_ids: Arc::default(),
        }],
        unordered: false,
        durability,
        keep: false,
        rivalry: Rivalry::default(),
        max_bytes: 0,
        ttl: None,
    }
}

fn config(dir: &Path, nvme: ByteSize) -> Config {
    let mut c = Config { data_dir: dir.join("data"), ..Config::default() };
    c.dram.dir = dir.join("arena");
    c.dram.bytes = ByteSize::mib(64);
    c.nvme.bytes = nvme;
    c.nvme.keep_free_bytes = ByteSize::mib(1);
    c.resolve().unwrap()
}

async fn open(dir: &Path, nvme: ByteSize) -> Arc<Node> {
    open_as(config(dir, nvme)).await
}

async fn open_as(config: Config) -> Arc<Node> {
    let instances = Instances::new(config.listen.max_connections, config.instance_grace());
    let opening = tokio::task::spawn_blocking(move || Node::open(config, instances));
    let (node, background) = opening.await.unwrap().unwrap();
    node.start(background);
    node
}

/// The acknowledged puts: for each key the writer of the stored bytes, and whether they are durable.
type Model = BTreeMap<(u8, u8), (u8, bool)>;

struct World {
    /// `None` only during a restart.
    node: Option<Arc<Node>>,
    handle: Handle,
    model: Model,
}

impl World {
    fn node(&self) -> &Arc<Node> {
        self.node.as_ref().expect("it is open between steps")
    }

    fn id(&self, prefix: u8, index: u8) -> PartId {
        let digest = self.node().blocks.digests(CALLER, self.handle, [key(prefix, index).as_bytes()])[0];
        PartId { digest, group: GroupId(0), rank: RankId(0) }
    }

    async fn put(&mut self, prefix: u8, index: u8, writer: u8, durable: bool) {
        let data = bytes(prefix, index, writer, self.handle.weights_version.0);
        let durability = if durable { Durability::Durable } else { Durability::Cached };
        let wish = wish(self.handle, prefix, index, data.len(), durability);
        let deadline = tokio::time::Instant::now() + stretched(Duration::from_secs(20));
        let reserves = self.node().blocks.reserve(CALLER, wish, deadline).await.unwrap();
        if let Some(lease) = reserves.lease {
            // The lease protects present blocks until an append. This test makes no append.
            assert_eq!(self.node().blocks.leases.release(CALLER, &[lease], &[]), 1);
        }
        let (id, brings_bytes) = match reserves.answers.as_slice() {
            [PartAnswer::Slot(id)] => (*id, true),
            [PartAnswer::Upgrade(id)] => (*id, false),
            [PartAnswer::Present { durability: reached, .. }] => {
                assert!(*reached >= durability, "present below the class that was asked for");
                let known = self.model.get(&(prefix, index)).expect("present and never acknowledged");
                assert!(
                    *reached < Durability::Durable || known.1,
                    "durable and never acknowledged as such: {prefix}/{index}"
                );
                return;
            }
            other => panic!("unexpected answer {other:?}"),
        };
        if brings_bytes {
            let mut w = self.node().blocks.writer(CALLER);
            for (i, chunk) in data.chunks(300_000).enumerate() {
                w.chunk(id, i as u64 * 300_000, chunk).unwrap();
            }
            assert!(w.finish().iter().all(|r| r.error.is_none()));
        }
        let committed = self.node().blocks.commit(CALLER, RequestInfo::default(), vec![(id, Vec::new())]).await;
        match &committed[0].1 {
            Ok(c) => {
                assert!(!c.superseded, "nobody else writes");
                let kept = self.model.entry((prefix, index)).or_insert((writer, durable));
                if brings_bytes {
                    kept.0 = writer;
                }
                kept.1 |= durable;
            }
            // The block may have been evicted between the two steps. Then nothing was acknowledged.
            Err(e) => assert!(!brings_bytes || e.kind() == ErrorKind::Full, "{e}"),
        }
    }

    async fn get(&self, prefix: u8, index: u8) -> bool {
        let read =
            PartRead { id: self.id(prefix, index), key: Some(key(prefix, index)), offset: 0, length: 0, version: None };
        match (
            self.node().blocks.fetch(CALLER, self.handle, read, Compare::All).await,
            self.model.get(&(prefix, index)),
        ) {
            (Fetched::Hit { part, .. }, Some((writer, _))) => {
                assert!(
                    *part == *bytes(prefix, index, *writer, self.handle.weights_version.0),
                    "wrong bytes for {prefix}/{index}"
                );
                true
            }
            (Fetched::Hit { .. }, None) => panic!("a hit on what was never put, or was removed: {prefix}/{index}"),
            (Fetched::No(status, reason), Some((_, true))) => {
                panic!("durable {prefix}/{index} is lost: {status} {reason}")
            }
            (Fetched::No(..), _) => false,
            (Fetched::Bad(e), _) => panic!("{e}"),
        }
    }

    async fn lookup(&self, prefix: u8) {
        let keys: Vec<_> = (0..CHAIN_LEN).map(|i| key(prefix, i)).collect();
        let wish = Lookup {
            request_id: RequestId::new(&[prefix]).unwrap(),
            handle: self.handle,
            digests: self.node().blocks.digests(CALLER, self.handle, keys.iter().map(Key::as_bytes)),
            lease: Some(Duration::from_secs(30)),
            promote: false,
            statuses: false,
        };
        let matched = self.node().blocks.lookup(CALLER, &RequestInfo::default(), &wish).unwrap();
        for index in 0..matched.outcome.prefix_blocks as u8 {
            assert!(self.get(prefix, index).await, "a leased block inside the boundary is readable: {prefix}/{index}");
        }
        if let Some((lease, _)) = matched.lease {
            assert_eq!(self.node().blocks.leases.release(CALLER, &[lease], &[]), 1);
        }
    }

    async fn index_agrees(&self) {
        let check = self.node().blocks.check_index().await;
        assert_eq!(check.missing, 0, "the directory names copies that the index does not have: {check:?}");
    }

    async fn step(&mut self, dir: &Path, op: &Op) {
        match *op {
            Op::Put { prefix, index, writer, durable } => self.put(prefix, index, writer, durable).await,
            Op::Get { prefix, index } => drop(self.get(prefix, index).await),
            Op::Lookup { prefix } => self.lookup(prefix).await,
            Op::Remove { prefix, index } => {
                let digest = self.id(prefix, index).digest;
                self.node().blocks.remove(&[digest]).await;
                self.model.remove(&(prefix, index));
            }
            Op::Advance => {
                let digest = format!("weights-{}", self.handle.weights_version.0 + 1);
                let old = self.handle;
                self.handle = self.node().removals.update_weights(CALLER, old, digest).await.unwrap();
                assert_ne!(self.handle.weights_version, old.weights_version);
                self.model.clear();
            }
            Op::Restart => {
                self.index_agrees().await;
                let old = self.node.take().expect("it was open");
                old.close().await;
                // The counters live as long as any component of the store uses its tiers.
                let stopped = (Arc::downgrade(&old), Arc::downgrade(&old.blocks.counters));
                drop(old);
                // The old node releases its locks when its last task has ended.
                eventually("the tasks of the old node end", async || {
                    stopped.0.strong_count() + stopped.1.strong_count() == 0
                })
                .await;
                self.node = Some(open(dir, NVME).await);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 64, ..ProptestConfig::default() })]

    #[test]
    fn the_store_agrees_with_the_model(ops in proptest::collection::vec(op(), 40..160)) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        runtime.block_on(async {
            let node = open(dir.path(), NVME).await;
            let registered =
                node.namespaces.register_namespace(CALLER, "model".into(), layout(), "weights-1".into()).await.unwrap();
            let mut world =
                World { node: Some(node), handle: registered.namespace.handle(), model: Model::new() };
            for op in &ops {
                world.step(dir.path(), op).await;
            }
            for (prefix, index) in world.model.keys().copied().collect::<Vec<_>>() {
                world.get(prefix, index).await;
            }
            world.index_agrees().await;
            let usage = world.node().blocks.usage();
            assert_eq!((usage.reservations, usage.leases, usage.leased_blocks), (0, 0, 0), "nothing leaks");
            world.node().close().await;
        });
    }
}

/// Fills NVMe with durable blocks, so that another block cannot become durable. Its durability must not change, and the next
/// durable put of it must not report it as durable.
#[tokio::test(flavor = "multi_thread")]
async fn a_class_that_could_not_be_raised_is_not_reported() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), ByteSize::mib(64)).await;
    let registered =
        node.namespaces.register_namespace(CALLER, "full".into(), layout(), "weights-1".into()).await.unwrap();
    let mut world = World { node: Some(node), handle: registered.namespace.handle(), model: Model::new() };
    for n in 0..80 {
        world.put(n / CHAIN_LEN, n % CHAIN_LEN, 0, true).await;
    }
    assert!(world.model.len() < 80, "NVMe is full");
    for _ in 0..2 {
        world.put(5, 0, 0, false).await;
        world.put(5, 0, 0, true).await;
        assert_eq!(world.model.get(&(5, 0)), Some(&(0, false)), "not durable");
    }
    world.node().close().await;
}

/// The result of [`Client::put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Told {
    /// The block is stored with this durability.
    Kept(Durability),
    /// Another client is writing it.
    Busy,
    /// The block is not stored.
    Refused,
}

/// One of several clients of a store. All of them put the same bytes under a key.
#[derive(Clone)]
struct Client {
    node: Arc<Node>,
    handle: Handle,
    caller: Caller,
    part_bytes: usize,
}

impl Client {
    fn new(node: &Arc<Node>, handle: Handle, number: u8) -> Self {
        let caller = Caller { instance: InstanceId([number; 16]), ..CALLER };
        Self { node: Arc::clone(node), handle, caller, part_bytes: BLOCK as usize }
    }

    async fn reserve(&self, index: u8, durability: Durability, keep: bool) -> PartAnswer {
        let wish = wish(self.handle, 0, index, self.part_bytes, durability);
        let gives_way = if keep || durability == Durability::Durable { GivesWay::Never } else { GivesWay::Always };
        let rivalry = Rivalry { gives_way, is_replaceable: false };
        let wish = PutRequest { keep, rivalry, unordered: true, parent: None, ..wish };
        let deadline = tokio::time::Instant::now() + patience();
        let mut reserves = self.node.blocks.reserve(self.caller, wish, deadline).await.unwrap();
        if let Some(lease) = reserves.lease {
            self.node.blocks.leases.release(self.caller, &[lease], &[]);
        }
        assert_eq!(reserves.answers.len(), 1);
        reserves.answers.remove(0)
    }

    async fn put(&self, index: u8, durability: Durability, keep: bool) -> Told {
        let id = match self.reserve(index, durability, keep).await {
            PartAnswer::Present { durability, .. } => return Told::Kept(durability),
            PartAnswer::InProgress { .. } => return Told::Busy,
            PartAnswer::Refused(_) => return Told::Refused,
            PartAnswer::Upgrade(id) => id,
            PartAnswer::Slot(id) => {
                let data = self.data(index);
                let fill = |slot: &mut [u8], sums: &mut kvkeep_core::checksum::RunningSums| {
                    slot.copy_from_slice(&data);
                    sums.add(&data);
                    Ok(())
                };
                self.node.blocks.fill(self.caller, id, fill).unwrap();
                id
            }
        };
        let committed = self.node.blocks.commit(self.caller, RequestInfo::default(), vec![(id, Vec::new())]).await;
        committed[0].1.as_ref().map_or(Told::Refused, |committed| Told::Kept(committed.durability))
    }

    /// Puts the block until it is stored with this durability.
    async fn put_until_kept(&self, index: u8, durability: Durability) {
        let what = format!("block {index} is {durability:?}");
        // The compiler accepts the wait as `Send` only if its check borrows nothing.
        let client = self.clone();
        eventually(&what, async move || match client.put(index, durability, true).await {
            Told::Kept(reached) if reached >= durability => Ok(()),
            told => Err(told),
        })
        .await;
    }

    fn data(&self, index: u8) -> Vec<u8> {
        vec![index; self.part_bytes]
    }

    fn digest(&self, index: u8) -> Digest {
        self.node.blocks.digests(self.caller, self.handle, [key(0, index).as_bytes()])[0]
    }

    async fn fetch(&self, index: u8) -> Fetched {
        let id = PartId { digest: self.digest(index), group: GroupId(0), rank: RankId(0) };
        let read = PartRead { id, key: Some(key(0, index)), offset: 0, length: 0, version: None };
        self.node.blocks.fetch(self.caller, self.handle, read, Compare::All).await
    }

    async fn has(&self, index: u8) -> bool {
        match self.fetch(index).await {
            Fetched::Hit { part, .. } => {
                assert!(*part == *self.data(index), "wrong bytes for {index}");
                true
            }
            Fetched::No(..) => false,
            Fetched::Bad(e) => panic!("{e}"),
        }
    }

    /// Reserves all free memory of the arena.
    async fn fill_arena(&self) -> Vec<ReservationId> {
        let mut reserved = Vec::new();
        for index in 100.. {
            let PartAnswer::Slot(id) = self.reserve(index, Durability::Cached, false).await else { break };
            reserved.push(id);
        }
        reserved
    }
}

async fn namespace(node: &Arc<Node>) -> Handle {
    let registered = node.namespaces.register_namespace(CALLER, "many".into(), layout(), "weights-1".into()).await;
    registered.unwrap().namespace.handle()
}

/// Several engines have the same prompt and put its blocks while the arena is full. Each has looked them up before the first
/// one found free memory.
#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_several_clients_put_while_the_arena_is_full_has_the_class_that_each_was_told() {
    const SHARED: u8 = 4;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), NVME);
    // With this limit, one client can reserve the whole arena.
    config.limits.max_reserved_bytes = ByteSize::mib(256);
    config.limits.stall_ms = 600_000;
    let node = open_as(config).await;
    let handle = namespace(&node).await;
    for round in 0..4u8 {
        let other = Client::new(&node, handle, 0);
        let reserved = other.fill_arena().await;
        let shared = round * SHARED..(round + 1) * SHARED;
        let mut putting = tokio::task::JoinSet::new();
        for number in 1..=4u8 {
            for index in shared.clone() {
                let client = Client::new(&node, handle, number);
                // In every second round, half of them request a lower durability.
                let durable = round % 2 == 0 || (number + index) % 2 == 0;
                let durability = if durable { Durability::Durable } else { Durability::Cached };
                putting.spawn(async move { client.put_until_kept(index, durability).await });
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        for (n, id) in reserved.into_iter().enumerate() {
            node.blocks.abandon(other.caller, std::iter::once(id));
            // At first the memory is released in small steps, so that one put of a block ends before the next one gets memory.
            if n < 4 * usize::from(SHARED) {
                tokio::time::sleep(Duration::from_millis(40)).await;
            }
        }
        while let Some(put) = putting.join_next().await {
            put.unwrap();
        }
        let check = node.blocks.check_index().await;
        assert_eq!(check.missing, 0, "the directory names copies that the index does not have: {check:?}");
        for index in shared {
            other.put_until_kept(index, Durability::Durable).await;
            assert!(other.has(index).await, "block {index} is durable and not here");
        }
    }
    node.close().await;
}

/// Puts, removes and puts blocks again, faster than NVMe can write them. A sliding window does this.
#[tokio::test(flavor = "multi_thread")]
async fn a_block_put_to_be_kept_is_here_as_long_as_nvme_has_room() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), NVME);
    config.dram.max_dirty_bytes = config.dram.bytes;
    config.nvme.write_behind_depth = 1;
    let node = open_as(config).await;
    let handle = namespace(&node).await;
    let mut putting = tokio::task::JoinSet::new();
    for number in 0..16u8 {
        let client = Client::new(&node, handle, number);
        putting.spawn(async move {
            for index in number * 15..(number + 1) * 15 {
                client.put_until_kept(index, Durability::Cached).await;
                client.node.blocks.remove(&[client.digest(index)]).await;
                client.put_until_kept(index, Durability::Cached).await;
            }
        });
    }
    while let Some(put) = putting.join_next().await {
        put.unwrap();
    }
    let reader = Client::new(&node, handle, 0);
    let mut gone = Vec::new();
    for index in 0..240 {
        if !reader.has(index).await {
            gone.push(index);
        }
    }
    assert!(gone.is_empty(), "240 MiB were put to be kept, NVMe holds 512 MiB: {gone:?} are gone");
    node.close().await;
}

/// The next blocks to evict are being read by slow clients. To drop them would lose them without freeing memory.
#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_needs_room_drops_no_only_copy_that_is_being_read() {
    const READ: u8 = 20;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), NVME);
    config.nvme.off = true;
    config.policy = PolicyKind::Lru;
    let node = open_as(config).await;
    let client = Client::new(&node, namespace(&node).await, 1);
    let mut reading = Vec::new();
    for index in 0..100 {
        assert_eq!(client.put(index, Durability::Cached, true).await, Told::Kept(Durability::Cached));
        if index < READ {
            reading.push(client.fetch(index).await);
        }
    }
    for index in 0..READ {
        assert!(client.has(index).await, "block {index} was dropped under its reader");
    }
    drop(reading);
    node.close().await;
}

/// One rank puts a prefix in one commit, and then reads an earlier one. Returns its hits.
async fn put_and_get_as_rank(client: &Client, rank: RankId, prefix: u8) -> usize {
    let (blocks, len) = (&client.node.blocks, client.part_bytes);
    let data = |prefix, index| [prefix, index, rank.0 as u8, 0].repeat(len / 4);
    let parts = vec![NewPart { group: GroupId(0), rank, len: len as u32, values: None }];
    let block = |index| NewBlock { key: key(prefix, index), parts: parts.clone(), token_ids: Arc::default() };
    let first = wish(client.handle, prefix, 0, len, Durability::Cached);
    let wish = PutRequest { blocks: (0..CHAIN_LEN).map(block).collect(), keep: true, ..first };
    let deadline = tokio::time::Instant::now() + patience();
    let (mut upload, mut written) = (blocks.writer(client.caller), Vec::new());
    for (index, answer) in (0..).zip(blocks.reserve(client.caller, wish, deadline).await.unwrap().answers) {
        let PartAnswer::Slot(id) = answer else { panic!("{answer:?}") };
        upload.chunk(id, 0, &data(prefix, index)).unwrap();
        written.push((id, Vec::new()));
    }
    drop(upload);
    let committed = blocks.commit(client.caller, RequestInfo::default(), written).await;
    assert!(committed.into_iter().all(|(_, part)| !part.unwrap().superseded));
    let (earlier, mut hits) = (prefix.saturating_sub(6), 0);
    for index in 0..CHAIN_LEN {
        let digest = blocks.digests(client.caller, client.handle, [key(earlier, index).as_bytes()])[0];
        let id = PartId { digest, group: GroupId(0), rank };
        let read = PartRead { id, key: Some(key(earlier, index)), offset: 0, length: 0, version: None };
        if let Fetched::Hit { part, .. } = blocks.fetch(client.caller, client.handle, read, Compare::All).await {
            assert!(*part == *data(earlier, index), "wrong bytes for {id:?}");
            hits += 1;
        }
    }
    hits
}

/// The parts of all ranks are stored, written, promoted and evicted side by side.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_usage_of_full_tiers_counts_every_copy_of_eight_ranks_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), ByteSize::mib(128));
    config.nvme.codec = kvkeep_codec::Lossless::Raw;
    // The sixth prefix before the newest one has then left DRAM.
    config.policy = PolicyKind::Lru;
    let node = open_as(config).await;
    let mut layout = layout();
    layout.groups[0].ranks = 8;
    let registered = node.namespaces.register_namespace(CALLER, "ranks".into(), layout, "weights-1".into()).await;
    let (handle, mut hits) = (registered.unwrap().namespace.handle(), 0);
    for prefix in 0..20 {
        let mut ranks = tokio::task::JoinSet::new();
        for rank in 0..8 {
            let client = Client { part_bytes: 64 << 10, ..Client::new(&node, handle, rank) };
            ranks.spawn(async move { put_and_get_as_rank(&client, RankId(rank.into()), prefix).await });
        }
        hits += ranks.join_all().await.into_iter().sum::<usize>();
    }
    let (blocks, counters) = (&node.blocks, &node.blocks.counters);
    let seen = [hits as u64, counters.promoted_parts.get(), counters.evicted_parts.get()];
    assert!(!seen.contains(&0), "hits, promotions and evictions: {seen:?}");
    // Nothing changes after the stop.
    node.close().await;
    let (mut cursor, mut parts) = (Some(0), Vec::new());
    while let Some(at) = cursor {
        let views;
        (views, cursor) = blocks.inventory.scan(at, usize::MAX);
        parts.extend(views.into_iter().flat_map(|view| view.parts));
    }
    let usage = blocks.inventory.usage(handle);
    let in_dram = parts.iter().filter(|part| part.slot.is_some()).count() as u64;
    let on_nvme = parts.iter().filter(|part| part.place.is_some()).count() as u64;
    assert_eq!((usage.parts, usage.upper_bytes, usage.lower_bytes), (parts.len() as u64, in_dram << 16, on_nvme << 16));
    assert_eq!(usage.parts, counters.put_parts.get() - counters.evicted_parts.get());
}

/// Puts and removes blocks all the time. A watcher must receive `stored` and `removed` alternately.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn events_come_in_the_order_of_the_changes() {
    const KEYS: u8 = 6;
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), NVME).await;
    let handle = namespace(&node).await;
    let mut running = tokio::task::JoinSet::new();
    for number in 0..4u8 {
        let client = Client { part_bytes: 64, ..Client::new(&node, handle, number) };
        let remover = client.clone();
        running.spawn(async move {
            for turn in 0..4000u16 {
                client.put((turn as u8 ^ number) % KEYS, Durability::Cached, false).await;
            }
        });
        running.spawn(async move {
            for turn in 0..4000u16 {
                remover.node.blocks.remove(&[remover.digest((turn as u8 ^ number) % KEYS)]).await;
            }
        });
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
    let EventsRead::Events(events) = node.blocks.journal.events_after(0, usize::MAX) else { panic!("a gap") };
    let mut last = HashMap::new();
    for numbered in events {
        let what = numbered.event.what;
        if matches!(what, EventKind::Stored | EventKind::Removed) {
            let before = last.insert(numbered.event.digest, what).unwrap_or(EventKind::Removed);
            assert_ne!(before, what, "event {} tells the same twice", numbered.sequence);
        }
    }
    assert!(last.len() == usize::from(KEYS));
    node.close().await;
}

#[tokio::test]
async fn a_part_of_another_node_is_a_hit_although_a_put_has_stored_it_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), NVME).await;
    let mut world = World { handle: namespace(&node).await, node: Some(Arc::clone(&node)), model: Model::new() };
    world.put(0, 0, 0, false).await;
    let read = PartRead { id: world.id(0, 0), key: Some(key(0, 0)), offset: 0, length: 0, version: None };
    let (meta, stored) = node.blocks.read_unnoticed(read.id).await.unwrap().unwrap();
    let mut slot = node.blocks.slot_for_transfer(CALLER.tenant, meta.handle.namespace, meta.len).await.unwrap();
    slot.bytes_mut().unwrap().copy_from_slice(stored.as_ref());

    let blocks = Arc::clone(&node.blocks);
    let transfer = || async move { blocks.receive(slot, meta, kvkeep_core::Tier::Remote, TransferReason::Get).await };
    match node.blocks.fetch_from_peer(&read, transfer).await {
        Fetched::Hit { part, .. } => assert!(*part == *stored.as_ref()),
        other => panic!("{other:?}"),
    }
    drop(stored);
    node.close().await;
}
