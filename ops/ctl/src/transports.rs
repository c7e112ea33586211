//! The part of `status` that shows whether RDMA or TCP carries the blocks of other nodes.

use kvkeep_client::proto;
use serde_json::Value;

use crate::output::{cell, fields};
use crate::show;
use crate::units::counted;

/// Returns the field `transports` of `status`.
pub fn to_json(transports: &proto::NodeTransports) -> Value {
    let problem = |found: &Option<proto::Problem>| found.as_ref().map(|p| fields!(p => problem, next_step));
    fields!(transports =>
        rdma_bytes, tcp_bytes, repeated_parts, rdma_library,
        devices: show::list(&transports.devices, |d| fields!(d => name, description, problem: problem(&d.problem))),
        peers: show::list(&transports.peers, |p| fields!(p => node, rdma_pairs, problem: problem(&p.problem))),
    )
}

/// Formats that field as lines with a name and a value. Its problems are among the server's warnings.
pub fn lines(transports: &Value) -> Vec<Vec<String>> {
    let list = |name: &str| transports[name].as_array().map_or(&[][..], Vec::as_slice);
    let bytes = |name: &str| cell(name, &transports[name]);
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    if list("devices").is_empty() {
        return vec![line("from nodes", format!("{} over TCP", bytes("tcp_bytes")))];
    }
    let mut read = format!("{} over RDMA, {} over TCP", bytes("rdma_bytes"), bytes("tcp_bytes"));
    if let Some(parts @ 1..) = transports["repeated_parts"].as_u64() {
        read += &format!(", including {} for which RDMA failed", counted(parts, "part", "parts"));
    }
    let working = list("devices").iter().filter(|device| device["problem"].is_null()).count();
    let reached = list("peers").iter().filter(|peer| peer["rdma_pairs"] != 0).count();
    let cards = counted(list("devices").len(), "card", "cards");
    let nodes = counted(list("peers").len(), "node", "nodes");
    vec![
        line("from nodes", read),
        line("RDMA", format!("{working} of {cards} ready, connected to {reached} of {nodes}")),
    ]
}
