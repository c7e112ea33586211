//! `grpc`: standard gRPC clients with KVKeep, compared with a minimal tonic service.
//!
//! [`bare`] is the minimal service, [`stock`] the client for both. A put to KVKeep has three calls (reserve, write, commit),
//! and one to the minimal service only writes the bytes. So the ratio includes everything that a store adds.

pub mod bare;
pub mod stock;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use kvkeep_core::size::ByteSize;
use rand::RngExt as _;
use serde::Serialize;

use crate::blocks::{any_size_layout, key, keys};
use crate::compare::{Case, Report, RoundArgs, calls};
use crate::node::{NodeArgs, Program};
use crate::part_bytes::{self, Seed};
use stock::Stock;

/// Data in one message, in bytes.
pub const CHUNK_BYTES: usize = 1 << 20;
/// HTTP/2 window of a stream, on both sides, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// HTTP/2 window of a connection, on both sides, in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// HTTP/2 frame, on both sides, in bytes.
pub const FRAME_BYTES: u32 = 1 << 20;
/// Largest message, on both sides, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Size of the parts that are read, in bytes.
const WORKING_SET_BYTES: u64 = 128 << 20;
/// Number of different payloads for puts.
const PAYLOADS: u64 = 32;

/// Flags of `kvkeep-bench grpc`.
#[derive(Args, Clone, Debug, Serialize)]
#[command(mut_arg("window_ms", |a| a.default_value("1500")))]
pub struct GrpcCommand {
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Size of a part
    #[arg(long, default_value = "1MiB", value_name = "SIZE")]
    part_bytes: ByteSize,
    /// Parts per call
    #[arg(long, default_value_t = 4)]
    batch: u64,
    /// Calls at a time
    #[arg(long, default_value_t = 4)]
    in_flight: usize,
    /// Memory for blocks
    #[arg(long, default_value = "1GiB", value_name = "SIZE", help_heading = "Nodes")]
    dram_bytes: ByteSize,
    /// Also write puts to NVMe. The minimal service has no disk
    #[arg(long)]
    with_nvme: bool,
}

/// Gets or puts with one of the services.
struct Side {
    client: Stock,
    server: u32,
    puts: bool,
    is_kvkeep: bool,
}

/// The parts for gets and puts.
struct Blocks {
    working_set: Vec<Bytes>,
    payloads: Vec<Bytes>,
    /// The next unused id.
    next: AtomicU64,
    batch: u64,
}

/// Runs `kvkeep-bench grpc`.
pub async fn command(command: GrpcCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    let (part_bytes, batch) = (command.part_bytes.0, command.batch);
    ensure!(
        (1..=64).contains(&command.in_flight) && (1..=256).contains(&batch),
        "--in-flight must be 1 to 64, and --batch 1 to 256"
    );
    ensure!((1024..=64 << 20).contains(&part_bytes), "--part-bytes must be 1KiB to 64MiB");
    let mut report = Report::new("grpc", &command)?;
    let nvme = if command.with_nvme { "bytes = \"8GiB\"" } else { "off = true" };
    let settings = format!("[dram]\nbytes = \"{}\"\n\n[nvme]\n{nvme}\n", command.dram_bytes);
    let node = command.node.start("", &settings).await?;
    let bare = Program::start_own(&["bare-server", "--part-bytes", &part_bytes.to_string()]).await?;
    let blocks = Arc::new(Blocks {
        working_set: keys(0..(WORKING_SET_BYTES / part_bytes).max(batch)),
        payloads: (0..PAYLOADS).map(|n| part_bytes::block(Seed::nth(n), part_bytes as usize)).collect(),
        next: AtomicU64::new(1 << 32),
        batch,
    });
    let mut cases = Vec::new();
    for (name, puts) in [("get", false), ("put", true)] {
        for (side, server) in [("kvkeep", &node), ("bare", &bare)] {
            let is_kvkeep = side == "kvkeep";
            let mut client = Stock::connect(&server.endpoint()).await?;
            if is_kvkeep {
                client.greet("grpc", &any_size_layout(part_bytes)).await?;
            }
            let case = Side { client, server: server.pid, puts, is_kvkeep };
            cases.push(Case { group: u8::from(puts), ..Case::new(format!("{name}, {side}"), case) });
        }
    }
    let measure = async |side: &mut Side, window| {
        if side.is_kvkeep && !side.puts {
            // Puts may have evicted some of the parts.
            blocks.store_working_set(&mut side.client).await?;
        }
        let (client, blocks, puts, is_kvkeep) = (side.client.clone(), Arc::clone(&blocks), side.puts, side.is_kvkeep);
        let call = move |_| {
            let (mut client, blocks) = (client.clone(), Arc::clone(&blocks));
            async move {
                match (puts, is_kvkeep) {
                    (false, _) => client.get(&blocks.pick(), part_bytes as usize).await,
                    (true, true) => {
                        client.put(&blocks.fresh().map(|(n, data)| (key(n), data)).collect::<Vec<_>>()).await
                    }
                    (true, false) => client.write(&blocks.fresh().collect::<Vec<_>>()).await,
                }
            }
        };
        calls(window, command.in_flight, &[side.server], call).await
    };
    report.measure(&command.rounds, &mut cases, measure).await;
    for name in ["get", "put"] {
        report.ratio(&format!("{name}, kvkeep"), &format!("{name}, bare"), "gb_per_s");
    }
    report.finish(command.rounds.json.as_deref())?;
    node.stop().await?;
    bare.kill().await?;
    Ok(true)
}

impl Blocks {
    /// Returns random keys of stored parts.
    fn pick(&self) -> Vec<Bytes> {
        let mut rng = rand::rng();
        (0..self.batch).map(|_| self.working_set[rng.random_range(0..self.working_set.len())].clone()).collect()
    }

    /// Returns parts that were not put before.
    fn fresh(&self) -> impl Iterator<Item = (u64, Bytes)> + '_ {
        let first = self.next.fetch_add(self.batch, Ordering::Relaxed);
        (first..first + self.batch).map(|n| (n, self.payloads[(n % PAYLOADS) as usize].clone()))
    }

    /// Stores the parts that the node does not have.
    async fn store_working_set(&self, client: &mut Stock) -> anyhow::Result<()> {
        for (keys, payload) in self.working_set.chunks(8).zip(self.payloads.iter().cycle()) {
            let blocks: Vec<_> = keys.iter().map(|key| (key.clone(), payload.clone())).collect();
            client.put(&blocks).await.context("working set")?;
        }
        Ok(())
    }
}
