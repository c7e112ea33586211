//! `sessions`: the cost of sessions. `appends` measures appends per second, and `restore` loads a session from NVMe into DRAM,
//! compared with fio on the same files. Each part has its own node.

mod appends;
mod restore;

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_core::size::ByteSize;
use serde::Serialize;

use crate::compare::{Report, RoundArgs};

/// Flags of `kvkeep-bench sessions`. A measurement lasts until its appends or its restore are done.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("rounds", |a| a.default_value("5")), mut_arg("window_ms", |a| a.hide(true)))]
pub struct SessionsCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: crate::node::NodeArgs,
    /// Measure only this part
    #[arg(long, value_parser = ["appends", "restore"])]
    only: Option<String>,
    /// Number of nodes. Several nodes form a cluster, and the clients use the first one
    #[arg(long, default_value_t = 1, help_heading = "Appends")]
    nodes: usize,
    /// Number of sessions. Each has one append at a time
    #[arg(long, default_value_t = 256, help_heading = "Appends")]
    sessions: u32,
    /// Number of appends per session and round
    #[arg(long, default_value_t = 20, help_heading = "Appends")]
    appends: u32,
    /// Size of a block
    #[arg(long, default_value = "16KiB", help_heading = "Appends", value_name = "SIZE")]
    part_bytes: ByteSize,
    /// Number of clients that make durable puts of 8 x 1 MiB meanwhile
    #[arg(long, default_value_t = 4, help_heading = "Appends")]
    writers: u32,
    /// Do not prepare the memory of the node before (`dram.ready_bytes = 0`)
    #[arg(long, help_heading = "Restore")]
    cold_memory: bool,
    /// Number of blocks, 16 tokens each
    #[arg(long, default_value_t = 256, help_heading = "Restore")]
    blocks: u32,
    /// Size of a block
    #[arg(long, default_value = "2MiB", help_heading = "Restore", value_name = "SIZE")]
    block_bytes: ByteSize,
}

/// Runs `kvkeep-bench sessions`. Returns whether all restored bytes were correct.
pub async fn command(command: SessionsCommand) -> anyhow::Result<bool> {
    command.rounds.check(1)?;
    ensure!((1..=8).contains(&command.nodes), "--nodes must be 1 to 8");
    ensure!((1..=4096).contains(&command.sessions), "--sessions must be 1 to 4096");
    ensure!((1..=10_000).contains(&command.appends), "--appends must be 1 to 10000");
    ensure!((1..=1 << 16).contains(&command.blocks), "--blocks must be 1 to 65536");
    ensure!((1..=256).contains(&command.writers), "--writers must be 1 to 256");
    ensure!(command.part_bytes.0 > 0 && command.block_bytes.0 > 0, "--part-bytes and --block-bytes must be at least 1");
    let mut report = Report::new("sessions", &command)?;
    let mut wrong = 0;
    if command.only.as_deref() != Some("restore") {
        appends::measure(&command, &mut report).await.context("appends")?;
    }
    if command.only.as_deref() != Some("appends") {
        wrong = restore::measure(&command, &mut report).await.context("restore")?;
    }
    report.finish(command.rounds.json.as_deref())?;
    Ok(wrong == 0)
}

impl SessionsCommand {
    /// Starts a node with these sizes, without scrubs and without loading blocks in advance. `ready` is the memory that it
    /// prepares, in bytes.
    async fn start(
        &self,
        part: &str,
        dram: u64,
        ready: u64,
        nvme: u64,
        more: &str,
    ) -> anyhow::Result<crate::node::Node> {
        let dram = format!("[dram]\nbytes = {dram}\nready_bytes = {ready}\nscrub_bytes_per_s = 0\n");
        let nvme =
            format!("[nvme]\nbytes = {nvme}\ncodec = \"raw\"\nscrub_bytes_per_s = 0\nwarm_bytes_per_s = 0\n{more}");
        self.node.start(part, &(dram + &nvme)).await
    }
}
