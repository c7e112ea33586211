//! `cluster status`, `node list` and `node show`.

mod tolerance;
pub mod usage;

use kvkeep_client::proto;
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::output::{self, fields, millis};
use crate::server::Server;
use crate::show;
use crate::units::counted;
use tolerance::FaultTolerance;
use usage::UsageColumns;

/// The reason with which nodes refuse one that was removed.
const REMOVED: &str = "was removed from the cluster";
/// Number of removed nodes in the text of `node list`.
const MAX_LISTED_REMOVED: usize = 5;
/// More silent nodes than this share one problem.
const MAX_SILENT_PROBLEMS: usize = 3;

const NO_CLUSTER: &str = "this server has no cluster. docs/operation/cluster.md shows how to start one";

/// Whether a node was not removed, or is still needed for its vote.
pub fn is_member(node: &proto::NodeInfo) -> bool {
    node.state != "removed" || node.votes && !node.is_this
}

/// Whether a node was not removed, and answers.
fn is_present(node: &proto::NodeInfo) -> bool {
    node.state != "removed" && node.state != "unreachable"
}

/// Returns the problem of a removed server, and the next step. `nodes`: those that it lists.
pub fn removal(nodes: &[proto::NodeInfo]) -> (String, String) {
    let node = nodes.iter().find(|node| node.is_this).map_or("NODE".to_owned(), |node| node.node.to_string());
    let next_step = format!(
        "use another node. If the removal was a mistake, run `kvkeep node restore {node}` there. Otherwise stop this server once \
         `kvkeep cluster status` succeeds there. Its host can join again with an empty data folder and --join"
    );
    (format!("this node {REMOVED}"), next_step)
}

fn node_fields(n: &proto::NodeInfo) -> Value {
    let session_log = match (n.leads, n.votes) {
        (true, _) => "leader",
        (_, true) => "voter",
        _ => "learner",
    };
    let was_never_heard = n.state == "unreachable" && n.silent_ms == 0;
    fields!(n =>
        node, name, state, address,
        session_log: is_member(n).then_some(session_log),
        silent_ms: (!n.is_this && n.state != "removed" && !was_never_heard).then_some(n.silent_ms),
        this_server: n.is_this,
    )
}

/// `node list`
pub async fn list(server: &Server) -> Outcome {
    let nodes = server.client.admin().nodes_with_usage(&server.call).await?;
    server.out.print_as("nodes", listing(&nodes), listing_text)
}

fn listing(nodes: &[proto::NodeInfo]) -> Value {
    json!({ "nodes": show::list(nodes, |node| usage::describe(node, None)), "total": usage::total(nodes, None) })
}

fn listing_text(listing: &Value) -> String {
    let Some(nodes) = listing["nodes"].as_array().filter(|nodes| !nodes.is_empty()) else {
        return NO_CLUSTER.to_owned();
    };
    let is_listed = |node: &&Value| node["session_log"].is_string() || node["this_server"] == true;
    let (members, removed): (Vec<_>, Vec<_>) = nodes.iter().partition(is_listed);
    let hidden = removed.len().saturating_sub(MAX_LISTED_REMOVED);
    let mut text = UsageColumns::SinceStart.table(members.iter().chain(&removed[hidden..]).copied(), &listing["total"]);
    if let Some(this) = members.iter().find(|node| node["this_server"] == true) {
        text += &format!("\nThis server is node {}. `kvkeep cluster status` shows addresses and votes.", this["node"]);
        if this["state"] == "removed" {
            text += "\nIt was removed, so this list may be out of date: ask another node.";
        } else if this["release"].is_null() {
            text += "\nIts release does not collect the figures: use `kvkeep node show NODE`.";
        }
    }
    if hidden > 0 {
        text += &format!("\n--json also lists {}.", counted(hidden, "more removed node", "more removed nodes"));
    }
    text
}

/// `node show`
pub async fn show(server: &Server, node: u64) -> Outcome {
    let reply = server.client.admin().node(node, &server.call).await?;
    let (info, status) = (reply.info.unwrap_or_default(), reply.status);
    let mut shown = node_fields(&info);
    shown["zone"] = json!((!info.zone.is_empty()).then_some(&info.zone));
    shown["host"] = json!((!info.host.is_empty()).then_some(&info.host));
    shown["sessions"] = json!(reply.sessions);
    shown["only_copies"] = json!(reply.only_copies);
    shown["incomplete_sessions"] = json!(reply.incomplete_sessions);
    if let Some(status) = &status {
        let stats = status.stats.clone().unwrap_or_default();
        let counter = |name: &str| stats.counters.get(name).copied().unwrap_or_default();
        let more = fields!(status =>
            version,
            uptime_ms,
            advertised_prefixes: counter("kvkeep_advertised_prefixes"),
            repair_bytes_per_s: counter("kvkeep_repair_bytes_per_s"),
            repaired_bytes: counter("kvkeep_repaired_bytes_total"),
            warnings,
            tiers: show::list(&stats.tiers, show::tier_stats),
        );
        if let (Value::Object(shown), Value::Object(more)) = (&mut shown, more) {
            shown.extend(more);
        }
    }
    server.out.print("node", shown)?;
    match status {
        Some(_) => Ok(()),
        None => {
            Err(Failure::unreachable(format!("node {node} does not answer, so only what other nodes have is shown")))
        }
    }
}

/// `cluster status`
pub async fn status(server: &Server) -> Outcome {
    let s = server.client.admin().cluster(&server.call).await?;
    let Some(status) = verdict(&s) else { return Err(Failure::failed(NO_CLUSTER)) };
    let problem = status["problems"][0].clone();
    server.out.print_as("cluster_status", status, text)?;
    match (problem["problem"].as_str(), problem["next_step"].as_str()) {
        (Some(problem), next_step) => {
            Err(Failure::failed(format!("DEGRADED: {problem}")).advise(next_step.unwrap_or_default()))
        }
        (None, _) => {
            let advice = FaultTolerance::of(&s).advice(&s.nodes).map(|advice| format!(". {advice}"));
            server.out.line(&format!("\nOK: the cluster keeps all its promises{}", advice.unwrap_or_default()))
        }
    }
}

/// Returns the state of the cluster with its nodes and problems. `None`: the server has no cluster.
pub fn verdict(s: &proto::ClusterStatusReply) -> Option<Value> {
    let members: Vec<_> = s.nodes.iter().filter(|node| is_member(node)).cloned().collect();
    let tolerance = FaultTolerance::of(s);
    let problems = problems(s);
    let problem = |(problem, next_step): &(String, String)| json!({ "problem": problem, "next_step": next_step });
    (!s.nodes.is_empty()).then(|| {
        fields!(s =>
            state: match (s.has_majority, problems.is_empty()) {
                (true, true) => "ok",
                (true, false) => "degraded",
                (false, _) => "no majority",
            },
            nodes_that_can_fail: tolerance.nodes_that_can_fail(),
            spare_voters: tolerance.spare_voters,
            spare_copies: tolerance.spare_copies,
            durable_sessions: s.sessions,
            copies_of_each: s.copies,
            sessions_with_too_few_copies: s.short_sessions,
            sessions_without_a_copy: s.unreadable_sessions,
            missing_bytes,
            repair_bytes_per_s,
            repair_ends_in_ms: repair_ms(s),
            nodes: show::list(&members, node_fields),
            problems: show::list(&problems, problem),
            warnings: show::list(&s.warnings, |w| fields!(w => warning: w.problem, next_step)),
        )
    })
}

/// The problems have long texts, so they are no table.
pub fn text(status: &Value) -> String {
    let mut above = status.clone();
    let mut lines = Vec::new();
    let line = |name: &str, value: &Value| vec![name.to_owned(), output::cell(name, value)];
    for (list, kind) in [("problems", "problem"), ("warnings", "warning")] {
        let found = above.as_object_mut().and_then(|fields| fields.shift_remove(list)).unwrap_or_default();
        let found = found.as_array().into_iter().flatten();
        lines.extend(found.flat_map(|p| [line(kind, &p[kind]), line("next step", &p["next_step"])]));
    }
    format!("{}\n{}", output::text(&above), output::rows(lines))
}

/// Returns the remaining time of the repair. `None`: nothing is copied at the moment.
fn repair_ms(s: &proto::ClusterStatusReply) -> Option<u64> {
    s.missing_bytes.saturating_mul(1000).checked_div(s.repair_bytes_per_s).filter(|_| s.missing_bytes > 0)
}

/// Returns the promises that the cluster does not keep now, each with the next step. The worst ones come first.
fn problems(s: &proto::ClusterStatusReply) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    if s.nodes.iter().any(|node| node.is_this && node.state == "removed") {
        return vec![removal(&s.nodes)];
    }
    let members: Vec<_> = s.nodes.iter().filter(|node| node.state != "removed").collect();
    if !s.has_majority && s.refusals.iter().any(|refusal| refusal.reason.contains(REMOVED)) {
        // This node does not have the newest list of nodes, because the others refuse it.
        return vec![removal(&s.nodes)];
    }
    let refusal = |node: &proto::NodeInfo| s.refusals.iter().find(|refusal| refusal.node == node.node);
    if !s.has_majority {
        let is_silent = |node: &&proto::NodeInfo| node.votes && !is_present(node) && refusal(node).is_none();
        let silent: Vec<_> = s.nodes.iter().filter(is_silent).map(|node| node.node.to_string()).collect();
        let next_step = match (silent.is_empty(), s.refusals.first()) {
            (true, Some(refusal)) => after_refusal(&refusal.reason).to_owned(),
            (true, None) => "wait: the nodes elect a leader".to_owned(),
            (false, _) => format!(
                "start the nodes {}. If most voting nodes are lost with their disks, docs/operation/cluster.md shows how to recover",
                silent.join(", ")
            ),
        };
        problems.push((
            "sessions and namespaces cannot be changed: most of the voting nodes do not answer".to_owned(),
            next_step,
        ));
    }
    problems.extend(s.problems.iter().map(|found| (found.problem.clone(), found.next_step.clone())));
    let mut silent = Vec::new();
    for node in members.iter().filter(|node| node.state == "unreachable" || refusal(node).is_some()) {
        let replaced = |other: &&&proto::NodeInfo| {
            other.node != node.node && other.address == node.address && other.state != "unreachable"
        };
        if let Some(other) = members.iter().find(replaced).filter(|_| s.has_majority) {
            let problem =
                format!("node {} ({}) was replaced by node {}, at the same address", node.node, node.name, other.node);
            let next_step = match other.name == node.name {
                true => format!(
                    "wait: it is removed when other nodes have taken over its sessions and its vote. If they cannot, remove it: \
                     `kvkeep node remove {}`",
                    node.node
                ),
                false => format!("remove it: `kvkeep node remove {}`", node.node),
            };
            problems.push((problem, next_step));
            continue;
        }
        if let Some(refusal) = refusal(node) {
            let problem = format!("no connection to node {} ({}): {}", node.node, node.name, refusal.reason);
            problems.push((problem, after_refusal(&refusal.reason).to_owned()));
            continue;
        }
        silent.push(*node);
    }
    problems.extend(silent_nodes(&silent, s.has_majority));
    // The server describes the sessions without any copy itself, unless it has release 0.2.
    let short = s.short_sessions - if s.problems.is_empty() { 0 } else { s.unreadable_sessions };
    if short > 0 {
        let usable = members.iter().filter(|node| node.state == "serving").count();
        let next_step = match repair_ms(s) {
            _ if usable < s.copies as usize => format!("start more nodes: {} copies need {} nodes", s.copies, s.copies),
            Some(ms) => format!("wait: the missing copies are made in about {}", millis(ms.max(1000) / 1000 * 1000)),
            None if usable == members.len() => "wait: the missing copies are being made".to_owned(),
            None => {
                "wait: the copies are made when the nodes answer again, or when cluster.replace_after_ms has passed"
                    .to_owned()
            }
        };
        let short = counted(short, "durable session has", "durable sessions have");
        problems.push((format!("{short} fewer than {} copies", s.copies), next_step));
    }
    problems
}

/// Returns a problem for each node that does not answer, or a single one if a whole rack or zone has failed.
fn silent_nodes(nodes: &[&proto::NodeInfo], has_majority: bool) -> Vec<(String, String)> {
    if nodes.len() > MAX_SILENT_PROBLEMS {
        let numbers: Vec<_> = nodes.iter().map(|node| node.node.to_string()).collect();
        let removal = if has_majority { ". If one is lost for good: `kvkeep node remove NODE`" } else { "" };
        let problem = format!("{} nodes have not answered: {}", nodes.len(), numbers.join(", "));
        return vec![(problem, format!("start them again{removal}"))];
    }
    let problem = |node: &&proto::NodeInfo| {
        let silent = match node.silent_ms / 1000 {
            0 => String::new(),
            seconds => format!(" for {}", millis(seconds * 1000)),
        };
        let next_step = match has_majority {
            true => format!("start it again. If it is lost for good: `kvkeep node remove {}`", node.node),
            false => "start it again".to_owned(),
        };
        (format!("node {} ({}) has not answered{silent}", node.node, node.name), next_step)
    };
    nodes.iter().map(problem).collect()
}

/// Returns the next step if this node and another one refuse each other.
fn after_refusal(reason: &str) -> &'static str {
    if reason.contains("certificate") {
        "create a new certificate, and copy it to all nodes: docs/operation/security.md#certificates"
    } else if reason.contains("secret") {
        "copy the file cluster.secret_file from a node that works, and restart the other one"
    } else if reason.contains("cannot connect to") {
        "open this port in the firewall, or correct cluster.address on that node. If it has never been ready, also empty its data \
         folder, so that it joins again"
    } else if reason.contains("does not connect to this node") {
        "run `kvkeep cluster status` on that node: it may not accept the certificate of this one, or not reach its address"
    } else if reason.contains("outdated copy") {
        "stop that process, and start the node on its newest data folder, or on an empty one with --join"
    } else if reason.contains("different clusters") {
        "run `kvkeep status` on that node. If it has lost its data folder, start it with an empty one and with --join"
    } else {
        "compare the versions and the configuration of both nodes, and see their logs"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u64, state: &str, votes: bool) -> proto::NodeInfo {
        let (name, address) = (format!("host-{node}"), format!("host-{node}:7072"));
        proto::NodeInfo { node, name, address, state: state.into(), votes, ..Default::default() }
    }

    fn status(states: [&str; 3]) -> proto::ClusterStatusReply {
        let nodes = (1..).zip(states).map(|(n, state)| node(n, state, state != "removed")).collect();
        proto::ClusterStatusReply { nodes, has_majority: true, copies: 2, sessions: 9, ..Default::default() }
    }

    #[test]
    fn a_healthy_cluster_has_no_problems_and_can_lose_one_of_three_nodes() {
        let healthy = status(["serving"; 3]);
        assert_eq!((problems(&healthy), FaultTolerance::of(&healthy).spare_voters), (Vec::new(), 1));
        let two = status(["serving", "serving", "removed"]);
        assert_eq!((problems(&two), FaultTolerance::of(&two).spare_voters), (Vec::new(), 0));
    }

    #[test]
    fn each_broken_promise_has_a_next_step() {
        let mut broken = status(["serving", "unreachable", "serving"]);
        (broken.short_sessions, broken.missing_bytes, broken.repair_bytes_per_s) = (4, 100 << 20, 20 << 20);
        let found = problems(&broken);
        assert!(found[0].0.contains("node 2 (host-2)") && found[0].1.contains("node remove 2"), "{found:?}");
        assert!(found[1].0.contains("4 durable sessions") && found[1].1.contains("about 5s"), "{found:?}");
        assert_eq!(FaultTolerance::of(&broken).spare_voters, 0);
        // The host of node 2 has joined again with an empty data folder.
        broken.nodes[2].address = broken.nodes[1].address.clone();
        let found = problems(&broken);
        assert!(found[0].0.contains("replaced by node 3") && found[0].1.contains("node remove 2"), "{found:?}");
        broken = status(["serving", "unreachable", "unreachable"]);
        (broken.has_majority, broken.short_sessions) = (false, 9);
        let found = problems(&broken);
        assert!(found[0].1.contains("nodes 2, 3") && found[0].1.contains("recover"), "{found:?}");
        assert!(found.last().is_some_and(|(_, next)| next.contains("start more nodes")), "{found:?}");
        let refuse = |reason: &str| vec![proto::NodeRefusal { node: 2, reason: reason.into() }];
        broken.refusals = refuse("its certificate is not valid: it has expired");
        let found = problems(&broken);
        assert!(
            found.iter().any(|(problem, next)| problem.ends_with("expired") && next.contains("new certificate")),
            "{found:?}"
        );
        broken.refusals = refuse("the node was removed from the cluster: start it with an empty data folder");
        assert_eq!(problems(&broken), [removal(&broken.nodes)]);
    }

    #[test]
    fn a_large_cluster_with_many_removed_and_silent_nodes_stays_readable() {
        let mut nodes = usage::tests::fleet(1000);
        nodes.extend((65..65 + 1024).map(|number| node(number, "removed", false)));
        let text = listing_text(&listing(&nodes));
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert_eq!(text.matches(" serving ").count(), 63);
        assert!(text.lines().count() < 80 && text.ends_with("1019 more removed nodes."), "{text}");

        nodes[..20].iter_mut().for_each(|node| node.state = "unreachable".into());
        let found = problems(&proto::ClusterStatusReply { nodes, has_majority: true, ..Default::default() });
        assert!(found.len() == 1 && found[0].0.starts_with("20 nodes have not answered: 1, 2,"), "{found:?}");
    }
}
