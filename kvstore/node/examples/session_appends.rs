//! Measures appends to sessions through a raft log with one voter:
//! `cargo run --release -p kvkeep-node --example session_appends -- FOLDER [SECONDS]`.
//!
//! It uses 256 durable sessions. Each has one running append of one block. There are three settings: appends alone, appends
//! with 64 token ids each, and appends while other tasks write durable blocks of 1 MiB as fast as the device allows. Each
//! setting has five rounds, and the result is the median round.
//!
//! Lower bound of an append: one digest, one read of the directory, about 150 bytes in the log and 700 in the state, and a
//! share of one sync. With token ids, it also needs one write of 4 KiB, and a share of a device flush and of two syncs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Declared, SessionId, SessionName};
use kvkeep_core::types::RetainedBy;
use kvkeep_core::{
    Durability, Group, GroupId, Handle, InstanceId, Key, KvLayout, RankId, RequestId, RequestInfo, Rule, SizeRule,
    TenantId, Topology,
};
use kvkeep_node::clients::connection::Instances;
use kvkeep_node::config::Config;
use kvkeep_node::node::Node;
use kvkeep_node::sessions::AppendRequest;
use kvkeep_node::size::ByteSize;
use kvkeep_store::Caller;
use kvkeep_store::put::{NewBlock, NewPart, PartAnswer, PutRequest};

const SESSIONS: usize = 256;
/// Number of stored blocks. A session that has appended all of them ends.
const PREFIX: u64 = 4096;
const SMALL_BYTES: usize = 4096;
const LARGE_BYTES: usize = 1 << 20;
const TOKENS: u64 = 64;
const WRITERS: usize = 4;
const ROUNDS: usize = 5;
const CALLER: Caller = Caller { instance: InstanceId([1; 16]), tenant: TenantId(0) };

#[derive(Clone, Copy)]
enum Setting {
    Alone,
    AppendedTokens,
    BesideWrites,
}

fn layout() -> KvLayout {
    KvLayout {
        model: "model".into(),
        dtype: "bf16".into(),
        memory_layout: "example".into(),
        hash_algorithm: "counted".into(),
        hash_seed: String::new(),
        tokens_per_block: 16,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
            rule: Rule::All,
            tokens_per_part: 16,
            ranks: 1,
            replicated: false,
            size: SizeRule::UpTo(LARGE_BYTES as u64),
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

fn key(n: u64) -> Vec<u8> {
    [&b"block"[..], &n.to_le_bytes()].concat()
}

async fn put(node: &Arc<Node>, handle: Handle, n: u64, bytes: &[u8], durability: Durability) -> anyhow::Result<()> {
    let request = PutRequest {
        handle,
        request: RequestId::default(),
        info: RequestInfo::default(),
        parent: None,
        first_block: 0,
        blocks: vec![NewBlock {
            key: Key::new(&key(n))?,
            parts: vec![NewPart { group: GroupId(0), rank: RankId(0), len: bytes.len() as u32 }],
            token_ids: Arc::default(),
        }],
        unordered: true,
        durability,
        retained_by: RetainedBy::Caller,
        keep: true,
        max_bytes: 0,
        ttl: None,
    };
    let until = tokio::time::Instant::now() + Duration::from_secs(60);
    let reserves = node.blocks.reserve(CALLER, request, until).await?;
    if let Some(lease) = reserves.lease {
        node.blocks.release(CALLER, &[lease], &[]);
    }
    let id = match reserves.answers.into_iter().next() {
        Some(PartAnswer::Slot(id)) => id,
        Some(PartAnswer::Present { .. }) => return Ok(()),
        other => bail!("{other:?}"),
    };
    node.blocks.fill(CALLER, id, |slot, sums| {
        slot.copy_from_slice(bytes);
        sums.add(bytes);
        Ok(())
    })?;
    let committed = node.blocks.commit(CALLER, RequestInfo::default(), vec![(id, Vec::new())]).await;
    committed.into_iter().try_for_each(|(_, result)| result.map(|_| ()))?;
    Ok(())
}

/// Writes durable blocks until `stop` is set. Returns the number of written bytes.
async fn write(node: Arc<Node>, handle: Handle, from: u64, stop: Arc<AtomicBool>) -> anyhow::Result<u64> {
    let bytes = vec![7; LARGE_BYTES];
    let mut written = 0;
    let mut n = from;
    while !stop.load(Ordering::Relaxed) {
        put(&node, handle, n, &bytes, Durability::Durable).await?;
        // A durable block is never evicted, so it must be removed to leave space for the next one.
        let digest = node.blocks.digests(CALLER, handle, [&key(n)[..]]);
        node.blocks.remove(&digest).await;
        written += LARGE_BYTES as u64;
        n += 1;
    }
    Ok(written)
}

/// Appends to one session until the time is over. Returns the duration of each append in microseconds.
async fn append(
    node: Arc<Node>,
    handle: Handle,
    n: usize,
    round: u64,
    tokens: bool,
    until: Instant,
) -> anyhow::Result<Vec<u32>> {
    let id = SessionId::new(&format!("session-{n}-{round}"))?;
    let name = SessionName { namespace: handle.namespace, id: id.clone() };
    let declared = Declared { durability: Some(Durability::Durable), ..Declared::default() };
    node.sessions.open_session(CALLER, handle, id, declared, None, 0).await?;
    let (mut took, mut at, mut token) = (Vec::new(), 0, 0);
    while Instant::now() < until && at < PREFIX {
        let text = tokens.then(|| AppendedTokens {
            first: token,
            ids: (0..TOKENS as u32).map(|i| i ^ (at as u32) << 8 ^ (n as u32)).collect(),
            content: Vec::new(),
        });
        token += if tokens { TOKENS } else { 0 };
        let keys = vec![Bytes::from(key(at))];
        let request = AppendRequest { name: name.clone(), handle, from_block: at, keys, tokens: text };
        let began = Instant::now();
        node.sessions.append_session(CALLER, request).await?;
        took.push(u32::try_from(began.elapsed().as_micros()).unwrap_or(u32::MAX));
        at += 1;
    }
    node.removals.delete_session(CALLER, &name).await?;
    Ok(took)
}

struct Round {
    appends_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    written_mb_s: f64,
}

async fn round(node: &Arc<Node>, handle: Handle, setting: Setting, time: Duration, n: u64) -> anyhow::Result<Round> {
    let stop = Arc::new(AtomicBool::new(false));
    let writers = if matches!(setting, Setting::BesideWrites) { WRITERS } else { 0 };
    let writing: Vec<_> = (0..writers as u64)
        .map(|w| tokio::spawn(write(Arc::clone(node), handle, (n * 16 + w + 1) << 32, Arc::clone(&stop))))
        .collect();
    let began = Instant::now();
    let until = began + time;
    let tokens = matches!(setting, Setting::AppendedTokens);
    let appending: Vec<_> =
        (0..SESSIONS).map(|s| tokio::spawn(append(Arc::clone(node), handle, s, n, tokens, until))).collect();
    let mut took = Vec::new();
    for one in appending {
        took.extend(one.await??);
    }
    let elapsed = began.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let written = AtomicU64::new(0);
    for one in writing {
        written.fetch_add(one.await??, Ordering::Relaxed);
    }
    took.sort_unstable();
    let at = |share: f64| f64::from(took[((took.len() - 1) as f64 * share) as usize]) / 1000.0;
    Ok(Round {
        appends_s: took.len() as f64 / elapsed,
        p50_ms: at(0.5),
        p99_ms: at(0.99),
        written_mb_s: written.into_inner() as f64 / elapsed / 1e6,
    })
}

fn config(dir: &Path) -> anyhow::Result<Config> {
    let mut c = Config { data_dir: dir.join("data"), ..Config::default() };
    c.dram.dir = dir.join("arena");
    c.dram.bytes = ByteSize::gib(1);
    c.nvme.bytes = ByteSize::gib(4);
    c.nvme.keep_free_bytes = ByteSize::mib(64);
    Ok(c.resolve()?)
}

async fn run(dir: PathBuf, time: Duration) -> anyhow::Result<()> {
    let config = config(&dir)?;
    let instances = Instances::new(config.listen.max_connections, config.instance_grace());
    let (node, background) = tokio::task::spawn_blocking(move || Node::open(config, instances)).await??;
    node.start(background);
    let registered = node.namespaces.register_namespace(CALLER, "example".into(), layout(), "weights".into()).await?;
    let handle = registered.namespace.handle();
    for n in 0..PREFIX {
        put(&node, handle, n, &[n as u8; SMALL_BYTES], Durability::Durable).await?;
    }
    let mut number = 0;
    for (what, setting) in [
        ("alone", Setting::Alone),
        ("with 64 token ids each", Setting::AppendedTokens),
        ("beside durable writes of 1 MiB", Setting::BesideWrites),
    ] {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            number += 1;
            rounds.push(round(&node, handle, setting, time, number).await?);
            node.sessions.replicas.collect_garbage().await?;
        }
        rounds.sort_by(|a, b| a.appends_s.total_cmp(&b.appends_s));
        let (least, most) = (rounds[0].appends_s, rounds[ROUNDS - 1].appends_s);
        let m = &rounds[ROUNDS / 2];
        println!(
            "{what}: {:.0} appends/s ({least:.0} to {most:.0}), p50 {:.1} ms, p99 {:.1} ms, written to NVMe: {:.0} MB/s",
            m.appends_s, m.p50_ms, m.p99_ms, m.written_mb_s
        );
    }
    node.close().await;
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let dir: PathBuf = args.next().context("name a folder on the device to measure")?.into();
    let time = Duration::from_secs(args.next().map_or(Ok(5), |n| n.parse())?);
    std::fs::create_dir_all(&dir)?;
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(run(dir, time))
}
