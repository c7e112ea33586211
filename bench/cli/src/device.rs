//! `device`: gets from NVMe into registered memory, compared with fio on the same files.
//!
//! Two nodes with a small DRAM tier have the same blocks: `raw` does not compress them, and `compressed` does. The client gets parts
//! that are only on NVMe into its regions, in the order of `--order`, 64 MiB or 1,024 parts per call and with two calls at a time. fio reads the
//! segment files of `raw` with the same size and the same number of reads at a time, while the nodes do nothing. It reads only full
//! segment files, because the file system returns holes without reading the device. All have huge pages, if the kernel provides them.
//!
//! Lower bound: one DMA transfer into the region, and one pass for the checksums. Small and compressed parts are read into a buffer
//! of the node, and copied or decoded from there.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use kvkeep_client::{Call, ClientConfig, GetItem, Namespace, Region, Transport, TransportPreference};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{ChunkSums, Durability, Tier};
use rand::seq::SliceRandom as _;
use serde::Serialize;
use tokio::sync::Mutex;

use crate::blocks::{key, namespace, put_prefix, wrong_bytes};
use crate::compare::{Case, Report, RoundArgs, calls};
use crate::fio;
use crate::measure::{Sample, own_cpu_seconds};
use crate::node::{Node, NodeArgs};

/// Most bytes, and most parts, of one call.
const CALL_BYTES: usize = 64 << 20;
const CALL_PARTS: usize = 1024;
/// Calls at a time, so that the device is busy while a reply is sent.
const CALLS: usize = 2;
/// Most bytes, and most reads, that a node has at a time for one client.
const BYTES_IN_FLIGHT: u64 = 32 << 20;
const READS_IN_FLIGHT: u64 = 64;
/// Number of parts that did not come from NVMe. It must be 0.
const ELSEWHERE: &str = "parts_not_from_nvme";
/// CPU time of the checksums, which fio does not compute.
const CHECKSUM_CPU: &str = "checksum_cpu_s_per_gb";
/// CPU time of everything else, in the node and in the client.
const OTHER_CPU: &str = "other_cpu_s_per_gb";
/// Arena of the node: what is read is not in it.
const ARENA_MIB: u64 = 256;

/// Flags of `kvkeep-bench device`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct DeviceCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    #[serde(flatten)]
    parts: PartsOnNvme,
    /// Value of `nvme.codec` for the node that compresses
    #[arg(long, default_value = "auto")]
    codec: String,
}

/// Flags for nodes whose parts are only on NVMe.
#[derive(Args, Clone, Debug, Serialize)]
pub struct PartsOnNvme {
    #[command(flatten)]
    node: NodeArgs,
    /// How much to read from NVMe: MiB, or a size such as 8GiB. The node stores more, so that these parts are not in DRAM
    #[arg(long, default_value_t = 2048, value_name = "SIZE", value_parser = crate::flags::mib)]
    mib: u64,
    /// Size of a part: whole pages, at most 8MiB
    #[arg(long, default_value = "1MiB", value_name = "SIZE")]
    pub part_bytes: ByteSize,
    /// Order of the parts in a get
    #[arg(long, value_enum, default_value_t = ReadOrder::Random)]
    order: ReadOrder,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ReadOrder {
    /// As they were stored, which fio imitates by reading the files from start to end
    Prompt,
    /// Each from anywhere
    Random,
}

/// A node whose parts are only on NVMe, and its callers.
pub(crate) struct FilledNode {
    pub node: Node,
    pub namespace: Namespace,
    lanes: Arc<[Mutex<Lane>; CALLS]>,
}

/// One caller with its memory.
struct Lane {
    namespace: Namespace,
    region: Region,
    part_bytes: usize,
    blocks: u64,
    is_random: bool,
    /// Ids of the parts that remain to be read before the order is drawn again.
    order: Vec<u64>,
    /// Ids of the parts in the region.
    holds: Vec<u64>,
    /// Parts that did not come from NVMe so far.
    elsewhere: f64,
}

/// Runs `kvkeep-bench device`.
pub async fn command(command: DeviceCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    let mut report = Report::new("device", &command)?;
    report.versions.insert("fio".to_owned(), fio::version().context("fio is needed to compare with: install it")?);
    let nodes =
        [command.parts.start("raw", "raw", "").await?, command.parts.start("compressed", &command.codec, "").await?];

    let mut cases = [Case::new("raw", Some(0)), Case::new("compressed", Some(1)), Case::new("fio", None)];
    let measure = async |which: &mut Option<usize>, window| match which {
        Some(which) => nodes[*which].measure_gets(window).await,
        None => read_with_fio(&nodes[0].node.program.folder, &command.parts, window),
    };
    report.measure(&command.rounds, &mut cases, measure).await;
    report.ratio("raw", "fio", "gb_per_s");
    report.ratio("raw", "fio", OTHER_CPU);
    report.ratio("compressed", "raw", "gb_per_s");
    let from_nvme = ["raw", "compressed"].iter().all(|case| report.median(case, ELSEWHERE) == Some(0.0));
    report.finish(command.rounds.json.as_deref())?;
    for FilledNode { node, .. } in nodes {
        node.stop().await?;
    }
    Ok(from_nvme)
}

impl FilledNode {
    /// Gets parts for this long, and compares the last ones.
    pub async fn measure_gets(&self, window: Duration) -> anyhow::Result<Sample> {
        let reading = Arc::clone(&self.lanes);
        let call = move |n: usize| {
            let lanes = Arc::clone(&reading);
            async move { lanes[n].lock().await.get().await }
        };
        let mut sample = calls(window, CALLS, &[self.node.pid], call).await?;
        for lane in self.lanes.iter() {
            let lane = lane.lock().await;
            *sample.entry(CHECKSUM_CPU).or_default() += lane.checksum_cpu_s_per_gb() / CALLS as f64;
            lane.verify()?;
            *sample.entry(ELSEWHERE).or_default() += lane.elsewhere;
        }
        sample.insert(OTHER_CPU, sample["cpu_s_per_gb"] - sample[CHECKSUM_CPU]);
        Ok(sample)
    }
}

impl PartsOnNvme {
    /// Starts a node with a codec and further sections of settings, and stores the blocks.
    pub(crate) async fn start(&self, name: &str, codec: &str, sections: &str) -> anyhow::Result<FilledNode> {
        let part_bytes = self.part_bytes.0;
        ensure!((64..=1 << 20).contains(&self.mib), "--mib must be 64 to 1048576");
        ensure!(
            (1..=8 << 20).contains(&part_bytes) && part_bytes.is_multiple_of(4096),
            "--part-bytes must be whole pages, at most 8MiB"
        );
        // Parts are never loaded into DRAM, so every get reads the device.
        let nvme = format!("bytes = \"{}MiB\"\npromote_at_use = 0\ncodec = {codec:?}", 2 * self.mib + 3 * ARENA_MIB);
        let node =
            self.node.start(name, &format!("[dram]\nbytes = \"{ARENA_MIB}MiB\"\n[nvme]\n{nvme}\n{sections}")).await?;
        let config = ClientConfig { transport: TransportPreference::Only(Transport::Socket), ..node.client_config() };
        let namespace = namespace(config, "device", part_bytes).await?;
        let (blocks, newer) = ((self.mib << 20) / part_bytes, ((2 * ARENA_MIB) << 20) / part_bytes);
        eprintln!("{name}: storing {} blocks of {}, durable", blocks + newer, self.part_bytes);
        put_prefix(&namespace, 0..blocks + newer, part_bytes, Durability::Durable).await?;
        let lane = || -> anyhow::Result<_> {
            let part_bytes = part_bytes as usize;
            let (namespace, region) =
                (namespace.clone(), Region::new((CALL_BYTES / part_bytes).min(CALL_PARTS) * part_bytes)?);
            Ok(Mutex::new(Lane {
                namespace,
                region,
                part_bytes,
                blocks,
                is_random: self.order == ReadOrder::Random,
                order: Vec::new(),
                holds: Vec::new(),
                elsewhere: 0.0,
            }))
        };
        Ok(FilledNode { node, lanes: Arc::new([lane()?, lane()?]), namespace })
    }
}

impl Lane {
    /// Gets the next batch. Returns its size in bytes.
    async fn get(&mut self) -> anyhow::Result<u64> {
        let (part_bytes, batch) = (self.part_bytes, self.region.len() / self.part_bytes);
        if self.order.len() < batch {
            let run = if self.is_random { 1 } else { batch as u64 };
            let mut runs: Vec<_> = (0..self.blocks / run).collect();
            runs.shuffle(&mut rand::rng());
            self.order = runs.into_iter().flat_map(|n| n * run..(n + 1) * run).collect();
        }
        self.holds = self.order.split_off(self.order.len() - batch);
        let items: Vec<_> = self.holds.iter().map(|id| GetItem::of(key(*id))).collect();
        // SAFETY: each caller has one call at a time, and nothing else uses the region.
        let places: Vec<_> = (0..batch).map(|n| unsafe { self.region.slice(n * part_bytes, part_bytes) }).collect();
        let got = self.namespace.get_into_region(&items, &places, None, &Call::default()).await?;
        for (id, got) in self.holds.iter().zip(&got) {
            ensure!(got.is_hit() && got.len == part_bytes, "block {id} came back short: {got:?}");
            self.elsewhere += f64::from(u8::from(got.tier != Some(Tier::Nvme)));
        }
        Ok((batch * part_bytes) as u64)
    }

    /// Computes the checksums of the last batch, as the node did, and returns their CPU time.
    fn checksum_cpu_s_per_gb(&self) -> f64 {
        let begun = own_cpu_seconds();
        // SAFETY: the region is mapped, and no call is using it.
        let bytes = unsafe { std::slice::from_raw_parts(self.region.as_ptr(), self.region.len()) };
        for part in bytes.chunks(self.part_bytes) {
            std::hint::black_box(ChunkSums::of(part));
        }
        (own_cpu_seconds() - begun) / (bytes.len() as f64 / 1e9)
    }

    /// Compares the bytes in the region, which are those of the last batch.
    fn verify(&self) -> anyhow::Result<()> {
        let part_bytes = self.part_bytes;
        let mut landed = vec![0; part_bytes];
        for (place, id) in self.holds.iter().enumerate() {
            self.region.read(place * part_bytes, &mut landed);
            ensure!(wrong_bytes(*id, part_bytes as u64, &landed) == 0, "wrong bytes in block {id}");
        }
        Ok(())
    }
}

/// Reads the segment files of the node.
fn read_with_fio(data: &Path, parts: &PartsOnNvme, window: Duration) -> anyhow::Result<Sample> {
    let runtime = format!("--runtime={}ms", window.as_millis());
    let seed = format!("--randseed={}", rand::random::<u32>());
    let order: &[&str] = match parts.order {
        ReadOrder::Prompt => &["--rw=read", "--file_service_type=sequential"],
        ReadOrder::Random => &["--rw=randread", "--norandommap", "--randrepeat=0", "--file_service_type=random"],
    };
    let (options, part_bytes) = ([order, &["--time_based", &runtime, &seed]].concat(), parts.part_bytes.0);
    let mut sample = fio::read(data, part_bytes, READS_IN_FLIGHT.min(BYTES_IN_FLIGHT / part_bytes), true, &options)?;
    sample.insert(OTHER_CPU, sample["cpu_s_per_gb"]);
    Ok(sample)
}
