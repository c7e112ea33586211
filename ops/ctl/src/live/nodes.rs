//! The whole cluster in the live views.

use kvkeep_client::proto::{ClusterStatusReply, NodeInfo};
use serde_json::Value;

use super::pane::Pane;
use crate::cluster::usage::{self, UsageColumns};
use crate::cluster::{is_member, verdict};
use crate::output::cell;

/// The titles are repeated after this many nodes, so that a terminal with 24 lines always shows them.
const NODES_PER_HEAD: usize = 16;

/// Returns the verdict with the figures of each node and their total, or null without a cluster. `earlier`: the nodes of the answer
/// before this one.
pub fn describe(status: &ClusterStatusReply, earlier: &[NodeInfo]) -> Value {
    let Some(mut shown) = verdict(status) else { return Value::Null };
    let members = status.nodes.iter().filter(|node| is_member(node));
    shown["nodes"] = members.map(|node| usage::describe(node, Some(earlier))).collect();
    shown["total"] = usage::total(&status.nodes, Some(earlier));
    shown["total"]["nodes_that_can_fail"] = shown["nodes_that_can_fail"].clone();
    shown
}

/// Adds the total to a page of `top`.
pub fn summary(pane: &mut Pane, shown: &Value) {
    if let Some(can_fail) = shown["cluster"]["nodes_that_can_fail"].as_u64() {
        pane.heading(&format!("Cluster: {can_fail} can fail. End shows each node"));
        table(pane, &[], &shown["cluster"]);
    }
}

/// Adds every node and the total to a page of `top`.
pub fn details(pane: &mut Pane, shown: &Value) {
    if let Some(nodes) = shown["nodes"].as_array() {
        pane.heading("Nodes");
        table(pane, nodes, &shown["cluster"]);
    }
}

fn table(pane: &mut Pane, nodes: &[Value], total: &Value) {
    let columns = UsageColumns::PerSecond;
    let head: Vec<_> = std::iter::once("node").chain(columns.titles()).collect();
    let row = |name: String, of: &Value| std::iter::once(name).chain(columns.cells(of)).collect::<Vec<_>>();
    let mut rows = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        if index > 0 && index % NODES_PER_HEAD == 0 {
            rows.push(head.iter().copied().map(str::to_owned).collect());
        }
        rows.push(row(format!("{:>2} {}", cell("node", &node["node"]), cell("name", &node["name"])), node));
    }
    rows.push(row("total".to_owned(), total));
    pane.table(&head, rows.into_iter());
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::KeyCode;
    use serde_json::json;

    use super::*;
    use crate::cluster::usage::tests::fleet;
    use crate::live::LiveState;
    use crate::live::dashboard::Dashboard;

    #[test]
    fn a_small_terminal_shows_the_total_first_and_all_figures_of_64_nodes_below_their_titles() {
        let cluster = describe(&ClusterStatusReply { nodes: fleet(10), ..Default::default() }, &fleet(5));
        let shown = json!({ "nodes": cluster["nodes"], "cluster": cluster["total"] });
        let state = LiveState { shown, ..LiveState::default() };
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        let mut dashboard = Dashboard::default();
        let screens = [KeyCode::Home, KeyCode::End, KeyCode::PageUp, KeyCode::PageUp, KeyCode::PageUp].map(|key| {
            dashboard.press(key);
            terminal.draw(|frame| dashboard.draw(&state, frame)).unwrap();
            terminal.backend().to_string().split_whitespace().collect::<Vec<_>>().join(" ")
        });
        assert!(screens[0].contains("total 63 of 64 0.5.0 31T/32T 189T/441T 75% 63G 7.9G"), "{}", screens[0]);
        assert!(screens.iter().all(|screen| screen.contains("hits load/s store/s")), "{screens:#?}");
        for node in 1..=64 {
            let figures =
                if node == 7 { "unreachable - - - - - -" } else { "serving 0.5.0 500G/512G 3.0T/7.0T 75% 1.0G 128M" };
            assert!(screens.concat().contains(&format!("{node} kvkeep-{node} {figures}")), "{node}: {screens:#?}");
        }
    }
}
