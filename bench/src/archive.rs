//! `archive`: what the archive costs, and how fast it is read.
//!
//! 1. A node archives sessions. Its requests are counted.
//! 2. New, empty nodes get all their blocks. A plain client of the same library reads the same objects, as many at a time, and discards
//!    the bytes. Other new nodes know no block, as in a large archive, and bring the sessions back: as an engine does, or with `open`, which
//!    also makes them durable. All speeds count the bytes of the objects.
//! 3. Two nodes get the same puts and gets, and one of them archives sessions meanwhile. While one is measured, the other is stopped.
//!
//! Lower bounds: 32 requests for each GiB of objects, and the speed of the plain client.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, Region};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, Tier};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use rustix::process::Signal;
use serde::Serialize;

use crate::blocks::{block, key, keys, namespace, put_prefix, store, wrong_bytes};
use crate::compare::{Case, Report, RoundArgs};
use crate::measure::{Latencies, Sample, gb_per_s, median};
use crate::node::{Node, NodeArgs};

/// Size of a part of a session.
const PART_BYTES: u64 = 1 << 20;
/// Size of a part of the puts and gets beside the uploads.
const CALL_BYTES: u64 = 256 << 10;
/// Pause after each pair of a put and a get.
const CALL_PAUSE: Duration = Duration::from_millis(1);
/// `archive.max_reads`, and the reads of the plain client at a time.
const READS: usize = 8;
/// The measurement beside the uploads lasts at least as long as the upload of an object at the default budget.
const MIN_WINDOW: Duration = Duration::from_millis(3300);
/// Settings with which a node treats any archive as large, and reads next to nothing of it by itself.
const AS_LARGE: &str = "listed_objects = 1\nscan_objects = 1";
/// Time between two looks at the state of a node.
const POLL: Duration = Duration::from_millis(100);

/// Flags of `kvkeep-bench archive`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct ArchiveCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Name of an S3 bucket. Endpoint and credentials come from the environment. The objects of the run are deleted at its end
    #[arg(long)]
    bucket: String,
    /// Number of sessions
    #[arg(long, default_value_t = 4)]
    sessions: u64,
    /// Size of each session: MiB, or a size such as 1GiB
    #[arg(long, default_value_t = 256, value_name = "SIZE", value_parser = crate::flags::mib)]
    session_mib: u64,
    /// Value of `archive.write_bytes_per_s` for the node whose puts and gets are measured
    #[arg(long, default_value = "10MiB/s", value_name = "RATE", value_parser = crate::flags::bandwidth)]
    budget: ByteSize,
}

/// Runs `kvkeep-bench archive`.
pub async fn command(command: ArchiveCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    // This fails if a provider is installed already.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let store = Arc::new(AmazonS3Builder::from_env().with_bucket_name(&command.bucket).build()?);
    let run = ArchiveRun { folder: format!("kvkeep-bench-{:08x}", rand::random::<u32>()), store, command };
    let result = run.measure().await;
    let paths = run.store.list(Some(&Path::from(&*run.folder))).map_ok(|object| object.location).boxed();
    run.store.delete_stream(paths).try_collect::<Vec<_>>().await.context("cannot delete the objects of this run")?;
    result.map(|()| true)
}

/// How the archived sessions are read.
enum Reader {
    Plain,
    Get {
        has_nvme: bool,
    },
    /// Asks for the records of idle sessions, and then gets their blocks.
    Return,
    Open,
}

struct ArchiveRun {
    command: ArchiveCommand,
    store: Arc<dyn ObjectStore>,
    /// The path of this run in the bucket.
    folder: String,
}

impl ArchiveRun {
    async fn measure(&self) -> anyhow::Result<()> {
        let (command, mut report) = (&self.command, Report::new("archive", &self.command)?);
        let (requests, stored_bytes) = self.upload().await?;
        let mut reads = [
            Case::new("plain client", Reader::Plain),
            Case::new("get", Reader::Get { has_nvme: true }),
            Case::new("get without NVMe", Reader::Get { has_nvme: false }),
            Case::new("return", Reader::Return),
            Case::new("open", Reader::Open),
        ];
        let read = async |reader: &mut Reader, _| {
            let requests_per_gib = requests as f64 / (stored_bytes as f64 / f64::from(1 << 30));
            let (mut sample, mut records) = (Sample::from([("upload_requests_per_gib", requests_per_gib)]), Vec::new());
            let took = match reader {
                Reader::Plain => self.read_objects().await?,
                Reader::Get { has_nvme } => self.get_sessions(*has_nvme, None).await?,
                Reader::Return => self.get_sessions(true, Some(&mut records)).await?,
                Reader::Open => self.open_sessions().await?,
            };
            sample.insert("gb_per_s", gb_per_s(stored_bytes, took));
            sample.extend((!records.is_empty()).then(|| ("record_ms", median(&records))));
            Ok(sample)
        };
        report.measure(&command.rounds, &mut reads, read).await;
        report.ratio("get", "plain client", "gb_per_s");
        report.ratio("get without NVMe", "plain client", "gb_per_s");
        report.ratio("return", "get", "gb_per_s");
        report.ratio("open", "get", "gb_per_s");

        let budget = format!("write_bytes_per_s = {}", command.budget.0);
        let mut nodes = Vec::new();
        for (name, archive) in [("off", String::new()), ("on", self.settings("beside", &budget))] {
            let (node, namespace) = self.start(name, true, &archive).await?;
            self.store_sessions(&namespace).await?;
            node.signal(Signal::STOP)?;
            nodes.push((node, namespace));
        }
        let (mut pairs, mut next_id) = ([Case::new("archive off", 0), Case::new("archive on", 1)], 1 << 40);
        let call = async |which: &mut usize, window: Duration| {
            measure_calls(&nodes[*which], &mut next_id, window.max(MIN_WINDOW)).await
        };
        report.measure(&command.rounds, &mut pairs, call).await;
        for latency in ["put_p50_us", "put_p99_us", "get_p50_us", "get_p99_us"] {
            report.ratio("archive on", "archive off", latency);
        }
        let is_valid = report.median("archive on", "archived_mib").is_some_and(|mib| mib > 0.0);
        report.finish(command.rounds.json.as_deref())?;
        for (node, _) in nodes {
            node.kill().await?;
        }
        ensure!(is_valid, "no object was uploaded during most measurements: increase --session-mib or --budget");
        Ok(())
    }

    fn settings(&self, path: &str, more: &str) -> String {
        let url = format!("s3://{}/{}/{path}", self.command.bucket, self.folder);
        format!("[archive]\nurl = {url:?}\ndelay_ms = 500\nmax_reads = {READS}\nget_timeout_ms = 60000\n{more}\n")
    }

    /// Starts a node whose DRAM holds all sessions, and is ready for them.
    async fn start(&self, name: &str, has_nvme: bool, archive: &str) -> anyhow::Result<(Node, Namespace)> {
        let mib = self.command.sessions * self.command.session_mib * 5 / 4 + 256;
        let tiers = format!(
            "[dram]\nbytes = \"{mib}MiB\"\nready_bytes = \"{mib}MiB\"\n[nvme]\noff = {}\nbytes = \"{}MiB\"\n",
            !has_nvme,
            2 * mib
        );
        let node =
            self.command.node.start(&format!("{name}-{:08x}", rand::random::<u32>()), &(tiers + archive)).await?;
        let namespace = namespace(node.client_config(), "archive", PART_BYTES).await?;
        Ok((node, namespace))
    }

    fn session_ids(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let blocks = (self.command.session_mib << 20) / PART_BYTES;
        (0..self.command.sessions).map(move |session| session * blocks..(session + 1) * blocks)
    }

    async fn store_sessions(&self, namespace: &Namespace) -> anyhow::Result<()> {
        let (sessions, call) = (namespace.sessions(), Call::default());
        for ids in self.session_ids() {
            put_prefix(namespace, ids.clone(), PART_BYTES, Durability::Durable).await?;
        }
        for ids in self.session_ids() {
            let (id, token_ids) = (ids.start.to_string(), (0..16 * (ids.end - ids.start) as u32).collect());
            sessions
                .open(&id, &OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() }, &call)
                .await?;
            sessions
                .append(
                    &id,
                    &Append { from_block: 0, keys: keys(ids), from_token: 0, token_ids, content: Vec::new() },
                    &call,
                )
                .await?;
        }
        Ok(())
    }

    /// Archives all sessions. Returns the number of requests, and the bytes of the objects.
    async fn upload(&self) -> anyhow::Result<(u64, u64)> {
        eprintln!("archiving {} sessions of {} MiB", self.command.sessions, self.command.session_mib);
        let (node, namespace) =
            self.start("upload", true, &self.settings("read", "write_bytes_per_s = \"4GiB\"")).await?;
        let began = Instant::now();
        self.store_sessions(&namespace).await?;
        loop {
            let status = namespace.client().admin().archive(&Call::default()).await?;
            ensure!(status.problems.is_empty(), "{}", status.problems.join("; "));
            if status.pending_sessions == 0 {
                eprintln!("stored and archived {:.2} GB/s of KV cache", gb_per_s(status.part_bytes, began.elapsed()));
                return node.stop().await.map(|()| (status.requests, status.bytes));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn read_objects(&self) -> anyhow::Result<Duration> {
        let objects: Vec<_> = self.store.list(Some(&Path::from(format!("{}/read", self.folder)))).try_collect().await?;
        let read = |object: object_store::ObjectMeta| {
            let store = Arc::clone(&self.store);
            tokio::spawn(async move {
                store.get(&object.location).await?.into_stream().try_for_each(|_| async { Ok(()) }).await
            })
        };
        let began = Instant::now();
        for result in stream::iter(objects).map(read).buffer_unordered(READS).collect::<Vec<_>>().await {
            result??;
        }
        Ok(began.elapsed())
    }

    /// Opens all sessions on a new node, two at a time.
    async fn open_sessions(&self) -> anyhow::Result<Duration> {
        let (node, namespace) = self.start("open", true, &self.settings("read", AS_LARGE)).await?;
        wait_until_calm(&node).await;
        let open = async |ids: Range<u64>| {
            let (session, _) =
                namespace.sessions().open(&ids.start.to_string(), &OpenSession::default(), &Call::default()).await?;
            ensure!(session.blocks == ids.end - ids.start, "a session has returned without its blocks");
            Ok(())
        };
        let began = Instant::now();
        stream::iter(self.session_ids()).map(open).buffer_unordered(2).try_collect::<()>().await?;
        let took = began.elapsed();
        node.kill().await.map(|()| took)
    }

    /// Gets all sessions from a new node into registered memory, two at a time. With `records`, the sessions are idle, and it receives
    /// the milliseconds until a lookup finds each one.
    async fn get_sessions(&self, has_nvme: bool, records: Option<&mut Vec<f64>>) -> anyhow::Result<Duration> {
        let are_idle = records.is_some();
        let settings = self.settings("read", if are_idle { AS_LARGE } else { "" });
        let (node, namespace) = self.start("read", has_nvme, &settings).await?;
        let (call, part_bytes, mut regions) = (Call::default(), PART_BYTES as usize, Vec::new());
        for ids in self.session_ids() {
            let (query, began) = (LookupQuery::of(keys(ids.clone())), Instant::now());
            while !are_idle && namespace.lookup(&query, &call).await?.prefix_blocks as usize != query.keys.len() {
                ensure!(began.elapsed() < Duration::from_secs(60), "a new node does not find the archived blocks");
                tokio::time::sleep(POLL).await;
            }
            let region = Region::new(query.keys.len() * part_bytes)?;
            // An engine's memory has its pages before a get.
            (0..query.keys.len()).for_each(|n| region.write(n * part_bytes, &vec![1; part_bytes]));
            regions.push((ids, region));
        }
        let get = async |(ids, region): &(Range<u64>, Region)| {
            let items: Vec<_> = ids.clone().map(|id| GetItem::of(key(id))).collect();
            // SAFETY: only this call uses the region.
            let places: Vec<_> =
                (0..items.len()).map(|n| unsafe { region.slice(n * part_bytes, part_bytes) }).collect();
            let got = namespace.get_into_region(&items, &places, None, &call).await?;
            ensure!(
                got.iter().all(|part| part.is_hit() && part.tier == Some(Tier::Archive)),
                "a part did not come from the archive"
            );
            Ok(())
        };
        wait_until_calm(&node).await;
        if let Some(records) = records {
            for ids in self.session_ids() {
                let (query, began) = (LookupQuery::of(keys(ids.clone())), Instant::now());
                namespace.sessions().get(&ids.start.to_string(), &call).await?;
                let found = namespace.lookup(&query, &call).await?.prefix_blocks;
                records.push(began.elapsed().as_secs_f64() * 1e3);
                ensure!(found as usize == query.keys.len(), "a lookup misses blocks of an idle session");
            }
        }
        let began = Instant::now();
        stream::iter(&regions).map(get).buffer_unordered(2).try_collect::<()>().await?;
        let (took, mut landed) = (began.elapsed(), vec![0; part_bytes]);
        for (ids, region) in &regions {
            for (n, id) in ids.clone().enumerate() {
                region.read(n * part_bytes, &mut landed);
                ensure!(wrong_bytes(id, PART_BYTES, &landed) == 0, "wrong bytes in block {id}");
            }
        }
        node.kill().await.map(|()| took)
    }
}

/// Waits until a new node has prepared its memory.
async fn wait_until_calm(node: &Node) {
    let mut cpu_seconds = -1.0;
    while node.cpu_seconds() - std::mem::replace(&mut cpu_seconds, node.cpu_seconds()) > POLL.as_secs_f64() / 5.0 {
        tokio::time::sleep(POLL).await;
    }
}

/// Continues a stopped node, and measures puts of new blocks and gets of them.
async fn measure_calls(
    (node, namespace): &(Node, Namespace),
    next_id: &mut u64,
    window: Duration,
) -> anyhow::Result<Sample> {
    node.signal(Signal::CONT)?;
    // The timers of the node catch up first.
    tokio::time::sleep(2 * POLL).await;
    let call = Call::default();
    let written = async || namespace.client().admin().archive(&call).await.map_or(0, |status| status.written_bytes);
    let (mut puts, mut gets, before, began) =
        (Latencies::default(), Latencies::default(), written().await, Instant::now());
    while began.elapsed() < window {
        *next_id += 1;
        let (put, item) =
            (Put { blocks: vec![block(*next_id, CALL_BYTES)], ..Put::default() }, GetItem::of(key(*next_id)));
        let put_began = Instant::now();
        store(namespace, &put).await?;
        puts.note(put_began.elapsed());
        tokio::time::sleep(CALL_PAUSE).await;
        let get_began = Instant::now();
        let got = namespace.get(&[item], None, &call).await?;
        gets.note(get_began.elapsed());
        ensure!(got[0].data == put.blocks[0].parts[0].data, "a new block did not come back");
    }
    let archived_mib = (written().await - before) as f64 / f64::from(1 << 20);
    node.signal(Signal::STOP)?;
    let (puts, gets) = (puts.summary(), gets.summary());
    Ok(Sample::from([
        ("put_p50_us", puts["p50"]),
        ("put_p99_us", puts["p99"]),
        ("get_p50_us", gets["p50"]),
        ("get_p99_us", gets["p99"]),
        ("archived_mib", archived_mib),
    ]))
}
