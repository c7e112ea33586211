//! `kvkeepd`: one storage node of KVKeep.
//!
//! Each folder uses only those below it, which `make structure` checks. All of them can use the block store, `kvkeep_store`, which has
//! the blocks of this node in DRAM and on NVMe.
//!
//! ```text
//! embedded            a node of a cluster within the process of a test
//! cli, server, node   open the components, connect, start and stop them
//! startup/            steps before a node opens: detach, signals, recovery, migration
//! net/                gRPC, the block protocol, the port for other nodes, metrics over HTTP
//! api/                one function for each request: check it, call a component, encode the reply
//! read/               the order of the tiers for lookup, get and restore: this node, other nodes, archive
//! archive/            uploads, loads, restores and deletions in object storage
//! sessions/           the log of the sessions, their replicas, garbage collection
//! cluster/            connections to other nodes, members, advertisements, transfers, spill
//! rdma/               the cards, and the reads and loans that go through them
//! catalogue/          tenants, namespaces and their keys, and the raft groups
//! clients/            connections, tokens, TLS, and the limits of each client
//! telemetry/          counters, metrics, traces, logs of calls, capacity planning
//! config/             settings, addresses, the machine, the data folder
//! tasks               what all components need for their tasks
//! ```
//! A component owns its state and its background tasks, and its constructor names what it depends on. [`node::Node`] shows all of them
//! in one place. To follow a request, begin in `api`. A new tier to read from belongs in `read`.
//!
//! The public modules are for tests and examples.

mod api;
mod archive;
mod catalogue;
pub mod cli;
pub mod clients;
mod cluster;
pub mod config;
pub mod embedded;
mod net;
pub mod node;
mod rdma;
mod read;
mod server;
pub mod sessions;
mod startup;
mod tasks;
pub mod telemetry;

pub use kvkeep_core::size;

#[cfg(test)]
mod tests {
    mod reference;
}
