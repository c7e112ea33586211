//! `network`: how fast a node reads from one on another host, beside what the network can do.
//!
//! ```text
//!  this host                                    the other host (`holder`, started over ssh)
//!  clients ── reading node <══ TCP ════════════ holding node
//!  clients ── reading node <══ RDMA ═══════════ holding node
//!  iperf3, ib_read_bw      <═══════════════════ their servers (`tools`)
//! ```
//! Each transport has a cluster of its own, or one `reader` would get blocks from the other.

mod cards;
pub mod holder;
mod reader;
mod setup;
mod tools;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::{Context as _, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::json;

use crate::compare::{Case, Report, RoundArgs};
use cards::CardReport;
use holder::OtherHost;
use reader::ReadingNode;
use setup::{CardArgs, NodePlan, ReadLoad};
use tools::LinkTool;

/// Flags of `kvkeep-bench network`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct NetworkCommand {
    /// Name or IP address of the other host, in the network to measure
    host: String,
    /// Shell command that starts kvkeep-bench there [default: ssh HOST, and the path of this program]
    #[arg(long, value_name = "COMMAND")]
    #[serde(skip)]
    remote: Option<String>,
    #[command(flatten)]
    load: ReadLoad,
    #[command(flatten)]
    cards: CardArgs,
    /// The cards of the other host, in the same order [default: --rdma-devices]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', help_heading = "RDMA")]
    remote_rdma_devices: Vec<String>,
    #[command(flatten)]
    rounds: RoundArgs,
}

enum NetworkCase {
    Gets(Box<ReadingNode>),
    Tool(LinkTool),
}

/// Runs `kvkeep-bench network`. Returns whether all bytes were correct.
pub async fn command(command: NetworkCommand) -> anyhow::Result<bool> {
    command.rounds.check(1)?;
    command.load.check()?;
    let mut remote_cards = command.cards.clone();
    if !command.remote_rdma_devices.is_empty() {
        let is_paired = command.remote_rdma_devices.len() == command.cards.rdma_devices.len();
        ensure!(is_paired, "--remote-rdma-devices must name as many cards as --rdma-devices");
        remote_cards.rdma_devices.clone_from(&command.remote_rdma_devices);
    }
    let (here, there) = addresses(&command.host).await.with_context(|| format!("cannot reach {}", command.host))?;
    let secret = hex::encode(rand::random::<[u8; 32]>());
    let own = NodePlan { address: here, secret, load: command.load, cards: command.cards.clone() };
    let remote = NodePlan { address: there, cards: remote_cards, ..own.clone() };
    let mut other = OtherHost::start(&command.host, command.remote.as_deref())?;
    let result = compare(&command, &mut other, &own, &remote).await;
    other.stop().await;
    result
}

async fn compare(
    command: &NetworkCommand,
    other: &mut OtherHost,
    own: &NodePlan,
    remote: &NodePlan,
) -> anyhow::Result<bool> {
    let mut report = Report::new("network", command)?;
    let mut transports = vec![("get over TCP", LinkTool::Iperf, own.without_cards(), remote.without_cards())];
    if own.has_cards() {
        // First, because it is the likelier one to fail.
        transports.insert(0, ("get over RDMA", LinkTool::IbReadBw, own.clone(), remote.clone()));
    }
    let mut cases = Vec::new();
    let mut cards_before = Vec::new();
    for (name, tool, own, remote) in &transports {
        eprintln!("{name}: starting two nodes, and comparing all bytes");
        let holder = other.hold(remote).await?;
        cards::check(&other.cards(holder).await?).context(*name)?;
        let reader = ReadingNode::start(own, holder).await.context(*name)?;
        cards_before.extend(reader.cards(other).await?);
        let wrong = reader.wrong_bytes().await.context(*name)?;
        if wrong > 0 {
            eprintln!("{name}: {wrong} bytes were wrong");
            print_cards(&reader, other, &cards_before).await?;
            return Ok(false);
        }
        cases.push(Case::new(*name, NetworkCase::Gets(Box::new(reader))));
        cases.push(Case { optional: true, ..Case::new(tool.program(), NetworkCase::Tool(*tool)) });
    }
    report
        .measure(&command.rounds, &mut cases, async |case, window| match case {
            NetworkCase::Gets(reader) => reader.measure(other, window).await,
            NetworkCase::Tool(tool) => {
                let seconds = window.as_secs_f64().ceil() as u64;
                let ports = other.serve(*tool, remote, seconds).await?;
                tool.measure(own, remote.address, &ports, seconds).await
            }
        })
        .await;
    for (name, tool, ..) in &transports {
        report.ratio(name, tool.program(), "gb_per_s");
    }
    report.ratio("get over RDMA", "get over TCP", "gb_per_s");
    // The first case has the cards, if any has.
    let NetworkCase::Gets(reader) = &cases[0].what else { unreachable!("each tool follows its gets") };
    let cards = print_cards(reader, other, &cards_before).await;
    report.details.insert("cards", json!(cards.as_deref().unwrap_or_default()));
    report.finish(command.rounds.json.as_deref())?;
    // A card that lacks some of the memory leaves a part of the blocks to TCP.
    cards::check(&cards?)?;
    Ok(true)
}

/// Prints and returns the cards of both hosts, with their errors since `before`.
async fn print_cards(
    reader: &ReadingNode,
    other: &mut OtherHost,
    before: &[CardReport],
) -> anyhow::Result<Vec<CardReport>> {
    let mut cards = reader.cards(other).await?;
    for (card, earlier) in cards.iter_mut().zip(before) {
        card.subtract(earlier);
        eprintln!("{card}");
    }
    Ok(cards)
}

/// Returns the address from which this host reaches the other one, and the address of that host.
async fn addresses(host: &str) -> anyhow::Result<(IpAddr, IpAddr)> {
    // Older versions of ib_read_bw meet only over IPv4.
    let there = tokio::net::lookup_host((host, 9)).await?.min_by_key(|address| address.is_ipv6());
    let there = there.context("it has no address")?;
    let any: IpAddr = if there.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // This only looks up the route, and sends nothing.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(there)?;
    Ok((socket.local_addr()?.ip(), there.ip()))
}
