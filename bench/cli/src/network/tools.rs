//! iperf3 and ib_read_bw: the speed of the network without a store, in the direction of the blocks.

use std::net::IpAddr;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::setup::{NodePlan, free_port};
use crate::measure::Sample;

/// Time limit for all that a tool does besides measuring.
const SETUP_WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);

/// A program that measures the network. Several processes run at once, and their speeds add up.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum LinkTool {
    /// A process for each client, because iperf3 has only one thread before version 3.16.
    Iperf,
    /// A process for each card.
    IbReadBw,
}

impl LinkTool {
    pub fn program(self) -> &'static str {
        match self {
            Self::Iperf => "iperf3",
            Self::IbReadBw => "ib_read_bw",
        }
    }

    /// Starts the servers, and returns them with their ports once they listen.
    pub async fn serve(self, plan: &NodePlan, seconds: u64) -> anyhow::Result<Vec<(u16, Child)>> {
        let mut servers = Vec::new();
        for arguments in self.arguments(plan, None, seconds) {
            let port = free_port()?;
            let mut server = self.spawn(port, &arguments)?;
            let began = Instant::now();
            while !listens(port) {
                if server.try_wait()?.is_some() {
                    return Err(self.failure(&server.wait_with_output().await?));
                }
                ensure!(began.elapsed() < SETUP_WAIT, "{} does not listen after {SETUP_WAIT:?}", self.program());
                tokio::time::sleep(POLL).await;
            }
            servers.push((port, server));
        }
        Ok(servers)
    }

    /// Runs a client for each port of the other host.
    pub async fn measure(self, plan: &NodePlan, server: IpAddr, ports: &[u16], seconds: u64) -> anyhow::Result<Sample> {
        let clients = ports.iter().zip(self.arguments(plan, Some(server), seconds)).map(async |(port, arguments)| {
            let output = self.spawn(*port, &arguments)?.wait_with_output().await?;
            let speed = self.gbit_per_s(&String::from_utf8_lossy(&output.stdout));
            speed.filter(|_| output.status.success()).ok_or_else(|| self.failure(&output))
        });
        let running = tokio::time::timeout(Duration::from_secs(seconds) + SETUP_WAIT, try_join_all(clients));
        let speeds = running.await.context("it did not end: check the firewall")??;
        Ok(Sample::from([("gb_per_s", speeds.iter().sum::<f64>() / 8.0)]))
    }

    /// Returns the arguments of each process: of the clients of `server`, or else of the servers.
    fn arguments(self, plan: &NodePlan, server: Option<IpAddr>, seconds: u64) -> Vec<Vec<String>> {
        if let Self::IbReadBw = self {
            return plan.cards.rdma_devices.iter().map(|card| card_arguments(plan, card, server, seconds)).collect();
        }
        let line = match server {
            Some(server) => format!("--client {server} --reverse --time {seconds} --interval 0 --json"),
            None => format!("--server --one-off --bind {} --interval 0", plan.address),
        };
        vec![line.split(' ').map(str::to_owned).collect(); plan.load.clients as usize]
    }

    fn spawn(self, port: u16, arguments: &[String]) -> anyhow::Result<Child> {
        let mut command = Command::new(self.program());
        command.arg(format!("--port={port}")).args(arguments).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let package = if let Self::Iperf = self { "iperf3" } else { "perftest" };
        command.spawn().with_context(|| format!("cannot start {} (install the package {package})", self.program()))
    }

    fn gbit_per_s(self, output: &str) -> Option<f64> {
        match self {
            Self::Iperf => {
                let report: Value = serde_json::from_str(output).ok()?;
                Some(report["end"]["sum_received"]["bits_per_second"].as_f64()? / 1e9)
            }
            // The columns are bytes, iterations, peak and average. Warnings can stand between them and their titles.
            Self::IbReadBw => output.split_once("BW average[Gb/sec]")?.1.lines().find_map(|line| {
                line.split_whitespace().map_while(|word| word.parse().ok()).collect::<Vec<f64>>().get(3).copied()
            }),
        }
    }

    fn failure(self, output: &Output) -> anyhow::Error {
        let said = String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
        anyhow!("{} gave no result ({}): {}", self.program(), output.status, said.trim())
    }
}

fn card_arguments(plan: &NodePlan, card: &str, server: Option<IpAddr>, seconds: u64) -> Vec<String> {
    let (device, port) = card.split_once(':').unwrap_or((card, "1"));
    let mut arguments = vec![
        format!("--ib-dev={device}"),
        format!("--ib-port={port}"),
        format!("--size={}", plan.load.part_bytes.0),
        format!("--qp={}", plan.cards.queue_pairs()),
        // The first and last second do not count, so that all cards are busy during the measurement.
        format!("--duration={}", seconds + 2),
        "--margin=1".to_owned(),
        "--report_gbits".to_owned(),
        "--CPU-freq".to_owned(),
    ];
    arguments.extend(plan.cards.gid_index.map(|index| format!("--gid-index={index}")));
    arguments.extend(plan.cards.mtu.map(|mtu| format!("--mtu={mtu}")));
    arguments.extend(plan.cards.traffic_class.map(|class| format!("--tclass={class}")));
    arguments.extend(plan.cards.service_level.map(|level| format!("--sl={level}")));
    arguments.extend(plan.cards.pkey_index.map(|index| format!("--pkey_index={index}")));
    arguments.extend(server.map(|server| server.to_string()));
    arguments
}

/// Asks the kernel, because the servers would take a test connection for their only client.
fn listens(port: u16) -> bool {
    const LISTEN: &str = "0A";
    let suffix = format!(":{port:04X}");
    let sockets = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    sockets.concat().lines().any(|line| {
        matches!(Vec::from_iter(line.split_whitespace())[..], [_, local, _, LISTEN, ..] if local.ends_with(&suffix))
    })
}
