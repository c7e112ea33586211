//! Tenants are isolated in space: whatever one of them leases, maps or pins, another's put evicts little, and quotas stay available.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, LookupQuery, MappedPrefix, Namespace, Put, Retention, TransportPreference, convert};
use kvkeep_core::{Durability, InstanceId, LeaseId, PartStatus, Tier};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::raw_block::RawBlock;
use kvkeep_tests::{Node, Options, address_to_keep, http, layouts, leaks, payload, raw, rounds, seeds};
use kvkeep_waiting::{eventually, patience};
use kvkeep_wire::mapped_table;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const PART_SIZES: [u64; 5] = [32 * KIB, 64 * KIB, 256 * KIB, 300_000, MIB];
const TENANTS: [&str; 4] = ["newcomer", "first", "second", "third"];
const LEASE: Duration = Duration::from_secs(60);

fn token(name: &str) -> String {
    format!("the-token-of-{name}-0123456789")
}

fn call() -> Call {
    Call::default().within(patience())
}

/// A server, and its administrator.
struct Host {
    node: Node,
    admin: Client,
    metrics: String,
}

impl Host {
    /// An NVMe tier of 0 bytes is off.
    async fn start(dram_bytes: u64, nvme_bytes: u64, policy: &str) -> Self {
        Self::with_limits(dram_bytes, nvme_bytes, policy, "").await
    }

    async fn with_limits(dram_bytes: u64, nvme_bytes: u64, policy: &str, limits: &str) -> Self {
        let mut tokens = Vec::from_iter(TENANTS.map(|name| format!("{name} {}", token(name))));
        tokens.push(format!("ops {} admin", token("ops")));
        let metrics = address_to_keep();
        let arguments = ["--policy", policy, "--metrics-listen", &metrics].map(String::from).to_vec();
        let limits = format!("reservation_ms = 600000\n{limits}");
        let mut options = Options { tokens, dram_bytes, arguments, limits, ..Options::default() };
        match nvme_bytes {
            0 => options.arguments.push("--no-nvme".into()),
            bytes => options.nvme_bytes = bytes,
        }
        let node = Node::start(options);
        let admin = node.client_with(|config| config.token = Some(token("ops"))).await;
        Self { node, admin, metrics }
    }

    /// The size of a file of the arena, as long as that has at most 256 MiB.
    fn file_bytes(&self) -> u64 {
        self.node.options().dram_bytes / 4
    }

    async fn tenant(&self, name: &str, part_bytes: u64) -> Tenant {
        let client = self.node.client_with(|config| {
            config.token = Some(token(name));
            config.transport = TransportPreference::Fastest;
        });
        let ns = super::namespace(&client.await, &layouts::plain(part_bytes)).await;
        Tenant { ns, part_bytes, prefixes: Vec::new() }
    }

    /// A connection of a tenant without the SDK.
    async fn raw(&self, name: &str) -> RawBlock {
        let mut block = RawBlock::unix(&self.node).await;
        let hello = v1::HelloRequest { token: token(name), ..raw::hello(InstanceId(rand::random())) };
        assert_eq!(block.call(Message::Hello(hello)).await.unwrap().error, None);
        block
    }

    async fn wait_for_writes(&self) {
        leaks::wait_for_stats(&self.admin, "nothing waits for NVMe", |stats| stats.counters["kvkeep_dirty_bytes"] == 0)
            .await;
    }

    /// The bytes that the chosen tenants have in a tier.
    async fn bytes(&self, tier: Tier, is_chosen: impl Fn(&str) -> bool) -> u64 {
        let tenants = self.admin.admin().tenants(&call()).await.unwrap();
        let chosen = tenants.iter().filter(|tenant| is_chosen(&tenant.name));
        chosen.map(|tenant| if tier == Tier::Dram { tenant.dram_bytes } else { tenant.nvme_bytes }).sum()
    }

    /// Stores a new prefix, and returns how many bytes have left DRAM for it, as a share of twice its size plus one file.
    async fn cost_of_put(&self, tenant: &mut Tenant, blocks: usize) -> f64 {
        let before = self.bytes(Tier::Dram, |_| true).await;
        tenant.store(blocks).await;
        self.wait_for_writes().await;
        let size = blocks as u64 * tenant.part_bytes;
        let evicted = (before + size).saturating_sub(self.bytes(Tier::Dram, |_| true).await);
        evicted as f64 / (2 * size + self.file_bytes()) as f64
    }

    /// Gives the newcomer a quota, and waits until the store applies it.
    async fn set_quota(&self, tier: Tier, bytes: u64) {
        let on = |wanted| (tier == wanted).then_some(bytes);
        self.admin.admin().set_quota(TENANTS[0], on(Tier::Dram), on(Tier::Nvme), &call()).await.unwrap();
        eventually("the quota is set", async || {
            let authorization = format!("Bearer {}", token("ops"));
            let metrics =
                http::request(&self.metrics, "GET", "/metrics", &[("authorization", &authorization)], "").unwrap().body;
            metrics.contains("kvkeep_tenant_quota_bytes{")
        })
        .await;
    }

    /// Checks that the newcomer can fill its quota, and keeps all of it.
    async fn fill_quota(&self, tier: Tier, quota: u64, part_bytes: u64) {
        let mut owner = self.tenant(TENANTS[0], part_bytes).await;
        let blocks = Vec::from_iter(0..quota / part_bytes);
        for prefix in blocks.chunks((4 * MIB / part_bytes) as usize) {
            owner.store(prefix.len()).await;
        }
        self.wait_for_writes().await;
        let stored = self.bytes(tier, |name| name == TENANTS[0]).await;
        assert_eq!(stored, blocks.len() as u64 * part_bytes, "{:?}", self.admin.admin().tenants(&call()).await);
        owner.assert_has(&owner.prefixes.concat()).await;
    }
}

/// A tenant, and the prefixes that it has stored.
struct Tenant {
    ns: Namespace,
    part_bytes: u64,
    prefixes: Vec<Vec<Bytes>>,
}

impl Tenant {
    async fn store(&mut self, blocks: usize) {
        let keys = payload::prefix(self.prefixes.len() as u64, blocks as u64);
        let put =
            Put { retention: Retention::Keep, ..super::put_of(&keys, self.part_bytes as usize, Durability::Cached) };
        let outcomes = self.ns.put(&put, &call()).await.unwrap();
        assert_eq!(outcomes.iter().find(|outcome| !outcome.is_kept()).map(|outcome| format!("{outcome:?}")), None);
        self.prefixes.push(keys);
    }

    /// Looks up a prefix with a lease, and returns the blocks that this covers.
    async fn lease(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let found = self.ns.lookup(&LookupQuery::of(keys.to_vec()).leased(LEASE), &call()).await.unwrap();
        assert_eq!(found.lease.is_some(), found.prefix_blocks > 0);
        keys[..found.lease.map_or(0, |lease| lease.blocks as usize)].to_vec()
    }

    async fn map(&self, keys: &[Bytes]) -> MappedPrefix {
        self.ns.lookup_mapped(&LookupQuery::of(keys.to_vec()).leased(LEASE), &call()).await.unwrap()
    }

    async fn assert_has(&self, keys: &[Bytes]) {
        for keys in keys.chunks(16) {
            assert_eq!(super::found(&self.ns, keys, self.part_bytes as usize).await, keys.len());
        }
    }

    async fn release(&self, leases: impl Iterator<Item = LeaseId>) {
        self.ns.release(&Vec::from_iter(leases), &[], &call()).await.unwrap();
    }
}

/// A tier of 64 MiB, whose four files one tenant has filled with single blocks of 1 MiB.
async fn full_host() -> (Host, Tenant) {
    let host = Host::start(64 * MIB, 0, "lru").await;
    let mut large = host.tenant(TENANTS[1], MIB).await;
    for _ in 0..56 {
        large.store(1).await;
    }
    (host, large)
}

#[tokio::test]
async fn a_small_put_evicts_at_most_one_file_although_each_file_has_a_leased_block() {
    let (host, large) = full_host().await;
    let mut leased = Vec::new();
    for keys in large.prefixes.iter().step_by(5) {
        leased.extend(large.lease(keys).await);
    }
    let mut small = host.tenant(TENANTS[0], 64 * KIB).await;
    let cost = host.cost_of_put(&mut small, 64).await;
    assert!(cost <= 1.0, "{cost}");
    small.assert_has(&small.prefixes[0]).await;
    large.assert_has(&leased).await;
    assert_eq!(large.lease(&large.prefixes[54]).await.len(), 1, "the least recently used blocks are evicted");
}

#[tokio::test]
async fn nothing_is_evicted_for_files_in_which_a_client_reads_in_place() {
    let (host, large) = full_host().await;
    let mut mapped = Vec::new();
    for keys in large.prefixes.iter().step_by(10) {
        mapped.push(large.map(keys).await);
    }
    let mut small = host.tenant(TENANTS[0], 64 * KIB).await;
    let put = super::put_of(&payload::prefix(99, 1), 64 * KIB as usize, Durability::Cached);
    assert!(!small.ns.put(&put, &call()).await.is_ok_and(|outcomes| outcomes[0].is_kept()));
    assert_eq!(host.bytes(Tier::Dram, |_| true).await, 56 * MIB);

    // The last file is the emptiest, and stays mapped.
    large.release(mapped.drain(..2).filter_map(|prefix| prefix.found.lease_id())).await;
    let cost = host.cost_of_put(&mut small, 8).await;
    assert!(cost <= 1.0, "{cost}");
    for (prefix, keys) in mapped.iter().zip(large.prefixes.iter().step_by(10).skip(2)) {
        let mut bytes = vec![0; MIB as usize];
        assert!(prefix.parts[0].block.as_ref().unwrap().copy_to(&mut bytes));
        assert!(bytes == payload::block(&keys[0], MIB as usize));
    }
}

#[tokio::test]
async fn a_get_waits_for_room_in_dram_until_its_deadline() {
    let host = Host::with_limits(64 * MIB, 512 * MIB, "lru", "max_mapped_bytes = \"32MiB\"\n").await;
    // A part that does not consist of whole pages always needs a slot.
    let mut small = host.tenant(TENANTS[0], 8_000_000).await;
    small.store(1).await;
    let mut large = host.tenant(TENANTS[1], MIB).await;
    for _ in 0..56 {
        host.wait_for_writes().await;
        large.store(1).await;
    }
    let mut mapped = Vec::new();
    for keys in large.prefixes.iter().rev().step_by(2) {
        mapped.push(large.map(keys).await);
    }

    let mut get = std::pin::pin!(small.assert_has(&small.prefixes[0]));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut get).await.is_err(), "no file can be emptied");
    large.release(mapped.iter().filter_map(|prefix| prefix.found.lease_id())).await;
    get.await;
}

#[tokio::test]
async fn blocks_that_are_read_in_place_leave_the_files_of_a_quota_alone() {
    let (host, large) = full_host().await;
    host.set_quota(Tier::Dram, 24 * MIB).await;
    let mut mapped = Vec::new();
    for keys in large.prefixes.iter().step_by(10) {
        mapped.push(large.map(keys).await);
    }
    assert!(mapped.iter().all(|prefix| prefix.found.prefix_blocks == 1));
    assert!(mapped[0].parts[0].block.is_some());
    host.fill_quota(Tier::Dram, 24 * MIB, 256 * KIB).await;
}

#[tokio::test]
async fn a_lease_beyond_the_common_share_reports_which_blocks_it_lacks() {
    let (host, large) = full_host().await;
    host.set_quota(Tier::Dram, 32 * MIB).await;
    let keys = large.prefixes.concat();
    let (lease, statuses) = large.ns.lease(&keys, Some(LEASE), &call()).await.unwrap();
    let leased = lease.unwrap().blocks as usize;
    assert!((1..32).contains(&leased), "{leased}");
    assert_eq!(statuses, [vec![PartStatus::Hit; leased], vec![PartStatus::Throttled; keys.len() - leased]].concat());
    let unleased = large.map(&large.prefixes[55]).await;
    assert_eq!((unleased.found.prefix_blocks, unleased.parts.len()), (1, 0));
    large.assert_has(&keys).await;
}

#[tokio::test]
async fn a_map_reports_stored_blocks_that_a_limited_lease_lacks_as_loading() {
    let (host, large) = full_host().await;
    host.set_quota(Tier::Dram, 32 * MIB).await;
    let mut block = host.raw(TENANTS[1]).await;
    let handle = Some(convert::handle_to_proto(large.ns.handle));
    let keys = large.prefixes.concat();
    let lease = Some(v1::LeaseOptions { ttl_ms: convert::millis_to_proto(LEASE) });
    let query = v1::LookupQuery { handle, keys: keys.clone(), lease, ..Default::default() };
    let reply = block.call(Message::Lookup(v1::LookupRequest { ctx: None, queries: vec![query] })).await.unwrap();
    let Some(Message::LookupReply(found)) = reply.message else { panic!("{reply:?}") };
    let lease = found.results[0].lease.unwrap();
    assert!((1..32).contains(&lease.blocks), "{lease:?}");

    let wanted = [&keys[0], &keys[55], &payload::prefix(99, 1)[0]].map(Bytes::clone);
    let items = wanted.map(|key| v1::GetItem { key, ..Default::default() }).to_vec();
    let map = v1::MapRequest { handle, items, lease_id: lease.lease_id, ..Default::default() };
    let reply = block.call(Message::Map(map)).await.unwrap();
    let Some(Message::MapReply(v1::MapReply { parts: Some(parts) })) = reply.message else { panic!("{reply:?}") };
    let statuses = Vec::from_iter(mapped_table::from_proto(&parts).unwrap().map(|part| part.status));
    assert_eq!(statuses, [PartStatus::Hit, PartStatus::Loading, PartStatus::Miss]);
}

#[tokio::test]
async fn a_quota_is_available_although_a_stalled_writer_has_a_slot_in_each_file() {
    let host = Host::start(64 * MIB, 0, "lru").await;
    host.set_quota(Tier::Dram, 40 * MIB).await;
    let mut large = host.tenant(TENANTS[1], MIB).await;
    let mut frozen = host.raw(TENANTS[1]).await;
    for key in payload::prefix(99, 7) {
        for _ in 0..7 {
            large.store(1).await;
        }
        let part = v1::PutPart { length: MIB, ..Default::default() };
        let reserve = v1::ReserveRequest {
            handle: Some(convert::handle_to_proto(large.ns.handle)),
            blocks: vec![v1::PutBlock { key, parts: vec![part], token_ids: Vec::new() }],
            ..Default::default()
        };
        assert_eq!(frozen.call(Message::Reserve(reserve)).await.unwrap().error, None);
    }
    leaks::wait_for_stats(&host.admin, "the writer has stalled", |stats| {
        stats.counters["kvkeep_stalled_bytes"] == 7 * MIB
    })
    .await;
    host.fill_quota(Tier::Dram, 40 * MIB, 256 * KIB).await;
}

#[tokio::test]
async fn leases_on_the_ends_of_prefixes_leave_a_quota_available() {
    for (tier, nvme_bytes) in [(Tier::Dram, 0), (Tier::Nvme, 64 * MIB)] {
        let host = Host::start(64 * MIB, nvme_bytes, "lru").await;
        host.set_quota(tier, 24 * MIB).await;
        let mut greedy = host.tenant(TENANTS[1], 256 * KIB).await;
        for n in 0..14 {
            greedy.store(16).await;
            greedy.ns.lease(&greedy.prefixes[n][15..], Some(LEASE), &call()).await.unwrap();
            host.wait_for_writes().await;
        }
        host.fill_quota(tier, 24 * MIB, 256 * KIB).await;
        greedy.assert_has(&Vec::from_iter(greedy.prefixes.iter().map(|keys| keys[15].clone()))).await;
    }
}

#[tokio::test]
async fn the_pinned_sessions_of_all_tenants_without_a_quota_give_way_to_a_new_one() {
    let host = Host::start(64 * MIB, 0, "lru").await;
    for name in &TENANTS[1..3] {
        let mut tenant = host.tenant(name, MIB).await;
        tenant.store(14).await;
        let sessions = tenant.ns.sessions();
        let cached = OpenSession { durability: Some(Durability::Cached), ..OpenSession::default() };
        sessions.open("chat", &cached, &call()).await.unwrap();
        sessions
            .append("chat", &Append { keys: tenant.prefixes[0].clone(), ..Append::default() }, &call())
            .await
            .unwrap();
        sessions.pin("chat", Tier::Dram, &call()).await.unwrap();
    }
    let wait_for_pins = |count| {
        leaks::wait_for_stats(&host.admin, "the pins fit", move |stats| stats.counters["kvkeep_pinned_blocks"] == count)
    };
    wait_for_pins(28).await;
    host.set_quota(Tier::Dram, 48 * MIB).await;
    wait_for_pins(16).await;
}

/// Up to three tenants store prefixes in turn until they have written `bytes`, and then use them in another order.
async fn fill(host: &Host, rng: &mut StdRng, bytes: u64) -> Vec<Tenant> {
    let mut tenants = Vec::new();
    for name in &TENANTS[1..=rng.random_range(1..=3)] {
        tenants.push(host.tenant(name, *PART_SIZES.choose(rng).unwrap()).await);
    }
    let mut written = 0;
    while written < bytes {
        let n = rng.random_range(0..tenants.len());
        let blocks = rng.random_range(1..=2 * MIB / tenants[n].part_bytes);
        tenants[n].store(blocks as usize).await;
        written += blocks * tenants[n].part_bytes;
    }
    host.wait_for_writes().await;
    for (tenant, keys) in shuffled(&tenants, rng) {
        tenant.ns.touch(keys, &call()).await.unwrap();
    }
    tenants
}

fn shuffled<'a>(tenants: &'a [Tenant], rng: &mut StdRng) -> Vec<(&'a Tenant, &'a [Bytes])> {
    let all = tenants.iter().flat_map(|tenant| tenant.prefixes.iter().map(move |keys| (tenant, &keys[..])));
    let mut all = Vec::from_iter(all);
    all.shuffle(rng);
    all
}

/// Leases this share of the prefixes, and returns the blocks that the leases cover.
async fn lease_some<'a>(tenants: &'a [Tenant], rng: &mut StdRng, share: f64) -> Vec<(&'a Tenant, Vec<Bytes>)> {
    let mut leased = Vec::new();
    for (tenant, keys) in shuffled(tenants, rng) {
        if rng.random_bool(share) {
            leased.push((tenant, tenant.lease(keys).await));
        }
    }
    leased
}

#[tokio::test]
async fn a_small_tenant_s_puts_evict_at_most_twice_their_size_plus_one_file() {
    for seed in seeds(0..rounds(4)) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let dram_bytes = *[64 * MIB, 80 * MIB].choose(rng).unwrap();
        let nvme_bytes = if rng.random_bool(0.25) { 4 * dram_bytes } else { 0 };
        let policy = *["lru", "sage"].choose(rng).unwrap();
        println!("KVKEEP_SEED={seed}: {dram_bytes} bytes of DRAM, {nvme_bytes} of NVMe, {policy}");
        let host = Host::start(dram_bytes, nvme_bytes, policy).await;
        let mut small = host.tenant(TENANTS[0], *PART_SIZES[..4].choose(rng).unwrap()).await;
        if rng.random() {
            small.store(rng.random_range(1..=8)).await;
        }
        let tenants = fill(&host, rng, dram_bytes / 4 * 5).await;
        let share = rng.random_range(0.0..0.4);
        let leased = lease_some(&tenants, rng, share).await;
        for _ in 0..4 {
            let most_bytes = *[small.part_bytes, MIB, dram_bytes / 12].choose(rng).unwrap();
            let blocks = rng.random_range(1..=most_bytes / small.part_bytes) as usize;
            let cost = host.cost_of_put(&mut small, blocks).await;
            println!(
                "share of the bound: {cost:.3} for {blocks} blocks of {} bytes, beside {} tenants",
                small.part_bytes,
                tenants.len()
            );
            assert!(cost <= 1.0, "{cost}");
        }
        for (tenant, keys) in leased {
            tenant.assert_has(&keys).await;
        }
    }
}

#[tokio::test]
async fn a_quota_is_available_whatever_others_have_leased() {
    for seed in seeds(0..rounds(4)) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (tier, nvme_bytes) = if seed % 2 == 0 { (Tier::Dram, 0) } else { (Tier::Nvme, 64 * MIB) };
        let is_set_first = seed / 2 % 2 == 0;
        let quota = rng.random_range(16..=32) * MIB;
        println!("KVKEEP_SEED={seed}: a quota of {quota} bytes in {tier}, set before the leases: {is_set_first}");
        let host = Host::start(64 * MIB, nvme_bytes, ["lru", "sage"].choose(rng).unwrap()).await;
        if is_set_first {
            host.set_quota(tier, quota).await;
        }
        let tenants = fill(&host, rng, 72 * MIB).await;
        let share = *[0.3, 0.8, 1.0, 1.0].choose(rng).unwrap();
        let leased = lease_some(&tenants, rng, share).await;
        if !is_set_first {
            host.set_quota(tier, quota).await;
        }
        let part_bytes = *PART_SIZES.choose(rng).unwrap();
        host.fill_quota(tier, quota, part_bytes).await;
        // A quota prevails over leases if it needs the last file of a tenant in DRAM, or the gaps between small parts on NVMe.
        let keeps_leases = is_set_first
            && if tier == Tier::Dram {
                tenants.len() == 1
            } else {
                tenants.iter().all(|tenant| tenant.part_bytes == part_bytes)
            };
        for (tenant, keys) in leased.iter().filter(|_| keeps_leases) {
            tenant.assert_has(keys).await;
        }
    }
}
