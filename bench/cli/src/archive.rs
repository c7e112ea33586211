//! `archive`: what the archive costs, and how fast it is read.
//!
//! 1. New nodes archive sessions whose blocks they have stored. A plain client of the same library puts as many bytes from memory.
//! 2. New, empty nodes get all their blocks. The plain client reads the same objects, as many at a time, and discards the bytes.
//!    Other new nodes know no block, as in a large archive, and bring the sessions back: as an engine does, or
//!    with `open`, which also makes them durable.
//! 3. Two nodes get the same puts and gets, and one of them archives sessions meanwhile. While one is measured, the other is stopped.
//!
//! All speeds count the bytes of the objects. CPU time is that of the client and the node, until the node has finished its work in the
//! background, and without that of the S3 server.
//!
//! Lower bounds: 32 requests for each GiB of objects, and the speed of the plain client.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, Region};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, Tier};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, PutPayload};
use rustix::process::Signal;
use serde::Serialize;

use crate::blocks::{block, key, keys, namespace, put_prefix, save_session, store, wrong_bytes};
use crate::compare::{Case, Report, RoundArgs};
use crate::measure::{Latencies, Sample, gb_per_s, median, own_cpu_seconds};
use crate::node::{Node, NodeArgs};

/// Size of a part of a session.
const PART_BYTES: u64 = 1 << 20;
/// Size of a part of the puts and gets beside the uploads.
const CALL_BYTES: u64 = 256 << 10;
/// Pause after each pair of a put and a get.
const CALL_PAUSE: Duration = Duration::from_millis(1);
/// `archive.max_reads`, and the reads of the plain client at a time.
const READS: usize = 8;
/// Size of the objects that the plain client puts, which is that of a node.
const OBJECT_BYTES: u64 = 32 << 20;
/// The measurement beside the uploads lasts at least as long as the upload of an object at the default budget.
const MIN_WINDOW: Duration = Duration::from_millis(3300);
/// Settings with which a node treats any archive as large, and reads next to nothing of it by itself.
const AS_LARGE: &str = "listed_objects = 1\nscan_objects = 1";
/// Time between two looks at the state of a node.
const POLL: Duration = Duration::from_millis(100);
/// A node is calm when it has hardly used the CPU for this long.
const CALM: Duration = Duration::from_millis(500);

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
    kvkeep_tls::install_provider();
    let store = Arc::new(AmazonS3Builder::from_env().with_bucket_name(&command.bucket).build()?);
    let run = ArchiveRun { folder: format!("kvkeep-bench-{:08x}", rand::random::<u32>()), store, command };
    let result = run.measure().await;
    run.delete("").await?;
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

/// Measures one transfer, by a node or by this process alone.
struct TransferWatch<'a> {
    node: Option<&'a Node>,
    began: Instant,
    cpu_seconds: f64,
}

impl<'a> TransferWatch<'a> {
    async fn start(node: Option<&'a Node>) -> Self {
        Self { node, cpu_seconds: Self::cpu_seconds_when_calm(node).await, began: Instant::now() }
    }

    async fn stop(self, bytes: u64) -> Sample {
        let (took, cpu_seconds) =
            (self.began.elapsed(), Self::cpu_seconds_when_calm(self.node).await - self.cpu_seconds);
        Sample::from([("gb_per_s", gb_per_s(bytes, took)), ("gb_per_cpu_s", bytes as f64 / 1e9 / cpu_seconds)])
    }

    async fn cpu_seconds_when_calm(node: Option<&Node>) -> f64 {
        let Some(node) = node else { return own_cpu_seconds() };
        wait_until_calm(node).await;
        own_cpu_seconds() + node.cpu_seconds()
    }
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
        eprintln!("archiving {} sessions of {} MiB", command.sessions, command.session_mib);
        let (first_upload, bytes) = self.upload("read").await?;
        let mut writes = [Case::new("plain upload", true), Case::new("upload", false)];
        let write = async |is_plain: &mut bool, _| {
            let sample = if *is_plain { self.put_objects(bytes).await? } else { self.upload("write").await?.0 };
            self.delete("write").await.map(|()| sample)
        };
        report.measure(&command.rounds, &mut writes, write).await;

        let mut reads = [
            Case::new("plain client", Reader::Plain),
            Case::new("get", Reader::Get { has_nvme: true }),
            Case::new("get without NVMe", Reader::Get { has_nvme: false }),
            Case::new("return", Reader::Return),
            Case::new("open", Reader::Open),
        ];
        let read = async |reader: &mut Reader, _| {
            let mut records = Vec::new();
            let mut sample = match reader {
                Reader::Plain => self.read_objects(bytes).await?,
                Reader::Get { has_nvme } => self.get_sessions(bytes, *has_nvme, None).await?,
                Reader::Return => self.get_sessions(bytes, true, Some(&mut records)).await?,
                Reader::Open => self.open_sessions(bytes).await?,
            };
            sample.insert("upload_requests_per_gib", first_upload["upload_requests_per_gib"]);
            sample.extend((!records.is_empty()).then(|| ("record_ms", median(&records))));
            Ok(sample)
        };
        report.measure(&command.rounds, &mut reads, read).await;
        for number in ["gb_per_s", "gb_per_cpu_s"] {
            report.ratio("get", "plain client", number);
            report.ratio("get without NVMe", "plain client", number);
            report.ratio("return", "get", number);
            report.ratio("open", "get", number);
            report.ratio("upload", "plain upload", number);
        }

        let budget = format!("write_bytes_per_s = {}", command.budget.0);
        let mut nodes = Vec::new();
        for (name, archive) in [("off", String::new()), ("on", self.settings("beside", &budget))] {
            let (node, namespace) = self.start(name, true, &archive).await?;
            self.store_blocks(&namespace).await?;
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

    fn path(&self, path: &str) -> Path {
        Path::from(format!("{}/{path}", self.folder))
    }

    async fn delete(&self, path: &str) -> anyhow::Result<()> {
        let paths = self.store.list(Some(&self.path(path))).map_ok(|object| object.location).boxed();
        let deleted = self.store.delete_stream(paths).try_collect::<Vec<_>>().await;
        deleted.map(drop).context("cannot delete the objects of this run")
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

    async fn store_blocks(&self, namespace: &Namespace) -> anyhow::Result<()> {
        for ids in self.session_ids() {
            put_prefix(namespace, ids, PART_BYTES, Durability::Durable).await?;
        }
        Ok(())
    }

    async fn store_sessions(&self, namespace: &Namespace) -> anyhow::Result<()> {
        for ids in self.session_ids() {
            let (id, token_ids) = (ids.start.to_string(), (0..16 * (ids.end - ids.start) as u32).collect());
            save_session(namespace, &id, ids, token_ids).await?;
        }
        Ok(())
    }

    /// Archives all sessions. Also returns the bytes of the objects.
    async fn upload(&self, path: &str) -> anyhow::Result<(Sample, u64)> {
        let (node, namespace) =
            self.start("upload", true, &self.settings(path, "write_bytes_per_s = \"4GiB\"")).await?;
        self.store_blocks(&namespace).await?;
        let watch = TransferWatch::start(Some(&node)).await;
        self.store_sessions(&namespace).await?;
        loop {
            let status = namespace.client().admin().archive(&Call::default()).await?;
            ensure!(status.problems.is_empty(), "{}", status.problems.join("; "));
            if status.pending_sessions == 0 {
                let (mut sample, gib) =
                    (watch.stop(status.written_bytes).await, status.written_bytes as f64 / f64::from(1 << 30));
                sample.insert("upload_requests_per_gib", status.requests as f64 / gib);
                return node.stop().await.map(|()| (sample, status.written_bytes));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Puts objects of this size together, one at a time for each session.
    async fn put_objects(&self, bytes: u64) -> anyhow::Result<Sample> {
        let object = |at: u64| (at, PutPayload::from(vec![1u8; OBJECT_BYTES.min(bytes - at) as usize]));
        let objects: Vec<_> = (0..bytes).step_by(OBJECT_BYTES as usize).map(object).collect();
        let put = |(at, payload): (u64, PutPayload)| {
            let (store, path) = (Arc::clone(&self.store), self.path(&format!("write/{at}")));
            tokio::spawn(async move { store.put(&path, payload).await })
        };
        let watch = TransferWatch::start(None).await;
        // The clones share the memory, which is freed after the measurement.
        let puts = stream::iter(objects.clone()).map(put).buffer_unordered(self.command.sessions as usize);
        for result in puts.collect::<Vec<_>>().await {
            result??;
        }
        Ok(watch.stop(bytes).await)
    }

    async fn read_objects(&self, bytes: u64) -> anyhow::Result<Sample> {
        let objects: Vec<_> = self.store.list(Some(&self.path("read"))).try_collect().await?;
        let read = |object: ObjectMeta| {
            let store = Arc::clone(&self.store);
            tokio::spawn(async move {
                store.get(&object.location).await?.into_stream().map_ok(drop).try_collect::<()>().await
            })
        };
        let watch = TransferWatch::start(None).await;
        for result in stream::iter(objects).map(read).buffer_unordered(READS).collect::<Vec<_>>().await {
            result??;
        }
        Ok(watch.stop(bytes).await)
    }

    /// Opens all sessions on a new node, two at a time.
    async fn open_sessions(&self, bytes: u64) -> anyhow::Result<Sample> {
        let (node, namespace) = self.start("open", true, &self.settings("read", AS_LARGE)).await?;
        let open = async |ids: Range<u64>| {
            let (session, _) =
                namespace.sessions().open(&ids.start.to_string(), &OpenSession::default(), &Call::default()).await?;
            ensure!(session.blocks == ids.end - ids.start, "a session has returned without its blocks");
            Ok(())
        };
        let watch = TransferWatch::start(Some(&node)).await;
        stream::iter(self.session_ids()).map(open).buffer_unordered(2).try_collect::<()>().await?;
        let sample = watch.stop(bytes).await;
        node.kill().await.map(|()| sample)
    }

    /// Gets all sessions from a new node into registered memory, two at a time. With `records`, the sessions are idle, and it receives
    /// the milliseconds until a lookup finds each one.
    async fn get_sessions(&self, bytes: u64, has_nvme: bool, records: Option<&mut Vec<f64>>) -> anyhow::Result<Sample> {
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
        if let Some(records) = records {
            wait_until_calm(&node).await;
            for ids in self.session_ids() {
                let (query, began) = (LookupQuery::of(keys(ids.clone())), Instant::now());
                namespace.sessions().get(&ids.start.to_string(), &call).await?;
                let found = namespace.lookup(&query, &call).await?.prefix_blocks;
                records.push(began.elapsed().as_secs_f64() * 1e3);
                ensure!(found as usize == query.keys.len(), "a lookup misses blocks of an idle session");
            }
        }
        let watch = TransferWatch::start(Some(&node)).await;
        stream::iter(&regions).map(get).buffer_unordered(2).try_collect::<()>().await?;
        let (sample, mut landed) = (watch.stop(bytes).await, vec![0; part_bytes]);
        for (ids, region) in &regions {
            for (n, id) in ids.clone().enumerate() {
                region.read(n * part_bytes, &mut landed);
                ensure!(wrong_bytes(id, PART_BYTES, &landed) == 0, "wrong bytes in block {id}");
            }
        }
        node.kill().await.map(|()| sample)
    }
}

/// Waits until a node has prepared its memory and written its blocks to NVMe.
async fn wait_until_calm(node: &Node) {
    let mut cpu_seconds = -1.0;
    while node.cpu_seconds() - std::mem::replace(&mut cpu_seconds, node.cpu_seconds()) > CALM.as_secs_f64() / 20.0 {
        tokio::time::sleep(CALM).await;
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
