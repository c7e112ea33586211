//! The release, space, hits and traffic of all nodes with their totals, for `node list`, `top` and the console.

use std::collections::BTreeSet;

use kvkeep_client::proto::{NodeInfo, NodeUsage};
use serde_json::{Map, Value, json};

use super::{is_present, node_fields};
use crate::output::{aligned, cell};
use crate::units::percent;

/// Reads one figure of a node. `None`: its release does not report it.
type Figure = fn(&NodeUsage) -> Option<u64>;

const SPACE: [(&str, Figure); 4] = [
    ("dram_used_bytes", |usage| Some(usage.dram_used_bytes)),
    ("dram_capacity_bytes", |usage| Some(usage.dram_capacity_bytes)),
    ("nvme_used_bytes", |usage| Some(usage.nvme_used_bytes)),
    ("nvme_capacity_bytes", |usage| Some(usage.nvme_capacity_bytes)),
];
const TRAFFIC: [(&str, Figure); 4] = [
    ("lookup_tokens", |usage| Some(usage.lookup_tokens)),
    ("found_tokens", |usage| Some(usage.found_tokens)),
    ("loaded_bytes", |usage| usage.loaded_bytes),
    ("stored_bytes", |usage| Some(usage.stored_bytes)),
];

/// Describes a node. With an `earlier` list of the nodes, its traffic also has rates.
pub fn describe(node: &NodeInfo, earlier: Option<&[NodeInfo]>) -> Value {
    let mut shown = node_fields(node);
    for (name, value) in sums(std::slice::from_ref(node), earlier) {
        shown[name] = value;
    }
    shown
}

/// Describes all nodes together. Those that have not reported a figure add nothing to it.
pub fn total(nodes: &[NodeInfo], earlier: Option<&[NodeInfo]>) -> Value {
    let mut total = Value::Object(sums(nodes, earlier));
    total["nodes"] = json!(nodes.iter().filter(|node| node.state != "removed").count());
    total["answering_nodes"] = json!(nodes.iter().filter(|node| is_present(node)).count());
    total
}

fn sums(nodes: &[NodeInfo], earlier: Option<&[NodeInfo]>) -> Map<String, Value> {
    let usages = || nodes.iter().filter_map(|node| node.usage.as_ref());
    let releases: BTreeSet<_> = usages().map(|usage| usage.version.as_str()).collect();
    let mut sums = Map::new();
    sums.insert("release".into(), if releases.len() > 1 { json!("mixed") } else { json!(releases.first()) });
    for (name, figure) in SPACE.into_iter().chain(TRAFFIC) {
        sums.insert(name.into(), json!(usages().filter_map(figure).reduce(u64::saturating_add)));
    }
    let [found, looked_up] = ["found_tokens", "lookup_tokens"].map(|name| sums[name].as_u64().unwrap_or_default());
    sums.insert("hit_percent".into(), json!(percent(found, looked_up)));
    if let Some(earlier) = earlier {
        for (name, figure) in TRAFFIC {
            let rates = nodes.iter().filter_map(|node| per_s(node, earlier, figure));
            sums.insert(format!("{name}_per_s"), json!(rates.reduce(u64::saturating_add)));
        }
    }
    sums
}

/// Returns the growth of a figure per second, by the node's own clock. `None`: it has restarted, or has not reported twice.
fn per_s(node: &NodeInfo, earlier: &[NodeInfo], figure: Figure) -> Option<u64> {
    let now = node.usage.as_ref()?;
    let before = earlier.iter().find(|other| other.node == node.node)?.usage.as_ref()?;
    let ms = now.uptime_ms.checked_sub(before.uptime_ms).filter(|_| now.server_epoch == before.server_epoch)?;
    figure(now)?.checked_sub(figure(before)?)?.saturating_mul(1000).checked_div(ms)
}

/// The columns of a table of nodes. They leave room for a name in a terminal that is 80 characters wide.
#[derive(Clone, Copy)]
pub enum UsageColumns {
    /// With the traffic since each node's start.
    SinceStart,
    /// With the current traffic.
    PerSecond,
}

impl UsageColumns {
    /// The title and the field of each column with traffic.
    fn traffic(self) -> [(&'static str, &'static str); 2] {
        match self {
            Self::SinceStart => [("loaded", "loaded_bytes"), ("stored", "stored_bytes")],
            Self::PerSecond => [("load/s", "loaded_bytes_per_s"), ("store/s", "stored_bytes_per_s")],
        }
    }

    pub fn titles(self) -> [&'static str; 7] {
        let [loaded, stored] = self.traffic().map(|(title, _)| title);
        ["state", "release", "DRAM", "NVMe", "hits", loaded, stored]
    }

    /// Formats a node or the total.
    pub fn cells(self, of: &Value) -> [String; 7] {
        let size = |name: &str| of[name].as_u64().map_or("-".to_owned(), short_size);
        let [dram, nvme] = ["dram", "nvme"].map(|tier| match of[format!("{tier}_capacity_bytes")].as_u64() {
            None => "-".to_owned(),
            Some(0) => "off".to_owned(),
            Some(capacity) => format!("{}/{}", size(&format!("{tier}_used_bytes")), short_size(capacity)),
        });
        let state = match of.get("state") {
            Some(state) => cell("state", state),
            None => format!("{} of {}", of["answering_nodes"], of["nodes"]),
        };
        let hits = of["hit_percent"].as_f64().map_or("-".to_owned(), |percent| format!("{percent:.0}%"));
        let [loaded, stored] = self.traffic().map(|(_, field)| size(field));
        [state, cell("release", &of["release"]), dram, nvme, hits, loaded, stored]
    }

    /// Formats nodes and their total as plain text.
    pub fn table<'a>(self, nodes: impl Iterator<Item = &'a Value>, total: &Value) -> String {
        let row = |name: String, of: &Value| std::iter::once(name).chain(self.cells(of)).collect::<Vec<_>>();
        let name = |node: &Value| format!("{:>4} {}", cell("node", &node["node"]), cell("name", &node["name"]));
        let mut rows = vec![std::iter::once("node name").chain(self.titles()).map(str::to_uppercase).collect()];
        rows.extend(nodes.map(|node| row(name(node), node)));
        rows.push(row("total".to_owned(), total));
        aligned(rows, &[3, 4, 5, 6, 7])
    }
}

/// Formats bytes in at most four characters, with binary units as in `df -h`.
fn short_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["", "K", "M", "G", "T", "P", "E"];
    let mut size = bytes as f64;
    let mut unit = 0;
    while size >= 999.5 {
        size /= 1024.0;
        unit += 1;
    }
    let decimals = usize::from(unit > 0 && size < 9.95);
    format!("{size:.decimals$}{}", UNITS[unit])
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns 64 nodes after some seconds of steady traffic. Node 7 does not answer.
    pub fn fleet(seconds: u64) -> Vec<NodeInfo> {
        let usage = NodeUsage {
            version: "0.5.0".into(),
            uptime_ms: seconds * 1000,
            dram_used_bytes: 500 << 30,
            dram_capacity_bytes: 512 << 30,
            nvme_used_bytes: 3 << 40,
            nvme_capacity_bytes: 7 << 40,
            lookup_tokens: seconds * 400,
            found_tokens: seconds * 300,
            loaded_bytes: Some(seconds << 30),
            stored_bytes: seconds << 27,
            ..Default::default()
        };
        let info = |node| NodeInfo {
            node,
            name: format!("kvkeep-{node}"),
            address: format!("kvkeep-{node}:7073"),
            state: if node == 7 { "unreachable" } else { "serving" }.into(),
            usage: (node != 7).then(|| usage.clone()),
            ..Default::default()
        };
        (1..=64).map(info).collect()
    }

    #[test]
    fn a_restarted_or_older_node_distorts_no_total() {
        let earlier = fleet(5);
        let mut nodes = fleet(10);
        nodes[0].usage.as_mut().unwrap().server_epoch = 1;
        let older = nodes[1].usage.as_mut().unwrap();
        older.version = "0.4.0".into();
        older.loaded_bytes = None;
        older.lookup_tokens += 63 * 4000;
        let total = total(&nodes, Some(&earlier));
        assert_eq!(total["release"], "mixed");
        assert_eq!(total["hit_percent"], 37.5, "busy nodes weigh more");
        assert_eq!(total["loaded_bytes_per_s"], 61_u64 << 30);
        assert_eq!(total["stored_bytes_per_s"], 62_u64 << 27);
        assert_eq!(describe(&nodes[1], None)["loaded_bytes"], Value::Null);
    }

    #[test]
    fn a_size_takes_at_most_four_characters() {
        let sizes = [0, 999, 1000, 10_200, 999 << 20, 1023 << 20, u64::MAX];
        assert_eq!(sizes.map(short_size), ["0", "999", "1.0K", "10K", "999M", "1.0G", "16E"]);
    }
}
