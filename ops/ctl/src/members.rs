//! The commands under `node`, of which `drain`, `remove` and `restore` change the members of the cluster.

use std::time::Duration;

use clap::Subcommand;
use kvkeep_client::proto::{NodeInfo, RemovalCost};
use kvkeep_help::examples;
use serde_json::json;

use crate::clock;
use crate::cluster;
use crate::confirm::{Consent, confirm};
use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::Server;
use crate::units::counted;

/// Time between two looks at a drain.
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the nodes of the cluster with their state, release, space, hits and traffic
    List,
    /// Show version, free space, sessions and repair of one node
    Show {
        /// Name or number of the node
        node: String,
    },
    /// Let other nodes take over the durable sessions of a node, and wait until it can be removed
    #[command(after_help = examples(&[
        "kvkeepctl node drain host-3",
        "kvkeepctl node drain 3 --cancel",
    ]))]
    Drain {
        /// Name or number of the node
        node: String,
        /// End a drain: the node stores durable sessions again
        #[arg(long)]
        cancel: bool,
    },
    /// Remove a node that will not come back. To use its host again, start a node with an empty data folder there
    #[command(after_help = examples(&[
        "kvkeepctl node remove host-3 --dry-run",
        "kvkeepctl node remove host-3",
    ]))]
    Remove {
        /// Name or number of the node
        node: String,
        /// Remove the node without asking
        #[arg(long)]
        yes: bool,
        /// Remove the node even if that costs the majority, or the last copy of sessions
        #[arg(long)]
        force: bool,
        /// Only show what the removal would cost, and exit with 1 if it would be refused
        #[arg(long)]
        dry_run: bool,
    },
    /// Let a removed node return with its data folder, and so with its copies of sessions
    Restore {
        /// Name or number of the node
        node: String,
    },
    /// Confirm that the clock of this server is right, so that it stops postponing expiry after a jump or a long stop
    #[command(after_help = examples(&[
        "kvkeepctl node confirm-clock --dry-run",
        "kvkeepctl node confirm-clock",
    ]))]
    ConfirmClock {
        #[command(flatten)]
        consent: Consent,
    },
}

pub async fn run(server: &Server, command: &NodeCommand) -> Outcome {
    let known = async |word: &str| {
        let nodes = server.client.admin().nodes(&server.call).await?;
        find(&nodes, word, matches!(command, NodeCommand::Restore { .. })).cloned()
    };
    match command {
        NodeCommand::List => cluster::list(server).await,
        NodeCommand::Show { node } => cluster::show(server, known(node).await?.node).await,
        NodeCommand::Drain { node, cancel } => drain(server, known(node).await?.node, *cancel).await,
        NodeCommand::Remove { node, force, dry_run: true, .. } => preview(server, &known(node).await?, *force).await,
        NodeCommand::Remove { node, yes, force, .. } => remove(server, &known(node).await?, *yes, *force).await,
        NodeCommand::ConfirmClock { consent } => clock::confirm(server, *consent).await,
        NodeCommand::Restore { node } => restore(server, &known(node).await?).await,
    }
}

/// Returns the node with this number, or else with this name. A replacement often has the name of a removed node, and
/// `prefers_removed` chooses between these two.
fn find<'a>(nodes: &'a [NodeInfo], word: &str, prefers_removed: bool) -> Outcome<&'a NodeInfo> {
    if let Some(numbered) = nodes.iter().find(|node| word.parse() == Ok(node.node)) {
        return Ok(numbered);
    }
    let named = nodes.iter().filter(|node| node.name == word);
    let (preferred, others): (Vec<_>, Vec<_>) = named.partition(|node| (node.state == "removed") == prefers_removed);
    let named = if preferred.is_empty() { others } else { preferred };
    match named[..] {
        [] => Err(Failure::failed(format!("the cluster has no node {word}: `kvkeep node list` shows all of them"))),
        [only] => Ok(only),
        _ => {
            let numbers: Vec<_> = named.iter().map(|node| format!("{} ({})", node.node, node.state)).collect();
            let problem = format!("{} nodes have the name {word}", named.len());
            Err(Failure::usage(problem).advise(format!("choose one by its number: {}", numbers.join(", "))))
        }
    }
}

async fn drain(server: &Server, node: u64, cancel: bool) -> Outcome {
    let mut shown = None;
    loop {
        let sessions = server.client.admin().drain_node(node, cancel, &server.call).await?;
        if sessions == 0 || cancel {
            return server.out.print("node_drain", json!({ "node": node, "draining": !cancel, "sessions": sessions }));
        }
        if shown.is_none() {
            check_others_suffice(server, node, sessions).await?;
        }
        if shown != Some(sessions) {
            let left = counted(sessions, "session is", "sessions are");
            eprintln!("{left} still on node {node}. Ctrl-C ends only this display");
            shown = Some(sessions);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Fails if a drain cannot end, because too few nodes remain for the copies.
async fn check_others_suffice(server: &Server, node: u64, sessions: u64) -> Outcome {
    let cluster = server.client.admin().cluster(&server.call).await?;
    let stays = |other: &&NodeInfo| other.node != node && other.state != "removed" && other.state != "draining";
    let staying = cluster.nodes.iter().filter(stays).count() as u64;
    if staying >= u64::from(cluster.copies) {
        return Ok(());
    }
    let problem = format!(
        "node {node} keeps {}, because each needs {} copies and only {}",
        counted(sessions, "session", "sessions"),
        cluster.copies,
        counted(staying, "other node stays", "other nodes stay"),
    );
    let advice = format!(
        "add a node and repeat the command, or end the drain with `kvkeep node drain {node} --cancel`. If fewer copies are enough, \
         `kvkeep node remove {node}` succeeds as soon as another node has every session"
    );
    Err(Failure::failed(problem).advise(advice))
}

async fn cost_of(server: &Server, node: &NodeInfo) -> Outcome<RemovalCost> {
    let reply = server.client.admin().node(node.node, &server.call).await?;
    // Servers up to release 0.4 only count the copies, and refuse nothing themselves.
    Ok(reply.removal.unwrap_or(RemovalCost { last_copies: reply.only_copies, ..Default::default() }))
}

/// Describes what needs `--force`, as the end of a sentence about the node.
fn loss(cost: &RemovalCost) -> Option<String> {
    let among = if cost.absent_nodes.is_empty() { "" } else { " among the nodes that answer" };
    let copies = format!("has the only complete copy of {}{among}", counted(cost.last_copies, "session", "sessions"));
    let majority = "is needed for the majority, without which all sessions stop";
    match (cost.last_copies > 0, cost.majority) {
        (true, true) => Some(format!("{copies}, and {majority}")),
        (true, false) => Some(copies),
        (false, true) => Some(majority.to_owned()),
        (false, false) => None,
    }
}

async fn check(server: &Server, node: &NodeInfo, cost: &RemovalCost, force: bool) -> Outcome {
    let Some(loss) = loss(cost).filter(|_| !force) else { return Ok(()) };
    let nodes = server.client.admin().nodes(&server.call).await?;
    let label = |node: &NodeInfo| format!("node {} ({})", node.node, node.name);
    let absent: Vec<_> = nodes.iter().filter(|other| cost.absent_nodes.contains(&other.node)).map(label).collect();
    let mut advice = match absent.is_empty() {
        true => format!(
            "start it if it is away, and run `kvkeep node drain {}` first. If its disk is lost for good, add --force: this \
             gives these sessions up, unless the archive has them",
            node.node
        ),
        false => format!(
            "check that you mean this node, and first start or remove what does not answer: {}. --force accepts the loss",
            absent.join(", ")
        ),
    };
    if nodes.iter().any(|other| other.state == "removed") {
        advice.push_str(". If a removed node still has its data, `kvkeep node restore` brings back its copies");
    }
    Err(Failure::failed(format!("{} {loss}, so it was not removed", label(node))).advise(advice))
}

async fn preview(server: &Server, node: &NodeInfo, force: bool) -> Outcome {
    let cost = cost_of(server, node).await?;
    let shown = fields!(node =>
        node, name, state,
        removed: node.state == "removed",
        loses_majority: cost.majority,
        sessions_without_a_copy: cost.last_copies,
        sessions_with_too_few_copies: cost.short_sessions,
    );
    server.out.print("node_remove", shown)?;
    if node.is_this {
        return Err(Failure::failed("a server cannot remove itself").advise("name another node with --endpoint"));
    }
    check(server, node, &cost, force).await
}

async fn remove(server: &Server, node: &NodeInfo, yes: bool, force: bool) -> Outcome {
    let cost = cost_of(server, node).await;
    let keeps_vote = cost.as_ref().is_ok_and(|cost| cost.majority);
    let consequence = match cost {
        Ok(cost) => {
            check(server, node, &cost, force).await?;
            match (loss(&cost), cost.short_sessions) {
                (Some(loss), _) => format!("It {loss}."),
                (None, 0) => "Only its cached blocks are lost.".to_owned(),
                (None, short) => {
                    format!(
                        "Its cached blocks are lost, and {} a new copy.",
                        counted(short, "session needs", "sessions need")
                    )
                }
            }
        }
        Err(_) if force => "The sessions that only it has cannot be counted.".to_owned(),
        Err(failure) => return Err(failure),
    };
    if !yes {
        confirm(&format!("remove node {} ({}, {}) from the cluster? {consequence}", node.node, node.name, node.state))?;
    }
    let admin = server.client.admin();
    match force {
        true => admin.force_remove_node(node.node, &server.call).await?,
        false => admin.remove_node(node.node, &server.call).await?,
    }
    server.out.print("node_remove", fields!(node => node, name, removed: true))?;
    match keeps_vote {
        true => server
            .out
            .line("\nThe majority still needs its vote. Let it run until you have started or removed the absent nodes"),
        false => Ok(()),
    }
}

async fn restore(server: &Server, node: &NodeInfo) -> Outcome {
    server.client.admin().restore_node(node.node, &server.call).await?;
    server.out.print("node_restore", fields!(node => node, name, was_removed: node.state == "removed"))?;
    server
        .out
        .line("\nIf the node is stopped, start it with its data folder. `kvkeep cluster status` shows when it is back")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_never_chooses_between_two_members() {
        let nodes = [
            ("a", "serving"),
            ("b", "removed"),
            ("b", "serving"),
            ("c", "unreachable"),
            ("c", "serving"),
            ("1", "serving"),
        ];
        let info = |(node, (name, state)): (u64, (&str, &str))| NodeInfo {
            node,
            name: name.into(),
            state: state.into(),
            ..Default::default()
        };
        let nodes: Vec<_> = (1..).zip(nodes).map(info).collect();
        let found = |word, prefers_removed| {
            find(&nodes, word, prefers_removed).map(|node| node.node).map_err(|failure| failure.message)
        };
        assert_eq!(found("a", false), Ok(1));
        assert_eq!(found("a", true), Ok(1));
        assert_eq!(found("1", false), Ok(1));
        assert_eq!(found("b", false), Ok(3));
        assert_eq!(found("b", true), Ok(2));
        assert_eq!(found("c", false), Err("2 nodes have the name c".into()));
        assert!(found("7", false).unwrap_err().contains("has no node 7"));
    }
}
