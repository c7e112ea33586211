//! Restores a session from NVMe into DRAM, compared with fio on the same segment files.
//!
//! The session is stored with durable puts and one append. More blocks follow, so that its segment files are full. The node
//! starts again before each restore, so its DRAM is empty. fio reads the same files completely while the node does nothing,
//! with the same number of reads at a time. The node reads with direct I/O, so the page cache has no effect.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use kvkeep_client::sessions::Restore;
use kvkeep_client::{Call, GetItem, Namespace};
use kvkeep_core::{Durability, Tier};

use super::SessionsCommand;
use crate::blocks::{PUT_BYTES, key, namespace, put_prefix, save_session, wrong_bytes};
use crate::compare::{Case, Report};
use crate::fio;
use crate::measure::{Sample, gb_per_s};
use crate::node::Node;
use crate::replay::sessions::token_ids;
use crate::trace::SessionId;

/// Id of the session.
const SESSION: &str = "restored";
/// Tokens per block.
const TOKENS_PER_BLOCK: u64 = 16;
/// Number of reads that the node makes at a time for a restore. For large blocks, their size is the limit.
const READS_IN_FLIGHT: u64 = 32;
const READ_BYTES_IN_FLIGHT: u64 = 128 << 20;
/// Smallest and largest segment file.
const SEGMENT_BYTES: (u64, u64) = (16 << 20, 1 << 30);
/// Time limit of a restore.
const MAX_RESTORE: Duration = Duration::from_secs(100);
/// First id of the blocks that fill the segment files.
const MORE_IDS: u64 = 1 << 32;
/// Memory that a node prepares per second, at least, in bytes.
const POPULATED_PER_S: f64 = 1e9;

struct Bench {
    /// `None` only while the node is started again.
    node: Option<Node>,
    namespace: Namespace,
    blocks: u64,
    block_bytes: u64,
    /// Memory that the node prepares after a start, in bytes.
    ready: u64,
    compared: u64,
    wrong: u64,
}

/// Measures restores. Returns the number of wrong bytes.
pub(super) async fn measure(command: &SessionsCommand, report: &mut Report) -> anyhow::Result<u64> {
    let (blocks, block_bytes) = (u64::from(command.blocks), command.block_bytes.0);
    let bytes = blocks * block_bytes;
    let segment = (bytes / 8).next_multiple_of(1 << 20).clamp(SEGMENT_BYTES.0.max(2 * block_bytes), SEGMENT_BYTES.1);
    // The session, and the memory that the node keeps free (`dram.high_watermark_percent`).
    let arena = bytes / 4 * 5 + (256 << 20);
    let ready = if command.cold_memory { 0 } else { arena };
    let more = format!("segment_bytes = {segment}\n");
    let node = command.start("restore", arena, ready, 2 * bytes + 8 * segment, &more).await?;
    let namespace = namespace(node.client_config(), "sessions", block_bytes).await?;
    let mut bench = Bench { node: Some(node), namespace, blocks, block_bytes, ready, compared: 0, wrong: 0 };
    eprintln!("storing {blocks} blocks of {}, durable", command.block_bytes);
    bench.fill(2 * segment).await?;

    let (ours, reference) = ("restore", "restore, fio");
    let mut cases = vec![Case::new(ours, false)];
    match fio::version() {
        Some(version) => {
            report.versions.insert("fio".to_owned(), version);
            cases.push(Case::new(reference, true));
        }
        None => drop(report.skipped.insert("fio".to_owned(), "it is not installed".to_owned())),
    }
    let in_flight = (READ_BYTES_IN_FLIGHT / block_bytes).clamp(2, READS_IN_FLIGHT);
    let measure = async |is_fio: &mut bool, _| {
        if *is_fio {
            let data = &bench.node.as_ref().context("the node has ended")?.program.folder;
            return fio::read(data, block_bytes, in_flight, false, &["--rw=read", "--file_service_type=sequential"]);
        }
        bench.restart().await?;
        let restored = bench.restore().await?;
        bench.compare(blocks.div_ceil(16)).await?;
        Ok(restored)
    };
    report.measure(&command.rounds, &mut cases, measure).await;
    report.ratio(ours, reference, "gb_per_s");
    // Compares everything once, including the token ids.
    bench.compare(1).await?;
    let tokens = bench.namespace.sessions().tokens_all(SESSION, &Call::default()).await?;
    ensure!(tokens.ids == token_ids(SessionId(0), 0..blocks * TOKENS_PER_BLOCK), "other token ids");
    report.figures.insert("restored bytes compared".to_owned(), bench.compared as f64);
    report.figures.insert("restored bytes wrong".to_owned(), bench.wrong as f64);
    bench.node.context("the node has ended")?.stop().await?;
    Ok(bench.wrong)
}

impl Bench {
    /// Stores the session, and then blocks with `more` bytes.
    async fn fill(&self, more: u64) -> anyhow::Result<()> {
        put_prefix(&self.namespace, 0..self.blocks, self.block_bytes, Durability::Durable).await?;
        let tokens = token_ids(SessionId(0), 0..self.blocks * TOKENS_PER_BLOCK);
        save_session(&self.namespace, SESSION, 0..self.blocks, tokens).await?;
        let more = MORE_IDS..MORE_IDS + more.div_ceil(self.block_bytes);
        put_prefix(&self.namespace, more, self.block_bytes, Durability::Durable).await
    }

    /// Starts the node again, with an empty DRAM tier.
    async fn restart(&mut self) -> anyhow::Result<()> {
        let node = self.node.take().context("the node has ended")?.restart().await?;
        self.namespace = namespace(node.client_config(), "sessions", self.block_bytes).await?;
        self.node = Some(node);
        let manifest = self.namespace.sessions().manifest_all(SESSION, &Call::default()).await?;
        ensure!(manifest.len() as u64 == self.blocks, "the session has {} blocks", manifest.len());
        let elsewhere = manifest.iter().filter(|p| !p.is_here() || p.tier != Some(Tier::Nvme)).count();
        ensure!(elsewhere == 0, "{elsewhere} blocks are not on NVMe alone before the restore");
        // fio also allocates its memory before its measurement.
        tokio::time::sleep(Duration::from_secs_f64(self.ready as f64 / POPULATED_PER_S)).await;
        Ok(())
    }

    async fn restore(&self) -> anyhow::Result<Sample> {
        let bytes = self.blocks * self.block_bytes;
        let (call, began) = (Call::default().within(MAX_RESTORE), Instant::now());
        let restored = self.namespace.sessions().restore(SESSION, &Restore::default(), &call).await?.finish().await?;
        let took = began.elapsed();
        ensure!(
            restored.is_whole() && restored.usable_blocks == self.blocks,
            "the session was not restored completely: {restored:?}"
        );
        ensure!(restored.progress.bytes == bytes, "{} bytes were restored", restored.progress.bytes);
        Ok(Sample::from([("gb_per_s", gb_per_s(bytes, took))]))
    }

    /// Reads every `one_of`-th block. It must be in DRAM, and all its bytes must be correct.
    async fn compare(&mut self, one_of: u64) -> anyhow::Result<()> {
        let ids: Vec<u64> = (0..self.blocks).step_by(one_of as usize).collect();
        for some in ids.chunks((PUT_BYTES / self.block_bytes).max(1) as usize) {
            let items: Vec<_> = some.iter().map(|id| GetItem::of(key(*id))).collect();
            let parts = self.namespace.get(&items, None, &Call::default()).await.context("get")?;
            for (id, part) in some.iter().zip(parts) {
                let in_dram = part.is_hit() && part.tier == Some(Tier::Dram);
                ensure!(in_dram, "block {id} is not in DRAM: {:?}", part.status);
                self.compared += part.data.len() as u64;
                self.wrong += wrong_bytes(*id, self.block_bytes, &part.data);
            }
        }
        Ok(())
    }
}
