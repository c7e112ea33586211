//! `encryption`: gets from NVMe and puts to it, by a node with encryption and by one without.
//!
//! The gets are those of [`device`](crate::device). The puts wait for write-behind, so their speed is that of the writes to NVMe.
//!
//! Lower bound: one pass of AES-GCM over the stored bytes. A part that does not compress also needs a copy, because it cannot go straight
//! between the device and its memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use kvkeep_client::{Put, PutBlock, Retention};
use serde::Serialize;

use crate::blocks::{block, key, store};
use crate::compare::{Case, Report, RoundArgs, calls};
use crate::device::{FilledNode, PartsOnNvme};
use crate::measure::Sample;

/// Puts at a time.
const PUTTERS: usize = 3;
/// Bytes of one put. All together stay below `limits.max_reserved_bytes`.
const PUT_BYTES: u64 = 8 << 20;
/// Time in which a node writes its queue, so that it does not disturb the other one.
const DRAIN: Duration = Duration::from_millis(300);

/// Flags of `kvkeep-bench encryption`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct EncryptionCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    #[serde(flatten)]
    parts: PartsOnNvme,
    /// Value of `nvme.codec` for both nodes
    #[arg(long, default_value = "auto")]
    codec: String,
}

/// Runs `kvkeep-bench encryption`.
pub async fn command(command: EncryptionCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    let mut report = Report::new("encryption", &command)?;
    let encrypted = format!("[encryption]\nkey_command = \"echo {}\"", hex::encode(rand::random::<[u8; 32]>()));
    let nodes = [
        command.parts.start("plain", &command.codec, "").await?,
        command.parts.start("encrypted", &command.codec, &encrypted).await?,
    ];
    let mut gets = [Case::new("get, plain", 0), Case::new("get, encrypted", 1)];
    report
        .measure(&command.rounds, &mut gets, async |node: &mut usize, window| nodes[*node].measure_gets(window).await)
        .await;
    let (mut puts, ids) =
        ([Case::new("put, plain", 0), Case::new("put, encrypted", 1)], Arc::new(AtomicU64::new(1 << 40)));
    let put =
        async |node: &mut usize, window| measure_puts(&nodes[*node], command.parts.part_bytes.0, &ids, window).await;
    report.measure(&command.rounds, &mut puts, put).await;
    report.ratio("get, encrypted", "get, plain", "gb_per_s");
    report.ratio("put, encrypted", "put, plain", "gb_per_s");
    report.finish(command.rounds.json.as_deref())?;
    for FilledNode { node, .. } in nodes {
        node.stop().await?;
    }
    Ok(true)
}

/// Puts the same bytes under new keys, so that the client needs little processor time.
async fn measure_puts(
    node: &FilledNode,
    part_bytes: u64,
    ids: &Arc<AtomicU64>,
    window: Duration,
) -> anyhow::Result<Sample> {
    let (namespace, ids) = (node.namespace.clone(), Arc::clone(ids));
    let blocks: Arc<[PutBlock]> = (0..(PUT_BYTES / part_bytes).min(1024)).map(|id| block(id, part_bytes)).collect();
    let call = move |_| {
        let renamed =
            |block: &PutBlock| PutBlock::of(key(ids.fetch_add(1, Ordering::Relaxed)), block.parts[0].data.clone());
        let put = Put { blocks: blocks.iter().map(renamed).collect(), retention: Retention::Keep, ..Put::default() };
        let namespace = namespace.clone();
        async move { store(&namespace, &put).await.map(|()| put.blocks.len() as u64 * part_bytes) }
    };
    let sample = calls(window, PUTTERS, &[node.node.pid], call).await;
    tokio::time::sleep(DRAIN).await;
    sample
}
