//! The other host's side, which takes orders as lines of JSON on its standard input. When that closes, it stops all that it has
//! started, so an interrupted run leaves nothing behind.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use kvkeep_client::Client;
use kvkeep_core::Durability;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::cards::{self, CardHost, CardReport};
use super::setup::NodePlan;
use super::tools::LinkTool;
use crate::blocks::put_prefix;
use crate::measure::cpu_seconds;
use crate::node::Node;

/// Marks the answers, because a login can print other text.
const ANSWER: &str = "kvkeep-answer ";
/// Time limit for an order, which may store all blocks.
const ANSWER_WAIT: Duration = Duration::from_secs(1800);
const STOP_WAIT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
enum HolderOrder {
    Hold(NodePlan),
    Serve { tool: LinkTool, plan: NodePlan, seconds: u64 },
    CpuSeconds { pid: u32 },
    Cards { pid: u32 },
}

/// A node on the other host that holds all blocks.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct HoldingNode {
    pub address: SocketAddr,
    pid: u32,
}

/// The connection to the other host.
pub(super) struct OtherHost {
    child: Child,
    orders: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl OtherHost {
    pub fn start(host: &str, remote: Option<&str>) -> anyhow::Result<Self> {
        let own = std::env::current_exe().context("cannot find the path of this program")?;
        let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));
        // The path passes a shell on each host.
        let ssh = format!("ssh -- {} {}", quoted(host), quoted(&quoted(&own.to_string_lossy())));
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(format!("{} network-holder", remote.unwrap_or(&ssh)));
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start a shell")?;
        let orders = child.stdin.take().context("its input is piped")?;
        let answers = BufReader::new(child.stdout.take().context("its output is piped")?).lines();
        Ok(Self { child, orders, answers })
    }

    pub async fn hold(&mut self, plan: &NodePlan) -> anyhow::Result<HoldingNode> {
        self.ask(HolderOrder::Hold(plan.clone())).await
    }

    /// Starts the servers of a tool for one measurement, and returns their ports.
    pub async fn serve(&mut self, tool: LinkTool, plan: &NodePlan, seconds: u64) -> anyhow::Result<Vec<u16>> {
        self.ask(HolderOrder::Serve { tool, plan: plan.clone(), seconds }).await
    }

    pub async fn cpu_seconds(&mut self, node: HoldingNode) -> anyhow::Result<f64> {
        self.ask(HolderOrder::CpuSeconds { pid: node.pid }).await
    }

    pub async fn cards(&mut self, node: HoldingNode) -> anyhow::Result<Vec<CardReport>> {
        self.ask(HolderOrder::Cards { pid: node.pid }).await
    }

    async fn ask<T: DeserializeOwned>(&mut self, order: HolderOrder) -> anyhow::Result<T> {
        let asking = async {
            self.orders.write_all(format!("{}\n", json!(order)).as_bytes()).await?;
            while let Some(line) = self.answers.next_line().await? {
                if let Some((_, answer)) = line.split_once(ANSWER) {
                    return Ok(serde_json::from_str::<Result<T, String>>(answer)?);
                }
            }
            bail!("its output has ended")
        };
        let answer = timeout(ANSWER_WAIT, asking).await.unwrap_or_else(|late| Err(late.into())).context(
            "kvkeep-bench does not answer on the other host (install this release there at the same path, or set --remote)",
        )?;
        answer.map_err(|why| anyhow!("on the other host: {why}"))
    }

    /// Waits until the other host has cleaned up.
    pub async fn stop(mut self) {
        drop(self.orders);
        if timeout(STOP_WAIT, self.child.wait()).await.is_err() {
            let _ = self.child.kill().await;
        }
    }
}

/// What runs on the other host. Dropping it kills the processes.
#[derive(Default)]
struct HolderProcesses {
    nodes: Vec<Node>,
    tools: Vec<Child>,
}

impl HolderProcesses {
    async fn obey(&mut self, line: &str) -> anyhow::Result<Value> {
        match serde_json::from_str(line).context("both hosts need the same release")? {
            HolderOrder::Hold(plan) => {
                let load = plan.load;
                load.check()?;
                let (node, address) = plan.start(load.mib * 3 / 2, &[]).await?;
                let namespace = load.namespace(&node).await?;
                // Concurrent puts would exceed `limits.max_reserved_bytes` on a small node.
                for number in 0..load.prefixes() {
                    put_prefix(&namespace, load.prefix(number), load.part_bytes.0, Durability::Cached).await?;
                }
                let holding = HoldingNode { address, pid: node.pid };
                self.nodes.push(node);
                Ok(json!(holding))
            }
            HolderOrder::Serve { tool, plan, seconds } => {
                let (ports, servers): (Vec<_>, Vec<_>) = tool.serve(&plan, seconds).await?.into_iter().unzip();
                self.tools = servers;
                Ok(json!(ports))
            }
            HolderOrder::CpuSeconds { pid } => Ok(json!(cpu_seconds(pid).context("the node has ended")?)),
            HolderOrder::Cards { pid } => {
                let node = self.nodes.iter().find(|node| node.pid == pid).context("the node is unknown")?;
                let client = Client::connect(node.client_config()).await?;
                Ok(json!(cards::describe(&client, CardHost::Other).await?))
            }
        }
    }
}

/// Runs `kvkeep-bench network-holder`.
pub async fn command() -> anyhow::Result<bool> {
    let (sender, mut orders) = tokio::sync::mpsc::channel(1);
    // A read from tokio's standard input would keep the program from ending after a signal.
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });
    let mut processes = HolderProcesses::default();
    while let Some(line) = orders.recv().await {
        tokio::select! {
            answer = processes.obey(&line) => println!("{ANSWER}{}", json!(answer.map_err(|why| format!("{why:#}")))),
            // Each order waits for the previous answer, so this is the end of the input.
            _ = orders.recv() => break,
        }
    }
    for node in processes.nodes {
        node.kill().await?;
    }
    Ok(true)
}
